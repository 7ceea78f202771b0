//! The JSON formats of the side files, and of the [`Provenance`] that peers are told.
//!
//! A reader ignores unknown fields and gives missing ones their defaults, so a release may add a
//! field that older ones can do without. Any other change needs a new `version`. A file of a newer
//! version stops the start, because ignoring it would forget disputes and lost entries.

use super::history::{TERM_STARTS_MAX, TermStart};
use crate::{Dispute, Evidence, Fatal, Floor, History, Provenance, Rights};
use api::{Identity, Lineage, LogIndex, LogPosition, MemberId};
use disk::SharedDisk;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// Maximum size of a side file that is read, in bytes. A real one has a few kilobytes.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The version that this release writes, and the highest that it reads.
const VERSION: u32 = 1;

/// The reason why bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormatError {
    Damaged,
    /// They have this version, which is higher than any that this release reads.
    Newer(u32),
}

/// The result of reading a side file.
#[derive(Debug)]
pub(crate) enum Stored<T> {
    Missing,
    Damaged,
    Intact(T),
}

/// Reads the side file at `path` with `decode`.
///
/// # Errors
/// The disk failed, or a newer release has written the file in a format that this one lacks.
pub(crate) fn read<T>(
    disk: &SharedDisk,
    path: &Path,
    decode: impl Fn(&[u8]) -> Result<T, FormatError>,
) -> Result<Stored<T>, Fatal> {
    match disk.read(path, FILE_BYTES_MAX).map(|bytes| decode(&bytes)) {
        Ok(Ok(contents)) => Ok(Stored::Intact(contents)),
        Ok(Err(FormatError::Damaged)) => Ok(Stored::Damaged),
        Ok(Err(FormatError::Newer(version))) => Err(Fatal::Config(format!(
            "{} has format version {version}, but this release reads only version {VERSION}; run \
             the release that wrote it",
            path.display()
        ))),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Stored::Missing),
        Err(e) if e.kind() == io::ErrorKind::InvalidData => Ok(Stored::Damaged),
        Err(e) => Err(Fatal::reading(path, &e)),
    }
}

/// Durably replaces the side file at `path` with `contents`.
pub(crate) fn write(
    disk: &SharedDisk,
    path: &Path,
    contents: &impl Serialize,
) -> Result<(), Fatal> {
    disk.write_atomically(path, &encode(contents)).map_err(|e| Fatal::writing(path, &e))
}

/// Returns the JSON of `contents`, with the version as its first field.
pub(crate) fn encode(contents: &impl Serialize) -> Vec<u8> {
    #[derive(Serialize)]
    struct Versioned<T> {
        version: u32,
        #[serde(flatten)]
        contents: T,
    }

    let json = serde_json::to_vec_pretty(&Versioned { version: VERSION, contents });
    json.expect("all map keys are integers")
}

/// Durably removes the side file at `path`, if there is one.
pub(crate) fn remove(disk: &SharedDisk, path: &Path) -> Result<(), Fatal> {
    let result = match disk.remove_file(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| disk.sync_dir(disk::parent_dir(path))),
    };
    result.map_err(|e| Fatal::writing(path, &e))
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

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct ProvenanceV1 {
    version: u32,
    identity: Identity,
    lineage: Lineage,
    former_lineage: Lineage,
    term_starts: Vec<TermStart>,
    members: BTreeMap<MemberId, Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backend: Option<u64>,
    copied_at: LogIndex,
    vetted: BTreeMap<MemberId, LogIndex>,
    disputed: BTreeMap<MemberId, LogIndex>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    disputed_backends: BTreeMap<MemberId, u64>,
    vote_floor: LogPosition,

    // Peers are not told the rest.
    #[serde(skip_serializing_if = "Option::is_none")]
    forced_at: Option<LogIndex>,
    #[serde(skip_serializing_if = "Option::is_none")]
    is_forced: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fence: Option<Rights>,
    /// The rights of a member that began empty, which earlier releases would not accept in `fence`.
    #[serde(skip_serializing_if = "Option::is_none")]
    empty: Option<Rights>,
}

impl ProvenanceV1 {
    fn for_peers(provenance: &Provenance) -> ProvenanceV1 {
        let Provenance { identity, members, history, evidence, floor, .. } = provenance.clone();
        let disputes = || evidence.disputed.iter();

        ProvenanceV1 {
            version: VERSION,
            identity,
            lineage: history.lineage,
            former_lineage: history.former_lineage,
            term_starts: history.term_starts,
            members,
            backend: (evidence.backend > 0).then_some(evidence.backend),
            copied_at: evidence.copied_at,
            disputed: disputes().map(|(id, dispute)| (*id, dispute.index)).collect(),
            disputed_backends: disputes().filter_map(|(id, d)| Some((*id, d.backend?))).collect(),
            vetted: evidence.vetted,
            vote_floor: floor.position(),
            ..ProvenanceV1::default()
        }
    }

