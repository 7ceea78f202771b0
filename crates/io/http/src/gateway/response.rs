//! Converts an in-process gRPC response to HTTP: a JSON object for a unary call, and one line of
//! JSON per message for a stream.

use super::encode::{encode_response, estimate_json_bytes};
use super::error::{JSON, error_line, error_response, stream_error_response};
use super::json::escape_html;
use crate::util::run_blocking;
use bytes::{Bytes, BytesMut};
use grpc::handler::{Body, PREFIX_LEN, StreamingBody, guarded, unrepeatable};
use grpc::{Owner, Unsent};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::{Body as _, Frame};
use prost_reflect::MessageDescriptor;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::{Code, Status};

/// Maximum size in bytes of a message that is converted on the network thread, which takes about 1
/// ms. Larger messages use the blocking pool.
pub(crate) const INLINE_MAX: usize = 64 << 10;

/// The header in which grpc-gateway forwards the content type of the gRPC response.
const METADATA_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// Reads the messages and the final status from a gRPC response body.
struct ResponseReader {
    body: Body,
    buffer: BytesMut,
    end: Option<Status>,
}

impl ResponseReader {
    fn new(response: Response<Body>) -> ResponseReader {
        let end = Status::from_header_map(response.headers());
        ResponseReader { body: response.into_body(), buffer: BytesMut::new(), end }
    }

    /// Polls for the next message or error. Returns `None` after the last message of a successful
    /// call.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(message) = self.take_buffered_message() {
                return Poll::Ready(Some(Ok(message)));
            }

            if let Some(end) = &self.end {
                let failed = if end.code() == Code::Ok { None } else { Some(Err(end.clone())) };
                // Report an error only once. Later polls see a successful end.
                self.end = Some(Status::ok(""));
                return Poll::Ready(failed);
            }

            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.buffer.extend_from_slice(&data),
                    Err(frame) => {
                        let trailers = frame.into_trailers().ok();
                        self.end = trailers.and_then(|trailers| Status::from_header_map(&trailers));
                    }
                },
                None => self.end = Some(Status::internal("gRPC response ended without a status")),
                Some(Err(never)) => match never {},
            }
        }
    }

    fn take_buffered_message(&mut self) -> Option<Bytes> {
        let (prefix, _) = self.buffer.split_first_chunk::<PREFIX_LEN>()?;
        let [_, length @ ..] = *prefix;
        let end = PREFIX_LEN + u32::from_be_bytes(length) as usize;
        if self.buffer.len() < end {
            return None;
        }

        let framed = self.buffer.split_to(end).freeze();
        Some(framed.slice(PREFIX_LEN..))
    }

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }
}

/// Converts a unary gRPC response to a JSON response.
pub(crate) async fn unary(
    owner: &Owner,
    descriptor: MessageDescriptor,
    response: Response<Body>,
) -> Response<Body> {
    let mut reader = ResponseReader::new(response);
    let mut message = Bytes::new();
    while let Some(reply) = reader.next().await {
        match reply {
            Ok(reply) => message = reply,
            // grpc-gateway does not forward response metadata for a failed call.
            Err(err) => return error_response(&err),
        }
    }

    // Count the message before it is scanned, because copying it has ended its own reservation.
    let mut unsent = Unsent::unready(owner, message.len());
    let json_bytes = estimate_json_bytes(&descriptor, &message);
    unsent.set_unready(message.len() + json_bytes);

    // The reader's buffer shares the message's memory.
    drop(reader);

    let is_large = message.len() > INLINE_MAX;
    let encode = move || {
        let mut out = Vec::with_capacity(json_bytes);
        encode_response(&descriptor, &message, &mut out)?;

        drop(message);
        unsent.set_ready(out.len());
        Ok(guarded(out.into(), unsent))
    };
    let json = if is_large { run_blocking(encode).await } else { encode() };

    match json {
        Ok(json) => with_metadata(json_response(Body::Text(json))),
        Err(err) => error_response(&Status::internal(err)),
    }
}

/// Converts a streaming gRPC response to newline-delimited JSON. As in grpc-gateway, the headers
/// wait for the first message.
pub(crate) async fn stream(
    owner: &Owner,
    descriptor: MessageDescriptor,
    response: Response<Body>,
) -> Response<Body> {
    let mut reader = ResponseReader::new(response);
    match reader.next().await {
        None => Response::new(Body::Empty),
        Some(Err(err)) => stream_error_response(&err),
        Some(Ok(first)) => {
            let lines = JsonLines {
                first: Some(first),
                reader,
                descriptor,
                owner: owner.clone(),
                finished: false,
            };
            with_metadata(json_response(Body::Stream(Box::new(lines))))
        }
    }
}

fn json_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

fn with_metadata(mut response: Response<Body>) -> Response<Body> {
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(METADATA_CONTENT_TYPE, grpc);
    response
}

/// A streaming body that writes each message as one line of the form `{"result":{...}}`.
struct JsonLines {
    first: Option<Bytes>,
    reader: ResponseReader,
    descriptor: MessageDescriptor,
    owner: Owner,
    finished: bool,
}

impl JsonLines {
    fn line(&self, message: &[u8]) -> Result<Bytes, Status> {
        let mut out = Vec::with_capacity(message.len() * 2);
        out.extend_from_slice(b"{\"result\":");
        encode_response(&self.descriptor, message, &mut out).map_err(Status::internal)?;
        out.extend_from_slice(b"}\n");
        unrepeatable(&self.owner, escape_html(out).into())
    }
}

impl StreamingBody for JsonLines {
    fn poll_headers(&mut self, _: &mut Context<'_>) -> Poll<Option<HeaderMap>> {
        Poll::Ready(None)
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.finished {
            return Poll::Ready(None);
        }

        let reply = match self.first.take() {
            Some(first) => Some(Ok(first)),
            None => ready!(self.reader.poll_next(cx)),
        };
        let result = reply.map(|reply| reply.and_then(|message| self.line(&message)));
        self.finished = !matches!(result, Some(Ok(_)));

        Poll::Ready(match result {
            Some(Ok(json)) => Some(Frame::data(json)),
            Some(Err(err)) => Some(Frame::data(error_line(&err).into())),
            None => None,
        })
    }

    fn is_finished(&self) -> bool {
        self.finished
    }
}
