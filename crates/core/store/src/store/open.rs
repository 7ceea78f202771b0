//! Opens a backend, and restores the state in memory from it.

use super::{FileSize, Options, REVISION_MAX, SharedCheckpointer, Store, bolt_options};
use crate::auth::Auth;
use crate::backend::capture::{PendingDeltas, Point};
use crate::backend::checkpoint::{self, Checkpointer};
use crate::backend::{
    Backend, Derived, Downgrade, Member, RecordTable, Restore, offline, revision_of, schema,
};
use crate::digest::SetHash;
use crate::error::{Error, decode_error};
use crate::index::{KeyIndex, Rev};
use crate::prepare::EntryValues;
use crate::state::{Applied, Lease, MemoryCounts};
use crate::tree::Tree;
use crate::usage::Counts;
use api::pb::{etcdserverpb as pb, leasepb};
use api::{Identity, LeaseId, LogIndex, MemberId, Revision, Term};
use bolt::Db;
use bytes::Bytes;
use disk::SharedDisk;
use prost::Message as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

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
            is_rewound: false,
            keys: KeyIndex::default(),
            backend,
            leases: Tree::default(),
            auth: Auth::default(),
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
        store.restore_digests();
        store.state.flushed = store.state.point();
        Ok(store)
    }

    /// Restores everything but the keys from the backend.
    fn restore_metadata(&mut self) -> Result<(), Error> {
        let backend = self.state.backend.clone();

        let text = |value: Option<Bytes>| std::str::from_utf8(&value?).ok().map(Arc::from);

        self.state.index = offline::consistent_index(&backend.view)?;
        self.frozen_index = self.state.index;
        self.state.term = Term(offline::meta_counter(&backend.view, schema::TERM)?);

        self.state.is_rewound = backend.get(schema::META, schema::REWOUND)?.is_some();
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
            let kept = Lease { ttl, remaining_ttl: lease.remaining_ttl, keys: Tree::default() };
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
        let Derived { keys, records, dropped, revision: last_recorded } = restore.derived;
        self.state.memory_counts.records = records.iter_from(Rev::default()).count();
        self.state.keys = keys;
        self.records = records;

        // Count the live keys. A deleted key has version 0.
        for (key, history) in self.state.keys.iter_from(&[]) {
            if history.last.version != 0 {
                self.live_keys.add(key);
            }
        }

        self.restore_attached();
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

    /// Loads users and roles from the backend, and initializes the auth revision of a new store.
    fn restore_auth(&mut self) -> Result<(), Error> {
        self.state.auth = Auth::load(&self.state.backend)?;
        if self.state.auth.revision == 0 {
            self.save_auth_revision(Auth::FIRST_REVISION);
        }
        Ok(())
    }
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

fn json_value<T: serde::de::DeserializeOwned>(bucket: &str, bytes: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(bytes).map_err(|e| decode_error(bucket, &e))
}
