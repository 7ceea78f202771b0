//! Tests of lagging followers that receive a database snapshot from the leader.

use crate::world::*;
use api::pb::etcdserverpb as pb;
use server::Request;
use server::member::RELEASE_DELAY_MS;

#[test]
fn a_follower_too_far_behind_gets_the_leaders_database() {
    for killed in [None, Some("before it is in place"), Some("after it is in place")] {
        let mut world = World::new(&[1, 2, 3]);
        let leader = world.leader();
        let late = if leader == 1 { 2 } else { 1 };
        world.put(leader, "before");
        world.cut.insert(late);
        for n in 0..3000 {
            world.put(leader, &format!("k{}", n % 50));
        }
        world.pass(6000);
        world.run_jobs();
        world.pass(6000);
        world.run_jobs();
        world.cut.clear();
        world.pass(2000);
        world.run_jobs();
        world.pass(500);
        assert!(world.snapshots > 0, "no database snapshot was sent");
        assert!(!world.node(late).jobs.is_empty(), "the snapshot should be installed by a background job");
        if killed != Some("before install") {
            let puts = world.node(late).member.figures().counts.puts;
            world.run_jobs();
            assert!(puts > 0 && world.node(late).member.figures().counts.puts >= puts, "counters must not decrease");
        }
        if killed.is_some() {
            world.restart(late);
        }
        let revision = world.put(leader, "after");
        world.pass(1500);
        assert_eq!(world.hashes().len(), 1);
        assert_eq!(world.node(late).member.applied().revision(), revision);
        world.restart(late);
        world.pass(1500);
        assert_eq!(world.node(late).member.applied().revision(), revision);
    }
}

/// Installing a multi-gigabyte database snapshot takes minutes. As in Go etcd, the member keeps appending entries and voting meanwhile.
#[test]
fn a_cluster_goes_on_with_a_member_that_installs_a_database() {
    for leader_dies in [false, true] {
        let mut world = World::new(&[1, 2, 3]);
        let leader = world.leader();
        let late = if leader == 1 { 2 } else { 1 };
        let other = 6 - leader - late;
        fall_behind(&mut world, leader, late);
        world.run_jobs();
        world.cut.clear();
        world.pass(2000);
        world.run_jobs();
        world.pass(500);
        assert!(world.snapshots > 0 && !world.node(late).jobs.is_empty(), "the snapshot should be received but not yet installed");
        world.cut.insert(if leader_dies { leader } else { other });
        world.pass(if leader_dies { 10_000 } else { 0 });
        let leads = if leader_dies { other } else { leader };
        let revision = world.put(leads, "meanwhile");
        assert!(!world.node(late).jobs.is_empty());
        world.cut.clear();
        world.run_jobs();
        world.pass(3000);
        assert_eq!((world.hashes().len(), world.node(late).member.applied().revision()), (1, revision));
    }
}

/// Partitions member 3 until it needs a database snapshot, then reconnects it. Returns the leader's ID.
fn with_one_behind(world: &mut World) -> u64 {
    world.cut.insert(3);
    let leader = world.leader();
    for n in 0..500 {
        world.put(leader, &format!("k{n}"));
    }
    world.pass(6000);
    world.run_jobs();
    world.cut.clear();
    world.pass(2000);
    assert!(!world.node(leader).jobs.is_empty(), "the leader should flush for the lagging follower's snapshot");
    leader
}

/// A database snapshot reflects the state when its flush began. Later entries must stay in the raft log until the follower has installed it. Otherwise the follower would need one snapshot after another under sustained writes.
#[test]
fn a_slow_checkpoint_is_followed_from_the_log() {
    let mut world = World::keeping(100, &[1, 2, 3]);
    let leader = with_one_behind(&mut world);
    for n in 0..500 {
        world.put(leader, &format!("meanwhile{n}"));
    }
    world.pass(300);
    world.run_jobs();
    // More writes arrive while the follower installs the snapshot.
    for n in 0..500 {
        world.put(leader, &format!("later{n}"));
    }
    world.pass(RELEASE_DELAY_MS + 1000);
    world.run_jobs();
    world.pass(1000);
    assert_eq!((world.snapshots, world.hashes().len()), (1, 1));
    let storage = world.node(leader).member.raft().storage();
    assert!(storage.last_index() - storage.first_index() < 250, "the log should be compacted once the follower has caught up");
}

