//! The in-memory index from each key to its revisions, with constant-time access to a key's latest
//! revision.

use crate::key_history::KeyHistory;
use crate::tree::{Strings, Tree, Weighted};
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use std::collections::BTreeMap;

/// Cost of modifying a key during index compaction, relative to scanning one. A modification copies
/// a path through the tree.
const SCANS_PER_CHANGE: usize = 32;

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
}

impl Item {
    /// Returns a `KeyValue` with only the revisions and the version set.
    pub fn without_value(&self) -> KeyValue {
        let (create_revision, mod_revision) = (self.created, self.rev.main);
        KeyValue {
            create_revision: create_revision.0,
            mod_revision: mod_revision.0,
            version: self.version,
            ..KeyValue::default()
        }
    }
}

/// An ordered map from each key to its revision history.
#[derive(Clone, Debug, Default)]
pub struct KeyIndex(Tree<Strings, KeyHistory>);

/// A batch of revisions to load into the index. They are inserted in key order, so that adjacent
/// keys share a tree traversal.
#[derive(Debug, Default)]
pub struct Batch {
    keys: Vec<u8>,
    /// Each revision, with the start and end offsets of its key in `keys`.
    items: Vec<(usize, usize, Item)>,
}

impl Batch {
    /// Number of revisions at which a batch is full. This bounds memory use while the index is
    /// rebuilt at startup.
    const ITEMS: usize = 64 << 10;
    /// Total size of the keys, in bytes, at which a batch is full.
    const BYTES: usize = 4 << 20;

    pub fn push(&mut self, key: &[u8], item: Item) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.items.push((start, self.keys.len(), item));
    }

    pub fn is_full(&self) -> bool {
        self.items.len() >= Batch::ITEMS || self.keys.len() >= Batch::BYTES
    }
}

/// The key range `[key, end)`, with the semantics of etcd's `key` and `range_end` fields.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a> {
    pub key: &'a Bytes,
    pub end: &'a Bytes,
}

impl Span<'_> {
    /// Returns whether the span selects a single key.
    pub fn is_point(&self) -> bool {
        self.end.is_empty()
    }

    fn open_ended(&self) -> bool {
        self.end.as_ref() == [0]
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self.is_point() {
            true => key == self.key.as_ref(),
            false => key >= self.key.as_ref() && (self.open_ended() || key < self.end.as_ref()),
        }
    }
}

impl KeyIndex {
    pub fn get(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.0.get(key)
    }

    /// Records a put and returns the key's create revision and new version.
    pub fn put(&mut self, key: &[u8], rev: Rev) -> (Revision, i64) {
        self.0.update(key, |slot| {
            let (created, version) = match slot {
                Some(h) if h.last.version > 0 => (h.last.created, h.last.version.wrapping_add(1)),
                _ => (rev.main, 1),
            };
            append(slot, Item { rev, created, version });
            (created, version)
        })
    }

    pub fn tombstone(&mut self, key: &[u8], rev: Rev) {
        self.0.update(key, |slot| append(slot, Item { rev, created: Revision(0), version: 0 }));
    }

    /// Inserts a batch of revisions read at startup, and clears the batch. Each key's revisions
    /// must be in ascending order, also across batches.
    pub fn restore(&mut self, batch: &mut Batch) {
        let Batch { keys, items } = batch;
        let key = |&(start, end, _): &(usize, usize, Item)| &keys[start..end];
        // The sort must be stable to keep each key's revisions in order.
        items.sort_by(|a, b| key(a).cmp(key(b)));
        self.0.update_ascending(items.iter().map(|item| (key(item), item.2)), extend);
        keys.clear();
        items.clear();
    }

