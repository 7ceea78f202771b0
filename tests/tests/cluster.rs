//! Tests multi-process clusters, both oxetcd-only and mixed with Go etcd members.

use api::pb::{etcdserverpb as pb, raftpb};
use oxetcd_tests::ask;
use oxetcd_tests::cluster::{PATIENCE, Seats};
use oxetcd_tests::http::exchange_bytes;
use oxetcd_tests::places::{count, go_etcd, our_etcd};
use oxetcd_tests::process::Launch;
use oxetcd_tests::record::Side;
use oxetcd_tests::script::random;
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use prost::Message as _;
use std::path::PathBuf;

async fn outlives_its_leader(binaries: &[PathBuf]) {
    let folder = TempDir::for_cluster("cluster");
    let mut seats = Seats::found(binaries, folder.path(), &[]);
    let mut revision = 0;
    for n in 0..30 {
        revision = seats.put_soon(n % binaries.len(), &format!("k{n}")).await;
    }
    seats.agree_at(revision).await;
    for round in 0..binaries.len() {
        let leader = seats.leader().await;
        seats.kill(leader);
        let left = seats.running();
        revision = seats.put_soon(left[round % left.len()], &format!("round{round}")).await;
        seats.agree_at(revision).await;
        seats.start(leader);
        seats.agree_at(revision).await;
    }
    // In a mixed cluster, one of members 0 and 1 runs oxetcd and the other runs Go etcd.
    for leader in [0, 1] {
        seats.let_lead(leader).await;
        // A new leader drops membership changes until it has applied the entries from before its election.
        seats.put_soon(leader, "settled").await;
        for through in [0, 1] {
            seats.change_members(through).await;
        }
    }
    revision = seats.put_soon(0, "the same members").await;
    seats.agree_at(revision).await;
}

#[tokio::test]
async fn three_of_ours_outlive_their_leaders() {
    outlives_its_leader(&[our_etcd(), our_etcd(), our_etcd()]).await;
}

#[tokio::test]
async fn two_of_ours_and_one_of_gos_outlive_their_leaders() {
    let Some(go) = go_etcd("3.7") else { return };
    outlives_its_leader(&[our_etcd(), go, our_etcd()]).await;
}

#[tokio::test]
async fn one_of_ours_and_two_of_gos_outlive_their_leaders() {
    let Some(go) = go_etcd("3.7") else { return };
    outlives_its_leader(&[go.clone(), our_etcd(), go]).await;
}

#[tokio::test]
async fn one_of_ours_lives_beside_two_of_go_3_6() {
    let Some(go) = go_etcd("3.6") else { return };
    outlives_its_leader(&[go.clone(), our_etcd(), go]).await;
}

#[tokio::test]
async fn two_of_ours_live_beside_one_of_go_3_6() {
    let Some(go) = go_etcd("3.6") else { return };
    outlives_its_leader(&[our_etcd(), go, our_etcd()]).await;
}

#[tokio::test]
async fn one_of_ours_lives_beside_two_of_go_3_5() {
    let Some(go) = go_etcd("3.5") else { return };
    outlives_its_leader(&[go.clone(), our_etcd(), go]).await;
}

#[tokio::test]
async fn two_of_ours_live_beside_one_of_go_3_5() {
    let Some(go) = go_etcd("3.5") else { return };
    outlives_its_leader(&[our_etcd(), go, our_etcd()]).await;
}

#[tokio::test]
async fn members_move_and_learners_are_promoted_under_leaders_of_both_kinds() {
    move_and_promote("3.7").await;
}

#[tokio::test]
async fn members_move_and_learners_are_promoted_beside_go_3_6() {
    move_and_promote("3.6").await;
}

#[tokio::test]
async fn members_move_and_learners_are_promoted_beside_go_3_5() {
    move_and_promote("3.5").await;
}

/// Updates peer URLs and promotes a learner, first through a Go etcd follower with an oxetcd leader, then the other way around.
async fn move_and_promote(version: &str) {
    let Some(go) = go_etcd(version) else { return };
    let folder = TempDir::for_cluster("promote");
    let mut seats = Seats::found(&[our_etcd(), go.clone(), our_etcd()], folder.path(), &[]);
    for (leader, through, joiner) in [(0, 1, go), (1, 0, our_etcd())] {
        seats.let_lead(leader).await;
        seats.put_soon(leader, "settled").await;
        seats.readdress(leader, through).await;
        seats.readdress(through, leader).await;
        let launch = Launch::new(&joiner, &folder.join(&format!("learner{leader}")));
        let learner = seats.join_as(through, launch, true).await;
        seats.let_lead(leader).await;
        seats.put_soon(leader, "settled again").await;
        seats.promote(learner, through).await;
        let revision = seats.put_soon(learner, "voted").await;
        seats.agree_at(revision).await;
        seats.remove(learner, through).await;
    }
}

