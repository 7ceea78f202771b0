//! Keeps a range response readable if its revision is compacted while it is being sent.
//!
//! Such a response normally reads each of its parts from the latest state, so a slow client holds
//! back nothing. Only when a compaction passes its revision does it get the last state before that
//! compaction. That state keeps the backend from reusing pages, so the server reads the unsent part
//! into memory at once if it can. Otherwise the state is released, and the response fails, after
//! five minutes or once writes have used half of the remaining quota.

use crate::state::Applied;
use api::Revision;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

/// How long a response stays readable after its revision was compacted, in milliseconds.
const PIN_MS: u64 = 300_000;
/// Bytes by which the backend may always grow while a state is pinned, even beyond the quota.
const GROWTH_MIN_BYTES: u64 = 64 << 20;

/// A reader's hold on one revision. Dropping its last clone releases the revision.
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

    /// Returns the revision that the pin keeps readable.
    pub fn revision(&self) -> Revision {
        self.0.revision
    }

    /// Returns the state to read instead of the latest one, if the revision has been compacted.
    pub(crate) fn state(&self) -> Option<Arc<Applied>> {
        self.0.state().clone()
    }
}

/// When a pinned state is released.
#[derive(Clone, Copy, Debug)]
struct Expiry {
    at_ms: u64,
    /// Limit on the backend's pages that are in use or that the state keeps from being reused.
    occupied_bytes: u64,
}

/// The pins of all responses that are being sent.
#[derive(Debug)]
pub struct StatePins {
    quota_bytes: u64,
    /// Number of pins that have expired since [`StatePins::take_expired`].
    expired: usize,
    /// Each pin, with the expiry of its state if it has one.
    slots: Vec<(Weak<Slot>, Option<Expiry>)>,
}

impl StatePins {
    /// Creates an empty set for a backend with the given quota. A negative quota is unlimited.
    pub fn new(quota_bytes: i64) -> StatePins {
        StatePins {
            quota_bytes: quota_bytes.try_into().unwrap_or(u64::MAX),
            expired: 0,
            slots: Vec::new(),
        }
    }

    /// Starts tracking `pin`, whose response was begun in the state `read`.
    pub fn register(&mut self, now_ms: u64, pin: &StatePin, read: &Arc<Applied>, latest: &Applied) {
        self.slots.push((Arc::downgrade(&pin.0), None));
        self.before_publish(now_ms, read, latest);
    }

    /// Returns the number of pins that have expired since the last call.
    pub fn take_expired(&mut self) -> usize {
        std::mem::take(&mut self.expired)
    }

    /// Gives `old` to the pins whose revision is compacted in `new`, and releases expired ones.
    /// Call it before `new` becomes visible to readers.
    pub fn before_publish(&mut self, now_ms: u64, old: &Arc<Applied>, new: &Applied) {
        self.slots.retain_mut(|(slot, expiry)| {
            let Some(slot) = slot.upgrade() else { return false };

            if expiry.is_none() && slot.revision < new.compact_revision {
                let occupied = old.backend.view.occupied_bytes();
                let free = self.quota_bytes.saturating_sub(occupied);
                let growth = (free / 2).max(GROWTH_MIN_BYTES);
                *expiry =
                    Some(Expiry { at_ms: now_ms + PIN_MS, occupied_bytes: occupied + growth });
                *slot.state() = Some(old.clone());
            }

            let Some(expiry) = expiry else { return true };
            let is_expired = |state: &mut Arc<Applied>| {
                now_ms >= expiry.at_ms
                    || state.backend.view.occupied_bytes() > expiry.occupied_bytes
            };
            let mut state = slot.state();
            let released = state.take_if(is_expired);
            self.expired += usize::from(released.is_some());
            released.is_none()
        });
    }
}
