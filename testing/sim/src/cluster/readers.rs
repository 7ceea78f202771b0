//! Simulated reader threads. Each read pins its member's latest published state and must be served
//! from it, even if the member meanwhile applies entries, flushes, compacts, defragments or
//! installs a database snapshot.

use super::clients::{CallKind, PendingCall};
use super::world::{Event, World};
use crate::model::{is_filtered, normalize};
use crate::verify::Outcome;
use api::pb::etcdserverpb as pb;
use member::{Fatal, Principal, Request, Response, access, read};
use std::sync::Arc;
use store::Applied;

/// One read in N is delayed.
const SLOW_ONE_IN: u64 = 8;
/// Maximum delay of a slow read, in microseconds.
const SLOW_US: u64 = 2_000_000;

/// RangeStream chunk size, small enough that the larger test values exceed it.
const CHUNK_BYTES: usize = 4 << 10;

/// A read in progress, with the state that it pinned.
pub struct PendingRead {
    pending: PendingCall,
    principal: Principal,
    request: Request,
    state: Arc<Applied>,
}

impl World {
    /// Starts a read that the member has cleared to run.
    pub(super) fn begin_read(
        &mut self,
        id: u64,
        call: u64,
        principal: &Principal,
        request: &Request,
    ) -> Result<(), String> {
        let Some(pending) = self.calls.remove(&call) else {
            return Err(format!("read for unknown request {call}"));
        };
        self.check_admitted(id, &pending)?;
        // Skip the quorum check after a membership change, because the leader's current voter set
        // is not known here.
        if matches!(pending.kind, CallKind::Read { linearizable: true })
            && self.history.last_conf_change() <= self.plan.members
        {
            self.report.confirmed_reads += u64::from(self.plan.members > 1);
            self.confirmations
                .check(pending.sent_us, self.plan.members)
                .map_err(|e| format!("{id:x}: {e}"))?;
        }
        let pending_read = PendingRead {
            pending,
            principal: principal.clone(),
            request: request.clone(),
            state: self.visible(id)?,
        };
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let incarnation = node.incarnation;
        node.process
            .as_mut()
            .expect("the member is running")
            .pending_reads
            .insert(call, pending_read);
        if !self.rng.one_in(SLOW_ONE_IN) {
            return self.finish_read(id, call);
        }
        let pause = self.rng.below(SLOW_US);
        self.queue.schedule(pause, Event::Read(id, incarnation, call));
        Ok(())
    }

    /// Runs a pending read on its pinned state and checks the result.
    pub(super) fn finish_read(&mut self, id: u64, call: u64) -> Result<(), String> {
        let process = self
            .nodes
            .get_mut(&id)
            .and_then(|node| node.process.as_mut())
            .expect("the member is running");
        let PendingRead { pending, principal, request, state } =
            process.pending_reads.remove(&call).expect("the read is pending");
        self.report.old_reads += u64::from(process.visible.index() > state.index());
        let model = self
            .history
            .model(state.index())
            .ok_or("applied index is beyond the recorded history")?
            .clone();
        let allowed =
            access::check_read(&principal, &request, &state).map_err(store::Error::Refused);
        let (seen, alternate_responses) =
            match allowed.and_then(|()| run_read_paths(&state, &request)) {
                Ok((response, alternate_responses)) => (Ok(response), alternate_responses),
                Err(store::Error::Refused(e)) => (Err(e), Vec::new()),
                Err(store::Error::Fatal(e)) => return self.on_fatal_error(id, &Fatal::new(e)),
            };
        self.trace.mix_debug(&(call, &seen));
        self.log_event(|| format!("{id:x}: read {call} at {}: {seen:?}", state.index()));
        let unflushed = state.index() > self.nodes[&id].flushed_index;
        let deleted = model.events(model.revision).iter().any(|event| event.delete);
        self.report.reads_of_deletions += u64::from(unflushed && deleted);
        self.count_read(&request, &seen, alternate_responses.len());
        let index = state.index();
        self.check_read(&pending, &request, &model, index, &seen, &alternate_responses)
            .map_err(|e| format!("read {call} {request:?} at {index} as {principal:?}: {e}"))
    }

    fn count_read(&mut self, request: &Request, seen: &Outcome, alternate_responses: usize) {
        self.report.reads += 1;
        self.report.alternate_responses += alternate_responses as u64;
        self.report.forbidden_reads += u64::from(*seen == Err(api::Error::PermissionDenied));
        self.report.old_auth_revisions += u64::from(*seen == Err(api::Error::AuthOldRevision));
        match request {
            Request::Range(r) => {
                self.report.sorted += u64::from(r.sort_order != 0 || r.sort_target != 0);
                self.report.filtered += u64::from(is_filtered(r));
            }
            Request::MemberList(_) => self.report.member_lists += 1,
            Request::HashKv(_) => self.report.hashes += 1,
            _ => {}
        }
    }
}

/// Returns the response of the normal read path, and those of the small-read fast path and
/// RangeStream where they apply.
fn run_read_paths(
    state: &Arc<Applied>,
    request: &Request,
) -> Result<(Response, Vec<Response>), store::Error> {
    let primary = read::run(state, request.clone(), &|_| true)?;
    let quick = read::try_inline(state, request).transpose()?;
    let streamed = match request {
        // RangeStream rejects other sort orders and revision filters.
        Request::Range(r)
            if (r.sort_order == 0 || (r.sort_order, r.sort_target) == (1, 0))
                && !is_filtered(r) =>
        {
            Some(collect_range_stream(state, r)?)
        }
        _ => None,
    };
    let normalized = |mut response| {
        normalize(&mut response);
        response
    };
    Ok((normalized(primary), quick.into_iter().chain(streamed).map(normalized).collect()))
}

/// Runs a RangeStream and merges its chunks, as a client would.
fn collect_range_stream(
    state: &Arc<Applied>,
    r: &pb::RangeRequest,
) -> Result<Response, store::Error> {
    let mut stream = state.range_stream(r, CHUNK_BYTES)?;
    let mut whole = pb::RangeResponse::default();
    while let Some(mut chunk) = stream.next_chunk(state, &|_| ())? {
        whole.kvs.append(&mut chunk.kvs);
        whole = pb::RangeResponse { kvs: whole.kvs, ..chunk };
    }
    Ok(Response::Range(whole))
}
