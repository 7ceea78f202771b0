//! Checks that a cluster of N members tolerates (N - 1) / 2 failures. With one more failure, writes and linearizable reads return Go etcd's errors while serializable reads still work. The cluster recovers when a member returns.

use api::pb::{etcdserverpb as pb, grpc_health_v1 as health};
use health::health_check_response::ServingStatus;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::places::{Reference, our_etcd};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::{PATIENCE, Wire};
use prost::Message as _;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;
use tonic::{Code, Status};

/// Half the default timeouts, so that requests without a quorum fail sooner.
const FLAGS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// The errors that etcd may return when there is no quorum.
const REFUSALS: [&str; 4] = [
    "etcdserver: no leader",
    "etcdserver: request timed out",
    "etcdserver: request timed out, possibly due to previous leader failure",
    "etcdserver: request timed out, possibly due to connection lost",
];

async fn reads(wire: &Wire, serializable: bool) -> Result<i64, Status> {
    let request = pb::RangeRequest { serializable, ..ask::get("before") };
    let found: Result<pb::RangeResponse, Status> = wire.unary(ask::RANGE, &request).await;
    found.map(|found| found.count)
}

/// Sends a put and a linearizable read to all running members concurrently. Asserts that they fail and returns the distinct errors.
async fn refusals(seats: &Seats) -> BTreeSet<String> {
    let all = async |n: usize| {
        [seats.put(n, "never").await.err(), reads(&Wire::lazy(&seats.url(n), PATIENCE), false).await.err()]
    };
    let running = seats.running();
    let asked = running.into_iter().map(all);
    let mut said = BTreeSet::new();
    for answers in together(asked).await {
        for (what, answer) in ["a put", "a linearizable read"].into_iter().zip(answers) {
            let error = answer.unwrap_or_else(|| panic!("{what} was served without a quorum"));
            let known = error.code() == Code::Unavailable && REFUSALS.contains(&error.message())
                || (error.code(), error.message()) == (Code::DeadlineExceeded, api::Error::NOT_PROPOSED.message());
            assert!(known, "{what}: {error:?}\n{}", seats.logs());
            said.insert(format!("{what}: {}", error.message()));
        }
    }
    said
}

/// Runs futures concurrently and returns their outputs in order.
async fn together<T>(all: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut waiting: Vec<_> = all.map(|one| (Box::pin(one), None)).collect();
    std::future::poll_fn(|context| {
        for (one, done) in &mut waiting {
            if done.is_none()
                && let std::task::Poll::Ready(answer) = one.as_mut().poll(context)
            {
                *done = Some(answer);
            }
        }
        if waiting.iter().all(|(_, done)| done.is_some()) {
            std::task::Poll::Ready(())
        } else {
            std::task::Poll::Pending
        }
    })
    .await;
    waiting.into_iter().filter_map(|(_, done)| done).collect()
}

/// Kills the leader if `n` is 0, and an arbitrary running member otherwise.
async fn one_down(seats: &mut Seats, n: usize) {
    let victim = if n == 0 { seats.leader().await } else { seats.running()[n % seats.running().len()] };
    seats.kill(victim);
}

async fn tolerates(binary: &Path, count: usize) {
    let (folder, began) = (TempDir::for_cluster("tolerance"), Instant::now());
    let mut seats = Seats::found(&vec![binary.to_owned(); count], folder.path(), &FLAGS);
    seats.put_soon(0, "before").await;
    seats.agree().await;
    let tolerated = (count - 1) / 2;
    for n in 0..tolerated {
        one_down(&mut seats, n).await;
    }
    for n in seats.running() {
        seats.put_soon(n, "while").await;
        assert_eq!(reads(&seats.steady(n), false).await.expect("range request failed"), 1);
    }
    one_down(&mut seats, tolerated).await;
    for n in seats.running() {
        assert_eq!(reads(&seats.wire(n), true).await.expect("a serializable read should work without a quorum"), 1);
    }
    let said = refusals(&seats).await;
    let down: Vec<usize> = (0..count).filter(|n| !seats.running().contains(n)).collect();
    // Restarting one member restores the quorum, also in a single-member cluster.
    seats.start_these(&down[..1]);
    for n in seats.running() {
        seats.put_soon(n, "after").await;
    }
    seats.start_these(&down[1..]);
    seats.agree().await;
    println!("{count} members tolerate {tolerated} failures; errors without a quorum: {said:?}; took {:.1?}", began.elapsed());
}

