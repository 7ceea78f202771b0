//! The implementations for Linux.

#![expect(
    unsafe_code,
    reason = "rustix does not wrap file leases, OFD locks, sysconf and SO_BUF_LOCK"
)]

use crate::{flock, portable};
use rustix::fs::{Advice, FallocateFlags, FlockOperation, SeekFrom};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::mm::{MlockAllFlags, mlockall};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;

/// The type that `statfs` reports for ZFS (`ZFS_SUPER_MAGIC` in OpenZFS).
const ZFS_MAGIC: rustix::fs::FsWord = 0x2fc1_2fc1;

/// Fills `buf` from the page cache. Returns `false` if that would have to wait for the disk.
pub fn read_if_cached(file: &File, buf: &mut [u8], offset: u64) -> io::Result<bool> {
    let len = buf.len();
    let buffers = &mut [io::IoSliceMut::new(buf)];

    match rustix::io::preadv2(file, buffers, offset, ReadWriteFlags::NOWAIT) {
        Ok(n) => Ok(n == len),
        // The data is not in the page cache, or the kernel or file system does not support
        // `RWF_NOWAIT`.
        Err(Errno::AGAIN | Errno::INTR | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {
            Ok(false)
        }
        Err(e) => Err(e.into()),
    }
}

/// Reserves disk space for the first `len` bytes of `file`, extending it if it is shorter.
pub fn allocate(file: &File, len: u64) -> io::Result<()> {
    // Start at the first hole, because xfs requires free space even for ranges that are already
    // allocated. The seek fails on an empty file, which has no hole. ZFS would sync its whole pool
    // to answer for a dirty file, and reserves nothing anyway: it only checks for free space.
    let is_zfs = rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type == ZFS_MAGIC);
    let end = if is_zfs { SeekFrom::End(0) } else { SeekFrom::Hole(0) };
    let from = rustix::fs::seek(file, end).unwrap_or(0);
    if from >= len {
        return Ok(());
    }

    let fallocate = || rustix::fs::fallocate(file, FallocateFlags::empty(), from, len - from);
    match retry_on_eintr(fallocate) {
        // Like Go etcd, fall back to extending the file if `fallocate` is unsupported or keeps
        // being interrupted.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => portable::allocate(file, len),
        result => Ok(result?),
    }
}

/// Asks the kernel to start reading `bytes` of `file` into the page cache.
pub fn read_ahead(file: &File, bytes: std::ops::Range<u64>) {
    /// The kernel truncates a request to the device's read-ahead size. This is the default.
    const REQUEST_BYTES: u64 = 128 << 10;

    for offset in bytes.clone().step_by(REQUEST_BYTES as usize) {
        let len = std::num::NonZero::new(REQUEST_BYTES.min(bytes.end - offset));
        let _ = rustix::fs::fadvise(file, offset, len, Advice::WillNeed);
    }
}

/// Asks the kernel to drop the clean pages of `file` from the page cache.
pub fn evict(file: &File) {
    // Ignore the result, because eviction is only a hint.
    let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
}

/// Locks a WAL segment as Go etcd does. Returns `false` if another handle holds the lock.
pub fn try_lock_wal(file: &File) -> io::Result<bool> {
    ofd_lock(file, libc::F_WRLCK)
}

/// Releases the lock of [`try_lock_wal`].
pub fn unlock_wal(file: &File) -> io::Result<()> {
    ofd_lock(file, libc::F_UNLCK).map(drop)
}

/// Locks every present and future page of this process in memory when it is first used.
pub fn lock_memory() -> io::Result<()> {
    Ok(mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)?)
}

/// Returns the number of CPUs in this thread's affinity mask, regardless of a cgroup's quota.
pub fn affinity_cpus() -> usize {
    rustix::thread::sched_getaffinity(None).map_or(1, |set| set.count() as usize)
}

/// Returns the number of the machine's CPUs, including those that this process may not use.
pub fn online_cpus() -> u64 {
    // SAFETY: `sysconf` takes no pointer, and has no precondition.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) }).unwrap_or(1)
}

