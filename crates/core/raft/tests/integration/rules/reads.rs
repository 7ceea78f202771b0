//! Tests that linearizable reads are never stale despite lost or repeated messages and member
//! removal.

use super::harness::*;
use api::raft::{ConfChange, ConfChangeKind, Entry, Message, MessageType};
use api::{LogIndex, MemberId, Term};
use raft::{RawNode, ReadOnlyOption, ReadState};

/// Returns the leader of three voters, with its first entry committed at index 1.
fn leader() -> RawNode {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    let acked = ack(&raw, 2, 1);
    step(&mut raw, acked);
    raw
}

fn confirmed(raw: &mut RawNode) -> Vec<ReadState> {
    let mut states = Vec::new();
    while raw.has_ready() {
        let ready = raw.ready();
        states.extend(ready.read_states);
        let responses = ready.messages.into_iter().flat_map(|m| m.responses).collect();
        deliver(raw, responses);
    }
    states
}

fn state(index: u64, context: &'static str) -> ReadState {
    ReadState { index: LogIndex(index), request_ctx: context.into() }
}

/// Requests a read index, checks that it is not confirmed yet, and returns the resulting heartbeat
/// to follower 2.
fn request_read(raw: &mut RawNode, context: &'static str) -> Message {
    raw.read_index(context.into());
    let heartbeats = of_kind(&process_ready(raw), MessageType::MsgHeartbeat);
    heartbeats.into_iter().find(|m| m.to == MemberId(2)).expect("a heartbeat to follower 2")
}

#[test]
fn read_is_confirmed_by_quorum_response_to_later_heartbeat() {
    let mut raw = leader();
    let sent = request_read(&mut raw, "a");
    assert_eq!(
        sent.context.len(),
        8,
        "the heartbeat must carry a sequence number, not the caller's context"
    );

    let plain = heartbeat_resp(&raw, 3);
    raw.step(plain).expect("the message is accepted");
    assert_eq!(
        confirmed(&mut raw),
        [],
        "a response to an older heartbeat must not confirm the read"
    );

    let response = Message { context: sent.context, ..heartbeat_resp(&raw, 2) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), [state(1, "a")]);
}

#[test]
fn reused_context_is_not_confirmed_by_old_response() {
    let mut raw = leader();
    let first = request_read(&mut raw, "same");
    let old = Message { context: first.context, ..heartbeat_resp(&raw, 2) };
    raw.step(old.clone()).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw).len(), 1);

    let second = request_read(&mut raw, "same");
    raw.step(old).expect("the message is accepted");
    assert_eq!(
        confirmed(&mut raw),
        [],
        "a response from before the read must not confirm it (etcd #20418)"
    );

    let response = Message { context: second.context, ..heartbeat_resp(&raw, 2) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), [state(1, "same")]);
}

#[test]
fn heartbeat_response_confirms_only_earlier_reads() {
    let mut raw = leader();
    request_read(&mut raw, "a");
    let second = request_read(&mut raw, "b");
    request_read(&mut raw, "c");

    let response = Message { context: second.context, ..heartbeat_resp(&raw, 2) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), [state(1, "a"), state(1, "b")]);

    raw.tick();
    let again = of_kind(&process_ready(&mut raw), MessageType::MsgHeartbeat).remove(0);
    let response = Message { context: again.context, ..heartbeat_resp(&raw, 3) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), [state(1, "c")], "the next heartbeat must replace a lost one");
}

#[test]
fn invalid_heartbeat_context_confirms_no_reads() {
    let mut raw = leader();
    request_read(&mut raw, "a");
    for context in [vec![0xff; 8], vec![1; 3], vec![], vec![0; 8]] {
        let response = Message { context: context.into(), ..heartbeat_resp(&raw, 2) };
        raw.step(response).expect("the message is accepted");
        assert_eq!(confirmed(&mut raw), []);
    }
}

#[test]
fn read_waits_for_first_commit_of_term() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1]).build_leader();
    raw.read_index("early".into());
    assert_eq!(of_kind(&process_ready(&mut raw), MessageType::MsgHeartbeat), []);

    let acked = ack(&raw, 2, 2);
    let sent = of_kind(&step(&mut raw, acked), MessageType::MsgHeartbeat).remove(0);

    let response = Message { context: sent.context, ..heartbeat_resp(&raw, 2) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), [state(2, "early")]);
}

#[test]
fn reads_waiting_for_first_commit_share_one_heartbeat_round() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1]).build_leader();
    for _ in 0..1000 {
        raw.read_index("early".into());
    }

    let acked = ack(&raw, 2, 2);
    let mut sent = of_kind(&step(&mut raw, acked), MessageType::MsgHeartbeat);
    assert_eq!(sent.len(), 2, "expected one heartbeat per follower");

    let response = Message { context: sent.remove(0).context, ..heartbeat_resp(&raw, 2) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), vec![state(2, "early"); 1000]);
}

#[test]
fn sole_voter_read_waits_for_first_commit_of_term() {
    let mut raw = voters(&[1]).terms(&[1]).build();
    raw.campaign();
    let vote = raw.ready().messages.remove(0);
    deliver(&mut raw, vote.responses);

    raw.read_index("early".into());
    let append = raw.ready();
    assert_eq!(append.read_states, [], "the commit index may be stale after a restart");

    deliver(&mut raw, append.messages.into_iter().flat_map(|m| m.responses).collect());
    assert_eq!(confirmed(&mut raw), [state(2, "early")]);
}

