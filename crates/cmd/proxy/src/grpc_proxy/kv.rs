//! The proxy's KV service: namespacing, read ordering, response caching and key leasing.

use super::cache::{Cache, covering_ranges};
use super::call::CallContext;
use super::locks::LockWrite;
use super::response::Outgoing;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use client::{Leasing, Method, Namespace, Ordered};
use parking_lot::Mutex;
use pb::request_op::Request;
use prost::Message as _;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// How long to assume that auth is disabled after an unauthenticated request succeeds. Cached data
/// was read without credentials, so it must not be served once auth is enabled.
const AUTH_PROBE_TTL: Duration = Duration::from_secs(1);
/// How long to wait for the cluster to confirm that auth is disabled before serving a key cached
/// under `--experimental-leasing-prefix`. On timeout the key is served anyway, because such keys
/// must stay readable while the cluster is unreachable.
const LEASED_AUTH_PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The proxy's implementation of the KV service.
#[derive(Debug)]
pub struct Kv {
    pub namespace: Option<Namespace>,
    /// Enforces monotonic read revisions, if `--experimental-serializable-ordering` is set.
    ordered: Option<Ordered>,
    /// Set by `--experimental-leasing-prefix`. Takes ownership of keys under a lease so that
    /// linearizable reads of them can be served from the proxy's memory.
    leasing: Option<Leasing>,
    cache: Cache,
    /// When the proxy last sent a successful test read without a token, which proves that auth was
    /// disabled. The result is trusted for `AUTH_PROBE_TTL`.
    auth_disabled_at: Mutex<Option<Instant>>,
    /// When the read that tests whether auth is disabled last timed out or found the cluster
    /// unavailable. Key leasing skips that test for `AUTH_PROBE_TTL` afterwards.
    probe_failed_at: Mutex<Option<Instant>>,
}

impl Kv {
    pub fn new(
        namespace: Option<Namespace>,
        ordered: Option<Ordered>,
        leasing: Option<Leasing>,
    ) -> Kv {
        Kv {
            namespace,
            ordered,
            leasing,
            cache: Cache::default(),
            auth_disabled_at: Mutex::default(),
            probe_failed_at: Mutex::default(),
        }
    }

    /// Returns whether the range cache may be used: the request has no auth token and
    /// `--experimental-serializable-ordering` is off.
    fn is_cacheable(&self, context: &CallContext) -> bool {
        context.token.is_none() && self.ordered.is_none()
    }

    /// Checks that a caller without a token may be served cached data, which requires auth to be
    /// disabled. Tests this by sending the cluster an unauthenticated read, unless one succeeded
    /// within `AUTH_PROBE_TTL`.
    async fn check_auth(&self, context: &CallContext) -> Result<(), Status> {
        let is_auth_disabled =
            self.auth_disabled_at.lock().is_some_and(|sent| sent.elapsed() < AUTH_PROBE_TTL);
        if context.token.is_some() || is_auth_disabled {
            return Ok(());
        }

        let sent = Instant::now();
        let probe = pb::RangeRequest {
            key: "\0".into(),
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        context.upstream_client().send(probe).await?;

        *self.auth_disabled_at.lock() = Some(sent);
        Ok(())
    }

    /// Checks that auth is disabled before a caller without a token is served keys cached under
    /// `--experimental-leasing-prefix`. Succeeds if the cluster is unreachable, because those keys
    /// must stay readable then. If auth was enabled meanwhile, they are exposed only until the
    /// proxy's lease expires, since it cannot be renewed without credentials.
    async fn check_auth_leased(&self, context: &CallContext) -> Result<(), Status> {
        let probe_failed_recently = || {
            self.probe_failed_at
                .lock()
                .is_some_and(|failed_at| failed_at.elapsed() < AUTH_PROBE_TTL)
        };
        if self.leasing.is_none() || probe_failed_recently() {
            return Ok(());
        }

        match tokio::time::timeout(LEASED_AUTH_PROBE_TIMEOUT, self.check_auth(context)).await {
            Ok(Err(status))
                if !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) =>
            {
                Err(status)
            }
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => {
                *self.probe_failed_at.lock() = Some(Instant::now());
                Ok(())
            }
        }
    }

