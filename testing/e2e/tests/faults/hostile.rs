//! Checks that malicious input on the client port does not affect other clients and cannot cause
//! unbounded memory use.

mod floods;
mod http2;
mod limit;
mod memory;

use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use oxetcd_e2e::frames::{call, field, frame, ping, preface_and_settings, send_and_observe};
use oxetcd_e2e::paths::{Reference, env_count, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{latency, request};
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Status;

const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const QUIET: Duration = Duration::from_millis(300);
/// Maximum time to wait for the server to close a connection.
const TIMEOUT: Duration = Duration::from_secs(120);
const ENHANCE_YOUR_CALM: u32 = 11;
/// Maximum growth of the server's peak memory use, in KiB, that malicious client input may cause.
const GROWTH_MAX_KIB: u64 = 128 << 10;

fn servers(dir: &TempDir) -> Vec<Server> {
    let mut binaries = vec![oxetcd_binary()];
    binaries.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    let start = |(n, binary): (usize, &PathBuf)| {
        Launch::new(binary, &dir.join(&format!("server{n}"))).start()
    };
    binaries.iter().enumerate().map(start).collect()
}

async fn assert_serves(server: &Server, after: &str) {
    let client = Wire::connect(&server.client_url()).await;
    let put: Result<pb::PutResponse, Status> =
        client.unary(request::PUT, &request::put("alive", after)).await;
    put.unwrap_or_else(|e| panic!("after {after}: {e}; log:\n{}", server.log()));
    let all: Result<pb::RangeResponse, Status> =
        client.unary(request::RANGE, &request::get("alive")).await;
    assert_eq!(all.expect("range request failed").kvs[0].value, after.as_bytes());
}

#[tokio::test]
async fn excessive_pings_trigger_goaway_as_in_go() {
    let dir = TempDir::new("pings");
    for server in servers(&dir) {
        let address = server.client_address();
        let pings = |n: usize| ping().repeat(n);
        // The first ping is always allowed, and two further violations of the minimum ping interval
        // are tolerated.
        let tolerated =
            send_and_observe(&address, &[preface_and_settings(), pings(3)].concat(), QUIET);
        assert_eq!((tolerated.goaway, tolerated.closed), (None, false), "{}", server.log());
        for open in [vec![], call(1, WATCH, &[])] {
            let outcome = send_and_observe(
                &address,
                &[preface_and_settings(), open, pings(4)].concat(),
                TIMEOUT,
            );
            assert_eq!(outcome.goaway, Some((ENHANCE_YOUR_CALM, "too_many_pings".to_owned())));
            assert!(outcome.closed);
        }
    }
}

/// Encodes a gRPC message from its compression flag, declared length and payload.
fn message(compressed: u8, length: u32, bytes: &[u8]) -> Vec<u8> {
    [&[compressed], &length.to_be_bytes()[..], bytes].concat()
}

/// Splits `bytes` into HTTP/2 DATA frames of at most 16 KiB.
fn data(stream: u32, bytes: &[u8]) -> Vec<u8> {
    bytes.chunks(16 << 10).flat_map(|part| frame(0, 0, stream, part)).collect()
}

/// Returns named byte sequences that a malicious client could send.
fn attacks() -> Vec<(&'static str, Vec<u8>)> {
    let junk: Vec<u8> =
        (0..100_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let open = |more: &[u8]| [&preface_and_settings()[..], more].concat();
    let many =
        |n: u32, each: &dyn Fn(u32) -> Vec<u8>| open(&(0..n).flat_map(each).collect::<Vec<u8>>());
    let long = field("x", &"y".repeat(120));
    let headers = |stream| frame(1, 0, stream, &field(":method", "POST"));
    vec![
        ("junk", junk.clone()),
        ("a TLS hello", [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &junk[..500]].concat()),
        ("a preface and junk", open(&junk)),
        ("a frame of 16 MiB", open(&[&[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1][..], &junk].concat())),
        ("half a frame", open(&call(1, RANGE, &[])[..20])),
        (
            "unterminated headers",
            [headers(1), long.repeat(100)]
                .iter()
                .fold(preface_and_settings(), |all, more| [all, more.clone()].concat()),
        ),
        (
            "a flood of CONTINUATION frames",
            [open(&headers(1)), (0..40_000).flat_map(|_| frame(9, 0, 1, &long)).collect()].concat(),
        ),
        (
            "rapid resets",
            many(50_000, &|n| {
                [call(2 * n + 1, RANGE, &[]), frame(3, 0, 2 * n + 1, &[0, 0, 0, 8])].concat()
            }),
        ),
        ("a flood of settings", many(100_000, &|_| frame(4, 0, 0, &[]))),
        (
            "a flood of empty data",
            [open(&call(1, WATCH, &[])), frame(0, 0, 1, &[]).repeat(100_000)].concat(),
        ),
        ("a flood of priorities", many(100_000, &|n| frame(2, 0, 2 * n + 1, &[0, 0, 0, 0, 1]))),
        ("window updates that overflow", many(10, &|_| frame(8, 0, 0, &[0x7f, 0xff, 0xff, 0xff]))),
        ("a zero window update", open(&frame(8, 0, 0, &[0; 4]))),
        ("DATA on stream 0", open(&frame(0, 0, 0, b"data"))),
        ("data on an idle stream", open(&frame(0, 0, 77, b"data"))),
        ("an even stream", open(&call(2, RANGE, &[]))),
        ("invalid HPACK indexes", open(&frame(1, 5, 1, &[0xff; 30]))),
        ("header names with line ends", open(&frame(1, 5, 1, &field("a\r\nb", "c")))),
        (
            "a message of 4 GiB",
            open(&[call(1, RANGE, &[]), data(1, &message(0, u32::MAX, &junk))].concat()),
        ),
        (
            "half a message",
            open(&[call(1, RANGE, &[]), data(1, &message(0, 100, b"half"))].concat()),
        ),
        (
            "an invalid compression flag",
            open(&[call(1, RANGE, &[]), data(1, &message(255, 4, b"four"))].concat()),
        ),
        (
            "compressed junk",
            open(
                &[
                    call(1, RANGE, &[("grpc-encoding", "gzip")]),
                    data(1, &message(1, 9, b"not gzip!")),
                ]
                .concat(),
            ),
        ),
        ("a thousand streams", many(1000, &|n| call(2 * n + 1, WATCH, &[]))),
    ]
}

#[tokio::test]
async fn malicious_input_does_not_affect_other_clients() {
    let dir = TempDir::new("hostile");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    assert_serves(&server, "nothing").await;
    let before = server.memory_peak_kib();
    for (name, bytes) in attacks() {
        let address = server.client_address();
        let attack = tokio::task::spawn_blocking(move || send_and_observe(&address, &bytes, QUIET));
        attack.await.unwrap_or_else(|e| panic!("{name}: {e}"));
        assert_serves(&server, name).await;
        let growth = server.memory_peak_kib().saturating_sub(before);
        assert!(growth < GROWTH_MAX_KIB, "{name}: the member grew by {growth} KiB");
        assert!(!server.log().contains("panicked"), "{name}: {}", server.log());
    }
}

/// 1 GiB of zeros compresses to 1 MB. The server must reject the message without decompressing all
/// of it.
#[tokio::test]
async fn gzip_bomb_is_rejected_in_bounded_memory() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("bomb");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    assert_serves(&server, "nothing").await;
    let before = server.memory_peak_kib();
    let address = server.client_address();
    let bomb = zeros_in_gzip(1 << 30);
    let body = Bytes::from(message(
        1,
        u32::try_from(bomb.len()).expect("the length is out of range"),
        &bomb,
    ));
    let headers =
        [("content-type", "application/grpc"), ("te", "trailers"), ("grpc-encoding", "gzip")];
    let response =
        oxetcd_e2e::http::post(&address, RANGE, &headers, body).await.expect("expected a response");
    let status = response
        .fields
        .iter()
        .find(|(name, _)| name == "grpc-status")
        .map(|(_, value)| value.as_str());
    assert_eq!(status, Some("8"), "resource exhausted: {response:?}");
    assert_serves(&server, "a bomb").await;
    let growth = server.memory_peak_kib().saturating_sub(before);
    assert!(growth < GROWTH_MAX_KIB, "the member grew by {growth} KiB");
}

fn zeros_in_gzip(count: u64) -> Vec<u8> {
    let mut zip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    std::io::copy(&mut std::io::repeat(0).take(count), &mut zip)
        .expect("writing to memory cannot fail");
    zip.finish().expect("writing to memory cannot fail")
}

/// Slowloris: 100 connections with unfinished HTTP headers must not delay other clients, and one
/// that finally completes is served. Set `OXETCD_SLOW_HEADS=1000` for more connections.
#[tokio::test]
async fn unfinished_headers_do_not_delay_other_clients() {
    oxetcd_e2e::long_test!();
    use std::io::Write as _;
    let dir = TempDir::new("slow-heads");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let begin = || {
        let mut stream =
            std::net::TcpStream::connect(server.client_address()).expect("failed to connect");
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\nX-Slow: ").expect("write failed");
        stream
    };
    let connections = env_count("OXETCD_SLOW_HEADS", 100);
    let mut slow = latency::assert_unaffected(&client, || {
        (0..connections).map(|_| begin()).collect::<Vec<_>>()
    })
    .await;
    let mut last = slow.pop().expect("the collection should not be empty");
    last.set_read_timeout(Some(TIMEOUT)).expect("failed to set the read timeout");
    last.write_all(b"b\r\nConnection: close\r\n\r\n").expect("write failed");
    let mut response = String::new();
    last.read_to_string(&mut response).expect("read failed");
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
}

/// The memory limit of the servers that are flooded, in MiB.
const BUDGET_MIB: usize = 1024;
/// Total size, in MiB, of the unfinished requests that the tests send.
const UNFINISHED_MIB: usize = 2048;

fn limited(dir: &TempDir) -> Launch {
    let limit = format!("--memory-limit={BUDGET_MIB}MiB");
    Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[&limit])
}

