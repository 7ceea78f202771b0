//! Tests for storage writes: pipelined appends, responses that arrive after a term change, and
//! synchronous mode.

use super::harness::*;
use api::raft::{Message, MessageType};
use api::{LogIndex, MemberId, Term};
use raft::{LOCAL_APPLY_THREAD, RawNode};

/// Builds a `MsgApp` with `count` entries of `term` that follow `(index, log_term)`.
fn append(leader: u64, term: u64, index: u64, log_term: u64, count: u64) -> Message {
    let entries = (index + 1..=index + count).map(|i| entry(term, i)).collect();
    Message {
        index: LogIndex(index),
        log_term: Term(log_term),
        entries,
        ..from(leader, MessageType::MsgApp, term)
    }
}

/// Returns the `MsgStorageAppend` of the next `Ready`.
fn next_storage_append(raw: &mut RawNode) -> Message {
    let messages = raw.ready().messages;
    of_kind(&messages, MessageType::MsgStorageAppend).pop().expect("an append")
}

#[test]
fn pipelined_appends_complete_in_order() {
    let mut raw = voters(&[1, 2, 3]).build();
    let mut appends = Vec::new();
    for index in 0..3 {
        raw.step(append(2, 1, index, if index == 0 { 0 } else { 1 }, 1))
            .expect("the message is accepted");
        appends.push(next_storage_append(&mut raw));
    }
    assert!(!raw.has_ready(), "work must not be issued twice");

    for (at, a) in (1..).zip(appends) {
        assert_eq!(a.entries.len(), 1);
        let acks = deliver(&mut raw, a.responses);
        assert_eq!((acks.len(), acks[0].index), (1, LogIndex(at)));
        assert_eq!(raw.storage().last_index(), LogIndex(at));
    }
}

#[test]
fn stale_append_response_stabilizes_snapshot_but_not_entries() {
    let mut raw = voters(&[1, 2, 3]).build();
    raw.step(append(2, 1, 0, 0, 2)).expect("the message is accepted");
    let old = next_storage_append(&mut raw);
    raw.step(append(3, 2, 0, 0, 2)).expect("the message is accepted");
    let new = next_storage_append(&mut raw);

    deliver(&mut raw, old.responses);
    assert_eq!(raw.storage().last_index(), LogIndex(0), "replaced entries must not become stable");

    deliver(&mut raw, new.responses);
    assert_eq!(
        (raw.storage().last_index(), raw.storage().term(LogIndex(2))),
        (LogIndex(2), Some(Term(2)))
    );

    let mut raw = voters(&[1, 2, 3]).build();
    let snap =
        Message { snapshot: Some(snapshot(1, 9, &[1, 2, 3])), ..from(2, MessageType::MsgSnap, 1) };
    raw.step(snap).expect("the message is accepted");
    let old = next_storage_append(&mut raw);

    raw.step(from(3, MessageType::MsgHeartbeat, 2)).expect("the message is accepted");
    deliver(&mut raw, old.responses);
    assert_eq!(
        raw.storage().first_index(),
        LogIndex(10),
        "a snapshot stays valid after a term change"
    );
}

#[test]
fn append_response_for_replaced_entry_is_ignored() {
    // The leader of term 3 overwrites an entry from term 1. The first write's response is then
    // forged to carry the current term.
    let mut raw = voters(&[1, 2, 3]).build();
    raw.step(append(2, 1, 0, 0, 1)).expect("the message is accepted");
    let first = next_storage_append(&mut raw);
    raw.step(append(3, 3, 0, 0, 1)).expect("the message is accepted");

    let mut faked = first
        .responses
        .into_iter()
        .find(|m| m.kind == MessageType::MsgStorageAppendResp)
        .expect("a storage response");
    faked.term = Term(3);
    raw.step(faked).expect("the message is accepted");

    assert_eq!(raw.storage().last_index(), LogIndex(0), "the replacement entry is not durable yet");
}

#[test]
fn entry_is_applied_only_when_committed_and_durable() {
    let mut raw = voters(&[1, 2, 3]).build();
    raw.step(Message { commit: LogIndex(2), ..append(2, 1, 0, 0, 2) })
        .expect("the message is accepted");
    let messages = raw.ready().messages;
    assert_eq!(commit(&raw), 2);
    assert!(
        messages.iter().all(|m| m.to != LOCAL_APPLY_THREAD),
        "entries must not be applied before they are durable"
    );

    deliver(&mut raw, messages.into_iter().flat_map(|m| m.responses).collect());
    let apply = raw
        .ready()
        .messages
        .into_iter()
        .find(|m| m.to == LOCAL_APPLY_THREAD)
        .expect("durable entries are applied");
    assert_eq!(apply.entries.len(), 2);
    assert_eq!(raw.basic_status().applied, LogIndex(0));

    deliver(&mut raw, apply.responses);
    assert_eq!(raw.basic_status().applied, LogIndex(2));
}

