//! The decisions of locks and elections. The Lock and Election services, the client library and the
//! simulator only send the requests that this module builds.
//!
//! The keys are those of Go's `client/v3/concurrency`, so mutual exclusion also holds with Go
//! clients. Each contender creates the key `<name>/<lease ID>`. The key with the lowest create
//! revision owns the lock or leadership.
//!
//! # Delayed requests
//! A request that has timed out can still be applied much later, for example when a follower
//! rejoins its cluster. By then, the session may have won with the same key through another member.
//! Two rules keep a late deletion from undoing that:
//!
//! * Every attempt to acquire writes the key, even if it exists.
//! * Every deletion compares the key's mod revision, so any later attempt voids it.

use crate::pb::etcdserverpb as pb;
use crate::pb::mvccpb;
use bytes::Bytes;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use pb::watch_create_request::FilterType;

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
fn newest_before(prefix: &Bytes, revision: i64) -> pb::RangeRequest {
    pb::RangeRequest {
        sort_order: SortOrder::Descend as i32,
        max_create_revision: revision.wrapping_sub(1),
        ..oldest(prefix)
    }
}

/// Returns the revision in a response header.
pub fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Builds a watch on `key` that starts after `revision`. It copies the key, which may share its
/// memory with a large value.
pub fn watch_after(key: &Bytes, revision: i64) -> pb::WatchCreateRequest {
    let key = Bytes::copy_from_slice(key);
    pb::WatchCreateRequest { key, start_revision: revision + 1, ..Default::default() }
}

fn get(key: &Bytes) -> pb::RequestOp {
    op(Op::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() }))
}

fn delete(key: &Bytes) -> pb::RequestOp {
    op(Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() }))
}

