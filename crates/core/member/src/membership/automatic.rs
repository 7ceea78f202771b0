//! Membership changes that a running member proposes without an operator.
//!
//! * With `--autopilot`, the leader promotes learners that keep up, removes members whose machine
//!   reports that it has lost its data, and optionally removes members that do not respond.
//! * A learner that joined by itself (see [`crate::join`]) proposes its own promotion, because the
//!   leader may run Go etcd or have no autopilot.
//!
//! Only the leader removes members, because only it knows which ones are alive. Promotions and
//! removals pass the same checks as an operator's.
//!
//! The leader evaluates its peers once per *round*, which lasts an election timeout. It counts
//! ticks instead of reading the clock, so that its own pause does not make its peers look dead.

use super::changes::conf_change;
use super::{checks, replica};
use crate::config::request_timeout_ms;
use crate::context::{Context, context};
use crate::integrity::comparison::Comparison;
use crate::join::has_started;
use crate::status::PeerStatus;
use crate::text::{duration_text, hex};
use crate::{Action, Autopilot, Member, Output, Provenance};
use api::raft::{ConfChange, ConfChangeKind, EntryKind, Message, MessageType};
use api::{LogIndex, MemberId, Term};
use std::collections::{BTreeMap, BTreeSet};
use store::ChangeContext;

/// How long a learner must keep up with the leader before autopilot promotes it. A learner that
/// crashes soon after each start must not become part of the quorum.
const STABLE_MS: u64 = 10_000;
/// Number of rounds in which a member must not have sent any message before the leader believes an
/// empty machine at its peer URL. Both can be at one URL while a name resolves to two addresses.
const WIPED_SILENT_ROUNDS: u64 = 2;

/// The state of the automatic membership changes.
#[derive(Debug, Default)]
pub struct AutoMembership {
    monitor: PeerMonitor,
    /// The learners whose latest acknowledgment was marked as a replica's.
    replicas: BTreeSet<MemberId>,
    own_promotion: Option<OwnPromotion>,
    /// The latest automatic conf change, until it is applied.
    proposed: Option<Proposed>,
    /// The peer URLs of the wiped members that a leader has removed, and of those that a recovery
    /// has left out, until they have rejoined.
    vacated_urls: BTreeSet<String>,
}

/// An automatic conf change, with the reason to log once it is applied.
#[derive(Debug)]
pub(super) struct Proposed {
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
    /// Time since the peer's last raft message.
    silent_ms: u64,
    /// The part of `silent_ms` since a process with the peer's data was last found at its peer URL.
    absent_ms: u64,
    caught_up_ms: u64,
}

/// A learner's progress toward its own promotion. It measures its lag with a *probe*: it publishes
/// its attributes again, and times how long that entry takes to be applied locally.
#[derive(Debug, Default)]
struct OwnPromotion {
    probe_sent_ms: Option<u64>,
    next_probe_ms: u64,
}

/// What a learner must do next for its own promotion.
enum PromotionStep {
    /// Publish its attributes again.
    Probe,
    /// Propose without a probe. Only a mutant does that; see `on_probe_applied`.
    Propose(Proposed),
    /// Report that it is serving, because it has become a voter.
    Serve,
}

impl AutoMembership {
    /// Records that a raft message arrived from a peer.
    pub(crate) fn on_message(&mut self, cx: Context, message: &Message) {
        let peer = message.from;
        if let Some(health) = self.monitor.peers.get_mut(&peer) {
            health.responded = true;
        }

        let learners = &cx.applied.conf_state().learners;
        if message.kind == MessageType::MsgAppResp && learners.contains(&peer) {
            self.replicas.retain(|id| *id != peer && learners.contains(id));
            if replica::is_marked(message) {
                self.replicas.insert(peer);
            }
        }
    }

    /// Returns whether [`Output::Serving`] must wait until this member is a voter.
    pub(crate) fn awaits_promotion(&self) -> bool {
        self.own_promotion.is_some()
    }

    /// Advances the leader's round by one tick. Returns the change to propose at its end, if any.
    fn tick_round(
        &mut self,
        cx: Context,
        provenance: &Provenance,
        comparison: &Comparison,
        max_learners: usize,
    ) -> Option<Proposed> {
        let autopilot = cx.config.tuning.autopilot?;

        // Observations count only within one leader term.
        let monitor = &mut self.monitor;
        if monitor.term != cx.leader_term {
            *monitor = PeerMonitor { term: cx.leader_term, ..PeerMonitor::default() };
        }
        monitor.ticks += 1;

        let is_round_over =
            cx.is_leader() && monitor.ticks.is_multiple_of(cx.config.election_ticks);
        if !is_round_over {
            return None;
        }
        self.end_round(cx, comparison);

        // Raft drops a conf change while an earlier one is unapplied, so an accepted one was
        // decided on the latest configuration.
        if !cx.accepts_conf_changes() {
            return None;
        }

        self.find_wiped(cx, provenance, comparison, max_learners)
            .or_else(|| self.find_dead(cx, provenance, autopilot))
            .or_else(|| self.find_stable_learner(cx))
    }

