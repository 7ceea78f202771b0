//! Iterates over a tree's entries in ascending key order.

use super::{Inner, Keys, Leaf, Node, Summary, Tree, Weighted};
use std::ops::Range;

/// An iterator over a tree's entries in ascending key order.
pub struct Iter<'a, K: Keys, V> {
    /// The ancestors of `leaf`, each with its next child.
    stack: Vec<(&'a Inner<K, V>, usize)>,
    leaf: &'a Leaf<K, V>,
    /// The positions in `leaf` that remain.
    positions: Range<usize>,
    /// The key before which the iteration ends. It is compared once for each leaf.
    end: Option<&'a K::Key>,
}

impl<K: Keys, V: Clone + Weighted + Default> Tree<K, V> {
    /// Iterates over all entries.
    pub fn iter(&self) -> Iter<'_, K, V> {
        self.descend(|_| 0, |_| 0)
    }

    /// Iterates over the entries from `key` onward.
    pub fn range_from(&self, key: &K::Key) -> Iter<'_, K, V> {
        self.descend(|inner| inner.find(key), |leaf| leaf.keys.lower_bound(key))
    }

    /// Iterates over the entry of `key`, if there is one. This allocates nothing.
    pub fn only(&self, key: &K::Key) -> Iter<'_, K, V> {
        let leaf = self.leaf_of(key);
        let positions = leaf.search(key).map_or(0..0, |at| at..at + 1);
        Iter { stack: Vec::new(), leaf, positions, end: None }
    }

    fn descend(
        &self,
        first_child: impl Fn(&Inner<K, V>) -> usize,
        first_entry: impl Fn(&Leaf<K, V>) -> usize,
    ) -> Iter<'_, K, V> {
        let mut stack = Vec::new();
        let mut node = &*self.root;

        loop {
            match node {
                Node::Leaf(leaf) => {
                    let positions = first_entry(leaf)..leaf.values.len();
                    return Iter { stack, leaf, positions, end: None };
                }
                Node::Inner(inner) => {
                    let at = first_child(inner);
                    stack.push((inner, at + 1));
                    node = inner.children.get(at);
                }
            }
        }
    }
}

impl<'a, K: Keys, V: Clone + Weighted> Iterator for Iter<'a, K, V> {
    type Item = (&'a K::Key, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.next_where(|_| true)
    }
}

impl<'a, K: Keys, V: Clone + Weighted> Iter<'a, K, V> {
    /// Ends the iteration before the key `end`.
    pub fn before(mut self, end: &'a K::Key) -> Self {
        self.end = Some(end);
        self.stop_at_end();
        self
    }

    /// Skips the subtrees whose summary `wanted` rejects. Single entries are not filtered.
    pub fn pruned(
        mut self,
        wanted: impl Fn(&Summary) -> bool,
    ) -> impl Iterator<Item = (&'a K::Key, &'a V)> {
        std::iter::from_fn(move || self.next_where(&wanted))
    }

    #[inline]
    fn next_where(&mut self, wanted: impl Fn(&Summary) -> bool) -> Option<(&'a K::Key, &'a V)> {
        #[cfg(test)]
        super::ITER_STEPS.set(super::ITER_STEPS.get() + 1);

        loop {
            if let Some(at) = self.positions.next() {
                return Some((self.leaf.keys.get(at), self.leaf.values.get(at)));
            }

            self.leaf = self.next_leaf(&wanted)?;
            self.positions = 0..self.leaf.values.len();
            self.stop_at_end();
        }
    }

    fn next_leaf(&mut self, wanted: impl Fn(&Summary) -> bool) -> Option<&'a Leaf<K, V>> {
        loop {
            let (inner, at) = self.stack.pop()?;
            if at == inner.children.len() {
                continue;
            }

            self.stack.push((inner, at + 1));
            if !wanted(&inner.summaries[at]) {
                continue;
            }

            match &**inner.children.get(at) {
                Node::Leaf(leaf) => return Some(leaf),
                Node::Inner(child) => self.stack.push((child, 0)),
            }
        }
    }

    /// Makes the current leaf the last one if it reaches `end`.
    fn stop_at_end(&mut self) {
        let keys = &self.leaf.keys;
        if let Some(end) = self.end
            && let Some(last) = keys.len().checked_sub(1)
            && keys.get(last) >= end
        {
            self.positions.end = self.positions.end.min(keys.lower_bound(end));
            self.stack.clear();
        }
    }
}
