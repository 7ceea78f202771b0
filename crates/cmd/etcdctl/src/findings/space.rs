//! The rules for a database that nears its quota: what fills it, how fast, and which client writes.

use super::finding::Severity::{self, Note, Warning};
use super::finding::{Finding, cluster_finding};
use crate::model::usage::{self, Rates};
use crate::model::{Diagnostics, Member, State, is_oxetcd, states, voters};
use crate::output::text::{age, printable, shell_quoted, size};
use crate::session::hints;
use bytes::Bytes;
use std::time::Duration;

/// A defrag is suggested when free space is at least this fraction of the file and at least
/// `FREE_BYTES_MIN`.
const FREE_SHARE: f64 = 0.5;
const FREE_BYTES_MIN: i64 = 100 << 20;
/// Part of the data from which a compaction alone takes a full database well below the warning.
const HISTORY_SHARE: f64 = 0.3;
/// Number of revisions at which a history that was never compacted is reported with severity
/// `Note`.
const HISTORY_NOTE: i64 = 1000;
/// Number of revisions at which a history that was never compacted is reported as a warning.
const HISTORY_WARNING: i64 = 100_000;
/// Number of revisions since the last compaction at which the history is reported with severity
/// `Note`. Most clusters write fewer revisions between periodic compactions.
const HISTORY_SINCE: i64 = 100_000;

/// Reports the fullest member if it nears its quota. All members hold the same data, so the others
/// would add nothing, and neither would a warning beside NOSPACE.
pub(super) fn near_quota(diagnostics: &Diagnostics) -> Option<Finding> {
    let (member, quota) = diagnostics.fullest()?;
    if diagnostics.alarm_types().contains("NOSPACE") {
        return None;
    }

    let problem = format!("the database uses {quota}{}", explain(diagnostics, member));
    let voter_quota = voters(diagnostics).filter_map(Member::quota).map(|quota| quota.max).min();
    let remedy = match voter_quota {
        Some(max) if member.is_learner && quota.max < max => {
            let name = member.display_name();
            format!("restart {name} with the voters' --quota-backend-bytes={max}")
        }
        _ => space_remedy(diagnostics),
    };
    Some(member.finding(Severity::of_quota(quota)?, "quota", problem, remedy))
}

/// Returns how to make room in the database.
pub(super) fn space_remedy(diagnostics: &Diagnostics) -> String {
    const CHOICE: &str = "raise --quota-backend-bytes on all members, or delete unneeded keys";

    let mut run = format!("run: {}", hints::compaction_command(""));
    if !runs_only_oxetcd(diagnostics) {
        run += " ; etcdctl defrag --cluster";
        if diagnostics.alarm_types().contains("NOSPACE") {
            run += " ; etcdctl alarm disarm";
        }
        if !diagnostics.members.iter().all(Member::is_direct) {
            run += " (on a host that reaches the members)";
        }
    }

    match history_share(diagnostics) {
        Some(share) if share >= HISTORY_SHARE => format!(
            "to discard the history, {run} ; to keep it short, set or lower \
             --auto-compaction-retention on all members"
        ),
        Some(_) => format!("{CHOICE} and then {run}"),
        None => format!("to discard the history, {run} ; if that frees too little, {CHOICE} first"),
    }
}

pub(super) fn runs_only_oxetcd(diagnostics: &Diagnostics) -> bool {
    diagnostics.members.iter().all(is_oxetcd)
}

/// Returns how much of its memory the member's key index uses, if that is over 80%.
pub(super) fn high_index_percent(member: &Member) -> Option<f64> {
    let used = member.metric("oxetcd_index_memory_bytes")?;
    let limit = member.metric("oxetcd_index_memory_limit_bytes")?;
    Some(100.0 * used / limit).filter(|percent| *percent > 80.0)
}

pub(super) fn check_fragmentation(member: &Member, state: &State, findings: &mut Vec<Finding>) {
    let free = state.size - state.size_in_use;
    if free >= FREE_BYTES_MIN && free as f64 >= FREE_SHARE * state.size as f64 {
        let problem = format!("{} of the {} database file is unused", size(free), size(state.size));
        let remedy = format!(
            "to reclaim the space, run: etcdctl --endpoints={} defrag",
            shell_quoted(&member.endpoint)
        );
        findings.push(member.finding(Note, "fragmentation", problem, remedy));
    }
}

/// Checks whether the history has never been compacted, or not for a long time.
pub(super) fn check_compaction(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let hashes = diagnostics.members.iter().filter_map(|member| member.hash);
    let Some(compacted) = hashes.map(|hash| hash.compacted).max() else { return };
    let compacted = compacted.max(0);
    let revision = states(diagnostics).map(|(_, state)| state.revision).max().unwrap_or(0);
    let kept = revision - compacted;

    let (severity, problem) = match compacted {
        0 if kept >= HISTORY_WARNING => {
            (Warning, "the history has never been compacted".to_owned())
        }
        0 if kept >= HISTORY_NOTE => (Note, "the history has never been compacted".to_owned()),
        1.. if kept >= HISTORY_SINCE => {
            (Note, format!("the last compaction was at revision {compacted}"))
        }
        _ => return,
    };

    let problem = format!("{problem}: {kept} revisions are retained");
    let remedy = "start all members with --auto-compaction-retention=1h, or compact periodically \
                  as Kubernetes does";
    findings.push(cluster_finding(severity, "compaction", problem, remedy));
}

/// Returns the part of the data that a compaction would free, from 0 to 1.
fn history_share(diagnostics: &Diagnostics) -> Option<f64> {
    let stored = diagnostics.stored.as_ref()?;
    let total = stored.bytes.saturating_add(stored.history_bytes);
    Some(stored.history_bytes as f64 / total.max(1) as f64)
}