/// Returns the first key of the last range in `response`, if there is one.
fn key_read_by(mut response: pb::TxnResponse) -> Option<mvccpb::KeyValue> {
    match response.responses.pop()?.response? {
        OpResponse::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

/// Builds the transaction that joins the queue of the lock or election `name`. Pass its response to
/// [`Contender::new`].
///
/// A session that is already queued keeps its position. It also keeps its value if `value` is
/// `None`, as for a lock.
pub fn enqueue_txn(name: &[u8], lease: i64, value: Option<Bytes>) -> pb::TxnRequest {
    let key = session_key(name, lease);
    let ignore_value = value.is_none();
    let put =
        pb::PutRequest { key: key.clone(), value: value.unwrap_or_default(), ..Default::default() };

    let create = op(Op::RequestPut(pb::PutRequest { lease, ..put.clone() }));
    let rewrite = op(Op::RequestPut(pb::PutRequest { ignore_value, ignore_lease: true, ..put }));
    let read_owner = op(Op::RequestRange(oldest(&key_prefix(name))));

    pb::TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![create, read_owner.clone()],
        failure: vec![get(&key), rewrite, read_owner],
    }
}

/// One attempt of a session to acquire a lock or to be elected, after it has joined the queue.
#[derive(Clone, Debug, PartialEq)]
pub struct Contender {
    /// The session's key.
    pub key: Bytes,
    /// Create revision of that key, which determines its order in the queue.
    pub create_revision: i64,
    /// The header of the transaction with which this attempt wrote the key.
    pub header: Option<pb::ResponseHeader>,
    /// Whether the key was the oldest at that time, so that the attempt has succeeded at once.
    pub is_first: bool,
    prefix: Bytes,
}

/// Where a [`Contender`] stands in its queue.
#[derive(Clone, Debug, PartialEq)]
pub enum QueueStatus {
    /// It held the lock or the leadership at the revision of this header.
    First(Option<pb::ResponseHeader>),
    /// It must check again once one of these watches has an event or has been compacted.
    Waiting(Box<[pb::WatchCreateRequest; 2]>),
    /// Its key has been deleted, so it cannot win.
    Removed,
}

impl Contender {
    /// Interprets the `response` to [`enqueue_txn`].
    pub fn new(name: &[u8], lease: i64, response: pb::TxnResponse) -> Contender {
        let header = response.header;

        // The transaction begins with a read only if the key already existed.
        let existing = match response.responses.first().and_then(|op| op.response.as_ref()) {
            Some(OpResponse::ResponseRange(range)) => range.kvs.first(),
            _ => None,
        };
        let create_revision = existing.map_or(revision_of(header), |kv| kv.create_revision);

        let owner = key_read_by(response);
        Contender {
            key: session_key(name, lease),
            create_revision,
            header,
            is_first: owner.is_none_or(|owner| owner.create_revision == create_revision),
            prefix: key_prefix(name),
        }
    }

    /// Returns the mod revision that this attempt has given the key.
    pub fn mod_revision(&self) -> i64 {
        revision_of(self.header)
    }

    /// Builds a read-only transaction that finds the key ahead of this one. Pass its response to
    /// [`Contender::status`].
    pub fn check_txn(&self) -> pb::TxnRequest {
        let read_ahead = newest_before(&self.prefix, self.create_revision);

        pb::TxnRequest {
            compare: vec![created_at(&self.key, self.create_revision)],
            success: vec![op(Op::RequestRange(read_ahead))],
            failure: Vec::new(),
        }
    }

    /// Interprets the `response` to [`Contender::check_txn`].
    pub fn status(&self, response: pb::TxnResponse) -> QueueStatus {
        if !response.succeeded {
            return QueueStatus::Removed;
        }

        let header = response.header;
        let Some(ahead) = key_read_by(response) else { return QueueStatus::First(header) };

        let deletion = |key| pb::WatchCreateRequest {
            filters: vec![FilterType::Noput as i32],
            ..watch_after(key, revision_of(header))
        };
        QueueStatus::Waiting(Box::new([deletion(&ahead.key), deletion(&self.key)]))
    }

    /// Builds the transaction that leaves the queue after this attempt has failed or was canceled.
    /// It releases nothing that another attempt has won, however late or often it is applied.
    pub fn withdraw_txn(&self) -> pb::TxnRequest {
        let mut is_latest_attempt = modified_at(&self.key, self.mod_revision());
        if failpoint::mutant!("lockCleanupNotFenced") {
            is_latest_attempt = created_at(&self.key, self.create_revision);
        }
        let delete_unless_reused = pb::TxnRequest {
            compare: vec![is_latest_attempt],
            success: vec![delete(&self.key)],
            failure: Vec::new(),
        };

        let mut is_only_attempt = self.mod_revision() == self.create_revision;
        if failpoint::mutant!("repeatedLockReleasesHolder") {
            is_only_attempt = true;
        }
        if is_only_attempt {
            return delete_unless_reused;
        }

        // If the key is the oldest, an earlier attempt may have won with it, so it must stay.
        let predecessor = TargetUnion::CreateRevision(self.create_revision - 1);
        let none_is_older = pb::Compare {
            range_end: prefix_end(&self.prefix),
            ..compare(&self.prefix, CompareTarget::Create, CompareResult::Greater, predecessor)
        };
        pb::TxnRequest {
            compare: vec![none_is_older],
            success: Vec::new(),
            failure: vec![op(Op::RequestTxn(delete_unless_reused))],
        }
    }
}

/// The deletion of a session's key on its request, by Unlock or Resign.
///
/// Send [`Release::txn`] until [`Release::on_response`] returns `true`. Stop as soon as the caller
/// gives up, because it may then acquire the lock again.
#[derive(Clone, Debug, PartialEq)]
pub struct Release {
    pub key: Bytes,
    /// If set, a key with another create revision is left alone.
    pub create_revision: Option<i64>,
    /// The key's last known mod revision, or 0. A wrong one costs one more transaction.
    pub mod_revision: i64,
}

impl Release {
    /// Builds a transaction that deletes the key if it is unchanged, and otherwise reads it.
    pub fn txn(&self) -> pb::TxnRequest {
        let mut compare = vec![modified_at(&self.key, self.mod_revision)];
        if failpoint::mutant!("unlockNotFenced") {
            compare.clear();
        }
        compare.extend(self.create_revision.map(|revision| created_at(&self.key, revision)));

        pb::TxnRequest { compare, success: vec![delete(&self.key)], failure: vec![get(&self.key)] }
    }

    /// Takes the response to [`Release::txn`], and returns whether the release is complete.
    pub fn on_response(&mut self, response: pb::TxnResponse) -> bool {
        let Some(remaining) = key_read_by(response) else { return true };

        self.mod_revision = remaining.mod_revision;
        self.create_revision.is_some_and(|revision| revision != remaining.create_revision)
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
