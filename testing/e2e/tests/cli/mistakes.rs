//! Tests that the programs accept what is plainly meant, and suggest a correction otherwise.

use crate::tools::{Etcdctl, run_tool, split_args, wait_until};
use oxetcd_e2e::cluster::CLUSTER_TIMEOUT;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, free_port};
use oxetcd_e2e::temp::TempDir;

#[test]
fn mistyped_commands_and_flags_get_a_suggestion() {
    let etcdctl = Etcdctl::new("127.0.0.1:1");
    for (line, suggestion) in [
        ("doctor", "etcdctl check doctor"),
        ("health", "etcdctl endpoint health"),
        ("bakup", "etcdctl backup"),
        ("member remvoe", "etcdctl member remove"),
        ("get k --prefx", "--prefix"),
    ] {
        let output = etcdctl.run(line);
        assert!(output.err.contains(&format!("did you mean {suggestion}?")), "{output:?}");
    }

    let dir = TempDir::new("suggestions");
    for (line, suggestion) in [
        ("--auto-pilot", "--autopilot"),
        ("--datadir=x", "--data-dir"),
        ("--quota=1", "--quota-backend-bytes"),
    ] {
        let output = run_tool(&oxetcd_binary(), dir.path(), &[], &split_args(line), b"");
        assert!(output.err.contains(&format!("did you mean {suggestion}?")), "{output:?}");
    }
}

#[test]
fn lease_ttl_may_be_a_duration() {
    let dir = TempDir::new("ttl");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let etcdctl = Etcdctl::new(&server.client_url());

    for (ttl, seconds) in [("1h", 3600), ("1m0.2s", 61), ("90", 90), ("1d", 86400)] {
        assert!(etcdctl.ok(&format!("lease grant {ttl}")).contains(&format!("TTL({seconds}s)")));
    }
    etcdctl.ok("lock --ttl=1m name true");
}

#[test]
fn member_joins_by_address_and_is_removed_by_name() {
    let dir = TempDir::for_cluster("by-name");
    let first = Launch::new(&oxetcd_binary(), &dir.join("first")).start();
    let etcdctl = Etcdctl::new(&first.client_url());

    let join = format!("--join=127.0.0.1:{}", first.launch().peer_port);
    let joiner = |name: &str, advertised: &str| {
        let name_flag = format!("--name={name}");
        let url_flag = format!("--initial-advertise-peer-urls={advertised}");
        Launch::new(&oxetcd_binary(), &dir.join(name)).with_flags(&[&join, &name_flag, &url_flag])
    };

    // A URL at which the machine does not listen is never registered.
    let mistyped = joiner("typo", &format!("http://127.0.0.1:{}", free_port())).spawn();
    assert!(mistyped.wait_for_log("does not lead to this process", CLUSTER_TIMEOUT));
    assert_eq!(etcdctl.ok("member list").lines().count(), 1);

    // The default URL is replaced with the one that it listens on.
    let second = joiner("db1", "http://localhost:2380").start();
    let _namesake = joiner("default", "http://localhost:2380").start();
    assert!(etcdctl.ok("member list").contains(&second.launch().peer_url()));

    etcdctl.fails("member remove m9", "no member is named");
    etcdctl.fails("member remove default", "several members are named");

    // This name is also a hexadecimal number. A removal needs peers that have been up for 5 s.
    wait_until("the removal", || (etcdctl.run("member remove db1").code == Some(0)).then_some(()));
    assert!(!etcdctl.ok("member list").contains(", db1, "));
}

#[test]
fn snapshot_file_is_not_taken_for_an_empty_backup() {
    let dir = TempDir::new("restore-file");
    let file = dir.join("backup.db");
    std::fs::write(&file, "a snapshot").unwrap();

    for scheme in ["file://", ""] {
        let url = format!("--restore-url={scheme}{}", file.display());
        let launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
        let failure = launch.with_flags(&[&url, "--restore-allow-empty"]).try_start().err();

        let log = failure.expect("the member started with an empty database").log;
        assert!(log.contains("etcdutl snapshot restore"), "{log}");
    }
}

#[test]
fn server_at_a_terminal_says_what_it_is_and_where_it_listens() {
    if std::process::Command::new("script").arg("--version").output().is_err() {
        oxetcd_e2e::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }

    let dir = TempDir::new("banner");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    let on_terminal = r#"exec script -qefc "stty cols 80 rows 24; exec $*" /dev/null >&2"#;
    launch.wrapper = ["sh", "-c", on_terminal, "sh"].map(str::to_owned).to_vec();

    let server = launch.start();
    let clients = format!("Clients: {}", server.client_url());
    for text in ["oxetcd 0.", ") is ready", &clients] {
        assert!(server.wait_for_log(text, CLUSTER_TIMEOUT), "{}", server.log());
    }
    server.stop();
}