/// Sends random requests to each member in turn and checks that all members end up with the same data.
async fn agrees_after_generated_requests(binaries: &[PathBuf], oldest: &str) {
    let folder = TempDir::for_cluster("generated");
    let seats = Seats::found(binaries, folder.path(), &[]);
    // This key sorts before all generated keys, so no random request deletes it. With an empty keyspace, HashKV would depend on the progress of compaction.
    let first = seats.put_soon(0, "0").await;
    for seed in 0..count("OXETCD_SEEDS", 1) {
        for n in seats.running() {
            let mut side = Side::open(seats.server(n)).await;
            side.wire = seats.steady(n);
            random::talk(&mut side, seed << 8 | n as u64, 150, oldest).await;
            println!("seed {seed}, member {n}: {} responses", side.into_entries().len());
            seats.agree().await;
        }
    }
    // HashKV does not cover the lessor's key attachments. Revoke the leases so that any difference shows up as deleted keys.
    for id in 1..=random::LEASES {
        let revoke = pb::LeaseRevokeRequest { id };
        let _: Result<pb::LeaseRevokeResponse, _> = seats.steady(0).unary(ask::REVOKE, &revoke).await;
    }
    seats.agree().await;
    let written = seats.put_soon(0, "0").await - first;
    assert!(written > 100, "only {written} requests wrote something");
}

#[tokio::test]
async fn generated_requests_leave_ours_and_gos_with_the_same() {
    let Some(go) = go_etcd("3.7") else { return };
    agrees_after_generated_requests(&[go.clone(), our_etcd(), go], "3.7").await;
}

#[tokio::test]
async fn generated_requests_leave_ours_and_gos_3_6_with_the_same() {
    let Some(go) = go_etcd("3.6") else { return };
    agrees_after_generated_requests(&[go.clone(), our_etcd(), go], "3.6").await;
}

#[tokio::test]
async fn generated_requests_leave_ours_and_gos_3_5_with_the_same() {
    let Some(go) = go_etcd("3.5") else { return };
    agrees_after_generated_requests(&[go.clone(), our_etcd(), go], "3.5").await;
}

#[tokio::test]
async fn a_member_joins_a_running_cluster_and_is_removed_again() {
    let folder = TempDir::for_cluster("join");
    let mut seats = Seats::found(&[our_etcd()], folder.path(), &[]);
    for n in 0..20 {
        seats.put_soon(0, &format!("k{n}")).await;
    }
    let second = seats.join(0, Launch::new(&our_etcd(), &folder.join("second"))).await;
    let revision = seats.put_soon(second, "after").await;
    seats.agree_at(revision).await;
    seats.remove(second, 0).await;
    seats.put_soon(0, "alone again").await;
    let wire = seats.steady(0);
    let request = pb::MemberListRequest { linearizable: true };
    let list: pb::MemberListResponse = wire.unary(ask::MEMBER_LIST, &request).await.expect("list request failed");
    assert_eq!(list.members.len(), 1);
}

/// Go etcd accepts invalid peer URLs in MemberAdd. After the URL is corrected as oxetcd's log advises, running members must connect to the new member without a restart.
#[tokio::test]
async fn a_member_whose_url_was_mistyped_joins_when_it_is_mended() {
    let Some(go) = go_etcd("3.7") else { return };
    let folder = TempDir::for_cluster("slip");
    let mut seats = Seats::found(&[our_etcd(), go], folder.path(), &["--snapshot-count=20"]);
    // Write more entries than the leader retains. The new member then needs a database snapshot, which requires the leader to dial it.
    for n in 0..300 {
        seats.put_soon(0, &format!("k{n}")).await;
    }
    let late = seats.join_after_a_slip(1, Launch::new(&our_etcd(), &folder.join("late"))).await;
    seats.let_lead(0).await;
    let revision = seats.put_soon(0, "after").await;
    seats.reaches(late, revision).await;
}

/// Members that were added but never started count toward the quorum size. Adding another, or removing a running member, is rejected if it would lose the quorum.
#[tokio::test]
async fn members_that_never_started_keep_a_cluster_from_losing_its_quorum() {
    for binary in [Some(our_etcd()), go_etcd("3.7")].into_iter().flatten() {
        let folder = TempDir::for_cluster("not-started");
        let seats = Seats::found(&vec![binary; 3], folder.path(), &[]);
        for _ in 0..2 {
            seats.invite(0, false).await;
        }
        let wire = seats.steady(0);
        let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()], is_learner: false };
        let added: Result<pb::MemberAddResponse, _> = wire.unary(ask::MEMBER_ADD, &add).await;
        let remove = pb::MemberRemoveRequest { id: seats.id(1).await };
        let removed: Result<pb::MemberRemoveResponse, _> = wire.unary(ask::MEMBER_REMOVE, &remove).await;
        for refusal in [added.expect_err("adding a sixth member should fail"), removed.expect_err("removing a running member should fail")] {
            assert_eq!(refusal.message(), "etcdserver: re-configuration failed due to not enough started members");
        }
    }
}

