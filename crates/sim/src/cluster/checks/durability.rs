//! What a client is told is durable at a majority, and so is what a member finds in its log and counts on. (That what was durable
//! is there after a crash, `shadow` sees to.)

use crate::cluster::world::World;
use disk::SimDisk;

/// A member that has come up takes its whole log for durable: nothing of it may be in the kernel's cache alone. Seeds seldom
/// cut the power before such a page is written again, or released.
///
/// # Errors
/// A failed sync has left something there.
pub fn check_log(disk: &SimDisk) -> Result<(), String> {
    let mut segments = disk.list().into_iter().filter(|path| path.extension().is_some_and(|ext| ext == "wal"));
    segments.try_for_each(|path| match disk.stranded(&path) {
        Some(at) => Err(format!("byte {at} of {} is in the kernel's cache alone", path.display())),
        None => Ok(()),
    })
}

impl World {
    /// What a client is told is durable at a majority.
    pub(in crate::cluster) fn check_quorum(&mut self, index: u64) -> Result<(), String> {
        let term = self.history.at(index).map_or(0, |c| c.entry.term);
        // What a member held that is gone, nobody knows.
        let holds = |id: &&u64| match self.nodes.get(*id) {
            Some(node) => node.shadow.holds(index, term),
            None => self.retired.contains(*id),
        };
        let electorates = self.history.electorates(index, self.plan.members);
        self.report.quorums += 1;
        match electorates.iter().any(|voters| voters.iter().filter(holds).count() > voters.len() / 2) {
            true => Ok(()),
            false => Err(format!("entry {index} is durable at no majority of any of {electorates:x?}")),
        }
    }
}
