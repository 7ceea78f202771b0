//! Tests that a member stays below `--memory-limit`, whatever its clients do.

use super::assert_serves;
use super::memory::gzip;
use crate::tools::wait_until;
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::frames::{
    HEADERS, RawConnection, WINDOW_UPDATE, call, frame, message_frames, preface_and_settings,
    stream_window,
};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use prost::Message as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::{Code, Status};

const LIMIT_MIB: u64 = 512;
/// How long the member's peak memory must stay the same before an attack counts as absorbed.
const SETTLE_TIME: Duration = Duration::from_secs(3);

fn start(dir: &TempDir, limit_mib: u64) -> Server {
    let limit = format!("--memory-limit={limit_mib}MiB");
    Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[&limit]).start()
}

fn assert_below_limit(server: &Server, attack: &str) {
    let peak_mib = server.memory_peak_kib() >> 10;
    println!("{attack}: {peak_mib} MiB");
    assert!(peak_mib < LIMIT_MIB, "{attack} made the member grow to {peak_mib} MiB");
}

async fn put(client: &Wire, key: &str, value: &str) -> Result<pb::PutResponse, Status> {
    client.unary(request::PUT, &request::put(key, value)).await
}

/// Calls that a client sends on each of several connections, without ever reading.
struct Attack {
    name: &'static str,
    connections: u32,
    streams: u32,
    /// Returns the frames of a call, given its stream ID and its number in the whole attack.
    frames: Box<dyn Fn(u32, u32) -> Vec<u8>>,
}

impl Attack {
    fn unary(name: &'static str, connections: u32, path: &'static str, body: Vec<u8>) -> Attack {
        let frames =
            move |id, _| [call(id, path, &[]), message_frames(id, false, &body, true)].concat();
        Attack { name, connections, streams: 800 / connections, frames: Box::new(frames) }
    }

    fn compressed(name: &'static str, path: &'static str, body: &[u8]) -> Attack {
        let body = gzip(body);
        let frames = move |id, _| {
            let headers = call(id, path, &[("grpc-encoding", "gzip")]);
            [headers, message_frames(id, true, &body, true)].concat()
        };
        Attack { name, connections: 4, streams: 100, frames: Box::new(frames) }
    }

    /// Sends the calls, and returns the open connections.
    fn launch(&self, server: &Server) -> Vec<RawConnection> {
        let connect = |connection: u32| {
            let mut bytes = Vec::new();
            for stream in 0..self.streams {
                bytes.extend((self.frames)(2 * stream + 1, connection * self.streams + stream));
            }

            let mut connection = RawConnection::open_unread(&server.client_address());
            connection.send(&bytes);
            connection
        };
        (0..self.connections).map(connect).collect()
    }
}

/// Returns attacks that fill the budgets for requests, streams and watchers.
fn request_attacks() -> Vec<Attack> {
    let unfinished = |id, _| {
        let mut frames = message_frames(id, false, &vec![7; 1_000_000], true);
        frames.pop();
        [call(id, request::PUT, &[]), frames].concat()
    };
    // The first call adds a field of 4 KB to the HPACK table, and the others repeat it.
    let large_headers = |id, _| {
        let first = [&b"\x40\x01x\x7f\xa1\x1e"[..], &[b'v'; 4000]].concat();
        let more = if id == 1 { first } else { vec![0xbe; 1000] };
        frame(HEADERS, 4, id, &[&call(id, request::RANGE, &[])[9..], &more].concat())
    };
    let idle = |id, _| call(id, request::WATCH, &[]);
    let small_watchers = |id, _| {
        let create = request::create(request::watch("idle", "")).encode_to_vec();
        let creates = message_frames(id, false, &create, false).repeat(3);
        [call(id, request::WATCH, &[]), creates].concat()
    };
    // This is nearly the largest watcher that is not counted.
    let medium_watcher = |id, n| {
        let key = format!("{n:03700}");
        let create = request::create(request::watch(&key, "")).encode_to_vec();
        [call(id, request::WATCH, &[]), message_frames(id, false, &create, false)].concat()
    };
    let large_watcher = request::create(request::watch(&"k".repeat(2_000_000), ""));
    let long_lock = api::pb::v3lockpb::LockRequest { name: vec![b'n'; 100_000].into(), lease: 0 };
    let long_locks =
        Attack::compressed("long lock names", "/v3lockpb.Lock/Lock", &long_lock.encode_to_vec());

    vec![
        Attack {
            name: "unfinished puts",
            connections: 800,
            streams: 1,
            frames: Box::new(unfinished),
        },
        Attack {
            name: "large headers",
            connections: 8,
            streams: 100,
            frames: Box::new(large_headers),
        },
        Attack { name: "idle streams", connections: 50, streams: 2000, frames: Box::new(idle) },
        Attack {
            name: "small watchers",
            connections: 25,
            streams: 2000,
            frames: Box::new(small_watchers),
        },
        Attack {
            name: "medium watchers",
            connections: 200,
            streams: 250,
            frames: Box::new(medium_watcher),
        },
        Attack::compressed("empty operations", request::TXN, &b"\x12\x00".repeat(100_000)),
        Attack::compressed("large watchers", request::WATCH, &large_watcher.encode_to_vec()),
        Attack { streams: 1000, ..long_locks },
    ]
}