    /// Returns `None` if the result would violate an invariant.
    fn into_provenance(mut self) -> Option<Provenance> {
        // Keep only the newest terms, because a comparison takes quadratic time.
        self.term_starts.drain(..self.term_starts.len().saturating_sub(TERM_STARTS_MAX));
        let dispute =
            |(id, index)| (id, Dispute { index, backend: self.disputed_backends.remove(&id) });

        let provenance = Provenance {
            identity: self.identity,
            members: self.members,
            history: History {
                lineage: self.lineage,
                former_lineage: self.former_lineage,
                forced_at: self.forced_at.unwrap_or_default(),
                term_starts: self.term_starts,
            },
            evidence: Evidence {
                backend: self.backend.unwrap_or_default(),
                copied_at: self.copied_at,
                vetted: self.vetted,
                disputed: self.disputed.into_iter().map(dispute).collect(),
            },
            floor: Floor::at(self.vote_floor),
            rights: self.empty.or(self.fence).unwrap_or_default(),
            is_forced: self.is_forced.unwrap_or_default(),
        };
        provenance.is_valid().then_some(provenance)
    }

    fn encode(&self) -> Vec<u8> {
        with_checksum(&serde_json::to_string(self).expect("all map keys are integers"))
    }
}

/// Returns the contents of `member/provenance`: a line of JSON, and a line with its CRC-32C in
/// hexadecimal.
pub fn encode_provenance(provenance: &Provenance) -> Vec<u8> {
    let rights = provenance.rights;
    let file = ProvenanceV1 {
        vote_floor: provenance.floor.lost(),
        forced_at: Some(provenance.history.forced_at),
        is_forced: Some(provenance.is_forced),
        fence: (!rights.began_empty()).then_some(rights),
        empty: rights.began_empty().then_some(rights),
        ..ProvenanceV1::for_peers(provenance)
    };
    file.encode()
}

/// Returns the context of a `MsgSnap` from the member with `provenance`.
pub(crate) fn encode_snapshot_source(provenance: &Provenance) -> Vec<u8> {
    ProvenanceV1::for_peers(provenance).encode()
}

/// Parses `member/provenance`, or the context of a `MsgSnap`.
///
/// # Errors
/// The bytes are damaged, violate an invariant, or have a newer version.
pub fn decode_provenance(bytes: &[u8]) -> Result<Provenance, FormatError> {
    let json = without_checksum(bytes).ok_or(FormatError::Damaged)?;
    parse::<ProvenanceV1>(json.as_bytes())?.into_provenance().ok_or(FormatError::Damaged)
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

/// Encodes the provenance within a status, whose version is part of its URL path.
pub(super) mod in_status {
    use super::{Deserialize as _, Provenance, ProvenanceV1, Serialize as _};
    use serde::{Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(provenance: &Provenance, out: S) -> Result<S::Ok, S::Error> {
        ProvenanceV1::for_peers(provenance).serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Provenance, D::Error> {
        let provenance = ProvenanceV1::deserialize(input)?.into_provenance();
        provenance.ok_or_else(|| de::Error::custom("the provenance violates an invariant"))
    }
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
        let dispute = Dispute { index: LogIndex(5), backend: None };

        assert_eq!(provenance.evidence.disputed, [(MemberId(2), dispute)].into());
        assert_eq!(provenance.floor.position().index, LogIndex(8));
        assert_eq!(provenance.history.term_hash(api::Term(2)), 9);
    }

    #[test]
    fn provenance_that_violates_an_invariant_is_damaged() {
        let start = r#"{"first":{"term":2,"index":4},"hash":9}"#;
        let repeated_term = format!(r#"{{"term_starts":[{start},{start}]}}"#);

        for json in [&repeated_term, r#"{"forced_at":3}"#, r#"{"disputed":{"0":5}}"#] {
            assert_eq!(decode_provenance(&with_checksum(json)), Err(FormatError::Damaged));
        }
    }

    #[test]
    fn newer_version_is_not_taken_for_damage() {
        let json = r#"{"version":2,"disputed":"another shape","cause":7}"#;

        assert_eq!(decode_provenance(&with_checksum(json)), Err(FormatError::Newer(2)));
        assert_eq!(parse::<crate::repair::Restart>(json.as_bytes()), Err(FormatError::Newer(2)));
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
