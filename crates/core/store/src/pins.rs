//! Keeps a range response readable if its revision is compacted while it is being sent.
//!
//! Such a response normally reads each of its parts from the latest state, so a slow client holds
//! back nothing. Only when a compaction passes its revision does it get the last state before that
//! compaction. That state keeps the backend from reusing pages, so it is released after a while.

use crate::Applied;
use api::Revision;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

/// How long a response stays readable after its revision was compacted, in milliseconds. This is
/// kube-apiserver's default request timeout.
const PIN_MS: u64 = 60_000;

/// A reader's claim on one revision. Dropping its last clone releases the claim.
#[derive(Clone, Debug)]
pub struct StatePin(Arc<Slot>);

#[derive(Debug)]
struct Slot {
    revision: Revision,
    state: Mutex<Option<Arc<Applied>>>,
}

impl Slot {
    fn state(&self) -> MutexGuard<'_, Option<Arc<Applied>>> {
        self.state.lock().expect("pinned state mutex poisoned")
    }
}

impl PartialEq for StatePin {
    fn eq(&self, other: &StatePin) -> bool {
        self.0.revision == other.0.revision
    }
}

impl StatePin {
    pub(crate) fn new(revision: Revision) -> StatePin {
        StatePin(Arc::new(Slot { revision, state: Mutex::default() }))
    }

    /// Returns the state to read instead of the latest one, if the revision has been compacted.
    pub(crate) fn state(&self) -> Option<Arc<Applied>> {
        self.0.state().clone()
    }
}

/// The pins of all responses that are being sent.
#[derive(Debug, Default)]
pub struct StatePins {
    /// Each pin, with the time at which its state is released if it has one.
    slots: Vec<(Weak<Slot>, Option<u64>)>,
}

impl StatePins {
    /// Starts tracking `pin`, whose response was begun in the state `read`.
    pub fn register(&mut self, now_ms: u64, pin: &StatePin, read: &Arc<Applied>, latest: &Applied) {
        self.slots.push((Arc::downgrade(&pin.0), None));
        self.before_publish(now_ms, read, latest);
    }

    /// Gives `old` to the pins whose revision is compacted in `new`, and releases expired ones.
    /// Call it before `new` becomes visible to readers.
    pub fn before_publish(&mut self, now_ms: u64, old: &Arc<Applied>, new: &Applied) {
        self.slots.retain_mut(|(slot, until_ms)| {
            let Some(slot) = slot.upgrade() else { return false };
            if until_ms.is_some_and(|until_ms| now_ms >= until_ms) {
                *slot.state() = None;
                return false;
            }
            if until_ms.is_none() && slot.revision < new.compact_revision {
                (*slot.state(), *until_ms) = (Some(old.clone()), Some(now_ms + PIN_MS));
            }
            true
        });
    }
}
