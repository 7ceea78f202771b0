//! Opens database files for the offline tools, read-only where possible and with a timeout on the
//! file lock.

use crate::shell_quoted;
use cli::{Call, Exit};

use bolt::{Checksums, Db, Error, Options};
use disk::RealDisk;
use std::fs::Metadata;
use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use wal::WalError;

/// Interval between attempts to lock a file.
const LOCK_POLL: Duration = Duration::from_millis(50);
/// Size of the page cache, in bytes.
const CACHE_BYTES: usize = 64 << 20;

/// Lock timeout for the deprecated `etcdctl snapshot` subcommands, which have no `--timeout` flag.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Formats in which snapshots are often kept: the name, the offset and bytes of the magic number,
/// and the command that unpacks a file to standard output. A database has zeros at these offsets.
const PACKED_FORMATS: [(&str, usize, &[u8], &str); 7] = [
    ("gzip", 0, b"\x1f\x8b", "gzip -dc"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd", "zstd -dc"),
    ("xz", 0, b"\xfd7zXZ", "xz -dc"),
    ("bzip2", 0, b"BZh", "bzip2 -dc"),
    ("lz4", 0, b"\x04\x22\x4d\x18", "lz4 -dc"),
    ("zip", 0, b"PK\x03\x04", "unzip -p"),
    ("tar", 257, b"ustar", "tar -xOf"),
];

/// Returns how long to wait for the file lock. As in bbolt, `--timeout=0` waits forever and a
/// negative value not at all.
pub fn lock_timeout(call: &Call) -> Duration {
    if call.parsed.value("timeout").is_none() {
        return LOCK_TIMEOUT;
    }

    match call.parsed.nanoseconds("timeout") {
        0 => Duration::MAX,
        wait => gocompat::clamp(wait),
    }
}

/// Checks that a database file exists, because opening a missing one would create it.
///
/// # Errors
/// Exits with code 1 and the `stat` error.
pub fn must_exist(path: &Path) -> Result<(), Exit> {
    match std::fs::metadata(path) {
        Ok(_) => Ok(()),
        Err(e) => {
            Err(Exit::error(format!("stat {}: {}", path.display(), gocompat::format_os_error(&e))))
        }
    }
}

/// Checks that `path` is no directory or pipe, which would otherwise be reported as damage.
fn must_be_regular(path: &Path) -> Result<(), Exit> {
    let problem = match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => {
            "is a directory; a data directory has its database in member/snap/db"
        }
        Ok(metadata) if !metadata.is_file() => {
            "is not a regular file; a database cannot be read in sequence, so save it to a file first"
        }
        _ => return Ok(()),
    };
    Err(Exit::error(format!("{} {problem}", path.display())))
}

/// Checks that a file is not compressed or an archive, which would otherwise be reported as damage.
/// Leaves it to the caller to report a file that cannot be read.
///
/// # Errors
/// Returns a message with the format, and the command that unpacks the file.
pub fn must_be_unpacked(path: &Path) -> Result<(), String> {
    let mut start = Vec::new();
    if path.is_file() {
        let _ = std::fs::File::open(path).and_then(|file| file.take(512).read_to_end(&mut start));
    }

    for (format, offset, magic, command) in PACKED_FORMATS {
        if start.get(offset..offset + magic.len()) == Some(magic) {
            let path = path.display();
            return Err(format!(
                "invalid database ({path}: it is packed with {format}); unpack it first: {command} \
                 {} > {}",
                shell_quoted(&path),
                shell_quoted(format!("{path}.unpacked"))
            ));
        }
    }
    Ok(())
}

/// Polls `done` until it returns `true` or `timeout` expires, and returns whether it succeeded.
///
/// # Errors
/// Returns the first error from `done`.
pub fn wait_for(
    timeout: Duration,
    mut done: impl FnMut() -> Result<bool, Exit>,
) -> Result<bool, Exit> {
    let start = Instant::now();
    while !done()? {
        if start.elapsed() >= timeout {
            return Ok(false);
        }
        std::thread::sleep(LOCK_POLL);
    }
    Ok(true)
}

/// Opens a database file, waiting for its lock.
///
/// # Errors
/// Fails if the file is still locked after `timeout` or is not a valid database.
pub fn open(path: &Path, read_only: bool, timeout: Duration) -> Result<Db, Exit> {
    open_with(path, read_only, timeout, &mut |_, _, _| ())
}

