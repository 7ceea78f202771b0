//! The output of `history`.

use super::cluster::End;
use super::merge::History;
use super::previous::Previous;
use super::undo::Undo;
use crate::extensions::backup::{AUTH_KEY, IDENTITY, TIMELINE};
use crate::output::text::{aligned, escaped, masked, shell_quoted};
use crate::session::hints::HintContext;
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
    /// Whether the backup is known to be this cluster's, if both were read.
    pub is_verified: Option<bool>,
    pub undo: Undo,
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
            if !self.query.is_prefix && self.query.key.ends_with(b"/") {
                out.line("To list the changes of the keys under this prefix, add --prefix.")?;
            }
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
            escaped(&change.kv.key, self.flags.is_true("hex")),
        ]);
        cells
    }

    /// Returns the value or the diff of change number `n`, or nothing if neither was requested.
    fn details(&self, n: usize) -> String {
        let change = &self.history.changes[n];
        let is_hex = self.flags.is_true("hex");
        let value = Notation::of(&[&change.kv.value[..]], is_hex).format(&change.kv.value);
        let Some(previous) = self.previous else {
            return if self.flags.is_true("values") { value } else { String::new() };
        };

        match diff(&previous[n], change, is_hex) {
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

        if self.is_verified == Some(false) && (self.history.is_extended || !changes.is_empty()) {
            remarks.push(
                "The backup could not be verified as this cluster's. What it adds may be from \
                 another cluster with the same ID."
                    .into(),
            );
        }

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
        let advice =
            if self.history.is_search_cut { " To search them, raise --max-revisions." } else { "" };
        for gap in gaps {
            remarks.push(format!(
                "The changes of revisions {} to {} are unknown.{advice}",
                gap.start(),
                gap.end()
            ));
        }

        remarks.push(self.describe_end());
        if let Some(oldest) = self.incomplete_revision() {
            remarks.push(format!("Revision {oldest} may have had more changes than are listed."));
        }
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

    /// Returns the oldest listed revision, if a compaction may have removed some of its changes.
    fn incomplete_revision(&self) -> Option<Revision> {
        let oldest = self.history.changes.last()?.revision();
        (oldest < self.history.first && self.history.end != End::Limit).then_some(oldest)
    }

    fn describe_end(&self) -> String {
        let oldest = self.incomplete_revision().unwrap_or(self.history.first);
        let ends = if self.cluster_revision.is_some_and(|current| current < oldest) {
            "The history begins with the next revision".to_owned()
        } else {
            format!("The history ends at revision {oldest}")
        };

        match self.history.end {
            End::Whole if self.history.gaps.is_empty() && self.cluster_revision.is_some() => {
                "This is the whole history.".into()
            }
            End::Whole => "The backup has no earlier changes.".into(),
            End::Limit => "There are more changes. To list them, raise --limit.".into(),
            End::Since => "Changes from before --since are not listed.".into(),
            End::Compacted if self.trail.is_none() => format!(
                "{ends}, because earlier ones are compacted. --backup-url may reach further."
            ),
            End::Compacted => format!("{ends}, because earlier ones are compacted."),
            End::NotSearched => format!(
                "{ends}, because earlier ones were not searched. To search further, raise \
                 --max-revisions."
            ),
            End::Backup => format!("{ends}, because the backup has no earlier changes."),
        }
    }

    /// Returns the command that undoes the newest change and what it covers, or why there is none.
    fn describe_undo(&self) -> Vec<String> {
        let (Some(_), Some(newest)) = (self.trail, self.history.changes.first()) else {
            return Vec::new();
        };
        let revision = newest.revision();
        let (prefix, to) = match self.undo_target(newest) {
            Ok(target) => target,
            Err(reason) => {
                return vec![format!(
                    "No command to undo revision {revision} is shown, because {reason}."
                )];
            }
        };

        let url = shell_quoted(self.flags.text("backup-url"));
        let prefix = shell_quoted(prefix);
        let mut args = format!("backup restore-prefix {url} {prefix} --to {to}");
        for name in [TIMELINE.name, IDENTITY.name, AUTH_KEY.name] {
            if self.flags.is_set(name) {
                args += &format!(" --{name}={}", shell_quoted(self.flags.text(name)));
            }
        }

        let mut lines = vec![format!(
            "The command below returns every key that starts with {prefix} to revision {to}. It \
             also reverts their later changes, listed here or not."
        )];
        if self.undo.deletes {
            args += " --delete";
            lines.push("It deletes all such keys that were created since then.".into());
        }
        if self.undo.regrants {
            args += " --regrant-leases";
            lines.push("It also restores keys that had a lease, which may be locks.".into());
        } else if self.undo.has_unknown_lease {
            lines.push("It skips keys that had a lease, unless you add --regrant-leases.".into());
        }
        if self.undo.has_leased_key {
            lines.push("It skips keys that have a lease now.".into());
        }

        let command = self.context.command_line(&args);
        lines.push(format!("To preview undoing revision {revision}, run: {command} --dry-run"));
        lines
    }

    /// Returns the prefix and the revision that undo `change`, or the reason to offer no command.
    fn undo_target(&self, change: &KeyChange) -> Result<(&str, Revision), &'static str> {
        if self.is_verified == Some(false) {
            return Err("the backup may be another cluster's");
        }
        // Without the flag, the restore could take the same revision of another timeline.
        if self.is_verified.is_none() && self.flags.is_set(TIMELINE.name) {
            return Err("restore-prefix does not check the cluster if it is given --timeline");
        }
        let to =
            self.restore_to(change).ok_or("the backup cannot restore the revision before it")?;

        // No quoting keeps a control character.
        match str::from_utf8(&self.query.key) {
            Ok("") => Err("restore-prefix needs a prefix that is not empty"),
            Ok(prefix) if !prefix.starts_with('-') && masked(prefix) == prefix => Ok((prefix, to)),
            _ => Err("the key cannot be printed as a shell argument"),
        }
    }

    /// Returns the object that `docs/reference/json.md` describes.
    pub fn to_json(&self) -> Value {
        let History { changes, gaps, first, end, .. } = self.history;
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
                "verified": self.is_verified,
                "warnings": trail.warnings,
            })
        });

        json!({
            "changes": Value::from_iter((0..changes.len()).map(|n| self.change_json(n))),
            "fromRevision": first.0,
            "toRevision": self.cluster_revision.or(self.trail.map(|trail| trail.last)).map(|last| last.0),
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
            "restoreTo": self.restore_to(change).map(|revision| revision.0),
        });
        let shows_values = self.flags.is_true("values") || self.flags.is_true("diff");
        if shows_values && !change.is_delete() {
            object["value"] = STANDARD.encode(&change.kv.value).into();
        }
        if let Some(previous) = self.previous {
            object["diff"] = diff(&previous[n], change, false).into();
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

/// How values are printed.
#[derive(Clone, Copy)]
enum Notation {
    Text,
    /// Each line is escaped as a key is.
    Escaped,
    Hex,
}

impl Notation {
    /// Returns the notation in which all of `values` can be printed without loss.
    fn of(values: &[&[u8]], is_hex: bool) -> Notation {
        let is_printable = |text: &str| text.split(['\n', '\t']).all(|part| masked(part) == part);
        if is_hex {
            Notation::Hex
        } else if values.iter().all(|value| str::from_utf8(value).is_ok_and(is_printable)) {
            Notation::Text
        } else {
            Notation::Escaped
        }
    }

    fn format(self, value: &[u8]) -> String {
        match self {
            Notation::Text => String::from_utf8_lossy(value).into_owned(),
            Notation::Escaped => {
                let lines = value.split(|byte| *byte == b'\n').map(|line| escaped(line, false));
                Vec::from_iter(lines).join("\n")
            }
            Notation::Hex => escaped(value, true),
        }
    }
}

/// Returns the lines that `change` has changed, in the unified format, or `None` if the previous
/// value is unknown.
fn diff(previous: &Previous, change: &KeyChange, is_hex: bool) -> Option<String> {
    let old = match previous {
        Previous::Absent => &[][..],
        Previous::Value(value) => value,
        Previous::Unknown => return None,
    };

    let notation = Notation::of(&[old, &change.kv.value[..]], is_hex);
    let old = notation.format(old);
    let new = notation.format(&change.kv.value);

    let diff = TextDiff::configure().timeout(DIFF_TIME).diff_lines(old.as_bytes(), new.as_bytes());
    let mut unified = diff.unified_diff();
    Some(unified.missing_newline_hint(old.ends_with('\n') || new.ends_with('\n')).to_string())
}

/// Indents the lines of a value.
fn indented(text: &str) -> String {
    text.split_terminator('\n').map(|line| format!("    {line}\n")).collect()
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
}
