//! Tests that the gRPC proxy keeps a member's guarantees for watch streams.

use super::grpc::{Proxied, next, watch};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::request;

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_requests_get_their_responses_in_order() {
    let Proxied { client, .. } = &Proxied::start(&[]).await;
    let mut stream = watch(client, request::watch("a", "")).await;

    stream.send(&request::create(request::watch("z", "a")));
    stream.send(&request::create(request::watch("b", "")));
    stream
        .send(&request::create(pb::WatchCreateRequest { watch_id: 1, ..request::watch("c", "") }));
    stream.send(&request::cancel(1));

    for expected in [(-1, true, true), (1, true, false), (-1, true, true), (1, false, true)] {
        let response = next(&mut stream).await;
        assert_eq!((response.watch_id, response.created, response.canceled), expected);
    }
}
