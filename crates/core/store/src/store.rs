//! The mutable store. The apply thread owns it, and only raft entries change its replicated state.
//!
//! Invariants:
//!
//! - The consistent index and an entry's effects are flushed in the same backend transaction.
//! - An entry at or below the consistent index has no effect.
//! - The effect of an entry depends only on the entry and the current state.

use crate::applied::Applied;
use crate::backend::{Backend, Layer, Record, revision_of};
use crate::capture::{PendingDeltas, PendingWrite, Point, Write};
use crate::checkpoint::{self, Changes, CheckpointOptions, Checkpointer};
use crate::compaction::{Compaction, Sweep, SweepLimit, SweepResult};
use crate::counts::Counts;
use crate::digest::SetHash;
use crate::index::{KeyIndex, Rev};
use crate::members::{ConfStateJson, Downgrade, Member};
use crate::memory::{MemoryCounts, MemoryLimits};
use crate::records::{RecordInfo, RecordTable};
use crate::restore::{Derived, Restore};
use crate::tree::Tree;
use crate::values::EntryValues;
use crate::{Change, Error, Event, schema};
use api::pb::{etcdserverpb as pb, leasepb};
use api::raft::ConfState;
use api::{Identity, LeaseId, LogIndex, MemberId, Revision, Term};
use bolt::{Checksums, Db, Fill, WriteTx, YieldHook};
use bytes::Bytes;
use disk::SharedDisk;
use prost::Message as _;
use std::ops::Bound::Unbounded;
use std::path::{Path, PathBuf};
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
    /// [`Point::digest`].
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
    pub(crate) live_keys: crate::space::LiveKeys,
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
    pub(crate) partial: Option<crate::apply::PartialApply>,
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

/// Reads the consistent index of a database without locking it. Returns 0 if it has none.
///
/// # Errors
/// Fails if the database cannot be opened or read.
pub fn read_consistent_index(disk: SharedDisk, path: &Path) -> Result<LogIndex, Error> {
    Ok(crate::offline::consistent_index(&open_unlocked(disk, path)?.view())?)
}

/// Reads the transaction ID in the newer meta page of a database, without locking it.
///
/// # Errors
/// Fails if the database cannot be opened.
pub fn read_commit_id(disk: SharedDisk, path: &Path) -> Result<u64, Error> {
    Ok(open_unlocked(disk, path)?.view().txid())
}

/// Reads the pages that a member's commits replace unless they compact: the path to the newest
/// record, and all buckets other than `key`. Does not lock the database.
///
/// # Errors
/// Fails if the database cannot be opened or read.
pub fn read_changing_pages(disk: SharedDisk, path: &Path) -> Result<(), Error> {
    let view = open_unlocked(disk, path)?.view();
    view.last(schema::KEY.as_bytes())?;

    for bucket in schema::BUCKETS.into_iter().filter(|bucket| *bucket != schema::KEY) {
        for pair in view.range(bucket.as_bytes(), Unbounded, Unbounded)? {
            pair?;
        }
    }
    Ok(())
}

fn open_unlocked(disk: SharedDisk, path: &Path) -> Result<Db, bolt::Error> {
    let options = bolt::Options { read_only: true, unlocked: true, ..bolt::Options::default() };
    Db::open(disk, path, options)
}

impl Store {
    /// Opens the backend, creates missing buckets and restores the in-memory state.
    ///
    /// # Errors
    /// Fails if the file is locked or corrupted, has an unknown schema, or uses a feature that this
    /// build lacks.
    pub fn open(disk: SharedDisk, path: &Path, options: Options) -> Result<Store, Error> {
        Store::open_file(disk, path, options).map_err(|e| e.in_file(path))
    }