/// Like [`open`]. Unless `read_only` is set, that reads all pairs, and passes them to `visit`.
///
/// # Errors
/// As [`open`].
pub fn open_with(
    path: &Path,
    read_only: bool,
    timeout: Duration,
    visit: bolt::PairVisitor<'_>,
) -> Result<Db, Exit> {
    must_be_regular(path)?;
    must_be_unpacked(path).map_err(Exit::error)?;

    // Verify a member's backend against its page checksums, so that no tool copies damaged data.
    let side_file = disk::parent_dir(path).join("../db.checksums");
    let has_checksums = path.ends_with("snap/db") && side_file.exists();
    let checksums = if has_checksums { Checksums::File(side_file) } else { Checksums::Off };

    let mut opened = None;
    wait_for(timeout, || {
        let options = Options {
            read_only,
            cache_bytes: CACHE_BYTES,
            checksums: checksums.clone(),
            ..Options::default()
        };
        match Db::open_with(RealDisk::shared(), path, options, &mut |_| None, visit) {
            Ok((db, _)) => opened = Some(db),
            Err(Error::Locked { .. }) => return Ok(false),
            Err(e) => return Err(db_error_at(path)(e)),
        }
        Ok(true)
    })?;

    opened.ok_or_else(|| locked_error(path))
}

/// Returns the error for a database that another process has locked.
pub fn locked_error(path: &Path) -> Exit {
    Exit::error(format!(
        "timeout: {} is locked, probably by a running server; stop the server, or query it \
         with etcdctl instead of reading its file",
        path.display()
    ))
}

/// Formats a WAL error for the user. A missing file indicates a wrong path, not a disk failure, so
/// `hint` is appended in that case.
pub fn wal_error_text(e: WalError, hint: &str) -> String {
    match e {
        WalError::Io { path, source, .. } if source.kind() == ErrorKind::NotFound => {
            format!("{}: {}; {hint}", path.display(), gocompat::format_os_error(&source))
        }
        other => other.to_string(),
    }
}

/// Converts a backend error to a user-facing error.
pub fn db_error(e: Error) -> Exit {
    match e {
        Error::NotADatabase { path, reason: what } => Exit::error(format!(
            "invalid database ({}: {what}); use another snapshot, or restore the file from a copy",
            path.display()
        )),
        Error::Locked { path } => locked_error(&path),
        other => Exit::error(other),
    }
}

/// Returns a function for `map_err` that works like `db_error`, and adds the database path to
/// errors that lack it.
pub fn db_error_at(path: &Path) -> impl Fn(Error) -> Exit + Copy + '_ {
    move |e| match e {
        Error::NotADatabase { .. } | Error::Locked { .. } => db_error(e),
        other => Exit::error(format!("{}: {other}", path.display())),
    }
}

/// Refuses an argument that names a directory other than `--data-dir`, alone or as the part of
/// that path after a space.
pub fn refuse_second_directory(call: &Call) -> Result<(), Exit> {
    let data_dir = call.parsed.text("data-dir");
    let is_another = |word: &str| {
        let is_cut = Path::new(&format!("{data_dir} {word}")).exists();
        is_cut || (Path::new(word).is_dir() && Path::new(word) != Path::new(data_dir))
    };
    call.parsed.refuse_args_if("give one --data-dir, in quotes if it has spaces", is_another)
}

/// Gives all files of a member the owner of its `member` directory. Otherwise the server could not
/// open those that root has created.
pub fn restore_owner(layout: &member::Layout) -> Result<(), Exit> {
    let restore = || {
        let owner = layout.member.metadata()?;
        set_owner(&layout.member.canonicalize()?, &owner)?;
        set_owner(&layout.wal.canonicalize()?, &owner)
    };

    restore().map_err(|e| {
        Exit::error(format!("cannot set the owner of the files in {}: {e}", layout.data.display()))
    })
}

fn set_owner(path: &Path, owner: &Metadata) -> std::io::Result<()> {
    let current = path.symlink_metadata()?;
    if current.is_dir() {
        for entry in path.read_dir()? {
            set_owner(&entry?.path(), owner)?;
        }
    }

    if current.uid() != owner.uid() {
        std::os::unix::fs::lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}
