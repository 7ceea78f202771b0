//! Tests that requests that take long to validate or apply do not cause a leader election.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::request::{self, Op as _};
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use pb::range_request::{SortOrder, SortTarget};
use std::time::Duration;
use tokio::task::JoinSet;

fn txn(ops: impl IntoIterator<Item = pb::RequestOp>) -> pb::TxnRequest {
    request::txn(Vec::new(), ops.into_iter().collect(), Vec::new())
}

/// What a leader logs when one entry has kept it from applying others for two request timeouts.
const TRANSFER: &str = "has stalled apply; transferring leadership";

/// Sends `count` copies of `slow` to the leader at once, and checks that it has not lost its
/// leadership when all are applied, unless it has given it away.
async fn assert_leader_is_not_deposed(cluster: &TestCluster, slow: pb::TxnRequest, count: i64) {
    let leader = cluster.leader().await;
    let revision = cluster.put_with_retry(leader, "before").await;
    let term = cluster.term().await;
    let mut calls = JoinSet::new();
    for _ in 0..count {
        let (client, slow) =
            (Wire::lazy(&cluster.url(leader), Duration::from_secs(120)), slow.clone());
        calls.spawn(async move { client.unary::<_, pb::TxnResponse>(request::TXN, &slow).await });
    }
    // Accept timeout errors, because on a slow machine applying the transactions takes longer than
    // the server's request timeout.
    for error in calls.join_all().await.into_iter().filter_map(Result::err) {
        assert!(error.message().contains("request timed out"), "{error}");
    }
    cluster.wait_for_revision(leader, revision + count).await;
    cluster.assert_consistent().await;

    let log = cluster.server(leader).log();
    let longest_line = log.lines().map(str::len).max().unwrap_or(0);
    assert!(longest_line < 200_000, "a log line of {longest_line} bytes blocks other threads");

    // Only the leader runs a transaction's ranges. If a busy machine needs over 14 s for them, the
    // leader transfers its leadership to a follower, which has long finished.
    let transfers = u64::from(log.contains(TRANSFER));
    let final_term = cluster.term().await;
    assert!(final_term <= term + transfers, "term {term} became {final_term}:\n{log}");
}

#[tokio::test]
async fn txn_with_many_sorted_ranges_keeps_the_term() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("slow-apply");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let client = cluster.retrying(cluster.leader().await);
    for batch in 0..256_u32 {
        let put = |n: u32| request::put(&format!("key{n}"), &n.reverse_bits().to_string()).op();
        let puts = txn((batch * 128..(batch + 1) * 128).map(put));
        client.unary::<_, pb::TxnResponse>(request::TXN, &puts).await.unwrap();
    }
    let sorted = pb::RangeRequest {
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Value.into(),
        limit: 1,
        ..request::all_keys()
    };
    let ops = std::iter::repeat_n(sorted.op(), 60).chain([request::put("k", "v").op()]);
    assert_leader_is_not_deposed(&cluster, txn(ops), 1).await;
}

#[tokio::test]
async fn burst_of_nested_txns_keeps_the_term() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("nested-txns");
    let cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    // 160,000 ranges each, within the default request limits. Six such requests fit in the memory
    // budget.
    let nested = (0..4).fold(request::get("x").op(), |op, _| txn(vec![op; 20]).op());
    assert_leader_is_not_deposed(&cluster, txn([request::put("k", "v").op(), nested]), 6).await;
}
