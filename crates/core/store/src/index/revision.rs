//! Revisions, and what the index knows about each.

use api::Revision;
use api::pb::mvccpb::KeyValue;
use std::collections::BTreeMap;

/// An MVCC revision: the main revision and the sub-revision of a change within it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rev {
    pub main: Revision,
    pub sub: i64,
}

/// One revision of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Item {
    pub rev: Rev,
    pub created: Revision,
    /// The key's version at this revision, or 0 for a tombstone.
    pub version: i64,
    /// Length of the encoded `KeyValue` in bytes, or 0 for a tombstone.
    pub size: u32,
}

impl Item {
    /// Returns a `KeyValue` with only the revisions and the version set.
    pub fn without_value(&self) -> KeyValue {
        KeyValue {
            create_revision: self.created.0,
            mod_revision: self.rev.main.0,
            version: self.version,
            ..KeyValue::default()
        }
    }
}

/// The location of a key-value pair in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredValue {
    pub(crate) rev: Rev,
    /// Length of the encoded pair, in bytes.
    pub(crate) size: u32,
}

impl StoredValue {
    /// Returns the revision at which the value was written.
    pub fn revision(&self) -> Revision {
        self.rev.main
    }
}

/// A set of revisions, stored as a sparse bitmap.
#[derive(Clone, Debug, Default)]
pub struct RevSet(BTreeMap<(i64, Option<i64>), u64>);

impl RevSet {
    /// Returns the map key of the 64-bit word that holds the bit for `rev`, and the mask of that
    /// bit. Revisions with sub-revision 0 are grouped by main revision. Others are grouped by
    /// sub-revision, because one DeleteRange can create a million of them.
    fn locate(rev: Rev) -> ((i64, Option<i64>), u64) {
        match rev.sub {
            0 => ((rev.main.0.div_euclid(64), None), 1 << rev.main.0.rem_euclid(64)),
            sub => ((rev.main.0, Some(sub.div_euclid(64))), 1 << sub.rem_euclid(64)),
        }
    }

    pub fn insert(&mut self, rev: Rev) {
        let (word, bit) = RevSet::locate(rev);
        *self.0.entry(word).or_default() |= bit;
    }

    pub fn contains(&self, rev: Rev) -> bool {
        let (word, bit) = RevSet::locate(rev);
        self.0.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    /// Iterates over the revisions in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = Rev> {
        self.0.iter().flat_map(|(&(high, low), &bits)| {
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| match low {
                None => Rev { main: Revision(high * 64 + bit), sub: 0 },
                Some(word) => Rev { main: Revision(high), sub: word * 64 + bit },
            })
        })
    }
}
