//! An interval tree for the key ranges that a user may read or write. It ports the parts of Go
//! etcd's `pkg/adt` that permission checks need.
//!
//! ```text
//!            [d, h) max m            a red-black tree by begin, then end;
//!           /            \           max: the greatest end in the subtree
//!     [a, c) max e     [f, m) max m
//! ```
//!
//! An empty bound is greater than every key. A request can contain an inverted range (end before
//! begin), and the result then depends on the shape of the tree. All members must agree, including
//! Go etcd members, so insertion and search follow Go etcd's algorithm exactly.

use bytes::Bytes;
use std::cmp::Ordering;

/// Index of the red-black tree's sentinel node, which stands for a missing parent or child. It is
/// black and is its own child.
const NONE: usize = 0;

#[derive(Clone, Debug, Default)]
struct Node {
    begin: Bytes,
    end: Bytes,
    max: Bytes,
    parent: usize,
    /// Indexes of the left and right children.
    children: [usize; 2],
    red: bool,
}

/// A set of half-open intervals.
#[derive(Clone, Debug)]
pub struct Intervals {
    nodes: Vec<Node>,
    root: usize,
}

const LEFT: usize = 0;
const RIGHT: usize = 1;

/// Compares keys bytewise, except that the empty key sorts last.
pub fn compare(a: &[u8], b: &[u8]) -> Ordering {
    match (a.is_empty(), b.is_empty()) {
        (false, false) => a.cmp(b),
        (a, b) => a.cmp(&b),
    }
}

/// Returns `Less` if `[begin, end)` is before `other`, `Equal` if they overlap, and `Greater` if it
/// is after.
fn position(begin: &[u8], end: &[u8], other: (&[u8], &[u8])) -> Ordering {
    let (other_begin, other_end) = other;
    if compare(begin, other_begin).is_lt() && compare(end, other_begin).is_le() {
        return Ordering::Less;
    }
    match compare(begin, other_end).is_ge() {
        true => Ordering::Greater,
        false => Ordering::Equal,
    }
}

