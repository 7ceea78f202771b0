//! Throttles large responses so that they do not delay other calls.
//!
//! If a socket never applies backpressure, a single response occupies its network thread until it
//! is written: 30 ms for a range of 100,000 keys. Large responses on a thread are therefore sent
//! round-robin, one chunk at a time, and the thread polls its other sockets between chunks.
//!
//! That does not help the core thread when both threads share a CPU. On such machines, large
//! responses use smaller chunks and sleep between them for as long as calls keep arriving.

use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::cell::Cell;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Maximum number of bytes passed to a connection at once.
pub(crate) const CHUNK_SIZE: usize = 64 << 10;
/// Approximate time to encode and send `CHUNK_SIZE` bytes of a large response.
const CHUNK_TIME: Duration = Duration::from_micros(100);
/// Bytes of a large response that are sent after each throttling sleep. It is small because sending
/// blocks the network thread, which a put passes through twice in its total of about 300 µs.
const SMALL_CHUNK_SIZE: usize = 16 << 10;
/// Ratio of time spent waiting for other tasks to time spent sending. It guarantees large responses
/// one fifth of a saturated thread.
const WAIT_TO_SEND_RATIO: u32 = 4;
/// Average amount by which a pause in sending a large response overruns on a thread that is not
/// saturated. Measured: 60 µs with 8 writing clients, 230 µs with 64.
const TYPICAL_OVERSLEEP: Duration = Duration::from_micros(200);
/// Accumulated overrun of throttling pauses at which the network thread counts as saturated. Large
/// responses may then send longer between pauses, so that they do not starve. It is long enough for
/// the backlog of calls after a brief stall to drain first.
const SATURATION_THRESHOLD: Duration = Duration::from_millis(50);
/// Maximum oversleep counted for one pause, because a single stall does not indicate load. This
/// also limits a burst of sending to 2 ms.
const MAX_OVERSLEEP: Duration = Duration::from_millis(8);
/// Maximum number of sleeps that continue after calls stop arriving, about 50 ms on one CPU. Steady
/// traffic has gaps when clients stall or all wait for the same fsync, and the calls after such a
/// gap must not be delayed further.
const MAX_TRAILING_SLEEPS: u32 = 64;
/// Sleep after each `SMALL_CHUNK_SIZE` bytes of a large response on a single CPU, which allows
/// about 18 MB/s. Those bytes are written during the sleep. Half this value raised the p99 latency
/// of puts 25% above the baseline.
const SLEEP: Duration = Duration::from_micros(800);
/// Minimum sleep between chunks. A shorter sleep would end before the chunk is written.
const MIN_SLEEP: Duration = Duration::from_micros(50);
/// Total weight of a thread's throttled responses up to which the full sleep between writes
/// applies. A unary response weighs 1, and a stream `STREAM_WEIGHT`. Above this total the sleep
/// shrinks proportionally, because large responses are then the thread's main workload.
const BASE_WEIGHT: u32 = 32;
/// Throttling weight of a streaming response; more weight shortens the sleeps between writes. A
/// stream must keep up with changes to the store, whereas a unary response has weight 1 because it
/// only has to meet its deadline.
const STREAM_WEIGHT: u32 = 2 * BASE_WEIGHT;

thread_local! {
    static QUEUE: Arc<SendQueue> = Arc::default();
    /// Whether a call has arrived on this thread since the last pause began.
    static CALL_ARRIVED: Cell<bool> = const { Cell::new(false) };
}

/// Records that a call has arrived on the current thread.
pub(crate) fn record_call() {
    CALL_ARRIVED.set(true);
}

/// Returns the sleep between chunks for this machine. It is zero with more than two CPUs, where a
/// network thread rarely shares a CPU with the core thread.
fn base_sleep() -> Duration {
    static FULL: LazyLock<Duration> =
        LazyLock::new(|| match std::thread::available_parallelism().map(usize::from) {
            Ok(1) => SLEEP,
            Ok(2) => SLEEP / 4,
            _ => Duration::ZERO,
        });
    *FULL
}

/// Paces the chunks of one large response through its thread's send queue.
pub(crate) struct Throttle {
    weight: u32,
    waiter: Option<JoinHandle<usize>>,
}

impl Throttle {
    pub fn for_unary() -> Throttle {
        Throttle { weight: 1, waiter: None }
    }

    pub fn for_stream() -> Throttle {
        Throttle { weight: STREAM_WEIGHT, waiter: None }
    }

