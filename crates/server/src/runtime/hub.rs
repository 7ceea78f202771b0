//! The watch hub thread, which delivers events to watchers. Writes never wait for it. If its
//! bounded queue is full, the core drops the changes and later has the hub read them from history,
//! so no event is lost.
//!
//! A write's response can reach the client before its changes reach the hub. A watch request
//! therefore waits until the hub has reached the revision that was published when the request
//! arrived. Otherwise a watch created after a Put returned could receive that Put's event.
//!
//! While there are no streams, the core sends nothing and the hub sleeps. For the first stream, the
//! hub sets `watched` and *then* loads the published state, while the core publishes and *then*
//! reads `watched`. This order ensures that no change is missed.

use super::queue::{Receiver, Sender, queue};
use super::readers::{Job, Readers};
use super::{Clock, Shared, core};
use api::pb::etcdserverpb as pb;
use grpc::{Caller, WatchOutput};
use member::{Principal, WatchAccess, access};
use pb::watch_request::RequestUnion;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::mpsc::TrySendError;
use std::time::{Duration, Instant};
use store::watch::{Burst, Effect, HistoryResult, Hub, Input, StreamId};
use store::{Applied, Change};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// Capacity of the watch hub's input queue.
const INPUT_MAX: usize = 4096;
/// Interval at which the hub checks whether slow streams have drained. Go etcd retries victim
/// watchers at the same interval.
const POLL_INTERVAL_MS: u64 = 10;
/// Timer interval of the watch hub while no stream is blocked.
const IDLE_MS: u64 = 50;
/// How long the watch hub sleeps while there are no streams.
const NO_STREAMS_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long to let changes accumulate while no synced watcher needs them. Waking for each change
/// would cost 5% of a CPU.
const BATCH_DELAY: Duration = Duration::from_millis(2);
/// Maximum number of inputs that the hub handles before it checks the stream outboxes again.
const BATCH_MAX: usize = 1024;
/// Capacity of a watch stream's outbox. It must hold everything applied before the network thread
/// next runs, such as a batch from 1,000 clients. With Go etcd's 128 (`chanBufLen`), even fast
/// watchers became unsynced and lagged by tens of milliseconds.
pub const OUTBOX_MAX: usize = 1024;
/// Capacity of a watch stream's response channel: [`OUTBOX_MAX`] for events, plus slots for
/// responses to requests.
const STREAM_CHANNEL: usize = OUTBOX_MAX + 64;
/// Maximum number of requests per watch stream that may be queued for the hub.
const REQUESTS_MAX: usize = 16;
/// Free slots that a watch stream's response channel must have before its next request is accepted.
/// This stops a client that sends requests without reading responses.
const MIN_FREE_SLOTS: usize = 48;
/// Polling interval while waiting for a watch client to read its responses.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A message to the watch hub thread.
#[derive(Debug)]
pub enum Message {
    Open {
        stream: StreamId,
        responses: mpsc::Sender<WatchOutput>,
        taken: Arc<AtomicUsize>,
        alive: oneshot::Sender<()>,
    },
    /// A client's watch request, holding one of its stream's [`REQUESTS_MAX`] permits. It is boxed
    /// to keep the enum small.
    Request {
        stream: StreamId,
        principal: Principal,
        request: Box<pb::WatchRequest>,
        permit: OwnedSemaphorePermit,
    },
    Close {
        stream: StreamId,
    },
    Published {
        revision: i64,
        term: u64,
        changes: Vec<Change>,
    },
    Resync {
        revision: i64,
        term: u64,
    },
    /// The result of a history read. It bypasses the queue limit, because there is only one per job
    /// that the hub started.
    History(HistoryResult),
}

/// The handle through which the core and reader threads send changes to the watch hub.
#[derive(Clone, Debug)]
pub struct Feed {
    inbox: Sender<Message>,
    gap: Cell<bool>,
    /// Whether any watch stream is open.
    watched: Arc<AtomicBool>,
}

impl Feed {
    /// Sends a batch's changes to the hub if any stream is open. `applied` must already be
    /// published to all threads.
    pub fn publish(&self, applied: &Applied, changes: Vec<Change>) {
        fence(Ordering::SeqCst);
        if self.gap.get() || !self.watched.load(Ordering::SeqCst) {
            return;
        }
        let message =
            Message::Published { revision: applied.revision(), term: applied.term(), changes };
        self.gap.set(matches!(self.inbox.try_send(message), Err(TrySendError::Full(_))));
    }

