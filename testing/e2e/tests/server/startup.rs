//! Checks that invalid flags, environments and data directories make the server exit with the cause
//! and a fix, never with a panic. Files left by a crash must not prevent a start.

use super::configuration::wait_until;
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server, StartFailure, run, text};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::{TempDir, copy_dir};
use oxetcd_e2e::wire::Wire;
use rustix::process::Signal;
use std::fs::{self, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Creates a data directory with 400 keys, a multi-page backend and a `.snap` file. Without the
/// `.snap` file, the server would rebuild a lost backend from the WAL.
async fn populated_data_dir(dir: &TempDir) -> PathBuf {
    let data = dir.join("used");
    let server = Launch::new(&oxetcd_binary(), &data).with_flags(&["--snapshot-count=100"]).start();
    for _ in 0..200 {
        fill(&server, 0, 400).await;
        if !files(&data.join("member/snap"), ".snap").is_empty() {
            server.stop();
            return data;
        }
    }
    panic!("80,000 entries and no .snap; log:\n{}", server.log())
}

async fn fill(server: &Server, from: usize, to: usize) {
    let client = Wire::connect(&server.client_url()).await;
    for n in from..to {
        let put = request::put(&format!("key{n:05}"), &"v".repeat(300));
        let result: Result<pb::PutResponse, _> = client.unary(request::PUT, &put).await;
        result.unwrap_or_else(|e| panic!("put {n}: {e}"));
    }
}

fn expect_start_failure(launch: &Launch) -> StartFailure {
    match launch.try_start() {
        Err(failure) => failure,
        Ok(server) => panic!("the server started unexpectedly; log:\n{}", server.log()),
    }
}

fn assert_failure(failure: &StartFailure, case: &str, code: i32, expected: &[&str]) {
    assert!(!failure.log.contains("panicked"), "{case}: a panic: {failure}");
    assert_eq!(failure.code, Some(code), "{case}: {failure}");
    for fragment in expected {
        assert!(failure.log.contains(fragment), "{case}: no {fragment:?} in {failure}");
    }
}

fn write_at(path: &Path, offset: u64, bytes: &[u8]) {
    let mut file =
        OpenOptions::new().read(true).write(true).open(path).expect("failed to open the file");
    file.seek(SeekFrom::Start(offset)).expect("seek failed");
    file.write_all(bytes).expect("write failed");
}

fn flip(path: &Path, offset: u64) {
    let mut file =
        OpenOptions::new().read(true).write(true).open(path).expect("failed to open the file");
    let mut byte = [0];
    file.seek(SeekFrom::Start(offset)).expect("seek failed");
    file.read_exact(&mut byte).expect("read failed");
    file.seek(SeekFrom::Start(offset)).expect("seek failed");
    file.write_all(&[byte[0] ^ 0x10]).expect("write failed");
}

/// Returns the offset of the first occurrence of `needle` in a file. Corrupting an arbitrary offset
/// instead could hit unused record padding.
fn offset_of(path: &Path, needle: &str) -> u64 {
    let bytes = fs::read(path).expect("failed to read the file");
    let at = bytes.windows(needle.len()).position(|window| window == needle.as_bytes());
    at.expect("the text was not found in the file") as u64
}

/// Replaces every occurrence of `needle` in a file with a string of the same length.
fn replace(path: &Path, needle: &str, replacement: &str) {
    let mut bytes = fs::read(path).expect("failed to read the file");
    let offsets = 0..=bytes.len() - needle.len();
    let found: Vec<usize> =
        offsets.filter(|at| bytes[*at..].starts_with(needle.as_bytes())).collect();
    assert!(!found.is_empty(), "no {needle} in {}", path.display());
    for at in found {
        bytes[at..at + needle.len()].copy_from_slice(replacement.as_bytes());
    }
    oxetcd_e2e::temp::rewrite_backend(path, &bytes);
}

fn truncate(path: &Path, len: u64) {
    let file = OpenOptions::new().write(true).open(path).expect("failed to open the file");
    file.set_len(len).expect("failed to truncate the file");
}

/// Returns the sorted paths of the files in `dir` that end with `suffix`.
fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("failed to list the directory");
    let mut paths: Vec<PathBuf> =
        entries.map(|e| e.expect("failed to read a directory entry").path()).collect();
    paths.retain(|p| p.to_string_lossy().ends_with(suffix));
    paths.sort();
    paths
}

