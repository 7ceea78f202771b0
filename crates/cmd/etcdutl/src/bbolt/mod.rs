//! The read-only commands of the `bbolt` tool and its `compact`, as an `etcdutl` subcommand like in
//! etcd 3.8. No command modifies its source file.

mod compact;
mod inspect;
mod page;
mod stats;

use crate::file;
use crate::pages::RawDb;
use cli::{Call, Command, Exit, Flag, Kind, Out};
use sha2::{Digest as _, Sha256};
use std::path::PathBuf;

const FORMAT: &str = "Output format one of: auto|ascii-encoded|hex|bytes|redacted";

/// The `etcdutl bbolt` command group.
pub const COMMAND: Command = Command {
    usage: "bbolt",
    short: "A simple command line tool for inspecting bbolt databases",
    is_extension: true,
    commands: &[
        Command {
            usage: "version",
            short: "print the current version of bbolt",
            run: Some(inspect::version),
            ..Command::EMPTY
        },
        Command {
            usage: "info <bbolt-file>",
            short: "prints basic information about the bbolt database.",
            exact_args: Some(1),
            run: Some(inspect::info),
            ..Command::EMPTY
        },
        Command {
            usage: "buckets <bbolt-file>",
            short: "print a list of buckets in bbolt database",
            exact_args: Some(1),
            run: Some(inspect::buckets),
            ..Command::EMPTY
        },
        Command {
            usage: "check <bbolt-file>",
            short: "verify integrity of bbolt database data",
            flags: &[Flag::new(
                "from-page",
                Kind::Uint,
                "0",
                "check db integrity starting from the given page ID",
            )],
            exact_args: Some(1),
            run: Some(inspect::check),
            ..Command::EMPTY
        },
        Command {
            usage: "keys <bbolt-file> <buckets>",
            has_binary_args: true,
            short: "print a list of keys in the given (sub)bucket in bbolt database",
            flags: &[Flag::new("format", Kind::Text, "auto", FORMAT).short('f')],
            range_args: (2, None),
            run: Some(inspect::keys),
            ..Command::EMPTY
        },
        Command {
            usage: "get PATH [BUCKET..] KEY",
            has_binary_args: true,
            short: "get the value of a key from a (sub)bucket in a bbolt database",
            flags: &[
                Flag::new("format", Kind::Text, "auto", FORMAT),
                Flag::new(
                    "parse-format",
                    Kind::Text,
                    "ascii-encoded",
                    "Input format one of: ascii-encoded|hex",
                ),
            ],
            range_args: (3, None),
            run: Some(inspect::get),
            ..Command::EMPTY
        },
        Command {
            usage: "inspect <bbolt-file>",
            short: "inspect the structure of the database",
            exact_args: Some(1),
            run: Some(inspect::inspect),
            ..Command::EMPTY
        },
        Command {
            usage: "pages <bbolt-file>",
            short: "print a list of pages in bbolt database",
            exact_args: Some(1),
            run: Some(page::pages),
            ..Command::EMPTY
        },
        Command {
            usage: "page <bbolt-file> [pageid...]",
            short: "page prints one or more pages in human readable format.",
            flags: &[
                Flag::switch("all", "List all pages."),
                Flag::new("format-value", Kind::Text, "auto", FORMAT),
            ],
            range_args: (1, None),
            run: Some(page::page),
            ..Command::EMPTY
        },
        Command {
            usage: "page-item [options] <bbolt-file> pageid itemid",
            short: "print a page item key and value in a bbolt database",
            flags: &[
                Flag::switch("key-only", "Print only the key"),
                Flag::switch("value-only", "Print only the value"),
                Flag::new("format", Kind::Text, "auto", FORMAT),
            ],
            exact_args: Some(3),
            run: Some(page::item),
            ..Command::EMPTY
        },
        Command {
            usage: "dump <bbolt-file> pageid [pageid...]",
            short: "prints a hexadecimal dump of one or more pages of bbolt database.",
            range_args: (2, None),
            run: Some(page::dump),
            ..Command::EMPTY
        },
        Command {
            usage: "stats <bbolt-file> [prefix]",
            has_binary_args: true,
            short: "print stats of bbolt database",
            range_args: (1, Some(2)),
            run: Some(stats::run),
            ..Command::EMPTY
        },
        Command {
            usage: "compact [options] -o <dst-bbolt-file> <src-bbolt-file>",
            short: "creates a compacted copy of the database from source path to the destination \
                    path, preserving the original.",
            flags: compact::FLAGS,
            range_args: (1, None),
            run: Some(compact::run),
            ..Command::EMPTY
        },
    ],
    ..Command::EMPTY
};

/// Returns the database path from the first argument, and checks that it exists.
fn source(call: &Call) -> Result<PathBuf, Exit> {
    let path = PathBuf::from(call.arg(0));
    let Err(e) = std::fs::metadata(&path) else { return Ok(path) };

    let quoted = gocompat::quote(path.as_os_str().as_encoded_bytes());
    let text = match e.kind() {
        std::io::ErrorKind::NotFound => format!("source database file {quoted} doesn't exist"),
        _ => format!(
            "failed to open source database file {quoted}: stat {}: {}",
            path.display(),
            gocompat::format_os_error(&e)
        ),
    };
    Err(Exit::error(text))
}

/// Opens the source database, waiting for any writer to release its lock.
fn open_source(call: &Call) -> Result<RawDb, Exit> {
    RawDb::open_locked(&source(call)?, file::lock_timeout(call))
}

/// Parses the arguments from index `from` onward as page IDs.
fn page_ids(call: &Call, from: usize) -> Result<Vec<u64>, Exit> {
    let args = (from..call.args().len()).map(|at| call.arg(at)).filter(|arg| !arg.is_empty());
    args.map(|arg| number(&arg)).collect()
}

fn number(arg: &str) -> Result<u64, Exit> {
    gocompat::parse_uint(arg, 10, 64).map_err(Exit::error)
}

/// Formats bytes according to `--format`.
fn format_bytes(bytes: &[u8], format: &str) -> Result<Vec<u8>, String> {
    Ok(match format {
        "ascii-encoded" => gocompat::quote(bytes).into_bytes(),
        "hex" => hex(bytes).into_bytes(),
        "bytes" => bytes.to_vec(),
        "auto" => text_or_hex(bytes).into_bytes(),
        "redacted" => {
            let sum = Sha256::digest(bytes);
            format!("<redacted len:{} sha256:{}>", bytes.len(), hex(&sum)).into_bytes()
        }
        other => return Err(format!("formatBytes: unsupported format: {other}")),
    })
}

/// Returns printable text unchanged, and anything else in hex.
pub(crate) fn text_or_hex(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if gocompat::is_printable_text(bytes) => text.to_owned(),
        _ => hex(bytes),
    }
}

/// Encodes bytes as lowercase hex.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Prints each item as a line on standard output.
fn print(lines: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<(), Exit> {
    let mut out = Out::verbatim();
    for line in lines {
        out.line(line)?;
    }
    out.flush()
}
