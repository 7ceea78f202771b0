//! The in-memory index from each key to its revisions, with constant-time access to a key's latest
//! revision.

use super::key_history::KeyHistory;
use super::revision::{Item, Rev, RevSet, StoredValue};
use crate::tree::{Strings, Summary, Tree, Weighted};
use api::pb::mvccpb::KeyValue;
use api::{LeaseId, Revision};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Cost of modifying a key during index compaction, relative to scanning one. A modification copies
/// a path through the tree.
const SCANS_PER_CHANGE: usize = 32;
/// Maximum number of paged lists whose counts are remembered.
const PAST_COUNTS_MAX: usize = 128;
/// Maximum total length of a range's start and end, in bytes, for its count to be remembered.
const PAST_COUNT_KEY_BYTES: usize = 8 << 10;

/// The values that a key had before a write. They differ if a transaction writes the key twice.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replaced {
    pub current: Option<StoredValue>,
    /// The value at the previous main revision.
    pub previous: Option<StoredValue>,
    /// The lease to which the key was attached.
    pub lease: LeaseId,
}

/// An ordered map from each key to its revision history.
#[derive(Clone, Debug, Default)]
pub struct KeyIndex {
    tree: Tree<Strings, KeyHistory>,
    /// Total length of the keys, including deleted ones.
    key_bytes: usize,
    /// Recent results of [`KeyIndex::count_at`], oldest first. All clones share them, because the
    /// past does not change.
    past_counts: Arc<Mutex<VecDeque<PastCount>>>,
}

/// The number of keys that the range `[key, end)` had at `revision`.
#[derive(Debug)]
struct PastCount {
    revision: Revision,
    key: Bytes,
    end: Bytes,
    count: usize,
}

/// A batch of revisions to load into the index. They are inserted in key order, so that adjacent
/// keys share a tree traversal.
#[derive(Debug, Default)]
pub struct Batch {
    keys: Vec<u8>,
    /// Each revision and its lease, after the position of its key in `keys`.
    items: Vec<(Range<usize>, Item, LeaseId)>,
}

impl Batch {
    /// Number of revisions at which a batch is full. This bounds memory use while the index is
    /// rebuilt at startup.
    const ITEMS: usize = 64 << 10;
    /// Total size of the keys, in bytes, at which a batch is full.
    const BYTES: usize = 4 << 20;

    pub fn push(&mut self, key: &[u8], item: Item, lease: LeaseId) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.items.push((start..self.keys.len(), item, lease));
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
    pub fn new(tree: Tree<Strings, KeyHistory>) -> KeyIndex {
        let key_bytes = tree.iter().map(|(key, _)| key.len()).sum();
        KeyIndex { tree, key_bytes, past_counts: Arc::default() }
    }

    /// Returns the number of keys, including deleted ones.
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    /// Returns the total length of the keys, including deleted ones.
    pub fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// Returns the number of keys that are deleted or have older revisions.
    pub fn with_history(&self) -> usize {
        self.tree.summary().compactable as usize
    }

    /// Iterates in ascending order over all keys from `from` onward, including deleted ones.
    pub fn iter_from(&self, from: &[u8]) -> impl Iterator<Item = (&[u8], &KeyHistory)> {
        self.tree.range_from(from)
    }

    pub fn get(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.tree.get(key)
    }

    /// Records a put that attaches the key to `lease`, and sets the create revision and version of
    /// `kv`.
    pub fn put(&mut self, key: &[u8], rev: Rev, lease: LeaseId, kv: &mut KeyValue) -> Replaced {
        self.tree.update(key, |slot| {
            if slot.is_none() {
                self.key_bytes += key.len();
            }

            let (created, version) = match slot {
                Some(h) if h.last.version > 0 => (h.last.created, h.last.version.wrapping_add(1)),
                _ => (rev.main, 1),
            };
            kv.create_revision = created.0;
            kv.version = version;

            let size = prost::Message::encoded_len(kv) as u32;
            append(slot, Item { rev, created, version, size }, lease)
        })
    }

    /// Records a deletion.
    pub fn tombstone(&mut self, key: &[u8], rev: Rev) -> Replaced {
        self.tree.update(key, |slot| {
            if slot.is_none() {
                self.key_bytes += key.len();
            }
            append(slot, Item { rev, ..Item::default() }, LeaseId::NONE)
        })
    }

    /// Detaches `key`, which must be in the index, from its lease.
    pub fn clear_lease(&mut self, key: &[u8]) {
        self.tree.update(key, |slot| {
            slot.as_mut().expect("only an indexed key has a lease").lease = LeaseId::NONE;
        });
    }

