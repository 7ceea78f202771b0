//! Members that answer heartbeats but make no progress.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId};
use disk::Fault;
use member::status::PeerStatus;
use member::{Action, Input, IoProgress, PRIORITY_PAUSE_MS, Request, Response, Stall, Stalls};
use std::collections::BTreeMap;

const ALL: [u64; 3] = [1, 2, 3];
const ELECTION_MS: u64 = ELECTION_TICKS * TICK_MS;
const REQUEST_TIMEOUT_MS: u64 = 5000 + 2 * ELECTION_MS;
/// Time after which all members know of a stall.
const DETECTION_MS: u64 = REQUEST_TIMEOUT_MS + 5 * TICK_MS;

/// Returns a connected cluster of three members, which member 1 leads.
fn start() -> Cluster {
    connect_and_elect(Cluster::new(&ALL))
}

fn connect_and_elect(mut cluster: Cluster) -> Cluster {
    let leader = cluster.leader();
    cluster.connect_all();

    cluster.call(leader, move_leader(1)).unwrap();
    cluster.advance(2 * REQUEST_TIMEOUT_MS);
    cluster
}

/// Returns a cluster in which the WAL of member 2 is known to be stalled.
fn with_hung_follower() -> Cluster {
    let mut cluster = start();
    cluster.stalled.insert(2);
    cluster.put(1, "k");
    cluster.advance(DETECTION_MS);
    cluster
}

fn move_leader(target_id: u64) -> Request {
    Request::MoveLeader(pb::MoveLeaderRequest { target_id })
}

fn remove(id: u64) -> Request {
    Request::MemberRemove(pb::MemberRemoveRequest { id })
}

fn large_put() -> Request {
    Request::Put(pb::PutRequest {
        key: "k".into(),
        value: vec![7; 2000].into(),
        ..Default::default()
    })
}

/// Drops the messages with a large entry on `links`, each of which is a sender and a recipient.
fn drop_large(cluster: &mut Cluster, links: &'static [(u64, u64)]) {
    cluster.filter = Box::new(move |message| {
        let is_large = message.entries.iter().any(|entry| entry.data.len() >= 1400);
        !(is_large && links.contains(&(message.from.0, message.to.0)))
    });
}

/// Drops messages so that no entry arrives, and only member 1 can win an election.
fn drop_appends_and_rivals(message: &mut Message) -> bool {
    match message.kind {
        MessageType::MsgApp => false,
        MessageType::MsgPreVote => message.from == MemberId(1),
        _ => true,
    }
}

/// Removes the fields of a heartbeat that Go etcd neither sets nor reads.
fn strip_evidence(message: &mut Message) -> bool {
    if matches!(message.kind, MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResp) {
        message.index = LogIndex(0);
        message.entries.clear();
    }
    true
}

/// Sends one large put per second to each member.
fn write_for(cluster: &mut Cluster, seconds: u64) {
    for _ in 0..seconds {
        for id in ALL {
            cluster.submit(id, large_put());
        }
        cluster.advance(1000);
    }
}

/// Gives each member the statuses of its peers once per second.
fn exchange_statuses_for(cluster: &mut Cluster, seconds: u64) {
    for _ in 0..seconds {
        for id in ALL {
            let mut statuses = BTreeMap::new();
            for peer in ALL.into_iter().filter(|peer| *peer != id) {
                let status = cluster.node(peer).member.peer_status();
                statuses.insert(MemberId(peer), PeerStatus::Running(Box::new(status)));
            }
            cluster.handle(id, Input::Statuses(statuses));
        }
        cluster.advance(1000);
    }
}

/// Returns why each member is not ready.
fn stalls(cluster: &Cluster) -> [Option<Stall>; 3] {
    ALL.map(|id| cluster.nodes[&id].member.stall())
}

fn leads(cluster: &Cluster, id: u64) -> bool {
    cluster.nodes[&id].member.leader() == MemberId(id)
}

/// Advances the clock until `condition` holds, and returns the elapsed milliseconds.
fn advance_until(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) -> u64 {
    let start_ms = cluster.now_ms;
    while !condition(cluster) {
        assert!(cluster.now_ms < start_ms + 120_000, "the condition never held");
        cluster.advance(TICK_MS);
    }
    cluster.now_ms - start_ms
}

/// Advances the clock, and asserts at each tick that member 1 leads and no member is stalled.
fn assert_stable_for(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / TICK_MS {
        cluster.advance(TICK_MS);
        assert!(leads(cluster, 1));
        for node in cluster.nodes.values() {
            assert_eq!(node.member.stalls(), &Stalls::new());
        }
    }
}

