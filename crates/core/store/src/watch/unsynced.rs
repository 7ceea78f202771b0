//! Tracks unsynced watchers and selects those that the next history read serves.
//!
//! Two policies alternate, so that neither a long backlog nor a large number of watchers starves
//! anyone:
//! * By age: serve the watcher that has waited longest, plus those at slightly higher revisions
//!   that can share its read. A watcher that is still unsynced afterward goes to the back of the
//!   queue.
//! * Near: serve the watchers within one read of the current revision, which usually need only that
//!   read.
//!
//! Invariants: a stream is *ready*, and in both indexes, if and only if it has unsynced watchers
//! and is not in `full`. A stream's `by_age` and `by_next` contain the same watchers and are never
//! empty. A selection visits at most as many streams as one read serves watchers.

use super::stream::WatcherId;
use super::{REVISIONS_PER_READ, StreamId, WATCHERS_PER_READ};
use api::Revision;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

/// An unsynced watcher: the first revision that it has not received, and its ID.
pub(super) type UnsyncedWatcher = (Revision, WatcherId);

/// The unsynced watchers of one stream, each as `(next revision, watch ID)`.
#[derive(Debug, Default)]
struct StreamQueue {
    by_next: BTreeMap<(Revision, i64), u64>,
    by_age: BTreeMap<u64, (Revision, i64)>,
    /// The stream's keys in `ready_by_age` and `ready_by_last`, if it is ready.
    index_keys: Option<(u64, Revision)>,
}

impl StreamQueue {
    /// Returns the age of the watcher that has waited longest, and the highest next revision.
    fn oldest_and_last(&self) -> Option<(u64, Revision)> {
        let (age, _) = self.by_age.first_key_value()?;
        let ((last, _), _) = self.by_next.last_key_value()?;
        Some((*age, *last))
    }
}

/// The set of all unsynced watchers.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    queues: BTreeMap<StreamId, StreamQueue>,
    /// Streams whose outbox is full.
    full: BTreeSet<StreamId>,
    /// The ready streams by the age of the watcher that has waited longest.
    ready_by_age: BTreeSet<(u64, StreamId)>,
    /// The ready streams by the highest next revision of their watchers.
    ready_by_last: BTreeSet<(Revision, StreamId)>,
    len: usize,
    /// Sequence counter that orders watchers by when they started waiting.
    age: u64,
    /// Whether the next history read serves the watchers close to the current revision, instead of
    /// the longest-waiting one. `choose` alternates between the two.
    serves_recent_next: bool,
}

impl Unsynced {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the slowest watcher of each stream, the number of unsynced watchers on that stream,
    /// and whether its outbox is full.
    pub fn slowest(&self) -> impl Iterator<Item = (UnsyncedWatcher, usize, bool)> {
        self.queues.iter().filter_map(|(stream, queue)| {
            let (next, id) = *queue.by_next.keys().next()?;
            Some(((next, (*stream, id)), queue.by_next.len(), self.full.contains(stream)))
        })
    }

    /// Adds a watcher to the back of the queue, when it becomes unsynced or is still unsynced after
    /// a read.
    pub fn insert(&mut self, (next, (stream, id)): UnsyncedWatcher) {
        self.age += 1;
        let queue = self.queues.entry(stream).or_default();
        let previous_age = queue.by_next.insert((next, id), self.age);
        if let Some(age) = previous_age {
            queue.by_age.remove(&age);
        } else {
            self.len += 1;
        }
        queue.by_age.insert(self.age, (next, id));
        assert_eq!(queue.by_age.len(), queue.by_next.len(), "both orders hold the same watchers");

        self.update_ready(stream);
    }

    pub fn remove(&mut self, (next, (stream, id)): UnsyncedWatcher) {
        let Some(queue) = self.queues.get_mut(&stream) else { return };
        if let Some(age) = queue.by_next.remove(&(next, id)) {
            queue.by_age.remove(&age);
            self.len -= 1;
        }

        assert_eq!(queue.by_age.len(), queue.by_next.len(), "both orders hold the same watchers");

        let is_empty = queue.by_next.is_empty();
        self.update_ready(stream);
        if is_empty {
            self.queues.remove(&stream);
        }
    }

    /// Records whether the stream's outbox has free capacity.
    pub fn set_has_capacity(&mut self, stream: StreamId, has_capacity: bool) {
        let changed =
            if has_capacity { self.full.remove(&stream) } else { self.full.insert(stream) };
        if changed {
            self.update_ready(stream);
        }
    }

    fn update_ready(&mut self, stream: StreamId) {
        let Some(queue) = self.queues.get_mut(&stream) else { return };
        let keys = if self.full.contains(&stream) { None } else { queue.oldest_and_last() };
        if keys == queue.index_keys {
            return;
        }

        if let Some((age, last)) = std::mem::replace(&mut queue.index_keys, keys) {
            self.ready_by_age.remove(&(age, stream));
            self.ready_by_last.remove(&(last, stream));
        }
        if let Some((age, last)) = keys {
            self.ready_by_age.insert((age, stream));
            self.ready_by_last.insert((last, stream));
        }
    }

    /// Selects the watchers for the next history read, ordered by next revision. `revision` is the
    /// current revision.
    pub fn choose(&mut self, revision: Revision) -> Vec<UnsyncedWatcher> {
        if self.serves_recent_next {
            self.serves_recent_next = false;
            let from = revision.saturating_sub(REVISIONS_PER_READ as i64);
            let chosen = self.above(from, WATCHERS_PER_READ);
            if !chosen.is_empty() {
                return chosen;
            }
        }

        self.serves_recent_next = true;
        let Some(oldest) = self.oldest() else { return Vec::new() };
        let (oldest_next, _) = oldest;
        let mut chosen = self.above(oldest_next, WATCHERS_PER_READ);
        if !chosen.contains(&oldest) {
            // More watchers wait from the longest-waiting watcher's revision on than fit in one
            // history read, and it was left out. Put it in place of the last one chosen.
            chosen.pop();
            chosen.insert(0, oldest);
        }

        chosen
    }

