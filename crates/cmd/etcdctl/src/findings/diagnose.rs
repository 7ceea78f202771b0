//! Runs all rules, in the order in which an operator should read their findings.

use super::finding::Finding;
use super::{
    addresses, alarms, backup, clients, consistency, health, placement, progress, quorum,
    reachability, space, tenancy, trust, versions,
};
use crate::model::Diagnostics;
use crate::session::hints::without_endpoints;

/// Runs all checks and returns the findings, ordered by severity. Causes precede their effects.
pub fn diagnose(diagnostics: &Diagnostics) -> Vec<Finding> {
    // Report a split brain alone. The remaining checks assume a single cluster, so they would
    // advise discarding the data of one side of the split.
    if let Some(finding) = consistency::split_brain(diagnostics) {
        return vec![finding];
    }

    let mut findings = Vec::new();
    consistency::check_identities(diagnostics, &mut findings);
    trust::check(diagnostics, &mut findings);
    progress::check_stalls(diagnostics, &mut findings);
    let has_moved = addresses::check(diagnostics, &mut findings);
    if !has_moved {
        quorum::check(diagnostics, &mut findings);
    }
    alarms::check(diagnostics, &mut findings);
    reachability::check(diagnostics, &mut findings);
    progress::check_probes(diagnostics, &mut findings);
    findings.extend(space::near_quota(diagnostics));

    for member in &diagnostics.members {
        if let Ok(state) = &member.state {
            space::check_fragmentation(member, state, &mut findings);
            health::check_status(diagnostics, member, state, &mut findings);
        }
        health::check_metrics(member, &mut findings);
        health::check_actions(member, &mut findings);
    }

    findings.extend(health::slow_disks(diagnostics));
    versions::check(diagnostics, &mut findings);
    findings.extend(versions::mixed_cluster(diagnostics));
    consistency::check_hashes(diagnostics, &mut findings);
    consistency::check_revisions(diagnostics, &mut findings);
    placement::check_cluster_size(diagnostics, &mut findings);
    space::check_compaction(diagnostics, &mut findings);
    backup::check(diagnostics, &mut findings);
    placement::check(diagnostics, &mut findings);
    clients::check(diagnostics, &mut findings);
    tenancy::check(diagnostics, &mut findings);

    for finding in &mut findings {
        finding.remedy = with_connection_flags(&finding.remedy, &diagnostics.connection_flags);
    }
    findings.sort_by_key(|finding| (finding.severity, finding.is_latency()));
    findings
}

