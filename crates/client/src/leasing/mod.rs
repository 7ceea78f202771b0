//! Linearizable reads from a client-side cache (clientv3's `leasing`). A client that reads a key
//! becomes its owner and caches the value. Other leasing clients with the same prefix must revoke
//! the ownership before they write the key.
//!
//! ```text
//! key   leasing key        state
//! a     -                  not owned: any client may write `a`
//! a     PREFIXa = ""       owned by the holder of the attached lease, which caches `a`
//! a     PREFIXa = REVOKE   a writer waits until the leasing key is deleted or expires
//! ```
//!
//! Keys, values and comparisons match clientv3, so this client interoperates with its users, such
//! as `etcd grpc-proxy --experimental-leasing-prefix`. **All writers of these keys must use the
//! protocol**, because the owner does not see a write that bypasses it.
//!
//! Invariants:
//! * Every write is guarded by a comparison that the key has no newer owner. If the guard fails,
//!   the writer revokes that ownership and retries.
//! * A cached value is served only while the lease cannot have expired, counted from before its
//!   last renewal was sent. The `cache` module has the other caching rules.
//! * Reads of ranges, past revisions and keys with a lease go to the server. [`Limits`] bounds the
//!   cache size.
//!
//! These clientv3 bugs are not reproduced: caching a value after a write with an unknown outcome,
//! losing a key's lease, never releasing a key that was reacquired, and looping forever in a
//! transaction on a key that the client itself owns.

mod cache;
mod session;
mod txn;

use crate::client::Client;
use crate::error::Error;
use crate::recipes::wait_for_deletion;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::recipes::{self, created_at, created_before, op, prefix_end};
use bytes::Bytes;
pub use cache::Limits;
use cache::{Cache, CachedValue, PendingRead, PendingWrite, Release};
use parking_lot::Mutex;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use session::Session;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Value written to a leasing key to request that its owner release it.
const REVOKE: &str = "REVOKE";

impl Default for Limits {
    /// Returns limits of 65,536 keys and 64 MiB.
    fn default() -> Limits {
        Limits { keys: 1 << 16, bytes: 64 << 20 }
    }
}

/// Maps between keys and their leasing keys, which record the client that may cache a key. A
/// leasing key is the key with the leasing prefix inserted after the namespace.
#[derive(Debug)]
struct KeyMapper {
    namespace: Bytes,
    prefix: Bytes,
}

impl KeyMapper {
    fn leasing_key(&self, key: &[u8]) -> Bytes {
        let rest = key.strip_prefix(&*self.namespace).unwrap_or(key);
        [&self.namespace, &self.prefix, rest].concat().into()
    }

    fn key_of(&self, leasing_key: &[u8]) -> Option<Bytes> {
        let rest = leasing_key.strip_prefix(&*self.namespace)?.strip_prefix(&*self.prefix)?;
        Some([&self.namespace, rest].concat().into())
    }

    /// Returns the range that covers all leasing keys.
    fn all(&self) -> (Bytes, Bytes) {
        let first = self.leasing_key(&self.namespace);
        let end = prefix_end(&first);
        (first, end)
    }

    /// Returns the range of leasing keys that corresponds to a key range.
    fn range(&self, key: &[u8], end: &[u8]) -> (Bytes, Bytes) {
        let is_in_namespace = end != b"\0" && end.starts_with(&self.namespace);
        let end = if is_in_namespace { self.leasing_key(end) } else { self.all().1 };
        (self.leasing_key(key), end)
    }
}

#[derive(Debug)]
struct Shared {
    client: Client,
    mapper: KeyMapper,
    /// TTL of the session lease, in seconds.
    ttl: i64,
    cache: Mutex<Cache>,
    /// The current session, or `None` while a new one is being created.
    session: Mutex<Option<Session>>,
    /// Notified when a request fails with `LeaseNotFound`, so that the background task replaces the
    /// session without waiting for the next renewal to fail.
    lease_lost: Notify,
}

