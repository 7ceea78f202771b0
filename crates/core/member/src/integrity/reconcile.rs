//! Checks the stored [`Provenance`] against etcd's files at each start.
//!
//! Operators and Go etcd copy, replace and roll back the WAL and the backend without knowing about
//! our side files. etcd's files are the truth, so a provenance that they contradict is set aside.
//! One that only says that they are short or disputed remains evidence.

use crate::{Fatal, History, Layout, Provenance, Relation, repair};
use api::raft::Entry;
use api::{Identity, Lineage, LogIndex, LogPosition, Term};
use disk::SharedDisk;
use wal::{Replay, WalSnapshot};

/// What a member's WAL and backend show.
#[derive(Clone, Copy, Debug)]
pub struct DataFiles<'a> {
    pub identity: Identity,
    /// The raft snapshot with which the log begins.
    pub snapshot: LogPosition,
    /// The entries after `snapshot` that the WAL marks as committed.
    pub committed: &'a [Entry],
    /// The index of the last entry.
    pub last: LogIndex,
    /// The backend's consistent index.
    pub applied: LogIndex,
    /// Whether another member or program made the backend's last commit.
    pub has_foreign_writer: bool,
    /// The lineage of the backend, if the files are as a restore leaves them.
    pub restored: Option<Lineage>,
}

/// How well the side files fit the WAL and the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// Nothing suggests that the backend was changed while the member was down.
    Unchanged,
    /// The backend may have been replaced.
    Changed,
    /// The side files provably describe other data.
    Other,
}

impl<'a> DataFiles<'a> {
    /// Describes a WAL, and a backend at `applied` of which nothing else is known.
    pub fn new(
        identity: Identity,
        snapshot: &WalSnapshot,
        replay: &'a Replay,
        applied: LogIndex,
    ) -> DataFiles<'a> {
        let entries = &replay.entries;
        let committed = entries.partition_point(|entry| entry.index <= replay.hard_state.commit);

        DataFiles {
            identity,
            snapshot: snapshot.position(),
            committed: &entries[..committed],
            last: replay.last_position(snapshot).index,
            applied,
            has_foreign_writer: false,
            restored: None,
        }
    }

    /// Reads the provenance in `layout`, and [reconciles](Self::reconcile) it. Changes no file.
    ///
    /// # Errors
    /// See [`Provenance::load`].
    pub fn load_provenance(
        &self,
        disk: &SharedDisk,
        layout: &Layout,
    ) -> Result<(Provenance, Fit), Fatal> {
        if let Some(stored) = Provenance::load(disk, layout)? {
            return Ok(self.reconcile(stored));
        }

        // The latest repair has a second copy of the vote floor.
        let mut provenance = self.new_provenance();
        let latest = repair::kept_files(disk, layout)?.pop();
        if let Some((member, floor)) = latest.and_then(|kept| kept.vote_floor)
            && member == self.identity
        {
            provenance.floor.raise(floor);
        }

        let fit = if self.has_foreign_writer { Fit::Changed } else { Fit::Unchanged };
        Ok((provenance, fit))
    }

    /// Returns as much of the stored `provenance` as holds for these files.
    pub fn reconcile(&self, mut provenance: Provenance) -> (Provenance, Fit) {
        let mut relation = match self.restored {
            Some(origin) => provenance.history.compare_lineage(origin),
            None => provenance.history.compare_log(self.snapshot, self.committed),
        };
        if failpoint::mutant!("staleProvenanceTrusted") {
            relation = Relation::Same;
        }
        if provenance.identity != self.identity || relation.is_different() {
            return (self.new_provenance(), Fit::Other);
        }

        // A log that was rolled back will reuse the indexes after its end.
        let end = self.last.max(self.applied);
        provenance.history.truncate(end);
        for since in provenance.evidence.disputed.values_mut() {
            *since = end.min(*since);
        }

        // The request that completes the lineage can no longer be replayed.
        if !provenance.history.lineage.is_complete() && self.snapshot.term > Term(1) {
            provenance.history.lineage = Lineage::UNKNOWN;
        }

        // The same snapshot may have been restored again, which begins another history.
        if let Some(origin) = self.restored {
            provenance.history = History::new(origin);
            return (provenance, Fit::Changed);
        }
        if self.applied == LogIndex(0) {
            return (provenance, Fit::Changed);
        }

        // A database that this member has received is foreign too, until its first commit.
        let is_unexplained =
            self.has_foreign_writer && self.applied != provenance.evidence.copied_at;
        if !is_unexplained || failpoint::mutant!("copiedFileCountsAsWitness") {
            return (provenance, Fit::Unchanged);
        }

        // Go etcd may have run, and may even have been restored. The history is then kept only if
        // the log proves it. Otherwise the member learns it again from peers with the same data.
        provenance.evidence.mark_as_copy(self.applied);
        if relation != Relation::Same {
            provenance.history = History::default();
        }
        (provenance, Fit::Changed)
    }

    /// Returns the provenance that follows from these files alone.
    fn new_provenance(&self) -> Provenance {
        match self.restored {
            Some(origin) => Provenance::new(self.identity, origin),
            None => Provenance::unknown(self.identity, self.applied),
        }
    }
}
