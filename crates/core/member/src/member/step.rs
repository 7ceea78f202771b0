//! The raft `Ready` loop. Each step moves queued work through raft, the WAL, commit and apply, then
//! publishes the new state.
//!
//! ```text
//! held proposals, ReadIndex batches ─► raft.ready() ─► WAL tasks ─► WalWriter ─► on_wal_synced(): raft.step(acks)
//!        ▲                                  │                                              │
//!        │                                  └─► committed and durable: apply, publish      │
//!        └────────────────────────────── the next step ◄───────────────────────────────────┘
//! ```

use super::{Member, Output, PendingRead, ReadBatch};
use crate::{Fatal, Request, WalSynced, WalTask, WalWriter, wal_writer};
use api::raft::{Entry, EntryKind, Message, MessageType};
use bytes::Bytes;
use raft::{LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, Role};

/// Maximum number of entries to apply in one step before yielding to ticks, peers and clients.
/// About 20 ms of small puts.
const MAX_STEP_ENTRIES: usize = 2048;
/// Maximum total size of the entries to apply in one step, in bytes.
const MAX_STEP_BYTES: usize = 8 << 20;

/// Time after which a ReadIndex request without a response is retried (etcd `readIndexRetryTime`).
const READ_INDEX_RETRY_MS: u64 = 500;

/// Number of key deletions that take about as long as applying one small put.
const KEYS_PER_ENTRY: usize = 5;

/// Tracks how much has been applied in the current step, in order to bound its duration.
#[derive(Default)]
struct ApplyBudget {
    applied: usize,
    /// Cost of the work so far, where a small put counts as 1.
    cost: usize,
    bytes: usize,
}

impl ApplyBudget {
    fn is_exhausted(&self) -> bool {
        self.cost >= MAX_STEP_ENTRIES || self.bytes >= MAX_STEP_BYTES
    }
}

impl<T> Member<T> {
    /// Steps the member and executes its WAL tasks on the calling thread, until no WAL tasks
    /// remain.
    ///
    /// # Errors
    /// See [`Member::step`].
    pub fn step_with(&mut self, wal: &mut WalWriter) -> Result<(), Fatal> {
        loop {
            self.step()?;
            let tasks = self.take_wal_tasks();
            if tasks.is_empty() {
                return Ok(());
            }
            for task in tasks {
                wal.execute(task)?;
            }
            self.on_wal_synced(wal.sync()?);
        }
    }

    /// Fails if this member has lost entries that it acknowledged, because its vote could elect a
    /// leader without them. Go etcd panics in this case.
    fn check_log(&self) -> Result<(), Fatal> {
        let Some(commit) = self.lost_commit else { return Ok(()) };
        Err(Fatal::new(format!(
            "tocommit({commit}) is out of range [lastIndex({})]: the raft log is missing entries \
             that this member acknowledged. Its data directory may be corrupted or restored from \
             an older copy. Remove the member from the cluster (etcdctl member remove {:x}), \
             clear its data directory, and add it again",
            self.raft.last_index(),
            self.member_id
        )))
    }

    /// Processes queued work until the rest is blocked on the WAL or on peers, or the per-step
    /// apply limit is reached.
    ///
    /// # Errors
    /// The disk failed or the state is corrupt. The caller must drop the member without sending
    /// further responses.
    pub fn step(&mut self) -> Result<(), Fatal> {
        self.check_log()?;
        // The new state and its watch events are inserted here: after the outputs already queued,
        // but before this step's replies.
        let mark = self.out.len();
        if !failpoint::mutant!("revokeGuardForgotten") {
            self.update_leadership();
        }
        self.propose_revocations();
        self.submit_held();
        self.request_read_index();
        let mut budget = ApplyBudget::default();
        let overlay_bytes = self.store.overlay_bytes();
        loop {
            self.process_ready();
            if self.committed.is_empty() || budget.is_exhausted() {
                break;
            }
            self.apply(&mut budget)?;
        }
        self.complete_transfers();
        self.record_leader();
        self.update_leadership();
        if budget.applied > 0 {
            // As in etcd, entries that write nothing to the backend, such as logins, do not reach
            // these failpoints.
            let wrote = self.store.overlay_bytes() != overlay_bytes;
            if wrote {
                failpoint::point!("beforeWritebackBuf");
            }
            self.publish_at(mark);
            if wrote {
                failpoint::point!("afterWritebackBuf");
            }
        }
        if self.store.has_partial_apply() {
            self.release_reads();
            return Ok(());
        }
        self.complete_job()?;
        if self.release_reads() {
            return self.step();
        }
        self.maybe_start_flush();
        Ok(())
    }

