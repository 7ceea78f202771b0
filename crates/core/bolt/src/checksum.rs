//! Page checksums. bbolt's format has no field for them, so they are kept in memory and in a side
//! file that Go etcd ignores.
//!
//! ```text
//! block 0, 1   the first 88 bytes of meta page 0 and 1, padded to 512 bytes
//! block 2..    127 × CRC-32C of a page, or 0 if unknown | CRC-32C of those, seeded with the
//!              block's number; all u32 LE
//! ```
//!
//! Each commit puts a *stamp*, a running hash of the checksums written so far, in the eight unused
//! bytes after its meta page's fields. bbolt ignores these bytes and writes zeros there. The side
//! file is used only if it has a copy of the current meta page with its stamp, so a commit by
//! another program makes the side file stale instead of making the database look corrupted.
//!
//! The low 16 bits of a stamp are the *writer tag*, which tells the owner of a database whether the
//! last commit was its own.
//!
//! Invariants:
//! * A commit's checksums are durable before its meta page is written. An interrupted commit
//!   changes only the checksums of free pages, so a crash cannot cause a false mismatch.
//! * In memory, a page that may be overwritten has no checksum, and every page in use has one.
//! * A missing, stale, damaged or unwritable side file is never an error. The checksums that it
//!   lacks are computed from the pages when the database is opened.

use crate::db::Inner;
use crate::page::{META_BYTES, Meta, u32_at};
use crate::sync::{Mutex, MutexGuard};
use crate::{Db, Error, View, YieldHook};
use disk::{File, OpenOptions, SharedDisk};
use std::collections::BTreeSet;
use std::hash::Hasher as _;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Size of a block of the side file in bytes: one sector, which disks write atomically.
const BLOCK_BYTES: usize = 512;
/// Number of page checksums in a block.
const BLOCK_PAGES: usize = BLOCK_BYTES / 4 - 1;
/// Number of blocks that hold copies of meta pages.
const HEADER_BLOCKS: usize = 2;
/// Maximum number of bytes in one read or write of consecutive pages or blocks.
const IO_BYTES: usize = 256 << 10;
/// Number of commits to wait after a failed write before the side file is written again in full.
/// It doubles with each further failure, because a busy member commits ten times per second.
const RETRY_COMMITS_MIN: u32 = 16;
const RETRY_COMMITS_MAX: u32 = 1024;
/// The table entry of a page that has no checksum.
const UNKNOWN: u32 = 0;

/// Whether a database verifies its pages, and where it keeps their checksums.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Checksums {
    #[default]
    Off,
    /// Only in memory, until [`Db::save_checksums`] is called.
    Memory,
    /// In memory and in this side file, which the first commit creates.
    File(PathBuf),
}

/// Returns the checksum of one page, which is never [`UNKNOWN`].
pub(crate) fn page_checksum(page: &[u8]) -> u32 {
    crc32c::crc32c(page).max(1)
}

fn compute_block_checksum(number: usize, block: &[u8]) -> u32 {
    crc32c::crc32c_append(number as u32, &block[..4 * BLOCK_PAGES])
}

fn mismatch(page: u64) -> Error {
    Error::corrupt(page, 0, "the page does not match its checksum")
}

/// The checksum of each page.
#[derive(Default)]
struct Table {
    by_page: Vec<u32>,
    /// Numbers of the blocks with checksums that the side file lacks.
    dirty: BTreeSet<usize>,
}

impl Table {
    fn get(&self, page: u64) -> u32 {
        self.by_page.get(page as usize).copied().unwrap_or(UNKNOWN)
    }

    fn set(&mut self, page: u64, checksum: u32) {
        assert_ne!(checksum, UNKNOWN, "page {page} is in use and must have a checksum");

        let block = page as usize / BLOCK_PAGES;
        self.by_page.resize(self.by_page.len().max((block + 1) * BLOCK_PAGES), UNKNOWN);

        self.by_page[page as usize] = checksum;
        self.dirty.insert(HEADER_BLOCKS + block);
    }

    fn encode_block(&self, number: usize, out: &mut Vec<u8>) {
        let start = out.len();
        let first_page = (number - HEADER_BLOCKS) * BLOCK_PAGES;
        let checksums = &self.by_page[first_page..][..BLOCK_PAGES];
        out.extend(checksums.iter().flat_map(|sum| sum.to_le_bytes()));

        let block_checksum = compute_block_checksum(number, &out[start..]);
        out.extend(block_checksum.to_le_bytes());
    }

