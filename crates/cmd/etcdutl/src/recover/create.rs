//! Creates the recovered member: copies the database, applies the remaining WAL entries, and
//! restores the result like a database snapshot.

use crate::log;
use crate::member_state::MemberState;
use crate::restore::RestorePlan;
use api::raft::EntryKind;
use cli::Exit;
use disk::RealDisk;
use gocompat::log_string;
use std::fs::File;
use std::path::Path;
use store::{Options, Store};

/// Bytes of changes that WAL replay accumulates in memory before it flushes them to the database.
const FLUSH_BYTES: usize = 16 << 20;
/// Size of the page cache, in bytes.
const CACHE_BYTES: usize = 64 << 20;
/// etcd's default `--max-learners`. The old cluster's actual limit does not matter, because the
/// replayed membership is replaced by that of the new cluster.
const LEARNERS_MAX: usize = 1;
/// Minimum lease TTL with etcd's default election timeout, in seconds.
const LEASE_TTL_MIN: i64 = 2;

/// Creates a member of a new cluster from the files of the old member `best`.
pub fn create_member(best: &MemberState, plan: &RestorePlan) -> Result<(), Exit> {
    let path = best.dir.join("member/snap/db");
    let failed = |e: std::io::Error| {
        Exit::error(format!("{}: {}", path.display(), gocompat::format_os_error(&e)))
    };
    // The old member's database cannot change during the copy, because `best` still holds its file
    // lock.
    let mut source = File::open(&path).map_err(failed)?;
    plan.copy(&mut source, best.db.size())?;
    apply(best, &plan.db_path())?;
    plan.bootstrap()
}

/// Applies the WAL entries that the database has not applied yet.
fn apply(best: &MemberState, path: &Path) -> Result<(), Exit> {
    let options = Options {
        cache_bytes: CACHE_BYTES,
        max_learners: LEARNERS_MAX,
        min_lease_ttl: LEASE_TTL_MIN,
        ..Options::default()
    };
    let mut store = Store::open(RealDisk::shared(), path, options).map_err(Exit::error)?;
    let missing: Vec<_> = best.entries.iter().filter(|entry| entry.index > best.applied).collect();
    for entry in &missing {
        match entry.kind {
            EntryKind::Normal => drop(store.apply(entry).map_err(Exit::error)?),
            EntryKind::ConfChange => drop(store.apply_conf_change(entry).map_err(Exit::error)?),
            EntryKind::ConfChangeV2 => {
                return Err(Exit::error(format!(
                    "WAL entry {} has type ConfChangeV2, which etcd never writes",
                    entry.index
                )));
            }
        }
        if store.overlay_bytes() > FLUSH_BYTES {
            flush(&mut store)?;
        }
    }
    flush(&mut store)?;
    let (first, last) = (best.applied + 1, best.last().1);
    if !missing.is_empty() {
        let path = log_string(&path.display().to_string());
        let fields =
            [("path", path), ("first-index", first.to_string()), ("last-index", last.to_string())];
        log::info("recover/create.rs", "applied remaining WAL entries", &fields);
    }
    Ok(())
}

/// Flushes the applied changes to the database file.
fn flush(store: &mut Store) -> Result<(), Exit> {
    // Discard the watch events, because there are no watchers.
    drop(store.publish());
    let Some(mut pending) = store.freeze() else { return Ok(()) };
    pending.run(&|_| ()).map_err(Exit::error)?;
    store.finish_flush(pending).map_err(Exit::error)
}
