//! Fetches the peers' [statuses](crate::status), and compares their
//! [state digests](store::Digests) with this member's.
//!
//! Each member checks only itself, and stops if a quorum of voters independently has another state.
//! No CORRUPT alarm is raised, because that would make the healthy majority reject writes. A
//! difference without such a quorum is a *dispute*. It is remembered across restarts, and ends only
//! when the two members agree again, one is outvoted, or one is removed.
//!
//! Go etcd members have no status, and count as neither agreeing nor disagreeing.

use super::lineage::{Difference, ProvenanceState};
use crate::context::{Context, context};
use crate::repair::Divergence;
use crate::status::{self, DatabaseRequest, MemberStatus, PeerStatus};
use crate::text::hex;
use crate::{Fatal, Member, Provenance};
use api::{Identity, Lineage, LogIndex, LogPosition, MemberId};
use std::collections::{BTreeMap, BTreeSet};

/// Pause between two fetches of the peers' statuses while there is no leader, in ticks. It is well
/// below the election timeout, so that a member hears of newer data before it votes.
const LEADERLESS_FETCH_TICKS: u64 = 2;
/// Minimum number of voters that can prove a member wrong. One voter against one learner does not.
const WITNESSES_MIN: usize = 2;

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
    /// The highest index at which a quorum had this member's state while nothing was disputed.
    pub confirmed: LogIndex,
    /// The highest position that a peer is known to have committed.
    pub known_commit: LogPosition,
    /// Whether the member has logged that it waits for newer data, since it last had a leader.
    has_logged_wait: bool,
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

    /// Returns the newest position that a peer of the same lineage has applied, and remembers it.
    fn learn_commits(
        &mut self,
        own: &MemberStatus,
        peers: &[&MemberStatus],
    ) -> Option<LogPosition> {
        if failpoint::mutant!("knownCommitIgnored") {
            return None;
        }
        if !own.lineage().is_complete() {
            return None;
        }

        let related = peers.iter().filter(|peer| peer.lineage() == own.lineage());
        let newest = related.max_by_key(|peer| peer.applied)?;

        self.known_commit = self.known_commit.max(newest.applied);
        Some(newest.applied)
    }

    /// Explains why a member that lacks entries has no leader.
    fn log_wait_for_newer_data(
        &mut self,
        cx: Context,
        own: &MemberStatus,
        peers: &[&MemberStatus],
    ) {
        // Give no advice if the peers have removed this member, because it is about to stop.
        if !peers.iter().all(|peer| peer.provenance.members.contains_key(&cx.member_id)) {
            return;
        }

        let floor = self.known_commit.max(own.provenance.vote_floor);
        let is_waiting = own.last < floor && cx.is_leaderless();

        if is_waiting && !self.has_logged_wait {
            tracing::warn!(
                log_ends_at = %own.last,
                needed = %floor,
                "this member lacks entries that may have been acknowledged, and votes only for \
                 members that have them; start those members. If they are lost, run etcdctl \
                 cluster recover"
            );
        }
        self.has_logged_wait = is_waiting;
    }

    /// Compares this member's state with that of its `peers`, and records the disputes in
    /// `provenance`.
    ///
    /// # Errors
    /// A quorum has another state than this member.
    fn compare_digests(
        &mut self,
        cx: Context,
        provenance: &mut Provenance,
        own: &MemberStatus,
        peers: &[&MemberStatus],
    ) -> Result<(), Fatal> {
        let voter_ids = &cx.applied.conf_state().voters;
        let quorum = voter_ids.len() / 2 + 1;
        let members = peers.iter().copied().chain([own]);
        let voters: Vec<_> = members.filter(|member| voter_ids.contains(&member.id())).collect();

        // Stop if this member is outvoted.
        let mut divergence = find_divergence(own, &voters, quorum)
            .or_else(|| find_lost_dispute(own, &voters, quorum));
        if failpoint::mutant!("divergenceIgnored") {
            divergence = None;
        }
        if let Some(divergence) = divergence {
            let reason = format!(
                "the data of member {:x} differs from the majority's at raft index {}",
                cx.member_id,
                divergence.index.min(own.applied.index)
            );
            return Err(Fatal::Diverged(reason, Box::new(divergence)));
        }

        for peer in peers {
            self.compare_with_peer(cx, provenance, own, peer, &voters, quorum);
        }

        if provenance.disputed.is_empty()
            && let Some(index) = find_confirmation(own, &voters, quorum)
        {
            self.confirmed = index;
        }
        Ok(())
    }

    /// Records whether `peer` agrees with this member, is outvoted by a `quorum` of `voters`, or
    /// differs without a majority on either side.
    fn compare_with_peer(
        &mut self,
        cx: Context,
        provenance: &mut Provenance,
        own: &MemberStatus,
        peer: &MemberStatus,
        voters: &[&MemberStatus],
        quorum: usize,
    ) {
        // Only a lagging peer can have found a difference in this member's database snapshot.
        if let Some(since) = unresolved_dispute(peer, own) {
            match find_lost_dispute(peer, voters, quorum) {
                Some(_) => self.on_peer_outvoted(provenance, peer.id(), since),
                None => record_difference(cx, provenance, peer.id(), since),
            }
            return;
        }

        let Some((index, is_equal)) = compare(own, peer) else { return };
        if is_equal {
            self.on_agreement(provenance, peer, index);
        } else if find_divergence(peer, voters, quorum).is_some() {
            self.on_peer_outvoted(provenance, peer.id(), index);
        } else {
            record_difference(cx, provenance, peer.id(), index);
        }
    }

    /// Records that `peer` had this member's state at `index`.
    fn on_agreement(&mut self, provenance: &mut Provenance, peer: &MemberStatus, index: LogIndex) {
        // While a member installs a copy, it still reports the digests of its old backend.
        let copied_at = peer.provenance.copied_at;
        if copied_at > LogIndex(0) && index >= copied_at {
            provenance.vetted.insert(peer.id(), copied_at);
        }

        self.outvoted.remove(&peer.id());

        // Agreement from before two states diverged says nothing about them.
        if provenance.disputed.get(&peer.id()).is_some_and(|since| index >= *since) {
            provenance.disputed.remove(&peer.id());
            tracing::info!(remote_peer_id = hex(peer.id()), "data matches that of the peer again");
        }
    }

    /// Records that a majority has proved `peer` wrong at `index`. The peer finds the same evidence
    /// and stops, unless its comparison is turned off.
    fn on_peer_outvoted(&mut self, provenance: &mut Provenance, peer: MemberId, index: LogIndex) {
        provenance.disputed.remove(&peer);

        let is_newly_outvoted = self.outvoted.insert(peer);
        if is_newly_outvoted {
            tracing::error!(
                remote_peer_id = hex(peer),
                index = index.0,
                "the data of a peer differs from the majority's; if it keeps running, replace it"
            );
        }
    }
}

