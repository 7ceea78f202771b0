//! Access control and routing for plain HTTP requests on the client port.
//!
//! ```text
//! access checks (legacy paths, Host, Origin, CORS, OPTIONS)
//!   └─► /v3/… gateway, /version, /health …, /metrics, /debug/…
//! ```

use crate::debug;
use crate::gateway::{self, GatewayRequest, Source};
use crate::util::{
    JSON, build_response, error, method_not_allowed, not_found, redirect, redirect_to_directory,
    run_blocking, unescape,
};
use crate::{health, origin};
use grpc::handler::{Body, ConnectionInfo, HttpHandler, ServerState};
use grpc::{MemberApi, Protocols};
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, SEC_WEBSOCKET_VERSION,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::Incoming;
use metrics::MemberStats;
use std::sync::Arc;

/// Go etcd's error message for a gateway request whose client certificate has a common name
/// (CVE-2018-16886).
const COMMON_NAME_IGNORED: &str = "CommonName of client sending a request against gateway will be \
                                   ignored and not used as expected";

/// Configuration of the HTTP endpoints.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// Whether the JSON gateway is served (`--enable-grpc-gateway`).
    pub gateway: bool,
    /// Allowed CORS origins (`--cors`). `*` allows all, and so does an empty list if clients must
    /// authenticate.
    pub cors: Vec<String>,
    /// Allowed `Host` header values (`--host-whitelist`). An empty list or `*` allows all.
    pub host_whitelist: Vec<String>,
    /// The hosts of `--advertise-client-urls`.
    pub advertised_hosts: Vec<String>,
    /// Whether `/debug/pprof/` is served (`--enable-pprof` or the debug log level).
    pub profiles: bool,
}

impl Default for HttpConfig {
    fn default() -> HttpConfig {
        HttpConfig {
            gateway: true,
            cors: Vec::new(),
            host_whitelist: Vec::new(),
            advertised_hosts: Vec::new(),
            profiles: false,
        }
    }
}

impl HttpConfig {
    fn is_allowed(list: &[String], value: &str) -> bool {
        list.is_empty() || list.iter().any(|known| known == "*" || known == value)
    }

    /// Returns the `Access-Control-Allow-Origin` value for a request, or `None` if its origin is
    /// not allowed.
    fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if HttpConfig::is_allowed(&self.cors, "*") {
            return Some(HeaderValue::from_static("*"));
        }

        let origin = headers.get(ORIGIN)?;
        self.lists_origin(origin.to_str().ok()?).then(|| origin.clone())
    }

    /// Returns whether `--cors` names `origin`. The flag needs a port, whereas a browser omits the
    /// default one.
    pub(crate) fn lists_origin(&self, origin: &str) -> bool {
        let default_port = if origin.starts_with("https:") { ":443" } else { ":80" };
        let is_same = |listed: &str| listed.strip_suffix(default_port).unwrap_or(listed) == origin;
        self.cors.iter().any(|listed| listed == "*" || listed == origin || is_same(listed))
    }
}

/// Returns the handler for a member's plain HTTP requests.
pub fn handler<M: MemberApi>(config: HttpConfig) -> HttpHandler<M> {
    let config = Arc::new(config);
    Arc::new(move |server, protocols, conn, request| {
        Box::pin(serve_http(config.clone(), server, protocols, conn, request))
    })
}

