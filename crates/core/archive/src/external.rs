//! Turns what a client can see of a cluster into the deltas of a backup.
//!
//! A watch provides the changes of keys. The client API has no watch for leases and users, so the
//! standalone uploader polls for them, and the [`ChangeTracker`] holds the events back until a poll
//! has covered them:
//!
//! * A lease is recorded with every key that is attached to it. Other grants, and revocations, get
//!   a position of their own after the poll that finds them.
//! * Passwords cannot be read, so only a snapshot can record a change of users or roles. The events
//!   since the previous poll are dropped, because it is unknown which users they go with. The
//!   resulting gap causes the snapshot.

use crate::upload::{Confirmation, TimedDelta, memory_use};
use crate::{Error, Now, Period};
use api::pb::mvccpb::Event;
use api::{Revision, Term};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use store::capture::{Delta, Point, Write};
use store::offline;

/// The longest time between two polls, in milliseconds.
pub const MAX_POLL_INTERVAL_MS: u64 = 1000;
/// How soon after a complete poll an event must arrive for its arrival to count as its time, in
/// milliseconds.
const PROMPT_MS: u64 = 2 * MAX_POLL_INTERVAL_MS;
/// Number of positions that a gap skips. A snapshot from before the gap must not reach past it.
const GAP_POSITIONS: u64 = 1 << 32;
/// Maximum number of leases without new keys that one poll looks up.
const MAX_LOOKUPS: usize = 1000;
/// The TTL in seconds that is recorded for a lease whose real one is unknown.
const SHORTEST_TTL: i64 = 1;

/// The version of a cluster's users and roles. Later versions sort last, because disabling
/// authentication raises the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuthVersion {
    pub revision: u64,
    pub is_enabled: bool,
}

/// What one round of requests has found. They must be sent in the order of the fields.
#[derive(Debug)]
pub struct Poll {
    /// The time before the first request.
    pub started: Now,
    /// The result of a linearizable read.
    pub revision: Revision,
    /// The revision up to which [`ChangeTracker::leases_to_look_up`] has considered the events.
    pub received: Revision,
    /// The granted TTL in seconds of each of those leases, or `None` if it does not exist.
    pub ttls: BTreeMap<i64, Option<i64>>,
    pub auth: AuthVersion,
}

/// The cluster's history cannot be continued, for this reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Discontinuity(pub &'static str);

/// The events of one revision.
#[derive(Debug)]
struct Received {
    revision: Revision,
    writes: Vec<Write>,
    /// The leases that the events attach keys to.
    leases: BTreeSet<i64>,
    arrived: Now,
}

/// What a snapshot that is being downloaded must be compared with.
#[derive(Clone, Copy, Debug)]
pub struct Download {
    confirmation: Confirmation,
    auth: AuthVersion,
}

/// The state of one standalone uploader's view of its cluster.
///
/// It lasts for one watch. A new connection may lead to a cluster that was rolled back under the
/// same ID, and no comparison of recent events can rule that out.
#[derive(Debug)]
pub struct ChangeTracker {
    /// The state after the last delta that was returned.
    last: Point,
    /// When that delta was made.
    last_time: Option<Now>,
    /// When the last poll began whose events have all been returned.
    confirmed: Option<Now>,
    auth: AuthVersion,

    /// The events after `last`.
    pending: VecDeque<Received>,
    pending_bytes: usize,
    /// The revision of the newest event.
    newest: Revision,

    /// The TTL of each lease that the backup has.
    leases: BTreeMap<i64, i64>,
    /// Leases whose state in the backup may be wrong.
    doubtful: BTreeSet<i64>,
    /// Leases that the previous poll found revoked. Their keys may have been deleted after its
    /// revision, so the next poll records them.
    revoked: BTreeSet<i64>,
    /// The revision before which only events get positions, because a snapshot's position is
    /// derived from its revision. It is the maximum while that revision is unknown.
    frozen_until: Revision,
}

/// Returns the fingerprint of a revision: a hash of the last of its `writes`, or 0 if there is
/// none.
fn fingerprint(writes: &[Write]) -> u64 {
    let Some(Write { key, value, .. }) = writes.last() else { return 0 };

    let mut hasher = blake3::Hasher::new();
    hasher.update(key);
    hasher.update(value.as_deref().unwrap_or_default());
    u64::from_be_bytes(*hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

/// Returns whether a cluster has another history than the backup that ends at `stored`.
///
/// The cluster is at `revision`. `events` are the first ones of a watch from the stored revision,
/// or empty if those are unavailable.
pub fn contradicts(stored: Point, revision: Revision, events: &[Event]) -> bool {
    // Check this now, because the cluster may pass the stored revision before it claims a timeline.
    if revision < stored.revision {
        return true;
    }

    let Some(first) = group(events, Now::default()).into_iter().next() else { return false };

    first.revision == stored.revision
        && ![0, fingerprint(&first.writes)].contains(&stored.fingerprint)
}

/// Groups the events of a watch response, which contains only whole revisions.
fn group(events: &[Event], arrived: Now) -> Vec<Received> {
    let revision = |event: &Event| Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision));

    let mut groups = Vec::new();
    for events in events.chunk_by(|a, b| revision(a) == revision(b)) {
        let writes = (0..).zip(events).map(|(sub, event)| Write::of_event(event.clone(), sub));
        let leases = events.iter().filter_map(|event| Some(event.kv.as_ref()?.lease));
        groups.push(Received {
            revision: revision(&events[0]),
            writes: writes.collect(),
            leases: leases.filter(|lease| *lease != 0).collect(),
            arrived,
        });
    }
    groups
}

