//! The replicated state machine. Applies committed raft entries and publishes the results to
//! readers and watchers.
//!
//! ```text
//! entry ─► apply ─► key index + overlay of changes
//!                     ├── publish ─► Applied (immutable) + Change per revision ─► watch
//!                     └── freeze ─► Flush (one backend transaction, with compaction deletes)
//! ```
//!
//! Each module imports only from those above it in this table, which `cargo xtask tidy` checks.
//!
//! | Module | Subject |
//! |---|---|
//! | `error`, `tree` | The error type, and a copy-on-write tree |
//! | `index` | The revisions of each key, in memory |
//! | `backend` | The database file, its overlay, and the index checkpoint |
//! | `auth` | Users, roles and permissions |
//! | `state` | What is published: [`Applied`] and [`Change`] |
//! | `usage` | Stored bytes, memory and counters |
//! | `read` | Ranges and compares |
//! | `digest` | Hashes and digests that compare two states |
//! | `v2` | What remains of etcd's v2 store |
//! | `prepare` | The work on a write before it is applied |
//! | `store` | The mutable [`Store`]: open, flush, compaction and defragmentation |
//! | `apply` | What each committed entry changes |
//! | `lessor`, `watch` | Lease deadlines and watchers, which follow the results of apply |
//!
//! Invariants:
//!
//! - The backend contents and HashKV results are identical to Go etcd's.
//! - The effect of an entry depends only on the entry and the current state.
//! - The consistent index is written in the same backend transaction as the effects of its entry.

mod apply;
pub mod auth;
mod backend;
mod digest;
mod error;
mod index;
pub mod lessor;
mod prepare;
mod read;
mod state;
mod store;
mod tree;
mod usage;
mod v2;
pub mod watch;

pub use apply::{ApplyResult, AssignedToken, ConfChangeResult, Effect, Reply};
pub use backend::checkpoint::CheckpointOptions;
pub use backend::offline::{read_changing_pages, read_commit_id, read_consistent_index};
pub use backend::schema::{FORMER_TERMS, RESTORED_FROM};
pub use backend::{
    CancelCheck, ChangeContext, Downgrade, Member, capture, member_json, offline, promotion_json,
};
pub use bolt::{DbSnapshot, ReclaimCursor, YieldHook};
pub use digest::{BufferedCrc, Conflict, ConflictError, Digests};
pub use error::Error;
pub use index::StoredValue;
pub use prepare::{
    CheckedEntry, InvalidEntry, Prefetch, PreparedValues, check_entry, is_v2, min_etcd_version,
    validate,
};
pub use read::{
    Cost, EncodedRange, Estimator, RangeCursor, RangeOutput, RangeStream, StatePin, StatePins,
};
pub use state::{Applied, Change, Event, KvHash, Lease, MemoryLimits, Prev, Published};
pub use store::{
    CompactionPhase, Defragment, Flush, Options, REVISION_MAX, Reclaim, Store, SweepLimit,
    SweepResult, Writer,
};
pub use usage::{Counts, KeySize, Kind, SizeTally, StoredSize, TTL_BOUNDS};
pub use v2::{V2Data, v2_snapshot_json};
pub use watch::{EventVisitor, History};
