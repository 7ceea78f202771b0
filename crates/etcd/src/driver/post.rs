//! Batches what the core thread sends to network threads: responses, and reads that are ready to run.
//!
//! Waking a sleeping thread costs more than serving a small read, and tokio does so for each task woken from another thread. A batch needs only one wakeup. The network thread then wakes each task with a cheap push onto its local queue.
//!
//! The queue needs no limit, because it holds only results for open calls, which the per-connection stream limits bound.

use super::readers::{Job, Readers, observe};
use super::{Shared, Ticket, trace};
use server::member::Outcome;
use server::{Request, Who, access, read};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{mpsc, oneshot};

/// Number of responses or small reads, a few microseconds each, that a network thread handles before polling sockets and timers.
const BATCH_MAX: usize = 64;

/// The index of a network thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Home(pub u8);

/// A response or a ready read, sent from the core thread to a network thread.
#[derive(Debug)]
pub enum Delivery {
    Answer {
        out: oneshot::Sender<Outcome>,
        result: Outcome,
        /// When the request was received.
        begun: Instant,
    },
    /// A read that may now run against the latest published state.
    Read { ticket: Ticket, who: Who, request: Request },
}

/// The channel on which a network thread receives batches from the core thread.
pub type Deliveries = mpsc::UnboundedReceiver<Vec<Delivery>>;

/// Collects responses and reads for each network thread until [`ReplyBatcher::flush`].
#[derive(Debug)]
pub struct Post {
    homes: Arc<[mpsc::UnboundedSender<Vec<Delivery>>]>,
    gathered: Vec<Vec<Delivery>>,
}

/// Creates a reply batcher and one receiver for each of `workers` network threads.
pub fn channels(homes: usize) -> (Post, Vec<Deliveries>) {
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..homes).map(|_| mpsc::unbounded_channel()).unzip();
    let gathered = senders.iter().map(|_| Vec::new()).collect();
    (Post { homes: senders.into(), gathered }, receivers)
}

impl Post {
    /// Queues a unary response for the next [`ReplyBatcher::flush`]. Other responders complete immediately.
    pub fn answer(&mut self, ticket: Ticket, result: Outcome) {
        match ticket {
            Ticket::Unary { out, home, begun } => self.put(home, Delivery::Answer { out, result, begun }),
            stream => stream.answer(result),
        }
    }

    /// Queues a read for the network thread that received it. Returns the read to the caller if it did not come from one.
    pub fn read(&mut self, ticket: Ticket, who: Who, request: Request) -> Option<(Ticket, Who, Request)> {
        let (Ticket::Unary { home, .. } | Ticket::Chunks { home, .. }) = &ticket else {
            return Some((ticket, who, request));
        };
        self.put(*home, Delivery::Read { ticket, who, request });
        None
    }

    fn put(&mut self, home: Home, delivery: Delivery) {
        self.gathered[usize::from(home.0)].push(delivery);
    }

    /// Sends the collected batches. Errors are ignored, because a network thread that has exited has no open calls.
    pub fn send(&mut self) {
        for (home, gathered) in self.homes.iter().zip(&mut self.gathered) {
            if !gathered.is_empty() {
                drop(home.send(std::mem::take(gathered)));
            }
        }
    }
}

/// Receives batches on a network thread, completing calls and running cheap reads inline.
pub async fn deliver(mut deliveries: Deliveries, shared: Arc<Shared>, readers: Readers) {
    while let Some(batch) = deliveries.recv().await {
        let now = Instant::now();
        for (n, delivery) in batch.into_iter().enumerate() {
            match delivery {
                Delivery::Answer { out, result, begun } => {
                    if let Ok(response) = &result {
                        trace::written(response, begun, now);
                    }
                    // Ignore the error if the client has canceled the call.
                    drop(out.send(result));
                }
                Delivery::Read { ticket, who, request } => run(&shared, &readers, ticket, who, request),
            }
            if n % BATCH_MAX == BATCH_MAX - 1 {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Runs a read on this thread if it is cheap, and otherwise queues it for a reader thread.
pub fn run(shared: &Shared, readers: &Readers, ticket: Ticket, who: Who, request: Request) {
    shared.calls.count();
    if let Ticket::Chunks { out, .. } = ticket {
        // A RangeStream performs its own reads and only needs the signal to start.
        return drop(out.send(Ok(who)));
    }
    let applied = shared.applied.load();
    if let Err(e) = access::check_read(&who, &request, &applied) {
        return ticket.answer(Err(e));
    }
    let begun = Instant::now();
    let outcome = match read::quick(&applied, &request) {
        Some(Ok(response)) => Ok(response),
        Some(Err(store::Error::Refused(e))) => Err(e),
        Some(Err(store::Error::Fatal(text))) => super::core::die(&server::Fatal::new(text)),
        None => return readers.run(Job::Read { ticket, who, request }),
    };
    observe(&request, &outcome, (ticket.begun(), begun), shared.slow_apply);
    ticket.answer(outcome);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(home: u8) -> (Ticket, oneshot::Receiver<Outcome>) {
        let (out, answer) = oneshot::channel();
        (Ticket::unary(out, Home(home)), answer)
    }

    #[test]
    fn each_thread_gets_its_own_in_order_and_in_one_batch() {
        let (mut post, mut deliveries) = channels(2);
        let mut answers = Vec::new();
        for (n, home) in [1, 0, 1, 1].into_iter().enumerate() {
            let (ticket, answer) = ticket(home);
            post.answer(ticket, Err(api::Error::Other(n.to_string().into())));
            answers.push(answer);
        }
        assert!(deliveries.iter_mut().all(|d| d.is_empty()), "nothing should be sent before the flush");
        post.send();
        let texts = |batch: Vec<Delivery>| -> Vec<String> {
            let text = |delivery| match delivery {
                Delivery::Answer { result, .. } => result.unwrap_err().to_string(),
                Delivery::Read { .. } => unreachable!("no reads were queued"),
            };
            batch.into_iter().map(text).collect()
        };
        assert_eq!(texts(deliveries[0].try_recv().unwrap()), ["1"]);
        assert_eq!(texts(deliveries[1].try_recv().unwrap()), ["0", "2", "3"]);
        post.send();
        assert!(deliveries.iter_mut().all(|d| d.is_empty()), "an empty batch is not sent");
    }

    #[test]
    fn only_reads_of_clients_go_to_network_threads() {
        let (mut post, _deliveries) = channels(1);
        let stream = Ticket::Chunks { out: oneshot::channel().0, home: Home(0) };
        let request = Request::Range(Default::default());
        assert!(post.read(Ticket::then(drop), Who::Stranger, request.clone()).is_some());
        assert!(post.read(stream, Who::Stranger, request.clone()).is_none());
        assert!(post.read(ticket(0).0, Who::Stranger, request).is_none());
    }
}
