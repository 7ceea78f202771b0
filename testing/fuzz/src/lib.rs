//! Fuzzes the decoders of untrusted input.
//!
//! A target fails if any thread panics, if it hangs, or if it uses too much memory for the size of
//! its input. Many targets check further properties: accepted input survives a round trip, a
//! repaired file accepts new writes, and every error has a message.
//!
//! The built-in mutator is deterministic and works on stable Rust, so CI can run it. It is not
//! coverage-guided, so each target starts from valid inputs that reach deep code and mutates them
//! according to their [`Shape`]. The same targets run with coverage guidance under libFuzzer
//! (`.ci/libfuzzer`).
//!
//! `cargo run -p oxetcd-fuzz -- --target all --seconds 120` splits the time among all targets.

mod meter;
mod mutate;
mod proto;
mod regressions;
mod run;
pub mod targets;

pub use meter::CountingAllocator;
pub use mutate::{Mutator, Shape};
pub use regressions::REGRESSIONS;
pub use run::{Budget, FuzzStats, count_panics, fuzz};
pub use targets::TARGETS;

/// A fuzz target for one kind of untrusted input.
pub struct Target {
    pub name: &'static str,
    pub shape: Shape,
    /// Returns the valid seed inputs. `run` must accept each of them.
    pub corpus: fn() -> Vec<Vec<u8>>,
    /// Fixes the checksums and lengths of a mutated input. It is applied to half of the inputs, so
    /// that they get past the checksum check.
    pub fixup: Option<fn(&mut Vec<u8>)>,
    /// Runs the target on one input and returns whether the decoder accepted it.
    pub run: fn(&[u8]) -> bool,
}

/// Returns the fuzz target called `name`.
pub fn by_name(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn target_names_are_unique() {
        let names: BTreeSet<&str> = TARGETS.iter().map(|target| target.name).collect();
        assert_eq!(names.len(), TARGETS.len());
    }
}
