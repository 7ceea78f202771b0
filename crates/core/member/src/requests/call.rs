//! The decisions about a client request that the network thread makes: stateless validation,
//! encoding, and whether the request needs the consensus thread at all.

use crate::fair::Flow;
use crate::{Principal, Request};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::request_op::Request as Op;
use prost::Message as _;
use store::{Applied, Prefetch, PreparedValues, validate};

/// The handle through which the runtime delivers a response to its caller.
pub trait Responder {
    /// Returns whether the caller has stopped waiting.
    fn is_canceled(&self) -> bool;

    /// Returns whether this member notices that the caller's time is up without hearing from it.
    fn has_deadline(&self) -> bool {
        true
    }

    /// Returns whether the caller is a peer that forwarded the request.
    fn is_forwarded(&self) -> bool;

    /// Returns the flow in which the request is queued under overload.
    fn flow(&self) -> Flow;

    /// Receives the ID that the request has in the raft log. It is called only with
    /// [`Tuning::is_audited`](crate::Tuning::is_audited), for writes of keys and auth changes.
    fn on_proposed(&mut self, _request_id: u64) {}
}

/// Lets a plain number that identifies the call serve as the responder of a local client that never
/// cancels.
impl Responder for u64 {
    fn is_canceled(&self) -> bool {
        false
    }

    fn is_forwarded(&self) -> bool {
        false
    }

    fn flow(&self) -> Flow {
        Flow::default()
    }
}

/// A validated request, ready for [`Input::Call`](crate::Input::Call).
#[derive(Debug)]
pub struct Call<T> {
    pub responder: T,
    pub(crate) principal: Principal,
    pub(crate) body: Body,
    /// Bytes that a Put or Txn adds to the backend; 0 for other requests.
    pub(crate) cost: i64,
    /// The part of `cost` that is not in the request; see [`Call::copying`].
    pub(crate) copied_bytes: usize,
}

#[derive(Debug)]
pub(crate) enum Body {
    /// Any request except a put or a transaction that goes through the raft log.
    Request(Request),
    Write(EncodedRequest),
    /// A request that failed validation. The error is returned only after the member has checked
    /// the storage quota, because a quota error takes precedence.
    Invalid(api::Error),
}

/// The data of a log entry without its header, which only the consensus thread can assign.
#[derive(Debug)]
pub(crate) struct EncodedRequest {
    data: Vec<u8>,
    values: PreparedValues,
    /// Maximum number of puts with `ignore_value` that the request executes.
    pub copies: usize,
}

impl EncodedRequest {
    /// Spare capacity in bytes for the header, so that adding it does not move the data. It allows
    /// for a user name of about 40 bytes.
    const HEADER_BYTES: usize = 64;
    /// Field number of `InternalRaftRequest.header`.
    const HEADER_FIELD: u32 = 100;

    /// Encodes the request whose field `fill` sets.
    pub fn new(fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> EncodedRequest {
        let mut request = pb::InternalRaftRequest::default();
        fill(&mut request);

        let copies = match &request.put {
            Some(put) => usize::from(put.ignore_value),
            None => request.txn.as_ref().map_or(0, count_copies),
        };

        let len = request.encoded_len();
        let values = PreparedValues::new(&request, len);
        let mut data = Vec::with_capacity(len + EncodedRequest::HEADER_BYTES);
        api::wire::append_entry(request, &mut data);
        EncodedRequest { data, values, copies }
    }

    /// Returns the complete data of the entry, and its prepared values.
    pub fn finish(mut self, header: &pb::RequestHeader) -> (Bytes, PreparedValues) {
        use prost::encoding::message::{encode, encoded_len};

        self.data.reserve_exact(encoded_len(EncodedRequest::HEADER_FIELD, header));
        encode(EncodedRequest::HEADER_FIELD, header, &mut self.data);
        (self.data.into(), self.values)
    }
}

/// Returns the number of puts with `ignore_value` in the branch of `txn` that has more of them.
fn count_copies(txn: &pb::TxnRequest) -> usize {
    let in_op = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestPut(put)) => usize::from(put.ignore_value),
        Some(Op::RequestTxn(nested)) => count_copies(nested),
        _ => 0,
    };
    let in_branch = |ops: &[pb::RequestOp]| ops.iter().map(in_op).sum::<usize>();

    in_branch(&txn.success).max(in_branch(&txn.failure))
}

