//! Builds a new cluster from the data of a member that has survived the loss of its quorum, for
//! `etcdctl cluster recover` and `etcdutl recover`.
//!
//! The rest of the log is applied to a copy of the backend, so the member's own files stay
//! unchanged until [`commit_recovery`](super::commit_recovery) replaces and keeps them.

use super::swap;
use crate::restore::Alarms;
use crate::{Fatal, History, InitialCluster, InitialMember, Layout, restore};
use api::raft::{Entry, EntryKind};
use api::{ClusterId, Identity, Revision};
use bolt::{DbSnapshot, YieldHook};
use disk::{OpenOptions, SharedDisk};
use std::io;
use std::path::Path;
use store::{Store, offline};
use wal::WalOptions;

/// What a recovery adds to the revision, as etcd's documentation recommends for a restore. Clients
/// that saw lost revisions then get a compaction error, and never see them reused.
const REVISION_BUMP: i64 = 1_000_000_000;
/// Number of successive recoveries of one member after which its old peers still recognize it.
const RECOVERIES_MAX: usize = 8;
/// Number of bytes of the database that are copied at a time.
const COPY_BYTES: u64 = 1 << 20;
/// Bytes of changes that [`apply_entries`] accumulates in memory before it flushes them.
const FLUSH_BYTES: usize = 16 << 20;

/// The data of a stopped member from which a new cluster starts.
pub struct Survivor<'a> {
    /// The member's backend, which the caller must have verified.
    pub database: DbSnapshot,
    /// The WAL's entries after the backend's consistent index, including uncommitted ones.
    pub entries: &'a [Entry],
    /// What the member knows about its log.
    pub history: &'a History,
    /// The options with which the entries are applied.
    pub options: store::Options,
    /// Receives the size in bytes of each part of `database` that has been copied.
    pub progress: YieldHook<'a>,
}

impl Survivor<'_> {
    /// Durably fills the staging directory of `layout` with the files of a member of `cluster`. The
    /// revision is bumped and marked compacted. Returns the layout of the new files.
    ///
    /// # Errors
    /// The data is invalid, or the disk failed. The caller should discard the staging directory.
    pub fn stage(
        &self,
        disk: &SharedDisk,
        layout: &Layout,
        cluster: &InitialCluster,
        wal: WalOptions,
    ) -> Result<Layout, Fatal> {
        let staging = swap::begin(disk, layout)?;
        let revision = self.write_database(disk, &staging.db)?;
        let bumped = revision_after_recovery(disk, layout, revision)?;

        bolt::Db::open(disk.clone(), &staging.db, bolt::Options::default())
            .and_then(|db| {
                restore::rewrite_database(&db, &cluster.members, Some(bumped), Alarms::Drop)
            })
            .map_err(store::Error::from)?;
        restore::write_wal(disk.clone(), &staging, cluster, wal)?;
        Ok(staging)
    }

    /// Durably creates a database at `path` that has applied all entries, and returns its revision.
    ///
    /// # Errors
    /// The file exists, the data is invalid, or the disk failed.
    pub fn write_database(&self, disk: &SharedDisk, path: &Path) -> Result<Revision, Fatal> {
        self.copy_database(disk, path)?;

        let options = store::Options {
            checkpoint: None,
            checksums: None,
            capture_writes: false,
            ..self.options.clone()
        };
        let mut store = Store::open(disk.clone(), path, options)?;
        let former_terms = self.history.former_terms(&mut store, self.entries);
        store.set_former_terms(former_terms);
        apply_entries(&mut store, self.entries)?;

        let (applied, _) = store.publish();
        Ok(applied.revision())
    }

    fn copy_database(&self, disk: &SharedDisk, to: &Path) -> Result<(), Fatal> {
        let failed = |e: io::Error| Fatal::writing(to, &e);
        let source = &self.database;
        let target = disk.open(to, OpenOptions::create_new()).map_err(failed)?;

        for offset in (0..source.len()).step_by(COPY_BYTES as usize) {
            let mut chunk = vec![0; COPY_BYTES.min(source.len() - offset) as usize];
            source.read_at(&mut chunk, offset).map_err(store::Error::from)?;
            target.write_at(&chunk, offset).map_err(failed)?;
            (self.progress)(chunk.len());
        }

        target.sync_all().and_then(|()| disk.sync_dir(disk::parent_dir(to))).map_err(failed)
    }
}

/// Returns the cluster that results if `member` is recovered. It is the only member, and keeps its
/// ID.
pub fn successor(member: Identity, name: String, peer_urls: Vec<String>) -> InitialCluster {
    let id = member.member_id;
    let members = vec![InitialMember { id, name, peer_urls }];
    InitialCluster { cluster_id: successor_id(member), id, members }
}

/// Returns the ID of the cluster that results if `member` is recovered. Its old peers recognize it
/// by this ID, and their raft messages do not reach it.
pub fn successor_id(member: Identity) -> ClusterId {
    let ids = [member.cluster_id.0.to_be_bytes(), member.member_id.0.to_be_bytes()];
    let hash = crc32c::crc32c(ids.as_flattened());
    member.cluster_id.related(hash.into())
}

/// Returns the IDs that `member` has after one recovery, after two, and so on, up to a limit.
pub fn successors(member: Identity) -> impl Iterator<Item = Identity> {
    let recover =
        |member: &Identity| Some(Identity { cluster_id: successor_id(*member), ..*member });
    std::iter::successors(recover(&member), recover).take(RECOVERIES_MAX)
}

/// Returns the first revision of a cluster that is recovered from the member in `layout`, whose
/// data has `revision`. It also exceeds the revisions of the kept files, which belong to a later
/// history if an operator has undone an earlier recovery.
fn revision_after_recovery(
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

    let bumped = Revision(highest.0.saturating_add(REVISION_BUMP));
    if bumped > store::REVISION_MAX {
        return Err(Fatal::Config(format!(
            "a recovery would raise revision {highest} beyond the largest supported revision ({})",
            store::REVISION_MAX
        )));
    }
    Ok(bumped)
}

/// Applies `entry`, which must follow the consistent index of `store`.
pub(crate) fn apply_entry(store: &mut Store, entry: &Entry) -> Result<(), Fatal> {
    match entry.kind {
        EntryKind::Normal => Ok(store.apply(entry).map(drop)?),
        EntryKind::ConfChange => Ok(store.apply_conf_change(entry).map(drop)?),
        EntryKind::ConfChangeV2 => Err(Fatal::Corrupt(format!(
            "WAL entry {} has type ConfChangeV2, which etcd never writes",
            entry.index
        ))),
    }
}

/// Applies `entries`, and flushes the result.
fn apply_entries(store: &mut Store, entries: &[Entry]) -> Result<(), Fatal> {
    for entry in entries {
        apply_entry(store, entry)?;
        if store.overlay_bytes() > FLUSH_BYTES {
            flush(store)?;
        }
    }
    Ok(flush(store)?)
}

fn flush(store: &mut Store) -> Result<(), store::Error> {
    // Discard the watch events, because there are no watchers.
    let _ = store.publish();

    let Some(mut pending) = store.freeze() else { return Ok(()) };
    pending.run(&|_| ())?;
    store.finish_flush(pending);
    Ok(())
}
