//! Signal handling that matches that of a Go program. Once the member is serving, this crate's
//! `runtime` module handles SIGTERM and SIGINT with a graceful shutdown.

use rustix::process::Signal;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

/// The Go runtime's exit code on SIGQUIT, and when another fatal signal fails to terminate the
/// process.
const EXIT_QUIT: i32 = 2;
/// Signals that terminate a process by default, but that the Go runtime ignores.
const IGNORED: [Signal; 9] = [
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    Signal::POWER,
    Signal::XCPU,
    Signal::XFSZ,
];
/// Real-time signals, which the Go runtime also ignores. The C library reserves 32 to 34.
const REAL_TIME: std::ops::RangeInclusive<i32> = 35..=LAST;
/// The highest real-time signal. valgrind and qemu reserve it, so a failure to handle it is
/// ignored, as in Go's runtime (`sysSigaction`).
const LAST: i32 = 64;

/// Whether SIGTERM and SIGINT make a process that runs as PID 1 exit immediately. True until
/// `enable_graceful_shutdown` is called.
static EXIT_ON_SIGNAL: LazyLock<Arc<AtomicBool>> =
    LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Installs the process-wide signal handlers. They are never removed.
///
/// # Errors
/// Fails if the OS rejects a handler.
pub fn install() -> io::Result<()> {
    for signal in IGNORED.into_iter().map(Signal::as_raw).chain(REAL_TIME) {
        // Ignore the signal by installing a handler that only sets a flag that is never read.
        match signal_hook::flag::register(signal, Arc::new(AtomicBool::new(false))) {
            Err(e) if signal == LAST && e.kind() == io::ErrorKind::InvalidInput => {}
            outcome => outcome.map(drop)?,
        }
    }
    signal_hook::flag::register_conditional_shutdown(
        Signal::QUIT.as_raw(),
        EXIT_QUIT,
        Arc::new(AtomicBool::new(true)),
    )?;
    // PID 1 receives only signals that it handles. Without these handlers, only SIGKILL could stop
    // the container.
    if std::process::id() == 1 {
        for signal in [Signal::TERM, Signal::INT] {
            signal_hook::flag::register_conditional_shutdown(
                signal.as_raw(),
                EXIT_QUIT,
                EXIT_ON_SIGNAL.clone(),
            )?;
        }
    }
    Ok(())
}

/// Disables the immediate exit on SIGTERM and SIGINT, so that the caller can shut down gracefully.
pub fn enable_graceful_shutdown() {
    EXIT_ON_SIGNAL.store(false, Ordering::Release);
}