/// Returns attacks that leave responses unread. They need keys `k00` to `k23` of 1 MB each.
fn response_attacks() -> Vec<Attack> {
    let list = request::all_keys().encode_to_vec();
    let txn = |ops| request::txn(vec![], ops, vec![]).encode_to_vec();
    let write = vec![request::put("a", "b").op(), request::all_keys().op()];
    let copy = pb::PutRequest { ignore_value: true, ..request::put("k00", "") };

    // Each watcher has another range, so that they share no events.
    let history = |id, n| {
        let watch = request::watch("k", &format!("l{n}"));
        let watch = pb::WatchCreateRequest { start_revision: 2 + i64::from(n % 20), ..watch };
        let body = request::create(watch).encode_to_vec();
        [call(id, request::WATCH, &[]), message_frames(id, false, &body, false)].concat()
    };

    vec![
        Attack::unary("gets", 800, request::TXN, txn(vec![request::get("k00").op()])),
        Attack::unary("lists", 100, request::RANGE, list.clone()),
        Attack::unary("range streams", 100, request::RANGE_STREAM, list),
        Attack::unary("transactions", 20, request::TXN, txn(vec![request::all_keys().op()])),
        Attack::unary("write results", 2, request::TXN, txn(write)),
        Attack::unary("copied values", 4, request::PUT, copy.encode_to_vec()),
        Attack::unary("snapshots", 4, request::SNAPSHOT, Vec::new()),
        Attack { name: "watch history", connections: 20, streams: 50, frames: Box::new(history) },
    ]
}

/// Waits until the member's peak memory stops growing, or passes the limit.
async fn settle(server: &Server) {
    settle_for(server, SETTLE_TIME).await;
}

async fn settle_for(server: &Server, time: Duration) {
    let mut peak_mib = 0;
    while peak_mib < LIMIT_MIB && peak_mib != server.memory_peak_kib() >> 10 {
        peak_mib = server.memory_peak_kib() >> 10;
        tokio::time::sleep(time).await;
    }
}

async fn assert_survives(name: &str, attacks: &[Attack]) {
    let dir = TempDir::new("memory-limit");
    let server = start(&dir, LIMIT_MIB);
    let client = Wire::connect(&server.client_url()).await;
    for n in 0..24 {
        put(&client, &format!("k{n:02}"), &"v".repeat(1_000_000)).await.unwrap();
    }

    let connections: Vec<_> = attacks.iter().map(|attack| attack.launch(&server)).collect();
    settle(&server).await;
    assert_below_limit(&server, name);
    assert!(!server.log().contains("FLOW_CONTROL_ERROR"), "{name} did not reach the member");

    drop(connections);
    let client = Wire::retrying(&server.client_url());
    let _: pb::RangeResponse = client.unary(request::RANGE, &request::get("a")).await.unwrap();
}

#[tokio::test]
async fn each_attack_stays_below_the_limit() {
    oxetcd_e2e::long_test!();
    for attack in request_attacks().into_iter().chain(response_attacks()) {
        assert_survives(attack.name, &[attack]).await;
    }
}

