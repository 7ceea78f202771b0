//! Checks that acknowledged writes are durable on a majority, and that what a member recovers at
//! startup is durable. The `shadow_wal` module checks that durable entries survive a crash.

use crate::cluster::faults::DATABASE;
use crate::cluster::world::World;
use api::Term;
use disk::SimDisk;
use member::WalTask;
use std::path::{Path, PathBuf};

/// Checks that no WAL data exists only in the page cache, because a restarted member treats its
/// whole WAL as durable. Random power losses would rarely expose such data, because it is usually
/// rewritten or no longer needed by then.
///
/// # Errors
/// Fails if a failed sync left WAL data that never reached the disk.
pub fn check_wal(disk: &SimDisk) -> Result<(), String> {
    for path in segments(disk) {
        if let Some(at) = disk.first_lost_write(&path) {
            return Err(format!("byte {at} of {} is only in the page cache", path.display()));
        }
    }
    Ok(())
}

/// Checks that the directory entry of every WAL segment is durable. Random power losses would
/// rarely expose an unsynced entry, because creating or purging a segment syncs the directory.
///
/// # Errors
/// Fails if the directory has not been synced since a segment was renamed into it.
pub fn check_segment_names(disk: &SimDisk) -> Result<(), String> {
    match segments(disk).find(|path| !disk.is_name_durable(path)) {
        Some(path) => Err(format!("the directory entry of {} is not durable", path.display())),
        None => Ok(()),
    }
}

/// Checks that the backend's meta pages are durable, because a restarted member reuses the pages
/// that their commit has freed. Random power losses would rarely come before the next flush.
///
/// # Errors
/// Fails if a killed process has left a commit that is still only in the page cache.
pub fn check_meta_pages(disk: &SimDisk, page_size: u32) -> Result<(), String> {
    if !disk.is_content_durable(Path::new(DATABASE), 0..2 * page_size as usize) {
        return Err("a meta page of the backend is only in the page cache".into());
    }
    Ok(())
}

fn segments(disk: &SimDisk) -> impl Iterator<Item = PathBuf> + use<> {
    disk.list().into_iter().filter(|path| path.extension().is_some_and(|ext| ext == "wal"))
}

impl World {
    /// Checks that member `id` compacts its log only up to a durable, committed entry. While it
    /// applies ahead, its disk can lack an applied entry, or hold an older term's at that index.
    pub(in crate::cluster) fn check_compacted_log(&mut self, id: u64) -> Result<(), String> {
        let durable_log = self.process(id).member.raft().storage();
        let index = durable_log.snapshot().metadata.index.0;
        let term = durable_log.snapshot().metadata.term;
        if index > durable_log.last_index().0 {
            return Err(format!("{id:x} compacted its log up to entry {index}, beyond its WAL"));
        }

        match self.history.at(index) {
            Some(committed) if committed.entry.term != term => Err(format!(
                "{id:x} compacted its log up to entry {index} of term {term}, which is not committed"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that member `id` has applied no append that arrived while more than a quarter of the
    /// limit on unflushed changes was waiting for its WAL. `tasks` are those of its latest step.
    pub(in crate::cluster) fn check_distance_from_wal(
        &mut self,
        id: u64,
        tasks: &[WalTask],
    ) -> Result<(), String> {
        let first_appended = tasks.iter().filter_map(|task| match task {
            WalTask::Append(message) => message.entries.first().map(|entry| entry.index.0),
            _ => None,
        });

        let process = self.process(id);
        if let Some(first) = first_appended.min() {
            process.append_starts.split_off(&first);
            process.append_starts.insert(first);
        }
        let applied = process.member.applied().index().0;
        let Some(&start) = process.append_starts.range(..=applied).next_back() else {
            return Ok(());
        };

        let waiting = self.nodes[&id].shadow.synced() + 1..start;
        let waiting = waiting.filter_map(|index| self.history.at(index));
        let bytes: usize = waiting.map(|committed| committed.entry.data.len()).sum();
        if bytes > self.plan.unflushed_bytes / 4 {
            return Err(format!("{id:x} applied entry {start} with {bytes} bytes not in its WAL"));
        }
        Ok(())
    }

    /// Checks that the acknowledged entry at `index` is durable on a majority of voters.
    pub(in crate::cluster) fn check_quorum(&mut self, index: u64) -> Result<(), String> {
        let term = self.history.at(index).map_or(Term(0), |committed| committed.entry.term);
        // The WAL of a removed member is no longer available, so assume that it had the entry.
        let has_entry = |id: &&u64| match self.nodes.get(*id) {
            Some(node) => node.shadow.is_durable(index, term.0),
            None => self.retired.contains(*id),
        };
        let has_majority =
            |voters: &Vec<u64>| voters.iter().filter(has_entry).count() > voters.len() / 2;

        let voter_sets = self.history.voter_sets(index, self.plan.members);
        self.report.quorum_checks += 1;
        if !voter_sets.iter().any(has_majority) {
            return Err(format!(
                "entry {index} is not durable on a majority of any voter set in {voter_sets:x?}"
            ));
        }
        Ok(())
    }
}
