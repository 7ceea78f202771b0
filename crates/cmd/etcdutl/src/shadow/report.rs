//! What a shadow has compared and found, as a progress line, as metrics and as the final report.
//!
//! Only [`Difference::data`] holds keys, values or names. The rest can be published.

use super::journal::{Deliberate, KindName, Scope, Suspects};
use super::observer::LAG_MAX;
use api::LogIndex;
use api::version::Version;
use gocompat::{format_bytes, format_duration};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

/// Exit code if no unexplained difference was found, but the comparison is incomplete.
const EXIT_INCOMPLETE: u8 = 3;
/// Number of suspects that are listed one by one.
const SUSPECTS_SHOWN: usize = 5;

#[derive(Debug)]
pub struct Difference {
    what: String,
    /// The keys and values on both sides.
    data: String,
    pub suspects: Suspects,
    pub deliberate: Option<Deliberate>,
}

impl Difference {
    /// Creates a difference, which is deliberate if that of any suspect is.
    pub fn new(what: String, data: String, suspects: Suspects) -> Difference {
        let deliberate = suspects.steps.iter().find_map(|step| step.deliberate);
        Difference { what, data, suspects, deliberate }
    }

    pub fn describe(&self, shows_data: bool) -> String {
        let Suspects { indexes, steps } = &self.suspects;
        let listed: Vec<String> = steps
            .iter()
            .take(SUSPECTS_SHOWN + 1)
            .map(|step| format!("{} ({})", step.index, step.kind.0))
            .collect();

        let cause = match listed.len() {
            _ if indexes.is_empty() => "the snapshot file, which differs from the member".into(),
            1 => format!("entry {}", listed[0]),
            2..=SUSPECTS_SHOWN => format!("one of the entries {}", listed.join(", ")),
            _ => format!("one of the entries from {} to {}", indexes.start(), indexes.end()),
        };
        let mut text = format!("{}, because of {cause}", self.what);

        if let Some(deliberate) = self.deliberate {
            let _ = write!(
                text,
                "\n  This is deliberate; see \"{}\" in compatibility.md.",
                deliberate.case()
            );
        }
        if shows_data && !self.data.is_empty() {
            let _ = write!(text, "\n  {}", self.data);
        }
        text
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct KindCounts {
    applied: u64,
    compared: u64,
}

/// How far the shadow has come in the member's log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Position {
    /// The member's commit index, as of its last Status response.
    pub committed: LogIndex,
    pub applied: LogIndex,
    /// The newest entry whose effect on the keys has been compared.
    pub compared: LogIndex,
    pub is_waiting_for_snapshot: bool,
}

/// The largest share of the keys that one hash, or one pass of the ranges, has found equal.
#[derive(Clone, Copy, Debug, Default)]
pub struct Coverage {
    compared: u64,
    total: u64,
}

impl Coverage {
    /// Records that `compared` of the `total` keys were equal, unless a larger share has been.
    pub fn record(&mut self, compared: u64, total: u64) {
        // Keys may have been deleted since they were compared.
        let latest = Coverage { compared: compared.min(total), total };
        if latest.percent() >= self.percent() {
            *self = latest;
        }
    }

    /// Returns the share, rounded down.
    fn percent(self) -> u64 {
        100 * self.compared / self.total.max(1)
    }
}

#[derive(Debug, Default)]
pub struct Report {
    pub version: Option<Version>,
    /// Whether the member ran oxetcd at the start or at the end.
    pub is_member_oxetcd: bool,
    pub coverage: Coverage,
    pub position: Position,
    kinds: BTreeMap<KindName, KindCounts>,
    pub events: u64,
    pub ranges: u64,
    pub range_keys: u64,
    pub hashes: u64,
    pub snapshots: u64,
    pub failed_requests: u64,
    /// Whether a request has failed since the last Status response.
    pub is_member_unreachable: bool,
    /// Whether the WAL lacks entries that the member committed a while ago.
    pub is_wal_stale: bool,
    pub differences: Vec<Difference>,
    /// The last entry before each gap, and its cause.
    pub gaps: Vec<(LogIndex, String)>,
    /// CPU time for reading the WAL, applying, compacting and flushing.
    pub apply_cpu: Duration,
    pub peak_memory_bytes: u64,
    pub peak_disk_bytes: u64,
}

impl Report {
    pub fn count_applied(&mut self, kind: KindName) {
        self.kinds.entry(kind).or_default().applied += 1;
    }

    pub fn count_compared(&mut self, kind: KindName) {
        self.kinds.entry(kind).or_default().compared += 1;
    }

    fn compared_entries(&self) -> u64 {
        self.kinds.values().map(|counts| counts.compared).sum()
    }

    fn unexplained(&self) -> usize {
        self.differences.iter().filter(|difference| difference.deliberate.is_none()).count()
    }

