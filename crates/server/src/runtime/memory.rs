//! Memory locking and allocator tuning.
//!
//! `--memory-mlock` prevents swapping. Go etcd locks its memory-mapped database. Here the
//! equivalent data is on the heap (the page cache, the key index and unflushed changes), so every
//! page of the process is locked when first used.

use member::Fatal;

use rustix::process::{Resource, getrlimit};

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
    if let Some(bytes) = limit
        && !has_cap_ipc_lock()
    {
        tracing::warn!(
            "limit-bytes" = bytes,
            hint = HINT,
            "cannot lock memory; continuing without --memory-mlock"
        );
        return Ok(());
    }

    match platform::lock_memory() {
        Err(e) if e.kind() == std::io::ErrorKind::Unsupported => {
            tracing::warn!(error = %e, "cannot lock memory; continuing without --memory-mlock");
            Ok(())
        }
        result => result.map_err(|e| Fatal::Io(format!("cannot lock memory: {e}; {HINT}"))),
    }
}

/// Returns whether the process has `CAP_IPC_LOCK`, which exempts it from `RLIMIT_MEMLOCK`.
fn has_cap_ipc_lock() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok())
        .is_some_and(|bits| bits & IPC_LOCK != 0)
}

/// Gives the calling thread its own jemalloc arena, which returns freed memory to the OS slowly.
///
/// A large range frees tens of MiB at once. Returning them takes milliseconds of CPU, and the next
/// range would spend as long faulting them back in. Use this only for long-lived threads, because
/// arenas are never destroyed.
pub fn use_background_arena() {
    if let Err(e) = oxetcd_pprof::create_thread_arena() {
        tracing::warn!(error = %e, "failed to create a jemalloc arena for a background thread; request latency may increase");
    }
}
