//! The system calls that differ between Linux and other Unix systems.
//!
//! `linux.rs` and `portable.rs` implement the same functions. The fallbacks preserve durability and
//! file locking. `docs/reference/platforms.md` lists what they cannot do.
//!
//! Syncing a file needs no function here, because the standard library's `sync_data` and `sync_all`
//! use `F_FULLFSYNC` on macOS, where `fsync` does not flush the drive's cache.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
#[path = "linux.rs"]
mod native;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
use portable as native;
#[allow(dead_code, reason = "Linux uses only some of the fallbacks, but must compile all of them")]
mod portable;

mod memory;
mod owners;
mod signals;

pub use memory::{MemoryLimit, memory_limit, resident_bytes, volunteer_for_oom_kill};
pub use native::*;
pub use owners::{inherit_owner, inherit_owners_in, missing_owner};
pub use signals::{is_signal_ignored, with_signals_blocked};

use rustix::fs::{Access, FlockOperation};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::File;
use std::io;
use std::path::Path;

/// The name of the operating system, as Go's `GOOS` spells it.
pub const GOOS: &str = if cfg!(target_os = "macos") { "darwin" } else { std::env::consts::OS };

/// A limit on open files that every version of macOS accepts (`OPEN_MAX`).
const MACOS_OPEN_MAX: u64 = 10_240;

/// Returns the machine's host name.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the CPU time that the calling thread has used.
pub fn thread_cpu_time() -> std::time::Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Returns the CPU time that all threads of this process have used.
pub fn process_cpu_time() -> std::time::Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)
        .try_into()
        .unwrap_or_default()
}

/// Returns the number of files that this process may have open.
pub fn file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft limit on open files to the hard limit, as Go's runtime does.
///
/// # Errors
/// The operating system refused.
pub fn raise_file_limit() -> io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let set = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });

    // macOS reports no hard limit, but may reject an unlimited soft limit.
    if set(maximum).is_err() {
        set(Some(file_limit().max(MACOS_OPEN_MAX)))?;
    }
    Ok(())
}

/// Checks that this process may change the file or directory at `path`, without opening it.
///
/// # Errors
/// The path does not exist, its permissions forbid writing, or its file system is read-only.
pub fn check_write_access(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(path, Access::WRITE_OK)?)
}

/// Checks that this process may append to the file at `path`, or else create it.
///
/// # Errors
/// Returns the error that opening the file would give.
pub fn check_append_access(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Err(rustix::io::Errno::ISDIR.into());
    }

    match check_write_access(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound && path.file_name().is_some() => {
            check_write_access(&path.with_file_name("."))
        }
        result => result,
    }
}

/// Calls `flock`. Returns `false` if another handle holds a conflicting lock.
///
/// # Errors
/// The file system does not support locks.
pub fn flock(file: &File, operation: FlockOperation) -> io::Result<bool> {
    match rustix::fs::flock(file, operation) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocate_extends_a_file_and_never_shortens_it() {
        for allocate in [native::allocate, portable::allocate] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, "data").unwrap();

            allocate(file.as_file(), 6).unwrap();
            allocate(file.as_file(), 2).unwrap();
            assert_eq!(std::fs::read(&file).unwrap(), b"data\0\0");
        }
    }

    #[test]
    fn wal_lock_excludes_other_handles_of_the_same_process() {
        let locks = [native::try_lock_wal, portable::try_lock_wal];
        for (lock, unlock) in locks.into_iter().zip([native::unlock_wal, portable::unlock_wal]) {
            let file = tempfile::NamedTempFile::new().unwrap();
            let first = file.as_file();
            let second = &file.reopen().unwrap();
            assert!(lock(first).unwrap());

            // Closing any handle would release a traditional POSIX lock.
            let third = file.reopen().unwrap();
            drop(third);
            assert!(!lock(second).unwrap());

            unlock(first).unwrap();
            assert!(lock(second).unwrap());
        }
    }
}
