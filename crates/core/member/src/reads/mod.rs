//! Reads and watches, which are served from a published state and need no log entry.

pub mod coalesce;
pub mod read;
pub mod read_index;
pub mod rewind;
pub mod watch;
pub mod watch_access;
