//! Works around bugs in old Go etcd versions that also occur in clusters without oxetcd. Generated
//! requests are adjusted according to the version of the oldest member. See also
//! docs/reference/migration.md.
//!
//! * Fixed in 3.7: a transaction that writes and has a range at a compacted or future revision is
//!   rejected by the receiving member. The others drop the ranges, except in nested transactions,
//!   and apply the writes. See `removeNeedlessRangeReqs` in etcdserver/server.go (3.5: apply.go).
//! * Fixed in 3.6: a range with an invalid sort target crashes the member, because `Range` in
//!   etcdserver/apply.go has no sorter for it. In a nested transaction it crashes all members,
//!   again on every restart.

use api::pb::etcdserverpb as pb;
use pb::range_request::SortTarget;
use pb::request_op::Request;

/// Adjusts a Range request so that it does not trigger known bugs in Go etcd version `oldest`.
pub fn sanitize_range(request: &mut pb::RangeRequest, oldest: &str) {
    if oldest < "3.6" && SortTarget::try_from(request.sort_target).is_err() {
        request.sort_target = 0;
    }
}

/// Adjusts a Txn request so that it does not trigger known bugs in Go etcd version `oldest`.
pub fn sanitize_txn(request: &mut pb::TxnRequest, oldest: &str) {
    sanitize_nested_ranges(request, oldest);
    for op in request.success.iter_mut().chain(&mut request.failure) {
        if let (Some(Request::RequestRange(range)), true) = (&mut op.request, oldest < "3.7") {
            range.revision = 0;
        }
    }
}

fn sanitize_nested_ranges(request: &mut pb::TxnRequest, oldest: &str) {
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => sanitize_range(range, oldest),
            Some(Request::RequestTxn(nested)) => sanitize_nested_ranges(nested, oldest),
            _ => {}
        }
    }
}
