//! Decides which timeline a member writes, what it may link to, and whether its cluster is the tip.
//!
//! A link needs proof that the linked states are in the member's own past. There are three kinds:
//!
//! * The member's log has the timeline's term with the same hash, and no buffered state contradicts
//!   the timeline's objects. A recovered cluster uses the terms of the log that it came from.
//! * The member has been in a state that the timeline names.
//! * A restore has noted the timeline in the database.
//!
//! Objects can contradict a member although they are in its log. Either one of the two has wrong
//! data, or a machine was cloned with its memory. If a quorum confirms the leader's data, the
//! leader voids the others. Otherwise it starts a *fork*, before which term hashes prove nothing.

use super::Facts;
use crate::{Graph, Inventory, Link, LinkKind, Links, Object, Past, Record, Role};
use crate::{Secret, Stamp, State, Timeline};
use api::ClusterId;
use member::TermSpan;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use store::capture::Point;

/// Maximum difference between the numbers of two consecutive forks of a term.
const FORK_STEP_MAX: u32 = 1 << 24;

/// What a restore of the latest state would make of a cluster's uploads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// The member cannot upload yet.
    #[default]
    Unknown,
    /// No other cluster has a tip.
    Sole,
    /// Another history ends with the same data. One of the two is the only tip until that changes.
    Shared,
    /// These tips belong to other clusters.
    Conflict(Vec<Timeline>),
    /// An operator has promoted another timeline.
    Dropped,
}

/// What a member knows after a listing.
pub struct Observation<'a> {
    pub inventory: &'a Inventory,
    /// They are at least as recent as `latest`.
    pub facts: &'a Facts,
    /// The result of a linearizable read that began after the listing.
    pub latest: Point,
    /// The position that the member has reached by now. It may have uploaded that since `facts`.
    pub reached: u64,
    /// Returns the member's state at a position, if it still knows it.
    pub state_at: &'a dyn Fn(u64) -> Option<Point>,
    /// Returns whether another process has uploaded an object as the leader of this member's term.
    pub is_by_clone: &'a dyn Fn(&Object) -> bool,
    pub cluster_id: ClusterId,
    pub secret: Secret,
    /// See [`Object::key_id`].
    pub key_id: u32,
    /// The timeline of this member's previous decision.
    pub previous: Option<Timeline>,
    pub is_leader: bool,
    /// Whether a quorum has had enough time to compare its data since a difference was first seen.
    pub has_awaited_verdict: bool,
}

/// The result of [`Observation::decide`].
#[derive(Clone, Debug, Default)]
pub struct Descent {
    /// Where to upload, once the store has the `records`.
    pub timeline: Option<Timeline>,
    pub records: Vec<Record>,
    /// The timelines of the member's raft log.
    pub log: Past,
    pub standing: Standing,
    /// Whether the store has objects with the member's log, but with other data.
    pub has_difference: bool,
    /// Whether the leader must add an entry to its log, to give its term a hash.
    pub needs_entry: bool,
    /// Whether the leader must say in the store that its cluster is running.
    pub needs_announcement: bool,
}

/// How a stored state relates to the member's own at the same position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Unknown,
    Same,
    /// The data differs, although the requests were equal.
    OtherData,
    OtherLog,
}

