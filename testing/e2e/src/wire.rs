//! A gRPC client without generated stubs. It takes a method path and encoded messages.
//!
//! It never validates requests, because tests check how the server handles malformed, unknown and
//! oversized ones.

use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// Default response timeout. After it, a call fails with [`timeout_status`].
pub const RPC_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a client created by [`Wire::retrying`] keeps retrying a request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay between retries of a request.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A raw gRPC connection to one server.
#[derive(Clone, Debug)]
pub struct Wire {
    channel: Channel,
    /// Timeout for a single attempt of a request.
    timeout: Duration,
    /// How long to retry requests that fail because the leader is missing or has changed.
    retry_timeout: Duration,
}

/// gRPC request metadata, as name-value pairs.
pub type Metadata<'a> = &'a [(&'static str, &'a str)];

impl Wire {
    /// Connects to `http://host:port`.
    pub async fn connect(url: &str) -> Wire {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("test URL should be valid");
        let channel = endpoint
            .connect()
            .await
            .unwrap_or_else(|error| panic!("cannot connect to {url}: {error}"));
        Wire { channel, timeout: RPC_TIMEOUT, retry_timeout: Duration::ZERO }
    }

    /// Creates a client that retries unary requests across leader changes, for cluster tests that
    /// are not about elections.
    ///
    /// The leader can change whenever the disk or CPU stalls for an election timeout. Requests
    /// whose response was lost are also retried, so they may be applied twice.
    pub fn retrying(url: &str) -> Wire {
        Wire { retry_timeout: RETRY_TIMEOUT, ..Wire::lazy(url, RPC_TIMEOUT) }
    }

    /// Creates a client that connects on first use and reconnects after failures. `timeout` limits
    /// each request.
    pub fn lazy(url: &str, timeout: Duration) -> Wire {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("test URL should be valid");
        Wire {
            channel: endpoint.connect_timeout(timeout).connect_lazy(),
            timeout,
            retry_timeout: Duration::ZERO,
        }
    }

    /// Creates a client that also reaches a member that has not caught up, as the doctor does.
    pub fn diagnosing(url: &str) -> Wire {
        let endpoint = Endpoint::from_shared(url.to_owned()).expect("test URL should be valid");
        let channel = endpoint.initial_stream_window_size((1 << 20) + 2379).connect_lazy();
        Wire { channel, timeout: RPC_TIMEOUT, retry_timeout: Duration::ZERO }
    }

    /// Sends a unary request and decodes the response.
    pub async fn unary<Q: Message, A: Message + Default>(
        &self,
        path: &'static str,
        request: &Q,
    ) -> Result<A, Status> {
        decode(self.bytes(path, request.encode_to_vec().into(), &[]).await?)
    }

    /// Sends an encoded unary request with `metadata` and returns the encoded response.
    pub async fn bytes(
        &self,
        path: &'static str,
        request: Bytes,
        metadata: Metadata<'_>,
    ) -> Result<Bytes, Status> {
        let deadline = Instant::now() + self.retry_timeout;
        loop {
            match self.attempt(path, request.clone(), metadata).await {
                Err(status) if is_retryable(&status) && Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                result => return result,
            }
        }
    }

    async fn attempt(
        &self,
        path: &'static str,
        request: Bytes,
        metadata: Metadata<'_>,
    ) -> Result<Bytes, Status> {
        let mut grpc = self.grpc();
        let call = async {
            grpc.ready()
                .await
                .map_err(|error| Status::unavailable(format!("not ready: {error}")))?;
            grpc.unary(with_metadata(request, metadata), path_of(path), RawCodec).await
        };
        tokio::time::timeout(self.timeout, call)
            .await
            .unwrap_or_else(|_| Err(timeout_status()))
            .map(|reply| reply.into_inner())
    }

    /// Opens a bidirectional or server-streaming call and sends `first` as its first message.
    pub fn stream(&self, path: &'static str, first: Bytes, metadata: Metadata<'_>) -> Stream {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let (responses, incoming) = mpsc::unbounded_channel();
        requests.send(first).expect("the channel's receiver is still in scope");
        let request = with_metadata(UnboundedReceiverStream::new(outgoing), metadata);
        tokio::spawn(pump(self.grpc(), request, path, responses));
        Stream { requests: Some(requests), incoming }
    }

    /// Calls a server-streaming RPC and returns all its messages and the final status.
    pub async fn collect<Q: Message, A: Message + Default>(
        &self,
        path: &'static str,
        request: &Q,
    ) -> (Vec<A>, Result<(), Status>) {
        let mut stream = self.stream(path, request.encode_to_vec().into(), &[]);
        stream.half_close();
        let mut all = Vec::new();
        loop {
            match stream.next().await {
                Ok(Some(message)) => all.push(message),
                Ok(None) => return (all, Ok(())),
                Err(status) => return (all, Err(status)),
            }
        }
    }

    fn grpc(&self) -> tonic::client::Grpc<Channel> {
        tonic::client::Grpc::new(self.channel.clone())
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
    }
}

