//! The queue through which all other threads reach the core thread.

use super::queue;
use super::responder::Responder;
use member::{ApplyDone, Input};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The sending end of the core thread's queue.
pub type Inbox = queue::Sender<Message>;

/// A message to the core thread.
#[derive(Debug)]
pub enum Message {
    Input(Input<Responder>),
    /// An apply job finished. Its duration is for the metrics.
    Applied(Box<ApplyDone>, Duration),
    /// Wakes the core thread because its separate peer queue has input.
    Peers,
}

impl From<Input<Responder>> for Message {
    fn from(input: Input<Responder>) -> Message {
        Message::Input(input)
    }
}

impl Message {
    /// Fails the request in a message that could not be queued.
    pub fn reject(self, e: api::Error) {
        if let Message::Input(Input::Call(call)) = self {
            call.responder.respond(Err(e));
        }
    }
}

/// The sending end of the peer queue, which bypasses the client requests in the inbox.
pub struct PeerSender<T> {
    events: crossbeam_channel::Sender<T>,
    /// Whether a wakeup was sent since the core thread last prepared to wait.
    notified: Arc<AtomicBool>,
    inbox: Inbox,
}

/// The core thread's end of the peer queue.
pub struct PeerReceiver<T> {
    events: crossbeam_channel::Receiver<T>,
    notified: Arc<AtomicBool>,
}

/// Creates the peer queue. Its sender limits its length, and wakes the core thread through `inbox`.
pub fn peer_queue<T>(inbox: Inbox) -> (Arc<PeerSender<T>>, PeerReceiver<T>) {
    let ((sender, events), notified) =
        (crossbeam_channel::unbounded(), Arc::<AtomicBool>::default());
    (
        Arc::new(PeerSender { events: sender, notified: notified.clone(), inbox }),
        PeerReceiver { events, notified },
    )
}

impl<T> PeerSender<T> {
    /// Queues an event. Returns `false` if the core thread has exited.
    pub fn send(&self, event: T) -> bool {
        let sent = self.events.send(event).is_ok();
        if !self.notified.swap(true, Ordering::AcqRel) {
            // If the inbox is full, the core thread is about to run anyway.
            drop(self.inbox.try_send(Message::Peers));
        }
        sent
    }
}

impl<T> PeerReceiver<T> {
    /// Returns whether the queue is empty. If so, the next event wakes the core thread, provided
    /// that it reads nothing from the inbox between this call and its wait.
    pub fn prepare_to_wait(&self) -> bool {
        // The swap makes the event of a sender that skipped its wakeup visible below.
        self.notified.swap(false, Ordering::AcqRel);
        self.events.is_empty()
    }

    /// Returns the queued events without blocking.
    pub fn drain(&self) -> impl Iterator<Item = T> {
        self.events.try_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_that_arrives_during_a_drain_does_not_suppress_the_next_wakeup() {
        let (inbox, messages) = queue::queue(8);
        let (sender, receiver) = peer_queue(inbox);
        let draining = receiver.drain();
        sender.send(1);
        // The core thread consumes both the event and its wakeup in one iteration.
        assert_eq!((draining.count(), messages.try_iter().count()), (1, 1));
        assert!(receiver.prepare_to_wait());
        sender.send(2);
        sender.send(3);
        assert_eq!(messages.try_iter().count(), 1);
        assert!(!receiver.prepare_to_wait());
    }
}
