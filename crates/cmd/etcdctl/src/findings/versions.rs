//! The rules for members of different clusters, versions or implementations.

use super::finding::Severity::{Critical, Note};
use super::finding::{Finding, cluster_finding, names};
use crate::model::{Diagnostics, Member, State, clusters, is_oxetcd, states};
use api::pb::oxetcdpb::PeerProcess;
use std::collections::BTreeSet;

/// The releases of Go etcd that cannot start once the cluster version is 3.7.
const OLDER_RELEASES: [&str; 2] = ["3.5.", "3.6."];

/// Reports a mixed cluster. The versions of its members may be equal.
pub(super) fn mixed_cluster(diagnostics: &Diagnostics) -> Option<Finding> {
    let members = || diagnostics.members.iter();
    let is_go = |member: &&Member| {
        let mut links = members().filter_map(|peer| peer.link_to(member.id));
        member.is_go() || links.any(|link| link.process() == PeerProcess::GoEtcd)
    };

    let go = names(members().filter(is_go));
    let ours = names(members().filter(|member| is_oxetcd(member)));
    if go.is_empty() || ours.is_empty() {
        return None;
    }

    let is_older = |version: &str| OLDER_RELEASES.iter().any(|older| version.starts_with(older));
    let older = states(diagnostics).filter(|(_, state)| is_older(&state.version));
    let has_unknown = members().any(|member| member.state.is_err() && !is_oxetcd(member));
    let remedy = match Vec::from_iter(older)[..] {
        _ if has_unknown => "reach all members first, because replacing the last one that runs Go \
                             etcd 3.5 or 3.6 ends the rollback by a restart"
            .into(),
        [(last, state)] => format!(
            "replace {} only once you trust oxetcd, because a rollback to Go etcd {} then needs \
             a downgrade instead of a restart",
            names([last]),
            state.version
        ),
        _ => "to finish the migration, replace one binary at a time, with the leader last".into(),
    };

    let problem = format!("Go etcd runs on {go}, and oxetcd on {ours}");
    Some(cluster_finding(Note, "migration", problem, remedy))
}

/// Checks that all members have the same cluster ID and versions, and reports an ongoing downgrade.
pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let distinct = |field: fn(&State) -> &String| {
        // Go etcd 3.5 reports no storage version, nor does a member of a cluster that just formed.
        let versions = states(diagnostics).map(|(_, state)| field(state).clone());
        versions.filter(|version| !version.is_empty()).collect::<BTreeSet<_>>()
    };
    let join = |all: BTreeSet<String>| Vec::from_iter(all).join(", ");

    if clusters(diagnostics).len() > 1 {
        let problem = "the endpoints belong to different clusters";
        let remedy = "pass the endpoints of one cluster; if they should be one, each may have \
                      writes that the other lacks, so compare their data, move away the data \
                      directories of the one that you give up, and let those machines --join";
        findings.push(cluster_finding(Critical, "cluster", problem, remedy));
    }

    for (check, label, all) in [
        ("version", "versions", distinct(|state| &state.version)),
        ("storage-version", "storage versions", distinct(|state| &state.storage_version)),
    ] {
        if all.len() > 1 {
            let problem = format!("members have different {label}: {}", join(all));
            let remedy = "finish the ongoing upgrade or downgrade";
            findings.push(cluster_finding(Note, check, problem, remedy));
        }
    }

    if let Some(target) = states(diagnostics).find_map(|(_, state)| state.downgrade.as_ref()) {
        let problem = format!("a downgrade to {target} is enabled");
        let remedy =
            "replace the etcd binaries one member at a time, or run etcdctl downgrade cancel";
        findings.push(cluster_finding(Note, "downgrade", problem, remedy));
    }
}

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;

    #[test]
    fn a_missing_storage_version_is_not_a_different_one() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].state.as_mut().unwrap().storage_version.clear();
        assert_eq!(finding_keys(&diagnostics), []);

        diagnostics.members[2].state.as_mut().unwrap().storage_version = "3.6.0".into();
        assert_eq!(finding_keys(&diagnostics), one(Note, "storage-version", ""));
    }

    #[test]
    fn last_member_of_an_older_go_release_keeps_the_easy_rollback() {
        let remedy = |go_versions: &[&str]| {
            let mut diagnostics = cluster(3);
            export(&mut diagnostics, 2, "oxetcd_scrubs_total 0");
            for (index, version) in go_versions.iter().enumerate() {
                diagnostics.members[index].activity = None;
                diagnostics.members[index].state.as_mut().unwrap().version = version.to_string();
                export(&mut diagnostics, index, "etcd_server_version 1");
            }
            remedy_for(&diagnostics, "migration").unwrap()
        };

        assert!(remedy(&["3.6.14"]).starts_with("replace m1 only once you trust oxetcd"));
        assert!(remedy(&["3.7.5", "3.6.14"]).starts_with("replace m2 only"));
        assert!(remedy(&["3.7.5"]).starts_with("to finish"));
        assert!(remedy(&["3.5.21", "3.5.21"]).starts_with("to finish"));
    }
}