    /// Iterates in ascending order over the keys in `span` that exist at revision `main`.
    pub fn live<'a>(
        &'a self,
        span: Span<'a>,
        main: Revision,
    ) -> impl Iterator<Item = (&'a [u8], Item)> + 'a {
        self.all(span)
            .filter_map(move |(key, h)| Some((key, h.at(main)?)))
            .filter(|(_, item)| item.version > 0)
    }

    /// Drops the index one leaf at a time, calling `step` after each leaf that is freed.
    pub fn drop_incrementally(self, step: &dyn Fn()) {
        self.0.drop_incrementally(step);
    }

    /// Iterates in ascending order over the keys in `span`, including deleted ones.
    pub fn all<'a>(
        &'a self,
        span: Span<'a>,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyHistory)> + 'a {
        // Look up a single key directly, to avoid allocating an iterator stack.
        let one = span.is_point().then(|| Some((span.key.as_ref(), self.get(span.key)?))).flatten();
        let many = (!span.is_point()).then(|| self.0.range_from(span.key));
        let many = many.into_iter().flatten().take_while(move |(key, _)| span.contains(key));
        one.into_iter().chain(many)
    }

    /// Counts the keys in `span` that exist at the latest revision, in O(log n).
    pub fn count(&self, span: Span<'_>) -> usize {
        if span.is_point() {
            return self.get(span.key).map_or(0, Weighted::weight);
        }
        if !span.open_ended() && span.end <= span.key {
            return 0;
        }
        let to = if span.open_ended() { self.0.weight() } else { self.0.weight_before(span.end) };
        to - self.0.weight_before(span.key)
    }

    /// Compacts part of the index at revision `main`, starting at key `from`. Scans at most `max`
    /// keys, fewer if they need changes, and removes at most `max` groups of about 30 revisions.
    /// Adds the surviving revisions to `kept`. Returns the key to resume at, or `None` when
    /// finished.
    pub fn compact(
        &mut self,
        main: Revision,
        from: &Bytes,
        max: usize,
        kept: &mut KeepSet,
    ) -> Option<Bytes> {
        let (mut old, mut next) = (Vec::new(), None);
        for (n, (key, history)) in self.0.range_from(from).enumerate() {
            if n + old.len() * SCANS_PER_CHANGE >= max {
                next = Some(Bytes::copy_from_slice(key));
                break;
            }
            history.kept(main).into_iter().for_each(|rev| kept.insert(rev));
            if history.needs_compaction(main) {
                old.push(Bytes::copy_from_slice(key));
            }
        }
        let mut budget = max;
        for key in old {
            if !self
                .0
                .update(&key, |slot| slot.as_mut().is_none_or(|h| h.compact(main, &mut budget)))
            {
                return Some(key);
            }
            if self.get(&key).is_some_and(|h| h.is_fully_compacted(main)) {
                self.0.remove(&key);
            }
        }
        next
    }
}

/// A sparse bitmap of the revisions at or below the compaction revision whose records must be kept.
#[derive(Debug, Default)]
pub struct KeepSet(BTreeMap<(i64, Option<i64>), u64>);

impl KeepSet {
    /// Returns the map key of the 64-bit word that holds the bit for `rev`, and the mask of that
    /// bit. Revisions with sub-revision 0 are grouped by main revision. Others are grouped by
    /// sub-revision, because one DeleteRange can create a million of them.
    fn locate(rev: Rev) -> ((i64, Option<i64>), u64) {
        match rev.sub {
            0 => ((rev.main.0.div_euclid(64), None), 1 << rev.main.0.rem_euclid(64)),
            sub => ((rev.main.0, Some(sub.div_euclid(64))), 1 << sub.rem_euclid(64)),
        }
    }

    fn insert(&mut self, rev: Rev) {
        let (word, bit) = KeepSet::locate(rev);
        *self.0.entry(word).or_default() |= bit;
    }

    pub fn contains(&self, rev: Rev) -> bool {
        let (word, bit) = KeepSet::locate(rev);
        self.0.get(&word).is_some_and(|bits| bits & bit != 0)
    }

    /// Returns whether the set is empty, which is exactly when Go etcd's `keep` map is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Adds the revision of a new write, which must be the key's latest.
fn append(slot: &mut Option<KeyHistory>, item: Item) {
    if let Some(KeyHistory { last, .. }) = slot {
        assert!(item.rev > last.rev, "{item:?} does not follow the key's latest {last:?}");
    }
    extend(slot, item);
}

fn extend(slot: &mut Option<KeyHistory>, item: Item) {
    match slot {
        Some(history) => history.push(item),
        None => *slot = Some(KeyHistory::new(item)),
    }
}
