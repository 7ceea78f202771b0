//! An in-memory copy of the durable part of the raft log.

use api::raft::{ConfState, Entry, HardState, Snapshot};
use api::{LogIndex, LogPosition, Term};
use std::collections::VecDeque;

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
    /// The last evicted entry of each term that has any, oldest first.
    evicted_terms: VecDeque<LogPosition>,
    /// Approximate encoded size of the evicted entries, in bytes.
    evicted_bytes: u64,
    /// The entries that follow the evicted ones.
    entries: VecDeque<Entry>,
    /// Memory used by the entries, in bytes.
    bytes: usize,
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
        self.evicted_terms.clear();
        self.evicted_bytes = 0;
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
        self.evicted_terms.back().map_or(self.first_index(), |last| last.index + 1)
    }

    /// Returns the last evicted entry with the term of the one at `index`, if that one is evicted.
    pub fn last_evicted_in_term_of(&self, index: LogIndex) -> Option<LogPosition> {
        let position = self.evicted_terms.partition_point(|last| last.index < index);
        if index < self.first_index() { None } else { self.evicted_terms.get(position).copied() }
    }

    /// Returns the number of evicted entries.
    pub fn evicted_len(&self) -> u64 {
        self.first_resident_index() - self.first_index()
    }

    /// Returns the approximate encoded size of the evicted entries, in bytes.
    pub fn evicted_bytes(&self) -> u64 {
        self.evicted_bytes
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

        if let Some(last) = self.last_evicted_in_term_of(index) {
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

            self.evicted_terms.pop_back_if(|last| last.term == entry.term);
            self.evicted_terms.push_back(entry.position());
            self.evicted_bytes += entry.encoded_len() as u64;
        }
    }

    /// Discards the evicted entries up to `index`.
    fn discard_evicted(&mut self, index: LogIndex) {
        let index = index.min(self.first_resident_index() - 1);
        let Some(last) = self.last_evicted_in_term_of(index) else { return };

        // The sizes of single entries are not kept, so assume that they are equal.
        let len = self.evicted_len();
        let kept = self.first_resident_index() - 1 - index;
        let kept_bytes = u128::from(self.evicted_bytes) * u128::from(kept) / u128::from(len);
        self.evicted_bytes = kept_bytes as u64;

        self.base = (last.term, index);
        self.evicted_terms.retain(|last| last.index > index);
    }
}
