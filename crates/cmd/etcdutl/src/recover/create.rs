//! Creates the recovered member: copies the database, applies the remaining WAL entries, and
//! restores the result like a database snapshot.

use crate::log;
use crate::member_state::MemberState;
use crate::restore::RestorePlan;
use cli::Exit;
use disk::RealDisk;
use gocompat::log_string;
use std::fs::File;
use std::path::Path;
use store::{Options, Store};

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

    let applied_count = best.entries.partition_point(|entry| entry.index <= best.applied);
    let missing = &best.entries[applied_count..];
    member::restore::apply_entries(&mut store, missing).map_err(|e| Exit::error(e.cause()))?;

    let first = best.applied + 1;
    let (_, last) = best.last();
    if !missing.is_empty() {
        let path = log_string(&path.display().to_string());
        let fields =
            [("path", path), ("first-index", first.to_string()), ("last-index", last.to_string())];
        log::info("recover/create.rs", "applied remaining WAL entries", &fields);
    }
    Ok(())
}
