//! Tests what leasing clients may and may not cache.
//!
//! The tests pause the server with SIGSTOP. A read that completes during the pause was served from
//! the cache.

use bytes::Bytes;
use oxetcd_client::pb::etcdserverpb as pb;
use oxetcd_client::{Client, Code, Config, Leasing, Limits};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Proxy, Server};
use oxetcd_e2e::temp::TempDir;
use pb::request_op::Request as Op;
use rustix::process::Signal;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// It sorts before the keys of the tests, so that their open-ended ranges do not include it.
const PREFIX: &str = "Leases/";
/// Lease TTL in seconds, longer than any test runs.
const TTL: i64 = 600;
/// Timeout for requests that are expected to get no response.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

struct Fixture {
    _dir: TempDir,
    server: Server,
    client: Client,
}

async fn client_of(endpoint: String) -> Client {
    Client::connect(Config { endpoints: vec![endpoint], ..Config::default() })
        .await
        .expect("an endpoint")
}

impl Fixture {
    async fn new(label: &str) -> Fixture {
        let dir = TempDir::new(label);
        let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
        let client = client_of(server.client_address()).await;
        Fixture { _dir: dir, server, client }
    }

    async fn leasing(&self) -> Leasing {
        let client = client_of(self.server.client_address()).await;
        Leasing::join(&client, PREFIX, TTL, Limits::default()).await.expect("a session")
    }

    /// Reads a key while the server is paused. Returns `None` if the key is not cached.
    async fn cached(&self, leasing: &Leasing, key: &str) -> Option<Option<Bytes>> {
        self.server.pause();
        let outcome = tokio::time::timeout(SHORT_TIMEOUT, read(leasing, key)).await.ok();
        self.server.signal(Signal::CONT);
        outcome
    }

    /// Returns the leasing keys that exist on the server.
    async fn leased(&self) -> Vec<Bytes> {
        let range_end = oxetcd_client::prefix_end(PREFIX.as_bytes());
        let request = pb::RangeRequest { key: PREFIX.into(), range_end, ..Default::default() };
        self.client.send(request).await.expect("a read").kvs.into_iter().map(|kv| kv.key).collect()
    }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

async fn read(leasing: &Leasing, key: &str) -> Option<Bytes> {
    leasing.range(get(key)).await.expect("a read").kvs.pop().map(|kv| kv.value)
}

async fn write(leasing: &Leasing, key: &str, value: &str) -> pb::PutResponse {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    leasing.put(request).await.expect("a write")
}

#[tokio::test]
async fn owned_key_is_cached_until_another_client_writes() {
    let fixture = Fixture::new("leasing-one").await;
    let one = fixture.leasing().await;
    let other = fixture.leasing().await;

    write(&one, "a", "1").await;
    assert_eq!(fixture.cached(&one, "a").await, None, "a write must not acquire the key");

    assert_eq!(read(&one, "a").await.unwrap(), "1");
    assert_eq!(fixture.leased().await, ["Leases/a"]);
    assert_eq!(fixture.cached(&one, "a").await.flatten().unwrap(), "1");

    // A key owned by another client is read from the server.
    assert_eq!(read(&other, "a").await.unwrap(), "1");
    assert_eq!(fixture.cached(&other, "a").await, None);

    // The owner's own write updates its cache, including the revisions.
    write(&one, "a", "2").await;
    assert_eq!(fixture.cached(&one, "a").await.flatten().unwrap(), "2");
    let cached = one.range(get("a")).await.unwrap().kvs;
    assert_eq!(cached, fixture.client.send(get("a")).await.unwrap().kvs);

    // Another client's write revokes the ownership.
    write(&other, "a", "3").await;
    assert_eq!(fixture.leased().await, Vec::<Bytes>::new());
    assert_eq!(read(&one, "a").await.unwrap(), "3");

    // The absence of a key is cached too.
    assert_eq!(read(&one, "none").await, None);
    assert_eq!(fixture.cached(&one, "none").await, Some(None));
    write(&other, "none", "now").await;
    assert_eq!(read(&one, "none").await.unwrap(), "now");

    one.close().await.expect("revoke session lease");
}

#[tokio::test]
async fn deletes_and_txns_keep_caches_consistent() {
    let fixture = Fixture::new("leasing-txn").await;
    let one = fixture.leasing().await;
    let other = fixture.leasing().await;
    let range = |key: &'static str, end: &'static str| pb::DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    };

    for key in ["a", "b", "c"] {
        write(&one, key, "1").await;
        assert_eq!(read(if key == "c" { &other } else { &one }, key).await.unwrap(), "1");
    }

