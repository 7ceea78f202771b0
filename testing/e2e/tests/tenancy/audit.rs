//! Tests `--audit-log-path`.

use super::{SPIFFE_ID, as_user, billing, enable_auth, metric, start_with_tls};
use crate::tools::{Etcdctl, wait_until};
use api::pb::{etcdserverpb as pb, v3lockpb as lock};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::mount::SmallDisk;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::recorder::{Recorder, WorkloadConfig};
use oxetcd_e2e::request::Op as _;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, web};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Adds the flag for the log `name` in the directory `logs`.
fn audited(launch: Launch, dir: &TempDir, name: &str) -> Launch {
    std::fs::create_dir_all(dir.join("logs")).unwrap();
    let flag = format!("--audit-log-path={}", dir.join("logs").join(name).display());
    launch.with_flags(&[&flag, "--bcrypt-cost=4"])
}

fn launch(dir: &TempDir) -> Launch {
    audited(Launch::new(&oxetcd_binary(), &dir.join("data")), dir, "audit.log")
}

fn start(dir: &TempDir, flags: &[&str]) -> (Server, Etcdctl) {
    let server = launch(dir).with_flags(flags).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    (server, etcdctl)
}

fn parse(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap();
    text.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Returns the lines of all files in the directory `logs`. Their members must have stopped.
fn all_lines(dir: &TempDir) -> Vec<Value> {
    let files = std::fs::read_dir(dir.join("logs")).unwrap();
    files.flat_map(|file| parse(&file.unwrap().path())).collect()
}

/// Returns the lines that have all fields of `pattern`.
fn matching<'a>(lines: &'a [Value], pattern: &Value) -> Vec<&'a Value> {
    let fields = pattern.as_object().unwrap();
    lines.iter().filter(|line| fields.iter().all(|(name, value)| line[name] == *value)).collect()
}

#[track_caller]
fn assert_logged(lines: &[Value], pattern: Value) {
    assert!(!matching(lines, &pattern).is_empty(), "no {pattern} in {:#}", json!(lines));
}

#[test]
fn log_names_who_did_what_but_holds_no_secret() {
    let dir = TempDir::new("audit");
    let (server, etcdctl) = start(&dir, &[]);
    enable_auth(&etcdctl);
    let alice = as_user(&etcdctl, "alice");
    let root = as_user(&etcdctl, "root");

    alice.ok("put /t/alice/k secret-value");
    alice.ok("get /t/alice/k");
    alice.fails("get /t/bob/k", "permission denied");
    alice.fails("watch /t/bob/k", "permission denied");
    alice.fails(&format!("snapshot save {}", dir.join("a.db").display()), "permission denied");
    root.ok(&format!("snapshot save {}", dir.join("b.db").display()));
    root.ok("member add m2 --learner --peer-urls=http://u:secret-url@127.0.0.1:1");
    etcdctl.fails("--user=bob:secret-wrong get a", "authentication failed");
    etcdctl.fails("--auth-jwt-token=secret-token put a b", "invalid auth token");
    server.stop();

    let lines = all_lines(&dir);
    let keys = json!([{"op": "put", "key": "/t/alice/k"}]);
    for pattern in [
        json!({"user": "alice", "method": "Put", "keys": keys, "result": "ok", "revision": 2}),
        json!({"user": "alice", "method": "Range", "result": "denied"}),
        json!({"user": "alice", "method": "Watch", "result": "denied"}),
        json!({"user": "alice", "method": "Snapshot", "result": "denied"}),
        json!({"user": "root", "method": "Snapshot", "result": "ok"}),
        json!({"user": "root", "method": "MemberAdd", "peer_urls": ["http://127.0.0.1:1"]}),
        json!({"method": "Authenticate", "target_user": "bob", "result": "denied"}),
        json!({"method": "Put", "user": null, "result": "denied"}),
        json!({"method": "UserGrantRole", "target_user": "bob", "role": "bob"}),
        json!({"method": "AuthEnable", "result": "ok"}),
        json!({"event": "stopped"}),
    ] {
        assert_logged(&lines, pattern);
    }

    assert!(matching(&lines, &json!({"method": "Range", "result": "ok"})).is_empty());
    assert!(!json!(lines).to_string().contains("secret"));
}

