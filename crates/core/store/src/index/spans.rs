//! A set of disjoint key ranges, used to track the keys that a txn deletes.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The exclusive end of a key range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    /// Converts a request's `range_end`. An empty one selects only `key`, and a zero byte selects
    /// all keys from `key` onward.
    pub fn of(key: &Bytes, range_end: &Bytes) -> End {
        match range_end.as_ref() {
            [] => End::Before([key, &[0][..]].concat().into()),
            [0] => End::Unbounded,
            _ => End::Before(range_end.clone()),
        }
    }

    /// Returns whether `key` is before this end.
    pub fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < end.as_ref(),
            End::Unbounded => true,
        }
    }
}

/// Disjoint, non-adjacent key ranges, as a map from start to end.
#[derive(Debug, Default)]
pub struct Spans(BTreeMap<Bytes, End>);

impl Spans {
    /// Adds a range, merging it with overlapping or adjacent ones. Ignores an empty or inverted
    /// range.
    pub fn add(&mut self, mut begin: Bytes, mut end: End) {
        if !end.is_after(&begin) {
            return;
        }

        // Extend the range backward over a predecessor that reaches it.
        if let Some((prev_begin, prev_end)) = self.floor(&begin)
            && *prev_end >= End::Before(begin.clone())
        {
            begin = prev_begin.clone();
        }

        // Absorb every range that starts within it or at its end.
        while let Some((next, _)) =
            self.0.range::<[u8], _>((Bound::Included(begin.as_ref()), Bound::Unbounded)).next()
            && End::Before(next.clone()) <= end
        {
            let next = next.clone();
            let next_end = self.0.remove(&next).expect("the range was just found in the map");
            end = end.max(next_end);
        }

        self.0.insert(begin, end);
    }

    /// Adds all ranges of `others`, merging the smaller set into the larger.
    pub fn extend(&mut self, mut others: Spans) {
        if others.0.len() > self.0.len() {
            std::mem::swap(self, &mut others);
        }
        for (begin, end) in others.0 {
            self.add(begin, end);
        }
    }

    /// Returns whether any range contains one of `keys`. Iterates over the smaller of the two sets.
    pub fn contains_any(&self, keys: &BTreeSet<Bytes>) -> bool {
        if keys.len() < self.0.len() {
            return keys.iter().any(|key| self.contains(key));
        }

        self.0.iter().any(|(begin, end)| {
            let next =
                keys.range::<[u8], _>((Bound::Included(begin.as_ref()), Bound::Unbounded)).next();
            next.is_some_and(|key| end.is_after(key))
        })
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.floor(key).is_some_and(|(_, end)| end.is_after(key))
    }

    /// Returns the last range that starts at or before `key`.
    fn floor(&self, key: &[u8]) -> Option<(&Bytes, &End)> {
        self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the merged set with a linear scan for every combination of three ranges over a few
    /// keys.
    #[test]
    fn merged_spans_equal_union_of_inputs() {
        let keys: Vec<Bytes> = ["a", "a\0", "b", "c", "d"].map(Bytes::from).to_vec();
        let mut all = Vec::new();
        for key in &keys {
            let ends = keys.iter().cloned().chain([Bytes::new(), Bytes::from_static(&[0])]);
            all.extend(ends.map(|end| (key.clone(), End::of(key, &end))));
        }

        for a in &all {
            for b in &all {
                for c in &all {
                    let mut spans = Spans::default();
                    for (begin, end) in [a, b, c] {
                        spans.add(begin.clone(), end.clone());
                    }

                    for key in &keys {
                        let is_in = |(begin, end): &(Bytes, End)| key >= begin && end.is_after(key);
                        assert_eq!(
                            spans.contains(key),
                            [a, b, c].into_iter().any(is_in),
                            "{key:?} in {a:?} {b:?} {c:?}"
                        );
                    }

                    // Test `contains_any` with both large and single-key sets, because it iterates
                    // over either the keys or the ranges, whichever are fewer.
                    let outside: BTreeSet<Bytes> =
                        keys.iter().filter(|key| !spans.contains(key)).cloned().collect();
                    assert!(!spans.contains_any(&outside), "{outside:?} in {a:?} {b:?} {c:?}");
                    for key in keys.iter().filter(|key| spans.contains(key)) {
                        let with_one = outside.iter().chain([key]).cloned().collect();
                        assert!(
                            spans.contains_any(&with_one)
                                && spans.contains_any(&[key.clone()].into()),
                            "{key:?} in {a:?} {b:?} {c:?}"
                        );
                    }

                    let is_disjoint =
                        |pair: &[(&Bytes, &End)]| *pair[0].1 < End::Before(pair[1].0.clone());
                    assert!(
                        spans.0.iter().collect::<Vec<_>>().windows(2).all(is_disjoint),
                        "{spans:?}"
                    );
                }
            }
        }
    }
}
