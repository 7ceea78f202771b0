//! The `undo-repair` command, which puts back the files that an automatic repair has replaced.

use cli::{Call, Exit, Flag, Kind, eprint_line};
use disk::{LockKind, OpenOptions, RealDisk, SharedDisk};
use member::Layout;
use member::repair::{self, KeptFiles, Resumed};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// Flags of `undo-repair`.
pub static FLAGS: &[Flag] = &[
    Flag::new("data-dir", Kind::Text, "", "Required. Path to the stopped member's data directory"),
    Flag::new("wal-dir", Kind::Text, "", "Path to its WAL directory, if it uses --wal-dir"),
];

/// Runs `undo-repair [NUMBER]`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let data_dir = call.parsed.text("data-dir");
    if data_dir.is_empty() || call.args().len() > 1 {
        return Err(Exit::arguments("undo-repair takes --data-dir, and at most one repair number"));
    }

    let is_json = crate::is_json(call)?;
    let finish = |result: Value| if is_json { cli::print_line(result) } else { Ok(()) };

    let wal_dir = Some(call.parsed.text("wal-dir")).filter(|dir| !dir.is_empty());
    let layout = Layout::new(Path::new(&data_dir), wal_dir.as_ref().map(Path::new));
    let disk = RealDisk::shared();
    let failed = |e: member::Fatal| Exit::error(e.to_string());

    let _lock = lock_backend(&disk, &layout)?;
    let resumed = repair::resume(&disk, &layout).map_err(failed)?;
    if resumed != Resumed::Nothing {
        eprint_line("Finished an interrupted replacement of the files, and changed nothing else.");
        crate::file::restore_owner(&layout)?;
        return finish(json!({"resumed": true}));
    }

    if layout.db.exists() && !layout.wal.exists() {
        return Err(Exit::error(format!(
            "{} does not exist; if this member uses --wal-dir, pass that directory too",
            layout.wal.display()
        )));
    }

    let repairs = repair::kept_files(&disk, &layout).map_err(failed)?;
    if repairs.is_empty() {
        return Err(Exit::error(format!(
            "{} holds no files of a repair",
            layout.damaged().display()
        )));
    }

    // Without a number, only list the repairs.
    if call.args().is_empty() {
        print(&repairs, is_json)?;
        eprint_line("Pass one of these numbers to put its files back. Nothing has been changed.");
        return Ok(());
    }

    let (number, replaced) = undo(&disk, &layout, &repairs, &call.arg(0))?;
    finish(json!({"undone": number, "replacedDir": replaced.display().to_string()}))
}

/// Puts back the files of the one of `repairs` that has the given `number`. Returns that
/// number, and the directory of the files that were in use.
fn undo(
    disk: &SharedDisk,
    layout: &Layout,
    repairs: &[KeptFiles],
    number: &str,
) -> Result<(u64, PathBuf), Exit> {
    let Some(kept) = repairs.iter().find(|kept| kept.number.to_string() == number) else {
        return Err(Exit::arguments(format!(
            "there is no repair {number}; run undo-repair without a number to list them"
        )));
    };

    let replaced = repair::undo(disk, layout, kept).map_err(|e| Exit::error(e.to_string()))?;
    crate::file::restore_owner(layout)?;

    eprint_line(format!(
        "Put back the files of repair {number}. The files that were in use are now in {}.",
        replaced.display()
    ));
    if !kept.is_from_undo {
        let mut dirs = layout.data.display().to_string();
        if layout.wal != layout.member.join("wal") {
            dirs += &format!("={}", layout.wal.display());
        }

        eprint_line(format!(
            "The restored data is older than the cluster's, so this member does not rejoin with \
             it. To make it the cluster's data, stop all members and run: etcdutl recover \
             --in-place {}",
            crate::shell_quoted(dirs)
        ));
    }
    Ok((kept.number, replaced))
}

fn print(repairs: &[KeptFiles], is_json: bool) -> Result<(), Exit> {
    if is_json {
        let describe = |kept: &KeptFiles| json!({"number": kept.number, "hasDatabase": kept.has_backend, "reason": kept.reason});
        return cli::print_line(json!({"repairs": Value::from_iter(repairs.iter().map(describe))}));
    }

    for kept in repairs {
        let contents = if kept.has_backend { "database and WAL" } else { "no database" };
        cli::print_line(format!("{}: {contents}: {}", kept.number, kept.reason))?;
    }
    Ok(())
}

/// Locks the backend, if there is one, so that no member runs on these files.
fn lock_backend(disk: &SharedDisk, layout: &Layout) -> Result<Option<Box<dyn disk::File>>, Exit> {
    if !layout.db.exists() {
        return Ok(None);
    }

    let failed = |e: std::io::Error| Exit::error(format!("{}: {e}", layout.db.display()));
    let file = disk.open(&layout.db, OpenOptions::write()).map_err(failed)?;
    if !file.try_lock(LockKind::FlockExclusive).map_err(failed)? {
        return Err(Exit::error(format!(
            "{} is in use; stop the member first",
            layout.db.display()
        )));
    }
    Ok(Some(file))
}
