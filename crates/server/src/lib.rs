#![doc = include_str!("../README.md")]
#![cfg_attr(
    not(test),
    deny(
        clippy::print_stdout,
        clippy::print_stderr,
        reason = "the print macros panic on a closed pipe"
    )
)]

mod embed;

pub use embed::{Builder, Error, Server};

// These modules are shared with the `etcd` program and are not a stable API.
#[doc(hidden)]
pub mod arch;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod listen;
#[doc(hidden)]
pub mod logging;
#[doc(hidden)]
pub mod runtime;
#[doc(hidden)]
pub mod systemd;

/// Runs an example from the documentation of `oxetcd-client` against a temporary server.
#[doc(hidden)]
pub fn doctest(
    example: impl AsyncFnOnce(client::Client) -> Result<(), Box<dyn std::error::Error>>,
) {
    let runtime = runtime::net::single_threaded().expect("failed to start a runtime");
    runtime.block_on(async {
        let server = Server::temporary().await.expect("failed to start a server");

        let timeout = std::time::Duration::from_secs(120);
        let finished = tokio::time::timeout(timeout, example(server.client()));
        finished.await.expect("the example timed out").expect("the example failed");
    });
}
