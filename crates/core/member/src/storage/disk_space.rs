//! Tracks free disk space, so that the member rejects writes before the disk fills up. A WAL append
//! that failed for lack of space would be fatal.

use crate::storage::wal_writer::LOW_SPACE_SEGMENTS;
use crate::{Member, WalSynced};
use api::LogPosition;
use api::raft::Message;

/// The space that the WAL and the backend have left.
#[derive(Debug)]
pub struct DiskSpace {
    /// Whether the WAL has space for requests that add data.
    wal_has_space: bool,
    /// Whether the next WAL segment could be preallocated.
    wal_can_preallocate: bool,
    /// Bytes guaranteed to fit in the WAL, as of the last sync.
    wal_free_bytes: u64,
    /// Value of `wal_free_bytes` when an append last did not fit, or 0. Puts are rejected until
    /// more than this is free.
    wal_free_at_reject: u64,
    /// Where the log ended when the leader's entries or database last did not fit on a disk.
    left_behind_at: Option<LogPosition>,
    /// Bytes of entries queued for the WAL writer and not yet synced.
    wal_inflight_bytes: u64,
    /// Bytes of accepted entries that raft has not yet returned in a `Ready`.
    wal_reserved_bytes: u64,
    /// Whether the backend can take more data and still keep its reserve.
    backend_has_space: bool,
    /// Whether a write has not fit since the last call of `take_shortage`.
    was_short: bool,
    /// Size in bytes to which the backend file can grow, as of the last tick or flush.
    backend_capacity: u64,
    /// Free space on the backend's disk in bytes, as of the last tick or flush.
    available: u64,
    /// Size of a WAL segment in bytes.
    pub segment_bytes: u64,
}

impl DiskSpace {
    /// Assumes unlimited space until the first WAL sync reports the real amount.
    pub fn new(segment_bytes: u64) -> DiskSpace {
        DiskSpace {
            wal_has_space: true,
            wal_can_preallocate: true,
            wal_free_bytes: u64::MAX,
            wal_free_at_reject: 0,
            left_behind_at: None,
            wal_inflight_bytes: 0,
            wal_reserved_bytes: 0,
            backend_has_space: true,
            was_short: false,
            backend_capacity: u64::MAX,
            available: u64::MAX,
            segment_bytes,
        }
    }

    /// Returns whether both the WAL and the backend have space for new data.
    pub fn has_space(&self) -> bool {
        self.wal_has_space && self.backend_has_space
    }

    /// Returns whether space is lacking now, or a write has not fit since the previous call. A disk
    /// can reject large writes and still pass a later measurement.
    pub fn take_shortage(&mut self) -> bool {
        let was_short = std::mem::take(&mut self.was_short);
        was_short || !self.has_space()
    }

    /// Returns the number of bytes that fit in the WAL, as of the last sync.
    pub fn wal_free_bytes(&self) -> u64 {
        self.wal_free_bytes
    }

    /// Returns the bytes of entries that are queued for the WAL writer and not yet synced.
    pub fn wal_inflight_bytes(&self) -> u64 {
        self.wal_inflight_bytes
    }

    pub fn is_wal_full(&self) -> bool {
        !self.wal_has_space
    }

    /// Returns whether the disk of the WAL or of the backend is full or nearly full.
    pub fn is_low(&self) -> bool {
        !self.has_spare_bytes(0)
    }

    /// Returns whether neither disk would be nearly full with `bytes` more beside the backend.
    pub fn has_spare_bytes(&self, bytes: u64) -> bool {
        let needed = bytes.saturating_add(LOW_SPACE_SEGMENTS * self.segment_bytes);
        self.has_space() && self.wal_can_preallocate && self.available >= needed
    }

    /// Reserves `bytes` in the WAL and returns whether they fit. An append that needs a new segment
    /// on a full disk would be fatal.
    ///
    /// After a failure, puts are rejected until the free space grows. The remaining space is kept
    /// for requests such as deletes and compactions.
    pub fn reserve_wal_space(&mut self, bytes: u64) -> bool {
        let needed = self.wal_inflight_bytes + self.wal_reserved_bytes + bytes;
        if needed > self.wal_free_bytes {
            self.wal_has_space = false;
            self.wal_free_at_reject = self.wal_free_bytes.max(self.wal_free_at_reject);
            return false;
        }

        self.wal_reserved_bytes += bytes;
        true
    }

    /// Records that a database snapshot replaced the backend. The next tick checks the free space
    /// again.
    pub fn on_snapshot_installed(&mut self) {
        self.backend_has_space = true;
    }

    /// Records that raft passed `bytes` of entries to the WAL writer. They now count as in flight,
    /// so the space reserved by `reserve_wal_space` is released.
    pub fn on_ready_drained(&mut self, bytes: u64) {
        self.wal_inflight_bytes += bytes;
        self.wal_reserved_bytes = 0;
    }

