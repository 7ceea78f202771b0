//! A low-overhead, single-threaded gRPC client that frames messages directly on top of `h2`.
//!
//! A [`Channel`] and its calls stay on the thread that opened it. Workers use channels through
//! [`crate::conn::Conn`]. The flow-control windows are large enough never to throttle the server. A
//! call succeeds only if its `grpc-status` is 0 and the response has the expected messages.

mod deframe;

pub use deframe::{Deframer, Part};

use bytes::{BufMut, Bytes, BytesMut};
use deframe::PREFIX;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Method, Request, StatusCode, Uri, Version};
use prost::Message;
use std::fmt;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// HTTP/2 receive window per stream, in bytes. This is the largest that grpc-go clients use.
const STREAM_WINDOW: u32 = 16 << 20;
const CONNECTION_WINDOW: u32 = 1 << 30;
/// Maximum accepted HTTP/2 frame size, in bytes.
const FRAME_MAX: u32 = 1 << 20;
/// Number of bytes that the HTTP/2 connection task reads before it yields to the tasks that process
/// responses. It is well below the size of an L2 cache, so the data is still cached when they run.
const READ_BUDGET: usize = 128 << 10;
/// Maximum number of streams to open before the server has announced its limit.
const INITIAL_MAX_STREAMS: usize = 1 << 20;
/// Connection timeout used if `--dial-timeout` is not set.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server returned a gRPC error status.
    Status { code: u32, message: String },
    /// The connection or the HTTP/2 stream failed.
    Transport(String),
    /// No endpoint became reachable within the reconnect timeout.
    Unreachable(String),
    /// The response is malformed or failed validation.
    InvalidResponse(String),
}

impl Failure {
    /// Returns whether the client has given up on reaching any endpoint.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Failure::Unreachable(_))
    }

    /// Returns whether a watch that fails with this error should be resumed, following clientv3.
    pub fn is_outage(&self) -> bool {
        const INTERNAL: u32 = 13;
        const UNAVAILABLE: u32 = 14;
        let lost = matches!(self, Failure::Transport(_) | Failure::Unreachable(_));
        lost || matches!(self, Failure::Status { code: INTERNAL | UNAVAILABLE, .. })
    }

    /// Returns whether this is a gRPC error whose message equals `text`.
    pub fn has_message(&self, text: &str) -> bool {
        matches!(self, Failure::Status { message, .. } if message == text)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Like clientv3, print only the message for etcd's own errors.
            Failure::Status { message, .. } if message.starts_with("etcdserver: ") => {
                f.write_str(message)
            }
            Failure::Status { code, message } => {
                write!(f, "rpc error: code = {} desc = {message}", code_name(*code))
            }
            Failure::Transport(text) => write!(f, "rpc error: code = Unavailable desc = {text}"),
            Failure::Unreachable(text) => f.write_str(text),
            Failure::InvalidResponse(text) => write!(f, "invalid response: {text}"),
        }
    }
}

impl std::error::Error for Failure {}

impl From<h2::Error> for Failure {
    fn from(error: h2::Error) -> Failure {
        Failure::Transport(error.to_string())
    }
}

fn code_name(code: u32) -> &'static str {
    const NAMES: [&str; 17] = [
        "OK",
        "Canceled",
        "Unknown",
        "InvalidArgument",
        "DeadlineExceeded",
        "NotFound",
        "AlreadyExists",
        "PermissionDenied",
        "ResourceExhausted",
        "FailedPrecondition",
        "Aborted",
        "OutOfRange",
        "Unimplemented",
        "Internal",
        "Unavailable",
        "DataLoss",
        "Unauthenticated",
    ];
    NAMES.get(code as usize).copied().unwrap_or("Code(?)")
}

/// The gRPC methods that the workloads call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rpc {
    Put,
    Range,
    RangeStream,
    Txn,
    Compact,
    Watch,
    /// A Watch stream that the server ends when its member has no leader.
    WatchRequiringLeader,
    LeaseGrant,
    LeaseKeepAlive,
    Status,
    Defragment,
    Snapshot,
    Authenticate,
    MemberList,
}

impl Rpc {
    const ALL: [Rpc; 14] = [
        Rpc::Put,
        Rpc::Range,
        Rpc::RangeStream,
        Rpc::Txn,
        Rpc::Compact,
        Rpc::Watch,
        Rpc::WatchRequiringLeader,
        Rpc::LeaseGrant,
        Rpc::LeaseKeepAlive,
        Rpc::Status,
        Rpc::Defragment,
        Rpc::Snapshot,
        Rpc::Authenticate,
        Rpc::MemberList,
    ];

