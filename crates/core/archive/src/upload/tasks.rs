//! The work that an [`Uploader`](super::Uploader) hands out, and how it is carried out.

use super::buffer::TimedDelta;
use super::check::{Checker, Progress};
use super::listing::{ListRequest, Listing};
use super::retention::Retention;
use crate::clock::StoreClock;
use crate::format::{self, Invalid, WriteKeys};
use crate::restore::Restoration;
use crate::{Contents, Error, Graph, Inventory, Kind, Now, Object, ObjectStore, Parent, Period};
use crate::{Record, Secret, State, TimeRange, Timeline, names};
use member::TermSpan;
use member::status::MemberStatus;
use std::io::{self, Read, Write};
use std::sync::Arc;
use store::Applied;
use store::capture::Point;

/// The cluster that is backed up.
pub trait Source {
    /// Reads the uploader's clocks.
    fn now(&self) -> Now;

    /// Performs a linearizable read.
    ///
    /// # Errors
    /// The cluster has no quorum.
    fn confirm(&self) -> Result<Confirmation, Error>;

    /// Returns what the member knows, at a position that is not before any confirmed one.
    ///
    /// # Errors
    /// The member failed.
    fn facts(&self) -> Result<Facts, Error>;

    /// Returns the secret with the ID `wanted`, if this member or a peer has it. Otherwise returns
    /// this member's, which is random at first. The member keeps the result.
    ///
    /// # Errors
    /// The secret cannot be created.
    fn secret(&self, wanted: Option<u32>) -> Result<Secret, Error>;

    /// Commits an entry that changes nothing, and returns a state that has it.
    ///
    /// # Errors
    /// The cluster has no quorum.
    fn add_entry(&self) -> Result<Point, Error>;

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

/// What a member knows about its log and its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Facts {
    /// The position of the last applied entry.
    pub applied: u64,
    /// The recent terms of the log up to that entry.
    pub terms: Vec<TermSpan>,
    /// The last terms of the log from which the cluster was recovered.
    pub former_terms: Vec<TermSpan>,
    /// The backup from which the cluster was restored.
    pub restoration: Option<Restoration>,
    /// Whether the member's data differs from a peer's, and no quorum has decided between them.
    pub is_disputed: bool,
    /// See [`MemberStatus::confirmed`].
    pub confirmed: u64,
    /// Whether there are other voters, with which the member can compare its data.
    pub has_witnesses: bool,
    /// Whether authentication is enabled.
    pub requires_login: bool,
}

impl Facts {
    /// Returns the facts of the member that has this `status` and state.
    ///
    /// # Errors
    /// The database cannot be read.
    pub fn of(status: &MemberStatus, applied: &Applied) -> Result<Facts, Error> {
        let note = |key| applied.origin_note(key).map_err(|e| Error::Cluster(e.to_string()));

        Ok(Facts {
            applied: status.applied.index.0,
            terms: status.provenance.history.terms(status.applied),
            former_terms: TermSpan::decode(&note(store::FORMER_TERMS)?),
            restoration: Restoration::decode(&note(store::RESTORED_FROM)?),
            is_disputed: !status.provenance.evidence.disputed.is_empty(),
            confirmed: status.confirmed.0,
            has_witnesses: status.voters.len() > 1,
            requires_login: applied.auth().is_enabled(),
        })
    }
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

/// Where an object goes, and the clock against which its times are checked.
#[derive(Clone, Copy)]
pub struct Destination {
    pub(super) timeline: Timeline,
    pub(super) secret: Secret,
    pub(super) clock: StoreClock,
    /// See [`Object::uptime_ms`].
    pub(super) uptime_ms: u64,
    /// See [`Object::is_by_leader`].
    pub(super) is_by_leader: bool,
}

api::debug_without_secrets!(Destination { timeline, clock, uptime_ms });

/// Work for a [`Worker`]. Tasks of different kinds may run concurrently.
#[derive(Debug)]
pub enum Task {
    List(ListRequest),
    /// List only the records and the marks.
    Poll,
    /// Add these records.
    Put(Vec<Record>),
    /// Add an entry to the log. If `live` is a timeline, record there that its cluster is running.
    Entry {
        live: Option<Timeline>,
    },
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
        end: State,
        /// The last result of a linearizable read, or `None` to make one.
        confirmation: Option<Confirmation>,
        outdated: Vec<Object>,
    },
    /// Look for damage in these objects.
    Check(Vec<Object>, Progress),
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
            Task::Put(_) | Task::Entry { .. } => TaskKind::Put,
            Task::Changes { .. } => TaskKind::Changes,
            Task::Snapshot { .. } => TaskKind::Snapshot,
            Task::Mark { .. } => TaskKind::Mark,
            Task::Check(..) => TaskKind::Check,
            Task::Prune { .. } => TaskKind::Prune,
        }
    }
}

