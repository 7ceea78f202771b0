//! The peer endpoints for comparing, repairing and inspecting members. Go etcd responds to them
//! with status 404. The member defines the bodies, and decides who may have its database.
//!
//! | Request | Response |
//! |---|---|
//! | `GET /oxetcd/v1/status` | the status of the process, also before it runs a member |
//! | `POST /oxetcd/v1/database` | a database snapshot, or status 409 and the reason |
//! | `GET /oxetcd/v1/inspection` | an `oxetcdpb.Inspection`, or status 409 and the reason |

use crate::client::{PeerClient, PeerError, request};
use crate::http::{HttpClient, OutgoingBody, RESPONSE_MAX, format_error, next_chunk, read_body};
use crate::serve::{Body, PeerResponse, RequestHandler, error, not_allowed, plain};
use crate::url::Url;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use tokio::time::timeout;

pub(crate) const STATUS: &str = "/oxetcd/v1/status";
pub(crate) const DATABASE: &str = "/oxetcd/v1/database";
pub(crate) const INSPECTION: &str = "/oxetcd/v1/inspection";
/// Maximum size of an inspection, in bytes. It usually has about 200 kB, mostly metrics.
const INSPECTION_MAX: usize = 8 << 20;
/// Maximum size of a request for the database, in bytes.
const REQUEST_MAX: usize = 4096;

/// Responds to a request for `status`.
pub(crate) fn status_response(request: &Request<Incoming>, status: Bytes) -> PeerResponse {
    if request.method() != Method::GET {
        return not_allowed(Some("GET"));
    }
    plain(StatusCode::OK, HeaderValue::from_static("application/json"), status)
}

impl RequestHandler {
    /// Serves a damaged peer's request for the database.
    pub(crate) async fn database(&mut self, request: Request<Incoming>) -> PeerResponse {
        if request.method() != Method::POST {
            return not_allowed(Some("POST"));
        }
        let Ok(body) = self.read(request.into_body(), REQUEST_MAX).await else {
            return error(StatusCode::BAD_REQUEST, "error reading request");
        };

        match self.shared.local.database(body).await.unwrap_or(Err(api::Error::Stopped)) {
            Ok(db) => {
                let (feeding, body) = crate::snapshot::streamed_body(Bytes::new(), db);
                self.shared.spawn(feeding);
                PeerResponse::new(Body::new(body))
            }
            Err(e) => error(StatusCode::CONFLICT, e.message()),
        }
    }

    /// Serves a peer that inspects this member on behalf of an operator.
    pub(crate) async fn inspection(&self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }

        let content_type = HeaderValue::from_static("application/protobuf");
        match self.shared.local.inspection().await.unwrap_or(Err(api::Error::Stopped)) {
            Ok(body) => plain(StatusCode::OK, content_type, body),
            Err(e) => error(StatusCode::CONFLICT, e.message()),
        }
    }
}

/// Fetches the encoded inspection of the member at `url`.
///
/// # Errors
/// Fails if the request fails, or the peer refuses it or is Go etcd.
pub async fn inspection(client: &PeerClient, url: &Url) -> Result<Bytes, PeerError> {
    let request = request(Method::GET, INSPECTION, OutgoingBody::empty())?;
    let response = client.send(url, request, INSPECTION_MAX).await?;

    match response.status {
        StatusCode::OK => Ok(response.body),
        _ => Err(response.unexpected("the peer cannot be inspected")),
    }
}

/// Fetches the status of the process at `url`. Returns `None` if it is Go etcd.
///
/// # Errors
/// Fails if the request fails.
pub async fn status(client: &PeerClient, url: &Url) -> Result<Option<Bytes>, PeerError> {
    let request = request(Method::GET, STATUS, OutgoingBody::empty())?;
    let response = client.send(url, request, RESPONSE_MAX).await?;

    match response.status {
        StatusCode::OK => Ok(Some(response.body)),
        StatusCode::NOT_FOUND => Ok(None),
        _ => Err(response.unexpected("invalid status response")),
    }
}

/// Requests the database of the peer at `url` with this `body`, and passes each part to `write`.
/// The client's timeout applies to each part.
///
/// # Errors
/// Fails if the peer refuses, the transfer is interrupted, or `write` returns `false`.
pub async fn database(
    client: &PeerClient,
    url: &Url,
    body: Vec<u8>,
    mut write: impl FnMut(&[u8]) -> bool,
) -> Result<(), PeerError> {
    let timed_out = |_| "request timed out".to_owned();
    let mut conn = HttpClient::new(client.dialer.clone(), None, None);
    let request = request(Method::POST, DATABASE, OutgoingBody::full(body))?;
    let response = timeout(client.timeout, conn.send(url, request)).await.map_err(timed_out)??;
    let (head, mut body) = response.into_parts();

    if head.status != StatusCode::OK {
        let text =
            timeout(client.timeout, read_body(body, RESPONSE_MAX)).await.map_err(timed_out)??;
        return Err(String::from_utf8_lossy(&text).trim().to_owned().into());
    }

    while let Some(chunk) =
        timeout(client.timeout, next_chunk(&mut body)).await.map_err(timed_out)?
    {
        let chunk = chunk.map_err(|e| format_error(&e))?;
        if !write(&chunk) {
            return Err("the download was canceled".to_owned().into());
        }
    }
    Ok(())
}
