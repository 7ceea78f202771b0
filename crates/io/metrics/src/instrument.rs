//! Adapts the `prometheus` crate's instruments to the core, which keeps its own totals and reports
//! work in batches.

use prometheus::core::{Collector, Metric as _};
use prometheus::{HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, proto};
use std::time::Duration;

/// Returns placeholder options. Instruments get their name and help text when they are collected,
/// because several of them can form one family.
fn unnamed() -> Opts {
    Opts::new("unnamed", "unnamed")
}

pub(crate) fn gauge() -> IntGauge {
    IntGauge::with_opts(unnamed()).expect("the options are valid")
}

pub(crate) fn gauge_vec(labels: &[&str]) -> IntGaugeVec {
    IntGaugeVec::new(unnamed(), labels).expect("the label names are valid")
}

/// A metric that only increases.
#[derive(Debug)]
pub struct Counter(IntCounter);

impl Counter {
    pub(crate) fn new() -> Counter {
        Counter(IntCounter::with_opts(unnamed()).expect("the options are valid"))
    }

    /// Adds 1.
    pub fn inc(&self) {
        self.0.inc();
    }

    /// Adds `n`.
    pub fn add(&self, n: u64) {
        self.0.inc_by(n);
    }

    /// Raises the value to `total`, for a counter that mirrors a total kept by a single thread.
    pub fn set(&self, total: u64) {
        let current = self.read();
        if total > current {
            self.add(total - current);
        }
    }

    pub(crate) fn read(&self) -> u64 {
        self.0.get()
    }
}

/// One counter per set of label values. Clients must not control the values, because the number of
/// counters is not limited.
#[derive(Debug)]
pub struct CounterVec(IntCounterVec);

impl CounterVec {
    pub(crate) fn new(labels: &[&str]) -> CounterVec {
        CounterVec(IntCounterVec::new(unnamed(), labels).expect("the label names are valid"))
    }

    /// Returns the counter with the label `values`, creating it if necessary.
    ///
    /// # Panics
    /// Panics unless there is one value per label.
    pub fn with(&self, values: &[&str]) -> Counter {
        Counter(self.0.with_label_values(values))
    }
}

/// A metric that counts observations in buckets by value.
#[derive(Debug)]
pub struct Histogram(prometheus::Histogram);

impl Histogram {
    pub(crate) fn new(bounds: Vec<f64>) -> Histogram {
        let options = HistogramOpts::from(unnamed()).buckets(bounds);
        Histogram(prometheus::Histogram::with_opts(options).expect("the bounds increase"))
    }

    /// Creates a histogram with `count` buckets whose upper bounds double from `first`.
    ///
    /// # Panics
    /// Panics unless both arguments are positive.
    pub fn doubling(first: f64, count: usize) -> Histogram {
        Histogram::new(doubling_bounds(first, count))
    }

    /// Records one observation.
    pub fn observe(&self, value: f64) {
        self.0.observe(value);
    }

    /// Records `duration` in seconds.
    pub fn observe_seconds(&self, duration: Duration) {
        self.observe(duration.as_secs_f64());
    }

    /// Records `count` observations of `value`.
    pub fn observe_many(&self, value: f64, count: u64) {
        if count == 1 {
            return self.observe(value);
        }

        // A local histogram allocates, but updates the atomics only once.
        let batch = self.0.local();
        for _ in 0..count {
            batch.observe(value);
        }
        batch.flush();
    }

    /// Returns the sum of all observations.
    pub fn sum(&self) -> f64 {
        self.0.get_sample_sum()
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.get_sample_count()
    }

    /// Returns a point-in-time copy of the buckets.
    pub fn read(&self) -> proto::Histogram {
        self.0.metric().histogram.unwrap_or_default()
    }
}

pub(crate) fn doubling_bounds(first: f64, count: usize) -> Vec<f64> {
    prometheus::exponential_buckets(first, 2.0, count).expect("the arguments are positive")
}

/// Builds a Prometheus histogram. `counts` is not cumulative, and has one entry per bound followed
/// by the `+Inf` bucket.
pub fn histogram(bounds: Vec<f64>, counts: &[u64], sum: f64) -> proto::Histogram {
    let mut cumulative = 0;
    let buckets = bounds.into_iter().zip(counts).map(|(bound, count)| {
        cumulative += count;
        let mut bucket = proto::Bucket::default();
        bucket.set_upper_bound(bound);
        bucket.set_cumulative_count(cumulative);
        bucket
    });

    let mut histogram = proto::Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(counts.iter().sum());
    histogram.set_sample_sum(sum);
    histogram
}

/// A metric whose current value can be collected for a scrape.
pub(crate) trait Instrument {
    /// Returns the Prometheus metric type, and one series for each label set seen so far.
    fn metrics(&self) -> (proto::MetricType, Vec<proto::Metric>);
}

impl Instrument for Counter {
    fn metrics(&self) -> (proto::MetricType, Vec<proto::Metric>) {
        collect(&self.0)
    }
}

impl Instrument for CounterVec {
    fn metrics(&self) -> (proto::MetricType, Vec<proto::Metric>) {
        collect(&self.0)
    }
}

impl Instrument for Histogram {
    fn metrics(&self) -> (proto::MetricType, Vec<proto::Metric>) {
        collect(&self.0)
    }
}

impl Instrument for IntGauge {
    fn metrics(&self) -> (proto::MetricType, Vec<proto::Metric>) {
        collect(self)
    }
}

impl Instrument for IntGaugeVec {
    fn metrics(&self) -> (proto::MetricType, Vec<proto::Metric>) {
        collect(self)
    }
}

fn collect(instrument: &impl Collector) -> (proto::MetricType, Vec<proto::Metric>) {
    let family = instrument.collect().pop().expect("an instrument has one family");
    (family.get_field_type(), family.metric)
}

fn label_pairs(labels: &[(&str, &str)]) -> Vec<proto::LabelPair> {
    let pair = |(name, value): &(&str, &str)| {
        let mut pair = proto::LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value((*value).to_owned());
        pair
    };
    labels.iter().map(pair).collect()
}

fn labeled(labels: &[(&str, &str)]) -> proto::Metric {
    proto::Metric::from_label(label_pairs(labels))
}

pub fn counter_metric(labels: &[(&str, &str)], value: f64) -> proto::Metric {
    let mut counter = proto::Counter::default();
    counter.set_value(value);

    let mut metric = labeled(labels);
    metric.set_counter(counter);
    metric
}

pub fn gauge_metric(labels: &[(&str, &str)], value: f64) -> proto::Metric {
    let mut gauge = proto::Gauge::default();
    gauge.set_value(value);

    let mut metric = labeled(labels);
    metric.set_gauge(gauge);
    metric
}

pub fn histogram_metric(labels: &[(&str, &str)], histogram: proto::Histogram) -> proto::Metric {
    let mut metric = labeled(labels);
    metric.set_histogram(histogram);
    metric
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observed_and_precounted_histograms_agree() {
        let observed = Histogram::doubling(1.0, 3);
        for (value, count) in [(0.0, 1), (1.0, 2), (1.5, 1), (4.0, 1), (4.5, 3), (9.0, 1)] {
            observed.observe_many(value, count);
        }

        assert_eq!(observed.read(), histogram(vec![1.0, 2.0, 4.0], &[3, 1, 1, 4], 30.0));
    }

    #[test]
    fn mirrored_counter_follows_its_total() {
        let counter = Counter::new();
        for total in [3, 3, 10] {
            counter.set(total);
            assert_eq!(counter.read(), total);
        }
    }
}
