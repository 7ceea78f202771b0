//! The doctor's rules for limits and the audit log.

use super::finding::Severity::{Critical, Note, Warning};
use super::finding::{Finding, cluster_finding, names};
use crate::model::{Diagnostics, Member, is_oxetcd, limits};
use crate::output::text::printable;
use crate::session::hints;
use api::pb::oxetcdpb::LimitUsage;
use std::collections::BTreeMap;

/// Used part of an enforced limit from which it is reported.
const NEAR_SHARE: f64 = 0.9;
/// Maximum number of subjects that are reported. `etcdctl limits` lists the rest.
const SUBJECTS_MAX: usize = 10;

pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let members = &diagnostics.members;

    let mut subjects: Vec<_> = limits::merge(members).iter().filter_map(over_limit).collect();
    subjects.sort_by_key(|finding| finding.severity);
    findings.extend(subjects.into_iter().take(SUBJECTS_MAX));

    check_limit_files(members, findings);
    for member in members {
        check_audit_log(member, findings);
    }

    for (check, metric, flag, effect) in [
        ("limits-file", "oxetcd_limits_file_stale", "--limits-file", "are not limited"),
        ("audit", "oxetcd_audit_stalled", "--audit-log-path", "are not audited"),
    ] {
        for member in lacking(members, metric) {
            let problem = format!("only other members have {flag}, so its clients {effect}");
            let remedy = match is_oxetcd(member) {
                true => format!("give all members {flag}"),
                false => "replace Go etcd on this member, or keep clients away from it".to_owned(),
            };
            findings.push(member.finding(Warning, check, problem, remedy));
        }
    }
}

/// Returns the members whose metrics lack `metric`, if any other member has it.
fn lacking<'a>(members: &'a [Member], metric: &'a str) -> impl Iterator<Item = &'a Member> {
    let is_in_use = members.iter().any(|member| member.metric(metric).is_some());
    members.iter().filter(move |m| is_in_use && m.metrics().is_some() && m.metric(metric).is_none())
}

/// Reports a subject that has recently exceeded a limit, or is about to.
fn over_limit(row: &LimitUsage) -> Option<Finding> {
    let requests = row.recent_excess;
    let (severity, effect) = match (requests > 0, row.is_enforced) {
        (true, true) => (Warning, format!("requests refused recently: {requests}")),
        (true, false) => (Note, format!("requests that enforcing would have refused: {requests}")),
        (false, true) if limits::share(row) >= NEAR_SHARE => (Note, "it is enforced".to_owned()),
        (false, _) => return None,
    };

    let problem = format!(
        "{:?} uses {} of {} ({}) under limit {:?}; {effect}",
        printable(&row.subject),
        limits::amount(row, row.used),
        limits::amount(row, row.max),
        row.resource,
        row.limit,
    );
    let action = match row.resource.as_str() {
        "bytes" => {
            let compact = hints::compaction_command("");
            format!("have it write less, or delete its unneeded keys and then run: {compact}")
        }
        "keys" => "delete its unneeded keys".to_owned(),
        _ => "fix or stop that client".to_owned(),
    };
    let remedy = format!("raise the limit in --limits-file on all members, or {action}");
    Some(cluster_finding(severity, "limit", problem, remedy))
}

fn check_limit_files(members: &[Member], findings: &mut Vec<Finding>) {
    let mut by_fingerprint = BTreeMap::<u32, Vec<&Member>>::new();

    for member in members {
        let is_stale = member.metric("oxetcd_limits_file_stale").map(|value| value == 1.0);
        let mut file_error = (is_stale == Some(true)).then_some("see its log");

        match &member.limits {
            Some(Ok(report)) if report.fingerprint != 0 => {
                by_fingerprint.entry(report.fingerprint).or_default().push(member);
                file_error = Some(report.file_error.as_str()).filter(|text| !text.is_empty());
            }
            Some(Err(reason)) if is_stale.is_some() => {
                let problem = format!("the use of its limits was not checked ({reason})");
                let remedy = "run the check as root, or with a longer --command-timeout";
                findings.push(member.finding(Note, "limit", problem, remedy));
            }
            _ => {}
        }

        if let Some(error) = file_error {
            let problem = format!("it keeps its previous limits, and would not restart: {error}");
            let remedy = "correct the file given by --limits-file; it is reloaded within a second";
            findings.push(member.finding(Warning, "limits-file", problem, remedy));
        }
    }

    if by_fingerprint.len() > 1 {
        let sides: Vec<String> = by_fingerprint.into_values().map(names).collect();
        let problem =
            format!("these groups of members have different limits: {}", sides.join("; "));
        let remedy = "give all members the same --limits-file";
        findings.push(cluster_finding(Warning, "limits-file", problem, remedy));
    }
}

fn check_audit_log(member: &Member, findings: &mut Vec<Finding>) {
    if member.metric("oxetcd_audit_stalled") == Some(1.0) {
        let is_blocking = member.metric("oxetcd_audit_blocking") == Some(1.0);
        let (severity, effect) = match is_blocking {
            true => (Critical, "it refuses the requests that the log would record"),
            false => (Warning, "it drops lines once its buffer is full"),
        };

        let problem = format!("its audit log cannot be written, so {effect}");
        let remedy = "check whether the disk of --audit-log-path is full or hangs";
        findings.push(member.finding(severity, "audit", problem, remedy));
    }

    if let Some(lines) = member.metric("oxetcd_audit_dropped_lines_total").filter(|n| *n > 0.0) {
        let problem = format!("its audit log has dropped {lines} lines since the member started");
        let remedy = "find the gaps by their \"dropped\" lines; use a faster disk or a filter";
        findings.push(member.finding(Warning, "audit", problem, remedy));
    }
}