    /// Records that changes were skipped, so watchers must read them from history.
    pub fn mark_gap(&self) {
        self.gap.set(true);
    }

    /// Notifies the hub of skipped changes, once its queue has capacity again.
    pub fn resync_if_needed(&self, applied: &Applied) {
        if self.gap.get() {
            let message = Message::Resync { revision: applied.revision(), term: applied.term() };
            self.gap.set(matches!(self.inbox.try_send(message), Err(TrySendError::Full(_))));
        }
    }

    /// Sends the result of a history read to the hub.
    pub fn history(&self, result: HistoryResult) {
        drop(self.inbox.send(Message::History(result)));
    }
}

/// The handle through which network threads open watch streams and send their requests to the hub.
#[derive(Clone)]
pub struct Streams {
    inbox: Sender<Message>,
    next: Arc<AtomicU64>,
}

impl Streams {
    /// Opens a stream. The task that forwards its requests runs on the caller's runtime and ends
    /// with the stream.
    pub fn open(
        &self,
        runtime: &tokio::runtime::Handle,
        caller: Caller,
        shared: Arc<Shared>,
    ) -> grpc::WatchStream {
        let stream = StreamId(self.next.fetch_add(1, Ordering::Relaxed));
        let (requests, inputs) = mpsc::channel(16);
        let (outputs, responses) = mpsc::channel(STREAM_CHANNEL);
        let taken = Arc::<AtomicUsize>::default();
        let client = Client { caller, shared };
        runtime.spawn(forward(self.inbox.clone(), stream, client, inputs, outputs, taken.clone()));
        grpc::WatchStream { requests, responses, taken }
    }
}

/// The credentials of a watch stream's client.
struct Client {
    caller: Caller,
    shared: Arc<Shared>,
}

impl Client {
    /// Authenticates the client. This runs for each watch request, because a token can expire while
    /// the stream is open.
    async fn principal(&self) -> Principal {
        while !self.shared.catch_up().await {}
        match self.caller == Caller::default() {
            true => Principal::Anonymous,
            false => {
                self.shared
                    .auth
                    .authenticate(&self.caller, || self.shared.applied.load_full())
                    .await
            }
        }
    }
}

async fn forward(
    inbox: Sender<Message>,
    stream: StreamId,
    client: Client,
    mut requests: mpsc::Receiver<pb::WatchRequest>,
    responses: mpsc::Sender<WatchOutput>,
    taken: Arc<AtomicUsize>,
) {
    let closed = responses.clone();
    // `dropped` completes when the hub drops the stream. This task must then exit, or its sender
    // would keep the response channel open.
    let (alive, mut dropped) = oneshot::channel();
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    if !send_to_hub(&inbox, Message::Open { stream, responses, taken, alive }).await {
        return;
    }
    loop {
        tokio::select! {
            () = closed.closed() => break,
            _ = &mut dropped => return,
            request = requests.recv() => match request {
                Some(request) => {
                    let Some(permit) = admit(&permits, &closed).await else { break };
                    let principal = tokio::select! {
                        () = closed.closed() => break,
                        principal = client.principal() => principal,
                    };
                    let request = Box::new(request);
                    if !send_to_hub(&inbox, Message::Request { stream, principal, request, permit }).await {
                        return;
                    }
                }
                // The client half-closed the stream. Keep sending events until either side ends it.
                None => tokio::select! {
                    () = closed.closed() => break,
                    _ = &mut dropped => return,
                },
            },
        }
    }
    send_to_hub(&inbox, Message::Close { stream }).await;
}

