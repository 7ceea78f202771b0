//! A lock-free slot for the latest applied state, with one writer and any number of readers.

use super::applied::Applied;
use std::ops::Deref;
use std::sync::Arc;

#[cfg(not(feature = "interleavings"))]
type Slot = arc_swap::ArcSwap<Applied>;
/// The interleaving tests (docs/internals/testing.md) cannot instrument `ArcSwap`, so they use a
/// mutex. A swap is then one atomic step with a scheduling point on each side.
#[cfg(feature = "interleavings")]
type Slot = shuttle::sync::Mutex<Arc<Applied>>;

/// The newest published state.
#[derive(Debug)]
pub struct Published(Slot);

#[cfg(not(feature = "interleavings"))]
impl Published {
    /// Creates a slot with an initial state.
    pub fn new(applied: Arc<Applied>) -> Published {
        Published(Slot::from(applied))
    }

    /// Publishes a new state. The previous one stays alive as long as a reader holds it.
    pub fn publish(&self, applied: Arc<Applied>) {
        self.0.store(applied);
    }

    /// Returns an owned reference to the latest state.
    pub fn load_full(&self) -> Arc<Applied> {
        self.0.load_full()
    }

    /// Returns a short-lived guard for the latest state. Cheaper than [`Published::load_full`] as
    /// long as few guards are held at a time.
    pub fn load(&self) -> impl Deref<Target = Arc<Applied>> + use<> {
        self.0.load()
    }
}

#[cfg(feature = "interleavings")]
impl Published {
    /// Creates a slot with an initial state.
    pub fn new(applied: Arc<Applied>) -> Published {
        Published(Slot::new(applied))
    }

    /// Publishes a new state. The previous one stays alive as long as a reader holds it.
    pub fn publish(&self, applied: Arc<Applied>) {
        let before = std::mem::replace(
            &mut *self.0.lock().expect("published state mutex poisoned"),
            applied,
        );
        // Drop the old state after unlocking, because releasing its backend view takes another
        // lock.
        drop(before);
    }

    /// Returns an owned reference to the latest state.
    pub fn load_full(&self) -> Arc<Applied> {
        self.0.lock().expect("published state mutex poisoned").clone()
    }

    /// Returns a short-lived guard for the latest state.
    pub fn load(&self) -> impl Deref<Target = Arc<Applied>> + use<> {
        Box::new(self.load_full())
    }
}
