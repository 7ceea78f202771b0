//! Formats the `check doctor` report as text or JSON.

use super::{Diagnostics, Finding, Member, Severity, availability, event_log};
use crate::output::Object;
use crate::output::text::{self, masked};
use serde_json::{Value, json};
use std::time::Duration;

/// Number of events that the text shows after a critical finding.
const EVENTS_MAX: usize = 8;

/// Renders the report as text or JSON, with a trailing newline.
pub fn render(diagnostics: &Diagnostics, findings: &[Finding], as_json: bool) -> String {
    if as_json { json(diagnostics, findings) + "\n" } else { lines(diagnostics, findings) }
}

fn count(findings: &[Finding], severity: Severity) -> usize {
    findings.iter().filter(|finding| finding.severity == severity).count()
}

/// Joins the findings that differ only in their member, and the latencies that share a remedy.
pub fn once_each(findings: &[Finding]) -> Vec<Finding> {
    let mut joined: Vec<Finding> = Vec::new();
    for finding in findings {
        let is_same = |other: &&mut Finding| {
            other.remedy == finding.remedy
                && (other.problem == finding.problem || other.is_latency())
        };
        match joined.iter_mut().find(is_same) {
            Some(same) if same.problem != finding.problem => {
                same.problem += &format!("; {}: {}", finding.member, finding.problem);
            }
            Some(same) => same.member = format!("{}, {}", same.member, finding.member),
            None => joined.push(finding.clone()),
        }
    }
    joined
}

impl Finding {
    /// Returns whether this is about a latency. Those persist, and must not hide an incident.
    pub fn is_latency(&self) -> bool {
        matches!(self.check, "disk" | "network")
    }

    /// Returns the check, the member and the problem as one line for a terminal.
    pub fn headline(&self) -> String {
        let separator = if self.member.is_empty() { "" } else { ": " };
        masked(&format!("{}: {}{separator}{}", self.check, self.member, self.problem))
    }

    /// Returns the finding as `-w json` and the console receive it.
    pub fn to_json(&self) -> Value {
        json!({
            "severity": self.severity.name(),
            "check": self.check,
            "member": self.member,
            "problem": self.problem,
            "remedy": self.remedy,
            "commands": self.commands(),
        })
    }

    /// Returns the etcdctl commands in the remedy, where punctuation must follow each.
    pub fn commands(&self) -> Vec<&str> {
        let mut commands = Vec::new();
        let mut rest = self.remedy.as_str();
        while let Some(start) = rest.find("etcdctl ") {
            let (command, after) = rest[start..].split_at(command_len(&rest[start..]));
            commands.push(command.trim_end());
            rest = after;
        }
        commands
    }
}

/// Returns the offset of the first punctuation in `text` that is outside of quotes and `$(…)`.
fn command_len(text: &str) -> usize {
    let mut quote = None;
    let mut depth = 0;

    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' if quote != Some('\'') => {
                characters.next();
            }
            _ if quote == Some(character) => quote = None,
            _ if quote.is_some() => {}
            '\'' | '"' => quote = Some(character),
            '(' if text[..at].ends_with('$') => depth += 1,
            ')' if depth > 0 => depth -= 1,
            '(' | ')' | ';' => return at,
            ',' if text[at..].starts_with(", ") => return at,
            _ => {}
        }
    }
    text.len()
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
