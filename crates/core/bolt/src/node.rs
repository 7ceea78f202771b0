//! Nodes: the mutable, in-memory form of B+tree pages. Only modified pages are decoded. A commit
//! merges underfull nodes, splits oversized ones and writes every node to new pages.

use crate::page::{self, BRANCH, ELEMENT, HEADER, LEAF, Page};
use crate::tx::TxPages;
use crate::view::DEPTH_MAX;
use crate::{Error, YieldHook};
use bytes::Bytes;

/// Number of overflow pages from which a leaf takes no more keys at its end. The unused part of its
/// last page is then at most a ninth of it.
const LARGE_LEAF_OVERFLOW: u32 = 8;

/// Target fill level of the pages produced by a split.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fill {
    /// Fill to 50%, for keys inserted in random order.
    #[default]
    Half,
    /// Fill to 90%, for keys inserted in ascending order.
    Append,
}

impl Fill {
    fn bytes(self, page_size: usize) -> usize {
        match self {
            Fill::Half => page_size / 2,
            Fill::Append => page_size / 10 * 9,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Item {
    pub key: Bytes,
    pub value: Bytes,
    pub flags: u32,
}

#[derive(Debug)]
pub(crate) enum Child {
    Page(u64),
    Node(Box<Node>),
}

#[derive(Debug)]
pub(crate) enum Kind {
    Leaf(Vec<Item>),
    Branch(Vec<(Bytes, Child)>),
}

#[derive(Debug)]
pub(crate) struct Node {
    pub kind: Kind,
    /// Set after a deletion in this subtree, which may have left the node underfull.
    pub unbalanced: bool,
}

impl Node {
    pub fn empty() -> Node {
        Node { kind: Kind::Leaf(Vec::new()), unbalanced: false }
    }

    pub fn decode(page: &Page) -> Node {
        let indexes = 0..page.count();
        let kind = if page.is_leaf() {
            let item = |i| Item { key: page.key(i), value: page.value(i), flags: page.flags(i) };
            Kind::Leaf(indexes.map(item).collect())
        } else {
            let child = |i| (page.key(i), Child::Page(page.child(i)));
            Kind::Branch(indexes.map(child).collect())
        };

        Node { kind, unbalanced: false }
    }

    fn len(&self) -> usize {
        match &self.kind {
            Kind::Leaf(items) => items.len(),
            Kind::Branch(children) => children.len(),
        }
    }

    /// Returns the encoded size of the node in bytes.
    pub fn size(&self) -> usize {
        let content: usize = match &self.kind {
            Kind::Leaf(items) => items.iter().map(|i| ELEMENT + i.key.len() + i.value.len()).sum(),
            Kind::Branch(children) => children.iter().map(|(key, _)| ELEMENT + key.len()).sum(),
        };
        HEADER + content
    }

    /// Returns the number of pages that the node occupies.
    pub fn pages(&self, page_size: usize) -> u64 {
        self.size().div_ceil(page_size) as u64
    }

    fn is_small(&self, page_size: usize) -> bool {
        let keys_min = if matches!(self.kind, Kind::Leaf(_)) { 1 } else { 2 };
        self.size() <= page_size * 2 / 5 || self.len() < keys_min
    }

    fn is_sorted(&self) -> bool {
        match &self.kind {
            Kind::Leaf(items) => items.is_sorted_by(|a, b| a.key < b.key),
            Kind::Branch(children) => children.is_sorted_by(|(left, _), (right, _)| left < right),
        }
    }

    fn first_key(&self) -> Bytes {
        match &self.kind {
            Kind::Leaf(items) => items.first().map(|i| i.key.clone()),
            Kind::Branch(children) => children.first().map(|(key, _)| key.clone()),
        }
        .unwrap_or_default()
    }

    /// Inserts or replaces an item, decoding the pages on the path to its leaf.
    pub fn put(&mut self, pages: &mut TxPages, item: Item) -> Result<(), Error> {
        let mut node = self;
        for _ in 0..DEPTH_MAX {
            match &mut node.kind {
                Kind::Leaf(items) => {
                    // Appending needs no search.
                    if items.last().is_none_or(|last| last.key < item.key) {
                        items.push(item);
                        return Ok(());
                    }

                    match items.binary_search_by(|i| i.key.as_ref().cmp(&item.key)) {
                        Ok(index) => items[index] = item,
                        Err(index) => items.insert(index, item),
                    }
                    return Ok(());
                }

                Kind::Branch(children) => {
                    let index = child_for_put(children, pages, &item.key)?;
                    let (child_key, child) = &mut children[index];

                    // A child's key must remain a lower bound of its subtree.
                    if item.key < *child_key {
                        *child_key = item.key.clone();
                    }
                    node = load(child, pages)?;
                }
            }
        }
        Err(Error::too_deep(0))
    }

    /// Removes the key and returns whether it existed.
    pub fn delete(&mut self, pages: &mut TxPages, key: &[u8]) -> Result<bool, Error> {
        let mut node = self;
        for _ in 0..DEPTH_MAX {
            match &mut node.kind {
                Kind::Leaf(items) => {
                    let Ok(index) = items.binary_search_by(|i| i.key.as_ref().cmp(key)) else {
                        return Ok(false);
                    };

                    items.remove(index);
                    node.unbalanced = true;
                    return Ok(true);
                }

                Kind::Branch(children) => {
                    node.unbalanced = true;

                    let index = child_index(children, key);
                    let (_, child) = &mut children[index];
                    node = load(child, pages)?;
                }
            }
        }
        Err(Error::too_deep(0))
    }

    /// Deletes `keys`, which must ascend, from this node's subtree.
    pub fn delete_sorted(
        &mut self,
        pages: &mut TxPages,
        mut keys: &[Vec<u8>],
        yield_hook: YieldHook<'_>,
        depth: usize,
    ) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(Error::too_deep(0));
        }

        self.unbalanced = true;
        yield_hook(self.size());

        match &mut self.kind {
            Kind::Leaf(items) => {
                items.retain(|item| keys.binary_search_by(|key| key[..].cmp(&item.key)).is_err());
            }
            Kind::Branch(children) => {
                while let Some((first, later)) = keys.split_first() {
                    // Split off the keys that belong to the same child as the first one.
                    let index = child_index(children, first);
                    let end = children.get(index + 1).map(|(key, _)| key);
                    let is_inside = |key: &Vec<u8>| end.is_none_or(|end| key[..] < end[..]);
                    let (inside, rest) = keys.split_at(1 + later.partition_point(is_inside));

                    let (_, child) = &mut children[index];
                    let child = load(child, pages)?;
                    child.delete_sorted(pages, inside, yield_hook, depth + 1)?;
                    keys = rest;
                }
            }
        }
        Ok(())
    }

    /// Merges children that became small and drops empty ones, from the leaves up.
    pub fn rebalance(
        &mut self,
        pages: &mut TxPages,
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        let Kind::Branch(children) = &mut self.kind else { return Ok(()) };
        if !self.unbalanced {
            return Ok(());
        }

        // Rebalance all children first, because a merge adopts a sibling's children without
        // revisiting them.
        for (_, child) in children.iter_mut() {
            if let Child::Node(node) = child {
                node.rebalance(pages, yield_hook)?;
            }
        }

        merge_modified_leaves(children);
        merge_small(children, pages, yield_hook)
    }

    fn append(&mut self, other: Node) -> Result<(), Error> {
        match (&mut self.kind, other.kind) {
            (Kind::Leaf(left), Kind::Leaf(right)) => left.extend(right),
            (Kind::Branch(left), Kind::Branch(right)) => left.extend(right),
            _ => {
                return Err(Error::corrupt(
                    0,
                    0,
                    "a branch page has both leaf and branch children",
                ));
            }
        }
        Ok(())
    }

    /// Allocates contiguous pages for the node and queues it to be written at commit. Its children
    /// must already have pages.
    pub fn write(self, pages: &mut TxPages) -> u64 {
        let id = pages.allocate(self.pages(pages.page_size()));
        pages.write(id, self);
        id
    }

    /// Splits and writes the node and its modified descendants. Returns the first key and page ID
    /// of each resulting node, or nothing if the node is empty.
    pub fn spill(
        self,
        pages: &mut TxPages,
        fill: Fill,
        yield_hook: YieldHook<'_>,
    ) -> Result<Vec<(Bytes, u64)>, Error> {
        let page_size = pages.page_size();

        // Divide the elements among as many nodes as they need.
        let splits: Vec<Kind> = match self.kind {
            Kind::Leaf(items) => {
                let lens: Vec<usize> =
                    items.iter().map(|i| ELEMENT + i.key.len() + i.value.len()).collect();
                let counts = split(&lens, page_size, fill);

                let mut items = items.into_iter();
                let next_leaf = |count| Kind::Leaf(items.by_ref().take(count).collect());
                counts.into_iter().map(next_leaf).collect()
            }

            Kind::Branch(children) => {
                // Spill the children first, because this node stores their page IDs.
                let spilled = spill_children(children, pages, fill, yield_hook)?;

                let lens: Vec<usize> = spilled.iter().map(|(key, _)| ELEMENT + key.len()).collect();
                let counts = split(&lens, page_size, fill);

                let mut spilled = spilled.into_iter();
                let next_branch = |count| Kind::Branch(spilled.by_ref().take(count).collect());
                counts.into_iter().map(next_branch).collect()
            }
        };

        // Give each of those nodes a page.
        let mut written = Vec::with_capacity(splits.len());
        for kind in splits {
            let node = Node { kind, unbalanced: false };
            if node.len() > 0 {
                let first_key = node.first_key();
                let id = node.write(pages);
                written.push((first_key, id));
                yield_hook(page_size);
            }
        }
        Ok(written)
    }

    /// Encodes the node as a page. For an inline bucket, pass `id` 0 and `page_size` 1, which omits
    /// the padding.
    pub fn encode(&self, id: u64, page_size: usize) -> Result<Vec<u8>, Error> {
        let mut page = Vec::new();
        self.encode_into(id, page_size, &mut page)?;
        Ok(page)
    }

    /// Like [`Node::encode`], but appends the page to `buffer`.
    pub fn encode_into(
        &self,
        id: u64,
        page_size: usize,
        buffer: &mut Vec<u8>,
    ) -> Result<(), Error> {
        // Unsorted keys are an error and not a panic, because merging with a corrupted sibling page
        // can cause them.
        if !self.is_sorted() {
            return Err(Error::corrupt(id, 0, "the keys to write are out of order"));
        }

        let len = self.size();
        let pages = len.div_ceil(page_size);
        let is_inline = page_size == 1;

        let start = buffer.len();
        let mut data = HEADER + self.len() * ELEMENT;
        buffer.reserve(pages * page_size);
        buffer.resize(start + data, 0);

        let overflow = if is_inline { 0 } else { (pages - 1) as u32 };
        let count = u16::try_from(self.len()).ok().filter(|c| *c < u16::MAX);
        let count = count
            .ok_or(Error::Misuse("a B+tree node has more elements than a page header can count"))?;
        let flags = if matches!(self.kind, Kind::Leaf(_)) { LEAF } else { BRANCH };
        page::put_header(&mut buffer[start..], id, flags, count, overflow);

        // The element headers come first, followed by the keys and values that they point to.
        match &self.kind {
            Kind::Leaf(items) => {
                for (i, item) in items.iter().enumerate() {
                    let element = HEADER + i * ELEMENT;
                    let pos = (data - element) as u32;
                    let words = [item.flags, pos, item.key.len() as u32, item.value.len() as u32];
                    put_words(buffer, start + element, words);

                    buffer.extend_from_slice(&item.key);
                    buffer.extend_from_slice(&item.value);
                    data += item.key.len() + item.value.len();
                }
            }

            Kind::Branch(children) => {
                for (i, (key, child)) in children.iter().enumerate() {
                    let Child::Page(child) = child else {
                        return Err(Error::Misuse(
                            "a B+tree node was not written before its parent",
                        ));
                    };

                    let element = HEADER + i * ELEMENT;
                    let pos = (data - element) as u32;
                    let words = [pos, key.len() as u32, *child as u32, (*child >> 32) as u32];
                    put_words(buffer, start + element, words);

                    buffer.extend_from_slice(key);
                    data += key.len();
                }
            }
        }

        buffer.resize(start + pages * page_size, 0);
        Ok(())
    }
}

/// Joins adjacent leaves from which keys were deleted. They have to be written anyway, and the
/// commit splits them into full pages again, so a compaction leaves little unused space in pages.
fn merge_modified_leaves(children: &mut Vec<(Bytes, Child)>) {
    fn items(child: &mut Child) -> Option<&mut Vec<Item>> {
        let Child::Node(node) = child else { return None };
        match &mut node.kind {
            Kind::Leaf(items) if node.unbalanced => Some(items),
            _ => None,
        }
    }

    // `dedup_by` removes the right leaf if the closure returns `true`.
    children.dedup_by(|(_, right), (_, left)| {
        let (Some(left), Some(right)) = (items(left), items(right)) else { return false };
        left.append(right);
        true
    });
}

/// Removes empty children, and merges each child that deletions have made small with a sibling.
fn merge_small(
    children: &mut Vec<(Bytes, Child)>,
    pages: &mut TxPages,
    yield_hook: YieldHook<'_>,
) -> Result<(), Error> {
    let mut index = 0;
    while index < children.len() {
        yield_hook(pages.page_size() / 4);

        let (_, child) = &children[index];
        match child {
            Child::Node(node) if node.len() == 0 => {
                children.remove(index);
            }
            Child::Node(node)
                if node.unbalanced && node.is_small(pages.page_size()) && children.len() > 1 =>
            {
                // Merge with the left sibling, or with the right one if this is the first child.
                let left = index.saturating_sub(1);
                for (_, child) in &mut children[left..=left + 1] {
                    load(child, pages)?;
                }

                let (_, right) = children.remove(left + 1);
                let (_, into) = &mut children[left];
                if let (Child::Node(into), Child::Node(right)) = (into, right) {
                    into.append(*right)?;
                }
                index = left + 1;
            }
            _ => index += 1,
        }
    }
    Ok(())
}

fn put_words(out: &mut [u8], at: usize, words: [u32; 4]) {
    for (i, word) in words.into_iter().enumerate() {
        out[at + 4 * i..at + 4 * i + 4].copy_from_slice(&word.to_le_bytes());
    }
}

pub(crate) fn child_index(children: &[(Bytes, Child)], key: &[u8]) -> usize {
    children.partition_point(|(k, _)| k.as_ref() <= key).saturating_sub(1)
}

/// Returns the index of the child into which `key` is put, which it decodes or creates.
///
/// A key that would be appended to a large leaf starts a new one. Each commit would otherwise write
/// the last few large values of the previous commit again.
fn child_for_put(
    children: &mut Vec<(Bytes, Child)>,
    pages: &mut TxPages,
    key: &Bytes,
) -> Result<usize, Error> {
    let index = child_index(children, key);
    let (_, child) = &mut children[index];
    let Child::Page(id) = child else { return Ok(index) };

    let page = pages.read(*id)?;
    let is_large_leaf = page.is_leaf() && page.overflow >= LARGE_LEAF_OVERFLOW;
    if is_large_leaf && page.count() > 0 && page.count_below(key) == page.count() {
        children.insert(index + 1, (key.clone(), Child::Node(Box::new(Node::empty()))));
        return Ok(index + 1);
    }

    pages.free(&page);
    *child = Child::Node(Box::new(Node::decode(&page)));
    Ok(index)
}

/// Returns the child as a mutable node. If it must be decoded, its page is freed, because the
/// commit writes it to a new page.
pub(crate) fn load<'a>(child: &'a mut Child, pages: &mut TxPages) -> Result<&'a mut Node, Error> {
    if let Child::Page(id) = child {
        let node = pages.take(*id)?;
        *child = Child::Node(Box::new(node));
    }

    match child {
        Child::Node(node) => Ok(node),
        Child::Page(_) => Err(Error::Misuse("a B+tree page was modified before it was loaded")),
    }
}

