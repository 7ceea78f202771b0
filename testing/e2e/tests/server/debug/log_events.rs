//! Runs common administrative operations and checks that oxetcd logs them as Go etcd does: with the
//! same message, the same level, and at least the same fields.
//!
//! `testing/e2e/testdata/log_events.txt` lists the expected lines. The operations also run against
//! Go etcd to validate that list.

use crate::tools::{our_etcdctl, run_tool, split_args};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary, read_source};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::{net, web};
use serde_json::{Map, Value};
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const FLAGS: &[&str] = &[
    "--snapshot-count=10",
    "--snapshot-catchup-entries=5",
    "--quota-backend-bytes=1000000",
    "--strict-reconfig-check=false",
    "--bcrypt-cost=4",
    "--corrupt-check-time=1s",
    "--compact-hash-check-time=1s",
    "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
];

/// An expected log event from `log_events.txt`.
struct Event {
    level: String,
    /// The expected message, in which `*` matches any text.
    message: String,
    fields: Vec<String>,
    /// Whether Go etcd 3.7 also logs this event during the test. Rows that start with `+` are
    /// expected only from oxetcd.
    in_go: bool,
}

impl Event {
    fn parse(row: &str) -> Event {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [level, message, fields] = cells[..] else { panic!("not three cells: {row}") };
        Event {
            level: level.trim_start_matches('+').to_owned(),
            message: message.to_owned(),
            fields: fields.split_whitespace().map(str::to_owned).collect(),
            in_go: !level.starts_with('+'),
        }
    }

    fn matches(&self, line: &Map<String, Value>) -> bool {
        let message = line["msg"].as_str().unwrap_or_default();
        let is_message = match self.message.contains('*') {
            true => self.message.split('*').all(|part| message.contains(part)),
            false => message == self.message,
        };
        is_message
            && line["level"] == self.level.as_str()
            && self.fields.iter().all(|field| line.contains_key(field))
    }
}

fn wait_for(cluster: &TestCluster, n: usize, text: &str) {
    assert!(cluster.server(n).wait_for_log(text, TIMEOUT), "no {text:?} in\n{}", cluster.logs());
}

/// Stops a member and returns its whole log.
fn stop(cluster: &mut TestCluster, n: usize) -> String {
    let mut server = cluster.take_server(n);
    server.signal(rustix::process::Signal::TERM);
    server.wait_for_exit();
    assert!(server.wait_for_log("closed etcd server", TIMEOUT), "{}", server.log());
    server.log()
}

/// Starts a cluster of `program` and performs common administrative operations: auth changes,
/// maintenance, membership changes and a downgrade. Returns the logs of all members.
async fn session(program: &Path) -> String {
    let dir = TempDir::for_cluster("log-events");
    let mut cluster = TestCluster::bootstrap(&[program.to_owned()], dir.path(), FLAGS);
    let endpoint = cluster.url(0);
    let run = |line: &str, input: &[u8], code: i32| {
        let arguments =
            split_args(&format!("--endpoints={endpoint} --command-timeout=100s {line}"));
        let output = run_tool(&our_etcdctl(), dir.path(), &[], &arguments, input);
        assert_eq!(output.code, Some(code), "{line}: {output:?}");
    };
    wait_for(&cluster, 0, "updated storage version");

    for (line, code) in [
        ("user add root:root", 0),
        ("user add alice:a", 0),
        ("user grant-role root root", 0),
        ("user grant-role root root", 0),
        ("role add reader", 0),
        ("role grant-permission reader read a", 0),
        ("role revoke-permission reader a", 0),
        ("user grant-role alice reader", 0),
        ("user revoke-role alice reader", 0),
        ("role delete reader", 0),
        ("user delete alice", 0),
        ("auth enable", 0),
        ("--user=root:wrong get a", 2),
        ("--user=root:root user delete root", 1),
        ("--user=root:root user revoke-role root root", 1),
        ("--user=root:root auth disable", 0),
    ] {
        run(line, b"", code);
    }
    run("user passwd root --interactive=false", b"new\n", 0);

    run("put large", &vec![b'v'; 1_200_000], 1);
    assert_eq!(
        web::send(&cluster.server(0).client_address(), "GET", "/health", &[], "").status,
        503
    );
    run("alarm disarm", b"", 0);

    // Write enough entries to compact the raft log, so that the member added below needs a database
    // snapshot.
    for _ in 0..30 {
        cluster.put_with_retry(0, "key").await;
    }
    run("compaction 20 --physical", b"", 0);
    run("defrag", b"", 0);
    run("snapshot save backup.db", b"", 0);
    wait_for(&cluster, 0, "saved snapshot to disk");

    let second =
        cluster.join_as(0, Launch::new(program, &dir.join("m2")).with_flags(FLAGS), true).await;
    cluster.promote(second, 0).await;
    cluster.cycle_peer_urls(second, 0).await;
    cluster.ensure_leader(second).await;
    cluster.assert_consistent().await;
    let mut logs = stop(&mut cluster, 0);
    wait_for(&cluster, second, "peer became inactive");
    cluster.start(0);
    cluster.ensure_leader(0).await;
    wait_for(&cluster, 0, "finished peer corruption check");
    wait_for(&cluster, 0, "finished compaction hash check");
    logs += &cluster.remove(second, 0).await;

    run("downgrade enable 3.6", b"", 0);
    wait_for(&cluster, 0, "The server is ready to downgrade");
    logs + &stop(&mut cluster, 0)
}

/// Runs the administrative operations of `session` against `program`, and asserts that it logs
/// every event in `log_events.txt`. Returns the parsed log lines.
fn check(program: &Path, is_go: bool) -> Vec<Map<String, Value>> {
    let logs = net::run(None, session(program));
    let lines: Vec<Map<String, Value>> =
        logs.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let list = read_source("testing/e2e/testdata/log_events.txt");
    let rows = list.lines().filter(|row| !row.is_empty() && !row.starts_with('#'));
    let is_missing = |row: &&str| {
        let event = Event::parse(row);
        (event.in_go || !is_go) && !lines.iter().any(|line| event.matches(line))
    };
    let missing: Vec<&str> = rows.filter(is_missing).collect();
    assert!(missing.is_empty(), "not logged:\n{}\n\nin:\n{logs}", missing.join("\n"));
    lines
}

#[test]
fn operator_events_are_logged_as_in_go() {
    oxetcd_e2e::long_test!();
    for line in check(&oxetcd_binary(), false) {
        assert!(!line.keys().any(|field| field.contains('_')), "field names use hyphens: {line:?}");
    }
}

#[test]
fn go_logs_the_listed_events() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    check(&reference.program("3.7", "etcd"), true);
}
