//! Keeps each lease's set of keys in step with the key index, which has the lease of each key.
//!
//! Invariant: the index names a lease for a key if and only if the key is in that lease's set.

use super::Store;
use super::verify::violation;
use crate::error::Error;
use crate::state::Attached;
use crate::tree::{Builder, Strings};
use api::LeaseId;
use std::collections::BTreeMap;

impl Store {
    /// Returns the lease to which a record with the lease `id` attaches its key. That is none if
    /// the lease does not exist.
    pub(crate) fn attachable(&self, id: LeaseId) -> LeaseId {
        let exists = id != LeaseId::NONE && self.state.leases.get(&id).is_some();
        if exists { id } else { LeaseId::NONE }
    }

    /// Moves `key` from the set of one lease to that of another. Either may be none.
    pub(crate) fn move_key(&mut self, key: &[u8], from: LeaseId, to: LeaseId) {
        if from == to {
            return;
        }

        if from != LeaseId::NONE {
            self.with_lease(from, |lease| _ = lease.keys.remove(key));
            self.state.memory_counts.attached_keys -= 1;
            self.state.memory_counts.attached_key_bytes -= key.len();
        }
        if to != LeaseId::NONE {
            self.with_lease(to, |lease| _ = lease.keys.insert(key, Attached));
            self.state.memory_counts.attached_keys += 1;
            self.state.memory_counts.attached_key_bytes += key.len();
        }
    }

    /// Fills the empty sets of the leases from the key index, and detaches the keys whose lease no
    /// longer exists.
    pub(crate) fn restore_attached(&mut self) {
        let mut sets = BTreeMap::<LeaseId, Builder<Strings, Attached>>::new();
        let mut orphans = Vec::new();

        for (key, history) in self.state.keys.iter_from(&[]) {
            if history.lease == LeaseId::NONE {
                continue;
            }
            if self.attachable(history.lease) == LeaseId::NONE {
                orphans.push(key.to_vec());
                continue;
            }

            sets.entry(history.lease).or_default().push(key, Attached);
            self.state.memory_counts.attached_keys += 1;
            self.state.memory_counts.attached_key_bytes += key.len();
        }

        for (id, keys) in sets {
            self.with_lease(id, |lease| lease.keys = keys.finish());
        }
        for key in orphans {
            self.state.keys.clear_lease(&key);
        }
    }

    /// Checks that the leases in the key index agree with the leases' key sets.
    pub(crate) fn verify_attached(&self) -> Result<(), Error> {
        let leases = self.state.leases.iter();
        let held = leases.flat_map(|(id, lease)| lease.keys.iter().map(|(key, _)| (key, *id)));
        let mut held: Vec<(&[u8], LeaseId)> = held.collect();
        held.sort_unstable();

        let indexed = self.state.keys.iter_from(&[]).map(|(key, history)| (key, history.lease));
        if !indexed.filter(|(_, lease)| *lease != LeaseId::NONE).eq(held) {
            return violation("the key index does not match the leases' key sets".into());
        }
        Ok(())
    }
}
