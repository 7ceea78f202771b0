//! Tests `etcdutl auth reset-root` (lost root password) and `etcdutl recover` (lost quorum).
//! Results are verified by starting oxetcd on them, and Go etcd if `OXETCD_REFERENCE` is set.

use crate::tools::{ToolOutput, our_etcdctl, our_etcdutl, retry_on_election, run_tool, split_args};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, text};
use oxetcd_e2e::temp::{TempDir, copy_dir};
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const MIN_BCRYPT_COST: &str = "--bcrypt-cost=4";

fn utl(dir: &TempDir, line: &str, input: &str) -> ToolOutput {
    run_tool(&our_etcdutl(), dir.path(), &[], &split_args(line), input.as_bytes())
}

fn ctl(dir: &TempDir, endpoints: &str, line: &str) -> ToolOutput {
    let line = split_args(&format!("--endpoints={endpoints} {line}"));
    retry_on_election(|| run_tool(&our_etcdctl(), dir.path(), &[], &line, b""))
}

fn succeeds(dir: &TempDir, endpoints: &str, line: &str) -> String {
    let output = ctl(dir, endpoints, line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.out
}

/// Returns the server binaries to start on recovered data: oxetcd, and Go etcd if it is available.
fn servers() -> Vec<PathBuf> {
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    [oxetcd_binary()].into_iter().chain(go).collect()
}

const USERS: [&str; 5] = [
    "user add root:forgotten",
    "user grant-role root root",
    "user add alice:alice",
    "put key value",
    "auth enable",
];

#[test]
fn reset_root_sets_password_or_disables_auth() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("reset-root");
    let mut launch =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[MIN_BCRYPT_COST]);
    let server = launch.start();
    USERS.iter().for_each(|line| drop(succeeds(&dir, &server.client_address(), line)));
    let reset = format!("auth reset-root {MIN_BCRYPT_COST}");
    let locked = utl(&dir, &format!("{reset} --data-dir data --timeout=50ms"), "new\n");
    assert!(
        locked.code == Some(1) && locked.err.contains("is locked, probably by a running server"),
        "{locked:?}"
    );
    server.stop();

    for (line, input, code, text) in [
        ("--data-dir data", "", 128, "empty password"),
        ("--data-dir data", "\nsecond line\n", 128, "empty password"),
        (
            "--data-dir data --password-file no-such-file",
            "",
            1,
            "failed to read the password from no-such-file",
        ),
        (
            "--data-dir data --disable --password-file x",
            "",
            128,
            "--disable and --password-file are mutually exclusive",
        ),
        ("--data-dir data --bcrypt-cost=3", "new\n", 128, "the cost must be from 4 to 31"),
        ("--data-dir no-such-folder", "new\n", 1, "no such file or directory"),
        ("", "new\n", 1, "required flag(s) \"data-dir\" not set"),
    ] {
        let output = utl(&dir, &format!("{reset} {line}"), input);
        assert!(output.code == Some(code) && output.err.contains(text), "{line}: {output:?}");
    }
    let long = "x".repeat(73) + "\n";
    assert!(
        utl(&dir, &format!("{reset} --data-dir data"), &long)
            .err
            .contains("password length exceeds 72 bytes")
    );

    for (mode, input) in [("", "new\n"), ("--disable", "")] {
        for (n, binary) in servers().iter().enumerate() {
            let data = dir.join(&format!("data{mode}{n}"));
            copy_dir(&dir.join("data"), &data).expect("failed to copy the directory");
            let output = utl(&dir, &format!("{reset} {mode} --data-dir {}", data.display()), input);
            assert_eq!((output.code, output.err.as_str()), (Some(0), ""), "{output:?}");
            let mut again = launch.clone().with_binary(binary);
            again.data_dir = data;
            let server = again.try_start().unwrap_or_else(|e| panic!("{mode}: {e}"));
            let endpoint = server.client_address();
            if mode.is_empty() {
                assert!(output.out.contains("root has a new password"), "{output:?}");
                assert_eq!(succeeds(&dir, &endpoint, "--user root:new get key"), "key\nvalue\n");
                let old = ctl(&dir, &endpoint, "--user root:forgotten get key");
                assert!(
                    old.code != Some(0) && old.err.contains("authentication failed"),
                    "{old:?}"
                );
                assert_ne!(
                    ctl(&dir, &endpoint, "get key").code,
                    Some(0),
                    "an unauthenticated read should fail"
                );
                let users = succeeds(&dir, &endpoint, "--user root:new user list");
                assert_eq!(users, "alice\nroot\n");
            } else {
                assert!(output.out.contains("authentication is disabled"), "{output:?}");
                assert_eq!(succeeds(&dir, &endpoint, "get key"), "key\nvalue\n");
            }
        }
    }
}

