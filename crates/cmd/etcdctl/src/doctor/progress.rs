//! Finds the members that respond, but make no progress.
//!
//! oxetcd members export their own stalls and those that the last leader has announced. In a
//! cluster of Go etcd, the only evidence is a linearizable read that fails.

use super::Severity::{Critical, Warning};
use super::diagnose::{voters, withholds_vote};
use super::{Diagnostics, Finding, Member, trust};
use crate::session::metrics::PENDING_SYNC;
use member::Stall;

/// Age of a pending sync, in seconds, from which it is reported. A longer sync may span the
/// doctor's whole window, in which case no histogram counts it.
const PENDING_SYNC_MAX_S: f64 = 1.0;

const DISK_REMEDY: &str = "check its disk or volume, and the kernel log; a restart does not help";

impl Member {
    /// Returns whether the member's status suggests that it serves linearizable reads.
    pub fn claims_to_serve(&self) -> bool {
        matches!(self.role(), "leader" | "follower" | "replica")
    }

    /// Returns whether a linearizable read has succeeded at this member, which proves a quorum.
    pub(super) fn has_served_read(&self) -> bool {
        matches!(self.probe, Some(Ok(())))
    }

    /// Records a read with a short timeout. Its failure proves nothing if the member reports
    /// progress, which Go etcd cannot.
    pub(super) fn set_first_probe(&mut self, read: Option<Result<(), String>>) {
        let reports_progress = self.metric("oxetcd_server_stalled") == Some(0.0);
        self.is_slow = reports_progress && matches!(read, Some(Err(_)));
        self.probe = if self.is_slow { None } else { read };
    }

    /// Returns whether the member is stalled, or has failed a linearizable read.
    pub fn is_failing(&self) -> bool {
        self.stall.is_some() || matches!(self.probe, Some(Err(_)))
    }
}

/// Sets the stall of each running member. The leader also counts a dead member as stalled.
pub(super) fn set_stalls(members: &mut [Member]) {
    let stalls = Vec::from_iter(members.iter().map(|member| stall_of(members, member)));
    for (member, stall) in members.iter_mut().zip(stalls) {
        let is_alive = member.is_running() || member.scrape.is_ok();
        member.stall = if is_alive { stall } else { None };
    }
}

fn stall_of(members: &[Member], subject: &Member) -> Option<Stall> {
    // Without a status or a member list, the ID is unknown.
    if subject.id == 0 {
        return own_stall(subject);
    }

    // A member that is cut off keeps the findings of an earlier leader.
    let listed = || members.iter().filter(|member| member.is_listed);
    let is_serving = listed().any(Member::has_served_read);
    let informed = listed().filter(|member| member.has_served_read() || !is_serving);

    let mut observers = std::iter::once(subject).chain(informed);
    observers.find_map(|observer| observer.metrics()?.stall_of(subject.id))
}

/// Returns the stall that `member` reports for itself, unless it only waits for other voters.
fn own_stall(member: &Member) -> Option<Stall> {
    let mut causes = member.metrics()?.by_label("oxetcd_server_stalled", "cause");
    let (cause, _) = causes.find(|(_, value)| *value > 0.0)?;
    serde_json::from_value::<Stall>(cause.into()).ok().filter(|stall| *stall != Stall::Quorum)
}

/// Reports the stalled members, and the pending syncs that may stall one.
pub(super) fn check_stalls(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    for member in diagnostics.current() {
        let pending = describe_pending_sync(diagnostics, member);
        let is_explained = member.stall == Some(Stall::Replication)
            && (trust::is_affected(diagnostics, member) || withholds_vote(member));

        if let Some(stall) = member.stall
            && !is_explained
        {
            let (mut problem, remedy) = describe(member, stall, &describe_leader(diagnostics));
            if let Some(pending) = pending {
                problem += &format!("; {pending}");
            }
            findings.push(member.finding(Critical, "stall", problem, remedy));
        } else if let Some(pending) = pending {
            findings.push(member.finding(Warning, "disk", pending, DISK_REMEDY));
        }
    }
}

fn pending_sync_s(member: &Member) -> f64 {
    member.metric(PENDING_SYNC).unwrap_or(0.0)
}

/// Describes a sync that has been pending at `member` for a second or more. Members with the same
/// stall get the same text, so that the report joins their findings.
fn describe_pending_sync(diagnostics: &Diagnostics, member: &Member) -> Option<String> {
    let is_alike = |other: &&Member| {
        other.stall == member.stall && pending_sync_s(other) >= PENDING_SYNC_MAX_S
    };
    if !is_alike(&member) {
        return None;
    }

    let ages = Vec::from_iter(diagnostics.current().filter(is_alike).map(pending_sync_s));
    let bound = if ages.len() > 1 { "up to " } else { "" };
    let oldest = ages.into_iter().reduce(f64::max)?;
    Some(format!("a disk sync has been pending for {bound}{oldest:.0} s"))
}

/// Returns the problem and the remedy of a stall.
fn describe(member: &Member, stall: Stall, leader: &str) -> (String, &'static str) {
    match stall {
        Stall::Wal => ("WAL syncs are stalled".into(), DISK_REMEDY),
        Stall::Backend => ("backend flushes are stalled".into(), DISK_REMEDY),
        Stall::Apply => ("apply is stalled".into(), "check its disk and its slow requests"),
        // Go etcd cannot report a hung disk, so the leader sees only this effect of it.
        Stall::Replication if member.is_go() => (
            format!("replication from {leader} is stalled"),
            "check the member's disk and its log; otherwise check that large packets pass from the \
             leader (MTU)",
        ),
        Stall::Replication => (
            format!("replication from {leader} is stalled"),
            "check that large packets pass from the leader (MTU), above all if several members are \
             affected; otherwise check the member's disk and its log",
        ),
        Stall::Proposals => (
            format!("proposals to {leader} are lost"),
            "check that large packets pass from this member to the leader (MTU)",
        ),
        Stall::Quorum => ("commits are stalled".into(), "check the other voters"),
    }
}

/// Names the member at the other end of a stalled link.
fn describe_leader(diagnostics: &Diagnostics) -> String {
    if let Some((id, _)) = diagnostics.leader() {
        return format!("the leader ({})", diagnostics.name_of(id));
    }

    // A leader has no link to itself that could stall.
    let candidates = voters(diagnostics)
        .filter(|member| !matches!(member.stall, Some(Stall::Replication | Stall::Proposals)));
    let names = Vec::from_iter(candidates.map(Member::display_name));
    if names.is_empty() {
        return "the former leader".to_owned();
    }
    format!("the former leader ({})", names.join(" or "))
}

/// Reports each linearizable read that has failed or was slow, unless a stall explains it.
pub(super) fn check_probes(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    for member in diagnostics.current().filter(|member| member.stall.is_none()) {
        let (severity, problem) = match &member.probe {
            Some(Err(error)) => (Critical, format!("a linearizable read failed ({error})")),
            _ if member.is_slow => (Warning, "a linearizable read was slow".to_owned()),
            _ => continue,
        };

        let remedy = "unless another finding explains it, check the disks, the load and the peer \
                      links of this member and the leader; a slow cluster may need a longer \
                      --command-timeout";
        findings.push(member.finding(severity, "probe", problem, remedy));
    }
}
