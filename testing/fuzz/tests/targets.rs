//! Runs every fuzz target briefly. This is the only test in its binary, because memory is measured
//! for the whole process.

use oxetcd_fuzz::{Budget, CountingAllocator, TARGETS, count_panics, fuzz};
use std::fs::File;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Fuzzing time per target. CI has a separate, longer fuzzing step (`.ci/full`).
const TIME_PER_TARGET: Duration = Duration::from_millis(300);

/// Redirects stdout to `/dev/null` until dropped, because the tools under test print megabytes.
struct SilencedStdout(File);

impl SilencedStdout {
    fn begin() -> SilencedStdout {
        let stdout = rustix::io::dup(std::io::stdout()).expect("failed to duplicate stdout");
        let dev_null =
            File::options().write(true).open("/dev/null").expect("failed to open /dev/null");
        rustix::stdio::dup2_stdout(&dev_null).expect("failed to redirect stdout");
        SilencedStdout(stdout.into())
    }
}

impl Drop for SilencedStdout {
    fn drop(&mut self) {
        rustix::stdio::dup2_stdout(&self.0).expect("failed to restore stdout");
    }
}

#[test]
fn no_target_panics_hangs_or_exceeds_memory_limit() {
    let guard = SilencedStdout::begin();
    count_panics(guard.0.try_clone().expect("failed to duplicate stdout"));
    for target in TARGETS {
        let stats = fuzz(target, 1, Budget::Time(TIME_PER_TARGET))
            .unwrap_or_else(|error| panic!("{error}"));
        assert!(
            stats.rounds > 0 && stats.peak_bytes > 0,
            "target {} should run at least once and allocate memory (rounds: {})",
            target.name,
            stats.rounds
        );
    }
}
