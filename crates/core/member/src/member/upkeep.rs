//! Schedules the upkeep of the backend file: online reclaim, which shrinks it, and scrubbing, which
//! verifies pages that no request reads.
//!
//! Both advance in steps of [`super::Config::flush_bytes`]. A step runs at the end of a flush job,
//! or as a job of its own while no flush is due, so neither can starve the other.

use super::events::size_text;
use super::{Action, Member};
use std::ops::Range;
use std::sync::Arc;
use store::{Applied, Reclaim, ReclaimCursor, YieldHook};
use tracing::info;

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
    /// Byte offset at which the next scrub step starts.
    scrub_offset: u64,
    next_scrub_ms: u64,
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
        Upkeep {
            pass: None,
            // The growth rate is unknown before the first window has ended.
            next_pass_ms: now_ms + tuning.space_window_ms,
            pause_ms: PAUSE_MS.start,
            scrub_offset: 0,
            next_scrub_ms: tuning
                .scrub_interval_ms
                .map_or(u64::MAX, |ms| now_ms + ms.min(FIRST_SCRUB_MS)),
        }
    }

    /// Allows a reclaim pass soon, because a compaction has freed pages.
    pub fn on_compacted(&mut self, now_ms: u64) {
        (self.next_pass_ms, self.pause_ms) = (now_ms + PAUSE_MS.start, PAUSE_MS.start);
    }
}

/// The upkeep that one flush job performs.
#[derive(Debug, Default)]
pub struct UpkeepStep {
    /// The reclaim job, and whether it has made progress.
    reclaim: Option<(Reclaim, bool)>,
    scrub: Option<(Arc<Applied>, Range<u64>)>,
}

impl UpkeepStep {
    pub fn is_empty(&self) -> bool {
        self.reclaim.is_none() && self.scrub.is_none()
    }

    pub fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<(), store::Error> {
        if let Some((applied, bytes)) = &self.scrub
            && !failpoint::mutant!("scrubSkipped")
        {
            applied.scrub(bytes.clone(), yield_hook)?;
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
        let (status, len) = (self.apply.status(), self.applied.file_len());
        let needed = status.size_in_use as u64 + status.reserve_bytes;
        let tolerated = match self.space.is_low() {
            true => (needed / EXCESS_DIVISOR).min(EXCESS_MAX_WHEN_LOW),
            false => needed / EXCESS_DIVISOR + self.usage.growth() * REUSE_WINDOWS,
        };
        let is_oversized = len > needed + tolerated.max(self.config.tuning.reclaim_min_bytes);
        let reason = if self.flush.retry_at_ms.is_some() && status.size > status.size_in_use {
            "the disk is full, and the free pages may be too scattered for large values"
        } else if is_oversized && !self.is_compacting() {
            "much of the file is unused"
        } else {
            return;
        };
        info!(
            file_size = size_text(len as i64),
            current_db_size_in_use = size_text(status.size_in_use),
            reason,
            "reclaiming free space in the database file"
        );
        self.upkeep.pass = Some(Pass {
            cursor: ReclaimCursor::default(),
            idle_steps: 0,
            initial_len: len,
            smallest: (len, len),
        });
    }

    /// Returns the upkeep for a job that starts now.
    pub(super) fn upkeep_step(&self) -> UpkeepStep {
        let (bytes, offset) =
            (self.config.flush_bytes.max(STEP_BYTES_MIN), self.upkeep.scrub_offset);
        let reclaim = |pass: &Pass| (self.apply.store().reclaim(pass.cursor.clone(), bytes), false);
        UpkeepStep {
            reclaim: self.upkeep.pass.as_ref().map(reclaim),
            scrub: (self.now_ms >= self.upkeep.next_scrub_ms)
                .then(|| (self.applied.clone(), offset..offset.saturating_add(bytes as u64))),
        }
    }

    /// Records a finished step. The job's flush, if any, must have been completed.
    pub(super) fn finish_upkeep(&mut self, step: UpkeepStep) {
        let upkeep = &mut self.upkeep;
        if let Some((_, bytes)) = step.scrub {
            let is_done = bytes.end >= self.apply.status().size as u64;
            let pause_ms = self.config.tuning.scrub_interval_ms.filter(|_| is_done);
            upkeep.next_scrub_ms = self.now_ms.saturating_add(pause_ms.unwrap_or(SCRUB_PAUSE_MS));
            upkeep.scrub_offset = if is_done { 0 } else { bytes.end };
            self.counters.scrubs += u64::from(is_done);
        }
        let Some(((reclaim, progressed), pass)) = step.reclaim.zip(upkeep.pass.as_mut()) else {
            return;
        };
        // Each step's own commit needs pages, so the size can rise and fall forever. Once all pages
        // have moved, only a new minimum counts as progress, which guarantees that the pass ends.
        let before = if pass.cursor.is_done() { pass.smallest } else { (u64::MAX, u64::MAX) };
        pass.cursor = self.apply.store_mut().finish_reclaim(reclaim);
        let (size, len) = (self.apply.status().size as u64, self.applied.file_len());
        pass.smallest = (size.min(before.0), len.min(before.1));
        pass.idle_steps =
            if progressed && pass.smallest != before { 0 } else { pass.idle_steps + 1 };
        let Some(pass) = upkeep.pass.take_if(|pass| pass.idle_steps >= IDLE_STEPS_MAX) else {
            return;
        };
        upkeep.next_pass_ms = self.now_ms + upkeep.pause_ms;
        upkeep.pause_ms = PAUSE_MS.end.min(2 * upkeep.pause_ms);
        let reclaimed = pass.initial_len.saturating_sub(len);
        info!(
            file_size = size_text(len as i64),
            reclaimed = size_text(reclaimed as i64),
            "finished reclaiming free space"
        );
        if reclaimed > 0 {
            self.record_action(Action::Reclaim);
        }
    }
}
