//! Checks that malicious input on the client port does not affect other clients and cannot cause unbounded memory use.

#[path = "hostile/http2.rs"]
mod http2;
#[path = "hostile/memory.rs"]
mod memory;

use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use oxetcd_tests::frames::{call, fate, field, frame, greeting, ping};
use oxetcd_tests::places::{Reference, count, our_etcd};
use oxetcd_tests::process::{Launch, Server};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use oxetcd_tests::{ask, pace};
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Status;

const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const QUIET: Duration = Duration::from_millis(300);
/// Maximum time to wait for the server to close a connection.
const PATIENCE: Duration = Duration::from_secs(120);
const ENHANCE_YOUR_CALM: u32 = 11;
/// Maximum memory growth, in KiB, that an attack may cause.
const GROWTH_MAX_KIB: u64 = 128 << 10;

fn servers(folder: &TempDir) -> Vec<Server> {
    let mut binaries = vec![our_etcd()];
    binaries.extend(Reference::find().map(|reference| reference.program("3.7", "etcd")));
    let start = |(n, binary): (usize, &PathBuf)| Launch::new(binary, &folder.join(&format!("server{n}"))).start();
    binaries.iter().enumerate().map(start).collect()
}

async fn assert_serves(server: &Server, after: &str) {
    let wire = Wire::connect(&server.client_url()).await;
    let put: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put("alive", after)).await;
    put.unwrap_or_else(|e| panic!("after {after}: {e}; log:\n{}", server.log()));
    let all: Result<pb::RangeResponse, Status> = wire.unary(ask::RANGE, &ask::get("alive")).await;
    assert_eq!(all.expect("range request failed").kvs[0].value, after.as_bytes());
}