    fn end_round(&mut self, cx: Context, comparison: &Comparison) {
        let round_ms = round_ms(cx);
        let monitor = &mut self.monitor;
        let before = std::mem::take(&mut monitor.peers);

        for (id, progress) in cx.raft.progress().filter(|(id, _)| *id != cx.member_id) {
            let mut health = PeerHealth::default();
            match before.get(&id) {
                Some(old) if !old.responded => {
                    health.silent_ms = old.silent_ms + round_ms;
                    health.absent_ms = old.absent_ms + round_ms;
                }
                Some(old) if progress.match_index >= monitor.commit => {
                    health.caught_up_ms = old.caught_up_ms + round_ms;
                }
                _ => {}
            }

            if failpoint::mutant!("silenceCountsAsAbsence") {
                health.absent_ms = health.silent_ms;
            }
            if is_present_with_data(comparison, id) {
                health.absent_ms = 0;
            }
            monitor.peers.insert(id, health);
        }

        monitor.commit = cx.raft.basic_status().hard_state.commit;
    }

    fn find_stable_learner(&self, cx: Context) -> Option<Proposed> {
        let stable_ms = if failpoint::mutant!("unstableLearnerPromoted") { 0 } else { STABLE_MS };
        let peers = &self.monitor.peers;
        let learners = cx.applied.members().into_iter().filter(|m| m.is_learner);
        let started = learners.filter(has_started).map(|m| MemberId(m.id));
        let mut ids = started.filter(|id| !self.replicas.contains(id));
        let is_stable = |id| peers.get(&id).is_some_and(|peer| peer.caught_up_ms >= stable_ms);

        let id = ids.find(|id| is_stable(*id) && may_promote(cx, *id))?;
        let reason = format!("it has been caught up for {}", duration_text(stable_ms));
        Some(promotion(id, reason))
    }

    /// Returns the members that have been silent for `silent_ms`, and that an operator could
    /// remove.
    fn removable(
        &self,
        cx: Context,
        provenance: &Provenance,
        silent_ms: u64,
    ) -> Vec<(MemberId, &PeerHealth)> {
        let peers = &self.monitor.peers;
        let voters = &cx.applied.conf_state().voters;

        // If the healthy voters are no majority, this leader may be the member that is cut off.
        let healthy = peers.iter().filter(|(id, peer)| {
            voters.contains(id) && peer.caught_up_ms > 0 && !cx.is_stalled(**id)
        });
        if healthy.count() < voters.len() / 2 {
            return Vec::new();
        }

        // Removing a party would end a dispute without any evidence.
        let disputed = &provenance.evidence.disputed;
        let silent = peers.iter().filter(|(_, peer)| peer.silent_ms >= silent_ms);
        silent
            .map(|(id, peer)| (*id, peer))
            .filter(|(id, _)| !disputed.contains_key(id) && checks::check_remove(cx, *id).is_ok())
            .collect()
    }

    /// Finds a silent member at whose peer URL this leader has found a machine without data.
    fn find_wiped(
        &self,
        cx: Context,
        provenance: &Provenance,
        comparison: &Comparison,
        max_learners: usize,
    ) -> Option<Proposed> {
        let candidates = self.removable(cx, provenance, WIPED_SILENT_ROUNDS * round_ms(cx));
        let is_candidate = |id: u64| candidates.iter().any(|(candidate, _)| candidate.0 == id);
        let is_wiped = |id, peer_urls: &[String]| match comparison.response(MemberId(id)) {
            Some(PeerStatus::Joining { replaces }) => {
                replaces.iter().any(|url| peer_urls.contains(url))
            }
            _ => false,
        };

        let mut wiped = cx.applied.members();
        wiped.retain(|m| has_started(m) && is_candidate(m.id) && is_wiped(m.id, &m.peer_ur_ls));

        // A voter that could not rejoin keeps its ID, because its volume may only be unmounted.
        // It is still removed if that leads to a smaller quorum, which tolerates more failures.
        let voters = &cx.applied.conf_state().voters;
        let wiped_voters = wiped.iter().filter(|member| !member.is_learner).count();
        let keeps_quorum_size = (voters.len() - wiped_voters) / 2 == voters.len() / 2;

        let learners = &cx.applied.conf_state().learners;
        let replicas = learners.iter().filter(|id| self.replicas.contains(*id)).count();
        let keeps_voters = keeps_quorum_size && replicas >= max_learners;
        let member = wiped.iter().find(|member| member.is_learner || !keeps_voters)?;

        // The context, which Go etcd ignores, tells all members that this URL may rejoin.
        let id = MemberId(member.id);
        let context = store::member_json(id, &member.peer_ur_ls, &member.name);
        Some(Proposed {
            change: conf_change(ConfChangeKind::RemoveNode, id, context),
            action: Action::RemoveWiped,
            reason: "the machine at its peer URL has no data".into(),
        })
    }

