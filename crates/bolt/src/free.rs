//! Free pages: those that may be handed out, and those that wait until no view sees them.
//!
//! ```text
//! Free ── lend ──► Lent   the write transaction allocates and frees, and nobody waits for it
//!      ◄─ commit ──       what it freed waits
//!      ◄─ take_back ──    what it did is undone
//! ```
//! There may be hundreds of thousands of extents. They are moved, never copied, and merged without the database's lock.

use std::collections::{BTreeMap, BTreeSet};

/// Free pages as extents: by place for merging, by size for finding. No two are adjacent.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Extents {
    by_start: BTreeMap<u64, u64>,
    by_len: BTreeSet<(u64, u64)>,
}

/// What one transaction freed.
#[derive(Debug, Default)]
pub(crate) struct Freed {
    extents: Vec<(u64, u64)>,
    pages: u64,
}

/// The free pages of the last commit.
#[derive(Debug, Default)]
pub(crate) struct Free {
    /// Empty while they are lent.
    extents: Extents,
    /// By the transaction that freed them.
    waiting: BTreeMap<u64, Freed>,
    /// In both, also while the extents are lent.
    pages: u64,
}

/// The free pages in the hands of the write transaction, and what it does with them.
#[derive(Debug, Default)]
pub(crate) struct Lent {
    extents: Extents,
    allocated: Vec<(u64, u64)>,
    freed: Freed,
}

impl Extents {
    fn add(&mut self, mut start: u64, mut len: u64) {
        if len == 0 {
            return;
        }
        if let Some((&before, &n)) = self.by_start.range(..start).next_back()
            && before + n == start
        {
            self.take_out(before, n);
            start = before;
            len += n;
        }
        if let Some(&n) = self.by_start.get(&(start + len)) {
            self.take_out(start + len, n);
            len += n;
        }
        self.by_start.insert(start, len);
        self.by_len.insert((len, start));
    }

    fn take_out(&mut self, start: u64, len: u64) {
        self.by_start.remove(&start);
        self.by_len.remove(&(len, start));
    }

    /// The smallest extent that holds `n` pages, lowest first among equals.
    fn allocate(&mut self, n: u64) -> Option<u64> {
        let &(len, start) = self.by_len.range((n, 0)..).next()?;
        self.take_out(start, len);
        self.add(start + n, len - n);
        Some(start)
    }
}

impl Freed {
    fn push(&mut self, start: u64, len: u64) {
        // A sweep frees thousands of pages in the order in which they were appended; releasing them one by one takes milliseconds.
        match self.extents.last_mut() {
            Some((before, n)) if *before + *n == start => *n += len,
            _ => self.extents.push((start, len)),
        }
        self.pages += len;
    }
}

impl Free {
    /// Pages free or waiting.
    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// Pages that wait for views of `txid` or older.
    pub fn held(&self, txid: u64) -> u64 {
        self.waiting.range(txid + 1..).map(|(_, freed)| freed.pages).sum()
    }

    /// Adds an extent that nobody uses.
    pub fn add(&mut self, start: u64, len: u64) {
        self.extents.add(start, len);
        self.pages += len;
    }

    /// Adds an extent that transaction `txid` no longer needs.
    pub fn add_waiting(&mut self, txid: u64, start: u64, len: u64) {
        self.waiting.entry(txid).or_default().push(start, len);
        self.pages += len;
    }

    /// Lends the extents to the write transaction. Views older than `oldest` are gone: with them goes what transactions up to it
    /// freed, for [`Lent::release`].
    pub fn lend(&mut self, oldest: u64) -> (Lent, Vec<Freed>) {
        let mut released = Vec::new();
        while let Some(first) = self.waiting.first_entry().filter(|first| *first.key() <= oldest) {
            released.push(first.remove());
        }
        (Lent { extents: std::mem::take(&mut self.extents), ..Lent::default() }, released)
    }

    /// The transaction `txid` is durable.
    pub fn commit(&mut self, txid: u64, lent: Lent) {
        self.pages += lent.freed.pages;
        self.pages -= lent.allocated.iter().map(|(_, len)| len).sum::<u64>();
        self.extents = lent.extents;
        let there = self.waiting.entry(txid).or_default();
        // A stored free list waits for the first commit, and nothing else does.
        let before = std::mem::replace(there, lent.freed);
        before.extents.into_iter().for_each(|(start, len)| there.push(start, len));
    }

    /// The transaction came to nothing; [`Lent::undo`] made these what they were.
    pub fn take_back(&mut self, extents: Extents) {
        self.extents = extents;
    }
}

impl Lent {
    /// Nobody sees these pages any more.
    pub fn release(&mut self, freed: Vec<Freed>) {
        let extents = freed.into_iter().flat_map(|freed| freed.extents);
        extents.for_each(|(start, len)| self.extents.add(start, len));
    }

    /// The first of `n` adjacent pages.
    pub fn allocate(&mut self, n: u64) -> Option<u64> {
        let start = self.extents.allocate(n)?;
        self.allocated.push((start, n));
        Some(start)
    }

    /// The transaction does not need these pages, which the state before it has.
    pub fn free_later(&mut self, start: u64, len: u64) {
        self.freed.push(start, len);
    }

    /// What there was to allocate from in the beginning.
    pub fn undo(mut self) -> Extents {
        self.allocated.into_iter().for_each(|(start, len)| self.extents.add(start, len));
        self.extents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_merge_and_the_best_fit_is_taken() {
        let mut free = Extents::default();
        free.add(10, 2);
        free.add(14, 2);
        free.add(12, 2);
        free.add(30, 3);
        assert_eq!(free.allocate(3), Some(30));
        assert_eq!(free.allocate(6), Some(10));
        assert_eq!((free.allocate(1), free), (None, Extents::default()));
    }

    fn lend(free: &mut Free, oldest: u64) -> Lent {
        let (mut lent, released) = free.lend(oldest);
        lent.release(released);
        lent
    }

    #[test]
    fn pages_wait_for_older_views() {
        let mut free = Free::default();
        free.add_waiting(5, 20, 1);
        free.add_waiting(6, 30, 2);
        let mut lent = lend(&mut free, 4);
        assert_eq!((lent.allocate(1), free.pages(), free.held(4), free.held(5)), (None, 3, 3, 2));
        lent.free_later(40, 3);
        free.commit(6, lent);
        assert_eq!((free.pages(), free.held(4), free.held(5), free.held(6)), (6, 6, 5, 0));
        let mut lent = lend(&mut free, 5);
        assert_eq!((lent.allocate(1), lent.allocate(1)), (Some(20), None));
        free.commit(7, lent);
        let mut lent = lend(&mut free, 6);
        assert_eq!((free.pages(), lent.allocate(3), lent.allocate(2)), (5, Some(40), Some(30)));
    }

    #[test]
    fn a_transaction_undone_leaves_the_same_extents() {
        let mut free = Free::default();
        (0..50).for_each(|n| free.add(10 * n, 1 + n % 7));
        let before = (free.pages(), lend(&mut free, 0).undo());
        free.add_waiting(1, 1000, 1);
        (0..50).for_each(|n| free.add(10 * n, 1 + n % 7));
        let mut lent = lend(&mut free, 0);
        assert!((0..70).filter_map(|n| lent.allocate(1 + n % 4)).count() > 50);
        lent.free_later(2000, 9);
        let extents = lent.undo();
        assert_eq!(extents, before.1);
        free.take_back(extents);
        assert_eq!((free.held(0), free.pages()), (1, 2 * before.0 + 1));
    }
}
