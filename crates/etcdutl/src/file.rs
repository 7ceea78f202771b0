//! Opening database files without harm: read-only where reading is all, with a limit on the wait for their lock.

use cobra::{Call, Exit};

use bolt::{Db, Error, Options};
use disk::RealDisk;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};
use wal::WalError;

/// How often a locked file is tried again.
const LOCK_POLL: Duration = Duration::from_millis(50);
/// Budget of the page cache, bytes.
const CACHE_BYTES: usize = 64 << 20;

/// What etcdctl's old spellings wait, which have no `--timeout`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns how long to wait for the file lock. As in bbolt, `--timeout=0` waits forever and a negative value not at all.
pub fn lock_timeout(call: &Call) -> Duration {
    if call.given.value("timeout").is_none() {
        return LOCK_TIMEOUT;
    }
    match call.given.nanoseconds("timeout") {
        0 => Duration::MAX,
        wait => go::clamp(wait),
    }
}

/// The file must be there: bolt would make it.
///
/// # Errors
/// `stat F: …`, code 1.
pub fn must_exist(path: &Path) -> Result<(), Exit> {
    std::fs::metadata(path).map(drop).map_err(|e| Exit::error(format!("stat {}: {}", path.display(), go::os_text(&e))))
}

/// Tries until it is done, or for so long.
///
/// # Errors
/// The attempt's own.
pub fn wait_for(patience: Duration, mut done: impl FnMut() -> Result<bool, Exit>) -> Result<bool, Exit> {
    let start = Instant::now();
    while !done()? {
        if start.elapsed() >= patience {
            return Ok(false);
        }
        std::thread::sleep(LOCK_POLL);
    }
    Ok(true)
}

/// Opens a database file, waiting for its lock.
///
/// # Errors
/// Locked for too long, or no database.
pub fn open(path: &Path, read_only: bool, patience: Duration) -> Result<Db, Exit> {
    let mut opened = None;
    wait_for(patience, || {
        let options = Options { read_only, cache_bytes: CACHE_BYTES, ..Options::default() };
        match Db::open(RealDisk::shared(), path, options) {
            Ok(db) => opened = Some(db),
            Err(Error::Locked { .. }) => return Ok(false),
            Err(e) => return Err(failed_in(path)(e)),
        }
        Ok(true)
    })?;
    opened.ok_or_else(|| locked(path))
}

/// A file that somebody else has open.
pub fn locked(path: &Path) -> Exit {
    Exit::error(format!(
        "timeout: {} is locked, so a server has it open; stop the server, or ask it with etcdctl",
        path.display()
    ))
}

/// The log's error, in the tools' words. What is not there is no fault of the disk's, but was named wrongly: `cure` says how to
/// name it.
pub fn log_failed(e: WalError, cure: &str) -> String {
    match e {
        WalError::Io { path, source, .. } if source.kind() == ErrorKind::NotFound => {
            format!("{}: {}; {cure}", path.display(), go::os_text(&source))
        }
        other => other.to_string(),
    }
}

/// The page store's error, in the tools' words.
pub fn failed(e: Error) -> Exit {
    match e {
        Error::NotADatabase { path, what } => Exit::error(format!(
            "invalid database ({}: {what}); use another snapshot, or restore the file from a copy",
            path.display()
        )),
        Error::Locked { path } => locked(&path),
        other => Exit::error(other),
    }
}

/// Returns a function for `map_err` that is like [`failed`], and names the database file in errors that lack its path.
pub fn failed_in(path: &Path) -> impl Fn(Error) -> Exit + Copy + '_ {
    move |e| match e {
        Error::NotADatabase { .. } | Error::Locked { .. } => failed(e),
        other => Exit::error(format!("{}: {other}", path.display())),
    }
}
