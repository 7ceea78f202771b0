//! Answers whose data is right when two members of one history have different
//! [state digests](store::Digests).
//!
//! A member is *outvoted* if a quorum of voters independently has another state. A copy of a
//! database only repeats its source's errors, so it is no witness. A difference without such a
//! quorum is a *dispute*. It ends only when the two members agree again, one is outvoted, or one is
//! removed.

use crate::Provenance;
use crate::status::MemberStatus;
use api::{LogIndex, MemberId};
use std::collections::{BTreeMap, BTreeSet};

/// Minimum number of voters that can prove a member wrong. One voter against one learner does not.
const WITNESSES_MIN: usize = 2;

/// What a member remembers of the comparisons with its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Evidence {
    /// The index at which the backend was last copied from another member, or 0 if this member has
    /// applied every entry itself. It also identifies the copy, so a second copy at the same index
    /// adds one. It is `LogIndex::MAX` for a Go etcd peer, which may be a copy.
    pub copied_at: LogIndex,
    /// For each peer whose copied backend has since matched this member's, its `copied_at`.
    pub vetted: BTreeMap<MemberId, LogIndex>,
    /// The peers whose data differs from this member's although no majority shows which is right,
    /// with the index at which the difference was seen.
    pub disputed: BTreeMap<MemberId, LogIndex>,
}

/// The result of comparing a peer's state with this member's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// Both had the same state at this index.
    Agreed(LogIndex),
    /// They differed at this index, and a quorum has proved the peer wrong.
    Outvoted(LogIndex),
    /// They differed at this index, and no quorum shows which is right.
    Disputed(LogIndex),
}

/// The proof that a member's state differs from the majority's.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Divergence {
    pub index: LogIndex,
    /// The majority's state digest at `index`.
    pub digest: u64,
    /// The voters that had this digest, each of them independently.
    pub witnesses: BTreeSet<MemberId>,
}

impl Evidence {
    /// Returns the proof that a `quorum` of `voters` has outvoted `subject`, if there is one.
    pub fn against(
        subject: &MemberStatus,
        voters: &[&MemberStatus],
        quorum: usize,
    ) -> Option<Divergence> {
        if failpoint::mutant!("divergenceIgnored") {
            return None;
        }

        find_divergence(subject, voters, quorum)
            .or_else(|| find_lost_dispute(subject, voters, quorum))
    }

    /// Compares `peer` with the member `own`. Returns `None` if they have no index in common.
    pub fn compare(
        own: &MemberStatus,
        peer: &MemberStatus,
        voters: &[&MemberStatus],
        quorum: usize,
    ) -> Option<Agreement> {
        // Only a lagging peer can have found a difference in this member's database snapshot.
        if let Some(since) = unresolved_dispute(peer, own) {
            return Some(match find_lost_dispute(peer, voters, quorum) {
                Some(_) => Agreement::Outvoted(since),
                None => Agreement::Disputed(since),
            });
        }

        let (index, is_equal) = compare_digests(own, peer)?;
        if is_equal {
            Some(Agreement::Agreed(index))
        } else if find_divergence(peer, voters, quorum).is_some() {
            Some(Agreement::Outvoted(index))
        } else {
            Some(Agreement::Disputed(index))
        }
    }

    /// Remembers the result of a comparison with `peer`.
    pub fn record(&mut self, peer: &MemberStatus, agreement: Agreement) {
        let id = peer.id();

        match agreement {
            Agreement::Agreed(index) => {
                // While a member installs a copy, it still reports the digests of its old backend.
                let copied_at = peer.evidence().copied_at;
                if copied_at > LogIndex(0) && index >= copied_at {
                    self.vetted.insert(id, copied_at);
                }

                // Agreement from before two states diverged says nothing about them.
                if self.disputed.get(&id).is_some_and(|since| index >= *since) {
                    self.disputed.remove(&id);
                }
            }
            Agreement::Outvoted(_) => {
                self.disputed.remove(&id);
            }
            Agreement::Disputed(index) => self.dispute(id, index),
        }
    }

    /// Begins a dispute with `peer` about the state at `index`, unless there is one already.
    pub fn dispute(&mut self, peer: MemberId, index: LogIndex) {
        self.disputed.entry(peer).or_insert(index);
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

    /// Returns whether replacing this member's backend with that of `source` cannot erase one side
    /// of a dispute, which may be the only correct data.
    pub fn may_copy_from(&self, own_id: MemberId, source: &Provenance) -> bool {
        let are_opponents = self.disputed.contains_key(&source.identity.member_id)
            || source.evidence.disputed.contains_key(&own_id);
        let may_be_copy_of_opponent = !self.disputed.is_empty() && !self.accepts_as_witness(source);

        !are_opponents && !may_be_copy_of_opponent
    }

    /// Records that the backend becomes a copy of that of `source` at `index`. What the source
    /// knows about its data then holds for this member too.
    pub(super) fn record_copy(&mut self, own_id: MemberId, source: &Provenance, index: LogIndex) {
        self.mark_as_copy(index);

        self.vetted = source.evidence.vetted.clone();
        self.vetted.insert(source.identity.member_id, source.evidence.copied_at);

        self.disputed = source.evidence.disputed.clone();
        self.disputed.remove(&own_id);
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

/// Returns the evidence that a `quorum` of `voters` independently has another state than `subject`.
fn find_divergence(
    subject: &MemberStatus,
    voters: &[&MemberStatus],
    quorum: usize,
) -> Option<Divergence> {
    let is_opposing_witness = |voter: &&&MemberStatus| {
        subject.evidence().accepts_as_witness(&voter.provenance)
            && compare_digests(subject, voter).is_some_and(|(_, is_equal)| !is_equal)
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
    let since = *subject.evidence().disputed.get(&opponent.id())?;
    let is_comparable = compare_digests(subject, opponent).is_some_and(|(index, _)| index >= since);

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
        voter.id() != subject.id() && subject.evidence().accepts_as_witness(&voter.provenance)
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
pub(super) fn find_confirmation(
    own: &MemberStatus,
    voters: &[&MemberStatus],
    quorum: usize,
) -> Option<LogIndex> {
    let is_confirmed = |(index, digest): &(&LogIndex, &u64)| {
        voters.iter().filter(|voter| voter.digests.get(index) == Some(digest)).count() >= quorum
    };
    own.digests.iter().rev().find(is_confirmed).map(|(index, _)| *index)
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

        lagging.provenance.evidence.disputed.insert(MemberId(2), LogIndex(8));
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
