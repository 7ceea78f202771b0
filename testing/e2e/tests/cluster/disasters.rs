//! Operator mistakes and combined faults, with real processes. The simulator covers many more
//! combinations; these tests show that the server wires up the same decisions.

use super::repair::{REPAIRED, assert_fails_with, assert_serves_value, flip, start};
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::RecoverRequest;
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::forwarder::Forwarder;
use oxetcd_e2e::inject::Injection;
use oxetcd_e2e::paths::{Reference, oxetcd_binary, programs_dir};
use oxetcd_e2e::process::{Launch, Server, free_ports, run, run_with_input, stdout_of, text};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{http, request};
use prost::Message as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

pub(super) const AUTOPILOT: &[&str] = &["--autopilot"];
pub(super) const FIRST_SEGMENT: &str = "wal/0000000000000000-0000000000000000.wal";
const FOREIGN: &str = "ignoring a peer that has a different history";

pub(super) fn tool(name: &str) -> Command {
    Command::new(programs_dir().join(name))
}

#[track_caller]
pub(super) fn expect_log(server: &Server, text: &str) {
    assert!(server.wait_for_log(text, CLUSTER_TIMEOUT), "no {text:?} in:\n{}", server.log());
}

pub(super) fn wipe(cluster: &mut TestCluster, n: usize) {
    cluster.kill(n);
    std::fs::remove_dir_all(&cluster.launch(n).data_dir).unwrap();
}

/// Saves a snapshot, wipes all members, and restores only member 0, with the usual flags.
fn restore_only_first(cluster: &mut TestCluster, dir: &TempDir) {
    let snapshot = dir.join("snapshot.db");
    stdout_of(
        tool("etcdctl").args(["--endpoints", &cluster.url(0), "snapshot", "save"]).arg(&snapshot),
    );
    (0..3).for_each(|n| wipe(cluster, n));

    let members = [0, 1, 2].map(|n| format!("m{n}={}", cluster.launch(n).peer_url())).join(",");
    let launch = cluster.launch(0);
    let token = launch.flags.iter().filter(|flag| flag.starts_with("--initial-cluster-token"));
    stdout_of(
        tool("etcdutl")
            .args(["snapshot", "restore", "--name=m0", "--initial-cluster", &members])
            .args(token)
            .args(["--initial-advertise-peer-urls", &launch.peer_url(), "--data-dir"])
            .args([&launch.data_dir, &snapshot]),
    );
}

/// Returns the first WAL segment of member `n`, and the offset of `marker` in it.
fn find_in_wal(cluster: &TestCluster, n: usize, marker: &str) -> (PathBuf, u64) {
    let path = cluster.member_file(n, FIRST_SEGMENT);
    let mut bytes = vec![0; 1 << 20];
    std::fs::File::open(&path).unwrap().read_exact_at(&mut bytes, 0).unwrap();

    let at = bytes.windows(marker.len()).position(|window| window == marker.as_bytes());
    (path, at.expect("the WAL has the marker") as u64)
}

/// Zeroes the WAL sector of member `n` that holds `marker`.
pub(super) fn lose_wal_sector(cluster: &TestCluster, n: usize, marker: &str) {
    let (path, at) = find_in_wal(cluster, n, marker);
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[0; 512], at / 512 * 512).unwrap();
}

pub(super) async fn count_keys(cluster: &TestCluster, n: usize, prefix: &str) -> i64 {
    let range = request::range(prefix, &request::prefix_end(prefix));
    let found: pb::RangeResponse =
        cluster.retrying(n).unary(request::RANGE, &range).await.expect("range failed");
    found.count
}

#[tokio::test]
async fn empty_members_join_the_only_restored_one() {
    let dir = TempDir::for_cluster("partial-restore");
    let mut cluster = start(&dir, AUTOPILOT).await;
    restore_only_first(&mut cluster, &dir);

    cluster.start_members(&[0, 1, 2]);

    for n in 0..3 {
        assert_serves_value(&cluster, n).await;
    }
}

