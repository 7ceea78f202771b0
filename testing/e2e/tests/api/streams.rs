//! Tests that gRPC streams end on invalid requests, deadlines and shutdown, and not otherwise.

mod revocation;
mod slow_readers;
mod waiters;

use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message as _;
use rustix::process::Signal;
use std::path::PathBuf;
use std::time::Duration;
use tonic::{Code, Status};

/// Maximum time to wait for an expected response, key or log line. Only a failing test waits this
/// long.
const TIMEOUT: Duration = Duration::from_secs(120);
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

fn servers(dir: &TempDir) -> Vec<Server> {
    let mut binaries = vec![oxetcd_binary()];
    binaries.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    let start = |(n, binary): (usize, &PathBuf)| {
        Launch::new(binary, &dir.join(&format!("server{n}"))).start()
    };
    binaries.iter().enumerate().map(start).collect()
}

#[tokio::test]
async fn client_can_create_many_watches_before_reading() {
    let dir = TempDir::new("manywatches");
    for server in servers(&dir) {
        let client = Wire::connect(&server.client_url()).await;
        let create = |n: i64| {
            request::create(pb::WatchCreateRequest {
                watch_id: n,
                ..request::watch(&format!("k{n}"), "")
            })
        };
        let mut stream = client.stream(request::WATCH, create(1).encode_to_vec().into(), &[]);
        for n in 2..=3000 {
            stream.send(&create(n));
        }
        for n in 1..=3000 {
            let response: pb::WatchResponse = stream
                .next()
                .await
                .expect("expected a response")
                .expect("the stream ended unexpectedly");
            assert!(response.created && response.watch_id == n, "{n}: {response:?}");
        }
        for n in 1..=2999 {
            stream.send(&request::cancel(n));
        }
        for n in 1..=2999 {
            let response: pb::WatchResponse = stream
                .next()
                .await
                .expect("expected a response")
                .expect("the stream ended unexpectedly");
            assert!(response.canceled && response.watch_id == n, "{n}: {response:?}");
        }
        let put: Result<pb::PutResponse, Status> =
            client.unary(request::PUT, &request::put("k3000", "v")).await;
        put.expect("put failed");
        let response: pb::WatchResponse = stream
            .next()
            .await
            .expect("expected a watch event")
            .expect("the stream ended unexpectedly");
        assert_eq!((response.watch_id, response.events.len()), (3000, 1));
    }
}

/// A new watch receives no event for a put that has already returned, and misses no later put. The
/// test runs with and without a second, idle watch stream, because the server skips event dispatch
/// entirely while no watch stream is open.
#[tokio::test]
async fn new_watch_starts_at_next_revision() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("moments");
    for with_other_watch in [false, true] {
        check_watch_start(&dir.join(&with_other_watch.to_string()), with_other_watch).await;
    }
}

async fn check_watch_start(data: &std::path::Path, with_other_watch: bool) {
    let server = Launch::new(&oxetcd_binary(), data).start();
    let (client, other) =
        (Wire::connect(&server.client_url()).await, Wire::connect(&server.client_url()).await);
    let put = async |client: &Wire, key: &str| -> i64 {
        let put: Result<pb::PutResponse, Status> =
            client.unary(request::PUT, &request::put(key, "v")).await;
        put.expect("put failed").header.expect("missing response header").revision
    };
    let idle = request::create(request::watch("nothing", "")).encode_to_vec();
    let _idle_watch = with_other_watch.then(|| other.stream(request::WATCH, idle.into(), &[]));
    let noise = async {
        loop {
            put(&other, "noise").await;
        }
    };
    let watches = async {
        for n in 0..300 {
            let before = put(&client, "k").await;
            let create = request::create(request::watch("k", ""));
            let mut stream = client.stream(request::WATCH, create.encode_to_vec().into(), &[]);
            let created: pb::WatchResponse = stream
                .next()
                .await
                .expect("expected a response")
                .expect("the stream ended unexpectedly");
            assert!(
                created.created
                    && created.header.expect("missing response header").revision >= before,
                "{n}"
            );
            let after = put(&client, "k").await;
            let response: pb::WatchResponse = stream
                .next()
                .await
                .expect("expected a watch event")
                .expect("the stream ended unexpectedly");
            let revisions =
                response.events.iter().filter_map(|e| e.kv.as_ref()).map(|kv| kv.mod_revision);
            assert_eq!(revisions.collect::<Vec<_>>(), [after], "{n}");
        }
    };
    tokio::select! {
        () = watches => {}
        () = noise => {}
    }
}

