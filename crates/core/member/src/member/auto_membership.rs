//! Membership changes that a running member proposes without an operator.
//!
//! * With `--autopilot`, the leader promotes learners that keep up, and optionally removes members
//!   that do not respond.
//! * A learner that joined by itself (see [`crate::join`]) proposes its own promotion, because the
//!   leader may run Go etcd or have no autopilot.
//!
//! The leader evaluates its peers once per *round*, which lasts an election timeout. It counts
//! ticks instead of reading the clock, so that its own pause does not make its peers look dead.

use super::events::{duration_text, hex};
use super::{Action, Autopilot, Member, Output, conf_change, request_timeout_ms};
use crate::join::has_started;
use api::raft::{ConfChange, ConfChangeKind};
use api::{LogIndex, MemberId, Term};
use std::collections::BTreeMap;

/// How long a learner must keep up with the leader before autopilot promotes it. A learner that
/// crashes soon after each start must not become part of the quorum.
const STABLE_MS: u64 = 10_000;

/// The state of the automatic membership changes.
#[derive(Debug, Default)]
pub struct AutoMembership {
    monitor: PeerMonitor,
    own_promotion: Option<OwnPromotion>,
    /// The latest automatic conf change, until it is applied.
    proposed: Option<Proposed>,
}

#[derive(Debug)]
struct Proposed {
    change: ConfChange,
    action: Action,
    reason: String,
}

/// What a leader has observed of its peers in its current term.
#[derive(Debug, Default)]
struct PeerMonitor {
    term: Option<Term>,
    ticks: u64,
    /// The commit index at the start of the round. A peer that reaches it by the end is caught up.
    commit: LogIndex,
    peers: BTreeMap<MemberId, PeerHealth>,
}

#[derive(Debug, Default)]
struct PeerHealth {
    /// Whether the peer has sent a message in this round.
    responded: bool,
    silent_ms: u64,
    caught_up_ms: u64,
}

/// A learner's progress toward its own promotion. It measures its lag with a *probe*: it publishes
/// its attributes again, and times how long that entry takes to be applied locally.
#[derive(Debug, Default)]
struct OwnPromotion {
    probe_sent_ms: Option<u64>,
    next_probe_ms: u64,
}

impl AutoMembership {
    /// Records that a raft message arrived from `peer`.
    pub(super) fn on_message(&mut self, peer: MemberId) {
        if let Some(health) = self.monitor.peers.get_mut(&peer) {
            health.responded = true;
        }
    }

    /// Returns whether [`Output::Serving`] must wait until this member is a voter.
    pub(super) fn awaits_promotion(&self) -> bool {
        self.own_promotion.is_some()
    }
}

impl<T> Member<T> {
    /// Makes a learner propose its own promotion once it has caught up, and report that it is
    /// serving only after that. Call it before the first step. It does nothing on a voter.
    pub fn promote_when_caught_up(&mut self) {
        if !self.applied.conf_state().voters.contains(&self.member_id) {
            self.membership.auto.own_promotion = Some(OwnPromotion::default());
        }
    }

    pub(super) fn tick_auto_membership(&mut self) {
        self.tick_own_promotion();
        let Some(autopilot) = self.config.tuning.autopilot else { return };
        let monitor = &mut self.membership.auto.monitor;
        if monitor.term != self.leader_term {
            *monitor = PeerMonitor { term: self.leader_term, ..PeerMonitor::default() };
        }
        monitor.ticks += 1;
        if self.leader_term.is_none() || !monitor.ticks.is_multiple_of(self.config.election_ticks) {
            return;
        }
        self.end_round();
        // Raft drops a conf change while an earlier one is unapplied, so an accepted one was
        // decided on the latest configuration.
        if self.accepts_conf_changes()
            && let Some(proposed) = self.find_dead(autopilot).or_else(|| self.find_stable_learner())
        {
            self.propose_automatic(proposed);
        }
    }

    fn round_ms(&self) -> u64 {
        self.config.tick_ms * self.config.election_ticks
    }

    fn end_round(&mut self) {
        let round_ms = self.round_ms();
        let monitor = &mut self.membership.auto.monitor;
        let before = std::mem::take(&mut monitor.peers);
        for (id, progress) in self.raft.progress().filter(|(id, _)| *id != self.member_id) {
            let mut health = PeerHealth::default();
            match before.get(&id) {
                Some(old) if !old.responded => health.silent_ms = old.silent_ms + round_ms,
                Some(old) if progress.match_index >= monitor.commit => {
                    health.caught_up_ms = old.caught_up_ms + round_ms;
                }
                _ => {}
            }
            monitor.peers.insert(id, health);
        }
        monitor.commit = self.raft.basic_status().hard_state.commit;
    }