/// Returns whether `status` may be caused by a missing leader or a leader change.
fn is_retryable(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => status.message() != "etcdserver: rpc not supported for learner",
        Code::DeadlineExceeded => true,
        // Go etcd returns this error while a leadership transfer is in progress.
        Code::Unknown => status.message().contains("raft proposal dropped"),
        _ => false,
    }
}

/// Returns the error that the harness reports when a server does not respond in time.
pub fn timeout_status() -> Status {
    Status::new(Code::DeadlineExceeded, "(no response within the test timeout)")
}

/// A streaming gRPC call. A background task reads its messages, so the test never applies
/// backpressure to the server.
#[derive(Debug)]
pub struct Stream {
    requests: Option<mpsc::UnboundedSender<Bytes>>,
    incoming: mpsc::UnboundedReceiver<Result<Bytes, Status>>,
}

impl Stream {
    /// Sends a message. Does nothing if the stream is half-closed or has ended.
    pub fn send<Q: Message>(&self, request: &Q) {
        if let Some(requests) = &self.requests {
            let _ = requests.send(request.encode_to_vec().into());
        }
    }

    /// Closes the request side of the stream.
    pub fn half_close(&mut self) {
        self.requests = None;
    }

    /// Returns the next message, or `None` if the stream ended with an OK status. Fails with
    /// [`timeout_status`] if nothing arrives in time.
    pub async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, Status> {
        self.next_within(RPC_TIMEOUT).await
    }

    /// Like [`Stream::next`], but with a custom timeout.
    pub async fn next_within<A: Message + Default>(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<A>, Status> {
        match tokio::time::timeout(timeout, self.incoming.recv()).await {
            Ok(Some(Ok(bytes))) => decode(bytes).map(Some),
            Ok(Some(Err(status))) => Err(status),
            Ok(None) => Ok(None),
            Err(_) => Err(timeout_status()),
        }
    }
}

type ResponseSender = mpsc::UnboundedSender<Result<Bytes, Status>>;

async fn pump(
    mut grpc: tonic::client::Grpc<Channel>,
    request: Request<UnboundedReceiverStream<Bytes>>,
    path: &'static str,
    responses: ResponseSender,
) {
    if let Err(error) = grpc.ready().await {
        let _ = responses.send(Err(Status::unavailable(format!("not ready: {error}"))));
        return;
    }
    match grpc.streaming(request, path_of(path), RawCodec).await {
        Ok(reply) => forward(reply.into_inner(), &responses).await,
        Err(status) => {
            let _ = responses.send(Err(status));
        }
    }
}

/// Forwards messages until the stream ends or the test drops the receiver. Dropping the stream
/// cancels the call on the server.
async fn forward(mut stream: tonic::Streaming<Bytes>, responses: &ResponseSender) {
    loop {
        let message = tokio::select! {
            message = stream.message() => message,
            () = responses.closed() => return,
        };
        let last = match message {
            Ok(Some(bytes)) => responses.send(Ok(bytes)).is_err(),
            Ok(None) => true,
            Err(status) => {
                // Ignore the send error, because the test may have dropped the receiver.
                drop(responses.send(Err(status)));
                true
            }
        };
        if last {
            return;
        }
    }
}

fn decode<A: Message + Default>(bytes: Bytes) -> Result<A, Status> {
    A::decode(bytes)
        .map_err(|error| Status::data_loss(format!("(failed to decode the response: {error})")))
}

fn path_of(path: &'static str) -> http::uri::PathAndQuery {
    http::uri::PathAndQuery::from_static(path)
}

fn with_metadata<T>(message: T, metadata: Metadata<'_>) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in metadata {
        let name = AsciiMetadataKey::from_static(name);
        // Convert from bytes instead of using `from_str`, because tests send non-ASCII values.
        let value = AsciiMetadataValue::try_from(value.as_bytes().to_vec())
            .expect("metadata value should not contain control characters");
        request.metadata_mut().append(name, value);
    }
    request
}

/// A gRPC codec that passes message bytes through unchanged.
#[derive(Clone, Copy, Debug, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let len = buffer.remaining();
        Ok(Some(buffer.copy_to_bytes(len)))
    }
}

/// Sends a request over HTTP/2 and never reads the response body, so that the flow-control window
/// fills up.
pub async fn request_without_reading(
    address: &str,
    path: &str,
    request: &impl Message,
) -> h2::client::ResponseFuture {
    let message = request.encode_to_vec();
    let tcp = tokio::net::TcpStream::connect(address).await.expect("failed to connect");
    let (client, connection) = h2::client::handshake(tcp).await.expect("HTTP/2 handshake failed");
    tokio::spawn(connection);
    let mut client = client.ready().await.expect("the HTTP/2 connection failed");
    let request = http::Request::post(format!("http://{address}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("invalid HTTP request");
    let (response, mut body) =
        client.send_request(request, false).expect("failed to send the request");
    let mut frame = vec![0];
    frame.extend(u32::try_from(message.len()).expect("the length is out of range").to_be_bytes());
    frame.extend(message);
    body.send_data(frame.into(), true).expect("failed to send the request");
    response
}
