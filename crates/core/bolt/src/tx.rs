//! Copy-on-write transactions. A commit syncs the data pages, then the meta page.

use crate::db::{Inner, State};
use crate::freelist::TxFreelist;
use crate::node::{Child, Fill, Item, Kind, Node};
use crate::page::{BUCKET_FLAG, ELEMENT, HEADER, Meta, NO_FREELIST, Page};
use crate::reclaim::{Mover, ReclaimCursor};
use crate::view::{DEPTH_MAX, Root, parse_bucket};
use crate::{Allocation, Db, Error, Options, View, YieldHook, checksum};
use bytes::Bytes;
use disk::SharedDisk;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

/// Maximum length of a key in bytes, as in bbolt.
const KEY_MAX: usize = 32_768;
/// Maximum length of a value in bytes, as in bbolt.
const VALUE_MAX: usize = (1 << 31) - 2;
/// Maximum number of bytes by which the database file grows beyond what is needed.
const GROWTH_MAX: u64 = 16 << 20;

/// Maximum number of keys per transaction when copying a database, because a transaction is held in
/// memory and each key has a fixed overhead.
const COPY_KEYS: usize = 10_000;
/// Number of key and value bytes after which a database copy commits its transaction. This bounds
/// memory use when values are large.
const COPY_BYTES: usize = 16 << 20;

/// Tracks the pages that a transaction allocates, frees and writes. Dropping it without a commit
/// rolls back.
pub(crate) struct TxPages {
    db: Arc<Inner>,
    hwm: u64,
    free: TxFreelist,
    /// Nodes to write, by page ID. Each is encoded only when written, to avoid holding a second
    /// copy of all changes in memory.
    dirty: BTreeMap<u64, Node>,
    committed: bool,
}

/// Number of bytes that a large commit writes between intermediate syncs. These syncs are not
/// needed for durability. They bound WAL sync latency, because a sync waits for all data queued on
/// the device before it: 20 ms at 200 MB/s.
const SYNC_EVERY: usize = 4 << 20;
/// Number of bytes of contiguous pages that a commit buffers before it writes them to the file.
const WRITE_MAX: usize = 128 << 10;

impl TxPages {
    pub fn page_size(&self) -> usize {
        self.db.page_size
    }

    /// Allocates `n` contiguous pages from the freelist, or else at the high-water mark. Returns
    /// the ID of the first.
    pub fn allocate(&mut self, n: u64) -> u64 {
        if let Some(id) = self.free.allocate(n) {
            return id;
        }

        let id = self.hwm;
        self.hwm += n;
        id
    }

    /// Returns whether `node` would be written to free pages before page `id`.
    pub fn fits_below(&self, node: &Node, id: u64) -> bool {
        let len = node.pages(self.page_size());
        self.free.first_fit(len).is_some_and(|start| start < id)
    }

    pub fn write(&mut self, id: u64, node: Node) {
        let replaced = self.dirty.insert(id, node);
        assert!(replaced.is_none(), "page {id} was allocated twice");
    }

    pub fn read(&self, id: u64) -> Result<Arc<Page>, Error> {
        self.db.page_for_scan(id, self.hwm)
    }

    pub fn free(&mut self, page: &Page) {
        if page.is_leaf() {
            // Only older views can still read this page. Evict it so that writes do not fill the
            // cache with stale pages.
            self.db.invalidate(page.id);
        }
        self.free.free_later(page.id, 1 + u64::from(page.overflow));
    }

    /// Decodes a page into a node and frees the page, because the node will be written elsewhere.
    pub fn take(&mut self, id: u64) -> Result<Node, Error> {
        let page = self.read(id)?;
        self.free(&page);
        Ok(Node::decode(&page))
    }

    fn free_tree(&mut self, id: u64, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(Error::too_deep(id));
        }

