//! A copy-on-write array for a node's values or children. A clone shares all elements except those
//! that it changes.
//!
//! Cloning 48 reference-counted elements touches 48 scattered cache lines. Cloning a column touches
//! one, and a write clones only the changed element. Once too many have changed, the column makes
//! one full copy, amortized over those writes.
//!
//! A replaced element, and for a child its whole subtree, stays alive in the shared array. Only a
//! few elements may therefore be overridden, and none in a short column. Otherwise a root with two
//! children could retain an entire old tree.

use super::{copy_with_space, reserve_in_steps};
use std::sync::Arc;

/// Number of elements by which the array of a tree node's values or children grows when it is full.
const GROWTH_STEP: usize = 8;
/// A `Column` keeps private copies of at most one in this many of its elements. A further write
/// copies the whole array that it shares with its clones.
const CHANGED_SHARE: usize = 8;

/// An array that is cheap to clone.
#[derive(Debug)]
pub struct Column<T> {
    base: Arc<Vec<T>>,
    /// Elements that were modified while `base` was shared with a clone, as unordered
    /// `(index, value)` pairs with unique indexes. They take precedence over `base`.
    changed: Vec<(u8, T)>,
}

impl<T: Clone> Clone for Column<T> {
    fn clone(&self) -> Self {
        // A node is cloned in order to be changed, so leave space for that change.
        let mut changed = Vec::new();
        if !self.changed.is_empty() {
            changed.reserve_exact(self.changed.len() + 1);
            changed.extend_from_slice(&self.changed);
        }

        Column { base: self.base.clone(), changed }
    }
}

impl<T> Default for Column<T> {
    fn default() -> Self {
        Column::from(Vec::new())
    }
}

impl<T> From<Vec<T>> for Column<T> {
    fn from(elements: Vec<T>) -> Self {
        Column { base: Arc::new(elements), changed: Vec::new() }
    }
}

impl<T> Column<T> {
    /// Consumes the array and returns the elements that no clone shares, in no particular order.
    /// They include elements of `base` that have since been replaced.
    pub fn into_unshared(self) -> impl Iterator<Item = T> {
        Arc::into_inner(self.base)
            .into_iter()
            .flatten()
            .chain(self.changed.into_iter().map(|(_, element)| element))
    }
}

impl<T: Clone> Column<T> {
    pub fn len(&self) -> usize {
        self.base.len()
    }

    /// Returns the element at index `at`.
    ///
    /// # Panics
    /// Panics if `at` is out of bounds.
    pub fn get(&self, at: usize) -> &T {
        match self.changed.iter().find(|(i, _)| usize::from(*i) == at) {
            Some((_, element)) => element,
            None => &self.base[at],
        }
    }

    /// Returns a mutable reference to the element at index `at`, cloning it if it is shared.
    ///
    /// # Panics
    /// Panics if `at` is out of bounds.
    pub fn get_mut(&mut self, at: usize) -> &mut T {
        let known = self.changed.iter().position(|(i, _)| usize::from(*i) == at);
        if let Some(known) = known {
            return &mut self.changed[known].1;
        }

        let has_many_changes = self.changed.len() >= self.base.len() / CHANGED_SHARE;
        if has_many_changes || Arc::get_mut(&mut self.base).is_some() {
            return &mut self.make_mut()[at];
        }

        // The index fits in `u8`, because a node has at most 66 elements.
        assert!(u8::try_from(at).is_ok(), "index {at} is too large for a column");
        self.changed.push((at as u8, self.base[at].clone()));
        let last = self.changed.len() - 1;
        &mut self.changed[last].1
    }

    /// Returns all elements as an exclusively owned vector, copying the base if it is shared.
    pub fn make_mut(&mut self) -> &mut Vec<T> {
        let base = Arc::make_mut(&mut self.base);
        for (at, element) in std::mem::take(&mut self.changed) {
            base[usize::from(at)] = element;
        }
        base
    }

    pub fn insert(&mut self, at: usize, element: T) {
        if Arc::get_mut(&mut self.base).is_none() {
            self.base = Arc::new(copy_with_space(&self.base, 1));
        }

        let all = self.make_mut();
        reserve_in_steps(all, 1, GROWTH_STEP);
        all.insert(at, element);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_are_immutable_and_share_unchanged_elements() {
        let element = Arc::new(0);
        let mut column = Column::from(vec![element.clone(); 60]);
        let before = column.clone();
        assert_eq!(Arc::strong_count(&element), 61, "cloning a column must not clone its elements");

        let few = 60 / CHANGED_SHARE;
        for at in 0..few {
            *column.get_mut(at) = Arc::new(at);
            *column.get_mut(at) = Arc::new(at + 100);
        }
        assert_eq!(Arc::strong_count(&element), 61);

        let middle = column.clone();
        *column.get_mut(50) = Arc::new(7);
        assert_eq!(
            Arc::strong_count(&element),
            61 + 60 - few - 1,
            "exceeding the override limit must make one full copy"
        );

        *column.get_mut(51) = Arc::new(8);
        let all = |column: &Column<Arc<usize>>| {
            (0..column.len()).map(|at| **column.get(at)).collect::<Vec<_>>()
        };
        assert!(all(&before).iter().all(|n| *n == 0));
        assert_eq!(all(&middle)[..9], [100, 101, 102, 103, 104, 105, 106, 0, 0]);
        assert_eq!((all(&column)[7], all(&column)[50], all(&column)[51]), (0, 7, 8));
    }
}
