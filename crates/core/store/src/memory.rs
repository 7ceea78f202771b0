//! Estimates the memory of the store's state, and what a write adds to it while it is applied.
//!
//! The estimates derive from counts and not from the allocator, so they are the same in every run,
//! and do not depend on what clients are doing at the time.

use crate::Applied;
use crate::index::Span;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use pb::request_op::Request as Op;

/// Bytes of a key's entry in the index without the key, including its share of the tree's nodes.
const KEY_BYTES: usize = 80;
/// Additional bytes of a key that has older revisions.
const HISTORY_BYTES: usize = 64;
/// Bytes of a revision in its key's history and in the record table.
const REVISION_BYTES: usize = 16;
/// Bytes of a lease in the store and in the lessor.
const LEASE_BYTES: usize = 640;
/// Bytes that attach a key to a lease, without the two copies of the key.
const ATTACHMENT_BYTES: usize = 40;
/// Bytes of the backend file for each byte of page checksums.
const BYTES_PER_CHECKSUM_BYTE: u64 = 1024;
/// Bytes that deleting a key needs until it is flushed, without the copies of the key: its event,
/// its tombstone, its backup, and its share of the index nodes and pages that are copied.
const DELETION_BYTES: usize = 1024;
/// Number of keys whose sizes are added up for one request. That takes about a millisecond of a
/// network thread. Further keys are assumed to be like those.
const SAMPLED_KEYS_MAX: usize = 50_000;

const WRITE_TOO_LARGE: api::Error = crate::response_limit::exhausted(
    "etcdserver: the request changes more data than fits in memory at once; split it into smaller \
     requests, or raise --memory-limit",
);

const LEASE_TOO_LARGE: api::Error = crate::response_limit::exhausted(
    "etcdserver: the lease has more keys than fit in memory when it expires; use several leases, \
     or raise --memory-limit",
);

const AUTH_TOO_LARGE: api::Error = crate::response_limit::exhausted(
    "etcdserver: the users and roles have filled their memory; delete some, or raise --memory-limit",
);

/// Returns the memory that deleting `keys` keys of `key_len` bytes needs, in bytes.
fn deletion_bytes(keys: usize, key_len: usize) -> usize {
    keys * (DELETION_BYTES + 3 * key_len)
}

/// The counts that the estimates need and that no tree keeps.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryCounts {
    /// Number of records, flushed or not.
    pub records: usize,
    /// Total length of the keys that have a lease.
    pub attached_key_bytes: usize,
}

/// Bounds on the memory that one request may use, in bytes. Only the member that has the
/// client checks them, so members with different limits still reach the same state.
#[derive(Clone, Copy, Debug)]
pub struct MemoryLimits {
    /// Maximum size of a response that is built in memory.
    pub response: usize,
    /// Maximum size of the index plus what applying one request needs. The index may use half.
    pub state: usize,
}

impl Default for MemoryLimits {
    fn default() -> MemoryLimits {
        MemoryLimits { response: usize::MAX, state: usize::MAX }
    }
}

impl Applied {
    /// Estimates the memory that grows with the database, in bytes: the key index with all
    /// uncompacted revisions, the leases, and the checksums. Values are not in memory.
    pub fn index_bytes(&self) -> usize {
        // Nodes reserve space for further keys.
        let key_bytes = self.keys.key_bytes() + 2 * self.memory_counts.attached_key_bytes;
        let keys = key_bytes + key_bytes / 4 + self.keys.len() * KEY_BYTES;

        let history =
            self.keys.with_history() * HISTORY_BYTES + self.memory_counts.records * REVISION_BYTES;
        let leases = self.leases.len() * LEASE_BYTES + self.attached.len() * ATTACHMENT_BYTES;
        let checksums = self.backend.view.size() / BYTES_PER_CHECKSUM_BYTE;

        keys + history + leases + checksums as usize
    }

    /// Checks that a deletion fits in memory. Once it is committed, it must be applied, and would
    /// be applied again after the process is killed.
    ///
    /// # Errors
    /// `ResourceExhausted` if it deletes too many keys, or returns too many previous values.
    pub fn check_delete_memory(&self, delete: &pb::DeleteRangeRequest) -> Result<(), api::Error> {
        let mut estimator = Estimator::new(self);
        let cost = estimator.deletion(delete);
        estimator.check(cost)
    }

    /// Checks that users, roles or permissions may be added. NOSPACE does not stop those.
    ///
    /// # Errors
    /// `ResourceExhausted` if they use more memory than a response may.
    pub fn check_auth_memory(&self) -> Result<(), api::Error> {
        let fits = self.auth.memory_bytes <= self.memory_limits.response;
        if fits { Ok(()) } else { Err(AUTH_TOO_LARGE) }
    }

    /// Checks that the lease of `put` can take another key. An expiry deletes all of its keys at
    /// once, and cannot be refused.
    ///
    /// # Errors
    /// `ResourceExhausted` if that deletion would not fit beside a full index.
    pub fn check_put_memory(&self, put: &pb::PutRequest) -> Result<(), api::Error> {
        if put.lease == 0 {
            return Ok(());
        }
        let Some(lease) = self.lease(api::LeaseId(put.lease)) else { return Ok(()) };

        let key_len = self.memory_counts.attached_key_bytes / self.attached.len().max(1);
        let fits = deletion_bytes(lease.keys.len(), key_len) <= self.memory_limits.state / 2;
        if fits || lease.keys.get(&put.key).is_some() { Ok(()) } else { Err(LEASE_TOO_LARGE) }
    }

