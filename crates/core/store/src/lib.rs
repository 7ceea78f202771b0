//! The replicated state machine. Applies committed raft entries and publishes the results to
//! readers and watchers.
//!
//! ```text
//! entry ─► apply ─► key index + overlay of changes
//!                     ├── publish ─► Applied (immutable) + Change per revision ─► watch
//!                     └── freeze ─► Flush (one backend transaction, with compaction deletes)
//! ```
//!
//! Invariants:
//!
//! - The backend contents and HashKV results are identical to Go etcd's.
//! - The effect of an entry depends only on the entry and the current state.
//! - The consistent index is written in the same backend transaction as the effects of its entry.

mod applied;
mod apply;
mod attached;
pub mod auth;
mod backend;
pub mod capture;
mod change;
mod checkpoint;
mod compaction;
mod compare;
mod conflict;
mod counts;
mod data_digest;
mod defrag;
mod digest;
mod encoded;
mod entry;
mod error;
mod hash;
mod history;
mod index;
mod key_history;
pub mod lessor;
mod members;
mod memory;
pub mod offline;
mod packed;
mod pins;
mod prefetch;
mod published;
mod quick;
mod range;
mod range_stream;
mod records;
mod response_limit;
mod restore;
mod schema;
mod size_tally;
mod sizes;
mod space;
mod spans;
mod store;
mod tree;
mod v2;
mod v2_data;
pub mod validate;
mod values;
mod verify;
pub mod watch;
mod wheel;

pub use applied::{Applied, Lease};
pub use apply::{ApplyResult, AssignedToken, ConfChangeResult, Effect, Reply};
pub use backend::CancelCheck;
pub use bolt::{DbSnapshot, ReclaimCursor, YieldHook};
pub use change::{Change, Event, EventVisitor, History, Prev, StoredValue};
pub use checkpoint::CheckpointOptions;
pub use compaction::{CompactionPhase, SweepLimit, SweepResult};
pub use conflict::{Conflict, ConflictError};
pub use counts::{Counts, Kind, TTL_BOUNDS};
pub use defrag::Defragment;
pub use digest::Digests;
pub use encoded::{EncodedRange, RangeCursor, RangeOutput};
pub use entry::{CheckedEntry, InvalidEntry, check_entry, is_v2, min_etcd_version};
pub use error::Error;
pub use hash::{BufferedCrc, KvHash};
pub use members::{ChangeContext, Downgrade, Member, member_json, promotion_json};
pub use memory::{Cost, Estimator, MemoryLimits};
pub use pins::{StatePin, StatePins};
pub use prefetch::Prefetch;
pub use published::Published;
pub use range_stream::RangeStream;
pub use schema::{FORMER_TERMS, RESTORED_FROM};
pub use size_tally::{KeySize, SizeTally};
pub use sizes::StoredSize;
pub use space::Reclaim;
pub use store::{Flush, Options, REVISION_MAX, Store, Writer};
pub use store::{read_changing_pages, read_commit_id, read_consistent_index};
pub use v2::v2_snapshot_json;
pub use v2_data::V2Data;
pub use values::PreparedValues;