#[test]
fn removed_leader_needs_confirmation_for_reads() {
    let mut raw = voters(&[1, 2]).build_leader();
    let acked = ack(&raw, 2, 1);
    step(&mut raw, acked);

    let remove = ConfChange {
        kind: ConfChangeKind::RemoveNode,
        node_id: MemberId(1),
        ..ConfChange::default()
    };
    raw.propose_conf_change(&remove).expect("the leader accepts proposals");
    process_ready(&mut raw);
    let acked = ack(&raw, 2, 2);
    step(&mut raw, acked);
    assert_eq!(raw.member_config().voters.ids(), [MemberId(2)]);

    let sent = request_read(&mut raw, "a");
    let response = Message { context: sent.context, ..heartbeat_resp(&raw, 2) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), [state(2, "a")]);
}

#[test]
fn follower_forwards_read_and_receives_its_context() {
    let mut follower = voters(&[1, 2, 3]).terms(&[1]).build();
    follower.read_index("lost".into());
    assert_eq!(process_ready(&mut follower), [], "a read is dropped when there is no leader");

    step(&mut follower, from(2, MessageType::MsgHeartbeat, 1));
    follower.read_index("a".into());
    let request = process_ready(&mut follower).remove(0);
    assert_eq!(
        (request.kind, request.to, request.term),
        (MessageType::MsgReadIndex, MemberId(2), Term(0))
    );

    let mut leader = leader();
    let request = Message { from: MemberId(3), to: MemberId(1), ..request };
    let response = of_kind(&step(&mut leader, request), MessageType::MsgReadIndexResp).remove(0);
    assert_eq!((response.to, response.index), (MemberId(3), LogIndex(1)));

    let response = Message { to: MemberId(1), from: MemberId(2), ..response };
    follower.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut follower), [state(1, "a")]);
}

#[test]
fn pending_reads_are_dropped_on_step_down() {
    let mut raw = leader();
    let sent = request_read(&mut raw, "a");

    let higher = from(2, MessageType::MsgHeartbeat, term(&raw) + 1);
    raw.step(higher).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), []);
    assert_eq!(raw.leader(), MemberId(2));

    raw.campaign();
    process_ready(&mut raw);
    let vote = from(2, MessageType::MsgVoteResp, term(&raw));
    step(&mut raw, vote);
    assert_eq!(raw.leader(), MemberId(1));

    let response = Message { context: sent.context, ..heartbeat_resp(&raw, 2) };
    raw.step(response).expect("the message is accepted");
    assert_eq!(confirmed(&mut raw), [], "the read must not survive into a later term");
}

#[test]
fn lease_based_read_is_confirmed_immediately() {
    let lease = |c: &mut raft::Config| {
        c.read_only = ReadOnlyOption::LeaseBased;
        c.check_quorum = true;
    };
    let mut raw = voters(&[1, 2, 3]).with(lease).build_leader();
    let acked = ack(&raw, 2, 1);
    step(&mut raw, acked);

    raw.read_index("a".into());
    assert_eq!(confirmed(&mut raw), [state(1, "a")]);
}

#[test]
fn read_without_exactly_one_context_is_rejected() {
    let mut raw = leader();
    for entries in [vec![], vec![Entry::default(), Entry::default()]] {
        let request = Message { entries, ..from(2, MessageType::MsgReadIndex, 0) };
        assert_eq!(raw.step(request), Err(raft::Error::Malformed));
    }
}

/// Returns a ReadIndex message of this `kind` and `term` from member `id`.
fn read_message(id: u64, kind: MessageType, term: u64) -> Message {
    let entries = vec![Entry { data: "read".into(), ..Entry::default() }];
    Message { entries, ..from(id, kind, term) }
}

#[test]
fn follower_of_three_gets_its_read_index_without_a_heartbeat() {
    let mut raw = leader();
    request_read(&mut raw, "earlier");

    raw.step(read_message(2, MessageType::MsgReadIndex, 0)).expect("the message is accepted");
    let ready = raw.ready();

    let sent: Vec<_> = ready.messages.iter().map(|m| (m.kind, m.to)).collect();
    assert_eq!(sent, [(MessageType::MsgReadIndexResp, MemberId(2))]);
    assert_eq!(ready.read_states, [], "the request may be older than the leader's own read");
}

#[test]
fn follower_of_five_needs_one_more_voter() {
    let mut raw = voters(&[1, 2, 3, 4, 5]).build_leader();
    for peer in [2, 3] {
        let acked = ack(&raw, peer, 1);
        step(&mut raw, acked);
    }

    let sent = step(&mut raw, read_message(2, MessageType::MsgReadIndex, 0));
    assert_eq!(of_kind(&sent, MessageType::MsgReadIndexResp), []);

    for (peer, responses) in [(2, 0), (3, 1)] {
        let response = Message { context: sent[0].context.clone(), ..heartbeat_resp(&raw, peer) };
        let sent = step(&mut raw, response);
        assert_eq!(of_kind(&sent, MessageType::MsgReadIndexResp).len(), responses);
    }
}

#[test]
fn follower_accepts_a_read_index_only_in_its_term() {
    let mut raw = voters(&[1, 2, 3]).terms(&[5]).build();

    for (term, states) in [(0, 0), (4, 0), (5, 1)] {
        let _malformed = raw.step(read_message(2, MessageType::MsgReadIndexResp, term));
        assert_eq!(confirmed(&mut raw).len(), states, "term {term}");
    }
}
