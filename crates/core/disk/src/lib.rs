//! File system abstraction used by the WAL and the backend.
//!
//! [`RealDisk`] uses Linux system calls. [`SimDisk`] keeps files in memory and models what a crash
//! can lose: unsynced data, unsynced directory entries, and parts of a torn write. All
//! platform-specific calls are in this crate, so the storage code needs neither `std::fs` nor
//! system calls.
//!
//! The durability rules are those that etcd relies on (POSIX on ext4 or xfs):
//!
//! - Written data and a changed file length are durable after [`File::sync_data`].
//! - Creating, renaming or removing a file is durable after [`Disk::sync_dir`] on the parent
//!   directory.
//! - The rename of a file is atomic: a crash before the sync undoes it completely or not at all.

#[allow(clippy::disallowed_methods, reason = "implements the Disk trait with real files")]
mod real;
mod sim;

pub use real::RealDisk;
pub use sim::{BAD_SECTOR, Crash, Fault, SimDisk, SimOptions};

/// Returns whether the error means that the disk is full or the user's quota is exceeded.
pub fn is_full(e: &std::io::Error) -> bool {
    matches!(e.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

/// The `errno` of a read that the device could not complete.
const EIO: i32 = 5;

/// Returns whether the error comes from the device, as for a bad sector or a lost connection to a
/// network volume. The same read may succeed later.
pub fn is_device_error(e: &std::io::Error) -> bool {
    e.raw_os_error() == Some(EIO)
}

use std::io;
use std::path::Path;
use std::sync::Arc;

/// A disk handle that is shared by all parts of a member.
pub type SharedDisk = Arc<dyn Disk>;

/// Fills `buf` from `offset`, with zeros in place of the sectors that the device cannot read.
///
/// # Errors
/// The read failed for another reason.
pub fn read_around_errors(file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<()> {
    const SECTOR: u64 = 512;

    match file.read_exact_at(buf, offset) {
        Err(e) if is_device_error(&e) => {}
        result => return result,
    }

    let mut done = 0;
    while done < buf.len() {
        let position = offset + done as u64;
        let len = ((SECTOR - position % SECTOR) as usize).min(buf.len() - done);
        let sector = &mut buf[done..done + len];

        match file.read_exact_at(sector, position) {
            Err(e) if is_device_error(&e) => sector.fill(0),
            result => result?,
        }
        done += len;
    }
    Ok(())
}

/// Returns the directory that contains `path`. For a bare file name this is `.`, whereas
/// [`Path::parent`] returns the empty path, which system calls reject.
///
/// ```
/// # use std::path::Path;
/// assert_eq!(disk::parent_dir(Path::new("snap/db")), Path::new("snap"));
/// assert_eq!(disk::parent_dir(Path::new("db")), Path::new("."));
/// ```
pub fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl std::fmt::Debug for dyn Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Disk")
    }
}

/// Options for [`Disk::open`]. Files are always readable and are never truncated on open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenOptions {
    pub write: bool,
    /// Create the file if it does not exist.
    pub create: bool,
    /// Fail with `AlreadyExists` if the file exists.
    pub create_new: bool,
    /// Permission bits of a created file (before umask); 0 means 0o600.
    pub mode: u32,
}

impl OpenOptions {
    pub const fn read() -> Self {
        OpenOptions { write: false, create: false, create_new: false, mode: 0 }
    }
    pub const fn write() -> Self {
        OpenOptions { write: true, create: false, create_new: false, mode: 0 }
    }
    pub const fn create() -> Self {
        OpenOptions { write: true, create: true, create_new: false, mode: 0 }
    }
    pub const fn create_new() -> Self {
        OpenOptions { write: true, create: true, create_new: true, mode: 0 }
    }
    pub const fn mode(mut self, mode: u32) -> Self {
        self.mode = mode;
        self
    }
}

