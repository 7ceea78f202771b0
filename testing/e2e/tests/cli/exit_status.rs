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
fn unknown_subcommand_of_an_added_command_fails() {
    let output = process::run(Command::new(our_etcdctl()).args(["backup", "upload", "file:///a"]));

    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains(r#"unknown command "upload" for "etcdctl backup""#));
}

#[test]
fn keep_alive_of_a_dead_lease_fails() {
    let dir = TempDir::new("dead-lease");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();

    let output = process::run(&mut etcdctl(&server, &["lease", "keep-alive", "1234"]));

    assert_eq!(output.status.code(), Some(2));
    assert_eq!(text(&output.stdout), "lease 0000000000001234 expired or revoked.\n");
}

#[test]
fn snapshot_is_written_to_a_pipe_instead_of_replacing_it() {
    let dir = TempDir::new("snapshot-pipe");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let is_snapshot = |bytes: &[u8]| bytes.len() > 4096 && bytes.len() % 512 == 32;

    // Use a link of our own, so that a regression cannot replace `/dev/stdout`.
    let stdout = dir.join("stdout");
    std::os::unix::fs::symlink("/dev/stdout", &stdout).unwrap();
    let output = process::run(etcdctl(&server, &["snapshot", "save"]).arg(&stdout));
    assert!(output.status.success() && is_snapshot(&output.stdout), "{}", text(&output.stderr));

    let fifo = dir.join("fifo");
    assert!(process::run(Command::new("mkfifo").arg(&fifo)).status.success());
    let mut save = etcdctl(&server, &["snapshot", "save"]);
    save.arg(&fifo);
    let reader = std::thread::spawn(move || std::fs::read(fifo).unwrap());

    assert!(process::run(&mut save).status.success());
    assert!(!dir.join("fifo").is_file());
    assert!(is_snapshot(&reader.join().unwrap()));
}
