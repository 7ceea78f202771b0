//! Tests when a member withholds its vote, and what ends that.

use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageType};
use api::{Lineage, LogIndex, LogPosition, MemberId, Term};
use disk::{SimDisk, SimOptions};
use driver::Driver;
use member::repair::{Order, OrderKind};
use member::status::{MemberStatus, PeerStatus};
use member::{BootConfig, InitialCluster, Input, Joined, Wait};

const TICK_MS: u64 = 100;

/// Starts member 1 of a new cluster.
fn boot(members: &[u64]) -> Driver {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let initial = Ok(driver::initial_cluster(members));
    let store = store::Options { max_learners: 1, ..Default::default() };
    Driver::boot(BootConfig { initial, store, ..driver::boot_config(disk.shared()) }).unwrap()
}

/// Returns what the member still waits for after ten seconds.
fn lasting_wait(driver: &mut Driver) -> Option<Wait> {
    for _ in 0..10_000 / TICK_MS {
        driver.advance(TICK_MS);
    }
    driver.member.wait()
}

fn from_leader(kind: MessageType, term: u64) -> Message {
    Message { kind, from: MemberId(2), to: MemberId(1), term: Term(term), ..Message::default() }
}

/// Returns the status of a peer that has the same state as the member.
fn peer(driver: &Driver, id: u64) -> MemberStatus {
    let mut status = driver.member.peer_status();
    status.provenance.identity.member_id = MemberId(id);
    status
}

fn response(peer: &&MemberStatus) -> (MemberId, PeerStatus) {
    (peer.id(), PeerStatus::Running(Box::new((*peer).clone())))
}

fn report(driver: &mut Driver, peers: &[&MemberStatus]) {
    driver.handle(Input::Statuses(peers.iter().map(response).collect()));
}

#[test]
fn entries_of_a_learner_are_not_given_up_while_it_restarts() {
    let mut driver = boot(&[1, 2]);
    report(&mut driver, &[]);
    let learner = store::Member { id: MemberId(3), is_learner: true, ..Default::default() };
    let kind = ConfChangeKind::AddLearnerNode;
    let add = ConfChange { id: 1, kind, node_id: learner.id, context: learner.json().into() };
    let entry = |index| Entry { term: Term(2), index: LogIndex(index), ..Entry::default() };
    let add = Entry { kind: EntryKind::ConfChange, data: add.encode().into(), ..entry(4) };
    driver.handle(Input::raft(Message {
        log_term: Term(1),
        index: LogIndex(2),
        commit: LogIndex(4),
        entries: vec![entry(3), add],
        ..from_leader(MessageType::MsgApp, 2)
    }));
    assert_eq!(lasting_wait(&mut driver), None);

    let voter = peer(&driver, 2);
    let ahead = LogPosition { term: Term(2), index: LogIndex(9) };
    let learner = MemberStatus { last: ahead, applied: ahead, ..peer(&driver, 3) };
    report(&mut driver, &[&voter, &learner]);
    report(&mut driver, &[&voter]);

    assert_eq!(lasting_wait(&mut driver), Some(Wait::Entries));
}

#[test]
fn empty_member_campaigns_only_after_it_has_asked_for_its_peers_floors() {
    let mut driver = boot(&[1, 2, 3]);
    let has_campaigned = |driver: &mut Driver| {
        lasting_wait(driver);
        driver.messages.iter().any(|message| message.kind == MessageType::MsgPreVote)
    };
    assert!(!has_campaigned(&mut driver));

    report(&mut driver, &[]);
    assert!(has_campaigned(&mut driver));
}

/// Gives the member an entry from the leader of `term`, which then falls silent.
fn append(driver: &mut Driver, term: u64) {
    let last = driver.member.peer_status().last;
    driver.handle(Input::raft(Message {
        log_term: last.term,
        index: last.index,
        commit: last.index + 1,
        entries: vec![Entry { term: Term(term), index: last.index + 1, ..Entry::default() }],
        ..from_leader(MessageType::MsgApp, term)
    }));
    lasting_wait(driver);
}

