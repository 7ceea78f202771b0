//! What strangers send to the client port hurts nobody else: the member serves on, in bounded memory.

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
/// Longer than a server that means to close may take.
const PATIENCE: Duration = Duration::from_secs(120);
const ENHANCE_YOUR_CALM: u32 = 11;
/// More than any of the attacks may make a member grow.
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
    assert_eq!(all.expect("a range").kvs[0].value, after.as_bytes());
}

#[tokio::test]
async fn clients_that_ping_too_often_are_sent_away_as_go_does() {
    let folder = TempDir::new("pings");
    for server in servers(&folder) {
        let address = server.client_address();
        let pings = |n: usize| ping().repeat(n);
        // The first ping is free, two strikes are borne.
        let borne = fate(&address, &[greeting(), pings(3)].concat(), QUIET);
        assert_eq!((borne.goaway, borne.closed), (None, false), "{}", server.log());
        for open in [vec![], call(1, WATCH, &[])] {
            let fate = fate(&address, &[greeting(), open, pings(4)].concat(), PATIENCE);
            assert_eq!(fate.goaway, Some((ENHANCE_YOUR_CALM, "too_many_pings".to_owned())));
            assert!(fate.closed);
        }
    }
}

/// A gRPC message: compression flag, length, bytes.
fn message(compressed: u8, length: u32, bytes: &[u8]) -> Vec<u8> {
    [&[compressed], &length.to_be_bytes()[..], bytes].concat()
}

/// Frames of DATA of at most 16 KiB each.
fn data(stream: u32, bytes: &[u8]) -> Vec<u8> {
    bytes.chunks(16 << 10).flat_map(|part| frame(0, 0, stream, part)).collect()
}

/// What strangers send.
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
            "headers without end",
            [headers(1), long.repeat(100)].iter().fold(greeting(), |all, more| [all, more.clone()].concat()),
        ),
        (
            "continuations without end",
            [open(&headers(1)), (0..40_000).flat_map(|_| frame(9, 0, 1, &long)).collect()].concat(),
        ),
        (
            "rapid resets",
            many(50_000, &|n| [call(2 * n + 1, RANGE, &[]), frame(3, 0, 2 * n + 1, &[0, 0, 0, 8])].concat()),
        ),
        ("a flood of settings", many(100_000, &|_| frame(4, 0, 0, &[]))),
        ("a flood of empty data", [open(&call(1, WATCH, &[])), frame(0, 0, 1, &[]).repeat(100_000)].concat()),
        ("a flood of priorities", many(100_000, &|n| frame(2, 0, 2 * n + 1, &[0, 0, 0, 0, 1]))),
        ("window updates past the end", many(10, &|_| frame(8, 0, 0, &[0x7f, 0xff, 0xff, 0xff]))),
        ("a window update of nothing", open(&frame(8, 0, 0, &[0; 4]))),
        ("data on no stream", open(&frame(0, 0, 0, b"data"))),
        ("data on an idle stream", open(&frame(0, 0, 77, b"data"))),
        ("an even stream", open(&call(2, RANGE, &[]))),
        ("indices of no table", open(&frame(1, 5, 1, &[0xff; 30]))),
        ("header names with line ends", open(&frame(1, 5, 1, &field("a\r\nb", "c")))),
        ("a message of 4 GiB", open(&[call(1, RANGE, &[]), data(1, &message(0, u32::MAX, &junk))].concat())),
        ("half a message", open(&[call(1, RANGE, &[]), data(1, &message(0, 100, b"half"))].concat())),
        ("a flag of 255", open(&[call(1, RANGE, &[]), data(1, &message(255, 4, b"four"))].concat())),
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

/// 1 GiB of zeros is 1 MB of gzip: what it would become is refused, and never made.
#[tokio::test]
async fn a_small_message_that_inflates_is_refused_in_bounded_memory() {
    let folder = TempDir::new("bomb");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    assert_serves(&server, "nothing").await;
    let before = server.memory_peak_kib();
    let address = server.client_address();
    let bomb = zeros_in_gzip(1 << 30);
    let body = Bytes::from(message(1, u32::try_from(bomb.len()).expect("it is small"), &bomb));
    let headers = [("content-type", "application/grpc"), ("te", "trailers"), ("grpc-encoding", "gzip")];
    let answer = oxetcd_tests::http::post(&address, RANGE, &headers, body).await.expect("an answer");
    let status = answer.fields.iter().find(|(name, _)| name == "grpc-status").map(|(_, value)| value.as_str());
    assert_eq!(status, Some("8"), "resource exhausted: {answer:?}");
    assert_serves(&server, "a bomb").await;
    let grown = server.memory_peak_kib().saturating_sub(before);
    assert!(grown < GROWTH_MAX_KIB, "the member grew by {grown} KiB");
}

