//! Tests a lagging follower catching up under write load, and prints put latencies before and during the catch-up.
//!
//! For a larger manual run, set `OXETCD_CATCH_UP=262144` (the number of 4 KiB values, 1 GiB in total). Set `OXETCD_BIN` to measure Go etcd instead.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::places::{count, our_etcd};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use oxetcd_tests::{ask, web};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tonic::Status;

const WRITERS: u64 = 64;
/// Number of clients that send periodic puts while the follower catches up.
const OTHERS: usize = 8;
const PACE: Duration = Duration::from_millis(2);
/// How long to measure baseline put latency before stopping the follower.
const BEFORE: Duration = Duration::from_secs(2);

/// Writes `keys` values of 4 KiB to a member from concurrent clients. Returns the last revision.
async fn fill(seats: &Seats, through: usize, name: &str, keys: u64) -> i64 {
    let value = "v".repeat(4096);
    let writers = (0..WRITERS).map(|writer| {
        let (wire, value, name) = (seats.steady(through), value.clone(), name.to_owned());
        tokio::spawn(async move {
            for n in (writer..keys).step_by(WRITERS as usize) {
                let put = ask::put(&format!("{name}{n}"), &value);
                let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &put).await;
                done.unwrap_or_else(|e| panic!("{name}{n}: {e}"));
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.expect("put failed");
    }
    seats.put_soon(through, name).await
}

/// Sends periodic puts until `stop` is set. Returns their latencies.
async fn puts(wire: Wire, is_over: Arc<AtomicBool>) -> Vec<Duration> {
    let mut took = Vec::new();
    let mut due = tokio::time::interval(PACE);
    while !is_over.load(Ordering::Relaxed) {
        due.tick().await;
        let began = Instant::now();
        let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put("beside", "v")).await;
        done.expect("put should succeed with a quorum");
        took.push(began.elapsed());
    }
    took
}

/// Sends puts on every connection until `end` completes. Returns the put count, p99 latency and maximum latency.
async fn waits(wires: Vec<Wire>, end: impl Future<Output = ()>) -> (usize, Duration, Duration) {
    let is_over = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = wires.into_iter().map(|wire| tokio::spawn(puts(wire, is_over.clone()))).collect();
    end.await;
    is_over.store(true, Ordering::Relaxed);
    let mut took = Vec::new();
    for client in clients {
        took.extend(client.await.expect("put failed"));
    }
    took.sort_unstable();
    (took.len(), took[took.len() * 99 / 100], took[took.len() - 1])
}

/// Writes `keys` keys, stops a follower, writes `missed` more and restarts it. Returns the number of database snapshots that the follower received.
async fn comes_back(flags: &[&str], keys: u64, missed: u64) -> f64 {
    let folder = TempDir::new("catch-up");
    let flags = [&["--quota-backend-bytes=8589934592"], flags].concat();
    let mut seats = Seats::found(&vec![our_etcd(); 3], folder.path(), &flags);
    let leader = seats.leader().await;
    let follower = (leader + 1) % 3;
    fill(&seats, leader, "key", keys).await;
    let others = || (0..OTHERS).map(|_| seats.steady(leader)).collect::<Vec<_>>();
    let (before, others) = (waits(others(), tokio::time::sleep(BEFORE)).await, others());
    seats.stop(follower);
    let revision = fill(&seats, leader, "missed", missed).await;
    let (began, (there, end)) = (Instant::now(), oneshot::channel::<()>());
    let others = tokio::spawn(waits(others, async { end.await.expect("the stop signal was dropped") }));
    // The follower does not serve clients until it has caught up.
    seats.start(follower);
    seats.reaches(follower, revision).await;
    there.send(()).expect("the background clients exited early");
    let meanwhile = others.await.expect("a background client failed");
    println!("{keys} keys, {missed} missed: caught up after {:.1?}; (put count, p99 latency, max latency):", began.elapsed());
    println!("{before:.1?} before catch-up, {meanwhile:.1?} during catch-up");
    seats.agree().await;
    let backend = seats.server(follower).launch().data_dir.join("member/snap/db");
    assert_eq!(std::fs::metadata(backend).expect("failed to stat the file").mode() & 0o777, 0o600);
    let page = web::send(&seats.server(follower).client_address(), "GET", "/metrics", &[], "").body;
    let received = page.lines().filter(|line| line.starts_with("etcd_network_snapshot_receive_success{"));
    received.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_far_behind_gets_the_database_under_load() {
    let keys = count("OXETCD_CATCH_UP", 3_000);
    let received = comes_back(&["--snapshot-count=100", "--snapshot-catchup-entries=100"], keys, keys / 8).await;
    assert!(received >= 1.0, "the follower did not receive a database snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_less_far_behind_gets_the_log_under_load() {
    let missed = count("OXETCD_CATCH_UP", 3_000) / 8;
    let received = comes_back(&["--snapshot-catchup-entries=1000000"], 0, missed).await;
    assert!(received < 1.0, "the follower unexpectedly received a database snapshot");
}
