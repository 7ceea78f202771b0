//! The peer endpoints for comparing, repairing and inspecting members. Go etcd responds to them
//! with status 404. The member defines the bodies, and decides who may have its database.
//!
//! | Request | Response |
//! |---|---|
//! | `GET /oxetcd/v1/status` | the status of the process, also before it runs a member |
//! | `POST /oxetcd/v1/database` | a database snapshot, or status 409 and the reason |
//! | `GET /oxetcd/v1/inspection` | an `oxetcdpb.Inspection`, or status 409 and the reason |
//! | `GET /oxetcd/v1/backup-secret` | the key of the MACs in a backup's names, or nothing |

use crate::check::not_from_member;
use crate::client::{PeerClient, request, versions};
use crate::error::{PeerError, format_error};
use crate::http::{HttpClient, OutgoingBody, RESPONSE_MAX, next_chunk, read_body};
use crate::serve::{Body, PeerResponse, RequestHandler, error, not_allowed, plain};
use crate::url::Url;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use tokio::time::timeout;

pub(crate) const STATUS: &str = "/oxetcd/v1/status";
pub(crate) const DATABASE: &str = "/oxetcd/v1/database";
pub(crate) const INSPECTION: &str = "/oxetcd/v1/inspection";
pub(crate) const BACKUP_SECRET: &str = "/oxetcd/v1/backup-secret";
/// Maximum size of an inspection, in bytes. It usually has about 200 kB, mostly metrics.
const INSPECTION_MAX: usize = 8 << 20;
/// Maximum size of a request for the database, in bytes.
const REQUEST_MAX: usize = 4096;
/// The magic number of a bbolt file, and its offset after the header of the first page.
const MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const MAGIC_OFFSET: usize = 16;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const BINARY: HeaderValue = HeaderValue::from_static("application/octet-stream");
const PROTOBUF: HeaderValue = HeaderValue::from_static("application/protobuf");

/// Responds to a request for `status`.
pub(crate) fn status_response(request: &Request<Incoming>, status: Bytes) -> PeerResponse {
    if request.method() != Method::GET {
        return not_allowed(Some("GET"));
    }
    plain(StatusCode::OK, JSON, status)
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

    /// Serves a peer that continues this member's backup.
    pub(crate) fn backup_secret(&self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }
        plain(StatusCode::OK, BINARY, self.shared.local.backup_secret())
    }

    /// Serves a peer that inspects this member on behalf of an operator.
    pub(crate) async fn inspection(&self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }

        match self.shared.local.inspection().await.unwrap_or(Err(api::Error::Stopped)) {
            Ok(body) => plain(StatusCode::OK, PROTOBUF, body),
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

    // The body proves nothing, because even an empty one is a valid message.
    let is_protobuf = response.headers.get(CONTENT_TYPE) == Some(&PROTOBUF);
    match response.status {
        StatusCode::OK if is_protobuf => Ok(response.body),
        _ => Err(response.unexpected("the peer cannot be inspected")),
    }
}

/// Fetches the backup secret of the member at `url`. The caller must check its ID.
///
/// # Errors
/// Fails if the request fails, or the peer is Go etcd.
pub async fn backup_secret(client: &PeerClient, url: &Url) -> Result<Bytes, PeerError> {
    let request = request(Method::GET, BACKUP_SECRET, OutgoingBody::empty())?;
    let response = client.send(url, request, RESPONSE_MAX).await?;

    match response.status {
        StatusCode::OK => Ok(response.body),
        _ => Err(response.unexpected("the peer has no backup secret")),
    }
}

/// Fetches the status of the process at `url`, which the caller must decode before it trusts the
/// response. Returns `None` if it is Go etcd.
///
/// # Errors
/// Fails if the request fails, or if neither oxetcd nor Go etcd has responded.
pub async fn status(client: &PeerClient, url: &Url) -> Result<Option<Bytes>, PeerError> {
    let request = request(Method::GET, STATUS, OutgoingBody::empty())?;
    let response = client.send(url, request, RESPONSE_MAX).await?;

    match response.status {
        StatusCode::OK => Ok(Some(response.body)),
        // Proxies that are written in Go send the same text, but report no etcd version.
        StatusCode::NOT_FOUND if response.is_error("404 page not found") => {
            versions(client, url).await.map_err(|_| not_from_member(response.status))?;
            Ok(None)
        }
        other => Err(not_from_member(other).into()),
    }
}

/// Requests the database of the peer at `url` with this `body`, and passes each part to `write`.
/// The client's timeout applies to each part.
///
/// # Errors
/// Fails if the peer refuses, the transfer is interrupted or is no database, or `write` returns
/// `false`. The caller must then discard what it has written.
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

    let mut start: Vec<u8> = Vec::new();
    while let Some(chunk) =
        timeout(client.timeout, next_chunk(&mut body)).await.map_err(timed_out)?
    {
        let chunk = chunk.map_err(|e| format_error(&e))?;
        start.extend(chunk.iter().take(MAGIC_OFFSET + MAGIC.len() - start.len()));

        if !write(&chunk) {
            return Err("the download was canceled".to_owned().into());
        }
    }

    if start.get(MAGIC_OFFSET..) != Some(&MAGIC) {
        return Err(not_from_member(head.status).into());
    }
    Ok(())
}
