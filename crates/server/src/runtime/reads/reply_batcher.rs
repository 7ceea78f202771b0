//! Batches what the core thread sends to network threads: responses, and reads that are ready to
//! run.
//!
//! Waking a sleeping thread costs more than serving a small read, and tokio does so for each task
//! woken from another thread. A batch needs only one wakeup. The network thread then wakes each
//! task with a cheap push onto its local queue.
//!
//! The queue holds only results for open calls, whose number the stream limits bound.

use super::readers::{Job, Readers, observe};
use crate::runtime::observation::member_metrics::report_limit;
use crate::runtime::observation::request_steps;
use crate::runtime::state::request_tracker::Tracker;
use crate::runtime::state::responder::{Responder, WorkerId, pair_bytes};
use grpc::memory::{CallMemory, EXEMPT_BYTES};
use member::Responder as _;
use member::fair::{Class, FairQueue, Flow};
use member::{Outcome, Principal, Request, Response, access, read};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Number of responses or small reads, a few microseconds each, that a network thread handles
/// before polling sockets and timers.
const BATCH_MAX: usize = 32;
/// Number of one client's responses that are sent together, so that they share a packet.
const CLIENT_QUANTUM: usize = 16;
/// Maximum time for which watch events go before one batch of write responses, so that no number of
/// watchers can stop writes.
const WATCH_PRIORITY_MAX: Duration = Duration::from_millis(50);

/// A response or a ready read, sent from the core thread to a network thread.
#[derive(Debug)]
pub enum Delivery {
    Response {
        out: oneshot::Sender<Outcome>,
        result: Outcome,
        /// When the request was received.
        started: Instant,
        /// It knows the result already, because the network thread may have exited.
        tracker: Option<Box<Tracker>>,
        /// Keeps the result counted if its call is canceled while it is queued.
        _memory: Option<CallMemory>,
    },
    /// A read that may now run against the latest published state.
    Read { responder: Responder, principal: Principal, request: Request },
}

/// The deliveries of one step for one network thread, each with the flow in which it is queued.
type Batch = Vec<(Flow, Delivery)>;

/// The channel on which a network thread receives batches from the core thread.
pub type Deliveries = mpsc::UnboundedReceiver<Batch>;

/// Collects responses and reads for each network thread until [`ReplyBatcher::flush`].
#[derive(Debug)]
pub struct ReplyBatcher {
    workers: Arc<[mpsc::UnboundedSender<Batch>]>,
    batches: Vec<Batch>,
}

/// Creates a reply batcher and one receiver for each of `workers` network threads.
pub fn channels(workers: usize) -> (ReplyBatcher, Vec<Deliveries>) {
    let (senders, receivers): (Vec<_>, Vec<_>) =
        (0..workers).map(|_| mpsc::unbounded_channel()).unzip();
    let batches = senders.iter().map(|_| Vec::new()).collect();

    (ReplyBatcher { workers: senders.into(), batches }, receivers)
}

impl ReplyBatcher {
    /// Queues a unary response for the next [`ReplyBatcher::flush`]. Other responders complete
    /// immediately.
    pub fn respond(&mut self, responder: Responder, result: Outcome) {
        match responder {
            Responder::Unary { out, worker, started, flow, mut tracker, memory, .. } => {
                if let Some(tracker) = &mut tracker {
                    tracker.on_outcome(&result);
                }

                let result = result
                    .inspect_err(report_limit)
                    .and_then(|response| hold(response, memory.as_ref()));
                self.push(
                    worker,
                    flow,
                    Delivery::Response { out, result, started, tracker, _memory: memory },
                )
            }
            stream => stream.respond(result),
        }
    }

    /// Queues a read for the network thread that received it. Returns the read to the caller if it
    /// did not come from one.
    pub fn read(
        &mut self,
        responder: Responder,
        principal: Principal,
        request: Request,
    ) -> Option<(Responder, Principal, Request)> {
        let (Responder::Unary { worker, .. } | Responder::RangeStream { worker, .. }) = &responder
        else {
            return Some((responder, principal, request));
        };

        self.push(*worker, responder.flow(), Delivery::Read { responder, principal, request });
        None
    }

    fn push(&mut self, worker: WorkerId, flow: Flow, delivery: Delivery) {
        self.batches[usize::from(worker.0)].push((flow, delivery));
    }

    /// Sends the collected batches. Errors are ignored, because a network thread that has exited
    /// has no open calls.
    pub fn flush(&mut self) {
        for (worker, batch) in self.workers.iter().zip(&mut self.batches) {
            if !batch.is_empty() {
                let batch = std::mem::take(batch);
                let _ = worker.send(batch);
            }
        }
    }
}

/// Adjusts a call's memory to its response, which exceeds the estimate if other writes came first.
/// The core thread cannot wait, so a response that does not fit becomes a timeout, which tells the
/// client that its write may have been applied.
fn hold(response: Response, memory: Option<&CallMemory>) -> Outcome {
    // The network thread makes a second copy when it encodes the response.
    let bytes = 2 * pair_bytes(&response);
    let fits = bytes <= EXEMPT_BYTES || memory.is_none_or(|memory| memory.hold_result(bytes));
    if fits { Ok(response) } else { Err(api::Error::Timeout) }
}

/// Holds back write responses while a network thread works off a backlog of watch events.
///
/// One write can cause thousands of events, so writers that got an equal share of the thread would
/// outrun their delivery for ever. The responses wait only for the CPU, and never for a client.
struct WatchPriority {
    writes_served: Instant,
}

impl WatchPriority {
    /// Returns the class of responses that the next batch must leave out, if any.
    fn class_to_hold(&mut self, now: Instant, is_sending_backlog: bool) -> Option<Class> {
        if is_sending_backlog && now < self.writes_served + WATCH_PRIORITY_MAX {
            return Some(Class::Write);
        }

        self.writes_served = now;
        None
    }
}

