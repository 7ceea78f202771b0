//! Request builders for reading, writing and watching keys.

use crate::{Client, Error, Op, Rpc, Watch, prefix_end};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};
use pb::watch_create_request::FilterType;
use std::pin::Pin;
use std::time::Duration;

/// The smallest key. As a range end, it means that the range is unbounded.
const ZERO: Bytes = Bytes::from_static(b"\0");

pub(crate) type ResponseFuture<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

pub(crate) fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Turns `key` and `end` into the range of all keys that start with `key`.
pub(crate) fn select_prefix(key: &mut Bytes, end: &mut Bytes) {
    *end = prefix_end(key);
    if key.is_empty() {
        *key = ZERO;
    }
}

/// A request that is being built. Its methods set options, and `.await` sends it.
///
/// `Q` is the protobuf message. `C` is `()` for an [`Op`], which is sent as part of a transaction.
///
/// # Errors
/// Awaiting fails if the server returns an error or the timeout expires. Check
/// [`Error::may_have_applied`] before you repeat a write.
///
/// # Cancel safety
/// If the future is dropped, a write may or may not be applied, and a watch is canceled.
#[derive(Clone, Debug)]
#[must_use = "a request is sent only when it is awaited"]
pub struct Request<Q, C = Client> {
    pub(crate) client: C,
    pub(crate) message: Q,
    timeout: Option<Duration>,
}

impl<Q, C> Request<Q, C> {
    pub(crate) fn new(client: C, message: Q) -> Self {
        Request { client, message, timeout: None }
    }

    /// Edits the protobuf message, for options that have no method.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.put("a", "1").await?;
    /// # client.put("b", "2").await?;
    /// let recent = client.get("").prefix().with(|range| range.min_mod_revision = 3).await?;
    /// assert_eq!(recent.kvs[0].key, "b");
    /// # Ok(()) });
    /// ```
    pub fn with(mut self, edit: impl FnOnce(&mut Q)) -> Self {
        edit(&mut self.message);
        self
    }
}

impl<Q> Request<Q> {
    /// Limits the time of this request, including retries, in place of
    /// [`Config::request_timeout`](crate::Config). For a watch, it limits only the creation.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let nowhere = client.with_endpoint("127.0.0.1:1");
    /// let result = nowhere.get("a").timeout(std::time::Duration::from_millis(10)).await;
    /// assert_eq!(result, Err(oxetcd_client::Error::DeadlineExceeded { was_sent: false }));
    /// # Ok(()) });
    /// ```
    pub fn timeout(self, timeout: Duration) -> Self {
        Request { timeout: Some(timeout), ..self }
    }
}

impl<Q: Rpc> IntoFuture for Request<Q> {
    type Output = Result<Q::Response, Error>;
    type IntoFuture = ResponseFuture<Q::Response>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.client.limited_to(self.timeout).send(self.message).await })
    }
}

impl IntoFuture for Request<pb::WatchCreateRequest> {
    type Output = Result<Watch, Error>;
    type IntoFuture = ResponseFuture<Watch>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut watch = self.client.watch_with(self.message);
            let client = self.client.limited_to(self.timeout).for_one_request();

            match client.until_deadline(watch.message()).await? {
                Some(created) if !created.canceled => Ok(watch),
                refused => Err(crate::watch::cancellation(refused.unwrap_or_default())),
            }
        })
    }
}

impl Client {
    pub(crate) fn build<Q>(&self, message: Q) -> Request<Q> {
        Request::new(self.clone(), message)
    }

    /// Reads a key, or a range of keys in ascending order. The read is linearizable by default.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("color", "blue").await?;
    /// assert_eq!(client.get("color").await?.value().unwrap(), "blue");
    /// assert_eq!(client.get("shape").await?.value(), None);
    /// # Ok(()) });
    /// ```
    pub fn get(&self, key: impl AsRef<[u8]>) -> Request<pb::RangeRequest> {
        self.build(Op::get(key).message)
    }

    /// Writes a key. By default, a server accepts requests of up to 1.5 MiB.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let written = client.put("color", "blue").await?;
    /// assert_eq!(client.get("color").await?.kvs[0].mod_revision, written.revision());
    /// # Ok(()) });
    /// ```
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Request<pb::PutRequest> {
        self.build(Op::put(key, value).message)
    }

    /// Deletes a key or a range of keys. A missing key is not an error.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("jobs/1", "").await?;
    /// assert_eq!(client.delete("jobs/").prefix().await?.deleted, 1);
    /// # Ok(()) });
    /// ```
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Request<pb::DeleteRangeRequest> {
        self.build(Op::delete(key).message)
    }

