//! Persists raft entries and hard state in the WAL, then releases the raft messages that had to
//! wait for them.
//!
//! ```text
//! Member ── WalTask, in order ──► WalWriter ── execute, execute, sync ──► WalSynced ──► Member
//! ```
//!
//! Invariant: a response is released only after everything buffered before it is synced. All
//! appends queued between two syncs share one `fdatasync` (group commit). A failed write or sync is
//! fatal and poisons the WAL.

use crate::{Fatal, Layout, Provenance};
use api::raft::{Entry, HardState, Message, Snapshot, SnapshotMetadata};
use api::{LogIndex, MemberId, Term};
use disk::SharedDisk;
use wal::snap::Snapshotter;
use wal::{Wal, WalError, WalSnapshot};

/// If the next WAL segment cannot be allocated, the last 1/N of the current one is reserved for
/// requests that free space, such as deletes, lease revocations and compactions.
const CLEANUP_RESERVE_DIVISOR: u64 = 4;
/// On a full disk, the last 1/N of a WAL segment is reserved for writes that the member cannot
/// reject: its votes and internal proposals.
const INTERNAL_RESERVE_DIVISOR: u64 = 8;

/// Free disk space, in bytes, below which the free space is queried again after WAL syncs.
const LOW_SPACE_BYTES: u64 = 4 << 30;
/// Number of such queries per segment of entries, unless the disk is nearly full. What is appended
/// between two is a small part of the preallocated space, so most acknowledgments need no query.
const QUERIES_PER_SEGMENT: u64 = 1000;

/// A disk that has space for fewer WAL segments than this is nearly full. Old segments are then
/// deleted as early as possible, to leave the space to the backend.
pub const LOW_SPACE_SEGMENTS: u64 = 3;

/// A task for the WAL writer.
#[derive(Debug)]
pub enum WalTask {
    /// Persists a `MsgStorageAppend`: the leader's raft snapshot if any, entries, and the hard
    /// state if its term is not 0. The attached responses are released after the sync.
    Append(Message),
    /// Like `Append`, for a message that only raises the commit index. It is merely buffered until
    /// the next sync, so it may wait for the next task.
    Commit(Message),
    /// Syncs the WAL, including the commit index. Required before writing a `.snap` file at that
    /// index.
    SyncAll,
    /// Does nothing, but reports when all earlier entries are durable. Tasks run in order, so that
    /// proves the index and the term of each.
    Barrier,
    /// Records a durable `.snap` file in the WAL and releases the older segments.
    Snapshot(WalSnapshot),
    /// Deletes released WAL segments and preallocates the next one, off the hot path. Those with
    /// the entries from `keep_from` on are kept for a follower, unless the disk is nearly full.
    Purge { keep_from: Option<LogIndex> },
    /// Checks whether the disk has free space again.
    CheckSpace,
    /// Replaces the provenance file. On a full disk, later tasks try again.
    Provenance(Box<Provenance>),
    /// Replaces the file of revision ages with these bytes. A failure is only logged.
    RevisionAges(Vec<u8>),
    /// Replaces the file of moves. A failure is only logged, because the next start tries again.
    Moves(crate::moves::Moves),
    /// Takes the damaged WAL segment with this sequence number out of use, if it is released.
    Retire(u64),
}

