//! The immutable state that the apply thread publishes, and the read operations on it. Any thread
//! can hold and read it indefinitely.

use crate::backend::{
    Backend, CancelCheck, InlineError, InlineReader, RecordReader, ThrottledReader,
};
use crate::index::{Item, KeyIndex, Rev, Span};
use crate::members::{Downgrade, Member};
use crate::records::RecordInfo;
use crate::response_limit::ResponseSize;
use crate::tree::{Strings, Tree, Weighted};
use crate::{Error, Event, EventVisitor, History, Prev};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::raft::ConfState;
use api::{Identity, LeaseId, LogIndex, MemberId, Revision, Term};
use bolt::YieldHook;
use bytes::Bytes;
use pb::range_request::{SortOrder, SortTarget};
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A lease with its granted TTL and attached keys.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    pub(crate) ttl: i64,
    pub(crate) remaining_ttl: i64,
    pub(crate) keys: Tree<Strings, Attached>,
}

/// Unit value for the set of keys attached to a lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attached;
impl Weighted for Attached {}
impl Weighted for Lease {}

impl Lease {
    /// Returns the granted TTL in seconds.
    pub fn ttl(&self) -> i64 {
        self.ttl
    }

    /// Returns the remaining TTL in seconds at the last lease checkpoint, or 0 if there was none.
    pub fn remaining_ttl(&self) -> i64 {
        self.remaining_ttl
    }

    /// Returns the number of attached keys.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the attached keys in ascending order.
    pub fn keys(&self) -> Vec<Bytes> {
        self.keys.iter().map(|(key, _)| Bytes::copy_from_slice(key)).collect()
    }
}

/// Maximum number of keys in a range that is served inline, on the calling thread.
const INLINE_KEYS_MAX: usize = 16;
/// Maximum number of compares, and of ranges per branch, in a read-only txn that is cheap enough to
/// serve directly on the calling thread.
const INLINE_OPS_MAX: usize = 4;

/// Number of keys from which a range counts as large, so that memory for all of its keys is
/// reserved at once.
const LARGE_RANGE_KEYS: usize = 256;

/// Maximum number of index keys, including deleted ones, to scan when deciding whether a range is
/// small enough to serve directly on the calling thread.
const INLINE_SCAN_MAX: usize = 64;

/// Converts the result of a read that was attempted on the calling thread. Returns `None` if the
/// read was abandoned because it was too large or would block on the disk.
fn inline_result<T>(result: Result<T, InlineError>) -> Option<Result<T, Error>> {
    match result {
        Ok(response) => Some(Ok(response)),
        Err(InlineError::WouldBlock) => None,
        Err(InlineError::Failed(e)) => Some(Err(e)),
    }
}

/// A HashKV result: the hash of the key-value history up to `revision`, computed by a compaction or
/// on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    pub hash: u32,
    pub revision: Revision,
    pub compact_revision: Revision,
}

/// An immutable state of the store as of one applied raft index.
#[derive(Clone, Debug)]
pub struct Applied {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    pub(crate) keys: KeyIndex,
    pub(crate) backend: Backend,
    pub(crate) leases: Tree<Vec<LeaseId>, Lease>,
    /// Maps each key that has a lease to the lease ID. See `attached.rs`.
    pub(crate) attached: Tree<Strings, LeaseId>,
    pub(crate) auth: crate::auth::Auth,
    /// The active alarms, each with whether an oxetcd member has raised it for lack of space.
    pub(crate) alarms: Arc<BTreeMap<(MemberId, i32), bool>>,
    pub(crate) members: Arc<BTreeMap<MemberId, Member>>,
    pub(crate) removed: Arc<BTreeSet<MemberId>>,
    pub(crate) cluster_version: Option<Arc<str>>,
    pub(crate) storage_version: Option<Arc<str>>,
    pub(crate) downgrade: Arc<Downgrade>,
    pub(crate) conf_state: Arc<ConfState>,
    pub(crate) hashes: Arc<Vec<KvHash>>,
    pub(crate) digests: crate::digest::RecentDigests,
    pub(crate) identity: Identity,
    /// Identifies the latest request applied since the store was opened, or 0. See [`Point`].
    pub(crate) fingerprint: u64,
    /// See [`Point::digest`](crate::capture::Point::digest).
    pub(crate) data_digest: u64,
    /// The point of the last durable flush.
    pub(crate) flushed: crate::capture::Point,
    pub(crate) memory_counts: crate::memory::MemoryCounts,
    pub(crate) memory_limits: crate::MemoryLimits,
}

