//! Reports stalled members, pending disk syncs and failed reads.

use super::finding::Finding;
use super::finding::Severity::{Critical, Warning};
use crate::model::{Diagnostics, Member, links, voters, withholds_vote};
use crate::session::metrics::PENDING_SYNC;
use member::Stall;

/// Age of a pending sync, in seconds, from which it is reported. A longer sync may span the
/// doctor's whole window, in which case no histogram counts it.
const PENDING_SYNC_MAX_S: f64 = 1.0;

const DISK_REMEDY: &str = "check its disk or volume, and the kernel log; a restart does not help";

/// Reports the stalled members, and the pending syncs that may stall one.
pub(super) fn check_stalls(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    for member in diagnostics.current() {
        let pending = describe_pending_sync(diagnostics, member);
        let is_explained = member.stall == Some(Stall::Replication)
            && (links::is_affected(diagnostics, member) || withholds_vote(member));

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

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;
    use crate::findings::{availability, once_each};

    #[test]
    fn stalled_member_is_named_and_adds_no_fault_tolerance() {
        for count in [1, 3] {
            let mut diagnostics = cluster(count);
            let page = stalled(1, "wal") + "oxetcd_disk_pending_sync_seconds 21.2\n";
            export(&mut diagnostics, 0, &page);

            let findings = diagnose(&diagnostics);
            assert_eq!(findings[0].severity, Critical);
            assert_eq!(
                findings[0].headline(),
                "stall: m1: WAL syncs are stalled; a disk sync has been pending for 21 s"
            );
            assert_eq!(diagnostics.healthy_voter_count() as u64, count - 1);
        }
    }

    #[test]
    fn stalled_replication_names_the_former_leader() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members);
        let page = [2, 3].map(|id| stalled(id, "replication")).concat();
        export(&mut diagnostics, 0, &page);

        let findings = once_each(&diagnose(&diagnostics));
        assert_eq!(
            findings[0].headline(),
            "stall: m2, m3: replication from the former leader (m1) is stalled"
        );
    }

    #[test]
    fn dead_members_and_outdated_reports_are_not_stalls() {
        let mut diagnostics = cluster(5);
        diagnostics.members[4].state = Err("connection refused; start it".into());
        diagnostics.members[4].scrape = Member::default().scrape;
        lose_leader(&mut diagnostics.members[3..]);
        export(&mut diagnostics, 0, &stalled(5, "replication"));
        export(&mut diagnostics, 3, &stalled(2, "wal"));

        assert_eq!(remedy_for(&diagnostics, "stall"), None);
    }

    #[test]
    fn stalls_of_different_ages_are_one_finding() {
        let mut diagnostics = cluster(3);
        export(&mut diagnostics, 1, &(stalled(2, "wal") + "oxetcd_disk_pending_sync_seconds 20"));
        export(&mut diagnostics, 2, &(stalled(3, "wal") + "oxetcd_disk_pending_sync_seconds 21"));

        assert_eq!(
            once_each(&diagnose(&diagnostics))[0].headline(),
            "stall: m2, m3: WAL syncs are stalled; a disk sync has been pending for up to 21 s"
        );
    }

    #[test]
    fn slow_read_is_a_warning_until_its_repetition_fails() {
        let timed_out = || Some(Err("context deadline exceeded".to_owned()));
        let mut diagnostics = cluster(1);
        export(&mut diagnostics, 0, "oxetcd_server_stalled{cause=\"wal\"} 0");
        diagnostics.members[0].set_first_probe(timed_out());

        let findings = diagnose(&diagnostics);
        assert_eq!((findings[0].severity, findings[0].check), (Warning, "probe"));
        assert_eq!(availability(&diagnostics, &findings).1, Some(Warning));
        assert_eq!(diagnostics.healthy_voter_count(), 1);

        diagnostics.members[0].probe = timed_out();
        assert_eq!(diagnose(&diagnostics)[0].severity, Critical);
    }

    #[test]
    fn failed_probe_of_a_stalled_member_is_not_reported() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].probe = Some(Err("context deadline exceeded".into()));
        export(&mut diagnostics, 1, &stalled(2, "wal"));

        assert_eq!(finding_keys(&diagnostics), one(Critical, "stall", "m2"));
    }

    #[test]
    fn hung_go_member_of_an_earlier_term_is_not_the_leader() {
        let mut diagnostics = cluster(3);
        lose_leader(&mut diagnostics.members[1..]);
        diagnostics.members[1].state.as_mut().unwrap().term = 1;
        assert_eq!(diagnostics.leader(), Some((1, 0)), "m1 still serves reads");

        diagnostics.members[0].probe = Some(Err("context deadline exceeded".into()));
        export(&mut diagnostics, 0, "etcd_server_version 1");
        export(&mut diagnostics, 1, &stalled(1, "replication"));

        let finding = diagnose(&diagnostics).remove(0);
        assert_eq!(finding.problem, "replication from the former leader (m2 or m3) is stalled");
        assert!(finding.remedy.starts_with("check the member's disk"), "{finding:?}");
    }

    #[test]
    fn sync_that_spans_the_window_is_a_slow_disk() {
        let mut diagnostics = cluster(3);
        export(&mut diagnostics, 1, "oxetcd_disk_pending_sync_seconds 1.2");
        assert_eq!(finding_keys(&diagnostics), one(Warning, "disk", "m2"));
    }

    #[test]
    fn failed_probe_is_critical() {
        let mut diagnostics = cluster(3);
        diagnostics.members[1].probe = Some(Err("context deadline exceeded".into()));
        assert_eq!(finding_keys(&diagnostics), one(Critical, "probe", "m2"));
    }
}
