//! Online reclaim: shrinks the file in small transactions, without a second copy.
//!
//! A *pass* walks the branch pages of all buckets, and moves each page that lies beyond the size in
//! use to a free page nearer to the start. Each step also lowers the high-water mark over the free
//! pages at the end of the file. Steps are ordinary copy-on-write commits, so a crash needs no
//! special recovery. [`Db::shrink`] then returns the space to the file system.

use crate::node::{Child, Kind, Node};
use crate::tx::TxPages;
use crate::view::DEPTH_MAX;
use crate::{Db, Error, YieldHook};
use bytes::Bytes;

/// The position of a reclaim pass. The default value starts a new pass.
#[derive(Clone, Debug, Default)]
pub struct ReclaimCursor {
    pub(crate) bucket: Bytes,
    pub(crate) key: Bytes,
    pub(crate) is_done: bool,
}

impl ReclaimCursor {
    /// Returns whether the pass has visited all buckets. Further steps only lower the high-water
    /// mark.
    pub fn is_done(&self) -> bool {
        self.is_done
    }
}

/// Moves pages within one transaction.
pub(crate) struct Mover<'a> {
    /// Pages from this ID onward are moved.
    pub boundary: u64,
    /// Bytes of pages that may still be read.
    pub budget: usize,
    /// The key at which the budget ran out.
    pub stopped_at: Option<Bytes>,
    pub yield_hook: YieldHook<'a>,
}

impl Mover<'_> {
    /// Moves the pages of the subtree at `id` that hold the keys from `from` onward. Returns the
    /// new ID of its root, and whether that is a leaf.
    pub fn relocate(
        &mut self,
        pages: &mut TxPages,
        id: u64,
        from: &[u8],
        depth: usize,
    ) -> Result<(u64, bool), Error> {
        if depth > DEPTH_MAX {
            return Err(Error::too_deep(id));
        }

        let page = pages.read(id)?;
        self.budget = self.budget.saturating_sub(page.len());
        (self.yield_hook)(page.len());

        let mut node = Node::decode(&page);
        let mut has_moved_child = false;
        if let Kind::Branch(children) = &mut node.kind {
            // Always visit the first child, so that every step makes progress. It also shows
            // whether the others are leaves, which need to be read only if they move.
            let first = page.child_index(from);
            let mut has_leaves = false;
            for (i, (key, child)) in children.iter_mut().enumerate().skip(first) {
                let child_id = page.child(i);
                if has_leaves && child_id < self.boundary {
                    continue;
                }
                if i > first && self.budget == 0 {
                    self.stopped_at.get_or_insert_with(|| key.clone());
                    break;
                }

                let (new_id, is_leaf) = self.relocate(pages, child_id, from, depth + 1)?;
                has_leaves = is_leaf;
                has_moved_child |= new_id != child_id;
                *child = Child::Page(new_id);
            }
        }

        // The parent of a moved page must be rewritten wherever it is.
        let must_move = has_moved_child || (id >= self.boundary && pages.fits_below(&node, id));
        if must_move {
            pages.free(&page);
            let new_id = node.write(pages);
            return Ok((new_id, page.is_leaf()));
        }
        Ok((id, page.is_leaf()))
    }
}

impl Db {
    /// Truncates the file toward `len` bytes, by at most `max_bytes`. Keeps everything below the
    /// high-water marks of both meta pages and of all open views. Must not be called during a write
    /// transaction.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn shrink(&self, len: u64, max_bytes: u64) -> Result<(), Error> {
        let mut state = self.0.state();
        assert!(!state.writing, "cannot truncate the file during a write transaction");

        let views = state.views.keys().map(|(_, hwm)| *hwm);
        let mut hwm = views.fold(state.meta.hwm.max(state.fallback_hwm), u64::max);
        if failpoint::mutant!("truncatedUnderViews") {
            hwm = state.meta.hwm;
        }

        let page_size = self.0.page_size as u64;
        let step_bytes = max_bytes.max(page_size);
        let len = len.max(state.file_len.saturating_sub(step_bytes));
        let len = hwm.max(len.div_ceil(page_size)) * page_size;
        if len >= state.file_len {
            return Ok(());
        }

        state.file_len = len;
        state.reserved = state.reserved.min(len);
        drop(state);

        self.0.file.set_len(len).map_err(Error::io("truncate the database file"))
    }
}
