//! The `snapshot status` command, which verifies a database file and prints its hash, revision, key
//! count and size.

use crate::checksum::{self, Checksum};
use crate::pages::{self, RawDb};
use crate::{bbolt, file};
use cli::{Call, Exit};

use api::pb::mvccpb::KeyValue;
use bolt::{Db, View};
use bytes::Bytes;
use prost::Message as _;
use std::collections::HashSet;
use std::ops::Bound;
use std::path::Path;
use std::time::Duration;

/// Name of the bucket that maps revisions to key-value pairs.
pub const KEY_BUCKET: &[u8] = b"key";

/// The output of `snapshot status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over all buckets: names, keys, values.
    pub hash: u32,
    /// The newest revision.
    pub revision: i64,
    /// Number of live keys.
    pub total_key: usize,
    /// Size of the database in bytes, including free pages.
    pub total_size: u64,
    /// The storage version; empty in files of releases before 3.6.
    pub version: String,
}

/// Runs `snapshot status FILE`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(Exit::arguments("snapshot status requires exactly one argument"));
    }

    let path = call.arg(0);
    file::must_exist(Path::new(&path))?;
    let format = crate::Format::from_flags(&call.parsed)?;

    let db = file::open(Path::new(&path), true, file::lock_timeout(call))?;
    check_integrity(Path::new(&path))?;
    let status = read(&db)?;
    verify_checksum(Path::new(&path))?;

    crate::print(
        format,
        &[
            ("hash", format!("{:x}", status.hash), status.hash.to_string()),
            ("revision", status.revision.to_string(), status.revision.to_string()),
            ("total keys", status.total_key.to_string(), status.total_key.to_string()),
            (
                "total size",
                gocompat::format_bytes(status.total_size),
                status.total_size.to_string(),
            ),
            ("version", status.version.clone(), status.version.clone()),
        ],
        &["Hash", "Revision", "Keys", "Size", "Version"],
        &["hash", "revision", "totalKey", "totalSize", "version"],
    )
}

/// Fails if `snapshot restore` would refuse the file as damaged. Go's `snapshot status` does not
/// check this.
///
/// A file without a checksum is accepted, because the command is also used on `member/snap/db`.
fn verify_checksum(path: &Path) -> Result<(), Exit> {
    let name = path.display();
    let problem = match checksum::verify_path(path)? {
        Checksum::Valid => return Ok(()),
        Checksum::Absent => {
            cli::advice::hint(format!(
                "{name} has no checksum, so only its structure was verified; `snapshot restore` \
                 needs --skip-hash-check"
            ));
            return Ok(());
        }
        Checksum::BadLength => {
            "the checksum is missing: the file was truncated or appended to".to_owned()
        }
        Checksum::Mismatch(error) => error,
    };

    Err(Exit::error(format!(
        "snapshot file integrity check failed. {name} is damaged, use another backup: {problem}"
    )))
}

/// Runs bbolt's consistency check and reports all errors together.
fn check_integrity(path: &Path) -> Result<(), Exit> {
    let raw = RawDb::open_locked(path, Duration::ZERO)?;
    let errors = pages::check(&raw, None, bbolt::hex).map_err(Exit::error)?;
    if errors.is_empty() {
        return Ok(());
    }

    let count = errors.len();
    let errors = errors.join("\n");
    Err(Exit::error(format!(
        "snapshot file integrity check failed. {count} errors found.\n{errors}"
    )))
}

/// Computes the status of a database.
///
/// # Errors
/// Fails if a page, revision or value cannot be decoded.
pub fn read(db: &Db) -> Result<Status, Exit> {
    db.check().map_err(|e| {
        Exit::error(format!("snapshot file integrity check failed. 1 errors found.\n{e}"))
    })?;

    let view = db.view();
    let failed = file::db_error_at(view.path());

    let mut hash = 0;
    for name in view.buckets().map_err(failed)? {
        hash = crc32c::crc32c_append(hash, &name);
        for pair in view.range(&name, Bound::Unbounded, Bound::Unbounded).map_err(failed)? {
            let (key, value) = pair.map_err(failed)?;
            hash = crc32c::crc32c_append(hash, &key);
            hash = crc32c::crc32c_append(hash, &value);
        }
    }

    let (revision, total_key) = keys(&view)?;
    let version = view.get(b"meta", b"storageVersion").map_err(failed)?.unwrap_or_default();
    let version = String::from_utf8_lossy(&version).into_owned();
    Ok(Status { hash, revision, total_key, total_size: view.size(), version })
}

/// Returns the newest revision and the number of live keys.
fn keys(view: &View) -> Result<(i64, usize), Exit> {
    let mut alive: HashSet<Bytes> = HashSet::new();
    let mut revision = 0;
    for record in records(view)? {
        let record = record?;
        revision = record.main;
        if record.tombstone {
            alive.remove(&record.key);
        } else {
            // Copy the key, because the record's bytes would keep their whole page in memory.
            alive.insert(Bytes::copy_from_slice(&record.key));
        }
    }
    Ok((revision, alive.len()))
}

/// A record of the `key` bucket.
#[derive(Clone, Debug)]
pub struct Record {
    pub main: i64,
    pub sub: i64,
    pub tombstone: bool,
    pub key: Bytes,
    /// The record's raw key and value.
    pub stored: (Bytes, Bytes),
}

/// Iterates over the records of the `key` bucket in revision order.
///
/// # Errors
/// Fails if a page cannot be read. Each item fails if its record is invalid.
pub fn records(view: &View) -> Result<impl Iterator<Item = Result<Record, Exit>>, Exit> {
    let range = view
        .range(KEY_BUCKET, Bound::Unbounded, Bound::Unbounded)
        .map_err(file::db_error_at(view.path()))?;
    Ok(range.map(|pair| {
        let pair = pair.map_err(file::db_error_at(view.path()))?;
        record(pair)
    }))
}

/// Decodes a record. The key is `main u64 BE | '_' | sub u64 BE`, followed by `t` for a tombstone.
/// The value is a `KeyValue`.
fn record((stored, value): (Bytes, Bytes)) -> Result<Record, Exit> {
    let number =
        |at: usize| stored.get(at..at + 8).and_then(|b| b.try_into().ok()).map(i64::from_be_bytes);
    let tombstone = match (stored.len(), stored.get(17)) {
        (17, None) => Some(false),
        (18, Some(b't')) => Some(true),
        _ => None,
    };
    let (Some(main), Some(sub), Some(tombstone), Some(b'_')) =
        (number(0), number(9), tombstone, stored.get(8))
    else {
        let text = format!(
            "bucket \"key\" contains the invalid revision {stored:?}; use another snapshot"
        );
        return Err(Exit::error(text));
    };

    let kv = KeyValue::decode(value.clone()).map_err(|e| {
        Exit::error(format!(
            "cannot unmarshal value of revision {main}.{sub}: {e}; use another snapshot"
        ))
    })?;
    Ok(Record { main, sub, tombstone, key: kv.key, stored: (stored, value) })
}
