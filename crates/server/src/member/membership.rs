//! Membership changes (add, remove, update and promote) and leadership transfer requests.
//!
//! The checks here run before a change is proposed and protect the quorum (`--strict-reconfig-check`). Every member validates the change itself, deterministically, when it is applied.

use super::events::{duration_text, hex};
use super::{Member, Output, request_timeout_ms};
use crate::{Request, Response, Who};
use api::identity::member_id;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind};
use raft::Role;
use std::collections::BTreeMap;

/// How long a peer must have been connected to count as healthy (etcd `HealthInterval`).
const HEALTHY_MS: u64 = 5000;
/// Percentage of the leader's log that a learner must have before it can be promoted (etcd `readyPercentThreshold`).
pub(super) const READY_PERCENT: u64 = 90;
/// Timeout for membership changes. Go etcd has no server-side timeout for them, so a client would wait forever for a change that raft dropped.
const CHANGE_WAIT_MS: u64 = 60_000;

/// A client request that waits for its membership change to be applied.
#[derive(Debug)]
pub struct Changing<T> {
    ticket: T,
    what: Change,
    /// Kind of the conf change and ID of the member that it concerns.
    subject: (ConfChangeKind, u64),
    deadline_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Add(u64),
    Remove,
    Update,
    Promote,
}

/// Peer connectivity, and the pending membership and leadership transfer requests.
#[derive(Debug)]
pub struct Membership<T> {
    waiting: BTreeMap<u64, Changing<T>>,
    /// Time at which each connected peer became active, in milliseconds of the driver's clock.
    active_since: BTreeMap<u64, u64>,
    /// MoveLeader requests that wait for their target to become the leader.
    moving: Vec<Moving<T>>,
    /// Promotions that wait for the learner's outstanding acknowledgments.
    promoting: Vec<Promoting<T>>,
    /// Number of failed learner promotions by reason. The set of reasons is small.
    pub(super) unpromoted: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct Moving<T> {
    ticket: T,
    target: u64,
    deadline_ms: u64,
}

/// A MemberPromote request whose learner has started but was behind when the request arrived.
#[derive(Debug)]
struct Promoting<T> {
    ticket: T,
    who: Who,
    id: u64,
    deadline_ms: u64,
}

impl<T> Default for Membership<T> {
    fn default() -> Self {
        Membership {
            waiting: BTreeMap::new(),
            active_since: BTreeMap::new(),
            moving: Vec::new(),
            promoting: Vec::new(),
            unpromoted: BTreeMap::new(),
        }
    }
}

impl<T> Membership<T> {
    /// Returns whether a client waits for conf change `id`, and its deadline has passed.
    pub(super) fn is_overdue(&self, id: u64, now_ms: u64) -> bool {
        self.waiting.get(&id).is_some_and(|changing| changing.deadline_ms <= now_ms)
    }

    /// Returns the responder of the client that waits for conf change `id`.
    pub(super) fn ticket(&self, id: u64) -> Option<&T> {
        self.waiting.get(&id).map(|changing| &changing.ticket)
    }

    /// Counts a failed promotion. The metric label is Go etcd's internal error text, which differs from what clients see.
    fn count_unpromoted(&mut self, why: &api::Error) {
        let text = match why {
            api::Error::MemberNotFound => "membership: ID not found",
            api::Error::MemberNotLearner => "membership: can only promote a learner member",
            other => other.message(),
        };
        *self.unpromoted.entry(text.to_owned()).or_default() += 1;
    }

    pub fn drain(&mut self) -> Vec<T> {
        let changing = std::mem::take(&mut self.waiting).into_values().map(|changing| changing.ticket);
        let promoting = std::mem::take(&mut self.promoting).into_iter().map(|promoting| promoting.ticket);
        changing
            .chain(promoting)
            .chain(std::mem::take(&mut self.moving).into_iter().map(|moving| moving.ticket))
            .collect()
    }
}

/// Returns the size of a majority of `voters`.
fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

type Refused<T> = (T, api::Error);

impl<T> Member<T> {
    /// Sets the time at which each connected peer became active, in milliseconds of the driver's clock. Disconnected peers are omitted. The driver calls this on every tick.
    pub fn set_active(&mut self, since_ms: BTreeMap<u64, u64>) {
        self.membership.active_since = since_ms;
    }

