//! The two results of a restore: a snapshot file and a data directory. Each is built in a temporary
//! directory and then renamed, so neither a failure nor a crash leaves a partial result. Neither
//! replaces existing data.

use crate::restore::{Observer, open_db};
use crate::{Error, Timeline, format};
use disk::{File, LockKind, OpenOptions, SharedDisk, parent_dir};
use member::{InitialCluster, InitialMember, Layout};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use wal::WalOptions;

/// The name of [`Layout::restore_staging`]. It is fixed, so that the next attempt removes what a
/// killed one has left.
const STAGING: &str = "restore.tmp";
/// Name of the file whose lock keeps a second restore out of a data directory.
const LOCK: &str = "restore.lock";
/// Entries of a data directory that do not count as data. `--auto-tls` creates `fixtures`.
const IGNORED: [&str; 4] = ["lost+found", "fixtures", STAGING, LOCK];

/// Checks that a snapshot file can be created at `path`.
///
/// # Errors
/// Something exists there.
pub fn check_unused(disk: &SharedDisk, path: &Path) -> Result<(), Error> {
    if disk.exists(path).map_err(Error::at(path))? {
        return Err(Error::Config(format!("{} exists; choose another path", path.display())));
    }
    Ok(())
}

/// Creates the snapshot file `path` from the closed database `db`, which must be in a temporary
/// directory on the same file system.
///
/// # Errors
/// The disk failed, or `path` exists.
pub fn write_snapshot_file(
    disk: &SharedDisk,
    db: &Path,
    path: &Path,
    observer: &dyn Observer,
) -> Result<(), Error> {
    let size = open_db(disk, db, true).map_err(Error::at(db))?.size();
    observer.begin("writing the snapshot", size);

    // The database becomes the snapshot by gaining its checksum, so nothing is copied.
    let file = disk.open(db, OpenOptions::write()).map_err(Error::at(db))?;
    let mut contents = Cursor { file: &*file, offset: 0 }.take(size);
    let checksum = format::copy_hashed(&mut contents, &mut io::sink(), &|n| observer.advance(n));
    let checksum = checksum.map_err(Error::at(db))?;

    file.set_len(size).map_err(Error::at(db))?;
    file.write_at(&checksum, size).map_err(Error::at(db))?;
    file.sync_all().map_err(Error::at(db))?;

    if observer.is_canceled() {
        return Err(Error::Canceled);
    }
    check_unused(disk, path)?;
    disk.rename(db, path).map_err(Error::at(path))?;
    disk.sync_dir(parent_dir(path)).map_err(Error::at(path))
}

/// Reads a file from its start.
struct Cursor<'a> {
    file: &'a dyn File,
    offset: u64,
}

impl Read for Cursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read_at(buffer, self.offset)?;
        self.offset += len as u64;
        Ok(len)
    }
}

/// A data directory without data. Dropping it removes whatever an unfinished restore has created.
pub struct DataDir {
    disk: SharedDisk,
    layout: Layout,
    staging: Layout,
    /// The directories that did not exist before, innermost first.
    created: Vec<PathBuf>,
    _lock: Box<dyn File>,
}

