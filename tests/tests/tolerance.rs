//! Of N members (N − 1) / 2 may be down: the others serve. With one more down writes and linearizable reads are refused as
//! etcd refuses them, serializable reads work, and when it is back everything does.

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

/// Half of what members do by default, so that the test need not wait as long for what must fail.
const FLAGS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// What etcd says where there is no quorum, however it comes to know.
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

/// All refusals of puts and of linearizable reads, asked everywhere at once.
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

/// Waits for all of them at once.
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

/// Kills a member: the leader first, then any.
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
        assert_eq!(reads(&seats.steady(n), false).await.expect("a quorum is there"), 1);
    }
    one_down(&mut seats, tolerated).await;
    for n in seats.running() {
        assert_eq!(reads(&seats.wire(n), true).await.expect("a serializable read needs nobody"), 1);
    }
    let said = refusals(&seats).await;
    let down: Vec<usize> = (0..count).filter(|n| !seats.running().contains(n)).collect();
    // One of them makes the quorum; where that one was all there was, it is alone.
    seats.start_these(&down[..1]);
    for n in seats.running() {
        seats.put_soon(n, "after").await;
    }
    seats.start_these(&down[1..]);
    seats.agree().await;
    println!("{count} members, {tolerated} may be down; then {said:?}; {:.1?}", began.elapsed());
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

/// So do Go's, by the same list of words.
#[tokio::test]
async fn three_members_of_gos_do_the_same() {
    let Some(reference) = Reference::find() else { return };
    tolerates(&reference.program("3.7", "etcd"), 3).await;
}

const HEALTH: &str = "/grpc.health.v1.Health/Check";

/// Who requires a leader (`hasleader`) is told that there is none, on streams that are open, too; others are served what needs
/// none. So it is with Go's.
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
    let created: Option<pb::WatchResponse> = does_not.next().await.expect("it needs no leader");
    assert!(created.expect("an answer").created);
    // A machine that stands still may cost them the leader for a moment.
    let mut requires = loop {
        let mut stream = wire.stream(ask::WATCH, create.clone().into(), REQUIRED);
        match stream.next::<pb::WatchResponse>().await {
            Ok(created) => break created.filter(|created| created.created).map(|_| stream).expect("an answer"),
            Err(error) => assert_eq!(error.message(), "etcdserver: no leader"),
        }
    };
    seats.kill(1);
    let ended = requires.next::<pb::WatchResponse>().await.expect_err("there is no leader");
    assert_eq!((ended.code(), ended.message()), (Code::Unavailable, "etcdserver: no leader"));
    // A read that needs no leader, by somebody who wants one all the same.
    let read = pb::RangeRequest { serializable: true, ..ask::get("before") }.encode_to_vec();
    let refused = wire.bytes(ask::RANGE, read.into(), REQUIRED).await.expect_err("there is no leader");
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
    assert_eq!(reads(&wire, true).await.expect("it needs none"), 1);
    // A gRPC liveness probe must not restart a member because its peers are down.
    let health: health::HealthCheckResponse =
        wire.unary(HEALTH, &health::HealthCheckRequest::default()).await.expect("a health check");
    assert_eq!(health.status(), ServingStatus::Serving);
    seats.start(1);
    seats.put_soon(0, "after").await;
    let event: Option<pb::WatchResponse> = does_not.next().await.expect("its stream is open");
    assert!(!event.expect("an answer").events.is_empty());
}