#[test]
fn apply_batches_respect_size_limit() {
    let mut raw = voters(&[1]).with(|c| c.max_committed_size_per_ready = 30).build_leader();
    for _ in 0..5 {
        raw.propose(vec![7; 20].into()).expect("the leader accepts proposals");
    }
    let append = raw.ready().messages.remove(0);
    deliver(&mut raw, append.responses);

    let mut sizes = Vec::new();
    while raw.has_ready() {
        let mut messages = raw.ready().messages;
        messages.retain(|m| m.to == LOCAL_APPLY_THREAD);
        assert_eq!(messages.len(), 1);
        assert!(!raw.has_ready(), "only one batch may be applied at a time");
        let apply = messages.remove(0);
        sizes.push(apply.entries.len());
        deliver(&mut raw, apply.responses);
    }

    assert_eq!(sizes, [1, 1, 1, 1, 1]);
    assert_eq!(raw.basic_status().applied, LogIndex(6));
}

#[test]
fn commit_index_update_does_not_require_sync() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1]).build();
    step(&mut raw, from(2, MessageType::MsgHeartbeat, 1));

    raw.step(Message { commit: LogIndex(2), ..from(2, MessageType::MsgHeartbeat, 1) })
        .expect("the message is accepted");
    let ready = raw.ready();
    assert!(!ready.must_sync);

    let append = of_kind(&ready.messages, MessageType::MsgStorageAppend).remove(0);
    assert_eq!(
        (append.term, append.commit),
        (Term(1), LogIndex(2)),
        "the commit index must still be written"
    );
}

#[test]
fn unchanged_hard_state_is_not_rewritten() {
    let mut raw = voters(&[1]).build_leader();
    raw.propose("x".into()).expect("the leader accepts proposals");
    let append = next_storage_append(&mut raw);
    assert_eq!((append.term, append.vote, append.commit), (Term(0), MemberId::NONE, LogIndex(0)));
}

#[test]
fn restart_persists_commit_index_implied_by_applied_index() {
    let mut storage = raft::MemoryStorage::new();
    let hard_state = api::raft::HardState { term: Term(1), vote: MemberId(1), commit: LogIndex(1) };
    storage.restore(snapshot(1, 3, &[1]), hard_state);
    let config = raft::Config { id: MemberId(1), applied: LogIndex(3), ..raft::Config::default() };
    let mut raw = RawNode::new(config, storage).expect("the stored state is valid");

    assert_eq!(next_storage_append(&mut raw).commit, LogIndex(3));
}

#[test]
fn log_missing_committed_or_applied_entries_is_rejected() {
    let build = |commit, applied| {
        let mut storage = raft::MemoryStorage::new();
        storage.restore(
            snapshot(1, 3, &[1]),
            api::raft::HardState { term: Term(1), vote: MemberId(1), commit },
        );
        RawNode::new(raft::Config { id: MemberId(1), applied, ..raft::Config::default() }, storage)
            .err()
    };

    let last_index = LogIndex(3);
    assert_eq!(
        build(LogIndex(9), LogIndex(3)),
        Some(raft::StartError::CommitPastLog { commit: LogIndex(9), last_index })
    );
    assert_eq!(
        build(LogIndex(3), LogIndex(9)),
        Some(raft::StartError::AppliedPastLog { applied: LogIndex(9), last_index })
    );
    assert_eq!(build(LogIndex(3), LogIndex(3)), None);
}

#[test]
fn invalid_config_is_rejected() {
    let refused = |change: fn(&mut raft::Config)| {
        let mut config = raft::Config { id: MemberId(1), ..raft::Config::default() };
        change(&mut config);
        RawNode::new(config, raft::MemoryStorage::new()).is_err()
    };

    assert!(!refused(|_| ()));
    assert!(refused(|c| c.id = MemberId::NONE));
    assert!(refused(|c| c.id = MemberId(u64::MAX)));
    assert!(refused(|c| c.heartbeat_tick = 0));
    assert!(refused(|c| c.election_tick = 1));
    assert!(refused(|c| c.max_inflight_msgs = 0));
    assert!(refused(|c| {
        c.read_only = raft::ReadOnlyOption::LeaseBased;
        c.check_quorum = false;
    }));
}

#[test]
fn synchronous_ready_uses_no_storage_messages() {
    let mut raw = voters(&[1]).with(|c| c.async_storage_writes = false).build();
    raw.campaign();

    let mut applied = 0;
    while raw.has_ready() {
        let ready = raw.ready();
        assert_eq!(ready.messages, []);
        applied += ready.committed_entries.len();
        raw.advance();
    }

    assert_eq!((raw.leader(), applied, raw.storage().last_index()), (MemberId(1), 1, LogIndex(1)));
}

#[test]
fn log_lines_respect_log_level() {
    let lines = |level| {
        let mut raw = voters(&[1]).with(|c| c.log_level = level).build_leader();
        raw.take_logs().into_iter().map(|l| l.text).collect::<Vec<_>>()
    };
    assert_eq!(lines(None), [] as [String; 0]);
    assert_eq!(lines(Some(raft::LogLevel::Warn)), [] as [String; 0]);
    assert!(lines(Some(raft::LogLevel::Info)).contains(&"1 became leader at term 1".to_owned()));
}