    /// Updates the WAL's free space from the measurements that the WAL writer reports after a sync.
    pub fn on_wal_synced(&mut self, done: &WalSynced) {
        self.wal_free_bytes = done.free_bytes;
        self.wal_can_preallocate = done.can_preallocate;

        if done.free_bytes > self.wal_free_at_reject {
            self.wal_free_at_reject = 0;
        }

        self.wal_has_space =
            done.has_space && self.wal_free_at_reject == 0 && self.wal_free_bytes > 0;
        self.wal_inflight_bytes = self.wal_inflight_bytes.saturating_sub(done.appended_bytes);
    }
}

impl<T> Member<T> {
    /// Returns whether this follower's log cannot grow, because a disk is too full for what the
    /// leader sends. Its watchers would stay silent, so clients must use other members.
    pub fn is_left_behind(&self) -> bool {
        self.space.left_behind_at == Some(self.raft.last_position())
    }

    /// Records that entries or a database snapshot that end at `offered` were dropped for lack of
    /// disk space. If the log lacks them, the member is left behind until it grows again.
    pub(crate) fn on_no_space_for(&mut self, offered: LogPosition) {
        let last = self.raft.last_position();
        if offered > last {
            self.space.left_behind_at = Some(last);
        }
    }

    /// Reacts to an `append` that was dropped for lack of memory. That passes with the next flush,
    /// unless the backend's disk is full.
    pub(crate) fn on_no_memory_for(&mut self, append: &Message) {
        let cannot_flush = self.writer.is_disk_full() || !self.has_space_for_flush();
        if cannot_flush && let Some(last) = append.entries.last() {
            self.on_no_space_for(last.position());
        }
    }

    /// Measures the free disk space, and updates whether the backend can take more data.
    pub(crate) fn measure_disk_space(&mut self) {
        // Read the length first, so that a concurrent flush cannot make its growth count twice.
        let len = self.applied.file_len();
        let available = self.files.disk.available(&self.files.layout.snap).unwrap_or(u64::MAX);

        // The WAL may take a segment at any time. Rely on that space only for a few flushes, which
        // the reserve can absorb.
        let at_risk = available.min((self.config.flush_bytes as u64).saturating_mul(8));
        let usable = available.saturating_sub(self.space.segment_bytes).max(at_risk);

        self.space.available = available;
        self.space.backend_capacity = len.saturating_add(usable);
        self.space.backend_has_space =
            !self.writer.is_disk_full() && (self.backend_fits(0) || self.may_flush_make_space());
    }

    /// Returns whether the disk has space for a request that adds `bytes` of data.
    pub(crate) fn has_space_for(&mut self, bytes: u64) -> bool {
        // Measure again before rejecting, because space may have been freed since the last tick.
        if self.space.backend_has_space && !self.backend_fits(bytes) {
            self.measure_disk_space();
            self.space.backend_has_space &= self.backend_fits(bytes);
        }

        self.space.was_short |= !self.space.has_space();
        self.space.has_space()
    }

    /// Returns whether only the estimate for the writes that are not in pages yet could reject the
    /// next one. Their real size is known after the flush.
    pub(crate) fn is_space_uncertain(&self) -> bool {
        !self.backend_fits(self.config.max_request_bytes as u64)
            && self.space.has_space()
            && self.may_flush_make_space()
    }

    /// Returns whether many writes await their flush, and fit if they fill their pages.
    fn may_flush_make_space(&self) -> bool {
        let status = self.apply.status();
        let unapplied = self.uncommitted_bytes();
        let needed = status.size_in_use as u64 + unapplied as u64 + status.reserve_bytes;
        status.new_bytes + unapplied > self.config.max_request_bytes
            && needed <= self.space.backend_capacity
            && self.decides_on_space()
    }

    /// The leader decides for a follower's writes, which the other disks may have room for.
    pub(crate) fn decides_on_space(&self) -> bool {
        self.leader_term.is_some() || !self.has_peers()
    }

    /// Returns whether all accepted writes and `bytes` more leave the backend's reserve unused.
    pub(crate) fn backend_fits(&self, bytes: u64) -> bool {
        let status = self.apply.status();
        // Data that is not in pages yet counts twice, because pages can be half empty.
        // `size_in_use` already includes unflushed data once.
        let unapplied = self.uncommitted_bytes() as u64 + bytes;
        let needed = status.size_in_use as u64 + status.new_bytes as u64 + 2 * unapplied;
        needed + status.reserve_bytes <= self.space.backend_capacity
    }

    /// Returns whether a flush may fit on the disk if it uses the reserve. A flush that cannot fit
    /// is not started, and its changes remain in the WAL and in memory.
    pub(crate) fn has_space_for_flush(&mut self) -> bool {
        self.measure_disk_space();
        let capacity = self.applied.file_len().saturating_add(self.space.available);
        self.apply.status().size_in_use as u64 <= capacity
    }
}
