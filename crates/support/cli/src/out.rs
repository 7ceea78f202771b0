//! Output to stdout and stderr that behaves as in Go: writes never panic, and a closed pipe
//! (`| head`) terminates the process with SIGPIPE.
//!
//! Rust ignores SIGPIPE and returns an error instead, on which `println!` panics. Ignoring that
//! error would let a command print forever with no reader. Sockets are unaffected, and the client
//! handles their errors.
//!
//! Clients and peers choose keys, names and error messages, which must neither control the terminal
//! nor reorder a line. All output is therefore [escaped](masked), apart from its newlines and tabs.
//! Only a command of Go's tools prints bytes as they are, because scripts read values from it.

use crate::{Blocking, Exit};
use signal_hook::consts::SIGPIPE;
use signal_hook::low_level::emulate_default_handler;
use std::borrow::Cow;
use std::fmt::{Display, Write as _};
use std::io::{self, BufWriter, ErrorKind, StdoutLock, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

/// Offset that a shell adds to the signal number to form the exit status of a killed process.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Whether the process runs a command of Go's tools.
pub(crate) static IS_VERBATIM: AtomicBool = AtomicBool::new(false);

/// Returns `text` with `\uXXXX` for each character that is not printable, including newlines and
/// tabs. In a JSON string, that is the same text.
pub fn masked(text: &str) -> String {
    escape(text, &[])
}

fn escape(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if gocompat::is_printable(c) || kept.contains(&c) {
            escaped.push(c);
            continue;
        }

        for unit in c.encode_utf16(&mut [0; 2]) {
            let _ = write!(escaped, "\\u{unit:04x}");
        }
    }
    escaped
}

/// Returns the bytes to write for `text`.
fn encode(text: &[u8]) -> Cow<'_, [u8]> {
    if IS_VERBATIM.load(Ordering::Relaxed) {
        return text.into();
    }
    escape(&String::from_utf8_lossy(text), &['\n', '\t']).into_bytes().into()
}

/// Prints to stdout and flushes.
///
/// # Errors
/// Fails if stdout cannot be written. See [`Out::line`].
pub fn print(text: impl AsRef<[u8]>) -> Result<(), Exit> {
    let mut out = Blocking(io::stdout().lock());
    out.write_all(&encode(text.as_ref())).map_err(|e| failed(&e))?;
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
    match Blocking(io::stderr().lock()).write_all(&encode(text.as_ref())) {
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

    /// Like [`Out::new`], for a copy of a Go tool that `etcdctl` and `etcdutl` do not include.
    /// Turns off the escapes for the rest of the process.
    pub fn verbatim() -> Out {
        IS_VERBATIM.store(true, Ordering::Relaxed);
        Out::new()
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
        self.0.write_all(&encode(text.as_ref())).map_err(|e| failed(&e))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_has_escapes_that_json_can_read() {
        let text = "\u{9b}\x7f\u{202e}\u{e0001}\x1b\r\t界 é\n";
        let expected = "\\u009b\\u007f\\u202e\\udb40\\udc01\\u001b\\u000d\t界 é\n";

        assert_eq!(encode(text.as_bytes()), expected.as_bytes());
        assert_eq!(encode(b"\x9b"), "\u{fffd}".as_bytes());
        assert_eq!(masked("a\tb\n"), r"a\u0009b\u000a");
    }
}
