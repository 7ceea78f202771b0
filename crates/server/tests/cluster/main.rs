//! Cluster tests of the member core without the runtime, using simulated disks and explicit message delivery.

mod databases;
mod disks;
mod leases;
mod revocation;
mod world;

use api::pb::etcdserverpb as pb;
use api::raft::{Entry, Message, MessageType};
use disk::{SimDisk, SimOptions};
use prost::Message as _;
use server::member::Choices;
use server::{Request, Response};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use world::*;

#[test]
fn founders_elect_a_leader_and_hold_the_same() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    for (n, id) in [leader, others[0], others[1]].into_iter().cycle().take(30).enumerate() {
        world.put(id, &format!("k{n}"));
    }
    world.pass(200);
    assert_eq!(world.hashes().len(), 1);
    for node in world.nodes.values() {
        assert_eq!(node.member.applied().revision(), 31);
        let members = node.member.applied().members();
        assert_eq!(
            members.iter().map(|m| (m.id, m.name.as_str())).collect::<Vec<_>>(),
            [(1, "m1"), (2, "m2"), (3, "m3")]
        );
        assert!(members.iter().all(|m| m.client_ur_ls.len() == 1), "all members should have published their client URLs: {members:?}");
    }
}

#[test]
fn reads_at_followers_see_what_was_acknowledged_before() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let revision = world.put(leader, "k");
    let ticket = world.ask(follower, range("k", false));
    assert!(world.reads.remove(&ticket).is_some_and(|seen| seen >= revision), "{:?}", world.answers);
    // A partitioned follower serves only serializable reads.
    world.cut.insert(follower);
    let newer = world.put(leader, "k");
    let ticket = world.ask(follower, range("k", true));
    assert!(world.reads.remove(&ticket).is_some_and(|seen| seen < newer));
    let ticket = world.ask(follower, range("k", false));
    assert!(!world.reads.contains_key(&ticket));
    world.pass(400);
    world.cut.clear();
    // The ReadIndex request was lost; wait for its retry.
    world.pass(700);
    assert!(world.reads.remove(&ticket).is_some_and(|seen| seen >= newer), "{:?}", world.answers.get(&ticket));
}

/// On a slow link, each ReadIndex response arrives after the request has been retried. The late response must still count, or no read would ever complete.
#[test]
fn reads_are_answered_though_answers_take_longer_than_the_next_question() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let revision = world.put(leader, "k");
    world.read_answers_ms = 1500;
    let first = world.ask(follower, range("k", false));
    world.pass(1000);
    // The second read must wait for a ReadIndex request that was sent after it arrived.
    let newer = world.put(leader, "k");
    let second = world.ask(follower, range("k", false));
    world.pass(600);
    assert!(world.reads.remove(&first).is_some_and(|seen| seen >= revision), "{:?}", world.answers);
    assert!(!world.reads.contains_key(&second));
    world.pass(1000);
    assert!(world.reads.remove(&second).is_some_and(|seen| seen >= newer), "{:?}", world.answers);
}

#[test]
fn a_new_leader_has_all_that_was_acknowledged() {
    let mut world = World::new(&[1, 2, 3]);
    let mut revision = 0;
    for n in 0..5 {
        let leader = world.leader();
        revision = world.put(leader, &format!("k{n}"));
        world.cut = BTreeSet::from([leader]);
        let next = world.leader();
        assert_ne!(leader, next);
        assert!(world.node(next).member.applied().revision() >= revision);
        world.restart(leader);
        world.cut.clear();
        world.pass(500);
    }
    world.pass(500);
    assert_eq!(world.hashes().len(), 1);
    assert!(world.nodes.values().all(|node| node.member.applied().revision() == revision));
}

#[test]
fn a_leader_does_not_wait_for_its_own_disk_nor_answer_without_a_quorum() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.cut = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let ticket = world.ask(leader, put("k"));
    assert!(!world.answers.contains_key(&ticket), "the write must not complete without a quorum");
    world.cut.clear();
    world.pass(300);
    assert!(world.answers[&ticket].is_ok());
}