    /// Reads the side file if it belongs to the commit with this meta page and stamp.
    fn read(file: &dyn File, meta: &Meta, stamp: u64) -> io::Result<Table> {
        let mut header = [0; META_BYTES];
        file.read_exact_at(&mut header, meta.slot() * BLOCK_BYTES as u64)?;

        let mut is_stale = header != meta.encode_stamped(stamp)[..META_BYTES];
        if failpoint::mutant!("staleChecksumsTrusted") {
            is_stale = false;
        }
        if is_stale {
            return Err(io::Error::other("the database has changed since they were saved"));
        }

        let mut blocks = vec![0; (meta.hwm as usize).div_ceil(BLOCK_PAGES) * BLOCK_BYTES];
        file.read_at(&mut blocks, (HEADER_BLOCKS * BLOCK_BYTES) as u64)?;

        let mut table = Table::default();
        for (number, block) in (HEADER_BLOCKS..).zip(blocks.chunks(BLOCK_BYTES)) {
            let is_intact = compute_block_checksum(number, block) == u32_at(block, 4 * BLOCK_PAGES);
            let entry = |i| if is_intact { u32_at(block, 4 * i) } else { UNKNOWN };
            table.by_page.extend((0..BLOCK_PAGES).map(entry));
        }
        Ok(table)
    }
}

/// The table that a side file holds, and the open file.
type LoadedSideFile = (Table, Box<dyn File>);

/// The writer's state.
struct SideFile {
    disk: SharedDisk,
    path: Option<PathBuf>,
    /// The open file, or `None` if it must be written from scratch.
    file: Option<Box<dyn File>>,
    /// The stamp of the last commit.
    stamp: u64,
    /// The writer tag of the next commit.
    writer_tag: u16,
    commits_until_retry: u32,
    /// The wait after the next failure.
    retry_commits: u32,
}

/// The page checksums of one open database.
pub(crate) struct PageChecksums {
    table: Mutex<Table>,
    /// Has its own lock, so that readers never wait for its I/O.
    side: Mutex<SideFile>,
    /// Whether the side file was missing or stale when the database was opened.
    were_recomputed: bool,
}

impl PageChecksums {
    /// Loads the checksums of the commit `meta`. Returns `None` if they are turned off.
    ///
    /// # Errors
    /// The device failed to read the file. New checksums would vouch for any damaged page, although
    /// the old ones may be intact.
    pub fn open(
        disk: &SharedDisk,
        options: &crate::Options,
        meta: &Meta,
        stamp: u64,
    ) -> Result<Option<PageChecksums>, Error> {
        let path = match &options.checksums {
            Checksums::Off => return Ok(None),
            Checksums::Memory => None,
            Checksums::File(path) => Some(path.clone()),
        };

        let loaded = match &path {
            Some(path) => Self::load_side_file(disk, path, options.read_only, meta, stamp)?,
            None => None,
        };

        let were_recomputed = loaded.is_none();
        let (table, file) = loaded.unzip();
        let table = Mutex::new(table.unwrap_or_default());
        let side = SideFile {
            disk: disk.clone(),
            path,
            file,
            stamp,
            writer_tag: stamp as u16,
            commits_until_retry: 0,
            retry_commits: RETRY_COMMITS_MIN,
        };
        Ok(Some(PageChecksums { table, side: Mutex::new(side), were_recomputed }))
    }

    /// Opens the side file and reads its table. Returns `None` if the file is missing or unusable,
    /// and fails only on a device error.
    fn load_side_file(
        disk: &SharedDisk,
        path: &Path,
        read_only: bool,
        meta: &Meta,
        stamp: u64,
    ) -> Result<Option<LoadedSideFile>, Error> {
        let mode = if read_only { OpenOptions::read() } else { OpenOptions::write() };
        let loaded = disk.open(path, mode).and_then(|file| {
            let table = Table::read(&*file, meta, stamp)?;
            Ok((table, file))
        });

        match loaded {
            Ok(loaded) => Ok(Some(loaded)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) if disk::is_device_error(&e) => Err(Error::io("read the page checksums")(e)),
            Err(reason) => {
                tracing::info!(path = %path.display(), %reason, "recomputing page checksums");
                Ok(None)
            }
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("checksum table mutex poisoned")
    }

    fn side(&self) -> MutexGuard<'_, SideFile> {
        self.side.lock().expect("checksum file mutex poisoned")
    }

    /// Verifies consecutive pages that are in use, starting at page `first`. Records the checksum
    /// of a page that has none yet.
    pub fn verify(&self, first: u64, bytes: &[u8], page_size: usize) -> Result<(), Error> {
        for (id, found) in (first..).zip(bytes.chunks(page_size).map(page_checksum)) {
            let mut table = self.table();
            match table.get(id) {
                UNKNOWN => table.set(id, found),
                expected if expected == found => {}
                _ if failpoint::mutant!("pageChecksumIgnored") => {}
                _ => return Err(mismatch(id)),
            }
        }
        Ok(())
    }

