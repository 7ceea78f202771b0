//! Writes the WAL and the backend, and keeps both within the disk and the quota.

pub mod autocompact;
pub mod backend_writer;
pub mod compaction;
pub mod disk_monitor;
pub mod disk_space;
pub mod flush;
pub mod flush_job;
pub mod layout;
pub mod quota;
pub mod raft_snapshots;
pub mod revision_ages;
pub mod upkeep;
pub mod wal_writer;
