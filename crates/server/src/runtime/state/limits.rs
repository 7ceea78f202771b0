//! The settings that requests and watches need.

use std::time::Duration;

/// Limits and intervals from the configuration.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The server-side request timeout (etcd `ReqTimeout`).
    pub timeout: Duration,
    /// The backend size quota in bytes.
    pub quota: i64,
    /// Duration above which applying an entry or executing a read is logged as slow
    /// (`--warning-apply-duration`).
    pub slow_apply: Duration,
    /// Maximum request size in bytes. It also sets the target size of each RangeStream response
    /// message.
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction. Nested transactions count against their
    /// parent's limit.
    pub max_txn_ops: usize,
    /// Interval between watch progress notifications.
    pub progress_interval_ms: u64,
}
