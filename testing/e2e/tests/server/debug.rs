//! Tests the `/debug/` endpoints against Go etcd 3.7: when they are enabled, and pprof
//! profiles. The `log_events` module tests log output.

mod log_events;

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, web};
use prost::Message;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the oxetcd binary, followed by Go etcd's if it is available.
fn programs() -> Vec<PathBuf> {
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    [oxetcd_binary()].into_iter().chain(go).collect()
}

fn get(server: &Server, path: &str) -> web::Reply {
    web::send(&server.client_address(), "GET", path, &[], "")
}

#[test]
fn debug_endpoints_depend_on_log_level_and_enable_pprof() {
    let dir = TempDir::new("debug-served");
    for (n, etcd) in programs().iter().enumerate() {
        for (flag, profiles, calls) in [
            ("--log-level=info", 404, 404),
            ("--enable-pprof", 200, 404),
            ("--log-level=debug", 200, 200),
        ] {
            let data = dir.join(&format!("data{n}{flag}"));
            let server = Launch::new(etcd, &data).with_flags(&[flag]).start();
            // Expect 404 for `/debug/requests` and `/debug/events` from oxetcd (`n == 0`), because
            // only Go etcd has those pages.
            let calls = if n == 0 { 404 } else { calls };
            let codes =
                ["/debug/pprof/", "/debug/pprof/cmdline", "/debug/requests", "/debug/events"]
                    .map(|path| get(&server, path).status);
            assert_eq!(codes, [profiles, profiles, calls, calls], "{} {flag}", etcd.display());
            assert_eq!(get(&server, "/debug/vars").status, 200);
            assert_eq!(get(&server, "/debug/requests/").status, 404);
            let expected = if profiles == 200 { 307 } else { 404 };
            assert_eq!(get(&server, "/debug/pprof").status, expected);
        }
    }
}

/// The subset of pprof's `Profile` message that these tests inspect.
#[derive(Clone, PartialEq, Message)]
struct Profile {
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    locations: Vec<u64>,
}

fn profile(server: &Server, name: &str) -> Profile {
    let reply =
        web::open(&server.client_address(), "GET", &format!("/debug/pprof/{name}"), &[], "");
    let (head, body) = reply.bytes();
    assert_eq!(
        (head.status, head.headers["content-type"].as_str()),
        (200, "application/octet-stream"),
        "{name}"
    );
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(&body[..]).read_to_end(&mut plain).expect("read failed");
    Profile::decode(&plain[..]).expect("invalid pprof profile")
}

impl Profile {
    fn has(&self, text: &str) -> bool {
        self.strings.iter().any(|string| string.contains(text))
    }
}

#[test]
fn pprof_profiles_contain_server_threads_and_symbols() {
    let dir = TempDir::new("debug-pprof");
    let server =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&["--enable-pprof"]).start();
    assert!(server.wait_for_log("pprof is enabled", TIMEOUT));
    let index = get(&server, "/debug/pprof/").body;
    for name in [
        "allocs",
        "block",
        "cmdline",
        "goroutine",
        "heap",
        "mutex",
        "profile",
        "symbol",
        "threadcreate",
    ] {
        assert!(index.contains(&format!("<a href='{name}?debug=1'>{name}</a>")), "{index}");
    }
    let threads = profile(&server, "goroutine");
    assert!(
        threads.has("core") && threads.has("network-0") && threads.has("watch-hub"),
        "{threads:?}"
    );
    let text = get(&server, "/debug/pprof/goroutine?debug=1").body;
    assert!(text.starts_with("goroutine profile: total ") && text.contains(": core, "), "{text}");
    // Generate load so that the CPU profile has samples.
    let address = server.client_address();
    let cpu_profile = std::thread::scope(|scope| {
        let (stop_tx, stop_rx) = std::sync::mpsc::channel::<()>();
        scope.spawn(move || {
            while stop_rx.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                web::post(&address, "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#);
            }
        });
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let profile = profile(&server, "profile?seconds=1");
            let threads: BTreeSet<_> = profile
                .strings
                .iter()
                .filter(|s| ["core", "network-0"].contains(&s.as_str()))
                .collect();
            if !threads.is_empty() || Instant::now() > deadline {
                drop(stop_tx);
                return profile;
            }
        }
    });
    assert!(!cpu_profile.samples.is_empty() && cpu_profile.has("nanoseconds"), "{cpu_profile:?}");
    assert!(
        cpu_profile.has("server::runtime::"),
        "the CPU profile lacks function names: {cpu_profile:?}"
    );
    let heap = profile(&server, "heap");
    assert!(heap.has("inuse_space") && heap.has("alloc_objects"), "{heap:?}");
    assert!(get(&server, "/debug/pprof/heap?debug=1").body.starts_with("heap profile: "));
    profile(&server, "allocs");
}

