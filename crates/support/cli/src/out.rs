//! Output to stdout and stderr that behaves as in Go: writes never panic, and a closed pipe
//! (`| head`) terminates the process with SIGPIPE.
//!
//! Rust ignores SIGPIPE and returns an error instead, on which `println!` panics. Ignoring that
//! error would let a command print forever with no reader. Sockets are unaffected, and the client
//! handles their errors.

use crate::{Blocking, Exit};
use signal_hook::consts::SIGPIPE;
use signal_hook::low_level::emulate_default_handler;
use std::fmt::Display;
use std::io::{self, BufWriter, ErrorKind, StdoutLock, Write as _};

/// Offset that a shell adds to the signal number to form the exit status of a killed process.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Prints to stdout and flushes.
///
/// # Errors
/// Fails if stdout cannot be written. See [`Out::line`].
pub fn print(text: impl AsRef<[u8]>) -> Result<(), Exit> {
    let mut out = Blocking(io::stdout().lock());
    out.write_all(text.as_ref()).map_err(|e| failed(&e))?;
    out.flush().map_err(|e| failed(&e))
}

/// Prints a line to stdout and flushes.
///
/// # Errors
/// Fails if stdout cannot be written. See [`Out::line`].
pub fn print_line(text: impl Display) -> Result<(), Exit> {
    print(format!("{text}\n"))
}

/// Prints a line to standard error.
pub fn eprint_line(text: impl Display) {
    eprint(format!("{text}\n"));
}

/// Prints to stderr without a trailing newline.
pub fn eprint(text: impl AsRef<[u8]>) {
    match Blocking(io::stderr().lock()).write_all(text.as_ref()) {
        Err(e) if e.kind() == ErrorKind::BrokenPipe => exit_with_sigpipe(),
        // Ignore write errors other than a closed pipe, because there is nowhere to report that
        // stderr failed.
        Ok(()) | Err(_) => {}
    }
}

/// A buffered writer for stdout. It is flushed when full and by [`Out::flush`].
pub struct Out(BufWriter<Blocking<StdoutLock<'static>>>);

impl Out {
    #[allow(clippy::new_without_default, reason = "construction locks stdout")]
    pub fn new() -> Out {
        Out(BufWriter::new(Blocking(io::stdout().lock())))
    }

    /// Writes `text` followed by a newline.
    ///
    /// # Errors
    /// Fails if stdout cannot be written, for example on a full disk. A closed pipe terminates the
    /// process instead.
    pub fn line(&mut self, text: impl AsRef<[u8]>) -> Result<(), Exit> {
        self.text(text)?;
        self.text(b"\n")
    }

    /// Writes `text` without a newline.
    ///
    /// # Errors
    /// As [`Out::line`].
    pub fn text(&mut self, text: impl AsRef<[u8]>) -> Result<(), Exit> {
        self.0.write_all(text.as_ref()).map_err(|e| failed(&e))
    }

    /// Flushes the buffered output.
    ///
    /// # Errors
    /// As [`Out::line`].
    pub fn flush(&mut self) -> Result<(), Exit> {
        self.0.flush().map_err(|e| failed(&e))
    }
}

fn failed(e: &io::Error) -> Exit {
    if e.kind() == ErrorKind::BrokenPipe {
        exit_with_sigpipe();
    }
    Exit::error(format!("write to standard output: {}", gocompat::format_os_error(e)))
}

/// Terminates the process with SIGPIPE, the status that shell pipelines expect.
fn exit_with_sigpipe() -> ! {
    // PID 1, as in a container, cannot be killed by a signal that it has no handler for. It skips
    // raising SIGPIPE and exits with the equivalent status, 141.
    if std::process::id() != 1 {
        // This does not return, because SIGPIPE's default action terminates the process.
        let _ = emulate_default_handler(SIGPIPE);
    }
    std::process::exit(SIGNAL_EXIT_BASE + SIGPIPE)
}
