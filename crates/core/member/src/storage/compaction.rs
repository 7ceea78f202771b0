//! Scheduling of MVCC compaction, and the requests that wait for a compaction to finish.
//!
//! The consensus thread first compacts the key index, one batch per step and at most once per
//! millisecond under write load. Backend flushes then delete the obsolete records in passes called
//! *sweeps*, which follow each other without a pause. If the operator has limited the rate, a sweep
//! processes one batch per interval that has elapsed since the previous sweep started.

use super::revision_ages::RevisionAges;
use crate::{AutoCompactor, Config, Member, Response};
use api::pb::etcdserverpb as pb;
use api::{LogIndex, Revision};
use store::{CompactionPhase, Store, SweepLimit};

/// Maximum number of key index batches that are compacted in one tick. A busy member compacts one
/// batch (about 100 µs) per elapsed millisecond.
const INDEX_STEPS_MAX: u64 = 16;
/// Maximum number of batches (of `--compaction-batch-limit` records each) that one backend flush
/// compacts. It is limited because new changes accumulate in memory until the flush ends.
const BATCHES_MAX: u64 = 128;
/// Limit on the record bytes that one compaction pass scans, as a multiple of
/// [`Config::flush_bytes`]. The pass may have to rewrite nearly all of them in memory.
const SWEEP_BYTES_FACTOR: usize = 16;

/// Limit on how often an oversized sweep doubles on a full disk. It then scans 1 GiB, and holds the
/// surviving records in memory.
const BURST_DOUBLINGS_MAX: u32 = 5;

/// Scheduling state of the running compaction. The store tracks its progress.
#[derive(Debug)]
pub struct CompactionState<T> {
    /// Decides when to propose a compaction, if auto-compaction is enabled.
    pub auto: Option<AutoCompactor>,
    /// Stands in for `auto` during the first period after a start, in periodic mode.
    pub ages: Option<RevisionAges>,
    /// Time and applied index of the last key index compaction step; `None` before the first.
    last_step: Option<(u64, LogIndex)>,
    limiter: SweepLimiter,
    /// Compact requests with `physical` set that wait for the deletions to finish.
    waiting: Vec<PhysicalWaiter<T>>,
}

/// A physical Compact request. It completes once the obsolete records up to `revision` are deleted
/// from the backend.
#[derive(Debug)]
struct PhysicalWaiter<T> {
    revision: Revision,
    responder: T,
    result: Result<pb::CompactionResponse, api::Error>,
}

/// Decides when the next sweep may start, and how many records it may process.
#[derive(Debug)]
struct SweepLimiter {
    /// Number of records in a batch (`--compaction-batch-limit`); at least 1.
    batch: usize,
    /// Time per batch (`--compaction-sleep-interval`), or 0 for no rate limit.
    sleep_ms: u64,
    /// Earliest time at which the next batch may run.
    due_ms: u64,
    /// Maximum number of batches in the next sweep. It starts at 1 and doubles with each sweep,
    /// because on a nearly full disk only a small sweep fits, and frees the space for the next.
    batches: u64,
    /// Maximum number of bytes that the next sweep scans. A full disk lowers it to the minimum, and
    /// each successful sweep doubles it.
    bytes: usize,
    /// Number of flushes that have failed on a full disk since the last successful one.
    failures: u32,
}

impl SweepLimiter {
    fn new(batch: usize, sleep_ms: u64) -> SweepLimiter {
        SweepLimiter {
            batch: batch.max(1),
            sleep_ms,
            due_ms: 0,
            batches: 1,
            bytes: usize::MAX,
            failures: 0,
        }
    }

    /// Resets the limiter so that it allows one batch at `at_ms`.
    fn start(&mut self, at_ms: u64) {
        self.due_ms = at_ms;
        self.batches = 1;
    }

