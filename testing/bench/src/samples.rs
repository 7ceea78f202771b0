//! Collects latencies in nanoseconds and counts errors by message.
//!
//! The first [`EXACT_MAX`] latencies are stored exactly. Later ones go into histogram buckets whose
//! width is at most 1/512 of their value, so memory stays bounded and percentiles are accurate to
//! 0.2%.

use std::collections::BTreeMap;
use std::time::Duration;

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
}

impl Samples {
    /// Records the latency of a successful request.
    pub fn add(&mut self, latency: Duration) {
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

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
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
    fn percentile_is_the_nearest_rank() {
        let distribution = samples_from_millis(1..=100).distribution();
        assert_eq!([50.0, 99.0, 99.9].map(|p| distribution.percentile(p)), [0.05, 0.099, 0.1]);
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
    fn merge_combines_latencies_and_errors() {
        let mut one = samples_from_millis([2]);
        one.fail("refused".to_owned());
        let mut two = samples_from_millis([4]);
        two.fail("refused".to_owned());
        one.merge(two);
        assert_eq!((one.len(), one.failed(), one.errors()["refused"]), (2, 2, 2));
    }

    #[test]
    fn excess_error_messages_are_counted_together() {
        let mut samples = Samples::default();
        (0..200).for_each(|number| samples.fail(format!("error {number}")));
        assert_eq!((samples.failed(), samples.errors().len()), (200, ERRORS_MAX + 1));
    }
}
