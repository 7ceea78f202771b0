//! A test node's durable state, in a form that the adapters for oxetcd and raft-rs share.

use api::raft::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use api::{LogIndex, Term};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Disk {
    pub hard_state: HardState,
    pub snapshot: Snapshot,
    /// The entries that follow the raft snapshot.
    pub entries: Vec<Entry>,
}

impl Disk {
    /// Creates an empty disk with the given initial configuration.
    pub fn new(conf_state: ConfState) -> Disk {
        let metadata = SnapshotMetadata { conf_state, index: LogIndex(0), term: Term(0) };
        Disk { snapshot: Snapshot { metadata, ..Snapshot::default() }, ..Disk::default() }
    }

    pub fn base(&self) -> u64 {
        self.snapshot.metadata.index.0
    }

    pub fn last(&self) -> u64 {
        self.base() + self.entries.len() as u64
    }

    pub fn term(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.base())? {
            0 => Some(self.snapshot.metadata.term.0),
            at => self.entries.get(at as usize - 1).map(|e| e.term).map(u64::from),
        }
    }

    /// Returns the stored entries within `[low, high)`.
    pub fn range(&self, low: u64, high: u64) -> &[Entry] {
        let at =
            |index: u64| (index.saturating_sub(self.base() + 1) as usize).min(self.entries.len());
        &self.entries[at(low)..at(high).max(at(low))]
    }

    pub fn write(&mut self, entries: &[Entry]) {
        for entry in entries {
            let at =
                entry.index.0.checked_sub(self.base() + 1).expect("the entry follows the snapshot")
                    as usize;
            assert!(at <= self.entries.len(), "a gap before {}", entry.index);
            assert!(
                at >= self.entries.len() || entry.index > self.hard_state.commit,
                "a committed entry was overwritten"
            );

            self.entries.truncate(at);
            self.entries.push(entry.clone());
        }
    }

    pub fn install(&mut self, snapshot: &Snapshot) {
        self.snapshot = snapshot.clone();
        self.entries.clear();
    }

    /// Replaces the entries up to `index`, which must be applied, with a raft snapshot.
    pub fn compact(&mut self, index: u64, conf_state: ConfState) {
        let term = self.term(index).expect("applied entries are on disk");
        self.entries.drain(..(index - self.base()) as usize);
        self.snapshot.metadata =
            SnapshotMetadata { conf_state, index: LogIndex(index), term: Term(term) };
    }
}
