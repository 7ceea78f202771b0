//! All timelines under a URL, and which of them a restore uses.
//!
//! Timelines are related only by immutable [`Record`]s, and never by their times:
//!
//! ```text
//! new cluster:  Claim ─── waits ───► Succession ─► uploads     it is now the current one
//! old cluster:      └─► Objection (if it still runs)           the new one uploads nothing
//! ```
//!
//! If two timelines have objects and neither succeeds the other, they are rivals. A restore then
//! refuses to choose, until an operator adds a [`Promotion`].

use crate::{Catalog, Error, ObjectStore, Timeline, names};
use api::{ClusterId, Lineage};
use std::collections::{BTreeMap, BTreeSet};
use store::capture::Point;

/// A cluster's announcement that it wants to write a new timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    pub timeline: Timeline,
    /// The cluster's state at that time, by which its members recognize the claim.
    pub point: Point,
    /// See [`member::History::term_hash`].
    pub term_hash: u32,
    pub lineage: Lineage,
    /// Unix time in milliseconds.
    pub time_ms: u64,
    /// The longest time between two looks for new records by any writer of the timeline, in
    /// milliseconds. It tells later claimants how long to wait for an objection.
    pub poll_ms: u64,
}

impl Claim {
    /// The shortest poll interval. It also applies to a timeline that does not state one.
    pub(crate) const MIN_POLL_MS: u64 = 2000;
}

/// A cluster's statement that it has taken the place of one that no longer runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Succession {
    pub successor: Timeline,
    pub predecessor: Timeline,
    /// Where the predecessor ended. The succession is void if it has grown since.
    pub position: u64,
    /// Whether the successor has the same log, as after a reboot. If not, it was restored.
    pub is_same_history: bool,
}

/// An operator's decision for one timeline and against all others that existed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Promotion {
    /// Only the promotion with the highest sequence number counts.
    pub sequence: u32,
    pub timeline: Timeline,
    /// The highest timeline number at that time.
    pub newest: u32,
}

/// An empty object in the control directory, whose name is all its information.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    Claim(Claim),
    Succession(Succession),
    /// The cluster of `objector` was still running after another one had claimed `claimant`.
    Objection {
        claimant: Timeline,
        objector: Timeline,
    },
    Promotion(Promotion),
    /// The cluster `cluster_id` began with the state that `source` has at `position`.
    Restore {
        cluster_id: ClusterId,
        source: Timeline,
        position: u64,
    },
    /// An operator wants a snapshot. The number tells requests apart.
    SnapshotRequest(u32),
}

impl Record {
    /// Lists the records in `store`.
    ///
    /// # Errors
    /// The store failed.
    pub fn list(store: &dyn ObjectStore) -> Result<BTreeSet<Record>, Error> {
        let listed = store.list(names::CONTROL, "")?;
        Ok(listed.iter().filter_map(|(name, _)| names::parse_record(name)).collect())
    }

    /// Adds the record to `store`.
    ///
    /// # Errors
    /// The store failed.
    pub fn put(&self, store: &dyn ObjectStore) -> Result<(), Error> {
        store.put(&names::record(self), 0, &mut |_| Ok(()))?;
        Ok(())
    }
}

/// What a timeline is to a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It has the latest state.
    Current,
    /// It may have the latest state, and so may another timeline.
    Rival,
    /// It has earlier states of a later timeline's cluster.
    Superseded,
    /// An operator has promoted another timeline. Its cluster must not upload.
    Retired,
    /// It has no objects, and a running cluster has objected to it.
    Refused,
    /// It has no objects yet.
    Pending,
}

/// The names of everything under a backup URL.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The timelines that have at least one object.
    pub catalogs: BTreeMap<Timeline, Catalog>,
    pub records: BTreeSet<Record>,
}

impl Inventory {
    /// Lists all objects. Those with unknown names are ignored.
    ///
    /// # Errors
    /// The store failed.
    pub fn load(store: &dyn ObjectStore) -> Result<Inventory, Error> {
        Inventory::load_recent(store, &|_, _| 0)
    }

    /// Like [`Inventory::load`], but skips the change files, of which there may be many.
    ///
    /// # Errors
    /// The store failed.
    pub fn load_snapshots(store: &dyn ObjectStore) -> Result<Inventory, Error> {
        Inventory::load_recent(store, &|_, _| u64::MAX)
    }

