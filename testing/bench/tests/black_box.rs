//! Short runs of `oxetcd-bench` against a real server. The server binary comes from `OXETCD_BIN` or
//! `OXETCD_PROGRAMS`, or is built on demand.

use api::pb::etcdserverpb as pb;
use bench::compare::server::{RunningServer, ServerEnv, ServerSpec};
use bench::conn::Conn;
use bench::control::Control;
use bench::runner::runtime;
use bench::wire::{Rpc, Target};
use oxetcd_e2e::paths::oxetcd_binary;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;
use tokio::task::LocalSet;

fn bench(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_oxetcd-bench"))
        .args(args)
        .output()
        .expect("failed to run oxetcd-bench")
}

/// Starts `oxetcd-bench` against `server` without waiting for it to finish.
fn spawn_bench(server: &RunningServer, args: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oxetcd-bench"));
    command.args(["--endpoints", &server.target().addresses[0]]).args(args);
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to start oxetcd-bench")
}

fn start_server() -> RunningServer {
    let spec = ServerSpec::parse(&format!("one={}", oxetcd_binary().display()))
        .expect("server command should parse");
    let env = ServerEnv { dir: std::env::temp_dir(), core: None, members: 1, certs: None };
    RunningServer::start(&spec, &env, "bench-black-box").expect("failed to start the server")
}

fn revision(target: &Target) -> i64 {
    Control::open(target)
        .and_then(|mut control| control.revision())
        .expect("failed to read the revision")
}

/// An address that refuses connections.
const DEAD_ADDRESS: &str = "127.0.0.1:1";

fn text(output: &Output) -> String {
    let [out, error] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    format!("{out}\n{error}")
}

/// Runs each kind of benchmark once on its own server: puts, reads, open loop with and without
/// background load, watches, and bulk load with a restart. Also checks that the data directories
/// are removed.
#[test]
fn comparing_server_with_itself_reports_no_errors() {
    oxetcd_e2e::long_test!();
    let server = oxetcd_binary();
    let (a, b) = (format!("one={}", server.display()), format!("two={}", server.display()));
    let dir = std::env::temp_dir().join(format!("bench-black-box-{}", std::process::id()));
    std::fs::create_dir(&dir).expect("failed to create a temporary directory");
    let rows = "put-4,range-l-4,txn-mixed-2,lease-2,open-put,open-put-watch,open-put-list,\
                open-put-list-distinct,open-put-compact,open-put-defrag,watch-1-100,watch-2-max,\
                flood-8,load";
    let output = bench(&[
        "compare",
        "--dir",
        &dir.to_string_lossy(),
        "--a",
        &a,
        "--b",
        &b,
        "--rows",
        rows,
        "--pairs",
        "1",
        "--run",
        "60ms",
        "--warmup",
        "20ms",
        "--key-space-size",
        "200",
        "--load-keys",
        "200",
        "--behind",
        "50",
        "--compacted",
        "300",
        "--watchers",
        "20",
        "--open-clients",
        "4",
        "--open-rate",
        "200",
        "--server-core",
        "-1",
        "--load-core",
        "-1",
        "--floors=false",
    ]);
    let text = text(&output);
    assert!(output.status.success(), "{text}");
    assert!(!text.contains("**error**"), "{text}");
    for row in rows.split(',') {
        assert!(
            text.contains(&format!("| {row} | rate /s | ")),
            "row {row} is missing from the output: {text}"
        );
    }
    assert!(text.contains("| open-put-watch | p99 ms |  | ≤ 100 | "), "{text}");
    assert!(text.contains("|  | keepalive p99 ÷ put p99 | "), "{text}");
    assert!(text.matches("|  | put p99 ÷ unwatched | ").count() == 1, "{text}");
    assert_eq!(
        std::fs::read_dir(&dir).expect("failed to list the test directory").count(),
        0,
        "a data directory was not removed"
    );
    std::fs::remove_dir(&dir).expect("failed to remove the test directory");
}

#[test]
fn floors_are_measured() {
    oxetcd_e2e::long_test!();
    let output = bench(&[
        "floors",
        "--run",
        "40ms",
        "--floor-clients",
        "2",
        "--server-core",
        "-1",
        "--load-core",
        "-1",
    ]);
    let text = text(&output);
    assert!(output.status.success(), "{text}");
    for floor in ["gRPC (tonic)", "group commit"] {
        assert!(text.contains(&format!("| {floor} | 2 | ")), "{text}");
    }
    assert!(text.contains("| gRPC events (tonic) | 10 | "), "{text}");
}

