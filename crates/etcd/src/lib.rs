//! The server program: configuration, logging, and the driver that owns threads, queues, sockets and timers.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic on a closed pipe"))]

mod addresses;
pub mod arch;
pub mod commands;
pub mod config;
mod discover;
pub mod driver;
mod gateway;
mod listen;
pub mod logging;
mod proxy;
pub mod signals;
mod systemd;

/// Parsers of untrusted input, exported for the fuzz targets.
#[doc(hidden)]
pub mod decoders {
    pub use super::addresses::host_of;
    pub use super::proxy::proxy_address;
}
