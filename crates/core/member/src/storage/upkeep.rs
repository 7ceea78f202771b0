//! Schedules the upkeep of the member's files: online reclaim, which shrinks the backend, and
//! scrubbing, which verifies the backend pages and WAL records that no request reads.
//!
//! Both advance in steps of [`Config::flush_bytes`]. A step runs at the end of a flush job, or as a
//! job of its own while no flush is due, so neither can starve the other.
//!
//! A running member needs its WAL only for the next start. It therefore repairs a damaged segment
//! by itself: it starts a new segment, takes a raft snapshot beyond it, and retires the old one.

use crate::consensus::apply::StoreStatus;
use crate::consensus::install::Files;
use crate::text::size_text;
use crate::{Action, Config, Counters, Member, WalTask};
use std::ops::Range;
use std::sync::Arc;
use store::{Applied, Reclaim, ReclaimCursor, Store, YieldHook};
use tracing::info;
use wal::{Bookmark, ScrubOutcome};

/// The file is shrunk if it is more than 1/N larger than it needs to be. Preallocation adds up to
/// an eighth.
const EXCESS_DIVISOR: u64 = 6;
/// Excess, in bytes, that is always reclaimed on a nearly full disk: twice what preallocation adds.
const EXCESS_MAX_WHEN_LOW: u64 = 32 << 20;
/// Free space is kept if writes will fill it within this many `Tuning::space_window_ms`. That is
/// ten minutes, or two of Kubernetes' compaction intervals.
const REUSE_WINDOWS: u64 = 60;
/// Minimum size of a step in bytes, because each reclaim step also rewrites a few branch pages.
const STEP_BYTES_MIN: usize = 32 << 10;
/// Number of consecutive steps without progress that end a pass. Moved pages become free two
/// commits later, and the file can be truncated one commit after that.
const IDLE_STEPS_MAX: u32 = 4;
/// Bounds on the pause between reclaim passes. It doubles with each pass, because a reader that
/// pins pages or fragmented free space can make them futile. A compaction resets it.
const PAUSE_MS: Range<u64> = 1000..3_600_000;
/// Pause between two scrub steps. It limits scrubbing to 8 MiB/s.
const SCRUB_PAUSE_MS: u64 = 250;
/// Longest delay of the first scrub. A start from the index checkpoint reads few pages.
const FIRST_SCRUB_MS: u64 = 60_000;

/// The progress of reclaim and scrubbing.
#[derive(Debug)]
pub struct Upkeep {
    /// Size of a step in bytes.
    step_bytes: usize,
    /// See `Tuning::reclaim_min_bytes`.
    reclaim_min_bytes: u64,
    /// Pause between two scrubs, or `u64::MAX` if they are disabled.
    scrub_interval_ms: u64,

    pass: Option<Pass>,
    next_pass_ms: u64,
    pause_ms: u64,

    scrub_position: ScrubPosition,
    next_scrub_ms: u64,
    /// The sequence number of a damaged WAL segment, until it has been retired.
    damaged_segment: Option<u64>,
    next_retire_ms: u64,
}

/// A running reclaim pass.
#[derive(Debug)]
struct Pass {
    cursor: ReclaimCursor,
    idle_steps: u32,
    initial_len: u64,
    /// The smallest database size since the pass last moved pages, in bytes.
    min_db_size: u64,
    /// The smallest file length since then, in bytes.
    min_file_len: u64,
}

/// The point at which the next scrub step starts. A scrub reads the backend and then the WAL.
#[derive(Clone, Copy, Debug)]
enum ScrubPosition {
    /// A byte offset in the backend.
    Backend(u64),
    Wal(Bookmark),
}

/// What decides whether the backend file should shrink.
#[derive(Clone, Copy, Debug)]
struct SpaceReport {
    store: StoreStatus,
    file_len: u64,
    /// Bytes that writes have recently added per `Tuning::space_window_ms`.
    growth_bytes: u64,
    is_disk_low: bool,
    /// Whether the last flush did not fit on the disk.
    is_disk_full: bool,
}

