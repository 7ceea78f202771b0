//! Simulated reader threads. Each read pins its member's latest published state and must be served
//! from it, even if the member meanwhile applies entries, flushes, compacts, defragments or
//! installs a database snapshot. Lists may first wait in the production [`RangeCoalescer`].

use super::clients::{CallKind, PendingCall};
use super::world::{Event, World};
use crate::model::{is_filtered, normalize};
use crate::verify::Outcome;
use api::LogIndex;
use api::pb::etcdserverpb as pb;
use member::coalesce::{self, RangeCoalescer};
use member::{Fatal, Principal, Request, Response, read};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::Applied;

/// One read in this many pauses after pinning its state, so that the member can change in the
/// meantime.
const SLOW_ONE_IN: u64 = 8;
/// Maximum delay of a slow read, in microseconds.
const SLOW_US: u64 = 2_000_000;
/// One random list (multi-key range read) in this many is queued as if all reader threads were
/// busy. Most start at once, because a delay would hide the staleness of a linearizable read that
/// the member allowed to run too early.
const QUEUED_ONE_IN: u64 = 8;
/// Maximum time that a queued range read waits for a reader thread, in microseconds.
const QUEUED_US: u64 = 100_000;

/// RangeStream chunk size, small enough that the larger test values exceed it.
const CHUNK_BYTES: usize = 4 << 10;
/// Size of the parts in which a Range response is read. It is small so that most have several.
const WINDOW_BYTES: usize = 100;

/// A call, with its ID, and the principal on whose behalf it reads.
type Waiter = ((u64, PendingCall), Principal);

/// The unfinished reads of one member.
#[derive(Default)]
pub struct Readers {
    coalescer: RangeCoalescer<Waiter>,
    /// Queued and running reads, by call ID. A read shared by identical calls uses the ID of the
    /// first call.
    reads: BTreeMap<u64, Read>,
}

enum Read {
    Queued(pb::RangeRequest),
    Running(Box<RunningRead>),
}

/// A read in progress, with the state that it pinned.
struct RunningRead {
    waiters: Vec<Waiter>,
    request: Request,
    state: Arc<Applied>,
}

/// Returns a range request over all keys that many clients send throughout a run. It is always
/// queued for a reader thread, so that identical requests can share one read.
fn popular_list() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), limit: 5, ..Default::default() }
}

impl World {
    /// Sends the same range request to member `id` from several clients at once, each with its own
    /// credentials, to exercise read coalescing.
    pub(super) fn send_identical_lists(&mut self, id: u64) -> Result<(), String> {
        let clients = 2 + self.rng.below(2);
        for _ in 0..clients {
            let principal = self.random_principal(id);
            let kind = CallKind::Read { linearizable: true };
            self.call_as(id, principal, kind, Request::Range(popular_list()))?;
        }
        Ok(())
    }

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
        if let Some(writer) = self.writers.get_mut(&id) {
            writer.on_ready(pending.sent_us, self.queue.now_us());
        }

        // Skip the quorum check if the voters can change, because the leader's view of them is not
        // known here. A replica that joins by itself stays a learner.
        let is_linearizable = matches!(pending.kind, CallKind::Read { linearizable: true });
        let has_initial_members = self.history.last_conf_change() <= self.plan.members;
        let only_adds_replica = self.plan.replicas && !self.plan.reconfigure;
        if is_linearizable && (has_initial_members || only_adds_replica) {
            let (_, members) = &self.members;
            let voters = members.iter().filter(|m| !m.is_learner).map(|m| m.id).collect();

            self.report.confirmed_reads += u64::from(self.plan.members > 1);
            self.confirmations
                .check(id, pending.sent_us, &voters)
                .map_err(|e| format!("{id:x}: {e}"))?;
        }
        self.report.replica_reads += u64::from(is_linearizable && self.is_replica(id));

        // Some lists wait for a reader thread, or share the read of an identical list that does.
        let waiter = ((call, pending), principal.clone());
        if let Request::Range(range) = request
            && coalesce::is_list(range)
            && (*range == popular_list() || self.rng.one_in(QUEUED_ONE_IN))
        {
            match self.readers(id).coalescer.join(range.clone(), waiter) {
                Some(range) => self.delay_read(id, call, Read::Queued(range), QUEUED_US),
                None => self.report.shared_lists += 1,
            }
            return Ok(());
        }

