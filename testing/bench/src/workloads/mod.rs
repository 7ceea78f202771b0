//! The benchmark workloads. Each module defines the requests to send and how to validate the
//! responses.

pub mod kv;
pub mod lease;
pub mod watch;
