//! CPU profiling with TiKV's `pprof` crate. A process timer (`ITIMER_PROF`) interrupts the running
//! thread 100 times per second of CPU time and records its stack.
//!
//! Stacks are unwound with the unwind tables of the program and the C library. Samples in the
//! unwinder, the dynamic loader and the vDSO are skipped, because unwinding there could interfere
//! with an unwind that is in progress.

use crate::format::Profile;
use crate::symbols::{Call, Frame};
use pprof::{Frames, ProfilerGuard, ProfilerGuardBuilder, UnresolvedReport};
use std::time::{Duration, Instant};

/// Number of samples per second of CPU time, as in Go.
const FREQUENCY: i32 = 100;
/// Substrings of the paths of libraries in which stacks are not unwound.
const BLOCKLIST: [&str; 3] = ["/libgcc_s", "/ld-linux", "linux-vdso"];

/// A running CPU profiler. Dropping it stops sampling.
pub struct CpuProfiler {
    guard: ProfilerGuard<'static>,
    started_at: Instant,
}

/// CPU samples whose addresses have not been resolved to symbols yet.
pub struct Samples {
    report: UnresolvedReport,
    duration: Duration,
}

impl CpuProfiler {
    /// Starts sampling.
    ///
    /// # Errors
    /// Fails if another CPU profile is running or a temporary file cannot be created.
    pub fn start() -> Result<CpuProfiler, String> {
        let guard =
            ProfilerGuardBuilder::default().frequency(FREQUENCY).blocklist(&BLOCKLIST).build();
        let guard = guard.map_err(|e| match e {
            pprof::Error::Running => "cpu profiling already in use".to_owned(),
            pprof::Error::CreatingError => "failed to create a temporary file for the profiler; \
                                            set TMPDIR to a writable directory"
                .to_owned(),
            other => other.to_string(),
        })?;

        Ok(CpuProfiler { guard, started_at: Instant::now() })
    }

    /// Stops sampling and returns the samples, without the slow step of resolving symbols.
    ///
    /// # Errors
    /// Fails if the recorded samples cannot be read.
    pub fn finish(self) -> Result<Samples, String> {
        let report = self.guard.report().build_unresolved().map_err(|e| e.to_string())?;
        Ok(Samples { report, duration: self.started_at.elapsed() })
    }
}

impl Samples {
    /// Resolves the symbols and builds the profile. The first call takes about a second.
    pub fn into_profile(self) -> Profile {
        let period = 1_000_000_000 / i64::from(FREQUENCY);
        let mut profile = Profile::new(&[("samples", "count"), ("cpu", "nanoseconds")])
            .with_period(("cpu", "nanoseconds"), period)
            .with_duration(self.duration);

        for (stack, count) in self.report.data {
            let stack = Frames::from(stack);
            let frames: Vec<Frame> = stack.frames.iter().map(|calls| frame(calls)).collect();
            let count = count as i64;
            let thread = stack.thread_name_or_id();
            profile.add(&frames, &[count, count * period], &[("thread", &thread)]);
        }
        profile
    }
}

fn frame(calls: &[pprof::Symbol]) -> Frame {
    let call = |symbol: &pprof::Symbol| Call {
        name: symbol.name(),
        file: symbol.filename.as_ref().map(|file| file.display().to_string()).unwrap_or_default(),
        line: symbol.lineno(),
    };
    Frame(calls.iter().map(call).collect())
}

impl std::fmt::Debug for CpuProfiler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CpuProfiler").field("started_at", &self.started_at).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Samples {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Samples").field("duration", &self.duration).finish_non_exhaustive()
    }
}
