//! Messages out of a request's body, in grpc-go's order of checks and with its words.
//!
//! ```text
//! | flag 1: 0 plain, 1 compressed | length 4, big endian | message … |      however DATA frames cut it
//! ```
//!
//! A message that lies in one frame is a slice of it; else the frames are gathered into one buffer, of no more than
//! the largest message and a frame. A message counts against the [budget](crate::budget) until the next is asked for, or
//! its call ends.

use crate::budget::{Claim, Owner, SMALL};
use crate::gateway::Requests;
use crate::metrics::calls::Meter;
use crate::serve::STREAM_WINDOW;
use bytes::Bytes;
use http_body::Body;
use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;

/// Flag and length before each message.
pub(crate) const PREFIX: usize = 5;

/// Why there is no next message, where the body did not just end.
#[derive(Debug)]
pub(crate) enum Unread {
    /// The body ended within a message: each kind of call has its own code for that.
    Cut,
    Refused(Status),
}

/// The messages of a body.
pub(crate) struct Messages<B = Requests> {
    body: B,
    held: Held,
    claim: Claim,
    /// Bytes that a message may have, plain.
    limit: usize,
    /// The request's `grpc-encoding` is gzip.
    gzip: bool,
    /// Counts what comes.
    meter: Option<Meter>,
}

/// What has come and is no message yet.
enum Held {
    /// Of one frame, perhaps empty.
    Frame(Bytes),
    Gathered(Vec<u8>),
}

impl<B> Messages<B> {
    pub fn new(body: B, owner: &Owner, limit: usize, gzip: bool) -> Messages<B> {
        Messages { body, held: Held::Frame(Bytes::new()), claim: Claim::new(owner), limit, gzip, meter: None }
    }

    /// The same, counted.
    pub fn counted_by(self, meter: Option<Meter>) -> Messages<B> {
        Messages { meter, ..self }
    }

    /// Counts `bytes` for the last message, in place of its encoded size, until the next message is requested.
    ///
    /// # Errors
    /// As [`Claim::hold`].
    pub fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        self.claim.hold(bytes + self.held.bytes().len())
    }

    /// Takes over the claim of the last message.
    pub fn take_claim(&mut self) -> Claim {
        self.claim.take()
    }

    /// Returns the connection that the messages arrive on.
    pub fn owner(&self) -> &Owner {
        self.claim.owner()
    }
}

