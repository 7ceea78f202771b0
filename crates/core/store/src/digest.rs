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

use crate::index::Rev;
use crate::records::RecordInfo;
use crate::{Applied, Store};
use api::{LeaseId, Lineage, LogIndex, Revision};
use std::collections::BTreeMap;

/// Number of digests that a member keeps. It suffices for a lag of about 100,000 entries.
const KEPT: usize = 20;

/// Digests of a member's state, by the raft index at which it had that state.
pub type Digests = BTreeMap<LogIndex, u64>;

/// The kept digests, by the number of trailing zero bits in their index. Index 0 means unused.
pub(crate) type RecentDigests = [(LogIndex, u64); KEPT];

/// The finalizer of SplitMix64, in which every input bit affects every output bit.
pub(crate) fn mix(mut x: u64) -> u64 {
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

/// A hash of a set of records and leases, independent of their order.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SetHash(u64);

impl SetHash {
    /// Adds a record that is not in the set, or removes one that is.
    pub fn toggle_record(&mut self, record: &RecordInfo) {
        // `snapshot restore --bump-revision` writes an empty record, which only Go etcd's
        // compactions keep.
        if !record.tombstone && record.len > 0 {
            self.toggle(u64::from(record.len) << 32 | u64::from(record.crc));
        }
    }

    /// Adds a lease that is not in the set, or removes one that is.
    pub fn toggle_lease(&mut self, id: LeaseId) {
        self.toggle(id.0 as u64);
    }

    /// Adds an element that is not in the set, or removes one that is.
    pub fn toggle(&mut self, element: u64) {
        self.0 ^= mix(element);
    }

    /// Returns a hash of the set and of `parts`.
    pub fn digest_with(self, parts: impl IntoIterator<Item = u64>) -> u64 {
        parts.into_iter().fold(self.0, |digest, part| mix(digest) ^ part)
    }

    /// Removes the elements of `subset`.
    pub fn remove_all(&mut self, subset: SetHash) {
        self.0 ^= subset.0;
    }
}

impl Store {
    /// Returns the lineage of a history that starts with this state. The store must have no
    /// unflushed changes.
    ///
    /// Only current values count, so the result does not change while a compaction runs.
    ///
    /// # Panics
    /// Panics if a change of a key is unflushed.
    pub fn origin(&self) -> Lineage {
        let backend = &self.state.backend;
        let is_flushed = backend.active.revs.is_empty() && backend.frozen.revs.is_empty();
        assert!(is_flushed, "the origin cannot cover unflushed records");

        let state = &self.state;
        let has_leases = state.leases.iter().next().is_some();
        let is_pristine =
            state.revision == Revision(1) && state.auth.revision() <= 1 && !has_leases;
        if is_pristine {
            return Lineage::EMPTY;
        }

        // Hash the current values and the leases, then mix in the store and auth revisions.
        let mut contents = self.hash_live_records();
        for (id, _) in state.leases.iter() {
            contents.toggle_lease(*id);
        }

        let parts = [state.revision.0 as u64, state.auth.revision()];
        let hash = parts.into_iter().fold(contents.0, |hash, part| mix(mix(hash) ^ part));
        Lineage::from_origin(hash as u32)
    }

    /// Computes the digest of a store that has just been opened.
    pub(crate) fn restore_digest(&mut self) {
        for record in self.records.iter_from(Rev::default()) {
            self.contents.toggle_record(&record);
        }
        for (id, _) in self.state.leases.iter() {
            self.contents.toggle_lease(*id);
        }

        self.record_digest();
    }

    /// Records the digest of the current state. No entry may be partially applied.
    pub(crate) fn record_digest(&mut self) {
        assert!(!self.has_partial_apply(), "a partially applied entry has no digest");

        let mut is_compacting = self.compaction.is_some();
        if failpoint::mutant!("digestDuringCompaction") {
            is_compacting = false;
        }
        if is_compacting {
            return;
        }

        let state = &mut self.state;
        let parts = [
            self.live_keys.count,
            state.revision.0 as u64,
            state.compact_revision.0 as u64,
            state.auth.revision(),
            state.auth.is_enabled().into(),
            state.auth.contents_hash().into(),
        ];
        let digest = self.contents.digest_with(parts);

        let slot = (state.index.0.trailing_zeros() as usize).min(KEPT - 1);
        state.digests[slot] = (state.index, digest);
    }
}

impl Applied {
    /// Returns the digests of this state and of up to 19 earlier ones. Members with the same data
    /// have the same digest at each index.
    pub fn digests(&self) -> Digests {
        self.digests.into_iter().filter(|(index, _)| *index > LogIndex(0)).collect()
    }
}