/// Returns the newest index at which both members have a digest, and whether the two are equal.
fn compare(a: &MemberStatus, b: &MemberStatus) -> Option<(LogIndex, bool)> {
    let mut newest_first = a.digests.iter().rev();
    newest_first.find_map(|(index, digest)| Some((*index, b.digests.get(index)? == digest)))
}

/// Returns the evidence that a `quorum` of `voters` independently has another state than `subject`.
fn find_divergence(
    subject: &MemberStatus,
    voters: &[&MemberStatus],
    quorum: usize,
) -> Option<Divergence> {
    let is_opposing_witness = |voter: &&&MemberStatus| {
        subject.provenance.accepts_as_witness(&voter.provenance)
            && compare(subject, voter).is_some_and(|(_, is_equal)| !is_equal)
    };
    let opponents: Vec<_> = voters.iter().filter(is_opposing_witness).collect();

    let witnesses_needed = match failpoint::mutant!("anyMismatchStopsMember") {
        true => 1,
        false => quorum.max(WITNESSES_MIN),
    };

    // Find the newest index at which enough opponents agree with each other on another digest.
    for (index, own_digest) in subject.digests.iter().rev() {
        let mut by_digest = BTreeMap::<u64, BTreeSet<MemberId>>::new();
        for opponent in &opponents {
            if let Some(digest) = opponent.digests.get(index)
                && digest != own_digest
            {
                by_digest.entry(*digest).or_default().insert(opponent.id());
            }
        }

        for (digest, witnesses) in by_digest {
            if witnesses.len() >= witnesses_needed {
                return Some(Divergence { index: *index, digest, witnesses });
            }
        }
    }
    None
}

/// Returns the index at which `subject` has found that its data differs from that of `opponent`, if
/// the two have no digest in common from there on.
fn unresolved_dispute(subject: &MemberStatus, opponent: &MemberStatus) -> Option<LogIndex> {
    let since = *subject.provenance.disputed.get(&opponent.id())?;
    let is_comparable = compare(subject, opponent).is_some_and(|(index, _)| index >= since);

    (!is_comparable).then_some(since)
}