/// Asserts that the server rejects unfinished requests of `each_mib` MiB and stays within its
/// memory limit. Each task in `stalled` completes when its request is rejected.
async fn assert_stalled_requests_are_evicted(
    server: &Server,
    each_mib: usize,
    mut stalled: JoinSet<()>,
) {
    // Wait until the server has rejected enough unfinished requests. It may keep those that
    // fit in its memory, for as long as no other client needs it.
    while stalled.len() * each_mib > BUDGET_MIB / 4 * 3 {
        let finished = tokio::time::timeout(TIMEOUT, stalled.join_next()).await;
        finished
            .unwrap_or_else(|_| panic!("{} stalled requests were not evicted", stalled.len()))
            .expect("the collection should not be empty")
            .expect("the task panicked");
        if stalled.len().is_multiple_of(100) {
            assert_serves(server, "an eviction").await;
        }
    }
    assert_serves(server, &"a large value ".repeat(100_000)).await;
    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(peak_mib < BUDGET_MIB as u64, "the member grew to {peak_mib} MiB");
}

#[tokio::test]
async fn unfinished_grpc_messages_are_evicted_in_bounded_memory() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("hoard");
    let server = limited(&dir).start();
    let part = Bytes::from(message(0, 1_500_000, &vec![7; 1 << 20]));
    let mut stalled = JoinSet::new();
    for path in [request::PUT, request::RANGE_STREAM].into_iter().cycle().take(UNFINISHED_MIB / 8) {
        let tcp = tokio::net::TcpStream::connect(server.client_address())
            .await
            .expect("failed to connect");
        let (mut client, connection) =
            h2::client::handshake(tcp).await.expect("HTTP/2 handshake failed");
        tokio::spawn(connection);
        for _ in 0..8 {
            let request = http::Request::post(format!("http://etcd{path}"))
                .header("content-type", "application/grpc");
            client = client.ready().await.expect("the HTTP/2 connection failed");
            let (response, mut body) = client
                .send_request(request.body(()).expect("invalid HTTP request"), false)
                .expect("failed to send the request");
            body.send_data(part.clone(), false).expect("failed to send the request");
            stalled.spawn(async move {
                let response = match response.await {
                    // An I/O error also counts as a rejection, because the server may close the
                    // whole connection to reclaim its memory.
                    Err(e) if e.is_io() => return,
                    response => response.expect("expected an error response"),
                };
                let status =
                    Status::from_header_map(response.headers()).expect("failed to get the status");
                assert!(is_budget_error(status.message()), "{status}");
                drop(body);
            });
        }
    }
    assert_stalled_requests_are_evicted(&server, 1, stalled).await;
}

