//! Floods a member of 256 MiB, which must neither exceed that nor refuse what fits.

use super::assert_serves;
use super::memory::gzip;
use crate::tools::wait_until;
use api::pb::etcdserverpb as pb;
use api::pb::v3lockpb::LockRequest;
use oxetcd_e2e::cgroup::MemoryGroup;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::frames::{DATA, RST_STREAM, RawConnection, call, frame, message_frames};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Server, mapped_files_kib};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::{RPC_TIMEOUT, Wire};
use prost::Message as _;
use std::io::{Read as _, Write as _};
use std::time::Duration;

const LIMIT: &str = "--memory-limit=256MiB";
const LOCK: &str = "/v3lockpb.Lock/Lock";
const LEASE: i64 = 7;
const TOO_LARGE: &str = "the request needs more memory than the server has";

fn start(dir: &TempDir, limit: &str) -> Server {
    Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[limit]).start()
}

/// Returns the peak memory without the code, which in a debug build would take the reserve.
fn peak_mib(server: &Server) -> u64 {
    (server.memory_peak_kib() - mapped_files_kib(server.pid())) >> 10
}

fn unary(stream: u32, path: &str, body: &[u8]) -> Vec<u8> {
    [call(stream, path, &[]), message_frames(stream, false, body, true)].concat()
}

/// Reads until `calls` streams or the connection have ended, and returns how many had a response.
fn count_served(connection: &mut RawConnection, calls: usize) -> usize {
    let mut served = std::collections::BTreeSet::new();
    let mut ended = 0;
    while ended < calls
        && let Some(frame) = connection.receive()
    {
        served.extend((frame.kind == DATA).then_some(frame.stream));
        ended += usize::from(frame.ends_stream());
    }
    served.len()
}

async fn put(client: &Wire, key: &str, bytes: usize) -> i64 {
    let put = request::put(key, &"v".repeat(bytes));
    let response: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();
    response.header.unwrap().revision
}

async fn grant(client: &Wire) {
    let grant = request::grant(LEASE, 3600);
    let _: pb::LeaseGrantResponse = client.unary(request::GRANT, &grant).await.unwrap();
}

/// Starts Lock calls with names of `name_bytes`, ten at a time, and resets them.
fn reset_locks(server: &Server, name_bytes: usize, calls: u32) {
    let lock = LockRequest { name: vec![b'n'; name_bytes].into(), lease: LEASE }.encode_to_vec();
    let barrier = pb::RangeRequest { serializable: true, ..request::get("a") }.encode_to_vec();

    // One write for each round, because a second one would wait for an acknowledgment.
    let mut connection = RawConnection::open(&server.client_address());
    let mut frames = Vec::new();
    for first in (1..).step_by(22).take(calls as usize / 10) {
        let locks = (first..first + 20).step_by(2);
        let last = first + 20;
        frames.extend(locks.clone().flat_map(|id| unary(id, LOCK, &lock)));
        frames.extend(unary(last, request::RANGE, &barrier));
        connection.send(&frames);

        connection.until(|frame| frame.stream == last && frame.ends_stream());
        frames = Vec::from_iter(locks.flat_map(|id| frame(RST_STREAM, 0, id, &[0, 0, 0, 8])));
    }
    connection.send(&frames);
}

/// Sends puts of 1 MB from 300 connections. Returns how many succeeded, and the most MiB that the
/// member's sockets held meanwhile.
fn flood_with_puts(server: &Server, rounds: u32) -> (usize, u64) {
    let put = request::put("k", &"v".repeat(1_000_000)).encode_to_vec();
    let calls = Vec::from_iter((0..rounds).map(|n| unary(2 * n + 1, request::PUT, &put)));
    let connections = (0..300).map(|_| RawConnection::open(&server.client_address()));

    std::thread::scope(|scope| {
        let send = |mut connection: RawConnection| {
            let mut send_one = |call: &Vec<u8>| {
                connection.send(call);
                count_served(&mut connection, 1)
            };
            calls.iter().map(&mut send_one).sum::<usize>()
        };
        let connections = Vec::from_iter(connections);
        let clients = Vec::from_iter(connections.into_iter().map(|c| scope.spawn(move || send(c))));

        let mut socket_mib = 0;
        while !clients.iter().all(|client| client.is_finished()) {
            socket_mib = socket_mib.max(kernel_receive_bytes(server) >> 20);
            std::thread::sleep(Duration::from_millis(20));
        }
        (clients.into_iter().map(|client| client.join().unwrap()).sum(), socket_mib)
    })
}

/// Returns the bytes in the receive queues of the member's client connections.
fn kernel_receive_bytes(server: &Server) -> u64 {
    let port = format!(":{:04X}", server.launch().client_port);

    let mut total = 0;
    for line in std::fs::read_to_string("/proc/net/tcp").unwrap().lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, receive_queue) = fields[4].split_once(':').unwrap();
        if fields[1].ends_with(&port) {
            total += u64::from_str_radix(receive_queue, 16).unwrap();
        }
    }
    total
}

