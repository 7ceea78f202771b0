//! Rate limiting of MVCC compaction, and the requests that wait for a compaction to finish.
//!
//! The consensus thread first compacts the key index, one batch per step and at most once per
//! millisecond under write load. Backend flushes then delete the obsolete records in passes called
//! *sweeps*. Each sweep processes the batches that `--compaction-batch-limit` and
//! `--compaction-sleep-interval` have allowed since the previous one began. A commit per batch
//! would add 200 syncs per second, so the pause between sweeps doubles up to a third of a second. A
//! compaction finishes at most that much later.
//!
//! While few changes are unflushed, a sweep has low priority: it covers half as many records in the
//! same time, which affects request latency less. Under heavy writes it must outpace them, or
//! history would grow from one compaction to the next.

use super::Member;
use crate::{AutoCompactor, Response};
use api::pb::etcdserverpb as pb;
use api::{LogIndex, Revision};
use store::{CompactionPhase, SweepLimit, SweepResult};

/// Key index compaction processes one batch (about 100 µs) per this many elapsed milliseconds, so
/// that it keeps up on a busy member.
const MS_PER_INDEX_STEP: u64 = 2;
/// Maximum number of key index batches that are compacted in one tick.
const INDEX_STEPS_MAX: u64 = 16;
/// Maximum pause between compaction passes, unless `--compaction-sleep-interval` is longer.
const PAUSE_MAX_MS: u64 = 320;
/// Maximum number of batches (of `--compaction-batch-limit` records each) that one backend flush
/// compacts. It is limited because new changes accumulate in memory until the flush ends.
const BATCHES_MAX: u64 = 128;
/// Replaces `BATCHES_MAX` while compaction has low priority because few changes are unflushed.
/// Compacting fewer batches per backend flush affects request latency less.
const LOW_PRIORITY_BATCHES_MAX: u64 = BATCHES_MAX / 2;
/// Compaction has low priority while unflushed changes are below this multiple of
/// [`super::Config::flush_bytes`].
const LOW_PRIORITY_FACTOR: usize = 6;
/// Limit on the record bytes that one compaction pass scans, as a multiple of
/// [`super::Config::flush_bytes`]. The pass may have to rewrite nearly all of them in memory.
const SWEEP_BYTES_FACTOR: usize = 16;

/// Scheduling state of the running compaction. The store tracks its progress.
#[derive(Debug)]
pub struct CompactionState<T> {
    /// Decides when to propose a compaction, if auto-compaction is enabled.
    pub auto: Option<AutoCompactor>,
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

/// Rate limiter for the passes that delete compacted records from the backend.
#[derive(Debug)]
struct SweepLimiter {
    /// Number of records that compaction may scan per `sleep_ms` (`--compaction-batch-limit`); at
    /// least 1.
    batch: usize,
    sleep_ms: u64,
    /// Earliest time at which the next batch may run.
    allowed_ms: u64,
    /// Time at which a flush is started just to continue the compaction.
    due_ms: u64,
    /// The end of the last `sleep_ms` interval whose batch the latest flush used up. The next
    /// compaction pass is scheduled relative to this time.
    consumed_ms: u64,
    /// Whether the next flush ignores the rate limit and processes the maximum number of batches.
    burst: bool,
}

impl SweepLimiter {
    fn new(batch: usize, sleep_ms: u64) -> SweepLimiter {
        SweepLimiter {
            batch: batch.max(1),
            sleep_ms: sleep_ms.max(1),
            allowed_ms: 0,
            due_ms: 0,
            consumed_ms: 0,
            burst: false,
        }
    }

    /// Resets the limiter so that it allows one batch at `at_ms`.
    fn start(&mut self, at_ms: u64) {
        (self.allowed_ms, self.due_ms) = (at_ms, at_ms);
    }

