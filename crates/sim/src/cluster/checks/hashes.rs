//! HashKV is the model's, and so equal at equal revisions.

use crate::cluster::history::History;
use store::{Applied, KvHash};

/// Answers HashKV, where it is defined by the state alone: no compaction has anything left to delete.
///
/// # Errors
/// It is not the model's.
pub fn check(applied: &Applied, history: &History) -> Result<KvHash, String> {
    let model = history.model(applied.index()).ok_or("a member is ahead of all others")?;
    let hash = applied.hash_kv(0, &|_| ()).map_err(|e| e.to_string())?;
    if hash.compact_revision < model.compacted && hash.revision == model.compacted {
        // The stored hash of the compaction of exactly this revision is told (semantics 10.4).
        return Ok(hash);
    }
    compare(model.hash_kv(model.revision), model.revision, hash).map(|()| hash)
}

/// The same at an older revision, behind the last compaction, at which it is `expected`.
///
/// # Errors
/// It is not the model's.
pub fn check_old(applied: &Applied, revision: i64, expected: u32) -> Result<(), String> {
    let hash = applied.hash_kv(revision, &|_| ()).map_err(|e| e.to_string())?;
    compare(expected, revision, hash)
}

fn compare(expected: u32, revision: i64, hash: KvHash) -> Result<(), String> {
    match hash.hash == expected && hash.revision == revision {
        true => Ok(()),
        false => Err(format!("HashKV is {hash:?}, the model says {expected:08x} at {revision}")),
    }
}
