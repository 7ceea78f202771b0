//! An in-memory copy of the durable part of the raft log.

use api::raft::{ConfState, Entry, HardState, Snapshot};
use api::{LogIndex, LogPosition, Term};
use std::collections::VecDeque;

/// Size at which a run of evicted entries ends, in bytes. It is the precision of their sizes.
const RUN_BYTES: u64 = 1 << 20;

/// Holds the durable log entries, the latest raft snapshot, and the hard state loaded at startup.
///
/// Entries are contiguous and start right after `base`, which is the last compacted entry or the
/// snapshot from which the log starts. The oldest ones may be [evicted](MemoryStorage::evict).
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage {
    hard_state: HardState,
    snapshot: Snapshot,
    /// Term and index of the entry that precedes the first stored entry.
    base: (Term, LogIndex),
    /// The evicted entries, oldest first.
    evicted: VecDeque<EvictedRun>,
    /// The entries that follow the evicted ones.
    entries: VecDeque<Entry>,
    /// Memory used by the entries, in bytes.
    bytes: usize,
}

/// Consecutive evicted entries of one term. The sizes of single entries are not kept.
#[derive(Clone, Copy, Debug)]
struct EvictedRun {
    first_index: LogIndex,
    last: LogPosition,
    /// Encoded size of all entries that were evicted before this run, in bytes.
    start_bytes: u64,
    /// Encoded size of this run and all earlier ones, in bytes.
    end_bytes: u64,
}

fn memory_size(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.data.len()
}

impl MemoryStorage {
    /// Creates empty storage, as used by a node that has yet to join a cluster.
    pub fn new() -> MemoryStorage {
        MemoryStorage::default()
    }

    /// Initializes the storage from a raft snapshot and the persisted hard state.
    pub fn restore(&mut self, snapshot: Snapshot, hard_state: HardState) {
        self.hard_state = hard_state;
        self.apply_snapshot(snapshot);
    }

    /// Discards all entries and restarts the log after `snapshot`.
    pub fn apply_snapshot(&mut self, snapshot: Snapshot) {
        self.base = (snapshot.metadata.term, snapshot.metadata.index);
        self.snapshot = snapshot;
        self.evicted.clear();
        self.entries.clear();
        self.bytes = 0;
    }

    /// Sets the raft snapshot to send to followers that need compacted entries. Entries are kept,
    /// and a snapshot older than the current one is ignored.
    ///
    /// The snapshot is sent only if it covers everything removed by [`MemoryStorage::compact`],
    /// because replication could not resume after it otherwise.
    pub fn set_snapshot(&mut self, snapshot: Snapshot) {
        if snapshot.metadata.index >= self.snapshot.metadata.index {
            self.snapshot = snapshot;
        }
    }

    /// Returns the latest raft snapshot.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the latest raft snapshot if it is not empty and covers all compacted entries.
    pub(crate) fn snapshot_to_send(&self) -> Option<&Snapshot> {
        let (_, base_index) = self.base;
        let can_send = !self.snapshot.is_empty() && self.snapshot.metadata.index >= base_index;
        can_send.then_some(&self.snapshot)
    }

    /// Returns the hard state that was loaded at startup.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns the configuration in the latest raft snapshot.
    pub fn conf_state(&self) -> &ConfState {
        &self.snapshot.metadata.conf_state
    }

    /// Returns the index of the first entry, or of the next entry if the log is empty.
    pub fn first_index(&self) -> LogIndex {
        let (_, base_index) = self.base;
        base_index + 1
    }

    /// Returns the index of the first entry that is neither compacted nor evicted.
    pub fn first_resident_index(&self) -> LogIndex {
        self.evicted.back().map_or(self.first_index(), |run| run.last.index + 1)
    }

    fn evicted_run(&self, index: LogIndex) -> Option<&EvictedRun> {
        let position = self.evicted.partition_point(|run| run.last.index < index);
        if index < self.first_index() { None } else { self.evicted.get(position) }
    }

    /// If the entry at `index` is evicted, returns an evicted one of its term that is not before
    /// it.
    pub fn end_of_evicted_run(&self, index: LogIndex) -> Option<LogPosition> {
        self.evicted_run(index).map(|run| run.last)
    }

    /// Returns the approximate size of the evicted entries after `index` in bytes, if each takes
    /// `overhead` bytes more than its encoding.
    pub fn evicted_bytes_after(&self, index: LogIndex, overhead: u64) -> u64 {
        let first = self.first_index().max(index.saturating_add(1));
        let (Some(run), Some(newest)) = (self.evicted_run(first), self.evicted.back()) else {
            return 0;
        };

        let entry_bytes =
            (run.end_bytes - run.start_bytes) / (run.last.index + 1 - run.first_index);
        let in_run = entry_bytes * (run.last.index + 1 - first);
        in_run + newest.end_bytes - run.end_bytes + overhead * (newest.last.index + 1 - first)
    }

    /// Returns the index of the last entry, or `first_index() - 1` if the log is empty.
    pub fn last_index(&self) -> LogIndex {
        self.first_resident_index() - 1 + self.entries.len() as u64
    }

