//! gRPC method paths and request builders that keep test scripts short.

use bytes::Bytes;

use api::pb::etcdserverpb as pb;
use pb::{compare, request_op, watch_request};

pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const COMPACT: &str = "/etcdserverpb.KV/Compact";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
pub const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";
pub const HASH: &str = "/etcdserverpb.Maintenance/Hash";
pub const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";
pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
pub const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
pub const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
pub const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";
pub const DOWNGRADE: &str = "/etcdserverpb.Maintenance/Downgrade";
pub const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
pub const MEMBER_REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
pub const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
pub const MEMBER_UPDATE: &str = "/etcdserverpb.Cluster/MemberUpdate";
pub const MEMBER_PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";

/// The `range_end` value that selects all keys greater than or equal to `key`.
pub const FROM: &str = "\0";

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns the `range_end` that selects all keys starting with `prefix`.
pub fn prefix_end(prefix: &str) -> String {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    String::from_utf8(end).expect("scripts use ASCII keys")
}

/// Builds a Range request for `[key, end)`. Set other fields with struct update syntax.
pub fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

/// Builds a Range request for a single key.
pub fn get(key: &str) -> pb::RangeRequest {
    range(key, "")
}

/// Builds a Range request for all keys.
pub fn all_keys() -> pb::RangeRequest {
    range(FROM, FROM)
}

/// Builds a Put request.
pub fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

/// Builds a DeleteRange request for `[key, end)`.
pub fn delete(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

/// Builds a physical compaction request, which returns only after the compaction has finished.
pub fn compact(revision: i64) -> pb::CompactionRequest {
    pb::CompactionRequest { revision, physical: true }
}

/// Builds a Txn request.
pub fn txn(
    compare: Vec<pb::Compare>,
    success: Vec<pb::RequestOp>,
    failure: Vec<pb::RequestOp>,
) -> pb::TxnRequest {
    pb::TxnRequest { compare, success, failure }
}

/// A request that can be used as an operation in a transaction.
pub trait Op {
    /// Wraps the request in a `RequestOp`.
    fn op(self) -> pb::RequestOp;
}

macro_rules! operations {
    ($($request:ty => $variant:ident),+) => {$(
        impl Op for $request {
            fn op(self) -> pb::RequestOp {
                pb::RequestOp { request: Some(request_op::Request::$variant(self)) }
            }
        }
    )+};
}
operations!(
    pb::RangeRequest => RequestRange,
    pb::PutRequest => RequestPut,
    pb::DeleteRangeRequest => RequestDeleteRange,
    pb::TxnRequest => RequestTxn
);

/// Builds an arbitrary Txn comparison. `target` and `result` are raw integers so that tests can
/// send invalid values.
pub fn comparison(
    key: &str,
    target: i32,
    result: i32,
    with: Option<compare::TargetUnion>,
) -> pb::Compare {
    pb::Compare { result, target, key: bytes(key), range_end: Bytes::new(), target_union: with }
}

/// Builds the Txn comparison `value(key) = value`.
pub fn value_is(key: &str, value: &str) -> pb::Compare {
    comparison(key, 3, 0, Some(compare::TargetUnion::Value(bytes(value))))
}

/// Builds the Txn comparison `create_revision(key) = 0`, which holds if the key does not exist.
pub fn absent(key: &str) -> pb::Compare {
    comparison(key, 1, 0, Some(compare::TargetUnion::CreateRevision(0)))
}

/// Builds the Txn comparison `create_revision(key) > 0`, which holds if the key exists.
pub fn present(key: &str) -> pb::Compare {
    comparison(key, 1, 1, Some(compare::TargetUnion::CreateRevision(0)))
}

/// Builds a LeaseGrant request with an explicit lease ID and a TTL in seconds.
pub fn grant(id: i64, ttl: i64) -> pb::LeaseGrantRequest {
    pb::LeaseGrantRequest { ttl, id }
}

/// Builds a request to watch `[key, end)`.
pub fn watch(key: &str, end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

/// Wraps a watch creation request in a watch stream message.
pub fn create(request: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(request)) }
}

/// Builds the stream message that cancels a watch.
pub fn cancel(watch_id: i64) -> pb::WatchRequest {
    let request = pb::WatchCancelRequest { watch_id };
    pb::WatchRequest { request_union: Some(watch_request::RequestUnion::CancelRequest(request)) }
}

/// Builds the watch stream message that requests a progress notification.
pub fn progress() -> pb::WatchRequest {
    let request = pb::WatchProgressRequest {};
    pb::WatchRequest { request_union: Some(watch_request::RequestUnion::ProgressRequest(request)) }
}

/// Builds a HashKV request for all keys up to `revision`. Zero means the current revision.
pub fn hash_kv(revision: i64) -> pb::HashKvRequest {
    pb::HashKvRequest { revision }
}
