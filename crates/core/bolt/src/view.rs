//! Views: read-only transactions that any thread can use for as long as it holds them.

use crate::Error;
use crate::db::Inner;
use crate::page::{BUCKET_FLAG, Meta, Page, u64_at};
use crate::scan::PageScan;
use crate::snapshot::DbSnapshot;
use bytes::Bytes;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

/// Maximum B+tree depth. A deeper tree must contain a cycle, because 2^32 elements need far fewer
/// levels.
pub(crate) const DEPTH_MAX: usize = 64;

/// An immutable view of one commit. Its pages are not reused until the last clone is dropped.
#[derive(Clone)]
pub struct View(Arc<ViewInner>);

struct ViewInner {
    db: Arc<Inner>,
    meta: Meta,
    free_pages: u64,
    /// Bucket roots by name, loaded on first use. They are cached because there are few and every
    /// lookup needs one.
    roots: OnceLock<Vec<(Bytes, Root)>>,
}

impl Drop for ViewInner {
    fn drop(&mut self) {
        let mut state = self.db.state();
        let key = (self.meta.txid, self.meta.hwm);
        assert!(state.views.contains_key(&key), "an open view must pin its pages");

        if let Some(count) = state.views.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                state.views.remove(&key);
            }
        }
    }
}

impl View {
    /// Returns the path under which the database was opened.
    pub fn path(&self) -> &std::path::Path {
        &self.0.db.path
    }

    /// Empties the database's page cache, which all views share.
    pub fn clear_cache(&self) {
        self.0.db.clear_cache();
    }
}

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View").field("txid", &self.0.meta.txid).finish_non_exhaustive()
    }
}

/// A page loading strategy: `View::page` or `View::try_page`.
type Fetch = fn(&View, u64) -> Result<Arc<Page>, Error>;

/// The root of a bucket's B+tree.
#[derive(Clone, Debug)]
pub(crate) enum Root {
    Page(u64),
    Inline(Arc<Page>),
}

/// Parses a 16-byte bucket header, which is followed by an inline page if the root page ID is 0.
/// Returns the root and the sequence number.
pub(crate) fn parse_bucket(page: u64, value: &Bytes) -> Result<(Root, u64), Error> {
    if value.len() < 16 {
        return Err(Error::corrupt(page, 0, "bucket header is shorter than 16 bytes"));
    }

    let sequence = u64_at(value, 8);
    match u64_at(value, 0) {
        0 => {
            let inline = Page::parse(0, value.slice(16..))?;
            if !inline.is_leaf() {
                return Err(Error::corrupt(page, 0, "inline bucket is not a leaf"));
            }
            Ok((Root::Inline(Arc::new(inline)), sequence))
        }
        root => Ok((Root::Page(root), sequence)),
    }
}

fn root_of<'a>(roots: &'a [(Bytes, Root)], name: &[u8]) -> Option<&'a Root> {
    roots.iter().find(|(known, _)| known == name).map(|(_, root)| root)
}

impl View {
    pub(crate) fn open(db: Arc<Inner>) -> View {
        let (meta, free_pages) = {
            let mut state = db.state();
            let meta = state.meta;
            if failpoint::mutant!("viewCountedLate") {
                drop(state);
                state = db.state();
            }

            *state.views.entry((meta.txid, meta.hwm)).or_insert(0) += 1;
            (meta, state.free.pages())
        };

        View(Arc::new(ViewInner { db, meta, free_pages, roots: OnceLock::new() }))
    }

    pub fn txid(&self) -> u64 {
        self.0.meta.txid
    }

    /// Returns the database size up to the high-water mark, in bytes.
    pub fn size(&self) -> u64 {
        self.0.meta.hwm * self.0.db.page_size as u64
    }

    /// Returns the current length of the file in bytes, including preallocated space.
    pub fn file_len(&self) -> u64 {
        self.0.db.state().file_len
    }

    /// Returns the total size of the free pages when the view was opened, in bytes.
    pub fn free_bytes(&self) -> u64 {
        self.0.free_pages * self.0.db.page_size as u64
    }

