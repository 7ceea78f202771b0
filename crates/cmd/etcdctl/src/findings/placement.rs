//! The rules for the number of voters, leader priorities and read replicas.

use super::finding::Severity::{Critical, Note, Warning};
use super::finding::{Finding, cluster_finding, names};
use crate::model::{Diagnostics, Member, State, is_oxetcd, states, voters};
use crate::output::text::shell_quoted;

/// Recommended maximum number of voters, from etcd's documentation. More voters slow down writes
/// for little gain.
const VOTERS_MAX: usize = 7;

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
        shell_quoted(&leader.endpoint),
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

/// Checks the number of voters.
pub(super) fn check_cluster_size(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let count = diagnostics.voter_count();
    let add = how_to_add(diagnostics);

    if count == 1 {
        let problem = "the cluster has one voter and cannot tolerate any failure";
        let remedy = format!("grow the cluster to three voters: {add}");
        findings.push(cluster_finding(Note, "size", problem, remedy));
    } else if count > 1 && count.is_multiple_of(2) {
        let problem = format!(
            "the cluster has {count} voters; an even number adds no fault tolerance compared with \
             {}",
            count - 1
        );
        let remedy = format!("add a voter ({add}) or remove one (etcdctl member remove NAME)");
        findings.push(cluster_finding(Warning, "size", problem, remedy));
    }

    if count > VOTERS_MAX {
        let quorum = count / 2 + 1;
        let problem =
            format!("the cluster has {count} voters, so each write waits for {quorum} of them");
        let remedy = format!("use at most {VOTERS_MAX} voters: etcdctl member remove NAME");
        findings.push(cluster_finding(Warning, "size", problem, remedy));
    }
}

/// Returns the shortest way to add a voter that works in this cluster.
fn how_to_add(diagnostics: &Diagnostics) -> String {
    const ADD: &str = "etcdctl member add NAME --peer-urls=URL --learner";

    let Some(member) = voters(diagnostics).find(|member| is_oxetcd(member)) else {
        return format!("{ADD}, start it, etcdctl member promote NAME");
    };
    let urls = shell_quoted(&member.peer_urls.join(","));
    let join = format!(
        "start etcd on a new machine with --join={urls} and its own --name, --listen-peer-urls, \
         --listen-client-urls and --advertise-client-urls"
    );

    // Such a cluster refuses machines that add themselves.
    let is_exposed = member.metric("oxetcd_peer_port_exposed") == Some(1.0);
    if is_exposed { format!("{ADD}, then {join}") } else { join }
}

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;

    #[test]
    fn member_that_only_some_members_list_is_reported() {
        let entry = |id| api::pb::etcdserverpb::Member { id, ..Default::default() };
        let mut diagnostics = cluster(3);
        for (member, count) in diagnostics.members.iter_mut().zip([3, 3, 4]) {
            let state = member.state.as_mut().unwrap();
            state.members = (1..=count).map(entry).collect();
            state.is_idle = true;
        }

        assert_eq!(finding_keys(&diagnostics), one(Critical, "member-list", ""));
        assert!(diagnose(&diagnostics)[0].problem.ends_with("listed by m3, but not by m1, m2"));

        diagnostics.members[2].state.as_mut().unwrap().applied -= 1;
        assert_eq!(finding_keys(&diagnostics), one(Warning, "member-list", ""));
    }

    #[test]
    fn replica_in_the_last_learner_slot_is_reported() {
        for (max, expected) in [(1, Some("restart each member with --max-learners=2")), (2, None)] {
            let mut diagnostics = cluster_with_replica();
            diagnostics.members[0].scrape.as_mut().unwrap().metrics =
                Metrics::parse(&format!("oxetcd_max_learners {max}\n"));

            assert_eq!(remedy_for(&diagnostics, "max-learners").as_deref(), expected);
        }
    }

    #[test]
    fn preferred_leader_that_stepped_down_is_checked_first() {
        for (count, advice) in [(0, "to transfer leadership now"), (1, "m2 has stepped down")] {
            let page = format!(
                "oxetcd_leader_priority 9\n\
                 oxetcd_automatic_actions_total{{action=\"step_down\"}} {count}\n"
            );
            let mut diagnostics = cluster(3);
            export(&mut diagnostics, 1, &page);

            let remedy = remedy_for(&diagnostics, "priority").unwrap();
            assert!(remedy.starts_with(advice), "{remedy}");
        }
    }
}
