//! The formats and decisions of continuous backup: what to upload, what to delete, and what to
//! restore. It reaches the store through [`ObjectStore`] and files through [`disk::Disk`], so the
//! simulator runs all of it. The `oxetcd-backup` crate adds the providers, encryption and threads.
//!
//! A backup consists of [`Timeline`]s. Each holds database snapshots, and change files that cover
//! the positions between them. [`Record`]s say how the timelines are related.
//! `docs/formats/backup.md` describes the layout.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`names`], [`format`](mod@format) | The names and the contents of objects |
//! | `catalog`, `inventory` | What the names say about one timeline, and about all of them |
//! | `clock` | When a change was made, given that a clock may be wrong |
//! | [`upload`] | Which timeline a cluster writes, and what it uploads, checks and deletes |
//! | [`restore`], [`output`] | Rebuilds a database, and makes it a snapshot or a data directory |
//!
//! Invariants:
//!
//! * A restore reaches exactly the requested state, or fails.
//! * Only one running cluster writes a timeline. A process that may be a copy must claim a new one,
//!   and the original can object.
//! * No decision about the order of changes or timelines depends on a clock.
//! * An uploader reports an age of zero only if a restore of the latest state would succeed.

mod catalog;
mod clock;
mod error;
pub mod format;
mod inventory;
pub mod names;
mod object_store;
pub mod output;
pub mod restore;
mod sim;
pub mod upload;

pub use catalog::{Catalog, Kind, Link, Object, Plan, Timeline, Window};
pub use clock::{Now, Period, TimeRange};
pub use error::Error;
pub use inventory::{Claim, Inventory, Promotion, Record, Role, Succession};
pub use object_store::{Contents, ObjectStore};
pub use sim::SimStore;
