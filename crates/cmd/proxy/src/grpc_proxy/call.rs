//! Per-RPC helpers for the gRPC proxy: request metadata, deadlines and message encoding.

use api::wire::Message;
use bytes::Bytes;
use client::Client;
use client::Codec;
use grpc::BudgetedBody;
use http::{HeaderMap, Request, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyStream, StreamBody};
use std::pin::Pin;
use std::time::Duration;
use tokio_stream::{Stream, StreamExt as _};
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::server::Grpc;
use tonic::{Status, Streaming};

/// Maximum request size in bytes. This is grpc-go's default, which Go etcd's proxy does not change.
const REQUEST_MAX: usize = 4 << 20;

/// The metadata of a client RPC that is forwarded to the cluster.
#[derive(Clone, Debug, Default)]
pub struct CallContext {
    pub token: Option<String>,
    pub leader_required: bool,
    /// The client's timeout, measured from the arrival of the request.
    pub timeout: Option<Duration>,
}

impl CallContext {
    /// Extracts the context from the request headers.
    ///
    /// # Errors
    /// Fails if `grpc-timeout` is malformed or zero.
    pub fn from_headers(headers: &HeaderMap) -> Result<CallContext, Status> {
        let timeout = grpc::parse_grpc_timeout(headers.get("grpc-timeout"))
            .map_err(|reason| Status::internal(format!("malformed grpc-timeout: {reason}")))?;
        if timeout == Some(Duration::ZERO) {
            return Err(Status::deadline_exceeded("context deadline exceeded"));
        }

        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let credentials = text("token").or(text("authorization"));
        let token = credentials.map(grpc::bare_token).filter(|token| !token.is_empty());
        let leader_required = text("hasleader") == Some("true");

        Ok(CallContext { token, leader_required, timeout })
    }

    /// Returns a client that uses the caller's token, leader requirement and timeout.
    pub fn upstream_client(&self, client: &Client) -> Client {
        let client = client.with_token(self.token.clone());
        let client = if self.leader_required { client.with_leader_required() } else { client };
        match self.timeout {
            Some(timeout) => client.with_timeout(timeout),
            None => client,
        }
    }
}

/// Returns a gRPC handler that decodes and encodes the messages of one method.
fn grpc<Q, R>(headers: &HeaderMap) -> Grpc<Codec<R, Q>>
where
    Q: Message,
    R: Message,
{
    let grpc = Grpc::new(Codec::default())
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(REQUEST_MAX);

    // Like grpc-go, compress the response with gzip if the request was compressed.
    let is_gzip = headers.get("grpc-encoding").is_some_and(|value| value.as_bytes() == b"gzip");
    if is_gzip { grpc.send_compressed(CompressionEncoding::Gzip) } else { grpc }
}

type ResponseFuture<T> = Pin<Box<dyn Future<Output = Result<tonic::Response<T>, Status>> + Send>>;

/// Adapts a closure to tonic's `UnaryService`.
struct Unary<F>(Option<F>);

impl<Q, R, F, A> tonic::server::UnaryService<Q> for Unary<F>
where
    R: Send + 'static,
    F: FnOnce(Q) -> A,
    A: Future<Output = Result<R, Status>> + Send + 'static,
{
    type Response = R;
    type Future = ResponseFuture<R>;

    fn call(&mut self, request: tonic::Request<Q>) -> ResponseFuture<R> {
        let handler = self.0.take();
        let call = handler.map(|handler| handler(request.into_inner()));
        Box::pin(async move {
            match call {
                Some(call) => call.await.map(tonic::Response::new),
                None => Err(Status::internal("RPC handler was called twice")),
            }
        })
    }
}

/// Serves a unary RPC with `handler`.
pub async fn unary<Q, R, F, A>(request: Request<Body>, handler: F) -> Response<Body>
where
    Q: Message,
    R: Message,
    F: FnOnce(Q) -> A + Send,
    A: Future<Output = Result<R, Status>> + Send + 'static,
{
    let owner = grpc::Owner::of(&request);
    let request = BudgetedBody::wrap(request, REQUEST_MAX, true);
    // Keep a handle to the body, which charges the request's size to the proxy's memory budget.
    // tonic drops its own handle after decoding, but the charge must last until the response is
    // ready.
    let _counted = request.body().clone();
    let response = grpc::<Q, R>(request.headers()).unary(Unary(Some(handler)), request).await;

    count_until_sent(&owner, response).await.unwrap_or_else(Status::into_http)
}

/// Encodes a unary response now, and counts it against the memory for unsent responses. A
/// connection that lets too many pile up is closed.
async fn count_until_sent(
    owner: &grpc::Owner,
    response: Response<Body>,
) -> Result<Response<Body>, Status> {
    // An error has its status in the headers, and no body.
    if response.body().is_end_stream() {
        return Ok(response);
    }

    let (head, body) = response.into_parts();
    let collected = http_body_util::BodyExt::collect(body).await?;
    let trailers = collected.trailers().cloned();
    let message = grpc::handler::unrepeatable(owner, collected.to_bytes())?;

    let frames = [Some(Frame::data(message)), trailers.map(Frame::trailers)];
    let frames = tokio_stream::iter(frames.into_iter().flatten().map(Ok::<_, Status>));
    Ok(Response::from_parts(head, Body::new(StreamBody::new(frames))))
}

/// Adapts a closure to tonic's `StreamingService`.
struct Streams<F>(Option<F>);

impl<Q, R, F, S> tonic::server::StreamingService<Q> for Streams<F>
where
    F: FnOnce(Streaming<Q>) -> S,
    S: Stream<Item = Result<R, Status>> + Send + 'static,
    R: Send + 'static,
{
    type Response = R;
    type ResponseStream = S;
    type Future = ResponseFuture<S>;

    fn call(&mut self, request: tonic::Request<Streaming<Q>>) -> ResponseFuture<S> {
        let responses = match self.0.take() {
            Some(handler) => Ok(tonic::Response::new(handler(request.into_inner()))),
            None => Err(Status::internal("RPC handler was called twice")),
        };
        Box::pin(std::future::ready(responses))
    }
}

/// Serves a server-streaming or bidirectional RPC with `handler`.
pub async fn streaming<Q, R, F, S>(request: Request<Body>, handler: F) -> Response<Body>
where
    Q: Message,
    R: Message,
    F: FnOnce(Streaming<Q>) -> S + Send,
    S: Stream<Item = Result<R, Status>> + Send + 'static,
{
    let owner = grpc::Owner::of(&request);
    let request = BudgetedBody::wrap(request, REQUEST_MAX, false);
    let response = grpc::<Q, R>(request.headers()).streaming(Streams(Some(handler)), request).await;

    if response.body().is_end_stream() {
        return response;
    }

    // Each message counts against the memory for unsent responses, as in `count_until_sent`.
    let count = move |frame: Result<Frame<Bytes>, Status>| match frame?.into_data() {
        Ok(data) => grpc::handler::unrepeatable(&owner, data).map(Frame::data),
        Err(trailers) => Ok(trailers),
    };
    response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).map(count))))
}
