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
            let keys = self.keys.clone();
            self.keys.clear();
            let values = Vec::from_iter(self.values.drain(..));

            let leaf = Leaf { keys: keys.into(), values: values.into() };
            self.leaves.push(Branch::of(Node::Leaf(leaf)));
        }

        self.keys.insert(self.values.len(), key);
        self.values.push(value);
        self.len += 1;
    }

    pub fn finish(self) -> Tree<K, V> {
        let Builder { leaves: mut level, keys, values, len } = self;
        let last_leaf = Leaf { keys: keys.into(), values: values.into() };
        level.push(Branch::of(Node::Leaf(last_leaf)));

        // Group each level under new parents until only the root is left.
        while level.len() > 1 {
            let mut children = std::mem::take(&mut level).into_iter();
            while children.len() > 0 {
                let mut inner = Inner {
                    lows: Arc::default(),
                    summaries: Vec::new(),
                    children: Column::default(),
                };
                for (at, child) in children.by_ref().take(APPEND_SPLIT_AT).enumerate() {
                    inner.insert(at, child);
                }
                level.push(Branch::of(Node::Inner(inner)));
            }
        }

        let root = level.remove(0).node;
        Tree { root: Arc::new(root), len }
    }
}
