//! A queue between threads that is bounded by count and takes memory for what waits in it, not for what could.
//!
//! Two ways in: [`Sender::try_send`] for what somebody asks for, refused when as much as the limit waits already;
//! [`Sender::send`] for completions of what was let in before, which always have room, since whoever waits for room with a
//! completion in his hands keeps the others waiting (docs/ARCHITECTURE.md, queues).
//!
//! Who finds nothing sleeps at once. Channels spin and yield first, which was a twelfth of a lone put's processor time, and wake
//! under a lock that the woken thread then waits for (docs/decisions/0011-sleeping-queue.md).

use std::collections::VecDeque;
use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TrySendError};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Messages that an empty queue keeps room for.
const ROOM_KEPT: usize = 1024;
const UNPOISONED: &str = "nothing panics under a queue's lock";

/// An end to put in.
#[derive(Debug)]
pub struct Sender<T>(Arc<Queue<T>>);

/// An end to take out of.
#[derive(Debug)]
pub struct Receiver<T>(Arc<Queue<T>>);

#[derive(Debug)]
struct Queue<T> {
    state: Mutex<State<T>>,
    filled: Condvar,
    limit: usize,
}

#[derive(Debug)]
struct State<T> {
    waiting: VecDeque<T>,
    senders: usize,
    receivers: usize,
    /// Receivers that wait for `filled`, and how many of them are being woken: that is a system call, and one is enough.
    asleep: usize,
    woken: usize,
}

/// A queue that refuses what is asked for while `limit` messages wait, completions among them.
pub fn queue<T>(limit: usize) -> (Sender<T>, Receiver<T>) {
    let state = State { waiting: VecDeque::new(), senders: 1, receivers: 1, asleep: 0, woken: 0 };
    let queue = Arc::new(Queue { state: Mutex::new(state), filled: Condvar::new(), limit });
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
        if state.waiting.len() >= limit {
            return Err(TrySendError::Full(message));
        }
        state.waiting.push_back(message);
        Ok(state)
    }

    fn wake(&self, mut state: MutexGuard<'_, State<T>>) {
        if state.woken < state.asleep.min(state.waiting.len()) {
            state.woken += 1;
            drop(state);
            self.filled.notify_one();
        }
    }

    fn pop(&self, deadline: Option<Instant>) -> Result<T, RecvTimeoutError> {
        let mut state = self.state();
        loop {
            if let Some(message) = state.waiting.pop_front() {
                return Ok(message);
            }
            if state.senders == 0 {
                return Err(RecvTimeoutError::Disconnected);
            }
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if left == Some(Duration::ZERO) {
                return Err(RecvTimeoutError::Timeout);
            }
            state.waiting.shrink_to(ROOM_KEPT);
            state.asleep += 1;
            state = match left {
                Some(left) => self.filled.wait_timeout(state, left).expect(UNPOISONED).0,
                None => self.filled.wait(state).expect(UNPOISONED),
            };
            // Also who woke by himself: too few cost a needless call, too many would leave somebody asleep.
            (state.asleep, state.woken) = (state.asleep - 1, state.woken.saturating_sub(1));
        }
    }
}

impl<T> Sender<T> {
    /// Puts a message in if there is room.
    ///
    /// # Errors
    /// There is none, or nobody takes anything out any more; the message comes back.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        self.0.push(message, self.0.limit).map(|state| self.0.wake(state))
    }

    /// As [`Sender::try_send`], for who may have more: answers whether a receiver sleeps on until [`Sender::wake`].
    ///
    /// # Errors
    /// As [`Sender::try_send`].
    pub fn try_send_quietly(&self, message: T) -> Result<bool, TrySendError<T>> {
        self.0.push(message, self.0.limit).map(|state| state.woken < state.asleep)
    }

    /// Wakes a receiver, if something waits for one.
    pub fn wake(&self) {
        self.0.wake(self.0.state());
    }

    /// Puts a completion in.
    ///
    /// # Errors
    /// Nobody takes anything out any more; the message comes back.
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        let sent = self.0.push(message, usize::MAX).map(|state| self.0.wake(state));
        sent.map_err(|(TrySendError::Full(message) | TrySendError::Disconnected(message))| SendError(message))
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
            self.0.filled.notify_all();
        }
    }
}

