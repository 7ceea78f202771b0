//! Tests the periodic, compaction hash and initial corruption checks. If `OXETCD_REFERENCE` is set,
//! also tests clusters in which oxetcd and Go etcd members check each other.

use api::pb::etcdserverpb as pb;
use oxetcd_e2e::cluster::{Cluster, TestCluster, plan};
use oxetcd_e2e::paths::{Reference, oxetcd_binary};
use oxetcd_e2e::process::{Launch, Server};
use oxetcd_e2e::request;
use oxetcd_e2e::temp::TempDir;
use oxetcd_e2e::wire::Wire;
use prost::Message;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tonic::Status;

const TIMEOUT: Duration = Duration::from_secs(120);
const ORIGINAL_VALUE: &[u8] = b"sound-value";
const CORRUPTED_VALUE: &[u8] = b"rotten-valu";

async fn call<A: Message + Default>(
    server: &Server,
    path: &'static str,
    request: &impl Message,
) -> Result<A, Status> {
    Wire::retrying(&server.client_url()).unary(path, request).await
}

async fn status(server: &Server) -> pb::StatusResponse {
    call(server, request::STATUS, &pb::StatusRequest {}).await.expect("failed to get the status")
}

fn id(status: &pb::StatusResponse) -> u64 {
    status.header.expect("missing response header").member_id
}

/// Starts three members and writes values that are easy to locate in their backend files.
async fn start_cluster(dir: &TempDir, binaries: [PathBuf; 3], flags: &[&str]) -> Cluster {
    let launches = plan(&binaries[0], dir.path(), 3);
    let launches: Vec<Launch> = launches
        .into_iter()
        .zip(&binaries)
        .map(|(launch, binary)| launch.with_binary(binary).with_flags(flags))
        .collect();
    let cluster = Cluster::start(&launches).unwrap_or_else(|failure| panic!("{failure}"));
    for n in 0..20 {
        let request = pb::PutRequest {
            key: format!("k{n}").into(),
            value: ORIGINAL_VALUE.into(),
            ..Default::default()
        };
        call::<pb::PutResponse>(&cluster.members[0], request::PUT, &request)
            .await
            .expect("put failed");
    }
    cluster
}

/// Moves leadership away from a member, stops it and corrupts values in its backend. Returns its ID
/// and launch configuration.
async fn corrupt_member(cluster: &mut Cluster, index: usize) -> (u64, Launch) {
    let member_id = id(&status(&cluster.members[index]).await);
    let other = id(&status(&cluster.members[(index + 1) % 3]).await);
    let deadline = Instant::now() + TIMEOUT;
    while status(&cluster.members[index]).await.leader == member_id {
        let request = pb::MoveLeaderRequest { target_id: other };
        let moved =
            call::<pb::MoveLeaderResponse>(&cluster.members[index], request::MOVE_LEADER, &request)
                .await;
        // Retry on failure, because a slow disk can delay a vote past the leadership transfer
        // timeout.
        assert!(moved.is_ok() || Instant::now() < deadline, "{moved:?}");
    }
    (member_id, stop_and_corrupt(cluster.members.remove(index)))
}

/// Stops a member and corrupts values in its backend. Returns its launch configuration.
fn stop_and_corrupt(server: Server) -> Launch {
    let launch = server.launch().clone();
    server.stop();
    let path = launch.data_dir.join("member/snap/db");
    let mut bytes = std::fs::read(&path).expect("failed to read the file");
    let offsets: Vec<usize> = bytes
        .windows(ORIGINAL_VALUE.len())
        .enumerate()
        .filter(|(_, w)| *w == ORIGINAL_VALUE)
        .map(|(offset, _)| offset)
        .collect();
    assert!(!offsets.is_empty(), "the values were not found in the backend file");
    offsets.into_iter().for_each(|offset| {
        bytes[offset..offset + CORRUPTED_VALUE.len()].copy_from_slice(CORRUPTED_VALUE)
    });
    oxetcd_e2e::temp::rewrite_backend(&path, &bytes);
    launch
}

