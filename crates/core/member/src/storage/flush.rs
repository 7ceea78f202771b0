//! Backend flushes, which write applied changes to the backend file on a background thread.
//!
//! Each stage is durable before the next begins: entry i in the WAL → backend at index i →
//! `HardState.commit` ≥ i → `.snap` file → WAL snapshot record → release of older WAL segments. The
//! commit index is synced when the job is created, since i is applied and therefore committed.
//!
//! Client snapshots, defragmentation and compaction deletes all wait for a flush. Jobs start and
//! complete only between two apply jobs, when the store is idle.

use super::flush_job::{Commit, CommitOutcome, Done, Flush, FlushJob, FlushOutcome};
use super::flush_job::{DefragmentOutcome, FollowUp, RaftSnapshotOutcome, Work};
use super::raft_snapshots::raft_snapshot;
use super::upkeep::UpkeepResult;
use crate::consensus::apply::Publication;
use crate::context::context;
use crate::telemetry::events::{self, BackendSize};
use crate::{Fatal, Member, Output, Response, WalTask};
use api::pb::etcdserverpb as pb;
use api::raft::SnapshotMetadata;
use api::{LogIndex, Revision};
use store::Store;
use wal::WalSnapshot;

/// Bytes by which each step of a defragmentation gains on the writes, as a multiple of
/// [`crate::Config::flush_bytes`]. New changes stay in memory during a step.
const DEFRAGMENT_STEP_FACTOR: usize = 4;

impl<T> Member<T> {
    /// Starts the most urgent job for the flush thread, unless that thread or the store is busy.
    pub(crate) fn maybe_start_job(&mut self) {
        let Some(store) = self.apply.idle_store() else { return };

        if self.writer.is_busy() {
            return;
        }

        if let Some(check) = self.snapshot_check.begin(&self.files, &self.applied) {
            let job = FlushJob { work: Work::Check(Box::new(check)), purge: None };
            return self.writer.start(job, None, &mut self.out);
        }

        if !self.is_flush_due(store) {
            return self.start_upkeep();
        }

        // Skip the flush while the disk is full, unless a compaction pass is due and no retry delay
        // is running. The pass may delete the unflushed records that do not fit.
        let is_paused = self.now_ms < self.writer.paused_until_ms();
        let has_space = self.has_space_for_flush();
        if !is_paused && (has_space || self.is_sweep_due()) {
            return self.start_flush();
        }

        self.start_upkeep();
        let path = self.files.layout.db.display();
        let text = format!(
            "not enough disk space to flush pending changes to database file {path}; free some \
             space"
        );
        self.fail_flush_waiters(&api::Error::Other(text.into()));
    }

    /// Returns the future time at which the applied changes become too old, or else `u64::MAX`.
    pub(crate) fn flush_due_ms(&self) -> u64 {
        let due_ms = self.writer.overdue_ms(&self.config);
        let is_dirty = self.apply.idle_store().is_some_and(Store::is_dirty);
        if is_dirty && due_ms > self.now_ms { due_ms } else { u64::MAX }
    }

    fn is_flush_due(&self, store: &Store) -> bool {
        self.writer.is_flush_due(self.now_ms, &self.config, store)
            || self.outgoing_snapshots.has_requests()
            || self.raft_snapshots.is_purge_due()
            || self.raft_snapshots.is_due(self.now_ms, &self.config, self.applied.index())
            || self.is_sweep_due()
            || store.has_checkpoint_work()
    }

