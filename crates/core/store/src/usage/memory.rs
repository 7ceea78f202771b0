//! Estimates the memory of the store's state.
//!
//! The estimates derive from counts and not from the allocator, so they are the same in every run,
//! and do not depend on what clients are doing at the time.

use crate::error::exhausted;
use crate::state::Applied;

/// Bytes of a key's entry in the index without the key, including its share of the tree's nodes.
const KEY_BYTES: usize = 84;

/// Additional bytes of a key that has older revisions.
const HISTORY_BYTES: usize = 64;

/// Bytes of a revision in its key's history and in the record table.
const REVISION_BYTES: usize = 16;

/// Bytes of a lease in the store and in the lessor.
const LEASE_BYTES: usize = 640;

/// Bytes that attach a key to a lease, without the copy of the key.
const ATTACHMENT_BYTES: usize = 16;

/// Bytes of the backend file for each byte of page checksums.
const BYTES_PER_CHECKSUM_BYTE: u64 = 1024;

const AUTH_TOO_LARGE: api::Error = exhausted(
    "etcdserver: the users and roles have filled their memory; delete some, or raise --memory-limit",
);

impl Applied {
    /// Estimates the memory that grows with the database, in bytes: the key index with all
    /// uncompacted revisions, the leases, and the checksums. Values are not in memory.
    pub fn index_bytes(&self) -> usize {
        // Nodes reserve space for further keys.
        let key_bytes = self.keys.key_bytes() + self.memory_counts.attached_key_bytes;
        let keys = key_bytes + key_bytes / 4 + self.keys.len() * KEY_BYTES;

        let history =
            self.keys.with_history() * HISTORY_BYTES + self.memory_counts.records * REVISION_BYTES;
        let leases =
            self.leases.len() * LEASE_BYTES + self.memory_counts.attached_keys * ATTACHMENT_BYTES;
        let checksums = self.backend.view.size() / BYTES_PER_CHECKSUM_BYTE;

        keys + history + leases + checksums as usize
    }

    /// Returns the number of stored revisions of all keys.
    pub fn record_count(&self) -> usize {
        self.memory_counts.records
    }

    /// Empties the page cache, to free memory for requests.
    pub fn clear_cache(&self) {
        self.backend.view.clear_cache();
    }

    /// Checks that users, roles or permissions may be added. NOSPACE does not stop those.
    ///
    /// # Errors
    /// `ResourceExhausted` if they use a twelfth of [`crate::MemoryLimits::state`].
    pub fn check_auth_memory(&self) -> Result<(), api::Error> {
        let fits = self.auth.memory_bytes <= self.memory_limits.state / 12;
        if fits { Ok(()) } else { Err(AUTH_TOO_LARGE) }
    }
}