    fn find_dead(
        &self,
        cx: Context,
        provenance: &Provenance,
        autopilot: Autopilot,
    ) -> Option<Proposed> {
        let voters = &cx.applied.conf_state().voters;
        let mut may_shrink = voters.len() > autopilot.min_voters;
        if failpoint::mutant!("minVotersIgnored") {
            may_shrink = true;
        }

        // Only absence counts. Otherwise a member that has long been silent would be removed
        // during the restart that fixes it.
        let dead_after_ms = autopilot.remove_dead_after_ms?;
        let candidates = self.removable(cx, provenance, dead_after_ms);
        let (id, peer) = candidates
            .into_iter()
            .filter(|(_, peer)| peer.absent_ms >= dead_after_ms)
            .filter(|(id, _)| may_shrink || !voters.contains(id))
            .max_by_key(|(_, peer)| peer.absent_ms)?;

        Some(Proposed {
            change: conf_change(ConfChangeKind::RemoveNode, id, String::new()),
            action: Action::RemoveDead,
            reason: format!("it has not responded for {}", duration_text(peer.absent_ms)),
        })
    }

    /// Returns what a learner that promotes itself must do next, if anything. `is_published` is
    /// whether its attributes have been applied.
    fn tick_own_promotion(&mut self, cx: Context, is_published: bool) -> Option<PromotionStep> {
        let own = self.own_promotion.as_mut()?;
        if !is_published {
            if failpoint::mutant!("joinerPromotedAtOnce") {
                return Some(PromotionStep::Propose(promotion(cx.member_id, String::new())));
            }
            return None;
        }

        if cx.applied.conf_state().voters.contains(&cx.member_id) {
            self.own_promotion = None;
            return Some(PromotionStep::Serve);
        }
        if cx.now_ms < own.next_probe_ms {
            return None;
        }

        // Let a probe time out before sending the next, so that they cannot be confused.
        own.next_probe_ms = cx.now_ms + request_timeout_ms(cx.config);
        own.probe_sent_ms = Some(cx.now_ms);
        Some(PromotionStep::Probe)
    }

    /// Returns this learner's promotion if it applied its probe within an election timeout.
    pub(super) fn on_probe_applied(&mut self, cx: Context) -> Option<Proposed> {
        let own = self.own_promotion.as_mut()?;
        let sent_ms = own.probe_sent_ms.take()?;
        own.next_probe_ms = cx.now_ms + round_ms(cx);

        let lag_ms = cx.now_ms - sent_ms;
        if lag_ms > round_ms(cx) {
            let lag = duration_text(lag_ms);
            tracing::info!(lag, "postponing promotion until the lag is below the election timeout");
            return None;
        }

        cx.is_learner().then(|| promotion(cx.member_id, "it joined and caught up".into()))
    }

    /// Returns the only peer URLs with which a machine may add itself, or `None` if any may.
    pub(crate) fn joinable_urls(&self, cx: Context) -> Option<&BTreeSet<String>> {
        let is_exposed =
            cx.applied.auth().is_enabled() && !cx.config.tuning.is_peer_port_restricted;
        is_exposed.then_some(&self.vacated_urls)
    }

    /// Returns whether a peer may propose the automatic conf changes in `proposal`, if it has any.
    /// Conf changes that clients have requested have an ID, and were checked by their proposer.
    pub(crate) fn admits_proposal(&self, cx: Context, proposal: &Message) -> bool {
        let entries = proposal.entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange);
        let changes = entries.filter_map(|entry| ConfChange::decode(entry.data.clone()).ok());
        // `cx.is_leader()` lags behind an election that an earlier message of this batch has won.
        let is_leader = cx.raft.leader() == cx.member_id;

