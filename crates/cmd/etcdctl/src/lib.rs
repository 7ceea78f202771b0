//! `etcdctl`, the command line client for the v3 API, compatible with Go's etcdctl 3.7.5.
//!
//! A module imports only from those above it in this table, which `xtask tidy` checks.
//!
//! | module | responsibility |
//! |---|---|
//! | `output` | responses in five formats, and text for people |
//! | `session` | the client from flags and environment variables, and hints for its failures |
//! | `standard` | the commands that Go's etcdctl has too |
//! | `model` | the facts about a cluster, gathered from all members |
//! | `findings` | the rules that turn those facts into problems and remedies |
//! | `extensions` | the commands that only oxetcd has |
//! | `ui` | the server of the web console |
//! | `commands` | the command table |
//! | [`documents`] | the manual, generated from that table |
//!
//! Invariant: everything a script can observe (standard output, exit code, the start of an error
//! message) matches Go's etcdctl, except where `docs/reference/compatibility.md` says otherwise.
#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the print macros panic on a closed pipe; print through the cli crate"
)]

mod commands;
pub mod documents;
mod extensions;
mod findings;
mod model;
mod output;
mod session;
mod standard;
mod ui;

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
