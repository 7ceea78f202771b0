//! Request bodies of the gateway: the source of the JSON, and the gRPC body passed to the
//! in-process call.

use bytes::Bytes;
use http_body::{Body, Frame};
use hyper::body::Incoming;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tonic::Status;

/// Maximum size in bytes of a rejected request's body that is read and discarded. Go's net/http
/// uses the same limit.
const DRAIN_MAX: u64 = 256 << 10;

/// The source of a gateway request's body bytes.
pub(crate) enum Source {
    /// The body of an HTTP request.
    Http(Incoming),
    /// Messages received from a websocket.
    WebSocket(mpsc::Receiver<Bytes>),
    /// Chunks that are already in memory.
    Chunks(VecDeque<Bytes>),
}

impl Source {
    pub fn from_chunks(chunks: impl IntoIterator<Item = Bytes>) -> Source {
        Source::Chunks(chunks.into_iter().collect())
    }

    /// Returns the next chunk, or `None` at the end of the body or if the client disconnected.
    pub async fn next(&mut self) -> Option<Bytes> {
        match self {
            Source::Http(body) => loop {
                let frame =
                    std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?.ok()?;
                if let Ok(data) = frame.into_data() {
                    return Some(data);
                }
            },
            Source::WebSocket(messages) => messages.recv().await,
            Source::Chunks(chunks) => chunks.pop_front(),
        }
    }

    /// Reads and discards the body of a rejected request, if its length is known and small.
    ///
    /// Over HTTP/2, an unread body causes a stream reset after the response. A client that is still
    /// sending sees the reset first and loses the response (curl exits with code 92). A body of
    /// unknown length is not drained, because the client may be waiting for the response.
    pub async fn drain(mut self) {
        let Source::Http(body) = &self else { return };
        if body.size_hint().upper().is_some_and(|length| length <= DRAIN_MAX) {
            while self.next().await.is_some() {}
        }
    }
}

/// The request body of a gRPC call, from the network or from the in-process gateway.
pub(crate) enum RequestBody {
    Network(Incoming),
    /// A single length-prefixed message.
    One(Option<Bytes>),
    /// A stream of length-prefixed messages, which may end with an error.
    Many(mpsc::Receiver<Result<Bytes, Status>>),
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match self.get_mut() {
            RequestBody::Network(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            RequestBody::One(message) => {
                Poll::Ready(message.take().map(|message| Ok(Frame::data(message))))
            }
            RequestBody::Many(messages) => {
                messages.poll_recv(cx).map_ok(Frame::data).map_err(Into::into)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            RequestBody::Network(body) => body.is_end_stream(),
            RequestBody::One(message) => message.is_none(),
            RequestBody::Many(messages) => messages.is_closed() && messages.is_empty(),
        }
    }
}
