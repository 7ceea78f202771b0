//! Backend flushes, which write applied changes to the backend file on a background thread.
//!
//! Each stage is durable before the next begins: backend at index i → `HardState.commit` ≥ i →
//! `.snap` file → WAL snapshot record → release of older WAL segments. The commit index is synced
//! when the job is created, since i is applied and therefore committed.
//!
//! Client snapshots, defragmentation and compaction deletes all wait for a flush. Only one job runs
//! at a time.

use super::install::{Install, Installed};
use super::snapshot_check::{SnapshotCheck, SnapshotChecked};
use super::upkeep::UpkeepStep;
use super::{Member, Output};
use crate::{Fatal, Response, WalTask};
use api::LogIndex;
use api::pb::etcdserverpb as pb;
use api::raft::{Snapshot, SnapshotMetadata};
use wal::WalSnapshot;
use wal::snap::Snapshotter;

/// Unflushed changes that are mostly deletions trigger a flush at this multiple of
/// [`super::Config::flush_bytes`].
const DELETION_FLUSH_FACTOR: usize = 4;
/// Interval between purges of WAL segments and `.snap` files that exceed their retention limits
/// (etcd `purgeFileInterval`).
pub const PURGE_INTERVAL_MS: u64 = 30_000;

/// Delay before retrying a flush that failed because the disk is full.
const DISK_FULL_RETRY_MS: u64 = 1000;

/// Scheduling state of backend flushes, and the requests that wait for one.
#[derive(Debug)]
pub struct FlushState<T> {
    pub(super) running: bool,
    /// A job that is held back until the WAL has synced the commit index that its `.snap` file
    /// requires.
    waiting: Option<Box<FlushJob>>,
    /// The result of a finished flush job, kept here until no entry is being applied and the store
    /// can be updated.
    finished: Option<Box<FlushDone>>,
    /// Forces a flush and a `.snap` file, regardless of how many changes are unflushed.
    pub(super) force_snapshot: bool,
    /// Index of the last v2-format entry written by an etcd 3.5 member. Entries up to it are
    /// dropped from the raft log so that peers do not receive them.
    pub(super) last_v2: LogIndex,
    pub(super) snapshots: Vec<T>,
    pub(super) defragments: Vec<T>,
    /// Index of the newest WAL snapshot record.
    pub(super) snapshot_index: LogIndex,
    /// Bytes of entries appended to the WAL since the last raft snapshot was triggered.
    pub(super) appended_bytes: u64,
    /// Index of the newest WAL snapshot record that is durable.
    pub(super) durable_snapshot_index: LogIndex,
    snapshotter: Option<Snapshotter>,
    pub(super) last_flush_ms: u64,
    /// Index of the last entry covered by a finished or running flush.
    frozen_index: LogIndex,
    /// Time at which the token bucket that limits `Tuning::idle_flushes` will be full again, in
    /// milliseconds. Each idle flush moves it one flush interval later.
    idle_refilled_ms: u64,
    next_purge_ms: u64,
    /// Whether the next flush job should purge old `.snap` files.
    purge_due: bool,
    serving_snapshots: Vec<T>,
    serving_defragments: Vec<T>,
    /// Earliest time to retry, if the last flush failed because the disk is full.
    pub(super) retry_at_ms: Option<u64>,
    /// Earliest time to write a `.snap` file, after one did not fit on the disk.
    snapshot_retry_at_ms: u64,
}

impl<T> FlushState<T> {
    pub fn new(snapshotter: Snapshotter, snapshot_index: LogIndex, now_ms: u64) -> Self {
        FlushState {
            running: false,
            waiting: None,
            finished: None,
            force_snapshot: false,
            last_v2: LogIndex(0),
            snapshots: Vec::new(),
            defragments: Vec::new(),
            snapshot_index,
            appended_bytes: 0,
            durable_snapshot_index: snapshot_index,
            snapshotter: Some(snapshotter),
            last_flush_ms: now_ms,
            frozen_index: LogIndex(0),
            idle_refilled_ms: now_ms,
            next_purge_ms: now_ms + PURGE_INTERVAL_MS,
            purge_due: false,
            serving_snapshots: Vec::new(),
            serving_defragments: Vec::new(),
            retry_at_ms: None,
            snapshot_retry_at_ms: 0,
        }
    }