#[tokio::test]
async fn all_attacks_together_stay_below_the_limit() {
    oxetcd_e2e::long_test!();
    let mut attacks = response_attacks();
    attacks.extend(request_attacks());

    assert_survives("all attacks", &attacks).await;
}

/// A flood is admitted by its reservations before its streams allocate, so the member would
/// otherwise pass its limit by the difference.
#[test]
fn idle_watch_streams_use_no_more_than_they_reserve() {
    /// What `docs/reference/limits.md` states for an open call, and about 250 bytes for its
    /// headers.
    const RESERVED_BYTES: f64 = 12.25 * 1024.0;

    let dir = TempDir::new("stream-cost");
    let server = start(&dir, LIMIT_MIB);
    let metric = |series| {
        let (_, page) = oxetcd_e2e::http::get(&server.client_address(), "/metrics");
        oxetcd_e2e::scrape::value(&page, series).unwrap()
    };
    let frames = Box::new(|id, _| call(id, request::WATCH, &[]));
    let attack = Attack { name: "idle streams", connections: 2, streams: 2000, frames };
    let open_up_to = |total: f64| {
        let connections = attack.launch(&server);
        wait_until("all streams", || {
            (metric("etcd_debugging_mvcc_watch_stream_total") == total).then_some(())
        });
        (connections, metric("go_memstats_alloc_bytes"))
    };

    // The first streams also pay for what each thread allocates once.
    let (_first, bytes_before) = open_up_to(4000.0);
    let (_second, bytes_after) = open_up_to(8000.0);

    let bytes_per_stream = (bytes_after - bytes_before) / 4000.0;
    println!("{bytes_per_stream} bytes per stream");
    assert!(
        (1024.0..RESERVED_BYTES).contains(&bytes_per_stream),
        "{bytes_per_stream} bytes per stream"
    );
}

#[tokio::test]
async fn lists_of_a_large_lease_stay_below_the_limit() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("lease-lists");
    let server = start(&dir, LIMIT_MIB);
    let client = Wire::connect(&server.client_url()).await;
    grant(&client, 1, 3600).await;
    fill_lease(&client, 1, 400).await;

    let list = pb::LeaseTimeToLiveRequest { id: 1, keys: true }.encode_to_vec();
    let attack = Attack::unary("lease lists", 100, "/etcdserverpb.Lease/LeaseTimeToLive", list);
    let _connections = attack.launch(&server);

    settle(&server).await;
    assert_below_limit(&server, attack.name);
}

#[tokio::test]
async fn json_lists_of_small_keys_succeed_below_the_limit() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("json-lists");
    let server = start(&dir, LIMIT_MIB);
    fill_lease(&Wire::connect(&server.client_url()).await, 0, 800).await;

    let list = || {
        let response = std::io::read_to_string(request_json_list(&server)).unwrap();
        assert!(response.contains(r#""count":"102400""#), "{} bytes", response.len());
    };
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(list);
        }
    });

    assert_below_limit(&server, "JSON lists");

    let _unread: Vec<_> = (0..16).map(|_| request_json_list(&server)).collect();
    settle(&server).await;
    assert_below_limit(&server, "unread JSON lists");
}

/// Requests all keys as JSON, and returns the connection on which the response arrives.
fn request_json_list(server: &Server) -> TcpStream {
    let mut tcp = TcpStream::connect(server.client_address()).unwrap();
    tcp.set_read_timeout(Some(Duration::from_secs(600))).unwrap();

    let json = r#"{"key":"AA==","range_end":"AA=="}"#;
    let length = json.len();
    write!(tcp, "POST /v3/kv/range HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{json}").unwrap();
    tcp
}

/// Attaches 740,000 keys to 200 leases, and sends the revocations of all at once.
async fn revoke_large_leases(server: &Server) -> Vec<RawConnection> {
    let client = Wire::connect(&server.client_url()).await;
    for lease in 1..=200 {
        grant(&client, lease, 3600).await;
        fill_lease(&client, lease, 29).await;
    }

    let revoke = |id, n| {
        let body = pb::LeaseRevokeRequest { id: i64::from(n) + 1 }.encode_to_vec();
        let headers = call(id, "/etcdserverpb.Lease/LeaseRevoke", &[]);
        [headers, message_frames(id, false, &body, true)].concat()
    };
    let attack =
        Attack { name: "revocations", connections: 1, streams: 200, frames: Box::new(revoke) };
    attack.launch(server)
}

