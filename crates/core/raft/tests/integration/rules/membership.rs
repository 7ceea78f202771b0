//! Tests for adding, promoting and removing members, and for restoring a configuration from a raft
//! snapshot.

use super::harness::*;
use api::raft::{ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, Message, MessageType};
use api::{LogIndex, MemberId};
use raft::confchange::ChangeError;
use raft::progress::ProgressState;
use raft::{Error, RawNode, Role};

fn change(kind: ConfChangeKind, node_id: u64) -> ConfChange {
    ConfChange { kind, node_id: MemberId(node_id), ..ConfChange::default() }
}

/// Proposes a conf change, commits it with acknowledgments from `peers`, and applies it. Returns
/// the messages sent.
fn commit_conf_change(raw: &mut RawNode, change: &ConfChange, peers: &[u64]) -> Vec<Message> {
    raw.propose_conf_change(change).expect("the leader accepts proposals");
    let mut sent = process_ready(raw);
    for peer in peers {
        let acked = ack(raw, *peer, raw.last_index().0);
        sent.extend(step(raw, acked));
    }
    sent
}

#[test]
fn second_pending_conf_change_becomes_empty_entry() {
    let mut raw = voters(&[1]).build_leader();
    let update = change(ConfChangeKind::UpdateNode, 1);

    raw.propose_conf_change(&update).expect("the leader accepts proposals");
    raw.propose_conf_change(&update).expect("the proposal is accepted as an empty entry");
    process_ready(&mut raw);
    let kinds: Vec<_> =
        raw.storage().entries(LogIndex(2), LogIndex(4), u64::MAX).iter().map(|e| e.kind).collect();
    assert_eq!(kinds, [EntryKind::ConfChange, EntryKind::Normal]);

    raw.propose_conf_change(&update).expect("the leader accepts proposals");
    process_ready(&mut raw);
    assert_eq!(
        raw.storage().entries(LogIndex(4), LogIndex(5), u64::MAX)[0].kind,
        EntryKind::ConfChange,
        "accepted once the first change is applied"
    );
}

#[test]
fn new_leader_drops_conf_changes_until_earlier_entries_are_applied() {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1]).commit(1).build_leader();
    raw.propose_conf_change(&change(ConfChangeKind::AddNode, 4))
        .expect("the leader accepts proposals");
    let acked = ack(&raw, 2, raw.last_index().0);
    step(&mut raw, acked);

    assert_eq!(
        raw.storage().entries(LogIndex(4), LogIndex(5), u64::MAX)[0].kind,
        EntryKind::Normal,
        "entry 2 might be a conf change"
    );
}

#[test]
fn new_member_starts_active_and_probing_at_last_index() {
    let mut raw = voters(&[1]).etcd_defaults().terms(&[1, 1]).commit(2).build_leader();

    commit_conf_change(&mut raw, &change(ConfChangeKind::AddNode, 2), &[]);
    let p = progress(&raw, 2);
    assert_eq!(
        (p.state, p.next, p.match_index, p.recent_active),
        (ProgressState::Probe, LogIndex(4), LogIndex(0), true)
    );

    ticks(&mut raw, ELECTION_TICK);
    assert_eq!(
        raw.basic_status().role,
        Role::Leader,
        "a new member counts as active in the first quorum check"
    );
}

#[test]
fn promoted_learner_keeps_its_progress() {
    let mut raw = voters(&[1]).learners(&[2]).build_leader();
    let acked = ack(&raw, 2, 1);
    step(&mut raw, acked);

    commit_conf_change(&mut raw, &change(ConfChangeKind::AddNode, 2), &[]);
    let p = progress(&raw, 2);
    assert_eq!(
        (p.state, p.match_index, p.is_learner),
        (ProgressState::Replicate, LogIndex(1), false)
    );
}

#[test]
fn learner_ack_does_not_advance_commit() {
    let mut raw = voters(&[1, 2, 3]).learners(&[4]).build_leader();
    let acked = ack(&raw, 4, 1);
    step(&mut raw, acked);
    assert_eq!(commit(&raw), 0);
}

#[test]
fn removal_can_advance_and_broadcast_commit_index() {
    let mut raw = voters(&[1, 2, 3, 4]).build_leader();
    for peer in [2, 3] {
        let acked = ack(&raw, peer, 1);
        step(&mut raw, acked);
    }

    raw.propose_conf_change(&change(ConfChangeKind::RemoveNode, 4))
        .expect("the leader accepts proposals");
    raw.propose("x".into()).expect("the leader accepts proposals");
    process_ready(&mut raw);

    for (peer, index) in [(2, 3), (3, 2)] {
        let acked = ack(&raw, peer, index);
        let sent = step(&mut raw, acked);
        if peer == 3 {
            assert_eq!(commit(&raw), 3, "with three voters, two are enough for entry 3");
            assert!(
                sent.iter().any(|m| m.to == MemberId(2) && m.commit == LogIndex(3)),
                "{sent:?}"
            );
        }
    }
}

