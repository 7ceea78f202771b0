//! Tests for log probing, flow control and commit rules.

use super::harness::*;
use api::raft::{Entry, Message, MessageType};
use api::{LogIndex, MemberId, Term};
use raft::progress::ProgressState;

#[test]
fn rejection_hints_at_last_possibly_matching_index() {
    // Each row has the follower's log terms, the leader's previous (index, term), and the expected
    // hint (index, term).
    type Row = (&'static [u64], (u64, u64), (u64, u64));
    let table: [Row; 6] = [
        (&[1, 1, 1], (5, 1), (3, 1)),       // the follower's log is too short
        (&[1, 1, 3, 3, 3], (5, 2), (2, 1)), // skips a term that the leader lacks
        (&[1, 3, 3, 3, 5, 5, 5, 5, 5], (9, 6), (9, 5)), // the follower's last entry may match
        (&[1, 2, 2, 2, 2], (4, 1), (1, 1)),
        (&[2, 2, 2], (2, 1), (0, 0)), // no entry matches
        (&[], (3, 1), (0, 0)),
    ];

    for (terms, (index, log_term), hint) in table {
        let mut raw = voters(&[1, 2, 3]).terms(terms).build();
        let append = Message {
            index: LogIndex(index),
            log_term: Term(log_term),
            ..from(2, MessageType::MsgApp, 9)
        };

        let response = step(&mut raw, append).remove(0);
        assert!(response.reject && response.index == LogIndex(index), "{terms:?}");
        assert_eq!(
            (response.reject_hint, response.log_term),
            (LogIndex(hint.0), Term(hint.1)),
            "log {terms:?}, append after {log_term}/{index}"
        );
    }
}

#[test]
fn leader_skips_terms_ruled_out_by_hint() {
    // Each row has the leader's log terms before its election, the follower's hint (index, term),
    // and the next index probed.
    let table: [(&[u64], (u64, u64), u64); 4] = [
        (&[1, 3, 3, 3, 5, 5, 5, 5, 5], (6, 2), 1),
        (&[1, 3, 3, 3, 5, 5, 5, 5, 5], (6, 4), 4),
        (&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6], (7, 4), 5),
        (&[1, 1, 1], (2, 0), 2), // older versions send a hint without a term
    ];

    for (terms, (reject_hint, log_term), index) in table {
        let mut raw = voters(&[1, 2, 3]).terms(terms).build_leader();
        let rejected = terms.len() as u64;
        let rejection = Message {
            index: LogIndex(rejected),
            reject: true,
            reject_hint: LogIndex(reject_hint),
            log_term: Term(log_term),
            ..ack(&raw, 2, 0)
        };

        let probe = step(&mut raw, rejection).remove(0);
        assert_eq!(
            (probe.kind, probe.index),
            (MessageType::MsgApp, LogIndex(index)),
            "{terms:?} hint {reject_hint}"
        );
    }
}

#[test]
fn stale_rejection_or_ack_is_ignored() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 1]).build_leader();
    let acked = ack(&raw, 2, 4);
    step(&mut raw, acked);
    let before = progress(&raw, 2);

    let old = Message {
        index: LogIndex(3),
        reject: true,
        reject_hint: LogIndex(1),
        log_term: Term(1),
        ..ack(&raw, 2, 0)
    };
    assert_eq!(step(&mut raw, old), []);

    let old = ack(&raw, 2, 2);
    assert_eq!(step(&mut raw, old), []);
    assert_eq!(progress(&raw, 2), before);
}

#[test]
fn leader_counts_replicas_only_for_current_term() {
    // Figure 8 of the Raft paper: entry 2 from term 2 is on a majority, but commits only together
    // with entry 3 from the current term.
    let mut raw = voters(&[1, 2, 3, 4, 5]).terms(&[1, 2]).commit(1).build_leader();

    for peer in [2, 3] {
        let acked = ack(&raw, peer, 2);
        step(&mut raw, acked);
    }
    assert_eq!(commit(&raw), 1);

    for peer in [2, 3] {
        let acked = ack(&raw, peer, 3);
        step(&mut raw, acked);
    }
    assert_eq!(commit(&raw), 3);
}

