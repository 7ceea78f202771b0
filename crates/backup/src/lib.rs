//! The I/O of continuous backup: object stores, encryption and threads.
//!
//! The [`archive`] crate has the formats, and decides what to upload and what to restore.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`repository`] | Lists, reads and writes objects in S3, GCS, Azure or a directory |
//! | [`keys`] | Loads age and authentication keys |
//! | [`upload`] | Runs an uploader and its tasks on threads |
//!
//! All functions block.

mod aws_profile;
mod http;
pub mod keys;
mod local;
mod provider;
pub mod repository;
pub mod upload;
mod volume;

pub use provider::parse_url;
pub use repository::Repository;
pub use volume::Volume;

use archive::Error;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use tempfile::TempDir;

/// Returns the current Unix time in milliseconds.
pub fn unix_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)
}

/// Returns a random number from the OS.
///
/// # Errors
/// The OS has none.
pub fn random() -> Result<u64, Error> {
    getrandom::u64().map_err(|e| Error::Local(format!("failed to get a random number: {e}")))
}

/// Creates a directory in `parent` that only its owner can read, and that is removed on drop.
///
/// # Errors
/// `parent` is missing or not writable.
pub fn temp_dir(parent: &Path) -> Result<TempDir, Error> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("oxetcd-restore.").permissions(Permissions::from_mode(0o700));
    builder.tempdir_in(parent).map_err(Error::at(parent))
}

/// Returns the text of a file without its byte order mark.
fn utf8(bytes: &[u8]) -> io::Result<&str> {
    // UTF-16 without a byte order mark can be valid UTF-8, but then has NUL characters.
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text.trim_start_matches('\u{feff}')),
        _ => Err(io::Error::other("it has another encoding, such as UTF-16; save it as UTF-8")),
    }
}
