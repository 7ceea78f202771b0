//! A minimal parser for the Prometheus text format, with single values, sums over labels and
//! histogram quantiles.

use std::collections::BTreeMap;

/// The age of an oxetcd member's oldest unfinished sync, which no histogram has counted yet.
pub const PENDING_SYNC: &str = "oxetcd_disk_pending_sync_seconds";
/// The label of the gRPC calls that have succeeded.
const SUCCEEDED: &str = "grpc_code=\"OK\"";

/// The series of one `/metrics` response: labels and values, grouped by metric name.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metrics {
    series: BTreeMap<String, Vec<(String, f64)>>,
}

impl Metrics {
    /// Parses Prometheus text, skipping comments and malformed lines.
    pub fn parse(page: &str) -> Metrics {
        let mut series: BTreeMap<String, Vec<(String, f64)>> = BTreeMap::new();
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let Some((head, value)) = line.rsplit_once(' ') else { continue };
            let Ok(value) = value.parse::<f64>() else { continue };

            let (name, labels) = head.split_once('{').unwrap_or((head, ""));
            let labels = labels.trim_end_matches('}').to_owned();
            series.entry(name.to_owned()).or_default().push((labels, value));
        }
        Metrics { series }
    }

    /// Returns the sum of all series of a metric, or `None` if the metric is absent.
    pub fn sum(&self, name: &str) -> Option<f64> {
        self.sum_where(name, |_| true)
    }

    /// Returns the sum of the series whose label string `is_selected`.
    fn sum_where(&self, name: &str, is_selected: impl Fn(&str) -> bool) -> Option<f64> {
        let all = self.series.get(name)?.iter().filter(|(labels, _)| is_selected(labels));
        Some(all.map(|(_, value)| value).sum())
    }

    /// Returns the value of `label` in the metric's first series.
    pub fn label(&self, name: &str, label: &str) -> Option<String> {
        self.by_label(name, label).next().map(|(text, _)| text.to_owned())
    }

    /// Returns the value of `label` and the sample of each series of a metric that has that label.
    pub fn by_label(&self, name: &str, label: &str) -> impl Iterator<Item = (&str, f64)> {
        let prefix = format!("{label}=\"");
        self.series.get(name).into_iter().flatten().filter_map(move |(labels, value)| {
            let after_name = labels.split(&prefix).nth(1)?;
            let text = after_name.split('"').next()?;
            Some((text, *value))
        })
    }

    /// Returns the stall of member `id`, if the exporting member knows of one.
    pub fn stall_of(&self, id: u64) -> Option<member::Stall> {
        const NAME: &str = "oxetcd_member_stalled";

        let id = format!("{id:x}");
        let mut series = self.by_label(NAME, "member_id").zip(self.by_label(NAME, "cause"));
        let (_, (cause, _)) = series.find(|((member, value), _)| *member == id && *value > 0.0)?;
        serde_json::from_value(cause.into()).ok()
    }

    /// Returns a histogram, summed over all labels, with its buckets sorted by upper bound.
    pub fn histogram(&self, name: &str) -> Histogram {
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for (labels, count) in self.series.get(&format!("{name}_bucket")).into_iter().flatten() {
            let Some(bound) = bound(labels) else { continue };
            match buckets.iter_mut().find(|(other, _)| *other == bound) {
                Some((_, sum)) => *sum += count,
                None => buckets.push((bound, *count)),
            }
        }

        buckets.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        Histogram { buckets }
    }
}

/// Two successive scrapes of one member.
pub struct Interval<'a> {
    pub now: &'a Metrics,
    pub before: Option<&'a Metrics>,
    pub elapsed: std::time::Duration,
}

