//! Database snapshots for clients, which must have every acknowledged write or say otherwise.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use member::{Request, Response};

const REQUEST_TIMEOUT_MS: u64 = 5000 + 2 * ELECTION_TICKS * TICK_MS;

fn request_snapshot(cluster: &mut Cluster, id: u64) -> RequestId {
    cluster.submit(id, Request::Snapshot(pb::SnapshotRequest {}))
}

/// Waits `ms`, and returns whether the snapshot is confirmed, or `None` if it was not sent.
fn outcome_after(cluster: &mut Cluster, request: RequestId, ms: u64) -> Option<bool> {
    cluster.advance(ms);
    for _ in ["the running flush", "the next one"] {
        cluster.run_jobs();
    }
    cluster.confirmations.get(&request).copied()
}

/// Returns a cluster whose leader has committed a put without the isolated follower, and the IDs of
/// both.
fn with_isolated_follower() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.advance(2000);

    let follower = leader % 3 + 1;
    cluster.isolated.insert(follower);
    cluster.put(leader, "k");
    (cluster, leader, follower)
}

#[test]
fn snapshot_waits_for_the_writes_that_its_member_has_missed() {
    let (mut cluster, _, follower) = with_isolated_follower();
    let request = request_snapshot(&mut cluster, follower);
    assert_eq!(outcome_after(&mut cluster, request, 3000), None);

    cluster.slow_apply.insert(follower);
    cluster.isolated.clear();
    assert_eq!(outcome_after(&mut cluster, request, 1000), None);

    cluster.slow_apply.clear();
    assert_eq!(outcome_after(&mut cluster, request, TICK_MS), Some(true));
    assert_eq!(cluster.hashes().len(), 1);
}

#[test]
fn snapshot_is_unconfirmed_after_a_request_timeout() {
    let (mut cluster, _, follower) = with_isolated_follower();
    let request = request_snapshot(&mut cluster, follower);

    assert_eq!(outcome_after(&mut cluster, request, REQUEST_TIMEOUT_MS - TICK_MS), None);
    assert_eq!(outcome_after(&mut cluster, request, TICK_MS), Some(false));
}

#[test]
fn deposed_leader_does_not_confirm_its_snapshot() {
    let (mut cluster, leader, _) = with_isolated_follower();
    cluster.isolated = [leader].into();
    let request = request_snapshot(&mut cluster, leader);

    assert_eq!(outcome_after(&mut cluster, request, REQUEST_TIMEOUT_MS), Some(false));
}

#[test]
fn member_that_has_long_been_without_a_leader_does_not_wait() {
    let (mut cluster, _, follower) = with_isolated_follower();
    cluster.advance(2 * REQUEST_TIMEOUT_MS);
    let request = request_snapshot(&mut cluster, follower);

    assert_eq!(outcome_after(&mut cluster, request, TICK_MS), Some(false));
}

#[test]
fn snapshot_is_confirmed_on_a_learner_and_under_alarms() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(9), is_learner: true });
    let Ok(Response::MemberAdd(added)) = cluster.call(leader, add) else {
        panic!("the learner was not added")
    };
    let learner = added.member.unwrap().id;
    cluster.add(learner, &[]);
    cluster.advance(2000);

    for alarm in [pb::AlarmType::Nospace, pb::AlarmType::Corrupt] {
        let action = pb::alarm_request::AlarmAction::Activate as i32;
        let raise = pb::AlarmRequest { action, member_id: leader, alarm: alarm as i32 };
        cluster.call(leader, Request::Alarm(raise)).unwrap();

        for id in [leader, learner] {
            let request = request_snapshot(&mut cluster, id);
            assert_eq!(outcome_after(&mut cluster, request, 0), Some(true), "{alarm:?} at {id}");
        }
    }
}
