//! The freelist: pages that can be allocated, and pending pages that open views may still read.
//!
//! ```text
//! Freelist ── begin ────► TxFreelist   the write transaction allocates and frees without a lock
//!          ◄─ commit ────              pages that it freed become pending
//!          ◄─ rollback ──              its allocations are undone
//! ```
//! There can be hundreds of thousands of extents, so they are moved instead of copied, and merged outside the database lock.

use std::collections::{BTreeMap, BTreeSet};

/// Runs of free pages, indexed by start for merging and by length for allocation. Adjacent extents are always merged.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Extents {
    by_start: BTreeMap<u64, u64>,
    by_len: BTreeSet<(u64, u64)>,
}

/// The extents freed by one transaction.
#[derive(Debug, Default)]
pub(crate) struct Freed {
    extents: Vec<(u64, u64)>,
    pages: u64,
}

/// The free pages of the last commit.
#[derive(Debug, Default)]
pub(crate) struct Free {
    /// Allocatable extents. Empty while a write transaction owns them.
    extents: Extents,
    /// Pages that cannot be reused yet, keyed by the ID of the transaction that freed them.
    waiting: BTreeMap<u64, Freed>,
    /// Total number of free and pending pages, including those that a write transaction currently owns.
    pages: u64,
}

/// The free extents owned by the write transaction, with a record of the pages it allocated and freed.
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

    /// Allocates `n` pages from the smallest extent that fits, preferring the lowest page ID among equal sizes.
    fn allocate(&mut self, n: u64) -> Option<u64> {
        let &(len, start) = self.by_len.range((n, 0)..).next()?;
        self.take_out(start, len);
        self.add(start + n, len - n);
        Some(start)
    }
}

impl Freed {
    fn push(&mut self, start: u64, len: u64) {
        // Merge consecutive extents, because a compaction frees thousands of pages in order, and releasing them individually takes milliseconds.
        match self.extents.last_mut() {
            Some((before, n)) if *before + *n == start => *n += len,
            _ => self.extents.push((start, len)),
        }
        self.pages += len;
    }
}

impl Free {
    /// Returns the number of free and pending pages.
    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// Returns the number of pending pages pinned by views at `txid` or older.
    pub fn held(&self, txid: u64) -> u64 {
        self.waiting.range(txid + 1..).map(|(_, freed)| freed.pages).sum()
    }

    /// Adds an extent that can be reused immediately.
    pub fn add(&mut self, start: u64, len: u64) {
        self.extents.add(start, len);
        self.pages += len;
    }

    /// Adds a pending extent that was freed by transaction `txid`.
    pub fn add_waiting(&mut self, txid: u64, start: u64, len: u64) {
        self.waiting.entry(txid).or_default().push(start, len);
        self.pages += len;
    }

    /// Moves the free extents to a new write transaction. Also returns the pages freed by transactions up to `oldest`, for `TxFreelist::release`. No open view may be older than `oldest`.
    pub fn lend(&mut self, oldest: u64) -> (Lent, Vec<Freed>) {
        let mut released = Vec::new();
        while let Some(first) = self.waiting.first_entry().filter(|first| *first.key() <= oldest) {
            released.push(first.remove());
        }
        (Lent { extents: std::mem::take(&mut self.extents), ..Lent::default() }, released)
    }

    /// Applies the allocations and frees of transaction `txid`, which must be durable.
    pub fn commit(&mut self, txid: u64, lent: Lent) {
        self.pages += lent.freed.pages;
        self.pages -= lent.allocated.iter().map(|(_, len)| len).sum::<u64>();
        self.extents = lent.extents;
        let there = self.waiting.entry(txid).or_default();
        // An entry for `txid` already exists only on the first commit, for the pages of a persisted freelist.
        let before = std::mem::replace(there, lent.freed);
        before.extents.into_iter().for_each(|(start, len)| there.push(start, len));
    }

    /// Restores the free extents of an aborted transaction, as returned by `TxFreelist::undo`.
    pub fn take_back(&mut self, extents: Extents) {
        self.extents = extents;
    }
}

impl Lent {
    /// Makes pending pages allocatable. No view may still reference them.
    pub fn release(&mut self, freed: Vec<Freed>) {
        let extents = freed.into_iter().flat_map(|freed| freed.extents);
        extents.for_each(|(start, len)| self.extents.add(start, len));
    }

    /// Allocates `n` contiguous pages and returns the ID of the first.
    pub fn allocate(&mut self, n: u64) -> Option<u64> {
        let start = self.extents.allocate(n)?;
        self.allocated.push((start, n));
        Some(start)
    }

    /// Frees pages that the previous commit still references. They become pending when this transaction commits.
    pub fn free_later(&mut self, start: u64, len: u64) {
        self.freed.push(start, len);
    }

    /// Reverts all allocations and returns the extents that the transaction started with.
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
