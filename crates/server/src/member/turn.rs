//! The raft `Ready` loop. Each step moves queued work through raft, the WAL, commit and apply, then publishes the new state.
//!
//! ```text
//! held proposals, ReadIndex batches ─► raft.ready() ─► WAL tasks ─► WalWriter ─► on_wal_synced(): raft.step(acks)
//!        ▲                                  │                                              │
//!        │                                  └─► committed and durable: apply, publish      │
//!        └────────────────────────────── the next step ◄───────────────────────────────────┘
//! ```

use super::{Asked, Member, Output, Reading};
use crate::{Fatal, LogTask, LogWriter, Logged, Request, log_writer};
use api::raft::{Entry, EntryKind, Message, MessageType};
use bytes::Bytes;
use raft::{LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, Role};

/// Maximum number of entries to apply in one step before yielding to ticks, peers and clients. About 20 ms of small puts.
const TURN_ENTRIES: usize = 2048;
/// Maximum total size of the entries to apply in one step, in bytes.
const TURN_BYTES: usize = 8 << 20;

/// Time after which a ReadIndex request without a response is retried (etcd `readIndexRetryTime`).
const READ_INDEX_RETRY_MS: u64 = 500;

/// Number of key deletions that take about as long as applying one small put.
const KEYS_PER_ENTRY: usize = 5;

/// Tracks how much has been applied in the current step, in order to bound its duration.
#[derive(Default)]
struct Work {
    applied: usize,
    /// Cost of the work so far, where a small put counts as 1.
    entries: usize,
    bytes: usize,
}

impl Work {
    fn is_enough(&self) -> bool {
        self.entries >= TURN_ENTRIES || self.bytes >= TURN_BYTES
    }
}

impl<T> Member<T> {
    /// Steps the member and executes its WAL tasks on the calling thread, until no WAL tasks remain.
    ///
    /// # Errors
    /// See [`Member::step`].
    pub fn turn_with(&mut self, log: &mut LogWriter) -> Result<(), Fatal> {
        loop {
            self.turn()?;
            let tasks = self.take_log_tasks();
            if tasks.is_empty() {
                return Ok(());
            }
            for task in tasks {
                log.take(task)?;
            }
            self.logged(log.sync()?);
        }
    }

    /// Fails if this member has lost entries that it acknowledged, because its vote could elect a leader without them. Go etcd panics in this case.
    fn check_log(&self) -> Result<(), Fatal> {
        let Some(commit) = self.log_lost else { return Ok(()) };
        Err(Fatal::new(format!(
            "tocommit({commit}) is out of range [lastIndex({})]: the raft log is missing entries that this member acknowledged. Its data directory may be corrupted or restored from an older copy. Remove the member from the cluster (etcdctl member remove {:x}), clear its data directory, and add it again",
            self.raft.last_index(),
            self.member_id
        )))
    }

    /// Processes queued work until the rest is blocked on the WAL or on peers, or the per-step apply limit is reached.
    ///
    /// # Errors
    /// The disk failed or the state is corrupt. The caller must drop the member without sending further responses.
    pub fn turn(&mut self) -> Result<(), Fatal> {
        self.check_log()?;
        // The new state and its watch events are inserted here: after the outputs already queued, but before this step's replies.
        let mark = self.out.len();
        if !failpoint::mutant!("revokeGuardForgotten") {
            self.follow_leadership();
        }
        self.propose_revocations();
        self.submit_held();
        self.ask_read_index();
        let mut work = Work::default();
        let overlay_bytes = self.store.overlay_bytes();
        loop {
            self.hand_out();
            if self.committed.is_empty() || work.is_enough() {
                break;
            }
            self.apply(&mut work)?;
        }
        self.settle_moves();
        self.note_leader();
        self.follow_leadership();
        if work.applied > 0 {
            // As in etcd, entries that write nothing to the backend, such as logins, do not reach these failpoints.
            let wrote = self.store.overlay_bytes() != overlay_bytes;
            if wrote {
                failpoint::point!("beforeWritebackBuf");
            }
            self.publish_at(mark);
            if wrote {
                failpoint::point!("afterWritebackBuf");
            }
        }
        if self.store.is_half_way() {
            self.release_reads();
            return Ok(());
        }
        self.settle_job()?;
        if self.release_reads() {
            return self.turn();
        }
        self.start_checkpoint();
        Ok(())
    }

