//! The raft `Ready` loop, which moves queued work through raft, the WAL, commit and apply.
//!
//! ```text
//! proposals, ReadIndex ─► raft.ready() ─► WAL tasks ─► WalWriter ─► acknowledgments ─► raft
//!                              └─► committed ─► ApplyJob ─► publish, respond
//! ```
//!
//! A committed entry is durable on a quorum, so apply does not wait for the local WAL. A member is
//! then as fast as its quorum. Every file that records a position waits instead.

use super::apply::{AppliedBatch, ApplyDone, ApplyJob, Publication};
use crate::context::context;
use crate::reads::read_index::PendingRead;
use crate::storage::wal_writer;
use crate::{Fatal, Member, Output, Request, TokenChange, WalTask, WalWriter};
use api::raft::{Entry, EntryKind, Message, MessageType};
use api::{LeaseId, LogIndex, LogPosition, MemberId};
use bytes::Bytes;
use raft::{LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, RawNode, Role};
use store::Store;

/// Apply runs ahead of the WAL while the unsynced entries take at most 1/N of
/// [`crate::Config::max_unwritten_bytes`]. Proposals that wait beyond that cause backpressure.
const APPLY_AHEAD_DIVISOR: usize = 4;

impl<T> Member<T> {
    /// Advances the member and executes its WAL tasks on the calling thread until none remain. Used
    /// for WAL replay, when no timers run.
    ///
    /// # Errors
    /// See [`Member::step`].
    pub(crate) fn advance_with(&mut self, wal: &mut WalWriter) -> Result<(), Fatal> {
        loop {
            self.advance()?;
            let tasks = self.take_wal_tasks();
            if tasks.is_empty() {
                return Ok(());
            }

            let synced = wal.execute_and_sync(tasks)?;
            self.on_wal_synced(synced);
        }
    }

    /// Fails if this member has lost entries that it acknowledged, because its vote could elect a
    /// leader without them. Go etcd panics in this case.
    fn check_log(&self) -> Result<(), Fatal> {
        let Some((term, commit)) = self.lost_commit else { return Ok(()) };

        let reason = format!(
            "tocommit({commit}) is out of range [lastIndex({})]: the raft log is missing entries \
             that this member acknowledged. Its data directory may be corrupted or restored from \
             an older copy. Remove the member from the cluster (etcdctl member remove {:x}), \
             clear its data directory, and add it again",
            self.raft.last_index(),
            self.member_id
        );

        // The member may have acknowledged any entry of that leader.
        Err(Fatal::Stale(reason, LogPosition { term, index: LogIndex::MAX }))
    }

    /// Processes queued work, including one apply job, on the calling thread.
    ///
    /// # Errors
    /// See [`Member::step`].
    pub(crate) fn advance(&mut self) -> Result<(), Fatal> {
        self.advance_raft()?;

        if let Some(job) = self.start_apply() {
            let done = job.run()?;
            self.on_applied(done);
            self.process_committed()?;
        }

        self.advance_waiters()
    }

    /// Passes queued proposals and reads to raft, and dispatches what raft has ready.
    pub(crate) fn advance_raft(&mut self) -> Result<(), Fatal> {
        self.check_log()?;
        if !failpoint::mutant!("revokeGuardForgotten") {
            self.update_leadership();
        }

        // Propose the attributes ahead of the requests that waited for a leader. Otherwise this
        // member would answer them while it still looks to its peers as if it had never started.
        self.publish_attributes_if_due();
        self.propose_revocations();
        self.submit_held();

        let term = self.raft.basic_status().hard_state.term;
        if self.raft.leader() != MemberId::NONE
            && let Some(context) = self.reads.next_request(self.now_ms, term, &mut self.ids)
        {
            self.raft.read_index(Bytes::copy_from_slice(&context.to_be_bytes()));
        }

        self.process_committed()
    }

    /// Completes the requests that raft's progress has unblocked, and does the work that needs the
    /// store between two apply jobs.
    pub(crate) fn advance_waiters(&mut self) -> Result<(), Fatal> {
        self.complete_transfers();
        self.leadership.observe(self.now_ms, self.raft.leader());
        self.update_leadership();

        self.complete_job()?;
        self.end_probation_if_caught_up();
        self.resize_store();
        self.monitor_storage_version();
        self.end_rewind_if_due();
        self.release_reads();

        // Drain raft's `Ready`s again, because the calls above can make proposals: on becoming the
        // leader, and when a Downgrade request finishes its linearizable read.
        self.process_ready();

        self.maybe_start_job();
        Ok(())
    }

    /// Drains raft's `Ready`s and applies the conf changes that are next in the log.
    fn process_committed(&mut self) -> Result<(), Fatal> {
        self.process_ready();

        while let Some((entry, store)) = self.apply.pop_conf_change() {
            let done = apply_conf_change(&entry, store, &mut self.raft)?;
            let publication = Publication::of(store);
            self.publish(publication);
            self.on_conf_change_applied(&entry, done);
        }
        Ok(())
    }

