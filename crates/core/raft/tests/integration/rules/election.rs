//! Tests for campaigning, voting, stepping down and leadership transfer.

use super::harness::*;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind, Message, MessageType};
use api::{LogIndex, MemberId, Term};
use raft::Role;

fn role(raw: &raft::RawNode) -> Role {
    raw.basic_status().role
}

/// Builds a vote or pre-vote request from a peer with a longer log.
fn request(kind: MessageType, peer: u64, term: u64) -> Message {
    Message { index: LogIndex(100), log_term: Term(term - 1), ..from(peer, kind, term) }
}

#[test]
fn vote_request_within_leader_lease_is_ignored_unless_transfer() {
    for kind in [MessageType::MsgVote, MessageType::MsgPreVote] {
        let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
        step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));
        assert_eq!(step(&mut raw, request(kind, 3, 5)), [], "{kind:?}");
        assert_eq!((term(&raw), raw.leader()), (1, MemberId(2)));
    }

    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
    step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));
    let transfer =
        Message { context: "CampaignTransfer".into(), ..request(MessageType::MsgVote, 3, 2) };
    let responses = step(&mut raw, transfer);
    assert!(responses.len() == 1 && !responses[0].reject && responses[0].term == Term(2));
}

#[test]
fn vote_is_granted_after_leader_lease_expires() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
    step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));
    raw.set_election_timeout(2 * ELECTION_TICK);
    ticks(&mut raw, ELECTION_TICK);

    let responses = step(&mut raw, request(MessageType::MsgVote, 3, 2));
    assert!(!responses[0].reject);
}

#[test]
fn node_that_may_not_campaign_forgets_its_leader_and_still_votes() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
    step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));

    raw.set_may_campaign(false);
    ticks(&mut raw, 5 * ELECTION_TICK);
    assert_eq!(process_ready(&mut raw), []);
    assert_eq!((role(&raw), raw.leader()), (Role::Follower, MemberId::NONE));

    let responses = step(&mut raw, request(MessageType::MsgVote, 3, 2));
    assert!(!responses[0].reject);

    raw.set_may_campaign(true);
    ticks(&mut raw, 2 * ELECTION_TICK);
    assert_eq!(role(&raw), Role::PreCandidate);
}

#[test]
fn node_that_may_not_campaign_accepts_a_transfer() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
    step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));

    raw.set_may_campaign(false);
    step(&mut raw, from(2, MessageType::MsgTimeoutNow, 1));
    assert_eq!(role(&raw), Role::Candidate);
}

#[test]
fn stale_leader_gets_response_that_makes_it_step_down() {
    for kind in [MessageType::MsgHeartbeat, MessageType::MsgApp] {
        let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[3]).build();
        let responses = step(&mut raw, from(2, kind, 2));
        let expected = Message { to: MemberId(2), ..ack(&raw, 1, 0) };
        assert_eq!(responses, [expected]);

        let mut raw = voters(&[1, 2, 3]).terms(&[3]).build();
        assert_eq!(
            step(&mut raw, from(2, kind, 2)),
            [],
            "no response is needed without PreVote and CheckQuorum"
        );
    }

    let mut leader = voters(&[1, 2, 3]).etcd_defaults().build_leader();
    step(&mut leader, from(2, MessageType::MsgAppResp, 9));
    assert_eq!((role(&leader), term(&leader)), (Role::PreCandidate, 9));
}

#[test]
fn stale_pre_vote_is_rejected_with_current_term() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[4]).build();
    let responses = step(&mut raw, request(MessageType::MsgPreVote, 2, 3));
    assert!(
        responses[0].reject
            && responses[0].term == Term(4)
            && responses[0].kind == MessageType::MsgPreVoteResp
    );
}

#[test]
fn pre_vote_leaves_term_vote_and_timer_unchanged() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
    raw.set_election_timeout(5);
    ticks(&mut raw, 4);

    let responses = step(&mut raw, request(MessageType::MsgPreVote, 2, 2));
    assert!(
        !responses[0].reject && responses[0].term == Term(2),
        "a grant must carry the candidate's term"
    );
    let state = raw.basic_status().hard_state;
    assert_eq!((state.term, state.vote), (Term(1), MemberId::NONE));

    raw.tick();
    assert_eq!(role(&raw), Role::PreCandidate, "the election timer must not be reset");

    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1, 1]).build();
    let shorter =
        Message { index: LogIndex(1), log_term: Term(1), ..from(2, MessageType::MsgPreVote, 2) };
    let responses = step(&mut raw, shorter);
    assert!(
        responses[0].reject && responses[0].term == Term(1),
        "a rejection must carry the voter's term"
    );
}