        let node = self.take(id)?;
        if let Kind::Branch(children) = node.kind {
            for (_, child) in children {
                if let Child::Page(id) = child {
                    self.free_tree(id, depth + 1)?;
                }
            }
        }
        Ok(())
    }

    /// Checks that the pages that this transaction replaces were in use. A violation is an error
    /// and not a panic, because their IDs come from branch pages, which may be corrupted.
    fn check_freed(&self) -> Result<(), Error> {
        for (start, len) in self.free.freed() {
            let end = start + len;
            let is_dirty = self.dirty.range(start..end).next().is_some();
            if end > self.hwm || is_dirty || self.free.overlaps(start, len) {
                return Err(Error::corrupt(start, 0, "the tree references a free page"));
            }
        }
        Ok(())
    }

    /// Asserts that the `len` pages from `id` are allocated data pages.
    fn assert_writable(&self, id: u64, len: u64) {
        assert!(id >= 2, "cannot write a node to meta page {id}");
        assert!(id + len <= self.hwm, "page {id} extends past the high-water mark {}", self.hwm);
        assert!(!self.free.overlaps(id, len), "cannot write page {id}, which is on the freelist");
    }

    /// Publishes `meta`, which must be durable, so that new views see the transaction.
    fn commit(&mut self, meta: Meta) {
        self.committed = true;
        let free = std::mem::take(&mut self.free);

        let mut state = self.db.state();
        assert!(state.writing, "only the open write transaction can commit");
        state.free.commit(meta.txid, free);
        state.fallback_hwm = state.meta.hwm;
        state.meta = meta;
        state.writing = false;
    }
}

impl Drop for TxPages {
    fn drop(&mut self) {
        if !self.committed {
            let free = std::mem::take(&mut self.free);
            let extents = free.undo();

            let mut state = self.db.state();
            state.free.rollback(extents);
            state.writing = false;
        }
    }
}

struct Bucket {
    root: Child,
    sequence: u64,
    fill: Fill,
    changed: bool,
}

/// A write transaction. Only one can be open at a time. Dropping it rolls back.
pub struct WriteTx {
    db: Arc<Inner>,
    /// Pins the pages of the state that the transaction started from.
    base: View,
    meta: Meta,
    pages: TxPages,
    root: Node,
    buckets: BTreeMap<Bytes, Bucket>,
    /// The [checksum stamp](crate::checksum) for the meta page, once the data pages are written.
    stamp: u64,
}

impl WriteTx {
    pub(crate) fn begin(db: Arc<Inner>) -> Result<WriteTx, Error> {
        let mut tx = WriteTx::begin_without_root(db)?;

        // The root bucket is small (etcd has ten buckets), so every transaction decodes and
        // rewrites it.
        tx.root = tx.pages.take(tx.meta.root)?;
        Ok(tx)
    }

    /// Commits the current tree again, to the other meta page. Unlike an empty transaction, this
    /// allocates no page.
    fn repeat_last_commit(db: &Db) -> Result<(), Error> {
        let mut tx = WriteTx::begin_without_root(db.0.clone())?;
        let meta = Meta { txid: tx.meta.txid + 1, ..tx.meta };
        if let Some(checksums) = &tx.db.checksums {
            tx.stamp = checksums.commit(&meta, &[]);
        }

        tx.write_meta(&meta).inspect_err(|_| tx.db.state().poisoned = true)?;
        tx.pages.commit(meta);
        Ok(())
    }

    fn begin_without_root(db: Arc<Inner>) -> Result<WriteTx, Error> {
        let base = View::open(db.clone());
        let (meta, oldest, free, released) = {
            let mut state = db.state();
            if state.poisoned {
                return Err(Error::Poisoned);
            }
            if state.writing {
                return Err(Error::Misuse("another write transaction is in progress"));
            }
            state.writing = true;

            let newest = state.meta.txid;
            let State { views, free, meta, .. } = &mut *state;
            let oldest = views.keys().next().map_or(newest, |(txid, _)| *txid);

            // The previous meta page is the fallback if the latest one is corrupted. Unlike bbolt,
            // do not reuse the pages of its tree until it is overwritten.
            let (free, released) = free.begin(|txids| {
                if failpoint::mutant!("pagesTakenFromViews") {
                    return false;
                }
                txids.end >= newest
                    || views.range((txids.start, 0)..(txids.end, 0)).next().is_some()
            });
            (*meta, oldest, free, released)
        };

        let mut pages = TxPages {
            db: db.clone(),
            hwm: meta.hwm,
            free,
            dirty: BTreeMap::new(),
            committed: false,
        };

        pages.free.forget_writes(oldest);

        // The released pages may be overwritten from now on, so their checksums no longer apply.
        if let Some(checksums) = &db.checksums {
            for (start, len) in released.iter().flat_map(|freed| &freed.extents) {
                checksums.forget(*start..start + len);
            }
        }
        if let Err(error) = pages.free.release(released) {
            db.state().poisoned = true;
            return Err(error);
        }

        let root = Node::empty();
        Ok(WriteTx { db, base, meta, pages, root, stamp: 0, buckets: BTreeMap::new() })
    }

