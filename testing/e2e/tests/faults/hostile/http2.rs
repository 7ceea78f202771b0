//! Tests unusual HTTP requests that Go etcd accepts.

use super::servers;
use oxetcd_e2e::frames::{
    DATA, GOAWAY, HEADERS, Outcome, RST_STREAM, RawConnection, call, frame, message_frames,
};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Proxy};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::{request, scrape, web};
use prost::Message as _;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the body of a Range request.
fn range_body(stream: u32) -> Vec<u8> {
    message_frames(stream, false, &request::get("k").encode_to_vec(), true)
}

fn assert_serves_range(connection: &mut RawConnection, stream: u32) {
    connection.send(&[call(stream, request::RANGE, &[]), range_body(stream)].concat());
    assert_eq!(connection.outcome(stream), Outcome::Served);
}

/// Asserts that the server serves a Range request whose HTTP/2 header `name` has `value`, or is
/// omitted if `value` is `None`. The headers are sent first as literals and then as HPACK dynamic
/// table references, as gRPC clients do.
fn assert_serves_field(address: &str, name: &str, value: Option<&[u8]>) {
    let mut fields: Vec<(&str, Option<&[u8]>)> = vec![
        (":method", Some(b"POST")),
        (":scheme", Some(b"http")),
        (":path", Some(request::RANGE.as_bytes())),
        (":authority", Some(b"localhost")),
        ("content-type", Some(b"application/grpc")),
    ];
    match fields.iter_mut().find(|(known, _)| *known == name) {
        Some(field) => field.1 = value,
        None => fields.push((name, value)),
    }
    let string = |bytes: &[u8]| [&[bytes.len() as u8], bytes].concat();
    let literal = |(name, value): &(&str, Option<&[u8]>)| {
        Some([vec![0x40], string(name.as_bytes()), string((*value)?)].concat())
    };
    let literals: Vec<_> = fields.iter().filter_map(literal).collect();
    let indexes: Vec<_> = (0..literals.len()).rev().map(|n| 0x80 + 62 + n as u8).collect();

    let mut connection = RawConnection::open(address);
    assert_serves_range(&mut connection, 1);
    for (stream, block) in [(3, literals.concat()), (5, indexes)] {
        connection.send(&[frame(HEADERS, 4, stream, &block), range_body(stream)].concat());
        let shown = value.map(String::from_utf8_lossy);
        assert_eq!(
            connection.outcome(stream),
            Outcome::Served,
            "{name}: {shown:?}, stream {stream}"
        );
    }
    assert_serves_range(&mut connection, 7);
}

#[test]
fn header_fields_that_grpc_go_ignores_are_ignored() {
    let dir = TempDir::new("odd-headers");
    let servers = servers(&dir);
    let endpoints = format!("--endpoints={}", servers[0].client_address());
    let proxy = Proxy::start(&oxetcd_binary(), "grpc-proxy", &[&endpoints], "started gRPC proxy");
    let fields: [(&str, Option<&[u8]>); _] = [
        (":authority", Some(b"#initially=[127.0.0.1:2379]")),
        (":authority", Some(b"127.0.0.1:2379,127.0.0.2:2379")),
        (":authority", Some(b"/run/etcd.sock")),
        (":authority", Some(b"run%2Fetcd.sock")),
        (":authority", Some(b"::1:2379")),
        (":authority", Some(b"caf\xe9 etcd")),
        (":authority", Some(b"")),
        (":scheme", Some(b"not a scheme")),
        (":scheme", None),
        ("host", Some(b"another.example")),
        ("grpc-encoding", Some(b"")),
        ("te", Some(b"trailers, gzip")),
        ("content-length", Some(b"1")),
        ("keep-alive", Some(b"timeout=5")),
        ("proxy-connection", Some(b"close")),
        ("transfer-encoding", Some(b"chunked")),
        ("upgrade", Some(b"h2c")),
    ];
    for address in
        servers.iter().map(|server| server.client_address()).chain([proxy.address().to_owned()])
    {
        for (name, value) in fields {
            assert_serves_field(&address, name, value);
        }
    }
}

#[test]
fn malformed_fields_reset_only_their_stream_and_are_logged_at_a_limited_rate() {
    const REQUESTS: u32 = 1500;
    let dir = TempDir::new("resets");
    let servers = servers(&dir);
    for server in &servers {
        let mut connection = RawConnection::open(&server.client_address());
        let malformed = [("connection", "close"), ("Upper-Case", "x"), ("x", "line\nbreak")];
        for (n, field) in (0..REQUESTS).zip(malformed.into_iter().cycle()) {
            connection.send(&call(2 * n + 1, request::RANGE, &[field]));
            assert_eq!(connection.outcome(2 * n + 1), Outcome::Reset, "{field:?}");
        }
        assert_serves_range(&mut connection, 2 * REQUESTS + 1);
    }
    let mut connection = RawConnection::open(&servers[0].client_address());
    connection.send(&frame(DATA, 0, 0, b"no stream"));
    connection.until(|frame| frame.kind == GOAWAY);
    assert!(servers[0].wait_for_log("closing HTTP/2 connection", TIMEOUT), "{}", servers[0].log());
    let log = servers[0].log();
    let resets: Vec<_> = log.lines().filter(|line| line.contains("reset HTTP/2 stream")).collect();
    assert!((1..REQUESTS as usize / 2).contains(&resets.len()), "{log}");
    assert!(resets[0].contains("PROTOCOL_ERROR") && resets[0].contains("127.0.0.1:"), "{log}");
}

