//! Read-ahead for lookups of many keys.
//!
//! A lookup reads one page at a time, which limits a disk with 1 ms of latency to a few megabytes
//! per second. The kernel's read-ahead does not help, because the pages are scattered. This module
//! descends the tree one level at a time, and asks the kernel for all pages of a level at once.
//!
//! Read-ahead only warms the caches. The lookups themselves verify the pages and report errors.

use crate::page::{self, BRANCH, HEADER, Page};
use crate::view::{DEPTH_MAX, Root};
use crate::{Error, View};

/// Number of keys to pass to [`View::read_ahead`] at a time. That fills a disk's queue, and delays
/// other reads by only a few megabytes.
pub const READ_AHEAD_KEYS: usize = 128;
/// Number of keys below which read-ahead saves too little to pay for itself.
const KEYS_MIN: usize = 8;
/// One key in this many is probed, so that cached data costs few extra system calls.
const PROBE_INTERVAL: usize = 16;
/// Maximum number of bytes that are requested for one page. The rest of a larger page is read at
/// the disk's bandwidth anyway.
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// A page, and the keys that belong to it or to its descendants.
struct Subtree<'a> {
    id: u64,
    keys: &'a [&'a [u8]],
}

impl View {
    /// Loads the pages of the ascending `keys` into the kernel's cache, unless a sample of them is
    /// in memory. Blocks for about two disk reads for each level of the tree.
    pub fn read_ahead(&self, bucket: &[u8], keys: &[impl AsRef<[u8]>]) {
        if keys.len() < KEYS_MIN {
            return;
        }
        let Ok(Some(&Root::Page(root))) = self.bucket(bucket) else { return };

        let mut sample = keys.iter().step_by(PROBE_INTERVAL);
        if sample.all(|key| self.is_in_memory(root, key.as_ref()).unwrap_or(true)) {
            return;
        }

        let keys = Vec::from_iter(keys.iter().map(AsRef::as_ref));
        let mut level = vec![Subtree { id: root, keys: &keys }];
        for _ in 0..DEPTH_MAX {
            match self.read_level(&level) {
                Ok(children) if !children.is_empty() => level = children,
                _ => return,
            }
        }
    }

    /// Returns whether the path from `root` to the leaf of `key` is in this process's cache or in
    /// the kernel's.
    fn is_in_memory(&self, root: u64, key: &[u8]) -> Result<bool, Error> {
        let mut id = root;
        for _ in 0..DEPTH_MAX {
            let page = match self.db().cached(id) {
                Some(page) => page,
                None => match self.try_read_flags(id)? {
                    Some(BRANCH) => self.page_for_scan(id)?,
                    Some(_) => return Ok(true),
                    None => return Ok(false),
                },
            };

            if page.is_leaf() {
                return Ok(true);
            }
            id = page.child(page.child_index(key));
        }
        Err(Error::too_deep(id))
    }

    /// Returns the flags of page `id`, or `None` if reading them would wait for the disk.
    fn try_read_flags(&self, id: u64) -> Result<Option<u16>, Error> {
        let mut header = [0; HEADER];
        let is_cached = self.db().file.try_read_at(&mut header, self.offset_of(id)?);
        if !is_cached.map_err(Error::io("read a page"))? {
            return Ok(None);
        }

        let (flags, ..) = page::check_header(id, &header)?;
        Ok(Some(flags))
    }

    /// Requests the pages of one level of the tree, which must not be empty, and returns the next.
    fn read_level<'a>(&self, level: &[Subtree<'a>]) -> Result<Vec<Subtree<'a>>, Error> {
        let mut missing: Vec<u64> = level.iter().map(|subtree| subtree.id).collect();
        missing.retain(|id| self.db().cached(*id).is_none());
        missing.sort_unstable();

        // Only its header gives the length of a page. Assume at first that all are alike, so that
        // most take a single request.
        if let Some(&first) = missing.first() {
            let (flags, usual_bytes) = self.read_header(first)?;
            self.request_pages(&missing, usual_bytes)?;

            for id in missing {
                let (_, bytes) = self.read_header(id)?;
                if bytes > usual_bytes {
                    self.request_pages(&[id], bytes)?;
                }
            }

            if flags != BRANCH {
                return Ok(Vec::new());
            }
        }

        let mut children = Vec::new();
        for subtree in level {
            let page = self.page_for_scan(subtree.id)?;
            if !page.is_leaf() {
                children.extend(divide(&page, subtree.keys));
            }
        }
        Ok(children)
    }

    /// Returns the flags of page `id`, and its length in bytes up to [`PAGE_BYTES_MAX`].
    fn read_header(&self, id: u64) -> Result<(u16, u64), Error> {
        let mut header = [0; HEADER];
        let offset = self.offset_of(id)?;
        self.db().file.read_exact_at(&mut header, offset).map_err(Error::io("read a page"))?;

        let (flags, _, overflow) = page::check_header(id, &header)?;
        let bytes = (1 + u64::from(overflow)) * self.db().page_size as u64;
        Ok((flags, bytes.min(PAGE_BYTES_MAX)))
    }

    /// Requests the first `bytes` of each of the ascending `ids`. Adjacent pages share a request.
    fn request_pages(&self, ids: &[u64], bytes: u64) -> Result<(), Error> {
        let pages = bytes / self.db().page_size as u64;

        for run in ids.chunk_by(|left, right| right - left <= pages) {
            let start = self.offset_of(run[0])?;
            let end = self.offset_of(run[run.len() - 1])? + bytes;
            self.db().file.read_ahead(start..end);
        }
        Ok(())
    }

    fn offset_of(&self, id: u64) -> Result<u64, Error> {
        if id >= self.meta().hwm {
            return Err(Error::corrupt(id, 0, "page is past the high-water mark"));
        }
        Ok(id * self.db().page_size as u64)
    }
}

/// Divides `keys` among the children of `branch`.
fn divide<'a>(branch: &Page, keys: &'a [&'a [u8]]) -> Vec<Subtree<'a>> {
    let child_of = |key: &[u8]| branch.child(branch.child_index(key));

    let groups = keys.chunk_by(|left, right| child_of(left) == child_of(right));
    groups.map(|keys| Subtree { id: child_of(keys[0]), keys }).collect()
}
