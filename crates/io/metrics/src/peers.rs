//! Per-peer metrics of the raft transport.

use crate::instrument::{counter_metric, gauge_metric, histogram_metric};
use crate::{Families, MemberStats};
use prometheus::proto::{Histogram, MetricType};

/// A point-in-time copy of one peer's metrics. ID 0 stands for unidentified senders.
#[derive(Clone, Debug, Default, PartialEq)]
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
    /// Number of database snapshots sent successfully (`etcd_network_snapshot_send_success`).
    pub snapshot_sent: u64,
    pub snapshot_send_failures: u64,
    pub snapshot_sending: u64,
    pub snapshot_send_time: Histogram,
    /// Number of database snapshots received successfully
    /// (`etcd_network_snapshot_receive_success`).
    pub snapshot_received: u64,
    pub snapshot_receive_failures: u64,
    pub snapshot_receiving: u64,
    pub snapshot_receive_time: Histogram,
    /// Round-trip times of probes (`etcd_network_peer_round_trip_time_seconds`).
    pub round_trip_time: Histogram,
}

/// A per-peer metric: its name, its help text, its type, and an accessor for its value.
type Row = (&'static str, &'static str, MetricType, fn(&PeerMetrics) -> u64);

/// A per-peer histogram: its name, its help text, the label for the peer's ID, and an accessor for
/// its data.
type HistogramRow = (&'static str, &'static str, &'static str, fn(&PeerMetrics) -> &Histogram);

/// Peer metrics labeled with both the local and the remote member ID.
const LINKS: [Row; 2] = [
    (
        "etcd_network_active_peers",
        "The current number of active peer connections.",
        MetricType::GAUGE,
        |stats| stats.active,
    ),
    (
        "etcd_network_disconnected_peers_total",
        "The total number of disconnected peers.",
        MetricType::COUNTER,
        |stats| stats.disconnected,
    ),
];
/// Peer metrics labeled with the receiver's ID.
const TO: [Row; 5] = [
    (
        "etcd_network_peer_sent_bytes_total",
        "The total number of bytes sent to peers.",
        MetricType::COUNTER,
        |stats| stats.sent_bytes,
    ),
    (
        "etcd_network_peer_sent_failures_total",
        "The total number of send failures from peers.",
        MetricType::COUNTER,
        |stats| stats.sent_failures,
    ),
    (
        "etcd_network_snapshot_send_success",
        "Total number of successful snapshot sends",
        MetricType::COUNTER,
        |stats| stats.snapshot_sent,
    ),
    (
        "etcd_network_snapshot_send_failures",
        "Total number of snapshot send failures",
        MetricType::COUNTER,
        |stats| stats.snapshot_send_failures,
    ),
    (
        "etcd_network_snapshot_send_inflights_total",
        "Total number of inflight snapshot sends",
        MetricType::GAUGE,
        |stats| stats.snapshot_sending,
    ),
];
/// Peer metrics labeled with the sender's ID.
const FROM: [Row; 5] = [
    (
        "etcd_network_peer_received_bytes_total",
        "The total number of bytes received from peers.",
        MetricType::COUNTER,
        |stats| stats.received_bytes,
    ),
    (
        "etcd_network_peer_received_failures_total",
        "The total number of receive failures from peers.",
        MetricType::COUNTER,
        |stats| stats.received_failures,
    ),
    (
        "etcd_network_snapshot_receive_success",
        "Total number of successful snapshot receives",
        MetricType::COUNTER,
        |stats| stats.snapshot_received,
    ),
    (
        "etcd_network_snapshot_receive_failures",
        "Total number of snapshot receive failures",
        MetricType::COUNTER,
        |stats| stats.snapshot_receive_failures,
    ),
    (
        "etcd_network_snapshot_receive_inflights_total",
        "Total number of inflight snapshot receives",
        MetricType::GAUGE,
        |stats| stats.snapshot_receiving,
    ),
];

pub(crate) fn gather(families: &mut Families, stats: &MemberStats) {
    let local = format!("{:x}", stats.raft.id);

    gather_known_peers(families, stats, &local);
    gather_rows(families, stats, &LINKS, Some(&local), "Remote");
    gather_rows(families, stats, &TO, None, "To");
    gather_rows(families, stats, &FROM, None, "From");
    gather_histograms(families, stats);
}

fn gather_known_peers(families: &mut Families, stats: &MemberStats, local: &str) {
    let known = stats
        .members
        .iter()
        .map(|id| gauge_metric(&[("Local", local), ("Remote", &format!("{id:x}"))], 1.0));
    families.add(
        "etcd_network_known_peers",
        "The current number of known peers.",
        MetricType::GAUGE,
        known.collect(),
    );
}

/// Adds a counter or gauge for each row, with a series per peer. `peer_label` names the label that
/// holds the peer's ID. `local` is the value of the `Local` label, if the rows have it.
fn gather_rows(
    families: &mut Families,
    stats: &MemberStats,
    rows: &[Row],
    local: Option<&str>,
    peer_label: &str,
) {
    for (name, help, kind, value_of) in rows {
        // As in Go etcd, a series appears once it is nonzero. A gauge remains after it returns
        // to 0.
        let is_gauge = *kind == MetricType::GAUGE;
        let is_exported =
            |peer: &&PeerMetrics| value_of(peer) > 0 || (is_gauge && was_nonzero(name, peer));

        let metrics = stats.peers.iter().filter(is_exported).map(|peer| {
            let id = format!("{:x}", peer.id);
            let labels: &[_] = match local {
                Some(local) => &[("Local", local), (peer_label, id.as_str())],
                None => &[(peer_label, id.as_str())],
            };
            let value = value_of(peer) as f64;
            if is_gauge { gauge_metric(labels, value) } else { counter_metric(labels, value) }
        });
        families.add(name, help, *kind, metrics.collect());
    }
}

/// Adds the latency histograms, with a series for each peer that has samples.
fn gather_histograms(families: &mut Families, stats: &MemberStats) {
    let times: [HistogramRow; 3] = [
        (
            "etcd_network_snapshot_send_total_duration_seconds",
            "Total latency distributions of v3 snapshot sends",
            "To",
            |stats| &stats.snapshot_send_time,
        ),
        (
            "etcd_network_snapshot_receive_total_duration_seconds",
            "Total latency distributions of v3 snapshot receives",
            "From",
            |stats| &stats.snapshot_receive_time,
        ),
        (
            "etcd_network_peer_round_trip_time_seconds",
            "Round-Trip-Time histogram between peers",
            "To",
            |stats| &stats.round_trip_time,
        ),
    ];

    for (name, help, peer_label, time) in times {
        let seen = stats.peers.iter().filter(|peer| time(peer).sample_count() > 0);
        let metrics = seen.map(|peer| {
            let id = format!("{:x}", peer.id);
            histogram_metric(&[(peer_label, &id)], time(peer).clone())
        });
        families.add(name, help, MetricType::HISTOGRAM, metrics.collect());
    }
}

/// Returns whether the gauge `name` has ever been nonzero, inferred from the number of finished
/// connections or transfers.
fn was_nonzero(name: &str, stats: &PeerMetrics) -> bool {
    match name {
        "etcd_network_active_peers" => stats.disconnected > 0,
        "etcd_network_snapshot_send_inflights_total" => {
            stats.snapshot_sent + stats.snapshot_send_failures > 0
        }
        _ => stats.snapshot_received + stats.snapshot_receive_failures > 0,
    }
}
