//! Sends database snapshots to lagging followers, and installs those received from the leader.
//!
//! The leader turns raft's `MsgSnap` into a *merged* snapshot (etcd `snapshot_merge.go`): a copy of
//! the backend right after a flush, plus a raft snapshot with its index, term and membership. The
//! in-memory raft log is not compacted until the follower has caught up, because the follower needs
//! the subsequent entries.
//!
//! On the follower, the transport saves the database as `INDEX.snap.db` before raft sees the
//! message, and `snapshot_check.rs` compares it with the member's own. Once the WAL records the
//! snapshot, a background job replaces the backend with that file and reads all its keys. After a
//! crash in between, the next start finds the WAL snapshot record ahead of the backend and finishes
//! the installation.
//!
//! Votes and append acknowledgments can therefore go to peers during the installation, so a cluster
//! that needs this member for quorum stays available. Only acknowledgments to the local raft node,
//! and therefore apply, wait for the new backend. Reads use the old one until then.

use super::flush::FlushJob;
use super::{Member, Output};
use crate::{Fatal, Layout, TokenChange, WalSynced};
use api::raft::{Message, Snapshot, SnapshotMetadata};
use api::{LogIndex, MemberId, Term};
use bytes::Bytes;
use disk::SharedDisk;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use store::Store;

/// How long to retain the raft log after sending a database snapshot, if the follower is
/// unresponsive or this member is no longer its leader. Otherwise the log is retained until the
/// follower catches up. Go etcd always uses this fixed delay (`releaseDelayAfterSnapshot`).
pub const RELEASE_DELAY_MS: u64 = 30_000;

/// Number of applied entries between compactions of the in-memory raft log (etcd
/// `memorySnapshotCount`).
pub const RELEASE_ENTRIES: u64 = 100;
/// Memory limit for applied entries in the raft log, in bytes. Go etcd has no such limit, so 5000
/// entries of 1 MiB use 5 GiB.
const MAX_LOG_BYTES: usize = 256 << 20;

/// Returns the memory limit for the raft log, in bytes, while it is retained for a follower that is
/// receiving a database snapshot of `db_bytes`. Beyond it the follower needs another snapshot,
/// which is better than the leader running out of memory. The limit grows with the database, so
/// that a transfer succeeds if it is eight times as fast as the writes.
fn max_retained_log_bytes(db_bytes: i64) -> usize {
    usize::try_from(db_bytes / 8).unwrap_or(0).max(1 << 30)
}

/// The disk, paths and options needed to open the member's files.
#[derive(Clone, Debug)]
pub struct Files {
    pub disk: SharedDisk,
    pub layout: Layout,
    pub store: store::Options,
}

impl Files {
    /// Returns the path at which the transport saves the database snapshot with this index.
    pub(super) fn db_snapshot_path(&self, index: LogIndex) -> PathBuf {
        self.layout.snap.join(db_snapshot_name(index))
    }
}

/// Holds back the results of WAL syncs while a database snapshot from the leader is installed, so
/// that raft applies no later entry to the old backend.
#[derive(Debug, Default)]
pub struct SnapshotInstall {
    /// Results of WAL syncs that raft has not been told about yet, oldest first. Between calls to
    /// `Member::step`, the oldest is the one that recorded the snapshot being installed.
    syncs: VecDeque<WalSynced>,
    /// Bytes of entries accepted from the leader since the installation began.
    accepted_bytes: usize,
}

impl SnapshotInstall {
    /// Returns the snapshot that is being installed, or that waits for the running flush.
    pub fn pending(&self) -> Option<&SnapshotMetadata> {
        self.syncs.front()?.received_snapshot.as_ref()
    }

    /// Returns whether `bytes` of new entries fit in memory. They cannot be applied during an
    /// installation, so they accumulate up to `limit`.
    pub fn admit(&mut self, bytes: usize, limit: usize) -> bool {
        let total = if self.syncs.is_empty() { 0 } else { self.accepted_bytes + bytes };
        if total > limit {
            return false;
        }

        self.accepted_bytes = total;
        true
    }

    /// Queues the result of a WAL sync. If it has to wait for an installation, returns its messages
    /// to peers, which do not depend on the backend.
    pub fn push(&mut self, mut sync: WalSynced, local_id: MemberId) -> Vec<Message> {
        let mut to_peers = Vec::new();
        let must_wait = sync.received_snapshot.is_some() || !self.syncs.is_empty();
        if must_wait {
            if failpoint::mutant!("databaseNotWaitedFor") {
                to_peers.append(&mut sync.msgs_after_append);
            }
            let remote = sync.msgs_after_append.extract_if(.., |message| message.to != local_id);
            to_peers.extend(remote);
        }

        self.syncs.push_back(sync);
        to_peers
    }

    /// Removes the oldest queued WAL sync and returns the raft messages that waited for it. Returns
    /// `None` if there is none, or if it recorded a database snapshot that must be installed first.
    pub fn pop(&mut self) -> Option<Vec<Message>> {
        let sync = self.syncs.pop_front_if(|sync| sync.received_snapshot.is_none());
        if self.syncs.is_empty() {
            self.accepted_bytes = 0;
        }
        Some(sync?.msgs_after_append)
    }

