//! What a request would use, and which requests always pass.

use super::rule_index::Rules;
use super::rules::{Resource, Scope};
use super::scan::{Scan, Visit};
use crate::{Principal, Request};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::request_op::Request as Op;
use prost::Message as _;
use std::collections::BTreeMap;
use store::auth::{AccessType, AuthInfo};
use store::{Applied, validate};

/// Most bytes that a stored pair has beyond its key and value: lengths, revisions and the lease.
const PAIR_OVERHEAD_BYTES: u64 = 40;
/// The key with which kube-apiserver coordinates compaction. It must write it before it compacts.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// Maximum length of that key's value, which is a revision in decimal digits.
const COMPACTION_VALUE_MAX: usize = 20;
/// Bytes of that key's history beyond which its writer is evidently not compacting.
const COMPACTION_HISTORY_MAX: u64 = 1 << 20;
/// Maximum encoded size of the transaction that writes that key.
const COMPACTION_CLAIM_BYTES_MAX: usize = 128;
/// Multiple of a `bytes` limit up to which rewrites pass, so that each key can be rewritten once.
const REWRITE_FACTOR: u64 = 2;
/// Rewrites that shrink their key pass up to this multiple. They add only history, so a compaction
/// always frees their part of the reserve.
const SHRINK_FACTOR: u64 = 3;
/// Bytes by which a rewrite may grow its value, enough for a deletion mark or a final status.
const REWRITE_GROWTH_MAX: u64 = 1 << 10;
/// Size of a key's history, in multiples of its current size, at which its updates no longer count
/// as rewrites. A key that is updated in a loop must leave the reserve to the other keys.
const REWRITE_HISTORY_MAX: u64 = 16;

/// The most that a request can use.
#[derive(Debug, Default)]
pub struct Demand {
    pub(super) requests: u64,
    pub(super) write_bytes: u64,
    pub(super) watchers: u64,
    pub(super) leases: u64,
    /// Whether the request deletes keys or manages access. Those have rates of their own, so that
    /// a client at its limit can still free space, release locks and revoke permissions.
    pub(super) is_remedy: bool,
    /// Multiple of a `bytes` limit up to which a rewrite passes, or 0 for other requests.
    pub(super) reserve_factor: u64,
    /// What the request adds to each limited scope.
    pub(super) storage: BTreeMap<Scope, Addition>,
    /// The keys that any branch of the request puts, sorted and without duplicates.
    keys: Vec<Bytes>,
    /// What the request visits. `requests` does not include it until the request is admitted.
    pub(super) scan: Scan,
}

/// What some puts add to one scope.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Addition {
    pub puts: u64,
    pub bytes: u64,
    /// Number of puts with `ignore_value`. `bytes` counts the values that their keys have now.
    pub copies: u64,
    /// Length of the longest new value, which each of those puts may copy instead.
    pub longest_value: u64,
}

impl Addition {
    /// Merges two additions, amount by amount.
    pub fn merge(self, other: Addition, combine: fn(u64, u64) -> u64) -> Addition {
        Addition {
            puts: combine(self.puts, other.puts),
            bytes: combine(self.bytes, other.bytes),
            copies: combine(self.copies, other.copies),
            longest_value: self.longest_value.max(other.longest_value),
        }
    }

    /// Returns the most bytes that the puts can store, in whichever order they are applied.
    pub fn max_bytes(self) -> u64 {
        self.bytes + self.copies * self.longest_value
    }
}

impl Demand {
    /// Returns the demand of creating a watcher. It does not count as a request, because a client
    /// creates all of its watchers at once when it reconnects.
    pub fn watcher() -> Demand {
        Demand { watchers: 1, ..Demand::default() }
    }

