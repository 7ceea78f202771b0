//! One key's revisions: the newest in hand, the older ones in chunks under a tree.
//!
//! ```text
//! older.chunks: [1 … 32] [33 … 64] … ─ older.tail: [… n-1] ─ last: n
//! ```
//!
//! Invariants: revisions ascend from the first chunk over the tail to `last`; a chunk's key is its first revision; no
//! chunk is empty, and a key without older revisions has no `older`. Chunks and tail are [packed](crate::packed).
//!
//! A key may have millions of revisions between two compactions. So finding one and taking off the oldest are
//! O(log n), a clone costs the writer one tail, and a drop goes no deeper than the tree is high: a list of chunks did
//! none of that, and its drop ran out of stack.

use crate::index::{Item, Rev};
use crate::packed::{self, Packed};
use crate::tree::{Tree, Weigh};
use std::sync::Arc;

/// Bytes from which a tail becomes a chunk: some 30 revisions. Each look into one reads half of it, and each put of the key
/// its whole tail.
const CHUNK: usize = 128;

type Chunk = Arc<[u8]>;

impl Weigh for Chunk {}

/// A key's revisions. `version` 0 is a tombstone; the key counts (weighs) while it lives.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub last: Item,
    older: Option<Arc<Older>>,
}

#[derive(Clone, Debug, Default)]
struct Older {
    /// `None` for the many keys whose revisions fit into the tail; for their sake it is no larger than a pointer.
    chunks: Option<Box<Tree<Vec<Rev>, Chunk>>>,
    tail: Packed,
}

impl Weigh for History {
    fn weight(&self) -> usize {
        usize::from(self.last.version > 0)
    }
}

impl History {
    pub fn new(last: Item) -> History {
        History { last, older: None }
    }

    pub fn push(&mut self, item: Item) {
        let old = std::mem::replace(&mut self.last, item);
        Arc::make_mut(self.older.get_or_insert_default()).push(old);
    }

    /// The newest revision at or below `main`, a tombstone too.
    pub fn at(&self, main: i64) -> Option<Item> {
        self.floor(Rev { main, sub: i64::MAX })
    }

    /// This very revision.
    pub fn find(&self, rev: Rev) -> Option<Item> {
        self.floor(rev).filter(|item| item.rev == rev)
    }

    /// The newest revision before this one.
    pub fn before(&self, rev: Rev) -> Option<Item> {
        self.floor(Rev { sub: rev.sub.saturating_sub(1), ..rev })
    }

    /// The newest revision at or below this one.
    fn floor(&self, rev: Rev) -> Option<Item> {
        match self.last.rev <= rev {
            true => Some(self.last),
            false => self.older.as_ref()?.floor(rev),
        }
    }

    /// How many revisions there are.
    pub fn revisions(&self) -> usize {
        let older = self.older.as_deref();
        let chunks = older.and_then(|older| older.chunks.as_ref()).into_iter().flat_map(|chunks| chunks.iter());
        let chunked: usize = chunks.map(|(_, chunk)| packed::items(chunk).count()).sum();
        1 + chunked + older.map_or(0, |older| packed::items(&older.tail).count())
    }

    /// What compaction at `main` leaves at or below `main`: the newest there, unless it is a tombstone older than `main`.
    pub fn kept(&self, main: i64) -> Option<Rev> {
        self.at(main).filter(|i| survives(i, main)).map(|i| i.rev)
    }

    /// Whether compaction at `main` has something to take off.
    pub fn has_old(&self, main: i64) -> bool {
        self.first().rev < self.first_kept(main)
    }

    /// Whether compaction at `main` leaves nothing of the key.
    pub fn is_gone(&self, main: i64) -> bool {
        self.last.rev < self.first_kept(main)
    }

    /// Takes off what compaction at `main` removes, oldest first and `budget` chunks at most; whether that was all.
    /// `last` stays in any case: see [`History::is_gone`].
    pub fn compact(&mut self, main: i64, budget: &mut usize) -> bool {
        let first_kept = self.first_kept(main);
        let Some(older) = &mut self.older else { return true };
        let older = Arc::make_mut(older);
        let done = older.take_off(first_kept, budget);
        if older.is_empty() {
            self.older = None;
        }
        done
    }