    /// Drains raft's `Ready`s, dispatching read states, peer messages, entries to persist and
    /// entries to apply.
    fn process_ready(&mut self) {
        self.raft.set_applies_ahead(self.may_apply_ahead());

        let mut wal_bytes = 0;
        while self.raft.has_ready() {
            let ready = self.raft.ready();
            for state in ready.read_states {
                self.reads.confirm(self.now_ms, state.index, &state.request_ctx);
            }

            if self.raft.leader() == self.member_id {
                failpoint::point!("raftBeforeLeaderSend");
            }
            failpoint::point!("raftBeforeSave");

            for message in ready.messages {
                match (message.kind, message.to) {
                    (MessageType::MsgStorageAppend, LOCAL_APPEND_THREAD)
                        if !ready.must_sync && only_commits(&message) =>
                    {
                        let message = Message { responses: Vec::new(), ..message };
                        self.out.wal_tasks.push(WalTask::Commit(message));
                    }
                    (MessageType::MsgStorageAppend, LOCAL_APPEND_THREAD) => {
                        wal_bytes += wal_writer::max_encoded_size(&message.entries);
                        self.out.wal_tasks.push(WalTask::Append(message));
                    }
                    (MessageType::MsgStorageApply, LOCAL_APPLY_THREAD) => {
                        let cx = context!(self);
                        let wal_tasks = &mut self.out.wal_tasks;
                        self.provenance_state.record_committed(cx, &message.entries, wal_tasks);
                        self.apply.push(message);
                    }
                    _ => self.send(message),
                }
            }
        }

        self.space.on_ready_drained(wal_bytes);
    }

    /// Returns whether entries may be applied before the local WAL has synced them.
    pub(crate) fn may_apply_ahead(&self) -> bool {
        // A replica serves its own data after a crash, so it must not have shown more.
        let mut is_replica = self.is_replica();
        if failpoint::mutant!("replicaAppliesAhead") {
            is_replica = false;
        }
        if is_replica {
            return false;
        }

        if failpoint::mutant!("applyAheadUnbounded") {
            return true;
        }

        let max_bytes = self.config.max_unwritten_bytes / APPLY_AHEAD_DIVISOR;
        self.space.wal_inflight_bytes() <= max_bytes as u64
    }

    /// Takes the queued WAL tasks. The caller must execute all of them in order and then sync the
    /// WAL.
    pub(crate) fn take_wal_tasks(&mut self) -> Vec<WalTask> {
        std::mem::take(&mut self.out.wal_tasks)
    }

    /// Serves the reads whose read index has been applied.
    fn release_reads(&mut self) {
        // A keepalive overtakes the unapplied entries that cannot affect its lease, so that a slow
        // write does not make its client give the lease up. One for an unknown lease must wait,
        // because the grant may be unapplied.
        let affected = std::cell::LazyCell::new(|| {
            crate::requests::leases::affected_by(&self.raft.entries_after(self.applied.index()))
        });
        let skips_apply = |request: &Request| match request {
            Request::LeaseKeepAlive(r) if self.config.tuning.fast_lease_keep_alive => {
                let lease = LeaseId(r.id);
                let is_known = self.leases.lessor.time_to_live(lease, self.now_ms).is_some();
                is_known && affected.as_ref().is_some_and(|leases| !leases.contains(&lease))
            }
            _ => false,
        };

        let ready = self.reads.take_ready(self.applied.index(), skips_apply);
        for read in ready {
            let PendingRead { responder, principal, request, .. } = read;
            match request {
                Request::LeaseKeepAlive(r) => self.keep_alive(responder, &principal, LeaseId(r.id)),
                Request::LeaseTimeToLive(r) => self.time_to_live(responder, &principal, &r),
                Request::Downgrade(r) => self.process_downgrade(responder, &principal, &r),
                Request::Snapshot(_) => self.writer.request_db_snapshot(responder, true),
                request => self.out.push(Output::Read { responder, principal, request }),
            }
        }
    }

    /// Lends the store to a job that applies the next committed entries, if there are any.
    pub(crate) fn start_apply(&mut self) -> Option<ApplyJob> {
        if self.is_apply_paused() {
            return None;
        }
        self.apply.start_job(self.proposals.id_range(), &self.config.tuning)
    }

    /// Returns whether apply waits for the running flush to free memory.
    pub(crate) fn is_apply_paused(&self) -> bool {
        self.writer.is_busy() && self.apply.needs_flush(self.config.max_unwritten_bytes)
    }

