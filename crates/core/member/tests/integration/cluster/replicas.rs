//! Rules of read replicas that need exact timing, or a leader that behaves like Go etcd.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId};
use member::status::{MemberStatus, PeerStatus};
use member::{Autopilot, Input, Request, Response, Tuning};

/// Starts `voters` and a replica. Returns the cluster, the leader's ID and the replica's ID.
fn with_replica(voters: &[u64]) -> (Cluster, u64, u64) {
    add_replica(Cluster::new(voters))
}

/// Like [`with_replica`], with autopilot on all members.
fn with_replica_and_autopilot(voters: &[u64]) -> (Cluster, u64, u64) {
    let autopilot = Some(Autopilot { min_history_ms: 1000, ..Autopilot::default() });
    add_replica(Cluster::with_tuning(Tuning { autopilot, ..Tuning::default() }, 1000, voters))
}

fn add_replica(mut cluster: Cluster) -> (Cluster, u64, u64) {
    let leader = cluster.leader();
    cluster.connect_all();
    cluster.advance(6000);

    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(9), is_learner: true });
    let Ok(Response::MemberAdd(added)) = cluster.call(leader, add) else {
        panic!("the learner was not added")
    };
    let replica = added.member.unwrap().id;

    cluster.tuning.is_replica = true;
    cluster.add(replica, &[]);
    (cluster, leader, replica)
}

/// Returns a message from `leader` in its current term.
fn from_leader(cluster: &mut Cluster, leader: u64, to: u64, kind: MessageType) -> Message {
    let term = cluster.node(leader).member.raft().basic_status().hard_state.term;
    Message { kind, term, from: MemberId(leader), to: MemberId(to), ..Message::default() }
}

/// Restarts the sole voter after a write that the isolated replica has missed, and responds to the
/// replica's read as Go etcd may: with a commit index from before that write.
fn check_read_after_restart(mut cluster: Cluster, leader: u64, replica: u64) {
    let revision = cluster.put(leader, "k");
    cluster.restart(leader);
    cluster.leader();

    let heartbeat = from_leader(&mut cluster, leader, replica, MessageType::MsgHeartbeat);
    cluster.deliver(heartbeat);
    cluster.stabilize();

    let read = cluster.enqueue(replica, range("k", false));
    let mut sent = cluster.step(replica).into_iter();
    let request = sent.find(|message| message.kind == MessageType::MsgReadIndex).unwrap();

    let response = from_leader(&mut cluster, leader, replica, MessageType::MsgReadIndexResp);
    cluster.deliver(Message { index: LogIndex(1), entries: request.entries, ..response });
    cluster.stabilize();
    assert_eq!(cluster.reads.get(&read), None, "the read must wait for revision {revision}");

    cluster.isolated.remove(&replica);
    cluster.advance(1000);
    assert_eq!(cluster.reads.get(&read), Some(&revision));
}

#[test]
fn replica_ignores_stale_read_index_of_sole_voter() {
    let (mut cluster, leader, replica) = with_replica(&[1]);
    cluster.advance(1000);
    cluster.isolated.insert(replica);

    check_read_after_restart(cluster, leader, replica);
}

#[test]
fn replica_that_missed_a_removal_ignores_stale_read_index() {
    let (mut cluster, leader, replica) = with_replica(&[1, 2]);
    cluster.advance(1000);
    cluster.isolated.insert(replica);

    let id = 3 - leader;
    cluster.call(leader, Request::MemberRemove(pb::MemberRemoveRequest { id })).unwrap();
    cluster.nodes.remove(&id);

    check_read_after_restart(cluster, leader, replica);
}

#[test]
fn replica_keeps_leader_that_returns_right_after_it_was_forgotten() {
    let (mut cluster, leader, replica) = with_replica(&[1]);
    cluster.advance(1000);

    cluster.isolated.insert(replica);
    cluster.advance(2 * ELECTION_TICKS * TICK_MS);
    assert_eq!(cluster.node(replica).member.leader(), MemberId::NONE);

    let heartbeat = from_leader(&mut cluster, leader, replica, MessageType::MsgHeartbeat);
    cluster.deliver(heartbeat);
    cluster.advance(TICK_MS);
    assert_eq!(cluster.node(replica).member.leader(), MemberId(leader));
}

#[test]
fn replica_forgets_silent_leader_before_applying_its_own_addition() {
    let (mut cluster, leader, replica) = with_replica(&[1]);
    cluster.isolated.insert(replica);

    let heartbeat = from_leader(&mut cluster, leader, replica, MessageType::MsgHeartbeat);
    cluster.deliver(heartbeat);
    cluster.stabilize();
    assert_eq!(cluster.node(replica).member.leader(), MemberId(leader));

    cluster.advance(2 * ELECTION_TICKS * TICK_MS);
    assert_eq!(cluster.node(replica).member.leader(), MemberId::NONE);
}