    /// Drops the checksums of pages that may be overwritten from now on.
    pub fn forget(&self, pages: Range<u64>) {
        let by_page = &mut self.table().by_page;
        let table_len = by_page.len() as u64;
        let start = pages.start.min(table_len) as usize;
        let end = pages.end.min(table_len) as usize;

        by_page[start..end].fill(UNKNOWN);
    }

    /// Durably records the `(page ID, checksum)` pairs that the commit `meta` has written. Returns
    /// the stamp for its meta page.
    pub fn commit(&self, meta: &Meta, written: &[(u64, u32)]) -> u64 {
        let mut side = self.side();

        let mut hasher = fnv::FnvHasher::default();
        hasher.write(&side.stamp.to_le_bytes());
        for &(id, checksum) in written {
            self.table().set(id, checksum);
            hasher.write(&checksum.to_le_bytes());
        }

        // The hash fills the high 48 bits, which are never all zero, and the writer tag the rest.
        let hash_bits = hasher.finish().max(1 << u16::BITS) & !u64::from(u16::MAX);
        side.stamp = hash_bits | u64::from(side.writer_tag);

        side.commits_until_retry = side.commits_until_retry.saturating_sub(1);
        if side.commits_until_retry == 0 {
            self.save(&mut side, meta);
        }

        side.stamp
    }

    fn save(&self, side: &mut SideFile, meta: &Meta) {
        let Some(path) = side.path.clone() else { return };

        if let Err(error) = self.write(side, &path, meta) {
            tracing::warn!(
                path = %path.display(),
                %error,
                "failed to save page checksums; until a later attempt succeeds, a restart \
                 recomputes them"
            );

            // Use another stamp, because the file may have this one without all of its checksums.
            side.stamp = side.writer_tag.into();
            side.commits_until_retry = side.retry_commits;
            side.retry_commits = RETRY_COMMITS_MAX.min(2 * side.retry_commits);
        } else {
            side.retry_commits = RETRY_COMMITS_MIN;
        }
    }

    /// Writes the changed blocks and a copy of `meta` to the side file, and syncs it.
    fn write(&self, side: &mut SideFile, path: &Path, meta: &Meta) -> io::Result<()> {
        let dirty = std::mem::take(&mut self.table().dirty);
        let mut dirty = Vec::from_iter(dirty);

        // The file is put back only on success, so that the next attempt starts from scratch.
        let file = match side.file.take() {
            Some(file) => file,
            None => {
                // Empty the file durably, so that a crash cannot mix old and new blocks.
                let file = side.disk.open(path, OpenOptions::create())?;
                file.set_len(0)?;
                file.sync_data()?;
                side.disk.sync_dir(disk::parent_dir(path))?;

                let blocks = self.table().by_page.len() / BLOCK_PAGES;
                dirty = (HEADER_BLOCKS..).take(blocks).collect();
                file
            }
        };

        // Consecutive blocks take a single write.
        let runs = dirty.chunk_by(|a, b| a + 1 == *b);
        for run in runs.flat_map(|run| run.chunks(IO_BYTES / BLOCK_BYTES)) {
            let mut bytes = Vec::with_capacity(run.len() * BLOCK_BYTES);
            for number in run {
                self.table().encode_block(*number, &mut bytes);
            }
            file.write_at(&bytes, (run[0] * BLOCK_BYTES) as u64)?;
        }

        let header = meta.encode_stamped(side.stamp);
        file.write_at(&header[..BLOCK_BYTES], meta.slot() * BLOCK_BYTES as u64)?;

        if !failpoint::mutant!("checksumSyncSkipped") {
            file.sync_data()?;
        }

        side.file = Some(file);
        Ok(())
    }
}

impl Inner {
    /// Returns whether all `used` pages have a checksum, or checksums are turned off.
    pub fn has_checksums_for(&self, used: &[(u64, u64)]) -> bool {
        let Some(checksums) = &self.checksums else { return true };
        if failpoint::mutant!("checkpointVouchesForPages") {
            return true;
        }

        let table = checksums.table();
        let mut pages = used.iter().flat_map(|&(start, len)| start..start + len);
        pages.all(|id| table.get(id) != UNKNOWN)
    }

    /// Makes exactly the `used` pages have a checksum. They are ascending runs of
    /// `(first page ID, page count)`.
    pub fn complete_checksums(&self, used: &[(u64, u64)]) -> Result<(), Error> {
        let Some(checksums) = &self.checksums else { return Ok(()) };

        // The empty run at the end clears the checksums that follow the last page in use.
        let mut next = 0;
        let mut page = vec![0; self.page_size];
        for &(start, len) in used.iter().chain(&[(u64::MAX, 0)]) {
            assert!(
                start >= next,
                "the runs of used pages must ascend, but {start} is before {next}"
            );
            checksums.forget(next..start);
            next = start + len;

            for id in (start..next).filter(|id| checksums.table().get(*id) == UNKNOWN) {
                self.read_verified(&mut page, id * self.page_size as u64)?;
                checksums.table().set(id, page_checksum(&page));
            }
        }
        Ok(())
    }

