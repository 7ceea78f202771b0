//! When a change was made.
//!
//! A single timestamp cannot say that it may be wrong, so each change gets a [`TimeRange`].
//! Normally both ends are equal. The range is wider if the uploader saw the change late, or if its
//! clock disagreed with the object store's. A restore to a time inside such a range fails.

/// The difference between two clocks that is ignored, in milliseconds. Object stores report whole
/// seconds.
const TOLERANCE_MS: u64 = 2000;

/// A reading of the uploader's two clocks, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Time since the uploader started. It never steps.
    pub monotonic_ms: u64,
    pub unix_ms: u64,
}

/// The period in which something happened, on the uploader's clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// `None` if it may have happened at any earlier time.
    pub start: Option<Now>,
    pub end: Now,
}

impl Period {
    /// Returns the period of something that has just happened.
    pub fn at(now: Now) -> Period {
        Period { start: Some(now), end: now }
    }
}

/// The bounds of a Unix time in milliseconds. Both are inclusive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TimeRange {
    pub latest_ms: u64,
    /// 0 if there is no lower bound.
    pub earliest_ms: u64,
}

impl TimeRange {
    /// Returns the smallest range that contains both.
    pub(crate) fn union(self, other: TimeRange) -> TimeRange {
        TimeRange {
            earliest_ms: self.earliest_ms.min(other.earliest_ms),
            latest_ms: self.latest_ms.max(other.latest_ms),
        }
    }
}

/// The object store's clock, as a second opinion about the uploader's.
///
/// It is carried forward with the monotonic clock. It therefore also reveals a step of the
/// uploader's clock if the store is on the same machine, until it is read again.
#[derive(Clone, Copy, Debug)]
pub struct StoreClock {
    /// The modification time that the store gave a probe object.
    unix_ms: u64,
    /// When the probe's upload started, on the monotonic clock.
    monotonic_ms: u64,
    /// How long the upload took.
    error_ms: u64,
}

impl StoreClock {
    /// Takes the time that the store gave an object whose upload lasted from `start` to `end`.
    pub(crate) fn new(unix_ms: u64, start: Now, end: Now) -> StoreClock {
        let error_ms = end.monotonic_ms.saturating_sub(start.monotonic_ms);
        StoreClock { unix_ms, monotonic_ms: start.monotonic_ms, error_ms }
    }

    /// Returns the milliseconds since the clock was read.
    pub(crate) fn age_ms(&self, now: Now) -> u64 {
        now.monotonic_ms.saturating_sub(self.monotonic_ms)
    }

    /// Returns the time at `now`: the uploader's if the clocks agree, and otherwise a range from
    /// one clock to the other.
    pub(crate) fn time_at(&self, now: Now) -> TimeRange {
        let store_ms = self.unix_ms.saturating_add(now.monotonic_ms);
        let store_ms = store_ms.saturating_sub(self.monotonic_ms);
        let margin_ms = TOLERANCE_MS + self.error_ms;

        let own = TimeRange { earliest_ms: now.unix_ms, latest_ms: now.unix_ms };
        if failpoint::mutant!("backupTrustsClock") {
            return own;
        }
        if store_ms.abs_diff(now.unix_ms) <= margin_ms {
            return own;
        }

        own.union(TimeRange {
            earliest_ms: store_ms.saturating_sub(margin_ms),
            latest_ms: store_ms.saturating_add(margin_ms),
        })
    }

    /// Returns the times that `period` may cover, whichever clock is right.
    pub(crate) fn range(&self, period: Period) -> TimeRange {
        let start = period.start.map(|start| self.time_at(start)).unwrap_or_default();
        start.union(self.time_at(period.end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn now(monotonic_ms: u64, unix_ms: u64) -> Now {
        Now { monotonic_ms, unix_ms }
    }

    #[test]
    fn time_is_a_range_only_while_the_clocks_disagree() {
        let clock = StoreClock::new(2 * HOUR_MS, now(100, 0), now(150, 0));
        let bounds = |unix_ms| {
            let time = clock.time_at(now(1100, unix_ms));
            (time.earliest_ms, time.latest_ms)
        };

        assert_eq!(bounds(2 * HOUR_MS), (2 * HOUR_MS, 2 * HOUR_MS));
        assert_eq!(bounds(3 * HOUR_MS), (2 * HOUR_MS - 1050, 3 * HOUR_MS));
        assert_eq!(bounds(HOUR_MS), (HOUR_MS, 2 * HOUR_MS + 3050));
    }
}
