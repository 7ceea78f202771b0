//! Differential tests against an independent implementation, the oracle: raft-rs (`raft` 0.7.0 on
//! crates.io).
//!
//! | Module | Comparison |
//! |---|---|
//! | [`single_node`] | one node of each, same inputs: state, log and messages after each input |
//! | [`lockstep`] | one cluster of each, same operations: state, logs, applied entries when idle |
//! | [`mixed`] | clusters of both on a faulty network: safety, and liveness after it heals |
//!
//! Messages are converted through their protobuf encoding, so the wire format is tested too. Where
//! raft-rs differs from etcd-io/raft v3.7, a comment explains the exception. `OXETCD_ORACLE_SEEDS`
//! sets the number of seeds per test.
#![cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]

mod disk;
mod lockstep;
mod member;
mod mixed;
mod ours;
mod single_node;
mod theirs;
mod translate;

/// A SplitMix64 pseudorandom number generator.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x2545_f491_4f6c_dd1d))
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number in `[0, n)`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        self.next_u64() % n.max(1)
    }

    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// Returns the seeds for a test: `default_count` seeds from `first`, unless `OXETCD_ORACLE_SEEDS`
/// overrides the count.
#[allow(clippy::disallowed_methods, reason = "the environment only sets the number of seeds")]
pub fn seeds(first: u64, default_count: u64) -> std::ops::Range<u64> {
    let count = std::env::var("OXETCD_ORACLE_SEEDS").ok().and_then(|n| n.parse().ok());
    first..first + count.unwrap_or(default_count)
}
