//! Delivers the result of a request to the network thread or task that waits for it.

use super::db_snapshot;
use super::request_tracker::Tracker;
use api::pb::etcdserverpb as pb;
use api::pb::etcdserverpb::SnapshotResponse;
use api::pb::mvccpb::KeyValue;
use grpc::memory::{CallMemory, EXEMPT_BYTES};
use member::fair::Flow;
use member::{Outcome, Principal, Response};
use std::time::Instant;
use tokio::sync::oneshot;

/// The index of a network thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerId(pub u8);

/// Delivers the result of a request to its caller.
#[derive(Debug)]
pub enum Responder {
    Unary {
        out: oneshot::Sender<Outcome>,
        worker: WorkerId,
        /// When the request was received.
        started: Instant,
        flow: Flow,
        /// See [`grpc::Caller::reads_ranges_in_parts`].
        reads_ranges_in_parts: bool,
        /// See [`member::Responder::has_deadline`].
        has_deadline: bool,
        /// See [`grpc::Caller::memory`].
        memory: Option<CallMemory>,
        tracker: Option<Box<Tracker>>,
    },
    /// A RangeStream. Receives its principal and flow once the published state is new enough.
    RangeStream {
        out: oneshot::Sender<Result<(Principal, Flow), api::Error>>,
        worker: WorkerId,
        flow: Flow,
        _memory: CallMemory,
        tracker: Option<Box<Tracker>>,
    },
    /// A Snapshot stream. Receives the database snapshot, and the fields that all messages share.
    Snapshot(
        oneshot::Sender<Result<(db_snapshot::OutgoingSnapshot, SnapshotResponse), api::Error>>,
    ),
    /// A snapshot for continuous backup. Receives the database snapshot and its point in history.
    Backup(
        oneshot::Sender<Result<(db_snapshot::OutgoingSnapshot, store::capture::Point), api::Error>>,
    ),
    /// An internal or peer request. The callback runs on the thread that produces the result.
    Callback(Callback),
}

/// A function that receives the result of a request. It must not block.
pub struct Callback(Box<dyn FnOnce(Outcome) + Send>);

impl std::fmt::Debug for Callback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Callback")
    }
}

impl Responder {
    /// Creates the responder for a call that the member makes itself on network thread `worker`.
    pub fn unary(out: oneshot::Sender<Outcome>, worker: WorkerId) -> Responder {
        Responder::Unary {
            out,
            worker,
            started: Instant::now(),
            flow: Flow::default(),
            reads_ranges_in_parts: false,
            has_deadline: true,
            memory: None,
            tracker: None,
        }
    }

    /// Creates the responder for a client's `request` that network thread `worker` has just
    /// received.
    pub fn for_client(
        out: oneshot::Sender<Outcome>,
        worker: WorkerId,
        caller: &grpc::Caller,
        request: &member::Request,
    ) -> Responder {
        let flow =
            Flow { user: 0, client: caller.connection, class: member::fair::Class::of(request) };
        Responder::Unary {
            out,
            worker,
            started: Instant::now(),
            flow,
            reads_ranges_in_parts: caller.reads_ranges_in_parts,
            has_deadline: caller.has_deadline,
            memory: caller.memory.clone(),
            tracker: None,
        }
    }

    /// Reserves the `bytes` that the request needs to run.
    ///
    /// # Errors
    /// Returns the call's memory if the request must [wait](CallMemory::wait) for it.
    pub fn try_reserve(&self, bytes: usize) -> Result<(), CallMemory> {
        let Responder::Unary { memory: Some(memory), .. } = self else { return Ok(()) };

        let is_reserved = bytes <= EXEMPT_BYTES || memory.lock().try_start(bytes);
        if is_reserved { Ok(()) } else { Err(memory.clone()) }
    }

    /// Makes a client's request wait in the queues of `user`. See [`Flow::user`].
    pub fn set_user(&mut self, user: u32) {
        if let Responder::Unary { flow, .. } | Responder::RangeStream { flow, .. } = self {
            flow.user = user;
        }
    }

    /// Attaches a tracker to a client's request.
    pub fn set_tracker(&mut self, new: Tracker) {
        if let Responder::Unary { tracker, .. } | Responder::RangeStream { tracker, .. } = self {
            *tracker = Some(Box::new(new));
        }
    }

    /// Returns when a unary call was received, or `None` for other requests, which are not traced.
    pub fn started(&self) -> Option<Instant> {
        match self {
            Responder::Unary { started, .. } => Some(*started),
            Responder::RangeStream { .. }
            | Responder::Snapshot(_)
            | Responder::Backup(_)
            | Responder::Callback(_) => None,
        }
    }

