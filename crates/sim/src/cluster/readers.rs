//! Simulated reader threads. Each read pins its member's latest published state and must be served from it, even if the member meanwhile applies entries, flushes, compacts, defragments or installs a database snapshot.

use super::clients::{Asked, What};
use super::world::{Event, World};
use crate::model::{is_filtered, plain};
use crate::verdict::Outcome;
use api::pb::etcdserverpb as pb;
use server::{Fatal, Request, Response, Who, access, read};
use std::sync::Arc;
use store::Applied;

/// One read in N is delayed.
const SLOW_ONE_IN: u64 = 8;
/// Maximum delay of a slow read, in microseconds.
const SLOW_US: u64 = 2_000_000;

/// RangeStream chunk size, small enough that the larger test values exceed it.
const CHUNK_BYTES: usize = 4 << 10;

/// A read in progress, with the state that it pinned.
pub struct Reading {
    asked: Asked,
    who: Who,
    request: Request,
    state: Arc<Applied>,
}

impl World {
    /// Starts a read that the member has cleared to run.
    pub(super) fn read(&mut self, id: u64, call: u64, who: &Who, request: &Request) -> Result<(), String> {
        let Some(asked) = self.calls.remove(&call) else { return Err(format!("read for unknown request {call}")) };
        self.check_let_in(id, &asked)?;
        // Skip the quorum check after a membership change, because the leader's current voter set is not known here.
        if matches!(asked.what, What::Read { linearizable: true }) && self.history.changed_at() <= self.plan.members {
            self.report.confirmed_reads += u64::from(self.plan.members > 1);
            self.confirmations.check(asked.asked_us, self.plan.members).map_err(|e| format!("{id:x}: {e}"))?;
        }
        let reading = Reading { asked, who: who.clone(), request: request.clone(), state: self.visible(id)? };
        let node = self.nodes.get_mut(&id).expect("the member is running");
        let life = node.life;
        node.process.as_mut().expect("the member is running").readings.insert(call, reading);
        if !self.rng.one_in(SLOW_ONE_IN) {
            return self.finish_read(id, call);
        }
        let pause = self.rng.below(SLOW_US);
        self.queue.after(pause, Event::Read(id, life, call));
        Ok(())
    }

    /// Runs a pending read on its pinned state and checks the result.
    pub(super) fn finish_read(&mut self, id: u64, call: u64) -> Result<(), String> {
        let process = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut()).expect("the member is running");
        let Reading { asked, who, request, state } = process.readings.remove(&call).expect("the read is pending");
        self.report.old_reads += u64::from(process.visible.index() > state.index());
        let model = self.history.model(state.index()).ok_or("applied index is beyond the recorded history")?.clone();
        let allowed = access::check_read(&who, &request, &state).map_err(store::Error::Refused);
        let (seen, other_ways) = match allowed.and_then(|()| answers(&state, &request)) {
            Ok((response, other_ways)) => (Ok(response), other_ways),
            Err(store::Error::Refused(e)) => (Err(e), Vec::new()),
            Err(store::Error::Fatal(e)) => return self.died(id, &Fatal::new(e)),
        };
        self.trace.mix_shown(&(call, &seen));
        self.say(|| format!("{id:x}: read {call} at {}: {seen:?}", state.index()));
        let unwritten = state.index() > self.nodes[&id].checkpointed;
        let deleted = model.happenings(model.revision).iter().any(|happening| happening.delete);
        self.report.reads_of_deletions += u64::from(unwritten && deleted);
        self.count_read(&request, &seen, other_ways.len());
        let index = state.index();
        self.check_read(&asked, &request, &model, index, &seen, &other_ways)
            .map_err(|e| format!("read {call} {request:?} at {index} as {who:?}: {e}"))
    }

    fn count_read(&mut self, request: &Request, seen: &Outcome, other_ways: usize) {
        self.report.reads += 1;
        self.report.other_ways += other_ways as u64;
        self.report.forbidden_reads += u64::from(*seen == Err(api::Error::PermissionDenied));
        self.report.outdated += u64::from(*seen == Err(api::Error::AuthOldRevision));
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

/// Returns the response of the normal read path, and those of the small-read fast path and RangeStream where they apply.
fn answers(state: &Arc<Applied>, request: &Request) -> Result<(Response, Vec<Response>), store::Error> {
    let answer = read::run(state, request.clone(), &|_| true)?;
    let quick = read::quick(state, request).transpose()?;
    let streamed = match request {
        // RangeStream rejects other sort orders and revision filters.
        Request::Range(r) if (r.sort_order == 0 || (r.sort_order, r.sort_target) == (1, 0)) && !is_filtered(r) => {
            Some(in_chunks(state, r)?)
        }
        _ => None,
    };
    let as_the_model = |mut response| {
        plain(&mut response);
        response
    };
    Ok((as_the_model(answer), quick.into_iter().chain(streamed).map(as_the_model).collect()))
}

/// Runs a RangeStream and merges its chunks, as a client would.
fn in_chunks(state: &Arc<Applied>, r: &pb::RangeRequest) -> Result<Response, store::Error> {
    let mut stream = state.range_stream(r, CHUNK_BYTES)?;
    let mut whole = pb::RangeResponse::default();
    while let Some(mut chunk) = stream.next_chunk(state, &|_| ())? {
        whole.kvs.append(&mut chunk.kvs);
        whole = pb::RangeResponse { kvs: whole.kvs, ..chunk };
    }
    Ok(Response::Range(whole))
}
