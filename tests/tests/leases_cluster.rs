//! Tests leases in a cluster: any member accepts lease requests, the leader tracks expiry, and leases survive leader changes. If `OXETCD_REFERENCE` is set, also tests forwarding between oxetcd and Go etcd members in both directions.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::places::{go_etcd, our_etcd};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::{Stream, Wire};
use prost::Message;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tonic::Status;

const PATIENCE: Duration = Duration::from_secs(120);

/// Grants a lease and attaches `key` to it. Retries with a new lease if it expires before the put.
async fn grant(wire: &Wire, ttl: i64, key: &str) -> i64 {
    loop {
        let (request, begun) = (pb::LeaseGrantRequest { ttl, id: 0 }, Instant::now());
        let granted: pb::LeaseGrantResponse = wire.unary(ask::GRANT, &request).await.expect("lease grant failed");
        let put = pb::PutRequest { lease: granted.id, ..ask::put(key, "v") };
        let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &put).await;
        let may_have_ended = begun.elapsed().as_secs() >= ttl as u64;
        match done {
            Ok(_) => return granted.id,
            Err(e) if e.message() == api::Error::LeaseNotFound.message() && may_have_ended => {}
            Err(e) => panic!("put failed: {e}"),
        }
    }
}

/// Sends LeaseTimeToLive, retrying on the `leader changed` error that Go etcd members can return.
async fn left(wire: &Wire, id: i64) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let until = Instant::now() + PATIENCE;
    loop {
        let answer = wire.unary(ask::TIME_TO_LIVE, &pb::LeaseTimeToLiveRequest { id, keys: true }).await;
        if !answer
            .as_ref()
            .is_err_and(|e: &Status| e.message() == "etcdserver: leader changed" && Instant::now() < until)
        {
            return answer;
        }
    }
}

/// Asserts that every running member reports the lease with the expected TTL and key.
async fn assert_alive(seats: &Seats, id: i64, granted_ttl: i64, key: &str) {
    for n in seats.running() {
        let left = left(&seats.steady(n), id).await.expect("LeaseTimeToLive failed");
        assert_eq!((left.granted_ttl, left.keys), (granted_ttl, vec![key.to_owned().into()]));
        // A new leader extends every lease by one election timeout.
        assert!((granted_ttl - 15..=granted_ttl + 1).contains(&left.ttl), "{}", left.ttl);
    }
}

async fn wait_until_gone(seats: &Seats, key: &str) {
    let until = Instant::now() + PATIENCE;
    let serializable = pb::RangeRequest { serializable: true, ..ask::get(key) };
    for n in seats.running() {
        let wire = seats.steady(n);
        while !wire.unary::<_, pb::RangeResponse>(ask::RANGE, &serializable).await.expect("range request failed").kvs.is_empty() {
            assert!(Instant::now() < until, "{key} was not deleted:\n{}", seats.logs());
        }
    }
}

async fn keep_alive(stream: &mut Stream, id: i64) -> i64 {
    stream.send(&pb::LeaseKeepAliveRequest { id });
    let kept: pb::LeaseKeepAliveResponse = stream.next().await.expect("lease keep-alive failed").expect("expected a response");
    kept.ttl
}

/// Renews a 2 s lease for 3 s. Returns `false` if two renewals were more than 1 s apart, because the lease may then have expired legitimately.
async fn lives(granted: Instant, first_answer: i64, stream: &mut Stream, id: i64) -> bool {
    let until = Instant::now() + Duration::from_secs(3);
    let (mut kept, mut ttl) = (granted, first_answer);
    while Instant::now() < until {
        if kept.elapsed() > Duration::from_secs(1) {
            return false;
        }
        assert_eq!(ttl, 2, "unexpected TTL {:?} after the last renewal", kept.elapsed());
        kept = Instant::now();
        ttl = keep_alive(stream, id).await;
    }
    true
}

