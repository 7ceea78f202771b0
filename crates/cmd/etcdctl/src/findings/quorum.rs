//! The rules for the quorum and the leader.

use super::finding::Severity::{Critical, Warning};
use super::finding::{Finding, cluster_finding, names};
use super::reachability;
use crate::model::{
    Diagnostics, Member, clusters, is_leaderless_by_metrics, links, states, voters, withholds_vote,
};
use client::Cause;
use std::collections::BTreeSet;

/// Remedy for a lost quorum. It does not say which surviving member to recover from, because only
/// the members' WALs show which has the most data.
pub(super) const QUORUM_REMEDY: &str = "start the members that are down; only if they are permanently lost, \
                             run etcdctl cluster recover (with Go etcd, stop the remaining members \
                             and pass all their data directories: etcdutl recover DIR...)";
/// Remedy for a majority that runs but does not work. A recovery would discard its data.
const HUNG_QUORUM_REMEDY: &str =
    "a majority of the processes still runs; check their disks, their logs and their peer links";

/// Checks that the cluster has a quorum and a leader, and that no member is cut off from it.
pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let current =
        || states(diagnostics).filter(|(member, _)| member.is_listed || !diagnostics.is_listed);
    // Ignore the leader that a learner reports. A learner never campaigns, so it still names its
    // last leader when that leader is gone. Only a replica forgets it.
    let leaders: BTreeSet<u64> = current()
        .filter(|(member, _)| !member.is_learner || member.is_replica())
        .map(|(_, state)| state.leader)
        .filter(|leader| *leader != 0)
        .collect();

    // Report at most one problem of the cluster as a whole.
    let finding = no_voter_responded(diagnostics)
        .or_else(|| quorum_unreachable(diagnostics))
        .or_else(|| no_single_leader(diagnostics, &leaders));
    findings.extend(finding);

    // A hung member still names its last leader.
    let is_leader_doubtful = current()
        .filter(|(member, _)| member.claims_to_serve())
        .all(|(member, _)| member.probe.as_ref().map_or(member.is_slow, Result::is_err));

    // Report each member that is cut off from an existing leader.
    for (member, _) in current().filter(|(_, state)| state.leader == 0 && !leaders.is_empty()) {
        if links::is_affected(diagnostics, member) || withholds_vote(member) {
            continue;
        }

        if is_leader_doubtful {
            let problem = "this member has no leader, and those that name one fail their reads";
            let remedy = "check the disks and the peer links of those members first";
            findings.push(member.finding(Critical, "leader", problem, remedy));
            continue;
        }

        let problem = "this member has no leader although other members do: it is cut off, and \
                       its data is stale";
        let remedy =
            "run the check again; if this persists, check its log and the network to its peer URLs";
        findings.push(member.finding(Critical, "leader", problem, remedy));
    }
}

/// Returns whether the member's metrics show that it forms a majority with its connected peers.
fn is_connected_to_majority(member: &Member) -> bool {
    let peers = member.metric("etcd_network_active_peers").unwrap_or(0.0);
    member.metric("etcd_network_known_peers").is_some_and(|all| peers + 1.0 > all / 2.0)
}

/// Explains why no voter has returned its status, if the metrics or the lack of a member list show
/// the reason.
fn no_voter_responded(diagnostics: &Diagnostics) -> Option<Finding> {
    let has_no_status = !diagnostics.has_status();
    let leaderless = names(diagnostics.members.iter().filter(|m| is_leaderless_by_metrics(m)));
    let is_stalled = diagnostics.current().any(|member| member.stall.is_some());

    if has_no_status && !leaderless.is_empty() && !is_stalled {
        let problem = format!(
            "{leaderless} is running but has no leader: a majority of the voters is stalled, down \
             or unreachable, and may still be serving. Without a leader, it gives no further details"
        );
        let is_hung = diagnostics.current().any(is_connected_to_majority);
        let remedy = if is_hung { HUNG_QUORUM_REMEDY } else { QUORUM_REMEDY };
        Some(cluster_finding(Critical, "quorum", problem, remedy))
    } else if has_no_status && let Some(member) = diagnostics.current().find(|m| m.needs_login) {
        let (mut cause, mut remedy) = member.failure().unwrap_or_default();
        if diagnostics.has_login && member.cause.as_ref().is_some_and(is_anonymous) {
            cause = "the login did not complete";
            remedy = "a login needs a working quorum; check the members' /readyz and their logs";
        }

        let problem = format!("the cluster responds, but could not be checked: {cause}");
        Some(cluster_finding(Critical, "auth", problem, remedy))
    } else if has_no_status && is_stalled {
        let problem = "no member has returned its status, so the quorum was not checked";
        let remedy = "follow the advice for the stalled members, then run the check again";
        Some(cluster_finding(Warning, "members", problem, remedy))
    } else if has_no_status {
        let remedy = "fix the endpoint errors below, or pass other --endpoints";
        Some(cluster_finding(Critical, "unreachable", "no endpoint is reachable", remedy))
    } else if !diagnostics.is_listed && states(diagnostics).all(|(member, _)| member.is_learner) {
        let problem =
            "only learners responded, and a learner cannot show whether the cluster has a quorum";
        let remedy = "pass the voters' client URLs in --endpoints";
        Some(cluster_finding(Critical, "unreachable", problem, remedy))
    } else {
        None
    }
}