#[test]
fn hung_follower_is_known_to_all_and_only_it_is_not_ready() {
    let mut cluster = with_hung_follower();
    assert_eq!(stalls(&cluster), [None, Some(Stall::Wal), None]);
    for node in cluster.nodes.values() {
        assert_eq!(node.member.stalls(), &Stalls::from([(MemberId(2), Stall::Wal)]));
    }

    cluster.stalled.clear();
    cluster.advance(ELECTION_MS);
    assert_stable_for(&mut cluster, ELECTION_MS);
}

#[test]
fn batch_of_several_slow_syncs_is_no_stall() {
    let mut cluster = start();
    cluster.stalled.extend(ALL);
    cluster.submit(1, large_put());

    for wal_calls in 1..=5 {
        assert_stable_for(&mut cluster, 3000);
        for id in ALL {
            cluster.handle(id, Input::Io(IoProgress { wal_calls, ..IoProgress::default() }));
        }
    }
}

#[test]
fn hung_backend_is_a_stall_while_its_memory_is_full() {
    let mut cluster = Cluster::new(&[]);
    for id in ALL {
        cluster.max_unwritten_bytes = if id == 2 { 100_000 } else { usize::MAX };
        cluster.add(id, &ALL);
    }
    let mut cluster = connect_and_elect(cluster);

    let hung = IoProgress { disk_wait_ms: REQUEST_TIMEOUT_MS, ..IoProgress::default() };
    cluster.handle(2, Input::Io(hung));
    assert_stable_for(&mut cluster, ELECTION_MS);

    for _ in 0..60 {
        cluster.call(1, large_put()).unwrap();
    }
    cluster.advance(DETECTION_MS);
    assert_eq!(stalls(&cluster), [None, Some(Stall::Backend), None]);
    for node in cluster.nodes.values() {
        assert_eq!(node.member.stalls(), &Stalls::from([(MemberId(2), Stall::Backend)]));
    }

    // The flush that has hung predates the puts, so only a later one frees their memory.
    cluster.handle(2, Input::Io(IoProgress::default()));
    for _ in 0..10 {
        cluster.run_jobs();
        cluster.advance(ELECTION_MS);
    }
    assert_stable_for(&mut cluster, ELECTION_MS);
    cluster.put(2, "k");
}

#[test]
fn no_member_is_ready_while_both_followers_hang() {
    let mut cluster = start();
    cluster.stalled.extend([2, 3]);
    cluster.submit(1, put("k"));
    cluster.advance(DETECTION_MS);

    for _ in 0..30 {
        assert_eq!(stalls(&cluster), [Stall::Quorum, Stall::Wal, Stall::Wal].map(Some));
        cluster.advance(ELECTION_MS);
    }

    cluster.stalled.clear();
    cluster.advance(10 * ELECTION_MS);
    assert_eq!(stalls(&cluster), [None; 3]);
    cluster.put(1, "k");
}

#[test]
fn leader_whose_entries_are_lost_steps_down_for_its_followers() {
    let mut cluster = start();
    drop_large(&mut cluster, &[(1, 2), (1, 3)]);
    write_for(&mut cluster, 15);

    assert_eq!(cluster.node(1).member.stats().counters.actions.get(Action::StepDown), 1);
    assert_eq!(stalls(&cluster), [Some(Stall::Proposals), None, None]);
    for id in [2, 3] {
        cluster.call(id, large_put()).unwrap();
    }
}

#[test]
fn leader_that_receives_no_proposals_steps_down() {
    let mut cluster = start();
    drop_large(&mut cluster, &[(2, 1), (3, 1)]);
    write_for(&mut cluster, 30);

    for id in [2, 3] {
        cluster.call(id, large_put()).unwrap();
    }
}

#[test]
fn follower_with_a_full_disk_forwards_puts_until_it_is_left_behind() {
    let mut cluster = start();
    cluster.node(2).disk.inject(Fault::Full(0));

    for puts in 0.. {
        assert!(puts < 200, "the WAL never filled");
        let request = cluster.submit(2, large_put());
        cluster.advance(100);
        if cluster.node(2).member.is_left_behind() {
            break;
        }

        // The follower refuses only a put that its own WAL has no room for.
        if cluster.responses[&request].is_err() {
            assert!(puts > 10, "only {puts} puts were forwarded");
            cluster.call(3, large_put()).unwrap();
        }
    }

    assert!(!cluster.node(3).member.is_left_behind());
    cluster.call(3, large_put()).unwrap();
}

