//! Spawns the threads of a member.

use member::Fatal;
use std::io;
use std::thread::JoinHandle;

/// The `nice` value of background threads. Under CPU contention, a WAL, apply or network thread
/// then gets three times as much CPU time as a background thread. A higher value would let backend
/// flushes fall behind writes.
const BACKGROUND_NICE: i32 = 5;

/// Spawns a low-priority thread for long-running work that writes do not wait for.
///
/// # Errors
/// The thread could not be spawned.
pub fn background(
    name: String,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread(name).spawn(move || {
        // On Linux, `nice` affects only the calling thread.
        if let Err(e) = rustix::process::nice(BACKGROUND_NICE) {
            tracing::debug!(error = %e, "failed to lower the priority of a background thread");
        }
        work();
    })
}

/// Returns a builder for a thread whose stack is large enough for the most deeply nested request.
pub fn thread(name: String) -> std::thread::Builder {
    std::thread::Builder::new().name(name).stack_size(api::wire::STACK_BYTES)
}

/// Spawns a named thread at normal priority.
///
/// # Errors
/// The thread could not be spawned.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fatal> {
    thread(name.into()).spawn(work).map_err(|e| Fatal::Io(format!("cannot start a thread: {e}")))
}
