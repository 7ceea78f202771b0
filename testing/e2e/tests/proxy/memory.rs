//! Tests that no client can exhaust the memory of `etcd grpc-proxy` or stall its other clients.

use super::grpc::{member, proxy, put, revisions, watch};
use api::pb::etcdserverpb as pb;
use oxetcd_e2e::frames::{self, RawConnection};
use oxetcd_e2e::process::{Proxy, Server, memory_peak_kib};
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message;

const KEYS: usize = 20;
const VALUE_BYTES: usize = 1_000_000;

/// A proxy in front of a member with [`KEYS`] large keys, at revisions 2 and up.
struct Setup {
    /// A well-behaved client of the proxy.
    client: Wire,
    proxy: Proxy,
    _member: Server,
    _dir: TempDir,
}

impl Setup {
    async fn start(flags: &[&str]) -> Setup {
        let dir = TempDir::new("proxy-memory");
        let member = member(&dir);
        let proxy = proxy(&member.client_address(), &[flags, &["--memory-limit=1GiB"]].concat());

        let client = Wire::connect(&proxy.url()).await;
        for n in 0..KEYS {
            put(&client, &format!("k{n}"), &"v".repeat(VALUE_BYTES)).await;
        }
        Setup { client, proxy, _member: member, _dir: dir }
    }

    /// Makes `count` calls on a new connection, which accepts `window` bytes of each response.
    fn flood(&self, count: u32, window: u32, path: &str, request: &impl Message) -> RawConnection {
        let request = request.encode_to_vec();
        let mut input = frames::stream_window(window);
        for stream in (0..count).map(|n| 2 * n + 1) {
            input.extend(frames::call(stream, path, &[]));
            input.extend(frames::message_frames(stream, false, &request, true));
        }

        let mut connection = RawConnection::open(self.proxy.address());
        connection.send(&input);
        connection
    }

    /// Checks that `count` unread calls neither delay another client nor use much memory, and that
    /// their connection is closed once others need that memory.
    async fn check_unread_calls(&self, count: u32, path: &str, request: &impl Message) {
        let mut stalled = self.flood(count, 1, path, request);
        stalled.until(|frame| frame.kind == frames::DATA);
        self.check_is_serving().await;

        // Each further connection gets half of what is left, until the first must yield.
        let _others: Vec<_> = (0..15).map(|_| self.flood(count / 8, 1, path, request)).collect();
        while stalled.receive().is_some() {}
        assert!(self.proxy.wait_for_log("closing client connection"));
        self.check_is_serving().await;
        self.check_peak_is_below(1024);
    }

    async fn check_is_serving(&self) {
        let range = request::get("k0");
        let response: pb::RangeResponse = self.client.unary(request::RANGE, &range).await.unwrap();
        assert_eq!(response.kvs[0].value.len(), VALUE_BYTES);

        let mut stream =
            self.client.stream(request::RANGE_STREAM, range.encode_to_vec().into(), &[]);
        stream.half_close();
        assert!(stream.next::<pb::RangeStreamResponse>().await.unwrap().is_some());

        let mut history = watch(&self.client, watch_history()).await;
        assert_eq!(revisions(&mut history, KEYS).await[..KEYS], stored_revisions());
    }

    fn check_peak_is_below(&self, limit_mib: u64) {
        let peak_mib = memory_peak_kib(self.proxy.pid()) >> 10;
        println!("peak: {peak_mib} MiB");
        assert!(peak_mib < limit_mib, "the proxy grew to {peak_mib} MiB");
    }
}

fn watch_history() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { start_revision: 1, ..request::watch("k", "l") }
}