    /// Completes when the next chunk may be sent, and returns its maximum size in bytes.
    pub fn poll_chunk_size(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        // Wait in a separate task. A response is not polled while its client is not reading, and
        // must not block the queue meanwhile.
        let waiter = self
            .waiter
            .get_or_insert_with(|| tokio::spawn(QUEUE.with(Arc::clone).wait(self.weight)));
        // The task only fails if the runtime shuts down, which also drops the response.
        let bytes = ready!(Pin::new(waiter).poll(cx)).unwrap_or(CHUNK_SIZE);
        self.waiter = None;
        Poll::Ready(bytes)
    }
}

/// The queue of a thread's large responses that are waiting to send a chunk.
#[derive(Debug, Default)]
struct SendQueue {
    /// Pacing state. The mutex is fair, so responses are served in FIFO order.
    pacer: Mutex<(Pacer, Timer)>,
    /// Total weight of the waiting responses.
    weight: AtomicU32,
}

impl SendQueue {
    async fn wait(self: Arc<SendQueue>, weight: u32) -> usize {
        self.weight.fetch_add(weight, Ordering::Relaxed);
        let (pacer, timer) = &mut *self.pacer.lock().await;
        let total_weight = self.weight.fetch_sub(weight, Ordering::Relaxed);
        if !pacer.is_pause_due() {
            return CHUNK_SIZE;
        }
        let (start, sleep) =
            (Instant::now(), pacer.next_sleep(CALL_ARRIVED.take(), total_weight, base_sleep()));
        // If the timer fails because no file descriptor is available, yield instead of sleeping.
        if sleep.is_zero() || timer.sleep(sleep).await.is_err() {
            tokio::task::yield_now().await;
        }
        pacer.record_pause(sleep, start.elapsed())
    }
}

/// Pacing state shared by all large responses of a thread.
#[derive(Debug, Default)]
struct Pacer {
    /// Time for which responses may send without pausing, earned by waiting for other tasks.
    credit: Duration,
    /// Accumulated overrun of recent pauses, minus [`TYPICAL_OVERSLEEP`] for each pause.
    oversleep: Duration,
    /// Number of further sleeps if no new call arrives. The core thread may still be processing
    /// recent calls, and more may follow.
    trailing_sleeps: u32,
}

impl Pacer {
    /// Deducts the time to send `CHUNK_SIZE` bytes from the time allowed for sending without a
    /// pause, and returns whether none is left.
    fn is_pause_due(&mut self) -> bool {
        self.credit = self.credit.saturating_sub(CHUNK_TIME);
        self.credit.is_zero()
    }

    /// Returns how long to sleep before the next chunk, given the `total_weight` of the waiting
    /// responses.
    fn next_sleep(&mut self, call_arrived: bool, total_weight: u32, base: Duration) -> Duration {
        let has_recent_calls = call_arrived || self.trailing_sleeps > 0;
        self.trailing_sleeps = match call_arrived {
            true => MAX_TRAILING_SLEEPS.min(self.trailing_sleeps + 1),
            false => self.trailing_sleeps.saturating_sub(1),
        };
        Some(base * BASE_WEIGHT / total_weight.max(BASE_WEIGHT))
            .filter(|sleep| has_recent_calls && *sleep >= MIN_SLEEP)
            .unwrap_or_default()
    }

    /// Records that a pause planned to last `sleep` took `elapsed`. Returns the size of the next
    /// chunk in bytes.
    fn record_pause(&mut self, sleep: Duration, elapsed: Duration) -> usize {
        let oversleep = elapsed.saturating_sub(sleep).min(MAX_OVERSLEEP);
        self.oversleep = (self.oversleep + oversleep)
            .saturating_sub(TYPICAL_OVERSLEEP)
            .min(2 * SATURATION_THRESHOLD);
        self.credit = if self.oversleep >= SATURATION_THRESHOLD {
            oversleep / WAIT_TO_SEND_RATIO
        } else {
            Duration::ZERO
        };
        if sleep.is_zero() || self.credit >= CHUNK_TIME { CHUNK_SIZE } else { SMALL_CHUNK_SIZE }
    }
}

/// A high-resolution timer based on timerfd, because tokio's timers have millisecond granularity.
#[derive(Debug, Default)]
struct Timer(Option<AsyncFd<OwnedFd>>);

