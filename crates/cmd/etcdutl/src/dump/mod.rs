//! The `etcd-dump-logs` program, which prints a WAL.
//!
//! Invariant: the program is read-only. It does not repair a torn WAL.

mod logs;
mod prototext;

pub use logs::run as logs;

/// Parsers of untrusted input, exported for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use super::logs::decode_normal_entry;
}

use cli::{Exit, eprint_line};

/// Writes a line to standard error in the format of Go's `log` package.
fn log(text: impl std::fmt::Display) {
    eprint_line(format!("{} {text}", jiff::ZonedDateTime::now().strftime("%Y/%m/%d %H:%M:%S")));
}

/// Logs `text` and returns exit code 1, like Go's `log.Fatal`.
fn fatal(text: impl std::fmt::Display) -> Exit {
    log(text);
    Exit::code(1)
}