type Damage = fn(&Path);

#[tokio::test]
async fn corrupted_data_dirs_fail_with_cause_and_remedy() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("damage");
    let used = populated_data_dir(&dir).await;
    let cases: &[(&str, Damage, &[&str])] = &[
        ("empty backend", |d| truncate(&d.join("member/snap/db"), 0), &["member/snap/db"]),
        (
            "backend truncated to half a page",
            |d| truncate(&d.join("member/snap/db"), 2000),
            &["member/snap/db"],
        ),
        (
            "backend truncated after its meta pages",
            |d| truncate(&d.join("member/snap/db"), 8192),
            &["page"],
        ),
        (
            "both metas damaged",
            |d| {
                flip(&d.join("member/snap/db"), 16 + 24);
                flip(&d.join("member/snap/db"), 4096 + 16 + 24);
            },
            &["is not a valid database file", "restore it from a snapshot"],
        ),
        (
            "every page but the metas overwritten",
            |d| {
                let db = d.join("member/snap/db");
                let len = fs::metadata(&db).expect("failed to stat the file").len();
                let junk =
                    vec![0xff; usize::try_from(len - 8192).expect("the length is out of range")];
                write_at(&db, 8192, &junk);
            },
            &["page"],
        ),
        (
            "missing backend",
            |d| fs::remove_file(d.join("member/snap/db")).expect("failed to remove the file"),
            &["of the backend is missing"],
        ),
        (
            "missing WAL",
            |d| fs::remove_dir_all(d.join("member/wal")).expect("failed to remove the directory"),
            &["WAL directory", "--wal-dir"],
        ),
        (
            "bit flip in the WAL",
            |d| {
                let log = &files(&d.join("member/wal"), ".wal")[0];
                flip(log, offset_of(log, "vvvvvvvv"));
            },
            &[".wal", "offset"],
        ),
        (
            "unrelated files in the WAL directory",
            |d| {
                fs::remove_dir_all(d.join("member")).expect("failed to remove the directory");
                fs::create_dir_all(d.join("member/wal/precious"))
                    .expect("failed to create the directory");
            },
            &["member/wal", "precious", "empty"],
        ),
        (
            "a cluster of a later version",
            |d| replace(&d.join("member/snap/db"), "clusterVersion3.7.0", "clusterVersion3.8.0"),
            &["invalid downgrade", "3.8.0", "etcdctl downgrade"],
        ),
        (
            "files of a later version",
            |d| replace(&d.join("member/snap/db"), "storageVersion3.7.0", "storageVersion3.8.0"),
            &["written by a newer etcd", "3.8.0", "etcdctl downgrade"],
        ),
        (
            "an old proxy's data",
            |d| fs::create_dir(d.join("proxy")).expect("failed to create the directory"),
            &["proxy", "remove"],
        ),
    ];
    for (n, (case, damage, expected)) in cases.iter().enumerate() {
        let data = dir.join(&format!("case{n}"));
        copy_dir(&used, &data).expect("failed to copy the directory");
        damage(&data);
        let failure = expect_start_failure(&Launch::new(&oxetcd_binary(), &data));
        assert_failure(&failure, case, 1, expected);
    }
}

