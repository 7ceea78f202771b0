//! Decides how much of the raft log is kept for followers, in memory and in the WAL.
//!
//! ```text
//!  discarded │ evicted: read from the WAL │ in memory, applied │ unapplied
//! ```
//!
//! A follower that needs a discarded entry gets a database snapshot. Evicted entries are therefore
//! kept for as long as they are the smaller transfer. Followers keep those within `--max-wals` too,
//! because the leader changes during a rolling restart. [`super::catch_up`] sends them.

use crate::Member;
use api::LogIndex;
use api::raft::{Snapshot, SnapshotMetadata};
use bytes::Bytes;
use raft::MemoryStorage;
use raft::progress::{Progress, ProgressState};

/// Number of applied entries between compactions of the in-memory raft log (etcd
/// `memorySnapshotCount`).
pub const RELEASE_ENTRIES: u64 = 100;
/// Bytes that an entry takes in the WAL beyond its encoding, at most.
const WAL_OVERHEAD: u64 = wal::RECORD_OVERHEAD_BYTES as u64;
/// Minimum number of bytes of the WAL that are retained for a follower with a database snapshot.
const TRANSFER_BYTES_MIN: u64 = 1 << 30;
/// Multiple of the database's size that is retained for a follower with a database snapshot. A
/// transfer that is faster than the writes ends before they have added that size. The follower then
/// reads the database up to twice, to compare and to install it.
const TRANSFER_FACTOR: u64 = 4;

/// How far a follower may fall behind before it needs a database snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogRetention {
    /// By [`crate::Config::catchup_entries`], as in Go etcd.
    Entries,
    /// Also by the size of the database, within the segments that the WAL keeps anyway.
    ExistingSegments,
    /// Also by the size of the database, for which the leader keeps more segments.
    ExtraSegments,
}

