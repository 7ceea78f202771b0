//! Long answers give way to calls.
//!
//! A socket that takes all keeps a network thread at one answer for as long as that is: 30 ms for a list of 100,000 keys. So the long
//! answers of a thread take turns, a piece each, and between two pieces the thread looks at its other sockets. That does not let the
//! core's thread in, where both want one processor: there the answers nap, while calls come to this thread.

use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// What gathering and sending a piece of 64 KiB takes, about.
const PIECE: Duration = Duration::from_micros(100);
/// Long answers may send for this part of the time that others have taken: they have a fifth of a thread that is never idle.
const WAITED_PER_SENT: u32 = 4;
/// … but no longer in one go.
const OWED_MAX: Duration = Duration::from_millis(2);
/// From one piece to the next, which leaves 130 MB a second; the first is sent meanwhile.
const NAP: Duration = Duration::from_micros(500);
/// Answers that share this rate, as many as there are threads for lists. Of more the nap is so much shorter: they are what the thread
/// is there for.
const FEW: u32 = 2;

thread_local! {
    /// Who waits for the lock is served in order.
    static TURNS: Arc<Mutex<Turns>> = Arc::default();
    /// A call has come since the last pause began.
    static CALLED: Cell<bool> = const { Cell::new(false) };
}

/// A call has come to this thread.
pub(crate) fn note_call() {
    CALLED.set(true);
}

/// Whether a network thread has to share its processor with the core's, as a rule.
fn processors_are_short() -> bool {
    static SHORT: LazyLock<bool> = LazyLock::new(|| std::thread::available_parallelism().is_ok_and(|n| n.get() <= 2));
    *SHORT
}

/// One long answer's place in the line.
#[derive(Default)]
pub(crate) struct Courtesy(Option<JoinHandle<()>>);

impl Courtesy {
    /// Until the next piece may go.
    pub fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // A task: an answer is not polled while its client takes nothing, and must not hold the others up then.
        let turn = self.0.get_or_insert_with(|| tokio::spawn(turn(TURNS.with(Arc::clone))));
        // It ends otherwise only with its runtime, and so does the answer.
        drop(ready!(Pin::new(turn).poll(cx)));
        self.0 = None;
        Poll::Ready(())
    }
}

async fn turn(line: Arc<Mutex<Turns>>) {
    let mut turns = line.lock().await;
    if !turns.is_pause_due() {
        return;
    }
    let answers = u32::try_from(Arc::strong_count(&line) - 1).unwrap_or(u32::MAX);
    let (begun, nap) = (Instant::now(), turns.nap(CALLED.take() && processors_are_short(), answers));
    // Without a descriptor to spare there is no nap.
    if nap.is_zero() || sleep(nap).await.is_err() {
        tokio::task::yield_now().await;
    }
    turns.waited(begun.elapsed().saturating_sub(nap));
}

/// What the long answers of a thread have in common.
#[derive(Debug, Default)]
struct Turns {
    /// Sending that they may do without a pause, for having given way.
    owed: Duration,
    /// Calls had come before the last pause: the core may still be at work for them.
    was_called: bool,
}

impl Turns {
    /// Counts a piece.
    fn is_pause_due(&mut self) -> bool {
        self.owed = self.owed.saturating_sub(PIECE);
        self.owed.is_zero()
    }

    /// Of so many `answers`; zero where it would be over before the piece is sent.
    fn nap(&mut self, is_called: bool, answers: u32) -> Duration {
        let calls_are_about = std::mem::replace(&mut self.was_called, is_called) || is_called;
        Some(NAP * FEW / answers.max(FEW)).filter(|nap| calls_are_about && *nap >= PIECE).unwrap_or_default()
    }

    /// A pause took so much longer than it was meant to.
    fn waited(&mut self, time: Duration) {
        self.owed = (time / WAITED_PER_SENT).min(OWED_MAX);
    }
}

/// tokio's own timers count milliseconds.
async fn sleep(time: Duration) -> io::Result<()> {
    let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
    let once = Itimerspec { it_interval: Timespec::default(), it_value: time.try_into().map_err(io::Error::other)? };
    rustix::time::timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
    #[expect(deprecated, reason = "its replacement is unsafe; an OwnedFd stays open as long as it is owned here")]
    let timer = AsyncFd::with_interest(timer, Interest::READABLE)?;
    timer.readable().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn answers_nap_while_calls_come_and_the_less_the_more_they_are() {
        let mut turns = Turns::default();
        let naps = [(false, 1), (true, 1), (false, 1), (false, 1), (true, 2), (true, 4), (true, 20)];
        let naps = naps.map(|(is_called, answers)| turns.nap(is_called, answers).as_micros());
        assert_eq!(naps, [0, 500, 500, 0, 500, 250, 0]);
    }

    #[test]
    fn a_thread_that_is_never_idle_still_sends_long_answers() {
        for (waited_us, pieces) in [(0, 1), (400, 1), (2000, 5), (1_000_000, 20)] {
            let mut turns = Turns::default();
            turns.waited(Duration::from_micros(waited_us));
            assert_eq!((1..).find(|_| turns.is_pause_due()), Some(pieces), "after {waited_us} µs");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_piece_of_all_answers_goes_between_two_rounds_of_other_tasks() {
        const ANSWERS: usize = 5;
        const PIECES: usize = 10;
        let sent = Arc::new(AtomicUsize::new(0));
        // Its client takes nothing.
        let mut stalled = Courtesy::default();
        assert!(poll_fn(|cx| Poll::Ready(stalled.poll_turn(cx))).await.is_pending());
        for _ in 0..ANSWERS {
            let (sent, mut courtesy) = (sent.clone(), Courtesy::default());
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
    async fn a_nap_lasts() {
        let begun = Instant::now();
        sleep(NAP).await.unwrap();
        assert!(begun.elapsed() >= NAP);
    }
}
