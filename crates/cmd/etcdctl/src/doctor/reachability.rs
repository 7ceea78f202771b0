//! Tells a member that is down from one that only this host cannot reach.
//!
//! The evidence is whether the other members are connected to it. oxetcd reports that in its
//! inspection, and both implementations do in their metrics.

use super::Severity::{Critical, Note, Warning};
use super::diagnose::{cluster_finding, is_leaderless_by_metrics, names};
use super::{Diagnostics, Finding, Member, trust};
use crate::output::text;
use api::pb::oxetcdpb::{Outage, PeerLink, PeerProcess};
use std::time::Duration;

/// Whether a member is connected to its peers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Liveness {
    /// No peer has reported on it.
    Unknown,
    /// At least one peer is connected to it.
    Connected,
    /// None of the peers that have reported is connected to it. Only oxetcd reports since when.
    Disconnected(Option<Outage>),
}

impl Member {
    /// Returns this member's report on its link to member `id`.
    pub(super) fn link_to(&self, id: u64) -> Option<&PeerLink> {
        self.inspection.as_ref()?.peers.iter().find(|link| link.member_id == id)
    }

    /// Returns for how long the member has been down, if it is and that is known.
    pub fn outage(&self) -> Option<Outage> {
        match self.liveness {
            Liveness::Disconnected(outage) if self.state.is_err() => outage,
            _ => None,
        }
    }

    /// Returns [`Member::role`] with any stall or outage, such as `down for 5 min`.
    pub fn condition(&self) -> String {
        if self.stall.is_some() {
            return format!("{}, stalled", self.role());
        }

        let Some(outage) = self.outage() else { return self.role().to_owned() };

        let bound = if outage.is_lower_bound { "over " } else { "" };
        format!("down for {bound}{}", text::age(Duration::from_millis(outage.duration_ms)))
    }

    /// Returns the cause and the remedy, if the member has not responded at its endpoint.
    pub(super) fn failure(&self) -> Option<(&str, &str)> {
        // `hints::explain` formats them as `cause; remedy`.
        let reason = self.direct_error.as_ref().or(self.state.as_ref().err())?;
        Some(reason.split_once("; ").unwrap_or((reason, "check the member's log")))
    }

    /// Returns the command that replaces this member with an empty one at the same peer URLs.
    pub(super) fn replace_command(&self) -> String {
        let urls = text::shell_quoted(&self.peer_urls.join(","));
        format!("etcdctl member replace {:x} --peer-urls={urls}", self.id)
    }

    /// Returns whether this member is connected to member `id`, if it has said so.
    pub(super) fn is_connected_to(&self, id: u64) -> Option<bool> {
        if let Some(link) = self.link_to(id) {
            return Some(link.outage.is_none());
        }

        // A proxy or a load balancer may serve other metrics than the member's.
        let metrics = self.metrics()?;
        if metrics.label("etcd_server_id", "server_id")? != format!("{:x}", self.id) {
            return None;
        }

        let mut peers = metrics.by_label("etcd_network_active_peers", "Remote");
        Some(peers.any(|(peer, active)| peer == format!("{id:x}") && active > 0.0))
    }
}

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
    if observers().any(|observer| trust::has_failed_handshake(observer, id)) {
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
pub(super) fn is_host_outside(members: &[Member]) -> bool {
    !members.iter().any(|member| member.is_advertised && member.is_direct())
}

/// Reports each member that has not responded, unless one of `findings` already explains that.
pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let has_finding = |check| findings.iter().any(|finding| finding.check == check);
    let has_moved = findings.iter().any(|f| f.check == "address" && f.severity == Critical);
    let covers_voters = has_finding("quorum") || has_finding("reach") || has_moved;
    let covers_logins = has_finding("auth");

    let mut hidden = Vec::new();
    for member in &diagnostics.members {
        let Some((cause, remedy)) = member.failure() else { continue };
        let is_voter = member.is_listed && !member.is_learner;

        if member.is_listed && member.name.is_empty() {
            findings.push(unstarted(member));
        } else if member.is_running() && member.stall.is_none() {
            hidden.push(member);
        } else if let Some(finding) = without_usable_data(diagnostics, member) {
            findings.push(finding);
        } else if is_voter && covers_voters
            || member.stall.is_some()
            || member.needs_login && covers_logins
            || is_leaderless_by_metrics(member)
            || trust::is_affected(diagnostics, member)
        {
            continue;
        } else if member.liveness == Liveness::Unknown {
            let problem = format!("{} is unreachable: {cause}", member.endpoint);
            findings.push(member.finding(Critical, "unreachable", problem, remedy));
        } else {
            let remedy = format!(
                "start it, or if it runs, check its log and its network; only if its data is lost, \
                 run: {}",
                member.replace_command()
            );
            let problem = describe_silence(diagnostics, member);
            findings.push(member.finding(Critical, "unreachable", problem, remedy));
        }
    }

    check_hidden(diagnostics, &hidden, findings);
}

