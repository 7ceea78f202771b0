//! Keeps the [digests](crate::digest) and the captured deltas in step with each applied entry.

use super::Store;
use crate::backend::RecordInfo;
use crate::backend::capture::PendingDeltas;
use crate::digest::hash_lease;
use crate::index::{Replaced, Rev};
use api::{LeaseId, Lineage};

/// Number of deltas and of writes for which a store keeps room.
const KEPT_CAPACITY: usize = 1024;

impl Store {
    /// Returns the fingerprint of the state after the request with this `id` and encoding.
    ///
    /// A machine that was cloned with its memory repeats the IDs of its original, so the contents
    /// count too. They are skipped if no backup needs them.
    pub(crate) fn fingerprint(&self, id: u64, encoded: &[u8]) -> u64 {
        match self.capture {
            Some(_) => id ^ u64::from(self.values.entry_crc(encoded)) << 32,
            None => 0,
        }
    }

    /// Ends the delta of the entry that has just been applied.
    pub(crate) fn end_delta(&mut self) {
        if let Some(capture) = &mut self.capture {
            self.state.update_data_digest(self.live);
            capture.ends.push((self.state.point(), capture.writes.len()));
        }
    }

    /// Returns one delta for each entry applied since the previous call, if
    /// [`crate::Options::capture_writes`] is set.
    pub fn take_deltas(&mut self) -> PendingDeltas {
        let Some(capture) = &mut self.capture else { return PendingDeltas::default() };
        let end = capture.ends.last().map_or(0, |(_, end)| *end);

        // Draining sizes the result exactly, and keeps the buffers for the next entries.
        #[expect(clippy::drain_collect)]
        let ends = capture.ends.drain(..).collect();
        let writes = capture.writes.drain(..end).collect();
        capture.ends.shrink_to(KEPT_CAPACITY);
        capture.writes.shrink_to(KEPT_CAPACITY);
        PendingDeltas { ends, writes }
    }

    /// Takes the value that a write has replaced out of the data digest.
    pub(crate) fn retire_value(&mut self, replaced: Replaced) {
        if self.capture.is_some()
            && let Some(record) = replaced.current.and_then(|value| self.record_info(value.rev))
        {
            self.live.toggle_record(&record);
        }
    }

    /// Looks up a record without reading the backend.
    fn record_info(&self, rev: Rev) -> Option<RecordInfo> {
        let backend = &self.state.backend;
        let unflushed = backend.active.revs.get(&rev).or_else(|| backend.frozen.revs.get(&rev));
        unflushed.map(|record| record.info).or_else(|| self.records.get(rev))
    }

    /// Adds a new lease to both digests, or removes one that ends.
    pub(crate) fn toggle_lease(&mut self, id: LeaseId, ttl: i64) {
        self.contents.toggle_lease(id);
        self.live.toggle(hash_lease(id, ttl));
    }

    /// Returns the lineage of a history that starts with this state. The store must have no
    /// unflushed changes.
    ///
    /// Only current values count, so the result does not change while a compaction runs.
    ///
    /// # Panics
    /// Panics if a change of a key is unflushed.
    pub fn origin(&self) -> Lineage {
        let backend = &self.state.backend;
        let is_flushed = backend.active.revs.is_empty() && backend.frozen.revs.is_empty();
        assert!(is_flushed, "the origin cannot cover unflushed records");

        self.state.origin(&self.records)
    }

    /// Computes the digests of a store that has just been opened. It has a data digest only if it
    /// captures its writes.
    pub(super) fn restore_digests(&mut self) {
        for record in self.records.iter_from(Rev::default()) {
            self.contents.toggle_record(&record);
        }
        for (id, _) in self.state.leases.iter() {
            self.contents.toggle_lease(*id);
        }
        self.record_digest();

        if self.capture.is_some() {
            self.live = self.state.hash_live_records(&self.records);
            for (id, lease) in self.state.leases.iter() {
                self.live.toggle(hash_lease(*id, lease.ttl));
            }
            self.state.update_data_digest(self.live);
        }
    }

    /// Records the state digest of the current state. No entry may be partially applied.
    pub(crate) fn record_digest(&mut self) {
        assert!(!self.has_partial_apply(), "a partially applied entry has no digest");

        let mut is_compacting = self.compaction.is_some();
        if failpoint::mutant!("digestDuringCompaction") {
            is_compacting = false;
        }
        if !is_compacting {
            self.state.record_digest(self.contents, self.live_keys.count);
        }
    }
}