impl Applied {
    pub fn index(&self) -> LogIndex {
        self.index
    }
    pub fn term(&self) -> Term {
        self.term
    }
    pub fn revision(&self) -> Revision {
        self.revision
    }
    /// Returns the revision of the last compaction, or -1 if there was none.
    pub fn compact_revision(&self) -> Revision {
        self.compact_revision
    }
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }
    pub fn cluster_version(&self) -> Option<&str> {
        self.cluster_version.as_deref()
    }
    pub fn storage_version(&self) -> Option<&str> {
        self.storage_version.as_deref()
    }
    pub fn downgrade(&self) -> &Downgrade {
        &self.downgrade
    }
    pub fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.alarms
            .keys()
            .map(|&(member_id, alarm)| pb::AlarmMember { member_id: member_id.0, alarm })
            .collect()
    }

    /// Returns whether NOSPACE is active for `member_id`, and a client may have raised it to
    /// freeze writes. The alarms of Go etcd and of oxetcd 0.1.0 do not record their cause.
    pub fn has_manual_nospace(&self, member_id: MemberId) -> bool {
        self.alarms.get(&(member_id, pb::AlarmType::Nospace as i32)) == Some(&false)
    }
    /// Returns the cluster members in ascending ID order.
    pub fn members(&self) -> Vec<pb::Member> {
        self.members.values().map(Member::to_pb).collect()
    }
    /// Returns whether any member has ever been removed from the cluster.
    pub fn has_removed_members(&self) -> bool {
        !self.removed.is_empty()
    }
    /// Returns whether the member has been permanently removed from the cluster.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }
    pub fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }
    /// Returns a response header with this state's revision and term.
    pub fn header(&self) -> pb::ResponseHeader {
        let Identity { cluster_id, member_id } = self.identity;
        pb::ResponseHeader {
            cluster_id: cluster_id.0,
            member_id: member_id.0,
            revision: self.revision.0,
            raft_term: self.term.0,
        }
    }
    /// Returns a snapshot of the backend. It excludes unflushed changes, so it matches this state
    /// only right after a flush.
    pub fn db_snapshot(&self) -> bolt::DbSnapshot {
        self.backend.view.db_snapshot()
    }

    /// Executes a Range request against this state.
    pub fn range(&self, r: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.range_throttled(r, &|_| true)
    }

    /// Like `range`, but calls `cancel_check` periodically so that the read can be throttled or
    /// canceled.
    pub fn range_throttled(
        &self,
        r: &pb::RangeRequest,
        cancel_check: CancelCheck<'_>,
    ) -> Result<pb::RangeResponse, Error> {
        let mut response =
            self.range_from(&self.throttled_reader(cancel_check), r, &mut self.response_size())?;
        response.header = Some(self.header());
        Ok(response)
    }

    /// Drops this state incrementally, calling `yield_hook` between steps. A long-running reader
    /// becomes the last owner of every tree node that writes have replaced in the meantime, and
    /// freeing them all at once can take milliseconds.
    pub fn drop_throttled(self: Arc<Self>, yield_hook: YieldHook<'_>) {
        /// Amount of work, expressed in bytes, that is reported to `yield_hook` for freeing one
        /// tree leaf, which takes a few microseconds.
        const LEAF_BYTES: usize = 4 << 10;

        let Some(Applied { keys, backend: Backend { active, frozen, view }, .. }) =
            Arc::into_inner(self)
        else {
            return;
        };

        // Drop the view first, because it keeps the backend from reusing freed pages.
        drop(view);

        let step = || yield_hook(LEAF_BYTES);
        keys.drop_incrementally(&step);
        active.revs.drop_incrementally(&step);
        frozen.revs.drop_incrementally(&step);
    }

    pub(crate) fn response_size(&self) -> ResponseSize {
        ResponseSize::new(self.memory_limits.response)
    }

    fn throttled_reader<'a>(&'a self, cancel_check: CancelCheck<'a>) -> ThrottledReader<'a> {
        ThrottledReader { backend: &self.backend, cancel_check }
    }

    /// Executes a Range request if it takes only microseconds: few keys, little data and no
    /// blocking disk reads. Otherwise returns `None`.
    pub fn try_range_inline(
        &self,
        r: &pb::RangeRequest,
    ) -> Option<Result<pb::RangeResponse, Error>> {
        if !self.is_small(r) {
            return None;
        }

        // The reader gives up on a large range, which a reader thread can still send in parts.
        let mut size = ResponseSize::new(usize::MAX);
        let range = self.range_from(&InlineReader::new(&self.backend), r, &mut size);
        inline_result(range.map(|range| pb::RangeResponse { header: Some(self.header()), ..range }))
    }

    /// Returns whether the range visits and returns few enough keys to be served inline.
    fn is_small(&self, r: &pb::RangeRequest) -> bool {
        let span = Span { key: &r.key, end: &r.range_end };
        if span.is_point() {
            return true;
        }

        let is_newest = r.revision <= 0 || Revision(r.revision) == self.revision;
        if !is_newest {
            return false;
        }
        if r.count_only {
            return true;
        }

        // With a custom order or a filter, the limit does not bound the number of keys visited.
        let is_plain = is_default_order(r) && !has_revision_filters(r);
        let limit = if is_plain { limit(r).unwrap_or(usize::MAX) } else { usize::MAX };

        // Scan one live key beyond the limit, which is needed to set `more`.
        let mut wanted = limit.saturating_add(1);
        for (scanned, (_, history)) in self.keys.all(span).enumerate() {
            if scanned == INLINE_SCAN_MAX {
                return false;
            }
            wanted -= history.weight();
            if wanted == 0 {
                break;
            }
        }

        limit <= INLINE_KEYS_MAX || self.keys.count(span) <= INLINE_KEYS_MAX
    }

    /// Executes a Range request without setting the response header.
    fn range_from<R: RecordReader>(
        &self,
        records: &R,
        r: &pb::RangeRequest,
        size: &mut ResponseSize,
    ) -> Result<pb::RangeResponse, R::Error> {
        let at = self.read_revision(r.revision)?;
        range(self, records, r, at, at >= self.revision, size)
    }

    /// Resolves the requested revision, where 0 or less means the current one. Fails if it is
    /// compacted or in the future.
    pub(crate) fn read_revision(&self, requested: i64) -> Result<Revision, Error> {
        if requested > self.revision.0 {
            return Err(api::Error::FutureRev.into());
        }

        let at = if requested <= 0 { self.revision } else { Revision(requested) };
        let mut is_compacted = at < self.compact_revision;
        if failpoint::mutant!("compactedServed") {
            is_compacted = false;
        }
        if is_compacted {
            return Err(api::Error::Compacted.into());
        }
        Ok(at)
    }

    /// Executes a read-only txn against this state.
    pub fn read_txn(&self, r: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.read_txn_throttled(r, &|_| true)
    }

    /// Like `read_txn`, but calls `cancel_check` periodically so that the txn can be throttled or
    /// canceled.
    pub fn read_txn_throttled(
        &self,
        r: &pb::TxnRequest,
        cancel_check: CancelCheck<'_>,
    ) -> Result<pb::TxnResponse, Error> {
        self.read_txn_from(&self.throttled_reader(cancel_check), r)
    }

    /// Executes a read-only txn if it takes only microseconds, like `try_range_inline`. Otherwise
    /// returns `None`.
    pub fn try_read_txn_inline(
        &self,
        r: &pb::TxnRequest,
    ) -> Option<Result<pb::TxnResponse, Error>> {
        let op_counts = [r.compare.len(), r.success.len(), r.failure.len()];
        let has_few_ops = op_counts.iter().all(|count| *count <= INLINE_OPS_MAX);
        let compares_single_keys = r.compare.iter().all(|c| c.range_end.is_empty());
        if !has_few_ops || !compares_single_keys {
            return None;
        }

        let is_small_range = |op: &pb::RequestOp| match &op.request {
            Some(pb::request_op::Request::RequestRange(range)) => self.is_small(range),
            _ => false,
        };
        if !r.success.iter().chain(&r.failure).all(is_small_range) {
            return None;
        }

        inline_result(self.read_txn_from(&InlineReader::new(&self.backend), r))
    }

    fn read_txn_from<R: RecordReader>(
        &self,
        records: &R,
        r: &pb::TxnRequest,
    ) -> Result<pb::TxnResponse, R::Error> {
        let succeeded = compare_all(&self.keys, records, &r.compare, self.revision)?;

        let ops = if succeeded { &r.success } else { &r.failure };
        for op in ops {
            if let Some(pb::request_op::Request::RequestRange(r)) = &op.request {
                check_txn_range(r, self.revision, self.compact_revision)?;
            }
        }

        let mut responses = Vec::with_capacity(ops.len());
        let mut size = self.response_size();
        for op in ops {
            let Some(pb::request_op::Request::RequestRange(r)) = &op.request else {
                return Err(Error::Fatal("a read-only txn contains a write".into()).into());
            };

            let mut range = self.range_from(records, r, &mut size)?;
            range.header =
                Some(pb::ResponseHeader { revision: self.revision.0, ..Default::default() });
            responses.push(pb::ResponseOp {
                response: Some(pb::response_op::Response::ResponseRange(range)),
            });
        }

        Ok(pb::TxnResponse { header: Some(self.header()), succeeded, responses })
    }

    /// Starts a RangeStream at the requested revision, or at the current one if none is given. Each
    /// streamed response (chunk) aims for a size of `max_request_bytes`.
    ///
    /// # Errors
    /// `Unimplemented` for a custom sort order or a revision filter, as in Go etcd.
    pub fn range_stream(
        &self,
        r: &pb::RangeRequest,
        max_request_bytes: usize,
    ) -> Result<RangeStream, Error> {
        let unimplemented = |text: &'static str| {
            Err(api::Error::Coded(api::Code::Unimplemented, text.into()).into())
        };

        if !is_default_order(r) {
            return unimplemented("RangeStream does not support custom sort orders");
        }
        if has_revision_filters(r) {
            return unimplemented("RangeStream does not support revision filters");
        }

        let mut request = r.clone();
        if request.revision <= 0 {
            request.revision = self.revision.0;
        }

        // Start with 10 keys per response. If the sort target is not the key, return all keys in
        // one response: the result is then sorted by that target, so resuming after the last key
        // would lose pairs, as it does in Go etcd.
        let keys_per_response = if r.sort_target == 0 { 10 } else { PAIRS_MAX };
        Ok(RangeStream {
            header: self.header(),
            request,
            sent: 0,
            keys_per_response,
            target_bytes: max_request_bytes,
            done: false,
        })
    }

    /// Returns the hashes of the most recent compactions, at most ten.
    pub fn compaction_hashes(&self) -> &[KvHash] {
        &self.hashes
    }

    /// Computes HashKV at `revision`. The result is identical to Go etcd's.
    pub fn hash_kv(&self, revision: Revision, yield_hook: YieldHook<'_>) -> Result<KvHash, Error> {
        // Like Go etcd, prefer a stored compaction hash, even for revision 0. A negative revision
        // hashes no records.
        if let Some(stored) = self.hashes.iter().find(|h| h.revision == revision) {
            return Ok(*stored);
        }

        let is_latest = revision == Revision(0);
        let is_explicit = revision > Revision(0);
        let revision = if is_latest { self.revision } else { revision };
        if is_explicit && revision < self.compact_revision {
            return Err(api::Error::Compacted.into());
        }
        if revision > self.revision {
            return Err(api::Error::FutureRev.into());
        }

        // Of the records up to the compaction revision, only the current values are hashed. Like Go
        // etcd, apply that filter only if some key exists at `revision`.
        let has_live_keys = self.has_live_keys(revision);

        let mut hasher = KvHasher::new(revision, self.compact_revision);
        let mut records = self.backend.revisions(Rev::default())?;
        while let Some((rev, tombstone, value)) = records.advance()? {
            if rev.main > revision {
                break;
            }

            yield_hook(value.len());
            let is_current_value = || self.is_current_value(rev, &value, revision);
            hasher.add(&RecordInfo::of(rev, tombstone, &value), has_live_keys, is_current_value)?;
        }

        Ok(hasher.finish())
    }

    /// Returns whether any key exists at `revision`.
    fn has_live_keys(&self, revision: Revision) -> bool {
        // In etcd's API, the range from a zero byte to a zero byte means all keys.
        let zero_byte = Bytes::from_static(&[0]);
        let all_keys = Span { key: &zero_byte, end: &zero_byte };
        self.keys.live(all_keys, revision).next().is_some()
    }

    /// Returns whether `record`, which was written at `rev`, is the value that its key has at
    /// `revision`.
    fn is_current_value(
        &self,
        rev: Rev,
        record: &Bytes,
        revision: Revision,
    ) -> Result<bool, Error> {
        let history = self.keys.get(&key_of(record)?);
        let item = history.and_then(|history| history.at(revision));
        Ok(item.is_some_and(|item| item.rev == rev && item.version > 0))
    }

    /// Computes the CRC-32C of all buckets for the Hash RPC.
    pub fn hash(&self, yield_hook: YieldHook<'_>) -> Result<u32, Error> {
        use crate::schema;

        let mut crc = 0;
        let mut add = |bytes: &[u8]| crc = crc32c::crc32c_append(crc, bytes);

        for bucket in schema::BUCKETS {
            add(bucket.as_bytes());
            if bucket == schema::KEY {
                let mut revisions = self.backend.revisions(Rev::default())?;
                while let Some((rev, tombstone, value)) = revisions.advance()? {
                    add(&schema::revision_key(rev, tombstone));
                    add(&value);
                    yield_hook(value.len());
                }
                continue;
            }

            for (key, value) in self.backend.pairs(bucket)? {
                // Skip the metadata that may differ between members with the same contents.
                let local = [schema::CONSISTENT_INDEX, schema::TERM, schema::STORAGE_VERSION];
                if bucket != schema::META || !local.contains(&key.as_ref()) {
                    add(&key);
                    add(&value);
                }
            }
        }

        Ok(crc)
    }
}

