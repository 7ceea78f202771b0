//! The `bbolt compact` command, which copies a database without its free pages.

use super::{print, source};
use crate::file;
use cli::{Call, Exit, Flag, Kind};
use disk::RealDisk;
use std::path::Path;

/// Flags of `compact`.
pub const FLAGS: &[Flag] = &[
    Flag::new("output", Kind::Text, "", "path of the destination database (required)")
        .short('o')
        .required(),
    Flag::new(
        "tx-max-size",
        Kind::Int,
        "65536",
        "has no effect: the copy is committed only when it is complete",
    ),
    Flag::switch("no-sync", "has no effect: the copy is always synced to disk"),
];

/// Runs `compact -o TARGET SOURCE`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let path = source(call)?;
    let target = call.parsed.text("output").to_owned();
    if target.is_empty() {
        return Err(Exit::error("output file required"));
    }
    let target = Path::new(&target);

    let size = |path: &Path| {
        let size = std::fs::metadata(path).map(|found| found.len());
        size.map_err(|e| {
            Exit::error(format!("stat {}: {}", path.display(), gocompat::format_os_error(&e)))
        })
    };
    let db = file::open(&path, true, file::lock_timeout(call))?;
    let before = size(&path)?;

    if target.exists() {
        // As in Go's bbolt, if the output file exists, the source's buckets are added to it. An
        // empty output file is initialized as a new database.
        let existing = file::open(target, false, file::lock_timeout(call))?;
        let taken = existing.view().buckets().map_err(file::db_error)?;
        let names = db.view().buckets().map_err(file::db_error)?;
        if names.iter().any(|name| taken.contains(name)) {
            return Err(Exit::error("bucket already exists"));
        }

        db.copy_to(&existing, &|_| ()).map_err(file::db_error)?;
    } else if let Err(e) = db.compact_to(RealDisk::shared(), target, &|_| ()) {
        // Remove the incomplete copy.
        let _ = std::fs::remove_file(target);
        return Err(file::db_error(e));
    }

    let after = size(target)?;
    // File sizes are small enough to be exact in an `f64`.
    #[allow(clippy::cast_precision_loss)]
    let gain = before as f64 / after as f64;
    print([format!("{before} -> {after} bytes (gain={gain:.2}x)")])
}