fn boot_with_data(members: &[u64]) -> Driver {
    let mut driver = boot(members);
    report(&mut driver, &[]);
    append(&mut driver, 2);
    driver
}

/// Runs `etcdctl cluster resume`, and returns whether it has succeeded.
fn resume(driver: &mut Driver) -> bool {
    let order = Some(Order { member: driver.member.identity(), kind: OrderKind::Resume });
    driver.handle(Input::Recovery { responder: driver::Caller::new("resume", 0), order });
    driver.run();
    driver.take_response("resume").unwrap().is_ok()
}

/// Reports that member 2 is being repaired, and that `peers` run.
fn report_damage(driver: &mut Driver, peers: &[&MemberStatus]) {
    let damaged = (MemberId(2), PeerStatus::Repairing { secret_hash: [0; 32] });
    driver.handle(Input::Statuses(peers.iter().map(response).chain([damaged]).collect()));
}

/// Returns the status of member 3 after it has rejoined without its data.
fn empty_peer(driver: &Driver) -> MemberStatus {
    let mut status = MemberStatus::default();
    status.provenance.identity = peer(driver, 3).provenance.identity;
    status
}

/// Lets `voters` grant the member's next pre-vote, and returns whether that has made a quorum.
fn wins_pre_vote(driver: &mut Driver, voters: &[u64]) -> bool {
    let find = |driver: &Driver, kind| driver.messages.iter().find(|m| m.kind == kind).cloned();
    driver.messages.clear();
    lasting_wait(driver);

    let request = find(driver, MessageType::MsgPreVote).expect("the member campaigns");
    for voter in voters {
        let vote = from_leader(MessageType::MsgPreVoteResp, request.term.0);
        driver.handle(Input::raft(Message { from: MemberId(*voter), ..vote }));
    }
    driver.run();
    find(driver, MessageType::MsgVote).is_some()
}

#[test]
fn empty_vote_does_not_count_beside_a_damaged_voter_until_an_operator_resumes() {
    let mut driver = boot_with_data(&[1, 2, 3]);
    let empty = empty_peer(&driver);
    report_damage(&mut driver, &[]);
    assert_eq!(driver.member.wait(), None, "no quorum runs");

    // The damaged member has exited.
    report(&mut driver, &[&empty]);
    assert!(!wins_pre_vote(&mut driver, &[3]));
    assert_eq!(driver.member.wait(), Some(Wait::Damaged(MemberId(2))));

    assert!(resume(&mut driver));
    assert!(driver.member.peer_status().has_just_accepted_damage);
    report_damage(&mut driver, &[&empty]);
    assert!(wins_pre_vote(&mut driver, &[3]));
    assert!(!driver.member.peer_status().has_just_accepted_damage);
}

#[test]
fn empty_member_waits_beside_a_damaged_voter_and_one_with_data() {
    let mut driver = boot(&[1, 2, 3]);
    let last = LogPosition { term: Term(2), index: LogIndex(4) };
    let lagging = MemberStatus { last, ..peer(&driver, 3) };
    report_damage(&mut driver, &[&lagging]);

    assert_eq!(lasting_wait(&mut driver), Some(Wait::Damaged(MemberId(2))));
}

#[test]
fn removed_peer_is_not_taken_for_one_that_has_forgotten_its_membership() {
    let mut driver = boot(&[1, 2, 3]);
    let last = LogPosition { term: Term(2), index: LogIndex(9) };
    let voters = [MemberId(1), MemberId(3)].into();
    let mut removed = MemberStatus { last, applied: last, voters, ..peer(&driver, 2) };
    removed.provenance.floor.raise(LogPosition { index: LogIndex(10), ..last });
    report(&mut driver, &[&removed]);

    assert!(driver.member.provenance().damaged_voters.is_empty());
}

#[test]
fn vote_of_a_member_with_data_counts_beside_a_damaged_voter() {
    let mut driver = boot_with_data(&[1, 2, 3]);
    let healthy = peer(&driver, 3);
    report_damage(&mut driver, &[&healthy]);

    assert_eq!(driver.member.wait(), None);
    assert!(wins_pre_vote(&mut driver, &[3]));
}

