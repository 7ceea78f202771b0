//! Tests of the gRPC proxy's cache of serializable reads.

use super::grpc::Proxied;
use api::pb::etcdserverpb as pb;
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
