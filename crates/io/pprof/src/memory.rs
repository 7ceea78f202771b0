//! Memory statistics reported by the allocator.

use tikv_jemalloc_ctl::{epoch, stats};

/// jemalloc's memory statistics, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Bytes allocated by the program.
    pub allocated: usize,
    /// Bytes in pages that contain live allocations.
    pub active: usize,
    /// Bytes in unused resident pages that will be returned to the operating system.
    pub idle: usize,
    /// Bytes used for the allocator's own metadata.
    pub metadata: usize,
}

impl Memory {
    /// Returns the current statistics, or `None` if jemalloc was built without statistics.
    pub fn now() -> Option<Memory> {
        // jemalloc caches its statistics and refreshes them only when the epoch advances.
        epoch::advance().ok()?;
        let (active, metadata) = (stats::active::read().ok()?, stats::metadata::read().ok()?);
        let idle = stats::resident::read().ok()?.saturating_sub(active + metadata);
        Some(Memory { allocated: stats::allocated::read().ok()?, active, idle, metadata })
    }
}
