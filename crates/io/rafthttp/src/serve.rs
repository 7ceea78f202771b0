//! The HTTP/1 server of the peer port: connections, routing and bodies (rafthttp's `http.go` and Go
//! etcd's `etcdhttp/peer.go`).
//!
//! ```text
//! accept ─► handshake ─► hyper ─► RequestHandler ─┬─ /raft, /raft/snapshot      receive
//!                        (closed after 5 s idle)  ├─ /raft/stream/…             stream
//!                                                 └─ other paths                endpoints
//! ```
//! Statuses 403 and 410 make the requesting member exit. They must only be used for removed members
//! and misaddressed messages, never for an unknown sender or while the local member is not ready.

use crate::check::{CLUSTER_ID, CheckError, PEER_URLS, SERVER_FROM, compatible, parse_hex};
use crate::endpoints::PROMOTE;
use crate::http::OutgoingBody;
use crate::http::next_chunk;
use crate::integrity::{BACKUP_SECRET, DATABASE, INSPECTION, STATUS, status_response};
use crate::io::{Acceptor, BoxedIo, RespondingFlag, RespondingGuard, TimeoutIo, configure_socket};
use crate::stream::Outgoing;
use crate::transport::{Shared, Timeouts};
use crate::url::Url;
use api::MemberId;
use bytes::{Bytes, BytesMut};
use http::header::{ACCEPT_LANGUAGE, ORIGIN};
use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use oxetcd_net::{Activity, ConnectionLimit, Slot};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::time::timeout;

/// Maximum number of connections per listener. A peer uses about ten. At the limit, a new
/// connection replaces the longest idle one, or waits if none is idle.
const CONNECTIONS_MAX: usize = 1024;
/// An idle connection can be replaced at once, so that clients that poll `/version` cannot lock out
/// members.
const IDLE_GRACE: Duration = Duration::ZERO;
/// Timeout for a TLS handshake, as in Go etcd.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying after a failed accept.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// An error that closes the connection without a response, as a panicking Go handler does.
#[derive(Debug)]
pub(crate) struct AbortConnection;

impl std::fmt::Display for AbortConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("connection aborted because of malformed request headers")
    }
}
impl std::error::Error for AbortConnection {}

/// A TCP or Unix socket listener for peer connections.
#[derive(Debug)]
pub(crate) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    async fn accept(&self) -> io::Result<(BoxedIo, Option<SocketAddr>)> {
        match self {
            Listener::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                configure_socket(&stream)?;

                // A dual-stack listener reports IPv4 clients with IPv4-mapped IPv6 addresses.
                let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                Ok((Box::new(stream), Some(remote)))
            }
            Listener::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                Ok((Box::new(stream), None))
            }
        }
    }
}

/// Accepts and serves peer connections until the task is aborted.
pub(crate) async fn listen(shared: Arc<Shared>, listener: Listener, acceptor: Arc<dyn Acceptor>) {
    let limit = ConnectionLimit::new(CONNECTIONS_MAX);

    loop {
        let (raw, remote) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "failed to accept a peer connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let Slot { permit, activity, .. } = limit.acquire(IDLE_GRACE).await;
        let connection =
            connection(shared.clone(), acceptor.clone(), raw, remote, activity.clone());
        activity.spawn(async move {
            crate::direct::drive(connection).await;
            drop(permit);
        });
    }
}

async fn connection(
    shared: Arc<Shared>,
    acceptor: Arc<dyn Acceptor>,
    raw: BoxedIo,
    remote: Option<SocketAddr>,
    activity: Arc<Activity>,
) {
    let from = remote.map_or_else(|| "unix".to_owned(), |address| address.to_string());
    let result = match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(raw, remote)).await {
        Ok(Ok(io)) => serve(shared, io, activity).await,
        Ok(Err(e)) => {
            match e.get_ref().and_then(|inner| inner.downcast_ref::<tls::Rejected>()) {
                Some(rejected) => rejected.log("peer", &from),
                None => {
                    tracing::warn!("remote-addr" = from, error = %e, "rejected connection on peer endpoint")
                }
            }
            return;
        }
        Err(_) => Err("handshake timed out".to_owned()),
    };

    if let Err(err) = result {
        tracing::debug!(remote_addr = from, error = err, "peer connection ended");
    }
}

/// Serves a single connection that does not count against any listener's limit.
pub(crate) async fn serve_one(shared: Arc<Shared>, io: BoxedIo) -> Result<(), String> {
    serve(shared, io, Arc::default()).await
}

/// Serves one connection until it closes.
async fn serve(shared: Arc<Shared>, io: BoxedIo, activity: Arc<Activity>) -> Result<(), String> {
    let responding = RespondingFlag::default();
    let Timeouts { read, write } = shared.timeouts;
    let io = TokioIo::new(TimeoutIo::new(io, responding.clone(), Some(read), Some(write)));

    let service = service_fn(move |request| {
        RequestHandler {
            shared: shared.clone(),
            responding: responding.clone(),
            responding_guard: None,
            activity: activity.clone(),
            busy: None,
        }
        .handle(request)
    });

    http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(read)
        .title_case_headers(true)
        .serve_connection(io, service)
        .await
        .map_err(|e| crate::error::format_error(&e))
}

