//! Tests Go etcd bugs that oxetcd deliberately does not reproduce (see docs/COMPAT.md). These run only against oxetcd.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask::{self, Op};
use oxetcd_tests::places::our_etcd;
use oxetcd_tests::process::Launch;
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use tonic::Status;

#[tokio::test]
async fn a_txn_that_kills_go_etcd_is_refused_whole() {
    let folder = TempDir::new("poison");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let put: Result<pb::PutResponse, Status> = wire.unary(ask::PUT, &ask::put("k", "kept")).await;
    let before = put.expect("put failed").header.map_or(0, |h| h.revision);
    for (ignore_value, ignore_lease) in [(true, false), (false, true)] {
        let keep = pb::PutRequest { ignore_value, ignore_lease, ..ask::put("k", if ignore_value { "" } else { "x" }) };
        let nested = ask::txn(vec![], vec![keep.clone().op()], vec![]);
        for ops in
            [vec![ask::delete("a", ask::FROM).op(), keep.op()], vec![ask::delete("a", ask::FROM).op(), nested.op()]]
        {
            let answer: Result<pb::TxnResponse, Status> = wire.unary(ask::TXN, &ask::txn(vec![], ops, vec![])).await;
            assert_eq!(answer.expect_err("the transaction should be rejected").message(), "etcdserver: key not found");
        }
    }
    let held: pb::RangeResponse = wire.unary(ask::RANGE, &ask::get("k")).await.expect("range request failed");
    assert_eq!(held.header.map_or(0, |h| h.revision), before, "a rejected transaction changed the revision");
    assert_eq!(held.kvs[0].value, "kept");
}

#[tokio::test]
async fn an_unknown_alarm_action_is_harmless() {
    let folder = TempDir::new("alarm");
    let server = Launch::new(&our_etcd(), &folder.join("data")).start();
    let wire = Wire::connect(&server.client_url()).await;
    let request = pb::AlarmRequest { action: 9, member_id: 0, alarm: 0 };
    let answer: Result<pb::AlarmResponse, Status> = wire.unary(ask::ALARM, &request).await;
    assert!(answer.expect("expected a response").alarms.is_empty());
}
