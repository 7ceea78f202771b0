//! The fallbacks for macOS and the BSDs.

use crate::flock;
use rustix::fs::FlockOperation;
use std::fs::File;
use std::io;
use std::os::unix::net::SocketAddr;

/// Returns `false`, because the system cannot tell whether a read would wait for the disk.
pub fn read_if_cached(_: &File, _: &mut [u8], _offset: u64) -> io::Result<bool> {
    Ok(false)
}

/// Extends `file` to `len` bytes if it is shorter. No disk space is reserved.
pub fn allocate(file: &File, len: u64) -> io::Result<()> {
    if file.metadata()?.len() < len { file.set_len(len) } else { Ok(()) }
}

/// Does nothing, because read-ahead is only a hint.
pub fn read_ahead(_: &File, _bytes: std::ops::Range<u64>) {}

/// Does nothing, because eviction from the page cache is only a hint.
pub fn evict(_: &File) {}

/// Locks a WAL segment with `flock`, as Go etcd does on these systems. Returns `false` if another
/// handle holds the lock.
pub fn try_lock_wal(file: &File) -> io::Result<bool> {
    flock(file, FlockOperation::NonBlockingLockExclusive)
}

/// Releases the lock of [`try_lock_wal`].
pub fn unlock_wal(file: &File) -> io::Result<()> {
    flock(file, FlockOperation::Unlock).map(drop)
}

/// Fails, because only Linux can tell whether a file has other open handles.
pub fn is_only_open_handle(_: &File) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Fails, because only Linux can lock pages as they are first used.
pub fn lock_memory() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the number of CPUs that this process may use.
pub fn affinity_cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns the number of CPUs that this process may use.
pub fn online_cpus() -> u64 {
    affinity_cpus() as u64
}

/// Does nothing, because only Linux has transparent huge pages that a process can turn off.
pub fn disable_huge_pages() {}

/// Does nothing, because only Linux counts socket buffers against a process's memory limit.
pub fn limit_unsent(_socket: &impl std::os::fd::AsFd, _bytes: u32) {}

/// Does nothing, for the same reason.
pub fn fix_receive_buffer(_socket: &impl std::os::fd::AsFd, _is_fixed: bool) {}

/// Fails, because only Linux has abstract sockets.
pub fn abstract_socket(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns no signals beyond the portable ones.
pub fn extra_signals() -> impl Iterator<Item = i32> {
    std::iter::empty()
}
