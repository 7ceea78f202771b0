//! Helpers for tests against real servers.

use oxetcd_client::{Client, Config};
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time after which a test gives up waiting. It allows for a very busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns oxetcd, and Go etcd if it is installed.
pub fn both_servers() -> Vec<PathBuf> {
    [oxetcd_binary()].into_iter().chain(go_etcd("3.7")).collect()
}

/// Starts a single oxetcd member.
pub async fn serve(label: &str) -> (TempDir, Server, Client) {
    serve_with(label, &oxetcd_binary(), &[]).await
}

pub async fn serve_with(label: &str, binary: &Path, flags: &[&str]) -> (TempDir, Server, Client) {
    let dir = TempDir::new(label);
    let server = Launch::new(binary, &dir.join("data")).with_flags(flags).start();

    let config =
        Config { request_timeout: Some(TIMEOUT), ..Config::new([server.client_address()]) };
    let client = Client::connect(config).await.expect("connect to server");
    (dir, server, client)
}

/// Stops the runtime's clock, so that no timer fires however busy the machine is. The clock jumps
/// to the next timer once the result is dropped or [`TIMEOUT`] has passed.
pub fn stop_clock() -> std::sync::mpsc::Sender<()> {
    tokio::time::pause();

    // Tokio does not advance a paused clock while a blocking task runs.
    let (guard, dropped) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || dropped.recv_timeout(TIMEOUT));
    guard
}

/// Waits until `condition` holds.
pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.unwrap_or_else(|_| panic!("waited for {what}"));
}
