//! Replaces `jemalloc.rs` in programs that use another allocator.

const UNAVAILABLE: &str = "heap profiling is unavailable: this program does not use jemalloc";

/// Fails, because only jemalloc can sample allocations.
pub fn start() -> Result<(), String> {
    Err(UNAVAILABLE.into())
}

pub fn dump() -> Result<String, String> {
    Err(UNAVAILABLE.into())
}

pub fn memory() -> Option<crate::memory::Memory> {
    None
}

/// Does nothing, because only jemalloc's arenas can be tuned.
pub fn create_thread_arena() -> Result<(), String> {
    Ok(())
}