#[test]
fn follower_whose_backend_cannot_be_flushed_is_left_behind_until_it_can() {
    let mut cluster = Cluster::new(&[]);
    cluster.max_unwritten_bytes = 16 << 10;
    for id in ALL {
        cluster.add(id, &ALL);
    }
    let mut cluster = connect_and_elect(cluster);
    cluster.run_jobs();

    // The changes fill their memory before the WAL fills its preallocated space.
    cluster.node(2).disk.inject(Fault::Full(0));
    for puts in 0.. {
        assert!(puts < 100, "the follower was never left behind");
        if cluster.node(2).member.is_left_behind() {
            break;
        }
        cluster.call(1, large_put()).unwrap();
        cluster.advance(6000);
        cluster.run_jobs();
    }

    cluster.node(2).disk.inject(Fault::Heal);
    for _ in 0..20 {
        cluster.advance(TICK_MS);
        cluster.run_jobs();
    }
    assert!(!cluster.node(2).member.is_left_behind());
    assert_eq!(cluster.hashes().len(), 1);
}

#[test]
fn follower_without_space_for_a_database_is_left_behind_until_its_log_grows() {
    let mut cluster = start();
    cluster.isolated.insert(2);
    cluster.put(1, "k");

    let own = cluster.node(2).member.raft().last_position();
    cluster.handle(2, Input::NoSpaceForSnapshot(own));
    assert!(!cluster.node(2).member.is_left_behind(), "it does not need that snapshot");

    let offered = cluster.node(1).member.raft().last_position();
    cluster.handle(2, Input::NoSpaceForSnapshot(offered));
    cluster.advance(5 * TICK_MS);
    assert!(cluster.node(2).member.is_left_behind());

    cluster.isolated.clear();
    cluster.advance(5 * TICK_MS);
    assert!(!cluster.node(2).member.is_left_behind());
}

#[test]
fn overloaded_leader_that_drops_proposals_does_not_step_down() {
    let mut cluster = start();

    // Block the leadership transfer that a full disk causes.
    cluster.filter = Box::new(|message| message.kind != MessageType::MsgTimeoutNow);
    cluster.node(1).disk.inject(Fault::Full(0));
    let is_full = (0..200).any(|_| cluster.call(1, large_put()) == Err(api::Error::NoSpace));
    assert!(is_full);
    assert_eq!(cluster.call(2, large_put()), Err(api::Error::NoSpace));

    // Also lose the refusals, which a Go etcd follower does not get.
    cluster.filter =
        Box::new(|message| message.kind != MessageType::MsgTimeoutNow && !message.reject);
    write_for(&mut cluster, 30);
    assert_eq!(cluster.node(1).member.stats().counters.actions.get(Action::StepDown), 0);
    assert!(leads(&cluster, 1));

    let followers = [2, 3].map(|id| (MemberId(id), Stall::Proposals));
    assert_eq!(cluster.node(1).member.stalls(), &Stalls::from(followers));
}

#[test]
fn step_downs_pause_campaigns_and_back_off() {
    let mut cluster = start();
    cluster.filter = Box::new(drop_appends_and_rivals);
    cluster.submit(1, put("k"));

    for timeouts in [1, 2, 4, 4] {
        let tenure_ms = advance_until(&mut cluster, |cluster| !leads(cluster, 1));
        assert!(tenure_ms.abs_diff(timeouts * REQUEST_TIMEOUT_MS) < ELECTION_MS, "{tenure_ms}");

        let pause_ms = advance_until(&mut cluster, |cluster| leads(cluster, 1));
        assert!((5 * ELECTION_MS..8 * ELECTION_MS).contains(&pause_ms), "{pause_ms}");
    }
}

#[test]
fn campaigns_do_not_pause_if_the_others_cannot_elect_a_leader() {
    let mut cluster = start();
    cluster.isolated.insert(3);
    cluster.handle(1, Input::ActivePeers(BTreeMap::from([(MemberId(2), 0)])));

    cluster.filter = Box::new(drop_appends_and_rivals);
    cluster.submit(1, put("k"));
    advance_until(&mut cluster, |cluster| !leads(cluster, 1));
    assert_eq!(cluster.node(1).member.stats().counters.actions.get(Action::StepDown), 1);

    let pause_ms = advance_until(&mut cluster, |cluster| leads(cluster, 1));
    assert!(pause_ms < 4 * ELECTION_MS, "{pause_ms}");
}