    pub fn drain(&mut self) -> Vec<T> {
        let queues = [
            &mut self.snapshots,
            &mut self.defragments,
            &mut self.serving_snapshots,
            &mut self.serving_defragments,
        ];
        queues.into_iter().flat_map(std::mem::take).collect()
    }
}

/// A job for the flush thread: a backend flush, a defragmentation, or the check or installation of
/// a database snapshot.
#[derive(Debug)]
pub struct FlushJob {
    /// Index of the last entry in the backend once the job finishes.
    index: LogIndex,
    flush: Option<store::Flush>,
    snapshot: Option<Snapshot>,
    snapshotter: Snapshotter,
    defragment: Option<store::Defragment>,
    check: Option<SnapshotCheck>,
    install: Option<Install>,
    purge: Option<Purge>,
    upkeep: UpkeepStep,
}

/// Arguments for [`Snapshotter::purge`]. Old `.snap` files are deleted in the flush job because the
/// consensus thread must not block on the file system.
#[derive(Debug)]
struct Purge {
    max: usize,
    applied: LogIndex,
    recorded: LogIndex,
}

/// The main purpose of a flush job. A defragmentation also flushes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    Flush,
    Defragment,
    Install,
}

/// The result of a [`FlushJob`].
#[derive(Debug)]
pub struct FlushDone {
    /// The error, if nothing was written because the disk is full.
    disk_full: Option<api::Error>,
    flush: Option<store::Flush>,
    snapshot: Option<SnapshotMetadata>,
    /// Whether a `.snap` file could not be written because the disk is full, and must be retried.
    force_snapshot: bool,
    snapshotter: Snapshotter,
    defragment: Option<store::Defragment>,
    /// The result to return to the clients that requested defragmentation.
    defragmented: Result<(), api::Error>,
    checked: Option<SnapshotChecked>,
    installed: Option<Installed>,
    upkeep: UpkeepStep,
}

impl FlushDone {
    /// Returns whether the flush wrote nothing because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.disk_full.is_some()
    }
}

impl FlushJob {
    /// Creates a job that only installs a database snapshot from the leader.
    pub(super) fn install(install: Install, snapshotter: Snapshotter) -> FlushJob {
        FlushJob { index: install.index(), install: Some(install), ..FlushJob::empty(snapshotter) }
    }

    fn empty(snapshotter: Snapshotter) -> FlushJob {
        FlushJob {
            index: LogIndex(0),
            flush: None,
            snapshot: None,
            snapshotter,
            defragment: None,
            check: None,
            install: None,
            purge: None,
            upkeep: UpkeepStep::default(),
        }
    }

    /// Returns the consistent index that is durable in the backend once the job finishes.
    pub fn index(&self) -> LogIndex {
        self.index
    }

    pub fn kind(&self) -> JobKind {
        match (&self.install, &self.defragment) {
            (Some(_), _) => JobKind::Install,
            (None, Some(_)) => JobKind::Defragment,
            (None, None) => JobKind::Flush,
        }
    }

    /// Returns whether the job commits changes to the backend.
    pub fn is_commit(&self) -> bool {
        self.flush.is_some()
    }

