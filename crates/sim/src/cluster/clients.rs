//! Simulated clients: sends random requests and checks the responses.
//!
//! Every acknowledged write must match a log entry proposed after the request, and its response must equal the model's result for that entry. Every linearizable read must see all writes acknowledged before it was sent. Together these rules check linearizability online, without searching the history afterward.

use super::checks::permissions::Window;
use super::checks::writes::{is_ambiguous, is_refusal};
use super::node::Ticket;
use super::world::World;
use crate::model::plain;
use crate::ops::{self, Draw, Op};
use crate::verdict::Outcome;
use api::pb::etcdserverpb as pb;
use server::{Request, Who, access};

/// The kind of a client request, with the data needed to check its response.
#[derive(Clone, Debug)]
pub enum What {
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
pub struct Asked {
    pub what: What,
    pub node: u64,
    pub who: Who,
    pub request: Request,
    /// The member's auth revision when it forwarded the request to the leader.
    pub auth_revision: u64,
    /// Number of attempts to forward the request to the leader.
    pub attempt: u64,
    pub asked_us: u64,
    /// The receiving member's published applied index when the request was sent.
    pub from: u64,
    /// Highest index applied by any member when the request was sent.
    pub agreed: u64,
    /// Highest index observed by any client when the request was sent.
    pub told: u64,
}

impl World {
    /// Sends a random client request to a random running member.
    pub(super) fn ask(&mut self) -> Result<(), String> {
        let Some(node) = self.some_running() else { return Ok(()) };
        let (defragments, images) = (self.plan.defragments, self.plan.images);
        match self.rng.below(100) {
            n if n < defragments => {
                let who = self.draw_who(node);
                self.call_as(node, who, What::Defragment, Request::Defragment(pb::DefragmentRequest {}))
            }
            n if n < defragments + images => {
                let from = self.visible(node)?.index();
                let who = self.draw_who(node);
                self.call_as(node, who, What::Snapshot { from }, Request::Snapshot(pb::SnapshotRequest {}))
            }
            _ if self.plan.roam && self.rng.one_in(40) => {
                self.move_watchers(node);
                Ok(())
            }
            _ if self.plan.downgrade && self.rng.one_in(60) => self.ask_downgrade(node),
            _ if self.plan.corrupt && self.rng.one_in(30) => self.ask_corrupt(node),
            _ if self.plan.readdress && self.rng.one_in(60) => self.readdress(node),
            _ if self.plan.auth && self.asks_auth() => self.ask_auth(node),
            _ if self.rng.one_in(40) => self.ask_around(node),
            0..=59 => self.ask_write(node),
            60..=84 => self.ask_read(node),
            85..=96 => self.ask_lease(node),
            _ => self.ask_move(node),
        }
    }

    fn some_running(&mut self) -> Option<u64> {
        let running: Vec<u64> = self.nodes.values().filter(|n| n.process.is_some()).map(|n| n.id).collect();
        (!running.is_empty()).then(|| running[self.rng.below(running.len() as u64) as usize])
    }