#[tokio::test]
async fn restored_member_keeps_its_data_next_to_a_bootstrapped_majority() {
    let dir = TempDir::for_cluster("foreign");
    let mut cluster = start(&dir, &[]).await;
    restore_only_first(&mut cluster, &dir);

    // Without autopilot, the empty members do not wait for the restored one, as in Go etcd.
    cluster.start_members(&[1, 2]);
    cluster.put_with_retry(1, "in-the-empty-cluster").await;
    let restored = cluster.launch(0).spawn();
    expect_log(&restored, FOREIGN);
    expect_log(cluster.server(1), FOREIGN);
    let is_reported = async || cluster.metric(1, "oxetcd_foreign_peers") == 1.0;
    cluster.wait_until("the foreign peer is reported", is_reported).await;

    // The operator follows the advice, and keeps the restored history.
    (1..3).for_each(|n| wipe(&mut cluster, n));
    cluster.start_members(&[1, 2]);
    assert_serves_value(&cluster, 2).await;
    assert_eq!(count_keys(&cluster, 2, "in-the-empty-cluster").await, 0);
}

#[tokio::test]
async fn copy_of_a_wrong_database_does_not_outvote_a_healthy_member() {
    let dir = TempDir::for_cluster("copy");
    let flags = ["--autopilot", "--snapshot-count=2", "--snapshot-catchup-entries=1"];
    let mut cluster = start(&dir, &flags).await;
    wipe(&mut cluster, 2);
    cluster.stop(0);
    flip(&cluster, 0);
    std::fs::remove_file(cluster.member_file(0, "db.checksums")).unwrap();
    cluster.start(0);
    cluster.ensure_leader(0).await;
    let is_disputed = async || cluster.metric(1, "oxetcd_state_disputed") == 1.0;
    cluster.wait_until("the dispute is reported", is_disputed).await;

    cluster.start(2);

    let disputes = |n| std::fs::read_to_string(cluster.member_file(n, "provenance")).unwrap();
    let new_id = cluster.id(2).await.to_string();
    let disputes_copy = async || {
        let provenance = disputes(1);
        let (_, disputed) = provenance.split_once(r#""disputed""#).unwrap();
        disputed.contains(&new_id)
    };
    cluster.wait_until("the healthy member disputes the copy too", disputes_copy).await;
    assert_serves_value(&cluster, 1).await;
    assert!(!cluster.member_file(1, "damaged").exists());
}

#[tokio::test]
async fn lagging_member_keeps_a_value_that_the_leader_has_wrong() {
    let dir = TempDir::for_cluster("lagging-witness");
    let flags = ["--autopilot", "--snapshot-count=2", "--snapshot-catchup-entries=1"];
    let mut cluster = start(&dir, &flags).await;
    for n in [1, 0, 2] {
        cluster.stop(n);
    }
    flip(&cluster, 0);
    std::fs::remove_file(cluster.member_file(0, "db.checksums")).unwrap();
    std::fs::remove_file(cluster.member_file(2, "snap/db")).unwrap();
    cluster.start_members(&[0, 2]);
    for n in 0..300 {
        cluster.put_with_retry(0, &format!("later-{n}")).await;
    }

    let lagging = cluster.launch(1).spawn();

    expect_log(&lagging, "because it contradicts this member's data");
    expect_log(&lagging, "the key account at revision 3");

    // Either running member may lead, and both have the wrong value.
    let reports_dispute = |n| cluster.metric(n, "oxetcd_state_disputed") == 1.0;
    let is_disputed = async || reports_dispute(0) || reports_dispute(2);
    cluster.wait_until("the leader reports the dispute", is_disputed).await;
    lagging.kill();
    let database = std::fs::read(cluster.member_file(1, "snap/db")).unwrap();
    assert!(text(&database).contains("balance=100"));
}

#[tokio::test]
async fn member_with_a_wrong_role_is_outvoted() {
    let dir = TempDir::for_cluster("wrong-role");
    let mut cluster = start(&dir, AUTOPILOT).await;
    let url = cluster.url(0);
    stdout_of(tool("etcdctl").args(["--endpoints", &url, "role", "add", "balance=100"]));
    stdout_of(tool("etcdctl").args(["--endpoints", &url, "del", "account"]));
    let revision = cluster.put_with_retry(0, "later").await.to_string();
    stdout_of(tool("etcdctl").args(["--endpoints", &url, "compact", "--physical", &revision]));
    cluster.stop(0);
    flip(&cluster, 0);
    std::fs::remove_file(cluster.member_file(0, "db.checksums")).unwrap();

    cluster.start(0);

    expect_log(cluster.server(0), REPAIRED);
}

#[tokio::test]
async fn passing_read_errors_on_all_members_change_nothing() {
    let dir = TempDir::for_cluster("eio");
    let mut cluster = start(&dir, &["--autopilot", "--scrub-interval=100ms"]).await;
    let inject = |n| Injection::read_errors(cluster.server(n), &cluster.member_file(n, "snap/db"));
    let Some(errors) = (0..3).map(inject).collect::<Option<Vec<_>>>() else { return };
    for n in 0..3 {
        expect_log(cluster.server(n), "the read errors may pass");
    }

    drop(errors);

    for n in 0..3 {
        expect_log(cluster.server(n), "ended the quarantine");
    }
    cluster.assert_consistent().await;
    for n in 0..3 {
        cluster.stop(n);
        assert!(!cluster.member_file(n, "damaged").exists());
    }
}

#[tokio::test]
async fn member_that_lost_entries_does_not_elect_one_that_lacks_them() {
    let dir = TempDir::for_cluster("lost-entries");
    // Nothing is flushed, so the writes are only in the WALs.
    let mut cluster = TestCluster::bootstrap(
        &vec![oxetcd_binary(); 3],
        dir.path(),
        &["--backend-batch-interval=1h"],
    );
    for n in 0..60 {
        // The third member gets past the sector that the second loses, but not to the end.
        if n == 45 {
            cluster.kill(2);
        }
        cluster.put_with_retry(0, &format!("acknowledged-{n:02}")).await;
    }
    (0..2).for_each(|n| cluster.kill(n));
    lose_wal_sector(&cluster, 1, "acknowledged-30");

    let damaged = cluster.launch(1).spawn();
    let lagging = cluster.launch(2).spawn();
    expect_log(&damaged, "the WAL has lost entries");
    expect_log(&damaged, "rejected MsgPreVote");
    expect_log(&damaged, "votes only for members that have them; start those members");
    assert!(!(damaged.log() + &lagging.log()).contains("became leader"));

    // The member remembers its loss even without the file that records it.
    damaged.kill();
    std::fs::remove_file(cluster.member_file(1, "provenance")).unwrap();
    let report = stdout_of(tool("etcdutl").arg("recover").arg(&cluster.launch(1).data_dir));
    assert!(report.contains("has lost entries"), "{report}");

    let damaged = cluster.launch(1).spawn();
    expect_log(&damaged, "rejected MsgPreVote");
    assert!(!(damaged.log() + &lagging.log()).contains("became leader"));

    cluster.start(0);
    assert_eq!(count_keys(&cluster, 0, "acknowledged-").await, 60);
}

#[tokio::test]
async fn restored_database_beside_the_old_wal_is_refused() {
    let dir = TempDir::for_cluster("half-restore");
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &[]);
    let launch = cluster.launch(0).clone();

    // In the second round, the old WAL began with a restore too.
    for round in ["first", "second"] {
        cluster.put_with_retry(0, round).await;
        let [snapshot, restored] = ["db", "dir"].map(|kind| dir.join(&format!("{round}.{kind}")));
        stdout_of(
            tool("etcdctl")
                .args(["--endpoints", &cluster.url(0), "snapshot", "save"])
                .arg(&snapshot),
        );
        cluster.stop(0);
        stdout_of(
            tool("etcdutl")
                .args(["snapshot", "restore", "--name=m1", "--initial-advertise-peer-urls"])
                .args([launch.peer_url(), format!("--initial-cluster=m1={}", launch.peer_url())])
                .arg("--data-dir")
                .args([&restored, &snapshot]),
        );
        let put_in_place = |cluster: &TestCluster, name: &str| {
            std::fs::remove_dir_all(cluster.member_file(0, name)).unwrap();
            std::fs::rename(restored.join("member").join(name), cluster.member_file(0, name))
                .unwrap();
        };

        put_in_place(&cluster, "snap");
        assert_fails_with(&mut cluster, 0, "has a different history than the database");

        put_in_place(&cluster, "wal");
        cluster.start(0);
        assert_eq!(count_keys(&cluster, 0, round).await, 1);
    }
}