    /// Admits a membership change request. Its URLs must already be validated and sorted.
    pub(super) fn change_membership(&mut self, ticket: T, who: &Who, request: Request) -> Result<(), Refused<T>> {
        let outcome = match &request {
            Request::MemberAdd(r) => self.plan_add(r),
            Request::MemberRemove(r) => self.plan_remove(r.id),
            Request::MemberUpdate(r) => self.plan_update(r),
            Request::MemberPromote(r) => {
                let deadline_ms = self.now_ms + self.config.tick_ms * self.config.election_ticks;
                return self.promote(Promoting { ticket, who: who.clone(), id: r.id, deadline_ms });
            }
            other => return Err((ticket, api::Error::Other(format!("internal error: not a membership change: {other:?}").into()))),
        };
        match outcome {
            Ok((what, change)) => self.propose_change(ticket, what, change),
            Err(e) => {
                self.log_rejected_change(&request, &e);
                Err((ticket, e))
            }
        }
    }

    /// Proposes a promotion, forwards it to the leader, or keeps it until its deadline.
    ///
    /// A learner reports that it is ready once it has applied the log, which can be before its acknowledgement reaches the
    /// leader. In a short log a single entry decides [`READY_PERCENT`], so a learner that has started gets an election
    /// timeout to catch up before the request is refused.
    fn promote(&mut self, promoting: Promoting<T>) -> Result<(), Refused<T>> {
        let id = promoting.id;
        if self.raft.basic_status().role != Role::Leader {
            let request = Request::MemberPromote(pb::MemberPromoteRequest { id });
            self.out.push(Output::Forward { ticket: promoting.ticket, who: promoting.who, request });
            return Ok(());
        }
        let has_started = self.raft.progress().any(|(peer, p)| peer == id && p.match_index > 0)
            || self.applied.members().iter().any(|m| m.id == id && !m.name.is_empty());
        match self.plan_promote(id) {
            Ok((what, change)) => self.propose_change(promoting.ticket, what, change),
            Err(api::Error::LearnerNotReady) if has_started && self.now_ms < promoting.deadline_ms => {
                self.membership.promoting.push(promoting);
                Ok(())
            }
            Err(why) => {
                self.log_rejected_change(&Request::MemberPromote(pb::MemberPromoteRequest { id }), &why);
                self.membership.count_unpromoted(&why);
                Err((promoting.ticket, why))
            }
        }
    }

    fn propose_change(&mut self, ticket: T, what: Change, mut change: ConfChange) -> Result<(), Refused<T>> {
        change.id = self.ids.draw();
        let deadline_ms = self.now_ms + CHANGE_WAIT_MS;
        self.membership
            .waiting
            .insert(change.id, Changing { ticket, what, subject: (change.kind, change.node_id), deadline_ms });
        self.submit_change(change);
        Ok(())
    }

    /// Returns whether the leader accepts conf changes. A new leader silently drops them until it has applied all entries from earlier terms, which is certain once an entry of its own term is applied.
    fn takes_changes(&self) -> bool {
        let status = self.raft.basic_status();
        !self.is_between_leaders() && self.raft.term(status.applied) == Some(status.hard_state.term)
    }

    /// Proposes a conf change if its client is still waiting. During a leader change, holds it for the new leader.
    pub(super) fn submit_change(&mut self, change: ConfChange) {
        if !self.membership.waiting.contains_key(&change.id) {
            return;
        }
        let is_taken = match self.takes_changes() {
            true => self.raft.propose_conf_change(&change).is_ok(),
            // Hold at most one change. The leader would accept only the first, and each passed the quorum checks without the others.
            false => self.hold_change(&change),
        };
        if !is_taken {
            self.refuse_change(change.id, api::Error::Other("raft proposal dropped".into()));
        }
    }

    /// Fails a membership request whose conf change was never appended to a raft log.
    pub(super) fn refuse_change(&mut self, id: u64, why: api::Error) {
        if let Some(changing) = self.membership.waiting.remove(&id) {
            self.reply(changing.ticket, Err(why));
        }
    }

    fn plan_add(&mut self, r: &pb::MemberAddRequest) -> Result<(Change, ConfChange), api::Error> {
        self.check_add(r.is_learner)?;
        let id = member_id(&r.peer_ur_ls, "", Some(self.wall_ms() / 1000));
        let kind = if r.is_learner { ConfChangeKind::AddLearnerNode } else { ConfChangeKind::AddNode };
        let context = store::Member { id, is_learner: r.is_learner, ..with_urls(&r.peer_ur_ls) };
        Ok((Change::Add(id), change(kind, id, context.json())))
    }

