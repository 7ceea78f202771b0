//! Tests a lagging follower catching up under write load, and prints put latencies before and
//! during the catch-up.
//!
//! For a larger manual run, set `OXETCD_CATCH_UP=262144` (the number of 4 KiB values, 1 GiB in
//! total). Set `OXETCD_BIN` to measure Go etcd instead.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{env_count, oxetcd_binary};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, web};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tonic::Status;

const WRITERS: u64 = 64;
/// Number of clients that send periodic puts while the follower catches up.
const BACKGROUND_CLIENTS: usize = 8;
const PUT_INTERVAL: Duration = Duration::from_millis(2);
/// How long to measure baseline put latency before stopping the follower.
const BASELINE_DURATION: Duration = Duration::from_secs(2);

/// Writes `keys` values of 4 KiB to a member from concurrent clients. Returns the last revision.
async fn fill(cluster: &TestCluster, member: usize, name: &str, keys: u64) -> i64 {
    let value = "v".repeat(4096);
    let writers = (0..WRITERS).map(|writer| {
        let (client, value, name) = (cluster.retrying(member), value.clone(), name.to_owned());
        tokio::spawn(async move {
            for n in (writer..keys).step_by(WRITERS as usize) {
                let put = request::put(&format!("{name}{n}"), &value);
                let result: Result<pb::PutResponse, Status> =
                    client.unary(request::PUT, &put).await;
                result.unwrap_or_else(|e| panic!("{name}{n}: {e}"));
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.expect("put failed");
    }
    cluster.put_with_retry(member, name).await
}

/// Sends periodic puts until `stop` is set. Returns their latencies.
async fn puts(client: Wire, stop: Arc<AtomicBool>) -> Vec<Duration> {
    let mut latencies = Vec::new();
    let mut ticker = tokio::time::interval(PUT_INTERVAL);
    while !stop.load(Ordering::Relaxed) {
        ticker.tick().await;
        let start = Instant::now();
        let result: Result<pb::PutResponse, Status> =
            client.unary(request::PUT, &request::put("beside", "v")).await;
        result.expect("put should succeed with a quorum");
        latencies.push(start.elapsed());
    }
    latencies
}

/// Sends puts on every connection until `end` completes. Returns the put count, p99 latency and
/// maximum latency.
async fn measure_latency(
    connections: Vec<Wire>,
    end: impl Future<Output = ()>,
) -> (usize, Duration, Duration) {
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> =
        connections.into_iter().map(|client| tokio::spawn(puts(client, stop.clone()))).collect();
    end.await;
    stop.store(true, Ordering::Relaxed);
    let mut latencies = Vec::new();
    for client in clients {
        latencies.extend(client.await.expect("put failed"));
    }
    latencies.sort_unstable();
    (latencies.len(), latencies[latencies.len() * 99 / 100], latencies[latencies.len() - 1])
}

/// Writes `keys` keys, stops a follower, writes `missed` more and restarts it. Returns the number
/// of database snapshots that the follower received.
async fn run_catch_up(flags: &[&str], keys: u64, missed: u64) -> f64 {
    let dir = TempDir::new("catch-up");
    let flags = [&["--quota-backend-bytes=8589934592"], flags].concat();
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &flags);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    fill(&cluster, leader, "key", keys).await;
    let background =
        || (0..BACKGROUND_CLIENTS).map(|_| cluster.retrying(leader)).collect::<Vec<_>>();
    let (before, background) =
        (measure_latency(background(), tokio::time::sleep(BASELINE_DURATION)).await, background());
    cluster.stop(follower);
    let revision = fill(&cluster, leader, "missed", missed).await;
    let (start, (caught_up, end)) = (Instant::now(), oneshot::channel::<()>());
    let background = tokio::spawn(measure_latency(background, async {
        end.await.expect("the stop signal was dropped")
    }));
    // The follower does not serve clients until it has caught up.
    cluster.start(follower);
    cluster.wait_for_revision(follower, revision).await;
    caught_up.send(()).expect("the background clients exited early");
    let during = background.await.expect("a background client failed");
    println!(
        "{keys} keys, {missed} missed: caught up after {:.1?}; (put count, p99 latency, max \
         latency):",
        start.elapsed()
    );
    println!("{before:.1?} before catch-up, {during:.1?} during catch-up");
    cluster.assert_consistent().await;
    let backend = cluster.server(follower).launch().data_dir.join("member/snap/db");
    assert_eq!(std::fs::metadata(backend).expect("failed to stat the file").mode() & 0o777, 0o600);
    let page =
        web::send(&cluster.server(follower).client_address(), "GET", "/metrics", &[], "").body;
    let received =
        page.lines().filter(|line| line.starts_with("etcd_network_snapshot_receive_success{"));
    received.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up_from_db_snapshot_under_load() {
    oxetcd_e2e::long_test!();
    let keys = env_count("OXETCD_CATCH_UP", 3_000);
    let received =
        run_catch_up(&["--snapshot-count=100", "--snapshot-catchup-entries=100"], keys, keys / 8)
            .await;
    assert!(received >= 1.0, "the follower did not receive a database snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_catches_up_from_raft_log_under_load() {
    oxetcd_e2e::long_test!();
    let missed = env_count("OXETCD_CATCH_UP", 3_000) / 8;
    let received = run_catch_up(&["--snapshot-catchup-entries=1000000"], 0, missed).await;
    assert!(received < 1.0, "the follower unexpectedly received a database snapshot");
}

/// Returns the bytes that member `n` has received from its peers since its start.
fn received_bytes(cluster: &TestCluster, n: usize) -> f64 {
    let (_, page) = oxetcd_e2e::http::get(&cluster.server(n).client_address(), "/metrics");
    let series =
        page.lines().filter(|line| line.starts_with("etcd_network_peer_received_bytes_total"));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[tokio::test]
async fn follower_with_little_memory_gets_each_entry_about_once() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("small-follower");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.stop(follower);

    let client = cluster.retrying(leader);
    for n in 0..1000 {
        let put = request::put(&n.to_string(), &"v".repeat(100_000));
        let _: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();
    }
    let revision = cluster.put_with_retry(leader, "last").await;

    *cluster.launch(follower) =
        cluster.launch(follower).clone().with_flags(&["--memory-limit=128MiB"]);
    cluster.start(follower);
    cluster.wait_for_revision(follower, revision).await;

    let megabytes = received_bytes(&cluster, follower) / 1e6;
    println!("received {megabytes:.0} MB");
    assert!((100.0..130.0).contains(&megabytes), "received {megabytes:.0} MB");
}
