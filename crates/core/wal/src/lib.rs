//! The write-ahead log (WAL) and raft snapshot (`.snap`) files, byte-compatible with Go etcd.
//!
//! ```text
//! segment = frame*                         name: %016x-%016x.wal = <sequence>-<first raft index>
//! frame   = length i64 LE | Record | 0..7 zero bytes      (8-aligned; low 56 bits: size of Record;
//!                                                          top byte: 0x80 | padding, or 0)
//! Record  = 1 type · 2 crc · 3 data        crc: CRC-32C over the data of all records so far
//! head    = crc, metadata, then snapshot{0,0} in the first segment or hard state in later ones
//! end     = a zero length, or the end of the file at a frame boundary
//! ```
//!
//! Invariants:
//!
//! - Records appended before a successful [`Wal::sync`] survive any crash, and replay returns only
//!   records that were appended.
//! - The tail of a reopened WAL is durable only after `Recovery::finish` has rewritten and synced
//!   it, because an earlier failed sync may have left clean pages in the page cache that never
//!   reached the disk.
//! - After a failed write or sync, every further call fails.
//! - With [`WalOptions::sync_tag`], the loss of synced records can be told from a torn write. See
//!   `durability.rs`.

mod durability;
mod error;
mod follow;
mod inspect;
mod lookup;
mod record;
mod replay;
mod salvage;
mod scrub;
mod segment;
pub mod snap;
mod writer;

pub use durability::Loss;
pub use error::WalError;
pub use follow::{Follower, Gap, read_metadata};
pub use inspect::{InspectedRecord, RecordContent, WalEnd, inspect};
pub use lookup::{Found, Lookup};
pub use replay::{Replay, exists, read_between, valid_snapshots};
pub use salvage::{Salvage, salvage};
pub use scrub::{ScrubOutcome, scrub};
pub use writer::{RECORD_OVERHEAD_BYTES, Recovery, TornRecord, Wal};

use api::pb::walpb;
use api::raft::{ConfState, Malformed};
use api::{LogIndex, LogPosition, Term};
use bytes::Bytes;
use prost::Message as _;

/// A position between two records, at which a later read can continue without a search. The default
/// is the start of the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bookmark {
    seq: u64,
    offset: u64,
    /// The running CRC, or 0 if it is unknown.
    crc: u32,
}

/// A WAL record that marks the position of a raft snapshot in the raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalSnapshot {
    pub index: LogIndex,
    pub term: Term,
    /// Cluster configuration at the snapshot. `None` only at index 0 and in WALs written before
    /// etcd 3.5.
    pub conf_state: Option<ConfState>,
}

impl WalSnapshot {
    /// Returns the term and index of the snapshot's last entry.
    pub fn position(&self) -> LogPosition {
        LogPosition { term: self.term, index: self.index }
    }

    fn encode(&self) -> Vec<u8> {
        let conf_state = self.conf_state.as_ref().map(ConfState::to_pb);
        walpb::Snapshot { index: Some(self.index.0), term: Some(self.term.0), conf_state }
            .encode_to_vec()
    }

    fn decode(bytes: Bytes) -> Result<WalSnapshot, Malformed> {
        let snapshot = walpb::Snapshot::decode(bytes)?;
        Ok(WalSnapshot {
            index: LogIndex(snapshot.index()),
            term: Term(snapshot.term()),
            conf_state: snapshot.conf_state.map(ConfState::from_pb),
        })
    }
}

/// Options for writing a WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// Preallocated size of a segment, in bytes. The first sync at or beyond this offset starts a
    /// new segment.
    pub segment_bytes: u64,
    /// Whether the first segment is preallocated in steps while the disk has ample space, so that a
    /// new cluster does not begin with two full segments. See [`Wal::grow`].
    pub starts_small: bool,
    /// Size of the append buffer, in bytes. A full buffer is written to the file without waiting
    /// for a sync.
    pub buffer_bytes: usize,
    /// A random number that turns on the recording of syncs, or `None` to write exactly the bytes
    /// that Go etcd writes. A WAL that already has a tag keeps it.
    pub sync_tag: Option<u32>,
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions {
            segment_bytes: 64_000_000,
            starts_small: false,
            buffer_bytes: 4 << 20,
            sync_tag: None,
        }
    }
}