/// A client that serves reads of the keys it owns from a local cache. Clones share the cache. After
/// the last clone is dropped, the keys stay owned until the lease expires. [`Leasing::close`]
/// releases them immediately.
///
/// ```no_run
/// # async fn example() -> Result<(), oxetcd_client::Error> {
/// use oxetcd_client::pb::etcdserverpb as pb;
/// let client = oxetcd_client::Client::connect(oxetcd_client::Config::default()).await?;
/// let limits = oxetcd_client::Limits::default();
/// let leasing = oxetcd_client::Leasing::join(&client, "leases/", 60, limits).await?;
/// let get = pb::RangeRequest { key: "config".into(), ..Default::default() };
/// leasing.range(get.clone()).await?; // read from the server
/// leasing.range(get).await?; // read from the cache
/// leasing.close().await
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Leasing {
    shared: Arc<Shared>,
    client: Client,
    _background: Arc<Background>,
}

#[derive(Debug)]
struct Background(AbortHandle);

impl Drop for Background {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Leasing {
    /// Creates a leasing client that coordinates with others through keys under `prefix`. Spawns a
    /// task on the current runtime.
    ///
    /// `ttl` is the session TTL in seconds. If the client crashes, its keys cannot be written for
    /// up to that long.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// leasing.close().await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// If this method is dropped, it may leave an unused lease, which expires after `ttl`.
    pub async fn join(
        client: &Client,
        prefix: impl Into<Bytes>,
        ttl: i64,
        limits: Limits,
    ) -> Result<Leasing, Error> {
        Leasing::join_in(client, Bytes::new(), prefix, ttl, limits).await
    }

    /// Like [`Leasing::join`], for keys that all start with `namespace`. In leasing keys, `prefix`
    /// follows the namespace.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// let leasing = Leasing::join_in(&client, "team/", "owners/", 60, Limits::default()).await?;
    /// leasing.close().await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// If this method is dropped, it may leave an unused lease, which expires after `ttl`.
    pub async fn join_in(
        client: &Client,
        namespace: impl Into<Bytes>,
        prefix: impl Into<Bytes>,
        ttl: i64,
        limits: Limits,
    ) -> Result<Leasing, Error> {
        let mapper = KeyMapper { namespace: namespace.into(), prefix: prefix.into() };
        let cache = Mutex::new(Cache::new(limits));

        // The background task must outlive the caller's deadline.
        let background_client = client.without_deadline();
        let shared = Arc::new(Shared {
            client: background_client,
            mapper,
            ttl,
            cache,
            session: Mutex::new(None),
            lease_lost: Notify::new(),
        });

        let opened = client.until_deadline(session::open(&shared)).await?;
        let task = tokio::spawn(session::maintain(shared.clone(), opened));
        let background = Arc::new(Background(task.abort_handle()));
        Ok(Leasing { shared, client: client.clone(), _background: background })
    }

    /// Returns a handle that shares the cache but sends requests through `client`, which may have
    /// another deadline or user. Another user's writes invalidate the cache, but that user's reads
    /// go to the server, which checks permissions.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// # let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    /// leasing.with_client(client.with_leader_required()).range(get).await?;
    /// # Ok(()) });
    /// ```
    pub fn with_client(&self, client: Client) -> Leasing {
        Leasing { client, ..self.clone() }
    }

    /// Stops the client and releases all keys by revoking the session lease.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// # let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// leasing.close().await?;
    /// assert!(client.lease_list().await?.leases.is_empty());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the lease cannot be revoked. The keys are then released when it expires.
    ///
    /// # Cancel safety
    /// If this method is dropped, the keys may stay owned until the lease expires.
    pub async fn close(self) -> Result<(), Error> {
        self._background.0.abort();
        self.shared.cache.lock().clear();

        let session = self.shared.session.lock().take();
        let Some(session) = session else { return Ok(()) };
        self.client.send(pb::LeaseRevokeRequest { id: session.lease }).await.map(drop)
    }

    /// Reads keys. A read of a single owned key is served from the cache.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// # let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    /// leasing.range(get).await?;
    /// assert_eq!(client.get("owners/a").await?.count, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        if !is_cacheable(&request) || !self.is_session_user() {
            return self.client.send(request).await;
        }

        if let Some(cached) = self.get_cached(&request.key) {
            return Ok(cached_response(&cached, &request));
        }
        if request.serializable {
            return self.client.send(request).await;
        }

