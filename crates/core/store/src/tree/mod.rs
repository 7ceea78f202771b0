//! A persistent (copy-on-write) B+tree. Cloning is O(1), and later changes do not affect a clone.
//! Unshared nodes are mutated in place.
//!
//! ```text
//! Inner: lows [a  k  r]  weights [3 2 4]  children ─┬─ Column: shared base + private changes
//! Leaf:  keys [a  c  f]  values ────────────────────┘
//! ```
//!
//! Each inner node stores the weights of its subtrees, so counting a range takes O(log n). A write
//! copies the shared nodes on its path, so a batch of changes after a clone copies each affected
//! node once. That copy dominates the cost of a write, so it is kept cheap: keys stay shared until
//! one is added or removed, and values and children are [`Column`]s, whose clones share most
//! elements.

use api::Revision;
use std::iter::Peekable;
use std::sync::Arc;

mod builder;
mod column;
mod iter;
mod keys;

pub use builder::Builder;
use column::Column;
pub use iter::Iter;
pub use keys::{Keys, Strings};

const NODE_ENTRIES_MAX: usize = 64;
const NODE_ENTRIES_MIN: usize = NODE_ENTRIES_MAX / 4;
/// Number of entries that stay in the left node when ascending inserts cause a split. It is nearly
/// full, because few keys will be inserted there later.
const APPEND_SPLIT_AT: usize = NODE_ENTRIES_MAX - NODE_ENTRIES_MAX / 8;

/// Reserves capacity for `more` elements in multiples of `step`. `Vec`'s default doubling would
/// waste a third of the index's memory.
fn reserve_in_steps<T>(elements: &mut Vec<T>, more: usize, step: usize) {
    if elements.capacity() - elements.len() < more {
        elements.reserve_exact(more.next_multiple_of(step));
    }
}

/// Returns a copy of `elements` that has capacity for `more`.
fn copy_with_space<T: Clone>(elements: &[T], more: usize) -> Vec<T> {
    let mut copy = Vec::with_capacity(elements.len() + more);
    copy.extend_from_slice(elements);
    copy
}

/// Splits the vector at `at`, leaving no spare capacity in either half.
fn split_off<T>(elements: &mut Vec<T>, at: usize) -> Vec<T> {
    let right = elements.split_off(at);
    elements.shrink_to_fit();
    right
}

/// Gives a value a weight, which the tree sums per subtree (see [`Tree::weight_before`]). The key
/// index weighs each live key as 1, to count the keys in a range in O(log n).
pub trait Weighted {
    fn weight(&self) -> usize {
        0
    }

    /// Returns the summary of a subtree that contains only this value.
    fn summary(&self) -> Summary {
        Summary { weight: self.weight() as u32, ..Summary::default() }
    }
}

/// Totals over the values of a subtree, with which a search can skip that subtree.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    pub weight: u32,
    /// Number of values that hold something for a future compaction to remove.
    pub compactable: u32,
    /// No value's weight has changed after this revision.
    pub stable_since: Revision,
    /// Total size of what the values refer to.
    pub bytes: u64,
}

impl Summary {
    fn plus(self, other: Summary) -> Summary {
        Summary {
            weight: self.weight + other.weight,
            compactable: self.compactable + other.compactable,
            stable_since: self.stable_since.max(other.stable_since),
            bytes: self.bytes + other.bytes,
        }
    }

    fn minus(self, other: Summary) -> Summary {
        Summary {
            weight: self.weight - other.weight,
            compactable: self.compactable - other.compactable,
            bytes: self.bytes - other.bytes,
            ..self
        }
    }
}

#[derive(Clone, Debug)]
enum Node<K, V> {
    Leaf(Leaf<K, V>),
    Inner(Inner<K, V>),
}

#[derive(Clone, Debug)]
struct Leaf<K, V> {
    keys: Arc<K>,
    values: Column<V>,
}

/// An inner node, as parallel arrays with one element per child.
#[derive(Clone, Debug)]
struct Inner<K, V> {
    /// A lower bound on the keys of each child.
    lows: Arc<K>,
    summaries: Vec<Summary>,
    children: Column<Arc<Node<K, V>>>,
}

