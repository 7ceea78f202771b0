//! Leader priority (`--leader-priority`): a leader transfers its leadership to a caught-up voter of
//! higher priority. The model is PD's leader priority.
//!
//! Elections ignore priorities, so a priority never costs the cluster its leader. Members learn
//! each other's priorities from their statuses, which Go etcd members do not have. Three rules keep
//! leadership from moving back and forth:
//!
//! * A member reports that it cannot lead while it shuts down, and for a while after its disk was
//!   stalled or full, or after it has stepped down.
//! * A leader that an operator has chosen with `move-leader` is *pinned*: it ignores priorities
//!   until the previous leader restarts or is removed.
//! * Transfers to a member that keeps losing its leadership back off exponentially.

use crate::context::{Context, context};
use crate::lifecycle::phase::Phase;
use crate::status::{Candidacy, MemberStatus};
use crate::text::{duration_text, hex};
use crate::{APPLY_GAP_MAX, Action, Member, PRIORITY_PAUSE_MS};
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId, Term};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Minimum length of a round, in which a caught-up peer responds and reaches the commit index that
/// the leader had at its start.
const ROUND_MS: u64 = 1000;
/// Number of consecutive rounds for which a peer must be caught up before it is made the leader.
const STABLE_ROUNDS: u32 = 3;
/// How long a member must lead for its earlier failures to be forgotten.
const PROVEN_MS: u64 = 600_000;
/// Number of failures after which a member still gets leadership back at once, so that a few
/// restarts during maintenance cause no delay.
const FREE_FAILURES: u32 = 3;
/// Delay after the first further failure. It doubles with each one.
const BACKOFF_MIN_MS: u64 = 60_000;
const BACKOFF_MAX_MS: u64 = 3_600_000;

/// The context of a `MsgTimeoutNow` that no operator has requested. Go etcd ignores the field, and
/// its own transfers count as an operator's.
const AUTOMATIC: Bytes = Bytes::from_static(b"automatic");

/// Decides when a leader transfers its leadership because of priorities.
#[derive(Debug, Default)]
pub struct LeaderPriority {
    peers: BTreeMap<MemberId, Peer>,
    /// The latest leader, and the time at which it was first seen.
    tenure: (MemberId, u64),
    /// See [`Candidacy::has_led`].
    has_led: bool,
    /// When this member was last elected.
    elected_ms: u64,
    pin: Option<Pin>,
    /// The target of this leader's transfer, while that is in progress.
    target: Option<MemberId>,
    round_end_ms: u64,
    /// The commit index at the start of the round.
    round_commit: LogIndex,
}

/// What this member knows about another voter.
#[derive(Debug, Default)]
struct Peer {
    /// The latest that the peer has reported, if any.
    candidacy: Option<Candidacy>,
    has_responded: bool,
    caught_up_rounds: u32,
    /// Number of failed transfers to the peer and of its short tenures.
    failures: u32,
    backoff_until_ms: u64,
}

/// An operator's choice of this member as the leader of `term`.
#[derive(Clone, Copy, Debug)]
struct Pin {
    term: Term,
    previous_leader: MemberId,
}

impl LeaderPriority {
    /// Records a raft message that is about to be stepped.
    pub fn on_message(&mut self, message: &Message) {
        match message.kind {
            MessageType::MsgHeartbeatResp => {
                if let Some(peer) = self.peers.get_mut(&message.from) {
                    peer.has_responded = true;
                }
            }
            MessageType::MsgTimeoutNow if message.context != AUTOMATIC => {
                // A delayed message from an earlier leader must not replace the pin.
                let term = Term(message.term.0.saturating_add(1));
                if self.pin.is_none_or(|pin| pin.term < term) {
                    self.pin = Some(Pin { term, previous_leader: message.from });
                }
            }
            _ => {}
        }
    }

    /// Returns whether this member leads because an operator has chosen it.
    pub fn is_pinned(&self, cx: Context) -> bool {
        if failpoint::mutant!("priorityOverridesOperator") {
            return false;
        }
        self.pin.is_some_and(|pin| Some(pin.term) == cx.leader_term)
    }

