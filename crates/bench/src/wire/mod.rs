//! gRPC for load: HTTP/2 by the crate `h2`, messages framed by hand, one thread.
//!
//! A [`Line`] and all its calls stay on the thread that opened it; workers have them through [`crate::conn::Conn`]. Windows are so large that a server is never slowed
//! down by them. An answer counts only when its `grpc-status` is 0 and it carried what the call promises.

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

/// Bytes a server may send ahead of our reading: per stream, the most that grpc-go's clients allow, and per connection.
const STREAM_WINDOW: u32 = 16 << 20;
const CONNECTION_WINDOW: u32 = 1 << 30;
/// Largest frame taken.
const FRAME_MAX: u32 = 1 << 20;
/// Bytes that a connection reads before its calls have their turn: far less than a processor's second cache.
const TURN: usize = 128 << 10;
/// Streams opened before the server has said how many it takes.
const STREAMS_AT_FIRST: usize = 1 << 20;
/// How long connecting may take where `--dial-timeout` says nothing.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server refused it.
    Status { code: u32, message: String },
    /// The connection or the stream broke.
    Transport(String),
    /// No endpoint could be reached for a long time.
    Lost(String),
    /// The answer is not what was asked for.
    Wrong(String),
}

impl Failure {
    /// Whether nobody is there any more.
    pub fn is_lost(&self) -> bool {
        matches!(self, Failure::Lost(_))
    }

    /// Whether a watch that ended so is taken up again, as clientv3 does it.
    pub fn is_outage(&self) -> bool {
        const INTERNAL: u32 = 13;
        const UNAVAILABLE: u32 = 14;
        let lost = matches!(self, Failure::Transport(_) | Failure::Lost(_));
        lost || matches!(self, Failure::Status { code: INTERNAL | UNAVAILABLE, .. })
    }

    /// Whether the server refused it with just this text.
    pub fn says(&self, text: &str) -> bool {
        matches!(self, Failure::Status { message, .. } if message == text)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // clientv3 shows etcd's own errors by their text alone.
            Failure::Status { message, .. } if message.starts_with("etcdserver: ") => f.write_str(message),
            Failure::Status { code, message } => write!(f, "rpc error: code = {} desc = {message}", code_name(*code)),
            Failure::Transport(text) => write!(f, "rpc error: code = Unavailable desc = {text}"),
            Failure::Lost(text) => f.write_str(text),
            Failure::Wrong(text) => write!(f, "wrong answer: {text}"),
        }
    }
}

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

/// The calls the workloads make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rpc {
    Put,
    Range,
    RangeStream,
    Txn,
    Compact,
    DeleteRange,
    Watch,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    Status,
    HashKv,
    Defragment,
    Authenticate,
    Lock,
    Unlock,
    MemberList,
}

impl Rpc {
    const ALL: [Rpc; 17] = [
        Rpc::Put,
        Rpc::Range,
        Rpc::RangeStream,
        Rpc::Txn,
        Rpc::Compact,
        Rpc::DeleteRange,
        Rpc::Watch,
        Rpc::LeaseGrant,
        Rpc::LeaseRevoke,
        Rpc::LeaseKeepAlive,
        Rpc::Status,
        Rpc::HashKv,
        Rpc::Defragment,
        Rpc::Authenticate,
        Rpc::Lock,
        Rpc::Unlock,
        Rpc::MemberList,
    ];

    fn path(self) -> &'static str {
        match self {
            Rpc::Put => "/etcdserverpb.KV/Put",
            Rpc::Range => "/etcdserverpb.KV/Range",
            Rpc::RangeStream => "/etcdserverpb.KV/RangeStream",
            Rpc::Txn => "/etcdserverpb.KV/Txn",
            Rpc::Compact => "/etcdserverpb.KV/Compact",
            Rpc::DeleteRange => "/etcdserverpb.KV/DeleteRange",
            Rpc::Watch => "/etcdserverpb.Watch/Watch",
            Rpc::LeaseGrant => "/etcdserverpb.Lease/LeaseGrant",
            Rpc::LeaseRevoke => "/etcdserverpb.Lease/LeaseRevoke",
            Rpc::LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive",
            Rpc::Status => "/etcdserverpb.Maintenance/Status",
            Rpc::HashKv => "/etcdserverpb.Maintenance/HashKV",
            Rpc::Defragment => "/etcdserverpb.Maintenance/Defragment",
            Rpc::Authenticate => "/etcdserverpb.Auth/Authenticate",
            Rpc::Lock => "/v3lockpb.Lock/Lock",
            Rpc::Unlock => "/v3lockpb.Lock/Unlock",
            Rpc::MemberList => "/etcdserverpb.Cluster/MemberList",
        }
    }
}

/// Where to connect and as whom.
#[derive(Clone, Debug)]
pub struct Target {
    /// `host:port` of each endpoint.
    pub addresses: Vec<String>,
    /// Who asks for a new token when the old one has run out.
    pub login: Option<Login>,
    /// The user's token.
    pub token: Option<String>,
    /// How long connecting to an endpoint may take.
    pub dial_timeout: Duration,
    /// What the connections are secured with.
    pub secure: Option<Arc<tls::Client>>,
    /// How often the members are asked for their endpoints; zero: never.
    pub sync_interval: Duration,
}

