//! The `hashkv` command, which computes the result of the HashKV RPC from a database file without
//! modifying it.

use crate::checksum::{self, Checksum};
use crate::file;
use crate::status::{Record, records};
use bolt::View;
use bytes::Bytes;
use cli::{Call, Exit, Flag, Kind};
use std::collections::HashMap;
use std::path::Path;

/// Flags of `hashkv`.
pub static FLAGS: &[Flag] =
    &[Flag::new("rev", Kind::Int, "0", "maximum revision to hash (default: latest revision)")];

/// A key-value hash and the range of revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    pub hash: u32,
    pub revision: i64,
    /// Revision of the last compaction, or -1 if there has been none.
    pub compact_revision: i64,
}

/// Runs `hashkv FILE`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let path = call.arg(0);
    let format = crate::Format::from_flags(&call.parsed)?;
    file::must_exist(Path::new(&path))?;

    let db = file::open(Path::new(&path), true, file::lock_timeout(call))?;
    let hash = hash_by_rev(&db.view(), call.parsed.int("rev"))?;

    // A snapshot checksum mismatch only produces a hint, because comparing KV hashes helps to find
    // out what a corrupted backup still holds.
    if let Checksum::Mismatch(_) = checksum::verify_path(Path::new(&path))? {
        cli::advice::hint(format!(
            "{path} does not match its sha256 checksum; this is the hash of a damaged snapshot"
        ));
    }

    let row = |title, n: String| (title, n.clone(), n);
    crate::print(
        format,
        &[
            row("hash", hash.hash.to_string()),
            row("hash revision", hash.revision.to_string()),
            row("compact revision", hash.compact_revision.to_string()),
        ],
        &["Hash", "Hash revision", "Compact revision"],
        &["hash", "hashRevision", "compactRevision"],
    )
}

/// Hashes the records up to `revision`, or all records if it is 0, like `hashByRev` in Go etcd's
/// `mvcc`.
///
/// # Errors
/// Fails if the revision is compacted or in the future, or the file cannot be read.
pub fn hash_by_rev(view: &View, revision: i64) -> Result<KvHash, Exit> {
    let compacted =
        store::offline::compact_revision(view).map_err(file::db_error_at(view.path()))?.0;

    // First pass: find the newest revision, and the latest revision of each key that is live at
    // `revision`.
    let mut newest = 1.max(compacted);
    let mut kept: HashMap<Bytes, (i64, i64)> = HashMap::new();
    for record in records(view)? {
        let record = record?;
        newest = newest.max(record.main);
        if revision != 0 && record.main > revision {
            continue;
        }

        let key = Bytes::copy_from_slice(&record.key);
        if record.tombstone {
            kept.remove(&key);
        } else {
            kept.insert(key, (record.main, record.sub));
        }
    }

    if revision > 0 && revision < compacted {
        return Err(Exit::error("mvcc: required revision has been compacted"));
    }
    if revision > newest {
        return Err(Exit::error("mvcc: required revision is a future revision"));
    }

    // Second pass: hash the records.
    let hash_revision = if revision == 0 { newest } else { revision };
    let mut crc = crc32c::crc32c(crate::status::KEY_BUCKET);
    for record in records(view)? {
        let record = record?;
        if is_hashed(&record, hash_revision, compacted, &kept) {
            let (stored_key, stored_value) = &record.stored;
            crc = crc32c::crc32c_append(crc, stored_key);
            crc = crc32c::crc32c_append(crc, stored_value);
        }
    }
    Ok(KvHash { hash: crc, revision: hash_revision, compact_revision: compacted })
}

/// Returns whether a record is included in the hash. Records that a running compaction will remove
/// are excluded, so that members agree regardless of their compaction progress.
fn is_hashed(record: &Record, at: i64, compacted: i64, kept: &HashMap<Bytes, (i64, i64)>) -> bool {
    let is_compacted_tombstone = record.tombstone && record.main == compacted;
    if record.main > at || is_compacted_tombstone {
        return false;
    }

    kept.is_empty()
        || record.main > compacted
        || kept.get(&record.key) == Some(&(record.main, record.sub))
}
