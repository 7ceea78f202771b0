//! The keys that a request compares, reads or deletes, while other requests wait for its thread.

use super::demand::Addition;
use super::rule_index::Rules;
use super::rules::Scope;
use api::pb::etcdserverpb as pb;
use pb::compare::CompareTarget;
use pb::request_op::Request as Op;
use std::collections::BTreeSet;
use store::Applied;
use store::auth::{AccessType, AuthInfo};

/// Maximum number of times that one request may visit the same key.
///
/// The time of one pass is bounded by what the tenant may store. A limit on the number of keys
/// would not hold, because they can be put between a write's admission and its apply.
pub(super) const PASSES_MAX: u64 = 16;
/// Number of keys that a request may visit for the price of one request.
const KEYS_PER_REQUEST: u64 = 1000;
/// Bytes of values that count as one more key.
const BYTES_PER_KEY: u64 = 4 << 10;

/// A key, or a range of keys, as a request names it.
pub(super) struct Visit<'a> {
    key: &'a [u8],
    range_end: &'a [u8],
    access: AccessType,
}

impl<'a> Visit<'a> {
    pub fn of_delete(delete: &'a pb::DeleteRangeRequest) -> Visit<'a> {
        Visit { key: &delete.key, range_end: &delete.range_end, access: AccessType::Write }
    }

    /// Returns the visits of both branches of `txn`, including nested transactions.
    pub fn of_txn(txn: &'a pb::TxnRequest) -> Vec<Visit<'a>> {
        let read = |key, range_end| Visit { key, range_end, access: AccessType::Read };

        // Comparing one key's revision or version is a lookup in the index, as cheap as a put.
        let is_costly = |compare: &&pb::Compare| {
            !compare.range_end.is_empty()
                || matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease)
        };
        let costly = txn.compare.iter().filter(is_costly);
        let mut visits = Vec::from_iter(costly.map(|c| read(&c.key, &c.range_end)));

        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestRange(range)) => visits.push(read(&range.key, &range.range_end)),
                Some(Op::RequestDeleteRange(delete)) => visits.push(Visit::of_delete(delete)),
                Some(Op::RequestTxn(nested)) => visits.extend(Visit::of_txn(nested)),
                Some(Op::RequestPut(_)) | None => {}
            }
        }
        visits
    }

    /// Returns the cost of this visit in the state `applied`, in keys.
    fn stored_keys(&self, applied: &Applied) -> u64 {
        if self.range_end.is_empty() {
            return applied.pair_size(self.key).unwrap_or(0) / BYTES_PER_KEY;
        }

        let stored = applied.stored_in(self.key, self.range_end);
        stored.keys + stored.keys_with_history + stored.bytes / BYTES_PER_KEY
    }
}

/// The cost of all visits of one request.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The highest number of visits that include the same key.
    pub passes: u64,
    /// The first scope of each visit under each rule.
    pub scopes: BTreeSet<Scope>,
    /// The cost in the applied state, in keys.
    keys: u64,
    /// Number of visits that are not of a single key.
    ranges: u64,
}

impl Scan {
    pub fn new(visits: &[Visit<'_>], rules: &Rules, user: &AuthInfo, applied: &Applied) -> Scan {
        let mut scan =
            Scan { passes: max_overlap(visits), keys: visits.len() as u64, ..Scan::default() };

        for visit in visits {
            // A visit that will be denied must not reveal the size of another tenant's range.
            if applied.auth().check(user, visit.key, visit.range_end, visit.access).is_err() {
                continue;
            }

            scan.keys += visit.stored_keys(applied);
            scan.ranges += u64::from(!visit.range_end.is_empty());

            let candidates = match visit.range_end {
                [] => rules.for_key(visit.key),
                _ => rules.iter().collect(),
            };
            for rule in candidates {
                scan.scopes.extend(rule.first_scope_in(visit.key, visit.range_end));
            }
        }
        scan
    }

    /// Returns the number of requests that the scan counts as, if the `pending` puts precede it.
    pub fn requests(&self, pending: impl Iterator<Item = Addition>) -> u64 {
        let pending_keys: u64 = pending.map(|added| added.puts + added.bytes / BYTES_PER_KEY).sum();

        // Only ranges can pass over those puts, so a compare-and-swap does not pay for them.
        (self.keys + pending_keys * self.passes.min(self.ranges)) / KEYS_PER_REQUEST
    }
}

/// Returns the highest number of `visits` that include the same key.
fn max_overlap(visits: &[Visit<'_>]) -> u64 {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Boundary {
        EndBefore,
        Start,
        EndAfter,
    }

    let mut boundaries = Vec::with_capacity(2 * visits.len());
    for &Visit { key, range_end, .. } in visits {
        boundaries.push((key, Boundary::Start));
        match range_end {
            // The range has no end.
            [0] => {}
            _ if range_end > key => boundaries.push((range_end, Boundary::EndBefore)),
            _ => boundaries.push((key, Boundary::EndAfter)),
        }
    }
    boundaries.sort_unstable();

    let mut open = 0;
    let mut most = 0;
    for (_, boundary) in boundaries {
        open = if boundary == Boundary::Start { open + 1 } else { open - 1 };
        most = most.max(open);
    }
    most
}
