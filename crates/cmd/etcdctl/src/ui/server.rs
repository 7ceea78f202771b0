//! The console's HTTP server, which keeps out other users of this machine and other web sites.
//!
//! * The token stops other local users. It travels in a header, which browsers never add by
//!   themselves, so a cross-site request cannot carry it.
//! * The Host check stops DNS rebinding, and the Origin check stops cross-site requests.
//! * The content security policy keeps keys and values from running as code.

use super::{Action, Console, Failure};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::sync::Arc;
use std::time::Duration;
use subtle::ConstantTimeEq as _;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

type Body = UnsyncBoxBody<Bytes, !>;

/// Maximum size of a request body. It fits etcd's largest recommended request, 10 MiB, in base64.
const BODY_MAX: usize = 16 << 20;
/// Maximum number of open connections, well below the usual limit on files. Further ones wait.
const CONNECTIONS_MAX: usize = 128;
/// Pause after a failed `accept`, which usually means that no file descriptor is free.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

macro_rules! assets {
    ($($content_type:literal: $($path:literal),+;)+) => {
        &[$($(($path, $content_type, include_bytes!(concat!("../../ui/", $path)))),+),+]
    };
}

/// The path, content type and contents of each file of the page.
static ASSETS: &[(&str, &str, &[u8])] = assets! {
    "text/html; charset=utf-8": "index.html";
    "text/plain; charset=utf-8": "vendor/LICENSES.txt";
    "text/css": "style.css", "vendor/libraries.css";
    "image/svg+xml": "icon.svg";
    "application/json": "vendor/kubernetes.json";
    "text/javascript": "access.js", "api.js", "app.js", "clients.js", "dialogs.js", "events.js",
        "format.js", "keys.js", "kubernetes.js", "overview.js", "usage.js", "value.js",
        "widgets.js", "vendor/libraries.js";
};

/// Serves connections until the process exits.
pub async fn serve(console: &'static Console, listener: TcpListener) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        let service = hyper::service::service_fn(move |request| respond(console, request));
        // The timer enables hyper's timeout for request headers.
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service);
        tokio::spawn(async move {
            let _ = connection.await;
            drop(slot);
        });
    }
}

async fn respond(console: &Console, request: Request<Incoming>) -> http::Result<Response<Body>> {
    let (status, (content_type, body)) = match route(console, request).await {
        Ok(content) => (StatusCode::OK, content),
        Err(Failure(status, text)) => {
            (status, ("text/plain; charset=utf-8", Full::from(text).boxed_unsync()))
        }
    };

    let mut response =
        Response::builder().status(status).header(header::CONTENT_TYPE, content_type);
    for (name, value) in HEADERS {
        response = response.header(name, value);
    }
    response.body(body)
}

/// Returns the content type and the body of the response.
async fn route(
    console: &Console,
    request: Request<Incoming>,
) -> Result<(&'static str, Body), Failure> {
    if !is_local(request.headers()) {
        let text = "Open the console at 127.0.0.1 or localhost.";
        return Err(Failure(StatusCode::FORBIDDEN, text.into()));
    }

    // The page's files need no token. Only API requests continue past this step.
    let path = request.uri().path().strip_prefix('/');
    let path = path.filter(|path| !path.is_empty()).unwrap_or("index.html");
    let asset = ASSETS.iter().find(|(known, ..)| *known == path);
    match (request.method(), asset) {
        (&Method::GET | &Method::HEAD, Some(&(_, content_type, bytes))) => {
            return Ok((content_type, Full::from(bytes).boxed_unsync()));
        }
        (&Method::POST, _) if path == "api" => {}
        _ => return Err(Failure(StatusCode::NOT_FOUND, "Not found.".into())),
    }

    // Compare in constant time, so that the response time does not reveal the token.
    let authorization = request.headers().get(header::AUTHORIZATION);
    let token = authorization.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let is_wrong_token: bool = token.unwrap_or_default().ct_ne(console.token.as_bytes()).into();
    if is_wrong_token {
        let text = "This tab has no valid token. Open the link that etcdctl ui printed.";
        return Err(Failure(StatusCode::UNAUTHORIZED, text.into()));
    }

    let invalid = |e: &dyn std::fmt::Display| {
        Failure(StatusCode::BAD_REQUEST, format!("Invalid request: {e}"))
    };
    let body =
        Limited::new(request.into_body(), BODY_MAX).collect().await.map_err(|e| invalid(&e))?;
    let action = Action::parse(&body.to_bytes()).map_err(|e| invalid(&e))?;

    let lines = console.perform(action).await?;
    let frames = lines.map(|line| Ok(Frame::data(format!("{line}\n").into())));
    Ok(("application/x-ndjson", StreamBody::new(frames).boxed_unsync()))
}

/// Returns whether a request names a loopback host and, if it has an origin, comes from that host.
/// Any port is accepted, because an SSH tunnel may change it.
fn is_local(headers: &HeaderMap) -> bool {
    let Some(Ok(host)) = headers.get(header::HOST).map(HeaderValue::to_str) else { return false };
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    if !["127.0.0.1", "localhost", "[::1]"].contains(&name) {
        return false;
    }

    headers.get_all(header::ORIGIN).iter().all(|origin| *origin == format!("http://{host}"))
}
