//! Runs the fuzz target named after this binary under libFuzzer. If the target supports it, half of
//! the mutated inputs get their checksums and lengths fixed, because otherwise almost all would be
//! rejected by the checksum check.

#![no_main]

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use oxetcd_fuzz::{Target, by_name};
use std::sync::LazyLock;

static TARGET: LazyLock<&Target> = LazyLock::new(|| by_name(env!("CARGO_BIN_NAME")).expect("the binary name should match a fuzz target"));

fuzz_target!(|input: &[u8]| {
    (TARGET.run)(input);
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