/// The combined result of the WAL tasks that one sync covered.
#[derive(Debug, Default)]
pub struct WalSynced {
    /// Raft responses, to peers and to this node, that may be delivered now that the data is
    /// durable.
    pub msgs_after_append: Vec<Message>,
    /// Whether a `WalTask::SyncAll` or a `WalTask::Barrier` has completed.
    pub all_synced: bool,
    /// Index of the newest local raft snapshot that was recorded in the WAL.
    pub recorded_snapshot: Option<LogIndex>,
    /// A raft snapshot from the leader that is now durable in the WAL. Its database must be
    /// installed before the local raft node processes `msgs_after_append`.
    pub received_snapshot: Option<SnapshotMetadata>,
    /// The voting rights in the provenance, if one has been saved.
    pub stored_rights: Option<crate::Rights>,
    /// Whether a `WalTask::Retire` has taken its segment out of use.
    pub has_retired_segment: bool,
    /// Whether the WAL has space for more data. False if the disk is full and the current segment
    /// is nearly full, because an append that needs a new segment would be fatal.
    pub has_space: bool,
    /// Whether the last attempt to extend the WAL or to preallocate its next segment succeeded.
    pub can_preallocate: bool,
    /// Number of entry bytes that are guaranteed to fit in the WAL.
    pub free_bytes: u64,
    /// Size of the appended entries in bytes, as estimated by `max_encoded_size`.
    pub appended_bytes: u64,
    /// How long the sync took in milliseconds, if the runtime measured it; otherwise 0.
    pub duration_ms: u64,
}

/// Returns an upper bound on the bytes that `entries` occupy in the WAL.
pub fn max_encoded_size(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| (entry.data.len() + wal::RECORD_OVERHEAD_BYTES) as u64).sum()
}

/// Owns the open WAL and executes `WalTask`s on it.
pub struct WalWriter {
    wal: Wal,
    hard_state: HardState,
    unsynced: bool,
    /// Maximum number of WAL segments to retain; 0 is unlimited.
    max_wals: usize,
    disk: SharedDisk,
    layout: Layout,
    /// The latest provenance, while the disk is too full to save it.
    unsaved_provenance: Option<Box<Provenance>>,
    /// Index of the newest raft snapshot recorded since the WAL was opened.
    newest_snapshot: LogIndex,
    /// Free disk space at the last query, in bytes.
    free_disk_bytes: u64,
    appended_since_check: u64,
    /// Whether preallocating the next WAL segment failed.
    preallocation_failed: bool,
    result: WalSynced,
}

impl WalWriter {
    /// Creates a WAL writer. `hard_state` is the last hard state stored in `wal`.
    pub fn new(
        wal: Wal,
        hard_state: HardState,
        max_wals: usize,
        disk: SharedDisk,
        layout: Layout,
    ) -> WalWriter {
        WalWriter {
            wal,
            hard_state,
            unsynced: false,
            max_wals,
            disk,
            layout,
            unsaved_provenance: None,
            newest_snapshot: LogIndex(0),
            free_disk_bytes: 0,
            appended_since_check: 0,
            preallocation_failed: false,
            result: WalSynced::default(),
        }
    }

    /// Executes a task. Appended data is not durable until `sync` is called.
    ///
    /// # Errors
    /// The disk failed.
    ///
    /// # Panics
    /// If the task records a raft snapshot beyond the commit index, because WAL readers would
    /// ignore that record. Also if it overwrites committed entries, or if its entries and hard
    /// state contradict each other or the WAL.
    pub fn execute(&mut self, task: WalTask) -> Result<(), Fatal> {
        match task {
            WalTask::Append(message) | WalTask::Commit(message) => self.append(message),
            WalTask::SyncAll => self.sync_all(),
            WalTask::Barrier => {
                self.result.all_synced = true;
                Ok(())
            }
            WalTask::Snapshot(snapshot) => self.record_snapshot(&snapshot),
            WalTask::Purge { keep_from } => self.purge_and_preallocate(keep_from),
            WalTask::CheckSpace => Ok(()),
            WalTask::Provenance(provenance) => {
                self.sync_before_side_file()?;

                // The WAL comes first, so that a copy of it never names an outdated lineage.
                self.wal.set_lineage(provenance.history.lineage)?;
                self.unsaved_provenance = Some(provenance);
                self.try_save_provenance()
            }
            WalTask::RevisionAges(bytes) => {
                self.sync_before_side_file()?;
                self.save_revision_ages(&bytes);
                Ok(())
            }
            WalTask::Moves(moves) => {
                if let Err(error) = moves.save(&self.disk, &self.layout) {
                    tracing::warn!(%error, "failed to record that members have moved");
                }
                Ok(())
            }
            WalTask::Retire(seq) => {
                self.result.has_retired_segment |= self.wal.retire(seq)?;
                Ok(())
            }
        }
    }

