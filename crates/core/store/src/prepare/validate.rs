//! Request validation before proposal, following Go etcd's `server/etcdserver/api/v3rpc/key.go`,
//! and quota costs.

use crate::index::{End, Spans};
use api::pb::etcdserverpb as pb;
use api::{Code, Error};
use bytes::Bytes;
use pb::request_op::Request as Op;
use std::collections::BTreeSet;

/// Quota cost of a lease grant, in bytes.
pub const LEASE_GRANT_COST: i64 = 64;
/// Quota cost of a put in addition to its key and value, in bytes.
const KV_OVERHEAD: i64 = 256;

pub fn check_range(r: &pb::RangeRequest) -> Result<(), Error> {
    if r.key.is_empty() {
        return Err(Error::EmptyKey);
    }

    let order = pb::range_request::SortOrder::try_from(r.sort_order);
    let target = pb::range_request::SortTarget::try_from(r.sort_target);
    if order.is_err() || target.is_err() { Err(Error::InvalidSortOption) } else { Ok(()) }
}

pub fn check_put(r: &pb::PutRequest) -> Result<(), Error> {
    if r.key.is_empty() {
        Err(Error::EmptyKey)
    } else if r.ignore_value && !r.value.is_empty() {
        Err(Error::ValueProvided)
    } else if r.ignore_lease && r.lease != 0 {
        Err(Error::LeaseProvided)
    } else {
        Ok(())
    }
}

pub fn check_delete_range(r: &pb::DeleteRangeRequest) -> Result<(), Error> {
    if r.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Maximum length of a user or role name in bytes, which is the backend's key size limit. Go etcd
/// members crash when they write a longer one.
const NAME_MAX: usize = 32_768;

/// Checks the name length of a new user or role.
pub fn check_name(name: &str) -> Result<(), Error> {
    if name.len() <= NAME_MAX {
        return Ok(());
    }

    let text = format!(
        "etcdserver: a name of {} bytes is too long; the maximum is {NAME_MAX} bytes",
        name.len()
    );
    Err(Error::Coded(Code::InvalidArgument, text.into()))
}

/// Validates a txn: first the operation limit, keys and options in every branch and nested txn,
/// then duplicate keys.
pub fn check_txn(r: &pb::TxnRequest, budget: usize) -> Result<(), Error> {
    check_txn_level(r, budget)?;
    check_intervals(&r.success)?;
    check_intervals(&r.failure)?;
    Ok(())
}

fn check_txn_level(r: &pb::TxnRequest, budget: usize) -> Result<(), Error> {
    let ops = r.compare.len().max(r.success.len()).max(r.failure.len());
    if ops > budget {
        return Err(Error::TooManyOps);
    }
    if r.compare.iter().any(|c| c.key.is_empty()) {
        return Err(Error::EmptyKey);
    }

    for op in r.success.iter().chain(&r.failure) {
        match &op.request {
            Some(Op::RequestRange(r)) => check_range(r)?,
            Some(Op::RequestPut(r)) => check_put(r)?,
            Some(Op::RequestDeleteRange(r)) => check_delete_range(r)?,
            Some(Op::RequestTxn(r)) => check_txn_level(r, budget - ops)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

#[derive(Default)]
struct Touched {
    puts: BTreeSet<Bytes>,
    deletes: Spans,
}

/// Rejects txns that modify a key twice, with the same gaps as Go etcd's `checkIntervals`: a nested
/// put is checked only against the deletes of its parent and of earlier siblings.
fn check_intervals(ops: &[pb::RequestOp]) -> Result<Touched, Error> {
    let mut all = Touched::default();

    // Collect the deletes first, because they conflict with puts in any position.
    for op in ops {
        if let Some(Op::RequestDeleteRange(r)) = &op.request {
            // As in Go etcd, an open-ended delete never counts as overlapping a put.
            match End::of(&r.key, &r.range_end) {
                End::Unbounded => {}
                end => all.deletes.add(r.key.clone(), end),
            }
        }
    }

    for op in ops {
        let Some(Op::RequestTxn(r)) = &op.request else { continue };
        let then = check_intervals(&r.success)?;
        let other = check_intervals(&r.failure)?;

        // The same key in both branches is fine: only one of them runs.
        let mut nested = then.puts;
        merge(&mut nested, other.puts);
        if all.deletes.contains_any(&nested) {
            return Err(Error::DuplicateKey);
        }
        let is_disjoint = merge(&mut all.puts, nested);
        if !is_disjoint {
            return Err(Error::DuplicateKey);
        }

        all.deletes.extend(then.deletes);
        all.deletes.extend(other.deletes);
    }

    for op in ops {
        let Some(Op::RequestPut(r)) = &op.request else { continue };
        if all.deletes.contains(&r.key) {
            return Err(Error::DuplicateKey);
        }
        let is_new = all.puts.insert(r.key.clone());
        if !is_new {
            return Err(Error::DuplicateKey);
        }
    }

    Ok(all)
}

/// Merges `more` into `all` and returns whether they were disjoint. Moves the smaller set into the
/// larger, to keep deeply nested txns cheap.
fn merge(all: &mut BTreeSet<Bytes>, mut more: BTreeSet<Bytes>) -> bool {
    if more.len() > all.len() {
        std::mem::swap(all, &mut more);
    }

    let sum = all.len() + more.len();
    all.extend(more);
    all.len() == sum
}

/// Returns whether the txn or a nested txn exceeds the operation limit. This cheap check can run
/// before all operations are inspected.
pub fn is_oversized(r: &pb::TxnRequest, budget: usize) -> bool {
    let ops = r.compare.len().max(r.success.len()).max(r.failure.len());
    if ops > budget {
        return true;
    }

    r.success.iter().chain(&r.failure).any(|op| match &op.request {
        Some(Op::RequestTxn(nested)) => is_oversized(nested, budget - ops),
        _ => false,
    })
}

/// Returns whether every top-level operation in both branches is a range.
pub fn is_read_only(r: &pb::TxnRequest) -> bool {
    r.success.iter().chain(&r.failure).all(|op| matches!(op.request, Some(Op::RequestRange(_))))
}

/// Returns whether the txn has at least one operation and all are serializable ranges. Go etcd also
/// treats a txn without operations as serializable, so its compares can be stale although the
/// client did not request that. See docs/reference/compatibility.md.
pub fn is_serializable(r: &pb::TxnRequest) -> bool {
    let mut ops = r.success.iter().chain(&r.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| matches!(&op.request, Some(Op::RequestRange(r)) if r.serializable))
}

/// Returns the quota cost of a request in bytes, which is 0 if it adds no data.
pub fn cost(r: &pb::InternalRaftRequest) -> i64 {
    r.put.as_ref().map_or(0, put_cost)
        + r.txn.as_ref().map_or(0, txn_cost)
        + r.lease_grant.as_ref().map_or(0, |_| LEASE_GRANT_COST)
}

pub fn put_cost(r: &pb::PutRequest) -> i64 {
    KV_OVERHEAD + (r.key.len() + r.value.len()) as i64
}

/// Returns the quota cost of the txn's more expensive branch, including nested txns.
pub fn txn_cost(r: &pb::TxnRequest) -> i64 {
    let branch = |ops: &[pb::RequestOp]| {
        let cost = |op: &pb::RequestOp| match &op.request {
            Some(Op::RequestPut(r)) => put_cost(r),
            Some(Op::RequestTxn(r)) => txn_cost(r),
            _ => 0,
        };
        ops.iter().map(cost).sum::<i64>()
    };

    branch(&r.success).max(branch(&r.failure))
}