#[tokio::test]
async fn http2debug_logs_request_headers_like_go() {
    for binary in programs() {
        let dir = TempDir::new("debug-fields");
        let mut launch = Launch::new(&binary, &dir.join("data"));
        launch.env.insert("GODEBUG".into(), "http2debug=2".into());
        let server = launch.start();
        let client = Wire::connect(&server.client_url()).await;
        let _: pb::PutResponse =
            client.unary(request::PUT, &request::put("a", "b")).await.expect("put failed");
        for field in [
            format!("\":authority\" = \"{}\"", server.client_address()),
            format!("\":path\" = \"{}\"", request::PUT),
        ] {
            let line = format!(" http2: decoded hpack field header field {field}");
            assert!(server.wait_for_log(&line, TIMEOUT), "{line}");
            assert!(server.log().lines().any(|found| found.ends_with(&line)), "{line}");
        }
    }
}

/// A read or write that is delayed by paused followers logs a trace with the duration of each step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_requests_are_traced_with_their_steps() {
    oxetcd_e2e::long_test!();
    for binary in programs() {
        let dir = TempDir::for_cluster("debug-trace");
        let cluster =
            TestCluster::bootstrap(&vec![binary; 3], dir.path(), &["--election-timeout=5000"]);
        let leader = cluster.leader().await;
        let followers = || (0..3).filter(|n| *n != leader).map(|n| cluster.server(n));
        let client = cluster.retrying(leader);
        for (operation, method, step) in [
            (
                "range",
                "\"Range\"",
                "'agreement among raft nodes before linearized reading'  (duration: ",
            ),
            ("put", "\"Put\"", "'process raft request'  (duration: "),
        ] {
            followers().for_each(|member| member.pause());
            let (server, client) = (cluster.server(leader), client.clone());
            // Match by substring, because oxetcd and Go etcd order metric labels differently.
            let started_calls = || {
                let page = get(server, "/metrics").body;
                let calls =
                    page.lines().filter(|line| line.starts_with("grpc_server_started_total"));
                calls.filter(|line| line.contains(method)).map(str::to_owned).collect::<Vec<_>>()
            };
            let before = started_calls();
            let request = tokio::spawn(async move {
                if operation == "put" {
                    client
                        .unary::<_, pb::PutResponse>(request::PUT, &request::put("k", "v"))
                        .await
                        .map(drop)
                } else {
                    client
                        .unary::<_, pb::RangeResponse>(request::RANGE, &request::get("k"))
                        .await
                        .map(drop)
                }
            });
            // Wait until the leader's metrics show that the request has arrived, so that the 400 ms
            // sleep below really delays it. Under CPU load, the request can take a while to get
            // there.
            while !request.is_finished() && started_calls() == before {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            tokio::time::sleep(Duration::from_millis(400)).await;
            followers().for_each(|member| member.signal(Signal::CONT));
            request
                .await
                .expect("the task panicked")
                .expect("the request should succeed once the followers resume");
            let is_expected_trace = |line: &str| {
                let fields: Option<serde_json::Value> = serde_json::from_str(line).ok();
                fields.is_some_and(|line| {
                    let steps = line["steps"]
                        .as_array()
                        .into_iter()
                        .flatten()
                        .filter_map(|step| step.as_str());
                    line["msg"] == "trace" && line["operation"] == operation && { steps }
                        .any(|logged| logged.starts_with(step))
                })
            };
            assert!(
                server.wait_for_log(&format!("\"operation\":\"{operation}\""), TIMEOUT),
                "{}",
                server.log()
            );
            assert!(server.log().lines().any(is_expected_trace), "{operation}: {}", server.log());
        }
    }
}

