//! Drives raft: messages, the `Ready` loop, apply, and the database snapshots that replace a log.

pub mod apply;
pub mod catch_up;
pub mod health;
pub mod incoming;
pub mod install;
pub mod leadership;
pub mod log_retention;
pub mod outgoing_snapshots;
pub mod peers;
pub mod priority;
pub mod probation;
pub mod ready;
pub mod wal_sync;