    /// Returns the limits for a sweep that starts now, or `None` if none is due. `bytes` is the
    /// limit while the disk has space.
    fn begin(&mut self, now_ms: u64, bytes: usize) -> Option<SweepLimit> {
        let late_ms = now_ms.checked_sub(self.due_ms)?;
        let allowed = late_ms.checked_div(self.sleep_ms).map_or(u64::MAX, |missed| 1 + missed);
        self.due_ms = self.due_ms.saturating_add(allowed.saturating_mul(self.sleep_ms));

        // On a full disk, every second retry is oversized; see `on_flush_aborted`.
        if self.failures > 0 && self.failures.is_multiple_of(2) {
            let factor = 1 << (self.failures / 2).min(BURST_DOUBLINGS_MAX);
            return Some(SweepLimit {
                records: usize::MAX,
                bytes: bytes.saturating_mul(factor),
                counts_kept: false,
            });
        }

        let records = self.batch.saturating_mul(self.batches.min(allowed) as usize);
        // An operator's rate limit applies to all records, as in Go etcd.
        Some(SweepLimit { records, bytes: bytes.min(self.bytes), counts_kept: self.sleep_ms > 0 })
    }

    /// Records that a sweep has succeeded.
    fn end(&mut self) {
        self.batches = BATCHES_MAX.min(2 * self.batches);
        self.bytes = self.bytes.saturating_mul(2);
    }
}

impl<T> CompactionState<T> {
    pub fn new(config: &Config, ages: Option<RevisionAges>, now_ms: u64) -> Self {
        let limiter = SweepLimiter::new(config.compaction_batch, config.compaction_sleep_ms);
        let auto = config.auto_compaction.map(|policy| AutoCompactor::new(policy, now_ms));
        CompactionState { auto, ages, last_step: None, limiter, waiting: Vec::new() }
    }

    /// Defers a response until the compaction at `revision` has finished.
    pub fn wait_for(
        &mut self,
        revision: Revision,
        responder: T,
        result: Result<pb::CompactionResponse, api::Error>,
    ) {
        self.waiting.push(PhysicalWaiter { revision, responder, result });
    }

    pub fn drain(&mut self) -> Vec<T> {
        self.waiting.drain(..).map(|physical| physical.responder).collect()
    }

    /// Returns the limit on compaction work for a flush of `store` that starts now, or `None` if
    /// none is allowed yet.
    pub fn begin_sweep(
        &mut self,
        now_ms: u64,
        config: &Config,
        store: &Store,
    ) -> Option<SweepLimit> {
        if store.compaction_phase() != Some(CompactionPhase::Records) {
            return None;
        }

        let bytes = config.flush_bytes.saturating_mul(SWEEP_BYTES_FACTOR);
        self.limiter.begin(now_ms, bytes)
    }

    /// Records that a flush has succeeded, so that no oversized sweep is needed. `has_swept` is
    /// whether it has included a sweep.
    pub fn on_flushed(&mut self, has_swept: bool) {
        self.limiter.failures = 0;
        if has_swept {
            self.limiter.end();
        }
    }

    /// Schedules a retry after a flush failed because the disk is full.
    ///
    /// Retries alternate between two strategies. A minimal sweep needs little space and frees some
    /// for the next. An oversized one may delete unflushed records before they have to be written.
    pub fn on_flush_aborted(&mut self, retry_at_ms: u64) {
        self.limiter.start(retry_at_ms);
        self.limiter.bytes = 4096;
        self.limiter.failures += 1;
    }
}

impl<T> Member<T> {
    /// Returns whether a compaction is in progress.
    pub fn is_compacting(&self) -> bool {
        self.apply.status().compaction_phase.is_some()
    }

    /// Returns whether a tick at `now_ms` would compact part of the key index, and therefore take
    /// longer than usual.
    pub fn compacts_at(&self, now_ms: u64) -> bool {
        self.apply.status().compaction_phase == Some(CompactionPhase::Index)
            && self.compaction_due_ms() <= now_ms
    }

