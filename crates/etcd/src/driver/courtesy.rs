//! Throttles background work so that it does not add latency to client requests.
//!
//! A lower thread priority is not enough when CPUs are scarce: the kernel lets a thread run for about 4 ms while a 100 µs request waits. Background work therefore runs in short time slices and sleeps between them:
//!
//! | request activity | sleep after each slice |
//! |---|---|
//! | none recently | none |
//! | occasional | as long as the slice |
//! | during every slice | at least as long as the slice, and enough to limit all background work to 1/[`SHARE_DIVISOR`] of the CPUs; if that limit applies, the next slice is shorter |
//!
//! Slices are measured in thread CPU time. On a busy CPU a thread waits longer than it runs, and sleeping for that time too would starve it.

use super::Shared;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// CPU time that background work runs before yielding, which bounds how long it can delay a request.
const STRETCH: Duration = Duration::from_micros(100);
/// Background time slice under continuous requests, each of which may wait for several slices. It slows background work by 25 to 50%.
const SHORT_STRETCH: Duration = Duration::from_micros(35);
/// Oversleeping by more than this means the CPU is saturated. Requests then mostly wait for each other, and short slices would starve background work.
const LATE: Duration = Duration::from_micros(500);
/// How long to keep throttling after the last observed request. A request that is waiting for this CPU cannot record its activity.
const ABOUT: Duration = Duration::from_millis(5);
/// Maximum sleep between time slices, so that every background thread makes progress.
const NAP_MAX: Duration = Duration::from_millis(2);
/// Under continuous requests, all background work together gets 1/N of the CPU time.
const SHARE: u32 = 8;
/// Bytes to process between reads of the CPU clock; about 10 µs of work.
const LOOK: usize = 4 << 10;
/// Fixed cost of one unit of background work, expressed as an equivalent number of bytes.
const STEP: usize = 128;

/// The process-wide request activity counter and the CPU budget for background work.
#[derive(Debug)]
pub struct Calls {
    /// Incremented whenever a thread handles client requests.
    count: AtomicU64,
    /// Time until which the background CPU budget is used up, in nanoseconds after `start`. It is an atomic because a lock holder could be descheduled.
    spent_until: AtomicU64,
    start: Instant,
    processors: u32,
}

impl Calls {
    /// Creates the tracker for a process that can use `cpus` CPUs, which must be at least 1.
    pub fn new(processors: usize) -> Calls {
        let processors = u32::try_from(processors).unwrap_or(u32::MAX);
        Calls { count: AtomicU64::new(0), spent_until: AtomicU64::new(0), start: Instant::now(), processors }
    }

    /// Records that a client request is being handled.
    pub fn count(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Charges `cpu_time` to the background budget, and returns the time until budget is available again. The charge extends the debt at most `max_debt` beyond `now`.
    fn spend(&self, worked: Duration, now: Instant, ahead: Duration) -> Duration {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let now = nanos(now - self.start);
        let until = |before: u64| {
            let begun = before.max(now.saturating_sub(nanos(worked)));
            (begun + nanos(worked * SHARE / self.processors)).min(now + nanos(ahead)).max(before)
        };
        let (Ok(before) | Err(before)) =
            self.spent_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |before| Some(until(before)));
        Duration::from_nanos(until(before).saturating_sub(now))
    }
}

/// One thread's view of recent request activity.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    count: u64,
    /// When this thread last saw the request counter increase.
    at: Option<Instant>,
}

impl Seen {
    /// Creates an observer that ignores all earlier request activity.
    pub fn new(calls: &Calls) -> Seen {
        Seen { count: calls.count.load(Ordering::Relaxed), at: None }
    }

    /// Returns how long to sleep after a time slice that ends `now`. The slice is charged `weight` times to the background budget.
    fn nap(&mut self, worked: Duration, weight: u32, now: Instant, calls: &Calls) -> Duration {
        self.nap_owing(worked, now, calls, || calls.spend(worked * weight, now, NAP_MAX))
    }

    /// Returns how long the core thread should sleep after background work. Any request wakes it early, and other threads would pay its debt, so the debt is capped at one time slice.
    pub fn nap_of_the_core(&mut self, worked: Duration, now: Instant, calls: &Calls) -> Duration {
        self.nap_owing(worked, now, calls, || calls.spend(worked, now, STRETCH * (SHARE - 1)))
    }

    fn nap_owing(
        &mut self,
        worked: Duration,
        now: Instant,
        calls: &Calls,
        owed: impl FnOnce() -> Duration,
    ) -> Duration {
        let count = calls.count.load(Ordering::Relaxed);
        let lately = self.at.is_some_and(|at| now - at < ABOUT);
        let nap = if count != self.count {
            *self = Seen { count, at: Some(now) };
            worked.max(owed())
        } else if lately {
            worked
        } else {
            Duration::ZERO
        };
        nap.min(NAP_MAX)
    }
}

/// Throttles the background work of one thread.
pub struct Courtesy {
    shared: Arc<Shared>,
    bytes: Cell<usize>,
    /// The thread's CPU time at the start of the current time slice.
    since: Cell<Duration>,
    /// Length of the current time slice.
    stretch: Cell<Duration>,
    seen: Cell<Seen>,
    weight: Cell<u32>,
}

