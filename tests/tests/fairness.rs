//! Checks that stalled clients and defragmentation do not block other clients.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask;
use oxetcd_tests::places::our_etcd;
use oxetcd_tests::process::{Launch, Server};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use prost::Message as _;
use tonic::Status;

/// Sends a request over HTTP/2 and never reads the response body, so that the flow-control window fills up.
async fn asks_and_sleeps(address: &str, path: &str, message: Vec<u8>) -> h2::client::ResponseFuture {
    let tcp = tokio::net::TcpStream::connect(address).await.expect("failed to connect");
    let (client, connection) = h2::client::handshake(tcp).await.expect("HTTP/2 handshake failed");
    tokio::spawn(connection);
    let mut client = client.ready().await.expect("the HTTP/2 connection failed");
    let request = http::Request::post(format!("http://{address}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("invalid HTTP request");
    let (response, mut body) = client.send_request(request, false).expect("failed to send the request");
    let mut frame = vec![0];
    frame.extend(u32::try_from(message.len()).expect("the length is out of range").to_be_bytes());
    frame.extend(message);
    body.send_data(frame.into(), true).expect("failed to send the request");
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_streams_leave_reads_and_writes_alone() {
    let folder = TempDir::new("stalled");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let value = "v".repeat(1_000_000);
    for n in 0..30 {
        let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put(&format!("big{n}"), &value)).await;
        done.expect("put failed");
    }
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let address = server.client_address();
        let watch = pb::WatchCreateRequest { start_revision: 1, ..ask::watch(ask::FROM, ask::FROM) };
        stalled.push(asks_and_sleeps(&address, ask::SNAPSHOT, pb::SnapshotRequest {}.encode_to_vec()).await);
        stalled.push(asks_and_sleeps(&address, ask::RANGE_STREAM, ask::everything().encode_to_vec()).await);
        stalled.push(asks_and_sleeps(&address, ask::WATCH, ask::create(watch).encode_to_vec()).await);
    }
    // Wait for the response headers, which show that every stream has started.
    let mut bodies = Vec::new();
    for response in stalled {
        bodies.push(response.await.expect("expected response headers"));
    }
    for n in 0..50 {
        let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put("small", &n.to_string())).await;
        done.expect("put failed");
        let read: Result<pb::RangeResponse, Status> = wire.unary(ask::RANGE, &ask::get("small")).await;
        assert_eq!(read.expect("range request failed").kvs[0].value, n.to_string());
    }
    let mut stream = wire.stream(ask::WATCH, ask::create(ask::watch("small", "")).encode_to_vec().into(), &[]);
    let created: Option<pb::WatchResponse> = stream.next().await.expect("failed to create the watch");
    assert!(created.is_some_and(|c| c.created));
    drop(bodies);
}

/// With more clients than reader threads, identical Range requests queue up and share a result. A client must not get a result that was started before its request, which could miss its write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_many_clients_that_list_the_same_sees_its_own_write() {
    const CLIENTS: usize = 32;
    const KEYS: usize = 5000;
    const ROUNDS: usize = 10;
    let folder = TempDir::new("herd");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let url = server.client_url();
    let client = |client: usize, url: String| async move {
        let (wire, key) = (Wire::connect(&url).await, |n: usize| format!("{n:05}"));
        for n in (client..KEYS).step_by(CLIENTS) {
            let _: pb::PutResponse = wire.unary(ask::PUT, &ask::put(&key(n), "filler")).await.expect("put failed");
        }
        wire
    };
    let wires: tokio::task::JoinSet<_> = (0..CLIENTS).map(|n| client(n, url.clone())).collect();
    let lister = |(client, wire): (usize, Wire)| async move {
        for round in 0..ROUNDS {
            let put = ask::put(&format!("{client:05}"), &round.to_string());
            let _: pb::PutResponse = wire.unary(ask::PUT, &put).await.expect("put failed");
            let list: pb::RangeResponse = wire.unary(ask::RANGE, &ask::everything()).await.expect("list request failed");
            assert_eq!((list.kvs.len(), &list.kvs[client].value), (KEYS, &put.value), "client {client}");
        }
    };
    let listers: tokio::task::JoinSet<_> = wires.join_all().await.into_iter().enumerate().map(lister).collect();
    listers.join_all().await;
}

