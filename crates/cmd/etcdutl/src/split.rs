//! The `snapshot split` command, which extracts prefixes into a snapshot for a new cluster.

use crate::checksum::{self, Checksum};
use crate::{Format, Steps, file};
use archive::output;
use archive::restore::{Observer as _, open_db};
use cli::{Call, Command, Exit, Flag, Kind, print_line};
use std::path::Path;
use store::offline;

pub const COMMAND: Command = Command {
    usage: "split <filename> <prefix> [prefix...] --output {output file}",
    has_binary_args: true,
    short: "Copies the keys under prefixes into a new snapshot, with their revisions",
    long: "Copies the keys under prefixes into a new snapshot, with their revisions.\n\nThe new \
           snapshot has the history and the leases of those keys, all users and roles, and the \
           same current revision. Restore it to move the keys into a new cluster.",
    example: "  etcdutl snapshot split main.db /registry/events/ --output events.db",
    flags: &[Flag::new("output", Kind::Text, "", "Path of the snapshot file to create").required()],
    range_args: (2, None),
    is_extension: true,
    run: Some(run),
    ..Command::EMPTY
};

fn run(call: &mut Call) -> Result<(), Exit> {
    let format = Format::from_flags(&call.parsed)?;
    let source = call.arg(0);
    let path = call.parsed.text("output");

    file::must_be_unpacked(source.as_ref()).map_err(Exit::error)?;
    if let Checksum::Mismatch(_) | Checksum::BadLength = checksum::verify_path(source.as_ref())? {
        return Err(Exit::error(format!("{source} is damaged or not a snapshot; save a new one")));
    }

    let from = file::open(source.as_ref(), true, file::lock_timeout(call))?;
    let steps = Steps::cancelable()?;

    let disk = disk::RealDisk::shared();
    output::check_unused(&disk, Path::new(path)).map_err(Exit::error)?;
    let staging = backup::temp_dir(disk::parent_dir(Path::new(path))).map_err(Exit::error)?;
    let copy = staging.path().join("db");

    // Copy the keys to a temporary database. The copy reports about twice the source's size.
    let to = open_db(&disk, &copy, false).map_err(file::db_error_at(&copy))?;
    steps.begin("copying keys", 2 * from.size());
    let prefixes = &call.args()[1..];
    let (keys, leases) =
        offline::copy_prefixes(&from, &to, prefixes, &|bytes| steps.advance(bytes))
            .map_err(|e| Exit::error(format!("copy {source} to {path}: {e}")))?;
    let revision = offline::revision(&to.view()).map_err(file::db_error_at(&copy))?;
    drop(to);

    // Turn that database into the snapshot file.
    output::write_snapshot_file(&disk, &copy, Path::new(path), &steps).map_err(Exit::error)?;
    steps.clear();

    if keys == 0 {
        cli::eprint_line("Warning: the snapshot has no keys under these prefixes");
    }

    if format == Format::Simple {
        return print_line(format!(
            "Wrote {keys} keys and {leases} leases at revision {revision} to {path}"
        ));
    }

    let row = [("revision", revision.0), ("keys", keys as i64), ("leases", leases as i64)];
    let columns = row.map(|(title, n)| (title, n.to_string(), n.to_string()));
    crate::print(format, &columns, &["Revision", "Keys", "Leases"], &row.map(|(title, _)| title))
}
