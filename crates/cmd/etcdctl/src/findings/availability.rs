//! The first sentence of each report, which says whether clients can read and write.
//!
//! Reads are tested. Writes are inferred from alarms and stalls, because a probe must not write.

use super::clients;
use super::finding::Severity::{self, Critical, Warning};
use super::finding::{Finding, names};
use crate::model::{Diagnostics, Member, is_leaderless_by_metrics};

/// Returns the sentence, and its severity unless all members serve their clients.
pub fn availability(diagnostics: &Diagnostics, findings: &[Finding]) -> (String, Option<Severity>) {
    if !diagnostics.current().any(Member::has_served_read) {
        let is_critical = findings.iter().any(|finding| finding.severity == Critical);
        if !is_critical && diagnostics.current().any(|member| member.is_slow) {
            return (
                "Clients wait long for reads, but no member is stalled.".into(),
                Some(Warning),
            );
        }
        return (without_reads(diagnostics), Some(Critical));
    }
    if let Some(text) = obstacle(diagnostics, findings) {
        return (text.to_owned(), Some(Critical));
    }

    let failing = names(diagnostics.current().filter(|member| fails_writes(member)));
    let writers = || diagnostics.current().filter(|m| m.has_served_read() && !fails_writes(m));
    let audited = names(writers().filter(|member| is_blocked_by_audit(member)));

    if !audited.is_empty() {
        // The log's filter decides which reads and writes those are.
        (format!("Requests that the audit log records fail through {audited}."), Some(Critical))
    } else if writers().next().is_none() {
        (format!("Clients can read, but cannot write through {failing}."), Some(Critical))
    } else if writers().all(|member| member.scrape.is_err()) {
        ("Clients can read; without /metrics, writes were not checked.".into(), Some(Warning))
    } else if failing.is_empty() {
        with_working_members(diagnostics, findings)
    } else if diagnostics.current().all(Member::has_served_read) {
        // A member with a hung disk serves until it is too far ahead of that disk.
        (
            format!("Clients can read and write, but writes through {failing} may fail."),
            Some(Warning),
        )
    } else {
        (format!("Clients can read and write, but not through {failing}."), Some(Warning))
    }
}

/// Returns the sentence for a cluster whose members all serve the clients that they admit.
pub(super) fn with_working_members(
    diagnostics: &Diagnostics,
    findings: &[Finding],
) -> (String, Option<Severity>) {
    let has_problem = |check| findings.iter().any(|f| f.check == check && f.severity <= Warning);

    if has_problem(clients::TRUST) {
        let text = "Connected clients can read and write, but some could not connect again.";
        (text.into(), Some(Warning))
    } else if clients::has_expired_certificate(diagnostics) {
        let text = "Connected clients can read and write, but some have expired certificates.";
        (text.into(), Some(Warning))
    } else if has_problem(clients::REJECTED) {
        let text = "Accepted clients can read and write, but others have failed to connect.";
        (text.into(), Some(Warning))
    } else {
        ("Clients can read and write.".into(), None)
    }
}

fn fails_requests(member: &Member) -> bool {
    member.is_failing() || member.role() == "no leader" || is_leaderless_by_metrics(member)
}

fn is_blocked_by_audit(member: &Member) -> bool {
    member.metric("oxetcd_audit_stalled") == Some(1.0)
        && member.metric("oxetcd_audit_blocking") == Some(1.0)
}

fn fails_writes(member: &Member) -> bool {
    let is_stalled = member.metric("oxetcd_server_stalled").is_some_and(|causes| causes > 0.0);
    is_stalled || fails_requests(member) || !member.is_running()
}

/// Returns the sentence for a cluster in which no read has succeeded.
fn without_reads(diagnostics: &Diagnostics) -> String {
    let failing = names(diagnostics.current().filter(|member| fails_requests(member)));

    if diagnostics.is_listed && diagnostics.current().all(fails_requests) {
        "Clients cannot read or write.".into()
    } else if !failing.is_empty() {
        // The others may be serving beyond a partition.
        format!("Clients cannot read or write through {failing}; no member is known to work.")
    } else if diagnostics.current().any(|member| member.is_running() || member.needs_login) {
        "It is unknown whether clients can read and write.".into()
    } else {
        "Clients cannot read or write from this host.".into()
    }
}

/// Returns the sentence for a fault that affects clients although reads succeed.
fn obstacle(diagnostics: &Diagnostics, findings: &[Finding]) -> Option<&'static str> {
    let alarms = diagnostics.alarm_types();
    let is_critical =
        |check: &str| findings.iter().any(|f| f.check == check && f.severity == Critical);

    if is_critical("split-brain") || is_critical("cluster") || is_critical("duplicate-id") {
        Some("Clients read and write different data, depending on the endpoint.")
    } else if alarms.contains("CORRUPT") {
        Some("Clients cannot write, and may read corrupted data.")
    } else if alarms.contains("NOSPACE") {
        Some("Clients can read and delete, but cannot write, because of a NOSPACE alarm.")
    } else if is_critical("disk-full") {
        Some("Clients can read, but writes may fail, because a disk is full.")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use crate::extensions::doctor::render;
    use crate::findings::tests::*;

    #[test]
    fn first_sentence_says_whether_clients_can_read_and_write() {
        type InjectFault = fn(&mut Diagnostics);
        let table: [(&str, InjectFault); 10] = [
            ("can read and write.", |_| {}),
            ("audit log records fail through m1.", |d| {
                export(d, 0, "oxetcd_audit_stalled 1\noxetcd_audit_blocking 1");
            }),
            ("but writes through m2 may fail.", |d| export(d, 0, &stalled(2, "wal"))),
            ("but not through m2.", |d| d.members[1].probe = Some(Err("timed out".into()))),
            ("can read, but cannot write", |d| {
                let stalls = [2, 3].map(|id| stalled(id, "wal")).concat();
                export(d, 0, &(stalls + "oxetcd_server_stalled{cause=\"quorum\"} 1"));
            }),
            ("a NOSPACE alarm", |d| raise(d, "memberID:1 alarm:NOSPACE")),
            ("corrupted data", |d| raise(d, "alarm:CORRUPT")),
            ("cannot read or write.", |d| lose_leader(&mut d.members)),
            ("from this host", |d| d.members.fill(Member { is_listed: true, ..Member::default() })),
            ("unknown", |d| {
                d.is_listed = false;
                d.members = vec![Member { needs_login: true, ..Member::default() }];
            }),
        ];

        for (expected, fault) in table {
            let mut diagnostics = cluster(3);
            fault(&mut diagnostics);

            let text = render(&diagnostics, &diagnose(&diagnostics), false);
            assert!(text.lines().next().unwrap().contains(expected), "{expected}: {text}");
        }
    }
}