/// A user.
#[derive(Clone, Debug)]
pub struct Login {
    pub name: String,
    pub password: String,
}

impl Target {
    /// One endpoint, without a user.
    pub fn new(endpoint: &str) -> Target {
        Target {
            addresses: vec![address(endpoint)],
            login: None,
            token: None,
            dial_timeout: DIAL_TIMEOUT,
            secure: None,
            sync_interval: Duration::ZERO,
        }
    }

    /// A target for each endpoint alone, which stays with it.
    pub fn each(&self) -> impl Iterator<Item = Target> {
        let alone = |address: &String| Target {
            addresses: vec![address.clone()],
            sync_interval: Duration::ZERO,
            ..self.clone()
        };
        self.addresses.iter().map(alone)
    }
}

/// The `host:port` of a URL, or of what is one already.
pub fn address(endpoint: &str) -> String {
    let bare = endpoint.trim().trim_start_matches("http://").trim_start_matches("https://");
    bare.trim_end_matches('/').to_owned()
}

/// An HTTP/2 connection to one endpoint; clones share it.
#[derive(Clone)]
pub struct Line {
    /// Made by the dialing: two lines with the very same one are clones.
    address: Rc<str>,
    send: SendRequest<Bytes>,
    /// A request for each [`Rpc`], in its order, made once.
    requests: Rc<[Request<()>]>,
}

impl Line {
    /// Connects; the connection is driven by a task of the current `LocalSet`.
    pub async fn dial(target: &Target, address: &str, token: Option<&str>) -> Result<Line, Failure> {
        let broken = |error: &dyn fmt::Display| Failure::Transport(format!("dialing {address}: {error}"));
        let connect = async {
            let socket = TcpStream::connect(address).await.map_err(|error| broken(&error))?;
            socket.set_nodelay(true).map_err(|error| broken(&error))?;
            let Some(secure) = &target.secure else {
                return drive(socket).await;
            };
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let host = host.trim_start_matches('[').trim_end_matches(']');
            drive(secure.connect(host, socket).await.map_err(|why| broken(&why))?).await
        };
        let send = tokio::time::timeout(target.dial_timeout, connect).await.map_err(|error| broken(&error))??;
        Ok(Line { address: address.into(), send, requests: requests(address, token)? })
    }

    /// Where it goes.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether both are the same connection.
    pub fn is(&self, other: &Line) -> bool {
        Rc::ptr_eq(&self.address, &other.address)
    }

    /// Sends another token from now on.
    pub fn carry(&mut self, token: Option<&str>) -> Result<(), Failure> {
        self.requests = requests(&self.address, token)?;
        Ok(())
    }

    /// Waits until one more call fits. An error: there is no room for any, ever.
    pub async fn ready(&mut self) -> Result<(), Failure> {
        Ok(poll_fn(|cx| self.send.poll_ready(cx)).await?)
    }

    /// Opens a call.
    pub fn start(&mut self, rpc: Rpc) -> Result<(ResponseFuture, SendStream<Bytes>), Failure> {
        Ok(self.send.send_request(self.requests[rpc as usize].clone(), false)?)
    }
}

async fn drive<S>(stream: S) -> Result<SendRequest<Bytes>, Failure>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    // As grpc-go's clients: calls that begin together leave together.
    let (stream, cork) = tls::cork(InTurns { stream, read: 0 });
    let (send, mut connection) = builder().handshake(stream).await?;
    let mut pings = connection.ping_pong().expect("it is asked for once");
    tokio::task::spawn_local(async move {
        // Every call on it learns why it ended.
        let _ = cork.around(async { connection.await.map_err(io::Error::other) }).await;
    });
    // The kernel takes connections for a server that only boots; calls there would wait until it is done.
    pings.ping(h2::Ping::opaque()).await?;
    Ok(send)
}

/// A stream whose reader pauses after [`TURN`] bytes. h2 reads all there is, megabytes where a server sends fast: into memory that
/// is in no cache, and out of it again before a call looks.
struct InTurns<S> {
    stream: S,
    /// Bytes since the last pause.
    read: usize,
}

impl<S: AsyncRead + Unpin> AsyncRead for InTurns<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read >= TURN {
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

impl<S: AsyncWrite + Unpin> AsyncWrite for InTurns<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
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
        .initial_max_send_streams(STREAMS_AT_FIRST)
        .enable_push(false);
    builder
}

fn requests(address: &str, token: Option<&str>) -> Result<Rc<[Request<()>]>, Failure> {
    // A login with a token that has run out would be refused for it.
    let token = |rpc: &Rpc| token.filter(|_| *rpc != Rpc::Authenticate);
    Rpc::ALL.iter().map(|rpc| request(address, rpc.path(), token(rpc))).collect()
}

