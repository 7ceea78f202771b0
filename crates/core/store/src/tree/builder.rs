//! Builds a tree from sorted entries, without searching it for each.

use super::{APPEND_SPLIT_AT, Branch, Column, Inner, Keys, Leaf, Node, Tree, Weighted};
use std::sync::Arc;

/// Collects entries in ascending key order.
#[derive(Default)]
pub struct Builder<K, V> {
    leaves: Vec<Branch<K, V>>,
    /// The entries of the next leaf.
    keys: K,
    values: Vec<V>,
    len: usize,
}

impl<K: Keys, V: Clone + Weighted + Default> Builder<K, V> {
    /// Adds an entry, whose key must be greater than all earlier ones.
    pub fn push(&mut self, key: &K::Key, value: V) {
        if self.values.len() == APPEND_SPLIT_AT {
            let (keys, values) = (self.keys.clone(), Vec::from_iter(self.values.drain(..)));
            self.keys.clear();
            self.leaves
                .push(Branch::of(Node::Leaf(Leaf { keys: keys.into(), values: values.into() })));
        }
        self.keys.insert(self.values.len(), key);
        self.values.push(value);
        self.len += 1;
    }

    pub fn finish(self) -> Tree<K, V> {
        let Builder { leaves: mut level, keys, values, len } = self;
        level.push(Branch::of(Node::Leaf(Leaf { keys: keys.into(), values: values.into() })));
        while level.len() > 1 {
            let mut children = std::mem::take(&mut level).into_iter();
            while children.len() > 0 {
                let mut inner = Inner {
                    lows: Arc::default(),
                    summaries: Vec::new(),
                    children: Column::default(),
                };
                (0..APPEND_SPLIT_AT)
                    .zip(&mut children)
                    .for_each(|(at, child)| inner.insert(at, child));
                level.push(Branch::of(Node::Inner(inner)));
            }
        }
        Tree { root: Arc::new(level.remove(0).node), len }
    }
}
