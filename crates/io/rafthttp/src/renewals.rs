//! `POST /oxetcd/v1/renewals`, which renews many leases in one round trip. Go etcd lacks it.
//!
//! The request lists lease IDs, and the response has a result for each, all as big-endian 64-bit
//! integers. A result is the TTL in seconds, 0 for a lease that does not exist, or -1 if the
//! renewal must be sent again.

use crate::client::{PeerClient, PeerError, request};
use crate::http::OutgoingBody;
use crate::local::ForwardedLeaseError;
use crate::serve::{AbortConnection, PeerResponse, RequestHandler, plain};
use crate::url::Url;
use api::LeaseId;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

pub(crate) const PATH: &str = "/oxetcd/v1/renewals";
/// Maximum number of leases in one request.
pub const RENEWALS_MAX: usize = 4096;
const RETRY: i64 = -1;
/// How long the leader waits for a further result once it has one. The renewal of an expired or
/// unknown lease waits for apply, which must not delay the others.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);

fn encode(numbers: impl Iterator<Item = i64>) -> Vec<u8> {
    numbers.flat_map(i64::to_be_bytes).collect()
}

fn decode(body: &Bytes) -> Option<Vec<i64>> {
    let (numbers, []) = body.as_chunks() else { return None };
    Some(numbers.iter().copied().map(i64::from_be_bytes).collect())
}

/// Renews leases on the leader. Returns `None` if it lacks this endpoint. Otherwise each lease has
/// its TTL in seconds, which is 0 if it does not exist, or `None` if it must be renewed again.
///
/// # Errors
/// The request failed, or the response is invalid.
pub async fn renew_leases(
    client: &PeerClient,
    url: &Url,
    ids: &[LeaseId],
) -> Result<Option<Vec<Option<i64>>>, PeerError> {
    let body = encode(ids.iter().map(|id| id.0));
    let request = request(Method::POST, PATH, OutgoingBody::full(body))?;
    let response = client.send(url, request, crate::http::RESPONSE_MAX).await?;

    // A proxy that passes only Go etcd's paths may refuse this one with any such status.
    if response.status.is_client_error() {
        return Ok(None);
    }
    crate::check::from_member(response.status, &response.headers)?;

    let results = decode(&response.body).filter(|results| results.len() == ids.len());
    let results = results.ok_or_else(|| response.unexpected("invalid renewals in response"))?;
    Ok(Some(results.into_iter().map(|ttl| (ttl >= 0).then_some(ttl)).collect()))
}

impl RequestHandler {
    pub(crate) async fn renewals(
        &mut self,
        request: Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        let ids = match self.lease_request(request, |body| decode(&body).ok_or(())).await? {
            Ok(ids) => ids,
            Err(rejection) => return Ok(rejection),
        };

        let mut pending = FuturesUnordered::new();
        for (index, id) in ids.iter().enumerate() {
            let reply = self.shared.local.renew_lease(LeaseId(*id));
            pending.push(async move { (index, reply.await) });
        }

        let mut results = vec![RETRY; ids.len()];
        let mut deadline = Instant::now() + crate::endpoints::APPLY_TIMEOUT;
        while let Ok(Some((index, reply))) = timeout_at(deadline, pending.next()).await {
            results[index] = match reply {
                Ok(Ok(ttl)) => ttl,
                Ok(Err(ForwardedLeaseError::NotFound)) => 0,
                Ok(Err(_)) | Err(_) => continue,
            };
            deadline = Instant::now() + STRAGGLER_TIMEOUT;
        }

        let kind = HeaderValue::from_static("application/octet-stream");
        Ok(self.with_cluster_id(plain(StatusCode::OK, kind, encode(results.into_iter()))))
    }
}