    fn path(self) -> &'static str {
        match self {
            Rpc::Put => "/etcdserverpb.KV/Put",
            Rpc::Range => "/etcdserverpb.KV/Range",
            Rpc::RangeStream => "/etcdserverpb.KV/RangeStream",
            Rpc::Txn => "/etcdserverpb.KV/Txn",
            Rpc::Compact => "/etcdserverpb.KV/Compact",
            Rpc::Watch | Rpc::WatchRequiringLeader => "/etcdserverpb.Watch/Watch",
            Rpc::LeaseGrant => "/etcdserverpb.Lease/LeaseGrant",
            Rpc::LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive",
            Rpc::Status => "/etcdserverpb.Maintenance/Status",
            Rpc::Defragment => "/etcdserverpb.Maintenance/Defragment",
            Rpc::Snapshot => "/etcdserverpb.Maintenance/Snapshot",
            Rpc::Authenticate => "/etcdserverpb.Auth/Authenticate",
            Rpc::MemberList => "/etcdserverpb.Cluster/MemberList",
        }
    }
}

/// Connection settings: endpoints, credentials and TLS.
#[derive(Clone)]
pub struct Target {
    /// `host:port` of each endpoint.
    pub addresses: Vec<String>,
    /// The credentials used to get a new auth token when the old one expires.
    pub login: Option<Credentials>,
    /// The auth token to send with each request.
    pub token: Option<String>,
    /// Timeout for connecting to an endpoint.
    pub dial_timeout: Duration,
    /// The TLS configuration, or `None` for plaintext.
    pub tls_client: Option<Arc<tls::Client>>,
    /// Interval for refreshing the endpoints from the member list. Zero disables it.
    pub sync_interval: Duration,
}

api::debug_without_secrets!(Target { addresses, login, dial_timeout, sync_interval });

/// A user name and password.
#[derive(Clone)]
pub struct Credentials {
    pub name: String,
    pub password: String,
}

api::debug_without_secrets!(Credentials { name });

impl Target {
    /// Creates a target with one endpoint and no credentials.
    pub fn new(endpoint: &str) -> Target {
        Target {
            addresses: vec![address(endpoint)],
            login: None,
            token: None,
            dial_timeout: DIAL_TIMEOUT,
            tls_client: None,
            sync_interval: Duration::ZERO,
        }
    }

    /// Returns a separate target for each endpoint, with endpoint auto-sync disabled.
    pub fn per_endpoint(&self) -> impl Iterator<Item = Target> {
        let single_endpoint = |address: &String| Target {
            addresses: vec![address.clone()],
            sync_interval: Duration::ZERO,
            ..self.clone()
        };
        self.addresses.iter().map(single_endpoint)
    }
}

/// Returns the `host:port` part of an endpoint, which may or may not have a URL scheme.
pub fn address(endpoint: &str) -> String {
    let bare = endpoint.trim().trim_start_matches("http://").trim_start_matches("https://");
    bare.trim_end_matches('/').to_owned()
}

/// An HTTP/2 connection to one endpoint. Clones share the connection.
#[derive(Clone)]
pub struct Channel {
    /// The endpoint's address. It is allocated once per dial, so pointer equality identifies clones
    /// of one connection.
    address: Rc<str>,
    send: SendRequest<Bytes>,
    /// Prebuilt request headers, indexed by [`Rpc`].
    requests: Rc<[Request<()>]>,
}

impl Channel {
    /// Connects to `address` and spawns the connection task on the current `LocalSet`.
    pub async fn dial(
        target: &Target,
        address: &str,
        token: Option<&str>,
    ) -> Result<Channel, Failure> {
        let dial_error =
            |error: &dyn fmt::Display| Failure::Transport(format!("dialing {address}: {error}"));
        let connect = async {
            let socket = TcpStream::connect(address).await.map_err(|error| dial_error(&error))?;
            socket.set_nodelay(true).map_err(|error| dial_error(&error))?;
            let Some(tls_client) = &target.tls_client else {
                return drive(socket).await;
            };
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let host = host.trim_start_matches('[').trim_end_matches(']');
            drive(tls_client.connect(host, socket).await.map_err(|reason| dial_error(&reason))?)
                .await
        };
        let send = tokio::time::timeout(target.dial_timeout, connect)
            .await
            .map_err(|error| dial_error(&error))??;
        Ok(Channel { address: address.into(), send, requests: requests(address, token)? })
    }

    /// Returns the endpoint's `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns whether `self` and `other` share the same connection.
    pub fn same_connection(&self, other: &Channel) -> bool {
        Rc::ptr_eq(&self.address, &other.address)
    }

    /// Sets the auth token sent with later requests.
    pub fn set_token(&mut self, token: Option<&str>) -> Result<(), Failure> {
        self.requests = requests(&self.address, token)?;
        Ok(())
    }

    /// Waits until the connection can open another stream. An error means that the connection is
    /// permanently unusable.
    pub async fn ready(&mut self) -> Result<(), Failure> {
        Ok(poll_fn(|cx| self.send.poll_ready(cx)).await?)
    }

