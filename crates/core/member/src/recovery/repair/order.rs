//! Carries out an operator's order to recover from a lost quorum, between two runs of the member.
//!
//! The order crosses the restart in the file `member/recovery`. The start removes that file before
//! it changes anything, and ignores an order that is not recent. After a crash or an error, the
//! member therefore has its old files, and the operator decides again with current evidence.

use super::survivor::{Survivor, successor, successor_id};
use super::swap::{self, RecoveryPoint, Scope};
use crate::{BootConfig, Fatal, Layout, Provenance};
use api::raft::Entry;
use api::{Identity, LogPosition};
use disk::SharedDisk;
use serde::{Deserialize, Serialize};

/// How long an order is valid, in milliseconds. After a longer outage, the peers may be back.
const VALID_MS: u64 = 60_000;
/// Maximum size of the order file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 4 << 10;

/// What an operator has told a member without a quorum to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub member: Identity,
    pub kind: OrderKind,
}

/// The part that a member has in a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderKind {
    /// Become the only member of a new cluster, with all entries in the log.
    NewCluster,
    /// Set all files aside, and join the new cluster.
    Rejoin,
    /// End a [`Wait`](crate::Wait), and continue the old cluster. This needs no restart.
    Resume,
}

/// An order that a member has accepted, with the end of its log at that time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AcceptedOrder {
    pub order: Order,
    pub last: LogPosition,
    /// When the member stopped for it, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The process that accepted it. A restart in place keeps the ID, but one after a crash does
    /// not.
    pub process_id: u32,
}

impl AcceptedOrder {
    /// Durably creates the order file.
    ///
    /// # Errors
    /// The disk failed.
    pub fn save(&self, disk: &SharedDisk, layout: &Layout) -> Result<(), Fatal> {
        let path = layout.recovery_order();
        let json = serde_json::to_vec_pretty(self).expect("the order has no maps");
        disk.write_atomically(&path, &json).map_err(|e| Fatal::writing(&path, &e))
    }

    /// Reads and durably removes the order file. Returns `None` if it is missing or invalid, or if
    /// another process than `process_id` has accepted it.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn take(
        disk: &SharedDisk,
        layout: &Layout,
        process_id: u32,
    ) -> Result<Option<AcceptedOrder>, Fatal> {
        let path = layout.recovery_order();
        // An unusable data directory is reported when the member prepares it.
        if !disk.exists(&path).unwrap_or(false) {
            return Ok(None);
        }

        let json = disk.read(&path, FILE_BYTES_MAX).unwrap_or_default();
        disk.remove_file(&path)
            .and_then(|()| disk.sync_dir(&layout.member))
            .map_err(|e| Fatal::writing(&path, &e))?;

        let order = serde_json::from_slice::<AcceptedOrder>(&json).ok();
        let order = order.filter(|order| order.process_id == process_id);
        if order.is_none() {
            tracing::warn!("discarded an order to recover, because a crash has interrupted it");
        }
        Ok(order)
    }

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
        match self.order.kind {
            OrderKind::Resume => {}
            OrderKind::NewCluster => {
                let cluster_id = successor_id(self.order.member);
                let point = RecoveryPoint { cluster_id, last: self.last };
                let kept = swap::commit_recovery(&boot.disk, &layout, reason, point)?;
                tracing::warn!(
                    old_files = %kept.display(),
                    last_entry = %self.last,
                    "recovered this member as the only one of a new cluster"
                );
            }
            OrderKind::Rejoin => {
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
        if boot.wall_ms.abs_diff(self.wall_ms) > VALID_MS {
            return Err(Fatal::Config("the order has expired; give it again".into()));
        }

        let stored = Provenance::load(&boot.disk, &boot.layout())?;
        let stored = stored.filter(|stored| stored.identity == self.order.member);
        let own_urls =
            stored.and_then(|mut stored| stored.members.remove(&stored.identity.member_id));
        let Some(peer_urls) = own_urls else {
            return Err(Fatal::Config("the files do not belong to the ordered member".into()));
        };

        match self.order.kind {
            OrderKind::NewCluster => self.prepare_new_cluster(boot, peer_urls),
            OrderKind::Rejoin => swap::begin(&boot.disk, &boot.layout()).map(drop),
            OrderKind::Resume => Ok(()),
        }
    }

    fn prepare_new_cluster(&self, boot: &BootConfig, peer_urls: Vec<String>) -> Result<(), Fatal> {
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
            options: boot.store.clone(),
            progress: &|_| (),
        };
        let cluster = successor(self.order.member, boot.member.name.clone(), peer_urls);
        survivor.stage(&boot.disk, &boot.layout(), &cluster, boot.wal)?;
        Ok(())
    }
}