    /// Compaction at `main` removes the revisions below this one.
    fn first_kept(&self, main: i64) -> Rev {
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

/// Whether a key's newest revision at or below `main` outlives a compaction there.
fn survives(newest: &Item, main: i64) -> bool {
    newest.version > 0 || newest.rev.main == main && !failpoint::mutant!("tombstoneDropped")
}

/// The newest of packed revisions at or below `rev`.
fn floor(revisions: &[u8], rev: Rev) -> Option<Item> {
    packed::items(revisions).take_while(|item| item.rev <= rev).last()
}

impl Older {
    fn push(&mut self, item: Item) {
        if self.tail.len() >= CHUNK {
            let full = std::mem::take(&mut self.tail);
            self.add(full.as_slice().into());
        }
        let last = packed::items(&self.tail).last().unwrap_or_default();
        packed::push(&mut self.tail, &last, &item);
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

    fn first_chunk(&self) -> Option<&Chunk> {
        self.chunks.as_ref()?.iter().next().map(|(_, chunk)| chunk)
    }

    fn first(&self) -> Option<Item> {
        packed::items(self.first_chunk().map_or(&self.tail, |chunk| chunk)).next()
    }

    fn is_empty(&self) -> bool {
        self.chunks.is_none() && self.tail.is_empty()
    }

    fn take_off(&mut self, first_kept: Rev, budget: &mut usize) -> bool {
        while let Some(chunk) = self.first_chunk().cloned()
            && let Some(first) = packed::items(&chunk).next().filter(|first| first.rev < first_kept)
        {
            if *budget == 0 {
                return false;
            }
            *budget -= 1;
            self.remove(first.rev);
            self.add(from(first_kept, &chunk).as_slice().into());
        }
        self.tail = from(first_kept, &self.tail);
        true
    }

    fn remove(&mut self, first: Rev) {
        if let Some(chunks) = &mut self.chunks {
            chunks.remove(&first);
            self.chunks.take_if(|chunks| chunks.is_empty());
        }
    }
}

/// Those of packed revisions from `first_kept` on.
fn from(first_kept: Rev, revisions: &[u8]) -> Packed {
    let mut kept = Packed::new();
    let mut last = Item::default();
    for item in packed::items(revisions).filter(|item| item.rev >= first_kept) {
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
        Item { rev: Rev { main, sub }, created: 1, version }
    }

    fn history(revisions: i64) -> History {
        let mut history = History::new(item(1, 0, 1));
        (2..=revisions).for_each(|n| history.push(item(n, 0, n)));
        history
    }

    /// All that is kept, as a list would have it.
    fn naive(items: &[Item], main: i64) -> Vec<Item> {
        let newest = items.iter().rfind(|i| i.rev.main <= main);
        let stays = newest.filter(|i| i.version > 0 || i.rev.main == main);
        items.iter().filter(|i| i.rev.main > main || Some(*i) == stays).copied().collect()
    }

    fn items(history: &History) -> Vec<Item> {
        let older = history.older.as_deref();
        let chunks = older.and_then(|o| o.chunks.as_ref()).into_iter().flat_map(|c| c.iter());
        let chunked = chunks.flat_map(|(_, chunk)| packed::items(chunk));
        chunked.chain(older.into_iter().flat_map(|o| packed::items(&o.tail))).chain([history.last]).collect()
    }

    #[test]
    fn a_history_of_millions_is_dropped_on_a_small_stack() {
        let thread = std::thread::Builder::new().stack_size(64 << 10);
        thread.spawn(|| drop(history(5_000_000))).unwrap().join().unwrap();
    }

    #[test]
    fn looking_up_any_revision_of_a_hot_key_takes_a_few_steps() {
        let history = history(300_000);
        for main in [1, 33, 150_000, 299_999] {
            let before = floor_steps();
            assert_eq!(history.at(main).unwrap().rev.main, main);
            assert_eq!(history.kept(main), Some(Rev { main, sub: 0 }));
            let steps = floor_steps() - before;
            assert!(steps <= 5 * 2, "{steps} nodes of the tree for two look-ups");
        }
    }

    #[test]
    fn compaction_takes_off_at_most_its_budget_at_once() {
        let mut history = history(100_000);
        let chunks = history.older.as_ref().and_then(|older| older.chunks.as_ref()).unwrap();
        let old = chunks.iter().filter(|(first, _)| first.main < 99_000).count();
        let mut rounds = 0;
        loop {
            let before = items(&history).len();
            let mut budget = 10;
            let done = history.compact(99_000, &mut budget);
            // A revision takes two bytes, at least.
            assert!(before - items(&history).len() <= 10 * CHUNK / 2, "{rounds}");
            assert_eq!(history.at(99_000).unwrap().rev.main, 99_000, "readable all the time");
            rounds += 1;
            if done {
                break;
            }
        }
        assert_eq!(rounds, old.div_ceil(10));
        assert!(!history.has_old(99_000) && !history.is_gone(99_000));
        assert_eq!(items(&history).first().unwrap().rev.main, 99_000);
    }

    #[test]
    fn it_keeps_what_a_list_would_keep() {
        let mut random = 88_172_645_463_325_252_u64;
        let mut draw = |n: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            (random % n) as i64
        };
        for _ in 0..300 {
            let mut list = vec![item(1, 0, 1)];
            let mut history = History::new(list[0]);
            let mut rev = Rev { main: 1, sub: 0 };
            for _ in 0..draw(400) {
                rev = match draw(4) {
                    0 => Rev { sub: rev.sub + 1, ..rev },
                    _ => Rev { main: rev.main + 1 + draw(3), sub: draw(2) },
                };
                let last = history.last;
                let next = match draw(5) {
                    0 => Item { rev, created: 0, version: 0 },
                    _ if last.version == 0 => Item { rev, created: rev.main, version: 1 },
                    _ => Item { rev, created: last.created, version: last.version + 1 },
                };
                list.push(next);
                history.push(next);
                let main = draw(rev.main as u64 + 2);
                assert_eq!(history.at(main), list.iter().rfind(|i| i.rev.main <= main).copied());
            }
            let main = draw(rev.main as u64 + 2);
            let kept = naive(&list, main);
            assert_eq!(history.has_old(main), kept.len() < list.len());
            assert_eq!(history.kept(main), kept.iter().map(|i| i.rev).find(|rev| rev.main <= main));
            let published = history.clone();
            while !history.compact(main, &mut 1) {}
            assert_eq!(history.is_gone(main), kept.is_empty());
            if !kept.is_empty() {
                assert_eq!(items(&history), kept);
            }
            assert_eq!(items(&published), list);
        }
    }
}