    fn draw<R>(&mut self, member_id: u64, draw: impl FnOnce(&mut Draw<'_>) -> R) -> R {
        let model = self.history.newest().clone();
        let (serial, plan) = (self.next_call, &self.plan);
        let (ttl, big_values, auth) = (plan.ttl, plan.big_values, plan.auth);
        draw(&mut Draw { rng: &mut self.rng, model: &model, serial, member_id, ttl, big_values, auth })
    }

    fn draw_who(&mut self, node: u64) -> Who {
        if self.plan.auth { self.draw(node, |draw| draw.who()) } else { ops::root() }
    }

    /// Decides whether to send an auth request: often until auth is enabled, and occasionally afterward.
    fn asks_auth(&mut self) -> bool {
        let often = !self.history.newest().auth.enabled;
        self.rng.one_in(if often { 4 } else { 25 })
    }

    fn ask_downgrade(&mut self, node: u64) -> Result<(), String> {
        use pb::downgrade_request::DowngradeAction;
        let request = self.draw(node, |draw| draw.downgrade());
        let who = if self.rng.one_in(4) { self.draw_who(node) } else { ops::root() };
        let what = match request.action() {
            DowngradeAction::Validate => What::Downgrade,
            DowngradeAction::Enable | DowngradeAction::Cancel => What::Write(Op::Downgrade(request.clone())),
        };
        self.call_as(node, who, what, Request::Downgrade(request))
    }

    /// Activates the CORRUPT alarm, or deactivates it if it is active.
    fn ask_corrupt(&mut self, node: u64) -> Result<(), String> {
        use pb::alarm_request::AlarmAction;
        let alarm = pb::AlarmType::Corrupt as i32;
        let raised = self.history.newest().alarms.iter().find(|(_, kind)| *kind == alarm).map(|(member, _)| *member);
        let action = if raised.is_some() { AlarmAction::Deactivate } else { AlarmAction::Activate };
        let op = Op::Alarm(pb::AlarmRequest { action: action as i32, member_id: raised.unwrap_or(node), alarm });
        self.call(node, What::Write(op.clone()), op.request())
    }

    fn ask_auth(&mut self, node: u64) -> Result<(), String> {
        let (op, who) = self.draw(node, |draw| draw.auth_op());
        self.call_as(node, who, What::Write(op.clone()), op.request())
    }

    fn ask_write(&mut self, node: u64) -> Result<(), String> {
        let mut op = self.draw(node, |draw| draw.op());
        if let Op::Grant { id, .. } = &mut op
            && self.rng.one_in(4)
        {
            // ID 0 makes the member choose the lease ID.
            *id = 0;
        }
        let now_us = self.queue.now_us();
        match &op {
            Op::Grant { id, .. } => self.clocks.grant_asked(*id, now_us),
            Op::Revoke { id } => self.clocks.revocation_asked(*id),
            _ => {}
        }
        let what = if op.is_read() { What::Read { linearizable: true } } else { What::Write(op.clone()) };
        let who = self.draw_who(node);
        self.call_as(node, who, what, op.request())
    }

    fn ask_read(&mut self, node: u64) -> Result<(), String> {
        let mut range = self.draw(node, |draw| draw.range_request());
        range.serializable = self.rng.one_in(4);
        let linearizable = !range.serializable;
        let who = self.draw_who(node);
        self.call_as(node, who, What::Read { linearizable }, Request::Range(range))
    }

    fn ask_lease(&mut self, node: u64) -> Result<(), String> {
        let id = self.draw(node, |draw| draw.lease_or_unknown());
        let who = self.draw_who(node);
        if self.rng.one_in(3) {
            let request = pb::LeaseTimeToLiveRequest { id, keys: self.rng.one_in(2) };
            return self.call_as(node, who, What::TimeToLive { id }, Request::LeaseTimeToLive(request));
        }
        let grant = self.history.newest().lease(id);
        let what = What::KeepAlive { id, grant };
        self.call_as(node, who, what, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }))
    }

    /// Sends a Status, LeaseLeases, HashKV, Hash or MemberList request.
    fn ask_around(&mut self, node: u64) -> Result<(), String> {
        let back = self.rng.below(20) as i64;
        let revision = if self.rng.one_in(2) { (self.history.newest().revision - back).max(0) } else { 0 };
        let linearizable = self.rng.one_in(2);
        let (what, request) = match self.rng.below(5) {
            0 => (What::Status, Request::Status(pb::StatusRequest {})),
            1 => (What::Leases, Request::LeaseLeases(pb::LeaseLeasesRequest {})),
            2 => (What::Read { linearizable: false }, Request::HashKv(pb::HashKvRequest { revision })),
            3 => (What::Read { linearizable: false }, Request::Hash(pb::HashRequest {})),
            _ => (What::Read { linearizable }, Request::MemberList(pb::MemberListRequest { linearizable })),
        };
        let who = self.draw_who(node);
        self.call_as(node, who, what, request)
    }

    fn ask_move(&mut self, node: u64) -> Result<(), String> {
        let targets: Vec<u64> = self.nodes.keys().copied().collect();
        let target_id = targets[self.rng.below(targets.len() as u64) as usize];
        if !self.plan.move_leader {
            return Ok(());
        }
        let who = self.draw_who(node);
        self.report.moves_asked += 1;
        self.call_as(node, who, What::MoveLeader, Request::MoveLeader(pb::MoveLeaderRequest { target_id }))
    }

    /// Sends a request to `node` as the root user.
    pub(super) fn call(&mut self, node: u64, what: What, request: Request) -> Result<(), String> {
        self.call_as(node, ops::root(), what, request)
    }

