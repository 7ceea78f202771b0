//! Helpers that the endpoints share, mostly equivalents of Go's net/http and net/url.

use bytes::Bytes;
use grpc::handler::Body;
use http::header::{ALLOW, CONTENT_TYPE, LOCATION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Response, StatusCode};

pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Redirects a directory path without its trailing slash to `directory`, as Go's `ServeMux` does.
pub(crate) fn redirect_to_directory(method: &Method, directory: &'static str) -> Response<Body> {
    redirect(method, HeaderValue::from_static(directory))
}

/// Responds as Go's `http.Redirect` does with status 307.
pub(crate) fn redirect(method: &Method, location: HeaderValue) -> Response<Body> {
    let mut response = match *method {
        Method::GET | Method::HEAD => {
            let escapes =
                [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&#34;"), ('\'', "&#39;")];
            let mut link = String::from_utf8_lossy(location.as_bytes()).into_owned();
            for (from, to) in escapes {
                link = link.replace(from, to);
            }

            let html = HeaderValue::from_static("text/html; charset=utf-8");
            let page = format!("<a href=\"{link}\">Temporary Redirect</a>.\n\n");
            build_response(StatusCode::TEMPORARY_REDIRECT, html, page)
        }
        _ => Response::new(Body::Empty),
    };

    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, location);
    response
}

pub(crate) fn method_not_allowed() -> Response<Body> {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

pub(crate) fn not_found() -> Response<Body> {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Builds a plain text error response like Go's `http.Error`.
pub(crate) fn error(code: StatusCode, text: impl std::fmt::Display) -> Response<Body> {
    text_response(code, format!("{text}\n"))
}

/// Builds a plain text response with content type sniffing disabled.
pub(crate) fn text_response(code: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = build_response(code, TEXT, text);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(crate) fn build_response(
    code: StatusCode,
    content_type: HeaderValue,
    text: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Body::Text(text.into()));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Percent-decodes `text`, and also converts `+` to a space if `query` is set. Returns `None` for
/// an invalid escape or invalid UTF-8.
pub(crate) fn unescape(text: &str, query: bool) -> Option<String> {
    let mut bytes = text.bytes();
    let mut out = Vec::with_capacity(text.len());

    while let Some(byte) = bytes.next() {
        let decoded = match byte {
            b'%' => {
                let high = char::from(bytes.next()?).to_digit(16)?;
                let low = char::from(bytes.next()?).to_digit(16)?;
                u8::try_from(high * 16 + low).ok()?
            }
            b'+' if query => b' ',
            byte => byte,
        };
        out.push(decoded);
    }

    String::from_utf8(out).ok()
}

/// Runs `work` on the blocking thread pool so that it does not delay other calls on this thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| Err(e.to_string()))
}

/// Parses a query string into key-value pairs. As in Go, malformed pairs are skipped.
pub(crate) fn query_pairs(query: &str) -> Vec<(String, String)> {
    let parse_pair = |pair: &str| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        Some((unescape(key, true)?, unescape(value, true)?))
    };

    query
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.contains(';'))
        .filter_map(parse_pair)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unescape_decodes_percent_escapes() {
        assert_eq!(unescape("/v3/kv/r%61nge+", false).as_deref(), Some("/v3/kv/range+"));
        assert_eq!(unescape("a+b%2B", true).as_deref(), Some("a b+"));
        for bad in ["%", "%4", "%4g", "%ff"] {
            assert_eq!(unescape(bad, true), None, "{bad}");
        }
    }
}