/// Encodes a raft message as the HTTP request that Go etcd's rafthttp pipeline sends.
fn pipeline(cluster: u64, host: &str, message: &raftpb::Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    let from = message.from.unwrap_or_default();
    let head = [
        "POST /raft HTTP/1.1".to_owned(),
        format!("Host: {host}"),
        "Connection: close".to_owned(),
        "Content-Type: application/protobuf".to_owned(),
        format!("Content-Length: {}", body.len()),
        format!("X-Etcd-Cluster-ID: {cluster:x}"),
        format!("X-Server-From: {from:x}"),
        "X-Server-Version: 3.7.5".to_owned(),
        "X-Min-Cluster-Version: 3.0.0".to_owned(),
    ];
    let mut request = format!("{}\r\n\r\n", head.join("\r\n")).into_bytes();
    request.extend(body);
    request
}

/// Builds a `MsgSnap` whose index is far ahead of the raft log, with no accompanying database snapshot.
fn snapshot(from: u64, to: u64, term: u64, voters: &[u64]) -> raftpb::Message {
    let conf_state = raftpb::ConfState { voters: voters.to_vec(), ..Default::default() };
    let metadata = raftpb::SnapshotMetadata { conf_state: Some(conf_state), index: Some(1_000_000), term: Some(term) };
    raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgSnap as i32),
        from: Some(from),
        to: Some(to),
        term: Some(term),
        snapshot: Some(raftpb::Snapshot { data: Some(b"{}".as_slice().into()), metadata: Some(metadata) }),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_snapshot_without_its_database_harms_nobody() {
    let folder = TempDir::for_cluster("msgsnap");
    let mut seats = Seats::found(&vec![our_etcd(); 3], folder.path(), &[]);
    seats.agree().await;
    let mut ids = Vec::new();
    for n in 0..3 {
        ids.push(seats.id(n).await);
    }
    // First send it to a follower in the leader's name. Then send it to the leader with a higher term, as a new leader would.
    for later in [0, 1] {
        let leader = seats.leader().await;
        let target = if later == 0 { (leader + 1) % 3 } else { leader };
        let status = seats.status(leader).await.expect("failed to get the status");
        let from = ids[if target == leader { (leader + 1) % 3 } else { leader }];
        let message = snapshot(from, ids[target], status.raft_term + later, &ids);
        let address = seats.launch(target).peer_url().replace("http://", "");
        let cluster = status.header.expect("missing response header").cluster_id;
        let (head, body) = exchange_bytes(&address, &pipeline(cluster, &address, &message));
        assert!(head.starts_with("HTTP/1.1 "), "{head} {body}");
        let told = seats.server(target).wait_for_log("its database file is missing", PATIENCE);
        assert!(told, "{head} {body}\n{}", seats.logs());
        seats.agree().await;
        // Restart the member to check that it did not persist the raft snapshot.
        seats.kill(target);
        seats.start(target);
        seats.agree().await;
    }
}

#[tokio::test]
async fn a_garbage_proposal_is_dropped() {
    let folder = TempDir::for_cluster("msgprop");
    let mut seats = Seats::found(&[our_etcd(), our_etcd()], folder.path(), &[]);
    let leader = seats.leader().await;
    let header = seats.status(leader).await.expect("failed to get the status").header.expect("missing response header");
    let message = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgProp as i32),
        from: Some(seats.id(1 - leader).await),
        to: Some(header.member_id),
        entries: vec![raftpb::Entry { data: Some(b"garbage".as_slice().into()), ..Default::default() }],
        ..Default::default()
    };
    let address = seats.launch(leader).peer_url().replace("http://", "");
    exchange_bytes(&address, &pipeline(header.cluster_id, &address, &message));
    let dropped = seats.server(leader).wait_for_log("dropped Raft message with an invalid entry", PATIENCE);
    assert!(dropped, "{}", seats.logs());
    seats.agree().await;
}

/// A restarting member serves no requests until it has caught up, so that clients see neither stale values nor stale auth state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_away_answers_when_it_has_caught_up() {
    let folder = TempDir::for_cluster("away");
    let mut seats = Seats::found(&[our_etcd(), our_etcd(), our_etcd()], folder.path(), &[]);
    let get = pb::RangeRequest { serializable: true, ..ask::get("k") };
    for round in 0..3 {
        seats.kill(2);
        let mut revision = 0;
        for _ in 0..100 {
            revision = seats.put_soon(0, "k").await;
        }
        let (launch, url) = (seats.launch(2).clone(), seats.url(2));
        let coming = tokio::task::spawn_blocking(move || launch.try_start());
        let (first, status): (pb::RangeResponse, pb::StatusResponse) = loop {
            let wire = Wire::lazy(&url, PATIENCE);
            let status = wire.unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {});
            if let (Ok(range), Ok(status)) = tokio::join!(wire.unary(ask::RANGE, &get), status) {
                break (range, status);
            }
        };
        assert_eq!(status.header.expect("missing response header").revision, revision, "round {round}");
        assert_eq!(first.kvs[0].mod_revision, revision, "round {round}");
        coming.await.expect("the task panicked").expect("the server failed to start").stop();
        seats.start(2);
    }
}
