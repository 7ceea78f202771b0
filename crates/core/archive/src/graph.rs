//! How the timelines under a URL descend from each other, and which of them a restore uses.
//!
//! ```text
//! term2 ──continues──► term3 ──restores──► term2 of a new cluster       a tip
//!   └──continues (up to the fork)──► term3 of a copy                    another tip
//! ```
//!
//! A timeline is a *leaf* unless a [`Link`] covers all its objects. A leaf is a *tip* unless an
//! operator has dropped it, or it has changed no data since it left another leaf's history. Nothing
//! here depends on a time, and deleting an object never creates a leaf.

use crate::{Catalog, Inventory, Link, LinkKind, Object, Promotion, Record, RestorePoint};
use crate::{Timeline, legacy, names};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The timelines of a history, each with the position up to which it belongs to that history.
#[derive(Clone, Debug, Default)]
pub struct Past(pub BTreeMap<Timeline, u64>);

impl Past {
    /// Returns whether the history has the state of `timeline` at `position`.
    pub fn has(&self, timeline: Timeline, position: u64) -> bool {
        self.0.get(&timeline).is_some_and(|limit| position <= *limit)
    }

    /// Returns the objects of the history.
    pub fn catalog(&self, inventory: &Inventory) -> Catalog {
        let catalogs = self.0.keys().filter_map(|timeline| inventory.catalogs.get(timeline));
        let objects = catalogs.flat_map(|catalog| &catalog.objects).copied();
        Catalog { objects: objects.filter(|o| self.has(o.timeline, o.end.position)).collect() }
    }
}

/// A set of links.
#[derive(Clone, Debug, Default)]
pub struct Links(BTreeMap<Timeline, BTreeSet<Link>>);

impl Links {
    /// Returns the links in `inventory`.
    pub fn of(inventory: &Inventory) -> Links {
        let mut links = Links::default();
        for record in &inventory.records {
            if let Record::Link(link) = record {
                links.insert(*link);
            }
        }

        legacy::links(inventory).into_iter().for_each(|link| links.insert(link));
        links
    }

    pub fn insert(&mut self, link: Link) {
        self.0.entry(link.to).or_default().insert(link);
    }

    pub fn iter(&self) -> impl Iterator<Item = Link> {
        self.0.values().flatten().copied()
    }

    /// Returns the links that lead to `timeline`.
    pub fn to(&self, timeline: Timeline) -> impl Iterator<Item = Link> {
        self.0.get(&timeline).into_iter().flatten().copied()
    }

    /// Returns the links that lead to one of the timelines of `past`.
    pub fn within(&self, past: &Past) -> impl Iterator<Item = Link> {
        past.0.keys().flat_map(|timeline| self.to(*timeline))
    }

    /// Returns the part of the history of `timeline` that has the same raft log.
    pub fn log(&self, timeline: Timeline) -> Past {
        self.trace(timeline, u64::MAX, false)
    }

    /// Returns the history of `timeline`, also before recoveries and restores.
    pub fn past(&self, timeline: Timeline) -> Past {
        self.trace(timeline, u64::MAX, true)
    }

    /// Returns the history of `timeline` up to `position`.
    pub(crate) fn trace(&self, timeline: Timeline, position: u64, crosses_logs: bool) -> Past {
        let mut past = Past::default();
        let mut pending = vec![(timeline, position)];

        while let Some((timeline, limit)) = pending.pop() {
            if past.has(timeline, limit) {
                continue;
            }
            past.0.insert(timeline, limit);

            for link in self.to(timeline) {
                if link.kind == LinkKind::Continues {
                    pending.push((link.from, link.position.min(limit)));
                } else if crosses_logs {
                    pending.push((link.from, link.position));
                }
            }
        }
        past
    }
}

/// What the end of a history is to a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It is the only tip, and has the latest state.
    Current,
    /// It is one of several tips.
    Rival,
    /// A restored or recovered cluster has followed it, or another history has all its data.
    Superseded,
    /// An operator has promoted another timeline.
    Retired,
}

/// The relations of the timelines in an [`Inventory`].
#[derive(Debug)]
pub struct Graph<'a> {
    pub inventory: &'a Inventory,
    pub links: Links,
    /// The role of each timeline with which a raft log ends. The others are part of such a log.
    pub roles: BTreeMap<Timeline, Role>,
    /// For each timeline with objects, the last object of its log.
    ends: BTreeMap<Timeline, Object>,
    /// The timelines that have objects, or precede one that has. Only a link to these counts.
    founded: BTreeSet<Timeline>,
    /// The timeline that an operator has promoted last.
    promoted: Option<Timeline>,
    /// The states that this promotion has dropped.
    dropped: Vec<(Timeline, u64)>,
}

