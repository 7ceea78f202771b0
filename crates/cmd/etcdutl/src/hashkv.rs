//! The `hashkv` command, which computes the result of the HashKV RPC from a database file without
//! modifying it.

use crate::checksum::{self, Checksum};
use crate::file;
use crate::status::{KEY_BUCKET, Record, record};
use bolt::View;
use cli::{Call, Exit, Flag, Kind};
use foldhash::HashMap;
use std::ops::Bound::Unbounded;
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
    let revision = call.parsed.int("rev");
    let (hash, checksum) =
        checksum::verify_beside(Path::new(&path), || hash_by_rev(&db.view(), revision));
    let hash = hash?;

    // A snapshot checksum mismatch only produces a hint, because comparing KV hashes helps to find
    // out what a corrupted backup still holds.
    if let Checksum::Mismatch(_) = checksum? {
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

    let last = view.last(KEY_BUCKET).map_err(file::db_error_at(view.path()))?;
    let last = last.map(|(key, value)| record(&key, value)).transpose()?;
    let newest = last.map_or(1, |last| last.main.max(1)).max(compacted);

    if revision > 0 && revision < compacted {
        return Err(Exit::error("mvcc: required revision has been compacted"));
    }
    if revision > newest {
        return Err(Exit::error("mvcc: required revision is a future revision"));
    }

    let hash_revision = if revision == 0 { newest } else { revision };
    let kept = if compacted >= 0 { live_revisions(view, hash_revision)? } else { Live::default() };

    let mut crc = store::BufferedCrc::new(0);
    crc.add(KEY_BUCKET);
    for_each_record(view, |record, stored_key, stored_value| {
        if is_hashed(record, hash_revision, compacted, &kept) {
            crc.add(stored_key);
            crc.add(stored_value);
        }
    })?;
    Ok(KvHash { hash: crc.finish(), revision: hash_revision, compact_revision: compacted })
}

/// The main revision and the sub-revision of each key's value.
type Live = HashMap<Box<[u8]>, (i64, i64)>;

/// Returns the latest revision of each key that exists at `revision`.
fn live_revisions(view: &View, revision: i64) -> Result<Live, Exit> {
    let mut live = Live::default();
    for_each_record(view, |record, _, _| {
        if record.main > revision {
            return;
        }

        if record.tombstone {
            live.remove(&record.key[..]);
        } else {
            live.insert(record.key[..].into(), (record.main, record.sub));
        }
    })?;
    Ok(live)
}

/// Calls `visit` with each record and its stored key and value, in revision order.
fn for_each_record(view: &View, mut visit: impl FnMut(&Record, &[u8], &[u8])) -> Result<(), Exit> {
    let failed = file::db_error_at(view.path());
    for pair in view.range(KEY_BUCKET, Unbounded, Unbounded).map_err(failed)? {
        let (key, value) = pair.map_err(failed)?;
        visit(&record(&key, value.clone())?, &key, &value);
    }
    Ok(())
}

/// Returns whether a record is included in the hash. Records that a running compaction will remove
/// are excluded, so that members agree regardless of their compaction progress.
fn is_hashed(record: &Record, at: i64, compacted: i64, kept: &Live) -> bool {
    let is_compacted_tombstone = record.tombstone && record.main == compacted;
    if record.main > at || is_compacted_tombstone {
        return false;
    }

    kept.is_empty()
        || record.main > compacted
        || kept.get(&record.key[..]) == Some(&(record.main, record.sub))
}