/// Adds `flags` to each etcdctl command in `remedy`. A pasted command would otherwise act on
/// whichever cluster runs at the default endpoint.
fn with_connection_flags(remedy: &str, flags: &str) -> String {
    let without_endpoints = without_endpoints(flags);

    let mut parts = remedy.split("etcdctl ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for command in parts {
        let flags = if command.starts_with("--endpoints=") { &without_endpoints } else { flags };

        // A prompt inside `$(…)` would be invisible. `--user` is always the last flag.
        let needs_password = text.ends_with("$(") && flags.contains(" --user=");
        let password = if needs_password { ":PASSWORD" } else { "" };
        text += &format!("etcdctl{flags}{password} {command}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::with_connection_flags;
    use crate::findings::tests::*;

    #[test]
    fn a_healthy_cluster_of_three_or_five_has_no_findings() {
        assert_eq!(finding_keys(&cluster(3)), []);
        assert_eq!(finding_keys(&cluster(5)), []);
    }

    #[test]
    fn member_faults_are_attributed_to_the_member() {
        type InjectFault = fn(&mut Member);
        fn state(member: &mut Member) -> &mut State {
            member.state.as_mut().unwrap()
        }
        fn web(member: &mut Member) -> &mut Scrape {
            member.scrape.as_mut().unwrap()
        }

        let table: [(Severity, &str, InjectFault); 14] = [
            (Critical, "unreachable", |m| m.state = Err("connection refused; start it".into())),
            (Critical, "quota", |m| state(m).size = 2_100_000_000),
            (Warning, "quota", |m| state(m).size = 1_800_000_000),
            (Note, "fragmentation", |m| {
                state(m).size = 300 << 20;
                state(m).size_in_use = 100 << 20;
            }),
            (Warning, "lag", |m| {
                state(m).index = 3999;
                state(m).applied = 3999;
            }),
            (Warning, "lag", |m| state(m).applied = 3999),
            (Note, "learner", |m| m.is_learner = true),
            (Warning, "errors", |m| state(m).errors.push("something".into())),
            (Warning, "clock", |m| web(m).clock_offset = Some(-3.0)),
            (Critical, "certificate", |m| web(m).certificate_days = Some(2)),
            (Warning, "certificate", |m| web(m).certificate_days = Some(29)),
            (Warning, "network", |m| web(m).peer_round_trip = Some(f64::INFINITY)),
            (Warning, "network", |m| state(m).round_trip = std::time::Duration::from_millis(101)),
            (Note, "metrics", |m| m.scrape = Err("connection refused".into())),
        ];

        for (severity, check, fault) in table {
            let mut diagnostics = cluster(4);
            // Make the fourth member a learner, which leaves three voters.
            diagnostics.members[3].is_learner = true;
            fault(&mut diagnostics.members[1]);

            let is_reported = |all: &[(Severity, &str, String)]| {
                all.contains(&(severity, check, "m2".to_owned()))
            };
            assert!(
                is_reported(&finding_keys(&diagnostics)),
                "{check}: {:?}",
                finding_keys(&diagnostics)
            );

            diagnostics.members[1] = member(2);
            assert!(
                !is_reported(&finding_keys(&diagnostics)),
                "{check}: {:?}",
                finding_keys(&diagnostics)
            );
        }
    }

    #[test]
    fn cluster_wide_problems_are_reported() {
        assert_eq!(finding_keys(&cluster(1)), one(Note, "size", ""));
        assert_eq!(finding_keys(&cluster(4)), one(Warning, "size", ""));
        assert_eq!(finding_keys(&cluster(9)), one(Warning, "size", ""));

        let mut diagnostics = cluster(3);
        for at in [0, 2] {
            diagnostics.members[at].state.as_mut().unwrap().errors =
                vec!["memberID:2  alarm:NOSPACE ".into()];
        }
        assert_eq!(finding_keys(&diagnostics), one(Critical, "alarm", "m2"));

        let mut diagnostics = cluster(3);
        for at in [1, 2] {
            diagnostics.members[at].state = Err("connection refused; start it".into());
        }

        // A successful read proves a quorum, so the members are only unreachable from this host.
        let has_finding = |diagnostics: &Diagnostics, check| {
            diagnose(diagnostics).iter().any(|finding| finding.check == check)
        };
        assert!(
            has_finding(&diagnostics, "reach") && !has_finding(&diagnostics, "quorum"),
            "{:?}",
            diagnose(&diagnostics)
        );

        lose_leader(&mut diagnostics.members);
        assert!(!has_finding(&diagnostics, "reach"));
        let findings = diagnose(&diagnostics);
        assert_eq!((findings[0].check, findings[0].severity), ("quorum", Critical));
        assert!(findings[0].problem.contains("m2 is unreachable (http://h2:2379: connection ref"));
        assert_eq!(findings.len(), 1, "the dead members are not reported again");

        let mut diagnostics = cluster(3);
        for member in &mut diagnostics.members {
            member.state.as_mut().unwrap().leader = 0;
        }
        assert_eq!(finding_keys(&diagnostics), one(Critical, "leader", ""));

        let mut diagnostics = cluster(3);
        diagnostics.members[2].name.clear();
        diagnostics.members[2].state = Err("it never started".into());
        assert_eq!(diagnose(&diagnostics)[0].check, "unstarted");

        let gone = Diagnostics {
            members: vec![Member { endpoint: "a:1".into(), ..Member::default() }],
            ..Diagnostics::default()
        };
        assert_eq!(diagnose(&gone)[0].check, "unreachable");
    }

    #[test]
    fn commands_in_remedies_go_to_the_examined_cluster() {
        let remedy = "run: etcdctl a $(etcdctl b) ; etcdctl --endpoints=m2 c";
        assert_eq!(
            with_connection_flags(remedy, " --endpoints=prod --user=u"),
            "run: etcdctl --endpoints=prod --user=u a $(etcdctl --endpoints=prod --user=u:PASSWORD \
             b) ; etcdctl --user=u --endpoints=m2 c"
        );

        // Discovery would override the endpoint.
        let one_member = "etcdctl --endpoints=m2 defrag";
        assert_eq!(with_connection_flags(one_member, " --discovery-srv=example.com"), one_member);
    }
}
