//! Encodes the proxy's gRPC responses.
//!
//! tonic's encoder is not used, because it copies every message for every stream, and keeps a
//! buffer as large as the largest message for as long as the stream is open.

use super::memory::MESSAGE_OVERHEAD;
use api::wire::{self, Message};
use bytes::Bytes;
use grpc::Account;
use grpc::handler::PREFIX_LEN;
use grpc::memory::{Reservation, guarded};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio_stream::Stream;
use tonic::Status;
use tonic::body::Body;

/// Size in bytes at which a stream stops adding messages to a frame. It is HTTP/2's default maximum
/// frame size.
const BATCH_BYTES: usize = 16 << 10;
/// Size in bytes up to which encoded fields are copied, because that is cheaper than another frame.
const COPY_MAX: usize = 4 << 10;

/// A message of a response.
#[derive(Debug)]
pub struct Outgoing<R> {
    pub message: R,
    /// Further fields of the message, which are already encoded. A stream expects them to be
    /// counted.
    pub encoded_fields: Bytes,
}

impl<R> From<R> for Outgoing<R> {
    fn from(message: R) -> Outgoing<R> {
        Outgoing { message, encoded_fields: Bytes::new() }
    }
}

impl Outgoing<()> {
    /// Wraps a message that is already encoded.
    pub fn encoded(encoded_fields: Bytes) -> Outgoing<()> {
        Outgoing { message: (), encoded_fields }
    }
}

impl<R: Message> Outgoing<R> {
    /// Returns the size of the uncompressed message, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.message.encoded_len() + self.encoded_fields.len()
    }

    /// Appends the message and its gRPC prefix to `out`. Returns `encoded_fields` if it was too
    /// large to copy. The caller must send it directly after `out`.
    fn append_to(self, out: &mut Vec<u8>, is_gzip: bool) -> Option<Bytes> {
        let length = self.encoded_len();
        if is_gzip {
            let mut plain = Vec::with_capacity(length);
            wire::encode(&self.message, &mut plain);
            plain.extend_from_slice(&self.encoded_fields);

            let mut compressed = Vec::new();
            grpc::deflate(&plain, &mut compressed).expect("writing to a Vec cannot fail");
            out.extend_from_slice(&prefix(true, compressed.len()));
            out.extend_from_slice(&compressed);
            return None;
        }

        out.reserve(PREFIX_LEN + length - self.encoded_fields.len());
        out.extend_from_slice(&prefix(false, length));
        wire::encode(&self.message, out);

        if self.encoded_fields.len() > COPY_MAX {
            return Some(self.encoded_fields);
        }
        out.extend_from_slice(&self.encoded_fields);
        None
    }
}

/// Returns the gRPC prefix of a message of `length` bytes.
pub fn prefix(is_compressed: bool, length: usize) -> [u8; PREFIX_LEN] {
    let mut prefix = [u8::from(is_compressed); PREFIX_LEN];
    prefix[1..].copy_from_slice(&(length as u32).to_be_bytes());
    prefix
}

/// Returns a successful response with one message, which `memory` covers until it has been sent.
///
/// # Errors
/// As [`Reservation::cover`].
pub fn unary(
    message: Outgoing<impl Message>,
    memory: Reservation,
    is_gzip: bool,
) -> Result<Response<Body>, Status> {
    let mut head = Vec::new();
    let parts = match message.append_to(&mut head, is_gzip) {
        Some(fields) => [Some(head.into()), Some(memory.cover(fields)?)],
        None => [Some(memory.cover(head.into())?), None],
    };

    let data = parts.into_iter().flatten().map(|part| Ok(Frame::data(part)));
    let frames = data.chain([trailers(&Status::ok(""))]);
    Ok(with_frames(tokio_stream::iter(frames), is_gzip))
}

/// Returns a response that sends `messages` up to their end or their first error. Unsent frames are
/// charged to `account`, and the stream fails if that is refused.
pub fn streaming<R, S>(messages: S, account: Account, is_gzip: bool) -> Response<Body>
where
    R: Message,
    S: Stream<Item = Result<Outgoing<R>, Status>> + Send + Unpin + 'static,
{
    let frames = Frames { messages: Some(messages), ready: VecDeque::new(), account, is_gzip };
    with_frames(frames, is_gzip)
}

/// Returns the frame that ends a response with `status`.
fn trailers(status: &Status) -> FrameResult {
    let mut fields = HeaderMap::new();
    status.add_header(&mut fields)?;
    Ok(Frame::trailers(fields))
}

/// Returns a frame that is charged to `account` until it has been sent.
///
/// # Errors
/// As [`Account::charge`].
pub fn charged_frame(account: &Account, data: Vec<u8>) -> FrameResult {
    let charge = account.charge(data.capacity() + MESSAGE_OVERHEAD)?;
    Ok(Frame::data(guarded(data.into(), charge)))
}

/// An item of a response body.
pub type FrameResult = Result<Frame<Bytes>, Status>;

fn with_frames(
    frames: impl Stream<Item = FrameResult> + Send + 'static,
    is_gzip: bool,
) -> Response<Body> {
    let mut response = Response::new(Body::new(StreamBody::new(frames)));

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if is_gzip {
        headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
    }
    response
}

/// The frames of a streaming response.
struct Frames<S> {
    /// `None` once the trailers are in `ready`.
    messages: Option<S>,
    ready: VecDeque<FrameResult>,
    account: Account,
    is_gzip: bool,
}

impl<R: Message, S: Stream<Item = Result<Outgoing<R>, Status>> + Unpin> Frames<S> {
    /// Encodes one batch of the available messages into `ready`.
    fn encode_batch(&mut self, cx: &mut Context<'_>) {
        let Some(messages) = &mut self.messages else { return };

        let mut batch = Vec::new();
        let mut encoded_fields = None;
        let mut final_status = None;
        while batch.len() < BATCH_BYTES && encoded_fields.is_none() && final_status.is_none() {
            let Poll::Ready(next) = Pin::new(&mut *messages).poll_next(cx) else { break };
            match next {
                Some(Ok(message)) => encoded_fields = message.append_to(&mut batch, self.is_gzip),
                Some(Err(status)) => final_status = Some(status),
                None => final_status = Some(Status::ok("")),
            }
        }

        if !batch.is_empty() {
            match charged_frame(&self.account, batch) {
                Ok(frame) => self.ready.push_back(Ok(frame)),
                Err(status) => return self.finish(&status),
            }
        }
        if let Some(fields) = encoded_fields {
            self.ready.push_back(Ok(Frame::data(fields)));
        }
        if let Some(status) = final_status {
            self.finish(&status);
        }
    }

    fn finish(&mut self, status: &Status) {
        self.ready.push_back(trailers(status));
        self.messages = None;
    }
}

impl<R: Message, S: Stream<Item = Result<Outgoing<R>, Status>> + Unpin> Stream for Frames<S> {
    type Item = FrameResult;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        if self.ready.is_empty() {
            self.encode_batch(cx);
        }

        match self.ready.pop_front() {
            None if self.messages.is_some() => Poll::Pending,
            frame => Poll::Ready(frame),
        }
    }
}
