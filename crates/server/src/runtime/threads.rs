//! Spawns the threads of a member.

use member::Fatal;
use std::thread::JoinHandle;

/// Returns a builder for a thread whose stack is large enough for the most deeply nested request.
pub fn thread(name: String) -> std::thread::Builder {
    std::thread::Builder::new().name(name).stack_size(api::wire::STACK_BYTES)
}

/// Spawns a named thread.
///
/// # Errors
/// The thread could not be spawned.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fatal> {
    thread(name.into()).spawn(work).map_err(|e| Fatal::Io(format!("cannot start a thread: {e}")))
}
