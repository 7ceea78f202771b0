//! Lets periodic auto-compaction continue across restarts.
//!
//! The [`AutoCompactor`](crate::AutoCompactor) waits for a whole retention period after a start, so
//! a member that restarts more often would never compact. Each member therefore saves the ages of
//! about ten revisions. During that first period, the leader compacts to those that are old enough.
//!
//! Invariant: a saved age never exceeds the true age. Only uptime counts, because the wall clock
//! can be wrong. A file that is lost, stale, damaged or from other data only delays compaction.

use crate::format::{with_checksum, without_checksum};
use crate::{BootConfig, Layout, Policy, Provenance, WalTask};
use api::{LogIndex, LogPosition, Revision};
use serde::{Deserialize, Serialize};
use store::Applied;

/// Maximum size of the file that is read, in bytes. A real one has less than a kilobyte.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Number of samples per retention period.
const SAMPLES_PER_PERIOD: u64 = 10;
/// The interval between saves is 1/N of the uptime. A crash then loses little of even a short run,
/// and a member that stays up rarely writes.
const SAVE_UPTIME_DIVISOR: u64 = 4;
const SAVE_INTERVAL_MIN_MS: u64 = 200;
const SAVE_INTERVAL_MAX_MS: u64 = 5 * 60_000;

/// A revision, and the uptime that has passed since the store had reached it.
#[derive(Debug, Serialize, Deserialize)]
struct Sample {
    revision: Revision,
    age_ms: u64,
}

/// The contents of `member/revision.ages`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct AgesFile {
    /// An applied entry that no sample is newer than. With `term_hash`, it identifies the history.
    position: LogPosition,
    term_hash: u32,
    /// The provenance's index of the last copy, which changes if only the backend is replaced.
    copied_at: LogIndex,
    /// Revisions that are not compacted yet, oldest first.
    samples: Vec<Sample>,
}

impl AgesFile {
    /// Ages the samples by `elapsed_ms`, and drops those that are no longer needed.
    fn advance(&mut self, elapsed_ms: u64, period_ms: u64, compacted: Revision) {
        self.samples.retain(|sample| sample.revision > compacted);
        for sample in &mut self.samples {
            sample.age_ms = sample.age_ms.saturating_add(elapsed_ms);
        }

        let newest_due = self.samples.iter().rposition(|sample| sample.age_ms >= period_ms);
        self.samples.drain(..newest_due.unwrap_or(0));
    }

    /// Drops the samples unless they provably describe the `applied` data. Then adds the current
    /// revision, if the newest sample is at least `spacing_ms` old.
    fn observe(&mut self, applied: &Applied, provenance: &Provenance, spacing_ms: u64) {
        let position = LogPosition { term: applied.term(), index: applied.index() };
        let is_own = provenance.history.has_committed(position, self.position, self.term_hash);
        if is_own != Some(true) || self.copied_at != provenance.evidence.copied_at {
            self.samples.clear();
        }

        // A term without a request does not identify the history.
        let term_hash = provenance.history.term_hash(position.term);
        if term_hash == 0 {
            return;
        }
        self.position = position;
        self.term_hash = term_hash;
        self.copied_at = provenance.evidence.copied_at;

        let revision = applied.revision();
        let is_needed = match self.samples.last() {
            Some(newest) => revision > newest.revision && newest.age_ms >= spacing_ms,
            None => revision > applied.compact_revision().max(Revision(1)),
        };
        if is_needed {
            self.samples.push(Sample { revision, age_ms: 0 });
        }
    }
}

/// The ages of some uncompacted revisions, and the schedule for saving them.
#[derive(Debug)]
pub struct RevisionAges {
    period_ms: u64,
    started_ms: u64,
    /// The time up to which the ages in `file` are counted.
    updated_ms: u64,
    next_ms: u64,
    file: AgesFile,
}

impl RevisionAges {
    /// Reads the saved ages. Returns `None` unless auto-compaction is periodic.
    pub fn load(boot: &BootConfig, layout: &Layout) -> Option<RevisionAges> {
        let Some(Policy::Periodic { period_ms }) = boot.member.auto_compaction else { return None };

        let bytes = boot.disk.read(&layout.revision_ages(), FILE_BYTES_MAX).unwrap_or_default();
        let json = without_checksum(&bytes).unwrap_or_default();
        let file: AgesFile = serde_json::from_str(json).unwrap_or_default();

        let now_ms = boot.now_ms;
        Some(Self { period_ms, started_ms: now_ms, updated_ms: now_ms, next_ms: now_ms, file })
    }

    /// Updates and saves the ages, if that is due. Returns an uncompacted revision from before the
    /// start that is older than the retention.
    ///
    /// Call it only once the member has caught up, because samples ahead of `applied` are dropped.
    pub fn poll(
        &mut self,
        now_ms: u64,
        applied: &Applied,
        provenance: &Provenance,
        wal_tasks: &mut Vec<WalTask>,
    ) -> Option<Revision> {
        if now_ms < self.next_ms {
            return None;
        }

        let uptime_ms = now_ms - self.started_ms;
        let interval_ms = uptime_ms / SAVE_UPTIME_DIVISOR;
        self.next_ms = now_ms + interval_ms.clamp(SAVE_INTERVAL_MIN_MS, SAVE_INTERVAL_MAX_MS);

        self.file.advance(now_ms - self.updated_ms, self.period_ms, applied.compact_revision());
        self.file.observe(applied, provenance, self.period_ms / SAMPLES_PER_PERIOD);
        self.updated_ms = now_ms;

        // Without samples there is nothing to save.
        let oldest = self.file.samples.first()?;
        let json = serde_json::to_string(&self.file).expect("integers can be serialized");
        wal_tasks.push(WalTask::RevisionAges(with_checksum(&json)));

        let is_due = uptime_ms < self.period_ms && oldest.age_ms >= self.period_ms;
        is_due.then_some(oldest.revision)
    }
}
