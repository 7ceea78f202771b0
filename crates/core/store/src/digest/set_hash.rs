//! The hash of a set, from which both digests are built.

use crate::backend::RecordInfo;
use api::LeaseId;

/// The finalizer of SplitMix64, in which every input bit affects every output bit.
pub(crate) fn mix(mut x: u64) -> u64 {
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

/// A hash of a set of records and leases, independent of their order.
#[derive(Clone, Copy, Debug, Default)]
pub struct SetHash(pub(super) u64);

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