/// Metadata of a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata {
    pub is_dir: bool,
    /// File length in bytes, or 0 for a directory.
    pub len: u64,
    /// Permission bits (0o777 mask).
    pub mode: u32,
}

/// Kind of advisory file lock. Locks of different kinds do not conflict, so each file must use the
/// same kind as in Go etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Open file description write lock on the whole file (`F_OFD_SETLK`). Used for WAL segments.
    OfdExclusive,
    /// `flock(LOCK_EX)`. Used for a backend file that is open for writing.
    FlockExclusive,
    /// `flock(LOCK_SH)`. Used for a backend file that is open read-only.
    FlockShared,
}

/// An open file. Dropping it releases its locks.
pub trait File: Send + Sync {
    /// Reads at most `buf.len()` bytes at `offset`; fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Fills `buf` from `offset` without blocking on the device. Returns `false` if the data is not
    /// in the kernel's page cache or the platform does not support non-blocking reads.
    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool>;
    /// Advises the kernel to start reading `bytes` of the file into its page cache.
    fn read_ahead(&self, bytes: std::ops::Range<u64>);
    /// Writes all of `buf` at `offset`, growing the file if needed.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Makes content and length durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Makes content and all metadata durable (`fsync`).
    fn sync_all(&self) -> io::Result<()>;
    /// Returns the file length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Truncates or extends (with zeros) to `len` bytes.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Preallocates `[0, len)` and extends the file to `len` bytes with zeros. Falls back to
    /// `set_len` if the file system does not support preallocation. On failure, the file may have
    /// been partially extended.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Writes zeros to `[offset, offset + len)` in a way that keeps later small writes to the range
    /// cheap.
    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Advises the kernel to drop the file's clean pages from the page cache.
    fn evict(&self);
    /// Tries to acquire the lock without blocking. Returns `false` if another handle holds it.
    fn try_lock(&self, kind: LockKind) -> io::Result<bool>;
    /// Releases a lock taken by [`File::try_lock`].
    fn unlock(&self, kind: LockKind) -> io::Result<()>;

    /// Fills `buf` from `offset` or fails with `UnexpectedEof`.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < buf.len() {
            match self.read_at(&mut buf[done..], offset + done as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                n => done += n,
            }
        }
        Ok(())
    }

    /// Returns whether the file has length 0.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// Path-based file system operations. Paths are used as given; a `Disk` has no working directory of
/// its own.
pub trait Disk: Send + Sync {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn File>>;
    /// Returns the metadata of `path`, or a `NotFound` error if it does not exist.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;
    /// Returns the sorted entry names of a directory. Skips names that are not UTF-8, which etcd
    /// never creates.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Creates the directory and its missing parents with permission bits `mode`, durably.
    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()>;
    /// Renames a file or directory, replacing any existing file at `to`. The rename of a file is
    /// atomic across a crash.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in the directory durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns the number of bytes available to an unprivileged user on the file system that
    /// contains `path`.
    fn available(&self, path: &Path) -> io::Result<u64>;

    /// Returns whether a file or directory exists at `path`.
    fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.metadata(path) {
            Ok(_) => Ok(true),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Durably creates or replaces the file at `path`. After a crash it has either its old or its
    /// new contents.
    fn write_atomically(&self, path: &Path, contents: &[u8]) -> io::Result<()> {
        let temporary = path.with_added_extension("tmp");
        let file = self.open(&temporary, OpenOptions::create())?;
        file.set_len(0)?;
        file.write_at(contents, 0)?;
        file.sync_all()?;

        self.rename(&temporary, path)?;
        self.sync_dir(parent_dir(path))
    }

    /// Reads the whole file. Fails with `InvalidData` if it is longer than `limit` bytes.
    fn read(&self, path: &Path, limit: u64) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenOptions::read())?;
        let len = file.len()?;
        if len > limit {
            let text =
                format!("{} is {len} bytes long, more than the limit of {limit}", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }
}
