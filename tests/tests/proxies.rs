//! Tests that `etcd grpc-proxy` returns the same responses as a member and coalesces identical requests. Reuses the differential test scripts, running each directly against a member and through a proxy.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::Seats;
use oxetcd_tests::frames;
use oxetcd_tests::places::{Reference, our_etcd};
use oxetcd_tests::process::{Launch, Proxy, Server};
use oxetcd_tests::record::{Entry, STEADY, Side, differences, hold, hold_before_three, hold_through_proxy};
use oxetcd_tests::scrape;
use oxetcd_tests::script;
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::web;
use oxetcd_tests::wire::{Stream, Wire};
use prost::Message as _;
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tonic::Status;

const PATIENCE: Duration = Duration::from_secs(120);
const READY: &str = "started gRPC proxy";

fn proxy(endpoints: &str, flags: &[&str]) -> Proxy {
    let endpoints = format!("--endpoints={endpoints}");
    let flags: Vec<&str> = [endpoints.as_str()].into_iter().chain(flags.iter().copied()).collect();
    Proxy::start(&our_etcd(), "grpc-proxy", &flags, READY)
}

fn member(folder: &TempDir) -> Server {
    Launch::new(&our_etcd(), &folder.join("data")).start()
}

/// Polls until `condition` returns true. Panics on timeout.
fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}

fn figure(address: &str, path: &str, name: &str) -> f64 {
    let page = web::send(address, "GET", path, &[], "").body;
    scrape::value(&page, name).unwrap_or_else(|| panic!("no {name} at {path}:\n{page}"))
}

/// Drops HashKV responses, because the hash covers the stored keys, including any namespace prefix.
fn comparable(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.retain(|entry| !entry.request.contains("/HashKV"));
    entries
}

/// Defines tests that compare direct and proxied responses. `$own` holds the flags of the member that is accessed directly.
macro_rules! same_through_proxy {
    ($through:path, $own:expr; $($name:ident: $flags:expr => $talk:path;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let talk = async |side: &mut Side| $talk(side).await;
            let direct = comparable(hold(&our_etcd(), stringify!($name), $own, talk).await);
            let label = concat!(stringify!($name), "-proxy");
            let through = comparable($through(label, $flags, talk).await);
            let text = differences(&direct, &through);
            assert!(text.is_empty(), "{text}");
            println!("{}: {} identical responses", stringify!($name), direct.len());
        }
    )*};
}

async fn before_one<F: AsyncFnOnce(&mut Side)>(label: &str, flags: &[&str], talk: F) -> Vec<Entry> {
    hold_through_proxy(&our_etcd(), &our_etcd(), label, flags, talk).await
}

// With three members, run only scripts that do not depend on a member being up to date. That excludes watches and lease queries.
same_through_proxy! { hold_before_three, &[STEADY];
    keys_before_three: &[] => script::keys::talk;
    concurrency_before_three: &[] => script::concurrency::talk;
    keys_of_a_namespace_before_three: &["--namespace=team/"] => script::keys::talk;
    transactions_before_three: &[] => script::transactions::talk;
}

same_through_proxy! { before_one, &[];
    keys: &[] => script::keys::talk;
    transactions: &[] => script::transactions::talk;
    leases: &[] => script::leases::talk;
    watches: &[] => script::watches::talk;
    maintenance: &[] => script::maintenance::talk;
    concurrency: &[] => script::concurrency::talk;
    keys_in_order: &["--experimental-serializable-ordering"] => script::keys::talk;
    keys_of_a_namespace: &["--namespace=team/"] => script::keys::talk;
    leases_of_a_namespace: &["--namespace=team/"] => script::leases::talk;
}

/// Drops gRPC status codes, which Go's proxy does not preserve, and RangeStream calls, which it does not support.
fn as_go_tells(entries: Vec<Entry>) -> Vec<Entry> {
    let plain = |mut entry: Entry| {
        if entry.answer.starts_with("error ") {
            entry.answer = entry.answer.split_once(") ").map_or("", |(_, text)| text).to_owned();
        }
        entry
    };
    entries.into_iter().filter(|entry| !entry.request.contains("/RangeStream")).map(plain).collect()
}