    /// Starts a call by sending its request headers.
    pub fn start(&mut self, rpc: Rpc) -> Result<(ResponseFuture, SendStream<Bytes>), Failure> {
        Ok(self.send.send_request(self.requests[rpc as usize].clone(), false)?)
    }
}

async fn drive<S>(stream: S) -> Result<SendRequest<Bytes>, Failure>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    // Like grpc-go clients, coalesce the writes of calls that start together.
    let (stream, cork) = tls::cork(YieldingStream { stream, read: 0 });
    let (send, mut connection) = builder().handshake(stream).await?;
    let mut pings = connection.ping_pong().expect("ping_pong is called only once per connection");
    tokio::task::spawn_local(async move {
        // Ignore the result, because every call on the connection receives the error.
        let _ = cork.drive(async { connection.await.map_err(io::Error::other) }).await;
    });
    // Wait for a PING response, because the kernel accepts connections while the server is still
    // starting, and calls would block until it is ready.
    pings.ping(h2::Ping::opaque()).await?;
    Ok(send)
}

/// A stream that yields after reading [`READ_BUDGET`] bytes. Otherwise, h2 reads megabytes at once
/// from a fast server, and the data is evicted from the CPU cache before a call processes it.
struct YieldingStream<S> {
    stream: S,
    /// Bytes read since the last yield.
    read: usize,
}

impl<S: AsyncRead + Unpin> AsyncRead for YieldingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read >= READ_BUDGET {
            self.read = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let outcome = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.read = if outcome.is_ready() { self.read + buf.filled().len() - before } else { 0 };
        outcome
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for YieldingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

fn builder() -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_MAX)
        .initial_max_send_streams(INITIAL_MAX_STREAMS)
        .enable_push(false);
    builder
}

fn requests(address: &str, token: Option<&str>) -> Result<Rc<[Request<()>]>, Failure> {
    // Send no token with Authenticate, because an expired one would make the login fail.
    let token = |rpc: &Rpc| token.filter(|_| *rpc != Rpc::Authenticate);
    Rpc::ALL.iter().map(|rpc| request(address, *rpc, token(rpc))).collect()
}

fn request(address: &str, rpc: Rpc, token: Option<&str>) -> Result<Request<()>, Failure> {
    let invalid = |error: &dyn fmt::Display| Failure::Transport(format!("{address}: {error}"));
    let uri = Uri::builder().scheme("http").authority(address).path_and_query(rpc.path());
    let mut request = Request::builder()
        .version(Version::HTTP_2)
        .method(Method::POST)
        .uri(uri.build().map_err(|error| invalid(&error))?)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    if rpc == Rpc::WatchRequiringLeader {
        request = request.header("hasleader", "true");
    }
    if let Some(token) = token {
        request = request.header("token", token);
    }
    request.body(()).map_err(|error| invalid(&error))
}

/// Encodes `message` with the five-byte gRPC message prefix.
pub fn frame<M: Message>(message: &M) -> Bytes {
    let len = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX + len);
    framed.put_u8(0);
    framed.put_u32(len as u32);
    message.encode_raw(&mut framed);
    framed.freeze()
}

/// A bidirectional streaming call.
#[derive(Debug)]
pub struct Duplex {
    pub sender: Sender,
    pub receiver: Receiver,
}

impl Duplex {
    /// Wraps a call opened by `Channel::start`.
    pub fn new((response, send): (ResponseFuture, SendStream<Bytes>)) -> Duplex {
        Duplex { sender: Sender { send }, receiver: Receiver::Waiting(Box::new(response)) }
    }
}

/// The sending half of a streaming call. Dropping it without calling [`Sender::finish`] cancels the
/// call.
#[derive(Debug)]
pub struct Sender {
    send: SendStream<Bytes>,
}

impl Sender {
    /// Sends a message that already has its gRPC prefix.
    pub fn send(&mut self, framed: Bytes) -> Result<(), Failure> {
        Ok(self.send.send_data(framed, false)?)
    }

    /// Half-closes the stream, signaling that no more requests follow.
    pub fn finish(&mut self) -> Result<(), Failure> {
        Ok(self.send.send_data(Bytes::new(), true)?)
    }
}

/// The receiving half of a streaming call. It waits for the response headers lazily, because a
/// server may delay them until its first message.
#[derive(Debug)]
pub enum Receiver {
    Waiting(Box<ResponseFuture>),
    Open(Messages),
}

impl Receiver {
    /// Returns the next message, or `None` if the call ended with an OK status.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        self.messages().await?.next().await
    }

    /// Waits for the response headers and returns the message stream.
    pub async fn messages(&mut self) -> Result<&mut Messages, Failure> {
        if let Receiver::Waiting(response) = self {
            *self = Receiver::Open(Messages::new(open(response).await?));
        }
        match self {
            Receiver::Open(messages) => Ok(messages),
            Receiver::Waiting(_) => unreachable!("the receiver was set to Open above"),
        }
    }
}

