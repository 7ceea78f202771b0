//! The `check doctor` command, which examines every member, and reports present and upcoming
//! problems with their remedies as text or JSON.

use crate::findings::{Finding, Severity, availability, diagnose, once_each};
use crate::model::{Diagnostics, Member, event_log, gather};
use crate::output::text::{self, masked};
use crate::output::{Format, Object};
use crate::session::globals::Ctl;
use crate::session::hints;
use crate::standard::exact_args;
use cli::{Call, Exit, print};
use serde_json::Value;
use std::time::Duration;

/// Number of events that the text shows after a critical finding.
const EVENTS_MAX: usize = 8;

/// Runs `check doctor`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "check doctor command accepts no arguments")?;

    let ctl = Ctl::open_diagnosing(call)?;
    if !matches!(ctl.display.format, Format::Simple | Format::Json) {
        return Err(Exit::feature("check doctor supports only the simple and json output formats"));
    }

    let diagnostics = ctl.block_on_quietly(gather::examine(&ctl));
    let findings = diagnose(&diagnostics);

    // Do not print the usual troubleshooting hints for failed endpoints on exit, because the report
    // already includes them.
    hints::suppress();
    let as_json = ctl.display.format == Format::Json;
    print(render(&diagnostics, &findings, as_json))?;

    let is_critical = findings.iter().any(|finding| finding.severity == Severity::Critical);
    if is_critical { Err(Exit::code(1)) } else { Ok(()) }
}

/// Renders the report as text or JSON, with a trailing newline.
pub fn render(diagnostics: &Diagnostics, findings: &[Finding], as_json: bool) -> String {
    if as_json { json(diagnostics, findings) + "\n" } else { lines(diagnostics, findings) }
}

fn count(findings: &[Finding], severity: Severity) -> usize {
    findings.iter().filter(|finding| finding.severity == severity).count()
}

fn lines(diagnostics: &Diagnostics, findings: &[Finding]) -> String {
    let findings = &once_each(findings);

    let (sentence, _) = availability(diagnostics, findings);
    let mut out = masked(&sentence) + "\n\n";
    for finding in findings {
        let severity = finding.severity.name().to_uppercase();
        let remedy = masked(&finding.remedy);
        out += &format!("{severity:8} {}\n         fix: {remedy}\n\n", finding.headline());
    }

    for member in &diagnostics.members {
        out += &(masked(&summary(member)) + "\n");
    }
    if findings.iter().any(|finding| finding.severity == Severity::Critical) {
        out += &recent_events(diagnostics);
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

fn recent_events(diagnostics: &Diagnostics) -> String {
    let mut out = String::new();
    for entry in event_log::merge(&diagnostics.members).iter().take(EVENTS_MAX) {
        let bound = if entry.is_lower_bound { "over " } else { "" };
        let age = format!("{bound}{}", text::age(Duration::from_millis(entry.event.age_ms)));
        let observers = entry.observers().join(", ");
        out += &masked(&format!("{age:>11} ago: {} (seen by {observers})", entry.event.text));
        out += "\n";
    }

    if out.is_empty() { out } else { format!("\nRecent events:\n{out}\n") }
}

fn summary(member: &Member) -> String {
    let mut parts = vec![member.condition()];
    parts.extend(member.server());

    if let Ok(state) = &member.state {
        parts.push(format!("revision {}, raft index {}", state.revision, state.index));
        parts.push(format!("{} file", text::size(state.size)));
    }
    parts.extend(member.quota().map(|quota| format!("uses {quota}")));

    format!("{} ({}): {}", member.display_name(), member.endpoint, parts.join(", "))
}

/// Renders the report as the object that `docs/reference/json.md` describes.
fn json(diagnostics: &Diagnostics, findings: &[Finding]) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(","));
    let events = event_log::merge(&diagnostics.members);
    let (sentence, _) = availability(diagnostics, findings);

    Object::default()
        .text("availability", &sentence)
        .raw("members", &list(diagnostics.members.iter().map(member_json).collect()))
        .raw("findings", &Value::from_iter(findings.iter().map(Finding::to_json)).to_string())
        .raw("events", &list(events.iter().map(|entry| entry.to_json().to_string()).collect()))
        .number("critical", count(findings, Severity::Critical))
        .number("warnings", count(findings, Severity::Warning))
        .number("notes", count(findings, Severity::Note))
        .finish()
}

fn member_json(member: &Member) -> String {
    let mut object = Object::default()
        .text("name", &member.name)
        .text("id", &format!("{:x}", member.id))
        .text("endpoint", &member.endpoint)
        .text("role", member.role())
        .raw("reachable", if member.is_direct() { "true" } else { "false" })
        .raw("learner", if member.is_learner { "true" } else { "false" });

    if let Some(stall) = member.stall {
        object = object.text("stall", stall.name());
    }
    if let Some(outage) = member.outage() {
        object = object.number("downSeconds", outage.duration_ms / 1000);
    }

    if let Ok(state) = &member.state {
        object = object
            .text("server", &member.server().unwrap_or_default())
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
