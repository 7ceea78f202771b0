//! Checks that a cluster of N members tolerates (N - 1) / 2 failures. With one more failure, writes
//! and linearizable reads return Go etcd's errors while serializable reads still work. The cluster
//! recovers when a member returns.

use api::pb::{etcdserverpb as pb, grpc_health_v1 as health};
use health::health_check_response::ServingStatus;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use prost::Message as _;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;
use tonic::{Code, Status};

/// Half the default timeouts, so that requests without a quorum fail sooner.
const FLAGS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// The errors that etcd may return when there is no quorum.
const NO_QUORUM_ERRORS: [&str; 4] = [
    "etcdserver: no leader",
    "etcdserver: request timed out",
    "etcdserver: request timed out, possibly due to previous leader failure",
    "etcdserver: request timed out, possibly due to connection lost",
];

async fn reads(client: &Wire, serializable: bool) -> Result<i64, Status> {
    let request = pb::RangeRequest { serializable, ..request::get("before") };
    let found: Result<pb::RangeResponse, Status> = client.unary(request::RANGE, &request).await;
    found.map(|found| found.count)
}

/// Sends a put and a linearizable read to all running members concurrently. Asserts that they fail
/// and returns the distinct errors.
async fn collect_no_quorum_errors(cluster: &TestCluster) -> BTreeSet<String> {
    let all = async |n: usize| {
        [
            cluster.put(n, "never").await.err(),
            reads(&Wire::lazy(&cluster.url(n), RPC_TIMEOUT), false).await.err(),
        ]
    };
    let running = cluster.running();
    let requests = running.into_iter().map(all);
    let mut errors = BTreeSet::new();
    for responses in join_all(requests).await {
        for (operation, response) in ["a put", "a linearizable read"].into_iter().zip(responses) {
            let error =
                response.unwrap_or_else(|| panic!("{operation} was served without a quorum"));
            let known = error.code() == Code::Unavailable
                && NO_QUORUM_ERRORS.contains(&error.message())
                || (error.code(), error.message())
                    == (Code::DeadlineExceeded, api::Error::NOT_PROPOSED.message());
            assert!(known, "{operation}: {error:?}\n{}", cluster.logs());
            errors.insert(format!("{operation}: {}", error.message()));
        }
    }
    errors
}

/// Runs futures concurrently and returns their outputs in order.
async fn join_all<T>(all: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut waiting: Vec<_> = all.map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|context| {
        for (future, result) in &mut waiting {
            if result.is_none()
                && let std::task::Poll::Ready(response) = future.as_mut().poll(context)
            {
                *result = Some(response);
            }
        }
        if waiting.iter().all(|(_, result)| result.is_some()) {
            std::task::Poll::Ready(())
        } else {
            std::task::Poll::Pending
        }
    })
    .await;
    waiting.into_iter().filter_map(|(_, result)| result).collect()
}

/// Kills the leader if `n` is 0, and an arbitrary running member otherwise.
async fn kill_one(cluster: &mut TestCluster, n: usize) {
    let victim = if n == 0 {
        cluster.leader().await
    } else {
        cluster.running()[n % cluster.running().len()]
    };
    cluster.kill(victim);
}

async fn check_fault_tolerance(binary: &Path, count: usize) {
    let (dir, start) = (TempDir::for_cluster("tolerance"), Instant::now());
    let mut cluster = TestCluster::bootstrap(&vec![binary.to_owned(); count], dir.path(), &FLAGS);
    cluster.put_with_retry(0, "before").await;
    cluster.assert_consistent().await;
    let tolerated = (count - 1) / 2;
    for n in 0..tolerated {
        kill_one(&mut cluster, n).await;
    }
    for n in cluster.running() {
        cluster.put_with_retry(n, "while").await;
        assert_eq!(reads(&cluster.retrying(n), false).await.expect("range request failed"), 1);
    }
    kill_one(&mut cluster, tolerated).await;
    for n in cluster.running() {
        assert_eq!(
            reads(&cluster.wire(n), true)
                .await
                .expect("a serializable read should work without a quorum"),
            1
        );
    }
    let errors = collect_no_quorum_errors(&cluster).await;
    let down: Vec<usize> = (0..count).filter(|n| !cluster.running().contains(n)).collect();
    // Restarting one member restores the quorum, also in a single-member cluster.
    cluster.start_members(&down[..1]);
    for n in cluster.running() {
        cluster.put_with_retry(n, "after").await;
    }
    cluster.start_members(&down[1..]);
    cluster.assert_consistent().await;
    println!(
        "{count} members tolerate {tolerated} failures; errors without a quorum: {errors:?}; took \
         {:.1?}",
        start.elapsed()
    );
}