/// Describes a member that has not responded, such as `down for 5 min (connection refused)`.
pub(super) fn describe_silence(diagnostics: &Diagnostics, member: &Member) -> String {
    // Behind a port-forward, this host's error says nothing about the member.
    let mut links = diagnostics.members.iter().filter_map(|peer| peer.link_to(member.id));
    let cause = match (links.find(|link| !link.dial_error.is_empty()), member.failure()) {
        (Some(link), _) => link.dial_error.clone(),
        (None, Some((cause, _))) => format!("{}: {cause}", member.endpoint),
        (None, None) => return member.condition(),
    };

    let cause = cause.split(" (os error").next().unwrap_or_default();
    format!("{} ({cause})", member.condition())
}

fn unstarted(member: &Member) -> Finding {
    if member.is_running() {
        let problem = "member is joining, and has not caught up yet";
        return member.finding(Note, "unstarted", problem, "wait, or see its log for progress");
    }

    let effect = if member.is_learner { "" } else { ", and counts toward the quorum size" };
    let urls = member.peer_urls.join(",");
    let problem = format!("member was added at {urls} but never started{effect}");
    let remedy = format!("start the member, or remove it: etcdctl member remove {:x}", member.id);
    member.finding(Critical, "unstarted", problem, remedy)
}

/// Reports a member whose process runs, but has no data that it can start with.
fn without_usable_data(diagnostics: &Diagnostics, member: &Member) -> Option<Finding> {
    let mut links = diagnostics.members.iter().filter_map(|peer| peer.link_to(member.id));

    let (problem, remedy) = links.find_map(|link| match link.process() {
        PeerProcess::Joining => Some((
            "its process runs, but its data directory is empty",
            format!(
                "check its --data-dir and its volume; only if the data is lost, run: {}",
                member.replace_command()
            ),
        )),
        PeerProcess::Repairing => Some((
            "its process runs, but its data is damaged and it is trying to repair it",
            "see its log for the progress, or for what it waits for".to_owned(),
        )),
        PeerProcess::Unknown | PeerProcess::GoEtcd | PeerProcess::Oxetcd => None,
    })?;
    Some(member.finding(Critical, "unreachable", problem, remedy))
}

/// Reports the members that are running although this host cannot reach them.
fn check_hidden(diagnostics: &Diagnostics, hidden: &[&Member], findings: &mut Vec<Finding>) {
    let Some(first) = hidden.first() else { return };

    if is_host_outside(&diagnostics.members) {
        let (cause, _) = first.failure().unwrap_or_default();
        let effect = match hidden.iter().all(|member| member.state.is_ok()) {
            true => "their reports were relayed, and their data was not compared",
            false => "their peers see them running, but not all could be checked",
        };

        let members = names(hidden.iter().copied());
        let problem =
            format!("this host cannot reach {members} ({}: {cause}); {effect}", first.endpoint);
        let remedy = "none is needed behind a port-forward or a load balancer; otherwise check \
                      --advertise-client-urls";
        findings.push(cluster_finding(Note, "reach", problem, remedy));
        return;
    }

    for member in hidden {
        let (cause, remedy) = member.failure().unwrap_or_default();
        let problem =
            format!("it is running, but this host cannot use {}: {cause}", member.endpoint);
        let remedy = match cause {
            "connection refused" => "check its --listen-client-urls and --advertise-client-urls",
            _ => remedy,
        };
        findings.push(member.finding(Warning, "reach", problem, remedy));
    }
}