/// Receives batches on a network thread, completing calls and running cheap reads inline.
///
/// When the thread is overloaded, the backlog forms here and is served fairly. Clients send new
/// requests as they get responses, so the thread's other queues stay short.
pub async fn deliver(mut deliveries: Deliveries, readers: Readers) {
    let complete = |delivery, now| match delivery {
        Delivery::Response { out, result, started, tracker, .. } => {
            drop(tracker);
            if let Ok(response) = &result {
                request_steps::log_write(response, started, now);
            }
            // Ignore the error if the client has canceled the call.
            let _ = out.send(result);
        }
        Delivery::Read { responder, principal, request } => {
            run_read(&readers, responder, principal, request)
        }
    };

    let mut backlog = FairQueue::new(CLIENT_QUANTUM);
    while let Some(batch) = deliveries.recv().await {
        for (flow, delivery) in batch {
            backlog.push(flow, delivery);
        }

        let mut priority = WatchPriority { writes_served: Instant::now() };
        loop {
            while let Ok(batch) = deliveries.try_recv() {
                for (flow, delivery) in batch {
                    backlog.push(flow, delivery);
                }
            }

            let now = Instant::now();
            let skipped = priority.class_to_hold(now, grpc::take_watch_backlog_progress());
            for _ in 0..BATCH_MAX {
                let Some(delivery) = backlog.pop_except(skipped) else { break };
                complete(delivery, now);
            }

            if backlog.is_empty() {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Runs a read on this thread if it is cheap, and otherwise queues it for a reader thread.
pub fn run_read(readers: &Readers, responder: Responder, principal: Principal, request: Request) {
    let started = Instant::now();
    readers.handles.scheduler.record_request(started);

    let applied = readers.handles.applied.load();
    if let Responder::RangeStream { out, flow, tracker, .. } = responder {
        if let Some(mut tracker) = tracker {
            let permitted = access::check_read(&principal, &request, &applied);
            tracker.on_result(permitted.as_ref().copied());
        }

        // A RangeStream performs its own reads and only needs the signal to start.
        let _ = out.send(Ok((principal, flow)));
        return;
    }

    if let Err(e) = access::check_read(&principal, &request, &applied) {
        return responder.respond(Err(e));
    }

    let outcome = match read::try_inline(&applied, &request) {
        Some(Ok(response)) if responder.try_reserve(pair_bytes(&response)).is_ok() => Ok(response),
        Some(Err(store::Error::Refused(e))) => Err(e),
        Some(Err(e)) => Err(readers.handles.lifecycle.fail(e.into())),
        Some(Ok(_)) | None => return readers.run(Job::Read { responder, principal, request }),
    };

    observe(&request, &outcome, (responder.started(), started), readers.handles.limits.slow_apply);
    responder.respond(outcome);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn responder(worker: u8) -> (Responder, oneshot::Receiver<Outcome>) {
        let (out, response) = oneshot::channel();
        (Responder::unary(out, WorkerId(worker)), response)
    }

    #[test]
    fn watch_backlog_holds_only_writes_and_only_briefly() {
        let start = Instant::now();
        let mut priority = WatchPriority { writes_served: start };
        let mut backlog = FairQueue::new(1);
        for class in [Class::Write, Class::Write, Class::Read] {
            backlog.push(Flow { class, ..Flow::default() }, class);
        }
        let mut next =
            |now, is_sending| backlog.pop_except(priority.class_to_hold(now, is_sending));

        assert_eq!(next(start, true), Some(Class::Read));
        assert_eq!(next(start, true), None);

        let later = start + WATCH_PRIORITY_MAX;
        assert_eq!(next(later, true), Some(Class::Write));
        assert_eq!(next(later, true), None);
        assert_eq!(next(later, false), Some(Class::Write));
    }

    #[test]
    fn each_worker_receives_one_ordered_batch() {
        let (mut batcher, mut deliveries) = channels(2);
        let mut responses = Vec::new();
        for (n, worker) in [1, 0, 1, 1].into_iter().enumerate() {
            let (responder, response) = responder(worker);
            batcher.respond(responder, Err(api::Error::Other(n.to_string().into())));
            responses.push(response);
        }

        assert!(
            deliveries.iter_mut().all(|d| d.is_empty()),
            "nothing should be sent before the flush"
        );

        batcher.flush();
        let texts = |batch: Batch| -> Vec<String> {
            let text = |delivery| match delivery {
                Delivery::Response { result, .. } => result.unwrap_err().to_string(),
                Delivery::Read { .. } => unreachable!("no reads were queued"),
            };
            batch.into_iter().map(|(_, delivery)| text(delivery)).collect()
        };
        assert_eq!(texts(deliveries[0].try_recv().unwrap()), ["1"]);
        assert_eq!(texts(deliveries[1].try_recv().unwrap()), ["0", "2", "3"]);

        batcher.flush();
        assert!(deliveries.iter_mut().all(|d| d.is_empty()), "an empty batch is not sent");
    }

    #[test]
    fn only_client_reads_go_to_network_threads() {
        let (mut batcher, _deliveries) = channels(1);
        let stream = Responder::RangeStream {
            out: oneshot::channel().0,
            flow: Flow::default(),
            _memory: CallMemory::default(),
            tracker: None,
            worker: WorkerId(0),
        };
        let request = Request::Range(Default::default());

        assert!(
            batcher
                .read(Responder::callback(drop), Principal::Anonymous, request.clone())
                .is_some()
        );
        assert!(batcher.read(stream, Principal::Anonymous, request.clone()).is_none());
        assert!(batcher.read(responder(0).0, Principal::Anonymous, request).is_none());
    }
}
