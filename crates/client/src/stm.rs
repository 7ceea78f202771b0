//! Software transactional memory (clientv3's `concurrency/stm.go`). A closure reads and writes keys
//! in any order. Its writes are committed as one etcd transaction, and the closure runs again if a
//! key that it read has changed.
//!
//! ```text
//! apply(stm) ──► get ──► store, at the revision of the first read        (read set)
//!            └─► put, delete ──► buffered locally                        (write set)
//!       then ──► If(read set unchanged) Then(writes) Else(reload read set) ──► done or retry
//! ```
//!
//! Invariants:
//! * Nothing is written until the closure returns, and all writes get the same revision.
//! * A closure that fails writes nothing.
//! * The commit is sent only once. If its response is lost, the outcome is unknown and an error is
//!   returned.

use crate::client::Client;
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::recipes::{modified_at, modified_before, op};
use bytes::Bytes;
use parking_lot::Mutex;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::Code;

/// Maximum number of keys read per request, equal to the server's default `--max-txn-ops`.
const FETCHED_MAX: usize = 128;

/// Isolation level of an STM transaction (clientv3's `concurrency.Isolation`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// All reads see one revision. The commit requires that no key read or written has changed
    /// since that revision.
    #[default]
    SerializableSnapshot,
    /// All reads see one revision. The commit requires that no key read has changed since that
    /// revision.
    Serializable,
    /// Repeated reads of a key return the same value, and the commit requires that no key read has
    /// changed. Different keys may be read at different revisions.
    RepeatableReads,
    /// Reads return committed values, which may change before the commit.
    ReadCommitted,
}

/// The result of a committed STM transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct Committed<T> {
    /// Return value of the closure.
    pub value: T,
    /// Revision of the transaction's writes. For a read-only transaction, the revision at which it
    /// was validated.
    pub revision: i64,
    /// Number of times the closure ran, at least 1.
    pub runs: usize,
}

/// An entry of the read set.
#[derive(Clone, Debug)]
struct Read {
    kv: Option<KeyValue>,
    /// Store revision at which the key was read.
    revision: i64,
}

impl Read {
    fn revision(&self) -> i64 {
        self.kv.as_ref().map_or(0, |kv| kv.mod_revision)
    }
}

#[derive(Clone, Debug)]
enum Write {
    Put(pb::PutRequest),
    Delete,
}

/// One attempt of an STM transaction, with its read set and buffered writes. Clones refer to the
/// same attempt.
#[derive(Clone, Debug)]
pub struct Stm {
    client: Client,
    isolation: Isolation,
    run: Arc<Mutex<Run>>,
}

#[derive(Debug, Default)]
struct Run {
    reads: Reads,
    writes: BTreeMap<Bytes, Write>,
    /// Values that the previous attempt's commit read back when it hit a conflict, all at one
    /// revision. They save the retry from reading those keys again.
    fetched: Reads,
    /// Revision at which all reads are made, set by the first read.
    pinned: Option<i64>,
    /// Whether the revision at which this attempt reads (`pinned`) was compacted. Further reads are
    /// then impossible, so the transaction restarts.
    compacted: bool,
    /// Set if the previous attempt's revision was compacted. The first read then bypasses caches
    /// such as a leasing proxy, which could return the same old revision again.
    bypass_cache: bool,
}

impl Client {
    /// Runs `apply` as one transaction with [`Isolation::SerializableSnapshot`], retrying on
    /// conflict until the client's deadline expires. Side effects of `apply` are repeated on every
    /// retry.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact(|stm| async move {
    ///     stm.put("b", stm.get("a").await?.unwrap_or_default());
    ///     stm.delete("a");
    ///     Ok::<_, Error>(())
    /// }).await?;
    /// assert_eq!(client.get("b").await?.kvs[0].mod_revision, done.revision);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Returns the closure's error, in which case nothing was written. Also fails if the server
    /// returns an error or the deadline expires. [`Error::may_have_applied`] then tells whether
    /// the transaction may have been committed.
    ///
    /// # Cancel safety
    /// If this method is dropped, the transaction is applied either completely or not at all.
    pub async fn transact<T, E: From<Error>, Fut: Future<Output = Result<T, E>>>(
        &self,
        apply: impl FnMut(Stm) -> Fut,
    ) -> Result<Committed<T>, E> {
        self.transact_with(Isolation::default(), apply).await
    }