    /// Returns the demand of `request` under `rules`, or `None` if the request always passes.
    pub fn of(
        rules: &Rules,
        principal: &Principal,
        request: &Request,
        applied: &Applied,
        max_txn_ops: usize,
    ) -> Option<Demand> {
        let estimator = || {
            let auth_info = principal.auth_info(applied.auth()).unwrap_or_default();
            Estimator { rules, applied, auth_info }
        };

        let mut demand = Demand { requests: 1, ..Demand::default() };
        match request {
            Request::Put(put) => estimator().add_put(put, &mut demand),
            Request::DeleteRange(delete) => {
                demand.write_bytes = delete.encoded_len() as u64;
                demand.scan = estimator().scan(&[Visit::of_delete(delete)]);
                demand.is_remedy = true;
            }
            // Validation refuses this transaction later.
            Request::Txn(txn) if validate::is_oversized(txn, max_txn_ops) => {}
            Request::Txn(txn) if validate::is_read_only(txn) => {
                // A single pass costs no more than a plain Range, which counts as one request.
                let scan = estimator().scan(&Visit::of_txn(txn));
                if scan.passes > 1 {
                    demand.scan = scan;
                }
            }
            Request::Txn(txn) if is_compaction_claim(txn, applied) => return None,
            Request::Txn(txn) => {
                let estimator = estimator();
                estimator.add_txn(txn, &mut demand);
                if !demand.storage.is_empty() {
                    demand.reserve_factor = reserve_factor(txn, applied).unwrap_or(0);
                }
                demand.is_remedy = is_deletion(txn);

                // The WAL stores all of the transaction, and other writes wait while it scans.
                demand.write_bytes = demand.write_bytes.max(txn.encoded_len() as u64);
                demand.scan = estimator.scan(&Visit::of_txn(txn));
            }
            Request::Range(range) if reads_only(range, COMPACTION_KEY) => return None,
            Request::Range(_) | Request::LeaseTimeToLive(_) | Request::LeaseLeases(_) => {}
            Request::LeaseGrant(_) => demand.leases = 1,
            Request::LeaseRevoke(_) => demand.is_remedy = true,
            _ => {
                let write_bytes = auth_bytes(request)? as u64;
                return Some(Demand { write_bytes, is_remedy: true, ..Demand::default() });
            }
        }

        demand.keys.sort_unstable();
        demand.keys.dedup();
        Some(demand)
    }

    /// Returns this demand as a step of Unlock or Resign, which is charged only for its bytes.
    #[must_use]
    pub fn for_release(self) -> Demand {
        Demand { write_bytes: self.write_bytes, is_remedy: true, ..Demand::default() }
    }

    /// Counts the request's keys in `scope` that do not exist in `applied`.
    pub(super) fn missing_keys(&self, scope: &Scope, applied: &Applied) -> u64 {
        let start = self.keys.partition_point(|key| key[..] < scope.name[..]);
        let in_scope = self.keys[start..].iter().take_while(|key| scope.contains(key));
        in_scope.filter(|key| applied.pair_size(key).is_none()).count() as u64
    }

    /// Returns the demand for a resource that is limited per client.
    pub(super) fn per_client(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Requests => self.requests,
            Resource::WriteBytes => self.write_bytes,
            Resource::Watchers => self.watchers,
            Resource::Leases => self.leases,
            Resource::Bytes | Resource::Keys => 0,
        }
    }

    /// Merges the writes of `other` into this demand, amount by amount.
    fn merge_writes(&mut self, other: Demand, combine: fn(u64, u64) -> u64) {
        self.write_bytes = combine(self.write_bytes, other.write_bytes);
        self.keys.extend(other.keys);

        for (scope, added) in other.storage {
            let size = self.storage.entry(scope).or_default();
            *size = size.merge(added, combine);
        }
    }
}

/// Adds up what one request would store and scan.
struct Estimator<'a> {
    rules: &'a Rules,
    applied: &'a Applied,
    auth_info: AuthInfo,
}

impl Estimator<'_> {
    fn add_put(&self, put: &pb::PutRequest, demand: &mut Demand) {
        let sent_bytes = (put.key.len() + put.value.len()) as u64;

        // A put that will be denied must neither reserve another tenant's space nor reveal its use.
        if self.applied.auth().check(&self.auth_info, &put.key, &[], AccessType::Write).is_err() {
            demand.write_bytes += sent_bytes;
            return;
        }

        let copied_bytes = if put.ignore_value { self.applied.pair_size(&put.key) } else { None };
        let bytes = copied_bytes.unwrap_or(sent_bytes);
        demand.write_bytes += bytes;
        demand.keys.push(put.key.clone());

        let rules = self.rules.for_key(&put.key);
        for (position, rule) in rules.iter().enumerate() {
            let Some(scope) = rule.scope_of(&put.key) else { continue };
            let is_counted = rules[..position].iter().any(|earlier| earlier.governs(&scope));
            if is_counted {
                continue;
            }

            let size = demand.storage.entry(scope).or_default();
            size.bytes += bytes + PAIR_OVERHEAD_BYTES;
            size.puts += 1;
            size.copies += u64::from(put.ignore_value);
            size.longest_value = size.longest_value.max(put.value.len() as u64);
        }
    }

    /// Adds the larger branch, because it is not known yet which one will run.
    fn add_txn(&self, txn: &pb::TxnRequest, demand: &mut Demand) {
        let mut larger = self.branch_demand(&txn.success);
        larger.merge_writes(self.branch_demand(&txn.failure), u64::max);

        demand.merge_writes(larger, u64::saturating_add);
    }

    fn scan(&self, visits: &[Visit<'_>]) -> Scan {
        Scan::new(visits, self.rules, &self.auth_info, self.applied)
    }

    fn branch_demand(&self, ops: &[pb::RequestOp]) -> Demand {
        let mut demand = Demand::default();
        for op in ops {
            match &op.request {
                Some(Op::RequestPut(put)) => self.add_put(put, &mut demand),
                Some(Op::RequestTxn(txn)) => self.add_txn(txn, &mut demand),
                _ => {}
            }
        }
        demand
    }
}

