//! Receives a database snapshot from the leader. It is written to a temporary file in the snapshot
//! directory and renamed once complete and durable. The next start removes partial files, whose
//! names begin with `tmp`.

use disk::RealDisk;
use member::member::db_snapshot_name;
use rafthttp::DbSnapshotSink;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Bytes to write between syncs of an incoming snapshot. Syncing a GiB at once would block WAL
/// syncs for seconds.
const SYNC_EVERY: usize = 4 << 20;

/// Counter for unique temporary file names. Two transfers with the same index can overlap when a
/// leader is reelected, and late data from the first must not corrupt the second.
static NEXT_TRANSFER_ID: AtomicU64 = AtomicU64::new(0);

pub struct IncomingSnapshot {
    /// The raft index of the snapshot.
    index: u64,
    file: File,
    temporary: PathBuf,
    path: PathBuf,
    started: Instant,
    /// Bytes written since the last sync.
    unsynced: usize,
}

impl IncomingSnapshot {
    /// Creates the temporary file for the database snapshot at `index`.
    ///
    /// # Errors
    /// The file could not be created in `dir`.
    pub fn create(dir: &Path, index: u64) -> io::Result<IncomingSnapshot> {
        let temporary =
            dir.join(format!("tmp.{index}.{}", NEXT_TRANSFER_ID.fetch_add(1, Ordering::Relaxed)));
        // The file becomes the backend, which holds every key and the password hashes.
        let file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary);
        let file = file.map_err(failed("create", &temporary))?;
        let path = dir.join(db_snapshot_name(index));
        Ok(IncomingSnapshot { index, file, temporary, path, started: Instant::now(), unsynced: 0 })
    }

    /// Checks that the database's consistent index matches the raft snapshot.
    ///
    /// A Go etcd leader that was killed may send a database that is ahead of its raft snapshot. It
    /// cannot be installed, because the entries in between would be missing from the WAL. The
    /// leader retries when the transfer fails.
    fn check(&self) -> io::Result<()> {
        let stored = store::read_consistent_index(RealDisk::shared(), &self.temporary)
            .map_err(io::Error::other);
        let stored = stored.map_err(failed("read", &self.temporary))?;
        match stored == self.index {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "database snapshot has consistent index {stored}, but its raft snapshot has index \
                 {}",
                self.index
            ))),
        }
    }

    /// Renames the temporary file to its final name and syncs the directory.
    fn persist(&self) -> io::Result<()> {
        std::fs::rename(&self.temporary, &self.path).map_err(failed("rename to", &self.path))?;
        failpoint::point!("snapDBRenameBeforeDirSync");
        failpoint::point!("snapDBDirSyncError", |v| return Err(io::Error::other(v.to_string())));
        let dir = self.path.parent().unwrap_or(Path::new("/"));
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed("sync", dir))
    }
}

/// Returns a function for `map_err` that adds the operation and the path to an I/O error.
fn failed<'a>(operation: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error + 'a {
    move |e| io::Error::new(e.kind(), format!("{operation} {}: {e}", path.display()))
}

impl DbSnapshotSink for IncomingSnapshot {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes).map_err(failed("write", &self.temporary))?;
        self.unsynced += bytes.len();
        if self.unsynced >= SYNC_EVERY {
            self.file.sync_data().map_err(failed("sync", &self.temporary))?;
            self.unsynced = 0;
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        let written = Instant::now();
        self.file.sync_all().map_err(failed("sync", &self.temporary))?;
        metrics::SNAP_DB_FSYNC.observe_seconds(written.elapsed());
        if let Err(e) = self.check() {
            self.abandon();
            return Err(e);
        }
        self.persist()?;
        let bytes = self.file.metadata().map_or(0, |metadata| metadata.len());
        tracing::info!(path = %self.path.display(), bytes, size = gocompat::format_bytes(bytes), "saved database snapshot to disk");
        metrics::SNAP_DB_SAVE.observe_seconds(self.started.elapsed());
        Ok(())
    }

    fn abandon(self: Box<Self>) {
        if let Err(e) = std::fs::remove_file(&self.temporary) {
            tracing::warn!(error = %e, path = %self.temporary.display(), "failed to remove partially received database snapshot");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_transfers_use_separate_files() {
        let dir = std::env::temp_dir().join(format!("oxetcd-incoming-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let mut first = Box::new(IncomingSnapshot::create(&dir, 7).unwrap());
        first.write(b"of the fir").unwrap();
        let mut second = Box::new(IncomingSnapshot::create(&dir, 7).unwrap());
        second.write(b"sec").unwrap();
        first.write(b"st").unwrap();
        second.write(b"ond").unwrap();
        first.abandon();
        second.persist().unwrap();
        let names: Vec<_> =
            std::fs::read_dir(&dir).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(names, ["0000000000000007.snap.db"]);
        assert_eq!(std::fs::read(dir.join(&names[0])).unwrap(), b"second");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