    /// Inserts a batch of revisions read at startup, and clears the batch. Each key's revisions
    /// must be in ascending order, also across batches.
    pub fn restore(&mut self, batch: &mut Batch) {
        let Batch { keys, items } = batch;
        let key = |position: &Range<usize>| &keys[position.clone()];

        // The sort must be stable to keep each key's revisions in order.
        items.sort_by(|(a, ..), (b, ..)| key(a).cmp(key(b)));
        let sorted = items.iter().map(|(at, item, lease)| (key(at), (at.len(), *item, *lease)));
        self.tree.update_ascending(sorted, |slot, (key_len, item, lease)| {
            if slot.is_none() {
                self.key_bytes += key_len;
            }
            extend(slot, item, lease);
        });

        keys.clear();
        items.clear();
    }

    /// Iterates in ascending order over the keys in `span` that exist at revision `main`.
    pub fn live<'a>(
        &'a self,
        span: Span<'a>,
        main: Revision,
    ) -> impl Iterator<Item = (&'a [u8], Item)> + 'a {
        self.live_with_history(span, main).map(|(key, item, _)| (key, item))
    }

    /// Like [`KeyIndex::live`], but also returns the history of each key.
    pub fn live_with_history<'a>(
        &'a self,
        span: Span<'a>,
        main: Revision,
    ) -> impl Iterator<Item = (&'a [u8], Item, &'a KeyHistory)> + 'a {
        self.pruned(span, move |keys| keys.weight > 0 || keys.stable_since > main)
            .filter_map(move |(key, history)| Some((key, history.at(main)?, history)))
            .filter(|(_, item, _)| item.version > 0)
    }

    /// Drops the index one leaf at a time, calling `step` after each leaf that is freed.
    pub fn drop_incrementally(self, step: &dyn Fn()) {
        self.tree.drop_incrementally(step);
    }

    /// Iterates in ascending order over the keys in `span`, including deleted ones.
    pub fn all<'a>(
        &'a self,
        span: Span<'a>,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyHistory)> + 'a {
        self.pruned(span, |_| true)
    }

    /// Like [`KeyIndex::all`], but skips the subtrees whose summary `wanted` rejects.
    fn pruned<'a>(
        &'a self,
        span: Span<'a>,
        wanted: impl Fn(&Summary) -> bool + 'a,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyHistory)> + 'a {
        let keys = if span.is_point() {
            self.tree.only(span.key)
        } else if span.open_ended() {
            self.tree.range_from(span.key)
        } else {
            self.tree.range_from(span.key).before(span.end)
        };
        keys.pruned(wanted)
    }

    /// Returns the totals over the keys in `[from, to)`. See [`Tree::summary_between`].
    pub fn summary_between(&self, from: &[u8], to: Option<&[u8]>) -> Summary {
        self.tree.summary_between(from, to)
    }

    /// Counts the keys in `span` that exist at the latest revision, in O(log n).
    pub fn count(&self, span: Span<'_>) -> usize {
        if span.is_point() {
            return self.get(span.key).map_or(0, Weighted::weight);
        }
        if !span.open_ended() && span.end <= span.key {
            return 0;
        }

        let to =
            if span.open_ended() { self.tree.weight() } else { self.tree.weight_before(span.end) };
        to - self.tree.weight_before(span.key)
    }

    /// Counts the keys in `span` that existed at `revision`, which must be older than the latest.
    ///
    /// The first page of a list visits the keys that were created or deleted since `revision`. Each
    /// later page starts from the count of the previous one, and so costs O(log n + page).
    pub fn count_at(&self, span: Span<'_>, revision: Revision) -> usize {
        let is_too_long = span.key.len() + span.end.len() > PAST_COUNT_KEY_BYTES;
        if span.is_point() || !span.contains(span.key) || is_too_long {
            return self.count_by_changes(span, revision);
        }

        // Take the count of the closest earlier page of the same list, if it is remembered.
        let lock = || self.past_counts.lock().expect("past counts mutex poisoned");
        let previous = {
            let mut counts = lock();
            let is_earlier_page =
                |c: &PastCount| c.revision == revision && c.end == span.end && c.key <= span.key;
            let nearest = (0..counts.len())
                .filter(|i| is_earlier_page(&counts[*i]))
                .max_by_key(|i| &counts[*i].key);
            nearest.and_then(|i| counts.remove(i))
        };

        let count = match previous {
            Some(page) if page.key == span.key => page.count,
            // As the end of a range, a zero byte would mean that there is no end.
            Some(page) if span.key[..] != [0] => {
                page.count - self.count_by_changes(Span { key: &page.key, end: span.key }, revision)
            }
            _ => self.count_by_changes(span, revision),
        };

        // Remember this count for the next page.
        let mut counts = lock();
        if counts.len() == PAST_COUNTS_MAX {
            counts.pop_front();
        }
        let key = Bytes::copy_from_slice(span.key);
        let end = Bytes::copy_from_slice(span.end);
        counts.push_back(PastCount { revision, key, end, count });
        count
    }

    /// Corrects the current count of `span` for the keys created or deleted after `revision`.
    fn count_by_changes(&self, span: Span<'_>, revision: Revision) -> usize {
        let has_changed = move |keys: &Summary| keys.stable_since > revision;
        let changed =
            self.pruned(span, has_changed).filter(|(_, history)| has_changed(&history.summary()));

        let mut count = self.count(span);
        for (_, history) in changed {
            let existed = history.at(revision).is_some_and(|item| item.version > 0);
            count = count + usize::from(existed) - history.weight();
        }
        count
    }

    /// Compacts part of the index at revision `main`, starting at key `from`, and adds the removed
    /// revisions to `dropped`. Skips subtrees without old revisions. Scans at most `max` keys,
    /// fewer if they need changes, and removes at most `max` groups of about 30 revisions. Returns
    /// the key to resume at, or `None` when finished.
    pub fn compact(
        &mut self,
        main: Revision,
        from: &[u8],
        max: usize,
        dropped: &mut RevSet,
    ) -> Option<Bytes> {
        // Collect the keys first, because the tree cannot change while it is being iterated.
        let mut to_compact = Vec::new();
        let mut next = None;
        let candidates = self.tree.range_from(from).pruned(|keys| keys.compactable > 0);
        for (scanned, (key, history)) in candidates.enumerate() {
            if scanned + to_compact.len() * SCANS_PER_CHANGE >= max {
                next = Some(Bytes::copy_from_slice(key));
                break;
            }
            if history.needs_compaction(main) {
                to_compact.push(Bytes::copy_from_slice(key));
            }
        }

        let mut budget = max;
        for key in to_compact {
            let is_done = self.tree.update(&key, |slot| match slot {
                Some(history) => history.compact(main, &mut budget, dropped),
                None => true,
            });
            if !is_done {
                return Some(key);
            }

            if let Some(history) = self.get(&key)
                && history.is_fully_compacted(main)
            {
                dropped.insert(history.last.rev);
                self.tree.remove(&key);
                self.key_bytes -= key.len();
            }
        }

        next
    }
}

