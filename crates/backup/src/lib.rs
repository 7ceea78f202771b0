//! Continuous backup to an object store, and point-in-time restore.
//!
//! [`member::backup`] decides what to upload and what can be restored. This crate does the I/O:
//!
//! | Module | Purpose |
//! |---|---|
//! | [`names`], [`format`](mod@format) | Object names and contents (`docs/formats/backup.md`) |
//! | [`repository`] | Lists, reads and writes objects in S3, GCS, Azure or a directory |
//! | [`upload`] | Runs the tasks of an uploader |
//! | [`external`] | Feeds an uploader from the client API of any etcd |
//! | [`restore`] | Rebuilds the database at a revision or time |
//! | [`output`] | Creates a snapshot file or a data directory from that database |
//!
//! All functions block, except for those in [`external`].

mod error;
pub mod external;
pub mod format;
pub mod names;
pub mod output;
mod provider;
pub mod repository;
pub mod restore;
pub mod upload;

pub use error::Error;
pub use member::backup::{Catalog, Object, Target, Timeline, Window};
pub use provider::parse_url;
pub use repository::Repository;

/// Returns the current Unix time in milliseconds.
pub fn unix_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)
}

/// Returns a random number from the OS.
fn random() -> Result<u64, Error> {
    getrandom::u64().map_err(|e| Error::Local(format!("failed to get a random number: {e}")))
}