fn request(address: &str, path: &'static str, token: Option<&str>) -> Result<Request<()>, Failure> {
    let bad = |error: &dyn fmt::Display| Failure::Transport(format!("{address}: {error}"));
    let uri = Uri::builder().scheme("http").authority(address).path_and_query(path);
    let mut request = Request::builder()
        .version(Version::HTTP_2)
        .method(Method::POST)
        .uri(uri.build().map_err(|error| bad(&error))?)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    if let Some(token) = token {
        request = request.header("token", token);
    }
    request.body(()).map_err(|error| bad(&error))
}

/// A message with its five bytes in front.
pub fn frame<M: Message>(message: &M) -> Bytes {
    let len = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX + len);
    framed.put_u8(0);
    framed.put_u32(len as u32);
    message.encode_raw(&mut framed);
    framed.freeze()
}

/// A call with many messages each way.
#[derive(Debug)]
pub struct Duplex {
    pub sender: Sender,
    pub receiver: Receiver,
}

impl Duplex {
    /// The call that a line has opened.
    pub fn of((response, send): (ResponseFuture, SendStream<Bytes>)) -> Duplex {
        Duplex { sender: Sender { send }, receiver: Receiver::Waiting(Box::new(response)) }
    }
}

/// The half that sends; dropping it without [`Sender::finish`] cancels the call.
#[derive(Debug)]
pub struct Sender {
    send: SendStream<Bytes>,
}

impl Sender {
    /// Sends a framed message.
    pub fn send(&mut self, framed: Bytes) -> Result<(), Failure> {
        Ok(self.send.send_data(framed, false)?)
    }

    /// Says that no more messages come.
    pub fn finish(&mut self) -> Result<(), Failure> {
        Ok(self.send.send_data(Bytes::new(), true)?)
    }
}

/// The half that receives. A server may answer headers only with its first message.
#[derive(Debug)]
pub enum Receiver {
    Waiting(Box<ResponseFuture>),
    Open(Messages),
}

impl Receiver {
    /// The next message; `None` where the call ended well.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        self.messages().await?.next().await
    }

    /// The messages, when the answer's headers have come.
    pub async fn messages(&mut self) -> Result<&mut Messages, Failure> {
        if let Receiver::Waiting(response) = self {
            *self = Receiver::Open(Messages::of(open(response).await?));
        }
        match self {
            Receiver::Open(messages) => Ok(messages),
            Receiver::Waiting(_) => unreachable!("it was just opened"),
        }
    }
}

/// The one message of an answer.
pub async fn single(response: ResponseFuture) -> Result<Bytes, Failure> {
    let mut messages = Messages::of(open(response).await?);
    let first = messages.next().await?;
    // The status comes after the message, so the stream must be read to its end.
    let answer = first.ok_or_else(|| Failure::Wrong("no message".to_owned()))?;
    match messages.next().await? {
        None => Ok(answer),
        Some(_) => Err(Failure::Wrong("more than one message".to_owned())),
    }
}

/// The same of a long one, which is not kept: `each` gets its fields as they come, some whole ones at a time.
pub async fn single_in_parts(
    response: ResponseFuture,
    mut each: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut messages = Messages::of(open(response).await?);
    let mut whole = 0;
    while let Some(part) = messages.next_part().await? {
        each(&part.fields)?;
        whole += u64::from(part.is_last);
    }
    match whole {
        1 => Ok(()),
        _ => Err(Failure::Wrong("not one whole message".to_owned())),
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
        // Headers and trailers in one: nothing else comes.
        status(response.headers())?;
    }
    Ok(response.into_body())
}

/// The messages of an answer.
#[derive(Debug)]
pub struct Messages {
    body: RecvStream,
    deframer: Deframer,
}

impl Messages {
    fn of(body: RecvStream) -> Messages {
        Messages { body, deframer: Deframer::default() }
    }

    /// The next message; `None` where the call ended with status 0.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        self.next_by(Deframer::message).await
    }

    /// The same in parts, as they come: a long message is neither kept nor copied.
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
        if self.deframer.is_in_a_message() {
            return Err(Failure::Wrong("a message was cut".to_owned()));
        }
        match self.body.trailers().await? {
            Some(trailers) => status(&trailers),
            None => Err(Failure::Wrong("no grpc-status".to_owned())),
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
        None => Err(Failure::Wrong("no grpc-status".to_owned())),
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
    fn failures_read_as_clientv3_shows_them() {
        let refused = |code, message: &str| Failure::Status { code, message: message.to_owned() }.to_string();
        assert_eq!(
            refused(8, "etcdserver: mvcc: database space exceeded"),
            "etcdserver: mvcc: database space exceeded"
        );
        assert_eq!(refused(14, "bye"), "rpc error: code = Unavailable desc = bye");
        assert_eq!(percent_decode("a%20b%c3%a4 100%"), "a bä 100%");
    }

    #[test]
    fn requests_stand_in_the_order_of_the_calls() {
        for (place, rpc) in Rpc::ALL.iter().enumerate() {
            assert_eq!(*rpc as usize, place);
        }
    }

    #[test]
    fn a_frame_is_a_flag_a_length_and_the_message() {
        let framed = frame(&api::pb::etcdserverpb::RangeRequest { key: "k".into(), ..Default::default() });
        assert_eq!(framed[..], [0, 0, 0, 0, 3, 0x0a, 1, b'k']);
    }
}
