//! Temporary directories that are removed on drop.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

static NEXT: AtomicU64 = AtomicU64::new(0);

/// A temporary directory that is removed on drop, unless `OXETCD_KEEP` is set.
#[derive(Debug)]
pub struct TempDir {
    path: PathBuf,
}

/// The standard tmpfs mount on Linux.
const TMPFS: &str = "/dev/shm";
/// Free bytes required to use tmpfs: enough for two concurrent tests with seven members and two 64
/// MiB WAL segments per member, plus headroom.
const TMPFS_FREE_MIN: u64 = 4 << 30;

impl TempDir {
    /// Creates an empty directory whose name contains `label`, the process ID and a counter.
    pub fn new(label: &str) -> TempDir {
        TempDir::new_in(&std::env::temp_dir(), label)
    }

    /// Creates a directory for a cluster's data, on tmpfs if it has enough space.
    ///
    /// Concurrent tests that fsync to one slow disk can stall each other for seconds. That triggers
    /// elections and would make assertions about the leader flaky.
    pub fn for_cluster(label: &str) -> TempDir {
        let tmpfs = Path::new(TMPFS);
        let has_space = rustix::fs::statvfs(tmpfs)
            .is_ok_and(|disk| disk.f_bavail * disk.f_frsize >= TMPFS_FREE_MIN);
        if has_space && rustix::fs::access(tmpfs, rustix::fs::Access::WRITE_OK).is_ok() {
            return TempDir::new_in(tmpfs, label);
        }
        TempDir::new(label)
    }

    fn new_in(base: &Path, label: &str) -> TempDir {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = base.join(format!("oxetcd-{label}-{}-{number}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).expect("failed to create a temporary directory");
        TempDir { path }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of `name` inside the directory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if std::env::var_os("OXETCD_KEEP").is_none() {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// Replaces the contents of a stopped member's backend file `db`, as if another program had written
/// them. The member's page checksums are removed, so they do not report the change.
pub fn rewrite_backend(db: &Path, bytes: &[u8]) {
    std::fs::write(db, bytes).expect("failed to write the backend");
    // Go etcd members have no checksum file.
    drop(std::fs::remove_file(db.with_file_name("../db.checksums")));
}
