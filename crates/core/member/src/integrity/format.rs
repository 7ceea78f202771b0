//! The JSON formats in which a [`Provenance`] and a [`Restart`] are stored and sent.
//!
//! Each format has its own type, so that a change to the types in memory cannot change it. A reader
//! ignores unknown fields and gives missing ones their defaults, so a release may add a field that
//! older ones can do without. Any other change needs a new `version`. A file of a newer version
//! stops the start, because ignoring it would forget disputes and lost entries.

use super::history::{TERM_STARTS_MAX, TermStart};
use crate::repair::{Restart, RestartCause};
use crate::{Divergence, Evidence, Fatal, Fence, Floor, History, Provenance};
use api::{Identity, Lineage, LogIndex, LogPosition, MemberId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The version that this release writes, and the highest that it reads.
pub(crate) const VERSION: u32 = 1;

/// The reason why bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormatError {
    Damaged,
    /// They have this version, which is higher than any that this release reads.
    Newer(u32),
}

/// Returns the error for the file at `path`, which has a newer `version`.
pub(crate) fn newer_file(path: &Path, version: u32) -> Fatal {
    Fatal::Config(format!(
        "{} has format version {version}, but this release reads only version {VERSION}; run the \
         release that wrote it",
        path.display()
    ))
}

/// Parses `json` unless it has a newer version, whose other fields may have any shape.
pub(crate) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, FormatError> {
    #[derive(Deserialize)]
    struct Header {
        #[serde(default)]
        version: u32,
    }

    let header: Header = serde_json::from_slice(json).map_err(|_| FormatError::Damaged)?;
    if header.version > VERSION {
        return Err(FormatError::Newer(header.version));
    }
    serde_json::from_slice(json).map_err(|_| FormatError::Damaged)
}

#[derive(Serialize, Deserialize)]
struct TermStartV1 {
    first: LogPosition,
    hash: u32,
}

fn encode_term_starts(history: &History) -> Vec<TermStartV1> {
    let encode = |start: &TermStart| TermStartV1 { first: start.first, hash: start.hash };
    history.term_starts.iter().map(encode).collect()
}

/// Keeps only the newest terms, because a comparison takes quadratic time.
fn decode_history(lineage: Lineage, starts: &[TermStartV1]) -> History {
    let newest = &starts[starts.len().saturating_sub(TERM_STARTS_MAX)..];
    let decode = |start: &TermStartV1| TermStart { first: start.first, hash: start.hash };

    let mut history = History::new(lineage);
    history.term_starts = newest.iter().map(decode).collect();
    history
}

