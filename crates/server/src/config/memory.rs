//! Turns `--memory-limit` into the sizes that derive from it.

use super::Config;
use member::memory::MemoryPlan;

impl Config {
    /// Returns the plan for `--memory-limit`, or else for the memory of the cgroup or the machine.
    pub fn memory_plan(&self) -> MemoryPlan {
        memory_plan(self.memory_limit)
    }
}

/// Returns the plan for a limit in bytes. 0 means the current limit of the cgroup or the machine.
pub fn memory_plan(limit: u64) -> MemoryPlan {
    let detected = || platform::memory_limit().map_or(u64::MAX, |limit| limit.bytes);
    MemoryPlan::new(if limit == 0 { detected() } else { limit })
}

/// Parses the value of `--memory-limit`, in bytes.
///
/// # Errors
/// The text is not a size, or the size is neither 0 nor at least the minimum.
pub fn parse_memory_limit(text: &str) -> Result<u64, String> {
    match parse_size::parse_size(text) {
        Ok(limit) if limit == 0 || limit >= MemoryPlan::LIMIT_MIN as u64 => Ok(limit),
        _ => Err(format!("--memory-limit must be a size of at least 128MiB (set to {text:?})")),
    }
}
