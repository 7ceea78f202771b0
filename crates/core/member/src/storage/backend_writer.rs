//! Tracks the one job that may write to the backend, and the requests that wait for a flush.
//!
//! ```text
//!         ┌─► AwaitingSync ─┐  (a flush that is ahead of the WAL, or writes a `.snap` file)
//! Idle ───┴─────────────────┴─► Running ─► Finished ─► Idle
//! ```

use super::flush_job::{Done, FlushDone, FlushJob};
use crate::{Config, Effects, Output, WalTask};
use api::LogIndex;
use std::mem;
use store::{Defragment, Store};

/// Unflushed changes that are mostly deletions trigger a flush at this multiple of
/// [`Config::flush_bytes`].
const DELETION_FLUSH_FACTOR: usize = 4;

/// Delay before retrying a write that failed because the disk is full, in milliseconds.
pub const DISK_FULL_RETRY_MS: u64 = 1000;

/// The progress of the current job.
#[derive(Debug)]
enum JobState {
    Idle,
    /// The job is held back until the WAL has synced its entries, and the commit index that its
    /// `.snap` file requires.
    AwaitingSync(Box<FlushJob>),
    Running,
    /// The result is kept until no entry is being applied, so that the store can be updated.
    Finished(Done),
}

/// The responders of client requests that a flush serves.
#[derive(Debug)]
pub struct FlushWaiters<T> {
    /// Each with whether a read index has confirmed the state.
    pub db_snapshots: Vec<(T, bool)>,
    pub defragments: Vec<T>,
}

impl<T> Default for FlushWaiters<T> {
    fn default() -> Self {
        FlushWaiters { db_snapshots: Vec::new(), defragments: Vec::new() }
    }
}

impl<T> FlushWaiters<T> {
    fn is_empty(&self) -> bool {
        self.db_snapshots.is_empty() && self.defragments.is_empty()
    }

    pub fn into_responders(self) -> impl Iterator<Item = T> {
        let db_snapshots = self.db_snapshots.into_iter().map(|(responder, _)| responder);
        db_snapshots.chain(self.defragments)
    }
}

/// Runs one job at a time, and decides when the unflushed changes need one.
#[derive(Debug)]
pub struct BackendWriter<T> {
    job: JobState,
    /// Requests that wait for the next flush.
    queued: FlushWaiters<T>,
    /// Requests that the running flush or defragmentation serves.
    serving: FlushWaiters<T>,
    /// The running defragmentation, while it is between two steps.
    defragment: Option<Box<Defragment>>,
    /// Size in bytes of its copy after the last finished step.
    copied_bytes: u64,
    /// Index of the last entry covered by a finished or running flush.
    frozen_index: LogIndex,
    last_flush_ms: u64,
    /// Earliest time to retry, if the last flush failed because the disk is full.
    retry_at_ms: Option<u64>,
}

impl<T> BackendWriter<T> {
    pub fn new(now_ms: u64) -> Self {
        BackendWriter {
            job: JobState::Idle,
            queued: FlushWaiters::default(),
            serving: FlushWaiters::default(),
            defragment: None,
            copied_bytes: 0,
            frozen_index: LogIndex(0),
            last_flush_ms: now_ms,
            retry_at_ms: None,
        }
    }

    // ---- Jobs ----

    /// Returns whether a job has started whose result has not been taken.
    pub fn is_busy(&self) -> bool {
        !matches!(self.job, JobState::Idle)
    }

    /// Returns whether the current job has yet to begin, because it waits for the WAL.
    pub fn awaits_wal(&self) -> bool {
        matches!(self.job, JobState::AwaitingSync(_))
    }

    /// Passes `job` to the runtime, after the WAL writer has completed `prerequisite`.
    ///
    /// # Panics
    /// The writer is busy.
    pub fn start(&mut self, job: FlushJob, prerequisite: Option<WalTask>, out: &mut Effects<T>) {
        assert!(!self.is_busy(), "jobs run one at a time");
        let job = Box::new(job);

        if let Some(task) = prerequisite {
            self.job = JobState::AwaitingSync(job);
            out.wal_tasks.push(task);
        } else {
            self.job = JobState::Running;
            out.push(Output::Flush(job));
        }
    }

    /// Releases the job that has waited for the WAL, if there is one.
    pub fn on_wal_fully_synced(&mut self, out: &mut Effects<T>) {
        self.job = match mem::replace(&mut self.job, JobState::Running) {
            JobState::AwaitingSync(job) => {
                out.push(Output::Flush(job));
                JobState::Running
            }
            other => other,
        };
    }

    /// Keeps the result of the running job for [`BackendWriter::take_result`].
    ///
    /// # Panics
    /// No job is running.
    pub fn on_job_done(&mut self, done: FlushDone) {
        assert!(matches!(self.job, JobState::Running), "only a running job can finish");
        self.job = JobState::Finished(done.0);
    }

    /// Returns the result of a finished job, after which the next one may start.
    pub fn take_result(&mut self) -> Option<Done> {
        match mem::replace(&mut self.job, JobState::Idle) {
            JobState::Finished(done) => Some(done),
            other => {
                self.job = other;
                None
            }
        }
    }

    // ---- Client requests ----

    /// Queues a request for a database snapshot, which the next flush serves.
    pub fn request_db_snapshot(&mut self, responder: T, is_confirmed: bool) {
        self.queued.db_snapshots.push((responder, is_confirmed));
    }