#[tokio::test]
async fn unfinished_json_requests_are_evicted_in_bounded_memory() {
    oxetcd_e2e::long_test!();
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const EACH_MIB: usize = 3;
    let dir = TempDir::new("json-hoard");
    let server = limited(&dir).start();
    let head = b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 4000000\r\n\r\n{\"key\":\"";
    let part = Bytes::from([&head[..], &vec![b'A'; EACH_MIB << 20]].concat());
    let mut stalled = JoinSet::new();
    for _ in 0..UNFINISHED_MIB / EACH_MIB {
        let mut tcp = tokio::net::TcpStream::connect(server.client_address())
            .await
            .expect("failed to connect");
        let part = part.clone();
        stalled.spawn(async move {
            let mut response = String::new();
            // Ignore I/O errors: closing a socket with unread data sends a TCP reset, which can
            // discard the response.
            if tcp.write_all(&part).await.is_ok() && tcp.read_to_string(&mut response).await.is_ok()
            {
                // The response is empty if the server closed the connection to reclaim its memory.
                assert!(response.is_empty() || is_budget_error(&response), "{response}");
            }
        });
    }
    assert_stalled_requests_are_evicted(&server, EACH_MIB, stalled).await;
}

fn is_budget_error(text: &str) -> bool {
    text.contains("etcdserver: too many requests")
}
