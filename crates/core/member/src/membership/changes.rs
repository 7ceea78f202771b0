//! Membership changes (add, remove, update and promote) and leadership transfer requests.
//!
//! A change is proposed if it passes the quorum checks of `checks.rs`. Every member validates the
//! change itself, deterministically, when it is applied.

use super::checks;
use crate::config::request_timeout_ms;
use crate::context::{Context, context};
use crate::requests::proposals::Held;
use crate::status::PeerStatus;
use crate::telemetry::events;
use crate::text::{TRANSFER_TIMED_OUT, hex};
use crate::{Member, Principal, Request, Response, Stall};
use api::identity::member_id;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind};
use api::{LogIndex, MemberId};
use raft::Role;
use std::collections::BTreeMap;

/// Timeout for membership changes. Go etcd has no server-side timeout for them, so a client would
/// wait forever for a change that raft dropped.
const CHANGE_TIMEOUT_MS: u64 = 60_000;

/// A client request that waits for its membership change to be applied.
#[derive(Debug)]
pub struct PendingChange<T> {
    responder: T,
    kind: ChangeKind,
    /// Kind of the conf change and ID of the member that it concerns.
    subject: (ConfChangeKind, MemberId),
    deadline_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum ChangeKind {
    Add(MemberId),
    Remove,
    Update,
    Promote,
}

/// The pending membership and leadership transfer requests.
#[derive(Debug)]
pub struct Membership<T> {
    waiting: BTreeMap<u64, PendingChange<T>>,
    /// MoveLeader requests that wait for their target to become the leader.
    transfers: Vec<PendingTransfer<T>>,
    /// MemberPromote requests whose learner was still behind the leader's log. They are retried on
    /// each tick until their deadline.
    promotions: Vec<PendingPromotion<T>>,
    /// Number of failed learner promotions by reason. The set of reasons is small.
    pub(crate) promote_failures: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct PendingTransfer<T> {
    responder: T,
    target: MemberId,
    deadline_ms: u64,
}

/// A MemberPromote request whose learner has started but was behind when the request arrived.
#[derive(Debug)]
struct PendingPromotion<T> {
    responder: T,
    principal: Principal,
    id: MemberId,
    deadline_ms: u64,
}

impl<T> Default for Membership<T> {
    fn default() -> Self {
        Membership {
            waiting: BTreeMap::new(),
            transfers: Vec::new(),
            promotions: Vec::new(),
            promote_failures: BTreeMap::new(),
        }
    }
}

impl<T> Membership<T> {
    /// Returns whether a client waits for conf change `id`, and its deadline has passed.
    pub(crate) fn is_overdue(&self, id: u64, now_ms: u64) -> bool {
        self.waiting.get(&id).is_some_and(|pending| pending.deadline_ms <= now_ms)
    }

    /// Returns the responder of the client that waits for conf change `id`.
    pub(crate) fn responder(&self, id: u64) -> Option<&T> {
        self.waiting.get(&id).map(|pending| &pending.responder)
    }