    /// Like [`Inventory::load`], but skips the change files that end before the position that
    /// `first_position` derives from a timeline's marks and snapshots.
    pub(crate) fn load_recent(
        store: &dyn ObjectStore,
        first_position: &dyn Fn(Timeline, &Catalog) -> u64,
    ) -> Result<Inventory, Error> {
        let mut inventory = Inventory::default();

        // Each kind is listed after the kinds that are written later and refer to it.
        for name in store.directories()? {
            let Some(timeline) = names::parse_timeline(&name) else { continue };
            let mut catalog = Catalog::default();

            list_into(&mut catalog, store, timeline, names::MARKS, 0)?;
            list_into(&mut catalog, store, timeline, names::SNAPSHOTS, 0)?;
            let position = first_position(timeline, &catalog);
            list_into(&mut catalog, store, timeline, names::CHANGES, position)?;

            if !catalog.objects.is_empty() {
                inventory.catalogs.insert(timeline, catalog);
            }
        }

        inventory.records = Record::list(store)?;
        Ok(inventory)
    }

    /// Returns the timelines that have objects or a claim, oldest first.
    pub fn timelines(&self) -> BTreeSet<Timeline> {
        let claimed = self.claims().map(|claim| claim.timeline);
        self.catalogs.keys().copied().chain(claimed).collect()
    }

    /// Returns the timeline with this directory name.
    pub fn find(&self, name: &str) -> Option<Timeline> {
        names::parse_timeline(name).filter(|timeline| self.timelines().contains(timeline))
    }