#[test]
fn priority_does_not_undo_a_step_down() {
    let mut cluster = Cluster::new(&[]);
    for id in ALL {
        cluster.tuning.leader_priority = i64::from(id == 1);
        cluster.add(id, &ALL);
    }
    cluster.leader();
    cluster.connect_all();
    exchange_statuses_for(&mut cluster, 15);
    assert!(leads(&cluster, 1));

    drop_large(&mut cluster, &[(1, 2), (1, 3)]);
    cluster.submit(1, large_put());
    exchange_statuses_for(&mut cluster, 60);
    assert_ne!(cluster.leader(), 1);

    drop_large(&mut cluster, &[]);
    cluster.advance(PRIORITY_PAUSE_MS);
    exchange_statuses_for(&mut cluster, 5);
    assert!(leads(&cluster, 1), "the priority should apply again after the pause");
}

#[test]
fn only_the_hung_member_can_be_removed() {
    for via in [1, 3] {
        let mut cluster = with_hung_follower();
        for healthy in [1, 3] {
            assert_eq!(cluster.call(via, remove(healthy)), Err(api::Error::Unhealthy));
        }

        cluster.call(via, remove(2)).unwrap();
        cluster.advance(ELECTION_MS);
        assert_eq!(cluster.node(via).member.stalls(), &Stalls::new());
        cluster.put(via, "k");
    }
}

#[test]
fn voter_is_not_added_beside_a_hung_one() {
    let mut cluster = with_hung_follower();
    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(4), is_learner: false });
    assert_eq!(cluster.call(1, add), Err(api::Error::Unhealthy));
}

#[test]
fn hung_learner_with_most_of_the_log_is_not_promoted() {
    let mut cluster = Cluster::new(&[1]);
    cluster.leader();
    for _ in 0..50 {
        cluster.put(1, "k");
    }

    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(2), is_learner: true });
    let Ok(Response::MemberAdd(added)) = cluster.call(1, add) else {
        panic!("failed to add the learner");
    };
    let id = added.member.unwrap().id;
    cluster.add(id, &[]);
    cluster.advance(5000);

    cluster.stalled.insert(id);
    cluster.put(1, "k");
    cluster.advance(DETECTION_MS);

    let promote = Request::MemberPromote(pb::MemberPromoteRequest { id });
    let refused = cluster.submit(1, promote.clone());
    cluster.advance(ELECTION_MS);
    assert_eq!(cluster.responses[&refused], Err(api::Error::LearnerNotReady));

    cluster.stalled.clear();
    cluster.advance(ELECTION_MS);
    cluster.call(1, promote).unwrap();
}

#[test]
fn move_leader_refuses_a_hung_target() {
    let mut cluster = with_hung_follower();
    assert_eq!(cluster.call(1, move_leader(2)), Err(api::Error::Unhealthy));
    cluster.call(1, move_leader(3)).unwrap();
}

#[test]
fn shutdown_transfers_leadership_to_the_healthy_follower() {
    let mut cluster = with_hung_follower();
    cluster.handle(1, Input::Shutdown);
    assert_eq!(cluster.node(1).member.raft().basic_status().transferee, MemberId(3));
}

#[test]
fn hung_leader_does_not_transfer_to_a_follower_that_cannot_apply() {
    for (stuck, healthy) in [(2, 3), (3, 2)] {
        let mut cluster = start();
        cluster.slow_apply.insert(stuck);
        cluster.put(1, "k");
        cluster.advance(DETECTION_MS);
        assert_eq!(cluster.node(stuck).member.stall(), Some(Stall::Apply));

        cluster.stalled.insert(1);
        cluster.submit(1, put("k"));
        advance_until(&mut cluster, |cluster| !leads(cluster, 1));
        assert!(leads(&cluster, healthy));
    }
}

#[test]
fn leader_that_cannot_apply_transfers_only_to_a_member_that_can() {
    let mut cluster = start();
    cluster.slow_apply.extend(ALL);
    cluster.submit(1, put("k"));
    let term = cluster.node(1).member.raft().basic_status().hard_state.term;
    cluster.advance(3 * REQUEST_TIMEOUT_MS);
    assert_eq!(cluster.node(1).member.raft().basic_status().hard_state.term, term);

    cluster.slow_apply.remove(&3);
    advance_until(&mut cluster, |cluster| leads(cluster, 3));
}

#[test]
fn one_lost_proposal_is_no_stall() {
    let mut cluster = start();
    drop_large(&mut cluster, &[(2, 1)]);

    let lost = cluster.submit(2, large_put());
    assert_stable_for(&mut cluster, 3 * REQUEST_TIMEOUT_MS);
    assert!(cluster.responses[&lost].is_err());
}