impl<B> Messages<B>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    /// The next message, plain; `None` at the end. After an error there is none.
    pub fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Unread>> {
        self.poll_another(0, cx)
    }

    /// The same for a call that still has `kept` bytes of earlier messages.
    pub fn poll_another(&mut self, kept: usize, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Unread>> {
        loop {
            let message = self.split().map_err(Unread::Refused)?;
            let bytes = kept + message.as_ref().map_or(0, Bytes::len) + self.held.bytes().len();
            self.claim.hold(bytes).map_err(Unread::Refused)?;
            if let Some(message) = message {
                self.claim.renew();
                if let Some(meter) = self.meter {
                    meter.received(message.len());
                }
                return Poll::Ready(Ok(Some(message)));
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                return self.claim.poll_overdue(cx).map(|why| Err(Unread::Refused(why)));
            };
            let data = match frame {
                Some(Ok(frame)) => frame.into_data().ok(),
                Some(Err(e)) => return Poll::Ready(Err(Unread::Refused(body_error(e.into())))),
                None => None,
            };
            match data {
                Some(data) => self.held.add(data),
                // As in grpc-go, a few bytes of a prefix are nothing.
                None if self.held.bytes().len() < PREFIX => return Poll::Ready(Ok(None)),
                None => return Poll::Ready(Err(Unread::Cut)),
            }
        }
    }

    /// Discards input until the client has ended its side of the stream, or the claim is overdue.
    pub fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.body.is_end_stream() {
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(_) => break,
                Poll::Pending => {
                    return self.claim.poll_overdue(cx).map(drop);
                }
            }
        }
        Poll::Ready(())
    }

    /// Discards what the client has sent after its only request, so that it does not pile up in h2.
    pub fn discard_available(&mut self, cx: &mut Context<'_>) {
        while !self.body.is_end_stream() && matches!(Pin::new(&mut self.body).poll_frame(cx), Poll::Ready(Some(Ok(_))))
        {
        }
    }

    /// Accounts for a stream while the caller cannot take more messages. Completes only if the stream must fail.
    ///
    /// h2 buffers up to a window of input for a stream that is not read, and does not report how much. A stream that is
    /// more than [`SMALL`] bytes behind is therefore charged for the whole window.
    pub async fn stalled(&mut self) -> Status {
        std::future::poll_fn(|cx| {
            while self.held.bytes().len() <= SMALL {
                match Pin::new(&mut self.body).poll_frame(cx) {
                    Poll::Ready(Some(Ok(frame))) => self.held.add(frame.into_data().unwrap_or_default()),
                    Poll::Ready(Some(Err(e))) => return Poll::Ready(body_error(e.into())),
                    Poll::Ready(None) | Poll::Pending => break,
                }
            }
            match self.hold(if self.held.bytes().len() > SMALL { STREAM_WINDOW as usize } else { 0 }) {
                Ok(()) => self.claim.poll_overdue(cx),
                Err(why) => Poll::Ready(why),
            }
        })
        .await
    }

    pub async fn message(&mut self) -> Result<Option<Bytes>, Unread> {
        std::future::poll_fn(|cx| self.poll_message(cx)).await
    }

    /// Takes a message off what is held, once it is whole.
    fn split(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((&[flag, ref length @ ..], rest)) = self.held.bytes().split_first_chunk::<PREFIX>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > self.limit {
            let text = format!("grpc: received message larger than max ({length} vs. {})", self.limit);
            return Err(Status::resource_exhausted(text));
        }
        match flag {
            0 => {}
            1 if self.gzip => {}
            1 => return Err(Status::internal("grpc: compressed flag set with identity or empty encoding")),
            flag => return Err(Status::internal(format!("grpc: received unexpected payload format {flag}"))),
        }
        if rest.len() < length {
            return Ok(None);
        }
        let message = self.held.take(PREFIX + length).slice(PREFIX..);
        if flag == 0 { Ok(Some(message)) } else { crate::gzip::inflate(&message, self.limit).map(Some) }
    }
}

/// Converts an error of a request body. As in grpc-go, a call is canceled when its stream is reset or its connection ends.
fn body_error(error: Box<dyn Error + Send + Sync>) -> Status {
    match error.is::<hyper::Error>() {
        true => Status::cancelled("context canceled"),
        false => Status::from_error(error),
    }
}

impl Held {
    fn bytes(&self) -> &[u8] {
        match self {
            Held::Frame(bytes) => bytes,
            Held::Gathered(bytes) => bytes,
        }
    }

    fn add(&mut self, data: Bytes) {
        match self {
            Held::Frame(bytes) if bytes.is_empty() => *bytes = data,
            Held::Frame(bytes) => *self = Held::Gathered([&bytes[..], &data[..]].concat()),
            Held::Gathered(bytes) => bytes.extend_from_slice(&data),
        }
    }

    /// The first `n` bytes; there are so many.
    fn take(&mut self, n: usize) -> Bytes {
        let mut first = match self {
            Held::Frame(bytes) => std::mem::take(bytes),
            Held::Gathered(bytes) => Bytes::from(std::mem::take(bytes)),
        };
        let rest = first.split_off(n);
        // A little rest would keep the whole of a large buffer, which nobody counts any more.
        let is_little = n > SMALL && rest.len() < n;
        *self = Held::Frame(if is_little { Bytes::copy_from_slice(&rest) } else { rest });
        first
    }
}

#[cfg(test)]
mod tests;
