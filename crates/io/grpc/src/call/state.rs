//! The state that the calls of a network thread share.

use crate::accounting::connection_info::ConnectionInfo;
use crate::call::settings::{Diagnostics, Limits, Protocols};
use crate::messages::response_body::Body;
use crate::services::Services;
use http::{Request, Response};
use hyper::body::Incoming;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::watch;

/// Server state shared by all calls on a network thread.
pub struct ServerState<M> {
    pub(crate) services: Services<M>,
    pub(crate) limits: Limits,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) http: HttpHandler<M>,
    pub(crate) stop: watch::Receiver<bool>,
}

/// The pending response of an [`HttpHandler`].
pub type HttpFuture = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// Serves a request that is not gRPC, given the protocols of its listener and its connection.
pub type HttpHandler<M> = Arc<
    dyn Fn(Arc<ServerState<M>>, Protocols, ConnectionInfo, Request<Incoming>) -> HttpFuture
        + Send
        + Sync,
>;
