//! The work that an [`Uploader`](super::Uploader) hands out, and how it is carried out.

use super::buffer::TimedDelta;
use super::retention::Retention;
use crate::clock::StoreClock;
use crate::format::{self, Failure, Invalid, ObjectReader, WriteKeys};
use crate::{Catalog, Contents, Error, Inventory, Kind, Link, Now, Object, ObjectStore, Period};
use crate::{Record, TimeRange, Timeline, names};
use api::{ClusterId, LogIndex, LogPosition};
use member::Provenance;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::Arc;
use store::capture::Point;

/// The cluster that is backed up.
pub trait Source {
    /// Reads the uploader's clocks.
    fn now(&self) -> Now;

    /// Performs a linearizable read.
    ///
    /// # Errors
    /// The cluster has no quorum. It then neither claims a timeline nor objects to a claim.
    fn confirm(&self) -> Result<Confirmation, Error>;

    /// Returns the member's provenance.
    fn provenance(&self) -> Provenance;

    /// Takes a database snapshot.
    ///
    /// # Errors
    /// The cluster failed.
    fn database(&self) -> Result<Database, Error>;

    /// Reports that `bytes` bytes were processed. May yield the CPU.
    fn throttle(&self, _bytes: usize) {}
}

/// A state that was the cluster's latest at some moment.
#[derive(Clone, Copy, Debug)]
pub struct Confirmation {
    pub point: Point,
    /// A time before all later changes.
    pub at: Now,
}

/// A database, without the checksum of a snapshot file.
pub struct Database {
    pub point: Point,
    /// A period in which this was the cluster's latest state at some moment.
    pub period: Period,
    /// Size in bytes.
    pub size: u64,
    pub contents: Box<dyn Read>,
}

/// The part of the store that an uploader needs to see.
#[derive(Clone, Debug)]
pub struct ListRequest {
    pub(super) cluster_id: ClusterId,
    pub(super) current: Option<Timeline>,
    pub(super) buffer_start: u64,
    /// Position below which the change files of `current` are known.
    pub(super) known_until: Option<u64>,
    /// If the store's clock must be read, a number that names the probe object.
    pub(super) probe: Option<u32>,
}

impl ListRequest {
    /// Returns the lowest end position of the change files to list, given a catalog with the marks
    /// and the snapshots of `timeline`.
    pub(super) fn first_position(&self, timeline: Timeline, catalog: &Catalog) -> u64 {
        // Of other timelines, only the end matters.
        if timeline.cluster_id != self.cluster_id || Some(timeline) < self.current {
            return catalog.tip().map_or(0, |tip| tip.end.position);
        }

        let newest_snapshot = catalog.snapshots().next_back();
        let first = match self.known_until {
            Some(position) if Some(timeline) == self.current => position,
            _ => newest_snapshot.map_or(0, |snapshot| snapshot.end.position),
        };
        first.min(self.buffer_start)
    }
}

/// The response to a [`ListRequest`].
#[derive(Debug)]
pub struct Listing {
    pub(super) request: ListRequest,
    pub(super) started: Now,
    pub(super) inventory: Inventory,
    /// The result of a read after the listing. Objects beyond it cannot be from this cluster.
    pub(super) confirmation: Confirmation,
    pub(super) provenance: Provenance,
    pub(super) clock: Option<StoreClock>,
}

/// Where an object goes, and the clock against which its times are checked.
#[derive(Clone, Copy, Debug)]
pub struct Destination {
    pub(super) timeline: Timeline,
    pub(super) clock: StoreClock,
    /// See [`Object::uptime_ms`].
    pub(super) uptime_ms: u64,
}

/// Work for a [`Worker`]. Tasks of different kinds may run concurrently.
#[derive(Debug)]
pub enum Task {
    List(ListRequest),
    /// List only the records.
    Poll,
    /// Add these records.
    Put(Vec<Record>),
    /// Upload a change file with `deltas`, which follow `base`. There is at least one.
    Changes {
        to: Destination,
        base: Point,
        deltas: Vec<Arc<TimedDelta>>,
    },
    /// Take a database snapshot, upload it, and delete the `requests` for it.
    Snapshot {
        to: Destination,
        requests: Vec<Record>,
    },
    /// Upload a mark, and delete the `outdated` ones.
    Mark {
        to: Destination,
        end: Point,
        period: Period,
        outdated: Vec<Object>,
    },
    /// Read these objects, and verify their checksums.
    Check(Vec<Object>),
    /// Delete what has expired.
    Prune {
        timeline: Timeline,
        retention: Retention,
    },
}