    /// Returns whether a MoveLeader request is pending.
    pub(crate) fn has_transfers(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// Returns whether a MoveLeader request for `target` is pending.
    pub(crate) fn has_transfer_to(&self, target: MemberId) -> bool {
        self.transfers.iter().any(|transfer| transfer.target == target)
    }

    /// Counts a failed promotion. The metric label is Go etcd's internal error text, which differs
    /// from what clients see.
    fn count_promote_failure(&mut self, error: &api::Error) {
        let text = match error {
            api::Error::MemberNotFound => "membership: ID not found",
            api::Error::MemberNotLearner => "membership: can only promote a learner member",
            other => other.message(),
        };
        *self.promote_failures.entry(text.to_owned()).or_default() += 1;
    }

    pub fn drain(&mut self) -> Vec<T> {
        let waiting = std::mem::take(&mut self.waiting);
        let promotions = std::mem::take(&mut self.promotions);
        let transfers = std::mem::take(&mut self.transfers);

        waiting
            .into_values()
            .map(|pending| pending.responder)
            .chain(promotions.into_iter().map(|promotion| promotion.responder))
            .chain(transfers.into_iter().map(|transfer| transfer.responder))
            .collect()
    }
}

type Rejected<T> = (T, api::Error);

impl<T> Member<T> {
    /// Admits a membership change request. Its URLs must already be validated and sorted.
    pub(crate) fn change_membership(
        &mut self,
        responder: T,
        principal: &Principal,
        request: Request,
    ) -> Result<(), Rejected<T>> {
        let outcome = match &request {
            Request::MemberAdd(r) if r.is_learner && self.would_split_on_learner() => {
                Err(api::Error::TooManyLearners)
            }
            Request::MemberAdd(r) => plan_add(context!(self), r, self.wall_ms()),
            Request::MemberRemove(r) => plan_remove(context!(self), MemberId(r.id)),
            Request::MemberUpdate(r) => plan_update(r),
            Request::MemberPromote(r) => {
                let deadline_ms = self.now_ms + self.config.election_timeout_ms();
                return self.promote(PendingPromotion {
                    responder,
                    principal: principal.clone(),
                    id: MemberId(r.id),
                    deadline_ms,
                });
            }
            other => {
                let text = format!("internal error: not a membership change: {other:?}");
                return Err((responder, api::Error::Other(text.into())));
            }
        };

        match outcome {
            Ok((kind, change)) => self.propose_change(responder, kind, change),
            Err(e) => {
                checks::log_rejected_change(context!(self), &request, &e);
                Err((responder, e))
            }
        }
    }

    /// Returns whether only some members would accept another learner. Each checks its own
    /// `--max-learners` when it applies the change, so their member lists would then differ.
    fn would_split_on_learner(&self) -> bool {
        let conf = self.applied.conf_state();
        let accepts = |max_learners: usize| conf.learners.len() < max_learners;
        let own_verdict = accepts(self.files.store.max_learners);

        conf.voters.iter().chain(&conf.learners).any(|id| match self.comparison.response(*id) {
            Some(PeerStatus::Running(peer)) => {
                peer.max_learners.is_some_and(|max| accepts(max) != own_verdict)
            }
            _ => false,
        })
    }

    /// Proposes a learner's promotion, forwards the request to the leader, or queues it for a retry
    /// if the learner is behind.
    ///
    /// A learner reports that it is ready once it has applied the log, which can be before its
    /// acknowledgment reaches the leader. In a short log, one unacknowledged entry can put it below
    /// `READY_PERCENT` (see `checks.rs`). A learner that has started therefore gets an election
    /// timeout to catch up before the request is refused.
    fn promote(&mut self, promotion: PendingPromotion<T>) -> Result<(), Rejected<T>> {
        let id = promotion.id;
        if self.raft.basic_status().role != Role::Leader {
            // The leader authorizes a forwarded promotion by its token, so it would refuse the user
            // of a client certificate until the request has timed out.
            let principal = &promotion.principal;
            let has_only_certificate =
                principal.user_name().is_some() && principal.token().is_none();
            if has_only_certificate && self.applied.auth().is_enabled() {
                return Err((promotion.responder, api::Error::NotLeader));
            }

            let request = Request::MemberPromote(pb::MemberPromoteRequest { id: id.0 });
            self.forward(promotion.responder, promotion.principal, request);
            return Ok(());
        }

        let has_acknowledged = self
            .raft
            .progress()
            .any(|(peer, progress)| peer == id && progress.match_index > LogIndex(0));
        let has_started = has_acknowledged
            || self.applied.members().iter().any(|m| MemberId(m.id) == id && !m.name.is_empty());

        match plan_promote(context!(self), id) {
            Ok((kind, change)) => self.propose_change(promotion.responder, kind, change),
            Err(api::Error::LearnerNotReady)
                if has_started && self.now_ms < promotion.deadline_ms =>
            {
                self.membership.promotions.push(promotion);
                Ok(())
            }
            Err(error) => {
                let request = Request::MemberPromote(pb::MemberPromoteRequest { id: id.0 });
                checks::log_rejected_change(context!(self), &request, &error);
                self.membership.count_promote_failure(&error);
                Err((promotion.responder, error))
            }
        }
    }