    /// Returns how many records a flush that starts now may scan, or `None` if no batch is allowed
    /// yet.
    fn begin(&mut self, now_ms: u64, low_priority: bool) -> Option<usize> {
        let pauses = now_ms.checked_sub(self.allowed_ms)? / self.sleep_ms;
        self.consumed_ms = self.allowed_ms + pauses * self.sleep_ms;
        let max_batches = if low_priority { LOW_PRIORITY_BATCHES_MAX } else { BATCHES_MAX };
        let batches = if self.burst { BATCHES_MAX } else { max_batches.min(1 + pauses) };
        Some(self.batch.saturating_mul(batches as usize))
    }

    /// Schedules the next compaction pass after one that scanned `records` records.
    fn end(&mut self, records: usize) {
        // Pause long enough for the next pass to get twice as many batches as this one, at one
        // batch per `sleep_ms`. Cap the count at what a low-priority pass may process, so that no
        // allowance is lost.
        let batches = LOW_PRIORITY_BATCHES_MAX.min(2 * records.div_ceil(self.batch) as u64);
        let pause_ms = self.sleep_ms.saturating_mul(batches).min(PAUSE_MAX_MS);
        self.allowed_ms = self.consumed_ms.saturating_add(self.sleep_ms);
        self.due_ms = self.allowed_ms.max(self.consumed_ms + pause_ms);
        self.burst = false;
    }
}

impl<T> CompactionState<T> {
    pub fn new(config: &super::Config, now_ms: u64) -> Self {
        let limiter = SweepLimiter::new(config.compaction_batch, config.compaction_sleep_ms);
        let auto = config.auto_compaction.map(|policy| AutoCompactor::new(policy, now_ms));
        CompactionState { auto, last_step: None, limiter, waiting: Vec::new() }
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

    /// Schedules a retry after a flush failed because the disk is full.
    ///
    /// Retries alternate between two strategies. A single batch needs little space and frees some
    /// for the next. A maximum-size pass may delete unflushed records before they have to be
    /// written.
    pub fn on_flush_aborted(&mut self, retry_at_ms: u64) {
        self.limiter.start(retry_at_ms);
        self.limiter.burst = !self.limiter.burst;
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
    pub(super) fn compaction_due_ms(&self) -> u64 {
        if !self.apply.is_idle() {
            return u64::MAX;
        }
        match self.apply.status().compaction_phase {
            // Wait 1 ms between index batches on a busy member. Running them back to back would
            // double its number of event loop iterations.
            Some(CompactionPhase::Index) => {
                self.compaction.last_step.map_or(0, |(at_ms, applied)| {
                    at_ms + u64::from(self.waiting() > 0 || self.applied.index() != applied)
                })
            }
            Some(CompactionPhase::Records) if !self.flush.running => {
                self.compaction.limiter.due_ms.max(self.flush.retry_at_ms.unwrap_or(0))
            }
            Some(CompactionPhase::Records) | None => u64::MAX,
        }
    }

    pub(super) fn tick_compaction(&mut self) {
        if !self.compacts_at(self.now_ms) {
            return;
        }
        let elapsed_ms = self.compaction.last_step.map_or(0, |(at_ms, _)| self.now_ms - at_ms);
        let steps = (elapsed_ms / MS_PER_INDEX_STEP).clamp(1, INDEX_STEPS_MAX);
        self.apply
            .store_mut()
            .compact_index(self.compaction.limiter.batch.saturating_mul(steps as usize));
        let in_progress = self.apply.status().compaction_phase == Some(CompactionPhase::Index);
        self.compaction.last_step = in_progress.then_some((self.now_ms, self.applied.index()));
        self.compaction.limiter.start(self.now_ms);
    }

    /// Returns whether a flush should start now to delete compacted records.
    pub(super) fn is_sweep_due(&self) -> bool {
        self.apply.status().compaction_phase == Some(CompactionPhase::Records)
            && self.compaction_due_ms() <= self.now_ms
    }

    /// Returns whether there are compacted records to delete, and few enough unflushed changes to
    /// do so at low priority.
    pub(super) fn is_sweep_low_priority(&self) -> bool {
        self.apply.status().compaction_phase == Some(CompactionPhase::Records)
            && self.apply.status().overlay_bytes
                < self.config.flush_bytes.saturating_mul(LOW_PRIORITY_FACTOR)
    }

    /// Returns the limit on compaction work for a flush that starts now, or `None` if none is
    /// allowed yet.
    pub(super) fn begin_sweep(&mut self, low_priority: bool) -> Option<SweepLimit> {
        let bytes = self.config.flush_bytes.saturating_mul(SWEEP_BYTES_FACTOR);
        self.compaction
            .limiter
            .begin(self.now_ms, low_priority)
            .map(|records| SweepLimit { records, bytes })
    }

    /// Records that a compaction pass is durable. Returns the compact revision if the compaction is
    /// now finished.
    pub(super) fn end_sweep(&mut self, swept: &SweepResult) -> Option<Revision> {
        self.compaction.limiter.end(swept.records());
        swept.finished()
    }

    /// Responds to the physical Compact requests up to revision `finished`. Responds to all of them
    /// if no compaction is running, as after installing a database snapshot.
    pub(super) fn complete_physical_compactions(&mut self, finished: Option<Revision>) {
        let finished = if self.is_compacting() { finished } else { Some(Revision::MAX) };
        let done: Vec<_> =
            self.compaction.waiting.extract_if(.., |p| Some(p.revision) <= finished).collect();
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
    fn sweeps<const N: usize>(
        mut limiter: SweepLimiter,
        duration_ms: u64,
        low_priority: bool,
    ) -> [(u64, usize); N] {
        let mut now_ms = 0;
        [(); N].map(|()| {
            let begun_ms = now_ms.max(limiter.due_ms);
            let records = limiter.begin(begun_ms, low_priority).unwrap();
            limiter.end(records);
            now_ms = begun_ms + duration_ms;
            (begun_ms, records)
        })
    }

    #[test]
    fn sweeps_keep_configured_rate_with_growing_batches() {
        let doubling = [
            (0, 1000),
            (20, 2000),
            (60, 4000),
            (140, 8000),
            (300, 16_000),
            (620, 32_000),
            (940, 32_000),
        ];
        assert_eq!(sweeps(SweepLimiter::new(1000, 10), 1, true), doubling);
        assert_eq!(sweeps(SweepLimiter::new(8, 5000), 1, true), [(0, 8), (5000, 8), (10_000, 8)]);
        for sleep_ms in [1, 2, 7, 200, 319] {
            let all = sweeps::<100>(SweepLimiter::new(1, sleep_ms), 1, true);
            let records: usize = all.iter().map(|(_, records)| records).sum();
            assert_eq!(records as u64, 1 + all[99].0 / sleep_ms, "a pause of {sleep_ms} ms");
        }
    }

    #[test]
    fn slow_flushes_catch_up_within_batch_limit() {
        assert_eq!(
            sweeps(SweepLimiter::new(1000, 10), 500, false),
            [(0, 1000), (500, 50_000), (1000, 50_000)]
        );
        assert_eq!(sweeps(SweepLimiter::new(1000, 10), 9000, false), [(0, 1000), (9000, 128_000)]);
    }

    #[test]
    fn low_priority_halves_batch_limit_unless_disk_is_full() {
        let mut limiter = SweepLimiter::new(1000, 10);
        assert_eq!(
            [310, 9000].map(|now_ms| limiter.begin(now_ms, true)),
            [Some(32_000), Some(64_000)]
        );
        limiter.burst = true;
        assert_eq!(limiter.begin(9000, true), Some(128_000));
    }

    #[test]
    fn flush_during_pause_does_not_sweep() {
        let mut limiter = SweepLimiter::new(1000, 10);
        limiter.start(100);
        limiter.begin(100, false);
        limiter.end(1000);
        assert_eq!([109, 110].map(|now_ms| limiter.begin(now_ms, false)), [None, Some(1000)]);
    }
}