/// The kind of a [`Task`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskKind {
    List,
    Poll,
    Put,
    Changes,
    Snapshot,
    Mark,
    Check,
    Prune,
}

impl Task {
    pub fn kind(&self) -> TaskKind {
        match self {
            Task::List(_) => TaskKind::List,
            Task::Poll => TaskKind::Poll,
            Task::Put(_) => TaskKind::Put,
            Task::Changes { .. } => TaskKind::Changes,
            Task::Snapshot { .. } => TaskKind::Snapshot,
            Task::Mark { .. } => TaskKind::Mark,
            Task::Check(_) => TaskKind::Check,
            Task::Prune { .. } => TaskKind::Prune,
        }
    }
}

/// The result of a [`Task`].
#[derive(Debug)]
pub enum Outcome {
    Listed(Box<Listing>),
    Polled(BTreeSet<Record>),
    Put,
    Uploaded(Object),
    /// These objects are damaged.
    Checked(Vec<(Object, Invalid)>),
    /// This many objects were deleted.
    Pruned(usize),
}

/// Carries out tasks. Its methods block.
pub struct Worker<'a> {
    pub store: &'a dyn ObjectStore,
    pub source: &'a dyn Source,
    pub keys: &'a WriteKeys,
}

impl Worker<'_> {
    /// Runs one task.
    ///
    /// # Errors
    /// The store or the cluster failed. The uploader repeats the work.
    pub fn run(&self, task: Task) -> Result<Outcome, Error> {
        match task {
            Task::List(request) => Ok(Outcome::Listed(Box::new(self.list(request)?))),
            Task::Poll => Record::list(self.store).map(Outcome::Polled),
            Task::Put(records) => {
                records.iter().try_for_each(|record| record.put(self.store))?;
                Ok(Outcome::Put)
            }
            Task::Changes { to, base, deltas } => {
                self.upload_changes(to, base, &deltas).map(Outcome::Uploaded)
            }
            Task::Snapshot { to, requests } => {
                self.upload_snapshot(to, &requests).map(Outcome::Uploaded)
            }
            Task::Mark { to, end, period, outdated } => {
                self.upload_mark(to, end, period, &outdated).map(Outcome::Uploaded)
            }
            Task::Check(objects) => self.check(objects).map(Outcome::Checked),
            Task::Prune { timeline, retention } => {
                self.prune(timeline, retention).map(Outcome::Pruned)
            }
        }
    }

    fn list(&self, request: ListRequest) -> Result<Listing, Error> {
        let started = self.source.now();
        let first_position = |timeline, catalog: &_| request.first_position(timeline, catalog);
        let inventory = Inventory::load_recent(self.store, &first_position)?;

        let confirmation = self.source.confirm()?;
        let provenance = self.source.provenance();

        let clock = request.probe.map(|nonce| self.read_clock(nonce)).transpose()?;
        Ok(Listing { request, started, inventory, confirmation, provenance, clock })
    }

    /// Reads the store's clock from the modification time of a new object.
    fn read_clock(&self, nonce: u32) -> Result<StoreClock, Error> {
        let start = self.source.now();
        let path = format!("{}/{nonce:08x}-{}", names::CLOCK, start.monotonic_ms);
        self.store.put(&path, 0, &mut |_| Ok(()))?;
        let end = self.source.now();

        let unix_ms = self.store.modified_ms(&path);
        self.delete_if_allowed(vec![path]);
        Ok(StoreClock::new(unix_ms?, start, end))
    }

    /// Deletes objects that do no harm if they stay, as they must in a write-once store.
    fn delete_if_allowed(&self, paths: Vec<String>) {
        if !paths.is_empty() {
            let _ = self.store.delete(paths);
        }
    }

    fn upload_changes(
        &self,
        to: Destination,
        base: Point,
        deltas: &[Arc<TimedDelta>],
    ) -> Result<Object, Error> {
        let timed = || deltas.iter().map(|timed| (&timed.delta, to.clock.range(timed.period)));
        let (last, last_time) = timed().next_back().expect("a change file has at least one delta");
        assert_eq!(
            last.point.position,
            base.position + deltas.len() as u64,
            "the deltas of a change file must follow its base"
        );

        let time = timed().map(|(_, time)| time).fold(last_time, TimeRange::union);

        let object = self.describe(to, Kind::Changes(Link::to(base)), last.point, time);
        self.upload(object, &mut |out| {
            format::write_changes(base, timed(), out, &|bytes| self.source.throttle(bytes))
        })
    }

    fn upload_snapshot(&self, to: Destination, requests: &[Record]) -> Result<Object, Error> {
        let Database { point, period, size, mut contents } = self.source.database()?;

        let object = self.describe(to, Kind::Snapshot, point, to.clock.range(period));
        let object = self.upload(Object { size, ..object }, &mut |out| {
            format::write_snapshot(&mut contents, out, &|bytes| self.source.throttle(bytes))
        })?;

        self.delete_if_allowed(requests.iter().map(names::record).collect());
        Ok(object)
    }

    fn upload_mark(
        &self,
        to: Destination,
        end: Point,
        period: Period,
        outdated: &[Object],
    ) -> Result<Object, Error> {
        let object = self.describe(to, Kind::Mark, end, to.clock.range(period));
        let mark = Object { key_id: 0, is_encrypted: false, ..object };
        self.store.put(&names::object(&mark), 0, &mut |_| Ok(()))?;

        let outdated = outdated.iter().filter(|old| **old != mark);
        self.delete_if_allowed(outdated.map(names::object).collect());
        Ok(mark)
    }

    fn describe(&self, to: Destination, kind: Kind, end: Point, time: TimeRange) -> Object {
        Object {
            end,
            timeline: to.timeline,
            time,
            kind,
            uptime_ms: to.uptime_ms,
            term_hash: self.term_hash(end),
            key_id: self.keys.id(),
            is_encrypted: self.keys.encryptor.is_some(),
            size: 0,
        }
    }

    /// Returns the [`Object::term_hash`] of an object that ends at `end`.
    fn term_hash(&self, end: Point) -> u32 {
        let provenance = self.source.provenance();
        let position = LogPosition { term: end.term, index: LogIndex(end.position) };

        match provenance.history.term_hash(end.term) {
            0 => provenance.history.hash_before(position).unwrap_or(0),
            hash => hash,
        }
    }

    /// Stores `object`, whose `size` is an estimate, and returns it with its actual size.
    fn upload(&self, object: Object, payload: Contents<'_>) -> Result<Object, Error> {
        let path = names::object(&object);

        let mut contents = |out: &mut dyn Write| format::seal(out, &path, self.keys, payload);
        let size = self.store.put(&path, object.size, &mut contents)?;
        Ok(Object { size, ..object })
    }

    /// Returns those of `objects` that are damaged, with the reason.
    fn check(&self, objects: Vec<Object>) -> Result<Vec<(Object, Invalid)>, Error> {
        let throttle = |bytes| self.source.throttle(bytes);
        let mut reader = ObjectReader::new(self.store, objects.clone(), &throttle);

        let auth = &self.keys.auth;
        let mut damaged = Vec::new();
        for object in objects {
            match reader.next(|stored| Ok(format::verify_checksum(stored, &object, auth)?)) {
                Ok(()) => {}
                Err(Failure::Object(reason)) => damaged.push((object, reason)),
                Err(Failure::Other(error)) => return Err(error),
            }
        }
        Ok(damaged)
    }

    /// Deletes the objects before the newest expired snapshot that is intact. Returns their number.
    fn prune(&self, timeline: Timeline, retention: Retention) -> Result<usize, Error> {
        let inventory = Inventory::load(self.store)?;

        for kept in retention.boundaries(&inventory, timeline).into_iter().rev() {
            let expired = retention.expired(&inventory, timeline, &kept);
            if expired.objects.is_empty() {
                break;
            }

            // A snapshot with other keys may be forged, or unreadable by now.
            if kept.key_id != self.keys.id() || !self.check(vec![kept])?.is_empty() {
                continue;
            }

            for batch in expired.objects.chunk_by(|a, b| a.is_snapshot() == b.is_snapshot()) {
                self.store.delete(batch.iter().map(names::object).collect())?;
            }
            self.store.delete(expired.records.iter().map(names::record).collect())?;
            return Ok(expired.objects.len());
        }
        Ok(0)
    }
}
