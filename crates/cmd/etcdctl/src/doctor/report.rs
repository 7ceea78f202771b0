//! Formats the `check doctor` report as text or JSON.

use super::{Diagnostics, Finding, Member, Severity, State};
use crate::output::Object;

/// Renders the report as text or JSON, with a trailing newline.
pub fn render(diagnostics: &Diagnostics, findings: &[Finding], as_json: bool) -> String {
    if as_json { json(diagnostics, findings) + "\n" } else { lines(diagnostics, findings) }
}

fn count(findings: &[Finding], severity: Severity) -> usize {
    findings.iter().filter(|finding| finding.severity == severity).count()
}

fn lines(diagnostics: &Diagnostics, findings: &[Finding]) -> String {
    let mut out = member_summaries(diagnostics);
    for finding in findings {
        let severity = match finding.severity {
            Severity::Critical => "CRITICAL",
            Severity::Warning => "WARNING ",
            Severity::Note => "NOTE    ",
        };
        let prefix =
            if finding.member.is_empty() { String::new() } else { format!("{}: ", finding.member) };
        out += &format!(
            "{severity} {}: {prefix}{}\n         fix: {}\n",
            finding.check, finding.problem, finding.remedy
        );
    }

    let [critical, warnings, notes] = [Severity::Critical, Severity::Warning, Severity::Note]
        .map(|severity| count(findings, severity));
    let warnings = format!("{warnings} warning{}", if warnings == 1 { "" } else { "s" });
    let notes = format!("{notes} note{}", if notes == 1 { "" } else { "s" });

    if findings.is_empty() {
        out + "no problems found\n"
    } else {
        out + &format!("{critical} critical, {warnings}, {notes}\n")
    }
}

fn member_summaries(diagnostics: &Diagnostics) -> String {
    let mut out = String::new();
    for member in &diagnostics.members {
        out += &match &member.state {
            Ok(state) => format!("{}\n", summary(member, state)),
            Err(_) => format!("{} ({}) is unreachable\n", member.display_name(), member.endpoint),
        };
    }
    out
}

fn summary(member: &Member, state: &State) -> String {
    let role = member.role();
    let size = |bytes: i64| gocompat::format_bytes(u64::try_from(bytes).unwrap_or(0));
    format!(
        "{} ({}): {role}, version {}, revision {}, raft index {}, database {} of {} quota, {} in \
         use",
        member.display_name(),
        member.endpoint,
        state.version,
        state.revision,
        state.index,
        size(state.size),
        size(state.quota),
        size(state.size_in_use),
    )
}

/// Renders the report as `{"members":[…],"findings":[…],"critical":N,"warnings":N,"notes":N}`.
fn json(diagnostics: &Diagnostics, findings: &[Finding]) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(","));
    Object::default()
        .raw("members", &list(diagnostics.members.iter().map(member_json).collect()))
        .raw("findings", &list(findings.iter().map(finding_json).collect()))
        .number("critical", count(findings, Severity::Critical))
        .number("warnings", count(findings, Severity::Warning))
        .number("notes", count(findings, Severity::Note))
        .finish()
}

fn finding_json(finding: &Finding) -> String {
    Object::default()
        .text("severity", finding.severity.name())
        .text("check", finding.check)
        .text("member", &finding.member)
        .text("problem", &finding.problem)
        .text("remedy", &finding.remedy)
        .finish()
}

fn member_json(member: &Member) -> String {
    let mut object = Object::default()
        .text("name", &member.name)
        .text("id", &format!("{:x}", member.id))
        .text("endpoint", &member.endpoint)
        .raw("reachable", if member.state.is_ok() { "true" } else { "false" })
        .raw("learner", if member.is_learner { "true" } else { "false" });

    if let Ok(state) = &member.state {
        object = object
            .text("version", &state.version)
            .text("storageVersion", &state.storage_version)
            .text("leader", &format!("{:x}", state.leader))
            .number("raftTerm", state.term)
            .number("raftIndex", state.index)
            .number("raftAppliedIndex", state.applied)
            .number("revision", state.revision)
            .number("dbSize", state.size)
            .number("dbSizeInUse", state.size_in_use)
            .number("dbSizeQuota", state.quota)
            .number("roundTripSeconds", state.round_trip.as_secs_f64());
    }

    if let Some(hash) = member.hash {
        object = object
            .number("hash", hash.hash)
            .number("hashRevision", hash.revision)
            .number("compactRevision", hash.compacted);
    }

    if let Ok(scrape) = &member.scrape {
        if let Some(version) = &scrape.cluster_version {
            object = object.text("clusterVersion", version);
        }
        if let Some(days) = scrape.certificate_days {
            object = object.number("certificateDays", days);
        }

        for (name, value) in [
            ("clockOffsetSeconds", scrape.clock_offset),
            ("walFsyncP99Seconds", scrape.wal_fsync),
            ("backendCommitP99Seconds", scrape.backend_commit),
            ("peerRoundTripP99Seconds", scrape.peer_round_trip),
        ] {
            // A p99 above the highest histogram bucket is infinite, which JSON cannot represent, so
            // omit the field. The high latency is still reported as a finding.
            if let Some(value) = value.filter(|value| value.is_finite()) {
                object = object.number(name, value);
            }
        }
    }

    object.finish()
}
