//! Throttles large responses so that they do not delay other calls.
//!
//! If a socket never applies backpressure, a single response occupies its network thread until it is written: 30 ms for a range of 100,000 keys. Large responses on a thread are therefore sent round-robin, one chunk at a time, and the thread polls its other sockets between chunks.
//!
//! That does not help the core thread when both threads share a CPU. On such machines, large responses use smaller chunks and sleep between them for as long as calls keep arriving.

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
pub(crate) const PIECE: usize = 64 << 10;
/// Approximate time to encode and send one full chunk.
const PIECE_TIME: Duration = Duration::from_micros(100);
/// Chunk size in bytes after a sleep. It is small because a put, which takes about 300 µs in total, passes through this thread twice.
const SMALL_PIECE: usize = 16 << 10;
/// Ratio of time spent waiting for other tasks to time spent sending. It guarantees large responses one fifth of a saturated thread.
const WAITED_PER_SENT: u32 = 4;
/// Average amount by which a pause may overrun on a thread that is not saturated. Measured: 60 µs with 8 writing clients, 230 µs with 64.
const LATE_USUAL: Duration = Duration::from_micros(200);
/// Accumulated oversleep at which the thread counts as saturated and large responses start to earn send credit. It is long enough for a backlog of calls after a brief stall to drain first.
const STANDING: Duration = Duration::from_millis(50);
/// Maximum oversleep counted for one pause, because a single stall does not indicate load. This also limits a burst of sending to 2 ms.
const LATE_MAX: Duration = Duration::from_millis(8);
/// Maximum number of sleeps that continue after calls stop arriving, about 50 ms on one CPU. Steady traffic has gaps when clients stall or all wait for the same fsync, and the calls after such a gap must not be delayed further.
const NAPS_AHEAD_MAX: u32 = 64;
/// Sleep between small chunks on a single CPU, which allows about 18 MB/s. The previous chunk is written during the sleep. Half this value raised the p99 latency of puts 25% above the baseline.
const NAP: Duration = Duration::from_micros(800);
/// Minimum sleep between chunks. A shorter sleep would end before the chunk is written.
const NAP_MIN: Duration = Duration::from_micros(50);
/// Total weight of waiting responses up to which the full sleep applies. Above it, the sleep shrinks proportionally, because large responses are then the thread's main workload.
const PARTS: u32 = 32;
/// Throttling weight of a stream, which must keep up with writes. A unary response has weight 1 because it only has to meet its deadline.
const PARTS_OF_A_STREAM: u32 = 2 * PARTS;

thread_local! {
    static LINE: Arc<Line> = Arc::default();
    /// Whether a call has arrived on this thread since the last pause began.
    static CALLED: Cell<bool> = const { Cell::new(false) };
}

/// Records that a call has arrived on the current thread.
pub(crate) fn note_call() {
    CALLED.set(true);
}

/// Returns the sleep between chunks for this machine. It is zero with more than two CPUs, where a network thread rarely shares a CPU with the core thread.
fn full_nap() -> Duration {
    static FULL: LazyLock<Duration> = LazyLock::new(|| match std::thread::available_parallelism().map(usize::from) {
        Ok(1) => NAP,
        Ok(2) => NAP / 4,
        _ => Duration::ZERO,
    });
    *FULL
}

/// Paces the chunks of one large response through its thread's send queue.
pub(crate) struct Courtesy {
    parts: u32,
    turn: Option<JoinHandle<usize>>,
}

impl Courtesy {
    pub fn of_answer() -> Courtesy {
        Courtesy { parts: 1, turn: None }
    }

    pub fn of_stream() -> Courtesy {
        Courtesy { parts: PARTS_OF_A_STREAM, turn: None }
    }

    /// Completes when the next chunk may be sent, and returns its maximum size in bytes.
    pub fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        // Wait in a separate task. A response is not polled while its client is not reading, and must not block the queue meanwhile.
        let turn = self.turn.get_or_insert_with(|| tokio::spawn(LINE.with(Arc::clone).wait(self.parts)));
        // The task only fails if the runtime shuts down, which also drops the response.
        let bytes = ready!(Pin::new(turn).poll(cx)).unwrap_or(PIECE);
        self.turn = None;
        Poll::Ready(bytes)
    }
}