    /// Returns the time at which the compaction next has work to do, or `u64::MAX` if none is
    /// scheduled.
    pub(crate) fn compaction_due_ms(&self) -> u64 {
        if !self.apply.is_idle() {
            return u64::MAX;
        }

        match self.apply.status().compaction_phase {
            // Wait 1 ms between index batches on a busy member. Running them back to back would
            // double its number of event loop iterations.
            Some(CompactionPhase::Index) => {
                let Some((step_ms, step_index)) = self.compaction.last_step else { return 0 };
                let is_busy = self.waiting() > 0 || self.applied.index() != step_index;
                step_ms + u64::from(is_busy)
            }
            Some(CompactionPhase::Records) if !self.writer.is_busy() => {
                self.compaction.limiter.due_ms.max(self.writer.paused_until_ms())
            }
            Some(CompactionPhase::Records) | None => u64::MAX,
        }
    }

    pub(crate) fn tick_compaction(&mut self) {
        if !self.compacts_at(self.now_ms) {
            return;
        }
        let Some(store) = self.apply.idle_store_mut() else { return };

        let elapsed_ms = self.compaction.last_step.map_or(0, |(at_ms, _)| self.now_ms - at_ms);
        let steps = elapsed_ms.clamp(1, INDEX_STEPS_MAX);
        let batch = self.compaction.limiter.batch.saturating_mul(steps as usize);
        store.compact_index(batch);

        let in_progress = store.compaction_phase() == Some(CompactionPhase::Index);
        self.compaction.last_step = in_progress.then_some((self.now_ms, self.applied.index()));
        self.compaction.limiter.start(self.now_ms);
    }

    /// Returns whether a flush should start now to delete compacted records.
    pub(crate) fn is_sweep_due(&self) -> bool {
        self.apply.status().compaction_phase == Some(CompactionPhase::Records)
            && self.compaction_due_ms() <= self.now_ms
    }

    /// Responds to the physical Compact requests up to revision `finished`. Responds to all of them
    /// if no compaction is running, as after installing a database snapshot.
    pub(crate) fn complete_physical_compactions(&mut self, finished: Option<Revision>) {
        let finished = if self.is_compacting() { finished } else { Some(Revision::MAX) };
        let is_done = |waiter: &mut PhysicalWaiter<T>| Some(waiter.revision) <= finished;
        let done: Vec<_> = self.compaction.waiting.extract_if(.., is_done).collect();

        for PhysicalWaiter { responder, result, .. } in done {
            self.reply(responder, result.map(Response::Compact));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SweepLimiter;

    /// Returns the start time and record count of the first `N` compaction passes, if each takes
    /// `duration_ms`.
    fn sweeps<const N: usize>(mut limiter: SweepLimiter, duration_ms: u64) -> [(u64, usize); N] {
        let mut now_ms = 0;
        [(); N].map(|()| {
            let begun_ms = now_ms.max(limiter.due_ms);
            let records = limiter.begin(begun_ms, 1).unwrap().records;
            limiter.end();
            now_ms = begun_ms + duration_ms;
            (begun_ms, records)
        })
    }

    #[test]
    fn sweeps_grow_and_do_not_pause_without_a_rate_limit() {
        let all = sweeps::<9>(SweepLimiter::new(1000, 0), 3);
        assert_eq!(all[..3], [(0, 1000), (3, 2000), (6, 4000)]);
        assert_eq!(all[7..], [(21, 128_000), (24, 128_000)]);
    }

    #[test]
    fn fast_sweeps_process_one_batch_per_interval() {
        assert_eq!(sweeps(SweepLimiter::new(8, 5000), 1), [(0, 8), (5000, 8), (10_000, 8)]);
    }

    #[test]
    fn slow_sweeps_keep_the_configured_rate() {
        assert_eq!(sweeps::<9>(SweepLimiter::new(1000, 10), 500)[8], (4000, 50_000));
    }

    #[test]
    fn flush_during_pause_does_not_sweep() {
        let mut limiter = SweepLimiter::new(1000, 10);
        limiter.start(100);
        limiter.begin(100, 1);
        limiter.end();

        assert_eq!(
            [109, 110].map(|now_ms| Some(limiter.begin(now_ms, 1)?.records)),
            [None, Some(1000)]
        );
    }
}