impl<T> Receiver<T> {
    /// Waits for a message.
    ///
    /// # Errors
    /// None is there, and nobody can put one in any more.
    pub fn recv(&self) -> Result<T, RecvError> {
        self.0.pop(None).map_err(|_| RecvError)
    }

    /// Waits for a message, but not for longer than `timeout`.
    ///
    /// # Errors
    /// None came, or nobody can put one in any more.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        self.0.pop(Instant::now().checked_add(timeout))
    }

    /// What is there now; waits for nothing.
    pub fn try_iter(&self) -> impl Iterator<Item = T> + use<T> {
        let queue = self.0.clone();
        std::iter::from_fn(move || queue.state().waiting.pop_front())
    }

    /// All messages, until nobody can put one in any more.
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
    /// Whoever waits for the answer to a message learns that none will come.
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.receivers -= 1;
        let left = (state.receivers == 0).then(|| std::mem::take(&mut state.waiting));
        // A message may hold an end of this queue.
        drop(state);
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_refuses_what_is_asked_for_and_takes_completions() {
        let (sender, receiver) = queue(2);
        assert_eq!(sender.try_send(1), Ok(()));
        assert_eq!(sender.clone().try_send(2), Ok(()));
        assert_eq!(sender.try_send(3), Err(TrySendError::Full(3)));
        assert_eq!(sender.send(4), Ok(()));
        assert_eq!(receiver.recv(), Ok(1));
        assert_eq!(sender.try_send(5), Err(TrySendError::Full(5)), "the completion counts while it waits");
        assert_eq!(receiver.clone().recv_timeout(Duration::ZERO), Ok(2));
        assert_eq!(sender.try_send(6), Ok(()));
        assert_eq!(receiver.try_iter().collect::<Vec<_>>(), [4, 6]);
        for n in 0..2 {
            assert_eq!(sender.try_send(n), Ok(()), "all that was taken made room");
        }
        drop(sender);
        assert_eq!(receiver.iter().collect::<Vec<_>>(), [0, 1]);
        assert!(receiver.recv().is_err());
    }

    #[test]
    fn messages_end_with_the_last_receiver() {
        let ((sender, receiver), ticket) = (queue(2), Arc::new(()));
        sender.send(ticket.clone()).unwrap();
        drop(receiver.clone());
        assert_eq!(Arc::strong_count(&ticket), 2);
        drop(receiver);
        assert_eq!(Arc::strong_count(&ticket), 1);
    }

    /// Each keeps its message until all have one: a receiver that slept on would keep the round from ending.
    #[test]
    fn as_many_receivers_wake_as_there_are_messages() {
        const RECEIVERS: usize = 3;
        let ((sender, receiver), (tell, told)) = (queue(RECEIVERS), queue(RECEIVERS));
        let all = Arc::new(std::sync::Barrier::new(RECEIVERS));
        let threads = [Duration::MAX, Duration::MAX, Duration::from_micros(20)].map(|patience| {
            let (receiver, tell, all) = (receiver.clone(), tell.clone(), all.clone());
            std::thread::spawn(move || {
                loop {
                    match receiver.recv_timeout(patience) {
                        Ok(round) if all.wait().is_leader() => tell.send(round).unwrap(),
                        Ok(_) | Err(RecvTimeoutError::Timeout) => {}
                        Err(RecvTimeoutError::Disconnected) => return,
                    }
                }
            })
        });
        for round in 0..2000 {
            sender.try_send(round).unwrap();
            sender.send(round).unwrap();
            if sender.try_send_quietly(round).unwrap() {
                sender.wake();
            }
            assert_eq!(told.recv_timeout(Duration::from_secs(60)), Ok(round));
        }
        drop(sender);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    }

    #[test]
    fn a_message_that_nobody_will_take_comes_back() {
        let (sender, receiver) = queue(2);
        drop(receiver);
        assert_eq!(sender.try_send(1), Err(TrySendError::Disconnected(1)));
        assert_eq!(sender.send(2), Err(SendError(2)));
    }
}