    /// Queues a Defragment request, which the next defragmentation to begin serves.
    pub fn request_defragment(&mut self, responder: T) {
        self.queued.defragments.push(responder);
    }

    /// Returns whether a Defragment request waits for a defragmentation to begin.
    pub fn is_defragment_queued(&self) -> bool {
        !self.queued.defragments.is_empty()
    }

    /// Returns whether a defragmentation is queued or running.
    pub fn is_defragmenting(&self) -> bool {
        self.is_defragment_queued() || !self.serving.defragments.is_empty()
    }

    /// Removes the requests that wait for the next flush.
    pub fn take_queued(&mut self) -> FlushWaiters<T> {
        mem::take(&mut self.queued)
    }

    /// Removes the requests for a database snapshot that the last flush has served.
    pub fn take_db_snapshots(&mut self) -> Vec<(T, bool)> {
        mem::take(&mut self.serving.db_snapshots)
    }

    /// Removes all requests.
    pub fn drain(&mut self) -> impl Iterator<Item = T> + use<T> {
        self.cancel_defragment();

        let queued = self.take_queued().into_responders();
        queued.chain(mem::take(&mut self.serving).into_responders())
    }

    // ---- Defragmentation ----

    /// Begins a defragmentation if one is requested and none is running. Returns whether it did.
    pub fn begin_defragment(&mut self, store: &Store) -> bool {
        if self.defragment.is_some() || !self.is_defragment_queued() {
            return false;
        }

        self.defragment = Some(Box::new(store.defragment()));
        self.serving.defragments.append(&mut self.queued.defragments);
        true
    }

    /// Takes the running defragmentation, whose next step must follow the flush that is starting.
    pub fn take_defragment(&mut self) -> Option<Box<Defragment>> {
        self.defragment.take()
    }

    /// Keeps an unfinished defragmentation for the next flush.
    pub fn continue_defragment(&mut self, defragment: Box<Defragment>) {
        self.copied_bytes = defragment.copied_bytes();
        self.defragment = Some(defragment);
    }

    /// Returns the disk space that a running defragmentation has already taken, in bytes.
    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// Removes the requests of the defragmentation that has ended.
    pub fn end_defragment(&mut self) -> Vec<T> {
        self.copied_bytes = 0;
        mem::take(&mut self.serving.defragments)
    }

    /// Abandons a defragmentation that is between two steps, and queues its requests again.
    pub fn cancel_defragment(&mut self) {
        if let Some(mut defragment) = self.defragment.take() {
            defragment.cancel();
            self.copied_bytes = 0;
            self.queued.defragments.append(&mut self.serving.defragments);
        }
    }

    // ---- Scheduling ----

    /// Returns whether a request waits for a flush, or the changes in `store` are too large or too
    /// old to stay in memory.
    pub fn is_flush_due(&self, now_ms: u64, config: &Config, store: &Store) -> bool {
        let max_overlay_bytes = config.flush_bytes.saturating_mul(DELETION_FLUSH_FACTOR);
        let is_full =
            store.new_bytes() >= config.flush_bytes || store.overlay_bytes() >= max_overlay_bytes;
        if is_full || !self.queued.is_empty() || self.defragment.is_some() {
            return true;
        }

        let is_overdue = now_ms >= self.overdue_ms(config);
        let entries = store.consistent_index().ahead_of(self.frozen_index);
        let has_too_many_entries = config.tuning.flush_entries.is_some_and(|max| entries >= max);

        store.is_dirty() && (is_overdue || has_too_many_entries)
    }

    /// Returns the time from which unflushed changes are too old. The interval counts from the end
    /// of the last flush, so a disk that cannot keep up still has pauses for the WAL.
    pub fn overdue_ms(&self, config: &Config) -> u64 {
        self.last_flush_ms.saturating_add(config.flush_interval_ms)
    }

    /// Returns the index of the last entry that a finished or running flush covers.
    pub fn frozen_index(&self) -> LogIndex {
        self.frozen_index
    }

    /// Returns whether the last flush has failed because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.retry_at_ms.is_some()
    }

    /// Returns the earliest time at which a flush may start, which is 0 unless the disk is full.
    pub fn paused_until_ms(&self) -> u64 {
        self.retry_at_ms.unwrap_or(0)
    }

    /// Records that a flush covers the entries up to `index`, and serves the queued requests.
    pub fn on_frozen(&mut self, index: LogIndex) {
        assert!(index >= self.frozen_index, "flush {index} follows {}", self.frozen_index);
        assert!(self.serving.db_snapshots.is_empty(), "the previous flush has served its requests");

        self.frozen_index = index;
        self.serving.db_snapshots = mem::take(&mut self.queued.db_snapshots);
    }

    /// Records that the backend has been written, or replaced with the leader's.
    pub fn on_written(&mut self, now_ms: u64) {
        self.retry_at_ms = None;
        self.last_flush_ms = now_ms;
    }

    /// Pauses flushes after one did not fit on the disk, and queues its requests again.
    pub fn on_disk_full(&mut self, now_ms: u64) {
        self.retry_at_ms = Some(now_ms + DISK_FULL_RETRY_MS);

        self.queued.db_snapshots.append(&mut self.serving.db_snapshots);
    }
}
