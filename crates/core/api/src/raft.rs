//! Raft's message types and their wire format.
//!
//! Absent proto2 fields decode as zero. Encoding matches Go etcd 3.7: an entry omits `Type` if it
//! is normal and `Data` if it is empty, a `HardState` has all three fields, and a `ConfState` has
//! unpacked IDs and always includes `auto_leave`. etcd 3.5 and 3.6, which use gogo/protobuf, accept
//! this encoding.

use crate::pb::raftpb as pb;
use crate::{Lineage, LogIndex, LogPosition, MemberId, Term};
use bytes::Bytes;
use prost::Message as _;

/// The error returned when bytes cannot be decoded as a raft message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Malformed(pub String);

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "malformed raft message: {}", self.0)
    }
}
impl std::error::Error for Malformed {}

impl From<prost::DecodeError> for Malformed {
    fn from(e: prost::DecodeError) -> Self {
        Malformed(e.to_string())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EntryKind {
    #[default]
    Normal,
    ConfChange,
    /// A conf change in the V2 format. etcd never writes one, but etcd-io/raft's test data and
    /// other logs may contain it.
    ConfChangeV2,
}

/// A raft log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub term: Term,
    pub index: LogIndex,
    pub kind: EntryKind,
    pub data: Bytes,
}

impl Entry {
    /// Returns the entry's term and index.
    pub fn position(&self) -> LogPosition {
        LogPosition { term: self.term, index: self.index }
    }

    pub fn to_pb(&self) -> pb::Entry {
        pb::Entry {
            term: Some(self.term.0),
            index: Some(self.index.0),
            r#type: (self.kind != EntryKind::Normal).then_some(self.kind as i32),
            data: (!self.data.is_empty()).then(|| self.data.clone()),
        }
    }

    pub fn from_pb(e: pb::Entry) -> Result<Entry, Malformed> {
        let kind = match e.r#type.unwrap_or(0) {
            0 => EntryKind::Normal,
            1 => EntryKind::ConfChange,
            2 => EntryKind::ConfChangeV2,
            other => return Err(Malformed(format!("unknown entry type {other}"))),
        };

        Ok(Entry {
            term: Term(e.term()),
            index: LogIndex(e.index()),
            kind,
            data: e.data.unwrap_or_default(),
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        self.to_pb().encode_to_vec()
    }

    pub fn decode(bytes: Bytes) -> Result<Entry, Malformed> {
        Entry::from_pb(pb::Entry::decode(bytes)?)
    }

    /// Returns the encoded size in bytes, which counts toward `MaxSizePerMsg`.
    pub fn encoded_len(&self) -> usize {
        self.to_pb().encoded_len()
    }
}

/// A node's persistent raft state: term, vote and commit index. It must be durable before votes or
/// acknowledgments that depend on it are sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    pub vote: MemberId,
    pub commit: LogIndex,
}

impl HardState {
    pub fn is_empty(&self) -> bool {
        *self == HardState::default()
    }

    pub fn encode(&self) -> Vec<u8> {
        pb::HardState {
            term: Some(self.term.0),
            vote: Some(self.vote.0),
            commit: Some(self.commit.0),
        }
        .encode_to_vec()
    }

    pub fn decode(bytes: Bytes) -> Result<HardState, Malformed> {
        let state = pb::HardState::decode(bytes)?;
        Ok(HardState {
            term: Term(state.term()),
            vote: MemberId(state.vote()),
            commit: LogIndex(state.commit()),
        })
    }
}

/// The members of a raft configuration. `voters_outgoing`, `learners_next` and `auto_leave` are for
/// joint consensus. etcd never uses them, but they are kept so that decoding and re-encoding loses
/// no data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfState {
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
    pub voters_outgoing: Vec<MemberId>,
    pub learners_next: Vec<MemberId>,
    pub auto_leave: bool,
}

impl ConfState {
    pub fn to_pb(&self) -> pb::ConfState {
        pb::ConfState {
            voters: self.voters.iter().copied().map(u64::from).collect(),
            learners: self.learners.iter().copied().map(u64::from).collect(),
            voters_outgoing: self.voters_outgoing.iter().copied().map(u64::from).collect(),
            learners_next: self.learners_next.iter().copied().map(u64::from).collect(),
            auto_leave: Some(self.auto_leave),
        }
    }

