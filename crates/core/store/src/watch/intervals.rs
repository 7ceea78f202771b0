//! An interval tree that maps key ranges to sets of members. It is an AVL tree ordered by start and
//! end, where each node stores the maximum end in its subtree.
//!
//! A lookup skips subtrees that end at or before the key, and intervals that start after it. A miss
//! costs O(log n). Each match adds at most one path, and adjacent matches share theirs.
//!
//! Invariants for every node: the left subtree has smaller intervals and the right one greater;
//! their heights differ by at most one; `max_end` is the greatest end in the subtree; `members` is
//! not empty.
//!
//! The `interavl` 0.6 crate is not used because its overlap query ignores a subtree's maximum end,
//! so a key after n intervals costs n visits.

use crate::index::End;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeSet;

#[derive(Debug)]
struct Node<T> {
    start: Bytes,
    end: End,
    members: BTreeSet<T>,
    max_end: End,
    height: u8,
    left: Link<T>,
    right: Link<T>,
}

type Link<T> = Option<Box<Node<T>>>;

/// An interval tree that stores a set of values (`members`) per key range. The watch index uses it
/// to find the range watchers of a key.
#[derive(Debug)]
pub(super) struct Intervals<T> {
    root: Link<T>,
}

impl<T> Default for Intervals<T> {
    fn default() -> Self {
        Intervals { root: None }
    }
}

impl<T: Ord> Intervals<T> {
    /// Adds the value `member`, such as a watcher ID, to the set stored for the key range
    /// `[start, end)`.
    pub fn insert(&mut self, start: Bytes, end: End, member: T) {
        self.root = Some(insert(self.root.take(), start, end, member));
    }

    /// Removes the value `member` from the set stored for the key range `[start, end)`, if present.
    pub fn remove(&mut self, start: &Bytes, end: &End, member: &T) {
        self.root = remove(self.root.take(), start, end, member);
    }

    /// Calls `hit` for each member of each interval that contains the key. Returns the number of
    /// nodes visited.
    pub fn find(&self, key: &[u8], hit: &mut impl FnMut(&T)) -> u64 {
        find(&self.root, key, hit)
    }
}

fn find<T>(link: &Link<T>, key: &[u8], hit: &mut impl FnMut(&T)) -> u64 {
    let Some(node) = link else { return 0 };
    if !node.max_end.is_after(key) {
        return 1;
    }

    let visits = 1 + find(&node.left, key, hit);
    if node.start.as_ref() > key {
        return visits;
    }

    if node.end.is_after(key) {
        for member in &node.members {
            hit(member);
        }
    }
    visits + find(&node.right, key, hit)
}

fn insert<T: Ord>(link: Link<T>, start: Bytes, end: End, member: T) -> Box<Node<T>> {
    let Some(mut node) = link else {
        let members = BTreeSet::from([member]);
        let max_end = end.clone();
        return Box::new(Node { start, end, members, max_end, height: 1, left: None, right: None });
    };

    match node.compare(&start, &end) {
        Ordering::Less => node.left = Some(insert(node.left.take(), start, end, member)),
        Ordering::Greater => node.right = Some(insert(node.right.take(), start, end, member)),
        Ordering::Equal => {
            node.members.insert(member);
            return node;
        }
    }
    balance(node)
}

fn remove<T: Ord>(link: Link<T>, start: &Bytes, end: &End, member: &T) -> Link<T> {
    let mut node = link?;
    match node.compare(start, end) {
        Ordering::Less => node.left = remove(node.left.take(), start, end, member),
        Ordering::Greater => node.right = remove(node.right.take(), start, end, member),
        Ordering::Equal => {
            node.members.remove(member);
            return if node.members.is_empty() { join(node.left, node.right) } else { Some(node) };
        }
    }
    Some(balance(node))
}

/// Joins the two subtrees of a removed node into one tree.
fn join<T>(left: Link<T>, right: Link<T>) -> Link<T> {
    let Some(right) = right else { return left };
    let (mut first, rest) = take_first(right);
    first.left = left;
    first.right = rest;
    Some(balance(first))
}

/// Removes the smallest node, and returns it with the remaining tree.
fn take_first<T>(mut node: Box<Node<T>>) -> (Box<Node<T>>, Link<T>) {
    let Some(left) = node.left.take() else {
        let rest = node.right.take();
        return (node, rest);
    };

    let (first, rest) = take_first(left);
    node.left = rest;
    (first, Some(balance(node)))
}

fn height<T>(link: &Link<T>) -> u8 {
    link.as_ref().map_or(0, |node| node.height)
}

/// Rebalances a node whose subtrees are balanced and differ in height by at most two.
fn balance<T>(mut node: Box<Node<T>>) -> Box<Node<T>> {
    let left_height = height(&node.left);
    let right_height = height(&node.right);
    assert!(left_height.abs_diff(right_height) <= 2, "one rotation cannot balance the node");

    // If the taller subtree leans inward, it is first rotated to lean outward.
    if left_height > right_height + 1 {
        node.left = node.left.map(|left| {
            if height(&left.left) < height(&left.right) { rotate_left(left) } else { left }
        });
        return rotate_right(node);
    }

    if right_height > left_height + 1 {
        node.right = node.right.map(|right| {
            if height(&right.right) < height(&right.left) { rotate_right(right) } else { right }
        });
        return rotate_left(node);
    }

    node.update();
    node
}

