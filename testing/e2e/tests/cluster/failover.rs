//! Measures how long a three-member cluster has no leader after SIGTERM (leadership transfer) and
//! after `kill -9`. Timings are printed, and only generous upper bounds are asserted. Set
//! `OXETCD_FAILOVERS=50` for more rounds.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary};
use oxetcd_e2e::recorder::{Recorder, WorkloadConfig, verify_history};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use std::time::{Duration, Instant};

const BOUND: Duration = Duration::from_secs(10);
/// Maximum failover time after a leader crash, which allows for split votes.
const ELECTION_BOUND: Duration = Duration::from_secs(15);
/// Logged when a member starts an election on its own. The target of a leadership transfer skips
/// pre-vote and does not log it.
const PRE_CANDIDATE_LOG: &str = "became pre-candidate at term";
/// Logged when a member starts an election before its timeout.
const EARLY_ELECTION_LOG: &str = "lost all connections to leader";

/// Returns how many pre-vote campaigns the running members other than `except` have started.
fn pre_vote_count(cluster: &TestCluster, except: usize) -> usize {
    let others = cluster.running().into_iter().filter(|n| *n != except);
    others.map(|n| cluster.server(n).log().matches(PRE_CANDIDATE_LOG).count()).sum()
}

fn load(cluster: &TestCluster) -> Recorder {
    // Use a short client timeout, so that requests stuck at one member do not inflate the measured
    // failover time.
    let workload = WorkloadConfig {
        clients: 8,
        timeout: Duration::from_millis(300),
        ..WorkloadConfig::default()
    };
    Recorder::start(workload, cluster.urls())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_on_sigterm() {
    let dir = TempDir::for_cluster("handover");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let load = load(&cluster);
    let mut transfers = 0;
    for _ in 0..env_count("OXETCD_FAILOVERS", 3) {
        load.wait_for_writes(20, BOUND).await.expect("the workload stalled on a healthy cluster");
        let leader = cluster.leader().await;
        let old = cluster.id(leader).await;
        let before = pre_vote_count(&cluster, leader);
        let server = cluster.take_server(leader);
        let start = Instant::now();
        let shutdown = tokio::task::spawn_blocking(move || {
            server.stop();
            start.elapsed()
        });
        let failover_time = loop {
            let status =
                cluster.status(cluster.running()[0]).await.expect("failed to get the status");
            if status.leader != 0 && status.leader != old {
                break start.elapsed();
            }
            assert!(start.elapsed() < BOUND, "no new leader was elected\n{}", cluster.logs());
            tokio::task::yield_now().await;
        };
        let shutdown = shutdown.await.expect("the task panicked");
        assert!(shutdown < BOUND, "the process took {shutdown:?} to exit");
        transfers += usize::from(pre_vote_count(&cluster, leader) == before);
        println!(
            "SIGTERM: new leader after {failover_time:.1?}, process exited after {shutdown:.1?}"
        );
        cluster.start(leader);
    }
    // Require a leadership transfer in only one of the SIGTERM rounds, because a machine stall can
    // cause a regular election instead.
    assert!(transfers > 0, "no leader transferred leadership before exiting\n{}", cluster.logs());
    let summary = verify_history(&cluster, &load.finish().await).await;
    println!("{summary:?}, {transfers} leadership transfers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_killed_is_replaced() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("failover");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let load = load(&cluster);
    let mut times = Vec::new();
    let mut logs = String::new();
    for _ in 0..env_count("OXETCD_FAILOVERS", 3) {
        load.wait_for_writes(20, BOUND).await.expect("the workload stalled on a healthy cluster");
        let leader = cluster.leader().await;
        let start = Instant::now();
        cluster.kill(leader);
        let served = load
            .wait_for_writes(1, ELECTION_BOUND)
            .await
            .unwrap_or_else(|e| panic!("{e}\n{}", cluster.logs()));
        times.push(served - start);

        // A member's log starts again when it is killed in a later round.
        logs += &cluster.logs();
        cluster.start(leader);
    }
    let logged =
        [PRE_CANDIDATE_LOG, "became leader at term", "raft.node: "].map(|text| logs.contains(text));
    assert_eq!(logged, [true; 3], "elections should be logged:\n{logs}");
    times.sort_unstable();
    let percentile = |percent: usize| times[(times.len() * percent).div_ceil(100).max(1) - 1];
    println!(
        "kill -9: time to next write: p50 {:.3?}, p95 {:.3?} over {} rounds",
        percentile(50),
        percentile(95),
        times.len()
    );
    let summary = verify_history(&cluster, &load.finish().await).await;
    println!("{summary:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_dead_leader_is_replaced_before_the_election_timeout() {
    let dir = TempDir::for_cluster("early-election");
    let binaries = vec![oxetcd_binary(); 3];
    let (mut cluster, proxies) =
        TestCluster::bootstrap_behind_proxies(&binaries, dir.path(), &[], |_| Duration::ZERO);

    // From here on, only member 0 has a timer that can expire during the test.
    for follower in [1, 2] {
        cluster.stop(follower);
        let flags = ["--election-timeout=50000", "--initial-election-tick-advance=false"];
        cluster.launch(follower).flags.extend(flags.map(String::from));
        cluster.start(follower);
    }
    cluster.ensure_leader(0).await;

    // The leader has four streams with each follower, and so do the followers with each other.
    let streams_opened = |n| cluster.server(n).log().matches("established TCP streaming").count();
    let all_opened = async |count| [1, 2].into_iter().all(|n| streams_opened(n) >= count);
    cluster.wait_until("all streams", async || all_opened(8).await).await;

    let before = [1, 2].map(streams_opened);
    for proxy in &proxies {
        proxy.reset();
    }
    let all_reopened = async || [1, 2].into_iter().all(|n| streams_opened(n) >= before[n - 1] + 8);
    cluster.wait_until("new streams", all_reopened).await;
    assert!(!cluster.server(2).log().contains(EARLY_ELECTION_LOG), "{}", cluster.logs());

    // A read at the leader makes it send heartbeats, which show that it is not Go etcd.
    let _: pb::RangeResponse =
        cluster.retrying(0).unary(request::RANGE, &request::get("k")).await.expect("get failed");
    cluster.assert_consistent().await;

    cluster.kill(0);
    let wire = Wire::lazy(&cluster.url(1), ELECTION_BOUND);
    let result = wire.unary(request::PUT, &request::put("k", "v")).await;
    let _: pb::PutResponse = result.unwrap_or_else(|e| panic!("{e}\n{}", cluster.logs()));
}

/// Go etcd would fail these writes after 7 s. Go members must tolerate the term that oxetcd sets in
/// forwarded proposals.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_sent_to_a_dead_leader_are_applied_exactly_once() {
    const WRITES: usize = 20;
    oxetcd_e2e::long_test!();
    for peer in [Some(oxetcd_binary()), go_etcd("3.7")].into_iter().flatten() {
        let dir = TempDir::for_cluster("retry");
        let flags = ["--election-timeout=500", "--heartbeat-interval=50"];
        let is_go = peer != oxetcd_binary();
        let mut cluster =
            TestCluster::bootstrap(&[peer.clone(), oxetcd_binary(), peer], dir.path(), &flags);
        cluster.ensure_leader(0).await;
        cluster.kill(0);
        let mut puts = tokio::task::JoinSet::new();
        for _ in 0..WRITES {
            let wire = Wire::lazy(&cluster.url(1), ELECTION_BOUND);
            puts.spawn(async move { wire.unary(request::PUT, &request::put("k", "v")).await });
        }
        for result in puts.join_all().await {
            let _: pb::PutResponse = result.unwrap_or_else(|e| panic!("{e}\n{}", cluster.logs()));
        }
        let was_early = cluster.server(1).log().contains(EARLY_ELECTION_LOG);
        assert!(!(is_go && was_early), "a Go leader's leases rely on the election timeout");

        cluster.start(0);
        cluster.assert_consistent().await;
        let read: pb::RangeResponse = cluster
            .retrying(0)
            .unary(request::RANGE, &request::get("k"))
            .await
            .expect("get failed");
        assert_eq!(read.kvs[0].version, WRITES as i64);
    }
}
