//! Walks the B+trees and buckets of a raw bbolt file.

use super::{Element, Kind, Page, RawDb, read_u64};
use std::collections::BTreeSet;

/// Maximum tree depth. A deeper tree is treated as corrupted.
const DEPTH_MAX: usize = 64;
const TOO_DEEP: &str = "the B+tree is too deep and probably contains a cycle";

/// The root of a bucket's tree.
#[derive(Clone, Debug)]
pub enum Root {
    Page(u64),
    /// A leaf page stored inline in the bucket's value.
    Inline(Page),
}

/// A decoded bucket header.
#[derive(Clone, Debug)]
pub struct Bucket {
    pub root: Root,
    pub sequence: u64,
}

impl Bucket {
    /// Decodes a bucket from the value of its leaf element.
    ///
    /// # Errors
    /// Fails if the value is too short.
    pub fn from_value(value: &[u8]) -> Result<Bucket, String> {
        let (Some(root), Some(sequence)) = (read_u64(value, 0), read_u64(value, 8)) else {
            return Err(format!("bucket header has {} bytes, expected 16", value.len()));
        };

        let root = if root == 0 {
            Root::Inline(Page::new(value[16..].to_vec())?)
        } else {
            Root::Page(root)
        };
        Ok(Bucket { root, sequence })
    }

    /// Returns the ID of the root page, or 0 for an inline bucket.
    pub fn root_page(&self) -> u64 {
        match self.root {
            Root::Page(id) => id,
            Root::Inline(_) => 0,
        }
    }
}

impl Page {
    /// Returns the element of a leaf that has `key`.
    ///
    /// # Errors
    /// Fails if an element points outside the page.
    pub fn find(&self, key: &[u8]) -> Result<Option<Element<'_>>, String> {
        for index in 0..self.count() {
            let element = self.element(index)?;
            if element.key == key {
                return Ok(Some(element));
            }
        }
        Ok(None)
    }

    /// Returns the ID of the child of a branch whose subtree would contain `key`.
    fn child_for(&self, key: &[u8]) -> Result<u64, String> {
        let mut child = None;
        for index in 0..self.count() {
            let element = self.element(index)?;
            if index > 0 && element.key > key {
                break;
            }
            child = Some(element.child);
        }
        child.ok_or_else(|| format!("page {}: the branch has no elements", self.id()))
    }
}

fn unexpected_type(page: &Page) -> String {
    format!("page {}: unexpected page type {} in a tree", page.id(), page.kind())
}

/// Callback for a tree walk. Receives a page, or its read error, and the page IDs from the root
/// down to that page.
pub type Visit<'a> = &'a mut dyn FnMut(Result<&Page, String>, &[u64]) -> Result<(), String>;

impl RawDb {
    /// Visits every page of a tree, parents first. Unreadable pages are passed to `visit` as
    /// errors.
    ///
    /// # Errors
    /// Returns the first error from `visit`.
    pub fn walk(&self, root: &Root, visit: Visit) -> Result<(), String> {
        match root {
            Root::Inline(page) => visit(Ok(page), &[0]),
            Root::Page(id) => self.walk_below(*id, &mut Vec::new(), visit),
        }
    }

    fn walk_below(&self, id: u64, ancestors: &mut Vec<u64>, visit: Visit) -> Result<(), String> {
        ancestors.push(id);
        let page = match ancestors.len() > DEPTH_MAX {
            true => Err(TOO_DEEP.to_owned()),
            false => self.page(id),
        };

        match page {
            Err(reason) => visit(Err(reason), ancestors)?,
            Ok(page) => {
                visit(Ok(&page), ancestors)?;

                let count = if page.kind() == Kind::Branch { page.count() } else { 0 };
                for index in 0..count {
                    match page.element(index) {
                        Ok(element) => self.walk_below(element.child, ancestors, visit)?,
                        Err(reason) => visit(Err(reason), ancestors)?,
                    }
                }
            }
        }

        ancestors.pop();
        Ok(())
    }

