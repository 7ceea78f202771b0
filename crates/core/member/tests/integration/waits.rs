//! Tests when a member withholds its vote, and what ends that.

use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageType};
use api::{LogIndex, LogPosition, MemberId, Term};
use disk::{SimDisk, SimOptions};
use driver::Driver;
use member::status::{MemberStatus, PeerStatus};
use member::{BootConfig, Input, Wait};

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

fn report(driver: &mut Driver, peers: &[&MemberStatus]) {
    let response =
        |peer: &&MemberStatus| (peer.id(), PeerStatus::Running(Box::new((*peer).clone())));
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
