//! Fuzzes entire in-memory connections: HTTP/2 and HTTP/1 on the client port, HTTP/1 on the peer
//! port, and peers' responses to this member's requests.

use super::{EMPTY, checked_ok};
use crate::Target;
use api::pb::etcdserverpb as pb;
use api::raft::Message;
use api::{ClusterId, LeaseId, MemberId, Revision, Term};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use grpc::{Caller, ChunkStream, Limits, MemberApi, ResponseReceiver, WatchStream, decoders};
use http::HeaderValue;
use member::{Principal, Request};
use prost::Message as _;
use rafthttp::{
    BoxedIo, Config, Connecting, Connector, DbSnapshotSink, ForwardedLeaseError, HashKv, LeaseInfo,
    LocalMember, MemberInfo, PeerClient, PeerIdentity, ReplyReceiver, Timeouts, Transport, Url,
    codec,
};
use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot, watch};

/// Buffer size of an in-memory connection, in bytes.
const PIPE_BYTES: usize = 1 << 20;
/// Timeout for sending one fuzz input and reading the response. The stub member behind the server
/// never blocks, so reaching the timeout indicates a hang.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the fuzzing client waits after sending its input before it closes its write side.
const CLOSE_DELAY: Duration = Duration::from_millis(3);
const MESSAGE_BYTES_MAX: usize = 64 << 10;

fn runtime() -> &'static Runtime {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("failed to build the Tokio runtime")
    });
    &RUNTIME
}

/// The unmutated seed inputs of a target. They must get a response, so the fuzzing client waits for
/// one instead of closing after `CLOSE_DELAY`.
type ValidInputs = LazyLock<BTreeSet<Vec<u8>>>;

/// Sends `bytes` and returns everything received until the server closes the connection. Closes the
/// write side after `CLOSE_DELAY`, so that the server does not wait for more input.
async fn send_and_receive(
    mut stream: DuplexStream,
    bytes: &[u8],
    valid_inputs: &ValidInputs,
) -> Vec<u8> {
    let mut response = Vec::new();
    let exchange = async {
        // Ignore write errors, because the server may close the connection early.
        let _ = stream.write_all(bytes).await;
        if valid_inputs.contains(bytes) {
            let _ = stream.read_buf(&mut response).await;
        }
        if tokio::time::timeout(CLOSE_DELAY, stream.read_to_end(&mut response)).await.is_err() {
            let _ = stream.shutdown().await;
            let _ = stream.read_to_end(&mut response).await;
        }
    };
    tokio::time::timeout(EXCHANGE_TIMEOUT, exchange)
        .await
        .expect("the server should close the connection after the client does");
    response
}

// ---- the client port ----

/// A stateless stub member that fails requests immediately.
struct StubMember {
    always_true: watch::Sender<bool>,
}

impl MemberApi for StubMember {
    fn call(&self, _: Caller, _: Request) -> ResponseReceiver {
        let (sender, response) = ResponseReceiver::channel();
        drop(sender.send(Err(api::Error::Stopped)));
        response
    }

    fn range_stream(&self, _: Caller, _: pb::RangeRequest) -> ChunkStream<pb::RangeStreamResponse> {
        Box::pin(futures_util::stream::iter([Err(api::Error::Stopped)]))
    }

    fn range_rest(&self, _: store::RangeCursor, _: grpc::Owner) -> ChunkStream<Bytes> {
        unreachable!("this member returns whole ranges")
    }

    fn snapshot(&self, _: Caller) -> ChunkStream<pb::SnapshotResponse> {
        Box::pin(futures_util::stream::iter([Err(api::Error::Stopped)]))
    }

    fn watch(&self, _: Caller, _: String, _: grpc::Owner) -> WatchStream {
        let (requests, mut incoming) = mpsc::channel(1);
        let (sender, responses) = mpsc::channel(1);
        tokio::spawn(async move {
            while incoming.recv().await.is_some() {}
            drop(sender);
        });
        WatchStream { requests, responses, taken: Arc::default() }
    }

