//! Throttles background work so that it does not add latency to client requests.
//!
//! A lower thread priority is not enough when CPUs are scarce: the kernel lets a thread run for
//! about 4 ms while a 100 µs request waits. Background work therefore runs in short time slices and
//! sleeps between them:
//!
//! | request activity | sleep after each slice |
//! |---|---|
//! | none recently | none |
//! | occasional | as long as the slice |
//! | during every slice | at least as long as the slice |
//!
//! In the last case, the sleep also limits all background work to 1/`SHARE_DIVISOR` of the CPUs.
//! If that limit applies, the next slice is shorter.
//!
//! Slices are measured in thread CPU time. On a busy CPU a thread waits longer than it runs, and
//! sleeping for that time too would starve it.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// CPU time that background work runs before yielding, which bounds how long it can delay a
/// request.
const SLICE: Duration = Duration::from_micros(100);
/// CPU time that background work runs before yielding while client requests arrive continuously. It
/// is shorter than `SLICE` because one request may have to wait for several slices. The cost is
/// that background work is 25 to 50% slower.
const SHORT_SLICE: Duration = Duration::from_micros(35);
/// If a background thread oversleeps by more than this, the CPU is saturated and `SHORT_SLICE` is
/// not used. Client requests then mostly wait for each other, and short time slices would only
/// starve background work.
const MAX_OVERSLEEP: Duration = Duration::from_micros(500);
/// How long to keep throttling background work after the last observed client request. Throttling
/// cannot stop at once, because a request that is waiting for this CPU has had no chance to record
/// its activity.
const ACTIVITY_WINDOW: Duration = Duration::from_millis(5);
/// Maximum sleep between time slices, so that every background thread makes progress.
const MAX_SLEEP: Duration = Duration::from_millis(2);
/// Under continuous requests, all background work together gets 1/N of the CPU time.
const SHARE_DIVISOR: u32 = 8;
/// Bytes to process between reads of the CPU clock; about 10 µs of work.
const CLOCK_CHECK_BYTES: usize = 4 << 10;
/// Fixed cost that each `Throttle::step` call adds to its byte count, so that work on many tiny
/// items is throttled too.
const STEP_OVERHEAD_BYTES: usize = 128;

/// The process-wide request activity counter and the CPU budget for background work.
#[derive(Debug)]
pub struct Activity {
    /// Incremented whenever a thread handles client requests.
    count: AtomicU64,
    /// Time until which the background CPU budget is used up, in nanoseconds after `start`. It is
    /// an atomic and not a mutex, because a thread could be descheduled while holding the lock and
    /// block the others.
    spent_until: AtomicU64,
    start: Instant,
    cpus: u32,
}

impl Activity {
    /// Creates the tracker for a process that can use `cpus` CPUs, which must be at least 1.
    pub fn new(cpus: usize) -> Activity {
        let cpus = u32::try_from(cpus).unwrap_or(u32::MAX);
        Activity {
            count: AtomicU64::new(0),
            spent_until: AtomicU64::new(0),
            start: Instant::now(),
            cpus,
        }
    }

    /// Records that a client request is being handled.
    pub fn record(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Charges `cpu_time` to the CPU budget that all background work shares, and returns the time
    /// until budget is available again. This charge does not raise that wait above `max_debt`.
    fn spend(&self, cpu_time: Duration, now: Instant, max_debt: Duration) -> Duration {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let now = nanos(now - self.start);
        let until = |before: u64| {
            let start = before.max(now.saturating_sub(nanos(cpu_time)));
            (start + nanos(cpu_time * SHARE_DIVISOR / self.cpus))
                .min(now + nanos(max_debt))
                .max(before)
        };
        let (Ok(before) | Err(before)) =
            self.spent_until
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |before| Some(until(before)));
        Duration::from_nanos(until(before).saturating_sub(now))
    }
}

/// One thread's view of recent request activity.
#[derive(Clone, Copy, Debug, Default)]
pub struct ActivityObserver {
    count: u64,
    /// When this thread last saw the request counter increase.
    at: Option<Instant>,
}