pub(crate) fn decode_kv(bytes: &Bytes) -> Result<KeyValue, Error> {
    KeyValue::decode(bytes.clone())
        .map_err(|e| Error::Fatal(format!("cannot decode a value in the key bucket: {e}")))
}

fn key_of(bytes: &Bytes) -> Result<Bytes, Error> {
    Ok(decode_kv(bytes)?.key)
}

fn load<R: RecordReader>(records: &R, item: &Item) -> Result<KeyValue, R::Error> {
    load_at(records, item.rev)
}

/// Returns a closure to call for each small step, such as visiting a key, which periodically
/// invokes the yield hook. Finding, sorting and allocating for 100,000 keys takes 15 ms, too long
/// to block other requests on the same CPU.
fn step_counter<R: RecordReader>(records: &R) -> impl FnMut() {
    /// Number of steps, such as key visits, between calls to `throttle`. They take about 10 µs in
    /// total.
    const STEPS: u32 = 256;
    /// Amount of work, expressed in bytes, that is reported to `throttle` for every `STEPS` steps.
    const BYTES: usize = 8 << 10;
    let mut steps = 0;
    move || {
        steps = (steps + 1) % STEPS;
        if steps == 0 {
            records.throttle(BYTES);
        }
    }
}

/// The keys of a range with their index entries.
type Found<'a> = Vec<(&'a [u8], Item)>;