    fn plan_remove(&self, id: u64) -> Result<(Change, ConfChange), api::Error> {
        self.check_remove(id)?;
        // Never remove the last voter, even without `--strict-reconfig-check`, because the cluster could not continue.
        if self.voters().iter().map(|m| m.id).eq([id]) {
            return Err(api::Error::MemberNotEnoughStarted);
        }
        Ok((Change::Remove, change(ConfChangeKind::RemoveNode, id, String::new())))
    }

    fn plan_update(&self, r: &pb::MemberUpdateRequest) -> Result<(Change, ConfChange), api::Error> {
        let context = store::Member { id: r.id, ..with_urls(&r.peer_ur_ls) };
        Ok((Change::Update, change(ConfChangeKind::UpdateNode, r.id, context.json())))
    }

    fn plan_promote(&self, id: u64) -> Result<(Change, ConfChange), api::Error> {
        self.check_learner_ready(id)?;
        let voters = self.voters();
        let started = voters.iter().filter(|m| !m.name.is_empty()).count();
        // Count the learner as a started voter in the new configuration.
        if self.config.strict_reconfig_check && started + 1 < quorum(voters.len() + 1) {
            return Err(api::Error::MemberNotEnoughStarted);
        }
        Ok((Change::Promote, change(ConfChangeKind::AddNode, id, store::promotion_json(id))))
    }

    pub(super) fn voters(&self) -> Vec<pb::Member> {
        self.applied.members().into_iter().filter(|m| !m.is_learner).collect()
    }

    /// Counts the voters that have been connected for at least `HEALTHY_MS`, including this member.
    pub(super) fn healthy(&self, voters: &[pb::Member]) -> usize {
        self.connected(voters, self.now_ms.saturating_sub(HEALTHY_MS))
    }

    /// Counts the members that have been connected since `since_ms`, including this member.
    pub(super) fn connected(&self, members: &[pb::Member], since_ms: u64) -> usize {
        members.iter().filter(|m| m.id == self.member_id || self.is_connected(m.id, since_ms)).count()
    }

    /// Returns whether `peer` has been connected continuously since `since_ms`.
    pub(super) fn is_connected(&self, peer: u64, since_ms: u64) -> bool {
        self.membership.active_since.get(&peer).is_some_and(|active_ms| *active_ms <= since_ms)
    }

    fn check_add(&self, learner: bool) -> Result<(), api::Error> {
        if !self.config.strict_reconfig_check {
            return Ok(());
        }
        let voters = self.voters();
        let started = voters.iter().filter(|m| !m.name.is_empty()).count();
        // A cluster that was restored as one member may grow to two at once.
        let first = started == 1 && voters.len() == 1;
        if !learner && !first && started < quorum(voters.len() + 1) {
            return Err(api::Error::MemberNotEnoughStarted);
        }
        match voters.len() > 1 && self.healthy(&voters) < quorum(voters.len() + 1) {
            true => Err(api::Error::Unhealthy),
            false => Ok(()),
        }
    }

    fn check_remove(&self, id: u64) -> Result<(), api::Error> {
        let voters = self.voters();
        if !self.config.strict_reconfig_check || !voters.iter().any(|m| m.id == id) {
            return Ok(());
        }
        let rest: Vec<_> = voters.iter().filter(|m| m.id != id).collect();
        if rest.iter().filter(|m| !m.name.is_empty()).count() < quorum(rest.len()) {
            return Err(api::Error::MemberNotEnoughStarted);
        }
        // Removing a member that is down cannot break the active quorum.
        if id != self.member_id && !self.membership.active_since.contains_key(&id) {
            return Ok(());
        }
        match self.healthy(&voters).saturating_sub(1) < quorum(rest.len()) {
            true => Err(api::Error::Unhealthy),
            false => Ok(()),
        }
    }

    /// Checks that the learner has caught up enough to be promoted. Only the leader has this information.
    fn check_learner_ready(&self, id: u64) -> Result<(), api::Error> {
        let matched = |of: u64| self.raft.progress().find(|(id, _)| *id == of).map(|(_, p)| p.match_index);
        let Some(learner) = matched(id) else { return Err(api::Error::MemberNotFound) };
        let leader = matched(self.member_id).unwrap_or(0);
        match learner * 100 < leader * READY_PERCENT {
            true => Err(api::Error::LearnerNotReady),
            false => Ok(()),
        }
    }