#[test]
fn mvcc_put_runs_without_server() {
    let dir = std::env::temp_dir().join(format!("bench-mvcc-{}", std::process::id()));
    std::fs::create_dir(&dir).expect("failed to create a temporary directory");
    let profile = dir.join("cpu").display().to_string();
    // These flags trigger a backend flush after every second transaction.
    let line = "mvcc put --total 50 --txn --txn-ops 4 --batch-limit 8 --cpuprofile";
    let mut command = Command::new(env!("CARGO_BIN_EXE_oxetcd-bench"));
    let output = command
        .args(line.split(' '))
        .arg(&profile)
        .current_dir(&dir)
        .output()
        .expect("failed to run oxetcd-bench");
    let text = text(&output);
    assert!(
        output.status.success() && text.contains("Requests/sec:") && !text.contains("Error"),
        "{text}"
    );
    let remaining: Vec<_> = std::fs::read_dir(&dir)
        .expect("failed to list the test directory")
        .flatten()
        .map(|file| file.file_name())
        .collect();
    assert_eq!(remaining, ["cpu"], "the backend file should have been unlinked");
    std::fs::remove_dir_all(&dir).expect("failed to remove the test directory");
    assert_eq!(bench(&["mvcc"]).status.code(), Some(255));
}

#[test]
fn usage_errors_exit_255_and_other_failures_exit_1() {
    let unknown_flag = bench(&["put", "--foo"]);
    let error = String::from_utf8_lossy(&unknown_flag.stderr).into_owned();
    assert_eq!(unknown_flag.status.code(), Some(255), "{error}");
    assert!(error.starts_with("Error: unknown flag: --foo\nUsage:\n"), "{error}");
    assert!(error.ends_with("\nunknown flag: --foo\n"), "{error}");
    for command_line in [
        "put --key-space-size 0",
        "watch --key-space-size 0",
        "range",
        "range k --keys-only --count-only",
    ] {
        let args: Vec<&str> = command_line.split(' ').collect();
        assert_eq!(bench(&args).status.code(), Some(1), "{command_line}");
    }
    assert_eq!(bench(&["--clients", "2", "--help"]).status.code(), Some(0));
    let dead = bench(&["--endpoints", DEAD_ADDRESS, "put", "--total", "3"]);
    assert_eq!(dead.status.code(), Some(1), "{}", text(&dead));
}

/// Only the puts in flight during a server restart may fail, and watchers must not miss any event.
#[test]
fn run_survives_server_restart() {
    let mut server = start_server();
    let puts = spawn_bench(
        &server,
        &["--clients", "4", "--conns", "2", "put", "--total", "400", "--rate", "400"],
    );
    let watch = [
        "watch",
        "--streams",
        "2",
        "--watch-per-stream",
        "2",
        "--put-total",
        "400",
        "--put-rate",
        "400",
    ];
    let watch = spawn_bench(&server, &watch);
    // Wait until both benchmarks have started writing.
    let mut control = Control::open(&server.target()).expect("failed to connect to the server");
    while control.count().expect("failed to count keys") < 2
        || control.revision().expect("failed to read the revision") < 200
    {
        std::thread::sleep(Duration::from_millis(5));
    }
    server.restart().expect("failed to restart the server");
    let [puts, watch] = [puts, watch]
        .map(|child| text(&child.wait_with_output().expect("failed to wait for oxetcd-bench")));
    assert!(puts.contains("400 / 400 [") && !puts.contains("not sent"), "{puts}");
    assert!(!watch.contains("missing") && !watch.contains("ended"), "{watch}");
    // Allow for one failed put per client during the restart.
    assert!(revision(&server.target()) > 790, "{puts}{watch}");
}

/// Runs a small Kubernetes workload, and returns its exit code and output.
fn kubernetes(server: &RunningServer, args: &[&str]) -> (Option<i32>, String) {
    let base = ["kubernetes", "--nodes=20", "--compact-interval=500ms", "--compactions=1"];
    let child = spawn_bench(server, &[&base, args].concat());
    let output = child.wait_with_output().expect("failed to wait for oxetcd-bench");
    (output.status.code(), text(&output))
}