impl Upkeep {
    pub fn new(config: &Config, now_ms: u64) -> Upkeep {
        let tuning = &config.tuning;
        let next_scrub_ms = match tuning.scrub_interval_ms {
            Some(interval_ms) => now_ms + interval_ms.min(FIRST_SCRUB_MS),
            None => u64::MAX,
        };

        Upkeep {
            step_bytes: config.flush_bytes.max(STEP_BYTES_MIN),
            reclaim_min_bytes: tuning.reclaim_min_bytes,
            scrub_interval_ms: tuning.scrub_interval_ms.unwrap_or(u64::MAX),
            pass: None,
            // The growth rate is unknown before the first window has ended.
            next_pass_ms: now_ms + tuning.space_window_ms,
            pause_ms: PAUSE_MS.start,
            scrub_position: ScrubPosition::Backend(0),
            next_scrub_ms,
            damaged_segment: None,
            next_retire_ms: 0,
        }
    }

    /// Allows a reclaim pass soon, because a compaction has freed pages.
    pub fn on_compacted(&mut self, now_ms: u64) {
        self.next_pass_ms = now_ms + PAUSE_MS.start;
        self.pause_ms = PAUSE_MS.start;
    }

    fn may_start_pass(&self, now_ms: u64) -> bool {
        self.pass.is_none() && now_ms >= self.next_pass_ms
    }

    /// Starts a reclaim pass if the file is much larger than its contents and its reserve.
    fn maybe_start_pass(&mut self, space: &SpaceReport) {
        let SpaceReport { store, file_len, .. } = *space;

        let needed = store.size_in_use as u64 + store.reserve_bytes;
        let tolerated_excess = if space.is_disk_low {
            (needed / EXCESS_DIVISOR).min(EXCESS_MAX_WHEN_LOW)
        } else {
            needed / EXCESS_DIVISOR + space.growth_bytes * REUSE_WINDOWS
        };
        let is_oversized = file_len > needed + tolerated_excess.max(self.reclaim_min_bytes);

        let has_free_pages = store.size > store.size_in_use;
        let reason = if space.is_disk_full && has_free_pages {
            "the disk is full, and the free pages may be too scattered for large values"
        } else if is_oversized && store.compaction_phase.is_none() {
            "much of the file is unused"
        } else {
            return;
        };

        info!(
            file_size = size_text(file_len as i64),
            current_db_size_in_use = size_text(store.size_in_use),
            reason,
            "reclaiming free space in the database file"
        );
        self.pass = Some(Pass {
            cursor: ReclaimCursor::default(),
            idle_steps: 0,
            initial_len: file_len,
            min_db_size: file_len,
            min_file_len: file_len,
        });
    }

    /// Returns the upkeep for a job that starts now.
    pub fn next_step(
        &self,
        now_ms: u64,
        store: &Store,
        applied: &Arc<Applied>,
        files: &Files,
    ) -> UpkeepStep {
        let mut step = UpkeepStep::default();

        if let Some(pass) = &self.pass {
            let job = store.reclaim(pass.cursor.clone(), self.step_bytes);
            step.reclaim = Some(ReclaimStep { job, has_progressed: false });
        }

        if now_ms >= self.next_scrub_ms {
            let bytes = self.step_bytes as u64;
            step.scrub = Some(match self.scrub_position {
                ScrubPosition::Backend(offset) => ScrubStep::Backend {
                    applied: applied.clone(),
                    bytes: offset..offset.saturating_add(bytes),
                },
                ScrubPosition::Wal(cursor) => ScrubStep::Wal {
                    files: Box::new(files.clone()),
                    cursor,
                    bytes,
                    outcome: ScrubOutcome::Done,
                },
            });
        }

        step
    }

    /// Records a finished step, and counts the scrub or the reclaim pass that it has ended.
    pub fn record(
        &mut self,
        now_ms: u64,
        result: UpkeepResult,
        applied: &Applied,
        counters: &mut Counters,
    ) {
        match result.scrub {
            None => {}
            Some(ScrubResult::Continue(position)) => {
                self.scrub_position = position;
                self.next_scrub_ms = now_ms + SCRUB_PAUSE_MS;
            }
            Some(ScrubResult::Ended { damaged_segment }) => {
                self.scrub_position = ScrubPosition::Backend(0);
                self.next_scrub_ms = now_ms.saturating_add(self.scrub_interval_ms);
                self.damaged_segment = damaged_segment.or(self.damaged_segment);
                counters.scrubs += 1;
            }
        }

        if let Some(reclaim) = result.reclaim {
            let reclaimed_bytes = self.record_reclaim(now_ms, reclaim, applied.file_len());
            if reclaimed_bytes > 0 {
                counters.actions.record(Action::Reclaim);
            }
        }
    }

