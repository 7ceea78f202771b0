//! Simulated clients: sends random requests and checks the responses.
//!
//! Every acknowledged write must match a log entry proposed after the request, and its response
//! must equal the model's result for that entry. Every linearizable read must see all writes
//! acknowledged before it was sent. Together these rules check linearizability online, without
//! searching the history afterward.

use super::checks::permissions::Window;
use super::checks::writes::{is_ambiguous, is_refusal};
use super::node::Responder;
use super::world::World;
use crate::model::normalize;
use crate::ops::{self, Generator, Op};
use crate::verify::Outcome;
use api::pb::etcdserverpb as pb;
use member::call::can_read_directly;
use member::{Call, Input, Principal, Request};

/// The kind of a client request, with the data needed to check its response.
#[derive(Clone, Debug)]
pub enum CallKind {
    Write(Op),
    Read {
        linearizable: bool,
    },
    KeepAlive {
        id: i64,
        grant: Option<(i64, u64)>,
    },
    TimeToLive {
        id: i64,
    },
    Defragment,
    /// A request for a database snapshot, which must include all entries up to index `from`.
    Snapshot {
        from: u64,
    },
    MoveLeader,
    Member,
    /// A request to validate a downgrade.
    Downgrade,
    /// A request for the member's status.
    Status,
    Leases,
}

/// A client request that awaits its response.
#[derive(Clone, Debug)]
pub struct PendingCall {
    pub kind: CallKind,
    pub node: u64,
    pub principal: Principal,
    pub request: Request,
    pub sent_us: u64,
    /// The receiving member's published applied index when the request was sent.
    pub applied_index: u64,
    /// Highest index applied by any member when the request was sent.
    pub history_index: u64,
    /// Highest index observed by any client when the request was sent.
    pub observed_index: u64,
}

impl World {
    /// Sends a random client request to a random running member.
    pub(super) fn send_request(&mut self) -> Result<(), String> {
        let Some(node) = self.random_running_member() else { return Ok(()) };
        let defragments = self.plan.defragments;
        let db_snapshots = self.plan.db_snapshots;

        match self.rng.below(100) {
            roll if roll < defragments => {
                let principal = self.random_principal(node);
                let request = Request::Defragment(pb::DefragmentRequest {});
                self.call_as(node, principal, CallKind::Defragment, request)
            }
            roll if roll < defragments + db_snapshots => {
                let from = self.visible(node)?.index().0;
                let principal = self.random_principal(node);
                let request = Request::Snapshot(pb::SnapshotRequest {});
                self.call_as(node, principal, CallKind::Snapshot { from }, request)
            }

            // Rare requests, each with its own probability.
            _ if self.plan.move_watchers && self.rng.one_in(40) => {
                self.move_watchers(node);
                Ok(())
            }
            _ if self.plan.downgrade && self.rng.one_in(60) => self.send_downgrade(node),
            _ if self.plan.toggles_corrupt_alarm && self.rng.one_in(30) => {
                self.toggle_corrupt_alarm(node)
            }
            _ if self.plan.update_peer_urls && self.rng.one_in(60) => self.update_peer_url(node),
            _ if self.plan.auth && self.should_send_auth() => self.send_auth(node),
            _ if self.rng.one_in(40) => self.send_info_request(node),

            // The ordinary workload.
            0..=59 => self.send_write(node),
            60..=81 => self.send_read(node),
            82..=84 => self.send_identical_lists(node),
            85..=96 => self.send_lease_request(node),
            _ => self.send_move_leader(node),
        }
    }

    pub(super) fn random_running_member(&mut self) -> Option<u64> {
        let running: Vec<u64> =
            self.nodes.values().filter(|n| n.process.is_some()).map(|n| n.id).collect();
        if running.is_empty() {
            return None;
        }

        Some(running[self.rng.below(running.len() as u64) as usize])
    }