/// Returns each key's revision and position in the response, sorted by revision. The backend is
/// ordered by revision, so each page is then read once. Reading in key order could load a page per
/// key.
fn in_revision_order<R: RecordReader>(records: &R, found: Found<'_>) -> Vec<(Rev, usize)> {
    let mut step = step_counter(records);
    let mut order: Vec<_> =
        found.iter().map(|(_, item)| item.rev).zip(0..).inspect(|_| step()).collect();
    drop(found);

    order.sort_unstable_by(|a, b| {
        step();
        a.cmp(b)
    });
    order
}

fn load_all<R: RecordReader>(records: &R, found: Found<'_>) -> Result<Vec<KeyValue>, R::Error> {
    let mut step = step_counter(records);
    let mut kvs: Vec<KeyValue> =
        found.iter().map(|_| KeyValue::default()).inspect(|_| step()).collect();

    for batch in in_revision_order(records, found).chunks(bolt::READ_AHEAD_KEYS) {
        records.read_ahead(batch.iter().map(|(rev, _)| *rev));

        for &(rev, position) in batch {
            kvs[position] = load_at(records, rev)?;
        }
    }
    Ok(kvs)
}

pub(crate) fn load_at<R: RecordReader>(records: &R, rev: Rev) -> Result<KeyValue, R::Error> {
    Ok(records.get_record(rev)?.ok_or_else(|| missing_revision(rev))?)
}

pub(crate) fn missing_revision(rev: Rev) -> Error {
    Error::Fatal(format!("revision {}_{} is in the index but not in the store", rev.main, rev.sub))
}

