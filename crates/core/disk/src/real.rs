//! The Linux implementation of `Disk`, built on `std::fs` and `rustix`.

use crate::{Disk, File, LockKind, Metadata, OpenOptions, SharedDisk};
use rustix::fs::{Advice, FallocateFlags, FlockOperation, SeekFrom};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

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
        Ok(Box::new(RealFile(file, *self)))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let m = fs::metadata(path)?;
        Ok(Metadata {
            is_dir: m.is_dir(),
            len: if m.is_dir() { 0 } else { m.len() },
            mode: m.permissions().mode() & 0o777,
        })
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            names.extend(entry?.file_name().into_string().ok());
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
        let s = rustix::fs::statvfs(path)?;
        Ok(s.f_bavail.saturating_mul(s.f_frsize))
    }
}

struct RealFile(fs::File, RealDisk);

impl File for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.0.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(done)
    }

    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        let len = buf.len();
        match rustix::io::preadv2(
            &self.0,
            &mut [io::IoSliceMut::new(buf)],
            offset,
            ReadWriteFlags::NOWAIT,
        ) {
            Ok(n) => Ok(n == len),
            // The data is not in the page cache, or the kernel or file system does not support
            // `RWF_NOWAIT`.
            Err(Errno::AGAIN | Errno::INTR | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
                Ok(false)
            }
            Err(e) => Err(e.into()),
        }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.1.no_sync { Ok(()) } else { self.0.sync_data() }
    }

    fn sync_all(&self) -> io::Result<()> {
        if self.1.no_sync { Ok(()) } else { self.0.sync_all() }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        // Start at the first hole, because xfs requires free space even for ranges that are already
        // allocated. The seek fails on an empty file, which has no hole.
        let from = rustix::fs::seek(&self.0, SeekFrom::Hole(0)).unwrap_or(0);
        if from >= len {
            return Ok(());
        }
        match retry_on_eintr(|| {
            rustix::fs::fallocate(&self.0, FallocateFlags::empty(), from, len - from)
        }) {
            Ok(()) => Ok(()),
            // Like Go etcd, fall back to extending the file if `fallocate` is unsupported or keeps
            // being interrupted.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) if self.len()? < len => {
                self.set_len(len)
            }
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        retry_on_eintr(|| rustix::fs::fallocate(&self.0, flags, offset, len)).map_err(|e| match e {
            rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS => {
                io::ErrorKind::Unsupported.into()
            }
            other => other.into(),
        })
    }

    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        // Write 16 KiB at a time. Linux caches a larger write in larger units (folios), which slows
        // down later small writes and syncs because each walks all blocks of its folio.
        static ZEROS: [u8; 16 << 10] = [0; _];
        let end = offset + len;
        let chunk = |at: u64| &ZEROS[..(end - at).min(ZEROS.len() as u64) as usize];
        (offset..end).step_by(ZEROS.len()).try_for_each(|at| self.write_at(chunk(at), at))
    }

    fn evict(&self) {
        // Ignore the result, because eviction from the page cache is only a hint. The kernel does
        // not report what it evicted, and it keeps partially dirty folios.
        let _ = rustix::fs::fadvise(&self.0, 0, None, Advice::DontNeed);
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        match kind {
            LockKind::OfdExclusive => ofd_lock(&self.0, libc::F_WRLCK),
            LockKind::FlockExclusive => flock(&self.0, FlockOperation::NonBlockingLockExclusive),
            LockKind::FlockShared => flock(&self.0, FlockOperation::NonBlockingLockShared),
        }
    }

    fn unlock(&self, kind: LockKind) -> io::Result<()> {
        match kind {
            LockKind::OfdExclusive => ofd_lock(&self.0, libc::F_UNLCK).map(drop),
            LockKind::FlockExclusive | LockKind::FlockShared => {
                flock(&self.0, FlockOperation::Unlock).map(drop)
            }
        }
    }
}

/// Maximum number of attempts for a system call that fails with `EINTR`. CPU profiling sends 100
/// signals per second, and some file systems abort the call on each one.
const MAX_EINTR_ATTEMPTS: usize = 100;

fn retry_on_eintr(mut call: impl FnMut() -> rustix::io::Result<()>) -> rustix::io::Result<()> {
    let result =
        (0..MAX_EINTR_ATTEMPTS).map(|_| call()).find(|result| !matches!(result, Err(Errno::INTR)));
    result.unwrap_or(Err(Errno::INTR))
}

fn flock(file: &fs::File, operation: FlockOperation) -> io::Result<bool> {
    match rustix::fs::flock(file, operation) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

/// Returns whether `file`, which must be open for writing, is the only open handle to the file in
/// any process on this machine. Handles on a host that shares the directory with this virtual
/// machine are not detected.
///
/// # Errors
/// Fails if the file system does not support file leases.
pub fn is_only_open_handle(file: &fs::File) -> io::Result<bool> {
    // Linux grants a write lease only if no other handle is open. If the file is opened during the
    // brief lease, the kernel signals this process. Request SIGURG, which is ignored, because the
    // default SIGIO would terminate the process.
    fcntl_int(file, F_SETSIG, libc::SIGURG)?;
    match fcntl_int(file, libc::F_SETLEASE, libc::F_WRLCK) {
        Ok(()) => fcntl_int(file, libc::F_SETLEASE, libc::F_UNLCK).map(|()| true),
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(e) => Err(e),
    }
}

/// The `fcntl` command that selects the signal sent when a file lease is broken. The `libc` crate
/// defines it only for some targets. The value is from Linux's `asm-generic/fcntl.h`.
const F_SETSIG: libc::c_int = 10;

/// Calls `fcntl` with an integer argument.
fn fcntl_int(file: &fs::File, cmd: libc::c_int, arg: libc::c_int) -> io::Result<()> {
    // SAFETY: the descriptor is open for the call's duration (borrowed from `file`), and no pointer
    // is passed.
    match unsafe { libc::fcntl(file.as_raw_fd(), cmd, arg) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets or releases an open file description lock, which Go etcd's `fileutil` uses for WAL segments
/// and `rustix` does not wrap. Like Go etcd, falls back to `flock` on kernels without such locks,
/// as in some sandboxes.
fn ofd_lock(file: &fs::File, kind: libc::c_int) -> io::Result<bool> {
    let lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    // SAFETY: the descriptor is open for the call's duration (borrowed from `file`), and `lock` is
    // a valid, initialized `struct flock` that the kernel only reads for `F_OFD_SETLK`.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) };
    if result == 0 {
        return Ok(true);
    }
    let e = io::Error::last_os_error();
    match e.raw_os_error() {
        Some(libc::EAGAIN | libc::EACCES) => Ok(false),
        Some(libc::EINVAL) if kind == libc::F_UNLCK => flock(file, FlockOperation::Unlock),
        Some(libc::EINVAL) => flock(file, FlockOperation::NonBlockingLockExclusive),
        _ => Err(e),
    }
}