    /// Returns the highest number that a timeline has had, or 0.
    pub(crate) fn newest_number(&self) -> u32 {
        let promoted = self.promotion().map_or(0, |promotion| promotion.newest);
        let numbers = self.timelines().into_iter().map(|timeline| timeline.number);
        numbers.fold(promoted, u32::max)
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = Claim> {
        self.records.iter().filter_map(|record| match record {
            Record::Claim(claim) => Some(*claim),
            _ => None,
        })
    }

    pub(crate) fn claim(&self, timeline: Timeline) -> Option<Claim> {
        self.claims().find(|claim| claim.timeline == timeline)
    }

    /// Returns the point at which an object of `timeline` ends, if one does at `position`.
    pub(crate) fn point_at(&self, timeline: Timeline, position: u64) -> Option<Point> {
        let ends = self.catalogs.get(&timeline)?.objects.iter().map(|object| object.end);
        ends.rev().find(|end| end.position == position)
    }

    /// Returns the successions, ordered by their successors.
    pub(crate) fn successions(&self) -> impl DoubleEndedIterator<Item = Succession> {
        self.records.iter().filter_map(|record| match record {
            Record::Succession(succession) => Some(*succession),
            _ => None,
        })
    }

    /// Returns the timelines that have objected to `timeline`.
    pub(crate) fn objectors(&self, timeline: Timeline) -> impl Iterator<Item = Timeline> {
        self.records.iter().filter_map(move |record| match record {
            Record::Objection { claimant, objector } if *claimant == timeline => Some(*objector),
            _ => None,
        })
    }

    /// Returns the promotion that is in force.
    pub(crate) fn promotion(&self) -> Option<Promotion> {
        self.records.iter().rev().find_map(|record| match record {
            Record::Promotion(promotion) => Some(*promotion),
            _ => None,
        })
    }

    /// Returns the record that makes `timeline` the current one.
    pub fn promote(&self, timeline: Timeline) -> Record {
        let sequence = self.promotion().map_or(1, |last| last.sequence.saturating_add(1));
        Record::Promotion(Promotion { sequence, timeline, newest: self.newest_number() })
    }

    /// Returns the current timeline and a newer, pending one, if a restored or recovered cluster
    /// has claimed that. The current one may then end with changes that an operator has undone.
    /// A cluster that began with the current timeline's last state does not count.
    pub fn pending_replacement(&self) -> Option<(Timeline, Timeline)> {
        let roles = self.roles();
        let (&current, _) = roles.iter().find(|(_, role)| **role == Role::Current)?;
        let lineage = self.claim(current).map_or(Lineage::UNKNOWN, |claim| claim.lineage);

        let replacement = self.claims().find(|claim| {
            let timeline = claim.timeline;
            let is_pending = timeline > current && roles.get(&timeline) == Some(&Role::Pending);
            let has_other_history =
                timeline.cluster_id != current.cluster_id || claim.lineage.conflicts_with(lineage);
            let is_replacement = has_other_history && current.is_related_to(timeline.cluster_id);
            is_pending && is_replacement && !self.began_at_end_of(timeline.cluster_id, current)
        })?;
        Some((current, replacement.timeline))
    }

    /// Returns whether a cluster is known to have been restored to the last state of `source`.
    fn began_at_end_of(&self, cluster_id: ClusterId, source: Timeline) -> bool {
        let Some(tip) = self.catalogs.get(&source).and_then(Catalog::tip) else { return false };
        self.records.contains(&Record::Restore { cluster_id, source, position: tip.end.position })
    }

    /// Returns the role of each timeline.
    pub fn roles(&self) -> BTreeMap<Timeline, Role> {
        self.roles_with_writer(None)
    }

    /// Returns the roles that the timelines have once `writer` has uploaded something.
    pub(crate) fn roles_with_writer(&self, writer: Option<Timeline>) -> BTreeMap<Timeline, Role> {
        let promotion = self.promotion();
        let is_retired = |timeline: Timeline| {
            promotion.is_some_and(|p| timeline.number <= p.newest && timeline != p.timeline)
        };

        // The candidates for the latest state.
        let mut heads: BTreeSet<Timeline> = self.catalogs.keys().copied().collect();
        heads.extend(writer);
        heads.extend(promotion.and_then(|p| self.claim(p.timeline)).map(|claim| claim.timeline));
        heads.retain(|timeline| !is_retired(*timeline));

        let superseded = self.superseded_by(&heads);
        heads.retain(|timeline| !superseded.contains(timeline));

        let role = |timeline: Timeline| {
            if superseded.contains(&timeline) {
                Role::Superseded
            } else if is_retired(timeline) {
                Role::Retired
            } else if heads.contains(&timeline) {
                if heads.len() == 1 { Role::Current } else { Role::Rival }
            } else if self.objectors(timeline).next().is_some() {
                Role::Refused
            } else {
                Role::Pending
            }
        };
        let timelines = self.timelines().into_iter().chain(heads.iter().copied());
        timelines.map(|timeline| (timeline, role(timeline))).collect()
    }

    /// Returns the timelines from which a line of valid successions leads to one of `heads`.
    fn superseded_by(&self, heads: &BTreeSet<Timeline>) -> BTreeSet<Timeline> {
        let mut superseded = BTreeSet::new();

        // Later successors come first, so one pass follows a whole line of them.
        for succession in self.successions().rev() {
            let Succession { successor, predecessor, .. } = succession;
            let leads_to_head = heads.contains(&successor) || superseded.contains(&successor);
            if leads_to_head && self.is_valid(&succession) {
                superseded.insert(predecessor);
            }
        }
        superseded
    }

    /// Returns whether nothing shows that the predecessor kept running.
    fn is_valid(&self, succession: &Succession) -> bool {
        let Succession { successor, predecessor, position, .. } = *succession;
        let tip = self.catalogs.get(&predecessor).and_then(Catalog::tip);

        let has_grown = tip.is_some_and(|tip| tip.end.position > position);
        let has_objected = self.objectors(successor).any(|objector| objector == predecessor);
        predecessor < successor && !has_grown && !has_objected
    }

    /// Returns the objects of `timeline` together with those of its earlier history, and the
    /// timelines that they belong to.
    pub fn history(&self, timeline: Timeline) -> (Catalog, BTreeSet<Timeline>) {
        // The position up to which each timeline is part of the history.
        let mut limits = BTreeMap::from([(timeline, u64::MAX)]);
        for succession in self.successions().rev() {
            let Succession { successor, predecessor, position, is_same_history } = succession;
            let is_plausible =
                predecessor < successor && predecessor.cluster_id == successor.cluster_id;
            if is_same_history && is_plausible && limits.contains_key(&successor) {
                limits.entry(predecessor).or_insert(position);
            }
        }

        let mut history = Catalog::default();
        for (part, limit) in &limits {
            let objects = self.catalogs.get(part).into_iter().flat_map(|c| &c.objects);
            history.objects.extend(objects.filter(|object| object.end.position <= *limit));
        }
        (history, limits.into_keys().collect())
    }
}

/// Adds the objects in one `directory` of a timeline that end at or after `position`.
fn list_into(
    catalog: &mut Catalog,
    store: &dyn ObjectStore,
    timeline: Timeline,
    directory: &str,
    position: u64,
) -> Result<(), Error> {
    let path = format!("{}/{directory}", names::timeline(timeline));

    for (name, size) in store.list(&path, &names::position(position))? {
        let object = names::parse_object(timeline, &name, size);
        catalog.objects.extend(object.filter(|object| names::directory(object.kind) == directory));
    }
    Ok(())
}