/// A node and the summary of the values below it, ready to be inserted into a parent.
struct Branch<K, V> {
    summary: Summary,
    node: Node<K, V>,
}

impl<K: Keys, V: Clone + Weighted + Default> Branch<K, V> {
    fn of(node: Node<K, V>) -> Self {
        Branch { summary: node.summary(), node }
    }
}

/// The result of updating one key in a subtree.
struct Updated<R> {
    result: R,
    added: bool,
    /// The value's summary before and after the update, with which each ancestor adjusts
    /// its subtree total.
    summaries: (Summary, Summary),
}

/// A persistent ordered map.
#[derive(Clone, Debug)]
pub struct Tree<K, V> {
    root: Arc<Node<K, V>>,
    len: usize,
}

impl<K: Keys, V> Default for Tree<K, V> {
    fn default() -> Self {
        Tree { root: Arc::default(), len: 0 }
    }
}

impl<K, V> Tree<K, V> {
    /// Drops the tree one leaf at a time, calling `step` after freeing each leaf that no clone
    /// shares.
    pub fn drop_incrementally(self, step: &dyn Fn()) {
        Node::drop_incrementally(self.root, step);
    }
}

impl<K, V> Node<K, V> {
    fn drop_incrementally(node: Arc<Self>, step: &dyn Fn()) {
        match Arc::into_inner(node) {
            Some(Node::Inner(inner)) => {
                for child in inner.children.into_unshared() {
                    Node::drop_incrementally(child, step);
                }
            }
            Some(Node::Leaf(leaf)) => {
                drop(leaf);
                step();
            }
            None => {}
        }
    }
}

impl<K: Keys, V> Default for Node<K, V> {
    fn default() -> Self {
        Node::Leaf(Leaf { keys: Arc::default(), values: Column::default() })
    }
}

impl<K: Keys, V: Clone + Weighted + Default> Leaf<K, V> {
    /// Like [`Keys::search`], for a leaf that is probably not in the CPU's cache.
    fn search(&self, key: &K::Key) -> Result<usize, usize> {
        // The caller needs the values next, so let that cache miss overlap with those of the keys.
        std::hint::black_box(self.values.len());
        self.keys.preload();
        self.keys.search(key)
    }

    fn update<R>(&mut self, key: &K::Key, change: impl FnOnce(&mut Option<V>) -> R) -> Updated<R> {
        let found = self.search(key);

        // Move the value out instead of cloning it, because a second reference would trigger a
        // needless copy-on-write.
        let mut value = match found {
            Ok(at) => Some(std::mem::take(self.values.get_mut(at))),
            Err(_) => None,
        };

        let before = value.as_ref().map(Weighted::summary).unwrap_or_default();
        let result = change(&mut value);
        let value = value.unwrap_or_default();
        let summaries = (before, value.summary());

        match found {
            Ok(at) => *self.values.get_mut(at) = value,
            Err(at) => {
                K::insert_shared(&mut self.keys, at, key);
                self.values.insert(at, value);
            }
        }
        Updated { result, added: found.is_err(), summaries }
    }

    fn split(&mut self, at: usize) -> Leaf<K, V> {
        assert_eq!(self.keys.len(), self.values.len(), "a leaf has one value per key");

        let values = split_off(self.values.make_mut(), at);
        let keys = Arc::make_mut(&mut self.keys).split_off(at);
        Leaf { keys: Arc::new(keys), values: values.into() }
    }
}

impl<K: Keys, V: Clone + Weighted + Default> Inner<K, V> {
    fn new(left: Branch<K, V>, right: Branch<K, V>) -> Inner<K, V> {
        let mut inner =
            Inner { lows: Arc::default(), summaries: Vec::new(), children: Column::default() };
        inner.insert(0, left);
        inner.insert(1, right);
        inner
    }

    fn find(&self, key: &K::Key) -> usize {
        self.lows.upper_bound(key).saturating_sub(1)
    }