// Requests

/// The state for handling one request on the peer port.
pub(crate) struct RequestHandler {
    pub shared: Arc<Shared>,
    responding: RespondingFlag,
    /// Suspends the read timeout. Set once the request has been read.
    responding_guard: Option<RespondingGuard>,
    activity: Arc<Activity>,
    busy: Option<BusyGuard>,
}

/// A guard that marks its connection as idle again when the response has been sent.
struct BusyGuard(Arc<Activity>);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.set_idle();
    }
}

impl RequestHandler {
    async fn handle(mut self, request: Request<Incoming>) -> Result<PeerResponse, AbortConnection> {
        if request.body().is_end_stream() {
            self.start_responding();
        }

        let response = self.dispatch(request).await?;

        // The guards move into the body, so that they last until the response has been sent.
        let guards = (self.responding_guard.take(), self.busy.take());
        Ok(response.map(|body| Body { _guards: guards, ..body }))
    }

    async fn dispatch(
        &mut self,
        request: Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        // A web page could propose entries, or read with DNS rebinding. It cannot remove these
        // headers, which no peer sends.
        if [ORIGIN, ACCEPT_LANGUAGE].iter().any(|name| request.headers().contains_key(name)) {
            return Ok(error(StatusCode::FORBIDDEN, "the peer port serves no web browser"));
        }

        Ok(match request.uri().path() {
            "/raft" => return self.message(request).await,
            "/raft/snapshot" => return self.snapshot(request).await,
            "/raft/probing" => {
                let now = super::probe::format_response(jiff::Timestamp::now());
                plain(StatusCode::OK, TEXT, now)
            }
            path if path.starts_with("/raft/stream/") => return self.stream(&request),
            "/members" => self.members(&request),
            "/members/hashkv" => self.hash_kv(request).await,
            path if path.starts_with(PROMOTE) => self.promote(&request).await,
            STATUS => match self.shared.local.status() {
                Some(status) => status_response(&request, status),
                None => error(StatusCode::NOT_FOUND, "404 page not found"),
            },
            DATABASE => self.database(request).await,
            INSPECTION => self.inspection(&request).await,
            BACKUP_SECRET => self.backup_secret(&request),
            "/leases" => return self.lease_renewal(request).await,
            crate::renewals::PATH => return self.renewals(request).await,
            "/leases/internal" => return self.lease_lookup(request).await,
            "/downgrade/enabled" => self.downgrade_enabled(&request).await,
            "/version" => self.version(&request),
            _ => error(StatusCode::NOT_FOUND, "404 page not found"),
        })
    }

    /// Marks the request as fully read, which suspends the read timeout until the response ends.
    pub(crate) fn start_responding(&mut self) {
        self.mark_busy();
        self.responding_guard = Some(self.responding.set());
    }

    /// Protects the connection from being evicted as idle until the response ends.
    pub(crate) fn mark_busy(&mut self) {
        if self.busy.is_none() {
            self.activity.set_busy();
            self.busy = Some(BusyGuard(self.activity.clone()));
        }
    }

    /// Checks the sender's version and cluster ID. Returns the response to send if the request is
    /// rejected.
    pub(crate) fn check(
        &self,
        headers: &HeaderMap,
    ) -> Result<Option<PeerResponse>, AbortConnection> {
        match compatible(headers, &self.shared.cluster) {
            Ok(()) => Ok(None),
            Err(CheckError::Precondition(text)) => {
                self.log_incompatible(headers, text);
                Ok(Some(error(StatusCode::PRECONDITION_FAILED, text)))
            }
            Err(CheckError::InvalidVersion) => Err(AbortConnection),
        }
    }

    /// Logs a request from another cluster or from an incompatible version.
    fn log_incompatible(&self, headers: &HeaderMap, error: &str) {
        use super::check::{CLUSTER_ID_MISMATCH, MIN_CLUSTER_VERSION, SERVER_VERSION};
        /// Longest header value that is logged, in bytes. Valid values are IDs and versions.
        const VALUE_MAX: usize = 64;

        let header = |name| {
            let value = headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            &value[..value.len().min(VALUE_MAX)]
        };
        let message = if error == CLUSTER_ID_MISMATCH {
            "request cluster ID mismatch"
        } else {
            "failed version compatibility check"
        };

        tracing::warn!(
            local_member_id = self.shared.local_id(),
            local_member_cluster_id = format!("{:x}", self.shared.identity.cluster),
            local_member_server_version = api::version::SERVER,
            local_member_server_minimum_cluster_version = api::version::MIN_CLUSTER,
            remote_peer_server_name = header(SERVER_FROM),
            remote_peer_server_version = header(SERVER_VERSION),
            remote_peer_server_minimum_cluster_version = header(MIN_CLUSTER_VERSION),
            remote_peer_cluster_id = header(CLUSTER_ID),
            error,
            "{message}"
        );
    }