/// Returns the evidence that `subject` is wrong in a dispute, although it lags too far behind to be
/// compared again: a `quorum` of `voters`, including its opponent, independently agrees later on.
fn find_lost_dispute(
    subject: &MemberStatus,
    voters: &[&MemberStatus],
    quorum: usize,
) -> Option<Divergence> {
    let is_witness = |voter: &&MemberStatus| {
        voter.id() != subject.id() && subject.provenance.accepts_as_witness(&voter.provenance)
    };
    let mut eligible = voters.to_vec();
    eligible.retain(is_witness);

    for opponent in &eligible {
        if unresolved_dispute(subject, opponent).is_none() {
            continue;
        }

        // Find the newest state of the opponent that a quorum shares.
        let later_digests = opponent.digests.range(subject.applied.index + 1..);
        for (index, digest) in later_digests.rev() {
            let agreeing = eligible.iter().filter(|voter| voter.digests.get(index) == Some(digest));
            let witnesses: BTreeSet<_> = agreeing.map(|voter| voter.id()).collect();
            if witnesses.len() >= quorum.max(WITNESSES_MIN) {
                return Some(Divergence { index: *index, digest: *digest, witnesses });
            }
        }
    }
    None
}

/// Returns the newest index at which a `quorum` of `voters` has the state of `own`.
fn find_confirmation(
    own: &MemberStatus,
    voters: &[&MemberStatus],
    quorum: usize,
) -> Option<LogIndex> {
    let is_confirmed = |(index, digest): &(&LogIndex, &u64)| {
        voters.iter().filter(|voter| voter.digests.get(index) == Some(digest)).count() >= quorum
    };
    own.digests.iter().rev().find(is_confirmed).map(|(index, _)| *index)
}

/// Returns whether `peer` is the member `id` of this cluster, and may have the same history. A peer
/// with another history is recorded as foreign in `state`.
fn shares_history(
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

    let mut conflicts = peer.lineage().conflicts_with(own.lineage());
    if failpoint::mutant!("lineageIgnored") {
        conflicts = false;
    }
    if conflicts {
        state.note_foreign(cx, id, Difference::Lineage(peer.lineage()));
        return false;
    }

    if own.provenance.has_forked_from(own.applied, &peer.provenance, peer.applied) {
        state.note_foreign(cx, id, Difference::Fork);
        return false;
    }
    true
}