    /// Drains raft's `Ready`s, dispatching read states, peer messages, entries to persist and
    /// entries to apply.
    fn process_ready(&mut self) {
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
        self.wal_reserved_bytes = 0;
    }

    /// Takes the queued WAL tasks. The caller must execute all of them in order and then sync the
    /// WAL.
    pub fn take_wal_tasks(&mut self) -> Vec<WalTask> {
        std::mem::take(&mut self.wal_tasks)
    }

    /// Handles the result of a WAL sync.
    pub fn on_wal_synced(&mut self, mut done: WalSynced) {
        // Handle the space and flush results immediately. Deferring them could deadlock, because a
        // snapshot installation waits for the running flush, which waits for this sync.
        (self.wal_free_bytes, self.wal_has_next_segment) = (done.free_bytes, done.has_next_segment);
        if done.free_bytes > self.wal_free_at_reject {
            (self.wal_free_at_reject, self.wal_dropped_entries) = (0, false);
        }
        self.wal_has_space =
            done.has_space && self.wal_free_at_reject == 0 && self.wal_free_bytes > 0;
        self.wal_inflight_bytes = self.wal_inflight_bytes.saturating_sub(done.appended_bytes);
        if !failpoint::mutant!("databaseWaitsForCheckpoint")
            || done.received_snapshot.is_none() && self.deferred_syncs.is_empty()
        {
            self.advance_flush_after_sync(done.all_synced, done.recorded_snapshot);
        }
        if done.received_snapshot.is_some() || !self.deferred_syncs.is_empty() {
            let can_send_now = |message: &mut Message| {
                message.to != self.member_id || failpoint::mutant!("databaseNotWaitedFor")
            };
            let to_peers: Vec<_> = done.msgs_after_append.extract_if(.., can_send_now).collect();
            to_peers.into_iter().for_each(|message| self.send(message));
        }
        self.deferred_syncs.push_back(done);
        self.process_deferred_syncs();
    }

    /// Delivers the raft responses of completed WAL syncs in order. Stops at a snapshot from the
    /// leader, which must be installed first.
    pub(super) fn process_deferred_syncs(&mut self) {
        while let Some(done) =
            self.deferred_syncs.pop_front_if(|done| done.received_snapshot.is_none())
        {
            failpoint::point!("raftBeforeAdvance");
            done.msgs_after_append.into_iter().for_each(|message| self.send(message));
        }
        let received = self.deferred_syncs.front().and_then(|done| done.received_snapshot.clone());
        if let Some(metadata) = received.filter(|_| !self.is_flushing()) {
            self.start_install(metadata);
        }
    }

    /// Acknowledges an installed database snapshot to raft, then processes the WAL syncs that
    /// waited for it.
    pub(super) fn resume_after_install(&mut self) {
        let mut done = self
            .deferred_syncs
            .pop_front()
            .expect("the WAL sync of the installed snapshot is still queued");
        assert!(
            done.received_snapshot.take().is_some(),
            "the first deferred WAL sync must carry the installed snapshot"
        );
        self.wal_dropped_entries = false;
        failpoint::point!("raftBeforeApplySnap");
        done.msgs_after_append.into_iter().for_each(|message| self.send(message));
        failpoint::point!("raftAfterApplySnap");
        self.process_deferred_syncs();
        if self.deferred_syncs.is_empty() {
            self.deferred_bytes = 0;
        }
    }