/// Checks lease renewal, expiry and failover with member 0 as leader and requests sent to member 1. In a mixed cluster, these two run different implementations.
async fn are_kept(binaries: [PathBuf; 3]) {
    let folder = TempDir::for_cluster("leases");
    let mut seats = Seats::found(&binaries, folder.path(), &[]);
    seats.let_lead(0).await;
    let follower = seats.steady(1);
    let long = grant(&follower, 60, "long").await;
    assert_alive(&seats, long, 60, "long").await;

    // Keep a lease alive for one second longer than its TTL.
    let (mut stream, short) = loop {
        let begun = Instant::now();
        let short = grant(&follower, 2, "short").await;
        let request = pb::LeaseKeepAliveRequest { id: short };
        let mut stream = follower.stream(ask::KEEP_ALIVE, request.encode_to_vec().into(), &[]);
        let first_answer: pb::LeaseKeepAliveResponse = stream.next().await.expect("lease keep-alive failed").expect("expected a response");
        if lives(begun, first_answer.ttl, &mut stream, short).await {
            break (stream, short);
        }
        println!("the test machine stalled; retrying with a new lease");
        wait_until_gone(&seats, "short").await;
    };
    assert_eq!(keep_alive(&mut stream, 0x7777).await, 0, "an unknown lease should have TTL 0");
    wait_until_gone(&seats, "short").await;
    assert_eq!(left(&follower, short).await.expect("expected a response").ttl, -1);

    seats.let_lead(0).await;
    seats.kill(0);
    let second = seats.leader().await;
    assert_alive(&seats, long, 60, "long").await;
    seats.start(0);
    assert_alive(&seats, long, 60, "long").await;
    let expiring = grant(&seats.steady(0), 2, "expiring").await;
    wait_until_gone(&seats, "expiring").await;
    assert_eq!(left(&seats.steady(second), expiring).await.expect("expected a response").ttl, -1);
    let revoke = pb::LeaseRevokeRequest { id: long };
    seats.steady(0).unary::<_, pb::LeaseRevokeResponse>(ask::REVOKE, &revoke).await.expect("lease revoke failed");
    wait_until_gone(&seats, "long").await;
    seats.agree().await;
}

#[tokio::test]
async fn leases_outlive_their_leaders() {
    are_kept([our_etcd(), our_etcd(), our_etcd()]).await;
}

/// A session manager renews all of its leases at once. They arrive faster than a follower can forward them.
#[tokio::test]
async fn a_follower_queues_a_burst_of_keepalives() {
    const PER_STREAM: usize = 1000;
    let folder = TempDir::for_cluster("keepalive-burst");
    // The request timeout grows with the election timeout.
    let seats = Seats::found(&[our_etcd(), our_etcd()], folder.path(), &["--election-timeout=10000"]);
    let follower = seats.leader().await ^ 1;
    let wire = seats.steady(follower);
    let request = pb::LeaseKeepAliveRequest { id: grant(&wire, 600, "k").await };
    let mut streams = [(); 6].map(|()| wire.stream(ask::KEEP_ALIVE, request.encode_to_vec().into(), &[]));
    for stream in &mut streams {
        (1..PER_STREAM).for_each(|_| stream.send(&request));
    }
    for stream in &mut streams {
        for _ in 0..PER_STREAM {
            let kept: pb::LeaseKeepAliveResponse = stream.next().await.expect("the request was rejected").expect("expected a response");
            assert_eq!(kept.ttl, 600);
        }
    }
}

async fn are_kept_beside(version: &str) {
    let Some(go) = go_etcd(version) else { return };
    are_kept([our_etcd(), go.clone(), our_etcd()]).await;
    are_kept([go.clone(), our_etcd(), go]).await;
}

#[tokio::test]
async fn leases_are_kept_beside_gos_members() {
    are_kept_beside("3.7").await;
}

#[tokio::test]
async fn leases_are_kept_beside_members_of_go_3_6() {
    are_kept_beside("3.6").await;
}

#[tokio::test]
async fn leases_are_kept_beside_members_of_go_3_5() {
    are_kept_beside("3.5").await;
}
