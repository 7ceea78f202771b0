//! Checks that a member's consistent index never decreases, even across a crash. Also checks that
//! all members apply the same entries, and only those that are durable where they must be.

use crate::cluster::node::Node;
use crate::cluster::world::World;
use api::raft::{Entry, EntryKind};
use member::WalTask;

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
        let last = self.visible(id)?.index();

        for index in first..=last.0 {
            let node = &self.nodes[&id];
            let Some(entry) = newest_entry(node, index) else {
                let is_in_raft_snapshot =
                    index <= node.shadow.base() && index <= self.history.last_index();
                if is_in_raft_snapshot {
                    continue;
                }
                return Err(format!("{id:x} applied entry {index}, which is not in its WAL"));
            };

            let is_ahead = !node.shadow.is_durable(index, entry.term.0);
            if is_ahead && (node.is_replica || entry.kind != EntryKind::Normal) {
                return Err(format!("{id:x} applied entry {index} before its own WAL had it"));
            }
            self.report.applied_ahead += u64::from(is_ahead);

            let is_new = self.history.record_applied(entry).map_err(|e| format!("{id:x}: {e}"))?;
            if is_new {
                self.lease_checker.update(self.history.newest(), now_us).map_err(|e| {
                    format!("{e}, by {:?}", self.history.at(index).map(|c| &c.entry))
                })?;
                self.check_min_history()?;
            }
            if is_ahead {
                self.check_quorum(index)?;
            }
        }

        Ok(())
    }

    /// Checks that the WAL of member `id` has the entry at `index`, which a flush is about to
    /// write.
    pub(in crate::cluster) fn check_flush(&self, id: u64, index: u64) -> Result<(), String> {
        let term = self.history.at(index).map_or(0, |committed| committed.entry.term.0);
        if index > 0 && !self.nodes[&id].shadow.is_durable(index, term) {
            return Err(format!("{id:x} flushes entry {index} before its own WAL has it"));
        }
        Ok(())
    }
}

/// Returns the entry at `index` that `node` has last passed to its WAL writer.
fn newest_entry(node: &Node, index: u64) -> Option<&Entry> {
    let tasks = node.process.iter().flat_map(|process| &process.queued_wal_tasks);
    let mut queued = tasks.flat_map(|task| match task {
        WalTask::Append(message) => message.entries.as_slice(),
        _ => &[],
    });

    queued.rfind(|entry| entry.index.0 == index).or_else(|| node.shadow.entry(index))
}
