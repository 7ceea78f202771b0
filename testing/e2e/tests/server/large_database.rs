//! Tests the index checkpoint and large Range responses on a database that is big enough for both.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Wire, request_without_reading};
use prost::Message as _;
use std::time::Duration;

const KEYS: usize = 160;
const VALUE_BYTES: usize = 500_000;
const LOADED: &str = "loaded index checkpoint";

/// Sets the first `keys` keys to values made of `letter`, and returns the revision.
async fn write(server: &Server, keys: usize, letter: &str) -> i64 {
    let (wire, mut revision) = (Wire::connect(&server.client_url()).await, 0);
    for n in 0..keys {
        let put = request::put(&format!("{n:03}"), &letter.repeat(VALUE_BYTES));
        let response: pb::PutResponse = wire.unary(request::PUT, &put).await.expect("put failed");
        revision = response.header.expect("response should have a header").revision;
    }
    revision
}

async fn compact(server: &Server, revision: i64) {
    let compact = pb::CompactionRequest { revision, physical: true };
    let wire = Wire::connect(&server.client_url()).await;
    let _: pb::CompactionResponse =
        wire.unary(request::COMPACT, &compact).await.expect("compaction failed");
}

/// Returns the HashKV, and the keys with their revisions according to the key index.
async fn contents(server: &Server) -> (u32, Vec<api::pb::mvccpb::KeyValue>) {
    let wire = Wire::connect(&server.client_url()).await;
    let keys = pb::RangeRequest { keys_only: true, ..request::all_keys() };
    let keys: pb::RangeResponse = wire.unary(request::RANGE, &keys).await.expect("range failed");
    let hash: pb::HashKvResponse =
        wire.unary(request::HASH_KV, &request::hash_kv(0)).await.expect("HashKV failed");
    (hash.hash, keys.kvs)
}

fn wait_for_checkpoint(server: &Server) {
    let is_saved = server.wait_for_log("saved index checkpoint", Duration::from_secs(120));
    assert!(is_saved, "{}", server.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_survives_a_kill_and_is_rebuilt_after_go_etcd_has_run() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("checkpoint");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.env.insert("ETCD_VERIFY".into(), "all".into());
    let server = launch.start();
    write(&server, KEYS, "a").await;
    wait_for_checkpoint(&server);
    compact(&server, write(&server, 10, "b").await - 5).await;
    write(&server, 3, "c").await;
    let expected = contents(&server).await;
    server.kill();
    let server = launch.start();
    assert!(server.log().contains(LOADED), "{}", server.log());
    assert_eq!(contents(&server).await, expected);
    server.stop();

    let Some(go) = go_etcd("3.7") else { return };
    let server = launch.clone().with_binary(&go).start();
    assert_eq!(contents(&server).await, expected);
    write(&server, 2, "d").await;
    let expected = contents(&server).await;
    server.stop();
    let server = launch.start();
    assert!(server.log().contains("ignored index checkpoint"), "{}", server.log());
    assert_eq!(contents(&server).await, expected);
    wait_for_checkpoint(&server);
    server.kill();
    assert!(launch.start().log().contains(LOADED));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_range_holds_little_memory_and_outlasts_a_compaction() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("large-range");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    write(&server, KEYS, "a").await;
    let (address, peak_kib) = (server.client_address(), server.memory_peak_kib());
    let mut bodies = Vec::new();
    for limit in 1000..1005 {
        let range = pb::RangeRequest { limit, ..request::all_keys() };
        let response = request_without_reading(&address, request::RANGE, &range).await;
        bodies.push(response.await.expect("expected response headers").into_body());
    }
    let extra_kib = (server.memory_peak_kib() - peak_kib) as usize;
    assert!(extra_kib < 2 * KEYS * VALUE_BYTES / 1024, "five responses took {extra_kib} KiB");

    compact(&server, write(&server, KEYS, "b").await).await;
    let (body, mut framed) = (&mut bodies[0], Vec::new());
    while let Some(data) = body.data().await {
        let data = data.expect("the response failed");
        body.flow_control().release_capacity(data.len()).expect("flow control failed");
        framed.extend_from_slice(&data);
    }
    let response = pb::RangeResponse::decode(&framed[5..]).expect("invalid response");
    let expected = "a".repeat(VALUE_BYTES);
    assert_eq!(response.kvs.iter().filter(|kv| kv.value == expected).count(), KEYS);
}
