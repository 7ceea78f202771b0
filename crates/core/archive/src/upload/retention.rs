//! Decides which objects no restore within the retention period needs.

use crate::{Graph, Inventory, Kind, Link, LinkKind, Now, Object, Record, Role, Timeline};
use std::collections::BTreeSet;

/// Measures for how long uploaders have been running at a URL, without a wall clock.
///
/// Each object's name has the value at its upload. An uploader continues from the highest value
/// that it lists, with its monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uptime {
    listed_ms: u64,
    listed_at: Now,
}

impl Uptime {
    /// Returns the measurement that continues both `earlier` and the one in `inventory`.
    pub fn update(earlier: Option<Uptime>, now: Now, inventory: &Inventory) -> Uptime {
        let objects = inventory.objects();
        let own_ms = earlier.map_or(0, |uptime| uptime.ms_at(now));

        let listed_ms = objects.map(|object| object.uptime_ms).fold(own_ms, u64::max);
        Uptime { listed_ms, listed_at: now }
    }

    pub fn ms_at(&self, now: Now) -> u64 {
        self.listed_ms.saturating_add(now.monotonic_ms - self.listed_at.monotonic_ms)
    }
}

/// The start of the retention period. Every state since then must remain restorable.
///
/// A wrong clock must not cause a deletion, so an object counts as older only if both wall clocks
/// and the uptime of the uploaders agree.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// As a Unix time in milliseconds, on the clock that is further behind.
    pub cutoff_ms: u64,
    /// As a value of [`Object::uptime_ms`].
    pub cutoff_uptime_ms: u64,
}

/// What one round changes, in this order.
#[derive(Debug, Default)]
pub struct Expired {
    /// Snapshots come first, so that an interrupted deletion leaves none without its change files.
    pub objects: Vec<Object>,
    /// New links, which bypass the timelines that have no objects left.
    pub bypasses: Vec<Record>,
    /// The records of those timelines, which are deleted.
    pub records: Vec<Record>,
}

impl Retention {
    /// Returns the snapshots that can be the oldest one to be kept, oldest first. There are none
    /// unless `timeline` is the only tip. A new cluster must outlive its own retention period
    /// before it deletes anything, because it may be a rehearsal with a shorter one.
    pub fn boundaries(&self, graph: &Graph<'_>, timeline: Timeline) -> Vec<Object> {
        if graph.roles.get(&timeline) != Some(&Role::Current) {
            return Vec::new();
        }

        let own = graph.catalog(timeline);
        let mut snapshots: Vec<Object> = own.snapshots().filter(|s| self.is_older(s)).collect();
        snapshots.sort_by_key(|snapshot| snapshot.uptime_ms);
        snapshots
    }

    fn is_older(&self, object: &Object) -> bool {
        let mut has_run_out = object.uptime_ms <= self.cutoff_uptime_ms;
        if failpoint::mutant!("backupRetentionTrustsClock") {
            has_run_out = true;
        }

        has_run_out && object.time.latest_ms <= self.cutoff_ms
    }

    /// Returns what is unneeded if `kept`, which is one of the boundaries, stays.
    ///
    /// # Panics
    /// Panics if `kept` is not a snapshot.
    pub fn expired(&self, graph: &Graph<'_>, kept: &Object) -> Expired {
        assert!(kept.is_snapshot(), "only a snapshot can be the oldest object to be kept");
        let past = graph.links.trace(kept.timeline, kept.end.position, true);
        let log = graph.links.log(kept.timeline);
        let protected = protected(graph);

        let mut objects = Vec::from_iter(past.catalog(graph.inventory).objects);
        objects.retain(|object| {
            let is_before = object.end.position < kept.end.position || object.start().is_some();
            let is_earlier_log = !log.has(object.timeline, 0);
            (is_before || is_earlier_log) && !protected.contains(object)
        });
        if failpoint::mutant!("backupRetentionTooEager") {
            let files = graph.inventory.objects().filter(|o| matches!(o.kind, Kind::Changes(_)));
            objects.extend(files.filter(|file| file.time.latest_ms <= self.cutoff_ms));
        }
        objects.extend(graph.inventory.outvoted.iter().filter(|object| self.is_older(object)));

        assert!(!objects.contains(kept), "the kept snapshot must not be deleted");
        objects.sort_by_key(|object| !object.is_snapshot());

        let mut remaining = graph.inventory.clone();
        objects.iter().for_each(|object| remaining.remove(object));
        let mut emptied: Vec<Timeline> = past.0.into_keys().collect();
        emptied.retain(|timeline| !remaining.catalogs.contains_key(timeline));

        let (bypasses, records) = unlink(graph, kept, emptied);
        Expired { objects, bypasses, records }
    }
}