#[tokio::test]
async fn autopilot_does_not_join_another_cluster_at_a_wrong_address() {
    let dir = TempDir::for_cluster("wrong-address");
    let binary = oxetcd_e2e::paths::go_etcd("3.7").unwrap_or_else(oxetcd_binary);
    let other = TestCluster::bootstrap(&[binary], dir.path(), &[]);
    let wrong_url = other.server(0).launch().peer_url();

    // The token is the same, so only the cluster ID keeps the two apart.
    let launch = Launch::new(&oxetcd_binary(), &dir.join("new"));
    let members = format!("--initial-cluster=new={},m1={wrong_url}", launch.peer_url());
    let new = launch.with_flags(&["--autopilot", "--name=new", &members]).spawn();

    expect_log(&new, &format!("--join={wrong_url}"));
    let list = stdout_of(tool("etcdctl").args(["--endpoints", &other.url(0), "member", "list"]));
    assert_eq!(list.lines().count(), 1, "{list}");
    assert!(!dir.join("new/member/wal").exists());
}

#[tokio::test]
async fn damaged_wal_is_repaired_at_startup_and_while_running() {
    let dir = TempDir::for_cluster("wal-repair");
    let mut cluster = start(&dir, &["--autopilot", "--scrub-interval=200ms"]).await;
    let id = cluster.id(0).await;
    cluster.kill(0);
    let (path, at) = find_in_wal(&cluster, 0, "balance=100");
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"X", at).unwrap();

    cluster.start(0);
    assert_eq!((cluster.id(0).await, cluster.actions(0, "repair_wal")), (id, 1.0));
    assert!(cluster.member_file(0, "damaged/1/member/wal").read_dir().unwrap().count() > 0);

    lose_wal_sector(&cluster, 1, "balance=100");
    expect_log(cluster.server(1), "took the damaged WAL segment out of use");
    cluster.kill(1);
    cluster.start(1);
    assert_eq!(cluster.actions(1, "repair_wal"), 0.0);
    cluster.assert_consistent().await;
}

