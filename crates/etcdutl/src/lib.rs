//! The offline tool, and what `etcdctl` shares with it.
//!
//! * [`table`] prints tables as Go's tools do; [`prompt`] asks for passwords, and [`terminal`] sets the modes for that.
//! * `status`, `hashkv`, `restore`, `defrag`, `migrate`, `recover`, `auth`, `bbolt`, `check` are the commands; [`PROGRAM`] is their table.
//! * [`dump`] has etcd's tools for developers.
//!
//! Invariants: files are damaged until proved otherwise (an error names the cause, nothing panics); a command that reads
//! changes nothing; a command that writes makes its result durable before it says so.
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic where nobody reads: cobra prints")]

mod auth;
mod bbolt;
mod check;
mod checksum;
mod cluster;
mod defrag;
pub mod documents;
pub mod dump;
mod file;
mod hashkv;
mod log;
mod membership;
mod migrate;
mod pages;
pub mod prompt;
mod recover;
mod restore;
mod standing;
mod status;
pub mod table;
pub mod terminal;
mod verify;

pub use restore::{FLAGS as RESTORE_FLAGS, run as snapshot_restore};
pub use status::run as snapshot_status;

/// What reads bytes from outside, opened to the fuzzer.
#[doc(hidden)]
pub mod decoders {
    pub use crate::cluster::{initial_cluster, url_list};
    pub use crate::migrate::needed_by_entry;
    pub use crate::standing::member_of;
}

use cobra::{Call, Command, Exit, Flag, Kind, Parsed, Program, completion, help_command, print_line};

const GLOBALS: &[Flag] = &[
    Flag::new("write-out", Kind::Text, "simple", "output format: fields, json, protobuf, simple or table")
        .short('w')
        .offers(&["fields", "json", "protobuf", "simple", "table"]),
    Flag::new("timeout", Kind::Duration, "10s", "how long to wait for a database that is locked (0: for ever)"),
];

/// etcdutl.
pub static PROGRAM: Program = Program {
    root: Command { usage: "etcdutl", persistent: GLOBALS, commands: COMMANDS, ..Command::EMPTY },
    groups: &[],
    pointer: "",
    repeats_errors: cobra::Repeats::Line,
    former: &[("backup", "etcdctl snapshot save FILE; of a member that is stopped, a copy of its data directory")],
};

const COMMANDS: &[Command] = &[
    auth::COMMAND,
    bbolt::COMMAND,
    check::COMMAND,
    Command {
        usage: "recover <data dir>[=<wal dir>] [data dir...] [--data-dir {output dir}] [options]",
        short: "Finds the member that has most, and makes a new cluster of what it has",
        long: "Finds the member that has most, and makes a new cluster of what it has.\n\nIt reads the data directories that \
               are left of a cluster, tells which of them has most and what would be lost, and leaves them as they are. Where \
               a member's log lies outside of its data directory (etcd's --wal-dir), name both: DATA-DIR=WAL-DIR.\n\nWith \
               --data-dir the first member of a new cluster is made there; the flags are about that one.",
        flags: recover::FLAGS,
        is_ours: true,
        run: Some(recover::run),
        ..Command::EMPTY
    },
    Command {
        usage: "defrag",
        short: "Gives unused space of a data directory's database back",
        flags: defrag::FLAGS,
        run: Some(defrag::run),
        ..Command::EMPTY
    },
    Command {
        usage: "snapshot",
        short: "Snapshot files of a member's database",
        commands: &[
            Command {
                usage: "restore <filename> --data-dir {output dir} [options]",
                short: "Makes a data directory from a snapshot file",
                flags: RESTORE_FLAGS,
                run: Some(snapshot_restore),
                ..Command::EMPTY
            },
            Command {
                usage: "status <filename>",
                short: "Verifies a snapshot file and prints its hash, revision, keys and size",
                run: Some(snapshot_status),
                ..Command::EMPTY
            },
        ],
        ..Command::EMPTY
    },
    Command {
        usage: "hashkv <filename>",
        short: "Prints a hash of a database file's key-value history",
        flags: hashkv::FLAGS,
        exactly: Some(1),
        run: Some(hashkv::run),
        ..Command::EMPTY
    },
    Command {
        usage: "migrate",
        short: "Makes a data directory fit another version of etcd",
        flags: migrate::FLAGS,
        run: Some(migrate::run),
        ..Command::EMPTY
    },
    Command { usage: "version", short: "Prints etcdutl's version", run: Some(version), ..Command::EMPTY },
    Command {
        usage: "completion [bash|zsh|fish|powershell]",
        short: "Prints a completion script for a shell",
        one_of: completion::SHELLS,
        run: Some(completion::run),
        ..Command::EMPTY
    },
    Command { usage: "help [command]", short: "Explains a command", run: Some(help_command), ..Command::EMPTY },
];

fn version(_: &mut Call) -> Result<(), Exit> {
    let api = api::version::CLUSTER.trim_end_matches(".0");
    print_line(format!("etcdutl version: {}\nAPI version: {api}", api::version::SERVER))
}

/// Output formats that the commands here have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Table,
    Protobuf,
}

impl Format {
    /// From `--write-out`.
    pub fn from_flags(given: &Parsed) -> Result<Format, Exit> {
        cobra::advice::set_output_format(given.text("write-out"));
        match given.text("write-out") {
            "simple" => Ok(Format::Simple),
            "fields" => Ok(Format::Fields),
            "json" => Ok(Format::Json),
            "table" => Ok(Format::Table),
            "protobuf" => Ok(Format::Protobuf),
            _ => Err(Exit::feature("unsupported output format")),
        }
    }
}

/// Prints one row. `row`: title, text for people, exact text; `fields` and `json` name the columns in those formats.
fn print(format: Format, row: &[(&str, String, String)], fields: &[&str], json: &[&str]) -> Result<(), Exit> {
    let text = match format {
        Format::Simple => row.iter().map(|(_, text, _)| text.as_str()).collect::<Vec<_>>().join(", ") + "\n",
        Format::Fields => {
            fields.iter().zip(row).map(|(name, (_, _, exact))| format!("\"{name}\" : {exact}\n")).collect()
        }
        Format::Json => {
            let value = |exact: &str| match exact.parse::<i128>() {
                Ok(_) => exact.to_owned(),
                Err(_) => go::json_string(exact),
            };
            let items = json.iter().zip(row).map(|(name, (_, _, exact))| format!("\"{name}\":{}", value(exact)));
            format!("{{{}}}\n", items.collect::<Vec<_>>().join(","))
        }
        Format::Table => {
            let headers: Vec<&str> = row.iter().map(|(title, _, _)| *title).collect();
            table::draw(&headers, &[row.iter().map(|(_, text, _)| text.clone()).collect()])
        }
        Format::Protobuf => return Err(Exit::feature("protobuf not supported as output format")),
    };
    cobra::print(text)
}
