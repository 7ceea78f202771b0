//! A bounded multi-producer, multi-consumer queue that allocates memory on demand instead of for
//! its full capacity.
//!
//! [`Sender::try_send`] is for new requests and fails when the queue is full. [`Sender::send`] is
//! for completions of admitted work and ignores the limit, because blocking a completion would
//! stall everything that waits for it.
//!
//! A receiver sleeps as soon as the queue is empty. General-purpose channels spin and yield first,
//! which cost 8% of a single put's CPU time, and they notify while holding a lock that the woken
//! thread needs (docs/internals/write.md).

mod bypass;
mod sync;
mod turns;

pub use bypass::{BypassReceiver, BypassSender, bypass};
pub use turns::{Machine, Turns};

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TrySendError};
use std::time::{Duration, Instant};
use sync::{Condvar, Mutex, MutexGuard};

/// Capacity, in messages, that an empty queue keeps allocated.
const RETAINED_CAPACITY: usize = 1024;
const UNPOISONED: &str = "the queue lock is never poisoned";

/// The sending half of a queue.
#[derive(Debug)]
pub struct Sender<T>(Arc<Queue<T>>);

/// The receiving half of a queue.
#[derive(Debug)]
pub struct Receiver<T>(Arc<Queue<T>>);

#[derive(Debug)]
struct Queue<T> {
    state: Mutex<State<T>>,
    not_empty: Condvar,
    limit: usize,
}

#[derive(Debug)]
struct State<T> {
    messages: VecDeque<T>,
    senders: usize,
    receivers: usize,
    /// Number of receivers blocked on `not_empty`.
    asleep: usize,
    /// Number of blocked receivers that have already been notified. It avoids redundant wakeup
    /// system calls.
    woken: usize,
}

/// Creates a queue whose `try_send` fails while `limit` messages are queued, including those added
/// with `send`.
pub fn queue<T>(limit: usize) -> (Sender<T>, Receiver<T>) {
    let state = State { messages: VecDeque::new(), senders: 1, receivers: 1, asleep: 0, woken: 0 };
    let queue = Arc::new(Queue { state: Mutex::new(state), not_empty: Condvar::new(), limit });
    (Sender(queue.clone()), Receiver(queue))
}

impl<T> Queue<T> {
    fn state(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().expect(UNPOISONED)
    }

    fn push(&self, message: T, limit: usize) -> Result<MutexGuard<'_, State<T>>, TrySendError<T>> {
        let mut state = self.state();
        if state.receivers == 0 {
            return Err(TrySendError::Disconnected(message));
        }
        if state.messages.len() >= limit {
            return Err(TrySendError::Full(message));
        }

        state.messages.push_back(message);
        Ok(state)
    }

    fn wake(&self, mut state: MutexGuard<'_, State<T>>) {
        if state.woken < state.asleep.min(state.messages.len()) {
            state.woken += 1;
            drop(state);
            self.not_empty.notify_one();
        }
    }

    fn pop(&self, deadline: Option<Instant>) -> Result<T, RecvTimeoutError> {
        let mut state = self.wait(deadline)?;
        Ok(state.messages.pop_front().expect("the wait has ended with a message"))
    }

    /// Returns the locked state as soon as it has a message.
    fn wait(
        &self,
        deadline: Option<Instant>,
    ) -> Result<MutexGuard<'_, State<T>>, RecvTimeoutError> {
        let mut state = self.state();
        loop {
            if !state.messages.is_empty() {
                return Ok(state);
            }
            if state.senders == 0 {
                return Err(RecvTimeoutError::Disconnected);
            }

            let remaining =
                deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if remaining == Some(Duration::ZERO) {
                return Err(RecvTimeoutError::Timeout);
            }

            state.messages.shrink_to(RETAINED_CAPACITY);
            state.asleep += 1;
            state = match remaining {
                Some(remaining) => {
                    let (state, _) =
                        self.not_empty.wait_timeout(state, remaining).expect(UNPOISONED);
                    state
                }
                None => self.not_empty.wait(state).expect(UNPOISONED),
            };

            state.asleep -= 1;
            // Decrement `woken` after a timeout or spurious wakeup too. Undercounting costs an
            // extra notification, but overcounting would lose a wakeup.
            state.woken = state.woken.saturating_sub(1);
        }
    }
}

impl<T> Sender<T> {
    /// Sends a message unless the queue is full.
    ///
    /// # Errors
    /// Returns the message if the queue is full or all receivers have been dropped.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        let state = self.0.push(message, self.0.limit)?;
        self.0.wake(state);
        Ok(())
    }

    /// Sends a message without waking a receiver, so that several sends can share one wakeup.
    /// Returns `true` if the caller must call [`Sender::wake`]. The message may use `reserve` slots
    /// beyond the queue's limit.
    ///
    /// # Errors
    /// See [`Sender::try_send`].
    pub fn try_send_without_wake(
        &self,
        message: T,
        reserve: usize,
    ) -> Result<bool, TrySendError<T>> {
        let state = self.0.push(message, self.0.limit.saturating_add(reserve))?;
        Ok(state.woken < state.asleep)
    }

    /// Returns the number of queued messages.
    pub fn backlog(&self) -> usize {
        self.0.state().messages.len()
    }

    /// Wakes a sleeping receiver if a message is queued.
    pub fn wake(&self) {
        self.0.wake(self.0.state());
    }

    /// Sends a message, ignoring the queue limit. Use it for completions of work that was already
    /// admitted.
    ///
    /// # Errors
    /// Returns the message if all receivers have been dropped.
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        match self.0.push(message, usize::MAX) {
            Ok(state) => {
                self.0.wake(state);
                Ok(())
            }
            Err(TrySendError::Full(message) | TrySendError::Disconnected(message)) => {
                Err(SendError(message))
            }
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        self.0.state().senders += 1;
        Sender(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.senders -= 1;
        if state.senders == 0 {
            self.0.not_empty.notify_all();
        }
    }
}

