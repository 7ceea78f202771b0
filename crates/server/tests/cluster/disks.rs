//! Tests with disks that are full, stall or lose data.

use crate::world::*;
use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use disk::Fault;
use server::{Request, Response};
use std::collections::BTreeSet;

#[test]
fn a_leader_whose_disk_stands_still_hands_over_and_loses_nothing() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.connect_all();
    world.stuck.insert(leader);
    let waiting = world.ask(leader, put("k"));
    world.pass(TICK_MS * (ELECTION_TICKS - 2));
    assert_eq!(world.node(leader).member.leader(), leader, "a short stall must not transfer leadership");
    world.pass(5 * TICK_MS);
    let next = world.node(leader).member.leader();
    assert!(next != leader && next != 0, "{next}");
    assert!(!world.answers.contains_key(&waiting), "no response may be sent before the entry is in the local WAL");
    let revision = world.put(next, "later");
    world.stuck.clear();
    world.pass(300);
    assert!(world.answers[&waiting].is_ok());
    assert_eq!((world.hashes().len(), world.node(leader).member.applied().revision()), (1, revision));
}

#[test]
fn a_leader_whose_disk_is_full_hands_over_and_serves_deletes() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.connect_all();
    world.node(leader).disk.inject(Fault::Full(0));
    // Puts succeed until they reach the last quarter of the current WAL segment.
    let filled = (0..200).find(|n| {
        let big = pb::PutRequest { key: format!("k{n}").into(), value: vec![7; 2000].into(), ..Default::default() };
        world.answer(leader, Request::Put(big)) == Err(api::Error::NoSpace)
    });
    assert!(filled.is_some_and(|n| n > 5), "refused at {filled:?}");
    assert_eq!(world.node(leader).member.leader(), leader, "leadership should not move before the next tick");
    let delete = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    assert!(world.answer(leader, Request::DeleteRange(delete)).is_ok());
    world.pass(2 * TICK_MS);
    let next = world.node(leader).member.leader();
    assert!(next != leader && next != 0, "{next}");
    let revision = world.put(next, "later");
    world.node(leader).disk.inject(Fault::Heal);
    world.pass(300);
    assert!(world.put(leader, "through the one that was full") > revision);
    assert_eq!(world.hashes().len(), 1);
}

#[test]
fn a_follower_whose_disk_is_full_lives_and_catches_up_when_there_is_room() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let full = if leader == 1 { 2 } else { 1 };
    world.connect_all();
    world.node(full).disk.inject(Fault::Full(0));
    let mut revision = 0;
    for n in 0..300 {
        let big =
            pb::PutRequest { key: format!("k{}", n % 9).into(), value: vec![7; 2000].into(), ..Default::default() };
        assert!(world.answer(leader, Request::Put(big)).is_ok());
        revision = world.node(leader).member.applied().revision();
    }
    world.pass(1000);
    assert!(world.node(full).member.applied().revision() < revision, "the follower with a full disk should lag");
    let delete = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    assert_eq!(world.answer(full, Request::DeleteRange(delete)), Err(api::Error::NoSpace), "a follower that cannot append must reject deletes too");
    world.node(full).disk.inject(Fault::Heal);
    for _ in ["remaining entries", "possible snapshot"] {
        world.pass(3000);
        world.run_jobs();
    }
    world.pass(3000);
    assert_eq!((world.hashes().len(), world.node(full).member.applied().revision()), (1, revision));
}

#[test]
fn where_all_disks_are_full_what_makes_room_is_taken_though_a_big_put_was_not() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let other = if leader == 1 { 2 } else { 1 };
    world.connect_all();
    world.nodes.values().for_each(|node| node.disk.inject(Fault::Full(0)));
    let put =
        |bytes| Request::Put(pb::PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..Default::default() });
    let refused = (0..20).find(|_| world.answer(leader, put(20_000)) == Err(api::Error::NoSpace));
    assert!(refused.is_some_and(|n| n > 1), "some puts should fit in the preallocated segments: {refused:?}");
    assert_eq!(world.answer(leader, put(1)), Err(api::Error::NoSpace), "puts must not use the reserved WAL space");
    let delete = || Request::DeleteRange(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() });
    for at in [leader, other] {
        let answer = world.answer(at, delete());
        assert!(answer.is_ok(), "delete via member {at} (leader {leader}) failed: {answer:?}");
    }
    let revision = world.node(leader).member.applied().revision();
    let compact = |revision| Request::Compact(pb::CompactionRequest { revision, physical: false });
    assert!(world.answer(other, compact(revision)).is_ok());
    assert_eq!(world.hashes().len(), 1);
}