/// The server applies concurrent puts in a batch before it sends their events. Such a burst must
/// not make a watcher fall behind (become unsynced). The test detects that because a watcher that
/// catches up gets several revisions in one response.
#[tokio::test]
async fn a_watcher_keeps_up_with_a_thousand_puts_at_once() {
    const PUTS: usize = 1000;
    let dir = TempDir::new("atonce");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = std::sync::Arc::new(Wire::connect(&server.client_url()).await);
    let mut stream = client.stream(
        request::WATCH,
        request::create(request::watch("k", "")).encode_to_vec().into(),
        &[],
    );
    let created: pb::WatchResponse =
        stream.next().await.expect("expected a response").expect("the stream ended unexpectedly");
    assert!(created.created);
    let put = |client: std::sync::Arc<Wire>| async move {
        let _: pb::PutResponse =
            client.unary(request::PUT, &request::put("k", "v")).await.expect("put failed");
    };
    let puts: tokio::task::JoinSet<()> =
        std::iter::repeat_n(client.clone(), PUTS).map(put).collect();
    for n in 0..PUTS {
        let response: pb::WatchResponse = stream
            .next()
            .await
            .expect("expected a watch event")
            .expect("the stream ended unexpectedly");
        assert_eq!(response.events.len(), 1, "response {n}");
    }
    puts.join_all().await;
}

#[tokio::test]
async fn all_watchers_at_compacted_revision_are_canceled() {
    let dir = TempDir::new("overtaken");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    for n in 0..10 {
        let put: Result<pb::PutResponse, Status> =
            client.unary(request::PUT, &request::put("k", &n.to_string())).await;
        put.expect("put failed");
    }
    let compacted: Result<pb::CompactionResponse, Status> =
        client.unary(request::COMPACT, &request::compact(8)).await;
    compacted.expect("compaction failed");
    let create = |n: i64| {
        request::create(pb::WatchCreateRequest {
            watch_id: n,
            start_revision: 2,
            ..request::watch(&format!("k{n}"), "")
        })
    };
    let mut stream = client.stream(request::WATCH, create(1).encode_to_vec().into(), &[]);
    // Create more watchers than the server's per-stream response queue can hold, to check that no
    // cancellation is lost when that queue is full.
    for n in 2..=3000 {
        stream.send(&create(n));
    }
    let mut canceled = std::collections::BTreeSet::new();
    while canceled.len() < 3000 {
        let response: pb::WatchResponse = stream
            .next()
            .await
            .expect("expected a response")
            .expect("the stream ended unexpectedly");
        if response.canceled {
            assert_eq!(response.compact_revision, 8);
            assert!(canceled.insert(response.watch_id), "{response:?}");
        }
    }
}

#[tokio::test]
async fn undecodable_request_ends_stream_with_go_error() {
    let dir = TempDir::new("badstreams");
    for server in servers(&dir) {
        let client = Wire::connect(&server.client_url()).await;
        let huge = Bytes::from(vec![0; 3 << 20]);
        for path in [request::WATCH, KEEP_ALIVE] {
            for (message, code, text) in [
                (
                    Bytes::from_static(&[0xff; 3]),
                    Code::Internal,
                    "grpc: failed to unmarshal the received message: ",
                ),
                (
                    huge.clone(),
                    Code::ResourceExhausted,
                    "grpc: received message larger than max (3145728 vs. 2097152)",
                ),
            ] {
                let mut stream = client.stream(path, message, &[]);
                let status = stream
                    .next::<pb::WatchResponse>()
                    .await
                    .expect_err("the stream should end with an error");
                assert_eq!(status.code(), code, "{path}: {status}");
                assert!(status.message().starts_with(text), "{path}: {status}");
            }
        }
    }
}