impl<'a> Graph<'a> {
    pub fn new(inventory: &'a Inventory) -> Graph<'a> {
        let links = Links::of(inventory);
        let mut ends = BTreeMap::new();
        let mut founded = BTreeSet::new();

        for timeline in inventory.catalogs.keys().copied() {
            let last_of = |(part, limit): (&Timeline, &u64)| {
                let objects = &inventory.catalogs.get(part)?.objects;
                objects.iter().rfind(|object| object.end.position <= *limit).copied()
            };
            let end = links.log(timeline).0.iter().filter_map(last_of).max();

            ends.extend(end.map(|end| (timeline, end)));
            founded.extend(links.past(timeline).0.into_keys());
        }

        let roles = BTreeMap::new();
        let mut graph =
            Graph { inventory, links, roles, ends, founded, promoted: None, dropped: Vec::new() };
        graph.read_promotion();
        graph.assign_roles();
        graph
    }

    /// Finds the promotion that is in force.
    fn read_promotion(&mut self) {
        if let Some(last) = self.promotions().next_back() {
            let is_part = |p: &Promotion| (p.sequence, p.kept) == (last.sequence, last.kept);
            let parts = self.promotions().filter(is_part);

            self.dropped = parts.map(|part| (part.dropped, part.position)).collect();
            self.promoted = Some(last.kept);
        } else if let Some((kept, newest)) = legacy::promotion(self.inventory) {
            let past = self.links.past(kept);
            let ends = self.ends.iter().map(|(timeline, last)| (*timeline, last.end.position));
            let is_retired = |(timeline, position): &(Timeline, u64)| {
                timeline.is_legacy && timeline.number <= newest && !past.has(*timeline, *position)
            };

            self.dropped = ends.filter(is_retired).collect();
            self.promoted = Some(kept);
        }
    }

    fn promotions(&self) -> impl DoubleEndedIterator<Item = Promotion> + use<'a> {
        self.inventory.records.iter().filter_map(|record| match record {
            Record::Promotion(promotion) => Some(*promotion),
            _ => None,
        })
    }

    fn assign_roles(&mut self) {
        let covering: Vec<Link> = self.links.iter().filter(|link| self.supersedes(link)).collect();

        let mut tips = Vec::new();
        for timeline in self.ends.keys().copied() {
            let kinds = covering.iter().filter(|link| link.from == timeline).map(|link| link.kind);
            let role = match kinds.min() {
                Some(LinkKind::Continues) => continue,
                Some(_) => Role::Superseded,
                None if self.is_dropped(&self.links.log(timeline)) => Role::Retired,
                None => {
                    tips.push(timeline);
                    Role::Superseded
                }
            };
            self.roles.insert(timeline, role);
        }

        // A promotion can drop all that had followed the promoted timeline.
        if let Some(kept) = self.promoted
            && self.ends.contains_key(&kept)
            && !tips.iter().any(|tip| self.is_within(kept, &self.links.past(*tip)))
        {
            tips.push(kept);
        }

        for leaf in tips.clone() {
            if tips.iter().any(|other| *other != leaf && self.is_idle_beside(leaf, *other)) {
                tips.retain(|tip| *tip != leaf);
            }
        }

        let role = if tips.len() == 1 { Role::Current } else { Role::Rival };
        self.roles.extend(tips.into_iter().map(|tip| (tip, role)));
    }

    /// Returns whether `link` takes the place of its whole source.
    fn supersedes(&self, link: &Link) -> bool {
        self.founded.contains(&link.to)
            && self.covers(link)
            && !legacy::is_objected(self.inventory, link)
    }

    /// Returns whether `link` covers all objects of its source.
    fn covers(&self, link: &Link) -> bool {
        if failpoint::mutant!("backupLinkCoversLaterUploads") {
            return true;
        }
        self.ends.get(&link.from).is_some_and(|last| last.end.position <= link.position)
    }

    /// Returns whether the history of `other` has had the data with which `leaf` ends, and the
    /// cluster of `leaf` has not said that it is running.
    fn is_idle_beside(&self, leaf: Timeline, other: Timeline) -> bool {
        let end = self.ends[&leaf].end;
        let log = self.links.log(leaf);
        let other_past = self.links.past(other);
        let has_same_data = |link: &Link| end.has_data(link.data);

        let was_passed = end.has_data(self.ends[&other].end.check())
            || self
                .links
                .within(&self.links.log(other))
                .any(|link| link.kind == LinkKind::Continues && has_same_data(&link));
        let began_in_other = self.links.within(&log).any(|link| {
            link.kind == LinkKind::Continues
                && has_same_data(&link)
                && other_past.has(link.from, link.position)
        });

        (was_passed || began_in_other) && !self.is_live_beside(&log, &other_past)
    }

    /// Returns whether `log` has a [`Record::Live`] that `other` does not share.
    pub fn is_live_beside(&self, log: &Past, other: &Past) -> bool {
        self.inventory.records.iter().any(|record| match *record {
            Record::Live { timeline, position } => {
                log.has(timeline, position) && !other.has(timeline, position)
            }
            _ => false,
        })
    }

