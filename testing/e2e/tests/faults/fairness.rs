//! Checks that stalled clients and defragmentation do not block other clients.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{Wire, request_without_reading};
use prost::Message as _;
use tonic::Status;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_streams_do_not_block_reads_or_writes() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("stalled");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let connection = Wire::connect(&server.client_url()).await;
    let value = "v".repeat(1_000_000);
    for n in 0..30 {
        let result: Result<pb::PutResponse, Status> =
            connection.unary(request::PUT, &request::put(&format!("big{n}"), &value)).await;
        result.expect("put failed");
    }
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let address = server.client_address();
        let watch = pb::WatchCreateRequest {
            start_revision: 1,
            ..request::watch(request::FROM, request::FROM)
        };
        stalled.push(
            request_without_reading(&address, request::SNAPSHOT, &pb::SnapshotRequest {}).await,
        );
        stalled.push(
            request_without_reading(&address, request::RANGE_STREAM, &request::all_keys()).await,
        );
        stalled
            .push(request_without_reading(&address, request::WATCH, &request::create(watch)).await);
    }
    // Wait for the response headers, which show that every stream has started.
    let mut bodies = Vec::new();
    for response in stalled {
        bodies.push(response.await.expect("expected response headers"));
    }
    for n in 0..50 {
        let result: Result<pb::PutResponse, Status> =
            connection.unary(request::PUT, &request::put("small", &n.to_string())).await;
        result.expect("put failed");
        let read: Result<pb::RangeResponse, Status> =
            connection.unary(request::RANGE, &request::get("small")).await;
        assert_eq!(read.expect("range request failed").kvs[0].value, n.to_string());
    }
    let mut stream = connection.stream(
        request::WATCH,
        request::create(request::watch("small", "")).encode_to_vec().into(),
        &[],
    );
    let created: Option<pb::WatchResponse> =
        stream.next().await.expect("failed to create the watch");
    assert!(created.is_some_and(|c| c.created));
    drop(bodies);
}

/// When the server's reader threads are all busy, identical Range requests queue up and share one
/// result. A client must never get a result whose read began before its request, because that could
/// miss the client's own preceding put.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coalesced_ranges_include_each_clients_own_write() {
    const CLIENTS: usize = 32;
    const KEYS: usize = 5000;
    const ROUNDS: usize = 10;
    let dir = TempDir::new("herd");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let url = server.client_url();
    let client = |client: usize, url: String| async move {
        let (connection, key) = (Wire::connect(&url).await, |n: usize| format!("{n:05}"));
        for n in (client..KEYS).step_by(CLIENTS) {
            let _: pb::PutResponse = connection
                .unary(request::PUT, &request::put(&key(n), "filler"))
                .await
                .expect("put failed");
        }
        connection
    };
    let connections: tokio::task::JoinSet<_> =
        (0..CLIENTS).map(|n| client(n, url.clone())).collect();
    let reader = |(client, connection): (usize, Wire)| async move {
        for round in 0..ROUNDS {
            let put = request::put(&format!("{client:05}"), &round.to_string());
            let _: pb::PutResponse =
                connection.unary(request::PUT, &put).await.expect("put failed");
            let list: pb::RangeResponse = connection
                .unary(request::RANGE, &request::all_keys())
                .await
                .expect("list request failed");
            assert_eq!(
                (list.kvs.len(), &list.kvs[client].value),
                (KEYS, &put.value),
                "client {client}"
            );
        }
    };
    let readers: tokio::task::JoinSet<_> =
        connections.join_all().await.into_iter().enumerate().map(reader).collect();
    readers.join_all().await;
}

/// Reads and writes succeed during defragmentation. The health service reports NOT_SERVING only if
/// `StopGRPCServiceOnDefrag` is enabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defrag_does_not_block_requests() {
    oxetcd_e2e::long_test!();
    for stop_on_defrag in [false, true] {
        check_requests_during_defrag(stop_on_defrag).await;
    }
}

