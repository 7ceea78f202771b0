//! Tells a leader's own uploads from those of a clone of its machine, which leads the same term.

use crate::{Inventory, Object, State, Timeline};
use api::Term;
use std::collections::{BTreeMap, BTreeSet};

/// Number of uploads that are remembered. A listing sees each long before it is forgotten.
const REMEMBERED_MAX: usize = 4096;

/// The uploads that a member has begun as the leader of one term. The store may have even those
/// that have failed.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    pub term: Term,
    /// The [`Object::uptime_ms`] of each upload after `forgotten_ms`, and its end if that is known.
    /// A clone has the same clock, so it may upload its own data in the same millisecond.
    uploads: BTreeSet<(u64, Option<State>)>,
    forgotten_ms: u64,
    /// The first listed object that a clone has uploaded to each of the leader's timelines.
    by_clone: BTreeMap<Timeline, Object>,
}

impl Attempts {
    pub fn new(term: Term, uptime_ms: u64) -> Attempts {
        Attempts { term, forgotten_ms: uptime_ms, ..Attempts::default() }
    }

    /// Records an upload. A snapshot has no `end`, because that is not known when it begins.
    pub fn add(&mut self, uptime_ms: u64, end: Option<State>) {
        self.uploads.insert((uptime_ms, end));
        if self.uploads.len() > REMEMBERED_MAX {
            (self.forgotten_ms, _) = self.uploads.pop_first().expect("the set is not empty");
        }
    }

    /// Records the end of a `snapshot` that has been uploaded.
    pub fn finish_snapshot(&mut self, snapshot: &Object) {
        if self.uploads.remove(&(snapshot.uptime_ms, None)) {
            self.uploads.insert((snapshot.uptime_ms, Some(snapshot.end)));
        }
    }

    /// Keeps a clone's object from the leader's `own` timeline in every later `inventory`. Later
    /// listings skip it, and the rest of the timeline could then pass as proof for a link.
    pub fn keep_evidence(&mut self, own: Option<Timeline>, inventory: &mut Inventory) {
        self.by_clone.retain(|timeline, _| inventory.catalogs.contains_key(timeline));
        self.by_clone.values().for_each(|object| inventory.insert(*object));

        let is_evidence =
            |object: &Object| Some(object.timeline) == own && self.is_by_clone(object);
        if let Some(object) = inventory.objects().find(is_evidence) {
            self.by_clone.entry(object.timeline).or_insert(object);
        }
    }

    /// Returns whether another process has uploaded `object` as the leader of this term.
    pub fn is_by_clone(&self, object: &Object) -> bool {
        if failpoint::mutant!("backupStrangerTrusted") {
            return false;
        }

        let has_begun = |end| self.uploads.contains(&(object.uptime_ms, end));
        let is_own = has_begun(Some(object.end)) || object.is_snapshot() && has_begun(None);
        object.is_by_leader
            && object.timeline.number == self.term.0
            && object.uptime_ms > self.forgotten_ms
            && !is_own
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, Parent, Secret, TimeRange};
    use store::capture::Point;

    fn state(digest: u64) -> State {
        Secret::PUBLIC.name(Point { position: 5, digest, ..Point::default() })
    }

    /// Returns a change file that the leader of term 3 has begun at 100 ms.
    fn changes(fork: u32, end: State) -> Object {
        let cluster_id = api::ClusterId(1);
        Object {
            end,
            timeline: Timeline { is_legacy: false, number: 3, cluster_id, hash: 1, fork },
            time: TimeRange::default(),
            kind: Kind::Changes(Parent::of(state(0))),
            uptime_ms: 100,
            key_id: 0,
            is_encrypted: false,
            is_signed: false,
            is_by_leader: true,
            requires_login: false,
            size: 0,
        }
    }

    #[test]
    fn evidence_of_each_clone_is_kept() {
        let mut attempts = Attempts::new(Term(3), 0);
        attempts.add(100, Some(state(1)));
        let mut own_files = Inventory::default();

        for fork in 0..2 {
            own_files.insert(changes(fork, state(1)));
            let by_clone = changes(fork, state(2));

            let mut listing = own_files.clone();
            listing.insert(by_clone);
            attempts.keep_evidence(Some(by_clone.timeline), &mut listing);
        }
        attempts.keep_evidence(None, &mut own_files);

        assert_eq!(own_files.objects().filter(|object| object.end == state(2)).count(), 2);
    }

    #[test]
    fn uploads_of_a_clone_are_recognized_in_the_same_millisecond() {
        let own = changes(0, state(1));
        let mut attempts = Attempts::new(Term(3), 0);
        attempts.add(100, Some(own.end));

        assert!(!attempts.is_by_clone(&own));
        assert!(attempts.is_by_clone(&Object { end: state(2), ..own }));

        let snapshot = Object { kind: Kind::Snapshot, end: state(3), ..own };
        assert!(attempts.is_by_clone(&snapshot));
        attempts.add(100, None);
        assert!(!attempts.is_by_clone(&snapshot));
        assert!(attempts.is_by_clone(&Object { end: state(2), ..own }));

        attempts.finish_snapshot(&snapshot);
        assert!(!attempts.is_by_clone(&snapshot));
        assert!(attempts.is_by_clone(&Object { end: state(2), ..snapshot }));
    }
}
