//! Shares the CPU between client requests and background work: flushes, compaction, defrag, large
//! reads, hashes, database snapshots and watcher catch-up.
//!
//! Background work runs in short time slices at normal priority. After a slice, its thread offers
//! the CPU to other threads if requests are arriving and background work has already had its
//! guaranteed share (`--background-cpu-percent`). The offer returns at once if no thread is waiting
//! for that CPU, so idle capacity is always used.
//!
//! A lower thread priority would not do: the kernel would still run the thread for milliseconds at
//! a time, and would let unrelated processes starve work that a client waits for.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// CPU time after which background work offers the CPU. A request passes through several threads,
/// and each may wait this long. A context switch costs about 1% of it.
const SLICE: Duration = Duration::from_micros(500);
/// Period over which the share is measured, and for which a request counts as recent. It spans
/// several of the kernel's time slices, so that one long wait for the CPU is made up for.
const WINDOW: Duration = Duration::from_millis(20);
/// Bytes to process between two reads of the CPU clock, which is a system call.
const CLOCK_CHECK_BYTES: usize = 64 << 10;
/// Bytes that each step counts in addition to its own, so that work on tiny items is sliced too.
const STEP_BYTES: usize = 128;

/// The process-wide account of background CPU time. Times are in nanoseconds since `start`.
#[derive(Debug)]
pub struct Scheduler {
    /// The guaranteed share, in percent of one CPU.
    share_percent: u64,
    start: Instant,
    /// Time until which requests count as arriving.
    busy_until: AtomicU64,
    /// Time up to which background work has used its guaranteed share.
    spent_until: AtomicU64,
}

thread_local! {
    /// Bytes that this thread has processed since it last read its CPU clock.
    static BYTES: Cell<usize> = const { Cell::new(0) };
    /// This thread's CPU time at the start of its current slice.
    static SLICE_START: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Scheduler {
    /// Guarantees background work `percent` of `cpus` CPUs. Both must be at least 1.
    pub fn new(percent: u64, cpus: usize) -> Scheduler {
        Scheduler {
            share_percent: percent * cpus as u64,
            start: Instant::now(),
            busy_until: AtomicU64::new(0),
            spent_until: AtomicU64::new(0),
        }
    }

    /// Records that a request arrived at `now`.
    pub fn record_request(&self, now: Instant) {
        self.busy_until.store(nanos(now - self.start + WINDOW), Ordering::Relaxed);
    }

    /// Records that the calling background thread has processed `bytes`. May yield the CPU.
    pub fn step(&self, bytes: usize) {
        BYTES.set(BYTES.get() + bytes + STEP_BYTES);
        if BYTES.get() < CLOCK_CHECK_BYTES {
            return;
        }
        BYTES.set(0);

        let cpu_time = platform::thread_cpu_time();
        if cpu_time < SLICE_START.get() + SLICE {
            return;
        }
        let slice = cpu_time - SLICE_START.get();
        SLICE_START.set(cpu_time);

        let now = Instant::now();
        let should_yield = self.charge(slice, now);
        if should_yield {
            std::thread::yield_now();
            metrics::BACKGROUND_YIELD.observe_seconds(now.elapsed());
        }
    }

    /// Counts a slice of `cpu_time` that ended at `now`. Returns whether requests should go first.
    pub fn charge(&self, cpu_time: Duration, now: Instant) -> bool {
        metrics::BACKGROUND_SLICE.observe_seconds(cpu_time);

        let now = nanos(now - self.start);
        let window = nanos(WINDOW);
        let cost = nanos(cpu_time) * 100 / self.share_percent;

        // Background work can neither save up nor overdraw its share by more than one window.
        let spend = |until: u64| (until.max(now.saturating_sub(window)) + cost).min(now + window);
        let (Ok(before) | Err(before)) =
            self.spent_until
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |until| Some(spend(until)));

        let has_used_share = spend(before) > now;
        has_used_share && now < self.busy_until.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one CPU on which each yield takes `yield_time`. Returns the percentage of it that
    /// background work gets.
    fn share(percent: u64, has_requests: bool, yield_time: Duration) -> u128 {
        let scheduler = Scheduler::new(percent, 1);
        let mut now = scheduler.start;
        for _ in 0..10_000 {
            now += SLICE;
            if has_requests {
                scheduler.record_request(now);
            }
            if scheduler.charge(SLICE, now) {
                now += yield_time;
            }
        }

        (SLICE * 1_002_000).as_micros() / (now - scheduler.start).as_micros()
    }

    #[test]
    fn background_work_gets_its_share_of_a_saturated_cpu() {
        for percent in [10, 25, 50, 100] {
            assert_eq!(share(percent, true, Duration::from_millis(10)), percent.into());
        }
    }

    #[test]
    fn background_work_takes_what_requests_leave() {
        assert_eq!(share(10, true, SLICE / 4), 80);
    }

    #[test]
    fn idle_member_does_not_yield_to_other_processes() {
        assert_eq!(share(10, false, Duration::from_millis(10)), 100);
    }
}
