//! The immutable state that the apply thread publishes, and the read operations on it. Any thread
//! can hold and read it indefinitely.

use crate::Error;
use crate::backend::{
    Backend, CancelCheck, InlineError, InlineReader, RecordReader, ThrottledReader,
};
use crate::compare::compare_all;
use crate::hash::KvHash;
use crate::index::{Item, KeyIndex, Rev, Span};
use crate::members::{Downgrade, Member};
use crate::range::{check_txn_range, has_revision_filters, is_default_order, limit, range};
use crate::response_limit::ResponseSize;
use crate::tree::{Strings, Tree, Weighted};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::raft::ConfState;
use api::{Identity, LeaseId, LogIndex, MemberId, Revision, Term};
use bolt::YieldHook;
use bytes::Bytes;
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

    /// Returns the attached keys in ascending order. They share one buffer.
    pub fn keys(&self) -> Vec<Bytes> {
        let keys = Vec::from_iter(self.keys.iter().map(|(key, _)| key));
        let mut joined = Bytes::from(keys.concat());
        keys.into_iter().map(|key| joined.split_to(key.len())).collect()
    }
}

/// Maximum number of keys in a range that is served inline, on the calling thread.
const INLINE_KEYS_MAX: usize = 16;
/// Maximum number of compares, and of ranges per branch, in a read-only txn that is cheap enough to
/// serve directly on the calling thread.
const INLINE_OPS_MAX: usize = 4;

/// Maximum number of index keys, including deleted ones, to scan when deciding whether a range is
/// small enough to serve directly on the calling thread.
const INLINE_SCAN_MAX: usize = 64;

/// Converts the result of a read that was attempted on the calling thread. Returns `None` if the
/// read was abandoned because it was too large or would block on the disk.
pub(crate) fn inline_result<T>(result: Result<T, InlineError>) -> Option<Result<T, Error>> {
    match result {
        Ok(response) => Some(Ok(response)),
        Err(InlineError::WouldBlock) => None,
        Err(InlineError::Failed(e)) => Some(Err(e)),
    }
}

/// An immutable state of the store as of one applied raft index.
#[derive(Clone, Debug)]
pub struct Applied {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    pub(crate) is_rewound: bool,
    pub(crate) keys: KeyIndex,
    pub(crate) backend: Backend,
    pub(crate) leases: Tree<Vec<LeaseId>, Lease>,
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
    /// Returns whether the revision has recently gone back, as in a restore. Clients may then have
    /// seen later revisions of the former history.
    pub fn is_rewound(&self) -> bool {
        self.is_rewound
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

    pub(crate) fn throttled_reader<'a>(
        &'a self,
        cancel_check: CancelCheck<'a>,
    ) -> ThrottledReader<'a> {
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
    pub(crate) fn is_small(&self, r: &pb::RangeRequest) -> bool {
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
}

pub(crate) fn decode_kv(bytes: &Bytes) -> Result<KeyValue, Error> {
    KeyValue::decode(bytes.clone()).map_err(undecodable)
}

/// Returns the key of an encoded `KeyValue`, without copying its value.
pub(crate) fn decode_key(bytes: &[u8]) -> Result<Vec<u8>, Error> {
    #[derive(prost::Message)]
    struct KeyOnly {
        #[prost(bytes = "vec", tag = "1")]
        key: Vec<u8>,
    }

    Ok(KeyOnly::decode(bytes).map_err(undecodable)?.key)
}

fn undecodable(error: prost::DecodeError) -> Error {
    Error::Fatal(format!("cannot decode a value in the key bucket: {error}"))
}

pub(crate) fn load<R: RecordReader>(records: &R, item: &Item) -> Result<KeyValue, R::Error> {
    load_at(records, item.rev)
}

pub(crate) fn load_at<R: RecordReader>(records: &R, rev: Rev) -> Result<KeyValue, R::Error> {
    Ok(records.get_record(rev)?.ok_or_else(|| missing_revision(rev))?)
}

pub(crate) fn missing_revision(rev: Rev) -> Error {
    Error::Fatal(format!("revision {}_{} is in the index but not in the store", rev.main, rev.sub))
}