#[tokio::test]
async fn revoking_many_large_leases_at_once_stays_below_the_limit() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("lease-revocations");
    let server = start(&dir, LIMIT_MIB);
    let _connections = revoke_large_leases(&server).await;

    settle(&server).await;
    assert_below_limit(&server, "revocations");
}

#[tokio::test]
async fn replay_of_many_large_revocations_stays_below_the_limit() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("replayed-revocations");
    let server = start(&dir, LIMIT_MIB);
    let _connections = revoke_large_leases(&server).await;

    // Crash when the revocations are in the WAL, but few of them have been applied.
    let client = Wire::connect(&server.client_url()).await;
    let progress = async { while count_keys(&client).await > 680_000 {} };
    tokio::time::timeout(RPC_TIMEOUT, progress).await.unwrap();
    let launch = server.launch().clone();
    server.kill();

    let server = launch.with_flags(&["--memory-limit=384MiB"]).start();
    settle(&server).await;

    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(peak_mib < 384, "the member grew to {peak_mib} MiB");
    assert_eq!(count_keys(&Wire::connect(&server.client_url()).await).await, 0);
}

async fn count_keys(client: &Wire) -> i64 {
    let count = pb::RangeRequest { count_only: true, serializable: true, ..request::all_keys() };
    let response: pb::RangeResponse = client.unary(request::RANGE, &count).await.unwrap();
    response.count
}

#[tokio::test]
async fn expiry_of_many_large_leases_stays_below_the_limit() {
    /// Many times as long as it takes to fill the leases between two renewals.
    const TTL_SECONDS: i64 = 150;

    oxetcd_e2e::long_test!();
    let dir = TempDir::new("lease-expiry");
    let server = start(&dir, 256);
    let client = Wire::connect(&server.client_url()).await;
    for lease in 1..=100 {
        grant(&client, lease, TTL_SECONDS).await;
    }
    for lease in 1..=100 {
        fill_lease(&client, lease, 29).await;

        // All leases must expire together, however long the filling takes.
        if lease % 10 == 0 {
            renew(&client, 1..=100).await;
        }
    }

    let count = pb::RangeRequest { count_only: true, ..request::all_keys() };
    let expiry = async {
        while client.unary::<_, pb::RangeResponse>(request::RANGE, &count).await.unwrap().count > 0
        {
            tokio::time::sleep(SETTLE_TIME).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(2 * TTL_SECONDS as u64), expiry).await.unwrap();

    settle(&server).await;
    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(peak_mib < 256, "the member grew to {peak_mib} MiB");
}

async fn grant(client: &Wire, id: i64, ttl: i64) {
    let grant = pb::LeaseGrantRequest { id, ttl };
    let _: pb::LeaseGrantResponse =
        client.unary("/etcdserverpb.Lease/LeaseGrant", &grant).await.unwrap();
}

async fn renew(client: &Wire, ids: impl Iterator<Item = i64>) {
    for id in ids {
        let keepalive = pb::LeaseKeepAliveRequest { id };
        let renewed: pb::LeaseKeepAliveResponse =
            client.unary(request::KEEP_ALIVE, &keepalive).await.unwrap();
        assert!(renewed.ttl > 0, "lease {id} has expired");
    }
}

/// Attaches 128 keys to a lease in each of `batches` transactions.
async fn fill_lease(client: &Wire, lease: i64, batches: usize) {
    for batch in 0..batches {
        let key = |n| format!("{batch:010}/{lease:010}/{n:010}");
        let puts = (0..128).map(|n| pb::PutRequest { lease, ..request::put(&key(n), "") }.op());
        let txn = request::txn(vec![], puts.collect(), vec![]);
        let _: pb::TxnResponse = client.unary(request::TXN, &txn).await.unwrap();
    }
}

#[tokio::test]
async fn flood_of_large_puts_and_a_restart_stay_below_the_limit() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("memory-flood");
    let server = start(&dir, LIMIT_MIB);
    let value: Arc<str> = "v".repeat(1_000_000).into();

    let mut clients = JoinSet::new();
    for n in 0..300 {
        let client = Wire::connect(&server.client_url()).await;
        let value = value.clone();
        clients.spawn(async move {
            let mut accepted = 0;
            for _ in 0..5 {
                accepted += u32::from(put(&client, &n.to_string(), &value).await.is_ok());
            }
            accepted
        });
    }
    let accepted: u32 = clients.join_all().await.into_iter().sum();

    assert!(accepted >= 100, "only {accepted} puts were accepted");
    assert_below_limit(&server, &format!("{accepted} of 1500 large puts"));

    let mut launch = server.launch().clone();
    server.kill();
    let server = launch.start();
    assert_serves(&server, "a restart").await;
    assert_below_limit(&server, "a restart");
}

