//! Per-thread limits that keep TLS handshakes from starving other work.
//!
//! By default, the number of connections that have not sent any data is bounded, and the oldest is
//! evicted when the limit is reached. That suits the peer port, which has few legitimate clients.
//!
//! One handshake step takes up to a millisecond of CPU, so a thousand simultaneous clients could
//! block a thread for a second. Only a few steps therefore run before other tasks get to run. A
//! handshake that is waiting for input holds no permit.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use tokio::sync::{Notify, Semaphore};

/// Maximum number of polls of TLS handshakes before yielding to the thread's other tasks, about a
/// millisecond of CPU.
const STEPS_MAX: usize = 2;

/// Maximum number of connections per thread that have not sent their first message. Beyond it, the
/// oldest is evicted.
const PENDING_MAX: usize = 256;

/// Limits the CPU time and pending connections of one thread's TLS handshakes.
#[derive(Clone, Debug)]
pub struct HandshakeLimiter {
    steps: Arc<Semaphore>,
    pending: Option<Arc<Mutex<PendingConnections>>>,
}

#[derive(Debug, Default)]
struct PendingConnections {
    next: u64,
    waiting: BTreeMap<u64, Arc<Notify>>,
}

/// The connection was evicted because too many others were waiting for their first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evicted;

impl Default for HandshakeLimiter {
    fn default() -> HandshakeLimiter {
        HandshakeLimiter { pending: Some(Arc::default()), ..HandshakeLimiter::without_eviction() }
    }
}

/// Removes a connection from the pending set when dropped.
struct PendingGuard<'a> {
    pending: &'a Mutex<PendingConnections>,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending.lock().waiting.remove(&self.id);
    }
}

impl HandshakeLimiter {
    /// Creates a limiter that evicts no connection, for a caller that limits their memory itself.
    pub fn without_eviction() -> HandshakeLimiter {
        HandshakeLimiter { steps: Arc::new(Semaphore::new(STEPS_MAX)), pending: None }
    }

    /// Awaits `first`, which reads a client's first message.
    ///
    /// # Errors
    /// Fails if newer connections evict this one in the meantime.
    pub async fn await_first_message<F: Future>(&self, first: F) -> Result<F::Output, Evicted> {
        let Some(pending) = &self.pending else { return Ok(first.await) };
        let (id, evicted) = pending.lock().enter();
        let _guard = PendingGuard { pending, id };

        tokio::select! {
            biased;
            output = first => Ok(output),
            () = evicted.notified() => Err(Evicted),
        }
    }

    /// Runs the handshake `work`, acquiring a permit for each poll, so that only a few polls run
    /// before the thread's other tasks do.
    pub async fn run<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        let wake_flag = Arc::new(WakeFlag::default());

        loop {
            // The semaphore is never closed, so this cannot fail.
            let permit = self.steps.acquire().await;
            let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
            let step = wake_flag.poll(work.as_mut(), &waker);

            // Hold the permit until the thread's other tasks have run.
            tokio::task::yield_now().await;
            drop(permit);

            match step {
                Poll::Ready(output) => return output,
                Poll::Pending => poll_fn(|cx| wake_flag.poll_woken(cx)).await,
            }
        }
    }
}

impl PendingConnections {
    fn enter(&mut self) -> (u64, Arc<Notify>) {
        if self.waiting.len() >= PENDING_MAX
            && let Some((_, oldest)) = self.waiting.pop_first()
        {
            oldest.notify_one();
        }

        let id = self.next;
        self.next += 1;

        let evicted = Arc::<Notify>::default();
        self.waiting.insert(id, evicted.clone());
        (id, evicted)
    }
}

/// A waker that records whether the inner future was woken, as opposed to the task being woken for
/// a permit.
#[derive(Debug, Default)]
struct WakeFlag {
    woken: AtomicBool,
    task: Mutex<Option<Waker>>,
}

impl WakeFlag {
    fn poll<F: Future>(
        self: &Arc<WakeFlag>,
        work: std::pin::Pin<&mut F>,
        task: &Waker,
    ) -> Poll<F::Output> {
        *self.task.lock() = Some(task.clone());
        self.woken.store(false, Ordering::SeqCst);

        let waker = Waker::from(self.clone());
        work.poll(&mut Context::from_waker(&waker))
    }

    fn poll_woken(&self, cx: &Context<'_>) -> Poll<()> {
        *self.task.lock() = Some(cx.waker().clone());
        if self.woken.load(Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<WakeFlag>) {
        self.woken.store(true, Ordering::SeqCst);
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
    fn other_tasks_run_between_handshake_steps() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("failed to build the runtime");
        let local = tokio::task::LocalSet::new();
        local.block_on(&runtime, async {
            let limiter = HandshakeLimiter::default();
            let steps = Rc::new(Cell::new(0));
            let rounds = Rc::new(RefCell::new(Vec::new()));

            let handshakes: Vec<_> = (0..20)
                .map(|_| {
                    let limiter = limiter.clone();
                    let steps = steps.clone();
                    tokio::task::spawn_local(async move {
                        limiter
                            .run(async {
                                for _ in 0..3 {
                                    steps.set(steps.get() + 1);
                                    tokio::task::yield_now().await;
                                }
                            })
                            .await;
                    })
                })
                .collect();

            let seen = rounds.clone();
            let counted = steps.clone();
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
            let max_steps = rounds.windows(2).map(|w| w[1] - w[0]).max();
            assert!(max_steps <= Some(2 * STEPS_MAX), "{rounds:?}");
        });
    }

    #[tokio::test]
    async fn pending_future_is_woken() {
        let (send, receive) = tokio::sync::oneshot::channel();
        let limiter = HandshakeLimiter::default();
        let waiting = tokio::spawn({
            let limiter = limiter.clone();
            async move { limiter.run(receive).await }
        });
        tokio::task::yield_now().await;

        // A pending future holds no permit, so others can run.
        for n in 0..5 {
            assert_eq!(limiter.run(async { n }).await, n);
        }

        send.send(7).expect("receiver is alive");
        assert_eq!(waiting.await.expect("task panicked"), Ok(7));
    }

    #[tokio::test]
    async fn oldest_idle_connection_is_evicted() {
        let limiter = HandshakeLimiter::default();
        let silent = |limiter: HandshakeLimiter| {
            tokio::spawn(
                async move { limiter.await_first_message(std::future::pending::<()>()).await },
            )
        };
        let waiting: Vec<_> = (0..=PENDING_MAX).map(|_| silent(limiter.clone())).collect();

        let mut waiting = waiting.into_iter();
        let oldest = waiting.next().expect("tasks were spawned");
        assert_eq!(oldest.await.expect("task panicked"), Err(Evicted));
        assert_eq!(limiter.pending.as_ref().unwrap().lock().waiting.len(), PENDING_MAX);

        for task in waiting {
            task.abort();
        }
        assert_eq!(limiter.await_first_message(async { 7 }).await, Ok(7));
    }
}
