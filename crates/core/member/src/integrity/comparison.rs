//! Fetches the peers' [statuses](crate::status), and compares their
//! [state digests](store::Digests) with this member's.
//!
//! Each member checks only itself, and stops if a quorum of voters independently has another state.
//! No CORRUPT alarm is raised, because that would make the healthy majority reject writes.
//!
//! Go etcd members have no status, and count as neither agreeing nor disagreeing.

use super::evidence::compare_digests;
use super::lineage::ProvenanceState;
use crate::context::{Context, context};
use crate::membership::member_set::is_membership_change;
use crate::status::{self, DatabaseRequest, MemberStatus, PeerStatus};
use crate::text::hex;
use crate::{Evidence, Fatal, Member, Relation, Voters};
use api::{Identity, Lineage, LogIndex, MemberId};
use std::collections::{BTreeMap, BTreeSet};

/// Pause between two fetches of the peers' statuses while there is no leader, in ticks. It is well
/// below the election timeout, so that a member hears of newer data before it votes.
const LEADERLESS_FETCH_TICKS: u64 = 2;

/// The schedule and the results of the status exchange.
#[derive(Debug, Default)]
pub struct Comparison {
    is_fetching: bool,
    /// When the last fetch ended, or `None` before the first.
    fetched_ms: Option<u64>,
    /// The response from each peer's URL in the last fetch.
    responses: BTreeMap<MemberId, PeerStatus>,
    /// The peers that have been logged as wrong, until they agree again.
    outvoted: BTreeSet<MemberId>,
    /// The peers whose data a quorum has confirmed at an index that this member has not reached.
    pub(super) prevailing: BTreeSet<MemberId>,
    /// The peers that would reject this member's database snapshot, because they dispute it.
    pub disputing: BTreeSet<MemberId>,
    /// The highest index at which a quorum had this member's state while nothing was disputed.
    pub confirmed: LogIndex,
}

impl Comparison {
    /// Returns whether a fetch has ended since the member started.
    pub fn has_fetched(&self) -> bool {
        self.fetched_ms.is_some()
    }

    /// Returns what the process at the URL of `peer` reported in the last fetch.
    pub fn response(&self, peer: MemberId) -> Option<&PeerStatus> {
        self.responses.get(&peer)
    }

    /// Returns whether a fetch of the peers' statuses must start now, and if so marks it as
    /// running.
    pub fn poll_fetch(&mut self, cx: Context) -> bool {
        let mut pause_ms = cx.config.tuning.compare_interval_ms;
        if cx.raft.leader() == MemberId::NONE {
            pause_ms = pause_ms.min(LEADERLESS_FETCH_TICKS * cx.config.tick_ms);
        }

        let is_due = self.fetched_ms.is_none_or(|ms| cx.now_ms >= ms + pause_ms);
        if !is_due || self.is_fetching || !cx.has_peers() {
            return false;
        }

        self.is_fetching = true;
        true
    }

    fn end_fetch(&mut self, now_ms: u64) {
        self.is_fetching = false;
        self.fetched_ms = Some(now_ms);
    }

    /// Compares this member's state with that of its `peers`, and records the disputes in
    /// `evidence`.
    ///
    /// # Errors
    /// A quorum has another state than this member.
    fn compare_states(
        &mut self,
        cx: Context,
        evidence: &mut Evidence,
        own: &MemberStatus,
        peers: &[&MemberStatus],
        voters: &Voters,
    ) -> Result<(), Fatal> {
        if let Some(divergence) = voters.outvote(own) {
            let reason = format!(
                "the data of member {:x} differs from the majority's at raft index {}",
                cx.member_id, divergence.index
            );
            return Err(Fatal::Diverged(reason, Box::new(divergence)));
        }

        for peer in peers {
            let id = peer.id();
            let was_disputed = evidence.disputed.contains_key(&id);

            // An outvoted peer finds the same evidence and stops, unless its comparison is off.
            if !evidence.review(own, peer, voters) {
                self.outvoted.remove(&id);
            } else if self.outvoted.insert(id) {
                tracing::error!(
                    remote_peer_id = hex(id),
                    "the data of a peer differs from the majority's; if it keeps running, replace it"
                );
            }

            match (was_disputed, evidence.disputed.contains_key(&id)) {
                (false, true) => log_disputes(cx, evidence),
                (true, false) => tracing::info!(remote_peer_id = hex(id), "a dispute has ended"),
                _ => {}
            }
        }

        let disputes = evidence.disputed.len();
        evidence.review_absent(own, peers, voters);
        if evidence.disputed.len() < disputes {
            tracing::info!("a dispute has ended, because a majority has this member's data");
        }

        if evidence.disputed.is_empty()
            && let Some(index) = voters.newest_agreement(own)
        {
            self.confirmed = index;
        }
        Ok(())
    }