/// The transport aborts a snapshot transfer to a removed member without reporting a result.
#[test]
fn a_member_removed_while_it_gets_the_database_does_not_keep_the_log_long() {
    let mut world = World::keeping(100, &[1, 2, 3]);
    let leader = with_one_behind(&mut world);
    while let Some(job) = world.node(leader).jobs.pop_front() {
        let now_ms = world.now_ms;
        world.node(leader).member.checkpointed(now_ms, job.run(&|_| ()).unwrap()).unwrap();
    }
    world.settle();
    assert_eq!(world.images.len(), 1, "the snapshot should be in flight");
    world.connect_all();
    let removal = world.ask(leader, Request::MemberRemove(pb::MemberRemoveRequest { id: 3 }));
    world.pass(1000);
    assert!(world.answers.remove(&removal).is_some_and(|answer| answer.is_ok()));
    for n in 0..500 {
        world.put(leader, &format!("after{n}"));
    }
    world.pass(300);
    let storage = world.node(leader).member.raft().storage();
    assert!(storage.last_index() - storage.first_index() < 250, "the log should be compacted after the member is removed");
}

/// Writes enough entries that a `.snap` file is due, then partitions member `lagging` until it needs a database snapshot.
fn fall_behind(world: &mut World, leader: u64, late: u64) {
    for n in 0..1100 {
        world.put(leader, &format!("k{}", n % 50));
    }
    world.pass(6000);
    assert!(
        world.node(late).jobs.is_empty() == world.stuck.contains(&late),
        "a flush job should start only once the WAL is synced"
    );
    world.cut.insert(late);
    for n in 0..3000 {
        world.put(leader, &format!("k{}", n % 50));
    }
    // The other members finish flushing their first 1000 entries, and their next flush is due immediately.
    let kept = std::mem::take(&mut world.node(late).jobs);
    world.run_jobs();
    world.node(late).jobs = kept;
    world.pass(6000);
}

/// Runs the flush jobs of all members except `lagging`, and delivers a database snapshot to that member.
fn bring_the_database(world: &mut World, late: u64) {
    let kept = std::mem::take(&mut world.node(late).jobs);
    world.run_jobs();
    world.cut.clear();
    world.pass(2000);
    world.node(late).jobs.clear();
    world.run_jobs();
    world.node(late).jobs = kept;
    world.pass(500);
    assert!(world.snapshots > 0, "no database snapshot was sent");
}

/// A flush waits for a WAL sync, and a snapshot installation waits for that flush. They must not deadlock when one WAL batch contains both. Found by simulation seed 77.
#[test]
fn a_database_that_waits_for_a_checkpoint_does_not_keep_it_from_what_it_waits_for() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let late = if leader == 1 { 2 } else { 1 };
    for n in 0..2100 {
        world.put(leader, &format!("k{}", n % 50));
    }
    world.stuck.insert(late);
    // A second `.snap` file is due as soon as the first is written, and waits for the stalled WAL.
    world.run_jobs();
    fall_behind(&mut world, leader, late);
    bring_the_database(&mut world, late);
    world.stuck.clear();
    for _ in ["flush", "install"] {
        world.pass(2000);
        world.run_jobs();
    }
    world.pass(2000);
    let revision = world.put(leader, "after");
    world.pass(1500);
    assert_eq!(world.node(late).member.applied().revision(), revision);
}

