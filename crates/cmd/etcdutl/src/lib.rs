//! `etcdutl`, the offline administration tool.
//!
//! * `status`, `hashkv`, `restore`, `split`, `defrag`, `migrate`, `recover`, `auth`, `bbolt`,
//!   `readdress`, `check` and `shadow` implement the commands listed in [`PROGRAM`].
//! * [`dump`] implements the `etcd-dump-logs` program.
//! * [`snapshot_status`] and [`snapshot_restore`] also back the two legacy `etcdctl snapshot`
//!   commands. [`snapshot_sizes`] backs `etcdctl du --snapshot`.
//!
//! Invariants:
//! * Any input file may be corrupted. Corruption produces an error that names the cause, never a
//!   panic.
//! * Read-only commands do not modify files.
//! * Commands that write make their result durable before they report success.
#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the print macros panic on a closed pipe; print through the cli crate"
)]

mod auth;
mod bbolt;
mod check;
mod checksum;
mod defrag;
pub mod documents;
pub mod dump;
mod file;
mod hashkv;
mod log;
mod member_state;

mod migrate;
mod pages;
mod readdress;
mod recover;
mod restore;
mod shadow;
mod sizes;
mod split;
mod status;
mod steps;
mod undo_repair;
mod verify;

pub use restore::{FLAGS as RESTORE_FLAGS, run as snapshot_restore};
pub use sizes::snapshot_sizes;
pub use status::run as snapshot_status;
pub use steps::Steps;

/// Parsers of untrusted input, exported for fuzzing.
#[doc(hidden)]
pub mod decoders {
    pub use crate::member_state::parse_member;
    pub use crate::migrate::min_version_for_entry;
}

use cli::{Call, Command, Exit, Flag, Kind, Parsed, Program, completion, help_command, print_line};

const GLOBALS: &[Flag] = &[
    Flag::new(
        "write-out",
        Kind::Text,
        "simple",
        "set the output format (fields, json, protobuf, simple, table)",
    )
    .short('w')
    .completions(&["fields", "json", "protobuf", "simple", "table"]),
    Flag::new(
        "timeout",
        Kind::Duration,
        "10s",
        "time to wait to obtain a file lock on db file, 0 to block indefinitely",
    ),
];

/// Definition of the `etcdutl` program.
pub static PROGRAM: Program = Program {
    root: Command { usage: "etcdutl", persistent: GLOBALS, commands: COMMANDS, ..Command::EMPTY },
    groups: &[],
    help_footer: "",
    repeats_errors: cli::RepeatError::Line,
    removed: &[(
        "backup",
        "etcdctl snapshot save FILE, or a copy of the data directory of a stopped member",
    )],
};

