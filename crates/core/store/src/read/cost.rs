//! Estimates the memory that a request needs while it runs.
//!
//! The estimates derive from counts and not from the allocator, so they are the same in every run,
//! and do not depend on what clients are doing at the time.

use super::compare::predict;
use super::encoded::has_windows;
use super::range::{has_revision_filters, is_default_order, limit, passes_filters, sorts_by_value};
use super::response_limit::{RESPONSE_BYTES_MAX, TOO_LARGE};
use crate::backend::CancelCheck;
use crate::error::exhausted;
use crate::index::{Item, Span};
use crate::state::{Applied, MemoryCounts};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use pb::request_op::Request as Op;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Bytes that deleting a key needs until it is flushed, without the copies of the key: its event,
/// its tombstone, its backup, and its share of the index nodes and pages that are copied.
const DELETION_BYTES: usize = 512;
/// Bytes of a pair in a response without its key and value: its message and its index entry.
const PAIR_BYTES: usize = size_of::<KeyValue>() + size_of::<(&[u8], Item)>();

const LEASE_TOO_LARGE: api::Error = exhausted(
    "etcdserver: the lease has more keys than fit in memory when it expires; use several leases, \
     or raise --memory-limit",
);

/// Returns the memory that deleting `keys` keys of `key_len` bytes needs, in bytes.
fn deletion_bytes(keys: usize, key_len: usize) -> usize {
    keys * (DELETION_BYTES + 3 * key_len)
}

impl Applied {
    /// Checks that the lease of `put` can take another key. An expiry deletes all of its keys at
    /// once, and cannot be refused.
    ///
    /// # Errors
    /// `ResourceExhausted` if that deletion would not fit beside a full index.
    fn check_lease_memory(&self, put: &pb::PutRequest) -> Result<(), api::Error> {
        if put.lease == 0 {
            return Ok(());
        }
        let Some(lease) = self.lease(api::LeaseId(put.lease)) else { return Ok(()) };

        let MemoryCounts { attached_keys, attached_key_bytes, .. } = self.memory_counts;
        let key_len = attached_key_bytes / attached_keys.max(1);
        let fits = deletion_bytes(lease.keys.len(), key_len) <= self.memory_limits.state / 2;
        if fits || lease.keys.get(&put.key).is_some() { Ok(()) } else { Err(LEASE_TOO_LARGE) }
    }
}

/// What a request needs beyond its own size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Size in bytes of the values that `ignore_value` writes again.
    pub copied_bytes: usize,
    /// Memory of the deleted keys until they are flushed, in bytes.
    deletion_bytes: usize,
    /// Number of elements in the response.
    pairs: usize,
    /// Size of their contents, in bytes.
    response_bytes: usize,
}

impl Cost {
    /// Returns the peak memory in bytes. Responses and copies exist twice while they are encoded.
    pub fn memory(self) -> usize {
        let response = 2 * self.response_bytes + self.pairs * PAIR_BYTES;
        response + 2 * self.copied_bytes + self.deletion_bytes
    }

    /// Returns the approximate size of the response, with the tags and lengths of its pairs.
    fn encoded_bytes(self) -> usize {
        self.response_bytes + self.pairs * 16
    }

    fn add_pair(&mut self, bytes: usize) {
        self.pairs += 1;
        self.response_bytes += bytes;
    }

    fn combine(self, other: Cost, with: fn(usize, usize) -> usize) -> Cost {
        Cost {
            copied_bytes: with(self.copied_bytes, other.copied_bytes),
            deletion_bytes: with(self.deletion_bytes, other.deletion_bytes),
            pairs: with(self.pairs, other.pairs),
            response_bytes: with(self.response_bytes, other.response_bytes),
        }
    }
}

/// Computes the [`Cost`] of requests from the key index, without reading a record.
///
/// The methods fail with `ResourceExhausted` if a request can never be served, and with `Canceled`
/// once `keep_going`, which is called for each key, returns `false`.
pub struct Estimator<'a> {
    pub state: &'a Applied,
    pub keep_going: CancelCheck<'a>,
}

