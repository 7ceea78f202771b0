//! Reverse iteration over a bucket.

use crate::Error;
use crate::page::Page;
use crate::view::{DEPTH_MAX, Root, View};
use bytes::Bytes;
use std::ops::Bound;
use std::sync::Arc;

/// An iterator over a bucket's key-value pairs in descending key order. Pages are read lazily.
#[derive(Debug)]
pub struct RangeRev {
    view: View,
    root: Option<Root>,
    start: Bound<Vec<u8>>,
    end: Bound<Vec<u8>>,
    /// Path from the root: each page with the number of its elements that remain to be visited.
    stack: Vec<(Arc<Page>, usize)>,
    failed: bool,
}

impl RangeRev {
    pub(crate) fn new(
        view: View,
        root: Option<Root>,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> RangeRev {
        let start = start.map(<[u8]>::to_vec);
        let end = end.map(<[u8]>::to_vec);
        RangeRev { view, root, start, end, stack: Vec::new(), failed: false }
    }

    fn advance(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        if let Some(root) = self.root.take() {
            let page = self.view.load(&root)?;
            self.descend(page, true)?;
        }

        loop {
            let Some((page, remaining)) = self.stack.last_mut() else { return Ok(None) };
            if *remaining == 0 {
                self.stack.pop();
                continue;
            }

            *remaining -= 1;
            let page = page.clone();
            let index = *remaining;

            if !page.is_leaf() {
                let child = self.view.page_for_scan(page.child(index))?;
                self.descend(child, false)?;
                continue;
            }

            let is_before_start = match &self.start {
                Bound::Included(start) => page.key_slice(index) < start.as_slice(),
                Bound::Excluded(start) => page.key_slice(index) <= start.as_slice(),
                Bound::Unbounded => false,
            };
            if is_before_start {
                self.stack.clear();
                return Ok(None);
            }

            return Ok(Some((page.key(index), page.value(index))));
        }
    }

    /// Pushes the path to the last pair under `page` onto the stack. The end bound applies only if
    /// `seek` is set, which is on the first descent.
    fn descend(&mut self, mut page: Arc<Page>, seek: bool) -> Result<(), Error> {
        loop {
            if self.stack.len() >= DEPTH_MAX {
                return Err(Error::too_deep(page.id));
            }

            let end = if seek { self.end.as_ref() } else { Bound::Unbounded };
            let remaining = match end {
                Bound::Unbounded => page.count(),
                Bound::Included(key) | Bound::Excluded(key) if !page.is_leaf() => {
                    page.child_index(key) + 1
                }
                Bound::Included(key) => page.count_up_to(key),
                Bound::Excluded(key) => page.count_below(key),
            };

            if page.is_leaf() {
                self.stack.push((page, remaining));
                return Ok(());
            }

            // `Page::parse` guarantees that a branch has at least one element.
            let child = self.view.page_for_scan(page.child(remaining - 1))?;
            self.stack.push((page, remaining - 1));
            page = child;
        }
    }
}

impl Iterator for RangeRev {
    type Item = Result<(Bytes, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }

        let next = self.advance().transpose();
        self.failed = matches!(next, Some(Err(_)));
        next
    }
}
