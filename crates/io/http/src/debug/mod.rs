//! Debug endpoints. Profiles need `--enable-pprof` or the debug log level. As in Go etcd, any
//! client with HTTP access to the client port can read them.

pub(crate) mod header_log;
pub(crate) mod pprof;

use crate::plain::{self, HttpConfig};
use crate::response_body::Body;
use http::Response;
use http::{Request, StatusCode};
use hyper::body::Incoming;

/// Serves `/debug/pprof/` for a proxy. Returns `None` for any other path.
pub async fn profiles(
    request: Request<Incoming>,
) -> Option<Response<impl http_body::Body<Data = bytes::Bytes, Error = std::convert::Infallible>>> {
    let config = HttpConfig { profiles: true, ..HttpConfig::default() };
    let path = request.uri().path().to_owned();
    if path != "/debug/pprof" && !path.starts_with("/debug/pprof/") {
        return None;
    }
    Some(serve(&config, &path, request).await)
}

/// Serves the paths under `/debug/`, except `/debug/vars`.
pub(crate) async fn serve(
    config: &HttpConfig,
    path: &str,
    request: Request<Incoming>,
) -> Response<Body> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    match path {
        "/debug/pprof" if config.profiles => {
            plain::redirect_to_directory(request.method(), "/debug/pprof/")
        }
        _ => match path.strip_prefix("/debug/pprof/").filter(|_| config.profiles) {
            Some(name) => pprof::serve(name, &query, request.into_body()).await,
            None => plain::error(StatusCode::NOT_FOUND, "404 page not found"),
        },
    }
}
