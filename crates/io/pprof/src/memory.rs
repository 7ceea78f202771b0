//! Memory statistics reported by the allocator.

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
    /// Returns the current statistics, or `None` without jemalloc.
    pub fn now() -> Option<Memory> {
        crate::allocator::memory()
    }
}