    /// Like [`Client::transact`], with the given isolation level.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact_with(Isolation::ReadCommitted, |stm| async move {
    ///     Ok::<_, Error>(stm.get("a").await?)
    /// }).await?;
    /// assert!(done.value.is_some());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails in the same cases as `Client::transact`.
    ///
    /// # Cancel safety
    /// If this method is dropped, the transaction is applied either completely or not at all.
    pub async fn transact_with<T, E: From<Error>, Fut: Future<Output = Result<T, E>>>(
        &self,
        isolation: Isolation,
        mut apply: impl FnMut(Stm) -> Fut,
    ) -> Result<Committed<T>, E> {
        let mut run = Run::default();
        for runs in 1.. {
            let stm = Stm { client: self.clone(), isolation, run: Arc::new(Mutex::new(run)) };
            let outcome = apply(stm.clone()).await;

            // The pinned revision was compacted, so discard the result, even an error, and retry.
            if stm.run.lock().compacted {
                run = Run { bypass_cache: true, ..Run::default() };
                continue;
            }

            let value = outcome?;
            match stm.commit().await? {
                CommitOutcome::Committed(revision) => {
                    return Ok(Committed { value, revision, runs });
                }
                CommitOutcome::Conflict(fetched) => run = Run { fetched, ..Run::default() },
            }
        }

        unreachable!("the STM retry loop only exits by returning")
    }
}

/// Outcome of an STM commit.
enum CommitOutcome {
    /// The transaction committed at this revision.
    Committed(i64),
    /// A concurrent write conflicted. Holds the current values for the retry.
    Conflict(Reads),
}

impl Stm {
    /// Returns the value of a key, including this transaction's own writes, or `None` if it does
    /// not exist.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact(|stm| async move {
    ///     Ok::<_, Error>(stm.get("a").await?)
    /// }).await?;
    /// assert_eq!(done.value.unwrap(), "1");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires. The closure should propagate
    /// the error.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key = key.into();
        match self.run.lock().writes.get(&key) {
            Some(Write::Put(put)) => return Ok(Some(put.value.clone())),
            Some(Write::Delete) => return Ok(None),
            None => {}
        }

