//! The revision history of one key. The latest revision is stored inline, and older ones in a tree
//! of chunks.
//!
//! ```text
//! older.chunks: [1 … 32] [33 … 64] … ─ older.tail: [… n-1] ─ last: n
//! ```
//!
//! Invariants: revisions ascend from the first chunk through the tail to `last`. A chunk is keyed
//! by its first revision and is never empty. `older` is `None` if there are no older revisions.
//! Chunks and the tail are [packed](super::packed).
//!
//! A key can have millions of revisions between compactions. With a tree, lookup and removal of the
//! oldest chunk are O(log n), a write after a clone copies only the tail, and dropping recurses
//! only to the tree's height, so it cannot overflow the stack.

use super::packed;
use super::packed::Packed;
use super::revision::{Item, Rev, RevSet};
use crate::tree::{Summary, Tree, Weighted};
use api::{LeaseId, Revision};
use std::sync::Arc;

/// Size in bytes (about 30 revisions) at which a key's recent packed revisions, `Older::tail`, are
/// moved into its tree as one immutable chunk. It is small because a lookup decodes half a chunk on
/// average, and each put decodes the whole tail.
const CHUNK_BYTES: usize = 128;

type Chunk = Arc<[u8]>;

impl Weighted for Chunk {}

/// The revisions of one key, where `version` 0 marks a tombstone. Its weight is 1 if the key
/// currently exists and 0 otherwise, so the index tree can count live keys by summing weights.
#[derive(Clone, Debug, Default)]
pub struct KeyHistory {
    pub last: Item,
    /// The lease to which the key is attached now. It is kept here because every write and
    /// keys-only read needs it, and reading it from the record could require disk I/O.
    pub lease: LeaseId,
    older: Option<Arc<Older>>,
}

#[derive(Clone, Debug, Default)]
struct Older {
    /// The key's oldest revisions, packed in groups of about 30 and keyed by the first revision of
    /// each group. `None` if they all fit in `tail`. Boxed to keep that common case small.
    chunks: Option<Box<Tree<Vec<Rev>, Chunk>>>,
    tail: Packed,
    /// Total size of the key-value pairs of these revisions.
    bytes: u64,
}

impl Weighted for KeyHistory {
    fn weight(&self) -> usize {
        usize::from(self.last.version > 0)
    }

    fn summary(&self) -> Summary {
        let exists = self.last.version > 0;
        Summary {
            weight: exists.into(),
            compactable: (self.older.is_some() || !exists).into(),
            stable_since: if exists { self.last.created } else { self.last.rev.main },
            bytes: u64::from(self.last.size) + self.older.as_ref().map_or(0, |older| older.bytes),
        }
    }
}

impl KeyHistory {
    pub fn new(last: Item) -> KeyHistory {
        KeyHistory { last, lease: LeaseId::NONE, older: None }
    }

    pub fn push(&mut self, item: Item) {
        let old = std::mem::replace(&mut self.last, item);
        let older = Arc::make_mut(self.older.get_or_insert_default());
        older.push(old);
    }

    /// Returns the latest revision at or below `main`, which may be a tombstone.
    #[inline]
    pub fn at(&self, main: Revision) -> Option<Item> {
        self.floor(Rev { main, sub: i64::MAX })
    }

    /// Returns the item with exactly this revision.
    pub fn find(&self, rev: Rev) -> Option<Item> {
        self.floor(rev).filter(|item| item.rev == rev)
    }

    /// Returns the latest revision below `rev`.
    pub fn before(&self, rev: Rev) -> Option<Item> {
        self.floor(Rev { sub: rev.sub.saturating_sub(1), ..rev })
    }

    /// Returns the latest revision at or below `rev`.
    #[inline]
    fn floor(&self, rev: Rev) -> Option<Item> {
        if self.last.rev <= rev {
            return Some(self.last);
        }
        self.older.as_ref()?.floor(rev)
    }