    fn propose_change(
        &mut self,
        responder: T,
        kind: ChangeKind,
        mut change: ConfChange,
    ) -> Result<(), Rejected<T>> {
        change.id = self.ids.next_id();
        let pending = PendingChange {
            responder,
            kind,
            subject: (change.kind, change.node_id),
            deadline_ms: self.now_ms + CHANGE_TIMEOUT_MS,
        };
        self.membership.waiting.insert(change.id, pending);

        self.submit_change(change);
        Ok(())
    }

    /// Proposes a conf change if its client is still waiting. During a leader change, holds it for
    /// the new leader.
    pub(crate) fn submit_change(&mut self, change: ConfChange) {
        if !self.membership.waiting.contains_key(&change.id) {
            return;
        }

        let accepted = match context!(self).accepts_conf_changes() {
            true => self.raft.propose_conf_change(&change).is_ok(),
            // Queue the conf change for the next leader. `hold` refuses a second one, because raft
            // accepts only one at a time, and the quorum checks did not consider their combined
            // effect.
            false => self.proposals.hold(Held::Change(Box::new(change.clone()))),
        };
        if !accepted {
            self.reject_change(change.id, api::Error::Other("raft proposal dropped".into()));
        }
    }

    /// Fails a membership request whose conf change was never appended to a raft log.
    pub(crate) fn reject_change(&mut self, id: u64, error: api::Error) {
        if let Some(pending) = self.membership.waiting.remove(&id) {
            self.reply(pending.responder, Err(error));
        }
    }

    /// Responds to the client whose conf change was applied, or was rejected at apply time.
    pub(crate) fn complete_conf_change(&mut self, id: u64, outcome: Result<(), api::Error>) {
        let Some(PendingChange { responder, kind, subject, .. }) =
            self.membership.waiting.remove(&id)
        else {
            return;
        };

        if outcome.is_ok() {
            let (change_kind, node_id) = subject;
            tracing::info!(
                local_member_id = hex(self.member_id),
                raft_conf_change = format!("ConfChange{change_kind:?}"),
                raft_conf_change_node_id = hex(node_id),
                "applied a configuration change through raft"
            );
        }

        if matches!(kind, ChangeKind::Promote) && self.leader_term.is_some() {
            match &outcome {
                Ok(()) => self.counters.promoted += 1,
                Err(error) => self.membership.count_promote_failure(error),
            }
        }

        let result = outcome.map(|()| self.change_response(kind));
        self.reply(responder, result);
    }

    fn change_response(&self, kind: ChangeKind) -> Response {
        // As in Go etcd, membership responses have no revision in the header.
        let header = Some(pb::ResponseHeader { revision: 0, ..self.applied.header() });
        let members = self.applied.members();

        match kind {
            ChangeKind::Add(id) => {
                let member = members.iter().find(|m| MemberId(m.id) == id).cloned();
                Response::MemberAdd(pb::MemberAddResponse { header, member, members })
            }
            ChangeKind::Remove => {
                Response::MemberRemove(pb::MemberRemoveResponse { header, members })
            }
            ChangeKind::Update => {
                Response::MemberUpdate(pb::MemberUpdateResponse { header, members })
            }
            ChangeKind::Promote => {
                Response::MemberPromote(pb::MemberPromoteResponse { header, members })
            }
        }
    }

    pub(crate) fn tick_membership(&mut self) {
        // `promote` queues a promotion again if its learner is still behind and has time left.
        for promotion in std::mem::take(&mut self.membership.promotions) {
            if let Err((responder, error)) = self.promote(promotion) {
                self.reply(responder, Err(error));
            }
        }

        let now_ms = self.now_ms;
        let waiting = &mut self.membership.waiting;
        let expired: Vec<_> =
            waiting.extract_if(.., |_, pending| pending.deadline_ms <= now_ms).collect();
        for (_, pending) in expired {
            if matches!(pending.kind, ChangeKind::Promote) {
                self.membership.count_promote_failure(&api::Error::Timeout);
            }
            self.reply(pending.responder, Err(api::Error::Timeout));
        }
    }

