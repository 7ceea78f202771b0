//! Runs every fuzz target briefly. This is the only test in its binary, because memory is measured for the whole process.

use oxetcd_fuzz::{Budget, Meter, TARGETS, count_panics, fuzz};
use std::fs::File;
use std::time::Duration;

#[global_allocator]
static METER: Meter = Meter;

/// Fuzzing time per target. CI has a separate, longer fuzzing step (`.ci/run`).
const EACH: Duration = Duration::from_millis(300);

/// Redirects stdout to `/dev/null` until dropped, because the tools under test print megabytes.
struct Silence(File);

impl Silence {
    fn begin() -> Silence {
        let told = rustix::io::dup(std::io::stdout()).expect("failed to duplicate stdout");
        let nowhere = File::options().write(true).open("/dev/null").expect("failed to open /dev/null");
        rustix::stdio::dup2_stdout(&nowhere).expect("failed to redirect stdout");
        Silence(told.into())
    }
}

impl Drop for Silence {
    fn drop(&mut self) {
        rustix::stdio::dup2_stdout(&self.0).expect("failed to restore stdout");
    }
}

#[test]
fn no_target_panics_hangs_or_takes_more_memory_than_its_input_allows() {
    let silence = Silence::begin();
    count_panics(silence.0.try_clone().expect("failed to duplicate stdout"));
    for target in TARGETS {
        let tally = fuzz(target, 1, Budget::Time(EACH)).unwrap_or_else(|why| panic!("{why}"));
        assert!(tally.rounds > 0 && tally.bytes > 0, "target {} should run at least once and allocate memory (rounds: {})", target.name, tally.rounds);
    }
}