/// Rotates right, making the left child the root, and updates the moved nodes.
fn rotate_right<T>(mut node: Box<Node<T>>) -> Box<Node<T>> {
    if let Some(mut top) = node.left.take() {
        node.left = top.right.take();
        node.update();
        top.right = Some(node);
        node = top;
    }
    node.update();
    node
}

/// Rotates left, making the right child the root, and updates the moved nodes.
fn rotate_left<T>(mut node: Box<Node<T>>) -> Box<Node<T>> {
    if let Some(mut top) = node.right.take() {
        node.right = top.left.take();
        node.update();
        top.left = Some(node);
        node = top;
    }
    node.update();
    node
}

impl<T> Node<T> {
    fn compare(&self, start: &Bytes, end: &End) -> Ordering {
        start.cmp(&self.start).then_with(|| end.cmp(&self.end))
    }

    fn update(&mut self) {
        self.height = 1 + height(&self.left).max(height(&self.right));

        let below = [&self.left, &self.right].into_iter().flatten().map(|side| &side.max_end);
        let max_end = below.fold(&self.end, |max_end, end| max_end.max(end)).clone();
        self.max_end = max_end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// Asserts the invariants of every node and returns the number of intervals.
    fn check(link: &Link<u32>) -> usize {
        let Some(node) = link else { return 0 };
        let left = check(&node.left);
        let right = check(&node.right);

        let l = height(&node.left);
        let r = height(&node.right);
        assert!(l.abs_diff(r) <= 1 && node.height == 1 + l.max(r) && !node.members.is_empty());

        let sides = || [&node.left, &node.right].into_iter().flatten();
        assert_eq!(Some(&node.max_end), sides().map(|s| &s.max_end).chain([&node.end]).max());
        assert!(node.left.as_ref().is_none_or(|s| node.compare(&s.start, &s.end).is_lt()));
        assert!(node.right.as_ref().is_none_or(|s| node.compare(&s.start, &s.end).is_gt()));
        left + 1 + right
    }

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(0..4_u8, 0..4).prop_map(Bytes::from)
    }

    fn end() -> impl Strategy<Value = End> {
        prop_oneof![4 => key().prop_map(End::Before), 1 => Just(End::Unbounded)]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(300) })]

        #[test]
        fn find_matches_linear_scan(
            steps in prop::collection::vec((0..5_u8, key(), end(), 0..4_u32), 1..200),
            probes in prop::collection::vec(key(), 1..20),
        ) {
            let mut tree = Intervals::default();
            let mut model: BTreeMap<(Bytes, End), BTreeSet<u32>> = BTreeMap::new();

            for (step, start, end, member) in steps {
                if step < 3 {
                    tree.insert(start.clone(), end.clone(), member);
                    model.entry((start, end)).or_default().insert(member);
                } else {
                    // Half of the removals target an existing interval.
                    let existing = model.keys().nth(member as usize * 3);
                    let known = if step == 4 { existing.cloned() } else { None };
                    let (start, end) = known.unwrap_or((start, end));
                    tree.remove(&start, &end, &member);
                    if let Some(members) = model.get_mut(&(start.clone(), end.clone())) {
                        members.remove(&member);
                    }
                    model.retain(|_, members| !members.is_empty());
                }
                prop_assert_eq!(check(&tree.root), model.len());
            }

            for probe in probes {
                let holds = |(start, end): &(Bytes, End)| *start <= probe && end.is_after(&probe);
                let hits: Vec<_> = model.iter().filter(|(interval, _)| holds(interval)).collect();
                let expected: Vec<u32> = hits.iter().flat_map(|(_, members)| members.iter().copied()).collect();
                let mut found = Vec::new();
                let visits = tree.find(&probe, &mut |member| found.push(*member));
                prop_assert_eq!(found, expected, "results must be ordered by interval, then by member");
                let path = 2 * (1 + u64::from(height(&tree.root)));
                prop_assert!(visits <= path * (1 + hits.len() as u64), "{visits} visits for {} hits", hits.len());
            }
        }
    }

    #[test]
    fn sorted_inserts_keep_tree_balanced() {
        let name = |n: u32| Bytes::from(format!("{n:06}"));
        let mut tree = Intervals::default();
        for n in 0..5_000 {
            tree.insert(name(n), End::Before(name(n + 1)), n);
        }
        assert_eq!((check(&tree.root), height(&tree.root)), (5_000, 13));

        for n in 0..4_990 {
            tree.remove(&name(n), &End::Before(name(n + 1)), &n);
        }
        assert_eq!((check(&tree.root), height(&tree.root)), (10, 4));
    }
}
