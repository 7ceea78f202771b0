//! Decides which timeline a cluster writes, and whether it may.
//!
//! A copy of a data directory has the same IDs and the same history as the original, so history
//! alone does not entitle a process to a timeline. It also needs *proof* that it is not a copy:
//!
//! * It has claimed the timeline itself.
//! * Its data directory is the very one that wrote the timeline before. The runtime checks that.
//! * The timeline has received a change that this process saw being made.
//!
//! A leader without proof claims a new timeline, and waits for [`probation_ms`]. If the original
//! still runs, it objects, and the claimant never uploads anything. Otherwise the claimant succeeds
//! the old timeline, provided that it has that timeline's data.

use super::buffer::Buffer;
use super::{Config, Listing};
use crate::{Claim, Inventory, Now, Record, Role, Succession, Timeline};
use api::{Lineage, LogIndex, LogPosition};
use std::collections::BTreeMap;
use store::capture::Point;

/// Upload intervals between two looks for new records. Each costs as much as an upload.
const POLL_INTERVALS: u64 = 3;
/// Maximum time between two looks for new records, in milliseconds.
const MAX_POLL_MS: u64 = 30_000;
/// Time that an owner is given to store an objection, in milliseconds.
const OBJECTION_MS: u64 = 2000;

/// Returns the poll interval that the flags ask for, in milliseconds.
fn configured_poll_ms(config: &Config) -> u64 {
    config.interval_ms.saturating_mul(POLL_INTERVALS).clamp(Claim::MIN_POLL_MS, MAX_POLL_MS)
}

/// Returns the poll interval that the writers of `timeline` must keep, in milliseconds.
fn promised_poll_ms(timeline: Timeline, inventory: &Inventory) -> u64 {
    let stated_ms = inventory.claim(timeline).map_or(0, |claim| claim.poll_ms);
    stated_ms.clamp(Claim::MIN_POLL_MS, MAX_POLL_MS)
}

/// Returns how long the claimant of `own` waits for an objection, in milliseconds. A later one
/// still keeps it from superseding the objector, but an operator must then choose between the two.
fn probation_ms(own: Timeline, inventory: &Inventory) -> u64 {
    let others = inventory.timelines().into_iter().filter(|other| *other != own);
    let slowest_ms = others.map(|other| promised_poll_ms(other, inventory)).max();
    2 * slowest_ms.unwrap_or(0) + OBJECTION_MS
}

/// Whether a restore would find a cluster's backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum OwnershipStatus {
    /// The cluster has no timeline yet, or waits for objections.
    #[default]
    Waiting,
    /// A restore uses the cluster's timeline.
    Current,
    /// The cluster uploads, but a restore cannot choose between its timeline and these.
    Rival(Vec<Timeline>),
    /// The cluster must not upload, because the URL belongs to another one.
    Silenced,
}

/// How something in the store relates to this cluster's history. Later variants override earlier
/// ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Relation {
    Unknown,
    /// It has only changes of the history, but a copy may have reached it by its own election.
    Contained,
    /// It is part of the history.
    Own,
    /// It is part of the history since this process started.
    Live,
    /// It contradicts the history.
    Foreign,
}

impl Relation {
    fn is_own(self) -> bool {
        matches!(self, Relation::Own | Relation::Live)
    }
}

/// What one uploader knows about its right to write.
#[derive(Debug)]
pub(super) struct Ownership {
    /// The newest timeline with this cluster's history.
    timeline: Option<Timeline>,
    has_proof: bool,
    status: OwnershipStatus,
    /// The timeline that this process has last tried to claim.
    claimed: Option<Timeline>,
    /// When this process first saw `timeline`, on the monotonic clock.
    found_ms: Option<u64>,
    /// The last timeline that this cluster has left, because it contradicts its history. Only a
    /// later one can take its place.
    abandoned: Option<Timeline>,
    /// The result of the first linearizable read. Later changes are live.
    first_read: Option<Point>,
    /// The poll interval in the claim of `timeline`, in milliseconds.
    promised_poll_ms: u64,
}

impl Ownership {
    /// `proven` is the timeline that the same data directory wrote before a restart.
    pub fn new(proven: Option<Timeline>) -> Ownership {
        Ownership {
            timeline: proven,
            has_proof: proven.is_some(),
            status: OwnershipStatus::Waiting,
            claimed: None,
            found_ms: None,
            abandoned: None,
            first_read: None,
            promised_poll_ms: Claim::MIN_POLL_MS,
        }
    }

