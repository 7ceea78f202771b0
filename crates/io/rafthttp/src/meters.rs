//! Per-peer counters of the transport, which the `metrics` crate exports under Go etcd's names.
//! Counters are kept after their peer is removed, as Prometheus expects.

use api::MemberId;
use metrics::{Histogram, PeerMetrics};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of peer IDs with their own counters, because IDs are untrusted input. Further IDs
/// are counted under ID 0.
const METERS_MAX: usize = 1024;

/// An atomic value that is used as a counter or a gauge.
#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub fn add(&self, n: usize) {
        self.0.fetch_add(n as u64, Ordering::Relaxed);
    }

    pub fn inc(&self) {
        self.add(1);
    }

    pub fn dec(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The transport counters of one peer.
#[derive(Debug)]
pub(crate) struct Meter {
    pub active: Count,
    pub disconnected: Count,
    pub sent_bytes: Count,
    pub received_bytes: Count,
    pub sent_failures: Count,
    pub received_failures: Count,
    pub snapshot_sent: Count,
    pub snapshot_send_failures: Count,
    pub snapshot_sending: Count,
    pub snapshot_send_time: Histogram,
    pub snapshot_received: Count,
    pub snapshot_receive_failures: Count,
    pub snapshot_receiving: Count,
    pub snapshot_receive_time: Histogram,
    pub round_trip_time: Histogram,
}

impl Default for Meter {
    fn default() -> Meter {
        let snapshot_time = || Histogram::doubling(0.1, 10);
        Meter {
            active: Count::default(),
            disconnected: Count::default(),
            sent_bytes: Count::default(),
            received_bytes: Count::default(),
            sent_failures: Count::default(),
            received_failures: Count::default(),
            snapshot_sent: Count::default(),
            snapshot_send_failures: Count::default(),
            snapshot_sending: Count::default(),
            snapshot_send_time: snapshot_time(),
            snapshot_received: Count::default(),
            snapshot_receive_failures: Count::default(),
            snapshot_receiving: Count::default(),
            snapshot_receive_time: snapshot_time(),
            round_trip_time: Histogram::doubling(0.0001, 16),
        }
    }
}

impl Meter {
    fn read(&self, id: MemberId) -> PeerMetrics {
        PeerMetrics {
            id: id.0,
            known: false,
            active: self.active.read(),
            disconnected: self.disconnected.read(),
            sent_bytes: self.sent_bytes.read(),
            received_bytes: self.received_bytes.read(),
            sent_failures: self.sent_failures.read(),
            received_failures: self.received_failures.read(),
            snapshot_sent: self.snapshot_sent.read(),
            snapshot_send_failures: self.snapshot_send_failures.read(),
            snapshot_sending: self.snapshot_sending.read(),
            snapshot_send_time: self.snapshot_send_time.read(),
            snapshot_received: self.snapshot_received.read(),
            snapshot_receive_failures: self.snapshot_receive_failures.read(),
            snapshot_receiving: self.snapshot_receiving.read(),
            snapshot_receive_time: self.snapshot_receive_time.read(),
            round_trip_time: self.round_trip_time.read(),
        }
    }
}

/// The transport counters of all peers, by member ID.
#[derive(Debug, Default)]
pub(crate) struct Meters(Mutex<BTreeMap<MemberId, Arc<Meter>>>);

impl Meters {
    pub fn for_peer(&self, id: MemberId) -> Arc<Meter> {
        let mut meters = self.0.lock();
        let has_slot = meters.len() < METERS_MAX || meters.contains_key(&id);
        let id = if has_slot { id } else { MemberId::NONE };
        meters.entry(id).or_default().clone()
    }

    pub fn read(&self) -> Vec<PeerMetrics> {
        self.0.lock().iter().map(|(id, meter)| meter.read(*id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_tracked_peer_ids_is_bounded() {
        let meters = Meters::default();
        for id in 1..3000 {
            meters.for_peer(MemberId(id)).received_bytes.inc();
        }

        let read = meters.read();
        assert_eq!(read.len(), METERS_MAX + 1);
        assert_eq!(read[0].id, 0);
        assert_eq!(read[0].received_bytes, 2999 - METERS_MAX as u64);
    }
}
