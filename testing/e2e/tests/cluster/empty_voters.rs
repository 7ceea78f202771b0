//! A voter starts without its volume. The third member lags, and must not be elected without an
//! operator.

use super::disasters::{count_keys, expect_log, lose_wal_sector, tool, wipe};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{run, text};
use oxetcd_e2e::temp::TempDir;
use std::path::PathBuf;

const FORGOTTEN: &str = "this member has run before but started without its data";

/// Lets members 0 and 1 acknowledge 15 of 60 writes without member 2, which runs `lagging`. Member
/// 0 then loses its volume. Returns the cluster, in which no member runs.
async fn lose_volume(dir: &TempDir, lagging: PathBuf) -> TestCluster {
    let binaries = [oxetcd_binary(), oxetcd_binary(), lagging];
    let flags = ["--backend-batch-interval=1h"];
    let mut cluster = TestCluster::bootstrap(&binaries, dir.path(), &flags);
    cluster.ensure_leader(0).await;
    for n in 0..60 {
        if n == 45 {
            cluster.wait_for_revision(2, 46).await;
            cluster.stop(2);
        }
        cluster.put_with_retry(0, &format!("acknowledged-{n:02}")).await;
    }

    cluster.kill(1);
    wipe(&mut cluster, 0);
    cluster
}

/// Lets member 0 bootstrap again before member 2 starts.
fn bootstrap_again(cluster: &mut TestCluster) {
    cluster.spawn(0);
    expect_log(cluster.server(0), "starting local member");
    cluster.spawn(2);
}

/// Checks that the empty member 0 refuses to elect member 2.
fn assert_waits(cluster: &TestCluster) {
    expect_log(cluster.server(0), FORGOTTEN);
    expect_log(cluster.server(0), "rejected MsgPreVote");
    assert!(!cluster.server(2).log().contains("became leader"));
}

/// Starts the intact member 1, and checks that all members then have all writes.
async fn assert_intact_member_prevails(cluster: &mut TestCluster) {
    cluster.start(1);
    for n in 0..3 {
        assert_eq!(count_keys(cluster, n, "acknowledged-").await, 60);
    }
    assert_eq!(cluster.actions(0, "accept_loss"), 0.0);
}

/// Runs `etcdctl cluster resume` at member 2, and checks that the cluster goes on with its data.
async fn resume(cluster: &TestCluster) {
    let resume = ["--endpoints", &cluster.url(2), "cluster", "resume", "--yes"];
    let has_resumed = async || run(tool("etcdctl").args(resume)).status.success();
    cluster.wait_until("the command succeeds", has_resumed).await;

    assert!((45..60).contains(&count_keys(cluster, 0, "acknowledged-").await));
    assert_eq!(cluster.actions(0, "accept_loss"), 1.0);
}

#[tokio::test]
async fn empty_voter_waits_for_the_intact_member_across_a_restart() {
    let dir = TempDir::for_cluster("empty-voter");
    let mut cluster = lose_volume(&dir, oxetcd_binary()).await;
    bootstrap_again(&mut cluster);
    assert_waits(&cluster);

    cluster.kill(0);
    cluster.spawn(0);
    assert_waits(&cluster);

    assert_intact_member_prevails(&mut cluster).await;
}

#[tokio::test]
async fn empty_voter_does_not_elect_a_lagging_go_member() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("empty-voter-go");
    let mut cluster = lose_volume(&dir, go).await;
    bootstrap_again(&mut cluster);
    assert_waits(&cluster);

    assert_intact_member_prevails(&mut cluster).await;
}

#[tokio::test]
async fn rejoined_voter_beside_a_dead_one_reports_its_wait_until_one_command() {
    let dir = TempDir::for_cluster("empty-voter-existing");
    let mut cluster = lose_volume(&dir, oxetcd_binary()).await;
    cluster.spawn(2);
    expect_log(cluster.server(2), "is starting a new election");
    cluster.launch(0).flags.push("--initial-cluster-state=existing".into());
    cluster.spawn(0);
    assert_waits(&cluster);

    let is_reported = async || cluster.metric(0, "oxetcd_waiting_for_entries") == 1.0;
    cluster.wait_until("the metric shows the wait", is_reported).await;
    let is_advised = async || {
        let output = run(tool("etcdctl").args(["--endpoints", &cluster.url(2), "check", "doctor"]));
        text(&output.stdout).contains("cluster resume")
    };
    cluster.wait_until("the doctor names the command", is_advised).await;

    resume(&cluster).await;
}

#[tokio::test]
async fn empty_voter_does_not_get_around_a_vote_floor_until_one_command() {
    let dir = TempDir::for_cluster("empty-voter-floor");
    let mut cluster = lose_volume(&dir, oxetcd_binary()).await;
    lose_wal_sector(&cluster, 1, "acknowledged-30");

    bootstrap_again(&mut cluster);
    cluster.spawn(1);
    expect_log(cluster.server(1), "rejected MsgPreVote");
    assert_waits(&cluster);

    resume(&cluster).await;
}

#[tokio::test]
async fn loss_that_an_empty_go_voter_allows_is_reported() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("reported-loss");
    let mut cluster = lose_volume(&dir, oxetcd_binary()).await;
    lose_wal_sector(&cluster, 1, "acknowledged-30");

    cluster.launch(0).binary = go;
    bootstrap_again(&mut cluster);
    cluster.put_with_retry(2, "after-the-loss").await;
    cluster.start(1);

    let is_reported = async || cluster.actions(1, "accept_loss") == 1.0;
    cluster.wait_until("the loss is reported", is_reported).await;
    cluster.stop(1);
    cluster.start(1);
    assert!(!cluster.server(1).log().contains("no longer waiting"));
}
