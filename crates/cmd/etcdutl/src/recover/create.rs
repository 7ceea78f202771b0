//! Passes the data of the most up-to-date directory to the code that also serves `etcdctl cluster
//! recover`.

use crate::member_state::MemberState;
use crate::{file, log};
use cli::Exit;
use cli::progress::Progress;
use disk::RealDisk;
use member::Fatal;
use member::repair::Survivor;

/// Size of the page cache, in bytes.
const CACHE_BYTES: usize = 64 << 20;
/// etcd's default `--max-learners`. The old cluster's actual limit does not matter, because the
/// replayed membership is replaced by that of the new cluster.
const LEARNERS_MAX: usize = 1;
/// Minimum lease TTL with etcd's default election timeout, in seconds.
const LEASE_TTL_MIN: i64 = 2;

/// Calls `create` with the data of `best`, and reports the progress.
pub fn with_survivor<T>(
    best: &MemberState,
    create: impl FnOnce(&Survivor) -> Result<T, Fatal>,
) -> Result<T, Exit> {
    // Copy without page checksums, because those of free pages may be stale after a crash. `best`
    // has verified the pages in use, and still holds the file lock.
    let path = best.dir.join("member/snap/db");
    let read_only = bolt::Options { read_only: true, ..Default::default() };
    let db =
        bolt::Db::open(RealDisk::shared(), &path, read_only).map_err(file::db_error_at(&path))?;

    let applied_count = best.entries.partition_point(|entry| entry.index <= best.applied);
    let entries = &best.entries[applied_count..];
    let options = store::Options {
        cache_bytes: CACHE_BYTES,
        max_learners: LEARNERS_MAX,
        min_lease_ttl: LEASE_TTL_MIN,
        ..Default::default()
    };

    let bar = Progress::bytes("copying the database", db.size());
    let progress = &|bytes| bar.advance(bytes);
    let history = &best.provenance.history;
    let database = db.view().db_snapshot();
    let survivor = Survivor { database, entries, history, options, progress };
    let created = create(&survivor).map_err(|e| Exit::error(e.cause()))?;

    if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
        let fields =
            [("first-index", first.index.to_string()), ("last-index", last.index.to_string())];
        bar.suspend(|| log::info("recover/create.rs", "applied remaining WAL entries", &fields));
    }
    Ok(created)
}
