//! The rules that find members with different data or with the same identity.

use super::finding::Severity::{Critical, Warning};
use super::finding::{Finding, cluster_finding, names};
use crate::model::{Diagnostics, Member, State, states};
use member::Tally;
use std::collections::BTreeMap;

/// Finds two groups with the same cluster ID and different leaders, where one group does not list
/// the other group's leader.
pub(super) fn split_brain(diagnostics: &Diagnostics) -> Option<Finding> {
    let with_leader = || {
        states(diagnostics)
            .filter(|(_, state)| state.members.iter().any(|member| member.id == state.leader))
    };
    let is_split =
        |a: &State, b: &State| a.cluster == b.cluster && a.members.iter().all(|m| m.id != b.leader);
    let (first, second) = with_leader().find_map(|(_, first)| {
        let (_, second) = with_leader().find(|(_, other)| is_split(first, other))?;
        Some((first, second))
    })?;

    let describe = |side: &State| {
        let followers = with_leader().filter(|(_, state)| state.leader == side.leader);
        let followers = names(followers.map(|(member, _)| member));
        format!("{followers} (leader {:x}, revision {})", side.leader, side.revision)
    };
    let first = describe(first);
    let second = describe(second);

    let problem = format!(
        "split brain: {first} and {second} have different member lists and accept writes \
         independently"
    );
    let remedy = "if no member was removed just now, --force-new-cluster is the likely cause. \
                  Stop all clients and save a snapshot of each side, because each may have writes \
                  that the other lacks. Then stop one side, move its data directories away, and \
                  let its machines --join the other";
    Some(cluster_finding(Critical, "split-brain", problem, remedy))
}

/// Finds servers that share a member ID, and servers that the cluster does not list.
pub(super) fn check_identities(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let listed_cluster =
        states(diagnostics).find(|(member, _)| member.is_listed).map(|(_, state)| state.cluster);
    let mut by_id: BTreeMap<(u64, u64), Vec<&Member>> = BTreeMap::new();
    for (member, state) in states(diagnostics) {
        by_id.entry((state.cluster, member.id)).or_default().push(member);
    }

    for ((cluster, id), servers) in by_id {
        match servers[..] {
            [member] if !member.is_listed && Some(cluster) == listed_cluster => {
                let problem = format!(
                    "this server runs as member {id:x}, which the cluster no longer lists: its \
                     data is stale"
                );
                let remedy = "stop this server and remove it from all endpoint lists; do not \
                              recover from its data directory";
                findings.push(member.finding(Critical, "unlisted", problem, remedy));
            }
            [_] => {}
            _ => {
                let endpoints: Vec<&str> =
                    servers.iter().map(|member| member.endpoint.as_str()).collect();
                let problem = format!(
                    "{} are separate servers with the same member ID {id:x}: they do not \
                     replicate to each other",
                    endpoints.join(", ")
                );
                let remedy = "if they are meant to be one cluster, stop their clients, save a \
                              snapshot of each server, and stop the servers. Then restore the \
                              snapshot that you want for each member, with its own --name and \
                              --initial-advertise-peer-urls and a common --initial-cluster, and \
                              with --bump-revision=1000000000 --mark-compacted";
                findings.push(cluster_finding(Critical, "duplicate-id", problem, remedy));
            }
        }
    }

    if !diagnostics.is_listed && states(diagnostics).any(|(member, _)| !member.is_learner) {
        let problem =
            "no endpoint returned the member list, so quorum and cluster size were not checked";
        let remedy = if diagnostics.members.iter().any(|member| member.is_namespaced) {
            "pass the members' client URLs in --endpoints, instead of a proxy with a namespace"
        } else if states(diagnostics).all(|(_, state)| state.index == 0) {
            "the members that responded have no data; check that their volumes are mounted, and \
             add another member's client URL to --endpoints"
        } else {
            "run the check again, with a longer --command-timeout"
        };
        findings.push(cluster_finding(Warning, "members", problem, remedy));
    }
}