    fn generate<R>(&mut self, member_id: u64, generate: impl FnOnce(&mut Generator<'_>) -> R) -> R {
        let model = self.history.newest().clone();
        generate(&mut Generator {
            rng: &mut self.rng,
            model: &model,
            serial: self.next_call,
            member_id,
            ttl: self.plan.ttl,
            big_values: self.plan.big_values,
            auth: self.plan.auth,
        })
    }

    pub(super) fn random_principal(&mut self, node: u64) -> Principal {
        if self.plan.auth {
            self.generate(node, |generator| generator.principal())
        } else {
            ops::root()
        }
    }

    /// Decides whether to send an auth request: often until auth is enabled, and occasionally
    /// afterward.
    fn should_send_auth(&mut self) -> bool {
        let is_enabled = self.history.newest().auth.enabled;
        self.rng.one_in(if is_enabled { 25 } else { 4 })
    }

    fn send_downgrade(&mut self, node: u64) -> Result<(), String> {
        use pb::downgrade_request::DowngradeAction;

        let request = self.generate(node, |generator| generator.downgrade());
        let principal = if self.rng.one_in(4) { self.random_principal(node) } else { ops::root() };
        let kind = match request.action() {
            DowngradeAction::Validate => CallKind::Downgrade,
            DowngradeAction::Enable | DowngradeAction::Cancel => {
                CallKind::Write(Op::Downgrade(request.clone()))
            }
        };

        self.call_as(node, principal, kind, Request::Downgrade(request))
    }

    /// Activates the CORRUPT alarm, or deactivates it if it is active.
    fn toggle_corrupt_alarm(&mut self, node: u64) -> Result<(), String> {
        use pb::alarm_request::AlarmAction;

        let alarm = pb::AlarmType::Corrupt as i32;
        let alarms = &self.history.newest().alarms;
        let raised_by = alarms.iter().find(|(_, kind)| *kind == alarm).map(|(member, _)| *member);
        let action =
            if raised_by.is_some() { AlarmAction::Deactivate } else { AlarmAction::Activate };

        // Name a removed member if there is one, as if it had been found just before its removal.
        let suspect = self.retired.first().copied().unwrap_or(node);

        let op = Op::Alarm(pb::AlarmRequest {
            action: action as i32,
            member_id: raised_by.unwrap_or(suspect),
            alarm,
        });
        self.call(node, CallKind::Write(op.clone()), op.request())
    }

    fn send_auth(&mut self, node: u64) -> Result<(), String> {
        let (op, principal) = self.generate(node, |generator| generator.auth_op());
        self.call_as(node, principal, CallKind::Write(op.clone()), op.request())
    }

    fn send_write(&mut self, node: u64) -> Result<(), String> {
        let mut op = self.generate(node, |generator| generator.op());

        // A NOSPACE that a client raises would outlast the run, and block the final puts.
        if let Op::Alarm(alarm) = &mut op
            && alarm.action() == pb::alarm_request::AlarmAction::Activate
            && self.plan.quota == 0
        {
            alarm.set_action(pb::alarm_request::AlarmAction::Get);
        }

        // Leave compaction to autopilot if the quota will make it compact.
        if matches!(op, Op::Compact(_)) && self.plan.self_healing && self.plan.quota > 0 {
            return Ok(());
        }

        if let Op::Grant { id, .. } = &mut op
            && self.rng.one_in(4)
        {
            // ID 0 makes the member choose the lease ID.
            *id = 0;
        }

        let now_us = self.queue.now_us();
        match &op {
            Op::Grant { id, .. } => self.lease_checker.grant_requested(*id, now_us),
            Op::Revoke { id } => self.lease_checker.revocation_requested(*id),
            _ => {}
        }

        let kind = if op.is_read() {
            CallKind::Read { linearizable: true }
        } else {
            CallKind::Write(op.clone())
        };
        let principal = self.random_principal(node);
        self.call_as(node, principal, kind, op.request())
    }

    fn send_read(&mut self, node: u64) -> Result<(), String> {
        let mut range = self.generate(node, |generator| generator.range_request());
        range.serializable = self.rng.one_in(4);
        let linearizable = !range.serializable;

        let principal = self.random_principal(node);
        self.call_as(node, principal, CallKind::Read { linearizable }, Request::Range(range))
    }

    /// Returns a lease whose revocation some member has applied, but the leader of `node` has not.
    /// That lasts only a moment, in which a random request would seldom name the lease.
    fn half_revoked_lease(&self, node: u64) -> Option<i64> {
        let leader = self.nodes.get(&self.nodes[&node].leader())?;
        let leader_index = leader.process.as_ref()?.visible.index();
        let leases = self.history.model(leader_index.0)?.lease_ids();

        leases.into_iter().find(|id| self.history.newest().lease(*id).is_none())
    }

    fn send_lease_request(&mut self, node: u64) -> Result<(), String> {
        let random_id = self.generate(node, |generator| generator.lease_or_unknown());
        let id = self.half_revoked_lease(node).unwrap_or(random_id);
        let principal = self.random_principal(node);

        if self.rng.one_in(3) {
            let request = pb::LeaseTimeToLiveRequest { id, keys: self.rng.one_in(2) };
            let kind = CallKind::TimeToLive { id };
            return self.call_as(node, principal, kind, Request::LeaseTimeToLive(request));
        }

        let grant = self.history.newest().lease(id);
        let kind = CallKind::KeepAlive { id, grant };
        let request = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
        self.call_as(node, principal, kind, request)
    }

    /// Sends a Status, LeaseLeases, HashKV, Hash or MemberList request.
    fn send_info_request(&mut self, node: u64) -> Result<(), String> {
        let back = self.rng.below(20) as i64;
        let revision =
            if self.rng.one_in(2) { (self.history.newest().revision - back).max(0) } else { 0 };
        let linearizable = self.rng.one_in(2);

        let (kind, request) = match self.rng.below(5) {
            0 => (CallKind::Status, Request::Status(pb::StatusRequest {})),
            1 => (CallKind::Leases, Request::LeaseLeases(pb::LeaseLeasesRequest {})),
            2 => (
                CallKind::Read { linearizable: false },
                Request::HashKv(pb::HashKvRequest { revision }),
            ),
            3 => (CallKind::Read { linearizable: false }, Request::Hash(pb::HashRequest {})),
            _ => (
                CallKind::Read { linearizable },
                Request::MemberList(pb::MemberListRequest { linearizable }),
            ),
        };

        let principal = self.random_principal(node);
        self.call_as(node, principal, kind, request)
    }

    fn send_move_leader(&mut self, node: u64) -> Result<(), String> {
        let targets: Vec<u64> = self.nodes.keys().copied().collect();
        let target_id = targets[self.rng.below(targets.len() as u64) as usize];
        if !self.plan.move_leader {
            return Ok(());
        }

        let principal = self.random_principal(node);
        let request = Request::MoveLeader(pb::MoveLeaderRequest { target_id });
        self.report.transfers_requested += 1;
        self.call_as(node, principal, CallKind::MoveLeader, request)
    }

    /// Sends a request to `node` as the root user.
    pub(super) fn call(
        &mut self,
        node: u64,
        kind: CallKind,
        request: Request,
    ) -> Result<(), String> {
        self.call_as(node, ops::root(), kind, request)
    }

    pub(super) fn call_as(
        &mut self,
        node: u64,
        principal: Principal,
        kind: CallKind,
        request: Request,
    ) -> Result<(), String> {
        let id = self.next_call;
        self.next_call += 1;

        if let CallKind::Write(op) = &kind {
            self.history.record_request(op);
        }
        self.log_event(|| format!("{node:x}: request {id}: {request:?}, as {principal:?}"));

        let pending = PendingCall {
            kind,
            node,
            principal: principal.clone(),
            request: request.clone(),

            sent_us: self.queue.now_us(),
            applied_index: self.visible(node)?.index().0,
            history_index: self.history.last_index(),
            observed_index: self.observed_index,
        };
        self.calls.insert(id, pending);
        self.report.requests += 1;

        let process = self.nodes[&node].process.as_ref();
        let is_idle = process.is_some_and(|p| !p.busy && p.member.can_skip_read_index());
        if can_read_directly(&principal, &request, is_idle) {
            let is_linearizable = matches!(&request, Request::Range(r) if !r.serializable);
            self.report.idle_reads += u64::from(is_linearizable);
            return self.begin_read(node, id, &principal, &request);
        }

        let call = Call::new(Responder::Client(id), principal, request, ops::TXN_OPS_MAX);
        self.enqueue(node, Input::Call(call));
        Ok(())
    }

    /// Checks a member's response to client request `id`.
    pub(super) fn on_response(
        &mut self,
        node: u64,
        id: u64,
        mut result: Outcome,
    ) -> Result<(), String> {
        let Some(pending) = self.calls.remove(&id) else {
            return Err(format!("response to unknown request {id}"));
        };

        if let Ok(response) = &mut result {
            normalize(response);
        }
        self.trace.mix_debug(&(id, &result));
        self.log_event(|| format!("{node:x}: response {id}: {result:?}"));

        if self.plan.tenants {
            self.on_tenant_response(id, &pending, &result)?;
        }
        if let Some(writer) = self.writers.get_mut(&node) {
            writer.on_response(&pending, &result, self.queue.now_us())?;
        }

        let check_result = match self.rejected_at_admission(node, &pending, &result) {
            Ok(true) => Ok(()),
            Ok(false) => match &pending.kind {
                CallKind::Write(op) => self.check_write(node, &pending, op, &result),
                kind => self.check_non_write(node, &pending, kind, &result),
            },
            Err(e) => Err(e),
        };

        // A revocation with an unknown outcome may still be applied.
        if let CallKind::Write(Op::Revoke { id }) = pending.kind
            && !result.as_ref().is_err_and(is_ambiguous)
        {
            self.lease_checker.revocation_completed(id);
        }

        check_result.map_err(|e| format!("{id} {pending:?} returned {result:?}: {e}"))
    }

    /// Returns whether the request was correctly rejected before being proposed. Fails if it should
    /// have been rejected but was admitted.
    fn rejected_at_admission(
        &mut self,
        node: u64,
        pending: &PendingCall,
        result: &Outcome,
    ) -> Result<bool, String> {
        // As in Go etcd, the space and duplicate-key checks run before the permission check, so
        // even an unauthorized caller may get their errors.
        let may_be_full = self.plan.quota > 0 || self.disk_may_be_full();
        let is_full = may_be_full && *result == Err(api::Error::NoSpace);
        let has_duplicate_key = *result == Err(api::Error::DuplicateKey);
        if is_full || has_duplicate_key {
            return Ok(false);
        }
        if result.as_ref().is_err_and(|e| is_refusal(e) || is_ambiguous(e)) {
            return Ok(false);
        }

        // The member checked permissions in some state between the request and the response.
        let states = pending.applied_index..=self.visible(node)?.index().0;
        let window = Window { history: &self.history, states };
        let is_forbidden =
            window.check_admission(&pending.principal, &pending.request, result.as_ref().err())?;
        self.report.forbidden_at_admission += u64::from(is_forbidden);

        // A permitted downgrade may still fail its validation, which also precedes the proposal.
        match &pending.request {
            Request::Downgrade(request) if !is_forbidden && !request.version.is_empty() => {
                self.check_downgrade(node, pending, request, result)
            }
            _ => Ok(is_forbidden),
        }
    }

    /// Checks that the caller of an admitted request was allowed to make it. For example, database
    /// snapshots and hashes require root.
    pub(super) fn check_admitted(&self, node: u64, pending: &PendingCall) -> Result<(), String> {
        let states = pending.applied_index..=self.visible(node)?.index().0;
        let window = Window { history: &self.history, states };
        window.check_admission(&pending.principal, &pending.request, None)?;
        Ok(())
    }
}
