//! The watch hub thread, which runs the [`WatchService`] and moves requests and responses between
//! it and the network threads.
//!
//! The hub thread stores `subscribed` and then loads the published state, while the applier
//! publishes and then loads `subscribed`. A fence on each side preserves that order, on which
//! [`member::watch`] depends.

use super::clock::Clock;
use super::shared::Shared;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::LaggingWatcher;
use grpc::{Caller, WatchOutput};
use member::Principal;
use member::watch::{self, Effects, StreamRequest, Update, WatchService};
use queue::{Receiver, Sender, queue};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::mpsc::TrySendError;
use std::time::{Duration, Instant};
use store::watch::{Burst, Config, Effect, HistoryJob, HistoryResult, StreamId};
use store::{Applied, Change};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// Capacity of the watch hub's input queue.
const INPUT_MAX: usize = 4096;
/// Interval at which the hub checks whether slow streams have drained. Go etcd retries victim
/// watchers at the same interval.
const POLL_INTERVAL_MS: u64 = 10;
/// Maximum time that an idle hub waits for input before it checks for due progress notifications.
const IDLE_MS_MAX: u64 = 50;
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

/// An input to the `WatchService`. A client's watch request holds one of its stream's
/// [`REQUESTS_MAX`] permits until it is handled.
type Input = watch::Input<OwnedSemaphorePermit>;
/// A function that delivers the result of a history read to the hub.
type HistoryReply = Box<dyn FnOnce(HistoryResult) + Send>;

/// The functions through which the hub thread reaches other threads. They must not block.
pub struct Hooks {
    /// Starts a history read on a reader thread.
    pub read_history: Box<dyn Fn(HistoryJob, HistoryReply) + Send>,
    /// Sets whether applying an entry records each key's previous value, which watchers with
    /// `prev_kv` need.
    pub capture_prev: Box<dyn Fn(bool) + Send>,
}

/// A message to the watch hub thread.
#[derive(Debug)]
pub enum Message {
    Open(StreamId, Box<Outbox>),
    Input(Input),
    /// Asks for the streams that are furthest behind.
    Lagging(oneshot::Sender<Vec<LaggingWatcher>>),
}

/// The handle through which the applier sends changes to the watch hub.
#[derive(Clone, Debug)]
pub struct Feed {
    inbox: Sender<Message>,
    state: RefCell<watch::Feed>,
    subscribed: Arc<AtomicBool>,
}

impl Feed {
    /// Sends a batch's changes to the hub if any stream is open. `applied` must already be
    /// published to all threads.
    pub fn publish(&self, applied: &Applied, changes: Vec<Change>) {
        fence(Ordering::SeqCst);
        let subscribed = self.subscribed.load(Ordering::SeqCst);

        let update = self.state.borrow().publish(subscribed, Update::new(applied, changes));
        self.try_send(update);
    }

    /// Records that changes were skipped, so watchers must read them from history.
    pub fn mark_gap(&self) {
        self.state.borrow_mut().mark_gap();
    }

    /// If changes were not delivered to the watch hub, tells it to read them from history. If its
    /// queue is still full, the next call tries again.
    pub fn report_gap(&self, applied: &Applied) {
        let update = self.state.borrow_mut().take_gap(applied);
        self.try_send(update);
    }

    fn try_send(&self, update: Option<Update>) {
        let Some(update) = update else { return };
        if self.inbox.try_send(Message::Input(Input::Update(update))).is_err() {
            self.mark_gap();
        }
    }
}

/// The handle through which network threads open watch streams and send their requests to the hub.
#[derive(Clone)]
pub struct Streams {
    inbox: Sender<Message>,
    next: Arc<AtomicU64>,
}

impl Streams {
    /// Wakes the hub, so that it notices that the member is closing.
    pub fn wake_hub(&self) {
        let _ = self.inbox.send(Message::Input(Input::Tick));
    }

    /// Returns the streams that are furthest behind.
    pub async fn lagging(&self) -> Result<Vec<LaggingWatcher>, api::Error> {
        let (out, response) = oneshot::channel();
        send_to_hub(&self.inbox, Message::Lagging(out)).await;
        response.await.map_err(|_| api::Error::Stopped)
    }

