//! The immutable state that the apply thread publishes. Any thread can hold and read it
//! indefinitely.

use crate::auth::Auth;
use crate::backend::capture::Point;
use crate::backend::{Backend, Downgrade, Member, schema};
use crate::error::Error;
use crate::index::KeyIndex;
use crate::tree::{Strings, Tree, Weighted};
use api::pb::etcdserverpb as pb;
use api::raft::ConfState;
use api::{Identity, LeaseId, LogIndex, MemberId, Revision, Term};
use bolt::YieldHook;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A lease with its granted TTL and attached keys.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    pub(crate) ttl: i64,
    pub(crate) remaining_ttl: i64,
    pub(crate) keys: Tree<Strings, Attached>,
}

/// Unit value for the set of keys attached to a lease.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attached;
impl Weighted for Attached {}
impl Weighted for Lease {}

impl Lease {
    /// Returns the granted TTL in seconds.
    pub fn ttl(&self) -> i64 {
        self.ttl
    }

    /// Returns the remaining TTL in seconds at the last lease checkpoint, or 0 if there was none.
    pub fn remaining_ttl(&self) -> i64 {
        self.remaining_ttl
    }

    /// Returns the number of attached keys.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the attached keys in ascending order. They share one buffer.
    pub fn keys(&self) -> Vec<Bytes> {
        let keys = Vec::from_iter(self.keys.iter().map(|(key, _)| key));
        let mut joined = Bytes::from(keys.concat());
        keys.into_iter().map(|key| joined.split_to(key.len())).collect()
    }
}

/// An immutable state of the store as of one applied raft index.
#[derive(Clone, Debug)]
pub struct Applied {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) revision: Revision,
    pub(crate) compact_revision: Revision,
    pub(crate) is_rewound: bool,
    pub(crate) keys: KeyIndex,
    pub(crate) backend: Backend,
    pub(crate) leases: Tree<Vec<LeaseId>, Lease>,
    pub(crate) auth: Auth,
    /// The active alarms, each with whether an oxetcd member has raised it for lack of space.
    pub(crate) alarms: Arc<BTreeMap<(MemberId, i32), bool>>,
    pub(crate) members: Arc<BTreeMap<MemberId, Member>>,
    pub(crate) removed: Arc<BTreeSet<MemberId>>,
    pub(crate) cluster_version: Option<Arc<str>>,
    pub(crate) storage_version: Option<Arc<str>>,
    pub(crate) downgrade: Arc<Downgrade>,
    pub(crate) conf_state: Arc<ConfState>,
    pub(crate) hashes: Arc<Vec<KvHash>>,
    pub(crate) digests: RecentDigests,
    pub(crate) identity: Identity,
    /// Identifies the latest request applied since the store was opened, or 0. See [`Point`].
    pub(crate) fingerprint: u64,
    /// See [`Point::digest`](crate::backend::capture::Point::digest).
    pub(crate) data_digest: u64,
    /// The point of the last durable flush.
    pub(crate) flushed: Point,
    pub(crate) memory_counts: MemoryCounts,
    pub(crate) memory_limits: MemoryLimits,
}

