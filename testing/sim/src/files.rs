//! Checks that Go etcd could start from the data directory after any crash, because users may
//! switch between the two servers.

use disk::SharedDisk;
use std::path::Path;
use wal::snap::Snapshotter;
use wal::{Wal, WalError, WalSnapshot};

/// Checks that Go etcd could replay the WAL, and returns the index of the latest raft snapshot
/// recorded in it (0 if none).
///
/// Go etcd starts from the latest readable `.snap` file that the WAL records, or from the first
/// entry if there is none. oxetcd does not need `.snap` files and would not notice a missing one.
///
/// # Errors
/// Fails if the WAL does not reach back to that starting point.
pub fn check_go_compatible(disk: &SharedDisk) -> Result<u64, String> {
    recover_like_go(disk)
        .map_err(|e| format!("Go etcd could not start from this data directory: {e}"))
}

fn recover_like_go(disk: &SharedDisk) -> Result<u64, WalError> {
    let wal_dir = Path::new("/data/member/wal");
    let snap_dir = Path::new("/data/member/snap");
    if !wal::exists(disk, wal_dir)? {
        return Ok(0);
    }

    let recorded = wal::valid_snapshots(disk, wal_dir)?;
    let snapshotter = Snapshotter::new(disk.clone(), snap_dir);
    let names = snapshotter.list()?;

    // Find the newest readable `.snap` file that the WAL records.
    let mut readable = names
        .iter()
        .filter_map(|name| snapshotter.load(name).ok())
        .map(|snapshot| snapshot.metadata);
    let newest = readable.find_map(|file| {
        recorded.iter().find(|record| (record.index, record.term) == (file.index, file.term))
    });

    Wal::read_only(disk, wal_dir, newest.unwrap_or(&WalSnapshot::default()))?;
    Ok(recorded.last().map_or(0, |snapshot| snapshot.index.0))
}

/// Returns the consistent index stored in the database file.
///
/// # Errors
/// Fails if the file is missing or unreadable.
pub fn stored_index(disk: &SharedDisk) -> Result<u64, String> {
    let stored = store::read_consistent_index(disk.clone(), Path::new("/data/member/snap/db"));
    stored.map(u64::from).map_err(|e| format!("failed to read the backend: {e}"))
}

/// Adds page checksums to `options`, and an index checkpoint for three of four values of `variant`.
/// Also varies how compactions compute their hash.
pub fn with_checkpoint(options: store::Options, variant: usize) -> store::Options {
    let checkpoint = store::CheckpointOptions {
        path: "/data/member/index.checkpoint".into(),
        min_db_bytes: 0,
        slice_bytes: 256 << (variant % 5),
        min_free_bytes: 256 << 10,
    };

    store::Options {
        checkpoint: (!variant.is_multiple_of(4)).then_some(checkpoint),
        checksums: Some("/data/member/db.checksums".into()),
        hash_stored_records: variant.is_multiple_of(3),
        ..options
    }
}
