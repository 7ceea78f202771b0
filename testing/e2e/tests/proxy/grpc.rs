//! Tests that `etcd grpc-proxy` returns the same responses as a member and coalesces identical
//! requests. Reuses the differential test scripts, running each directly against a member and
//! through a proxy.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::frames;
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Proxy, Server, memory_peak_kib};
use oxetcd_e2e::record::{
    Entry, STABLE_LEADER_FLAG, ScriptSession, differences, run_script,
    run_script_via_cluster_proxy, run_script_via_proxy,
};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::scrape;
use oxetcd_e2e::script;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::web;
use oxetcd_e2e::wire::{Stream, Wire};
use prost::Message as _;
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tonic::Status;

const TIMEOUT: Duration = Duration::from_secs(120);
const READY: &str = "started gRPC proxy";

pub(super) fn proxy(endpoints: &str, flags: &[&str]) -> Proxy {
    let endpoints = format!("--endpoints={endpoints}");
    let flags: Vec<&str> = [endpoints.as_str()].into_iter().chain(flags.iter().copied()).collect();
    Proxy::start(&oxetcd_binary(), "grpc-proxy", &flags, READY)
}

pub(super) fn member(dir: &TempDir) -> Server {
    Launch::new(&oxetcd_binary(), &dir.join("data")).start()
}

/// A member, a proxy in front of it, and a client of the proxy.
pub(super) struct Proxied {
    pub client: Wire,
    pub proxy: Proxy,
    pub server: Server,
    _dir: TempDir,
}

impl Proxied {
    /// Starts a proxy with `flags`, for a member that sends frequent progress notifications.
    pub async fn start(flags: &[&str]) -> Proxied {
        let dir = TempDir::new("proxied");
        let launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
        let server = launch.with_flags(&["--watch-progress-notify-interval=200ms"]).start();

        let proxy = proxy(&server.client_address(), flags);
        Proxied { client: Wire::connect(&proxy.url()).await, proxy, server, _dir: dir }
    }
}

/// Polls until `condition` returns true. Panics on timeout.
fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

fn metric(address: &str, path: &str, name: &str) -> f64 {
    let page = web::send(address, "GET", path, &[], "").body;
    scrape::value(&page, name).unwrap_or_else(|| panic!("no {name} at {path}:\n{page}"))
}

/// Removes HashKV calls from a transcript. With the proxy's `--namespace`, the stored keys have a
/// prefix, so their hash differs from that of a run without the proxy.
fn comparable(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.retain(|entry| !entry.request.contains("/HashKV"));
    entries
}

/// Defines tests that run a script directly against a member and then through a gRPC proxy, and
/// assert equal responses. `$through` is the function for the proxied run, and `$own` holds the
/// member's flags for the direct run.
macro_rules! same_through_proxy {
    ($through:path, $own:expr; $($name:ident: $flags:expr => $talk:path;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            oxetcd_e2e::long_test!();
            let talk = async |side: &mut ScriptSession| $talk(side).await;
            let direct = comparable(run_script(&oxetcd_binary(), stringify!($name), $own, talk).await);
            let label = concat!(stringify!($name), "-proxy");
            let through = comparable($through(label, $flags, talk).await);
            let text = differences(&direct, &through);
            assert!(text.is_empty(), "{text}");
            println!("{}: {} identical responses", stringify!($name), direct.len());
        }
    )*};
}

async fn run_through_proxy<F: AsyncFnOnce(&mut ScriptSession)>(
    label: &str,
    flags: &[&str],
    talk: F,
) -> Vec<Entry> {
    run_script_via_proxy(&oxetcd_binary(), &oxetcd_binary(), label, flags, talk).await
}

// Tests with the proxy in front of three members. The watch and lease scripts are left out, because
// the proxy may pick a member that lags behind, which would change their responses.
same_through_proxy! { run_script_via_cluster_proxy, &[STABLE_LEADER_FLAG];
    keys_with_three_members: &[] => script::keys::run;
    concurrency_with_three_members: &[] => script::concurrency::run;
    namespaced_keys_with_three_members: &["--namespace=team/"] => script::keys::run;
    transactions_with_three_members: &[] => script::transactions::run;
}

same_through_proxy! { run_through_proxy, &[];
    keys: &[] => script::keys::run;
    transactions: &[] => script::transactions::run;
    leases: &[] => script::leases::run;
    watches: &[] => script::watches::run;
    maintenance: &[] => script::maintenance::run;
    concurrency: &[] => script::concurrency::run;
    keys_in_order: &["--experimental-serializable-ordering"] => script::keys::run;
    keys_of_a_namespace: &["--namespace=team/"] => script::keys::run;
    leases_of_a_namespace: &["--namespace=team/"] => script::leases::run;
}

