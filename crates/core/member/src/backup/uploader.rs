//! Decides what one member uploads, and when.

use super::buffer::{Buffer, TimedDelta};
use super::catalog::{Catalog, Object, Target, Timeline};
use api::{ClusterId, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use store::capture::{Delta, Point};

/// Buffer bytes after which a change file ends. It bounds the work that a failed upload wastes.
const FILE_BYTES: usize = 16 << 20;
/// Upload intervals between two listings. Listings tell followers what they can drop, and
/// providers charge for each.
const LIST_INTERVALS: u64 = 30;
/// Listings, one upload interval apart, for which a leader waits before it abandons a timeline that
/// may be its own. Followers that know the timeline extend it within two of their listings.
const MAX_UNDECIDED_LISTINGS: u64 = 2 * LIST_INTERVALS + 10;
/// Every Nth listing goes back to the newest snapshot, to notice deleted objects.
const FULL_LISTING_EVERY: u64 = 20;
/// Maximum number of upload intervals between two attempts to upload a snapshot.
const MAX_SNAPSHOT_BACKOFF: u64 = 64;
/// Stored bytes of changes that never cause an early snapshot, because they replay in seconds.
const MIN_REPLAY_BYTES: u64 = 256 << 20;

/// Configuration of an [`Uploader`].
#[derive(Clone, Debug)]
pub struct Config {
    pub cluster_id: ClusterId,
    /// See [`Timeline::is_external`].
    pub is_external: bool,
    /// A random number for the names of new timelines.
    pub nonce: u32,
    /// Time between two change files, in milliseconds.
    pub interval_ms: u64,
    /// Time between two snapshots, in milliseconds.
    pub snapshot_interval_ms: u64,
    /// How long states remain restorable, in milliseconds. 0 means forever.
    pub retention_ms: u64,
    /// Memory limit for changes that are not known to be backed up, in bytes.
    pub buffer_bytes: usize,
}

/// The current time in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub monotonic_ms: u64,
    pub unix_ms: u64,
}

/// The part of the store that an [`Uploader`] needs to see.
#[derive(Clone, Debug)]
pub struct ListRequest {
    cluster: (ClusterId, bool),
    current: Option<Timeline>,
    rejected: BTreeSet<Timeline>,
    buffer_start: u64,
    /// Position below which the change files of `current` are known.
    known_until: Option<u64>,
}

impl ListRequest {
    /// Returns whether to list `timeline`.
    pub fn selects(&self, timeline: Timeline) -> bool {
        (timeline.cluster_id, timeline.is_external) == self.cluster
            && Some(timeline) >= self.current
            && !self.rejected.contains(&timeline)
    }

    /// Returns the lowest end position of the change files to list, given a catalog with all
    /// snapshots of `timeline`.
    pub fn first_position(&self, timeline: Timeline, snapshots: &Catalog) -> u64 {
        let newest = snapshots.snapshots().next_back().map_or(u64::MAX, |s| s.end.position);
        let known = self.known_until.filter(|_| Some(timeline) == self.current);
        known.unwrap_or(newest).min(self.buffer_start)
    }
}

/// The response to a [`ListRequest`].
#[derive(Debug)]
pub struct Listing {
    pub request: ListRequest,
    pub timelines: BTreeMap<Timeline, Catalog>,
    /// The position that a linearizable read returned after the listing. Objects beyond it cannot
    /// be from this cluster.
    pub position: u64,
}

/// Work for the runtime. Tasks of different kinds run concurrently.
#[derive(Debug)]
pub enum Task {
    List(ListRequest),
    /// Upload a change file with `deltas`, which follow `base`. There is at least one.
    Changes {
        timeline: Timeline,
        base: Point,
        deltas: Vec<Arc<TimedDelta>>,
    },
    /// Take a database snapshot and upload it.
    Snapshot(Timeline),
    /// List the whole timeline, and delete what [`Catalog::expired`] returns.
    Prune {
        timeline: Timeline,
        cutoff_ms: u64,
    },
}

impl Task {
    /// Returns the outcome that reports a failure of this task.
    pub fn failure(&self) -> Outcome {
        match self {
            Task::List(_) => Outcome::List(None),
            Task::Changes { timeline, .. } => Outcome::Changes(*timeline, None),
            Task::Snapshot(timeline) => Outcome::Snapshot(*timeline, None),
            Task::Prune { .. } => Outcome::Prune,
        }
    }
}

