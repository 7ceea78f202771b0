//! `POST /oxetcd/v1/renewals`, which renews many leases in one round trip. Go etcd lacks it.
//!
//! The request lists lease IDs. The response streams pairs of a position in that list and a TTL in
//! seconds, which is 0 for a lease that does not exist. All are big-endian 64-bit integers.
//!
//! Each result is sent when it is ready, because the renewal of an expired or unknown lease waits
//! for apply. The response ends after a second, and a lease without a result must be renewed again.

use crate::check::from_member;
use crate::client::{PeerClient, request};
use crate::error::{PeerError, format_error};
use crate::http::{OutgoingBody, next_chunk};
use crate::local::ForwardedLeaseError;
use crate::serve::{AbortConnection, Body, PeerResponse, RequestHandler};
use crate::url::Url;
use api::LeaseId;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use oxetcd_net::producer;
use std::io;
use std::pin::pin;

pub(crate) const PATH: &str = "/oxetcd/v1/renewals";
/// Maximum number of leases in one request.
pub const RENEWALS_MAX: usize = 4096;
/// Size of one lease's result in bytes.
const RESULT_LEN: usize = 16;

/// Whether a leader takes batches of renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewals {
    Served,
    /// The leader lacks the endpoint, or a proxy passes only Go etcd's paths.
    Unsupported,
}

/// Renews leases on the leader. Calls `on_result` with a position in `ids` and that lease's TTL in
/// seconds, which is 0 if it does not exist.
///
/// # Errors
/// The request failed, or the response is invalid. The results so far still hold.
pub async fn renew_leases(
    client: &PeerClient,
    url: &Url,
    ids: &[LeaseId],
    mut on_result: impl FnMut(usize, i64),
) -> Result<Renewals, PeerError> {
    let body: Vec<u8> = ids.iter().flat_map(|id| id.0.to_be_bytes()).collect();
    let request = request(Method::POST, PATH, OutgoingBody::full(body))?;

    let read = |response: Response<Incoming>| async move {
        let (head, mut body) = response.into_parts();
        if from_member(head.status, &head.headers).is_err() {
            return Ok(Renewals::Unsupported);
        }
        if head.status != StatusCode::OK {
            return Err(format!("renewals: http status {}", head.status.as_u16()).into());
        }

        let mut results = BytesMut::new();
        while let Some(data) = next_chunk(&mut body).await {
            results.extend_from_slice(&data.map_err(|e| format_error(&e))?);

            while results.len() >= RESULT_LEN {
                let position = usize::try_from(results.get_u64()).ok().filter(|n| *n < ids.len());
                let position = position.ok_or_else(|| "renewals: invalid position".to_owned())?;
                on_result(position, results.get_i64());
            }
        }
        Ok(Renewals::Served)
    };
    client.exchange(url, request, read).await
}

fn decode_ids(body: Bytes) -> Result<Vec<LeaseId>, ()> {
    let (ids, []) = body.as_chunks() else { return Err(()) };
    Ok(ids.iter().map(|id| LeaseId(i64::from_be_bytes(*id))).collect())
}

impl RequestHandler {
    pub(crate) async fn renewals(
        &mut self,
        request: Request<Incoming>,
    ) -> Result<PeerResponse, AbortConnection> {
        let ids = match self.lease_request(request, decode_ids).await? {
            Ok(ids) => ids,
            Err(rejection) => return Ok(self.with_cluster_id(rejection)),
        };

        let pending = FuturesUnordered::new();
        for (position, id) in (0u64..).zip(ids) {
            let reply = self.shared.local.renew_lease(id);
            pending.push(async move { (position, reply.await) });
        }

        let aborted = || io::Error::other("the renewals were aborted");
        let chunks = producer::spawn(1, aborted, |chunks| async move {
            let timeout = tokio::time::sleep(crate::endpoints::APPLY_TIMEOUT);
            let mut replies = pin!(pending.take_until(timeout).ready_chunks(RENEWALS_MAX));

            while let Some(ready) = replies.next().await {
                let mut chunk = BytesMut::new();
                for (position, reply) in ready {
                    let ttl = match reply {
                        Ok(Ok(ttl)) => ttl,
                        Ok(Err(ForwardedLeaseError::NotFound)) => 0,
                        Ok(Err(_)) | Err(_) => continue,
                    };
                    chunk.put_u64(position);
                    chunk.put_i64(ttl);
                }
                let _ = chunks.send(chunk.freeze()).await;
            }
            Ok(())
        });

        Ok(self.with_cluster_id(Response::new(Body::new(OutgoingBody::Chunked(chunks)))))
    }
}
