//! The two results of a restore: a snapshot file and a data directory. Each is built in a temporary
//! directory and then renamed, so a failure leaves nothing behind. Neither replaces existing data.

use crate::restore::{Observer, Restored, open_db};
use crate::{Error, format};
use client::snapshot::sync_directory_of;
use disk::RealDisk;
use member::{InitialCluster, InitialMember, Layout};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Name of the temporary directory in a data directory. It is fixed, so that the next attempt
/// removes what a killed one has left.
const STAGING: &str = "restore.tmp";
/// Entries of a data directory that do not count as data. `--auto-tls` creates `fixtures`.
const IGNORED: [&str; 3] = ["lost+found", "fixtures", STAGING];

/// Creates a directory in `parent` that only its owner can read, and that is removed on drop.
///
/// # Errors
/// `parent` is missing or not writable.
pub fn temp_dir(parent: &Path) -> Result<TempDir, Error> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("oxetcd-restore.").permissions(Permissions::from_mode(0o700));
    builder.tempdir_in(parent).map_err(Error::at(parent))
}

/// A snapshot file that does not exist yet.
pub struct SnapshotFile {
    path: PathBuf,
    staging: TempDir,
}

impl SnapshotFile {
    /// Prepares to create `path`.
    ///
    /// # Errors
    /// `path` exists, or its directory is not writable.
    pub fn prepare(path: &Path) -> Result<SnapshotFile, Error> {
        if path.symlink_metadata().is_ok() {
            return Err(Error::Config(format!("{} exists; choose another path", path.display())));
        }
        Ok(SnapshotFile { path: path.to_owned(), staging: temp_dir(disk::parent_dir(path))? })
    }

    /// Returns the directory in which to build the database.
    pub fn staging(&self) -> &Path {
        self.staging.path()
    }

    /// Creates the snapshot file from the closed database at `db`.
    ///
    /// # Errors
    /// The disk failed, or the file exists by now.
    pub fn finish(self, db: &Path, observer: &dyn Observer) -> Result<(), Error> {
        let size = open_db(db, true).map_err(Error::at(db))?.size();
        observer.begin("writing the snapshot", size);
        let write = || -> io::Result<()> {
            let mut file = tempfile::NamedTempFile::new_in(self.staging())?;
            format::write_snapshot(File::open(db)?.take(size), &mut file, &|n| {
                observer.advance(n)
            })?;
            file.as_file().sync_all()?;
            if observer.is_canceled() {
                return Err(io::Error::other(Error::Canceled));
            }
            file.persist_noclobber(&self.path)?;
            sync_directory_of(&self.path)
        };
        write().map_err(Error::at(&self.path))
    }
}

/// A data directory without data.
pub struct DataDir {
    layout: Layout,
    staging: Layout,
    /// The directories that did not exist before, innermost first.
    created: Vec<PathBuf>,
    /// Keeps a second restore out of `staging`.
    _lock: File,
}

/// Returns a file at or below `path`.
fn find_file(path: &Path) -> io::Result<Option<PathBuf>> {
    match path.symlink_metadata() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Ok(metadata) if metadata.is_dir() => {}
        other => return other.map(|_| Some(path.to_owned())),
    }
    find_file_in(path, &[])
}

fn find_file_in(dir: &Path, ignored: &[&str]) -> io::Result<Option<PathBuf>> {
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if !ignored.iter().any(|name| path.ends_with(name))
            && let Some(file) = find_file(&path)?
        {
            return Ok(Some(file));
        }
    }
    Ok(None)
}

/// Removes a tree of empty directories. Fails if it contains a file.
fn remove_empty(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        dir.read_dir()?.try_for_each(|entry| remove_empty(&entry?.path()))?;
        fs::remove_dir(dir)?;
    }
    Ok(())
}

fn create_dir(path: &Path) -> Result<(), Error> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(Error::at(path))
}

impl DataDir {
    /// Prepares to restore into `data_dir`, with the WAL in `wal_dir` if that is given.
    ///
    /// # Errors
    /// A directory holds files or is not writable, or another restore is using it.
    pub fn prepare(data_dir: &Path, wal_dir: Option<&Path>) -> Result<DataDir, Error> {
        let layout = Layout::new(data_dir, wal_dir);
        let created =
            data_dir.ancestors().take_while(|dir| !dir.exists()).map(Into::into).collect();
        create_dir(data_dir)?;
        let lock = File::open(data_dir).map_err(Error::at(data_dir))?;
        if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
            return Err(Error::at(data_dir)("another restore is using this directory"));
        }
        // A rename cannot cross file systems.
        let outside = wal_dir.filter(|dir| !dir.starts_with(data_dir));
        let wal_staging = outside.map(|dir| dir.with_added_extension(STAGING));
        let staging = Layout::new(&data_dir.join(STAGING), wal_staging.as_deref());
        let target = DataDir { layout, staging, created, _lock: lock };
        let in_wal = find_file(&target.layout.wal).map_err(Error::at(&target.layout.wal))?;
        if let Some(file) =
            find_file_in(data_dir, &IGNORED).map_err(Error::at(data_dir))?.or(in_wal)
        {
            return Err(Error::Config(format!(
                "refusing to restore over existing data: found {}; move it away, or use an empty \
                 directory",
                file.display()
            )));
        }
        target.remove_staging();
        create_dir(&target.staging.snap)?;
        Ok(target)
    }

    /// Returns the directory in which to restore the database.
    pub fn staging(&self) -> &Path {
        &self.staging.snap
    }

    /// Makes the restored database that of the first of `members`, which form a new cluster. The
    /// cluster and the members get new random IDs.
    ///
    /// # Errors
    /// The disk failed.
    pub fn finish(
        self,
        restored: &Restored,
        mut members: Vec<InitialMember>,
    ) -> Result<InitialCluster, Error> {
        let random = crate::random()?;
        for member in &mut members {
            member.id = api::identity::member_id(&member.peer_urls, "", Some(random));
        }
        let (cluster_id, id) = (restored.timeline.successor_id(random), members[0].id);
        members.sort_by_key(|member| member.id);
        let cluster = InitialCluster { cluster_id, id, members };
        let (from, to) = (&self.staging, &self.layout);
        let replaced = open_db(&from.db, false).and_then(|db| {
            let mut tx = db.begin()?;
            member::restore::replace_members(&mut tx, &cluster.members)?;
            tx.commit()
        });
        replaced.map_err(Error::at(&from.db))?;
        member::restore::write_wal(RealDisk::shared(), from, &cluster, Default::default())
            .map_err(Error::at(&from.wal))?;
        let rename = |from: &Path, to: &Path| {
            remove_empty(to)?;
            fs::create_dir_all(disk::parent_dir(to))?;
            fs::rename(from, to).and_then(|()| sync_directory_of(to))
        };
        rename(&from.member, &to.member).map_err(Error::at(&to.member))?;
        // The WAL comes last, because a member without one does not start on this data.
        let wal = if from.wal.exists() { from.wal.clone() } else { to.member.join("wal") };
        if wal != to.wal
            && let Err(e) = rename(&wal, &to.wal)
        {
            drop(fs::rename(&to.member, &from.member));
            return Err(Error::at(&to.wal)(e));
        }
        sync_directory_of(&to.data).map_err(Error::at(&to.data))?;
        Ok(cluster)
    }

    fn remove_staging(&self) {
        drop(fs::remove_dir_all(&self.staging.wal));
        drop(fs::remove_dir_all(&self.staging.data));
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        self.remove_staging();
        // After a successful restore, these are not empty and stay.
        self.created.iter().for_each(|dir| drop(fs::remove_dir(dir)));
    }
}