    assert_eq!(one.delete_range(range("a", "")).await.unwrap().deleted, 1);
    assert_eq!(fixture.cached(&one, "a").await, Some(None));

    // The range includes `c`, which `other` owns and caches, so the delete must revoke that
    // ownership.
    assert_eq!(one.delete_range(range("a", "\0")).await.unwrap().deleted, 2);
    assert_eq!((read(&one, "b").await, read(&other, "c").await), (None, None));

    let op = |request| pb::RequestOp { request: Some(request) };
    let put = |key: &'static str, value: &'static str| {
        op(Op::RequestPut(pb::PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        }))
    };

    assert_eq!(read(&other, "y").await, None);
    let success = vec![put("x", "1"), put("y", "2"), op(Op::RequestRange(get("x")))];
    let response = one.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    assert_eq!((response.succeeded, response.responses.len()), (true, 3));
    assert_eq!(
        (read(&one, "x").await.unwrap(), read(&other, "y").await.unwrap()),
        ("1".into(), "2".into())
    );

    // A transaction that reads only owned keys does not contact the server.
    let read_only =
        pb::TxnRequest { success: vec![op(Op::RequestRange(get("x")))], ..Default::default() };
    fixture.server.pause();
    let response = tokio::time::timeout(SHORT_TIMEOUT, one.txn(read_only)).await;
    fixture.server.signal(Signal::CONT);
    assert_eq!(response.expect("txn is served from the cache").unwrap().responses.len(), 1);
}

#[tokio::test]
async fn keys_with_leases_are_not_cached() {
    let fixture = Fixture::new("leasing-lease").await;
    let one = fixture.leasing().await;
    assert_eq!(read(&one, "a").await, None);

    let lease = fixture.client.send(pb::LeaseGrantRequest { ttl: TTL, id: 0 }).await.unwrap().id;
    let request =
        pb::PutRequest { key: "a".into(), value: "1".into(), lease, ..Default::default() };
    one.put(request).await.unwrap();

    assert_eq!(read(&one, "a").await.unwrap(), "1");
    assert_eq!(fixture.cached(&one, "a").await, None);

    fixture.client.send(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(read(&one, "a").await, None);
}

#[tokio::test]
async fn lost_session_is_replaced() {
    let fixture = Fixture::new("leasing-session").await;
    let one = fixture.leasing().await;
    write(&one, "a", "1").await;
    assert_eq!(read(&one, "a").await.unwrap(), "1");

    let owner = || async {
        fixture.client.send(get("Leases/a")).await.unwrap().kvs.pop().map_or(0, |kv| kv.lease)
    };
    let first = owner().await;
    assert_ne!(first, 0);

    fixture.client.send(pb::LeaseRevokeRequest { id: first }).await.unwrap();
    // A read reacquires the key once the client has a new session.
    while [0, first].contains(&owner().await) {
        assert_eq!(read(&one, "a").await.unwrap(), "1");
    }
    assert_eq!(fixture.cached(&one, "a").await.flatten().unwrap(), "1");
}

#[tokio::test]
async fn keys_beyond_limit_are_released() {
    let fixture = Fixture::new("leasing-limits").await;
    let limits = Limits { keys: 2, ..Limits::default() };
    let one = Leasing::join(&fixture.client, PREFIX, TTL, limits).await.unwrap();

    for key in ["a", "b", "c"] {
        read(&one, key).await;
    }

    while fixture.leased().await.len() > 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(fixture.leased().await, ["Leases/b", "Leases/c"]);
}

#[tokio::test]
async fn write_waiting_for_owner_respects_deadline() {
    let fixture = Fixture::new("leasing-wait").await;

    // Simulate an unresponsive owner with a leasing key that no client watches.
    let lease = fixture.client.send(pb::LeaseGrantRequest { ttl: TTL, id: 0 }).await.unwrap().id;
    let owned = pb::PutRequest { key: "Leases/a".into(), lease, ..Default::default() };
    fixture.client.send(owned).await.unwrap();

    let one = fixture.leasing().await;
    let put = || pb::PutRequest { key: "a".into(), value: "1".into(), ..Default::default() };

    // On a busy machine, a short timeout can expire before the write has asked the owner.
    let mut timeout = SHORT_TIMEOUT;
    while fixture.client.send(get("Leases/a")).await.unwrap().kvs[0].value != "REVOKE" {
        assert!(timeout < Duration::from_secs(60), "the owner was never asked");
        let with_timeout = one.with_client(fixture.client.with_timeout(timeout));

        // Check only the code, because the message depends on whether the client or the server
        // times out first.
        assert_eq!(with_timeout.put(put()).await.unwrap_err().code(), Some(Code::DeadlineExceeded));
        timeout *= 2;
    }
    assert_eq!(read(&one, "a").await, None, "nothing was written");

    fixture.client.send(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
    one.put(put()).await.unwrap();
    assert_eq!(read(&one, "a").await.unwrap(), "1");
}

/// A read that starts after an acknowledged write sees that write or a later one, regardless of
/// which client owns the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_linearizable_while_owners_change() {
    let fixture = Fixture::new("leasing-linear").await;
    let written = Arc::new(AtomicU64::new(0));
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(fixture.leasing().await);
    }

    let numbers = Arc::new(tokio::sync::Mutex::new(0_u64));
    let mut tasks = Vec::new();
    for (n, leasing) in clients.iter().cloned().enumerate() {
        let written = written.clone();
        let numbers = numbers.clone();
        tasks.push(tokio::spawn(async move {
            for round in 0..60 {
                let mut number = numbers.lock().await;
                *number += 1;

                match (n + round) % 3 {
                    0 => {
                        write(&leasing, "key", &number.to_string()).await;
                    }
                    _ => {
                        let put = pb::PutRequest {
                            key: "key".into(),
                            value: number.to_string().into(),
                            ..Default::default()
                        };
                        let success = vec![pb::RequestOp { request: Some(Op::RequestPut(put)) }];
                        leasing
                            .txn(pb::TxnRequest { success, ..Default::default() })
                            .await
                            .expect("a transaction");
                    }
                }

                written.store(*number, Ordering::SeqCst);
            }
        }));
    }

    let mut readers = Vec::new();
    for leasing in clients {
        let written = written.clone();
        readers.push(tokio::spawn(async move {
            let mut last = 0;
            while last < 180 {
                let floor = written.load(Ordering::SeqCst).max(last);
                let value = read(&leasing, "key").await.map_or(0, |value| {
                    std::str::from_utf8(&value).expect("digits").parse::<u64>().expect("a number")
                });
                assert!(value >= floor, "stale read: got {value}, expected at least {floor}");
                last = value;
                tokio::task::yield_now().await;
            }
        }));
    }

    for task in tasks.into_iter().chain(readers) {
        task.await.expect("no panic");
    }
}

