//! The decisions of continuous backup: what to upload, what to delete, and what can be restored.
//! The `oxetcd-backup` crate does the I/O. `docs/formats/backup.md` describes the layout.
//!
//! The backup of one cluster is a [`Timeline`]: a directory of database snapshots, and of change
//! files that each cover an interval of positions. Every member buffers its recent changes and runs
//! an [`Uploader`]. Normally only the leader's uploads anything.
//!
//! Invariants:
//!
//! * Only applied entries are uploaded, and change files may overlap. Members therefore need no
//!   lock: a deposed leader can only duplicate work.
//! * A member writes only to a timeline that it created, or in which it has found a point of its
//!   own history. It leaves a timeline that contradicts its history. The cluster ID would not
//!   suffice, because all clusters with the same flags share it.
//! * The buffer is bounded. If it overflows, a new snapshot ends the gap.

mod buffer;
mod catalog;
mod uploader;

pub use buffer::TimedDelta;
pub(crate) use catalog::related_cluster_id;
pub use catalog::{Catalog, Object, Plan, Target, Timeline, Window, revision_after_restore};
pub use uploader::{Config, ListRequest, Listing, Now, Outcome, Task, Uploader};
