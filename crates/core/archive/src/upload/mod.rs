//! Decides what one member uploads, checks and deletes, and when.
//!
//! Every member buffers its recent changes and runs an [`Uploader`], which hands out [`Task`]s for
//! a [`Worker`]. Normally only the leader's uploads anything. Only applied entries are uploaded,
//! and change files may overlap, so writers need no lock: a deposed leader can only duplicate work.
//! The buffer is bounded. If it overflows, a new snapshot ends the gap.

mod attempts;
mod buffer;
mod check;
mod descent;
mod listing;
mod outcomes;
mod retention;
mod schedule;
mod stored;
mod tasks;

pub use check::Progress;
pub use descent::{Descent, Observation, Standing};
pub use listing::{ListRequest, Listing};
pub use retention::{Expired, Retention};
pub use tasks::{
    Confirmation, Database, Destination, Facts, Outcome, Source, Task, TaskKind, Worker,
};

use crate::clock::StoreClock;
use crate::format::Invalid;
use crate::{Error, Inventory, Now, Object, Period, Record, Secret};
use crate::{TimeRange, Timeline, legacy};
use api::{ClusterId, Term};
use attempts::Attempts;
use buffer::{Buffer, TimedDelta};
use retention::Uptime;
use schedule::Schedule;
use std::collections::{BTreeMap, BTreeSet};
use store::capture::{Delta, Point};
use stored::Stored;

/// Buffer bytes after which a change file ends. It bounds the work that a failed upload wastes.
const FILE_BYTES: usize = 16 << 20;
/// Upload intervals between two looks for new records. Each costs as much as an upload.
const POLL_INTERVALS: u64 = 3;
/// Maximum time between two looks for new records, in milliseconds.
const MAX_POLL_MS: u64 = 30_000;
/// Upload intervals between two marks. With the default interval, an idle cluster's backup then
/// looks at most two minutes old.
const MARK_INTERVALS: u64 = 12;
/// Every Nth listing goes back to the newest snapshot, to notice deleted objects.
const FULL_LISTING_EVERY: u64 = 20;
/// Number of objects that providers list with one request. Up to this many, every listing is full.
const LISTING_PAGE: usize = 1000;
/// Time between two readings of the store's clock, in milliseconds.
const CLOCK_INTERVAL_MS: u64 = 600_000;
/// Maximum time from becoming the leader to the first check of the objects, in milliseconds.
const FIRST_CHECK_MS: u64 = 60_000;
/// Maximum time between two rounds of deletions, in milliseconds.
const PRUNE_INTERVAL_MS: u64 = 3_600_000;
/// Stored bytes of changes that never cause an early snapshot, because they replay in seconds.
const MIN_REPLAY_BYTES: u64 = 256 << 20;

/// Configuration of an [`Uploader`].
#[derive(Clone, Debug)]
pub struct Config {
    pub cluster_id: ClusterId,
    /// A random number for the name of the probe that reads the store's clock.
    pub nonce: u32,
    /// See [`WriteKeys::id`](crate::format::WriteKeys::id).
    pub key_id: u32,
    /// Whether the uploader encrypts, or an operator has turned that off explicitly.
    pub may_follow_encrypted: bool,
    /// Whether the uploader signs its objects, or an operator has turned that off explicitly.
    pub may_follow_signed: bool,
    /// Time between two change files, in milliseconds.
    pub interval_ms: u64,
    /// Time between two snapshots, in milliseconds.
    pub snapshot_interval_ms: u64,
    /// Time between two checks of the stored objects, in milliseconds. 0 means never.
    pub check_interval_ms: u64,
    /// How long states remain restorable, in milliseconds. 0 means forever.
    pub retention_ms: u64,
    /// Memory limit for changes that are not known to be backed up, in bytes.
    pub buffer_bytes: usize,
}

/// Something that the operator should hear about.
#[derive(Debug)]
pub enum Notice {
    /// The leader writes this timeline, and has this standing. One of the two is new.
    Standing(Timeline, Standing),
    /// A quorum has outvoted the member that uploaded the state of this timeline at this position.
    Outvoted(Timeline, u64),
    /// This snapshot was uploaded.
    Snapshot(Object),
    /// This object is damaged, so a new snapshot follows.
    Damaged(Object, Invalid),
    /// The uploader's clock and the store's show the two ends of this range.
    ClocksDiffer(TimeRange),
    /// Retention deleted this many objects.
    Pruned(usize),
    /// A task failed and will be retried.
    Failed(Error),
    /// A task succeeded after a reported failure of the same kind.
    Recovered,
}