// ---- The file `member/provenance` ----

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct ProvenanceFileV1 {
    version: u32,
    identity: Identity,
    lineage: Lineage,
    former_lineage: Lineage,
    term_starts: Vec<TermStartV1>,
    members: BTreeMap<MemberId, Vec<String>>,
    copied_at: LogIndex,
    vetted: BTreeMap<MemberId, LogIndex>,
    disputed: BTreeMap<MemberId, LogIndex>,
    vote_floor: LogPosition,
    forced_at: LogIndex,
    is_forced: bool,
    #[serde(with = "FenceV1")]
    fence: Fence,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Fence", rename_all = "snake_case")]
enum FenceV1 {
    None,
    Called(MemberId),
    Recovered(MemberId),
    Overridden(MemberId),
}

/// Returns the contents of `member/provenance`: a line of JSON, and a line with its CRC-32C in
/// hexadecimal.
pub fn encode_provenance(provenance: &Provenance) -> Vec<u8> {
    let Evidence { copied_at, vetted, disputed } = provenance.evidence.clone();
    let file = ProvenanceFileV1 {
        version: VERSION,
        identity: provenance.identity,
        lineage: provenance.history.lineage,
        former_lineage: provenance.history.former_lineage,
        term_starts: encode_term_starts(&provenance.history),
        members: provenance.members.clone(),
        copied_at,
        vetted,
        disputed,
        vote_floor: provenance.floor.lost(),
        forced_at: provenance.history.forced_at,
        is_forced: provenance.is_forced,
        fence: provenance.fence,
    };

    let json = serde_json::to_string(&file).expect("all map keys are integers");
    with_checksum(&json)
}

/// Parses the result of [`encode_provenance`].
///
/// # Errors
/// The bytes are damaged, or have a newer version.
pub fn decode_provenance(bytes: &[u8]) -> Result<Provenance, FormatError> {
    let json = without_checksum(bytes).ok_or(FormatError::Damaged)?;
    let file: ProvenanceFileV1 = parse(json.as_bytes())?;
    let ProvenanceFileV1 { former_lineage, forced_at, copied_at, vetted, disputed, .. } = file;
    let history = decode_history(file.lineage, &file.term_starts);

    Ok(Provenance {
        identity: file.identity,
        members: file.members,
        history: History { former_lineage, forced_at, ..history },
        evidence: Evidence { copied_at, vetted, disputed },
        floor: Floor::at(file.vote_floor),
        fence: file.fence,
        is_forced: file.is_forced,
    })
}

pub(crate) fn with_checksum(json: &str) -> Vec<u8> {
    let checksum = crc32c::crc32c(json.as_bytes());
    format!("{json}\n{checksum:08x}\n").into_bytes()
}

pub(crate) fn without_checksum(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (json, checksum) = text.trim_end().rsplit_once('\n')?;
    let checksum = u32::from_str_radix(checksum, 16).ok()?;

    (checksum == crc32c::crc32c(json.as_bytes())).then_some(json)
}

// ---- What peers are told, in a status and with a database snapshot ----

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PeerProvenanceV1 {
    version: u32,
    identity: Identity,
    lineage: Lineage,
    former_lineage: Lineage,
    term_starts: Vec<TermStartV1>,
    members: BTreeMap<MemberId, Vec<String>>,
    copied_at: LogIndex,
    vetted: BTreeMap<MemberId, LogIndex>,
    disputed: BTreeMap<MemberId, LogIndex>,
    vote_floor: LogPosition,
}

impl PeerProvenanceV1 {
    fn new(provenance: &Provenance) -> PeerProvenanceV1 {
        let Evidence { copied_at, vetted, disputed } = provenance.evidence.clone();

        PeerProvenanceV1 {
            version: VERSION,
            identity: provenance.identity,
            lineage: provenance.history.lineage,
            former_lineage: provenance.history.former_lineage,
            term_starts: encode_term_starts(&provenance.history),
            members: provenance.members.clone(),
            copied_at,
            vetted,
            disputed,
            vote_floor: provenance.floor.position(),
        }
    }

    fn into_provenance(self) -> Provenance {
        let PeerProvenanceV1 { former_lineage, copied_at, vetted, disputed, .. } = self;
        let history = decode_history(self.lineage, &self.term_starts);

        Provenance {
            identity: self.identity,
            members: self.members,
            history: History { former_lineage, ..history },
            evidence: Evidence { copied_at, vetted, disputed },
            floor: Floor::at(self.vote_floor),
            ..Provenance::default()
        }
    }
}

/// Returns the context of a `MsgSnap` from the member with `provenance`.
pub(crate) fn encode_snapshot_source(provenance: &Provenance) -> Vec<u8> {
    let message = PeerProvenanceV1::new(provenance);
    let json = serde_json::to_string(&message).expect("all map keys are integers");
    with_checksum(&json)
}

/// Parses the context of a `MsgSnap`. Returns `None` if it is empty, as Go etcd's is, or invalid.
pub(crate) fn decode_snapshot_source(context: &[u8]) -> Option<Provenance> {
    let json = without_checksum(context)?;
    parse(json.as_bytes()).ok().map(PeerProvenanceV1::into_provenance)
}

/// Encodes the provenance within a status, whose version is part of its URL path.
pub(super) mod in_status {
    use super::{Deserialize as _, PeerProvenanceV1, Provenance, Serialize as _};
    use serde::{Deserializer, Serializer};

    pub fn serialize<S: Serializer>(provenance: &Provenance, out: S) -> Result<S::Ok, S::Error> {
        PeerProvenanceV1::new(provenance).serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Provenance, D::Error> {
        PeerProvenanceV1::deserialize(input).map(PeerProvenanceV1::into_provenance)
    }
}

// ---- The file `member/quarantine` ----

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct RestartFileV1 {
    version: u32,
    reason: String,
    cause: CauseV1,
    applied: LogIndex,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum CauseV1 {
    #[default]
    Damaged,
    Diverged {
        index: LogIndex,
        digest: u64,
        witnesses: BTreeSet<MemberId>,
    },
    Stale(LogPosition),
    #[serde(alias = "rejoining")]
    Resyncing(LogPosition),
    Undone,
}

pub(crate) fn encode_restart(restart: &Restart) -> Vec<u8> {
    let cause = match restart.cause.clone() {
        RestartCause::Damaged => CauseV1::Damaged,
        RestartCause::Diverged(Divergence { index, digest, witnesses }) => {
            CauseV1::Diverged { index, digest, witnesses }
        }
        RestartCause::Stale(floor) => CauseV1::Stale(floor),
        RestartCause::Resyncing(floor) => CauseV1::Resyncing(floor),
        RestartCause::Undone => CauseV1::Undone,
    };

    let reason = restart.reason.clone();
    let file = RestartFileV1 { version: VERSION, reason, cause, applied: restart.applied };
    serde_json::to_vec_pretty(&file).expect("the file has no maps")
}

pub(crate) fn decode_restart(json: &[u8]) -> Result<Restart, FormatError> {
    let file: RestartFileV1 = parse(json)?;

    let cause = match file.cause {
        CauseV1::Damaged => RestartCause::Damaged,
        CauseV1::Diverged { index, digest, witnesses } => {
            RestartCause::Diverged(Divergence { index, digest, witnesses })
        }
        CauseV1::Stale(floor) => RestartCause::Stale(floor),
        CauseV1::Resyncing(floor) => RestartCause::Resyncing(floor),
        CauseV1::Undone => RestartCause::Undone,
    };
    Ok(Restart { reason: file.reason, cause, applied: file.applied })
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"version":1,"identity":{"cluster_id":7,"member_id":1},
        "lineage":4294967298,"term_starts":[{"first":{"term":2,"index":4},"hash":9}],
        "disputed":{"2":5},"vote_floor":{"term":2,"index":8},"added_later":[true]}"#;

    #[test]
    fn unknown_and_missing_fields_lose_nothing() {
        let provenance = decode_provenance(&with_checksum(VERSION_1)).unwrap();

        assert_eq!(provenance.evidence.disputed, [(MemberId(2), LogIndex(5))].into());
        assert_eq!(provenance.floor.position().index, LogIndex(8));
        assert_eq!(provenance.history.term_hash(api::Term(2)), 9);
        assert_eq!(decode_snapshot_source(&with_checksum(VERSION_1)), Some(provenance));
    }

    #[test]
    fn newer_version_is_not_taken_for_damage() {
        let json = r#"{"version":2,"disputed":"another shape","cause":7}"#;

        assert_eq!(decode_provenance(&with_checksum(json)), Err(FormatError::Newer(2)));
        assert_eq!(decode_restart(json.as_bytes()), Err(FormatError::Newer(2)));
    }

    #[test]
    fn any_changed_byte_invalidates_the_provenance() {
        let provenance = decode_provenance(&with_checksum(VERSION_1)).unwrap();
        let bytes = encode_provenance(&provenance);
        assert_eq!(decode_provenance(&bytes), Ok(provenance));

        for at in 0..bytes.len() - 1 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode_provenance(&damaged), Err(FormatError::Damaged), "byte {at}");
        }
    }
}