/// Returns the `grpc-status` of a call with a deadline. Uses raw HTTP/2, because tonic's client
/// would enforce the deadline itself.
async fn status_of(server: &Server, path: &str, message: &[u8], timeout: &str) -> String {
    let length = u32::try_from(message.len()).expect("the length is out of range").to_be_bytes();
    let body = Bytes::from([&[0], &length[..], message].concat());
    let headers =
        [("content-type", "application/grpc"), ("te", "trailers"), ("grpc-timeout", timeout)];
    match oxetcd_e2e::http::post(&server.client_address(), path, &headers, body).await {
        Ok(response) => {
            let status = response.fields.into_iter().find(|(name, _)| name == "grpc-status");
            status.map(|(_, code)| code).unwrap_or_default()
        }
        // At the deadline, Go etcd may reset the stream before sending the status. Treat that as
        // DEADLINE_EXCEEDED.
        Err(e) if e.contains("stream no longer needed") => "4".into(),
        Err(e) => e,
    }
}

#[tokio::test]
async fn deadline_ends_streams_and_rejects_expired_calls() {
    let dir = TempDir::new("deadlines");
    for server in servers(&dir) {
        let client = Wire::connect(&server.client_url()).await;
        let create = request::create(request::watch("k", "")).encode_to_vec();
        assert_eq!(status_of(&server, request::WATCH, &create, "300m").await, "4");
        assert_eq!(
            status_of(&server, request::PUT, &request::put("late", "v").encode_to_vec(), "0n")
                .await,
            "4"
        );
        let range: pb::RangeResponse = client
            .unary(request::RANGE, &request::get("late"))
            .await
            .expect("range request failed");
        assert_eq!(range.count, 0);
    }
}

/// A graceful shutdown waits for responses that clients are still reading, even slowly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_waits_for_slow_reader() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("slowstop");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let value = "v".repeat(1_000_000);
    for n in 0..20 {
        let result: Result<pb::PutResponse, Status> =
            client.unary(request::PUT, &request::put(&format!("big{n}"), &value)).await;
        result.expect("put failed");
    }
    let tcp =
        tokio::net::TcpStream::connect(server.client_address()).await.expect("failed to connect");
    let (client, connection) = h2::client::handshake(tcp).await.expect("HTTP/2 handshake failed");
    tokio::spawn(connection);
    let mut client = client.ready().await.expect("the HTTP/2 connection failed");
    let request =
        http::Request::post(format!("http://{}{}", server.client_address(), request::RANGE))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .expect("invalid HTTP request");
    let (response, mut body) =
        client.send_request(request, false).expect("failed to send the request");
    let message = request::all_keys().encode_to_vec();
    let mut frame = vec![0];
    frame.extend(u32::try_from(message.len()).expect("the length is out of range").to_be_bytes());
    frame.extend(message);
    body.send_data(frame.into(), true).expect("failed to send the request");
    let mut body = response.await.expect("expected response headers").into_body();
    server.signal(Signal::TERM);
    let mut received = 0;
    while let Some(data) = body.data().await {
        let data = data.expect("the response was truncated");
        received += data.len();
        body.flow_control()
            .release_capacity(data.len())
            .expect("failed to release flow-control capacity");
        if received % (1 << 20) < data.len() {
            // Simulate a slow client: pause for 20 ms after each MiB of the response, and once for
            // 1.5 s.
            let pause = if received >> 20 == 5 { 1500 } else { 20 };
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }
    assert!(received > 20_000_000, "only {received} bytes");
    let trailers = body
        .trailers()
        .await
        .expect("the response was truncated")
        .expect("failed to get the status");
    assert_eq!(trailers.get("grpc-status").expect("failed to get the status"), "0");
}