    /// Responds to the client whose conf change was applied, or was rejected at apply time.
    pub(super) fn settle_conf_change(&mut self, id: u64, outcome: Result<(), api::Error>) {
        let Some(Changing { ticket, what, subject, .. }) = self.membership.waiting.remove(&id) else { return };
        if outcome.is_ok() {
            tracing::info!(
                local_member_id = hex(self.member_id),
                raft_conf_change = format!("ConfChange{:?}", subject.0),
                raft_conf_change_node_id = hex(subject.1),
                "applied a configuration change through raft"
            );
        }
        match &outcome {
            _ if !matches!(what, Change::Promote) || self.leads.is_none() => {}
            Ok(()) => self.tally.promoted += 1,
            Err(why) => self.membership.count_unpromoted(why),
        }
        let result = outcome.map(|()| self.changed(what));
        self.reply(ticket, result);
    }

    fn changed(&self, what: Change) -> Response {
        // As in Go etcd, membership responses have no revision in the header.
        let header = Some(pb::ResponseHeader { revision: 0, ..self.applied.header() });
        let members = self.store.members();
        match what {
            Change::Add(id) => {
                let member = members.iter().find(|m| m.id == id).cloned();
                Response::MemberAdd(pb::MemberAddResponse { header, member, members })
            }
            Change::Remove => Response::MemberRemove(pb::MemberRemoveResponse { header, members }),
            Change::Update => Response::MemberUpdate(pb::MemberUpdateResponse { header, members }),
            Change::Promote => Response::MemberPromote(pb::MemberPromoteResponse { header, members }),
        }
    }

    pub(super) fn tick_membership(&mut self) {
        for promoting in std::mem::take(&mut self.membership.promoting) {
            if let Err((ticket, why)) = self.promote(promoting) {
                self.reply(ticket, Err(why));
            }
        }
        let now_ms = self.now_ms;
        let late: Vec<_> = self.membership.waiting.extract_if(.., |_, waiting| waiting.deadline_ms <= now_ms).collect();
        for (_, changing) in late {
            if matches!(changing.what, Change::Promote) {
                self.membership.count_unpromoted(&api::Error::Timeout);
            }
            self.reply(changing.ticket, Err(api::Error::Timeout));
        }
    }

    /// Starts a leadership transfer to the voter `target`. The response is sent once it is the leader.
    pub(super) fn move_leader(&mut self, ticket: T, target: u64) -> Result<(), Refused<T>> {
        if self.raft.leader() != self.member_id {
            return Err((ticket, api::Error::NotLeader));
        }
        if !self.voters().iter().any(|m| m.id == target) {
            return Err((ticket, api::Error::BadLeaderTransferee));
        }
        tracing::info!(
            local_member_id = hex(self.member_id),
            current_leader_member_id = hex(self.member_id),
            transferee_member_id = hex(target),
            "leadership transfer starting"
        );
        if target != self.member_id {
            self.raft.transfer_leader(target);
        }
        let deadline_ms = self.now_ms + request_timeout_ms(&self.config);
        self.membership.moving.push(Moving { ticket, target, deadline_ms });
        self.settle_moves();
        Ok(())
    }

    /// Responds to the MoveLeader requests that have succeeded or timed out.
    pub(super) fn settle_moves(&mut self) {
        let (leader, now_ms) = (self.raft.leader(), self.now_ms);
        let over = |moving: &mut Moving<T>| moving.target == leader || moving.deadline_ms <= now_ms;
        let settled: Vec<_> = self.membership.moving.extract_if(.., over).collect();
        for Moving { ticket, target, deadline_ms } in settled {
            let result = match target == leader {
                true => Ok(Response::MoveLeader(pb::MoveLeaderResponse::default())),
                false => Err(api::Error::Other("etcdserver: request timed out, leader transfer took too long".into())),
            };
            let local_member_id = hex(self.member_id);
            match &result {
                Ok(_) => tracing::info!(
                    local_member_id,
                    old_leader_member_id = local_member_id,
                    new_leader_member_id = hex(target),
                    took = duration_text(now_ms + request_timeout_ms(&self.config) - deadline_ms),
                    "leadership transfer finished"
                ),
                Err(error) => tracing::warn!(local_member_id, %error, "leadership transfer failed"),
            }
            self.reply(ticket, result);
        }
    }
}

fn change(kind: ConfChangeKind, node_id: u64, context: String) -> ConfChange {
    ConfChange { id: 0, kind, node_id, context: context.into() }
}

fn with_urls(peer_urls: &[String]) -> store::Member {
    store::Member { peer_urls: Some(peer_urls.to_vec()), ..store::Member::default() }
}
