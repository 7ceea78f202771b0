//! The load tool: etcd's `benchmark` workloads and reports, side-by-side tables of two servers, and the floors they stand on.
//!
//! ```text
//! commands ──► runner ── load threads: pacer → workloads → conn → wire ──► members
//!     │          └─► samples ─► report
//!     ├─► compare: starts the servers itself, alternating, one at a time; rows, medians, ratios
//!     └─► floors: bare HTTP/2, bare gRPC, bare group commit
//! ```
//! Rules: the tool costs less CPU a request than the server (`wire`, `skim`); every answer is checked and every error
//! counted; in an open loop times count from when a request was due.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic on a closed pipe"))]

/// Like `print!`, but a closed pipe ends the process by SIGPIPE, and any other failure with exit code 1.
macro_rules! out {
    ($($arguments:tt)*) => {
        if cobra::print(format!($($arguments)*)).is_err() {
            cobra::tell("Error: cannot write to standard output");
            std::process::exit(1);
        }
    };
}

/// Like `println!`; see `out!`.
macro_rules! outln {
    ($($arguments:tt)*) => { out!("{}\n", format_args!($($arguments)*)) };
}

/// Like `eprint!`, but a closed pipe ends the process by SIGPIPE.
macro_rules! err {
    ($($arguments:tt)*) => { cobra::tell_bare(format!($($arguments)*)) };
}

/// Like `eprintln!`; see `err!`.
macro_rules! errln {
    ($($arguments:tt)*) => { cobra::tell(format!($($arguments)*)) };
}

pub mod affinity;
pub mod commands;
pub mod compare;
pub mod conn;
pub mod control;
pub mod floors;
pub mod given;
pub mod keys;
pub mod number;
pub mod pacer;
pub mod perfdash;
pub mod procs;
pub mod progress;
pub mod prompt;
pub mod report;
pub mod runner;
pub mod samples;
pub mod skim;
pub mod wire;
pub mod workloads;
