//! Tests Lock and Campaign calls that are blocked behind the current lock holder or election
//! leader.

use super::TIMEOUT;
use api::pb::{etcdserverpb as pb, v3electionpb as elect, v3lockpb as lock};
use bytes::Bytes;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::forwarder::Forwarder;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Metadata, Stream, Wire};
use prost::Message as _;
use std::time::Instant;

pub const LOCK: &str = "/v3lockpb.Lock/Lock";
pub const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
pub const OBSERVE: &str = "/v3electionpb.Election/Observe";

/// Polls until `key` is present (if `exists` is true) or absent (if it is false).
pub async fn until_exists(wire: &Wire, metadata: Metadata<'_>, key: &str, exists: bool) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found = wire
            .bytes(request::RANGE, request::get(key).encode_to_vec().into(), metadata)
            .await
            .expect("range request failed");
        if pb::RangeResponse::decode(found).expect("expected a response").kvs.is_empty() != exists {
            return;
        }
        assert!(Instant::now() < deadline, "{key} should exist: {exists}");
    }
}

/// Grants `lease` and uses it to start a Lock or Campaign call (`path`) on the name `k/q`. Returns
/// the open call once its key `k/q/<lease>` exists, which shows that it has joined the queue of
/// waiters.
pub async fn enqueue(
    wire: &Wire,
    metadata: Metadata<'_>,
    path: &'static str,
    lease: i64,
) -> Stream {
    wire.bytes(request::GRANT, request::grant(lease, 600).encode_to_vec().into(), metadata)
        .await
        .expect("lease grant failed");
    // Use a `LockRequest` for Campaign calls too, because it has the same protobuf encoding as a
    // `CampaignRequest` without a value.
    let request = lock::LockRequest { name: "k/q".into(), lease };
    let mut call = wire.stream(path, request.encode_to_vec().into(), metadata);
    call.half_close();
    until_exists(wire, metadata, &format!("k/q/{lease:x}"), true).await;
    call
}

/// Returns `Ok` if the call acquired the lock or won the election, and its error message otherwise.
pub async fn outcome(mut call: Stream) -> Result<(), String> {
    call.next::<()>()
        .await
        .map(|won| won.expect("expected a response"))
        .map_err(|status| status.message().to_owned())
}

async fn call(wire: &Wire, path: &'static str, request: impl prost::Message) -> Bytes {
    wire.bytes(path, request.encode_to_vec().into(), &[])
        .await
        .unwrap_or_else(|e| panic!("{path}: {e}"))
}

async fn revoke(wire: &Wire, id: i64) {
    call(wire, request::REVOKE, pb::LeaseRevokeRequest { id }).await;
}

#[tokio::test]
async fn a_waiter_that_loses_its_key_never_wins() {
    for (path, lost) in [(CAMPAIGN, "election: not leader"), (LOCK, "mutex: session is expired")] {
        let dir = TempDir::new("waiters");
        let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
        let wire = Wire::connect(&server.client_url()).await;
        assert_eq!(outcome(enqueue(&wire, &[], path, 1).await).await, Ok(()));
        let revoked = enqueue(&wire, &[], path, 2).await;
        let recreated = enqueue(&wire, &[], path, 3).await;
        call(&wire, request::GRANT, request::grant(4, 600)).await;
        let (client, request) = (wire.clone(), lock::LockRequest { name: "k/q".into(), lease: 4 });
        let canceled = tokio::spawn(async move { call(&client, path, request).await });
        until_exists(&wire, &[], "k/q/4", true).await;
        let last = enqueue(&wire, &[], path, 5).await;
        revoke(&wire, 2).await;
        call(&wire, request::DELETE, request::delete("k/q/3", "")).await;
        call(&wire, request::PUT, pb::PutRequest { lease: 3, ..request::put("k/q/3", "") }).await;
        canceled.abort();
        until_exists(&wire, &[], "k/q/4", false).await;
        revoke(&wire, 1).await;
        assert_eq!(outcome(revoked).await, Err(lost.into()));
        assert_eq!(outcome(recreated).await, Err(lost.into()));
        assert_eq!(outcome(last).await, Ok(()));

        // A waiter fails as soon as its lease is revoked, even while the holder still has the lock
        // or leadership.
        let waiter = enqueue(&wire, &[], path, 6).await;
        revoke(&wire, 6).await;
        assert_eq!(outcome(waiter).await, Err(lost.into()));
    }
}

