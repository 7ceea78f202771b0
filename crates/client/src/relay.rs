//! Forwards gRPC calls to the cluster on behalf of a proxy. This module only picks the connection
//! and does not decode requests or responses.

use crate::client::Client;
use crate::dial::Connection;
use http_body::Frame;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;
use tower_service::Service as _;

impl Client {
    /// Forwards a raw gRPC request to one endpoint and returns its response. If the connection
    /// breaks mid-response, the response ends with status `Unavailable`.
    ///
    /// # Errors
    /// Fails if no endpoint connects in time, or the connection breaks before the response starts.
    #[doc(hidden)]
    pub async fn relay(
        &self,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Status> {
        let conn = self.connection().await?;
        let mut channel = conn.channel.clone();
        let response = async {
            poll_fn(|cx| channel.poll_ready(cx)).await?;
            channel.call(request).await
        };

        match response.await {
            Ok(response) => {
                Ok(response.map(|body| Body::new(RelayedBody { body, conn, finished: false })))
            }
            Err(e) => {
                conn.mark_lost();
                Err(Status::unavailable(format!("error reading from server: {e}")))
            }
        }
    }
}

/// A forwarded response body that turns a broken connection into `Unavailable` trailers.
struct RelayedBody {
    body: Body,
    conn: Arc<Connection>,
    finished: bool,
}

impl http_body::Body for RelayedBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        let this = self.get_mut();
        if this.finished {
            return Poll::Ready(None);
        }

        let error = match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
            Some(Err(error)) => error,
            other => return Poll::Ready(other),
        };

        this.finished = true;
        this.conn.mark_lost();

        let status = Status::unavailable(format!("error reading from server: {}", error.message()));
        let mut trailers = http::HeaderMap::with_capacity(2);
        let frame = status.add_header(&mut trailers).map(|()| Frame::trailers(trailers));
        Poll::Ready(Some(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.finished || self.body.is_end_stream()
    }
}