impl<T> Call<T> {
    /// Validates `request`, and encodes it if it is a put or a write transaction.
    ///
    /// Do not call this on the consensus thread. A small compressed request can hold hundreds of
    /// thousands of nested operations.
    pub fn new(responder: T, principal: Principal, request: Request, max_txn_ops: usize) -> Self {
        let (valid, cost) = match &request {
            Request::Range(r) => (validate::check_range(r), 0),
            Request::Put(r) => (validate::check_put(r), validate::put_cost(r)),
            Request::DeleteRange(r) => (validate::check_delete_range(r), 0),
            Request::Txn(r) if validate::is_oversized(r, max_txn_ops) => {
                (Err(api::Error::TooManyOps), 0)
            }
            Request::Txn(r) => (validate::check_txn(r, max_txn_ops), validate::txn_cost(r)),
            _ => (Ok(()), 0),
        };

        let body = match (valid, request) {
            (Err(e), _) => Body::Invalid(e),
            (Ok(()), Request::Txn(r)) if !validate::is_read_only(&r) => {
                Body::Write(EncodedRequest::new(|q| q.txn = Some(r)))
            }
            (Ok(()), Request::Put(r)) => Body::Write(EncodedRequest::new(|q| q.put = Some(r))),
            (Ok(()), request) => Body::Request(request),
        };

        Call { responder, principal, body, cost, copied_bytes: 0 }
    }

    /// Records that the write copies `bytes` of existing values with `ignore_value`. The quota and
    /// backpressure then treat it as if it held those values.
    #[must_use]
    pub fn copying(self, bytes: usize) -> Self {
        Call { cost: self.cost + bytes as i64, copied_bytes: bytes, ..self }
    }

    /// Returns the approximate size in bytes of the call's proposal, or 0 if the call must not wait
    /// for a flush. Reads and administrative requests do not wait.
    pub(crate) fn delayable_bytes(&self) -> usize {
        match &self.body {
            Body::Write(request) => request.data.len(),
            Body::Request(Request::DeleteRange(delete)) => delete.encoded_len(),
            Body::Request(
                Request::LeaseGrant(_)
                | Request::LeaseRevoke(_)
                | Request::Compact(_)
                | Request::AssignToken(_),
            ) => EncodedRequest::HEADER_BYTES,
            Body::Request(_) | Body::Invalid(_) => 0,
        }
    }
}

/// Returns the reads that should finish before `request` is proposed, if any. Only its own client
/// then waits for the disk, whereas a read during apply would delay all writes.
pub fn prefetch_for(
    principal: &Principal,
    request: &Request,
    applied: &Applied,
) -> Option<Prefetch> {
    let mut prefetch = match request {
        Request::Put(put) => Prefetch::for_put(put),
        Request::DeleteRange(delete) => Prefetch::for_delete(delete),
        Request::Txn(txn) if !validate::is_read_only(txn) => Prefetch::for_txn(txn, applied),
        _ => return None,
    };
    if prefetch.is_empty() {
        return None;
    }

    prefetch.user = principal.auth_info(applied.auth()).ok()?;
    prefetch.needed(applied)
}

/// Returns whether `request` can take the read fast path: being served at once from the latest
/// published `Applied` state, without the consensus thread.
///
/// `can_skip_read_index` is the value of
/// [`Member::can_skip_read_index`](crate::Member::can_skip_read_index) while the member waits for
/// input, and `false` during a step. The member's own linearizable health probes never take this
/// path, because they are meant to test the consensus thread.
pub fn can_read_directly(
    principal: &Principal,
    request: &Request,
    can_skip_read_index: bool,
) -> bool {
    let is_serializable = match request {
        Request::Range(range) if validate::check_range(range).is_ok() => range.serializable,
        Request::MemberList(list) => !list.linearizable,
        _ => return false,
    };
    if failpoint::mutant!("fastPathUnconditional") {
        return true;
    }

    let is_current = can_skip_read_index && !matches!(principal, Principal::Member);
    is_serializable || is_current
}

/// Returns whether only this member's own users and roles stand between the client and keys,
/// leases or an administrative change. A member that has not caught up refuses such a request,
/// because it may have missed the entry that enabled auth or revoked a permission.
pub fn trusts_local_auth(request: &Request) -> bool {
    match request {
        Request::Txn(txn) => validate::is_read_only(txn),
        Request::Range(_)
        | Request::Snapshot(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_)
        | Request::MoveLeader(_)
        | Request::Defragment(_)
        | Request::Downgrade(_) => true,
        _ => false,
    }
}

/// Returns whether the response comes from local state alone. Such a request must wait until a
/// member that has just started has caught up, or a client could see the revision or the membership
/// at one address go backwards.
pub fn reads_local_state(request: &Request) -> bool {
    match request {
        Request::Range(range) => range.serializable,
        Request::Txn(txn) => validate::is_read_only(txn),
        Request::MemberList(list) => !list.linearizable,
        Request::Snapshot(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::Status(_)
        | Request::LeaseLeases(_) => true,
        _ => false,
    }
}
