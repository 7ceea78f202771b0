//! The findings of `etcd --check-config`, and its output.

use crate::logging::{self, Level, LogRecord};
use member::Fatal;
use serde_json::Value;
use std::fmt;

/// Exit code if there are warnings, but no errors. 2 is taken by an invalid command line.
const EXIT_WARNINGS: u8 = 3;
/// Exit code if there is no error, but the data could not be checked.
const EXIT_INCONCLUSIVE: u8 = 4;

/// Beginnings of the warnings about something that Go etcd does too. They are left out, because
/// they are no reason against a switch, and would hide the findings that are.
const SAME_AS_GO: &[&str] = &[
    "'data-dir' was empty",
    "--max-snapshots is deprecated",
    "--v2-deprecation is deprecated",
    "--watch-progress-notify-interval",
    "Detected that checkpointing",
    "Running http and grpc server on single port",
    "Running with --unsafe-no-fsync",
    "Validation on configuration change failed",
    "alarm ",
    "authentication is enabled, but the peer port",
    "automatically generate certificates",
    "cannot set special environment variable",
    "check file permission",
    "discovery token is ignored",
    "exceeded recommended request limit",
    "failed to apply request",
    "flag is no longer supported",
    "ignoring client auto TLS",
    "ignoring client certificate authentication",
    "ignoring peer auto TLS",
    "ignoring unusable client TLS files",
    "it isn't recommended to use default name",
    "quota size exceeds",
    "scheme is ",
    "simple token is not cryptographically signed",
    "unable to set a member local address",
    "unknown JWT options",
    "unrecognized environment variable",
    "use default bcrypt cost",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// What was checked.
    Note,
    /// The member would start, but behave differently from Go etcd, or needs attention.
    Warning,
    /// The data may be damaged, or may only have changed while it was read.
    Inconclusive,
    /// The member would not start, or would stop the writes of its cluster.
    Error,
}

#[derive(Debug, PartialEq, Eq)]
struct Finding {
    severity: Severity,
    text: String,
    /// Empty if `text` includes the fix.
    fix: String,
}

/// The result of a check. Its `Display` form is the output of the command.
#[derive(Debug, Default)]
pub struct Report {
    findings: Vec<Finding>,
    /// Whether the data directory has no WAL, which usually means that its path is wrong.
    pub(super) is_new_member: bool,
}

impl Report {
    /// Returns 0 without findings, 1 with an error, 3 with only warnings, and 4 if the data could
    /// not be checked.
    pub fn exit_code(&self) -> u8 {
        match self.worst() {
            Severity::Note => 0,
            Severity::Warning => EXIT_WARNINGS,
            Severity::Inconclusive => EXIT_INCONCLUSIVE,
            Severity::Error => 1,
        }
    }

    pub(super) fn add(&mut self, severity: Severity, text: String, fix: &str) {
        // Some warnings are logged once for clients and once for peers.
        let finding = Finding { severity, text, fix: fix.to_owned() };
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
    }

    pub(super) fn add_error(&mut self, error: &dyn fmt::Display) {
        self.add(Severity::Error, error.to_string(), "");
    }

    /// Adds the warnings among the `records` that a start would log.
    pub(super) fn add_logged(&mut self, records: Vec<LogRecord>) {
        for LogRecord { level, mut message, mut fields } in records {
            let is_same_as_go = SAME_AS_GO.iter().any(|start| message.starts_with(start));
            if level < Level::Warn || is_same_as_go {
                continue;
            }

            let mut fix = fields.remove("hint").as_ref().map(plain).unwrap_or_default();
            if message.ends_with("applying its replacement") {
                fix += ", once you no longer need to roll back to an older Go etcd";
            }

            let details: Vec<String> =
                fields.iter().map(|(name, value)| format!("{name}: {}", plain(value))).collect();
            if !details.is_empty() {
                message = format!("{message} ({})", details.join(", "));
            }

            self.add(Severity::Warning, message, &fix);
        }
    }

    /// Runs one step of a start, and adds its warnings and its error.
    pub(super) fn step<T>(&mut self, step: impl FnOnce() -> Result<T, Fatal>) -> Option<T> {
        let (result, logs) = logging::capture(step);
        self.add_logged(logs);

        result.inspect_err(|error| self.add_error(error)).ok()
    }

    fn worst(&self) -> Severity {
        self.findings.iter().map(|finding| finding.severity).max().unwrap_or(Severity::Note)
    }
}

/// Formats a field of a log record, without quotes around a string.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Finding { severity, text, fix } in &self.findings {
            let label = match severity {
                Severity::Note => "note",
                Severity::Warning => "warning",
                Severity::Inconclusive => "inconclusive",
                Severity::Error => "error",
            };

            writeln!(f, "{label}: {text}")?;
            if !fix.is_empty() {
                writeln!(f, "  fix: {fix}")?;
            }
        }

        match self.worst() {
            Severity::Note => writeln!(f, "The check has passed."),
            Severity::Warning if self.is_new_member => {
                writeln!(f, "No existing data was checked. A new member would start.")
            }
            Severity::Warning => writeln!(f, "The check has passed with warnings."),
            Severity::Inconclusive => writeln!(f, "The check could not be completed."),
            Severity::Error => {
                writeln!(f, "The check has failed. docs/reference/errors.md explains each error.")
            }
        }
    }
}