    /// Opens a stream. The task that forwards its requests runs on the caller's runtime and ends
    /// with the stream.
    pub fn open(
        &self,
        runtime: &tokio::runtime::Handle,
        caller: Caller,
        name: String,
        shared: Arc<Shared>,
    ) -> grpc::WatchStream {
        let stream = StreamId(self.next.fetch_add(1, Ordering::Relaxed));
        let (requests, inputs) = mpsc::channel(16);
        let (outputs, responses) = mpsc::channel(STREAM_CHANNEL);
        let taken = Arc::<AtomicUsize>::default();

        let client = Client { caller, name, shared };
        runtime.spawn(forward(self.inbox.clone(), stream, client, inputs, outputs, taken.clone()));
        grpc::WatchStream { requests, responses, taken }
    }
}

/// The credentials of a watch stream's client.
struct Client {
    name: String,
    caller: Caller,
    shared: Arc<Shared>,
}

impl Client {
    /// Authenticates the client. This runs for each watch request, because a token can expire while
    /// the stream is open.
    async fn principal(&self) -> Principal {
        while !self.shared.status.catch_up().await {}

        if let Caller { token: None, common_name: None, principal: None, .. } = self.caller {
            return Principal::Anonymous;
        }
        self.shared.auth.authenticate(&self.caller, || self.shared.applied.load_full()).await
    }
}

/// Opens a watch stream in the hub, and forwards the client's requests to it until either side ends
/// the stream.
async fn forward(
    inbox: Sender<Message>,
    stream: StreamId,
    client: Client,
    mut requests: mpsc::Receiver<pb::WatchRequest>,
    responses: mpsc::Sender<WatchOutput>,
    taken: Arc<AtomicUsize>,
) {
    // A second sender, through which this task notices that the client has disconnected.
    let to_client = responses.clone();
    // `hub_dropped` completes when the hub drops the stream. This task must then exit, or its
    // sender would keep the response channel open.
    let (alive, mut hub_dropped) = oneshot::channel();

    // Register the stream with the hub.
    let outbox = Outbox {
        client: client.name.clone(),
        responses,
        consumed_responses: taken,
        outstanding: 0,
        overflow: VecDeque::new(),
        _alive: alive,
    };
    let is_open = send_to_hub(&inbox, Message::Open(stream, Box::new(outbox))).await;
    if !is_open {
        return;
    }

    // Forward requests. `break` means that the client is gone, and `return` that the hub is done.
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    loop {
        let request = tokio::select! {
            () = to_client.closed() => break,
            _ = &mut hub_dropped => return,
            request = requests.recv() => request,
        };
        let Some(request) = request else {
            // The client half-closed the stream. Keep sending events until either side ends it.
            tokio::select! {
                () = to_client.closed() => break,
                _ = &mut hub_dropped => return,
            }
        };

        let Some(permit) = admit(&permits, &to_client).await else { break };
        let principal = tokio::select! {
            () = to_client.closed() => break,
            principal = client.principal() => principal,
        };

        let request = Box::new(StreamRequest { stream, principal, request, permit });
        let is_sent = send_to_hub(&inbox, Message::Input(Input::Request(request))).await;
        if !is_sent {
            return;
        }
    }

    send_to_hub(&inbox, Message::Input(Input::Close(stream))).await;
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

/// The hub's end of a watch stream.
#[derive(Debug)]
pub struct Outbox {
    /// The client's name in the list of lagging watchers.
    client: String,
    responses: mpsc::Sender<WatchOutput>,
    /// Number of responses that the transport has consumed since the hub last checked.
    consumed_responses: Arc<AtomicUsize>,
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
                    self.overflow.push_front(response);
                    return;
                }
            }
        }
    }
}

