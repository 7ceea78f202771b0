//! Long work gives way to short work.
//!
//! A lower priority is not enough where processors are short: the system lets a thread run on until its slice or the
//! next tick of its clock ends, some 4 ms, while a call that takes 100 µs waits. So long work is done in stretches, and sleeps
//! between them:
//!
//! | calls | after a stretch it sleeps |
//! |---|---|
//! | none lately | not at all |
//! | now and then | as long as it worked |
//! | with each stretch | so long that all long work together has one part in [`SHARE`] of the processors, if that is longer; then the next stretch is a short one |
//!
//! Work is what the thread had of a processor. On a busy one it waits longer than it works; who slept for that as well would
//! hardly come on.

use super::Shared;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Work in one go: how long a call may wait for it.
const STRETCH: Duration = Duration::from_micros(100);
/// … and beside calls that follow each other closely, of which each would meet several. The work then takes a quarter to a half longer.
const SHORT_STRETCH: Duration = Duration::from_micros(35);
/// Who wakes so much too late shares a processor that is never idle: calls wait for each other there, and short stretches would starve him.
const LATE: Duration = Duration::from_micros(500);
/// Calls are about for so long after one was seen: who waits for this very processor can't show that he does.
const ABOUT: Duration = Duration::from_millis(5);
/// A nap at most: however many threads have long work, each comes on.
const NAP_MAX: Duration = Duration::from_millis(2);
/// Beside calls that follow each other closely, long work has one part in so many of the processors.
const SHARE: u32 = 8;
/// Bytes of work between two looks at the clock: some 10 µs.
const LOOK: usize = 4 << 10;
/// What a step takes beside its bytes, as bytes.
const STEP: usize = 128;

/// What calls and long work know of each other.
#[derive(Debug)]
pub struct Calls {
    /// How often something was done for calls.
    count: AtomicU64,
    /// Until then long work has had its share; ns after `start`. No lock: its holder might wait for a processor.
    spent_until: AtomicU64,
    start: Instant,
    processors: u32,
}

impl Calls {
    /// Of a process that may run on so many processors, at least one.
    pub fn new(processors: usize) -> Calls {
        let processors = u32::try_from(processors).unwrap_or(u32::MAX);
        Calls { count: AtomicU64::new(0), spent_until: AtomicU64::new(0), start: Instant::now(), processors }
    }

    /// Something was done.
    pub fn count(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts work that has just ended against the share; how long until there is more of that. It leaves no debt that reaches
    /// further `ahead`.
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

/// What one thread has seen of calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    count: u64,
    /// When the count was last seen to have grown.
    at: Option<Instant>,
}

impl Seen {
    /// What was done for calls so far is past.
    pub fn new(calls: &Calls) -> Seen {
        Seen { count: calls.count.load(Ordering::Relaxed), at: None }
    }

    /// How long to sleep after a stretch of work that ends `now`, and counts `weight` times against the share.
    fn nap(&mut self, worked: Duration, weight: u32, now: Instant, calls: &Calls) -> Duration {
        self.nap_owing(worked, now, calls, || calls.spend(worked * weight, now, NAP_MAX))
    }

    /// The same of a thread that any call wakes: others would pay for all that it owes, so it owes one stretch at most.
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

/// One thread's long work.
pub struct Courtesy {
    shared: Arc<Shared>,
    bytes: Cell<usize>,
    /// What the thread had worked when its stretch began.
    since: Cell<Duration>,
    /// How long that may be.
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

    /// A piece of work begins.
    pub fn begin(&self) {
        self.bytes.set(0);
        self.since.set(worked());
        self.stretch.set(STRETCH);
        self.weight.set(1);
    }

    /// This piece of work counts so many times against the share: it makes work for threads that do not give way.
    pub fn weigh(&self, weight: u32) {
        self.weight.set(weight);
    }

    /// A step of so many bytes was done. May sleep.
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

/// After one in which a thread `worked`, and a `nap` that `took` so long.
fn next_stretch(worked: Duration, nap: Duration, took: Duration) -> Duration {
    if nap > worked && took < nap + LATE { SHORT_STRETCH } else { STRETCH }
}

/// Processor time that this thread has had.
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
        assert_eq!(nap(1000), Duration::ZERO, "nobody calls");
        calls.count();
        assert_eq!(nap(1100), WORK * (SHARE - 1));
        // Nothing was done for anybody: he may wait for this processor.
        assert_eq!(nap(5000), WORK);
        assert_eq!(nap(6200), Duration::ZERO, "and then he may not");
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

    /// Processors' worth that so many threads have beside a stream of calls, if nothing but their naps holds them up.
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
            assert!((taken / expected - 1.0).abs() < 0.05, "{threads} threads on {processors} processors took {taken}");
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
        assert_eq!(Seen::new(&calls).nap(WORK, 1, now, &calls), Duration::ZERO, "those calls were before its time");
    }

    #[test]
    fn waiting_is_no_work() {
        let before = worked();
        std::thread::sleep(Duration::from_millis(50));
        assert!(worked() - before < Duration::from_millis(25), "sleeping took processor time");
    }
}
