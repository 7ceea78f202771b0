//! Tests multi-process clusters, both oxetcd-only and mixed with Go etcd members.

use api::pb::{etcdserverpb as pb, raftpb};
use oxetcd_e2e::cluster::{CLUSTER_TIMEOUT, TestCluster};
use oxetcd_e2e::http::exchange_bytes;
use oxetcd_e2e::paths::{env_count, go_etcd, oxetcd_binary};
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::record::ScriptSession;
use oxetcd_e2e::request;
use oxetcd_e2e::script::random;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message as _;
use std::path::PathBuf;

async fn check_leader_failover(binaries: &[PathBuf]) {
    let dir = TempDir::for_cluster("cluster");
    let mut cluster = TestCluster::bootstrap(binaries, dir.path(), &[]);
    let mut revision = 0;
    for n in 0..30 {
        revision = cluster.put_with_retry(n % binaries.len(), &format!("k{n}")).await;
    }
    cluster.assert_consistent_at(revision).await;
    for round in 0..binaries.len() {
        let leader = cluster.leader().await;
        cluster.kill(leader);
        let survivors = cluster.running();
        revision = cluster
            .put_with_retry(survivors[round % survivors.len()], &format!("round{round}"))
            .await;
        cluster.assert_consistent_at(revision).await;
        cluster.start(leader);
        cluster.assert_consistent_at(revision).await;
    }
    // Test membership changes with member 0 and then member 1 as the leader. In a mixed cluster,
    // that covers both an oxetcd leader and a Go etcd leader.
    for leader in [0, 1] {
        cluster.ensure_leader(leader).await;
        // Complete a put first, because a new leader drops membership changes until it has applied
        // the entries from before its election.
        cluster.put_with_retry(leader, "settled").await;
        for via in [0, 1] {
            cluster.change_members(via).await;
        }
    }
    revision = cluster.put_with_retry(0, "the same members").await;
    cluster.assert_consistent_at(revision).await;
}

#[tokio::test]
async fn oxetcd_cluster_survives_leader_crashes() {
    check_leader_failover(&[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()]).await;
}

#[tokio::test]
async fn cluster_with_one_go_3_7_member_survives_leader_crashes() {
    let Some(go) = go_etcd("3.7") else { return };
    check_leader_failover(&[oxetcd_binary(), go, oxetcd_binary()]).await;
}

#[tokio::test]
async fn cluster_with_two_go_3_7_members_survives_leader_crashes() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    check_leader_failover(&[go.clone(), oxetcd_binary(), go]).await;
}

#[tokio::test]
async fn cluster_with_two_go_3_6_members_survives_leader_crashes() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.6") else { return };
    check_leader_failover(&[go.clone(), oxetcd_binary(), go]).await;
}

#[tokio::test]
async fn cluster_with_one_go_3_6_member_survives_leader_crashes() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.6") else { return };
    check_leader_failover(&[oxetcd_binary(), go, oxetcd_binary()]).await;
}

#[tokio::test]
async fn cluster_with_two_go_3_5_members_survives_leader_crashes() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.5") else { return };
    check_leader_failover(&[go.clone(), oxetcd_binary(), go]).await;
}

#[tokio::test]
async fn cluster_with_one_go_3_5_member_survives_leader_crashes() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.5") else { return };
    check_leader_failover(&[oxetcd_binary(), go, oxetcd_binary()]).await;
}

#[tokio::test]
async fn member_update_and_promote_work_with_go_3_7() {
    check_member_update_and_promote("3.7").await;
}

#[tokio::test]
async fn member_update_and_promote_work_with_go_3_6() {
    oxetcd_e2e::long_test!();
    check_member_update_and_promote("3.6").await;
}

#[tokio::test]
async fn member_update_and_promote_work_with_go_3_5() {
    oxetcd_e2e::long_test!();
    check_member_update_and_promote("3.5").await;
}