/// Go's leasing proxy uses the same protocol, so each side can revoke the other's keys.
#[tokio::test]
async fn interoperates_with_go_leasing_proxy() {
    let Some(reference) = Reference::find() else { return };

    let fixture = Fixture::new("leasing-go").await;
    let endpoints = format!("--endpoints={}", fixture.server.client_address());
    let flags = [endpoints.as_str(), "--experimental-leasing-prefix=Leases/"];
    let go =
        Proxy::start(&reference.program("3.7", "etcd"), "grpc-proxy", &flags, "started gRPC proxy");
    let go_client = client_of(go.address().to_owned()).await;
    let one = fixture.leasing().await;

    write(&one, "a", "1").await;
    assert_eq!(read(&one, "a").await.unwrap(), "1");

    let put = |value: &'static str| pb::PutRequest {
        key: "a".into(),
        value: value.into(),
        ..Default::default()
    };
    go_client.send(put("theirs")).await.expect("the Rust client releases the key");
    assert_eq!(read(&one, "a").await.unwrap(), "theirs");

    // A write to a key that the Go proxy owns waits for its release, and the proxy's next read sees
    // the write.
    go_client.send(get("b")).await.expect("the Go proxy acquires the key");
    assert_eq!(fixture.leased().await, ["Leases/b"]);
    write(&one, "b", "ours").await;
    assert_eq!(go_client.send(get("b")).await.unwrap().kvs[0].value, "ours");
}

#[tokio::test]
async fn leasing_is_scoped_to_namespace() {
    let mut fixture = Fixture::new("leasing-namespace").await;
    let unprefixed = fixture.leasing().await;
    fixture.client = fixture.client.namespaced("team/");
    let one = Leasing::join(&fixture.client, PREFIX, TTL, Limits::default()).await.unwrap();
    let other = Leasing::join(&fixture.client, PREFIX, TTL, Limits::default()).await.unwrap();

    write(&unprefixed, "a", "outside").await;
    write(&one, "a", "1").await;
    assert_eq!(read(&one, "a").await.unwrap(), "1");
    assert_eq!(fixture.cached(&one, "a").await.flatten().unwrap(), "1");
    assert_eq!(fixture.leased().await, ["Leases/a"]);

    write(&other, "a", "2").await;
    assert_eq!(read(&one, "a").await.unwrap(), "2");
    assert_eq!(read(&unprefixed, "a").await.unwrap(), "outside");
}