    /// Ends the pending installation and returns the messages that acknowledge it to raft.
    fn finish(&mut self) -> Vec<Message> {
        let sync = self.syncs.pop_front_if(|sync| sync.received_snapshot.is_some());
        sync.expect("the WAL sync of the installed snapshot is still queued").msgs_after_append
    }
}

/// Tracks the database snapshots that are being sent to peers.
#[derive(Debug, Default)]
pub struct OutgoingSnapshots {
    /// Raft's `MsgSnap` for each peer that needs a database snapshot, by peer ID. When the next
    /// backend flush starts, the raft snapshot in the message is replaced with one that matches the
    /// flushed state.
    requested: BTreeMap<MemberId, Message>,
    /// Snapshot messages to send when the running flush finishes.
    flushing: Vec<Message>,
    /// Sent snapshots by peer ID, tracked until the peer has caught up.
    sent: BTreeMap<MemberId, SentSnapshot>,
}

/// A database snapshot sent to a peer that has not caught up yet.
#[derive(Debug)]
struct SentSnapshot {
    index: LogIndex,
    /// Time until which the raft log is retained for the peer; `None` during the transfer.
    until_ms: Option<u64>,
}

impl OutgoingSnapshots {
    pub fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Assigns the requested snapshots to the flush that is starting. `envelope` is the raft
    /// snapshot that describes the flushed state.
    pub fn on_flush_started(&mut self, envelope: Option<Snapshot>) {
        let Some(envelope) = envelope else { return };
        let requested = std::mem::take(&mut self.requested);
        for message in requested.into_values() {
            self.flushing.push(Message { snapshot: Some(envelope.clone()), ..message });
        }
    }

    /// Requeues the snapshot requests of a flush that failed.
    pub fn on_flush_aborted(&mut self) {
        let frozen = std::mem::take(&mut self.flushing);
        for message in frozen {
            self.requested.entry(message.to).or_insert(message);
        }
    }

    /// Returns whether the raft log must be retained so that a follower can continue after its
    /// snapshot. This starts as soon as raft requests the snapshot.
    fn must_retain_log(&self) -> bool {
        self.has_requests() || !self.flushing.is_empty() || !self.sent.is_empty()
    }

    /// Drops the snapshot requests that were not made in the current leader term.
    pub fn drop_stale_requests(&mut self, leader_term: Option<Term>) {
        self.requested.retain(|_, message| Some(message.term) == leader_term);
    }