/// Starts a member and stops it after one read, which ensures that it has applied all committed WAL
/// entries.
fn start_and_stop(dir: &TempDir, launch: &mut Launch) {
    let server = launch.start();
    succeeds(dir, &server.client_address(), "get key");
    server.stop();
}

/// If there is no root user, `reset-root` creates one with full permissions.
#[test]
fn reset_root_creates_missing_root_user() {
    let dir = TempDir::new("reset-none");
    let mut launch =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[MIN_BCRYPT_COST]);
    start_and_stop(&dir, &mut launch);
    std::fs::write(dir.join("password"), "new\r\nignored\n").expect("failed to write the file");
    let line =
        format!("auth reset-root {MIN_BCRYPT_COST} --data-dir data --password-file password");
    let output = utl(&dir, &line, "");
    assert!(
        output.code == Some(0)
            && output.out.contains("authentication is disabled\nauth revision: 1\n"),
        "{output:?}"
    );
    let server = launch.start();
    succeeds(&dir, &server.client_address(), "auth enable");
    succeeds(&dir, &server.client_address(), "--user root:new put key value");
}

/// On a terminal, `auth reset-root` asks for the new password twice, without echoing it or waiting
/// for EOF. The `script` utility provides the pseudo-terminal.
#[test]
fn reset_root_prompts_twice_without_echo() {
    if Command::new("script").arg("--version").output().is_err() {
        oxetcd_e2e::skipped!("`script` is not installed; it is needed to create a pseudo-terminal");
        return;
    }
    let dir = TempDir::new("reset-typed");
    let mut launch =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[MIN_BCRYPT_COST]);
    start_and_stop(&dir, &mut launch);
    let line =
        format!("{} auth reset-root {MIN_BCRYPT_COST} --data-dir data", our_etcdutl().display());
    let mut script = Command::new("script");
    script
        .current_dir(dir.path())
        .args(["-qefc", &line, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut child = script.spawn().expect("failed to run the command");
    let (mut keyboard, screen) = (
        child.stdin.take().expect("stdin should be piped"),
        child.stdout.take().expect("stdout should be piped"),
    );
    let (mut screen, mut shown) = (BufReader::new(screen), Vec::new());
    for _ in 0..2 {
        screen.read_until(b':', &mut shown).expect("read failed");
        keyboard.write_all(b"unseen\n").expect("write failed");
    }
    screen.read_to_end(&mut shown).expect("read failed");
    let shown = text(&shown);
    assert!(child.wait().expect("failed to wait for the process").success(), "{shown}");
    assert!(shown.contains("root has a new password") && !shown.contains("unseen"), "{shown}");
    let server = launch.start();
    succeeds(&dir, &server.client_address(), "auth enable");
    succeeds(&dir, &server.client_address(), "--user root:unseen put key value");
}

/// `reset-root` rejects a backend that lags the WAL, because entries replayed after the reset could
/// change users again.
#[test]
fn a_database_that_lacks_committed_entries_is_refused() {
    let dir = TempDir::new("reset-behind");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    start_and_stop(&dir, &mut launch);
    let db = dir.join("data/member/snap/db");
    std::fs::copy(&db, dir.join("older")).expect("failed to copy the file");
    let server = launch.start();
    succeeds(&dir, &server.client_address(), "put key value");
    server.stop();
    std::fs::copy(dir.join("older"), &db).expect("failed to copy the file");
    let line = "auth reset-root --data-dir data";
    let output = utl(&dir, line, "new\n");
    assert!(
        output.code == Some(1) && output.err.contains("Start it, stop it with SIGTERM"),
        "{output:?}"
    );
    start_and_stop(&dir, &mut launch);
    let output = utl(&dir, line, "new\n");
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// Returns the data directory of member `n`.
fn member_data_dir(cluster: &mut TestCluster, n: usize) -> PathBuf {
    cluster.launch(n).data_dir.clone()
}

/// `reset-root` writes identical user records on all members, even if they were stopped at
/// different revisions.
#[test]
fn reset_root_keeps_members_consistent() {
    oxetcd_e2e::long_test!();
    let folder = TempDir::for_cluster("reset-cluster");
    let mut cluster =
        TestCluster::bootstrap(&vec![oxetcd_binary(); 3], folder.path(), &[MIN_BCRYPT_COST]);
    let endpoints = cluster.urls().join(",");
    USERS.iter().for_each(|line| drop(succeeds(&folder, &endpoints, line)));
    // A linearizable read ensures that member 0 has applied all the auth changes.
    succeeds(&folder, &cluster.url(0), "--user root:forgotten get key");
    cluster.stop(0);
    succeeds(&folder, &cluster.urls().join(","), "--user root:forgotten put later that");
    (1..3).for_each(|n| {
        cluster.stop(n);
    });
    let copy = folder.join("copy");
    copy_dir(&member_data_dir(&mut cluster, 0), &copy).expect("failed to copy the directory");
    let off = utl(&folder, &format!("auth reset-root --disable --data-dir {}", copy.display()), "");
    assert!(off.code == Some(0) && off.out.contains("The last change (here: term "), "{off:?}");
    let users: Vec<String> = (0..3)
        .map(|n| {
            let dir = member_data_dir(&mut cluster, n);
            let output = utl(
                &folder,
                &format!("auth reset-root {MIN_BCRYPT_COST} --data-dir {}", dir.display()),
                "new\n",
            );
            assert!(
                output.code == Some(0) && output.out.contains("The cluster has 2 other members"),
                "{output:?}"
            );
            let db = dir.join("member/snap/db");
            let line = format!("bbolt get {} authUsers root --format ascii-encoded", db.display());
            utl(&folder, &line, "").out
        })
        .collect();
    assert!(
        users[0].contains("$2a$04$") && users.iter().all(|user| *user == users[0]),
        "{users:#?}"
    );
    cluster.start_members(&[0, 1, 2]);
    for url in cluster.urls() {
        assert_eq!(succeeds(&folder, &url, "--user root:new get key"), "key\nvalue\n");
        assert_eq!(succeeds(&folder, &url, "--user root:new get later"), "later\nthat\n", "{url}");
    }
}

/// Returns the path and contents of every file under a directory.
fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(
                std::fs::read_dir(&path)
                    .expect("failed to list the directory")
                    .flatten()
                    .map(|entry| entry.path()),
            );
        } else {
            let bytes = std::fs::read(&path).expect("failed to read the file");
            all.push((path, bytes));
        }
    }
    all.sort();
    all
}

