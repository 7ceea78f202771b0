//! What members add to raft messages and conf changes, compared with what release 0.1.0 adds. The
//! other cluster tests show that members understand what they send.

use super::harness::*;
use crate::formats::assert_reproduces;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, EntryKind, Message, MessageType};
use api::{LogIndex, MemberId};
use member::status::PeerStatus;
use member::{Autopilot, Input, Request, Response, Tuning};
use serde_json::Value;
use std::sync::mpsc::{self, Receiver};

const ALL: [u64; 3] = [1, 2, 3];
/// A time in which stalls are reported and automatic actions are taken, in seconds.
const SETTLE_SECONDS: u64 = 30;

/// Returns a cluster that member 1 leads, and the messages that it sends from now on.
fn start(tuning: Tuning) -> (Cluster, Receiver<Message>) {
    let mut cluster = Cluster::with_tuning(tuning, 1000, &ALL);
    let leader = cluster.leader();
    cluster.connect_all();
    cluster.call(leader, Request::MoveLeader(pb::MoveLeaderRequest { target_id: 1 })).unwrap();
    cluster.advance(SETTLE_SECONDS * 1000);

    let (sender, sent) = mpsc::channel();
    cluster.filter = Box::new(move |message| {
        let _ = sender.send(message.clone());
        true
    });
    (cluster, sent)
}

/// Returns the last of the `messages` that has this `kind` and is `from` this member.
fn last(messages: &[Message], kind: MessageType, from: u64) -> &Message {
    let found = messages.iter().rfind(|m| m.kind == kind && m.from == MemberId(from));
    found.unwrap_or_else(|| panic!("member {from} has sent no {kind:?}"))
}

/// Lets the cluster settle while the leader keeps finding that member `id` has this `status`.
fn settle_with_status(cluster: &mut Cluster, id: u64, status: PeerStatus) {
    for _ in 0..SETTLE_SECONDS {
        cluster.handle(1, Input::Statuses([(MemberId(id), status.clone())].into()));
        cluster.advance(1000);
    }
}

#[test]
fn messages_carry_the_lineage_the_term_hash_and_the_term_of_a_proposal() {
    let (mut cluster, sent) = start(Tuning::default());
    cluster.put(2, "first");
    cluster.put(2, "second");

    let messages = Vec::from_iter(sent.try_iter());
    let status = cluster.node(1).member.peer_status();
    assert!(status.lineage().is_complete());
    assert!(messages.iter().all(|message| message.lineage == status.lineage()));

    let term = status.last.term;
    let term_hash = status.provenance.history.term_hash(term);
    assert_ne!(term_hash, 0);
    assert_eq!(last(&messages, MessageType::MsgApp, 1).log_term_hash, term_hash);
    assert_eq!(last(&messages, MessageType::MsgProp, 2).term, term);
}

#[test]
fn heartbeats_carry_progress_and_stalls() {
    let (mut cluster, sent) = start(Tuning::default());
    cluster.stalled.insert(2);
    cluster.put(1, "k");
    cluster.advance(SETTLE_SECONDS * 1000);

    let messages = Vec::from_iter(sent.try_iter());
    let heartbeat = last(&messages, MessageType::MsgHeartbeat, 1);
    assert_eq!(heartbeat.index, cluster.node(1).member.raft().last_index());
    assert_reproduces("peers/heartbeat-stalls.json", &heartbeat.entries[0].data);

    assert_eq!(last(&messages, MessageType::MsgHeartbeatResp, 2).entries, heartbeat.entries);
    let healthy = last(&messages, MessageType::MsgHeartbeatResp, 3);
    assert!(healthy.index > LogIndex(0) && healthy.entries.is_empty(), "{healthy:?}");
}

#[test]
fn replica_marks_its_acknowledgments() {
    let (mut cluster, sent) = start(Tuning::default());
    let add = Request::MemberAdd(pb::MemberAddRequest { peer_ur_ls: url(9), is_learner: true });
    let Ok(Response::MemberAdd(added)) = cluster.call(1, add) else {
        panic!("the learner was not added")
    };

    let replica = added.member.unwrap().id;
    cluster.tuning.is_replica = true;
    cluster.add(replica, &[]);
    cluster.advance(1000);

    let messages = Vec::from_iter(sent.try_iter());
    let acknowledgment = last(&messages, MessageType::MsgAppResp, replica);
    assert_reproduces("peers/replica-context", &acknowledgment.context);
}

#[test]
fn transfer_by_priority_is_marked() {
    let mut cluster = Cluster::new(&ALL);
    let leader = cluster.leader();
    let preferred = leader % 3 + 1;
    cluster.connect_all();

    let (sender, sent) = mpsc::channel();
    cluster.filter = Box::new(move |message| sender.send(message.clone()).is_ok());
    for _ in 0..SETTLE_SECONDS {
        let mut status = cluster.node(preferred).member.peer_status();
        status.candidacy.priority = 1;

        let statuses = [(MemberId(preferred), PeerStatus::Running(Box::new(status)))];
        cluster.handle(leader, Input::Statuses(statuses.into()));
        cluster.advance(1000);
    }

    let messages = Vec::from_iter(sent.try_iter());
    let transfer = last(&messages, MessageType::MsgTimeoutNow, leader);
    assert_reproduces("peers/transfer-context", &transfer.context);
}

#[test]
fn removal_of_a_wiped_member_names_the_url_that_may_rejoin() {
    let autopilot = Some(Autopilot::default());
    let (mut cluster, sent) = start(Tuning { autopilot, ..Tuning::default() });

    cluster.isolated.insert(3);
    settle_with_status(&mut cluster, 3, PeerStatus::Joining { replaces: url(3) });

    let mut entries = sent.try_iter().flat_map(|message| message.entries);
    let removal = entries.find(|entry| entry.kind == EntryKind::ConfChange).unwrap();
    assert_reproduces("peers/removal.pb", &removal.data);
    assert_eq!(ConfChange::decode(removal.data).unwrap().id, 0, "an ID marks a client's change");
}

#[test]
fn database_snapshot_carries_the_provenance_in_the_form_of_the_status() {
    let (mut cluster, _) = start(Tuning::default());
    fall_behind(&mut cluster, 1, 3);
    cluster.isolated.clear();
    while cluster.inflight_snapshots.is_empty() {
        cluster.advance(TICK_MS);
        cluster.run_flush_job(1);
        assert!(cluster.now_ms < 10 * SETTLE_SECONDS * 1000, "no database snapshot was sent");
    }

    let (message, _) = cluster.inflight_snapshots.remove(0);
    let (json, checksum) = std::str::from_utf8(&message.context).unwrap().split_once('\n').unwrap();
    assert_eq!(checksum, format!("{:08x}\n", crc32c::crc32c(json.as_bytes())));

    let status = PeerStatus::Running(Box::new(cluster.node(1).member.peer_status()));
    let status: Value = serde_json::from_slice(&status.encode()).unwrap();
    assert_eq!(serde_json::from_str::<Value>(json).unwrap(), status["running"]["provenance"]);
}