    /// Returns the first revision at or above `rev`.
    pub fn ceiling(&self, rev: Rev) -> Option<Item> {
        if self.last.rev < rev {
            return None;
        }
        self.older.as_ref().and_then(|older| older.ceiling(rev)).or(Some(self.last))
    }

    /// Returns the number of revisions.
    pub fn revisions(&self) -> usize {
        1 + self.packed().flat_map(packed::items).count()
    }

    /// Iterates over the packed groups of all revisions but the latest, oldest first. No group is
    /// empty.
    pub fn packed(&self) -> impl Iterator<Item = &[u8]> {
        self.older.iter().flat_map(|older| {
            let chunks =
                older.chunks.iter().flat_map(|chunks| chunks.iter()).map(|(_, chunk)| &chunk[..]);
            let tail = (!older.tail.is_empty()).then_some(&older.tail[..]);
            chunks.chain(tail)
        })
    }

    /// Adds the next group that [`KeyHistory::packed`] returned.
    ///
    /// # Panics
    /// Panics if `group` is empty.
    pub fn push_packed(&mut self, group: &[u8]) {
        assert!(!group.is_empty(), "a group of revisions is never empty");

        let older = Arc::make_mut(self.older.get_or_insert_default());
        older.bytes += packed::items(group).map(|item| u64::from(item.size)).sum::<u64>();

        let full = std::mem::replace(&mut older.tail, Packed::from(group));
        if !full.is_empty() {
            older.add(full.as_slice().into());
        }
    }

    /// Returns whether a compaction at `main` would remove any revision.
    pub fn needs_compaction(&self, main: Revision) -> bool {
        self.first().rev < self.first_kept(main)
    }

    /// Returns whether a compaction at `main` would remove all revisions of the key.
    pub fn is_fully_compacted(&self, main: Revision) -> bool {
        self.last.rev < self.first_kept(main)
    }

    /// Removes the revisions that a compaction at `main` discards, oldest first, and adds them to
    /// `dropped`. Each group of about 30 revisions uses up one unit of `budget`. Returns whether it
    /// finished within the budget. `last` is never removed; check `is_fully_compacted` to drop the
    /// whole key.
    pub fn compact(&mut self, main: Revision, budget: &mut usize, dropped: &mut RevSet) -> bool {
        let first_kept = self.first_kept(main);
        let Some(older) = &mut self.older else { return true };

        let older = Arc::make_mut(older);
        let is_done = older.remove_before(first_kept, budget, dropped);
        if older.is_empty() {
            self.older = None;
        }
        is_done
    }

    /// Returns the revision below which a compaction at `main` removes everything.
    fn first_kept(&self, main: Revision) -> Rev {
        match self.at(main) {
            None => Rev::default(),
            Some(item) if survives(&item, main) => item.rev,
            Some(tombstone) => Rev { sub: tombstone.rev.sub + 1, ..tombstone.rev },
        }
    }

    fn first(&self) -> Item {
        self.older.as_ref().and_then(|older| older.first()).unwrap_or(self.last)
    }
}

/// Returns whether a key's latest revision at or below `main` survives a compaction at `main`.
fn survives(newest: &Item, main: Revision) -> bool {
    if failpoint::mutant!("tombstoneDropped") {
        return newest.version > 0;
    }
    newest.version > 0 || newest.rev.main == main
}

/// Returns the latest of the packed revisions at or below `rev`.
fn floor(revisions: &[u8], rev: Rev) -> Option<Item> {
    packed::items(revisions).take_while(|item| item.rev <= rev).last()
}

impl Older {
    fn push(&mut self, item: Item) {
        if self.tail.len() >= CHUNK_BYTES {
            let full = std::mem::take(&mut self.tail);
            self.add(full.as_slice().into());
        }

        let last = packed::items(&self.tail).last().unwrap_or_default();
        packed::push(&mut self.tail, &last, &item);
        self.bytes += u64::from(item.size);
    }

    fn add(&mut self, chunk: Chunk) {
        if let Some(first) = packed::items(&chunk).next() {
            self.chunks.get_or_insert_default().insert(&first.rev, chunk);
        }
    }

