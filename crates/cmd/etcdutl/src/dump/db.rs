//! `etcd-dump-db`: prints the buckets, records or hash of a backend database.

use super::{fatal, records};
use crate::pages::{Kind as PageKind, Page, RawDb};
use crate::{bbolt, file};
use bolt::{Db, View};
use cli::{Call, Command, Exit, Flag, Kind, Out, Program, completion, eprint_line, help_command};
use std::ops::Bound;
use std::path::{Path, PathBuf};

const TIMEOUT: Flag = Flag::new(
    "timeout",
    Kind::Duration,
    "10s",
    "time to wait to obtain a file lock on db file, 0 to block indefinitely",
);

/// Definition of the `etcd-dump-db` program.
pub static PROGRAM: Program = Program {
    root: Command {
        usage: "etcd-dump-db",
        short: "etcd-dump-db inspects etcd db files.",
        persistent: &[TIMEOUT],
        commands: &[
            Command {
                usage: "list-bucket [data dir or db file path]",
                short: "bucket lists all buckets.",
                run: Some(list_bucket),
                ..Command::EMPTY
            },
            Command {
                usage: "iterate-bucket [data dir or db file path] [bucket name]",
                short: "iterate-bucket lists key-value pairs in reverse order.",
                flags: &[
                    Flag::new(
                        "limit",
                        Kind::Uint,
                        "0",
                        "max number of key-value pairs to iterate (0< to iterate all)",
                    ),
                    Flag::switch("decode", "true to decode Protocol Buffer encoded data"),
                ],
                run: Some(iterate_bucket),
                ..Command::EMPTY
            },
            Command {
                usage: "scan-keys [data dir or db file path] [start revision]",
                short: "scan-keys scans all the key-value pairs starting from a specific revision \
                        in the key space.",
                run: Some(scan_keys),
                ..Command::EMPTY
            },
            Command {
                usage: "hash [data dir or db file path]",
                short: "hash computes the hash of db file.",
                run: Some(hash),
                ..Command::EMPTY
            },
            Command {
                usage: "completion [bash|zsh|fish|powershell]",
                short: "Generate the autocompletion script for the specified shell",
                valid_args: completion::SHELLS,
                run: Some(completion::run),
                ..Command::EMPTY
            },
            Command {
                usage: "help [command]",
                short: "Help about any command",
                run: Some(help_command),
                ..Command::EMPTY
            },
        ],
        ..Command::EMPTY
    },
    groups: &[],
    help_footer: "",
    repeats_errors: cli::RepeatError::Never,
    removed: &[],
};

/// Returns the database path from the first argument, which is either the file or a data directory.
fn database(call: &Call) -> Result<PathBuf, Exit> {
    let arg = PathBuf::from(call.arg(0));
    let path = if call.arg(0).ends_with("db") { arg } else { arg.join("member/snap/db") };
    if !path.exists() {
        let quoted = gocompat::quote(path.as_os_str().as_encoded_bytes());
        return Err(fatal(format!("{quoted} does not exist")));
    }
    Ok(path)
}

fn describe_args(call: &Call) -> String {
    let args: Vec<String> = (0..call.args().len()).map(|at| call.arg(at)).collect();
    format!("(got [{}])", args.join(" "))
}

fn require_arg(call: &Call) -> Result<(), Exit> {
    if call.args().is_empty() {
        return Err(fatal(format!("Must provide at least 1 argument {}", describe_args(call))));
    }
    Ok(())
}

fn require_two_args(call: &Call) -> Result<(), Exit> {
    if call.args().len() != 2 {
        return Err(fatal(format!("Must provide 2 arguments {}", describe_args(call))));
    }
    Ok(())
}

/// Logs the error of `exit` after `prefix`, in the style of Go's `log.Fatal`.
fn into_fatal(exit: Exit, prefix: &str) -> Exit {
    match exit.error {
        Some(reason) => fatal(format!("{prefix}{reason}")),
        None => exit,
    }
}

fn open_db(call: &Call, path: &Path) -> Result<Db, Exit> {
    file::open(path, true, file::lock_timeout(call))
        .map_err(|exit| into_fatal(exit, "failed to open bolt DB "))
}

fn read_error(e: bolt::Error) -> Exit {
    into_fatal(file::db_error(e), "")
}

fn list_bucket(call: &mut Call) -> Result<(), Exit> {
    require_arg(call)?;
    let db = open_db(call, &database(call)?)?;

    let mut out = Out::new();
    for name in &db.view().buckets().map_err(read_error)? {
        out.line(name)?;
    }
    out.flush()
}

