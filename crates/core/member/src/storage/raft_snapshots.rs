//! Decides when to write a `.snap` file, which allows old WAL segments to be released, and when to
//! delete the old files.

use super::backend_writer::DISK_FULL_RETRY_MS;
use super::flush_job::{Purge, RaftSnapshotFile};
use crate::Config;
use api::LogIndex;
use api::raft::{Snapshot, SnapshotMetadata};
use store::Applied;
use wal::snap::Snapshotter;

/// Interval between purges of WAL segments and `.snap` files that exceed their retention limits
/// (etcd `purgeFileInterval`).
pub const PURGE_INTERVAL_MS: u64 = 30_000;

/// Builds the contents of a `.snap` file: the membership as of the last applied entry.
pub(crate) fn raft_snapshot(applied: &Applied) -> Snapshot {
    Snapshot {
        data: store::v2_snapshot_json(applied).into(),
        metadata: SnapshotMetadata {
            conf_state: applied.conf_state().clone(),
            index: applied.index(),
            term: applied.term(),
        },
    }
}

/// The schedule of the member's raft snapshots on disk.
#[derive(Debug)]
pub struct RaftSnapshots {
    snapshotter: Snapshotter,
    /// Index of the newest WAL snapshot record.
    index: LogIndex,
    /// Index of the newest WAL snapshot record that is durable. At most `index`.
    durable_index: LogIndex,
    /// Bytes of entries appended to the WAL since the last raft snapshot was triggered.
    appended_bytes: u64,
    /// Whether a raft snapshot is wanted regardless of how many entries follow the last one.
    is_forced: bool,
    /// Earliest time to write a `.snap` file, after one did not fit on the disk.
    retry_at_ms: u64,
    next_purge_ms: u64,
    is_purge_due: bool,
}

impl RaftSnapshots {
    /// Starts the schedule after the durable raft snapshot at `index`.
    pub fn new(snapshotter: Snapshotter, index: LogIndex, now_ms: u64) -> RaftSnapshots {
        RaftSnapshots {
            snapshotter,
            index,
            durable_index: index,
            appended_bytes: 0,
            is_forced: false,
            retry_at_ms: 0,
            next_purge_ms: now_ms + PURGE_INTERVAL_MS,
            is_purge_due: false,
        }
    }

    /// Returns the index of the newest raft snapshot.
    pub fn index(&self) -> LogIndex {
        self.index
    }

    /// Returns the bytes of entries that the WAL has received since one was last triggered.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Makes the next flush start soon, and write a `.snap` file.
    pub fn force(&mut self) {
        self.is_forced = true;
    }

    pub fn is_forced(&self) -> bool {
        self.is_forced
    }

    /// Returns whether a raft snapshot is forced, or more than `--snapshot-count` entries were
    /// applied since the last one (etcd `shouldSnapshotToDisk`), or fewer entries that exceed
    /// `Tuning::snapshot_bytes`.
    pub fn is_due(&self, now_ms: u64, config: &Config, applied: LogIndex) -> bool {
        if now_ms < self.retry_at_ms {
            return false;
        }

        let entries = applied.ahead_of(self.index);
        let is_too_large = entries > 0 && self.appended_bytes > config.tuning.snapshot_bytes;
        self.is_forced || entries > config.snapshot_count || is_too_large
    }

    /// Takes the raft snapshot that is due. Returns `None` if the newest one already covers
    /// `applied`.
    pub fn take(&mut self, applied: &Applied) -> Option<RaftSnapshotFile> {
        self.is_forced = false;
        if applied.index() <= self.index {
            return None;
        }

        self.appended_bytes = 0;
        let snapshotter = self.snapshotter.clone();
        Some(RaftSnapshotFile { snapshotter, snapshot: raft_snapshot(applied) })
    }

    /// Records that the WAL has synced `bytes` of new entries.
    pub fn on_appended(&mut self, bytes: u64) {
        self.appended_bytes += bytes;
    }

    /// Records that the `.snap` file for `index` is durable. Its WAL record is not yet.
    pub fn on_saved(&mut self, index: LogIndex) {
        assert!(index > self.index, "raft snapshot {index} follows {}", self.index);
        self.index = index;
    }

    /// Records that the WAL record for `index` is durable.
    pub fn on_recorded(&mut self, index: LogIndex) {
        assert!(index <= self.index, "raft snapshot {index} was recorded before it was saved");

        self.durable_index = index;
    }

    /// Schedules another attempt after a `.snap` file did not fit on the disk.
    pub fn on_postponed(&mut self, now_ms: u64) {
        self.is_forced = true;
        self.retry_at_ms = now_ms + DISK_FULL_RETRY_MS;
    }

    /// Records that the leader's snapshot at `index`, which the WAL has recorded, is installed.
    pub fn on_installed(&mut self, index: LogIndex) {
        assert!(index >= self.index, "installed snapshot {index} follows {}", self.index);

        self.index = index;
        self.durable_index = index;
    }

    /// Returns whether a purge interval has ended. The next job then purges the `.snap` files.
    pub fn tick_purge(&mut self, now_ms: u64) -> bool {
        if now_ms < self.next_purge_ms {
            return false;
        }

        self.next_purge_ms = now_ms + PURGE_INTERVAL_MS;
        self.is_purge_due = true;
        true
    }

    pub fn is_purge_due(&self) -> bool {
        self.is_purge_due
    }

    /// Takes the purge that is due, which keeps `max` files.
    pub fn take_purge(&mut self, max: usize, applied: LogIndex) -> Option<Purge> {
        if !self.is_purge_due {
            return None;
        }

        self.is_purge_due = false;
        let snapshotter = self.snapshotter.clone();
        Some(Purge { snapshotter, max, applied, recorded: self.durable_index })
    }
}