/// Keeps the kernel from backing this process and its children with transparent huge pages.
///
/// If they are set to `always`, touching one byte of a stack or an arena makes 2 MiB resident, and
/// `khugepaged` fills the pages that the allocator has returned.
pub fn disable_huge_pages() {
    // A sandbox that refuses the call is no reason not to start.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Makes a TCP socket, and those that it accepts, refuse writes while it has `bytes` of unsent
/// data. Data in flight does not count, so this does not limit the throughput.
pub fn limit_unsent(socket: &impl std::os::fd::AsFd, bytes: u32) {
    // Some sandboxes lack the option, which is no reason to refuse clients.
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes);
}

/// Fixes a TCP socket's receive buffer at the kernel's initial size, or lets the kernel grow it
/// again. Linux before 5.14 cannot do the latter.
pub fn fix_receive_buffer(socket: &impl std::os::fd::AsFd, is_fixed: bool) {
    if is_fixed {
        // The kernel doubles this.
        let _ = socket2::SockRef::from(socket).set_recv_buffer_size(64 << 10);
        return;
    }

    let no_locks: libc::c_int = 0;
    let len = size_of_val(&no_locks) as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: The descriptor is open, and the kernel reads `len` bytes of `no_locks`.
    unsafe {
        libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_BUF_LOCK, (&raw const no_locks).cast(), len)
    };
}

/// Returns the address of a Unix socket in the abstract namespace.
pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// Returns SIGPWR and the real-time signals, which terminate a process by default. The C library
/// reserves 32 to 34.
pub fn extra_signals() -> impl Iterator<Item = i32> {
    [libc::SIGPWR].into_iter().chain(35..=64)
}

/// Maximum number of attempts for a system call that fails with `EINTR`. CPU profiling sends 100
/// signals per second, and some file systems abort the call on each one.
const MAX_EINTR_ATTEMPTS: usize = 100;

fn retry_on_eintr(mut call: impl FnMut() -> rustix::io::Result<()>) -> rustix::io::Result<()> {
    for _ in 0..MAX_EINTR_ATTEMPTS {
        match call() {
            Err(Errno::INTR) => {}
            result => return result,
        }
    }
    Err(Errno::INTR)
}

/// Returns whether `file`, which must be open for writing, is the only open handle to the file in
/// any process on this machine. Handles on a host that shares the directory with this virtual
/// machine are not detected.
///
/// # Errors
/// Fails if the file system does not support file leases.
pub fn is_only_open_handle(file: &File) -> io::Result<bool> {
    // Linux grants a write lease only if no other handle is open. If the file is opened during the
    // brief lease, the kernel signals this process. Request SIGURG, which is ignored, because the
    // default SIGIO would terminate the process.
    fcntl_int(file, F_SETSIG, libc::SIGURG)?;

    match fcntl_int(file, libc::F_SETLEASE, libc::F_WRLCK) {
        Ok(()) => {
            fcntl_int(file, libc::F_SETLEASE, libc::F_UNLCK)?;
            Ok(true)
        }
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(e) => Err(e),
    }
}

/// The `fcntl` command that selects the signal sent when a file lease is broken. The `libc` crate
/// defines it only for some targets. The value is from Linux's `asm-generic/fcntl.h`.
const F_SETSIG: libc::c_int = 10;

/// Calls `fcntl` with an integer argument.
fn fcntl_int(file: &File, cmd: libc::c_int, arg: libc::c_int) -> io::Result<()> {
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
fn ofd_lock(file: &File, kind: libc::c_int) -> io::Result<bool> {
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

    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::EACCES) => Ok(false),
        Some(libc::EINVAL) if kind == libc::F_UNLCK => flock(file, FlockOperation::Unlock),
        Some(libc::EINVAL) => flock(file, FlockOperation::NonBlockingLockExclusive),
        _ => Err(error),
    }
}
