//! Members that are too far behind, and get their leader's database.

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
        assert!(world.snapshots > 0, "the log still has what it needs");
        assert!(!world.node(late).jobs.is_empty(), "the database is a job, and everything else goes on");
        if killed != Some("before it is in place") {
            let puts = world.node(late).member.figures().counts.puts;
            world.run_jobs();
            assert!(puts > 0 && world.node(late).member.figures().counts.puts >= puts, "metrics never go back");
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

/// To put a database of gigabytes in place takes minutes: its member stores entries and votes meanwhile, as Go's does.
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
        assert!(world.snapshots > 0 && !world.node(late).jobs.is_empty(), "the database is there, and not in place");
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

/// A cluster whose member 3 is away, and needs more than logs in memory have. Answers who leads.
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
    assert!(!world.node(leader).jobs.is_empty(), "a checkpoint is made for who is behind");
    leader
}

/// The image is of the moment in which its checkpoint began. What is applied while that is written is still in the log when the
/// follower has the image: else it would need the next one, and so on for as long as clients are busy.
#[test]
fn a_slow_checkpoint_is_followed_from_the_log() {
    let mut world = World::keeping(100, &[1, 2, 3]);
    let leader = with_one_behind(&mut world);
    for n in 0..500 {
        world.put(leader, &format!("meanwhile{n}"));
    }
    world.pass(300);
    world.run_jobs();
    // The follower installs it, while more comes.
    for n in 0..500 {
        world.put(leader, &format!("later{n}"));
    }
    world.pass(RELEASE_DELAY_MS + 1000);
    world.run_jobs();
    world.pass(1000);
    assert_eq!((world.snapshots, world.hashes().len()), (1, 1));
    let storage = world.node(leader).member.raft().storage();
    assert!(storage.last_index() - storage.first_index() < 250, "who has passed the image holds nobody up");
}

/// The transport ends a transfer to a removed member without a word.
#[test]
fn a_member_removed_while_it_gets_the_database_does_not_keep_the_log_long() {
    let mut world = World::keeping(100, &[1, 2, 3]);
    let leader = with_one_behind(&mut world);
    while let Some(job) = world.node(leader).jobs.pop_front() {
        let now_ms = world.now_ms;
        world.node(leader).member.checkpointed(now_ms, job.run(&|_| ()).unwrap()).unwrap();
    }
    world.settle();
    assert_eq!(world.images.len(), 1, "it is on its way");
    world.connect_all();
    let removal = world.ask(leader, Request::MemberRemove(pb::MemberRemoveRequest { id: 3 }));
    world.pass(1000);
    assert!(world.answers.remove(&removal).is_some_and(|answer| answer.is_ok()));
    for n in 0..500 {
        world.put(leader, &format!("after{n}"));
    }
    world.pass(300);
    let storage = world.node(leader).member.raft().storage();
    assert!(storage.last_index() - storage.first_index() < 250, "nobody wants it any more");
}

/// Entries enough that a `.snap` is due, at a member that then falls so far behind that it gets the leader's database.
fn fall_behind(world: &mut World, leader: u64, late: u64) {
    for n in 0..1100 {
        world.put(leader, &format!("k{}", n % 50));
    }
    world.pass(6000);
    assert!(
        world.node(late).jobs.is_empty() == world.stuck.contains(&late),
        "a checkpoint is made when its log is synced"
    );
    world.cut.insert(late);
    for n in 0..3000 {
        world.put(leader, &format!("k{}", n % 50));
    }
    // The others finish the checkpoint of their first 1000 entries; the next one is due at once.
    let kept = std::mem::take(&mut world.node(late).jobs);
    world.run_jobs();
    world.node(late).jobs = kept;
    world.pass(6000);
}

/// Checkpoints of all but one run, and the database gets to that one.
fn bring_the_database(world: &mut World, late: u64) {
    let kept = std::mem::take(&mut world.node(late).jobs);
    world.run_jobs();
    world.cut.clear();
    world.pass(2000);
    world.node(late).jobs.clear();
    world.run_jobs();
    world.node(late).jobs = kept;
    world.pass(500);
    assert!(world.snapshots > 0, "the log still has what it needs");
}

/// A checkpoint that waits for the log, and a leader's database that waits for that checkpoint, reach the log's writer in one
/// go: neither is to wait for the other. (Seed 77 of the first cluster seeds.)
#[test]
fn a_database_that_waits_for_a_checkpoint_does_not_keep_it_from_what_it_waits_for() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let late = if leader == 1 { 2 } else { 1 };
    for n in 0..2100 {
        world.put(leader, &format!("k{}", n % 50));
    }
    world.stuck.insert(late);
    // A second `.snap` is due as soon as the first is written, and waits for the stuck log.
    world.run_jobs();
    fall_behind(&mut world, leader, late);
    bring_the_database(&mut world, late);
    world.stuck.clear();
    for _ in ["the checkpoint", "the database"] {
        world.pass(2000);
        world.run_jobs();
    }
    world.pass(2000);
    let revision = world.put(leader, "after");
    world.pass(1500);
    assert_eq!(world.node(late).member.applied().revision(), revision);
}

/// A `.snap` of the member's own that was being written when the leader's database came is recorded behind the leader's
/// snapshot: the log is not to be replayed from there, where its entries end in a gap. (Seed 7 of the first cluster seeds.)
#[test]
fn a_snapshot_that_a_leaders_has_overtaken_is_not_where_the_log_begins() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let late = if leader == 1 { 2 } else { 1 };
    fall_behind(&mut world, leader, late);
    bring_the_database(&mut world, late);
    assert!(!world.node(late).jobs.is_empty(), "its own is still being written");
    world.run_jobs();
    assert!(!world.node(late).jobs.is_empty(), "the database takes its place after that");
    world.run_jobs();
    let revision = world.put(leader, "after");
    world.pass(1500);
    assert_eq!(world.node(late).member.applied().revision(), revision);
    world.restart(late);
    world.pass(1500);
    assert_eq!(world.node(late).member.applied().revision(), revision);
}

/// A member died before it had synced that a leader's database is to take its own's place, and reads that record when it comes
/// up. What is read may be gone after the next crash: it is made durable first. (Seed 20198.)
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
        assert!(world.snapshots > 0, "the log still has what it needs");
        let Node { disk, mut log, held, .. } = world.nodes.remove(&late).unwrap();
        held.into_iter().for_each(|task| log.take(task).unwrap());
        // Written, not synced.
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
            assert!(operations > 10, "coming up takes some operations");
            return;
        }
    }
}

/// The leader changed while its database was on the way. The file would take the room of the next one.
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
        .expect("a database is sent");
    let index = message.snapshot.as_ref().unwrap().metadata.index;
    let name = server::member::image_name(index);
    let is_there = |world: &mut World| world.node(late).disk.list().iter().any(|path| path.ends_with(&name));
    receive(&world.node(late).disk, &message, &applied);
    let old = api::raft::Message { term: 1, ..message.clone() };
    assert!(is_there(&mut world) && old.term < message.term);
    world.carry(old);
    assert!(!is_there(&mut world), "it waits for nobody");
    // Should the message come once more, there is nothing to install.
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
