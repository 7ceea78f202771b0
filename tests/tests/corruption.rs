//! Tests the periodic, compaction hash and initial corruption checks. If `OXETCD_REFERENCE` is set, also tests clusters in which oxetcd and Go etcd members check each other.

use api::pb::etcdserverpb as pb;
use oxetcd_tests::ask;
use oxetcd_tests::cluster::{Cluster, Seats, plan};
use oxetcd_tests::places::{Reference, our_etcd};
use oxetcd_tests::process::{Launch, Server};
use oxetcd_tests::temp::TempDir;
use oxetcd_tests::wire::Wire;
use prost::Message;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tonic::Status;

const PATIENCE: Duration = Duration::from_secs(120);
const SOUND: &[u8] = b"sound-value";
const ROTTEN: &[u8] = b"rotten-valu";

async fn call<A: Message + Default>(server: &Server, path: &'static str, request: &impl Message) -> Result<A, Status> {
    Wire::steady(&server.client_url()).unary(path, request).await
}

async fn status(server: &Server) -> pb::StatusResponse {
    call(server, ask::STATUS, &pb::StatusRequest {}).await.expect("failed to get the status")
}

fn id(status: &pb::StatusResponse) -> u64 {
    status.header.expect("missing response header").member_id
}

/// Starts three members and writes values that are easy to locate in their backend files.
async fn cluster(folder: &TempDir, binaries: [PathBuf; 3], flags: &[&str]) -> Cluster {
    let launches = plan(&binaries[0], folder.path(), 3);
    let launches: Vec<Launch> = launches
        .into_iter()
        .zip(&binaries)
        .map(|(launch, binary)| launch.with_binary(binary).with_flags(flags))
        .collect();
    let cluster = Cluster::start(&launches).unwrap_or_else(|refusal| panic!("{refusal}"));
    for n in 0..20 {
        let request = pb::PutRequest { key: format!("k{n}").into(), value: SOUND.into(), ..Default::default() };
        call::<pb::PutResponse>(&cluster.members[0], ask::PUT, &request).await.expect("put failed");
    }
    cluster
}

/// Moves leadership away from a member, stops it and corrupts values in its backend. Returns its ID and launch configuration.
async fn rot(cluster: &mut Cluster, at: usize) -> (u64, Launch) {
    let own = id(&status(&cluster.members[at]).await);
    let other = id(&status(&cluster.members[(at + 1) % 3]).await);
    let until = Instant::now() + PATIENCE;
    while status(&cluster.members[at]).await.leader == own {
        let request = pb::MoveLeaderRequest { target_id: other };
        let moved = call::<pb::MoveLeaderResponse>(&cluster.members[at], ask::MOVE_LEADER, &request).await;
        // Retry on failure, because a slow disk can delay a vote past the leadership transfer timeout.
        assert!(moved.is_ok() || Instant::now() < until, "{moved:?}");
    }
    let server = cluster.members.remove(at);
    let launch = server.launch().clone();
    server.stop();
    let path = launch.data_dir.join("member/snap/db");
    let mut bytes = std::fs::read(&path).expect("failed to read the file");
    let places: Vec<usize> =
        bytes.windows(SOUND.len()).enumerate().filter(|(_, w)| *w == SOUND).map(|(place, _)| place).collect();
    assert!(!places.is_empty(), "the values were not found in the backend file");
    places.into_iter().for_each(|place| bytes[place..place + ROTTEN.len()].copy_from_slice(ROTTEN));
    std::fs::write(&path, bytes).expect("failed to write the file");
    (own, launch)
}

/// Waits for an alarm and asserts that it is a CORRUPT alarm for `member`.
async fn blamed(cluster: &Cluster, member: u64) {
    let until = Instant::now() + PATIENCE;
    let get = pb::AlarmRequest::default();
    loop {
        let found: pb::AlarmResponse = call(&cluster.members[0], ask::ALARM, &get).await.expect("failed to list alarms");
        if !found.alarms.is_empty() {
            let corrupt = pb::AlarmMember { member_id: member, alarm: pb::AlarmType::Corrupt as i32 };
            assert_eq!(found.alarms, [corrupt]);
            return;
        }
        assert!(Instant::now() < until, "no alarm was raised:\n{}", cluster.members[0].log());
    }
}