impl<T> Receiver<T> {
    /// Waits for a message.
    ///
    /// # Errors
    /// The queue is empty and all senders have been dropped.
    pub fn recv(&self) -> Result<T, RecvError> {
        self.0.pop(None).map_err(|_| RecvError)
    }

    /// Waits for a message, but not for longer than `timeout`.
    ///
    /// # Errors
    /// The timeout elapsed, or the queue is empty and all senders have been dropped.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        self.0.pop(Instant::now().checked_add(timeout))
    }

    /// Like [`Receiver::recv_timeout`], but leaves the message in the queue.
    pub fn wait_timeout(&self, timeout: Duration) {
        let _state = self.0.wait(Instant::now().checked_add(timeout));
    }

    /// Returns whether no message is queued.
    pub fn is_empty(&self) -> bool {
        self.0.state().messages.is_empty()
    }

    /// Returns an iterator over the queued messages that never blocks.
    pub fn try_iter(&self) -> impl Iterator<Item = T> + use<T> {
        let queue = self.0.clone();
        std::iter::from_fn(move || queue.state().messages.pop_front())
    }

    /// Returns a blocking iterator that ends once the queue is empty and all senders have been
    /// dropped.
    pub fn iter(&self) -> impl Iterator<Item = T> {
        std::iter::from_fn(|| self.recv().ok())
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Receiver<T> {
        self.0.state().receivers += 1;
        Receiver(self.0.clone())
    }
}

impl<T> Drop for Receiver<T> {
    /// Drops the queued messages with the last receiver, so that callers waiting for a response are
    /// released.
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.receivers -= 1;
        if state.receivers > 0 {
            return;
        }

        let remaining = std::mem::take(&mut state.messages);
        // Unlock first, because a message may own a handle to this queue, whose destructor takes
        // the lock.
        drop(state);
        drop(remaining);
    }
}

#[cfg(all(test, not(feature = "interleavings")))]
mod tests {
    use super::*;

    #[test]
    fn full_queue_rejects_try_send_but_accepts_send() {
        let (sender, receiver) = queue(2);
        assert_eq!(sender.try_send(1), Ok(()));
        assert_eq!(sender.clone().try_send(2), Ok(()));
        assert_eq!(sender.try_send(3), Err(TrySendError::Full(3)));
        assert_eq!(sender.send(4), Ok(()));

        assert_eq!(receiver.recv(), Ok(1));
        assert_eq!(
            sender.try_send(5),
            Err(TrySendError::Full(5)),
            "messages added with send count against the limit"
        );

        assert_eq!(receiver.clone().recv_timeout(Duration::ZERO), Ok(2));
        assert_eq!(sender.try_send(6), Ok(()));
        assert_eq!(receiver.try_iter().collect::<Vec<_>>(), [4, 6]);
        for n in 0..2 {
            assert_eq!(sender.try_send(n), Ok(()), "receiving should free capacity");
        }

        drop(sender);
        assert_eq!(receiver.iter().collect::<Vec<_>>(), [0, 1]);
        assert!(receiver.recv().is_err());
    }

    #[test]
    fn messages_are_dropped_with_last_receiver() {
        let (sender, receiver) = queue(2);
        let payload = Arc::new(());
        sender.send(payload.clone()).unwrap();

        let second_receiver = receiver.clone();
        drop(second_receiver);
        assert_eq!(Arc::strong_count(&payload), 2);

        drop(receiver);
        assert_eq!(Arc::strong_count(&payload), 1);
    }

    /// In each round, every receiver takes one message and then waits at a barrier for the other
    /// receivers. A lost wakeup therefore makes the round time out.
    #[test]
    fn each_message_wakes_one_receiver() {
        const RECEIVERS: usize = 3;
        let (sender, receiver) = queue(RECEIVERS);
        let (done_tx, done_rx) = queue(RECEIVERS);
        let barrier = Arc::new(std::sync::Barrier::new(RECEIVERS));

        let threads = [Duration::MAX, Duration::MAX, Duration::from_micros(20)].map(|timeout| {
            let receiver = receiver.clone();
            let done_tx = done_tx.clone();
            let barrier = barrier.clone();
            std::thread::spawn(move || {
                loop {
                    match receiver.recv_timeout(timeout) {
                        Ok(round) => {
                            // One receiver reports the round, once all have their message.
                            let arrival = barrier.wait();
                            if arrival.is_leader() {
                                done_tx.send(round).unwrap();
                            }
                        }
                        Err(RecvTimeoutError::Timeout) => {}
                        Err(RecvTimeoutError::Disconnected) => return,
                    }
                }
            })
        });

        for round in 0..2000 {
            sender.try_send(round).unwrap();
            sender.send(round).unwrap();
            if sender.try_send_without_wake(round, 0).unwrap() {
                sender.wake();
            }
            assert_eq!(done_rx.recv_timeout(Duration::from_secs(60)), Ok(round));
        }

        drop(sender);
        for thread in threads {
            thread.join().unwrap();
        }
    }

    #[test]
    fn send_without_receivers_returns_message() {
        let (sender, receiver) = queue(2);
        drop(receiver);
        assert_eq!(sender.try_send(1), Err(TrySendError::Disconnected(1)));
        assert_eq!(sender.send(2), Err(SendError(2)));
    }
}