    pub fn from_pb(c: pb::ConfState) -> ConfState {
        let auto_leave = c.auto_leave();
        ConfState {
            voters: c.voters.into_iter().map(MemberId).collect(),
            learners: c.learners.into_iter().map(MemberId).collect(),
            voters_outgoing: c.voters_outgoing.into_iter().map(MemberId).collect(),
            learners_next: c.learners_next.into_iter().map(MemberId).collect(),
            auto_leave,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMetadata {
    pub conf_state: ConfState,
    pub index: LogIndex,
    pub term: Term,
}

/// A raft snapshot: application data (in etcd, the membership as v2 store JSON) with its log
/// position and configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    pub data: Bytes,
    pub metadata: SnapshotMetadata,
}

impl Snapshot {
    pub fn is_empty(&self) -> bool {
        self.metadata.index == LogIndex(0)
    }

    pub fn to_pb(&self) -> pb::Snapshot {
        pb::Snapshot {
            data: Some(self.data.clone()),
            metadata: Some(pb::SnapshotMetadata {
                conf_state: Some(self.metadata.conf_state.to_pb()),
                index: Some(self.metadata.index.0),
                term: Some(self.metadata.term.0),
            }),
        }
    }

    pub fn from_pb(s: pb::Snapshot) -> Snapshot {
        let metadata = s.metadata.unwrap_or_default();
        Snapshot {
            data: s.data.unwrap_or_default(),
            metadata: SnapshotMetadata {
                index: LogIndex(metadata.index()),
                term: Term(metadata.term()),
                conf_state: ConfState::from_pb(metadata.conf_state.unwrap_or_default()),
            },
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        self.to_pb().encode_to_vec()
    }

    pub fn decode(bytes: Bytes) -> Result<Snapshot, Malformed> {
        Ok(Snapshot::from_pb(pb::Snapshot::decode(bytes)?))
    }
}

/// The type of a raft message, numbered as on the wire. The `MsgStorage*` types are never sent to a
/// peer.
pub use pb::MessageType;

impl MessageType {
    /// Returns whether messages of this type are internal to a member, and never sent to a peer.
    pub fn is_local(self) -> bool {
        use MessageType as T;
        matches!(
            self,
            T::MsgHup
                | T::MsgBeat
                | T::MsgUnreachable
                | T::MsgSnapStatus
                | T::MsgCheckQuorum
                | T::MsgStorageAppend
                | T::MsgStorageAppendResp
                | T::MsgStorageApply
                | T::MsgStorageApplyResp
                | T::MsgForgetLeader
        )
    }
}

/// A raft protocol message. A zero value means that the field is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub kind: MessageType,
    pub to: MemberId,
    pub from: MemberId,
    pub term: Term,
    pub log_term: Term,
    pub index: LogIndex,
    pub entries: Vec<Entry>,
    pub commit: LogIndex,
    /// The vote to persist. Set only in `MsgStorageAppend`.
    pub vote: MemberId,
    pub snapshot: Option<Snapshot>,
    pub reject: bool,
    pub reject_hint: LogIndex,
    pub context: Bytes,
    /// Messages to deliver once the append or apply has completed. Set only in storage messages.
    pub responses: Vec<Message>,
    /// The sender's lineage. On the wire it takes the place of `vote`, which Go etcd ignores in
    /// messages from peers.
    pub lineage: Lineage,
    /// In a `MsgApp`, the sender's hash of the term `log_term`, which tells apart histories that
    /// have used the same term number. On the wire it takes the place of `reject_hint`, which Go
    /// etcd ignores in a `MsgApp`.
    pub log_term_hash: u32,
}

impl Message {
    /// Converts the message to its protobuf form, omitting `responses` and `vote` because only
    /// local storage messages have them.
    pub fn to_pb(&self) -> pb::Message {
        let some = |v: u64| (v != 0).then_some(v);
        let reject_hint = match self.kind {
            MessageType::MsgApp => u64::from(self.log_term_hash),
            _ => self.reject_hint.0,
        };

        pb::Message {
            r#type: Some(self.kind as i32),
            to: some(self.to.0),
            from: some(self.from.0),
            term: some(self.term.0),
            log_term: some(self.log_term.0),
            index: some(self.index.0),
            entries: self.entries.iter().map(Entry::to_pb).collect(),
            commit: some(self.commit.0),
            vote: some(self.lineage.0),
            snapshot: self.snapshot.as_ref().map(Snapshot::to_pb),
            reject: self.reject.then_some(true),
            reject_hint: some(reject_hint),
            context: (!self.context.is_empty()).then(|| self.context.clone()),
            responses: Vec::new(),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        self.to_pb().encode_to_vec()
    }

    pub fn decode(bytes: Bytes) -> Result<Message, Malformed> {
        let m = pb::Message::decode(bytes)?;
        let number = m.r#type.unwrap_or(0);
        let kind = MessageType::try_from(number)
            .map_err(|_| Malformed(format!("unknown message type {number}")))?;
        let is_append = kind == MessageType::MsgApp;

        Ok(Message {
            kind,
            to: MemberId(m.to()),
            from: MemberId(m.from()),
            term: Term(m.term()),
            log_term: Term(m.log_term()),
            index: LogIndex(m.index()),
            commit: LogIndex(m.commit()),
            vote: MemberId::NONE,
            lineage: Lineage(m.vote()),
            reject: m.reject(),
            reject_hint: LogIndex(if is_append { 0 } else { m.reject_hint() }),
            log_term_hash: if is_append { m.reject_hint() as u32 } else { 0 },
            entries: m.entries.into_iter().map(Entry::from_pb).collect::<Result<_, _>>()?,
            snapshot: m.snapshot.map(Snapshot::from_pb),
            context: m.context.unwrap_or_default(),
            responses: Vec::new(),
        })
    }
}

/// The type of a configuration change. The values match etcd's and differ from those of raft-rs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConfChangeKind {
    #[default]
    AddNode = 0,
    RemoveNode = 1,
    UpdateNode = 2,
    AddLearnerNode = 3,
}

/// A V1 configuration change, as stored in a log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChange {
    /// The request ID, which the proposer uses to wait for the result.
    pub id: u64,
    pub kind: ConfChangeKind,
    pub node_id: MemberId,
    /// The affected member, encoded as JSON.
    pub context: Bytes,
}

impl ConfChange {
    pub fn encode(&self) -> Vec<u8> {
        pb::ConfChange {
            id: (self.id != 0).then_some(self.id),
            r#type: Some(self.kind as i32),
            node_id: Some(self.node_id.0),
            context: (!self.context.is_empty()).then(|| self.context.clone()),
        }
        .encode_to_vec()
    }

