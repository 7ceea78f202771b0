//! Controls when requests are sent.
//!
//! *Closed loop*: a worker sends its next request after the previous response.
//!
//! *Open loop*: at rate r, request k is due at start + k/r, regardless of the server's speed. A
//! late worker takes the oldest due request, and latency is measured from its due time. A server
//! stall therefore shows in every request that it delays, which avoids coordinated omission.
//!
//! The pacer sleeps on a timerfd, because the 1 ms resolution of Tokio's timers is as long as an
//! entire put.

use rustix::fd::OwnedFd;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::cell::Cell;
use std::io;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Maximum number of overdue open-loop requests that the pacer releases per timer wakeup. A larger
/// backlog is released over the following wakeups.
const GRANT_MAX: u64 = 1 << 16;
/// Interval for checking, at the end of a run, whether all due requests have been sent.
const BACKLOG_CHECK: Duration = Duration::from_millis(1);

/// The rate control for a run's requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// No rate limit. Each worker sends its next request as soon as it has a response.
    Unlimited,
    /// Exactly `rate` requests per second. Latency is measured from the scheduled send time.
    OpenLoop { rate: f64 },
}

/// Issues send permits to the workers of a run.
#[derive(Debug)]
pub struct Pacer {
    pace: Pace,
    start: Instant,
    permits: Semaphore,
    taken: Cell<u64>,
    granted: Cell<u64>,
}

impl Pacer {
    /// Creates a pacer whose first request is due at `start`.
    pub fn new(pace: Pace, start: Instant) -> Pacer {
        let permits = Semaphore::new(0);
        Pacer { pace, start, permits, taken: Cell::new(0), granted: Cell::new(0) }
    }

    /// Waits for a send permit and returns the instant from which latency is measured. Returns
    /// `None` when the run is over.
    pub async fn acquire(&self) -> Option<Instant> {
        if self.pace == Pace::Unlimited {
            return (!self.permits.is_closed()).then(Instant::now);
        }
        self.permits.acquire().await.ok()?.forget();
        let number = self.taken.get();
        self.taken.set(number + 1);
        Some(self.due(number))
    }

    /// Returns the scheduled send time of request `number`.
    pub fn due(&self, number: u64) -> Instant {
        match self.pace {
            Pace::OpenLoop { rate } => self.start + Duration::from_secs_f64(number as f64 / rate),
            Pace::Unlimited => self.start,
        }
    }

    /// Releases permits until `end`, or forever if it is `None`. Must be polled concurrently with
    /// the workers.
    pub async fn tick(&self, timer: &mut PreciseTimer, end: Option<Instant>) {
        if self.pace == Pace::Unlimited {
            if let Some(end) = end {
                timer.sleep_until(end).await;
                self.close();
            }
            return std::future::pending().await;
        }

        let mut next = self.start;
        loop {
            if end.is_some_and(|end| next >= end) {
                self.finish().await;
                return std::future::pending().await;
            }
            timer.sleep_until(next).await;
            next = self.release_due(end);
        }
    }

    /// Releases a permit for each request that is due, and returns the next due time.
    fn release_due(&self, end: Option<Instant>) -> Instant {
        let now = Instant::now();
        let mut released = 0;
        let mut next = self.due(self.granted.get());
        while next <= now && end.is_none_or(|end| next < end) && released < GRANT_MAX {
            released += 1;
            next = self.due(self.granted.get() + released);
        }
        self.granted.set(self.granted.get() + released);
        self.permits.add_permits(released as usize);
        next
    }

    /// Stops issuing permits immediately.
    pub fn close(&self) {
        self.permits.close();
    }

    /// Waits until all requests that are already due have been sent, however late, and then stops
    /// issuing permits.
    pub async fn finish(&self) {
        while self.backlog() > 0 {
            tokio::time::sleep(BACKLOG_CHECK).await;
        }
        self.close();
    }