    /// Like [`Applied::check_delete_memory`] and [`Applied::check_put_memory`], for a transaction.
    /// It also counts the values that `ignore_value` copies.
    pub fn check_txn_memory(&self, txn: &pb::TxnRequest) -> Result<(), api::Error> {
        let mut estimator = Estimator::new(self);
        let cost = estimator.txn(txn)?;
        estimator.check(cost)
    }
}

/// The work of a write that is not proportional to the size of its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct WriteCost {
    deleted_keys: usize,
    /// Size of the values that `ignore_value` writes again.
    copied_bytes: usize,
    /// Memory of the previous values in the response.
    previous_bytes: usize,
}

impl WriteCost {
    fn combine(self, other: WriteCost, with: fn(usize, usize) -> usize) -> WriteCost {
        WriteCost {
            deleted_keys: with(self.deleted_keys, other.deleted_keys),
            copied_bytes: with(self.copied_bytes, other.copied_bytes),
            previous_bytes: with(self.previous_bytes, other.previous_bytes),
        }
    }
}

/// Computes the [`WriteCost`] of one request from the key index.
struct Estimator<'a> {
    state: &'a Applied,
    /// Number of deleted keys that have been visited.
    sampled: usize,
    /// Total length of those keys.
    key_bytes: usize,
    /// Total size of their records.
    record_bytes: usize,
}

impl Estimator<'_> {
    fn new(state: &Applied) -> Estimator<'_> {
        Estimator { state, sampled: 0, key_bytes: 0, record_bytes: 0 }
    }

    fn check(&self, cost: WriteCost) -> Result<(), api::Error> {
        if cost == WriteCost::default() {
            return Ok(());
        }
        let MemoryLimits { response, state } = self.state.memory_limits;

        // Refuse now what apply could report only after the previous values are gone.
        if cost.previous_bytes > response {
            return Err(WRITE_TOO_LARGE);
        }

        // Overlapping deletions remove each key only once.
        let keys = cost.deleted_keys.min(self.state.keys.len());
        let key_len = self.key_bytes / self.sampled.max(1);
        // A copied value is in the overlay, and a flush encodes it once more.
        let needed = deletion_bytes(keys, key_len) + 2 * cost.copied_bytes;

        // Small deletions always pass, because they are the remedy for a full index.
        let fits = needed <= response || needed <= state.saturating_sub(self.state.index_bytes());
        if fits { Ok(()) } else { Err(WRITE_TOO_LARGE) }
    }

    fn deletion(&mut self, delete: &pb::DeleteRangeRequest) -> WriteCost {
        let span = Span { key: &delete.key, end: &delete.range_end };
        if span.is_point() {
            return self.single_key(&delete.key, delete.prev_kv, false);
        }

        let deleted_keys = self.state.keys.count(span);
        let visited = deleted_keys.min(SAMPLED_KEYS_MAX - self.sampled);
        let mut bytes = 0;
        for (key, item) in self.state.keys.live(span, self.state.revision).take(visited) {
            self.key_bytes += key.len();
            bytes += item.size as usize;
        }
        self.sampled += visited;
        self.record_bytes += bytes;

        bytes += (deleted_keys - visited) * self.record_bytes.div_ceil(self.sampled.max(1));
        bytes += deleted_keys * size_of::<KeyValue>();
        let previous_bytes = if delete.prev_kv { bytes } else { 0 };
        WriteCost { deleted_keys, copied_bytes: 0, previous_bytes }
    }

    fn single_key(&self, key: &[u8], is_returned: bool, is_copied: bool) -> WriteCost {
        let bytes = || self.state.keys.get(key).map_or(0, |history| history.last.size as usize);

        WriteCost {
            deleted_keys: 0,
            copied_bytes: if is_copied { bytes() } else { 0 },
            previous_bytes: if is_returned { bytes() + size_of::<KeyValue>() } else { 0 },
        }
    }

    fn txn(&mut self, txn: &pb::TxnRequest) -> Result<WriteCost, api::Error> {
        let success = self.branch(&txn.success)?;
        let failure = self.branch(&txn.failure)?;
        Ok(success.combine(failure, usize::max))
    }

    fn branch(&mut self, ops: &[pb::RequestOp]) -> Result<WriteCost, api::Error> {
        let mut total = WriteCost::default();
        for op in ops {
            let cost = match &op.request {
                Some(Op::RequestDeleteRange(delete)) => self.deletion(delete),
                Some(Op::RequestTxn(nested)) => self.txn(nested)?,
                Some(Op::RequestPut(put)) => {
                    self.state.check_put_memory(put)?;
                    self.single_key(&put.key, put.prev_kv, put.ignore_value)
                }
                Some(Op::RequestRange(_)) | None => continue,
            };
            total = total.combine(cost, usize::saturating_add);
        }
        Ok(total)
    }
}