    /// Finds out which database snapshots the `voters` allow in spite of a dispute.
    fn review_snapshots(&mut self, own: &MemberStatus, peers: &[&MemberStatus], voters: &Voters) {
        let prevailing = peers.iter().filter(|peer| voters.confirm(peer, own));
        self.prevailing = prevailing.map(|peer| peer.id()).collect();

        let disputing = peers.iter().filter(|peer| peer.dispute_with(own).is_some());
        let unsettled = disputing.filter(|peer| !voters.confirm(own, peer));
        self.disputing = unsettled.map(|peer| peer.id()).collect();
    }
}

/// Returns whether `peer` is the member `id` of this cluster, and may have the same history.
/// Records in `state` what it has committed, or that it is foreign.
fn admit_peer(
    cx: Context,
    state: &mut ProvenanceState,
    own: &MemberStatus,
    id: MemberId,
    peer: &MemberStatus,
) -> bool {
    let expected = Identity { member_id: id, cluster_id: cx.cluster_id };
    if peer.provenance.identity != expected || !own.provenance.members.contains_key(&id) {
        return false;
    }

    let relation = own.relation_to(peer);
    match relation {
        Relation::Same if !peer.has_unconfirmed_log() => {
            state.provenance.floor.learn_commit(peer.applied)
        }
        Relation::Same | Relation::Unknown => {}
        Relation::Different(difference) => state.note_foreign(cx, id, difference),
    }
    !relation.is_different()
}

/// Returns the lineage of a peer that has the same state. In a cluster that comes from Go etcd, no
/// member has one. The member with the lowest ID then returns the one that the cluster had before,
/// or else a new random one.
fn find_lineage(cx: Context, own: &MemberStatus, peers: &[&MemberStatus]) -> Option<Lineage> {
    // The digests do not cover membership, so two clusters without any data have equal ones.
    let agrees = |peer: &&&MemberStatus| {
        peer.provenance.members == own.provenance.members
            && compare_digests(own, peer).is_some_and(|(_, is_equal)| is_equal)
    };
    let agreeing: Vec<_> = peers.iter().filter(agrees).collect();

    if let Some(peer) = agreeing.iter().find(|peer| peer.lineage().is_complete()) {
        return Some(peer.lineage());
    }

    // A member that does not respond may have a lineage already.
    let members = &own.provenance.members;
    let has_none = |peer: &&MemberStatus| {
        peer.lineage() == Lineage::UNKNOWN && peer.provenance.members == *members
    };
    let all_have_none = peers.len() + 1 == members.len() && peers.iter().all(has_none);
    let is_lowest = members.keys().next() == Some(&cx.member_id);
    let has_majority = agreeing.len() + 1 > members.len() / 2;
    let may_choose = all_have_none && is_lowest && has_majority && own.leader != MemberId::NONE;
    if !may_choose {
        return None;
    }

    // A peer with other data may have kept its directory while the majority was restored.
    let majority = [own].into_iter().chain(agreeing.into_iter().copied());
    let former = majority
        .map(|member| member.provenance.history.former_lineage)
        .find(|lineage| lineage.is_complete());
    Some(former.unwrap_or_else(|| Lineage::from_random(cx.config.seed)))
}

/// Logs the peers with which this member has a dispute.
pub(super) fn log_disputes(cx: Context, evidence: &Evidence) {
    tracing::error!(
        local_member_id = hex(cx.member_id),
        peer_ids = ?Vec::from_iter(evidence.disputed.keys().map(hex)),
        "data differs from that of peers, and no majority shows which is correct; start any \
         stopped members, or compare the data and replace the member that is wrong"
    );
}