    pub(crate) fn page(&self, id: u64) -> Result<Arc<Page>, Error> {
        self.0.db.page(id, self.0.meta.hwm)
    }

    fn try_page(&self, id: u64) -> Result<Arc<Page>, Error> {
        self.0.db.try_page(id, self.0.meta.hwm)
    }

    pub(crate) fn page_for_scan(&self, id: u64) -> Result<Arc<Page>, Error> {
        self.0.db.page_for_scan(id, self.0.meta.hwm)
    }

    pub(crate) fn load(&self, root: &Root) -> Result<Arc<Page>, Error> {
        match root {
            Root::Page(id) => self.page_for_scan(*id),
            Root::Inline(page) => Ok(page.clone()),
        }
    }

    /// Returns the value and flags of `key` in the tree at `root`, loading pages with `fetch`.
    fn find(&self, root: &Root, key: &[u8], fetch: Fetch) -> Result<Option<(Bytes, u32)>, Error> {
        let mut page = match root {
            Root::Page(id) => fetch(self, *id)?,
            Root::Inline(page) => page.clone(),
        };

        for depth in 0..DEPTH_MAX {
            // Every lookup reads the root, so it is in the CPU's cache.
            if depth > 0 {
                page.preload();
            }
            if page.is_leaf() {
                return Ok(page.search(key).ok().map(|i| (page.value(i), page.flags(i))));
            }
            let child = page.child(page.child_index(key));
            page = fetch(self, child)?;
        }
        Err(Error::too_deep(page.id))
    }

    pub(crate) fn bucket(&self, name: &[u8]) -> Result<Option<&Root>, Error> {
        let roots = match self.0.roots.get() {
            Some(roots) => roots,
            None => {
                let roots = self.read_roots()?;
                self.0.roots.get_or_init(|| roots)
            }
        };
        Ok(root_of(roots, name))
    }

    fn read_roots(&self) -> Result<Vec<(Bytes, Root)>, Error> {
        let root = self.0.meta.root;
        let mut range =
            Range::new(self.clone(), Some(Root::Page(root)), Bound::Unbounded, Bound::Unbounded);

        let mut roots = Vec::new();
        while let Some((key, value, flags)) = range.advance()? {
            if flags & BUCKET_FLAG != 0 {
                let (bucket_root, _) = parse_bucket(root, &value)?;
                roots.push((key, bucket_root));
            }
        }
        Ok(roots)
    }

    /// Returns the names of all buckets in ascending order.
    pub fn buckets(&self) -> Result<Vec<Bytes>, Error> {
        Ok(self.read_roots()?.into_iter().map(|(name, _)| name).collect())
    }

    /// Returns the value of `key`, or `None` if the bucket or the key does not exist.
    pub fn get(&self, bucket: &[u8], key: &[u8]) -> Result<Option<Bytes>, Error> {
        let Some(root) = self.bucket(bucket)? else { return Ok(None) };
        let found = self.find(root, key, View::page)?;
        Ok(found.map(|(value, _)| value))
    }

    /// Like `get`, but fails with [`Error::NotInMemory`] instead of blocking on the disk.
    pub fn try_get(&self, bucket: &[u8], key: &[u8]) -> Result<Option<Bytes>, Error> {
        // Loading the bucket roots could block unless they are all on one page that is in memory.
        if self.0.roots.get().is_none() && !self.try_page(self.0.meta.root)?.is_leaf() {
            return Err(Error::NotInMemory);
        }

        let Some(root) = self.bucket(bucket)? else { return Ok(None) };
        let found = self.find(root, key, View::try_page)?;
        Ok(found.map(|(value, _)| value))
    }