    /// Syncs the earlier entries, because a side file may describe them once they are applied.
    fn sync_before_side_file(&mut self) -> Result<(), Fatal> {
        if failpoint::mutant!("sideFileBeforeDurable") {
            return Ok(());
        }
        self.sync_appends()
    }

    /// Syncs the WAL if it has an unsynced entry, term or vote.
    fn sync_appends(&mut self) -> Result<(), Fatal> {
        if failpoint::mutant!("logSyncSkipped") {
            return Ok(());
        }

        if self.unsynced {
            self.wal.sync()?;
            self.unsynced = false;
            failpoint::point!("raftAfterSave");
        }
        Ok(())
    }

    fn save_revision_ages(&self, bytes: &[u8]) {
        let path = self.layout.revision_ages();
        if let Err(error) = self.disk.write_atomically(&path, bytes) {
            tracing::warn!(
                path = %path.display(),
                %error,
                "failed to save revision ages; a restart may delay auto-compaction"
            );
        }
    }

    fn save_provenance(&mut self) -> std::io::Result<()> {
        if let Some(provenance) = &self.unsaved_provenance {
            provenance.save(&self.disk, &self.layout)?;
            self.result.stored_rights = Some(provenance.rights);
            self.unsaved_provenance = None;
        }
        Ok(())
    }

    /// Saves the provenance unless the disk is full, because the member must keep running to free
    /// space.
    fn try_save_provenance(&mut self) -> Result<(), Fatal> {
        match self.save_provenance() {
            Err(e) if !disk::is_full(&e) => Err(Fatal::writing(&self.layout.provenance(), &e)),
            _ => Ok(()),
        }
    }

    fn append(&mut self, message: Message) -> Result<(), Fatal> {
        let state = match message.term {
            Term(0) => HardState::default(),
            term => HardState { term, vote: message.vote, commit: message.commit },
        };

        if let Some(snapshot) = message.snapshot {
            self.save_received_snapshot(snapshot)?;
        }
        self.buffer_in_wal(state, &message.entries)?;

        self.result.appended_bytes += max_encoded_size(&message.entries);
        self.result.msgs_after_append.extend(message.responses);
        Ok(())
    }

    /// Persists a raft snapshot received from the leader.
    ///
    /// As in Go etcd, the order is the `.snap` file, the WAL record, then the hard state that
    /// commits it. Readers ignore a record beyond the commit index, so a crash in between has no
    /// effect.
    fn save_received_snapshot(&mut self, snapshot: Snapshot) -> Result<(), Fatal> {
        assert!(
            snapshot.metadata.index > self.hard_state.commit,
            "received snapshot {} would discard entries committed up to {}",
            snapshot.metadata.index,
            self.hard_state.commit
        );

        // The backend must not become a copy before that fact is durable.
        self.save_provenance().map_err(|e| Fatal::writing(&self.layout.provenance(), &e))?;

        failpoint::point!("raftBeforeSaveSnap");
        Snapshotter::new(self.disk.clone(), &self.layout.snap).save(&snapshot)?;

        let metadata = snapshot.metadata;
        let record = WalSnapshot {
            index: metadata.index,
            term: metadata.term,
            conf_state: Some(metadata.conf_state.clone()),
        };
        self.wal.save_snapshot(&record)?;
        failpoint::point!("raftAfterSaveSnap");

        self.unsynced = true;
        self.newest_snapshot = metadata.index;
        self.result.received_snapshot = Some(metadata);
        Ok(())
    }