/// Updates peer URLs and promotes a learner, first through a Go etcd follower with an oxetcd
/// leader, then the other way around.
async fn check_member_update_and_promote(version: &str) {
    let Some(go) = go_etcd(version) else { return };
    let dir = TempDir::for_cluster("promote");
    let mut cluster =
        TestCluster::bootstrap(&[oxetcd_binary(), go.clone(), oxetcd_binary()], dir.path(), &[]);
    for (leader, via, joiner) in [(0, 1, go), (1, 0, oxetcd_binary())] {
        cluster.ensure_leader(leader).await;
        cluster.put_with_retry(leader, "settled").await;
        cluster.cycle_peer_urls(leader, via).await;
        cluster.cycle_peer_urls(via, leader).await;
        let launch = Launch::new(&joiner, &dir.join(&format!("learner{leader}")));
        let learner = cluster.join_as(via, launch, true).await;
        cluster.ensure_leader(leader).await;
        cluster.put_with_retry(leader, "settled again").await;
        cluster.promote(learner, via).await;
        let revision = cluster.put_with_retry(learner, "voted").await;
        cluster.assert_consistent_at(revision).await;
        cluster.remove(learner, via).await;
    }
}

/// Sends random requests to each member in turn and checks that all members end up with the same
/// data.
async fn check_consistency_after_random_requests(binaries: &[PathBuf], oldest: &str) {
    let dir = TempDir::for_cluster("generated");
    let cluster = TestCluster::bootstrap(binaries, dir.path(), &[]);
    // This key sorts before all generated keys, so no random request deletes it. With an empty
    // keyspace, HashKV would depend on the progress of compaction.
    let first = cluster.put_with_retry(0, "0").await;
    for seed in 0..env_count("OXETCD_SEEDS", 1) {
        for n in cluster.running() {
            let mut side = ScriptSession::open(cluster.server(n)).await;
            side.wire = cluster.retrying(n);
            random::run(&mut side, seed << 8 | n as u64, 150, oldest).await;
            println!("seed {seed}, member {n}: {} responses", side.into_entries().len());
            cluster.assert_consistent().await;
        }
    }
    // HashKV does not cover the lessor's key attachments. Revoke the leases so that any difference
    // shows up as deleted keys.
    for id in 1..=random::LEASES {
        let revoke = pb::LeaseRevokeRequest { id };
        let _: Result<pb::LeaseRevokeResponse, _> =
            cluster.retrying(0).unary(request::REVOKE, &revoke).await;
    }
    cluster.assert_consistent().await;
    let written = cluster.put_with_retry(0, "0").await - first;
    assert!(written > 100, "only {written} requests wrote something");
}

#[tokio::test]
async fn random_requests_keep_go_3_7_members_consistent() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    check_consistency_after_random_requests(&[go.clone(), oxetcd_binary(), go], "3.7").await;
}

#[tokio::test]
async fn random_requests_keep_go_3_6_members_consistent() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.6") else { return };
    check_consistency_after_random_requests(&[go.clone(), oxetcd_binary(), go], "3.6").await;
}

#[tokio::test]
async fn random_requests_keep_go_3_5_members_consistent() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.5") else { return };
    check_consistency_after_random_requests(&[go.clone(), oxetcd_binary(), go], "3.5").await;
}

#[tokio::test]
async fn a_member_joins_a_running_cluster_and_is_removed_again() {
    let dir = TempDir::for_cluster("join");
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary()], dir.path(), &[]);
    for n in 0..20 {
        cluster.put_with_retry(0, &format!("k{n}")).await;
    }
    let second = cluster.join(0, Launch::new(&oxetcd_binary(), &dir.join("second"))).await;
    let revision = cluster.put_with_retry(second, "after").await;
    cluster.assert_consistent_at(revision).await;
    cluster.remove(second, 0).await;
    cluster.put_with_retry(0, "alone again").await;
    let client = cluster.retrying(0);
    let request = pb::MemberListRequest { linearizable: true };
    let list: pb::MemberListResponse =
        client.unary(request::MEMBER_LIST, &request).await.expect("list request failed");
    assert_eq!(list.members.len(), 1);
}

