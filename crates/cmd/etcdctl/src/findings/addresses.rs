//! Recognizes members that run at other peer URLs than the member list has for them.

use super::finding::Severity::{Critical, Warning};
use super::finding::{Finding, cluster_finding, names};
use crate::model::{Diagnostics, Member};
use crate::output::text::{readdress_command, shell_quoted};
use api::pb::oxetcdpb::Relocation;

fn relocations(diagnostics: &Diagnostics) -> impl Iterator<Item = (&Member, &Relocation)> {
    let members = diagnostics.members.iter();
    members.filter_map(|member| Some((member, member.inspection.as_ref()?.relocation.as_ref()?)))
}

/// Reports the members that have moved. Returns whether that explains why there is no leader.
pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) -> bool {
    for (member, relocation) in relocations(diagnostics) {
        for problem in &relocation.certificate_problems {
            let remedy = "issue that certificate again, with the new address among its names";
            findings.push(member.finding(Critical, "certificate", problem.clone(), remedy));
        }
    }

    let has_leader = diagnostics.current().any(|m| m.state.as_ref().is_ok_and(|s| s.leader != 0));
    if has_leader {
        findings.extend(relocations(diagnostics).map(update_needed));
        return false;
    }

    let moved = || relocations(diagnostics).map(|(member, _)| member);
    if moved().next().is_none() {
        return false;
    }

    // Readdressed members have no leader if they were not told of each other, or too few run.
    let is_readdressed = relocations(diagnostics).all(|(_, relocation)| relocation.is_readdressed);
    let problem = if is_readdressed {
        format!(
            "the cluster has no leader, and the move of {} is pending. If a quorum is running, \
             some member lacks the new peer URL of another, or cannot reach it",
            names(moved())
        )
    } else {
        format!(
            "the cluster has no leader, and the member list has other peer URLs for {} than those \
             that they now advertise, so their peers dial the old ones",
            names(moved())
        )
    };
    let new_urls = relocations(diagnostics).map(|(member, r)| (member.id, &r.peer_urls[..]));
    let remedy = format!(
        "stop each member, run this with its data directory, and start it again: {}. Add \
         NAME=PEER-URL for any other member that has moved",
        readdress_command(new_urls)
    );
    findings.push(cluster_finding(Critical, "address", problem, remedy));

    let moved_voters = moved().filter(|member| !member.is_learner).count();
    !is_readdressed || moved_voters > diagnostics.voter_count() / 2
}

fn update_needed((member, relocation): (&Member, &Relocation)) -> Finding {
    let urls = relocation.peer_urls.join(",");
    let stored = member.peer_urls.join(",");
    if relocation.is_readdressed {
        let problem =
            format!("its move to {urls} is pending, so the member list still has {stored}");
        let remedy = format!(
            "start it with --initial-advertise-peer-urls={}. If another member is listed there, \
             first update that one to an unused URL",
            shell_quoted(&urls)
        );
        return member.finding(Warning, "address", problem, remedy);
    }

    let problem = format!("it advertises {urls}, but the member list has {stored}");
    let remedy = format!(
        "if it has moved, run: etcdctl member update {:x} --peer-urls={}; otherwise correct its \
         --initial-advertise-peer-urls",
        member.id,
        shell_quoted(&urls)
    );
    member.finding(Warning, "address", problem, remedy)
}