    fn find_stable_learner(&self) -> Option<Proposed> {
        let stable_ms = if failpoint::mutant!("unstableLearnerPromoted") { 0 } else { STABLE_MS };
        let peers = &self.membership.auto.monitor.peers;
        let learners = self.applied.members().into_iter().filter(|m| m.is_learner);
        let mut ids = learners.filter(has_started).map(|m| MemberId(m.id));
        let id = ids.find(|id| peers.get(id).is_some_and(|peer| peer.caught_up_ms >= stable_ms))?;
        Some(promotion(id, format!("it has been caught up for {}", duration_text(stable_ms))))
    }

    fn find_dead(&self, autopilot: Autopilot) -> Option<Proposed> {
        let limit_ms = autopilot.remove_dead_after_ms?;
        let (peers, voters) =
            (&self.membership.auto.monitor.peers, &self.applied.conf_state().voters);
        let healthy = peers.iter().filter(|(id, p)| voters.contains(id) && p.caught_up_ms > 0);
        // If the healthy voters are no majority, this leader may be the member that is cut off.
        if healthy.count() < voters.len() / 2 {
            return None;
        }
        let may_shrink =
            voters.len() > autopilot.min_voters || failpoint::mutant!("minVotersIgnored");
        let (id, peer) = peers
            .iter()
            .filter(|(id, peer)| peer.silent_ms >= limit_ms && (may_shrink || !voters.contains(id)))
            .max_by_key(|(_, peer)| peer.silent_ms)?;
        Some(Proposed {
            change: conf_change(ConfChangeKind::RemoveNode, *id, String::new()),
            action: Action::RemoveDead,
            reason: format!("it has not responded for {}", duration_text(peer.silent_ms)),
        })
    }

    fn tick_own_promotion(&mut self) {
        let Some(own) = &mut self.membership.auto.own_promotion else { return };
        if failpoint::mutant!("joinerPromotedAtOnce") && !self.versions.published {
            return self.propose_automatic(promotion(self.member_id, String::new()));
        }
        if !self.versions.published {
            return;
        }
        if self.applied.conf_state().voters.contains(&self.member_id) {
            self.membership.auto.own_promotion = None;
            self.out.push(Output::Serving);
        } else if self.now_ms >= own.next_probe_ms {
            // Let a probe time out before sending the next, so that they cannot be confused.
            own.next_probe_ms = self.now_ms + request_timeout_ms(&self.config);
            own.probe_sent_ms = Some(self.now_ms);
            self.publish_attributes();
        }
    }

    /// Proposes this learner's promotion if it applied its probe within an election timeout.
    pub(super) fn on_probe_applied(&mut self) {
        let round_ms = self.round_ms();
        let Some(own) = &mut self.membership.auto.own_promotion else { return };
        let Some(sent_ms) = own.probe_sent_ms.take() else { return };
        own.next_probe_ms = self.now_ms + round_ms;
        let lag_ms = self.now_ms - sent_ms;
        if lag_ms > round_ms {
            let lag = duration_text(lag_ms);
            tracing::info!(lag, "postponing promotion until the lag is below the election timeout");
        } else if self.is_learner() {
            self.propose_automatic(promotion(self.member_id, "it joined and caught up".into()));
        }
    }

    fn propose_automatic(&mut self, proposed: Proposed) {
        // A dropped change is proposed again in a later round, if its reason still holds.
        if self.raft.propose_conf_change(&proposed.change).is_ok() {
            self.membership.auto.proposed = Some(proposed);
        }
    }

    /// Logs and counts `applied` if this member proposed it automatically. Changes that clients
    /// requested never match, because they have a request ID.
    pub(super) fn complete_automatic(&mut self, applied: &ConfChange) {
        let proposed = self.membership.auto.proposed.take_if(|p| p.change == *applied);
        let Some(Proposed { change, action, reason }) = proposed else { return };
        let member_id = hex(change.node_id);
        match action {
            Action::RemoveDead => tracing::warn!(member_id, reason, "automatically removed member"),
            _ => tracing::info!(member_id, reason, "automatically promoted learner"),
        }
        self.record_action(action);
    }
}

fn promotion(id: MemberId, reason: String) -> Proposed {
    let change = conf_change(ConfChangeKind::AddNode, id, store::promotion_json(id));
    Proposed { change, action: Action::Promote, reason }
}