impl Interval<'_> {
    /// Returns the successful calls per second of a gRPC method, or of all methods for `None`.
    pub fn rate(&self, method: Option<&str>) -> Option<f64> {
        let method = method.map(|method| format!("grpc_method=\"{method}\"")).unwrap_or_default();
        self.call_rate(|labels| labels.contains(&method) && labels.contains(SUCCEEDED))
    }

    /// Returns the failed key-value calls per second. It leaves out the other services, because
    /// their streams normally end with an error.
    pub fn failure_rate(&self) -> Option<f64> {
        self.call_rate(|labels| labels.contains("etcdserverpb.KV") && !labels.contains(SUCCEEDED))
    }

    fn call_rate(&self, is_selected: impl Fn(&str) -> bool + Copy) -> Option<f64> {
        let sum = |page: &Metrics| {
            page.sum_where("grpc_server_handled_total", is_selected).unwrap_or(0.0)
        };

        // Clamp to zero, because counters reset when a member restarts.
        let calls = (sum(self.now) - sum(self.before?)).max(0.0);
        Some(calls / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE))
    }

    /// Returns by how much a metric has grown, or `None` if it has not.
    pub fn increase(&self, name: &str) -> Option<f64> {
        let change = self.now.sum(name)? - self.before?.sum(name)?;
        (change > 0.0).then_some(change)
    }

    /// Returns a histogram's mean in the interval, or since the member started if there is only one
    /// scrape.
    pub fn mean(&self, name: &str) -> Option<f64> {
        let added = |suffix: &str| {
            let name = format!("{name}_{suffix}");
            let before = self.before.and_then(|before| before.sum(&name)).unwrap_or(0.0);
            Some(self.now.sum(&name)? - before).filter(|added| *added > 0.0)
        };
        Some(added("sum")? / added("count")?)
    }

    /// Returns the mean duration of WAL syncs, or the age of a pending sync if that is higher.
    pub fn sync_latency(&self) -> Option<f64> {
        let finished = self.mean("etcd_disk_wal_fsync_duration_seconds");
        let pending = self.now.sum(PENDING_SYNC).filter(|age| *age > 0.0);
        finished.into_iter().chain(pending).reduce(f64::max)
    }
}

/// Parses a bucket's upper bound from its `le` label.
fn bound(labels: &str) -> Option<f64> {
    let text = labels.split("le=\"").nth(1)?.split('"').next()?;
    let bound: f64 = if text == "+Inf" { f64::INFINITY } else { text.parse().ok()? };
    (!bound.is_nan()).then_some(bound)
}

/// A cumulative histogram, as (upper bound, count) pairs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Histogram {
    buckets: Vec<(f64, f64)>,
}

impl Histogram {
    /// Returns the total number of observations.
    pub fn count(&self) -> f64 {
        self.buckets.last().map_or(0.0, |(_, count)| *count)
    }

    /// Returns the upper bound of the bucket that contains the quantile `q`, or `None` if the
    /// histogram is empty.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        let wanted = self.count() * q;
        let (bound, _) = self.buckets.iter().find(|(_, count)| *count >= wanted)?;
        (self.count() > 0.0).then_some(*bound)
    }
}

#[cfg(test)]
mod tests {
    use super::Metrics;

    const PAGE: &str = "# TYPE a histogram\na_bucket{to=\"x\",le=\"0.1\"} \
                        90\na_bucket{to=\"x\",le=\"+Inf\"} 100\na_bucket{to=\"y\",le=\"0.1\"} \
                        9\na_bucket{to=\"y\",le=\"+Inf\"} 10\nb 2e+09\nc{k=\"1\"} 1\nc{k=\"2\"} \
                        2\n";

    #[test]
    fn values_sums_and_quantiles_are_read() {
        let metrics = Metrics::parse(PAGE);

        assert_eq!(metrics.sum("b"), Some(2e9));
        assert_eq!(metrics.sum("c"), Some(3.0));
        assert_eq!(metrics.sum_where("c", |labels| labels == "k=\"2\""), Some(2.0));
        assert_eq!(metrics.label("c", "k").as_deref(), Some("1"));
        assert_eq!(metrics.sum("d"), None);

        let a = metrics.histogram("a");
        assert_eq!(
            (a.count(), a.quantile(0.5), a.quantile(0.99)),
            (110.0, Some(0.1), Some(f64::INFINITY))
        );
        assert_eq!(metrics.histogram("none").quantile(0.5), None);
        assert_eq!(
            Metrics::parse("x\n\u{0} y\n{} 1\nq_bucket{le=\"NaN\"} 1").histogram("q").count(),
            0.0
        );
    }

    #[test]
    fn failed_calls_are_not_throughput() {
        let series = |code: &str, count: u32| {
            let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV""#;
            format!("grpc_server_handled_total{{grpc_code=\"{code}\",{put}}} {count}\n")
        };
        let now = Metrics::parse(&[series("OK", 2), series("Unavailable", 8)].concat());
        let before = Metrics::default();
        let elapsed = std::time::Duration::from_secs(2);

        let interval = super::Interval { now: &now, before: Some(&before), elapsed };
        assert_eq!(interval.rate(Some("Put")), Some(1.0));
        assert_eq!(interval.failure_rate(), Some(4.0));
    }
}
