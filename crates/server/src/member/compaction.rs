//! Rate limiting of MVCC compaction, and the requests that wait for a compaction to finish.
//!
//! The core thread first compacts the key index, one batch per step and at most once per millisecond under write load. Backend flushes then delete the obsolete records in passes called *sweeps*. Each sweep processes the batches that `--compaction-batch-limit` and `--compaction-sleep-interval` have allowed since the previous one began. A commit per batch would add 200 syncs per second, so the pause between sweeps doubles up to a third of a second. A compaction finishes at most that much later.
//!
//! While few changes are unflushed, a sweep has low priority: it covers half as many records in the same time, which affects request latency less. Under heavy writes it must outpace them, or history would grow from one compaction to the next.

use super::Member;
use crate::Response;
use api::pb::etcdserverpb as pb;
use store::{Phase, SweepLimit, Swept};

/// Key index compaction processes one batch (about 100 µs) per this many elapsed milliseconds, so that it keeps up on a busy member.
const LATE_MS_PER_STEP: u64 = 2;
/// Maximum number of key index batches that are compacted in one tick.
const INDEX_STEPS_MAX: u64 = 16;
/// Maximum pause between compaction passes, unless `--compaction-sleep-interval` is longer.
const PAUSE_MAX_MS: u64 = 320;
/// Maximum number of batches in one compaction pass. It is limited because new changes accumulate in memory until the pass ends.
const BATCHES_MAX: u64 = 128;
/// Maximum number of batches in one low-priority compaction pass.
const BATCHES_AT_LEISURE_MAX: u64 = BATCHES_MAX / 2;
/// Compaction has low priority while unflushed changes are below this multiple of [`super::Config::flush_bytes`].
const LEISURE_BELOW: usize = 6;
/// Limit on the record bytes that one compaction pass scans, as a multiple of [`super::Config::flush_bytes`]. The pass may have to rewrite nearly all of them in memory.
const CHECKPOINTS_WORTH: usize = 16;

/// Scheduling state of the running compaction. The store tracks its progress.
#[derive(Debug)]
pub struct Compacting<T> {
    /// Time and applied index of the last key index compaction step; `None` before the first.
    stepped: Option<(u64, u64)>,
    pace: Pace,
    /// Compact requests with `physical` set that wait for the deletions to finish.
    waiting: Vec<Physical<T>>,
}

/// A physical Compact request. It completes once the obsolete records up to `revision` are deleted from the backend.
#[derive(Debug)]
struct Physical<T> {
    revision: i64,
    ticket: T,
    result: Result<pb::CompactionResponse, api::Error>,
}

/// Rate limiter for the passes that delete compacted records from the backend.
#[derive(Debug)]
struct Pace {
    /// Number of records allowed per `sleep_ms`. Both are at least 1.
    batch: usize,
    sleep_ms: u64,
    /// Earliest time at which the next batch may run.
    allowed_ms: u64,
    /// Time at which a flush is started just to continue the compaction.
    due_ms: u64,
    /// Time up to which the latest flush has consumed the rate limit's allowance.
    taken_ms: u64,
    /// Whether the next flush ignores the rate limit and processes the maximum number of batches.
    goes_far: bool,
}

impl Pace {
    fn new(batch: usize, sleep_ms: u64) -> Pace {
        Pace { batch: batch.max(1), sleep_ms: sleep_ms.max(1), allowed_ms: 0, due_ms: 0, taken_ms: 0, goes_far: false }
    }

    /// Resets the limiter so that it allows one batch at `at_ms`.
    fn start(&mut self, at_ms: u64) {
        (self.allowed_ms, self.due_ms) = (at_ms, at_ms);
    }

    /// Returns how many records a flush that starts now may scan, or `None` if no batch is allowed yet.
    fn begin(&mut self, now_ms: u64, at_leisure: bool) -> Option<usize> {
        let pauses = now_ms.checked_sub(self.allowed_ms)? / self.sleep_ms;
        self.taken_ms = self.allowed_ms + pauses * self.sleep_ms;
        let most = if at_leisure { BATCHES_AT_LEISURE_MAX } else { BATCHES_MAX };
        let batches = if self.goes_far { BATCHES_MAX } else { most.min(1 + pauses) };
        Some(self.batch.saturating_mul(batches as usize))
    }

