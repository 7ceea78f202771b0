//! Reading files of certificates, keys and revocation lists, and noticing when they change.
//!
//! A pipe, FIFO or terminal (`<(command)`, `/dev/stdin`) yields its contents only once, but several
//! parts of a program may need them. Such a file is read on first use and kept for the life of the
//! process. It is never reloaded.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;

/// Maximum size in bytes of a certificate or key file. The bundle of all public CAs is below 1 MiB.
const FILE_MAX: u64 = 8 << 20;
/// Maximum size in bytes of a revocation list, enough for about a million entries.
pub(crate) const CRL_MAX: u64 = 64 << 20;

/// What each path was when it was first read.
static SOURCES: Mutex<BTreeMap<String, Source>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
enum Source {
    RegularFile,
    /// A file that cannot be read twice, with its contents.
    Stream(Vec<u8>),
}

/// Returns the contents of a certificate or key file of at most 8 MiB. A pipe returns the same
/// contents on every call.
///
/// # Errors
/// The file cannot be read or is too large. The message names the path.
pub fn read_file(path: &str) -> Result<Vec<u8>, String> {
    read_limited(path, FILE_MAX)
}

pub(crate) fn read_limited(path: &str, max: u64) -> Result<Vec<u8>, String> {
    let known = SOURCES.lock().get(path).cloned();
    match known {
        Some(Source::Stream(bytes)) => return Ok(bytes),
        // Opening a FIFO would block this reload and all later ones.
        Some(Source::RegularFile) if std::fs::metadata(path).is_ok_and(|m| !m.is_file()) => {
            return Err(format!("{path} is no longer a regular file"));
        }
        Some(Source::RegularFile) | None => {}
    }

    let failed = |operation: &str, e: std::io::Error| {
        format!("{operation} {path}: {}", gocompat::format_os_error(&e))
    };
    let file = File::open(path).map_err(|e| failed("open", e))?;
    let is_stream = !file.metadata().map_err(|e| failed("stat", e))?.is_file();

    // Read one byte more than the limit to detect a file that exceeds it.
    let mut bytes = Vec::new();
    let size = file.take(max + 1).read_to_end(&mut bytes).map_err(|e| failed("read", e))?;
    if size as u64 > max {
        return Err(format!("{path} has more than {max} bytes"));
    }

    let source = if is_stream { Source::Stream(bytes.clone()) } else { Source::RegularFile };
    SOURCES.lock().insert(path.to_owned(), source);
    Ok(bytes)
}

/// File metadata that changes when the file is modified or replaced. `None` if there is nothing to
/// reload because the file is missing or is not a regular file.
pub type Stamp = Option<(u64, u64, i64, i64, i64, i64, u64)>;

/// Returns the current [`Stamp`] of a file.
pub fn stamp(path: &str) -> Stamp {
    let m = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    Some((m.dev(), m.ino(), m.mtime(), m.mtime_nsec(), m.ctime(), m.ctime_nsec(), m.size()))
}