/// A local `.snap` file can finish after a newer snapshot from the leader. WAL replay must not start from the local one, because the entries after it have a gap. Found by simulation seed 7.
#[test]
fn a_snapshot_that_a_leaders_has_overtaken_is_not_where_the_log_begins() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let late = if leader == 1 { 2 } else { 1 };
    fall_behind(&mut world, leader, late);
    bring_the_database(&mut world, late);
    assert!(!world.node(late).jobs.is_empty(), "the local snapshot should still be in progress");
    world.run_jobs();
    assert!(!world.node(late).jobs.is_empty(), "the install job should follow the local snapshot");
    world.run_jobs();
    let revision = world.put(leader, "after");
    world.pass(1500);
    assert_eq!(world.node(late).member.applied().revision(), revision);
    world.restart(late);
    world.pass(1500);
    assert_eq!(world.node(late).member.applied().revision(), revision);
}

/// A member crashes before syncing the WAL record of a received snapshot, then reads that record at startup. It must sync the record before replacing the backend, because a second crash could lose it. Found by simulation seed 20198.
#[test]
fn a_database_takes_its_place_when_the_log_that_says_so_is_durable() {
    for operations in 0.. {
        let mut world = World::keeping(10, &[1, 2, 3]);
        let leader = world.leader();
        let late = if leader == 1 { 2 } else { 1 };
        world.cut.insert(late);
        for n in 0..300 {
            world.put(leader, &format!("k{}", n % 5));
        }
        world.pass(6000);
        world.run_jobs();
        world.cut.clear();
        world.pass(2000);
        world.stuck.insert(late);
        world.run_jobs();
        assert!(world.snapshots > 0, "no database snapshot was sent");
        let Node { disk, mut log, held, .. } = world.nodes.remove(&late).unwrap();
        held.into_iter().for_each(|task| log.take(task).unwrap());
        // Fail the sync, so that the record is written but not durable.
        disk.inject(disk::Fault::Sync { after: 0 });
        assert!(log.sync().is_err());
        drop(log);
        disk.crash_now();
        disk.reboot(disk::Crash::Keep);
        disk.inject(disk::Fault::Heal);
        disk.crash_after(operations);
        let first = boot(&disk, late, &[], world.now_ms, 10);
        let crashed = disk.crashed();
        drop(first);
        disk.crash_now();
        disk.reboot(disk::Crash::Lose);
        if let Err(e) = boot(&disk, late, &[], world.now_ms, 10) {
            panic!("crashed after {operations} operations: {e}");
        }
        if !crashed {
            assert!(operations > 10, "startup should take more than 10 disk operations");
            return;
        }
    }
}

/// The leader changes during a snapshot transfer. The stale file must be deleted to leave disk space for the next snapshot.
#[test]
fn a_database_that_raft_does_not_take_is_deleted() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let late = if leader == 1 { 2 } else { 1 };
    fall_behind(&mut world, leader, late);
    world.run_jobs();
    let (message, applied) = (0..20)
        .find_map(|_| {
            world.cut.clear();
            world.pass(TICK_MS);
            world.node(leader).jobs.pop_front().into_iter().for_each(|job| {
                let now_ms = world.now_ms;
                world.node(leader).member.checkpointed(now_ms, job.run(&|_| ()).unwrap()).unwrap();
            });
            world.settle();
            world.images.pop()
        })
        .expect("a database snapshot is sent");
    let index = message.snapshot.as_ref().unwrap().metadata.index;
    let name = server::member::image_name(index);
    let is_there = |world: &mut World| world.node(late).disk.list().iter().any(|path| path.ends_with(&name));
    receive(&world.node(late).disk, &message, &applied);
    let old = api::raft::Message { term: 1, ..message.clone() };
    assert!(is_there(&mut world) && old.term < message.term);
    world.carry(old);
    assert!(!is_there(&mut world), "the stale snapshot file should be deleted");
    // A repeated `MsgSnap` is ignored, because its file is gone.
    world.carry(message.clone());
    world.settle();
    assert!(world.node(late).jobs.is_empty());
    receive(&world.node(late).disk, &message, &applied);
    world.carry(message);
    world.settle();
    world.run_jobs();
    world.pass(1500);
    assert_eq!(world.hashes().len(), 1);
}
