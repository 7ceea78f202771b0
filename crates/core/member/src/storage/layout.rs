//! The layout of the data directory, and write probes that report an unusable directory before any
//! file is opened.
//!
//! ```text
//! DATA/                         0700
//! DATA/member/index.checkpoint  speeds up the start of a large member; safe to delete
//! DATA/member/db.checksums      checksums of the backend's pages; recomputed if missing
//! DATA/member/revision.ages     lets auto-compaction continue after a restart; safe to delete
//! DATA/member/provenance        the lineage of the data, and what is known about peers' data
//! DATA/member/quarantine        exists while the data is in doubt, and gives the reason
//! DATA/member/moves             new peer URLs that are not in the member list yet
//! DATA/member/backup.timeline   the mount point of a file:// backup store
//! DATA/member/backup.secret     the key of the MACs in the names of an encrypted backup
//! DATA/member/repair/           the files that a repair is preparing
//! DATA/member/repair.plan       exists while a repair moves files
//! DATA/member/repair.lock       empty; locked while a repair moves files
//! DATA/member/damaged/N/        the files that the Nth repair replaced
//! DATA/member/snap/db           backend
//! DATA/member/snap/*.snap       raft snapshots
//! DATA/member/wal/*.wal         WAL, unless --wal-dir is set
//! ```

use crate::Fatal;
use disk::{OpenOptions, SharedDisk};
use std::io;
use std::path::{Path, PathBuf};

/// The paths of a member's data files and directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    pub data: PathBuf,
    pub member: PathBuf,
    pub snap: PathBuf,
    pub wal: PathBuf,
    pub db: PathBuf,
}

impl Layout {
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Layout {
        let member = data_dir.join("member");
        let snap = member.join("snap");
        let wal = wal_dir.map_or_else(|| member.join("wal"), Path::to_path_buf);
        Layout { data: data_dir.to_path_buf(), db: snap.join("db"), member, snap, wal }
    }

    /// Returns the path of the index checkpoint. It is outside `snap`, where Go etcd would warn
    /// about an unknown file.
    pub fn checkpoint(&self) -> PathBuf {
        self.member.join("index.checkpoint")
    }

    /// Returns the path of the revision ages, from which periodic auto-compaction resumes.
    pub fn revision_ages(&self) -> PathBuf {
        self.member.join("revision.ages")
    }

    /// Returns the path of the backend's page checksums.
    pub fn checksums(&self) -> PathBuf {
        self.member.join("db.checksums")
    }

    /// Returns the path of the marker file that keeps a member from starting on bad data.
    pub fn quarantine(&self) -> PathBuf {
        self.member.join("quarantine")
    }

    /// Returns the path of the file that stores the [`Moves`](crate::moves::Moves).
    pub fn moves(&self) -> PathBuf {
        self.member.join("moves")
    }

    /// Returns the directory in which the restore of a backup prepares the files. It exists only
    /// while that runs, or after it was killed.
    pub fn restore_staging(&self) -> PathBuf {
        self.data.join("restore.tmp")
    }

    /// Returns the path of the file with the mount point of a `file://` backup store.
    pub fn backup_timeline(&self) -> PathBuf {
        self.member.join("backup.timeline")
    }

    /// Returns the path of the file with the secret under which a backup names its states.
    pub fn backup_secret(&self) -> PathBuf {
        self.member.join("backup.secret")
    }

    /// Returns the path of the file that stores the [`Provenance`](crate::Provenance).
    pub fn provenance(&self) -> PathBuf {
        self.member.join("provenance")
    }

    /// Returns the directory in which repairs keep the files that they have replaced.
    pub fn damaged(&self) -> PathBuf {
        self.member.join("damaged")
    }

    /// Returns the layout of the files that the repair with this `number` has replaced.
    pub fn kept(&self, number: u64) -> Layout {
        Layout::new(&self.damaged().join(number.to_string()), None)
    }

    /// Returns the layout in which a repair prepares its new files.
    pub(crate) fn staging(&self) -> Layout {
        Layout::new(&self.member.join("repair"), None)
    }

    /// Returns the path of the file that exists while a repair moves files.
    pub(crate) fn repair_plan(&self) -> PathBuf {
        self.member.join("repair.plan")
    }

    /// Returns the path of the file that is locked while a repair moves files.
    pub(crate) fn repair_lock(&self) -> PathBuf {
        self.member.join("repair.lock")
    }

    /// Creates the directories and checks that they are writable. Returns warnings to log.
    ///
    /// # Errors
    /// A directory is unusable. The message names it, using Go etcd's text.
    pub fn prepare(&self, disk: &SharedDisk) -> Result<Vec<String>, Fatal> {
        let data_error = |e: io::Error| access_error("data", &self.data, &e);
        let member_error = |e: io::Error| access_error("member", &self.member, &e);

        let has_proxy_data = disk.exists(&self.data.join("proxy")).map_err(data_error)?;
        if has_proxy_data {
            return Err(Fatal::Config(format!(
                "{} holds data of the v2 http proxy, which has already been deprecated in 3.6: \
                 remove the directory 'proxy' or choose another --data-dir",
                self.data.display()
            )));
        }

        touch_dir(disk, &self.data).map_err(data_error)?;
        touch_dir(disk, &self.member).map_err(member_error)?;
        touch_dir(disk, &self.snap).map_err(|e| access_error("snapshot", &self.snap, &e))?;

        disk.sync_dir(&self.member).map_err(member_error)?;
        disk.sync_dir(&self.data).map_err(data_error)?;

        let mut warnings = Vec::new();
        let mode = disk.metadata(&self.data).map_err(data_error)?.mode;
        if mode & 0o777 != 0o700 {
            warnings.push(format!(
                "check file permission: directory {:?} exist, but the permission is {:o}. The \
                 recommended permission is 700 to prevent possible unprivileged access to the data",
                self.data, mode
            ));
        }
        Ok(warnings)
    }
}

fn access_error(which: &str, dir: &Path, e: &io::Error) -> Fatal {
    Fatal::File(format!("cannot access {which} directory: {}: {e}", dir.display()))
}

/// Creates the directory if needed, and checks that it is writable by creating and removing a file.
fn touch_dir(disk: &SharedDisk, dir: &Path) -> io::Result<()> {
    disk.create_dir_all(dir, 0o700)?;

    let probe = dir.join(".touch");
    let with_path =
        |e: io::Error| io::Error::new(e.kind(), format!("cannot write {}: {e}", probe.display()));
    disk.open(&probe, OpenOptions::create()).map_err(with_path)?;
    disk.remove_file(&probe).map_err(with_path)
}