#[test]
fn leader_counts_own_entry_only_when_durable() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    raw.propose("x".into()).expect("the leader accepts proposals");
    let ready = raw.ready();
    assert!(ready.messages.iter().any(|m| m.kind == MessageType::MsgStorageAppend));

    let acked = ack(&raw, 2, 1);
    raw.step(acked).expect("the message is accepted");
    assert_eq!(commit(&raw), 1, "entry 1 was already durable on the leader");

    let mut raw = voters(&[1]).build_leader();
    raw.propose("x".into()).expect("the leader accepts proposals");
    let append = raw.ready().messages.remove(0);
    assert_eq!(commit(&raw), 1);

    deliver(&mut raw, append.responses);
    assert_eq!(commit(&raw), 2);
}

#[test]
fn heartbeat_commit_is_capped_at_match_index() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 1]).commit(3).build_leader();
    let acked = ack(&raw, 2, 4);
    step(&mut raw, acked);

    raw.tick();
    let commits: Vec<_> = process_ready(&mut raw).iter().map(|m| (m.to, m.commit)).collect();
    assert_eq!(commits, [(MemberId(2), LogIndex(4)), (MemberId(3), LogIndex(0))]);
}

#[test]
fn follower_commits_only_up_to_last_matched_entry() {
    // The message proves a match only at index 1. Entries 2 and 3 may come from another leader.
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 1]).build();
    let append = Message {
        index: LogIndex(1),
        log_term: Term(1),
        commit: LogIndex(3),
        ..from(2, MessageType::MsgApp, 2)
    };

    step(&mut raw, append);
    assert_eq!(commit(&raw), 1);
}

#[test]
fn append_below_commit_index_is_acked_with_commit_index() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 1]).commit(3).build();
    let append = Message {
        index: LogIndex(1),
        log_term: Term(1),
        entries: vec![entry(1, 2)],
        ..from(2, MessageType::MsgApp, 1)
    };

    assert_eq!(step(&mut raw, append)[0].index, LogIndex(3));
}

#[test]
fn follower_truncates_only_from_first_conflict() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 2, 2]).build();

    let same = Message {
        index: LogIndex(1),
        log_term: Term(1),
        entries: vec![entry(1, 2)],
        ..from(2, MessageType::MsgApp, 3)
    };
    step(&mut raw, same);
    assert_eq!(raw.last_index(), LogIndex(4), "a delayed append must not truncate the log");

    let other = vec![entry(1, 2), entry(3, 3)];
    let other = Message {
        index: LogIndex(1),
        log_term: Term(1),
        entries: other,
        ..from(2, MessageType::MsgApp, 3)
    };
    assert_eq!(step(&mut raw, other)[0].index, LogIndex(3));
    assert_eq!((raw.last_index(), raw.last_term()), (LogIndex(3), Term(3)));
}

#[test]
fn full_window_allows_one_empty_append_per_heartbeat_response() {
    let mut raw = voters(&[1, 2, 3]).with(|c| c.max_inflight_msgs = 2).build_leader();
    let acked = ack(&raw, 2, 1);
    step(&mut raw, acked);

    for _ in 0..4 {
        raw.propose("x".into()).expect("the leader accepts proposals");
    }

    let sent: Vec<_> =
        process_ready(&mut raw).into_iter().filter(|m| m.to == MemberId(2)).collect();
    assert_eq!(
        of_kind(&sent, MessageType::MsgApp).iter().filter(|m| !m.entries.is_empty()).count(),
        2
    );
    assert!(progress(&raw, 2).is_paused());

    for _ in 0..2 {
        let alive = heartbeat_resp(&raw, 2);
        let sent = step(&mut raw, alive);
        assert!(sent.len() == 1 && sent[0].entries.is_empty(), "{sent:?}");
    }

    let acked = ack(&raw, 2, 2);
    assert_eq!(
        step(&mut raw, acked).iter().map(|m| m.entries.len()).sum::<usize>(),
        2,
        "entries are sent once the window has space"
    );
}