#[test]
fn removed_leader_keeps_leading_but_drops_proposals() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    commit_conf_change(&mut raw, &change(ConfChangeKind::RemoveNode, 1), &[2]);
    assert_eq!(raw.basic_status().role, Role::Leader);
    assert_eq!(raw.propose("x".into()), Err(Error::ProposalDropped));

    raw.tick();
    assert_eq!(
        of_kind(&process_ready(&mut raw), MessageType::MsgHeartbeat).len(),
        2,
        "followers must still receive the commit index"
    );

    let mut raw = voters(&[1, 2, 3]).with(|c| c.step_down_on_removal = true).build_leader();
    commit_conf_change(&mut raw, &change(ConfChangeKind::RemoveNode, 1), &[2]);
    assert_eq!(raw.basic_status().role, Role::Follower);
}

#[test]
fn transfer_to_removed_member_is_aborted() {
    let mut raw = voters(&[1, 2, 3]).build_leader();
    raw.propose_conf_change(&change(ConfChangeKind::RemoveNode, 3))
        .expect("the leader accepts proposals");
    process_ready(&mut raw);

    raw.transfer_leader(MemberId(3));
    let acked = ack(&raw, 2, raw.last_index().0);
    step(&mut raw, acked);
    assert_eq!(raw.basic_status().transferee, MemberId::NONE);
}

#[test]
fn zero_node_id_and_updates_leave_config_unchanged() {
    let mut raw = voters(&[1, 2]).build();
    for c in [change(ConfChangeKind::RemoveNode, 0), change(ConfChangeKind::UpdateNode, 7)] {
        assert_eq!(raw.apply_conf_change(&c).map(|s| s.voters), Ok(vec![MemberId(1), MemberId(2)]));
    }
}

#[test]
fn last_voter_cannot_be_removed() {
    let mut raw = voters(&[1]).build();
    assert_eq!(
        raw.apply_conf_change(&change(ConfChangeKind::RemoveNode, 1)),
        Err(ChangeError::RemovedAllVoters)
    );
    assert!(
        raw.member_config().voters.contains(MemberId(1)),
        "the configuration must be unchanged"
    );
}

#[test]
fn responses_from_non_members_are_rejected() {
    let mut raw = voters(&[1, 2]).build_leader();
    for kind in [MessageType::MsgAppResp, MessageType::MsgHeartbeatResp, MessageType::MsgVoteResp] {
        let message = from(9, kind, term(&raw));
        assert_eq!(raw.step(message), Err(Error::PeerNotFound));
    }
}

#[test]
fn malformed_conf_change_rejects_whole_proposal() {
    let mut raw = voters(&[1]).build_leader();
    let broken = Entry { kind: EntryKind::ConfChange, data: "\u{7f}".into(), ..Entry::default() };
    let entries = vec![Entry { data: "x".into(), ..Entry::default() }, broken];
    let proposal = Message { entries, ..from(2, MessageType::MsgProp, 0) };

    assert_eq!(raw.step(proposal), Err(Error::Malformed));
    assert_eq!(raw.last_index(), LogIndex(1));
}

/// Sends a raft snapshot at index 9 to a follower with three committed entries. Returns the
/// follower and its response.
fn restore(conf_state: ConfState) -> (RawNode, Message) {
    let mut raw = voters(&[1, 2, 3]).terms(&[1, 1, 1]).commit(3).build();
    let mut incoming = snapshot(1, 9, &[]);
    incoming.metadata.conf_state = conf_state;
    let snap = Message { snapshot: Some(incoming), ..from(2, MessageType::MsgSnap, 1) };

    let response = step(&mut raw, snap).remove(0);
    (raw, response)
}

#[test]
fn snapshot_replaces_log_and_configuration() {
    let (raw, response) = restore(ConfState {
        voters: vec![MemberId(1), MemberId(2), MemberId(4)],
        ..ConfState::default()
    });

    assert_eq!((response.kind, response.index), (MessageType::MsgAppResp, LogIndex(9)));
    assert_eq!(
        (raw.storage().first_index(), raw.last_index(), commit(&raw)),
        (LogIndex(10), LogIndex(9), 9)
    );
    assert_eq!(raw.basic_status().applied, LogIndex(9));
    assert_eq!(raw.member_config().voters.ids(), [1, 2, 4].map(MemberId));
}

#[test]
fn snapshot_is_restored_only_if_it_includes_this_node() {
    let (raw, response) =
        restore(ConfState { voters: vec![MemberId(2), MemberId(3)], ..ConfState::default() });
    assert_eq!((response.index, commit(&raw)), (LogIndex(3), 3));

    let (raw, response) = restore(ConfState {
        voters: vec![MemberId(2), MemberId(3)],
        learners: vec![MemberId(1)],
        ..ConfState::default()
    });
    assert_eq!((response.index, commit(&raw)), (LogIndex(9), 9));
    assert!(raw.member_config().learners.contains(&MemberId(1)));
}

#[test]
fn stale_snapshot_is_ignored_and_matching_snapshot_only_commits() {
    let old = |index, terms: &[u64], commit| {
        let mut raw = voters(&[1, 2, 3]).terms(terms).commit(commit).build();
        let snap = Message {
            snapshot: Some(snapshot(1, index, &[1, 2, 3])),
            ..from(2, MessageType::MsgSnap, 1)
        };
        let response = step(&mut raw, snap).remove(0);
        (response.index, raw.storage().first_index())
    };

    assert_eq!(old(2, &[1, 1, 1], 3), (LogIndex(3), LogIndex(1)), "a stale snapshot is ignored");
    assert_eq!(
        old(3, &[1, 1, 1, 1], 1),
        (LogIndex(3), LogIndex(1)),
        "a matching snapshot advances the commit index and keeps the log"
    );
}
