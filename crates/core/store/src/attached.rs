//! In-memory map from key to lease, like `itemMap` in Go etcd's lessor. Every put, delete and
//! keys-only read needs the key's current lease, and reading it from the value could require disk
//! I/O.
//!
//! Invariant: `attached` maps a key to a lease if and only if the key is in that lease's key set.
//! Keys without a lease use no memory here.

use crate::applied::Attached;
use crate::store::Store;
use crate::tree::Weighted;
use crate::verify::violation;
use api::LeaseId;

impl Weighted for LeaseId {}

impl Store {
    /// Attaches the key to `lease`, detaching it from any other. If `lease` is 0 or unknown, the
    /// key is only detached.
    pub(crate) fn attach(&mut self, key: &[u8], lease: LeaseId) {
        if lease == LeaseId::NONE || self.state.leases.get(&lease).is_none() {
            return self.detach(key);
        }

        let attached = &mut self.state.attached;
        if attached.get(key) == Some(&lease) {
            return;
        }

        match attached.insert(key, lease) {
            Some(before) => self.with_lease(before, |l| _ = l.keys.remove(key)),
            None => self.state.memory_counts.attached_key_bytes += key.len(),
        }
        self.with_lease(lease, |l| _ = l.keys.insert(key, Attached));
    }

    /// Detaches the key from its lease, if it has one.
    pub(crate) fn detach(&mut self, key: &[u8]) {
        if let Some(lease) = self.state.attached.remove(key) {
            self.state.memory_counts.attached_key_bytes -= key.len();
            self.with_lease(lease, |l| {
                l.keys.remove(key);
            });
        }
    }

    /// Checks that the key-to-lease map agrees with the leases' key sets.
    pub(crate) fn verify_attached(&self) -> Result<(), crate::Error> {
        let leases = self.state.leases.iter();
        let held = leases.flat_map(|(id, lease)| lease.keys.iter().map(|(key, _)| (key, *id)));
        let mut held: Vec<(&[u8], LeaseId)> = held.collect();
        held.sort_unstable();

        if !self.state.attached.iter().map(|(key, id)| (key, *id)).eq(held) {
            return violation("the key-to-lease map does not match the leases' key sets".into());
        }
        Ok(())
    }
}
