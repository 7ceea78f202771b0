//! Carries out an operator's order to recover from a lost quorum, between two runs of the member.
//!
//! The order crosses the restart in the file `member/recovery`. The start removes that file before
//! it changes anything, and ignores an order that is not recent. After a crash or an error, the
//! member therefore has its old files, and the operator decides again with current evidence.

use super::swap::{self, RecoveryPoint, Scope};
use crate::{BootConfig, Fatal, InitialCluster, InitialMember, Layout, Provenance, restore};
use api::raft::Entry;
use api::{ClusterId, Identity, LogPosition, Revision};
use disk::{OpenOptions, SharedDisk};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use store::{Applied, Store, offline};

/// What a recovery adds to the revision, as etcd's documentation recommends for a restore. Clients
/// that saw lost revisions then get a compaction error, and never see them reused.
const REVISION_BUMP: i64 = 1_000_000_000;
/// How long an order is valid, in milliseconds. After a longer outage, the peers may be back.
const VALID_MS: u64 = 60_000;
/// Maximum size of the order file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 4 << 10;
/// Number of bytes of the database that are copied at a time.
const COPY_BYTES: u64 = 1 << 20;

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

/// Returns the ID of the cluster that results if `member` is recovered. Its old peers recognize it
/// by this ID, and their raft messages do not reach it.
pub fn successor_id(member: Identity) -> ClusterId {
    let ids = [member.cluster_id.0.to_be_bytes(), member.member_id.0.to_be_bytes()];
    let hash = crc32c::crc32c(ids.as_flattened());
    member.cluster_id.related(hash.into())
}

/// Returns the first revision of a cluster that is recovered from the member in `layout`, whose
/// data has `revision`. It also exceeds the revisions of the kept files, which belong to a later
/// history if an operator has undone an earlier recovery.
///
/// # Errors
/// The disk failed.
pub fn revision_after_recovery(
    disk: &SharedDisk,
    layout: &Layout,
    revision: Revision,
) -> Result<Revision, Fatal> {
    let mut highest = revision;
    for kept in swap::kept_files(disk, layout)? {
        let options = bolt::Options { read_only: true, unlocked: true, ..Default::default() };
        let db = bolt::Db::open(disk.clone(), &layout.kept(kept.number).db, options);

        // A damaged database may be unreadable or show an absurd revision. It can be skipped,
        // because the copy that has replaced it is at least as new.
        if let Ok(kept_revision) = db.and_then(|db| offline::revision(&db.view()))
            && kept_revision.0 < store::REVISION_MAX.0 - REVISION_BUMP
        {
            highest = highest.max(kept_revision);
        }
    }

    Ok(Revision(highest.0.saturating_add(REVISION_BUMP)))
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

        let staging = swap::begin(&boot.disk, &boot.layout())?;
        match self.order.kind {
            OrderKind::NewCluster => self.prepare_new_cluster(boot, &staging, peer_urls),
            OrderKind::Rejoin => Ok(()),
        }
    }

    fn prepare_new_cluster(
        &self,
        boot: &BootConfig,
        staging: &Layout,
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

        // Apply the rest of the log to a copy, so that the member's own files stay unchanged.
        copy_database(&boot.disk, &applied, &staging.db)?;
        let options = store::Options {
            checkpoint: None,
            checksums: None,
            capture_writes: false,
            ..boot.store.clone()
        };
        let mut store = Store::open(boot.disk.clone(), &staging.db, options)?;
        restore::apply_entries(&mut store, &entries)?;
        let revision = store.publish().0.revision();
        drop(store);

        let id = self.order.member.member_id;
        let members = vec![InitialMember { id, name: boot.member.name.clone(), peer_urls }];
        let cluster = InitialCluster { cluster_id: successor_id(self.order.member), id, members };

        let bumped = revision_after_recovery(&boot.disk, &boot.layout(), revision)?;
        rewrite_database(&boot.disk, &staging.db, &cluster, bumped).map_err(store::Error::from)?;
        Ok(restore::write_wal(boot.disk.clone(), staging, &cluster, boot.wal)?)
    }
}

/// Durably copies the database of `applied` to a new file.
fn copy_database(disk: &SharedDisk, applied: &Applied, to: &Path) -> Result<(), Fatal> {
    let failed = |e: io::Error| Fatal::writing(to, &e);
    let source = applied.db_snapshot();
    let target = disk.open(to, OpenOptions::create()).map_err(failed)?;

    for offset in (0..source.len()).step_by(COPY_BYTES as usize) {
        let mut chunk = vec![0; COPY_BYTES.min(source.len() - offset) as usize];
        source.read_at(&mut chunk, offset).map_err(store::Error::from)?;
        target.write_at(&chunk, offset).map_err(failed)?;
    }

    target.sync_all().and_then(|()| disk.sync_dir(disk::parent_dir(to))).map_err(failed)
}

/// Gives the database at `path` the members of `cluster`, and the compacted `revision`.
fn rewrite_database(
    disk: &SharedDisk,
    path: &Path,
    cluster: &InitialCluster,
    revision: Revision,
) -> Result<(), bolt::Error> {
    let db = bolt::Db::open(disk.clone(), path, bolt::Options::default())?;
    let mut tx = db.begin()?;

    restore::replace_members(&mut tx, &cluster.members)?;
    offline::bump_revision(&mut tx, revision)?;
    tx.commit()?;
    Ok(())
}