/// The queue of a thread's large responses that are waiting to send a chunk.
#[derive(Debug, Default)]
struct Line {
    /// Pacing state. The mutex is fair, so responses are served in FIFO order.
    turns: Mutex<(Turns, Timer)>,
    /// Total weight of the waiting responses.
    parts: AtomicU32,
}

impl Line {
    async fn wait(self: Arc<Line>, parts: u32) -> usize {
        self.parts.fetch_add(parts, Ordering::Relaxed);
        let (turns, timer) = &mut *self.turns.lock().await;
        let claimed = self.parts.fetch_sub(parts, Ordering::Relaxed);
        if !turns.is_pause_due() {
            return PIECE;
        }
        let (begun, nap) = (Instant::now(), turns.nap(CALLED.take(), claimed, full_nap()));
        // If the timer fails because no file descriptor is available, yield instead of sleeping.
        if nap.is_zero() || timer.sleep(nap).await.is_err() {
            tokio::task::yield_now().await;
        }
        turns.paused(nap, begun.elapsed())
    }
}

/// Pacing state shared by all large responses of a thread.
#[derive(Debug, Default)]
struct Turns {
    /// Time for which responses may send without pausing, earned by waiting for other tasks.
    owed: Duration,
    /// Accumulated overrun of recent pauses, minus [`TYPICAL_OVERSLEEP`] for each pause.
    late: Duration,
    /// Number of further sleeps if no new call arrives. The core thread may still be processing recent calls, and more may follow.
    naps_ahead: u32,
}

impl Turns {
    /// Deducts one chunk from the send credit, and returns whether the credit is exhausted.
    fn is_pause_due(&mut self) -> bool {
        self.owed = self.owed.saturating_sub(PIECE_TIME);
        self.owed.is_zero()
    }

    /// Returns how long to sleep before the next chunk, given the `total_weight` of the waiting responses.
    fn nap(&mut self, is_called: bool, claimed: u32, full: Duration) -> Duration {
        let calls_are_about = is_called || self.naps_ahead > 0;
        self.naps_ahead = match is_called {
            true => NAPS_AHEAD_MAX.min(self.naps_ahead + 1),
            false => self.naps_ahead.saturating_sub(1),
        };
        Some(full * PARTS / claimed.max(PARTS)).filter(|nap| calls_are_about && *nap >= NAP_MIN).unwrap_or_default()
    }

    /// Records that a pause planned to last `sleep` took `elapsed`. Returns the size of the next chunk in bytes.
    fn paused(&mut self, nap: Duration, took: Duration) -> usize {
        let late = took.saturating_sub(nap).min(LATE_MAX);
        self.late = (self.late + late).saturating_sub(LATE_USUAL).min(2 * STANDING);
        self.owed = if self.late >= STANDING { late / WAITED_PER_SENT } else { Duration::ZERO };
        if nap.is_zero() || self.owed >= PIECE_TIME { PIECE } else { SMALL_PIECE }
    }
}

/// A high-resolution timer based on timerfd, because tokio's timers have millisecond granularity.
#[derive(Debug, Default)]
struct Timer(Option<AsyncFd<OwnedFd>>);

impl Timer {
    async fn sleep(&mut self, time: Duration) -> io::Result<()> {
        let timer = self.0.take().map_or_else(Timer::open, Ok)?;
        let once =
            Itimerspec { it_interval: Timespec::default(), it_value: time.try_into().map_err(io::Error::other)? };
        // Rearming the timer also clears earlier expirations.
        rustix::time::timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
        timer.readable().await?.clear_ready();
        self.0 = Some(timer);
        Ok(())
    }