    /// Returns the term at `index`, or `None` if it is outside the log.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        let (base_term, base_index) = self.base;
        if index == base_index {
            return Some(base_term);
        }

        if let Some(last) = self.end_of_evicted_run(index) {
            return Some(last.term);
        }

        let offset = index.offset_from(self.first_resident_index())?;
        self.entries.get(offset as usize).map(|e| e.term)
    }

    /// Appends entries, first truncating the log at the index of the first one.
    ///
    /// # Panics
    /// Panics if this would leave a gap, which entries from `RawNode` never do.
    pub fn append(&mut self, entries: &[Entry]) {
        self.extend(entries.iter().cloned());
    }

    pub(crate) fn extend(&mut self, entries: impl Iterator<Item = Entry>) {
        let first_index = self.first_resident_index();
        let mut entries = entries.skip_while(|e| e.index < first_index).peekable();
        let Some(first) = entries.peek().map(|e| e.index) else { return };
        assert!(first <= self.last_index() + 1, "entries before {first} are missing");

        let kept = (first - first_index) as usize;
        for replaced in self.entries.drain(kept..) {
            self.bytes -= memory_size(&replaced);
        }

        self.entries.extend(entries.inspect(|entry| self.bytes += memory_size(entry)));
    }

    /// Returns the memory used by the entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Iterates over the resident entries within `[low, high)`.
    pub(crate) fn range(&self, low: LogIndex, high: LogIndex) -> impl Iterator<Item = &Entry> {
        let offset_of = |index: LogIndex| {
            (index.ahead_of(self.first_resident_index()) as usize).min(self.entries.len())
        };

        let start = offset_of(low);
        let end = offset_of(high).max(start);
        self.entries.range(start..end)
    }

    /// Returns the resident entries in `[low, high)` that fit in `max_bytes`, always including the
    /// first one.
    pub fn entries(&self, low: LogIndex, high: LogIndex, max_bytes: u64) -> Vec<Entry> {
        let mut bytes = 0;
        let mut found = Vec::new();
        for entry in self.range(low, high) {
            bytes += entry.encoded_len() as u64;
            if !found.is_empty() && bytes > max_bytes {
                break;
            }
            found.push(entry.clone());
        }

        found
    }

    /// Discards the entries up to `index`, which must have been applied.
    pub fn compact(&mut self, index: LogIndex) {
        self.discard_evicted(index);

        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.bytes -= memory_size(&entry);
            self.base = (entry.term, entry.index);
        }
    }

    /// Drops entries from memory: those up to `index - keep`, and then further ones up to `index`
    /// while the log uses more than `keep_bytes`. `index` must have been applied.
    ///
    /// They remain part of the log, and the application must read them from its own storage when a
    /// follower [awaits them](crate::RawNode::followers_awaiting_evicted).
    pub fn evict(&mut self, index: LogIndex, keep: u64, keep_bytes: usize) {
        loop {
            let last = if self.bytes > keep_bytes { index } else { index.saturating_sub(keep) };
            let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= last) else { break };
            self.bytes -= memory_size(&entry);

            self.add_evicted(&entry);
        }
    }

    fn add_evicted(&mut self, entry: &Entry) {
        let last = entry.position();
        let start_bytes = self.evicted.back().map_or(0, |run| run.end_bytes);
        let end_bytes = start_bytes + entry.encoded_len() as u64;

        match self.evicted.back_mut() {
            Some(run) if run.last.term == last.term && end_bytes - run.start_bytes <= RUN_BYTES => {
                *run = EvictedRun { last, end_bytes, ..*run };
            }
            _ => {
                let first_index = entry.index;
                self.evicted.push_back(EvictedRun { first_index, last, start_bytes, end_bytes });
            }
        }
    }

    /// Discards the evicted entries up to `index`.
    fn discard_evicted(&mut self, index: LogIndex) {
        let index = index.min(self.first_resident_index() - 1);
        let Some(last) = self.end_of_evicted_run(index) else { return };

        self.base = (last.term, index);
        while self.evicted.pop_front_if(|run| run.last.index <= index).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_of_evicted_entries_survive_a_change_of_size_and_a_compaction() {
        let entry = |index, bytes| Entry {
            term: Term(1 + index / 5000),
            index: LogIndex(index),
            data: vec![0; bytes].into(),
            ..Entry::default()
        };
        let mut storage = MemoryStorage::new();
        storage.extend((1..=10_000).map(|index| entry(index, 100)));
        storage.extend((10_001..=10_020).map(|index| entry(index, 1_000_000)));

        storage.evict(LogIndex(10_020), 0, 0);
        storage.compact(LogIndex(4000));

        let megabytes = |index| storage.evicted_bytes_after(LogIndex(index), 0) / 1_000_000;
        assert_eq!([0, 10_000, 10_010, 10_020].map(megabytes), [20, 20, 10, 0]);

        let terms = [3999, 4000, 4999, 5000, 10_020].map(|index| storage.term(LogIndex(index)));
        assert_eq!(terms, [None, Some(Term(1)), Some(Term(1)), Some(Term(2)), Some(Term(3))]);
    }
}
