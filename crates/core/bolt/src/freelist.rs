//! The freelist: pages that can be allocated, and pending pages that open views may still read.
//!
//! ```text
//! Freelist ── begin ────► TxFreelist   the write transaction allocates and frees without a lock
//!          ◄─ commit ────              pages that it freed become pending
//!          ◄─ rollback ──              its allocations are undone
//! ```
//! There can be hundreds of thousands of extents, so they are moved instead of copied, and merged
//! outside the database lock.
//!
//! A page is visible to the views from the transaction that wrote it up to the one that freed it.
//! An old view therefore pins only the pages of its own tree, and not those that each later commit
//! writes and the next replaces.

use crate::Error;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Runs of free pages, indexed by start for merging and by [`size_class`] for allocation. Adjacent
/// extents are always merged.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Extents {
    by_start: BTreeMap<u64, u64>,
    by_class: BTreeSet<(u64, u64)>,
}

/// Maximum number of extents of one size class that an allocation examines. Only those in the class
/// of the requested length can be too short.
const CLASS_SCAN_MAX: usize = 64;

/// Rounds an extent's length down to its four highest bits, so that there are few distinct classes.
fn size_class(len: u64) -> u64 {
    let dropped = len.ilog2().saturating_sub(3);
    len >> dropped << dropped
}

/// The runs of contiguous pages that one transaction freed.
#[derive(Debug, Default)]
pub(crate) struct Freed {
    pub extents: Vec<(u64, u64)>,
    pages: u64,
}

/// The ID of the transaction that wrote a node, by its first page. A page that is not listed counts
/// as written by [`LONG_AGO`]. An outdated entry is harmless, because it is too early.
type Writers = BTreeMap<u64, u64>;
const LONG_AGO: u64 = 0;

/// The free pages of the last commit.
#[derive(Debug, Default)]
pub(crate) struct Freelist {
    /// Runs of pages that can be allocated. Empty during a write transaction, which moves them into
    /// its `TxFreelist`.
    extents: Extents,
    /// Pages that cannot be reused yet, by the transactions that freed and that wrote them.
    pending: BTreeMap<(u64, u64), Freed>,
    /// Moves into the write transaction, like `extents`.
    writers: Writers,
    /// Total number of free and pending pages, including those that a write transaction currently
    /// owns.
    pages: u64,
}

/// The free extents owned by the write transaction, with a record of the pages it allocated and
/// freed.
#[derive(Debug, Default)]
pub(crate) struct TxFreelist {
    extents: Extents,
    allocated: Vec<(u64, u64)>,
    /// By the transaction that wrote them.
    freed: BTreeMap<u64, Freed>,
    writers: Writers,
}

impl Extents {
    fn overlaps(&self, start: u64, len: u64) -> bool {
        let previous = self.by_start.range(..start + len).next_back();
        previous.is_some_and(|(first, count)| first + count > start)
    }

    fn add(&mut self, mut start: u64, mut len: u64) {
        if len == 0 {
            return;
        }

        debug_assert!(!self.overlaps(start, len), "page {start} is already free");

        if let Some((&left_start, &left_len)) = self.by_start.range(..start).next_back()
            && left_start + left_len == start
        {
            self.remove(left_start, left_len);
            start = left_start;
            len += left_len;
        }

        if let Some(&right_len) = self.by_start.get(&(start + len)) {
            self.remove(start + len, right_len);
            len += right_len;
        }

        self.by_start.insert(start, len);
        self.by_class.insert((size_class(len), start));
    }

    fn remove(&mut self, start: u64, len: u64) {
        debug_assert!(
            self.by_class.contains(&(size_class(len), start)),
            "the extent at page {start} is not indexed by its size"
        );

        self.by_start.remove(&start);
        self.by_class.remove(&(size_class(len), start));
    }

    /// Returns the start of the lowest extent that has `n` pages. Preferring low pages lets the end
    /// of the file become free, so that it can be truncated.
    fn first_fit(&self, n: u64) -> Option<u64> {
        let (&first, &len) = self.by_start.first_key_value()?;
        if len >= n {
            return Some(first);
        }

        let class = size_class(n);
        let same = self.by_class.range((class, 0)..(class + 1, 0)).take(CLASS_SCAN_MAX);
        let same = same.copied().find(|(_, start)| self.by_start[start] >= n);

        // Every extent of a larger class fits, so only the lowest of each class is a candidate.
        let next_class = |class: u64| self.by_class.range((class + 1, 0)..).next().copied();
        let larger = std::iter::successors(next_class(class), |(class, _)| next_class(*class));
        larger.chain(same).map(|(_, start)| start).min()
    }

