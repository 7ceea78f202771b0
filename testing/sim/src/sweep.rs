//! Crash sweep: repeats a short run with a crash at every disk operation, in every mode of losing
//! unsynced data.

use crate::world::run_with_crash;
use disk::Crash;

const MODES: [Crash; 3] = [Crash::Lose, Crash::Random, Crash::Keep];

/// Statistics of one crash sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of disk operations in the run without an injected crash.
    pub operations: u64,
    pub runs: u64,
}

/// Runs the seed once to count its disk operations, then reruns it with a crash at every
/// `stride`-th operation in each crash mode.
///
/// # Errors
/// Describes the failed check and the crash point.
pub fn run(seed: u64, steps: u64, stride: u64) -> Result<Report, String> {
    let operations = run_with_crash(seed, steps, None, Crash::Keep, false)?.operations;

    let mut report = Report { operations, runs: 0 };
    let mut uncrashed = 0;
    for crash_at in (0..operations).step_by(stride.max(1) as usize) {
        for mode in MODES {
            let result = run_with_crash(seed, steps, Some(crash_at), mode, false);
            let run_report = result.map_err(|e| {
                format!("crash at disk operation {crash_at} of {operations}, {mode:?}: {e}")
            })?;

            // Expect two crashes: the injected one and the one that ends every run. One run per
            // crash mode may count only one, because its injected crash falls on the same disk
            // operation as the final crash.
            uncrashed += usize::from(run_report.crashes < 2);
            if uncrashed > MODES.len() {
                return Err(format!(
                    "no crash at disk operation {crash_at} of {operations}, {mode:?}"
                ));
            }

            report.runs += 1;
        }
    }

    Ok(report)
}