#[tokio::test]
async fn w1_one_and_two_members_tolerate_none() {
    tolerates(&our_etcd(), 1).await;
    tolerates(&our_etcd(), 2).await;
}

#[tokio::test]
async fn w1_three_members_tolerate_one() {
    tolerates(&our_etcd(), 3).await;
}

#[tokio::test]
async fn w1_four_members_tolerate_one() {
    tolerates(&our_etcd(), 4).await;
}

#[tokio::test]
async fn w1_five_members_tolerate_two() {
    tolerates(&our_etcd(), 5).await;
}

#[tokio::test]
async fn w1_seven_members_tolerate_three() {
    tolerates(&our_etcd(), 7).await;
}

/// Runs the same check on Go etcd to validate the list of expected errors.
#[tokio::test]
async fn three_members_of_gos_do_the_same() {
    let Some(reference) = Reference::find() else { return };
    tolerates(&reference.program("3.7", "etcd"), 3).await;
}

const HEALTH: &str = "/grpc.health.v1.Health/Check";

/// As in Go etcd, calls and open streams with `hasleader` metadata fail when there is no leader. Other calls that need no leader are still served.
#[tokio::test]
async fn who_requires_a_leader_is_told_that_there_is_none() {
    requires_a_leader(&our_etcd()).await;
    if let Some(reference) = Reference::find() {
        requires_a_leader(&reference.program("3.7", "etcd")).await;
    }
}

async fn requires_a_leader(program: &Path) {
    const REQUIRED: &[(&str, &str)] = &[("hasleader", "true")];
    let folder = TempDir::for_cluster("hasleader");
    let mut seats = Seats::found(&vec![program.to_owned(); 2], folder.path(), &FLAGS);
    seats.put_soon(0, "before").await;
    let wire = Wire::connect(&seats.url(0)).await;
    let create = pb::watch_request::RequestUnion::CreateRequest(ask::watch("after", ""));
    let create = pb::WatchRequest { request_union: Some(create) }.encode_to_vec();
    let mut does_not = wire.stream(ask::WATCH, create.clone().into(), &[]);
    let created: Option<pb::WatchResponse> = does_not.next().await.expect("failed to create the watch");
    assert!(created.expect("expected a response").created);
    // Retry, because a machine stall can briefly leave the cluster without a leader.
    let mut requires = loop {
        let mut stream = wire.stream(ask::WATCH, create.clone().into(), REQUIRED);
        match stream.next::<pb::WatchResponse>().await {
            Ok(created) => break created.filter(|created| created.created).map(|_| stream).expect("expected a response"),
            Err(error) => assert_eq!(error.message(), "etcdserver: no leader"),
        }
    };
    seats.kill(1);
    let ended = requires.next::<pb::WatchResponse>().await.expect_err("the call should fail without a leader");
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    // Even a serializable read fails if the client sets `hasleader`.
    let read = pb::RangeRequest { serializable: true, ..ask::get("before") }.encode_to_vec();
    let refused = wire.bytes(ask::RANGE, read.into(), REQUIRED).await.expect_err("the call should fail without a leader");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
    assert_eq!(reads(&wire, true).await.expect("a serializable read should work without a quorum"), 1);
    // A gRPC liveness probe must not restart a member because its peers are down.
    let health: health::HealthCheckResponse =
        wire.unary(HEALTH, &health::HealthCheckRequest::default()).await.expect("health check failed");
    assert_eq!(health.status(), ServingStatus::Serving);
    seats.start(1);
    seats.put_soon(0, "after").await;
    let event: Option<pb::WatchResponse> = does_not.next().await.expect("the stream failed");
    assert!(!event.expect("expected a response").events.is_empty());
}
