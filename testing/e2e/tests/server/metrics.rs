//! Compares the metric names, types, labels and buckets on `/metrics` with Go etcd 3.7 after the
//! same requests. `testdata/metrics/differences.txt` lists each known difference with its reason.
//! Requires `OXETCD_REFERENCE`.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::scrape::{differences, value};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, web};
use prost::Message as _;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

const DIFFERENCES: &str = include_str!("../../testdata/metrics/differences.txt");

/// One request of each kind. They are sent through the HTTP gateway, whose requests are counted
/// like gRPC requests.
const LOAD: &[(&str, &str)] = &[
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("kv/range", r#"{"key":"Zm9v"}"#),
    ("kv/range", r#"{"key":"Zm9v","serializable":true}"#),
    ("kv/txn", r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_range":{"key":"YQ=="}}]}"#),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"YQ=="}}]}"#),
    ("kv/put", r#"{"key":"Zm9v","lease":"99"}"#),
    ("kv/deleterange", r#"{"key":"Zm9v"}"#),
    ("lease/grant", r#"{"TTL":600,"ID":77}"#),
    ("lease/keepalive", r#"{"ID":77}"#),
    ("lease/revoke", r#"{"ID":77}"#),
    ("kv/compaction", r#"{"revision":2,"physical":true}"#),
    ("maintenance/hash", "{}"),
    ("maintenance/hashkv", "{}"),
    ("maintenance/status", "{}"),
    ("maintenance/defragment", "{}"),
    ("maintenance/snapshot", "{}"),
    ("auth/role/add", r#"{"name":"r"}"#),
    ("auth/role/list", "{}"),
    ("lock/lock", r#"{"name":"bA=="}"#),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE","memberID":5}"#),
];

fn start_server(binary: &Path, dir: &TempDir) -> Server {
    Launch::new(binary, &dir.join("data")).with_flags(&["--metrics=extensive"]).start()
}

fn page_after_load(server: &Server) -> String {
    let address = server.client_address();
    for (path, body) in LOAD {
        web::post(&address, &format!("/v3/{path}"), body);
    }
    for path in ["/health", "/livez", "/readyz", "/health?serializable=true"] {
        web::send(&address, "GET", path, &[], "");
    }
    web::send(&address, "GET", "/metrics", &[], "").body
}

#[test]
fn metric_schema_matches_go_except_known_differences() {
    let Some(reference) = Reference::find() else { return };
    let (go, ours) = (TempDir::new("metrics-go"), TempDir::new("metrics-ours"));
    let go = page_after_load(&start_server(&reference.program("3.7", "etcd"), &go));
    let ours = page_after_load(&start_server(&oxetcd_binary(), &ours));
    let found: BTreeSet<String> = differences(&go, &ours).into_iter().collect();
    let rows = DIFFERENCES.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let explained: BTreeSet<String> = rows
        .map(|row| {
            let (difference, reason) =
                row.split_once(" # ").expect("expected `difference # reason`");
            assert!(!reason.trim().is_empty(), "{row} has no reason");
            difference.trim().to_owned()
        })
        .collect();
    let unexplained: Vec<_> = found.difference(&explained).collect();
    let stale: Vec<_> = explained.difference(&found).collect();
    assert!(
        unexplained.is_empty() && stale.is_empty(),
        "unlisted differences: {unexplained:#?}\nobsolete entries: {stale:#?}"
    );
    println!("{} differences, all explained", found.len());
}

/// Requests that are rejected for various reasons, mixed with the setup requests that enable auth.
const REFUSED: &[(&str, &str)] = &[
    ("kv/put", "{}"),
    ("kv/put", r#"{"key":"YQ==","lease":"99"}"#),
    ("kv/put", r#"{"key":"YQ==","value":"Yg==","ignore_value":true}"#),
    ("kv/range", "{}"),
    ("kv/txn", r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}"#),
    (
        "kv/txn",
        r#"{"success":[{"request_range":{"key":"YQ=="}},{"request_range":{"key":"Yg=="}}]}"#,
    ),
    ("kv/compaction", r#"{"revision":99}"#),
    ("lease/revoke", r#"{"ID":77}"#),
    ("auth/user/delete", r#"{"name":"nobody"}"#),
    ("auth/role/add", r#"{"name":"root"}"#),
    ("auth/user/add", r#"{"name":"root","password":"pw"}"#),
    ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
    ("auth/enable", "{}"),
    ("auth/authenticate", r#"{"name":"root","password":"wrong"}"#),
    ("kv/put", r#"{"key":"YQ=="}"#),
    ("kv/range", r#"{"key":"YQ=="}"#),
    ("kv/compaction", r#"{"revision":1}"#),
    ("lease/grant", r#"{"TTL":600,"ID":77}"#),
    ("lease/revoke", r#"{"ID":77}"#),
    ("maintenance/alarm", "{}"),
];

/// Returns the request counter series, with sorted labels, and their values.
fn counts(page: &str) -> BTreeSet<(String, String)> {
    const COUNTS: [&str; 3] = [
        "etcd_server_request_duration_seconds_count",
        "grpc_server_msg_sent_total",
        "etcd_mvcc_range_total",
    ];
    // Ignore the member's internal cluster requests, whose timing is nondeterministic.
    let lines = page.lines().filter(|line| !line.contains("type=\"Cluster"));
    let lines = lines.filter(|line| COUNTS.iter().any(|name| line.starts_with(name)));
    let series = lines.filter_map(|line| line.rsplit_once(' ')).map(|(series, value)| {
        let (name, labels) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
        let labels: BTreeSet<&str> = labels.split(',').collect();
        (format!("{name} {labels:?}"), value.to_owned())
    });
    series.collect()
}

/// Requests that are sent with an invalid auth token.
const INVALID_TOKEN_REQUESTS: &[(&str, &str)] = &[
    ("kv/range", r#"{"key":"YQ=="}"#),
    ("kv/put", r#"{"key":"YQ=="}"#),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"YQ=="}}]}"#),
];
const NO_HEADERS: &[(&str, &str)] = &[];
const INVALID_TOKEN_HEADER: &[(&str, &str)] = &[("Authorization", "nobody.7")];

#[test]
fn rejected_requests_are_counted_as_in_go() {
    let Some(reference) = Reference::find() else { return };
    let counted = |binary: &Path, label: &str| {
        let dir = TempDir::new(label);
        let server =
            Launch::new(binary, &dir.join("data")).with_flags(&["--bcrypt-cost=4"]).start();
        let page = || counts(&web::send(&server.client_address(), "GET", "/metrics", &[], "").body);
        let mut before = page();
        let mut changes = Vec::new();
        let calls = REFUSED
            .iter()
            .map(|call| (call, NO_HEADERS))
            .chain(INVALID_TOKEN_REQUESTS.iter().map(|call| (call, INVALID_TOKEN_HEADER)));
        for ((path, body), headers) in calls {
            let status =
                web::send(&server.client_address(), "POST", &format!("/v3/{path}"), headers, body)
                    .status;
            let after = page();
            let changed: Vec<_> = after.difference(&before).collect();
            changes.push(format!("{path} {body} {status}: {changed:?}"));
            before = after;
        }
        changes
    };
    let (go, ours) = (
        counted(&reference.program("3.7", "etcd"), "refused-go"),
        counted(&oxetcd_binary(), "refused"),
    );
    for (go, ours) in go.iter().zip(&ours) {
        assert_eq!(ours, go);
    }
}

/// Compares peer network metrics with Go etcd's, and checks that a paused leader counts its late
/// heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_metrics_match_go() {
    let Some(reference) = Reference::find() else { return };
    let mut pages = Vec::new();
    for binary in [reference.program("3.7", "etcd"), oxetcd_binary()] {
        let dir = TempDir::for_cluster("metrics-peers");
        let cluster =
            TestCluster::bootstrap(&vec![binary; 3], dir.path(), &["--election-timeout=5000"]);
        cluster.assert_consistent().await;
        let leader = cluster.leader().await;
        let address = cluster.server(leader).client_address();
        let page = || web::send(&address, "GET", "/metrics", &[], "").body;
        let heartbeat_failures = || {
            value(&page(), "etcd_server_heartbeat_send_failures_total")
                .expect("the metric is missing")
        };
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let before = heartbeat_failures();
        while heartbeat_failures() <= before {
            assert!(Instant::now() < deadline, "no late heartbeat was counted\n{}", cluster.logs());
            cluster.server(leader).pause();
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.server(leader).signal(Signal::CONT);
        }
        pages.push(page());
    }
    // Peer metrics that are not compared, because either server may not export them yet. The
    // round-trip time is probed only every 30 s, and the failure and disconnect counters appear
    // only after a failure.
    const CONDITIONAL_METRICS: [&str; 4] = [
        "etcd_network_peer_round_trip_time_seconds",
        "etcd_network_peer_sent_failures_total",
        "etcd_network_peer_received_failures_total",
        "etcd_network_disconnected_peers_total",
    ];
    let is_conditional =
        |line: &String| CONDITIONAL_METRICS.iter().any(|name| line.starts_with(name));
    let found = differences(&pages[0], &pages[1])
        .into_iter()
        .filter(|line| line.starts_with("etcd_network_"));
    let found: Vec<String> = found.filter(|line| !is_conditional(line)).collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn requests_update_metrics() {
    let dir = TempDir::new("metrics-counts");
    let flags = ["--metrics=extensive", "--snapshot-count=5"];
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags).start();
    let before = web::send(&server.client_address(), "GET", "/metrics", &[], "").body;
    let page = page_after_load(&server);
    let increase =
        |series: &str| value(&page, series).unwrap_or(0.0) - value(&before, series).unwrap_or(0.0);
    for (series, count) in [
        ("etcd_mvcc_put_total", 3.0),
        ("etcd_mvcc_delete_total", 1.0),
        // Expect two transactions, because the Lock request in `LOAD` also runs one internally.
        ("etcd_mvcc_txn_total", 2.0),
        ("etcd_debugging_lease_granted_total", 2.0),
        ("etcd_debugging_lease_revoked_total", 1.0),
        ("etcd_debugging_lease_renewed_total", 1.0),
        ("etcd_server_health_success", 0.0),
        ("etcd_server_health_failures", 2.0),
        (
            "etcd_server_apply_duration_seconds_count{op=\"Put\",success=\"true\",version=\"v3\"}",
            1.0,
        ),
        (
            "etcd_server_apply_duration_seconds_count{op=\"Put\",success=\"false\",version=\"v3\"}",
            1.0,
        ),
        (
            "grpc_server_started_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",\
             grpc_type=\"unary\"}",
            2.0,
        ),
        (
            "grpc_server_handled_total{grpc_code=\"NotFound\",grpc_method=\"Put\",grpc_service=\"\
             etcdserverpb.KV\",grpc_type=\"unary\"}",
            1.0,
        ),
        (
            "grpc_server_handling_seconds_count{grpc_method=\"Range\",grpc_service=\"etcdserverpb.\
             KV\",grpc_type=\"unary\"}",
            2.0,
        ),
        (
            "grpc_server_msg_sent_total{grpc_method=\"LeaseKeepAlive\",grpc_service=\"\
             etcdserverpb.Lease\",grpc_type=\"bidi_stream\"}",
            1.0,
        ),
    ] {
        let exact = (increase(series) - count).abs() < 0.5;
        assert!(exact, "{series}: {} instead of {count}", increase(series));
    }
    for series in [
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_wal_write_bytes_total",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_disk_backend_commit_duration_seconds_count",
        "etcd_debugging_disk_backend_commit_spill_duration_seconds_count",
        "etcd_debugging_snap_save_total_duration_seconds_count",
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_count",
        "etcd_disk_backend_defrag_duration_seconds_count",
        "process_resident_memory_bytes",
        "process_open_fds",
        "go_threads",
        "go_memstats_alloc_bytes",
        "go_memstats_heap_inuse_bytes",
    ] {
        assert!(
            value(&page, series).is_some_and(|n| n > 0.0),
            "{series}: {:?}",
            value(&page, series)
        );
    }
}

#[test]
fn grpc_latency_histogram_requires_extensive_metrics() {
    for (metrics, expected) in [("basic", false), ("extensive", true)] {
        let dir = TempDir::new("metrics-times");
        let flag = format!("--metrics={metrics}");
        let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[&flag]).start();
        assert_eq!(
            page_after_load(&server).contains("grpc_server_handling_seconds"),
            expected,
            "{metrics}"
        );
    }
}

#[tokio::test]
async fn stream_failures_and_progress_notifications_are_counted() {
    let dir = TempDir::new("metrics-streams");
    let server = start_server(&oxetcd_binary(), &dir);
    let client = Wire::connect(&server.client_url()).await;
    let counted = |series: &str| {
        value(&web::send(&server.client_address(), "GET", "/metrics", &[], "").body, series)
    };
    for (api, path) in [("watch", request::WATCH), ("lease-keepalive", request::KEEP_ALIVE)] {
        let mut stream = client.stream(path, bytes::Bytes::from_static(b"\xff"), &[]);
        stream
            .next::<pb::WatchResponse>()
            .await
            .expect_err("an undecodable message should fail the stream");
        let series =
            format!("etcd_network_server_stream_failures_total{{API=\"{api}\",Type=\"receive\"}}");
        assert_eq!(counted(&series), Some(1.0), "{series}");
    }
    let watch = request::create(request::watch("k", ""));
    let mut stream = client.stream(request::WATCH, watch.encode_to_vec().into(), &[]);
    stream.next::<pb::WatchResponse>().await.expect("failed to create the watch");
    stream.send(&request::progress());
    stream.next::<pb::WatchResponse>().await.expect("expected a progress notification");

    // The hub counts a response after it has sent it. Its next response shows that it has done so.
    stream.send(&request::create(request::watch("other", "")));
    stream.next::<pb::WatchResponse>().await.expect("failed to create the second watch");
    let series = "etcd_debugging_server_watch_send_loop_progress_duration_seconds_count";
    assert_eq!(counted(series), Some(1.0), "{series}");
}

/// With `--listen-metrics-urls` and `--listen-client-http-urls`, metrics, HTTP and gRPC each have
/// their own port. The metrics port also serves health checks and ignores `--host-whitelist`.
#[tokio::test]
async fn metrics_and_http_can_use_separate_listeners() {
    let dir = TempDir::new("metrics-apart");
    let spare = Launch::new(&oxetcd_binary(), &dir.join("unused"));
    let (metrics, http) =
        (format!("127.0.0.1:{}", spare.client_port), format!("127.0.0.1:{}", spare.peer_port));
    let flags = [
        format!("--listen-metrics-urls=http://{metrics}"),
        format!("--listen-client-http-urls=http://{http}"),
        "--host-whitelist=nobody.example".to_owned(),
    ];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags).start();
    for path in ["/metrics", "/health", "/livez", "/readyz?verbose"] {
        let reply = web::send(&metrics, "GET", path, &[("Origin", "http://a.example")], "");
        assert_eq!(
            (reply.status, reply.headers.get("access-control-allow-origin")),
            (200, None),
            "{path}"
        );
    }
    for path in ["/version", "/v3/kv/range", "/debug/vars"] {
        assert_eq!(web::send(&metrics, "GET", path, &[], "").status, 404, "{path}");
    }
    assert_eq!(web::send(&http, "GET", "/health", &[], "").status, 421);
    assert_eq!(web::send(&http, "GET", "/health", &[("Host", "nobody.example:1")], "").status, 200);
    let client = Wire::connect(&server.client_url()).await;
    let put: Result<pb::PutResponse, _> = client.unary(request::PUT, &request::put("k", "v")).await;
    put.expect("the client port should serve gRPC");
}

/// Prometheus' `MetricFamily`, with its metrics left encoded.
#[derive(PartialEq, prost::Message)]
struct EncodedFamily {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int32, optional, tag = "3")]
    kind: Option<i32>,
    #[prost(bytes = "vec", repeated, tag = "4")]
    metrics: Vec<Vec<u8>>,
}

#[test]
fn accept_selects_the_protobuf_format_as_in_go() {
    const PROTOBUF: &str = "application/vnd.google.protobuf; \
                            proto=io.prometheus.client.MetricFamily; encoding=delimited";
    for program in
        [oxetcd_binary()].into_iter().chain(Reference::find().map(|go| go.program("3.7", "etcd")))
    {
        let dir = TempDir::new("metrics-protobuf");
        let server = start_server(&program, &dir);
        let scrape = |accept: &str| {
            web::open(&server.client_address(), "GET", "/metrics", &[("Accept", accept)], "")
                .bytes()
        };
        for (accept, expected) in [
            ("application/openmetrics-text;version=1.0.0".to_owned(), "text/plain"),
            (format!("{PROTOBUF};q=0.5,text/plain"), "text/plain"),
            (format!("text/plain;version=0.0.4;q=0.3,*/*,{PROTOBUF};q=0.5"), PROTOBUF),
            (format!("{PROTOBUF},text/plain"), PROTOBUF),
        ] {
            assert!(
                scrape(&accept).0.headers["content-type"].starts_with(expected),
                "{program:?}: {accept}"
            );
        }
        let (mut body, mut families) = (bytes::Bytes::from(scrape(PROTOBUF).1), Vec::new());
        while !body.is_empty() {
            families.push(
                EncodedFamily::decode_length_delimited(&mut body)
                    .expect("failed to decode a metric family"),
            );
        }
        // Search each protobuf-encoded metric for an expected byte sequence instead of comparing
        // all of it, because Go etcd also encodes the metric's creation time.
        for (name, kind, prefix, number) in [
            ("etcd_server_health_failures", 0, &b"\x09"[..], 0.0_f64),
            ("etcd_server_version", 1, b"\x0a\x0eserver_version\x12\x053.7.5\x12\x09\x09", 1.0),
            ("go_gc_duration_seconds", 2, b"\x1a\x12\x09", 0.25),
            ("etcd_disk_backend_defrag_duration_seconds", 4, b"\x1a\x0b\x08\x00\x11", 0.1),
        ] {
            let family = families.iter().find(|family| family.name == name).expect(name);
            let expected = [prefix, &number.to_le_bytes()].concat();
            assert_eq!(family.kind, Some(kind), "{name}");
            assert!(
                family.metrics[0].windows(expected.len()).any(|bytes| bytes == expected),
                "{family:?}"
            );
        }
    }
}
