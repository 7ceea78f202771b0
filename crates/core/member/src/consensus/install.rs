//! Installs a database snapshot from the leader.
//!
//! The transport saves the database as `INDEX.snap.db` before raft sees the message, and
//! `snapshot_check.rs` compares it with the member's own. Once the WAL records the snapshot, a
//! background job replaces the backend with that file and reads all its keys. After a crash in
//! between, the next start finds the WAL snapshot record ahead of the backend and finishes the
//! installation.
//!
//! Votes and append acknowledgments can therefore go to peers during the installation, so a cluster
//! that needs this member for quorum stays available. Only acknowledgments to the local raft node,
//! and therefore apply, wait for the new backend. Reads use the old one until then.

use crate::context::context;
use crate::storage::flush_job::{FlushJob, Work};
use crate::telemetry::events;
use crate::{Fatal, Layout, Member, Output, TokenChange};
use api::raft::SnapshotMetadata;
use api::{Identity, LogIndex};
use disk::SharedDisk;
use std::path::PathBuf;
use std::sync::Arc;
use store::{Applied, Store};

/// The disk, paths and options needed to open the member's files.
#[derive(Clone, Debug)]
pub struct Files {
    pub disk: SharedDisk,
    pub layout: Layout,
    pub store: store::Options,
}

impl Files {
    /// Returns the path at which the transport saves the database snapshot with this index.
    pub(crate) fn db_snapshot_path(&self, index: LogIndex) -> PathBuf {
        self.layout.snap.join(db_snapshot_name(index))
    }
}

/// Returns the file name under which the transport saves a received database snapshot.
pub fn db_snapshot_name(index: LogIndex) -> PathBuf {
    format!("{index:016x}.snap.db").into()
}

/// Renames the received database snapshot over the backend file.
///
/// # Errors
/// The snapshot file is missing, or the disk failed.
pub fn replace_backend(files: &Files, index: LogIndex) -> Result<(), Fatal> {
    let Files { disk, layout, .. } = files;
    let path = files.db_snapshot_path(index);
    let failed = |e: std::io::Error| {
        Fatal::Corrupt(format!(
            "failed to find database snapshot file (snap: snapshot file doesn't exist): {}: {e}",
            path.display()
        ))
    };

    if let Some(checkpoint) = &files.store.checkpoint {
        // A checkpoint that cannot be removed only costs the time to find that it does not match.
        let removed = disk.remove_file(&checkpoint.path);
        if removed.is_ok() {
            let _ = disk.sync_dir(disk::parent_dir(&checkpoint.path));
        }
    }

    disk.rename(&path, &layout.db).map_err(failed)?;
    disk.sync_dir(&layout.snap).map_err(failed)
}

/// A job that replaces the backend with the leader's database snapshot. Opening the database reads
/// all keys, so the job runs off the consensus thread, which must keep responding to heartbeats.
#[derive(Debug)]
pub struct Install {
    files: Files,
    metadata: SnapshotMetadata,
}

/// A database snapshot that has replaced the backend file and has been opened.
#[derive(Debug)]
pub struct Installed {
    store: Store,
    metadata: SnapshotMetadata,
}

impl Install {
    pub fn index(&self) -> LogIndex {
        self.metadata.index
    }

    /// Renames the database snapshot over the backend file and opens it.
    ///
    /// # Errors
    /// The snapshot file is missing or has the wrong consistent index, or the disk failed.
    pub fn run(self) -> Result<Installed, Fatal> {
        let Install { files, metadata } = self;
        failpoint::point!("applyBeforeOpenSnapshot");
        replace_backend(&files, metadata.index)?;

        let mut store = Store::open(files.disk.clone(), &files.layout.db, files.store)?;

        let index = store.consistent_index();
        if index != metadata.index {
            return Err(Fatal::Corrupt(format!(
                "the leader's database snapshot has consistent index {index}, but its raft \
                 snapshot has index {}; remove this member, clear its data directory and add it \
                 again",
                metadata.index
            )));
        }

        store.reconcile_members(&metadata.conf_state);
        tracing::info!("applySnapshot: opened snapshot backend");
        failpoint::point!("applyAfterOpenSnapshot");
        Ok(Installed { store, metadata })
    }
}

