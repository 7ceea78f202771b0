//! The tail of the log that is not yet durable: entries, and possibly a raft snapshot that replaces
//! everything before them.
//!
//! ```text
//!        offset          offset_in_progress         last + 1
//!  stable │      being written      │   not yet issued   │
//! ```
//! Entries are contiguous from `offset`, and `offset ≤ offset_in_progress ≤ last + 1`. If there is
//! a snapshot, `offset` is above its index, and no entry becomes stable before the snapshot does.

use crate::MemoryStorage;
use crate::logging::{LogBuffer, emit};
use api::raft::{Entry, Snapshot};
use api::{LogIndex, Term};
use std::collections::VecDeque;

/// Log entries and a raft snapshot that are not yet known to be durable.
#[derive(Clone, Debug)]
pub(crate) struct Unstable {
    snapshot: Option<Snapshot>,
    snapshot_in_progress: bool,
    entries: VecDeque<Entry>,
    pub offset: LogIndex,
    pub offset_in_progress: LogIndex,
}

impl Unstable {
    /// Creates an empty unstable log whose next entry has index `offset`.
    pub fn new(offset: LogIndex) -> Unstable {
        Unstable {
            snapshot: None,
            snapshot_in_progress: false,
            entries: VecDeque::new(),
            offset,
            offset_in_progress: offset,
        }
    }

    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn last_index(&self) -> LogIndex {
        self.offset + self.entries.len() as u64 - 1
    }

    /// Returns the term of the unstable entry or raft snapshot at `index`, if there is one.
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        if let Some(position) = index.offset_from(self.offset) {
            return self.entries.get(position as usize).map(|e| e.term);
        }

        let metadata = &self.snapshot.as_ref()?.metadata;
        (metadata.index == index).then_some(metadata.term)
    }

    /// Iterates over the entries from index `low`, which must be at least `offset`.
    pub fn iter_from(&self, low: LogIndex) -> impl Iterator<Item = &Entry> {
        self.entries.range((low - self.offset) as usize..)
    }

    /// Returns the entries that have not yet been issued for writing.
    pub fn next_entries(&self) -> Vec<Entry> {
        self.iter_from(self.offset_in_progress).cloned().collect()
    }

    pub fn has_next_entries(&self) -> bool {
        self.offset_in_progress <= self.last_index()
    }

    /// Returns the raft snapshot if it has not yet been issued for writing.
    pub fn next_snapshot(&self) -> Option<&Snapshot> {
        if self.snapshot_in_progress { None } else { self.snapshot.as_ref() }
    }

    /// Marks everything returned by `next_entries` and `next_snapshot` as being written.
    pub fn accept_in_progress(&mut self) {
        assert!(
            (self.offset..=self.last_index() + 1).contains(&self.offset_in_progress),
            "the write in progress ends outside the unstable log, at {}",
            self.offset_in_progress
        );

        self.offset_in_progress = self.last_index() + 1;
        self.snapshot_in_progress = self.snapshot.is_some();
    }

    /// Appends entries, first truncating the log at the index of the first one. Entries being
    /// written may be truncated too; their storage response has a different term and is ignored.
    pub fn truncate_and_append(&mut self, entries: Vec<Entry>, logs: &mut LogBuffer) {
        let Some(first) = entries.first().map(|e| e.index) else { return };
        let next = self.last_index() + 1;
        assert!(first <= next, "entries before {first} are missing");
        assert!(
            self.snapshot.as_ref().is_none_or(|s| s.metadata.index < first),
            "entry {first} is covered by the unstable snapshot"
        );

        if first <= self.offset && first < next {
            emit!(logs, Info, "replace the unstable entries from index {first}");
            self.entries.clear();
            self.offset = first;
        } else if first < next {
            emit!(logs, Info, "truncate the unstable entries before index {first}");
            self.entries.truncate((first - self.offset) as usize);
        }

        self.offset_in_progress = self.offset_in_progress.min(first);
        self.entries.extend(entries);

        let last = self.entries.back().map(|e| e.index);
        assert_eq!(last, Some(self.last_index()), "unstable entries must be contiguous");
    }

    /// Replaces all unstable entries with a raft snapshot.
    pub fn restore(&mut self, snapshot: Snapshot) {
        *self = Unstable::new(snapshot.metadata.index + 1);
        self.snapshot = Some(snapshot);
    }

    /// Moves the entries up to `(index, term)` to `storage`, because they are now durable. Does
    /// nothing if that entry has been replaced since the write began.
    pub fn stable_to(
        &mut self,
        index: LogIndex,
        term: Term,
        storage: &mut MemoryStorage,
        logs: &mut LogBuffer,
    ) {
        let Some(local_term) = self.term(index) else {
            emit!(logs, Info, "entry at index {index} missing from unstable log; ignoring");
            return;
        };
        if index < self.offset || self.snapshot.is_some() {
            emit!(logs, Info, "entry at index {index} matched unstable snapshot; ignoring");
            return;
        }
        if local_term != term {
            emit!(
                logs,
                Info,
                "entry at (index,term)=({index},{term}) mismatched with entry at \
                 ({index},{local_term}) in unstable log; ignoring"
            );
            return;
        }

        let count = (index + 1 - self.offset) as usize;
        storage.extend(self.entries.drain(..count));
        self.offset = index + 1;
        self.offset_in_progress = self.offset_in_progress.max(self.offset);

        // Release the capacity left over from a burst of entries.
        if self.entries.is_empty() && self.entries.capacity() > 4096 {
            self.entries.shrink_to(64);
        }
    }

    /// Moves the raft snapshot at `index` to `storage`, because it is now durable. Does nothing if
    /// a newer snapshot has replaced it.
    pub fn stable_snapshot_to(&mut self, index: LogIndex, storage: &mut MemoryStorage) {
        let Some(snapshot) = self.snapshot.take_if(|s| s.metadata.index == index) else { return };
        assert_eq!(self.offset, index + 1, "no entry becomes stable before the snapshot");

        self.snapshot_in_progress = false;
        storage.apply_snapshot(snapshot);
    }
}