impl Observation<'_> {
    /// Returns what the member must do.
    pub fn decide(&self) -> Descent {
        let term = self.facts.terms.iter().rfind(|span| span.hash != 0);
        let Some(term) = term.filter(|span| span.term >= self.latest.term || !self.is_leader)
        else {
            return Descent { needs_entry: self.is_leader, ..Descent::default() };
        };

        let records = self.verdicts();
        if !records.is_empty() {
            return Descent { records, has_difference: true, ..Descent::default() };
        }

        let graph = Graph::new(self.inventory);
        let timeline = match self.choose_timeline(&graph, term) {
            Ok(timeline) => timeline,
            Err(found) => {
                let has_difference = found == Relation::OtherData;
                let is_undecided = self.facts.is_disputed || !self.has_awaited_verdict;
                if !self.is_leader || has_difference && is_undecided {
                    return Descent { has_difference, ..Descent::default() };
                }
                self.new_fork(term)
            }
        };

        let mut links = graph.links.clone();
        let records = self.add_links(&graph, timeline, &mut links);
        let log = links.log(timeline);
        let (standing, needs_announcement) = self.standing(&graph, timeline, &links);
        let timeline = Some(timeline);
        Descent { timeline, records, log, standing, needs_announcement, ..Descent::default() }
    }

    // ---- Comparing states ----

    fn relation(&self, stored: State) -> Relation {
        let mut reached = self.reached.max(self.facts.applied);
        if failpoint::mutant!("backupOwnUploadLooksForeign") {
            reached = self.facts.applied;
        }
        if stored.position > reached {
            return Relation::OtherLog;
        }
        let Some(point) = (self.state_at)(stored.position) else { return Relation::Unknown };

        let Stamp::Mac { request, .. } = stored.stamp else {
            return self.relation_by_name(stored, point);
        };
        let own = self.secret.name(point);
        let Stamp::Mac { request: own_request, .. } = own.stamp else { unreachable!("see `name`") };
        if stored.secret() != own.secret() || stored.term != own.term {
            return self.relation_by_name(stored, point);
        }

        // A member does not know the last request of the state that it has started with.
        let has_same_log = match (request, own_request) {
            (0, _) | (_, 0) => stored.revision == own.revision,
            _ => request == own_request,
        };
        let mut has_same_data = stored.check() == own.check();
        if failpoint::mutant!("backupDigestIgnored") {
            has_same_data = true;
        }
        match (has_same_log, has_same_data) {
            (true, true) => Relation::Same,
            (true, false) => Relation::OtherData,
            (false, _) => Relation::OtherLog,
        }
    }

    /// Compares only what a name says in the clear.
    fn relation_by_name(&self, stored: State, own: Point) -> Relation {
        let stored = stored.point();

        if !stored.matches(&own) {
            Relation::OtherLog
        } else if stored.fingerprint != 0 && stored.fingerprint == own.fingerprint {
            Relation::Same
        } else {
            Relation::Unknown
        }
    }

    fn objects(&self, timeline: Timeline) -> impl DoubleEndedIterator<Item = &Object> {
        self.inventory.catalogs.get(&timeline).into_iter().flat_map(|catalog| &catalog.objects)
    }

    /// Returns how the objects of `timeline` up to `position` contradict this member, if they do.
    fn contradiction(&self, timeline: Timeline, position: u64) -> Option<Relation> {
        let objects = self.objects(timeline).filter(|object| object.end.position <= position);
        let mut relations = objects.map(|object| match self.relation(object.end) {
            Relation::Unknown if (self.is_by_clone)(object) => Relation::OtherLog,
            relation => relation,
        });
        relations.find(|relation| matches!(relation, Relation::OtherData | Relation::OtherLog))
    }

    /// Returns the records that void the states in this member's log that a quorum contradicts.
    fn verdicts(&self) -> Vec<Record> {
        if !self.is_leader || self.facts.is_disputed {
            return Vec::new();
        }

        let mut records = Vec::new();
        for Object { timeline, end, .. } in self.inventory.objects() {
            let is_confirmed = end.position <= self.facts.confirmed;
            let is_in_log = span_of(timeline, &self.facts.terms).is_some();
            if is_confirmed && is_in_log && self.relation(end) == Relation::OtherData {
                let position = end.position;
                records.push(Record::Outvoted { timeline, position, data: end.check() });
            }
        }
        records.dedup();
        records
    }

    // ---- The timeline ----

    /// Returns the timelines with objects that belong to `term`.
    fn timelines_of(&self, term: &TermSpan) -> impl Iterator<Item = Timeline> {
        let timelines = self.inventory.catalogs.keys().copied();
        timelines.filter(move |timeline| span_of(*timeline, std::slice::from_ref(term)).is_some())
    }

    /// Returns the timeline for `term`, or the contradiction that calls for a fork.
    fn choose_timeline(&self, graph: &Graph<'_>, term: &TermSpan) -> Result<Timeline, Relation> {
        let is_of_term = |timeline: &Timeline| span_of(*timeline, &[*term]).is_some();
        let existing: Vec<Timeline> = self.timelines_of(term).collect();
        let has_own_state = |timeline: &Timeline| {
            self.objects(*timeline).any(|object| self.relation(object.end) == Relation::Same)
        };

        let timeline = match existing[..] {
            _ if self.previous.as_ref().is_some_and(is_of_term) && self.is_leader => self.previous,
            [] => Some(self.timeline(term, 0)),
            [only] => Some(only),
            _ => existing.iter().copied().rfind(has_own_state),
        };
        let timeline = timeline.ok_or(Relation::OtherLog)?;

        // Only in a term that has ended can a timeline be longer than this member's log.
        let limit = if term.last.0 < self.facts.applied { term.last.0 } else { u64::MAX };
        let earlier = self.inventory.catalogs.keys().filter(|other| **other != timeline);
        let mut contradictions = earlier.filter_map(|other| {
            self.contradiction(*other, self.proof_by_terms(graph, *other, timeline)?)
        });

        match self.contradiction(timeline, limit).or_else(|| contradictions.next()) {
            Some(contradiction) => Err(contradiction),
            None => Ok(timeline),
        }
    }

    fn timeline(&self, term: &TermSpan, fork: u32) -> Timeline {
        let cluster_id = self.cluster_id;
        Timeline { is_legacy: false, number: term.term.0, cluster_id, hash: term.hash, fork }
    }

    /// Returns a timeline for `term` that a member with another state does not choose. It sorts
    /// after the term's other timelines, so that it can link to them.
    fn new_fork(&self, term: &TermSpan) -> Timeline {
        let Point { position, revision, digest, .. } = self.latest;
        let step = self.secret.data(revision, digest ^ position) as u32 % FORK_STEP_MAX + 1;

        let last = self.timelines_of(term).map(|timeline| timeline.fork).max();
        self.timeline(term, last.unwrap_or(0).saturating_add(step))
    }

    // ---- Links ----

    /// Adds to `links` those that `timeline` lacks, and returns their records.
    fn add_links(&self, graph: &Graph<'_>, timeline: Timeline, links: &mut Links) -> Vec<Record> {
        let mut records = Vec::new();
        let mut add = |links: &mut Links, link: Link| {
            let end = graph.end(link.from).map_or(0, |last| last.end.position);
            if !links.past(timeline).has(link.from, end.min(link.position)) {
                links.insert(link);
                records.push(Record::Link(link));
            }
        };

        // A link to a later timeline usually brings the earlier ones with it. The first object of a
        // timeline that has only a link may be on its way.
        let linked = graph.links.iter().map(|link| link.to);
        let known = self.inventory.catalogs.keys().copied().chain(linked);
        let rank = |other| (graph.is_dropped(&graph.links.log(other)), Reverse(other));
        let others: BTreeSet<_> = known.filter(|other| *other != timeline).map(rank).collect();

        for (is_dropped, Reverse(other)) in others {
            let Some(link) = self.link(graph, other, timeline) else { continue };

            // A cluster that continues a dropped timeline is dropped too, unless its history has
            // gone on without that timeline, and so is the one that was chosen.
            let is_chosen = || {
                let log = links.log(timeline).0.into_keys();
                let mut stored = log.filter(|own| self.inventory.catalogs.contains_key(own));
                stored.any(|own| !own.is_legacy && (other.is_legacy || own.number >= other.number))
            };
            if !is_dropped || link.kind == LinkKind::Continues && !is_chosen() {
                add(links, link);
            }
        }

        if let Some(restoration) = self.facts.restoration
            && self.inventory.timelines().contains(&restoration.tip)
        {
            add(links, restoration.link(timeline, self.secret));
        }
        records
    }

    /// Returns the link from `from` to this member's timeline `to`, if there is proof for one.
    fn link(&self, graph: &Graph<'_>, from: Timeline, to: Timeline) -> Option<Link> {
        let by_terms = self.proof_by_terms(graph, from, to);

        if let Some(position) = by_terms.or_else(|| self.proof_by_state(from, to)) {
            let own = (self.state_at)(position);
            let data = own.map_or(0, |point| self.secret.data(point.revision, point.digest));
            return Some(Link { to, from, position, kind: LinkKind::Continues, data });
        }

        let position = self.shared_until(from, &self.facts.former_terms)?;
        let has_forked = self.has_forked(from);
        (!has_forked).then_some(Link { to, from, position, kind: LinkKind::Recovers, data: 0 })
    }

    /// Returns the position up to which term hashes show that `from` precedes `to`.
    fn proof_by_terms(&self, graph: &Graph<'_>, from: Timeline, to: Timeline) -> Option<u64> {
        let mut known = self.inventory.catalogs.keys().copied().chain(graph.promoted()).chain([to]);
        let precedes_fork = known.any(|other| {
            let is_own_fork = other.fork != 0 && span_of(other, &self.facts.terms).is_some();
            is_own_fork && (from.is_legacy || from.number < other.number)
        });
        let is_same_term = !from.is_legacy && from.number >= to.number;
        if precedes_fork || is_same_term || self.has_forked(from) {
            return None;
        }

        if failpoint::mutant!("backupLinksWithoutProof") {
            return graph.end(from).map(|last| last.end.position.min(self.facts.applied));
        }
        self.shared_until(from, &self.facts.terms)
    }

    /// Returns whether another timeline has the same term and hash as `timeline`.
    fn has_forked(&self, timeline: Timeline) -> bool {
        let mut others = self.inventory.catalogs.keys().filter(|other| **other != timeline);
        others.any(|other| Timeline { fork: timeline.fork, ..*other } == timeline)
    }

    /// Returns the position up to which `timeline` has the log that has these `terms`.
    fn shared_until(&self, timeline: Timeline, terms: &[TermSpan]) -> Option<u64> {
        if !timeline.is_legacy {
            return span_of(timeline, terms).map(|span| span.last.0);
        }

        let mut last_shared = None;
        let mut is_shared = false;
        for Object { end, .. } in self.objects(timeline) {
            is_shared = is_in_log(*end, terms, is_shared);
            if is_shared {
                last_shared = Some(end.position);
            }
        }
        last_shared
    }

    /// Returns the last position at which this member has been in a state of `from`.
    fn proof_by_state(&self, from: Timeline, to: Timeline) -> Option<u64> {
        // Two timelines that name one state must not link to each other.
        if !from.is_legacy && (from.number, from.fork) >= (to.number, to.fork) {
            return None;
        }

        let shared = self.objects(from).rfind(|o| self.relation(o.end) == Relation::Same)?;
        let position = shared.end.position;
        self.contradiction(from, position).is_none().then_some(position)
    }

    // ---- Other clusters ----

    /// Returns the standing of `timeline` once the store has `links`, and whether the cluster must
    /// announce that it is running.
    fn standing(&self, graph: &Graph<'_>, timeline: Timeline, links: &Links) -> (Standing, bool) {
        let log = links.log(timeline);

        // If its objects were deleted, a dropped cluster uploads again, so that it can be promoted.
        let is_listed = graph
            .roles
            .iter()
            .any(|(leaf, role)| *role == Role::Retired && graph.is_within(*leaf, &log));
        if graph.is_dropped(&log) && is_listed {
            return (Standing::Dropped, false);
        }

        let past = links.past(timeline);
        let (own, others): (Vec<_>, Vec<_>) =
            graph.tips().into_iter().partition(|tip| graph.is_within(*tip, &past));
        let stored = log.catalog(self.inventory).tip().map(|last| last.end);
        let has_own_data = |other: Timeline| {
            let last = graph.end(other).expect("a tip has objects");
            stored.is_some_and(|own| last.end.has_data(own.check())) && last.key_id == self.key_id
        };

        let has_twin = graph.roles.iter().any(|(leaf, role)| {
            *role == Role::Superseded && !graph.is_within(*leaf, &past) && has_own_data(*leaf)
        });
        let standing = match others[..] {
            [] if has_twin => Standing::Shared,
            [] => Standing::Sole,
            [other] if own.is_empty() && has_own_data(other) => Standing::Shared,
            _ => Standing::Conflict(others.clone()),
        };

        // An announcement is a new state, so no earlier link covers it. Wait until it is uploaded.
        let is_announcing = self.inventory.records.iter().any(|record| match *record {
            Record::Live { timeline: subject, position } => {
                subject == timeline && stored.is_none_or(|own| own.position < position)
            }
            _ => false,
        });
        let is_known_to = |other: &Timeline| graph.is_live_beside(&log, &graph.links.past(*other));
        let is_overlooked = match standing {
            _ if graph.is_dropped(&log) => false,
            Standing::Conflict(_) => own.is_empty() || !others.iter().all(is_known_to),
            _ => own.contains(&timeline) && graph.has_pending_restore(timeline),
        };

        let mut must_announce = is_overlooked && !is_announcing && self.is_leader;
        if failpoint::mutant!("backupIdleClusterSilent") {
            must_announce = false;
        }
        (standing, must_announce)
    }
}

/// Returns the one of `terms` that `timeline` belongs to.
fn span_of(timeline: Timeline, terms: &[TermSpan]) -> Option<TermSpan> {
    let is_same = |span: &&TermSpan| (span.term.0, span.hash) == (timeline.number, timeline.hash);
    terms.iter().find(is_same).copied().filter(|span| !timeline.is_legacy && span.hash != 0)
}

/// Returns whether a state that release 0.1.0 has named is in the log that has these `terms`.
/// `follows_log` is whether the object before it is.
fn is_in_log(state: State, terms: &[TermSpan], follows_log: bool) -> bool {
    let Stamp::Legacy { term_hash, .. } = state.stamp else { return false };
    let Some(index) = terms.iter().position(|span| span.term == state.term) else { return false };
    let span = terms[index];

    // The first entry of a term can have no hash, or that of the last earlier term with a request.
    let earlier = terms[..index].iter().rfind(|earlier| earlier.hash != 0);
    let is_first = state.position == span.first.0;
    if term_hash == 0 {
        return is_first && follows_log;
    }
    let has_hash =
        term_hash == span.hash || is_first && earlier.is_some_and(|e| e.hash == term_hash);

    has_hash && (span.first.0..=span.last.0).contains(&state.position)
}
