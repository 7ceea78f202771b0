//! State digests, which let members compare their replicated state without reading it.
//!
//! A digest covers every stored version of every key, the number of live keys, the revision, the
//! compact revision, the lease IDs, and the users and roles without their passwords. It is built
//! from sums that each change of a key updates in O(1), and depends only on the state, not on how
//! the member reached it. Tombstones are left out, because etcd versions differ in which ones a
//! compaction keeps. There is no digest while a compaction runs, because members delete records at
//! different times.
//!
//! Members are rarely at the same index, so each keeps digests at exponentially growing distances:
//! for each k, that of the latest index with exactly k trailing zero bits. Members that are `n`
//! entries apart then usually share one within the last few multiples of `n` entries.
//!
//! Members of different releases compare digests. Changing what a digest covers therefore needs a
//! new version in the path from which peers fetch them.

use super::set_hash::{SetHash, mix};
use crate::backend::RecordTable;
use crate::state::{Applied, DIGESTS_KEPT};
use api::{Lineage, LogIndex, Revision};
use std::collections::BTreeMap;

/// Digests of a member's state, by the raft index at which it had that state.
pub type Digests = BTreeMap<LogIndex, u64>;

impl Applied {
    /// Returns the digests of this state and of up to 19 earlier ones. Members with the same data
    /// have the same digest at each index.
    pub fn digests(&self) -> Digests {
        self.digests.into_iter().filter(|(index, _)| *index > LogIndex(0)).collect()
    }

    /// Keeps the digest of this state, which has `live_keys` keys. `contents` is the hash of all
    /// its records and leases.
    pub(crate) fn record_digest(&mut self, contents: SetHash, live_keys: u64) {
        let parts = [
            live_keys,
            self.revision.0 as u64,
            self.compact_revision.0 as u64,
            self.auth.revision(),
            self.auth.is_enabled().into(),
            self.auth.contents_hash.into(),
        ];

        let slot = (self.index.0.trailing_zeros() as usize).min(DIGESTS_KEPT - 1);
        self.digests[slot] = (self.index, contents.digest_with(parts));
    }

    /// Returns the lineage of a history that starts with this state, whose records are `records`.
    pub(crate) fn origin(&self, records: &RecordTable) -> Lineage {
        let has_leases = self.leases.iter().next().is_some();
        let is_pristine = self.revision == Revision(1) && self.auth.revision() <= 1 && !has_leases;
        if is_pristine {
            return Lineage::EMPTY;
        }

        // Hash the current values and the leases, then mix in the store and auth revisions.
        let mut contents = self.hash_live_records(records);
        for (id, _) in self.leases.iter() {
            contents.toggle_lease(*id);
        }

        let parts = [self.revision.0 as u64, self.auth.revision()];
        let hash = parts.into_iter().fold(contents.0, |hash, part| mix(mix(hash) ^ part));
        Lineage::from_origin(hash as u32)
    }
}
