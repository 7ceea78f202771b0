//! Tests that etcdctl exits with 0 only if it has done what it was asked to do.

use crate::tools::our_etcdctl;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{self, Launch, Server, text};
use oxetcd_e2e::temp::TempDir;
use std::process::Command;

fn etcdctl(server: &Server, args: &[&str]) -> Command {
    let mut command = Command::new(our_etcdctl());
    command.args(["--endpoints", &server.client_url()]).args(args);
    command
}

#[test]
fn keep_alive_of_a_dead_lease_fails() {
    let dir = TempDir::new("dead-lease");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();

    let output = process::run(&mut etcdctl(&server, &["lease", "keep-alive", "1234"]));

    assert_eq!(output.status.code(), Some(2));
    assert_eq!(text(&output.stdout), "lease 0000000000001234 expired or revoked.\n");
}