    /// Empties the range cache, to free memory for clients.
    pub fn clear_cache(&self) {
        self.cache.clear();
        self.update_cache_metric();
    }

    /// Discards the assumption that auth is disabled. Called after forwarding AuthEnable.
    pub fn reset_auth_probe(&self) {
        *self.auth_disabled_at.lock() = None;
    }

    pub async fn range(
        &self,
        context: CallContext,
        request: pb::RangeRequest,
    ) -> Result<Outgoing<()>, Status> {
        let is_cacheable = self.is_cacheable(&context);
        if request.serializable && is_cacheable {
            let found = self.cache.get(&request).map_err(|e| {
                metrics::PROXY_HITS.add(1);
                Status::from(client::Error::from_server_error(&e))
            })?;
            if let Some(response) = found {
                context.admit(response.len())?;
                self.check_auth(&context).await?;
                metrics::PROXY_HITS.add(1);
                return Ok(Outgoing::encoded(response));
            }
            metrics::PROXY_MISSES.add(1);
        }

        // Register the read before sending it, so that the cache notices writes that race with it.
        let read = self.cache.begin_read();
        let response = self.fetch_range(&context, request.clone()).await?;

        if is_cacheable {
            read.store(&request, &response);
        }
        drop(read);
        self.update_cache_metric();

        Ok(Outgoing::encoded(response))
    }

    /// Returns the encoded response to `request` from the cluster, or from the leased keys.
    async fn fetch_range(
        &self,
        context: &CallContext,
        mut request: pb::RangeRequest,
    ) -> Result<Bytes, Status> {
        if let Some(namespace) = &self.namespace {
            namespace.prefix_range(&mut request)?;
        }

        self.check_auth_leased(context).await?;
        let client = context.upstream_client();
        let mut response = match (&self.leasing, &self.ordered) {
            // A linearizable read through the key leasing cache is always current, so it skips the
            // check that revisions never go backward.
            (Some(leasing), _) if !request.serializable => {
                leasing.with_client(client).range(request).await?
            }
            (_, Some(ordered)) => ordered.with_client(client).range(request).await?,
            (Some(leasing), None) => leasing.with_client(client).range(request).await?,
            (None, None) if self.namespace.is_some() => client.send(request).await?,
            // Nothing changes the response, so it need not be decoded.
            (None, None) => return Ok(client.send_raw(request).await?),
        };

        if let Some(namespace) = &self.namespace {
            namespace.unprefix_range(&mut response);
        }
        Ok(response.encode_to_vec().into())
    }

    pub async fn put(
        &self,
        context: CallContext,
        mut request: pb::PutRequest,
    ) -> Result<pb::PutResponse, Status> {
        let guard = InvalidationGuard::new(self, vec![(request.key.clone(), Bytes::new())]);
        if let Some(namespace) = &self.namespace {
            namespace.prefix_put(&mut request)?;
        }

        let client = context.upstream_client();
        let mut response = match &self.leasing {
            Some(leasing) => leasing.with_client(client).put(request).await?,
            None => client.send(request).await?,
        };

        if let Some(namespace) = &self.namespace {
            namespace.unprefix_put(&mut response);
        }
        guard.complete(response.header.as_ref());
        Ok(response)
    }

    pub async fn delete_range(
        &self,
        context: CallContext,
        mut request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let guard =
            InvalidationGuard::new(self, vec![(request.key.clone(), request.range_end.clone())]);
        if let Some(namespace) = &self.namespace {
            namespace.prefix_delete_range(&mut request)?;
        }

        let client = context.upstream_client();
        let mut response = match &self.leasing {
            Some(leasing) => leasing.with_client(client).delete_range(request).await?,
            None => client.send(request).await?,
        };

        if let Some(namespace) = &self.namespace {
            namespace.unprefix_delete_range(&mut response);
        }
        guard.complete(response.header.as_ref());
        Ok(response)
    }