/// The result of a [`Task`].
#[derive(Debug)]
pub enum Outcome {
    Listed(Box<Listing>),
    Polled(Inventory),
    Put,
    Uploaded(Object),
    /// No snapshot was uploaded, because the term has ended.
    Outdated,
    /// These objects are damaged.
    Checked(Vec<(Object, Invalid)>, Progress),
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
            Task::List(request) => Ok(Outcome::Listed(Box::new(self.list(&request)?))),
            Task::Poll => Inventory::load_control(self.store).map(Outcome::Polled),
            Task::Put(records) => self.put(&records).map(|()| Outcome::Put),
            Task::Entry { live } => {
                let position = self.source.add_entry()?.position;
                self.put(live.map(|timeline| Record::Live { timeline, position }).as_slice())?;
                Ok(Outcome::Put)
            }
            Task::Changes { to, base, deltas } => {
                self.upload_changes(to, base, &deltas).map(Outcome::Uploaded)
            }
            Task::Snapshot { to, requests } => self.upload_snapshot(to, &requests),
            Task::Mark { to, end, confirmation, outdated } => {
                self.upload_mark(to, end, confirmation, &outdated).map(Outcome::Uploaded)
            }
            Task::Check(objects, mut progress) => {
                let damaged = self.with_checker(|checker| checker.run(objects, &mut progress))?;
                Ok(Outcome::Checked(damaged, progress))
            }
            Task::Prune { timeline, retention } => {
                self.prune(timeline, retention).map(Outcome::Pruned)
            }
        }
    }

    fn put(&self, records: &[Record]) -> Result<(), Error> {
        records.iter().try_for_each(|record| record.put(self.store))
    }

    fn list(&self, request: &ListRequest) -> Result<Listing, Error> {
        let started = self.source.now();
        let (inventory, floors) = request.run(self.store)?;

        let confirmation = self.source.confirm()?;
        let facts = self.source.facts()?;
        let secret = self.secret(&inventory, &facts)?;

        let clock = request.probe.map(|nonce| self.read_clock(nonce)).transpose()?;
        Ok(Listing { started, inventory, floors, confirmation, facts, secret, clock })
    }

    /// Returns the secret of the newest object of the member's log, if it can be had.
    fn secret(&self, inventory: &Inventory, facts: &Facts) -> Result<Secret, Error> {
        if self.keys.encryptor.is_none() {
            return Ok(Secret::PUBLIC);
        }

        let is_own = |object: &Object| {
            let Timeline { is_legacy, number, hash, .. } = object.timeline;
            let is_in_log =
                facts.terms.iter().any(|span| (span.term.0, span.hash) == (number, hash));
            object.is_encrypted && !is_legacy && is_in_log
        };
        let newest = inventory.objects().filter(is_own).max_by_key(|object| object.uptime_ms);
        self.source.secret(newest.map(|object| object.end.secret()))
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

        let kind = Kind::Changes(Parent::of(to.secret.name(base)));
        let object = self.describe(to, kind, to.secret.name(last.point), time);
        self.upload(object, last.point.digest, &mut |out| {
            format::write_changes(base, timed(), out, &|bytes| self.source.throttle(bytes))
        })
    }

    fn upload_snapshot(&self, to: Destination, requests: &[Record]) -> Result<Outcome, Error> {
        self.check_undisputed()?;
        let Database { point, period, size, mut contents } = self.source.database()?;
        if point.term.0 > to.timeline.number {
            return Ok(Outcome::Outdated);
        }

        let object =
            self.describe(to, Kind::Snapshot, to.secret.name(point), to.clock.range(period));
        let object = Object { size, requires_login: self.source.facts()?.requires_login, ..object };
        let object = self.upload(object, point.digest, &mut |out| {
            format::write_snapshot(&mut contents, out, &|bytes| self.source.throttle(bytes))?;
            self.check_undisputed().map_err(io::Error::other)
        })?;

        self.delete_if_allowed(requests.iter().map(names::record).collect());
        Ok(Outcome::Uploaded(object))
    }

    /// Fails if the member's data may be wrong, which a snapshot would pass on to a restore.
    fn check_undisputed(&self) -> Result<(), Error> {
        if self.source.facts()?.is_disputed {
            return Err(Error::Cluster(
                "no snapshot is uploaded while the members' data differs; settle the dispute that \
                 etcdctl check doctor reports"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    fn upload_mark(
        &self,
        to: Destination,
        end: State,
        confirmation: Option<Confirmation>,
        outdated: &[Object],
    ) -> Result<Object, Error> {
        let Confirmation { point, at } = confirmation.map_or_else(|| self.source.confirm(), Ok)?;
        let start = (point.position <= end.position).then_some(at);
        let time = to.clock.range(Period { start, end: self.source.now() });

        let object = self.describe(to, Kind::Mark, end, time);
        let mark = Object { is_encrypted: false, is_signed: false, is_by_leader: false, ..object };
        self.store.put(&names::object(&mark), 0, &mut |_| Ok(()))?;

        let outdated = outdated.iter().filter(|old| **old != mark);
        self.delete_if_allowed(outdated.map(names::object).collect());
        Ok(mark)
    }

    fn describe(&self, to: Destination, kind: Kind, end: State, time: TimeRange) -> Object {
        Object {
            end,
            timeline: to.timeline,
            time,
            kind,
            uptime_ms: to.uptime_ms,
            key_id: self.keys.id(),
            is_encrypted: self.keys.encryptor.is_some(),
            is_signed: self.keys.auth.can_sign(),
            is_by_leader: to.is_by_leader,
            requires_login: false,
            size: 0,
        }
    }

    /// Stores `object`, whose `size` is an estimate, and returns it with its actual size.
    fn upload(&self, object: Object, digest: u64, payload: Contents<'_>) -> Result<Object, Error> {
        let mut contents =
            |out: &mut dyn Write| format::seal(out, &object, digest, self.keys, payload);

        let size = self.store.put(&names::object(&object), object.size, &mut contents)?;
        Ok(Object { size, ..object })
    }

    fn with_checker<T>(&self, work: impl FnOnce(Checker<'_>) -> T) -> T {
        let throttle = &|bytes| self.source.throttle(bytes);
        work(Checker { store: self.store, auth: &self.keys.auth, throttle })
    }

    /// Deletes the objects before the newest expired snapshot that is intact. Returns their number.
    fn prune(&self, timeline: Timeline, retention: Retention) -> Result<usize, Error> {
        let inventory = Inventory::load(self.store)?;
        let graph = Graph::new(&inventory);
        let mut snapshots: Vec<Object> = graph.catalog(timeline).snapshots().collect();

        for kept in retention.boundaries(&graph, timeline).into_iter().rev() {
            let expired = retention.expired(&graph, &kept);
            if expired.objects.is_empty() && expired.records.is_empty() {
                break;
            }

            // A snapshot with other keys may be forged, or unreadable by now.
            let has_other_keys = kept.key_id != self.keys.id();
            let is_last = snapshots.last() == Some(&kept);
            if has_other_keys || self.with_checker(|checker| checker.is_damaged(kept, is_last))? {
                snapshots.retain(|snapshot| *snapshot != kept);
                continue;
            }

            for batch in expired.objects.chunk_by(|a, b| a.is_snapshot() == b.is_snapshot()) {
                self.store.delete(batch.iter().map(names::object).collect())?;
            }
            self.put(&expired.bypasses)?;
            self.store.delete(expired.records.iter().map(names::record).collect())?;
            return Ok(expired.objects.len());
        }
        Ok(0)
    }
}
