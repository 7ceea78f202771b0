//! Automatic compaction (etcd `v3compactor`): decides when and at which revision the leader
//! compacts.
//!
//! In periodic mode, the revision is sampled every `min(period, 1h) / 10`. After the first
//! `period`, the store is compacted every `min(period, 1h)` to the revision sampled `period` ago.
//! If that fails or the revision is already compacted, the next sample retries. Followers also
//! sample, so that a new leader has a history.
//!
//! In revision mode, the store is compacted every 5 minutes to `current - retention`, if that is
//! positive and has changed.

use api::Revision;
use std::collections::VecDeque;

const HOUR_MS: u64 = 3_600_000;
/// Interval between automatic compactions in revision mode (etcd `revInterval`).
const REVISION_INTERVAL_MS: u64 = 5 * 60_000;

/// The retention policy set by `--auto-compaction-mode` and `--auto-compaction-retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Keep this many milliseconds of history.
    Periodic { period_ms: u64 },
    /// Keep this many revisions.
    Revision { retention: i64 },
}

/// The automatic compactor of one member.
#[derive(Debug)]
pub struct AutoCompactor {
    policy: Policy,
    next_ms: u64,
    /// Time of the last compaction that this compactor has caused, or of startup. Periodic mode
    /// measures its wait from here.
    last_ms: u64,
    /// Whether a compaction has been attempted. The first attempt waits for the whole retention
    /// period.
    has_attempted: bool,
    samples: VecDeque<Revision>,
    compacted_revision: Revision,
}

impl AutoCompactor {
    pub fn new(policy: Policy, now_ms: u64) -> AutoCompactor {
        let next_ms = match policy {
            Policy::Periodic { .. } => now_ms,
            Policy::Revision { .. } => now_ms + REVISION_INTERVAL_MS,
        };

        AutoCompactor {
            policy,
            next_ms,
            last_ms: now_ms,
            has_attempted: false,
            samples: VecDeque::new(),
            compacted_revision: Revision(0),
        }
    }

    /// Returns the revision to compact to, if a compaction is due. Call periodically, and report
    /// success with [`Self::compacted`].
    pub fn poll(&mut self, now_ms: u64, revision: Revision, leader: bool) -> Option<Revision> {
        if now_ms < self.next_ms {
            return None;
        }

        match self.policy {
            Policy::Periodic { period_ms } => {
                self.poll_periodic(now_ms, period_ms, revision, leader)
            }
            Policy::Revision { retention } => {
                self.next_ms = now_ms + REVISION_INTERVAL_MS;

                let target = revision - retention;
                let is_new_target = target > Revision(0) && target != self.compacted_revision;
                (leader && is_new_target).then_some(target)
            }
        }
    }

    /// Polls in periodic mode. As in Go etcd, the target is chosen before the current revision is
    /// sampled, so that at least a whole period of history is kept.
    fn poll_periodic(
        &mut self,
        now_ms: u64,
        period_ms: u64,
        revision: Revision,
        leader: bool,
    ) -> Option<Revision> {
        let interval_ms = (period_ms.min(HOUR_MS) / 10).max(1);
        self.next_ms = now_ms + interval_ms;

        // The oldest sample is the target. Keep one period's worth of samples.
        let target = self.samples.front().copied();
        let max_samples =
            usize::try_from(period_ms / interval_ms).unwrap_or(usize::MAX).saturating_add(1);
        self.samples.push_back(revision);
        while self.samples.len() > max_samples {
            self.samples.pop_front();
        }

        let target = target?;
        let wait_ms = if self.has_attempted { period_ms.min(HOUR_MS) } else { period_ms };
        let is_due = leader && now_ms - self.last_ms >= wait_ms;
        if !is_due || target == self.compacted_revision {
            return None;
        }

        self.has_attempted = true;
        Some(target)
    }

    /// Records that the compaction to `revision` succeeded or had already been done.
    pub fn compacted(&mut self, revision: Revision, now_ms: u64) {
        self.compacted_revision = revision;

        // A compaction by the saved revision ages does not postpone the first one to a sample.
        if self.has_attempted {
            self.last_ms = now_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_compacts_to_the_revision_one_period_ago() {
        let period_ms = 1000;
        let mut c = AutoCompactor::new(Policy::Periodic { period_ms }, 0);
        let mut compactions = Vec::new();

        for step in 0..40 {
            let now = step * 100;
            if let Some(rev) = c.poll(now, Revision(step as i64 + 1), true) {
                compactions.push((now, rev));
                c.compacted(rev, now);
            }
        }

        assert_eq!(compactions, [(1000, Revision(1)), (2000, Revision(10)), (3000, Revision(20))]);
    }

    #[test]
    fn failed_periodic_compaction_retries_at_next_sample() {
        let mut c = AutoCompactor::new(Policy::Periodic { period_ms: 1000 }, 0);
        let tries: Vec<u64> = (0..13)
            .map(|s| s * 100)
            .filter(|&now| c.poll(now, Revision(now as i64 + 5), true).is_some())
            .collect();
        assert_eq!(tries, [1000, 1100, 1200]);
    }

    #[test]
    fn idle_store_compacts_at_first_sample_with_new_revision() {
        let mut c = AutoCompactor::new(Policy::Periodic { period_ms: 1000 }, 0);
        let mut compactions = Vec::new();

        for now in (0..50).map(|step| step * 100) {
            let revision = if now < 2300 { Revision(7) } else { Revision(8) };
            if let Some(rev) = c.poll(now, revision, true) {
                compactions.push((now, rev));
                c.compacted(rev, now);
            }
        }

        assert_eq!(compactions, [(1000, Revision(7)), (3400, Revision(8))]);
    }

    #[test]
    fn revision_mode_keeps_retention_and_skips_compacted_revisions() {
        let mut c = AutoCompactor::new(Policy::Revision { retention: 10 }, 0);
        assert_eq!(c.poll(REVISION_INTERVAL_MS - 1, Revision(100), true), None);
        assert_eq!(c.poll(REVISION_INTERVAL_MS, Revision(100), true), Some(Revision(90)));
        c.compacted(Revision(90), REVISION_INTERVAL_MS);

        assert_eq!(c.poll(2 * REVISION_INTERVAL_MS, Revision(100), true), None);
        assert_eq!(c.poll(3 * REVISION_INTERVAL_MS, Revision(105), true), Some(Revision(95)));
        assert_eq!(c.poll(4 * REVISION_INTERVAL_MS, Revision(5), true), None);
    }

    #[test]
    fn follower_never_compacts() {
        let mut c = AutoCompactor::new(Policy::Periodic { period_ms: 10 }, 0);
        assert!((0..100).all(|now| c.poll(now, Revision(50), false).is_none()));
    }
}
