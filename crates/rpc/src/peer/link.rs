//! One peer as everything that talks to it sees it: addresses, whether it is active, counters.

use super::check::{CLUSTER_ID_MISMATCH, hex};
use super::metrics::Meter;
use super::transport::Shared;
use super::url::{Picker, Url};
use api::raft::MessageType;
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A peer, or a remote that is only answered.
pub(crate) struct Link {
    pub id: u64,
    pub shared: Arc<Shared>,
    pub picker: Picker,
    pub meter: Arc<Meter>,
    /// Since when it is active.
    since: Mutex<Option<Instant>>,
    /// Whether the last message was dropped for want of room: said once, not for each message.
    dropping: AtomicBool,
    /// Whether it is of another cluster or version: said once, too.
    mismatched: AtomicBool,
}

impl Link {
    pub fn new(shared: Arc<Shared>, id: u64, urls: Vec<Url>) -> Arc<Link> {
        let meter = shared.meters.of(id);
        let picker = Picker::new(urls);
        let (since, dropping, mismatched) = (Mutex::default(), AtomicBool::default(), AtomicBool::default());
        Arc::new(Link { id, shared, picker, meter, since, dropping, mismatched })
    }

    pub fn active_since(&self) -> Option<Instant> {
        *self.since.lock()
    }

    /// A stream attached, was dialled or brought something, or a POST succeeded.
    pub fn activate(&self) {
        let mut since = self.since.lock();
        if since.is_none() {
            *since = Some(Instant::now());
            self.meter.active.up();
            tracing::info!(peer_id = %hex(self.id), "peer became active");
        }
    }

    /// A dial, read or write failed.
    pub fn deactivate(&self, action: &str, source: &str, why: impl fmt::Display) {
        let error = format!("failed to {action} {} on {source} ({why})", hex(self.id));
        if self.since.lock().take().is_some() {
            self.meter.active.down();
            self.meter.disconnected.up();
            tracing::warn!(peer_id = %hex(self.id), error, "peer became inactive (message send to peer failed)");
        } else {
            tracing::debug!(peer_id = %hex(self.id), error, "peer deactivated again");
        }
    }

    /// The peer takes nothing from this member: it is of another cluster, or its version is too far away.
    pub fn mismatched(&self, error: &str) {
        if self.mismatched.swap(true, Ordering::Relaxed) {
            return;
        }
        let reason = if error == CLUSTER_ID_MISMATCH { error } else { "server version incompatibility" };
        tracing::warn!(
            remote_peer_id = hex(self.id),
            local_member_id = self.shared.local_id(),
            local_member_cluster_id = hex(self.shared.identity.cluster),
            error,
            "request sent was ignored by remote peer due to {reason}"
        );
    }

    /// The peer goes; its gauge must not stay.
    pub fn forget(&self) {
        if self.since.lock().take().is_some() {
            self.meter.active.down();
        }
    }

    /// A message found no room.
    pub fn dropped(&self, message_type: MessageType) {
        self.meter.sent_failures.up();
        if !self.dropping.swap(true, Ordering::Relaxed) {
            let active = self.active_since().is_some();
            tracing::warn!(
                ?message_type,
                local_member_id = self.shared.local_id(),
                from = self.shared.local_id(),
                remote_peer_id = %hex(self.id),
                remote_peer_active = active,
                "dropped internal Raft message since sending buffer is full"
            );
        }
    }

    pub fn queued(&self) {
        if self.dropping.load(Ordering::Relaxed) {
            self.dropping.store(false, Ordering::Relaxed);
        }
    }
}