/// Returns the sentences to append to a finding about the quota of `member`.
pub(super) fn explain(diagnostics: &Diagnostics, member: &Member) -> String {
    let in_use = member.state.as_ref().map_or(0, |state| state.size_in_use);
    let mut text = match history_share(diagnostics) {
        Some(share) => {
            let percent = (share * 100.0).floor();
            let freed = size((share * in_use as f64) as i64);
            format!(". History is {percent}% of the data, so a compaction would free about {freed}")
        }
        None => ". How much of that is history has not been measured".to_owned(),
    };

    if !diagnostics.alarm_types().contains("NOSPACE")
        && let Some(left) = time_until_full(member)
    {
        text += &format!(". Without a compaction, it is full in about {}", age(left));
    }

    if let Some(Ok(usage)) = usage::merge(&diagnostics.members)
        && let Some(client) = most_received(&usage.clients)
        && let Some(prefix) = most_received(&usage.prefixes)
    {
        text += &format!(". Client {client} sends the most data, and {prefix:?} receives the most");
    }
    text
}

fn time_until_full(member: &Member) -> Option<Duration> {
    let state = member.state.as_ref().ok()?;
    let recent = member.recent()?;

    // The first metric may change only at a backend commit, and the second omits all overhead.
    let names =
        ["etcd_mvcc_db_total_size_in_use_in_bytes", "etcd_debugging_mvcc_total_put_size_in_bytes"];
    let growth = names.into_iter().filter_map(|name| recent.increase(name)).reduce(f64::max)?;

    let free = (state.quota - state.size_in_use) as f64;
    Duration::try_from_secs_f64(recent.elapsed.as_secs_f64() * free / growth).ok()
}

/// Returns the name of the client or prefix for which the members have received the most bytes.
fn most_received(rows: &[(&Bytes, Rates)]) -> Option<String> {
    let (name, _) = rows.iter().max_by_key(|(_, rates)| rates.received_bytes as u64)?;
    Some(printable(name))
}

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;

    #[test]
    fn oxetcd_metrics_change_the_quota_rule_and_report_disputes() {
        let mut diagnostics = cluster(3);
        let state = diagnostics.members[1].state.as_mut().unwrap();
        state.quota = 100;
        state.size = 99;
        state.size_in_use = 50;

        assert_eq!(finding_keys(&diagnostics), one(Critical, "quota", "m2"));

        diagnostics.members[1].scrape.as_mut().unwrap().metrics =
            Metrics::parse("oxetcd_scrubs_total 0\noxetcd_state_disputed 1\n");
        assert_eq!(finding_keys(&diagnostics), one(Critical, "state", "m2"));
    }

    #[test]
    fn remedy_for_a_small_quota_names_the_replica() {
        let mut diagnostics = cluster_with_replica();
        let state = diagnostics.members[3].state.as_mut().unwrap();
        state.quota = 100;
        state.size = 99;

        let remedy = remedy_for(&diagnostics, "quota").unwrap();
        assert_eq!(remedy, "restart m4 with the voters' --quota-backend-bytes=2147483648");
    }

    #[test]
    fn long_uncompacted_history_is_reported() {
        let mut diagnostics = cluster(3);
        let mut with = |revision: i64, compacted: i64| {
            for member in &mut diagnostics.members {
                member.state.as_mut().unwrap().revision = revision;
                member.hash = Some(Hash { hash: 9, revision, compacted });
            }
            finding_keys(&diagnostics)
        };

        assert_eq!(with(999, -1), []);
        assert_eq!(with(1000, -1), one(Note, "compaction", ""));
        assert_eq!(with(100_000, 0), one(Warning, "compaction", ""));
        // A cluster last compacted at revision 5 is still reported, once it retains `HISTORY_SINCE`
        // revisions.
        assert_eq!(with(100_004, 5), []);
        assert_eq!(with(100_005, 5), one(Note, "compaction", ""));
        assert_eq!(with(9_100_005, 9_000_006), []);
    }

    #[test]
    fn quota_finding_names_the_history_the_time_left_and_the_writer() {
        use api::pb::oxetcdpb::{ActivityResponse, PrefixSize, Traffic};

        let traffic = |name: &'static str| {
            vec![Traffic { name: name.into(), received_bytes: 9, ..Traffic::default() }]
        };
        let mut diagnostics = cluster(1);
        diagnostics.members[0].activity = Some(Ok(ActivityResponse {
            clients: traffic("app@10.0.0.7"),
            prefixes: traffic("/jobs/"),
            ..ActivityResponse::default()
        }));

        let state = diagnostics.members[0].state.as_mut().unwrap();
        state.quota = 100_000;
        state.size_in_use = 90_000;
        export_earlier(&mut diagnostics, 0, "etcd_mvcc_db_total_size_in_use_in_bytes 89000");
        export(&mut diagnostics, 0, "etcd_mvcc_db_total_size_in_use_in_bytes 90000");

        for (bytes, history_bytes, freed, advice) in
            [(1, 99, "89 kB", "to discard"), (80, 20, "18 kB", "raise")]
        {
            diagnostics.stored = Some(PrefixSize { bytes, history_bytes, ..PrefixSize::default() });

            let finding = diagnose(&diagnostics).remove(0);
            assert!(finding.remedy.starts_with(advice), "{finding:?}");
            for text in [freed, "full in about 5 min", "app@10.0.0.7", "/jobs/"] {
                assert!(finding.problem.contains(text), "{finding:?}");
            }
        }
    }
}