    fn insert(&mut self, at: usize, branch: Branch<K, V>) {
        Arc::make_mut(&mut self.lows).insert(at, branch.node.low());
        self.summaries.insert(at, branch.summary);
        self.children.insert(at, Arc::new(branch.node));
    }

    fn take(&mut self, at: usize) -> Arc<Node<K, V>> {
        Arc::make_mut(&mut self.lows).remove(at);
        self.summaries.remove(at);
        self.children.make_mut().remove(at)
    }

    fn update<R>(&mut self, key: &K::Key, change: impl FnOnce(&mut Option<V>) -> R) -> Updated<R> {
        let at = self.find(key);
        // A key below all others becomes the lower bound of the first child.
        if key < self.lows.get(at) {
            let lows = Arc::make_mut(&mut self.lows);
            lows.remove(at);
            lows.insert(at, key);
        }

        let node = Arc::make_mut(self.children.get_mut(at));
        let updated = node.update(key, change);
        let right = node.split_if_full(Some(key));

        let (before, after) = updated.summaries;
        self.summaries[at] = self.summaries[at].plus(after).minus(before);
        if let Some(right) = right {
            self.summaries[at] = self.children.get(at).summary();
            self.insert(at + 1, right);
        }
        updated
    }

    /// Updates `key` and the following items that belong to the same child. Returns the number of
    /// keys added.
    fn update_ascending<'k, T>(
        &mut self,
        key: &'k K::Key,
        item: T,
        end: Option<&K::Key>,
        items: &mut Peekable<impl Iterator<Item = (&'k K::Key, T)>>,
        change: &mut impl FnMut(&mut Option<V>, T),
    ) -> usize
    where
        K::Key: 'k,
    {
        let first = self.update(key, |slot| change(slot, item));

        // Look up the child after that update, which may have split it.
        let at = self.find(key);

        // Update the following items that are below the next child's first key.
        let lows = self.lows.clone();
        let child_end = if at + 1 < lows.len() { Some(lows.get(at + 1)) } else { end };
        let node = Arc::make_mut(self.children.get_mut(at));
        let added = node.update_ascending(child_end, items, change);

        // Split the child if it is full. The next key that belongs in it decides where.
        let next_key = items.peek().map(|(key, _)| *key);
        let next_in_child = next_key.filter(|next| child_end.is_none_or(|end| *next < end));
        let right = node.split_if_full(next_in_child);
        self.summaries[at] = node.summary();

        // Release the clone first, or `insert` would copy the shared keys.
        drop(lows);

        if let Some(right) = right {
            self.insert(at + 1, right);
        }
        usize::from(first.added) + added
    }

    fn split(&mut self, at: usize) -> Inner<K, V> {
        assert_eq!(self.lows.len(), self.children.len(), "each child has a lower bound");
        assert_eq!(self.summaries.len(), self.children.len(), "each child has a summary");

        let children = split_off(self.children.make_mut(), at);
        let lows = Arc::new(Arc::make_mut(&mut self.lows).split_off(at));
        let summaries = split_off(&mut self.summaries, at);
        Inner { lows, summaries, children: children.into() }
    }

    fn remove(&mut self, key: &K::Key) -> Option<V> {
        let at = self.find(key);
        let node = Arc::make_mut(self.children.get_mut(at));
        let removed = node.remove(key)?;
        self.summaries[at] = self.summaries[at].minus(removed.summary());

        match node.len() {
            0 => {
                self.take(at);
            }
            left if left < NODE_ENTRIES_MIN => self.merge(at.saturating_sub(1)),
            _ => {}
        }
        Some(removed)
    }

    /// Merges the child at `left` with its right sibling if they fit in one node.
    fn merge(&mut self, left: usize) {
        let len = |at: usize| self.children.get(at).len();
        if left + 1 >= self.children.len() || len(left) + len(left + 1) > NODE_ENTRIES_MAX {
            return;
        }

        self.summaries[left] = self.summaries[left].plus(self.summaries[left + 1]);
        let right = self.take(left + 1);
        let left = Arc::make_mut(self.children.get_mut(left));

        match (left, Arc::unwrap_or_clone(right)) {
            (Node::Leaf(left), Node::Leaf(mut right)) => {
                Arc::make_mut(&mut left.keys).append(&right.keys);
                left.values.make_mut().append(right.values.make_mut());
            }
            (Node::Inner(left), Node::Inner(mut right)) => {
                Arc::make_mut(&mut left.lows).append(&right.lows);
                left.summaries.append(&mut right.summaries);
                left.children.make_mut().append(right.children.make_mut());
            }
            _ => unreachable!("leaves of a B+tree are all at one depth"),
        }
    }
}

