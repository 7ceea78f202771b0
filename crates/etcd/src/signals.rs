//! Signals as a Go program takes them; those that stop a member are the driver's, as soon as it serves.

use rustix::process::Signal;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

/// How Go's runtime ends on SIGQUIT, and where it could not end by another signal.
const QUIT: i32 = 2;
/// What kills a process by default but not a Go program: its runtime takes these and does nothing.
const UNHEEDED: [Signal; 9] = [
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
/// … and these. The three below them are the C library's.
const REAL_TIME: std::ops::RangeInclusive<i32> = 35..=LAST;
/// The highest real-time signal. valgrind and qemu reserve it, so a failure to handle it is ignored, as in Go's
/// runtime (`sysSigaction`).
const LAST: i32 = 64;

/// Whether SIGTERM and SIGINT are for nobody else yet.
static UNATTENDED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Sets the handlers of the whole process, for its whole life.
///
/// # Errors
/// The kernel's.
pub fn take() -> io::Result<()> {
    for signal in UNHEEDED.into_iter().map(Signal::as_raw).chain(REAL_TIME) {
        // A handler that sets what nobody reads.
        match signal_hook::flag::register(signal, Arc::new(AtomicBool::new(false))) {
            Err(e) if signal == LAST && e.kind() == io::ErrorKind::InvalidInput => {}
            outcome => outcome.map(drop)?,
        }
    }
    signal_hook::flag::register_conditional_shutdown(Signal::QUIT.as_raw(), QUIT, Arc::new(AtomicBool::new(true)))?;
    // A container's first process gets no signal that it has no handler for: it could only be killed.
    if std::process::id() == 1 {
        for signal in [Signal::TERM, Signal::INT] {
            signal_hook::flag::register_conditional_shutdown(signal.as_raw(), QUIT, UNATTENDED.clone())?;
        }
    }
    Ok(())
}

/// From now on somebody else ends the process when it is told to.
pub fn attend() {
    UNATTENDED.store(false, Ordering::Release);
}
