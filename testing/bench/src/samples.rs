//! Collects latencies in nanoseconds and counts errors by message.
//!
//! The first [`EXACT_MAX`] latencies are stored exactly. Later ones go into histogram buckets whose
//! width is at most 1/512 of their value, so memory stays bounded and percentiles are accurate to
//! 0.2%.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Maximum number of latencies that are stored exactly, at 8 bytes each.
pub const EXACT_MAX: usize = 4 << 20;
/// Base-2 logarithm of the number of histogram buckets per power of two.
const STEPS_BITS: u32 = 9;
/// Maximum number of distinct error messages. Further ones are counted together as "(other
/// errors)".
const ERRORS_MAX: usize = 64;
const OTHER_ERRORS: &str = "(other errors)";

/// The latencies of successful requests and the error messages of failed ones.
#[derive(Clone, Debug, Default)]
pub struct Samples {
    exact: Vec<u64>,
    /// Histogram counts, indexed by [`bucket`]. Grows as needed for the highest latency.
    buckets: Vec<u64>,
    len: u64,
    errors: BTreeMap<String, u64>,
    seconds: Option<TimeSeries>,
}

impl Samples {
    /// Creates an empty set. If `per_second` is set (`--sample`), it also keeps per-second
    /// statistics.
    pub fn new(per_second: bool) -> Samples {
        Samples { seconds: per_second.then(TimeSeries::default), ..Samples::default() }
    }

    /// Records the latency of a successful request that has just completed.
    pub fn add(&mut self, latency: Duration) {
        self.add_at(|| unix_second(latency), latency);
    }

    /// Records the latency of a successful request that started at the given Unix time, in seconds.
    pub fn add_at(&mut self, unix_second: impl FnOnce() -> u64, latency: Duration) {
        if let Some(seconds) = &mut self.seconds {
            seconds.add(unix_second(), latency);
        }
        self.add_nanos(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
    }

    fn add_nanos(&mut self, nanos: u64) {
        self.len += 1;
        if self.exact.len() < EXACT_MAX {
            self.exact.push(nanos);
        } else {
            self.count(bucket(nanos), 1);
        }
    }

    fn count(&mut self, bucket: usize, times: u64) {
        if self.buckets.len() <= bucket {
            self.buckets.resize(bucket + 1, 0);
        }
        self.buckets[bucket] += times;
    }

    /// Records one failed request with the error message `text`.
    pub fn fail(&mut self, text: String) {
        self.fail_many(text, 1);
    }

    /// Records `times` failed requests with the error message `text`.
    pub fn fail_many(&mut self, text: String, times: u64) {
        if times == 0 {
            return;
        }
        let known = self.errors.len() < ERRORS_MAX || self.errors.contains_key(&text);
        let key = if known { text } else { OTHER_ERRORS.to_owned() };
        *self.errors.entry(key).or_default() += times;
    }

    /// Adds all samples and errors of `other`.
    pub fn merge(&mut self, other: Samples) {
        for nanos in other.exact {
            self.add_nanos(nanos);
        }
        for (bucket, count) in other.buckets.into_iter().enumerate() {
            self.count(bucket, count);
            self.len += count;
        }
        for (text, count) in other.errors {
            self.fail_many(text, count);
        }
        match (&mut self.seconds, other.seconds) {
            (Some(current), Some(incoming)) => current.merge(incoming),
            (current @ None, incoming) => *current = incoming,
            (Some(_), None) => {}
        }
    }

    /// Returns the number of successful requests.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether no request succeeded.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of failures for each error message.
    pub fn errors(&self) -> &BTreeMap<String, u64> {
        &self.errors
    }

    /// Returns the number of failed requests.
    pub fn failed(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Returns the per-second statistics, if `--sample` enabled them.
    pub fn seconds(&self) -> Option<&TimeSeries> {
        self.seconds.as_ref()
    }

    /// Returns the sorted latency distribution.
    pub fn distribution(&self) -> Distribution {
        let mut sorted: Vec<(u64, u64)> = self.exact.iter().map(|nanos| (*nanos, 1)).collect();
        sorted.extend(
            self.buckets
                .iter()
                .enumerate()
                .filter(|(_, count)| **count > 0)
                .map(|(n, count)| (bucket_upper_bound(n), *count)),
        );
        sorted.sort_unstable();
        Distribution { sorted, len: self.len }
    }
}

fn unix_second(ago: Duration) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(ago).as_secs()
}

/// Returns the histogram bucket for `nanos`, formed from its ten most significant bits and the
/// number of bits dropped.
fn bucket(nanos: u64) -> usize {
    let bits = u64::BITS - nanos.leading_zeros();
    let shift = bits.saturating_sub(STEPS_BITS + 1);
    ((u64::from(shift) << STEPS_BITS) + (nanos >> shift)) as usize
}

/// Returns the largest latency, in nanoseconds, that falls into `bucket`.
fn bucket_upper_bound(bucket: usize) -> u64 {
    let shift = (bucket as u64 >> STEPS_BITS).saturating_sub(1);
    (bucket as u64 - (shift << STEPS_BITS)) << shift | ((1 << shift) - 1)
}

/// A latency distribution, as sorted (nanoseconds, count) pairs.
#[derive(Clone, Debug, Default)]
pub struct Distribution {
    sorted: Vec<(u64, u64)>,
    len: u64,
}

impl Distribution {
    /// Returns the number of samples.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether there are no samples.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the (nanoseconds, count) pairs in ascending order.
    pub fn pairs(&self) -> &[(u64, u64)] {
        &self.sorted
    }