/// The state of the backup as far as one uploader knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    /// The newest object that a restore of the latest state would reach.
    pub restorable: Option<Object>,
    /// Milliseconds since all changes were last known to be restorable, or since the start.
    pub age_ms: u64,
    /// Whether another cluster's use of the URL needs an operator's decision.
    pub has_conflict: bool,
    /// What the last listing has shown.
    pub sighting: Option<Sighting>,
    pub uploaded_bytes: u64,
    /// Number of failed tasks.
    pub failures: u64,
    /// Number of damaged objects that were found.
    pub damaged_objects: u64,
    /// Number of times that the full buffer has dropped changes.
    pub overflows: u64,
}

/// What a listing has shown. Members that use one store see each other's snapshots.
#[derive(Clone, Copy, Debug)]
pub struct Sighting {
    /// The newest snapshot, whichever cluster it belongs to.
    pub snapshot: Option<Object>,
    /// When a listing that showed it first ended, on the monotonic clock.
    pub since_ms: u64,
    /// When the last listing began, on the monotonic clock.
    pub listed_ms: u64,
}

/// One member's part in continuous backup.
///
/// The leader uploads new changes and snapshots. Followers upload missing changes in two cases:
/// after a leader change, because the new leader may have lost its buffer in a restart, and when
/// the leader's uploads stall for a listing interval.
pub struct Uploader {
    config: Config,
    buffer: Buffer,
    descent: Descent,
    secret: Secret,
    stored: Stored,
    schedule: Schedule,
    clock: Option<StoreClock>,
    uptime: Option<Uptime>,

    /// The term of the last recorded delta.
    term: Term,
    /// The last term in which this member has led.
    led_term: Term,
    attempts: Attempts,
    is_leader: bool,
    /// When the member last became the leader, on the monotonic clock.
    leads_since_ms: u64,
    confirmation: Option<Confirmation>,

    /// Whether a listing has completed since the last leader change.
    is_listed: bool,
    /// Number of completed listings.
    listings: u64,
    /// When the first listing completed, on the monotonic clock.
    first_listed_ms: Option<u64>,
    /// The start and the end of the buffer at the last listing.
    listed_start: u64,
    listed_end: u64,
    /// The last listing, without the change files that are not the last of their timeline.
    outline: Option<Inventory>,
    /// Number of listings in a row that have called for new records.
    puts_in_a_row: u32,
    /// When a listing first showed other data than this member's, on the monotonic clock.
    differs_since_ms: Option<u64>,
    /// Whether the member's data may be wrong, and its peers have had no time to find that out.
    awaits_comparison: bool,

    /// Position up to which this member uploads missing changes even as a follower.
    fill_until: u64,
    is_mark_due: bool,
    is_snapshot_wanted: bool,
    /// The operator's requests for which a snapshot has been started.
    served_requests: BTreeSet<Record>,
    /// Upload intervals to wait after the next failed snapshot.
    snapshot_backoff: u64,
    check_progress: Progress,

    /// The monotonic time until which the last listing counts as evidence.
    listing_expires_ms: u64,
    /// The monotonic time before which all changes were last known to be restorable.
    restorable_until_ms: u64,
    status: Status,
    notices: Vec<Notice>,
    /// The time and the task of the last reported failure, until that kind of task succeeds.
    warned: Option<(u64, TaskKind)>,
}

api::debug_without_secrets!(Uploader { config, descent, stored, schedule, is_leader, status });

impl Uploader {
    /// Creates the uploader of a member whose state is at `base`.
    pub fn new(config: Config, base: Point) -> Uploader {
        Uploader {
            buffer: Buffer::new(base, config.buffer_bytes),
            descent: Descent::default(),
            secret: Secret::PUBLIC,
            stored: Stored::default(),
            schedule: Schedule::default(),
            config,
            clock: None,
            uptime: None,

            term: base.term,
            led_term: Term(0),
            attempts: Attempts::default(),
            is_leader: false,
            leads_since_ms: 0,
            confirmation: None,

            is_listed: false,
            listings: 0,
            first_listed_ms: None,
            listed_start: base.position,
            listed_end: 0,
            outline: None,
            puts_in_a_row: 0,
            differs_since_ms: None,
            awaits_comparison: false,

            fill_until: 0,
            is_mark_due: false,
            is_snapshot_wanted: false,
            served_requests: BTreeSet::new(),
            snapshot_backoff: 1,
            check_progress: Progress::default(),

            listing_expires_ms: 0,
            restorable_until_ms: 0,
            status: Status::default(),
            notices: Vec::new(),
            warned: None,
        }
    }

