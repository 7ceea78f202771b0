//! Tests that invalid messages are rejected or ignored, without a panic or loss of committed
//! entries.

use super::harness::*;
use super::network::Random;
use api::raft::{ConfState, Entry, EntryKind, Message, MessageType, Snapshot, SnapshotMetadata};
use api::{LogIndex, MemberId, Term};
use raft::{Error, RawNode};

#[test]
fn local_message_types_from_peers_are_rejected() {
    use MessageType as T;
    let mut raw = voters(&[1, 2, 3]).build_leader();
    for kind in [
        T::MsgHup,
        T::MsgBeat,
        T::MsgUnreachable,
        T::MsgSnapStatus,
        T::MsgCheckQuorum,
        T::MsgForgetLeader,
        T::MsgStorageAppend,
        T::MsgStorageAppendResp,
        T::MsgStorageApply,
        T::MsgStorageApplyResp,
    ] {
        assert_eq!(raw.step(from(2, kind, 1)), Err(Error::LocalMessage), "{kind:?}");
    }
}

#[test]
fn entries_with_gaps_or_invalid_terms_are_rejected() {
    for entries in [
        vec![entry(1, 3)],
        vec![entry(1, 2), entry(1, 2)],
        vec![entry(1, 2), entry(9, 3)],
        vec![entry(0, 2)],
    ] {
        let mut raw = voters(&[1, 2, 3]).terms(&[1]).build();
        let append = Message {
            index: LogIndex(1),
            log_term: Term(1),
            entries,
            ..from(2, MessageType::MsgApp, 2)
        };

        assert_eq!(raw.step(append), Err(Error::Malformed));
        assert_eq!((raw.last_index(), term(&raw)), (LogIndex(1), 1));
    }
}

#[test]
fn commit_index_beyond_log_is_ignored() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1]).build();
    let responses =
        step(&mut raw, Message { commit: LogIndex(99), ..from(2, MessageType::MsgHeartbeat, 1) });
    assert_eq!((responses[0].kind, commit(&raw)), (MessageType::MsgHeartbeatResp, 0));
}

#[test]
fn ack_beyond_log_is_ignored() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    let invalid_ack = ack(&raw, 2, 99);
    step(&mut raw, invalid_ack);
    assert_eq!((progress(&raw, 2).match_index, commit(&raw)), (LogIndex(0), 0));
}

#[test]
fn misaddressed_or_incomplete_messages_are_rejected() {
    let mut raw = voters(&[1, 2, 3]).build();
    for message in [
        Message { to: MemberId(3), ..from(2, MessageType::MsgHeartbeat, 1) },
        from(1, MessageType::MsgHeartbeat, 1),
        from(0, MessageType::MsgHeartbeat, 1),
        from(2, MessageType::MsgHeartbeat, 0),
        from(2, MessageType::MsgVote, u64::MAX),
        from(u64::MAX, MessageType::MsgVote, 1),
        from(2, MessageType::MsgSnap, 1),
        from(2, MessageType::MsgProp, 0),
    ] {
        assert_eq!(raw.step(message.clone()), Err(Error::Malformed), "{message:?}");
    }
}

/// Returns a random number that is usually close to `near` and sometimes extreme.
fn number(random: &mut Random, near: u64) -> u64 {
    match random.below(8) {
        0 => 0,
        1 => u64::MAX,
        2 => random.next(),
        _ => (near + random.below(6)).saturating_sub(3),
    }
}

fn message(random: &mut Random, raw: &RawNode) -> Message {
    let kind = MessageType::try_from(random.below(24) as i32).unwrap_or(MessageType::MsgApp);
    let term = term(raw);
    let last = raw.last_index();
    let log_term = number(random, term);
    let index = number(random, last.0);

    let mut entries = Vec::new();
    for at in 0..random.below(4) {
        let index =
            if random.below(8) == 0 { number(random, last.0) } else { index.wrapping_add(1 + at) };
        let kind = match random.below(8) {
            0 => EntryKind::ConfChange,
            1 => EntryKind::ConfChangeV2,
            _ => EntryKind::Normal,
        };

        // Give half of the entries data that cannot be decoded as a conf change, and leave the
        // others empty.
        let data = if random.below(2) == 0 { vec![0x7f, random.next() as u8] } else { vec![] };
        entries.push(Entry {
            term: Term(number(random, term)),
            index: LogIndex(index),
            kind,
            data: data.into(),
        });
    }

    let conf_state =
        ConfState { voters: (0..random.below(5)).map(MemberId).collect(), ..ConfState::default() };
    let metadata = SnapshotMetadata {
        conf_state,
        index: LogIndex(number(random, last.0)),
        term: Term(number(random, term)),
    };

    Message {
        kind,
        from: MemberId(random.below(5)),
        to: MemberId(random.below(3).min(1)),
        term: Term(number(random, term)),
        log_term: Term(log_term),
        index: LogIndex(index),
        entries,
        commit: LogIndex(number(random, last.0)),
        vote: MemberId::NONE,
        snapshot: (random.below(3) == 0).then(|| Snapshot { metadata, ..Snapshot::default() }),
        reject: random.below(3) == 0,
        reject_hint: LogIndex(number(random, last.0)),
        context: vec![random.below(3) as u8; [0, 3, 8][random.below(3) as usize]].into(),
        responses: vec![],
        ..Message::default()
    }
}

#[test]
fn random_messages_never_cause_a_panic() {
    for seed in 0..300 {
        let mut random = Random::new(seed);
        let setup = voters(&[1, 2, 3]).learners(&[4]).terms(&[1, 1, 2]).commit(1);
        let setup = setup.with(|c| {
            c.seed = seed;
            c.max_inflight_msgs = 3;
        });
        let mut raw =
            if seed % 2 == 0 { setup.etcd_defaults().build() } else { setup.build_leader() };

        for _ in 0..300 {
            let before = commit(&raw);
            let applied = raw.basic_status().applied;

            match random.below(12) {
                0 => raw.tick(),
                1 => raw.campaign(),
                2 => {
                    let _dropped = raw.propose("x".into());
                }
                3 => raw.read_index("r".into()),
                4 | 5 => store(&mut raw, &mut random),
                _ => {
                    let message = message(&mut random, &raw);
                    let _refused = raw.step(message);
                }
            }

            assert!(commit(&raw) >= before && raw.basic_status().applied >= applied, "seed {seed}");
        }
    }
}

/// Delivers the responses of about 90% of the pending storage messages and drops the others.
/// Entries are reported as applied without being decoded, because their data is random.
fn store(raw: &mut RawNode, random: &mut Random) {
    while raw.has_ready() {
        for m in raw.ready().messages.into_iter().filter(|m| !m.responses.is_empty()) {
            if random.below(10) > 0 {
                deliver(raw, m.responses);
            }
        }
    }
}