#[test]
fn canceling_many_calls_at_once_keeps_the_connection() {
    const CALLS: u32 = 5000;
    let dir = TempDir::new("cancels");
    for server in servers(&dir) {
        let mut connection = RawConnection::open(&server.client_address());
        let canceled = |n| {
            [call(2 * n + 1, request::RANGE, &[]), frame(RST_STREAM, 0, 2 * n + 1, &[0, 0, 0, 8])]
                .concat()
        };
        connection.send(&(0..CALLS).flat_map(canceled).collect::<Vec<_>>());
        assert_serves_range(&mut connection, 2 * CALLS + 1);
    }
}

#[test]
fn empty_data_frames_are_ignored() {
    let dir = TempDir::new("empty-data");
    for server in servers(&dir) {
        let mut connection = RawConnection::open(&server.client_address());
        connection.send(
            &[call(1, request::RANGE, &[]), frame(DATA, 0, 1, &[]).repeat(200), range_body(1)]
                .concat(),
        );
        assert_eq!(connection.outcome(1), Outcome::Served);
    }
}

/// clientv3 renews all its leases on one stream, with one tiny HTTP/2 DATA frame per lease. The
/// server must serve 60,000 such frames sent at once, which together fit into its flow-control
/// window.
#[test]
fn a_burst_of_small_frames_is_served() {
    let dir = TempDir::new("small-frames");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let mut connection = RawConnection::open(&server.client_address());
    let keepalive = |is_last| message_frames(1, false, &[0x08, 7], is_last);
    connection.send(
        &[call(1, request::KEEP_ALIVE, &[]), keepalive(false).repeat(60_000), keepalive(true)]
            .concat(),
    );
    assert_eq!(connection.outcome(1), Outcome::Served);
    assert_serves_range(&mut connection, 3);
}

#[test]
fn large_http_1_headers_are_accepted() {
    let dir = TempDir::new("large-heads");
    let names: Vec<_> = (0..900).map(|n| format!("x-{n}")).collect();
    let value = "v".repeat(1000);
    let fields: Vec<_> = names.iter().map(|name| (name.as_str(), value.as_str())).collect();

    // Go etcd takes 900 fields as released, but only 500 if it is built with Go 1.27.
    for (server, count) in servers(&dir).iter().zip([900, 490]) {
        let reply = web::send(&server.client_address(), "GET", "/version", &fields[..count], "");
        assert_eq!(reply.status, 200);
    }
}

#[test]
fn a_watch_whose_connection_ends_counts_as_canceled() {
    let dir = TempDir::new("canceled-watch");
    let series = r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    for server in servers(&dir) {
        let mut connection = RawConnection::open(&server.client_address());
        let create = request::create(request::watch("k", "")).encode_to_vec();
        connection.send(
            &[call(1, request::WATCH, &[]), message_frames(1, false, &create, false)].concat(),
        );
        connection.until(|frame| frame.kind == DATA);
        drop(connection);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let page = web::send(&server.client_address(), "GET", "/metrics", &[], "").body;
            let handled = |line: &&str| {
                line.starts_with("grpc_server_handled_total")
                    && line.contains("etcdserverpb.Watch")
                    && line.ends_with(" 1")
            };
            if let Some(line) = page.lines().find(handled) {
                assert_eq!(scrape::value(&page, series), Some(1.0), "{line}");
                break;
            }
            assert!(Instant::now() < deadline, "the watch did not end");
        }
    }
}

/// Health checks that use `printf ... | nc -N` half-close the connection right after sending the
/// request.
#[test]
fn get_is_served_after_client_half_close() {
    use std::io::{Read as _, Write as _};
    let dir = TempDir::new("half-close");
    for server in servers(&dir) {
        for _ in 0..5 {
            let mut stream =
                std::net::TcpStream::connect(server.client_address()).expect("failed to connect");
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("write failed");
            stream.shutdown(std::net::Shutdown::Write).expect("failed to half-close the socket");
            let mut response = String::new();
            stream.read_to_string(&mut response).expect("read failed");
            assert!(response.contains("process_start_time_seconds"), "{response}");
        }
    }
}