impl ChangeTracker {
    /// Starts at the cluster's current `revision`, which was read after `started`. The watch must
    /// start at the next one.
    pub fn new(started: Now, revision: Revision, auth: AuthVersion) -> ChangeTracker {
        let position = revision.0.unsigned_abs();

        ChangeTracker {
            last: Point { position, revision, term: Term(0), fingerprint: 0 },
            last_time: None,
            confirmed: Some(started),
            auth,
            pending: VecDeque::new(),
            pending_bytes: 0,
            newest: revision,
            leases: BTreeMap::new(),
            doubtful: BTreeSet::new(),
            revoked: BTreeSet::new(),
            frozen_until: Revision(0),
        }
    }

    /// Returns the state after the last delta, and a time before all later changes.
    pub fn confirmation(&self) -> Confirmation {
        Confirmation { point: self.last, at: self.confirmed }
    }

    /// Returns the revision of the newest event.
    pub fn received(&self) -> Revision {
        self.newest
    }

    /// Returns the estimated memory use of the events that wait for a poll, in bytes.
    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Takes the events of one watch response.
    ///
    /// # Errors
    /// They do not continue the earlier ones.
    pub fn on_events(&mut self, now: Now, events: &[Event]) -> Result<(), Discontinuity> {
        for received in group(events, now) {
            if received.revision.0.checked_sub(self.newest.0) != Some(1) {
                return Err(Discontinuity("the watch has skipped a revision"));
            }

            self.newest = received.revision;
            self.pending_bytes += memory_use(&received.writes);
            self.pending.push_back(received);
        }
        Ok(())
    }

    /// Takes the IDs of all leases, as one member has listed them.
    pub fn on_leases_listed(&mut self, listed: &BTreeSet<i64>) {
        let new = listed.iter().filter(|id| !self.leases.contains_key(id));
        let gone = self.leases.keys().filter(|id| !listed.contains(id));
        self.doubtful.extend(new.chain(gone));
    }

    /// Returns the leases whose TTLs the next poll needs, given the events up to `received`.
    pub fn leases_to_look_up(&self, received: Revision) -> BTreeSet<i64> {
        let is_unknown = |id: &&i64| {
            !self.leases.contains_key(id) || self.revoked.contains(id) || self.doubtful.contains(id)
        };

        let events = self.pending.iter().take_while(|events| events.revision <= received);
        let attached = events.flat_map(|events| &events.leases).filter(is_unknown);

        let limit = if received < self.frozen_until { 0 } else { MAX_LOOKUPS };
        attached.chain(self.doubtful.iter().take(limit)).copied().collect()
    }

    /// Returns the deltas that `poll` covers.
    pub fn on_poll(&mut self, poll: Poll) -> Vec<TimedDelta> {
        let covered = poll.revision.min(poll.received);
        let mut deltas = self.take_event_deltas(covered, &poll);

        let mut has_auth_changed = poll.auth != self.auth;
        if failpoint::mutant!("backupAuthChangeIgnored") {
            has_auth_changed = false;
        }
        if has_auth_changed {
            // Drop the events, because it is unknown which users they go with.
            deltas = vec![self.skip_gap(&poll)];
        }

        let has_all_events = covered == poll.revision;
        if has_all_events {
            deltas.extend(self.delta_of_leases(&poll));
            self.confirmed = Some(poll.started);
        }
        deltas
    }

    /// Removes the pending events up to the revision `covered`, and returns their deltas.
    fn take_event_deltas(&mut self, covered: Revision, poll: &Poll) -> Vec<TimedDelta> {
        let mut deltas = Vec::new();
        let mut attached_leases: BTreeSet<i64> = BTreeSet::new();
        while let Some(received) = self.pending.pop_front_if(|r| r.revision <= covered) {
            self.pending_bytes -= memory_use(&received.writes);
            attached_leases.extend(&received.leases);
            deltas.push(self.delta_of_events(received, poll));
        }
        assert!(
            !self.pending.is_empty() || self.pending_bytes == 0,
            "only pending events are counted"
        );

        self.revoked.retain(|id| !attached_leases.contains(id));
        deltas
    }