/// Waits for an alarm and asserts that it is a CORRUPT alarm for `member`.
async fn wait_for_corrupt_alarm(cluster: &Cluster, member: u64) {
    let deadline = Instant::now() + TIMEOUT;
    let get = pb::AlarmRequest::default();
    loop {
        let found: pb::AlarmResponse =
            call(&cluster.members[0], request::ALARM, &get).await.expect("failed to list alarms");
        if !found.alarms.is_empty() {
            let corrupt =
                pb::AlarmMember { member_id: member, alarm: pb::AlarmType::Corrupt as i32 };
            assert_eq!(found.alarms, [corrupt]);
            return;
        }
        assert!(Instant::now() < deadline, "no alarm was raised:\n{}", cluster.members[0].log());
    }
}

async fn check_runtime_detection(binaries: [PathBuf; 3], index: usize, flags: &[&str]) {
    let dir = TempDir::for_cluster("rotten");
    let mut cluster = start_cluster(&dir, binaries, flags).await;
    let (member, launch) = corrupt_member(&mut cluster, index).await;
    cluster.members.push(launch.try_start().unwrap_or_else(|failure| panic!("{failure}")));
    if flags == COMPACT_HASH_CHECK_FLAGS {
        let compact = pb::CompactionRequest { revision: 15, physical: false };
        call::<pb::CompactionResponse>(&cluster.members[0], request::COMPACT, &compact)
            .await
            .expect("compaction failed");
    }
    // Wait for the CORRUPT alarm. The compaction hash check runs after the compaction above,
    // whereas the periodic check runs on a timer and may have raised the alarm already.
    wait_for_corrupt_alarm(&cluster, member).await;
    let refused =
        call::<pb::PutResponse>(&cluster.members[0], request::PUT, &request::put("k", "v")).await;
    assert_eq!(
        refused.expect_err("writes should fail after a CORRUPT alarm").message(),
        "etcdserver: corrupt cluster"
    );
}

const PERIODIC_CHECK_FLAGS: &[&str] = &["--corrupt-check-time=1s"];
const COMPACT_HASH_CHECK_FLAGS: &[&str] =
    &["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"];

fn ours() -> [PathBuf; 3] {
    [oxetcd_binary(), oxetcd_binary(), oxetcd_binary()]
}

fn go() -> Option<PathBuf> {
    Some(Reference::find()?.program("3.7", "etcd"))
}

#[tokio::test]
async fn periodic_check_detects_corruption() {
    check_runtime_detection(ours(), 0, PERIODIC_CHECK_FLAGS).await;
}

#[tokio::test]
async fn periodic_check_exempts_a_replica_but_no_other_learner() {
    let dir = TempDir::for_cluster("corrupt-learner");
    let flags = ["--corrupt-check-time=1s", "--max-learners=2"];
    let cluster = start_cluster(&dir, ours(), &flags).await;
    let voter = &cluster.members[0];

    let mut learner = Launch::new(&oxetcd_binary(), &dir.join("learner"))
        .with_flags(&["--name=r1"])
        .with_flags(&flags);
    learner.initial_cluster = false;
    let join = format!("--join={}", voter.launch().peer_url());
    let replica = learner.clone().with_flags(&["--replica", &join]).try_start().unwrap();
    let learner_id = id(&status(&replica).await);

    let replica = stop_and_corrupt(replica).spawn();
    crate::tools::wait_until("the leader to log the mismatch", || {
        let has_logged = |server: &Server| server.log().contains("the hash of a learner differs");
        cluster.members.iter().any(has_logged).then_some(())
    });
    call::<pb::PutResponse>(voter, request::PUT, &request::put("k", "v")).await.unwrap();

    replica.kill();
    let _learner = learner.spawn();
    wait_for_corrupt_alarm(&cluster, learner_id).await;
}

