//! Tells a leader's own uploads from those of a clone of its machine, which leads the same term.

use crate::{Inventory, Object, Timeline};
use api::Term;
use std::collections::BTreeSet;

/// Number of uploads that are remembered. A listing sees each long before it is forgotten.
const REMEMBERED_MAX: usize = 4096;

/// The uploads that a member has begun as the leader of one term. The store may have even those
/// that have failed.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    pub term: Term,
    /// The [`Object::uptime_ms`] of each upload after `forgotten_ms`.
    uptimes: BTreeSet<u64>,
    forgotten_ms: u64,
    /// The first listed object that a clone has uploaded.
    by_clone: Option<Object>,
}

impl Attempts {
    pub fn new(term: Term, uptime_ms: u64) -> Attempts {
        Attempts { term, forgotten_ms: uptime_ms, ..Attempts::default() }
    }

    pub fn add(&mut self, uptime_ms: u64) {
        self.uptimes.insert(uptime_ms);
        if self.uptimes.len() > REMEMBERED_MAX {
            self.forgotten_ms = self.uptimes.pop_first().expect("the set is not empty");
        }
    }

    /// Keeps a clone's object from the leader's `own` timeline in every later `inventory`. Later
    /// listings skip it, and the rest of the timeline could then pass as proof for a link.
    pub fn keep_evidence(&mut self, own: Option<Timeline>, inventory: &mut Inventory) {
        self.by_clone.take_if(|object| !inventory.catalogs.contains_key(&object.timeline));

        if let Some(object) = self.by_clone {
            return inventory.insert(object);
        }
        let mut objects = inventory.objects().filter(|object| Some(object.timeline) == own);
        self.by_clone = objects.find(|object| self.is_by_clone(object));
    }

    /// Returns whether another process has uploaded `object` as the leader of this term.
    pub fn is_by_clone(&self, object: &Object) -> bool {
        if failpoint::mutant!("backupStrangerTrusted") {
            return false;
        }

        object.is_by_leader
            && object.timeline.number == self.term.0
            && object.uptime_ms > self.forgotten_ms
            && !self.uptimes.contains(&object.uptime_ms)
    }
}