impl Estimator<'_> {
    /// Returns the memory in bytes that [`Applied::range_encoded`] and its later windows need.
    pub fn range_in_windows(
        &self,
        range: &pb::RangeRequest,
        window_bytes: usize,
    ) -> Result<usize, api::Error> {
        if !has_windows(range) {
            return Ok(self.range(range)?.memory());
        }

        // One window is sent while the next is read. Their pairs are never decoded.
        let window = self.range_up_to(range, window_bytes)?;
        Ok(2 * window.encoded_bytes() + window.pairs * size_of::<Item>())
    }

    /// Returns the cost of a range that is built in memory.
    pub(crate) fn range(&self, range: &pb::RangeRequest) -> Result<Cost, api::Error> {
        self.range_up_to(range, usize::MAX)
    }

    /// Returns the cost of the first `max_bytes` of a range.
    fn range_up_to(&self, range: &pb::RangeRequest, max_bytes: usize) -> Result<Cost, api::Error> {
        let mut cost = Cost::default();
        let Ok(at) = self.state.read_revision(range.revision) else { return Ok(cost) };
        if range.count_only {
            return Ok(cost);
        }

        // Only a sort tells which pairs are within the limit, so assume the largest. A sort by
        // value loads them all.
        let limit = limit(range);
        let stops_at_limit =
            is_default_order(range) && (range.sort_target == 0 || !has_revision_filters(range));
        let sorted_limit = if stops_at_limit || sorts_by_value(range) { None } else { limit };
        let loads_values = !range.keys_only || sorts_by_value(range);
        let mut largest = BinaryHeap::new();

        let span = Span { key: &range.key, end: &range.range_end };
        for (key, item) in self.state.keys.live(span, at) {
            self.step()?;
            if !passes_filters(range, &item) {
                continue;
            }

            let bytes = if loads_values { item.size as usize } else { key.len() };
            cost.add_pair(bytes);
            if let Some(limit) = sorted_limit {
                largest.push(Reverse(bytes));
                if largest.len() > limit
                    && let Some(Reverse(smallest)) = largest.pop()
                {
                    cost.pairs -= 1;
                    cost.response_bytes -= smallest;
                }
            }

            let is_complete = stops_at_limit && limit == Some(cost.pairs);
            if is_complete || cost.encoded_bytes() >= max_bytes {
                break;
            }
        }
        Ok(cost)
    }

    /// Returns the cost of a put, which may copy or return the previous value.
    pub fn put(&self, put: &pb::PutRequest) -> Result<Cost, api::Error> {
        self.state.check_lease_memory(put)?;
        let previous_bytes = || self.state.pair_size(&put.key).unwrap_or(0) as usize;

        let mut cost = Cost::default();
        if put.ignore_value {
            cost.copied_bytes = previous_bytes();
        }
        if put.prev_kv {
            cost.add_pair(previous_bytes());
        }
        Ok(cost)
    }

    /// Returns the cost of a deletion.
    pub fn deletion(&self, delete: &pb::DeleteRangeRequest) -> Result<Cost, api::Error> {
        let span = Span { key: &delete.key, end: &delete.range_end };

        let mut cost = Cost::default();
        for (key, item) in self.state.keys.live(span, self.state.revision) {
            self.step()?;
            cost.deletion_bytes += deletion_bytes(1, key.len());
            if delete.prev_kv {
                cost.add_pair(item.size as usize);
            }
        }
        Ok(cost)
    }

    /// Returns the cost of a transaction, whichever branch it takes.
    pub fn txn(&self, txn: &pb::TxnRequest) -> Result<Cost, api::Error> {
        let success = self.branch(&txn.success)?;
        let failure = self.branch(&txn.failure)?;
        Ok(success.combine(failure, usize::max))
    }

    /// Returns the cost of a transaction that will run against this very state.
    pub fn read_txn(&self, txn: &pb::TxnRequest) -> Result<Cost, api::Error> {
        match predict(&txn.compare, self.state) {
            Some(true) => self.branch(&txn.success),
            Some(false) => self.branch(&txn.failure),
            None => self.txn(txn),
        }
    }

    fn branch(&self, ops: &[pb::RequestOp]) -> Result<Cost, api::Error> {
        let mut total = Cost::default();
        for op in ops {
            let cost = match &op.request {
                Some(Op::RequestRange(range)) => self.range(range)?,
                Some(Op::RequestPut(put)) => self.put(put)?,
                Some(Op::RequestDeleteRange(delete)) => self.deletion(delete)?,
                Some(Op::RequestTxn(nested)) => self.txn(nested)?,
                None => continue,
            };

            total = total.combine(cost, usize::saturating_add);
            if total.response_bytes > RESPONSE_BYTES_MAX {
                return Err(TOO_LARGE);
            }
        }

        // Overlapping deletions remove each key only once.
        let keys = &self.state.keys;
        let all_keys = deletion_bytes(keys.len(), keys.key_bytes() / keys.len().max(1));
        total.deletion_bytes = total.deletion_bytes.min(all_keys);
        Ok(total)
    }

    /// Returns the cost of listing the keys of a lease.
    pub fn lease_keys(&self, id: api::LeaseId) -> Result<Cost, api::Error> {
        let mut cost = Cost::default();
        for (key, _) in self.state.lease(id).into_iter().flat_map(|lease| lease.keys.iter()) {
            self.step()?;
            cost.add_pair(key.len());
        }
        Ok(cost)
    }

    /// Returns the cost of listing all leases.
    pub fn lease_list(&self) -> Cost {
        // The leases are sorted by their expiry, so each has a time and an ID.
        Cost { response_bytes: self.state.leases.len() * size_of::<[u64; 2]>(), ..Cost::default() }
    }

    /// Returns an upper bound for the cost of listing users, roles or permissions.
    pub fn auth_list(&self) -> Cost {
        Cost { response_bytes: self.state.auth.memory_bytes, ..Cost::default() }
    }

    fn step(&self) -> Result<(), api::Error> {
        if (self.keep_going)(0) { Ok(()) } else { Err(api::Error::Canceled) }
    }
}