#[test]
fn pre_candidate_increments_term_only_after_quorum() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
    raw.campaign();
    let requests = process_ready(&mut raw);
    assert!(
        requests.len() == 2
            && requests.iter().all(|m| m.kind == MessageType::MsgPreVote && m.term == Term(2))
    );
    assert_eq!(term(&raw), 1);

    let requests = step(&mut raw, from(2, MessageType::MsgPreVoteResp, 2));
    assert!(
        requests.len() == 2
            && requests.iter().all(|m| m.kind == MessageType::MsgVote && m.term == Term(2))
    );
    assert_eq!((term(&raw), role(&raw)), (2, Role::Candidate));
}

#[test]
fn candidate_steps_down_on_rejection_or_heartbeat() {
    let reject = |peer| Message { reject: true, ..from(peer, MessageType::MsgVoteResp, 1) };
    let mut raw = voters(&[1, 2, 3]).build();
    raw.campaign();
    process_ready(&mut raw);

    step(&mut raw, reject(2));
    assert_eq!(role(&raw), Role::Candidate);

    step(&mut raw, reject(3));
    assert_eq!((role(&raw), raw.leader()), (Role::Follower, MemberId::NONE));

    let mut raw = voters(&[1, 2, 3]).build();
    raw.campaign();
    process_ready(&mut raw);
    step(&mut raw, from(3, MessageType::MsgHeartbeat, 1));
    assert_eq!((role(&raw), raw.leader()), (Role::Follower, MemberId(3)));
}

#[test]
fn node_votes_once_per_term_and_only_for_up_to_date_log() {
    // The local log has terms 1, 2, 2. Each case gives the index and term of the candidate's last
    // entry, and whether the vote is granted.
    for (index, log_term, granted) in
        [(3, 2, true), (4, 2, true), (1, 3, true), (2, 2, false), (9, 1, false)]
    {
        let mut raw = voters(&[1, 2, 3]).terms(&[1, 2, 2]).build();
        let request = Message {
            index: LogIndex(index),
            log_term: Term(log_term),
            ..from(2, MessageType::MsgVote, 3)
        };
        assert_eq!(!step(&mut raw, request.clone())[0].reject, granted, "{log_term}/{index}");

        let other =
            Message { from: MemberId(3), index: LogIndex(9), log_term: Term(2), ..request.clone() };
        assert_eq!(
            !step(&mut raw, other)[0].reject,
            !granted,
            "a second candidate gets the vote only if the first did not"
        );

        let again = step(&mut raw, request);
        assert_eq!(!again[0].reject, granted, "a repeated request must get the same response");
    }
}

#[test]
fn vote_is_sent_only_after_it_is_durable() {
    let mut raw = voters(&[1, 2, 3]).build();
    raw.step(request(MessageType::MsgVote, 2, 1)).expect("the message is accepted");
    let ready = raw.ready();

    let [append] = &ready.messages[..] else {
        panic!("expected only a storage message: {ready:?}")
    };
    assert_eq!(
        (append.kind, append.term, append.vote),
        (MessageType::MsgStorageAppend, Term(1), MemberId(2))
    );
    assert!(ready.must_sync);
    assert_eq!(
        (append.responses[0].kind, append.responses[0].to),
        (MessageType::MsgVoteResp, MemberId(2))
    );
}

#[test]
fn candidate_becomes_leader_only_after_own_vote_is_durable() {
    let mut raw = voters(&[1, 2, 3]).build();
    raw.campaign();
    let messages = raw.ready().messages;

    for peer in [2, 3] {
        raw.step(from(peer, MessageType::MsgVoteResp, 1)).expect("the message is accepted");
    }
    assert_eq!(role(&raw), Role::Candidate, "must not lead before its own vote is durable");

    deliver(&mut raw, messages.into_iter().flat_map(|m| m.responses).collect());
    assert_eq!(role(&raw), Role::Leader);
}

#[test]
fn candidate_requests_votes_only_after_log_is_durable() {
    let mut raw = voters(&[1, 2, 3]).build();
    let entries = vec![entry(1, 1)];
    raw.step(Message { entries, ..from(2, MessageType::MsgApp, 1) })
        .expect("the message is accepted");
    let pending_append = raw.ready().messages.remove(0);

    raw.campaign();
    let ready = raw.ready();
    assert_eq!(
        of_kind(&ready.messages, MessageType::MsgVote),
        [],
        "must not request votes before entry 1 is durable"
    );

    deliver(&mut raw, pending_append.responses);
    let requests =
        deliver(&mut raw, ready.messages.into_iter().flat_map(|m| m.responses).collect());
    assert_eq!(
        requests.iter().map(|m| (m.kind, m.index.0)).collect::<Vec<_>>(),
        [(MessageType::MsgVote, 1); 2]
    );
}

#[test]
fn leader_steps_down_without_active_quorum() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().build_leader();
    ticks(&mut raw, ELECTION_TICK);
    assert_eq!(role(&raw), Role::Follower, "no follower responded within the election timeout");

    let mut raw = voters(&[1, 2, 3]).etcd_defaults().build_leader();
    for _ in 0..3 {
        let active = heartbeat_resp(&raw, 3);
        step(&mut raw, active);
        ticks(&mut raw, ELECTION_TICK);
        assert_eq!(role(&raw), Role::Leader, "one active follower completes the quorum");
    }

    ticks(&mut raw, ELECTION_TICK);
    assert_eq!((role(&raw), raw.leader()), (Role::Follower, MemberId::NONE));
}

