//! Delays one member's fsyncs by two seconds while clients send puts to each of three members, and
//! prints the longest stalls.
//!
//! The delay is injected with strace, so it also works on Go etcd builds without failpoints: set
//! `OXETCD_BIN` and `OXETCD_SLOW_SECONDS=20`. crates/cmd/etcd/tests/failpoints.rs has the
//! failpoint-based equivalent.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::inject::Injection;
use oxetcd_e2e::paths::{env_count, oxetcd_binary};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, skipped};
use std::time::{Duration, Instant};

/// Delay between a response and the client's next put.
const PAUSE: Duration = Duration::from_millis(2);
/// Client timeout, which is longer than the server's request timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Put statistics of one client.
#[derive(Debug, Default)]
struct PutStats {
    puts: u64,
    failed: u64,
    /// Longest period without a successful put.
    longest_stall: Duration,
}

async fn puts(client: Wire, deadline: Instant) -> PutStats {
    let (mut stats, mut last) = (PutStats::default(), Instant::now());
    while Instant::now() < deadline {
        let result =
            client.unary::<_, pb::PutResponse>(request::PUT, &request::put("k", "v")).await;
        stats.longest_stall = stats.longest_stall.max(last.elapsed());
        match result {
            Ok(_) => (stats.puts, last) = (stats.puts + 1, Instant::now()),
            Err(_) => stats.failed += 1,
        }
        tokio::time::sleep(PAUSE).await;
    }
    stats
}

/// Returns whether the test machine stalls for half an election timeout before `deadline`. If it
/// does, elections cannot be attributed to the slow disk.
async fn detect_machine_stall(deadline: Instant) -> bool {
    while let Some(before) = Some(Instant::now()).filter(|now| *now < deadline) {
        tokio::time::sleep(10 * PAUSE).await;
        if before.elapsed() > Duration::from_millis(500) {
            return true;
        }
    }
    false
}

/// Slows the disk of member `slow` while member 0 is the leader. Returns the final leader and the
/// number of terms that passed, or `None` if skipped.
async fn with_slow_disk(slow: usize) -> Option<(usize, u64)> {
    let dir = TempDir::for_cluster("slow-disk");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    cluster.ensure_leader(0).await;
    cluster.assert_consistent().await;
    let term = cluster.term().await;
    let delay = Injection::slow_syncs(cluster.server(slow))?;
    let deadline = Instant::now() + Duration::from_secs(env_count("OXETCD_SLOW_SECONDS", 6));
    let clients = [0, 1, 2]
        .map(|n| tokio::spawn(puts(Wire::lazy(&cluster.url(n), CLIENT_TIMEOUT), deadline)));
    if detect_machine_stall(deadline).await {
        skipped!("slow disks: the test machine stalled");
        return None;
    }
    for (n, client) in clients.into_iter().enumerate() {
        let stats = client.await.expect("the task panicked");
        println!("disk {slow} is slow, through member {n}: {stats:.2?}");
        assert!(stats.puts > 10, "the slow disk stalled member {n}");
    }
    let after = (cluster.leader().await, cluster.term().await - term);
    println!("disk {slow} is slow: (leader, terms elapsed) = {after:?}");
    drop(delay);
    cluster.assert_consistent().await;
    Some(after)
}

#[tokio::test]
async fn slow_follower_disk_causes_no_election() {
    oxetcd_e2e::long_test!();
    let Some(after) = with_slow_disk(1).await else { return };
    assert_eq!(after, (0, 0));
}

#[tokio::test]
async fn a_leader_with_a_slow_disk_is_replaced() {
    oxetcd_e2e::long_test!();
    let Some((leader, _)) = with_slow_disk(0).await else { return };
    assert_ne!(leader, 0);
}

#[tokio::test]
async fn member_with_a_hung_disk_serves_and_returns_with_what_it_has_served() {
    let dir = TempDir::for_cluster("hung-disk");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    cluster.ensure_leader(0).await;
    cluster.assert_consistent().await;
    let Some(hang) = Injection::hung_syncs(cluster.server(1)) else { return };

    let mut revision = 0;
    for _ in 0..20 {
        revision = cluster.put(1, "k").await.expect("a quorum has working disks");
    }

    hang.kill_with(cluster.server(1));
    cluster.kill(1);
    cluster.start(1);

    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let response: pb::RangeResponse =
        cluster.retrying(1).unary(request::RANGE, &read).await.expect("the member has caught up");
    assert_eq!(response.kvs[0].mod_revision, revision);
}

#[tokio::test]
async fn member_that_has_missed_6000_puts_gets_only_the_entries() {
    use std::os::unix::fs::MetadataExt as _;

    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("absence");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    cluster.ensure_leader(1).await;
    cluster.assert_consistent().await;

    // The leader leaves, as in the last step of a rolling restart.
    let db = cluster.member_file(1, "snap/db");
    let old_db = std::fs::File::open(&db).unwrap();
    cluster.stop(1);
    cluster.put_with_retry(0, "k").await;

    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..32 {
        let client = cluster.retrying(0);
        writers.spawn(async move {
            for _ in 0..200 {
                let put = request::put("k", "v");
                client.unary::<_, pb::PutResponse>(request::PUT, &put).await.unwrap();
            }
        });
    }
    writers.join_all().await;

    cluster.start(1);
    cluster.assert_consistent().await;
    assert_eq!(db.metadata().unwrap().ino(), old_db.metadata().unwrap().ino());
}