#[tokio::test]
async fn two_damaged_members_are_repaired_from_the_third() {
    let dir = TempDir::for_cluster("two-damaged");
    let mut cluster = start(&dir, AUTOPILOT).await;
    for n in 0..3 {
        cluster.stop(n);
    }
    (0..2).for_each(|n| flip(&cluster, n));

    cluster.start_members(&[0, 1, 2]);

    for n in 0..2 {
        expect_log(cluster.server(n), REPAIRED);
        assert_serves_value(&cluster, n).await;
    }
}

#[tokio::test]
async fn repair_can_be_undone() {
    let dir = TempDir::for_cluster("undo");
    let mut cluster = start(&dir, AUTOPILOT).await;
    for _ in 0..2 {
        // Defragmenting writes the checksums of the repaired database.
        stdout_of(tool("etcdctl").args(["--endpoints", &cluster.url(0), "defrag"]));
        cluster.stop(0);
        flip(&cluster, 0);
        cluster.start(0);
    }
    let data_dir = cluster.launch(0).data_dir.clone();
    let undo = |args: &[&str]| {
        run(tool("etcdutl").args(["undo-repair", "--data-dir"]).arg(&data_dir).args(args))
    };
    let has_damaged_value =
        || text(&std::fs::read(data_dir.join("member/snap/db")).unwrap()).contains("balance=900");
    assert!(text(&undo(&["1"]).stderr).contains("stop the member first"));
    cluster.stop(0);
    assert_eq!(text(&undo(&[]).stdout).lines().count(), 2);
    let listed: serde_json::Value = serde_json::from_slice(&undo(&["-w", "json"]).stdout).unwrap();
    assert_eq!(listed["repairs"].as_array().unwrap().len(), 2);

    assert!(undo(&["1"]).status.success());
    assert!(has_damaged_value());
    assert_fails_with(&mut cluster, 0, "an operator has undone repair 1");

    let undone = undo(&["3", "-w", "json"]);
    assert!(undone.status.success() && text(&undone.stdout).contains(r#""undone":3"#));
    assert!(!has_damaged_value());
    cluster.start(0);
    cluster.assert_consistent().await;
}

#[tokio::test]
async fn member_on_an_old_copy_of_its_disk_is_resynced() {
    let dir = TempDir::for_cluster("rollback");
    let mut cluster = start(&dir, AUTOPILOT).await;
    cluster.ensure_leader(1).await;
    let id = cluster.id(0).await;
    let data_dir = cluster.launch(0).data_dir.clone();
    let old_copy = dir.join("old-copy");
    cluster.kill(0);
    stdout_of(Command::new("cp").arg("-a").args([&data_dir, &old_copy]));
    cluster.start(0);
    cluster.assert_consistent().await;

    wipe(&mut cluster, 0);
    std::fs::rename(old_copy, data_dir).unwrap();
    cluster.start(0);

    assert_eq!(cluster.id(0).await, id);
    assert!(cluster.member_file(0, "damaged/1/member/snap/db").exists());
    cluster.assert_consistent().await;
}

/// Returns the lineage that a member reports to its peers, or 0 if it has none.
fn lineage(launch: &Launch) -> u64 {
    let peer_url = launch.peer_url();
    let (_, status) = http::get(peer_url.trim_start_matches("http://"), "/oxetcd/v1/status");

    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    status["running"]["provenance"]["lineage"].as_u64().expect("the member runs")
}

/// Stops all members, and starts them with `binary`.
fn switch_all(cluster: &mut TestCluster, binary: &Path) {
    for n in 0..3 {
        cluster.stop(n);
        cluster.launch(n).binary = binary.to_owned();
    }
    cluster.start_members(&[0, 1, 2]);
}

#[tokio::test]
async fn copy_from_before_a_run_of_go_catches_up() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::for_cluster("round-trip");
    let mut cluster = start(&dir, &["--snapshot-count=5"]).await;

    let data_dir = cluster.launch(0).data_dir.clone();
    let old_copy = dir.join("old-copy");
    cluster.stop(0);
    stdout_of(Command::new("cp").arg("-a").args([&data_dir, &old_copy]));
    cluster.start(0);

    // The status is cached, so before the restart it may predate the cluster's first request.
    let original = lineage(cluster.launch(0));

    // Go's raft snapshots leave no entry that would link the logs to the stored lineage.
    switch_all(&mut cluster, &reference.program("3.7", "etcd"));
    for _ in 0..20 {
        cluster.put_with_retry(1, "written-by-go").await;
    }
    cluster.assert_consistent().await;

    switch_all(&mut cluster, &oxetcd_binary());
    for n in 0..3 {
        expect_log(cluster.server(n), "learned the lineage of the cluster");

        let launch = cluster.launch(n).clone();
        cluster.wait_until("the member reports it", async || lineage(&launch) != 0).await;
        assert_eq!(lineage(&launch), original);
    }

    // As in Go etcd, only a new leader forgets how far the member had come.
    cluster.ensure_leader(1).await;
    wipe(&mut cluster, 0);
    cluster.ensure_leader(2).await;
    std::fs::rename(old_copy, data_dir).unwrap();
    cluster.start(0);

    assert_eq!(count_keys(&cluster, 0, "written-by-go").await, 1);
    cluster.assert_consistent().await;
}

#[tokio::test]
async fn empty_copy_of_a_machine_does_not_replace_its_running_member() {
    let dir = TempDir::for_cluster("clone");
    let mut cluster = start(&dir, AUTOPILOT).await;
    let id = cluster.id(2).await;

    // The copy advertises the same peer URL, but listens elsewhere.
    let original = cluster.launch(2).clone();
    let (client_port, peer_port) = free_ports();
    let listen = [
        format!("--listen-client-urls=http://127.0.0.1:{client_port}"),
        format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"),
    ];
    let copy = Launch { data_dir: dir.join("copy"), ..original };
    let copy = copy.with_flags(&[&listen[0], &listen[1]]).spawn();

    expect_log(&copy, "does not lead to this process");
    cluster.assert_consistent().await;
    assert_eq!(cluster.id(2).await, id);
}

#[tokio::test]
async fn peer_port_gives_no_database_to_a_stranger() {
    let dir = TempDir::for_cluster("stranger");
    let mut cluster = start(&dir, AUTOPILOT).await;
    cluster.ensure_leader(0).await;
    let stopped_id = cluster.id(2).await;
    cluster.kill(2);
    let peer_url = cluster.launch(0).peer_url();
    let address = peer_url.trim_start_matches("http://");

    let (_, status) = http::get(address, "/oxetcd/v1/status");
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let provenance = &status["running"]["provenance"];
    let body = serde_json::json!({
        "requester": { "cluster_id": provenance["identity"]["cluster_id"], "member_id": stopped_id },
        "lineage": provenance["lineage"],
        "secret": vec![0; 16],
    })
    .to_string();
    let request = format!(
        "POST /oxetcd/v1/database HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );

    let (head, response) = http::exchange(address, &request);
    assert!(
        head.contains("409") && response.contains("has not seen this repair"),
        "{head}{response}"
    );
}

/// Runs `etcdctl cluster recover` at member `n`, with `answer` on its standard input.
fn recover(cluster: &TestCluster, n: usize, flags: &[&str], answer: &str) -> Output {
    let mut command = tool("etcdctl");
    command.args(["--endpoints", &cluster.url(n), "cluster", "recover"]).args(flags);
    run_with_input(&mut command, answer.as_bytes())
}

/// Waits until member `n` has noticed that it has no quorum, and returns the report.
async fn wait_for_lost_quorum(cluster: &TestCluster, n: usize, flags: &[&str]) -> String {
    let flags = [flags, &["--dry-run", "--command-timeout=1s"]].concat();
    let dry_run = || recover(cluster, n, &flags, "");

    cluster.wait_until("the quorum is lost", async || dry_run().status.success()).await;
    text(&dry_run().stdout)
}

#[tokio::test]
async fn lost_quorum_is_recovered_from_the_most_complete_survivor() {
    let dir = TempDir::for_cluster("recover");
    // Nothing is flushed, so the writes are only in the WALs.
    let flags = ["--autopilot", "--backend-batch-interval=1h"];
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 5], dir.path(), &flags);
    cluster.put_with_retry(0, "early").await;
    assert!(text(&recover(&cluster, 0, &["--yes"], "").stderr).contains("nothing to recover"));

    cluster.kill(0);
    let revision = cluster.put_with_retry(1, "late").await;
    (2..5).for_each(|n| wipe(&mut cluster, n));
    let replacement = cluster.launch(2).spawn();
    wait_for_lost_quorum(&cluster, 1, &[]).await;
    let lagging = cluster.launch(0).spawn();

    let report = wait_for_lost_quorum(&cluster, 0, &[]).await;
    assert!(report.contains("m2 is the most complete survivor"), "{report}");
    assert!(report.contains("If you can start") && report.contains("has no data"), "{report}");
    let declined = recover(&cluster, 0, &["--command-timeout=1s"], "no\n");
    assert!(text(&declined.stderr).contains("nothing has changed"));

    let confirmed = recover(&cluster, 0, &[], "recover\n");
    assert!(confirmed.status.success(), "{}{}", text(&confirmed.stderr), cluster.logs());
    for server in [&lagging, &replacement] {
        expect_log(server, "ready to serve client requests");
    }
    for n in 0..3 {
        assert_eq!(count_keys(&cluster, n, "late").await, 1);
    }
    assert!(cluster.put_with_retry(0, "after").await > revision + 1_000_000_000);
    for n in 0..2 {
        assert!(cluster.member_file(n, "damaged/1/member/snap/db").exists());
    }
}

