//! Logs, counters and statistics. Nothing that the member decides depends on them.

pub mod actions;
pub mod activity;
pub mod events;
pub mod stats;
pub mod timeline;