impl Timer {
    async fn sleep(&mut self, time: Duration) -> io::Result<()> {
        let timer = self.0.take().map_or_else(Timer::open, Ok)?;
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: time.try_into().map_err(io::Error::other)?,
        };
        // Rearming the timer also clears earlier expirations.
        rustix::time::timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
        timer.readable().await?.clear_ready();
        self.0 = Some(timer);
        Ok(())
    }

    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an OwnedFd stays open as long as it is owned here"
    )]
    fn open() -> io::Result<AsyncFd<OwnedFd>> {
        let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        AsyncFd::with_interest(timer, Interest::READABLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::atomic::AtomicUsize;

    #[test]
    fn sleep_requires_recent_calls_and_shrinks_with_weight() {
        let mut pacer = Pacer::default();
        let streams = |streams| streams * STREAM_WEIGHT;
        let sleeps = [
            (false, 1),
            (true, 1),
            (false, 1),
            (false, 1),
            (true, 32),
            (true, 40),
            (true, streams(1)),
            (true, streams(4)),
            (true, streams(9)),
        ];
        let sleeps = sleeps.map(|(call_arrived, total_weight)| {
            pacer.next_sleep(call_arrived, total_weight, SLEEP).as_micros()
        });
        assert_eq!(sleeps, [0, 800, 800, 0, 800, 640, 400, 100, 0]);
    }

    #[test]
    fn sleeps_continue_through_gap_in_steady_traffic() {
        for (called, expected) in [(1, 1), (10, 10), (10_000, MAX_TRAILING_SLEEPS as usize)] {
            let mut pacer = Pacer::default();
            (0..called).for_each(|_| assert_eq!(pacer.next_sleep(true, 1, SLEEP), SLEEP));
            let sleeps = std::iter::repeat_with(|| pacer.next_sleep(false, 1, SLEEP))
                .take_while(|sleep| !sleep.is_zero());
            assert_eq!(sleeps.count(), expected, "after {called} pauses with calls");
        }
    }

    /// Returns the KiB sent after a series of pauses, which overran `sleep` by the given numbers of
    /// microseconds.
    fn sent_after(sleep: Duration, oversleep_us: &[u64]) -> usize {
        let mut pacer = Pacer::default();
        let first = oversleep_us.iter().fold(0, |_, oversleep| {
            pacer.record_pause(sleep, sleep + Duration::from_micros(*oversleep))
        });
        (first
            + CHUNK_SIZE
                * std::iter::repeat_with(|| pacer.is_pause_due()).take_while(|due| !due).count())
            >> 10
    }

    #[test]
    fn saturated_thread_still_sends_large_responses() {
        let oversleep_us = [0, 399, 1200, 2000, 1_000_000];
        assert_eq!(
            oversleep_us.map(|oversleep| sent_after(SLEEP, &[oversleep; 100])),
            [16, 16, 3 * 64, 5 * 64, 20 * 64]
        );
        assert_eq!(
            sent_after(SLEEP, &[0, 0, 4000].repeat(50)),
            10 * 64,
            "a thread that idles only during fsyncs counts as saturated"
        );
        assert_eq!(
            sent_after(Duration::ZERO, &[0; 2]),
            64,
            "without other calls, chunks have the full size"
        );
    }

    #[test]
    fn no_burst_follows_a_stall() {
        let stall = [20, 1_000_000, 8000, 4000, 4000, 2000, 1000, 500, 20];
        for pauses in 1..=stall.len() {
            assert_eq!(sent_after(SLEEP, &stall[..pauses]), 16, "after {pauses}");
        }
        let long_ago = [&[8000; 1000][..], &[20; 600], &stall[..4]].concat();
        assert_eq!(sent_after(SLEEP, &long_ago), 16, "past saturation must not cause a burst");
    }

    #[tokio::test(start_paused = true)]
    async fn at_most_one_chunk_is_sent_per_scheduler_round() {
        const RESPONSES: usize = 5;
        const CHUNKS: usize = 10;
        let sent = Arc::new(AtomicUsize::new(0));
        // Simulate a response whose client has stopped reading.
        let mut stalled = Throttle::for_unary();
        assert!(poll_fn(|cx| Poll::Ready(stalled.poll_chunk_size(cx))).await.is_pending());
        for _ in 0..RESPONSES {
            let (sent, mut throttle) = (sent.clone(), Throttle::for_unary());
            tokio::spawn(async move {
                for _ in 0..CHUNKS {
                    poll_fn(|cx| throttle.poll_chunk_size(cx)).await;
                    sent.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut before = 0;
        for _ in 0..10 * RESPONSES * CHUNKS {
            tokio::task::yield_now().await;
            let now = sent.load(Ordering::Relaxed);
            assert!(
                now - std::mem::replace(&mut before, now) <= 1,
                "more than one chunk was sent in a scheduler round"
            );
        }
        assert_eq!(before, RESPONSES * CHUNKS);
    }

    #[tokio::test]
    async fn reused_timer_sleeps_full_duration() {
        let mut timer = Timer::default();
        for _ in 0..3 {
            let start = Instant::now();
            timer.sleep(SLEEP).await.unwrap();
            assert!(start.elapsed() >= SLEEP);
        }
    }
}
