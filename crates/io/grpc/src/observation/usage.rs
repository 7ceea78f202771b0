//! Counts the traffic of calls for the `oxetcdpb.Usage` service.

use api::pb::oxetcdpb as pb;
use member::Request;
use member::activity::{Activity, prefix_of};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// Shares a member's [`Activity`] between threads.
#[derive(Debug)]
pub struct UsageRecorder {
    /// Whether `activity` is counting. It is written under the lock, and lets calls skip the lock.
    is_counting: AtomicBool,
    activity: Mutex<Activity>,
    started: Instant,
}

impl Default for UsageRecorder {
    fn default() -> UsageRecorder {
        UsageRecorder {
            is_counting: AtomicBool::new(false),
            activity: Mutex::default(),
            started: Instant::now(),
        }
    }
}

impl UsageRecorder {
    pub(crate) fn is_counting(&self) -> bool {
        self.is_counting.load(Ordering::Relaxed)
    }

    pub(crate) fn record_slow(&self, slow: pb::SlowRequest) {
        self.activity.lock().record_slow(self.now_ms(), slow);
    }

    /// Returns the traffic and the slow requests, and keeps counting for another minute.
    pub fn report(&self) -> pb::ActivityResponse {
        let mut activity = self.activity.lock();
        self.is_counting.store(true, Ordering::Relaxed);
        activity.report(self.now_ms())
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// Returns `ADDRESS` or `USER@ADDRESS`. The port is left out, because one client can have many
/// connections.
pub(crate) fn client_name(user: Option<String>, remote: Option<&SocketAddr>) -> String {
    let address =
        remote.map_or("unix socket".into(), |remote| remote.ip().to_canonical().to_string());
    match user {
        Some(user) => format!("{user:.128}@{address}"),
        None => address,
    }
}

/// Counts the traffic of one call.
#[derive(Debug)]
pub(crate) struct UsageMeter {
    recorder: Arc<UsageRecorder>,
    pub client: String,
    prefix: Vec<u8>,
}

impl UsageMeter {
    pub fn new(recorder: &Arc<UsageRecorder>, client: String) -> UsageMeter {
        UsageMeter { recorder: recorder.clone(), client, prefix: Vec::new() }
    }

    /// Counts the call, whose request has a size of `bytes`. `request` selects the key prefix.
    pub fn received(&mut self, request: Option<&Request>, bytes: usize) {
        self.prefix = request.map(prefix_of).unwrap_or_default().to_vec();
        self.record(&pb::Traffic {
            requests: 1,
            received_bytes: bytes as u64,
            ..Default::default()
        });
    }

    pub fn sent(&self, sent_bytes: u64) {
        self.record(&pb::Traffic { sent_bytes, ..Default::default() });
    }

    fn record(&self, traffic: &pb::Traffic) {
        if !self.recorder.is_counting() {
            return;
        }

        let mut activity = self.recorder.activity.lock();
        let is_counting =
            activity.record(self.recorder.now_ms(), &self.client, &self.prefix, traffic);
        if !is_counting {
            self.recorder.is_counting.store(false, Ordering::Relaxed);
        }
    }
}
