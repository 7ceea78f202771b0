//! Serves connections with a custom request handler, for the proxy. TLS, limits and keepalive
//! enforcement are shared with a member's client port.

use crate::budget::Owner;
use crate::conn_limit::Slot;
use crate::conn_policy::PolicyStream;
use crate::footprint::decoded_footprint;
use crate::messages::{MessageReader, PREFIX_LEN};
use crate::secure::{Secured, Socket};
use crate::serve::{Connection, Limits, Stream, builder};
use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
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

/// A gRPC request body that yields whole, uncompressed messages and counts them against the memory
/// budget for requests.
///
/// A message is counted until the next one is read or all clones of the body are dropped.
#[derive(Clone)]
pub struct BudgetedBody(Arc<Mutex<BudgetedBodyState>>);

struct BudgetedBodyState {
    messages: MessageReader<tonic::body::Body>,
    /// The last segment of the request's path.
    method: String,
    is_unary: bool,
    is_finished: bool,
    /// A message whose gRPC length prefix has been yielded. It becomes the next body frame.
    pending: Option<Bytes>,
}

impl BudgetedBody {
    /// Wraps the body of `request`. A message may have `limit` bytes. A unary body ends after its
    /// first message.
    pub fn wrap(
        mut request: Request<tonic::body::Body>,
        limit: usize,
        is_unary: bool,
    ) -> Request<BudgetedBody> {
        // grpc-go treats an empty encoding as none, but tonic rejects it.
        if request.headers().get("grpc-encoding").is_some_and(|value| value.is_empty()) {
            request.headers_mut().remove("grpc-encoding");
        }

        let gzip = request.headers().get("grpc-encoding").is_some_and(|value| value == "gzip");
        let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let owner = Owner::of(&request);

        request.map(|body| {
            let messages = MessageReader::new(body, &owner, limit, gzip);
            let state =
                BudgetedBodyState { messages, method, is_unary, is_finished: false, pending: None };
            BudgetedBody(Arc::new(Mutex::new(state)))
        })
    }
}

impl Body for BudgetedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let state = &mut *self.0.lock();
        if let Some(message) = state.pending.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if state.is_finished {
            return state.messages.poll_end(cx).map(|()| None);
        }

        let message =
            ready!(state.messages.poll_message(cx)).map_err(crate::streams::read_error_status)?;
        let Some(message) = message else { return Poll::Ready(None) };

        // Charge for three copies of the message, because the proxy's decoder and its upstream
        // client each copy it.
        let footprint = 3 * message.len() + 2 * decoded_footprint(&state.method, &message);
        state.messages.hold(footprint)?;

        let mut prefix = vec![0; PREFIX_LEN];
        prefix[1..].copy_from_slice(&(message.len() as u32).to_be_bytes());
        state.pending = Some(message);
        state.is_finished = state.is_unary;
        Poll::Ready(Some(Ok(Frame::data(prefix.into()))))
    }
}

/// Serves each connection from `connections` with `relay`, until the channel closes.
pub async fn relay(
    mut connections: mpsc::UnboundedReceiver<Connection>,
    limits: Limits,
    relay: impl Relay,
) {
    let builder = Arc::new(builder(&limits));
    let handshakes = tls::HandshakeLimiter::default();

    while let Some(connection) = connections.recv().await {
        let server = Server {
            builder: builder.clone(),
            handshakes: handshakes.clone(),
            limits,
            relay: relay.clone(),
        };

        let activity = connection.slot.activity.clone();
        let opened = match connection.stream {
            Stream::Tcp(stream) => TcpStream::from_std(stream).map(|stream| {
                activity.spawn(server.connect(stream, connection.security, connection.slot));
            }),
            Stream::Unix(stream) => UnixStream::from_std(stream).map(|stream| {
                activity.spawn(server.connect(stream, connection.security, connection.slot));
            }),
        };

        if let Err(e) = opened {
            tracing::warn!(error = %e, "failed to serve a client connection");
        }
    }
}

struct Server<R> {
    builder: Arc<auto::Builder<TokioExecutor>>,
    handshakes: tls::HandshakeLimiter,
    limits: Limits,
    relay: R,
}

impl<R: Relay> Server<R> {
    async fn connect<S: Socket>(self, stream: S, security: Arc<crate::Security>, slot: Slot) {
        let remote = stream.remote();
        match security.accept(stream, &self.handshakes).await {
            Some(Secured::Plain(stream)) => {
                self.serve_connection(stream, false, remote, slot).await
            }
            Some(Secured::Tls(stream, _)) => {
                self.serve_connection(stream, true, remote, slot).await
            }
            None => {}
        }
    }

    async fn serve_connection<S>(
        self,
        stream: S,
        is_encrypted: bool,
        remote: Option<SocketAddr>,
        slot: Slot,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let min_time = Some(self.limits.min_client_ping_interval());
        let (stream, cork) = tls::cork(stream);
        let stream = PolicyStream::new(stream, min_time, remote).with_slot(slot);

        let relay = self.relay;
        let owner = stream.owner();
        let service = service_fn(move |mut request: Request<Incoming>| {
            // The handler does the same for other requests, once their body begins.
            if request.body().is_end_stream() {
                owner.set_busy();
            }
            request.extensions_mut().insert(owner.clone());
            let response = relay.handle(request, is_encrypted);
            async move { Ok::<_, Infallible>(response.await) }
        });

        let connection = self.builder.serve_connection(TokioIo::new(stream), service);
        if let Err(e) = cork.drive(connection).await {
            tracing::debug!(error = %e, "client connection ended");
        }
    }
}
