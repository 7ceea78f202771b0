//! The index checkpoint: a side file that lets a member start without reading its whole database.
//!
//! The file holds a *base*, which is a copy of the key index, the record table and the freelist as
//! of one backend commit. A *journal* follows, with what each later commit changed. Values are not
//! included. Once the journal has grown to a quarter of the base, a new file replaces the old one.
//!
//! The file is only a cache, and Go etcd ignores it. Invariants:
//!
//! * It is used only if it contains the backend's last commit (see [`bolt::CommitId`]); a later
//!   frame is ignored. After another program has written to the backend, the member reads all
//!   records instead.
//! * A commit's journal frame is durable before the commit is, so a crash leaves the file usable.
//! * No failure to read or write it stops the member.
//!
//! # Format
//!
//! ```text
//! file     frame*
//! frame    payload length, u64 LE │ CRC, u32 LE │ payload, whose first byte is its type
//!
//! KEYS     (length of prefix shared with the previous key │ rest of key │ history │ lease)*
//! RECORDS  (packed chunk of the record table)*
//! END      revision │ revs that an unfinished compaction removed from the index
//! COMMIT   txid │ fingerprint │ is complete │ allocated runs │ freed runs │ compaction revision
//!          │ deleted revs │ (packed record │ key │ item │ lease)*
//! ```
//!
//! The frames come in this order, and END closes the base. Numbers are varints. Byte strings and
//! lists start with their length. Each CRC-32C covers the format version and all payloads so far.
//! An *item* is one revision of a key, and a *history* is all of them. A *run* is a range of page
//! IDs. [`bolt::Allocation`] describes the first five fields of COMMIT.

mod format;
mod load;
mod writer;

pub(crate) use format::Changes;
pub(crate) use load::load;
pub(crate) use writer::Checkpointer;

use std::path::PathBuf;

/// Configuration of the index checkpoint, a side file that shortens the start of a large member.
#[derive(Clone, Debug)]
pub struct CheckpointOptions {
    pub path: PathBuf,
    /// Size of the backend's pages in use, in bytes, from which a checkpoint is kept.
    pub min_db_bytes: u64,
    /// Number of bytes of a new checkpoint that each flush writes. The journal may always grow to
    /// this size before the checkpoint is replaced.
    pub slice_bytes: usize,
    /// Free disk space, in bytes, below which the checkpoint is deleted to leave space for writes.
    pub min_free_bytes: u64,
}
