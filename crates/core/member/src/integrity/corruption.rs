//! Compares the KV hashes of members to identify corrupt ones (etcd `corrupt.go`). The runtime
//! schedules the checks and fetches the hashes.
//!
//! Hashes are compared only if both the revision and the compact revision match. Otherwise two
//! healthy members may hash different records.

use crate::Tally;
use api::{MemberId, Revision};
use std::collections::BTreeMap;
use store::KvHash;

/// A peer's response to `HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerHash {
    pub hash: u32,
    pub compact_revision: Revision,
    /// The peer's current revision.
    pub revision: Revision,
}

/// The result of comparing the members' hashes of one compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HashComparison {
    /// All peers have the same hash as this member.
    Same,
    /// No mismatch was found, but some peers did not respond or have a different compact revision.
    /// The hashes of an older compaction may still be comparable.
    Unknown,
    /// IDs of the members whose hash differs from the majority's, or just 0 if there is no
    /// majority.
    Corrupt(Vec<MemberId>),
}

/// Returns the peers that have a different hash at the same compact revision. Used by the
/// corruption check at startup.
pub fn mismatched_peers(own: KvHash, peers: &BTreeMap<MemberId, PeerHash>) -> Vec<MemberId> {
    let differs =
        |peer: &PeerHash| peer.hash != own.hash && peer.compact_revision == own.compact_revision;
    peers.iter().filter(|(_, peer)| differs(peer)).map(|(id, _)| *id).collect()
}

/// Removes the `learners` from `peers`, and returns those whose hash differs from `own`.
///
/// The cluster does not depend on a replica, so its hash must not raise an alarm, prevent a start
/// or count toward a majority. Other learners are about to vote, so their hashes must count.
pub fn exclude_learners(
    own: KvHash,
    learners: &[MemberId],
    peers: &mut BTreeMap<MemberId, Option<PeerHash>>,
) -> Vec<MemberId> {
    let mut excluded = BTreeMap::new();
    for id in learners {
        if let Some(Some(hash)) = peers.remove(id) {
            excluded.insert(*id, hash);
        }
    }

    mismatched_peers(own, &excluded)
}

/// Returns the first member that the leader's periodic check finds corrupt, and the reason.
///
/// `before` is the leader's hash when the peers were queried. `after` and `newest` are its hash and
/// revision after a subsequent linearizable read, when no peer's response can be ahead of it.
pub fn find_corrupt_member(
    own: MemberId,
    before: KvHash,
    (after, newest): (KvHash, Revision),
    peers: &BTreeMap<MemberId, PeerHash>,
) -> Option<(MemberId, &'static str)> {
    let same_revisions =
        |a: KvHash, b: KvHash| (a.revision, a.compact_revision) == (b.revision, b.compact_revision);
    if same_revisions(before, after) && before.hash != after.hash {
        return Some((own, "found hash mismatch"));
    }

    peers.iter().find_map(|(id, peer)| {
        let reason = if peer.revision > newest {
            "revision from follower must be less than or equal to leader's"
        } else if peer.compact_revision > after.compact_revision {
            "compact revision from follower must be less than or equal to leader's"
        } else if peer.compact_revision == before.compact_revision && peer.hash != before.hash {
            "same compact revision then hashes must match"
        } else {
            return None;
        };
        Some((*id, reason))
    })
}