#[tokio::test]
async fn member_with_later_writes_is_not_told_to_join_a_recovered_cluster() {
    let dir = TempDir::for_cluster("recover-ahead");
    let mut cluster = start(&dir, AUTOPILOT).await;
    cluster.kill(0);
    cluster.put_with_retry(1, "late").await;
    cluster.kill(2);
    stdout_of(tool("etcdutl").args(["recover", "--in-place"]).arg(&cluster.launch(0).data_dir));
    cluster.start(0);

    let is_refused = async || {
        let refused = recover(&cluster, 1, &["--dry-run", "--command-timeout=1s"], "");
        text(&refused.stderr).contains("may have acknowledged writes that the new cluster lacks")
    };

    cluster.wait_until("the recovery is refused", is_refused).await;
}

#[tokio::test]
async fn second_recovery_after_an_undo_reuses_no_revision() {
    let dir = TempDir::new("recover-twice");
    let wal_dir = dir.join("wal");
    let wal_flag = format!("--wal-dir={}", wal_dir.display());
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &[&wal_flag]);
    let data_dir = cluster.launch(0).data_dir.clone();
    let both_dirs = format!("{}={}", data_dir.display(), wal_dir.display());
    cluster.put_with_retry(0, "original").await;
    let recover_in_place =
        || stdout_of(tool("etcdutl").args(["recover", "--in-place", &both_dirs]));
    cluster.kill(0);
    recover_in_place();
    cluster.start(0);
    let first = cluster.put_with_retry(0, "first").await;
    cluster.kill(0);

    stdout_of(tool("etcdutl").args(["undo-repair", "1", &wal_flag, "--data-dir"]).arg(&data_dir));
    recover_in_place();
    cluster.start(0);

    let second = cluster.put_with_retry(0, "second").await;
    assert!(second > first + 900_000_000, "{first} {second}");
    assert_eq!(count_keys(&cluster, 0, "original").await, 1);
    assert_eq!(count_keys(&cluster, 0, "first").await, 0);
    assert!(cluster.member_file(0, "damaged/2/member/snap/db").exists());
}

