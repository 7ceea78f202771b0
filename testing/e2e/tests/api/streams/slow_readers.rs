//! A client that does not read its responses must not hurt other clients.

use super::TIMEOUT;
use api::pb::etcdserverpb as pb;
use bytes::{Buf as _, Bytes, BytesMut};
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::{Launch, Proxy, Server};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message;
use sha2::{Digest as _, Sha256};

const QUOTA: &str = "--quota-backend-bytes=67108864";
const KEYS: usize = 800;

/// An HTTP/2 connection that simulates a stalled gRPC client. It stops reading each response after
/// the first bytes, until the test calls `Stalled::finish`.
pub struct Unread(h2::client::SendRequest<Bytes>);

impl Unread {
    pub async fn connect(address: &str) -> Unread {
        let tcp = tokio::net::TcpStream::connect(address).await.expect("failed to connect");
        let mut builder = h2::client::Builder::new();
        let (client, connection) = builder
            .initial_connection_window_size(1 << 30)
            .handshake(tcp)
            .await
            .expect("HTTP/2 handshake failed");
        tokio::spawn(connection);
        Unread(client)
    }

    /// Starts a call and waits until its first bytes have arrived.
    pub async fn open(&self, path: &str, message: &impl Message, token: &str) -> Stalled {
        let mut request = http::Request::post(format!("http://etcd{path}"))
            .header("content-type", "application/grpc");
        if !token.is_empty() {
            request = request.header("token", token);
        }
        let mut client = self.0.clone().ready().await.expect("the HTTP/2 connection failed");
        let (response, mut body) = client
            .send_request(request.body(()).expect("invalid HTTP request"), false)
            .expect("failed to send the request");
        let length =
            u32::try_from(message.encoded_len()).expect("the length is out of range").to_be_bytes();
        body.send_data([&[0], &length[..], &message.encode_to_vec()].concat().into(), true)
            .expect("failed to send the request");
        let mut body = response.await.expect("expected a response").into_body();
        let first = body
            .data()
            .await
            .unwrap_or_else(|| panic!("{path} was refused"))
            .expect("failed to read the response body");
        Stalled { body, received: first[..].into() }
    }
}

/// A call that the server cannot finish, because its flow-control window is not replenished.
pub struct Stalled {
    body: h2::RecvStream,
    received: BytesMut,
}

impl Stalled {
    /// Reads the next message of a call that stays open.
    async fn next<A: Message + Default>(&mut self) -> A {
        loop {
            if let Some(([_, length @ ..], rest)) = self.received.split_first_chunk::<5>()
                && let Some(message) = rest.get(..u32::from_be_bytes(*length) as usize)
            {
                let (decoded, len) = (A::decode(message).unwrap(), message.len());
                self.received.advance(5 + len);
                return decoded;
            }

            let used = self.body.flow_control().used_capacity();
            self.body.flow_control().release_capacity(used).unwrap();
            let data = tokio::time::timeout(TIMEOUT, self.body.data()).await.unwrap();
            self.received.extend_from_slice(&data.unwrap().unwrap());
        }
    }

    /// Reads the rest of the response. Returns its decoded messages and the error text from the
    /// `grpc-message` trailer, which is empty on success.
    pub async fn finish<A: Message + Default>(mut self) -> (Vec<A>, String) {
        self.body
            .flow_control()
            .release_capacity(self.received.len())
            .expect("failed to release flow-control capacity");
        while let Some(data) = self.body.data().await {
            let data = data.expect("failed to read the response body");
            self.body
                .flow_control()
                .release_capacity(data.len())
                .expect("failed to release flow-control capacity");
            self.received.extend_from_slice(&data);
        }
        let mut messages = Vec::new();
        while self.received.has_remaining() {
            self.received.advance(1);
            let length = self.received.get_u32() as usize;
            messages.push(
                A::decode(self.received.split_to(length)).expect("failed to decode the message"),
            );
        }
        let trailers = self
            .body
            .trailers()
            .await
            .expect("failed to read the trailers")
            .expect("the response has no trailers");
        let text = trailers
            .get("grpc-message")
            .map_or("", |text| text.to_str().expect("grpc-message is not ASCII"));
        (messages, text.replace("%20", " "))
    }
}