/// Spills the modified ones of `children`, and replaces each with the pages that it became.
fn spill_children(
    children: Vec<(Bytes, Child)>,
    pages: &mut TxPages,
    fill: Fill,
    yield_hook: YieldHook<'_>,
) -> Result<Vec<(Bytes, Child)>, Error> {
    let mut spilled = Vec::with_capacity(children.len());
    for (key, child) in children {
        match child {
            Child::Page(id) => spilled.push((key, Child::Page(id))),
            Child::Node(node) => {
                let parts = node.spill(pages, fill, yield_hook)?;
                let parts = parts.into_iter().map(|(key, id)| (key, Child::Page(id)));
                spilled.extend(parts);
            }
        }
    }
    Ok(spilled)
}

/// Returns the number of elements for each page of a split. Each page gets at least two elements
/// and is filled according to `fill`.
fn split(lens: &[usize], page_size: usize, fill: Fill) -> Vec<usize> {
    const KEYS_MIN: usize = 2;

    let mut counts = Vec::new();
    let mut start = 0;
    let mut remaining_bytes: usize = HEADER + lens.iter().sum::<usize>();
    while lens.len() - start > 2 * KEYS_MIN && remaining_bytes >= page_size {
        // Fill one page, and leave enough elements for the last one.
        let mut size = HEADER;
        let mut count = 0;
        for len in &lens[start..lens.len() - KEYS_MIN] {
            if count >= KEYS_MIN && size + len > fill.bytes(page_size) {
                break;
            }
            size += len;
            count += 1;
        }

        counts.push(count);
        start += count;
        remaining_bytes = remaining_bytes - size + HEADER;
    }

    counts.push(lens.len() - start);
    counts
}
