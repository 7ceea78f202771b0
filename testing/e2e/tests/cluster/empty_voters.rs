//! A voter starts without its volume, while the other member that had the last writes has lost
//! them. The third member lags, and must not be elected without an operator.

use super::disasters::{
    AUTOPILOT, FIRST_SEGMENT, count_keys, expect_log, lose_wal_sector, tool, wipe,
};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Server, run, text};
use oxetcd_e2e::temp::TempDir;
use std::path::PathBuf;

const AWAITS_DAMAGED_PEER: &str = "is too damaged to tell which writes it has acknowledged";

/// Lets members 0 and 1 acknowledge writes without member 2. Member 1 then loses them, and member 0
/// its volume. Returns the cluster, in which no member runs.
async fn lose_entries_and_volume(dir: &TempDir) -> TestCluster {
    let flags = ["--backend-batch-interval=1h"];
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &flags);
    cluster.ensure_leader(0).await;
    for n in 0..60 {
        if n == 45 {
            cluster.wait_for_revision(2, 45).await;
            cluster.kill(2);
        }
        cluster.put_with_retry(0, &format!("acknowledged-{n:02}")).await;
    }

    cluster.kill(1);
    wipe(&mut cluster, 0);
    lose_wal_sector(&cluster, 1, "acknowledged-30");
    cluster
}

/// Like [`lose_entries_and_volume`], but then lets member 0 bootstrap again.
async fn start_empty_voter(dir: &TempDir) -> TestCluster {
    let mut cluster = lose_entries_and_volume(dir).await;
    cluster.spawn(0);
    expect_log(cluster.server(0), "starting local member");
    cluster
}

/// Runs `etcdctl cluster resume` at member `n`, and checks that the cluster goes on with the data
/// of the lagging member.
async fn resume(cluster: &TestCluster, n: usize) {
    let resume = ["--endpoints", &cluster.url(n), "cluster", "resume", "--yes"];
    let has_resumed = async || run(tool("etcdctl").args(resume)).status.success();
    cluster.wait_until("the command succeeds", has_resumed).await;

    assert!((44..60).contains(&count_keys(cluster, 2, "acknowledged-").await));
    assert!(cluster.actions(n, "accept_loss") > 0.0);
}

#[tokio::test]
async fn empty_voter_does_not_get_around_a_vote_floor_until_one_command() {
    let dir = TempDir::for_cluster("empty-voter");
    let mut cluster = start_empty_voter(&dir).await;

    cluster.spawn(1);
    expect_log(cluster.server(0), "votes only for members that have them");
    cluster.spawn(2);
    expect_log(cluster.server(2), "received MsgPreVoteResp rejection");
    expect_log(cluster.server(1), "rejected MsgPreVote");
    assert!(!(0..3).any(|n| cluster.server(n).log().contains("became leader")));

    resume(&cluster, 1).await;
}

/// Overwrites these `files` of member 1, and starts it with autopilot.
fn start_damaged(cluster: &mut TestCluster, files: &[&str]) -> Server {
    for file in files {
        std::fs::write(cluster.member_file(1, file), [0xff; 1 << 16]).unwrap();
    }
    cluster.launch(1).clone().with_flags(AUTOPILOT).spawn()
}

/// Waits until member `n` has saved that a peer is damaged, and then restarts it.
async fn restart_after_seeing_damage(cluster: &mut TestCluster, n: usize, damaged: Server) {
    let provenance = cluster.member_file(n, "provenance");
    let is_saved =
        async || std::fs::read_to_string(&provenance).unwrap().contains("damaged_voters");
    cluster.wait_until("the damage is saved", is_saved).await;

    damaged.kill();
    cluster.kill(n);
    cluster.spawn(n);
}

/// Checks that the empty member 0 elects the lagging member 2 only after `etcdctl cluster resume`.
async fn assert_only_resume_elects(cluster: &mut TestCluster) {
    cluster.spawn(2);
    expect_log(cluster.server(0), AWAITS_DAMAGED_PEER);
    expect_log(cluster.server(0), "rejected MsgPreVote");
    assert!(!cluster.server(2).log().contains("became leader"));

    resume(cluster, 0).await;
}