/// Go etcd accepts invalid peer URLs in MemberAdd. After the URL is corrected as oxetcd's log
/// advises, running members must connect to the new member without a restart.
#[tokio::test]
async fn member_joins_after_invalid_peer_url_is_corrected() {
    oxetcd_e2e::long_test!();
    let Some(go) = go_etcd("3.7") else { return };
    let dir = TempDir::for_cluster("slip");
    let mut cluster =
        TestCluster::bootstrap(&[oxetcd_binary(), go], dir.path(), &["--snapshot-count=20"]);
    // Write more entries than the leader retains. The new member then needs a database snapshot,
    // which requires the leader to dial it.
    for n in 0..300 {
        cluster.put_with_retry(0, &format!("k{n}")).await;
    }
    let late =
        cluster.join_after_url_typo(1, Launch::new(&oxetcd_binary(), &dir.join("late"))).await;
    cluster.ensure_leader(0).await;
    let revision = cluster.put_with_retry(0, "after").await;
    cluster.wait_for_revision(late, revision).await;
}

/// Members that were added but never started count toward the quorum size. Adding another, or
/// removing a running member, is rejected if it would lose the quorum.
#[tokio::test]
async fn reconfiguration_requires_enough_started_members() {
    oxetcd_e2e::long_test!();
    for binary in [Some(oxetcd_binary()), go_etcd("3.7")].into_iter().flatten() {
        let dir = TempDir::for_cluster("not-started");
        let cluster = TestCluster::bootstrap(&vec![binary; 3], dir.path(), &[]);
        for _ in 0..2 {
            cluster.add_unstarted_member(0, false).await;
        }
        let client = cluster.retrying(0);
        let add = pb::MemberAddRequest {
            peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
            is_learner: false,
        };
        let added: Result<pb::MemberAddResponse, _> = client.unary(request::MEMBER_ADD, &add).await;
        let remove = pb::MemberRemoveRequest { id: cluster.id(1).await };
        let removed: Result<pb::MemberRemoveResponse, _> =
            client.unary(request::MEMBER_REMOVE, &remove).await;
        for error in [
            added.expect_err("adding a sixth member should fail"),
            removed.expect_err("removing a running member should fail"),
        ] {
            assert_eq!(
                error.message(),
                "etcdserver: re-configuration failed due to not enough started members"
            );
        }
    }
}

/// Encodes a raft message as the HTTP request that Go etcd's rafthttp pipeline sends.
fn pipeline_request(cluster_id: u64, host: &str, message: &raftpb::Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    let from = message.from.unwrap_or_default();
    let head = [
        "POST /raft HTTP/1.1".to_owned(),
        format!("Host: {host}"),
        "Connection: close".to_owned(),
        "Content-Type: application/protobuf".to_owned(),
        format!("Content-Length: {}", body.len()),
        format!("X-Etcd-Cluster-ID: {cluster_id:x}"),
        format!("X-Server-From: {from:x}"),
        "X-Server-Version: 3.7.5".to_owned(),
        "X-Min-Cluster-Version: 3.0.0".to_owned(),
    ];
    let mut request = format!("{}\r\n\r\n", head.join("\r\n")).into_bytes();
    request.extend(body);
    request
}

/// Builds a `MsgSnap` whose index is far ahead of the raft log, with no accompanying database
/// snapshot.
fn snapshot(from: u64, to: u64, term: u64, voters: &[u64]) -> raftpb::Message {
    let conf_state = raftpb::ConfState { voters: voters.to_vec(), ..Default::default() };
    let metadata = raftpb::SnapshotMetadata {
        conf_state: Some(conf_state),
        index: Some(1_000_000),
        term: Some(term),
    };
    raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgSnap as i32),
        from: Some(from),
        to: Some(to),
        term: Some(term),
        snapshot: Some(raftpb::Snapshot {
            data: Some(b"{}".as_slice().into()),
            metadata: Some(metadata),
        }),
        ..Default::default()
    }
}

