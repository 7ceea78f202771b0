//! The data digest, by which a backup names a state.
//!
//! It covers what a restore must reproduce: the live keys with their values and revisions, the
//! leases, and the users and roles without their passwords. Unlike a [state digest](crate::digest),
//! it leaves out the history. It therefore exists during a compaction too, and a restored database
//! has the same one although its change files delete no old versions.
//!
//! Backups store it, so a change to what it covers needs a new backup format.

use crate::Store;
use crate::digest::{SetHash, mix};
use crate::index::{Replaced, Rev};
use crate::records::RecordInfo;
use api::LeaseId;

/// Lease TTLs up to this many seconds count as equal. Each member raises a short TTL to 1.5 of its
/// own election timeouts, which are at most 50 s.
const EQUAL_TTLS_UP_TO: i64 = 75;

impl Store {
    /// Returns the hash of the records that hold the current values. All must be flushed.
    pub(crate) fn hash_live_records(&self) -> SetHash {
        // A deleted key has version 0.
        let latest = self.state.keys.iter_from(&[]).map(|(_, history)| history.last);
        let mut live: Vec<Rev> = latest.filter(|item| item.version != 0).map(|i| i.rev).collect();
        live.sort_unstable();

        let mut hash = SetHash::default();
        let mut live = live.into_iter().peekable();
        for record in self.records.iter_from(Rev::default()) {
            while let Some(rev) = live.next_if(|rev| *rev <= record.rev) {
                if rev == record.rev {
                    hash.toggle_record(&record);
                }
            }
        }
        hash
    }

    /// Computes the data digest of a store that has just been opened, if it captures its writes.
    pub(crate) fn restore_data_digest(&mut self) {
        if self.capture.is_none() {
            return;
        }

        self.live = self.hash_live_records();
        for (id, lease) in self.state.leases.iter() {
            self.live.toggle(hash_lease(*id, lease.ttl));
        }
        self.update_data_digest();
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

    /// Sets the data digest of the current state. It is never 0, which stands for unknown.
    pub(crate) fn update_data_digest(&mut self) {
        let auth = &self.state.auth;
        let parts = [auth.revision(), auth.is_enabled().into(), auth.contents_hash().into()];
        self.state.data_digest = self.live.digest_with(parts).max(1);
    }
}

fn hash_lease(id: LeaseId, ttl: i64) -> u64 {
    mix(id.0 as u64) ^ ttl.max(EQUAL_TTLS_UP_TO) as u64
}