#[test]
fn requests_wait_for_a_leader_unless_they_are_canceled() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.cut = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let early = world.ask(leader, put("early"));
    world.pass(4 * TICK_MS * ELECTION_TICKS);
    assert!(world.node(leader).member.is_leaderless());
    let [write, read] = [put("k"), range("k", false)].map(|request| world.ask(leader, request));
    let update = Request::MemberUpdate(pb::MemberUpdateRequest { id: leader, peer_ur_ls: url(9) });
    let canceled = [put("canceled"), range("k", false), update].map(|request| world.ask(leader, request));
    world.node(leader).member.drop_canceled(|ticket| canceled.contains(ticket));
    world.pass(TICK_MS);
    assert!(canceled.iter().all(|ticket| world.answers[ticket].is_err()));
    assert!(!world.answers.contains_key(&early), "the earlier write should stay pending because it may still commit");
    world.cut.clear();
    world.leader();
    world.pass(8000);
    assert!(world.answers[&write].is_ok() && world.reads.contains_key(&read), "{:?}", world.answers);
    let delete = Request::DeleteRange(pb::DeleteRangeRequest { key: "canceled".into(), ..Default::default() });
    assert!(matches!(world.answer(leader, delete), Ok(Response::DeleteRange(r)) if r.deleted == 0));
    assert!(world.node(leader).member.applied().members().iter().all(|m| m.peer_ur_ls != url(9)));
    // The earlier write either committed, or was overwritten by a new leader and timed out.
    assert!(
        matches!(world.answers[&early], Ok(_) | Err(api::Error::TimeoutDueToConnectionLost)),
        "{:?}",
        world.answers[&early]
    );
}

#[test]
fn members_are_added_promoted_and_removed() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.pass(6000);
    world.connect_all();
    let add = |is_learner: bool, n: u64| Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(n), is_learner });
    let follower = if leader == 1 { 2 } else { 1 };
    let learner = match world.answer(follower, add(true, 4)) {
        Ok(Response::MemberAdd(r)) => {
            assert_eq!(r.members.len(), 4);
            r.member.unwrap()
        }
        other => panic!("{other:?}"),
    };
    assert!(learner.is_learner && learner.name.is_empty());
    // Advance the clock, because member IDs are derived from the peer URLs and the time in seconds.
    world.pass(1000);
    assert_eq!(world.answer(leader, add(true, 5)).unwrap_err(), api::Error::TooManyLearners);
    assert_eq!(world.answer(leader, add(false, 4)).unwrap_err(), api::Error::PeerURLExist);
    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id: learner.id });
    assert_eq!(world.answer(leader, promote.clone()).unwrap_err(), api::Error::LearnerNotReady);
    let disk = SimDisk::new(SimOptions { seed: 4, capacity: DISK_BYTES });
    let (member, log) = boot(&disk, learner.id, &[], world.now_ms, world.catchup_entries).unwrap();
    world.nodes.insert(learner.id, Node { disk, member, log, jobs: VecDeque::new(), held: Vec::new(), removed: false });
    world.pass(1000);
    assert_eq!(world.hashes().len(), 1);
    match world.answer(leader, promote) {
        Ok(Response::MemberPromote(r)) => assert!(r.members.iter().all(|m| !m.is_learner)),
        other => panic!("{other:?}"),
    }
    world.pass(500);
    world.connect_all();
    let remove = Request::MemberRemove(pb::MemberRemoveRequest { id: follower });
    assert!(matches!(world.answer(leader, remove.clone()), Ok(Response::MemberRemove(r)) if r.members.len() == 3));
    world.pass(500);
    assert_eq!(world.answer(leader, remove).unwrap_err(), api::Error::MemberNotFound);
    assert!(world.node(follower).removed, "the follower should learn of its removal");
    world.put(leader, "after");
    assert!(world.carried.contains(&(MessageType::MsgApp as i32)));
}