    /// Sends one ReadIndex request for all queued reads. Several requests can be in flight. A
    /// request is retried after a timeout, because it can be lost in the network or in a leader
    /// change.
    fn request_read_index(&mut self) {
        let retry_cutoff_ms = self.now_ms.saturating_sub(READ_INDEX_RETRY_MS);
        let retry = self.reads_inflight.back().is_some_and(|last| last.sent_ms <= retry_cutoff_ms);
        if self.reads_waiting.is_empty() && !retry || self.raft.leader() == 0 {
            return;
        }
        self.counters.slow_reads += u64::from(retry);
        let context = self.ids.next_id();
        if let Some(last) = self.reads_inflight.back().filter(|_| retry) {
            tracing::warn!(
                sent_request_id = last.context,
                retry_timeout = super::events::duration_text(READ_INDEX_RETRY_MS),
                "waiting for ReadIndex response took too long, retrying"
            );
        }
        self.raft.read_index(Bytes::copy_from_slice(&context.to_be_bytes()));
        let reads = std::mem::take(&mut self.reads_waiting);
        self.reads_inflight.push_back(ReadBatch { context, sent_ms: self.now_ms, reads });
    }

    /// Drops the oldest in-flight ReadIndex batches while they have no reads left.
    pub(super) fn tick_reads(&mut self) {
        while self.reads_inflight.pop_front_if(|batch| batch.reads.is_empty()).is_some() {}
    }

    /// Assigns a confirmed read index to its batch of reads and to all earlier batches. It is not
    /// valid for later ones.
    fn confirm_reads(&mut self, index: u64, context: &[u8]) {
        let Ok(context) = context.try_into().map(u64::from_be_bytes) else { return };
        if let Some(at) = self.reads_inflight.iter().position(|batch| batch.context == context) {
            let first_ms = self.reads_inflight.front().map_or(self.now_ms, |first| first.sent_ms);
            self.counters.slow_reads +=
                u64::from(self.now_ms.saturating_sub(first_ms) >= READ_INDEX_RETRY_MS);
            let reads = self.reads_inflight.drain(..=at).flat_map(|batch| batch.reads).collect();
            self.reads_confirmed.push_back((index, reads));
            self.tick_reads();
        }
    }

    /// Serves the reads whose read index has been applied. Returns whether one was a Downgrade
    /// request, which may have made a proposal.
    fn release_reads(&mut self) -> bool {
        let mut proposed = false;
        let applied = self.applied.index();
        let mut waiting = std::collections::VecDeque::new();
        for (index, mut reads) in std::mem::take(&mut self.reads_confirmed) {
            let mut ready = std::mem::take(&mut reads);
            if index > applied && !failpoint::mutant!("readsReleasedEarly") {
                (ready, reads) =
                    ready.into_iter().partition(|read| self.is_fast_keep_alive(&read.request));
                if !reads.is_empty() {
                    waiting.push_back((index, reads));
                }
            }
            for PendingRead { responder, principal, request, .. } in ready {
                match request {
                    Request::LeaseKeepAlive(r) => self.keep_alive(responder, &principal, r.id),
                    Request::LeaseTimeToLive(r) => self.time_to_live(responder, &principal, &r),
                    Request::Downgrade(r) => {
                        self.process_downgrade(responder, &principal, &r);
                        proposed = true;
                    }
                    request => self.out.push(Output::Read { responder, principal, request }),
                }
            }
        }
        self.reads_confirmed = waiting;
        proposed
    }

    /// Returns whether `request` is a keepalive that needs only confirmed leadership and need not
    /// wait for apply (etcd `FastLeaseKeepAlive`). One for an unknown lease must wait, because the
    /// grant may be unapplied.
    fn is_fast_keep_alive(&self, request: &Request) -> bool {
        let known = |lease| self.lessor.time_to_live(lease, self.now_ms).is_some();
        matches!(request, Request::LeaseKeepAlive(r) if self.config.tuning.fast_lease_keep_alive && known(r.id))
    }

    fn route(&mut self, message: Message) {
        match (message.kind, message.to) {
            (MessageType::MsgStorageAppend, LOCAL_APPEND_THREAD) => {
                self.wal_inflight_bytes += wal_writer::max_encoded_size(&message.entries);
                self.wal_tasks.push(WalTask::Append(message));
            }
            (MessageType::MsgStorageApply, LOCAL_APPLY_THREAD) => self.committed.push_back(message),
            _ => self.send(message),
        }
    }