    /// Returns a reader for lookups of many nearby keys in a bucket. Unlike [`View::get`], it
    /// displaces no cached page with a leaf page.
    pub fn scan_reader(&self, bucket: &[u8]) -> Result<ScanReader<'_>, Error> {
        Ok(ScanReader { view: self, root: self.bucket(bucket)?, leaf: None, parent: None })
    }

    /// Iterates over the bucket's pairs within the bounds in ascending order. The iterator is empty
    /// if the bucket does not exist.
    pub fn range(
        &self,
        bucket: &[u8],
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> Result<Range, Error> {
        let root = self.bucket(bucket)?.cloned();
        Ok(Range::new(self.clone(), root, start, end))
    }

    /// Returns the bucket's sequence number, or `None` if the bucket does not exist.
    pub fn sequence(&self, name: &[u8]) -> Result<Option<u64>, Error> {
        let root = self.0.meta.root;
        match self.find(&Root::Page(root), name, View::page)? {
            Some((value, flags)) if flags & BUCKET_FLAG != 0 => {
                let (_, sequence) = parse_bucket(root, &value)?;
                Ok(Some(sequence))
            }
            _ => Ok(None),
        }
    }

    /// Returns the pair with the greatest key in the bucket.
    pub fn last(&self, bucket: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        let Some(root) = self.bucket(bucket)? else { return Ok(None) };
        let page = self.load(root)?;
        self.last_below(&page, 0)
    }

    /// Returns the last pair under `page`, which has `depth` ancestors. Skips empty leaves.
    fn last_below(&self, page: &Page, depth: usize) -> Result<Option<(Bytes, Bytes)>, Error> {
        if depth >= DEPTH_MAX {
            return Err(Error::too_deep(page.id));
        }
        if page.is_leaf() {
            let last = page.count().checked_sub(1);
            return Ok(last.map(|index| (page.key(index), page.value(index))));
        }

        for index in (0..page.count()).rev() {
            let child = self.page_for_scan(page.child(index))?;
            if let Some(pair) = self.last_below(&child, depth + 1)? {
                return Ok(Some(pair));
            }
        }
        Ok(None)
    }

    /// Returns a database snapshot of this view, with the same bytes that bbolt's `Tx.WriteTo`
    /// writes.
    pub fn db_snapshot(&self) -> DbSnapshot {
        DbSnapshot::new(self.clone())
    }

    pub(crate) fn db(&self) -> &Inner {
        &self.0.db
    }

    pub(crate) fn meta(&self) -> Meta {
        self.0.meta
    }

    /// Returns the size in bytes of the pages that later transactions freed but that this view and
    /// older ones still pin.
    pub(crate) fn pinned_bytes(&self) -> u64 {
        let pages = self.0.db.state().free.pinned(self.0.meta.txid);
        pages * self.0.db.page_size as u64
    }

    /// Returns the size in bytes of the pages that the latest commit uses, or that cannot be reused
    /// while this view is open.
    pub fn occupied_bytes(&self) -> u64 {
        let state = self.0.db.state();
        let reusable = state.free.pages() - state.free.pinned(self.0.meta.txid);
        (state.meta.hwm - reusable) * self.0.db.page_size as u64
    }

    /// Fills `buf` with the file's raw bytes at `offset`, verified only against their checksums.
    pub(crate) fn read_raw(&self, buf: &mut [u8], offset: u64) -> Result<(), Error> {
        self.0.db.read_verified(buf, offset)
    }
}

/// Looks up keys in a bucket without displacing cached pages. Created by `View::scan_reader`.
#[derive(Debug)]
pub struct ScanReader<'a> {
    view: &'a View,
    root: Option<&'a Root>,
    /// The leaf page of the previous lookup. It is searched first, because the next key is likely
    /// on the same page.
    leaf: Option<Arc<Page>>,
    /// The parent of `leaf`, if it has one.
    parent: Option<Arc<Page>>,
}

impl ScanReader<'_> {
    /// Returns the value of `key`, or `None` if the bucket or the key does not exist.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let Some(root) = self.root else { return Ok(None) };

        let covers = |page: &&Arc<Page>| page.covers(key);
        let mut page = match self.leaf.iter().chain(&self.parent).find(covers) {
            Some(page) => page.clone(),
            None => self.view.load(root)?,
        };

        for _ in 0..DEPTH_MAX {
            if page.is_leaf() {
                let found = page.search(key).ok().map(|index| page.value(index));
                self.leaf = Some(page);
                return Ok(found);
            }

            let child = page.child(page.child_index(key));
            let child = self.view.db().page_for_list(child, self.view.0.meta.hwm)?;
            self.parent = Some(std::mem::replace(&mut page, child));
        }
        Err(Error::too_deep(page.id))
    }
}

