//! Tells a member that is down from one that only this host cannot reach.
//!
//! The evidence is whether the other members are connected to it. oxetcd reports that in its
//! inspection, and both implementations do in their metrics.

use super::{Liveness, Member, links};

/// Sets the liveness of each listed member from the reports of the others.
pub(super) fn set_liveness(members: &mut [Member]) {
    for index in 0..members.len() {
        if members[index].is_listed {
            members[index].liveness = liveness(members, members[index].id);
        }
    }
}

fn liveness(members: &[Member], id: u64) -> Liveness {
    let observers = || members.iter().filter(|member| member.is_listed && member.id != id);
    match observers().filter_map(|observer| observer.is_connected_to(id)).max() {
        None => return Liveness::Unknown,
        Some(true) if fails_all_requests(members, id) => return Liveness::Unknown,
        Some(true) => return Liveness::Connected,
        Some(false) => {}
    }

    // A member that takes part in a TLS handshake is not down.
    if observers().any(|observer| links::has_failed_handshake(observer, id)) {
        return Liveness::Unknown;
    }

    // The member was up until its last peer lost it. A peer that started later knows only a bound.
    let outages = || observers().filter_map(|observer| observer.link_to(id)?.outage);
    let exact = outages().filter(|outage| !outage.is_lower_bound).min_by_key(|o| o.duration_ms);
    Liveness::Disconnected(exact.or_else(|| outages().max_by_key(|outage| outage.duration_ms)))
}

/// Returns whether member `id` has responded neither to this host nor to the probe of any peer. The
/// connections to a suspended process stay open for some seconds.
///
/// Returns `false` behind a port-forward, where one slow probe would be the only evidence.
fn fails_all_requests(members: &[Member], id: u64) -> bool {
    let has_responded = members.iter().any(|member| member.id == id && member.state.is_ok());
    if has_responded || is_host_outside(members) {
        return false;
    }

    let probes = Vec::from_iter(members.iter().filter_map(|peer| peer.link_to(id)));
    if !probes.is_empty() {
        return probes.iter().all(|link| !link.dial_error.is_empty());
    }

    // Go etcd does not probe its peers.
    members.iter().any(|member| member.id == id && member.is_silent() && !member.is_sending)
}

/// Returns whether no advertised client URL works, as from outside the cluster's network.
pub fn is_host_outside(members: &[Member]) -> bool {
    !members.iter().any(|member| member.is_advertised && member.is_direct())
}
