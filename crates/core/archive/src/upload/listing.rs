//! Lists as little of the store as an uploader needs, because providers charge for each request.

use super::{Confirmation, Facts};
use crate::clock::StoreClock;
use crate::{Error, Inventory, Link, LinkKind, Links, Now, ObjectStore, Record, Secret, Timeline};
use api::ClusterId;
use std::collections::{BTreeMap, BTreeSet};

/// The part of the store that an uploader needs to see.
#[derive(Clone, Debug)]
pub struct ListRequest {
    pub(super) cluster_id: ClusterId,
    pub(super) buffer_start: u64,
    /// Where each timeline ended in the last listing, or `None` if this is the first.
    pub(super) ends: Option<BTreeMap<Timeline, u64>>,
    /// For some timelines, the position below which their change files are known or irrelevant.
    pub(super) floors: BTreeMap<Timeline, u64>,
    /// For a leader, a number that selects one finished timeline, to see whether it has grown.
    pub(super) turn: Option<usize>,
    /// If the store's clock must be read, a number that names the probe object.
    pub(super) probe: Option<u32>,
}

/// The response to a [`ListRequest`].
pub struct Listing {
    pub(super) started: Now,
    pub(super) inventory: Inventory,
    /// The lowest position from which the change files of each timeline were listed.
    pub(super) floors: BTreeMap<Timeline, u64>,
    /// The result of a read after the listing. Objects beyond it cannot be from this cluster.
    pub(super) confirmation: Confirmation,
    pub(super) facts: Facts,
    pub(super) secret: Secret,
    pub(super) clock: Option<StoreClock>,
}

api::debug_without_secrets!(Listing { started, inventory, floors, confirmation, facts, clock });

impl ListRequest {
    /// Lists all records, marks and snapshots, and the recent change files. Also returns
    /// [`Listing::floors`].
    pub(super) fn run(
        &self,
        store: &dyn ObjectStore,
    ) -> Result<(Inventory, BTreeMap<Timeline, u64>), Error> {
        let mut inventory = Inventory::load_snapshots(store)?;

        let mut timelines = match &self.ends {
            Some(ends) => ends.keys().copied().collect(),
            None => Inventory::find_directories(store)?,
        };
        timelines.extend(inventory.timelines());
        for timeline in timelines.iter().filter(|timeline| timeline.is_legacy) {
            inventory.add_legacy_outline(store, *timeline)?;
        }

        let floors = self.floors(&inventory, timelines);
        for (timeline, floor) in &floors {
            inventory.add_changes(store, *timeline, *floor)?;
        }
        Ok((inventory, floors))
    }

    /// Returns the timelines whose change files must be listed, and from which position.
    fn floors(&self, outline: &Inventory, all: BTreeSet<Timeline>) -> BTreeMap<Timeline, u64> {
        let links = Links::of(outline);
        let mut floors = BTreeMap::new();
        let mut finished = Vec::new();

        // The history before a snapshot matters to neither the latest state nor its retention.
        let mut settled = BTreeSet::new();
        for (timeline, catalog) in &outline.catalogs {
            if catalog.snapshots().next().is_some() {
                settled.extend(links.past(*timeline).0.into_keys().filter(|t| t != timeline));
            }
        }

        for timeline in all {
            let buffer_start =
                if timeline.cluster_id == self.cluster_id { self.buffer_start } else { u64::MAX };
            let catalog = outline.catalogs.get(&timeline);
            let newest = catalog.and_then(|catalog| catalog.snapshots().next_back());
            let known = self.floors.get(&timeline).copied();
            let floor = known.unwrap_or(newest.map_or(0, |s| s.end.position).min(buffer_start));

            let needed_from = if settled.contains(&timeline) { buffer_start } else { floor };
            let known_end = self.ends.as_ref().and_then(|ends| ends.get(&timeline));
            match last_position(outline, &links, timeline) {
                Some(last) if last < needed_from && known_end <= Some(&last) => {
                    finished.push((timeline, last + 1));

                    // The cluster that a restore has replaced is the most likely one to go on.
                    let is_restore = |link: Link| matches!(link.kind, LinkKind::Restores(_));
                    let mut outgoing = links.iter().filter(|link| link.from == timeline);
                    if self.turn.is_some() && outgoing.any(is_restore) {
                        floors.insert(timeline, last + 1);
                    }
                }
                _ => {
                    floors.insert(timeline, floor);
                }
            }
        }

        // A cluster that writes beyond a link says so, unless it is lost before it notices.
        if self.ends.is_none() {
            floors.extend(finished);
        } else if let Some(turn) = self.turn
            && !finished.is_empty()
        {
            floors.extend([finished[turn % finished.len()]]);
        }
        floors
    }
}

/// Returns the position up to which links cover `timeline`, unless it is known to go further.
fn last_position(outline: &Inventory, links: &Links, timeline: Timeline) -> Option<u64> {
    // Release 0.1.0 does not know about links, and may still be writing.
    if timeline.is_legacy {
        return None;
    }
    let covered =
        links.iter().filter(|link| link.from == timeline).map(|link| link.position).max()?;

    let tip = outline.catalogs.get(&timeline).and_then(|catalog| catalog.tip());
    let is_live = outline.records.iter().any(|record| {
        matches!(*record, Record::Live { timeline: t, position } if t == timeline && position > covered)
    });
    let has_grown = is_live || tip.is_some_and(|tip| tip.end.position > covered);
    (!has_grown).then_some(covered)
}
