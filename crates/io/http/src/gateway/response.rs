//! Converts an in-process gRPC response to HTTP: a JSON object for a unary call, and one line of
//! JSON per message for a stream.
//!
//! A large unary response is converted one chunk at a time, as the client reads it. It thus needs
//! hardly more memory than the gRPC response, and a large range is still read in parts. A message
//! of a stream is one HTTP chunk if it fits in memory, because clients such as etcd3gw parse each
//! chunk alone.

use super::encode::JsonEncoder;
use super::error::{error_line, error_response, stream_error_response};
use super::json::escape_html;
use crate::util::JSON;
use bytes::{Buf as _, Bytes, BytesMut};
use grpc::Owner;
use grpc::handler::{Body, MethodType, PREFIX_LEN, StreamingBody};
use grpc::memory::{Purpose, Reservation, guarded};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::{Body as _, Frame};
use prost_reflect::MessageDescriptor;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;
use tonic::{Code, Status};

/// The header in which grpc-gateway forwards the content type of the gRPC response.
const METADATA_CONTENT_TYPE: HeaderName = HeaderName::from_static("grpc-metadata-content-type");

/// Converts a gRPC response to JSON. As in grpc-gateway, the headers wait for the first message.
pub(crate) async fn convert(
    owner: &Owner,
    descriptor: MessageDescriptor,
    method_type: MethodType,
    response: Response<Body>,
) -> Response<Body> {
    let is_stream = method_type != MethodType::Unary;
    let mut json = JsonBody {
        owner: owner.clone(),
        descriptor,
        is_stream,
        status: Status::from_header_map(response.headers()),
        source: response.into_body(),
        input: BytesMut::new(),
        encoder: None,
        line: Vec::new(),
        line_memory: Reservation::new(owner),
        first: None,
        sent: None,
        is_finished: false,
    };

    let body = match std::future::poll_fn(|cx| json.poll_chunk(cx)).await {
        // grpc-gateway does not forward response metadata for a failed call.
        Err(err) if is_stream => return stream_error_response(&err),
        Err(err) => return error_response(&err),
        Ok(None) => return Response::new(Body::Empty),
        Ok(Some(whole)) if !is_stream && json.encoder.is_none() => Body::Text(whole.into()),
        Ok(first) => Body::Stream(Box::new(JsonBody { first, ..json })),
    };

    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, JSON);
    headers.insert(METADATA_CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if is_stream {
        // Otherwise nginx holds back watch events until its buffer is full.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
    response
}

/// The JSON of a gRPC response. In a stream, each message is a line of the form `{"result":{...}}`.
struct JsonBody {
    owner: Owner,
    descriptor: MessageDescriptor,
    is_stream: bool,
    source: Body,
    /// The final status of `source`, once it has arrived.
    status: Option<Status>,
    /// The bytes from `source` that have not been converted.
    input: BytesMut,
    /// Set while a message is partly converted.
    encoder: Option<JsonEncoder>,
    /// The converted part of a stream's current message.
    line: Vec<u8>,
    line_memory: Reservation,
    /// The chunk for which the headers have waited.
    first: Option<Vec<u8>>,
    /// Completes when the connection has written the previous chunk of the current message.
    sent: Option<oneshot::Receiver<()>>,
    is_finished: bool,
}

impl JsonBody {
    /// Polls for the next chunk of JSON, or `None` at the end of a successful call.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Vec<u8>>, Status>> {
        loop {
            let chunk = self.convert_input().map_err(Status::internal)?;
            if !chunk.is_empty() {
                return self.poll_whole(cx, chunk);
            }

            if let Some(status) = self.status.take() {
                let is_complete = status.code() == Code::Ok && self.encoder.is_none();
                return Poll::Ready(if is_complete { Ok(None) } else { Err(status) });
            }

            let Some(Ok(frame)) = ready!(Pin::new(&mut self.source).poll_frame(cx)) else {
                return Poll::Ready(Err(Status::internal("gRPC response ended without a status")));
            };
            match frame.into_data() {
                Ok(data) => self.input.extend_from_slice(&data),
                Err(frame) => self.status = frame.trailers_ref().and_then(Status::from_header_map),
            }
        }
    }

    /// Returns a converted `part`, or in a stream the whole line once `part` has completed it.
    fn poll_whole(
        &mut self,
        cx: &mut Context<'_>,
        part: Vec<u8>,
    ) -> Poll<Result<Option<Vec<u8>>, Status>> {
        let is_complete = self.encoder.is_none();
        if !self.is_stream || (is_complete && self.line.is_empty()) {
            return Poll::Ready(Ok(Some(part)));
        }

        // If the line does not fit in memory, send it in pieces, which most clients can read.
        let bytes = self.line.len() + part.len();
        if !is_complete && self.line_memory.hold(Purpose::Transit, bytes).is_err() {
            let _released = self.line_memory.take();
            let piece =
                if self.line.is_empty() { part } else { std::mem::replace(&mut self.line, part) };
            return Poll::Ready(Ok(Some(piece)));
        }

        self.line.extend_from_slice(&part);
        if is_complete {
            let _released = self.line_memory.take();
            return Poll::Ready(Ok(Some(std::mem::take(&mut self.line))));
        }

        // Converting a part takes about a millisecond, so let other connections run.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Converts what has arrived of the current or the next message.
    fn convert_input(&mut self) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        if self.encoder.is_none() && self.input.len() >= PREFIX_LEN {
            let _is_compressed = self.input.get_u8();
            let len = self.input.get_u32() as usize;

            if self.is_stream {
                out.extend_from_slice(b"{\"result\":");
            }
            self.encoder = Some(JsonEncoder::new(self.descriptor.clone(), len, &mut out));
        }
        let Some(encoder) = &mut self.encoder else { return Ok(out) };

        let converted = encoder.convert(&self.input, &mut out)?;
        self.input.advance(converted);
        if converted > self.input.len() {
            // Free the buffer, which has the size of the largest value so far.
            self.input = BytesMut::from(&self.input[..]);
        }

        if encoder.is_done() {
            self.encoder = None;
            if self.is_stream {
                out.extend_from_slice(b"}\n");
            }
        }
        Ok(if self.is_stream { escape_html(out) } else { out })
    }

    /// Closes the connection, so that the client cannot take a part of a message for all of it.
    fn abort<T>(&self) -> Poll<T> {
        self.owner.close();
        Poll::Pending
    }
}

