//! The latest applied state, which the core publishes and all threads read.

use crate::runtime::process::clock::Clock;
use api::Revision;
use parking_lot::Mutex;
use std::ops::Deref;
use std::sync::Arc;
use store::{Applied, Published, StatePin, StatePins};
use tokio::sync::watch;

/// The applied state that readers see.
pub struct AppliedState {
    state: Published,
    pins: Mutex<StatePins>,
    clock: Clock,
    /// The compact revision of `state`.
    compacted: watch::Sender<Revision>,
    /// Signaled after publishing a state in which users or roles have changed, or auth was enabled
    /// or disabled.
    auth_changed: watch::Sender<()>,
}

impl Deref for AppliedState {
    type Target = Published;

    fn deref(&self) -> &Published {
        &self.state
    }
}

impl AppliedState {
    pub fn new(applied: Arc<Applied>, quota_bytes: i64, clock: Clock) -> AppliedState {
        AppliedState {
            compacted: watch::Sender::new(applied.compact_revision()),
            state: Published::new(applied),
            pins: Mutex::new(StatePins::new(quota_bytes)),
            clock,
            auth_changed: watch::Sender::new(()),
        }
    }

    /// Returns the cluster and storage versions that `GET /version` reports.
    pub fn versions(&self) -> (String, String) {
        let applied = self.load();
        let or_else = |version: Option<&str>, unknown: &str| version.unwrap_or(unknown).to_owned();

        let cluster = or_else(applied.cluster_version(), "not_decided");
        let storage = or_else(applied.storage_version(), "unknown");
        (cluster, storage)
    }

    /// Returns a receiver that is notified when users or roles change, or auth is enabled or
    /// disabled.
    pub fn watch_auth(&self) -> watch::Receiver<()> {
        self.auth_changed.subscribe()
    }

    /// Returns a receiver of the compact revision.
    pub fn compactions(&self) -> watch::Receiver<Revision> {
        self.compacted.subscribe()
    }

    /// Keeps the revision of a response that was begun in the state `read` readable.
    pub fn register(&self, pin: &StatePin, read: &Arc<Applied>) {
        let mut pins = self.pins.lock();
        pins.register(self.clock.now_ms(), pin, read, &self.state.load());
    }

    /// Makes `applied` the state that all threads read. Unlike [`Published::publish`], which this
    /// method hides, it also serves the pins and notifies the receivers.
    pub fn publish(&self, applied: Arc<Applied>) {
        let version = |applied: &Applied| (applied.auth().is_enabled(), applied.auth().revision());
        let auth_changed = version(&self.state.load()) != version(&applied);
        let compact_revision = applied.compact_revision();
        let was_compacted = compact_revision != self.state.load().compact_revision();

        let mut pins = self.pins.lock();
        pins.before_publish(self.clock.now_ms(), &self.state.load(), &applied);
        self.state.publish(applied);
        let expired_pins = pins.take_expired();
        drop(pins);

        for _ in 0..expired_pins {
            metrics::Limit::PinnedPages.report();
        }
        if was_compacted {
            self.compacted.send_replace(compact_revision);
        }
        if auth_changed {
            self.auth_changed.send_replace(());
        }
    }
}
