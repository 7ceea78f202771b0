//! What an uploader knows about the objects in its timeline.

use super::Listing;
use crate::{Catalog, Kind, Link, Object, Plan, Timeline};
use std::collections::BTreeSet;

/// The usable snapshots, the marks and the recent change files of one timeline.
#[derive(Debug, Default)]
pub(super) struct Stored {
    timeline: Option<Timeline>,
    /// The ID of the uploader's keys.
    key_id: u32,
    catalog: Catalog,
    /// The newest object that a restore with the uploader's keys reaches.
    restorable: Option<Object>,
    /// The position of the newest listed object, which may be unusable.
    listed_end: u64,
    /// Where the previous timeline of the same history ends, if there is one.
    predecessor_end: Option<Link>,
    /// Objects uploaded since the running listing began, which it may have missed.
    unlisted: Vec<Object>,
    /// Listed objects that are known to be damaged.
    damaged: BTreeSet<Object>,
}

/// Returns where the previous timeline with the history of `timeline` ends, if there is one.
fn predecessor_end(timeline: Timeline, listing: &Listing) -> Option<Link> {
    let successions = listing.inventory.successions();
    let continued = successions.filter(|s| s.successor == timeline && s.is_same_history);
    let ends = continued.filter_map(|s| listing.inventory.point_at(s.predecessor, s.position));
    ends.map(Link::to).max()
}

impl Stored {
    pub fn new(key_id: u32) -> Stored {
        Stored { key_id, ..Stored::default() }
    }

    pub fn len(&self) -> usize {
        self.catalog.objects.len()
    }

    pub fn restorable(&self) -> Option<Object> {
        self.restorable
    }

    /// Returns whether the store has later objects than the restorable ones. A restore of the
    /// latest state then fails.
    pub fn has_stranded_objects(&self) -> bool {
        let end = self.catalog.tip().map_or(0, |tip| tip.end.position).max(self.listed_end);
        self.restorable.is_some_and(|restorable| restorable.end.position < end)
    }

    /// Returns the objects that a restore of the latest state reads.
    pub fn plan(&self) -> Option<Plan> {
        self.catalog.newest_plan()
    }

    /// Returns the position of the oldest state that change files can continue.
    fn base(&self) -> Option<u64> {
        let oldest_snapshot = self.catalog.snapshots().next().map(|s| s.end.position);
        self.predecessor_end.map(|end| end.position).into_iter().chain(oldest_snapshot).min()
    }

    /// Returns whether there is a state that change files can continue.
    pub fn has_base(&self) -> bool {
        self.base().is_some()
    }

    /// Returns the position up to which the changes after `position` need no upload.
    pub fn covered_from(&self, position: u64) -> u64 {
        self.catalog.covered_from(position.max(self.base().unwrap_or(0)))
    }

    /// Returns the first position after `position` at which a change file starts.
    pub fn next_start(&self, position: u64) -> Option<u64> {
        self.catalog.next_start(position)
    }

    /// Returns the fingerprint that the store has for `position`, or 0.
    pub fn fingerprint_at(&self, position: u64) -> u64 {
        let ends = self.catalog.objects.iter().map(|object| Link::to(object.end));
        let known = ends.chain(self.predecessor_end);
        known.filter(|end| end.position == position).map(|end| end.fingerprint).max().unwrap_or(0)
    }

    /// Forgets the marks that a new one at `position` makes redundant, and returns them. One from
    /// before the newest snapshot stays, because a gap may follow it.
    pub fn take_marks(&mut self, position: u64) -> Vec<Object> {
        let newest = self.catalog.snapshots().next_back().map_or(0, |s| s.end.position);

        let is_outdated =
            |o: &Object| o.kind == Kind::Mark && (newest..=position).contains(&o.end.position);
        self.catalog.objects.extract_if(.., is_outdated).collect()
    }

    /// Adds an object that this process has uploaded.
    pub fn insert(&mut self, object: Object) {
        assert_eq!(Some(object.timeline), self.timeline, "the object is of another timeline");

        self.damaged.remove(&object);
        self.unlisted.push(object);
        self.catalog.objects.insert(object);
        self.update_restorable();
    }

