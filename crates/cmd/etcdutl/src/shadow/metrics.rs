//! Serves the shadow's metrics at `--metrics-addr`.

use bytes::Bytes;
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, header};
use hyper_util::rt::TokioIo;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

const CONNECTIONS_MAX: usize = 16;
/// Time after which a connection is closed, so that idle ones cannot keep out a scraper.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, such as one without a free file descriptor.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Responds to each request with the `latest` metrics.
pub async fn serve(listener: TcpListener, latest: watch::Receiver<String>) {
    let mut connections = JoinSet::new();

    loop {
        if connections.len() == CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        let latest = latest.clone();
        let service = service_fn(move |_| {
            let response = Response::builder()
                .header(header::CONTENT_TYPE, "text/plain; version=0.0.4")
                .body(Full::new(Bytes::from(latest.borrow().clone())));
            std::future::ready(response)
        });

        let serving =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        connections.spawn(tokio::time::timeout(CONNECTION_TIMEOUT, serving));
    }
}