    // ---- Inputs ----

    /// Replaces [`Config::buffer_bytes`] from the next delta on.
    pub fn resize_buffer(&mut self, bytes: usize) {
        self.buffer.max_bytes = bytes;
    }

    /// Buffers deltas that a member has applied at `now`. `leader_term` is the term in which it
    /// leads, if any.
    pub fn record_applied(&mut self, now: Now, leader_term: Option<Term>, deltas: Vec<Delta>) {
        self.led_term = leader_term.unwrap_or(self.led_term);

        for delta in deltas {
            // Only the leader applies its own entries promptly. Others may be catching up.
            let start = match self.confirmation {
                _ if leader_term == Some(delta.point.term) => Some(now),
                Some(last) if last.point.position < delta.point.position => Some(last.at),
                _ => None,
            };
            self.record(TimedDelta { delta, period: Period { start, end: now } });
        }
    }

    /// Buffers one delta.
    fn record(&mut self, timed: TimedDelta) {
        let term = timed.delta.point.term;

        // A filling buffer does not wait for the interval. The leader uploads first, so that a
        // follower's listing finds changes to drop.
        let percent = if self.is_leader { 25 } else { 50 };
        let was_filling = self.buffer.exceeds_percent(percent);
        let has_overflowed = self.buffer.push(timed);
        self.status.overflows += u64::from(has_overflowed);
        if !was_filling && self.buffer.exceeds_percent(percent) {
            self.schedule.hurry(if self.is_leader { TaskKind::Changes } else { TaskKind::List });
        }

        if term != self.term {
            self.term = term;
            self.fill_until = self.buffer.end();
            self.relist();
        }
    }

    /// Notes the result of a linearizable read.
    fn confirm(&mut self, confirmation: Confirmation) {
        let position = confirmation.point.position;
        if self.confirmation.is_none_or(|last| last.point.position <= position) {
            self.confirmation = Some(confirmation);
        }
    }

    /// Sets whether this member leads. A member that stops leading still uploads what it has.
    pub fn set_leader(&mut self, now: Now, is_leader: bool) {
        if is_leader == self.is_leader {
            return;
        }
        self.is_leader = is_leader;

        if is_leader {
            self.leads_since_ms = now.monotonic_ms;
            self.relist();
            if self.schedule.is_due(TaskKind::Check, now) {
                let delay_ms = self.config.check_interval_ms.min(FIRST_CHECK_MS);
                self.schedule.delay(TaskKind::Check, now, delay_ms);
            }
        } else {
            self.fill_until = self.buffer.end();
            self.is_mark_due = true;
            self.schedule.hurry(TaskKind::Changes);
        }
    }

    /// Suspends uploads until the next listing, and starts that at once.
    fn relist(&mut self) {
        self.is_listed = false;
        self.schedule.hurry(TaskKind::List);
    }

    // ---- Outputs ----

    /// Returns whether a member that has stopped leading has anything left that it can upload.
    pub fn is_draining(&self) -> bool {
        let running = &self.schedule.running;
        let has_work = if self.buffer.start() < self.fill_until {
            self.continues_store() || running.contains(&TaskKind::Snapshot)
        } else {
            self.is_mark_due && self.descent.records.is_empty()
        };
        self.writable().is_some() && (has_work || running.contains(&TaskKind::Mark))
    }