/// Sends 100 reads of the key `k` from each of 60 connections, a third of them earlier. Returns how
/// many succeeded.
fn pipeline_reads(server: &Server) -> usize {
    let get = request::get("k").encode_to_vec();
    let calls = Vec::from_iter((0..100).flat_map(|n| unary(2 * n + 1, request::RANGE, &get)));

    let mut connections =
        Vec::from_iter((0..60).map(|_| RawConnection::open(&server.client_address())));
    let (early, late) = connections.split_at_mut(20);
    for connection in &mut *early {
        connection.send(&calls);
    }

    // The early reads take all the memory that they may, because no response is read yet.
    let no_wait = r#"oxetcd_limit_reached_total{limit="memory_wait"} 0"#;
    wait_until("a read that waits", || {
        let (_, metrics) = oxetcd_e2e::http::get(&server.client_address(), "/metrics");
        (!metrics.contains(no_wait)).then_some(())
    });
    for connection in late {
        connection.send(&calls);
    }

    std::thread::scope(|scope| {
        let read = |mut connection| scope.spawn(move || count_served(&mut connection, 100));
        let readers = Vec::from_iter(connections.into_iter().map(read));
        readers.into_iter().map(|reader| reader.join().unwrap()).sum()
    })
}

#[tokio::test]
async fn canceled_locks_stay_below_the_limit_with_and_without_a_quorum() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("canceled-locks");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[LIMIT]);
    let leader = cluster.leader().await;
    grant(&cluster.wire(leader)).await;

    for has_quorum in [true, false] {
        if !has_quorum {
            cluster.kill((leader + 1) % 3);
            cluster.kill((leader + 2) % 3);
        }
        for (name_bytes, calls) in [(100_000, 2000), (10, 40_000)] {
            reset_locks(cluster.server(leader), name_bytes, calls);

            let peak_mib = peak_mib(cluster.server(leader));
            println!("names of {name_bytes} bytes, quorum: {has_quorum}: {peak_mib} MiB");
            assert!(peak_mib < 256, "the member grew to {peak_mib} MiB");
        }
    }
}

#[tokio::test]
async fn canceled_lock_calls_leave_no_key() {
    let dir = TempDir::new("lock-cleanup");
    let server = start(&dir, "--memory-limit=128MiB");
    let client = Wire::connect(&server.client_url()).await;
    grant(&client).await;

    // Another session holds the lock, so that no canceled call can have won it.
    let holder = LockRequest { name: vec![b'n'; 100_000].into(), lease: 0 }.encode_to_vec();
    client.bytes(LOCK, holder.into(), &[]).await.unwrap();
    reset_locks(&server, 100_000, 100);

    let count = pb::RangeRequest { count_only: true, ..request::all_keys() };
    let keys = async || client.unary::<_, pb::RangeResponse>(request::RANGE, &count).await;
    let cleanup = async { while keys().await.unwrap().count > 1 {} };
    tokio::time::timeout(RPC_TIMEOUT, cleanup).await.expect("a canceled call has left its key");
}

#[test]
fn fast_puts_and_their_sockets_stay_below_the_limit() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("fast-puts");
    let server = start(&dir, LIMIT);

    let (served, socket_mib) = flood_with_puts(&server, 5);

    let peak_mib = peak_mib(&server);
    println!("{served} of 1500 puts: {peak_mib} MiB, and {socket_mib} MiB in sockets");
    assert!(served >= 100 && socket_mib < 64 && peak_mib < 256);
}

#[tokio::test]
async fn new_streams_are_admitted_beside_running_reads() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("pipelined-reads");
    let server = start(&dir, LIMIT);
    put(&Wire::connect(&server.client_url()).await, "k", 100_000).await;

    assert_eq!(pipeline_reads(&server), 6000);
    assert!(peak_mib(&server) < 256);
}

/// Writes `values` of 500 kB while a watcher does not read, and compacts them if `compacts`.
/// Returns the number of events that the watcher then gets.
async fn events_after_a_pause(limit: &str, values: usize, compacts: bool) -> usize {
    let dir = TempDir::new("paused-watcher");
    let server = start(&dir, limit);
    let client = Wire::connect(&server.client_url()).await;

    let create = request::create(request::watch("k", "")).encode_to_vec();
    let mut watcher = RawConnection::open(&server.client_address());
    watcher
        .send(&[call(1, request::WATCH, &[]), message_frames(1, false, &create, false)].concat());
    watcher.until(|frame| frame.kind == DATA);

    let mut revision = 0;
    for _ in 0..values {
        revision = put(&client, "k", 500_000).await;
    }
    if compacts {
        let compact = request::compact(revision);
        let _: pb::CompactionResponse = client.unary(request::COMPACT, &compact).await.unwrap();
    }

    let mut input = bytes::BytesMut::new();
    let mut events = 0;
    while events < values {
        input.extend(watcher.until(|frame| frame.kind == DATA).payload);
        while let Some(&[_, a, b, c, d]) = input.first_chunk()
            && let len = 5 + u32::from_be_bytes([a, b, c, d]) as usize
            && input.len() >= len
        {
            let response = pb::WatchResponse::decode(&input.split_to(len)[5..]).unwrap();
            if response.canceled {
                return events;
            }
            events += response.events.len();
        }
    }
    events
}

