//! The interface for serving plain HTTP on the client port.
//!
//! Requests that are not gRPC go to an [`HttpHandler`]. The handler can make gRPC calls in process
//! with [`ServerState::call`], and counts its buffers with [`crate::memory`].

pub use crate::accounting::connection_info::ConnectionInfo;
pub use crate::call::state::{HttpFuture, HttpHandler, ServerState};
pub use crate::messages::reader::PREFIX_LEN;
pub use crate::messages::request_body::RequestBody;
pub use crate::messages::response_body::{Body, StreamingBody};

use crate::call::dispatch;
use crate::call::headers::GRPC;
use crate::member_api::{MemberApi, until_visibility};
use crate::messages::response_body::error_response;
use crate::services::methods::{self, Kind};
use crate::status::status;
use http::{Request, Response};
use std::sync::Arc;
use tokio::sync::watch;

/// Which sides of a gRPC method are streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodType {
    /// One request and one response.
    Unary,
    /// One request and a stream of responses.
    ServerStreaming,
    /// Streams of both requests and responses.
    BidiStreaming,
}

impl<M: MemberApi> ServerState<M> {
    /// Returns the member that serves the calls.
    pub fn member(&self) -> &M {
        &self.services.member
    }

    /// Returns the maximum size of a request message, in bytes.
    pub fn max_message(&self) -> usize {
        self.limits.max_message()
    }

    /// Returns a receiver whose value becomes true when the server shuts down.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stop.clone()
    }

    /// Returns the type of the method `/service/method`, or `None` if it is unknown.
    pub fn method_type(&self, path: &str) -> Option<MethodType> {
        let (_, method) = methods::find::<M>(path).ok()?;
        Some(match method.kind {
            Kind::Unary(_) | Kind::UnaryService(_) => MethodType::Unary,
            Kind::ServerStreaming(_) => MethodType::ServerStreaming,
            Kind::BidiStreaming(_) => MethodType::BidiStreaming,
        })
    }

    /// Makes a gRPC call in process, with the same checks, limits and metrics as any other call.
    /// It waits while the member is hidden from ordinary clients.
    pub async fn call(
        self: &Arc<Self>,
        conn: &ConnectionInfo,
        request: Request<RequestBody>,
    ) -> Response<Body> {
        if let Some(mut visibility) = self.services.member.visibility()
            && !*visibility.borrow()
        {
            let visible = until_visibility(&mut visibility, true);
            let mut stop = self.stop.clone();
            tokio::select! {
                () = visible => {}
                _ = stop.wait_for(|stop| *stop) => {
                    let stopped = status(&api::Error::Stopped);
                    return error_response(http::StatusCode::OK, GRPC, &stopped);
                }
            }
        }

        let Ok(response) = dispatch::grpc(self, conn, request, std::convert::identity).await;
        response
    }
}
