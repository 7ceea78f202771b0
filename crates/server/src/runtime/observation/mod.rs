//! What operators see of a member: log lines, metrics, traces and the audit log.

pub mod audit;
pub mod journal;
pub mod log_lines;
pub mod member_metrics;
pub mod request_steps;
pub mod slow_requests;
#[cfg_attr(not(feature = "trace-export"), path = "spans_disabled.rs")]
pub mod spans;
