//! Tests that gRPC streams end on invalid requests, deadlines and shutdown, and not otherwise.

#[path = "streams/revocation.rs"]
mod revocation;
#[path = "streams/slow_readers.rs"]
mod slow_readers;
#[path = "streams/waiters.rs"]
mod waiters;

use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use oxetcd_tests::ask;
use oxetcd_tests::places::{Reference, our_etcd};
use oxetcd_tests::process::{Launch, Server};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use prost::Message as _;
use rustix::process::Signal;
use std::path::PathBuf;
use std::time::Duration;
use tonic::{Code, Status};

/// Upper bound for something that must happen; only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(120);
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

fn servers(folder: &TempDir) -> Vec<Server> {
    let mut binaries = vec![our_etcd()];
    binaries.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    let start = |(n, binary): (usize, &PathBuf)| Launch::new(binary, &folder.join(&format!("server{n}"))).start();
    binaries.iter().enumerate().map(start).collect()
}

#[tokio::test]
async fn a_client_may_ask_for_many_watches_before_it_reads() {
    let folder = TempDir::new("manywatches");
    for server in servers(&folder) {
        let wire = Wire::connect(&server.client_url()).await;
        let create = |n: i64| ask::create(pb::WatchCreateRequest { watch_id: n, ..ask::watch(&format!("k{n}"), "") });
        let mut stream = wire.stream(ask::WATCH, create(1).encode_to_vec().into(), &[]);
        for n in 2..=3000 {
            stream.send(&create(n));
        }
        for n in 1..=3000 {
            let response: pb::WatchResponse = stream.next().await.expect("expected a response").expect("the stream ended unexpectedly");
            assert!(response.created && response.watch_id == n, "{n}: {response:?}");
        }
        for n in 1..=2999 {
            stream.send(&ask::cancel(n));
        }
        for n in 1..=2999 {
            let response: pb::WatchResponse = stream.next().await.expect("expected a response").expect("the stream ended unexpectedly");
            assert!(response.canceled && response.watch_id == n, "{n}: {response:?}");
        }
        let put: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put("k3000", "v")).await;
        put.expect("put failed");
        let response: pb::WatchResponse = stream.next().await.expect("expected a watch event").expect("the stream ended unexpectedly");
        assert_eq!((response.watch_id, response.events.len()), (3000, 1));
    }
}

/// A new watch receives no event for a put that has already returned, and misses no later one. This is tested with and without another open watch stream, because events are not dispatched when there is none.
#[tokio::test]
async fn a_watch_begins_at_its_own_moment() {
    let folder = TempDir::new("moments");
    for others in [false, true] {
        watch_again_and_again(&folder.join(&others.to_string()), others).await;
    }
}

async fn watch_again_and_again(data: &std::path::Path, others: bool) {
    let server = Launch::new(&our_etcd(), data).start();
    let (wire, other) = (Wire::connect(&server.client_url()).await, Wire::connect(&server.client_url()).await);
    let put = async |wire: &Wire, key: &str| -> i64 {
        let put: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put(key, "v")).await;
        put.expect("put failed").header.expect("missing response header").revision
    };
    let idle = ask::create(ask::watch("nothing", "")).encode_to_vec();
    let _standing = others.then(|| other.stream(ask::WATCH, idle.into(), &[]));
    let noise = async {
        loop {
            put(&other, "noise").await;
        }
    };
    let watches = async {
        for n in 0..300 {
            let before = put(&wire, "k").await;
            let create = ask::create(ask::watch("k", ""));
            let mut stream = wire.stream(ask::WATCH, create.encode_to_vec().into(), &[]);
            let created: pb::WatchResponse = stream.next().await.expect("expected a response").expect("the stream ended unexpectedly");
            assert!(created.created && created.header.expect("missing response header").revision >= before, "{n}");
            let after = put(&wire, "k").await;
            let told: pb::WatchResponse = stream.next().await.expect("expected a watch event").expect("the stream ended unexpectedly");
            let revisions = told.events.iter().filter_map(|e| e.kv.as_ref()).map(|kv| kv.mod_revision);
            assert_eq!(revisions.collect::<Vec<_>>(), [after], "{n}");
        }
    };
    tokio::select! {
        () = watches => {}
        () = noise => {}
    }
}

/// Concurrent puts are applied in a batch before their events are sent. That must not make the watcher unsynced, which would show up as several revisions in one response.
#[tokio::test]
async fn a_watcher_keeps_up_with_a_thousand_puts_at_once() {
    const PUTS: usize = 1000;
    let folder = TempDir::new("atonce");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = std::sync::Arc::new(Wire::connect(&server.client_url()).await);
    let mut stream = wire.stream(ask::WATCH, ask::create(ask::watch("k", "")).encode_to_vec().into(), &[]);
    let created: pb::WatchResponse = stream.next().await.expect("expected a response").expect("the stream ended unexpectedly");
    assert!(created.created);
    let put = |wire: std::sync::Arc<Wire>| async move {
        let _: pb::PutResponse = wire.unary(ask::PUT, &ask::put("k", "v")).await.expect("put failed");
    };
    let puts: tokio::task::JoinSet<()> = std::iter::repeat_n(wire.clone(), PUTS).map(put).collect();
    for n in 0..PUTS {
        let told: pb::WatchResponse = stream.next().await.expect("expected a watch event").expect("the stream ended unexpectedly");
        assert_eq!(told.events.len(), 1, "response {n}");
    }
    puts.join_all().await;
}