impl<K: Keys, V: Clone + Weighted + Default> Node<K, V> {
    fn summary(&self) -> Summary {
        (0..self.len()).map(|at| self.summary_at(at)).fold(Summary::default(), Summary::plus)
    }

    fn summary_between(&self, from: Option<&K::Key>, to: Option<&K::Key>) -> Summary {
        let inner = match self {
            Node::Inner(inner) => inner,
            Node::Leaf(leaf) => {
                let start = from.map_or(0, |key| leaf.keys.lower_bound(key));
                let end = to.map_or(self.len(), |key| leaf.keys.lower_bound(key));
                let summaries = (start..end).map(|at| self.summary_at(at));
                return summaries.fold(Summary::default(), Summary::plus);
            }
        };

        // Only the first and the last child can be partly outside the range.
        let first = from.map_or(0, |key| inner.find(key));
        let last = to.map_or(self.len() - 1, |key| inner.find(key));

        let mut total = Summary::default();
        for at in first..=last {
            let from = if at == first { from } else { None };
            let to = if at == last { to } else { None };

            let part = match (from, to) {
                (None, None) => inner.summaries[at],
                (from, to) => inner.children.get(at).summary_between(from, to),
            };
            total = total.plus(part);
        }
        total
    }

    /// Returns the summary of the value or child at index `at`.
    fn summary_at(&self, at: usize) -> Summary {
        match self {
            Node::Leaf(leaf) => leaf.values.get(at).summary(),
            Node::Inner(inner) => inner.summaries[at],
        }
    }

