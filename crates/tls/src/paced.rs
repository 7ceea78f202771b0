//! Per-thread limits that keep TLS handshakes from starving other work.
//!
//! The number of connections that have not sent any data is bounded, and the oldest is evicted when the limit is reached. Legitimate clients send data immediately, so this only stops idle connections from using up the connection limit.
//!
//! One handshake step takes up to a millisecond of CPU, so a thousand simultaneous clients could block a thread for a second. Only a few steps therefore run before other tasks get to run. A handshake that is waiting for input holds no permit.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use tokio::sync::{Notify, Semaphore};

/// Maximum number of handshake steps before yielding to the thread's other tasks, about a millisecond of CPU.
const STEPS_MAX: usize = 2;

/// Maximum number of connections per thread that have not sent their first message. Beyond it, the oldest is evicted.
const LOBBY_MAX: usize = 256;

/// Limits the CPU time and pending connections of one thread's TLS handshakes.
#[derive(Clone, Debug)]
pub struct Pace {
    steps: Arc<Semaphore>,
    lobby: Arc<Mutex<Lobby>>,
}

#[derive(Debug, Default)]
struct Lobby {
    next: u64,
    waiting: BTreeMap<u64, Arc<Notify>>,
}

/// The connection was evicted because too many others were waiting for their first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentAway;

impl Default for Pace {
    fn default() -> Pace {
        Pace { steps: Arc::new(Semaphore::new(STEPS_MAX)), lobby: Arc::default() }
    }
}

/// Removes a connection from the pending set when dropped.
struct Place<'a> {
    lobby: &'a Mutex<Lobby>,
    number: u64,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.lobby.lock().waiting.remove(&self.number);
    }
}

impl Pace {
    /// Awaits `first`, which reads a client's first message.
    ///
    /// # Errors
    /// Fails if newer connections evict this one in the meantime.
    pub async fn await_first<F: Future>(&self, first: F) -> Result<F::Output, SentAway> {
        let (number, sent_away) = self.lobby.lock().enter();
        let _place = Place { lobby: &self.lobby, number };
        tokio::select! {
            biased;
            output = first => Ok(output),
            () = sent_away.notified() => Err(SentAway),
        }
    }

    /// Runs `work`, acquiring a permit for each poll.
    pub async fn run<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        let bell = Arc::new(Bell::default());
        loop {
            // The semaphore is never closed, so this cannot fail.
            let turn = self.steps.acquire().await;
            let own = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
            let step = bell.poll(work.as_mut(), &own);
            // Hold the permit until the thread's other tasks have run.
            tokio::task::yield_now().await;
            drop(turn);
            match step {
                Poll::Ready(output) => return output,
                Poll::Pending => poll_fn(|cx| bell.rung(cx)).await,
            }
        }
    }
}

impl Lobby {
    fn enter(&mut self) -> (u64, Arc<Notify>) {
        if self.waiting.len() >= LOBBY_MAX
            && let Some((_, oldest)) = self.waiting.pop_first()
        {
            oldest.notify_one();
        }
        let (number, sent_away) = (self.next, Arc::<Notify>::default());
        self.next += 1;
        self.waiting.insert(number, sent_away.clone());
        (number, sent_away)
    }
}

/// A waker that records whether the inner future was woken, as opposed to the task being woken for a permit.
#[derive(Debug, Default)]
struct Bell {
    rung: AtomicBool,
    task: Mutex<Option<Waker>>,
}

impl Bell {
    fn poll<F: Future>(self: &Arc<Bell>, work: std::pin::Pin<&mut F>, task: &Waker) -> Poll<F::Output> {
        *self.task.lock() = Some(task.clone());
        self.rung.store(false, Ordering::SeqCst);
        let waker = Waker::from(self.clone());
        work.poll(&mut Context::from_waker(&waker))
    }

    fn rung(&self, cx: &Context<'_>) -> Poll<()> {
        *self.task.lock() = Some(cx.waker().clone());
        if self.rung.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Wake for Bell {
    fn wake(self: Arc<Bell>) {
        self.rung.store(true, Ordering::SeqCst);
        let task = self.task.lock().clone();
        if let Some(task) = task {
            task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};
    use std::rc::Rc;

    #[test]
    fn others_have_their_turn_between_a_few_steps() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("failed to build the runtime");
        let local = tokio::task::LocalSet::new();
        local.block_on(&runtime, async {
            let (pace, steps) = (Pace::default(), Rc::new(Cell::new(0)));
            let rounds = Rc::new(RefCell::new(Vec::new()));
            let handshakes: Vec<_> = (0..20)
                .map(|_| {
                    let (pace, steps) = (pace.clone(), steps.clone());
                    tokio::task::spawn_local(async move {
                        pace.run(async {
                            for _ in 0..3 {
                                steps.set(steps.get() + 1);
                                tokio::task::yield_now().await;
                            }
                        })
                        .await;
                    })
                })
                .collect();
            let (seen, counted) = (rounds.clone(), steps.clone());
            let other = tokio::task::spawn_local(async move {
                while counted.get() < 60 {
                    seen.borrow_mut().push(counted.get());
                    tokio::task::yield_now().await;
                }
            });
            for handshake in handshakes {
                handshake.await.expect("task panicked");
            }
            other.await.expect("task panicked");
            let rounds = rounds.borrow();
            let most = rounds.windows(2).map(|w| w[1] - w[0]).max();
            assert!(most <= Some(2 * STEPS_MAX), "{rounds:?}");
        });
    }

    #[tokio::test]
    async fn work_that_waits_is_woken() {
        let (send, receive) = tokio::sync::oneshot::channel();
        let pace = Pace::default();
        let waiting = tokio::spawn({
            let pace = pace.clone();
            async move { pace.run(receive).await }
        });
        tokio::task::yield_now().await;
        // A pending future holds no permit, so others can run.
        for n in 0..5 {
            assert_eq!(pace.run(async { n }).await, n);
        }
        send.send(7).expect("receiver is alive");
        assert_eq!(waiting.await.expect("task panicked"), Ok(7));
    }

    #[tokio::test]
    async fn who_says_nothing_for_long_makes_room_for_others() {
        let pace = Pace::default();
        let silent = |pace: Pace| tokio::spawn(async move { pace.await_first(std::future::pending::<()>()).await });
        let waiting: Vec<_> = (0..=LOBBY_MAX).map(|_| silent(pace.clone())).collect();
        let mut waiting = waiting.into_iter();
        let oldest = waiting.next().expect("tasks were spawned");
        assert_eq!(oldest.await.expect("task panicked"), Err(SentAway));
        assert_eq!(pace.lobby.lock().waiting.len(), LOBBY_MAX);
        waiting.for_each(|task| task.abort());
        assert_eq!(pace.await_first(async { 7 }).await, Ok(7));
    }
}
