//! The proxy's KV service: namespacing, read ordering, response caching and key leasing.

use super::cache::Cache;
use super::call::Asked;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use client::{Client, Leasing, Namespace, Ordered};
use parking_lot::Mutex;
use pb::request_op::Request;
use rpc::metrics;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// How long to assume that auth is disabled after an unauthenticated request succeeds. Cached data was read without credentials, so it must not be served once auth is enabled.
const OPEN_FOR: Duration = Duration::from_secs(1);
/// How long a read of a leased key waits for the cluster to confirm that auth is disabled.
const LEASED_WAIT: Duration = Duration::from_millis(200);

/// The proxy's implementation of the KV service.
#[derive(Debug)]
pub struct Kv {
    client: Client,
    pub namespace: Option<Namespace>,
    /// Enforces monotonic read revisions, if `--experimental-serializable-ordering` is set.
    ordered: Option<Ordered>,
    /// Serves linearizable reads of leased keys locally, if `--experimental-leasing-prefix` is set.
    leasing: Option<Leasing>,
    cache: Cache,
    /// When the last successful unauthenticated probe was sent.
    open: Mutex<Option<Instant>>,
    /// When an auth probe last timed out or found the cluster unavailable.
    silent: Mutex<Option<Instant>>,
}

impl Kv {
    pub fn new(client: Client, namespace: Option<Namespace>, ordered: Option<Ordered>, leasing: Option<Leasing>) -> Kv {
        Kv {
            client,
            namespace,
            ordered,
            leasing,
            cache: Cache::default(),
            open: Mutex::default(),
            silent: Mutex::default(),
        }
    }

    /// Returns whether the cache may be used: the request has no auth token and read ordering is disabled.
    fn is_kept(&self, asked: &Asked) -> bool {
        asked.token.is_none() && self.ordered.is_none()
    }

    /// Checks that the caller may be served from memory. For a caller without a token, probes whether auth is disabled, unless that was confirmed recently.
    async fn admit(&self, asked: &Asked) -> Result<(), Status> {
        let is_open = self.open.lock().is_some_and(|sent| sent.elapsed() < OPEN_FOR);
        if asked.token.is_some() || is_open {
            return Ok(());
        }
        let sent = Instant::now();
        let anything =
            pb::RangeRequest { key: "\0".into(), serializable: true, count_only: true, ..Default::default() };
        asked.speaker(&self.client).range(anything).await?;
        *self.open.lock() = Some(sent);
        Ok(())
    }

