//! Collects the measurements of a run, applies the pass rule, and formats the result.

use crate::samples::Samples;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Limit on the p99 of Txn latency, Range latency and watch lag, in milliseconds.
const P99_MAX_MS: f64 = 100.0;
/// Watch lag at which kube-apiserver fails a consistent read, in milliseconds.
const LAG_MAX_MS: f64 = 3000.0;
/// Minimum rate of a pod list, in MB/s. Kubernetes allows 30 s for 150,000 pods.
const LIST_RATE_MIN: f64 = 50.0;
/// Allowed growth between the last two compactions, as a fraction of the bytes written between
/// them. A database that reuses no space grows by more than 1.
const GROWTH_MAX: f64 = 0.25;
/// Additional allowed growth in bytes, because page allocation dominates in very small runs.
const GROWTH_SLACK: f64 = 1e6;

/// A kind of measured latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Series {
    Txn,
    Range,
    WatchLag,
    /// Counts and keys-only scans.
    Scan,
    /// Other requests, such as Status, LeaseGrant and list pages.
    Other,
    /// How late the load generator wakes up. The other latencies include this delay.
    Generator,
}

/// Names of the series, indexed by [`Series`]. The first [`LIMITED`] have a latency limit.
const NAMES: [&str; 6] = ["Txn", "Range", "watch lag", "scan", "other", "generator delay"];
const LIMITED: usize = 3;

type Latencies = [Samples; NAMES.len()];

/// A long operation, and the latencies of the requests that overlap it.
#[derive(Debug)]
struct Activity {
    name: String,
    is_fault: bool,
    start: Instant,
    end: Option<Instant>,
    latencies: Latencies,
    /// Additional measurements, whose names include their units.
    metrics: Vec<(&'static str, f64)>,
}

/// The requests that were due in one second and overlapped a fault.
#[derive(Debug, Default)]
struct FaultSecond {
    max_ms: [f64; LIMITED],
    failed: u64,
}

/// The measurements of a run.
#[derive(Debug)]
pub struct Report {
    pub start: Instant,
    pub elapsed: Duration,
    /// The run's settings and its deviations from the standard workload.
    pub notes: Vec<String>,
    /// Totals of the run, whose names include their units.
    pub metrics: Vec<(&'static str, f64)>,
    /// Violations of the pass rule that were detected during the run.
    pub violations: Vec<String>,
    /// Latencies and failures of the requests that overlapped no fault.
    latencies: Latencies,
    activities: Vec<Activity>,
    fault_seconds: BTreeMap<u64, FaultSecond>,
}

impl Report {
    /// Creates an empty report for a run that starts now.
    pub fn start_now() -> Report {
        Report {
            start: Instant::now(),
            elapsed: Duration::ZERO,
            notes: Vec::new(),
            metrics: Vec::new(),
            violations: Vec::new(),
            latencies: Latencies::default(),
            activities: Vec::new(),
            fault_seconds: BTreeMap::new(),
        }
    }

    /// Starts an activity and returns its index. Requests that overlap a fault are exempt from the
    /// pass rule.
    pub fn begin(&mut self, name: String, is_fault: bool) -> usize {
        let (start, (latencies, metrics)) = (Instant::now(), Default::default());
        self.activities.push(Activity { name, is_fault, start, end: None, latencies, metrics });
        self.activities.len() - 1
    }

    /// Returns the number of successful transactions that overlapped no fault.
    pub fn transactions(&self) -> u64 {
        self.latencies[Series::Txn as usize].len()
    }

    /// Ends the activity at `index`.
    pub fn end(&mut self, index: usize) {
        let (now, activity) = (Instant::now(), &mut self.activities[index]);
        activity.end = Some(now);
        errln!("{:.1?}: {} took {:.2?}", now - self.start, activity.name, now - activity.start);
    }