#[test]
fn what_could_cost_the_quorum_is_refused() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.pass(6000);
    // No peer connections have been reported, so the leader considers the cluster unhealthy.
    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(4), is_learner: false });
    assert_eq!(world.answer(leader, add).unwrap_err(), api::Error::Unhealthy);
    let own = Request::MemberRemove(pb::MemberRemoveRequest { id: leader });
    assert_eq!(world.answer(leader, own).unwrap_err(), api::Error::Unhealthy);
    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id: 99 });
    assert_eq!(world.answer(leader, promote).unwrap_err(), api::Error::MemberNotFound);
}

#[test]
fn leadership_moves_to_the_voter_that_was_named() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let next = if leader == 3 { 1 } else { 3 };
    let to = |target_id: u64| Request::MoveLeader(pb::MoveLeaderRequest { target_id });
    assert_eq!(world.answer(next, to(next)).unwrap_err(), api::Error::NotLeader);
    assert_eq!(world.answer(leader, to(99)).unwrap_err(), api::Error::BadLeaderTransferee);
    assert!(matches!(world.answer(leader, to(next)), Ok(Response::MoveLeader(_))));
    assert!(world.nodes.values().all(|node| node.member.leader() == next));
    world.put(leader, "k");
}

#[test]
fn what_is_proposed_while_leadership_moves_reaches_the_next_leader() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let [next, third] = match leader {
        1 => [2, 3],
        2 => [3, 1],
        _ => [1, 2],
    };
    let now = world.now_ms;
    let to_next = Request::MoveLeader(pb::MoveLeaderRequest { target_id: next });
    // Submit everything before any message is delivered, so that two proposals are sent to the outgoing leader.
    world.node(leader).member.call(now, 101, to_next);
    for (ticket, id) in [(102, leader), (103, next), (104, third)] {
        world.node(id).member.call(now, ticket, put(&format!("through{id}")));
    }
    world.settle();
    world.pass(300);
    assert!((101..=104).all(|ticket| matches!(world.answers.get(&ticket), Some(Ok(_)))), "{:?}", world.answers);
    assert!(world.nodes.values().all(|node| node.member.leader() == next));
}

#[test]
fn what_is_proposed_while_leadership_does_not_move_is_the_old_leaders() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let [next, third] = if leader == 1 { [2, 3] } else { [1, if leader == 2 { 3 } else { 2 }] };
    // Keep the transfer target unreachable until the transfer times out.
    world.cut.insert(next);
    let waiting = world.ask(leader, Request::MoveLeader(pb::MoveLeaderRequest { target_id: next }));
    let puts = [world.ask(leader, put("own")), world.ask(third, put("third's"))];
    assert!(puts.iter().all(|ticket| !world.answers.contains_key(ticket)), "{:?}", world.answers);
    world.pass(2 * TICK_MS * ELECTION_TICKS);
    assert!(puts.iter().all(|ticket| matches!(world.answers.get(ticket), Some(Ok(_)))), "{:?}", world.answers);
    assert_eq!(world.node(leader).member.leader(), leader);
    assert!(!matches!(world.answers.get(&waiting), Some(Ok(_))));
}

#[test]
fn the_end_of_a_downgrade_is_looked_for_as_often_as_the_settings_say() {
    let asked_in_20_seconds = |downgrade_check_ms| {
        let mut world = World::choosing(Choices { downgrade_check_ms, ..Choices::default() }, 1000, &[1, 2]);
        let leader = world.leader();
        let versions = BTreeMap::from([(3 - leader, Some("3.7.5".to_owned()))]);
        world.node(leader).member.peer_versions(&versions);
        world.settle();
        let enable = pb::DowngradeRequest {
            action: pb::downgrade_request::DowngradeAction::Enable as i32,
            version: "3.6".into(),
        };
        assert!(matches!(world.answer(leader, Request::Downgrade(enable)), Ok(Response::Downgrade(_))));
        world.versions_asked = 0;
        world.pass(20_000);
        world.versions_asked
    };
    // The cluster version monitor alone fetches versions every four seconds.
    let for_the_cluster = asked_in_20_seconds(0);
    assert_eq!(for_the_cluster, 5);
    assert_eq!(asked_in_20_seconds(5000) - for_the_cluster, 4);
    assert_eq!(asked_in_20_seconds(500) - for_the_cluster, 40);
}