    /// Applies committed entries until none remain or `budget` is exhausted.
    fn apply(&mut self, budget: &mut ApplyBudget) -> Result<(), Fatal> {
        while let Some(message) = self.committed.pop_front() {
            let before = self.apply_offset;
            for entry in &message.entries[before..] {
                if budget.is_exhausted() || !self.apply_entry(entry, budget)? {
                    if self.apply_offset > before {
                        self.ack_partial_batch(&message, self.apply_offset - 1);
                    }
                    self.committed.push_front(message);
                    return Ok(());
                }
                self.apply_offset += 1;
                budget.applied += 1;
                budget.cost += 1;
                budget.bytes += entry.data.len();
            }
            self.apply_offset = 0;
            for response in message.responses {
                self.send(response);
            }
        }
        Ok(())
    }

    /// Reports to raft that a batch is applied up to position `last`. Clients may already have
    /// their responses and send requests that depend on raft knowing this.
    fn ack_partial_batch(&mut self, message: &Message, last: usize) {
        let last = Entry { data: Bytes::new(), ..message.entries[last] };
        for response in &message.responses {
            self.send(Message { entries: vec![last.clone()], ..response.clone() });
        }
    }

    /// Finishes a partially applied entry without yielding. Called before the member stops.
    ///
    /// # Errors
    /// See [`Member::step`].
    pub fn finish_partial_apply(&mut self) -> Result<(), Fatal> {
        if self.store.has_partial_apply() {
            let mark = self.out.len();
            while self.store.has_partial_apply() {
                self.apply(&mut ApplyBudget::default())?;
            }
            self.publish_at(mark);
        }
        self.complete_job()
    }

    /// Applies an entry. Returns `false` if it is only partially applied and must be resumed.
    fn apply_entry(&mut self, entry: &Entry, budget: &mut ApplyBudget) -> Result<bool, Fatal> {
        match entry.kind {
            EntryKind::Normal => self.apply_normal(entry, budget),
            EntryKind::ConfChange => self.apply_conf_change(entry).map(|()| true),
            EntryKind::ConfChangeV2 => {
                let text =
                    format!("log entry {} is a ConfChangeV2, which etcd never writes", entry.index);
                Err(Fatal::new(text))
            }
        }
    }

    fn apply_normal(&mut self, entry: &Entry, budget: &mut ApplyBudget) -> Result<bool, Fatal> {
        let keys_max = self.config.tuning.deletes_per_step;
        let done = match self.store.has_partial_apply() {
            true => {
                // End the step after this entry, so that the changes it held back are published
                // before another large request starts.
                budget.cost = MAX_STEP_ENTRIES;
                self.store.resume_apply(keys_max)?
            }
            false => {
                failpoint::point!("beforeApplyOneEntryNormal");
                let is_new = entry.index > self.store.consistent_index();
                if is_new && !self.config.tuning.drop_v2_data && store::V2Data::is_written_by(entry)
                {
                    let hint = crate::v2::HINT;
                    tracing::error!(
                        index = entry.index,
                        hint,
                        "ignoring a v2 write that an older member accepted"
                    );
                }
                self.store.begin_apply(entry, keys_max, |id| self.pending.contains(id))?
            }
        };
        let Some(done) = done else {
            budget.cost = MAX_STEP_ENTRIES;
            return Ok(false);
        };
        budget.cost += done.deleted / KEYS_PER_ENTRY;
        self.handle_effects(done.effects)?;
        if let Some(id) = done.request_id {
            self.complete_proposal(id, done.reply);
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
            self.complete_conf_change(done.request_id, done.reply);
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
    /// Call this after processing messages and ticks and before any leader-only action, especially
    /// lease expiry. A leader that was paused sees the clock jump at the same time as it learns of
    /// its successor.
    pub(super) fn update_leadership(&mut self) {
        let status = self.raft.basic_status();
        let leader_term = (status.role == Role::Leader).then_some(status.hard_state.term);
        if leader_term == self.leader_term {
            return;
        }
        if self.leader_term.is_some() {
            self.demote_lessor();
        }
        self.leader_term = leader_term;
        self.snapshots.drop_stale_requests(leader_term);
        if leader_term.is_some() {
            self.tick_versions();
        }
    }
}
