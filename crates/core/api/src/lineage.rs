//! The identity of a cluster's history.

use std::fmt;

/// Identifies one history of a cluster, from a bootstrap, a restore or `--force-new-cluster` on.
///
/// etcd derives cluster and member IDs from flags, so unrelated histories can share them. A lineage
/// has two halves of 32 bits:
///
/// * The *origin* is a hash of the data that the history started with. Each member computes it
///   alone, so members that were restored from one snapshot share it before they first connect.
/// * The *branch* tells histories with the same origin apart. It is a hash of the first request
///   that the cluster committed, and is 0 until then.
///
/// The value 0 means that the lineage is unknown, as it is for a Go etcd member.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(transparent)]
pub struct Lineage(pub u64);

impl Lineage {
    /// The lineage of a member that does not know its own.
    pub const UNKNOWN: Lineage = Lineage(0);
    /// The lineage of a cluster that was bootstrapped without data and has committed no request.
    pub const EMPTY: Lineage = Lineage(1 << 32);

    /// Returns the lineage, without a branch, of a history that starts with data of this hash.
    pub fn from_origin(hash: u32) -> Lineage {
        // 0 and 1 are the origins of `UNKNOWN` and `EMPTY`.
        Lineage(u64::from(hash.max(2)) << 32)
    }

    /// Returns a new lineage that is made of 64 `random` bits.
    pub fn from_random(random: u64) -> Lineage {
        Lineage::from_origin((random >> 32) as u32).with_branch(random as u32)
    }

    /// Returns this lineage's origin with the branch `hash`.
    pub fn with_branch(self, hash: u32) -> Lineage {
        Lineage(self.origin().0 | u64::from(hash.max(1)))
    }

    /// Returns this lineage without its branch.
    pub fn origin(self) -> Lineage {
        Lineage(self.0 >> 32 << 32)
    }

    /// Returns whether both the origin and the branch are known.
    pub fn is_complete(self) -> bool {
        self != self.origin()
    }

    /// Returns whether the two lineages are known to belong to different histories.
    pub fn conflicts_with(self, other: Lineage) -> bool {
        if self == Lineage::UNKNOWN || other == Lineage::UNKNOWN {
            return false;
        }

        if self.is_complete() && other.is_complete() {
            return self != other;
        }
        self.origin() != other.origin()
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_halves_conflict() {
        let restored = Lineage::from_origin(7);
        let cases = [
            (Lineage::UNKNOWN, restored.with_branch(1), false),
            (restored, restored.with_branch(1), false),
            (restored.with_branch(1), restored.with_branch(1), false),
            (restored.with_branch(1), restored.with_branch(2), true),
            (Lineage::EMPTY, restored, true),
            (Lineage::EMPTY, restored.with_branch(1), true),
        ];

        for (a, b, conflicts) in cases {
            assert_eq!(a.conflicts_with(b), conflicts, "{a} and {b}");
            assert_eq!(b.conflicts_with(a), conflicts, "{b} and {a}");
        }
    }

    #[test]
    fn hashes_of_zero_do_not_yield_reserved_values() {
        let lineage = Lineage::from_random(0);

        assert!(lineage.is_complete());
        assert!(lineage.conflicts_with(Lineage::EMPTY));
    }
}