    fn len(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.values.len(),
            Node::Inner(inner) => inner.children.len(),
        }
    }

    fn low(&self) -> &K::Key {
        match self {
            Node::Leaf(leaf) => leaf.keys.get(0),
            Node::Inner(inner) => inner.lows.get(0),
        }
    }

    /// Inserts or updates the value of `key`. The node may then have one entry more than
    /// `NODE_ENTRIES_MAX`, so the caller must split it.
    fn update<R>(&mut self, key: &K::Key, change: impl FnOnce(&mut Option<V>) -> R) -> Updated<R> {
        match self {
            Node::Leaf(leaf) => leaf.update(key, change),
            Node::Inner(inner) => inner.update(key, change),
        }
    }

    /// Applies `change` to the leading `items` whose keys are below `end`. Stops early once the
    /// node has more than `NODE_ENTRIES_MAX` entries (by at most two), so that the caller can split
    /// it. Returns the number of keys added.
    fn update_ascending<'k, T>(
        &mut self,
        end: Option<&K::Key>,
        items: &mut Peekable<impl Iterator<Item = (&'k K::Key, T)>>,
        change: &mut impl FnMut(&mut Option<V>, T),
    ) -> usize
    where
        K::Key: 'k,
    {
        let mut added = 0;
        while self.len() <= NODE_ENTRIES_MAX
            && let Some((key, item)) = items.next_if(|(key, _)| end.is_none_or(|end| *key < end))
        {
            let newly_added = match self {
                Node::Leaf(leaf) => {
                    let updated = leaf.update(key, |slot| change(slot, item));
                    usize::from(updated.added)
                }
                Node::Inner(inner) => inner.update_ascending(key, item, end, items, change),
            };
            added += newly_added;
        }
        added
    }

    /// Splits an overfull node and returns the right part. `newest` is the last or next inserted
    /// key. If it indicates ascending inserts, the left node stays nearly full; otherwise the node
    /// is split in half.
    fn split_if_full(&mut self, newest: Option<&K::Key>) -> Option<Branch<K, V>> {
        if self.len() <= NODE_ENTRIES_MAX {
            return None;
        }

        assert!(
            self.len() <= NODE_ENTRIES_MAX + 2,
            "a node grew to {} entries without a split",
            self.len()
        );

        let last = match self {
            Node::Leaf(leaf) => leaf.keys.get(leaf.keys.len() - 1),
            Node::Inner(inner) => inner.lows.get(inner.lows.len() - 1),
        };
        let is_ascending = newest.is_some_and(|newest| last <= newest);
        let at = if is_ascending { APPEND_SPLIT_AT } else { self.len() / 2 };

        let node = match self {
            Node::Leaf(leaf) => Node::Leaf(leaf.split(at)),
            Node::Inner(inner) => Node::Inner(inner.split(at)),
        };
        Some(Branch::of(node))
    }

    /// Splits an overfull root and adds a new root above the two parts.
    fn grow_if_full(&mut self, newest: Option<&K::Key>) {
        if let Some(right) = self.split_if_full(newest) {
            let node = std::mem::take(self);
            *self = Node::Inner(Inner::new(Branch::of(node), right));
        }
    }

    fn floor(&self, key: &K::Key) -> Option<(&K::Key, &V)> {
        #[cfg(test)]
        FLOOR_STEPS.set(FLOOR_STEPS.get() + 1);

        match self {
            Node::Leaf(leaf) => {
                let at = leaf.keys.upper_bound(key).checked_sub(1)?;
                Some((leaf.keys.get(at), leaf.values.get(at)))
            }
            // Try the children from right to left. A child's lower bound can be less than its
            // smallest key, so the greatest entry at or below `key` may be in the previous child.
            Node::Inner(inner) => (0..inner.lows.upper_bound(key))
                .rev()
                .find_map(|at| inner.children.get(at).floor(key)),
        }
    }

    fn remove(&mut self, key: &K::Key) -> Option<V> {
        match self {
            Node::Leaf(leaf) => {
                let at = leaf.keys.search(key).ok()?;
                Arc::make_mut(&mut leaf.keys).remove(at);
                Some(leaf.values.make_mut().remove(at))
            }
            Node::Inner(inner) => inner.remove(key),
        }
    }
}

impl<K: Keys, V: Clone + Weighted + Default> Tree<K, V> {
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the totals over all values.
    pub fn summary(&self) -> Summary {
        self.root.summary()
    }

    /// Returns the total weight of all values.
    pub fn weight(&self) -> usize {
        self.root.summary().weight as usize
    }

    pub fn get(&self, key: &K::Key) -> Option<&V> {
        let leaf = self.leaf_of(key);
        leaf.search(key).ok().map(|at| leaf.values.get(at))
    }