    fn authenticate(&self, _: Caller) -> BoxFuture<'static, Principal> {
        Box::pin(std::future::ready(Principal::Anonymous))
    }

    fn write_revoked(&self, _: Principal, _: Bytes) -> BoxFuture<'static, api::Error> {
        Box::pin(std::future::pending())
    }

    fn leader_known(&self) -> watch::Receiver<bool> {
        self.always_true.subscribe()
    }

    fn is_starting(&self) -> bool {
        false
    }

    fn serving(&self) -> watch::Receiver<bool> {
        self.always_true.subscribe()
    }

    fn is_auth_enabled(&self) -> bool {
        false
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn versions(&self) -> (String, String) {
        ("3.7.0".into(), "3.7.0".into())
    }

    fn alarms(&self) -> Vec<pb::AlarmMember> {
        Vec::new()
    }

    fn probe(&self, serializable: bool) -> ResponseReceiver {
        let range = pb::RangeRequest { serializable, ..Default::default() };
        self.call(Caller::default(), Request::Range(range))
    }

    fn stats(&self) -> metrics::MemberStats {
        Default::default()
    }
}

fn stub_member() -> Arc<StubMember> {
    Arc::new(StubMember { always_true: watch::channel(true).0 })
}

/// Returns the `/service/method` path of every RPC, in method table order.
pub fn methods() -> &'static [String] {
    static METHODS: LazyLock<Vec<String>> = LazyLock::new(decoders::methods::<StubMember>);
    &METHODS
}

/// Decodes `bytes` as a request to `method`. Returns `None` if they are rejected.
pub fn decode(method: &str, bytes: Bytes) -> Option<decoders::Decoded> {
    static MEMBER: LazyLock<Arc<StubMember>> = LazyLock::new(stub_member);
    checked_ok(decoders::request(&MEMBER, method, bytes))
}

pub const GRPC_MESSAGES: Target = Target {
    name: "grpc-messages",
    corpus: || {
        let message = |compressed: u8, bytes: &[u8]| {
            let length =
                u32::try_from(bytes.len()).expect("message length should fit in u32").to_be_bytes();
            [&[compressed], &length[..], bytes].concat()
        };
        let two = [message(0, b"first"), message(0, &[7; 300])].concat();
        let compressed = message(1, &gzip(&[b'x'; 5000]));
        vec![
            [&[1][..], &two].concat(),
            [&[200][..], &two].concat(),
            [&[90][..], &compressed].concat(),
        ]
    },
    run: grpc_messages,
    ..EMPTY
};

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut zip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    zip.write_all(plain).expect("writing to a Vec cannot fail");
    zip.finish().expect("writing to a Vec cannot fail")
}

/// Decodes the input as a gRPC request body and checks that the result is the same whether it
/// arrives all at once or in slices. The first input byte sets the slice size.
fn grpc_messages(input: &[u8]) -> bool {
    let (chunk_size, body) = input
        .split_first()
        .map_or((1, &[][..]), |(chunk_size, body)| (usize::from(*chunk_size), body));
    let text =
        |outcome: Result<Vec<Bytes>, tonic::Status>| outcome.map_err(|status| status.to_string());
    let mut accepted = false;
    for gzip in [false, true] {
        let chunked = text(decoders::messages(body, chunk_size, MESSAGE_BYTES_MAX, gzip));
        assert_eq!(chunked, text(decoders::messages(body, usize::MAX, MESSAGE_BYTES_MAX, gzip)));
        if let Some(messages) = checked_ok(chunked) {
            assert!(messages.iter().all(|message| message.len() <= MESSAGE_BYTES_MAX));
            accepted = true;
        }
    }
    assert_eq!(decoders::frames(body, chunk_size), decoders::frames(body, usize::MAX));
    assert_eq!(
        decoders::filtered_frames(body, chunk_size),
        decoders::filtered_frames(body, usize::MAX)
    );
    if let Ok(txn) = pb::TxnRequest::decode(body) {
        assert!(
            decoders::txn_footprint(body)
                >= size_of_val(&txn.success[..]) + size_of_val(&txn.compare[..])
        );
    }
    if let Some(plain) = checked_ok(decoders::inflate(body, MESSAGE_BYTES_MAX)) {
        assert!(plain.len() <= MESSAGE_BYTES_MAX);
    }
    accepted
}

