//! `.snap` files: raft snapshots on disk, `<term>-<index>.snap`, each a
//! `snappb.Snapshot{crc, data}`.
//!
//! Files are created atomically: a file is complete and synced before it gets its final name.

use crate::WalError;
use crate::error::io_at;
use crate::segment::hex16;
use api::LogIndex;
use api::pb::snappb;
use api::raft::Snapshot;
use bytes::Bytes;
use disk::{OpenOptions, SharedDisk};
use prost::Message as _;
use std::path::{Path, PathBuf};

/// Maximum size of a `.snap` file to read, in bytes. A real one contains only the membership and is
/// a few KB.
const SNAP_BYTES_MAX: u64 = 512 << 20;
/// Permission bits of `.snap` files before the umask, as in Go etcd.
const FILE_MODE: u32 = 0o666;

/// Saves, loads and purges the `.snap` files of a member.
#[derive(Clone, Debug)]
pub struct Snapshotter {
    disk: SharedDisk,
    dir: PathBuf,
}

/// Returns the name of the `.snap` file for the raft snapshot at this position.
pub fn file_name(term: api::Term, index: LogIndex) -> String {
    format!("{term:016x}-{index:016x}.snap")
}

impl Snapshotter {
    /// Creates a snapshotter for `dir`, the `member/snap` directory.
    pub fn new(disk: SharedDisk, dir: &Path) -> Snapshotter {
        Snapshotter { disk, dir: dir.to_path_buf() }
    }

    /// Durably saves a raft snapshot. Does nothing if the snapshot is empty.
    pub fn save(&self, snapshot: &Snapshot) -> Result<(), WalError> {
        if snapshot.is_empty() {
            return Ok(());
        }

        let data = Bytes::from(snapshot.encode());
        let crc = crc32c::crc32c(&data);
        let bytes = snappb::Snapshot { crc: Some(crc), data: Some(data) }.encode_to_vec();

        let name = file_name(snapshot.metadata.term, snapshot.metadata.index);
        let path = self.dir.join(&name);
        let temporary = self.dir.join(format!("tmp.{name}"));

        // A member with a full disk keeps trying, each time under a new name.
        if let Err(error) = self.write(&temporary, &bytes) {
            let _ = self.disk.remove_file(&temporary);
            return Err(error);
        }

        self.disk.rename(&temporary, &path).map_err(io_at(&path, "rename to"))?;
        if !failpoint::mutant!("snapNameSyncSkipped") {
            self.sync_dir()?;
        }
        Ok(())
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Result<(), WalError> {
        let options = OpenOptions::create().mode(FILE_MODE);
        let file = self.disk.open(path, options).map_err(io_at(path, "create"))?;
        file.set_len(0).map_err(io_at(path, "truncate"))?;
        file.write_at(bytes, 0).map_err(io_at(path, "write to"))?;

        if !failpoint::mutant!("snapSyncSkipped") {
            file.sync_all().map_err(io_at(path, "sync"))?;
        }
        Ok(())
    }

    /// Reads and verifies the `.snap` file with the given name.
    pub fn load(&self, name: &str) -> Result<Snapshot, WalError> {
        let path = self.dir.join(name);
        let bytes = self.disk.read(&path, SNAP_BYTES_MAX).map_err(io_at(&path, "read"))?;
        let broken = |reason: String| WalError::corrupt(&path, 0, reason);

        let wrapped =
            snappb::Snapshot::decode(bytes.as_slice()).map_err(|e| broken(e.to_string()))?;
        let crc = wrapped.crc();
        let data = wrapped.data.unwrap_or_default();
        if data.is_empty() || crc == 0 {
            return Err(broken("empty snapshot".to_owned()));
        }

        let computed = crc32c::crc32c(&data);
        if crc != computed {
            return Err(broken(format!("crc mismatch: computed {computed:08x}, stored {crc:08x}")));
        }

        Snapshot::decode(data).map_err(|e| broken(e.to_string()))
    }

    /// Returns the names of the `.snap` files, newest first.
    pub fn list(&self) -> Result<Vec<String>, WalError> {
        let mut names = self.names()?;
        names.retain(|n| is_snap(n));
        names.reverse();
        Ok(names)
    }

    /// Deletes the oldest `.snap` files in excess of `max` (0 keeps all). Also deletes received
    /// database snapshots at or below the `applied` index, which are obsolete.
    ///
    /// `recorded` is the index of the newest raft snapshot in the WAL. Its file is always kept
    /// because Go etcd restarts from it, even if crashes left newer files that the WAL does not
    /// record.
    pub fn purge(&self, max: usize, applied: LogIndex, recorded: LogIndex) -> Result<(), WalError> {
        let names = self.names()?;

        let snaps: Vec<&String> = names.iter().filter(|n| is_snap(n)).collect();
        let surplus = if max == 0 { 0 } else { snaps.len().saturating_sub(max) };
        let older = snaps[..surplus]
            .iter()
            .copied()
            .filter(|n| snap_index(n).is_some_and(|index| index < recorded));

        let db_snapshots =
            names.iter().filter(|n| db_snapshot_index(n).is_some_and(|index| index <= applied));

        let obsolete: Vec<&String> = older.chain(db_snapshots).collect();
        self.remove(&obsolete, "purged")
    }

    /// Deletes temporary files left by an interrupted snapshot save, snapshot transfer or defrag.
    /// Also deletes all received database snapshots except the one at `keep_index`; raft triggers a
    /// new transfer if it needs one.
    pub fn remove_orphans(&self, keep_index: Option<LogIndex>) -> Result<(), WalError> {
        let names = self.names()?;
        let is_leftover = |name: &&String| {
            let is_unwanted =
                db_snapshot_index(name).is_some_and(|index| Some(index) != keep_index);
            is_unwanted || name.starts_with("tmp") || name.starts_with("db.tmp")
        };

        let leftovers: Vec<&String> = names.iter().filter(is_leftover).collect();
        self.remove(&leftovers, "deleted orphaned file")
    }

    fn names(&self) -> Result<Vec<String>, WalError> {
        self.disk.read_dir(&self.dir).map_err(io_at(&self.dir, "list"))
    }

    /// Deletes the files durably, and logs `message` for each.
    fn remove(&self, names: &[&String], message: &str) -> Result<(), WalError> {
        for name in names {
            let path = self.dir.join(name);
            self.disk.remove_file(&path).map_err(io_at(&path, "remove"))?;
            tracing::info!(path = %path.display(), "{message}");
        }

        if names.is_empty() { Ok(()) } else { self.sync_dir() }
    }

    fn sync_dir(&self) -> Result<(), WalError> {
        self.disk.sync_dir(&self.dir).map_err(io_at(&self.dir, "sync"))
    }
}

fn is_snap(name: &str) -> bool {
    snap_index(name).is_some()
}

/// Parses the raft index from a file name of the form `<term>-<index>.snap`.
fn snap_index(name: &str) -> Option<LogIndex> {
    let (term, index) = name.strip_suffix(".snap")?.split_once('-')?;
    hex16(term)?;
    hex16(index).map(LogIndex)
}

/// Parses the applied index from the file name of a received database snapshot, `<index>.snap.db`.
fn db_snapshot_index(name: &str) -> Option<LogIndex> {
    hex16(name.strip_suffix(".snap.db")?).map(LogIndex)
}