#[tokio::test]
async fn proclaim_neither_creates_a_leader_nor_detaches_its_lease() {
    let dir = TempDir::new("proclaim");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let won: elect::CampaignResponse =
        enqueue(&wire, &[], CAMPAIGN, 1).await.next().await.unwrap().unwrap();
    let leader = won.leader.expect("the response has no leader key");
    let proclaim = async |leader| {
        let request = elect::ProclaimRequest { leader: Some(leader), value: "v".into() };
        wire.unary::<_, ()>("/v3electionpb.Election/Proclaim", &request)
            .await
            .map_err(|e| e.message().to_owned())
    };
    assert_eq!(proclaim(elect::LeaderKey { lease: 0, ..leader.clone() }).await, Ok(()));
    revoke(&wire, 1).await;
    let left: pb::RangeResponse =
        wire.unary(request::RANGE, &request::all_keys()).await.expect("range request failed");
    assert_eq!(left.count, 0);
    assert_eq!(
        proclaim(elect::LeaderKey { lease: 0, rev: 0, ..leader }).await,
        Err("election: not leader".into())
    );
}

/// Blocked Campaign and Observe calls must survive a pause of the member that serves them.
/// Meanwhile, the election leader's key is deleted and the history is compacted, so the watches
/// behind both calls resume at a compacted revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_survive_a_leader_change_and_a_compaction() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("waiters-cluster");
    let flags = ["--snapshot-count=20", "--snapshot-catchup-entries=5"];
    let cluster = TestCluster::bootstrap(
        &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
        dir.path(),
        &flags,
    );
    let paused = cluster.leader().await;
    let (paused_client, other) = (cluster.retrying(paused), cluster.retrying((paused + 1) % 3));
    call(&other, request::PUT, request::put("k/q/first", "v")).await;
    let waiter = enqueue(&paused_client, &[], CAMPAIGN, 2).await;
    let mut observer = paused_client.stream(
        OBSERVE,
        elect::LeaderRequest { name: "k/q".into() }.encode_to_vec().into(),
        &[],
    );
    observer.half_close();
    let mut observed = async || {
        observer
            .next::<elect::LeaderResponse>()
            .await
            .expect("the stream failed")
            .expect("the stream ended unexpectedly")
            .kv
            .expect("the response has no leader key")
            .key
    };
    assert_eq!(observed().await, "k/q/first");
    cluster.server(paused).pause();
    cluster.leader_among(&[(paused + 1) % 3, (paused + 2) % 3]).await;
    call(&other, request::DELETE, request::delete("k/q/first", "")).await;
    // Write more raft log entries than a leader retains, to force a database snapshot.
    let mut revision = 0;
    for _ in 0..250 {
        let put = request::txn(vec![], vec![request::put("other", "v").op()], vec![]);
        revision = pb::TxnResponse::decode(call(&other, request::TXN, put).await)
            .unwrap()
            .header
            .unwrap()
            .revision;
    }
    // Ignore the result, because a retried compaction fails if the first attempt succeeded.
    drop(other.unary::<_, ()>(request::COMPACT, &request::compact(revision)).await);
    cluster.server(paused).signal(rustix::process::Signal::CONT);
    assert_eq!(outcome(waiter).await, Ok(()), "{}", cluster.logs());
    assert_eq!(observed().await, "k/q/2");
}

/// A member that is paused learns late that a call was canceled. By then, the client has won
/// through another member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_cleanup_of_a_canceled_call_does_not_release_the_lock() {
    let dir = TempDir::for_cluster("late-cleanup");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let wire = cluster.retrying(leader);

    // Lease 1 holds the lock, and lease 2 waits at the follower.
    assert_eq!(outcome(enqueue(&wire, &[], LOCK, 1).await).await, Ok(()));
    call(&wire, request::GRANT, request::grant(2, 600)).await;
    let request = lock::LockRequest { name: "k/q".into(), lease: 2 };
    let forwarder = Forwarder::start(&cluster.server(follower).client_address());
    let at_follower = Wire::connect(&forwarder.url()).await;
    let mut abandoned = at_follower.stream(LOCK, request.encode_to_vec().into(), &[]);
    abandoned.half_close();
    until_exists(&at_follower, &[], "k/q/2", true).await;

    // Lease 2 moves to the leader and wins.
    cluster.server(follower).pause();
    forwarder.cut();
    revoke(&wire, 1).await;
    call(&wire, LOCK, request).await;

    // The follower returns, and its cleanup or its own win follows.
    cluster.server(follower).signal(rustix::process::Signal::CONT);
    for _ in 0..5 {
        cluster.put_with_retry(follower, "later").await;
    }

    let held = call(&wire, request::RANGE, request::get("k/q/2")).await;
    assert_eq!(pb::RangeResponse::decode(held).unwrap().count, 1);
}