    /// Like [`Store::open`], but does not add the path to errors.
    fn open_file(disk: SharedDisk, path: &Path, options: Options) -> Result<Store, Error> {
        // The backend asks for the index checkpoint of its last commit, and decides whether it can
        // be trusted.
        let loaded = std::cell::Cell::new(None);
        let mut load_checkpoint = |commit| {
            let checkpoint_path = &options.checkpoint.as_ref()?.path;
            let (restore, free, journal) = checkpoint::load(&*disk, checkpoint_path, commit)?;
            loaded.set(Some((restore, journal)));
            Some(free)
        };

        // Otherwise it reads all pages, and the key index is built in the same pass.
        let mut scanned = Ok(Restore::default());
        let mut scan = |bucket: &[u8], key: &[u8], value: Bytes| {
            // Two key indexes may not fit in memory.
            loaded.set(None);

            if let Ok(restore) = &mut scanned
                && bucket == schema::KEY.as_bytes()
                && let Err(e) = revision_of(key)
                    .and_then(|(rev, tombstone)| restore.add_stored(rev, tombstone, &value))
            {
                scanned = Err(e);
            }
        };

        let bolt_options = bolt_options(&options);
        let (db, is_checkpoint_accepted) =
            Db::open_with(disk.clone(), path, bolt_options, &mut load_checkpoint, &mut scan)?;
        let (restore, journal) = match loaded.into_inner() {
            Some((restore, journal)) if is_checkpoint_accepted => (Ok(restore), Some(journal)),
            _ => (scanned, None),
        };

        create_buckets(&db)?;

        let checkpointer = SharedCheckpointer(options.checkpoint.clone().map(|options| {
            let writer = Checkpointer::new(disk.clone(), options, journal);
            Arc::new(Mutex::new(writer))
        }));

        let store = Store::read(disk, path, options, db, restore)?;
        Ok(Store { checkpointer, ..store })
    }

    /// Loads a second, read-only store from the same file for verification. This store keeps the
    /// file lock.
    pub(crate) fn reopen_read_only(&self) -> Result<Store, Error> {
        let options =
            bolt::Options { read_only: true, unlocked: true, ..bolt_options(&self.options) };
        let db = Db::open(self.disk.clone(), &self.path, options)?;
        let restore = Restore::scan(&Backend::new(db.view()));
        Store::read(self.disk.clone(), &self.path, self.options.clone(), db, restore)
    }

    /// Loads a store whose records have yielded `restore`. An unsupported version is reported
    /// first, because it explains an unreadable record.
    fn read(
        disk: SharedDisk,
        path: &Path,
        options: Options,
        db: Db,
        restore: Result<Restore, Error>,
    ) -> Result<Store, Error> {
        let backend = Backend::new(db.view());
        let state = Applied {
            index: LogIndex(0),
            term: Term(0),
            revision: Revision(1),
            compact_revision: Revision(-1),
            keys: KeyIndex::default(),
            backend,
            leases: Tree::default(),
            attached: Tree::default(),
            auth: crate::auth::Auth::default(),
            alarms: Arc::default(),
            members: Arc::default(),
            removed: Arc::default(),
            cluster_version: None,
            storage_version: None,
            downgrade: Arc::default(),
            conf_state: Arc::default(),
            hashes: Arc::default(),
            digests: Default::default(),
            identity: Identity::default(),
            fingerprint: 0,
            data_digest: 0,
            flushed: Point::default(),
            memory_counts: MemoryCounts::default(),
            memory_limits: options.memory_limits,
        };

        let file = FileSize::of(&db);
        let mut store = Store {
            state,
            response_bytes: 0,
            records: RecordTable::default(),
            contents: SetHash::default(),
            live: SetHash::default(),
            live_keys: Default::default(),
            capture: options.capture_writes.then(PendingDeltas::default),
            checkpointer: SharedCheckpointer::default(),
            options,
            db,
            disk,
            path: path.to_path_buf(),
            changes: Vec::new(),
            is_awaited: true,
            values: EntryValues::default(),
            partial: None,
            counts: Counts::default(),
            compaction: None,
            next_compaction: None,
            dirty_bytes: 0,
            frozen_bytes: 0,
            frozen_index: LogIndex(0),

            file,
        };

        store.restore_metadata()?;
        store.restore_keys(restore?)?;
        store.restore_digest();
        store.restore_data_digest();
        store.state.flushed = store.state.point();
        Ok(store)
    }

