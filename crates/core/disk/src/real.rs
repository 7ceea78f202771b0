//! The production implementation of `Disk`, built on `std::fs` and `rustix`.

use crate::{Disk, File, LockKind, Metadata, OpenOptions, SharedDisk};
use platform::flock;
use rustix::fs::FlockOperation;
use std::fs;
use std::io;

use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// See [`RealDisk::transferred_bytes`].
static TRANSFERRED_BYTES: AtomicU64 = AtomicU64::new(0);

/// A `Disk` backed by the operating system's file systems.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk {
    no_sync: bool,
}

impl RealDisk {
    pub fn shared() -> SharedDisk {
        Arc::new(RealDisk { no_sync: false })
    }

    /// Returns a disk that skips every sync (`--unsafe-no-fsync`). A machine crash can then lose
    /// data.
    pub fn without_sync() -> SharedDisk {
        Arc::new(RealDisk { no_sync: true })
    }

    /// Returns how many bytes this process has moved with [`File::read_at`] and [`File::write_at`].
    pub fn transferred_bytes() -> u64 {
        TRANSFERRED_BYTES.load(Ordering::Relaxed)
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, options: OpenOptions) -> io::Result<Box<dyn File>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(options.write)
            .create(options.create && !options.create_new)
            .create_new(options.create_new)
            .mode(if options.mode == 0 { 0o600 } else { options.mode })
            .open(path)?;

        if options.create || options.create_new {
            platform::inherit_owner(path);
        }
        Ok(Box::new(RealFile { file, disk: *self }))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let metadata = fs::metadata(path)?;
        Ok(Metadata {
            is_dir: metadata.is_dir(),
            len: if metadata.is_dir() { 0 } else { metadata.len() },
            mode: metadata.permissions().mode() & 0o777,
        })
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }

        names.sort();
        Ok(names)
    }

    fn create_dir_all(&self, path: &Path, mode: u32) -> io::Result<()> {
        let missing = path
            .ancestors()
            .take_while(|p| !p.as_os_str().is_empty() && !p.exists())
            .collect::<Vec<_>>();
        fs::DirBuilder::new().recursive(true).mode(mode).create(path)?;
        platform::inherit_owner(path);

        for created in missing.into_iter().rev() {
            match self.sync_dir(crate::parent_dir(created)) {
                // Ignore a denied sync of the parent directory, because its permissions can allow
                // creating entries without allowing it to be opened.
                Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {}
                result => result?,
            }
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        if self.no_sync { Ok(()) } else { fs::File::open(path)?.sync_all() }
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(path)?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }
}

struct RealFile {
    file: fs::File,
    disk: RealDisk,
}

impl File for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.file.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }

        TRANSFERRED_BYTES.fetch_add(done as u64, Ordering::Relaxed);
        Ok(done)
    }

    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        platform::read_if_cached(&self.file, buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(buf, offset)?;
        TRANSFERRED_BYTES.fetch_add(buf.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.disk.no_sync { Ok(()) } else { self.file.sync_data() }
    }

    fn sync_all(&self) -> io::Result<()> {
        if self.disk.no_sync { Ok(()) } else { self.file.sync_all() }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        platform::allocate(&self.file, len)
    }

    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        // Write 16 KiB at a time. Linux caches a larger write in larger units (folios), which slows
        // down later small writes and syncs because each walks all blocks of its folio.
        static ZEROS: [u8; 16 << 10] = [0; _];

        let end = offset + len;
        for start in (offset..end).step_by(ZEROS.len()) {
            let chunk_len = (end - start).min(ZEROS.len() as u64) as usize;
            self.write_at(&ZEROS[..chunk_len], start)?;
        }
        Ok(())
    }

    fn read_ahead(&self, bytes: std::ops::Range<u64>) {
        platform::read_ahead(&self.file, bytes);
    }

    fn evict(&self) {
        platform::evict(&self.file);
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        match kind {
            LockKind::OfdExclusive => platform::try_lock_wal(&self.file),
            LockKind::FlockExclusive => flock(&self.file, FlockOperation::NonBlockingLockExclusive),
            LockKind::FlockShared => flock(&self.file, FlockOperation::NonBlockingLockShared),
        }
    }

    fn unlock(&self, kind: LockKind) -> io::Result<()> {
        match kind {
            LockKind::OfdExclusive => platform::unlock_wal(&self.file),
            LockKind::FlockExclusive | LockKind::FlockShared => {
                flock(&self.file, FlockOperation::Unlock).map(drop)
            }
        }
    }
}
