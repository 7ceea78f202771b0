//! Checks the stored [`Provenance`] against etcd's files at each start.
//!
//! Operators and Go etcd copy, replace and roll back the WAL and the backend without knowing about
//! our side files. etcd's files are the truth, so a provenance that they contradict is set aside.
//! One that only says that they are short or disputed remains evidence.

use crate::{Fatal, History, Layout, Provenance, Relation, Rights, repair};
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
    /// The last entry, which may be uncommitted.
    pub last: LogPosition,
    /// The backend's consistent index.
    pub applied: LogIndex,
    /// The lineage that the WAL directory names, which Go etcd does not update.
    pub wal_lineage: Lineage,
    pub handling: Handling,
}

/// What has happened to the backend since the side files were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// Nothing: its page checksums still match.
    Untouched,
    /// It is this member's, but does not match the checksums. It may be an older copy.
    PutBack,
    /// Another oxetcd member has made its last commit.
    Copied,
    /// Another program has made its last commit, and has left the log alone, as a defrag does.
    Rewritten,
    /// Go etcd has continued the log too, and may have been restored meanwhile.
    TakenOver,
    /// The files are as a restore of data with this lineage leaves them.
    Restored(Lineage),
}

/// How well the side files fit the WAL and the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// Nothing contradicts the side files.
    Plausible,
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
            last: replay.last_position(snapshot),
            applied,
            wal_lineage: Lineage::UNKNOWN,
            handling: Handling::Untouched,
        }
    }

    /// Returns the last index that the log or the backend has.
    pub fn end(&self) -> LogIndex {
        self.last.index.max(self.applied)
    }

    /// [Reconciles](Self::reconcile) the `stored` provenance, or derives one if there is none.
    ///
    /// # Errors
    /// See [`repair::kept_files`].
    pub fn reconcile_stored(
        &self,
        stored: Option<Provenance>,
        disk: &SharedDisk,
        layout: &Layout,
    ) -> Result<(Provenance, Fit), Fatal> {
        if let Some(stored) = stored {
            return Ok(self.reconcile(stored));
        }

        let mut provenance = self.new_provenance(self.put_back_lineage());
        provenance.history.former_lineage = self.wal_lineage;
        // A damaged file may have said so.
        provenance.is_forced = disk.exists(&layout.provenance()).unwrap_or(true);

        // The latest repair has a second copy of the vote floor.
        let latest = repair::kept_files(disk, layout)?.pop();
        if let Some((member, floor)) = latest.and_then(|kept| kept.vote_floor)
            && member == self.identity
        {
            provenance.floor.raise(floor);
        }

        Ok((provenance, Fit::Plausible))
    }

    /// Returns as much of the stored `provenance` as holds for these files.
    pub fn reconcile(&self, mut provenance: Provenance) -> (Provenance, Fit) {
        // Files from before a restore keep their lineage, or raft would mix the two histories.
        let put_back = self.put_back_lineage();
        let by_lineage = provenance.history.compare_lineage(put_back);

        let mut relation = match self.handling {
            Handling::Restored(origin) => provenance.history.compare_lineage(origin),
            _ => provenance.history.compare_log(self.snapshot, self.committed),
        };
        if failpoint::mutant!("staleProvenanceTrusted") {
            relation = Relation::Same;
        }

        let end = self.end();
        let predates_lineage = end < provenance.history.forced_at;
        let is_other_history =
            by_lineage.is_different() || relation.is_different() || predates_lineage;
        if provenance.identity != self.identity || is_other_history {
            // If the WAL directory names the stored lineage, the files have disproved that too.
            let lineage = if by_lineage == Relation::Same { Lineage::UNKNOWN } else { put_back };
            let mut new = self.new_provenance(lineage);
            new.evidence.backend = provenance.evidence.backend + 1;
            new.is_forced = provenance.is_forced;
            return (new, Fit::Other);
        }

        // A start that found no quorum has stored half a lineage, or none.
        if by_lineage == Relation::Unknown && put_back.is_complete() {
            provenance.history.lineage = put_back;
        }

        // A log that was rolled back will reuse the indexes after its end.
        provenance.history.truncate(self.last, self.applied);
        let disputed = &mut provenance.evidence.disputed;
        disputed.retain(|_, dispute| dispute.index <= end || self.handling == Handling::Untouched);
        for dispute in disputed.values_mut() {
            dispute.index = end.min(dispute.index);
        }

        // The request that completes the lineage can no longer be replayed.
        if !provenance.history.lineage.is_complete() && self.snapshot.term > Term(1) {
            provenance.history.lineage = Lineage::UNKNOWN;
        }

        self.apply_handling(&mut provenance, relation);
        (provenance, Fit::Plausible)
    }

    /// Drops what the backend's handling disproves. `relation` is that of the history to the log.
    fn apply_handling(&self, provenance: &mut Provenance, relation: Relation) {
        let Provenance { history, evidence, rights, .. } = provenance;

        // An operator or Go etcd has given the member other data than it began with.
        let has_own_data = [LogIndex(0), evidence.copied_at].contains(&self.applied);
        if rights.began_empty() && self.handling != Handling::Untouched && !has_own_data {
            rights.change_to(Rights::Full);
        }

        match self.handling {
            // The same snapshot may have been restored again, which begins another history.
            Handling::Restored(origin) => {
                *history = History::new(origin);
                return evidence.replace_backend();
            }
            // The replay rebuilds an empty backend.
            _ if self.applied == LogIndex(0) => return evidence.replace_backend(),
            Handling::Untouched | Handling::PutBack => return,
            // A database that this member has received is another's too, until its first commit.
            _ if self.applied == evidence.copied_at => return,

            Handling::Copied => evidence.replace_backend(),
            // A restore leaves a new WAL directory, which names no lineage.
            Handling::TakenOver if relation != Relation::Same => {
                tracing::info!("nothing links the log to the stored lineage; learning it again");
                *history = History { former_lineage: self.wal_lineage, ..History::default() };
            }
            Handling::TakenOver | Handling::Rewritten => {}
        }

        if !failpoint::mutant!("copiedFileCountsAsWitness") {
            evidence.mark_as_copy(self.applied);
        }
    }

    /// Returns the WAL's lineage if an operator may have put back the WAL together with the
    /// backend, and otherwise [`Lineage::UNKNOWN`].
    fn put_back_lineage(&self) -> Lineage {
        use Handling::{Copied, PutBack, Rewritten};

        let may_be_put_back = matches!(self.handling, PutBack | Copied | Rewritten);
        let is_known = may_be_put_back && self.wal_lineage.is_complete();
        if is_known { self.wal_lineage } else { Lineage::UNKNOWN }
    }

    /// Returns the provenance that follows from etcd's files alone. Unless they are newly restored,
    /// it has `lineage`.
    fn new_provenance(&self, lineage: Lineage) -> Provenance {
        if let Handling::Restored(origin) = self.handling {
            return Provenance::new(self.identity, origin);
        }

        let history = History::new(lineage);
        Provenance { history, ..Provenance::unknown(self.identity, self.applied) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::MemberId;

    /// Returns a disputed member whose term 3 began at index 50.
    fn stored() -> Provenance {
        let entry = |index| Entry { term: Term(3), index: LogIndex(index), ..Entry::default() };
        let mut provenance = Provenance::new(Identity::default(), Lineage::EMPTY);
        provenance.history.record_committed(Term(2), &[entry(50), entry(51)]);
        let peer = Identity { member_id: MemberId(2), ..Identity::default() };
        provenance.evidence.dispute(&Provenance::new(peer, Lineage::EMPTY), LogIndex(60));
        provenance
    }

    /// Returns files that end with a raft snapshot, and whose backend another program has written.
    fn files(term: u64, index: u64) -> DataFiles<'static> {
        let position = LogPosition { term: Term(term), index: LogIndex(index) };
        DataFiles {
            identity: Identity::default(),
            snapshot: position,
            committed: &[],
            last: position,
            applied: position.index,
            wal_lineage: Lineage::UNKNOWN,
            handling: Handling::Rewritten,
        }
    }

    #[test]
    fn history_survives_a_defrag_but_not_a_long_run_of_go() {
        let (defragmented, _) = files(3, 90).reconcile(stored());
        assert_eq!(defragmented.history, stored().history);

        let (migrated, _) =
            DataFiles { handling: Handling::TakenOver, ..files(3, 90) }.reconcile(stored());
        assert_eq!(migrated.history, History::default());
        assert_eq!(migrated.evidence.disputed, stored().evidence.disputed);
    }

    #[test]
    fn former_lineage_survives_a_run_of_go_but_not_a_restore() {
        let wal_lineage = stored().history.lineage;
        let continued = DataFiles { handling: Handling::TakenOver, wal_lineage, ..files(3, 90) };

        let (returned, _) = continued.reconcile(stored());
        assert_eq!(returned.history.lineage, Lineage::UNKNOWN);
        assert_eq!(returned.history.former_lineage, wal_lineage);

        let restored_by_go = DataFiles { handling: Handling::TakenOver, ..files(3, 200) };
        let (restored, _) = restored_by_go.reconcile(returned);
        assert_eq!(restored.history, History::default());
    }

    #[test]
    fn rollback_forgets_the_entries_that_the_log_lacks() {
        let history_with_log_until = |term, index| {
            let last = LogPosition { term: Term(term), index: LogIndex(index) };
            let (provenance, fit) = DataFiles { last, ..files(2, 40) }.reconcile(stored());
            assert_eq!(fit, Fit::Plausible);
            provenance.history
        };

        assert_eq!(history_with_log_until(3, 51), stored().history);

        // The uncommitted entries of term 2 reach the indexes that term 3 has used.
        assert_eq!(history_with_log_until(2, 51).term_starts, []);

        let without_request = history_with_log_until(3, 50);
        assert_eq!(without_request.term_starts.len(), 1);
        assert_eq!(without_request.term_hash(Term(3)), 0);
    }

    #[test]
    fn log_of_another_lineage_keeps_its_own() {
        let wal_lineage = Lineage::from_random(7);
        let put_back = DataFiles { wal_lineage, ..files(3, 90) };

        let (provenance, fit) = put_back.reconcile(stored());
        assert_eq!((provenance.history, fit), (History::new(wal_lineage), Fit::Other));
    }

    #[test]
    fn log_keeps_its_lineage_beside_the_provenance_of_another_member() {
        let wal_lineage = Lineage::EMPTY.with_branch(7);
        let other_member = Identity { member_id: MemberId(9), ..Identity::default() };
        let mistaken_start = Provenance::new(other_member, Lineage::EMPTY);

        let (provenance, fit) = DataFiles { wal_lineage, ..files(3, 90) }.reconcile(mistaken_start);
        assert_eq!((provenance.history, fit), (History::new(wal_lineage), Fit::Other));
    }

    #[test]
    fn disproved_lineage_is_not_taken_from_the_wal() {
        let mut forced = Provenance::new(Identity::default(), Lineage::from_random(7));
        forced.history.forced_at = LogIndex(100);
        let before_the_force = DataFiles { wal_lineage: forced.history.lineage, ..files(3, 90) };

        let (provenance, _) = before_the_force.reconcile(forced);
        assert_eq!(provenance.history.lineage, Lineage::UNKNOWN);
    }

    #[test]
    fn empty_start_is_forgotten_only_if_others_have_supplied_the_data() {
        let rights_after = |handling, copied_at| {
            let mut forgotten = Provenance { rights: Rights::Forgotten, ..stored() };
            forgotten.evidence.copied_at = LogIndex(copied_at);
            DataFiles { handling, ..files(3, 90) }.reconcile(forgotten).0.rights
        };

        assert_eq!(rights_after(Handling::Untouched, 0), Rights::Forgotten);
        assert_eq!(rights_after(Handling::Copied, 90), Rights::Forgotten, "from the leader");
        assert_eq!(rights_after(Handling::PutBack, 0), Rights::Full);
        assert_eq!(rights_after(Handling::TakenOver, 0), Rights::Full);
    }

    #[test]
    fn dispute_ends_only_with_its_backend() {
        let keeps_dispute = |handling, files: DataFiles| {
            let (provenance, _) = DataFiles { handling, ..files }.reconcile(stored());
            !provenance.evidence.disputed.is_empty()
        };

        assert!(keeps_dispute(Handling::PutBack, files(3, 90)), "lost checksums");
        assert!(keeps_dispute(Handling::Rewritten, files(3, 90)), "a defrag");
        assert!(keeps_dispute(Handling::Untouched, files(2, 40)), "lost entries");

        let rebuilt = DataFiles { applied: LogIndex(0), ..files(3, 90) };
        assert!(!keeps_dispute(Handling::Rewritten, rebuilt));
        assert!(!keeps_dispute(Handling::Copied, files(3, 90)));
        assert!(!keeps_dispute(Handling::PutBack, files(2, 40)), "a rollback");
        assert!(!keeps_dispute(Handling::Untouched, files(2, 90)), "another history");
    }
}
