//! Per-peer metrics of the raft transport.

use std::time::Duration;

/// A point-in-time copy of one peer's metrics. ID 0 stands for unidentified senders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerMetrics {
    pub id: u64,
    /// Whether the peer is a known member (`etcd_network_known_peers`).
    pub known: bool,
    /// 1 while the peer is active (`etcd_network_active_peers`).
    pub active: u64,
    /// Number of disconnections (`etcd_network_disconnected_peers_total`).
    pub disconnected: u64,
    /// Bytes sent to the peer, including framing (`etcd_network_peer_sent_bytes_total`).
    pub sent_bytes: u64,
    /// Bytes received from the peer, including framing (`etcd_network_peer_received_bytes_total`).
    pub received_bytes: u64,
    /// Number of failed sends (`etcd_network_peer_sent_failures_total`).
    pub sent_failures: u64,
    /// Number of failed receives (`etcd_network_peer_received_failures_total`).
    pub received_failures: u64,
    /// Number of database snapshots sent. This and the next three fields are exported as
    /// `etcd_network_snapshot_send_*`.
    pub snapshot_sent: u64,
    pub snapshot_send_failures: u64,
    pub snapshot_sending: u64,
    pub snapshot_send_time: Distribution,
    /// Number of database snapshots received. This and the next three fields are exported as
    /// `etcd_network_snapshot_receive_*`.
    pub snapshot_received: u64,
    pub snapshot_receive_failures: u64,
    pub snapshot_receiving: u64,
    pub snapshot_receive_time: Distribution,
    /// Round-trip times of probes (`etcd_network_peer_round_trip_time_seconds`).
    pub round_trip_time: Distribution,
}

/// The state of a histogram. `counts[i]` is the non-cumulative count of the bucket with the upper
/// bound `bounds[i]`. The last count is for larger values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    pub bounds: Vec<Duration>,
    pub counts: Vec<u64>,
    pub sum: Duration,
}
