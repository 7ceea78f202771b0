//! Receives a database snapshot from the leader. It is written to a temporary file in the snapshot
//! directory and renamed once complete and durable. The next start removes partial files, whose
//! names begin with `tmp`.

use crate::db_snapshot_name;
use api::LogIndex;
use api::raft::{ConfState, SnapshotMetadata};
use disk::{File, OpenOptions, SharedDisk};
use std::collections::BTreeSet;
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

    /// Makes `metadata` describe the database, durably gives that its final name and returns its
    /// path. Raft may receive the `MsgSnap` with `metadata` only afterwards.
    ///
    /// # Errors
    /// The database does not fit its raft snapshot, or the disk failed. The temporary file is
    /// removed.
    pub fn commit(self, metadata: &mut SnapshotMetadata) -> io::Result<PathBuf> {
        let IncomingSnapshot { disk, dir, temporary, .. } = &self.0;
        self.align(metadata).inspect_err(|_| self.0.remove())?;

        let path = dir.join(db_snapshot_name(metadata.index));
        let renamed = disk.rename(temporary, &path).map_err(failed("rename to", &path));
        renamed.inspect_err(|_| self.0.remove())?;

        failpoint::point!("snapDBRenameBeforeDirSync");
        failpoint::point!("snapDBDirSyncError", |v| return Err(io::Error::other(v.to_string())));
        disk.sync_dir(dir).map_err(failed("sync", dir))?;
        Ok(path)
    }

    /// Moves the raft snapshot to the database's last entry, which is committed too.
    ///
    /// A Go etcd leader that was killed can send a database that is ahead of its raft snapshot. It
    /// does so until it commits an entry, for which it may need this member.
    fn align(&self, metadata: &mut SnapshotMetadata) -> io::Result<()> {
        if failpoint::mutant!("dbSnapshotIndexUnchecked") {
            return Ok(());
        }

        let stored = self.read_metadata().map_err(io::Error::other);
        let stored = stored.map_err(failed("read", self.path()))?;
        if stored.index == metadata.index {
            return Ok(());
        }

        // Some releases of Go etcd store wrong members, so raft's configuration must still hold.
        let members = |conf: &ConfState| {
            [&conf.voters, &conf.learners].map(|ids| BTreeSet::from_iter(ids.clone()))
        };
        let is_ahead = stored.index > metadata.index && stored.term >= metadata.term;
        if !is_ahead || members(&stored.conf_state) != members(&metadata.conf_state) {
            return Err(io::Error::other(format!(
                "database snapshot has consistent index {}, but its raft snapshot has index {}",
                stored.index, metadata.index
            )));
        }

        metadata.index = stored.index;
        metadata.term = stored.term;
        Ok(())
    }

    fn read_metadata(&self) -> Result<SnapshotMetadata, bolt::Error> {
        let options = bolt::Options { read_only: true, unlocked: true, ..bolt::Options::default() };
        let db = bolt::Db::open(self.0.disk.clone(), self.path(), options)?;
        store::offline::snapshot_metadata(&db.view())
    }
}

/// Returns a function for `map_err` that adds the operation and the path to an I/O error.
fn failed<'a>(operation: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error + 'a {
    move |e| io::Error::new(e.kind(), format!("{operation} {}: {e}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::InitialMember;
    use crate::restore::{self, Alarms};
    use api::MemberId;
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
    fn raft_snapshot_moves_up_to_a_database_with_the_same_members() {
        let (disk, receiver) = receiver();
        let db = bolt::Db::open(disk.shared(), Path::new("/db"), Default::default()).unwrap();
        let member = |id| InitialMember { id: MemberId(id), name: "m".into(), peer_urls: vec![] };
        restore::rewrite_database(&db, &[1, 2, 3].map(member), None, Alarms::Keep).unwrap();

        let receive = |index, voters: &[u64]| {
            let voters = voters.iter().copied().map(MemberId).collect();
            let conf_state = ConfState { voters, ..ConfState::default() };
            let mut metadata = SnapshotMetadata { conf_state, index, ..Default::default() };

            let mut file = receiver.begin(index).unwrap();
            file.write(&disk.read_whole(Path::new("/db")).unwrap()).unwrap();
            let path = file.sync().unwrap().commit(&mut metadata).ok()?;
            assert!(path.ends_with(db_snapshot_name(metadata.index)));
            Some((metadata.term.0, metadata.index.0))
        };

        assert_eq!(receive(LogIndex(2), &[3, 2, 1]), Some((1, 3)));
        assert_eq!(receive(LogIndex(2), &[1, 2]), None);
        assert_eq!(receive(LogIndex(4), &[1, 2, 3]), None);
    }

    #[test]
    fn failed_transfers_leave_no_files() {
        let (disk, receiver) = receiver();
        let empty = receiver.begin(LogIndex(7)).unwrap().sync().unwrap();
        empty.commit(&mut SnapshotMetadata::default()).unwrap_err();

        disk.inject(Fault::Sync { after: 0 });
        receiver.begin(LogIndex(7)).unwrap().sync().unwrap_err();

        assert!(disk.shared().read_dir(&receiver.dir).unwrap().is_empty());
    }
}