    fn floor(&self, rev: Rev) -> Option<Item> {
        floor(&self.tail, rev).or_else(|| {
            let (_, chunk) = self.chunks.as_ref()?.floor(&rev)?;
            floor(chunk, rev)
        })
    }

    fn ceiling(&self, rev: Rev) -> Option<Item> {
        let chunks = self.chunks.iter().flat_map(|chunks| {
            let first = chunks.floor(&rev).map_or(rev, |(first, _)| *first);
            chunks.range_from(&first).map(|(_, chunk)| &chunk[..])
        });
        chunks.chain([&self.tail[..]]).flat_map(packed::items).find(|item| item.rev >= rev)
    }

    fn first_chunk(&self) -> Option<&Chunk> {
        self.chunks.as_ref()?.iter().next().map(|(_, chunk)| chunk)
    }

    fn first(&self) -> Option<Item> {
        packed::items(self.first_chunk().map_or(&self.tail, |chunk| chunk)).next()
    }

    fn is_empty(&self) -> bool {
        self.chunks.is_none() && self.tail.is_empty()
    }

    fn remove_before(&mut self, first_kept: Rev, budget: &mut usize, dropped: &mut RevSet) -> bool {
        while let Some(chunk) = self.first_chunk().cloned()
            && let Some(first) = packed::items(&chunk).next()
            && first.rev < first_kept
        {
            if *budget == 0 {
                return false;
            }
            *budget -= 1;

            // Chunks are keyed by their first revision, so the remainder gets a new key.
            self.remove(first.rev);
            let kept = repack_from(first_kept, &chunk, dropped, &mut self.bytes);
            self.add(kept.as_slice().into());
        }

        self.tail = repack_from(first_kept, &self.tail, dropped, &mut self.bytes);
        true
    }

    fn remove(&mut self, first: Rev) {
        if let Some(chunks) = &mut self.chunks {
            chunks.remove(&first);
            if chunks.is_empty() {
                self.chunks = None;
            }
        }
    }
}

