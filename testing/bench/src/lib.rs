//! A load generator that compares two servers, or sends the load of a Kubernetes cluster.
//!
//! ```text
//! commands ─┬─► compare: starts the servers itself, alternating, one at a time
//!           │      └─► runner: pacer → workloads → conn → wire ──► members
//!           └─► kubernetes: checks a running cluster against a model and a pass rule
//! ```
//! Design rules:
//!
//! * The tool uses less CPU per request than the server (see `wire` and `skim`).
//! * Every response is validated and every error is counted.
//! * In open-loop mode, latency is measured from a request's scheduled send time.
#![cfg_attr(
    not(test),
    deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic on a closed pipe")
)]

/// Like `println!`, but terminates the process with SIGPIPE on a closed pipe, and with exit code 1
/// on any other write error.
macro_rules! outln {
    ($($arguments:tt)*) => {
        if cli::print_line(format!($($arguments)*)).is_err() {
            cli::eprint_line("Error: cannot write to standard output");
            std::process::exit(1);
        }
    };
}

/// Like `eprint!`, but terminates the process with SIGPIPE on a closed pipe.
macro_rules! err {
    ($($arguments:tt)*) => { cli::eprint(format!($($arguments)*)) };
}

/// Like `eprintln!`, but handles write errors as `err!` does.
macro_rules! errln {
    ($($arguments:tt)*) => { cli::eprint_line(format!($($arguments)*)) };
}

pub mod affinity;
pub mod args;
pub mod commands;
pub mod compare;
pub mod conn;
pub mod control;
pub mod keys;
pub mod kubernetes;
pub mod pacer;
pub mod procs;
pub mod runner;
pub mod samples;
pub mod skim;
pub mod stages;
pub mod wire;
pub mod workloads;