impl Courtesy {
    pub fn new(shared: Arc<Shared>) -> Courtesy {
        let seen = Cell::new(Seen::new(&shared.calls));
        Courtesy {
            shared,
            bytes: Cell::new(0),
            since: Cell::new(worked()),
            stretch: Cell::new(STRETCH),
            seen,
            weight: Cell::new(1),
        }
    }

    /// Resets the throttle at the start of a job.
    pub fn begin(&self) {
        self.bytes.set(0);
        self.since.set(worked());
        self.stretch.set(STRETCH);
        self.weight.set(1);
    }

    /// Charges the current job `weight` times its CPU time, for example because it causes work on unthrottled threads.
    pub fn weigh(&self, weight: u32) {
        self.weight.set(weight);
    }

    /// Records that `bytes` were processed. May sleep if the time slice is used up.
    pub fn step(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() + bytes + STEP);
        if self.bytes.get() < LOOK {
            return;
        }
        self.bytes.set(0);
        let so_far = worked();
        let stretch = so_far.saturating_sub(self.since.get());
        if stretch < self.stretch.get() {
            return;
        }
        self.since.set(so_far);
        let (mut seen, now) = (self.seen.get(), Instant::now());
        let nap = seen.nap(stretch, self.weight.get(), now, &self.shared.calls);
        self.seen.set(seen);
        std::thread::sleep(nap);
        self.stretch.set(next_stretch(stretch, nap, now.elapsed()));
    }
}

/// Returns the length of the next time slice, given the last slice's `cpu_time`, the requested `sleep`, and how long that sleep `took`.
fn next_stretch(worked: Duration, nap: Duration, took: Duration) -> Duration {
    if nap > worked && took < nap + LATE { SHORT_STRETCH } else { STRETCH }
}

/// Returns the CPU time that the calling thread has consumed.
fn worked() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORK: Duration = Duration::from_micros(100);

    #[test]
    fn work_sleeps_the_longer_the_closer_calls_follow_each_other() {
        let (calls, mut seen) = (Calls::new(1), Seen::default());
        let mut nap = |after| seen.nap(WORK, 1, calls.start + Duration::from_micros(after), &calls);
        assert_eq!(nap(1000), Duration::ZERO, "no sleep without requests");
        calls.count();
        assert_eq!(nap(1100), WORK * (SHARE - 1));
        // No new request was recorded, but one may be waiting for this CPU.
        assert_eq!(nap(5000), WORK);
        assert_eq!(nap(6200), Duration::ZERO, "no sleep after the activity window");
    }

    #[test]
    fn stretches_are_short_only_while_the_share_binds_and_the_processor_has_time_to_spare() {
        let long_nap = WORK * (SHARE - 1);
        assert_eq!(next_stretch(WORK, long_nap, long_nap + WORK), SHORT_STRETCH);
        for (nap, took) in [(Duration::ZERO, Duration::ZERO), (WORK, 2 * WORK), (long_nap, long_nap + LATE)] {
            assert_eq!(next_stretch(WORK, nap, took), STRETCH, "{nap:?} took {took:?}");
        }
    }

    #[test]
    fn weight_counts_only_where_processors_are_short() {
        for (processors, expected) in [(1, WORK * (2 * SHARE - 1)), (64, WORK)] {
            let calls = Calls::new(processors);
            calls.count();
            assert_eq!(Seen::default().nap(WORK, 2, calls.start + WORK, &calls), expected);
        }
    }

    /// Returns how many CPUs `threads` background threads use under continuous requests, if only throttling limits them.
    fn taken(processors: usize, threads: usize) -> f64 {
        const STRETCHES: u32 = 10_000;
        let calls = Calls::new(processors);
        let mut all = vec![(calls.start + WORK, Seen::default()); threads];
        for _ in 0..STRETCHES {
            let (end, seen) = all.iter_mut().min_by_key(|(end, _)| *end).unwrap();
            calls.count();
            *end += seen.nap(WORK, 1, *end, &calls) + WORK;
        }
        (WORK * STRETCHES).div_duration_f64(all[0].0 - calls.start)
    }

    #[test]
    fn all_long_work_together_keeps_to_its_share_and_each_comes_on() {
        let (share, least) = (1.0 / f64::from(SHARE), WORK.div_duration_f64(WORK + NAP_MAX));
        for (processors, threads, expected) in
            [(1, 1, share), (1, 2, share), (2, 3, 2.0 * share), (64, 4, 4.0 * 0.5), (1, 50, 50.0 * least)]
        {
            let taken = taken(processors, threads);
            assert!((taken / expected - 1.0).abs() < 0.05, "{threads} threads on {processors} CPUs used {taken} CPUs");
        }
    }

    #[test]
    fn a_core_that_never_gets_to_sleep_leaves_others_half_of_the_share() {
        let (calls, mut core) = (Calls::new(1), Seen::default());
        let mut now = calls.start;
        for _ in 0..100 {
            calls.count();
            now += 3 * WORK;
            core.nap_of_the_core(3 * WORK, now, &calls);
        }
        assert_eq!(Seen::default().nap(WORK, 1, now, &calls), WORK * (2 * SHARE - 1));
        assert_eq!(Seen::new(&calls).nap(WORK, 1, now, &calls), Duration::ZERO, "a new observer should ignore earlier requests");
    }

    #[test]
    fn waiting_is_no_work() {
        let before = worked();
        std::thread::sleep(Duration::from_millis(50));
        assert!(worked() - before < Duration::from_millis(25), "sleeping was counted as CPU time");
    }
}