#[tokio::test]
async fn raft_snapshot_without_db_is_dropped() {
    let dir = TempDir::for_cluster("msgsnap");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    cluster.assert_consistent().await;
    let mut ids = Vec::new();
    for n in 0..3 {
        ids.push(cluster.id(n).await);
    }
    // Send a forged `MsgSnap` that has no database file: first to a follower, as if from the
    // leader, and then to the leader with a higher term, as if from a new leader.
    for term_offset in [0, 1] {
        let leader = cluster.leader().await;
        let target = if term_offset == 0 { (leader + 1) % 3 } else { leader };
        let status = cluster.status(leader).await.expect("failed to get the status");
        let from = ids[if target == leader { (leader + 1) % 3 } else { leader }];
        let message = snapshot(from, ids[target], status.raft_term + term_offset, &ids);
        let address = cluster.launch(target).peer_url().replace("http://", "");
        let cluster_id = status.header.expect("missing response header").cluster_id;
        let (head, body) =
            exchange_bytes(&address, &pipeline_request(cluster_id, &address, &message));
        assert!(head.starts_with("HTTP/1.1 "), "{head} {body}");
        let logged =
            cluster.server(target).wait_for_log("its database file is missing", CLUSTER_TIMEOUT);
        assert!(logged, "{head} {body}\n{}", cluster.logs());
        cluster.assert_consistent().await;
        // Restart the member to check that it did not persist the raft snapshot.
        cluster.kill(target);
        cluster.start(target);
        cluster.assert_consistent().await;
    }
}

#[tokio::test]
async fn a_garbage_proposal_is_dropped() {
    let dir = TempDir::for_cluster("msgprop");
    let mut cluster = TestCluster::bootstrap(&[oxetcd_binary(), oxetcd_binary()], dir.path(), &[]);
    let leader = cluster.leader().await;
    let header = cluster
        .status(leader)
        .await
        .expect("failed to get the status")
        .header
        .expect("missing response header");
    let message = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgProp as i32),
        from: Some(cluster.id(1 - leader).await),
        to: Some(header.member_id),
        entries: vec![raftpb::Entry {
            data: Some(b"garbage".as_slice().into()),
            ..Default::default()
        }],
        ..Default::default()
    };
    let address = cluster.launch(leader).peer_url().replace("http://", "");
    exchange_bytes(&address, &pipeline_request(header.cluster_id, &address, &message));
    let dropped = cluster
        .server(leader)
        .wait_for_log("dropped Raft message with an invalid entry", CLUSTER_TIMEOUT);
    assert!(dropped, "{}", cluster.logs());
    cluster.assert_consistent().await;
}

/// A restarting member serves no requests until it has caught up, so that clients see neither stale
/// values nor stale auth state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_member_serves_only_after_catching_up() {
    let dir = TempDir::for_cluster("away");
    let mut cluster = TestCluster::bootstrap(
        &[oxetcd_binary(), oxetcd_binary(), oxetcd_binary()],
        dir.path(),
        &[],
    );
    let get = pb::RangeRequest { serializable: true, ..request::get("k") };
    for round in 0..3 {
        cluster.kill(2);
        let mut revision = 0;
        for _ in 0..100 {
            revision = cluster.put_with_retry(0, "k").await;
        }
        let (launch, url) = (cluster.launch(2).clone(), cluster.url(2));
        let starting = tokio::task::spawn_blocking(move || launch.try_start());
        let (first, status): (pb::RangeResponse, pb::StatusResponse) = loop {
            let client = Wire::lazy(&url, CLUSTER_TIMEOUT);
            let status = client.unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {});
            if let (Ok(range), Ok(status)) =
                tokio::join!(client.unary(request::RANGE, &get), status)
            {
                break (range, status);
            }
        };
        assert_eq!(
            status.header.expect("missing response header").revision,
            revision,
            "round {round}"
        );
        assert_eq!(first.kvs[0].mod_revision, revision, "round {round}");
        starting.await.expect("the task panicked").expect("the server failed to start").stop();
        cluster.start(2);
    }
}