    /// Returns the leaf to which `key` belongs.
    fn leaf_of(&self, key: &K::Key) -> &Leaf<K, V> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Inner(inner) => node = inner.children.get(inner.find(key)),
            }
        }
    }

    /// Calls `change` to insert or modify the value of `key`, and returns its result.
    pub fn update<R>(&mut self, key: &K::Key, change: impl FnOnce(&mut Option<V>) -> R) -> R {
        let root = Arc::make_mut(&mut self.root);
        let updated = root.update(key, change);
        self.len += usize::from(updated.added);
        root.grow_if_full(Some(key));
        updated.result
    }

    /// Like `update`, for many keys in ascending order, with duplicates allowed. Adjacent keys
    /// share one tree traversal.
    pub fn update_ascending<'k, T>(
        &mut self,
        items: impl Iterator<Item = (&'k K::Key, T)>,
        mut change: impl FnMut(&mut Option<V>, T),
    ) where
        K::Key: 'k,
    {
        let mut items = items.peekable();
        while items.peek().is_some() {
            let root = Arc::make_mut(&mut self.root);
            self.len += root.update_ascending(None, &mut items, &mut change);
            root.grow_if_full(items.peek().map(|(key, _)| *key));
        }
    }

    pub fn insert(&mut self, key: &K::Key, value: V) -> Option<V> {
        self.update(key, |slot| slot.replace(value))
    }

    pub fn remove(&mut self, key: &K::Key) -> Option<V> {
        // Check first, so that removing an absent key copies no shared nodes.
        self.get(key)?;

        let root = Arc::make_mut(&mut self.root);
        let removed = root.remove(key)?;
        self.len -= 1;

        // Shrink the tree while its root has fewer than two children.
        loop {
            match root {
                Node::Inner(inner) if inner.children.len() == 0 => *root = Node::default(),
                Node::Inner(inner) if inner.children.len() == 1 => {
                    let only = inner.take(0);
                    *root = Arc::unwrap_or_clone(only);
                    continue;
                }
                _ => {}
            }
            return Some(removed);
        }
    }

    /// Returns the total weight of the entries with keys less than `key`.
    pub fn weight_before(&self, key: &K::Key) -> usize {
        let mut node = &*self.root;
        let mut sum = 0;

        loop {
            match node {
                Node::Leaf(leaf) => {
                    let below = 0..leaf.keys.lower_bound(key);
                    return sum + below.map(|at| leaf.values.get(at).weight()).sum::<usize>();
                }
                Node::Inner(inner) => {
                    let at = inner.find(key);
                    let below = &inner.summaries[..at];
                    sum += below.iter().map(|child| child.weight as usize).sum::<usize>();
                    node = inner.children.get(at);
                }
            }
        }
    }

    /// Returns the totals over the keys in `[from, to)`, in O(log n). `to` must not be below
    /// `from`, and `None` means that there is no end.
    pub fn summary_between(&self, from: &K::Key, to: Option<&K::Key>) -> Summary {
        self.root.summary_between(Some(from), to)
    }

    /// Returns the greatest key.
    pub fn last_key(&self) -> Option<&K::Key> {
        let mut node = &*self.root;
        loop {
            let last = node.len().checked_sub(1)?;
            match node {
                Node::Leaf(leaf) => return Some(leaf.keys.get(last)),
                Node::Inner(inner) => node = inner.children.get(last),
            }
        }
    }

    /// Returns the entry with the greatest key at or below `key`.
    pub fn floor(&self, key: &K::Key) -> Option<(&K::Key, &V)> {
        self.root.floor(key)
    }
}