    /// Registers the sender as a remote at the URLs in its `X-PeerURLs` header, so that replies
    /// reach it before it appears in the local member list.
    pub(crate) fn add_remote_from_request(
        &self,
        headers: &HeaderMap,
    ) -> Result<(), AbortConnection> {
        let from = headers.get(SERVER_FROM).and_then(|v| parse_hex(v.to_str().ok()?));
        let urls = headers.get(PEER_URLS).filter(|urls| !urls.is_empty());
        let (Some(from), Some(urls)) = (from, urls) else { return Ok(()) };

        let urls = urls.to_str().map_err(|_| AbortConnection)?;
        let urls = Url::parse_list(urls.split(',')).map_err(|_| AbortConnection)?;
        self.shared.add_remote(MemberId(from), urls);
        Ok(())
    }

    /// Adds the `X-Etcd-Cluster-ID` header. Use this for the responses that carry it in Go etcd.
    pub(crate) fn with_cluster_id(&self, mut response: PeerResponse) -> PeerResponse {
        response.headers_mut().insert(CLUSTER_ID, self.shared.cluster.clone());
        response
    }

    /// Reads a complete request body of at most `max` bytes.
    pub(crate) async fn read(
        &mut self,
        mut body: Incoming,
        max: usize,
    ) -> Result<Bytes, BodyError> {
        let mut reservation = self.shared.bodies.reserve();
        let mut buffer = BytesMut::new();
        let mut transfer = self.shared.bulk.begin();

        while let Some(data) = next_chunk(&mut body).await {
            let data = data.map_err(|e| BodyError::Truncated(crate::error::format_error(&e)))?;
            if data.len() > max - buffer.len() {
                return Err(BodyError::TooLong);
            }
            let is_within_budget = reservation.grow(data.len());
            if !is_within_budget {
                metrics::Limit::PeerMemory.report();
                return Err(BodyError::TooLong);
            }
            buffer.extend_from_slice(&data);
            transfer.add(data.len());
        }

        self.start_responding();
        Ok(buffer.freeze())
    }
}

/// An error while reading a request body.
#[derive(Debug)]
pub(crate) enum BodyError {
    TooLong,
    Truncated(String),
}

/// Tracks the total size in bytes of the request bodies being read.
#[derive(Debug)]
pub(crate) struct BodyBudget {
    total: Arc<AtomicUsize>,
    pub limit: AtomicUsize,
}

/// The bytes that one request body has reserved in the budget, released on drop.
struct Reservation {
    total: Arc<AtomicUsize>,
    limit: usize,
    bytes: usize,
}

impl BodyBudget {
    pub fn new(limit: usize) -> BodyBudget {
        BodyBudget { total: Arc::default(), limit: limit.into() }
    }

    fn reserve(&self) -> Reservation {
        Reservation {
            total: self.total.clone(),
            limit: self.limit.load(Ordering::Relaxed),
            bytes: 0,
        }
    }
}

impl Reservation {
    /// Adds `bytes` to the reservation, and returns whether the total is still within the limit.
    fn grow(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        let previous_total = self.total.fetch_add(bytes, Ordering::Relaxed);
        previous_total + bytes <= self.limit
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

// Responses

pub(crate) type PeerResponse = Response<Body>;

/// The body of a response on the peer port.
pub(crate) struct Body {
    content: Content,
    /// Guards that suspend the read timeout and idle eviction until the body is sent.
    _guards: (Option<RespondingGuard>, Option<BusyGuard>),
}

enum Content {
    Plain(OutgoingBody),
    Stream(Box<Outgoing>),
}

impl Body {
    pub fn stream(stream: Outgoing) -> Body {
        Body { content: Content::Stream(Box::new(stream)), _guards: (None, None) }
    }

    pub fn new(body: OutgoingBody) -> Body {
        Body { content: Content::Plain(body), _guards: (None, None) }
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match &mut self.content {
            Content::Plain(body) => Pin::new(body).poll_frame(cx),
            Content::Stream(stream) => {
                stream.poll_bytes(cx).map(|bytes| bytes.map(|bytes| Ok(Frame::data(bytes))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.content, Content::Plain(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Plain(body) => body.size_hint(),
            Content::Stream(_) => SizeHint::new(),
        }
    }
}

/// Builds a response without a body.
pub(crate) fn empty(status: StatusCode) -> PeerResponse {
    let mut response = Response::new(Body::new(OutgoingBody::empty()));
    *response.status_mut() = status;
    response
}

pub(crate) fn plain(
    status: StatusCode,
    content_type: HeaderValue,
    body: impl Into<Bytes>,
) -> PeerResponse {
    let mut response = empty(status).map(|_| Body::new(OutgoingBody::full(body)));
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Builds a plain text error response like Go's `http.Error`.
pub(crate) fn error(status: StatusCode, text: &str) -> PeerResponse {
    let mut response = plain(status, TEXT, format!("{text}\n"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(crate) fn not_allowed(allow: Option<&'static str>) -> PeerResponse {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    if let Some(allow) = allow {
        response.headers_mut().insert(ALLOW, HeaderValue::from_static(allow));
    }
    response
}
