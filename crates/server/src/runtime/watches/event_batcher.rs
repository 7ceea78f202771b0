//! Batches the responses that a watch hub sends to the streams of each network thread.
//!
//! tokio makes a system call for each task that another thread wakes, and the woken thread may
//! preempt the hub before it has reached the next stream. A batch needs one wakeup, as in
//! [`crate::runtime::reads::reply_batcher`].

use grpc::WatchOutput;
use tokio::sync::mpsc::{self, OwnedPermit};

/// Number of responses at which a batch is sent, so that the network thread can start on a large
/// fan-out while the hub continues.
const BATCH_MAX: usize = 128;

/// Responses in order, each with a slot in the channel of its stream. The slots bound their number.
type Batch = Vec<(OwnedPermit<WatchOutput>, WatchOutput)>;

/// A handle to the task that passes responses to the streams of one network thread.
#[derive(Clone, Debug)]
pub struct Destination(mpsc::UnboundedSender<Batch>);

impl Destination {
    /// Returns the destination for the calling network thread, which has a runtime of its own.
    pub fn current() -> Destination {
        thread_local! {
            static CURRENT: Destination = Destination::spawn();
        }
        CURRENT.with(Destination::clone)
    }

    fn spawn() -> Destination {
        let (sender, mut batches) = mpsc::unbounded_channel::<Batch>();
        tokio::spawn(async move {
            while let Some(batch) = batches.recv().await {
                for (slot, response) in batch {
                    slot.send(response);
                }
            }
        });
        Destination(sender)
    }

    fn send(&self, batch: Batch) {
        // A network thread that has exited has no open streams.
        let _ = self.0.send(batch);
    }
}

/// Collects responses for each network thread until [`EventBatcher::flush`].
#[derive(Debug, Default)]
pub struct EventBatcher {
    batches: Vec<(Destination, Batch)>,
}

impl EventBatcher {
    /// Queues `response` for the stream that `slot` belongs to.
    pub fn push(
        &mut self,
        to: &Destination,
        slot: OwnedPermit<WatchOutput>,
        response: WatchOutput,
    ) {
        let known = self.batches.iter_mut().find(|(known, _)| known.0.same_channel(&to.0));
        let Some((_, batch)) = known else {
            return self.batches.push((to.clone(), vec![(slot, response)]));
        };

        batch.push((slot, response));
        if batch.len() == BATCH_MAX {
            to.send(std::mem::take(batch));
        }
    }

    /// Sends the collected batches.
    pub fn flush(&mut self) {
        for (destination, batch) in &mut self.batches {
            if !batch.is_empty() {
                destination.send(std::mem::take(batch));
            }
        }
    }
}