    /// Watches a key or a range of keys. The watch receives every change after its creation, and
    /// resumes after a disconnect. It fails if the revisions that it missed have been compacted.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let mut watch = client.watch("jobs/").prefix().await?;
    /// client.put("jobs/1", "new").await?;
    /// assert_eq!(watch.next_events().await?[0].kv.as_ref().unwrap().key, "jobs/1");
    /// # Ok(()) });
    /// ```
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Request<pb::WatchCreateRequest> {
        // Progress notifications keep an idle watch from resuming at a compacted revision.
        self.build(pb::WatchCreateRequest {
            key: copy(key),
            progress_notify: true,
            ..Default::default()
        })
    }

    /// Discards the history before `revision`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "old").await?;
    /// let revision = client.put("a", "new").await?.revision();
    /// client.compact(revision).await?;
    /// let error = client.get("a").revision(revision - 1).await.unwrap_err();
    /// assert!(error.is(&oxetcd_client::ServerError::Compacted));
    /// # Ok(()) });
    /// ```
    pub fn compact(&self, revision: i64) -> Request<pb::CompactionRequest> {
        self.build(pb::CompactionRequest { revision, physical: false })
    }
}

/// A request that selects a range of keys: a get, a delete, a watch or a permission.
pub trait KeyRange {
    #[doc(hidden)]
    fn bounds(&mut self) -> (&mut Bytes, &mut Bytes);
}

macro_rules! key_ranges {
    ($($request:ident),+) => {$(
        impl KeyRange for pb::$request {
            fn bounds(&mut self) -> (&mut Bytes, &mut Bytes) {
                (&mut self.key, &mut self.range_end)
            }
        }
    )+};
}

key_ranges!(RangeRequest, DeleteRangeRequest, WatchCreateRequest, AuthRoleRevokePermissionRequest);

impl<Q: KeyRange, C> Request<Q, C> {
    /// Selects all keys that start with the request's key. An empty key selects all keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("jobs/1", "").await?;
    /// client.put("users/1", "").await?;
    /// assert_eq!(client.get("jobs/").prefix().await?.count, 1);
    /// assert_eq!(client.get("").prefix().await?.count, 2);
    /// # Ok(()) });
    /// ```
    pub fn prefix(mut self) -> Self {
        let (key, end) = self.message.bounds();
        select_prefix(key, end);
        self
    }

    /// Selects the keys from the request's key up to, but not including, `end`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.put("a", "1").await?;
    /// # client.put("b", "2").await?;
    /// assert_eq!(client.get("a").until("b").await?.count, 1);
    /// assert_eq!(client.delete("a").until([0]).await?.deleted, 0);
    /// # Ok(()) });
    /// ```
    pub fn until(self, end: impl AsRef<[u8]>) -> Self {
        self.onward().with(|message| {
            let (start, range_end) = message.bounds();
            match end.as_ref() {
                // No key is below these ends, but the server would read them as "one key" and "no
                // end".
                [] | [0] => {
                    *start = copy([1]);
                    *range_end = copy([1]);
                }
                end => *range_end = copy(end),
            }
        })
    }

    /// Selects the request's key and all greater keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.put("a", "1").await?;
    /// # client.put("b", "2").await?;
    /// assert_eq!(client.get("a").onward().await?.count, 2);
    /// # Ok(()) });
    /// ```
    pub fn onward(self) -> Self {
        self.prefix().with(|message| {
            let (_, range_end) = message.bounds();
            *range_end = ZERO;
        })
    }
}

impl<C> Request<pb::RangeRequest, C> {
    /// Returns at most `limit` keys, or all for 0. The response's `count` still covers the range.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.put("a", "1").await?;
    /// # client.put("b", "2").await?;
    /// let page = client.get("").prefix().limit(1).await?;
    /// assert_eq!((page.kvs.len(), page.count, page.more), (1, 2, true));
    /// # Ok(()) });
    /// ```
    pub fn limit(self, limit: i64) -> Self {
        self.with(|range| range.limit = limit)
    }

    /// Reads the keys as they were at `revision`. 0 selects the latest revision.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let first = client.put("a", "old").await?.revision();
    /// client.put("a", "new").await?;
    /// assert_eq!(client.get("a").revision(first).await?.value().unwrap(), "old");
    /// # Ok(()) });
    /// ```
    pub fn revision(self, revision: i64) -> Self {
        self.with(|range| range.revision = revision)
    }

