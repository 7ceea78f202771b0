//! A finding, and what all rules need to write one.

use crate::model::{Member, Quota};
use crate::output::text::{masked, shell_quoted};
use serde_json::{Value, json};

/// Severity of a finding, ordered from most to least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Critical,
    Warning,
    Note,
}

impl Severity {
    /// Returns how urgent it is to make room, or `None` if there is enough.
    pub fn of_quota(quota: Quota) -> Option<Severity> {
        let severity = if quota.percent() < 95 { Severity::Warning } else { Severity::Critical };
        quota.is_near().then_some(severity)
    }

    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Note => "note",
        }
    }
}

/// A problem or observation to report to the operator, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    /// Stable name of the check, for scripts to match on.
    pub check: &'static str,
    /// Name or endpoint of the affected member, or empty for a cluster-wide finding.
    pub member: String,
    pub problem: String,
    pub remedy: String,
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

impl Member {
    pub(super) fn finding(
        &self,
        severity: Severity,
        check: &'static str,
        problem: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding {
            severity,
            check,
            member: self.display_name(),
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }

    /// Returns the command that replaces this member with an empty one at the same peer URLs.
    pub(super) fn replace_command(&self) -> String {
        let urls = shell_quoted(&self.peer_urls.join(","));
        format!("etcdctl member replace {:x} --peer-urls={urls}", self.id)
    }
}

pub(super) fn cluster_finding(
    severity: Severity,
    check: &'static str,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> Finding {
    Finding {
        severity,
        check,
        member: String::new(),
        problem: problem.into(),
        remedy: remedy.into(),
    }
}

pub(super) fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    members.into_iter().map(Member::display_name).collect::<Vec<_>>().join(", ")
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

#[cfg(test)]
mod tests {
    use super::{cluster_finding, shell_quoted};
    use crate::findings::quorum::QUORUM_REMEDY;
    use crate::findings::tests::*;
    use crate::session::hints;

    #[test]
    fn urls_in_commands_are_quoted() {
        let mut diagnostics = cluster(1);
        diagnostics.members[0].peer_urls = vec!["http://a$(id):2380".into()];

        let command = diagnostics.members[0].replace_command();
        assert!(command.ends_with("--peer-urls='http://a$(id):2380'"), "{command}");
    }

    #[test]
    fn commands_are_separated_from_the_prose_of_a_remedy() {
        let compact = hints::compaction_command(" --endpoints=a,b");
        let quoted = format!("etcdctl x {}", shell_quoted("a'; \"$(b)"));
        let remedy = format!("run: {compact} ; {quoted}, or (etcdctl y) or {QUORUM_REMEDY}");

        let finding = cluster_finding(Note, "size", "", remedy);
        assert_eq!(
            finding.commands(),
            [compact.as_str(), quoted.as_str(), "etcdctl y", "etcdctl cluster recover"]
        );
    }
}
