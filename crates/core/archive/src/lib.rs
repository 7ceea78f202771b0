//! The formats and decisions of continuous backup: what to upload, what to delete, and what to
//! restore. It reaches the store through [`ObjectStore`] and files through [`disk::Disk`], so the
//! simulator runs all of it. The `oxetcd-backup` crate adds the providers, encryption and threads.
//!
//! Snapshots and change files name the [`State`]s that they lead to. Those of one raft term form a
//! [`Timeline`], and [`Link`]s join timelines into histories. Nothing keeps two clusters from
//! writing to one URL: a fork shows as two tips in the [`Graph`]. `docs/reference/backup-format.md`
//! describes the layout.
//!
//! | Module | Purpose |
//! |---|---|
//! | `state`, `record`, [`names`], [`format`](mod@format) | The names and the contents of objects |
//! | `inventory`, `catalog`, `graph` | What the names say about one raft log, and about all |
//! | [`legacy`] | The records of release 0.1.0 |
//! | `clock` | When a change was made, given that a clock may be wrong |
//! | [`upload`] | What a member uploads, links, checks and deletes |
//! | [`restore`], [`output`] | Rebuilds a database, and makes it a snapshot or a data directory |
//!
//! Invariants:
//!
//! * A restore reaches exactly the requested state, or fails.
//! * The latest state has every uploaded change that no operator has chosen to drop.
//! * No decision about the order of changes or timelines depends on a clock.
//! * An uploader reports an age of zero only if a restore of the latest state would succeed.

mod catalog;
mod clock;
mod error;
pub mod format;
mod graph;
mod inventory;
pub mod legacy;
pub mod names;
mod object_store;
pub mod output;
mod record;
pub mod restore;
mod sim;
mod state;
pub mod upload;

pub use catalog::{Catalog, Kind, Object, Parent, Plan, Timeline, Window};
pub use clock::{Now, Period, TimeRange};
pub use error::Error;
pub use graph::{Graph, Links, Past, Role};
pub use inventory::Inventory;
pub use object_store::{Contents, ObjectStore};
pub use record::{Link, LinkKind, Promotion, Record, RestorePoint};
pub use sim::SimStore;
pub use state::{Secret, Stamp, State};
