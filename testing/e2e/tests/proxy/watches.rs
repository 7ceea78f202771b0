//! Tests that the gRPC proxy keeps a member's guarantees for watch streams.

use super::grpc::{Proxied, next, put, watch};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::request;
use oxetcd_e2e::wire::Wire;
use tokio::task::JoinSet;

/// Starts tasks that write `key` until the result is dropped.
fn keep_writing(client: &Wire, key: &'static str) -> JoinSet<()> {
    let mut writers = JoinSet::new();
    for _ in 0..4 {
        let client = client.clone();
        writers.spawn(async move {
            loop {
                put(&client, key, "v").await;
            }
        });
    }
    writers
}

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

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_in_order_with_the_events_of_all_watchers() {
    let Proxied { client, .. } = &Proxied::start(&[]).await;
    let mut stream = watch(client, request::watch("busy", "")).await;
    stream.send(&request::create(request::watch("idle", "")));
    assert!(next(&mut stream).await.created);
    let _writers = keep_writing(client, "busy");

    // Every revision has an event, so only the last event's revision is correct.
    let mut last_event = 1;
    for _ in 0..300 {
        stream.send(&request::progress());
        loop {
            let response = next(&mut stream).await;
            if let Some(event) = response.events.last() {
                last_event = event.kv.as_ref().unwrap().mod_revision;
            } else if response.watch_id != 1 {
                assert_eq!(response.header.unwrap().revision, last_event);
                break;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_progress_waits_for_a_new_watcher() {
    let Proxied { client, .. } = &Proxied::start(&[]).await;
    let revision = put(client, "b", "v").await;
    let from = |key, start_revision| {
        request::create(pb::WatchCreateRequest { start_revision, ..request::watch(key, "") })
    };

    // A watcher of a future revision keeps the request pending until it is canceled.
    let mut stream = watch(client, request::watch("a", "")).await;
    stream.send(&from("future", 1000));
    assert!(next(&mut stream).await.created);
    stream.send(&request::progress());
    stream.send(&from("b", revision));
    stream.send(&request::cancel(1));

    let mut events = 0;
    loop {
        let response = next(&mut stream).await;
        events += response.events.len();
        if response.watch_id == -1 {
            break;
        }
    }
    assert_eq!(events, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn periodic_progress_skips_future_watchers_and_reaches_filtered_ones() {
    let Proxied { client, .. } = &Proxied::start(&[]).await;
    let no_puts = pb::WatchCreateRequest {
        progress_notify: true,
        filters: vec![pb::watch_create_request::FilterType::Noput as i32],
        ..request::watch("busy", "")
    };
    let _writers = keep_writing(client, "busy");

    let mut stream = watch(client, no_puts.clone()).await;
    stream.send(&request::create(pb::WatchCreateRequest { start_revision: 1 << 40, ..no_puts }));
    while !next(&mut stream).await.created {}

    for _ in 0..3 {
        let response = next(&mut stream).await;
        assert_eq!((response.watch_id, response.events.len()), (0, 0));
    }
}