#[tokio::test]
async fn crash_leftovers_do_not_prevent_start() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("leftovers");
    let data = populated_data_dir(&dir).await;
    for name in [
        "snap/db.tmp.123",
        "snap/0000000000000009.snap.broken",
        "snap/tmp.77",
        "wal/0.tmp",
        "wal/1.tmp",
    ] {
        fs::write(data.join("member").join(name), "half a file").expect("failed to write the file");
    }
    // Kill the server while the newest entries are only in the WAL, followed by its preallocated
    // zeros.
    let server =
        Launch::new(&oxetcd_binary(), &data).with_flags(&["--backend-batch-interval=1h"]).start();
    fill(&server, 400, 410).await;
    server.kill();
    let server = Launch::new(&oxetcd_binary(), &data).start();
    let client = Wire::connect(&server.client_url()).await;
    let all: pb::RangeResponse = client
        .unary(request::RANGE, &pb::RangeRequest { count_only: true, ..request::all_keys() })
        .await
        .expect("failed to get the count");
    assert_eq!(all.count, 410);
    for name in ["snap/db.tmp.123", "snap/tmp.77", "wal/0.tmp"] {
        assert!(!data.join("member").join(name).exists(), "{name} is still there");
    }
}

#[tokio::test]
async fn second_member_waits_for_a_directory_in_use() {
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
    let dir = TempDir::new("locked");
    let data = dir.join("data");
    let server = Launch::new(&oxetcd_binary(), &data).start();

    let second = Launch::new(&oxetcd_binary(), &data).spawn();
    assert!(second.wait_for_log("flocked by another process", TIMEOUT), "{}", second.log());
    fill(&server, 0, 1).await;

    server.stop();
    assert!(second.wait_for_log("ready to serve client requests", TIMEOUT), "{}", second.log());
}

#[tokio::test]
async fn a_port_in_use_is_refused_before_files_are_touched() {
    let dir = TempDir::new("port");
    let server = Launch::new(&oxetcd_binary(), &dir.join("a")).start();
    let mut second = Launch::new(&oxetcd_binary(), &dir.join("b"));
    second.client_port = server.launch().client_port;
    assert_failure(
        &expect_start_failure(&second),
        "port",
        1,
        &["failed to start etcd", "bind: address already in use"],
    );
    assert!(!dir.join("b").exists(), "the failed start created a data directory");
}

#[test]
fn unusable_paths_are_rejected() {
    let dir = TempDir::new("places");
    let file = dir.join("file");
    fs::write(&file, "x").expect("failed to write the file");
    assert_failure(
        &expect_start_failure(&Launch::new(&oxetcd_binary(), &file)),
        "a file",
        1,
        &["cannot access data directory", "file"],
    );
    let log = Launch::new(&oxetcd_binary(), &dir.join("d"))
        .with_flags(&["--log-outputs=/nonexistent/x.log"]);
    assert_failure(
        &expect_start_failure(&log),
        "log file in a missing directory",
        1,
        &["open /nonexistent/x.log: no such file or directory"],
    );
    let config =
        Launch::new(&oxetcd_binary(), &dir.join("d")).with_flags(&["--config-file=/nonexistent"]);
    assert_failure(
        &expect_start_failure(&config),
        "no config file",
        1,
        &["open /nonexistent: no such file or directory"],
    );
}

/// Runs the server in a mount namespace whose `/mnt` is a small file system made with `options`.
fn on_tmpfs(options: &str, flags: &str) -> Option<StartFailure> {
    let script = format!(
        "mount -t tmpfs -o {options} none /mnt || exit 77; exec {} --data-dir=/mnt/{flags} --listen-client-urls=http://127.0.0.1:0 \
         --advertise-client-urls=http://127.0.0.1:1",
        oxetcd_binary().display()
    );
    let output = run(Command::new("unshare").args(["-m", "sh", "-c", &script]));
    let log = format!("{}{}", text(&output.stdout), text(&output.stderr));
    let mounted = output.status.code() != Some(77) && !log.contains("unshare failed");
    mounted.then(|| StartFailure { code: output.status.code(), log })
}

#[test]
fn read_only_and_full_disks_are_refused() {
    for (case, options, expected) in [
        ("read-only", "ro", ["cannot access data directory", "Read-only file system"]),
        ("full", "size=1m", ["/mnt/data/member/wal", "No space left on device"]),
    ] {
        match on_tmpfs(options, "data") {
            Some(failure) => assert_failure(&failure, case, 1, &expected),
            None => oxetcd_e2e::skipped!("no permission to mount a {case} file system"),
        }
    }
}