#[tokio::test]
async fn watchers_that_a_compaction_overtakes_are_all_told() {
    let folder = TempDir::new("overtaken");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    for n in 0..10 {
        let put: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put("k", &n.to_string())).await;
        put.expect("put failed");
    }
    let compacted: Result<pb::CompactionResponse, Status> = wire.unary(ask::COMPACT, &ask::compact(8)).await;
    compacted.expect("compaction failed");
    let create = |n: i64| {
        ask::create(pb::WatchCreateRequest { watch_id: n, start_revision: 2, ..ask::watch(&format!("k{n}"), "") })
    };
    let mut stream = wire.stream(ask::WATCH, create(1).encode_to_vec().into(), &[]);
    // Create more watchers than the stream's outbox can hold responses for.
    for n in 2..=3000 {
        stream.send(&create(n));
    }
    let mut told = std::collections::BTreeSet::new();
    while told.len() < 3000 {
        let response: pb::WatchResponse = stream.next().await.expect("expected a response").expect("the stream ended unexpectedly");
        if response.canceled {
            assert_eq!(response.compact_revision, 8);
            assert!(told.insert(response.watch_id), "{response:?}");
        }
    }
}

#[tokio::test]
async fn a_request_that_cannot_be_read_ends_its_stream_with_gos_error() {
    let folder = TempDir::new("badstreams");
    for server in servers(&folder) {
        let wire = Wire::connect(&server.client_url()).await;
        let huge = Bytes::from(vec![0; 3 << 20]);
        for path in [ask::WATCH, KEEP_ALIVE] {
            for (message, code, text) in [
                (Bytes::from_static(&[0xff; 3]), Code::Internal, "grpc: failed to unmarshal the received message: "),
                (huge.clone(), Code::ResourceExhausted, "grpc: received message larger than max (3145728 vs. 2097152)"),
            ] {
                let mut stream = wire.stream(path, message, &[]);
                let ended = stream.next::<pb::WatchResponse>().await.expect_err("the stream should end with an error");
                assert_eq!(ended.code(), code, "{path}: {ended}");
                assert!(ended.message().starts_with(text), "{path}: {ended}");
            }
        }
    }
}

/// Returns the `grpc-status` of a call with a deadline. Uses raw HTTP/2, because tonic's client would enforce the deadline itself.
async fn status_of(server: &Server, path: &str, message: &[u8], timeout: &str) -> String {
    let length = u32::try_from(message.len()).expect("the length is out of range").to_be_bytes();
    let body = Bytes::from([&[0], &length[..], message].concat());
    let headers = [("content-type", "application/grpc"), ("te", "trailers"), ("grpc-timeout", timeout)];
    match oxetcd_tests::http::post(&server.client_address(), path, &headers, body).await {
        Ok(answer) => {
            let status = answer.fields.into_iter().find(|(name, _)| name == "grpc-status");
            status.map(|(_, code)| code).unwrap_or_default()
        }
        // At the deadline, Go etcd may reset the stream before sending the status. Treat that as DEADLINE_EXCEEDED.
        Err(e) if e.contains("stream no longer needed") => "4".into(),
        Err(e) => e,
    }
}

#[tokio::test]
async fn a_deadline_ends_streams_and_keeps_late_calls_from_beginning() {
    let folder = TempDir::new("deadlines");
    for server in servers(&folder) {
        let wire = Wire::connect(&server.client_url()).await;
        let create = ask::create(ask::watch("k", "")).encode_to_vec();
        assert_eq!(status_of(&server, ask::WATCH, &create, "300m").await, "4");
        assert_eq!(status_of(&server, ask::PUT, &ask::put("late", "v").encode_to_vec(), "0n").await, "4");
        let held: pb::RangeResponse = wire.unary(ask::RANGE, &ask::get("late")).await.expect("range request failed");
        assert_eq!(held.count, 0);
    }
}

/// A graceful shutdown waits for responses that clients are still reading, even slowly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_lets_a_slow_reader_have_its_answer() {
    let folder = TempDir::new("slowstop");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let value = "v".repeat(1_000_000);
    for n in 0..20 {
        let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put(&format!("big{n}"), &value)).await;
        done.expect("put failed");
    }
    let tcp = tokio::net::TcpStream::connect(server.client_address()).await.expect("failed to connect");
    let (client, connection) = h2::client::handshake(tcp).await.expect("HTTP/2 handshake failed");
    tokio::spawn(connection);
    let mut client = client.ready().await.expect("the HTTP/2 connection failed");
    let request = http::Request::post(format!("http://{}{}", server.client_address(), ask::RANGE))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("invalid HTTP request");
    let (response, mut body) = client.send_request(request, false).expect("failed to send the request");
    let message = ask::everything().encode_to_vec();
    let mut frame = vec![0];
    frame.extend(u32::try_from(message.len()).expect("the length is out of range").to_be_bytes());
    frame.extend(message);
    body.send_data(frame.into(), true).expect("failed to send the request");
    let mut body = response.await.expect("expected response headers").into_body();
    server.signal(Signal::TERM);
    let mut taken = 0;
    while let Some(data) = body.data().await {
        let data = data.expect("the response was truncated");
        taken += data.len();
        body.flow_control().release_capacity(data.len()).expect("failed to release flow-control capacity");
        if taken % (1 << 20) < data.len() {
            // Pause briefly after each MiB, with one long pause.
            let pause = if taken >> 20 == 5 { 1500 } else { 20 };
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }
    assert!(taken > 20_000_000, "only {taken} bytes");
    let trailers = body.trailers().await.expect("the response was truncated").expect("failed to get the status");
    assert_eq!(trailers.get("grpc-status").expect("failed to get the status"), "0");
}