    /// Returns the notices since the last call.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    /// Returns the state of the backup at `now`.
    pub fn status(&mut self, now: Now) -> Status {
        let Descent { standing, records, .. } = &self.descent;
        let lacks_links = self.is_leader && !records.is_empty();
        let is_tip = matches!(standing, Standing::Sole | Standing::Shared) && !lacks_links;
        let has_doubt = self.is_leader && self.stored.has_doubt();
        let is_broken = self.stored.has_stranded_objects() || has_doubt;
        let is_complete = !is_broken && !self.descent.needs_announcement;
        let restorable = if is_tip && is_complete { self.stored.restorable() } else { None };

        if let Some(restorable) = restorable {
            let until_ms = self.complete_until_ms(now, restorable.end.position);
            self.restorable_until_ms = self.restorable_until_ms.max(until_ms);
        }

        // Never report an age of zero for a backup that is known to be broken.
        let age_ms = now.monotonic_ms.saturating_sub(self.restorable_until_ms);
        Status {
            restorable,
            age_ms: age_ms.max(u64::from(restorable.is_none())),
            has_conflict: matches!(
                self.descent.standing,
                Standing::Conflict(_) | Standing::Dropped
            ),
            ..self.status
        }
    }

    /// Returns the monotonic time before which the store is known to have all changes, given that
    /// it has those up to `position`.
    fn complete_until_ms(&self, now: Now, position: u64) -> u64 {
        let first_missing_ms = match self.buffer.get(position + 1) {
            Some(next) => next.period.end.monotonic_ms.saturating_sub(1),
            None if position >= self.buffer.end() => now.monotonic_ms,
            None => 0,
        };

        first_missing_ms.min(self.listing_expires_ms)
    }

    // ---- Tasks ----

    /// Returns a task to start now. Call it until it returns `None`.
    pub fn poll(&mut self, now: Now) -> Option<Task> {
        let task = self.next_control_task(now).or_else(|| self.next_data_task(now))?;
        assert!(
            !self.schedule.running.contains(&task.kind()),
            "one task of each kind runs at a time"
        );

        match &task {
            Task::Changes { to, deltas, .. } => {
                let end = deltas.last().map(|last| to.secret.name(last.delta.point));
                self.attempts.add(to.uptime_ms, end);
            }
            Task::Snapshot { to, .. } => self.attempts.add(to.uptime_ms, None),
            _ => {}
        }
        self.schedule.running.insert(task.kind());
        Some(task)
    }

    /// Returns the timeline to which this member uploads, once the store has its links.
    fn writable(&self) -> Option<Timeline> {
        let is_wanted = self.is_listed && self.descent.standing != Standing::Dropped;
        if is_wanted { self.descent.timeline } else { None }
    }

    /// Returns where to upload, if this member may do so now.
    fn destination(&self, now: Now) -> Option<Destination> {
        if !self.descent.records.is_empty() {
            return None;
        }

        let timeline = self.writable()?;
        let uptime_ms = self.uptime?.ms_at(now);
        let is_by_leader = self.attempts.term.0 == timeline.number;
        Some(Destination {
            timeline,
            secret: self.secret,
            clock: self.clock?,
            uptime_ms,
            is_by_leader,
        })
    }

    fn next_control_task(&mut self, now: Now) -> Option<Task> {
        // A listing must show the records that this member has added before it.
        let running = &self.schedule.running;
        if running.contains(&TaskKind::List) || running.contains(&TaskKind::Put) {
            return None;
        }

        if self.is_listed
            && let Some(task) = self.next_record()
        {
            return Some(task);
        }
        if self.schedule.take_due(TaskKind::List, now, self.config.interval_ms) {
            return Some(Task::List(self.begin_listing(now)));
        }

        if self.is_leader && self.schedule.take_due(TaskKind::Poll, now, self.poll_ms()) {
            return Some(Task::Poll);
        }
        None
    }

    fn poll_ms(&self) -> u64 {
        self.config.interval_ms.saturating_mul(POLL_INTERVALS).min(MAX_POLL_MS)
    }

    /// Returns the task that adds what the last listing has shown to be missing.
    fn next_record(&self) -> Option<Task> {
        let Descent { timeline, records, standing, .. } = &self.descent;
        let has_changes = self.buffer.start() < self.fill_until && self.continues_store();
        if !records.is_empty() && *standing != Standing::Dropped && (self.is_leader || has_changes)
        {
            return Some(Task::Put(records.clone()));
        }
        if !self.is_leader {
            return None;
        }

        if self.descent.needs_entry {
            return Some(Task::Entry { live: None });
        }
        if self.descent.needs_announcement {
            return Some(Task::Entry { live: *timeline });
        }

        let barrier = Record::Legacy(legacy::BARRIER);
        let is_backed_up = *standing == Standing::Sole && self.stored.restorable().is_some();
        let lacks_barrier = !self.outline.as_ref()?.records.contains(&barrier);
        (is_backed_up && lacks_barrier).then(|| Task::Put(vec![barrier]))
    }