/// Returns the size of an auth request whose size the client chooses. It reaches the WAL even if it
/// is denied, because permissions are checked when it is applied.
fn auth_bytes(request: &Request) -> Option<usize> {
    match request {
        Request::UserAdd(r) => Some(r.encoded_len()),
        Request::UserGet(r) => Some(r.encoded_len()),
        Request::UserDelete(r) => Some(r.encoded_len()),
        Request::UserChangePassword(r) => Some(r.encoded_len()),
        Request::UserGrantRole(r) => Some(r.encoded_len()),
        Request::UserRevokeRole(r) => Some(r.encoded_len()),
        Request::RoleAdd(r) => Some(r.encoded_len()),
        Request::RoleGet(r) => Some(r.encoded_len()),
        Request::RoleDelete(r) => Some(r.encoded_len()),
        Request::RoleGrantPermission(r) => Some(r.encoded_len()),
        Request::RoleRevokePermission(r) => Some(r.encoded_len()),
        _ => None,
    }
}

fn operations(txn: &pb::TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

fn reads_only(range: &pb::RangeRequest, key: &[u8]) -> bool {
    range.key == key && range.range_end.is_empty()
}

/// Returns whether `txn` only deletes keys. Like Kubernetes's deletes, it may instead read one of
/// them if its comparisons fail.
fn is_deletion(txn: &pb::TxnRequest) -> bool {
    let [pb::RequestOp { request: Some(Op::RequestRange(read)) }] = &txn.failure[..] else {
        return operations(txn).next().is_some() && operations(txn).all(only_deletes);
    };

    let success = || txn.success.iter().filter_map(|op| op.request.as_ref());
    let deletes_read_key =
        |op: &Op| matches!(op, Op::RequestDeleteRange(delete) if reads_only(read, &delete.key));
    success().all(only_deletes) && success().any(deletes_read_key)
}

fn only_deletes(op: &Op) -> bool {
    match op {
        Op::RequestDeleteRange(_) => true,
        Op::RequestTxn(nested) => operations(nested).all(only_deletes),
        Op::RequestRange(_) | Op::RequestPut(_) => false,
    }
}

/// Returns the reserve of `txn` if it is a rewrite: a compare-and-swap that hardly grows its key.
/// kube-apiserver needs those to delete an object: it marks the object, and removes its finalizers.
fn reserve_factor(txn: &pb::TxnRequest, applied: &Applied) -> Option<u64> {
    let [compare] = &txn.compare[..] else { return None };
    let [pb::RequestOp { request: Some(Op::RequestPut(put)) }] = &txn.success[..] else {
        return None;
    };
    let old_bytes = applied.pair_size(&put.key)?;

    let new_bytes = (put.key.len() + put.value.len()) as u64;
    let is_rewrite = compare.key == put.key
        && txn.failure.iter().all(|op| matches!(op.request, Some(Op::RequestRange(_))))
        && new_bytes <= old_bytes + REWRITE_GROWTH_MAX
        && applied.stored_at(&put.key).bytes < old_bytes * REWRITE_HISTORY_MAX;

    let shrinks = !put.ignore_value && new_bytes + PAIR_OVERHEAD_BYTES <= old_bytes;
    is_rewrite.then_some(if shrinks { SHRINK_FACTOR } else { REWRITE_FACTOR })
}

/// Returns whether `txn` is the one that kube-apiserver sends before each compaction.
fn is_compaction_claim(txn: &pb::TxnRequest, applied: &Applied) -> bool {
    let is_part_of_claim = |op: &Op| match op {
        Op::RequestPut(put) => {
            put.key == COMPACTION_KEY && (1..=COMPACTION_VALUE_MAX).contains(&put.value.len())
        }
        Op::RequestRange(range) => reads_only(range, COMPACTION_KEY),
        _ => false,
    };

    txn.success.len() == 1
        && txn.failure.len() == 1
        && operations(txn).all(is_part_of_claim)
        && txn.compare.iter().all(|c| c.key == COMPACTION_KEY && c.range_end.is_empty())
        && txn.encoded_len() <= COMPACTION_CLAIM_BYTES_MAX
        && applied.stored_at(COMPACTION_KEY).bytes < COMPACTION_HISTORY_MAX
}