    #[expect(deprecated, reason = "its replacement is unsafe; an OwnedFd stays open as long as it is owned here")]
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
    fn answers_nap_while_calls_come_and_the_less_the_more_they_are() {
        let mut turns = Turns::default();
        let streams = |streams| streams * PARTS_OF_A_STREAM;
        let naps = [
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
        let naps = naps.map(|(is_called, claimed)| turns.nap(is_called, claimed, NAP).as_micros());
        assert_eq!(naps, [0, 800, 800, 0, 800, 640, 400, 100, 0]);
    }

    #[test]
    fn a_gap_in_a_steady_stream_of_calls_does_not_end_the_naps() {
        for (called, expected) in [(1, 1), (10, 10), (10_000, NAPS_AHEAD_MAX as usize)] {
            let mut turns = Turns::default();
            (0..called).for_each(|_| assert_eq!(turns.nap(true, 1, NAP), NAP));
            let naps = std::iter::repeat_with(|| turns.nap(false, 1, NAP)).take_while(|nap| !nap.is_zero());
            assert_eq!(naps.count(), expected, "after {called} pauses with calls");
        }
    }

    /// Returns the KiB sent after a series of pauses, which overran `sleep` by the given numbers of microseconds.
    fn sent_after(nap: Duration, late_us: &[u64]) -> usize {
        let mut turns = Turns::default();
        let first = late_us.iter().fold(0, |_, late| turns.paused(nap, nap + Duration::from_micros(*late)));
        (first + PIECE * std::iter::repeat_with(|| turns.is_pause_due()).take_while(|due| !due).count()) >> 10
    }

    #[test]
    fn a_thread_that_is_never_idle_still_sends_long_answers() {
        let late_us = [0, 399, 1200, 2000, 1_000_000];
        assert_eq!(late_us.map(|late| sent_after(NAP, &[late; 100])), [16, 16, 3 * 64, 5 * 64, 20 * 64]);
        assert_eq!(sent_after(NAP, &[0, 0, 4000].repeat(50)), 10 * 64, "a thread that idles only during fsyncs counts as saturated");
        assert_eq!(sent_after(Duration::ZERO, &[0; 2]), 64, "without other calls, chunks have the full size");
    }

    #[test]
    fn no_burst_follows_a_stall() {
        let stall = [20, 1_000_000, 8000, 4000, 4000, 2000, 1000, 500, 20];
        for pauses in 1..=stall.len() {
            assert_eq!(sent_after(NAP, &stall[..pauses]), 16, "after {pauses}");
        }
        let long_ago = [&[8000; 1000][..], &[20; 600], &stall[..4]].concat();
        assert_eq!(sent_after(NAP, &long_ago), 16, "past saturation must not cause a burst");
    }

    #[tokio::test(start_paused = true)]
    async fn one_piece_of_all_answers_goes_between_two_rounds_of_other_tasks() {
        const ANSWERS: usize = 5;
        const PIECES: usize = 10;
        let sent = Arc::new(AtomicUsize::new(0));
        // Simulate a response whose client has stopped reading.
        let mut stalled = Courtesy::of_answer();
        assert!(poll_fn(|cx| Poll::Ready(stalled.poll_turn(cx))).await.is_pending());
        for _ in 0..ANSWERS {
            let (sent, mut courtesy) = (sent.clone(), Courtesy::of_answer());
            tokio::spawn(async move {
                for _ in 0..PIECES {
                    poll_fn(|cx| courtesy.poll_turn(cx)).await;
                    sent.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut before = 0;
        for _ in 0..10 * ANSWERS * PIECES {
            tokio::task::yield_now().await;
            let now = sent.load(Ordering::Relaxed);
            assert!(now - std::mem::replace(&mut before, now) <= 1, "more than one chunk was sent in a scheduler round");
        }
        assert_eq!(before, ANSWERS * PIECES);
    }

    #[tokio::test]
    async fn each_nap_lasts() {
        let mut timer = Timer::default();
        for _ in 0..3 {
            let begun = Instant::now();
            timer.sleep(NAP).await.unwrap();
            assert!(begun.elapsed() >= NAP);
        }
    }
}