        match self.acquire(&request.key).await? {
            Some(cached) => Ok(cached_response(&cached, &request)),
            None => self.client.send(request).await,
        }
    }

    fn get_cached(&self, key: &Bytes) -> Option<CachedValue> {
        // Check that the session lease is valid while holding the cache lock. An ending session
        // unsets its lease first and clears the cache afterward, so its stale values are never
        // returned.
        let mut cache = self.shared.cache.lock();
        self.own_lease()?;
        cache.get(key).cloned()
    }

    /// Returns whether this handle authenticates as the user that created the session.
    fn is_session_user(&self) -> bool {
        self.client.is_same_user(&self.shared.client)
    }

    fn own_lease(&self) -> Option<i64> {
        let lease = self.lease()?;
        self.is_session_user().then_some(lease)
    }

    /// Returns the ID of the session lease, unless the lease may have expired.
    fn lease(&self) -> Option<i64> {
        let session = self.shared.session.lock();
        let valid =
            session.as_ref().filter(|session| Instant::now() < session.expiry.valid_until());
        valid.map(|session| session.lease)
    }

    /// Reads a key and takes ownership if it has no owner. Returns `None` if the client may not
    /// acquire the key now.
    async fn acquire(&self, key: &Bytes) -> Result<Option<CachedValue>, Error> {
        let Some(pending) = self.shared.cache.lock().begin_read(key, Instant::now()) else {
            return Ok(None);
        };
        let reading = ReadGuard { leasing: self, pending: Some(pending) };

        let outcome = match self.lease() {
            Some(lease) => self.send_acquire(key, lease).await,
            None => Ok(None),
        };
        let (result, is_ours) = match outcome {
            Ok(Some((cached, is_ours))) => (Ok(Some(cached)), is_ours),
            Ok(None) => (Ok(None), false),
            Err(e) if e.is(&api::Error::LeaseNotFound) => {
                self.shared.lease_lost.notify_waiters();
                (Ok(None), false)
            }
            Err(e) => (Err(e), false),
        };

        // Check the lease again, because it may have expired during the request.
        let cacheable = match &result {
            Ok(Some(cached)) if is_ours && self.lease().is_some() => Some(cached.clone()),
            _ => None,
        };
        reading.end(cacheable);

        result
    }

    /// Reads a key and creates its leasing key if there is none. Also returns whether this client
    /// owns the key. The transaction is safe to resend, because a retry recognizes the client's own
    /// leasing key.
    async fn send_acquire(
        &self,
        key: &Bytes,
        lease: i64,
    ) -> Result<Option<(CachedValue, bool)>, Error> {
        let leasing_key = self.shared.mapper.leasing_key(key);
        let get = |key: Bytes| op(Op::RequestRange(pb::RangeRequest { key, ..Default::default() }));
        let put = pb::PutRequest { key: leasing_key.clone(), lease, ..Default::default() };
        let request = pb::TxnRequest {
            compare: vec![created_at(&leasing_key, 0), recipes::has_no_lease(key)],
            success: vec![get(key.clone()), op(Op::RequestPut(put))],
            failure: vec![get(key.clone()), get(leasing_key)],
        };

        let result = self.client.send_repeatable(request).await?;

        // Both branches read the key first. The failure branch then reads its leasing key.
        let header = result.header.unwrap_or_default();
        let mut reads =
            result.responses.into_iter().filter_map(|response| match response.response {
                Some(OpResponse::ResponseRange(range)) => Some(range.kvs.into_iter().next()),
                _ => None,
            });
        let Some(kv) = reads.next() else { return Ok(None) };

        let is_ours = if result.succeeded {
            true
        } else {
            // A leasing key marked `REVOKE` no longer counts as owned.
            let owner = reads.next().flatten();
            owner.is_some_and(|owner| owner.lease == lease && owner.value.is_empty())
        };
        Ok(Some((CachedValue { header, kv }, is_ours)))
    }

    /// Gives up ownership of the keys in `releases` by deleting their leasing keys in background
    /// tasks. Without a tokio runtime, the keys stay owned until the session lease expires.
    fn spawn_releases(&self, releases: Vec<Release>) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for release in releases {
            let shared = Arc::clone(&self.shared);
            runtime.spawn(async move { session::release_key(&shared, &release).await });
        }
    }

    /// Writes a key.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// # let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// leasing.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await?;
    /// assert_eq!(client.get("a").await?.count, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires, possibly while waiting for
    /// another owner to release the key.
    ///
    /// # Cancel safety
    /// If this method is dropped, the write may or may not be applied. Its keys leave the cache.
    pub async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        let key = request.key.clone();
        let (header, result) = self.write_one(&key, Op::RequestPut(request)).await?;

        match result {
            Some(OpResponse::ResponsePut(put)) => Ok(pb::PutResponse { header, ..put }),
            _ => Err(response_type_error()),
        }
    }

    /// Deletes keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// # let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// client.put("a", "1").await?;
    /// let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    /// assert_eq!(leasing.delete_range(delete).await?.deleted, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires, possibly while waiting for
    /// another owner to release a key.
    ///
    /// # Cancel safety
    /// If this method is dropped, the write may or may not be applied. Its keys leave the cache.
    pub async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        let key = request.key.clone();
        let range = (key.clone(), request.range_end.clone());
        let is_single_key = request.range_end.is_empty();
        let request = Op::RequestDeleteRange(request);

        let (header, result) = match is_single_key {
            true => self.write_one(&key, request).await?,
            false => {
                let written = txn::WriteSet { keys: Vec::new(), ranges: vec![range] };
                let (header, mut responses) = self.write(&written, vec![op(request)], None).await?;
                (header, responses.drain(..).next().and_then(|response| response.response))
            }
        };

        match result {
            Some(OpResponse::ResponseDeleteRange(delete)) => {
                Ok(pb::DeleteRangeResponse { header, ..delete })
            }
            _ => Err(response_type_error()),
        }
    }

    /// Compacts the key-value history.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// # use oxetcd_client::{Leasing, Limits};
    /// # let leasing = Leasing::join(&client, "owners/", 60, Limits::default()).await?;
    /// let revision = client.put("a", "1").await?.revision();
    /// leasing.compact(pb::CompactionRequest { revision, physical: false }).await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// If this method is dropped, the request may or may not be applied.
    pub async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.client.send(request).await
    }

    /// Writes one key and reads it back in the same transaction, so that the cached value matches
    /// the store.
    async fn write_one(
        &self,
        key: &Bytes,
        request: Op,
    ) -> Result<(Option<pb::ResponseHeader>, Option<OpResponse>), Error> {
        let written = txn::WriteSet { keys: vec![key.clone()], ranges: Vec::new() };
        let mut requests = vec![op(request)];

        // Read the key back for the cache only as the user that created the session, because
        // another user may have only write permission.
        let read_key = self.is_session_user().then_some(key);
        if read_key.is_some() {
            let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
            requests.push(op(Op::RequestRange(get)));
        }

        let (header, mut responses) = self.write(&written, requests, read_key).await?;
        let response = responses.drain(..).next().and_then(|response| response.response);
        Ok((header, response))
    }

    /// Requests that a key's owner release it: sets the leasing key `key` to `REVOKE`, if its
    /// create revision is still `created`, and waits until it is deleted.
    async fn revoke(&self, key: &Bytes, created: i64) -> Result<(), Error> {
        let put = pb::PutRequest {
            key: key.clone(),
            value: REVOKE.into(),
            ignore_lease: true,
            ..Default::default()
        };
        let request = pb::TxnRequest {
            compare: vec![created_at(key, created)],
            success: vec![op(Op::RequestPut(put))],
            failure: Vec::new(),
        };

        // The request is idempotent, so it is safe to resend.
        let result = self.client.send_repeatable(request).await?;
        if !result.succeeded {
            return Ok(());
        }

        let start_revision = result.header.map_or(0, |header| header.revision) + 1;
        let deletion = wait_for_deletion(&self.client, key.clone(), start_revision);
        self.client.until_deadline(deletion).await
    }

    /// Returns a comparison that holds if `key` has no owner, or is still owned by this client.
    fn unowned_or_own_compare(&self, key: &Bytes) -> pb::Compare {
        let revision = self.shared.cache.lock().revision(key);
        created_before(&self.shared.mapper.leasing_key(key), revision + 1)
    }
}