/// Writes 8 MB below `k/`, always to the same keys, and returns the revision.
pub async fn overwrite(client: &Wire) -> i64 {
    let (value, mut revision) = ("v".repeat(10_000), 0);
    for first in (0..KEYS).step_by(100) {
        let puts =
            (first..first + 100).map(|n| request::put(&format!("k/{n:03}"), &value).op()).collect();
        let written: pb::TxnResponse = client
            .unary(request::TXN, &request::txn(vec![], puts, vec![]))
            .await
            .expect("put failed");
        revision = written.header.expect("missing response header").revision;
    }
    revision
}

/// Overwrites all test keys and compacts their history, `rounds` times. The amount of live data
/// stays the same, so the database grows only if freed space cannot be reused.
async fn churn(client: &Wire, rounds: usize) {
    for _ in 0..rounds {
        let compact = pb::CompactionRequest { revision: overwrite(client).await, physical: true };
        let _: pb::CompactionResponse =
            client.unary(request::COMPACT, &compact).await.expect("compaction failed");
    }
}

async fn start(dir: &TempDir) -> (Server, Wire) {
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).with_flags(&[QUOTA]).start();
    let client = Wire::connect(&server.client_url()).await;
    churn(&client, 1).await;
    (server, client)
}

fn assert_complete(mut snapshot: Vec<pb::SnapshotResponse>) {
    let digest = snapshot.pop().expect("the snapshot stream has no digest").blob;
    let snapshot: Vec<u8> =
        snapshot.iter().map(|message| &message.blob[..]).collect::<Vec<_>>().concat();
    assert!(snapshot.len() > KEYS * 10_000 && Sha256::digest(&snapshot)[..] == digest);
}

#[tokio::test]
async fn unread_streams_take_no_threads_and_do_not_block_a_backup() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("unread-many");
    let (server, client) = start(&dir).await;
    let (unread, mut stalled) = (Unread::connect(&server.client_address()).await, Vec::new());
    let threads = || {
        std::fs::read_dir(format!("/proc/{}/task", server.pid()))
            .expect("failed to list the directory")
            .count()
    };
    let before = threads();
    for _ in 0..300 {
        stalled.push(unread.open(request::RANGE_STREAM, &request::all_keys(), "").await);
    }
    assert!(threads() < before + 10, "{before} threads became {}", threads());
    let (snapshot, end) = client.collect(request::SNAPSHOT, &pb::SnapshotRequest {}).await;
    end.expect("the snapshot stream failed");
    assert_complete(snapshot);

    let small = |client: Wire| async move {
        let (chunks, end) = client
            .collect::<_, pb::RangeStreamResponse>(
                request::RANGE_STREAM,
                &request::range("k/", "k/003"),
            )
            .await;
        end.map(|()| {
            chunks
                .into_iter()
                .flat_map(|chunk| chunk.range_response)
                .map(|r| r.kvs.len())
                .sum::<usize>()
        })
    };
    let calls: tokio::task::JoinSet<_> =
        std::iter::repeat_n(client.clone(), 500).map(small).collect();
    assert!(
        calls.join_all().await.into_iter().all(|keys| keys.expect("the request was rejected") == 3)
    );

    // Write a key while the RangeStream calls are stalled. They must not return it, because they
    // read at the revision at which they started.
    let _: pb::PutResponse =
        client.unary(request::PUT, &request::put("later", "v")).await.expect("put failed");
    let (chunks, error) = stalled.remove(0).finish::<pb::RangeStreamResponse>().await;
    let keys = chunks
        .into_iter()
        .flat_map(|chunk| chunk.range_response)
        .flat_map(|chunk| chunk.kvs)
        .count();
    assert_eq!((keys, error.as_str()), (KEYS, ""));
}