    /// Returns the timeline that has this cluster's backup, even if this process may not write it.
    pub fn timeline(&self) -> Option<Timeline> {
        self.timeline
    }

    /// Returns that timeline if this process has proof that it is not a copy.
    pub fn proven(&self) -> Option<Timeline> {
        if self.has_proof { self.timeline } else { None }
    }

    /// Returns that timeline if this process may upload to it now.
    pub fn writable(&self) -> Option<Timeline> {
        match self.status {
            OwnershipStatus::Current | OwnershipStatus::Rival(_) => self.proven(),
            OwnershipStatus::Waiting | OwnershipStatus::Silenced => None,
        }
    }

    pub fn status(&self) -> &OwnershipStatus {
        &self.status
    }

    /// Returns the interval at which a leader looks for new records, in milliseconds. Claimants
    /// rely on the one in the claim, so other flags can only shorten it.
    pub fn poll_ms(&self, config: &Config) -> u64 {
        configured_poll_ms(config).min(self.promised_poll_ms)
    }

    /// Starts the wait for objections again, because an outage may have kept one from being made.
    pub fn restart_probation(&mut self) {
        self.found_ms = None;
    }

    /// Takes a new listing into account. Returns the records that a leader must add.
    pub fn update(
        &mut self,
        now: Now,
        config: &Config,
        listing: &Listing,
        buffer: &Buffer,
        is_leader: bool,
    ) -> Vec<Record> {
        let first_read = *self.first_read.get_or_insert(listing.confirmation.point);
        let history = History { config, listing, buffer, first_read };
        let roles = listing.inventory.roles();

        self.choose_timeline(&history);
        let Some(timeline) = self.timeline else {
            self.status = OwnershipStatus::Waiting;
            return vec![self.claim(now, &history)];
        };
        let found_ms = *self.found_ms.get_or_insert(now.monotonic_ms);
        self.promised_poll_ms = promised_poll_ms(timeline, &listing.inventory);

        if history.is_silenced(timeline, &roles) {
            self.status = OwnershipStatus::Silenced;
            return Vec::new();
        }
        if !self.has_proof {
            // A follower without proof can still report how far the backup has come.
            let is_current = roles.get(&timeline) == Some(&Role::Current);
            self.status = if is_current && !is_leader {
                OwnershipStatus::Current
            } else {
                OwnershipStatus::Waiting
            };
            return vec![self.claim(now, &history)];
        }

        // Only a listing that began after the probation shows all objections that came in time.
        let is_alone = roles.keys().all(|other| *other == timeline);
        let wait_ms = probation_ms(timeline, &listing.inventory);
        let has_waited = listing.started.monotonic_ms >= found_ms + wait_ms;
        let is_pending = roles.get(&timeline) == Some(&Role::Pending);
        let mut must_wait = is_pending && !is_alone && !has_waited;
        if failpoint::mutant!("backupCopyDoesNotWait") {
            must_wait = false;
        }
        if must_wait {
            self.status = OwnershipStatus::Waiting;
            return Vec::new();
        }

        // A succession must precede the first object, or a restore would see two rivals.
        let mut records = history.successions(timeline, &roles);
        records.retain(|record| !listing.inventory.records.contains(record));
        self.status = if records.is_empty() {
            status_of(timeline, &listing.inventory)
        } else {
            OwnershipStatus::Waiting
        };

        records.extend(history.objections(timeline, &roles));
        if history.can_succeed_rivals(timeline, &roles) {
            records.push(self.claim(now, &history));
        }
        records
    }

    /// Leaves a timeline that is gone or has another writer, and moves to the newest one that has
    /// this cluster's history.
    fn choose_timeline(&mut self, history: &History<'_>) {
        let old_timeline = self.timeline;
        let timelines = history.listing.inventory.timelines();

        // Leave the current timeline if it has another writer or is gone.
        if let Some(current) = self.timeline {
            let is_foreign = history.relation(current) == Relation::Foreign;
            if is_foreign {
                self.abandoned = Some(current);
            }
            if is_foreign || !timelines.contains(&current) {
                self.timeline = None;
                self.has_proof = false;
            }
        }

        // Go from the oldest to the newest, so that the newest own timeline wins.
        for timeline in timelines {
            if !self.may_move_to(timeline) {
                continue;
            }

            let relation = if Some(timeline) == self.claimed {
                Relation::Live
            } else {
                history.relation(timeline)
            };
            if relation.is_own() {
                self.timeline = Some(timeline);
                self.has_proof |= relation == Relation::Live;
                self.has_proof |= failpoint::mutant!("backupCopyContinuesTimeline");
            }
        }

        if self.timeline != old_timeline {
            self.found_ms = None;
        }
    }