#[test]
fn too_few_descriptors_are_refused() {
    let dir = TempDir::new("descriptors");
    let script = format!(
        "ulimit -n 120; exec {} --data-dir={}/d",
        oxetcd_binary().display(),
        dir.path().display()
    );
    let output = run(Command::new("sh").args(["-c", &script]));
    let failure = StartFailure { code: output.status.code(), log: text(&output.stderr) };
    assert_failure(
        &failure,
        "ulimit",
        1,
        &["file descriptor limit of etcd process is too low; please set higher", "120"],
    );
}

#[test]
fn flag_errors_exit_2_and_config_errors_exit_1() {
    let dir = TempDir::new("flags");
    let launch = || Launch::new(&oxetcd_binary(), &dir.join("d"));
    for (flags, code, fragment) in [
        (vec!["--nonsense"], 2, "flag provided but not defined: -nonsense"),
        (vec!["--max-txn-ops=x"], 2, "invalid value \"x\" for flag -max-txn-ops: parse error"),
        (vec!["--log-level=loud"], 2, "unrecognized level"),
        (vec!["leftover"], 1, "\\\"leftover\\\" is not a valid flag"),
        (vec!["--heartbeat-interval=900"], 1, "should be at least as 5 times"),
        (vec!["--initial-cluster=a=http://127.0.0.1:1"], 1, "couldn't find local name"),
        (vec!["--auto-compaction-retention=x"], 1, "error parsing CompactionRetention"),
        (vec!["--listen-client-urls=http://192.0.2.1:1"], 1, "cannot assign requested address"),
    ] {
        assert_failure(
            &expect_start_failure(&launch().with_flags(&flags)),
            &flags.join(" "),
            code,
            &[fragment],
        );
    }
    assert!(!dir.join("d").exists(), "the failed start created a data directory");
    let version = run(Command::new(oxetcd_binary()).arg("--version"));
    assert!(
        version.status.success() && text(&version.stdout).starts_with("etcd Version: 3.7.5\n"),
        "{version:?}"
    );
    assert_eq!(text(&version.stdout).lines().count(), 4);
    assert_eq!(text(&version.stdout).matches("etcd").count(), 1);
    assert!(run(Command::new(oxetcd_binary()).arg("--help")).status.success());
}

/// An open watch stream must not delay the shutdown after SIGTERM. One fast shutdown in three
/// attempts is enough, because a stalled test machine can delay any of them.
#[tokio::test]
async fn sigterm_stops_server_quickly_despite_open_streams() {
    const MAX_SHUTDOWN_TIME: Duration = Duration::from_millis(1500);
    let mut elapsed = Vec::new();
    while elapsed.len() < 3 {
        elapsed.push(stop_with_a_stream().await);
        if elapsed.iter().any(|elapsed| *elapsed < MAX_SHUTDOWN_TIME) {
            return;
        }
    }
    panic!("all three shutdowns were too slow: {elapsed:?}");
}

async fn stop_with_a_stream() -> Duration {
    use std::os::unix::process::ExitStatusExt as _;
    let dir = TempDir::new("stop");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let mut stream = client.stream(
        request::WATCH,
        prost::Message::encode_to_vec(&request::create(request::watch("a", ""))).into(),
        &[],
    );
    let created: Option<pb::WatchResponse> =
        stream.next().await.expect("failed to create the watch");
    assert!(created.is_some_and(|c| c.created));
    let before = Instant::now();
    let status = server.stop();
    let elapsed = before.elapsed();
    assert_eq!(status.signal(), Some(15), "{status}");
    let end = stream.next::<pb::WatchResponse>().await;
    assert!(!matches!(end, Ok(Some(_))), "the stream should have ended: {end:?}");
    elapsed
}

