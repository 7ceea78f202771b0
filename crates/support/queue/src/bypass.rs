//! A second queue to a thread that waits on a main one. Its events overtake the main queue's
//! messages, and many of them share one wakeup.

use crate::sync::AtomicBool;
use crate::{Receiver, Sender, queue};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The sending half of a bypass for events of type `E`, beside a main queue of `M`.
#[derive(Debug)]
pub struct BypassSender<E, M> {
    events: Sender<E>,
    /// Whether a wakeup was sent since the receiver last prepared to wait.
    notified: Arc<AtomicBool>,
    main: Sender<M>,
    wakeup: fn() -> M,
}

/// The receiving half of a bypass.
#[derive(Debug)]
pub struct BypassReceiver<E> {
    events: Receiver<E>,
    notified: Arc<AtomicBool>,
}

/// Creates an unbounded bypass, which wakes its receiver by sending `wakeup()` through `main`.
pub fn bypass<E, M>(main: Sender<M>, wakeup: fn() -> M) -> (BypassSender<E, M>, BypassReceiver<E>) {
    let (sender, receiver) = queue(usize::MAX);
    let notified = Arc::new(AtomicBool::new(false));

    (
        BypassSender { events: sender, notified: notified.clone(), main, wakeup },
        BypassReceiver { events: receiver, notified },
    )
}

impl<E, M> BypassSender<E, M> {
    /// Queues an event. Returns `false` if the receiver has been dropped.
    pub fn send(&self, event: E) -> bool {
        let is_sent = self.send_without_wake(event);
        self.wake();
        is_sent
    }

    /// Like [`BypassSender::send`], but the caller must call [`BypassSender::wake`] afterward.
    pub fn send_without_wake(&self, event: E) -> bool {
        self.events.send(event).is_ok()
    }

    /// Makes the receiver look at the queued events.
    pub fn wake(&self) {
        let was_notified = self.notified.swap(true, Ordering::AcqRel);
        if !was_notified {
            // If the main queue is full, the receiver is about to run anyway.
            let _ = self.main.try_send((self.wakeup)());
        }
    }
}

impl<E> BypassReceiver<E> {
    /// Returns whether the bypass is empty. If so, the next event wakes the receiver, provided that
    /// it reads nothing from the main queue between this call and its wait.
    pub fn prepare_to_wait(&self) -> bool {
        // The swap makes the event of a sender that skipped its wakeup visible below.
        self.notified.swap(false, Ordering::AcqRel);
        self.events.is_empty()
    }

    /// Returns the queued events without blocking.
    pub fn drain(&self) -> impl Iterator<Item = E> + use<E> {
        self.events.try_iter()
    }
}

#[cfg(all(test, not(feature = "interleavings")))]
mod tests {
    use super::*;

    #[test]
    fn event_that_arrives_during_a_drain_does_not_suppress_the_next_wakeup() {
        let (main, messages) = queue(8);
        let (sender, receiver) = bypass(main, || ());
        let draining = receiver.drain();
        sender.send(1);

        // The receiver consumes both the event and its wakeup in one iteration.
        assert_eq!((draining.count(), messages.try_iter().count()), (1, 1));
        assert!(receiver.prepare_to_wait());

        sender.send(2);
        sender.send(3);
        assert_eq!(messages.try_iter().count(), 1);
        assert!(!receiver.prepare_to_wait());
    }
}
