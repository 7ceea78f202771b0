//! Runs one step of the single member and checks all of its outputs.

use super::requests::Call;
use super::{MEMBER_ID, TIMEOUT_MS, World};
use crate::ops::Op;
use crate::verify::{self, Observation, Outcome};
use api::LogIndex;
use driver::Workers;
use member::{Fatal, Member, Output, Response};
use std::collections::BTreeMap;
use store::{Applied, Change};

impl World {
    /// Runs one step of the member and checks its outputs. A fatal error is treated as a process
    /// crash.
    pub(super) fn step_member(&mut self) -> Result<(), String> {
        if self.disk.crashed() {
            // Stop the member explicitly, because it may have treated the power loss as a nonfatal
            // defragmentation error.
            return self.on_fatal_error(&Fatal::Io("simulated power loss".into()));
        }

        // The member may check for space in this step, and then misses what a job frees until its
        // next tick.
        self.wal_may_be_full(0);

        let (Some(member), Some(workers)) = (&mut self.member, &mut self.workers) else {
            return Err("the member is not running".into());
        };
        let index_before = member.applied().index();
        match step_with_inline_wal(member, workers, self.now_ms) {
            Ok(outputs) => self.check_outputs(index_before, outputs),
            Err(e) => self.on_fatal_error(&e),
        }
    }

