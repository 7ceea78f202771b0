//! Serves connections with a custom request handler, for the proxy. TLS, limits and keepalive
//! enforcement are shared with a member's client port.

use crate::accounting::footprint::decoded_footprint;
use crate::accounting::owner::Owner;
use crate::call::settings::Limits;
use crate::connection::policy::PolicyStream;
use crate::connection::serve::{Connection, builder};
use crate::messages::reader::{MessageReader, check_encoding, malformed, read_error_status};
use api::wire::{self, Message};
use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Status;

/// The request handler of a proxy.
pub trait Relay: Clone + Send + Sync + 'static {
    /// The type of response bodies.
    type Body: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>>
        + Send
        + 'static;

    /// Handles one request. `is_encrypted` is true if its connection uses TLS.
    fn handle(&self, request: Request<Incoming>, is_encrypted: bool) -> RelayFuture<Self::Body>;
}

/// A boxed future that resolves to an HTTP response.
pub type RelayFuture<B> = Pin<Box<dyn Future<Output = Response<B>> + Send>>;

/// Reads the request messages of a relayed call.
///
/// A message counts against the memory limit until the next one is read or the reader
/// is dropped.
pub struct RequestReader {
    messages: MessageReader<tonic::body::Body>,
    /// The last segment of the request's path.
    method: String,
    is_gzip: bool,
}

impl RequestReader {
    /// Creates a reader for messages of at most `limit` bytes.
    ///
    /// # Errors
    /// Fails if the request has an unknown `grpc-encoding`.
    pub fn new(request: Request<tonic::body::Body>, limit: usize) -> Result<RequestReader, Status> {
        let encoding = request.headers().get("grpc-encoding");
        check_encoding(encoding)?;

        let is_gzip = encoding.is_some_and(|value| value == "gzip");
        let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let owner = Owner::of(&request);

        let messages = MessageReader::new(request.into_body(), &owner, limit, is_gzip);
        Ok(RequestReader { messages, method, is_gzip })
    }

    /// Returns whether the requests are compressed. As in grpc-go, the responses then are too.
    pub fn is_gzip(&self) -> bool {
        self.is_gzip
    }

    /// Returns the next message of a stream, or `None` at its end. The message shares no memory
    /// with the input, so keeping one field does not keep a whole buffer alive.
    ///
    /// # Errors
    /// Fails if the message is malformed or too large, memory is short, or the call has
    /// been canceled.
    pub async fn next<Q: Message>(&mut self) -> Result<Option<Q>, Status> {
        let Some(message) = self.next_encoded().await? else { return Ok(None) };
        wire::decode(&message[..]).map(Some).map_err(|e| malformed(&e))
    }

    /// Returns the message of a call that has only one, once the client has ended its stream.
    ///
    /// # Errors
    /// Fails as [`RequestReader::next`] does, and if there is no message.
    pub async fn single<Q: Message>(&mut self) -> Result<Q, Status> {
        let message = self.single_encoded().await?;
        wire::decode(&message[..]).map_err(|e| malformed(&e))
    }

    /// Like [`RequestReader::single`], but only decompresses the message.
    ///
    /// # Errors
    /// As [`RequestReader::single`].
    pub async fn single_encoded(&mut self) -> Result<Bytes, Status> {
        let Some(message) = self.next_encoded().await? else {
            return Err(Status::internal("grpc: the call has no request message"));
        };

        std::future::poll_fn(|cx| self.messages.poll_end(cx)).await;
        Ok(message)
    }

    /// Runs `future`, and meanwhile counts the input that piles up because it is not being read.
    ///
    /// # Errors
    /// Fails if memory is short or the call has been canceled.
    pub async fn pause_for<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Status> {
        tokio::select! {
            biased;
            output = future => Ok(output),
            status = self.messages.stalled() => Err(status),
        }
    }

    async fn next_encoded(&mut self) -> Result<Option<Bytes>, Status> {
        let message = self.messages.message().await.map_err(read_error_status)?;
        let Some(message) = message else { return Ok(None) };

        // Charge for three copies of the message, because the proxy's decoder and its upstream
        // client each copy it.
        let footprint = 3 * message.len() + 2 * decoded_footprint(&self.method, &message);
        self.messages.hold(footprint)?;
        Ok(Some(message))
    }
}

/// Serves each connection from `connections` with `relay`, until the channel closes.
pub async fn relay(
    mut connections: mpsc::UnboundedReceiver<Connection>,
    limits: Limits,
    relay: impl Relay,
) {
    let builder = builder(&limits);
    let handshakes = tls::HandshakeLimiter::without_eviction();
    let server = Arc::new(Server { builder, handshakes, limits, relay });

    while let Some(connection) = connections.recv().await {
        let activity = connection.slot.activity.clone();
        activity.spawn(server.clone().serve_connection(connection));
    }
}

struct Server<R> {
    builder: auto::Builder<TokioExecutor>,
    handshakes: tls::HandshakeLimiter,
    limits: Limits,
    relay: R,
}

impl<R: Relay> Server<R> {
    async fn serve_connection(self: Arc<Self>, connection: Connection) {
        let Connection { stream, security, slot, mut memory, .. } = connection;
        let owner = memory.owner().clone();
        let secured = tokio::select! {
            secured = security.accept(stream, &self.handshakes, &mut memory, None, None) => secured,
            () = std::future::poll_fn(|cx| owner.poll_closed(cx)) => None,
        };
        let Some(secured) = secured else { return };
        let is_encrypted = secured.conn.is_encrypted;
        let remote = secured.conn.remote.as_deref().copied();

        let min_time = Some(self.limits.min_client_ping_interval());
        let (stream, cork) = tls::cork(secured.io);
        let stream = PolicyStream::new(stream, min_time, remote).admitted(slot, memory);

        let relay = self.relay.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            // The handler does the same for other requests, once their body begins.
            if request.body().is_end_stream() {
                owner.set_busy();
            }
            request.extensions_mut().insert(owner.clone());
            let response = relay.handle(request, is_encrypted);
            async move { Ok::<_, !>(response.await) }
        });

        let connection = self.builder.serve_connection(TokioIo::new(stream), service);
        if let Err(e) = cork.drive(connection).await {
            tracing::debug!(error = %e, "client connection ended");
        }
    }
}
