//! Finds the watchers of a key. Single-key watchers are in an ordered map, and range watchers are
//! in an interval tree.
//!
//! Invariant: each watcher appears exactly once, under the key and range end that it was created
//! with. A hash map is avoided because clients choose the keys, and a deterministic hasher is open
//! to collision attacks.

use super::intervals::Intervals;
use super::stream::WatcherId;
use crate::index::End;
use bytes::Bytes;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// All watchers, indexed by key range. As in etcd's API, an empty `end` selects one key and `\0`
/// means unbounded.
#[derive(Debug, Default)]
pub(super) struct Index {
    points: BTreeMap<Bytes, BTreeSet<WatcherId>>,
    ranges: Intervals<WatcherId>,
}

impl Index {
    pub fn insert(&mut self, key: &Bytes, end: &Bytes, watcher: WatcherId) {
        if end.is_empty() {
            self.points.entry(key.clone()).or_default().insert(watcher);
        } else {
            self.ranges.insert(key.clone(), End::of(key, end), watcher);
        }
    }

    pub fn remove(&mut self, key: &Bytes, end: &Bytes, watcher: WatcherId) {
        if !end.is_empty() {
            return self.ranges.remove(key, &End::of(key, end), &watcher);
        }

        if let Entry::Occupied(mut point) = self.points.entry(key.clone()) {
            point.get_mut().remove(&watcher);
            if point.get().is_empty() {
                point.remove();
            }
        }
    }

    /// Calls `hit` once for each watcher of the key. Returns the number of index nodes visited.
    pub fn find(&self, key: &[u8], mut hit: impl FnMut(WatcherId)) -> u64 {
        if let Some(watchers) = self.points.get(key) {
            for watcher in watchers {
                hit(*watcher);
            }
        }

        1 + self.ranges.find(key, &mut |watcher| hit(*watcher))
    }
}

#[cfg(test)]
mod tests {
    use super::super::StreamId;
    use super::*;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(0..3_u8, 1..4).prop_map(Bytes::from)
    }

    fn range_contains(key: &Bytes, end: &Bytes, probe: &Bytes) -> bool {
        match end.as_ref() {
            [] => probe == key,
            [0] => probe >= key,
            _ => probe >= key && probe < end,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(200) })]

        #[test]
        fn every_watcher_of_a_key_is_found_once(
            steps in prop::collection::vec((key(), prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(&[0])), key()]), 1..80),
            gone in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
            probes in prop::collection::vec(key(), 1..20),
        ) {
            let id = |n: usize| (StreamId(n as u64 % 3), n as i64);
            let mut index = Index::default();
            let mut model: Vec<_> = steps.into_iter().enumerate().map(|(n, (key, end))| (id(n), key, end)).collect();
            for (watcher, key, end) in &model {
                index.insert(key, end, *watcher);
            }

            for n in gone {
                if !model.is_empty() {
                    let (watcher, key, end) = model.swap_remove(n.index(model.len()));
                    index.remove(&key, &end, watcher);
                    index.remove(&key, &end, watcher);
                }
            }

            for probe in probes {
                let hits = model.iter().filter(|(_, key, end)| range_contains(key, end, &probe));
                let mut expected: Vec<WatcherId> = hits.map(|(watcher, ..)| *watcher).collect();
                let mut found = Vec::new();
                index.find(&probe, |watcher| found.push(watcher));
                expected.sort_unstable();
                found.sort_unstable();
                prop_assert_eq!(found, expected);
            }
        }
    }
}
