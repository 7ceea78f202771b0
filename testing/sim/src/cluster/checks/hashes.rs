//! Checks that HashKV matches the model, which implies that all members agree at the same revision.

use crate::cluster::history::History;
use api::Revision;
use store::{Applied, KvHash};

/// Checks and returns the member's current HashKV. No compaction may be in progress, because the
/// hash can depend on its progress.
///
/// # Errors
/// Fails if the hash differs from the model's.
pub fn check(applied: &Applied, history: &History) -> Result<KvHash, String> {
    let model =
        history.model(applied.index().0).ok_or("applied index is beyond the recorded history")?;
    let hash = applied.hash_kv(Revision(0), &|_| ()).map_err(|e| e.to_string())?;

    // At exactly the compaction revision, HashKV returns the hash stored by that compaction.
    let compacted = Revision(model.compacted);
    if hash.compact_revision < compacted && hash.revision == compacted {
        return Ok(hash);
    }

    compare(model.hash_kv(model.revision), model.revision, hash)?;
    Ok(hash)
}

/// Checks HashKV at a past `revision` that is later than the last compaction.
///
/// # Errors
/// Fails if the hash is not `expected`.
pub fn check_at(applied: &Applied, revision: i64, expected: u32) -> Result<(), String> {
    let hash = applied.hash_kv(Revision(revision), &|_| ()).map_err(|e| e.to_string())?;
    compare(expected, revision, hash)
}

fn compare(expected: u32, revision: i64, hash: KvHash) -> Result<(), String> {
    if hash.hash != expected || hash.revision != Revision(revision) {
        return Err(format!("HashKV is {hash:?}, expected {expected:08x} at revision {revision}"));
    }
    Ok(())
}
