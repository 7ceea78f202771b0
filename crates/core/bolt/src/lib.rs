//! The storage backend: an implementation of bbolt's file format (version 2) that does not use
//! `mmap`.
//!
//! ```text
//! page 0, 1   meta pages: the valid one with the higher txid is current
//! page 2..    B+tree pages, each with a 16-byte header and optional overflow pages
//! hwm         high-water mark: the first page never allocated; the rest is preallocated space
//! ```
//!
//! Invariants:
//! * There is one writer. A commit writes new pages, syncs, writes one meta page and syncs again.
//!   The other meta page remains as a fallback.
//! * A page freed by transaction `t` is reused only when no open view is older than `t`.
//! * As in Go etcd, the freelist is not persisted. It is rebuilt on open by walking the tree.
//! * All data read from the file is validated, and optionally verified against [`Checksums`].
//!   [`Error::Corrupt`] gives the page, the offset in the page and the problem.
//! * Reads use `pread` through a size-limited page cache, so a bad sector causes an error instead
//!   of a signal.

mod allocation;
mod cache;
mod check;
mod checksum;
mod cpu_cache;
mod db;
mod error;
mod freelist;
mod node;
mod page;
mod read_ahead;
mod reclaim;
mod scan;
mod snapshot;
mod sync;
mod tx;
mod view;

pub use allocation::{Allocation, CommitId, FreePages};
pub use check::PairVisitor;
pub use checksum::Checksums;
pub use cpu_cache::preload;
pub use db::{Db, Options};
pub use error::Error;
pub use node::Fill;
pub use read_ahead::READ_AHEAD_KEYS;
pub use reclaim::ReclaimCursor;
pub use snapshot::DbSnapshot;
pub use tx::{Copier, CopyCursor, WriteTx};
pub use view::{Element, Range, ScanReader, View};

/// Callback that background work invokes after each small step, with the number of bytes processed.
/// It may block to yield to foreground requests.
pub type YieldHook<'a> = &'a dyn Fn(usize);