/// The result of the [`Task`] with the same name. `None` means that it failed.
#[derive(Debug)]
pub enum Outcome {
    List(Option<Listing>),
    Changes(Timeline, Option<Object>),
    Snapshot(Timeline, Option<Object>),
    /// The next snapshot causes another attempt, so a failure needs no handling.
    Prune,
}

/// The schedule of one kind of task.
#[derive(Debug, Default)]
struct Lane {
    is_running: bool,
    next_ms: u64,
}

impl Lane {
    /// Returns whether a task may start now. If so, the next check is `interval_ms` later.
    fn take_due(&mut self, now: Now, interval_ms: u64) -> bool {
        let is_due = !self.is_running && now.monotonic_ms >= self.next_ms;
        if is_due {
            self.next_ms = now.monotonic_ms.saturating_add(interval_ms);
        }
        is_due
    }
}

/// One member's part in continuous backup.
///
/// The leader uploads new changes and snapshots. Followers upload missing changes in two cases:
/// after a leader change, because the new leader may have lost its buffer in a restart, and when
/// the leader's uploads stall for a listing interval.
#[derive(Debug)]
pub struct Uploader {
    config: Config,
    buffer: Buffer,
    term: Term,
    is_leader: bool,
    timeline: Option<Timeline>,
    /// Timelines that contradict this cluster's history.
    rejected: BTreeSet<Timeline>,
    /// The snapshots and the recent change files of `timeline`.
    catalog: Catalog,
    /// The newest restorable object in `catalog`.
    restorable: Option<Object>,
    /// Whether a listing has completed since the last leader change.
    is_listed: bool,
    /// Number of completed listings.
    listings: u64,
    /// Consecutive listings in which this leader could neither confirm nor reject a timeline.
    undecided_listings: u64,
    /// The end of the buffer at the last listing.
    listed_end: u64,
    /// Objects uploaded since the running listing began, which it may have missed.
    unlisted: Vec<Object>,
    /// Position up to which this member uploads missing changes even as a follower.
    fill_until: u64,
    is_snapshot_requested: bool,
    /// Upload intervals to wait after the next failed snapshot.
    snapshot_backoff: u64,
    is_prune_due: bool,
    is_pruning: bool,
    list: Lane,
    changes: Lane,
    snapshot: Lane,
}

impl Uploader {
    /// Creates the uploader of a member whose state is at `base`. `timeline` is the value of
    /// [`Uploader::timeline`] from before a restart.
    pub fn new(config: Config, base: Point, timeline: Option<Timeline>) -> Uploader {
        let cluster = (config.cluster_id, config.is_external);
        Uploader {
            buffer: Buffer::new(base, config.buffer_bytes),
            config,
            term: Term(0),
            is_leader: false,
            timeline: timeline.filter(|t| (t.cluster_id, t.is_external) == cluster),
            rejected: BTreeSet::new(),
            catalog: Catalog::default(),
            restorable: None,
            is_listed: false,
            listings: 0,
            undecided_listings: 0,
            listed_end: 0,
            unlisted: Vec::new(),
            fill_until: 0,
            is_snapshot_requested: false,
            snapshot_backoff: 1,
            is_prune_due: false,
            is_pruning: false,
            list: Lane::default(),
            changes: Lane::default(),
            snapshot: Lane::default(),
        }
    }

    pub fn timeline(&self) -> Option<Timeline> {
        self.timeline
    }

    /// Returns the newest object that is known to be restorable.
    pub fn restorable(&self) -> Option<Object> {
        self.restorable
    }

    /// Returns the Unix time in milliseconds before which all changes are known to be restorable,
    /// or `None` if nothing is.
    pub fn restorable_until_ms(&self, now: Now) -> Option<u64> {
        let Object { end, time_ms, .. } = self.restorable?;
        Some(match end.position >= self.buffer.end() {
            true => now.unix_ms,
            false => self.buffer.get(end.position + 1).map_or(time_ms, |next| next.time_ms),
        })
    }

    /// Buffers deltas that were applied at Unix time `time_ms`. `term` is that of the last one.
    pub fn record(&mut self, term: Term, time_ms: u64, deltas: Vec<Delta>) {
        deltas.into_iter().for_each(|delta| self.buffer.push(TimedDelta { delta, time_ms }));
        if std::mem::replace(&mut self.term, term) != term {
            self.fill_until = self.buffer.end();
            self.relist();
        }
    }

    /// Sets whether this member leads. A member that stops leading still uploads what it has.
    pub fn set_leader(&mut self, is_leader: bool) {
        match (std::mem::replace(&mut self.is_leader, is_leader), is_leader) {
            (false, true) => self.relist(),
            (true, false) => (self.fill_until, self.changes.next_ms) = (self.buffer.end(), 0),
            _ => {}
        }
    }

