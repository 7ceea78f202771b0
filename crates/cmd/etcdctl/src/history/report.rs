//! The output of `history`.

use super::cluster::End;
use super::merge::History;
use super::previous::Previous;
use crate::backup::{AUTH_KEY, IDENTITY, TIMELINE};
use crate::hints::HintContext;
use crate::text::{aligned, masked, shell_quoted};
use api::Revision;
use archive::restore::{KeyChange, KeyQuery, Trail};
use archive::{TimeRange, names};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cli::{Exit, Out, Parsed};
use serde_json::{Value, json};
use similar::TextDiff;
use std::time::Duration;

/// Time after which a diff settles for more changed lines than necessary.
const DIFF_TIME: Duration = Duration::from_secs(1);

pub struct Report<'a> {
    pub query: &'a KeyQuery,
    pub history: &'a History,
    /// The cluster's revision, unless only the backup was read.
    pub cluster_revision: Option<Revision>,
    pub trail: Option<&'a Trail>,
    /// The previous value for each change, with `--diff`.
    pub previous: Option<&'a [Previous]>,
    pub flags: &'a Parsed,
    pub context: &'a HintContext,
}

impl Report<'_> {
    /// Returns the revision before `change`, unless the backup is known to lack it.
    fn restore_to(&self, change: &KeyChange) -> Option<Revision> {
        let before = change.revision() - 1;
        let has_it = |trail: &Trail| trail.restorable.iter().any(|range| range.contains(&before));
        self.trail.is_none_or(has_it).then_some(before)
    }

    pub fn print(&self) -> Result<(), Exit> {
        let mut out = Out::new();
        let changes = &self.history.changes;
        if changes.is_empty() {
            out.line("No changes were found.")?;
        } else {
            let mut rows = vec![self.titles()];
            rows.extend(changes.iter().map(|change| self.cells(change)));
            let table = aligned(&rows);

            for (line, text) in table.lines().enumerate() {
                out.line(text)?;
                let details = line.checked_sub(1).map(|n| self.details(n)).unwrap_or_default();
                out.text(indented(&details))?;
            }
            out.line("")?;
        }

        for sentence in self.remarks() {
            out.line(sentence)?;
        }
        out.flush()
    }

    fn titles(&self) -> Vec<String> {
        let time = self.trail.map(|_| "TIME");
        let titles =
            ["REVISION"].into_iter().chain(time).chain(["CHANGE", "SIZE", "RESTORE TO", "KEY"]);
        titles.map(str::to_owned).collect()
    }

    fn cells(&self, change: &KeyChange) -> Vec<String> {
        let size = gocompat::format_bytes(change.size as u64);

        let mut cells = vec![change.revision().to_string()];
        cells.extend(self.trail.map(|_| describe_time(change.time)));
        cells.extend([
            action(change).to_owned(),
            if change.is_delete() { "-".to_owned() } else { size },
            self.restore_to(change).map_or("not in backup".to_owned(), |to| to.to_string()),
            change.kv.key.escape_ascii().to_string(),
        ]);
        cells
    }

    /// Returns the value or the diff of change number `n`, or nothing if neither was requested.
    fn details(&self, n: usize) -> String {
        let change = &self.history.changes[n];
        let value = String::from_utf8_lossy(&change.kv.value);
        let Some(previous) = self.previous else { return value.into_owned() };

        match diff(&previous[n], change) {
            Some(diff) if diff.is_empty() && change.kv.version > 1 => {
                "(the value is unchanged)".into()
            }
            Some(diff) => diff,
            None if change.is_delete() => "(the previous value is unknown)".into(),
            None => format!("(the previous value is unknown; this is the new one)\n{value}"),
        }
    }

    /// Returns the sentences that say what the list lacks, and how to undo a change.
    fn remarks(&self) -> Vec<String> {
        let History { changes, gaps, end, .. } = self.history;
        let mut remarks = Vec::new();

        if let Some(trail) = self.trail {
            if self.cluster_revision.is_none() {
                remarks.push(format!(
                    "The backup ends at revision {}. Later changes are not listed.",
                    trail.last
                ));
            }
            if changes.iter().any(|change| change.time.is_none()) {
                let doubt = if self.flags.is_set("since") {
                    ", and may be from before --since"
                } else {
                    ""
                };
                remarks.push(format!(
                    "Changes without a time are not in the backup's timeline, which ends at \
                     revision {}{doubt}.",
                    trail.last
                ));
            }
        }
        for gap in gaps {
            remarks.push(format!(
                "The changes of revisions {} to {} are unknown.",
                gap.start(),
                gap.end()
            ));
        }

        remarks.push(self.describe_end());
        if !matches!(end, End::Limit | End::Since)
            && let Some(earlier) = self.predecessor()
        {
            remarks.push(format!(
                "The cluster was restored or recovered. For its earlier history, add --backup-only \
                 --timeline={earlier}"
            ));
        }
        remarks.extend(self.describe_undo());
        remarks
    }

    fn predecessor(&self) -> Option<String> {
        self.trail?.predecessor.map(names::timeline)
    }

    fn describe_end(&self) -> String {
        let ends = format!("The history ends at revision {}", self.history.first);
        match self.history.end {
            End::Whole if self.history.gaps.is_empty() && self.cluster_revision.is_some() => {
                "This is the whole history.".into()
            }
            End::Whole => "There are no earlier changes.".into(),
            End::Limit => "There are more changes. To list them, raise --limit.".into(),
            End::Since => "Changes from before --since are not listed.".into(),
            End::Compacted if self.trail.is_none() => format!(
                "{ends}, because earlier ones are compacted. --backup-url may reach further."
            ),
            End::Compacted => format!("{ends}, because earlier ones are compacted."),
            End::NotSearched => format!("{ends}. To search further, raise --max-revisions."),
            End::Backup => format!("{ends}, because the backup has no earlier changes."),
        }
    }

    /// Returns the command that undoes the newest change, if there is one.
    fn describe_undo(&self) -> Option<String> {
        self.trail?;
        let newest = self.history.changes.first()?;
        let to = self.restore_to(newest)?;

        // `restore-prefix` refuses an empty prefix, and no quoting keeps a control character.
        let prefix = str::from_utf8(&self.query.key).ok()?;
        if prefix.is_empty() || prefix.starts_with('-') || masked(prefix) != prefix {
            return None;
        }

        let url = shell_quoted(self.flags.text("backup-url"));
        let mut args = format!("backup restore-prefix {url} {} --to {to}", shell_quoted(prefix));
        for name in [TIMELINE.name, IDENTITY.name, AUTH_KEY.name] {
            if self.flags.is_set(name) {
                args += &format!(" --{name}={}", shell_quoted(self.flags.text(name)));
            }
        }

        let mut together = self.history.changes.iter().take_while(|c| c.revision() > to);
        if together.any(|change| change.kv.version == 1) {
            args += " --delete";
        }
        let command = self.context.command_line(&args);
        Some(format!("To preview undoing revision {}, run: {command} --dry-run", newest.revision()))
    }

    /// Returns the object that `docs/reference/json.md` describes.
    pub fn to_json(&self) -> Value {
        let History { changes, gaps, first, end } = self.history;
        let end = match end {
            End::Whole => "whole",
            End::Limit => "limit",
            End::Since => "since",
            End::Compacted => "compacted",
            End::NotSearched => "max-revisions",
            End::Backup => "backup",
        };
        let gaps = gaps.iter().map(|gap| json!({"from": gap.start().0, "to": gap.end().0}));
        let backup = self.trail.map(|trail| {
            json!({
                "timeline": names::timeline(trail.timeline),
                "revision": trail.last.0,
                "predecessor": self.predecessor(),
                "warnings": trail.warnings,
            })
        });

        json!({
            "changes": Value::from_iter((0..changes.len()).map(|n| self.change_json(n))),
            "from_revision": first.0,
            "to_revision": self.cluster_revision.or(self.trail.map(|trail| trail.last)).map(|last| last.0),
            "gaps": Value::from_iter(gaps),
            "end": end,
            "backup": backup,
        })
    }

    fn change_json(&self, n: usize) -> Value {
        let change = &self.history.changes[n];
        let time = change.time.map(|TimeRange { earliest_ms, latest_ms }| {
            let earliest = (earliest_ms > 0).then(|| names::time(earliest_ms));
            json!({"earliest": earliest, "latest": names::time(latest_ms)})
        });

        let mut object = json!({
            "revision": change.kv.mod_revision,
            "action": action(change),
            "name": String::from_utf8_lossy(&change.kv.key),
            "key": STANDARD.encode(&change.kv.key),
            "version": change.kv.version,
            "size": change.size,
            "lease": (change.kv.lease != 0).then(|| format!("{:016x}", change.kv.lease)),
            "time": time,
            "restore_to": self.restore_to(change).map(|revision| revision.0),
        });
        if self.query.keeps_values && !change.is_delete() {
            object["value"] = STANDARD.encode(&change.kv.value).into();
        }
        if let Some(previous) = self.previous {
            object["diff"] = diff(&previous[n], change).into();
        }
        object
    }
}