async fn check_requests_during_defrag(stop_on_defrag: bool) {
    let dir = TempDir::new("defrag");
    let gate = format!("--feature-gates=StopGRPCServiceOnDefrag={stop_on_defrag}");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[&gate]).start();
    let connection = Wire::connect(&server.client_url()).await;
    let value = "v".repeat(1_000_000);
    for n in 0..60 {
        let result: Result<pb::PutResponse, Status> =
            connection.unary(request::PUT, &request::put(&format!("big{n}"), &value)).await;
        result.expect("put failed");
    }
    let (mut rounds, mut not_serving) = (0, 0);
    // Repeat, because on a fast disk one defragmentation overlaps with too few requests.
    for _ in 0..DEFRAGMENTATIONS_MAX {
        send_requests_during_defrag(&server, &connection, &mut rounds, &mut not_serving).await;
        if rounds >= 10 {
            break;
        }
    }
    assert!(rounds >= 10, "only {rounds} request rounds completed during defragmentation");
    assert_eq!(
        not_serving > 0,
        stop_on_defrag,
        "NOT_SERVING was reported in {not_serving} of {rounds} rounds"
    );
    let health = connection
        .bytes("/grpc.health.v1.Health/Check", bytes::Bytes::new(), &[])
        .await
        .expect("health check failed");
    assert_eq!(health.as_ref(), [8, 1], "the member should report SERVING after defragmentation");
}

const DEFRAGMENTATIONS_MAX: usize = 10;

/// Sends rounds of a put, a read and a health check for as long as one defragmentation runs. Adds
/// the completed rounds to `rounds`, and the health checks that reported NOT_SERVING to
/// `not_serving`.
async fn send_requests_during_defrag(
    server: &Server,
    connection: &Wire,
    rounds: &mut usize,
    not_serving: &mut usize,
) {
    let defragmenter = Wire::connect(&server.client_url()).await;
    let defragmentation = tokio::spawn(async move {
        let result: Result<pb::DefragmentResponse, Status> =
            defragmenter.unary(request::DEFRAGMENT, &pb::DefragmentRequest {}).await;
        result.expect("defragmentation failed");
    });
    while !defragmentation.is_finished() {
        let result: Result<pb::PutResponse, Status> =
            connection.unary(request::PUT, &request::put("small", "v")).await;
        result.expect("put failed");
        let read: Result<pb::RangeResponse, Status> =
            connection.unary(request::RANGE, &request::get("small")).await;
        assert_eq!(read.expect("range request failed").count, 1);
        let health = connection
            .bytes("/grpc.health.v1.Health/Check", bytes::Bytes::new(), &[])
            .await
            .expect("health check failed");
        match health.as_ref() {
            // An encoded `HealthCheckResponse { status: SERVING }`, which is also expected just
            // before and after the defragmentation.
            [8, 1] => {}
            // An encoded `HealthCheckResponse { status: NOT_SERVING }`.
            [8, 2] => *not_serving += 1,
            other => panic!("{other:?}"),
        }
        *rounds += usize::from(!defragmentation.is_finished());
    }
    defragmentation.await.expect("defragmentation failed");
}

/// The WAL accepts writes faster than the backend can flush them. Backpressure must delay writes
/// briefly instead of letting memory grow until requests are rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backpressure_bounds_memory_under_sustained_large_writes() {
    oxetcd_e2e::long_test!();
    const WRITERS: usize = 32;
    const PUTS_PER_WRITER: usize = 1_250;
    let dir = TempDir::new("stretch");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let value = "v".repeat(16_000);
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let (connection, value) = (Wire::connect(&server.client_url()).await, value.clone());
        writers.push(tokio::spawn(async move {
            for n in 0..PUTS_PER_WRITER {
                let put = request::put(&format!("{writer}/{n}"), &value);
                let result: Result<pb::PutResponse, Status> =
                    connection.unary(request::PUT, &put).await;
                result.unwrap_or_else(|e| panic!("write {n} of {PUTS_PER_WRITER}: {e}"));
            }
        }));
    }
    for writer in writers {
        writer.await.expect("put failed");
    }
    let peak = server.memory_peak_kib() >> 10;
    assert!(
        peak < 400,
        "{peak} MiB of memory for {} MiB of writes",
        (WRITERS * PUTS_PER_WRITER * value.len()) >> 20
    );
}