/// Adds the revision of a new write, which must be the key's latest.
fn append(slot: &mut Option<KeyHistory>, item: Item, lease: LeaseId) -> Replaced {
    if let Some(KeyHistory { last, .. }) = slot {
        assert!(item.rev > last.rev, "{item:?} does not follow the key's latest {last:?}");
    }

    let value =
        |Item { rev, size, version, .. }| (version > 0).then_some(StoredValue { rev, size });
    let replaced = slot.as_ref().map(|history| Replaced {
        current: value(history.last),
        previous: history.at(item.rev.main - 1).and_then(value),
        lease: history.lease,
    });

    extend(slot, item, lease);
    replaced.unwrap_or_default()
}

fn extend(slot: &mut Option<KeyHistory>, item: Item, lease: LeaseId) {
    if let Some(history) = slot {
        history.push(item);
    }
    slot.get_or_insert_with(|| KeyHistory::new(item)).lease = lease;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::ITER_STEPS;

    const KEYS: i64 = 50_000;

    fn key(n: i64) -> Bytes {
        format!("{n:06}").into()
    }

    /// Creates `KEYS` keys at revision 2, and deletes every `step`th one at revision 3.
    fn index_with_deletions(step: usize) -> KeyIndex {
        let mut index = KeyIndex::default();
        for sub in 0..KEYS {
            let rev = Rev { main: Revision(2), sub };
            index.put(&key(sub), rev, LeaseId::NONE, &mut KeyValue::default());
        }
        for sub in (0..KEYS).step_by(step) {
            index.tombstone(&key(sub), Rev { main: Revision(3), sub });
        }
        index
    }

    fn keys_visited(work: impl FnOnce()) -> usize {
        ITER_STEPS.set(0);
        work();
        ITER_STEPS.get()
    }

    #[test]
    fn later_pages_at_a_past_revision_visit_only_one_page() {
        let index = index_with_deletions(3);
        let end = key(KEYS);

        for start in (0..KEYS).step_by(500) {
            let span = Span { key: &key(start), end: &end };
            let visited =
                keys_visited(|| assert_eq!(index.count_at(span, Revision(2)) as i64, KEYS - start));
            assert!(start == 0 || visited <= 501, "{visited} keys visited from {start}");
        }
    }

    #[test]
    fn count_and_compaction_skip_unchanged_keys() {
        let mut index = index_with_deletions(10_000);
        let mut dropped = RevSet::default();
        let span = Span { key: &key(0), end: &key(KEYS) };

        assert!(keys_visited(|| assert_eq!(index.count_at(span, Revision(2)) as i64, KEYS)) < 500);

        let visited = keys_visited(|| {
            index.compact(Revision(4), &[], usize::MAX, &mut dropped);
        });
        assert!(visited < 500);
        assert_eq!(dropped.iter().count(), 10);
        assert!(dropped.iter().all(|rev| rev.sub % 10_000 == 0 && dropped.contains(rev)));
    }
}