#[test]
fn files_are_not_downgraded_while_the_log_behind_the_snapshot_needs_a_newer_version() {
    for (mark, until_the_snapshot) in [("3.6.0", "3.6.0"), ("3.7.0", "3.7.0"), ("soon", "3.7.0")] {
        let mut world = World::keeping(1000, &[1, 2]);
        let leader = world.leader();
        let stored = |world: &mut World| {
            world.node(leader).member.peer_versions(&BTreeMap::from([(3 - leader, Some("3.7.5".to_owned()))]));
            world.settle();
            world.node(leader).member.applied().storage_version().map(str::to_owned)
        };
        assert_eq!(stored(&mut world).as_deref(), Some("3.7.0"));
        let request = pb::InternalRaftRequest {
            header: Some(pb::RequestHeader { id: 77, ..Default::default() }),
            downgrade_version_test: Some(pb::DowngradeVersionTestRequest { ver: mark.into() }),
            ..Default::default()
        };
        let entries = vec![Entry { data: request.encode_to_vec().into(), ..Default::default() }];
        world.carry(Message {
            kind: MessageType::MsgProp,
            from: 3 - leader,
            to: leader,
            entries,
            ..Default::default()
        });
        let action = pb::downgrade_request::DowngradeAction::Enable as i32;
        world.answer(leader, Request::Downgrade(pb::DowngradeRequest { action, version: "3.6".into() })).unwrap();
        assert_eq!(stored(&mut world).as_deref(), Some(until_the_snapshot), "{mark}");
        world.run_jobs();
        world.pass(5000);
        assert_eq!(stored(&mut world).as_deref(), Some("3.6.0"), "{mark}");
    }
}

/// As in Go etcd, downgrade validation needs a linearizable read, because a lagging member may not know of a downgrade in progress. Found by downgrade simulation seed 7.
#[test]
fn a_member_that_is_behind_does_not_say_that_a_downgrade_could_begin() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let versions = [1, 2, 3].into_iter().filter(|id| *id != leader).map(|id| (id, Some("3.7.5".to_owned())));
    world.node(leader).member.peer_versions(&versions.collect());
    world.pass(200);
    let downgrade = |action: pb::downgrade_request::DowngradeAction| {
        Request::Downgrade(pb::DowngradeRequest { action: action as i32, version: "3.6".into() })
    };
    let validate = || downgrade(pb::downgrade_request::DowngradeAction::Validate);
    assert!(world.answer(follower, validate()).is_ok());
    world.cut.insert(follower);
    assert!(world.answer(leader, downgrade(pb::downgrade_request::DowngradeAction::Enable)).is_ok());
    let ticket = world.ask(follower, validate());
    assert!(!world.answers.contains_key(&ticket), "unexpected response from a partitioned follower: {:?}", world.answers[&ticket]);
    world.cut.clear();
    world.pass(1000);
    assert_eq!(world.answers.remove(&ticket), Some(Err(api::Error::DowngradeInProcess)));
    let again = downgrade(pb::downgrade_request::DowngradeAction::Enable);
    assert_eq!(world.answer(follower, again), Err(api::Error::DowngradeInProcess));
}

