//! Tells a frozen member from one whose client port a firewall hides from this host.
//!
//! Neither responds, and the peers' connections to both stay open for some seconds. Go etcd neither
//! probes its peers nor relays their reports. But it counts the bytes that it receives from each,
//! and a running member sends a heartbeat or a response to one in every heartbeat interval.
//!
//! Heartbeats do not show that a member serves its clients. They therefore never excuse a member
//! that accepts a TCP connection and then does not respond.

use super::scrape::metrics;
use super::{Member, liveness};
use crate::session::hints::HintContext;
use crate::session::metrics::Metrics;
use api::pb::oxetcdpb::PeerProcess;
use client::{Address, connect_tcp};
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time for which the peers' counters are observed. It is ten default heartbeat intervals.
const WINDOW: Duration = Duration::from_secs(1);

/// Sets [`Member::is_sending`] for each silent member that accepts no connection, and from which a
/// peer receives raft messages. A connection or a request for metrics may take `request_timeout`.
pub(super) async fn observe(
    members: &mut [Member],
    context: &HintContext,
    request_timeout: Duration,
) {
    let in_doubt =
        Vec::from_iter((0..members.len()).filter(|n| is_in_doubt(members, &members[*n])));
    if in_doubt.is_empty() || liveness::is_host_outside(members) {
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
    }));
    let drops = in_doubt.iter().map(|n| drops_connections(&members[*n].endpoint, request_timeout));
    let (windows, drops) = tokio::join!(windows, join_all(drops));

    for (index, drops_connections) in in_doubt.into_iter().zip(drops) {
        let member = &mut members[index];
        let has_grown = |(before, after): &(Metrics, Metrics)| {
            received_bytes(after, member.id) > received_bytes(before, member.id)
        };
        member.is_sending = drops_connections && windows.iter().flatten().any(has_grown);
    }
}

/// Returns whether no TCP connection to `endpoint` can be opened within `wait`.
async fn drops_connections(endpoint: &str, wait: Duration) -> bool {
    let Address::Tcp(authority) = Address::parse(endpoint) else { return false };
    timeout(wait, connect_tcp(&authority)).await.is_err()
}

/// Returns whether `member` is silent and connected to a peer, and appears to run Go etcd. The
/// heartbeats of oxetcd continue while it hangs, and its peers relay its report instead.
fn is_in_doubt(members: &[Member], member: &Member) -> bool {
    let is_connected = |peer: &Member| peer.is_connected_to(member.id) == Some(true);

    member.is_listed
        && member.is_silent()
        && !member.is_hung
        && members.iter().any(is_connected)
        && appears_to_run_go(members, member.id)
}

/// Returns whether the peers' probes have found Go etcd at member `id`, or all peers run it.
fn appears_to_run_go(members: &[Member], id: u64) -> bool {
    let probes = Vec::from_iter(members.iter().filter_map(|peer| peer.link_to(id)));
    if !probes.is_empty() {
        return probes.iter().all(|link| link.process() == PeerProcess::GoEtcd);
    }

    // Go etcd makes no probes, and oxetcd shows its probes only to the root role.
    let peers = Vec::from_iter(members.iter().filter(|peer| peer.metrics().is_some()));
    !peers.is_empty() && peers.into_iter().all(Member::is_go)
}

/// Returns the number of bytes that the member with these `metrics` has received from member `id`.
fn received_bytes(metrics: &Metrics, id: u64) -> f64 {
    let id = format!("{id:x}");
    let senders = metrics.by_label("etcd_network_peer_received_bytes_total", "From");
    senders.filter(|(sender, _)| *sender == id).map(|(_, bytes)| bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Scrape;

    #[test]
    fn without_probes_only_a_member_among_go_peers_is_in_doubt_unless_it_hangs() {
        const PAGE: &str = "etcd_server_version 1\netcd_server_id{server_id=\"1\"} 1\n\
                            etcd_network_active_peers{Local=\"1\",Remote=\"2\"} 1\n";

        for (more_metrics, is_hung, expected) in
            [("", false, true), ("", true, false), ("oxetcd_scrubs_total 0\n", false, false)]
        {
            let metrics = Metrics::parse(&format!("{PAGE}{more_metrics}"));
            let scrape = Ok(Scrape { metrics, ..Scrape::default() });
            let peer = Member { id: 1, scrape, ..Member::default() };
            let silent = Member {
                id: 2,
                is_listed: true,
                is_hung,
                state: Err("timed out".into()),
                has_timed_out: true,
                ..Member::default()
            };

            let members = [peer, silent];
            assert_eq!(is_in_doubt(&members, &members[1]), expected, "{more_metrics} {is_hung}");
        }
    }
}