/// Waits until the client has read enough responses, then returns a request permit, or `None` if
/// the client disconnected. As in Go etcd, no further requests are read meanwhile.
async fn admit(
    permits: &Arc<Semaphore>,
    responses: &mpsc::Sender<WatchOutput>,
) -> Option<OwnedSemaphorePermit> {
    while responses.capacity() < MIN_FREE_SLOTS {
        if responses.is_closed() {
            return None;
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    permits.clone().acquire_owned().await.ok()
}

/// Sends a message to the hub, waiting for queue capacity without blocking the network thread.
/// Returns `false` if the hub has stopped.
async fn send_to_hub(inbox: &Sender<Message>, mut message: Message) -> bool {
    loop {
        match inbox.try_send(message) {
            Ok(()) => return true,
            Err(TrySendError::Disconnected(_)) => return false,
            Err(TrySendError::Full(back)) => message = back,
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

struct Outbox {
    responses: mpsc::Sender<WatchOutput>,
    /// Number of responses that the transport has consumed since the hub last checked.
    taken: Arc<AtomicUsize>,
    /// Number of responses sent but not yet known to be consumed.
    outstanding: usize,
    /// Responses that did not fit in the channel, mostly from canceling many watchers at once. They
    /// are bounded by the stream's watcher count, because requests are accepted only as responses
    /// drain.
    overflow: VecDeque<WatchOutput>,
    /// Dropping this ends the task that forwards the stream's requests.
    _alive: oneshot::Sender<()>,
}

impl Outbox {
    fn new(
        responses: mpsc::Sender<WatchOutput>,
        taken: Arc<AtomicUsize>,
        alive: oneshot::Sender<()>,
    ) -> Outbox {
        Outbox { responses, taken, outstanding: 0, overflow: VecDeque::new(), _alive: alive }
    }

    /// Sends one item that counts as `count` responses for flow control.
    fn send(&mut self, output: WatchOutput, count: usize) {
        self.outstanding += count;
        self.overflow.push_back(output);
        self.flush();
    }

    fn flush(&mut self) {
        while let Some(response) = self.overflow.pop_front() {
            match self.responses.try_send(response) {
                Ok(()) => {}
                // The client has disconnected, and a `Close` message will follow.
                Err(mpsc::error::TrySendError::Closed(_)) => self.overflow.clear(),
                Err(mpsc::error::TrySendError::Full(response)) => {
                    return self.overflow.push_front(response);
                }
            }
        }
    }
}

/// The state of the watch hub thread.
pub struct Runner {
    hub: Hub,
    access: WatchAccess,
    inputs: Receiver<Message>,
    outboxes: BTreeMap<u64, Outbox>,
    /// IDs of the streams that may have unconsumed responses.
    waiting: BTreeSet<u64>,
    /// Current interval for checking whether clients have consumed responses. It drops to 1 ms
    /// while they do, because a stream can have many more watchers with distinct events than outbox
    /// slots.
    poll_interval_ms: u64,
    /// Time of the last hub tick, which visits all streams.
    last_tick_ms: u64,
    readers: Readers,
    feed: Feed,
    core: super::Inbox,
    shared: Arc<Shared>,
    clock: Clock,
    jitter: u64,
    /// Requests that wait, in order, for the hub to reach the given revision. The per-stream
    /// permits bound their number.
    deferred: VecDeque<(i64, Message)>,
}

/// Creates the watch hub's input queue, and returns its two sending handles and its receiver.
pub fn channel() -> (Feed, Streams, Receiver<Message>) {
    let (inbox, inputs) = queue(INPUT_MAX);
    let feed = Feed { inbox: inbox.clone(), gap: Cell::new(false), watched: Arc::default() };
    (feed, Streams { inbox, next: Arc::new(AtomicU64::new(1)) }, inputs)
}

impl Runner {
    pub fn new(
        hub: Hub,
        inputs: Receiver<Message>,
        readers: Readers,
        feed: Feed,
        core: super::Inbox,
        shared: Arc<Shared>,
        clock: Clock,
    ) -> Runner {
        Runner {
            hub,
            access: WatchAccess::default(),
            inputs,
            outboxes: BTreeMap::new(),
            waiting: BTreeSet::new(),
            poll_interval_ms: POLL_INTERVAL_MS,
            last_tick_ms: 0,
            readers,
            feed,
            core,
            shared,
            clock,
            jitter: 0x9e37_79b9_7f4a_7c15,
            deferred: VecDeque::new(),
        }
    }

    /// Runs the watch hub's event loop until the process exits.
    pub fn run(mut self) {
        let mut effects = Vec::new();
        loop {
            let message = self.inputs.try_iter().next().or_else(|| self.wait_for_message());
            // Account for consumed responses first. An outbox that only appears full would make its
            // watchers unsynced.
            let taken = self.give_credit(&mut effects);
            for message in message.into_iter().chain(self.inputs.try_iter().take(BATCH_MAX)) {
                self.handle_or_defer(message, &mut effects);
            }
            self.poll_interval_ms =
                if taken { 1 } else { (2 * self.poll_interval_ms).min(POLL_INTERVAL_MS) };
            // Rate-limit ticks, because each one visits all streams and there may be thousands.
            let now_ms = self.clock.now_ms();
            if now_ms >= self.last_tick_ms + POLL_INTERVAL_MS || self.outboxes.is_empty() {
                self.last_tick_ms = now_ms;
                self.hub.handle(Input::Tick { now_ms }, &mut effects);
                self.update_metrics();
            }
            self.execute_effects(&mut effects);
        }
    }

    /// Waits for the next message. Returns `None` when it is time to poll the streams.
    fn wait_for_message(&self) -> Option<Message> {
        let message = self.inputs.recv_timeout(self.poll_timeout()).ok()?;
        if let Message::Published { .. } = message {
            match self.hub.only_waits_for_history() {
                true => std::thread::sleep(BATCH_DELAY),
                // These writes also woke a network thread. If it shares this CPU, let it send their
                // responses first.
                false => std::thread::yield_now(),
            }
        }
        Some(message)
    }

    fn update_metrics(&self) {
        let counts = self.hub.counts();
        let gauge = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        metrics::WATCH_STREAMS.set(gauge(counts.streams));
        metrics::WATCHERS.set(gauge(counts.watchers));
        metrics::SLOW_WATCHERS.set(gauge(counts.slow));
        metrics::EVENTS.set(counts.events);
        metrics::PENDING_EVENTS
            .set(gauge(self.outboxes.values().map(|outbox| outbox.outstanding).sum()));
    }

    /// Returns how long to wait for input: briefly if an outbox may be full, and otherwise until
    /// the next progress notification check.
    fn poll_timeout(&self) -> Duration {
        if self.outboxes.is_empty() {
            return NO_STREAMS_TIMEOUT;
        }
        // Only the hub tracks an outbox's byte limit. Reaching it makes watchers unsynced, so use
        // that as the signal.
        let may_be_full =
            |outbox: &Outbox| self.hub.has_unsynced() || outbox.outstanding >= OUTBOX_MAX;
        let is_blocked =
            self.waiting.iter().filter_map(|id| self.outboxes.get(id)).any(may_be_full);
        Duration::from_millis(if is_blocked { self.poll_interval_ms } else { IDLE_MS })
    }

    fn handle_or_defer(&mut self, message: Message, effects: &mut Vec<Effect>) {
        if let Message::Request { .. } = message {
            let revision = self.shared.applied.load().revision();
            if revision > self.hub.revision() || !self.deferred.is_empty() {
                return self.deferred.push_back((revision, message));
            }
        }
        self.handle(message, effects);
        while let Some((_, message)) =
            self.deferred.pop_front_if(|(revision, _)| *revision <= self.hub.revision())
        {
            self.handle(message, effects);
        }
    }

    fn handle(&mut self, message: Message, effects: &mut Vec<Effect>) {
        let now_ms = self.clock.now_ms();
        // The core publishes a state before its events, so this one is at least as new as the
        // message.
        let applied = self.shared.applied.load();
        self.review_access(&applied, effects);
        let input = match message {
            Message::Open { stream, responses, taken, alive } => {
                if self.outboxes.is_empty() {
                    self.subscribe(effects);
                }
                self.outboxes.insert(stream.0, Outbox::new(responses, taken, alive));
                Input::Open { stream, now_ms, jitter_ms: self.next_jitter() }
            }
            Message::Request { stream, principal, request, permit } => {
                drop(permit);
                let permitted = self.authorize(stream, &principal, &request, &applied);
                Input::Request { stream, request: *request, permitted }
            }
            Message::Close { stream } => {
                self.outboxes.remove(&stream.0);
                self.access.closed(stream);
                if self.outboxes.is_empty() {
                    self.feed.watched.store(false, Ordering::SeqCst);
                }
                Input::Close { stream }
            }
            Message::Published { revision, term, changes } => {
                Input::Published { revision, term, changes }
            }
            Message::Resync { revision, term } => Input::Resync { revision, term },
            Message::History(result) => Input::HistoryRead(result),
        };
        self.hub.handle(input, effects);
        self.execute_effects(effects);
    }

    fn authorize(
        &mut self,
        stream: StreamId,
        principal: &Principal,
        request: &pb::WatchRequest,
        applied: &Applied,
    ) -> Result<(), api::Error> {
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
            access::check_watch(principal, create, applied)?;
            self.access.permitted(stream, principal);
        }
        Ok(())
    }

    /// Ends the watchers and streams that have lost their access in `applied`.
    fn review_access(&mut self, applied: &Applied, effects: &mut Vec<Effect>) {
        for (stream, reason) in self.access.review(applied.auth(), &mut self.hub, effects) {
            if let Some(outbox) = self.outboxes.get_mut(&stream.0) {
                outbox.send(WatchOutput::Revoked(reason), 1);
                self.waiting.insert(stream.0);
            }
        }
    }

    /// Subscribes to the core's changes, then advances the hub to the current revision.
    fn subscribe(&mut self, effects: &mut Vec<Effect>) {
        self.feed.watched.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        let applied = self.shared.applied.load();
        self.hub
            .handle(Input::Resync { revision: applied.revision(), term: applied.term() }, effects);
    }

    /// Returns a pseudo-random offset of up to a tenth of the progress interval, so that streams do
    /// not all send progress notifications at once.
    fn next_jitter(&mut self) -> u64 {
        self.jitter ^= self.jitter << 13;
        self.jitter ^= self.jitter >> 7;
        self.jitter ^= self.jitter << 17;
        self.jitter % (self.shared.progress_interval_ms / 10).max(1)
    }

    /// Returns flow control credit to the hub for consumed responses. The result is whether there
    /// were any.
    fn give_credit(&mut self, effects: &mut Vec<Effect>) -> bool {
        let mut credits = Vec::new();
        let outboxes = &mut self.outboxes;
        self.waiting.retain(|id| {
            let Some(outbox) = outboxes.get_mut(id) else { return false };
            outbox.flush();
            let taken = outbox.taken.swap(0, Ordering::Relaxed);
            if taken > 0 {
                outbox.outstanding = outbox.outstanding.saturating_sub(taken);
                credits.push((StreamId(*id), taken));
            }
            outbox.outstanding > 0
        });
        let taken = !credits.is_empty();
        for (stream, n) in credits {
            self.hub.handle(Input::Credit { stream, n }, effects);
        }
        taken
    }

    fn execute_effects(&mut self, effects: &mut Vec<Effect>) {
        for effect in effects.drain(..) {
            match effect {
                Effect::Send { stream, response } => self.send(stream, response),
                Effect::SendBurst { stream, burst } => self.send_burst(stream, burst),
                Effect::ReadHistory { job } => {
                    self.readers.run(Job::History { job, reply: self.feed.clone() })
                }
                Effect::WantPrev(on) => drop(self.core.send(member::Input::CapturePrev(on).into())),
            }
        }
    }

    fn send(&mut self, stream: StreamId, response: pb::WatchResponse) {
        let Some(outbox) = self.outboxes.get_mut(&stream.0) else { return };
        // In Go etcd, create and cancel responses take a separate path that does not reach this
        // failpoint.
        let is_control = response.created || response.canceled;
        if !is_control {
            failpoint::point!("beforeSendWatchResponse");
        }
        let (started, events) = (Instant::now(), response.events.len());
        outbox.send(WatchOutput::Response(response), 1);
        self.waiting.insert(stream.0);
        match events {
            0 if is_control => metrics::WATCH_CONTROL.observe_seconds(started.elapsed()),
            0 => metrics::WATCH_PROGRESS.observe_seconds(started.elapsed()),
            events => {
                let took = started.elapsed().as_secs_f64();
                metrics::WATCH_SEND.observe(took);
                metrics::WATCH_SEND_PER_EVENT.observe(took / events as f64);
            }
        }
    }

    fn send_burst(&mut self, stream: StreamId, burst: Burst) {
        let Some(outbox) = self.outboxes.get_mut(&stream.0) else { return };
        failpoint::point!("beforeSendWatchResponse");
        let (started, count) = (Instant::now(), burst.count());
        outbox.send(WatchOutput::Burst(burst), count);
        self.waiting.insert(stream.0);
        let took = started.elapsed().as_secs_f64();
        metrics::WATCH_SEND.observe(took);
        metrics::WATCH_SEND_PER_EVENT.observe(took / count.max(1) as f64);
    }
}
