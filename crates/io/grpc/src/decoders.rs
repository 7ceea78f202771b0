//! Exposes the parsers of untrusted input to the `oxetcd-fuzz` crate. This module is not part of
//! the public API.

use crate::accounting::connection_info::ConnectionInfo;
use crate::accounting::owner::Owner;
use crate::call::dispatch::ConnectionHandler;
use crate::call::headers;
use crate::call::settings::{Diagnostics, Limits, Protocols};
use crate::call::state::{HttpHandler, ServerState};
use crate::connection::policy::PolicyStream;
use crate::connection::serve::builder;
use crate::http2::frames;
use crate::member_api::{Caller, MemberApi};
use crate::messages::gzip;
use crate::messages::reader::{MessageReader, ReadError};
use crate::services::Services;
use crate::services::methods::{Kind, Service, find};
use api::wire::DecodeError;
use bytes::Bytes;
use http::HeaderValue;
use http_body::{Body, Frame};
use hyper_util::rt::TokioIo;
use member::Request;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tonic::Status;

/// An HTTP body whose chunks are all immediately available.
struct ReadyChunks(VecDeque<Bytes>);

impl Body for ReadyChunks {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk))))
    }
}

/// Decodes all gRPC messages of `body`, delivered in chunks of `chunk_len` bytes.
///
/// # Errors
/// Returns the status that a client would receive, or [`tonic::Code::Internal`] if the body ends
/// inside a message.
pub fn messages(
    body: &[u8],
    chunk_len: usize,
    limit: usize,
    gzip: bool,
) -> Result<Vec<Bytes>, Status> {
    let chunks = body.chunks(chunk_len.max(1)).map(Bytes::copy_from_slice).collect();
    let mut messages = MessageReader::new(ReadyChunks(chunks), &Owner::default(), limit, gzip);
    let mut cx = Context::from_waker(Waker::noop());

    let mut decoded = Vec::new();
    loop {
        match messages.poll_message(&mut cx) {
            Poll::Ready(Ok(Some(message))) => decoded.push(message),
            Poll::Ready(Ok(None)) => return Ok(decoded),
            Poll::Ready(Err(ReadError::Rejected(status))) => return Err(status),
            Poll::Ready(Err(ReadError::Truncated)) => {
                return Err(Status::internal("truncated message"));
            }
            Poll::Pending => {
                return Err(Status::internal(
                    "decoder returned Pending although all input was available",
                ));
            }
        }
    }
}

/// Decompresses a gzip message.
///
/// # Errors
/// Fails if the input is not valid gzip or expands to more than `limit` bytes.
pub fn inflate(compressed: &[u8], limit: usize) -> Result<Bytes, Status> {
    gzip::inflate(compressed, limit)
}

/// Returns the number of HTTP/2 frames that start in `bytes`, and whether the input ends at a frame
/// boundary.
pub fn frames(bytes: &[u8], chunk_len: usize) -> (usize, bool) {
    let mut scanner = frames::Scanner::default();
    let mut seen = 0;
    for chunk in bytes.chunks(chunk_len.max(1)) {
        scanner.feed(chunk, |_, _| seen += 1);
    }
    (seen, scanner.between_frames())
}

/// Returns what h2 receives when the client's frames arrive in chunks of `chunk` bytes, or `None`
/// if they end the connection.
pub fn filtered_frames(bytes: &[u8], chunk: usize) -> Option<Vec<u8>> {
    let mut inbound = crate::http2::inbound::Inbound::default();
    let mut out = Vec::new();

    for input in bytes.chunks(chunk.max(1)) {
        let mut rest = Vec::new();
        let unchanged = inbound.filter(input, &mut rest, |_, _| {}).ok()?;
        out.extend_from_slice(&input[..unchanged]);
        out.append(&mut rest);
    }

    Some(out)
}

/// Returns the estimated memory of an encoded Txn once it is decoded, in bytes.
pub fn txn_footprint(message: &[u8]) -> usize {
    crate::accounting::footprint::decoded_footprint("Txn", message)
}

/// Parses a `grpc-timeout` header.
///
/// # Errors
/// Returns grpc-go's error message if the value is malformed.
pub fn deadline(text: &HeaderValue) -> Result<Option<Duration>, String> {
    headers::parse_grpc_timeout(Some(text))
}

/// Validates and normalizes a gRPC `content-type` header.
///
/// # Errors
/// Returns grpc-go's status if the value is not a gRPC content type.
pub fn content_type(text: &HeaderValue) -> Result<HeaderValue, Status> {
    headers::grpc_content_type(Some(text))
}

/// The result of decoding a request for a gRPC method.
#[derive(Debug)]
pub enum Decoded {
    /// A request that is passed to the member.
    Request(Box<Request>),
    /// A request that a service of this crate handles.
    Served,
    /// A streaming method, whose requests cannot be decoded without a connection.
    Stream,
}

/// Returns the `/service/method` paths of all gRPC methods.
pub fn methods<M: MemberApi>() -> Vec<String> {
    let paths_of = |service: &'static Service<M>| {
        service.methods.iter().map(|method| format!("/{}/{}", service.name, method.name))
    };
    Service::<M>::ALL.iter().flat_map(paths_of).collect()
}

/// Decodes a request with the decoder of the method `path`.
///
/// # Errors
/// Fails if `bytes` is not a valid request message.
pub fn request<M: MemberApi>(
    member: &Arc<M>,
    path: &str,
    bytes: Bytes,
) -> Result<Decoded, DecodeError> {
    let Ok((_, method)) = find::<M>(path) else { return Ok(Decoded::Stream) };
    match &method.kind {
        Kind::Unary(codec) => {
            (codec.decode)(bytes).map(|request| Decoded::Request(Box::new(request)))
        }
        Kind::UnaryService(serve) => {
            serve(&Services { member: member.clone() }, Caller::default(), bytes, false)
                .map(|_| Decoded::Served)
        }
        Kind::ServerStreaming(_) | Kind::BidiStreaming(_) => Ok(Decoded::Stream),
    }
}

/// Serves one connection until it closes.
///
/// # Errors
/// Returns the error that ended the connection.
pub async fn serve_one<M, S>(
    stream: S,
    member: Arc<M>,
    limits: Limits,
    http: HttpHandler<M>,
) -> Result<(), String>
where
    M: MemberApi,
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (_running, stop) = watch::channel(false);
    let diagnostics = Diagnostics::default();
    let state = ServerState { services: Services { member }, limits, diagnostics, http, stop };

    let (stream, cork) = tls::cork(stream);
    let stream = PolicyStream::new(stream, Some(limits.min_client_ping_interval()), None);
    let handler = ConnectionHandler {
        server: Arc::new(state),
        protocols: Protocols::All,
        conn: ConnectionInfo { owner: stream.owner(), ..ConnectionInfo::default() },
    };

    let builder = builder(&limits);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), handler);
    cork.drive(connection.into_owned()).await.map_err(|e| e.to_string())
}
