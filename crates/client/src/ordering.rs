//! Monotonic reads (clientv3's `ordering`). A lagging member may serve a serializable read, so a
//! response with an older revision than one already seen is discarded and the read is retried on
//! another member.

use crate::client::Client;
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use pb::request_op::Request;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// Number of attempts per endpoint after which a read concludes that no member has reached the
/// highest revision seen. The count is per call, whereas clientv3's
/// `NewOrderViolationSwitchEndpointClosure` counts across all calls.
const ROUNDS_MAX: usize = 5;

/// A client whose reads never return an older revision than earlier reads. Clones share the highest
/// revision seen.
#[derive(Clone, Debug)]
pub struct Ordered {
    client: Client,
    seen: MaxRevision,
}

/// The highest revision seen in any response.
#[derive(Clone, Debug, Default)]
struct MaxRevision(Arc<AtomicI64>);

impl MaxRevision {
    /// Records a response's revision and returns whether it is at least `before`, the highest
    /// revision seen when the request was sent.
    fn observe(&self, before: i64, header: Option<&pb::ResponseHeader>) -> bool {
        let revision = header.map_or(0, |header| header.revision);
        self.0.fetch_max(revision, Ordering::AcqRel);
        revision >= before
    }

    fn get(&self) -> i64 {
        self.0.load(Ordering::Acquire)
    }
}

impl Client {
    /// Returns a client whose reads never go back to an older revision.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// let get = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    /// let ordered = client.ordered();
    /// let first = ordered.range(get.clone()).await?;
    /// assert!(ordered.range(get).await?.revision() >= first.revision());
    /// # Ok(()) });
    /// ```
    pub fn ordered(&self) -> Ordered {
        Ordered { client: self.clone(), seen: MaxRevision::default() }
    }
}

impl Ordered {
    /// Returns a handle that shares the highest revision seen but uses another client of the same
    /// cluster, for example one with a different token.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// let get = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    /// # let ordered = client.ordered();
    /// let timed = ordered.with_client(client.with_timeout(std::time::Duration::from_secs(60)));
    /// timed.range(get).await?;
    /// # Ok(()) });
    /// ```
    pub fn with_client(&self, client: Client) -> Ordered {
        Ordered { client, seen: self.seen.clone() }
    }

    /// Reads keys at the highest revision seen so far, or later.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// let get = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    /// assert_eq!(client.ordered().range(get).await?.count, 0);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error, the deadline expires, or no member has reached that
    /// revision.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let before = self.seen.get();

        for _ in 0..self.attempts() {
            let response = self.client.send(request.clone()).await?;
            let is_fresh = self.seen.observe(before, response.header.as_ref());
            if is_fresh {
                return Ok(response);
            }
        }

        Err(Error::NoGreaterRevision)
    }

    /// Executes a transaction. A read-only transaction is resent if its response is older than the
    /// highest revision seen. One that may write is never resent, because it always runs at the
    /// latest revision.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// assert!(client.ordered().txn(pb::TxnRequest::default()).await?.succeeded);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error, the deadline expires, or no member has reached the
    /// highest revision seen.
    ///
    /// # Cancel safety
    /// If this method is dropped, the request may or may not be applied.
    pub async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let before = self.seen.get();

        for _ in 0..self.attempts() {
            let response = self.client.send(request.clone()).await?;
            let is_fresh = self.seen.observe(before, response.header.as_ref());
            if is_fresh || has_writes(&request) {
                return Ok(response);
            }
        }

        Err(Error::NoGreaterRevision)
    }

    fn attempts(&self) -> usize {
        self.client.pool.len().saturating_mul(ROUNDS_MAX).saturating_add(1)
    }
}

/// Returns whether either branch of a transaction contains a write.
pub fn has_writes(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Request::RequestRange(_)) | None => false,
        Some(Request::RequestTxn(txn)) => has_writes(txn),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_revisions_are_rejected() {
        let seen = MaxRevision::default();
        let header = |revision| pb::ResponseHeader { revision, ..Default::default() };
        let take = |revision| seen.observe(seen.get(), Some(&header(revision)));

        assert_eq!([5, 5, 4, 7, 6, 7].map(take), [true, true, false, true, false, true]);

        // Revision 4 is accepted although 7 has been seen, because the highest revision seen was 3
        // when its request was sent.
        assert!(seen.observe(3, Some(&header(4))));
    }
}