    /// Freezes the applied changes, and starts a job that writes them and does the other work that
    /// is due.
    fn start_flush(&mut self) {
        let Some(store) = self.apply.idle_store_mut() else { return };

        let index = self.applied.index();
        let commit_index = self.raft.basic_status().hard_state.commit;
        assert_eq!(index, store.consistent_index(), "a flush must write the published state");
        assert!(index <= commit_index, "a flush must write only committed entries");

        let sweep = self.compaction.begin_sweep(self.now_ms, &self.config, store);
        let changes = store.freeze_and_sweep(sweep);

        if self.writer.begin_defragment(store) {
            let size = BackendSize::of(store);
            self.events.log_defragment_started(self.now_ms, &self.files.layout.db, size);
        }
        let follow_up = if let Some(defragment) = self.writer.take_defragment() {
            let bytes = self.config.flush_bytes.saturating_mul(DEFRAGMENT_STEP_FACTOR);
            FollowUp::Defragment(defragment, bytes)
        } else {
            let step = self.upkeep.next_step(self.now_ms, store, &self.applied, &self.files);
            FollowUp::Upkeep(Box::new(step))
        };

        // Describe the frozen state for the `.snap` file, and for peers that need the database.
        let mut snapshot_file = None;
        if self.raft_snapshots.is_due(self.now_ms, &self.config, index) {
            if index > self.raft_snapshots.index() {
                events::log_snapshot_triggered(
                    context!(self),
                    self.raft_snapshots.index(),
                    self.raft_snapshots.is_forced(),
                );
            }
            snapshot_file = self.raft_snapshots.take(&self.applied);
        }
        if self.outgoing_snapshots.has_requests() {
            self.outgoing_snapshots.on_flush_started(&raft_snapshot(&self.applied));
        }

        // Requests that arrive from now on wait for the next flush.
        self.writer.on_frozen(index);

        let prerequisite = match snapshot_file {
            Some(_) => Some(WalTask::SyncAll),
            None if self.is_durable(index) => None,
            None => Some(WalTask::Barrier),
        };

        let flush = Flush { index, changes, raft_snapshot: snapshot_file, follow_up };
        let purge = self.raft_snapshots.take_purge(self.config.max_snapshots, index);
        let job = FlushJob { work: Work::Flush(Box::new(flush)), purge };
        self.writer.start(job, prerequisite, &mut self.out);
    }

    /// Returns whether the applied entry at `index` is known to be durable in the local WAL.
    fn is_durable(&self, index: LogIndex) -> bool {
        if failpoint::mutant!("flushBeforeDurable") {
            return true;
        }
        if failpoint::mutant!("flushChecksIndexOnly") {
            return index <= self.raft.storage().last_index();
        }

        self.raft.stable_index().is_some_and(|stable| index <= stable)
    }

    /// Starts a job for the work that needs no flush, if there is any. It also runs on a full disk,
    /// where it may free space.
    fn start_upkeep(&mut self) {
        let Some(store) = self.apply.idle_store() else { return };

        let step = self.upkeep.next_step(self.now_ms, store, &self.applied, &self.files);
        let purge = self.raft_snapshots.take_purge(self.config.max_snapshots, self.applied.index());

        if purge.is_some() || !step.is_empty() {
            let job = FlushJob { work: Work::Upkeep(Box::new(step)), purge };
            self.writer.start(job, None, &mut self.out);
        }
    }

    /// Updates the store with the result of a finished job, and publishes it. Does nothing while an
    /// entry is being applied, because the store must not change underneath it.
    pub(crate) fn complete_job(&mut self) -> Result<(), Fatal> {
        let identity = self.identity();
        let Some(store) = self.apply.idle_store_mut() else { return Ok(()) };
        let Some(done) = self.writer.take_result() else { return Ok(()) };

        let mut compacted = None;
        match done {
            Done::Flush(flushed) => {
                let outcome = flushed.finish(store)?;
                let publication = Publication::of(store);
                compacted = self.complete_flush(outcome, publication);
            }
            Done::Upkeep(step) => {
                let result = step.finish(store);
                let publication = Publication::of(store);
                self.record_upkeep(result);
                self.publish(publication);
            }
            Done::Check(result) => {
                let publication = Publication::of(store);
                self.publish(publication);
                self.finish_snapshot_check(result);
            }
            Done::Install(installed) => {
                let publication = Publication::of(store);
                let (metadata, applied) = installed.replace(store, identity, &publication.applied);
                self.publish(publication);
                self.finish_install(&metadata, applied);
            }
        }

        self.process_deferred_syncs();
        self.complete_physical_compactions(compacted);
        Ok(())
    }

    /// Reacts to a flush, and responds to the requests that it has served. Returns the revision of
    /// the compaction that it has completed.
    fn complete_flush(
        &mut self,
        outcome: FlushOutcome,
        publication: Publication,
    ) -> Option<Revision> {
        // Return an unfinished defragmentation first, because a refused commit cancels it.
        let mut defragmented = None;
        match outcome.defragment {
            DefragmentOutcome::NotRunning => {}
            DefragmentOutcome::Unfinished(work) => self.writer.continue_defragment(work),
            DefragmentOutcome::Ended(result) => defragmented = Some(result),
        }

        let compacted = outcome.commit.and_then(|commit| self.record_commit(commit));

        self.record_upkeep(outcome.upkeep);
        if defragmented == Some(Ok(())) {
            self.events.log_defragment_finished(
                self.now_ms,
                &self.files.layout.db,
                self.apply.status().backend_size(),
            );
        }

        match outcome.raft_snapshot {
            RaftSnapshotOutcome::NotDue => {}
            RaftSnapshotOutcome::Saved(metadata) => self.record_raft_snapshot(metadata),
            RaftSnapshotOutcome::Postponed => self.raft_snapshots.on_postponed(self.now_ms),
        }

        // Publish first, because database snapshots are read from the published state.
        self.publish(publication);
        self.send_snapshots();

        for (responder, is_confirmed) in self.writer.take_db_snapshots() {
            self.out.push(Output::Snapshot { responder, is_confirmed });
        }
        if let Some(defragmented) = defragmented {
            self.complete_defragments(&defragmented);
        }

        compacted
    }

