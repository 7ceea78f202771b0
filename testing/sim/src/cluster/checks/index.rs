//! Checks that a member's consistent index never decreases, even across a crash, and never passes
//! the durable end of its WAL. Also checks that all members apply the same entries.

use crate::cluster::world::World;
use api::LogIndex;

/// Checks that the consistent index has not decreased from `before`, an earlier published or
/// persisted value.
pub fn check_order(before: u64, now: u64) -> Result<(), String> {
    if now < before {
        Err(format!("consistent index decreased from {before} to {now}"))
    } else {
        Ok(())
    }
}

impl World {
    /// Adds the entries that member `id` applied from index `first` to the history, checking that
    /// they match what other members applied.
    pub(in crate::cluster) fn record_applied(&mut self, id: u64, first: u64) -> Result<(), String> {
        let now_us = self.queue.now_us();
        let node = &self.nodes[&id];
        let last = self.visible(id)?.index();
        if last > LogIndex(node.shadow.synced()) {
            return Err(format!(
                "{id:x} applied entry {last}, but its WAL is durable only up to {}",
                node.shadow.synced()
            ));
        }

        for index in first..=last.0 {
            let node = &self.nodes[&id];
            let Some(entry) = node.shadow.entry(index) else {
                let is_in_raft_snapshot =
                    index <= node.shadow.base() && index <= self.history.last_index();
                if is_in_raft_snapshot {
                    continue;
                }
                return Err(format!("{id:x} applied entry {index}, which is not in its WAL"));
            };

            let is_new = self.history.record_applied(entry).map_err(|e| format!("{id:x}: {e}"))?;
            if is_new {
                self.lease_checker.update(self.history.newest(), now_us).map_err(|e| {
                    format!("{e}, by {:?}", self.history.at(index).map(|c| &c.entry))
                })?;
                self.check_min_history()?;
            }
        }

        Ok(())
    }
}