    fn bucket(&mut self, name: &[u8]) -> Result<&mut Bucket, Error> {
        if !self.buckets.contains_key(name) {
            let Some(item) = find_bucket(&mut self.root, &mut self.pages, name)? else {
                return Err(Error::Misuse("no such bucket"));
            };
            let (root, sequence) = parse_bucket(self.meta.root, &item)?;
            let root = match root {
                Root::Page(id) => Child::Page(id),
                Root::Inline(page) => Child::Node(Box::new(Node::decode(&page))),
            };

            let bucket = Bucket { root, sequence, fill: Fill::Half, changed: false };
            self.buckets.insert(Bytes::copy_from_slice(name), bucket);
        }

        self.buckets.get_mut(name).ok_or(Error::Misuse("no such bucket"))
    }

    /// Creates the bucket if it is absent.
    pub fn create_bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        check_key(name)?;
        if self.buckets.contains_key(name)
            || find_bucket(&mut self.root, &mut self.pages, name)?.is_some()
        {
            return Ok(());
        }

        let bucket = Bucket {
            root: Child::Node(Box::new(Node::empty())),
            sequence: 0,
            fill: Fill::Half,
            changed: true,
        };
        self.buckets.insert(Bytes::copy_from_slice(name), bucket);
        Ok(())
    }

    /// Deletes the bucket and its contents, and returns whether it existed.
    pub fn delete_bucket(&mut self, name: &[u8]) -> Result<bool, Error> {
        if !self.buckets.contains_key(name)
            && find_bucket(&mut self.root, &mut self.pages, name)?.is_none()
        {
            return Ok(false);
        }

        self.bucket(name)?;
        let Some(bucket) = self.buckets.remove(name) else { return Ok(false) };

        self.free_child(bucket.root)?;
        self.root.delete(&mut self.pages, name)?;
        Ok(true)
    }

    fn free_child(&mut self, child: Child) -> Result<(), Error> {
        match child {
            Child::Page(id) => self.pages.free_tree(id, 0),
            Child::Node(node) => match node.kind {
                Kind::Leaf(_) => Ok(()),
                Kind::Branch(children) => {
                    for (_, child) in children {
                        self.free_child(child)?;
                    }
                    Ok(())
                }
            },
        }
    }

    /// Inserts or replaces a key in `bucket`.
    pub fn put(
        &mut self,
        bucket: &[u8],
        key: Bytes,
        value: Bytes,
        fill: Fill,
    ) -> Result<(), Error> {
        check_key(&key)?;
        if value.len() > VALUE_MAX {
            return Err(Error::Misuse("a value is too large"));
        }

        self.bucket(bucket)?;
        failpoint::point!("beforeBucketPut");
        let bucket = self.buckets.get_mut(bucket).ok_or(Error::Misuse("no such bucket"))?;

        bucket.fill = fill;
        bucket.changed = true;

        let root = crate::node::load(&mut bucket.root, &mut self.pages)?;
        root.put(&mut self.pages, Item { key, value, flags: 0 })
    }

    /// Sets the bucket's sequence number, which etcd keeps at 0.
    pub fn set_sequence(&mut self, bucket: &[u8], sequence: u64) -> Result<(), Error> {
        let bucket = self.bucket(bucket)?;
        bucket.sequence = sequence;
        bucket.changed = true;
        Ok(())
    }

    /// Deletes the key and returns whether it existed.
    pub fn delete(&mut self, bucket: &[u8], key: &[u8]) -> Result<bool, Error> {
        self.bucket(bucket)?;
        let bucket = self.buckets.get_mut(bucket).ok_or(Error::Misuse("no such bucket"))?;
        bucket.changed = true;

        let root = crate::node::load(&mut bucket.root, &mut self.pages)?;
        root.delete(&mut self.pages, key)
    }

    /// Deletes `keys`, which must ascend, and reads only the pages that hold them. Those pages stay
    /// in memory until the commit, which merges underfull pages and splits them according to
    /// [`Fill::Append`].
    pub fn delete_sorted(
        &mut self,
        name: &[u8],
        keys: &[Vec<u8>],
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        self.bucket(name)?;
        let bucket = self.buckets.get_mut(name).ok_or(Error::Misuse("no such bucket"))?;
        bucket.fill = Fill::Append;
        bucket.changed = true;

        let root = crate::node::load(&mut bucket.root, &mut self.pages)?;
        for batch in keys.chunks(crate::READ_AHEAD_KEYS) {
            self.base.read_ahead(name, batch);
            root.delete_sorted(&mut self.pages, batch, yield_hook, 0)?;
        }
        Ok(())
    }

    /// Performs one step of online reclaim: lowers the high-water mark over trailing free pages,
    /// and moves about `bytes` bytes of pages toward the start of the file. Returns the cursor for
    /// the next step. The transaction must make no other changes.
    pub fn reclaim(
        &mut self,
        cursor: &ReclaimCursor,
        bytes: usize,
        yield_hook: YieldHook<'_>,
    ) -> Result<ReclaimCursor, Error> {
        assert!(self.buckets.is_empty(), "reclaim needs a transaction of its own");

        if !failpoint::mutant!("highWaterMarkKept") {
            self.pages.hwm = self.pages.free.trim(self.pages.hwm);
        }

        // The file would end at this page if it had no free pages.
        let boundary = (self.base.size() - self.base.free_bytes()) / self.db.page_size as u64;
        let mut mover = Mover { boundary, budget: bytes, stopped_at: None, yield_hook };

        let is_remaining = |name: &Bytes| !cursor.is_done && *name >= cursor.bucket;
        for name in self.base.buckets()?.into_iter().filter(is_remaining) {
            let Child::Page(root) = self.bucket(&name)?.root else { continue };
            let from = if name == cursor.bucket { &cursor.key[..] } else { &[] };
            let (new_root, _) = mover.relocate(&mut self.pages, root, from, 0)?;

            let bucket = self.bucket(&name)?;
            bucket.root = Child::Page(new_root);
            bucket.changed = new_root != root;

            if let Some(key) = mover.stopped_at {
                return Ok(ReclaimCursor { bucket: name, key, is_done: false });
            }
        }

        Ok(ReclaimCursor { is_done: true, ..ReclaimCursor::default() })
    }

    /// Commits the transaction durably. On error, the file still contains the previous state.
    ///
    /// # Errors
    /// After `Error::NoSpace`, the transaction is rolled back and can be retried. After any other
    /// error, the database must be reopened.
    pub fn commit(self) -> Result<(), Error> {
        self.commit_throttled(&|_| ())
    }

    /// Like `commit`, but calls `yield_hook` between steps so that the work can be throttled.
    pub fn commit_throttled(self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        self.commit_observed(yield_hook, None)
    }

    /// Like `commit_throttled`, but calls `observer` just before the meta page is written. From
    /// then on, the commit either succeeds or the database must be reopened.
    pub fn commit_observed(
        mut self,
        yield_hook: YieldHook<'_>,
        observer: Option<&dyn Fn(&Allocation)>,
    ) -> Result<(), Error> {
        let result = self.write_out(yield_hook).and_then(|meta| {
            if let Some(observer) = observer {
                let allocated = self.pages.free.allocated().to_vec();
                let freed = self.pages.free.freed().collect();
                let commit = self.db.commit_id(&meta)?;
                observer(&Allocation { commit, is_complete: false, allocated, freed });
            }

            self.write_meta(&meta)?;
            Ok(meta)
        });

        match result {
            Ok(meta) => self.pages.commit(meta),
            // Dropping the transaction rolls it back, and the database remains usable.
            Err(Error::NoSpace { .. }) => {}
            Err(_) => self.db.state().poisoned = true,
        }
        result.map(drop)
    }

    fn write_out(&mut self, yield_hook: YieldHook<'_>) -> Result<Meta, Error> {
        for (name, bucket) in std::mem::take(&mut self.buckets) {
            if bucket.changed {
                let value = self.spill_bucket(bucket, yield_hook)?;
                self.root.put(&mut self.pages, Item { key: name, value, flags: BUCKET_FLAG })?;
            }
        }

        let root = std::mem::replace(&mut self.root, Node::empty());
        let root = match spill_tree(root, &mut self.pages, Fill::Half, yield_hook)? {
            Child::Page(id) => id,
            Child::Node(node) => node.write(&mut self.pages),
        };

        let meta = Meta {
            root,
            freelist: NO_FREELIST,
            hwm: self.pages.hwm,
            txid: self.meta.txid + 1,
            ..self.meta
        };
        self.write_pages(&meta, yield_hook)?;
        Ok(meta)
    }

    /// Writes the bucket's tree and returns the bucket header, followed by the inline page if the
    /// bucket is small.
    fn spill_bucket(&mut self, bucket: Bucket, yield_hook: YieldHook<'_>) -> Result<Bytes, Error> {
        let header = |root: u64| {
            let mut value = root.to_le_bytes().to_vec();
            value.extend(bucket.sequence.to_le_bytes());
            value
        };

        let node = match bucket.root {
            Child::Page(id) => return Ok(header(id).into()),
            Child::Node(node) => *node,
        };

        match spill_tree(node, &mut self.pages, bucket.fill, yield_hook)? {
            Child::Page(id) => Ok(header(id).into()),
            Child::Node(node) if fits_inline(&node, self.db.page_size) => {
                let mut value = header(0);
                value.extend(node.encode(0, 1)?);
                Ok(value.into())
            }
            Child::Node(node) => {
                let id = node.write(&mut self.pages);
                Ok(header(id).into())
            }
        }
    }

    /// Durably writes the data pages of the commit `meta`, and their checksums.
    fn write_pages(&mut self, meta: &Meta, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        let current = self.db.state().meta;
        assert_eq!(meta.txid, current.txid + 1, "transactions must commit in order");
        self.pages.check_freed()?;

        self.db.reserve(meta.hwm * self.db.page_size as u64)?;
        let page_checksums = self.write_dirty_nodes(yield_hook)?;

        // The pages and their checksums must be durable before a meta page refers to them.
        failpoint::point!("beforeSyncDataPages");
        if !failpoint::mutant!("pagesSyncSkipped") {
            self.sync()?;
        }

        if let Some(checksums) = &self.db.checksums {
            self.stamp = checksums.commit(meta, &page_checksums);
        }
        Ok(())
    }

    /// Encodes and writes the modified nodes in page order. Returns the ID and checksum of each
    /// written page, or nothing if checksums are off.
    fn write_dirty_nodes(&mut self, yield_hook: YieldHook<'_>) -> Result<Vec<(u64, u32)>, Error> {
        let page_size = self.db.page_size as u64;

        // Contiguous pages are collected in `run`, so that they take a single write.
        let dirty = std::mem::take(&mut self.pages.dirty);
        self.pages.free.record_writes(self.meta.txid + 1, dirty.keys().copied());
        let mut run: Vec<u8> = Vec::new();
        let mut run_offset = 0;
        let mut unsynced_bytes = 0;
        let mut page_checksums = Vec::new();

        for (id, node) in dirty {
            let page_count = node.pages(self.db.page_size);
            self.pages.assert_writable(id, page_count);

            let offset = id * page_size;
            let run_end = run_offset + run.len() as u64;
            assert!(offset >= run_end, "page {id} overlaps the previous node");

            // The cache may still hold the previous contents of these pages.
            self.db.invalidate(id);
            for overflow in 1..page_count {
                self.db.invalidate(id + overflow);
            }

            // Write the current run if this node cannot join it.
            let ends_run = run_end != offset || run.len() >= WRITE_MAX;
            if !run.is_empty() && ends_run {
                self.write_run(&run, run_offset)?;
                unsynced_bytes += run.len();
                run.clear();

                if unsynced_bytes >= SYNC_EVERY {
                    self.sync()?;
                    unsynced_bytes = 0;
                }
            }

            if run.is_empty() {
                run_offset = offset;
            }
            let start = run.len();
            node.encode_into(id, self.db.page_size, &mut run)?;

            let bytes = &run[start..];
            if self.db.checksums.is_some() {
                let checksums = bytes.chunks(self.db.page_size).map(checksum::page_checksum);
                page_checksums.extend((id..).zip(checksums));
            }
            yield_hook(bytes.len());
        }

        if !run.is_empty() {
            self.write_run(&run, run_offset)?;
        }
        Ok(page_checksums)
    }

    fn write_meta(&self, meta: &Meta) -> Result<(), Error> {
        failpoint::point!("beforeWriteMetaError", |v| return Err(Error::io("write a meta page")(
            injected(&v)
        )));

        let page = meta.encode_stamped(self.stamp);
        let offset = meta.slot() * self.db.page_size as u64;
        self.db.file.write_at(&page, offset).map_err(Error::io("write a meta page"))?;

        failpoint::point!("beforeSyncMetaPage");
        if failpoint::mutant!("metaSyncSkipped") { Ok(()) } else { self.sync() }
    }

    /// Writes pages that no meta page references yet. A full disk is detected here if the file
    /// system cannot preallocate, or needs new space for overwrites as btrfs does.
    fn write_run(&self, run: &[u8], at: u64) -> Result<(), Error> {
        self.db
            .file
            .write_at(run, at)
            .map_err(Error::no_space_or_io("write pages", run.len() as u64))
    }

    fn sync(&self) -> Result<(), Error> {
        if self.db.options.no_sync {
            return Ok(());
        }
        self.db.file.sync_data().map_err(Error::io("sync the database file"))
    }
}