        let read = self.read(key).await?;
        Ok(read.kv.map(|kv| kv.value))
    }

    /// Returns the mod revision of a key, ignoring this transaction's own writes, or 0 if it does
    /// not exist.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact(|stm| async move {
    ///     Ok::<_, Error>(stm.revision("a").await?)
    /// }).await?;
    /// assert_eq!(done.value, 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires. The closure should propagate
    /// the error.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn revision(&self, key: impl Into<Bytes>) -> Result<i64, Error> {
        Ok(self.read(key.into()).await?.revision())
    }

    /// Prefetches keys in batches, so that [`Stm::get`] needs no request for them.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact(|stm| async move {
    ///     stm.fetch(["a", "b"]).await?;
    ///     Ok::<_, Error>(stm.get("a").await? == stm.get("b").await?)
    /// }).await?;
    /// assert!(!done.value);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires. The closure should propagate
    /// the error.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn fetch<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<(), Error> {
        let missing = self.take_prefetched(keys.into_iter().map(Into::into));
        for keys in missing.chunks(FETCHED_MAX) {
            while !self.try_fetch(keys).await? {}
        }
        Ok(())
    }

    /// Reads `keys` and adds them to the read set. Returns `false`, so that the caller retries, if
    /// a concurrent read has meanwhile fixed a different revision for all reads of this attempt.
    async fn try_fetch(&self, keys: &[Bytes]) -> Result<bool, Error> {
        let reads = match self.read_keys(keys).await {
            // The revision at which this attempt reads was compacted. Flag the attempt, so that
            // `transact_with` restarts it.
            Err(e) if e.is(&api::Error::Compacted) && self.pinned().is_some() => {
                self.run.lock().compacted = true;
                return Err(e);
            }
            reads => reads?,
        };

        let mut run = self.run.lock();
        let is_consistent = reads.iter().all(|read| run.is_consistent(read, self.pins_revision()));
        if !is_consistent {
            return Ok(false);
        }

        for (key, read) in keys.iter().zip(reads) {
            run.record_read(key.clone(), read, self.pins_revision());
        }
        Ok(true)
    }

    /// Moves the prefetched values of `keys` into the read set and returns the keys that still need
    /// to be read.
    fn take_prefetched(&self, keys: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
        let mut run = self.run.lock();

        let mut missing = Vec::new();
        for key in keys {
            let fetched = run.fetched.remove(&key);
            if let Some(read) = fetched
                && run.is_consistent(&read, self.pins_revision())
            {
                run.record_read(key, read, self.pins_revision());
            } else if !run.reads.contains_key(&key) {
                missing.push(key);
            }
        }

        missing
    }

    fn pinned(&self) -> Option<i64> {
        self.run.lock().pinned
    }

    /// Buffers a put until the commit.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact(|stm| async move {
    ///     stm.put("a", "2");
    ///     Ok::<_, Error>(())
    /// }).await?;
    /// assert_eq!(client.get("a").await?.value().unwrap(), "2");
    /// # Ok(()) });
    /// ```
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.put_request(pb::PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        });
    }

    /// Buffers a put with options, such as a lease. If the request sets `ignore_value`,
    /// [`Stm::get`] returns an empty value for the key.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb::PutRequest;
    /// let lease = client.lease_grant(60).await?.id;
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact(|stm| async move {
    ///     stm.put_request(PutRequest { key: "a".into(), lease, ..Default::default() });
    ///     Ok::<_, Error>(())
    /// }).await?;
    /// assert_eq!(client.get("a").await?.kvs[0].lease, lease);
    /// # Ok(()) });
    /// ```
    pub fn put_request(&self, request: pb::PutRequest) {
        self.run.lock().writes.insert(request.key.clone(), Write::Put(request));
    }

    /// Buffers a delete until the commit.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// client.put("a", "1").await?;
    /// let done = client.transact(|stm| async move {
    ///     stm.delete("a");
    ///     Ok::<_, Error>(())
    /// }).await?;
    /// assert_eq!(client.get("a").await?.count, 0);
    /// # Ok(()) });
    /// ```
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.run.lock().writes.insert(key.into(), Write::Delete);
    }

    fn pins_revision(&self) -> bool {
        matches!(self.isolation, Isolation::SerializableSnapshot | Isolation::Serializable)
    }

    async fn read(&self, key: Bytes) -> Result<Read, Error> {
        // The commit empties the read set, and a task that the closure left running can race it.
        loop {
            self.fetch([key.clone()]).await?;
            if let Some(read) = self.run.lock().reads.get(&key) {
                return Ok(read.clone());
            }
        }
    }

    /// Reads keys in one request, at the pinned revision if there is one.
    async fn read_keys(&self, keys: &[Bytes]) -> Result<Vec<Read>, Error> {
        // If all reads must see one revision, the first read is linearizable and determines that
        // revision. Later reads request it explicitly, so they can be serializable.
        let serializable = self.pinned().is_some() || !self.pins_revision();
        match self.send_reads(keys, serializable).await {
            // The member lags behind the pinned revision. A linearizable read waits until it has
            // caught up.
            Err(e) if serializable && e.is(&api::Error::FutureRev) => {
                self.send_reads(keys, false).await
            }
            reads => reads,
        }
    }

    async fn send_reads(&self, keys: &[Bytes], serializable: bool) -> Result<Vec<Read>, Error> {
        let revision = self.pinned().unwrap_or(0);

        // To bypass a leasing proxy's cache, request each key as the range `[key, key + "\0")`,
        // because that cache serves only single-key reads.
        let is_range = revision == 0 && self.run.lock().bypass_cache;
        let range_end =
            |key: &Bytes| if is_range { [key, &b"\0"[..]].concat().into() } else { Bytes::new() };
        let get = |key: &Bytes| pb::RangeRequest {
            key: key.clone(),
            range_end: range_end(key),
            revision,
            serializable,
            ..Default::default()
        };

        let (header, ranges) = match keys {
            [key] => {
                let range = self.client.send(get(key)).await?;
                (range.header, vec![range])
            }
            keys => {
                let success = keys.iter().map(|key| op(Op::RequestRange(get(key)))).collect();
                let request = pb::TxnRequest { success, ..Default::default() };
                let response = self.client.send_repeatable(request).await?;
                (response.header, ranges_of(response))
            }
        };

        let read_at =
            if revision > 0 { revision } else { header.map_or(0, |header| header.revision) };
        let reads: Vec<Read> = reads_of(ranges, read_at).collect();
        if reads.len() != keys.len() {
            return Err(Error::Rpc {
                code: Code::Internal,
                message: "stm: the server did not return one result for each requested key".into(),
            });
        }
        Ok(reads)
    }

    async fn commit(&self) -> Result<CommitOutcome, Error> {
        // Take the state, so that tasks that the closure left running cannot affect the commit.
        let Run { reads, writes, .. } = std::mem::take(&mut *self.run.lock());
        let compare = commit_conditions(self.isolation, &reads, &writes);

        // With nothing to write or validate, no request is needed.
        if compare.is_empty() && writes.is_empty() {
            return Ok(CommitOutcome::Committed(first_read(&reads).unwrap_or(0)));
        }

        let keys: Vec<Bytes> = reads.into_keys().collect();
        let get = |key: &Bytes| {
            op(Op::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() }))
        };
        // Without comparisons the failure branch never runs, but its reads would count against the
        // server's operation limit.
        let failure = if compare.is_empty() { Vec::new() } else { keys.iter().map(get).collect() };
        let success = writes.into_iter().map(write).collect();
        let response = self.client.send(pb::TxnRequest { compare, success, failure }).await?;

        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.succeeded {
            return Ok(CommitOutcome::Committed(revision));
        }

        // At isolation levels that do not read at one fixed revision, discard the values that the
        // failed commit read back, so that the retry reads current ones.
        if !self.pins_revision() {
            return Ok(CommitOutcome::Conflict(BTreeMap::new()));
        }

        let current_values = reads_of(ranges_of(response), revision);
        let fetched = keys.into_iter().zip(current_values).collect();
        Ok(CommitOutcome::Conflict(fetched))
    }
}