/// Returns the exclusive end of the interval that contains only `key`.
pub fn point_end(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Default for Intervals {
    fn default() -> Self {
        Intervals { nodes: vec![Node::default()], root: NONE }
    }
}

impl Intervals {
    /// Adds `[begin, end)`.
    pub fn insert(&mut self, begin: Bytes, end: Bytes) {
        let mut parent = NONE;
        let mut side = LEFT;
        let mut at = self.root;
        while at != NONE {
            parent = at;
            let node = &self.nodes[at];
            let order = compare(&begin, &node.begin).then_with(|| compare(&end, &node.end));
            side = if order.is_lt() { LEFT } else { RIGHT };
            at = node.children[side];
        }

        let new = self.nodes.len();
        self.nodes.push(Node {
            max: end.clone(),
            begin,
            end,
            parent,
            children: [NONE; 2],
            red: true,
        });
        match parent {
            NONE => self.root = new,
            _ => {
                self.nodes[parent].children[side] = new;
                self.update_max(parent);
            }
        }

        self.balance(new);
    }

    /// Returns whether the intervals cover all of `[begin, end)` without gaps.
    pub fn contains(&self, begin: &[u8], end: &[u8]) -> bool {
        let mut covered: Option<(&[u8], &[u8])> = None;
        let mut contiguous = true;
        self.visit(self.root, (begin, end), &mut |node| {
            covered = match covered {
                None => Some((&node.begin, &node.end)),
                Some((from, to)) if compare(to, &node.begin).is_lt() => {
                    contiguous = false;
                    Some((from, to))
                }
                Some((from, to)) if compare(&node.end, to).is_gt() => Some((from, &node.end)),
                unchanged => unchanged,
            };
            contiguous
        });

        let inside =
            |(from, to): (&[u8], &[u8])| compare(to, end).is_ge() && compare(from, begin).is_le();
        contiguous && covered.is_some_and(inside)
    }

    /// Returns whether any interval contains the key.
    pub fn contains_key(&self, key: &[u8]) -> bool {
        let end = point_end(key);
        let mut at = self.root;
        while at != NONE && position(key, &end, self.bounds(at)).is_ne() {
            let [left, right] = self.nodes[at].children;
            let go_left = left != NONE && compare(&self.nodes[left].max, key).is_gt();
            at = if go_left { left } else { right };
        }
        at != NONE
    }

    fn bounds(&self, at: usize) -> (&[u8], &[u8]) {
        (&self.nodes[at].begin, &self.nodes[at].end)
    }

    /// Calls `visitor` in order for each node that overlaps `query`, until it returns `false`.
    fn visit<'a>(
        &'a self,
        at: usize,
        query: (&[u8], &[u8]),
        visitor: &mut impl FnMut(&'a Node) -> bool,
    ) -> bool {
        if at == NONE {
            return true;
        }

        let node = &self.nodes[at];
        let [left, right] = node.children;
        let (begin, end) = query;
        match position(begin, end, self.bounds(at)) {
            // The query is before this node, and so also before its right subtree.
            Ordering::Less => self.visit(left, query, visitor),
            // The query is after this node, and no interval in its subtree reaches the query.
            Ordering::Greater if position(&node.begin, &node.max, query).is_ne() => true,
            Ordering::Greater => {
                self.visit(left, query, visitor) && self.visit(right, query, visitor)
            }
            Ordering::Equal => {
                self.visit(left, query, visitor)
                    && visitor(node)
                    && self.visit(right, query, visitor)
            }
        }
    }

    /// Recomputes `max` for a node and its ancestors.
    fn update_max(&mut self, mut at: usize) {
        while at != NONE {
            let node = &self.nodes[at];
            let mut max = &node.end;
            for child in node.children {
                if child != NONE && compare(&self.nodes[child].max, max).is_gt() {
                    max = &self.nodes[child].max;
                }
            }

            if *max == node.max {
                return;
            }

            let parent = node.parent;
            self.nodes[at].max = max.clone();
            at = parent;
        }
    }

    fn side_of(&self, at: usize) -> usize {
        let parent = self.nodes[at].parent;
        if self.nodes[parent].children[LEFT] == at { LEFT } else { RIGHT }
    }

    /// Restores the red-black invariant after an insertion (`RB-INSERT-FIXUP` in Cormen et al.).
    fn balance(&mut self, mut at: usize) {
        while self.nodes[self.nodes[at].parent].red {
            let mut parent = self.nodes[at].parent;
            let grandparent = self.nodes[parent].parent;
            let side = self.side_of(parent);
            let uncle = self.nodes[grandparent].children[1 - side];

            // With a red uncle, recoloring moves the violation up to the grandparent.
            if self.nodes[uncle].red {
                self.nodes[uncle].red = false;
                self.nodes[parent].red = false;
                self.nodes[grandparent].red = true;
                at = grandparent;
                continue;
            }

            // Otherwise rotations end it. An inner child is first rotated to the outside.
            if self.side_of(at) != side {
                at = parent;
                self.rotate(at, side);
                parent = self.nodes[at].parent;
            }

            let grandparent = self.nodes[parent].parent;
            self.nodes[parent].red = false;
            self.nodes[grandparent].red = true;
            self.rotate(grandparent, 1 - side);
        }

        self.nodes[self.root].red = false;
    }

    /// Rotates the node down toward `side`; its other child takes its position.
    fn rotate(&mut self, at: usize, side: usize) {
        let up = self.nodes[at].children[1 - side];
        if up == NONE {
            return;
        }

        // Move the subtree between the two nodes from `up` to `at`.
        let middle = self.nodes[up].children[side];
        self.nodes[at].children[1 - side] = middle;
        if middle != NONE {
            self.nodes[middle].parent = at;
        }
        self.update_max(at);

        // Put `up` in the position of `at`.
        let parent = self.nodes[at].parent;
        self.nodes[up].parent = parent;
        match parent {
            NONE => self.root = up,
            _ => {
                let side_of_at = self.side_of(at);
                self.nodes[parent].children[side_of_at] = up;
                self.update_max(parent);
            }
        }

        // Make `at` a child of `up`.
        self.nodes[at].parent = up;
        self.nodes[up].children[side] = at;
        self.update_max(up);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Results of Go etcd's interval tree for the random queries in `query_results`, one line per
    /// seed. Generated by `testdata/auth/golden.go`.
    const GOLDEN: &str = include_str!("../../testdata/auth/intervals.txt");

    struct Rng(u64);

    impl Rng {
        fn below(&mut self, n: u64) -> u64 {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) % n
        }

        fn key(&mut self) -> Vec<u8> {
            let length = self.below(3);
            (0..length).map(|_| b'a' + u8::try_from(self.below(6)).unwrap()).collect()
        }
    }

    fn query_results(seed: u64) -> String {
        let mut rng = Rng(seed);
        let mut intervals = Intervals::default();
        let mut line = format!("{seed} ");

        for _ in 0..1 + rng.below(40) {
            intervals.insert(rng.key().into(), rng.key().into());
        }

        for _ in 0..60 {
            let begin = rng.key();
            let end = rng.key();
            let contains = intervals.contains(&begin, &end);
            let holds = intervals.contains_key(&begin);
            line.push(char::from(b'0' + u8::from(contains) + 2 * u8::from(holds)));
        }
        line
    }

    #[test]
    fn queries_match_go_etcd_including_inverted_ranges() {
        let mut lines = 0;
        for line in GOLDEN.lines() {
            let seed = line.split_once(' ').unwrap().0.parse().unwrap();
            assert_eq!(query_results(seed), line);
            lines += 1;
        }
        assert_eq!(lines, 200);
    }

    #[test]
    fn adjacent_intervals_cover_a_range_but_gaps_do_not() {
        let mut intervals = Intervals::default();
        for (begin, end) in [("a", "c"), ("c", "e"), ("f", "")] {
            intervals.insert(begin.into(), end.into());
        }

        assert!(intervals.contains(b"a", b"e"));
        assert!(intervals.contains(b"x", b""));
        assert!(!intervals.contains(b"d", b"g"));
        assert!(!intervals.contains(b"a", b""));
        assert!(intervals.contains_key(b"d") && !intervals.contains_key(b"e"));
    }
}