    /// Starts a leadership transfer to the voter `target`. The response is sent once it is the
    /// leader.
    pub(crate) fn move_leader(
        &mut self,
        responder: T,
        target: MemberId,
    ) -> Result<(), Rejected<T>> {
        if self.raft.leader() != self.member_id {
            return Err((responder, api::Error::NotLeader));
        }
        if !context!(self).voters().iter().any(|m| MemberId(m.id) == target) {
            return Err((responder, api::Error::BadLeaderTransferee));
        }
        // A transfer that cannot finish stops all writes for an election timeout. A target whose
        // proposals are lost can lead, and a silent one may have just returned.
        let is_storage_stalled =
            matches!(self.stalls.get(&target), Some(Stall::Wal | Stall::Backend | Stall::Apply));
        if is_storage_stalled && target != self.member_id {
            return Err((responder, api::Error::Unhealthy));
        }

        events::log_transfer_started(context!(self), target);
        if target != self.member_id {
            self.raft.transfer_leader(target);
        }

        let deadline_ms = self.now_ms + request_timeout_ms(&self.config);
        self.membership.transfers.push(PendingTransfer { responder, target, deadline_ms });
        self.complete_transfers();
        Ok(())
    }

    /// Responds to the MoveLeader requests that have succeeded or timed out.
    pub(crate) fn complete_transfers(&mut self) {
        let leader = self.raft.leader();
        let now_ms = self.now_ms;
        let is_done = |transfer: &mut PendingTransfer<T>| {
            transfer.target == leader || transfer.deadline_ms <= now_ms
        };
        let done: Vec<_> = self.membership.transfers.extract_if(.., is_done).collect();

        for PendingTransfer { responder, target, deadline_ms } in done {
            let started_ms = deadline_ms - request_timeout_ms(&self.config);
            events::log_transfer_ended(context!(self), target, started_ms);

            let result = match target == leader {
                true => Ok(Response::MoveLeader(pb::MoveLeaderResponse::default())),
                false => Err(api::Error::Other(TRANSFER_TIMED_OUT.into())),
            };
            self.reply(responder, result);
        }
    }
}

/// Returns the conf change that adds a member. Its ID derives from the URLs and from `wall_ms`.
fn plan_add(
    cx: Context,
    r: &pb::MemberAddRequest,
    wall_ms: u64,
) -> Result<(ChangeKind, ConfChange), api::Error> {
    checks::check_add(cx, r.is_learner)?;

    let id = member_id(&r.peer_ur_ls, "", Some(wall_ms / 1000));
    let kind = if r.is_learner { ConfChangeKind::AddLearnerNode } else { ConfChangeKind::AddNode };
    let context = store::Member { id, is_learner: r.is_learner, ..with_urls(&r.peer_ur_ls) };
    Ok((ChangeKind::Add(id), conf_change(kind, id, context.json())))
}

fn plan_remove(cx: Context, id: MemberId) -> Result<(ChangeKind, ConfChange), api::Error> {
    checks::check_remove(cx, id)?;

    // Never remove the last voter, even without `--strict-reconfig-check`, because the cluster
    // could not continue.
    let is_last_voter = cx.voters().iter().map(|m| MemberId(m.id)).eq([id]);
    if is_last_voter {
        return Err(api::Error::MemberNotEnoughStarted);
    }

    Ok((ChangeKind::Remove, conf_change(ConfChangeKind::RemoveNode, id, String::new())))
}

fn plan_update(r: &pb::MemberUpdateRequest) -> Result<(ChangeKind, ConfChange), api::Error> {
    let id = MemberId(r.id);
    let context = store::Member { id, ..with_urls(&r.peer_ur_ls) };
    Ok((ChangeKind::Update, conf_change(ConfChangeKind::UpdateNode, id, context.json())))
}

fn plan_promote(cx: Context, id: MemberId) -> Result<(ChangeKind, ConfChange), api::Error> {
    checks::check_promote(cx, id)?;
    Ok((ChangeKind::Promote, conf_change(ConfChangeKind::AddNode, id, store::promotion_json(id))))
}

/// Returns a conf change without a request ID.
pub(crate) fn conf_change(kind: ConfChangeKind, node_id: MemberId, context: String) -> ConfChange {
    ConfChange { id: 0, kind, node_id, context: context.into() }
}

fn with_urls(peer_urls: &[String]) -> store::Member {
    store::Member { peer_urls: Some(peer_urls.to_vec()), ..store::Member::default() }
}
