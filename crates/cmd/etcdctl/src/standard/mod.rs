//! The commands that Go's etcdctl has too, in one module per topic.
//!
//! Scripts depend on their output and exit codes, so Go's behavior is the specification here.

pub mod auth;
pub mod check;
pub mod cluster;
pub mod concurrency;
pub mod kv;
pub mod lease;
pub mod mirror;
pub mod snapshot;
mod targets;
pub mod txn;
pub mod watch;