    /// Drains raft's `Ready`s, dispatching read states, peer messages, entries to persist and entries to apply.
    fn hand_out(&mut self) {
        while self.raft.has_ready() {
            let ready = self.raft.ready();
            for state in ready.read_states {
                self.confirm_reads(state.index, &state.request_ctx);
            }
            if self.raft.leader() == self.member_id {
                failpoint::point!("raftBeforeLeaderSend");
            }
            failpoint::point!("raftBeforeSave");
            for message in ready.messages {
                self.route(message);
            }
        }
        self.log_coming = 0;
    }

    /// Takes the queued WAL tasks. The caller must execute all of them in order and then sync the WAL.
    pub fn take_log_tasks(&mut self) -> Vec<LogTask> {
        std::mem::take(&mut self.log_tasks)
    }

    /// Handles the result of a WAL sync.
    pub fn logged(&mut self, mut done: Logged) {
        // Handle the space and flush results immediately. Deferring them could deadlock, because a snapshot installation waits for the running flush, which waits for this sync.
        (self.log_left, self.log_next) = (done.left, done.next);
        if done.left > self.log_short {
            (self.log_short, self.log_misses) = (0, false);
        }
        self.log_room = done.room && self.log_short == 0 && self.log_left > 0;
        self.log_owed = self.log_owed.saturating_sub(done.appended);
        if !failpoint::mutant!("databaseWaitsForCheckpoint") || done.received.is_none() && self.logged.is_empty() {
            self.checkpoint_logged(done.all_synced, done.recorded);
        }
        if done.received.is_some() || !self.logged.is_empty() {
            let at_once =
                |promise: &mut Message| promise.to != self.member_id || failpoint::mutant!("databaseNotWaitedFor");
            let to_peers: Vec<_> = done.promises.extract_if(.., at_once).collect();
            to_peers.into_iter().for_each(|promise| self.post(promise));
        }
        self.logged.push_back(done);
        self.settle_logged();
    }

    /// Delivers the raft responses of completed WAL syncs in order. Stops at a snapshot from the leader, which must be installed first.
    pub(super) fn settle_logged(&mut self) {
        while let Some(done) = self.logged.pop_front_if(|done| done.received.is_none()) {
            failpoint::point!("raftBeforeAdvance");
            done.promises.into_iter().for_each(|promise| self.post(promise));
        }
        let received = self.logged.front().and_then(|done| done.received.clone());
        if let Some(metadata) = received.filter(|_| !self.checkpoint_runs()) {
            self.start_install(metadata);
        }
    }

    /// Acknowledges an installed database snapshot to raft, then processes the WAL syncs that waited for it.
    pub(super) fn settle_installed(&mut self) {
        let mut done = self.logged.pop_front().expect("the WAL sync of the installed snapshot is still queued");
        assert!(done.received.take().is_some(), "the first deferred WAL sync must carry the installed snapshot");
        self.log_misses = false;
        failpoint::point!("raftBeforeApplySnap");
        done.promises.into_iter().for_each(|promise| self.post(promise));
        failpoint::point!("raftAfterApplySnap");
        self.settle_logged();
        if self.logged.is_empty() {
            self.logged_bytes = 0;
        }
    }

    /// Sends one ReadIndex request for all queued reads. Several requests can be in flight. A request is retried after a timeout, because it can be lost in the network or in a leader change.
    fn ask_read_index(&mut self) {
        let late = self.now_ms.saturating_sub(READ_INDEX_RETRY_MS);
        let again = self.reads_asked.back().is_some_and(|last| last.asked_ms <= late);
        if self.reads_waiting.is_empty() && !again || self.raft.leader() == 0 {
            return;
        }
        self.tally.slow_reads += u64::from(again);
        let context = self.ids.draw();
        if let Some(last) = self.reads_asked.back().filter(|_| again) {
            tracing::warn!(
                sent_request_id = last.context,
                retry_timeout = super::events::duration_text(READ_INDEX_RETRY_MS),
                "waiting for ReadIndex response took too long, retrying"
            );
        }
        self.raft.read_index(Bytes::copy_from_slice(&context.to_be_bytes()));
        let reads = std::mem::take(&mut self.reads_waiting);
        self.reads_asked.push_back(Asked { context, asked_ms: self.now_ms, reads });
    }

