//! Memory locking and allocator tuning.
//!
//! `--memory-mlock` prevents swapping. Go etcd locks its memory-mapped database. Here the
//! equivalent data is on the heap (the page cache, the key index and unflushed changes), so every
//! page of the process is locked when first used.

use member::Fatal;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, getrlimit};
use tikv_jemalloc_ctl::{Access as _, AsName as _};

/// Bit mask of the `CAP_IPC_LOCK` capability.
const IPC_LOCK: u64 = 1 << 14;
const HINT: &str = "raise the limit (ulimit -l unlimited, or systemd's LimitMEMLOCK=infinity), \
                    give the process CAP_IPC_LOCK, or leave --memory-mlock out";

/// Locks all present and future memory.
///
/// With a finite `RLIMIT_MEMLOCK` this only warns and locks nothing, because an allocation beyond
/// the limit would end the process. Go etcd starts under such a limit if its database fits.
///
/// # Errors
/// The operating system refused although there is no limit.
pub fn lock() -> Result<(), Fatal> {
    let limit = getrlimit(Resource::Memlock).current;
    if let Some(bytes) = limit.filter(|_| !has_cap_ipc_lock()) {
        tracing::warn!(
            "limit-bytes" = bytes,
            hint = HINT,
            "cannot lock memory; continuing without --memory-mlock"
        );
        return Ok(());
    }
    mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)
        .map_err(|e| Fatal::Io(format!("cannot lock memory: {e}; {HINT}")))
}

/// Returns whether the process has `CAP_IPC_LOCK`, which exempts it from `RLIMIT_MEMLOCK`.
fn has_cap_ipc_lock() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok())
        .is_some_and(|bits| bits & IPC_LOCK != 0)
}

/// How long a background thread's arena keeps freed memory for reuse before returning it to the OS.
const DIRTY_DECAY_MS: usize = 5_000;

/// Gives the calling thread its own jemalloc arena, which returns freed memory to the OS slowly.
///
/// A large range frees tens of MiB at once. Returning them takes milliseconds of CPU, and the next
/// range would spend as long faulting them back in. Use this only for long-lived threads, because
/// arenas are never destroyed.
pub fn use_background_arena() {
    if let Err(e) = create_thread_arena() {
        tracing::warn!(error = %e, "failed to create a jemalloc arena for a background thread; request latency may increase");
    }
}

fn create_thread_arena() -> tikv_jemalloc_ctl::Result<()> {
    let arena: u32 = "arenas.create\0".name().read()?;
    format!("arena.{arena}.dirty_decay_ms\0").name().write(DIRTY_DECAY_MS)?;
    "thread.arena\0".name().write(arena)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_arena_has_its_own_decay_time() {
        let decay_ms = || -> usize {
            let arena: u32 = "thread.arena\0".name().read().unwrap();
            format!("arena.{arena}.dirty_decay_ms\0").name().read().unwrap()
        };
        let background = std::thread::spawn(move || create_thread_arena().map(|()| decay_ms()));
        assert_eq!(background.join().unwrap().unwrap(), DIRTY_DECAY_MS);
        assert_ne!(decay_ms(), DIRTY_DECAY_MS);
    }
}
