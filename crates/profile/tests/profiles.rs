//! Profiles the test process and checks that known CPU-bound and allocating functions appear in the profiles.

use profile::cpu::Sampling;
use profile::heap::{self, First, Heap};
use profile::memory::Memory;
use prost::Message;
use std::hint::black_box;
use std::io::Read as _;
use std::time::{Duration, Instant};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The string table of a profile, which includes the function and thread names.
#[derive(Clone, PartialEq, Message)]
struct Strings {
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
}

fn strings(packed: &[u8]) -> Vec<String> {
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(packed).read_to_end(&mut plain).expect("the profile is valid gzip");
    Strings::decode(&plain[..]).expect("the profile is valid protobuf").strings
}

#[inline(never)]
fn the_work_to_be_found(for_ms: u128) -> u64 {
    let begun = Instant::now();
    let mut sum = 0_u64;
    while begun.elapsed().as_millis() < for_ms {
        sum = (0..10_000).fold(sum, |sum, n| black_box(sum.wrapping_mul(31).wrapping_add(n)));
    }
    sum
}

#[test]
fn who_computes_is_in_the_profile_of_processors() {
    // Retry until a sample hits the function, which can take several rounds on a loaded machine.
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let sampling = Sampling::start().expect("no other CPU profile is running");
        assert_eq!(Sampling::start().unwrap_err(), "cpu profiling already in use");
        let worker = std::thread::Builder::new().name("worker".into()).spawn(|| the_work_to_be_found(300));
        black_box(worker.expect("the worker starts").join().expect("the worker does not panic"));
        let found = strings(&sampling.finish().expect("the samples are readable").into_profile().into_bytes());
        let has = |text: &str| found.iter().any(|found| found.contains(text));
        if has("burn_cpu") && has("worker") {
            return;
        }
        assert!(Instant::now() < deadline, "{found:?}");
    }
}

#[inline(never)]
fn the_memory_to_be_found() -> Vec<Vec<u8>> {
    (0..64).map(|n| vec![n; 1 << 20]).collect()
}

#[test]
fn the_allocator_tells_how_much_there_is() {
    let before = Memory::now().expect("jemalloc was built with statistics");
    let held = black_box(the_memory_to_be_found());
    let after = Memory::now().expect("jemalloc was built with statistics");
    // Allow a margin, because other tests allocate and free concurrently.
    assert!(after.allocated >= before.allocated + (32 << 20), "{before:?}, {after:?}");
    assert!(after.active >= before.active + (32 << 20), "{before:?}, {after:?}");
    drop(held);
}

#[test]
fn who_holds_memory_is_in_the_profile_of_the_heap() {
    heap::start().expect("jemalloc profiling is enabled in .cargo/config.toml");
    let held = black_box(the_memory_to_be_found());
    let heap = Heap::now().expect("jemalloc can dump a heap profile");
    assert!(heap.places() > 0);
    let found = strings(&heap.profile(First::Held).into_bytes());
    assert!(found.iter().any(|name| name.contains("allocate_64_mib")), "{found:?}");
    assert!(found.iter().any(|name| name == "inuse_space"));
    let text = heap.text();
    assert!(text.starts_with("heap profile: ") && text.contains("allocate_64_mib"), "{text}");
    drop(held);
}
