//! The table of failpoints, each with its Go package.
//!
//! A `point!` whose name is not in the table does not compile. In the other direction,
//! `crates/cmd/etcd/tests/failpoints.rs` makes the server reach each entry. It finds those of
//! [`Kind::Unit`] by itself, while a new one of [`Kind::Text`] needs its own test.

/// The type of value that a failpoint's `return` action must carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// No value: a bare `return`.
    Unit,
    /// An error message: `return("text")`.
    Text,
}

/// The definition of a failpoint.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    /// Import path of the Go package that defines the same failpoint, or else of the one with the
    /// corresponding code. Before gofail 0.1.0, failpoints were named `package/name`, and that form
    /// is still accepted.
    pub package: &'static str,
    /// The failpoint's name, as gofail lists it.
    pub name: &'static str,
    /// The type of `return` value that the failpoint accepts.
    pub kind: Kind,
}

const BOLT: &str = "go.etcd.io/bbolt";
const LEASE: &str = "go.etcd.io/etcd/server/v3/lease";
const LEASEHTTP: &str = "go.etcd.io/etcd/server/v3/lease/leasehttp";
const MEMBERSHIP: &str = "go.etcd.io/etcd/server/v3/etcdserver/api/membership";
const RAFTHTTP: &str = "go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp";
const SERVER: &str = "go.etcd.io/etcd/server/v3/etcdserver";
const SNAP: &str = "go.etcd.io/etcd/server/v3/etcdserver/api/snap";
const V3RPC: &str = "go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc";
const STORAGE: &str = "go.etcd.io/etcd/server/v3/storage";
const BACKEND: &str = "go.etcd.io/etcd/server/v3/storage/backend";
const MVCC: &str = "go.etcd.io/etcd/server/v3/storage/mvcc";
const WAL: &str = "go.etcd.io/etcd/server/v3/storage/wal";

const fn unit(package: &'static str, name: &'static str) -> Point {
    Point { package, name, kind: Kind::Unit }
}

const fn text(package: &'static str, name: &'static str) -> Point {
    Point { package, name, kind: Kind::Text }
}

/// All failpoints in this build.
pub static POINTS: [Point; 54] = [
    unit(SERVER, "raftBeforeLeaderSend"),
    unit(SERVER, "raftBeforeFollowerSend"),
    unit(RAFTHTTP, "raftDropHeartbeat"),
    // Only oxetcd has `raftDropPipelinedAppResp`.
    unit(RAFTHTTP, "raftDropPipelinedAppResp"),
    unit(SERVER, "raftBeforeSave"),
    unit(SERVER, "raftAfterSave"),
    unit(SERVER, "raftBeforeSaveSnap"),
    unit(SERVER, "raftAfterSaveSnap"),
    unit(SERVER, "raftAfterWALRelease"),
    unit(SERVER, "raftBeforeAdvance"),
    unit(SERVER, "beforePublishing"),
    unit(SERVER, "beforeApplyOneEntryNormal"),
    unit(SERVER, "applyBeforeOpenSnapshot"),
    unit(SERVER, "applyAfterOpenSnapshot"),
    unit(SERVER, "raftBeforeApplySnap"),
    unit(SERVER, "raftAfterApplySnap"),
    unit(SNAP, "snapDBRenameBeforeDirSync"),
    text(SNAP, "snapDBDirSyncError"),
    unit(MEMBERSHIP, "afterIsMemberExist"),
    unit(LEASEHTTP, "beforeServeHTTPLeaseRenew"),
    unit(LEASEHTTP, "beforeLookupWhenForwardLeaseTimeToLive"),
    unit(SERVER, "beforeApplyOneConfChange"),
    unit(SERVER, "beforeLookupWhenLeaseTimeToLive"),
    unit(SERVER, "beforeRangeStreamChunk"),
    unit(V3RPC, "beforeSendWatchResponse"),
    unit(LEASE, "beforeCheckpointInLeaseRenew"),
    unit(STORAGE, "raftBeforeWALSaveSnaphot"),
    unit(WAL, "walBeforeSync"),
    unit(WAL, "walAfterSync"),
    unit(MVCC, "compactBeforeCommitScheduledCompact"),
    unit(MVCC, "compactAfterCommitScheduledCompact"),
    unit(MVCC, "compactAfterAcquiredBatchTxLock"),
    unit(MVCC, "compactBeforeCommitBatch"),
    unit(MVCC, "compactAfterCommitBatch"),
    unit(MVCC, "compactBeforeSetFinishedCompact"),
    unit(MVCC, "compactAfterSetFinishedCompact"),
    unit(BACKEND, "beforeStartDBTxn"),
    unit(BACKEND, "afterStartDBTxn"),
    unit(BACKEND, "beforeCommit"),
    unit(BACKEND, "afterCommit"),
    unit(BACKEND, "commitBeforePreCommitHook"),
    unit(BACKEND, "commitAfterPreCommitHook"),
    unit(BACKEND, "beforeWritebackBuf"),
    unit(BACKEND, "afterWritebackBuf"),
    unit(BACKEND, "defragBeforeCopy"),
    unit(BACKEND, "defragBeforeRename"),
    text(BACKEND, "defragOpenFileError"),
    text(BACKEND, "defragdbFail"),
    unit(BOLT, "beforeBucketPut"),
    unit(BOLT, "beforeSyncDataPages"),
    unit(BOLT, "beforeSyncMetaPage"),
    text(BOLT, "beforeWriteMetaError"),
    text(BOLT, "lackOfDiskSpace"),
    text(BOLT, "resizeFileError"),
];

/// Returns `name`, after checking that it is in [`POINTS`].
///
/// # Panics
/// Panics if no failpoint has this name. In a `const` block, that is a compile error.
pub const fn checked_name(name: &str) -> &str {
    let mut index = 0;
    while index < POINTS.len() {
        if crate::const_eq(POINTS[index].name, name) {
            return name;
        }
        index += 1;
    }
    panic!("unknown failpoint; add it to failpoint::POINTS");
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<&str> = POINTS.iter().map(|point| point.name).collect();
        assert_eq!(names.len(), POINTS.len());
    }

    #[test]
    fn every_failpoint_is_documented() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("README.md");
        let document = std::fs::read_to_string(path).expect("failed to read README.md");
        let missing: Vec<_> =
            POINTS.iter().filter(|p| !document.contains(&format!("`{}`", p.name))).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }
}