    /// Records a reclaim step, and ends the pass after [`IDLE_STEPS_MAX`] steps without progress.
    /// Returns the bytes by which a pass that has ended has shrunk the file.
    fn record_reclaim(&mut self, now_ms: u64, step: ReclaimResult, file_len: u64) -> u64 {
        let Some(pass) = &mut self.pass else { return 0 };

        // Each step's own commit needs pages, so the size can rise and fall forever. Once all pages
        // have moved, only a new minimum counts as progress, which guarantees that the pass ends.
        if !pass.cursor.is_done() {
            pass.min_db_size = u64::MAX;
            pass.min_file_len = u64::MAX;
        }
        let is_new_minimum = step.db_size < pass.min_db_size || file_len < pass.min_file_len;

        pass.cursor = step.cursor;
        pass.min_db_size = pass.min_db_size.min(step.db_size);
        pass.min_file_len = pass.min_file_len.min(file_len);

        if step.has_progressed && is_new_minimum {
            pass.idle_steps = 0;
        } else {
            pass.idle_steps += 1;
        }
        if pass.idle_steps < IDLE_STEPS_MAX {
            return 0;
        }

        // End the pass, and back off before the next one.
        let reclaimed_bytes = pass.initial_len.saturating_sub(file_len);
        self.pass = None;
        self.next_pass_ms = now_ms + self.pause_ms;
        self.pause_ms = PAUSE_MS.end.min(2 * self.pause_ms);

        info!(
            file_size = size_text(file_len as i64),
            reclaimed = size_text(reclaimed_bytes as i64),
            "finished reclaiming free space"
        );
        reclaimed_bytes
    }

    /// Returns the damaged WAL segment, if there is one, at most once per `interval_ms`.
    fn poll_damaged_segment(&mut self, now_ms: u64, interval_ms: u64) -> Option<u64> {
        let seq = self.damaged_segment?;
        if now_ms < self.next_retire_ms {
            return None;
        }

        self.next_retire_ms = now_ms + interval_ms;
        Some(seq)
    }

    /// Ends the repair of a damaged WAL segment, and scrubs the segments after it.
    pub fn on_segment_retired(&mut self, now_ms: u64, counters: &mut Counters) {
        let Some(seq) = self.damaged_segment.take() else { return };
        tracing::warn!(sequence = seq, "took the damaged WAL segment out of use; check the disk");
        counters.actions.record(Action::RepairWal);

        if matches!(self.scrub_position, ScrubPosition::Backend(0)) {
            self.scrub_position = ScrubPosition::Wal(Bookmark::default());
            self.next_scrub_ms = now_ms;
        }
    }
}

/// The upkeep that one flush job performs.
#[derive(Debug, Default)]
pub struct UpkeepStep {
    reclaim: Option<ReclaimStep>,
    scrub: Option<ScrubStep>,
}

/// One step of a reclaim pass.
#[derive(Debug)]
struct ReclaimStep {
    job: Reclaim,
    has_progressed: bool,
}

/// One step of a scrub.
#[derive(Debug)]
enum ScrubStep {
    Backend { applied: Arc<Applied>, bytes: Range<u64> },
    Wal { files: Box<Files>, cursor: Bookmark, bytes: u64, outcome: ScrubOutcome },
}

/// The result of an [`UpkeepStep`].
#[derive(Debug, Default)]
pub struct UpkeepResult {
    reclaim: Option<ReclaimResult>,
    scrub: Option<ScrubResult>,
}

#[derive(Debug)]
struct ReclaimResult {
    cursor: ReclaimCursor,
    has_progressed: bool,
    /// Size of the database after the step, in bytes.
    db_size: u64,
}

