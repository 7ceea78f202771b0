//! The database handle: opening the file, reading pages and tracking open views.

use crate::cache::ShardedCache;
use crate::check::{PairVisitor, reachable, reachable_only_from};
use crate::checksum::{Checksums, PageChecksums};
use crate::freelist::Freelist;
use crate::page::{
    self, ELEMENT, FREELIST, HEADER, LEAF, META_BYTES, Meta, NO_FREELIST, Page, STAMP_OFFSET,
};
use crate::sync::{Mutex, MutexGuard};
use crate::tx::WriteTx;
use crate::view::View;
use crate::{CommitId, Error, FreePages};
use bytes::Bytes;
use disk::{File, LockKind, OpenOptions, SharedDisk};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Largest page, in bytes including its overflow pages, that is read without first checking its
/// overflow count against its elements. Without that check, one corrupted count could cause an
/// allocation as large as the database.
const UNCHECKED_BYTES: usize = 1 << 20;
/// ID of the first page after the two meta pages.
const FIRST_DATA_PAGE: u64 = 2;
// Offsets of the page header's fields, for error reports.
const COUNT_OFFSET: usize = 10;
const OVERFLOW_OFFSET: usize = 12;

/// Options for opening a database.
#[derive(Clone, Debug)]
pub struct Options {
    /// Page size for a new file, in bytes. Must be a power of two; the default is 4096. An existing
    /// file keeps its page size.
    pub page_size: Option<u32>,
    /// Maximum size of the page cache, in bytes.
    pub cache_bytes: usize,
    pub read_only: bool,
    /// Skips syncs. Intended for files that are discarded after a crash.
    pub no_sync: bool,
    /// Skips the file lock. Intended for rereading a file that this process has locked through
    /// another handle and is not writing.
    pub unlocked: bool,
    pub checksums: Checksums,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            page_size: None,
            cache_bytes: 64 << 20,
            read_only: false,
            no_sync: false,
            unlocked: false,
            checksums: Checksums::Off,
        }
    }
}

/// An open database. Clones refer to the same database.
#[derive(Clone)]
pub struct Db(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub file: Box<dyn File>,
    pub path: PathBuf,
    pub page_size: usize,
    pub options: Options,
    pub state: Mutex<State>,
    pub checksums: Option<PageChecksums>,
    cache: ShardedCache,
}

/// A read that appends all of the bytes with a given offset and length to a buffer, or fails.
type ReadAt<'a> = &'a dyn Fn(&mut Vec<u8>, u64, usize) -> io::Result<()>;

pub(crate) struct State {
    pub meta: Meta,
    pub free: Freelist,
    /// The high-water mark in the older meta page, which is used if the newer one is damaged.
    pub fallback_hwm: u64,
    /// Number of open views per transaction ID and its high-water mark.
    pub views: BTreeMap<(u64, u64), usize>,
    /// Length of the file in bytes.
    pub file_len: u64,
    /// Length of the file prefix that is known to be allocated on disk, in bytes. The rest may be
    /// sparse.
    pub reserved: u64,
    pub writing: bool,
    pub poisoned: bool,
}

impl std::fmt::Debug for Db {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Db").field("path", &self.0.path).finish_non_exhaustive()
    }
}

impl Db {
    /// Opens the database and locks it until the handle is dropped. Initializes the file if it is
    /// missing, empty or was only partially created. The opened state is durable on return.
    ///
    /// # Errors
    /// Fails if the file is locked by another process, is not a database or is corrupted, and on
    /// I/O errors.
    pub fn open(disk: SharedDisk, path: &Path, options: Options) -> Result<Db, Error> {
        let (db, _) = Db::open_with(disk, path, options, &mut |_| None, &mut |_, _, _| ())?;
        Ok(db)
    }