    /// Returns the exit code, and the sentence that it stands for.
    pub fn verdict(&self) -> (u8, &'static str) {
        let Position { committed, compared, .. } = self.position;

        if self.unexplained() > 0 {
            (1, "oxetcd differs from the member. See docs/reference/migration.md#differences.")
        } else if self.is_member_oxetcd {
            (EXIT_INCOMPLETE, "The member runs oxetcd, so this was no comparison with Go etcd.")
        } else if self.is_wal_stale {
            (
                EXIT_INCOMPLETE,
                "The WAL lacks the member's latest entries. Check --data-dir and --wal-dir.",
            )
        } else if self.compared_entries() == 0 {
            (EXIT_INCOMPLETE, "No entry was compared.")
        } else if self.is_member_unreachable || committed > compared + LAG_MAX {
            (EXIT_INCOMPLETE, "No unexplained difference, but the comparisons had stopped.")
        } else if !self.gaps.is_empty() || !self.differences.is_empty() {
            (EXIT_INCOMPLETE, "No unexplained difference, but parts of the log were not compared.")
        } else {
            (0, "oxetcd agreed with Go etcd in every comparison.")
        }
    }

    pub fn progress(&self) -> String {
        let Position { committed, applied, compared, is_waiting_for_snapshot } = self.position;
        let state = if is_waiting_for_snapshot {
            "waiting for a newer snapshot file".to_owned()
        } else if self.is_wal_stale {
            format!("but the WAL ends near {applied}; check --data-dir and --wal-dir")
        } else if self.kinds.is_empty() && committed < applied {
            format!("but the snapshot file is at {applied}; it may be from before a restore")
        } else {
            format!("applied {applied}, compared {compared}")
        };

        // The shadow may have read the WAL more recently than the member's status.
        let committed = if self.kinds.is_empty() { committed } else { committed.max(applied) };
        format!(
            "member at entry {committed}, {state}; differences: {}, gaps: {}",
            self.differences.len(),
            self.gaps.len()
        )
    }

    /// Returns the final report of a shadow that has run for `elapsed`.
    pub fn summary(&self, elapsed: Duration, shows_data: bool) -> String {
        let version =
            self.version.map_or("of unknown version".into(), |version| version.to_string());
        let server = if self.is_member_oxetcd { "oxetcd with the API of etcd" } else { "Go etcd" };
        let mut text = format!(
            "oxetcd {} followed {server} {version} for {}.\n\n\
             The shadow applies each request in the member's log. It counts as compared once\n\
             its effect has been checked against the member. A dash means never checked.\n\n",
            env!("CARGO_PKG_VERSION"),
            format_duration(Duration::from_secs(elapsed.as_secs()))
        );

        let _ = writeln!(text, "{:<26}{:>12}{:>12}", "Request", "applied", "compared");
        for (kind, KindCounts { applied, compared }) in &self.kinds {
            let is_comparable = kind.scope() != Scope::NotCompared;
            let compared = if is_comparable { compared.to_string() } else { "-".into() };
            let _ = writeln!(text, "{:<26}{applied:>12}{compared:>12}", kind.0);
        }

        let Position { committed, compared, applied, .. } = self.position;
        let _ = write!(
            text,
            "\nKeys compared: {}% ({} of {}).\n\
             Checks that gave the same result as the member:\n  \
               changes of a key, seen by a watch: {}\n  \
               reads of a range of keys: {} ({} keys, counting repeats)\n  \
               hashes of all keys and their history: {}\n  \
               leases, users and roles of a later snapshot file: {}\n\
             Latest log entries that are not yet compared: {}.\n\
             Failed requests from the shadow to the member: {}.\n\
             Applying took {} of CPU time, {} of memory and {} of disk.\n\n",
            self.coverage.percent(),
            self.coverage.compared,
            self.coverage.total,
            self.events,
            self.ranges,
            self.range_keys,
            self.hashes,
            self.snapshots,
            committed.max(applied).0.saturating_sub(compared.0),
            self.failed_requests,
            format_duration(Duration::from_millis(self.apply_cpu.as_millis() as u64)),
            format_bytes(self.peak_memory_bytes),
            format_bytes(self.peak_disk_bytes),
        );

        if self.coverage.compared < self.coverage.total {
            text += "To compare all keys, run the shadow for longer, or allow a hash with \
                     --hash-interval.\n";
        }
        // A file with a difference is not counted.
        if self.snapshots == 0 && self.differences.is_empty() {
            text += "Leases, users and roles were not compared, because no later snapshot file \
                     appeared in --snapshot.\n";
        }
        for (index, cause) in &self.gaps {
            let _ = writeln!(text, "Gap after entry {index}: {cause}");
        }
        for difference in &self.differences {
            let _ = writeln!(text, "Difference: {}", difference.describe(shows_data));
        }

        let (_, verdict) = self.verdict();
        text + verdict + "\nA shadow does not test oxetcd's raft, network or latency.\n"
    }

