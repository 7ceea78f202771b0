//! The settings of `--autopilot`.

/// Settings of the automatic actions that change history or membership. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// History that an early compaction keeps when the database nears its quota.
    pub min_history_ms: u64,
}

impl Default for Autopilot {
    fn default() -> Autopilot {
        Autopilot { min_history_ms: 300_000 }
    }
}