impl DataDir {
    /// Prepares to restore into `data_dir`, with the WAL in `wal_dir` if that is given.
    ///
    /// # Errors
    /// A directory holds files or is not writable, or another restore is using it.
    pub fn prepare(
        disk: &SharedDisk,
        data_dir: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<DataDir, Error> {
        let layout = Layout::new(data_dir, wal_dir);
        check_no_data(disk, &layout)?;

        let is_missing = |dir: &&Path| disk.exists(dir).is_ok_and(|exists| !exists);
        let created = data_dir.ancestors().take_while(is_missing).map(Into::into).collect();
        disk.create_dir_all(data_dir, 0o700).map_err(Error::at(data_dir))?;

        let failed = Error::at(data_dir);
        let lock = disk.open(&data_dir.join(LOCK), OpenOptions::create()).map_err(&failed)?;
        if !lock.try_lock(LockKind::FlockExclusive).map_err(&failed)? {
            return Err(Error::at(data_dir)("another restore is using this directory"));
        }

        // A rename cannot cross file systems.
        let outside = wal_dir.filter(|dir| !dir.starts_with(data_dir));
        let wal_staging = outside.map(|dir| dir.with_added_extension(STAGING));
        let staging = Layout::new(&layout.restore_staging(), wal_staging.as_deref());

        let target = DataDir { disk: disk.clone(), layout, staging, created, _lock: lock };
        target.remove_staging().map_err(&failed)?;
        disk.create_dir_all(&target.staging.snap, 0o700).map_err(&failed)?;
        Ok(target)
    }

    /// Returns the directory in which to restore the database.
    pub fn staging(&self) -> &Path {
        &self.staging.snap
    }

    /// Makes the database that was restored from `timeline` that of the first of `members`, which
    /// form a new cluster. The cluster and the members get new IDs, which follow from `random`.
    ///
    /// # Errors
    /// The disk failed, or the directory has gained data.
    pub fn finish(
        self,
        timeline: Timeline,
        mut members: Vec<InitialMember>,
        random: u64,
        wal_options: WalOptions,
    ) -> Result<InitialCluster, Error> {
        for member in &mut members {
            member.id = api::identity::member_id(&member.peer_urls, "", Some(random));
        }
        let id = members[0].id;
        members.sort_by_key(|member| member.id);
        let cluster =
            InitialCluster { cluster_id: timeline.cluster_id.related(random), id, members };

        let staging = &self.staging;
        self.replace_members(&cluster.members).map_err(Error::at(&staging.db))?;
        member::restore::write_wal(self.disk.clone(), staging, &cluster, wal_options)
            .map_err(Error::at(&staging.wal))?;

        check_no_data(&self.disk, &self.layout)?;
        self.move_into_place()?;
        Ok(cluster)
    }

    fn replace_members(&self, members: &[InitialMember]) -> Result<(), bolt::Error> {
        let db = open_db(&self.disk, &self.staging.db, false)?;
        member::restore::rewrite_database(&db, members, None, member::restore::Alarms::Drop)
    }

    /// Renames the staged directories. The WAL comes last, because a member without one does not
    /// start on this data.
    fn move_into_place(&self) -> Result<(), Error> {
        let staging = &self.staging;
        let target = &self.layout;
        let has_separate_wal = target.wal != target.member.join("wal");

        // Unless the WAL's place is the default one, it must not travel with the database.
        let mut staged_wal = staging.wal.clone();
        if has_separate_wal && staged_wal.starts_with(&staging.member) {
            staged_wal = staging.data.join("wal");
            self.rename(&staging.wal, &staged_wal).map_err(Error::at(&staged_wal))?;
        }

        for dir in [&staging.snap, &staging.member] {
            self.disk.sync_dir(dir).map_err(Error::at(dir))?;
        }
        self.rename(&staging.member, &target.member).map_err(Error::at(&target.member))?;

        if !has_separate_wal {
            return Ok(());
        }
        if let Err(e) = self.rename(&staged_wal, &target.wal) {
            // Take the database back, so that the failed restore leaves no data behind.
            let _ = self.disk.rename(&target.member, &staging.member);
            return Err(Error::at(&target.wal)(e));
        }
        Ok(())
    }

    /// Durably renames a directory. `to` may exist, but must contain no file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.disk.exists(to)? {
            for name in self.disk.read_dir(to)? {
                self.disk.remove_dir_all(&to.join(name))?;
            }
        }

        self.disk.create_dir_all(parent_dir(to), 0o700)?;
        self.disk.rename(from, to)?;
        self.disk.sync_dir(parent_dir(to))
    }

    fn remove_staging(&self) -> io::Result<()> {
        for dir in [&self.staging.wal, &self.staging.data] {
            if self.disk.exists(dir)? {
                self.disk.remove_dir_all(dir)?;
            }
        }
        Ok(())
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        let _ = self.remove_staging();
        let _ = self.disk.remove_file(&self.layout.data.join(LOCK));

        // After a successful restore, these are not empty and stay.
        for dir in &self.created {
            if self.disk.read_dir(dir).is_ok_and(|names| names.is_empty()) {
                let _ = self.disk.remove_dir_all(dir);
            }
        }
    }
}

/// Checks that neither the data directory nor the WAL directory of `layout` has a file.
fn check_no_data(disk: &SharedDisk, layout: &Layout) -> Result<(), Error> {
    for (dir, ignored) in [(&layout.data, &IGNORED[..]), (&layout.wal, &[])] {
        if let Some(file) = find_file(disk, dir, ignored).map_err(Error::at(dir))? {
            return Err(Error::Config(format!(
                "refusing to restore over existing data: found {}; move it away, or use an empty \
                 directory",
                file.display()
            )));
        }
    }
    Ok(())
}

/// Returns a file at or below `path`, other than below its `ignored` entries.
fn find_file(disk: &SharedDisk, path: &Path, ignored: &[&str]) -> io::Result<Option<PathBuf>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    if !disk.metadata(path)?.is_dir {
        return Ok(Some(path.to_owned()));
    }

    for name in disk.read_dir(path)? {
        if !ignored.contains(&name.as_str())
            && let Some(file) = find_file(disk, &path.join(name), &[])?
        {
            return Ok(Some(file));
        }
    }
    Ok(None)
}