    /// Returns whether `timeline` may take the place of the current one. An earlier one may do so
    /// only if this process has claimed it and still lacks proof.
    fn may_move_to(&self, timeline: Timeline) -> bool {
        if Some(timeline) == self.abandoned {
            return false;
        }

        let is_earlier = Some(timeline) < self.timeline || Some(timeline) < self.abandoned;
        let is_new_claim = Some(timeline) == self.claimed && !self.has_proof;
        !is_earlier || is_new_claim
    }

    /// Returns the claim of a new timeline.
    fn claim(&mut self, now: Now, history: &History<'_>) -> Record {
        let Config { cluster_id, nonce, .. } = *history.config;
        let number = history.listing.inventory.newest_number().saturating_add(1);
        let timeline = Timeline { number, cluster_id, nonce };
        self.claimed = Some(timeline);

        let point = history.listing.confirmation.point;
        Record::Claim(Claim {
            timeline,
            point,
            term_hash: history.listing.provenance.history.term_hash(point.term),
            lineage: history.lineage(),
            time_ms: now.unix_ms,
            poll_ms: configured_poll_ms(history.config),
        })
    }
}

/// Returns the status of a cluster that uploads to `timeline`.
fn status_of(timeline: Timeline, inventory: &Inventory) -> OwnershipStatus {
    let mut roles = inventory.roles_with_writer(Some(timeline));
    if roles.remove(&timeline) == Some(Role::Current) {
        return OwnershipStatus::Current;
    }

    roles.retain(|_, role| is_head(*role));
    OwnershipStatus::Rival(roles.into_keys().collect())
}

/// Returns whether a timeline with this role may have the latest state.
fn is_head(role: Role) -> bool {
    matches!(role, Role::Current | Role::Rival)
}

/// Compares a listing with this cluster's history.
struct History<'a> {
    config: &'a Config,
    listing: &'a Listing,
    buffer: &'a Buffer,
    first_read: Point,
}