    /// Like [`Db::open`], but first asks `free_pages` for the freelist of the file's last commit.
    /// It is not called for a read-only database.
    ///
    /// Also returns whether that freelist was accepted. It is accepted only if every page in use
    /// has a saved checksum, because nothing else shows that the pages are still those that the
    /// caller has seen. Otherwise all pages are read and checked, and the caller must discard
    /// whatever it has cached about their contents. `visit` then receives all pairs, so that the
    /// caller need not read them again.
    pub fn open_with(
        disk: SharedDisk,
        path: &Path,
        options: Options,
        free_pages: &mut dyn FnMut(CommitId) -> Option<FreePages>,
        visit: PairVisitor<'_>,
    ) -> Result<(Db, bool), Error> {
        let file = open_file(&disk, path, &options)?;
        let (meta, prev_meta) = read_metas(&*file, path)?;
        if !options.read_only && !options.no_sync {
            sync_on_open(&disk, &*file, path, meta.page_size)?;
        }

        let reserved = meta.hwm * u64::from(meta.page_size);
        let state = State {
            meta,
            free: Freelist::default(),
            fallback_hwm: prev_meta.map_or(0, |prev| prev.hwm),
            views: BTreeMap::new(),
            file_len: file.len().map_err(Error::io("stat the database file"))?,
            reserved,
            writing: false,
            poisoned: false,
        };
        let cache = ShardedCache::new(options.cache_bytes);
        let stamp = read_stamp(&*file, &meta)?;
        let checksums = PageChecksums::open(&disk, &options, &meta, stamp)?;

        let inner = Inner {
            checksums,
            file,
            path: path.to_path_buf(),
            page_size: meta.page_size as usize,
            options,
            state: Mutex::new(state),
            cache,
        };
        let db = Db(Arc::new(inner));

        if db.0.options.read_only {
            return Ok((db, false));
        }

        // A writer needs a freelist. Find the pages in use from the caller's freelist if it can be
        // trusted, and otherwise by walking the whole tree.
        let cached_free = db.0.commit_id(&meta).ok().and_then(free_pages);
        let cached_used = cached_free.map(|free| free.into_used(meta.hwm));
        let (used, is_accepted) = match cached_used {
            Some(used) if db.0.has_checksums_for(&used) => (used, true),
            _ => (reachable(&db.0, &meta, visit)?, false),
        };

        db.rebuild_freelist(used, &meta, prev_meta.as_ref())?;
        Ok((db, is_accepted))
    }

    /// Rebuilds the freelist from the pages below the high-water mark that are not `used`. A
    /// persisted freelist is ignored and its pages are freed, because the next commit does not
    /// write one. Pages used only by `prev_meta`, the fallback meta page, cannot be reused until
    /// that meta page is overwritten.
    fn rebuild_freelist(
        &self,
        used: Vec<(u64, u64)>,
        meta: &Meta,
        prev_meta: Option<&Meta>,
    ) -> Result<(), Error> {
        // Locate the persisted freelist, which must not share pages with the tree.
        let stored = match meta.freelist {
            NO_FREELIST => FIRST_DATA_PAGE..FIRST_DATA_PAGE,
            id => id..id + self.0.extent_len(id, FREELIST, meta.hwm)?,
        };
        let overlaps_stored =
            |start: u64, len: u64| start < stored.end && stored.start < start + len;
        if used.iter().any(|&(start, len)| overlaps_stored(start, len)) {
            return Err(Error::corrupt(
                stored.start,
                0,
                "the stored freelist overlaps pages in use",
            ));
        }

        // Find the pages that only the fallback tree uses.
        let mut fallback_only = match prev_meta {
            Some(prev_meta) => reachable_only_from(&self.0, prev_meta, &used),
            None => Vec::new(),
        };
        fallback_only
            .retain(|&(start, len)| !overlaps_stored(start, len) && start + len <= meta.hwm);

        self.0.complete_checksums(&used)?;

        // The gaps between the extents that either tree uses are free immediately.
        let mut taken: Vec<(u64, u64)> =
            used.into_iter().chain(fallback_only.iter().copied()).collect();
        taken.sort_unstable();

        let mut free = Freelist::default();
        let mut gap_start = FIRST_DATA_PAGE;
        for (start, len) in taken {
            free_without(&mut free, gap_start, start, &stored);
            gap_start = start + len;
        }
        free_without(&mut free, gap_start, meta.hwm, &stored);

        // The fallback tree and the persisted freelist become free after later commits.
        for (start, len) in fallback_only {
            free.add_pending(meta.txid, start, len);
        }
        if !stored.is_empty() {
            // The current meta page references the stored freelist, so its pages must be kept until
            // a newer meta page is durable.
            free.add_pending(meta.txid + 1, stored.start, stored.end - stored.start);
        }

        self.0.state().free = free;
        Ok(())
    }

