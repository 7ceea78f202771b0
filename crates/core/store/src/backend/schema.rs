//! Backend bucket and key names (`server/storage/schema/bucket.go` in Go etcd), and the encoding of
//! revision keys.

use crate::index::Rev;
use api::Revision;

pub const ALARM: &str = "alarm";
/// The value of a NOSPACE alarm that oxetcd has raised. Go etcd reads only the keys of alarms.
pub const AUTOMATIC_ALARM: &str = "automatic";
pub const AUTH: &str = "auth";
pub const AUTH_ROLES: &str = "authRoles";
pub const AUTH_USERS: &str = "authUsers";
pub const CLUSTER: &str = "cluster";
pub const KEY: &str = "key";
pub const LEASE: &str = "lease";
pub const MEMBERS: &str = "members";
pub const MEMBERS_REMOVED: &str = "members_removed";
pub const META: &str = "meta";
/// All buckets, in the sorted order in which the backend stores them.
pub const BUCKETS: [&str; 10] =
    [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, CLUSTER, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META];

pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub const TERM: &[u8] = b"term";
pub const CONF_STATE: &[u8] = b"confState";
pub const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
pub const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
pub const STORAGE_VERSION: &[u8] = b"storageVersion";
/// The key in `meta` with the terms of the log from which this cluster was recovered. Go etcd
/// ignores it.
pub const FORMER_TERMS: &[u8] = b"oxetcdFormerTerms";
/// The key in `meta` with the backup from which this cluster was restored. Go etcd ignores it.
pub const RESTORED_FROM: &[u8] = b"oxetcdRestoredFrom";
/// The key in `meta` that exists while [`Applied::is_rewound`](crate::Applied::is_rewound). Go etcd
/// ignores it.
pub const REWOUND: &[u8] = b"oxetcdRewound";
pub const AUTH_ENABLED: &[u8] = b"authEnabled";
pub const AUTH_REVISION: &[u8] = b"authRevision";
pub const CLUSTER_VERSION: &[u8] = b"clusterVersion";
pub const DOWNGRADE: &[u8] = b"downgrade";

/// Encodes a revision as `main u64 BE | '_' | sub u64 BE`, followed by `t` for a tombstone.
pub fn revision_key(rev: Rev, tombstone: bool) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    put_revision_key(rev, tombstone, &mut key);
    key
}

/// Returns the [`revision_key`] of a put without allocating.
pub(crate) fn put_key(rev: Rev) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&rev.main.0.to_be_bytes());
    key[9..].copy_from_slice(&rev.sub.to_be_bytes());
    key
}

/// Appends the [`revision_key`] to `out`.
pub(crate) fn put_revision_key(rev: Rev, tombstone: bool, out: &mut impl bytes::BufMut) {
    out.put_slice(&put_key(rev));
    if tombstone {
        out.put_u8(b't');
    }
}

/// Parses a key of the `key` bucket into its revision and tombstone flag.
pub fn parse_revision(key: &[u8]) -> Option<(Rev, bool)> {
    let tombstone = match key.len() {
        17 => false,
        18 if key[17] == b't' => true,
        _ => return None,
    };
    if key[8] != b'_' {
        return None;
    }

    let number = |at: usize| key[at..at + 8].try_into().ok().map(i64::from_be_bytes);
    let rev = Rev { main: Revision(number(0)?), sub: number(9)? };
    Some((rev, tombstone))
}