#[tokio::test]
async fn compact_hash_check_detects_corruption() {
    oxetcd_e2e::long_test!();
    check_runtime_detection(ours(), 1, COMPACT_HASH_CHECK_FLAGS).await;
}

#[tokio::test]
async fn go_leader_detects_corrupted_oxetcd_member() {
    oxetcd_e2e::long_test!();
    let Some(go) = go() else { return };
    check_runtime_detection([go.clone(), oxetcd_binary(), go.clone()], 1, PERIODIC_CHECK_FLAGS)
        .await;
    check_runtime_detection([go.clone(), oxetcd_binary(), go], 1, COMPACT_HASH_CHECK_FLAGS).await;
}

#[tokio::test]
async fn oxetcd_leader_detects_corrupted_go_member() {
    oxetcd_e2e::long_test!();
    let Some(go) = go() else { return };
    check_runtime_detection(
        [oxetcd_binary(), go.clone(), oxetcd_binary()],
        1,
        PERIODIC_CHECK_FLAGS,
    )
    .await;
    check_runtime_detection([oxetcd_binary(), go, oxetcd_binary()], 1, COMPACT_HASH_CHECK_FLAGS)
        .await;
}

#[tokio::test]
async fn initial_check_detects_corruption() {
    let dir = TempDir::for_cluster("rotten-start");
    let check = ["--feature-gates=InitialCorruptCheck=true"];
    let mut cluster = start_cluster(&dir, ours(), &check).await;
    // An uncorrupted member passes the check and starts.
    let server = cluster.members.remove(0);
    let launch = server.launch().clone();
    server.stop();
    cluster.members.insert(0, launch.try_start().unwrap_or_else(|failure| panic!("{failure}")));
    let (_, launch) = corrupt_member(&mut cluster, 0).await;
    let failure = launch.try_start().expect_err("a corrupted member should fail to start");
    assert!(failure.log.contains("found data inconsistency with peers"), "{failure}");
}

#[tokio::test]
async fn initial_check_does_not_pass_without_comparing() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("unchecked-start");
    let check = ["--feature-gates=InitialCorruptCheck=true"];
    let mut cluster =
        TestCluster::bootstrap(&[oxetcd_binary(), oxetcd_binary()], dir.path(), &check);
    cluster.assert_consistent().await;
    cluster.stop(0);
    cluster.stop(1);
    // Start both members together. A member answers hash requests only after its own initial
    // corruption check, so the one that finishes first had no peer hash to compare with.
    cluster.start_members(&[0, 1]);
    let logs = [0, 1].map(|n| cluster.server(n).log());
    let unchecked =
        logs.iter().find(|log| log.contains("initial corruption check was inconclusive"));
    assert!(unchecked.is_some_and(|log| !log.contains("checking passed")), "{logs:#?}");
}

#[tokio::test]
async fn corrupted_leader_is_blamed_instead_of_a_follower() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::for_cluster("corrupted-leader");
    let mut cluster = start_cluster(&dir, ours(), &[]).await;
    let (member, launch) = corrupt_member(&mut cluster, 0).await;
    // Enable the periodic corruption check only on the corrupted member. Only leaders run the
    // check, so it cannot run before the test makes this member the leader.
    cluster.members.push(
        launch
            .with_flags(PERIODIC_CHECK_FLAGS)
            .try_start()
            .unwrap_or_else(|failure| panic!("{failure}")),
    );
    let deadline = Instant::now() + Duration::from_secs(120);
    while status(&cluster.members[0]).await.errors.iter().all(|error| !error.contains("CORRUPT")) {
        for server in &cluster.members[..2] {
            let request = pb::MoveLeaderRequest { target_id: member };
            // Ignore errors, because only the current leader accepts MoveLeader.
            let _moved =
                call::<pb::MoveLeaderResponse>(server, request::MOVE_LEADER, &request).await;
        }
        assert!(Instant::now() < deadline, "no alarm:\n{}", cluster.members[2].log());
    }
    wait_for_corrupt_alarm(&cluster, member).await;
}
