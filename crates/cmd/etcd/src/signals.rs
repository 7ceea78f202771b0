//! Signal handling that matches that of a Go program. Once the member is serving, SIGTERM and
//! SIGINT start a graceful shutdown.

use rustix::process::Signal;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use tokio::signal::unix::{SignalKind, signal};

/// The Go runtime's exit code on SIGQUIT, and when another fatal signal fails to terminate the
/// process.
const EXIT_QUIT: i32 = 2;
/// Signals that terminate a process by default, but that the Go runtime ignores.
const IGNORED: [Signal; 8] = [
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    Signal::XCPU,
    Signal::XFSZ,
];

/// Whether SIGTERM and SIGINT end the process immediately. True until [`termination`] is called.
static EXIT_ON_SIGNAL: LazyLock<Arc<AtomicBool>> =
    LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Installs the process-wide signal handlers. They are never removed. This must be called before
/// any thread is spawned.
///
/// # Errors
/// Fails if the OS rejects a handler.
pub fn install() -> io::Result<()> {
    platform::with_signals_blocked(register_handlers)
}

fn register_handlers() -> io::Result<()> {
    for signal in IGNORED.into_iter().map(Signal::as_raw).chain(platform::extra_signals()) {
        // Ignore the signal by installing a handler that only sets a flag that is never read.
        match signal_hook::flag::register(signal, Arc::new(AtomicBool::new(false))) {
            Ok(_) => {}
            // valgrind and qemu reserve some real-time signals. Go's runtime ignores this error
            // too.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {}
            Err(e) => return Err(e),
        }
    }

    signal_hook::flag::register_conditional_shutdown(
        Signal::QUIT.as_raw(),
        EXIT_QUIT,
        Arc::new(AtomicBool::new(true)),
    )?;

    // Register these now, because a first registration in `termination` could lose a signal.
    for signal in [Signal::TERM, Signal::INT].map(Signal::as_raw) {
        let should_exit = EXIT_ON_SIGNAL.clone();

        // The kernel ignores unhandled signals for PID 1, so exit explicitly.
        if std::process::id() == 1 {
            signal_hook::flag::register_conditional_shutdown(signal, EXIT_QUIT, should_exit)?;
        } else if !platform::is_signal_ignored(signal) {
            signal_hook::flag::register_conditional_default(signal, should_exit)?;
        }
    }

    Ok(())
}

/// Makes SIGINT and SIGTERM complete the returned future, with their number, instead of ending the
/// process. Must be called inside a tokio runtime.
pub fn termination() -> io::Result<impl Future<Output = i32>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    EXIT_ON_SIGNAL.store(false, Ordering::Release);

    Ok(async move {
        let (received, name) = tokio::select! {
            _ = interrupt.recv() => (Signal::INT, "interrupt"),
            _ = terminate.recv() => (Signal::TERM, "terminated"),
        };
        tracing::info!(signal = name, "received signal; shutting down");
        received.as_raw()
    })
}
