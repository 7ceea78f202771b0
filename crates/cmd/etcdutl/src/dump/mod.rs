//! etcd's standalone developer tools. `etcd-dump-db` prints the contents of a backend database,
//! `etcd-dump-logs` prints a WAL, and `etcd-dump-metrics` lists a server's metrics.
//!
//! Invariant: the tools are read-only. They wait for a locked database and do not repair a torn
//! WAL.

mod db;
mod logs;
mod metrics;
mod prototext;
mod records;
mod web;

pub use db::PROGRAM as DB;
pub use logs::run as logs;
pub use metrics::run as metrics;

/// Parsers of untrusted input, exported for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use super::logs::decode_normal_entry;
    pub use super::metrics::listing;
    pub use super::records::format_decoded;
}

use cli::{Exit, eprint, eprint_line};
use gocompat::flag::{self, Flag, ParseError, ParsedFlags};
use std::ffi::OsString;

/// Parses `args`, runs `action` and returns the exit code. Prints the usage instead for `-help` or
/// an invalid flag, like Go's `flag.Parse`.
fn run_tool(
    program: &str,
    flags: &'static [Flag],
    args: Vec<OsString>,
    action: fn(&ParsedFlags) -> Result<(), Exit>,
) -> u8 {
    let (message, code) = match flag::parse(flags, args) {
        Ok(parsed) => return cli::finish(action(&parsed)),
        Err(ParseError::Help) => (String::new(), 0),
        Err(ParseError::Invalid(reason)) => (reason + "\n", 2),
    };

    eprint(message + &flag::usage(program, flags));
    code
}

/// Writes a line to standard error in the format of Go's `log` package.
fn log(text: impl std::fmt::Display) {
    eprint_line(format!("{} {text}", jiff::Zoned::now().strftime("%Y/%m/%d %H:%M:%S")));
}

/// Logs `text` and returns exit code 1, like Go's `log.Fatal`.
fn fatal(text: impl std::fmt::Display) -> Exit {
    log(text);
    Exit::code(1)
}
