//! `etcdctl`, the command line client for the v3 API, compatible with Go's etcdctl 3.7.5.
//!
//! * `commands` is the command table. Each command's `run` function is in the module for its topic.
//! * `doctor` queries all members and diagnoses problems, and `top` shows their live status. Both
//!   use `web` and `metrics` to read HTTP endpoints.
//! * `ui` serves the web console. It shares `usage`, the merged traffic reports, with `top`.
//! * `clients` merges the members' lists of connections, for its command, the doctor and `ui`.
//! * `backup` has the commands for continuous backups.
//! * `du` shows what fills the database. `history` lists the changes of keys, also for `ui`.
//! * `hints` explains a failure per endpoint and suggests a fix.
//! * `globals` builds the client from flags and environment variables. `output` prints responses in
//!   five formats.
//!
//! Invariant: everything a script can observe (standard output, exit code, the start of an error
//! message) matches Go's etcdctl, except where `docs/reference/compatibility.md` says otherwise.
#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the print macros panic on a closed pipe; print through the cli crate"
)]

mod clients;
mod commands;
mod doctor;
pub mod documents;
mod extensions;
mod limits;
mod output;
mod session;
mod standard;
mod top;
mod ui;
mod usage;

pub use commands::PROGRAM;

/// Runs a command line, given without the program name, and returns the exit code. Prints the error
/// and hints if the command fails.
pub fn run(args: Vec<std::ffi::OsString>) -> u8 {
    // Troubleshooting hints are printed before the error, so that the last line is the `Error:`
    // line that scripts written for Go's etcdctl read.
    cli::run_with(&PROGRAM, args, session::hints::print)
}

/// Parsers of untrusted input, exported for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use crate::session::metrics::Metrics;
    pub use crate::standard::txn::{Lines as TxnLines, read as read_txn, words};
    pub use crate::ui::Action as ConsoleAction;
}