#[test]
fn recover_bootstraps_from_most_up_to_date_member() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("recover");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let put = |urls: &[String], n: usize| {
        succeeds(&dir, &urls.join(","), &format!("put key{n} value{n}"));
    };
    (0..5).for_each(|n| put(&cluster.urls(), n));
    cluster.stop(2);
    (5..9).for_each(|n| put(&cluster.urls(), n));
    // Kill the members so that the latest entries stay in the WAL and are not flushed to the
    // backend.
    (0..2).for_each(|n| cluster.kill(n));
    let dirs: Vec<String> =
        (0..3).map(|n| member_data_dir(&mut cluster, n).display().to_string()).collect();
    let before: Vec<_> = dirs.iter().map(|dir| files(Path::new(dir))).collect();

    let report = |line: &str| -> Value {
        let output = utl(&dir, &format!("recover -w json {line}"), "");
        assert_eq!(output.code, Some(0), "{output:?}");
        serde_json::from_str(&output.out).unwrap_or_else(|e| panic!("{e}: {output:?}"))
    };
    let all = report(&format!("{} {} {} no-such-folder", dirs[2], dirs[0], dirs[1]));
    assert!(all["quorum"] == true && all["voters"] == 3 && all["present"] == 3, "{all:#}");
    let order: Vec<&str> = all["directories"]
        .as_array()
        .expect("expected a JSON array")
        .iter()
        .filter_map(|d| d["dataDir"].as_str())
        .collect();
    assert!(
        order[0] != dirs[2] && order[2] == dirs[2] && order[3] == "no-such-folder",
        "{order:?}"
    );
    assert_eq!(all["directories"][0]["remark"], "most up to date");
    assert!(
        all["directories"][0]["index"].as_u64() > all["directories"][2]["index"].as_u64(),
        "{all:#}"
    );
    assert!(
        all["directories"][3]["error"]
            .as_str()
            .expect("expected a JSON string")
            .contains("no such file or directory"),
        "{all:#}"
    );
    assert!(
        all["loss"]
            .as_str()
            .expect("expected a JSON string")
            .starts_with("3 of 3 voters are present (quorum): "),
        "{all:#}"
    );

    let behind = report(&dirs[2]);
    assert_eq!(behind["quorum"], false);
    let loss = behind["loss"].as_str().expect("expected a JSON string");
    assert!(
        loss.starts_with("1 of 3 voters are present (no quorum, 2 missing): ")
            && loss.contains("would be lost"),
        "{loss}"
    );

    let table = utl(&dir, &format!("recover -w table {}", dirs.join(" ")), "");
    assert!(table.out.contains("REMARK") && table.out.contains(" most up to date "), "{table:?}");
    assert!(
        table.err.contains("No files were written. To create a new cluster, run: etcdutl recover "),
        "{table:?}"
    );
    for (line, code, text) in [
        ("recover", 128, "requires the data directories"),
        ("recover no-such-folder", 1, "none of the directories can be used"),
        ("recover -w fields x", 4, "fields not supported as output format"),
        ("recover -w foo x", 4, "unsupported output format"),
    ] {
        let output = utl(&dir, line, "");
        assert!(output.code == Some(code) && output.err.contains(text), "{line}: {output:?}");
    }
    for (dir, before) in dirs.iter().zip(before) {
        assert!(files(Path::new(dir)) == before, "{dir} was changed");
    }
    check_recovered_cluster(&dir, &dirs);
}