    /// Flushes the frozen changes, then writes a `.snap` file and defragments if requested. An
    /// install job installs the leader's database snapshot instead, and a check job compares it.
    /// `yield_hook` is called periodically so that the caller can throttle the work.
    ///
    /// # Errors
    /// The disk failed, or the database snapshot does not match its raft snapshot.
    pub fn run(self, yield_hook: store::YieldHook<'_>) -> Result<FlushDone, Fatal> {
        let FlushJob {
            mut flush,
            snapshot,
            snapshotter,
            mut defragment,
            check,
            install,
            purge,
            mut upkeep,
            ..
        } = self;

        let mut disk_full = None;
        if let Some(flush) = &mut flush {
            match flush.run(yield_hook) {
                Err(store::Error::Refused(e)) => disk_full = Some(e),
                written => written?,
            }
        }
        if disk_full.is_some() {
            defragment = None;
        }

        // A `.snap` file must not be ahead of the backend, so a failed flush postpones it.
        let is_saved = match &snapshot {
            Some(snapshot) if disk_full.is_none() => save(&snapshotter, snapshot)?,
            _ => false,
        };
        let force_snapshot = snapshot.is_some() && !is_saved;

        let mut defragmented = Ok(());
        if let Some(defragment) = &mut defragment {
            match defragment.run(yield_hook) {
                Err(store::Error::Refused(e)) => defragmented = Err(e),
                outcome => outcome?,
            }
        }

        upkeep.run(yield_hook)?;
        let checked = check.map(SnapshotCheck::run).transpose()?;
        let installed = install.map(Install::run).transpose()?;

        if let Some(Purge { max, applied, recorded }) = purge
            && let Err(e) = snapshotter.purge(max, applied, recorded)
        {
            tracing::warn!(error = %e, "failed to purge snap file");
        }

        let snapshot = match snapshot {
            Some(snapshot) if is_saved => Some(snapshot.metadata),
            _ => None,
        };
        Ok(FlushDone {
            disk_full,
            flush,
            snapshot,
            force_snapshot,
            snapshotter,
            defragment,
            defragmented,
            checked,
            installed,
            upkeep,
        })
    }
}

/// Builds the contents of a `.snap` file: the membership as of the last applied entry.
pub(crate) fn raft_snapshot(applied: &store::Applied) -> Snapshot {
    Snapshot {
        data: store::v2_snapshot_json(applied).into(),
        metadata: SnapshotMetadata {
            conf_state: applied.conf_state().clone(),
            index: applied.index(),
            term: applied.term(),
        },
    }
}

/// Writes a `.snap` file. Returns `false` if the disk is full, which only delays the release of WAL
/// segments.
fn save(snapshotter: &Snapshotter, snapshot: &Snapshot) -> Result<bool, Fatal> {
    match snapshotter.save(snapshot) {
        Ok(()) => Ok(true),
        Err(e) if e.is_disk_full() => {
            tracing::warn!(
                error = %e,
                "failed to save snap file because the disk is full; keeping old WAL segments"
            );
            Ok(false)
        }
        Err(e) => Err(e.into()),
    }
}

impl<T> Member<T> {
    /// Starts a flush job if one is due and none is running.
    ///
    /// A single-member cluster first waits for queued WAL tasks, so that the flush includes the
    /// entries about to be applied. With peers the WAL may never be idle.
    pub(super) fn maybe_start_flush(&mut self) {
        let apply_imminent = self.is_single_member() && !self.out.wal_tasks.is_empty();
        if self.flush.running || apply_imminent {
            return;
        }

        if let Some(check) = self.begin_snapshot_check() {
            let check = Some(check);
            self.start_job(|snapshotter| FlushJob { check, ..FlushJob::empty(snapshotter) });
            return;
        }

        // Only a flush that is not due anyway uses up the allowance for idle flushes.
        let wants_flush = self.is_flush_due() || self.take_idle_flush();
        if !wants_flush {
            return self.start_upkeep();
        }

        // Skip the flush while the disk is full, unless a compaction pass is due and no retry delay
        // is running. The pass may delete the unflushed records that do not fit.
        let is_paused = self.flush.retry_at_ms.is_some_and(|retry_at_ms| self.now_ms < retry_at_ms);
        let has_space = self.has_space_for_flush();
        if is_paused || !(has_space || self.is_sweep_due()) {
            self.start_upkeep();

            let path = self.files.layout.db.display();
            let text = format!(
                "not enough disk space to flush pending changes to database file {path}; free \
                 some space"
            );
            return self.fail_flush_waiters(&api::Error::Other(text.into()));
        }

        self.start_flush();
    }

