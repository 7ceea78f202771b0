//! The data digest, by which a backup names a state.
//!
//! It covers what a restore must reproduce: the live keys with their values and revisions, the
//! leases, and the users and roles without their passwords. Unlike a
//! [state digest](super::for_peers), it leaves out the history. It therefore exists during a
//! compaction too, and a restored database has the same one although its change files delete no old
//! versions.
//!
//! Backups store it, so a change to what it covers needs a new backup format.

use super::set_hash::{SetHash, mix};
use crate::backend::RecordTable;
use crate::index::Rev;
use crate::state::Applied;
use api::LeaseId;

/// Lease TTLs up to this many seconds count as equal. Each member raises a short TTL to 1.5 of its
/// own election timeouts, which are at most 50 s.
const EQUAL_TTLS_UP_TO: i64 = 75;

impl Applied {
    /// Returns the hash of the records that hold the current values. All must be in `records`.
    pub(crate) fn hash_live_records(&self, records: &RecordTable) -> SetHash {
        // A deleted key has version 0.
        let latest = self.keys.iter_from(&[]).map(|(_, history)| history.last);
        let mut live: Vec<Rev> = latest.filter(|item| item.version != 0).map(|i| i.rev).collect();
        live.sort_unstable();

        let mut hash = SetHash::default();
        let mut live = live.into_iter().peekable();
        for record in records.iter_from(Rev::default()) {
            while let Some(rev) = live.next_if(|rev| *rev <= record.rev) {
                if rev == record.rev {
                    hash.toggle_record(&record);
                }
            }
        }
        hash
    }

    /// Sets the data digest from `live`, the hash of the current values and the leases. It is never
    /// 0, which stands for unknown.
    pub(crate) fn update_data_digest(&mut self, live: SetHash) {
        let auth = &self.auth;
        let parts = [auth.revision(), auth.is_enabled().into(), auth.contents_hash.into()];
        self.data_digest = live.digest_with(parts).max(1);
    }
}

/// Returns a lease's element of the data digest.
pub fn hash_lease(id: LeaseId, ttl: i64) -> u64 {
    mix(id.0 as u64) ^ ttl.max(EQUAL_TTLS_UP_TO) as u64
}
