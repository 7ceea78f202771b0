//! Writes a new WAL that starts at a backend's last entry, from what is readable in the old one.
//!
//! Every repair that keeps the member's ID ends this way, whether the backend is the member's own
//! or a peer's. The member keeps its term and its vote if nothing is lost. Otherwise it moves to
//! the next term and gets a vote floor, and the leader replicates them again.

use super::restart::{Restart, RestartCause};
use super::swap::{self, Scope};
use crate::lifecycle::boot::identity;
use crate::lifecycle::bootstrap::create_wal;
use crate::status::MemberStatus;
use crate::storage::raft_snapshots::raft_snapshot;
use crate::{BootConfig, Fatal, Layout, Provenance};
use api::raft::{Entry, HardState, Snapshot};
use api::{Identity, LogIndex, LogPosition, Term};
use store::Store;
use wal::snap::Snapshotter;
use wal::{Salvage, WalSnapshot};

/// A backend, and the part of the member's old WAL that continues it.
pub(crate) struct Rebuild {
    /// The raft snapshot at the backend's last entry.
    base: Snapshot,
    salvage: Salvage,
    /// Where the old log ended.
    former_last: LogPosition,
    provenance: Provenance,
}

impl Rebuild {
    /// Reads the member's WAL on top of `store`. Returns `None` if the damage hides whose WAL it is
    /// or where it ended. The member then cannot know what it has acknowledged.
    ///
    /// # Errors
    /// The WAL is locked or belongs to several members, or the disk failed.
    pub fn prepare(boot: &BootConfig, store: &mut Store) -> Result<Option<Rebuild>, Fatal> {
        let layout = boot.layout();
        let base = raft_snapshot(&store.publish().0);
        let salvage = wal::salvage(&boot.disk, &layout.wal, position(&base))?;
        let Some(former_last) = salvage.former_last else { return Ok(None) };

        let stored = Provenance::load(&boot.disk, &layout)?;
        let in_wal = salvage.metadata.as_ref().map(identity).transpose()?;
        let provenance = match (stored, in_wal) {
            (Some(stored), in_wal) if in_wal.is_none_or(|id| id == stored.identity) => stored,
            (_, Some(identity)) => Provenance::unknown(identity, base.metadata.index),
            (_, None) => return Ok(None),
        };

        Ok(Some(Rebuild { base, salvage, former_last, provenance }))
    }

    /// Makes the new files get `provenance` instead of the stored one.
    pub fn with_provenance(self, provenance: Provenance) -> Rebuild {
        Rebuild { provenance, ..self }
    }

    /// Returns the member's IDs.
    pub fn identity(&self) -> Identity {
        self.provenance.identity
    }

    /// Returns the entries of the new WAL.
    pub fn entries(&self) -> &[Entry] {
        &self.salvage.entries
    }

    /// Returns whether the new log would end before the old one.
    pub fn loses_entries(&self) -> bool {
        self.last() < self.former_last
    }

    /// Returns whether the backend has applied entries that the old WAL never had.
    pub fn is_backend_ahead(&self) -> bool {
        let base = position(&self.base);
        base > self.former_last || base.index > self.former_last.index
    }

    /// Treats the old WAL as an old copy, after which the member may have acknowledged any entry of
    /// its last term or of `term`.
    fn assume_loss_through(&mut self, term: Term) {
        let term = term.max(self.salvage.hard_state.term);
        self.salvage.hard_state.term = term;
        self.former_last = LogPosition { term, index: LogIndex::MAX };
    }

    fn last(&self) -> LogPosition {
        self.entries().last().map_or(position(&self.base), Entry::position)
    }

    /// Replaces the WAL, and keeps the member's own backend.
    ///
    /// # Errors
    /// The disk failed.
    pub fn replace_wal(mut self, boot: &BootConfig, reason: String) -> Result<(), Fatal> {
        // The WAL may be an old copy, which does not show how far the member's log went.
        if self.is_backend_ahead() {
            self.assume_loss_through(self.base.metadata.term);

            let evidence = &mut self.provenance.evidence;
            evidence.copied_at = evidence.copied_at.max(self.base.metadata.index);
        }

        let staging = swap::begin(&boot.disk, &boot.layout())?;
        self.commit(boot, &staging, reason, Scope::Wal)
    }

    /// Replaces all files. The staging directory must have the backend, a copy of that of `source`.
    pub(super) fn replace_all(
        mut self,
        boot: &BootConfig,
        source: &MemberStatus,
        reason: String,
    ) -> Result<(), Fatal> {
        // The quarantine leaves with the old files, but the loss that it records remains.
        let cause = Restart::load(&boot.disk, &boot.layout())?.map(|restart| restart.cause);
        if let Some(RestartCause::Stale(floor) | RestartCause::Resyncing(floor)) = cause {
            self.assume_loss_through(floor.term.max(source.last.term));
        }

        self.provenance.record_copy(&source.provenance, self.base.metadata.index);
        self.commit(boot, &boot.layout().staging(), reason, Scope::All)
    }

    fn commit(
        mut self,
        boot: &BootConfig,
        staging: &Layout,
        reason: String,
        scope: Scope,
    ) -> Result<(), Fatal> {
        if self.loses_entries() {
            self.provenance.floor.raise(self.former_last);

            let consequence = match boot.force_new_cluster {
                Some(_) => "the new cluster lacks them, even if they were acknowledged",
                None => {
                    "until the leader has sent them again, this member votes only for members that \
                     have them"
                }
            };
            let known_end = Some(self.former_last).filter(|last| last.index != LogIndex::MAX);
            tracing::error!(
                readable_until = %self.last(),
                written_until = known_end.map(|last| last.to_string()),
                "the WAL has lost entries; {consequence}"
            );
        }

        self.write_wal(boot, staging)?;
        let saved = self.provenance.save(&boot.disk, staging);
        saved.map_err(|e| Fatal::writing(&staging.provenance(), &e))?;

        let kept = swap::commit(&boot.disk, &boot.layout(), reason.clone(), scope)?;
        let message = match scope {
            Scope::Wal => "rebuilt the WAL",
            Scope::All => "replaced the database with a peer's",
        };
        tracing::warn!(
            reason,
            index = self.base.metadata.index.0,
            damaged_files = %kept.display(),
            "{message}"
        );
        Ok(())
    }

    fn write_wal(&self, boot: &BootConfig, staging: &Layout) -> Result<(), Fatal> {
        let (mut wal, _) = create_wal(&boot.disk, &staging.wal, self.identity(), boot.wal)?;

        let LogPosition { term, index } = position(&self.base);
        if index > LogIndex(0) {
            Snapshotter::new(boot.disk.clone(), &staging.snap).save(&self.base)?;
            let conf_state = Some(self.base.metadata.conf_state.clone());
            wal.save_snapshot(&WalSnapshot { index, term, conf_state })?;
        }

        // A member that may have forgotten something moves to a new term. That makes its leader
        // step down, and so stop relying on its acknowledgments. It votes for itself, because a
        // lost record may have held its vote in that term.
        let mut state = self.salvage.hard_state;
        if self.loses_entries() || !self.salvage.is_hard_state_current {
            state = HardState { term: state.term + 1, vote: self.identity().member_id, ..state };
        }
        if failpoint::mutant!("resyncForgetsVote") {
            state.vote = api::MemberId::NONE;
        }

        wal.append(&state, self.entries())?;
        Ok(wal.close()?)
    }
}

fn position(snapshot: &Snapshot) -> LogPosition {
    LogPosition { term: snapshot.metadata.term, index: snapshot.metadata.index }
}