/// That peer's database has never been flushed, so it has forgotten that it is a voter.
#[tokio::test]
async fn empty_voter_waits_beside_a_peer_that_has_lost_its_whole_wal() {
    let dir = TempDir::for_cluster("empty-voter-no-wal");
    let mut cluster = start_empty_voter(&dir).await;
    let _damaged = start_damaged(&mut cluster, &[FIRST_SEGMENT]);
    expect_log(cluster.server(0), AWAITS_DAMAGED_PEER);

    assert_only_resume_elects(&mut cluster).await;
}

#[tokio::test]
async fn empty_voter_remembers_a_peer_that_could_not_start() {
    let dir = TempDir::for_cluster("empty-voter-repair");
    let mut cluster = start_empty_voter(&dir).await;
    let damaged = start_damaged(&mut cluster, &[FIRST_SEGMENT, "snap/db"]);
    restart_after_seeing_damage(&mut cluster, 0, damaged).await;

    assert_only_resume_elects(&mut cluster).await;
}

/// Lets member 0 rejoin with `binary` after the damaged member has exited. It therefore votes, and
/// only the lagging member knows that the vote must not count.
async fn assert_vote_of_rejoined_member_is_ignored(dir: &TempDir, binary: PathBuf) {
    let mut cluster = lose_entries_and_volume(dir).await;
    let damaged = start_damaged(&mut cluster, &[FIRST_SEGMENT, "snap/db"]);
    cluster.spawn(2);
    restart_after_seeing_damage(&mut cluster, 2, damaged).await;
    expect_log(cluster.server(2), "is starting a new election");

    let is_oxetcd = binary == oxetcd_binary();
    cluster.launch(0).binary = binary;
    cluster.launch(0).flags.push("--initial-cluster-state=existing".into());
    cluster.spawn(0);
    expect_log(cluster.server(0), "cast MsgPreVote");
    expect_log(cluster.server(2), AWAITS_DAMAGED_PEER);
    assert!(!cluster.server(2).log().contains("became leader"));
    let is_reported = async || cluster.metric(2, "oxetcd_waiting_for_entries") == 1.0;
    cluster.wait_until("the metric shows the wait", is_reported).await;

    if is_oxetcd {
        for (command, advice) in [
            (["cluster", "resume"], "has received the member list"),
            (["check", "doctor"], "have no data"),
        ] {
            let is_advised = async || {
                let output =
                    run(tool("etcdctl").args(["--endpoints", &cluster.url(0)]).args(command));
                text(&[output.stdout, output.stderr].concat()).contains(advice)
            };
            cluster.wait_until(advice, is_advised).await;
        }
    }
    resume(&cluster, 2).await;
}

#[tokio::test]
async fn candidate_that_has_seen_a_damaged_peer_ignores_an_empty_voter() {
    let dir = TempDir::for_cluster("empty-voter-existing");
    assert_vote_of_rejoined_member_is_ignored(&dir, oxetcd_binary()).await;
}

#[tokio::test]
async fn candidate_that_has_seen_a_damaged_peer_ignores_an_empty_go_voter() {
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("empty-voter-go");
    assert_vote_of_rejoined_member_is_ignored(&dir, go).await;
}

#[tokio::test]
async fn loss_that_no_running_member_could_prevent_is_reported() {
    let dir = TempDir::for_cluster("reported-loss");
    let mut cluster = start_empty_voter(&dir).await;
    cluster.start(2);
    cluster.put_with_retry(2, "after-the-loss").await;

    cluster.start(1);

    let is_reported = async || cluster.actions(1, "accept_loss") == 1.0;
    cluster.wait_until("the loss is reported", is_reported).await;
    cluster.stop(1);
    cluster.start(1);
    assert!(!cluster.server(1).log().contains("no longer waiting"));
}
