//! End-to-end tests of calls over in-memory HTTP/2. The expected codes and messages are those that
//! Go etcd v3.7.1 returned for the same bytes.

use crate::accounting::connection_info::ConnectionInfo;
use crate::accounting::owner::Owner;
use crate::call::dispatch::ConnectionHandler;
use crate::call::future::Call;
use crate::call::settings::{Diagnostics, Limits, Protocols};
use crate::call::state::ServerState;
use crate::member_api::{
    Caller, ChunkStream, MemberApi, ResponseReceiver, WatchOutput, WatchStream,
};
use crate::messages::response_body::Body;
use crate::services::Services;
use crate::services::methods::Access;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::client::{ResponseFuture, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use member::Principal;
use member::{Request, Response as MemberResponse};
use prost::Message as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// A fake member. Range returns the key's length as the count. LeaseKeepAlive returns the lease ID
/// as the TTL, with a one-second delay for ID 0. Put never completes.
pub(crate) struct FakeMember {
    leader: watch::Sender<bool>,
    renewed: Arc<AtomicUsize>,
}

impl MemberApi for FakeMember {
    fn call(&self, _: Caller, request: Request) -> ResponseReceiver {
        let (out, receiver) = ResponseReceiver::channel();
        let result = match request {
            Request::Range(r) => Ok(MemberResponse::Range(pb::RangeResponse {
                count: r.key.len() as i64,
                ..Default::default()
            })),
            Request::LeaseKeepAlive(r) => {
                self.renewed.fetch_add(1, Ordering::Relaxed);
                let response = pb::LeaseKeepAliveResponse { id: r.id, ttl: r.id, header: None };
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_secs(u64::from(r.id == 0))).await;
                    let _ = out.send(Ok(MemberResponse::LeaseKeepAlive(response)));
                });
                return receiver;
            }
            Request::Put(_) => {
                tokio::spawn(async move {
                    let mut out = out;
                    out.closed().await;
                });
                return receiver;
            }
            _ => Err(api::Error::Stopped),
        };

        out.send(result).unwrap();
        receiver
    }

    fn range_stream(&self, _: Caller, _: pb::RangeRequest) -> ChunkStream<pb::RangeStreamResponse> {
        Box::pin(futures_util::stream::empty())
    }

    fn range_rest(&self, _: store::RangeCursor, _: Owner) -> ChunkStream<Bytes> {
        unreachable!("this member returns whole ranges")
    }

    fn snapshot(&self, _: Caller) -> ChunkStream<pb::SnapshotResponse> {
        Box::pin(futures_util::stream::iter([Err(api::Error::Stopped)]))
    }

    fn watch(&self, _: Caller, _: String, _: Owner) -> WatchStream {
        let (requests, mut incoming) = mpsc::channel(1);
        let (out, responses) = mpsc::channel(1);
        tokio::spawn(async move {
            while incoming.recv().await.is_some() {
                let response = pb::WatchResponse { watch_id: 7, ..Default::default() };
                let _ = out.send(WatchOutput::Response(Box::new(response))).await;
            }
            out.closed().await;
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
        self.leader.subscribe()
    }

    fn is_starting(&self) -> bool {
        false
    }

    fn serving(&self) -> watch::Receiver<bool> {
        self.leader.subscribe()
    }

    fn is_auth_enabled(&self) -> bool {
        false
    }

    fn is_learner(&self) -> bool {
        false
    }

    fn versions(&self) -> (String, String) {
        Default::default()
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

struct Server {
    client: SendRequest<Bytes>,
    stop: watch::Sender<bool>,
    state: Arc<ServerState<FakeMember>>,
}

/// The result of a call as observed by the client.
#[derive(Debug, Default, PartialEq)]
struct CallResult {
    data: Vec<u8>,
    code: String,
    text: String,
    encoding: Option<String>,
}

impl Server {
    async fn start() -> Server {
        Server::with(&h2::client::Builder::new()).await
    }

    async fn with(client: &h2::client::Builder) -> Server {
        let (server_io, client_io) = tokio::io::duplex(1 << 16);
        let (stop, stopped) = watch::channel(false);

        let limits = Limits {
            max_request_bytes: 1000,
            max_concurrent_streams: 100,
            keepalive_min_time: Duration::ZERO,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            slow_call: Duration::MAX,
            election_timeout: Duration::from_secs(1),
        };

        let services = Services {
            member: Arc::new(FakeMember {
                leader: watch::channel(true).0,
                renewed: Arc::default(),
            }),
        };
        let state = Arc::new(ServerState {
            services,
            limits,
            diagnostics: Diagnostics::default(),
            http: Arc::new(|_, _, _, _| unreachable!("these tests only send gRPC")),
            stop: stopped,
        });

        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let handler = ConnectionHandler {
            server: state.clone(),
            protocols: Protocols::All,
            conn: ConnectionInfo::default(),
        };
        tokio::spawn(builder.serve_connection(TokioIo::new(server_io), handler));

        let (client, connection) = client.handshake(client_io).await.unwrap();
        tokio::spawn(connection);
        Server { client, stop, state }
    }

    /// Sends a request, and half-closes the stream unless `more` is set.
    async fn send(
        &self,
        path: &str,
        headers: &[(&'static str, &'static str)],
        body: &[u8],
        more: bool,
    ) -> (ResponseFuture, h2::SendStream<Bytes>) {
        let mut request = http::Request::post(format!("http://etcd{path}"))
            .header("content-type", "application/grpc");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let mut client = self.client.clone().ready().await.unwrap();
        let (response, mut stream) = client.send_request(request.body(()).unwrap(), false).unwrap();
        stream.send_data(Bytes::copy_from_slice(body), !more).unwrap();
        (response, stream)
    }

    async fn call(
        &self,
        path: &str,
        headers: &[(&'static str, &'static str)],
        body: &[u8],
    ) -> CallResult {
        let (response, _stream) = self.send(path, headers, body, false).await;
        read_result(response).await
    }

    /// Makes a call and returns only its status code and message.
    async fn call_status(&self, path: &str, body: &[u8]) -> (String, String) {
        let result = self.call(path, &[], body).await;
        (result.code, result.text)
    }
}

async fn read_result(response: ResponseFuture) -> CallResult {
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut result = CallResult::default();
    let text =
        |map: &http::HeaderMap, name: &str| map.get(name).map(|v| v.to_str().unwrap().to_owned());

    assert_eq!(text(&head.headers, "content-type").unwrap(), "application/grpc");
    result.encoding = text(&head.headers, "grpc-encoding");

    while let Some(data) = body.data().await {
        result.data.extend_from_slice(&data.unwrap());
    }

    let last = body.trailers().await.unwrap().unwrap_or(head.headers);
    result.code = text(&last, "grpc-status").unwrap();
    result.text = text(&last, "grpc-message").unwrap_or_default().replace("%20", " ");
    result
}

fn framed(message: &(impl prost::Message + 'static)) -> Vec<u8> {
    crate::messages::response_body::frame(message, false).unwrap().into()
}

fn key(length: usize) -> Vec<u8> {
    framed(&pb::RangeRequest { key: vec![b'k'; length].into(), ..Default::default() })
}

fn count(count: i64) -> Vec<u8> {
    framed(&pb::RangeResponse { count, ..Default::default() })
}

fn lease(id: i64) -> Vec<u8> {
    framed(&pb::LeaseKeepAliveRequest { id })
}

fn renewed(id: i64) -> Vec<u8> {
    framed(&pb::LeaseKeepAliveResponse { id, ttl: id, header: None })
}

#[test]
fn call_future_is_small() {
    let size = size_of::<Call<FakeMember>>();
    assert!(size <= 384, "{size} bytes");
    assert!(size_of::<Body>() <= 40);
}

#[tokio::test]
async fn unary_call_responds_to_first_complete_message() {
    let server = Server::start().await;
    let ok =
        |count_: i64| CallResult { data: count(count_), code: "0".into(), ..Default::default() };

    assert_eq!(server.call(RANGE, &[], &key(3)).await, ok(3));

    // As in grpc-go, data after the first message is ignored.
    let (response, mut stream) = server.send(RANGE, &[], &key(4), true).await;
    stream.send_data(Bytes::from_static(&[0xff; 9]), true).unwrap();
    assert_eq!(read_result(response).await, ok(4));

    assert_eq!(server.call(RANGE, &[], &[key(5), vec![0xff; 9]].concat()).await, ok(5));

    let (response, mut stream) = server.send(RANGE, &[], &key(6)[..7], true).await;
    stream.send_data(Bytes::copy_from_slice(&key(6)[7..]), true).unwrap();
    assert_eq!(read_result(response).await, ok(6));
}

/// Clients send END_STREAM in a separate frame. Responding before it arrives resets the stream, and
/// h2 closes a connection after 1024 such resets.
#[tokio::test]
async fn late_half_close_does_not_hit_reset_limit() {
    let server = Server::start().await;
    for _ in 0..12 {
        let mut calls = Vec::new();
        for _ in 0..100 {
            calls.push(server.send(RANGE, &[], &key(2), true).await);
        }

        for (_, stream) in &mut calls {
            stream.send_data(Bytes::new(), true).unwrap();
        }

        for (response, _) in calls {
            assert_eq!(read_result(response).await.code, "0");
        }
    }
}

#[tokio::test]
async fn a_unary_call_is_served_even_if_the_client_never_ends_its_side() {
    let server = Server::start().await;
    let (response, _open) = server.send(RANGE, &[], &key(2), true).await;
    assert_eq!(read_result(response).await.code, "0");
}

#[tokio::test]
async fn malformed_requests_return_grpc_go_errors() {
    let server = Server::start().await;
    let status = |code: &str, text: &str| (code.to_owned(), text.to_owned());
    let none = "cardinality violation: received no request message from non-client-streaming RPC";

    for (bytes, unary, stream) in [
        (&b""[..], status("2", "EOF"), status("13", none)),
        (b"\0", status("2", "EOF"), status("13", none)),
        (b"\0\0\0\0\x64\x01", status("2", "unexpected EOF"), status("13", "unexpected EOF")),
    ] {
        assert_eq!(server.call_status(RANGE, bytes).await, unary);
        assert_eq!(server.call_status(RANGE_STREAM, bytes).await, stream);
    }

    let huge = status("8", "grpc: received message larger than max (4294967295 vs. 525288)");
    let flag = status("13", "grpc: received unexpected payload format 7");
    let compressed = status("13", "grpc: compressed flag set with identity or empty encoding");
    for path in [RANGE, RANGE_STREAM, KEEP_ALIVE, WATCH] {
        assert_eq!(server.call_status(path, b"\0\xff\xff\xff\xff").await, huge, "{path}");
        assert_eq!(server.call_status(path, b"\x07\0\0\0\0").await, flag, "{path}");
        assert_eq!(server.call_status(path, b"\x01\0\0\0\x01x").await, compressed, "{path}");

        let (code, text) = server.call_status(path, b"\0\0\0\0\x02\xff\xff").await;
        let begin = if path == RANGE {
            "grpc: error unmarshalling request: "
        } else {
            "grpc: failed to unmarshal the"
        };
        assert!(code == "13" && text.starts_with(begin), "{path}: {text}");
    }

    assert_eq!(
        server.call_status(KEEP_ALIVE, b"\0\0\0\0\x64\x01").await,
        status("13", "unexpected EOF")
    );

    let many =
        "cardinality violation: received multiple request messages for non-client-streaming RPC";
    assert_eq!(
        server.call_status(RANGE_STREAM, &[key(1), key(1)].concat()).await,
        status("13", many)
    );
    assert_eq!(server.call_status(RANGE_STREAM, &key(1)).await, status("0", ""));
}

#[tokio::test]
async fn compressed_request_gets_compressed_response() {
    let server = Server::start().await;
    let gzip = [("grpc-encoding", "gzip")];
    let request = crate::messages::response_body::frame(
        &pb::RangeRequest { key: vec![0; 900].into(), ..Default::default() },
        true,
    );

    for body in [&request.unwrap()[..], &key(900)] {
        let result = server.call(RANGE, &gzip, body).await;
        assert_eq!(
            (result.code.as_str(), result.encoding.as_deref(), result.data[0]),
            ("0", Some("gzip"), 1)
        );
        let plain = crate::messages::gzip::inflate(&result.data[5..], 100).unwrap();
        assert_eq!(pb::RangeResponse::decode(plain).unwrap().count, 900);
    }

    let result = server.call(KEEP_ALIVE, &gzip, &lease(9)).await;
    assert_eq!(
        (result.code.as_str(), result.encoding.as_deref(), result.data[0]),
        ("0", Some("gzip"), 1)
    );

    let result = server.call(RANGE, &[("grpc-encoding", "identity")], &key(1)).await;
    assert_eq!(
        (result.code.as_str(), result.encoding.as_deref(), result.data),
        ("0", None, count(1))
    );
}

#[tokio::test]
async fn keepalive_responses_are_ordered_and_precede_errors() {
    let server = Server::start().await;

    let result = server.call(KEEP_ALIVE, &[], &[lease(1), lease(2), lease(3)].concat()).await;
    assert_eq!(
        (result.data, result.code.as_str()),
        ([renewed(1), renewed(2), renewed(3)].concat(), "0")
    );

    let result = server.call(KEEP_ALIVE, &[], &[&lease(4)[..], b"\x09\0\0\0\0"].concat()).await;
    assert_eq!((result.data, result.code.as_str()), (renewed(4), "13"));

    assert_eq!(server.call(KEEP_ALIVE, &[], b"").await.code, "0");

    // Send more keepalives than the in-flight limit.
    let ids = 1..=3000;
    let requests: Vec<u8> = ids.clone().flat_map(lease).collect();
    let result = server.call(KEEP_ALIVE, &[], &requests).await;
    let data: Vec<u8> = ids.flat_map(renewed).collect();
    assert!(result.data == data && result.code == "0");
}

/// As in grpc-go, response headers wait for the first message. An idle stream gets them
/// immediately, because its client may wait for them before sending a request.
#[tokio::test(start_paused = true)]
async fn keepalive_headers_wait_only_for_pending_response() {
    let server = Server::start().await;
    let begin = tokio::time::Instant::now();
    let (silent, mut stream) = server.send(KEEP_ALIVE, &[], b"", true).await;
    let mut body = silent.await.unwrap().into_body();
    assert_eq!(begin.elapsed().as_secs(), 0);

    stream.send_data(lease(3).into(), false).unwrap();
    assert_eq!(body.data().await.unwrap().unwrap(), renewed(3));

    let (pending, _stream) = server.send(KEEP_ALIVE, &[], &lease(0), true).await;
    let mut body = pending.await.unwrap().into_body();
    assert_eq!(begin.elapsed().as_secs(), 1);
    assert_eq!(body.data().await.unwrap().unwrap(), renewed(0));

    for body in [&b""[..], b"\x07\0\0\0\0"] {
        let (ended, _) = server.send(KEEP_ALIVE, &[], body, false).await;
        let response = ended.await.unwrap();
        assert!(response.body().is_end_stream() && response.headers().contains_key("grpc-status"));
    }
}

/// Lease renewals must not wait for the client to read earlier responses.
#[tokio::test(start_paused = true)]
async fn keepalives_renew_leases_while_responses_are_unread() {
    let server = Server::with(h2::client::Builder::new().initial_window_size(50)).await;
    let (response, mut stream) = server.send(KEEP_ALIVE, &[], &lease(1), true).await;

    for id in 2..=500 {
        stream.send_data(lease(id).into(), false).unwrap();
        // Let earlier responses fill the flow control window before the next request arrives.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    assert_eq!(server.state.services.member.renewed.load(Ordering::Relaxed), 500);
    drop(response);
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_in_flight_keepalives() {
    let server = Server::start().await;
    let (response, _stream) = server.send(KEEP_ALIVE, &[], &lease(0), true).await;
    tokio::time::sleep(Duration::from_millis(1)).await;

    server.stop.send_replace(true);
    let result = read_result(response).await;
    assert_eq!((result.data, result.code.as_str()), (renewed(0), "14"));
}

#[tokio::test(start_paused = true)]
async fn deadline_cancels_every_call_kind() {
    let server = Server::start().await;
    let begin = tokio::time::Instant::now();

    for path in ["/etcdserverpb.KV/Put", WATCH, KEEP_ALIVE] {
        let (response, _stream) =
            server.send(path, &[("grpc-timeout", "100m")], &[0; 5], true).await;
        assert_eq!(read_result(response).await.code, "4", "{path}");
    }
    assert_eq!(begin.elapsed().as_millis(), 300);

    for path in [RANGE, WATCH, RANGE_STREAM] {
        assert_eq!(server.call(path, &[("grpc-timeout", "0n")], &key(1)).await.code, "4");
    }
    assert_eq!(begin.elapsed().as_millis(), 300);
}

#[tokio::test(start_paused = true)]
async fn shutdown_cancels_open_ended_streams_but_not_unary_calls() {
    let server = Server::start().await;
    let (watching, mut requests) = server.send(WATCH, &[], &[0; 5], true).await;
    let (put, _put) = server.send("/etcdserverpb.KV/Put", &[], &[0; 5], true).await;
    let (health, _health) = server.send("/grpc.health.v1.Health/Watch", &[], &[0; 5], false).await;

    let mut body = watching.await.unwrap().into_body();
    assert_eq!(
        body.data().await.unwrap().unwrap(),
        framed(&pb::WatchResponse { watch_id: 7, ..Default::default() })
    );

    // Half-closing does not end a watch stream.
    requests.send_data(Bytes::new(), true).unwrap();
    server.stop.send_replace(true);
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "14");
    assert_eq!(read_result(health).await.code, "14");

    assert!(
        tokio::time::timeout(Duration::from_secs(60), put).await.is_err(),
        "shutdown must not cancel a pending put"
    );
    assert_eq!(server.call(RANGE, &[], &key(1)).await.code, "0");
}

#[tokio::test(start_paused = true)]
async fn stream_opened_during_shutdown_gets_first_response() {
    let server = Server::start().await;
    server.stop.send_replace(true);

    let (response, mut stream) = server.send(KEEP_ALIVE, &[], b"", true).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    stream.send_data(lease(3).into(), false).unwrap();

    let result = read_result(response).await;
    assert_eq!((result.data, result.code.as_str()), (renewed(3), "14"));
}

#[tokio::test]
async fn require_leader_calls_fail_without_leader() {
    let server = Server::start().await;
    server.state.services.member.leader.send_replace(false);

    for path in [RANGE, WATCH] {
        let result = server.call(path, &[("hasleader", "true")], &key(1)).await;
        assert_eq!((result.code.as_str(), result.text.as_str()), ("14", "etcdserver: no leader"));
    }

    assert_eq!(server.call(RANGE, &[], &key(1)).await.code, "0");
}

#[tokio::test]
async fn unknown_methods_return_grpc_go_errors() {
    let server = Server::start().await;
    for (path, text) in [
        ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
        ("/etcdserverpb.Kv/Range", "unknown service etcdserverpb.Kv"),
        ("/x/etcdserverpb.KV/Range", "unknown service x/etcdserverpb.KV"),
    ] {
        assert_eq!(server.call_status(path, &key(1)).await, ("12".to_owned(), text.to_owned()));
    }
}

/// Guards against bugs like GHSA-q8m4-xhhv-38mg, where methods were unprotected because their
/// handlers skipped authorization.
#[test]
fn every_method_except_health_requires_authorization() {
    for service in crate::services::methods::Service::<FakeMember>::ALL {
        for method in service.methods {
            let expected = match service.name {
                "grpc.health.v1.Health" => Access::Open,
                "v3lockpb.Lock" | "v3electionpb.Election" => Access::Delegated,
                "oxetcdpb.Usage" | "oxetcdpb.Recovery" => Access::Admin,
                "etcdserverpb.Watch" => Access::PerWatcher,
                _ => Access::Table,
            };
            assert_eq!(method.access, expected, "{}/{}", service.name, method.name);
        }
    }
}
