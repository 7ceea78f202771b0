//! Schedules the upkeep of the member's files: online reclaim, which shrinks the backend, and
//! scrubbing, which verifies the backend pages and WAL records that no request reads.
//!
//! Both advance in steps of [`super::Config::flush_bytes`]. A step runs at the end of a flush job,
//! or as a job of its own while no flush is due, so neither can starve the other.
//!
//! A running member needs its WAL only for the next start. It therefore repairs a damaged segment
//! by itself: it starts a new segment, takes a raft snapshot beyond it, and retires the old one.

use super::events::size_text;
use super::install::Files;
use super::{Action, Member};
use crate::WalTask;
use std::ops::Range;
use std::sync::Arc;
use store::{Applied, Reclaim, ReclaimCursor, YieldHook};
use tracing::info;
use wal::{ScrubCursor, ScrubOutcome};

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
    pass: Option<Pass>,
    next_pass_ms: u64,
    pause_ms: u64,
    scrub_position: ScrubPosition,
    next_scrub_ms: u64,
    /// The sequence number of a damaged WAL segment, until it has been retired.
    damaged_segment: Option<u64>,
    next_retire_ms: u64,
}

/// The point at which the next scrub step starts. A scrub reads the backend and then the WAL.
#[derive(Clone, Copy, Debug)]
enum ScrubPosition {
    /// A byte offset in the backend.
    Backend(u64),
    Wal(ScrubCursor),
}

/// One step of a scrub.
#[derive(Debug)]
enum ScrubStep {
    Backend { applied: Arc<Applied>, bytes: Range<u64> },
    Wal { files: Box<Files>, cursor: ScrubCursor, bytes: u64, outcome: ScrubOutcome },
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
}

/// A running reclaim pass.
#[derive(Debug)]
struct Pass {
    cursor: ReclaimCursor,
    idle_steps: u32,
    initial_len: u64,
    /// The smallest database size and file length since the pass last moved pages, in bytes.
    smallest: (u64, u64),
}

impl Upkeep {
    pub fn new(tuning: &super::Tuning, now_ms: u64) -> Upkeep {
        let next_scrub_ms = match tuning.scrub_interval_ms {
            Some(interval_ms) => now_ms + interval_ms.min(FIRST_SCRUB_MS),
            None => u64::MAX,
        };

        Upkeep {
            pass: None,
            // The growth rate is unknown before the first window has ended.
            next_pass_ms: now_ms + tuning.space_window_ms,
            pause_ms: PAUSE_MS.start,
            scrub_position: ScrubPosition::Backend(0),
            damaged_segment: None,
            next_retire_ms: 0,
            next_scrub_ms,
        }
    }

    /// Allows a reclaim pass soon, because a compaction has freed pages.
    pub fn on_compacted(&mut self, now_ms: u64) {
        self.next_pass_ms = now_ms + PAUSE_MS.start;
        self.pause_ms = PAUSE_MS.start;
    }
}

/// The upkeep that one flush job performs.
#[derive(Debug, Default)]
pub struct UpkeepStep {
    /// The reclaim job, and whether it has made progress.
    reclaim: Option<(Reclaim, bool)>,
    scrub: Option<ScrubStep>,
}

impl UpkeepStep {
    pub fn is_empty(&self) -> bool {
        self.reclaim.is_none() && self.scrub.is_none()
    }

    pub fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<(), store::Error> {
        let scrub = if failpoint::mutant!("scrubSkipped") { None } else { self.scrub.as_mut() };
        if let Some(scrub) = scrub {
            scrub.run(yield_hook)?;
        }

        if let Some((reclaim, progressed)) = &mut self.reclaim {
            *progressed = reclaim.run(yield_hook)?;
        }
        Ok(())
    }
}

impl<T> Member<T> {
    /// Starts a reclaim pass if the file is much larger than its contents and its reserve.
    pub(super) fn tick_reclaim(&mut self) {
        if self.upkeep.pass.is_some() || self.now_ms < self.upkeep.next_pass_ms {
            return;
        }

        let status = self.apply.status();
        let file_len = self.applied.file_len();
        let needed = status.size_in_use as u64 + status.reserve_bytes;
        let tolerated_excess = if self.space.is_low() {
            (needed / EXCESS_DIVISOR).min(EXCESS_MAX_WHEN_LOW)
        } else {
            needed / EXCESS_DIVISOR + self.usage.growth() * REUSE_WINDOWS
        };
        let tolerated_excess = tolerated_excess.max(self.config.tuning.reclaim_min_bytes);

        let is_oversized = file_len > needed + tolerated_excess;
        let has_free_pages = status.size > status.size_in_use;
        let reason = if self.flush.retry_at_ms.is_some() && has_free_pages {
            "the disk is full, and the free pages may be too scattered for large values"
        } else if is_oversized && !self.is_compacting() {
            "much of the file is unused"
        } else {
            return;
        };

        info!(
            file_size = size_text(file_len as i64),
            current_db_size_in_use = size_text(status.size_in_use),
            reason,
            "reclaiming free space in the database file"
        );
        self.upkeep.pass = Some(Pass {
            cursor: ReclaimCursor::default(),
            idle_steps: 0,
            initial_len: file_len,
            smallest: (file_len, file_len),
        });
    }