    /// Ranks `id` as the target of a transfer that has another cause, such as a shutdown. A higher
    /// rank is better. All peers have the same rank unless priorities differ.
    pub fn rank(&self, cx: Context, id: MemberId) -> Option<i64> {
        let mut candidacies = self.peers.values().filter_map(|peer| peer.candidacy);
        if candidacies.all(|candidacy| candidacy.priority == cx.config.tuning.leader_priority) {
            return None;
        }

        // A new leader has not finished a round yet.
        let peer = self.peers.get(&id)?;
        let has_current_term = cx.raft.progress().any(|(other, progress)| {
            other == id && cx.raft.term(progress.match_index) == cx.leader_term
        });
        let is_new_leader = cx.now_ms < self.elected_ms + 2 * round_ms(cx);
        if peer.caught_up_rounds == 0 && !(is_new_leader && has_current_term) {
            return None;
        }

        match peer.candidacy {
            Some(candidacy) => candidacy.can_lead.then_some(candidacy.priority),
            // A Go etcd member has the default priority.
            None => Some(0),
        }
    }

    /// Tracks the failures of leaders and, on the leader, the progress of the voters.
    pub fn tick(&mut self, cx: Context) {
        let voters = &cx.applied.conf_state().voters;
        self.peers.retain(|id, _| voters.contains(id));
        for id in voters.iter().filter(|id| **id != cx.member_id) {
            self.peers.entry(*id).or_default();
        }

        self.observe_leader(cx);

        if cx.is_leader() && cx.now_ms >= self.round_end_ms {
            self.end_round(cx);
        }
    }

    /// Records that this member has been elected. Progress counts only within one term.
    pub fn on_elected(&mut self, now_ms: u64) {
        self.elected_ms = now_ms;
        self.has_led = true;
        for peer in self.peers.values_mut() {
            peer.caught_up_rounds = 0;
        }
    }

    /// Counts failed transfers and short tenures. Followers count tenures too, because any of them
    /// may be the next leader.
    fn observe_leader(&mut self, cx: Context) {
        if cx.is_between_leaders() {
            return;
        }
        let leader = cx.raft.leader();

        if let Some(target) = self.target.take()
            && target != leader
        {
            self.record_failure(cx, target);
        }

        let (previous, since_ms) = self.tenure;
        let is_proven = cx.now_ms >= since_ms + PROVEN_MS;
        if is_proven && let Some(peer) = self.peers.get_mut(&previous) {
            peer.failures = 0;
            peer.backoff_until_ms = 0;
        }

        if leader != previous {
            self.tenure = (leader, cx.now_ms);
            if !is_proven && !self.outranks(cx, leader, previous) {
                self.record_failure(cx, previous);
            }
        }
    }

    /// Returns whether member `a` is known to have a higher priority than member `b`.
    fn outranks(&self, cx: Context, a: MemberId, b: MemberId) -> bool {
        let priority = |id| {
            if id == cx.member_id {
                return Some(cx.config.tuning.leader_priority);
            }
            Some(self.peers.get(&id)?.candidacy?.priority)
        };
        priority(a).zip(priority(b)).is_some_and(|(a, b)| a > b)
    }

    fn record_failure(&mut self, cx: Context, id: MemberId) {
        if !self.outranks(cx, id, cx.member_id) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&id) else { return };

        peer.caught_up_rounds = 0;
        peer.failures = peer.failures.saturating_add(1);
        let Some(doublings) = peer.failures.checked_sub(FREE_FAILURES + 1) else { return };
        if failpoint::mutant!("priorityWithoutBackoff") {
            return;
        }

        let backoff_ms = BACKOFF_MIN_MS.saturating_mul(2_u64.saturating_pow(doublings));
        let backoff_ms = backoff_ms.min(BACKOFF_MAX_MS);
        peer.backoff_until_ms = cx.now_ms + backoff_ms;