impl StreamingBody for JsonBody {
    fn poll_headers(&mut self, _: &mut Context<'_>) -> Poll<Option<HeaderMap>> {
        Poll::Ready(None)
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        if let Some(sent) = &mut self.sent {
            let _ = ready!(Pin::new(sent).poll(cx));
            self.sent = None;

            // Converting a chunk takes about a millisecond, so let other connections run.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let next = match self.first.take() {
            Some(first) => Ok(Some(first)),
            None => ready!(self.poll_chunk(cx)),
        };
        let is_last = !matches!(next, Ok(Some(_)));
        let chunk = match next {
            Ok(chunk) => chunk,
            Err(_) if self.encoder.is_some() && !self.is_stream => return self.abort(),
            Err(err) => Some(error_line(&err).into()),
        };
        self.is_finished = is_last;
        let Some(chunk) = chunk else { return Poll::Ready(None) };

        let Ok(mut chunk) = Reservation::new(&self.owner).cover(chunk.into()) else {
            return self.abort();
        };
        if self.encoder.is_some() {
            let (dropped, sent) = oneshot::channel();
            chunk = guarded(chunk, dropped);
            self.sent = Some(sent);
        }
        Poll::Ready(Some(Frame::data(chunk)))
    }

    fn is_finished(&self) -> bool {
        self.is_finished
    }
}