/// Returns whether a request was rejected because it named no user.
fn is_anonymous(cause: &Cause) -> bool {
    matches!(cause, Cause::Rejected { message, .. } if message == api::Error::UserEmpty.message())
}

/// Returns a finding if fewer than a quorum of the listed voters responded.
fn quorum_unreachable(diagnostics: &Diagnostics) -> Option<Finding> {
    let all = diagnostics.voter_count();
    let up = voters(diagnostics).filter(|member| member.is_running()).count();
    let quorum = all / 2 + 1;
    if all == 0 || up >= quorum {
        return None;
    }

    let silent = || voters(diagnostics).filter(|member| !member.is_running());
    let describe = |member: &Member| {
        let silence = reachability::describe_silence(diagnostics, member);
        format!("{} is {silence}", member.display_name())
    };
    let causes = Vec::from_iter(silent().map(describe)).join("; ");

    // If a linearizable read has succeeded, the voters are unreachable only from this host.
    if diagnostics.current().any(Member::has_served_read) {
        let problem = format!(
            "only {up} of {all} voters are reachable from this host, but the cluster still has a \
             quorum: {causes}"
        );
        let remedy = "set --advertise-client-urls to addresses that this host can reach, or run \
                      the check from another host";
        return Some(cluster_finding(Warning, "reach", problem, remedy));
    }

    // A member that rejects a certificate is running, and may well have a quorum with the others.
    if silent().any(|member| links::is_affected(diagnostics, member)) {
        return None;
    }

    // A hung process still serves its metrics, or keeps its peer connections.
    let hung = silent().filter(|member| {
        member.metric("etcd_server_has_leader").is_some()
            || diagnostics.current().any(|peer| peer.is_connected_to(member.id) == Some(true))
    });
    if up + hung.count() >= quorum {
        let problem = format!("only {up} of {all} voters respond, {quorum} are needed. {causes}");
        return Some(cluster_finding(Critical, "quorum", problem, HUNG_QUORUM_REMEDY));
    }

    // Only a refused connection suggests that no process runs. Anything else may be a partition.
    let possibly_running =
        silent().filter(|member| !links::is_refused(diagnostics, member)).count();
    if possibly_running >= quorum {
        let problem = format!(
            "quorum is lost as seen from here: {up} of {all} voters are up, {quorum} are needed. \
             {causes}. After a partition, those may still be serving"
        );
        let remedy = format!(
            "first check on their machines whether they run, and if so repair the network. \
             Otherwise {QUORUM_REMEDY}"
        );
        return Some(cluster_finding(Critical, "quorum", problem, remedy));
    }

    let problem =
        format!("quorum is lost: {up} of {all} voters are up, {quorum} are needed. {causes}");
    Some(cluster_finding(Critical, "quorum", problem, QUORUM_REMEDY))
}

