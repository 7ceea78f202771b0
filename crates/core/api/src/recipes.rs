//! Request builders for locks and elections.
//!
//! They use the same keys and comparisons as Go's `client/v3/concurrency`, so mutual exclusion
//! holds across oxetcd's client, its Lock and Election services, and Go clients.
//!
//! Each contender creates the key `<name>/<lease ID>`. The key with the lowest create revision owns
//! the lock or leadership.

use crate::pb::etcdserverpb as pb;
use crate::pb::mvccpb;
use bytes::Bytes;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

/// Returns the range end that selects all keys with `prefix`. Returns `\0` (unbounded) if the
/// prefix is empty or all `0xff`.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }

    Bytes::from_static(&[0])
}

/// Wraps a request as a transaction operation.
pub fn op(op: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(op) }
}

fn compare(
    key: &Bytes,
    target: CompareTarget,
    result: CompareResult,
    value: TargetUnion,
) -> pb::Compare {
    pb::Compare {
        result: result as i32,
        target: target as i32,
        key: key.clone(),
        target_union: Some(value),
        range_end: Bytes::new(),
    }
}

/// Builds a comparison that succeeds if the key's create revision is `revision`. Use 0 to test that
/// the key does not exist.
pub fn created_at(key: &Bytes, revision: i64) -> pb::Compare {
    compare(key, CompareTarget::Create, CompareResult::Equal, TargetUnion::CreateRevision(revision))
}

/// Builds a comparison that succeeds if the key was created before `revision` or does not exist.
pub fn created_before(key: &Bytes, revision: i64) -> pb::Compare {
    compare(key, CompareTarget::Create, CompareResult::Less, TargetUnion::CreateRevision(revision))
}

/// Builds a comparison that succeeds if the key's mod revision is `revision`. Use 0 to test that
/// the key does not exist.
pub fn modified_at(key: &Bytes, revision: i64) -> pb::Compare {
    compare(key, CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision))
}

/// Builds a comparison that succeeds if the key was last modified before `revision` or does not
/// exist.
pub fn modified_before(key: &Bytes, revision: i64) -> pb::Compare {
    compare(key, CompareTarget::Mod, CompareResult::Less, TargetUnion::ModRevision(revision))
}

/// Builds a comparison that succeeds if the key has no lease.
pub fn has_no_lease(key: &Bytes) -> pb::Compare {
    compare(key, CompareTarget::Lease, CompareResult::Equal, TargetUnion::Lease(0))
}

/// Returns `<name>/`, the key prefix of a lock or election.
pub fn key_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Returns a session's key for a lock or election: `<name>/<lease ID in hex>`.
pub fn session_key(name: &[u8], lease: i64) -> Bytes {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}

/// Builds a request for the key under `prefix` with the lowest create revision.
pub fn oldest(prefix: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..Default::default()
    }
}

/// Builds a request for the last key under `prefix` that was created before `revision`.
pub fn newest_before(prefix: &Bytes, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        sort_order: SortOrder::Descend as i32,
        max_create_revision: revision.wrapping_sub(1),
        ..oldest(prefix)
    }
}

/// Builds a transaction that creates the session's key for a lock or election if it is missing, and
/// reads the current owner.
pub fn enqueue_txn(name: &[u8], lease: i64, value: Bytes) -> pb::TxnRequest {
    let key = session_key(name, lease);
    let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let owner = || op(Op::RequestRange(oldest(&key_prefix(name))));

    pb::TxnRequest {
        compare: vec![created_at(&key, 0)],
        failure: vec![op(Op::RequestRange(get)), owner()],
        success: vec![
            op(Op::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })),
            owner(),
        ],
    }
}

/// A session's position in the wait queue of a lock or election.
#[derive(Clone, Debug, PartialEq)]
pub struct QueuePosition {
    /// Create revision of the session's key, which determines its order in the queue.
    pub revision: i64,
    pub header: Option<pb::ResponseHeader>,
    /// The session's key, if it already existed.
    pub existing: Option<mvccpb::KeyValue>,
    /// The key of the current lock holder or election leader.
    pub owner: Option<mvccpb::KeyValue>,
}

impl QueuePosition {
    /// Extracts the position from the response to [`enqueue_txn`].
    pub fn from_response(response: pb::TxnResponse) -> QueuePosition {
        let mut ranges = response.responses.into_iter().filter_map(|op| match op.response {
            Some(OpResponse::ResponseRange(range)) => Some(range.kvs.into_iter().next()),
            _ => None,
        });

        // The transaction reads the session's key only if that key already existed.
        let existing = if response.succeeded { None } else { ranges.next().flatten() };
        let owner = ranges.next().flatten();

        let current_revision = response.header.as_ref().map_or(0, |h| h.revision);
        let revision = existing.as_ref().map_or(current_revision, |kv| kv.create_revision);

        QueuePosition { revision, header: response.header, existing, owner }
    }

    /// Returns whether this session is first in the queue and so owns the lock or leadership.
    pub fn is_first(&self) -> bool {
        self.owner.as_ref().is_none_or(|owner| owner.create_revision == self.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_increments_last_byte_below_0xff() {
        for (prefix, end) in [
            (&b"foo"[..], &b"fop"[..]),
            (b"ab", b"ac"),
            (b"a\xff", b"b"),
            (b"\x01\xff", b"\x02"),
            (b"\xff", b"\0"),
            (b"", b"\0"),
        ] {
            assert_eq!(prefix_end(prefix), end, "{prefix:?}");
        }
    }

    #[test]
    fn session_key_starts_with_key_prefix() {
        assert_eq!(session_key(b"lock", 0x1f), "lock/1f");
        assert_eq!(key_prefix(b"lock"), "lock/");
    }
}