    /// Publishes the state that an apply job produced, and responds to its clients.
    pub(crate) fn on_applied(&mut self, done: ApplyDone) {
        self.health.apply_steps += 1;
        let Some(AppliedBatch { results, last, publication }) = self.apply.finish_job(done) else {
            return;
        };

        if let Some(audit) = &mut self.audit {
            audit.on_applied(context!(self), &self.proposals, &results, &publication);
        }

        // Emit auth token changes before publishing the new state. Otherwise a new token could be
        // rejected as invalid, because its entry is visibly applied but the token is still unknown.
        let start = self.out.outputs.len();
        let effects = results.iter().flat_map(|entry| &entry.result.effects);
        self.out.outputs.extend(effects.filter_map(TokenChange::of).map(Output::Tokens));
        self.publish(publication);
        if failpoint::mutant!("tokensAfterPublish") {
            self.out.outputs[start..].rotate_right(1);
        }

        // A message that deposed this member may have arrived in the same batch of inputs.
        if !failpoint::mutant!("revokeGuardForgotten") {
            self.update_leadership();
        }

        if failpoint::mutant!("retriedBeforeCompletion") {
            self.retry_lost_proposals();
            self.submit_held();
        }
        for entry in results {
            self.complete_entry(entry);
        }
        self.retry_lost_proposals();

        for ack in self.apply.acknowledge(&last) {
            self.send(ack);
        }
    }

    /// Finishes a partially applied entry on the calling thread, before the member stops. No apply
    /// job may be running.
    pub(crate) fn finish_partial_apply(&mut self) -> Result<(), Fatal> {
        while !self.apply.is_idle() {
            let job = self.start_apply().expect("a partially applied entry stays queued");
            let done = job.run()?;
            self.on_applied(done);
        }

        self.complete_job()
    }

    /// Reacts to a conf change that is applied and published, and responds to its client.
    fn on_conf_change_applied(&mut self, entry: &Entry, done: store::ConfChangeResult) {
        if let Some(change) = &done.change {
            if let Some(action) = self.auto_membership.on_applied(change) {
                self.record_action(action);
            }
            if let Some(audit) = &mut self.audit
                && self.membership.responder(done.request_id).is_none()
                && done.reply.is_ok()
            {
                audit.on_conf_change(context!(self), change);
            }
            self.members_changed();
        }
        if done.request_id != 0 {
            self.complete_conf_change(done.request_id, done.reply);
        }

        for ack in self.apply.acknowledge(entry) {
            self.send(ack);
        }
    }

    /// Makes a new state visible to readers, watchers and the backup.
    pub(crate) fn publish(&mut self, publication: Publication) {
        let Publication { applied, changes, deltas } = publication;
        assert!(applied.index() >= self.applied.index(), "the published index must not decrease");
        assert!(
            applied.revision() >= self.applied.revision(),
            "the published revision must not decrease"
        );
        self.applied = applied.clone();

        if !deltas.is_empty() {
            self.out.push(Output::Captured { leader_term: self.leader_term, deltas });
        }
        self.out.push(Output::Published { applied, changes });
    }

    /// Updates `leader_term` from raft and handles a gain or loss of leadership.
    ///
    /// Call this after processing messages and ticks and before any leader-only action, especially
    /// lease expiry. A leader that was paused sees the clock jump at the same time as it learns of
    /// its successor.
    pub(crate) fn update_leadership(&mut self) {
        let status = self.raft.basic_status();
        let leader_term = (status.role == Role::Leader).then_some(status.hard_state.term);
        if leader_term == self.leader_term {
            return;
        }

        if self.leader_term.is_some() {
            self.demote_lessor();
        }
        self.leader_term = leader_term;
        self.outgoing_snapshots.drop_stale_requests(leader_term);

        if leader_term.is_some() {
            self.priority.on_elected(self.now_ms);
            self.tick_versions();
        }
    }
}

/// Returns whether nothing waits for `append`, which has no entries, term or vote. Raft's own
/// response repeats that of an earlier append of this term.
fn only_commits(append: &Message) -> bool {
    let is_repeated = |response: &Message| response.kind == MessageType::MsgStorageAppendResp;
    append.snapshot.is_none() && append.responses.iter().all(is_repeated)
}

/// Applies a conf change to the store and to raft's configuration.
fn apply_conf_change(
    entry: &Entry,
    store: &mut Store,
    raft: &mut RawNode,
) -> Result<store::ConfChangeResult, Fatal> {
    if entry.kind == EntryKind::ConfChangeV2 {
        return Err(Fatal::Corrupt(format!(
            "log entry {} is a ConfChangeV2, which etcd never writes",
            entry.index
        )));
    }

    failpoint::point!("beforeApplyOneConfChange");
    let done = store.apply_conf_change(entry)?;

    // Do not apply the conf change to the raft node if its entry is no longer in the log: a newer
    // snapshot from the leader has then already replaced raft's configuration.
    if let Some(change) = &done.change
        && raft.term(entry.index).is_some()
    {
        let state = raft.apply_conf_change(change).map_err(|e| Fatal::Corrupt(e.to_string()))?;
        store.set_conf_state(&state);
    }

    Ok(done)
}
