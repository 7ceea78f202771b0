//! Lets a proxy refuse a response message by its size, before the message is buffered.

use crate::codec::Codec;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::body::Body;
use tonic::transport::{self, Channel};
use tonic::{Status, Streaming};
use tower_service::Service;

/// Size in bytes of a gRPC message prefix: the compressed flag and the length.
const PREFIX_LEN: usize = 5;

/// Decides whether there is memory for a response message.
pub trait Admission: Debug + Send + Sync {
    /// Admits a message of `bytes` bytes.
    ///
    /// # Errors
    /// Returns the status with which the call fails. The server may already have applied it.
    fn admit(&self, bytes: usize) -> Result<(), Status>;
}

/// A channel whose response messages must pass `admission`, if that is set. Such a response has a
/// clone of its [`CheckedBody`] as an extension.
pub struct CheckedChannel {
    pub channel: Channel,
    pub admission: Option<Arc<dyn Admission>>,
}

impl Service<Request<Body>> for CheckedChannel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = self.channel.call(request);
        let Some(admission) = self.admission.clone() else { return Box::pin(response) };

        Box::pin(async move {
            let (mut head, body) = response.await?.into_parts();
            let body = CheckedBody::new(body, admission);
            head.extensions.insert(body.clone());
            Ok(Response::from_parts(head, Body::new(body)))
        })
    }
}

/// A response body whose messages must pass an [`Admission`]. Clones share their position.
///
/// No frame extends past the end of a message, so a decoder never reads ahead.
#[derive(Clone)]
pub struct CheckedBody(Arc<Mutex<Splitter>>);

impl Debug for CheckedBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CheckedBody").finish_non_exhaustive()
    }
}

impl CheckedBody {
    fn new(body: Body, admission: Arc<dyn Admission>) -> CheckedBody {
        let splitter =
            Splitter { body, admission, received: Bytes::new(), prefix: Vec::new(), remaining: 0 };
        CheckedBody(Arc::new(Mutex::new(splitter)))
    }

    /// Returns a new decoder for the remaining messages, each of at most `message_max` bytes. Call
    /// this only between two messages.
    pub fn decoder(&self, message_max: usize) -> Streaming<Bytes> {
        Streaming::new_response(Codec, self.clone(), StatusCode::OK, None, Some(message_max))
    }
}

impl http_body::Body for CheckedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.lock().poll_frame(cx)
    }
}

/// Splits the frames of a body after each prefix and after each message.
struct Splitter {
    body: Body,
    admission: Arc<dyn Admission>,
    /// The part of the latest frame that has not been returned yet.
    received: Bytes,
    /// The bytes of an incomplete prefix.
    prefix: Vec<u8>,
    /// Number of bytes left in the current message.
    remaining: usize,
}

impl Splitter {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.received.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else {
                return Poll::Ready(None);
            };
            match frame?.into_data() {
                Ok(data) => self.received = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }

        Poll::Ready(Some(self.split().map(Frame::data)))
    }

    /// Takes received bytes up to the end of the current prefix or message.
    fn split(&mut self) -> Result<Bytes, Status> {
        if self.remaining > 0 {
            let chunk = self.take_up_to(self.remaining);
            self.remaining -= chunk.len();
            return Ok(chunk);
        }

        let chunk = self.take_up_to(PREFIX_LEN - self.prefix.len());
        self.prefix.extend_from_slice(&chunk);

        if let Some(&[_, length @ ..]) = self.prefix.first_chunk::<PREFIX_LEN>() {
            self.prefix.clear();
            self.remaining = u32::from_be_bytes(length) as usize;
            self.admission.admit(self.remaining)?;
        }
        Ok(chunk)
    }

    fn take_up_to(&mut self, bytes: usize) -> Bytes {
        self.received.split_to(bytes.min(self.received.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default)]
    struct Recorder(Mutex<Vec<usize>>);

    impl Admission for Recorder {
        fn admit(&self, bytes: usize) -> Result<(), Status> {
            self.0.lock().push(bytes);
            Ok(())
        }
    }

    #[test]
    fn every_message_is_admitted_and_ends_a_frame() {
        let stream = [0, 0, 0, 0, 3, 1, 2, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 9];
        for frame_len in 1..=stream.len() {
            let recorder = Arc::new(Recorder::default());
            let body = CheckedBody::new(Body::empty(), recorder.clone());
            let mut splitter = body.0.lock();

            let mut output = Vec::new();
            let mut frame_ends = Vec::new();
            for frame in stream.chunks(frame_len) {
                splitter.received = Bytes::copy_from_slice(frame);
                while !splitter.received.is_empty() {
                    output.extend(splitter.split().unwrap());
                    frame_ends.push(output.len());
                }
            }

            assert_eq!(output, stream);
            assert_eq!(*recorder.0.lock(), [3, 0, 1]);
            assert!(frame_ends.contains(&8) && frame_ends.contains(&13), "{frame_ends:?}");
        }
    }
}