fn iterate_bucket(call: &mut Call) -> Result<(), Exit> {
    require_two_args(call)?;
    let db = open_db(call, &database(call)?)?;
    let view = db.view();
    let bucket = &call.args()[1];
    if !view.bucket_exists(bucket).map_err(read_error)? {
        return Err(fatal(format!("got nil bucket for {}", call.arg(1))));
    }

    let limit = match call.parsed.uint("limit") {
        0 => u64::MAX,
        limit => limit,
    };
    let decode = call.parsed.is_true("decode");

    let mut out = Out::new();
    let mut left = limit;
    for record in view.range_rev(bucket, Bound::Unbounded, Bound::Unbounded).map_err(read_error)? {
        let (key, value) = record.map_err(read_error)?;
        let line = match decode {
            true => records::format_decoded(bucket, &key, &value),
            false => Ok(records::format_raw(&key, &value)),
        };

        match line {
            Ok(line) => out.line(line)?,
            Err(reason) => {
                out.flush()?;
                return Err(fatal(reason));
            }
        }

        left -= 1;
        if left == 0 {
            break;
        }
    }

    out.flush()
}

/// Keys of the `meta` bucket that the hash excludes, because they can differ between members with
/// identical data.
const IGNORED: [&[u8]; 3] = [b"consistent_index", b"term", b"storageVersion"];

fn hash(call: &mut Call) -> Result<(), Exit> {
    require_arg(call)?;
    let path = database(call)?;
    let db = open_db(call, &path)?;
    let hash = hash_of(&db.view()).map_err(read_error)?;

    let mut out = Out::new();
    out.line(format!("db path: {}\nHash: {hash}", path.display()))?;
    out.flush()
}

fn hash_of(view: &View) -> Result<u32, bolt::Error> {
    let mut crc = 0;
    for bucket in view.buckets()? {
        crc = crc32c::crc32c_append(crc, &bucket);
        for record in view.range(&bucket, Bound::Unbounded, Bound::Unbounded)? {
            let (key, value) = record?;
            let is_ignored = bucket == b"meta"[..] && IGNORED.contains(&&*key);
            if !is_ignored {
                crc = crc32c::crc32c_append(crc, &key);
                crc = crc32c::crc32c_append(crc, &value);
            }
        }
    }
    Ok(crc)
}

/// Names of etcd's bbolt buckets. `scan-keys` skips a leaf page that has one of them as a key,
/// because that page lists buckets instead of key revisions.
const BUCKETS: [&[u8]; 10] = [
    b"alarm",
    b"auth",
    b"authRoles",
    b"authUsers",
    b"cluster",
    b"key",
    b"lease",
    b"members",
    b"members_removed",
    b"meta",
];

fn scan_keys(call: &mut Call) -> Result<(), Exit> {
    require_two_args(call)?;
    let path = database(call)?;
    let start = gocompat::parse_int(&call.arg(1), 10).map_err(fatal)?;
    let raw = RawDb::open_unlocked(&path)
        .map_err(|exit| into_fatal(exit, "failed to read page and HWM size: "))?;

    let mut out = Out::new();
    // Pages 0 and 1 are the meta pages.
    let mut id = 2;
    while id < raw.walk_end() {
        match raw.page(id) {
            Err(reason) => {
                eprint_line(format!("Reading page {id} failed: {reason}. Continuing..."))
            }
            Ok(page) if page.kind() == PageKind::Leaf => {
                print_page_keys(&page, start, &mut out)?;
                id += page.overflow();
            }
            Ok(_) => {}
        }
        id += 1;
    }

    out.flush()
}

fn print_page_keys(page: &Page, start: i64, out: &mut Out) -> Result<(), Exit> {
    let id = page.id();
    let count = page.count();

    for index in 0..count {
        let element = match page.element(index) {
            Ok(element) => element,
            Err(reason) => {
                eprint_line(format!("Reading page {id} failed: {reason}. Continuing..."));
                continue;
            }
        };

        let main = match records::parse_revision(element.key) {
            Ok((main, ..)) => main,
            Err(_) if BUCKETS.contains(&element.key) => break,
            Err(reason) => {
                let key = bbolt::hex(element.key);
                eprint_line(format!(
                    "Decoding revision failed, pageID: {id}, index: {index}, key: {key}, error: \
                     BytesToBucketKey failed: {reason}"
                ));
                continue;
            }
        };
        if start != 0 && main < start {
            continue;
        }

        match records::format_decoded(b"key", element.key, element.value) {
            Ok(line) => out.line(format!("pageID={id}, index={index}/{}, {line}", count - 1))?,
            Err(reason) => eprint_line(format!(
                "Decoding key-value failed, pageID: {id}, index: {index}: {reason}"
            )),
        }
    }
    Ok(())
}