/// Computes HashKV incrementally, following Go etcd's rules for which revisions to include.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KvHasher {
    crc: u32,
    revision: Revision,
    compact_revision: Revision,
}

impl KvHasher {
    pub fn new(revision: Revision, compact_revision: Revision) -> KvHasher {
        KvHasher { crc: crc32c::crc32c(b"key"), revision, compact_revision }
    }

    /// Hashes the next record, unless Go etcd leaves it out. If `filtering` is set, a record at or
    /// below the compaction revision is hashed only if `keep` returns true.
    pub fn add(
        &mut self,
        record: &RecordInfo,
        filtering: bool,
        keep: impl FnOnce() -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let RecordInfo { rev, tombstone, .. } = *record;
        if rev.main > self.revision {
            return Ok(());
        }

        let is_compacted = rev.main <= self.compact_revision;
        if filtering && is_compacted && !keep()? {
            return Ok(());
        }

        if tombstone && rev.main == self.compact_revision {
            return Ok(());
        }

        self.crc = record.extend_crc(self.crc);
        Ok(())
    }

    pub fn finish(&self) -> KvHash {
        KvHash { hash: self.crc, revision: self.revision, compact_revision: self.compact_revision }
    }
}

/// Executes a range at revision `at`, including the total count. `newest` must be true only if `at`
/// is the current revision. The result is added to `size`, that of the whole response.
pub(crate) fn range<R: RecordReader>(
    state: &Applied,
    records: &R,
    r: &pb::RangeRequest,
    at: Revision,
    newest: bool,
    size: &mut ResponseSize,
) -> Result<pb::RangeResponse, R::Error> {
    let mut part = partial_range(state, records, r, at, newest, size)?;
    part.count_all(&state.keys, r, at, newest);
    Ok(part.response)
}

/// Returns whether the request uses the default sort order (`IsDefaultOrdering` in Go etcd).
pub(crate) fn is_default_order(r: &pb::RangeRequest) -> bool {
    r.sort_order == 0 || r.sort_order == 1 && r.sort_target == 0
}

/// Returns whether the request filters by mod or create revision.
pub(crate) fn has_revision_filters(r: &pb::RangeRequest) -> bool {
    let filters =
        [r.min_mod_revision, r.max_mod_revision, r.min_create_revision, r.max_create_revision];
    filters.iter().any(|filter| *filter != 0)
}

pub(crate) fn sorts_by_value(r: &pb::RangeRequest) -> bool {
    r.sort_target() == SortTarget::Value
}

fn is_descending(r: &pb::RangeRequest) -> bool {
    r.sort_order == SortOrder::Descend as i32
}

pub(crate) fn limit(r: &pb::RangeRequest) -> Option<usize> {
    usize::try_from(r.limit).ok().filter(|limit| *limit > 0)
}

/// Returns whether `item` passes the request's revision filters.
pub(crate) fn passes_filters(r: &pb::RangeRequest, item: &Item) -> bool {
    let inside = |v: i64, min: i64, max: i64| (min == 0 || v >= min) && (max == 0 || v <= max);
    inside(item.rev.main.0, r.min_mod_revision, r.max_mod_revision)
        && inside(item.created.0, r.min_create_revision, r.max_create_revision)
}

/// Returns the pair that a keys-only range reports for an index entry, except for its key.
///
/// It has the lease, as in etcd 3.6 and earlier. That is in memory for a key's current version, so
/// only the record of a replaced version is read.
pub(crate) fn metadata<R: RecordReader>(
    state: &Applied,
    records: &R,
    key: &[u8],
    item: &Item,
    newest: bool,
) -> Result<KeyValue, R::Error> {
    let is_current = newest || state.keys.get(key).is_some_and(|h| h.last.rev == item.rev);
    let lease = match is_current {
        true => state.attached.get(key).map_or(0, |lease| lease.0),
        false => load(records, item)?.lease,
    };

    Ok(KeyValue { lease, ..item.without_value() })
}

/// A range response whose `count` may be incomplete.
struct PartialRange {
    response: pb::RangeResponse,
    /// Whether `count` covers the whole range. Otherwise it covers only the keys visited.
    counted: bool,
}

impl PartialRange {
    /// Sets `count` to the number of keys in the range, ignoring the limit.
    fn count_all(&mut self, keys: &KeyIndex, r: &pb::RangeRequest, at: Revision, newest: bool) {
        let span = Span { key: &r.key, end: &r.range_end };
        if !self.counted {
            self.response.count =
                if newest { keys.count(span) } else { keys.count_at(span, at) } as i64;
        }
    }
}

/// Executes a range. The count is complete only if the scan reached the end of the range.
fn partial_range<R: RecordReader>(
    state: &Applied,
    records: &R,
    r: &pb::RangeRequest,
    at: Revision,
    newest: bool,
    size: &mut ResponseSize,
) -> Result<PartialRange, R::Error> {
    let (mut part, found) = find(&state.keys, records, r, at, size.max_pairs());
    if found.len() > size.max_pairs() {
        return Err(Error::from(size.overflow()).into());
    }

    if sorts_by_value(r) {
        part.response.kvs = load_sorted_by_value(records, r, &found, size)?;
        return Ok(part);
    }

    // See `metadata` for why a keys-only read of an old revision may load records.
    let loads_records = !r.keys_only || !newest;
    size.add(&found, r.keys_only, loads_records).map_err(Error::from)?;

    part.response.kvs = load_pairs(state, records, r, found, newest)?;
    Ok(part)
}