    /// Returns an immutable view of the last commit.
    pub fn view(&self) -> View {
        View::open(self.0.clone())
    }

    /// Starts a write transaction.
    ///
    /// # Errors
    /// Fails if the database is read-only, another write transaction is open, or an earlier commit
    /// failed.
    pub fn begin(&self) -> Result<WriteTx, Error> {
        if self.0.options.read_only {
            return Err(Error::Misuse("the database is open read-only"));
        }
        WriteTx::begin(self.0.clone())
    }

    /// Returns the size up to the high-water mark in bytes, which etcd reports as `dbSize`.
    pub fn size(&self) -> u64 {
        self.0.state().meta.hwm * self.0.page_size as u64
    }

    /// Returns the size excluding free pages in bytes, which etcd reports as `dbSizeInUse`.
    pub fn in_use_bytes(&self) -> u64 {
        let state = self.0.state();
        (state.meta.hwm - state.free.pages().min(state.meta.hwm)) * self.0.page_size as u64
    }

    /// Returns the path under which the database was opened.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns the page size in bytes.
    pub fn page_size(&self) -> u32 {
        self.0.page_size as u32
    }

    /// Changes [`Options::cache_bytes`]. If that differs, the cached pages are dropped.
    pub fn resize_cache(&self, cache_bytes: usize) {
        self.0.cache.resize(cache_bytes);
    }
}

/// Adds the pages in `[from, to)` to the freelist, except those in `taken`.
fn free_without(free: &mut Freelist, from: u64, to: u64, taken: &std::ops::Range<u64>) {
    assert!(from <= to, "the extents in use overlap at page {to}");

    let low = to.min(taken.start.max(from));
    free.add(from, low - from);

    let high = from.max(taken.end.min(to)).max(low);
    free.add(high, to - high);
}

/// Opens and locks the database file, and initializes it if it is new.
fn open_file(disk: &SharedDisk, path: &Path, options: &Options) -> Result<Box<dyn File>, Error> {
    let open = if options.read_only { OpenOptions::read() } else { OpenOptions::create() };
    let file = disk.open(path, open.mode(0o600)).map_err(Error::io("open the database file"))?;

    if !options.unlocked {
        let lock = if options.read_only { LockKind::FlockShared } else { LockKind::FlockExclusive };
        let has_lock = file.try_lock(lock).map_err(Error::io("lock the database file"))?;
        if !has_lock {
            return Err(Error::Locked { path: path.to_path_buf() });
        }
    }

    if is_new(&*file, options)? {
        if options.read_only {
            return Err(Error::NotADatabase {
                path: path.to_path_buf(),
                reason: "the file is empty".into(),
            });
        }
        create(&*file, options)?;
    }
    Ok(file)
}

/// Reads the [checksum stamp](crate::checksum) from the page that holds `meta`.
fn read_stamp(file: &dyn File, meta: &Meta) -> Result<u64, Error> {
    let offset = meta.slot() * u64::from(meta.page_size) + STAMP_OFFSET as u64;
    let mut stamp = [0; 8];
    file.read_exact_at(&mut stamp, offset).map_err(Error::io("read a meta page"))?;
    Ok(u64::from_le_bytes(stamp))
}

fn new_page_size(options: &Options) -> u32 {
    options.page_size.unwrap_or(4096)
}

/// Returns whether the file is uninitialized: it is empty, or a crash interrupted [`create`] before
/// it wrote a meta page.
fn is_new(file: &dyn File, options: &Options) -> Result<bool, Error> {
    let len = file.len().map_err(Error::io("stat the database file"))?;
    if len == 0 {
        return Ok(true);
    }

    let page_size = u64::from(new_page_size(options));
    if !(2 * page_size..=4 * page_size).contains(&len) {
        return Ok(false);
    }

    let mut metas = vec![0; 2 * page_size as usize];
    let bytes_read = file.read_at(&mut metas, 0).map_err(Error::io("read a meta page"))?;
    Ok(bytes_read == metas.len() && metas.iter().all(|b| *b == 0))
}