    /// Stops counting on `object`. Returns whether the latest state depended on it.
    pub fn remove_damaged(&mut self, object: Object) -> bool {
        let was_needed = self.plan().is_some_and(|plan| plan.objects().contains(&object));

        self.damaged.insert(object);
        self.catalog.objects.remove(&object);
        self.update_restorable();
        was_needed
    }

    /// Forgets the change files that neither the newest snapshot nor the buffer needs.
    pub fn trim(&mut self, buffer_start: u64) {
        let Some(newest) = self.catalog.snapshots().next_back() else { return };

        let needed = newest.end.position.min(buffer_start);
        self.catalog.objects.retain(|o| o.start().is_none() || o.end.position >= needed);
    }

    pub fn begin_listing(&mut self) {
        self.unlisted.clear();
    }

    /// Replaces what is known with the objects of `timeline` in `listing`. Returns those whose size
    /// has changed.
    ///
    /// A leader ignores objects with other keys, so that it uploads a snapshot after a key change.
    pub fn replace(
        &mut self,
        timeline: Option<Timeline>,
        listing: &Listing,
        is_leader: bool,
    ) -> Vec<Object> {
        if timeline != self.timeline {
            *self = Stored { timeline, ..Stored::new(self.key_id) };
        }
        let Some(timeline) = timeline else { return Vec::new() };

        self.predecessor_end = predecessor_end(timeline, listing);

        // Note what the store has, before anything is added or left out.
        let mut catalog = listing.inventory.catalogs.get(&timeline).cloned().unwrap_or_default();
        self.listed_end = catalog.tip().map_or(0, |tip| tip.end.position);
        let resized = catalog.objects.iter().filter(|object| self.has_other_size(object));
        let resized = resized.copied().collect();

        let first_listed = listing.request.first_position(timeline, &catalog);
        self.add_unlisted(&mut catalog, first_listed);
        self.remove_unusable(&mut catalog, is_leader);

        self.catalog = catalog;
        self.update_restorable();
        resized
    }

    /// Adds the known objects that a listing cannot contain to its `catalog`: the change files
    /// before position `first_listed`, and the objects that were uploaded while it ran.
    fn add_unlisted(&mut self, catalog: &mut Catalog, first_listed: u64) {
        let is_skipped = |o: &&Object| o.start().is_some() && o.end.position < first_listed;
        catalog.objects.extend(self.catalog.objects.iter().filter(is_skipped));
        catalog.objects.extend(self.unlisted.drain(..));
    }

    /// Removes the objects that a restore cannot use from `catalog`.
    fn remove_unusable(&mut self, catalog: &mut Catalog, is_leader: bool) {
        // A restore refuses to pass a fork, so only a later snapshot makes the backup usable again.
        catalog.truncate_at_fork();

        self.damaged.retain(|object| catalog.objects.contains(object));
        catalog.objects.retain(|object| {
            let has_usable_key = self.has_own_key(object) || !is_leader;
            has_usable_key && !self.damaged.contains(object)
        });
    }

    fn has_own_key(&self, object: &Object) -> bool {
        if failpoint::mutant!("backupKeyChangeIgnored") {
            return true;
        }
        object.key_id == self.key_id || object.kind == Kind::Mark
    }

    /// Returns whether an object with the name of `listed` is known with another size, or if it
    /// was emptied before this process saw it. Only marks are uploaded empty.
    fn has_other_size(&self, listed: &Object) -> bool {
        if listed.size == 0 && listed.kind != Kind::Mark {
            return true;
        }

        let same_name = Object { size: 0, ..*listed }..=Object { size: u64::MAX, ..*listed };
        self.catalog.objects.range(same_name).any(|known| known.size != listed.size)
    }

    fn update_restorable(&mut self) {
        let plan = self.plan().filter(|plan| self.has_own_key(&plan.snapshot));
        self.restorable = plan.as_ref().map(Plan::last);
    }
}