#[test]
fn vote_of_go_etcd_counts_beside_a_damaged_voter_once_it_has_shown_its_log() {
    let mut driver = boot_with_data(&[1, 2, 3]);
    report_damage(&mut driver, &[]);
    assert!(!wins_pre_vote(&mut driver, &[3]));
    report_damage(&mut driver, &[]);
    assert_eq!(driver.member.wait(), Some(Wait::Damaged(MemberId(2))));

    driver.handle(Input::raft(Message {
        from: MemberId(3),
        log_term: Term(2),
        index: LogIndex(4),
        lineage: Lineage::UNKNOWN,
        ..from_leader(MessageType::MsgPreVote, 3)
    }));
    report_damage(&mut driver, &[]);
    assert!(wins_pre_vote(&mut driver, &[3]));
}

#[test]
fn empty_vote_counts_if_every_quorum_includes_a_voter_with_data() {
    let mut driver = boot_with_data(&[1, 2, 3, 4]);
    let empty = empty_peer(&driver);
    let healthy = peer(&driver, 4);
    report_damage(&mut driver, &[&empty, &healthy]);

    assert_eq!(driver.member.wait(), None);
    assert!(wins_pre_vote(&mut driver, &[3, 4]));

    // The others may have committed a change that gives them a quorum of their own.
    let kind = ConfChangeKind::RemoveNode;
    let remove = ConfChange { id: 1, kind, node_id: MemberId(4), context: Default::default() };
    let entry = Entry { term: Term(9), index: LogIndex(6), ..Entry::default() };
    driver.handle(Input::raft(Message {
        log_term: Term(2),
        index: LogIndex(5),
        entries: vec![Entry { kind: EntryKind::ConfChange, data: remove.encode().into(), ..entry }],
        ..from_leader(MessageType::MsgApp, 9)
    }));
    assert!(!wins_pre_vote(&mut driver, &[3, 4]));
}

#[test]
fn empty_vote_does_not_count_if_an_absent_voter_may_have_the_last_writes() {
    let mut driver = boot_with_data(&[1, 2, 3, 4, 5]);
    let empty = empty_peer(&driver);
    let healthy = peer(&driver, 4);
    report_damage(&mut driver, &[&empty, &healthy]);

    assert_eq!(driver.member.wait(), Some(Wait::Damaged(MemberId(2))));
    assert!(!wins_pre_vote(&mut driver, &[3, 4]));
}

#[test]
fn follower_remembers_a_damaged_voter_until_it_has_caught_up() {
    let mut driver = boot_with_data(&[1, 2, 3]);
    let is_remembered = |driver: &mut Driver, kind, index, commit| {
        driver.handle(Input::raft(Message {
            from: MemberId(3),
            log_term: Term(2),
            index: LogIndex(index),
            commit: LogIndex(commit),
            ..from_leader(kind, 3)
        }));
        report(driver, &[]);
        !driver.member.provenance().damaged_voters.is_empty()
    };
    report_damage(&mut driver, &[]);

    assert!(is_remembered(&mut driver, MessageType::MsgHeartbeat, 0, 4));
    assert!(is_remembered(&mut driver, MessageType::MsgApp, 5, 5));

    driver.handle(Input::raft(Message {
        from: MemberId(3),
        log_term: Term(2),
        index: LogIndex(4),
        commit: LogIndex(5),
        entries: vec![Entry { term: Term(2), index: LogIndex(5), ..Entry::default() }],
        ..from_leader(MessageType::MsgApp, 3)
    }));
    assert!(!is_remembered(&mut driver, MessageType::MsgHeartbeat, 0, 5));
}