#[test]
fn where_all_disks_are_full_leadership_does_not_go_round_at_every_tick() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.connect_all();
    world.nodes.values().for_each(|node| node.disk.inject(Fault::Full(0)));
    let big = || Request::Put(pb::PutRequest { key: "k".into(), value: vec![7; 2000].into(), ..Default::default() });
    let refused = (0..200).any(|_| world.answer(leader, big()) == Err(api::Error::NoSpace));
    assert!(refused, "the WALs should have filled up");
    let term = world.node(leader).member.applied().term();
    world.pass(8 * TICK_MS * ELECTION_TICKS);
    let now = world.leader();
    let later = world.node(now).member.applied().term();
    assert!((1..=3).contains(&(later - term)), "each member should transfer leadership at most once: term {term} to {later}");
}

/// A flush rewrites the records that share a page with deleted ones. With large values, that is far more data than was deleted.
#[test]
fn a_compaction_among_large_values_waits_for_checkpoints() {
    let mut world = World::new(&[1]);
    let leader = world.leader();
    let put = |key: String, bytes| {
        Request::Put(pb::PutRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() })
    };
    for n in 0..900 {
        assert!(world.answer(leader, put("often".into(), 1)).is_ok());
        assert!(world.answer(leader, put(format!("k{n}"), 50_000)).is_ok());
        world.run_jobs();
    }
    assert!(world.answer(leader, Request::Compact(pb::CompactionRequest { revision: 1801, physical: false })).is_ok());
    for _ in ["the first batch", "16 MiB", "16 MiB"] {
        world.pass(1000);
        world.run_jobs();
        assert!(world.node(leader).member.is_compacting(), "rewriting 45 MB should take more than three flushes");
    }
    world.run_jobs();
    assert!(!world.node(leader).member.is_compacting());
}

#[test]
fn a_compaction_makes_room_where_there_is_little() {
    let mut world = World::new(&[1]);
    let leader = world.leader();
    let put = || Request::Put(pb::PutRequest { key: "k".into(), value: vec![7; 20_000].into(), ..Default::default() });
    for _ in 0..900 {
        assert!(world.answer(leader, put()).is_ok());
        world.run_jobs();
    }
    world.node(leader).disk.inject(Fault::Full(3 << 20));
    assert!(world.answer(leader, Request::Compact(pb::CompactionRequest { revision: 901, physical: false })).is_ok());
    for _ in ["the first batch", "the rest"] {
        world.pass(3000);
        world.run_jobs();
    }
    assert!(!world.node(leader).member.is_compacting());
    let answer = world.answer(leader, put());
    assert!(answer.is_ok(), "{answer:?}");
}

#[test]
fn who_was_refused_an_image_for_want_of_room_takes_puts_when_there_is_some() {
    let mut world = World::new(&[1]);
    let leader = world.leader();
    world.pass(6000);
    world.run_jobs();
    world.node(leader).disk.inject(Fault::Full(0));
    let image = world.answer(leader, Request::Snapshot(pb::SnapshotRequest::default()));
    assert!(matches!(&image, Err(e) if e.to_string().contains("free some space")), "{image:?}");
    world.node(leader).disk.inject(Fault::Heal);
    world.pass(2 * TICK_MS);
    world.put(leader, "k");
}

#[test]
fn a_checkpoint_that_finds_no_room_is_made_when_there_is_some() {
    let mut world = World::new(&[1]);
    let leader = world.leader();
    let put = |n| {
        Request::Put(pb::PutRequest {
            key: format!("k{n}").into(),
            value: vec![7; 20_000].into(),
            ..Default::default()
        })
    };
    // Write enough to start a flush.
    (0..70).for_each(|n| assert!(world.answer(leader, put(n)).is_ok()));
    assert_eq!(world.node(leader).jobs.len(), 1);
    world.node(leader).disk.inject(Fault::Full(0));
    let (hashes, snapshot) = (world.hashes(), world.ask(leader, Request::Snapshot(pb::SnapshotRequest::default())));
    world.run_jobs();
    assert_eq!(world.hashes(), hashes);
    assert!(matches!(&world.answers[&snapshot], Err(e) if e.to_string().contains("free some space")));
    assert_eq!(world.answer(leader, put(0)), Err(api::Error::NoSpace));
    let delete = pb::DeleteRangeRequest { key: "k0".into(), ..Default::default() };
    assert!(world.answer(leader, Request::DeleteRange(delete)).is_ok());
    let hashes = world.hashes();
    world.node(leader).disk.inject(Fault::Heal);
    for _ in ["retried flush", "later changes"] {
        world.pass(6000);
        world.run_jobs();
    }
    assert_eq!(world.hashes(), hashes);
    assert!(world.answer(leader, put(0)).is_ok());
    let node = world.nodes.remove(&leader).unwrap();
    let hash = node.member.applied().hash_kv(0, &|_| ()).unwrap();
    drop((node.member, node.log));
    node.disk.reboot(disk::Crash::Lose);
    let (member, _log) = boot(&node.disk, leader, &[1], world.now_ms, 1000).unwrap();
    assert_eq!(member.applied().hash_kv(0, &|_| ()).unwrap(), hash);
}