/// Makes the opened file and its directory entry durable. A killed process may have left an
/// unsynced commit, and building on it could overwrite pages that the last durable meta page still
/// needs.
///
/// The meta pages are rewritten first, because after a failed sync the kernel marks them clean and
/// never writes them. All other pages were synced before a meta page referenced them.
fn sync_on_open(
    disk: &SharedDisk,
    file: &dyn File,
    path: &Path,
    page_size: u32,
) -> Result<(), Error> {
    for offset in [0, u64::from(page_size)] {
        let mut meta = [0; META_BYTES];
        let len = file.read_at(&mut meta, offset).map_err(Error::io("read a meta page"))?;
        file.write_at(&meta[..len], offset).map_err(Error::io("rewrite a meta page"))?;
    }

    if !failpoint::mutant!("openedPagesSyncSkipped") {
        file.sync_data().map_err(Error::io("sync the database file"))?;
    }

    if failpoint::mutant!("openedPagesNameSyncSkipped") {
        return Ok(());
    }
    disk.sync_dir(disk::parent_dir(path)).map_err(Error::io("sync the database's directory"))
}

/// Initializes a new database file. The tree is synced before the meta pages, so a valid meta page
/// implies a complete tree.
fn create(file: &dyn File, options: &Options) -> Result<(), Error> {
    const FREELIST_PAGE: u64 = FIRST_DATA_PAGE;
    const ROOT_PAGE: u64 = FIRST_DATA_PAGE + 1;

    let page_size = new_page_size(options);
    if !page_size.is_power_of_two() || !(1024..=65_536).contains(&page_size) {
        return Err(Error::Misuse("page size must be a power of two from 1024 to 65536"));
    }

    // Encode an empty freelist and an empty root bucket.
    let mut body = Vec::with_capacity(2 * page_size as usize);
    for (id, flags) in [(FREELIST_PAGE, FREELIST), (ROOT_PAGE, LEAF)] {
        let mut page = vec![0; page_size as usize];
        page::put_header(&mut page, id, flags, 0, 0);
        body.extend(page);
    }

    // Encode two meta pages that both refer to them.
    let mut metas = Vec::with_capacity(2 * page_size as usize);
    for txid in 0..2 {
        let meta = Meta {
            page_size,
            root: ROOT_PAGE,
            sequence: 0,
            freelist: FREELIST_PAGE,
            hwm: ROOT_PAGE + 1,
            txid,
        };
        metas.extend(meta.encode(txid));
    }

    let body_offset = FIRST_DATA_PAGE * u64::from(page_size);
    for (part, offset) in [(body, body_offset), (metas, 0)] {
        file.write_at(&part, offset).map_err(Error::io("write a new database file"))?;
        if !failpoint::mutant!("newPagesSyncSkipped") {
            file.sync_data().map_err(Error::io("sync a new database file"))?;
        }
    }
    Ok(())
}

