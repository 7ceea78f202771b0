//! Replaces `jemalloc.rs` in programs that use another allocator.

#[cfg(feature = "profiles")]
const UNAVAILABLE: &str = "heap profiling is unavailable: this program does not use jemalloc";

/// Fails, because only jemalloc can sample allocations.
#[cfg(feature = "profiles")]
pub fn start() -> Result<(), String> {
    Err(UNAVAILABLE.into())
}

#[cfg(feature = "profiles")]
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
