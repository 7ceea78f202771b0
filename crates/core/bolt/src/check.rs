//! Full B+tree traversal, used to find the pages in use and to verify the tree's structure.

use crate::db::Inner;
use crate::page::{BUCKET_FLAG, Meta, Page};
use crate::scan::PageScan;
use crate::view::{DEPTH_MAX, Root, parse_bucket};
use crate::{Db, Error};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A function that receives the name of a top-level bucket, and one of its keys with its value.
pub type PairVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8], Bytes);

/// The bucket to which a page belongs.
#[derive(Clone, Copy)]
enum Level<'a> {
    Root,
    Top(&'a [u8]),
    Nested,
}

struct Walk<'a, 'b> {
    db: &'a Inner,
    visit: PairVisitor<'b>,
    hwm: u64,
    pages: PageScan,
    /// Extents in use, as a map from first page ID to page count.
    used: BTreeMap<u64, u64>,
}

/// Returns the runs of pages in the tree rooted at `meta`, as `(first page ID, page count)` in
/// ascending order. Passes the pairs of each top-level bucket to `visit`, in the order of their
/// keys.
pub(crate) fn reachable(
    db: &Inner,
    meta: &Meta,
    visit: PairVisitor<'_>,
) -> Result<Vec<(u64, u64)>, Error> {
    let mut walk =
        Walk { db, visit, hwm: meta.hwm, pages: PageScan::default(), used: BTreeMap::new() };
    walk.tree(db.page_for_scan(meta.root, meta.hwm)?, Level::Root, None, None, 0)?;
    Ok(walk.used.into_iter().collect())
}

/// Returns the extents that are reachable from the older `meta` but are not in `used`, the current
/// tree's extents. Unreadable pages are skipped, because they may have been overwritten.
pub(crate) fn reachable_only_from(db: &Inner, meta: &Meta, used: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut extents = BTreeMap::new();
    let mut stack = vec![meta.root];
    while let Some(id) = stack.pop() {
        // Skip pages that the current tree also uses. Pages are copy-on-write, so the whole subtree
        // of such a page is shared too.
        let next_used = used.partition_point(|(start, _)| *start <= id);
        let is_shared = used[..next_used].last().is_some_and(|(start, len)| start + len > id);
        if is_shared || extents.contains_key(&id) {
            continue;
        }

        let Ok(page) = db.page_for_scan(id, meta.hwm) else { continue };
        let len = 1 + u64::from(page.overflow);
        let overlaps_used = used.get(next_used).is_some_and(|(start, _)| *start < id + len);
        let overlaps_found = extents
            .range(..id + len)
            .next_back()
            .is_some_and(|(start, n): (&u64, &u64)| start + n > id);
        if overlaps_used || overlaps_found {
            continue;
        }

        extents.insert(id, len);

        for i in 0..page.count() {
            if !page.is_leaf() {
                stack.push(page.child(i));
            } else if page.flags(i) & BUCKET_FLAG != 0
                && let Ok((Root::Page(root), _)) = parse_bucket(page.id, &page.value(i))
            {
                stack.push(root);
            }
        }
    }

    extents.into_iter().collect()
}

impl Walk<'_, '_> {
    /// Checks `page`, whose keys must lie in `[low, high)`, and everything below it.
    fn tree(
        &mut self,
        page: Arc<Page>,
        level: Level<'_>,
        low: Option<&[u8]>,
        high: Option<&[u8]>,
        depth: usize,
    ) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(Error::too_deep(page.id));
        }

        self.mark_used(&page)?;
        check_bounds(&page, low, high)?;

        if page.is_leaf() {
            return self.leaf(&page, level, depth);
        }

        for i in 0..page.count() {
            let child_low = Some(page.key_slice(i));
            let child_high = if i + 1 < page.count() { Some(page.key_slice(i + 1)) } else { high };
            let child = self.pages.child(self.db, &page, i, self.hwm)?;
            self.tree(child, level, child_low, child_high, depth + 1)?;
        }
        Ok(())
    }

    fn mark_used(&mut self, page: &Page) -> Result<(), Error> {
        let start = page.id;
        let len = 1 + u64::from(page.overflow);

        let previous = self.used.range(..start + len).next_back();
        if previous.is_some_and(|(first, count)| first + count > start) {
            return Err(Error::corrupt(start, 0, "page is referenced twice"));
        }

        self.used.insert(start, len);
        Ok(())
    }

    fn leaf(&mut self, page: &Arc<Page>, level: Level<'_>, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(Error::corrupt(page.id, 0, "buckets are nested too deeply"));
        }

        for i in 0..page.count() {
            if let Level::Top(bucket) = level {
                (self.visit)(bucket, page.key_slice(i), page.value(i));
            }
            if page.flags(i) & BUCKET_FLAG == 0 {
                continue;
            }

            let inner = match level {
                Level::Root => Level::Top(page.key_slice(i)),
                Level::Top(_) | Level::Nested => Level::Nested,
            };
            let (root, _) = parse_bucket(page.id, &page.value(i))?;
            match root {
                Root::Page(root) => {
                    let root = self.db.page_for_scan(root, self.hwm)?;
                    self.tree(root, inner, None, None, depth + 1)?;
                }
                Root::Inline(inline) => self.leaf(&inline, inner, depth + 1)?,
            }
        }
        Ok(())
    }
}

fn check_bounds(page: &Page, low: Option<&[u8]>, high: Option<&[u8]>) -> Result<(), Error> {
    let Some(last) = page.count().checked_sub(1) else { return Ok(()) };

    if low.is_some_and(|low| page.key_slice(0) < low) {
        return Err(Error::corrupt(
            page.id,
            0,
            "first key is less than the page's key in the parent branch",
        ));
    }

    if high.is_some_and(|high| page.key_slice(last) >= high) {
        return Err(Error::corrupt(
            page.id,
            0,
            "last key is not less than the next key in the parent branch",
        ));
    }

    Ok(())
}

impl Db {
    /// Verifies every page of the last commit, and checks that each page below the high-water mark
    /// is either in use or free.
    pub fn check(&self) -> Result<(), Error> {
        self.check_with(&mut |_, _, _| ())
    }

    /// Like [`Db::check`], and passes all pairs to `visit`, ordered by bucket and key.
    pub fn check_with(&self, visit: PairVisitor<'_>) -> Result<(), Error> {
        // The view keeps later commits from reusing pages during the walk.
        let view = self.view();
        let (meta, free) = {
            let state = self.0.state();
            (state.meta, state.free.pages())
        };

        let extents = reachable(&self.0, &meta, visit)?;
        let used: u64 = extents.iter().map(|(_, len)| len).sum();
        drop(view);

        // A read-only handle has no freelist, so only the tree can be checked.
        if !self.0.options.read_only && used + free + 2 != meta.hwm {
            let reason = format!(
                "page count mismatch: {used} in use and {free} free, but the high-water mark is {}",
                meta.hwm
            );
            return Err(Error::corrupt(0, 0, reason));
        }
        Ok(())
    }
}