    /// Buffers entries and a hard state in the WAL. An empty hard state means unchanged.
    fn buffer_in_wal(&mut self, state: HardState, entries: &[Entry]) -> Result<(), Fatal> {
        let has_changed = !state.is_empty() && state != self.hard_state;
        if !has_changed && entries.is_empty() {
            return Ok(());
        }

        let effective_state = if has_changed { state } else { self.hard_state };
        self.assert_consistent(effective_state, entries);

        let unchanged = HardState { term: Term(0), vote: MemberId::NONE, commit: LogIndex(0) };
        let written_state = if has_changed { state } else { unchanged };
        self.wal.append(&written_state, entries)?;

        // A change of only the commit index needs no sync, because it can be recovered from the
        // quorum (raft's `MustSync`).
        let has_new_term_or_vote =
            has_changed && (state.term, state.vote) != (self.hard_state.term, self.hard_state.vote);
        if !entries.is_empty() || has_new_term_or_vote {
            self.unsynced = true;
        }

        if has_changed {
            self.hard_state = state;
        }
        Ok(())
    }

    /// Asserts that `entries` overwrite nothing that is committed and have no term above that of
    /// `state`, and that `state` commits nothing beyond the end of the WAL. `state` is the hard
    /// state in effect after the entries are written.
    fn assert_consistent(&self, state: HardState, entries: &[Entry]) {
        if let Some(Entry { index, .. }) = entries.first() {
            assert!(*index > self.hard_state.commit, "cannot overwrite committed entry {index}");
        }
        if let Some(Entry { index, term, .. }) = entries.last() {
            assert!(*term <= state.term, "entry {index} has term {term}, ahead of {state:?}");
        }

        let last = entries.last().map_or(self.wal.last_index(), |entry| entry.index);
        assert!(state.commit <= last, "{state:?} commits past the end of the WAL at {last}");
    }

    /// Calls [`WalWriter::execute`] for each task, and then [`WalWriter::sync`].
    ///
    /// # Errors
    /// The disk failed.
    pub fn execute_and_sync(&mut self, tasks: Vec<WalTask>) -> Result<WalSynced, Fatal> {
        for task in tasks {
            self.execute(task)?;
        }
        self.sync()
    }

    /// Syncs the WAL if required, and returns the result of all tasks since the previous call.
    ///
    /// # Errors
    /// The disk failed.
    pub fn sync(&mut self) -> Result<WalSynced, Fatal> {
        self.sync_appends()?;

        // Older segments can be released now that the hard state that commits the snapshot record
        // is durable.
        if let Some(received) = &self.result.received_snapshot {
            assert!(
                received.index <= self.hard_state.commit,
                "cannot release segments for uncommitted snapshot {}",
                received.index
            );
            self.wal.release_to(received.index)?;
            failpoint::point!("raftAfterWALRelease");
        }

        self.result.has_space = self.has_space();
        self.result.can_preallocate = !self.preallocation_failed;
        self.result.free_bytes = self.free_bytes();
        Ok(std::mem::take(&mut self.result))
    }

    fn sync_all(&mut self) -> Result<(), Fatal> {
        if !failpoint::mutant!("syncBeforeSnapshotSkipped") {
            self.wal.sync()?;
            self.unsynced = false;
        }
        self.result.all_synced = true;
        Ok(())
    }

    /// Records a local raft snapshot in the WAL, unless a newer one from the leader arrived while
    /// it was being written. Recording the older one last would make replay start before a gap in
    /// the entries.
    fn record_snapshot(&mut self, snapshot: &WalSnapshot) -> Result<(), Fatal> {
        let is_stale = snapshot.index < self.newest_snapshot;
        let is_stale = if failpoint::mutant!("olderSnapshotRecorded") { false } else { is_stale };
        if is_stale {
            return Ok(());
        }

        self.newest_snapshot = snapshot.index;
        assert!(
            self.hard_state.commit >= snapshot.index,
            "snapshot {} is past commit",
            snapshot.index
        );

        self.try_save_provenance()?;
        failpoint::point!("raftBeforeWALSaveSnaphot");
        self.wal.save_snapshot(snapshot)?;
        self.wal.release_to(snapshot.index)?;

        self.result.recorded_snapshot = Some(snapshot.index);
        Ok(())
    }

