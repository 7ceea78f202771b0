//! The pace of a compaction, and who waits for its end.
//!
//! Its index is gone through here, a step a turn, and beside writes a step a millisecond. Its records are swept by checkpoints, each
//! of which takes the batches that `--compaction-batch-limit` and `--compaction-sleep-interval` have allowed since the one before began.
//! A commit for each batch would be 200 syncs a second beside the log's: so the pauses double, up to a third of a second, and a
//! compaction ends up to that much later for it.
//!
//! While few changes wait, a sweep is at leisure: it goes half as far, and its thread may take as long for that. Calls feel it less.
//! Where many wait it must outrun them, or history would grow from one compaction to the next.

use super::Member;
use crate::Response;
use api::pb::etcdserverpb as pb;
use store::{Phase, SweepLimit, Swept};

/// Turns that are long take a step through the index, of some 100 µs, for so many ms of their length …
const LATE_MS_PER_STEP: u64 = 2;
/// … but no more than these.
const INDEX_STEPS_MAX: u64 = 16;
/// From one sweep to the next at most, unless the operator's pause is longer.
const PAUSE_MAX_MS: u64 = 320;
/// Batches of one sweep, however long it had to wait: other changes wait for its end in memory.
const BATCHES_MAX: u64 = 128;
/// The same of one that is at leisure, which it is …
const BATCHES_AT_LEISURE_MAX: u64 = BATCHES_MAX / 2;
/// … while fewer changes wait than so many [`super::Config::checkpoint_bytes`].
const LEISURE_BELOW: usize = 6;
/// Bytes of records that a sweep looks at, in [`super::Config::checkpoint_bytes`]: it may have to write nearly all anew, and does
/// that in memory.
const CHECKPOINTS_WORTH: usize = 16;

/// What the member knows of a compaction beside the store.
#[derive(Debug)]
pub struct Compacting<T> {
    /// When the last step through the index was, and which entry was applied then; `None` before the first.
    stepped: Option<(u64, u64)>,
    pace: Pace,
    /// Physical compactions.
    waiting: Vec<Physical<T>>,
}

/// It is answered when the records up to `revision` are swept.
#[derive(Debug)]
struct Physical<T> {
    revision: i64,
    ticket: T,
    result: Result<pb::CompactionResponse, api::Error>,
}

/// Of sweeps.
#[derive(Debug)]
struct Pace {
    /// Records a pause; neither is 0.
    batch: usize,
    sleep_ms: u64,
    /// From when the next batch may go …
    allowed_ms: u64,
    /// … and from when a checkpoint is made for it.
    due_ms: u64,
    /// When the last of the batches was allowed that the newest checkpoint may take.
    taken_ms: u64,
    /// The next checkpoint takes as many as any may.
    goes_far: bool,
}

impl Pace {
    fn new(batch: usize, sleep_ms: u64) -> Pace {
        Pace { batch: batch.max(1), sleep_ms: sleep_ms.max(1), allowed_ms: 0, due_ms: 0, taken_ms: 0, goes_far: false }
    }

    /// One batch, at that time.
    fn start(&mut self, at_ms: u64) {
        (self.allowed_ms, self.due_ms) = (at_ms, at_ms);
    }

    /// A checkpoint begins; the records that it may look at, if any.
    fn begin(&mut self, now_ms: u64, at_leisure: bool) -> Option<usize> {
        let pauses = now_ms.checked_sub(self.allowed_ms)? / self.sleep_ms;
        self.taken_ms = self.allowed_ms + pauses * self.sleep_ms;
        let most = if at_leisure { BATCHES_AT_LEISURE_MAX } else { BATCHES_MAX };
        let batches = if self.goes_far { BATCHES_MAX } else { most.min(1 + pauses) };
        Some(self.batch.saturating_mul(batches as usize))
    }

    /// It looked at so many.
    fn end(&mut self, records: usize) {
        // No longer than any sweep can make up for.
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

    /// A checkpoint found no room, and the next is at that time. What helps depends on what lacks it, so they take turns: one batch needs
    /// little and makes some for those that follow; going far may delete the changes that wait, before they are written.
    pub fn thawed(&mut self, again_ms: u64) {
        self.pace.start(again_ms);
        self.pace.goes_far = !self.pace.goes_far;
    }
}

impl<T> Member<T> {
    /// Whether revisions are being deleted.
    pub fn is_compacting(&self) -> bool {
        self.store.compaction_phase().is_some()
    }

    /// Whether a tick at that time takes a step through the index, and so takes longer.
    pub fn compacts_at(&self, now_ms: u64) -> bool {
        self.store.compaction_phase() == Some(Phase::Index) && self.compaction_due_ms() <= now_ms
    }

    /// When a tick, or the turn behind it, has something to do for a compaction.
    pub(super) fn compaction_due_ms(&self) -> u64 {
        match self.store.compaction_phase() {
            // A step with each turn would double the turns of a member that is busy.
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

    /// Whether a compaction waits for a checkpoint to begin.
    pub(super) fn is_sweep_due(&self) -> bool {
        self.store.compaction_phase() == Some(Phase::Records) && self.compaction_due_ms() <= self.now_ms
    }

    /// Whether a checkpoint that begins now has records to sweep, and time for it.
    pub(super) fn sweeps_at_leisure(&self) -> bool {
        self.store.compaction_phase() == Some(Phase::Records)
            && self.store.overlay_bytes() < self.config.checkpoint_bytes.saturating_mul(LEISURE_BELOW)
    }

    /// How far a checkpoint that begins now may go with a compaction.
    pub(super) fn begin_sweep(&mut self, at_leisure: bool) -> Option<SweepLimit> {
        let bytes = self.config.checkpoint_bytes.saturating_mul(CHECKPOINTS_WORTH);
        self.compaction.pace.begin(self.now_ms, at_leisure).map(|records| SweepLimit { records, bytes })
    }

    /// A sweep is durable; the revision of its compaction, if that is finished.
    pub(super) fn end_sweep(&mut self, swept: &Swept) -> Option<i64> {
        self.compaction.pace.end(swept.records());
        swept.finished()
    }

    /// The answer comes when the newest compaction is finished.
    pub(super) fn await_compaction(&mut self, ticket: T, result: Result<pb::CompactionResponse, api::Error>) {
        self.compaction.waiting.push(Physical { revision: self.store.compact_revision(), ticket, result });
    }

    /// Answers who waited for the compaction that is `finished`; or for any, if a leader's database has done them all.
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

    /// When each of the first sweeps begins, and its records, if each takes so long.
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