/// An operator may remove a failed leader while the remaining members are still electing a new one.
#[test]
fn a_leader_that_died_is_removed_while_the_others_elect() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    world.connect_all();
    world.pass(6000);
    // Give one follower an uncommitted entry.
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    (world.stuck, world.cut) = (BTreeSet::from([others[0]]), BTreeSet::from([others[1]]));
    world.ask(leader, put("tail"));
    (world.stuck, world.cut) = (BTreeSet::new(), BTreeSet::from([leader]));
    // Tick the followers until the election starts, without delivering messages.
    for _ in 0..4 * ELECTION_TICKS {
        world.now_ms += TICK_MS;
        let now_ms = world.now_ms;
        others.iter().for_each(|id| world.node(*id).member.tick(now_ms));
        if world.node(others[0]).member.leader() == 0 {
            break;
        }
    }
    assert!(world.node(others[0]).member.leader() == 0 && !world.node(others[0]).member.is_leaderless());
    let ticket = world.ask(others[0], Request::MemberRemove(pb::MemberRemoveRequest { id: leader }));
    world.pass(500);
    let answer = world.answers.remove(&ticket);
    assert!(matches!(&answer, Some(Ok(Response::MemberRemove(r))) if r.members.len() == 2), "{answer:?}");
    // Without a quorum, a change times out. The next change is then queued too, instead of being refused.
    let last = world.leader();
    world.cut.extend([1, 2, 3].into_iter().filter(|id| *id != last));
    for _ in 0..4 * ELECTION_TICKS {
        if world.node(last).member.leader() != 0 {
            world.pass(TICK_MS);
        }
    }
    for _ in 0..2 {
        let ticket = world.ask(last, Request::MemberUpdate(pb::MemberUpdateRequest { id: last, peer_ur_ls: url(9) }));
        let write = world.ask(last, put("k"));
        world.pass(61_000);
        assert_eq!(world.answers.remove(&ticket), Some(Err(api::Error::NOT_PROPOSED)));
        assert_eq!(world.answers.remove(&write), Some(Err(api::Error::NOT_PROPOSED)));
    }
}

/// Followers with stalled disks still acknowledge heartbeats, so the leader stays while clients retry. Its uncommitted entries must remain bounded.
#[test]
fn what_waits_for_a_majority_s_disks_has_a_limit_whoever_brings_it() {
    let mut world = World::new(&[]);
    world.unwritten_bytes = 100_000;
    (1..=3).for_each(|id| world.add(id, &[1, 2, 3]));
    let leader = world.leader();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    world.stuck.extend(&others);
    let last = |world: &mut World| world.node(leader).member.raft().last_index();
    let big = || Request::Put(pb::PutRequest { key: "k".into(), value: vec![7; 20_000].into(), ..Default::default() });
    let before = last(&mut world);
    for n in 0..50 {
        world.ask(others[n % 2], big());
    }
    assert!((5..=7).contains(&(last(&mut world) - before)), "{} proposals were accepted", last(&mut world) - before);
    world.stuck.clear();
    // Flush the backends to release the memory.
    world.pass(6000);
    world.run_jobs();
    world.put(leader, "later");
    assert_eq!(world.hashes().len(), 1);
}

/// The NOSPACE alarm cannot be proposed during a leadership transfer. The client must still get `NoSpace`, not an error that implies its request was dropped. Found by simulation seed 6034.
#[test]
fn who_finds_no_space_is_told_so_while_leadership_is_handed_over() {
    let mut world = World::new(&[]);
    world.quota_bytes = 200_000;
    (1..=3).for_each(|id| world.add(id, &[1, 2, 3]));
    let leader = world.leader();
    let target_id = if leader == 1 { 2 } else { 1 };
    world.connect_all();
    world.cut.insert(target_id);
    world.ask(leader, Request::MoveLeader(pb::MoveLeaderRequest { target_id }));
    let big = pb::PutRequest { key: "k".into(), value: vec![7; 300_000].into(), ..Default::default() };
    let ticket = world.ask(leader, Request::Put(big));
    assert!(!world.answers.contains_key(&ticket), "{:?}", world.answers[&ticket]);
    world.cut.clear();
    world.pass(2 * TICK_MS * ELECTION_TICKS);
    assert_eq!(world.answers.remove(&ticket), Some(Err(api::Error::NoSpace)));
    assert!(!world.node(leader).member.applied().alarms().is_empty());
}

#[test]
fn only_a_sole_member_that_has_applied_its_log_needs_no_read_index() {
    let mut three = World::new(&[1, 2, 3]);
    let leader = three.leader();
    three.put(leader, "a");
    assert!(!three.node(leader).member.is_alone_and_current());

    let mut one = World::new(&[1]);
    one.leader();
    one.put(1, "a");
    assert!(one.node(1).member.is_alone_and_current());
    let now_ms = one.now_ms;
    one.node(1).member.call(now_ms, 0, put("b"));
    one.node(1).member.turn().unwrap();
    assert!(!one.node(1).member.is_alone_and_current(), "an entry is still waiting for the WAL sync");
    one.settle();
    assert!(one.node(1).member.is_alone_and_current());
}

