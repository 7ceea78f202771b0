//! A load generator with the workloads and reports of etcd's `benchmark` tool. It can also compare
//! two servers side by side and measure *floors*: the cost of gRPC and group commit alone, without
//! any etcd logic.
//!
//! ```text
//! commands ──► runner ── load threads: pacer → workloads → conn → wire ──► members
//!     │          └─► samples ─► report
//!     ├─► compare: starts the servers itself, alternating, one at a time; rows, medians, ratios
//!     ├─► kubernetes: the load of a Kubernetes cluster, checked against a model and a pass rule
//!     └─► floors: bare gRPC, bare group commit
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

/// Like `print!`, but terminates the process with SIGPIPE on a closed pipe, and with exit code 1 on
/// any other write error.
macro_rules! out {
    ($($arguments:tt)*) => {
        if cli::print(format!($($arguments)*)).is_err() {
            cli::eprint_line("Error: cannot write to standard output");
            std::process::exit(1);
        }
    };
}

/// Like `println!`, but handles write errors as `out!` does.
macro_rules! outln {
    ($($arguments:tt)*) => { out!("{}\n", format_args!($($arguments)*)) };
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
pub mod floors;
pub mod keys;
pub mod kubernetes;
pub mod number;
pub mod pacer;
pub mod perfdash;
pub mod procs;
pub mod progress;
pub mod report;
pub mod runner;
pub mod samples;
pub mod skim;
pub mod stages;
pub mod wire;
pub mod workloads;