#[tokio::test]
async fn huge_keys_and_a_restart_stay_below_the_limit() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("huge-keys");
    let server = start(&dir, 256);
    let client = Wire::connect(&server.client_url()).await;

    let padding = "k".repeat(1_000_000);
    for n in 0..70 {
        put(&client, &format!("{n:02}{padding}"), "").await.unwrap();
    }
    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(peak_mib < 256, "the puts made the member grow to {peak_mib} MiB");

    let mut launch = server.launch().clone();
    server.kill();
    let server = launch.start();
    assert_eq!(count_keys(&Wire::connect(&server.client_url()).await).await, 70);

    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(peak_mib < 256, "the restart made the member grow to {peak_mib} MiB");
}

/// Returns the bytes in the send queues of the member's client connections.
fn kernel_send_bytes(server: &Server) -> u64 {
    let port = format!(":{:04X}", server.launch().client_port);

    let mut total = 0;
    for line in std::fs::read_to_string("/proc/net/tcp").unwrap().lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (send_queue, _) = fields[4].split_once(':').unwrap();
        if fields[1].ends_with(&port) {
            total += u64::from_str_radix(send_queue, 16).unwrap();
        }
    }
    total
}

#[tokio::test]
async fn unread_responses_do_not_fill_the_kernel_buffers() {
    const WINDOW_BYTES: u32 = 1 << 30;

    oxetcd_e2e::long_test!();
    let dir = TempDir::new("socket-buffers");
    let server = start(&dir, LIMIT_MIB);
    let client = Wire::connect(&server.client_url()).await;
    put(&client, "k", &"v".repeat(1_000_000)).await.unwrap();

    // Open the HTTP/2 windows, so that only TCP holds the responses back.
    let get = |id, _| {
        let connection_window = frame(WINDOW_UPDATE, 0, 0, &WINDOW_BYTES.to_be_bytes());
        let body = message_frames(id, false, &request::get("k").encode_to_vec(), true);
        [stream_window(WINDOW_BYTES), connection_window, call(id, request::RANGE, &[]), body]
            .concat()
    };
    let attack = Attack { name: "gets", connections: 20, streams: 1, frames: Box::new(get) };
    let _connections = attack.launch(&server);
    settle(&server).await;

    let per_connection = kernel_send_bytes(&server) / 20;
    assert!((1..200_000).contains(&per_connection), "{per_connection} bytes");
}

