//! Tests small inputs that could make the server use a lot of memory: metadata, decoded requests,
//! watchers, streams and unread responses.

use super::{BUDGET_MIB, GROWTH_MAX_KIB, assert_serves, limited};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use oxetcd_e2e::cluster::CLUSTER_TIMEOUT;
use oxetcd_e2e::frames::{
    DATA, GOAWAY, HEADERS, Outcome, RST_STREAM, RawConnection, call, frame, message_frames,
    stream_window,
};
use oxetcd_e2e::process::Server;
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message;
use std::io::Write as _;
use std::net::TcpListener;

const GZIP: (&str, &str) = ("grpc-encoding", "gzip");
/// An auth token in etcd's simple format (`prefix.index`) whose raft index is far in the future.
/// A member without a quorum cannot find that out, and so holds the requests that carry it.
const FUTURE_TOKEN: (&str, &str) = ("token", "x.999999999");

pub(super) fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(plain).expect("write failed");
    encoder.finish().expect("writing to memory succeeds")
}

async fn start_with_auth(dir: &TempDir) -> Server {
    let server = limited(dir).with_flags(&["--bcrypt-cost=4"]).start();
    let client = Wire::connect(&server.client_url()).await;
    let user = pb::AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    for (path, request) in [
        ("/etcdserverpb.Auth/UserAdd", user.encode_to_vec()),
        ("/etcdserverpb.Auth/UserGrantRole", grant.encode_to_vec()),
        ("/etcdserverpb.Auth/AuthEnable", Vec::new()),
    ] {
        client.bytes(path, request.into(), &[]).await.expect(path);
    }
    server
}

/// Adds a second member, which never responds.
async fn remove_quorum(server: &Server) -> TcpListener {
    let client = Wire::connect(&server.client_url()).await;
    let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let login = client.bytes("/etcdserverpb.Auth/Authenticate", login.encode_to_vec().into(), &[]);
    let token = pb::AuthenticateResponse::decode(login.await.unwrap()).unwrap().token;

    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", peer.local_addr().unwrap());
    let add = pb::MemberAddRequest { peer_ur_ls: vec![url], ..Default::default() }.encode_to_vec();
    client
        .bytes("/etcdserverpb.Cluster/MemberAdd", add.into(), &[("token", &token)])
        .await
        .unwrap();
    peer
}

fn assert_within_budget(server: &Server) {
    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(peak_mib < BUDGET_MIB as u64, "the member grew to {peak_mib} MiB");
}

#[tokio::test]
async fn a_large_token_is_not_copied_for_each_message_of_a_stream() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("large-token");
    let server = start_with_auth(&dir).await;
    let before = server.memory_peak_kib();
    let client = Wire::connect(&server.client_url()).await;

    // The first token is refused at once. The others are just short enough to be waited for.
    let mut streams = Vec::new();
    for padding in [4 << 20, 65_000, 65_000, 65_000] {
        let token = "t".repeat(padding) + FUTURE_TOKEN.1;
        let stream = client.stream(request::KEEP_ALIVE, Bytes::new(), &[("token", &token)]);
        for _ in 0..2000 {
            stream.send(&pb::LeaseKeepAliveRequest::default());
        }
        streams.push(stream);
    }

    for (position, mut stream) in streams.into_iter().enumerate() {
        if let Err(status) = stream.next::<pb::LeaseKeepAliveResponse>().await {
            // A keepalive's own deadline closely follows the end of that wait, and may fire first.
            let is_late = position > 0 && status.message() == "etcdserver: request timed out";
            assert!(is_late || status.message() == "etcdserver: invalid auth token", "{status}");
        }
    }

    let growth = server.memory_peak_kib().saturating_sub(before);
    assert!(growth < GROWTH_MAX_KIB, "the member grew by {growth} KiB");
}