#[cfg(test)]
thread_local! {
    /// Number of entries that iterators have visited on this thread.
    pub static ITER_STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
    static FLOOR_STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns the number of nodes that [`Tree::floor`] has visited on this thread, so that tests can
/// bound lookup cost.
#[cfg(test)]
pub fn floor_steps() -> usize {
    FLOOR_STEPS.get()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    impl Weighted for u64 {
        fn weight(&self) -> usize {
            (*self % 2) as usize
        }
    }

    impl Weighted for Arc<u64> {}

    #[test]
    fn incremental_drop_frees_only_unshared_leaves() {
        let old = Arc::new(1);
        let new = Arc::new(2);
        let mut tree = Tree::<Vec<i64>, Arc<u64>>::default();
        for key in 0..10_000 {
            tree.insert(&key, old.clone());
        }

        tree.clone().drop_incrementally(&|| panic!("a fully shared clone must not free any leaf"));

        let before = tree.clone();
        for key in 0..5000 {
            tree.insert(&key, new.clone());
        }

        let left = std::cell::Cell::new(Arc::strong_count(&old));
        before.drop_incrementally(&|| {
            let now = Arc::strong_count(&old);
            assert!(
                left.replace(now) - now <= NODE_ENTRIES_MAX,
                "one step freed more than one leaf"
            );
        });

        assert_eq!(Arc::strong_count(&old), left.get(), "values were freed after the last step");
        assert!(left.get() < 6000, "{} old values are still referenced", left.get());
        let expected = (0..10_000).map(|key| if key < 5000 { 2 } else { 1 });
        assert!(tree.iter().map(|(_, value)| **value).eq(expected));
    }

    #[test]
    fn tree_matches_btreemap_and_clones_are_immutable() {
        let mut random = 88_172_645_463_325_252_u64;
        let mut draw = |n: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % n
        };

        let mut tree = Tree::<Vec<u64>, u64>::default();
        let mut map = BTreeMap::new();
        let mut clones = Vec::new();

        for step in 0..60_000_u64 {
            let key = draw(3000);
            if draw(100) < if step / 15_000 % 2 == 0 { 70 } else { 30 } {
                assert_eq!(tree.insert(&key, step), map.insert(key, step));
            } else {
                assert_eq!(tree.remove(&key), map.remove(&key));
            }

            if step % 499 == 0 {
                let mut some: Vec<u64> = (0..draw(2000)).map(|_| draw(3000)).collect();
                some.sort_unstable();
                tree.update_ascending(some.iter().zip(step..), |slot, value| *slot = Some(value));
                map.extend(some.into_iter().zip(step..));
            }

            assert_eq!(tree.len, map.len());
            assert_eq!(tree.last_key(), map.keys().next_back());
            if step % 997 == 0 {
                let at = draw(3000);
                assert!(tree.range_from(&at).eq(map.range(at..)));
                let end = draw(3000);
                let expected = map.range(at..).take_while(|(key, _)| **key < end);
                assert!(tree.range_from(&at).before(&end).eq(expected));
                assert!(tree.only(&at).eq(map.range(at..=at)));
                assert_eq!(tree.floor(&at), map.range(..=at).next_back());
                let before = map.range(..at).map(|(_, v)| v.weight()).sum::<usize>();
                assert_eq!(tree.weight_before(&at), before);
                clones.push((tree.clone(), map.clone()));
            }

            if clones.len() > 8 {
                let (tree, map): (Tree<Vec<u64>, u64>, BTreeMap<u64, u64>) =
                    clones.remove(draw(8) as usize);
                assert!(tree.iter().eq(map.iter()));
            }
        }
    }

    /// A value whose live copies can be counted through an `Arc`'s reference count.
    #[derive(Clone, Debug, Default)]
    struct Counted(Option<Arc<()>>);

    impl Weighted for Counted {
        fn weight(&self) -> usize {
            usize::from(self.0.is_some())
        }
    }

    /// Builds a tree from `keys`. It holds a clone that is renewed every 100 inserts, as readers of
    /// the published state do, so that inserts must copy shared nodes.
    fn build_tree(keys: impl Iterator<Item = u64>, counter: &Arc<()>) -> Tree<Vec<u64>, Counted> {
        let mut tree = Tree::default();
        let mut published: Tree<Vec<u64>, Counted> = Tree::default();
        for (n, key) in keys.enumerate() {
            tree.insert(&key, Counted(Some(counter.clone())));
            if n % 100 == 0 {
                published = tree.clone();
            }
        }
        drop(published);
        tree
    }

    /// Permutes the numbers below 2^17, to turn a counter into distinct keys in scattered order.
    fn spread(n: u64) -> u64 {
        n * 40_503 % (1 << 17)
    }

    #[test]
    fn overwritten_values_are_freed_with_last_clone() {
        for count in [100, 300, 3000, 10_000, 100_000] {
            let counter = Arc::new(());
            let tree = build_tree((0..3 * count).map(|n| spread(n % count)), &counter);
            let values = Arc::strong_count(&counter) - 1;
            assert!(values as u64 <= count * 14 / 10, "{count} keys, {values} values");
            assert_eq!(tree.len as u64, count);
        }
    }

    #[test]
    fn leaf_fill_is_high_for_ascending_and_random_inserts() {
        fn leaves<K: Keys, V: Clone + Weighted + Default>(node: &Node<K, V>) -> usize {
            match node {
                Node::Leaf(_) => 1,
                Node::Inner(inner) => {
                    (0..inner.children.len()).map(|at| leaves(inner.children.get(at))).sum()
                }
            }
        }

        let fill = |keys: &mut dyn Iterator<Item = u64>| {
            100_000 / leaves(&build_tree(keys, &Arc::default()).root)
        };
        assert!(fill(&mut (0..100_000)) >= APPEND_SPLIT_AT - 1);
        let others = fill(&mut (0..100_000).map(spread));
        assert!(others >= NODE_ENTRIES_MAX * 5 / 8, "{others}");
    }
}
