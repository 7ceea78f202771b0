//! Raw access to the pages of a bbolt file, for tools that inspect files too corrupted for the
//! backend to open.
//!
//! ```text
//! page      id u64 | flags u16 | count u16 | overflow u32, then elements and overflow pages
//! branch    count × (pos u32 | ksize u32 | child u64), keys; pos is relative to its element
//! leaf      count × (flags u32 | pos u32 | ksize u32 | vsize u32), keys and values
//! freelist  count × page u64; if count is 65535, the first u64 is the real count
//! ```
//! The file's contents are untrusted. A reference outside its page or the file is an error, with
//! bbolt's message where it has one. Tree walks terminate even if pages form a cycle, because the
//! number of page reads is limited to what a valid file could need.

mod check;
mod meta;
mod tree;

pub use check::check;
pub use meta::Meta;
pub use tree::{Bucket, Root};

use crate::file;
use cli::Exit;
use disk::{File, LockKind, OpenOptions, RealDisk};
use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

const HEADER: usize = 16;
const ELEMENT: usize = 16;
/// Range of accepted page sizes, in bytes.
const PAGE_BYTES: std::ops::RangeInclusive<u32> = 512..=1 << 20;

/// A bbolt file opened for reading raw pages.
pub struct RawDb {
    file: Box<dyn File>,
    file_len: u64,
    pub page_size: u64,
    /// The high-water mark: the first never-used page, according to the meta page in use.
    pub high_water_mark: u64,
    /// Number of page reads still allowed. The limit ends a tree walk if the pages of a corrupted
    /// file reference each other in a cycle.
    read_budget: Cell<u64>,
}

/// The type of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Branch,
    Leaf,
    Meta,
    Freelist,
    Unknown(u16),
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Kind::Branch => f.write_str("branch"),
            Kind::Leaf => f.write_str("leaf"),
            Kind::Meta => f.write_str("meta"),
            Kind::Freelist => f.write_str("freelist"),
            Kind::Unknown(flags) => write!(f, "unknown<{flags:02x}>"),
        }
    }
}

/// A page including its overflow pages, or the page of an inline bucket.
#[derive(Clone, Debug)]
pub struct Page {
    pub bytes: Vec<u8>,
}

/// An element of a leaf or a branch.
#[derive(Clone, Copy, Debug)]
pub struct Element<'a> {
    pub key: &'a [u8],
    /// The value of a leaf element. Empty for a branch element.
    pub value: &'a [u8],
    /// The child page ID of a branch element. Zero for a leaf element.
    pub child: u64,
    /// Whether this is a leaf element whose value is a nested bucket.
    pub is_bucket: bool,
    /// Offset of the end of the key and value, relative to the element header.
    end: usize,
}

pub(crate) fn read_u64(bytes: &[u8], at: usize) -> Option<u64> {
    let field = bytes.get(at..at.checked_add(8)?)?;
    Some(u64::from_le_bytes(field.try_into().ok()?))
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    let field = bytes.get(at..at.checked_add(4)?)?;
    Some(u32::from_le_bytes(field.try_into().ok()?))
}

impl Page {
    /// Wraps `bytes`, which must contain at least a page header.
    fn new(bytes: Vec<u8>) -> Result<Page, String> {
        if bytes.len() < HEADER {
            return Err(format!("a page of {} bytes is shorter than its header", bytes.len()));
        }
        Ok(Page { bytes })
    }

    pub fn id(&self) -> u64 {
        read_u64(&self.bytes, 0).unwrap_or_default()
    }

    pub fn kind(&self) -> Kind {
        match u16::from_le_bytes([self.bytes[8], self.bytes[9]]) {
            1 => Kind::Branch,
            2 => Kind::Leaf,
            4 => Kind::Meta,
            0x10 => Kind::Freelist,
            other => Kind::Unknown(other),
        }
    }

    pub fn count(&self) -> usize {
        usize::from(u16::from_le_bytes([self.bytes[10], self.bytes[11]]))
    }

    pub fn overflow(&self) -> u64 {
        read_u32(&self.bytes, 12).unwrap_or_default().into()
    }