    /// Returns whether an operator has dropped a state of `log`.
    pub fn is_dropped(&self, log: &Past) -> bool {
        self.dropped.iter().any(|(timeline, position)| log.has(*timeline, *position))
    }

    /// Returns the timeline that an operator has promoted last.
    pub fn promoted(&self) -> Option<Timeline> {
        self.promoted
    }

    /// Returns the last object in the log of `timeline`, if that timeline has objects.
    pub fn end(&self, timeline: Timeline) -> Option<Object> {
        self.ends.get(&timeline).copied()
    }

    /// Returns whether `past` has all objects of `timeline`.
    pub fn is_within(&self, timeline: Timeline, past: &Past) -> bool {
        past.has(timeline, self.end(timeline).map_or(0, |last| last.end.position))
    }

    /// Returns the timelines that may have the latest state.
    pub fn tips(&self) -> Vec<Timeline> {
        let tips =
            self.roles.iter().filter(|(_, role)| matches!(role, Role::Current | Role::Rival));
        tips.map(|(timeline, _)| *timeline).collect()
    }

    /// Returns the timelines that have a role, in the order of their last uploads.
    pub fn listed(&self) -> Vec<Timeline> {
        let mut listed: Vec<Timeline> = self.roles.keys().copied().collect();
        listed.sort_by_key(|timeline| self.ends[timeline].uptime_ms);
        listed
    }

    /// Returns the objects of the log that ends with `timeline`.
    pub fn catalog(&self, timeline: Timeline) -> Catalog {
        self.links.log(timeline).catalog(self.inventory)
    }

    /// Returns the timeline that an operator means by `name`. Each election begins a new timeline,
    /// so a name also stands for the only log that continues it.
    pub fn find(&self, name: &str) -> Option<Timeline> {
        let named = names::parse_timeline(name)?;
        if self.roles.contains_key(&named) {
            return Some(named);
        }

        let mut continuing = self.listed();
        continuing.retain(|timeline| self.is_within(named, &self.links.log(*timeline)));
        match continuing[..] {
            [] => self.ends.contains_key(&named).then_some(named),
            [only] => Some(only),
            _ => None,
        }
    }

    /// Returns whether a cluster that has undone the last changes of `tip` has uploaded nothing.
    pub fn has_pending_restore(&self, tip: Timeline) -> bool {
        let is_pending = |link: Link| {
            link.from == tip
                && link.undoes_changes()
                && self.covers(&link)
                && !self.founded.contains(&link.to)
        };
        let position = self.end(tip).map_or(0, |last| last.end.position);

        self.links.iter().any(is_pending)
            || legacy::has_pending_restore(self.inventory, tip, position)
    }

    /// Returns whether a quorum has voided later states of the log of `tip` than it has.
    pub fn lacks_outvoted_changes(&self, tip: Timeline) -> bool {
        let position = self.end(tip).map_or(0, |last| last.end.position);
        let log = self.links.log(tip);

        self.inventory.outvoted.iter().any(|Object { timeline, end, .. }| {
            let is_related =
                log.has(*timeline, end.position) || self.links.log(*timeline).has(tip, position);
            end.position > position && is_related
        })
    }

    /// Returns the tips whose clusters were restored to one of `points`, and have other data since.
    pub fn changed_since_restore_to(&self, points: RangeInclusive<RestorePoint>) -> Vec<Timeline> {
        let mut tips = self.tips();
        tips.retain(|tip| {
            let past = self.links.past(*tip);
            let mut restores: Vec<Link> = self.links.within(&past).collect();
            restores
                .retain(|link| matches!(link.kind, LinkKind::Restores(p) if points.contains(&p)));

            let is_unchanged = restores.iter().any(|link| self.ends[tip].end.has_data(link.data));
            !restores.is_empty() && !is_unchanged
        });
        tips
    }

    /// Returns the records that make `kept` the only tip.
    pub fn promote(&self, kept: Timeline) -> Vec<Promotion> {
        let last = self.promotions().next_back();
        let sequence = last.map_or(1, |last| last.sequence.saturating_add(1));
        let past = self.links.past(kept);

        let others = self.roles.keys().filter(|other| !self.is_within(**other, &past));
        let drop = |dropped: &Timeline| {
            let position = self.ends[dropped].end.position;
            Promotion { sequence, kept, dropped: *dropped, position }
        };
        others.map(drop).collect()
    }

    /// Returns the objects that only the log of `timeline` has, oldest first.
    pub fn exclusive_objects(&self, timeline: Timeline) -> Vec<Object> {
        let others = self.roles.keys().filter(|other| **other != timeline);
        let logs: Vec<Past> = others.map(|other| self.links.log(*other)).collect();

        let mut objects = Vec::from_iter(self.catalog(timeline).objects);
        objects.retain(|o| !logs.iter().any(|log| log.has(o.timeline, o.end.position)));
        objects
    }

    /// Returns the links that lead to no object.
    pub fn dangling_links(&self) -> Vec<Link> {
        self.links.iter().filter(|link| !self.founded.contains(&link.to)).collect()
    }
}