#[test]
fn slow_request_has_its_user_in_the_log_and_its_duration_in_the_audit_log() {
    let dir = TempDir::new("audit-slow");
    let (server, etcdctl) = start(&dir, &["--warning-unary-request-duration=1ns"]);
    enable_auth(&etcdctl);
    as_user(&etcdctl, "alice").ok("put /t/alice/k v");

    let is_put = |line: &&str| line.contains("request stats") && line.contains("KV/Put");
    let line = wait_until("the line", || server.log().lines().find(is_put).map(str::to_owned));
    assert!(line.contains(r#""user":"alice""#), "{line}");
    server.stop();

    let lines = all_lines(&dir);
    let puts = matching(&lines, &json!({"method": "Put"}));
    assert!(puts[0]["duration_us"].as_u64().is_some_and(|us| us > 0), "{puts:?}");
}

#[test]
fn slow_request_has_its_user_although_its_token_has_since_become_invalid() {
    let dir = TempDir::new("audit-stale-token");
    let (server, etcdctl) = start(&dir, &["--warning-unary-request-duration=1ns"]);
    enable_auth(&etcdctl);

    // This call ends the token with which it was made, as an expiry during a slow call does.
    as_user(&etcdctl, "root").ok("auth disable");

    let is_call = |line: &&str| line.contains("request stats") && line.contains("AuthDisable");
    let line = wait_until("the line", || server.log().lines().find(is_call).map(str::to_owned));
    assert!(line.contains(r#""user":"root""#), "{line}");
}

#[test]
fn log_has_the_names_of_the_client_certificate() {
    let dir = TempDir::new("audit-tls");
    let (server, etcdctl) = start_with_tls(launch(&dir), dir.path(), &billing());
    etcdctl.ok("put a b");
    server.stop();

    let names = json!({"method": "Put", "certificate": "billing", "certificate_uris": [SPIFFE_ID]});
    assert_logged(&all_lines(&dir), names);
}

#[test]
fn filters_select_reads_and_writes_but_hide_no_denial() {
    let dir = TempDir::new("audit-filter");
    let flags = [
        "--audit-log-reads",
        "--audit-log-prefixes=/t/",
        "--audit-log-exclude-prefixes=/t/noise/",
        "--audit-log-users=alice,bob,root",
        "--audit-log-exclude-users=bob",
    ];
    let (server, etcdctl) = start(&dir, &flags);
    etcdctl.ok("put /t/anonymous v");
    enable_auth(&etcdctl);

    as_user(&etcdctl, "alice").ok("get /t/alice/read");
    as_user(&etcdctl, "root").ok("put /elsewhere v");
    as_user(&etcdctl, "root").ok("put /t/noise/k v");
    as_user(&etcdctl, "root").ok("del / --prefix");
    as_user(&etcdctl, "bob").ok("put /t/bob/excluded v");
    as_user(&etcdctl, "bob").fails("put /denied v", "permission denied");
    server.stop();

    let lines = all_lines(&dir);
    let accesses = lines.iter().filter(|line| line["keys"].is_array() && line["role"].is_null());
    let keys: Vec<&Value> = accesses.map(|line| &line["keys"][0]["key"]).collect();
    assert_eq!(keys, ["/t/alice/read", "/", "/denied"]);
}

#[tokio::test]
async fn flood_of_denials_is_summarized() {
    let dir = TempDir::new("audit-flood");
    let (server, etcdctl) = start(&dir, &[]);
    enable_auth(&etcdctl);

    let wire = Wire::connect(&server.client_url()).await;
    let put = request::put(&"k".repeat(1500), "");
    for _ in 0..100 {
        wire.unary::<_, pb::PutResponse>(request::PUT, &put).await.expect_err("auth is enabled");
    }
    server.stop();

    let lines = all_lines(&dir);
    let logged = matching(&lines, &json!({"method": "Put", "result": "denied"})).len();
    let summaries = matching(&lines, &json!({"event": "rejected"}));
    let omitted: u64 = summaries.iter().filter_map(|line| line["requests"].as_u64()).sum();
    assert!(omitted > 0);
    assert_eq!(logged as u64 + omitted, 100);
}

/// Asserts that each revision up to `last` has a line, and leads to the address of a client.
fn assert_accounted_for(lines: &[Value], last: i64) {
    let requests = lines.iter().filter(|line| line["address"].is_string());
    let ids: BTreeSet<&str> = requests.filter_map(|line| line["id"].as_str()).collect();

    let mut missing: BTreeSet<i64> = (2..=last).collect();
    for line in matching(lines, &json!({"changed": true})) {
        if ids.contains(line["id"].as_str().unwrap()) {
            missing.remove(&line["revision"].as_i64().unwrap());
        }
    }
    assert!(missing.is_empty(), "of {last} revisions, these have no line: {missing:?}");
}

fn audited_cluster(dir: &TempDir) -> TestCluster {
    TestCluster::bootstrap_with(&vec![oxetcd_binary(); 3], dir.path(), |n, launch| {
        // A restarted member then needs a database snapshot, and skips its own last entries.
        let launch = launch.with_flags(&["--snapshot-count=20", "--snapshot-catchup-entries=5"]);
        audited(launch, dir, &format!("m{n}.log"))
    })
}

/// Causes revisions through the JSON gateway, the Lock service and the revocation of a lease.
async fn write_indirectly(cluster: &TestCluster, n: usize) {
    web::post(&cluster.server(n).client_address(), "/v3/kv/put", r#"{"key": "Z2F0ZXdheQ=="}"#);

    let wire = cluster.retrying(n);
    let granted: pb::LeaseGrantResponse =
        wire.unary(request::GRANT, &request::grant(0, 3600)).await.unwrap();

    let request =
        lock::LockRequest { name: format!("lock{}", granted.id).into(), lease: granted.id };
    let lock = || wire.unary::<_, lock::LockResponse>("/v3lockpb.Lock/Lock", &request);
    if let Ok(locked) = lock().await {
        let unlock = lock::UnlockRequest { key: locked.key };
        let _ = wire.unary::<_, lock::UnlockResponse>("/v3lockpb.Lock/Unlock", &unlock).await;
    }

    let _ = lock().await;
    let revoke = pb::LeaseRevokeRequest { id: granted.id };
    let _ = wire.unary::<_, pb::LeaseRevokeResponse>(request::REVOKE, &revoke).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_account_for_every_revision_across_leader_changes_and_restarts() {
    let dir = TempDir::for_cluster("audit-cluster");
    let mut cluster = audited_cluster(&dir);
    let load = Recorder::start(WorkloadConfig::default(), cluster.urls());

    for n in 0..3 {
        cluster.ensure_leader(n.min(1)).await;
        write_indirectly(&cluster, n).await;

        cluster.stop(n);
        load.wait_for_writes(100, TIMEOUT).await.unwrap();
        cluster.start(n);
    }
    load.finish().await;

    let last = cluster.put_with_retry(0, "last").await;
    cluster.assert_consistent_at(last).await;
    for n in 0..3 {
        cluster.stop(n);
    }

    let lines = all_lines(&dir);
    assert_accounted_for(&lines, last);
    for method in ["Lock", "Unlock", "LeaseRevoke"] {
        assert_logged(&lines, json!({"method": method, "changed": true}));
    }
    assert_logged(&lines, json!({"keys": [{"op": "put", "key": "gateway"}], "changed": true}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_commits_after_its_member_has_stopped_is_logged_by_a_peer() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("audit-late");
    let mut cluster = audited_cluster(&dir);
    cluster.ensure_leader(0).await;
    let before = cluster.put_with_retry(0, "first").await;
    cluster.assert_consistent_at(before).await;

    // The entry waits in the sockets of the paused followers.
    for n in 1..3 {
        cluster.server(n).pause();
    }
    let wire = Wire::lazy(&cluster.url(0), Duration::from_millis(500));
    let put = request::put("late", "v");
    wire.unary::<_, pb::PutResponse>(request::PUT, &put).await.expect_err("there is no quorum");
    cluster.stop(0);

    for n in 1..3 {
        cluster.server(n).signal(Signal::CONT);
    }
    let last = cluster.put_with_retry(1, "last").await;
    println!("the late write was applied: {}", last > before + 1);
    for n in 1..3 {
        cluster.stop(n);
    }

    assert_accounted_for(&all_lines(&dir), last);
}

/// Sends `count` transactions with 48 kB of keys each.
async fn put_long_keys(server: &Server, count: usize) {
    let wire = Wire::connect(&server.client_url()).await;
    let puts = (0..12).map(|n| request::put(&format!("{n:04000}"), "").op());
    let txn = request::txn(vec![], puts.collect(), vec![]);

    for _ in 0..count {
        wire.unary::<_, pb::TxnResponse>(request::TXN, &txn).await.unwrap();
    }
}

#[tokio::test]
async fn rotation_loses_no_line_and_follows_a_moved_file() {
    let dir = TempDir::new("audit-rotation");
    let (server, etcdctl) = start(&dir, &["--audit-log-max-size=1MB"]);

    std::fs::rename(dir.join("logs/audit.log"), dir.join("logs/moved")).unwrap();
    put_long_keys(&server, 70).await;
    etcdctl.ok("put last v");
    server.stop();

    assert_accounted_for(&all_lines(&dir), 72);
    for file in std::fs::read_dir(dir.join("logs")).unwrap() {
        assert!(file.unwrap().metadata().unwrap().len() <= 1_000_000);
    }
}

#[tokio::test]
async fn only_the_newest_rotated_logs_are_kept() {
    let dir = TempDir::new("audit-backups");
    let (server, _) = start(&dir, &["--audit-log-max-size=1MB", "--audit-log-max-backups=1"]);
    put_long_keys(&server, 70).await;

    let read_current = || std::fs::read_to_string(dir.join("logs/audit.log")).ok();
    wait_until("the last line", || read_current()?.find("\"revision\":71"));
    let count_files = || std::fs::read_dir(dir.join("logs")).unwrap().count();
    wait_until("the cleanup", || (count_files() == 2).then_some(()));
}

#[test]
fn flags_that_would_lose_lines_or_damage_data_are_refused() {
    let dir = TempDir::new("audit-flags");
    let database = format!("--audit-log-path={}", dir.join("data/member/snap/db").display());

    for (flag, message) in [
        (database.as_str(), "which the member uses"),
        ("--audit-log-path=/nonexistent/audit.log", "cannot open --audit-log-path"),
        ("--audit-log-max-size=100", "at least 1MB"),
        ("--audit-log-exclude-prefixes=/a/,", "an empty item"),
        ("--audit-log-on-stall=ignore", "must be block or drop"),
    ] {
        let failure = launch(&dir).with_flags(&[flag]).try_start().expect_err(flag);
        assert!(failure.log.contains(message), "{failure}");
    }
}

/// Fills the disk of the log, and makes the member notice in the middle of a line.
async fn stall(server: &Server, disk: &SmallDisk) {
    disk.fill();
    put_long_keys(server, 1).await;
    wait_until("a failure", || metric(server, "oxetcd_audit_failures_total").filter(|n| *n > 0.0));
}

#[tokio::test]
async fn full_disk_blocks_writes_until_their_lines_fit() {
    let dir = TempDir::new("audit-block");
    let Some(disk) = SmallDisk::mount(&dir.join("logs"), 16 << 20) else { return };
    let (server, etcdctl) = start(&dir, &[]);
    stall(&server, &disk).await;

    etcdctl.fails("put blocked v", "the audit log cannot be written");
    assert_eq!(etcdctl.ok("get blocked"), "");
    etcdctl.wait_for_finding("CRITICAL audit");

    let status = |path: &str| web::send(&server.client_address(), "GET", path, &[], "").status;
    assert_eq!(status("/readyz"), 503);
    assert_eq!(status("/readyz?exclude=audit_log"), 200);
    assert_eq!(status("/livez"), 200);

    disk.clear();
    wait_until("the recovery", || metric(&server, "oxetcd_audit_stalled").filter(|n| *n == 0.0));
    wait_until("readiness", || (status("/readyz") == 200).then_some(()));
    etcdctl.ok("put resumed v");
    server.stop();
    assert_accounted_for(&parse(&dir.join("logs/audit.log")), 3);
}

#[tokio::test]
async fn dropped_lines_are_counted_in_the_log() {
    let dir = TempDir::new("audit-drop");
    let Some(disk) = SmallDisk::mount(&dir.join("logs"), 16 << 20) else { return };
    let (server, _) = start(&dir, &["--audit-log-on-stall=drop", "--memory-limit=256MiB"]);
    stall(&server, &disk).await;

    put_long_keys(&server, 119).await;
    disk.clear();
    server.stop();

    let lines = parse(&dir.join("logs/audit.log"));
    let written = matching(&lines, &json!({"method": "Txn"})).len();
    assert_logged(&lines, json!({"event": "dropped", "lines": 120 - written}));
}