impl Installed {
    /// Replaces `store`, whose latest state is `old`, with the opened snapshot. Returns the
    /// snapshot's metadata and the new state.
    pub fn replace(
        self,
        store: &mut Store,
        identity: Identity,
        old: &Applied,
    ) -> (SnapshotMetadata, Arc<Applied>) {
        let Installed { store: mut new_store, metadata } = self;
        assert!(metadata.index >= old.index(), "a database snapshot must not undo applied entries");

        new_store.set_identity(identity);
        new_store.inherit_counts(store.counts());
        new_store.inherit_logins(old.auth());
        *store = new_store;

        let (applied, _) = store.publish();
        (metadata, applied)
    }
}

impl<T> Member<T> {
    /// Returns whether the database snapshot file for `index` exists. Installing a missing one
    /// would be fatal.
    pub(crate) fn has_db_snapshot(&self, index: LogIndex) -> bool {
        self.files.disk.exists(&self.files.db_snapshot_path(index)).unwrap_or(true)
    }

    /// Deletes a received database snapshot unless it is about to be installed. If a crash undoes
    /// the deletion, the next start repeats it. In production, the disk space is freed
    /// incrementally in the background.
    pub(crate) fn remove_unused_db_snapshot(&self, index: LogIndex) {
        let is_wanted =
            self.applied.index() < index && self.raft.basic_status().hard_state.commit >= index;
        if is_wanted {
            return;
        }

        let path = self.files.db_snapshot_path(index);
        if let Err(e) = self.files.disk.remove_file(&path) {
            tracing::warn!(
                path = %path.display(),
                error = %e,
                "failed to remove orphaned .snap.db file"
            );
        }
    }

    /// Starts the job that installs the leader's database snapshot. No other job may be running,
    /// because it could write to the old backend.
    pub(crate) fn start_install(&mut self, metadata: SnapshotMetadata) {
        events::log_incoming_snapshot(
            context!(self),
            self.raft_snapshots.index(),
            &metadata,
            "applying snapshot",
        );

        // A copy of the old backend must not replace the new one.
        self.writer.cancel_defragment();

        let install = Install { files: self.files.clone(), metadata };
        let job = FlushJob { work: Work::Install(Box::new(install)), purge: None };
        self.writer.start(job, None, &mut self.out);
    }

    /// Switches to `applied`, the state of the leader's database snapshot, and lets raft go on.
    pub(crate) fn finish_install(&mut self, metadata: &SnapshotMetadata, applied: Arc<Applied>) {
        assert_eq!(applied.index(), metadata.index, "the database must match its raft snapshot");

        events::log_incoming_snapshot(
            context!(self),
            self.raft_snapshots.index(),
            metadata,
            "applied snapshot",
        );

        if !failpoint::mutant!("retriedAfterSnapshot") {
            self.proposals.on_entries_skipped();
        }
        self.space.on_snapshot_installed();
        self.writer.on_written(self.now_ms);
        self.raft_snapshots.on_installed(metadata.index);
        if let Some(audit) = &mut self.audit {
            audit.installed_index = metadata.index;
        }

        if applied.auth().may_hide_revocation(self.applied.auth()) {
            self.out.push(Output::Tokens(TokenChange::AllInvalidated));
        }
        self.applied = applied.clone();
        self.out.push(Output::Replaced { applied });

        self.leases.restore(&self.applied, self.config.lease_checkpoint_ms);
        self.members_changed();

        failpoint::point!("raftBeforeApplySnap");
        for message in self.deferred_syncs.finish() {
            self.send(message);
        }
        failpoint::point!("raftAfterApplySnap");
    }
}
