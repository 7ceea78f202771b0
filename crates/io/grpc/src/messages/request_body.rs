//! The source of a call's request messages.

use bytes::Bytes;
use http_body::{Body, Frame};
use hyper::body::Incoming;
use oxetcd_net::producer::ProducerStream;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;

/// The request body of a gRPC call, from the network or from the in-process gateway.
pub enum RequestBody {
    /// The body of an HTTP/2 request.
    Network(Incoming),
    /// A single length-prefixed message.
    One(Option<Bytes>),
    /// A stream of length-prefixed messages, which may end with an error.
    Many(ProducerStream<Bytes, Status>),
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
            RequestBody::Many(_) => false,
        }
    }
}
