//! Reports the members that have not responded, and whether they are down or only hidden from this
//! host.

use super::finding::Severity::{Critical, Note, Warning};
use super::finding::{Finding, cluster_finding, names};
use crate::model::liveness::is_host_outside;
use crate::model::{Diagnostics, Liveness, Member, is_leaderless_by_metrics, links};
use api::pb::oxetcdpb::PeerProcess;
use client::Cause;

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
            || links::is_affected(diagnostics, member)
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
    let cause = match (links::failed_link(diagnostics, member), member.failure()) {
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
        let remedy = match member.cause {
            Some(Cause::Refused) => "check its --listen-client-urls and --advertise-client-urls",
            _ => remedy,
        };
        findings.push(member.finding(Warning, "reach", problem, remedy));
    }
}
