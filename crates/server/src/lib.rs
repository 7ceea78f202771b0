//! The etcd server as a library: configuration, logging, bootstrap, and the runtime that owns
//! threads, queues, sockets and timers.
#![cfg_attr(
    not(test),
    deny(
        clippy::print_stdout,
        clippy::print_stderr,
        reason = "the print macros panic on a closed pipe"
    )
)]

pub mod arch;
pub mod config;
pub mod listen;
pub mod logging;
pub mod runtime;
pub mod signals;
pub mod systemd;