fn zeros_in_gzip(count: u64) -> Vec<u8> {
    let mut zip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    std::io::copy(&mut std::io::repeat(0).take(count), &mut zip).expect("memory takes all");
    zip.finish().expect("memory takes all")
}

/// A hundred heads that never end (more: `OXETCD_SLOW_HEADS=1000`): others are served, and so is who ends his at last.
#[tokio::test]
async fn clients_that_do_not_end_their_heads_keep_nobody_waiting() {
    use std::io::Write as _;
    let folder = TempDir::new("slow-heads");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let begin = || {
        let mut stream = std::net::TcpStream::connect(server.client_address()).expect("it listens");
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\nX-Slow: ").expect("it is open");
        stream
    };
    let heads = count("OXETCD_SLOW_HEADS", 100);
    let mut slow = pace::assert_kept(&wire, || (0..heads).map(|_| begin()).collect::<Vec<_>>()).await;
    let mut last = slow.pop().expect("there are some");
    last.set_read_timeout(Some(PATIENCE)).expect("a nonzero timeout is valid");
    last.write_all(b"b\r\nConnection: close\r\n\r\n").expect("it is still open");
    let mut said = String::new();
    last.read_to_string(&mut said).expect("an answer");
    assert!(said.starts_with("HTTP/1.1 200 OK\r\n"), "{said}");
}

/// MiB that large requests may hold together, and that those who finish none try to make a member hold.
const BUDGET_MIB: usize = 1024;
const HOARD_MIB: usize = 2048;

/// Lets `hoarders` begin requests of `each_mib` that they never finish. Each ends when it was sent away.
async fn assert_hoarders_are_sent_away(server: &Server, each_mib: usize, mut hoarders: JoinSet<()>) {
    // Who has no more than half of the budget together may stay.
    while hoarders.len() * each_mib > BUDGET_MIB / 2 {
        let gone = tokio::time::timeout(PATIENCE, hoarders.join_next()).await;
        gone.unwrap_or_else(|_| panic!("{} hoarders stay", hoarders.len())).expect("there are some").expect("its end");
        if hoarders.len().is_multiple_of(100) {
            assert_serves(server, "a hoarder").await;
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
        let tcp = tokio::net::TcpStream::connect(server.client_address()).await.expect("it listens");
        let (mut client, connection) = h2::client::handshake(tcp).await.expect("HTTP/2");
        tokio::spawn(connection);
        for _ in 0..8 {
            let request = http::Request::post(format!("http://etcd{path}")).header("content-type", "application/grpc");
            client = client.ready().await.expect("it is open");
            let (response, mut body) =
                client.send_request(request.body(()).expect("it is valid"), false).expect("sent");
            body.send_data(part.clone(), false).expect("sent");
            hoarders.spawn(async move {
                let response = match response.await {
                    // The connection was evicted.
                    Err(e) if e.is_io() => return,
                    response => response.expect("a refusal"),
                };
                let why = Status::from_header_map(response.headers()).expect("a status");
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
        let mut tcp = tokio::net::TcpStream::connect(server.client_address()).await.expect("it listens");
        let part = part.clone();
        hoarders.spawn(async move {
            let mut said = String::new();
            // A connection that is closed over unread bytes is reset, and its answer may be lost.
            if tcp.write_all(&part).await.is_ok() && tcp.read_to_string(&mut said).await.is_ok() {
                // An evicted connection gets no response.
                assert!(said.is_empty() || is_about_the_budget(&said), "{said}");
            }
        });
    }
    assert_hoarders_are_sent_away(&server, EACH_MIB, hoarders).await;
}

fn is_about_the_budget(text: &str) -> bool {
    text.contains("etcdserver: too many requests") || text.contains("oxetcd: the request took too long to arrive")
}
