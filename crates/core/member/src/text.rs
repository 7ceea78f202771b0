//! Text that log lines and errors share, formatted as in Go etcd.

use api::version::Version;
use std::time::Duration;

/// The error for a leadership transfer that did not finish (etcd `ErrTimeoutLeaderTransfer`).
pub(crate) const TRANSFER_TIMED_OUT: &str =
    "etcdserver: request timed out, leader transfer took too long";

/// Formats a member or cluster ID as etcd does.
pub(crate) fn hex(id: impl std::fmt::LowerHex) -> String {
    format!("{id:x}")
}

/// Formats a byte count in human-readable form, such as `2.1 GB`.
pub(crate) fn size_text(bytes: i64) -> String {
    gocompat::format_bytes(u64::try_from(bytes).unwrap_or(0))
}

/// Formats milliseconds as a Go duration, such as `1.5s`.
pub(crate) fn duration_text(ms: u64) -> String {
    gocompat::format_duration(Duration::from_millis(ms))
}

/// Formats a version without its patch level, such as `3.7`.
pub(crate) fn minor_text(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}