    fn allocate(&mut self, n: u64) -> Option<u64> {
        let start = self.first_fit(n)?;
        let len = self.by_start[&start];
        assert!(len >= n, "the extent at page {start} has {len} of {n} pages");

        self.remove(start, len);
        self.add(start + n, len - n);
        Some(start)
    }
}

impl Freed {
    fn push(&mut self, start: u64, len: u64) {
        // Merge consecutive extents, because a compaction frees thousands of pages in order, and
        // releasing them individually takes milliseconds.
        match self.extents.last_mut() {
            Some((last_start, last_len)) if *last_start + *last_len == start => *last_len += len,
            _ => self.extents.push((start, len)),
        }
        self.pages += len;
    }
}

impl Freelist {
    /// Returns all free and pending pages as `(start, length)`, in no particular order.
    pub fn runs(&self) -> Vec<(u64, u64)> {
        let free = self.extents.by_start.iter().map(|(start, len)| (*start, *len));
        let pending = self.pending.values().flat_map(|freed| freed.extents.iter().copied());
        free.chain(pending).collect()
    }

    /// Returns the number of free and pending pages.
    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// Returns the number of pages that were freed after transaction `txid`, and that a view of it
    /// or a later view may still read.
    pub fn pinned(&self, txid: u64) -> u64 {
        self.pending.range((txid + 1, LONG_AGO)..).map(|(_, freed)| freed.pages).sum()
    }

    /// Adds the `len` pages from `start` as free pages that can be reused immediately.
    pub fn add(&mut self, start: u64, len: u64) {
        self.extents.add(start, len);
        self.pages += len;
    }

    /// Adds the `len` pages from `start`, which transaction `txid` freed. They count as old,
    /// so they cannot be reused while any older view is open.
    pub fn add_pending(&mut self, txid: u64, start: u64, len: u64) {
        self.pending.entry((txid, LONG_AGO)).or_default().push(start, len);
        self.pages += len;
    }

    /// Moves the free extents to a new write transaction. Also returns the pending pages that
    /// nothing reads any more, for `TxFreelist::release`. `is_read` tells whether the tree of any
    /// transaction in a range is still needed.
    pub fn begin(&mut self, is_read: impl Fn(Range<u64>) -> bool) -> (TxFreelist, Vec<Freed>) {
        let unread = self.pending.extract_if(.., |&(freer, writer), _| !is_read(writer..freer));
        let released = unread.map(|(_, freed)| freed).collect();

        let extents = std::mem::take(&mut self.extents);
        let writers = std::mem::take(&mut self.writers);
        (TxFreelist { extents, writers, ..TxFreelist::default() }, released)
    }

    /// Applies the allocations and frees of transaction `txid`, which must be durable.
    pub fn commit(&mut self, txid: u64, tx_free: TxFreelist) {
        assert!(self.extents.by_start.is_empty(), "the write transaction owns all free extents");

        self.pages += tx_free.freed.values().map(|freed| freed.pages).sum::<u64>();
        self.pages -= tx_free.allocated.iter().map(|(_, len)| len).sum::<u64>();
        self.extents = tx_free.extents;
        self.writers = tx_free.writers;

        for (writer, freed) in tx_free.freed {
            let pending = self.pending.entry((txid, writer)).or_default();
            // Keep any pages that are already pending under `txid`. That happens only on the first
            // commit after opening, for the pages that held a persisted freelist.
            let before = std::mem::replace(pending, freed);
            for (start, len) in before.extents {
                pending.push(start, len);
            }
        }
    }

    /// Restores the free extents of an aborted transaction, as returned by `TxFreelist::undo`.
    pub fn rollback(&mut self, extents: Extents) {
        assert!(self.extents.by_start.is_empty(), "the write transaction owns all free extents");

        self.extents = extents;
    }
}

impl TxFreelist {
    /// Makes pending pages allocatable. No view may still reference them.
    ///
    /// # Errors
    /// Fails if a page is already free, which a corrupted branch page can cause.
    pub fn release(&mut self, freed: Vec<Freed>) -> Result<(), Error> {
        for (start, len) in freed.into_iter().flat_map(|freed| freed.extents) {
            if self.overlaps(start, len) {
                return Err(Error::corrupt(start, 0, "page was freed twice"));
            }
            self.extents.add(start, len);
        }
        Ok(())
    }

    /// Returns whether any of the `len` pages from `start` is allocatable.
    pub fn overlaps(&self, start: u64, len: u64) -> bool {
        self.extents.overlaps(start, len)
    }

    /// Returns the extents that this transaction took from the freelist, as `(start, length)`.
    pub fn allocated(&self) -> &[(u64, u64)] {
        &self.allocated
    }

    /// Returns the extents that this transaction freed, as `(start, length)`.
    pub fn freed(&self) -> impl Iterator<Item = (u64, u64)> {
        self.freed.values().flat_map(|freed| freed.extents.iter().copied())
    }