    /// Drops the snapshots for removed members, because the transport never reports the outcome of
    /// those transfers.
    fn retain(&mut self, is_member: impl Fn(MemberId) -> bool) {
        self.requested.retain(|peer, _| is_member(*peer));
        self.flushing.retain(|message| is_member(message.to));
        self.sent.retain(|peer, _| is_member(*peer));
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

impl<T> Member<T> {
    /// Queues raft's request to send a snapshot to a peer, unless the peer would reject it. Raft
    /// then asks again after the next heartbeat.
    pub(super) fn queue_snapshot(&mut self, message: Message) {
        if self.is_disputed_by(message.to) {
            return self.raft.report_snapshot(message.to, false);
        }
        self.snapshots.requested.insert(message.to, message);
    }

    /// Sends database snapshots to the peers that waited for the flush that just finished.
    pub(super) fn send_snapshots(&mut self) {
        for mut message in std::mem::take(&mut self.snapshots.flushing) {
            // Go etcd ignores the context of a `MsgSnap`.
            message.context = self.provenance().encode().into();
            self.history.stamp(&mut message);

            let index =
                message.snapshot.as_ref().map_or(LogIndex(0), |snapshot| snapshot.metadata.index);
            self.snapshots.sent.insert(message.to, SentSnapshot { index, until_ms: None });
            self.out.push(Output::SendSnapshot { message, applied: self.applied.clone() });
        }
    }

    /// Returns whether the database snapshot file for `index` exists. Installing a missing one
    /// would be fatal.
    pub(super) fn has_db_snapshot(&self, index: LogIndex) -> bool {
        self.files.disk.exists(&self.files.db_snapshot_path(index)).unwrap_or(true)
    }

    /// Deletes a received database snapshot unless it is about to be installed. If a crash undoes
    /// the deletion, the next start repeats it. In production, the disk space is freed
    /// incrementally in the background.
    pub(super) fn remove_unused_db_snapshot(&self, index: LogIndex) {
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

    pub(super) fn snapshot_sent(&mut self, peer: MemberId, arrived: bool) {
        let until_ms = self.now_ms + self.config.release_delay_ms;
        match self.snapshots.sent.get_mut(&peer) {
            Some(sent) if arrived => sent.until_ms = Some(until_ms),
            _ => {
                self.snapshots.sent.remove(&peer);
            }
        }
    }

    /// Stops tracking snapshots for members that have been removed.
    pub(super) fn drop_snapshots_for_removed(&mut self) {
        self.snapshots.retain(|peer| !self.applied.is_removed(peer));
    }

    /// Stops tracking snapshots whose followers have caught up. A follower that is active but still
    /// behind gets more time, because installing a snapshot reads all its keys.
    fn prune_sent_snapshots(&mut self) {
        if self.snapshots.sent.is_empty() {
            return;
        }

        let now_ms = self.now_ms;
        let retain_until_ms = now_ms + self.config.release_delay_ms;
        let last = self.raft.last_index();

        // Only the leader knows the followers' progress.
        if self.leader_term.is_some() {
            for (peer, progress) in self.raft.progress() {
                let Some(sent) = self.snapshots.sent.get_mut(&peer) else { continue };

                // A follower has caught up only when it is also within `catchup_entries` of the end
                // of the log. Passing the snapshot index is not enough, because a follower that is
                // still installing stops appending entries at its memory limit.
                let is_caught_up = progress.match_index >= sent.index
                    && progress.match_index.saturating_add(self.config.catchup_entries) >= last;
                if is_caught_up {
                    sent.until_ms = Some(now_ms);
                } else if progress.recent_active && sent.until_ms.is_some() {
                    sent.until_ms = Some(retain_until_ms);
                }
            }
        }

        self.snapshots
            .sent
            .retain(|_, sent| sent.until_ms.is_none_or(|until_ms| until_ms > now_ms));
    }

    /// Compacts the in-memory raft log, unless a follower needs it after a snapshot. Applied
    /// entries are kept only for followers; one that needs compacted entries gets a database
    /// snapshot instead.
    pub(super) fn tick_log_compaction(&mut self) {
        self.prune_sent_snapshots();

        let storage = self.raft.storage();
        let is_retained = self.snapshots.must_retain_log()
            && storage.bytes() <= max_retained_log_bytes(self.apply.status().size);
        if is_retained {
            return;
        }

        // After a restart the backend can be ahead of raft's applied index. Do not compact entries
        // that raft has yet to deliver.
        let index = self.applied.index();
        if self.raft.basic_status().applied < index {
            return;
        }

        let last_v2 = self.flush.last_v2;
        let due_index = storage.snapshot().metadata.index + self.config.release_entries;
        let should_compact = index >= due_index
            || storage.bytes() > MAX_LOG_BYTES
            || (storage.first_index()..index).contains(&last_v2);
        if !should_compact {
            return;
        }
        let Some(term) = storage.term(index) else { return };

        let metadata =
            SnapshotMetadata { index, term, conf_state: self.applied.conf_state().clone() };
        let keep = self.config.catchup_entries.min(index.ahead_of(last_v2));

        let storage = self.raft.storage_mut();
        storage.set_snapshot(Snapshot { data: Bytes::new(), metadata });
        storage.compact(index, keep, MAX_LOG_BYTES);
    }

    /// Starts the job that installs the leader's database snapshot. No other job may be running,
    /// because it could write to the old backend.
    pub(super) fn start_install(&mut self, metadata: SnapshotMetadata) {
        self.log_incoming_snapshot(&metadata, "applying snapshot");
        let files = self.files.clone();
        self.start_job(|snapshotter| FlushJob::install(Install { files, metadata }, snapshotter));
    }

    /// Switches to the store that was opened from the leader's database snapshot.
    pub(super) fn finish_install(&mut self, done: Installed) {
        let Installed { mut store, metadata } = done;
        assert!(
            metadata.index >= self.applied.index(),
            "a database snapshot must not undo applied entries"
        );

        store.set_identity(self.identity());
        store.inherit_counts(self.apply.counts());
        store.inherit_logins(self.applied.auth());
        *self.apply.store_mut() = store;

        if !failpoint::mutant!("retriedAfterSnapshot") {
            self.proposals.on_entries_skipped();
        }
        self.space.on_snapshot_installed();
        self.flush.retry_at_ms = None;

        self.restore_from_snapshot(&metadata);

        failpoint::point!("raftBeforeApplySnap");
        for message in self.install.finish() {
            self.send(message);
        }
        failpoint::point!("raftAfterApplySnap");

        self.process_deferred_syncs();
    }

    fn restore_from_snapshot(&mut self, metadata: &SnapshotMetadata) {
        self.log_incoming_snapshot(metadata, "applied snapshot");
        let (applied, _) = self.apply.store_mut().publish();

        if applied.auth().may_hide_revocation(self.applied.auth()) {
            self.out.push(Output::Tokens(TokenChange::AllInvalidated));
        }

        self.applied = applied.clone();
        self.out.push(Output::Replaced { applied });

        self.leases.restore(&self.applied, self.config.lease_checkpoint_ms);

        self.flush.snapshot_index = metadata.index;
        self.flush.durable_snapshot_index = metadata.index;
        self.flush.last_flush_ms = self.now_ms;

        self.members_changed();
    }
}