    fn call_as(&mut self, node: u64, who: Who, what: What, request: Request) -> Result<(), String> {
        let id = self.next_call;
        self.next_call += 1;
        if let What::Write(op) = &what {
            self.history.asked(op);
        }
        self.say(|| format!("{node:x}: request {id}: {request:?}, as {who:?}"));
        let asked = Asked {
            what,
            node,
            who: who.clone(),
            request: request.clone(),
            auth_revision: 0,
            attempt: 0,
            asked_us: self.queue.now_us(),
            from: self.visible(node)?.index(),
            agreed: self.history.last_index(),
            told: self.told,
        };
        self.calls.insert(id, asked);
        self.report.asked += 1;
        // As in the production request handler, an idle single member serves range requests without going through the core.
        let rests = self.nodes[&node].process.as_ref().is_some_and(|p| !p.busy && p.member.is_alone_and_current());
        if let Request::Range(range) = &request
            && rests
            && store::validate::check_range(range).is_ok()
        {
            self.report.reads_at_rest += u64::from(!range.serializable);
            return self.read(node, id, &who, &request);
        }
        self.hear(node, super::node::Input::Call(Ticket::Client(id), who, request));
        Ok(())
    }

    /// Checks a member's response to client request `id`.
    pub(super) fn answered(&mut self, node: u64, id: u64, mut result: Outcome) -> Result<(), String> {
        let Some(asked) = self.calls.remove(&id) else { return Err(format!("response to unknown request {id}")) };
        if let Ok(response) = &mut result {
            plain(response);
        }
        self.trace.mix_shown(&(id, &result));
        self.say(|| format!("{node:x}: response {id}: {result:?}"));
        let outcome = match (self.refused_at_door(node, &asked, &result), &asked.what) {
            (Ok(true), _) => Ok(()),
            (Ok(false), What::Write(op)) => self.check_write(node, &asked, op, &result),
            (Ok(false), what) => self.check_other(node, &asked, what, &result),
            (Err(e), _) => Err(e),
        };
        if let What::Write(Op::Revoke { id }) = asked.what
            && !result.as_ref().is_err_and(is_ambiguous)
        {
            self.clocks.revocation_answered(id);
        }
        outcome.map_err(|e| format!("{id} {asked:?} returned {result:?}: {e}"))
    }

    /// Returns whether the request was correctly rejected before being proposed. Fails if it should have been rejected but was admitted.
    fn refused_at_door(&mut self, node: u64, asked: &Asked, result: &Outcome) -> Result<bool, String> {
        // As in Go etcd, the space and duplicate-key checks run before the permission check.
        let full = (self.plan.quota > 0 || self.may_lack_room()) && *result == Err(api::Error::NoSpace);
        let twice = *result == Err(api::Error::DuplicateKey);
        if full || twice || result.as_ref().is_err_and(|e| is_refusal(e) || is_ambiguous(e)) {
            return Ok(false);
        }
        let states = asked.from..=self.visible(node)?.index();
        let window = Window { history: &self.history, states };
        let refused = window.at_door(&asked.who, &asked.request, result.as_ref().err())?;
        self.report.forbidden_at_door += u64::from(refused);
        match &asked.request {
            Request::Downgrade(r) if !refused && !r.version.is_empty() => self.check_downgrade(node, asked, r, result),
            _ => Ok(refused),
        }
    }

    /// Rechecks the client's permissions before relaying the leader's response to a forwarded request, as the production driver does.
    pub(super) fn still(&self, node: u64, id: u64, result: Outcome) -> Result<Outcome, String> {
        let (asked, visible) = (&self.calls[&id], self.visible(node)?);
        Ok(result.and_then(|response| {
            let checked = access::check_forwarded(&asked.who, &asked.request, &response, asked.auth_revision, &visible);
            checked.map(|()| response)
        }))
    }

    /// Checks that the caller of an admitted request was allowed to make it. For example, database snapshots and hashes require root.
    pub(super) fn check_let_in(&self, node: u64, asked: &Asked) -> Result<(), String> {
        let states = asked.from..=self.visible(node)?.index();
        Window { history: &self.history, states }.at_door(&asked.who, &asked.request, None).map(drop)
    }
}