    fn delta_of_events(&mut self, received: Received, poll: &Poll) -> TimedDelta {
        let Received { revision, mut writes, leases, arrived } = received;
        assert_eq!(revision, self.last.revision + 1, "deltas must not skip a revision");

        let fingerprint = fingerprint(&writes);
        let point = Point { position: self.last.position + 1, revision, fingerprint, ..self.last };

        for id in leases {
            // A lease that is gone by now gets the shortest TTL, so that its keys still expire.
            let known = self.leases.get(&id).copied();
            let ttl = poll.ttls.get(&id).copied().flatten().or(known).unwrap_or(SHORTEST_TTL);
            self.leases.insert(id, ttl);
            writes.push(Write::lease(id, Some(ttl)));
        }

        let start = match self.confirmed {
            Some(at) if arrived.monotonic_ms <= at.monotonic_ms + PROMPT_MS => Some(arrived),
            earlier => earlier,
        };
        self.last = point;
        self.last_time = Some(arrived);
        TimedDelta { delta: Delta { point, writes }, period: Period { start, end: arrived } }
    }

    /// Moves past a gap to the users of `poll`. Returns a delta that only marks the new position.
    fn skip_gap(&mut self, poll: &Poll) -> TimedDelta {
        self.auth = poll.auth;
        self.last.position += GAP_POSITIONS;
        self.delta_without_events(poll, Vec::new())
    }

    /// Returns the grants and revocations that `poll` has found, if there are any.
    fn delta_of_leases(&mut self, poll: &Poll) -> Option<TimedDelta> {
        if self.last.revision < self.frozen_until {
            return None;
        }

        // Record the revocations that the previous poll found.
        let mut writes = Vec::new();
        for id in std::mem::take(&mut self.revoked) {
            self.leases.remove(&id);
            writes.push(Write::lease(id, None));
        }

        // Record this poll's grants now, and leave its revocations to the next poll.
        for (&id, &ttl) in &poll.ttls {
            let was_doubtful = self.doubtful.remove(&id);
            match ttl {
                Some(ttl) if was_doubtful => {
                    self.leases.insert(id, ttl);
                    writes.push(Write::lease(id, Some(ttl)));
                }
                None if self.leases.contains_key(&id) => {
                    self.revoked.insert(id);
                }
                _ => {}
            }
        }

        if writes.is_empty() {
            return None;
        }
        self.last.position += 1;
        Some(self.delta_without_events(poll, writes))
    }

    /// Returns a delta that leads to `self.last`. Its time lies between those of the events.
    fn delta_without_events(&mut self, poll: &Poll, writes: Vec<Write>) -> TimedDelta {
        let times = self.last_time.into_iter().chain([poll.started]);
        let time = times.max_by_key(|time| time.monotonic_ms).unwrap_or(poll.started);

        self.last_time = Some(time);
        TimedDelta { delta: Delta { point: self.last, writes }, period: Period::at(time) }
    }

    /// Notes that a snapshot is about to be requested. [`ChangeTracker::finish_download`] must
    /// follow.
    pub fn begin_download(&mut self) -> Download {
        self.frozen_until = Revision(i64::MAX);
        Download { confirmation: self.confirmation(), auth: self.auth }
    }

    /// Returns the point of a snapshot that was `downloaded`, and a time before all later changes.
    ///
    /// # Errors
    /// The download failed, or the snapshot is invalid or comes from a member that lags.
    pub fn finish_download(
        &mut self,
        download: Download,
        downloaded: Result<&bolt::View, Error>,
    ) -> Result<Confirmation, Error> {
        self.frozen_until = Revision(0);
        let invalid = |e: store::Error| Error::Cluster(format!("the snapshot is invalid: {e}"));
        let summary = Summary::of(downloaded?).map_err(invalid)?;

        let Confirmation { point: base, at } = download.confirmation;
        if summary.revision < base.revision || summary.auth < download.auth {
            let reason = "the snapshot came from a member that lags behind its cluster";
            return Err(Error::Cluster(reason.to_owned()));
        }
        self.frozen_until = summary.revision;

        // A restore may start from this snapshot or an earlier one, so record the differences.
        self.on_leases_listed(&summary.leases);
        for id in summary.leases {
            self.leases.entry(id).or_insert(SHORTEST_TTL);
        }

        // A snapshot with newer users belongs in the gap that the next poll opens.
        let mut position = base.position + summary.revision.0.abs_diff(base.revision.0);
        if summary.auth != download.auth {
            position += GAP_POSITIONS / 2;
        }

        let point = Point {
            position,
            revision: summary.revision,
            term: Term(0),
            fingerprint: summary.fingerprint,
        };
        Ok(Confirmation { point, at })
    }
}

/// What a [`ChangeTracker`] needs to know about a database.
struct Summary {
    revision: Revision,
    /// The fingerprint of that revision, or 0 if a compaction may have removed its last write.
    fingerprint: u64,
    auth: AuthVersion,
    leases: BTreeSet<i64>,
}

impl Summary {
    fn of(view: &bolt::View) -> Result<Summary, store::Error> {
        let revision = offline::revision(view)?;
        let is_compacted = revision <= offline::compact_revision(view)?;
        let last_write = if is_compacted { None } else { offline::last_record(view)? };

        let (auth_revision, is_enabled) = offline::auth_status(view)?;
        Ok(Summary {
            revision,
            fingerprint: fingerprint(last_write.as_slice()),
            auth: AuthVersion { revision: auth_revision, is_enabled },
            leases: offline::lease_ids(view)?,
        })
    }
}
