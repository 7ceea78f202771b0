//! The `defrag` command, which rewrites a stopped member's database without its free pages.

use crate::file;
use crate::log;
use cli::{Call, Exit, Flag, Kind};
use disk::RealDisk;
use gocompat::log_string;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Flags of `defrag`.
pub static FLAGS: &[Flag] = &[Flag::new(
    "data-dir",
    Kind::Text,
    "",
    "Required. Defragments a data directory not in use by etcd.",
)
.required()];

/// Runs `defrag --data-dir DIR`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    file::refuse_second_directory(call)?;

    let dir = call.parsed.text("data-dir").to_owned();
    let db = Path::new(&dir).join("member/snap/db");

    defragment(&db, file::lock_timeout(call)).map_err(|exit| {
        let reason = exit.error.unwrap_or_default();
        Exit::error(format!("Failed to defragment etcd data[{dir}] ({reason})"))
    })?;

    crate::verify::directory(Path::new(&dir), None)
}

fn sizes(db: &bolt::Db) -> [(&'static str, String); 4] {
    let size = db.size();
    let used = db.in_use_bytes();
    [
        ("current-db-size-bytes", size.to_string()),
        ("current-db-size", log_string(&gocompat::format_bytes(size))),
        ("current-db-size-in-use-bytes", used.to_string()),
        ("current-db-size-in-use", log_string(&gocompat::format_bytes(used))),
    ]
}

fn defragment(path: &Path, lock_timeout: Duration) -> Result<(), Exit> {
    file::must_exist(path)?;
    let start = Instant::now();
    let db = file::open(path, false, lock_timeout)?;

    let path_field = ("path", log_string(&path.display().to_string()));
    let size_before = db.size();
    let used_before = db.in_use_bytes();
    let fields: Vec<_> = [path_field.clone()].into_iter().chain(sizes(&db)).collect();
    log::info("backend/backend.go:537", "defragmenting", &fields);

    replace_with_compacted(&db, path)?;

    // Reopen the database for its new sizes, because `db` still refers to the replaced file.
    drop(db);
    let db = file::open(path, false, lock_timeout)?;

    let took = ("took", log_string(&gocompat::format_duration(start.elapsed())));
    let diff = |now: u64, before: u64| (i128::from(now) - i128::from(before)).to_string();
    let [bytes, text, used_bytes, used_text] = sizes(&db);
    let fields = [
        path_field,
        ("current-db-size-bytes-diff", diff(db.size(), size_before)),
        bytes,
        text,
        ("current-db-size-in-use-bytes-diff", diff(db.in_use_bytes(), used_before)),
        used_bytes,
        used_text,
        took,
    ];
    log::info("backend/backend.go:612", "finished defragmenting directory", &fields);
    Ok(())
}

/// Writes a copy of `db` without its free pages, and renames it to `path`, the file of `db`.
fn replace_with_compacted(db: &bolt::Db, path: &Path) -> Result<(), Exit> {
    let temporary = temporary(path);
    let failed = |operation: &str, e: std::io::Error| {
        let reason = gocompat::format_os_error(&e);
        Exit::error(format!("{operation} {}: {reason}", temporary.display()))
    };

    // Remove any `db.tmp.<pid>` left by a killed defrag, which can have the same PID in a
    // container. No other process is using it, because this one holds the database lock.
    if let Err(e) = std::fs::remove_file(&temporary)
        && e.kind() != std::io::ErrorKind::NotFound
    {
        return Err(failed("remove", e));
    }

    let progress = cli::progress::Progress::bytes("defragmenting", db.in_use_bytes());
    let copied = db.compact_to(RealDisk::shared(), &temporary, &|bytes| progress.advance(bytes));
    let outcome = match copied {
        Ok(()) => replace_file(&temporary, path).map_err(|e| failed("rename", e)),
        Err(e) => {
            Err(Exit::error(format!("copy {} to {}: {e}", path.display(), temporary.display())))
        }
    };
    drop(progress);

    if outcome.is_err() {
        // The original file is intact. If the removal fails, the server deletes the temporary file
        // on its next start.
        let _ = std::fs::remove_file(&temporary);
    }
    outcome
}

/// Durably renames `from` to `to`. Keeps the owner and mode of `to`, because the server could not
/// open a file that root has created.
fn replace_file(from: &Path, to: &Path) -> std::io::Result<()> {
    let old = to.metadata()?;
    let new = std::fs::File::open(from)?;

    // Ignore errors, because only root may give a file away, and some file systems have no modes.
    let _ = new.set_permissions(old.permissions());
    let _ = std::os::unix::fs::fchown(&new, Some(old.uid()), Some(old.gid()));
    new.sync_all()?;

    std::fs::rename(from, to)?;
    std::fs::File::open(disk::parent_dir(to))?.sync_all()
}

/// Returns a temporary file name that the server cleans up on startup.
fn temporary(path: &Path) -> PathBuf {
    path.with_file_name(format!("db.tmp.{}", std::process::id()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn replaced_database_keeps_its_owner_and_mode() {
        let db = std::env::temp_dir().join(format!("oxetcd-defrag-{}", std::process::id()));
        let copy = db.with_extension("tmp");
        std::fs::write(&db, "old").unwrap();
        std::fs::write(&copy, "new").unwrap();

        std::fs::set_permissions(&db, std::fs::Permissions::from_mode(0o660)).unwrap();
        // This succeeds only for root.
        let _ = std::os::unix::fs::chown(&db, Some(1234), Some(1234));
        let old = db.metadata().unwrap();

        replace_file(&copy, &db).unwrap();
        let new = db.metadata().unwrap();
        std::fs::remove_file(&db).unwrap();
        assert_eq!((new.uid(), new.gid(), new.mode()), (old.uid(), old.gid(), old.mode()));
    }
}