/// Returns the lineage of a peer that has the same state. In a cluster that Go etcd has created,
/// no member has one, and the member with the lowest ID returns a new random one.
fn find_lineage(cx: Context, own: &MemberStatus, peers: &[&MemberStatus]) -> Option<Lineage> {
    // The digests do not cover membership, so two clusters without any data have equal ones.
    let agrees = |peer: &&&MemberStatus| {
        peer.provenance.members == own.provenance.members
            && compare(own, peer).is_some_and(|(_, is_equal)| is_equal)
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
    if all_have_none && is_lowest && has_majority && own.leader != MemberId::NONE {
        return Some(Lineage::from_random(cx.config.seed));
    }
    None
}

/// Records that `peer` had another state at `index`, and that no majority decides.
pub(crate) fn record_difference(
    cx: Context,
    provenance: &mut Provenance,
    peer: MemberId,
    index: LogIndex,
) {
    let disputed = &mut provenance.disputed;
    if disputed.contains_key(&peer) {
        return;
    }

    disputed.insert(peer, index);
    tracing::error!(
        local_member_id = hex(cx.member_id),
        peer_ids = ?Vec::from_iter(disputed.keys().map(hex)),
        "data differs from that of peers, and no majority shows which is correct; start any \
         stopped members, or compare the data and replace the member that is wrong"
    );
}

impl<T> Member<T> {
    /// Returns what this member reports to its peers.
    pub fn peer_status(&self) -> MemberStatus {
        MemberStatus {
            provenance: self.provenance().clone(),
            applied: context!(self).applied_position(),
            last: self.raft.last_position(),
            leader: self.raft.leader(),
            voters: self.applied.conf_state().voters.iter().copied().collect(),
            digests: self.applied.digests(),
            autopilot: self.config.tuning.autopilot.is_some(),
            joinable_urls: self.auto_membership.joinable_urls(context!(self)).cloned(),
            recovered_from: self.recovered_from,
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
                && shares_history(context!(self), &mut self.provenance_state, &own, *id, peer)
            {
                peers.push(&**peer);
            }
        }

        // Stop voting for logs that lack what a peer has applied. Raft guarantees that anyway,
        // unless a majority has restarted from old copies of its disks.
        if let Some(committed) = self.comparison.learn_commits(&own, &peers) {
            self.raft.raise_vote_floor(committed);
        }
        self.comparison.log_wait_for_newer_data(context!(self), &own, &peers);

        if own.lineage() == Lineage::UNKNOWN
            && let Some(lineage) = find_lineage(context!(self), &own, &peers)
        {
            self.provenance_state.adopt_lineage(lineage, &mut self.out.wal_tasks);
        }

        if self.config.tuning.compares_digests {
            let provenance = &mut self.provenance_state.provenance;
            self.comparison.compare_digests(context!(self), provenance, &own, &peers)?;
            if *provenance != own.provenance {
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
        let mut has_same_lineage = request.lineage == self.provenance().lineage;
        if failpoint::mutant!("lineageIgnored") {
            has_same_lineage = true;
        }

        let is_authentic = self.config.tuning.autopilot.is_some()
            && request.requester.cluster_id == self.cluster_id
            && has_same_lineage
            && self.comparison.response(peer) == Some(&status::repairing(&request.secret));
        if !is_authentic {
            let reason = "the peer has not seen this repair at the member's peer URL yet";
            return self.reply(responder, Err(api::Error::Other(reason.into())));
        }

        // The dispute may have begun after the requester fetched this member's status.
        if self.provenance().disputed.keys().any(|id| *id != peer) {
            return self.reply(responder, Err(api::Error::Other("its data is disputed".into())));
        }

        tracing::info!(remote_peer_id = hex(peer), "sending the database to a damaged member");
        if let Some(audit) = &mut self.audit {
            audit.on_database_sent(peer);
        }
        self.writer.request_db_snapshot(responder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of member `id` with these `(index, digest)` pairs.
    fn member(id: u64, digests: &[(u64, u64)]) -> MemberStatus {
        let identity = Identity { member_id: MemberId(id), ..Identity::default() };
        MemberStatus {
            provenance: Provenance::new(identity, Lineage::EMPTY),
            digests: digests.iter().map(|(index, digest)| (LogIndex(*index), *digest)).collect(),
            ..MemberStatus::default()
        }
    }

    /// Returns the index at which the first of three voters is outvoted.
    fn outvoted_at(voters: [&MemberStatus; 3]) -> Option<u64> {
        find_divergence(voters[0], &voters, 2).map(|divergence| divergence.index.0)
    }

    #[test]
    fn only_the_minority_has_diverged() {
        let wrong = member(1, &[(8, 1), (9, 3)]);
        let right = member(2, &[(8, 2), (9, 4)]);
        let lagging = member(3, &[(8, 2)]);

        assert_eq!(outvoted_at([&wrong, &right, &lagging]), Some(8));
        assert_eq!(outvoted_at([&right, &wrong, &lagging]), None);
    }

    #[test]
    fn different_indexes_are_not_compared() {
        let others = [member(2, &[(8, 2)]), member(3, &[(8, 2)])];

        assert_eq!(outvoted_at([&member(1, &[(7, 1)]), &others[0], &others[1]]), None);
    }

    #[test]
    fn difference_that_has_been_compacted_away_does_not_count() {
        let healed = member(1, &[(8, 1), (9, 4)]);
        let others = [member(2, &[(8, 2), (9, 4)]), member(3, &[(8, 2)])];

        assert_eq!(outvoted_at([&healed, &others[0], &others[1]]), None);
    }

    #[test]
    fn lagging_member_loses_a_dispute_only_to_independent_witnesses() {
        let mut lagging = member(1, &[(4, 7), (8, 1)]);
        lagging.applied.index = LogIndex(8);
        let opponent = member(2, &[(4, 7), (90, 5)]);
        let mut third = member(3, &[(90, 5)]);
        assert_eq!(find_lost_dispute(&lagging, &[&lagging, &opponent, &third], 2), None);

        lagging.provenance.disputed.insert(MemberId(2), LogIndex(8));
        let lost = find_lost_dispute(&lagging, &[&lagging, &opponent, &third], 2).unwrap();
        assert_eq!(lost.witnesses, BTreeSet::from([MemberId(2), MemberId(3)]));

        third.provenance.record_copy(&opponent.provenance, LogIndex(80));
        assert_eq!(find_lost_dispute(&lagging, &[&lagging, &opponent, &third], 2), None);
    }

    #[test]
    fn copy_does_not_help_its_source_to_outvote_a_member() {
        let right = member(1, &[(8, 1)]);
        let source = member(2, &[(8, 2)]);
        let mut copy = member(3, &[(8, 2)]);
        copy.provenance.record_copy(&source.provenance, LogIndex(8));

        assert_eq!(outvoted_at([&right, &source, &copy]), None);
    }
}