#[test]
fn resume_at_a_peer_applies_only_until_the_next_leader() {
    let mut driver = boot_with_data(&[1, 2, 3]);
    let empty = empty_peer(&driver);
    let resumed = MemberStatus { has_just_accepted_damage: true, ..empty.clone() };
    report_damage(&mut driver, &[&resumed]);
    report_damage(&mut driver, &[&empty]);
    assert_eq!(driver.member.wait(), None);
    assert!(!driver.member.peer_status().has_just_accepted_damage, "it is not passed on");

    driver.handle(Input::raft(from_leader(MessageType::MsgApp, 3)));
    report(&mut driver, &[]);
    lasting_wait(&mut driver);

    report_damage(&mut driver, &[&empty]);
    assert_eq!(driver.member.wait(), Some(Wait::Damaged(MemberId(2))));
}

#[test]
fn resume_ends_the_wait_of_a_member_that_has_no_member_list() {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let initial = Ok(InitialCluster { members: Vec::new(), ..driver::initial_cluster(&[1, 2]) });
    let vote_floor = LogPosition { term: Term(2), index: LogIndex(9) };
    let joined = Joined { vote_floor, ..Joined::default() };
    let config = BootConfig { initial, joined, ..driver::boot_config(disk.shared()) };
    let mut driver = Driver::boot(config).unwrap();
    assert_eq!(lasting_wait(&mut driver), Some(Wait::Entries));

    assert!(!resume(&mut driver), "no other member is known to run");

    let best_log = LogPosition { index: LogIndex(5), ..vote_floor };
    let request = from_leader(MessageType::MsgPreVote, 3);
    driver.handle(Input::raft(Message { log_term: Term(2), index: best_log.index, ..request }));
    assert!(resume(&mut driver));
    assert_eq!(driver.member.provenance().floor.position(), best_log);
    assert_eq!(driver.member.wait(), None);
}

/// Without pre-vote, the candidate would otherwise gain only one term per election timeout.
#[test]
fn member_that_may_not_campaign_tells_its_term_to_an_outdated_candidate() {
    let mut driver = boot(&[1, 2, 3]);
    append(&mut driver, 50);
    driver.messages.clear();

    driver.handle(Input::raft(from_leader(MessageType::MsgVote, 4)));
    driver.run();

    let response = driver.messages.iter().find(|m| m.kind == MessageType::MsgVoteResp);
    assert_eq!(response.map(|m| (m.term, m.reject)), Some((Term(50), true)));
}

#[test]
fn only_a_leader_that_keeps_calling_fences_a_single_member_for_good() {
    let mut driver = boot(&[1]);
    let heartbeat = |term| Input::raft(from_leader(MessageType::MsgHeartbeat, term));
    driver.advance(TICK_MS);

    driver.handle(heartbeat(1));
    assert_eq!(driver.member.wait(), None);

    driver.handle(heartbeat(9));
    assert_eq!(driver.member.wait(), Some(Wait::Called(MemberId(2))));
    assert_eq!(lasting_wait(&mut driver), None);

    for _ in 0..20 {
        driver.handle(heartbeat(9));
        driver.advance(TICK_MS);
    }
    assert_eq!(lasting_wait(&mut driver), Some(Wait::Called(MemberId(2))));
}

#[test]
fn peer_that_was_recovered_twice_fences_until_it_is_back() {
    let mut driver = boot(&[1, 2, 3]);
    let original = peer(&driver, 2);
    let mut recovered = original.clone();
    for _ in 0..2 {
        let identity = &mut recovered.provenance.identity;
        identity.cluster_id = member::repair::successor_id(*identity);
    }

    report(&mut driver, &[&recovered]);
    assert_eq!(lasting_wait(&mut driver), Some(Wait::Recovered(MemberId(2))));

    report(&mut driver, &[&original]);
    assert_eq!(driver.member.wait(), None);
}

#[test]
fn lost_publish_is_repeated_after_an_election_timeout() {
    let mut driver = boot(&[1, 2, 3]);

    for _ in 0..1500 / TICK_MS {
        driver.handle(Input::raft(from_leader(MessageType::MsgHeartbeat, 2)));
        driver.advance(TICK_MS);
    }

    let proposals = driver.messages.iter().filter(|message| message.kind == MessageType::MsgProp);
    assert_eq!(proposals.count(), 2);
}