/// Guard that ends a pending read in the cache, even if the caller drops the future.
struct ReadGuard<'a> {
    leasing: &'a Leasing,
    pending: Option<PendingRead>,
}

impl ReadGuard<'_> {
    fn end(mut self, cached: Option<CachedValue>) {
        self.finish(cached);
    }

    fn finish(&mut self, cached: Option<CachedValue>) {
        let Some(pending) = self.pending.take() else { return };
        let releases = self.leasing.shared.cache.lock().end_read(pending, cached);
        self.leasing.spawn_releases(releases);
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.finish(None);
    }
}

/// Guard for a pending write. Dropping it releases the keys, because a failed or canceled write may
/// have been applied or may still be applied later.
struct WriteGuard<'a> {
    leasing: &'a Leasing,
    pending: Option<PendingWrite>,
}

impl WriteGuard<'_> {
    /// Ends a write whose outcome is known: it was either applied or definitely not applied.
    fn end(mut self, cached: Option<(&Bytes, CachedValue)>) {
        if let Some(pending) = self.pending.take() {
            let releases = self.leasing.shared.cache.lock().end_write(pending, cached);
            self.leasing.spawn_releases(releases);
        }
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let Some(pending) = self.pending.take() else { return };
        let releases = self.leasing.shared.cache.lock().abandon_write(pending);
        self.leasing.spawn_releases(releases);
    }
}