    /// Returns the upkeep for a job that starts now.
    pub(super) fn upkeep_step(&self) -> UpkeepStep {
        let bytes = self.config.flush_bytes.max(STEP_BYTES_MIN);

        let reclaim = self.upkeep.pass.as_ref().map(|pass| {
            let job = self.apply.store().reclaim(pass.cursor.clone(), bytes);
            (job, false)
        });

        let is_scrub_due = self.now_ms >= self.upkeep.next_scrub_ms;
        let scrub = if is_scrub_due { Some(self.scrub_step(bytes as u64)) } else { None };

        UpkeepStep { reclaim, scrub }
    }

    fn scrub_step(&self, bytes: u64) -> ScrubStep {
        match self.upkeep.scrub_position {
            ScrubPosition::Backend(offset) => ScrubStep::Backend {
                applied: self.applied.clone(),
                bytes: offset..offset.saturating_add(bytes),
            },
            ScrubPosition::Wal(cursor) => ScrubStep::Wal {
                files: Box::new(self.files.clone()),
                cursor,
                bytes,
                outcome: ScrubOutcome::Done,
            },
        }
    }

    fn finish_scrub_step(&mut self, step: ScrubStep) {
        let upkeep = &mut self.upkeep;
        upkeep.next_scrub_ms = self.now_ms + SCRUB_PAUSE_MS;

        upkeep.scrub_position = match step {
            ScrubStep::Backend { bytes, .. } if bytes.end < self.apply.status().size as u64 => {
                ScrubPosition::Backend(bytes.end)
            }
            ScrubStep::Backend { .. } => ScrubPosition::Wal(ScrubCursor::default()),
            ScrubStep::Wal { outcome: ScrubOutcome::Continue(cursor), .. } => {
                ScrubPosition::Wal(cursor)
            }
            ScrubStep::Wal { outcome, .. } => {
                if let ScrubOutcome::Damaged { seq, error } = outcome {
                    tracing::error!(%error, "found damage in the WAL; replacing the segment");
                    upkeep.damaged_segment = Some(seq);
                }

                let pause_ms = self.config.tuning.scrub_interval_ms.unwrap_or(u64::MAX);
                upkeep.next_scrub_ms = self.now_ms.saturating_add(pause_ms);
                self.counters.scrubs += 1;
                ScrubPosition::Backend(0)
            }
        };
    }

    /// Takes the next step toward retiring a damaged WAL segment, once per election timeout.
    pub(super) fn tick_wal_repair(&mut self) {
        let Some(seq) = self.upkeep.damaged_segment else { return };
        if self.now_ms < self.upkeep.next_retire_ms {
            return;
        }
        self.upkeep.next_retire_ms = self.now_ms + self.config.tick_ms * self.config.election_ticks;

        // A segment is released by a raft snapshot in a later one. An idle cluster needs new
        // entries for that, and publishing the attributes again changes nothing else.
        self.out.wal_tasks.push(WalTask::Retire(seq));
        self.flush.force_snapshot = true;
        if self.raft.leader() != api::MemberId::NONE {
            self.publish_attributes();
        }
    }

    /// Ends the repair of a damaged WAL segment, and scrubs the segments after it.
    pub(super) fn on_segment_retired(&mut self) {
        let Some(seq) = self.upkeep.damaged_segment.take() else { return };
        tracing::warn!(sequence = seq, "took the damaged WAL segment out of use; check the disk");
        self.record_action(Action::RepairWal);

        if matches!(self.upkeep.scrub_position, ScrubPosition::Backend(0)) {
            self.upkeep.scrub_position = ScrubPosition::Wal(ScrubCursor::default());
            self.upkeep.next_scrub_ms = self.now_ms;
        }
    }

    /// Records a finished step. The job's flush, if any, must have been completed.
    pub(super) fn finish_upkeep(&mut self, step: UpkeepStep) {
        if let Some(scrub) = step.scrub {
            self.finish_scrub_step(scrub);
        }

        if let Some((reclaim, progressed)) = step.reclaim {
            self.finish_reclaim_step(reclaim, progressed);
        }
    }

    /// Records a reclaim step, and ends the pass after [`IDLE_STEPS_MAX`] steps without progress.
    fn finish_reclaim_step(&mut self, reclaim: Reclaim, progressed: bool) {
        let upkeep = &mut self.upkeep;
        let Some(pass) = &mut upkeep.pass else { return };

        // Each step's own commit needs pages, so the size can rise and fall forever. Once all pages
        // have moved, only a new minimum counts as progress, which guarantees that the pass ends.
        let (smallest_size, smallest_len) =
            if pass.cursor.is_done() { pass.smallest } else { (u64::MAX, u64::MAX) };
        pass.cursor = self.apply.store_mut().finish_reclaim(reclaim);

        let size = self.apply.status().size as u64;
        let file_len = self.applied.file_len();
        let is_new_minimum = size < smallest_size || file_len < smallest_len;
        pass.smallest = (size.min(smallest_size), file_len.min(smallest_len));

        if progressed && is_new_minimum {
            pass.idle_steps = 0;
        } else {
            pass.idle_steps += 1;
        }
        if pass.idle_steps < IDLE_STEPS_MAX {
            return;
        }

        // End the pass, and back off before the next one.
        let reclaimed = pass.initial_len.saturating_sub(file_len);
        upkeep.pass = None;
        upkeep.next_pass_ms = self.now_ms + upkeep.pause_ms;
        upkeep.pause_ms = PAUSE_MS.end.min(2 * upkeep.pause_ms);

        info!(
            file_size = size_text(file_len as i64),
            reclaimed = size_text(reclaimed as i64),
            "finished reclaiming free space"
        );
        if reclaimed > 0 {
            self.record_action(Action::Reclaim);
        }
    }
}