    /// Drops the oldest in-flight ReadIndex batches while they have no reads left.
    pub(super) fn tick_reads(&mut self) {
        while self.reads_asked.pop_front_if(|asked| asked.reads.is_empty()).is_some() {}
    }

    /// Assigns a confirmed read index to its batch of reads and to all earlier batches. It is not valid for later ones.
    fn confirm_reads(&mut self, index: u64, context: &[u8]) {
        let Ok(context) = context.try_into().map(u64::from_be_bytes) else { return };
        if let Some(at) = self.reads_asked.iter().position(|asked| asked.context == context) {
            let first_ms = self.reads_asked.front().map_or(self.now_ms, |first| first.asked_ms);
            self.tally.slow_reads += u64::from(self.now_ms.saturating_sub(first_ms) >= READ_INDEX_RETRY_MS);
            let reads = self.reads_asked.drain(..=at).flat_map(|asked| asked.reads).collect();
            self.reads_confirmed.push_back((index, reads));
            self.tick_reads();
        }
    }

    /// Serves the reads whose read index has been applied. Returns whether one was a Downgrade request, which may have made a proposal.
    fn release_reads(&mut self) -> bool {
        let mut proposed = false;
        let applied = self.applied.index();
        let mut waiting = std::collections::VecDeque::new();
        for (index, mut reads) in std::mem::take(&mut self.reads_confirmed) {
            let mut ready = std::mem::take(&mut reads);
            if index > applied && !failpoint::mutant!("readsReleasedEarly") {
                (ready, reads) = ready.into_iter().partition(|reading| self.is_fast(&reading.request));
                if !reads.is_empty() {
                    waiting.push_back((index, reads));
                }
            }
            for Reading { ticket, who, request, .. } in ready {
                match request {
                    Request::LeaseKeepAlive(r) => self.keep_alive(ticket, &who, r.id),
                    Request::LeaseTimeToLive(r) => self.time_to_live(ticket, &who, &r),
                    Request::Downgrade(r) => {
                        self.judge_downgrade(ticket, &who, &r);
                        proposed = true;
                    }
                    request => self.out.push(Output::Read { ticket, who, request }),
                }
            }
        }
        self.reads_confirmed = waiting;
        proposed
    }

    /// Returns whether `request` is a keepalive that needs only confirmed leadership and need not wait for apply (etcd `FastLeaseKeepAlive`). One for an unknown lease must wait, because the grant may be unapplied.
    fn is_fast(&self, request: &Request) -> bool {
        let known = |lease| self.lessor.time_to_live(lease, self.now_ms).is_some();
        matches!(request, Request::LeaseKeepAlive(r) if self.config.choices.fast_lease_keep_alive && known(r.id))
    }

    fn route(&mut self, message: Message) {
        match (message.kind, message.to) {
            (MessageType::MsgStorageAppend, LOCAL_APPEND_THREAD) => {
                self.log_owed += log_writer::cost(&message.entries);
                self.log_tasks.push(LogTask::Append(message));
            }
            (MessageType::MsgStorageApply, LOCAL_APPLY_THREAD) => self.committed.push_back(message),
            _ => self.post(message),
        }
    }

    /// Applies committed entries until none remain or `budget` is exhausted.
    fn apply(&mut self, work: &mut Work) -> Result<(), Fatal> {
        while let Some(message) = self.committed.pop_front() {
            let before = self.done;
            for entry in &message.entries[before..] {
                if work.is_enough() || !self.apply_entry(entry, work)? {
                    if self.done > before {
                        self.acknowledge(&message, self.done - 1);
                    }
                    self.committed.push_front(message);
                    return Ok(());
                }
                self.done += 1;
                work.applied += 1;
                work.entries += 1;
                work.bytes += entry.data.len();
            }
            self.done = 0;
            for response in message.responses {
                self.post(response);
            }
        }
        Ok(())
    }

