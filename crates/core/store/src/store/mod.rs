//! The mutable store. The apply thread owns it, and only raft entries change its replicated state.
//!
//! This directory opens the store, records and flushes its changes, and compacts, defragments and
//! shrinks its file. [`crate::apply`] decides what each request changes.
//!
//! Invariants:
//!
//! - The consistent index and an entry's effects are flushed in the same backend transaction.
//! - An entry at or below the consistent index has no effect.
//! - The effect of an entry depends only on the entry and the current state.

mod attached;
mod compaction;
mod defrag;
mod deletion;
mod digests;
mod file_space;
mod flush;
mod open;
mod verify;

pub use compaction::{CompactionPhase, SweepLimit, SweepResult};
pub use defrag::Defragment;
pub use deletion::{Deletion, PartialApply, PreviousValues};
pub use file_space::Reclaim;
pub use flush::Flush;

use crate::auth::Auth;
use crate::backend::capture::{PendingDeltas, PendingWrite, Write};
use crate::backend::checkpoint::{Changes, CheckpointOptions, Checkpointer};
use crate::backend::{
    Backend, ConfStateJson, Downgrade, Member, Record, RecordTable, go_json, schema,
};
use crate::digest::SetHash;
use crate::error::Error;
use crate::prepare::EntryValues;
use crate::state::{Applied, Change, Event, Lease, MemoryLimits};
use crate::usage::Counts;
use api::pb::etcdserverpb as pb;
use api::raft::ConfState;
use api::{Identity, LeaseId, LogIndex, MemberId, Revision};
use bolt::{Checksums, Db, YieldHook};
use bytes::Bytes;
use compaction::Compaction;
use disk::SharedDisk;
use file_space::LiveKeys;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

/// Highest revision accepted when opening a database. It leaves about a trillion revisions before
/// `i64` overflows.
pub const REVISION_MAX: Revision = Revision(i64::MAX - (1 << 40));

/// Memory that an unflushed record uses in addition to its encoded size, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 192;

/// Store configuration.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Maximum size of the page cache, in bytes.
    pub cache_bytes: usize,
    /// Page size for a new database file, in bytes. Defaults to 4096.
    pub page_size: Option<u32>,
    /// Backend quota in bytes. Zero or a negative value disables the quota.
    pub quota_bytes: i64,
    /// Minimum lease TTL in seconds. Shorter TTLs are raised to it.
    pub min_lease_ttl: i64,
    /// Maximum number of learners. It must be the same on all members, because it is enforced at
    /// apply time.
    pub max_learners: usize,
    /// The `LeaseCheckpointPersist` feature gate: persist remaining TTLs even if the cluster
    /// version is below 3.6.
    pub lease_checkpoint_persist: bool,
    /// Whether a compaction reads all records to compute its hash, so that comparing the hash with
    /// peers also detects records that have been corrupted on disk (feature gate
    /// `CompactHashCheck`). Otherwise it uses the checksums from when they were written or last
    /// scanned.
    pub hash_stored_records: bool,
    /// Configuration of the index checkpoint, or `None` to neither read nor write one.
    pub checkpoint: Option<CheckpointOptions>,
    /// Path of the side file with the page checksums, or `None` to not verify pages.
    pub checksums: Option<PathBuf>,
    /// Whether to keep the writes of each entry for [`Store::take_deltas`], and to compute
    /// `Point::digest`.
    pub capture_writes: bool,
    pub memory_limits: MemoryLimits,
}

/// The writer of the index checkpoint. The lock is never contended, because the store uses the
/// writer only while no flush job runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedCheckpointer(Option<Arc<Mutex<Checkpointer>>>);