    /// Returns whether a member that has stopped leading has changes left that it can upload.
    pub fn is_draining(&self) -> bool {
        self.is_listed && self.timeline.is_some() && self.buffer.start() < self.fill_until
    }

    /// Requests a snapshot, for a change that the deltas do not contain.
    pub fn request_snapshot(&mut self) {
        self.is_snapshot_requested = true;
    }

    fn relist(&mut self) {
        (self.is_listed, self.list.next_ms) = (false, 0);
    }

    /// Returns a task to start now. Call it until it returns `None`.
    pub fn poll(&mut self, now: Now) -> Option<Task> {
        if self.list.take_due(now, self.config.interval_ms) {
            return Some(Task::List(self.begin_listing()));
        }
        let timeline = self.timeline.filter(|_| self.is_listed)?;
        if self.changes.take_due(now, self.config.interval_ms)
            && let Some(task) = self.next_changes(timeline)
        {
            self.changes.is_running = true;
            return Some(task);
        }
        if self.is_leader
            && self.snapshot.take_due(now, self.config.interval_ms)
            && self.needs_snapshot(now)
        {
            (self.snapshot.is_running, self.is_snapshot_requested) = (true, false);
            return Some(Task::Snapshot(timeline));
        }
        if !self.is_pruning && std::mem::take(&mut self.is_prune_due) {
            self.is_pruning = true;
            let cutoff_ms = now.unix_ms.saturating_sub(self.config.retention_ms);
            return Some(Task::Prune { timeline, cutoff_ms });
        }
        None
    }

    fn begin_listing(&mut self) -> ListRequest {
        self.list.is_running = true;
        self.unlisted.clear();
        // Uploads wait for the listing after a leader change, so keep that one short.
        let is_full = self.is_listed && self.listings.is_multiple_of(FULL_LISTING_EVERY);
        ListRequest {
            cluster: (self.config.cluster_id, self.config.is_external),
            current: self.timeline,
            rejected: self.rejected.clone(),
            buffer_start: self.buffer.start(),
            known_until: self.restorable.map(|object| object.end.position).filter(|_| !is_full),
        }
    }

    fn next_changes(&mut self, timeline: Timeline) -> Option<Task> {
        self.release_covered();
        let start = self.buffer.start();
        let limit = if self.is_leader { self.buffer.end() } else { self.fill_until };
        let end = self.catalog.next_start(start).map_or(limit, |next| next.min(limit));
        let (mut deltas, mut bytes) = (Vec::new(), 0);
        for delta in (start + 1..=end).map_while(|position| self.buffer.get(position)) {
            if bytes >= FILE_BYTES {
                break;
            }
            bytes += delta.bytes();
            deltas.push(delta.clone());
        }
        if deltas.last()?.delta.point.position < limit {
            self.changes.next_ms = 0;
        }
        Some(Task::Changes { timeline, base: self.buffer.point(start)?, deltas })
    }

    fn needs_snapshot(&self, now: Now) -> bool {
        let Some(plan) = self.catalog.plan(Target::Latest) else { return true };
        let has_gap = plan.last().end.position < self.buffer.start()
            && !failpoint::mutant!("backupGapIgnored");
        let is_old = now.unix_ms.abs_diff(plan.snapshot.time_ms)
            >= self.config.snapshot_interval_ms
            && plan.snapshot.end.position < self.buffer.end();
        // Limiting the changes to the size of a snapshot bounds the restore time, and at most
        // doubles the uploaded bytes.
        let replay_bytes = plan.changes.iter().fold(0u64, |sum, o| sum.saturating_add(o.size));
        let is_slow_to_restore = replay_bytes > plan.snapshot.size.max(MIN_REPLAY_BYTES);
        has_gap || is_old || is_slow_to_restore || self.is_snapshot_requested
    }

    /// Handles the result of a task.
    pub fn complete(&mut self, now: Now, outcome: Outcome) {
        let interval_ms = self.config.interval_ms;
        let after =
            |intervals| now.monotonic_ms.saturating_add(interval_ms.saturating_mul(intervals));
        match outcome {
            Outcome::List(listing) => {
                self.list.is_running = false;
                if let Some(listing) = listing {
                    self.on_listed(now, listing);
                    self.list.next_ms = after(self.restorable.map_or(1, |_| LIST_INTERVALS));
                }
            }
            Outcome::Changes(timeline, object) => {
                self.changes.is_running = false;
                match object {
                    Some(object) => self.on_uploaded(timeline, object),
                    None => self.changes.next_ms = after(1),
                }
            }
            Outcome::Snapshot(timeline, Some(object)) => {
                (self.snapshot.is_running, self.snapshot_backoff) = (false, 1);
                self.is_prune_due = self.config.retention_ms > 0;
                self.on_uploaded(timeline, object);
            }
            Outcome::Snapshot(_, None) => {
                self.snapshot = Lane { is_running: false, next_ms: after(self.snapshot_backoff) };
                self.snapshot_backoff = (self.snapshot_backoff * 2).min(MAX_SNAPSHOT_BACKOFF);
                self.is_snapshot_requested = true;
            }
            Outcome::Prune => self.is_pruning = false,
        }
    }

