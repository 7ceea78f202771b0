//! Helpers for testing a single node: initial state, simulated storage threads, and builders for
//! peer messages.

use api::raft::{
    ConfChange, ConfState, Entry, EntryKind, HardState, Message, MessageType, Snapshot,
    SnapshotMetadata,
};
use api::{LogIndex, MemberId, Term};
use raft::progress::Progress;
use raft::{Config, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, MemoryStorage, RawNode};

/// Builder for a node's initial state. By default the node has ID 1, with PreVote and CheckQuorum
/// disabled.
#[derive(Clone)]
pub struct Setup {
    pub config: Config,
    pub conf: ConfState,
    /// Terms of the initial log entries, starting at index 1.
    pub terms: Vec<u64>,
    pub commit: u64,
}

pub const ELECTION_TICK: usize = 10;

pub fn voters(ids: &[u64]) -> Setup {
    Setup {
        config: Config {
            id: MemberId(1),
            election_tick: ELECTION_TICK,
            pre_vote: false,
            check_quorum: false,
            ..Config::default()
        },
        conf: ConfState {
            voters: ids.iter().copied().map(MemberId).collect(),
            ..ConfState::default()
        },
        terms: vec![],
        commit: 0,
    }
}

impl Setup {
    pub fn terms(self, terms: &[u64]) -> Setup {
        Setup { terms: terms.to_vec(), ..self }
    }

    pub fn commit(self, commit: u64) -> Setup {
        Setup { commit, ..self }
    }

    pub fn learners(mut self, ids: &[u64]) -> Setup {
        self.conf.learners = ids.iter().copied().map(MemberId).collect();
        self
    }

    pub fn with(mut self, change: impl FnOnce(&mut Config)) -> Setup {
        change(&mut self.config);
        self
    }

    /// Enables PreVote and CheckQuorum, as etcd does.
    pub fn etcd_defaults(self) -> Setup {
        self.with(|c| {
            c.pre_vote = true;
            c.check_quorum = true;
        })
    }

    pub fn build(self) -> RawNode {
        let mut storage = MemoryStorage::new();
        let term = self.terms.last().copied().unwrap_or(0);
        let metadata =
            SnapshotMetadata { conf_state: self.conf, index: LogIndex(0), term: Term(0) };
        let hard_state =
            HardState { term: Term(term), vote: MemberId::NONE, commit: LogIndex(self.commit) };
        storage.restore(Snapshot { metadata, ..Snapshot::default() }, hard_state);

        let entries: Vec<_> =
            (1..).zip(self.terms).map(|(index, term)| entry(term, index)).collect();
        storage.append(&entries);

        RawNode::new(Config { applied: LogIndex(self.commit), ..self.config }, storage)
            .expect("the setup is valid")
    }

    /// Builds the node and elects it leader. Its first entry has been sent, but no peer has
    /// acknowledged it.
    pub fn build_leader(self) -> RawNode {
        let id = self.config.id;
        let pre_vote = self.config.pre_vote;
        let others = self.conf.voters.clone();

        let mut raw = self.build();
        raw.campaign();

        let kinds: &[MessageType] = match pre_vote {
            true => &[MessageType::MsgPreVoteResp, MessageType::MsgVoteResp],
            false => &[MessageType::MsgVoteResp],
        };
        for kind in kinds {
            let requests = process_ready(&mut raw);
            let term = requests.first().map_or(Term(0), |m| m.term);
            for other in others.iter().filter(|other| **other != id) {
                let _decided_already = raw.step(from(other.0, *kind, term.0));
            }
        }

        process_ready(&mut raw);
        assert_eq!(raw.leader(), id);
        raw
    }
}

pub fn entry(term: u64, index: u64) -> Entry {
    Entry { term: Term(term), index: LogIndex(index), ..Entry::default() }
}

pub fn from(from: u64, kind: MessageType, term: u64) -> Message {
    Message { kind, from: MemberId(from), term: Term(term), ..Message::default() }
}

/// Builds a `MsgAppResp` from `peer` that acknowledges `index` in the node's current term.
pub fn ack(raw: &RawNode, peer: u64, index: u64) -> Message {
    Message { index: LogIndex(index), ..from(peer, MessageType::MsgAppResp, term(raw)) }
}

/// Builds a heartbeat response from `peer` in the node's current term.
pub fn heartbeat_resp(raw: &RawNode, peer: u64) -> Message {
    from(peer, MessageType::MsgHeartbeatResp, term(raw))
}

pub fn snapshot(term: u64, index: u64, voters: &[u64]) -> Snapshot {
    let conf_state = ConfState {
        voters: voters.iter().copied().map(MemberId).collect(),
        ..ConfState::default()
    };
    Snapshot {
        metadata: SnapshotMetadata { conf_state, index: LogIndex(index), term: Term(term) },
        ..Snapshot::default()
    }
}

pub fn term(raw: &RawNode) -> u64 {
    raw.basic_status().hard_state.term.0
}

pub fn commit(raw: &RawNode) -> u64 {
    raw.basic_status().hard_state.commit.0
}

pub fn progress(raw: &RawNode, id: u64) -> Progress {
    raw.progress().find(|(other, _)| *other == MemberId(id)).expect("a member").1.clone()
}

pub fn ticks(raw: &mut RawNode, count: usize) {
    for _ in 0..count {
        raw.tick();
    }
}

pub fn step(raw: &mut RawNode, message: Message) -> Vec<Message> {
    raw.step(message).expect("the message is accepted");
    process_ready(raw)
}

/// Completes all pending storage work and returns the messages for peers. Panics if a read is
/// confirmed, because the caller would not see it.
pub fn process_ready(raw: &mut RawNode) -> Vec<Message> {
    let mut out = Vec::new();
    while raw.has_ready() {
        let ready = raw.ready();
        assert_eq!(ready.read_states, [], "a read was confirmed unexpectedly");

        for message in ready.messages {
            match message.to {
                LOCAL_APPEND_THREAD => out.extend(deliver(raw, message.responses)),
                LOCAL_APPLY_THREAD => {
                    apply(raw, &message.entries);
                    out.extend(deliver(raw, message.responses));
                }
                _ => out.push(message),
            }
        }
    }

    out
}

/// Delivers the responses addressed to the node itself, and returns the others.
pub fn deliver(raw: &mut RawNode, responses: Vec<Message>) -> Vec<Message> {
    let own = raw.id();
    let (to_self, others): (Vec<_>, Vec<_>) = responses.into_iter().partition(|m| m.to == own);
    for message in to_self {
        let _stale = raw.step(message);
    }
    others
}

pub fn apply(raw: &mut RawNode, entries: &[Entry]) {
    for entry in entries.iter().filter(|e| e.kind == EntryKind::ConfChange) {
        let change = ConfChange::decode(entry.data.clone()).expect("a conf change");
        raw.apply_conf_change(&change).expect("a legal change");
    }
}

/// Returns the messages of type `kind`.
pub fn of_kind(messages: &[Message], kind: MessageType) -> Vec<Message> {
    messages.iter().filter(|m| m.kind == kind).cloned().collect()
}
