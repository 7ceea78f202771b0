//! Explains the NOSPACE and CORRUPT alarms, and how to end them.

use super::finding::Finding;
use super::finding::Severity::Critical;
use super::space::{explain, high_index_percent, runs_only_oxetcd, space_remedy};
use crate::model::{Diagnostics, Member, voters};
use crate::session::hints;

pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    for (alarm, id) in diagnostics.active_alarms() {
        let raiser = diagnostics.members.iter().find(|member| member.id == id);

        let mut problem = format!("alarm {alarm}: all members reject writes");
        let remedy = if alarm != "NOSPACE" {
            corruption_remedy(diagnostics, raiser)
        } else if raiser.is_some_and(is_limited_by_index) {
            problem += ". The key index has used up its memory";
            format!(
                "give it more memory (--memory-limit), or delete unneeded keys and then run: {}",
                hints::compaction_command("")
            )
        } else if is_far_below_quota(diagnostics) {
            problem += ". No member is near its quota, so a client may have raised it";
            "if writes may resume, run: etcdctl alarm disarm".into()
        } else {
            // The full member may not be among those that have responded.
            if let Some((fullest, quota)) = diagnostics.fullest()
                && raiser.is_some_and(|raiser| raiser.state.is_ok())
            {
                problem += &format!(". The database uses {quota}");
                problem += &explain(diagnostics, fullest);
            }

            if runs_only_oxetcd(diagnostics) {
                problem += ". Below 80%, the alarm clears itself if oxetcd has raised it, and otherwise needs etcdctl alarm disarm";
            }
            space_remedy(diagnostics)
        };

        let member = if id == 0 { String::new() } else { diagnostics.name_of(id) };
        findings.push(Finding { severity: Critical, check: "alarm", member, problem, remedy });
    }
}

/// Returns whether every member is known to use less than half of its quota.
fn is_far_below_quota(diagnostics: &Diagnostics) -> bool {
    let is_low = |member: &Member| member.quota().is_some_and(|quota| quota.percent() < 50);
    diagnostics.members.iter().all(is_low)
}

/// Returns whether the member's key index is nearer to its limit than its database is.
fn is_limited_by_index(member: &Member) -> bool {
    let quota_percent = member.quota().map_or(0, |quota| quota.percent());
    high_index_percent(member).is_some_and(|percent| percent > quota_percent as f64)
}

/// Returns how to recover from a CORRUPT alarm. Go etcd blames no member if no majority agrees.
fn corruption_remedy(diagnostics: &Diagnostics, blamed: Option<&Member>) -> String {
    let others_have_quorum = |blamed: &&Member| {
        let others = voters(diagnostics).filter(|m| m.id != blamed.id && m.is_running());
        2 * others.filter(|member| member.stall.is_none()).count() > diagnostics.voter_count()
    };

    match blamed.filter(others_have_quorum) {
        Some(member) => format!(
            "stop the corrupted member, move its data directory away, and run: {} ; then run \
             etcdctl alarm disarm",
            member.replace_command()
        ),
        None => "stop no member, because no intact majority is known. Start any that are down; \
                 otherwise save a snapshot of each member, and restore the right one with \
                 --bump-revision=1000000000 --mark-compacted, or a backup"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;

    #[test]
    fn corrupted_member_is_stopped_only_if_a_quorum_remains() {
        for (voters, alarm, advice) in [
            (3, "memberID:1 alarm:CORRUPT", "stop the"),
            (2, "memberID:1 alarm:CORRUPT", "stop no"),
            (3, "alarm:CORRUPT", "stop no"),
        ] {
            let mut diagnostics = cluster(voters);
            raise(&mut diagnostics, alarm);

            let findings = diagnose(&diagnostics);
            assert!(findings[0].remedy.starts_with(advice), "{findings:?}");
        }
    }

    #[test]
    fn nospace_from_the_key_index_asks_for_memory() {
        let page = "oxetcd_index_memory_bytes 100\noxetcd_index_memory_limit_bytes 100\n";
        let metrics = Metrics::parse(page);

        let mut diagnostics = cluster(3);
        raise(&mut diagnostics, "memberID:1 alarm:NOSPACE");
        diagnostics.members[0].scrape = Ok(Scrape { metrics, ..Scrape::default() });
        assert!(diagnose(&diagnostics)[0].remedy.contains("--memory-limit"));
    }
}