/// Serves a plain HTTP request.
async fn serve_http<M: MemberApi>(
    config: Arc<HttpConfig>,
    server: Arc<ServerState<M>>,
    protocols: Protocols,
    conn: ConnectionInfo,
    request: Request<Incoming>,
) -> Response<Body> {
    let path =
        unescape(request.uri().path(), false).unwrap_or_else(|| request.uri().path().to_owned());

    if request.version() == Version::HTTP_2 && !conn.is_encrypted {
        return error(
            StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            "this port serves HTTP/1; gRPC is on --listen-client-urls",
        );
    }

    // A metrics listener serves only the monitoring endpoints, without the access checks below.
    if protocols == Protocols::Metrics {
        if let Some(location) = canonical_location(request.uri()) {
            return redirect(request.method(), location);
        }
        return serve_monitoring(&server, &path, &request).await.unwrap_or_else(not_found);
    }

    // Accept the gateway's legacy path prefix.
    let path = match path.strip_prefix("/v3beta/") {
        Some(relative) => format!("/v3/{relative}"),
        None => path,
    };

    // Check the `Host` of plaintext requests to prevent DNS rebinding (CVE-2018-5702).
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    if !conn.is_encrypted && !HttpConfig::is_allowed(&config.host_whitelist, host_name(host)) {
        let response = error(StatusCode::MISDIRECTED_REQUEST, misdirected(host_name(host)));
        Source::Http(request.into_body()).drain().await;
        return response;
    }

    if !conn.has_certificate
        && let Err(refusal) = origin::check(&config, &conn, &request)
        && !is_auth_known_to_be_enabled(server.member())
    {
        Source::Http(request.into_body()).drain().await;
        return error(StatusCode::FORBIDDEN, refusal);
    }

    // Gateway calls authenticate only by token. Reject a certificate with a common name instead of
    // silently ignoring it.
    let has_common_name = conn.common_name.is_some_and(|name| !name.is_empty());
    let is_gateway_call = config.gateway && path.starts_with("/v3/");
    if has_common_name && is_gateway_call && server.member().is_auth_enabled() {
        Source::Http(request.into_body()).drain().await;
        return error(StatusCode::BAD_REQUEST, COMMON_NAME_IGNORED);
    }

    // Respond to a CORS preflight request, redirect to the canonical path, or route the request.
    let origin = config.allowed_origin(request.headers());
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(Body::Empty)
    } else if let Some(location) = canonical_location(request.uri()) {
        let response = redirect(request.method(), location);
        Source::Http(request.into_body()).drain().await;
        response
    } else {
        let anonymous = ConnectionInfo {
            owner: conn.owner,
            remote: conn.remote,
            origin: conn.origin,
            ..ConnectionInfo::default()
        };
        route(&config, server, anonymous, path, request).await
    };

    if let Some(origin) = origin {
        add_cors_headers(response.headers_mut(), origin);
    }
    response
}

/// Returns whether auth is enabled. A member that has not caught up may have missed `auth disable`.
fn is_auth_known_to_be_enabled(member: &impl MemberApi) -> bool {
    member.is_auth_enabled() && member.visibility().is_none_or(|visible| *visible.borrow())
}