    /// Returns the lowest latency in seconds, or 0 if there are no samples.
    pub fn fastest(&self) -> f64 {
        self.sorted.first().map_or(0.0, |(nanos, _)| seconds(*nanos))
    }

    /// Returns the highest latency in seconds, or 0 if there are no samples.
    pub fn slowest(&self) -> f64 {
        self.sorted.last().map_or(0.0, |(nanos, _)| seconds(*nanos))
    }

    /// Returns the mean latency in seconds, or 0 if there are no samples.
    pub fn average(&self) -> f64 {
        if self.len == 0 {
            return 0.0;
        }
        self.sorted.iter().map(|(nanos, count)| seconds(*nanos) * *count as f64).sum::<f64>()
            / self.len as f64
    }

    /// Returns the population standard deviation of the latency, in seconds.
    pub fn stddev(&self) -> f64 {
        if self.len == 0 {
            return 0.0;
        }
        let mean = self.average();
        let squares =
            |(nanos, count): &(u64, u64)| (seconds(*nanos) - mean).powi(2) * *count as f64;
        (self.sorted.iter().map(squares).sum::<f64>() / self.len as f64).sqrt()
    }

    /// Returns percentiles computed as in etcd's `benchmark` tool. Percentile p is the sample at
    /// the first index i with 100·i/n ≥ p, and each index is used at most once. The result is zero
    /// if there are too few samples.
    pub fn percentiles<const N: usize>(&self, wanted: [f64; N]) -> [f64; N] {
        let mut found = [0.0; N];
        let mut earliest = 0;
        for (slot, percentile) in found.iter_mut().zip(wanted) {
            let index = first_index(percentile, self.len).max(earliest);
            if index >= self.len {
                break;
            }
            *slot = self.at(index);
            earliest = index + 1;
        }
        found
    }

    /// Returns a nearest-rank latency percentile, in seconds.
    pub fn percentile(&self, percentile: f64) -> f64 {
        let rank = (percentile / 100.0 * self.len as f64).ceil() as u64;
        self.at(rank.saturating_sub(1))
    }

    fn at(&self, index: u64) -> f64 {
        // If every (latency, count) pair has a count of 1, the sample's rank is its position in
        // `sorted`.
        if self.sorted.len() as u64 == self.len {
            return usize::try_from(index)
                .ok()
                .and_then(|i| self.sorted.get(i))
                .map_or(0.0, |(nanos, _)| seconds(*nanos));
        }
        let mut before = 0;
        for (nanos, count) in &self.sorted {
            before += count;
            if index < before {
                return seconds(*nanos);
            }
        }
        0.0
    }
}

/// Returns the first index i with 100·i/`len` ≥ `percentile`, using the same floating-point
/// arithmetic as etcd's `benchmark` tool.
fn first_index(percentile: f64, len: u64) -> u64 {
    if len == 0 {
        return 0;
    }
    let reaches = |index: u64| index as f64 * 100.0 / len as f64 >= percentile;
    let guess = (percentile * len as f64 / 100.0) as u64;
    let start = guess.saturating_sub(2);
    (start..=len).find(|index| reaches(*index)).unwrap_or(len)
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

/// The request count and the minimum, mean and maximum latency for each second of a run.
#[derive(Clone, Debug, Default)]
pub struct TimeSeries {
    rows: BTreeMap<u64, SecondStats>,
}

/// Latency statistics of the requests that started within one second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SecondStats {
    pub min: Duration,
    pub sum: Duration,
    pub max: Duration,
    pub count: u32,
}

impl TimeSeries {
    fn add(&mut self, second: u64, latency: Duration) {
        self.join(second, SecondStats { min: latency, sum: latency, max: latency, count: 1 });
    }