impl Inner {
    /// Preallocates the first `needed` bytes of the file, so that a full disk is detected before
    /// anything is written.
    fn reserve(&self, needed: u64) -> Result<(), Error> {
        let reserved = self.state().reserved;
        if needed <= reserved {
            return Ok(());
        }

        failpoint::point!("lackOfDiskSpace", |v| return Err(Error::io("grow the database file")(
            injected(&v)
        )));
        failpoint::point!("resizeFileError", |v| return Err(Error::io("grow the database file")(
            injected(&v)
        )));

        let len = self.file.len().map_err(Error::io("stat the database file"))?;
        let preferred =
            if needed <= len { len.min(grown_size(needed)) } else { grown_size(needed) };

        // If there is no space for a whole growth step, try exactly what is needed.
        for target in [preferred, needed] {
            match self.file.allocate(target) {
                Ok(()) => {
                    let mut state = self.state();
                    state.reserved = target;
                    state.file_len = len.max(target);
                    return Ok(());
                }
                Err(e) if disk::is_full(&e) => {}
                Err(e) => return Err(Error::io("grow the database file")(e)),
            }

            // Truncate the file to release any space that the failed preallocation took. If
            // truncation fails, the next attempt reuses that space.
            let _ = self.file.set_len(len);
        }

        Err(Error::NoSpace { bytes: needed - reserved })
    }
}

