//! Converts messages between oxetcd and raft-rs.
//!
//! The wire formats match, except that conf changes use different numbering. raft-rs also adds
//! commit indexes to votes and responses; these are removed because etcd-io/raft has none.

use api::raft::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, Message, MessageType,
    Snapshot,
};
use api::{LogIndex, MemberId, Term};
use bytes::Bytes;
use raft_oracle::eraftpb;

/// Protobuf encoding for raft-rs types, whose wire format matches oxetcd's.
trait Wire: protobuf_oracle::Message + Default {
    fn read(bytes: &[u8]) -> Self {
        let mut value = Self::default();
        value.merge_from_bytes(bytes).expect("raft-rs can decode oxetcd's encoding");
        value
    }

    fn bytes(&self) -> Bytes {
        self.write_to_bytes().expect("encoding to memory cannot fail").into()
    }
}

impl<T: protobuf_oracle::Message + Default> Wire for T {}

pub fn change_to_theirs(change: &ConfChange) -> eraftpb::ConfChange {
    let mut theirs = eraftpb::ConfChange {
        id: change.id,
        node_id: change.node_id.0,
        context: change.context.clone(),
        ..Default::default()
    };

    theirs.set_change_type(match change.kind {
        ConfChangeKind::AddNode => eraftpb::ConfChangeType::AddNode,
        ConfChangeKind::RemoveNode => eraftpb::ConfChangeType::RemoveNode,
        ConfChangeKind::AddLearnerNode => eraftpb::ConfChangeType::AddLearnerNode,
        ConfChangeKind::UpdateNode => {
            unreachable!("UpdateNode is never proposed, because raft-rs lacks it")
        }
    });
    theirs
}

pub fn decode_change(entry: &Entry) -> ConfChange {
    ConfChange::decode(entry.data.clone()).expect("the test proposed a valid conf change")
}

pub fn entry_to_theirs(entry: &Entry) -> eraftpb::Entry {
    let mut theirs = eraftpb::Entry::read(&entry.encode());
    if entry.kind == EntryKind::ConfChange {
        theirs.data = change_to_theirs(&decode_change(entry)).bytes();
    }
    theirs
}

pub fn entry_from_theirs(theirs: &eraftpb::Entry) -> Entry {
    let mut entry = Entry::decode(theirs.bytes()).expect("oxetcd can decode raft-rs's encoding");
    if entry.kind == EntryKind::ConfChange {
        let change = eraftpb::ConfChange::read(&entry.data);
        let kind = match change.get_change_type() {
            eraftpb::ConfChangeType::AddNode => ConfChangeKind::AddNode,
            eraftpb::ConfChangeType::RemoveNode => ConfChangeKind::RemoveNode,
            eraftpb::ConfChangeType::AddLearnerNode => ConfChangeKind::AddLearnerNode,
        };
        let ours = ConfChange {
            id: change.id,
            kind,
            node_id: MemberId(change.node_id),
            context: change.context,
        };
        entry.data = ours.encode().into();
    }

    entry
}

pub fn to_theirs(message: &Message) -> eraftpb::Message {
    let entries: Vec<_> = message.entries.iter().map(entry_to_theirs).collect();
    let mut theirs = eraftpb::Message::read(&message.encode());
    theirs.set_entries(entries.into());
    theirs
}

pub fn from_theirs(mut theirs: eraftpb::Message) -> Message {
    let entries = theirs.take_entries().iter().map(entry_from_theirs).collect();
    let mut message = Message {
        entries,
        ..Message::decode(theirs.bytes()).expect("oxetcd can decode raft-rs's encoding")
    };

    if !matches!(message.kind, MessageType::MsgApp | MessageType::MsgHeartbeat) {
        message.commit = LogIndex(0);
    }
    message
}

pub fn state_to_theirs(state: HardState) -> eraftpb::HardState {
    eraftpb::HardState::read(&state.encode())
}

pub fn state_from_theirs(theirs: &eraftpb::HardState) -> HardState {
    HardState {
        term: Term(theirs.term),
        vote: MemberId(theirs.vote),
        commit: LogIndex(theirs.commit),
    }
}

pub fn snapshot_to_theirs(snapshot: &Snapshot) -> eraftpb::Snapshot {
    eraftpb::Snapshot::read(&snapshot.encode())
}

pub fn snapshot_from_theirs(theirs: &eraftpb::Snapshot) -> Snapshot {
    Snapshot::decode(theirs.bytes()).expect("oxetcd can decode raft-rs's encoding")
}

/// Converts a raft-rs `ConfState`, sorting the IDs as oxetcd does.
pub fn conf_from_theirs(theirs: &eraftpb::ConfState) -> ConfState {
    let sorted = |ids: &[u64]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids
    };

    ConfState {
        voters: sorted(&theirs.voters).into_iter().map(MemberId).collect(),
        learners: sorted(&theirs.learners).into_iter().map(MemberId).collect(),
        voters_outgoing: sorted(&theirs.voters_outgoing).into_iter().map(MemberId).collect(),
        learners_next: sorted(&theirs.learners_next).into_iter().map(MemberId).collect(),
        auto_leave: theirs.auto_leave,
    }
}