#[test]
fn removed_leader_does_not_answer_linearizable_reads_by_itself() {
    let mut world = World::new(&[1, 2]);
    let old = world.leader();
    let new = 3 - old;
    world.pass(6000);
    world.connect_all();
    world.answer(old, Request::MemberRemove(pb::MemberRemoveRequest { id: old })).unwrap();
    world.cut.insert(old);
    assert_eq!(world.leader(), new);
    world.put(new, "k");

    assert!(!world.node(old).member.is_alone_and_current());
    let ticket = world.ask(old, range("k", false));
    world.pass(10_000);
    assert!(!world.reads.contains_key(&ticket) && world.answers[&ticket].is_err());
    assert!(world.node(new).member.is_alone_and_current());
}

/// Entries that no release of etcd can apply.
fn invalid_entries() -> Vec<Entry> {
    use api::raft::{ConfChange, ConfChangeKind, EntryKind};
    let normal = |data: Vec<u8>| Entry { data: data.into(), ..Entry::default() };
    let change = |kind, node_id, context: String| {
        let data = ConfChange { id: 1, kind, node_id, context: context.into() }.encode().into();
        Entry { kind: EntryKind::ConfChange, data, ..Entry::default() }
    };
    let header = Some(pb::RequestHeader { id: 1, ..Default::default() });
    vec![
        normal(b"garbage".to_vec()),
        normal(pb::InternalRaftRequest { put: Some(Default::default()), ..Default::default() }.encode_to_vec()),
        normal(pb::InternalRaftRequest { header, ..Default::default() }.encode_to_vec()),
        change(ConfChangeKind::AddNode, 9, "garbage".into()),
        change(ConfChangeKind::AddNode, 9, store::member_json(8, &url(8), "")),
        change(ConfChangeKind::AddNode, 0, store::member_json(0, &url(8), "")),
        change(ConfChangeKind::AddLearnerNode, 2, store::promotion_json(2)),
        Entry { kind: EntryKind::ConfChangeV2, data: b"\x12\x02\x10\x09"[..].into(), ..Entry::default() },
    ]
}

#[test]
fn invalid_entries_from_peers_never_reach_the_log() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let follower = leader % 3 + 1;
    for entry in invalid_entries() {
        world.put(leader, "k");
        let raft = world.node(leader).member.raft();
        let (term, index) = (raft.basic_status().hard_state.term, raft.last_index());
        let proposal = Message { kind: MessageType::MsgProp, entries: vec![entry.clone()], ..Message::default() };
        world.bring(Message { from: follower, to: leader, ..proposal });
        let entries = vec![Entry { term, index: index + 1, ..entry.clone() }];
        let append = Message { kind: MessageType::MsgApp, term, index, log_term: term, entries, ..Message::default() };
        world.bring(Message { from: leader, to: follower, commit: index + 1, ..append });
        world.settle();
        assert!(world.nodes.values().all(|node| node.member.raft().last_index() == index), "{entry:?}");
    }
}

#[test]
fn a_promotion_waits_an_election_timeout_for_a_started_learner() {
    let mut world = World::new(&[1]);
    let leader = world.leader();
    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(2), is_learner: true });
    let Ok(Response::MemberAdd(added)) = world.answer(leader, add) else { panic!("the learner was not added") };
    let id = added.member.unwrap().id;
    world.add(id, &[]);
    // The learner publishes its name, but has acknowledged nothing.
    world.stuck.insert(id);
    world.pass(1000);
    for _ in 0..5 {
        world.put(leader, "unacknowledged");
    }
    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id });
    let refused = world.ask(leader, promote.clone());
    world.pass(ELECTION_TICKS * TICK_MS);
    assert_eq!(world.answers.remove(&refused).unwrap().unwrap_err(), api::Error::LearnerNotReady);

    let accepted = world.ask(leader, promote);
    world.stuck.clear();
    world.pass(3 * TICK_MS);
    let answer = world.answers.remove(&accepted);
    assert!(matches!(answer, Some(Ok(Response::MemberPromote(_)))), "{answer:?}");
}
