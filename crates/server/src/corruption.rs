//! Compares the KV hashes of members to identify corrupt ones (etcd `corrupt.go`). The driver schedules the checks and fetches the hashes.
//!
//! Hashes are compared only if both the revision and the compact revision match. Otherwise two healthy members may hash different records.

use std::collections::BTreeMap;
use store::KvHash;

/// A peer's response to `HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerHash {
    pub hash: u32,
    pub compact_revision: i64,
    /// The peer's current revision.
    pub revision: i64,
}

/// The result of comparing the members' hashes of one compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All peers have the same hash as this member.
    Same,
    /// Some peers did not respond or have a different compact revision. An older compaction may still be comparable.
    Unknown,
    /// IDs of the members whose hash differs from the majority's, or just 0 if there is no majority.
    Corrupt(Vec<u64>),
}

/// Returns the peers that have a different hash at the same compact revision. Used by the corruption check at startup.
pub fn differing(own: KvHash, peers: &BTreeMap<u64, PeerHash>) -> Vec<u64> {
    let differs = |peer: &PeerHash| peer.hash != own.hash && peer.compact_revision == own.compact_revision;
    peers.iter().filter(|(_, peer)| differs(peer)).map(|(id, _)| *id).collect()
}

/// Returns the first member that the leader's periodic check finds corrupt, and the reason.
///
/// `before` is the leader's hash when the peers were queried. `after` and `newest` are its hash and revision after a subsequent linearizable read, when no peer's response can be ahead of it.
pub fn suspect(
    own: u64,
    before: KvHash,
    (after, newest): (KvHash, i64),
    peers: &BTreeMap<u64, PeerHash>,
) -> Option<(u64, &'static str)> {
    let same_place = |a: KvHash, b: KvHash| (a.revision, a.compact_revision) == (b.revision, b.compact_revision);
    if same_place(before, after) && before.hash != after.hash {
        return Some((own, "found hash mismatch"));
    }
    peers.iter().find_map(|(id, peer)| {
        let why = if peer.revision > newest {
            "revision from follower must be less than or equal to leader's"
        } else if peer.compact_revision > after.compact_revision {
            "compact revision from follower must be less than or equal to leader's"
        } else if peer.compact_revision == before.compact_revision && peer.hash != before.hash {
            "same compact revision then hashes must match"
        } else {
            return None;
        };
        Some((*id, why))
    })
}

/// Compares the members' hashes of one compaction. `peers` has an entry for every other member, which is `None` if that member did not respond.
pub fn compare_compaction(own: u64, hash: KvHash, peers: &BTreeMap<u64, Option<PeerHash>>) -> Verdict {
    let answered = |peer: &Option<PeerHash>| peer.filter(|peer| peer.compact_revision == hash.compact_revision);
    let known: Vec<(u64, u32)> = peers.iter().filter_map(|(id, peer)| Some((*id, answered(peer)?.hash))).collect();
    let mut by_hash = BTreeMap::from([(hash.hash, vec![own])]);
    for (id, hash) in &known {
        by_hash.entry(*hash).or_default().push(*id);
    }
    if by_hash.len() == 1 {
        let all_told = known.len() == peers.len() || failpoint::mutant!("silenceCountsAsSame");
        return if all_told { Verdict::Same } else { Verdict::Unknown };
    }
    let members = peers.len() + 1;
    let quorum = members / 2 + 1;
    let majority = by_hash.iter().find(|(_, members)| members.len() >= quorum).map(|(hash, _)| *hash);
    let others = by_hash.into_iter().filter(|(hash, _)| Some(*hash) != majority).flat_map(|(_, members)| members);
    match majority {
        Some(_) => Verdict::Corrupt(others.collect()),
        None => Verdict::Corrupt(vec![0]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u64 = 1;

    fn own(hash: u32, revision: i64, compact_revision: i64) -> KvHash {
        KvHash { hash, revision, compact_revision }
    }

    fn peer(hash: u32, revision: i64, compact_revision: i64) -> PeerHash {
        PeerHash { hash, compact_revision, revision }
    }

    #[test]
    fn a_start_is_refused_for_another_hash_at_the_same_compaction_only() {
        let peers = [(2, peer(7, 9, 3)), (3, peer(8, 9, 3)), (4, peer(8, 9, 4))].into();
        assert_eq!(differing(own(7, 9, 3), &peers), [3]);
        assert_eq!(differing(own(8, 9, 4), &peers), [] as [u64; 0]);
    }

    #[test]
    fn a_leader_suspects_what_is_ahead_of_it_or_differs() {
        let sound = peer(7, 9, 3);
        let find = |after: KvHash, newest, second: PeerHash| {
            suspect(OWN, own(7, 9, 3), (after, newest), &[(2, sound), (3, second)].into()).map(|(id, _)| id)
        };
        let after = own(7, 9, 3);
        assert_eq!(find(after, 9, sound), None);
        assert_eq!(find(own(6, 9, 3), 9, sound), Some(OWN), "the leader's own hash changed at the same revision");
        assert_eq!(find(own(6, 10, 3), 10, sound), None, "the leader's revision advanced");
        assert_eq!(find(after, 9, peer(7, 10, 3)), Some(3), "the peer is ahead of the leader");
        assert_eq!(find(after, 9, peer(1, 9, 4)), Some(3), "the peer compacted further than the leader");
        assert_eq!(find(own(5, 9, 4), 9, peer(1, 9, 4)), None, "the leader compacted during the check");
        assert_eq!(find(after, 9, peer(8, 9, 3)), Some(3), "the peer's hash differs");
        assert_eq!(find(after, 9, peer(8, 9, 2)), None, "the peer has an older compact revision");
    }

    #[test]
    fn the_minority_of_a_compaction_is_corrupt() {
        let hash = own(7, 9, 3);
        let verdict =
            |peers: &[(u64, Option<PeerHash>)]| compare_compaction(OWN, hash, &peers.iter().copied().collect());
        let (same, other, third) = (Some(peer(7, 20, 3)), Some(peer(8, 20, 3)), Some(peer(9, 20, 3)));
        let elsewhere = Some(peer(8, 20, 4));
        assert_eq!(verdict(&[]), Verdict::Same);
        assert_eq!(verdict(&[(2, same), (3, same)]), Verdict::Same);
        assert_eq!(verdict(&[(2, same), (3, None)]), Verdict::Unknown);
        assert_eq!(verdict(&[(2, same), (3, elsewhere)]), Verdict::Unknown);
        assert_eq!(verdict(&[(2, same), (3, other)]), Verdict::Corrupt(vec![3]));
        assert_eq!(verdict(&[(2, other), (3, other)]), Verdict::Corrupt(vec![OWN]), "the leader is in the minority");
        assert_eq!(verdict(&[(2, third), (3, other)]), Verdict::Corrupt(vec![0]));
        assert_eq!(verdict(&[(2, other), (3, None)]), Verdict::Corrupt(vec![0]), "neither hash has a majority");
        assert_eq!(verdict(&[(2, other)]), Verdict::Corrupt(vec![0]));
    }
}