#[test]
fn contention_profiles_use_go_format() {
    let go = Reference::find().map(|reference| reference.program("3.7", "etcd"));
    for (is_ours, binary) in
        [(true, oxetcd_binary())].into_iter().chain(go.map(|binary| (false, binary)))
    {
        let dir = TempDir::new("debug-contention");
        let server =
            Launch::new(&binary, &dir.join("data")).with_flags(&["--enable-pprof"]).start();
        for (name, text, lines) in [
            ("block", "--- contention:\ncycles/second=", 2),
            ("mutex", "--- mutex:\ncycles/second=", 3),
        ] {
            let found = profile(&server, name);
            assert!(found.has("contentions") && found.has("delay"), "{found:?}");
            let body = get(&server, &format!("/debug/pprof/{name}?debug=1")).body;
            assert!(body.starts_with(text) && body.lines().count() >= lines, "{body}");
            // Only oxetcd's profile must be empty, because Go's runtime may record contention on
            // its internal locks.
            assert!(
                !is_ours || found.samples.is_empty() && body.lines().count() == lines,
                "{found:?} {body}"
            );
        }
    }
}

#[test]
fn invalid_pprof_requests_return_errors() {
    let dir = TempDir::new("debug-pprof-not");
    let server =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&["--enable-pprof"]).start();
    for (path, status, text) in [
        ("nonsense", 404, "Unknown profile"),
        ("trace?seconds=1", 501, "does not support Go execution traces"),
        ("heap?seconds=0", 400, "must be a positive integer"),
        ("heap?seconds=1&debug=1", 400, "seconds and debug params are incompatible"),
        ("profile?seconds=99999", 400, "maximum profile duration"),
        ("symbol", 200, "num_symbols: 1\n"),
        ("symbol?0x10+nonsense", 200, "num_symbols: 1\n"),
    ] {
        let reply = get(&server, &format!("/debug/pprof/{path}"));
        assert!(reply.status == status && reply.body.contains(text), "{path}: {reply:?}");
        assert_eq!(reply.headers["x-content-type-options"], "nosniff", "{path}");
    }
    let posted = web::post(&server.client_address(), "/debug/pprof/symbol", &"1+".repeat(1 << 20));
    assert_eq!(posted.status, 413);
    let line = get(&server, "/debug/pprof/cmdline").body;
    assert!(line.split('\0').any(|word| word == "--enable-pprof"), "{line}");
    // The symbol endpoint still works after the oversized request.
    let first =
        web::open(&server.client_address(), "GET", "/debug/pprof/symbol", &[], "").into_reply();
    assert_eq!(first.status, 200);
}

#[test]
fn delta_profiles_exclude_what_happened_before() {
    let dir = TempDir::new("debug-pprof-delta");
    let server =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&["--enable-pprof"]).start();
    // Make the server allocate 8 MiB, which its sampling heap profiler is almost certain to record.
    // The `?seconds=1` profiles taken afterward must not include that allocation.
    let body = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(8 << 20));
    web::post(&server.client_address(), "/v3/kv/put", &body);

    // Name a module, because a release build may inline any one of its functions.
    let allocator = "gateway::json::";
    std::thread::scope(|scope| {
        for name in ["heap", "allocs", "goroutine", "mutex"] {
            let server = &server;
            scope.spawn(move || {
                let delta = profile(server, &format!("{name}?seconds=1"));
                assert_eq!(delta.duration_nanos, 1_000_000_000, "{name}");
                assert!(!delta.has(allocator) && !delta.has("watch-hub"), "{name}: {delta:?}");
            });
        }
    });
    assert!(profile(&server, "allocs").has(allocator));
}