impl SharedCheckpointer {
    fn lock(&self) -> Option<MutexGuard<'_, Checkpointer>> {
        Some(self.0.as_ref()?.lock().expect("checkpointer mutex poisoned"))
    }

    /// Commits `tx` and records it in the checkpoint. Returns `Refused` if the disk is full.
    pub fn commit(
        &self,
        tx: bolt::WriteTx,
        changes: &Changes,
        yield_hook: YieldHook<'_>,
    ) -> Result<(), Error> {
        let committed =
            tx.commit_observed(yield_hook, Some(&|pages| self.record_commit(changes, pages)));
        match committed {
            Err(e @ bolt::Error::NoSpace { .. }) => {
                Err(api::Error::Other(e.to_string().into()).into())
            }
            written => Ok(written?),
        }
    }

    pub fn record_commit(&self, changes: &Changes, pages: &bolt::Allocation) {
        if let Some(mut checkpointer) = self.lock() {
            checkpointer.record_commit(changes, pages);
        }
    }
}

/// The replicated state machine: keys, leases, auth, alarms and membership.
pub struct Store {
    pub(crate) state: Applied,
    /// See [`Store::response_bytes`].
    pub(crate) response_bytes: u64,
    /// The records in the backend as of the last finished flush.
    pub(crate) records: RecordTable,
    /// Hash of all records, flushed or not, and of all leases.
    pub(crate) contents: SetHash,
    /// Hash of the current values and the leases. It is valid only if writes are captured.
    pub(crate) live: SetHash,
    pub(crate) live_keys: LiveKeys,
    pub(crate) checkpointer: SharedCheckpointer,
    pub(crate) options: Options,
    pub(crate) db: Db,
    pub(crate) disk: SharedDisk,
    pub(crate) path: PathBuf,
    pub(crate) changes: Vec<Change>,
    pub(crate) capture: Option<PendingDeltas>,
    /// Whether a client on this member is waiting for the response to the current entry.
    pub(crate) is_awaited: bool,
    /// The values of the current entry.
    pub(crate) values: EntryValues,
    pub(crate) partial: Option<PartialApply>,
    pub(crate) counts: Counts,
    pub(crate) compaction: Option<Compaction>,
    /// Revision of the queued compaction. Only the latest request is kept, because it covers the
    /// earlier ones.
    pub(crate) next_compaction: Option<Revision>,
    pub(crate) dirty_bytes: usize,
    /// Estimated memory use of the changes that the running flush is writing to the backend, in
    /// bytes.
    frozen_bytes: usize,
    /// The consistent index in the backend, or the one that the running flush will write.
    frozen_index: LogIndex,

    /// Size of the backend file, excluding the running flush.
    file: FileSize,
}

/// The backend's total and in-use size, in bytes. They are updated only when the store switches to
/// a new backend view, so that data being flushed is not counted both in the file and as pending
/// changes.
#[derive(Clone, Copy, Debug)]
struct FileSize {
    size: u64,
    in_use: u64,
}

impl FileSize {
    fn of(db: &Db) -> FileSize {
        FileSize { size: db.size(), in_use: db.in_use_bytes() }
    }
}

impl Store {
    /// Updates or removes stored members so that they match raft's `conf`. IDs that appear only in
    /// `conf` are not added, because their conf change may have been rejected at apply time.
    pub fn reconcile_members(&mut self, conf: &ConfState) {
        if conf.voters.is_empty() {
            // A cluster without voters cannot have committed anything, so this configuration
            // carries no information.
            return;
        }

        let members: Vec<Member> = self.state.members.values().cloned().collect();
        for member in members {
            let votes = conf.voters.contains(&member.id);
            let learns = conf.learners.contains(&member.id);
            let is_in_conf = votes || learns;
            if is_in_conf && member.is_learner == learns {
                continue;
            }

            tracing::warn!(
                "member-id" = format!("{:x}", member.id),
                "was-learner" = member.is_learner,
                votes,
                learns,
                "repaired a member whose backend record disagrees with the raft configuration \
                 (etcd #19557, #20967); members that run Go etcd keep the wrong record, so do not \
                 change the membership until every member runs oxetcd"
            );

            if is_in_conf {
                self.put_member(Member { is_learner: learns, ..member });
            } else {
                self.remove_member(member.id);
            }
        }

        self.derive_conf_state();
    }