    /// Restores everything but the keys from the backend.
    fn restore_metadata(&mut self) -> Result<(), Error> {
        let backend = self.state.backend.clone();
        let number = |value: Option<Bytes>| {
            let bytes = value.and_then(|value| value.as_ref().try_into().ok());
            bytes.map_or(0, u64::from_be_bytes)
        };
        let text = |value: Option<Bytes>| std::str::from_utf8(&value?).ok().map(Arc::from);

        self.state.index = LogIndex(number(backend.get(schema::META, schema::CONSISTENT_INDEX)?));
        self.frozen_index = self.state.index;
        self.state.term = Term(number(backend.get(schema::META, schema::TERM)?));

        self.state.storage_version = text(backend.get(schema::META, schema::STORAGE_VERSION)?);
        self.state.cluster_version = text(backend.get(schema::CLUSTER, schema::CLUSTER_VERSION)?);
        self.check_versions()?;

        self.restore_auth()?;

        if let Some(json) = backend.get(schema::CLUSTER, schema::DOWNGRADE)? {
            self.state.downgrade = Arc::new(json_value::<Downgrade>("cluster/downgrade", &json)?);
        }

        for (key, value) in backend.pairs(schema::ALARM)? {
            let alarm = pb::AlarmMember::decode(key).map_err(|e| decode_error("alarm", &e))?;
            let key = (MemberId(alarm.member_id), alarm.alarm);
            Arc::make_mut(&mut self.state.alarms).insert(key, value == schema::AUTOMATIC_ALARM);
        }

        self.restore_members(&backend)?;
        self.restore_leases(&backend)
    }

    /// Restores the current and the removed members, and the raft configuration that they imply.
    fn restore_members(&mut self, backend: &Backend) -> Result<(), Error> {
        for (_, value) in backend.pairs(schema::MEMBERS)? {
            let member: Member = json_value("members", &value)?;
            Arc::make_mut(&mut self.state.members).insert(member.id, member);
        }

        for (key, _) in backend.pairs(schema::MEMBERS_REMOVED)? {
            let id = std::str::from_utf8(&key).ok().and_then(|k| u64::from_str_radix(k, 16).ok());
            Arc::make_mut(&mut self.state.removed).extend(id.map(MemberId));
        }

        self.derive_conf_state();
        Ok(())
    }

    /// Restores the leases without their keys, which `restore_keys` attaches.
    fn restore_leases(&mut self, backend: &Backend) -> Result<(), Error> {
        for (_, value) in backend.pairs(schema::LEASE)? {
            let lease = leasepb::Lease::decode(value).map_err(|e| decode_error("lease", &e))?;
            // The minimum TTL depends on the current election timeout, which may be longer than
            // when the lease was granted.
            let ttl = lease.ttl.max(self.options.min_lease_ttl);
            let kept = crate::applied::Lease {
                ttl,
                remaining_ttl: lease.remaining_ttl,
                keys: Tree::default(),
            };
            self.state.leases.insert(&LeaseId(lease.id), kept);
        }

        Ok(())
    }

    fn check_versions(&self) -> Result<(), Error> {
        use api::version::{SERVER, Version};

        let own = Version::parse(SERVER).expect("the server version constant is valid");
        let newer = |v: &Option<Arc<str>>| {
            v.as_deref()
                .and_then(Version::parse)
                .filter(|v| (v.major, v.minor) > (own.major, own.minor))
        };

        if let Some(v) = newer(&self.state.storage_version) {
            return Err(Error::Fatal(format!(
                "version \"{v}\" is not supported: the data directory was written by a newer \
                 etcd; run that version, or downgrade it first (etcdctl downgrade enable 3.7)"
            )));
        }

        match newer(&self.state.cluster_version) {
            Some(v) => Err(Error::Fatal(format!(
                "invalid downgrade; server version is lower than determined cluster version \
                 ({SERVER} < {v}); run that version, or downgrade its cluster first (etcdctl \
                 downgrade enable 3.7)"
            ))),
            None => Ok(()),
        }
    }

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

            let key = format!("{:x}", member.id);
            tracing::warn!(
                "member-id" = key,
                "was-learner" = member.is_learner,
                votes,
                learns,
                "repaired a member whose backend record disagrees with the raft configuration \
                 (etcd #19557, #20967); members that run Go etcd keep the wrong record, so do not \
                 change the membership until every member runs oxetcd"
            );

