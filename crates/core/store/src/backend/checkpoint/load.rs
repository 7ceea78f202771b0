//! Reads the index checkpoint at startup.

use super::format::{COMMIT, Decoder, END, KEYS, Position, RECORDS, invalid};
use super::writer::Journal;
use crate::backend::record_table::RecordInfo;
use crate::backend::restore::Restore;
use crate::index::{KeyHistory, KeyIndex, Rev, packed};
use crate::tree::{Builder, Strings};
use api::{LeaseId, Revision};
use bolt::{CommitId, FreePages};
use disk::{Disk, OpenOptions};
use std::path::Path;
use std::sync::Arc;
use std::{io, mem};

/// Reads the checkpoint at `path` up to the backend's last `commit`. Does not modify the file.
/// Returns `None` if the file is missing or damaged, or does not describe that commit.
pub fn load(
    disk: &dyn Disk,
    path: &Path,
    commit: CommitId,
) -> Option<(Restore, FreePages, Journal)> {
    let loaded = read(disk, path, commit);
    match &loaded {
        Ok(_) => tracing::info!(path = %path.display(), "loaded index checkpoint"),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(reason) => tracing::warn!(
            path = %path.display(),
            %reason,
            "ignored index checkpoint; rebuilding the key index from the database"
        ),
    }
    loaded.ok()
}

fn read(
    disk: &dyn Disk,
    path: &Path,
    commit: CommitId,
) -> io::Result<(Restore, FreePages, Journal)> {
    let file = disk.open(path, OpenOptions::write())?;

    let mut end = Position::start();
    let mut payload = Vec::new();
    let mut base_bytes = 0;
    let mut loader = Loader::default();
    while loader.commit != Some(commit) {
        end.read(&*file, &mut payload)?;
        // The frame of the first commit counts as part of the base.
        if loader.commit.is_none() {
            base_bytes = end.offset;
        }

        let frame = Decoder(&payload[1..]);
        let decoded = match payload[0] {
            KEYS => loader.keys(frame),
            RECORDS => loader.records(frame),
            END => loader.end_base(frame),
            COMMIT => loader.commit(frame),
            _ => None,
        };
        decoded.ok_or_else(|| invalid("the checkpoint's contents are inconsistent"))?;
    }

    let Loader { mut restore, free, compaction, mut deleted, .. } = loader;
    restore.finish_batch();

    // Replay the deletions that compactions have made since the base.
    let derived = &mut restore.derived;
    deleted.sort_unstable();
    derived.records.remove(&deleted);
    if !deleted.is_empty() {
        derived.keys.compact(compaction, &[], usize::MAX, Arc::make_mut(&mut derived.dropped));
    }

    Ok((restore, free, Journal { file, end, base_bytes }))
}

#[derive(Default)]
struct Loader {
    keys: Builder<Strings, KeyHistory>,
    /// The last key that was read. The builder requires ascending keys.
    last_key: Option<Vec<u8>>,
    restore: Restore,
    free: FreePages,
    /// The last commit that was read.
    commit: Option<CommitId>,
    /// The latest compaction that has deleted records since the base, and all records deleted.
    compaction: Revision,
    deleted: Vec<Rev>,
}

impl Loader {
    fn keys(&mut self, mut frame: Decoder<'_>) -> Option<()> {
        let mut key = Vec::new();
        while !frame.0.is_empty() {
            let shared_len = frame.uint()? as usize;
            key.truncate(shared_len);
            key.extend_from_slice(frame.bytes()?);

            if self.last_key.as_ref().is_some_and(|last| *last >= key) {
                return None;
            }
            self.last_key.get_or_insert_default().clone_from(&key);

            let mut history = KeyHistory::new(frame.item()?);
            while let chunk @ [_, ..] = frame.bytes()? {
                if !packed::is_valid(chunk) {
                    return None;
                }
                history.push_packed(chunk);
            }
            history.lease = LeaseId(frame.int()?);
            self.keys.push(&key, history);
        }
        Some(())
    }

    fn records(&mut self, mut frame: Decoder<'_>) -> Option<()> {
        while !frame.0.is_empty() {
            self.restore.derived.records.insert_chunk(frame.bytes()?);
        }
        Some(())
    }

    fn end_base(&mut self, mut frame: Decoder<'_>) -> Option<()> {
        let derived = &mut self.restore.derived;
        derived.revision = Revision(frame.int()?);
        let dropped = Arc::make_mut(&mut derived.dropped);
        for rev in frame.revs()? {
            dropped.insert(rev);
        }

        derived.keys = KeyIndex::new(mem::take(&mut self.keys).finish());
        Some(())
    }

    fn commit(&mut self, mut frame: Decoder<'_>) -> Option<()> {
        let pages = frame.allocation()?;
        let is_consistent = self.free.apply(&pages);
        if !is_consistent {
            return None;
        }
        self.commit = Some(pages.commit);

        self.compaction = self.compaction.max(Revision(frame.int()?));
        self.deleted.extend(frame.revs()?);

        while let Some(record) = RecordInfo::unpack(Revision(0), &mut frame.0) {
            let key = frame.bytes()?;
            let item = frame.item()?;
            let mut lease = LeaseId(frame.int()?);
            if failpoint::mutant!("journalLosesLeases") {
                lease = LeaseId::NONE;
            }
            self.restore.add(record, key, item, lease);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::checkpoint::format::Encoder;
    use crate::index::Item;

    fn accepts(keys: &[&str], history: &[u8]) -> bool {
        let mut frame = Encoder::default();
        for key in keys {
            frame.uint(0);
            frame.bytes(key.as_bytes());
            frame.item(&Item::default());
            frame.bytes(history);
            frame.bytes(&[]);
            frame.int(0);
        }

        Loader::default().keys(Decoder(&frame.0)).is_some()
    }

    #[test]
    fn truncated_history_and_unordered_keys_are_rejected() {
        assert!(accepts(&["a", "b"], &[1, 2, 3]));
        assert!(!accepts(&["a", "b"], &[1, 2]));
        assert!(!accepts(&["b", "a"], &[1, 2, 3]));
    }
}