    /// Freezes the applied changes, and starts a job that writes them and does the other work that
    /// is due.
    fn start_flush(&mut self) {
        let index = self.applied.index();
        assert_eq!(
            index,
            self.apply.store().consistent_index(),
            "a flush must write the published state"
        );
        assert!(
            index <= self.raft.basic_status().hard_state.commit,
            "a flush must write only committed entries"
        );

        let wants_snapshot = self.wants_snapshot();
        let is_snapshot_due = wants_snapshot && index > self.flush.snapshot_index;

        let sweep = self.begin_sweep();
        let flush = self.apply.store_mut().freeze_and_sweep(sweep);

        let mut defragment = None;
        if !self.flush.defragments.is_empty() {
            defragment = Some(self.apply.store().defragment());
            self.log_defragment_started();
        }
        if is_snapshot_due {
            self.log_snapshot_triggered();
            self.flush.appended_bytes = 0;
        }
        let upkeep = if defragment.is_none() { self.upkeep_step() } else { UpkeepStep::default() };

        // Describe the frozen state for the `.snap` file, and for peers that need the database.
        let snapshot = is_snapshot_due.then(|| raft_snapshot(&self.applied));
        let envelope = self.snapshots.has_requests().then(|| raft_snapshot(&self.applied));
        self.snapshots.on_flush_started(envelope);

        // Requests that arrive from now on wait for the next flush.
        let state = &mut self.flush;
        state.frozen_index = index;
        state.force_snapshot &= !wants_snapshot;
        state.serving_snapshots = std::mem::take(&mut state.snapshots);
        state.serving_defragments = std::mem::take(&mut state.defragments);

        let is_purge_due = std::mem::take(&mut state.purge_due);
        let purge = is_purge_due.then(|| self.purge());

        self.start_job(|snapshotter| FlushJob {
            index,
            flush,
            snapshot,
            snapshotter,
            defragment,
            check: None,
            install: None,
            purge,
            upkeep,
        });
    }

    /// Starts a job for the work that needs no flush, if there is any. It also runs on a full disk,
    /// where it may free space.
    fn start_upkeep(&mut self) {
        let is_purge_due = std::mem::take(&mut self.flush.purge_due);
        let purge = is_purge_due.then(|| self.purge());
        let upkeep = self.upkeep_step();

        if purge.is_some() || !upkeep.is_empty() {
            self.start_job(|snapshotter| FlushJob {
                purge,
                upkeep,
                ..FlushJob::empty(snapshotter)
            });
        }
    }

    fn purge(&self) -> Purge {
        Purge {
            max: self.config.max_snapshots,
            applied: self.applied.index(),
            recorded: self.flush.durable_snapshot_index,
        }
    }

    /// Passes a job to the runtime. A job that writes a `.snap` file first waits for a full WAL
    /// sync.
    pub(super) fn start_job(&mut self, make: impl FnOnce(Snapshotter) -> FlushJob) {
        assert!(!self.flush.running, "jobs run one at a time");
        self.flush.running = true;

        let snapshotter = self.flush.snapshotter.take();
        let snapshotter =
            snapshotter.expect("the snapshotter is available while no job is running");
        let job = Box::new(make(snapshotter));

        match job.snapshot {
            Some(_) => {
                self.flush.waiting = Some(job);
                self.out.wal_tasks.push(WalTask::SyncAll);
            }
            None => self.out.push(Output::Flush(job)),
        }
    }

    /// Handles a WAL sync: releases the flush job that waited for it, and notes a newly durable
    /// snapshot record.
    pub(super) fn advance_flush_after_sync(
        &mut self,
        all_synced: bool,
        recorded: Option<LogIndex>,
    ) {
        if all_synced && let Some(job) = self.flush.waiting.take() {
            self.out.push(Output::Flush(job));
        }

        if let Some(index) = recorded {
            self.flush.durable_snapshot_index = index;
            if self.space.is_low() {
                self.out.wal_tasks.push(WalTask::Purge);
            }
            tracing::info!(snapshot_index = index.0, "saved snapshot to disk");
        }
    }

    fn is_flush_due(&self) -> bool {
        let state = &self.flush;
        let has_clients = !state.snapshots.is_empty() || !state.defragments.is_empty();
        let is_requested = state.purge_due || has_clients || self.snapshots.has_requests();

        let max_bytes = self.config.flush_bytes;
        let status = self.apply.status();
        let is_full = status.new_bytes >= max_bytes
            || status.overlay_bytes >= max_bytes.saturating_mul(DELETION_FLUSH_FACTOR);

        let is_dirty = self.apply.store().is_dirty();
        let is_overdue =
            is_dirty && self.now_ms >= state.last_flush_ms + self.config.flush_interval_ms;
        let unflushed = self.applied.index().ahead_of(state.frozen_index);
        let has_too_many_entries =
            is_dirty && self.config.tuning.flush_entries.is_some_and(|max| unflushed >= max);

        is_requested
            || is_full
            || is_overdue
            || has_too_many_entries
            || self.wants_snapshot()
            || self.is_sweep_due()
            || self.apply.store().has_checkpoint_work()
    }

