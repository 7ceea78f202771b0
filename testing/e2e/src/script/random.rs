//! Script of random requests on a few keys, with every request option and extreme revisions and
//! limits. The same seed sends the same requests to Go etcd and to oxetcd.
//!
//! Requests that trigger bugs in old Go etcd versions are avoided. See [`known_bugs`].

use super::{compact, delete, hash_kv, known_bugs, put, range, txn};
use crate::record::ScriptSession;
use crate::request::{self, Op};
use crate::rng::Rng;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::compare::TargetUnion;
use tonic::Status;

const KEYS: [&str; 8] = ["a", "aa", "b", "b/1", "b/2", "c", "\u{7f}", "zz"];
/// Number of leases that generated requests use. Their IDs start at 1.
pub const LEASES: i64 = 5;
const ENDS: [&str; 8] = ["", "\0", "b", "b0", "c", "zz", "a", "zzz"];

/// Sends `count` random requests generated from `seed`. `oldest` is the oldest etcd version in the
/// cluster, such as `3.5`. Requests that trigger known bugs in that version are avoided.
pub async fn run(session: &mut ScriptSession, seed: u64, count: u64, oldest: &str) {
    let mut rng = Rng::new(seed);
    // Track the store revision, so that generated revisions fall near the valid range.
    let mut current_rev = 1;
    for _ in 0..count {
        match rng.below(100) {
            0..25 => {
                let request = random_put(&mut rng);
                put(session, request).await;
            }
            25..35 => {
                let request = random_delete(&mut rng);
                delete(session, request).await;
            }
            35..60 => {
                let mut request = random_range(&mut rng, current_rev);
                known_bugs::sanitize_range(&mut request, oldest);
                range(session, request).await;
            }
            60..85 => {
                let mut request = random_txn(&mut rng, current_rev, 2);
                if contains_delete(&request) {
                    clear_ignore_flags(&mut request);
                }
                known_bugs::sanitize_txn(&mut request, oldest);
                txn(session, request).await;
            }
            85..88 => {
                compact(session, current_rev - i64::try_from(rng.below(12)).unwrap_or(0)).await
            }
            88..92 => {
                hash_kv(session, current_rev - i64::try_from(rng.below(6)).unwrap_or(0)).await
            }
            92..96 => {
                let _: Result<pb::LeaseGrantResponse, Status> =
                    session.call(request::GRANT, request::grant(lease(&mut rng), 500)).await;
            }
            96..98 => {
                let request = pb::LeaseRevokeRequest { id: lease(&mut rng) };
                let _: Result<pb::LeaseRevokeResponse, Status> =
                    session.call(request::REVOKE, request).await;
            }
            _ => {
                let request = pb::LeaseTimeToLiveRequest { id: lease(&mut rng), keys: true };
                let response: Result<pb::LeaseTimeToLiveResponse, Status> =
                    session.wire.unary(request::TIME_TO_LIVE, &request).await;
                let response = response.map(|mut a| {
                    a.keys.sort();
                    a.ttl = a.ttl.signum();
                    a
                });
                session.record(format_args!("{request:?}"), &response, &[]);
            }
        }
        let newest: Result<pb::RangeResponse, Status> =
            session.wire.unary(request::RANGE, &request::get("a")).await;
        current_rev = newest.ok().and_then(|r| r.header).map_or(current_rev, |h| h.revision);
    }
    hash_kv(session, 0).await;
    range(session, request::all_keys()).await;
}

fn key(rng: &mut Rng) -> Bytes {
    if rng.one_in(40) { Bytes::new() } else { Bytes::from_static(rng.pick(&KEYS).as_bytes()) }
}

fn end(rng: &mut Rng) -> Bytes {
    if rng.one_in(2) { Bytes::new() } else { Bytes::from_static(rng.pick(&ENDS).as_bytes()) }
}

fn lease(rng: &mut Rng) -> i64 {
    i64::try_from(1 + rng.below(LEASES.unsigned_abs())).unwrap_or(1)
}

fn number(rng: &mut Rng, current_rev: i64) -> i64 {
    match rng.below(6) {
        0 => *rng.pick(&[-2, -1, 0, i64::MAX, i64::MIN]),
        1 => current_rev + 1,
        _ => i64::try_from(rng.below(current_rev.unsigned_abs() + 2)).unwrap_or(0),
    }
}