    /// Schedules the next compaction pass after one that scanned `records` records.
    fn end(&mut self, records: usize) {
        // Cap the pause so that even a low-priority pass can process all batches that accrue during it.
        let batches = BATCHES_AT_LEISURE_MAX.min(2 * records.div_ceil(self.batch) as u64);
        let pause_ms = self.sleep_ms.saturating_mul(batches).min(PAUSE_MAX_MS);
        self.allowed_ms = self.taken_ms.saturating_add(self.sleep_ms);
        self.due_ms = self.allowed_ms.max(self.taken_ms + pause_ms);
        self.goes_far = false;
    }
}

impl<T> Compacting<T> {
    pub fn new(config: &super::Config) -> Self {
        let pace = Pace::new(config.compaction_batch, config.compaction_sleep_ms);
        Compacting { stepped: None, pace, waiting: Vec::new() }
    }

    pub fn drain(&mut self) -> Vec<T> {
        self.waiting.drain(..).map(|physical| physical.ticket).collect()
    }

    /// Schedules a retry after a flush failed because the disk is full.
    ///
    /// Retries alternate between two strategies. A single batch needs little space and frees some for the next. A maximum-size pass may delete unflushed records before they have to be written.
    pub fn thawed(&mut self, again_ms: u64) {
        self.pace.start(again_ms);
        self.pace.goes_far = !self.pace.goes_far;
    }
}

impl<T> Member<T> {
    /// Returns whether a compaction is in progress.
    pub fn is_compacting(&self) -> bool {
        self.store.compaction_phase().is_some()
    }

    /// Returns whether a tick at `now_ms` would compact part of the key index, and therefore take longer than usual.
    pub fn compacts_at(&self, now_ms: u64) -> bool {
        self.store.compaction_phase() == Some(Phase::Index) && self.compaction_due_ms() <= now_ms
    }

    /// Returns the time at which the compaction next has work to do, or `u64::MAX` if none is scheduled.
    pub(super) fn compaction_due_ms(&self) -> u64 {
        match self.store.compaction_phase() {
            // Wait 1 ms between index batches on a busy member. Running them back to back would double its number of event loop iterations.
            Some(Phase::Index) => self
                .compaction
                .stepped
                .map_or(0, |(at_ms, applied)| at_ms + u64::from(self.waiting() > 0 || self.applied.index() != applied)),
            Some(Phase::Records) if !self.checkpointing.running => {
                self.compaction.pace.due_ms.max(self.checkpointing.again_ms.unwrap_or(0))
            }
            Some(Phase::Records) | None => u64::MAX,
        }
    }

    pub(super) fn tick_compaction(&mut self) {
        if !self.compacts_at(self.now_ms) || self.store.is_half_way() {
            return;
        }
        let late_ms = self.compaction.stepped.map_or(0, |(at_ms, _)| self.now_ms - at_ms);
        let steps = (late_ms / LATE_MS_PER_STEP).clamp(1, INDEX_STEPS_MAX);
        self.store.compact_index(self.compaction.pace.batch.saturating_mul(steps as usize));
        let goes_on = self.store.compaction_phase() == Some(Phase::Index);
        self.compaction.stepped = goes_on.then_some((self.now_ms, self.applied.index()));
        self.compaction.pace.start(self.now_ms);
    }

    /// Returns whether a flush should start now to delete compacted records.
    pub(super) fn is_sweep_due(&self) -> bool {
        self.store.compaction_phase() == Some(Phase::Records) && self.compaction_due_ms() <= self.now_ms
    }

    /// Returns whether there are compacted records to delete, and few enough unflushed changes to do so at low priority.
    pub(super) fn sweeps_at_leisure(&self) -> bool {
        self.store.compaction_phase() == Some(Phase::Records)
            && self.store.overlay_bytes() < self.config.checkpoint_bytes.saturating_mul(LEISURE_BELOW)
    }

