//! Tells a frozen member from one whose client port a firewall hides from this host.
//!
//! Neither responds, and the peers' connections to both stay open for some seconds. Go etcd neither
//! probes its peers nor relays their reports. But it counts the bytes that it receives from each,
//! and a running member sends a heartbeat or a response to one in every heartbeat interval.

use super::gather::{METRICS_TIMED_OUT, metrics};
use super::{Member, reachability};
use crate::hints::HintContext;
use crate::metrics::Metrics;
use api::pb::oxetcdpb::PeerProcess;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time for which the peers' counters are observed. It is ten default heartbeat intervals.
const WINDOW: Duration = Duration::from_secs(1);

impl Member {
    /// Returns whether the member has neither refused nor served this host's requests.
    pub(super) fn is_silent(&self) -> bool {
        self.state.is_err() && self.scrape.as_ref().is_err_and(|e| e == METRICS_TIMED_OUT)
    }
}

/// Sets [`Member::is_sending`] for each silent member from which a peer receives raft messages. A
/// request for metrics may take `request_timeout`.
pub(super) async fn observe(
    members: &mut [Member],
    context: &HintContext,
    request_timeout: Duration,
) {
    let in_doubt =
        Vec::from_iter((0..members.len()).filter(|n| is_in_doubt(members, &members[*n])));
    if in_doubt.is_empty() || reachability::is_host_outside(members) {
        return;
    }

    // The earlier metrics may predate the freeze, so they are no baseline.
    let scrape = async |peer: &Member| {
        let scrape = timeout(request_timeout, metrics(&peer.endpoint, context)).await.ok()?;
        Some(scrape.ok()?.metrics)
    };
    let peers = members.iter().filter(|peer| peer.is_advertised && peer.is_direct());
    let windows = join_all(peers.map(async |peer| {
        let before = scrape(peer).await?;
        sleep(WINDOW).await;
        Some((before, scrape(peer).await?))
    }))
    .await;

    for index in in_doubt {
        let member = &mut members[index];
        let has_grown = |(before, after): &(Metrics, Metrics)| {
            received_bytes(after, member.id) > received_bytes(before, member.id)
        };
        member.is_sending = windows.iter().flatten().any(has_grown);
    }
}

/// Returns whether `member` is silent and connected to a peer, and may run Go etcd. The heartbeats
/// of oxetcd continue while it hangs, and its peers relay its report instead.
fn is_in_doubt(members: &[Member], member: &Member) -> bool {
    let is_connected = |peer: &Member| peer.is_connected_to(member.id) == Some(true);
    let mut probes = members.iter().filter_map(|peer| peer.link_to(member.id));

    member.is_listed
        && member.is_silent()
        && members.iter().any(is_connected)
        && probes.all(|link| link.process() == PeerProcess::GoEtcd)
}

/// Returns the number of bytes that the member with these `metrics` has received from member `id`.
fn received_bytes(metrics: &Metrics, id: u64) -> f64 {
    let id = format!("{id:x}");
    let senders = metrics.by_label("etcd_network_peer_received_bytes_total", "From");
    senders.filter(|(sender, _)| *sender == id).map(|(_, bytes)| bytes).sum()
}
