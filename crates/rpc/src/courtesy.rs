//! Long answers give way to calls.
//!
//! A socket that takes all keeps a network thread at one answer for as long as that is: 30 ms for a list of 100,000 keys. So the long
//! answers of a thread take turns, a piece each, and between two pieces the thread looks at its other sockets. That does not let the
//! core's thread in, where both want one processor: there the answers nap while calls come to this thread, and their pieces are small.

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

/// Bytes that are handed to a connection at once …
pub(crate) const PIECE: usize = 64 << 10;
/// … and what gathering and sending them takes, about.
const PIECE_TIME: Duration = Duration::from_micros(100);
/// Bytes after a nap. A put passes this thread twice, and takes some 300 µs in all.
const SMALL_PIECE: usize = 16 << 10;
/// Long answers may send for this part of the time that others have taken: they have a fifth of a thread that is never idle.
const WAITED_PER_SENT: u32 = 4;
/// By so much a pause may be late, on average, where the thread has time to spare: measured 60 µs beside 8 clients that put, 230 beside 64.
const LATE_USUAL: Duration = Duration::from_micros(200);
/// Pauses have to be later by so much in all before that is owed: calls that have piled up in a stall are through by then, and need the
/// thread most until they are.
const STANDING: Duration = Duration::from_millis(50);
/// A pause counts as late by so much at most: a stall says nothing of the thread's load, and no more than 2 ms are sent in one go.
const LATE_MAX: Duration = Duration::from_millis(8);
/// Naps that go on without a call, after as many with one: 50 ms on one processor. A steady stream of calls has gaps where its clients
/// stall, or all wait for one sync; what comes after those is late already.
const NAPS_AHEAD_MAX: u32 = 64;
/// From one small piece to the next on one processor, which leaves some 18 MB a second; the first is sent meanwhile. With half of it
/// the p99 of puts was a quarter above that of the calm.
const NAP: Duration = Duration::from_micros(800);
/// A shorter one would be over before the piece is sent.
const NAP_MIN: Duration = Duration::from_micros(50);
/// What a nap leaves has so many parts. Where more are claimed it is so much shorter: then they are what the thread is there for.
const PARTS: u32 = 32;
/// A stream has to keep up with the writes; a single answer, which claims one part, only to arrive within its deadline.
const PARTS_OF_A_STREAM: u32 = 2 * PARTS;

thread_local! {
    static LINE: Arc<Line> = Arc::default();
    /// A call has come since the last pause began.
    static CALLED: Cell<bool> = const { Cell::new(false) };
}

/// A call has come to this thread.
pub(crate) fn note_call() {
    CALLED.set(true);
}

/// The nap of this machine: none where a network thread need not share its processor with the core's, as a rule.
fn full_nap() -> Duration {
    static FULL: LazyLock<Duration> = LazyLock::new(|| match std::thread::available_parallelism().map(usize::from) {
        Ok(1) => NAP,
        Ok(2) => NAP / 4,
        _ => Duration::ZERO,
    });
    *FULL
}

/// One long answer's place in the line.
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

    /// Until the next piece may go; its bytes at most.
    pub fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        // A task: an answer is not polled while its client takes nothing, and must not hold the others up then.
        let turn = self.turn.get_or_insert_with(|| tokio::spawn(LINE.with(Arc::clone).wait(self.parts)));
        // It ends otherwise only with its runtime, and so does the answer.
        let bytes = ready!(Pin::new(turn).poll(cx)).unwrap_or(PIECE);
        self.turn = None;
        Poll::Ready(bytes)
    }
}

/// The long answers of a thread that wait for their turns.
#[derive(Debug, Default)]
struct Line {
    /// Who waits for the lock is served in order.
    turns: Mutex<(Turns, Timer)>,
    /// What they claim.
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
        // Without a descriptor to spare there is no nap.
        if nap.is_zero() || timer.sleep(nap).await.is_err() {
            tokio::task::yield_now().await;
        }
        turns.paused(nap, begun.elapsed())
    }
}