    /// Returns whether to flush early because the member has applied its whole log and has
    /// unflushed changes. Each such flush consumes one unit of the [`super::Tuning::idle_flushes`]
    /// allowance, and none starts once that is used up.
    fn take_idle_flush(&mut self) -> bool {
        if !self.apply.store().is_dirty() || self.applied.index() < self.raft.last_index() {
            return false;
        }

        let interval_ms = self.config.flush_interval_ms;
        let refilled_ms = self.flush.idle_refilled_ms.max(self.now_ms).saturating_add(interval_ms);
        let burst_ms = interval_ms.saturating_mul(self.config.tuning.idle_flushes);
        if refilled_ms - self.now_ms > burst_ms {
            return false;
        }

        self.flush.idle_refilled_ms = refilled_ms;
        true
    }

    fn wants_snapshot(&self) -> bool {
        self.now_ms >= self.flush.snapshot_retry_at_ms
            && (self.flush.force_snapshot || self.exceeds_snapshot_limits())
    }

    /// Returns whether more than `--snapshot-count` entries were applied since the last `.snap`
    /// file (etcd `shouldSnapshotToDisk`), or fewer entries that exceed `Tuning::snapshot_bytes`.
    fn exceeds_snapshot_limits(&self) -> bool {
        let entries = self.applied.index().ahead_of(self.flush.snapshot_index);
        let is_too_large =
            entries > 0 && self.flush.appended_bytes > self.config.tuning.snapshot_bytes;
        entries > self.config.snapshot_count || is_too_large
    }

    /// Handles the result of a finished flush job.
    pub fn on_flush_done(&mut self, now_ms: u64, done: FlushDone) -> Result<(), Fatal> {
        self.now_ms = self.now_ms.max(now_ms);
        self.flush.finished = Some(Box::new(done));

        // The store must not change underneath an apply job or a partially applied entry.
        if self.apply.is_idle() { self.complete_job() } else { Ok(()) }
    }

    pub(super) fn complete_job(&mut self) -> Result<(), Fatal> {
        let Some(done) = self.flush.finished.take() else { return Ok(()) };

        if done.force_snapshot {
            self.flush.force_snapshot = true;
            self.flush.snapshot_retry_at_ms = self.now_ms + DISK_FULL_RETRY_MS;
        }

        // Update the store with the job's results.
        let mut compacted = None;
        if let Some(swept) = done.flush.as_ref().and_then(|flush| flush.swept()) {
            compacted = self.end_sweep(swept);
        }
        match (done.flush, &done.disk_full) {
            (Some(flush), Some(e)) => self.abort_flush(flush, e),
            (Some(flush), None) => {
                self.apply.store_mut().finish_flush(flush)?;
                self.flush.retry_at_ms = None;
                self.flush.last_flush_ms = self.now_ms;
                self.compaction.on_flushed();
                self.measure_disk_space();
            }
            (None, _) => {}
        }

        self.finish_upkeep(done.upkeep);
        if let Some(defragment) = done.defragment {
            self.apply.store_mut().finish_defragment(defragment)?;
            if done.defragmented.is_ok() {
                self.log_defragment_finished();
            }
        }

        if let Some(snapshot) = done.snapshot {
            self.record_snapshot(snapshot);
        }

        self.flush.running = false;
        self.flush.snapshotter = Some(done.snapshotter);
        let snapshots = std::mem::take(&mut self.flush.serving_snapshots);
        let defragments = std::mem::take(&mut self.flush.serving_defragments);

        // Publish first, because database snapshots are read from the published state.
        self.publish();
        self.send_snapshots();
        for responder in snapshots {
            self.out.push(Output::Snapshot { responder });
        }

        for responder in defragments {
            let outcome = done.defragmented.clone();
            match &outcome {
                Ok(()) => tracing::info!("finished defragment"),
                Err(error) => tracing::warn!(%error, "failed to defragment"),
            }
            let result = outcome.map(|()| Response::Defragment(pb::DefragmentResponse::default()));
            self.reply(responder, result);
        }

        if let Some(result) = done.checked {
            self.finish_snapshot_check(result);
        }
        match done.installed {
            Some(installed) => self.finish_install(installed),
            None => self.process_deferred_syncs(),
        }

        self.complete_physical_compactions(compacted);
        Ok(())
    }

