//! A member whose WAL hangs serves its clients as long as the others form a quorum.

use super::harness::*;
use api::MemberId;
use api::pb::etcdserverpb as pb;
use member::{Input, Request, Tuning};

const ALL: [u64; 3] = [1, 2, 3];

/// Returns a settled cluster that member 1 leads.
fn start(max_unwritten_bytes: usize) -> Cluster {
    let mut cluster = Cluster::with_tuning(Tuning::default(), 1000, &[]);
    cluster.max_unwritten_bytes = max_unwritten_bytes;
    for id in ALL {
        cluster.add(id, &ALL);
    }

    let leader = cluster.leader();
    cluster.connect_all();
    cluster.call(leader, Request::MoveLeader(pb::MoveLeaderRequest { target_id: 1 })).unwrap();
    cluster.advance(15_000);
    cluster.run_jobs();
    cluster
}

fn revision(cluster: &mut Cluster, id: u64) -> i64 {
    cluster.node(id).member.applied().revision().0
}

/// Asserts that member `id` answers a put and a linearizable read while no time passes.
fn assert_serves(cluster: &mut Cluster, id: u64) {
    let revision = cluster.put(id, "key");
    let read = cluster.submit(id, range("key", false));
    assert_eq!(cluster.reads.get(&read), Some(&revision));
}

#[test]
fn follower_and_leader_serve_without_their_own_sync() {
    for slow in [1, 2] {
        let mut cluster = start(usize::MAX);
        cluster.stalled.insert(slow);

        // That is more than the window of a Go etcd leader.
        for _ in 0..600 {
            assert_serves(&mut cluster, slow);
        }
    }
}

#[test]
fn write_waits_for_a_quorum_of_disks() {
    let mut cluster = start(usize::MAX);
    cluster.stalled.extend([1, 2]);

    let write = cluster.submit(2, put("key"));
    assert!(!cluster.responses.contains_key(&write));

    cluster.stalled.remove(&1);
    cluster.stabilize();
    assert!(cluster.responses[&write].is_ok());
}

#[test]
fn hung_leader_serves_on_after_it_has_handed_over() {
    let mut cluster = start(usize::MAX);
    cluster.stalled.insert(1);
    cluster.put(1, "key");

    cluster.advance(3000);
    assert_ne!(cluster.node(1).member.leader(), MemberId(1));
    for _ in 0..10 {
        assert_serves(&mut cluster, 1);
    }
}

#[test]
fn hung_follower_serves_on_after_an_election_and_after_lost_messages() {
    let mut cluster = start(usize::MAX);
    cluster.stalled.insert(3);
    cluster.put(1, "key");

    // The follower misses the last entry of the old leader.
    cluster.isolated.insert(3);
    cluster.put(1, "missed");
    cluster.isolated.clear();
    cluster.call(1, Request::MoveLeader(pb::MoveLeaderRequest { target_id: 2 })).unwrap();
    for _ in 0..10 {
        assert_serves(&mut cluster, 3);
    }

    cluster.isolated.insert(3);
    cluster.put(2, "missed");
    cluster.handle(2, Input::Unreachable(MemberId(3)));
    cluster.isolated.clear();
    cluster.advance(2 * TICK_MS);
    for _ in 0..10 {
        assert_serves(&mut cluster, 3);
    }
}

#[test]
fn heartbeats_queue_nothing_behind_a_hung_wal() {
    let mut cluster = start(usize::MAX);
    cluster.stalled.insert(2);
    cluster.put(1, "key");
    let queued = cluster.node(2).workers.wal_tasks.len();

    for _ in 0..100 {
        cluster.submit(1, range("key", false));
    }
    assert_eq!(cluster.node(2).workers.wal_tasks.len(), queued);
}

/// The leader assumes that a follower has what it has reported, which a crash makes untrue.
#[test]
fn predecessor_that_crashes_catches_up_without_a_snapshot() {
    let mut cluster = start(usize::MAX);
    for n in 0..1500 {
        cluster.put(1, &format!("k{}", n % 50));
    }
    cluster.stalled.insert(1);
    cluster.put(1, "lost here");
    cluster.advance(3000);
    let last = cluster.put(1, "lost here too");

    cluster.stalled.clear();
    cluster.restart(1);
    cluster.advance(1000);
    cluster.run_jobs();

    assert_eq!((revision(&mut cluster, 1), cluster.snapshots), (last, 0));
}

#[test]
fn flush_waits_for_the_wal() {
    let mut cluster = start(usize::MAX);
    cluster.stalled.insert(2);
    let last = cluster.put(2, "key");

    cluster.advance(6000);
    assert!(cluster.node(2).workers.flush_jobs.is_empty());

    cluster.stalled.clear();
    cluster.stabilize();
    assert!(cluster.run_flush_job(2));

    cluster.isolated.insert(2);
    cluster.restart(2);
    assert_eq!(revision(&mut cluster, 2), last);
}

#[test]
fn conf_change_and_later_entries_wait_for_the_wal() {
    let mut cluster = start(usize::MAX);
    cluster.stalled.insert(2);

    let before = cluster.put(1, "before");
    let add = pb::MemberAddRequest { peer_ur_ls: url(9), is_learner: true };
    cluster.call(1, Request::MemberAdd(add)).unwrap();
    let after = cluster.put(1, "after");
    assert_eq!(revision(&mut cluster, 2), before);
    assert_eq!(cluster.node(2).member.applied().members().len(), 3);

    cluster.stalled.clear();
    cluster.stabilize();
    assert_eq!(revision(&mut cluster, 2), after);
}

#[test]
fn memory_bounds_the_distance_from_the_wal() {
    let mut cluster = start(1 << 20);
    cluster.stalled.insert(2);
    let before = revision(&mut cluster, 2);

    for _ in 0..40 {
        let value = vec![7; 10_000].into();
        let put = pb::PutRequest { key: "large".into(), value, ..Default::default() };
        cluster.call(1, Request::Put(put)).unwrap();
    }
    assert!((20..=27).contains(&(revision(&mut cluster, 2) - before)));

    cluster.stalled.clear();
    cluster.stabilize();
    assert_eq!(revision(&mut cluster, 2), before + 40);
}

#[test]
fn hung_follower_at_its_memory_limit_invites_no_more_entries() {
    let mut cluster = start(1 << 20);
    cluster.stalled.insert(2);
    for _ in 0..40 {
        let value = vec![7; 10_000].into();
        let put = pb::PutRequest { key: "large".into(), value, ..Default::default() };
        cluster.call(1, Request::Put(put)).unwrap();
    }

    cluster.handle(1, Input::Unreachable(MemberId(2)));
    cluster.advance(5 * TICK_MS);

    let mut followers = cluster.node(1).member.raft().progress();
    let (_, progress) = followers.find(|(id, _)| *id == MemberId(2)).unwrap();
    assert_eq!(progress.state, raft::progress::ProgressState::Probe);
}

#[test]
fn log_keeps_the_entries_that_are_not_durable() {
    let mut cluster = start(usize::MAX);
    cluster.put(1, "durable");
    cluster.stalled.insert(2);
    let durable = cluster.node(2).member.raft().last_index();

    for n in 0..1500 {
        cluster.put(1, &format!("k{}", n % 50));
    }
    cluster.advance(1000);

    assert!(cluster.node(2).member.raft().storage().snapshot().metadata.index <= durable);
}
