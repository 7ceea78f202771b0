//! Tests the early election after the leader's connections have closed.

use super::harness::*;
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId, Term};
use raft::{RawNode, Role};

const LEADER: u64 = 5;

/// Returns node 1, which has two entries and has just lost its leader.
fn disconnected() -> RawNode {
    let mut raw = voters(&[1, 2, 3, 4, LEADER]).etcd_defaults().terms(&[1, 1]).build();
    step(&mut raw, from(LEADER, MessageType::MsgHeartbeat, 1));

    raw.report_disconnected(MemberId(LEADER));
    assert_eq!(of_kind(&process_ready(&mut raw), MessageType::MsgPreVote).len(), 4);
    raw
}

/// Steps a pre-vote request of `candidate`, whose log ends at `index`. Returns what is sent back.
fn ask(raw: &mut RawNode, candidate: u64, index: u64) -> Vec<MessageType> {
    let request = from(candidate, MessageType::MsgPreVote, 2);
    let sent = step(raw, Message { index: LogIndex(index), log_term: Term(1), ..request });
    sent.iter().map(|message| message.kind).collect()
}

#[test]
fn only_the_best_candidate_gets_a_pre_vote() {
    let mut raw = disconnected();

    assert_eq!(ask(&mut raw, 4, 1), [MessageType::MsgPreVote], "a shorter log is asked again");
    assert_eq!(ask(&mut raw, 3, 2), [MessageType::MsgPreVoteResp]);
    assert_eq!(ask(&mut raw, 2, 2), []);

    raw.tick();
    assert_eq!(process_ready(&mut raw), [], "the node has withdrawn");
}

#[test]
fn candidate_that_cannot_win_does_not_delay_the_usual_election() {
    let mut raw = disconnected();
    raw.set_election_timeout(ELECTION_TICK);
    raw.tick();
    ask(&mut raw, 4, 2);

    ticks(&mut raw, ELECTION_TICK - 2);
    process_ready(&mut raw);
    assert_eq!(ask(&mut raw, 2, 2), [MessageType::MsgPreVoteResp]);
    assert_eq!(raw.last_known_leader(), MemberId(LEADER));

    raw.tick();
    assert_eq!(raw.basic_status().role, Role::PreCandidate);
    assert_eq!(raw.last_known_leader(), MemberId::NONE);
}

#[test]
fn pre_vote_is_repeated_until_the_leader_is_heard_again() {
    let mut raw = disconnected();
    raw.tick();
    assert_eq!(of_kind(&process_ready(&mut raw), MessageType::MsgPreVote).len(), 4);

    step(&mut raw, from(LEADER, MessageType::MsgHeartbeat, 1));
    raw.tick();
    assert_eq!(ask(&mut raw, 4, 2), []);
    assert_eq!((raw.leader(), term(&raw)), (MemberId(LEADER), 1));
}

/// Nodes 2 and 3 lose the leader one after the other, so a quorum hears it at all times.
#[test]
fn pre_votes_of_different_rounds_do_not_add_up() {
    let mut raw = disconnected();
    let grant = |voter| from(voter, MessageType::MsgPreVoteResp, 2);

    step(&mut raw, grant(2));
    raw.tick();
    process_ready(&mut raw);
    step(&mut raw, grant(3));
    assert_eq!(term(&raw), 1);

    step(&mut raw, grant(4));
    assert_eq!(term(&raw), 2);
}

#[test]
fn early_candidate_asks_the_silent_voters_again() {
    let mut raw = disconnected();
    for voter in [2, 3] {
        step(&mut raw, from(voter, MessageType::MsgPreVoteResp, 2));
    }
    step(&mut raw, from(2, MessageType::MsgVoteResp, 2));
    assert_eq!(raw.last_known_leader(), MemberId::NONE);

    raw.tick();
    assert_eq!(of_kind(&process_ready(&mut raw), MessageType::MsgVote).len(), 3);

    // A better pre-candidate does not make it withdraw from the vote.
    let request = from(4, MessageType::MsgPreVote, 3);
    step(&mut raw, Message { index: LogIndex(9), log_term: Term(1), ..request });
    assert_eq!(raw.basic_status().role, Role::Candidate);
}

#[test]
fn repeated_vote_requests_do_not_postpone_the_voters_own_election() {
    let mut raw = disconnected();
    let request =
        Message { index: LogIndex(2), log_term: Term(1), ..from(4, MessageType::MsgVote, 2) };
    step(&mut raw, request.clone());
    raw.set_election_timeout(ELECTION_TICK);

    for _ in 0..ELECTION_TICK {
        step(&mut raw, request.clone());
        raw.tick();
    }
    assert_eq!(raw.basic_status().role, Role::PreCandidate);
}

#[test]
fn leader_that_a_failed_candidate_deposes_campaigns_at_once() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().build_leader();
    let higher_term = term(&raw) + 1;

    let sent = step(&mut raw, from(2, MessageType::MsgAppResp, higher_term));
    assert_eq!(of_kind(&sent, MessageType::MsgPreVote).len(), 2);
    assert_eq!(raw.last_known_leader(), MemberId::NONE);

    // Another outage may have dropped those requests.
    raw.tick();
    assert_eq!(of_kind(&process_ready(&mut raw), MessageType::MsgPreVote).len(), 2);
}

#[test]
fn lease_does_not_protect_a_leader_from_its_own_campaign() {
    let mut raw = disconnected();
    step(&mut raw, from(LEADER, MessageType::MsgHeartbeat, 1));

    assert_eq!(ask(&mut raw, 4, 2), []);
    assert_eq!(ask(&mut raw, LEADER, 2), [MessageType::MsgPreVoteResp]);
}