/// Compares the members' hashes of one compaction. `peers` has an entry for every checked peer,
/// which is `None` if that member did not respond.
pub fn compare_compaction(
    own: MemberId,
    hash: KvHash,
    peers: &BTreeMap<MemberId, Option<PeerHash>>,
) -> HashComparison {
    let comparable = |peer: &Option<PeerHash>| {
        peer.filter(|peer| peer.compact_revision == hash.compact_revision)
    };
    let known: Vec<(MemberId, u32)> =
        peers.iter().filter_map(|(id, peer)| Some((*id, comparable(peer)?.hash))).collect();

    let tally = Tally::from_iter([(own, hash.hash)].into_iter().chain(known.iter().copied()));
    if tally.0.len() == 1 {
        if failpoint::mutant!("silenceCountsAsSame") {
            return HashComparison::Same;
        }

        let all_responded = known.len() == peers.len();
        return if all_responded { HashComparison::Same } else { HashComparison::Unknown };
    }

    let Some((majority, _)) = tally.majority(peers.len() + 1) else {
        return HashComparison::Corrupt(vec![MemberId::NONE]);
    };

    let minority = tally.0.iter().filter(|(hash, _)| *hash != majority);
    HashComparison::Corrupt(minority.flat_map(|(_, ids)| ids.clone()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u64 = 1;

    fn own(hash: u32, revision: i64, compact_revision: i64) -> KvHash {
        KvHash { hash, revision: Revision(revision), compact_revision: Revision(compact_revision) }
    }

    fn peer(hash: u32, revision: i64, compact_revision: i64) -> PeerHash {
        PeerHash {
            hash,
            compact_revision: Revision(compact_revision),
            revision: Revision(revision),
        }
    }

    #[test]
    fn corrupt_or_silent_learner_does_not_affect_the_voters_result() {
        let hash = own(7, 9, 3);
        let mut peers = BTreeMap::from([
            (MemberId(2), Some(peer(7, 9, 3))),
            (MemberId(3), Some(peer(8, 9, 3))),
            (MemberId(4), None),
        ]);

        assert_eq!(exclude_learners(hash, &[MemberId(3), MemberId(4)], &mut peers), [MemberId(3)]);
        assert_eq!(compare_compaction(MemberId(OWN), hash, &peers), HashComparison::Same);
    }

    #[test]
    fn initial_check_compares_only_at_same_compact_revision() {
        let peers = [(2, peer(7, 9, 3)), (3, peer(8, 9, 3)), (4, peer(8, 9, 4))]
            .map(|(id, hash)| (MemberId(id), hash))
            .into();
        assert_eq!(mismatched_peers(own(7, 9, 3), &peers), [MemberId(3)]);
        assert_eq!(mismatched_peers(own(8, 9, 4), &peers), []);
    }

    #[test]
    fn periodic_check_flags_peers_that_are_ahead_or_mismatched() {
        let healthy = peer(7, 9, 3);
        let find = |after: KvHash, newest, second: PeerHash| {
            find_corrupt_member(
                MemberId(OWN),
                own(7, 9, 3),
                (after, newest),
                &[(MemberId(2), healthy), (MemberId(3), second)].into(),
            )
            .map(|(id, _)| id)
        };

        let after = own(7, 9, 3);
        assert_eq!(find(after, Revision(9), healthy), None);
        assert_eq!(
            find(own(6, 9, 3), Revision(9), healthy),
            Some(MemberId(OWN)),
            "the leader's own hash changed at the same revision"
        );
        assert_eq!(
            find(own(6, 10, 3), Revision(10), healthy),
            None,
            "the leader's revision advanced"
        );
        assert_eq!(
            find(after, Revision(9), peer(7, 10, 3)),
            Some(MemberId(3)),
            "the peer is ahead of the leader"
        );
        assert_eq!(
            find(after, Revision(9), peer(1, 9, 4)),
            Some(MemberId(3)),
            "the peer compacted further than the leader"
        );
        assert_eq!(
            find(own(5, 9, 4), Revision(9), peer(1, 9, 4)),
            None,
            "the leader compacted during the check"
        );
        assert_eq!(
            find(after, Revision(9), peer(8, 9, 3)),
            Some(MemberId(3)),
            "the peer's hash differs"
        );
        assert_eq!(
            find(after, Revision(9), peer(8, 9, 2)),
            None,
            "the peer has an older compact revision"
        );
    }

    #[test]
    fn compaction_hash_minority_is_corrupt() {
        let hash = own(7, 9, 3);
        let compare = |peers: &[(u64, Option<PeerHash>)]| {
            compare_compaction(
                MemberId(OWN),
                hash,
                &peers.iter().map(|&(id, hash)| (MemberId(id), hash)).collect(),
            )
        };

        let same = Some(peer(7, 20, 3));
        let other = Some(peer(8, 20, 3));
        let third = Some(peer(9, 20, 3));
        let other_compaction = Some(peer(8, 20, 4));

        assert_eq!(compare(&[]), HashComparison::Same);
        assert_eq!(compare(&[(2, same), (3, same)]), HashComparison::Same);
        assert_eq!(compare(&[(2, same), (3, None)]), HashComparison::Unknown);
        assert_eq!(compare(&[(2, same), (3, other_compaction)]), HashComparison::Unknown);
        assert_eq!(compare(&[(2, same), (3, other)]), HashComparison::Corrupt(vec![MemberId(3)]));
        assert_eq!(
            compare(&[(2, other), (3, other)]),
            HashComparison::Corrupt(vec![MemberId(OWN)]),
            "the leader is in the minority"
        );
        assert_eq!(
            compare(&[(2, third), (3, other)]),
            HashComparison::Corrupt(vec![MemberId::NONE])
        );
        assert_eq!(
            compare(&[(2, other), (3, None)]),
            HashComparison::Corrupt(vec![MemberId::NONE]),
            "neither hash has a majority"
        );
        assert_eq!(compare(&[(2, other)]), HashComparison::Corrupt(vec![MemberId::NONE]));
    }
}