/// Recovers a single-member cluster from `dirs` and checks that both oxetcd and Go etcd can serve
/// it.
fn check_recovered_cluster(dir: &TempDir, dirs: &[String]) {
    let launch = Launch::new(&oxetcd_binary(), &dir.join("unused"));
    let peer = launch.peer_url();
    let flags = format!(
        "--name default --initial-cluster default={peer} --initial-advertise-peer-urls {peer} \
         --bump-revision 1000 --mark-compacted"
    );
    let bad = utl(dir, &format!("recover {} --data-dir new {flags} --name m9", dirs[0]), "");
    assert!(
        bad.code == Some(1)
            && bad.err.contains("couldn't find local name")
            && !dir.join("new").exists(),
        "{bad:?}"
    );
    let output = utl(dir, &format!("recover {} --data-dir new {flags}", dirs.join(" ")), "");
    assert!(
        output.code == Some(0)
            && output.err.contains("new holds the first member of a new cluster"),
        "{output:?}"
    );
    let again = utl(dir, &format!("recover {} --data-dir new {flags}", dirs[0]), "");
    assert!(again.code == Some(1) && again.err.contains("not empty"), "{again:?}");
    for (n, binary) in servers().iter().enumerate() {
        let mut launch = launch.clone().with_binary(binary);
        launch.data_dir = dir.join(&format!("served{n}"));
        copy_dir(&dir.join("new"), &launch.data_dir).expect("failed to copy the directory");
        let server = launch.try_start().unwrap_or_else(|e| panic!("{}: {e}", binary.display()));
        let endpoint = server.client_address();
        for n in 0..9 {
            assert_eq!(
                succeeds(dir, &endpoint, &format!("get key{n} --print-value-only")),
                format!("value{n}\n")
            );
        }
        let members = succeeds(dir, &endpoint, "member list");
        assert!(members.lines().count() == 1 && members.contains(", default, "), "{members}");
        let put: Value = serde_json::from_str(&succeeds(dir, &endpoint, "put more x -w json"))
            .expect("invalid JSON");
        assert_eq!(put["header"]["revision"], 1011);
        let old = ctl(dir, &endpoint, "get key8 --rev 10");
        assert!(old.err.contains("required revision has been compacted"), "{old:?}");
    }
}