#[test]
fn unapplied_conf_change_prevents_campaign() {
    let change =
        ConfChange { kind: ConfChangeKind::AddNode, node_id: MemberId(4), ..ConfChange::default() };
    let data = change.encode().into();
    let mut raw = voters(&[1, 2, 3]).terms(&[1]).commit(1).build();
    let append = Message {
        index: LogIndex(1),
        log_term: Term(1),
        commit: LogIndex(2),
        entries: vec![Entry { kind: EntryKind::ConfChange, data, ..entry(1, 2) }],
        ..from(2, MessageType::MsgApp, 1)
    };
    raw.step(append).expect("the message is accepted");

    raw.campaign();
    assert_eq!(role(&raw), Role::Follower);

    process_ready(&mut raw);
    raw.campaign();
    assert_eq!(role(&raw), Role::Candidate, "can campaign once the conf change is applied");
}

#[test]
fn pending_snapshot_prevents_campaign() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1]).build();
    let snap =
        Message { snapshot: Some(snapshot(1, 9, &[1, 2, 3])), ..from(2, MessageType::MsgSnap, 1) };
    raw.step(snap).expect("the message is accepted");
    let ready = raw.ready();

    raw.campaign();
    assert_eq!(role(&raw), Role::Follower);

    let responses = ready.messages.into_iter().flat_map(|m| m.responses).collect();
    deliver(&mut raw, responses);
    raw.campaign();
    assert_eq!(role(&raw), Role::Candidate);
}

#[test]
fn timeout_now_starts_election_without_pre_vote() {
    let mut raw = voters(&[1, 2, 3]).etcd_defaults().terms(&[1]).build();
    step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));
    let requests = step(&mut raw, from(2, MessageType::MsgTimeoutNow, 1));

    assert_eq!(requests.len(), 2);
    for m in requests {
        assert_eq!(
            (m.kind, m.term, &m.context[..]),
            (MessageType::MsgVote, Term(2), &b"CampaignTransfer"[..])
        );
    }
}

#[test]
fn learner_votes_but_never_campaigns() {
    let mut raw = voters(&[2, 3]).learners(&[1]).terms(&[1]).build();
    ticks(&mut raw, 5 * ELECTION_TICK);
    raw.campaign();
    step(&mut raw, from(2, MessageType::MsgTimeoutNow, 1));
    assert_eq!((role(&raw), term(&raw)), (Role::Follower, 1));

    let responses = step(&mut raw, request(MessageType::MsgVote, 2, 2));
    assert!(!responses[0].reject);
}

#[test]
fn transfer_blocks_proposals_and_aborts_after_election_timeout() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    raw.transfer_leader(MemberId(2));
    assert_eq!(raw.propose("x".into()), Err(raft::Error::ProposalDropped));

    ticks(&mut raw, ELECTION_TICK);
    assert_eq!(raw.basic_status().transferee, MemberId::NONE);
    assert_eq!(raw.propose("x".into()), Ok(()));
}

#[test]
fn timeout_now_is_sent_when_transferee_catches_up() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    raw.transfer_leader(MemberId(2));
    assert_eq!(of_kind(&process_ready(&mut raw), MessageType::MsgTimeoutNow), []);

    let done = ack(&raw, 2, raw.last_index().0);
    let sent = step(&mut raw, done);
    assert_eq!(of_kind(&sent, MessageType::MsgTimeoutNow).len(), 1);

    let mut raw = voters(&[1, 2, 3]).learners(&[4]).build_leader();
    for (id, target) in [(1, "itself"), (4, "a learner"), (9, "a non-member")] {
        raw.transfer_leader(MemberId(id));
        assert_eq!(raw.basic_status().transferee, MemberId::NONE, "{target}");
    }
}

#[test]
fn sole_voter_becomes_leader_after_vote_is_durable() {
    let mut raw = voters(&[1]).build();
    raw.campaign();
    let ready = raw.ready();
    assert_eq!(role(&raw), Role::Candidate, "its own vote is not durable yet");

    deliver(&mut raw, ready.messages.into_iter().flat_map(|m| m.responses).collect());
    assert_eq!(role(&raw), Role::Leader);
}

#[test]
fn election_timeouts_are_randomized_within_range() {
    let fired = |seed| {
        let mut raw = voters(&[1, 2, 3]).with(|c| c.seed = seed).build();
        (1..).find(|_| {
            raw.tick();
            role(&raw) == Role::Candidate
        })
    };

    let all: std::collections::BTreeSet<usize> = (0..200).filter_map(fired).collect();
    assert_eq!(all, (ELECTION_TICK..2 * ELECTION_TICK).collect());
}
