//! Fuzzes the input of etcdctl and etcdutl: transaction scripts, command-line arguments, database
//! files and WAL files.

use super::apply::populated_db;
use super::{EMPTY, checked_ok, fixtures, texts};
use crate::Target;
use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const TXN_LINES: Target = Target {
    name: "txn-lines",
    dictionary: &[
        "mod(",
        "val(",
        "lease(",
        ") = ",
        ") > ",
        "\"",
        "'",
        "`",
        "\\",
        "\\x",
        "\n",
        "\n\n",
        "put ",
        "get ",
        "del ",
        "--prefix",
        "--lease=",
        "--limit=",
        "-- ",
        "--from-key",
        "--order=ASCEND",
        "é",
        "\t",
    ],
    corpus: || {
        texts(&[
            "mod(\"k\") > \"7\"\nval(\"a\\x01\") = `v`\n\nput k \"a b\" --lease=7d\nget k \
             --prefix\n\ndel a b --range\n\n",
            "lease(\"k\") = \"7d\"\nver(\"k\") != \"0\"\n\nget a b --limit 3 --order=DESCEND \
             --sort-by=MODIFY\n\n\n",
        ])
    },
    run: |input| {
        let words = etcdctl::decoders::words(input).unwrap_or_default();
        assert!(
            words.iter().map(|word| word.len()).sum::<usize>() <= 2 * input.len(),
            "split words should total at most twice the input length"
        );
        let lines = &mut etcdctl::decoders::TxnLines::new(input);
        let read = etcdctl::decoders::read_txn(&etcdctl::PROGRAM, lines, |_| {}, Duration::ZERO);
        read.map_err(|exit| assert!(exit.error.is_some_and(|text| !text.is_empty()))).is_ok()
    },
    ..EMPTY
};

pub const CTL_ARGS: Target = Target {
    name: "ctl-words",
    dictionary: &[
        "--",
        "-",
        "=",
        "\n",
        "--help",
        "--write-out=",
        "json",
        "-w",
        "get\n",
        "__complete\n",
        "--endpoints=",
        "member\n",
        "add\n",
        "1h",
        "-h",
        "completion\n",
        "bash",
        "lease\n",
        "grant\n",
        "\u{e9}",
    ],
    corpus: || {
        // Seed inputs must succeed, so they are `etcdctl` commands that need no server. A mutated
        // command that does need one has its arguments parsed and then fails.
        texts(&[
            "version",
            "help",
            "completion\nbash",
            "__complete\nget\n--",
            "get\n--help",
            "txn\n-h",
            "member\nadd\n-h",
        ])
    },
    run: ctl_args,
    ..EMPTY
};

/// Runs etcdctl with one argument per input line. An empty `--cert=` is prepended, so that commands
/// fail before dialing a server. Commands that read stdin or a password are skipped.
fn ctl_args(input: &[u8]) -> bool {
    let empty_cert = OsString::from("--cert=");
    let fuzzed_args = input.split(|b| *b == b'\n').map(|arg| OsString::from_vec(arg.to_vec()));
    let reads_stdin = |arg: &OsString| {
        let arg = arg.to_string_lossy();
        ["user", "interactive", "put", "restore"].iter().any(|name| arg.contains(name))
            || arg.starts_with("-i")
    };
    let fuzzed_args: Vec<OsString> = fuzzed_args.collect();
    if fuzzed_args.iter().any(reads_stdin) {
        return false;
    }
    let completes = fuzzed_args.first().is_some_and(|arg| arg.to_string_lossy().starts_with("__"));
    let args = if completes { fuzzed_args } else { [vec![empty_cert], fuzzed_args].concat() };
    cli::run(&etcdctl::PROGRAM, args) == 0
}

