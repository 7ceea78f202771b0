//! Spawns the threads of a member.

use super::lifecycle::Lifecycle;
use member::Fatal;
use std::cell::RefCell;
use std::thread::JoinHandle;

thread_local! {
    static LIFECYCLE: RefCell<Lifecycle> = RefCell::default();
}

/// Returns a builder for a thread whose stack is large enough for the most deeply nested request.
pub fn thread(name: String) -> std::thread::Builder {
    std::thread::Builder::new().name(name).stack_size(api::wire::STACK_BYTES)
}

/// Returns the lifecycle of the member that the calling thread belongs to.
pub fn lifecycle() -> Lifecycle {
    LIFECYCLE.with_borrow(Lifecycle::clone)
}

/// Spawns a named thread that belongs to the same member as the calling thread. `work` must return
/// once the member stops, because an embedded member's shutdown waits for it.
///
/// # Errors
/// The thread could not be spawned.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fatal> {
    spawn_in(&lifecycle(), name, work)
}

/// Like [`spawn`], for the member with the given lifecycle. The thread inherits the caller's
/// `tracing` span, which tells the log records of embedded members apart.
pub fn spawn_in<T: Send + 'static>(
    lifecycle: &Lifecycle,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fatal> {
    let guard = lifecycle.add_thread();
    let span = tracing::Span::current();
    let run = move || {
        let guard = guard;
        LIFECYCLE.set(guard.0.clone());
        span.in_scope(work)
    };

    thread(name.into()).spawn(run).map_err(|e| Fatal::Io(format!("cannot start a thread: {e}")))
}
