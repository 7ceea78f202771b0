//! Profiles the test process and checks that known CPU-bound and allocating functions appear in the
//! profiles.

use oxetcd_pprof::cpu::CpuProfiler;
use oxetcd_pprof::heap::{self, DefaultSampleType, Heap};
use oxetcd_pprof::memory::Memory;
use prost::Message as _;
use std::hint::black_box;
use std::io::Read as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[expect(unsafe_code, reason = "jemalloc reads its options from an exported symbol")]
// SAFETY: jemalloc declares this symbol as a weak `const char *` for programs to override, and the
// string is NUL-terminated.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &u8 = &oxetcd_pprof::JEMALLOC_OPTIONS.to_bytes_with_nul()[0];

/// Held by the tests that allocate or free much memory, because the statistics cover the process.
static MEMORY: Mutex<()> = Mutex::new(());

/// The part of pprof's `Profile` message that these tests read.
#[derive(prost::Message)]
struct Profile {
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
}

/// Returns the string table of a profile, which includes the function and thread names.
fn strings(compressed: &[u8]) -> Vec<String> {
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(compressed)
        .read_to_end(&mut plain)
        .expect("the profile is valid gzip");
    Profile::decode(&plain[..]).expect("the profile is valid protobuf").string_table
}

#[inline(never)]
fn burn_cpu(for_ms: u128) -> u64 {
    let start = Instant::now();
    let mut sum = 0_u64;
    while start.elapsed().as_millis() < for_ms {
        sum = (0..10_000).fold(sum, |sum, n| black_box(sum.wrapping_mul(31).wrapping_add(n)));
    }
    sum
}

#[test]
fn cpu_profile_contains_busy_function() {
    let _exclusive = MEMORY.lock();

    // Retry until a sample hits the function, which can take several rounds on a loaded machine.
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let profiler = CpuProfiler::start().expect("no other CPU profile is running");
        assert_eq!(CpuProfiler::start().unwrap_err(), "cpu profiling already in use");

        let worker = std::thread::Builder::new().name("worker".into()).spawn(|| burn_cpu(300));
        black_box(worker.expect("the worker starts").join().expect("the worker does not panic"));

        let found = strings(
            &profiler.finish().expect("the samples are readable").into_profile().into_bytes(),
        );
        let has = |text: &str| found.iter().any(|found| found.contains(text));
        if has("burn_cpu") && has("worker") {
            return;
        }
        assert!(Instant::now() < deadline, "{found:?}");
    }
}

#[inline(never)]
fn allocate_64_mib() -> Vec<Vec<u8>> {
    (0..64).map(|n| vec![n; 1 << 20]).collect()
}

#[test]
fn allocator_stats_reflect_allocations() {
    let _exclusive = MEMORY.lock();

    let before = Memory::now().expect("jemalloc was built with statistics");
    let held = black_box(allocate_64_mib());
    let after = Memory::now().expect("jemalloc was built with statistics");

    // Allow a margin, because the allocator can free its caches at any time.
    assert!(after.allocated >= before.allocated + (32 << 20), "{before:?}, {after:?}");
    assert!(after.active >= before.active + (32 << 20), "{before:?}, {after:?}");
    drop(held);
}

#[test]
fn heap_profile_contains_allocating_function() {
    let _exclusive = MEMORY.lock();

    heap::start().expect("jemalloc profiling is enabled by ALLOCATOR_OPTIONS");
    let held = black_box(allocate_64_mib());
    let heap = Heap::now().expect("jemalloc can dump a heap profile");
    assert!(heap.site_count() > 0);

    let found = strings(&heap.profile(DefaultSampleType::InUse).into_bytes());
    assert!(found.iter().any(|name| name.contains("allocate_64_mib")), "{found:?}");
    assert!(found.iter().any(|name| name == "inuse_space"));

    let text = heap.text();
    assert!(text.starts_with("heap profile: ") && text.contains("allocate_64_mib"), "{text}");
    drop(held);
}