/// Sends and cancels Txns that are 2 KB when compressed but decode to a million empty operations.
/// The member must drop each one, or they would fill its memory.
#[tokio::test]
async fn canceled_transactions_release_their_memory() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("decoded-txns");
    let server = start_with_auth(&dir).await;
    let _peer = remove_quorum(&server).await;
    let txn = gzip(&b"\x12\x00".repeat(1_000_000));
    let mut connection = RawConnection::open(&server.client_address());
    let mut is_refused = false;
    for stream in (1..).step_by(4).take(12) {
        let (large, small) = (stream, stream + 2);
        connection.send(
            &[
                call(large, request::TXN, &[GZIP, FUTURE_TOKEN]),
                message_frames(large, true, &txn, true),
            ]
            .concat(),
        );
        // Send a small Range as a barrier. Its response shows that the server has received the
        // large Txn before it, which can then be canceled.
        connection.send(
            &[call(small, request::RANGE, &[]), message_frames(small, false, &[], true)].concat(),
        );
        connection.until(|frame| {
            is_refused |= frame.kind == HEADERS && frame.stream != small;
            frame.stream == small && frame.ends_stream()
        });
        connection.send(&frame(RST_STREAM, 0, large, &[0, 0, 0, 8]));
    }
    assert!(!is_refused, "the member has kept canceled transactions");
    assert_within_budget(&server);
}

#[tokio::test]
async fn watchers_count_against_a_budget() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("large-watchers");
    let server = limited(&dir).start();
    let create = gzip(&request::create(request::watch(&"k".repeat(2_000_000), "")).encode_to_vec());
    let mut connection = RawConnection::open(&server.client_address());
    connection.send(&call(1, request::WATCH, &[GZIP]));
    let is_refused = (0..BUDGET_MIB * 2 / 3).any(|_| {
        connection.send(&message_frames(1, true, &create, false));
        connection.until(|frame| frame.kind == DATA || frame.ends_stream()).ends_stream()
    });
    assert!(is_refused, "the member grew to {} KiB", server.memory_peak_kib());
    assert_serves(&server, "large watchers").await;
}

#[tokio::test]
async fn a_connection_that_fills_the_watcher_budget_does_not_lock_out_others() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("fair-watchers");
    let server = limited(&dir).start();
    let create = gzip(&request::create(request::watch(&"k".repeat(500_000), "")).encode_to_vec());
    let is_created = |connection: &mut RawConnection, n: u32| {
        let stream = 2 * n + 1;
        connection.send(
            &[call(stream, request::WATCH, &[GZIP]), message_frames(stream, true, &create, false)]
                .concat(),
        );
        !connection
            .until(|frame| frame.stream == stream && (frame.kind == DATA || frame.ends_stream()))
            .ends_stream()
    };
    let [mut greedy, mut other] = [(); 2].map(|()| RawConnection::open(&server.client_address()));
    let fitted = (0..4000).find(|n| !is_created(&mut greedy, *n)).expect("the budget is limited");
    // The first connection has exhausted the server's memory budget for watchers. A second one must
    // still be able to create a tenth as many watchers, using reserved memory, and that makes the
    // server close the first.
    assert!((0..fitted / 10).all(|n| is_created(&mut other, n)));
    while greedy.receive().is_some() {}
    assert_serves(&server, "an eviction").await;
    assert!(server.wait_for_log("memory budget is exhausted", CLUSTER_TIMEOUT), "{}", server.log());
}

#[tokio::test]
async fn unread_responses_on_many_connections_take_bounded_memory() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("unread-connections");
    let server = limited(&dir).start();
    let client = Wire::connect(&server.client_url()).await;
    let _: pb::PutResponse = client
        .unary(request::PUT, &request::put("k", &"v".repeat(1 << 20)))
        .await
        .expect("put failed");
    let get =
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(request::get("k"))) };
    let txn = request::txn(vec![], vec![get; 64], vec![]).encode_to_vec();
    let stalled = |_| {
        let mut connection = RawConnection::open(&server.client_address());
        connection.send(
            &[stream_window(0), call(1, request::TXN, &[]), message_frames(1, false, &txn, true)]
                .concat(),
        );
        assert!(
            !connection.until(|frame| frame.kind == HEADERS).ends_stream(),
            "reads should not be rejected"
        );
        connection
    };
    let _connections: Vec<_> = (0..40).map(stalled).collect();
    let peak_mib = server.memory_peak_kib() >> 10;
    assert!(
        peak_mib < BUDGET_MIB as u64,
        "2560 MiB of responses made the member grow to {peak_mib} MiB"
    );
}