        changes.filter(|change| change.id == 0).all(|change| {
            let context = change_context(&change);
            match change.kind {
                // A follower forwards the proposal, because only the leader may know of the URL.
                ConfChangeKind::AddLearnerNode if !is_leader => true,
                ConfChangeKind::AddLearnerNode => self.joinable_urls(cx).is_none_or(|joinable| {
                    let urls = context.member.peer_urls.unwrap_or_default();
                    !urls.is_empty() && urls.iter().all(|url| joinable.contains(url))
                }),
                // A follower forwards the promotion, and the leader decides.
                ConfChangeKind::AddNode if context.is_promote => {
                    !is_leader || may_promote(cx, change.node_id)
                }
                _ => failpoint::mutant!("joinerRemovesMember"),
            }
        })
    }

    /// Records the peer URLs that `applied` vacates or takes. If this member proposed it
    /// automatically, also logs it and returns its action. Changes that clients requested never
    /// match, because they have a request ID.
    pub(crate) fn on_applied(&mut self, applied: &ConfChange) -> Option<Action> {
        // A rejected change has no member ID.
        if applied.node_id != MemberId::NONE {
            let vacated_urls = &mut self.vacated_urls;
            let urls = change_context(applied).member.peer_urls.unwrap_or_default();
            for url in urls {
                match applied.kind {
                    ConfChangeKind::RemoveNode => vacated_urls.insert(url),
                    _ => vacated_urls.remove(&url),
                };
            }
        }

        let proposed = self.proposed.take_if(|proposed| proposed.change == *applied);
        let Proposed { change, action, reason } = proposed?;

        let member_id = hex(change.node_id);
        match action {
            Action::Promote => tracing::info!(member_id, reason, "automatically promoted learner"),
            _ => tracing::warn!(member_id, reason, "automatically removed member"),
        }
        Some(action)
    }

    /// Lets the machines at `peer_urls` add themselves, even if the peer port is exposed.
    pub(crate) fn vacate(&mut self, peer_urls: impl IntoIterator<Item = String>) {
        self.vacated_urls.extend(peer_urls);
    }
}

impl<T> Member<T> {
    /// Makes a learner propose its own promotion once it has caught up, and report that it is
    /// serving only after that. Call it before the first step. It does nothing on a voter or a
    /// replica.
    pub fn promote_when_caught_up(&mut self) {
        let mut stays_learner = self.is_replica();
        if failpoint::mutant!("replicaPromotesItself") {
            stays_learner = false;
        }

        if !stays_learner && !self.applied.conf_state().voters.contains(&self.member_id) {
            self.auto_membership.own_promotion = Some(OwnPromotion::default());
        }
    }

    pub(crate) fn tick_auto_membership(&mut self) {
        match self.auto_membership.tick_own_promotion(context!(self), self.versions.published) {
            Some(PromotionStep::Probe) => self.publish_attributes(),
            Some(PromotionStep::Propose(proposed)) => self.propose_automatic(proposed),
            Some(PromotionStep::Serve) => self.out.push(Output::Serving),
            None => {}
        }

        let provenance = &self.provenance_state.provenance;
        let max_learners = self.files.store.max_learners;
        let change = self.auto_membership.tick_round(
            context!(self),
            provenance,
            &self.comparison,
            max_learners,
        );
        if let Some(proposed) = change {
            self.propose_automatic(proposed);
        }
    }

    pub(super) fn propose_automatic(&mut self, proposed: Proposed) {
        // A dropped change is proposed again in a later round, if its reason still holds.
        if self.raft.propose_conf_change(&proposed.change).is_ok() {
            self.auto_membership.proposed = Some(proposed);
        }
    }
}

fn round_ms(cx: Context) -> u64 {
    cx.config.election_timeout_ms()
}

/// Returns whether the last status fetch found a process that may have the data of member `id`.
/// It sends no raft messages if it is being repaired, or has another history or a bad certificate.
fn is_present_with_data(comparison: &Comparison, id: MemberId) -> bool {
    match comparison.response(id) {
        Some(PeerStatus::Running(status)) => status.id() == id,
        Some(PeerStatus::Repairing { .. } | PeerStatus::Untrusted) => true,
        Some(PeerStatus::Joining { .. }) | None => false,
    }
}

/// Returns whether learner `id` may become a voter without an operator.
fn may_promote(cx: Context, id: MemberId) -> bool {
    if failpoint::mutant!("joinerPromotedAtOnce") {
        return true;
    }
    checks::check_promote(cx, id).is_ok()
}

/// Returns the member that a conf change describes, or an empty one if it describes none.
fn change_context(change: &ConfChange) -> ChangeContext {
    serde_json::from_slice(&change.context).unwrap_or_default()
}

fn promotion(id: MemberId, reason: String) -> Proposed {
    let change = conf_change(ConfChangeKind::AddNode, id, store::promotion_json(id));
    Proposed { change, action: Action::Promote, reason }
}