const COMMANDS: &[Command] = &[
    auth::COMMAND,
    bbolt::COMMAND,
    check::COMMAND,
    Command {
        usage: "recover <data dir>[=<wal dir>] [data dir...] [--data-dir {output dir}] [options]",
        short: "Recovers a cluster from the most up-to-date surviving data directory",
        long: "Recovers a cluster from the most up-to-date surviving data directory.\n\nReads the \
               remaining data directories of a cluster without modifying them, and reports which \
               is the most up to date and what data would be lost. If a member's WAL is outside \
               its data directory (etcd's --wal-dir), pass both as DATA-DIR=WAL-DIR.\n\nWith \
               --data-dir, also creates the first member of a new cluster in that directory. The \
               other flags configure that member. With --in-place, replaces the contents of the \
               given directory instead.",
        flags: recover::FLAGS,
        is_extension: true,
        run: Some(recover::run),
        ..Command::EMPTY
    },
    Command {
        usage: "undo-repair [number] --data-dir {data dir}",
        short: "Puts back the files that an automatic repair has replaced",
        long: "Puts back the files that an automatic repair has replaced.\n\nWithout a number, \
               lists the repairs whose files are kept in the data directory. With one, puts those \
               files back, and keeps the current ones under a new number. The member must be \
               stopped. It then starts only as a new cluster, because its data is older than that \
               of its peers.",
        flags: undo_repair::FLAGS,
        is_extension: true,
        run: Some(undo_repair::run),
        ..Command::EMPTY
    },
    readdress::COMMAND,
    shadow::COMMAND,
    Command {
        usage: "defrag",
        short: "Defragments the storage of the etcd",
        flags: defrag::FLAGS,
        run: Some(defrag::run),
        ..Command::EMPTY
    },
    Command {
        usage: "snapshot",
        short: "Manages etcd node snapshots",
        commands: &[
            Command {
                usage: "restore <filename> --data-dir {output dir} [options]",
                short: "Restores an etcd member snapshot to an etcd directory",
                example: "  etcdutl snapshot restore backup.db --data-dir /var/lib/etcd \
                          --bump-revision=1000000000 --mark-compacted",
                flags: RESTORE_FLAGS,
                run: Some(snapshot_restore),
                ..Command::EMPTY
            },
            split::COMMAND,
            Command {
                usage: "status <filename>",
                short: "Gets backend snapshot status of a given file",
                run: Some(snapshot_status),
                ..Command::EMPTY
            },
        ],
        ..Command::EMPTY
    },
    Command {
        usage: "hashkv <filename>",
        short: "Prints the KV history hash of a given file",
        flags: hashkv::FLAGS,
        exact_args: Some(1),
        run: Some(hashkv::run),
        ..Command::EMPTY
    },
    Command {
        usage: "migrate",
        short: "Migrates schema of etcd data dir files to make them compatible with different \
                etcd version",
        flags: migrate::FLAGS,
        run: Some(migrate::run),
        ..Command::EMPTY
    },
    Command {
        usage: "version",
        short: "Prints the version of etcdutl",
        run: Some(version),
        ..Command::EMPTY
    },
    Command {
        usage: "completion [bash|zsh|fish|powershell]",
        short: "Generate completion script",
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
];

fn version(_: &mut Call) -> Result<(), Exit> {
    let api = api::version::CLUSTER.trim_end_matches(".0");
    print_line(format!("etcdutl version: {}\nAPI version: {api}", api::version::SERVER))
}

/// Quotes a path or name in a suggested command.
fn shell_quoted(argument: impl ToString) -> String {
    cli::advice::shell_quoted(&argument.to_string())
}

/// An output format of etcdutl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Table,
    Protobuf,
}

impl Format {
    /// Parses the `--write-out` flag.
    pub fn from_flags(parsed: &Parsed) -> Result<Format, Exit> {
        cli::advice::set_output_format(parsed.text("write-out"));
        match parsed.text("write-out") {
            "simple" => Ok(Format::Simple),
            "fields" => Ok(Format::Fields),
            "json" => Ok(Format::Json),
            "table" => Ok(Format::Table),
            "protobuf" => Ok(Format::Protobuf),
            _ => Err(Exit::feature("unsupported output format")),
        }
    }
}

/// Returns whether `--write-out` is `json`, for a command whose other formats are all plain text.
fn is_json(call: &Call) -> Result<bool, Exit> {
    Ok(Format::from_flags(&call.parsed)? == Format::Json)
}

/// Prints a one-row result in `format`. Each item of `row` is a column: its table title, its
/// human-readable value, and the exact value that the `fields` and `json` formats print. The
/// parameters `fields` and `json` give the column names for those two formats.
fn print(
    format: Format,
    row: &[(&str, String, String)],
    fields: &[&str],
    json: &[&str],
) -> Result<(), Exit> {
    let text = match format {
        Format::Simple => {
            let values: Vec<&str> = row.iter().map(|(_, text, _)| text.as_str()).collect();
            values.join(", ") + "\n"
        }

        Format::Fields => fields
            .iter()
            .zip(row)
            .map(|(name, (_, _, exact))| format!("\"{name}\" : {exact}\n"))
            .collect(),

        Format::Json => {
            let value = |exact: &str| match exact.parse::<i128>() {
                Ok(_) => exact.to_owned(),
                Err(_) => gocompat::json_string(exact),
            };
            let items = json
                .iter()
                .zip(row)
                .map(|(name, (_, _, exact))| format!("\"{name}\":{}", value(exact)));
            format!("{{{}}}\n", items.collect::<Vec<_>>().join(","))
        }

        Format::Table => {
            let headers: Vec<&str> = row.iter().map(|(title, _, _)| *title).collect();
            let values = row.iter().map(|(_, text, _)| text.clone()).collect();
            cli::table::draw(&headers, &[values])
        }

        Format::Protobuf => return Err(Exit::feature("protobuf not supported as output format")),
    };

    cli::print(text)
}