    /// Returns the number of open-loop requests that are due but not yet sent.
    pub fn backlog(&self) -> u64 {
        self.granted.get().saturating_sub(self.taken.get())
    }
}

/// A timer that can have a finer resolution than Tokio's 1 ms.
#[derive(Debug)]
pub enum PreciseTimer {
    /// Tokio's timer, for tests that use paused time.
    Tokio,
    /// A Linux timerfd.
    TimerFd(AsyncFd<OwnedFd>),
}

impl PreciseTimer {
    /// Creates a timerfd and registers it with the current runtime.
    pub fn timerfd() -> io::Result<PreciseTimer> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let fd = rustix::time::timerfd_create(TimerfdClockId::Monotonic, flags)?;
        #[expect(
            deprecated,
            reason = "its replacement is unsafe; an OwnedFd stays open as long as it is owned here"
        )]
        let fd = AsyncFd::new(fd)?;
        Ok(PreciseTimer::TimerFd(fd))
    }

    /// Sleeps until `when`, or only yields if that time has passed.
    pub async fn sleep_until(&mut self, when: Instant) {
        let PreciseTimer::TimerFd(fd) = self else {
            return tokio::time::sleep_until(when).await;
        };
        let wait = when.saturating_duration_since(Instant::now());
        if wait.is_zero() {
            return tokio::task::yield_now().await;
        }
        if timer_wait(fd, wait).await.is_err() {
            tokio::time::sleep_until(when).await;
        }
    }
}

async fn timer_wait(fd: &AsyncFd<OwnedFd>, wait: Duration) -> io::Result<()> {
    let value = Timespec { tv_sec: wait.as_secs() as i64, tv_nsec: i64::from(wait.subsec_nanos()) };
    let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
    rustix::time::timerfd_settime(fd.get_ref(), TimerfdTimerFlags::empty(), &once)?;
    loop {
        let mut ready = fd.readable().await?;
        let mut fired = [0u8; 8];
        match ready.try_io(|fd| Ok(rustix::io::read(fd.get_ref(), &mut fired)?)) {
            Ok(outcome) => return outcome.map(|_| ()),
            Err(_would_block) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::rc::Rc;
    use tokio::task::LocalSet;

    async fn collect_permits(
        pace: Pace,
        run: Duration,
        service: Duration,
    ) -> Vec<(Duration, Duration)> {
        let start = Instant::now();
        let pacer = Rc::new(Pacer::new(pace, start));
        let ticker = pacer.clone();
        let tick = tokio::task::spawn_local(async move {
            ticker.tick(&mut PreciseTimer::Tokio, Some(start + run)).await
        });
        let mut permits = Vec::new();
        while let Ok(Some(origin)) =
            tokio::time::timeout(Duration::from_secs(60), pacer.acquire()).await
        {
            permits.push((origin - start, Instant::now() - start));
            tokio::time::sleep(service).await;
        }
        tick.abort();
        permits
    }

    #[tokio::test(start_paused = true)]
    async fn open_loop_measures_from_due_time() {
        // One worker that needs 30 ms per request cannot keep up with 100 per second. The measured
        // latency must include that delay.
        let ms = Duration::from_millis;
        let run = collect_permits(Pace::OpenLoop { rate: 100.0 }, ms(500), ms(30));
        let permits = LocalSet::new().run_until(run).await;
        assert_eq!(permits.len(), 50, "every due request should be sent");
        for (number, (due, sent)) in permits.iter().enumerate() {
            assert_eq!(*due, ms(10) * number as u32);
            assert_eq!(*sent, ms(30) * number as u32);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn open_loop_sends_on_schedule() {
        let ms = Duration::from_millis;
        let permits = LocalSet::new()
            .run_until(collect_permits(Pace::OpenLoop { rate: 100.0 }, ms(100), ms(1)))
            .await;
        assert_eq!(permits.len(), 10);
        assert!(permits.iter().all(|(due, sent)| due == sent), "{permits:?}");
    }
}