/// A busy machine may miss the latency limits, so this checks only correctness.
#[test]
fn kubernetes_workload_matches_model_in_every_list_mode() {
    oxetcd_e2e::long_test!();
    let server = start_server();
    for args in [
        &["--page-size=70"][..],
        &["--resume", "--list=stream", "--keys-only-scans"],
        &["--resume", "--list=plain", "--fault=0s:true a,b", "--fault-grace=100ms"],
    ] {
        let (code, text) = kubernetes(&server, args);
        assert!(!text.contains("aborted") && !text.contains("failed ("), "{text}");
        assert!(text.contains("600 pods") && text.contains("MB per list: 6,"), "{text}");
        assert!(text.contains("interval is 500ms") && text.contains("| compaction 1 |"), "{text}");
        assert_eq!(code, Some(i32::from(text.contains("FAIL: "))), "{text}");
    }
}

#[test]
fn kubernetes_workload_rejects_existing_data_and_wrong_values() {
    let server = start_server();
    let key = "/registry/pods/namespace-00/object-00000000000000";
    let put = pb::PutRequest { key: key.into(), value: "wrong".into(), ..Default::default() };
    Control::open(&server.target())
        .and_then(|mut control| control.call::<_, pb::PutResponse>(Rpc::Put, &put))
        .expect("failed to put the key");
    let (code, text) = kubernetes(&server, &[]);
    assert!(code == Some(1) && text.contains("found 1 keys"), "{text}");
    let (code, text) = kubernetes(&server, &["--resume"]);
    assert!(code == Some(1) && text.contains(&format!("{key}: wrong value")), "{text}");
}

#[test]
fn round_robin_skips_unreachable_endpoint() {
    let servers = [start_server(), start_server()].map(|server| (server.target(), server));
    let mut addresses: Vec<String> =
        servers.iter().flat_map(|(target, _)| target.addresses.clone()).collect();
    addresses.insert(1, DEAD_ADDRESS.into());
    let all = Target { addresses, ..servers[0].0.clone() };
    let puts = async {
        let mut conn = Conn::open(&all).await?;
        // Wait until the second server is connected too.
        let both = async {
            while conn.has_single_channel() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(bench::wire::DIAL_TIMEOUT, both)
            .await
            .expect("timed out connecting to both servers");
        for _ in 0..100 {
            let put = pb::PutRequest { key: "k".into(), ..pb::PutRequest::default() };
            conn.call::<_, pb::PutResponse>(Rpc::Put, &put).await?;
        }
        Ok::<(), bench::wire::Failure>(())
    };
    let runtime = runtime().expect("failed to build the Tokio runtime");
    runtime.block_on(LocalSet::new().run_until(puts)).expect("all puts should succeed");
    let revisions = servers.each_ref().map(|(target, _)| revision(target));
    assert_eq!(revisions, [51, 51]);
}

#[test]
fn watch_latency_fails_if_puts_fail() {
    let server = start_server();
    let too_large = ["watch-latency", "--put-total", "2", "--val-size", "2000000"];
    let output = spawn_bench(&server, &too_large)
        .wait_with_output()
        .expect("failed to wait for oxetcd-bench");
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    assert!(
        text(&output).contains("2 puts failed: etcdserver: request is too large"),
        "{}",
        text(&output)
    );
}

#[test]
fn completion_script_calls_binary_for_candidates() {
    let script = bench(&["completion", "bash"]);
    assert!(
        text(&script).contains("complete -F __oxetcd-bench_complete oxetcd-bench"),
        "{}",
        text(&script)
    );
    assert_eq!(text(&bench(&["__completeNoDesc", "txn-"])), "txn-mixed\ntxn-put\n:4\n\n");
}

#[test]
fn stages_report_names_the_threads_of_a_real_member() {
    let server = start_server();
    let pid = server.pids()[0].to_string();

    let run = spawn_bench(&server, &["--stages", "--server-pid", &pid, "put", "--total", "50"]);
    let report = text(&run.wait_with_output().expect("failed to wait for oxetcd-bench"));
    for row in ["\n  network ", "\n  core ", "total CPU time\n"] {
        assert!(report.contains(row), "{report}");
    }
}