    /// Rolls back a flush that failed because the disk is full, and fails the client requests that
    /// waited for it.
    fn abort_flush(&mut self, flush: store::Flush, e: &api::Error) {
        tracing::warn!(
            path = %self.files.layout.db.display(),
            error = %e,
            "failed to commit the backend; changes remain in the WAL and in memory"
        );

        self.apply.store_mut().abort_flush(flush);
        self.snapshots.on_flush_aborted();
        self.snapshots.drop_stale_requests(self.leader_term);
        self.compaction.on_flush_aborted(self.now_ms + DISK_FULL_RETRY_MS);

        self.flush.retry_at_ms = Some(self.now_ms + DISK_FULL_RETRY_MS);
        self.measure_disk_space();

        // The requests that this flush was serving fail along with those that wait for the next.
        self.flush.snapshots.append(&mut self.flush.serving_snapshots);
        self.flush.defragments.append(&mut self.flush.serving_defragments);
        self.fail_flush_waiters(e);
    }

    /// Fails all waiting Snapshot and Defragment requests with `e`.
    fn fail_flush_waiters(&mut self, e: &api::Error) {
        if !self.flush.defragments.is_empty() {
            tracing::warn!(error = %e, "failed to defragment");
        }

        let snapshots = self.flush.snapshots.drain(..);
        let defragments = self.flush.defragments.drain(..);
        let waiting: Vec<T> = snapshots.chain(defragments).collect();
        for responder in waiting {
            self.reply(responder, Err(e.clone()));
        }
    }

    /// Returns whether a defragmentation is queued or running.
    pub fn is_defragmenting(&self) -> bool {
        !self.flush.defragments.is_empty() || !self.flush.serving_defragments.is_empty()
    }

    /// Returns whether a flush job is in progress.
    pub fn is_flushing(&self) -> bool {
        self.flush.running
    }

    /// Flushes all remaining changes at shutdown. As with Go etcd, offline tools that read only the
    /// backend then see the complete state. No flush job may be running.
    pub(super) fn final_flush(&mut self) -> Result<(), Fatal> {
        self.finish_partial_apply()?;

        if !self.has_space_for_flush() {
            tracing::warn!(
                path = %self.files.layout.db.display(),
                "disk is full; skipped the final backend commit, the next start replays the WAL"
            );
            return Ok(());
        }

        let Some(mut flush) = self.apply.store_mut().freeze() else { return Ok(()) };
        match flush.run(&|_| ()) {
            Ok(()) => self.apply.store_mut().finish_flush(flush)?,
            Err(store::Error::Refused(e)) => self.abort_flush(flush, &e),
            Err(e) => return Err(e.into()),
        }
        Ok(())
    }

    fn record_snapshot(&mut self, snapshot: SnapshotMetadata) {
        let SnapshotMetadata { index, term, conf_state } = snapshot;
        assert!(
            index <= self.flush.frozen_index,
            "a raft snapshot must not be ahead of the backend"
        );

        self.flush.snapshot_index = index;
        self.save_term_starts();

        let record = WalSnapshot { index, term, conf_state: Some(conf_state) };
        self.out.wal_tasks.push(WalTask::Snapshot(record));
    }

    pub(super) fn tick_purge(&mut self) {
        if self.now_ms >= self.flush.next_purge_ms {
            self.flush.next_purge_ms = self.now_ms + PURGE_INTERVAL_MS;
            self.flush.purge_due = true;
            self.out.wal_tasks.push(WalTask::Purge);
        }
    }
}