    /// Returns the final report as the object that `docs/reference/json.md` describes. `error` is
    /// what has ended the shadow early.
    pub fn to_json(&self, elapsed: Duration, shows_data: bool, error: Option<&str>) -> Value {
        let (code, verdict) = self.verdict();
        let result = match code {
            _ if error.is_some() => "error",
            0 => "agreed",
            EXIT_INCOMPLETE => "incomplete",
            _ => "different",
        };

        let requests = self.kinds.iter().map(|(kind, counts)| {
            let compared = (kind.scope() != Scope::NotCompared).then_some(counts.compared);
            json!({"kind": kind.0, "applied": counts.applied, "compared": compared})
        });
        let gaps = self.gaps.iter().map(|(index, cause)| json!({"after": index, "cause": cause}));
        let differences = self.differences.iter().map(|difference| {
            let is_deliberate = difference.deliberate.is_some();
            json!({"text": difference.describe(shows_data), "isDeliberate": is_deliberate})
        });
        let Position { committed, applied, compared, .. } = self.position;

        json!({
            "result": result,
            "verdict": error.unwrap_or(verdict),
            "memberVersion": self.version.map(|version| version.to_string()),
            "isMemberOxetcd": self.is_member_oxetcd,
            "seconds": elapsed.as_secs_f64(),
            "requests": Value::from_iter(requests),
            "keys": {"compared": self.coverage.compared, "total": self.coverage.total},
            "checks": {
                "events": self.events,
                "ranges": self.ranges,
                "rangeKeys": self.range_keys,
                "hashes": self.hashes,
                "snapshots": self.snapshots,
            },
            "uncomparedEntries": committed.max(applied).0.saturating_sub(compared.0),
            "failedRequests": self.failed_requests,
            "applyCpuSeconds": self.apply_cpu.as_secs_f64(),
            "peakMemoryBytes": self.peak_memory_bytes,
            "peakDiskBytes": self.peak_disk_bytes,
            "gaps": Value::from_iter(gaps),
            "differences": Value::from_iter(differences),
        })
    }

    /// Returns the metrics in Prometheus' text format.
    pub fn metrics(&self) -> String {
        let mut text = String::new();
        let mut add = |name: &str, help: &str, samples: &[(String, u64)]| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let _ = writeln!(text, "# HELP oxetcd_shadow_{name} {help}");
            let _ = writeln!(text, "# TYPE oxetcd_shadow_{name} {kind}");

            for (labels, value) in samples {
                let _ = writeln!(text, "oxetcd_shadow_{name}{labels} {value}");
            }
        };
        let single = |value: u64| [(String::new(), value)];
        let labeled =
            |label: &str, text: &str, value: u64| (format!("{{{label}=\"{text}\"}}"), value);
        let by_kind = |count: fn(&KindCounts) -> u64| -> Vec<_> {
            self.kinds.iter().map(|(kind, counts)| labeled("kind", kind.0, count(counts))).collect()
        };

        let Position { committed, applied, compared, is_waiting_for_snapshot } = self.position;
        add("member_commit_index", "The member's commit index.", &single(committed.0));
        add("applied_index", "The last applied entry.", &single(applied.0));
        add("compared_index", "The newest compared entry.", &single(compared.0));
        let is_waiting = single(is_waiting_for_snapshot.into());
        add("waiting_for_snapshot", "1 while a newer snapshot file is needed.", &is_waiting);
        let is_stale = single(self.is_wal_stale.into());
        add("wal_is_stale", "1 while the WAL lacks committed entries.", &is_stale);

        add("applied_entries_total", "Applied entries.", &by_kind(|counts| counts.applied));
        add("compared_entries_total", "Compared entries.", &by_kind(|counts| counts.compared));
        let agreements = [
            labeled("method", "event", self.events),
            labeled("method", "range", self.ranges),
            labeled("method", "hash", self.hashes),
            labeled("method", "snapshot", self.snapshots),
        ];
        add("agreements_total", "Comparisons with equal results.", &agreements);

        let unexplained = self.unexplained() as u64;
        let differences = [
            labeled("deliberate", "false", unexplained),
            labeled("deliberate", "true", self.differences.len() as u64 - unexplained),
        ];
        add("differences_total", "Differences from the member.", &differences);
        add("gaps_total", "Gaps in the member's WAL.", &single(self.gaps.len() as u64));
        add(
            "failed_requests_total",
            "Failed requests to the member.",
            &single(self.failed_requests),
        );
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_is_the_largest_share_rounded_down() {
        let mut report = Report::default();
        for (compared, total, expected) in [
            (0, 0, "0% (0 of 0)"),
            (999, 1000, "99% (999 of 1000)"),
            (500, 1000, "99% (999 of 1000)"),
            (1000, 800, "100% (800 of 800)"),
        ] {
            report.coverage.record(compared, total);
            let summary = report.summary(Duration::ZERO, false);
            assert!(summary.contains(&format!("Keys compared: {expected}.")), "{summary}");
        }
    }
}
