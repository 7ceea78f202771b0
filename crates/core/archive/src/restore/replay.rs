//! Executes one restore plan. Objects are used as they arrive and verified at their end, so the
//! file is worthless after any failure.

use super::locate::FORKED;
use super::{CACHE_BYTES, Observer, open_db};
use crate::format::{self, ChangeReader, Failure, Invalid, ObjectReader, ReadKeys};
use crate::{Error, Object, ObjectStore, Plan, Timeline, names};
use bolt::Db;
use disk::{OpenOptions, SharedDisk};
use std::io::{self, BufRead, Read as _};
use std::path::Path;
use store::Store;
use store::capture::{Point, Write};

/// Bytes of a snapshot that are written at a time.
const CHUNK_BYTES: u64 = 1 << 20;
/// Bytes of writes per backend commit. They must fit in the smallest `--memory-limit`.
const COMMIT_BYTES: usize = 8 << 20;
/// Estimated memory use of a write beyond its key and value, in bytes.
const WRITE_OVERHEAD_BYTES: usize = 256;
/// A database may exceed its snapshot by one part in this many before its history is dropped.
const GROWTH_PARTS: u64 = 8;

/// The work of writing the state `target` to `path`.
pub(super) struct Job<'a> {
    pub plan: &'a Plan,
    pub target: Point,
    pub disk: &'a SharedDisk,
    pub path: &'a Path,
}

/// The result of a [`Job`].
pub(super) struct Replayed {
    /// Whether the database has grown much by history that the cluster has compacted.
    pub has_excess_history: bool,
    /// See [`Point::digest`].
    pub digest: u64,
    /// Whether authentication is enabled.
    pub requires_login: bool,
}

impl Job<'_> {
    /// Writes the database. A failure comes with the object at which it occurred.
    pub fn run(
        &self,
        store: &dyn ObjectStore,
        keys: &ReadKeys,
        observer: &dyn Observer,
    ) -> Result<Replayed, (&Object, Failure)> {
        let Plan { snapshot, changes } = self.plan;

        // Download nothing if the names already show that the plan cannot work.
        for object in std::iter::once(snapshot).chain(changes) {
            keys.admit(object).map_err(|reason| (object, Failure::Object(reason)))?;
        }

        let progress = |bytes| observer.advance(bytes);
        let mut reader = ObjectReader::new(store, self.plan.objects(), &progress);

        observer.begin("downloading the snapshot", snapshot.size);
        let save = |payload: &mut dyn BufRead| self.save_snapshot(payload);
        let saved = reader.next(|stored| format::unseal(stored, snapshot, keys, save));
        let ((), digest) = saved.map_err(|e| (snapshot, e))?;
        let db = self.open_snapshot().map_err(|e| (snapshot, e))?;
        let snapshot_bytes = db.size();

        let change_bytes = changes.iter().map(|file| file.size).fold(0, u64::saturating_add);
        observer.begin("replaying changes", change_bytes);
        let mut replay = Replay::new(db, snapshot, digest, self.target.position);
        for file in changes {
            let apply = |payload: &mut dyn BufRead| replay.apply(file, payload);
            let applied = reader.next(|stored| format::unseal(stored, file, keys, apply));
            let (is_linked, _) = applied.map_err(|e| (file, e))?;
            if !is_linked {
                return Err((file, forked(store, file)));
            }
        }

        let last = changes.last().unwrap_or(snapshot);
        if !replay.point.matches(&self.target) {
            return Err((last, forked(store, last)));
        }
        replay.commit().map_err(|e| (last, e.into()))?;

        let has_grown = replay.db.size() > snapshot_bytes + snapshot_bytes / GROWTH_PARTS;
        let Replay { db, point, has_compaction, .. } = replay;
        drop(db);

        observer.begin("verifying the data", 0);
        self.verify(point, has_grown && has_compaction).map_err(|e| (snapshot, e))
    }

    /// Recomputes the digest of the database, and compares it with that of `expected`. Each change
    /// file has been found to continue the state before it, so a mismatch is the snapshot's fault.
    fn verify(&self, expected: Point, has_excess_history: bool) -> Result<Replayed, Failure> {
        let options =
            store::Options { cache_bytes: CACHE_BYTES, capture_writes: true, ..Default::default() };
        let store = Store::open(self.disk.clone(), self.path, options);
        let failed = |error| match error {
            store::Error::Damaged(reason) => Failure::Object(Invalid::Contents(reason)),
            _ => Error::Local(error.to_string()).into(),
        };
        let (state, _) = store.map_err(failed)?.publish();

        let Point { revision, digest, .. } = state.point();
        let mut is_right = expected.matches(&Point { revision, digest, ..expected });
        if failpoint::mutant!("backupRestoreUnverified") {
            is_right = true;
        }
        if !is_right {
            let reason = "the data that it leads to is not what the cluster had";
            return Err(Failure::Object(Invalid::Contents(reason.to_owned())));
        }
        Ok(Replayed { has_excess_history, digest, requires_login: state.auth().is_enabled() })
    }

    /// Writes an etcd snapshot to the path, without its SHA-256. The object's own checksum covers
    /// the same bytes, and is several times faster to verify.
    fn save_snapshot(&self, payload: &mut dyn BufRead) -> Result<(), Failure> {
        let failed = Error::at(self.path);
        let file = self.disk.open(self.path, OpenOptions::create()).map_err(&failed)?;
        file.set_len(0).map_err(&failed)?;

        let mut len = 0;
        let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
        while (&mut *payload).take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
            file.write_at(&chunk, len).map_err(&failed)?;
            len += chunk.len() as u64;
            chunk.clear();
        }

        // An empty file would open as a new database.
        if len <= format::SNAPSHOT_CHECKSUM_BYTES {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        file.set_len(len - format::SNAPSHOT_CHECKSUM_BYTES).map_err(&failed)?;
        Ok(file.sync_all().map_err(&failed)?)
    }

    fn open_snapshot(&self) -> Result<Db, Failure> {
        open_db(self.disk, self.path, false).map_err(|e| match e {
            bolt::Error::Io { .. } | bolt::Error::NoSpace { .. } => Error::at(self.path)(e).into(),
            _ => Failure::Object(Invalid::Contents(format!("it is not a valid database ({e})"))),
        })
    }
}