    /// Returns the limit on compaction work for a flush that starts now, or `None` if none is allowed yet.
    pub(super) fn begin_sweep(&mut self, at_leisure: bool) -> Option<SweepLimit> {
        let bytes = self.config.checkpoint_bytes.saturating_mul(CHECKPOINTS_WORTH);
        self.compaction.pace.begin(self.now_ms, at_leisure).map(|records| SweepLimit { records, bytes })
    }

    /// Records that a compaction pass is durable. Returns the compact revision if the compaction is now finished.
    pub(super) fn end_sweep(&mut self, swept: &Swept) -> Option<i64> {
        self.compaction.pace.end(swept.records());
        swept.finished()
    }

    /// Defers the response until the latest compaction has finished.
    pub(super) fn await_compaction(&mut self, ticket: T, result: Result<pb::CompactionResponse, api::Error>) {
        self.compaction.waiting.push(Physical { revision: self.store.compact_revision(), ticket, result });
    }

    /// Responds to the physical Compact requests up to revision `finished`. Responds to all of them if no compaction is running, as after installing a database snapshot.
    pub(super) fn settle_physical_compactions(&mut self, finished: Option<i64>) {
        let finished = if self.is_compacting() { finished } else { Some(i64::MAX) };
        let done: Vec<_> = self.compaction.waiting.extract_if(.., |p| Some(p.revision) <= finished).collect();
        for Physical { ticket, result, .. } in done {
            self.reply(ticket, result.map(Response::Compact));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Pace;

    /// Returns the start time and record count of the first `N` compaction passes, if each takes `duration_ms`.
    fn sweeps<const N: usize>(mut pace: Pace, takes_ms: u64, at_leisure: bool) -> [(u64, usize); N] {
        let mut now_ms = 0;
        [(); N].map(|()| {
            let begun_ms = now_ms.max(pace.due_ms);
            let records = pace.begin(begun_ms, at_leisure).unwrap();
            pace.end(records);
            now_ms = begun_ms + takes_ms;
            (begun_ms, records)
        })
    }

    #[test]
    fn sweeps_keep_the_operators_pace_in_ever_fewer_commits() {
        let doubling = [(0, 1000), (20, 2000), (60, 4000), (140, 8000), (300, 16_000), (620, 32_000), (940, 32_000)];
        assert_eq!(sweeps(Pace::new(1000, 10), 1, true), doubling);
        assert_eq!(sweeps(Pace::new(8, 5000), 1, true), [(0, 8), (5000, 8), (10_000, 8)]);
        for sleep_ms in [1, 2, 7, 200, 319] {
            let all = sweeps::<100>(Pace::new(1, sleep_ms), 1, true);
            let records: usize = all.iter().map(|(_, records)| records).sum();
            assert_eq!(records as u64, 1 + all[99].0 / sleep_ms, "a pause of {sleep_ms} ms");
        }
    }

    #[test]
    fn slow_checkpoints_make_up_for_it_within_a_limit() {
        assert_eq!(sweeps(Pace::new(1000, 10), 500, false), [(0, 1000), (500, 50_000), (1000, 50_000)]);
        assert_eq!(sweeps(Pace::new(1000, 10), 9000, false), [(0, 1000), (9000, 128_000)]);
    }

    #[test]
    fn a_late_sweep_at_leisure_goes_half_as_far_unless_room_depends_on_it() {
        let mut pace = Pace::new(1000, 10);
        assert_eq!([310, 9000].map(|now_ms| pace.begin(now_ms, true)), [Some(32_000), Some(64_000)]);
        pace.goes_far = true;
        assert_eq!(pace.begin(9000, true), Some(128_000));
    }

    #[test]
    fn a_checkpoint_within_a_pause_does_not_sweep() {
        let mut pace = Pace::new(1000, 10);
        pace.start(100);
        pace.begin(100, false);
        pace.end(1000);
        assert_eq!([109, 110].map(|now_ms| pace.begin(now_ms, false)), [None, Some(1000)]);
    }
}