/// Reads a unary response, which must consist of exactly one message.
pub async fn receive_unary(response: ResponseFuture) -> Result<Bytes, Failure> {
    let mut messages = Messages::new(open(response).await?);
    let first = messages.next().await?;
    // The status comes after the message, so the stream must be read to its end.
    let message = first.ok_or_else(|| Failure::InvalidResponse("no message".to_owned()))?;
    match messages.next().await? {
        None => Ok(message),
        Some(_) => Err(Failure::InvalidResponse("more than one message".to_owned())),
    }
}

/// Reads a large unary response without buffering it. Calls `on_fields` with runs of complete
/// protobuf fields as they arrive.
pub async fn receive_unary_incrementally(
    response: ResponseFuture,
    mut on_fields: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut messages = Messages::new(open(response).await?);
    let mut complete = 0;
    while let Some(part) = messages.next_part().await? {
        on_fields(&part.fields)?;
        complete += u64::from(part.is_last);
    }
    match complete {
        1 => Ok(()),
        _ => Err(Failure::InvalidResponse("expected exactly one complete message".to_owned())),
    }
}

async fn open(
    response: impl Future<Output = Result<http::Response<RecvStream>, h2::Error>>,
) -> Result<RecvStream, Failure> {
    let response = response.await?;
    if response.status() != StatusCode::OK {
        return Err(Failure::Transport(format!("HTTP status {}", response.status())));
    }
    if response.headers().contains_key("grpc-status") {
        // This is a Trailers-Only response, so no body follows.
        status(response.headers())?;
    }
    Ok(response.into_body())
}

/// The stream of gRPC messages in a response body.
#[derive(Debug)]
pub struct Messages {
    body: RecvStream,
    deframer: Deframer,
}

impl Messages {
    fn new(body: RecvStream) -> Messages {
        Messages { body, deframer: Deframer::default() }
    }

    /// Returns the next message, or `None` if the call ended with an OK status.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        self.next_by(Deframer::message).await
    }

    /// Returns the next run of complete protobuf fields as soon as it arrives, so that a large
    /// message is neither buffered nor copied.
    pub async fn next_part(&mut self) -> Result<Option<Part>, Failure> {
        self.next_by(Deframer::part).await
    }

    async fn next_by<T>(
        &mut self,
        take: impl Fn(&mut Deframer) -> Result<Option<T>, Failure>,
    ) -> Result<Option<T>, Failure> {
        loop {
            if let Some(taken) = take(&mut self.deframer)? {
                return Ok(Some(taken));
            }
            let Some(chunk) = self.body.data().await.transpose()? else {
                return self.end().await.map(|()| None);
            };
            self.body.flow_control().release_capacity(chunk.len())?;
            self.deframer.feed(chunk);
        }
    }

    async fn end(&mut self) -> Result<(), Failure> {
        if self.deframer.has_partial_message() {
            return Err(Failure::InvalidResponse("truncated message".to_owned()));
        }
        match self.body.trailers().await? {
            Some(trailers) => status(&trailers),
            None => Err(Failure::InvalidResponse("no grpc-status".to_owned())),
        }
    }
}

fn status(headers: &HeaderMap) -> Result<(), Failure> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        Some("0") => Ok(()),
        Some(code) => {
            let message = percent_decode(text("grpc-message").unwrap_or_default());
            Err(Failure::Status { code: code.parse().unwrap_or(2), message })
        }
        None => Err(Failure::InvalidResponse("no grpc-status".to_owned())),
    }
}

fn percent_decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        let hex = after.get(..2).and_then(|hex| std::str::from_utf8(hex).ok());
        match hex.filter(|_| *first == b'%').and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[2..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_display_like_clientv3() {
        let render =
            |code, message: &str| Failure::Status { code, message: message.to_owned() }.to_string();
        assert_eq!(
            render(8, "etcdserver: mvcc: database space exceeded"),
            "etcdserver: mvcc: database space exceeded"
        );
        assert_eq!(render(14, "bye"), "rpc error: code = Unavailable desc = bye");
        assert_eq!(percent_decode("a%20b%c3%a4 100%"), "a bä 100%");
    }

    #[test]
    fn rpc_list_is_in_discriminant_order() {
        for (index, rpc) in Rpc::ALL.iter().enumerate() {
            assert_eq!(*rpc as usize, index);
        }
    }

    #[test]
    fn frame_prepends_flag_and_length() {
        let framed =
            frame(&api::pb::etcdserverpb::RangeRequest { key: "k".into(), ..Default::default() });
        assert_eq!(framed[..], [0, 0, 0, 0, 3, 0x0a, 1, b'k']);
    }
}
