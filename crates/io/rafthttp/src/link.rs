//! Per-peer state shared by the transport's tasks: URLs, activity status and counters.

use crate::check::{CLUSTER_ID_MISMATCH, hex};
use crate::meters::Meter;
use crate::transport::Shared;
use crate::url::{Url, UrlPicker};
use api::MemberId;
use api::raft::MessageType;
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// The state of a peer, or of a remote, which is a sender that the local member list does not
/// contain yet.
pub(crate) struct Link {
    pub id: MemberId,
    pub shared: Arc<Shared>,
    pub picker: UrlPicker,
    pub meter: Arc<Meter>,
    /// When the peer became active, or `None` while it is inactive.
    active_since: Mutex<Option<Instant>>,
    streams: Mutex<Streams>,
    /// Whether the last message was dropped because its queue was full. Used to log once per series
    /// of drops.
    dropping: AtomicBool,
    /// Whether a cluster ID or version mismatch has already been logged.
    mismatched: AtomicBool,
}

/// The streams in both directions.
#[derive(Default)]
struct Streams {
    open: usize,
    /// Whether a stream has opened since the last failed dial. Closed streams alone do not show
    /// that the peer is gone, because a proxy or a firewall can reset all connections of a healthy
    /// one.
    may_reopen: bool,
}

impl Streams {
    fn is_disconnected(&self) -> bool {
        self.open == 0 && !self.may_reopen
    }
}

impl Link {
    pub fn new(shared: Arc<Shared>, id: MemberId, urls: Vec<Url>) -> Arc<Link> {
        let meter = shared.meters.for_peer(id);
        let picker = UrlPicker::new(urls);
        Arc::new(Link {
            id,
            shared,
            picker,
            meter,
            active_since: Mutex::default(),
            streams: Mutex::default(),
            dropping: AtomicBool::default(),
            mismatched: AtomicBool::default(),
        })
    }

    pub fn active_since(&self) -> Option<Instant> {
        *self.active_since.lock()
    }

    /// Marks the peer as active. Called when a stream is attached, is dialed or delivers data, and
    /// when a POST succeeds.
    pub fn activate(&self) {
        let mut active_since = self.active_since.lock();
        if active_since.is_none() {
            *active_since = Some(Instant::now());
            self.meter.active.inc();
            tracing::info!(peer_id = %hex(self.id), "peer became active");
        }
    }

    /// Marks the peer as inactive after a failed dial, read or write.
    pub fn deactivate(&self, action: &str, source: &str, cause: impl fmt::Display) {
        let error = format!("failed to {action} {} on {source} ({cause})", hex(self.id));

        let was_active = self.active_since.lock().take().is_some();
        if was_active {
            self.meter.active.dec();
            self.meter.disconnected.inc();
            tracing::warn!(peer_id = %hex(self.id), error, "peer became inactive (message send to peer failed)");
        } else {
            tracing::debug!(peer_id = %hex(self.id), error, "peer deactivated again");
        }
    }

    pub fn on_stream_opened(&self) {
        self.activate();
        self.update_streams(|streams| {
            streams.open += 1;
            streams.may_reopen = true;
        });
    }

    pub fn on_stream_closed(&self) {
        self.update_streams(|streams| streams.open -= 1);
    }

    pub fn on_dial_failed(&self) {
        self.update_streams(|streams| streams.may_reopen = false);
    }

    /// Applies `change`, and tells the local member if that disconnects the peer.
    fn update_streams(&self, change: impl FnOnce(&mut Streams)) {
        let mut streams = self.streams.lock();
        let was_disconnected = streams.is_disconnected();
        change(&mut streams);

        // Keep the lock, so that no stream opens between the check and the report.
        if streams.is_disconnected() && !was_disconnected {
            self.shared.local.report_disconnected(self.id);
        }
    }

    /// Logs, once, that the peer rejects requests because of a cluster ID mismatch or an
    /// incompatible version.
    pub fn log_mismatch(&self, error: &str) {
        let was_logged = self.mismatched.swap(true, Ordering::Relaxed);
        if was_logged {
            return;
        }

        let reason =
            if error == CLUSTER_ID_MISMATCH { error } else { "server version incompatibility" };
        tracing::warn!(
            remote_peer_id = hex(self.id),
            local_member_id = self.shared.local_id(),
            local_member_cluster_id = hex(self.shared.identity.cluster),
            error,
            "request sent was ignored by remote peer due to {reason}"
        );
    }

    /// Resets the active peer gauge when the peer is removed.
    pub fn clear_active(&self) {
        let was_active = self.active_since.lock().take().is_some();
        if was_active {
            self.meter.active.dec();
        }
    }

    /// Records that a message was dropped because its queue was full.
    pub fn record_dropped(&self, message_type: MessageType) {
        self.meter.sent_failures.inc();

        let was_dropping = self.dropping.swap(true, Ordering::Relaxed);
        if !was_dropping {
            let is_active = self.active_since().is_some();
            tracing::warn!(
                ?message_type,
                local_member_id = self.shared.local_id(),
                from = self.shared.local_id(),
                remote_peer_id = %hex(self.id),
                remote_peer_active = is_active,
                "dropped internal Raft message since sending buffer is full"
            );
        }
    }

    pub fn record_queued(&self) {
        if self.dropping.load(Ordering::Relaxed) {
            self.dropping.store(false, Ordering::Relaxed);
        }
    }
}