/// Drops gRPC status codes, which Go's proxy does not preserve, and RangeStream calls, which it
/// does not support.
fn normalize_for_go_proxy(entries: Vec<Entry>) -> Vec<Entry> {
    let plain = |mut entry: Entry| {
        if entry.response.starts_with("error ") {
            entry.response =
                entry.response.split_once(") ").map_or("", |(_, text)| text).to_owned();
        }
        entry
    };
    entries.into_iter().filter(|entry| !entry.request.contains("/RangeStream")).map(plain).collect()
}

/// Defines tests that compare oxetcd's proxy with Go's, each in front of an oxetcd member. They are
/// skipped without Go etcd.
macro_rules! same_as_go_proxy {
    ($($name:ident => $talk:path;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let Some(reference) = Reference::find() else { return };
            let talk = async |side: &mut ScriptSession| $talk(side).await;
            let go = reference.program("3.7", "etcd");
            let theirs = run_script_via_proxy(&oxetcd_binary(), &go, concat!(stringify!($name), "-go"), &[], talk).await;
            let ours = run_script_via_proxy(&oxetcd_binary(), &oxetcd_binary(), stringify!($name), &[], talk).await;
            let text = differences(&normalize_for_go_proxy(theirs), &normalize_for_go_proxy(ours));
            assert!(text.is_empty(), "{text}");
        }
    )*};
}

same_as_go_proxy! {
    keys_beside_go => script::keys::run;
    concurrency_beside_go => script::concurrency::run;
}

pub(super) async fn put(client: &Wire, key: &str, value: &str) -> i64 {
    let result: Result<pb::PutResponse, _> =
        client.unary(request::PUT, &request::put(key, value)).await;
    let result = result.unwrap_or_else(|e| panic!("put {key}: {e}"));
    result.header.expect("missing response header").revision
}

pub(super) async fn watch(client: &Wire, request: pb::WatchCreateRequest) -> Stream {
    let mut stream = client.stream(
        request::WATCH,
        prost::Message::encode_to_vec(&request::create(request)).into(),
        &[],
    );
    let created = next(&mut stream).await;
    assert!(created.created && !created.canceled, "{created:?}");
    stream
}

pub(super) async fn next(stream: &mut Stream) -> pb::WatchResponse {
    let response: Result<Option<pb::WatchResponse>, _> = stream.next_within(TIMEOUT).await;
    response.expect("the stream failed").expect("the stream ended unexpectedly")
}

/// Reads at least `count` watch events and returns their revisions.
pub(super) async fn revisions(stream: &mut Stream, count: usize) -> Vec<i64> {
    let mut found = Vec::new();
    while found.len() < count {
        let response = next(stream).await;
        assert!(!response.canceled, "{response:?}");
        found.extend(
            response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision),
        );
    }
    found
}

/// A response of 10 MB fills the stream's queue, so all other watchers are paused and restarted.
#[tokio::test(flavor = "multi_thread")]
async fn paused_watchers_of_a_stream_share_their_new_upstream_watch() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("proxy-paused-watchers");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let client = Wire::connect(&proxy.url()).await;
    for n in 0..10 {
        put(&client, &format!("k{n}"), &"v".repeat(1_000_000)).await;
    }

    let create = pb::WatchCreateRequest { prev_kv: true, ..request::watch("k", "l") };
    let mut stream = watch(&client, create.clone()).await;
    for _ in 1..60 {
        stream.send(&request::create(create.clone()));
        assert!(next(&mut stream).await.created);
    }

    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let _: pb::DeleteRangeResponse = client.unary(request::DELETE, &delete).await.unwrap();
    assert_eq!(revisions(&mut stream, 60 * 10).await, [12; 60 * 10]);

    let peak_mib = memory_peak_kib(proxy.pid()) >> 10;
    assert!(peak_mib < 400, "600 MB of events made the proxy grow to {peak_mib} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_that_does_not_read_large_write_results_is_closed() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("proxy-unread");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &["--memory-limit=512MiB"]);
    let client = Wire::connect(&proxy.url()).await;
    put(&client, "key", &"v".repeat(1_000_000)).await;

    let operations = vec![request::put("other", "v").op(), request::get("key").op()];
    let txn = request::txn(Vec::new(), operations, Vec::new()).encode_to_vec();
    let call =
        |id| [frames::call(id, request::TXN, &[]), frames::message_frames(id, false, &txn, true)];
    let calls: Vec<_> = (1..6000).step_by(2).flat_map(call).collect();
    let mut stalled = frames::RawConnection::open(proxy.address());
    stalled.send(&[frames::stream_window(1), calls.concat()].concat());

    let responses = std::iter::from_fn(|| stalled.receive());
    let started = responses.filter(|frame| frame.kind == frames::DATA).take(3000).count();
    assert!(started < 512, "{started} responses were kept");
    put(&client, "key", "v").await;
}

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

