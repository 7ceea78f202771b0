//! Long answers give way to calls.
//!
//! A socket that takes all keeps a network thread at one answer for as long as that is: 30 ms for a list of 100,000 keys. So a long
//! answer is sent in stretches, and between them the thread's other sockets are looked at. That does not let the core's thread in, where
//! both want one processor: there it naps instead, while calls come to this thread. Naps cost the answer dearly, since timers count
//! milliseconds, and only a few pieces go between two.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;

/// Bytes of an answer above which it gives way: more than the largest value has, unless the operator allows larger ones.
pub(crate) const LONG: usize = 2 << 20;
/// Sending in one go: how long a call may wait for it.
const STRETCH: Duration = Duration::from_micros(100);
/// Calls are about for so long after one came.
const ABOUT: Duration = Duration::from_millis(5);

thread_local! {
    static LAST_CALL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// A call has come to this thread.
pub(crate) fn note_call(at: Instant) {
    LAST_CALL.set(Some(at));
}

/// Whether a network thread has to share its processor with the core's, as a rule.
pub(crate) fn processors_are_short() -> bool {
    static SHORT: LazyLock<bool> = LazyLock::new(|| std::thread::available_parallelism().is_ok_and(|n| n.get() <= 2));
    *SHORT
}

/// One long answer's.
pub(crate) struct Courtesy {
    naps: bool,
    /// When the stretch began.
    since: Option<Instant>,
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Courtesy {
    /// One that `naps` between stretches, or only yields.
    pub fn new(naps: bool) -> Courtesy {
        Courtesy { naps, since: None, pause: None }
    }

    /// Until the next piece may go.
    pub fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let now = Instant::now();
        if self.pause.is_none() && now - *self.since.get_or_insert(now) >= STRETCH {
            self.pause = Some(match self.naps && LAST_CALL.get().is_some_and(|last| now - last < ABOUT) {
                // Timers round it up to their next millisecond.
                true => Box::pin(tokio::time::sleep(STRETCH)),
                false => Box::pin(tokio::task::yield_now()),
            });
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            (self.since, self.pause) = (Some(now), None);
        }
        Poll::Ready(())
    }
}