/// Looks up a range in the key index. The keys are sorted and truncated to the limit, unless the
/// request sorts by value. A result of more than `max_pairs` keys is incomplete.
fn find<'a, R: RecordReader>(
    keys: &'a KeyIndex,
    records: &R,
    r: &'a pb::RangeRequest,
    at: Revision,
    max_pairs: usize,
) -> (PartialRange, Found<'a>) {
    let span = Span { key: &r.key, end: &r.range_end };
    let mut response = pb::RangeResponse::default();
    if r.count_only {
        return (PartialRange { response, counted: false }, Vec::new());
    }

    // With the default order and no filters, only the first `limit + 1` keys are fetched, even if
    // the sort target is not the key.
    let limit = limit(r);
    let fetch_max = match limit {
        Some(limit) if is_default_order(r) && !has_revision_filters(r) => limit + 1,
        _ => usize::MAX,
    };
    if let Some(limit) = limit
        && limit <= max_pairs
        && fetch_max == usize::MAX
        && !sorts_by_value(r)
    {
        return find_first(keys.live(span, at), records, r, limit);
    }

    let (mut found, visited) = collect_matching(keys, records, r, at, fetch_max.min(max_pairs + 1));

    // `count` ignores the revision filters, but `more` does not.
    let counted = visited < fetch_max;
    response.count = visited as i64;
    response.more = limit.is_some_and(|limit| found.len() > limit);

    // The index has no values, so a sort by value must wait until they are loaded.
    if !sorts_by_value(r) {
        sort_found(&mut found, r);
        found.truncate(limit.unwrap_or(usize::MAX));
    }
    (PartialRange { response, counted }, found)
}

/// Like [`find`], for a request with a `limit` that must visit all `live` keys of its range. Its
/// memory is proportional to the limit.
fn find_first<'a, R: RecordReader>(
    live: impl Iterator<Item = (&'a [u8], Item)>,
    records: &R,
    r: &pb::RangeRequest,
    limit: usize,
) -> (PartialRange, Found<'a>) {
    let mut step = step_counter(records);
    let mut response = pb::RangeResponse::default();
    let mut found = Found::new();

    for (key, item) in live {
        step();
        response.count += 1;
        if !passes_filters(r, &item) {
            continue;
        }

        found.push((key, item));
        response.more |= found.len() > limit;

        // Drop the keys that can no longer be in the response, and restore the key order.
        if found.len() / 2 > limit {
            sort_found(&mut found, r);
            found.truncate(limit);
            found.sort_unstable_by_key(|(key, _)| *key);
        }
    }

    sort_found(&mut found, r);
    found.truncate(limit);
    (PartialRange { response, counted: true }, found)
}

/// Returns the first `max` keys of `r` that exist at revision `at` and pass its filters. Also
/// returns the number of keys that it has visited, whether or not they passed.
fn collect_matching<'a, R: RecordReader>(
    keys: &'a KeyIndex,
    records: &R,
    r: &'a pb::RangeRequest,
    at: Revision,
    max: usize,
) -> (Found<'a>, usize) {
    let mut step = step_counter(records);
    let span = Span { key: &r.key, end: &r.range_end };

    let mut visited = 0;
    let live = keys.live(span, at).inspect(|_| {
        step();
        visited += 1;
    });
    let mut matching = live.filter(|(_, item)| passes_filters(r, item)).take(max);

    let mut found: Found<'_> = matching.by_ref().take(LARGE_RANGE_KEYS).collect();
    if found.len() == LARGE_RANGE_KEYS {
        // Reserve space for all remaining keys now, because regrowing the vector would copy
        // megabytes without yielding to other requests.
        found.reserve_exact(keys.count(span).min(max).saturating_sub(LARGE_RANGE_KEYS));
        found.extend(&mut matching);
    }

    drop(matching);
    (found, visited)
}

/// Sorts `found`, which must be in key order, as `r` requests. `r` must not sort by value.
fn sort_found(found: &mut Found<'_>, r: &pb::RangeRequest) {
    let target = r.sort_target();
    let sort_key = |item: &Item| match target {
        SortTarget::Version => item.version,
        SortTarget::Create => item.created.0,
        SortTarget::Mod => item.rev.main.0,
        SortTarget::Key | SortTarget::Value => 0,
    };

    match (target, is_descending(r)) {
        (SortTarget::Key, false) => {}
        (SortTarget::Key, true) => found.reverse(),
        (_, false) => found.sort_by_key(|(_, item)| sort_key(item)),
        (_, true) => found.sort_by_key(|(_, item)| std::cmp::Reverse(sort_key(item))),
    }
}

/// Returns the key-value pairs of a range that sorts by value. `found` must be in key order.
fn load_sorted_by_value<R: RecordReader>(
    records: &R,
    r: &pb::RangeRequest,
    found: &Found<'_>,
    size: &mut ResponseSize,
) -> Result<Vec<KeyValue>, R::Error> {
    // The sort holds all values at once, but only those within the limit stay in the response.
    size.add_sorted(found).map_err(Error::from)?;

    let mut kvs = load_all(records, found.clone())?;
    kvs.sort_by(
        |a, b| if is_descending(r) { b.value.cmp(&a.value) } else { a.value.cmp(&b.value) },
    );
    kvs.truncate(limit(r).unwrap_or(usize::MAX));
    kvs.shrink_to_fit();

    let position = |kv: &KeyValue| found.partition_point(|(key, _)| *key < kv.key.as_ref());
    let kept: Found<'_> = kvs.iter().map(|kv| found[position(kv)]).collect();
    size.add(&kept, r.keys_only, true).map_err(Error::from)?;

    if r.keys_only {
        for kv in &mut kvs {
            kv.value = Bytes::new();
        }
    }
    Ok(kvs)
}