#[test]
fn only_one_probe_is_in_flight() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    raw.propose("x".into()).expect("the leader accepts proposals");
    assert_eq!(process_ready(&mut raw), [], "the first probe is still in flight");

    let alive = heartbeat_resp(&raw, 2);
    assert_eq!(
        step(&mut raw, alive)[0].entries.len(),
        2,
        "the probe is resent after a heartbeat response"
    );
}

#[test]
fn unreachable_follower_is_probed() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    let acked = ack(&raw, 2, 1);
    step(&mut raw, acked);
    raw.propose("x".into()).expect("the leader accepts proposals");
    process_ready(&mut raw);

    raw.report_unreachable(MemberId(2));
    let p = progress(&raw, 2);
    assert_eq!((p.state, p.next), (ProgressState::Probe, LogIndex(2)));
}

/// Returns a leader with a compacted log that has sent follower 2 a raft snapshot at index 3.
fn awaiting_snapshot() -> raft::RawNode {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 1, 1, 1]).commit(5).build_leader();
    raw.storage_mut().set_snapshot(snapshot(1, 3, &[1, 2, 3]));
    raw.storage_mut().compact(LogIndex(3));

    let rejection = Message { index: LogIndex(5), reject: true, ..ack(&raw, 2, 0) };
    let sent = step(&mut raw, rejection);
    assert_eq!(sent[0].kind, MessageType::MsgSnap);
    raw
}

#[test]
fn replication_resumes_after_ack_reaches_compacted_index() {
    // Each case gives the acknowledged index and whether replication can resume. The log is
    // compacted up to index 3.
    for (index, resumes) in [(1, false), (2, false), (3, true), (4, true)] {
        let mut raw = awaiting_snapshot();
        let acked = ack(&raw, 2, index);
        step(&mut raw, acked);
        let state = progress(&raw, 2).state;
        assert_eq!(state == ProgressState::Replicate, resumes, "{index}: {state:?}");
    }
}

#[test]
fn snapshot_status_determines_next_probe_index() {
    for (arrived, next) in [(true, 4), (false, 1)] {
        let mut raw = awaiting_snapshot();
        raw.report_snapshot(MemberId(2), arrived);
        let p = progress(&raw, 2);
        assert_eq!((p.state, p.next, p.is_paused()), (ProgressState::Probe, LogIndex(next), true));
    }
}

#[test]
fn inactive_follower_gets_no_snapshot() {
    let mut raw = voters(&[1, 2, 3])
        .terms(&[1, 1, 1])
        .commit(3)
        .with(|c| c.check_quorum = true)
        .build_leader();
    raw.storage_mut().compact(LogIndex(3));

    // Follower 2 needs a raft snapshot, but none is available before it goes silent.
    let rejection = Message { index: LogIndex(3), reject: true, ..ack(&raw, 2, 0) };
    assert_eq!(step(&mut raw, rejection), []);

    ticks(&mut raw, ELECTION_TICK);
    let p = progress(&raw, 2);
    assert_eq!((p.recent_active, p.is_paused(), p.next), (false, false, LogIndex(1)));

    raw.storage_mut().set_snapshot(snapshot(1, 3, &[1, 2, 3]));
    raw.propose("x".into()).expect("the leader accepts proposals");
    assert_eq!(of_kind(&process_ready(&mut raw), MessageType::MsgSnap), []);

    let alive = heartbeat_resp(&raw, 2);
    assert_eq!(of_kind(&step(&mut raw, alive), MessageType::MsgSnap).len(), 1);
}