/// Adds the response headers that allow cross-origin requests from `origin`.
fn add_cors_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
    let request_headers = HeaderValue::from_static("accept, content-type, authorization");

    headers.append(ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.append(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.append(ACCESS_CONTROL_ALLOW_HEADERS, request_headers);
}

async fn route<M: MemberApi>(
    config: &HttpConfig,
    server: Arc<ServerState<M>>,
    conn: ConnectionInfo,
    path: String,
    request: Request<Incoming>,
) -> Response<Body> {
    if config.gateway && path.starts_with("/v3/") {
        if !gateway::is_upgrade(request.headers()) {
            let (head, body) = request.into_parts();
            let gateway_request =
                GatewayRequest { method: head.method, path, headers: head.headers, conn };
            return gateway::serve(server, gateway_request, Source::Http(body)).await;
        }

        return gateway::upgrade(server, request, path, conn).unwrap_or_else(|code| {
            let mut response = error(code, code.canonical_reason().unwrap_or_default());
            response.headers_mut().insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
            response
        });
    }

    if let Some(response) = serve_monitoring(&server, &path, &request).await {
        return response;
    }

    match path.as_str() {
        "/v3" if config.gateway => redirect_to_directory(request.method(), "/v3/"),
        "/version" if request.method() == Method::GET => version(server.member()),
        "/debug/vars" if request.method() == Method::GET => {
            debug::expvar::serve(&server.member().stats().raft)
        }
        "/version" | "/debug/vars" => method_not_allowed(),
        path if path.starts_with("/v2/") => reject_v2_request(&conn),
        path if config.profiles => {
            debug::serve_profiles(path, request).await.unwrap_or_else(not_found)
        }
        _ => not_found(),
    }
}

/// Responds to a request for the v2 API with Go etcd's 404, and a header that gives the reason.
/// Only the first such request is logged, because any client can send them.
fn reject_v2_request(conn: &ConnectionInfo) -> Response<Body> {
    static LOGGED: std::sync::Once = std::sync::Once::new();
    LOGGED.call_once(|| {
        let remote = conn.remote.as_ref().map(ToString::to_string).unwrap_or_default();
        tracing::warn!(
            "remote-addr" = remote,
            "rejected a request for the removed v2 API; configure the client to use the v3 API"
        );
    });

    let reason = HeaderValue::from_static("299 - \"the v2 API was removed; use the v3 API\"");
    let mut response = not_found();
    response.headers_mut().insert(http::header::WARNING, reason);
    response
}

/// Serves the metrics and health endpoints, which a metrics listener also provides. Returns `None`
/// for other paths.
async fn serve_monitoring<M: MemberApi>(
    server: &Arc<ServerState<M>>,
    path: &str,
    request: &Request<Incoming>,
) -> Option<Response<Body>> {
    if path == "/metrics" {
        return Some(serve_metrics(|| Some(server.member().stats()), request.headers()).await);
    }

    let query = request.uri().query().unwrap_or_default();
    let probe = health::Probe::parse(path, query)?;
    if request.method() != Method::GET {
        return Some(method_not_allowed());
    }
    Some(probe.run(server.member()).await)
}

/// Serves a `/metrics` request with `headers`. A proxy has no `member`.
///
/// A page takes about a millisecond to build and needs no credentials. Pages are therefore built
/// one at a time on another thread, so that a flood of scrapes delays no other request.
pub async fn serve_metrics(
    member: impl FnOnce() -> Option<MemberStats>,
    headers: &HeaderMap,
) -> Response<Body> {
    static SCRAPING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    let guard = SCRAPING.lock().await;
    let member = member();
    let headers = headers.clone();
    let scrape = run_blocking(move || {
        let _guard = guard;
        metrics::scrape(member.as_ref(), &headers).map_err(|e| e.to_string())
    });

    match scrape.await {
        Ok(response) => response.map(Body::Text),
        Err(err) => error(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("An error has occurred while serving metrics:\n\n{err}"),
        ),
    }
}

fn version<M: MemberApi>(member: &M) -> Response<Body> {
    let (cluster, storage) = member.versions();
    let text = format!(
        r#"{{"etcdserver":"{}","etcdcluster":"{cluster}","storage":"{storage}"}}"#,
        api::version::SERVER
    );
    build_response(StatusCode::OK, JSON, text)
}

/// Returns where Go's `ServeMux` redirects a path with empty, `.` or `..` segments, or `None` if
/// the path has none. Clients produce such paths by appending `/v3/...` to an endpoint that ends
/// with a slash.
fn canonical_location(uri: &Uri) -> Option<HeaderValue> {
    let path = uri.path();
    if !path.contains("//") && !path.contains("/.") {
        return None;
    }

    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    if path.ends_with('/') {
        segments.push("");
    }

    let clean = format!("/{}", segments.join("/"));
    if clean == path {
        return None;
    }

    // Browsers read a leading `/\` as the start of another host's URL.
    let clean = clean.replace('\\', "%5C");
    let location = match uri.query() {
        Some(query) => format!("{clean}?{query}"),
        None => clean,
    };
    HeaderValue::try_from(location).ok()
}

/// Returns the host part of `host:port`, or the whole input if it has another form (Go etcd's
/// `httputil.GetHostname`).
pub(crate) fn host_name(value: &str) -> &str {
    gocompat::split_host_port(value).map_or(value, |(name, _)| name)
}

fn misdirected(host: &str) -> String {
    format!(
        "\netcd received your request, but the Host header was unrecognized.\n\nTo fix this, \
         choose one of the following options:\n- Enable TLS, then any HTTPS request will be \
         allowed.\n- Add the hostname you want to use to the whitelist in settings.\n  - e.g. \
         etcd --host-whitelist {}\n\nThis requirement has been added to help prevent \"DNS \
         Rebinding\" attacks (CVE-2018-5702).\n",
        gocompat::quote(host)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_strips_port() {
        for (value, name) in [
            ("a.b:2379", "a.b"),
            ("a.b", "a.b"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("::1", "::1"),
            ("", ""),
        ] {
            assert_eq!(host_name(value), name);
        }
    }

    #[test]
    fn unclean_paths_are_redirected_within_the_host() {
        let location = |uri| canonical_location(&Uri::from_static(uri));
        for (uri, clean) in [
            ("//v3/kv/range", "/v3/kv/range"),
            ("/a/.././b//?x=//", "/b/?x=//"),
            ("/..", "/"),
            ("//", "/"),
        ] {
            assert_eq!(location(uri).unwrap(), clean);
        }

        assert_eq!(location("//\\example.com").unwrap(), "/%5Cexample.com");
        assert_eq!(location("/.well-known/"), None);
    }

    #[test]
    fn cors_allows_only_listed_origins() {
        let mut config = HttpConfig { cors: vec!["http://a".into()], ..HttpConfig::default() };
        let from = |origin: &'static str| {
            HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static(origin))])
        };

        assert_eq!(config.allowed_origin(&from("http://a")).unwrap(), "http://a");
        assert_eq!(config.allowed_origin(&from("http://b")), None);
        assert_eq!(config.allowed_origin(&HeaderMap::new()), None);

        config.cors.push("*".into());
        assert_eq!(config.allowed_origin(&from("http://b")).unwrap(), "*");
    }
}
