//! Tests of the gRPC proxy's cache of serializable reads.

use super::grpc::{Proxied, put, revisions, watch};
use api::pb::etcdserverpb as pb;
use api::pb::{v3electionpb, v3lockpb};
use oxetcd_e2e::request;
use oxetcd_e2e::wire::Wire;
use std::time::{Duration, Instant};

async fn read(client: &Wire, range: pb::RangeRequest) -> pb::RangeResponse {
    client.unary(request::RANGE, &pb::RangeRequest { serializable: true, ..range }).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn cost_of_a_large_txn_does_not_depend_on_the_cache() {
    let Proxied { client, .. } = &Proxied::start(&[]).await;
    let txn = request::txn(vec![request::absent("x"); 20_000], Vec::new(), Vec::new());
    let time_txn = async || {
        let started = Instant::now();
        let status = client.unary::<_, pb::TxnResponse>(request::TXN, &txn).await.unwrap_err();
        assert_eq!(status.message(), "etcdserver: too many operations in txn request");
        started.elapsed()
    };

    let when_empty = time_txn().await;
    for n in 0..2048 {
        read(client, request::get(&format!("k{n}"))).await;
    }

    let when_full = time_txn().await.min(time_txn().await);
    assert!(when_full < 4 * when_empty + Duration::from_secs(1), "{when_empty:?}, {when_full:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_revoked_and_expired_leases_are_not_served() {
    let Proxied { client, .. } = &Proxied::start(&[]).await;
    put(client, "a", "v").await;
    let mut events = watch(client, request::watch("b", "")).await;
    let list = || request::range("a", "c");
    let ranges = [
        list(),
        pb::RangeRequest { keys_only: true, ..list() },
        pb::RangeRequest { count_only: true, ..list() },
        pb::RangeRequest { limit: 1, ..list() },
    ];

    for (id, ttl, is_revoked) in [(7, 600, true), (8, 3, false)] {
        let _: () = client.unary(request::GRANT, &request::grant(id, ttl)).await.unwrap();
        let leased = pb::PutRequest { lease: id, ..request::put("b", "v") };
        let _: () = client.unary(request::PUT, &leased).await.unwrap();
        for range in &ranges {
            read(client, range.clone()).await;
        }

        if is_revoked {
            let _: () =
                client.unary(request::REVOKE, &pb::LeaseRevokeRequest { id }).await.unwrap();
        }
        revisions(&mut events, 2).await;

        for range in &ranges {
            assert_eq!(read(client, range.clone()).await.count, 1, "lease {id}: {range:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_and_election_writes_invalidate_the_cache() {
    let Proxied { client, .. } = &Proxied::start(&["--namespace=team/"]).await;
    let count = async || read(client, request::range("job/", "job0")).await.count;
    let _: () = client.unary(request::GRANT, &request::grant(7, 600)).await.unwrap();
    assert_eq!(count().await, 0);

    let lock = v3lockpb::LockRequest { name: "team/job".into(), lease: 7 };
    let _: () = client.unary("/v3lockpb.Lock/Lock", &lock).await.unwrap();
    assert_eq!(count().await, 1);

    // Detach the lease, so that the key is cached.
    put(client, "job/7", "").await;
    assert_eq!(count().await, 1);
    let unlock = v3lockpb::UnlockRequest { key: "team/job/7".into() };
    let _: () = client.unary("/v3lockpb.Lock/Unlock", &unlock).await.unwrap();
    assert_eq!(count().await, 0);

    let campaign = v3electionpb::CampaignRequest { name: lock.name, lease: 7, value: "v".into() };
    let won: v3electionpb::CampaignResponse =
        client.unary("/v3electionpb.Election/Campaign", &campaign).await.unwrap();
    assert_eq!(count().await, 1);

    put(client, "job/7", "").await;
    assert_eq!(count().await, 1);
    let resign = v3electionpb::ResignRequest { leader: won.leader };
    let _: () = client.unary("/v3electionpb.Election/Resign", &resign).await.unwrap();
    assert_eq!(count().await, 0);
}
