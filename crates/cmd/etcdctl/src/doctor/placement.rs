//! The doctor's rules for leader priorities and read replicas.

use super::Severity::{Critical, Note, Warning};
use super::diagnose::{cluster_finding, is_oxetcd, voters};
use super::{Diagnostics, Finding, Member, State};
use std::collections::BTreeSet;

pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    findings.extend(misplaced_leader(diagnostics));
    findings.extend(different_max_learners(diagnostics));
    findings.extend(no_free_learner_slot(diagnostics));
    check_member_lists(diagnostics, findings);

    for member in voters(diagnostics).filter(|m| m.metric("oxetcd_replica") == Some(1.0)) {
        let problem = "it has --replica but is a voter, so it counts toward the quorum";
        let remedy = format!(
            "remove the flag; or run etcdctl member remove {:x}, move its data directory away, and \
             start it with --replica and --join",
            member.id
        );
        findings.push(member.finding(Warning, "replica", problem, remedy));
    }
}

/// Reports a leader that a running voter outranks.
fn misplaced_leader(diagnostics: &Diagnostics) -> Option<Finding> {
    // A Go etcd member has the default priority.
    let priority = |member: &Member| member.metric("oxetcd_leader_priority").unwrap_or(0.0) as i64;
    let with_role =
        |role| voters(diagnostics).filter(move |m| m.role() == role && m.metrics().is_some());

    let leader = with_role("leader").next()?;
    let preferred = with_role("follower").max_by_key(|m| (priority(m), is_oxetcd(m)))?;
    if priority(preferred) <= priority(leader) {
        return None;
    }

    let (severity, cause) = if leader.metric("oxetcd_leader_pinned") == Some(1.0) {
        (Note, "move-leader has chosen it")
    } else if !is_oxetcd(leader) || !is_oxetcd(preferred) {
        (Warning, "priorities do not move leadership to or from Go etcd")
    } else {
        (Warning, "that member is catching up, has had disk problems, or keeps losing leadership")
    };

    let problem = format!(
        "it leads with priority {}, although {} has {}: {cause}",
        priority(leader),
        preferred.display_name(),
        priority(preferred)
    );
    let remedy = format!(
        "to transfer leadership now, run: etcdctl --endpoints={} move-leader {:x}",
        crate::text::shell_quoted(&leader.endpoint),
        preferred.id
    );
    Some(leader.finding(severity, "priority", problem, remedy))
}

/// Reports each member that does not list all of the cluster's running members, although it has
/// applied their additions.
fn check_member_lists(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let ids = |state: &State| BTreeSet::from_iter(state.members.iter().map(|member| member.id));
    let listed = diagnostics.members.iter().filter(|member| member.is_listed);
    let states: Vec<(&Member, &State)> =
        listed.filter_map(|member| Some((member, member.state.as_ref().ok()?))).collect();

    for (member, state) in states.iter().filter(|(_, state)| !state.members.is_empty()) {
        let is_missing = |other: &Member, its: &State| {
            let has_applied_addition = !other.name.is_empty() && its.applied <= state.applied;
            has_applied_addition && its.cluster == state.cluster && !ids(state).contains(&other.id)
        };
        let Some((other, _)) = states.iter().find(|(other, its)| is_missing(other, its)) else {
            continue;
        };

        let problem = format!(
            "it does not list {} as a member, probably because of a lower --max-learners",
            other.display_name()
        );
        let remedy = format!(
            "run the check again; if this persists, run etcdctl member remove {:x}, move its data \
             directory away, and let it --join with the other members' --max-learners",
            member.id
        );
        findings.push(member.finding(Critical, "member-list", problem, remedy));
    }
}

fn no_free_learner_slot(diagnostics: &Diagnostics) -> Option<Finding> {
    let members = || diagnostics.members.iter();
    let replicas = members().filter(|member| member.is_replica()).count();
    let max = members().filter_map(|m| m.metric("oxetcd_max_learners")).reduce(f64::min)?;
    if replicas == 0 || replicas < max as usize {
        return None;
    }

    let problem = "replicas use all of --max-learners, so no voter can join or be replaced";
    let remedy = format!("restart each member with --max-learners={}", replicas + 1);
    Some(cluster_finding(Warning, "max-learners", problem, remedy))
}

fn different_max_learners(diagnostics: &Diagnostics) -> Option<Finding> {
    let members = diagnostics.members.iter();
    let settings: Vec<(&Member, f64)> =
        members.filter_map(|m| Some((m, m.metric("oxetcd_max_learners")?))).collect();

    let (_, first) = settings.first()?;
    if settings.iter().all(|(_, max)| max == first) {
        return None;
    }

    let describe = |(member, max): &(&Member, f64)| format!("{max} on {}", member.display_name());
    let sides: Vec<String> = settings.iter().map(describe).collect();
    let problem = format!(
        "--max-learners is {}, so only some members would accept another learner or replica",
        sides.join(", ")
    );
    let remedy = "give all members the same --max-learners: the number of replicas plus one";
    Some(cluster_finding(Warning, "max-learners", problem, remedy))
}
