//! Reads length-prefixed gRPC messages from a request body. The order of checks and the error
//! messages match grpc-go.
//!
//! ```text
//! | compressed flag: 1 byte | length: 4 bytes, big endian | message |    may span DATA frames
//! ```
//!
//! A message within a single frame is returned as a slice of that frame. Otherwise, frames are
//! copied into a buffer, which holds at most one message plus one frame. A message counts against
//! the [memory limit](crate::memory) until the next one is requested or the call ends.

use crate::accounting::memory::{Purpose, Reservation};
use crate::accounting::owner::Owner;
use crate::messages::request_body::RequestBody;
use api::wire::DecodeError;
use bytes::Bytes;
use http::HeaderValue;
use http_body::Body;
use metrics::RequestMeter;
use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tonic::Status;

/// Size in bytes of a gRPC message prefix: the compressed flag and the length.
pub const PREFIX_LEN: usize = 5;
/// HTTP/2 flow-control window of a stream, in bytes.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;
/// Size in bytes of a small request buffer: one HTTP/2 frame plus the start of a request from the
/// previous frame.
const SMALL_BUFFER_BYTES: usize = 32 << 10;

/// An error while reading the next request message.
#[derive(Debug)]
pub(crate) enum ReadError {
    /// The body ended in the middle of a message. The status code for this depends on the kind of
    /// call.
    Truncated,
    Rejected(Status),
}

/// Reads the gRPC messages of a request body.
pub(crate) struct MessageReader<B = RequestBody> {
    body: B,
    buffer: ReadBuffer,
    reservation: Reservation,
    /// Maximum size of a message in bytes, both before and after decompression.
    limit: u32,
    /// Whether the request's `grpc-encoding` is gzip.
    gzip: bool,
    /// Records received messages in the metrics.
    meter: Option<RequestMeter>,
}

/// Returns `bytes` of a request plus its copies in the log entry, the WAL and the backend. The
/// write path has its own memory for those of requests up to the default size.
pub(crate) fn with_copies(bytes: usize) -> usize {
    bytes + 3 * bytes.saturating_sub(4 << 20)
}

/// Received bytes that have not been returned as a message yet.
enum ReadBuffer {
    /// The remainder of a single frame, which may be empty.
    Frame(Bytes),
    Joined(Vec<u8>),
}

impl<B> MessageReader<B> {
    pub fn new(body: B, owner: &Owner, limit: usize, gzip: bool) -> MessageReader<B> {
        MessageReader {
            body,
            buffer: ReadBuffer::Frame(Bytes::new()),
            reservation: Reservation::new(owner),
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            gzip,
            meter: None,
        }
    }

    /// Sets the meter that counts received messages.
    pub fn with_meter(self, meter: Option<RequestMeter>) -> MessageReader<B> {
        MessageReader { meter, ..self }
    }

    /// Charges `bytes` to the memory limit for the last message, in place of its encoded
    /// size, until the next message is requested.
    ///
    /// # Errors
    /// As [`Reservation::hold`].
    pub fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        self.reservation.hold(Purpose::State, bytes + self.buffer.bytes().len())
    }

    /// Transfers the memory budget reservation for the last message to the caller.
    pub fn take_reservation(&mut self) -> Reservation {
        self.reservation.take()
    }

    /// Returns the connection that the messages arrive on.
    pub fn owner(&self) -> &Owner {
        self.reservation.owner()
    }
}

