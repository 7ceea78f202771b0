//! An in-memory copy of the durable part of the raft log.

use api::raft::{ConfState, Entry, HardState, Snapshot};
use api::{LogIndex, Term};
use std::collections::VecDeque;

/// Holds the durable log entries, the latest raft snapshot, and the hard state loaded at startup.
///
/// Entries are contiguous and start right after `base`, which is the last compacted entry or the
/// snapshot from which the log starts.
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage {
    hard_state: HardState,
    snapshot: Snapshot,
    /// Term and index of the entry that precedes the first stored entry.
    base: (Term, LogIndex),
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

    /// Returns the index of the last entry, or `first_index() - 1` if the log is empty.
    pub fn last_index(&self) -> LogIndex {
        let (_, base_index) = self.base;
        base_index + self.entries.len() as u64
    }

    /// Returns the term at `index`, or `None` if it is outside the log.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        let (base_term, base_index) = self.base;
        if index == base_index {
            return Some(base_term);
        }

        let offset = index.offset_from(self.first_index())?;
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
        let first_index = self.first_index();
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

    /// Iterates over the stored entries within `[low, high)`.
    pub(crate) fn range(&self, low: LogIndex, high: LogIndex) -> impl Iterator<Item = &Entry> {
        let offset_of =
            |index: LogIndex| (index.ahead_of(self.first_index()) as usize).min(self.entries.len());

        let start = offset_of(low);
        let end = offset_of(high).max(start);
        self.entries.range(start..end)
    }

    /// Returns the entries in `[low, high)` that fit in `max_bytes`, always including the first
    /// entry.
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

    /// Discards entries up to `index - keep`, and then further entries up to `index` while the log
    /// uses more than `keep_bytes`. `index` must have been applied.
    pub fn compact(&mut self, index: LogIndex, keep: u64, keep_bytes: usize) {
        let required_index = index.saturating_sub(keep);
        let max_index = index.min(self.last_index());

        loop {
            let (_, base_index) = self.base;
            let should_discard = base_index < required_index || self.bytes > keep_bytes;
            if base_index >= max_index || !should_discard {
                break;
            }

            let Some(entry) = self.entries.pop_front() else { break };
            self.bytes -= memory_size(&entry);
            self.base = (entry.term, entry.index);
        }
    }
}