    /// Sorts the keys before the limit is applied.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.put("a", "1").await?;
    /// # client.put("b", "2").await?;
    /// use oxetcd_client::{SortOrder, SortTarget};
    ///
    /// let newest = client.get("").prefix().sort(SortTarget::Mod, SortOrder::Descend).await?;
    /// assert_eq!(newest.kvs[0].key, "b");
    /// # Ok(()) });
    /// ```
    pub fn sort(self, target: SortTarget, order: SortOrder) -> Self {
        self.with(|range| {
            range.sort_target = target.into();
            range.sort_order = order.into();
        })
    }

    /// Reads one member's local state. This needs no quorum, but the result may be stale.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.put("a", "1").await?;
    /// assert_eq!(client.get("a").serializable().await?.count, 1);
    /// # Ok(()) });
    /// ```
    pub fn serializable(self) -> Self {
        self.with(|range| range.serializable = true)
    }

    /// Leaves the values empty.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "1").await?;
    /// assert_eq!(client.get("a").keys_only().await?.kvs[0].value, "");
    /// # Ok(()) });
    /// ```
    pub fn keys_only(self) -> Self {
        self.with(|range| range.keys_only = true)
    }

    /// Returns only the number of keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.put("a", "1").await?;
    /// # client.put("b", "2").await?;
    /// let all = client.get("").prefix().count_only().await?;
    /// assert_eq!((all.count, all.kvs.len()), (2, 0));
    /// # Ok(()) });
    /// ```
    pub fn count_only(self) -> Self {
        self.with(|range| range.count_only = true)
    }
}

impl<C> Request<pb::PutRequest, C> {
    /// Attaches the key to a lease, so that it is deleted when the lease expires.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// client.put("a", "1").lease(lease).await?;
    /// assert_eq!(client.get("a").await?.kvs[0].lease, lease);
    /// # Ok(()) });
    /// ```
    pub fn lease(self, lease: i64) -> Self {
        self.with(|put| put.lease = lease)
    }

    /// Keeps the key's lease, which a put otherwise detaches. The key must exist.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # let lease = client.lease_grant(60).await?.id;
    /// client.put("a", "1").lease(lease).await?;
    /// client.put("a", "2").keep_lease().await?;
    /// assert_eq!(client.get("a").await?.kvs[0].lease, lease);
    /// # Ok(()) });
    /// ```
    pub fn keep_lease(self) -> Self {
        self.with(|put| put.ignore_lease = true)
    }

    /// Returns the key-value pair that was replaced.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "old").await?;
    /// assert_eq!(client.put("a", "new").prev_kv().await?.prev_kv.unwrap().value, "old");
    /// # Ok(()) });
    /// ```
    pub fn prev_kv(self) -> Self {
        self.with(|put| put.prev_kv = true)
    }
}

impl<C> Request<pb::DeleteRangeRequest, C> {
    /// Returns the key-value pairs that were deleted.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "old").await?;
    /// assert_eq!(client.delete("a").prev_kv().await?.prev_kvs[0].value, "old");
    /// # Ok(()) });
    /// ```
    pub fn prev_kv(self) -> Self {
        self.with(|delete| delete.prev_kv = true)
    }
}

impl Request<pb::WatchCreateRequest> {
    /// Starts with the changes of `revision`, which may be in the past.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let listed = client.get("a").await?;
    /// client.put("a", "1").await?;
    /// let mut watch = client.watch("a").start_revision(listed.revision() + 1).await?;
    /// assert_eq!(watch.next_events().await?.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn start_revision(self, revision: i64) -> Self {
        self.with(|watch| watch.start_revision = revision)
    }

    /// Adds the previous key-value pair to each event.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.put("a", "old").await?;
    /// let mut watch = client.watch("a").prev_kv().await?;
    /// client.delete("a").await?;
    /// assert_eq!(watch.next_events().await?[0].prev_kv.as_ref().unwrap().value, "old");
    /// # Ok(()) });
    /// ```
    pub fn prev_kv(self) -> Self {
        self.with(|watch| watch.prev_kv = true)
    }

    /// Delivers only puts, or only deletes.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// use oxetcd_client::EventType;
    ///
    /// let mut watch = client.watch("a").only(EventType::Delete).await?;
    /// client.put("a", "1").await?;
    /// client.delete("a").await?;
    /// assert_eq!(watch.next_events().await?[0].r#type(), EventType::Delete);
    /// # Ok(()) });
    /// ```
    pub fn only(self, kind: crate::EventType) -> Self {
        let filter =
            if kind == crate::EventType::Put { FilterType::Nodelete } else { FilterType::Noput };
        self.with(|watch| watch.filters = vec![filter.into()])
    }
}