pub const GRPC_FIELDS: Target = Target {
    name: "grpc-fields",
    dictionary: &[
        "application/grpc",
        "+",
        ";",
        "proto",
        "H",
        "M",
        "S",
        "m",
        "u",
        "n",
        "99999999",
        "-",
        "+5",
        "é",
    ],
    corpus: || {
        super::texts(&["5S", "1500m", "99999999H", "application/grpc+proto", "Application/gRPC;x"])
    },
    run: |input| {
        let Ok(value) = HeaderValue::from_bytes(input) else { return false };
        let deadline = checked_ok(decoders::deadline(&value)).is_some();
        checked_ok(decoders::content_type(&value)).is_some() || deadline
    },
    ..EMPTY
};

pub const GATEWAY_JSON: Target = Target {
    name: "gateway-json",
    dictionary: &[
        "{",
        "}",
        "[",
        "]",
        ":",
        ",",
        "\"",
        "\\",
        "\\u0041",
        "null",
        "true",
        "\"key\"",
        "\"success\"",
        "\"requestTxn\"",
        "\"-_8\"",
        "\"+/8=\"",
        "\"18446744073709551616\"",
        "-1",
        "1e3",
        "1.5",
        " ",
        "\"DESCEND\"",
        "é",
    ],
    corpus: || {
        super::texts(&[
            r#"{"key":"Zm9v","range_end":"-_8","limit":"3","sort_order":"DESCEND","serializable":true}"#,
            r#"{"compare":[{"target":"VALUE","key":"YQ","value":"YQ=="}],"success":[{"request_put":{"key":"YQ=="}}]}"#,
            r#"{"success":[{"requestTxn":{"failure":[{"request_range":{"key":"YQ=="}}]}}]}"#,
            r#"{"create_request":{"key":"YQ==","filters":["NOPUT",1],"watch_id":"7"}}{"progress_request":{}}"#,
            r#"{"name":"root","password":"x","options":{"no_password":false},"unknown":[1,{"a":null}]}"#,
        ])
    },
    run: gateway_json,
    ..EMPTY
};

/// Checks that JSON requests that the gateway accepts survive a round trip, and that a request
/// stream splits into the same JSON values whether it arrives byte by byte or all at once.
fn gateway_json(input: &[u8]) -> bool {
    assert_eq!(
        oxetcd_http::decoders::json_values(input, 1),
        oxetcd_http::decoders::json_values(input, usize::MAX)
    );
    let mut accepted = false;
    for path in methods() {
        let Some(message) = checked_ok(oxetcd_http::decoders::json_request(path, input)) else {
            continue;
        };
        accepted = true;
        let json = checked_ok(oxetcd_http::decoders::request_to_json(path, &message))
            .expect("a decoded request should encode as JSON");
        let reparsed = checked_ok(oxetcd_http::decoders::json_request(path, &json))
            .expect("the gateway should accept its own JSON");
        assert_eq!(reparsed, message, "{path}");
    }
    // An input with several JSON values counts as accepted, because streaming calls decode them one
    // at a time.
    accepted || oxetcd_http::decoders::json_values(input, usize::MAX).len() > 1
}

pub const PROC_FILES: Target = Target {
    name: "proc-files",
    dictionary: &[
        "(",
        ")",
        " ",
        "\n",
        "IpExt:",
        "InOctets",
        "OutOctets",
        "btime ",
        "18446744073709551616",
        "-1",
    ],
    corpus: || {
        super::texts(&[
            "7 (a) b) S 1 2 3 4 5 6 7 8 9 10 250 50 13 14 15 16 12 18 4200 8192 3 22",
            "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 9 10 20\n",
            "cpu 1\nbtime 1700\n",
        ])
    },
    run: |input| metrics::parses_proc_file(&String::from_utf8_lossy(input)),
    ..EMPTY
};