/// An iterator over a bucket's key-value pairs in ascending key order. Pages are read lazily.
#[derive(Debug)]
pub struct Range {
    view: View,
    root: Option<Root>,
    start: Bound<Vec<u8>>,
    end: Bound<Vec<u8>>,
    stack: Vec<(Arc<Page>, usize)>,
    pages: PageScan,
    failed: bool,
}

/// A pair that borrows from the page of a [`Range`].
#[derive(Clone, Copy, Debug)]
pub struct Element<'a> {
    page: &'a Page,
    index: usize,
}

impl<'a> Element<'a> {
    pub fn key(self) -> &'a [u8] {
        self.page.key_slice(self.index)
    }

    pub fn value(self) -> &'a [u8] {
        self.page.value_slice(self.index)
    }

    /// Returns the value as a slice that keeps its page in memory.
    pub fn shared_value(self) -> Bytes {
        self.page.value(self.index)
    }
}

fn owned_bound(bound: Bound<&[u8]>) -> Bound<Vec<u8>> {
    bound.map(<[u8]>::to_vec)
}

impl Range {
    fn new(view: View, root: Option<Root>, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Range {
        Range {
            view,
            root,
            start: owned_bound(start),
            end: owned_bound(end),
            stack: Vec::new(),
            pages: PageScan::default(),
            failed: false,
        }
    }

    /// Returns the next key, value and element flags.
    pub(crate) fn advance(&mut self) -> Result<Option<(Bytes, Bytes, u32)>, Error> {
        let Some(Element { page, index }) = self.next_element()? else { return Ok(None) };
        Ok(Some((page.key(index), page.value(index), page.flags(index))))
    }

    /// Returns the next pair without taking a reference to its page, which costs more than the rest
    /// of a step. Must not be called again after an error.
    pub fn next_element(&mut self) -> Result<Option<Element<'_>>, Error> {
        if let Some(root) = self.root.take() {
            let page = self.view.load(&root)?;
            self.descend(page, true)?;
        }

        let index = loop {
            let Some((page, next)) = self.stack.last_mut() else { return Ok(None) };
            if *next >= page.count() {
                self.stack.pop();
                continue;
            }

            let index = *next;
            *next += 1;

            if !page.is_leaf() {
                let child = self.pages.child(self.view.db(), page, index, self.view.0.meta.hwm)?;
                self.descend(child, false)?;
                continue;
            }

            let is_past_end = match &self.end {
                Bound::Included(end) => page.key_slice(index) > end.as_slice(),
                Bound::Excluded(end) => page.key_slice(index) >= end.as_slice(),
                Bound::Unbounded => false,
            };
            if is_past_end {
                self.stack.clear();
                return Ok(None);
            }
            break index;
        };

        Ok(self.stack.last().map(|(page, _)| Element { page, index }))
    }

    /// Pushes the path to the first pair under `page` onto the stack. The start bound applies only
    /// if `seek` is set, which is on the first descent.
    fn descend(&mut self, mut page: Arc<Page>, seek: bool) -> Result<(), Error> {
        loop {
            if self.stack.len() >= DEPTH_MAX {
                return Err(Error::too_deep(page.id));
            }

            let start = if seek { self.start.as_ref() } else { Bound::Unbounded };
            let from = match start {
                Bound::Unbounded => 0,
                Bound::Included(key) | Bound::Excluded(key) if !page.is_leaf() => {
                    page.child_index(key)
                }
                Bound::Included(key) => page.count_below(key),
                Bound::Excluded(key) => page.count_up_to(key),
            };

            if page.is_leaf() {
                self.stack.push((page, from));
                return Ok(());
            }

            let child = self.view.page_for_scan(page.child(from))?;
            self.stack.push((page, from + 1));
            page = child;
        }
    }
}

impl Iterator for Range {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }

        match self.advance() {
            Ok(pair) => pair.map(|(key, value, _)| Ok((key, value))),
            Err(e) => {
                self.failed = true;
                Some(Err(e))
            }
        }
    }
}