    /// Returns the observation of a running member that has published `changes` and is now in the
    /// state `applied`.
    pub(super) fn observe<'a>(
        &'a self,
        applied: &'a Applied,
        changes: BTreeMap<i64, Change>,
    ) -> Observation<'a> {
        Observation {
            applied,
            changes,
            clocks: &self.clocks,
            now_ms: self.now_ms,
            quota: self.plan.quota > 0,
            disk_full: self.disk_full,
            backpressure: self.plan.unflushed_bytes < usize::MAX,
            crashed: false,
            member_id: MEMBER_ID,
            timeout_ms: TIMEOUT_MS,
        }
    }

    /// Checks the `outputs` of a step that began at `index_before` against the model, and delivers
    /// them.
    fn check_outputs(
        &mut self,
        index_before: LogIndex,
        mut outputs: Vec<Output<u64>>,
    ) -> Result<(), String> {
        let Some(member) = &mut self.member else { return Err("the member is not running".into()) };
        let newest = member.applied().clone();
        let changes = self.match_responses(&mut outputs)?;

        // Advance the model by an execution that explains the responses and the member's state.
        let pending: Vec<_> = self.pending.drain(..).collect();
        let observed = self.observe(&newest, changes);
        let leases_before = self.model.lease_ids();
        let model = match verify::find_execution(&self.model, &pending, &observed) {
            Ok((model, _)) => model,
            // The member's state cannot be read because the disk crashed. Keep the pending
            // operations and their responses, to check them against the state recovered after the
            // restart.
            Err(e) if self.disk.crashed() => {
                self.pending = pending.into();
                return self.on_fatal_error(&Fatal::Io(e));
            }
            Err(e) => return Err(e),
        };
        let model_before = std::mem::replace(&mut self.model, model);

        // Account for the leases that have ended, and check that no other should have.
        let ended_leases = leases_before.iter().filter(|id| self.model.lease(**id).is_none());
        self.report.expired += ended_leases.count() as u64;

        self.clocks.update(&self.model, self.now_ms);
        self.last_step_ms = self.now_ms;
        if let Some(id) = self.clocks.overdue(self.now_ms) {
            return Err(format!(
                "lease {id} should have been revoked: {:?}",
                self.clocks.ttl_bounds(id, self.now_ms)
            ));
        }

        for op in pending {
            self.complete_op(op);
        }

        // A read can crash the member, and the remaining outputs are lost with it.
        let crashes = self.report.crashes;
        for output in outputs {
            if self.report.crashes != crashes {
                break;
            }

            if let Output::Flush(job) = &output {
                self.model_at_flush = match job.index() {
                    index if index == newest.index() => Some(self.model.clone()),
                    index if index == index_before => Some(model_before.clone()),
                    _ => None,
                };
            }
            self.deliver(output)?;
        }

        if let (Some(streams), Some(member)) = (&mut self.streams, &self.member) {
            streams.report_gap(member.applied());
        }

        Ok(())
    }

    /// Attaches responses to their pending operations and returns the published changes. Fails if a
    /// response precedes the publication of its revision.
    fn match_responses(
        &mut self,
        outputs: &mut Vec<Output<u64>>,
    ) -> Result<BTreeMap<i64, Change>, String> {
        let mut changes = BTreeMap::new();
        let mut published = self.model.revision;

        // Put back every output except the responses to pending operations.
        for output in std::mem::take(outputs) {
            match output {
                Output::Published { ref applied, changes: ref new } => {
                    published = published.max(applied.revision().0);
                    changes.extend(new.iter().map(|change| (change.revision.0, change.clone())));
                    outputs.push(output);
                }
                Output::Reply { responder: call_id, result } => {
                    if let Ok(response) = &result
                        && let Some(revision) = header_revision(response)
                        && revision > published
                    {
                        return Err(format!(
                            "request {call_id} returned revision {revision}, but only {published} \
                             is published"
                        ));
                    }

                    match self.pending.iter_mut().find(|pending| pending.call_id == call_id) {
                        Some(pending) if pending.reply.is_none() => pending.reply = Some(result),
                        Some(_) => return Err(format!("request {call_id} got two responses")),
                        None => outputs.push(Output::Reply { responder: call_id, result }),
                    }
                }
                _ => outputs.push(output),
            }
        }

        Ok(changes)
    }

    /// Records the outcome of a verified operation. A physical compaction without a response stays
    /// pending until its deletions finish.
    fn complete_op(&mut self, pending: verify::PendingOp) {
        let call_id = pending.call_id;
        match &pending.reply {
            Some(Ok(_)) => self.report.acknowledged += 1,
            Some(Err(_)) => self.report.refused += 1,
            None => {
                let Op::Compact(r) = &pending.op else { return };
                self.calls.insert(call_id, Call::Physical { revision: r.revision });
            }
        }

        let reply = pending.reply.map(|outcome| outcome.map(|_| ()));
        self.log_event(|| format!("response {call_id}: {reply:?}"));
    }

    pub(super) fn deliver(&mut self, output: Output<u64>) -> Result<(), String> {
        match output {
            Output::Reply { responder: call_id, result } => self.check_reply(call_id, result),
            Output::Read { responder: call_id, request, .. } => self.check_read(call_id, request),
            Output::Published { applied, changes } => {
                if let Some(streams) = &mut self.streams {
                    streams.publish(&applied, changes);
                }
                Ok(())
            }
            Output::Flush(job) => {
                if self.flush_job.is_some() || self.flush_done.is_some() {
                    return Err("a flush started while another was pending".into());
                }

                self.flush_job = Some(job);
                Ok(())
            }
            Output::Snapshot { responder: call_id, .. } => self.begin_db_snapshot(call_id),
            Output::Note(text) | Output::RaftLog(raft::LogLine { text, .. }) => {
                self.log_event(|| text);
                Ok(())
            }
            Output::Dropped(_) | Output::Serving | Output::MembersChanged | Output::Tokens(_) => {
                Ok(())
            }
            Output::Removed
            | Output::Forward(_)
            | Output::Captured { .. }
            | Output::Apply(_)
            | Output::ReadLog(_)
            | Output::LeaseEnded(_)
            | Output::Audit(_)
            | Output::FetchVersions
            | Output::FetchStatuses
            | Output::FetchView(_)
            | Output::SendSnapshot { .. }
            | Output::Replaced { .. } => {
                Err("unexpected output for a single-member cluster".into())
            }
        }
    }

    fn check_reply(&mut self, call_id: u64, result: Outcome) -> Result<(), String> {
        let Some(call) = self.calls.remove(&call_id) else {
            return Err(format!("response to unknown request {call_id}"));
        };

        self.log_event(|| format!("response {call_id}: {result:?}"));
        self.check_call(&call, &result)
            .map_err(|e| format!("{call_id} {call:?} returned {result:?}: {e}"))
    }
}

fn header_revision(response: &Response) -> Option<i64> {
    let header = match response {
        Response::Put(r) => &r.header,
        Response::DeleteRange(r) => &r.header,
        Response::Txn(r) => &r.header,
        Response::Compact(r) => &r.header,
        Response::LeaseGrant(r) => &r.header,
        Response::LeaseRevoke(r) => &r.header,
        _ => return None,
    };
    header.as_ref().map(|h| h.revision)
}

/// Steps the member and syncs its WAL in turn until no WAL tasks remain.
fn step_with_inline_wal(
    member: &mut Member<u64>,
    workers: &mut Workers<u64>,
    now_ms: u64,
) -> Result<Vec<Output<u64>>, Fatal> {
    let mut outputs = Vec::new();
    loop {
        let (_, new_outputs) = workers.step(member, now_ms)?;
        outputs.extend(new_outputs);
        if workers.inbox.is_empty() {
            return Ok(outputs);
        }
    }
}