#[test]
fn second_lost_proposal_of_an_infrequent_writer_is_a_stall() {
    const WRITE_INTERVAL_MS: u64 = 20_000;

    let mut cluster = start();
    cluster.filter = Box::new(|message| message.kind != MessageType::MsgProp);

    let first = cluster.submit(2, put("k"));
    assert_stable_for(&mut cluster, WRITE_INTERVAL_MS);
    assert!(cluster.responses[&first].is_err());

    let second = cluster.submit(2, put("k"));
    cluster.advance(DETECTION_MS);
    assert!(cluster.responses[&second].is_err());
    assert_eq!(stalls(&cluster), [None, Some(Stall::Proposals), None]);

    cluster.filter = Box::new(|_| true);
    cluster.put(2, "k");
    cluster.advance(ELECTION_MS);
    assert_stable_for(&mut cluster, ELECTION_MS);
}

#[test]
fn slow_syncs_of_both_followers_are_no_stall() {
    let mut cluster = start();

    for _ in 0..5 {
        cluster.stalled.extend([2, 3]);
        cluster.submit(1, put("k"));
        assert_stable_for(&mut cluster, REQUEST_TIMEOUT_MS - ELECTION_MS);

        cluster.stalled.clear();
        cluster.stabilize();
    }
}

#[test]
fn equally_slow_disks_cause_no_leadership_transfer() {
    let mut cluster = start();

    for _ in 0..5 {
        cluster.stalled.extend(ALL);
        cluster.submit(1, put("k"));
        assert_stable_for(&mut cluster, 3 * ELECTION_MS / 2);

        cluster.stalled.clear();
        cluster.stabilize();
    }
}

#[test]
fn long_transfer_is_no_stall_while_it_advances() {
    let mut cluster = start();
    drop_large(&mut cluster, &[(1, 2), (1, 3)]);
    cluster.submit(1, large_put());

    for bulk_received in 1..30 {
        for id in [2, 3] {
            cluster.handle(id, Input::Io(IoProgress { bulk_received, ..IoProgress::default() }));
        }
        assert_stable_for(&mut cluster, 1000);
    }

    cluster.advance(DETECTION_MS);
    assert!(!leads(&cluster, 1));
}

#[test]
fn follower_of_a_go_leader_knows_only_its_own_stall() {
    let mut cluster = with_hung_follower();
    cluster.filter = Box::new(strip_evidence);
    cluster.advance(ELECTION_MS);

    assert_eq!(cluster.node(2).member.stall(), Some(Stall::Wal));
    assert_eq!(cluster.node(3).member.stalls(), &Stalls::new());
    cluster.call(3, remove(2)).unwrap();
}

#[test]
fn hung_follower_rarely_responds_to_a_go_leader() {
    let mut cluster = with_hung_follower();
    let (sender, responses) = std::sync::mpsc::channel();
    cluster.filter = Box::new(move |message| {
        if message.kind == MessageType::MsgHeartbeatResp && message.from == MemberId(2) {
            sender.send(()).unwrap();
        }
        strip_evidence(message)
    });

    cluster.advance(25 * ELECTION_MS);
    assert_eq!(responses.try_iter().count(), 3);

    cluster.stalled.clear();
    cluster.advance(ELECTION_MS);
    assert!(responses.try_iter().count() > 5, "it should respond to each heartbeat again");
}

#[test]
fn follower_with_lost_proposals_responds_to_a_go_leader_that_commits() {
    let mut cluster = start();
    let (sender, responses) = std::sync::mpsc::channel();
    cluster.filter = Box::new(move |message| {
        match (message.from.0, message.kind) {
            (2, MessageType::MsgProp) => return false,
            (2, MessageType::MsgHeartbeatResp) => sender.send(()).unwrap(),
            _ => {}
        }
        strip_evidence(message)
    });

    for _ in 0..30 {
        write_for(&mut cluster, 1);
        assert!(responses.try_iter().count() > 5, "it should respond to each heartbeat");
    }
    assert_eq!(stalls(&cluster), [None, Some(Stall::Proposals), None]);
}

/// Member 1 still commits with member 3, but the only working majority is members 2 and 3.
#[test]
fn leader_steps_down_if_its_followers_are_cut_off_in_opposite_directions() {
    let mut cluster = start();
    drop_large(&mut cluster, &[(1, 2), (3, 1)]);
    write_for(&mut cluster, 60);

    for id in [2, 3] {
        cluster.call(id, large_put()).unwrap();
    }
}
