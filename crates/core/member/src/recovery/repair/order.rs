//! Carries out an operator's order to recover from a lost quorum, between two runs of the member.
//!
//! The process that has accepted the order carries it out, and never stores it. After a crash or an
//! error, the member therefore has its old files, and the operator decides again with current
//! evidence.

use super::survivor::{Survivor, successor, successor_id};
use super::swap::{self, RecoveryPoint, Scope};
use crate::{BootConfig, Fatal, Provenance};
use api::raft::Entry;
use api::{Identity, LogPosition};

/// What an operator has told a member without a quorum to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Order {
    pub member: Identity,
    pub kind: OrderKind,
}

/// The command that the operator has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderKind {
    /// Restart with other files, as a part of a new cluster.
    Recover(RecoveryRole),
    /// End a [`Wait`](crate::Wait), and continue the old cluster.
    Resume,
}

/// The part that a member has in a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryRole {
    /// Become the only member of a new cluster, with all entries in the log.
    NewCluster,
    /// Set all files aside, and join the new cluster.
    Rejoin,
}

/// An order to recover that a member has accepted, with the end of its log at that time.
#[derive(Clone, Copy, Debug)]
pub struct AcceptedOrder {
    pub member: Identity,
    pub role: RecoveryRole,
    pub last: LogPosition,
}

impl AcceptedOrder {
    /// Replaces the member's files as ordered, and keeps the old ones. If the new files cannot be
    /// prepared, it logs the cause and leaves the old ones in use.
    ///
    /// # Errors
    /// The disk failed while the files were exchanged. The next start finishes the exchange.
    pub fn execute(self, boot: &BootConfig) -> Result<(), Fatal> {
        let layout = boot.layout();
        if let Err(error) = self.prepare(boot) {
            tracing::error!(%error, "failed to recover; starting with the old files");
            return swap::discard_staging(&boot.disk, &layout);
        }

        let reason = "an operator has run etcdctl cluster recover".to_owned();
        match self.role {
            RecoveryRole::NewCluster => {
                let cluster_id = successor_id(self.member);
                let point = RecoveryPoint { cluster_id, last: self.last };
                let kept = swap::commit_recovery(&boot.disk, &layout, reason, point)?;
                tracing::warn!(
                    old_files = %kept.display(),
                    last_entry = %self.last,
                    "recovered this member as the only one of a new cluster"
                );
            }
            RecoveryRole::Rejoin => {
                let kept = swap::commit(&boot.disk, &layout, reason, Scope::All)?;
                tracing::warn!(
                    old_files = %kept.display(),
                    last_entry = %self.last,
                    "set this member's files aside; joining the recovered cluster"
                );
            }
        }
        Ok(())
    }

    /// Fills the staging directory.
    fn prepare(&self, boot: &BootConfig) -> Result<(), Fatal> {
        let stored = Provenance::load(&boot.disk, &boot.layout())?;
        let mut stored = stored.filter(|stored| stored.identity == self.member).unwrap_or_default();
        let Some(peer_urls) = stored.members.remove(&self.member.member_id) else {
            return Err(Fatal::Config("the files do not belong to the ordered member".into()));
        };

        match self.role {
            RecoveryRole::NewCluster => self.prepare_new_cluster(boot, &stored.history, peer_urls),
            RecoveryRole::Rejoin => swap::begin(&boot.disk, &boot.layout()).map(drop),
        }
    }

    fn prepare_new_cluster(
        &self,
        boot: &BootConfig,
        history: &crate::History,
        peer_urls: Vec<String>,
    ) -> Result<(), Fatal> {
        let mut original = boot.open_verified_store()?;
        let (applied, _) = original.publish();
        let base = LogPosition { term: applied.term(), index: applied.index() };

        let entries = wal::salvage(&boot.disk, &boot.layout().wal, base)?.entries;
        let last = entries.last().map_or(base, Entry::position);
        if last != self.last {
            return Err(Fatal::Corrupt(format!(
                "the log on disk ends at {last}, but the order was given for {}",
                self.last
            )));
        }

        let survivor = Survivor {
            database: applied.db_snapshot(),
            entries: &entries,
            history,
            options: boot.store.clone(),
            progress: &|_| (),
        };
        let cluster = successor(self.member, boot.member.name.clone(), peer_urls);
        survivor.stage(&boot.disk, &boot.layout(), &cluster, boot.wal)?;
        Ok(())
    }
}