/// Returns the size to grow the file to so that it holds at least `needed` bytes.
fn grown_size(needed: u64) -> u64 {
    needed.next_multiple_of((needed.next_power_of_two() / 16).clamp(32 << 10, GROWTH_MAX))
}

/// Converts a failpoint value into the I/O error that it simulates.
fn injected(value: &failpoint::Value) -> std::io::Error {
    std::io::Error::other(value.to_string())
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    match key.len() {
        0 => Err(Error::Misuse("a key is empty")),
        n if n > KEY_MAX => Err(Error::Misuse("a key is longer than 32768 bytes")),
        _ => Ok(()),
    }
}

fn find_bucket(root: &mut Node, pages: &mut TxPages, key: &[u8]) -> Result<Option<Bytes>, Error> {
    let mut node = root;
    for _ in 0..DEPTH_MAX {
        match &mut node.kind {
            Kind::Leaf(items) => {
                let found = items.iter().find(|i| i.key == key && i.flags & BUCKET_FLAG != 0);
                return Ok(found.map(|i| i.value.clone()));
            }
            Kind::Branch(children) => {
                let index = crate::node::child_index(children, key);
                let (_, child) = &mut children[index];
                node = crate::node::load(child, pages)?;
            }
        }
    }
    Err(Error::too_deep(0))
}