/// Sends 400 requests with responses of 8 MiB each on a connection that does not read. Returns the
/// server and that connection.
async fn flood_unread(dir: &TempDir, path: &str, request: &[u8]) -> (Server, RawConnection) {
    let server = limited(dir).start();
    let client = Wire::connect(&server.client_url()).await;
    let grant = pb::LeaseGrantRequest { ttl: 3600, id: 1 };
    let _: pb::LeaseGrantResponse =
        client.unary(request::GRANT, &grant).await.expect("lease grant failed");
    for n in 0..8 {
        let put = pb::PutRequest { lease: 1, ..request::put(&n.to_string().repeat(1 << 20), "v") };
        let _: pb::PutResponse = client.unary(request::PUT, &put).await.expect("put failed");
    }
    let request = |n: u32| {
        [call(2 * n + 1, path, &[]), message_frames(2 * n + 1, false, request, true)].concat()
    };
    let mut connection = RawConnection::open(&server.client_address());
    connection.send(&[stream_window(1), (0..400).flat_map(request).collect()].concat());
    (server, connection)
}

#[tokio::test]
async fn unread_range_streams_are_delayed_instead_of_piling_up() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("unread-range-streams");
    let request = request::all_keys().encode_to_vec();
    let (server, mut stalled) = flood_unread(&dir, request::RANGE_STREAM, &request).await;
    for _ in 0..20 {
        stalled.until(|frame| frame.kind == DATA);
    }
    let mut other = RawConnection::open(&server.client_address());
    other.send(
        &[call(1, request::RANGE_STREAM, &[]), message_frames(1, false, &request, true)].concat(),
    );
    assert_eq!(other.outcome(1), Outcome::Served);
    // Open the HTTP/2 stream windows, so that the 400 stalled RangeStream calls can complete. Their
    // 3200 MiB exceed the maximum connection window, so the loop below replenishes it after each
    // GiB.
    stalled.send(&stream_window(RawConnection::WINDOW_MAX));
    let (mut ended, mut bytes, mut granted) = (0, 0, 0);
    while ended < 400 {
        let received = stalled.until(|_| true);
        ended += u32::from(received.ends_stream());
        bytes += if received.kind == DATA { received.payload.len() } else { 0 };
        if bytes - granted >= 1 << 30 {
            granted += 1 << 30;
            stalled.send(&frame(8, 0, 0, &(1_u32 << 30).to_be_bytes()));
        }
    }
    assert!(bytes > 3200 << 20, "only {bytes} bytes were sent");
    assert_within_budget(&server);
}

#[tokio::test]
async fn writes_wait_and_fail_while_their_connection_does_not_read() {
    oxetcd_e2e::long_test!();
    use pb::request_op::Request::{RequestPut, RequestRange};
    let dir = TempDir::new("unread-writes");
    let ops = [RequestPut(request::put("a", "b")), RequestRange(request::all_keys())];
    let txn =
        request::txn(vec![], ops.map(|op| pb::RequestOp { request: Some(op) }).into(), vec![]);
    let (server, mut stalled) = flood_unread(&dir, request::TXN, &txn.encode_to_vec()).await;
    let headers = (0..400).map(|_| stalled.until(|frame| frame.kind == HEADERS));
    let started = headers.filter(|frame| !frame.ends_stream()).count();
    assert!(started < 200, "{started} responses were kept");
    assert_serves(&server, "unread write responses").await;
}

#[tokio::test]
async fn unread_lists_of_lease_keys_take_bounded_memory() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("unread-lease-keys");
    let request = pb::LeaseTimeToLiveRequest { id: 1, keys: true }.encode_to_vec();
    let (server, mut stalled) = flood_unread(&dir, request::TIME_TO_LIVE, &request).await;
    for _ in 0..400 {
        stalled.until(|frame| frame.kind == HEADERS);
    }
    assert_within_budget(&server);
}