#[test]
fn snapshot_older_than_compacted_index_is_not_sent() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 1]).commit(3).build_leader();
    raw.storage_mut().set_snapshot(snapshot(1, 2, &[1, 2, 3]));
    raw.storage_mut().compact(LogIndex(3));

    let rejection = Message { index: LogIndex(3), reject: true, ..ack(&raw, 2, 0) };
    assert_eq!(
        step(&mut raw, rejection),
        [],
        "the snapshot at index 2 does not cover all compacted entries"
    );

    raw.storage_mut().set_snapshot(snapshot(1, 3, &[1, 2, 3]));
    let alive = heartbeat_resp(&raw, 2);
    assert_eq!(of_kind(&step(&mut raw, alive), MessageType::MsgSnap).len(), 1);
}

#[test]
fn proposal_is_forwarded_or_dropped_without_leader() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1]).build();
    assert_eq!(raw.propose("x".into()), Err(raft::Error::ProposalDropped));

    step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));
    raw.propose("x".into()).expect("the proposal is forwarded");
    let sent = process_ready(&mut raw).remove(0);

    let expected = Message {
        to: MemberId(2),
        entries: vec![Entry { data: "x".into(), ..Entry::default() }],
        ..from(1, MessageType::MsgProp, 0)
    };
    assert_eq!(sent, expected);
}

#[test]
fn proposal_batch_uses_one_message_and_one_ack() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    let acked = ack(&raw, 2, 1);
    step(&mut raw, acked);

    let entries = ["a", "b", "c"].map(|data| Entry { data: data.into(), ..Entry::default() });
    let proposal = Message { entries: entries.into(), ..from(2, MessageType::MsgProp, 0) };
    raw.step(proposal).expect("the leader accepts proposals");
    let messages = raw.ready().messages;

    let sent = of_kind(&messages, MessageType::MsgApp);
    assert_eq!(
        sent.iter().map(|m| (m.to, m.entries.len())).collect::<Vec<_>>(),
        [(MemberId(2), 3)]
    );

    let append = of_kind(&messages, MessageType::MsgStorageAppend).remove(0);
    let acks: Vec<_> =
        of_kind(&append.responses, MessageType::MsgAppResp).iter().map(|m| m.index).collect();
    assert_eq!(acks, [LogIndex(4)]);
}

#[test]
fn proposals_over_uncommitted_limit_are_dropped_until_apply() {
    let mut raw = voters(&[1]).with(|c| c.max_uncommitted_size = 10).build_leader();
    raw.propose("0123456789abcdef".into())
        .expect("an oversized proposal is accepted when nothing is uncommitted");
    assert_eq!(raw.propose("y".into()), Err(raft::Error::ProposalDropped));

    process_ready(&mut raw);
    assert_eq!(raw.propose("y".into()), Ok(()));
}

#[test]
fn appends_respect_max_size_per_msg() {
    let mut raw = voters(&[1, 2, 3]).with(|c| c.max_size_per_msg = 100).build_leader();
    for _ in 0..10 {
        raw.propose(vec![7; 40].into()).expect("the leader accepts proposals");
    }
    process_ready(&mut raw);

    let acked = ack(&raw, 2, 1);
    let sent = of_kind(&step(&mut raw, acked), MessageType::MsgApp);

    let sent: Vec<_> = sent
        .iter()
        .filter(|m| m.to == MemberId(2) && !m.entries.is_empty())
        .map(|m| m.entries.len())
        .collect();
    assert_eq!(sent, [2, 2, 2, 2, 2], "all entries are sent, two per message");
}

#[test]
fn new_commit_index_is_acknowledged_only_if_the_leader_asks_again() {
    let mut raw = voters(&[1, 2, 3]).with(|c| c.skip_repeated_acks = true).build();
    let append = from(2, MessageType::MsgApp, 1);
    assert_eq!(step(&mut raw, Message { entries: vec![entry(1, 1)], ..append.clone() }).len(), 1);

    let notice = Message { index: LogIndex(1), log_term: Term(1), commit: LogIndex(1), ..append };
    assert_eq!(step(&mut raw, notice.clone()), []);
    assert_eq!(commit(&raw), 1);

    assert_eq!(of_kind(&step(&mut raw, notice), MessageType::MsgAppResp).len(), 1);
}