    /// Runs `wait`, or returns `None` as soon as the client has abandoned its call. A request
    /// that waits outside of a bounded queue must use this, because a client can send and cancel
    /// any number of them.
    pub async fn unless_abandoned<T>(&mut self, wait: impl Future<Output = T>) -> Option<T> {
        let abandoned = async {
            match self {
                Responder::Unary { out, .. } => out.closed().await,
                Responder::RangeStream { out, .. } => out.closed().await,
                _ => std::future::pending().await,
            }
        };

        tokio::select! {
            result = wait => Some(result),
            () = abandoned => None,
        }
    }

    /// Creates a responder that passes the result to `callback`.
    pub fn callback(callback: impl FnOnce(Outcome) + Send + 'static) -> Responder {
        Responder::Callback(Callback(Box::new(callback)))
    }

    /// Sends the result to the caller. Does nothing if the caller has stopped waiting.
    pub fn respond(mut self, result: Result<Response, api::Error>) {
        // End the tracker first, so that the client's next request finds the permit released.
        if let Responder::Unary { tracker, .. } | Responder::RangeStream { tracker, .. } = &mut self
            && let Some(mut tracker) = tracker.take()
        {
            tracker.on_outcome(&result);
        }

        match (self, result) {
            (Responder::Unary { out, flow, .. }, mut result) => {
                if let Ok(Response::LargeRange(range)) = &mut result
                    && let Some(rest) = &mut range.rest
                {
                    rest.user = flow.user;
                }
                let _ = out.send(result);
            }
            (Responder::Callback(Callback(callback)), result) => callback(result),
            (Responder::RangeStream { out, .. }, Err(e)) => {
                let _ = out.send(Err(e));
            }
            (Responder::Snapshot(out), Err(e)) => {
                let _ = out.send(Err(e));
            }
            (Responder::Backup(out), Err(e)) => {
                let _ = out.send(Err(e));
            }
            (
                Responder::RangeStream { .. } | Responder::Snapshot(_) | Responder::Backup(_),
                Ok(_),
            ) => {}
        }
    }
}

/// Returns the memory of the key-value pairs in `response`, in bytes.
pub fn pair_bytes(response: &Response) -> usize {
    match response {
        Response::Range(range) => list_bytes(&range.kvs),
        Response::LargeRange(range) => range.first.len(),
        Response::Put(put) => list_bytes(put.prev_kv.as_slice()),
        Response::DeleteRange(delete) => list_bytes(&delete.prev_kvs),
        Response::Txn(txn) => txn_pair_bytes(txn),
        _ => 0,
    }
}

fn txn_pair_bytes(txn: &pb::TxnResponse) -> usize {
    use pb::response_op::Response as Op;

    let op_bytes = |op: &pb::ResponseOp| match &op.response {
        Some(Op::ResponseRange(range)) => list_bytes(&range.kvs),
        Some(Op::ResponsePut(put)) => list_bytes(put.prev_kv.as_slice()),
        Some(Op::ResponseDeleteRange(delete)) => list_bytes(&delete.prev_kvs),
        Some(Op::ResponseTxn(nested)) => txn_pair_bytes(nested),
        None => 0,
    };
    txn.responses.iter().map(op_bytes).sum()
}

fn list_bytes(pairs: &[KeyValue]) -> usize {
    size_of_val(pairs) + pairs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>()
}

impl member::Responder for Responder {
    /// Returns whether the client has canceled its call, or the call's deadline has passed.
    fn is_canceled(&self) -> bool {
        match self {
            Responder::Unary { out, memory, .. } => {
                out.is_closed() || memory.as_ref().is_some_and(CallMemory::is_abandoned)
            }
            Responder::RangeStream { out, .. } => out.is_closed(),
            Responder::Snapshot(out) => out.is_closed(),
            Responder::Backup(out) => out.is_closed(),
            Responder::Callback(_) => false,
        }
    }

    fn flow(&self) -> Flow {
        match self {
            Responder::Unary { flow, .. } | Responder::RangeStream { flow, .. } => *flow,
            Responder::Snapshot(_) | Responder::Backup(_) | Responder::Callback(_) => {
                Flow::default()
            }
        }
    }

    fn on_proposed(&mut self, request_id: u64) {
        if let Responder::Unary { tracker: Some(tracker), .. } = self {
            tracker.on_proposed(request_id);
        }
    }

    fn has_deadline(&self) -> bool {
        !matches!(self, Responder::Unary { has_deadline: false, .. })
    }

    fn is_forwarded(&self) -> bool {
        matches!(self, Responder::Callback(_))
    }
}