/// Rebalances, splits and writes the tree until a single root remains. Returns the root's page, or
/// an unwritten leaf node that needs no split.
fn spill_tree(
    mut node: Node,
    pages: &mut TxPages,
    fill: Fill,
    yield_hook: YieldHook<'_>,
) -> Result<Child, Error> {
    node.rebalance(pages, yield_hook)?;

    loop {
        match &mut node.kind {
            Kind::Branch(children) if children.is_empty() => {
                return Ok(Child::Node(Box::new(Node::empty())));
            }
            // A root with a single child is replaced by that child.
            Kind::Branch(children) if children.len() == 1 => {
                let (_, only_child) = children.remove(0);
                match only_child {
                    Child::Page(id) => return Ok(Child::Page(id)),
                    Child::Node(child) => {
                        node = *child;
                        continue;
                    }
                }
            }
            Kind::Leaf(items) if items.len() <= 4 || fits_in_page(items, pages.page_size()) => {
                return Ok(Child::Node(Box::new(node)));
            }
            _ => {}
        }

        let parts = node.spill(pages, fill, yield_hook)?;
        match parts.as_slice() {
            [] => return Ok(Child::Node(Box::new(Node::empty()))),
            [(_, id)] => return Ok(Child::Page(*id)),
            _ => {}
        }

        // The root was split, so the tree grows by one level.
        let children = parts.into_iter().map(|(key, id)| (key, Child::Page(id))).collect();
        node = Node { kind: Kind::Branch(children), unbalanced: false };
    }
}