impl<T> Member<T> {
    /// Returns what this member reports to its peers.
    pub fn peer_status(&self) -> MemberStatus {
        let voters = &self.applied.conf_state().voters;
        let has_witnesses = voters.len() > 1;
        let has_unapplied_change = voters.len() <= 2
            && self.raft.entries_after(self.applied.index()).iter().any(is_membership_change);

        MemberStatus {
            confirmed: if has_witnesses { self.comparison.confirmed } else { LogIndex(0) },
            configured_cluster: self.peer_flags.cluster_id,
            has_unapplied_change,
            provenance: self.provenance().clone(),
            applied: context!(self).applied_position(),
            last: self.raft.last_position(),
            leader: self.raft.leader(),
            voters: voters.iter().copied().collect(),
            digests: self.applied.digests(),
            autopilot: self.config.tuning.autopilot.is_some(),
            joinable_urls: self.auto_membership.joinable_urls(context!(self)).cloned(),
            recovered_from: self.recovered_from,
            recovered_lineage: self.recovered_lineage,
            candidacy: self.candidacy(),
            max_learners: Some(self.files.store.max_learners),
            is_replica: self.is_replica(),
            installed_index: self.audit.as_ref().map_or(LogIndex(0), |audit| audit.installed_index),
        }
    }

    /// Handles the `responses` from the peers' URLs.
    pub(crate) fn on_statuses(
        &mut self,
        responses: BTreeMap<MemberId, PeerStatus>,
    ) -> Result<(), Fatal> {
        self.comparison.end_fetch(self.now_ms);

        let own = self.peer_status();
        let mut peers = Vec::new();
        for (id, response) in &responses {
            if let PeerStatus::Running(peer) = response
                && admit_peer(context!(self), &mut self.provenance_state, &own, *id, peer)
            {
                peers.push(&**peer);
            }
        }

        self.review_fence(&responses);
        self.review_floor(&own, &peers);

        if own.lineage() == Lineage::UNKNOWN
            && let Some(lineage) = find_lineage(context!(self), &own, &peers)
        {
            self.provenance_state.adopt_lineage(lineage, &mut self.out.wal_tasks);
        }

        let members = peers.iter().copied().chain([&own]);
        let statuses = members.filter(|member| own.voters.contains(&member.id())).collect();
        let voters = Voters { statuses, count: own.voters.len() };
        self.comparison.review_snapshots(&own, &peers, &voters);

        if self.config.tuning.compares_digests {
            let evidence = &mut self.provenance_state.provenance.evidence;
            self.comparison.compare_states(context!(self), evidence, &own, &peers, &voters)?;
            if evidence != own.evidence() {
                self.provenance_state.save(&mut self.out.wal_tasks);
            }
        }

        self.follow_priorities(&peers);
        if let Some(audit) = &mut self.audit {
            audit.on_statuses(&peers);
        }

        self.comparison.responses = responses;
        self.act_on_recovery_order()
    }

    /// Handles the request of a damaged peer for a copy of the database.
    pub(crate) fn serve_database(&mut self, responder: T, request: &DatabaseRequest) {
        let peer = request.requester.member_id;
        let relation = self.provenance().history.compare_lineage(request.lineage);

        let is_authentic = request.requester.cluster_id == self.cluster_id
            && relation == Relation::Same
            && self.comparison.response(peer) == Some(&status::repairing(&request.secret));
        if !is_authentic {
            let reason = "the peer has not seen this repair at the member's peer URL yet";
            return self.reply(responder, Err(api::Error::Other(reason.into())));
        }

        // The dispute may have begun after the requester fetched this member's status.
        if self.provenance().evidence.disputed.keys().any(|id| *id != peer) {
            return self.reply(responder, Err(api::Error::Other("its data is disputed".into())));
        }

        tracing::info!(remote_peer_id = hex(peer), "sending the database to a damaged member");
        if let Some(audit) = &mut self.audit {
            audit.on_database_sent(peer);
        }
        self.writer.request_db_snapshot(responder, false);
    }
}
