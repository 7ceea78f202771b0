//! Signal handling that matches that of a Go program. Once the member is serving, SIGTERM and
//! SIGINT start a graceful shutdown.

use rustix::process::Signal;
use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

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

/// Starts a graceful shutdown, given the signal's number and Go's name for it.
type Shutdown = Box<dyn Fn(i32, &str) + Send + Sync>;

/// Until this is set, SIGTERM and SIGINT end the process as soon as the log is flushed.
static SHUTDOWN: OnceLock<Shutdown> = OnceLock::new();

/// Installs the process-wide signal handlers. They are never removed. This must be called before
/// any thread is spawned.
///
/// # Errors
/// Fails if the OS rejects a handler or a thread.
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

    // A signal handler cannot flush the log, so it wakes a thread.
    let (mut wakeups, waker) = UnixStream::pair()?;
    let signals = [
        Termination::register(Signal::INT, "interrupt", waker.try_clone()?)?,
        Termination::register(Signal::TERM, "terminated", waker)?,
    ];

    std::thread::Builder::new().name("signals".into()).spawn(move || {
        while wakeups.read_exact(&mut [0]).is_ok() {
            for signal in &signals {
                signal.handle_if_pending();
            }
        }
    })?;
    Ok(())
}

/// Makes SIGINT and SIGTERM call `shutdown` with their number and name, instead of ending the
/// process. Only the first call has an effect.
pub fn on_termination(shutdown: impl Fn(i32, &str) + Send + Sync + 'static) {
    let _ = SHUTDOWN.set(Box::new(shutdown));
}

/// A signal that requests the process to exit.
struct Termination {
    signal: i32,
    name: &'static str,
    /// Whether the process was started with this signal ignored.
    was_ignored: bool,
    is_pending: Arc<AtomicBool>,
}

impl Termination {
    fn register(signal: Signal, name: &'static str, waker: UnixStream) -> io::Result<Termination> {
        let signal = signal.as_raw();
        let was_ignored = platform::is_signal_ignored(signal);
        let is_pending = Arc::new(AtomicBool::new(false));

        // Handlers run in this order, so the flag is set when the thread wakes.
        signal_hook::flag::register(signal, is_pending.clone())?;
        signal_hook::low_level::pipe::register(signal, waker)?;
        Ok(Termination { signal, name, was_ignored, is_pending })
    }

    fn handle_if_pending(&self) {
        if !self.is_pending.swap(false, Ordering::SeqCst) {
            return;
        }

        if let Some(shutdown) = SHUTDOWN.get() {
            shutdown(self.signal, self.name);
        } else if std::process::id() == 1 {
            // The kernel ignores unhandled signals for PID 1, so exit explicitly.
            server::logging::flush();
            signal_hook::low_level::exit(EXIT_QUIT);
        } else if !self.was_ignored {
            server::logging::flush();
            let _ = signal_hook::low_level::emulate_default_handler(self.signal);
        }
    }
}
