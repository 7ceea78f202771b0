//! Logs, counters and statistics. Nothing that the member decides depends on them.

pub mod actions;
pub mod activity;
pub mod connections;
pub mod event_log;
pub mod events;
pub mod rejections;
pub mod stats;