/// Returns the objects that only an operator may delete: those of the last state of each history
/// that was dropped, or that a restore has replaced. Its cluster may have been production.
fn protected(graph: &Graph<'_>) -> BTreeSet<Object> {
    let mut objects = BTreeSet::new();
    if failpoint::mutant!("backupRetentionDeletesOtherTips") {
        return objects;
    }

    for (timeline, role) in &graph.roles {
        // A recovered cluster has all the data of the timeline that it follows.
        let outgoing = || graph.links.iter().filter(|link| link.from == *timeline);
        let is_recovered = outgoing().any(|link| link.kind == LinkKind::Recovers)
            && !outgoing().any(|link| matches!(link.kind, LinkKind::Restores(_)));
        if *role == Role::Current || *role == Role::Superseded && is_recovered {
            continue;
        }

        let catalog = graph.catalog(*timeline);
        objects.extend(catalog.newest_plan().into_iter().flat_map(|plan| plan.objects()));
        objects.extend(graph.inventory.catalogs[timeline].tip());
        objects.extend(catalog.tip());
    }
    objects
}

/// Takes the `emptied` timelines, which precede `kept`, out of the graph where that changes no
/// other timeline's role. Returns the records to add, and those to delete.
fn unlink(graph: &Graph<'_>, kept: &Object, emptied: Vec<Timeline>) -> (Vec<Record>, Vec<Record>) {
    let own = graph.links.past(kept.timeline);
    let mut links: BTreeSet<Link> = graph.links.iter().collect();
    let mut unlinked = Vec::new();

    for timeline in emptied {
        let incoming: Vec<Link> = links.iter().filter(|l| l.to == timeline).copied().collect();
        let outgoing: Vec<Link> = links.iter().filter(|l| l.from == timeline).copied().collect();

        // A bypass can only stand for links that the writer could have made itself.
        let is_own = outgoing.iter().all(|link| own.has(link.to, 0));
        let is_plain =
            !timeline.is_legacy && outgoing.iter().all(|l| l.kind == LinkKind::Continues);
        if !is_own || !(incoming.is_empty() || is_plain) {
            continue;
        }

        links.retain(|link| link.to != timeline && link.from != timeline);
        for (first, second) in incoming.iter().flat_map(|i| outgoing.iter().map(move |o| (i, o))) {
            let position = match first.kind {
                LinkKind::Continues => first.position.min(second.position),
                _ => first.position,
            };
            links.insert(Link { to: second.to, position, ..*first });
        }
        unlinked.push(timeline);
    }

    let is_obsolete = |record: &&Record| match record {
        Record::Link(link) => !links.contains(link),
        Record::Live { timeline, .. } => unlinked.contains(timeline),
        Record::Legacy(record) => unlinked.iter().any(|timeline| record.is_about(*timeline)),
        _ => false,
    };
    let obsolete = graph.inventory.records.iter().filter(is_obsolete).copied().collect();

    let existing: BTreeSet<Link> = graph.links.iter().collect();
    (links.difference(&existing).copied().map(Record::Link).collect(), obsolete)
}