fn action(change: &KeyChange) -> &'static str {
    match change.kv.version {
        0 => "delete",
        1 => "create",
        _ => "update",
    }
}

fn describe_time(time: Option<TimeRange>) -> String {
    let Some(TimeRange { earliest_ms, latest_ms }) = time else { return "unknown".into() };

    let latest = names::time(latest_ms);
    match earliest_ms {
        _ if earliest_ms == latest_ms => latest,
        0 => format!("{latest} or earlier"),
        _ => format!("{} to {latest}", names::time(earliest_ms)),
    }
}

/// Returns the lines that `change` has changed, in the unified format, or `None` if the previous
/// value is unknown.
fn diff(previous: &Previous, change: &KeyChange) -> Option<String> {
    let old = match previous {
        Previous::Absent => &[][..],
        Previous::Value(value) => value,
        Previous::Unknown => return None,
    };

    let diff = TextDiff::configure().timeout(DIFF_TIME).diff_lines(old, &change.kv.value[..]);
    let ends_line = |value: &[u8]| value.ends_with(b"\n");
    let mut unified = diff.unified_diff();
    Some(unified.missing_newline_hint(ends_line(old) || ends_line(&change.kv.value)).to_string())
}

/// Indents the lines of a value, and masks their control characters except tabs.
fn indented(text: &str) -> String {
    let line =
        |line: &str| format!("    {}\n", Vec::from_iter(line.split('\t').map(masked)).join("\t"));
    text.split_terminator('\n').map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncertain_times_are_shown_as_bounds() {
        let shown =
            |earliest_ms, latest_ms| describe_time(Some(TimeRange { earliest_ms, latest_ms }));

        assert_eq!(shown(2000, 2000), "1970-01-01T00:00:02.000Z");
        assert_eq!(shown(1000, 2000), "1970-01-01T00:00:01.000Z to 1970-01-01T00:00:02.000Z");
        assert_eq!(shown(0, 2000), "1970-01-01T00:00:02.000Z or earlier");
        assert_eq!(describe_time(None), "unknown");
    }

    #[test]
    fn values_cannot_control_the_terminal() {
        assert_eq!(indented("a\tb\n\x1b[2J\r\n"), "    a\tb\n    ?[2J?\n");
    }
}