/// Returns the index up to which evicted entries must be discarded so that the others take at most
/// `max_bytes`, if each takes `overhead` bytes more than its encoding.
fn oldest_excess(storage: &MemoryStorage, max_bytes: u64, overhead: u64) -> LogIndex {
    let mut low = storage.first_index() - 1;
    let mut high = storage.first_resident_index() - 1;

    while low < high {
        let middle = low + (high - low) / 2;
        if storage.evicted_bytes_after(middle, overhead) <= max_bytes {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}

impl<T> Member<T> {
    /// Returns the first entry whose WAL segment must be kept for a follower, beyond `--max-wals`.
    pub(crate) fn first_retained_index(&self) -> Option<LogIndex> {
        if self.retains_for_absent_follower() {
            return Some(self.raft.storage().first_index());
        }
        self.first_index_after_transfer()
    }

    /// Returns the first entry that is retained for a follower with a snapshot, if there is one.
    fn first_index_after_transfer(&self) -> Option<LogIndex> {
        let retained_after = self.outgoing_snapshots.retained_after()?;
        let storage = self.raft.storage();

        // Retention ends when it has taken as much disk space as the WAL has left.
        let max_bytes = self.db_bytes().saturating_mul(TRANSFER_FACTOR).max(TRANSFER_BYTES_MIN);
        let max_bytes = max_bytes.min(self.space.wal_free_bytes());
        let fits = storage.evicted_bytes_after(retained_after, WAL_OVERHEAD) <= max_bytes;
        fits.then(|| storage.first_index().max(retained_after + 1))
    }

    /// Returns whether this leader keeps extra segments for a follower that needs evicted entries.
    /// They must leave space for the copy that a defragmentation writes.
    fn retains_for_absent_follower(&self) -> bool {
        let storage = self.raft.storage();
        let evicted = storage.first_index()..storage.first_resident_index();

        // After an election, a follower that is absent or cannot sync has no match index. One that
        // is being probed may need any entry before `next`.
        let needs_evicted = |progress: &Progress| match progress.state {
            ProgressState::Probe => progress.next >= storage.first_index(),
            ProgressState::Replicate => {
                evicted.contains(&progress.next) || evicted.contains(&(progress.match_index + 1))
            }
            ProgressState::Snapshot => false,
        };

        // A running defragmentation has already taken a part of its space.
        let size_in_use = self.apply.status().size_in_use.unsigned_abs();
        let copy_bytes = size_in_use.saturating_sub(self.writer.copied_bytes());

        self.config.tuning.log_retention == LogRetention::ExtraSegments
            && self.leader_term.is_some()
            && self.space.has_spare_bytes(copy_bytes)
            && storage.evicted_bytes_after(LogIndex(0), WAL_OVERHEAD) <= self.space.wal_free_bytes()
            && self.raft.progress().any(|(_, progress)| needs_evicted(progress))
    }

    /// Returns the bytes of the WAL that `--max-wals` keeps at least. One segment may be empty.
    fn wal_bytes_kept(&self) -> u64 {
        match self.config.max_wals as u64 {
            0 => u64::MAX,
            segments => (segments - 1).saturating_mul(self.space.segment_bytes),
        }
    }

    /// Returns the size that a database snapshot would have, in bytes.
    pub(super) fn db_bytes(&self) -> u64 {
        let status = self.apply.status();
        status.size.max(status.size_in_use).unsigned_abs()
    }

    pub(crate) fn tick_log_compaction(&mut self) {
        self.prune_sent_snapshots();
        self.compact_log();
    }

    /// Evicts applied entries from memory, and discards those that are not kept for followers.
    pub(crate) fn compact_log(&mut self) {
        let Some(snapshot) = self.due_log_snapshot() else { return };
        let index = snapshot.metadata.index;

        let first_after_transfer = self.first_index_after_transfer();
        let retained_entries = first_after_transfer.map_or(0, |first| (index + 1).ahead_of(first));
        let kept_entries = self.config.catchup_entries.max(retained_entries);

        let storage = self.raft.storage_mut();
        storage.set_snapshot(snapshot);
        storage.evict(index, kept_entries, self.config.tuning.max_log_bytes);

        let last_discarded = self.last_index_to_discard(index, first_after_transfer);
        self.raft.storage_mut().compact(last_discarded);
    }

    /// Returns the raft snapshot up to which the log should be compacted now, if it should.
    fn due_log_snapshot(&self) -> Option<Snapshot> {
        let storage = self.raft.storage();
        let is_too_large = storage.bytes() > self.config.tuning.max_log_bytes;
        if !is_too_large && self.first_index_after_transfer().is_some() {
            return None;
        }

        // After a restart the backend can be ahead of raft's applied index. Do not compact entries
        // that raft has yet to deliver.
        if self.raft.basic_status().applied < self.applied.index() {
            return None;
        }

        // A conf change is applied only when it is durable, so none lies between the two indexes.
        let index = self.applied.index().min(self.raft.stable_index()?);

        let has_withheld_entries =
            (storage.first_index()..index).contains(&self.versions.last_withheld_index);
        let due_index = storage.snapshot().metadata.index + self.config.release_entries;
        if index < due_index && !is_too_large && !has_withheld_entries {
            return None;
        }

        let conf_state = self.applied.conf_state().clone();
        let mut metadata = SnapshotMetadata { index, term: storage.term(index)?, conf_state };
        if failpoint::mutant!("evictionBeforeDurable") {
            metadata.index = self.applied.index();
            metadata.term = self.applied.term();
        }
        Some(Snapshot { data: Bytes::new(), metadata })
    }

    /// Returns the last entry that no follower should get, in a log that is applied up to `index`.
    fn last_index_to_discard(
        &self,
        index: LogIndex,
        first_after_transfer: Option<LogIndex>,
    ) -> LogIndex {
        let storage = self.raft.storage();

        // These entries are worth less than a database snapshot, or must not be sent.
        let max_bytes = match self.config.tuning.log_retention {
            LogRetention::Entries => 0,
            LogRetention::ExistingSegments | LogRetention::ExtraSegments => self.db_bytes(),
        };
        let beyond_catchup = index.saturating_sub(self.config.catchup_entries);
        let mut unwanted = oldest_excess(storage, max_bytes, 0).min(beyond_catchup);
        unwanted = unwanted.max(self.versions.last_withheld_index.min(index));
        if let Some(first) = first_after_transfer {
            unwanted = unwanted.min(first - 1);
        }

        // These entries cannot be read from the WAL.
        let mut unreadable = self.catch_up.last_ambiguous.min(storage.first_resident_index() - 1);
        if self.first_retained_index().is_none() {
            let max_bytes = self.wal_bytes_kept().saturating_sub(storage.bytes() as u64);
            unreadable = unreadable.max(oldest_excess(storage, max_bytes, WAL_OVERHEAD));
        }

        unwanted.max(unreadable)
    }
}