/// Returns whether a leaf fits in one page without a split.
fn fits_in_page(items: &[Item], page_size: usize) -> bool {
    let content: usize = items.iter().map(|i| ELEMENT + i.key.len() + i.value.len()).sum();
    HEADER + content < page_size
}

/// Returns whether a bucket can be stored inline. As in bbolt, it must be a leaf without
/// sub-buckets that takes at most a quarter of a page.
fn fits_inline(node: &Node, page_size: usize) -> bool {
    match &node.kind {
        Kind::Leaf(items) => {
            node.size() <= page_size / 4 && items.iter().all(|i| i.flags & BUCKET_FLAG == 0)
        }
        Kind::Branch(_) => false,
    }
}

/// The progress of [`Copier::copy_bucket`]. The default is the start of the bucket.
#[derive(Clone, Debug, Default)]
pub struct CopyCursor {
    last_key: Option<Bytes>,
    pairs: usize,
}

impl CopyCursor {
    /// Returns whether the copy will not visit `key` any more.
    pub fn has_passed(&self, key: &[u8]) -> bool {
        self.last_key.as_deref().is_some_and(|last| key <= last)
    }

    /// Returns the number of pairs that have been copied.
    pub fn pairs(&self) -> usize {
        self.pairs
    }
}

/// Copies buckets from a view into another database. Small buckets share a transaction, because
/// each commit costs two syncs.
pub struct Copier<'a> {
    source: &'a View,
    target: &'a Db,
    tx: Option<WriteTx>,
    /// Number of pairs in `tx`.
    pending_pairs: usize,
    /// Size of their keys and values, in bytes.
    pending_bytes: usize,
}

impl<'a> Copier<'a> {
    /// Creates a copier. `target` must have no other write transaction while it is in use.
    pub fn new(source: &'a View, target: &'a Db) -> Copier<'a> {
        Copier { source, target, tx: None, pending_pairs: 0, pending_bytes: 0 }
    }

    /// Appends the pairs of bucket `name` that follow `cursor` to that bucket of the target, if
    /// `keep(bucket, key, value)` is true. Stops once it has copied more than `max_bytes` of keys
    /// and values. Returns whether it has reached the end.
    pub fn copy_bucket(
        &mut self,
        name: &[u8],
        cursor: &mut CopyCursor,
        max_bytes: usize,
        keep: &dyn Fn(&[u8], &Bytes, &Bytes) -> bool,
        yield_hook: YieldHook<'_>,
    ) -> Result<bool, Error> {
        let source = self.source;
        self.tx()?.create_bucket(name)?;
        self.tx()?.set_sequence(name, source.sequence(name)?.unwrap_or(0))?;

        let start = cursor.last_key.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut range = source.range(name, start, Bound::Unbounded)?;

        let mut bytes = 0;
        while let Some((key, value, flags)) = range.advance()? {
            if bytes > max_bytes {
                return Ok(false);
            }
            if flags & BUCKET_FLAG != 0 {
                return Err(Error::Misuse(
                    "copying nested buckets is not supported; etcd does not create them",
                ));
            }

            yield_hook(key.len() + value.len());
            cursor.last_key = Some(key.clone());
            if !keep(name, &key, &value) {
                continue;
            }

            cursor.pairs += 1;
            bytes += key.len() + value.len();
            self.pending_pairs += 1;
            self.pending_bytes += key.len() + value.len();
            self.tx()?.put(name, key, value, Fill::Append)?;

            if self.pending_pairs == COPY_KEYS || self.pending_bytes >= COPY_BYTES {
                self.commit(yield_hook)?;
            }
        }
        Ok(true)
    }

    /// Makes the pairs that have been copied durable.
    pub fn commit(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        self.pending_pairs = 0;
        self.pending_bytes = 0;
        self.tx.take().map_or(Ok(()), |tx| tx.commit_throttled(yield_hook))
    }

    /// Commits twice after the last bucket, so that both meta pages describe the complete copy.
    /// Otherwise, falling back to the older meta page would expose a partial copy.
    pub fn finish(mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        // Even an empty copy needs a commit, which drops the freelist page of a new database.
        self.tx()?;
        self.commit(yield_hook)?;
        WriteTx::repeat_last_commit(self.target)
    }

    fn tx(&mut self) -> Result<&mut WriteTx, Error> {
        match &mut self.tx {
            Some(tx) => Ok(tx),
            none => Ok(none.insert(self.target.begin()?)),
        }
    }
}

