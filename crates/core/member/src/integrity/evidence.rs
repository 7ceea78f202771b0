//! Answers whose data is right when two members of one history have different
//! [state digests](store::Digests).
//!
//! A member is *outvoted* if its own digests differ from those that a quorum of voters has
//! independently. A copy of a database only repeats its source's errors, so it is no witness.
//!
//! A difference without such a quorum is a *dispute* between two backends. It keeps either from
//! overwriting the other, and never stops a member. It ends when the two prove equal, or when one
//! is outvoted, replaced or removed.

use crate::status::MemberStatus;
use crate::{Provenance, Tally};
use api::{LogIndex, MemberId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What a member remembers of the comparisons with its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Evidence {
    /// Names the member's backend. It rises whenever that is known to be replaced or rebuilt.
    pub backend: u64,
    /// The index at which the backend was last copied from another member, or 0 if this member has
    /// applied every entry itself. It also identifies the copy, so a second copy at the same index
    /// adds one. It is `LogIndex::MAX` for a Go etcd peer, which may be a copy.
    pub copied_at: LogIndex,
    /// For each peer whose copied backend has since matched this member's, its `copied_at`.
    pub vetted: BTreeMap<MemberId, LogIndex>,
    /// The peers whose data differs from this backend, although no majority shows which is right.
    pub disputed: BTreeMap<MemberId, Dispute>,
}

/// The data of a peer that differs from this member's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Dispute {
    /// The index at which the difference was seen.
    pub index: LogIndex,
    /// The peer's [`Evidence::backend`] at that time. Release 0.1.0 did not record it.
    pub backend: Option<u64>,
}

/// The proof that a member's state differs from the majority's.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Divergence {
    pub index: LogIndex,
    /// The majority's state digest at `index`.
    pub digest: u64,
    /// The voters that had this digest, each of them independently.
    pub witnesses: BTreeSet<MemberId>,
}

/// The voters whose statuses are known.
#[derive(Clone, Debug)]
pub struct Voters<'a> {
    pub statuses: Vec<&'a MemberStatus>,
    /// Number of voters in the cluster, including those without a status.
    pub count: usize,
}

impl Voters<'_> {
    /// Returns the proof that a quorum has another state than `subject`, if there is one.
    pub fn outvote(&self, subject: &MemberStatus) -> Option<Divergence> {
        if failpoint::mutant!("divergenceIgnored") {
            return None;
        }

        // A voter that agrees at a later index has seen the difference compacted away.
        let differs = |voter: &&MemberStatus| {
            compare_digests(subject, voter).is_some_and(|(_, is_equal)| !is_equal)
        };
        subject.digests.iter().rev().find_map(|(index, own_digest)| {
            let opponents = self.witnesses_for(subject).filter(differs);
            let majority = self.majority_at(*index, opponents)?;
            (majority.digest != *own_digest).then_some(majority)
        })
    }

    /// Returns whether a quorum independently has a state of `source` that `lagging` has not
    /// reached. That settles a dispute between the two, which have no digest in common.
    pub fn confirm(&self, source: &MemberStatus, lagging: &MemberStatus) -> bool {
        source.digests.range(lagging.applied.index + 1..).any(|(index, digest)| {
            let majority = self.majority_at(*index, self.witnesses_for(lagging));
            majority.is_some_and(|majority| majority.digest == *digest)
        })
    }

    /// Returns the newest index at which a quorum has the state of `own`.
    pub(super) fn newest_agreement(&self, own: &MemberStatus) -> Option<LogIndex> {
        own.digests.iter().rev().find_map(|(index, digest)| {
            let majority = self.majority_at(*index, self.statuses.iter().copied())?;
            (majority.digest == *digest).then_some(*index)
        })
    }

    /// Returns whether a quorum of voters, none of them a copy, has a state that `own` had at
    /// `index` or later.
    fn uphold(&self, own: &MemberStatus, index: LogIndex) -> bool {
        let is_witness = |voter: &&MemberStatus| {
            let still_agrees = compare_digests(own, voter).is_some_and(|(_, is_equal)| is_equal);
            still_agrees && voter.evidence().copied_at == LogIndex(0)
        };

        own.digests.range(index..).any(|(index, digest)| {
            let witnesses = self.statuses.iter().copied().filter(is_witness);
            self.majority_at(*index, witnesses).is_some_and(|majority| majority.digest == *digest)
        })
    }

    fn witnesses_for(&self, subject: &MemberStatus) -> impl Iterator<Item = &MemberStatus> {
        let others = self.statuses.iter().copied().filter(|voter| voter.id() != subject.id());
        others.filter(|voter| subject.evidence().accepts_as_witness(&voter.provenance))
    }

    fn majority_at<'a>(
        &self,
        index: LogIndex,
        voters: impl Iterator<Item = &'a MemberStatus>,
    ) -> Option<Divergence> {
        let votes = voters.filter_map(|voter| Some((voter.id(), *voter.digests.get(&index)?)));
        let tally = Tally::from_iter(votes);

        let (digest, witnesses) = tally.majority(self.count)?;
        Some(Divergence { index, digest: *digest, witnesses: witnesses.iter().copied().collect() })
    }
}

