//! Executes read requests against an immutable [`Applied`] state, usually on reader threads.

use crate::{Request, Response};
use api::Revision;
use api::pb::etcdserverpb as pb;
use store::{Applied, CancelCheck, Error, RangeOutput, YieldHook};

/// Executes a read. `keep_going` is called periodically, so that the caller can throttle or cancel
/// it.
///
/// # Errors
/// `Error::Fatal` means that the backend failed and the member must stop. Other errors are returned
/// to the client.
pub fn run(
    applied: &Applied,
    request: Request,
    keep_going: CancelCheck<'_>,
) -> Result<Response, Error> {
    let yield_hook: YieldHook<'_> = &|bytes| _ = keep_going(bytes);

    match request {
        Request::Range(r) => applied.range_throttled(&r, keep_going).map(Response::Range),
        Request::Txn(r) => applied.read_txn_throttled(&r, keep_going).map(Response::Txn),
        Request::HashKv(r) => hash_kv(applied, Revision(r.revision), yield_hook),
        Request::Hash(_) => {
            let hash = applied.hash(yield_hook)?;
            Ok(Response::Hash(pb::HashResponse { header: Some(applied.header()), hash }))
        }
        Request::MemberList(_) => Ok(member_list(applied)),
        other => Err(Error::Fatal(format!("not a read request: {other:?}"))),
    }
}

/// Executes a read like [`run`], but returns a large range already encoded. Encoding a full list
/// takes tens of milliseconds, which is too long for a network thread. A range of more than
/// `window_bytes` may be returned in parts; see [`Applied::range_encoded`].
///
/// # Errors
/// See [`run`].
pub fn run_encoded(
    applied: &Applied,
    request: Request,
    window_bytes: usize,
    keep_going: CancelCheck<'_>,
) -> Result<Response, Error> {
    let Request::Range(request) = request else { return run(applied, request, keep_going) };

    Ok(match applied.range_encoded(&request, window_bytes, keep_going)? {
        RangeOutput::Small(range) => Response::Range(range),
        RangeOutput::Large(range) => Response::LargeRange(range),
    })
}

/// Executes a read only if it takes microseconds and needs no disk I/O, for threads that must not
/// block. Returns `None` if it must run on a reader thread.
pub fn try_inline(applied: &Applied, request: &Request) -> Option<Result<Response, Error>> {
    match request {
        Request::Range(r) => applied.try_range_inline(r).map(|result| result.map(Response::Range)),
        Request::Txn(r) => applied.try_read_txn_inline(r).map(|result| result.map(Response::Txn)),
        Request::MemberList(_) => Some(Ok(member_list(applied))),
        _ => None,
    }
}

fn hash_kv(
    applied: &Applied,
    revision: Revision,
    yield_hook: YieldHook<'_>,
) -> Result<Response, Error> {
    let hash = applied.hash_kv(revision, yield_hook)?;
    Ok(Response::HashKv(pb::HashKvResponse {
        header: Some(applied.header()),
        hash: hash.hash,
        compact_revision: hash.compact_revision.0,
        hash_revision: hash.revision.0,
    }))
}

fn member_list(applied: &Applied) -> Response {
    let header = Some(membership_header(applied));
    Response::MemberList(pb::MemberListResponse { header, members: applied.members() })
}

/// Returns the header for membership responses, which have no revision, as in Go etcd.
fn membership_header(applied: &Applied) -> pb::ResponseHeader {
    pb::ResponseHeader { revision: 0, ..applied.header() }
}