/// A temporary directory, on tmpfs if available, that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> TempDir {
        static COUNT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let n = COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let memory = Path::new("/dev/shm");
        let root = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        let path = root.join(format!("oxetcd-fuzz-{}-{n}", std::process::id()));
        std::fs::create_dir(&path).expect("failed to create a temporary directory");
        TempDir(path)
    }

    fn join(&self, name: &str) -> OsString {
        self.0.join(name).into()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // Ignore errors, because at worst some temporary files are left behind.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

pub const SNAPSHOT_FILE: Target = Target {
    name: "snapshot-file",
    corpus: || vec![populated_db().to_vec()],
    fixup: Some(|input| super::files::fix_meta_checksums(input)),
    run: snapshot_file,
    ..EMPTY
};

/// Runs etcdutl's `snapshot status`, `hashkv` and `snapshot restore` on the input file.
fn snapshot_file(input: &[u8]) -> bool {
    let temp_dir = TempDir::new();
    let file = temp_dir.join("snapshot");
    let mut handle = std::fs::File::create(&file).expect("failed to create the snapshot file");
    handle.write_all(input).expect("failed to write the snapshot file");
    drop(handle);
    let tool = |args: &[&str], extra_args: &[OsString]| {
        let args = args.iter().map(OsString::from).chain(extra_args.iter().cloned()).collect();
        cli::run(&etcdutl::PROGRAM, args)
    };
    let status = tool(&["snapshot", "status", "--write-out=json"], std::slice::from_ref(&file));
    let hash = tool(&["hashkv", "--write-out=fields"], std::slice::from_ref(&file));
    assert!(
        status <= 4 && hash <= 4,
        "unexpected exit code: snapshot status {status}, hashkv {hash}"
    );
    status == 0 && hash == 0 && restore_and_check(&temp_dir, file, tool)
}

/// Restores the snapshot file and, on success, checks that `snapshot status` accepts the restored
/// database.
fn restore_and_check(
    temp_dir: &TempDir,
    file: OsString,
    tool: impl Fn(&[&str], &[OsString]) -> u8,
) -> bool {
    let target = temp_dir.join("restored");
    let mut option = OsString::from("--data-dir=");
    option.push(&target);
    let code = tool(&["snapshot", "restore", "--skip-hash-check"], &[option, file]);
    let database = Path::new(&target).join("member/snap/db");
    if code == 0 {
        assert_eq!(
            tool(&["snapshot", "status"], &[database.into()]),
            0,
            "the restored database should pass snapshot status"
        );
    }
    code == 0
}

pub const STORED_RECORD: Target = Target {
    name: "stored-entries",
    corpus: super::apply::requests,
    run: |input| {
        let entry = fixtures::entry(7, input.to_vec());
        checked_ok(etcdutl::decoders::min_version_for_entry(&entry)).is_some()
    },
    ..EMPTY
};

pub const DATABASE_PAGES: Target = Target {
    name: "database-pages",
    corpus: || vec![populated_db().to_vec()],
    fixup: Some(|input| super::files::fix_meta_checksums(input)),
    run: database_pages,
    ..EMPTY
};

/// Runs all page inspection commands on the input file.
fn database_pages(input: &[u8]) -> bool {
    let temp_dir = TempDir::new();
    let file = temp_dir.join("db");
    std::fs::write(&file, input).expect("failed to write the database file");
    let tool = |line: &str| {
        let args = line.split(' ').map(|arg| match arg {
            "FILE" => file.clone(),
            arg => arg.into(),
        });
        cli::run(&etcdutl::PROGRAM, args.collect())
    };
    for line in [
        "bbolt info FILE",
        "bbolt buckets FILE",
        "bbolt pages FILE",
        "bbolt page FILE --all",
        "bbolt page-item FILE 3 0",
        "bbolt dump FILE 0 1 2 3",
        "bbolt stats FILE",
        "bbolt inspect FILE",
        "bbolt keys FILE key",
        "bbolt get FILE meta term",
        "bbolt get FILE key missing",
    ] {
        assert!(tool(line) <= 1, "{line}");
    }
    tool("bbolt check FILE") == 0
}

pub const DUMPED_RECORDS: Target = Target {
    name: "dump-records",
    corpus: super::apply::requests,
    run: |input| {
        drop(checked_ok(etcdutl::decoders::parse_member(input)));
        etcdutl::dump::decoders::decode_normal_entry(&input.to_vec().into()).is_some()
    },
    ..EMPTY
};

pub const MEMBER_DIRECTORY: Target = Target {
    name: "member-directory",
    corpus: super::files::member_wal,
    fixup: Some(super::files::fix_wal_checksums),
    run: member_directory,
    ..EMPTY
};

/// Runs the offline tools on a data directory that has the input as its WAL and an empty database.
fn member_directory(input: &[u8]) -> bool {
    let temp_dir = TempDir::new();
    let (snap, wal) = (temp_dir.join("member/snap"), temp_dir.join("member/wal"));
    [&snap, &wal]
        .into_iter()
        .for_each(|dir| std::fs::create_dir_all(dir).expect("failed to create the data directory"));
    let segment = Path::new(&wal).join("0000000000000000-0000000000000000.wal");
    std::fs::write(segment, input).expect("failed to write the WAL segment");
    let database = Path::new(&snap).join("db");
    drop(
        store::Store::open(disk::RealDisk::shared(), &database, store::Options::default())
            .expect("failed to create the database"),
    );
    let dir = OsString::from(&temp_dir.0);
    let mut data_dir = OsString::from("--data-dir=");
    data_dir.push(&dir);
    let tool = |args: &[&str], last: &OsString| {
        let args = args.iter().map(OsString::from).chain([last.clone()]).collect();
        cli::run(&etcdutl::PROGRAM, args)
    };
    let dump = etcdutl::dump::logs(vec![dir.clone()]);
    let raw = etcdutl::dump::logs(vec!["-raw".into(), dir.clone()]);
    let recover = tool(&["recover", "-w=json"], &dir);
    let reset = tool(&["auth", "reset-root", "--disable"], &data_dir);
    assert!(
        dump <= 1 && raw <= 1 && recover <= 1 && reset <= 1,
        "unexpected exit code: dump {dump}, raw dump {raw}, recover {recover}, reset-root {reset}"
    );
    dump == 0 && recover == 0 && reset == 0
}

pub const TOOL_FLAGS: Target = Target {
    name: "tool-flags",
    dictionary: &["-", "--", "=", "\n", "raw", "-start\n", "7", "-h", "--dir=", "é", "-raw=false"],
    corpus: || texts(&["-raw\n-start=7\na", "--dir\nthere\n--\n-raw"]),
    run: |input| {
        use gocompat::flag::{self, Flag, Kind};
        const FLAGS: &[Flag] = &[
            Flag { name: "raw", kind: Kind::Bool, default: "false", help: "" },
            Flag { name: "start", kind: Kind::Uint, default: "0", help: "" },
            Flag { name: "dir", kind: Kind::Text, default: "", help: "" },
        ];
        let args: Vec<OsString> =
            input.split(|b| *b == b'\n').map(|arg| OsString::from_vec(arg.to_vec())).collect();
        let arg_count = args.len();
        flag::parse(FLAGS, args).is_ok_and(|read| {
            assert!(
                read.args.len() <= arg_count,
                "the parser returned more arguments than it was given"
            );
            true
        })
    },
    ..EMPTY
};

pub const METRICS: Target = Target {
    name: "metrics-text",
    dictionary: &[
        "\n",
        "\r\n",
        "# HELP ",
        "_bucket{le=\"+Inf\"} ",
        "# TYPE ",
        " counter\n",
        "{To=\"",
        "\"} 1\n",
    ],
    corpus: || {
        texts(&[
            "# HELP a b\n# TYPE a gauge\na{To=\"x\"} 1\na_bucket{le=\"+Inf\"} 1\n",
            "# HELP a b\n# TYPE a histogram\na_bucket{le=\"1\"} 1\na_bucket{le=\"+Inf\"} 2\n",
        ])
    },
    run: |input| {
        let histogram =
            etcdctl::decoders::Metrics::parse(&String::from_utf8_lossy(input)).histogram("a");
        assert!(
            histogram.quantile(0.99).is_none_or(|bound| !bound.is_nan()),
            "a quantile should not be NaN"
        );
        histogram.count() > 0.0
    },
    ..EMPTY
};

pub const CONSOLE: Target = Target {
    name: "console-action",
    dictionary: &["[", "{\"from\":", "null", "\"-9223372036854775808\"", "=="],
    corpus: || {
        texts(&[
            r#"{"action":"export","prefix":"YQ==","revision":"7","reveal":true}"#,
            r#"{"action":"import","pairs":[["YQ==",""]],"overwrite":false}"#,
        ])
    },
    run: |input| etcdctl::decoders::ConsoleAction::parse(input).is_ok(),
    ..EMPTY
};