    /// Returns the element at `index`, which must be less than [`Page::count`].
    ///
    /// # Errors
    /// Fails if the element points outside the page.
    pub fn element(&self, index: usize) -> Result<Element<'_>, String> {
        let is_leaf = self.kind() == Kind::Leaf;
        self.element_as(index, is_leaf).ok_or_else(|| {
            format!("element {index} of page {} points outside of the page", self.id())
        })
    }

    fn element_as(&self, index: usize, is_leaf: bool) -> Option<Element<'_>> {
        let header_offset = HEADER + index * ELEMENT;
        let field = |n: usize| Some(read_u32(&self.bytes, header_offset + 4 * n)? as usize);
        let (pos, key_len, value_len) = match is_leaf {
            true => (field(1)?, field(2)?, field(3)?),
            false => (field(0)?, field(1)?, 0),
        };

        let key_start = header_offset + pos;
        let value_start = key_start + key_len;
        Some(Element {
            key: self.bytes.get(key_start..value_start)?,
            value: self.bytes.get(value_start..value_start + value_len)?,
            child: if is_leaf { 0 } else { read_u64(&self.bytes, header_offset + 8)? },
            is_bucket: is_leaf && field(0)? & 1 != 0,
            end: pos + key_len + value_len,
        })
    }

    /// Returns the number of bytes used by the header, elements, keys and values.
    ///
    /// # Errors
    /// Fails if the last element points outside the page.
    pub fn used_bytes(&self) -> Result<usize, String> {
        let Some(last_index) = self.count().checked_sub(1) else { return Ok(HEADER) };
        let last = self.element(last_index)?;
        Ok(HEADER + last_index * ELEMENT + last.end)
    }

    /// Returns the count that a freelist page declares, and the page IDs that it actually contains.
    pub fn freelist(&self) -> (u64, impl Iterator<Item = u64>) {
        const COUNT_OVERFLOW: usize = 0xffff;
        let (count, ids_offset) = match self.count() {
            COUNT_OVERFLOW => (read_u64(&self.bytes, HEADER).unwrap_or_default(), HEADER + 8),
            count => (count as u64, HEADER),
        };

        let id_bytes = self.bytes.get(ids_offset..).unwrap_or_default();
        let pages = id_bytes.as_chunks::<8>().0.iter().filter_map(|id| read_u64(id, 0));
        (count, pages.take(usize::try_from(count).unwrap_or(usize::MAX)))
    }
}

/// Maximum number of pages past the end of a truncated file that are tried and reported
/// individually, as bbolt does.
const PAGES_PAST_EOF_MAX: u64 = 1000;

impl RawDb {
    /// Opens a file without validating it. Only the meta pages can be read through the result.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, or is compressed.
    fn open_unvalidated(path: &Path) -> Result<RawDb, Exit> {
        file::must_be_unpacked(path).map_err(Exit::error)?;

        let failed = |e: std::io::Error| {
            Exit::error(format!("open {}: {}", path.display(), gocompat::format_os_error(&e)))
        };

        let file = RealDisk::shared().open(path, OpenOptions::read()).map_err(failed)?;
        let file_len = file.len().map_err(failed)?;
        Ok(RawDb { file, file_len, page_size: 0, high_water_mark: 0, read_budget: Cell::new(0) })
    }

    /// Opens a database by its first meta page, without locking it. Another process may be writing
    /// to it.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or is not a bbolt database.
    pub fn open_unlocked(path: &Path) -> Result<RawDb, Exit> {
        let raw = RawDb::open_unvalidated(path)?;
        let meta =
            raw.meta(0).map_err(|reason| Exit::error(format!("read Page size: {reason}")))?;
        if !meta.has_magic() {
            return Err(Exit::error("read Page size: the Meta Page has wrong (unexpected) magic"));
        }
        raw.with_meta(path, &meta)
    }

    /// Takes a shared lock on a database and opens it by its newest valid meta page.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, is still locked after `lock_timeout`, or is not a bbolt
    /// database.
    pub fn open_locked(path: &Path, lock_timeout: Duration) -> Result<RawDb, Exit> {
        let raw = RawDb::open_unvalidated(path)?;

        let lock = || {
            raw.file.try_lock(LockKind::FlockShared).map_err(|e| {
                Exit::error(format!("lock {}: {}", path.display(), gocompat::format_os_error(&e)))
            })
        };
        if !file::wait_for(lock_timeout, lock)? {
            return Err(file::locked_error(path));
        }

        let Some(meta) = raw.newest_meta() else {
            let fault = raw.meta(0).ok().and_then(|meta| meta.validation_error());
            let fault = fault.unwrap_or("the file is too short");
            return Err(Exit::error(format!(
                "invalid database ({}: {fault}); use a backup of the file",
                path.display()
            )));
        };
        raw.with_meta(path, &meta)
    }