    /// Sets the additional measurements of the activity at `index`.
    pub fn annotate(&mut self, index: usize, metrics: Vec<(&'static str, f64)>) {
        self.activities[index].metrics = metrics;
    }

    /// Records a request or event that was due at `due` and has just completed or failed.
    pub fn record(&mut self, series: Series, due: Instant, failure: Option<&str>) {
        let latency = due.elapsed();
        let add = |latencies: &mut Latencies| match failure {
            None => latencies[series as usize].add(latency),
            Some(text) => latencies[series as usize].fail(text.to_owned()),
        };
        let mut in_fault = false;
        for activity in &mut self.activities {
            if activity.end.is_none_or(|end| due < end) {
                in_fault |= activity.is_fault;
                add(&mut activity.latencies);
            }
        }
        if !in_fault {
            return add(&mut self.latencies);
        }
        let second = self.fault_seconds.entry((due - self.start).as_secs()).or_default();
        second.failed += u64::from(failure.is_some());
        if let Some(max) = second.max_ms.get_mut(series as usize) {
            *max = max.max(latency.as_secs_f64() * 1e3);
        }
    }

    /// Applies the pass rule to the rate of a pod list, in MB/s.
    pub fn check_list_rate(&mut self, rate: f64) {
        if rate < LIST_RATE_MIN {
            self.violations.push(format!("pod list {rate:.1} MB/s < {LIST_RATE_MIN} MB/s"));
        }
    }

    /// Applies the pass rule to the duration of a compaction.
    pub fn check_compaction(&mut self, took: Duration, interval: Duration) {
        if took > interval {
            self.violations.push(format!("compaction {took:.1?} > its interval of {interval:?}"));
        }
    }

    /// Applies the pass rule to the database's growth between the last two compactions, in bytes.
    pub fn check_growth(&mut self, growth: i64, written: u64) {
        if growth as f64 > GROWTH_MAX * written as f64 + GROWTH_SLACK {
            self.violations.push(format!(
                "the database still grows: by {:.1} MB for {:.1} MB written",
                growth as f64 / 1e6,
                written as f64 / 1e6
            ));
        }
    }

    /// Returns the limits that were hit. The run passes if there are none.
    pub fn limits_hit(&self) -> Vec<String> {
        let mut hit = self.violations.clone();
        for (index, (name, samples)) in NAMES.iter().zip(&self.latencies).enumerate() {
            let [_, p99, max] = milliseconds(samples);
            if index < LIMITED && p99 > P99_MAX_MS {
                hit.push(format!("{name} p99 {p99:.1} ms > {P99_MAX_MS} ms"));
            }
            if index == Series::WatchLag as usize && max >= LAG_MAX_MS {
                hit.push(format!("{name} max {max:.0} ms ≥ {LAG_MAX_MS} ms"));
            }
            let errors = samples.errors().iter();
            hit.extend(errors.map(|(text, count)| format!("{count} failed ({name}): {text}")));
        }
        hit
    }

    /// Returns the start and duration of `activity` in seconds.
    fn span(&self, activity: &Activity) -> [f64; 2] {
        let end = activity.end.unwrap_or(self.start + self.elapsed);
        [activity.start - self.start, end - activity.start].map(|time| time.as_secs_f64())
    }

    /// Formats the measurements as Markdown.
    pub fn text(&self) -> String {
        let mut text = format!("{}\n", self.notes.join("\n"));
        text += &format!("Ran for {:.1?}; {}\n", self.elapsed, metrics_text(&self.metrics));
        text += &header(&["outside faults", "count", "failed", "p50 ms", "p99 ms", "max ms"]);
        for (name, samples) in NAMES.iter().zip(&self.latencies) {
            let [p50, p99, max] = milliseconds(samples);
            let (count, failed) = (samples.len(), samples.failed());
            text += &format!("| {name} | {count} | {failed} | {p50:.1} | {p99:.1} | {max:.1} |\n");
        }
        text += &header(&["during", "at s", "took s", "Txn / Range / watch lag p99 ms", "details"]);
        for activity in &self.activities {
            let ([at, took], name) = (self.span(activity), &activity.name);
            let p99 = |samples: &Samples| match samples.is_empty() {
                true => "–".to_owned(),
                false => format!("{:.1}", milliseconds(samples)[1]),
            };
            let p99 = activity.latencies.each_ref().map(p99)[..LIMITED].join(" / ");
            let details =
                activity.end.map_or("unfinished".into(), |_| metrics_text(&activity.metrics));
            text += &format!("| {name} | {at:.1} | {took:.2} | {p99} | {details} |\n");
        }
        if !self.fault_seconds.is_empty() {
            text += &header(&["fault: due in second", "Txn / Range / watch lag max ms", "failed"]);
        }
        for (second, FaultSecond { max_ms: [txn, range, lag], failed }) in &self.fault_seconds {
            text += &format!("| {second} | {txn:.0} / {range:.0} / {lag:.0} | {failed} |\n");
        }
        text
    }

    /// Returns the measurements and the result as a JSON object.
    pub fn json(&self) -> Value {
        let activities = self.activities.iter().map(|activity| {
            let [at, took] = self.span(activity);
            json!({
                "name": activity.name, "at_s": at, "took_s": took,
                "finished": activity.end.is_some(),
                "latencies": latencies_json(&activity.latencies),
                "metrics": Value::from_iter(activity.metrics.iter().copied()),
            })
        });
        let seconds = self.fault_seconds.iter().map(|(second, stats)| {
            let max_ms = Value::from_iter(NAMES.into_iter().zip(stats.max_ms));
            json!({ "second": second, "max_ms": max_ms, "failed": stats.failed })
        });
        let hit = self.limits_hit();
        json!({
            "passed": hit.is_empty(), "limits_hit": hit, "notes": self.notes,
            "took_s": self.elapsed.as_secs_f64(),
            "metrics": Value::from_iter(self.metrics.iter().copied()),
            "latencies": latencies_json(&self.latencies),
            "activities": Value::from_iter(activities),
            "fault_seconds": Value::from_iter(seconds),
        })
    }
}

/// Returns the p50, p99 and maximum in milliseconds.
fn milliseconds(samples: &Samples) -> [f64; 3] {
    let distribution = samples.distribution();
    [50.0, 99.0, 100.0].map(|percentile| distribution.percentile(percentile) * 1e3)
}

fn header(columns: &[&str]) -> String {
    format!("\n| {} |\n{}|\n", columns.join(" | "), "|---".repeat(columns.len()))
}

fn metrics_text(metrics: &[(&str, f64)]) -> String {
    let text = |(name, value): &(&str, f64)| format!("{name}: {}", (value * 10.0).round() / 10.0);
    metrics.iter().map(text).collect::<Vec<_>>().join(", ")
}

fn latencies_json(latencies: &Latencies) -> Map<String, Value> {
    let entry = |(name, samples): (&str, &Samples)| {
        let [p50, p99, max] = milliseconds(samples);
        let stats = json!({
            "count": samples.len(), "errors": samples.errors(),
            "p50_ms": p50, "p99_ms": p99, "max_ms": max,
        });
        (name.to_owned(), stats)
    };
    NAMES.into_iter().zip(latencies).map(entry).collect()
}