    fn purge_and_preallocate(&mut self, keep_from: Option<LogIndex>) -> Result<(), Fatal> {
        let kept = match keep_from {
            Some(index) if self.max_wals > 0 => self.max_wals.max(self.wal.segments_from(index)?),
            _ => self.max_wals,
        };
        self.wal.purge(kept)?;

        // If the disk is nearly full, delete the segments that only `--max-wals` retains. If
        // preallocation still fails, the WAL keeps working until the current segment is full.
        self.free_disk_bytes = self.wal.free_disk_bytes();
        self.appended_since_check = 0;
        let is_low = self.free_disk_bytes < LOW_SPACE_SEGMENTS * self.wal.segment_bytes();
        if self.max_wals > 0 {
            let is_full = is_low || self.preallocate().is_err();
            if is_full {
                self.wal.purge(1)?;
            }
        }

        if let Err(e) = self.preallocate() {
            tracing::error!(size = self.wal.segment_bytes(), error = %e, "failed to preallocate space when creating a new WAL");
        }

        self.try_save_provenance()
    }

    /// Extends the first segment while it is small, and afterward prepares the next one.
    fn preallocate(&mut self) -> Result<(), WalError> {
        let prepared = match self.wal.is_growing() {
            true => self.wal.grow(self.free_disk_bytes),
            false => self.wal.prepare_next(),
        };
        self.preallocation_failed = prepared.is_err();
        prepared
    }

    /// Returns whether the WAL has space for more data.
    ///
    /// The next segment is preallocated once the current one is half full. If that fails, enough
    /// remains to last until a backend flush releases older segments.
    fn has_space(&mut self) -> bool {
        let Some((left, allocated)) = self.wal.tail_space() else { return true };

        let is_nearly_full = left < allocated / CLEANUP_RESERVE_DIVISOR;
        let is_half_full = left < allocated / 2;
        if self.wal.is_growing() || is_nearly_full || (is_half_full && !self.preallocation_failed) {
            let prepared = self.preallocate();
            if prepared.is_ok() {
                return true;
            }
        }

        !is_nearly_full
    }

    /// Returns how many entry bytes are guaranteed to fit in the WAL. Queries the file system only
    /// when space may be low, or when little of it is preallocated.
    fn free_bytes(&mut self) -> u64 {
        self.appended_since_check += self.result.appended_bytes;
        let expected_free = self.free_disk_bytes.saturating_sub(self.appended_since_check);
        let is_recent = self.result.appended_bytes > 0
            && self.appended_since_check < self.wal.segment_bytes() / QUERIES_PER_SEGMENT
            && self.result.has_space
            && expected_free > LOW_SPACE_SEGMENTS * self.wal.segment_bytes();
        if !is_recent && (expected_free < LOW_SPACE_BYTES || self.wal.is_growing()) {
            self.free_disk_bytes = self.wal.free_disk_bytes();
            self.appended_since_check = 0;
        }

        // Ignore the reported free space if preallocation failed, because it can fail even when
        // bytes are free.
        let cannot_grow = self.wal.is_growing() && self.preallocation_failed;
        let available =
            if self.result.has_space && !cannot_grow { self.free_disk_bytes } else { 0 };
        let reserve = self.wal.tail_bytes() / INTERNAL_RESERVE_DIVISOR;
        self.wal.append_capacity(available).saturating_sub(reserve)
    }

    /// Syncs and closes the WAL, and removes the preallocated segment.
    ///
    /// # Errors
    /// The disk failed.
    pub fn close(mut self) -> Result<(), Fatal> {
        self.wal.sync()?;
        self.wal.close()?;
        Ok(())
    }
}
