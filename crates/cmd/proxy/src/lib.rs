//! The `etcd gateway` (TCP) and `etcd grpc-proxy` subcommands.
#![cfg_attr(
    not(test),
    deny(
        clippy::print_stdout,
        clippy::print_stderr,
        reason = "the print macros panic on a closed pipe"
    )
)]

mod addresses;
pub mod commands;
mod discover;
mod gateway;
mod grpc_proxy;

/// Parsers of untrusted input, exported for the fuzz targets.
#[doc(hidden)]
pub mod decoders {
    pub use super::addresses::host_of;
    pub use super::grpc_proxy::proxy_address;
}