        tracing::warn!(
            remote_peer_id = hex(id),
            failures = peer.failures,
            backoff = duration_text(backoff_ms),
            "postponing leadership transfers to a preferred member that keeps losing leadership"
        );
    }

    fn end_round(&mut self, cx: Context) {
        for (id, progress) in cx.raft.progress() {
            let Some(peer) = self.peers.get_mut(&id) else { continue };

            if peer.has_responded && progress.match_index >= self.round_commit {
                peer.caught_up_rounds = peer.caught_up_rounds.saturating_add(1);
            } else {
                peer.caught_up_rounds = 0;
            }
            peer.has_responded = false;
        }

        self.round_commit = cx.raft.basic_status().hard_state.commit;
        self.round_end_ms = cx.now_ms + round_ms(cx);
    }

    /// Records the peers' candidacies, and ends a pin that has served its purpose.
    fn record_statuses(&mut self, cx: Context, statuses: &[&MemberStatus]) {
        for status in statuses {
            if let Some(peer) = self.peers.get_mut(&status.id()) {
                peer.candidacy = Some(status.candidacy);
            }
        }

        let Some(pin) = self.pin else { return };

        // A process that has never led is not the one that gave up its leadership.
        let has_restarted = statuses.iter().any(|status| {
            status.id() == pin.previous_leader
                && status.applied.term >= pin.term
                && !status.candidacy.has_led
        });
        if has_restarted || cx.applied.is_removed(pin.previous_leader) {
            self.pin = None;
        }
    }

    /// Chooses the member to which to transfer leadership now, if any. It uses only `statuses` that
    /// have just been fetched, because a transfer to a stopped member delays writes for an election
    /// timeout.
    fn choose_target(&mut self, cx: Context, statuses: &[&MemberStatus]) -> Option<MemberId> {
        let term = cx.leader_term?;
        if cx.is_between_leaders() || self.target.is_some() || self.is_pinned(cx) {
            return None;
        }

        let is_eligible = |status: &MemberStatus| {
            let Some(peer) = self.peers.get(&status.id()) else { return false };
            status.candidacy.priority > cx.config.tuning.leader_priority
                && status.candidacy.can_lead
                && status.applied.term == term
                && peer.caught_up_rounds >= STABLE_ROUNDS
                && cx.now_ms >= peer.backoff_until_ms
                && cx.is_connected(status.id(), cx.now_ms)
                && !cx.is_stalled(status.id())
        };
        let eligible = statuses.iter().filter(|status| is_eligible(status));
        let best = eligible.max_by_key(|status| status.candidacy.priority)?;

        self.target = Some(best.id());
        self.target
    }
}

fn round_ms(cx: Context) -> u64 {
    ROUND_MS.max(2 * cx.config.tick_ms)
}

impl<T> Member<T> {
    /// Returns what this member tells its peers about its fitness as a leader.
    pub(crate) fn candidacy(&self) -> Candidacy {
        let voters = &self.applied.conf_state().voters;
        let is_reachable = |id| id == self.member_id || self.active_since.contains_key(&id);
        let reachable = voters.iter().filter(|id| is_reachable(**id)).count();

        let can_lead = self.is_running()
            && self.versions.published
            && reachable > voters.len() / 2
            && self.apply_gap() <= APPLY_GAP_MAX
            && self.disk_monitor.is_healthy(self.now_ms)
            && !self.health.has_stepped_down(self.now_ms, PRIORITY_PAUSE_MS)
            && self.provenance().evidence.disputed.is_empty();

        Candidacy {
            priority: self.config.tuning.leader_priority,
            can_lead,
            has_led: self.priority.has_led,
        }
    }

    /// Transfers leadership if `statuses` show a suitable peer of higher priority.
    pub(crate) fn follow_priorities(&mut self, statuses: &[&MemberStatus]) {
        self.priority.record_statuses(context!(self), statuses);

        // `leader_term` lags behind a message of this batch that has deposed the member.
        let is_leader = self.raft.leader() == self.member_id;
        if !is_leader || !self.is_running() || self.membership.has_transfers() {
            return;
        }
        let Some(target) = self.priority.choose_target(context!(self), statuses) else { return };

        tracing::info!(
            local_member_id = hex(self.member_id),
            transferee_member_id = hex(target),
            "transferring leadership to a member of higher priority"
        );
        self.record_action(Action::TransferLeadership);
        self.raft.transfer_leader(target);
    }

    /// Marks a `MsgTimeoutNow` that no MoveLeader request has caused.
    pub(crate) fn mark_automatic_transfer(&self, message: &mut Message) {
        if message.kind == MessageType::MsgTimeoutNow
            && !self.membership.has_transfer_to(message.to)
        {
            message.context = AUTOMATIC;
        }
    }

    /// Returns whether the member has started and is not shutting down.
    fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Connecting { .. } | Phase::Running)
    }
}
