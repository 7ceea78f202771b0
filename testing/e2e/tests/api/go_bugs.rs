//! Tests Go etcd bugs that oxetcd deliberately does not reproduce (see
//! docs/reference/compatibility.md). These run only against oxetcd.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::request::{self, Op};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message as _;
use tonic::Status;

#[tokio::test]
async fn txn_that_crashes_go_etcd_is_rejected_atomically() {
    let dir = TempDir::new("poison");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let put: Result<pb::PutResponse, Status> =
        client.unary(request::PUT, &request::put("k", "kept")).await;
    let before = put.expect("put failed").header.map_or(0, |h| h.revision);
    for (ignore_value, ignore_lease) in [(true, false), (false, true)] {
        let keep = pb::PutRequest {
            ignore_value,
            ignore_lease,
            ..request::put("k", if ignore_value { "" } else { "x" })
        };
        let nested = request::txn(vec![], vec![keep.clone().op()], vec![]);
        for ops in [
            vec![request::delete("a", request::FROM).op(), keep.op()],
            vec![request::delete("a", request::FROM).op(), nested.op()],
        ] {
            let response: Result<pb::TxnResponse, Status> =
                client.unary(request::TXN, &request::txn(vec![], ops, vec![])).await;
            assert_eq!(
                response.expect_err("the transaction should be rejected").message(),
                "etcdserver: key not found"
            );
        }
    }
    let range: pb::RangeResponse =
        client.unary(request::RANGE, &request::get("k")).await.expect("range request failed");
    assert_eq!(
        range.header.map_or(0, |h| h.revision),
        before,
        "a rejected transaction changed the revision"
    );
    assert_eq!(range.kvs[0].value, "kept");
}

#[tokio::test]
async fn an_unknown_alarm_action_is_harmless() {
    let dir = TempDir::new("alarm");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let request = pb::AlarmRequest { action: 9, member_id: 0, alarm: 0 };
    let response: Result<pb::AlarmResponse, Status> = client.unary(request::ALARM, &request).await;
    assert!(response.expect("expected a response").alarms.is_empty());
}

#[tokio::test]
async fn keys_only_read_has_the_lease_of_each_version() {
    let dir = TempDir::new("keys-only");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;

    // The keys are long, so that the response is large enough to be read in parts.
    let _: pb::LeaseGrantResponse =
        client.unary(request::GRANT, &request::grant(7, 600)).await.unwrap();
    let keys = ["a", "b"].map(|name| name.repeat(50_000));
    for (key, lease) in [(&keys[0], 7), (&keys[1], 0), (&keys[0], 0), (&keys[1], 7)] {
        let put = pb::PutRequest { lease, ..request::put(key, "v") };
        let _: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();
    }

    for (revision, expected) in [(0, [0, 7]), (3, [7, 0]), (4, [0, 0])] {
        for sort_target in [0, 1] {
            let range =
                pb::RangeRequest { keys_only: true, revision, sort_target, ..request::all_keys() };
            let mut response: pb::RangeResponse =
                client.unary(request::RANGE, &range).await.unwrap();

            response.kvs.sort_by(|a, b| a.key.cmp(&b.key));
            let leases: Vec<_> = response.kvs.iter().map(|kv| kv.lease).collect();
            assert_eq!(leases, expected, "revision {revision}, sort target {sort_target}");
        }
    }
}

#[tokio::test]
async fn txn_that_repeats_a_large_read_fails_but_still_writes() {
    let dir = TempDir::new("repeated-reads");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;
    let put = request::put("k", &"x".repeat(1_000_000));
    let _: pb::PutResponse = client.unary(request::PUT, &put).await.unwrap();

    let reads = |count| vec![request::get("k").op(); count];
    let nested = vec![request::txn(vec![], reads(64), vec![]).op(); 63];
    let with_write = [reads(127), vec![request::put("written", "v").op()]].concat();

    for (ops, expected) in [
        (reads(128), "etcdserver: the response is too large"),
        (nested, "etcdserver: the response is too large"),
        (with_write, "etcdserver: the transaction was applied, but"),
    ] {
        let txn = request::txn(vec![], ops, vec![]);
        let error = client.unary::<_, ()>(request::TXN, &txn).await.unwrap_err();

        assert_eq!(error.code(), tonic::Code::ResourceExhausted);
        assert!(error.message().starts_with(expected), "{error}");
    }

    let written: pb::RangeResponse =
        client.unary(request::RANGE, &request::get("written")).await.unwrap();
    assert_eq!(written.count, 1);
    assert!(server.memory_peak_kib() < 500 << 10, "{} KiB", server.memory_peak_kib());
}

#[tokio::test]
async fn watch_catches_up_in_responses_that_default_clients_accept() {
    let dir = TempDir::new("catch-up");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let client = Wire::connect(&server.client_url()).await;

    // Four revisions of 1.2 MB.
    let value = "x".repeat(100_000);
    let puts: Vec<_> = (0..12).map(|n| request::put(&format!("k{n}"), &value).op()).collect();
    for _ in 0..4 {
        let txn = request::txn(vec![], puts.clone(), vec![]);
        let _: pb::TxnResponse = client.unary(request::TXN, &txn).await.unwrap();
    }

    for prev_kv in [false, true] {
        let create =
            pb::WatchCreateRequest { start_revision: 1, prev_kv, ..request::watch("k", "l") };
        let mut watch =
            client.stream(request::WATCH, request::create(create).encode_to_vec().into(), &[]);

        let mut events = 0;
        while events < 4 * 12 {
            let response: pb::WatchResponse = watch.next().await.unwrap().unwrap();
            assert!(response.encoded_len() <= 4 << 20, "{} bytes", response.encoded_len());
            assert_eq!(response.events.len() % 12, 0, "a revision was split");
            events += response.events.len();
        }
    }
}