/// Returns the failure for an intact `object` that contradicts the intact objects before it. It is
/// final, because nothing says which of them are right.
fn forked(store: &dyn ObjectStore, object: &Object) -> Failure {
    Error::Unrestorable(format!("{}/{}: {FORKED}", store.url(), names::object(object))).into()
}

/// A database that is being brought forward to a position.
struct Replay {
    db: Db,
    /// The position after which changes are skipped.
    target: u64,
    /// The state after `pending`.
    point: Point,
    /// The timeline of the object that has led to that state.
    timeline: Timeline,
    pending: Vec<Write>,
    pending_bytes: usize,
    /// Whether the cluster has compacted its history since the snapshot.
    has_compaction: bool,
}

impl Replay {
    fn new(db: Db, snapshot: &Object, digest: u64, target: u64) -> Replay {
        Replay {
            db,
            target,
            point: Point { digest, ..snapshot.end.point() },
            timeline: snapshot.timeline,
            pending: Vec::new(),
            pending_bytes: 0,
            has_compaction: false,
        }
    }

    /// Returns whether `point`, which a file of `timeline` passes through, is the current state.
    fn is_at(&self, point: Point, timeline: Timeline) -> bool {
        // Only an unauthenticated record says that two timelines have one history. A file with
        // digests needs no other proof, because its result is verified.
        let has_fingerprint = point.fingerprint != 0 && point.fingerprint == self.point.fingerprint;
        let is_proven = has_fingerprint || point.digest != 0;
        point.matches(&self.point) && (is_proven || timeline == self.timeline)
    }

    /// Applies the new changes in `file`. Returns whether it passes through the current state.
    fn apply(&mut self, file: &Object, payload: &mut dyn BufRead) -> Result<bool, Failure> {
        let mut reader = ChangeReader::new(payload);
        let mut is_linked = false;
        let mut last = None;

        while let Some(delta) = reader.next_delta()? {
            let point = delta.point();
            last = Some(point);

            if !is_linked {
                is_linked = self.is_at(point, file.timeline);
            } else if point.position <= self.target {
                while let Some(write) = reader.next_write()? {
                    self.push(write)?;
                }
                self.point = point;
                self.timeline = file.timeline;
            }
        }

        if !last.is_some_and(|last| last.matches(&file.end.point())) {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        Ok(is_linked)
    }

    fn push(&mut self, write: Write) -> Result<(), Error> {
        self.has_compaction |= write.is_compaction();
        self.pending_bytes += write.size() + WRITE_OVERHEAD_BYTES;
        self.pending.push(write);

        if self.pending_bytes > COMMIT_BYTES {
            self.commit()?;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), Error> {
        let failed = Error::at(self.db.path());
        self.pending_bytes = 0;

        let mut tx = self.db.begin().map_err(&failed)?;
        for write in self.pending.drain(..) {
            write.apply(&mut tx).map_err(&failed)?;
        }
        tx.commit().map_err(&failed)
    }
}