pub const PPROF_SYMBOLS: Target = Target {
    name: "pprof-symbols",
    dictionary: &["0x", "+", " ", "ffffffffffffffff", "18446744073709551616", "-1"],
    corpus: || super::texts(&["0x10+17+0xfg+0", "0x55d0+ 0x55e8"]),
    run: |input| oxetcd_http::decoders::symbol_addresses(&String::from_utf8_lossy(input)),
    ..EMPTY
};

pub const GRPC_CONNECTION: Target = Target {
    name: "grpc-connection",
    corpus: connection_corpus,
    fixup: Some(|input| fix_frame_lengths(input)),
    run: grpc_connection,
    ..EMPTY
};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length =
        u32::try_from(payload.len()).expect("frame length should fit in u32").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes the headers of a gRPC request as HPACK literals without indexing.
fn header_block(path: &str, extra_headers: &[(&str, &str)]) -> Vec<u8> {
    let first = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "a"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let mut block = Vec::new();
    for (name, value) in first.iter().chain(extra_headers) {
        block.push(0);
        for text in [name, value] {
            block.push(
                u8::try_from(text.len())
                    .ok()
                    .filter(|len| *len < 127)
                    .expect("header name and value should be shorter than 127 bytes"),
            );
            block.extend_from_slice(text.as_bytes());
        }
    }
    block
}

/// Returns one HTTP/2 connection per RPC method, with the metadata that the server interprets, plus
/// some HTTP/1 requests.
fn connection_corpus() -> Vec<Vec<u8>> {
    let extra_headers = [
        ("grpc-timeout", "5S"),
        ("hasleader", "true"),
        ("token", "t"),
        ("client-api-version", "3.7"),
    ];
    let request = [0, 0, 0, 0, 4, 0x0a, 2, b'k', b'k'];
    let call = |path: &String| {
        let headers = frame(HEADERS, 4, 1, &header_block(path, &extra_headers));
        let parts = [
            PREFACE,
            &frame(SETTINGS, 0, 0, &[]),
            &headers,
            &frame(DATA, 1, 1, &request),
            &frame(PING, 0, 0, &[7; 8]),
        ];
        parts.concat()
    };
    let mut corpus: Vec<_> = methods().iter().map(call).collect();
    let body = r#"{"key":"Zm9v"}"#;
    for path in [
        "/v3/kv/range",
        "/v3/watch",
        "/v3/lease/keepalive",
        "/v3/maintenance/snapshot",
        "/v3/nothing",
    ] {
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}",
            body.len()
        );
        corpus.push(format!("{head}\r\nGrpc-Timeout: 5S\r\n\r\n{body}").into_bytes());
    }
    corpus.push(
        b"GET /v3/watch HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
          Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nCookie: token=x\r\n\r\n\x81\x82\0\0\0\0{}"
            .to_vec(),
    );
    for path in
        ["/version", "/health", "/readyz?verbose&exclude=x%41", "/metrics", "/debug/vars", "/"]
    {
        corpus.push(
            format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").into_bytes(),
        );
    }
    corpus
}

/// Clamps the length of the last HTTP/2 frame to the end of the input.
fn fix_frame_lengths(input: &mut [u8]) {
    let mut at = PREFACE.len();
    while let Some([a, b, c, ..]) = input.get(at..at + 9) {
        let length = usize::from(*a) << 16 | usize::from(*b) << 8 | usize::from(*c);
        let remaining = input.len() - at - 9;
        if length > remaining {
            let remaining = u32::try_from(remaining).unwrap_or(0).to_be_bytes();
            input[at..at + 3].copy_from_slice(&remaining[1..]);
            return;
        }
        at += 9 + length;
    }
}