            if is_in_conf {
                let member = Member { is_learner: learns, ..member };
                self.set(schema::MEMBERS, key.as_bytes(), Some(member.json().into()));
                Arc::make_mut(&mut self.state.members).insert(member.id, member);
            } else {
                self.set(schema::MEMBERS, key.as_bytes(), None);
                self.set(
                    schema::MEMBERS_REMOVED,
                    key.as_bytes(),
                    Some(Bytes::from_static(b"removed")),
                );
                Arc::make_mut(&mut self.state.members).remove(&member.id);
                Arc::make_mut(&mut self.state.removed).insert(member.id);
            }
        }

        self.derive_conf_state();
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

    /// Restores the key index from `restore`, which a checkpoint or the records have provided.
    fn restore_keys(&mut self, mut restore: Restore) -> Result<(), Error> {
        let parse_main = |value: Option<Bytes>| {
            let (rev, _) = schema::parse_revision(&value?)?;
            Some(rev.main)
        };
        let backend = self.state.backend.clone();
        let finished = parse_main(backend.get(schema::META, schema::FINISHED_COMPACTION)?);
        let scheduled = parse_main(backend.get(schema::META, schema::SCHEDULED_COMPACTION)?);

        restore.finish_batch();
        let Restore { derived, lease_keys, .. } = restore;
        let Derived { keys, records, attached, dropped, revision: last_recorded } = derived;
        self.state.memory_counts = MemoryCounts {
            records: records.iter_from(Rev::default()).count(),
            attached_key_bytes: attached.iter().map(|(key, _)| key.len()).sum(),
        };
        self.state.keys = keys;
        self.records = records;
        self.state.attached = attached;

        // Count the live keys. A deleted key has version 0.
        for (key, history) in self.state.keys.iter_from(&[]) {
            if history.last.version != 0 {
                self.live_keys.add(key);
            }
        }

        // Give each lease its keys, and detach the keys whose lease no longer exists.
        for (id, keys) in lease_keys {
            if self.state.lease(id).is_some() {
                self.with_lease(id, |lease| lease.keys = keys);
            } else {
                for (key, _) in keys.iter() {
                    self.detach(key);
                }
            }
        }

        self.restore_revisions(last_recorded, finished.max(scheduled))?;

        // Resume a compaction that the restart interrupted.
        if let Some(scheduled) = scheduled
            && finished.is_none_or(|finished| finished < scheduled)
        {
            self.resume_compaction(scheduled, dropped);
        }
        Ok(())
    }

    /// Sets the current and compaction revisions, from those of the newest record and of the newest
    /// compaction.
    fn restore_revisions(
        &mut self,
        last_recorded: Revision,
        compacted: Option<Revision>,
    ) -> Result<(), Error> {
        let compacted = compacted.unwrap_or(Revision(-1));

        // A compaction may have deleted the newest records, so its revision counts too.
        self.state.revision = last_recorded.max(compacted).max(Revision(1));
        if self.state.revision > REVISION_MAX {
            return Err(Error::Fatal(format!(
                "the database revision {} is too close to the maximum: the database is corrupted, \
                 or was restored with too large a --bump-revision. Restore it from a snapshot",
                self.state.revision
            )));
        }

        self.state.compact_revision = compacted;
        Ok(())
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
        let is_consistent =
            self.partial.as_ref().is_none_or(crate::apply::PartialApply::is_untouched);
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

    pub(crate) fn with_lease(
        &mut self,
        id: LeaseId,
        change: impl FnOnce(&mut crate::applied::Lease),
    ) {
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

        self.set(schema::META, schema::CONF_STATE, Some(crate::members::go_json(&json).into()));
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

    /// Returns whether the index checkpoint needs a flush job even if there are no changes. Must
    /// not be called while one runs.
    pub fn has_checkpoint_work(&self) -> bool {
        self.checkpointer
            .lock()
            .is_some_and(|c| c.is_writing_base() || c.needs_base(self.file.in_use))
    }

    // ---- flush ----

    /// Freezes the pending changes and returns a job that flushes them, or `None` if there are
    /// none. Only one flush may be in progress.
    pub fn freeze(&mut self) -> Option<Flush> {
        self.freeze_and_sweep(None)
    }

    /// Like `freeze`, but the flush also deletes compacted records from the backend, up to `limit`,
    /// if a compaction has reached `CompactionPhase::Records`.
    pub fn freeze_and_sweep(&mut self, limit: Option<SweepLimit>) -> Option<Flush> {
        assert!(!self.has_partial_apply(), "cannot flush a partially applied entry");
        let sweep = limit.and_then(|limit| self.compaction.as_ref()?.sweep(limit));

        // Skip the flush only if there is nothing to write. Entries without effects still make the
        // store dirty, because the consistent index must advance.
        if !self.is_dirty() && sweep.is_none() && !self.has_checkpoint_work() {
            return None;
        }

        self.assert_flushable();
        let index_before = self.frozen_index;
        self.frozen_index = self.state.index;
        assert!(self.state.backend.frozen.is_empty(), "another flush is in progress");

        failpoint::point!("commitBeforePreCommitHook");
        let index = self.state.index.0.to_be_bytes();
        self.set(schema::META, schema::CONSISTENT_INDEX, Some(index.to_vec().into()));
        if self.state.term > Term(0) {
            let term = self.state.term.0.to_be_bytes();
            self.set(schema::META, schema::TERM, Some(term.to_vec().into()));
        }
        failpoint::point!("commitAfterPreCommitHook");

        // Reads find these changes in the frozen overlay until the flush is finished.
        let layer = std::mem::take(&mut self.state.backend.active);
        self.state.backend.frozen = layer.clone();
        self.frozen_bytes = std::mem::take(&mut self.dirty_bytes);
        if failpoint::mutant!("publishedBeforeDurable") {
            self.state.backend.frozen = Layer::default();
        }

        // If the index checkpoint needs a new base, capture it now. `Flush::run` adds the records.
        let revision = self.state.revision;
        let needs_base = self.checkpointer.lock().is_some_and(|c| c.needs_base(self.file.in_use));
        let base = needs_base.then(|| Derived {
            keys: self.state.keys.clone(),
            records: RecordTable::default(),
            attached: self.state.attached.clone(),
            dropped: self.compaction.as_ref().map(|c| c.dropped.clone()).unwrap_or_default(),
            revision,
        });

        Some(Flush {
            layer,
            db: self.db.clone(),
            records: self.records.clone(),
            hash_stored_records: self.options.hash_stored_records,
            checkpointer: self.checkpointer.clone(),
            base,
            index_before,
            point: self.state.point(),
            reserve: self.reserve_bytes(),
            sweep,
            swept: None,
        })
    }

    /// Asserts that the next flush neither lowers the consistent index or the revision, nor
    /// rewrites revisions that are already in the backend.
    fn assert_flushable(&self) {
        let Applied { index, revision, compact_revision, .. } = self.state;
        let frozen = self.frozen_index;
        let flushed = self.state.flushed.revision;

        assert!(index >= frozen, "the consistent index regresses from {frozen} to {index}");
        assert!(revision >= flushed, "the revision regresses from {flushed} to {revision}");
        assert!(compact_revision <= revision, "future revision {compact_revision} is compacted");

        let records = &self.state.backend.active.revs;
        if let Some((first, _)) = records.iter().next() {
            assert!(first.main > flushed, "{first:?} rewrites history flushed up to {flushed}");
            assert!(index > frozen, "{first:?} was written without advancing the consistent index");
        }

        let next = Rev { main: revision + 1, sub: 0 };
        assert!(
            records.range_from(&next).next().is_none(),
            "a record is newer than the current revision {revision}"
        );
    }

    /// Reverts `freeze` after a flush failed on a full disk. The frozen changes return to the
    /// active overlay, under any newer changes.
    ///
    /// # Panics
    /// Panics if `flush` is not the one in progress.
    pub fn abort_flush(&mut self, flush: Flush) {
        assert_eq!(flush.point.position, self.frozen_index.0, "only the running flush can abort");

        let Flush { layer, index_before, .. } = flush;
        self.state.backend.frozen = Layer::default();
        let newer = std::mem::replace(&mut self.state.backend.active, layer);
        self.state.backend.active.overlay(&newer);

        self.dirty_bytes += std::mem::take(&mut self.frozen_bytes);
        self.frozen_index = index_before;
        self.skip_to_queued_compaction();

        // The failed flush may have made empty commits to make freed pages reusable. Refresh the
        // view so that it does not pin the pages that those commits freed.
        self.refresh_view();
    }

    /// Completes a durable flush: drops the frozen overlay and reads its changes from the backend
    /// from now on.
    ///
    /// # Panics
    /// Panics if `flush` is not the one in progress, or an entry is partially applied.
    pub fn finish_flush(&mut self, flush: Flush) -> Result<(), Error> {
        assert_eq!(flush.point.position, self.frozen_index.0, "only the running flush can finish");
        assert!(
            !self.has_partial_apply(),
            "cannot finish a flush during a partially applied entry"
        );

        if let Some(swept) = flush.swept {
            self.finish_sweep(swept);
        }

        self.state.backend.frozen = Layer::default();
        self.frozen_bytes = 0;
        self.state.flushed = flush.point;
        self.records = flush.records;
        self.refresh_view();
        Ok(())
    }

    /// Points reads at the latest backend commit.
    pub(crate) fn refresh_view(&mut self) {
        assert!(self.state.backend.frozen.is_empty(), "cannot switch views during a flush");

        self.state.backend.view = self.db.view();
        self.file = FileSize::of(&self.db);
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

/// Creates missing buckets. Writes nothing if all exist, so that a database that is later rejected
/// stays unmodified.
fn create_buckets(db: &Db) -> Result<(), Error> {
    let existing = db.view().buckets()?;
    let exists = |bucket: &str| existing.iter().any(|name| name == bucket.as_bytes());
    if schema::BUCKETS.iter().all(|bucket| exists(bucket)) {
        return Ok(());
    }

    let mut tx = db.begin()?;
    for bucket in schema::BUCKETS {
        tx.create_bucket(bucket.as_bytes())?;
    }
    Ok(tx.commit()?)
}

pub(crate) fn bolt_options(options: &Options) -> bolt::Options {
    bolt::Options {
        page_size: options.page_size,
        cache_bytes: options.cache_bytes,
        checksums: options.checksums.clone().map_or(Checksums::Off, Checksums::File),
        ..bolt::Options::default()
    }
}

pub(crate) fn decode_error(bucket: &str, e: &dyn std::fmt::Display) -> Error {
    Error::Fatal(format!("cannot decode a value in bucket {bucket}: {e}"))
}

fn json_value<T: serde::de::DeserializeOwned>(bucket: &str, bytes: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(bytes).map_err(|e| decode_error(bucket, &e))
}

/// A job that writes the changes collected by `Store::freeze` to the backend, in one commit.
#[derive(Debug)]
pub struct Flush {
    pub(crate) layer: Layer,
    db: Db,
    /// The record table before the commit, and after it once `run` has succeeded.
    pub(crate) records: RecordTable,
    hash_stored_records: bool,
    checkpointer: SharedCheckpointer,
    /// The state to save in a new index checkpoint, if one is due. `run` adds the record table.
    base: Option<Derived>,
    /// The consistent index written by the previous flush. `Store::abort_flush` resets
    /// `frozen_index` to it.
    index_before: LogIndex,
    /// The store's point when this flush was created, which is durable once the flush completes.
    point: Point,
    /// Bytes to preallocate beyond the pages in use. See [`Store::reserve_bytes`].
    reserve: u64,
    sweep: Option<Sweep>,
    swept: Option<SweepResult>,
}

impl Flush {
    /// Writes all changes in one backend transaction, calling `yield_hook` between steps.
    ///
    /// # Errors
    /// Returns `Refused` if the disk is full, which leaves the backend's contents unchanged, and
    /// `Fatal` on other I/O errors.
    pub fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        match self.write(yield_hook) {
            Err(Error::Refused(_)) => self.retry_after_empty_commits(yield_hook)?,
            written => written?,
        }

        match self.db.preallocate(self.db.in_use_bytes() + self.reserve) {
            // The member rejects writes that add data while the reserve does not fit.
            Err(bolt::Error::NoSpace { .. }) => {}
            reserved => reserved?,
        }

        if let Some(mut checkpointer) = self.checkpointer.lock() {
            if let Some(base) = self.base.take() {
                let base = Derived { records: self.records.clone(), ..base };
                checkpointer.begin_base(base, &self.db.allocation()?);
            }
            checkpointer.write_slice(yield_hook);
        }

        Ok(())
    }

    /// Returns the compaction progress that `run` made, if any.
    pub fn swept(&self) -> Option<&SweepResult> {
        self.swept.as_ref()
    }

    /// Retries the write after two empty commits, which make the pages freed by the last two
    /// commits reusable.
    fn retry_after_empty_commits(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        for _ in 0..2 {
            self.checkpointer.commit(self.db.begin()?, &Changes::default(), yield_hook)?;
        }
        self.write(yield_hook)
    }

    /// Commits the frozen layer and the compaction's next deletions in one backend transaction.
    fn write(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        failpoint::point!("beforeStartDBTxn");
        let mut tx = self.db.begin()?;
        failpoint::point!("afterStartDBTxn");

        let mut changes = Changes::default();
        let added = self.write_records(&mut tx, &mut changes, yield_hook)?;
        self.write_other_buckets(&mut tx)?;

        // Update a copy of the record table, because a failed write may be retried.
        let mut records = self.records.clone();
        records.append(&added);
        let stored = self
            .hash_stored_records
            .then(|| Backend { frozen: self.layer.clone(), ..Backend::new(self.db.view()) });

        // Delete compacted records after the puts, so that new records that are already compacted
        // never reach the disk.
        let swept = match &self.sweep {
            Some(sweep) => {
                Some(sweep.run(&mut tx, &mut records, stored.as_ref(), &mut changes, yield_hook)?)
            }
            None => None,
        };

        let is_sweep_unfinished = swept.as_ref().is_some_and(|swept| swept.finished().is_none());
        if is_sweep_unfinished {
            failpoint::point!("compactBeforeCommitBatch");
        }
        failpoint::point!("beforeCommit");
        self.checkpointer.commit(tx, &changes, yield_hook)?;
        failpoint::point!("afterCommit");
        if is_sweep_unfinished {
            failpoint::point!("compactAfterCommitBatch");
        }

        self.swept = swept;
        self.records = records;
        Ok(())
    }

    /// Puts the layer's records into the `key` bucket, and returns their entries for the record
    /// table. Also notes them in `changes` if an index checkpoint is being kept.
    fn write_records(
        &self,
        tx: &mut WriteTx,
        changes: &mut Changes,
        yield_hook: YieldHook<'_>,
    ) -> Result<Vec<RecordInfo>, Error> {
        let is_journaled = self.checkpointer.lock().is_some_and(|c| c.is_active());

        let mut added = Vec::new();
        for (rev, record) in self.layer.revs.iter() {
            if is_journaled {
                changes.add(&record.info, record.kv());
            }
            added.push(record.info);

            let key = Bytes::from(schema::revision_key(*rev, record.info.tombstone));
            let value = record.encode();
            yield_hook(key.len() + value.len());
            tx.put(schema::KEY.as_bytes(), key, value, Fill::Append)?;
        }
        Ok(added)
    }

    /// Applies the layer's puts and deletes to the buckets other than `key`.
    fn write_other_buckets(&self, tx: &mut WriteTx) -> Result<(), Error> {
        for ((bucket, key), value) in self.layer.other_buckets.iter() {
            match value {
                Some(value) => tx.put(bucket.as_bytes(), key.clone(), value.clone(), Fill::Half)?,
                None => {
                    tx.delete(bucket.as_bytes(), key)?;
                }
            }
        }
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_that_breaks_an_invariant_panics() {
        fn add_record(store: &mut Store, main: i64) {
            let rev = Rev { main: Revision(main), sub: 0 };
            store.set_record(Record::tombstone(rev, Arc::default()));
        }

        type Case = (fn(&mut Store), &'static str);
        let cases: [Case; 5] = [
            (|s| s.state.index = LogIndex(4), "consistent index regresses"),
            (|s| s.state.revision = Revision(4), "revision regresses"),
            (|s| s.state.compact_revision = Revision(6), "is compacted"),
            (|s| add_record(s, 5), "rewrites history"),
            (|s| add_record(s, 6), "newer than the current revision"),
        ];

        for (corrupt, expected) in cases {
            let disk = disk::SimDisk::new(disk::SimOptions { seed: 1, capacity: u64::MAX });
            let mut store =
                Store::open(disk.shared(), Path::new("/db"), Options::default()).unwrap();
            store.state.index = LogIndex(5);
            store.state.revision = Revision(5);
            let flush = store.freeze().unwrap();
            store.finish_flush(flush).unwrap();

            store.state.index = LogIndex(6);
            corrupt(&mut store);

            let freeze = std::panic::AssertUnwindSafe(|| {
                let _ = store.freeze();
            });
            let message =
                std::panic::catch_unwind(freeze).unwrap_err().downcast::<String>().unwrap();
            assert!(message.contains(expected), "{message}");
        }
    }
}
