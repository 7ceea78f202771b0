//! Runs the fuzz target that `OXETCD_FUZZ_TARGET` names under libFuzzer. If the target supports it,
//! half of the mutated inputs get their checksums and lengths fixed, because otherwise almost all
//! would be rejected by the checksum check.
//!
//! If `OXETCD_FUZZ_EXPORT` names a directory, this program only writes the seed inputs there.

#![no_main]

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use oxetcd_fuzz::{Target, by_name, export_seeds};
use std::sync::LazyLock;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("OXETCD_FUZZ_TARGET").unwrap_or_default();
    by_name(&name).expect("OXETCD_FUZZ_TARGET should name a target in testing/fuzz/src/targets")
});

fn export_if_requested() {
    if let Some(dir) = std::env::var_os("OXETCD_FUZZ_EXPORT") {
        export_seeds(dir.as_ref()).expect("failed to write the seed inputs");
        std::process::exit(0);
    }
}

// A panic on any thread aborts the process, and libFuzzer then saves the input.
fuzz_target!(init: export_if_requested(), |input: &[u8]| {
    TARGET.check(input);
});

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let size = fuzzer_mutate(data, size, max_size);
    let Some(fixup) = TARGET.fixup.filter(|_| seed & 1 == 0) else { return size };

    let mut input = data[..size].to_vec();
    fixup(&mut input);
    if input.len() > max_size {
        return size;
    }
    data[..input.len()].copy_from_slice(&input);
    input.len()
});