    /// Updates the schedules after a commit. Returns the revision of the compaction that it has
    /// completed.
    fn record_commit(&mut self, commit: CommitOutcome) -> Option<Revision> {
        let (has_swept, compacted) = match commit {
            CommitOutcome::Written { has_swept, compacted } => (has_swept, compacted),
            CommitOutcome::DiskFull(e) => {
                self.on_flush_refused(&e);
                return None;
            }
        };

        self.writer.on_written(self.now_ms);
        self.compaction.on_flushed(has_swept);
        if compacted.is_some() {
            self.upkeep.on_compacted(self.now_ms);
        }

        self.measure_disk_space();
        compacted
    }

    fn record_upkeep(&mut self, result: UpkeepResult) {
        self.upkeep.record(self.now_ms, result, &self.applied, &mut self.counters);
    }

    fn record_raft_snapshot(&mut self, snapshot: SnapshotMetadata) {
        let SnapshotMetadata { index, term, conf_state } = snapshot;
        let frozen_index = self.writer.frozen_index();
        assert!(index <= frozen_index, "a raft snapshot must not be ahead of the backend");

        self.raft_snapshots.on_saved(index);
        self.provenance_state.save_term_starts(&mut self.out.wal_tasks);

        let record = WalSnapshot { index, term, conf_state: Some(conf_state) };
        self.out.wal_tasks.push(WalTask::Snapshot(record));
    }

    fn complete_defragments(&mut self, outcome: &Result<(), api::Error>) {
        for responder in self.writer.end_defragment() {
            match outcome {
                Ok(()) => tracing::info!("finished defragment"),
                Err(error) => tracing::warn!(%error, "failed to defragment"),
            }

            let response = Response::Defragment(pb::DefragmentResponse::default());
            self.reply(responder, outcome.clone().map(|()| response));
        }
    }

    /// Schedules a retry of a flush that did not fit on the disk, and fails the client requests
    /// that wait for it or for the next one.
    fn on_flush_refused(&mut self, e: &api::Error) {
        tracing::warn!(
            path = %self.files.layout.db.display(),
            error = %e,
            "failed to commit the backend; changes remain in the WAL and in memory"
        );

        self.writer.on_disk_full(self.now_ms);
        self.compaction.on_flush_aborted(self.writer.paused_until_ms());
        self.outgoing_snapshots.on_flush_aborted();
        self.outgoing_snapshots.drop_stale_requests(self.leader_term);

        self.measure_disk_space();
        self.fail_flush_waiters(e);
    }

    /// Fails the queued Snapshot requests and all Defragment requests with `e`.
    fn fail_flush_waiters(&mut self, e: &api::Error) {
        self.writer.cancel_defragment();
        if self.writer.is_defragment_queued() {
            tracing::warn!(error = %e, "failed to defragment");
        }

        for responder in self.writer.take_queued().into_responders() {
            self.reply(responder, Err(e.clone()));
        }
    }

    /// Returns whether a defragmentation is queued or running.
    pub fn is_defragmenting(&self) -> bool {
        self.writer.is_defragmenting()
    }

    /// Flushes all remaining changes at shutdown. As with Go etcd, offline tools that read only the
    /// backend then see the complete state.
    ///
    /// # Panics
    /// A flush job or an apply job is running.
    pub(crate) fn final_flush(&mut self) -> Result<(), Fatal> {
        assert!(self.is_stopped(), "the final flush must not run beside a job");
        self.finish_partial_apply()?;

        if !self.has_space_for_flush() {
            tracing::warn!(
                path = %self.files.layout.db.display(),
                "disk is full; skipped the final backend commit, the next start replays the WAL"
            );
            return Ok(());
        }

        let Some(store) = self.apply.idle_store_mut() else { return Ok(()) };
        let Some(changes) = store.freeze() else { return Ok(()) };

        let commit = Commit::run(changes, &|_| ())?;
        if let CommitOutcome::DiskFull(e) = commit.finish(store)? {
            self.on_flush_refused(&e);
        }
        Ok(())
    }
}
