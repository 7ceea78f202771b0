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

use cli::{Call, Exit};

/// Returns exactly `N` positional arguments, or fails with the message `usage_error`.
pub fn exact_args<const N: usize>(call: &Call, usage_error: &str) -> Result<[String; N], Exit> {
    if call.args().len() != N {
        return Err(Exit::arguments(usage_error));
    }
    Ok(std::array::from_fn(|index| call.arg(index)))
}
