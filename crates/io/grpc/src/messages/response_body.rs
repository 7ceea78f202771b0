//! Encodes gRPC responses: one or more length-prefixed messages, followed by trailers with the
//! call's status. A rejected call gets a trailers-only response.

use crate::accounting::call_memory::OpenCall;
use crate::accounting::memory::{Purpose, Reservation, guarded};
use crate::member_api::ChunkStream;
use crate::messages::cancellation::Cancellation;
use crate::messages::reader::PREFIX_LEN;
use crate::observation::call_metrics::CallMetrics;
use bytes::{BufMut as _, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use prost::Message;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Code, Status};

/// Target size in bytes of a batch of stream messages. Messages that are ready at the same time are
/// sent together.
pub(crate) const BATCH_BYTES: usize = 32 << 10;

/// Maximum number of bytes passed to a connection at once. The thread serves its other calls
/// between two chunks.
pub(crate) const CHUNK_SIZE: usize = 64 << 10;
/// Maximum message size in bytes that grpc-go clients and servers accept.
const MESSAGE_MAX: usize = i32::MAX as usize;

const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Builds the HTTP response for a call that has not failed so far. The final status follows in the
/// trailers of `body`.
pub(crate) fn ok_response(content_type: HeaderValue, gzip: bool, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let mut headers = HeaderMap::with_capacity(2);
    headers.insert(CONTENT_TYPE, content_type);
    if gzip {
        headers.insert(GRPC_ENCODING, HeaderValue::from_static("gzip"));
    }

    *response.headers_mut() = headers;
    response
}

/// Builds a trailers-only response for a call that failed before producing a message.
pub(crate) fn error_response(
    code: StatusCode,
    content_type: HeaderValue,
    status: &Status,
) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = code;

    let mut headers = HeaderMap::with_capacity(3);
    headers.insert(CONTENT_TYPE, content_type);
    add_status_headers(status, &mut headers);

    *response.headers_mut() = headers;
    response
}

/// Converts `response` to a trailers-only response, as grpc-go does for a stream that ends before
/// its first message.
pub(crate) fn trailers_only(mut response: Response<Body>, trailers: HeaderMap) -> Response<Body> {
    response.headers_mut().remove(GRPC_ENCODING);
    response.headers_mut().extend(trailers);
    *response.body_mut() = Body::Empty;
    response
}

fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    add_status_headers(status, &mut trailers);
    trailers
}

fn add_status_headers(status: &Status, fields: &mut HeaderMap) {
    // This cannot fail: the status message is percent-encoded, and the status has no metadata.
    let result = status.add_header(fields);
    debug_assert!(result.is_ok(), "{status}");
}

fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}