#[tokio::test]
async fn paused_watcher_keeps_its_events_in_free_memory() {
    assert_eq!(events_after_a_pause("--memory-limit=1GiB", 120, true).await, 120);
}

#[tokio::test]
async fn paused_watcher_keeps_its_connection_when_memory_runs_out() {
    oxetcd_e2e::long_test!();
    assert_eq!(events_after_a_pause("--memory-limit=128MiB", 400, false).await, 400);
}

#[tokio::test]
async fn request_that_an_idle_member_cannot_decode_is_too_large() {
    let dir = TempDir::new("too-large");
    let server = start(&dir, "--memory-limit=128MiB");
    let client = Wire::connect(&server.client_url()).await;

    let txn = b"\x12\x00".repeat(700_000);
    let refusal = client.bytes(request::TXN, txn.clone().into(), &[]).await.unwrap_err();
    assert!(refusal.message().contains(TOO_LARGE), "{refusal}");

    let body = super::message(1, gzip(&txn).len() as u32, &gzip(&txn));
    let headers = [("content-type", "application/grpc"), ("grpc-encoding", "gzip")];
    let address = server.client_address();
    let response = oxetcd_e2e::http::post(&address, request::TXN, &headers, body.into()).await;
    assert!(format!("{response:?}").replace("%20", " ").contains(TOO_LARGE), "{response:?}");

    let json = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(200_000));
    let post = format!("POST /v3/kv/txn HTTP/1.0\r\nContent-Length: {}\r\n\r\n{json}", json.len());
    let (_, body) = oxetcd_e2e::http::exchange(&address, &post);
    assert!(body.contains(TOO_LARGE), "{body}");
}

/// `.ci/cgroup2` runs this under version 2 of cgroups, which also charges for sockets.
#[tokio::test]
async fn floods_and_a_resize_cause_no_oom_kill() {
    oxetcd_e2e::long_test!();
    let Some(group) = MemoryGroup::create(384) else { return };
    let dir = TempDir::new("oom");
    let server = group.launch(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::retrying(&server.client_url());
    grant(&client).await;

    for limit_mib in [384, 256] {
        // Kubernetes lowers a limit only to more than the container uses.
        wait_until("an idle member", || {
            let (_, metrics) = oxetcd_e2e::http::get(&server.client_address(), "/metrics");
            let resident = oxetcd_e2e::scrape::value(&metrics, "process_resident_memory_bytes")?;
            (resident < 200e6).then_some(())
        });
        group.set_limit(limit_mib).unwrap();
        assert!(server.wait_for_log(&(limit_mib << 20).to_string(), RPC_TIMEOUT));

        let (puts, socket_mib) = flood_with_puts(&server, 2);
        assert_eq!(group.oom_kills(), 0, "during the puts");
        reset_locks(&server, 100_000, 300);
        put(&client, "k", 100_000).await;
        let reads = pipeline_reads(&server);

        println!("{limit_mib} MiB: {puts} puts with {socket_mib} MiB in sockets, {reads} reads");
        assert_eq!(group.oom_kills(), 0);
        assert_serves(&server, "the floods").await;
    }
}

#[tokio::test]
async fn value_that_an_idle_member_cannot_write_is_too_large() {
    let dir = TempDir::new("large-value");
    let flags = ["--memory-limit=128MiB", "--max-request-bytes=200000000"];
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&flags).start();
    let address = server.client_address();
    let value = "v".repeat(60_000_000);

    let put = request::put("k", &value).encode_to_vec();
    let body = super::message(0, put.len() as u32, &put);
    let headers = [("content-type", "application/grpc")];
    let response = oxetcd_e2e::http::post(&address, request::PUT, &headers, body.into()).await;
    assert!(format!("{response:?}").replace("%20", " ").contains(TOO_LARGE), "{response:?}");

    // The member responds and closes the connection before it has read everything.
    let json = format!(r#"{{"key":"aw==","value":"{value}"}}"#);
    let post = format!("POST /v3/kv/put HTTP/1.0\r\nContent-Length: {}\r\n\r\n{json}", json.len());
    let mut connection = std::net::TcpStream::connect(&address).unwrap();
    let mut response = Vec::new();
    let _ = connection.write_all(post.as_bytes());
    let _ = connection.read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response);
    assert!(response.contains(TOO_LARGE), "{response}");

    assert!(peak_mib(&server) < 128, "{} MiB", peak_mib(&server));
}