#[tokio::test]
async fn full_key_index_raises_nospace_until_keys_are_deleted() {
    let dir = TempDir::new("index-limit");
    let server = start(&dir, 128);
    let client = Wire::connect(&server.client_url()).await;

    // Each batch adds half a megabyte of keys, and the index may use 48 MiB.
    let padding = "k".repeat(4000);
    let mut batches = 0;
    let refusal = loop {
        let puts =
            (0..128).map(|n| request::put(&format!("{batches:03}/{n:03}{padding}"), "").op());
        let txn = request::txn(vec![], puts.collect(), vec![]);
        if let Err(status) = client.unary::<_, pb::TxnResponse>(request::TXN, &txn).await {
            break status;
        }

        batches += 1;
        assert!(batches < 200, "the index has no limit");
    };
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
    assert!(batches > 60, "only {batches} batches fit");
    assert!(server.wait_for_log("key index uses over", RPC_TIMEOUT), "{}", server.log());

    // Deleting everything at once would not fit, but deleting it in parts does.
    let delete = async |key: &str, end: &str| {
        client
            .unary::<_, pb::DeleteRangeResponse>(request::DELETE, &request::delete(key, end))
            .await
    };
    assert_eq!(delete("0", "9").await.unwrap_err().code(), Code::ResourceExhausted);

    let mut revision = 0;
    for batch in 0..batches / 2 + 20 {
        let prefix = format!("{batch:03}/");
        let deleted = delete(&prefix, &request::prefix_end(&prefix)).await.unwrap();
        revision = deleted.header.unwrap().revision;
    }
    let _: pb::CompactionResponse =
        client.unary(request::COMPACT, &request::compact(revision)).await.unwrap();

    assert!(server.wait_for_log("alarm disarmed", RPC_TIMEOUT), "{}", server.log());
    assert_serves(&server, "a compaction").await;
}