/// Finds members that have applied the same Raft entries and yet have different revisions.
/// Comparing `HashKV` results misses this, because all members hash only up to the lowest revision
/// among them.
pub(super) fn check_revisions(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let mut by_index: BTreeMap<u64, BTreeMap<i64, Vec<&Member>>> = BTreeMap::new();
    for (member, state) in states(diagnostics) {
        if member.is_listed && state.is_idle {
            let by_revision = by_index.entry(state.applied).or_default();
            by_revision.entry(state.revision).or_default().push(member);
        }
    }

    for (index, by_revision) in by_index {
        if by_revision.len() <= 1 {
            continue;
        }

        let sides: Vec<_> = by_revision
            .into_iter()
            .map(|(revision, members)| format!("{revision} on {}", names(members)))
            .collect();
        let problem = format!(
            "members hold different data: the revision at raft index {index} is {}",
            sides.join("; ")
        );

        let remedy = "the members may have been restored from different snapshots. Save a \
                      snapshot of each member, choose one, and restore all members from it with \
                      --bump-revision=1000000000 --mark-compacted";
        findings.push(cluster_finding(Critical, "revision", problem, remedy));
    }
}

/// Members with the same compact revision, grouped by the hash of their data.
type MembersByHash<'a> = BTreeMap<u32, Vec<&'a Member>>;

/// Compares the voters' hashes, and blames a member only if a quorum of the others agrees.
pub(super) fn check_hashes(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let Some(hashes) = diagnostics.comparable_groups() else { return };

    let voter_count = diagnostics.voter_count().max(hashes.values().map(Vec::len).sum());
    let groups: BTreeMap<i64, Tally<u32, &Member>> =
        hashes.into_iter().map(|(revision, group)| (revision, Tally::from_iter(group))).collect();

    // The members know whose database is only a copy. If they dispute, a majority proves nothing.
    let is_disputed =
        diagnostics.members.iter().any(|m| m.metric("oxetcd_state_disputed") == Some(1.0));

    // Compare the hashes within each group.
    for tally in groups.values().filter(|tally| tally.0.len() > 1) {
        match tally.majority(voter_count) {
            Some((good, _)) if !is_disputed => blame_minority(&tally.0, *good, findings),
            _ => findings.push(undecided_mismatch(&tally.0)),
        }
    }

    // Report what could not be compared.
    let mut skipped = diagnostics.unhashed.clone();
    if groups.len() > 1 {
        let group = |(revision, Tally(by_hash)): (&i64, &Tally<u32, &Member>)| {
            format!("{revision} on {}", names(by_hash.values().flatten().copied()))
        };
        let sides: Vec<_> = groups.iter().map(group).collect();
        skipped.push(format!("compact revisions differ ({})", sides.join("; ")));
    }

    if !skipped.is_empty() {
        let problem = format!("not all members' data was compared: {}", skipped.join("; "));
        let remedy = "run the check again; use root if auth is enabled, and a longer \
                      --command-timeout if hashing timed out";
        findings.push(cluster_finding(Warning, "hash", problem, remedy));
    }
}

/// Reports each member whose hash is not `good`, the hash that a quorum agrees on.
fn blame_minority(by_hash: &MembersByHash<'_>, good: u32, findings: &mut Vec<Finding>) {
    let majority = names(by_hash[&good].iter().copied());

    for (hash, members) in by_hash.iter().filter(|(hash, _)| **hash != good) {
        for member in members {
            let problem = format!(
                "this member's data differs from that of {majority} (hash {hash}, not {good})"
            );
            let remedy = format!(
                "stop it, move its data directory away, and run: {}",
                member.replace_command()
            );
            findings.push(member.finding(Critical, "hash", problem, remedy));
        }
    }
}