/// For a member that ran with `--wal-dir`, `recover` takes the argument `<data-dir>=<wal-dir>`.
#[test]
fn recover_accepts_separate_wal_dir() {
    let dir = TempDir::new("recover-log");
    let flag = |name: &str| format!("--wal-dir={}", dir.join(name).display());
    let server =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[&flag("log")]).start();
    succeeds(&dir, &server.client_address(), "put key value");
    server.stop();
    let alone = utl(&dir, "recover data", "");
    let reason =
        "unusable: data/member/wal: no such file or directory; if this member uses --wal-dir";
    assert!(alone.code == Some(1) && alone.out.contains(reason), "{alone:?}");
    let both = utl(&dir, "recover data=log", "");
    assert!(both.code == Some(0) && both.out.starts_with("1, data, "), "{both:?}");
    assert!(both.err.contains("etcdutl recover 'data=log' --data-dir NEW-DIR "), "{both:?}");
    let shown: Value =
        serde_json::from_str(&utl(&dir, "recover -w json data=log", "").out).expect("invalid JSON");
    let first = &shown["directories"][0];
    assert!(
        first["dataDir"] == "data"
            && first["walDir"] == "log"
            && first["remark"] == "most up to date",
        "{shown:#}"
    );

    // The `--wal-dir` flag of `recover` sets the new member's WAL directory, not the source's.
    let launch = Launch::new(&oxetcd_binary(), &dir.join("new")).with_flags(&[&flag("new-log")]);
    let peer = launch.peer_url();
    let line = format!(
        "recover data=log --data-dir new --wal-dir new-log --initial-cluster default={peer} \
         --initial-advertise-peer-urls {peer}"
    );
    let recovered = utl(&dir, &line, "");
    assert!(recovered.code == Some(0) && dir.join("new-log").exists(), "{recovered:?}");
    let server = launch.try_start().unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(succeeds(&dir, &server.client_address(), "get key"), "key\nvalue\n");
}