/// Defines tests that compare oxetcd's proxy with Go's, each in front of an oxetcd member. They are skipped without Go etcd.
macro_rules! same_as_gos_proxy {
    ($($name:ident => $talk:path;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let Some(reference) = Reference::find() else { return };
            let talk = async |side: &mut Side| $talk(side).await;
            let go = reference.program("3.7", "etcd");
            let theirs = hold_through_proxy(&our_etcd(), &go, concat!(stringify!($name), "-go"), &[], talk).await;
            let ours = hold_through_proxy(&our_etcd(), &our_etcd(), stringify!($name), &[], talk).await;
            let text = differences(&as_go_tells(theirs), &as_go_tells(ours));
            assert!(text.is_empty(), "{text}");
        }
    )*};
}

same_as_gos_proxy! {
    keys_beside_go => script::keys::talk;
    concurrency_beside_go => script::concurrency::talk;
}

async fn put(wire: &Wire, key: &str, value: &str) -> i64 {
    let done: Result<pb::PutResponse, _> = wire.unary(ask::PUT, &ask::put(key, value)).await;
    let done = done.unwrap_or_else(|e| panic!("put {key}: {e}"));
    done.header.expect("missing response header").revision
}

async fn watch(wire: &Wire, request: pb::WatchCreateRequest) -> Stream {
    let mut stream = wire.stream(ask::WATCH, prost::Message::encode_to_vec(&ask::create(request)).into(), &[]);
    let created = next(&mut stream).await;
    assert!(created.created && !created.canceled, "{created:?}");
    stream
}

async fn next(stream: &mut Stream) -> pb::WatchResponse {
    let told: Result<Option<pb::WatchResponse>, _> = stream.next_within(PATIENCE).await;
    told.expect("the stream failed").expect("the stream ended unexpectedly")
}

/// Reads at least `count` watch events and returns their revisions.
async fn revisions(stream: &mut Stream, count: usize) -> Vec<i64> {
    let mut found = Vec::new();
    while found.len() < count {
        let told = next(stream).await;
        assert!(!told.canceled, "{told:?}");
        found.extend(told.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision));
    }
    found
}

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