/// Each Txn has 1 KB, and copies 100 values of 100 KB.
#[tokio::test]
async fn small_transactions_that_copy_values_stop_at_the_quota() {
    let dir = TempDir::new("copied-values");
    let launch = limited(&dir);
    let server = launch.with_flags(&["--quota-backend-bytes=32000000"]).start();
    let client = Wire::connect(&server.client_url()).await;

    let mut copies = Vec::new();
    for key in (0..100).map(|n| n.to_string()) {
        let put = request::put(&key, &"v".repeat(100_000));
        let _: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();
        copies.push(pb::PutRequest { ignore_value: true, ..request::put(&key, "") }.op());
    }
    let txn = request::txn(vec![], copies, vec![]).encode_to_vec();

    let mut connection = RawConnection::open(&server.client_address());
    let frames = |id| [call(id, request::TXN, &[]), message_frames(id, false, &txn, true)].concat();
    connection.send(&(1..100).step_by(2).flat_map(frames).collect::<Vec<u8>>());
    for _ in 0..50 {
        connection.until(|frame| frame.ends_stream());
    }

    let copied: pb::RangeResponse = client.unary(request::RANGE, &request::get("0")).await.unwrap();
    let applied = copied.kvs[0].version - 1;
    assert!((1..8).contains(&applied), "{applied} of 50 transactions were applied");
}

/// Opens 300 streams whose headers each reference a 4,000-byte HPACK dynamic table entry 1,000
/// times, so 1 KB on the wire decodes to 4 MB. The server must close the connection when they
/// exceed its memory budget.
#[tokio::test]
async fn a_connection_whose_open_streams_exhaust_the_budget_is_closed() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("open-streams");
    let server = limited(&dir).start();
    let open = |stream, more: &[u8]| {
        frame(HEADERS, 4, stream, &[&call(stream, request::RANGE, &[])[9..], more].concat())
    };
    let mut connection = RawConnection::open(&server.client_address());
    connection.send(&open(1, &[&b"\x40\x01x\x7f\xa1\x1e"[..], &[b'v'; 4000]].concat()));
    connection.send(&(1..=300).flat_map(|n| open(2 * n + 1, &[0xbe; 1000])).collect::<Vec<_>>());
    connection
        .send(&[call(1001, request::RANGE, &[]), message_frames(1001, false, &[], true)].concat());
    let last = connection.until(|frame| frame.kind == GOAWAY || frame.stream == 1001);
    assert!(last.payload.ends_with(b"too_many_streams_or_headers"), "{last:?}");
    assert_serves(&server, "many streams").await;
}

#[tokio::test]
async fn unread_responses_delay_reads_instead_of_piling_up() {
    oxetcd_e2e::long_test!();
    const READS: u32 = 1000;
    let dir = TempDir::new("unread-responses");
    let server = limited(&dir).start();
    let client = Wire::connect(&server.client_url()).await;
    let _: pb::PutResponse = client
        .unary(request::PUT, &request::put("k", &"v".repeat(1_400_000)))
        .await
        .expect("put failed");
    // Wrap the read in a Txn, so that each request needs memory for its own response. The server
    // would answer identical Range requests with one shared response.
    let get =
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(request::get("k"))) };
    let txn = request::txn(vec![], vec![get], vec![]);
    let read = |n| {
        [
            call(2 * n + 1, request::TXN, &[]),
            message_frames(2 * n + 1, false, &txn.encode_to_vec(), true),
        ]
        .concat()
    };
    let mut connection = RawConnection::open(&server.client_address());
    connection.send(&[stream_window(0), (0..READS).flat_map(read).collect()].concat());
    // Send a last read with a small response, whose answer shows that the server has reached the
    // end of the queued reads. It has eight operations, because the server would serve a shorter
    // Txn directly on the network thread, ahead of that queue.
    let count = pb::RangeRequest { count_only: true, ..request::get("k") };
    let count = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(count)) };
    let (last, marker) =
        (2 * READS + 1, request::txn(vec![], vec![count; 8], vec![]).encode_to_vec());
    connection.send(
        &[call(last, request::TXN, &[]), message_frames(last, false, &marker, true)].concat(),
    );
    connection.until(|frame| frame.stream == last);
    let other: pb::TxnResponse =
        client.unary(request::TXN, &txn).await.expect("another connection is served");
    assert_eq!(other.responses.len(), 1);

    connection.send(&stream_window(RawConnection::WINDOW_MAX));
    let (mut ended, mut bytes) = (0, 0);
    connection.until(|frame| {
        bytes += if frame.kind == DATA { frame.payload.len() } else { 0 };
        ended += u32::from(frame.ends_stream());
        ended == READS + 1
    });
    assert!(bytes > READS as usize * 1_400_000, "some reads were not served");
    assert_within_budget(&server);
}