impl Evidence {
    /// Compares `peer` with the member `own`, to which this evidence belongs, and remembers the
    /// result. Returns whether the `voters` have outvoted the peer.
    pub fn review(&mut self, own: &MemberStatus, peer: &MemberStatus, voters: &Voters) -> bool {
        let id = peer.id();
        let compared = compare_digests(own, peer);

        if let Some(dispute) = self.disputed.get_mut(&id) {
            dispute.backend.get_or_insert(peer.evidence().backend);
        }
        if own.dispute_with(peer).is_none() {
            self.disputed.remove(&id);
        }

        // Only a lagging peer can have found a difference in this member's database snapshot.
        if let Some(theirs) = peer.dispute_with(own)
            && compared.is_none_or(|(index, _)| index < theirs.index)
        {
            self.dispute(&peer.provenance, theirs.index);
            return false;
        }

        match compared {
            None => {}
            Some((index, true)) => self.record_agreement(peer, index),
            Some((index, false)) if voters.outvote(peer).is_none() => {
                self.dispute(&peer.provenance, index);
            }
            Some(_) => {
                self.disputed.remove(&id);
                return true;
            }
        }
        false
    }

    /// Ends the disputes that the `voters` settle in favor of `own`, with members that are not
    /// among the responding `peers`. An outvoted member may stop before this one has seen why.
    pub fn review_absent(&mut self, own: &MemberStatus, peers: &[&MemberStatus], voters: &Voters) {
        self.disputed.retain(|id, dispute| {
            peers.iter().any(|peer| peer.id() == *id) || !voters.uphold(own, dispute.index)
        });
    }

    fn record_agreement(&mut self, peer: &MemberStatus, index: LogIndex) {
        // While a member installs a copy, it still reports the digests of its old backend.
        let copied_at = peer.evidence().copied_at;
        if copied_at > LogIndex(0) && index >= copied_at {
            self.vetted.insert(peer.id(), copied_at);
        }

        // Agreement from before two states diverged says nothing about them.
        self.disputed.retain(|id, dispute| *id != peer.id() || index < dispute.index);
    }

    /// Begins a dispute with `peer` about the state at `index`, unless there is one already.
    pub fn dispute(&mut self, peer: &Provenance, index: LogIndex) {
        let dispute = Dispute { index, backend: Some(peer.evidence.backend) };
        self.disputed.entry(peer.identity.member_id).or_insert(dispute);
    }

    /// Returns the dispute with the backend that `peer` has now, if there is one.
    pub fn dispute_with(&self, peer: &Provenance) -> Option<Dispute> {
        let dispute = *self.disputed.get(&peer.identity.member_id)?;
        if failpoint::mutant!("disputeOutlivesData") {
            return Some(dispute);
        }

        // A lower number only shows that the peer has lost its provenance.
        let is_replaced = dispute.backend.is_some_and(|named| peer.evidence.backend > named);
        (!is_replaced).then_some(dispute)
    }

    /// Returns whether the data of `peer` is independent evidence about this member's. A copy is
    /// independent only if it has matched this member's data since it was made, because it may
    /// have been wrong from the start.
    pub fn accepts_as_witness(&self, peer: &Provenance) -> bool {
        if failpoint::mutant!("copyCountsAsWitness") {
            return true;
        }

        let is_original = peer.evidence.copied_at == LogIndex(0);
        is_original || self.vetted.get(&peer.identity.member_id) == Some(&peer.evidence.copied_at)
    }

    /// Records that the disputed backend is gone.
    pub fn replace_backend(&mut self) {
        self.backend += 1;
        self.disputed.clear();
    }

    /// Records that the backend at `index` is a copy, so that no peer counts it as a witness until
    /// their data has matched.
    pub fn mark_as_copy(&mut self, index: LogIndex) {
        self.copied_at = index.max(self.copied_at.saturating_add(1));
    }
}

/// Returns the newest index at which both members have a digest, and whether the two are equal.
pub(super) fn compare_digests(a: &MemberStatus, b: &MemberStatus) -> Option<(LogIndex, bool)> {
    let mut newest_first = a.digests.iter().rev();
    newest_first.find_map(|(index, digest)| Some((*index, b.digests.get(index)? == digest)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::{Identity, Lineage};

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
    fn outvoted_at(statuses: [&MemberStatus; 3]) -> Option<u64> {
        let voters = Voters { statuses: statuses.into(), count: 3 };
        voters.outvote(statuses[0]).map(|divergence| divergence.index.0)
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
    fn lagging_member_is_never_outvoted_and_yields_only_to_independent_witnesses() {
        let mut lagging = member(1, &[(4, 7), (8, 1)]);
        lagging.applied.index = LogIndex(8);
        let source = member(2, &[(4, 7), (90, 5)]);
        lagging.provenance.evidence.dispute(&source.provenance, LogIndex(8));
        let is_confirmed = |third: &MemberStatus| {
            Voters { statuses: vec![&lagging, &source, third], count: 3 }.confirm(&source, &lagging)
        };

        let mut third = member(3, &[(4, 7), (90, 5)]);
        assert_eq!(outvoted_at([&lagging, &source, &third]), None);
        assert!(is_confirmed(&third));
        assert!(!is_confirmed(&member(3, &[(4, 7)])));

        third.provenance.record_copy(&source.provenance, LogIndex(80));
        assert!(!is_confirmed(&third));
    }

    #[test]
    fn dispute_with_a_stopped_member_ends_once_an_independent_quorum_agrees() {
        let mut own = member(1, &[(7, 1), (8, 2)]);
        own.provenance.evidence.dispute(&member(3, &[]).provenance, LogIndex(8));
        let stays = |peer: &MemberStatus| {
            let mut evidence = own.evidence().clone();
            evidence.review_absent(&own, &[peer], &Voters { statuses: vec![&own, peer], count: 3 });
            !evidence.disputed.is_empty()
        };

        let mut witness = member(2, &[(8, 2)]);
        assert!(!stays(&witness));
        assert!(stays(&member(2, &[(7, 1)])), "the difference came later");
        assert!(stays(&member(2, &[(8, 3)])));

        witness.provenance.record_copy(&own.provenance, LogIndex(8));
        assert!(stays(&witness));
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
