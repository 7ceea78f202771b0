//! The contents of objects.
//!
//! ```text
//! object = age(label + digest + zstd(payload) + padding) + trailer      age is optional
//! ```
//!
//! The label holds the object's path, so that an object from elsewhere cannot pass for this one.
//! The trailer holds a checksum, which an uploader can verify without the decryption key, and
//! optionally a MAC. All but the payload are skippable frames, which the `zstd` tool ignores.

mod changes;
mod envelope;
mod keys;
mod reader;

pub use changes::{ChangeReader, DeltaHeader, MAX_WRITE_BYTES, write_changes};
pub use envelope::{seal, unseal, verify_checksum};
pub use keys::{AuthKeys, AuthKeysError, Decryptor, Encryptor, ReadKeys, WriteKeys};
pub(crate) use reader::{Failure, ObjectReader};

use sha2::{Digest as _, Sha256};
use std::fmt;
use std::io::{self, Read, Write};

/// Size of the checksum at the end of an etcd snapshot, in bytes.
pub(crate) const SNAPSHOT_CHECKSUM_BYTES: u64 = 32;
const BUFFER_BYTES: usize = 128 << 10;

/// The reason why an object is unusable, worded for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalid {
    /// The given keys do not fit the object.
    Keys(&'static str),
    /// The object is missing, damaged, foreign or forged.
    Contents(String),
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Invalid::Keys(reason) => f.write_str(reason),
            Invalid::Contents(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for Invalid {}

impl From<Invalid> for io::Error {
    fn from(reason: Invalid) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, reason)
    }
}

/// Returns the error for an object with invalid contents.
pub fn invalid(reason: impl Into<String>) -> io::Error {
    Invalid::Contents(reason.into()).into()
}

/// Copies a database to `out` and appends its SHA-256, which makes it an etcd snapshot file. Passes
/// the size of each chunk to `progress`.
///
/// # Errors
/// Returns the errors of `db` and `out`.
pub fn write_snapshot(
    db: &mut dyn Read,
    out: &mut dyn Write,
    progress: &dyn Fn(usize),
) -> io::Result<()> {
    let checksum = copy_hashed(db, out, progress)?;
    out.write_all(&checksum)
}

/// Copies a database to `out`, and returns its SHA-256.
pub(crate) fn copy_hashed(
    db: &mut dyn Read,
    out: &mut dyn Write,
    progress: &dyn Fn(usize),
) -> io::Result<[u8; SNAPSHOT_CHECKSUM_BYTES as usize]> {
    let mut hash = Sha256::new();
    let mut buffer = vec![0; BUFFER_BYTES];

    while let len @ 1.. = db.read(&mut buffer)? {
        hash.update(&buffer[..len]);
        out.write_all(&buffer[..len])?;
        progress(len);
    }

    Ok(hash.finalize().into())
}