#[derive(Debug)]
enum ScrubResult {
    Continue(ScrubPosition),
    /// The scrub has read everything, or has stopped at the WAL segment with this sequence number.
    Ended {
        damaged_segment: Option<u64>,
    },
}

impl UpkeepStep {
    pub fn is_empty(&self) -> bool {
        self.reclaim.is_none() && self.scrub.is_none()
    }

    /// Does the step's I/O.
    ///
    /// # Errors
    /// The backend is damaged, or the disk failed.
    pub fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<(), store::Error> {
        let scrub = if failpoint::mutant!("scrubSkipped") { None } else { self.scrub.as_mut() };
        if let Some(scrub) = scrub {
            scrub.run(yield_hook)?;
        }

        if let Some(reclaim) = &mut self.reclaim {
            reclaim.has_progressed = reclaim.job.run(yield_hook)?;
        }
        Ok(())
    }

    /// Updates `store` after the step has run. The job's flush, if any, must have been finished.
    pub fn finish(self, store: &mut Store) -> UpkeepResult {
        let scrub = self.scrub.map(|scrub| scrub.into_result(store.size() as u64));

        let mut reclaim = None;
        if let Some(ReclaimStep { job, has_progressed }) = self.reclaim {
            let cursor = store.finish_reclaim(job);
            reclaim = Some(ReclaimResult { cursor, has_progressed, db_size: store.size() as u64 });
        }

        UpkeepResult { reclaim, scrub }
    }
}

impl ScrubStep {
    fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<(), store::Error> {
        match self {
            ScrubStep::Backend { applied, bytes } => applied.scrub(bytes.clone(), yield_hook)?,
            ScrubStep::Wal { files, cursor, bytes, outcome } => {
                match wal::scrub(&files.disk, &files.layout.wal, *cursor, *bytes) {
                    Ok(found) => *outcome = found,
                    Err(error) => tracing::warn!(%error, "failed to scrub the WAL"),
                }
                yield_hook(*bytes as usize);
            }
        }
        Ok(())
    }

    /// Returns how the scrub goes on after this step, in a database of `db_size` bytes.
    fn into_result(self, db_size: u64) -> ScrubResult {
        let outcome = match self {
            ScrubStep::Backend { bytes, .. } if bytes.end < db_size => {
                return ScrubResult::Continue(ScrubPosition::Backend(bytes.end));
            }
            ScrubStep::Backend { .. } => ScrubOutcome::Continue(Bookmark::default()),
            ScrubStep::Wal { outcome, .. } => outcome,
        };

        match outcome {
            ScrubOutcome::Continue(cursor) => ScrubResult::Continue(ScrubPosition::Wal(cursor)),
            ScrubOutcome::Done => ScrubResult::Ended { damaged_segment: None },
            ScrubOutcome::Damaged { seq, error } => {
                tracing::error!(%error, "found damage in the WAL; replacing the segment");
                ScrubResult::Ended { damaged_segment: Some(seq) }
            }
        }
    }
}

impl<T> Member<T> {
    /// Starts a reclaim pass if one is needed.
    pub(crate) fn tick_reclaim(&mut self) {
        if !self.upkeep.may_start_pass(self.now_ms) {
            return;
        }

        self.upkeep.maybe_start_pass(&SpaceReport {
            store: self.apply.status(),
            file_len: self.applied.file_len(),
            growth_bytes: self.quota.growth_bytes(),
            is_disk_low: self.space.is_low(),
            is_disk_full: self.writer.is_disk_full(),
        });
    }

    /// Takes the next step toward retiring a damaged WAL segment, once per election timeout.
    pub(crate) fn tick_wal_repair(&mut self) {
        let interval_ms = self.config.election_timeout_ms();
        let Some(seq) = self.upkeep.poll_damaged_segment(self.now_ms, interval_ms) else { return };

        // A segment is released by a raft snapshot in a later one. An idle cluster needs new
        // entries for that, and publishing the attributes again changes nothing else.
        self.out.wal_tasks.push(WalTask::Retire(seq));
        self.raft_snapshots.force();
        if self.raft.leader() != api::MemberId::NONE {
            self.publish_attributes();
        }
    }
}
