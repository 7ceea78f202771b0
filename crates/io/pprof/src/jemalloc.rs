//! The calls into jemalloc, which the `etcd` program uses as its allocator on Linux.

#![expect(unsafe_code, reason = "these controls of jemalloc have no safe wrapper")]

use crate::memory::Memory;
use rustix::fs::{MemfdFlags, memfd_create};
use std::ffi::{CString, c_uint};
use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::fd::AsRawFd as _;
use tikv_jemalloc_ctl::{epoch, profiling, raw, stats};

/// The error message for a jemalloc without profiling support.
const NOT_BUILT: &str =
    "heap profiling is unavailable: jemalloc was built or started without prof:true";

/// How long a background thread's arena keeps freed memory for reuse before returning it to the OS.
const DIRTY_DECAY_MS: isize = 5_000;

/// Starts sampling allocations. The overhead is low.
///
/// # Errors
/// Fails if jemalloc was built or started without profiling support.
pub fn start() -> Result<(), String> {
    if !is_available() {
        return Err(NOT_BUILT.to_owned());
    }

    // SAFETY: `prof.active` has type `bool` ("prof.active (bool) rw" in the jemalloc manual).
    unsafe { raw::write(b"prof.active\0", true) }
        .map_err(|e| format!("failed to activate jemalloc heap profiling: {e}"))
}

fn is_available() -> bool {
    // Reading jemalloc's `prof` option succeeds even if jemalloc is not the global allocator. Heap
    // profiles are then empty.
    profiling::prof::read().unwrap_or(false)
}

/// Returns the heap samples in jemalloc's text format.
pub fn dump() -> Result<String, String> {
    if !is_available() {
        return Err(NOT_BUILT.to_owned());
    }

    let failed = |e: std::io::Error| format!("failed to buffer the heap profile in memory: {e}");
    // Use a memfd, because jemalloc can only dump a profile to a file.
    let memory = memfd_create("heap", MemfdFlags::CLOEXEC).map_err(|e| failed(e.into()))?;
    let path =
        CString::new(format!("/proc/self/fd/{}", memory.as_raw_fd())).map_err(|e| e.to_string())?;

    // SAFETY: `prof.dump` takes a pointer to a C string ("prof.dump (const char *) -w" in the
    // jemalloc manual). `path` is a valid C string that outlives the call.
    let dumped = unsafe { raw::write(b"prof.dump\0", path.as_ptr()) };
    dumped.map_err(|e| format!("failed to dump the jemalloc heap profile: {e}"))?;

    let mut text = String::new();
    let mut file = File::from(memory);
    file.rewind().map_err(failed)?;
    file.read_to_string(&mut text).map_err(failed)?;
    Ok(text)
}

pub fn memory() -> Option<Memory> {
    // jemalloc caches its statistics and refreshes them only when the epoch advances.
    epoch::advance().ok()?;

    let active = stats::active::read().ok()?;
    let metadata = stats::metadata::read().ok()?;
    let resident = stats::resident::read().ok()?;
    let allocated = stats::allocated::read().ok()?;

    let idle = resident.saturating_sub(active + metadata);
    Some(Memory { allocated, active, idle, metadata })
}

/// Moves the calling thread to a new arena that returns freed memory to the OS slowly.
pub fn create_thread_arena() -> tikv_jemalloc_ctl::Result<()> {
    // SAFETY: `arenas.create` returns an `unsigned` if no extent hooks are passed.
    let arena: c_uint = unsafe { raw::read(b"arenas.create\0") }?;
    // SAFETY: `arena.<i>.dirty_decay_ms` has type `ssize_t`.
    unsafe { raw::write(decay_key(arena).as_bytes(), DIRTY_DECAY_MS) }?;
    // SAFETY: `thread.arena` has type `unsigned`.
    unsafe { raw::write(b"thread.arena\0", arena) }
}

fn decay_key(arena: c_uint) -> String {
    format!("arena.{arena}.dirty_decay_ms\0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_arena_has_its_own_decay_time() {
        let decay_ms = || -> isize {
            // SAFETY: the types are those in `create_thread_arena`.
            unsafe { raw::read(decay_key(raw::read(b"thread.arena\0").unwrap()).as_bytes()) }
                .unwrap()
        };
        let background = std::thread::spawn(move || create_thread_arena().map(|()| decay_ms()));

        assert_eq!(background.join().unwrap().unwrap(), DIRTY_DECAY_MS);
        assert_ne!(decay_ms(), DIRTY_DECAY_MS);
    }
}
