//! Lets a service start on files that root has written, as after one start by hand.

use crate::check_write_access;
use rustix::fs::{AtFlags, Gid, Uid, chownat, statat};
use rustix::process::{getegid, geteuid};
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

/// The directories in which [`inherit_owner`] applies.
static DIRS: RwLock<Vec<PathBuf>> = RwLock::new(Vec::new());

/// Makes [`inherit_owner`] apply to everything inside `dir`, if this process runs as root.
pub fn inherit_owners_in(dir: &Path) {
    let mut dirs = DIRS.write().unwrap_or_else(PoisonError::into_inner);
    if geteuid().is_root() && !dirs.iter().any(|known| known == dir) {
        dirs.push(dir.to_owned());
    }
}

/// Tries to give root's file at `path`, and the directories that lead to it, to the owner of the
/// enclosing directory.
pub fn inherit_owner(path: &Path) {
    let dirs = DIRS.read().unwrap_or_else(PoisonError::into_inner);
    let is_inside = |path: &&Path| dirs.iter().any(|dir| path.starts_with(dir) && path != dir);

    for path in Vec::from_iter(path.ancestors().take_while(is_inside)).into_iter().rev() {
        if let Some((parent, name)) = path.parent().zip(path.file_name()) {
            let _ = give_away(parent, name.as_ref());
        }
    }
}

/// Works on the open directory, because its owner could replace a part of the path with a link.
fn give_away(parent: &Path, name: &Path) -> std::io::Result<()> {
    let dir = File::open(parent)?;
    let owner = dir.metadata()?;
    let file = statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if file.st_uid != 0 || owner.uid() == 0 {
        return Ok(());
    }

    let chown = |uid, gid| {
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        chownat(&dir, name, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), flags)
    };
    chown(owner.uid(), owner.gid())?;

    // A container may let root give a file away, but not open it afterward.
    if check_write_access(&parent.join(name)).is_err() {
        chown(0, file.st_gid)?;
    }
    Ok(())
}

/// Returns this process's `UID:GID`, if another user's file in `dirs` is closed to it.
pub fn missing_owner(dirs: &[&Path]) -> Option<String> {
    let uid = geteuid().as_raw();
    let is_closed = |path: &Path| {
        let is_denied =
            check_write_access(path).is_err_and(|e| e.kind() == ErrorKind::PermissionDenied);
        is_denied && path.metadata().is_ok_and(|file| file.uid() != uid)
    };

    // The first directory may be a mount point, with entries of its own.
    let entries = dirs.iter().skip(1).flat_map(|dir| dir.read_dir()).flatten().flatten();
    let mut paths = dirs.iter().map(PathBuf::from).chain(entries.map(|entry| entry.path()));
    paths.any(|path| is_closed(&path)).then(|| format!("{uid}:{}", getegid().as_raw()))
}