    fn merge(&mut self, other: TimeSeries) {
        for (second, row) in other.rows {
            self.join(second, row);
        }
    }

    fn join(&mut self, second: u64, row: SecondStats) {
        let current = self
            .rows
            .entry(second)
            .or_insert(SecondStats { min: Duration::MAX, ..SecondStats::default() });
        current.min = current.min.min(row.min);
        current.max = current.max.max(row.max);
        current.sum += row.sum;
        current.count += row.count;
    }

    /// Returns the statistics of every second from the first to the last. Seconds without requests
    /// are all zero.
    pub fn rows(&self) -> Vec<(u64, SecondStats)> {
        let (Some((first, _)), Some((last, _))) =
            (self.rows.first_key_value(), self.rows.last_key_value())
        else {
            return Vec::new();
        };
        (*first..=*last)
            .map(|second| (second, self.rows.get(&second).copied().unwrap_or_default()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples_from_millis(values: impl IntoIterator<Item = u64>) -> Samples {
        let mut samples = Samples::default();
        values.into_iter().for_each(|value| samples.add(Duration::from_millis(value)));
        samples
    }

    #[test]
    fn percentiles_match_go_benchmark() {
        // etcd's pkg/report/report.go takes the first index i with 100·i/n ≥ p, so 100 samples have
        // no p99.9.
        let wanted = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9];
        let hundred = samples_from_millis(1..=100).distribution().percentiles(wanted);
        assert_eq!(hundred, [0.011, 0.026, 0.051, 0.076, 0.091, 0.096, 0.1, 0.0]);
        let thousand = samples_from_millis(1..=1000).distribution().percentiles(wanted);
        assert_eq!(thousand, [0.101, 0.251, 0.501, 0.751, 0.901, 0.951, 0.991, 1.0]);
        // Each sample index is used for at most one percentile.
        assert_eq!(samples_from_millis([5]).distribution().percentiles(wanted), [0.0; 8]);
        assert_eq!(
            samples_from_millis([1, 2, 3]).distribution().percentiles(wanted)[..3],
            [0.002, 0.003, 0.0]
        );
    }

    #[test]
    fn percentiles_match_linear_scan() {
        let wanted = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9];
        for len in 1..400u64 {
            let mut naive = [0.0; 8];
            let mut next = 0;
            for index in 0..len {
                if next < 8 && index as f64 * 100.0 / len as f64 >= wanted[next] {
                    naive[next] = seconds((index + 1) * 1_000_000);
                    next += 1;
                }
            }
            assert_eq!(
                samples_from_millis(1..=len).distribution().percentiles(wanted),
                naive,
                "with {len} samples"
            );
        }
    }

    #[test]
    fn stddev_is_population_stddev() {
        let distribution = samples_from_millis([1000, 3000]).distribution();
        assert_eq!((distribution.average(), distribution.stddev()), (2.0, 1.0));
    }

    #[test]
    fn bucket_width_is_at_most_one_512th_of_value() {
        for shift in 0..60 {
            for value in [(1u64 << shift), (1 << shift) + 1, (3 << shift) / 2, (1 << shift) * 2 - 1]
            {
                let top = bucket_upper_bound(bucket(value));
                assert!(
                    top >= value && (top - value) as f64 <= value as f64 / 512.0,
                    "value {value} fell into a bucket with upper bound {top}"
                );
            }
        }
    }

    #[test]
    fn merge_combines_latencies_errors_and_time_series() {
        let mut one = Samples::new(true);
        one.add_at(|| 10, Duration::from_millis(2));
        one.fail("refused".to_owned());
        let mut two = Samples::new(true);
        two.add_at(|| 12, Duration::from_millis(4));
        two.fail("refused".to_owned());
        one.merge(two);
        assert_eq!((one.len(), one.failed(), one.errors()["refused"]), (2, 2, 2));
        let rows = one.seconds().map(TimeSeries::rows).unwrap_or_default();
        assert_eq!(
            rows.iter().map(|(second, row)| (*second, row.count)).collect::<Vec<_>>(),
            [(10, 1), (11, 0), (12, 1)]
        );
    }

    #[test]
    fn excess_error_messages_are_counted_together() {
        let mut samples = Samples::default();
        (0..200).for_each(|number| samples.fail(format!("error {number}")));
        assert_eq!((samples.failed(), samples.errors().len()), (200, ERRORS_MAX + 1));
    }
}