/// Returns a finding if the voters report no leader, or several `leaders` of one cluster.
fn no_single_leader(diagnostics: &Diagnostics, leaders: &BTreeSet<u64>) -> Option<Finding> {
    let is_untrusted = voters(diagnostics).any(|member| links::is_affected(diagnostics, member));

    // A hung member still names its last leader.
    let is_named_by_working_member = |leader: &&u64| {
        states(diagnostics).any(|(member, state)| state.leader == **leader && !member.is_failing())
    };
    let rivals = leaders.iter().filter(is_named_by_working_member).count();

    if leaders.is_empty() && is_untrusted {
        let problem = "no member that has responded has a leader";
        Some(cluster_finding(Critical, "leader", problem, "correct the peer certificates"))
    } else if leaders.is_empty() && voters(diagnostics).any(withholds_vote) {
        let remedy = "follow the advice for the members that withhold their votes";
        Some(cluster_finding(Critical, "leader", "no member has a leader", remedy))
    } else if leaders.is_empty() && voters(diagnostics).any(|member| member.stall.is_some()) {
        let remedy = "follow the advice for the stalled members";
        Some(cluster_finding(Critical, "leader", "no member has a leader", remedy))
    } else if leaders.is_empty() {
        let remedy = "check the members' logs for elections and the network between their peer \
                      URLs, then run the check again";
        Some(cluster_finding(Critical, "leader", "no member has a leader", remedy))
    } else if rivals > 1 && clusters(diagnostics).len() == 1 {
        let problem = "members report different leaders: an election is in progress";
        let remedy = "run the check again; if this persists, check the network between the members";
        Some(cluster_finding(Warning, "leader", problem, remedy))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{Cause, HUNG_QUORUM_REMEDY};
    use crate::findings::tests::*;

    #[test]
    fn lost_quorum_is_detected_from_metrics_when_status_fails() {
        let metrics = Metrics::parse("etcd_server_has_leader 0\n");
        let scrape = Ok(Scrape { metrics, ..Scrape::default() });
        let leaderless =
            Member { state: Err("no response".into()), is_listed: false, scrape, ..member(1) };
        let diagnostics = Diagnostics { members: vec![leaderless], ..Diagnostics::default() };

        assert_eq!(finding_keys(&diagnostics), one(Critical, "quorum", ""));
        assert!(diagnose(&diagnostics)[0].problem.starts_with("m1 is running but has no leader: "));
    }

    #[test]
    fn a_learner_alone_does_not_make_a_cluster_healthy() {
        let learner = Member { is_listed: false, is_learner: true, ..member(4) };
        let diagnostics = Diagnostics { members: vec![learner], ..Diagnostics::default() };
        assert_eq!(
            finding_keys(&diagnostics),
            [one(Critical, "unreachable", ""), one(Note, "learner", "m4")].concat()
        );
    }

    #[test]
    fn member_without_a_leader_in_a_working_cluster_is_critical() {
        let mut diagnostics = cluster(3);
        diagnostics.members[2].state.as_mut().unwrap().leader = 0;
        assert_eq!(finding_keys(&diagnostics), one(Critical, "leader", "m3"));
    }

    #[test]
    fn silent_majority_may_be_a_partition() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members);
        for member in &mut diagnostics.members[1..] {
            member.state = Err("request timed out; check it".into());
        }
        assert!(diagnose(&diagnostics)[0].remedy.starts_with("first check on their machines"));

        // The name of a member is no evidence, but a refused connection is.
        diagnostics.members[1].name = "refused".into();
        assert!(diagnose(&diagnostics)[0].remedy.starts_with("first check on their machines"));
        diagnostics.members[1].cause = Some(Cause::Refused);
        assert!(diagnose(&diagnostics)[0].remedy.starts_with("start the members"));
    }

    #[test]
    fn stall_without_a_status_is_not_a_lost_quorum() {
        let stall = [one(Critical, "stall", "m1"), one(Warning, "members", "")].concat();

        for (cause, expected) in [("wal", stall), ("quorum", one(Critical, "quorum", ""))] {
            let state = Err("no response".into());
            let hung = Member { id: 0, is_listed: false, state, probe: None, ..member(1) };
            let mut diagnostics = Diagnostics { members: vec![hung], ..Diagnostics::default() };
            let page =
                format!("etcd_server_has_leader 0\noxetcd_server_stalled{{cause=\"{cause}\"}} 1\n");
            export(&mut diagnostics, 0, &page);

            assert_eq!(finding_keys(&diagnostics), expected);
        }
    }

    #[test]
    fn member_is_not_cut_off_if_all_others_fail_their_probes() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members[..1]);

        for (index, is_cut_off) in [(1, true), (2, false)] {
            diagnostics.members[index].probe = Some(Err("context deadline exceeded".into()));

            let finding = diagnose(&diagnostics).remove(0);
            assert_eq!(finding.problem.contains("cut off"), is_cut_off, "{finding:?}");
        }
    }

    #[test]
    fn user_flag_is_suggested_only_if_it_is_missing() {
        for (has_login, is_suggested) in [(false, true), (true, false)] {
            let state = Err("authentication is enabled; pass --user=NAME".into());
            let cause = Some(Cause::rejected(&api::Error::UserEmpty));
            let diagnostics = Diagnostics {
                members: vec![Member { state, cause, needs_login: true, ..Member::default() }],
                has_login,
                ..Diagnostics::default()
            };

            let remedy = remedy_for(&diagnostics, "auth").unwrap();
            assert_eq!(remedy.contains("pass --user"), is_suggested, "{remedy}");
        }
    }

    #[test]
    fn stalled_majority_is_not_also_unreachable() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].state = Err("no response".into());
        diagnostics.members[2].state = Err("no response".into());
        export(&mut diagnostics, 0, &[2, 3].map(|id| stalled(id, "wal")).concat());

        let expected = ["m2", "m3"].map(|name| one(Critical, "stall", name)).concat();
        assert_eq!(finding_keys(&diagnostics), expected);
    }

    #[test]
    fn recovery_is_not_suggested_while_a_majority_runs() {
        let page = "etcd_server_has_leader 0\n\
                    etcd_network_known_peers 3\n\
                    etcd_network_active_peers 2";

        for first_hung in [0, 1] {
            let mut diagnostics = cluster(3);
            lose_leader(&mut diagnostics.members);
            for index in first_hung..3 {
                diagnostics.members[index].state = Err("no response".into());
                export(&mut diagnostics, index, page);
            }

            assert_eq!(remedy_for(&diagnostics, "quorum").unwrap(), HUNG_QUORUM_REMEDY);
        }
    }

    #[test]
    fn hung_former_leader_is_no_sign_of_an_election() {
        let mut diagnostics = cluster(3);
        diagnostics.members[2].state.as_mut().unwrap().leader = 3;
        assert!(remedy_for(&diagnostics, "leader").is_some());

        diagnostics.members[2].probe = Some(Err("context deadline exceeded".into()));
        assert!(remedy_for(&diagnostics, "leader").is_none());
    }
}
