//! The peer endpoints for comparing state and for repairing a member. Go etcd responds to them with
//! status 404. IDs in paths are hexadecimal, and requests must carry `X-Etcd-Cluster-ID`.
//!
//! | Request | Response |
//! |---|---|
//! | `GET /oxetcd/v1/digests/<receiver's ID>` | pairs of raft index and state digest, u64 BE |
//! | `GET /oxetcd/v1/database/<sender's ID>` | a database snapshot, or status 409 and the reason |

use crate::check::{CLUSTER_ID, CLUSTER_ID_MISMATCH, hex, parse_hex};
use crate::client::{PeerClient, PeerError, request, with_header};
use crate::http::{HttpClient, OutgoingBody, RESPONSE_MAX, format_error, next_chunk, read_body};
use crate::serve::{Body, PeerResponse, RequestHandler, error, not_allowed};
use crate::url::Url;
use api::{ClusterId, Identity, LogIndex, MemberId};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use std::collections::BTreeMap;
use tokio::time::timeout;

pub(crate) const DIGESTS: &str = "/oxetcd/v1/digests/";
pub(crate) const DATABASE: &str = "/oxetcd/v1/database/";

impl RequestHandler {
    /// Serves both endpoints.
    pub(crate) async fn integrity(&mut self, request: &Request<Incoming>) -> PeerResponse {
        if request.method() != Method::GET {
            return not_allowed(Some("GET"));
        }
        if request.headers().get(CLUSTER_ID) != Some(&self.shared.cluster) {
            return error(StatusCode::PRECONDITION_FAILED, CLUSTER_ID_MISMATCH);
        }
        let id =
            |prefix| request.uri().path().strip_prefix(prefix).and_then(parse_hex).map(MemberId);
        if id(DIGESTS) == Some(self.shared.identity.member) {
            let body = encode_digests(&self.shared.local.digests());
            return PeerResponse::new(Body::new(OutgoingBody::full(body)));
        }
        let Some(peer) = id(DATABASE) else {
            return error(StatusCode::NOT_FOUND, "unknown member ID");
        };
        self.start_responding();
        match self.shared.local.database_for(peer).await.unwrap_or(Err(api::Error::Stopped)) {
            Ok(db) => {
                let (chunks, body) = tokio::sync::mpsc::channel(crate::snapshot::QUEUE);
                self.shared
                    .spawn(async move { crate::snapshot::feed(&chunks, Bytes::new(), &db).await });
                PeerResponse::new(Body::new(OutgoingBody::Chunked(body)))
            }
            Err(e) => error(StatusCode::CONFLICT, e.message()),
        }
    }
}

pub(crate) fn encode_digests(digests: &BTreeMap<LogIndex, u64>) -> Vec<u8> {
    digests
        .iter()
        .flat_map(|(index, digest)| [index.0, *digest])
        .flat_map(u64::to_be_bytes)
        .collect()
}

pub(crate) fn parse_digests(body: &[u8]) -> Option<BTreeMap<LogIndex, u64>> {
    let (pairs, []) = body.as_chunks() else { return None };
    let pairs = pairs.iter().map(|pair| u128::from_be_bytes(*pair));
    Some(pairs.map(|pair| (LogIndex((pair >> 64) as u64), pair as u64)).collect())
}

fn get(prefix: &str, id: MemberId, cluster: ClusterId) -> Result<Request<OutgoingBody>, PeerError> {
    let request = request(Method::GET, &format!("{prefix}{id:x}"), OutgoingBody::empty())?;
    with_header(request, CLUSTER_ID, &hex(cluster))
}

/// Fetches the state digests of `peer`, by raft index.
///
/// # Errors
/// Fails if the request fails, or if Go etcd or another member runs at `url`.
pub async fn digests(
    client: &PeerClient,
    url: &Url,
    peer: Identity,
) -> Result<BTreeMap<LogIndex, u64>, PeerError> {
    let response =
        client.send(url, get(DIGESTS, peer.member_id, peer.cluster_id)?, RESPONSE_MAX).await?;
    let digests = parse_digests(&response.body).filter(|_| response.status == StatusCode::OK);
    digests.ok_or_else(|| response.unexpected("invalid digest response"))
}

/// Downloads the leader's database for the damaged member `local`, and passes each part to `write`.
/// The client's timeout applies to each part.
///
/// # Errors
/// Fails if the peer refuses, the transfer is interrupted, or `write` returns `false`.
pub async fn database(
    client: &PeerClient,
    url: &Url,
    local: Identity,
    mut write: impl FnMut(&[u8]) -> bool,
) -> Result<(), PeerError> {
    let timed_out = |_| "request timed out".to_owned();
    let mut conn = HttpClient::new(client.dialer.clone(), None, None);
    let response = conn.send(url, get(DATABASE, local.member_id, local.cluster_id)?);
    let (head, mut body) =
        timeout(client.timeout, response).await.map_err(timed_out)??.into_parts();
    if head.status == StatusCode::NOT_FOUND {
        return Err("this member cannot repair peers; it probably runs Go etcd".to_owned().into());
    }
    if head.status != StatusCode::OK {
        let text =
            timeout(client.timeout, read_body(body, RESPONSE_MAX)).await.map_err(timed_out)??;
        return Err(String::from_utf8_lossy(&text).trim().to_owned().into());
    }
    while let Some(chunk) =
        timeout(client.timeout, next_chunk(&mut body)).await.map_err(timed_out)?
    {
        if !write(&chunk.map_err(|e| format_error(&e))?) {
            return Err("the download was canceled".to_owned().into());
        }
    }
    Ok(())
}