#[tokio::test(flavor = "multi_thread")]
async fn many_watchers_are_one_to_the_cluster() {
    let folder = TempDir::new("proxy-watchers");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    for n in 2..=5 {
        assert_eq!(put(&wire, "key", "old").await, n);
    }
    let mut streams = Vec::new();
    for _ in 0..10 {
        streams.push(watch(&wire, ask::watch("key", "")).await);
    }
    // Add one watcher that starts in the past and one that explicitly starts at the next revision.
    streams.push(watch(&wire, pb::WatchCreateRequest { start_revision: 3, ..ask::watch("key", "") }).await);
    streams.push(watch(&wire, pb::WatchCreateRequest { start_revision: 6, ..ask::watch("key", "") }).await);
    put(&wire, "key", "new").await;
    for (n, stream) in streams.iter_mut().enumerate() {
        let expected = if n == 10 { vec![3, 4, 5, 6] } else { vec![6] };
        assert_eq!(revisions(stream, expected.len()).await, expected, "watcher {n}");
    }
    until("one watcher is left", || figure(&server.client_address(), "/metrics", WATCHERS) == 1.0);
    let shared = || figure(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_watchers_coalescing_total");
    assert_eq!(shared(), 11.0);
    for round in 0..5 {
        let revision = put(&wire, "key", "more").await;
        for stream in &mut streams {
            assert_eq!(revisions(stream, 1).await, [revision], "round {round}");
        }
    }
    assert!(figure(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_events_coalescing_total") >= 55.0);
    drop(streams);
    until("all watchers are gone", || figure(&server.client_address(), "/metrics", WATCHERS) == 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_miss_nothing_while_members_come_and_go() {
    let folder = TempDir::for_cluster("proxy-restarts");
    let mut seats = Seats::found(&vec![our_etcd(); 3], &folder.join("cluster"), &[]);
    let urls = seats.urls();
    let proxy = proxy(&urls.join(","), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    let first = put_somehow(&wire, 0).await;
    let mut streams = Vec::new();
    for _ in 0..5 {
        let request = pb::WatchCreateRequest { start_revision: first, ..ask::watch("key", "") };
        streams.push(watch(&wire, request).await);
    }
    for n in 0..3 {
        seats.kill(n);
        for round in 0..5 {
            put_somehow(&wire, n * 5 + round).await;
        }
        seats.start(n);
    }
    let last = put_somehow(&wire, 99).await;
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

/// Retries a put until it succeeds and returns its revision. Failed attempts may also have been applied.
async fn put_somehow(wire: &Wire, n: usize) -> i64 {
    let end = Instant::now() + PATIENCE;
    loop {
        let request = ask::put("key", &n.to_string());
        let done: Result<pb::PutResponse, _> = wire.unary(ask::PUT, &request).await;
        match done {
            Ok(done) => return done.header.expect("missing response header").revision,
            Err(e) => assert!(Instant::now() < end, "put {n}: {e}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_read_keeps_nobody_waiting_and_misses_nothing() {
    let folder = TempDir::new("proxy-slow");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &[]);
    let (quick, slow) = (Wire::connect(&proxy.url()).await, Wire::connect(&proxy.url()).await);
    let mut reader = watch(&quick, ask::watch("key", "")).await;
    let mut sleeper = watch(&slow, ask::watch("key", "")).await;
    // Write far more than the HTTP/2 flow-control windows and the proxy's outbox can hold.
    let (value, count) = ("v".repeat(1 << 20), 60);
    let mut expected = Vec::new();
    for _ in 0..count {
        let revision = put(&quick, "key", &value).await;
        assert_eq!(revisions(&mut reader, 1).await, [revision]);
        expected.push(revision);
    }
    assert_eq!(revisions(&mut sleeper, count).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_told_of_all_watchers_at_once() {
    let folder = TempDir::new("proxy-progress");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    let mut stream = watch(&wire, ask::watch("a", "")).await;
    stream.send(&ask::create(ask::watch("b", "")));
    assert!(next(&mut stream).await.created);
    let revision = put(&wire, "elsewhere", "x").await;
    stream.send(&ask::progress());
    let told = next(&mut stream).await;
    assert_eq!((told.watch_id, told.events.len()), (-1, 0));
    assert_eq!(told.header.expect("missing response header").revision, revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn serializable_reads_are_answered_from_the_cache_until_somebody_writes() {
    let folder = TempDir::new("proxy-cache");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    let hits = || figure(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_cache_hits_total");
    let misses = || figure(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_cache_misses_total");
    let read = async || {
        let request = pb::RangeRequest { serializable: true, ..ask::range("a", "c") };
        let found: Result<pb::RangeResponse, _> = wire.unary(ask::RANGE, &request).await;
        found.expect("range request failed").kvs.iter().map(|kv| kv.value.to_vec()).collect::<Vec<_>>()
    };
    put(&wire, "a", "1").await;
    assert_eq!(read().await, [b"1"]);
    assert_eq!((hits(), misses()), (0.0, 1.0));
    assert_eq!(read().await, [b"1"]);
    assert_eq!((hits(), misses()), (1.0, 1.0));
    put(&wire, "b", "2").await;
    assert_eq!(read().await, [b"1", b"2"]);
    assert_eq!((hits(), misses()), (1.0, 2.0));
    let put_b = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(ask::put("b", "3"))) };
    let done: Result<pb::TxnResponse, _> =
        wire.unary(ask::TXN, &ask::txn(vec![ask::present("a")], vec![put_b], Vec::new())).await;
    assert!(done.expect("transaction failed").succeeded);
    assert_eq!(read().await, [b"1", b"3"]);
    let done: Result<pb::DeleteRangeResponse, _> = wire.unary(ask::DELETE, &ask::delete("a", "")).await;
    assert_eq!(done.expect("delete failed").deleted, 1);
    assert_eq!(read().await, [b"3"]);
    assert_eq!((hits(), misses()), (1.0, 4.0));
    assert!(figure(proxy.address(), "/proxy/metrics", "etcd_grpc_proxy_cache_keys_total") >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_of_one_lease_are_one_while_the_first_is_on_its_way() {
    const EACH: usize = 20;
    let folder = TempDir::new("proxy-renewals");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    let _: pb::LeaseGrantResponse = wire.unary(ask::GRANT, &grant).await.expect("lease grant failed");
    let request = pb::LeaseKeepAliveRequest { id: 7 };
    let mut streams: Vec<Stream> =
        (0..2).map(|_| wire.stream(ask::KEEP_ALIVE, request.encode_to_vec().into(), &[])).collect();
    for stream in &mut streams {
        let kept: pb::LeaseKeepAliveResponse = stream.next().await.expect("lease keep-alive failed").expect("expected a response");
        assert_eq!((kept.id, kept.ttl), (7, 600));
    }
    let counted = |address: &str, path: &str, name: &str| {
        let kind = "grpc_method=\"LeaseKeepAlive\",grpc_service=\"etcdserverpb.Lease\",grpc_type=\"bidi_stream\"";
        figure(address, path, &format!("{name}{{{kind}}}"))
    };
    let asked = |name: &str| counted(&server.client_address(), "/metrics", name);
    let before = asked("grpc_server_msg_received_total");
    // Pause the member so that all keep-alives queue behind the first one.
    server.pause();
    streams.iter().for_each(|stream| (0..EACH).for_each(|_| stream.send(&request)));
    until("the proxy has received all keep-alives", || {
        let read = counted(proxy.address(), "/proxy/metrics", "grpc_server_msg_received_total");
        read == (streams.len() * (EACH + 1)) as f64
    });
    server.signal(Signal::CONT);
    for stream in &mut streams {
        for n in 0..EACH {
            let kept: pb::LeaseKeepAliveResponse = stream.next().await.expect("lease keep-alive failed").expect("expected a response");
            assert_eq!((kept.id, kept.ttl), (7, 600), "renewal {n}");
        }
    }
    assert_eq!(
        asked("grpc_server_msg_received_total") - before,
        1.0,
        "{} client keep-alives should be coalesced into one",
        2 * EACH
    );
    assert_eq!(asked("grpc_server_started_total"), 1.0, "the proxy should use one upstream stream");

    // A client that half-closes its stream still gets its response, even if it is the only user of the upstream stream.
    drop(streams);
    for _ in 0..20 {
        let mut once = wire.stream(ask::KEEP_ALIVE, request.encode_to_vec().into(), &[]);
        once.half_close();
        let kept: pb::LeaseKeepAliveResponse = once.next().await.expect("lease keep-alive failed").expect("expected a response");
        assert_eq!((kept.id, kept.ttl), (7, 600));
        assert_eq!(once.next::<pb::LeaseKeepAliveResponse>().await.expect("the stream should end without an error"), None);
    }
}

#[test]
fn a_client_may_have_so_many_streams_of_a_proxy() {
    let folder = TempDir::new("proxy-streams");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &["--max-concurrent-streams=7"]);
    let settings = frames::announced(proxy.address());
    assert!(settings.windows(6).any(|setting| setting == [0, 3, 0, 0, 0, 7]), "{settings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_keeps_to_the_limits_that_it_is_given() {
    let folder = TempDir::new("proxy-limits");
    let server = member(&folder);
    let start = |flags: &[&str]| proxy(&server.client_address(), flags);
    let small = start(&["--max-send-bytes=1000", "--max-recv-bytes=1000", "--experimental-enable-grpc-logging"]);
    let (through, direct) = (Wire::connect(&small.url()).await, Wire::connect(&server.client_url()).await);
    let large = ask::put("large", &"v".repeat(2000));
    let sent: Result<pb::PutResponse, _> = through.unary(ask::PUT, &large).await;
    assert!(sent.expect_err("an oversized request should fail").message().starts_with("trying to send message larger than max"));
    assert!(
        small.wait_for_log("\"code\":\"ResourceExhausted\",\"method\":\"/etcdserverpb.KV/Put\""),
        "{}",
        small.log()
    );
    let _: pb::PutResponse = direct.unary(ask::PUT, &large).await.expect("put failed");
    let read: Result<pb::RangeResponse, _> = through.unary(ask::RANGE, &ask::get("large")).await;
    assert!(read.expect_err("an oversized response should fail").message().starts_with("grpc: received message larger than max"));

    let open = [frames::greeting(), frames::call(1, ask::WATCH, &[])].concat();
    let pings = [&open[..], &frames::ping().repeat(10)].concat();
    let told = |proxy: &Proxy, patience| frames::fate(proxy.address(), &pings, patience).goaway.map(|(_, why)| why);
    assert_eq!(told(&small, PATIENCE).as_deref(), Some("too_many_pings"));
    // These flags allow frequent client pings, but a client that ignores the proxy's pings is disconnected.
    let strict =
        start(&["--grpc-keepalive-min-time=1ns", "--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"]);
    assert_eq!(told(&strict, Duration::from_millis(500)), None);
    assert!(frames::fate(strict.address(), &open, PATIENCE).closed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leased_key_is_read_without_the_cluster_and_given_to_the_proxy_that_writes_it() {
    let folder = TempDir::new("proxy-leasing");
    let server = member(&folder);
    let flags = ["--experimental-leasing-prefix=leases/", "--namespace=team/"];
    let (one, other) = (proxy(&server.client_address(), &flags), proxy(&server.client_address(), &flags));
    let (one, other) = (Wire::connect(&one.url()).await, Wire::connect(&other.url()).await);
    let read = async |wire: &Wire| {
        let found: Result<pb::RangeResponse, _> = wire.unary(ask::RANGE, &ask::get("a")).await;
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
    let leased: Result<pb::RangeResponse, _> = outside.unary(ask::RANGE, &ask::get("team/leases/a")).await;
    assert_eq!(leased.expect("range request failed").count, 1);
    put(&other, "a", "2").await;
    assert_eq!((read(&one).await, read(&other).await), (is("2"), is("2")));
    let put_a = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(ask::put("a", "3"))) };
    let txn = ask::txn(vec![ask::value_is("a", "2")], vec![put_a], Vec::new());
    let done: Result<pb::TxnResponse, _> = other.unary(ask::TXN, &txn).await;
    assert!(done.expect("transaction failed").succeeded);
    let deleted: Result<pb::DeleteRangeResponse, _> = one.unary(ask::DELETE, &ask::delete("a", "\0")).await;
    assert_eq!(deleted.expect("delete failed").deleted, 1);
    assert_eq!((read(&one).await, read(&other).await), (None, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_is_seen_by_nobody_in_it() {
    let folder = TempDir::new("proxy-namespace");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &["--namespace=team/"]);
    let (inside, outside) = (Wire::connect(&proxy.url()).await, Wire::connect(&server.client_url()).await);
    put(&outside, "tea", "x").await;
    put(&outside, "team0", "x").await;
    put(&inside, "a", "b").await;
    let request = pb::WatchCreateRequest { start_revision: 1, prev_kv: true, ..ask::watch("", "\0") };
    let mut events = watch(&inside, request).await;
    put(&inside, "a", "c").await;
    let mut seen = Vec::new();
    while seen.len() < 2 {
        seen.extend(next(&mut events).await.events);
    }
    assert!(seen.iter().all(|event| event.kv.as_ref().is_some_and(|kv| kv.key == "a")), "{seen:?}");
    assert_eq!(seen[1].prev_kv.as_ref().map(|kv| (&kv.key[..], &kv.value[..])), Some((&b"a"[..], &b"b"[..])));
    let all: Result<pb::RangeResponse, _> = inside.unary(ask::RANGE, &ask::everything()).await;
    let keys: Vec<_> = all.expect("range request failed").kvs.into_iter().map(|kv| kv.key).collect();
    assert_eq!(keys, ["a"]);
    let (pieces, end) = inside.collect::<_, pb::RangeStreamResponse>(ask::RANGE_STREAM, &ask::everything()).await;
    end.expect("range stream failed");
    let listed = pieces.into_iter().filter_map(|piece| piece.range_response).flat_map(|range| range.kvs);
    assert_eq!(listed.map(|kv| kv.key).collect::<Vec<_>>(), ["a"]);
    let found: Result<pb::RangeResponse, _> = outside.unary(ask::RANGE, &ask::get("team/a")).await;
    assert_eq!(found.expect("range request failed").count, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_in_pieces_pass() {
    let folder = TempDir::new("proxy-pieces");
    let server = member(&folder);
    let proxy = proxy(&server.client_address(), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    put(&wire, "a", "b").await;
    let (pieces, end) = wire.collect::<_, pb::RangeStreamResponse>(ask::RANGE_STREAM, &ask::everything()).await;
    end.expect("range stream failed");
    assert_eq!(
        pieces.into_iter().filter_map(|piece| piece.range_response).map(|range| range.kvs.len()).sum::<usize>(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn proxies_find_each_other_and_stand_for_the_members() {
    let folder = TempDir::new("proxy-register");
    let server = member(&folder);
    let start = |address: &str| {
        let own = format!("--advertise-client-url={address}");
        proxy(&server.client_address(), &[&own, "--resolver-prefix=proxies", "--resolver-ttl=2"])
    };
    let (one, two) = (start("one.example:1"), start("two.example:2"));
    let wire = Wire::connect(&one.url()).await;
    let shown = async || {
        let list: Result<pb::MemberListResponse, _> =
            wire.unary(ask::MEMBER_LIST, &pb::MemberListRequest::default()).await;
        let mut urls: Vec<String> = list.expect("list request failed").members.into_iter().flat_map(|m| m.client_ur_ls).collect();
        urls.sort();
        urls
    };
    let end = Instant::now() + PATIENCE;
    while shown().await != ["one.example:1", "two.example:2"] {
        assert!(Instant::now() < end, "{:?}", shown().await);
    }
    let outside = Wire::connect(&server.client_url()).await;
    let found: Result<pb::RangeResponse, _> = outside.unary(ask::RANGE, &ask::get("proxies/two.example:2")).await;
    let found = found.expect("range request failed").kvs.remove(0);
    let value = String::from_utf8_lossy(&found.value).into_owned();
    assert!(value.starts_with("{\"Op\":0,\"Addr\":\"two.example:2\",\"Metadata\":\"{\\\"name\\\":"), "{value}");
    assert_ne!(found.lease, 0);
    drop(two);
    while shown().await != ["one.example:1"] {
        assert!(Instant::now() < end, "{:?}", shown().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn health_and_metrics_are_the_clusters_and_its_own() {
    let folder = TempDir::new("proxy-web");
    let server = member(&folder);
    let metrics = format!("127.0.0.1:{}", oxetcd_tests::process::free_ports().0);
    let extra = format!("--metrics-addr=http://{metrics}");
    let proxy = proxy(&server.client_address(), &[&extra, "--enable-pprof", "--advertise-client-url=127.0.0.1:1"]);
    for address in [proxy.address(), &metrics] {
        let healthy = web::send(address, "GET", "/health", &[], "");
        assert_eq!((healthy.status, healthy.body.as_str()), (200, "{\"health\":\"true\",\"reason\":\"\"}"));
        assert_eq!(web::send(address, "POST", "/health", &[], "").status, 405);
        assert_eq!(figure(address, "/metrics", "etcd_server_has_leader"), 1.0);
        assert!(figure(address, "/proxy/metrics", "etcd_grpc_proxy_cache_hits_total") >= 0.0);
        // The proxy's own health check fails, because nothing listens at its advertised URL.
        let own = web::send(address, "GET", "/proxy/health", &[], "");
        assert_eq!(own.status, 503, "{}", own.body);
        assert!(own.body.contains("\"health\":\"false\",\"reason\":\"GET ERROR:"), "{}", own.body);
        assert_eq!(web::send(address, "GET", "/nothing", &[], "").status, 404);
    }
    assert_eq!(web::send(proxy.address(), "GET", "/debug/pprof/", &[], "").status, 200);
    server.kill();
    let ill = web::send(proxy.address(), "GET", "/health", &[], "");
    assert_eq!(ill.status, 503);
    assert!(ill.body.contains("context deadline exceeded"), "{}", ill.body);
    assert_eq!(web::send(proxy.address(), "GET", "/metrics", &[], "").status, 500);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_come_are_found_where_the_proxy_looks_for_them() {
    let folder = TempDir::for_cluster("proxy-sync");
    let mut seats = Seats::found(&vec![our_etcd(); 3], &folder.join("cluster"), &[]);
    // Configure the proxy with only one of the three members.
    let proxy = proxy(&seats.url(0), &["--endpoints-auto-sync-interval=20ms"]);
    let wire = Wire::connect(&proxy.url()).await;
    assert!(proxy.wait_for_log("set etcd endpoints by autoSync"), "{}", proxy.log());
    let all = || seats.urls().iter().all(|url| proxy.log().contains(url.as_str()));
    until("the proxy has discovered all three members", all);
    seats.kill(0);
    put_somehow(&wire, 1).await;
}

/// The proxy may reach a member with a stale member list, so it always tries a linearizable MemberList first. Without a quorum, it falls back to a serializable one if the client allows that.
#[tokio::test(flavor = "multi_thread")]
async fn members_are_listed_by_a_majority_if_there_is_one() {
    const ASKED: &str = "grpc_server_started_total{grpc_method=\"MemberList\",grpc_service=\"etcdserverpb.Cluster\",grpc_type=\"unary\"}";
    let folder = TempDir::for_cluster("proxy-members");
    let mut seats = Seats::found(&vec![our_etcd(); 3], &folder.join("cluster"), &[]);
    let proxy = proxy(&seats.url(0), &["--advertise-client-url="]);
    let wire = Wire::connect(&proxy.url()).await;
    seats.kill(1);
    seats.kill(2);
    let before = figure(&seats.server(0).client_address(), "/metrics", ASKED);
    let any = pb::MemberListRequest { linearizable: false };
    let listed: Result<pb::MemberListResponse, Status> = wire.unary(ask::MEMBER_LIST, &any).await;
    assert_eq!(listed.expect("failed to list members").members.len(), 3);
    let asked = figure(&seats.server(0).client_address(), "/metrics", ASKED) - before;
    assert!(asked >= 2.0, "expected at least two upstream MemberList calls, got {asked}");
    let newest = pb::MemberListRequest { linearizable: true };
    let soon = [("grpc-timeout", "2S")];
    let answer = wire.bytes(ask::MEMBER_LIST, newest.encode_to_vec().into(), &soon).await;
    assert!(answer.is_err(), "a linearizable MemberList should fail without a quorum, got {answer:?}");
}

/// The proxy must route MoveLeader to the leader, because only the leader accepts it and proxy clients cannot choose a member.
#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_handed_over_through_a_proxy_that_asks_a_follower() {
    let folder = TempDir::for_cluster("proxy-leaders");
    let seats = Seats::found(&vec![our_etcd(); 3], &folder.join("cluster"), &[]);
    seats.let_lead(0).await;
    let proxy = proxy(&seats.url(1), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    let (request, end) = (pb::MoveLeaderRequest { target_id: seats.id(2).await }, Instant::now() + PATIENCE);
    // Retry on failure, because a slow disk can delay a vote past the leadership transfer timeout.
    while seats.leader().await != 2 {
        let moved: Result<pb::MoveLeaderResponse, Status> = wire.unary(ask::MOVE_LEADER, &request).await;
        assert!(moved.is_ok() || Instant::now() < end, "{moved:?}");
    }
}

/// Only keepalive pings let the proxy detect a hung member, because the connection stays open and an idle watch expects no traffic.
#[tokio::test(flavor = "multi_thread")]
async fn watchers_leave_a_member_that_hangs_where_the_proxy_pings_it() {
    let folder = TempDir::for_cluster("proxy-pings");
    let seats = Seats::found(&vec![our_etcd(); 3], &folder.join("cluster"), &[]);
    let all = [seats.url(0), seats.url(1), seats.url(2)].join(",");
    let pings = ["--dial-keepalive-time=10s", "--dial-keepalive-timeout=3s"];
    let trusting = proxy(&all, &[]);
    let watchers = |n: usize| figure(&seats.server(n).client_address(), "/metrics", WATCHERS);
    let other = Wire::connect(&trusting.url()).await;
    let mut stays = watch(&other, ask::watch("key", "")).await;
    let end = Instant::now() + PATIENCE;
    // A proxy uses the member that responds first. Restart the second proxy until both use the same member.
    let (_pinging, mut moves, hanging) = loop {
        assert!(Instant::now() < end, "the two proxies never chose the same member");
        let pinging = proxy(&all, &pings);
        let mut moves = watch(&Wire::connect(&pinging.url()).await, ask::watch("key", "")).await;
        let revision = put_somehow(&other, 0).await;
        for stream in [&mut stays, &mut moves] {
            while revisions(stream, 1).await.last() != Some(&revision) {}
        }
        if let Some(host) = (0..3).find(|n| watchers(*n) == 2.0) {
            break (pinging, moves, host);
        }
    };
    seats.server(hanging).pause();
    let revision = put_somehow(&seats.steady((hanging + 1) % 3), 1).await;
    assert!(revisions(&mut moves, 1).await[0] <= revision);
    let told: Result<Option<pb::WatchResponse>, _> = stays.next_within(Duration::from_millis(100)).await;
    assert!(told.is_err(), "{told:?}");
    seats.server(hanging).signal(Signal::CONT);
    assert!(revisions(&mut stays, 1).await[0] <= revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_wants_a_leader_is_told_that_there_is_none() {
    let folder = TempDir::for_cluster("proxy-leader");
    let mut seats = Seats::found(&vec![our_etcd(); 3], &folder.join("cluster"), &[]);
    let proxy = proxy(&seats.url(0), &[]);
    let wire = Wire::connect(&proxy.url()).await;
    put_somehow(&wire, 0).await;
    let open = |metadata| {
        let create = prost::Message::encode_to_vec(&ask::create(ask::watch("key", "")));
        wire.stream(ask::WATCH, create.into(), metadata)
    };
    let (mut patient, mut demanding) = (open(&[]), open(&[("hasleader", "true")]));
    for stream in [&mut patient, &mut demanding] {
        assert!(next(stream).await.created);
    }
    seats.kill(1);
    seats.kill(2);
    let told: Result<Option<pb::WatchResponse>, _> = demanding.next_within(PATIENCE).await;
    let status = told.expect_err("the stream should end with an error");
    assert_eq!((status.code() as i32, status.message()), (14, "etcdserver: no leader"));
    seats.start_these(&[1, 2]);
    let revision = put_somehow(&wire, 1).await;
    // Skip earlier events, because failed put attempts may also have been applied.
    while revisions(&mut patient, 1).await.last() != Some(&revision) {}
}