/// Reads and writes succeed during defragmentation. The health service reports NOT_SERVING only if `StopGRPCServiceOnDefrag` is enabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_defragmentation_stops_nobody() {
    for ill in [false, true] {
        defragments_beside_others(ill).await;
    }
}

async fn defragments_beside_others(ill: bool) {
    let folder = TempDir::new("defrag");
    let gate = format!("--feature-gates=StopGRPCServiceOnDefrag={ill}");
    let server = Launch::new(&our_etcd(), &folder.join("data")).with_flags(&[&gate]).start();
    let wire = Wire::connect(&server.client_url()).await;
    let value = "v".repeat(1_000_000);
    for n in 0..60 {
        let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put(&format!("big{n}"), &value)).await;
        done.expect("put failed");
    }
    let (mut answered, mut ill_seen) = (0, 0);
    // Repeat, because on a fast disk one defragmentation overlaps with too few requests.
    for _ in 0..DEFRAGMENTATIONS_MAX {
        ask_beside_one(&server, &wire, &mut answered, &mut ill_seen).await;
        if answered >= 10 {
            break;
        }
    }
    assert!(answered >= 10, "only {answered} request rounds completed during defragmentation");
    assert_eq!(ill_seen > 0, ill, "NOT_SERVING was reported in {ill_seen} of {answered} rounds");
    let health = wire.bytes("/grpc.health.v1.Health/Check", bytes::Bytes::new(), &[]).await.expect("health check failed");
    assert_eq!(health.as_ref(), [8, 1], "the member should report SERVING after defragmentation");
}

const DEFRAGMENTATIONS_MAX: usize = 10;

/// Runs one defragmentation. Counts the request rounds completed meanwhile, and those in which the member reported NOT_SERVING.
async fn ask_beside_one(server: &Server, wire: &Wire, answered: &mut usize, ill_seen: &mut usize) {
    let defragmenter = Wire::connect(&server.client_url()).await;
    let defragmentation = tokio::spawn(async move {
        let done: Result<pb::DefragmentResponse, Status> =
            defragmenter.unary(ask::DEFRAGMENT, &pb::DefragmentRequest {}).await;
        done.expect("defragmentation failed");
    });
    while !defragmentation.is_finished() {
        let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put("small", "v")).await;
        done.expect("put failed");
        let read: Result<pb::RangeResponse, Status> = wire.unary(ask::RANGE, &ask::get("small")).await;
        assert_eq!(read.expect("range request failed").count, 1);
        let health = wire.bytes("/grpc.health.v1.Health/Check", bytes::Bytes::new(), &[]).await.expect("health check failed");
        match health.as_ref() {
            // An encoded `HealthCheckResponse { status: SERVING }`, which is also expected just before and after the defragmentation.
            [8, 1] => {}
            // An encoded `HealthCheckResponse { status: NOT_SERVING }`.
            [8, 2] => *ill_seen += 1,
            other => panic!("{other:?}"),
        }
        *answered += usize::from(!defragmentation.is_finished());
    }
    defragmentation.await.expect("defragmentation failed");
}

/// The WAL accepts writes faster than the backend can flush them. Backpressure must delay writes briefly instead of letting memory grow until requests are rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_stretch_of_big_writes_goes_at_the_page_stores_pace() {
    const WRITERS: usize = 32;
    const EACH: usize = 1_250;
    let folder = TempDir::new("stretch");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let value = "v".repeat(16_000);
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let (wire, value) = (Wire::connect(&server.client_url()).await, value.clone());
        writers.push(tokio::spawn(async move {
            for n in 0..EACH {
                let put = ask::put(&format!("{writer}/{n}"), &value);
                let done: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &put).await;
                done.unwrap_or_else(|e| panic!("write {n} of {EACH}: {e}"));
            }
        }));
    }
    for writer in writers {
        writer.await.expect("put failed");
    }
    let peak = server.memory_peak_kib() >> 10;
    assert!(peak < 400, "{peak} MiB of memory for {} MiB of writes", (WRITERS * EACH * value.len()) >> 20);
}