/// Encodes `message` with its gRPC length prefix.
pub(crate) fn frame(message: &(impl Message + 'static), gzip: bool) -> Result<Bytes, Status> {
    let mut out = Vec::new();
    append(&mut out, message, gzip)?;
    Ok(out.into())
}

/// Appends `message` and its length prefix to `out`. On error, `out` is unchanged. As in grpc-go,
/// an empty message is never compressed.
pub(crate) fn append(
    out: &mut Vec<u8>,
    message: &(impl Message + 'static),
    gzip: bool,
) -> Result<(), Status> {
    let length = message.encoded_len();
    if gzip && length > 0 {
        let mut plain = Vec::with_capacity(length);
        api::wire::encode(message, &mut plain);
        return append_compressed(out, &plain);
    }

    let prefix = checked_len(length)?.to_be_bytes();
    if out.is_empty() {
        // Most buffers hold a single message, so do not over-allocate.
        out.reserve_exact(PREFIX_LEN + length);
    } else {
        out.reserve(PREFIX_LEN + length);
    }

    out.put_u8(0);
    out.put_slice(&prefix);
    api::wire::encode(message, out);
    Ok(())
}

/// Appends a length-prefixed message that consists of the already encoded `chunks`.
pub(crate) fn append_chunks(out: &mut Vec<u8>, chunks: &[&[u8]], gzip: bool) -> Result<(), Status> {
    let length: usize = chunks.iter().map(|chunk| chunk.len()).sum();
    if gzip && length > 0 {
        return append_compressed(out, &chunks.concat());
    }

    out.reserve(PREFIX_LEN + length);
    append_partial(out, chunks, 0)
}

/// Appends the length prefix and the first `chunks` of an uncompressed message. The caller sends
/// the remaining `rest` bytes.
pub(crate) fn append_partial(
    out: &mut Vec<u8>,
    chunks: &[&[u8]],
    rest: usize,
) -> Result<(), Status> {
    let chunks_len: usize = chunks.iter().map(|chunk| chunk.len()).sum();
    let length = checked_len(chunks_len + rest)?;

    out.put_u8(0);
    out.put_u32(length);
    for chunk in chunks {
        out.extend_from_slice(chunk);
    }
    Ok(())
}

fn append_compressed(out: &mut Vec<u8>, plain: &[u8]) -> Result<(), Status> {
    // The length in the prefix is filled in after compression.
    let begin = out.len();
    out.extend_from_slice(&[1, 0, 0, 0, 0]);

    let compressed = crate::messages::gzip::deflate(plain, out)
        .map_err(|e| Status::internal(format!("grpc: error while compressing: {e}")))
        .and_then(|()| checked_len(out.len() - begin - PREFIX_LEN));

    match compressed {
        Ok(length) => out[begin + 1..begin + PREFIX_LEN].copy_from_slice(&length.to_be_bytes()),
        Err(_) => out.truncate(begin),
    }
    compressed.map(drop)
}

fn checked_len(length: usize) -> Result<u32, Status> {
    if length > MESSAGE_MAX {
        let text =
            format!("grpc: trying to send message larger than max ({length} vs. {MESSAGE_MAX})");
        return Err(Status::resource_exhausted(text));
    }
    // The cast is lossless because `MESSAGE_MAX` fits in 32 bits.
    Ok(length as u32)
}

/// The body of a gRPC or plain HTTP response.
pub enum Body {
    Empty,
    /// A plain HTTP body, which has no trailers.
    Text(Bytes),
    /// A single length-prefixed message, or `None` once it is sent and only the trailers remain.
    /// `Body::split_large` converts a large one to `Chunked`.
    Message(Option<Bytes>),
    /// A single large length-prefixed message, sent as one body frame per chunk.
    Chunked(Box<ChunkedMessage>),
    Stream(Box<dyn StreamingBody>),
}

/// A large message that is being sent in chunks.
pub struct ChunkedMessage {
    /// The unsent bytes of the current part, and the parts that follow it.
    part: Bytes,
    rest: ChunkStream<Bytes>,
    /// Total size of all parts in bytes.
    bytes: usize,
    /// Maximum size of the parts that are in memory at the same time.
    memory_bytes: usize,
    reservation: Option<Arc<Mutex<Reservation>>>,
}

impl ChunkedMessage {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, api::Error>>> {
        while self.part.is_empty() {
            let next = self.rest.as_mut().poll_next(cx);

            // A client is not stalled while it waits for the next part to be read.
            if let Some(reservation) = &self.reservation {
                let purpose = if next.is_ready() { Purpose::Transit } else { Purpose::Work };
                reservation.lock().set_purpose(purpose);
            }

            match ready!(next) {
                Some(Ok(part)) => self.part = part,
                end => return Poll::Ready(end),
            }
        }

        let chunk = self.part.split_to(self.part.len().min(CHUNK_SIZE));
        Poll::Ready(Some(Ok(guarded(chunk, self.reservation.clone()))))
    }
}

/// The body of a streaming response.
pub trait StreamingBody: Send {
    /// Completes when the response headers can be sent. Returns the trailers if the stream ended
    /// without a message.
    ///
    /// As in grpc-go, the headers wait for the first message or the end of the stream. If no
    /// response is pending, however, they are sent immediately.
    fn poll_headers(&mut self, cx: &mut Context<'_>) -> Poll<Option<HeaderMap>>;

    /// Polls for the next frame. Returns `None` at the end of the body.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>>;

    /// Returns whether the last frame has been returned.
    fn is_finished(&self) -> bool;
}

impl Body {
    /// Creates a body that sends `message`, followed by trailers with status OK.
    pub(crate) fn encode(message: &(impl Message + 'static), gzip: bool) -> Result<Body, Status> {
        frame(message, gzip).map(Body::message)
    }

    /// Creates a body that sends an already length-prefixed message, followed by trailers with
    /// status OK.
    pub(crate) fn message(framed: Bytes) -> Body {
        Body::Message(Some(framed))
    }

    fn chunked(part: Bytes, rest: ChunkStream<Bytes>, bytes: usize, memory_bytes: usize) -> Body {
        Body::Chunked(Box::new(ChunkedMessage {
            part,
            rest,
            bytes,
            memory_bytes,
            reservation: None,
        }))
    }

    /// Converts a message of more than `CHUNK_SIZE` bytes to a body that is sent in several frames.
    pub(crate) fn split_large(&mut self) {
        if let Body::Message(Some(framed)) = self
            && framed.len() > CHUNK_SIZE
        {
            let bytes = framed.len();
            let framed = std::mem::take(framed);
            *self = Body::chunked(framed, Box::pin(tokio_stream::empty()), bytes, bytes);
        }
    }

    /// Makes `reservation` cover the response until the connection has written or dropped all of
    /// it. A stream covers each of its messages itself.
    pub(crate) fn covered(self, mut reservation: Reservation) -> Result<Body, Status> {
        Ok(match self {
            Body::Text(text) => Body::Text(reservation.cover(text)?),
            Body::Message(Some(framed)) => Body::message(reservation.cover(framed)?),
            Body::Chunked(mut chunked) => {
                reservation.hold_response(chunked.memory_bytes)?;
                chunked.reservation = Some(Arc::new(Mutex::new(reservation)));
                Body::Chunked(chunked)
            }
            Body::Empty | Body::Message(None) | Body::Stream(_) => self,
        })
    }

    /// Returns the size in bytes of a unary response message without its prefix, or 0 for other
    /// bodies.
    pub(crate) fn message_bytes(&self) -> u64 {
        let framed = match self {
            Body::Message(Some(framed)) => framed.len(),
            Body::Chunked(chunked) => chunked.bytes,
            Body::Empty | Body::Text(_) | Body::Message(None) | Body::Stream(_) => 0,
        };
        framed.saturating_sub(PREFIX_LEN) as u64
    }

    /// Creates a body that sends an encoded message, followed by trailers with status OK. `rest` is
    /// the length and the parts of what follows `first`, and must be `None` with `gzip`.
    pub(crate) fn from_encoded(
        first: Bytes,
        rest: Option<(usize, ChunkStream<Bytes>)>,
        gzip: bool,
    ) -> Result<Body, Status> {
        let mut prefix = Vec::new();
        if gzip {
            assert!(rest.is_none(), "a message must be complete before it is compressed");
            append_compressed(&mut prefix, &first)?;
            return Ok(Body::message(prefix.into()));
        }

        let (rest_bytes, rest) = rest.unwrap_or_else(|| (0, Box::pin(tokio_stream::empty())));
        let bytes = first.len() + rest_bytes;
        append_partial(&mut prefix, &[], bytes)?;

        // One part is being sent while the next is read.
        let memory_bytes = bytes.min(2 * first.len());

        let parts = Box::pin(tokio_stream::once(Ok(first)).chain(rest));
        Ok(Body::chunked(prefix.into(), parts, PREFIX_LEN + bytes, memory_bytes))
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let this = self.get_mut();
        let frame = match this {
            Body::Stream(stream) => return stream.poll_frame(cx).map(|frame| frame.map(Ok)),
            Body::Empty => return Poll::Ready(None),
            Body::Text(text) => Frame::data(std::mem::take(text)),
            Body::Message(message) => match message.take() {
                Some(last) => return Poll::Ready(Some(Ok(Frame::data(last)))),
                None => Frame::trailers(ok_trailers()),
            },
            Body::Chunked(chunked) => match ready!(chunked.poll_next(cx)) {
                Some(Err(e)) => Frame::trailers(trailers(&crate::status::status(&e))),
                Some(Ok(chunk)) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
                None => Frame::trailers(ok_trailers()),
            },
        };

        // This is the last frame of the body.
        *this = Body::Empty;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Empty => true,
            Body::Text(_) | Body::Message(_) | Body::Chunked(..) => false,
            Body::Stream(stream) => stream.is_finished(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Empty => SizeHint::with_exact(0),
            Body::Text(text) => SizeHint::with_exact(text.len() as u64),
            Body::Message(_) | Body::Chunked(..) | Body::Stream(_) => SizeHint::default(),
        }
    }
}

/// Per-call settings and state that a streaming response takes over.
pub(crate) struct StreamOptions {
    pub gzip: bool,
    /// The conditions that terminate the stream early, such as its deadline.
    pub cancellation: Cancellation,
    pub call_metrics: Option<CallMetrics>,
    /// The memory of the request, and any that the member has reserved for the next message.
    pub open: OpenCall,
}

/// A response body that encodes a stream of messages until the stream ends or is canceled.
pub(crate) struct StreamEncoder<S, T> {
    phase: Phase<S>,
    append: Append<T>,
    /// Encoded messages that have not been sent yet, such as those collected while waiting to send
    /// the headers.
    data: Vec<u8>,
    /// The tail of the last message in `data`, if it was too large to copy.
    large_tail: Bytes,
    /// Size in bytes of the previous batch. Used to preallocate the next batch when its first
    /// message arrives.
    last_batch_len: usize,
    /// The bytes currently being passed to the connection.
    sending: Bytes,
    /// Returns whether the stream has a request in flight whose response is expected soon.
    response_pending: fn(&S) -> bool,
    has_responded: bool,
    options: StreamOptions,
}

/// Appends a length-prefixed message to the buffer, compressed with gzip if the flag is set.
/// Returns the tail of the message that was not copied and must be sent after the buffer.
type Append<T> = fn(&T, &mut Vec<u8>, bool) -> Result<Bytes, Status>;

enum Phase<S> {
    Streaming(S),
    /// The stream has ended with this status, but the trailers are not sent yet.
    Ended(Status),
    Finished,
}

impl<S, T> StreamEncoder<S, T>
where
    S: Stream<Item = Result<T, Status>> + Unpin + Send + 'static,
    T: Message + 'static,
{
    pub fn body(messages: S, options: StreamOptions) -> Body {
        StreamEncoder::with_pending_check(messages, |_| false, options)
    }

    /// Creates a streaming body that calls `response_pending` to check whether a response is
    /// expected soon.
    pub fn with_pending_check(
        messages: S,
        response_pending: fn(&S) -> bool,
        options: StreamOptions,
    ) -> Body {
        StreamEncoder::with_encoder(
            messages,
            |message, out, gzip| append(out, message, gzip).map(|()| Bytes::new()),
            response_pending,
            options,
        )
    }
}

impl<S, T> StreamEncoder<S, T>
where
    S: Stream<Item = Result<T, Status>> + Unpin + Send + 'static,
    T: 'static,
{
    /// Creates a streaming body whose messages are encoded by the custom function `append`.
    pub fn with_encoder(
        messages: S,
        append: Append<T>,
        response_pending: fn(&S) -> bool,
        options: StreamOptions,
    ) -> Body {
        Body::Stream(Box::new(StreamEncoder {
            phase: Phase::Streaming(messages),
            append,
            data: Vec::new(),
            large_tail: Bytes::new(),
            last_batch_len: 0,
            sending: Bytes::new(),
            response_pending,
            has_responded: false,
            options,
        }))
    }

    /// Encodes the messages that are ready, or detects the end of the stream. Returns `NotReady` if
    /// there is neither.
    fn advance(&mut self, cx: &mut Context<'_>) -> Result<(), NotReady> {
        let Phase::Streaming(messages) = &mut self.phase else { return Ok(()) };

        let buffers = (&mut self.data, &mut self.large_tail, self.last_batch_len);
        if let Poll::Ready(status) =
            fill_batch(messages, self.append, buffers, self.options.gzip, cx)
        {
            self.phase = Phase::Ended(status);
            return Ok(());
        }

        if !self.data.is_empty() {
            self.has_responded = true;
            return Ok(());
        }

        let response_pending = (self.response_pending)(messages);
        match self.options.cancellation.poll_stream(response_pending || !self.has_responded, cx) {
            Poll::Ready(status) => self.phase = Phase::Ended(status),
            Poll::Pending => return Err(NotReady { response_pending }),
        }
        Ok(())
    }

    /// Returns the trailers if the stream has ended, and records its status in the metrics.
    fn trailers(&mut self) -> Option<HeaderMap> {
        if let (Phase::Ended(status), Some(call_metrics)) =
            (&self.phase, &mut self.options.call_metrics)
        {
            call_metrics.end(status.code(), status.message());
        }

        match std::mem::replace(&mut self.phase, Phase::Finished) {
            Phase::Ended(status) if status.code() == Code::Ok => Some(ok_trailers()),
            Phase::Ended(status) => Some(trailers(&status)),
            Phase::Streaming(_) | Phase::Finished => None,
        }
    }
}

/// Indicates that a stream has no message ready, and whether a response is expected soon.
struct NotReady {
    response_pending: bool,
}

impl<S, T> StreamingBody for StreamEncoder<S, T>
where
    S: Stream<Item = Result<T, Status>> + Unpin + Send + 'static,
    T: 'static,
{
    fn poll_headers(&mut self, cx: &mut Context<'_>) -> Poll<Option<HeaderMap>> {
        match self.advance(cx) {
            Err(NotReady { response_pending: true }) => Poll::Pending,
            Ok(()) if self.data.is_empty() => Poll::Ready(self.trailers()),
            Ok(()) | Err(NotReady { response_pending: false }) => Poll::Ready(None),
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        // The tail of a large message must be sent before any further message is encoded.
        if self.sending.is_empty() && self.data.is_empty() && !self.large_tail.is_empty() {
            self.sending = std::mem::take(&mut self.large_tail);
        }

        // Encode the next batch of messages.
        let has_nothing_to_send = self.sending.is_empty() && self.data.is_empty();
        if has_nothing_to_send && self.advance(cx).is_err() {
            return Poll::Pending;
        }

        // Count a new batch in the metrics and against the memory budget, and start sending it.
        if !self.data.is_empty() {
            if let Some(call_metrics) = &mut self.options.call_metrics {
                let (messages, bytes) = count_messages(&self.data);
                call_metrics.sent(messages, bytes);
            }

            // A full batch exceeds `BATCH_BYTES` by a part of its last message.
            self.last_batch_len = self.data.len().min(2 * BATCH_BYTES);
            let batch = std::mem::take(&mut self.data);
            match self.options.open.memory.lock().take().cover(batch.into()) {
                Ok(data) => self.sending = data,
                Err(status) => {
                    self.phase = Phase::Ended(status);
                    self.large_tail = Bytes::new();
                }
            }
        }

        // Send the next chunk, or the trailers once all data has been sent.
        if self.sending.is_empty() {
            return Poll::Ready(self.trailers().map(Frame::trailers));
        }
        let chunk = self.sending.split_to(self.sending.len().min(CHUNK_SIZE));
        Poll::Ready(Some(Frame::data(chunk)))
    }

    fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished)
    }
}

/// Returns the number of length-prefixed messages in `framed`, and their total size in bytes
/// without prefixes.
fn count_messages(mut framed: &[u8]) -> (u64, u64) {
    let mut messages = 0;
    let mut bytes = 0;
    while let Some(([_, length @ ..], rest)) = framed.split_first_chunk::<PREFIX_LEN>() {
        let length = u32::from_be_bytes(*length) as usize;
        messages += 1;
        bytes += length as u64;
        framed = rest.get(length..).unwrap_or_default();
    }

    (messages, bytes)
}

/// Appends ready messages to `data` until it reaches [`BATCH_BYTES`]. Completes with the final
/// status when the stream ends.
fn fill_batch<S, T>(
    messages: &mut S,
    append: Append<T>,
    (data, large_tail, last_batch_len): (&mut Vec<u8>, &mut Bytes, usize),
    gzip: bool,
    cx: &mut Context<'_>,
) -> Poll<Status>
where
    S: Stream<Item = Result<T, Status>> + Unpin,
{
    while data.len() < BATCH_BYTES && large_tail.is_empty() {
        match ready!(Pin::new(&mut *messages).poll_next(cx)) {
            Some(Ok(message)) => {
                data.reserve(last_batch_len.saturating_sub(data.len()));
                match append(&message, data, gzip) {
                    Ok(tail) => *large_tail = tail,
                    Err(status) => return Poll::Ready(status),
                }

                // Compress one message per batch, because the output size does not bound the CPU
                // time spent.
                if gzip {
                    return Poll::Pending;
                }
            }
            Some(Err(status)) => return Poll::Ready(status),
            None => return Poll::Ready(Status::ok("")),
        }
    }

    Poll::Pending
}

#[cfg(test)]
mod tests;