    pub fn decode(bytes: Bytes) -> Result<ConfChange, Malformed> {
        let change = pb::ConfChange::decode(bytes)?;
        let kind = match change.r#type.unwrap_or(0) {
            0 => ConfChangeKind::AddNode,
            1 => ConfChangeKind::RemoveNode,
            2 => ConfChangeKind::UpdateNode,
            3 => ConfChangeKind::AddLearnerNode,
            other => return Err(Malformed(format!("unknown conf change type {other}"))),
        };

        Ok(ConfChange {
            id: change.id(),
            kind,
            node_id: MemberId(change.node_id()),
            context: change.context.unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_encoding_matches_go_etcd_3_7() {
        let e = Entry {
            term: Term(2),
            index: LogIndex(3),
            kind: EntryKind::Normal,
            data: Bytes::from_static(b"x"),
        };
        assert_eq!(e.encode(), [0x10, 2, 0x18, 3, 0x22, 1, b'x']);

        let noop = Entry { term: Term(2), index: LogIndex(4), ..Entry::default() };
        assert_eq!(noop.encode(), [0x10, 2, 0x18, 4]);

        let cc = Entry {
            term: Term(1),
            index: LogIndex(1),
            kind: EntryKind::ConfChange,
            data: Bytes::new(),
        };
        assert_eq!(cc.encode(), [0x08, 1, 0x10, 1, 0x18, 1]);

        assert_eq!(Entry::decode(e.encode().into()).unwrap(), e);
    }

    #[test]
    fn hard_state_encodes_zero_fields() {
        assert_eq!(
            HardState { term: Term(1), vote: MemberId::NONE, commit: LogIndex(1) }.encode(),
            [0x08, 1, 0x10, 0, 0x18, 1]
        );
    }

    #[test]
    fn conf_state_is_unpacked_with_auto_leave() {
        let c = ConfState { voters: vec![MemberId(1), MemberId(2)], ..ConfState::default() };
        assert_eq!(c.to_pb().encode_to_vec(), [0x08, 1, 0x08, 2, 0x28, 0]);
    }

    #[test]
    fn lineage_and_term_hash_use_fields_that_go_ignores() {
        let append = Message {
            kind: MessageType::MsgApp,
            lineage: Lineage(5),
            log_term_hash: 6,
            ..Message::default()
        };

        let wire = append.to_pb();
        assert_eq!(wire.vote, Some(5));
        assert_eq!(wire.reject_hint, Some(6));
        assert_eq!(Message::decode(append.encode().into()).unwrap(), append);
    }

    #[test]
    fn unknown_enum_values_are_rejected() {
        assert!(Message::decode(Bytes::from_static(&[0x08, 99])).is_err());
        assert!(ConfChange::decode(Bytes::from_static(&[0x10, 9])).is_err());
    }
}
