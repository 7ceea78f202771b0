//! The `snapshot status` command, which verifies a database file and prints its hash, revision, key
//! count and size.

use crate::checksum::{self, Checksum};
use crate::pages::{self, RawDb};
use crate::{bbolt, file};
use cli::{Call, Exit};

use api::pb::mvccpb::KeyValue;
use bolt::Db;
use bytes::Bytes;
use foldhash::HashSet;
use prost::Message as _;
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
    let (status, checksum) = checksum::verify_beside(Path::new(&path), || read(&db));

    // bbolt's check reads the file three times. It is needed only to list the errors, or to check
    // a stored freelist.
    let raw = RawDb::open_locked(Path::new(&path), Duration::ZERO)?;
    if status.is_err() || raw.newest_meta().is_some_and(|meta| meta.has_freelist()) {
        check_integrity(&raw)?;
    }
    let status = status?;
    report_checksum(Path::new(&path), checksum?)?;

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
fn report_checksum(path: &Path, checksum: Checksum) -> Result<(), Exit> {
    let name = path.display();
    let problem = match checksum {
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
fn check_integrity(raw: &RawDb) -> Result<(), Exit> {
    let errors = pages::check(raw, None, bbolt::hex).map_err(Exit::error)?;
    if errors.is_empty() {
        return Ok(());
    }

    let count = errors.len();
    let errors = errors.join("\n");
    Err(Exit::error(format!(
        "snapshot file integrity check failed. {count} errors found.\n{errors}"
    )))
}

/// Checks the pages of a database, and computes its status in the same pass.
///
/// # Errors
/// Fails if a page, revision or value cannot be decoded.
fn read(db: &Db) -> Result<Status, Exit> {
    let view = db.view();
    let failed = file::db_error_at(view.path());
    let mut names = view.buckets().map_err(failed)?.into_iter().peekable();

    let mut hash = store::BufferedCrc::new(0);
    let mut newest = Newest::default();
    let mut alive: HashSet<Box<[u8]>> = HashSet::default();

    let checked = db.check_with(&mut |bucket, key, value| {
        // The names of empty buckets are hashed too.
        while let Some(name) = names.next_if(|name| name[..] <= *bucket) {
            hash.add(&name);
        }
        hash.add(key);
        hash.add(&value);

        let Some(record) = newest.visit(bucket, key, value) else { return };
        if record.tombstone {
            alive.remove(&record.key[..]);
        } else {
            // Copy the key, because the record's bytes would keep their whole page in memory.
            alive.insert(record.key[..].into());
        }
    });
    checked.map_err(|e| {
        Exit::error(format!("snapshot file integrity check failed. 1 errors found.\n{e}"))
    })?;
    for name in names {
        hash.add(&name);
    }

    let revision = newest.revision()?;
    let version = view.get(b"meta", b"storageVersion").map_err(failed)?.unwrap_or_default();
    let version = String::from_utf8_lossy(&version).into_owned();
    Ok(Status {
        hash: hash.finish(),
        revision,
        total_key: alive.len(),
        total_size: view.size(),
        version,
    })
}

/// Finds the newest revision during a walk over a database, and checks each record.
#[derive(Debug, Default)]
pub struct Newest {
    revision: i64,
    /// The error of the first invalid record.
    error: Option<Exit>,
}

impl Newest {
    /// Takes the next pair of the walk. Returns it if it is a valid record.
    pub fn visit(&mut self, bucket: &[u8], key: &[u8], value: Bytes) -> Option<Record> {
        if bucket != KEY_BUCKET || self.error.is_some() {
            return None;
        }

        match record(key, value) {
            Ok(record) => {
                self.revision = record.main;
                Some(record)
            }
            Err(error) => {
                self.error = Some(error);
                None
            }
        }
    }

    /// Returns the newest revision, or 0 if there is no record.
    ///
    /// # Errors
    /// A record was invalid.
    pub fn revision(self) -> Result<i64, Exit> {
        self.error.map_or(Ok(self.revision), Err)
    }
}

/// A record of the `key` bucket.
#[derive(Clone, Debug)]
pub struct Record {
    pub main: i64,
    pub sub: i64,
    pub tombstone: bool,
    pub key: Bytes,
}

/// Decodes a record. The key is `main u64 BE | '_' | sub u64 BE`, followed by `t` for a tombstone.
/// The value is a `KeyValue`.
///
/// # Errors
/// Fails if either is invalid.
pub fn record(stored: &[u8], value: Bytes) -> Result<Record, Exit> {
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
        let stored = Bytes::copy_from_slice(stored);
        let text = format!(
            "bucket \"key\" contains the invalid revision {stored:?}; use another snapshot"
        );
        return Err(Exit::error(text));
    };

    let kv = KeyValue::decode(value).map_err(|e| {
        Exit::error(format!(
            "cannot unmarshal value of revision {main}.{sub}: {e}; use another snapshot"
        ))
    })?;
    Ok(Record { main, sub, tombstone, key: kv.key })
}