#[tokio::test]
async fn recovery_succeeds_although_the_responses_to_its_orders_are_lost() {
    let dir = TempDir::for_cluster("recover-lost-response");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 4], dir.path(), AUTOPILOT);
    cluster.put_with_retry(0, "before").await;

    let mut forwarders = Vec::new();
    for n in 0..2 {
        // Only an order names the member.
        let order = RecoverRequest { member_id: cluster.id(n).await, ..RecoverRequest::default() };
        let forwarder = Forwarder::start(&cluster.server(n).client_address());
        forwarder.drop_response_to(order.encode_to_vec());
        forwarders.push(forwarder);
    }
    (2..4).for_each(|n| wipe(&mut cluster, n));
    for n in 0..2 {
        wait_for_lost_quorum(&cluster, n, &[]).await;
    }

    let endpoints = format!("--endpoints={},{}", forwarders[0].url(), forwarders[1].url());
    let args = [&endpoints, "cluster", "recover", "--yes", "--command-timeout=2m"];
    let output = run(tool("etcdctl").args(args));

    assert!(output.status.success(), "{}", text(&output.stderr));
    let report = text(&output.stdout);
    assert!(report.contains("now serves cluster") && report.contains("rejoins"), "{report}");
    for n in 0..2 {
        assert!(cluster.member_file(n, "damaged/1/member/snap/db").exists());
    }
}