impl ActivityObserver {
    /// Creates an observer that ignores all earlier request activity.
    pub fn new(activity: &Activity) -> ActivityObserver {
        ActivityObserver { count: activity.count.load(Ordering::Relaxed), at: None }
    }

    /// Returns how long to sleep after a time slice that ends `now`. The slice is charged `weight`
    /// times to the background budget.
    fn sleep_time(
        &mut self,
        cpu_time: Duration,
        weight: u32,
        now: Instant,
        activity: &Activity,
    ) -> Duration {
        self.sleep_time_with_debt(cpu_time, now, activity, || {
            activity.spend(cpu_time * weight, now, MAX_SLEEP)
        })
    }

    /// Returns how long the core thread should sleep after `cpu_time` of background work. Its
    /// charge to the shared background CPU budget is capped at one time slice, because any request
    /// wakes it early and the background threads would have to sleep off the remainder.
    pub fn core_sleep_time(
        &mut self,
        cpu_time: Duration,
        now: Instant,
        activity: &Activity,
    ) -> Duration {
        self.sleep_time_with_debt(cpu_time, now, activity, || {
            activity.spend(cpu_time, now, SLICE * (SHARE_DIVISOR - 1))
        })
    }

    fn sleep_time_with_debt(
        &mut self,
        cpu_time: Duration,
        now: Instant,
        activity: &Activity,
        debt: impl FnOnce() -> Duration,
    ) -> Duration {
        let count = activity.count.load(Ordering::Relaxed);
        let recently_active = self.at.is_some_and(|at| now - at < ACTIVITY_WINDOW);
        let sleep = if count != self.count {
            *self = ActivityObserver { count, at: Some(now) };
            cpu_time.max(debt())
        } else if recently_active {
            cpu_time
        } else {
            Duration::ZERO
        };
        sleep.min(MAX_SLEEP)
    }
}

/// Throttles the background work of one thread.
pub struct Throttle {
    activity: Arc<Activity>,
    bytes: Cell<usize>,
    /// The thread's CPU time at the start of the current time slice.
    slice_start: Cell<Duration>,
    /// Length of the current time slice.
    slice: Cell<Duration>,
    observer: Cell<ActivityObserver>,
    weight: Cell<u32>,
}

impl Throttle {
    pub fn new(activity: Arc<Activity>) -> Throttle {
        let observer = Cell::new(ActivityObserver::new(&activity));
        Throttle {
            activity,
            bytes: Cell::new(0),
            slice_start: Cell::new(thread_cpu_time()),
            slice: Cell::new(SLICE),
            observer,
            weight: Cell::new(1),
        }
    }

    /// Resets the throttle at the start of a job.
    pub fn begin(&self) {
        self.bytes.set(0);
        self.slice_start.set(thread_cpu_time());
        self.slice.set(SLICE);
        self.weight.set(1);
    }

    /// Makes the current job's CPU time count `weight` times against the background CPU budget, for
    /// example because the job causes further work on unthrottled threads.
    pub fn set_weight(&self, weight: u32) {
        self.weight.set(weight);
    }

    /// Records that `bytes` were processed. May sleep if the time slice is used up.
    pub fn step(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() + bytes + STEP_OVERHEAD_BYTES);
        if self.bytes.get() < CLOCK_CHECK_BYTES {
            return;
        }
        self.bytes.set(0);
        let total = thread_cpu_time();
        let slice = total.saturating_sub(self.slice_start.get());
        if slice < self.slice.get() {
            return;
        }
        self.slice_start.set(total);
        let (mut observer, now) = (self.observer.get(), Instant::now());
        let sleep = observer.sleep_time(slice, self.weight.get(), now, &self.activity);
        self.observer.set(observer);
        std::thread::sleep(sleep);
        self.slice.set(next_slice(slice, sleep, now.elapsed()));
    }
}

/// Returns the length of the next time slice, given the last slice's `cpu_time`, the requested
/// `sleep`, and how long that sleep `took`.
fn next_slice(cpu_time: Duration, sleep: Duration, took: Duration) -> Duration {
    if sleep > cpu_time && took < sleep + MAX_OVERSLEEP { SHORT_SLICE } else { SLICE }
}