impl History<'_> {
    fn inventory(&self) -> &Inventory {
        &self.listing.inventory
    }

    fn lineage(&self) -> Lineage {
        self.listing.provenance.history.lineage
    }

    fn lineage_of(&self, timeline: Timeline) -> Lineage {
        self.inventory().claim(timeline).map_or(Lineage::UNKNOWN, |claim| claim.lineage)
    }

    /// Returns whether `timeline` has this cluster's ID.
    fn has_own_id(&self, timeline: Timeline) -> bool {
        timeline.cluster_id == self.config.cluster_id
    }

    /// Returns how one stored point relates to this history.
    fn relation_of_point(&self, stored: Point, term_hash: u32) -> Relation {
        self.relation_by_buffer(stored).unwrap_or_else(|| self.relation_by_terms(stored, term_hash))
    }

    /// Compares `stored` with the buffered point at its position. Returns `None` if there is none,
    /// or if the fingerprints prove nothing.
    fn relation_by_buffer(&self, stored: Point) -> Option<Relation> {
        let own = self.buffer.point(stored.position)?;
        if !own.matches(&stored) {
            return Some(Relation::Foreign);
        }

        let has_same_fingerprint = stored.fingerprint != 0 && own.fingerprint == stored.fingerprint;
        if !has_same_fingerprint {
            return None;
        }

        // An entry without a request repeats the fingerprint of the one before.
        let is_live = stored.position > self.first_read.position
            && stored.fingerprint != self.first_read.fingerprint;
        Some(if is_live { Relation::Live } else { Relation::Own })
    }

    /// Compares `stored`, whose term has `term_hash`, with the terms that this member remembers.
    fn relation_by_terms(&self, stored: Point, term_hash: u32) -> Relation {
        let provenance = &self.listing.provenance;
        let in_log = |p: Point| LogPosition { term: p.term, index: LogIndex(p.position) };
        let committed = in_log(self.listing.confirmation.point);

        // A term without a request has no hash, so an object carries that of an earlier term.
        let is_own_term = term_hash == provenance.history.term_hash(stored.term);
        if !is_own_term && stored.position <= committed.index.0 {
            match provenance.history.hash_before(in_log(stored)) {
                Some(0) => return Relation::Unknown,
                Some(hash) if hash == term_hash => return Relation::Contained,
                _ => {}
            }
        }

        match provenance.history.has_committed(committed, in_log(stored), term_hash) {
            Some(true) => Relation::Own,
            Some(false) => Relation::Foreign,
            None => Relation::Unknown,
        }
    }

    /// Returns the strongest relation that the claim or an object of `timeline` has.
    fn relation(&self, timeline: Timeline) -> Relation {
        if !self.has_own_id(timeline) || self.lineage_of(timeline).conflicts_with(self.lineage()) {
            return Relation::Foreign;
        }

        self.relations_since_claim(timeline).max().unwrap_or(Relation::Unknown)
    }

    /// Returns the relations of the claim of `timeline`, and of its objects from then on. Earlier
    /// objects may be from the past that a copy shares with its original.
    fn relations_since_claim(&self, timeline: Timeline) -> impl Iterator<Item = Relation> {
        let claim = self.inventory().claim(timeline);
        let start = claim.map_or(0, |claim| claim.point.position);

        let objects = self.inventory().catalogs.get(&timeline).into_iter().flat_map(|c| &c.objects);
        let later_objects = objects.filter(move |object| object.end.position >= start);

        let of_claim = claim.map(|claim| self.relation_of_point(claim.point, claim.term_hash));
        let of_objects = later_objects.map(|o| self.relation_of_point(o.end, o.term_hash));
        of_claim.into_iter().chain(of_objects)
    }

    /// Returns the newest point of `timeline`, and the hash of its term.
    fn end_of(&self, timeline: Timeline) -> Option<(Point, u32)> {
        match self.inventory().catalogs.get(&timeline) {
            Some(catalog) => catalog.tip().map(|tip| (tip.end, tip.term_hash)),
            None => self.inventory().claim(timeline).map(|claim| (claim.point, claim.term_hash)),
        }
    }

    /// Returns whether this history has all changes of `timeline`.
    fn contains(&self, timeline: Timeline) -> bool {
        let Some((end, term_hash)) = self.end_of(timeline) else { return false };
        if self.relation(timeline) == Relation::Foreign {
            return false;
        }

        let relation = self.relation_of_point(end, term_hash);
        relation.is_own() || relation == Relation::Contained
    }

    /// Returns whether `own` is the oldest of several rivals, and this history contains them all. A
    /// new timeline can then succeed them, which `own` cannot.
    ///
    /// This happens if one member has written a timeline only in terms without a request. It looks
    /// like a copy to the other members, so they stay on `own`.
    fn can_succeed_rivals(&self, own: Timeline, roles: &BTreeMap<Timeline, Role>) -> bool {
        let rivals = roles.iter().filter(|(_, role)| **role == Role::Rival);
        let rivals: Vec<Timeline> = rivals.map(|(timeline, _)| *timeline).collect();

        rivals.first() == Some(&own) && rivals.iter().all(|rival| self.contains(*rival))
    }

    /// Returns whether the cluster that has claimed `timeline` must not upload.
    fn is_silenced(&self, timeline: Timeline, roles: &BTreeMap<Timeline, Role>) -> bool {
        match roles.get(&timeline) {
            Some(Role::Retired) => true,
            Some(Role::Refused) => {
                self.inventory().objectors(timeline).any(|objector| self.must_yield_to(objector))
            }
            _ => false,
        }
    }

    /// Returns whether the objection of `objector` shows that this cluster is not the URL's owner.
    fn must_yield_to(&self, objector: Timeline) -> bool {
        // A cluster that has the objector's claim in its history is a copy of the objector. A claim
        // in a term without a request cannot be recognized, but the objects after it can.
        let is_copy = self.has_own_id(objector)
            && self.inventory().claim(objector).is_some()
            && self.relations_since_claim(objector).any(Relation::is_own);

        // If this cluster was backed up here before, the objector may be the copy, which started
        // while this one was down.
        let mut earlier = self.inventory().catalogs.range(..objector);
        let was_here_first = earlier.any(|(timeline, _)| self.contains(*timeline));

        is_copy || !was_here_first
    }

    /// Returns the missing objections of the writer of `own` to later claims of other clusters.
    fn objections(&self, own: Timeline, roles: &BTreeMap<Timeline, Role>) -> Vec<Record> {
        let mut objections = Vec::new();

        for (&claimant, &role) in roles {
            if claimant <= own || role == Role::Retired {
                continue;
            }

            let objection = Record::Objection { claimant, objector: own };
            let is_other = self.relation(claimant) == Relation::Foreign;
            if is_other && !self.inventory().records.contains(&objection) {
                objections.push(objection);
            }
        }
        objections
    }

    /// Returns the missing successions of `own` to earlier timelines.
    fn successions(&self, own: Timeline, roles: &BTreeMap<Timeline, Role>) -> Vec<Record> {
        let roles_once_written = self.inventory().roles_with_writer(Some(own));

        // The cluster's previous timeline is its predecessor even if a copy has superseded it.
        let mut earlier = self.inventory().catalogs.range(..own).map(|(timeline, _)| *timeline);
        let previous = earlier.rfind(|timeline| self.contains(*timeline));
        let has_succession = self.inventory().successions().any(|s| s.successor == own);

        // Only the first timeline of a history can be the result of a restore.
        let may_replace = previous.is_none() && self.may_replace(own, roles);

        let mut successions = Vec::new();
        for (&predecessor, &role) in roles.range(..own) {
            let is_rival =
                is_head(role) && roles_once_written.get(&predecessor) == Some(&Role::Rival);
            let is_unlinked_previous = Some(predecessor) == previous && !has_succession;
            let is_needed = is_rival || is_unlinked_previous;
            let has_objected = self.inventory().objectors(own).any(|other| other == predecessor);
            if !is_needed || has_objected {
                continue;
            }

            let Some((end, _)) = self.end_of(predecessor) else { continue };
            let is_same_history = self.contains(predecessor);
            let may_succeed =
                is_same_history || (may_replace && self.was_restored_from(own, predecessor, end));
            if may_succeed {
                successions.push(Record::Succession(Succession {
                    successor: own,
                    predecessor,
                    position: end.position,
                    is_same_history,
                }));
            }
        }
        successions
    }

    /// Returns whether the cluster that has claimed `own` may take the place of another history.
    /// That would decide a conflict if there are rivals, or if this cluster has already lost one.
    fn may_replace(&self, own: Timeline, roles: &BTreeMap<Timeline, Role>) -> bool {
        let mut heads = Vec::new();
        let mut losers = Vec::new();
        for (&timeline, &role) in roles.range(..own) {
            match role {
                Role::Current | Role::Rival => heads.push(timeline),
                Role::Refused | Role::Retired => losers.extend(self.inventory().claim(timeline)),
                Role::Superseded | Role::Pending => {}
            }
        }

        let has_rivals = heads.len() > 1;
        if has_rivals {
            return false;
        }

        // A loser may also be in the past that this cluster shares with the winner.
        let is_winner = heads.iter().any(|head| self.relation(*head).is_own());
        if is_winner {
            return true;
        }

        // `--force-new-cluster` changes the lineage, but neither the ID nor the log.
        let is_id_unique = heads.iter().all(|head| head.cluster_id != self.config.cluster_id);
        let is_in_log =
            |claim: &Claim| self.relation_of_point(claim.point, claim.term_hash).is_own();
        let is_own =
            |claim: &Claim| self.has_own_id(claim.timeline) && (is_id_unique || is_in_log(claim));

        let has_lost = losers.iter().any(is_own);
        !has_lost
    }

    /// Returns whether this cluster, which has claimed `own`, looks like the result of restoring or
    /// recovering the cluster of `predecessor`, which ends at `end`.
    ///
    /// Such a cluster has a related ID and reuses no revision. A cluster that was bootstrapped by
    /// mistake, or started from an old disk, is no successor, because it lacks the data.
    fn was_restored_from(&self, own: Timeline, predecessor: Timeline, end: Point) -> bool {
        let Some(claim) = self.inventory().claim(own) else { return false };
        let has_same_lineage = self.lineage_of(predecessor) == self.lineage();

        let has_forked = self.has_own_id(predecessor)
            && has_same_lineage
            && self.relation(predecessor) == Relation::Foreign;
        let began_empty = self.lineage().origin() == Lineage::EMPTY
            && self.lineage_of(predecessor).conflicts_with(self.lineage());

        // A predecessor that has grown since an earlier succession was still running.
        let mut successions = self.inventory().successions();
        let has_succeeded_before =
            successions.any(|s| s.successor == own && s.predecessor == predecessor);

        predecessor.is_related_to(self.config.cluster_id)
            && claim.point.revision >= end.revision
            && !(has_forked || began_empty || has_succeeded_before)
    }
}