#[tokio::test]
async fn recovery_needs_the_root_password_although_nobody_can_log_in() {
    const ROOT: &str = "--user=root:secret";
    let dir = TempDir::for_cluster("recover-auth");
    let mut cluster = start(&dir, AUTOPILOT).await;
    let url = cluster.url(0);
    let etcdctl =
        |line: &str| stdout_of(tool("etcdctl").args(["--endpoints", &url]).args(line.split(' ')));
    for line in ["user add root:secret", "user add guest:guest", "auth enable"] {
        etcdctl(line);
    }
    (1..3).for_each(|n| wipe(&mut cluster, n));
    wait_for_lost_quorum(&cluster, 0, &[ROOT]).await;

    for (user, error) in [
        ("--user=", "user name is empty"),
        ("--user=root:wrong", "authentication failed"),
        ("--user=guest:guest", "permission denied"),
    ] {
        let refused = text(&recover(&cluster, 0, &["--yes", user], "").stderr);
        assert!(refused.contains(error), "{user}: {refused}");
    }

    // Each request verifies the password, which is slow in a debug build.
    let recovered = recover(&cluster, 0, &["--yes", "--command-timeout=2m", ROOT], "");
    assert!(recovered.status.success(), "{}", text(&recovered.stderr));

    // The peer port is open to anyone, but admits the machines of the old cluster.
    cluster.start_members(&[1, 2]);
    assert_eq!(etcdctl(&format!("{ROOT} member list")).matches(", started,").count(), 3);
    assert!(etcdctl(&format!("{ROOT} get account")).contains("balance=100"));
}

#[tokio::test]
async fn survivor_is_recovered_after_its_program_was_replaced() {
    let dir = TempDir::for_cluster("replaced-program");
    let program = dir.join("etcd");
    let install = || {
        stdout_of(Command::new("cp").arg("--remove-destination").args([&oxetcd_binary(), &program]))
    };
    install();
    let mut cluster = TestCluster::bootstrap(&vec![program.clone(); 3], dir.path(), &[]);
    cluster.put_with_retry(0, "kept").await;
    (1..3).for_each(|n| wipe(&mut cluster, n));
    wait_for_lost_quorum(&cluster, 0, &[]).await;

    install();
    let recovered = recover(&cluster, 0, &["--yes", "--command-timeout=1m"], "");

    assert!(recovered.status.success(), "{}{}", text(&recovered.stderr), cluster.logs());
    assert_eq!(count_keys(&cluster, 0, "kept").await, 1);
}