    fn begin_listing(&mut self, now: Now) -> ListRequest {
        self.stored.begin_listing();

        // Uploads wait for the listing after a leader change, so keep that one short.
        let is_full = self.stored.len() < LISTING_PAGE
            || self.is_listed && self.listings.is_multiple_of(FULL_LISTING_EVERY);
        let known = if is_full { None } else { self.stored.restorable() };

        // A clone of the leader may have added files among those that the leader has uploaded.
        let buffer_start = if self.is_leader { self.listed_start } else { self.buffer.start() };
        let own_floor = known.map(|object| object.end.position.min(buffer_start));

        // Of another cluster's timeline, only the end matters.
        let mut floors = BTreeMap::new();
        let mut ends = BTreeMap::new();
        for (timeline, catalog) in self.outline.iter().flat_map(|outline| &outline.catalogs) {
            let Some(end) = catalog.tip().map(|tip| tip.end.position) else { continue };
            let floor = match self.descent.log.0.get(timeline) {
                Some(limit) if end > *limit => own_floor.map(|floor| floor.min(end)),
                None if self.descent.timeline.is_some() => Some(end),
                _ => own_floor,
            };

            ends.insert(*timeline, end);
            floors.extend(floor.map(|floor| (*timeline, floor)));
        }

        let needs_clock = self.clock.is_none_or(|clock| clock.age_ms(now) >= CLOCK_INTERVAL_MS);
        ListRequest {
            cluster_id: self.config.cluster_id,
            buffer_start,
            ends: self.outline.is_some().then_some(ends),
            floors,
            turn: (self.is_leader && self.is_listed).then_some(self.listings as usize),
            probe: needs_clock.then_some(self.config.nonce),
        }
    }

    fn next_data_task(&mut self, now: Now) -> Option<Task> {
        let to = self.destination(now)?;
        let interval_ms = self.config.interval_ms;

        if self.schedule.take_due(TaskKind::Changes, now, interval_ms)
            && let Some(task) = self.next_changes(to)
        {
            return Some(task);
        }
        if let Some(task) = self.next_mark(now, to) {
            return Some(task);
        }
        if !self.is_leader {
            return None;
        }

        if !self.awaits_comparison
            && self.schedule.take_due(TaskKind::Snapshot, now, interval_ms)
            && self.needs_snapshot(to.clock.time_at(now))
        {
            self.is_snapshot_wanted = false;
            self.served_requests = self.snapshot_requests().collect();
            return Some(Task::Snapshot { to, requests: self.snapshot_requests().collect() });
        }
        self.next_upkeep(now, to)
    }

    /// Returns whether the restorable states reach the first buffered change.
    fn chain_reaches_buffer(&self) -> bool {
        self.stored.restorable().is_some_and(|last| last.end.position >= self.buffer.start())
    }

    /// Returns whether the store has the very state that the buffer starts from.
    fn continues_store(&self) -> bool {
        let base = self.buffer.point(self.buffer.start());
        base.is_some_and(|base| self.stored.leads_to(self.secret.name(base)))
    }

    fn next_changes(&mut self, to: Destination) -> Option<Task> {
        self.release_covered();

        // Changes after a gap make a restore of the latest state fail until the next snapshot, so
        // they wait for it if there is room. Followers may be able to close the gap.
        let may_upload = if self.is_leader {
            self.chain_reaches_buffer() || self.buffer.exceeds_percent(50)
        } else {
            self.continues_store()
        };
        if !may_upload {
            return None;
        }

        // Take the changes up to the next stored file, as far as they fit in one file.
        let start = self.buffer.start();
        let limit = if self.is_leader { self.buffer.end() } else { self.fill_until };
        let end = self.stored.next_start(start).map_or(limit, |next| next.min(limit));

        let mut deltas = Vec::new();
        let mut bytes = 0;
        for delta in (start + 1..=end).map_while(|position| self.buffer.get(position)) {
            if bytes >= FILE_BYTES || delta.delta.point.term.0 > to.timeline.number {
                break;
            }
            bytes += delta.bytes();
            deltas.push(delta.clone());
        }

        let has_more = deltas.last()?.delta.point.position < limit;
        if has_more {
            self.schedule.hurry(TaskKind::Changes);
        }

        Some(Task::Changes { to, base: self.buffer.point(start)?, deltas })
    }