#[tokio::test]
async fn clients_that_ping_too_often_are_sent_away_as_go_does() {
    let folder = TempDir::new("pings");
    for server in servers(&folder) {
        let address = server.client_address();
        let pings = |n: usize| ping().repeat(n);
        // The first ping is always allowed, and two further violations of the minimum ping interval are tolerated.
        let borne = fate(&address, &[greeting(), pings(3)].concat(), QUIET);
        assert_eq!((borne.goaway, borne.closed), (None, false), "{}", server.log());
        for open in [vec![], call(1, WATCH, &[])] {
            let fate = fate(&address, &[greeting(), open, pings(4)].concat(), PATIENCE);
            assert_eq!(fate.goaway, Some((ENHANCE_YOUR_CALM, "too_many_pings".to_owned())));
            assert!(fate.closed);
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
    let junk: Vec<u8> = (0..100_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let open = |more: &[u8]| [&greeting()[..], more].concat();
    let many = |n: u32, each: &dyn Fn(u32) -> Vec<u8>| open(&(0..n).flat_map(each).collect::<Vec<u8>>());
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
            [headers(1), long.repeat(100)].iter().fold(greeting(), |all, more| [all, more.clone()].concat()),
        ),
        (
            "a flood of CONTINUATION frames",
            [open(&headers(1)), (0..40_000).flat_map(|_| frame(9, 0, 1, &long)).collect()].concat(),
        ),
        (
            "rapid resets",
            many(50_000, &|n| [call(2 * n + 1, RANGE, &[]), frame(3, 0, 2 * n + 1, &[0, 0, 0, 8])].concat()),
        ),
        ("a flood of settings", many(100_000, &|_| frame(4, 0, 0, &[]))),
        ("a flood of empty data", [open(&call(1, WATCH, &[])), frame(0, 0, 1, &[]).repeat(100_000)].concat()),
        ("a flood of priorities", many(100_000, &|n| frame(2, 0, 2 * n + 1, &[0, 0, 0, 0, 1]))),
        ("window updates that overflow", many(10, &|_| frame(8, 0, 0, &[0x7f, 0xff, 0xff, 0xff]))),
        ("a zero window update", open(&frame(8, 0, 0, &[0; 4]))),
        ("DATA on stream 0", open(&frame(0, 0, 0, b"data"))),
        ("data on an idle stream", open(&frame(0, 0, 77, b"data"))),
        ("an even stream", open(&call(2, RANGE, &[]))),
        ("invalid HPACK indexes", open(&frame(1, 5, 1, &[0xff; 30]))),
        ("header names with line ends", open(&frame(1, 5, 1, &field("a\r\nb", "c")))),
        ("a message of 4 GiB", open(&[call(1, RANGE, &[]), data(1, &message(0, u32::MAX, &junk))].concat())),
        ("half a message", open(&[call(1, RANGE, &[]), data(1, &message(0, 100, b"half"))].concat())),
        ("an invalid compression flag", open(&[call(1, RANGE, &[]), data(1, &message(255, 4, b"four"))].concat())),
        (
            "compressed junk",
            open(&[call(1, RANGE, &[("grpc-encoding", "gzip")]), data(1, &message(1, 9, b"not gzip!"))].concat()),
        ),
        ("a thousand streams", many(1000, &|n| call(2 * n + 1, WATCH, &[]))),
    ]
}

#[tokio::test]
async fn hostile_bytes_hurt_only_their_sender() {
    let folder = TempDir::new("hostile");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    assert_serves(&server, "nothing").await;
    let before = server.memory_peak_kib();
    for (what, bytes) in attacks() {
        let address = server.client_address();
        let attack = tokio::task::spawn_blocking(move || fate(&address, &bytes, QUIET));
        attack.await.unwrap_or_else(|e| panic!("{what}: {e}"));
        assert_serves(&server, what).await;
        let grown = server.memory_peak_kib().saturating_sub(before);
        assert!(grown < GROWTH_MAX_KIB, "{what}: the member grew by {grown} KiB");
        assert!(!server.log().contains("panicked"), "{what}: {}", server.log());
    }
}

/// 1 GiB of zeros compresses to 1 MB. The server must reject the message without decompressing all of it.
#[tokio::test]
async fn a_small_message_that_inflates_is_refused_in_bounded_memory() {
    let folder = TempDir::new("bomb");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    assert_serves(&server, "nothing").await;
    let before = server.memory_peak_kib();
    let address = server.client_address();
    let bomb = zeros_in_gzip(1 << 30);
    let body = Bytes::from(message(1, u32::try_from(bomb.len()).expect("the length is out of range"), &bomb));
    let headers = [("content-type", "application/grpc"), ("te", "trailers"), ("grpc-encoding", "gzip")];
    let answer = oxetcd_tests::http::post(&address, RANGE, &headers, body).await.expect("expected a response");
    let status = answer.fields.iter().find(|(name, _)| name == "grpc-status").map(|(_, value)| value.as_str());
    assert_eq!(status, Some("8"), "resource exhausted: {answer:?}");
    assert_serves(&server, "a bomb").await;
    let grown = server.memory_peak_kib().saturating_sub(before);
    assert!(grown < GROWTH_MAX_KIB, "the member grew by {grown} KiB");
}

fn zeros_in_gzip(count: u64) -> Vec<u8> {
    let mut zip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    std::io::copy(&mut std::io::repeat(0).take(count), &mut zip).expect("writing to memory cannot fail");
    zip.finish().expect("writing to memory cannot fail")
}

/// Slowloris: 100 connections with unfinished HTTP headers must not delay other clients, and one that finally completes is served. Set `OXETCD_SLOW_HEADS=1000` for more connections.
#[tokio::test]
async fn clients_that_do_not_end_their_heads_keep_nobody_waiting() {
    use std::io::Write as _;
    let folder = TempDir::new("slow-heads");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let begin = || {
        let mut stream = std::net::TcpStream::connect(server.client_address()).expect("failed to connect");
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\nX-Slow: ").expect("write failed");
        stream
    };
    let heads = count("OXETCD_SLOW_HEADS", 100);
    let mut slow = pace::assert_kept(&wire, || (0..heads).map(|_| begin()).collect::<Vec<_>>()).await;
    let mut last = slow.pop().expect("the collection should not be empty");
    last.set_read_timeout(Some(PATIENCE)).expect("failed to set the read timeout");
    last.write_all(b"b\r\nConnection: close\r\n\r\n").expect("write failed");
    let mut said = String::new();
    last.read_to_string(&mut said).expect("read failed");
    assert!(said.starts_with("HTTP/1.1 200 OK\r\n"), "{said}");
}

/// The server's total memory budget for large requests, in MiB.
const BUDGET_MIB: usize = 1024;
/// Total size, in MiB, of the unfinished requests that the tests send.
const HOARD_MIB: usize = 2048;

/// Asserts that the server rejects unfinished requests of `each_mib` MiB and stays within its memory limit. Each task in `stalled` completes when its request is rejected.
async fn assert_hoarders_are_sent_away(server: &Server, each_mib: usize, mut hoarders: JoinSet<()>) {
    // Unfinished requests may remain while they use at most half of the budget in total.
    while hoarders.len() * each_mib > BUDGET_MIB / 2 {
        let gone = tokio::time::timeout(PATIENCE, hoarders.join_next()).await;
        gone.unwrap_or_else(|_| panic!("{} stalled requests were not evicted", hoarders.len())).expect("the collection should not be empty").expect("the task panicked");
        if hoarders.len().is_multiple_of(100) {
            assert_serves(server, "an eviction").await;
        }
    }
    assert_serves(server, &"a large value ".repeat(100_000)).await;
    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(peak_mib < BUDGET_MIB as u64 * 3 / 2, "the member grew to {peak_mib} MiB");
}

#[tokio::test]
async fn messages_that_never_end_hold_bounded_memory_and_not_for_ever() {
    let folder = TempDir::new("hoard");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let part = Bytes::from(message(0, 1_500_000, &vec![7; 1 << 20]));
    let mut hoarders = JoinSet::new();
    for path in [ask::PUT, ask::RANGE_STREAM].into_iter().cycle().take(HOARD_MIB / 8) {
        let tcp = tokio::net::TcpStream::connect(server.client_address()).await.expect("failed to connect");
        let (mut client, connection) = h2::client::handshake(tcp).await.expect("HTTP/2 handshake failed");
        tokio::spawn(connection);
        for _ in 0..8 {
            let request = http::Request::post(format!("http://etcd{path}")).header("content-type", "application/grpc");
            client = client.ready().await.expect("the HTTP/2 connection failed");
            let (response, mut body) =
                client.send_request(request.body(()).expect("invalid HTTP request"), false).expect("failed to send the request");
            body.send_data(part.clone(), false).expect("failed to send the request");
            hoarders.spawn(async move {
                let response = match response.await {
                    // The connection was evicted.
                    Err(e) if e.is_io() => return,
                    response => response.expect("expected an error response"),
                };
                let why = Status::from_header_map(response.headers()).expect("failed to get the status");
                assert!(is_about_the_budget(why.message()), "{why}");
                drop(body);
            });
        }
    }
    assert_hoarders_are_sent_away(&server, 1, hoarders).await;
}

#[tokio::test]
async fn json_that_never_ends_holds_bounded_memory_and_not_for_ever() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const EACH_MIB: usize = 3;
    let folder = TempDir::new("json-hoard");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let head = b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 4000000\r\n\r\n{\"key\":\"";
    let part = Bytes::from([&head[..], &vec![b'A'; EACH_MIB << 20]].concat());
    let mut hoarders = JoinSet::new();
    for _ in 0..HOARD_MIB / EACH_MIB {
        let mut tcp = tokio::net::TcpStream::connect(server.client_address()).await.expect("failed to connect");
        let part = part.clone();
        hoarders.spawn(async move {
            let mut said = String::new();
            // Ignore I/O errors: closing a socket with unread data sends a TCP reset, which can discard the response.
            if tcp.write_all(&part).await.is_ok() && tcp.read_to_string(&mut said).await.is_ok() {
                // An evicted connection gets no response.
                assert!(said.is_empty() || is_about_the_budget(&said), "{said}");
            }
        });
    }
    assert_hoarders_are_sent_away(&server, EACH_MIB, hoarders).await;
}

fn is_about_the_budget(text: &str) -> bool {
    text.contains("etcdserver: too many requests") || text.contains("oxetcd: timed out receiving the request")
}