    pub async fn txn(
        &self,
        context: CallContext,
        mut request: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        let mut ranges = Vec::new();
        collect_written(&request, &mut ranges);
        let guard = InvalidationGuard::new(self, ranges);
        if let Some(namespace) = &self.namespace {
            namespace.prefix_txn(&mut request)?;
        }

        self.check_auth_leased(&context).await?;
        let client = context.upstream_client();
        let mut response = match (&self.leasing, &self.ordered) {
            (Some(leasing), _) => leasing.with_client(client).txn(request).await?,
            (None, Some(ordered)) => ordered.with_client(client).txn(request).await?,
            (None, None) => client.send(request).await?,
        };

        if let Some(namespace) = &self.namespace {
            namespace.unprefix_txn(&mut response);
        }
        guard.complete(response.header.as_ref());
        Ok(response)
    }

    /// Forwards a write of the Lock or Election service, and invalidates its keys.
    pub async fn lock_write<Q: LockWrite>(
        &self,
        context: CallContext,
        request: Q,
    ) -> Result<Q::Response, Status> {
        // These services ignore the namespace, whereas cached keys are relative to it.
        let namespace = self.namespace.as_ref().map(Namespace::prefix).cloned().unwrap_or_default();
        let written = request.written_prefix();
        let mut ranges = Vec::new();
        if let Some(prefix) = written.strip_prefix(&namespace[..]) {
            ranges.push((Bytes::copy_from_slice(prefix), client::prefix_end(prefix)));
        }
        let guard = InvalidationGuard::new(self, ranges);

        let method = Method { path: Q::PATH, repeatable: false };
        let response: Q::Response = context.upstream_client().unary(method, request).await?;

        guard.complete(Q::header(&response));
        Ok(response)
    }

    pub async fn compact(
        &self,
        context: CallContext,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        let revision = request.revision;
        let response = context.upstream_client().send(request).await?;
        self.cache.compact(revision);
        Ok(response)
    }

    /// Returns the highest revision written through this proxy.
    pub fn last_write_revision(&self) -> i64 {
        self.cache.last_write_revision()
    }

    fn update_cache_metric(&self) {
        metrics::PROXY_KEYS.set(i64::try_from(self.cache.len()).unwrap_or(i64::MAX));
    }
}

/// Invalidates the cached ranges of a write before it is sent, and again on drop, whether or not it
/// succeeded.
struct InvalidationGuard<'a> {
    kv: &'a Kv,
    ranges: Vec<(Bytes, Bytes)>,
}

impl InvalidationGuard<'_> {
    fn new(kv: &Kv, ranges: Vec<(Bytes, Bytes)>) -> InvalidationGuard<'_> {
        let guard = InvalidationGuard { kv, ranges: covering_ranges(ranges) };
        guard.invalidate();
        guard
    }

    /// Reports the revision of the completed write to the cache, so that responses from members
    /// that have not applied it yet are not cached.
    fn complete(self, header: Option<&pb::ResponseHeader>) {
        self.kv.cache.record_write(header.map_or(0, |header| header.revision));
    }

    fn invalidate(&self) {
        for (key, end) in &self.ranges {
            self.kv.cache.invalidate(key, end);
        }
        self.kv.update_cache_metric();
    }
}

impl Drop for InvalidationGuard<'_> {
    fn drop(&mut self) {
        self.invalidate();
    }
}

/// Collects the ranges that a transaction may write. As in Go etcd, compared ranges are included,
/// because the comparison may reveal newer data than the cache holds.
fn collect_written(txn: &pb::TxnRequest, ranges: &mut Vec<(Bytes, Bytes)>) {
    let compared =
        txn.compare.iter().map(|compare| (compare.key.clone(), compare.range_end.clone()));
    ranges.extend(compared);

    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) => ranges.push((put.key.clone(), Bytes::new())),
            Some(Request::RequestDeleteRange(delete)) => {
                ranges.push((delete.key.clone(), delete.range_end.clone()))
            }
            Some(Request::RequestTxn(txn)) => collect_written(txn, ranges),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}