/// The time that the process was paused must not count as time spent waiting for the WAL.
#[test]
fn a_leader_that_wakes_up_does_not_take_its_disk_for_stuck() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.connect_all();
    world.pass(10 * TICK_MS);
    world.now_ms += TICK_MS * ELECTION_TICKS;
    world.stuck.insert(leader);
    world.ask(leader, Request::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
    let now_ms = world.now_ms;
    world.node(leader).member.tick(now_ms);
    assert_eq!(world.node(leader).member.raft().basic_status().transferee, 0);
}

#[test]
fn a_follower_whose_disk_stands_still_disturbs_nobody() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.connect_all();
    let term = world.node(leader).member.applied().term();
    let follower = if leader == 1 { 2 } else { 1 };
    world.stuck.insert(follower);
    for n in 0..5 {
        world.put(leader, &format!("k{n}"));
        world.pass(TICK_MS * ELECTION_TICKS);
    }
    world.stuck.clear();
    world.pass(300);
    let led: BTreeSet<u64> = world.nodes.values().map(|node| node.member.leader()).collect();
    assert_eq!((led, world.node(follower).member.applied().term()), (BTreeSet::from([leader]), term));
    assert_eq!(world.hashes().len(), 1);
}

/// The commit index is not synced on its own, so a restart must raise it to the backend's consistent index. Otherwise a `.snap` file could be ahead of the WAL's commit index. Found by simulation seed 671.
#[test]
fn what_the_page_store_holds_is_committed_whatever_the_log_says() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let late = if leader == 1 { 2 } else { 1 };
    for n in 0..50 {
        world.put(leader, &format!("k{n}"));
    }
    world.pass(6000);
    let now_ms = world.now_ms;
    let job = world.node(late).jobs.pop_front().expect("a flush is due");
    let done = job.run(&|_| ()).unwrap();
    world.node(late).member.checkpointed(now_ms, done).unwrap();
    world.cut.insert(late);
    world.restart(late);
    let Ok(Response::Status(status)) = world.answer(late, Request::Status(pb::StatusRequest {})) else { panic!() };
    assert!(status.raft_applied_index > 50 && status.raft_index >= status.raft_applied_index, "{status:?}");
}

/// Simulates a data directory that was restored from an older copy.
#[test]
fn who_lost_what_it_acknowledged_stops_before_it_votes() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.put(leader, "k");
    let follower = if leader == 1 { 2 } else { 1 };
    let member = &mut world.node(follower).member;
    let (term, last) = (member.raft().basic_status().hard_state.term, member.raft().last_index());
    let beat = |commit| Message {
        kind: MessageType::MsgHeartbeat,
        from: leader,
        to: follower,
        term,
        commit,
        ..Message::default()
    };
    member.receive(beat(last));
    member.turn().unwrap();
    member.receive(beat(last + 1));
    let text = member.turn().unwrap_err().to_string();
    assert!(text.starts_with(&format!("tocommit({}) is out of range [lastIndex({last})]", last + 1)), "{text}");
}

#[test]
fn a_compaction_deletes_what_there_is_no_room_to_write() {
    let mut world = World::new(&[1]);
    let leader = world.leader();
    let put = || Request::Put(pb::PutRequest { key: "k".into(), value: vec![7; 2000].into(), ..Default::default() });
    // Write nine compaction batches of revisions without flushing them.
    (0..900).for_each(|_| assert!(world.answer(leader, put()).is_ok()));
    world.node(leader).disk.inject(Fault::Full(512 << 10));
    world.run_jobs();
    world.pass(2000);
    assert_eq!(world.answer(leader, put()), Err(api::Error::NoSpace));
    assert!(world.answer(leader, Request::Compact(pb::CompactionRequest { revision: 901, physical: false })).is_ok());
    for _ in ["one batch", "maximum batches"] {
        world.pass(3000);
        world.run_jobs();
    }
    assert!(!world.node(leader).member.is_compacting());
    let answer = world.answer(leader, put());
    assert!(answer.is_ok(), "{answer:?}");
}
