//! Tests when a member withholds its vote, and what ends that.

use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageType};
use api::{LogIndex, LogPosition, MemberId, Term};
use disk::{SimDisk, SimOptions};
use driver::Driver;
use member::repair::{Order, OrderKind};
use member::status::{MemberStatus, PeerStatus};
use member::{Action, BootConfig, InitialCluster, Input, Joined, PeerView, Wait};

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
fn empty_member_campaigns_only_after_it_has_looked_for_a_recovered_peer() {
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
    driver.run();
    confirm_leader(driver, term, last.index + 1);
    lasting_wait(driver);
}

/// Responds to the member's latest request for a read index.
fn confirm_leader(driver: &mut Driver, term: u64, index: LogIndex) {
    let request = driver.messages.iter().rfind(|m| m.kind == MessageType::MsgReadIndex).unwrap();
    assert!(request.reject, "the member must not count as a confirmation");

    let response = from_leader(MessageType::MsgReadIndexResp, term);
    driver.handle(Input::raft(Message { index, entries: request.entries.clone(), ..response }));
}

/// Runs `etcdctl cluster resume`, and returns whether it has succeeded.
fn resume(driver: &mut Driver) -> bool {
    let order = Some(Order { member: driver.member.identity(), kind: OrderKind::Resume });
    driver.handle(Input::Recovery { responder: driver::Caller::new("resume", 0), order });
    driver.run();
    driver.take_response("resume").unwrap().is_ok()
}

/// Returns a member list in which the voters 1 to 3 have all run.
fn view_with_all_started() -> PeerView {
    let client_ur_ls = vec!["http://client".to_owned()];
    let member = |id| pb::Member { id, client_ur_ls: client_ur_ls.clone(), ..Default::default() };
    PeerView { members: [1, 2, 3].map(member).into(), has_unapplied_change: false }
}

/// Lets member 2, whose log ends at `index`, ask for a pre-vote. Returns whether it is granted.
fn grants_pre_vote(driver: &mut Driver, index: u64) -> bool {
    let request = from_leader(MessageType::MsgPreVote, 3);
    driver.messages.clear();
    driver.handle(Input::raft(Message { log_term: Term(2), index: LogIndex(index), ..request }));
    driver.run();

    let response = driver.messages.iter().find(|m| m.kind == MessageType::MsgPreVoteResp);
    !response.expect("the member responds").reject
}

#[test]
fn empty_member_votes_for_no_candidate_whose_member_list_it_cannot_fetch() {
    let mut driver = boot(&[1, 2, 3]);
    let view = driver.peer_view.take();
    assert!(!grants_pre_vote(&mut driver, 9));
    assert_eq!(lasting_wait(&mut driver), Some(Wait::Unchecked(MemberId(2))));

    driver.peer_view = view;
    assert!(grants_pre_vote(&mut driver, 9));
    assert_eq!(driver.member.wait(), None);
}

#[test]
fn member_that_knows_that_it_has_run_helps_no_candidate_that_does_not_know() {
    let mut driver = boot(&[1, 2, 3]);
    report(&mut driver, &[]);
    driver.peer_view = Some(view_with_all_started());
    assert!(!grants_pre_vote(&mut driver, 9));

    driver.peer_view.as_mut().unwrap().members[0].client_ur_ls.clear();
    assert!(!grants_pre_vote(&mut driver, 9));
    assert_eq!(lasting_wait(&mut driver), Some(Wait::Forgotten));
    assert!(!driver.messages.iter().any(|message| message.kind == MessageType::MsgPreVote));
}

#[test]
fn resumed_member_votes_only_for_the_best_running_log() {
    let mut driver = boot(&[1, 2, 3]);
    driver.peer_view = Some(view_with_all_started());
    assert!(!grants_pre_vote(&mut driver, 5));
    assert_eq!(lasting_wait(&mut driver), Some(Wait::Forgotten));
    assert!(!resume(&mut driver), "no quorum runs");

    let last = LogPosition { term: Term(2), index: LogIndex(9) };
    let best = MemberStatus { last, ..peer(&driver, 3) };
    report(&mut driver, &[&best]);
    assert!(resume(&mut driver));

    assert_eq!(driver.member.stats().counters.actions.get(Action::AcceptLoss), 1);
    assert!(!grants_pre_vote(&mut driver, 5));
    assert!(grants_pre_vote(&mut driver, 9));
}

#[test]
fn wiped_member_follows_a_leader_only_once_a_quorum_has_confirmed_it() {
    let mut driver = boot(&[1, 2, 3]);
    driver.peer_view = Some(view_with_all_started());
    let follows = |driver: &mut Driver| {
        driver.handle(Input::raft(from_leader(MessageType::MsgHeartbeat, 2)));
        driver.advance(TICK_MS);
        driver.member.leader() == MemberId(2)
    };

    assert!(!(0..100).any(|_| follows(&mut driver)));
    confirm_leader(&mut driver, 2, LogIndex(9));
    assert!(follows(&mut driver));
    assert_eq!(driver.member.provenance().rights, member::Rights::Forgotten);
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
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let initial = Ok(InitialCluster { members: Vec::new(), ..driver::initial_cluster(&[1, 2]) });
    let vote_floor = LogPosition { term: Term(50), index: LogIndex(9) };
    let joined = Joined { vote_floor, ..Joined::default() };
    let config = BootConfig { initial, joined, ..driver::boot_config(disk.shared()) };
    let mut driver = Driver::boot(config).unwrap();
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
    append(&mut driver, 2);
    driver.messages.clear();

    for _ in 0..1500 / TICK_MS {
        driver.handle(Input::raft(from_leader(MessageType::MsgHeartbeat, 2)));
        driver.advance(TICK_MS);
    }

    let proposals = driver.messages.iter().filter(|message| message.kind == MessageType::MsgProp);
    assert_eq!(proposals.count(), 2);
}
