//! An independent record of the entries written to a member's WAL, and of which ones are durable.

use api::Term;
use api::raft::{Entry, Message};
use member::WalTask;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct ShadowWal {
    entries: BTreeMap<u64, Entry>,
    /// Last index covered by a raft snapshot.
    base: u64,
    last: u64,
    /// Last index that must survive any crash.
    synced: u64,
    /// The latest `(term, vote)` written to the WAL, whether or not it has been synced.
    ballot: (u64, u64),
    /// The latest `(term, vote)` that is durable in the WAL.
    synced_ballot: (u64, u64),
}

impl ShadowWal {
    /// Creates the record from the WAL contents that a member recovered at startup.
    pub fn recovered(base: u64, entries: Vec<Entry>, ballot: (u64, u64)) -> ShadowWal {
        let last = entries.last().map_or(base, |e| e.index.0);
        let entries = entries.into_iter().map(|e| (e.index.0, e)).collect();
        ShadowWal { entries, base, last, synced: last, ballot, synced_ballot: ballot }
    }

    /// Records a task that is about to be passed to the WAL writer. Its data counts as durable only
    /// after [`ShadowWal::sync`].
    pub fn record(&mut self, task: &WalTask) {
        if let WalTask::Append(message) | WalTask::Commit(message) = task {
            self.append(message);
        }
    }

    fn append(&mut self, message: &Message) {
        if message.term != Term(0) {
            self.ballot = (message.term.0, message.vote.0);
        }

        if let Some(snapshot) = &message.snapshot {
            let index = snapshot.metadata.index.0;
            self.base = index;
            self.last = index;
            self.synced = self.synced.min(index);
            self.entries.clear();
        }

        // The new entries replace any conflicting suffix, and are not durable yet.
        let Some(first) = message.entries.first() else { return };
        self.entries.split_off(&first.index.0);
        self.entries.extend(message.entries.iter().map(|e| (e.index.0, e.clone())));
        self.last = message.entries.last().map_or(self.last, |e| e.index.0);
        self.synced = self.synced.min((first.index - 1).0);
    }

    /// Allows a repair to discard the entries after `committed`, if the log conflicts with it.
    pub fn allow_superseding(&mut self, committed: &Entry) {
        if self.entry(committed.index.0).is_some_and(|entry| entry.term != committed.term) {
            self.synced = self.synced.min(committed.index.0);
        }
    }

    pub fn sync(&mut self) {
        self.synced = self.last;
        self.synced_ballot = self.ballot;
    }

    /// Returns the last index covered by a raft snapshot.
    pub fn base(&self) -> u64 {
        self.base
    }

    /// Returns the durable `(term, vote)`.
    pub fn synced_ballot(&self) -> (u64, u64) {
        self.synced_ballot
    }

    pub fn last(&self) -> u64 {
        self.last
    }

    pub fn synced(&self) -> u64 {
        self.synced
    }

    pub fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries.get(&index)
    }

    /// Returns whether the entry, or a raft snapshot that covers it, is durable.
    pub fn is_durable(&self, index: u64, term: u64) -> bool {
        let is_there =
            || index <= self.base || self.entries.get(&index).is_some_and(|e| e.term == Term(term));
        index <= self.synced && is_there()
    }

    /// Checks that everything durable before a crash is in `found`, the WAL recovered after it.
    ///
    /// # Errors
    /// Fails if a durable entry, term or vote was lost or changed.
    pub fn check_recovered(&self, found: &ShadowWal) -> Result<(), String> {
        if found.last < self.synced {
            return Err(format!(
                "the WAL was durable up to index {}, but was recovered only up to {}",
                self.synced, found.last
            ));
        }

        let (term, vote) = self.synced_ballot;
        let (found_term, found_vote) = found.ballot;
        let has_lost_vote = found_term == term && vote != 0 && found_vote != vote;
        if found_term < term || has_lost_vote {
            return Err(format!(
                "durable term and vote {:?} were recovered as {:?}",
                self.synced_ballot, found.ballot
            ));
        }

        for (index, entry) in self.entries.range(..=self.synced) {
            match found.entries.get(index) {
                Some(other) if other == entry => {}
                None if *index <= found.base => {}
                other => return Err(format!("durable entry {entry:?} was recovered as {other:?}")),
            }
        }

        Ok(())
    }
}