    /// Calls `visit` for each leaf element of a bucket.
    ///
    /// # Errors
    /// Fails if a page cannot be read or `visit` fails.
    pub fn for_each_element(
        &self,
        root: &Root,
        visit: &mut dyn FnMut(Element) -> Result<(), String>,
    ) -> Result<(), String> {
        self.walk(root, &mut |page, ancestors| {
            let page = page.map_err(|reason| {
                format!("page {}: {reason}", ancestors.last().copied().unwrap_or_default())
            })?;

            match page.kind() {
                Kind::Leaf => {
                    for index in 0..page.count() {
                        visit(page.element(index)?)?;
                    }
                    Ok(())
                }
                Kind::Branch => Ok(()),
                _ => Err(unexpected_type(page)),
            }
        })
    }

    /// Returns the root bucket, which contains all top-level buckets.
    ///
    /// # Errors
    /// Fails if neither meta page is valid.
    pub fn root_bucket(&self) -> Result<Bucket, String> {
        let meta = self.newest_meta().ok_or("invalid database")?;
        Ok(Bucket { root: Root::Page(meta.root), sequence: meta.sequence })
    }

    /// Looks up a nested bucket by its path of names.
    ///
    /// # Errors
    /// Fails if the bucket does not exist or a page cannot be read.
    pub fn bucket(&self, names: &[Vec<u8>]) -> Result<Bucket, String> {
        let mut bucket = self.root_bucket()?;
        for name in names {
            let leaf = self.leaf_for(&bucket.root, name)?;
            let element = leaf.find(name)?.filter(|element| element.is_bucket);
            bucket = Bucket::from_value(element.ok_or("bucket not found")?.value)?;
        }
        Ok(bucket)
    }

    /// Returns the leaf that would contain `key`. Reads only the pages on the path to it.
    ///
    /// # Errors
    /// Fails if one of those pages is invalid.
    pub fn leaf_for(&self, root: &Root, key: &[u8]) -> Result<Page, String> {
        let read = |id| self.page(id).map_err(|reason| format!("page {id}: {reason}"));
        let mut page = match root {
            Root::Page(id) => read(*id)?,
            Root::Inline(page) => page.clone(),
        };

        for _ in 0..DEPTH_MAX {
            match page.kind() {
                Kind::Leaf => return Ok(page),
                Kind::Branch => page = read(page.child_for(key)?)?,
                _ => return Err(unexpected_type(&page)),
            }
        }
        Err(TOO_DEEP.to_owned())
    }

    /// Returns the names and headers of a bucket's direct child buckets.
    ///
    /// # Errors
    /// Fails if a page or a bucket header cannot be read.
    pub fn buckets_in(&self, root: &Root) -> Result<Vec<(Vec<u8>, Bucket)>, String> {
        let mut buckets = Vec::new();
        self.for_each_element(root, &mut |element| {
            if element.is_bucket {
                buckets.push((element.key.to_vec(), Bucket::from_value(element.value)?));
            }
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Returns the IDs of all pages reachable from the root bucket.
    ///
    /// # Errors
    /// Fails if a page cannot be read.
    pub fn reachable_pages(&self) -> Result<BTreeSet<u64>, String> {
        let mut used = BTreeSet::new();
        let mut pending = vec![self.root_bucket()?.root];

        while let Some(root) = pending.pop() {
            self.walk(&root, &mut |page, ancestors| {
                let page = page.map_err(|reason| {
                    format!("page {}: {reason}", ancestors.last().copied().unwrap_or_default())
                })?;
                // An inline bucket has no page of its own.
                let is_inline = ancestors == [0];
                if !is_inline {
                    used.extend(page.id()..=page.id() + page.overflow());
                }
                Ok(())
            })?;

            let children = self.buckets_in(&root)?;
            pending.extend(children.into_iter().map(|(_, bucket)| bucket.root));
        }
        Ok(used)
    }
}
