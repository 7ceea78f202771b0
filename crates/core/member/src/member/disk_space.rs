//! Tracks free disk space, so that the member rejects writes before the disk fills up. A WAL append
//! that failed for lack of space would be fatal.

use crate::WalSynced;

/// The space that the WAL and the backend have left.
#[derive(Debug)]
pub struct DiskSpace {
    /// Whether the WAL has space for requests that add data.
    wal_has_space: bool,
    /// Whether the next WAL segment could be preallocated.
    wal_has_next_segment: bool,
    /// Bytes guaranteed to fit in the WAL, as of the last sync.
    wal_free_bytes: u64,
    /// Value of `wal_free_bytes` when an append last did not fit, or 0. Puts are rejected until
    /// more than this is free.
    wal_free_at_reject: u64,
    /// Whether the leader's latest entries were dropped because the WAL is full. A local proposal
    /// could then not be applied here, so its client would get no response.
    wal_dropped_entries: bool,
    /// Bytes of entries queued for the WAL writer and not yet synced.
    wal_inflight_bytes: u64,
    /// Bytes of accepted entries that raft has not yet returned in a `Ready`.
    wal_reserved_bytes: u64,
    /// Whether the disk had enough space the last time a backend flush was due.
    backend_has_space: bool,
}

impl DiskSpace {
    /// Assumes unlimited space until the first WAL sync reports the real amount.
    pub fn new() -> DiskSpace {
        DiskSpace {
            wal_has_space: true,
            wal_has_next_segment: true,
            wal_free_bytes: u64::MAX,
            wal_free_at_reject: 0,
            wal_dropped_entries: false,
            wal_inflight_bytes: 0,
            wal_reserved_bytes: 0,
            backend_has_space: true,
        }
    }

    /// Returns whether both the WAL and the backend have space for new data.
    pub fn has_space(&self) -> bool {
        self.wal_has_space && self.backend_has_space
    }

    pub fn is_wal_full(&self) -> bool {
        !self.wal_has_space
    }

    /// Returns whether the WAL is full, or will be at the end of its current segment.
    pub fn is_wal_low(&self) -> bool {
        !self.wal_has_space || !self.wal_has_next_segment
    }

    pub fn is_backend_full(&self) -> bool {
        !self.backend_has_space
    }

    pub fn set_backend_has_space(&mut self, has_space: bool) {
        self.backend_has_space = has_space;
    }

    /// Returns whether the leader's latest entries were dropped because the WAL is full.
    pub fn has_dropped_entries(&self) -> bool {
        self.wal_dropped_entries
    }

    /// Reserves `bytes` in the WAL and returns whether they fit. An append that needs a new segment
    /// on a full disk would be fatal.
    ///
    /// After a failure, puts are rejected until the free space grows. The remaining space is kept
    /// for requests such as deletes and compactions.
    pub fn reserve_wal_space(&mut self, bytes: u64) -> bool {
        let accepted =
            self.wal_inflight_bytes + self.wal_reserved_bytes + bytes <= self.wal_free_bytes;
        match accepted {
            true => self.wal_reserved_bytes += bytes,
            false => {
                (self.wal_has_space, self.wal_free_at_reject) =
                    (false, self.wal_free_bytes.max(self.wal_free_at_reject))
            }
        }
        accepted
    }

    /// Records whether the entries of an append from the leader fit in the WAL. After entries were
    /// dropped, only an append that fits and is `contiguous` with the local log clears
    /// `wal_dropped_entries`, because any other leaves a gap.
    pub fn on_leader_append(&mut self, fits: bool, contiguous: bool) {
        self.wal_dropped_entries = !fits || self.wal_dropped_entries && !contiguous;
    }

    /// Records that a database snapshot replaced the backend and any dropped entries. The next
    /// flush checks the free space again.
    pub fn on_snapshot_installed(&mut self) {
        (self.wal_dropped_entries, self.backend_has_space) = (false, true);
    }

    /// Records that raft passed `bytes` of entries to the WAL writer. They now count as in flight,
    /// so the space reserved by `reserve_wal_space` is released.
    pub fn on_ready_drained(&mut self, bytes: u64) {
        self.wal_inflight_bytes += bytes;
        self.wal_reserved_bytes = 0;
    }

    /// Updates the WAL's free space from the measurements that the WAL writer reports after a sync.
    pub fn on_wal_synced(&mut self, done: &WalSynced) {
        (self.wal_free_bytes, self.wal_has_next_segment) = (done.free_bytes, done.has_next_segment);
        if done.free_bytes > self.wal_free_at_reject {
            (self.wal_free_at_reject, self.wal_dropped_entries) = (0, false);
        }
        self.wal_has_space =
            done.has_space && self.wal_free_at_reject == 0 && self.wal_free_bytes > 0;
        self.wal_inflight_bytes = self.wal_inflight_bytes.saturating_sub(done.appended_bytes);
    }
}