impl<B> MessageReader<B>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    /// Polls for the next decompressed message, or `None` at the end of the body. No message
    /// follows an error.
    pub fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>> {
        self.poll_message_retaining(0, cx)
    }

    /// Like `poll_message`, but also charges the budget for `retained` bytes of earlier messages
    /// that the caller still holds.
    pub fn poll_message_retaining(
        &mut self,
        retained: usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, ReadError>> {
        loop {
            let message = self.split().map_err(ReadError::Rejected)?;
            let message_len = message.as_ref().map_or(0, Bytes::len);
            let held = retained + message_len + self.buffer.bytes().len();
            let purpose = if message.is_some() { Purpose::State } else { Purpose::Transit };
            self.reservation.hold(purpose, with_copies(held)).map_err(ReadError::Rejected)?;

            if let Some(message) = message {
                self.owner().set_busy();
                if let Some(meter) = self.meter {
                    meter.received(message.len());
                }
                return Poll::Ready(Ok(Some(message)));
            }

            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                return Poll::Pending;
            };
            let data = match frame {
                Some(Ok(frame)) => frame.into_data().ok(),
                Some(Err(e)) => return Poll::Ready(Err(ReadError::Rejected(body_error(e.into())))),
                None => None,
            };

            match data {
                Some(data) => self.buffer.add(data),
                // As in grpc-go, an incomplete prefix counts as a clean end of the stream.
                None if self.buffer.bytes().len() < PREFIX_LEN => return Poll::Ready(Ok(None)),
                None => return Poll::Ready(Err(ReadError::Truncated)),
            }
        }
    }

    /// Discards what the client sends after its only request, so that it does not pile up in h2.
    /// Completes when the client has ended its side of the stream.
    pub fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.body.is_end_stream() {
            let Some(Ok(_)) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else { break };
        }
        Poll::Ready(())
    }

    /// Charges the stream's unread input to the memory budget while the caller cannot take more
    /// messages. Completes only if the stream must fail.
    ///
    /// h2 buffers up to a window of input for a stream that is not read, and does not report how
    /// much. A stream that is more than [`SMALL_BUFFER_BYTES`] bytes behind is therefore charged
    /// for the whole window.
    pub async fn stalled(&mut self) -> Status {
        std::future::poll_fn(|cx| {
            while self.buffer.bytes().len() <= SMALL_BUFFER_BYTES {
                match Pin::new(&mut self.body).poll_frame(cx) {
                    Poll::Ready(Some(Ok(frame))) => {
                        self.buffer.add(frame.into_data().unwrap_or_default())
                    }
                    Poll::Ready(Some(Err(e))) => return Poll::Ready(body_error(e.into())),
                    Poll::Ready(None) | Poll::Pending => break,
                }
            }

            let is_behind = self.buffer.bytes().len() > SMALL_BUFFER_BYTES;
            let unread = if is_behind { STREAM_WINDOW as usize } else { 0 };
            match self.reservation.hold(Purpose::Transit, unread + self.buffer.bytes().len()) {
                Ok(()) => Poll::Pending,
                Err(err) => Poll::Ready(err),
            }
        })
        .await
    }

    pub async fn message(&mut self) -> Result<Option<Bytes>, ReadError> {
        std::future::poll_fn(|cx| self.poll_message(cx)).await
    }

    /// Removes and returns the first buffered message, if it is complete.
    fn split(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((&[flag, ref length @ ..], rest)) =
            self.buffer.bytes().split_first_chunk::<PREFIX_LEN>()
        else {
            return Ok(None);
        };

        let length = u32::from_be_bytes(*length) as usize;
        if length > self.limit as usize {
            metrics::Limit::RequestSize.report();
            let text =
                format!("grpc: received message larger than max ({length} vs. {})", self.limit);
            return Err(Status::resource_exhausted(text));
        }

        match flag {
            0 => {}
            1 if self.gzip => {}
            1 => {
                let text = "grpc: compressed flag set with identity or empty encoding";
                return Err(Status::internal(text));
            }
            flag => {
                let text = format!("grpc: received unexpected payload format {flag}");
                return Err(Status::internal(text));
            }
        }

        if rest.len() < length {
            return Ok(None);
        }

        let message = self.buffer.take(PREFIX_LEN + length).slice(PREFIX_LEN..);
        if flag == 0 {
            Ok(Some(message))
        } else {
            crate::messages::gzip::inflate(&message, self.limit as usize).map(Some)
        }
    }
}

/// Converts an error of a request body. As in grpc-go, a call is canceled when its stream is reset
/// or its connection ends.
fn body_error(error: Box<dyn Error + Send + Sync>) -> Status {
    if error.is::<hyper::Error>() {
        Status::cancelled("context canceled")
    } else {
        Status::from_error(error)
    }
}

/// Returns grpc-go's status for a stream request that cannot be read.
pub(crate) fn read_error_status(err: ReadError) -> Status {
    match err {
        ReadError::Truncated => Status::internal("unexpected EOF"),
        ReadError::Rejected(err) => err,
    }
}

/// Returns grpc-go's status for a stream request that cannot be decoded.
pub(crate) fn malformed(e: &DecodeError) -> Status {
    Status::internal(format!("grpc: failed to unmarshal the received message: {e}"))
}

/// Rejects a `grpc-encoding` that the server cannot decompress.
pub(crate) fn check_encoding(encoding: Option<&HeaderValue>) -> Result<(), Status> {
    let Some(encoding) = encoding else { return Ok(()) };
    if matches!(encoding.as_bytes(), b"gzip" | b"identity" | b"") {
        return Ok(());
    }

    let encoding = String::from_utf8_lossy(encoding.as_bytes());
    let text = format!("grpc: Decompressor is not installed for grpc-encoding \"{encoding}\"");
    Err(Status::unimplemented(text))
}

impl ReadBuffer {
    fn bytes(&self) -> &[u8] {
        match self {
            ReadBuffer::Frame(bytes) => bytes,
            ReadBuffer::Joined(bytes) => bytes,
        }
    }

    fn add(&mut self, data: Bytes) {
        match self {
            ReadBuffer::Frame(bytes) if bytes.is_empty() => *bytes = data,
            ReadBuffer::Frame(bytes) => {
                *self = ReadBuffer::Joined([&bytes[..], &data[..]].concat())
            }
            ReadBuffer::Joined(bytes) => bytes.extend_from_slice(&data),
        }
    }

    /// Removes and returns the first `n` bytes. The buffer must hold at least `n` bytes.
    fn take(&mut self, n: usize) -> Bytes {
        let mut first = match self {
            ReadBuffer::Frame(bytes) => std::mem::take(bytes),
            ReadBuffer::Joined(bytes) => Bytes::from(std::mem::take(bytes)),
        };
        let rest = first.split_off(n);

        // Copy a small remainder. It would otherwise keep a large buffer alive that the budget no
        // longer counts.
        let should_copy = n > SMALL_BUFFER_BYTES && rest.len() < n;
        *self = ReadBuffer::Frame(if should_copy { Bytes::copy_from_slice(&rest) } else { rest });
        first
    }
}

#[cfg(test)]
mod tests;