/// Returns the finding for different hashes of which none is known to be right.
fn undecided_mismatch(by_hash: &MembersByHash<'_>) -> Finding {
    let sides: Vec<String> = by_hash
        .iter()
        .map(|(hash, members)| format!("{hash} on {}", names(members.clone())))
        .collect();

    let problem = format!(
        "members hold different data, and no quorum agrees independently: hash {}",
        sides.join("; hash ")
    );
    let remedy =
        "save a snapshot of each member and compare their keys before you replace any of them";
    cluster_finding(Critical, "hash", problem, remedy)
}

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;

    #[test]
    fn hash_mismatch_is_distinguished_from_compaction_skew() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].hash = Some(Hash { hash: 8, revision: 500, compacted: 2 });
        assert_eq!(
            finding_keys(&diagnostics),
            one(Warning, "hash", ""),
            "m2 could not be compared"
        );

        diagnostics.members[1].hash = Some(Hash { hash: 8, revision: 500, compacted: 1 });
        assert_eq!(
            finding_keys(&diagnostics),
            one(Critical, "hash", "m2"),
            "only the minority is blamed"
        );

        let scrape = diagnostics.members[1].scrape.as_mut().unwrap();
        let disputed = Metrics::parse("oxetcd_state_disputed 1\n");
        let undisputed = std::mem::replace(&mut scrape.metrics, disputed);
        let keys = finding_keys(&diagnostics);
        assert!(keys.contains(&one(Critical, "hash", "")[0]), "a dispute blames no member");
        diagnostics.members[1].scrape.as_mut().unwrap().metrics = undisputed;

        diagnostics.members[2].hash = Some(Hash { hash: 7, revision: 500, compacted: 1 });
        assert_eq!(
            finding_keys(&diagnostics),
            one(Critical, "hash", ""),
            "without a quorum no member is blamed"
        );

        let mut diagnostics = cluster(3);
        diagnostics.members[0].state.as_mut().unwrap().version = "3.6.0".into();
        assert_eq!(finding_keys(&diagnostics), one(Note, "version", ""));

        diagnostics.members[0].state.as_mut().unwrap().cluster = 8;
        diagnostics.members[0].state.as_mut().unwrap().leader = 9;
        let first = diagnostics.members[0].state.as_mut().unwrap();
        first.index = 90_000;
        first.applied = 90_000;
        assert_eq!(
            finding_keys(&diagnostics),
            [one(Critical, "cluster", ""), one(Note, "version", "")].concat()
        );
    }

    #[test]
    fn split_brain_blames_neither_side() {
        for is_majority_listed in [false, true] {
            let mut diagnostics = cluster(3);
            for member in &mut diagnostics.members {
                let (leader, size) = if member.id == 1 { (1, 1) } else { (2, 3) };
                member.is_listed = member.id == 1 || is_majority_listed;
                let state = member.state.as_mut().unwrap();
                state.leader = leader;
                state.members = (1..=size)
                    .map(|id| api::pb::etcdserverpb::Member { id, ..Default::default() })
                    .collect();
            }
            assert_eq!(finding_keys(&diagnostics), one(Critical, "split-brain", ""));
        }
    }

    #[test]
    fn different_revisions_at_one_index_are_critical_only_on_idle_members() {
        let mut diagnostics = cluster(3);
        diagnostics.members[0].state.as_mut().unwrap().revision += 1;
        assert_eq!(finding_keys(&diagnostics), []);

        for member in &mut diagnostics.members {
            member.state.as_mut().unwrap().is_idle = true;
        }
        assert_eq!(finding_keys(&diagnostics), one(Critical, "revision", ""));
    }

    #[test]
    fn checks_that_did_not_run_are_warnings() {
        let mut diagnostics = cluster(3);
        diagnostics.members[2].hash = None;
        diagnostics.unhashed = vec!["m3 did not return its hash".into()];
        assert_eq!(finding_keys(&diagnostics), one(Warning, "hash", ""));

        let unlisted = Member { is_listed: false, ..member(1) };
        assert_eq!(
            finding_keys(&Diagnostics { members: vec![unlisted], ..Diagnostics::default() }),
            one(Warning, "members", "")
        );
    }
}