    /// Records that this transaction, `txid`, writes nodes at the pages `starts`. It must not free
    /// pages afterwards.
    pub fn record_writes(&mut self, txid: u64, starts: impl Iterator<Item = u64>) {
        self.writers.extend(starts.map(|start| (start, txid)));
    }

    /// Forgets the writers up to `oldest`, whose pages the oldest open view can see anyway.
    pub fn forget_writes(&mut self, oldest: u64) {
        self.writers.retain(|_, writer| *writer > oldest);
    }

    /// Allocates `n` contiguous pages and returns the ID of the first.
    pub fn allocate(&mut self, n: u64) -> Option<u64> {
        let start = self.extents.allocate(n)?;
        self.allocated.push((start, n));
        Some(start)
    }

    /// Returns the page at which [`TxFreelist::allocate`] would allocate `n` pages.
    pub fn first_fit(&self, n: u64) -> Option<u64> {
        self.extents.first_fit(n)
    }

    /// Removes the free pages just below the high-water mark `hwm`, and returns the lowered mark.
    /// They count as allocated, because pages beyond the mark are not on the freelist either.
    pub fn trim(&mut self, hwm: u64) -> u64 {
        match self.extents.by_start.last_key_value() {
            Some((&start, &len)) if start + len == hwm => {
                self.extents.remove(start, len);
                self.allocated.push((start, len));
                start
            }
            _ => hwm,
        }
    }

    /// Frees pages that the previous commit still references. They can be reused only after this
    /// transaction has committed and the views that see them are closed.
    pub fn free_later(&mut self, start: u64, len: u64) {
        let writer = self.writers.get(&start).copied().unwrap_or(LONG_AGO);
        self.freed.entry(writer).or_default().push(start, len);
    }

    /// Reverts all allocations and returns the extents that the transaction started with.
    pub fn undo(mut self) -> Extents {
        for (start, len) in self.allocated {
            self.extents.add(start, len);
        }
        self.extents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_extents_merge_and_allocation_is_first_fit() {
        let mut free = Extents::default();
        free.add(10, 2);
        free.add(14, 2);
        free.add(12, 2);
        free.add(30, 3);
        free.add(100, 32);
        free.add(200, 33);

        assert_eq!([33, 3, 32, 3, 3].map(|n| free.allocate(n).unwrap()), [200, 10, 100, 13, 30]);
        assert_eq!((free.allocate(1), free), (None, Extents::default()));
    }

    fn begin(free: &mut Freelist, oldest: u64) -> TxFreelist {
        let (mut tx_free, released) = free.begin(|txids| txids.end > oldest);
        tx_free.release(released).unwrap();
        tx_free
    }

    #[test]
    fn freed_pages_stay_pending_while_older_views_exist() {
        let mut free = Freelist::default();
        free.add_pending(5, 20, 1);
        free.add_pending(6, 30, 2);

        let mut tx_free = begin(&mut free, 4);
        assert_eq!(
            (tx_free.allocate(1), free.pages(), free.pinned(4), free.pinned(5)),
            (None, 3, 3, 2)
        );

        tx_free.free_later(40, 3);
        free.commit(6, tx_free);
        assert_eq!((free.pages(), free.pinned(4), free.pinned(5), free.pinned(6)), (6, 6, 5, 0));

        let mut tx_free = begin(&mut free, 5);
        assert_eq!((tx_free.allocate(1), tx_free.allocate(1)), (Some(20), None));
        free.commit(7, tx_free);

        let mut tx_free = begin(&mut free, 6);
        assert_eq!(
            (free.pages(), tx_free.allocate(3), tx_free.allocate(2)),
            (5, Some(40), Some(30))
        );
    }

    #[test]
    fn rollback_restores_extents() {
        let mut free = Freelist::default();
        for n in 0..50 {
            free.add(10 * n, 1 + n % 7);
        }
        let pages_before = free.pages();
        let extents_before = begin(&mut free, 0).undo();

        free.add_pending(1, 1000, 1);
        for n in 0..50 {
            free.add(10 * n, 1 + n % 7);
        }
        let mut tx_free = begin(&mut free, 0);
        assert!((0..70).filter_map(|n| tx_free.allocate(1 + n % 4)).count() > 50);
        tx_free.free_later(2000, 9);

        let extents = tx_free.undo();
        assert_eq!(extents, extents_before);
        free.rollback(extents);
        assert_eq!((free.pinned(0), free.pages()), (1, 2 * pages_before + 1));
    }

    #[test]
    fn page_freed_twice_is_reported() {
        let mut free = Freelist::default();
        free.add(10, 3);
        free.add_pending(1, 12, 2);

        let (mut tx_free, released) = free.begin(|_| false);
        assert!(tx_free.release(released).is_err());
    }
}
