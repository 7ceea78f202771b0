//! Receives a database snapshot from the leader. It is written to a temporary file in the snapshot
//! directory and renamed once complete and durable. The next start removes partial files, whose
//! names begin with `tmp`.

use crate::db_snapshot_name;
use api::LogIndex;
use disk::{File, OpenOptions, SharedDisk};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Creates the files for the database snapshots that one member receives.
#[derive(Debug)]
pub struct SnapshotReceiver {
    disk: SharedDisk,
    dir: PathBuf,
    sync_bytes: u64,
    /// Counter for unique temporary file names. Two transfers with the same index can overlap when
    /// a leader is reelected, and late data from the first must not corrupt the second.
    next_transfer: AtomicU64,
}

impl SnapshotReceiver {
    /// Creates a receiver that writes to the snapshot directory `dir`, and syncs a file whenever
    /// `sync_bytes` of it are unsynced.
    pub fn new(disk: SharedDisk, dir: PathBuf, sync_bytes: u64) -> SnapshotReceiver {
        SnapshotReceiver { disk, dir, sync_bytes, next_transfer: AtomicU64::new(0) }
    }

    /// Starts receiving the database for the raft snapshot at `index`.
    ///
    /// # Errors
    /// The temporary file could not be created.
    pub fn begin(&self, index: LogIndex) -> io::Result<IncomingSnapshot> {
        let transfer = self.next_transfer.fetch_add(1, Ordering::Relaxed);
        let temporary = self.dir.join(format!("tmp.{index}.{transfer}"));

        // Restrict the file to its owner, because it becomes the backend, which holds every key and
        // the password hashes.
        let options = OpenOptions::create_new().mode(0o600);
        let file = self.disk.open(&temporary, options).map_err(failed("create", &temporary))?;

        Ok(IncomingSnapshot {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            sync_bytes: self.sync_bytes,
            index,
            file,
            temporary,
            written: 0,
            synced: 0,
        })
    }
}

/// A partially received database snapshot.
pub struct IncomingSnapshot {
    disk: SharedDisk,
    dir: PathBuf,
    sync_bytes: u64,
    /// The index of the raft snapshot.
    index: LogIndex,
    file: Box<dyn File>,
    temporary: PathBuf,
    written: u64,
    synced: u64,
}

impl std::fmt::Debug for IncomingSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("IncomingSnapshot").field(&self.temporary).finish()
    }
}

impl IncomingSnapshot {
    /// Returns the number of bytes received so far.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Appends `bytes` to the database.
    ///
    /// # Errors
    /// The disk failed or is full. The caller must [abandon](Self::abandon) the transfer.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.written).map_err(failed("write", &self.temporary))?;
        self.written += bytes.len() as u64;

        if self.written - self.synced >= self.sync_bytes {
            self.file.sync_data().map_err(failed("sync", &self.temporary))?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Makes the contents durable after the last write.
    ///
    /// # Errors
    /// The disk failed. The temporary file is removed.
    pub fn sync(self) -> io::Result<SyncedSnapshot> {
        if failpoint::mutant!("dbSnapshotSyncSkipped") {
            return Ok(SyncedSnapshot(self));
        }

        if let Err(e) = self.file.sync_all().map_err(failed("sync", &self.temporary)) {
            self.remove();
            return Err(e);
        }
        Ok(SyncedSnapshot(self))
    }

    /// Ends the transfer and removes the temporary file.
    pub fn abandon(self) {
        self.remove();
    }

    fn remove(&self) {
        // The server's disk frees the space of a large file only once its removal is durable.
        let removed =
            self.disk.remove_file(&self.temporary).and_then(|()| self.disk.sync_dir(&self.dir));
        if let Err(e) = removed {
            tracing::warn!(
                error = %e,
                path = %self.temporary.display(),
                "failed to remove partially received database snapshot"
            );
        }
    }
}

/// A complete and durable database snapshot that still has its temporary name.
#[derive(Debug)]
pub struct SyncedSnapshot(IncomingSnapshot);

impl SyncedSnapshot {
    pub(crate) fn path(&self) -> &Path {
        &self.0.temporary
    }

    /// Verifies the database, durably gives it its final name and returns its path. Raft may
    /// receive the `MsgSnap` only afterwards.
    ///
    /// # Errors
    /// The database does not match its raft snapshot, or the disk failed. The temporary file is
    /// removed.
    pub fn commit(self) -> io::Result<PathBuf> {
        let IncomingSnapshot { disk, dir, index, temporary, .. } = &self.0;
        let path = dir.join(db_snapshot_name(*index));

        let renamed = self
            .check_index()
            .and_then(|()| disk.rename(temporary, &path).map_err(failed("rename to", &path)));
        if let Err(e) = renamed {
            self.0.remove();
            return Err(e);
        }

        failpoint::point!("snapDBRenameBeforeDirSync");
        failpoint::point!("snapDBDirSyncError", |v| return Err(io::Error::other(v.to_string())));
        disk.sync_dir(dir).map_err(failed("sync", dir))?;
        Ok(path)
    }

    /// Checks that the database's consistent index matches the raft snapshot.
    ///
    /// A Go etcd leader that was killed may send a database that is ahead of its raft snapshot. It
    /// cannot be installed, because the entries in between would be missing from the WAL. The
    /// leader retries when the transfer fails.
    fn check_index(&self) -> io::Result<()> {
        if failpoint::mutant!("dbSnapshotIndexUnchecked") {
            return Ok(());
        }

        let IncomingSnapshot { disk, index, temporary, .. } = &self.0;
        let stored = store::read_consistent_index(disk.clone(), temporary)
            .map_err(io::Error::other)
            .map_err(failed("read", temporary))?;

        if stored != *index {
            return Err(io::Error::other(format!(
                "database snapshot has consistent index {stored}, but its raft snapshot has index \
                 {index}"
            )));
        }
        Ok(())
    }
}

/// Returns a function for `map_err` that adds the operation and the path to an I/O error.
fn failed<'a>(operation: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error + 'a {
    move |e| io::Error::new(e.kind(), format!("{operation} {}: {e}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use disk::{Fault, SimDisk, SimOptions};

    fn receiver() -> (SimDisk, SnapshotReceiver) {
        let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX });
        let receiver = SnapshotReceiver::new(disk.shared(), "/".into(), u64::MAX);
        (disk, receiver)
    }

    #[test]
    fn overlapping_transfers_use_separate_files() {
        let (disk, receiver) = receiver();

        let mut first = receiver.begin(LogIndex(7)).unwrap();
        first.write(b"of the fir").unwrap();
        let mut second = receiver.begin(LogIndex(7)).unwrap();
        second.write(b"sec").unwrap();
        first.write(b"st").unwrap();
        second.write(b"ond").unwrap();
        first.abandon();

        assert_eq!(disk.shared().read_dir(&receiver.dir).unwrap(), ["tmp.7.1"]);
        assert_eq!(disk.read_whole(&second.temporary).unwrap(), b"second");
        assert_eq!(disk.shared().metadata(&second.temporary).unwrap().mode, 0o600);
    }

    #[test]
    fn failed_transfers_leave_no_files() {
        let (disk, receiver) = receiver();
        let empty = receiver.begin(LogIndex(7)).unwrap().sync().unwrap();
        empty.commit().unwrap_err();

        disk.inject(Fault::Sync { after: 0 });
        receiver.begin(LogIndex(7)).unwrap().sync().unwrap_err();

        assert!(disk.shared().read_dir(&receiver.dir).unwrap().is_empty());
    }
}
