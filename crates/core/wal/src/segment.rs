//! Naming, listing and opening of WAL segments.

use crate::WalError;
use crate::error::io_at;
use api::LogIndex;
use disk::{Disk, File, LockKind, OpenOptions};
use std::path::{Path, PathBuf};

/// Permission bits of segments.
pub(crate) const FILE_MODE: u32 = 0o600;

/// A parsed segment file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(crate) seq: u64,
    /// First raft index that the segment may hold.
    pub(crate) index: LogIndex,
}

impl SegmentName {
    pub(crate) fn parse(name: &str) -> Option<SegmentName> {
        let (seq, index) = name.strip_suffix(".wal")?.split_once('-')?;
        Some(SegmentName { seq: hex16(seq)?, index: LogIndex(hex16(index)?) })
    }

    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        dir.join(format!("{:016x}-{:016x}.wal", self.seq, self.index))
    }
}

/// Parses exactly 16 hexadecimal digits.
pub(crate) fn hex16(text: &str) -> Option<u64> {
    let is_hex16 = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
    if !is_hex16 {
        return None;
    }
    u64::from_str_radix(text, 16).ok()
}

/// An open WAL segment. Dropping it releases its lock, if any.
pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    pub(crate) path: PathBuf,
    pub(crate) file: Box<dyn File>,
}

impl std::fmt::Debug for Segment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(f)
    }
}

/// Lists the segments in the directory, oldest first. Other files are ignored.
pub(crate) fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    let names = disk.read_dir(dir).map_err(io_at(dir, "list"))?;
    let mut names: Vec<SegmentName> = names.iter().filter_map(|n| SegmentName::parse(n)).collect();
    names.sort_unstable();
    Ok(names)
}

/// Lists the segments from the last one that starts at or before `index`. Fails if their sequence
/// numbers have a gap.
pub(crate) fn list_from(
    disk: &dyn Disk,
    dir: &Path,
    index: LogIndex,
) -> Result<Vec<SegmentName>, WalError> {
    let mut names = list(disk, dir)?;
    if names.is_empty() {
        return Err(WalError::NotFound {
            dir: dir.to_path_buf(),
            reason: "no WAL segment in the directory",
        });
    }

    let reason = "no segment covers the start index";
    let first = names.iter().rposition(|n| n.index <= index);
    let first = first.ok_or(WalError::NotFound { dir: dir.to_path_buf(), reason })?;
    names.drain(..first);

    check_sequence(dir, &names)?;
    Ok(names)
}

/// Checks that the segments have consecutive sequence numbers.
pub(crate) fn check_sequence(dir: &Path, names: &[SegmentName]) -> Result<(), WalError> {
    for (previous, next) in names.iter().zip(names.iter().skip(1)) {
        if previous.seq.checked_add(1) != Some(next.seq) {
            let reason = format!("segment {:016x} follows segment {:016x}", next.seq, previous.seq);
            return Err(WalError::Gap { path: next.path(dir), offset: 0, reason });
        }
    }

    Ok(())
}

/// Opens a segment for reading, without a lock.
pub(crate) fn open_read(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
) -> Result<Segment, WalError> {
    let path = name.path(dir);
    let file = disk.open(&path, OpenOptions::read()).map_err(io_at(&path, "open"))?;
    Ok(Segment { name, path, file })
}

/// Opens a segment for writing and locks it.
pub(crate) fn open_locked(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
) -> Result<Segment, WalError> {
    let path = name.path(dir);
    let file = disk.open(&path, OpenOptions::write()).map_err(io_at(&path, "open"))?;
    lock(&path, file.as_ref())?;
    Ok(Segment { name, path, file })
}

pub(crate) fn lock(path: &Path, file: &dyn File) -> Result<(), WalError> {
    let is_acquired = file.try_lock(LockKind::OfdExclusive).map_err(io_at(path, "lock"))?;
    if !is_acquired {
        return Err(WalError::Locked { path: path.to_path_buf() });
    }
    Ok(())
}