#[tokio::test]
async fn first_member_of_a_grown_cluster_does_not_serve_an_empty_directory() {
    const FENCED: &str = "started a cluster of its own";
    let dir = TempDir::for_cluster("grown");
    let flags = ["--strict-reconfig-check=false"];
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &flags);
    for name in ["second", "third"] {
        cluster.join(0, Launch::new(&oxetcd_binary(), &dir.join(name))).await;
    }
    wipe(&mut cluster, 0);
    cluster.put_with_retry(1, "kept").await;
    let url = cluster.url(0);
    let get = || run(tool("etcdctl").args(["--endpoints", &url, "get", "kept", "--consistency=s"]));

    let empty = cluster.launch(0).spawn();
    expect_log(&empty, FENCED);
    cluster.wait_until("reads fail", async || text(&get().stderr).contains("no leader")).await;
    assert!(http::get(&empty.client_address(), "/readyz").1.contains(FENCED));

    // A start checks again, and finds that the other cluster is gone.
    empty.stop();
    (1..3).for_each(|n| cluster.kill(n));
    cluster.start(0);
    expect_log(cluster.server(0), "takes part in its cluster again");
}

#[tokio::test]
async fn members_that_return_after_a_recovery_wait_for_the_operator() {
    let dir = TempDir::for_cluster("returned");
    let mut cluster = start(&dir, &[]).await;
    (0..3).for_each(|n| cluster.kill(n));
    stdout_of(tool("etcdutl").args(["recover", "--in-place"]).arg(&cluster.launch(0).data_dir));
    cluster.start(0);

    let returned = [1, 2].map(|n| cluster.launch(n).spawn());
    for server in &returned {
        expect_log(server, "has been recovered as a new cluster");
    }
    let several_elections = Wire::lazy(&cluster.url(1), Duration::from_secs(8));
    let split = request::put("split", "v");
    assert!(several_elections.unary::<_, pb::PutResponse>(request::PUT, &split).await.is_err());

    cluster.kill(0);
    let resume = ["--endpoints", &cluster.url(1), "cluster", "resume", "--yes", "-w", "json"];
    let resumed = stdout_of(tool("etcdctl").args(resume));
    let resumed: serde_json::Value = serde_json::from_str(&resumed).unwrap();
    assert!(resumed["waiting"][0]["reason"].is_string(), "{resumed}");
    assert_serves_value(&cluster, 2).await;
}

#[tokio::test]
async fn go_members_that_return_after_a_recovery_exit() {
    let Some(reference) = Reference::find() else { return };
    let dir = TempDir::for_cluster("returned-go");
    let mut cluster = start(&dir, &[]).await;
    (0..3).for_each(|n| cluster.kill(n));
    stdout_of(tool("etcdutl").args(["recover", "--in-place"]).arg(&cluster.launch(0).data_dir));
    cluster.start(0);

    let go = reference.program("3.7", "etcd");
    for mut server in [1, 2].map(|n| cluster.launch(n).clone().with_binary(&go).spawn()) {
        expect_log(&server, "permanently removed from the cluster");
        server.wait_for_exit();
    }
    assert_serves_value(&cluster, 0).await;
}

#[test]
fn restore_warns_of_a_wal_beside_its_input() {
    let dir = TempDir::for_cluster("ignored-wal");
    Launch::new(&oxetcd_binary(), &dir.join("data")).start().stop();
    std::fs::copy(dir.join("data/member/snap/db"), dir.join("db")).unwrap();

    for (input, has_wal) in [("data/member/snap/db", true), ("db", false)] {
        let target = dir.join(&format!("restored-{has_wal}"));
        let restore = ["snapshot", "restore", "--skip-hash-check", "--data-dir"];
        let output = run(tool("etcdutl").args(restore).args([target, dir.join(input)]));

        assert!(output.status.success(), "{output:?}");
        assert_eq!(text(&output.stderr).contains("WARNING: the WAL in"), has_wal, "{output:?}");
    }
}