    /// Adds or replaces a member.
    pub(crate) fn put_member(&mut self, member: Member) {
        let key = format!("{:x}", member.id);
        self.set(schema::MEMBERS, key.as_bytes(), Some(member.json().into()));
        Arc::make_mut(&mut self.state.members).insert(member.id, member);
    }

    /// Removes a member, and bars its ID from joining again.
    pub(crate) fn remove_member(&mut self, id: MemberId) {
        let key = format!("{id:x}");
        self.set(schema::MEMBERS, key.as_bytes(), None);
        self.set(schema::MEMBERS_REMOVED, key.as_bytes(), Some(Bytes::from_static(b"removed")));

        Arc::make_mut(&mut self.state.members).remove(&id);
        Arc::make_mut(&mut self.state.removed).insert(id);
    }

    /// Returns whether a member with this ID exists.
    pub fn is_member(&self, id: MemberId) -> bool {
        self.state.members.contains_key(&id)
    }

    /// Rebuilds the `ConfState` from the `members` bucket, which is the source of truth.
    pub(crate) fn derive_conf_state(&mut self) {
        let ids = |learner: bool| {
            self.state
                .members
                .values()
                .filter(|m| m.is_learner == learner)
                .map(|m| m.id)
                .collect::<Vec<_>>()
        };

        let conf = ConfState { voters: ids(false), learners: ids(true), ..ConfState::default() };
        self.state.conf_state = Arc::new(conf);
    }

    pub fn consistent_index(&self) -> LogIndex {
        self.state.index
    }

