//! The doctor's rules for leader priorities and read replicas.

use super::Severity::{Critical, Note, Warning};
use super::diagnose::{cluster_finding, is_oxetcd, names, states, voters};
use super::{Diagnostics, Finding, Member, State};

pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    findings.extend(misplaced_leader(diagnostics));
    findings.extend(different_max_learners(diagnostics));
    findings.extend(no_free_learner_slot(diagnostics));
    findings.extend(different_member_lists(diagnostics));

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
    let candidates = with_role("follower").filter(|member| !member.is_failing());
    let preferred = candidates.max_by_key(|m| (priority(m), is_oxetcd(m)))?;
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

    let advice = if has_stepped_down(preferred) {
        let name = preferred.display_name();
        format!(
            "{name} has stepped down before, so check its peer links (MTU) and disk first; then"
        )
    } else {
        "to transfer leadership now,".to_owned()
    };
    let remedy = format!(
        "{advice} run: etcdctl --endpoints={} move-leader {:x}",
        crate::output::text::shell_quoted(&leader.endpoint),
        preferred.id
    );
    Some(leader.finding(severity, "priority", problem, remedy))
}

fn has_stepped_down(member: &Member) -> bool {
    let Some(metrics) = member.metrics() else { return false };
    let mut counts = metrics.by_label("oxetcd_automatic_actions_total", "action");
    counts.any(|(action, count)| action == "step_down" && count > 0.0)
}

/// Reports a member that only some of the others list, whether or not it is running.
fn different_member_lists(diagnostics: &Diagnostics) -> Option<Finding> {
    let (_, first) = states(diagnostics).find(|(member, _)| member.is_listed)?;

    // The list of a member that is cut off is expected to be stale.
    let current = || {
        states(diagnostics).filter(|(member, state)| {
            let is_member = member.is_listed && state.cluster == first.cluster;
            is_member && state.leader != 0 && !state.members.is_empty()
        })
    };
    let lists = |state: &State, id: u64| state.members.iter().any(|member| member.id == id);

    let mut ids = current().flat_map(|(_, state)| &state.members).map(|member| member.id);
    let id = ids.find(|id| current().any(|(_, state)| !lists(state, *id)))?;
    let (with, without): (Vec<_>, Vec<_>) = current().partition(|(_, state)| lists(state, id));

    // At different indexes, a membership change may still be in progress.
    let is_same_index = |a: &State, b: &State| a.is_idle && b.is_idle && a.applied == b.applied;
    let is_certain = with.iter().any(|(_, a)| without.iter().any(|(_, b)| is_same_index(a, b)));
    let severity = if is_certain { Critical } else { Warning };

    let problem = format!(
        "member lists differ: {id:x} is listed by {}, but not by {}",
        names(with.iter().map(|(member, _)| *member)),
        names(without.iter().map(|(member, _)| *member))
    );
    let remedy = "run the check again. If this persists and no member lags, give all members the \
                  same --max-learners. Then remove that member through one that lists it, and add \
                  it again without its data";
    Some(cluster_finding(severity, "member-list", problem, remedy))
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