#[tokio::test(flavor = "multi_thread")]
async fn identical_watches_are_coalesced() {
    let dir = TempDir::new("proxy-watchers");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let client = Wire::connect(&proxy.url()).await;
    for n in 2..=5 {
        assert_eq!(put(&client, "key", "old").await, n);
    }
    let mut streams = Vec::new();
    for _ in 0..10 {
        streams.push(watch(&client, request::watch("key", "")).await);
    }
    // Add one watcher that starts in the past and one that explicitly starts at the next revision.
    streams.push(
        watch(&client, pb::WatchCreateRequest { start_revision: 3, ..request::watch("key", "") })
            .await,
    );
    streams.push(
        watch(&client, pb::WatchCreateRequest { start_revision: 6, ..request::watch("key", "") })
            .await,
    );
    put(&client, "key", "new").await;
    for (n, stream) in streams.iter_mut().enumerate() {
        let expected = if n == 10 { vec![3, 4, 5, 6] } else { vec![6] };
        assert_eq!(revisions(stream, expected.len()).await, expected, "watcher {n}");
    }
    wait_until("one watcher is left", || {
        metric(&server.client_address(), "/metrics", WATCHERS) == 1.0
    });
    let shared =
        || metric(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_watchers_coalescing_total");
    assert_eq!(shared(), 11.0);
    for round in 0..5 {
        let revision = put(&client, "key", "more").await;
        for stream in &mut streams {
            assert_eq!(revisions(stream, 1).await, [revision], "round {round}");
        }
    }
    assert!(
        metric(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_events_coalescing_total")
            >= 55.0
    );
    drop(streams);
    wait_until("all watchers are gone", || {
        metric(&server.client_address(), "/metrics", WATCHERS) == 0.0
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_miss_no_events_across_member_restarts() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("proxy-restarts");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], &dir.join("cluster"), &[]);
    let urls = cluster.urls();
    let proxy = proxy(&urls.join(","), &[]);
    let client = Wire::connect(&proxy.url()).await;
    let first = put_with_retry(&client, 0).await;
    let mut streams = Vec::new();
    for _ in 0..5 {
        let request = pb::WatchCreateRequest { start_revision: first, ..request::watch("key", "") };
        streams.push(watch(&client, request).await);
    }
    for n in 0..3 {
        cluster.kill(n);
        for round in 0..5 {
            put_with_retry(&client, n * 5 + round).await;
        }
        cluster.start(n);
    }
    let last = put_with_retry(&client, 99).await;
    let mut all: Option<Vec<i64>> = None;
    for stream in &mut streams {
        let mut seen = Vec::new();
        while seen.last() != Some(&last) {
            seen.extend(revisions(stream, 1).await);
        }
        assert!(seen.is_sorted_by(|a, b| a < b), "{seen:?}");
        assert!(seen.len() >= 17, "{seen:?}");
        assert_eq!(all.get_or_insert_with(|| seen.clone()), &seen);
    }
}

/// Retries a put until it succeeds and returns its revision. Failed attempts may also have been
/// applied.
async fn put_with_retry(client: &Wire, n: usize) -> i64 {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let request = request::put("key", &n.to_string());
        let result: Result<pb::PutResponse, _> = client.unary(request::PUT, &request).await;
        match result {
            Ok(result) => return result.header.expect("missing response header").revision,
            Err(e) => assert!(Instant::now() < deadline, "put {n}: {e}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_watcher_neither_blocks_others_nor_misses_events() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("proxy-slow");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let (quick, slow) = (Wire::connect(&proxy.url()).await, Wire::connect(&proxy.url()).await);
    let mut reader = watch(&quick, request::watch("key", "")).await;
    let mut stalled = watch(&slow, request::watch("key", "")).await;
    // Write 60 MiB, far more than the HTTP/2 flow-control windows and the proxy's per-stream
    // response queue can buffer for a watcher that does not read.
    let (value, count) = ("v".repeat(1 << 20), 60);
    let mut expected = Vec::new();
    for _ in 0..count {
        let revision = put(&quick, "key", &value).await;
        assert_eq!(revisions(&mut reader, 1).await, [revision]);
        expected.push(revision);
    }
    assert_eq!(revisions(&mut stalled, count).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_response_covers_all_watchers_on_stream() {
    let dir = TempDir::new("proxy-progress");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let client = Wire::connect(&proxy.url()).await;
    let mut stream = watch(&client, request::watch("a", "")).await;
    stream.send(&request::create(request::watch("b", "")));
    assert!(next(&mut stream).await.created);
    let revision = put(&client, "elsewhere", "x").await;
    stream.send(&request::progress());
    let response = next(&mut stream).await;
    assert_eq!((response.watch_id, response.events.len()), (-1, 0));
    assert_eq!(response.header.expect("missing response header").revision, revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn serializable_reads_are_cached_until_a_write() {
    let dir = TempDir::new("proxy-cache");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let client = Wire::connect(&proxy.url()).await;
    let hits = || metric(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_cache_hits_total");
    let misses = || metric(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_cache_misses_total");
    let read = async || {
        let request = pb::RangeRequest { serializable: true, ..request::range("a", "c") };
        let found: Result<pb::RangeResponse, _> = client.unary(request::RANGE, &request).await;
        found
            .expect("range request failed")
            .kvs
            .iter()
            .map(|kv| kv.value.to_vec())
            .collect::<Vec<_>>()
    };
    put(&client, "a", "1").await;
    assert_eq!(read().await, [b"1"]);
    assert_eq!((hits(), misses()), (0.0, 1.0));
    assert_eq!(read().await, [b"1"]);
    assert_eq!((hits(), misses()), (1.0, 1.0));
    put(&client, "b", "2").await;
    assert_eq!(read().await, [b"1", b"2"]);
    assert_eq!((hits(), misses()), (1.0, 2.0));
    let put_b = pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(request::put("b", "3"))),
    };
    let result: Result<pb::TxnResponse, _> = client
        .unary(request::TXN, &request::txn(vec![request::present("a")], vec![put_b], Vec::new()))
        .await;
    assert!(result.expect("transaction failed").succeeded);
    assert_eq!(read().await, [b"1", b"3"]);
    let result: Result<pb::DeleteRangeResponse, _> =
        client.unary(request::DELETE, &request::delete("a", "")).await;
    assert_eq!(result.expect("delete failed").deleted, 1);
    assert_eq!(read().await, [b"3"]);
    assert_eq!((hits(), misses()), (1.0, 4.0));
    assert!(metric(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_cache_keys_total") >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn keepalives_are_coalesced_while_one_is_in_flight() {
    const PER_STREAM: usize = 20;
    let dir = TempDir::new("proxy-renewals");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let client = Wire::connect(&proxy.url()).await;
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    let _: pb::LeaseGrantResponse =
        client.unary(request::GRANT, &grant).await.expect("lease grant failed");
    let request = pb::LeaseKeepAliveRequest { id: 7 };
    let mut streams: Vec<Stream> = (0..2)
        .map(|_| client.stream(request::KEEP_ALIVE, request.encode_to_vec().into(), &[]))
        .collect();
    for stream in &mut streams {
        let response: pb::LeaseKeepAliveResponse =
            stream.next().await.expect("lease keep-alive failed").expect("expected a response");
        assert_eq!((response.id, response.ttl), (7, 600));
    }
    let counted = |address: &str, path: &str, name: &str| {
        let kind = "grpc_method=\"LeaseKeepAlive\",grpc_service=\"etcdserverpb.Lease\",grpc_type=\
                    \"bidi_stream\"";
        metric(address, path, &format!("{name}{{{kind}}}"))
    };
    let member_count = |name: &str| counted(&server.client_address(), "/metrics", name);
    let before = member_count("grpc_server_msg_received_total");
    // Pause the member so that all keep-alives queue behind the first one.
    server.pause();
    streams.iter().for_each(|stream| (0..PER_STREAM).for_each(|_| stream.send(&request)));
    wait_until("the proxy has received all keep-alives", || {
        let read = counted(proxy.address(), "/proxy/metrics", "grpc_server_msg_received_total");
        read == (streams.len() * (PER_STREAM + 1)) as f64
    });
    server.signal(Signal::CONT);
    for stream in &mut streams {
        for n in 0..PER_STREAM {
            let response: pb::LeaseKeepAliveResponse =
                stream.next().await.expect("lease keep-alive failed").expect("expected a response");
            assert_eq!((response.id, response.ttl), (7, 600), "renewal {n}");
        }
    }
    assert_eq!(
        member_count("grpc_server_msg_received_total") - before,
        1.0,
        "{} client keep-alives should be coalesced into one",
        2 * PER_STREAM
    );
    assert_eq!(
        member_count("grpc_server_started_total"),
        1.0,
        "the proxy should use one upstream stream"
    );

    // A client that half-closes its keep-alive stream must still get its response, even if no other
    // client keeps the proxy's shared stream to the member open.
    drop(streams);
    for _ in 0..20 {
        let mut once = client.stream(request::KEEP_ALIVE, request.encode_to_vec().into(), &[]);
        once.half_close();
        let response: pb::LeaseKeepAliveResponse =
            once.next().await.expect("lease keep-alive failed").expect("expected a response");
        assert_eq!((response.id, response.ttl), (7, 600));
        assert_eq!(
            once.next::<pb::LeaseKeepAliveResponse>()
                .await
                .expect("the stream should end without an error"),
            None
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_keepalive_fails_the_stream() {
    let dir = TempDir::new("proxy-malformed-keepalive");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let client = Wire::connect(&proxy.url()).await;

    let mut stream = client.stream(request::KEEP_ALIVE, vec![0xff].into(), &[]);

    let status = stream.next::<pb::LeaseKeepAliveResponse>().await.expect_err("ended with OK");
    assert_eq!(status.code(), tonic::Code::Internal);
}

#[test]
fn proxy_advertises_max_concurrent_streams() {
    let dir = TempDir::new("proxy-streams");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &["--max-concurrent-streams=7"]);
    let settings = frames::server_settings(proxy.address());
    assert!(settings.windows(6).any(|setting| setting == [0, 3, 0, 0, 0, 7]), "{settings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_enforces_size_and_keepalive_limits() {
    let dir = TempDir::new("proxy-limits");
    let server = member(&dir);
    let start = |flags: &[&str]| proxy(&server.client_address(), flags);
    let small = start(&[
        "--max-send-bytes=1000",
        "--max-recv-bytes=1000",
        "--experimental-enable-grpc-logging",
    ]);
    let (through, direct) =
        (Wire::connect(&small.url()).await, Wire::connect(&server.client_url()).await);
    let large = request::put("large", &"v".repeat(2000));
    let sent: Result<pb::PutResponse, _> = through.unary(request::PUT, &large).await;
    assert!(
        sent.expect_err("an oversized request should fail")
            .message()
            .starts_with("trying to send message larger than max")
    );
    assert!(
        small.wait_for_log("\"code\":\"ResourceExhausted\",\"method\":\"/etcdserverpb.KV/Put\""),
        "{}",
        small.log()
    );
    let _: pb::PutResponse = direct.unary(request::PUT, &large).await.expect("put failed");
    let read: Result<pb::RangeResponse, _> =
        through.unary(request::RANGE, &request::get("large")).await;
    assert!(
        read.expect_err("an oversized response should fail")
            .message()
            .starts_with("grpc: received message larger than max")
    );

    let open = [frames::preface_and_settings(), frames::call(1, request::WATCH, &[])].concat();
    let pings = [&open[..], &frames::ping().repeat(10)].concat();
    let goaway_reason = |proxy: &Proxy, timeout| {
        frames::send_and_observe(proxy.address(), &pings, timeout).goaway.map(|(_, reason)| reason)
    };
    assert_eq!(goaway_reason(&small, TIMEOUT).as_deref(), Some("too_many_pings"));
    // These flags allow frequent client pings, but a client that ignores the proxy's pings is
    // disconnected.
    let strict = start(&[
        "--grpc-keepalive-min-time=1ns",
        "--grpc-keepalive-interval=1s",
        "--grpc-keepalive-timeout=1s",
    ]);
    assert_eq!(goaway_reason(&strict, Duration::from_millis(500)), None);
    assert!(frames::send_and_observe(strict.address(), &open, TIMEOUT).closed);
}

#[tokio::test(flavor = "multi_thread")]
async fn leasing_serves_reads_locally_and_invalidates_on_write() {
    let dir = TempDir::new("proxy-leasing");
    let server = member(&dir);
    let flags = ["--experimental-leasing-prefix=leases/", "--namespace=team/"];
    let (one, other) =
        (proxy(&server.client_address(), &flags), proxy(&server.client_address(), &flags));
    let (one, other) = (Wire::connect(&one.url()).await, Wire::connect(&other.url()).await);
    let read = async |client: &Wire| {
        let found: Result<pb::RangeResponse, _> =
            client.unary(request::RANGE, &request::get("a")).await;
        found.expect("range request failed").kvs.pop().map(|kv| (kv.key, kv.value))
    };
    let is = |value: &'static str| Some(("a".into(), value.into()));
    put(&one, "a", "1").await;
    assert_eq!(read(&one).await, is("1"));
    // With the member paused, the read can only come from the proxy's leasing cache.
    server.pause();
    assert_eq!(read(&one).await, is("1"));
    server.signal(Signal::CONT);
    let outside = Wire::connect(&server.client_url()).await;
    let leased: Result<pb::RangeResponse, _> =
        outside.unary(request::RANGE, &request::get("team/leases/a")).await;
    assert_eq!(leased.expect("range request failed").count, 1);
    put(&other, "a", "2").await;
    assert_eq!((read(&one).await, read(&other).await), (is("2"), is("2")));
    let put_a = pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(request::put("a", "3"))),
    };
    let txn = request::txn(vec![request::value_is("a", "2")], vec![put_a], Vec::new());
    let result: Result<pb::TxnResponse, _> = other.unary(request::TXN, &txn).await;
    assert!(result.expect("transaction failed").succeeded);
    let deleted: Result<pb::DeleteRangeResponse, _> =
        one.unary(request::DELETE, &request::delete("a", "\0")).await;
    assert_eq!(deleted.expect("delete failed").deleted, 1);
    assert_eq!((read(&one).await, read(&other).await), (None, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_prefix_is_hidden_from_clients() {
    let dir = TempDir::new("proxy-namespace");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &["--namespace=team/"]);
    let (inside, outside) =
        (Wire::connect(&proxy.url()).await, Wire::connect(&server.client_url()).await);
    put(&outside, "tea", "x").await;
    put(&outside, "team0", "x").await;
    put(&inside, "a", "b").await;
    let request =
        pb::WatchCreateRequest { start_revision: 1, prev_kv: true, ..request::watch("", "\0") };
    let mut events = watch(&inside, request).await;
    put(&inside, "a", "c").await;
    let mut seen = Vec::new();
    while seen.len() < 2 {
        seen.extend(next(&mut events).await.events);
    }
    assert!(seen.iter().all(|event| event.kv.as_ref().is_some_and(|kv| kv.key == "a")), "{seen:?}");
    assert_eq!(
        seen[1].prev_kv.as_ref().map(|kv| (&kv.key[..], &kv.value[..])),
        Some((&b"a"[..], &b"b"[..]))
    );
    let all: Result<pb::RangeResponse, _> =
        inside.unary(request::RANGE, &request::all_keys()).await;
    let keys: Vec<_> =
        all.expect("range request failed").kvs.into_iter().map(|kv| kv.key).collect();
    assert_eq!(keys, ["a"]);
    let (chunks, status) = inside
        .collect::<_, pb::RangeStreamResponse>(request::RANGE_STREAM, &request::all_keys())
        .await;
    status.expect("range stream failed");
    let listed =
        chunks.into_iter().filter_map(|chunk| chunk.range_response).flat_map(|range| range.kvs);
    assert_eq!(listed.map(|kv| kv.key).collect::<Vec<_>>(), ["a"]);
    let found: Result<pb::RangeResponse, _> =
        outside.unary(request::RANGE, &request::get("team/a")).await;
    assert_eq!(found.expect("range request failed").count, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn range_stream_is_proxied() {
    let dir = TempDir::new("proxy-pieces");
    let server = member(&dir);
    let proxy = proxy(&server.client_address(), &[]);
    let client = Wire::connect(&proxy.url()).await;
    put(&client, "a", "b").await;
    let (chunks, status) = client
        .collect::<_, pb::RangeStreamResponse>(request::RANGE_STREAM, &request::all_keys())
        .await;
    status.expect("range stream failed");
    assert_eq!(
        chunks
            .into_iter()
            .filter_map(|chunk| chunk.range_response)
            .map(|range| range.kvs.len())
            .sum::<usize>(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn member_list_returns_registered_proxies() {
    let dir = TempDir::new("proxy-register");
    let server = member(&dir);
    let start = |address: &str| {
        let own = format!("--advertise-client-url={address}");
        proxy(&server.client_address(), &[&own, "--resolver-prefix=proxies", "--resolver-ttl=2"])
    };
    let (one, two) = (start("one.example:1"), start("two.example:2"));
    let client = Wire::connect(&one.url()).await;
    let shown = async || {
        let list: Result<pb::MemberListResponse, _> =
            client.unary(request::MEMBER_LIST, &pb::MemberListRequest::default()).await;
        let mut urls: Vec<String> = list
            .expect("list request failed")
            .members
            .into_iter()
            .flat_map(|m| m.client_ur_ls)
            .collect();
        urls.sort();
        urls
    };
    let deadline = Instant::now() + TIMEOUT;
    while shown().await != ["one.example:1", "two.example:2"] {
        assert!(Instant::now() < deadline, "{:?}", shown().await);
    }
    let outside = Wire::connect(&server.client_url()).await;
    let found: Result<pb::RangeResponse, _> =
        outside.unary(request::RANGE, &request::get("proxies/two.example:2")).await;
    let found = found.expect("range request failed").kvs.remove(0);
    let value = String::from_utf8_lossy(&found.value).into_owned();
    assert!(
        value.starts_with("{\"Op\":0,\"Addr\":\"two.example:2\",\"Metadata\":\"{\\\"name\\\":"),
        "{value}"
    );
    assert_ne!(found.lease, 0);
    drop(two);
    while shown().await != ["one.example:1"] {
        assert!(Instant::now() < deadline, "{:?}", shown().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_serves_cluster_and_own_health_and_metrics() {
    let dir = TempDir::new("proxy-web");
    let server = member(&dir);
    let metrics = format!("127.0.0.1:{}", oxetcd_e2e::process::free_ports().0);
    let extra = format!("--metrics-addr=http://{metrics}");
    let proxy = proxy(
        &server.client_address(),
        &[&extra, "--enable-pprof", "--advertise-client-url=127.0.0.1:1"],
    );
    for address in [proxy.address(), &metrics] {
        let healthy = web::send(address, "GET", "/health", &[], "");
        assert_eq!(
            (healthy.status, healthy.body.as_str()),
            (200, "{\"health\":\"true\",\"reason\":\"\"}")
        );
        assert_eq!(web::send(address, "POST", "/health", &[], "").status, 405);
        assert_eq!(metric(address, "/metrics", "etcd_server_has_leader"), 1.0);
        assert!(metric(address, "/proxy/metrics", "etcd_grpc_proxy_cache_hits_total") >= 0.0);
        // The proxy's own health check fails, because nothing listens at its advertised URL.
        let own = web::send(address, "GET", "/proxy/health", &[], "");
        assert_eq!(own.status, 503, "{}", own.body);
        assert!(own.body.contains("\"health\":\"false\",\"reason\":\"GET ERROR:"), "{}", own.body);
        assert_eq!(web::send(address, "GET", "/nothing", &[], "").status, 404);
    }
    assert_eq!(web::send(proxy.address(), "GET", "/debug/pprof/", &[], "").status, 200);
    server.kill();
    let unhealthy = web::send(proxy.address(), "GET", "/health", &[], "");
    assert_eq!(unhealthy.status, 503);
    assert!(unhealthy.body.contains("context deadline exceeded"), "{}", unhealthy.body);
    assert_eq!(web::send(proxy.address(), "GET", "/metrics", &[], "").status, 500);
}

#[tokio::test(flavor = "multi_thread")]
async fn auto_sync_discovers_members() {
    let dir = TempDir::for_cluster("proxy-sync");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], &dir.join("cluster"), &[]);
    // Configure the proxy with only one of the three members.
    let proxy = proxy(&cluster.url(0), &["--endpoints-auto-sync-interval=20ms"]);
    let client = Wire::connect(&proxy.url()).await;
    assert!(proxy.wait_for_log("set etcd endpoints by autoSync"), "{}", proxy.log());
    let all = || cluster.urls().iter().all(|url| proxy.log().contains(url.as_str()));
    wait_until("the proxy has discovered all three members", all);
    cluster.kill(0);
    put_with_retry(&client, 1).await;
}

/// The proxy may reach a member with a stale member list, so it always tries a linearizable
/// MemberList first. Without a quorum, it falls back to a serializable one if the client allows
/// that.
#[tokio::test(flavor = "multi_thread")]
async fn member_list_tries_linearizable_before_serializable() {
    const MEMBER_LIST_CALLS: &str = "grpc_server_started_total{grpc_method=\"MemberList\",\
                                     grpc_service=\"etcdserverpb.Cluster\",grpc_type=\"unary\"}";
    let dir = TempDir::for_cluster("proxy-members");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], &dir.join("cluster"), &[]);
    let proxy = proxy(&cluster.url(0), &["--advertise-client-url="]);
    let client = Wire::connect(&proxy.url()).await;
    cluster.kill(1);
    cluster.kill(2);
    let before = metric(&cluster.server(0).client_address(), "/metrics", MEMBER_LIST_CALLS);
    let serializable = pb::MemberListRequest { linearizable: false };
    let listed: Result<pb::MemberListResponse, Status> =
        client.unary(request::MEMBER_LIST, &serializable).await;
    assert_eq!(listed.expect("failed to list members").members.len(), 3);
    let calls = metric(&cluster.server(0).client_address(), "/metrics", MEMBER_LIST_CALLS) - before;
    assert!(calls >= 2.0, "expected at least two upstream MemberList calls, got {calls}");
    let linearizable = pb::MemberListRequest { linearizable: true };
    let timeout = [("grpc-timeout", "2S")];
    let response =
        client.bytes(request::MEMBER_LIST, linearizable.encode_to_vec().into(), &timeout).await;
    assert!(
        response.is_err(),
        "a linearizable MemberList should fail without a quorum, got {response:?}"
    );
}

/// The proxy must route MoveLeader to the leader, because only the leader accepts it and proxy
/// clients cannot choose a member.
#[tokio::test(flavor = "multi_thread")]
async fn move_leader_works_through_proxy_connected_to_follower() {
    let dir = TempDir::for_cluster("proxy-leaders");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], &dir.join("cluster"), &[]);
    cluster.ensure_leader(0).await;
    let proxy = proxy(&cluster.url(1), &[]);
    let client = Wire::connect(&proxy.url()).await;
    let (request, deadline) =
        (pb::MoveLeaderRequest { target_id: cluster.id(2).await }, Instant::now() + TIMEOUT);
    // Retry on failure, because a slow disk can delay a vote past the leadership transfer timeout.
    while cluster.leader().await != 2 {
        let moved: Result<pb::MoveLeaderResponse, Status> =
            client.unary(request::MOVE_LEADER, &request).await;
        assert!(moved.is_ok() || Instant::now() < deadline, "{moved:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watch_moves_off_hung_member() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("proxy-hung");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], &dir.join("cluster"), &[]);
    let proxy = proxy(&cluster.urls().join(","), &[]);
    let mut stream = watch(&Wire::connect(&proxy.url()).await, request::watch("key", "")).await;

    let watchers = |n: usize| metric(&cluster.server(n).client_address(), "/metrics", WATCHERS);
    let hanging = crate::tools::wait_until("the watch", || (0..3).find(|n| watchers(*n) == 1.0));
    cluster.server(hanging).pause();

    let revision = put_with_retry(&cluster.retrying((hanging + 1) % 3), 1).await;
    assert!(revisions(&mut stream, 1).await[0] <= revision);
}

/// With one endpoint, only keepalive pings let the proxy detect a hung member.
#[tokio::test(flavor = "multi_thread")]
async fn keepalive_fails_calls_to_hung_member() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("proxy-pings");
    let cluster = TestCluster::bootstrap(&[oxetcd_binary()], &dir.join("cluster"), &[]);
    let pings = ["--dial-keepalive-time=10s", "--dial-keepalive-timeout=3s"];
    let proxies = [proxy(&cluster.url(0), &pings), proxy(&cluster.url(0), &[])];

    let pinging = Wire::connect(&proxies[0].url()).await;
    let without_pings = Wire::connect(&proxies[1].url()).await;
    for client in [&without_pings, &pinging] {
        put_with_retry(client, 0).await;
    }

    cluster.server(0).pause();
    let put = request::put("key", "");
    tokio::select! {
        failed = pinging.unary::<_, pb::PutResponse>(request::PUT, &put) => {
            assert_eq!(failed.unwrap_err().code(), tonic::Code::Unavailable);
        }
        ended = without_pings.unary::<_, pb::PutResponse>(request::PUT, &put) => panic!("{ended:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn require_leader_watch_fails_when_leader_is_lost() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("proxy-leader");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], &dir.join("cluster"), &[]);
    let proxy = proxy(&cluster.url(0), &[]);
    let client = Wire::connect(&proxy.url()).await;
    put_with_retry(&client, 0).await;
    let open = |metadata| {
        let create = prost::Message::encode_to_vec(&request::create(request::watch("key", "")));
        client.stream(request::WATCH, create.into(), metadata)
    };
    let (mut plain, mut requires_leader) = (open(&[]), open(&[("hasleader", "true")]));
    for stream in [&mut plain, &mut requires_leader] {
        assert!(next(stream).await.created);
    }
    cluster.kill(1);
    cluster.kill(2);
    let response: Result<Option<pb::WatchResponse>, _> = requires_leader.next_within(TIMEOUT).await;
    let status = response.expect_err("the stream should end with an error");
    assert_eq!((status.code() as i32, status.message()), (14, "etcdserver: no leader"));
    cluster.start_members(&[1, 2]);
    let revision = put_with_retry(&client, 1).await;
    // Skip earlier events, because failed put attempts may also have been applied.
    while revisions(&mut plain, 1).await.last() != Some(&revision) {}
}