/// A crash during a flush leaves free pages that do not match their saved checksums.
#[test]
fn recover_ignores_the_contents_of_free_pages() {
    let dir = TempDir::new("recover-free-pages");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    for value in ["old", "new"] {
        let server = launch.start();
        succeeds(&dir, &server.client_address(), &format!("put key {value}"));
        server.stop();
    }

    let number = |text: &str| text.trim().parse::<u64>().expect("expected a number");
    let info = utl(&dir, "bbolt info data/member/snap/db", "").out;
    let page_size = number(info.trim_start_matches("Page Size:"));
    let pages = utl(&dir, "bbolt pages data/member/snap/db", "").out;
    assert!(pages.contains(" free"), "{pages}");

    let db = std::fs::File::options().write(true).open(dir.join("data/member/snap/db")).unwrap();
    for (id, _) in pages.lines().filter_map(|row| row.split_once(" free")) {
        db.write_all_at(b"torn", number(id) * page_size).expect("write failed");
    }

    let recovered = utl(&dir, "recover --in-place data", "");
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    let server = launch.start();
    assert_eq!(succeeds(&dir, &server.client_address(), "get key"), "key\nnew\n");
}

/// Returns the offset of each frame in a WAL segment.
fn frames(segment: &[u8]) -> Vec<usize> {
    let (mut all, mut at) = (Vec::new(), 0);
    while let Some(head) = segment.get(at..at + 8).filter(|head| head.iter().any(|byte| *byte != 0))
    {
        all.push(at);
        let word = u64::from_le_bytes(head.try_into().expect("the slice has eight bytes"));
        at += 8 + ((word & 0xff_ffff_ffff_ffff) as usize).next_multiple_of(8);
    }
    all
}

/// A bit flip in the length field of a WAL record looks like an incomplete last write, but
/// committed entries follow it. `etcdutl recover` must report corruption and must not claim that
/// the member has all acknowledged writes.
#[test]
fn corrupted_wal_does_not_count_toward_quorum() {
    let dir = TempDir::new("recover-damaged");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    (0..20)
        .for_each(|n| drop(succeeds(&dir, &server.client_address(), &format!("put key{n} value"))));
    server.kill();
    let intact = utl(&dir, "recover data", "");
    assert!(
        intact.out.contains("(quorum): the most up-to-date directory has all acknowledged writes"),
        "{intact:?}"
    );
    let path = dir.join("data/member/wal/0000000000000000-0000000000000000.wal");
    let bytes = std::fs::read(&path).expect("failed to read the file");
    let frames = frames(&bytes);
    let (at, segment) = (
        frames[frames.len() / 2],
        std::fs::File::options().write(true).open(&path).expect("failed to open the file"),
    );
    segment.write_all_at(&[bytes[at + 3] ^ 0x08], at as u64 + 3).expect("write failed");
    // Check only that `recover` reports the WAL damage and its offset. Whether it also calls the
    // directory unusable depends on whether the backend was flushed past the corrupted entry.
    let damaged = utl(&dir, "recover data", "").out;
    let is_reported = damaged.contains("damaged") && damaged.contains(&format!("at offset {at}"));
    assert!(is_reported && !damaged.contains("has all acknowledged writes"), "{damaged}");
}

#[test]
fn recover_rejects_directories_from_different_clusters() {
    let dir = TempDir::new("recover-apart");
    let mut launches: Vec<Launch> =
        ["one", "two"].iter().map(|name| Launch::new(&oxetcd_binary(), &dir.join(name))).collect();
    let servers: Vec<_> = launches.iter_mut().map(Launch::start).collect();
    let running = utl(&dir, "recover one two --timeout=50ms", "");
    assert!(
        running.code == Some(1)
            && running.out.matches("is locked, probably by a running server").count() == 2,
        "{running:?}"
    );
    for server in servers {
        server.stop();
    }
    let mismatched = utl(&dir, "recover one two", "");
    assert!(
        mismatched.code == Some(1) && mismatched.err.contains("pass directories of one cluster"),
        "{mismatched:?}"
    );
    copy_dir(&dir.join("one"), &dir.join("torn")).expect("failed to copy the directory");
    std::fs::remove_dir_all(dir.join("torn/member/wal")).expect("failed to remove the directory");
    let torn = utl(&dir, "recover torn one", "");
    assert!(
        torn.code == Some(0) && torn.out.starts_with("1, one, ") && torn.out.contains("unusable: "),
        "{torn:?}"
    );
}
