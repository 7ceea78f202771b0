//! Writes that are in flight when the leader changes.

use super::harness::{Cluster, TICK_MS, put};
use api::pb::etcdserverpb as pb;
use api::raft::MessageType;
use api::{MemberId, Revision};
use member::{Input, Request, Response};

#[test]
fn writes_lost_with_the_leader_commit_once_under_its_successor() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let old = cluster.leader();

    cluster.isolated.insert(old);
    let requests = [old % 3 + 1, (old + 1) % 3 + 1].map(|id| cluster.submit(id, put("k")));
    cluster.leader();
    assert_eq!(cluster.responses.len(), 2, "the followers' writes end with the election");

    cluster.isolated.clear();
    cluster.advance(500);
    assert!(requests.iter().all(|request| cluster.responses[request].is_ok()));
    assert_eq!(cluster.node(old).member.applied().revision(), Revision(3));
}

#[test]
fn delayed_copy_of_a_retried_proposal_is_ignored() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let old = cluster.leader();
    let follower = old % 3 + 1;

    let request_id = cluster.enqueue(follower, put("k"));
    let delayed = cluster.step(follower).pop().filter(|m| m.kind == MessageType::MsgProp).unwrap();

    cluster.isolated.insert(old);
    cluster.leader();
    assert!(cluster.responses[&request_id].is_ok());

    cluster.isolated.clear();
    cluster.advance(500);
    cluster.deliver(delayed);
    cluster.advance(500);
    assert_eq!(cluster.node(follower).member.applied().revision(), Revision(2));
}

#[test]
fn leader_that_was_cut_off_does_not_overwrite_a_newer_write() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let old = cluster.leader();

    cluster.isolated.insert(old);
    let abandoned = cluster.submit(old, put("k"));
    let new = cluster.leader();
    cluster.put(new, "k");

    cluster.isolated.clear();
    cluster.advance(500);
    assert!(matches!(cluster.responses[&abandoned], Err(api::Error::TimeoutDueToLeaderFail)));
    assert_eq!(cluster.node(old).member.applied().revision(), Revision(2));
}

#[test]
fn follower_that_was_cut_off_does_not_overwrite_a_newer_write() {
    let mut cluster = Cluster::new(&[1, 2, 3, 4, 5]);
    let old = cluster.leader();
    let follower = old % 5 + 1;

    cluster.isolated.extend([old, follower]);
    let abandoned = cluster.submit(follower, put("k"));
    let new = cluster.leader();
    cluster.put(new, "k");

    cluster.isolated.clear();
    cluster.advance(500);
    assert!(matches!(cluster.responses[&abandoned], Err(api::Error::TimeoutDueToLeaderFail)));
    assert_eq!(cluster.node(follower).member.applied().revision(), Revision(2));
}

#[test]
fn status_names_a_disconnected_leader_until_it_is_replaced() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    cluster.advance(TICK_MS);

    cluster.isolated.insert(follower);
    cluster.handle(follower, Input::Disconnected(MemberId(leader)));
    assert_eq!(cluster.node(follower).member.leader(), MemberId::NONE);

    let response = cluster.call(follower, Request::Status(pb::StatusRequest {}));
    let Ok(Response::Status(status)) = response else { panic!("{response:?}") };
    assert_eq!((status.leader, status.errors), (leader, Vec::new()));
}

#[test]
fn relay_that_refuses_all_peers_for_a_moment_causes_no_election() {
    for (is_leader_first, gap_ms) in [(true, 0), (false, 0), (true, TICK_MS), (false, TICK_MS)] {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        let leader = cluster.leader();
        let one = leader % 3 + 1;
        let two = one % 3 + 1;
        cluster.advance(TICK_MS);
        let term = cluster.node(one).member.applied().header().raft_term;

        cluster.isolated.extend([leader, one, two]);
        for loses_leader in [is_leader_first, !is_leader_first] {
            for (follower, other) in [(one, two), (two, one)] {
                let peer = if loses_leader { leader } else { other };
                cluster.handle(follower, Input::Disconnected(MemberId(peer)));
            }
            cluster.advance(gap_ms);
        }

        // The followers reach each other before they reach the leader.
        cluster.isolated.retain(|id| *id == leader);
        cluster.advance(2 * TICK_MS);
        cluster.isolated.clear();
        cluster.advance(2 * TICK_MS);

        cluster.put(one, "k");
        assert_eq!(cluster.node(one).member.applied().header().raft_term, term);
    }
}

#[test]
fn members_do_not_count_their_own_delay_against_their_peers() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let term = cluster.node(leader).member.raft().basic_status().hard_state.term;

    // Each member runs a few times before it gets to read its messages.
    let mut unread = Vec::new();
    for _ in 0..4 {
        cluster.now_ms += 8 * TICK_MS;
        for id in 1..=3 {
            unread.extend(cluster.step(id));
        }
    }
    for message in unread {
        cluster.send(message);
    }
    cluster.stabilize();

    for id in 1..=3 {
        let status = cluster.node(id).member.raft().basic_status();
        assert_eq!((status.leader, status.hard_state.term), (MemberId(leader), term));
    }
}