fn random_put(rng: &mut Rng) -> pb::PutRequest {
    let len = rng.below(6);
    let mut request = pb::PutRequest {
        key: key(rng),
        value: rng.letters(len).into(),
        prev_kv: rng.one_in(3),
        ignore_value: rng.one_in(12),
        ignore_lease: rng.one_in(12),
        lease: if rng.one_in(4) { lease(rng) } else { 0 },
    };
    if request.ignore_value && rng.one_in(2) {
        request.value = Bytes::new();
    }
    request
}

fn random_delete(rng: &mut Rng) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key(rng), range_end: end(rng), prev_kv: rng.one_in(2) }
}

fn random_range(rng: &mut Rng, current_rev: i64) -> pb::RangeRequest {
    let sometimes = |rng: &mut Rng| if rng.one_in(5) { number(rng, current_rev) } else { 0 };
    pb::RangeRequest {
        key: key(rng),
        range_end: end(rng),
        limit: if rng.one_in(3) { number(rng, 3) } else { 0 },
        revision: if rng.one_in(3) { number(rng, current_rev) } else { 0 },
        sort_order: if rng.one_in(3) { i32::try_from(rng.below(4)).unwrap_or(0) } else { 0 },
        sort_target: if rng.one_in(3) { i32::try_from(rng.below(6)).unwrap_or(0) } else { 0 },
        serializable: rng.one_in(3),
        keys_only: rng.one_in(4),
        count_only: rng.one_in(6),
        min_mod_revision: sometimes(rng),
        max_mod_revision: sometimes(rng),
        min_create_revision: sometimes(rng),
        max_create_revision: sometimes(rng),
    }
}

fn random_compare(rng: &mut Rng, current_rev: i64) -> pb::Compare {
    let operand = match rng.below(6) {
        0 => Some(TargetUnion::Version(number(rng, 3))),
        1 => Some(TargetUnion::CreateRevision(number(rng, current_rev))),
        2 => Some(TargetUnion::ModRevision(number(rng, current_rev))),
        3 => {
            let len = rng.below(3);
            Some(TargetUnion::Value(rng.letters(len).into()))
        }
        4 => Some(TargetUnion::Lease(lease(rng))),
        _ => None,
    };
    pb::Compare {
        result: i32::try_from(rng.below(5)).unwrap_or(0),
        target: i32::try_from(rng.below(6)).unwrap_or(0),
        key: key(rng),
        range_end: end(rng),
        target_union: operand,
    }
}

fn random_txn(rng: &mut Rng, current_rev: i64, depth: u64) -> pb::TxnRequest {
    let compares = (0..rng.below(3)).map(|_| random_compare(rng, current_rev)).collect();
    let success = random_ops(rng, current_rev, depth);
    let failure = random_ops(rng, current_rev, depth);
    request::txn(compares, success, failure)
}

/// Clears `ignore_value` and `ignore_lease` on all puts. Go etcd panics when a transaction deletes
/// a key and then puts it with either flag, whereas oxetcd returns an error
/// (docs/reference/compatibility.md).
fn clear_ignore_flags(request: &mut pb::TxnRequest) {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(pb::request_op::Request::RequestPut(put)) => {
                (put.ignore_value, put.ignore_lease) = (false, false)
            }
            Some(pb::request_op::Request::RequestTxn(nested)) => clear_ignore_flags(nested),
            _ => {}
        }
    }
}

fn contains_delete(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(pb::request_op::Request::RequestDeleteRange(_)) => true,
        Some(pb::request_op::Request::RequestTxn(nested)) => contains_delete(nested),
        _ => false,
    })
}

fn random_ops(rng: &mut Rng, current_rev: i64, depth: u64) -> Vec<pb::RequestOp> {
    (0..rng.below(4))
        .map(|_| match rng.below(8) {
            0..3 => random_put(rng).op(),
            3 => random_delete(rng).op(),
            4..7 => random_range(rng, current_rev).op(),
            _ if depth > 0 => random_txn(rng, current_rev, depth - 1).op(),
            _ => random_put(rng).op(),
        })
        .collect()
}