        // Every other read starts now.
        let state = self.visible(id)?;
        let read = RunningRead { waiters: vec![waiter], request: request.clone(), state };
        self.run_read(id, call, read)
    }

    fn readers(&mut self, id: u64) -> &mut Readers {
        let process = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut());
        &mut process.expect("the member is running").readers
    }

    fn delay_read(&mut self, id: u64, call: u64, read: Read, max_us: u64) {
        self.readers(id).reads.insert(call, read);
        let pause = self.rng.below(max_us);
        self.queue.schedule(pause, Event::Read(id, self.nodes[&id].incarnation, call));
    }

    /// Starts a queued read or completes a running one.
    pub(super) fn advance_read(&mut self, id: u64, call: u64) -> Result<(), String> {
        let read = self.readers(id).reads.remove(&call).expect("the read is pending");
        match read {
            Read::Queued(range) => {
                let visible = self.visible(id)?;
                let (waiters, state) = self.readers(id).coalescer.start(&range, || visible);
                let read = RunningRead { waiters, request: Request::Range(range), state };
                self.run_read(id, call, read)
            }
            Read::Running(read) => self.finish_read(id, *read),
        }
    }

    fn run_read(&mut self, id: u64, call: u64, read: RunningRead) -> Result<(), String> {
        if !self.rng.one_in(SLOW_ONE_IN) {
            return self.finish_read(id, read);
        }

        self.delay_read(id, call, Read::Running(Box::new(read)), SLOW_US);
        Ok(())
    }

    /// Executes a read once on its pinned state, and checks the result for each caller.
    fn finish_read(&mut self, id: u64, read: RunningRead) -> Result<(), String> {
        let RunningRead { waiters, request, state } = read;

        let (permitted, denied) = coalesce::authorize(waiters, &request, &state);
        for (caller, error) in denied {
            self.on_read_result(id, caller, &request, &state, &Err(error), &[])?;
        }
        if permitted.is_empty() {
            return Ok(());
        }

        let (seen, alternate_responses) = match run_read_paths(&state, &request) {
            Ok((response, alternate_responses)) => (Ok(response), alternate_responses),
            Err(store::Error::Refused(e)) => (Err(e), Vec::new()),
            Err(e) => return self.on_fatal_error(id, &Fatal::Io(e.to_string())),
        };

        for caller in permitted {
            self.on_read_result(id, caller, &request, &state, &seen, &alternate_responses)?;
        }
        Ok(())
    }

    fn on_read_result(
        &mut self,
        id: u64,
        (call, pending): (u64, PendingCall),
        request: &Request,
        state: &Applied,
        seen: &Outcome,
        alternate_responses: &[Response],
    ) -> Result<(), String> {
        self.report.old_reads += u64::from(self.visible(id)?.index() > state.index());
        let model = self
            .history
            .model(state.index().0)
            .ok_or("applied index is beyond the recorded history")?
            .clone();

        self.trace.mix_debug(&(call, seen));
        self.log_event(|| format!("{id:x}: read {call} at {}: {seen:?}", state.index()));

        let is_unflushed = state.index() > LogIndex(self.nodes[&id].flushed_index);
        let is_deletion = model.events(model.revision).iter().any(|event| event.delete);
        self.report.reads_of_deletions += u64::from(is_unflushed && is_deletion);
        self.count_read(request, seen, alternate_responses.len());

        let index = state.index();
        let principal = &pending.principal;
        self.check_read(&pending, request, &model, index.0, seen, alternate_responses)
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

    // RangeStream supports only the default or ascending key order, and no revision filters.
    let is_streamable = |r: &pb::RangeRequest| {
        let is_in_key_order = r.sort_order == 0 || (r.sort_order == 1 && r.sort_target == 0);
        is_in_key_order && !is_filtered(r)
    };
    let streamed = match request {
        Request::Range(range) if is_streamable(range) => Some(collect_range_stream(state, range)?),
        _ => None,
    };

    let windowed = match read::run_encoded(state, request.clone(), WINDOW_BYTES, &|_| true)? {
        Response::LargeRange(range) => Some(collect_windows(state, *range)?),
        _ => None,
    };

    let normalized = |mut response| {
        normalize(&mut response);
        response
    };
    let alternates = quick.into_iter().chain(streamed).chain(windowed);
    Ok((normalized(primary), alternates.map(normalized).collect()))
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

/// Reads and decodes all parts of a large Range response.
fn collect_windows(
    state: &Applied,
    mut range: store::EncodedRange,
) -> Result<Response, store::Error> {
    let mut wire = range.first.to_vec();
    while let Some(rest) = &mut range.rest
        && rest.bytes_left() > 0
    {
        wire.extend(rest.next_window(state, &|_| true)?);
    }

    let decoded = prost::Message::decode(&wire[..]).map_err(|e| store::Error::Fatal(e.to_string()));
    decoded.map(Response::Range)
}
