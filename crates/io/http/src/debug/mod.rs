//! Debug endpoints. Profiles need `--enable-pprof` or the debug log level. As in Go etcd, any
//! client with HTTP access to the client port can read them.

pub(crate) mod expvar;
#[cfg(feature = "pprof")]
pub(crate) mod pprof;
#[cfg(not(feature = "pprof"))]
mod pprof {
    use super::{Body, Incoming, Response};

    pub(super) async fn serve(_name: &str, _query: &str, _body: Incoming) -> Response<Body> {
        let reason = "profiles are unavailable: this program was built without the pprof feature";
        crate::util::error(http::StatusCode::NOT_IMPLEMENTED, reason)
    }
}

use crate::util::redirect_to_directory;
use grpc::handler::Body;
use http::{Request, Response};
use hyper::body::Incoming;

/// Serves `/debug/pprof/`. Returns `None` for any other path.
pub async fn profiles(request: Request<Incoming>) -> Option<Response<Body>> {
    let uri = request.uri().clone();
    serve_profiles(uri.path(), request).await
}

/// Like [`profiles`], for a `path` that is already percent-decoded.
pub(crate) async fn serve_profiles(
    path: &str,
    request: Request<Incoming>,
) -> Option<Response<Body>> {
    if path == "/debug/pprof" {
        return Some(redirect_to_directory(request.method(), "/debug/pprof/"));
    }

    let name = path.strip_prefix("/debug/pprof/")?;
    let (head, body) = request.into_parts();
    Some(pprof::serve(name, head.uri.query().unwrap_or_default(), body).await)
}
