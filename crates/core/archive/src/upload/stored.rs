//! What an uploader knows about the stored objects of its own raft log.

use super::Listing;
use crate::{Catalog, Kind, Object, Plan, Secret, State, Timeline};
use std::collections::BTreeSet;

/// The usable snapshots, the marks and the recent change files of one raft log.
#[derive(Debug, Default)]
pub(super) struct Stored {
    /// The IDs of the uploader's keys and of its secret.
    keys: (u32, u32),
    catalog: Catalog,
    /// The newest object that a restore with the uploader's keys reaches.
    restorable: Option<Object>,
    /// The position of the newest stored object, which may be unusable.
    listed_end: u64,
    /// Objects uploaded since the running listing began, which it may have missed.
    unlisted: Vec<Object>,
    /// Listed objects that are known to be damaged.
    damaged: BTreeSet<Object>,
    /// The position of the last state that may be another cluster's.
    doubted: u64,
}

impl Stored {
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

    /// Returns whether an object with the uploader's keys leads to exactly `state`.
    pub fn leads_to(&self, state: State) -> bool {
        let mut objects = self.catalog.objects.iter().rev();
        objects.any(|object| {
            let has_contents = object.kind != Kind::Mark && self.has_own_keys(object);
            has_contents
                && object.end.position == state.position
                && object.end.has_data(state.check())
        })
    }

    /// Returns the position up to which the changes after `position` need no upload, because the
    /// store has them or they precede all snapshots.
    pub fn covered_from(&self, position: u64) -> u64 {
        let oldest_snapshot = self.catalog.snapshots().next().map_or(0, |s| s.end.position);
        self.catalog.covered_from(position.max(oldest_snapshot))
    }

    /// Returns the first position after `position` at which a change file starts.
    pub fn next_start(&self, position: u64) -> Option<u64> {
        self.catalog.next_start(position)
    }

    /// Returns whether a mark says until when `state` was the latest one.
    pub fn has_timed_mark(&self, state: State) -> bool {
        let mut marks = self.catalog.objects.iter().filter(|object| object.kind == Kind::Mark);
        marks.any(|mark| mark.end == state && mark.time.earliest_ms > 0)
    }

    /// Forgets the marks of `timeline` that a new one at `position` makes redundant, and returns
    /// them. One from before the newest snapshot stays, because a gap may follow it.
    pub fn take_marks(&mut self, timeline: Timeline, position: u64) -> Vec<Object> {
        let newest = self.catalog.snapshots().next_back().map_or(0, |s| s.end.position);

        let is_outdated = |object: &Object| {
            let is_own_mark = object.kind == Kind::Mark && object.timeline == timeline;
            is_own_mark && (newest..=position).contains(&object.end.position)
        };
        self.catalog.objects.extract_if(.., is_outdated).collect()
    }

    /// Adds an object that this process has uploaded.
    pub fn insert(&mut self, object: Object) {
        self.damaged.remove(&object);
        self.unlisted.push(object);
        self.catalog.objects.insert(object);
        self.listed_end = self.listed_end.max(object.end.position);

        self.catalog.truncate_at_fork();
        self.update_restorable();
    }

    /// Notes that the unknown ones among the listed `states` may be another cluster's.
    pub fn doubt_unknown(&mut self, states: impl Iterator<Item = State>) {
        let known: BTreeSet<State> = self.catalog.objects.iter().map(|object| object.end).collect();
        let unknown = states.filter(|state| !known.contains(state));
        self.doubted = unknown.map(|state| state.position).fold(self.doubted, u64::max);
    }

    /// Returns whether such a state follows the newest snapshot. A restore may then fail.
    pub fn has_doubt(&self) -> bool {
        self.catalog.snapshots().next_back().is_some_and(|last| last.end.position < self.doubted)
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

    /// Adds to `listing` the known objects that it cannot contain: the change files that it has
    /// skipped, and the objects that were uploaded while it ran. Returns the listed objects whose
    /// size has changed.
    pub fn complete(&mut self, listing: &mut Listing) -> Vec<Object> {
        let Listing { inventory, floors, .. } = listing;
        let resized = inventory.objects().filter(|object| self.has_other_size(object)).collect();

        let timelines = inventory.timelines();
        let is_skipped = |object: &&Object| match floors.get(&object.timeline) {
            Some(floor) => object.end.position < *floor,
            None => timelines.contains(&object.timeline),
        };
        let files = self.catalog.objects.iter().filter(|object| object.start().is_some());
        for object in files.filter(is_skipped).copied().chain(self.unlisted.drain(..)) {
            inventory.insert(object);
        }
        resized
    }

    /// Replaces what is known with the listed `catalog`.
    ///
    /// A leader ignores objects with other keys or another secret, so that it uploads a snapshot.
    pub fn replace(&mut self, mut catalog: Catalog, key_id: u32, secret: Secret, is_leader: bool) {
        self.keys = (key_id, secret.id());
        self.listed_end = catalog.tip().map_or(0, |tip| tip.end.position);

        // A restore refuses to pass a fork, so only a later snapshot makes the backup usable again.
        catalog.truncate_at_fork();

        self.damaged.retain(|object| catalog.objects.contains(object));
        catalog.objects.retain(|object| {
            let has_usable_keys = self.has_own_keys(object) || !is_leader;
            has_usable_keys && !self.damaged.contains(object)
        });

        self.catalog = catalog;
        self.update_restorable();
    }

    fn has_own_keys(&self, object: &Object) -> bool {
        let (key_id, secret) = self.keys;
        let mut has_own_key = object.key_id == key_id || object.kind == Kind::Mark;
        if failpoint::mutant!("backupKeyChangeIgnored") {
            has_own_key = true;
        }

        has_own_key && object.end.secret() == secret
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
        let plan = self.plan().filter(|plan| self.has_own_keys(&plan.snapshot));
        self.restorable = plan.as_ref().map(Plan::last);
    }
}
