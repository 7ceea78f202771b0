//! Fuzzes the decoders of untrusted input.
//!
//! A target fails if any thread panics, if it hangs, or if it uses too much memory for the size of
//! its input. Many targets check further properties: accepted input survives a round trip, a
//! repaired file accepts new writes, and every error has a message.
//!
//! `.ci/libfuzzer` mutates each target's seed inputs under libFuzzer. The gate replays the seed
//! inputs and the inputs that found a bug.

mod export;
mod meter;
mod regressions;
mod targets;

pub use export::export_seeds;
pub use targets::TARGETS;

/// Base memory limit for running one input, in bytes. It covers the target's fixtures, such as a
/// simulated disk, member or store.
const FIXTURE_BYTES: usize = 48 << 20;
/// Bytes of memory that a target may allocate for each input byte, on top of `FIXTURE_BYTES`.
const BYTES_PER_BYTE: usize = 256;

/// A fuzz target for one kind of untrusted input.
pub struct Target {
    pub name: &'static str,
    /// Tokens that are meaningful to the decoder. libFuzzer inserts them into its inputs.
    dictionary: &'static [&'static str],
    /// Returns the valid seed inputs. `run` must accept each of them.
    pub corpus: fn() -> Vec<Vec<u8>>,
    /// Fixes the checksums and lengths of a mutated input. It is applied to half of the inputs, so
    /// that they get past the checksum check.
    pub fixup: Option<fn(&mut Vec<u8>)>,
    /// Runs the target on one input and returns whether the decoder accepted it.
    run: fn(&[u8]) -> bool,
}

impl Target {
    /// Runs the target on one input and returns whether the decoder accepted it.
    ///
    /// # Panics
    /// Panics if the input violates a property of the target, or exceeds the memory limit.
    pub fn check(&self, input: &[u8]) -> bool {
        let peak = meter::PeakMemory::begin();
        let accepted = (self.run)(input);

        let bytes = peak.bytes();
        let limit = FIXTURE_BYTES + BYTES_PER_BYTE * input.len();
        assert!(bytes <= limit, "allocated {bytes} bytes, exceeding the limit of {limit}");
        accepted
    }

    /// Returns the inputs that found a bug in the past. The decoder may reject them.
    pub fn regressions(&self) -> impl Iterator<Item = Vec<u8>> {
        let own = regressions::REGRESSIONS.iter().filter(|(name, _)| *name == self.name);
        own.map(|(_, input)| input.to_vec())
    }
}

/// Returns the fuzz target called `name`.
pub fn by_name(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "exceeding the limit")]
    fn excessive_allocation_fails_the_check() {
        let run = |_: &[u8]| std::hint::black_box(vec![1_u8; 2 * FIXTURE_BYTES]).is_empty();
        Target { run, ..TARGETS[0] }.check(b"");
    }

    #[test]
    fn every_regression_names_a_target() {
        for (name, _) in regressions::REGRESSIONS {
            assert!(by_name(name).is_some(), "{name}");
        }
    }
}