    /// Reports to raft that a batch is applied up to position `last`. Clients may already have their responses and send requests that depend on raft knowing this.
    fn acknowledge(&mut self, message: &Message, last: usize) {
        let last = Entry { data: Bytes::new(), ..message.entries[last] };
        for response in &message.responses {
            self.post(Message { entries: vec![last.clone()], ..response.clone() });
        }
    }

    /// Finishes a partially applied entry without yielding. Called before the member stops.
    ///
    /// # Errors
    /// See [`Member::step`].
    pub fn apply_whole(&mut self) -> Result<(), Fatal> {
        if self.store.is_half_way() {
            let mark = self.out.len();
            while self.store.is_half_way() {
                self.apply(&mut Work::default())?;
            }
            self.publish_at(mark);
        }
        self.settle_job()
    }

    /// Applies an entry. Returns `false` if it is only partially applied and must be resumed.
    fn apply_entry(&mut self, entry: &Entry, work: &mut Work) -> Result<bool, Fatal> {
        match entry.kind {
            EntryKind::Normal => self.apply_normal(entry, work),
            EntryKind::ConfChange => self.apply_conf_change(entry).map(|()| true),
            EntryKind::ConfChangeV2 => {
                let text = format!("log entry {} is a ConfChangeV2, which etcd never writes", entry.index);
                Err(Fatal::new(text))
            }
        }
    }

    fn apply_normal(&mut self, entry: &Entry, work: &mut Work) -> Result<bool, Fatal> {
        let keys_max = self.config.choices.keys_at_once;
        let done = match self.store.is_half_way() {
            true => {
                // End the step after this entry, so that the changes it held back are published before another large request starts.
                work.entries = TURN_ENTRIES;
                self.store.go_on(keys_max)?
            }
            false => {
                failpoint::point!("beforeApplyOneEntryNormal");
                let is_new = entry.index > self.store.consistent_index();
                if is_new && !self.config.choices.drop_v2_data && store::V2Data::is_written_by(entry) {
                    let hint = crate::v2::HINT;
                    tracing::error!(index = entry.index, hint, "ignoring a v2 write that an older member accepted");
                }
                self.store.begin(entry, keys_max, |id| self.pending.contains(id))?
            }
        };
        let Some(done) = done else {
            work.entries = TURN_ENTRIES;
            return Ok(false);
        };
        work.entries += done.deleted / KEYS_PER_ENTRY;
        self.follow(done.effects)?;
        if let Some(id) = done.request_id {
            self.settle(id, done.reply);
        }
        Ok(true)
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<(), Fatal> {
        failpoint::point!("beforeApplyOneConfChange");
        let done = self.store.apply_conf_change(entry)?;
        if let Some(change) = done.change {
            // Skip raft if a newer snapshot from the leader has already replaced its configuration.
            if self.raft.term(entry.index).is_some() {
                let state = self.raft.apply_conf_change(&change).map_err(Fatal::new)?;
                self.store.set_conf_state(&state);
            }
            self.members_changed();
        }
        if done.request_id != 0 {
            self.settle_conf_change(done.request_id, done.reply);
        }
        Ok(())
    }

    pub(super) fn publish(&mut self) {
        self.publish_at(self.out.len());
    }

    fn publish_at(&mut self, at: usize) {
        let (applied, changes) = self.store.publish();
        self.applied = applied.clone();
        self.out.insert(at, Output::Published { applied, changes });
    }

    /// Updates `leader_term` from raft and handles a gain or loss of leadership.
    ///
    /// Call this after processing messages and ticks and before any leader-only action, especially lease expiry. A leader that was paused sees the clock jump at the same time as it learns of its successor.
    pub(super) fn follow_leadership(&mut self) {
        let status = self.raft.basic_status();
        let leads = (status.role == Role::Leader).then_some(status.hard_state.term);
        if leads == self.leads {
            return;
        }
        if self.leads.is_some() {
            self.demote_lessor();
        }
        self.leads = leads;
        self.snapshots.follow_leadership(leads);
        if leads.is_some() {
            self.tick_versions();
        }
    }
}
