//! Black-box test harness. It starts real server processes, sends them requests over the network,
//! and compares the responses with those of Go etcd.
//!
//! * [`script`] contains the request sequences that run against both servers, and [`request`] has
//!   the request builders.
//! * [`history`] generates seeded workloads and a model of the expected store contents.
//! * [`paths`] locates the oxetcd and Go etcd binaries, and [`temp`] manages temporary directories.
//! * [`process`] starts, stops and kills servers and runs command-line tools. [`cluster`] manages
//!   several members.
//! * [`program`] runs an interactive child process, and [`forwarder`] is a TCP proxy that can
//!   simulate an outage.
//! * [`net`] puts members in separate network namespaces. [`recorder`] runs a workload and records
//!   its responses, and [`linear`] checks them for linearizability.
//! * [`relay`] delays a member's peer traffic, and [`cgroup`] limits its CPU time.
//! * [`latency`] measures the latency that well-behaved clients see while another client
//!   misbehaves.
//! * [`wire`] is a raw gRPC client that takes a method path and bytes, so tests control message
//!   order, can send malformed requests, and see exact error texts. [`http`] does the same at the
//!   HTTP level.
//! * [`web`] is an HTTP/1.1 client that behaves like curl.
//! * [`scrape`] parses Prometheus metrics.
//! * [`frames`] builds raw HTTP/2 frames, including ones that no conforming client sends.
//! * [`record`] records a server's responses with IDs and times normalized, and compares two such
//!   transcripts.
//!
//! Invariants: tests need no fixed ports, sleeps or machine-specific paths. Every process that a
//! test starts is killed by PID when the test ends.

/// Reports why a test is skipped. Writes directly to stderr, because the test runner hides the
/// `println!` output of passing tests.
#[macro_export]
macro_rules! skipped {
    ($($why:tt)*) => {{
        use std::io::Write as _;
        let _unseen = writeln!(std::io::stderr(), "SKIPPED: {}", format_args!($($why)*));
    }};
}

/// Marks the calling test as long: it is reported as skipped and returns, unless
/// `OXETCD_LONG_TESTS=1` is set. `.ci/full long-tests` runs all such tests.
#[macro_export]
macro_rules! long_test {
    () => {
        if $crate::paths::env_count("OXETCD_LONG_TESTS", 0) == 0 {
            return $crate::skipped!("long test; set OXETCD_LONG_TESTS=1 to run it");
        }
    };
}

pub mod certs;
pub mod cgroup;
pub mod check;
pub mod cluster;
pub mod fatal;
pub mod forwarder;
pub mod frames;
pub mod history;
pub mod http;
pub mod inject;
pub mod latency;
pub mod linear;
pub mod mount;
pub mod net;
pub mod paths;
pub mod process;
pub mod program;
pub mod record;
pub mod recorder;
pub mod relay;
pub mod request;
pub mod rng;
pub mod scrape;
pub mod script;
pub mod strace;
pub mod temp;
pub mod web;
pub mod wire;