/// Returns the valid meta page with the higher transaction ID, and the other one if it is also
/// valid. If meta page 0 is invalid, the page size is unknown, so each possible offset of meta page
/// 1 is tried.
fn read_metas(file: &dyn File, path: &Path) -> Result<(Meta, Option<Meta>), Error> {
    let len = file.len().map_err(Error::io("stat the database file"))?;
    let read = |offset: u64| {
        let mut bytes = [0; META_BYTES];
        let bytes_read = file.read_at(&mut bytes, offset).map_err(Error::io("read a meta page"))?;
        Ok::<_, Error>(Meta::parse(&bytes[..bytes_read]))
    };

    let first = read(0)?;
    let second = match first {
        Ok(meta) => read(u64::from(meta.page_size))?,
        Err(_) => {
            let mut found = Err("no second meta page");
            for offset in (0..8).map(|i| 1024_u64 << i) {
                if let Ok(meta) = read(offset)?
                    && u64::from(meta.page_size) == offset
                {
                    found = Ok(meta);
                }
            }
            found
        }
    };

    let (meta, prev_meta) = match (first, second) {
        (Ok(first), Ok(second)) if second.txid > first.txid => (second, Some(first)),
        (Ok(first), Ok(second)) => (first, Some(second)),
        (Ok(only), Err(_)) | (Err(_), Ok(only)) => (only, None),
        (Err(reason), Err(_)) => {
            return Err(Error::NotADatabase { path: path.to_path_buf(), reason: reason.into() });
        }
    };

    if meta.hwm * u64::from(meta.page_size) > len {
        let reason = format!("file has {len} bytes, but pages up to {} are in use", meta.hwm);
        return Err(Error::NotADatabase { path: path.to_path_buf(), reason });
    }

    // Ignore an older meta page with a different page size, because its page IDs were validated for
    // that size and could overflow a file offset with the current one.
    Ok((meta, prev_meta.filter(|prev| prev.page_size == meta.page_size)))
}

/// Appends `len` zeros to `bytes`, and returns them.
fn extend_by(bytes: &mut Vec<u8>, len: usize) -> &mut [u8] {
    let start = bytes.len();
    bytes.resize(start + len, 0);
    &mut bytes[start..]
}

fn check_page_id(id: u64, hwm: u64) -> Result<(), Error> {
    if !(FIRST_DATA_PAGE..hwm).contains(&id) {
        return Err(Error::corrupt(id, 0, format!("page is outside [2, {hwm})")));
    }
    Ok(())
}

fn check_extent_end(id: u64, overflow: u32, hwm: u64) -> Result<(), Error> {
    if u64::from(overflow) >= hwm - id {
        let reason = format!("{overflow} overflow pages extend past the high-water mark");
        return Err(Error::corrupt(id, OVERFLOW_OFFSET, reason));
    }
    Ok(())
}

