//! The gRPC proxy's HTTP endpoints: the cluster's metrics and health, and the proxy's own under
//! `/proxy/`.

use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use client::{Address, Client, TlsMode, http1};
use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use std::time::Duration;
use tonic::body::Body;

/// Timeout of the read in a health check (etcd `checkHealth`).
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for creating the watch in a health check (etcd `checkProxyHealth`).
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for fetching a member's metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size in bytes of a member's metrics response. A typical one is about 100 KiB.
const METRICS_MAX: usize = 32 << 20;
/// The key that health checks read and watch.
const KEY: &[u8] = b"a";

/// Serves the proxy's non-gRPC HTTP requests.
#[derive(Debug)]
pub struct HttpService {
    /// Client for the upstream cluster.
    pub cluster: Client,
    /// Client for this proxy's own advertised address, or `None` if it has none.
    pub self_client: Option<Client>,
    /// The member whose metrics `/metrics` returns.
    pub endpoint: String,
    /// TLS client for fetching the member's metrics.
    pub metrics_tls: Option<tls::Client>,
    pub profiles: bool,
}

impl HttpService {
    /// Serves `request`. The response counts against the memory for unsent responses.
    pub async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        let owner = grpc::Owner::of(&request);
        let (head, body) = Box::pin(self.route(request)).await.into_parts();

        let page = body.collect().await;
        match page.and_then(|page| grpc::memory::Reservation::new(&owner).cover(page.to_bytes())) {
            Ok(page) => Response::from_parts(head, Body::new(Full::new(page))),
            Err(status) => error(StatusCode::SERVICE_UNAVAILABLE, status.message()),
        }
    }

    async fn route(&self, request: Request<Incoming>) -> Response<Body> {
        let is_get = request.method() == Method::GET;
        match request.uri().path() {
            "/metrics" => self.metrics().await,
            "/proxy/metrics" => {
                oxetcd_http::serve_metrics(|| None, request.headers()).await.map(Body::new)
            }
            "/health" | "/proxy/health" if !is_get => {
                let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
                response
            }
            "/health" => health(check_health(&self.cluster).await),
            "/proxy/health" => health(self.check_proxy_health().await),
            _ if self.profiles => match oxetcd_http::profiles(request).await {
                Some(response) => response.map(Body::new),
                None => error(StatusCode::NOT_FOUND, "404 page not found"),
            },
            _ => error(StatusCode::NOT_FOUND, "404 page not found"),
        }
    }

    async fn check_proxy_health(&self) -> Option<String> {
        let Some(self_client) = &self.self_client else {
            return Some("no connection to proxy".into());
        };

        if let Some(reason) = check_health(self_client).await {
            return Some(reason);
        }

        let request = pb::WatchCreateRequest { key: Bytes::from_static(KEY), ..Default::default() };
        let mut watch = self_client.watch_with(request);
        match tokio::time::timeout(WATCH_TIMEOUT, watch.message()).await {
            Ok(_) => None,
            Err(_) => Some("WATCH TIMEOUT".into()),
        }
    }

    async fn metrics(&self) -> Response<Body> {
        match tokio::time::timeout(METRICS_TIMEOUT, self.fetch_metrics()).await {
            Ok(Ok(page)) => text_response(StatusCode::OK, "text/plain; version=0.0.4", page),
            Ok(Err(reason)) => {
                tracing::warn!(
                    endpoint = self.endpoint,
                    error = reason.to_string(),
                    "failed to get a member's metrics"
                );
                error(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error")
            }
            Err(_) => error(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error"),
        }
    }

    async fn fetch_metrics(&self) -> Result<Vec<u8>, http1::Error> {
        let address = Address::parse(&self.endpoint);
        let is_secure = TlsMode::of(&self.endpoint) != TlsMode::Plain;
        let tls_client = if is_secure { self.metrics_tls.as_ref() } else { None };

        let mut response = http1::get(&address, tls_client, "/metrics").await?;
        response.body(METRICS_MAX).await
    }
}

/// Reads a key and returns the reason if that fails. An auth error counts as healthy, because the
/// cluster responded.
async fn check_health(client: &Client) -> Option<String> {
    let request = pb::RangeRequest { key: Bytes::from_static(KEY), ..Default::default() };
    match client.with_timeout(READ_TIMEOUT).send(request).await {
        Ok(_) => None,
        Err(e) if e.is(&api::Error::PermissionDenied) || e.is(&api::Error::UserEmpty) => None,
        Err(e) => Some(format!("GET ERROR:{e}")),
    }
}

fn health(reason: Option<String>) -> Response<Body> {
    match reason {
        None => text_response(
            StatusCode::OK,
            "text/plain; charset=utf-8",
            r#"{"health":"true","reason":""}"#,
        ),
        Some(reason) => {
            let reason = gocompat::json_string(&reason);
            let body = format!(r#"{{"health":"false","reason":{reason}}}"#);
            error(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// Builds a plain-text error response like Go's `http.Error`.
fn error(code: StatusCode, text: &str) -> Response<Body> {
    let mut response = text_response(code, "text/plain; charset=utf-8", format!("{text}\n"));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn text_response(
    code: StatusCode,
    content_type: &'static str,
    text: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(text.into())));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