    fn next_mark(&mut self, now: Now, to: Destination) -> Option<Task> {
        let is_filling = !self.is_leader && self.buffer.start() < self.fill_until;
        let is_periodic = self.is_leader && self.schedule.is_due(TaskKind::Mark, now);
        let is_running = self.schedule.running.contains(&TaskKind::Mark);
        if !(self.is_mark_due || is_periodic) || is_filling || is_running {
            return None;
        }
        self.is_mark_due = false;

        let end = self.stored.restorable()?.end;
        let is_nameable = end.term.0 <= to.timeline.number && end.secret() == to.secret.id();
        if !self.chain_reaches_buffer() || !is_nameable {
            return None;
        }
        let interval_ms = self.config.interval_ms.saturating_mul(MARK_INTERVALS);
        self.schedule.delay(TaskKind::Mark, now, interval_ms);

        // A member that has stopped leading may be shutting down, and then cannot read anymore. Its
        // last read can be older than that of an existing mark.
        if !self.is_leader && self.stored.has_timed_mark(end) {
            return None;
        }
        let confirmation = if self.is_leader { None } else { self.confirmation };
        let outdated = self.stored.take_marks(to.timeline, end.position);
        Some(Task::Mark { to, end, confirmation, outdated })
    }

    fn snapshot_requests(&self) -> impl Iterator<Item = Record> {
        let records = self.outline.iter().flat_map(|outline| &outline.records).copied();
        records.filter(|record| matches!(record, Record::SnapshotRequest(_)))
    }

    fn needs_snapshot(&self, now: TimeRange) -> bool {
        let Some(plan) = self.stored.plan() else { return true };
        let snapshot = plan.snapshot;

        let mut has_gap = !self.chain_reaches_buffer() || self.stored.has_doubt();
        if failpoint::mutant!("backupGapIgnored") {
            has_gap = false;
        }

        let is_requested = self.snapshot_requests().any(|r| !self.served_requests.contains(&r));

        // Compare each clock with itself, so that a constant difference between them is harmless.
        let earliest_age_ms = now.earliest_ms.abs_diff(snapshot.time.earliest_ms);
        let latest_age_ms = now.latest_ms.abs_diff(snapshot.time.latest_ms);
        let is_old = earliest_age_ms.min(latest_age_ms) >= self.config.snapshot_interval_ms
            && snapshot.end.position < self.buffer.end();

        // Limiting the changes to the size of a snapshot bounds the restore time, and at most
        // doubles the uploaded bytes.
        let replay_bytes = plan.changes.iter().fold(0u64, |sum, o| sum.saturating_add(o.size));
        let is_slow_to_restore = replay_bytes > snapshot.size.max(MIN_REPLAY_BYTES);

        has_gap || is_requested || is_old || is_slow_to_restore || self.is_snapshot_wanted
    }

    /// Returns a check or a round of deletions, if one is due.
    fn next_upkeep(&mut self, now: Now, to: Destination) -> Option<Task> {
        let Config { check_interval_ms, retention_ms, .. } = self.config;
        if !self.chain_reaches_buffer() {
            return None;
        }

        if check_interval_ms > 0 && self.schedule.take_due(TaskKind::Check, now, check_interval_ms)
        {
            return Some(Task::Check(self.stored.plan()?.objects(), self.check_progress));
        }

        let prune_interval_ms = retention_ms.min(PRUNE_INTERVAL_MS);

        // This may be a copy with a shorter retention. Give production time to announce itself.
        let wait_ms = prune_interval_ms.max(2 * self.poll_ms());
        let has_waited = now.monotonic_ms >= self.first_listed_ms? + wait_ms;
        if retention_ms > 0
            && has_waited
            && self.schedule.take_due(TaskKind::Prune, now, prune_interval_ms)
        {
            let retention = Retention {
                cutoff_ms: to.clock.time_at(now).earliest_ms.checked_sub(retention_ms)?,
                cutoff_uptime_ms: to.uptime_ms.checked_sub(retention_ms)?,
            };
            return Some(Task::Prune { timeline: to.timeline, retention });
        }
        None
    }

    /// Drops the deltas that the store has, and those before its oldest snapshot.
    fn release_covered(&mut self) {
        self.buffer.release(self.stored.covered_from(self.buffer.start()));
        self.stored.trim(self.buffer.start());
    }
}