/// A graceful shutdown sends two HTTP/2 GOAWAY frames: a warning, and later one with the last
/// accepted stream ID. A request that arrives between them must be served, or lie above that ID so
/// that the client can safely retry it. The test client never acknowledges the ping that the server
/// sends in between.
#[test]
fn requests_between_the_two_goaways_of_a_shutdown_are_served() {
    use oxetcd_e2e::frames::{DATA, GOAWAY, RawConnection, call, message_frames};
    use prost::Message as _;
    let dir = TempDir::new("two-goaways");
    let mut server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let mut connection = RawConnection::open(&server.client_address());
    server.signal(rustix::process::Signal::TERM);
    let first = connection.until(|frame| frame.kind == GOAWAY);
    assert_eq!(first.payload, [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
    let requests = [
        (1, request::PUT, request::put("k", "v").encode_to_vec()),
        (3, request::TXN, request::txn(vec![], vec![], vec![]).encode_to_vec()),
        (5, request::GRANT, request::grant(7, 60).encode_to_vec()),
        (7, request::KEEP_ALIVE, pb::LeaseKeepAliveRequest { id: 7 }.encode_to_vec()),
    ];
    for (stream, path, request) in &requests {
        connection.send(
            &[call(*stream, path, &[]), message_frames(*stream, false, request, true)].concat(),
        );
    }
    let frames: Vec<_> = std::iter::from_fn(|| connection.receive()).collect();
    let served = |stream| frames.iter().any(|frame| frame.kind == DATA && frame.stream == stream);
    let last = frames
        .iter()
        .rfind(|frame| frame.kind == GOAWAY)
        .and_then(|frame| frame.payload.first_chunk());
    let last_stream = last.map_or(u32::MAX, |id| u32::from_be_bytes(*id));
    for (stream, path, _) in requests {
        assert_eq!(served(stream), stream <= last_stream, "{path}: {frames:?}");
    }
    assert!(last.is_some(), "no final GOAWAY: {frames:?}");
    server.wait_for_exit();
}

#[test]
fn a_gateway_request_that_began_before_a_shutdown_is_served() {
    use oxetcd_e2e::frames::{GOAWAY, RawConnection};
    use std::io::{Read as _, Write as _};
    let dir = TempDir::new("gateway-shutdown");
    let mut server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let body = r#"{"key":"aw==","value":"dg=="}"#;
    let mut http =
        std::net::TcpStream::connect(server.client_address()).expect("failed to connect");
    let length = body.len();
    write!(
        http,
        "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: \
         {length}\r\n\r\n"
    )
    .expect("write failed");
    http.read_exact(&mut [0; b"HTTP/1.1 100 Continue\r\n\r\n".len()]).expect("read failed");
    let mut grpc = RawConnection::open(&server.client_address());
    server.signal(rustix::process::Signal::TERM);
    grpc.until(|frame| frame.kind == GOAWAY);
    http.write_all(body.as_bytes()).expect("write failed");
    let mut response = String::new();
    http.read_to_string(&mut response).expect("read failed");
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    server.wait_for_exit();
}

/// Server flags and the expected error text, or `None` if the server should start.
type FlagCase = (&'static [&'static str], Option<&'static str>);

/// Starts oxetcd, and Go etcd if available, with unusual or invalid flag values. In each case, both
/// servers must start, or both must fail with the same exit code and error text.
#[test]
fn flag_validation_matches_go() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("as-go");
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    let mut programs = vec![oxetcd_binary()];
    programs.extend(go);
    let yaml = dir.join("etcd.yaml");
    let cases: &[FlagCase] = &[
        (&["--version", "foo"], Some("is not a valid flag")),
        (&["--auto-compaction-retention="], None),
        (&["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"], None),
        (&["--auto-compaction-retention=010"], None),
        (&["--auto-compaction-retention=0x10"], Some("time: unknown unit")),
        (
            &["--auto-compaction-mode=revision", "--auto-compaction-retention=-5"],
            Some("time: missing unit"),
        ),
        (&["--log-level="], None),
        (&["--log-level=INFO", "--log-format="], None),
        (&["--log-level=loud"], Some("unrecognized level")),
        (&["--log-outputs="], Some("failed to verify flags")),
        (&["--log-outputs=nodir/x"], Some("open nodir/x: no such file or directory")),
        (&["--auth-token="], None),
        (&["--auth-token=foo"], Some("auth: invalid auth options")),
        (&["--cors="], Some("invalid value")),
        (&["--tls-min-version=foo"], Some("unexpected TLS version")),
        (&["--cipher-suites=foo"], Some("unexpected TLS cipher suite")),
        (&["--max-learners=-1"], Some("too many learner members")),
        (&["--compact-hash-check-time=-1s"], Some("(set to -1s)")),
        (&["--listen-client-urls=http://127.0.0.1:99999"], Some("address 99999: invalid port")),
        (&["--listen-client-urls=http://:1"], Some("expected IP in URL for binding (http://:1)")),
        (&["--advertise-client-urls=http://:1"], Some("unexpected empty host (http://:1)")),
        (&["--initial-cluster=default=http://127.0.0.1:1"], Some("(resolved urls: ")),
        (&["--initial-cluster= default =http://127.0.0.1:1"], Some("couldn't find local name")),
    ];
    for (n, (flags, fragment)) in cases.iter().enumerate() {
        for (m, program) in programs.iter().enumerate() {
            let launch = Launch::new(program, &dir.join(&format!("{n}-{m}"))).with_flags(flags);
            compare(&launch, *fragment);
        }
    }
    for (n, (text, fragment)) in [
        ("name: default\n---\nname: [\n", None),
        (
            "log-level: ''\nlog-format: ''\nlog-outputs: []\nauth-token: \
             ''\nauto-compaction-retention: ''\n",
            None,
        ),
        ("\tname: x\n", Some("found a tab character that violates indentation")),
    ]
    .into_iter()
    .enumerate()
    {
        for (m, program) in programs.iter().enumerate() {
            let mut launch = Launch::new(program, &dir.join(&format!("yaml-{n}-{m}")));
            fs::write(&yaml, as_file(&launch) + text).expect("failed to write the file");
            launch = launch.with_flags(&[&format!("--config-file={}", yaml.display())]);
            compare(&launch, fragment);
        }
    }
}

fn as_file(launch: &Launch) -> String {
    let (client, peer) = (launch.client_url(), launch.peer_url());
    format!(
        "data-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: \
         {client}\nlisten-peer-urls: {peer}\ninitial-advertise-peer-urls: \
         {peer}\ninitial-cluster: default={peer}\n",
        launch.data_dir.display()
    )
}

fn compare(launch: &Launch, fragment: Option<&str>) {
    let case = format!("{} {:?}", launch.binary.display(), launch.flags);
    match (launch.try_start(), fragment) {
        (Ok(server), None) => drop(server),
        (Ok(_), Some(fragment)) => {
            panic!("{case}: the server started, but should have failed with {fragment:?}")
        }
        (Err(failure), None) => panic!("{case}: {failure}"),
        (Err(failure), Some(fragment)) => {
            // Exit code 2 is used for flag parse errors and for an invalid log level, on which Go
            // etcd panics.
            let code =
                if ["invalid value", "unrecognized level"].contains(&fragment) { 2 } else { 1 };
            assert_eq!(failure.code, Some(code), "{case}: {failure}");
            assert!(failure.log.contains(fragment), "{case}: no {fragment:?} in {failure}");
        }
    }
}

#[test]
fn initial_cluster_hostname_matches_advertised_ip() {
    let dir = TempDir::new("names");
    let name = text(&run(&mut Command::new("hostname")).stdout);
    let lookup = run(Command::new("getent").args(["ahostsv4", name.trim()]));
    let Some(address) = text(&lookup.stdout).split_whitespace().next().map(str::to_owned) else {
        oxetcd_e2e::skipped!("the local host name does not resolve");
        return;
    };
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    for (n, program) in [oxetcd_binary()].into_iter().chain(go).enumerate() {
        let launch = Launch::new(&program, &dir.join(&format!("{n}")));
        let port = launch.peer_port;
        let launch = launch.with_flags(&[
            &format!("--listen-peer-urls=http://0.0.0.0:{port}"),
            &format!("--initial-advertise-peer-urls=http://{address}:{port}"),
            &format!("--initial-cluster=default=http://{}:{port}", name.trim()),
        ]);
        compare(&launch, None);
    }
}

#[test]
fn signals_that_go_programs_ignore_are_ignored() {
    let dir = TempDir::new("signals");
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    for (n, program) in [oxetcd_binary()].into_iter().chain(go).enumerate() {
        let server = Launch::new(&program, &dir.join(&format!("{n}"))).start();
        for signal in [
            "USR1", "USR2", "ALRM", "VTALRM", "PROF", "IO", "PWR", "XCPU", "XFSZ", "PIPE", "35",
            "64",
        ] {
            let kill =
                Command::new("kill").args(["-s", signal, &server.pid().to_string()]).status();
            assert!(kill.is_ok_and(|status| status.success()), "kill -s {signal}");
        }
        assert!(
            std::net::TcpStream::connect(server.client_address()).is_ok(),
            "{}: {}",
            program.display(),
            server.log()
        );
        server.signal(Signal::QUIT);
        // `stop` also sends SIGTERM, but the exit code must be SIGQUIT's (2). If both signals are
        // pending, the lower-numbered SIGQUIT is delivered first.
        let status = server.stop();
        assert_eq!(status.code(), Some(2), "{}: {status}", program.display());
    }
}

/// Starts a member that pauses after it has installed each signal handler.
fn spawn_with_slow_signal_setup(dir: &TempDir) -> Option<Server> {
    const STRACE: &str = "strace -D -f --seccomp-bpf -o /dev/null -e trace=rt_sigaction \
                          -e inject=rt_sigaction:delay_exit=50ms";

    let probe = Command::new("sh").args(["-c", &format!("{STRACE} true")]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        oxetcd_e2e::skipped!("needs strace");
        return None;
    }

    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.wrapper = STRACE.split(' ').map(str::to_owned).collect();
    Some(launch.spawn())
}

#[test]
fn sigterm_is_not_lost_while_its_handler_is_installed() {
    let dir = TempDir::new("early-sigterm");
    let Some(server) = spawn_with_slow_signal_setup(&dir) else { return };

    wait_until("the member handles SIGTERM", || {
        let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:\t")).unwrap();
        let caught = u64::from_str_radix(caught, 16).unwrap();
        caught & (1 << (Signal::TERM.as_raw() - 1)) != 0
    });

    assert_eq!(server.stop().signal(), Some(Signal::TERM.as_raw()));
}

#[test]
fn sigterm_is_graceful_as_soon_as_the_member_is_ready() {
    let timeout = Duration::from_secs(120);
    let dir = TempDir::new("ready-sigterm");
    let Some(server) = spawn_with_slow_signal_setup(&dir) else { return };

    assert!(server.wait_for_log("ready to serve client requests", timeout), "{}", server.log());
    server.signal(Signal::TERM);

    assert!(server.wait_for_log("closed etcd server", timeout), "{}", server.log());
}

/// The server must work under valgrind, which breaks two usual assumptions. It reserves one signal
/// for itself, as qemu does, and it passes the program an ELF auxiliary vector that differs from
/// the kernel's.
#[tokio::test]
async fn a_member_serves_under_valgrind() {
    oxetcd_e2e::long_test!();
    if Command::new("valgrind").arg("--version").output().is_err() {
        return oxetcd_e2e::skipped!("a member under valgrind: valgrind is not installed");
    }
    let dir = TempDir::new("valgrind");
    let wrapper = ["valgrind", "--tool=none"].map(String::from).into();
    let server = Launch { wrapper, ..Launch::new(&oxetcd_binary(), &dir.join("data")) }.start();
    fill(&server, 0, 10).await;
    server.stop();
}