/// Sends the input to the client port. Returns whether the server responded instead of only closing
/// the connection.
fn grpc_connection(input: &[u8]) -> bool {
    let limits = Limits {
        max_request_bytes: MESSAGE_BYTES_MAX,
        max_concurrent_streams: 100,
        keepalive_min_time: Duration::from_millis(1),
        keepalive_interval: Duration::ZERO,
        keepalive_timeout: Duration::ZERO,
        // Treat every call as slow in order to fuzz the slow-request log, whose message is built
        // from the untrusted request.
        slow_call: Duration::ZERO,
        election_timeout: Duration::from_secs(1),
    };
    runtime().block_on(async {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let http = oxetcd_http::handler(oxetcd_http::HttpConfig::default());
        let served = tokio::spawn(decoders::serve_one(theirs, stub_member(), limits, http));
        static VALID_INPUTS: ValidInputs =
            LazyLock::new(|| connection_corpus().into_iter().collect());
        let response = send_and_receive(ours, input, &VALID_INPUTS).await;
        // Ignore connection errors, because invalid input is expected to cause them.
        drop(served.await.expect("the connection task panicked"));
        response.starts_with(b"HTTP/1.1") || has_headers_frame(&response)
    })
}

/// Returns whether the server's output contains an HTTP/2 HEADERS frame, which means that it
/// responded to a call.
fn has_headers_frame(mut response: &[u8]) -> bool {
    while let Some(([a, b, c, kind, ..], rest)) = response.split_first_chunk::<9>() {
        let length = usize::from(*a) << 16 | usize::from(*b) << 8 | usize::from(*c);
        if *kind == HEADERS {
            return true;
        }
        response = rest.get(length..).unwrap_or_default();
    }
    false
}

// ---- the peer port ----

/// A stub member that ignores raft messages and returns fixed responses to peer requests.
struct StubPeerHandler;

fn ready_response<T>(value: T) -> ReplyReceiver<T> {
    let (sender, response) = oneshot::channel();
    drop(sender.send(value));
    response
}

impl LocalMember for StubPeerHandler {
    fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            member: MemberId(1),
            cluster: ClusterId(7),
            urls: vec!["http://127.0.0.1:1".into()],
        }
    }

    fn receive(&self, _: Message) -> bool {
        true
    }

    fn process(&self, _: Message) -> ReplyReceiver<Result<(), String>> {
        ready_response(Ok(()))
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_snapshot(&self, _: MemberId, _: bool) {}

    fn is_removed(&self, _: MemberId) -> bool {
        false
    }

    fn on_removed(&self) {}

    fn members(&self) -> Vec<MemberInfo> {
        vec![MemberInfo {
            id: MemberId(1),
            peer_urls: vec!["http://127.0.0.1:1".into()],
            ..MemberInfo::default()
        }]
    }

    fn versions(&self) -> (String, String) {
        ("3.7.0".into(), "3.7.0".into())
    }

    fn promote(
        &self,
        _: MemberId,
        _: Option<String>,
    ) -> ReplyReceiver<Result<Vec<MemberInfo>, api::Error>> {
        ready_response(Ok(self.members()))
    }

    fn hash_kv(&self, _: Revision) -> ReplyReceiver<Result<HashKv, api::Error>> {
        ready_response(Ok(HashKv::default()))
    }

    fn renew_lease(&self, _: LeaseId) -> ReplyReceiver<Result<i64, ForwardedLeaseError>> {
        ready_response(Ok(7))
    }

    fn lease_time_to_live(
        &self,
        _: LeaseId,
        _: bool,
    ) -> ReplyReceiver<Result<LeaseInfo, ForwardedLeaseError>> {
        ready_response(Err(ForwardedLeaseError::NotFound))
    }

    fn downgrade_enabled(&self) -> ReplyReceiver<Result<bool, String>> {
        ready_response(Ok(true))
    }

    fn receive_db_snapshot(&self, _: &Message) -> io::Result<Box<dyn DbSnapshotSink>> {
        Ok(Box::new(DiscardSink))
    }
}