#[tokio::test]
async fn one_and_two_members_tolerate_no_failure() {
    oxetcd_e2e::long_test!();
    check_fault_tolerance(&oxetcd_binary(), 1).await;
    check_fault_tolerance(&oxetcd_binary(), 2).await;
}

#[tokio::test]
async fn three_members_tolerate_one_failure() {
    check_fault_tolerance(&oxetcd_binary(), 3).await;
}

#[tokio::test]
async fn four_members_tolerate_one_failure() {
    oxetcd_e2e::long_test!();
    check_fault_tolerance(&oxetcd_binary(), 4).await;
}

#[tokio::test]
async fn five_members_tolerate_two_failures() {
    oxetcd_e2e::long_test!();
    check_fault_tolerance(&oxetcd_binary(), 5).await;
}

#[tokio::test]
async fn seven_members_tolerate_three_failures() {
    oxetcd_e2e::long_test!();
    check_fault_tolerance(&oxetcd_binary(), 7).await;
}

/// Runs the fault tolerance check on a Go etcd cluster, to confirm that `NO_QUORUM_ERRORS` matches
/// the errors that Go etcd returns.
#[tokio::test]
async fn three_go_members_tolerate_one_failure() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    check_fault_tolerance(&reference.program("3.7", "etcd"), 3).await;
}

const HEALTH: &str = "/grpc.health.v1.Health/Check";

/// As in Go etcd, calls and open streams with `hasleader` metadata fail when there is no leader.
/// Other calls that need no leader are still served.
#[tokio::test]
async fn require_leader_calls_fail_without_leader() {
    oxetcd_e2e::long_test!();
    requires_a_leader(&oxetcd_binary()).await;
    if let Some(reference) = Reference::find() {
        requires_a_leader(&reference.program("3.7", "etcd")).await;
    }
}

async fn requires_a_leader(program: &Path) {
    const REQUIRED: &[(&str, &str)] = &[("hasleader", "true")];
    let dir = TempDir::for_cluster("hasleader");
    let mut cluster = TestCluster::bootstrap(&vec![program.to_owned(); 2], dir.path(), &FLAGS);
    cluster.put_with_retry(0, "before").await;
    let client = Wire::connect(&cluster.url(0)).await;
    let create = pb::watch_request::RequestUnion::CreateRequest(request::watch("after", ""));
    let create = pb::WatchRequest { request_union: Some(create) }.encode_to_vec();
    let mut plain_watch = client.stream(request::WATCH, create.clone().into(), &[]);
    let created: Option<pb::WatchResponse> =
        plain_watch.next().await.expect("failed to create the watch");
    assert!(created.expect("expected a response").created);
    // Retry, because a machine stall can briefly leave the cluster without a leader.
    let mut leader_watch = loop {
        let mut stream = client.stream(request::WATCH, create.clone().into(), REQUIRED);
        match stream.next::<pb::WatchResponse>().await {
            Ok(created) => {
                break created
                    .filter(|created| created.created)
                    .map(|_| stream)
                    .expect("expected a response");
            }
            Err(error) => assert_eq!(error.message(), "etcdserver: no leader"),
        }
    };
    cluster.kill(1);
    let status = leader_watch
        .next::<pb::WatchResponse>()
        .await
        .expect_err("the call should fail without a leader");
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    // Even a serializable read fails if the client sets `hasleader`.
    let read = pb::RangeRequest { serializable: true, ..request::get("before") }.encode_to_vec();
    let refused = client
        .bytes(request::RANGE, read.into(), REQUIRED)
        .await
        .expect_err("the call should fail without a leader");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
    assert_eq!(
        reads(&client, true).await.expect("a serializable read should work without a quorum"),
        1
    );
    // The gRPC health check must report SERVING even without a leader. Otherwise a liveness probe
    // would restart a healthy member because its peers are down.
    let health: health::HealthCheckResponse = client
        .unary(HEALTH, &health::HealthCheckRequest::default())
        .await
        .expect("health check failed");
    assert_eq!(health.status(), ServingStatus::Serving);
    cluster.start(1);
    cluster.put_with_retry(0, "after").await;
    let event: Option<pb::WatchResponse> = plain_watch.next().await.expect("the stream failed");
    assert!(!event.expect("expected a response").events.is_empty());
}
