//! WAL errors. Each message gives the location of the problem and a remedy.

use api::{LogIndex, Term};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// An error reading or writing the WAL. All variants are fatal for the member.
#[derive(Debug)]
pub enum WalError {
    /// The WAL contains corrupted data.
    Corrupt { path: PathBuf, offset: u64, reason: String },
    /// A crash left the last record partially written. Only [`crate::Wal::open`] repairs this.
    TornTail { path: PathBuf, offset: u64 },
    /// Two segments belong to different members or clusters.
    MetadataConflict { path: PathBuf, offset: u64 },
    /// The WAL has no record of the raft snapshot at which replay should start.
    SnapshotNotFound { dir: PathBuf, index: LogIndex, term: Term },
    /// The WAL records the starting raft snapshot with a different term than expected.
    SnapshotMismatch {
        path: PathBuf,
        offset: u64,
        index: LogIndex,
        term: Term,
        expected_term: Term,
    },
    /// Another process holds the lock on the file.
    Locked { path: PathBuf },
    /// The sequence of entries or segments has a gap.
    Gap { path: PathBuf, offset: u64, reason: String },
    /// The directory contains no WAL, or no segment covers the start index.
    NotFound { dir: PathBuf, reason: &'static str },
    /// The directory for a new WAL contains an unrelated file.
    DirNotEmpty { dir: PathBuf, name: String },
    /// The record to append exceeds the maximum record size.
    TooLarge { bytes: u64, limit: u64 },
    /// An earlier write or sync failed, so the state on disk is unknown.
    Poisoned { path: PathBuf },
    /// A file system operation failed.
    Io { path: PathBuf, op: &'static str, source: io::Error },
}

impl WalError {
    /// Returns whether the error was caused by a full disk or an exceeded disk quota.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, WalError::Io { source, .. } if disk::is_full(source))
    }

    /// Returns whether a part of the WAL is invalid or missing.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            WalError::Corrupt { .. }
                | WalError::Gap { .. }
                | WalError::SnapshotNotFound { .. }
                | WalError::SnapshotMismatch { .. }
                | WalError::NotFound { .. }
        )
    }

    /// Returns whether the device failed to read a file.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, WalError::Io { op: "read", source, .. } if disk::is_device_error(source))
    }

    pub(crate) fn corrupt(path: &Path, offset: u64, reason: impl Into<String>) -> WalError {
        WalError::Corrupt { path: path.to_path_buf(), offset, reason: reason.into() }
    }
}

/// Returns a `map_err` closure that adds the path and the operation to an I/O error.
pub(crate) fn io_at<'a>(
    path: &'a Path,
    op: &'static str,
) -> impl FnOnce(io::Error) -> WalError + 'a {
    move |source| WalError::Io { path: path.to_path_buf(), op, source }
}

impl fmt::Display for WalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WalError::Corrupt { path, offset, reason } => write!(
                f,
                "wal: {} is corrupted at offset {offset}: {reason}. Remove this member and add it \
                 again, or restore a backup of the data directory",
                path.display()
            ),
            WalError::TornTail { path, offset } => write!(
                f,
                "wal: the last record of {} (offset {offset}) is incomplete after a crash. Start \
                 the member to repair it",
                path.display()
            ),
            WalError::MetadataConflict { path, offset } => write!(
                f,
                "wal: conflicting metadata found in {} at offset {offset}: the directory contains \
                 segments from different members. Remove those that belong to other members",
                path.display()
            ),
            WalError::SnapshotNotFound { dir, index, term } => write!(
                f,
                "wal: snapshot not found: {} has no record of the snapshot at index {index}, term \
                 {term}. Restore the WAL that belongs to this data directory",
                dir.display()
            ),
            WalError::SnapshotMismatch { path, offset, index, term, expected_term } => write!(
                f,
                "wal: snapshot mismatch: {} at offset {offset} records the snapshot at index \
                 {index} with term {term}, not {expected_term}. Restore the WAL that belongs to \
                 this data directory",
                path.display()
            ),
            WalError::Locked { path } => write!(
                f,
                "wal: file already locked: another process has {} open. Stop it, or use another \
                 data directory",
                path.display()
            ),
            WalError::Gap { path, offset, reason } => write!(
                f,
                "wal: {} at offset {offset}: {reason}. Restore the missing segments, or remove \
                 this member and add it again",
                path.display()
            ),
            WalError::NotFound { dir, reason } => {
                write!(f, "wal: file not found: {}: {reason}", dir.display())
            }
            WalError::DirNotEmpty { dir, name } => write!(
                f,
                "wal: cannot create a WAL in {}: the directory contains {name:?}. Use a directory \
                 that is empty or does not exist yet",
                dir.display()
            ),
            WalError::TooLarge { bytes, limit } => {
                write!(
                    f,
                    "wal: a record of {bytes} bytes is larger than the limit of {limit} bytes"
                )
            }
            WalError::Poisoned { path } => write!(
                f,
                "wal: an earlier write or sync of {} failed. Check the disk and restart the member",
                path.display()
            ),
            WalError::Io { path, op, source } if path.extension().is_some_and(|e| e == "snap") => {
                write!(
                    f,
                    "snap: cannot {op} {}: {source}. Check the disk's health, free space and \
                     permissions",
                    path.display()
                )
            }
            WalError::Io { path, op, source } => write!(
                f,
                "wal: cannot {op} {}: {source}. Check the disk's health, free space and \
                 permissions",
                path.display()
            ),
        }
    }
}

impl std::error::Error for WalError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            WalError::Io { source, .. } => Some(source),
            _ => None,
        }
    }
}