    /// Returns the revision as of the last applied entry.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    pub fn compact_revision(&self) -> Revision {
        self.state.compact_revision
    }

    pub fn set_identity(&mut self, identity: Identity) {
        self.state.identity = identity;
        self.db.set_writer_tag(writer_tag(identity.member_id));
    }

    /// Returns who made the last commit, as seen by the member `member_id`. Without page checksums,
    /// it is [`Writer::Own`]. Call it before [`Store::set_identity`].
    pub fn last_writer(&self, member_id: MemberId) -> Writer {
        match self.db.writer_tag() {
            Some(0) => Writer::Program,
            Some(tag) if tag != writer_tag(member_id) => Writer::Peer,
            _ => Writer::Own,
        }
    }

    /// Returns the last applied entry. Its term is 0 in a database from before etcd 3.5.
    pub fn consistent_position(&self) -> api::LogPosition {
        api::LogPosition { term: self.state.term, index: self.state.index }
    }

    /// See [`Db::has_recomputed_checksums`].
    pub fn has_recomputed_checksums(&self) -> bool {
        self.db.has_recomputed_checksums()
    }

    /// See [`Db::remove_stale_checksums`].
    pub fn remove_stale_checksums(&self) {
        self.db.remove_stale_checksums();
    }

    /// Returns the database size in bytes: the expected high-water mark after all pending changes
    /// are flushed, assuming that they fill free pages first.
    pub fn size(&self) -> i64 {
        self.file.size.max(self.file.in_use + self.content_bytes()) as i64
    }

    /// Returns the size that the quota applies to, in bytes: the pages in use plus pending changes.
    pub fn size_in_use(&self) -> i64 {
        (self.file.in_use + self.content_bytes()) as i64
    }

    fn content_bytes(&self) -> u64 {
        let Backend { active, frozen, .. } = &self.state.backend;
        (active.content_bytes() + frozen.content_bytes()) as u64
    }

    /// Returns whether there are applied changes that no flush has picked up yet.
    pub fn is_dirty(&self) -> bool {
        self.state.index != self.frozen_index || !self.state.backend.active.is_empty()
    }

    /// Returns the number of bytes that the next flush will add to the backend. Deletions count as
    /// zero.
    pub fn new_bytes(&self) -> usize {
        self.state.backend.active.content_bytes()
    }

    /// Returns an upper bound on the memory used by changes that await a flush, in bytes. It
    /// includes values that have since been overwritten or deleted.
    pub fn overlay_bytes(&self) -> usize {
        self.dirty_bytes
    }

    /// Returns `overlay_bytes` plus the size of the changes that are currently being flushed.
    pub fn unflushed_bytes(&self) -> usize {
        self.dirty_bytes + self.frozen_bytes
    }

    /// Returns the raft configuration of the current members.
    pub fn conf_state(&self) -> &ConfState {
        &self.state.conf_state
    }

    pub fn header(&self) -> pb::ResponseHeader {
        self.state.header()
    }

    /// Returns an immutable copy of the state, and the changes since the previous call.
    pub fn publish(&mut self) -> (Arc<Applied>, Vec<Change>) {
        let is_consistent = self.partial.as_ref().is_none_or(PartialApply::is_untouched);
        assert!(is_consistent, "cannot publish a partially applied entry");

        let state = Arc::new(self.state.clone());
        let changes = std::mem::take(&mut self.changes);
        (state, changes)
    }

    /// Changes [`Options::cache_bytes`] and [`Options::memory_limits`]. Returns whether the limits
    /// have changed, which readers see only in the next published state.
    pub fn set_memory(&mut self, cache_bytes: usize, limits: MemoryLimits) -> bool {
        self.options.cache_bytes = cache_bytes;
        self.options.memory_limits = limits;
        self.db.resize_cache(cache_bytes);

        std::mem::replace(&mut self.state.memory_limits, limits) != limits
    }

    pub(crate) fn set(&mut self, bucket: &'static str, key: &[u8], value: Option<Bytes>) {
        self.dirty_bytes += key.len() + value.as_ref().map_or(0, Bytes::len) + 64;
        let key = Bytes::copy_from_slice(key);
        if let Some(capture) = &mut self.capture {
            let write = Write::new(bucket, key.clone(), value.clone());
            capture.writes.extend(write.map(PendingWrite::Metadata));
        }

        self.state.backend.active.set(bucket, key, value);
    }

    pub(crate) fn set_record(&mut self, record: Record) {
        self.dirty_bytes += record.info.len as usize + RECORD_OVERHEAD_BYTES;
        self.state.memory_counts.records += 1;
        self.contents.toggle_record(&record.info);
        if let Some(capture) = &mut self.capture {
            capture.writes.push(PendingWrite::Record(record.clone()));
            self.live.toggle_record(&record.info);
        }

        self.state.backend.active.set_record(record);
    }

    pub(crate) fn with_lease(&mut self, id: LeaseId, change: impl FnOnce(&mut Lease)) {
        if self.state.leases.get(&id).is_some() {
            self.state.leases.update(&id, |slot| {
                if let Some(lease) = slot {
                    change(lease);
                }
            });
        }
    }

    pub(crate) fn record_change(&mut self, revision: Revision, events: Vec<Event>) {
        assert!(
            self.changes.last().is_none_or(|last| last.revision < revision),
            "the change at revision {revision} is out of order"
        );

        if !events.is_empty() {
            self.changes.push(Change { revision, events: events.into() });
        }
    }

    /// Returns the cluster version, the minimum version across all members, once it has been
    /// decided.
    pub fn cluster_version(&self) -> Option<&str> {
        self.state.cluster_version()
    }

    /// Returns the downgrade state as of the newest applied entry.
    pub fn downgrade(&self) -> &Downgrade {
        &self.state.downgrade
    }

    /// Returns the storage schema version, if one is recorded.
    pub fn storage_version(&self) -> Option<&str> {
        self.state.storage_version.as_deref()
    }

    /// Sets the storage schema version on this member only. `None` removes the field, which the 3.5
    /// schema does not have.
    pub fn set_storage_version(&mut self, version: Option<&str>) {
        self.state.storage_version = version.map(Into::into);
        let bytes = version.map(|version| Bytes::copy_from_slice(version.as_bytes()));
        self.set(schema::META, schema::STORAGE_VERSION, bytes);
    }

    /// Sets [`Applied::is_rewound`] on this member only.
    pub fn set_rewound(&mut self, is_rewound: bool) {
        if self.state.is_rewound != is_rewound {
            self.state.is_rewound = is_rewound;
            self.set(schema::META, schema::REWOUND, is_rewound.then(|| Bytes::from_static(&[1])));
        }
    }

    /// Returns whether the store comes from a restore, and has applied nothing since.
    pub fn is_newly_restored(&self) -> bool {
        // Go's etcdutl and ours both leave term 1, in which other stores have only members.
        let Applied { term, revision, cluster_version, .. } = &self.state;
        *term == api::Term(1) && (cluster_version.is_some() || *revision > Revision(1))
    }

    /// Sets the value of [`FORMER_TERMS`](schema::FORMER_TERMS) on this member only.
    pub fn set_former_terms(&mut self, terms: Bytes) {
        self.set(schema::META, schema::FORMER_TERMS, Some(terms));
    }

    /// Stores raft's `ConfState` after a conf change, to be flushed together with the membership
    /// change.
    pub fn set_conf_state(&mut self, state: &ConfState) {
        let json = ConfStateJson {
            voters: state.voters.clone(),
            learners: state.learners.clone(),
            auto_leave: false,
        };

        self.set(schema::META, schema::CONF_STATE, Some(go_json(&json).into()));
        self.state.conf_state = Arc::new(state.clone());
    }

    /// Returns the operation counters.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Copies the counters of the store that this one replaces, so that metrics never decrease.
    pub fn inherit_counts(&mut self, from: &Counts) {
        self.counts = from.clone();
    }

    /// Points reads at the latest backend commit.
    pub(crate) fn refresh_view(&mut self) {
        assert!(self.state.backend.frozen.is_empty(), "cannot switch views during a flush");

        self.state.backend.view = self.db.view();
        self.file = FileSize::of(&self.db);
    }

    /// Keeps existing logins valid after a database snapshot is installed, for users whose password
    /// hash is unchanged. `earlier` is the auth state of the store that the snapshot replaces.
    pub fn inherit_logins(&mut self, earlier: &Auth) {
        let Auth { users, password_revisions, .. } = &mut self.state.auth;
        for (name, revision) in Arc::make_mut(password_revisions) {
            if let Some(user) = users.get(name)
                && let Some(old) = earlier.users.get(name)
                && user.password == old.password
                && let Some(old_revision) = earlier.password_revisions.get(name)
            {
                *revision = *old_revision;
            }
        }
    }

    pub(crate) fn save_auth_revision(&mut self, revision: u64) {
        self.state.auth.set_revision(revision);
        self.set(schema::AUTH, schema::AUTH_REVISION, Some(revision.to_be_bytes().to_vec().into()));
    }

    /// Returns how many bytes of key-value pairs have been read for the responses to writes.
    pub fn response_bytes(&self) -> u64 {
        self.response_bytes
    }

    /// Returns whether an entry is partially applied.
    pub fn has_partial_apply(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the members as of the last applied entry, in ascending ID order.
    pub fn members(&self) -> Vec<pb::Member> {
        self.state.members()
    }

    /// Returns whether the member was removed, as of the last applied entry.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.state.is_removed(id)
    }

    /// Returns whether this alarm is active for any member, as of the last applied entry.
    pub fn has_alarm(&self, kind: pb::AlarmType) -> bool {
        self.state.alarms.keys().any(|(_, k)| *k == kind as i32)
    }
}

/// The origin of a backend commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    Own,
    /// Another oxetcd member.
    Peer,
    /// Go etcd, or an offline tool.
    Program,
}

/// Returns the tag that marks the commits of a member. It is never 0, which is Go etcd's.
fn writer_tag(member_id: MemberId) -> u16 {
    (member_id.0 % u64::from(u16::MAX)) as u16 + 1
}

pub(crate) fn bolt_options(options: &Options) -> bolt::Options {
    bolt::Options {
        page_size: options.page_size,
        cache_bytes: options.cache_bytes,
        checksums: options.checksums.clone().map_or(Checksums::Off, Checksums::File),
        ..bolt::Options::default()
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("index", &self.state.index)
            .field("revision", &self.state.revision)
            .finish_non_exhaustive()
    }
}
