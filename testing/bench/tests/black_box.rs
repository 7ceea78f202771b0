//! Short runs of `oxetcd-bench` against a real server. The server binary comes from `OXETCD_BIN` or
//! `OXETCD_PROGRAMS`, or is built on demand.

use api::pb::etcdserverpb as pb;
use bench::compare::server::{RunningServer, ServerEnv, ServerSpec};
use bench::conn::Conn;
use bench::control::Control;
use bench::runner::runtime;
use bench::wire::{Rpc, Target};
use oxetcd_e2e::paths::oxetcd_binary;
use std::process::{Command, Output};
use std::time::Duration;
use tokio::task::LocalSet;

fn bench(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_oxetcd-bench"))
        .args(args)
        .output()
        .expect("failed to run oxetcd-bench")
}

fn start_server() -> RunningServer {
    start_server_in(ServerEnv { members: 1, ..ServerEnv::default() })
}

fn start_server_in(env: ServerEnv) -> RunningServer {
    let spec = ServerSpec::parse(&format!("one={}", oxetcd_binary().display()))
        .expect("server command should parse");
    let env = ServerEnv { dir: std::env::temp_dir(), ..env };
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
fn cluster_rows_report_their_metrics_without_errors() {
    oxetcd_e2e::long_test!();
    let server = oxetcd_binary().display().to_string();
    let line = "compare --rows=failover-stop,return-20,small-50,snapshot-1 --members=3 \
                --clusters=2 --key-space-size=100 --round-trip=1ms --pairs=1 --run=60ms --warmup=20ms --server-core=-1 \
                --load-core=-1";
    let args: Vec<&str> = line.split(' ').chain(["--a", &server, "--b", &server]).collect();

    let report = text(&bench(&args));
    assert!(!report.contains("**error**"), "{report}");
    for metric in
        ["| longest pause ms |", "| database transfers |", "| wakeups /put |", "| size MB |"]
    {
        assert!(report.contains(metric), "{report}");
    }
}

#[test]
fn invalid_arguments_and_unreachable_servers_exit_1() {
    let cases: [(&[&str], &str); 7] = [
        (&["compare", "--foo"], "unknown flag: --foo"),
        (&["compare"], "--a must be name=COMMAND"),
        (&["compare", "--a=a", "--b=b", "--follower"], "needs --members 2"),
        (&["compare", "--a=a", "--b=b", "--write-delay=500us"], "whole number of milliseconds"),
        (&["compare", "--a=a", "--b=b", "--rows=failover-kill"], "need --members 3"),
        (&["--stages", "kubernetes"], "need --server-pid"),
        (&["--endpoints", DEAD_ADDRESS, "kubernetes"], DEAD_ADDRESS),
    ];

    for (args, error) in cases {
        let output = bench(args);
        assert_eq!(output.status.code(), Some(1), "{args:?}");
        assert!(text(&output).contains(error), "{}", text(&output));
    }
}

#[test]
fn load_goes_to_a_follower_of_a_cluster_behind_relays() {
    let round_trip = Duration::from_millis(1);
    let env = ServerEnv { members: 3, round_trip, follower: true, ..ServerEnv::default() };
    let server = start_server_in(env);

    let status = Control::open(&server.target())
        .and_then(|mut control| control.status())
        .expect("failed to read the status");
    assert_ne!(status.leader, 0);
    assert_ne!(status.header.expect("the response has a header").member_id, status.leader);
}

#[test]
fn client_reconnects_after_server_restart() {
    let mut server = start_server();
    let mut control = Control::open(&server.target()).expect("failed to connect to the server");

    server.restart().expect("failed to restart the server");

    // The first call may still be sent on the broken connection.
    let _ = control.revision();
    assert_eq!(control.revision(), Ok(1));
}

/// Runs a small Kubernetes workload, and returns its exit code and output.
fn kubernetes(server: &RunningServer, args: &[&str]) -> (Option<i32>, String) {
    let base = ["kubernetes", "--nodes=20", "--compact-interval=500ms", "--compactions=1"];
    let endpoints = ["--endpoints", &server.target().addresses[0]];
    let output = bench(&[&endpoints[..], &base, args].concat());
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
fn stages_report_names_the_threads_of_a_real_member() {
    let server = oxetcd_binary().display().to_string();
    let line = "compare --stages --rows=put-one-4 --pairs=1 --run=100ms --warmup=10ms \
                --server-core=-1 --load-core=-1";
    let args: Vec<&str> = line.split(' ').chain(["--a", &server, "--b", &server]).collect();

    let report = text(&bench(&args));
    for row in ["\n  network ", "\n  core "] {
        assert!(report.contains(row), "{report}");
    }
}