    /// Returns the longest-waiting unsynced watcher among the streams whose outbox is not full.
    fn oldest(&self) -> Option<UnsyncedWatcher> {
        let (age, stream) = self.ready_by_age.first()?;
        let (next, id) = self.queues[stream].by_age[age];
        Some((next, (*stream, id)))
    }

    /// Returns up to `limit` unsynced watchers whose next revision is at least `from`, lowest
    /// revision first. Skips streams whose outbox is full, and the most advanced ones if there are
    /// more than a read can serve.
    fn above(&self, from: Revision, limit: usize) -> Vec<UnsyncedWatcher> {
        let streams = self.ready_by_last.range((from, StreamId(0))..).take(WATCHERS_PER_READ);
        let mut queues: Vec<_> = streams
            .map(|(_, stream)| (*stream, self.queues[stream].by_next.range((from, i64::MIN)..)))
            .collect();

        // Merge the streams' sorted queues, with a heap that holds the head of each.
        let mut heads = BinaryHeap::new();
        for (n, (stream, queue)) in queues.iter_mut().enumerate() {
            if let Some((&(next, id), _)) = queue.next() {
                heads.push(Reverse((next, (*stream, id), n)));
            }
        }

        let mut chosen = Vec::new();
        while chosen.len() < limit
            && let Some(Reverse((next, watcher, n))) = heads.pop()
        {
            chosen.push((next, watcher));

            let (stream, queue) = &mut queues[n];
            if let Some((&(next, id), _)) = queue.next() {
                heads.push(Reverse((next, (*stream, id), n)));
            }
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn at(next: i64, stream: u64, id: i64) -> UnsyncedWatcher {
        (Revision(next), (StreamId(stream), id))
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(300) })]

        #[test]
        fn choose_starts_at_oldest_watcher_with_outbox_capacity(
            steps in prop::collection::vec((0..6_u8, 0..40_i64, 0..4_u64, 0..6_i64), 1..100),
        ) {
            let mut unsynced = Unsynced::default();
            // The model lists the watchers in the order in which they started waiting.
            let mut model = Vec::new();
            let mut full = BTreeSet::new();

            for (step, next, stream, id) in steps {
                let one = at(next, stream, id);
                match step {
                    0..=2 => {
                        unsynced.insert(one);
                        model.retain(|l| *l != one);
                        model.push(one);
                    }
                    3 => {
                        unsynced.remove(one);
                        model.retain(|l| *l != one);
                    }
                    4 => {
                        unsynced.set_has_capacity(StreamId(stream), id > 2);
                        if id > 2 { full.remove(&stream) } else { full.insert(stream) };
                    }
                    _ => {
                        let mut open: Vec<_> = model.iter().filter(|l: &&UnsyncedWatcher| !full.contains(&l.1.0.0)).copied().collect();
                        let from = open.first().map_or(Revision(0), |l| l.0);
                        open.retain(|l| l.0 >= from);
                        open.sort_unstable();
                        prop_assert_eq!(unsynced.above(from, 3), &open[..open.len().min(3)]);
                        unsynced.serves_recent_next = false;
                        prop_assert_eq!(unsynced.choose(Revision(1_000_000)), open);
                    }
                }
                prop_assert_eq!(unsynced.len(), model.len());
            }
        }
    }

    #[test]
    fn oldest_watcher_is_served_among_more_streams_than_fit_in_a_read() {
        let mut unsynced = Unsynced::default();
        let oldest = at(10, 0, 1);
        unsynced.insert(oldest);
        unsynced.insert(at(9_000, 0, 2));
        for stream in 1..2_000 {
            unsynced.insert(at(3_000 - stream as i64, stream, 1));
        }

        let chosen = unsynced.choose(Revision(100_000));
        assert_eq!((chosen.len(), chosen[0]), (WATCHERS_PER_READ, oldest));
        assert_eq!(chosen[1], at(1_001, 1_999, 1));
        assert!(chosen.is_sorted());

        while unsynced.len() > 0 {
            let chosen = unsynced.choose(Revision(100_000));
            assert!(!chosen.is_empty());
            chosen.into_iter().for_each(|watcher| unsynced.remove(watcher));
        }
        assert!(unsynced.ready_by_age.is_empty() && unsynced.ready_by_last.is_empty());
    }

    /// Despite a constant influx of watchers at old revisions, a watcher in the middle of the
    /// history and one near the current revision are both served.
    #[test]
    fn no_watcher_starves() {
        let mut unsynced = Unsynced::default();
        let middle = at(5_000, 1, 1);
        let near = at(99_500, 1, 2);
        let mut served = [0, 0];

        for round in 0..100 {
            for n in 0..2_000 {
                unsynced.insert(at(1, 2, round * 2_000 + n));
            }
            if round == 0 {
                unsynced.insert(middle);
                unsynced.insert(near);
            }

            let chosen = unsynced.choose(Revision(100_000));
            let covered = chosen[0].0 + 1_000;
            for entry in chosen.into_iter().filter(|(next, _)| *next <= covered) {
                unsynced.remove(entry);
                match entry {
                    l if l == middle => served[0] = round,
                    l if l == near => served[1] = round,
                    (_, watcher) => unsynced.insert((covered + 1, watcher)),
                }
            }
        }

        assert!(served[1] == 1 && (1..20).contains(&served[0]), "{served:?}");
    }
}