/// Converts a count to the value of a gauge.
fn gauge(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// The state of the watch hub thread.
pub struct Runner {
    service: WatchService<OwnedSemaphorePermit>,
    inputs: Receiver<Message>,
    outboxes: BTreeMap<u64, Outbox>,
    /// IDs of the streams that may have unconsumed responses.
    waiting: BTreeSet<u64>,
    /// Current interval for checking whether clients have consumed their watch responses. It drops
    /// to 1 ms while they are consuming, to refill outboxes quickly: a stream can have many more
    /// watchers with pending events than its outbox has slots.
    poll_interval_ms: u64,
    /// How long to wait for input before checking for due progress notifications, while no outbox
    /// is full. This wait can delay a notification, so it is a tenth of the progress interval or
    /// less.
    idle_ms: u64,
    /// Time of the last hub tick, which visits all streams.
    last_tick_ms: u64,
    hooks: Hooks,
    feed: Feed,
    shared: Arc<Shared>,
    clock: Clock,
}

/// Creates the watch hub's input queue, and returns its two sending handles and its receiver.
pub fn channel() -> (Feed, Streams, Receiver<Message>) {
    let (inbox, inputs) = queue(INPUT_MAX);
    let feed = Feed { inbox: inbox.clone(), state: RefCell::default(), subscribed: Arc::default() };
    let streams = Streams { inbox, next: Arc::new(AtomicU64::new(1)) };
    (feed, streams, inputs)
}

impl Runner {
    pub fn new(
        config: Config,
        inputs: Receiver<Message>,
        hooks: Hooks,
        feed: Feed,
        shared: Arc<Shared>,
        clock: Clock,
    ) -> Runner {
        // Waking more often would be useless, because ticks are `POLL_INTERVAL_MS` apart.
        let idle_ms = (config.progress_interval_ms / 10).clamp(POLL_INTERVAL_MS, IDLE_MS_MAX);

        Runner {
            service: WatchService::new(config),
            inputs,
            outboxes: BTreeMap::new(),
            waiting: BTreeSet::new(),
            poll_interval_ms: POLL_INTERVAL_MS,
            idle_ms,
            last_tick_ms: 0,
            hooks,
            feed,
            shared,
            clock,
        }
    }

    /// Runs the watch hub's event loop until the member closes.
    pub fn run(mut self) {
        let mut effects = Effects::default();
        while self.shared.lifecycle.phase() < super::Phase::Closing {
            let message = self.inputs.try_iter().next().or_else(|| self.wait_for_message());

            // Account for consumed responses first. An outbox that only appears full would make its
            // watchers unsynced.
            let has_consumed = self.give_credit(&mut effects);
            for message in message.into_iter().chain(self.inputs.try_iter().take(BATCH_MAX)) {
                self.handle(message, &mut effects);
            }

            self.poll_interval_ms =
                if has_consumed { 1 } else { (2 * self.poll_interval_ms).min(POLL_INTERVAL_MS) };

            // Rate-limit ticks, because each one visits all streams and there may be thousands.
            let now_ms = self.clock.now_ms();
            if now_ms >= self.last_tick_ms + POLL_INTERVAL_MS || self.outboxes.is_empty() {
                self.last_tick_ms = now_ms;
                self.step(now_ms, Input::Tick, &mut effects);
                self.update_pending_events();
            }
        }
    }

    /// Waits for the next message. Returns `None` when it is time to poll the streams.
    fn wait_for_message(&self) -> Option<Message> {
        let message = self.inputs.recv_timeout(self.poll_timeout()).ok()?;

        if let Message::Input(Input::Update(_)) = message {
            if self.service.hub().only_waits_for_history() {
                std::thread::sleep(BATCH_DELAY);
            } else {
                // The writes behind this update also woke a network thread. If it shares this CPU,
                // let it respond to the writers before watch events are fanned out.
                std::thread::yield_now();
            }
        }
        Some(message)
    }

    /// Updates the metrics that the hub has counted.
    fn update_counts(&self) {
        let counts = self.service.hub().counts();

        metrics::WATCH_STREAMS.set(gauge(counts.streams));
        metrics::WATCHERS.set(gauge(counts.watchers));
        metrics::SLOW_WATCHERS.set(gauge(counts.slow));
        metrics::EVENTS.set(counts.events);
    }

    /// Updates the metric that needs a visit of all streams.
    fn update_pending_events(&self) {
        let pending = self.outboxes.values().map(|outbox| outbox.outstanding).sum();
        metrics::PENDING_EVENTS.set(gauge(pending));
    }

    /// Returns how long to wait for input: briefly if an outbox may be full, and otherwise until
    /// the next progress notification check.
    fn poll_timeout(&self) -> Duration {
        if self.outboxes.is_empty() {
            return NO_STREAMS_TIMEOUT;
        }

        // An outbox can be full by response count or by bytes, but only `Hub` tracks the bytes.
        // Reaching the byte limit makes watchers unsynced, so any unsynced watcher means that an
        // outbox may be full.
        let may_be_full =
            |outbox: &Outbox| self.service.hub().has_unsynced() || outbox.outstanding >= OUTBOX_MAX;
        let is_blocked =
            self.waiting.iter().filter_map(|id| self.outboxes.get(id)).any(may_be_full);
        if is_blocked {
            return Duration::from_millis(self.poll_interval_ms);
        }

        let has_follow_ups = self.service.hub().has_follow_ups();
        Duration::from_millis(if has_follow_ups { POLL_INTERVAL_MS } else { self.idle_ms })
    }

    fn handle(&mut self, message: Message, effects: &mut Effects) {
        let input = match message {
            Message::Lagging(out) => {
                let lagging = self.service.hub().lagging();
                let named = lagging.into_iter().filter_map(|(stream, watcher)| {
                    let outbox = self.outboxes.get(&stream.0)?;
                    Some(LaggingWatcher { client: outbox.client.clone(), ..watcher })
                });
                let _ = out.send(named.collect());
                return;
            }
            Message::Open(stream, outbox) => {
                self.outboxes.insert(stream.0, *outbox);
                Input::Open(stream)
            }
            Message::Input(input) => input,
        };

        if let Input::Close(stream) = &input {
            self.outboxes.remove(&stream.0);
        }
        self.step(self.clock.now_ms(), input, effects);
    }

    fn step(&mut self, now_ms: u64, input: Input, effects: &mut Effects) {
        self.service.step(now_ms, &self.shared.applied.load(), input, effects);

        // A client that has received a response must find its watcher counted or gone.
        self.update_counts();
        self.execute_effects(effects);
    }

    /// Tells the watch hub how many responses each stream's transport has consumed, so that it can
    /// send more. Returns whether any were consumed.
    fn give_credit(&mut self, effects: &mut Effects) -> bool {
        let mut credits = Vec::new();
        let outboxes = &mut self.outboxes;
        self.waiting.retain(|id| {
            let Some(outbox) = outboxes.get_mut(id) else { return false };
            outbox.flush();

            let taken = outbox.consumed_responses.swap(0, Ordering::Relaxed);
            if taken > 0 {
                outbox.outstanding = outbox.outstanding.saturating_sub(taken);
                credits.push((StreamId(*id), taken));
            }
            outbox.outstanding > 0
        });

        if credits.is_empty() {
            return false;
        }

        // Load the published state once for all credits. It must be reloaded only after a step that
        // subscribes to the `Feed`, and `Input::Credit` never does.
        let now_ms = self.clock.now_ms();
        let applied = self.shared.applied.load();
        for (stream, n) in credits {
            self.service.step(now_ms, &applied, Input::Credit { stream, n }, effects);
        }
        drop(applied);

        self.execute_effects(effects);
        true
    }

    fn execute_effects(&mut self, effects: &mut Effects) {
        if let Some(subscribed) = effects.subscribe.take() {
            self.feed.subscribed.store(subscribed, Ordering::SeqCst);
            fence(Ordering::SeqCst);
        }

        for (stream, reason) in effects.revoked.drain(..) {
            if let Some(outbox) = self.outboxes.get_mut(&stream.0) {
                outbox.send(WatchOutput::Revoked(reason), 1);
                self.waiting.insert(stream.0);
            }
        }

        for effect in effects.hub.drain(..) {
            match effect {
                Effect::Send { stream, response } => self.send(stream, response),
                Effect::SendBurst { stream, burst } => self.send_burst(stream, burst),
                Effect::ReadHistory { job } => {
                    // Return the history read's result with `send`, which ignores the queue's
                    // capacity. The queue stays bounded, because only one history read runs at a
                    // time.
                    let inbox = self.feed.inbox.clone();
                    let reply = move |result| {
                        let _ = inbox.send(Message::Input(Input::History(result)));
                    };
                    (self.hooks.read_history)(job, Box::new(reply));
                }
                Effect::WantPrev(on) => (self.hooks.capture_prev)(on),
            }
        }
    }

    fn send(&mut self, stream: StreamId, response: pb::WatchResponse) {
        let Some(outbox) = self.outboxes.get_mut(&stream.0) else { return };

        // Skip the `beforeSendWatchResponse` failpoint for create and cancel responses, because Go
        // etcd sends those on a path that does not reach it.
        let is_control = response.created || response.canceled;
        if !is_control {
            failpoint::point!("beforeSendWatchResponse");
        }

        let started = Instant::now();
        let events = response.events.len();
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

        let started = Instant::now();
        let count = burst.count();
        outbox.send(WatchOutput::Burst(burst), count);
        self.waiting.insert(stream.0);

        let took = started.elapsed().as_secs_f64();
        metrics::WATCH_SEND.observe(took);
        metrics::WATCH_SEND_PER_EVENT.observe(took / count.max(1) as f64);
    }
}