#[tokio::test]
async fn read_is_refused_only_if_it_would_not_fit_in_an_idle_member() {
    let dir = TempDir::new("response-limit");
    let server = start(&dir, 128);
    let client = Wire::connect(&server.client_url()).await;
    for n in 0..50 {
        put(&client, &format!("k{n:02}"), &"v".repeat(1_000_000)).await.unwrap();
    }

    let list: pb::RangeResponse = client.unary(request::RANGE, &request::all_keys()).await.unwrap();
    assert_eq!(list.kvs.len(), 50);

    let json = r#"{"key":"AA==","range_end":"AA=="}"#;
    let post =
        format!("POST /v3/kv/range HTTP/1.0\r\nContent-Length: {}\r\n\r\n{json}", json.len());
    let (_, body) = oxetcd_e2e::http::exchange(&server.client_address(), &post);
    assert!(body.ends_with(r#"],"count":"50"}"#), "{} bytes", body.len());

    let read_in_txn = async |end| {
        let txn = request::txn(vec![], vec![request::range("k", end).op()], vec![]);
        client.unary::<_, pb::TxnResponse>(request::TXN, &txn).await.map(drop)
    };
    read_in_txn("k20").await.unwrap();
    assert_eq!(read_in_txn("l").await.unwrap_err().code(), Code::ResourceExhausted);

    let (_, metrics) = oxetcd_e2e::http::get(&server.client_address(), "/metrics");
    assert!(metrics.contains(r#"oxetcd_limit_reached_total{limit="request_memory"} 1"#));
    assert!(server.wait_for_log("request_memory", RPC_TIMEOUT), "{}", server.log());
}

/// Each call writes the lock's key again, with its value of 1 MB.
#[tokio::test]
async fn repeated_locks_stop_at_the_quota() {
    const QUOTA_BYTES: i64 = 32 << 20;

    let dir = TempDir::new("repeated-locks");
    let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[&quota]).start();
    let client = Wire::connect(&server.client_url()).await;
    put_lock_key(&client).await;

    let lock = api::pb::v3lockpb::LockRequest { name: "job".into(), lease: 7 }.encode_to_vec();
    let mut calls = JoinSet::new();
    for (client, lock) in std::iter::repeat_n((client.clone(), lock), 300) {
        calls.spawn(async move { client.bytes("/v3lockpb.Lock/Lock", lock.into(), &[]).await });
    }
    assert!(calls.join_all().await.iter().any(Result::is_ok));

    let status: pb::StatusResponse = client.unary(request::STATUS, &()).await.unwrap();
    assert!(status.db_size_in_use < 2 * QUOTA_BYTES, "{status:?}");
}

async fn put_lock_key(client: &Wire) {
    grant(client, 7, 3600).await;
    let put = pb::PutRequest { lease: 7, ..request::put("job/7", &"v".repeat(1_000_000)) };
    let _: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();
}

/// Returns a request for the method `name` that refers to the key of [`put_lock_key`], if it can.
fn costly_request(name: &str) -> Vec<u8> {
    let copy = pb::PutRequest { ignore_value: true, prev_kv: true, ..request::put("job/7", "") };
    let copy = pb::PutRequest { ignore_lease: true, ..copy };
    let history = pb::WatchCreateRequest { start_revision: 1, ..request::watch("job/7", "") };

    match name {
        "Range" | "RangeStream" => request::all_keys().encode_to_vec(),
        "Put" => copy.encode_to_vec(),
        "Txn" => request::txn(vec![], vec![copy.op()], vec![]).encode_to_vec(),
        "Watch" => request::create(history).encode_to_vec(),
        "Lock" | "Campaign" | "Leader" | "Observe" => {
            api::pb::v3lockpb::LockRequest { name: "job".into(), lease: 7 }.encode_to_vec()
        }
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn flood_of_any_method_or_path_stays_below_the_limit() {
    const SMALL_LIMIT_MIB: u64 = 256;
    const PATHS: [&str; 6] = ["metrics", "health", "livez", "readyz", "version", "debug/vars"];

    oxetcd_e2e::long_test!();
    let mut floods = Vec::new();
    for method in metrics::methods() {
        let path = method.path();
        let body = costly_request(path.rsplit('/').next().unwrap());
        let frames = |id| [call(id, &path, &[]), message_frames(id, false, &body, true)].concat();
        let calls = (1..200).step_by(2).flat_map(frames).collect();
        floods.push((path, 10, [preface_and_settings(), stream_window(1), calls].concat()));
    }
    for path in PATHS {
        let get = format!("GET /{path} HTTP/1.1\r\nHost: a\r\n\r\n");
        floods.push((path.into(), 900, get.repeat(2).into()));
    }
    for (path, json) in [
        ("kv/range", r#"{"key":"am9iLzc="}"#),
        ("kv/put", r#"{"key":"am9iLzc=","ignore_value":true,"prev_kv":true}"#),
        ("watch", r#"{"create_request":{"key":"am9iLzc=","start_revision":1}}"#),
        ("election/observe", r#"{"name":"am9i"}"#),
        ("maintenance/snapshot", "{}"),
    ] {
        let post =
            format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{json}", json.len());
        floods.push((path.into(), 500, post.into()));
    }

    let mut failures = Vec::new();
    for (name, connections, input) in floods {
        let dir = TempDir::new("flood");
        let server = start(&dir, SMALL_LIMIT_MIB);
        put_lock_key(&Wire::connect(&server.client_url()).await).await;

        let connect = |_| {
            let mut tcp = TcpStream::connect(server.client_address()).unwrap();
            let _ = tcp.write_all(&input);
            tcp
        };
        let _connections: Vec<_> = (0..connections).map(connect).collect();
        settle_for(&server, SETTLE_TIME / 6).await;

        // The limit leaves out the code, which in a debug build would take most of the reserve.
        let code_kib = oxetcd_e2e::process::mapped_files_kib(server.pid());
        let peak_mib = (server.memory_peak_kib() - code_kib) >> 10;
        println!("{name}: {peak_mib} MiB, and {} MiB of code", code_kib >> 10);
        if peak_mib >= SMALL_LIMIT_MIB {
            failures.push((name, peak_mib));
        }
    }
    assert_eq!(failures, []);
}

#[tokio::test]
async fn metrics_are_served_while_small_connections_fill_the_memory() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();

    let dir = TempDir::new("crowded-metrics");
    let server = start(&dir, 128);
    let watch = |id, _| call(id, request::WATCH, &[]);
    let crowd = Attack { name: "watches", connections: 1, streams: 3, frames: Box::new(watch) };

    let no_eviction = r#"oxetcd_limit_reached_total{limit="memory_eviction"} 0"#;
    let mut connections = Vec::new();
    let mut crowded_scrapes = 0;
    while crowded_scrapes < 20 {
        assert!(connections.len() < 4000, "no connection was closed");
        connections.extend((0..50).flat_map(|_| crowd.launch(&server)));

        let (status, metrics) = oxetcd_e2e::http::get(&server.client_address(), "/metrics");
        assert!(status.contains("200 OK"), "{status}");
        crowded_scrapes += u32::from(!metrics.contains(no_eviction));
    }
}