impl Applied {
    pub fn index(&self) -> LogIndex {
        self.index
    }
    pub fn term(&self) -> Term {
        self.term
    }
    pub fn revision(&self) -> Revision {
        self.revision
    }
    /// Returns the revision of the last compaction, or -1 if there was none.
    pub fn compact_revision(&self) -> Revision {
        self.compact_revision
    }
    /// Returns whether the revision has recently gone back, as in a restore. Clients may then have
    /// seen later revisions of the former history.
    pub fn is_rewound(&self) -> bool {
        self.is_rewound
    }
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }
    pub fn cluster_version(&self) -> Option<&str> {
        self.cluster_version.as_deref()
    }
    pub fn storage_version(&self) -> Option<&str> {
        self.storage_version.as_deref()
    }
    pub fn downgrade(&self) -> &Downgrade {
        &self.downgrade
    }
    pub fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.alarms
            .keys()
            .map(|&(member_id, alarm)| pb::AlarmMember { member_id: member_id.0, alarm })
            .collect()
    }

    /// Returns whether NOSPACE is active for `member_id`, and a client may have raised it to
    /// freeze writes. The alarms of Go etcd and of oxetcd 0.1.0 do not record their cause.
    pub fn has_manual_nospace(&self, member_id: MemberId) -> bool {
        self.alarms.get(&(member_id, pb::AlarmType::Nospace as i32)) == Some(&false)
    }
    /// Returns the cluster members in ascending ID order.
    pub fn members(&self) -> Vec<pb::Member> {
        self.members.values().map(Member::to_pb).collect()
    }
    /// Returns whether any member has ever been removed from the cluster.
    pub fn has_removed_members(&self) -> bool {
        !self.removed.is_empty()
    }
    /// Returns whether the member has been permanently removed from the cluster.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }
    pub fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }
    /// Returns a response header with this state's revision and term.
    pub fn header(&self) -> pb::ResponseHeader {
        let Identity { cluster_id, member_id } = self.identity;
        pb::ResponseHeader {
            cluster_id: cluster_id.0,
            member_id: member_id.0,
            revision: self.revision.0,
            raft_term: self.term.0,
        }
    }
    /// Returns a snapshot of the backend. It excludes unflushed changes, so it matches this state
    /// only right after a flush.
    pub fn db_snapshot(&self) -> bolt::DbSnapshot {
        self.backend.view.db_snapshot()
    }

    /// Drops this state incrementally, calling `yield_hook` between steps. A long-running reader
    /// becomes the last owner of every tree node that writes have replaced in the meantime, and
    /// freeing them all at once can take milliseconds.
    pub fn drop_throttled(self: Arc<Self>, yield_hook: YieldHook<'_>) {
        /// Amount of work, expressed in bytes, that is reported to `yield_hook` for freeing one
        /// tree leaf, which takes a few microseconds.
        const LEAF_BYTES: usize = 4 << 10;

        let Some(Applied { keys, backend: Backend { active, frozen, view }, .. }) =
            Arc::into_inner(self)
        else {
            return;
        };

        // Drop the view first, because it keeps the backend from reusing freed pages.
        drop(view);

        let step = || yield_hook(LEAF_BYTES);
        keys.drop_incrementally(&step);
        active.revs.drop_incrementally(&step);
        frozen.revs.drop_incrementally(&step);
    }

    /// Returns the point of [`Applied::db_snapshot`].
    pub fn db_snapshot_point(&self) -> Point {
        self.flushed
    }

    /// Returns the point of this state. Its fingerprint is unknown until the first request after a
    /// start has been applied.
    pub fn point(&self) -> Point {
        let Applied { index, revision, term, fingerprint, data_digest, .. } = *self;
        Point { position: index.0, revision, term, fingerprint, digest: data_digest }
    }

    /// Returns the value of [`FORMER_TERMS`](schema::FORMER_TERMS) or
    /// [`RESTORED_FROM`](schema::RESTORED_FROM), which is empty if there is none.
    ///
    /// # Errors
    /// The backend cannot be read.
    pub fn origin_note(&self, key: &[u8]) -> Result<Bytes, Error> {
        Ok(self.backend.get(schema::META, key)?.unwrap_or_default())
    }
}

/// A HashKV result: the hash of the key-value history up to `revision`, computed by a compaction or
/// on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    pub hash: u32,
    pub revision: Revision,
    pub compact_revision: Revision,
}

/// Number of digests that a member keeps. It suffices for a lag of about 100,000 entries.
pub const DIGESTS_KEPT: usize = 20;

/// The kept digests, by the number of trailing zero bits in their index. Index 0 means unused.
pub(crate) type RecentDigests = [(LogIndex, u64); DIGESTS_KEPT];

/// The counts that the estimates need and that no tree keeps.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryCounts {
    /// Number of records, flushed or not.
    pub records: usize,
    /// Number of keys that have a lease, and their total length.
    pub attached_keys: usize,
    pub attached_key_bytes: usize,
}

/// Bounds on the memory that one request may use, in bytes. Only the member that has the
/// client checks them, so members with different limits still reach the same state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimits {
    /// Maximum size of a response that is built in memory.
    pub response: usize,
    /// Maximum size of the index plus what applying one request needs. The index may use half.
    pub state: usize,
}

impl Default for MemoryLimits {
    fn default() -> MemoryLimits {
        MemoryLimits { response: usize::MAX, state: usize::MAX }
    }
}