impl Db {
    /// Preallocates the file to at least `len` bytes, so that commits can use that space even after
    /// the disk has filled up. Must not be called during a commit.
    ///
    /// # Errors
    /// Returns [`Error::NoSpace`], and leaves the file unchanged, if the disk is full.
    ///
    /// # Panics
    /// Panics if a write transaction is open.
    pub fn preallocate(&self, len: u64) -> Result<(), Error> {
        assert!(!self.0.state().writing, "cannot preallocate during a write transaction");

        self.0.reserve(len.next_multiple_of(self.0.page_size as u64))
    }

    /// Copies all buckets to `target` in key order with densely packed pages. This implements
    /// defrag. The target is durable on return.
    pub fn copy_to(&self, target: &Db, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        self.copy_filtered(target, &|_, _, _| true, yield_hook)
    }

    /// Like [`Db::copy_to`], but copies only the pairs for which `keep(bucket, key, value)` is
    /// true.
    pub fn copy_filtered(
        &self,
        target: &Db,
        keep: &dyn Fn(&[u8], &Bytes, &Bytes) -> bool,
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        let view = self.view();
        let mut copier = Copier::new(&view, target);
        for name in view.buckets()? {
            let cursor = &mut CopyCursor::default();
            copier.copy_bucket(&name, cursor, usize::MAX, keep, yield_hook)?;
        }

        copier.finish(yield_hook)
    }

    /// Runs [`Db::copy_to`] into a new file with the same page size. `path` must not exist. The
    /// file is durable and closed on return.
    pub fn compact_to(
        &self,
        disk: SharedDisk,
        path: &Path,
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        if disk.exists(path).map_err(Error::io("stat the target file"))? {
            return Err(Error::Misuse("the target file exists"));
        }

        let options = Options {
            page_size: Some(self.page_size()),
            read_only: false,
            checksums: crate::Checksums::Off,
            ..self.0.options.clone()
        };
        let target = Db::open(disk, path, options)?;
        self.copy_to(&target, yield_hook)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin() -> WriteTx {
        let disk = disk::SimDisk::new(disk::SimOptions { seed: 1, capacity: u64::MAX }).shared();
        Db::open(disk, Path::new("/db"), Options::default()).unwrap().begin().unwrap()
    }

    #[test]
    #[should_panic(expected = "meta page 1")]
    fn node_is_not_written_to_a_meta_page() {
        let mut tx = begin();
        tx.pages.write(1, Node::empty());
        let _ = tx.commit();
    }

    #[test]
    #[should_panic(expected = "past the high-water mark")]
    fn node_is_not_written_past_the_high_water_mark() {
        let mut tx = begin();
        tx.pages.write(99, Node::empty());
        let _ = tx.commit();
    }

    #[test]
    fn page_of_the_previous_commit_is_not_overwritten() {
        let mut tx = begin();
        tx.pages.write(tx.meta.root, Node::empty());
        assert!(tx.commit().unwrap_err().to_string().contains("references a free page"));
    }

    #[test]
    fn unsorted_keys_are_not_written() {
        let mut tx = begin();
        let item = |key: &'static str| Item { key: key.into(), value: Bytes::new(), flags: 0 };
        tx.root.kind = Kind::Leaf(vec![item("b"), item("a")]);
        assert!(tx.commit().unwrap_err().to_string().contains("out of order"));
    }
}