    fn with_meta(mut self, path: &Path, meta: &Meta) -> Result<RawDb, Exit> {
        if !PAGE_BYTES.contains(&meta.page_size) || !meta.page_size.is_power_of_two() {
            return Err(Exit::error(format!(
                "{}: invalid page size of {} bytes",
                path.display(),
                meta.page_size
            )));
        }

        self.page_size = meta.page_size.into();
        self.high_water_mark = meta.high_water_mark;
        // Limit page reads to several passes over the file, so that a cycle cannot hang a walk.
        self.read_budget.set(8 * (self.file_len / self.page_size) + 4 * PAGES_PAST_EOF_MAX);
        Ok(self)
    }

    fn read(&self, at: u64, len: usize) -> Result<Vec<u8>, String> {
        let fits = at.checked_add(len as u64).is_some_and(|end| end <= self.file_len);
        if !fits {
            return Err("EOF".into());
        }

        let mut bytes = vec![0; len];
        self.file.read_exact_at(&mut bytes, at).map_err(|e| e.to_string())?;
        Ok(bytes)
    }

    fn meta_at(&self, offset: u64) -> Result<Meta, String> {
        let bytes = self.read(offset, HEADER + meta::BYTES)?;
        Meta::from_page(&bytes).ok_or_else(|| "EOF".to_owned())
    }

    /// Reads meta page 0 or 1 without validating it. Page 1 is located with the page size from
    /// page 0.
    ///
    /// # Errors
    /// Fails if the file is too short.
    fn meta(&self, meta_id: u64) -> Result<Meta, String> {
        match meta_id {
            0 => self.meta_at(0),
            _ => self.meta_at(self.meta_at(0)?.page_size.into()),
        }
    }

    /// Returns the newest valid meta page.
    pub fn newest_meta(&self) -> Option<Meta> {
        let valid = |meta_id| {
            let meta = self.meta(meta_id).ok()?;
            meta.validation_error().is_none().then_some(meta)
        };

        match (valid(0), valid(1)) {
            (Some(first), Some(second)) if second.txid > first.txid => Some(second),
            (first, second) => first.or(second),
        }
    }

    /// Returns the page ID at which full scans stop. This is the high-water mark, capped near the
    /// end of the file in case the meta page is corrupted.
    pub fn walk_end(&self) -> u64 {
        let file_pages = self.file_len / self.page_size;
        self.high_water_mark.min(file_pages.saturating_add(PAGES_PAST_EOF_MAX))
    }

    /// Reads a page including its overflow pages.
    ///
    /// # Errors
    /// Fails if the page is past the end of the file, has the wrong ID or has an impossible
    /// overflow count.
    pub fn page(&self, id: u64) -> Result<Page, String> {
        let Some(reads_left) = self.read_budget.get().checked_sub(1) else {
            return Err("page read limit exceeded: the page references form a cycle".into());
        };
        self.read_budget.set(reads_left);

        let offset = id.checked_mul(self.page_size).ok_or("EOF")?;
        // The cast is safe, because the page size is at most 1 MiB.
        let page = Page::new(self.read(offset, self.page_size as usize)?)?;
        if page.id() != id {
            return Err(format!(
                "error: invalid value due to unexpected Page id: {} != {id}",
                page.id()
            ));
        }

        let overflow = page.overflow();
        // Reject an overflow count too large for the database, whose `high_water_mark` pages
        // include three that cannot be overflow pages: the two meta pages and this page.
        if overflow >= self.high_water_mark.saturating_sub(3) && overflow > 0 {
            return Err(format!(
                "error: invalid value, Page claims to have {overflow} overflow pages (>=hwm={}). \
                 Interrupting to avoid risky OOM",
                self.high_water_mark
            ));
        }

        match usize::try_from((overflow + 1) * self.page_size) {
            Ok(len) if overflow > 0 => Page::new(self.read(offset, len)?),
            _ => Ok(page),
        }
    }

    /// Reads the bytes of one page without validating them.
    ///
    /// # Errors
    /// Fails if the page is past the end of the file.
    pub fn page_bytes(&self, id: u64) -> Result<Vec<u8>, String> {
        let offset = id.checked_mul(self.page_size).ok_or("EOF")?;
        self.read(offset, self.page_size as usize)
    }
}