fn response_type_error() -> Error {
    Error::Rpc {
        code: tonic::Code::Internal,
        message: "response type does not match the request".into(),
    }
}

/// Returns whether a read can be cached, which requires a single key at the current revision.
fn is_cacheable(request: &pb::RangeRequest) -> bool {
    request.range_end.is_empty() && request.revision <= 0 && !request.key.is_empty()
}

/// Builds the response that the server would return for `request` from a cached value.
fn cached_response(cached: &CachedValue, request: &pb::RangeRequest) -> pb::RangeResponse {
    let is_within =
        |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
    let passes_filters = |kv: &KeyValue| {
        is_within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && is_within(
                kv.create_revision,
                request.min_create_revision,
                request.max_create_revision,
            )
    };

    let kv = cached.kv.as_ref();
    let found = kv.filter(|kv| !request.count_only && passes_filters(kv));
    let mut kvs: Vec<_> = found.cloned().into_iter().collect();
    if request.keys_only {
        for kv in &mut kvs {
            kv.value.clear();
        }
    }

    pb::RangeResponse {
        header: Some(cached.header),
        kvs,
        more: false,
        count: i64::from(kv.is_some()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leasing_keys_are_in_the_namespace() {
        let mapper = |namespace: &'static str| KeyMapper {
            namespace: namespace.into(),
            prefix: "l/".into(),
        };

        for (namespace, key, leasing_key) in
            [("", "a", "l/a"), ("ns/", "ns/a", "ns/l/a"), ("ns/", "ns/", "ns/l/")]
        {
            assert_eq!(mapper(namespace).leasing_key(key.as_bytes()), leasing_key);
            assert_eq!(mapper(namespace).key_of(leasing_key.as_bytes()).unwrap(), key);
        }
        assert_eq!(mapper("ns/").key_of(b"ns/a"), None);

        for (namespace, key, end, first, last) in [
            ("", "a", "b", "l/a", "l/b"),
            ("", "a", "\0", "l/a", "l0"),
            ("ns/", "ns/a", "ns/b", "ns/l/a", "ns/l/b"),
            ("ns/", "ns/", "ns0", "ns/l/", "ns/l0"),
        ] {
            assert_eq!(
                mapper(namespace).range(key.as_bytes(), end.as_bytes()),
                (first.into(), last.into())
            );
        }
    }

    #[test]
    fn cached_responses_apply_request_filters() {
        let kv = KeyValue {
            key: "a".into(),
            value: "v".into(),
            create_revision: 3,
            mod_revision: 5,
            ..Default::default()
        };
        let cached = CachedValue {
            header: pb::ResponseHeader { revision: 6, ..Default::default() },
            kv: Some(kv),
        };
        let get = pb::RangeRequest::default();
        let found = |request: pb::RangeRequest| cached_response(&cached, &request);

        assert_eq!(found(get.clone()).kvs[0].value, "v");
        assert_eq!(found(pb::RangeRequest { keys_only: true, ..get.clone() }).kvs[0].value, "");

        for request in [
            pb::RangeRequest { count_only: true, ..get.clone() },
            pb::RangeRequest { min_mod_revision: 6, ..get.clone() },
            pb::RangeRequest { max_mod_revision: 4, ..get.clone() },
            pb::RangeRequest { min_create_revision: 4, ..get.clone() },
            pb::RangeRequest { max_create_revision: 2, ..get.clone() },
        ] {
            let response = found(request);
            assert_eq!((response.kvs.len(), response.count), (0, 1));
        }
    }
}