impl Run {
    /// Returns whether `read` was made at the pinned revision, or no revision is pinned.
    fn is_consistent(&self, read: &Read, pins_revision: bool) -> bool {
        !pins_revision || self.pinned.is_none_or(|pinned| pinned == read.revision)
    }

    fn record_read(&mut self, key: Bytes, read: Read, pins_revision: bool) {
        if pins_revision {
            self.pinned.get_or_insert(read.revision);
        }
        self.reads.insert(key, read);
    }
}

type Reads = BTreeMap<Bytes, Read>;

fn first_read(reads: &Reads) -> Option<i64> {
    reads.values().map(|read| read.revision).min()
}

/// Returns the comparisons that must hold for the commit to succeed.
fn commit_conditions(
    isolation: Isolation,
    reads: &Reads,
    writes: &BTreeMap<Bytes, Write>,
) -> Vec<pb::Compare> {
    let unchanged = |(key, read): (&Bytes, &Read)| modified_at(key, read.revision());
    let mut compares: Vec<pb::Compare> = match isolation {
        Isolation::ReadCommitted => Vec::new(),
        _ => reads.iter().map(unchanged).collect(),
    };

    if let (Isolation::SerializableSnapshot, Some(first)) = (isolation, first_read(reads)) {
        // Skip written keys that were also read, because they already have a conflict check.
        let unread = writes.keys().filter(|key| !reads.contains_key(*key));
        compares.extend(unread.map(|key| modified_before(key, first + 1)));
    }

    compares
}

fn write((key, write): (Bytes, Write)) -> pb::RequestOp {
    op(match write {
        Write::Put(put) => Op::RequestPut(put),
        Write::Delete => {
            Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
        }
    })
}

fn ranges_of(response: pb::TxnResponse) -> Vec<pb::RangeResponse> {
    let range = |response: pb::ResponseOp| match response.response {
        Some(OpResponse::ResponseRange(range)) => Some(range),
        _ => None,
    };
    response.responses.into_iter().filter_map(range).collect()
}

fn reads_of(ranges: Vec<pb::RangeResponse>, revision: i64) -> impl Iterator<Item = Read> {
    ranges.into_iter().map(move |range| Read { kv: range.kvs.into_iter().next(), revision })
}