#[tokio::test]
async fn unread_ranges_and_watches_do_not_exhaust_the_quota() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("unread-ranges");
    let (server, client) = start(&dir).await;
    let unread = Unread::connect(&server.client_address()).await;
    let stream = unread.open(request::RANGE_STREAM, &request::all_keys(), "").await;
    let range = unread.open(request::RANGE, &request::all_keys(), "").await;
    let start_revision = overwrite(&client).await - 7;
    let history =
        request::create(pb::WatchCreateRequest { start_revision, ..request::watch("k/", "k0") });
    let _watch = unread.open(request::WATCH, &history, "").await;
    churn(&client, 9).await;
    let (_, error) = stream.finish::<pb::RangeStreamResponse>().await;
    assert_eq!(error, "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(range.finish::<pb::RangeResponse>().await.0[0].kvs.len(), KEYS);
}

#[tokio::test]
async fn an_unread_snapshot_does_not_exhaust_the_quota_and_can_be_finished() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("unread-snapshot");
    let (server, client) = start(&dir).await;
    let stalled = Unread::connect(&server.client_address())
        .await
        .open(request::SNAPSHOT, &pb::SnapshotRequest {}, "")
        .await;
    churn(&client, 3).await;
    assert!(server.wait_for_log("copied database snapshot", TIMEOUT), "{}", server.log());
    churn(&client, 6).await;
    let (snapshot, error) = stalled.finish().await;
    assert_eq!(error, "");
    assert_complete(snapshot);
}

#[tokio::test]
async fn unread_streams_do_not_stall_other_clients_of_a_proxy() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("unread-proxy");
    let (server, _) = start(&dir).await;
    let proxy = proxy_of(&server);
    let (unread, mut stalled) = (Unread::connect(proxy.address()).await, Vec::new());
    let calls = async {
        // Open 16 streams without reading them. Each fills its 1 MiB HTTP/2 flow-control window on
        // the proxy's only connection to the member, which the Range below also has to use.
        for _ in 0..16 {
            stalled.push(unread.open(request::RANGE_STREAM, &request::all_keys(), "").await);
        }
        Wire::connect(&proxy.url())
            .await
            .unary::<_, pb::RangeResponse>(request::RANGE, &request::all_keys())
            .await
    };
    let all = tokio::time::timeout(TIMEOUT, calls).await.expect("the proxy is not stalled");
    assert_eq!(all.expect("range request failed").kvs.len(), KEYS);
}

pub fn proxy_of(server: &Server) -> Proxy {
    let endpoints = format!("--endpoints={}", server.client_address());
    Proxy::start(&oxetcd_binary(), "grpc-proxy", &[&endpoints], "started gRPC proxy")
}

#[tokio::test]
async fn paused_watcher_survives_a_compaction_while_memory_is_plentiful() {
    const PUTS: usize = 100;
    let dir = TempDir::new("paused-watcher");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.wrapper = vec!["env".into(), "GOMAXPROCS=2".into()];
    let server = launch.with_flags(&["--memory-limit=4GiB"]).start();
    let client = Wire::connect(&server.client_url()).await;

    let unread = Unread::connect(&server.client_address()).await;
    let mut paused =
        unread.open(request::WATCH, &request::create(request::watch("k", "")), "").await;

    let put =
        pb::PutRequest { key: "k".into(), value: vec![0; 200_000].into(), ..Default::default() };
    for _ in 0..PUTS {
        let _: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();
    }
    let compaction = pb::CompactionRequest { revision: PUTS as i64 + 1, physical: true };
    let _: pb::CompactionResponse = client.unary(request::COMPACT, &compaction).await.unwrap();

    let mut events = 0;
    while events < PUTS {
        let response: pb::WatchResponse = paused.next().await;
        assert!(!response.canceled, "after {events} events: {response:?}");
        events += response.events.len();
    }
}
