//! The shadow's own store, in a file that is never synced and has no name.

use super::records::{self, Records};
use super::settings::Settings;
use super::snapshots;
use cli::Exit;
use disk::{Disk as _, RealDisk};
use gocompat::{format_bytes, format_os_error};
use std::fs::File;
use std::path::Path;
use store::{CompactionPhase, Store, SweepLimit};

/// Size of the page cache, in bytes.
const CACHE_BYTES: usize = 32 << 20;
/// Size of the changes in memory from which they are written to the file, in bytes.
const FLUSH_BYTES: usize = 8 << 20;
/// The compaction work of one flush. It bounds the memory for the pages that are rewritten.
const SWEEP_LIMIT: SweepLimit =
    SweepLimit { records: 10_000, bytes: FLUSH_BYTES, counts_kept: false };

/// The reason why a snapshot file could not be loaded.
pub enum LoadError {
    /// Another file may work.
    Unusable(String),
    Scratch(Exit),
}

/// Copies the snapshot at `path` to the scratch directory, and opens the copy. Also returns its
/// leases, users and roles.
pub fn load(path: &Path, settings: &Settings) -> Result<(Store, Records), LoadError> {
    let unusable = |e: &dyn std::error::Error| LoadError::Unusable(e.to_string());
    let scratch_failed = |e: std::io::Error| {
        let dir = settings.scratch_dir.display();
        LoadError::Scratch(Exit::error(format!("cannot write to {dir}: {}", format_os_error(&e))))
    };

    let mut source = File::open(path).map_err(|e| unusable(&e))?;
    let size = source.metadata().map_err(|e| unusable(&e))?.len();
    check_space(size, settings).map_err(LoadError::Scratch)?;

    // The directory is private, and is deleted on return. The open store keeps its file, so not
    // even SIGKILL leaves a copy of the cluster's secrets behind afterward.
    let dir =
        backup::temp_dir(&settings.scratch_dir).map_err(|e| LoadError::Scratch(Exit::error(e)))?;
    let copy = dir.path().join("db");
    let mut target = File::create(&copy).map_err(scratch_failed)?;
    std::io::copy(&mut source, &mut target).map_err(scratch_failed)?;

    // Verify the copy, because the original may have been replaced meanwhile.
    let view = snapshots::open(&copy).map_err(|e| unusable(&*e))?;
    let records = records::read(&view).map_err(|e| unusable(&e))?;
    target.set_len(view.size()).map_err(scratch_failed)?;

    let options = store::Options {
        cache_bytes: CACHE_BYTES,
        min_lease_ttl: settings.min_lease_ttl,
        // The member's limit is unknown, and membership is not compared.
        max_learners: usize::MAX,
        capture_writes: true,
        ..store::Options::default()
    };
    let store = Store::open(RealDisk::without_sync(), &copy, options).map_err(|e| unusable(&e))?;
    Ok((store, records))
}

/// Finishes the compaction that `store` has begun, if any, and writes its changes to the file once
/// they take too much memory. The file has at least `file_len` bytes.
pub fn maintain(store: &mut Store, file_len: u64, settings: &Settings) -> Result<(), Exit> {
    while store.compaction_phase().is_some() || store.overlay_bytes() >= FLUSH_BYTES {
        if store.compaction_phase() == Some(CompactionPhase::Index) {
            store.compact_index(SWEEP_LIMIT.records);
            continue;
        }

        // A flush rewrites the pages around its changes, and preallocates a reserve.
        let written = 2 * (store.overlay_bytes() + SWEEP_LIMIT.bytes) as u64;
        let needed = store.size_in_use() as u64 + store.reserve_bytes() + written;
        check_space(needed.saturating_sub(file_len), settings)?;

        let failed = |e| Exit::error(format!("cannot write the shadow's database: {e}"));
        let Some(mut flush) = store.freeze_and_sweep(Some(SWEEP_LIMIT)) else { break };
        flush.run(&|_| ()).map_err(failed)?;
        store.finish_flush(flush);
    }
    Ok(())
}

/// Checks that `--min-free-disk` remains after `bytes` more are written.
fn check_space(bytes: u64, settings: &Settings) -> Result<(), Exit> {
    let dir = settings.scratch_dir.display();
    let available = RealDisk::default()
        .available(&settings.scratch_dir)
        .map_err(|e| Exit::error(format!("{dir}: {}", format_os_error(&e))))?;

    if bytes == 0 || available >= bytes.saturating_add(settings.min_free_bytes) {
        return Ok(());
    }
    Err(Exit::error(format!(
        "stopping before {dir} fills up: it has {} free, the shadow needs {}, and --min-free-disk \
         is {}",
        format_bytes(available),
        format_bytes(bytes),
        format_bytes(settings.min_free_bytes)
    )))
}