async fn is_found_while_it_runs(binaries: [PathBuf; 3], at: usize, flags: &[&str]) {
    let folder = TempDir::for_cluster("rotten");
    let mut cluster = cluster(&folder, binaries, flags).await;
    let (member, launch) = rot(&mut cluster, at).await;
    cluster.members.push(launch.try_start().unwrap_or_else(|refusal| panic!("{refusal}")));
    if flags == COMPACTIONS {
        let compact = pb::CompactionRequest { revision: 15, physical: false };
        call::<pb::CompactionResponse>(&cluster.members[0], ask::COMPACT, &compact).await.expect("compaction failed");
    }
    // The periodic check needs no trigger, so it may have raised the alarm already.
    blamed(&cluster, member).await;
    let refused = call::<pb::PutResponse>(&cluster.members[0], ask::PUT, &ask::put("k", "v")).await;
    assert_eq!(refused.expect_err("writes should fail after a CORRUPT alarm").message(), "etcdserver: corrupt cluster");
}

const EVERY_SECOND: &[&str] = &["--corrupt-check-time=1s"];
const COMPACTIONS: &[&str] = &["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"];

fn ours() -> [PathBuf; 3] {
    [our_etcd(), our_etcd(), our_etcd()]
}

fn go() -> Option<PathBuf> {
    Some(Reference::find()?.program("3.7", "etcd"))
}

#[tokio::test]
async fn the_leader_finds_rotten_data() {
    is_found_while_it_runs(ours(), 0, EVERY_SECOND).await;
}

#[tokio::test]
async fn the_leader_finds_rotten_data_by_the_hashes_of_compactions() {
    is_found_while_it_runs(ours(), 1, COMPACTIONS).await;
}

#[tokio::test]
async fn gos_leader_finds_our_rotten_data() {
    let Some(go) = go() else { return };
    is_found_while_it_runs([go.clone(), our_etcd(), go.clone()], 1, EVERY_SECOND).await;
    is_found_while_it_runs([go.clone(), our_etcd(), go], 1, COMPACTIONS).await;
}

#[tokio::test]
async fn our_leader_finds_gos_rotten_data() {
    let Some(go) = go() else { return };
    is_found_while_it_runs([our_etcd(), go.clone(), our_etcd()], 1, EVERY_SECOND).await;
    is_found_while_it_runs([our_etcd(), go, our_etcd()], 1, COMPACTIONS).await;
}

#[tokio::test]
async fn rotten_data_is_found_before_a_member_serves_again() {
    let folder = TempDir::for_cluster("rotten-start");
    let check = ["--feature-gates=InitialCorruptCheck=true"];
    let mut cluster = cluster(&folder, ours(), &check).await;
    // An uncorrupted member passes the check and starts.
    let server = cluster.members.remove(0);
    let launch = server.launch().clone();
    server.stop();
    cluster.members.insert(0, launch.try_start().unwrap_or_else(|refusal| panic!("{refusal}")));
    let (_, launch) = rot(&mut cluster, 0).await;
    let refusal = launch.try_start().expect_err("a corrupted member should fail to start");
    assert!(refusal.log.contains("found data inconsistency with peers"), "{refusal}");
}

#[tokio::test]
async fn initial_check_does_not_pass_without_comparing() {
    let folder = TempDir::for_cluster("unchecked-start");
    let check = ["--feature-gates=InitialCorruptCheck=true"];
    let mut seats = Seats::found(&[our_etcd(), our_etcd()], folder.path(), &check);
    seats.agree().await;
    seats.stop(0);
    seats.stop(1);
    // A member serves its peers only after its own check, so at least the one that finishes first has compared nothing.
    seats.start_these(&[0, 1]);
    let logs = [0, 1].map(|n| seats.server(n).log());
    let unchecked = logs.iter().find(|log| log.contains("initial corruption check was inconclusive"));
    assert!(unchecked.is_some_and(|log| !log.contains("checking passed")), "{logs:#?}");
}

#[tokio::test]
async fn corrupted_leader_is_blamed_instead_of_a_follower() {
    let folder = TempDir::for_cluster("corrupted-leader");
    let mut cluster = cluster(&folder, ours(), &[]).await;
    let (member, launch) = rot(&mut cluster, 0).await;
    // Only this member runs the check, and only while it leads.
    cluster.members.push(launch.with_flags(EVERY_SECOND).try_start().unwrap_or_else(|refusal| panic!("{refusal}")));
    let until = Instant::now() + Duration::from_secs(120);
    while status(&cluster.members[0]).await.errors.iter().all(|error| !error.contains("CORRUPT")) {
        for server in &cluster.members[..2] {
            let request = pb::MoveLeaderRequest { target_id: member };
            // Ignore errors, because only the current leader accepts MoveLeader.
            let _moved = call::<pb::MoveLeaderResponse>(server, ask::MOVE_LEADER, &request).await;
        }
        assert!(Instant::now() < until, "no alarm:\n{}", cluster.members[2].log());
    }
    blamed(&cluster, member).await;
}