/// What the long answers of a thread have in common.
#[derive(Debug, Default)]
struct Turns {
    /// Sending that they may do without a pause, for having given way.
    owed: Duration,
    /// How much longer than they were meant to the last pauses took, less [`LATE_USUAL`] of each.
    late: Duration,
    /// Naps to come if no call does: the core may still be at work for the last ones, and more may follow.
    naps_ahead: u32,
}

impl Turns {
    /// Counts a piece.
    fn is_pause_due(&mut self) -> bool {
        self.owed = self.owed.saturating_sub(PIECE_TIME);
        self.owed.is_zero()
    }

    /// Of answers that have `claimed` so many parts.
    fn nap(&mut self, is_called: bool, claimed: u32, full: Duration) -> Duration {
        let calls_are_about = is_called || self.naps_ahead > 0;
        self.naps_ahead = match is_called {
            true => NAPS_AHEAD_MAX.min(self.naps_ahead + 1),
            false => self.naps_ahead.saturating_sub(1),
        };
        Some(full * PARTS / claimed.max(PARTS)).filter(|nap| calls_are_about && *nap >= NAP_MIN).unwrap_or_default()
    }

    /// A pause that was meant to be a `nap` is over; bytes of the next piece.
    fn paused(&mut self, nap: Duration, took: Duration) -> usize {
        let late = took.saturating_sub(nap).min(LATE_MAX);
        self.late = (self.late + late).saturating_sub(LATE_USUAL).min(2 * STANDING);
        self.owed = if self.late >= STANDING { late / WAITED_PER_SENT } else { Duration::ZERO };
        if nap.is_zero() || self.owed >= PIECE_TIME { PIECE } else { SMALL_PIECE }
    }
}

/// tokio's own timers count milliseconds.
#[derive(Debug, Default)]
struct Timer(Option<AsyncFd<OwnedFd>>);

impl Timer {
    async fn sleep(&mut self, time: Duration) -> io::Result<()> {
        let timer = self.0.take().map_or_else(Timer::open, Ok)?;
        let once =
            Itimerspec { it_interval: Timespec::default(), it_value: time.try_into().map_err(io::Error::other)? };
        // This also forgets that it has expired before.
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

    /// KiB that go after the last of some pauses, each of which took so many µs longer than the `nap`.
    fn sent_after(nap: Duration, late_us: &[u64]) -> usize {
        let mut turns = Turns::default();
        let first = late_us.iter().fold(0, |_, late| turns.paused(nap, nap + Duration::from_micros(*late)));
        (first + PIECE * std::iter::repeat_with(|| turns.is_pause_due()).take_while(|due| !due).count()) >> 10
    }

    #[test]
    fn a_thread_that_is_never_idle_still_sends_long_answers() {
        let late_us = [0, 399, 1200, 2000, 1_000_000];
        assert_eq!(late_us.map(|late| sent_after(NAP, &[late; 100])), [16, 16, 3 * 64, 5 * 64, 20 * 64]);
        assert_eq!(sent_after(NAP, &[0, 0, 4000].repeat(50)), 10 * 64, "it is idle during the core's syncs");
        assert_eq!(sent_after(Duration::ZERO, &[0; 2]), 64, "nobody calls");
    }

    #[test]
    fn no_burst_follows_a_stall() {
        let stall = [20, 1_000_000, 8000, 4000, 4000, 2000, 1000, 500, 20];
        for pauses in 1..=stall.len() {
            assert_eq!(sent_after(NAP, &stall[..pauses]), 16, "after {pauses}");
        }
        let long_ago = [&[8000; 1000][..], &[20; 600], &stall[..4]].concat();
        assert_eq!(sent_after(NAP, &long_ago), 16, "the thread was never idle once");
    }

    #[tokio::test(start_paused = true)]
    async fn one_piece_of_all_answers_goes_between_two_rounds_of_other_tasks() {
        const ANSWERS: usize = 5;
        const PIECES: usize = 10;
        let sent = Arc::new(AtomicUsize::new(0));
        // Its client takes nothing.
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
            assert!(now - std::mem::replace(&mut before, now) <= 1, "several pieces in one round");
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