    /// Like `check_auth`, but succeeds if the cluster is unreachable, because leased keys must stay readable then. The lease bounds the exposure, since it cannot be renewed without credentials once auth is enabled.
    async fn admit_leased(&self, asked: &Asked) -> Result<(), Status> {
        let is_silent = || self.silent.lock().is_some_and(|at| at.elapsed() < OPEN_FOR);
        if self.leasing.is_none() || is_silent() {
            return Ok(());
        }
        match tokio::time::timeout(LEASED_WAIT, self.admit(asked)).await {
            Ok(Err(status)) if !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) => Err(status),
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => {
                *self.silent.lock() = Some(Instant::now());
                Ok(())
            }
        }
    }

    /// Discards the assumption that auth is disabled. Called after forwarding AuthEnable.
    pub fn doubt(&self) {
        *self.open.lock() = None;
    }

    pub async fn range(&self, asked: Asked, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let is_kept = self.is_kept(&asked);
        if request.serializable && is_kept {
            let found = self.cache.find(&request).map_err(|e| {
                metrics::PROXY_HITS.add(1);
                Status::from(client::Error::of(&e))
            })?;
            if let Some(response) = found {
                self.admit(&asked).await?;
                metrics::PROXY_HITS.add(1);
                return Ok(response);
            }
            metrics::PROXY_MISSES.add(1);
        }
        let reading = self.cache.reading();
        let mut inner = request.clone();
        if let Some(namespace) = &self.namespace {
            namespace.range(&mut inner)?;
        }
        self.admit_leased(&asked).await?;
        let client = asked.speaker(&self.client);
        let mut response = match (&self.leasing, &self.ordered) {
            // A leased key is always current, so it needs no ordering check.
            (Some(leasing), _) if !inner.serializable => leasing.with(client).range(inner).await?,
            (_, Some(ordered)) => ordered.with(client).range(inner).await?,
            (Some(leasing), None) => leasing.with(client).range(inner).await?,
            (None, None) => client.range(inner).await?,
        };
        if let Some(namespace) = &self.namespace {
            namespace.ranged(&mut response);
        }
        if is_kept {
            reading.keep(&request, &response);
        }
        drop(reading);
        self.count();
        Ok(response)
    }

    pub async fn put(&self, asked: Asked, mut request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        let written = Written::of(self, vec![(request.key.clone(), Bytes::new())]);
        if let Some(namespace) = &self.namespace {
            namespace.put(&mut request)?;
        }
        let client = asked.speaker(&self.client);
        let mut response = match &self.leasing {
            Some(leasing) => leasing.with(client).put(request).await?,
            None => client.put(request).await?,
        };
        if let Some(namespace) = &self.namespace {
            namespace.put_done(&mut response);
        }
        written.at(response.header.as_ref());
        Ok(response)
    }

    pub async fn delete_range(
        &self,
        asked: Asked,
        mut request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let written = Written::of(self, vec![(request.key.clone(), request.range_end.clone())]);
        if let Some(namespace) = &self.namespace {
            namespace.delete_range(&mut request)?;
        }
        let client = asked.speaker(&self.client);
        let mut response = match &self.leasing {
            Some(leasing) => leasing.with(client).delete_range(request).await?,
            None => client.delete_range(request).await?,
        };
        if let Some(namespace) = &self.namespace {
            namespace.deleted(&mut response);
        }
        written.at(response.header.as_ref());
        Ok(response)
    }

    pub async fn txn(&self, asked: Asked, mut request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        let mut ranges = Vec::new();
        collect_written(&request, &mut ranges);
        let written = Written::of(self, ranges);
        if let Some(namespace) = &self.namespace {
            namespace.txn(&mut request)?;
        }
        self.admit_leased(&asked).await?;
        let client = asked.speaker(&self.client);
        let mut response = match (&self.leasing, &self.ordered) {
            (Some(leasing), _) => leasing.with(client).txn(request).await?,
            (None, Some(ordered)) => ordered.with(client).txn(request).await?,
            (None, None) => client.txn(request).await?,
        };
        if let Some(namespace) = &self.namespace {
            namespace.txn_done(&mut response);
        }
        written.at(response.header.as_ref());
        Ok(response)
    }

    pub async fn compact(
        &self,
        asked: Asked,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        let revision = request.revision;
        let response = asked.speaker(&self.client).compact(request).await?;
        self.cache.compact(revision);
        Ok(response)
    }

    fn count(&self) {
        metrics::PROXY_KEYS.set(i64::try_from(self.cache.len()).unwrap_or(i64::MAX));
    }
}

/// Invalidates the cached ranges of a write before it is sent, and again on drop, whether or not it succeeded.
struct Written<'a> {
    kv: &'a Kv,
    ranges: Vec<(Bytes, Bytes)>,
}

impl Written<'_> {
    fn of(kv: &Kv, ranges: Vec<(Bytes, Bytes)>) -> Written<'_> {
        let written = Written { kv, ranges };
        written.invalidate();
        written
    }

    /// Records the revision of the completed write.
    fn at(self, header: Option<&pb::ResponseHeader>) {
        self.kv.cache.written(header.map_or(0, |header| header.revision));
    }

    fn invalidate(&self) {
        self.ranges.iter().for_each(|(key, end)| self.kv.cache.invalidate(key, end));
        self.kv.count();
    }
}

impl Drop for Written<'_> {
    fn drop(&mut self) {
        self.invalidate();
    }
}

/// Collects the ranges that a transaction may write. As in Go etcd, compared ranges are included, because the comparison may reveal newer data than the cache holds.
fn collect_written(txn: &pb::TxnRequest, ranges: &mut Vec<(Bytes, Bytes)>) {
    ranges.extend(txn.compare.iter().map(|compare| (compare.key.clone(), compare.range_end.clone())));
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) => ranges.push((put.key.clone(), Bytes::new())),
            Some(Request::RequestDeleteRange(delete)) => ranges.push((delete.key.clone(), delete.range_end.clone())),
            Some(Request::RequestTxn(txn)) => collect_written(txn, ranges),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}
