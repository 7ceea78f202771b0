//! The settings of `--autopilot`.

/// Settings of the automatic actions that change history or membership. Times are in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// History that an early compaction keeps when the database nears its quota.
    pub min_history_ms: u64,
    /// How long a member must not respond before the leader removes it; `None` never removes one.
    pub remove_dead_after_ms: Option<u64>,
    /// Number of voters that the removal of a dead member must leave.
    pub min_voters: usize,
}

impl Default for Autopilot {
    fn default() -> Autopilot {
        Autopilot { min_history_ms: 300_000, remove_dead_after_ms: None, min_voters: 3 }
    }
}