/// Returns the CPU time that the calling thread has consumed.
fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: Duration = Duration::from_micros(100);

    #[test]
    fn sleep_grows_with_request_rate() {
        let (activity, mut observer) = (Activity::new(1), ActivityObserver::default());
        let mut sleep = |after| {
            observer.sleep_time(WORK, 1, activity.start + Duration::from_micros(after), &activity)
        };
        assert_eq!(sleep(1000), Duration::ZERO, "no sleep without requests");
        activity.record();
        assert_eq!(sleep(1100), WORK * (SHARE_DIVISOR - 1));
        // No new request was recorded, but one may be waiting for this CPU.
        assert_eq!(sleep(5000), WORK);
        assert_eq!(sleep(6200), Duration::ZERO, "no sleep after the activity window");
    }

    #[test]
    fn slices_are_short_only_when_budget_limited_and_cpu_not_saturated() {
        let long_sleep = WORK * (SHARE_DIVISOR - 1);
        assert_eq!(next_slice(WORK, long_sleep, long_sleep + WORK), SHORT_SLICE);
        for (sleep, took) in [
            (Duration::ZERO, Duration::ZERO),
            (WORK, 2 * WORK),
            (long_sleep, long_sleep + MAX_OVERSLEEP),
        ] {
            assert_eq!(next_slice(WORK, sleep, took), SLICE, "{sleep:?} took {took:?}");
        }
    }

    #[test]
    fn weight_matters_only_when_cpus_are_scarce() {
        for (cpus, expected) in [(1, WORK * (2 * SHARE_DIVISOR - 1)), (64, WORK)] {
            let activity = Activity::new(cpus);
            activity.record();
            assert_eq!(
                ActivityObserver::default().sleep_time(WORK, 2, activity.start + WORK, &activity),
                expected
            );
        }
    }

    /// Returns how many CPUs `threads` background threads use under continuous requests, if only
    /// throttling limits them.
    fn cpu_usage(cpus: usize, threads: usize) -> f64 {
        const SLICES: u32 = 10_000;
        let activity = Activity::new(cpus);
        let mut all = vec![(activity.start + WORK, ActivityObserver::default()); threads];
        for _ in 0..SLICES {
            let (end, observer) = all.iter_mut().min_by_key(|(end, _)| *end).unwrap();
            activity.record();
            *end += observer.sleep_time(WORK, 1, *end, &activity) + WORK;
        }
        (WORK * SLICES).div_duration_f64(all[0].0 - activity.start)
    }

    #[test]
    fn background_threads_share_budget_without_starving() {
        let (share, min_share) =
            (1.0 / f64::from(SHARE_DIVISOR), WORK.div_duration_f64(WORK + MAX_SLEEP));
        for (cpus, threads, expected) in [
            (1, 1, share),
            (1, 2, share),
            (2, 3, 2.0 * share),
            (64, 4, 4.0 * 0.5),
            (1, 50, 50.0 * min_share),
        ] {
            let usage = cpu_usage(cpus, threads);
            assert!(
                (usage / expected - 1.0).abs() < 0.05,
                "{threads} threads on {cpus} CPUs used {usage} CPUs"
            );
        }
    }

    #[test]
    fn core_that_never_sleeps_leaves_half_the_budget() {
        let (activity, mut core) = (Activity::new(1), ActivityObserver::default());
        let mut now = activity.start;
        for _ in 0..100 {
            activity.record();
            now += 3 * WORK;
            core.core_sleep_time(3 * WORK, now, &activity);
        }
        assert_eq!(
            ActivityObserver::default().sleep_time(WORK, 1, now, &activity),
            WORK * (2 * SHARE_DIVISOR - 1)
        );
        assert_eq!(
            ActivityObserver::new(&activity).sleep_time(WORK, 1, now, &activity),
            Duration::ZERO,
            "a new observer should ignore earlier requests"
        );
    }

    #[test]
    fn sleeping_does_not_count_as_cpu_time() {
        let before = thread_cpu_time();
        std::thread::sleep(Duration::from_millis(50));
        assert!(
            thread_cpu_time() - before < Duration::from_millis(25),
            "sleeping was counted as CPU time"
        );
    }
}