/// Returns the key-value pairs of any other range.
fn load_pairs<R: RecordReader>(
    state: &Applied,
    records: &R,
    r: &pb::RangeRequest,
    found: Found<'_>,
    newest: bool,
) -> Result<Vec<KeyValue>, R::Error> {
    if !r.keys_only {
        return load_all(records, found);
    }

    let mut kvs = Vec::with_capacity(found.len());
    for (key, item) in found {
        let metadata = metadata(state, records, key, &item, newest)?;
        kvs.push(KeyValue { key: Bytes::copy_from_slice(key), ..metadata });
    }
    Ok(kvs)
}

/// Checks the revision of a range inside a txn, before any write is applied. A negative revision
/// below the compaction revision counts as compacted.
pub(crate) fn check_txn_range(
    r: &pb::RangeRequest,
    revision: Revision,
    compacted: Revision,
) -> Result<(), Error> {
    if Revision(r.revision) > revision {
        return Err(api::Error::FutureRev.into());
    }
    if r.revision != 0 && Revision(r.revision) < compacted {
        return Err(api::Error::Compacted.into());
    }
    Ok(())
}

/// Returns whether all compares of a txn succeed at revision `at`.
pub(crate) fn compare_all<R: RecordReader>(
    keys: &KeyIndex,
    records: &R,
    compares: &[pb::Compare],
    at: Revision,
) -> Result<bool, R::Error> {
    for c in compares {
        let span = Span { key: &c.key, end: &c.range_end };

        let mut has_keys = false;
        for (_, item) in keys.live(span, at) {
            has_keys = true;
            let kv = if needs_record(c) { load(records, &item)? } else { item.without_value() };
            if !compare_one(c, &kv) {
                return Ok(false);
            }
        }

        // If no key exists, a value compare fails and the other targets compare against zero.
        if !has_keys {
            if c.target == pb::compare::CompareTarget::Value as i32 {
                return Ok(false);
            }
            if !compare_one(c, &KeyValue::default()) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Returns whether a compare must read records. All targets but the value and the lease are in the
/// key index.
pub(crate) fn needs_record(compare: &pb::Compare) -> bool {
    use pb::compare::CompareTarget::{Lease, Value};
    compare.target == Value as i32 || compare.target == Lease as i32
}

fn compare_one(c: &pb::Compare, kv: &KeyValue) -> bool {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};

    let union = c.target_union.as_ref();
    let ordering = match CompareTarget::try_from(c.target) {
        Ok(CompareTarget::Value) => {
            let operand = match union {
                Some(TargetUnion::Value(v)) => v.clone(),
                _ => Bytes::new(),
            };
            kv.value.cmp(&operand)
        }
        Ok(CompareTarget::Create) => {
            let operand = if let Some(TargetUnion::CreateRevision(v)) = union { *v } else { 0 };
            kv.create_revision.cmp(&operand)
        }
        Ok(CompareTarget::Mod) => {
            let operand = if let Some(TargetUnion::ModRevision(v)) = union { *v } else { 0 };
            kv.mod_revision.cmp(&operand)
        }
        Ok(CompareTarget::Version) => {
            let operand = if let Some(TargetUnion::Version(v)) = union { *v } else { 0 };
            kv.version.cmp(&operand)
        }
        Ok(CompareTarget::Lease) => {
            let operand = if let Some(TargetUnion::Lease(v)) = union { *v } else { 0 };
            kv.lease.cmp(&operand)
        }
        Err(_) => std::cmp::Ordering::Equal,
    };

    match CompareResult::try_from(c.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

/// A range limit that means "no limit", because no store holds this many keys.
const PAIRS_MAX: i64 = 1 << 40;

/// A cursor that returns a range in chunks, all at one revision.
///
/// It holds no state of the store, so an idle cursor pins nothing. Each chunk is read from the
/// state passed in, which must not be older than the one that created the cursor.
#[derive(Debug)]
pub struct RangeStream {
    /// The response header as of the start of the stream. It is sent only with the last response.
    header: pb::ResponseHeader,
    /// The request for the part of the range that has not been returned yet.
    request: pb::RangeRequest,
    /// Keys returned so far.
    sent: i64,
    /// Maximum number of keys in the next streamed response. It is doubled or halved to keep
    /// responses near `target_bytes` bytes.
    keys_per_response: i64,
    /// Target size of each streamed response, in bytes.
    target_bytes: usize,
    done: bool,
}

impl RangeStream {
    /// Returns whether the stream's last response has been returned.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns the next chunk, or `None` after the last one, which carries the header, `count` and
    /// `more`.
    ///
    /// # Errors
    /// `Compacted` if the stream's revision has been compacted since the previous chunk, as in Go
    /// etcd.
    pub fn next_chunk(
        &mut self,
        applied: &Applied,
        yield_hook: YieldHook<'_>,
    ) -> Result<Option<pb::RangeResponse>, Error> {
        if self.done {
            return Ok(None);
        }

        let never_cancel = |bytes| {
            yield_hook(bytes);
            true
        };
        let records = applied.throttled_reader(&never_cancel);
        self.read(applied, &records, &self.next_request()).map(Some)
    }

    /// Returns the memory that the next chunk needs, in bytes. The chunk shrinks if large values
    /// follow the small ones for which its number of keys was chosen.
    pub fn plan_chunk(&mut self, applied: &Applied) -> Result<usize, api::Error> {
        let estimator = crate::Estimator { state: applied, keep_going: &|_| true };
        loop {
            let request = self.next_request();
            let memory = estimator.range(&request)?.memory();

            let can_shrink = request.sort_target == 0 && request.limit > 1;
            if memory <= applied.memory_limits.response / 2 || !can_shrink {
                return Ok(memory);
            }
            self.keys_per_response = request.limit / 2;
        }
    }

    /// Returns the stream's next response if it is small and needs no blocking disk read, as in
    /// `Applied::try_range_inline`. Otherwise returns `None` and leaves the cursor unchanged.
    pub fn try_next_chunk_inline(
        &mut self,
        applied: &Applied,
    ) -> Option<Result<pb::RangeResponse, Error>> {
        let r = self.next_request();
        if self.done || !applied.is_small(&r) {
            return None;
        }
        inline_result(self.read(applied, &InlineReader::new(&applied.backend), &r))
    }

    fn next_request(&self) -> pb::RangeRequest {
        let remaining =
            if self.request.limit > 0 { self.request.limit - self.sent } else { i64::MAX };
        pb::RangeRequest { limit: self.keys_per_response.min(remaining), ..self.request.clone() }
    }

    /// Executes `r`, the request for the next chunk, and moves the stream past its result.
    fn read<R: RecordReader>(
        &mut self,
        applied: &Applied,
        records: &R,
        r: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, R::Error> {
        let at = applied.read_revision(r.revision)?;
        let newest = at >= applied.revision;
        let mut size = applied.response_size();
        let mut part = partial_range(applied, records, r, at, newest, &mut size)?;
        self.sent += part.response.kvs.len() as i64;

        let has_reached_limit = self.request.limit > 0 && self.sent >= self.request.limit;
        if !part.response.more || has_reached_limit {
            self.done = true;
            part.response.header = Some(self.header);
            // Like Go etcd, compute the total `count` only for the stream's last response.
            part.count_all(&applied.keys, r, at, newest);
            part.response.count += self.sent - part.response.kvs.len() as i64;
            return Ok(part.response);
        }

        let mut response = part.response;
        self.adapt_chunk_size(response.encoded_len());

        // Resume at the smallest key that sorts after the last one returned.
        if let Some(last) = response.kvs.last() {
            let mut next = last.key.to_vec();
            next.push(0);
            self.request.key = next.into();
        }

        // Only the last response reports these.
        response.more = false;
        response.count = 0;
        Ok(response)
    }

    /// Doubles or halves the number of keys per response if the last one was far from the target.
    fn adapt_chunk_size(&mut self, response_bytes: usize) {
        if response_bytes < self.target_bytes / 2 {
            self.keys_per_response *= 2;
        } else if response_bytes > self.target_bytes.saturating_mul(2) {
            self.keys_per_response = (self.keys_per_response / 2).max(1);
        }
    }
}

impl History for Applied {
    fn revision(&self) -> Revision {
        self.revision
    }

    fn compact_revision(&self) -> Revision {
        self.compact_revision
    }

    fn max_revision_bytes(&self) -> usize {
        // Each hub reads one revision at a time, in the headroom above the limit.
        self.memory_limits.state / 12
    }

    fn scan(
        &self,
        from: Revision,
        to: Revision,
        max_revisions: usize,
        max_bytes: usize,
        visit: EventVisitor<'_>,
    ) -> Result<Revision, Error> {
        let mut main = Revision(0);
        let mut count = 0;
        let mut bytes = 0;

        let mut revisions = self.backend.revisions(Rev { main: from, sub: 0 })?;
        while let Some((rev, tombstone, value)) = revisions.advance()? {
            if rev.main > to {
                break;
            }

            // The limits apply only between main revisions, so that a txn is never split.
            if rev.main != main {
                if count >= max_revisions || bytes > max_bytes {
                    return Ok(main);
                }
                main = rev.main;
                count += 1;
            }

            bytes += value.len();
            let kv = Arc::new(KeyValue { mod_revision: rev.main.0, ..decode_kv(&value)? });
            let event = match tombstone {
                true => Event::Delete { kv, prev: Prev::Unknown },
                false => Event::Put { kv, prev: Prev::Unknown },
            };
            visit(event)?;
        }

        Ok(to)
    }

    fn value_at(&self, key: &[u8], revision: Revision) -> Result<Option<Arc<KeyValue>>, Error> {
        if revision < self.compact_revision {
            return Ok(None);
        }

        let key = Bytes::copy_from_slice(key);
        match self.keys.get(&key).and_then(|h| h.at(revision)) {
            // Read the value with `scan_reader`, which does not cache leaf pages, because an
            // unsynced watcher needs each old value only once.
            Some(item) if item.version > 0 => {
                let record = self.backend.scan_reader()?.get_record(item.rev)?;
                let record = record.ok_or_else(|| missing_revision(item.rev))?;
                Ok(Some(Arc::new(decode_kv(&record)?)))
            }
            _ => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests;