/// Repacks the revisions at or above `first_kept`. Adds the others to `dropped`, and subtracts
/// their size from `bytes`.
fn repack_from(first_kept: Rev, revisions: &[u8], dropped: &mut RevSet, bytes: &mut u64) -> Packed {
    let mut kept = Packed::new();
    let mut last = Item::default();
    for item in packed::items(revisions) {
        if item.rev < first_kept {
            dropped.insert(item.rev);
            *bytes -= u64::from(item.size);
            continue;
        }

        packed::push(&mut kept, &last, &item);
        last = item;
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::floor_steps;

    fn item(main: i64, sub: i64, version: i64) -> Item {
        Item { rev: Rev { main: Revision(main), sub }, created: Revision(1), version, size: 100 }
    }

    fn history(revisions: i64) -> KeyHistory {
        let mut history = KeyHistory::new(item(1, 0, 1));
        for n in 2..=revisions {
            history.push(item(n, 0, n));
        }
        history
    }

    /// Reference implementation: returns the items that survive a compaction at `main`.
    fn naive(items: &[Item], main: i64) -> Vec<Item> {
        let newest = items.iter().rfind(|i| i.rev.main <= Revision(main));
        let stays = newest.filter(|i| i.version > 0 || i.rev.main == Revision(main));
        items.iter().filter(|i| i.rev.main > Revision(main) || Some(*i) == stays).copied().collect()
    }

    fn items(history: &KeyHistory) -> Vec<Item> {
        let older = history.older.as_deref();
        let chunks = older.and_then(|o| o.chunks.as_ref()).into_iter().flat_map(|c| c.iter());
        let chunked = chunks.flat_map(|(_, chunk)| packed::items(chunk));
        chunked
            .chain(older.into_iter().flat_map(|o| packed::items(&o.tail)))
            .chain([history.last])
            .collect()
    }

    #[test]
    fn dropping_long_history_does_not_overflow_stack() {
        let thread = std::thread::Builder::new().stack_size(64 << 10);
        let build_and_drop = || {
            let long = history(5_000_000);
            drop(long);
        };
        thread.spawn(build_and_drop).unwrap().join().unwrap();
    }

    #[test]
    fn revision_lookup_is_logarithmic() {
        let history = history(300_000);
        for main in [1, 33, 150_000, 299_999] {
            let before = floor_steps();
            assert_eq!(history.at(Revision(main)).unwrap().rev.main, Revision(main));
            assert_eq!(
                history
                    .at(Revision(main))
                    .filter(|item| survives(item, Revision(main)))
                    .map(|item| item.rev),
                Some(Rev { main: Revision(main), sub: 0 })
            );

            let steps = floor_steps() - before;
            assert!(steps <= 5 * 2, "two lookups visited {steps} tree nodes");
        }
    }

    #[test]
    fn compaction_step_respects_budget() {
        let mut history = history(100_000);
        let chunks = history.older.as_ref().and_then(|older| older.chunks.as_ref()).unwrap();
        let old = chunks.iter().filter(|(first, _)| first.main < Revision(99_000)).count();

        let mut rounds = 0;
        loop {
            let before = items(&history).len();
            let mut budget = 10;
            let done = history.compact(Revision(99_000), &mut budget, &mut RevSet::default());
            // The budget allows removing 10 chunks of about `CHUNK_BYTES` bytes each, and a packed
            // revision takes at least two bytes.
            assert!(before - items(&history).len() <= 10 * CHUNK_BYTES / 2, "{rounds}");
            assert_eq!(
                history.at(Revision(99_000)).unwrap().rev.main,
                Revision(99_000),
                "the kept revision must stay readable between steps"
            );

            rounds += 1;
            if done {
                break;
            }
        }

        assert_eq!(rounds, old.div_ceil(10));
        assert!(
            !history.needs_compaction(Revision(99_000))
                && !history.is_fully_compacted(Revision(99_000))
        );
        assert_eq!(items(&history).first().unwrap().rev.main, Revision(99_000));
    }

    #[test]
    fn history_matches_list_model() {
        let mut random = 88_172_645_463_325_252_u64;
        let mut draw = |n: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            (random % n) as i64
        };

        for _ in 0..300 {
            let mut list = vec![item(1, 0, 1)];
            let mut history = KeyHistory::new(list[0]);
            let mut rev = Rev { main: Revision(1), sub: 0 };
            for _ in 0..draw(400) {
                rev = match draw(4) {
                    0 => Rev { sub: rev.sub + 1, ..rev },
                    _ => Rev { main: rev.main + 1 + draw(3), sub: draw(2) },
                };
                let last = history.last;
                let next = match draw(5) {
                    0 => Item { rev, created: Revision(0), version: 0, size: 100 },
                    _ if last.version == 0 => {
                        Item { rev, created: rev.main, version: 1, size: 100 }
                    }
                    _ => Item { rev, created: last.created, version: last.version + 1, size: 100 },
                };

                list.push(next);
                history.push(next);
                let main = draw(rev.main.0 as u64 + 2);
                assert_eq!(
                    history.at(Revision(main)),
                    list.iter().rfind(|i| i.rev.main <= Revision(main)).copied()
                );
            }

            let main = draw(rev.main.0 as u64 + 2);
            let kept = naive(&list, main);
            assert_eq!(history.needs_compaction(Revision(main)), kept.len() < list.len());
            assert_eq!(
                history
                    .at(Revision(main))
                    .filter(|item| survives(item, Revision(main)))
                    .map(|item| item.rev),
                kept.iter().map(|i| i.rev).find(|rev| rev.main <= Revision(main))
            );

            let published = history.clone();
            while !history.compact(Revision(main), &mut 1, &mut RevSet::default()) {}
            assert_eq!(history.is_fully_compacted(Revision(main)), kept.is_empty());
            if !kept.is_empty() {
                assert_eq!(items(&history), kept);
            }
            assert_eq!(items(&published), list);
        }
    }
}