    /// Fills `buf` with the file's bytes at `offset`, and verifies each page in that range that has
    /// a checksum. The range may include free pages. The caller must hold a view that covers it.
    pub fn read_verified(&self, buf: &mut [u8], offset: u64) -> Result<(), Error> {
        let read =
            |buf: &mut [u8]| self.file.read_exact_at(buf, offset).map_err(Error::io("read a page"));
        let Some(checksums) = &self.checksums else { return read(buf) };

        // Checksums cover whole pages, so widen an unaligned read to page boundaries.
        let skipped = offset as usize % self.page_size;
        if skipped > 0 || !buf.len().is_multiple_of(self.page_size) {
            let mut pages = vec![0; (skipped + buf.len()).next_multiple_of(self.page_size)];
            self.read_verified(&mut pages, offset - skipped as u64)?;
            buf.copy_from_slice(&pages[skipped..][..buf.len()]);
            return Ok(());
        }

        let ids = (offset / self.page_size as u64..).take(buf.len() / self.page_size);
        let before = Vec::from_iter(ids.map(|id| (id, checksums.table().get(id))));
        read(buf)?;

        for ((id, expected), page) in before.into_iter().zip(buf.chunks_mut(self.page_size)) {
            let is_mismatch = expected != UNKNOWN && expected != page_checksum(page);
            // If the checksum has changed during the read, a commit has reused the page.
            if !is_mismatch || expected != checksums.table().get(id) {
                continue;
            }

            // Two reuses can restore a branch page and its checksum, so read it once more.
            let at = id * self.page_size as u64;
            self.file.read_exact_at(page, at).map_err(Error::io("read a page"))?;
            if expected != page_checksum(page) && expected == checksums.table().get(id) {
                return Err(mismatch(id));
            }
        }
        Ok(())
    }
}

impl Db {
    /// Returns whether the database was opened without a side file that matches its last commit, as
    /// it is after the file was replaced. Always `false` if checksums are turned off.
    pub fn has_recomputed_checksums(&self) -> bool {
        self.0.checksums.as_ref().is_some_and(|checksums| checksums.were_recomputed)
    }

    /// Deletes a side file that does not match the last commit, instead of leaving it for the next
    /// commit to replace. It can then no longer match an old copy of the database. Errors are
    /// ignored, as they are for every side file.
    pub fn remove_stale_checksums(&self) {
        let Some(checksums) = &self.0.checksums else { return };
        let side = checksums.side();

        if let (Some(path), None) = (&side.path, &side.file) {
            let _ = side.disk.remove_file(path);
        }
    }

    /// Returns the writer tag, which is that of the last commit until [`Db::set_writer_tag`] is
    /// called. It is 0 after a commit by bbolt, and `None` if checksums are turned off.
    pub fn writer_tag(&self) -> Option<u16> {
        Some(self.0.checksums.as_ref()?.side().writer_tag)
    }

    /// Sets the writer tag of all later commits.
    pub fn set_writer_tag(&self, tag: u16) {
        if let Some(checksums) = &self.0.checksums {
            checksums.side().writer_tag = tag;
        }
    }

    /// Writes the checksums to a side file at `path`, which later commits keep up to date. A
    /// failure is only logged. Must not be called during a commit.
    ///
    /// # Panics
    /// Panics if a write transaction is open.
    pub fn save_checksums(&self, path: &Path) {
        assert!(!self.0.state().writing, "cannot save checksums during a write transaction");

        let Some(checksums) = &self.0.checksums else { return };
        let meta = self.view().meta();

        let mut side = checksums.side();
        side.path = Some(path.to_owned());
        side.file = None;

        checksums.save(&mut side, &meta);
    }
}

impl View {
    /// Verifies the pages in use in this byte range of the file against their checksums, bypassing
    /// the database's own cache. The range may extend past [`View::size`].
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] for the first damaged page, or an I/O error.
    pub fn scrub(&self, bytes: Range<u64>, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        let db = self.db();
        let Some(checksums) = &db.checksums else { return Ok(()) };

        let page_size = db.page_size as u64;
        let first = bytes.start.div_ceil(page_size);
        let end = bytes.end.min(self.size()).div_ceil(page_size);

        // Skip free pages, because an unreadable sector there is harmless.
        let used = Vec::from_iter((first..end).filter(|id| checksums.table().get(*id) != UNKNOWN));

        let runs = used.chunk_by(|a, b| a + 1 == *b);
        for run in runs.flat_map(|run| run.chunks(IO_BYTES.div_ceil(db.page_size))) {
            let mut pages = vec![0; run.len() * db.page_size];
            db.read_verified(&mut pages, run[0] * page_size)?;
            yield_hook(pages.len());
        }
        Ok(())
    }
}