fn stored_revisions() -> Vec<i64> {
    (2..).take(KEYS).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_lists_are_bounded() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;
    setup.check_unread_calls(200, request::RANGE, &request::range("k", "l")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_cache_hits_are_bounded() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;
    let range = pb::RangeRequest { serializable: true, ..request::get("k1") };
    let _: pb::RangeResponse = setup.client.unary(request::RANGE, &range).await.unwrap();

    setup.check_unread_calls(3000, request::RANGE, &range).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_range_streams_are_bounded() {
    oxetcd_e2e::long_test!();
    for flags in [&[][..], &["--namespace=team/"]] {
        let setup = Setup::start(flags).await;
        setup.check_unread_calls(3000, request::RANGE_STREAM, &request::range("k", "l")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_history_is_bounded() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;
    setup.check_unread_calls(300, request::WATCH, &request::create(watch_history())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_streams_share_their_events() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;
    let live = request::watch("k", "l");
    let mut reader = watch(&setup.client, live.clone()).await;

    let mut stalled = setup.flood(4000, 1, request::WATCH, &request::create(live));
    for _ in 0..4000 {
        stalled.until(|frame| frame.kind == frames::DATA);
    }

    for _ in 0..KEYS {
        let revision = put(&setup.client, "k1", &"v".repeat(VALUE_BYTES)).await;
        assert_eq!(revisions(&mut reader, 1).await, [revision]);
    }
    setup.check_peak_is_below(400);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_streams_keep_no_buffers() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;

    // Each range is different, so each stream keeps an upstream watch of its own.
    let mut streams = Vec::new();
    for n in 0..300 {
        let create =
            pb::WatchCreateRequest { range_end: format!("k0{n}").into(), ..watch_history() };
        let mut stream = watch(&setup.client, create).await;
        assert_eq!(revisions(&mut stream, 1).await, [2]);
        streams.push(stream);
    }
    setup.check_peak_is_below(200);
}

/// The responses are twice as large as the memory that one connection may hold.
#[tokio::test(flavor = "multi_thread")]
async fn client_that_reads_gets_every_response() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;

    let list = request::range("k", "l");
    let mut connection = setup.flood(60, RawConnection::WINDOW_MAX, request::RANGE, &list);
    let mut received = 0;
    for _ in 0..60 {
        connection.until(|frame| {
            received += frame.payload.len();
            frame.ends_stream()
        });
    }
    assert_eq!(received / (KEYS * VALUE_BYTES), 60);
}

/// The first responses of the watches alone exceed the memory that one connection may hold.
#[tokio::test(flavor = "multi_thread")]
async fn watches_that_wait_for_memory_miss_no_events() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;
    let delete = request::delete("k", "l");
    let _: pb::DeleteRangeResponse = setup.client.unary(request::DELETE, &delete).await.unwrap();
    let last = put(&setup.client, "k0", "v").await;

    let create =
        pb::WatchCreateRequest { start_revision: last - 1, prev_kv: true, ..watch_history() };
    let mut watches = tokio::task::JoinSet::new();
    for _ in 0..40 {
        let client = setup.client.clone();
        let create = create.clone();
        watches.spawn(async move { revisions(&mut watch(&client, create).await, KEYS + 1).await });
    }

    let expected = [vec![last - 1; KEYS], vec![last]].concat();
    assert_eq!(watches.join_all().await, vec![expected; 40]);
}

/// The results exceed the proxy's memory, so it closes the connection that has asked for them.
#[tokio::test(flavor = "multi_thread")]
async fn large_write_results_do_not_disconnect_other_clients() {
    oxetcd_e2e::long_test!();
    let setup = Setup::start(&[]).await;

    let operations = vec![request::put("other", "v").op(), request::range("k", "l").op()];
    let txn = request::txn(Vec::new(), operations, Vec::new());
    let mut stalled = setup.flood(300, 1, request::TXN, &txn);
    let flood = std::thread::spawn(move || {
        let frames = std::iter::from_fn(|| stalled.receive());
        frames.filter(|frame| frame.kind == frames::HEADERS).take(300).count()
    });

    while !flood.is_finished() {
        put(&setup.client, "small", "v").await;
    }
}