    fn on_uploaded(&mut self, timeline: Timeline, object: Object) {
        if Some(timeline) == self.timeline {
            self.unlisted.push(object);
            self.catalog.objects.insert(object);
            self.on_catalog_changed();
        }
    }

    fn on_listed(&mut self, now: Now, mut listing: Listing) {
        let before = self.timeline;
        self.choose_timeline(now, &listing);
        let known = std::mem::take(&mut self.catalog).objects;
        if let Some(timeline) = self.timeline {
            self.catalog = listing.timelines.remove(&timeline).unwrap_or_default();
            if self.timeline == before {
                let first = listing.request.first_position(timeline, &self.catalog);
                let older =
                    known.into_iter().filter(|o| !o.is_snapshot() && o.end.position < first);
                self.catalog.objects.extend(older.chain(self.unlisted.drain(..)));
            }
        }
        // Step in for a leader that has not uploaded changes within a whole listing interval.
        let overdue = std::mem::replace(&mut self.listed_end, self.buffer.end());
        if self.restorable.is_some() {
            self.fill_until = self.fill_until.max(overdue);
        }
        if !std::mem::replace(&mut self.is_listed, true) {
            self.changes.next_ms = 0;
        }
        self.listings += 1;
        self.on_catalog_changed();
    }

    /// Switches to the newest timeline that holds this cluster's history. A leader that finds none
    /// starts one.
    fn choose_timeline(&mut self, now: Now, listing: &Listing) {
        for (timeline, catalog) in &listing.timelines {
            let pairs =
                || catalog.objects.iter().map(|o| (o.end, self.buffer.point(o.end.position)));
            let is_foreign = pairs().any(|(stored, own)| {
                stored.position > listing.position || own.is_some_and(|own| !own.matches(&stored))
            });
            if is_foreign {
                self.rejected.insert(*timeline);
                if self.timeline.take_if(|current| current == timeline).is_some() {
                    tracing::warn!(
                        "the backup timeline has changes that this cluster did not make, so a data \
                         directory was copied or rolled back; switching to a new timeline"
                    );
                }
            } else if pairs().any(|(stored, own)| stored.fingerprint != 0 && own == Some(stored)) {
                self.timeline = Some(*timeline);
            }
        }
        let needs_timeline = self.timeline.is_none() && self.is_leader;
        let may_be_own = |(timeline, catalog): (&Timeline, &Catalog)| {
            !timeline.is_external
                && !self.rejected.contains(timeline)
                && !catalog.objects.is_empty()
        };
        let is_undecided = needs_timeline && listing.timelines.iter().any(may_be_own);
        self.undecided_listings = if is_undecided { self.undecided_listings + 1 } else { 0 };
        if needs_timeline && (!is_undecided || self.undecided_listings > MAX_UNDECIDED_LISTINGS) {
            // Sort after all others even if clocks differ, so that every member finds this one.
            let others = listing.timelines.keys().chain(&self.rejected);
            let created_ms = others.fold(now.unix_ms, |ms, other| ms.max(other.created_ms + 1));
            let Config { cluster_id, is_external, nonce, .. } = self.config;
            self.timeline = Some(Timeline { created_ms, cluster_id, is_external, nonce });
        }
    }

    fn on_catalog_changed(&mut self) {
        self.release_covered();
        let plan = self.catalog.plan(Target::Latest);
        self.restorable = plan.as_ref().map(super::Plan::last);
        if let Some(plan) = plan {
            let needed = plan.snapshot.end.position.min(self.buffer.start());
            self.catalog.objects.retain(|o| o.is_snapshot() || o.end.position > needed);
        }
    }

    /// Drops the deltas that the store has, and those before its oldest snapshot.
    fn release_covered(&mut self) {
        let oldest = self.catalog.snapshots().next().map_or(0, |s| s.end.position);
        self.buffer.release(self.catalog.covered_from(self.buffer.start().max(oldest)));
    }
}