struct DiscardSink;

impl DbSnapshotSink for DiscardSink {
    fn write(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn finish(self: Box<Self>, _: &mut api::raft::SnapshotMetadata) -> io::Result<()> {
        Ok(())
    }

    fn abandon(self: Box<Self>) {}
}

/// A connector that always fails, so that URLs in fuzzed requests are never dialed.
struct FailingConnector;

impl Connector for FailingConnector {
    fn connect(&self, _: &Url) -> Connecting {
        Box::pin(std::future::ready(Err(io::Error::other("dialing is disabled while fuzzing"))))
    }
}

pub const REQUESTS: Target = Target {
    name: "peer-requests",
    dictionary: &[
        "\r\n",
        "POST ",
        "GET ",
        " HTTP/1.1",
        "/raft",
        "/raft/stream/msgapp/1",
        "/members/promote/",
        "/leases",
        "%41",
        "?",
        "X-Server-Version: ",
        "Transfer-Encoding: chunked\r\n",
        "Content-Length: ",
        "0\r\n\r\n",
        "X-PeerURLs: http://",
        ",",
        "Expect: 100-continue\r\n",
        "-",
        "8000000000000000",
    ],
    corpus: request_corpus,
    run: requests,
    ..EMPTY
};

fn http_request(line: &str, body: &[u8]) -> Vec<u8> {
    let head = format!(
        "{line} HTTP/1.1\r\nHost: a\r\nX-Server-From: 2\r\nX-Server-Version: 3.7.5\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         X-Etcd-Cluster-ID: 7\r\nX-PeerURLs: http://a:1\r\nX-Raft-To: 1\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    [head.as_bytes(), body].concat()
}

/// Returns a valid request for every peer endpoint.
fn request_corpus() -> Vec<Vec<u8>> {
    let heartbeat = Message {
        kind: api::raft::MessageType::MsgHeartbeat,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(3),
        ..Message::default()
    };
    let mut snapshot_body = BytesMut::new();
    let snapshot = Message {
        kind: api::raft::MessageType::MsgSnap,
        snapshot: Some(super::peers::snapshot()),
        ..heartbeat.clone()
    };
    codec::put_message(&mut snapshot_body, &snapshot);
    snapshot_body.extend_from_slice(b"the image");
    let lease = pb::LeaseKeepAliveRequest { id: 5 }.encode_to_vec();
    let ttl_request = pb::LeaseTimeToLiveRequest { id: 5, keys: true };
    let internal =
        api::pb::leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(ttl_request) };
    let endpoints: [(&str, Vec<u8>); 12] = [
        ("POST /raft", heartbeat.encode()),
        ("POST /raft/snapshot", snapshot_body.to_vec()),
        ("GET /raft/stream/msgapp/2", vec![]),
        ("GET /raft/stream/message/2", vec![]),
        ("GET /raft/probing", vec![]),
        ("GET /members", vec![]),
        ("GET /members/hashkv", br#"{"revision":9}"#.to_vec()),
        ("POST /members/promote/9", vec![]),
        ("POST /leases", lease),
        ("POST /leases/internal", internal.encode_to_vec()),
        ("GET /downgrade/enabled", vec![]),
        ("GET /version", vec![]),
    ];
    endpoints.iter().map(|(line, body)| http_request(line, body)).collect()
}

fn requests(input: &[u8]) -> bool {
    static TRANSPORT: LazyLock<Transport> = LazyLock::new(|| {
        let config = Config {
            connector: Arc::new(FailingConnector),
            dial_timeout: Duration::from_secs(1),
            max_body_bytes: 1 << 30,
            threads: 1,
            timeouts: Timeouts::default(),
        };
        Transport::start(config, Arc::new(StubPeerHandler))
            .expect("failed to start the peer transport")
    });
    let response = runtime().block_on(async {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        TRANSPORT.serve(Box::new(theirs));
        static VALID_INPUTS: ValidInputs = LazyLock::new(|| request_corpus().into_iter().collect());
        send_and_receive(ours, input, &VALID_INPUTS).await
    });
    assert!(
        response.is_empty() || response.starts_with(b"HTTP/1."),
        "the response should start with an HTTP/1 status line"
    );
    !response.is_empty()
}

// ---- peer responses ----

/// A connector whose connections respond to any request with the same bytes.
struct FixedResponseConnector(Bytes);

impl Connector for FixedResponseConnector {
    fn connect(&self, _: &Url) -> Connecting {
        let bytes = self.0.clone();
        let (ours, mut theirs) = tokio::io::duplex(PIPE_BYTES);
        tokio::spawn(async move {
            // Wait for the request, because the HTTP client rejects a response that arrives before
            // it.
            let mut request_start = [0; 16];
            let _ = theirs.read(&mut request_start).await;
            let _ = theirs.write_all(&bytes).await;
            let _ = theirs.shutdown().await;
            let _ = tokio::io::copy(&mut theirs, &mut tokio::io::sink()).await;
        });
        Box::pin(std::future::ready(Ok(Box::new(ours) as BoxedIo)))
    }
}

pub const RESPONSES: Target = Target {
    name: "peer-responses",
    dictionary: &[
        "\r\n",
        "HTTP/1.1 ",
        "200 OK",
        "412",
        "404",
        "Content-Length: ",
        "Transfer-Encoding: chunked\r\n",
        "{",
        "}",
        "[",
        "\"",
        "true",
        "X-Etcd-Cluster-ID: ",
        "1\r\nx\r\n",
        "0\r\n\r\n",
        "etcdserver: can only promote",
    ],
    corpus: response_corpus,
    run: responses,
    ..EMPTY
};

fn response_corpus() -> Vec<Vec<u8>> {
    let response = |body: &[u8]| {
        let head = format!(
            "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 7\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        [head.as_bytes(), body].concat()
    };
    let lease = pb::LeaseTimeToLiveResponse { id: 5, ttl: 6, granted_ttl: 7, ..Default::default() };
    let internal =
        api::pb::leasepb::LeaseInternalResponse { lease_time_to_live_response: Some(lease) };
    vec![
        response(br#"[{"id":1,"peerURLs":["http://a:1"],"name":"m","clientURLs":["http://c:1"]}]"#),
        response(br#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}"#),
        response(b"true"),
        response(br#"{"header":{"revision":9},"hash":1,"compact_revision":-1,"hash_revision":9}"#),
        response(&pb::LeaseKeepAliveResponse { id: 5, ttl: 7, header: None }.encode_to_vec()),
        response(&internal.encode_to_vec()),
    ]
}

/// Sends every kind of peer request and uses the input as the response to each.
fn responses(input: &[u8]) -> bool {
    let client = PeerClient::new(
        Arc::new(FixedResponseConnector(Bytes::copy_from_slice(input))),
        EXCHANGE_TIMEOUT,
        EXCHANGE_TIMEOUT,
    );
    let url = Url::parse("http://a:1").expect("test URL should be valid");
    runtime().block_on(async {
        let accepted = [
            checked_ok(rafthttp::members(&client, &url).await).is_some(),
            checked_ok(rafthttp::versions(&client, &url).await).is_some(),
            checked_ok(rafthttp::downgrade_enabled(&client, &url).await).is_some(),
            checked_ok(rafthttp::promote(&client, &url, MemberId(5), None).await).is_some(),
            checked_ok(rafthttp::hash_kv(&client, &url, ClusterId(7), Revision(9)).await).is_some(),
            checked_ok(rafthttp::renew_lease(&client, &url, LeaseId(5)).await).is_some(),
            checked_ok(rafthttp::lease_time_to_live(&client, &url, LeaseId(5), true).await)
                .is_some(),
        ];
        accepted.contains(&true)
    })
}