impl Inner {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("database state mutex poisoned")
    }

    pub fn clear_cache(&self) {
        self.cache.clear();
    }

    pub fn invalidate(&self, page: u64) {
        self.cache.invalidate(page);
    }

    /// Returns a branch or leaf page, including its overflow pages, and caches it. The page must
    /// lie below the high-water mark `hwm`.
    pub fn page(&self, id: u64, hwm: u64) -> Result<Arc<Page>, Error> {
        self.fetch(id, hwm, |leaf| self.add_to_cache(leaf))
    }

    /// Like `page`, but does not cache leaf pages, so that a scan does not evict hot pages.
    pub fn page_for_scan(&self, id: u64, hwm: u64) -> Result<Arc<Page>, Error> {
        self.fetch(id, hwm, |_| ())
    }

    /// Like `page_for_scan`, but keeps a leaf page if the cache has unused space.
    pub fn page_for_list(&self, id: u64, hwm: u64) -> Result<Arc<Page>, Error> {
        self.fetch(id, hwm, |leaf| self.cache.insert_if_unused(leaf))
    }

    /// Returns a page from the cache, or else from the file. It then caches a branch page, and
    /// passes a leaf page to `keep_leaf`.
    fn fetch(
        &self,
        id: u64,
        hwm: u64,
        keep_leaf: impl FnOnce(&Arc<Page>),
    ) -> Result<Arc<Page>, Error> {
        if let Some(page) = self.cached(id) {
            return Ok(page);
        }

        let read = &|bytes: &mut _, offset, len| self.append_from_file(bytes, offset, len);
        let page = self.read_for_scan(id, hwm, read)?;
        if page.is_leaf() {
            keep_leaf(&page);
        }
        Ok(page)
    }

    /// Like `page_for_scan`, for a page that is not cached and whose bytes come from `read`.
    pub fn read_for_scan(&self, id: u64, hwm: u64, read: ReadAt<'_>) -> Result<Arc<Page>, Error> {
        let page = Arc::new(Page::parse(id, self.read_extent(id, hwm, read)?)?);
        if !page.is_leaf() {
            self.add_to_cache(&page);
        }
        Ok(page)
    }

    /// Like `page`, but fails with [`Error::NotInMemory`] instead of blocking on the disk.
    pub fn try_page(&self, id: u64, hwm: u64) -> Result<Arc<Page>, Error> {
        if let Some(page) = self.cached(id) {
            return Ok(page);
        }

        let bytes = self.read_extent(id, hwm, &|bytes, offset, len| match self
            .file
            .try_read_at(extend_by(bytes, len), offset)?
        {
            true => Ok(()),
            false => Err(io::ErrorKind::WouldBlock.into()),
        });

        match bytes {
            Ok(bytes) => {
                let page = Arc::new(Page::parse(id, bytes)?);
                self.cache.offer(page.clone());
                Ok(page)
            }
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::WouldBlock => {
                Err(Error::NotInMemory)
            }
            Err(e) => Err(e),
        }
    }

    pub fn cached(&self, id: u64) -> Option<Arc<Page>> {
        self.cache.find(id)
    }

    fn add_to_cache(&self, page: &Arc<Page>) {
        self.cache.insert(page.clone());
    }

    /// Appends the `len` bytes at `offset` of the file to `bytes`.
    pub fn append_from_file(&self, bytes: &mut Vec<u8>, offset: u64, len: usize) -> io::Result<()> {
        self.file.read_exact_at(extend_by(bytes, len), offset)
    }

    /// Reads the raw bytes of a page and its overflow pages.
    fn read_extent(&self, id: u64, hwm: u64, read: ReadAt<'_>) -> Result<Bytes, Error> {
        check_page_id(id, hwm)?;

        let mut bytes = Vec::new();
        let read_to = |end: usize, bytes: &mut Vec<u8>| {
            let from = bytes.len();
            if end <= from {
                return Ok(());
            }
            bytes.reserve_exact(end - from);
            let offset = id * self.page_size as u64 + from as u64;
            read(bytes, offset, end - from).map_err(Error::io("read a page"))
        };

        // The header in the first page gives the length of the whole extent.
        read_to(self.page_size, &mut bytes)?;
        let (_, count, overflow) = page::check_header(id, &bytes)?;
        check_extent_end(id, overflow, hwm)?;

        let len = self.page_size * (1 + overflow as usize);
        let elements_end = HEADER + count * ELEMENT;
        if elements_end > len {
            return Err(Error::corrupt(
                id,
                COUNT_OFFSET,
                format!("{count} elements do not fit in the page"),
            ));
        }

        // Read the rest. The length of a large extent is first checked against its elements.
        if len > UNCHECKED_BYTES {
            read_to(elements_end, &mut bytes)?;
            page::check_overflow(id, &bytes, self.page_size)?;
        }
        read_to(len, &mut bytes)?;

        if let Some(checksums) = &self.checksums {
            checksums.verify(id, &bytes, self.page_size)?;
        }
        Ok(bytes.into())
    }

    /// Returns the number of pages that page `id` occupies, including its overflow pages, after
    /// checking that its header has the expected `flags`.
    pub fn extent_len(&self, id: u64, flags: u16, hwm: u64) -> Result<u64, Error> {
        check_page_id(id, hwm)?;

        let mut bytes = [0; HEADER];
        let offset = id * self.page_size as u64;
        self.file.read_exact_at(&mut bytes, offset).map_err(Error::io("read a page"))?;

        let (found, _, overflow) = page::check_header(id, &bytes)?;
        if found != flags {
            return Err(Error::corrupt(id, 8, format!("flags are {found:#x}, not {flags:#x}")));
        }
        check_extent_end(id, overflow, hwm)?;

        Ok(1 + u64::from(overflow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_meta_with_another_page_size_is_ignored() {
        let disk = disk::SimDisk::new(disk::SimOptions { seed: 1, capacity: u64::MAX }).shared();
        let open = || Db::open(disk.clone(), Path::new("/db"), Options::default()).unwrap();
        let db = open();

        let hwm = u64::MAX / 512;
        let older = Meta { page_size: 512, root: hwm - 1, hwm, txid: 0, ..db.view().meta() };
        db.0.file.write_at(&older.encode(1), 4096).unwrap();
        drop(db);

        open().check().unwrap();
    }
}
