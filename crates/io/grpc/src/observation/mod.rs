//! Records what clients do: metrics, tracing spans, logs, and the reports of the Usage service.
//!
//! The other stages report to this one. It never changes the outcome of a call.

pub(crate) mod call_metrics;
pub(crate) mod call_user;
pub(crate) mod clients;
pub(crate) mod header_log;
pub(crate) mod request_duration;
pub(crate) mod slow_log;
pub(crate) mod spans;
pub(crate) mod usage;
