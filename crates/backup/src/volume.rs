//! Notices that the volume of a `file://` store is no longer mounted.

use archive::Error;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The mount point under which a store was last seen. Clones share it.
///
/// A device number would not do, because mounting the same volume again can change it.
#[derive(Clone, Debug, Default)]
pub struct Volume(Arc<Mutex<PathBuf>>);

impl Volume {
    /// Continues from the [`Volume::mount_point`] of an earlier process.
    pub fn new(mount_point: PathBuf) -> Volume {
        Volume(Arc::new(Mutex::new(mount_point)))
    }

    /// Returns the mount point, or an empty path if there is none. Does no I/O.
    pub fn mount_point(&self) -> PathBuf {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records the mount point of `directory`, or fails if its volume has been unmounted.
    pub(crate) fn check(&self, directory: &Path) -> Result<(), Error> {
        let current = directory.ancestors().find(|path| is_mount_point(path));
        let current = current.unwrap_or(Path::new(""));

        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if directory.starts_with(&*known) && !current.starts_with(&*known) {
            return Err(Error::Store(format!(
                "the backup volume is no longer mounted at {}; mount it, or if it is gone on \
                 purpose, delete member/backup.timeline in the data directory and restart",
                known.display()
            )));
        }

        *known = current.to_path_buf();
        Ok(())
    }
}

fn is_mount_point(path: &Path) -> bool {
    // The root cannot be unmounted.
    #[cfg(target_os = "linux")]
    if path.parent().is_some() && is_mount_root(path) {
        return true;
    }

    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let devices = device(path).zip(path.parent().and_then(device));
    devices.is_some_and(|(own, parent)| own != parent)
}

/// Returns whether the kernel reports a mount at `path`, which it does since Linux 5.8. This also
/// finds a bind mount that has the device number of its parent.
#[cfg(target_os = "linux")]
fn is_mount_root(path: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

    statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}
