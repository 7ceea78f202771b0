//! The peer port of a process that is still looking for its cluster, or is repairing its files.
//!
//! It serves the process's status, and responds to all other requests with status 503. Without
//! data, the text is [`NO_DATA`]. Other joining processes can thus tell it from a member that is
//! down, which they must do before they bootstrap a cluster.

use crate::check::PEER_URLS;
use crate::integrity::{STATUS, status_response};
use crate::io::{Acceptor, BoxedIo};
use crate::serve::error;
use crate::url::Url;
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The response body of a process that has no WAL.
pub(crate) const NO_DATA: &str = "this member has no data and has not joined a cluster yet";
/// The response body of a process that has data, but cannot start with it.
const NOT_RUNNING: &str = "this member has data but is not running yet";
/// Maximum number of open connections. Further ones are closed, and peers retry.
const CONNECTIONS_MAX: usize = 256;
/// Time allowed for a connection's handshake and its only request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of callers' URLs to remember. One is enough to find the cluster.
const CALLERS_MAX: usize = 16;

/// Serves the peer port until the member runs.
#[derive(Debug)]
pub struct StartupServer {
    status: Bytes,
    has_data: bool,
    slots: Semaphore,
    callers: Mutex<BTreeSet<String>>,
}

impl StartupServer {
    /// Creates a server whose status response has the body `status`.
    pub fn new(status: Bytes, has_data: bool) -> StartupServer {
        let slots = Semaphore::new(CONNECTIONS_MAX);
        StartupServer { status, has_data, slots, callers: Mutex::default() }
    }

    /// Returns the peer URLs of the members that have sent raft requests to this port.
    pub fn callers(&self) -> BTreeSet<String> {
        self.callers.lock().clone()
    }

    /// Responds to one request on a new connection.
    pub async fn serve(
        self: Arc<Self>,
        acceptor: Arc<dyn Acceptor>,
        raw: BoxedIo,
        remote: Option<SocketAddr>,
    ) {
        let Ok(_slot) = self.slots.try_acquire() else { return };

        let server = self.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            server.record_caller(request.headers());
            let response = match request.uri().path() {
                STATUS => status_response(&request, server.status.clone()),
                _ if server.has_data => error(StatusCode::SERVICE_UNAVAILABLE, NOT_RUNNING),
                _ => error(StatusCode::SERVICE_UNAVAILABLE, NO_DATA),
            };
            std::future::ready(Ok::<_, !>(response))
        });

        let exchange = async {
            let io = acceptor.accept(raw, remote).await.ok()?;
            http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(io), service)
                .await
                .ok()
        };
        // The peer logs a failed request and retries it.
        let _failed = tokio::time::timeout(CONNECTION_TIMEOUT, exchange).await;
    }

    fn record_caller(&self, headers: &HeaderMap) {
        let text = headers.get(PEER_URLS).and_then(|v| v.to_str().ok()).unwrap_or_default();

        let mut callers = self.callers.lock();
        let urls = text.split(',').filter(|url| Url::parse(url).is_ok());
        let free = CALLERS_MAX - callers.len();
        callers.extend(urls.take(free).map(str::to_owned));
    }
}
