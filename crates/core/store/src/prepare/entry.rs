//! Decoding and validation of raft log entries.

use super::prefetch::Prefetch;
use super::values::PreparedValues;
use crate::backend::ChangeContext;
use crate::error::Error;
use crate::usage::Kind;
use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind, Entry, EntryKind};
use api::version::Version;
use api::wire::DecodeError;
use api::{MemberId, wire};

/// The reason why this release cannot apply a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidEntry {
    /// The data is neither a v3 request nor a v2 request.
    Undecodable(DecodeError),
    /// The request has neither a header nor an ID.
    MissingHeader,
    /// The request is of no type that this release knows.
    UnknownRequest,
    /// The membership change is malformed; the text says how.
    ConfChange(String),
}

impl std::fmt::Display for InvalidEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            InvalidEntry::Undecodable(e) => write!(f, "the request cannot be decoded: {e}"),
            InvalidEntry::MissingHeader => f.write_str("the request has no header"),
            InvalidEntry::UnknownRequest => {
                f.write_str("the request type is unknown; a newer etcd may have written it")
            }
            InvalidEntry::ConfChange(cause) => {
                write!(f, "the membership change is invalid: {cause}")
            }
        }
    }
}

impl std::error::Error for InvalidEntry {}

impl InvalidEntry {
    /// Returns the error for an invalid entry that is committed. The member must stop, because
    /// skipping the entry could make its state differ from that of the other members.
    pub(crate) fn in_log(self, entry: &Entry) -> Error {
        Error::Fatal(format!(
            "cannot apply log entry {}: {self}; replace this member, or restore the cluster from \
             a snapshot if every member reports this error",
            entry.index
        ))
    }
}

/// The work for a valid entry that can be done before it is applied.
#[derive(Debug, Default)]
pub struct CheckedEntry {
    pub prefetch: Prefetch,
    pub values: PreparedValues,
}

/// Checks that this release can apply an entry. The result depends only on the entry, not on the
/// state of the store.
///
/// A member checks the entries that its peers send before it appends them to its log, because a
/// committed entry that cannot be applied stops the member at every start.
///
/// # Errors
/// Returns the reason why the entry cannot be applied. Go members panic when they apply such an
/// entry.
pub fn check_entry(entry: &Entry) -> Result<CheckedEntry, InvalidEntry> {
    match entry.kind {
        EntryKind::Normal if entry.data.is_empty() => Ok(CheckedEntry::default()),
        EntryKind::Normal => {
            let request = decode_request(entry)?;
            if !is_known(&request) {
                return Err(InvalidEntry::UnknownRequest);
            }

            let values = PreparedValues::new(&request, entry.data.len());
            Ok(CheckedEntry { prefetch: Prefetch::for_entry(&request), values })
        }
        EntryKind::ConfChange => {
            check_conf_change(entry).map_err(InvalidEntry::ConfChange)?;
            Ok(CheckedEntry::default())
        }
        EntryKind::ConfChangeV2 => Err(InvalidEntry::ConfChange(
            "the entry is a ConfChangeV2 (joint consensus), which etcd never writes".into(),
        )),
    }
}

/// Returns whether the request has a field that `Store::dispatch` acts on.
fn is_known(r: &pb::InternalRaftRequest) -> bool {
    // Go etcd's metrics have no name for the last two.
    Kind::of(r) != Kind::Unknown || r.downgrade_version_test.is_some() || r.auth_status.is_some()
}

fn check_conf_change(entry: &Entry) -> Result<(), String> {
    let change = ConfChange::decode(entry.data.clone()).map_err(|e| e.to_string())?;
    if change.kind == ConfChangeKind::RemoveNode {
        return Ok(());
    }

    let context: ChangeContext =
        serde_json::from_slice(&change.context).map_err(|e| e.to_string())?;
    if context.member.id != change.node_id {
        return Err(format!(
            "the conf change is for member {:x}, but its context describes member {:x}",
            change.node_id, context.member.id
        ));
    }

    match change.kind {
        ConfChangeKind::AddNode | ConfChangeKind::AddLearnerNode
            if change.node_id == MemberId::NONE =>
        {
            Err("the conf change adds a member with the reserved ID 0".into())
        }
        ConfChangeKind::AddLearnerNode if context.is_promote => {
            Err("the conf change adds a learner but is marked as a promotion".into())
        }
        _ => Ok(()),
    }
}

/// Decodes the request of a normal entry. A v2 request, which etcd 3.5 and earlier wrote, is
/// translated to its v3 equivalent. A v3 request has a header; a v2 request names its method in
/// field 2, which v3 requests do not use.
pub fn decode_request(entry: &Entry) -> Result<pb::InternalRaftRequest, InvalidEntry> {
    match wire::decode_entry(&entry.data) {
        Ok(request) if request.header.is_some() => Ok(request),
        decoded => match (crate::v2::translate(&entry.data), decoded) {
            (Some(translated), _) => Ok(translated),
            // Accept a request without a header if it has an ID, because etcd 3.0 pre-releases put
            // the ID in the request itself.
            (None, Ok(request)) if request.id != 0 => Ok(request),
            (None, Ok(_)) => Err(InvalidEntry::MissingHeader),
            (None, Err(e)) => Err(InvalidEntry::Undecodable(e)),
        },
    }
}

/// Returns whether the entry holds a request in the v2 format, which etcd 3.5 and earlier wrote.
pub fn is_v2(entry: &Entry) -> bool {
    let is_v3 = wire::decode_entry(&entry.data).is_ok_and(|request| request.header.is_some());
    entry.kind == EntryKind::Normal && !is_v3 && crate::v2::translate(&entry.data).is_some()
}

/// Returns the oldest etcd version that can apply the entry, or `None` if the entry names an
/// invalid version.
///
/// The only request newer than 3.5 is `DowngradeVersionTest` of 3.6, which can name a still newer
/// version (etcd `wal/version.go`).
pub fn min_etcd_version(entry: &Entry) -> Option<Version> {
    let request = match entry.kind {
        EntryKind::Normal => wire::decode_entry(&entry.data).unwrap_or_default(),
        EntryKind::ConfChange | EntryKind::ConfChangeV2 => pb::InternalRaftRequest::default(),
    };

    let minor = |minor| Version { major: 3, minor, patch: 0 };
    match request.downgrade_version_test {
        None => Some(minor(5)),
        Some(mark) => Version::parse(&mark.ver).map(|named| named.max(minor(6))),
    }
}
