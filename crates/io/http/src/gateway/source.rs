//! The source of the JSON of a gateway request.

use bytes::Bytes;
use http_body::Body as _;
use hyper::body::Incoming;
use std::collections::VecDeque;
use std::pin::Pin;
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

    /// Returns the next chunk, or `None` at the end of the body.
    ///
    /// # Errors
    /// Fails if the body is malformed or the client has disconnected. That must not count as the
    /// end, because an empty body is a valid request.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let truncated = || Status::invalid_argument("unexpected EOF");

        match self {
            Source::Http(body) => loop {
                let polled = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
                let Some(frame) = polled else { return Ok(None) };
                if let Ok(data) = frame.map_err(|_| truncated())?.into_data() {
                    return Ok(Some(data));
                }
            },
            // A websocket cannot be half-closed.
            Source::WebSocket(messages) => messages.recv().await.map(Some).ok_or_else(truncated),
            Source::Chunks(chunks) => Ok(chunks.pop_front()),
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
            while let Ok(Some(_)) = self.next().await {}
        }
    }
}