#[test]
fn snapshot_that_passes_its_check_late_does_not_restore_a_silent_leader() {
    let (mut cluster, leader, replica) = with_replica(&[1]);
    cluster.put(leader, "k");
    cluster.advance(1000);
    fall_behind(&mut cluster, leader, replica);

    cluster.isolated.clear();
    for _ in 0..20 {
        cluster.advance(TICK_MS);
        cluster.run_jobs();
        if cluster.snapshots > 0 {
            break;
        }
    }
    assert_eq!(cluster.snapshots, 1);

    // The leader falls silent while the replica compares the snapshot with its own data.
    cluster.isolated.insert(replica);
    cluster.advance(2 * ELECTION_TICKS * TICK_MS);
    assert_eq!(cluster.hashes().len(), 2, "the snapshot should not be installed yet");

    for job in ["check", "install"] {
        cluster.run_jobs();
        assert_eq!(cluster.node(replica).member.leader(), MemberId::NONE, "after the {job}");
    }
    assert_eq!(cluster.hashes().len(), 1);

    cluster.isolated.clear();
    cluster.advance(ELECTION_TICKS * TICK_MS);
    assert_eq!(cluster.node(replica).member.leader(), MemberId(leader));
}

#[test]
fn learner_that_a_peer_would_reject_is_not_proposed() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.connect_all();
    cluster.advance(6000);

    let peer = leader % 3 + 1;
    let status = MemberStatus { max_learners: Some(0), ..cluster.node(peer).member.peer_status() };
    let statuses = [(MemberId(peer), PeerStatus::Running(Box::new(status)))];
    cluster.handle(leader, Input::Statuses(statuses.into()));

    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(9), is_learner: true });
    assert_eq!(cluster.call(leader, add), Err(api::Error::TooManyLearners));
}

#[test]
fn replica_over_its_quota_rejects_only_its_own_clients() {
    let (mut cluster, leader, replica) = with_replica(&[1]);

    // The replica has received nothing yet, so it can start over with another quota.
    cluster.quota_bytes = 1;
    cluster.add(replica, &[]);
    cluster.advance(1000);

    cluster.put(leader, "a");
    cluster.advance(1000);
    assert!(cluster.node(leader).member.applied().alarms().is_empty());

    assert_eq!(cluster.call(replica, put("b")), Err(api::Error::NoSpace));
    cluster.put(leader, "c");
    cluster.advance(1000);
    assert!(cluster.node(leader).member.applied().alarms().is_empty());
    assert_eq!(cluster.hashes().len(), 1);
}

#[test]
fn only_a_voter_compacts_for_a_full_tenant() {
    let (mut cluster, leader, replica) = with_replica_and_autopilot(&[1]);
    let revision = cluster.put(leader, "k");
    cluster.advance(1000);

    for (id, compacts) in [(replica, false), (leader, true)] {
        cluster.node(id).member.on_tenant_full();
        for _ in 0..400 {
            cluster.advance(1000);
            cluster.run_jobs();
        }

        let compacted = cluster.node(leader).member.applied().compact_revision();
        assert_eq!(compacted.0 == revision, compacts);
    }
}

#[test]
fn wiped_voter_without_a_learner_slot_is_removed_only_for_a_smaller_quorum() {
    for voters in [&[1, 2, 3][..], &[1, 2, 3, 4]] {
        let (mut cluster, leader, _) = with_replica_and_autopilot(voters);
        cluster.advance(1000);

        let wiped = leader % 3 + 1;
        cluster.isolated.insert(wiped);
        for _ in 0..30 {
            let statuses = [(MemberId(wiped), PeerStatus::Joining { replaces: url(wiped) })];
            cluster.handle(leader, Input::Statuses(statuses.into()));
            cluster.advance(1000);
        }

        assert_eq!(cluster.node(leader).member.applied().conf_state().voters.len(), 3);
    }
}

#[test]
fn replica_serves_old_data_only_once_it_has_caught_up_before() {
    let (mut cluster, leader, replica) = with_replica(&[1]);
    assert!(!cluster.node(replica).member.serves_old_data());

    // It has all keys now, but cannot know that until its own proposal returns.
    cluster.filter = Box::new(|message| message.kind != MessageType::MsgProp);
    cluster.put(leader, "k");
    cluster.advance(2000);
    assert_eq!(cluster.hashes().len(), 1);
    assert!(!cluster.node(replica).member.serves_old_data());

    cluster.filter = Box::new(|_| true);
    cluster.advance(2000);
    assert!(cluster.node(replica).member.serves_old_data());
    assert!(!cluster.node(leader).member.serves_old_data());
}
