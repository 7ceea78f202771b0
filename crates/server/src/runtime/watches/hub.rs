//! The watch hub threads. Each runs a [`WatchService`] for a part of the streams, and moves
//! requests and responses between it and the network threads. A stream stays with one hub, and
//! every hub that has streams receives all changes, so the hubs are independent of each other.
//!
//! A hub thread stores `subscribed` and then loads the published state, while the applier
//! publishes and then loads `subscribed`. A fence on each side preserves that order, on which
//! [`member::watch`] depends.

use super::event_batcher::{Destination, EventBatcher};
use super::handles::Handles;
use crate::runtime::process::clock::Clock;
use crate::runtime::reads::readers::{Job, Readers};
use crate::runtime::state::request_tracker::{WatchTracker, requester};
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::LaggingWatcher;
use grpc::memory::Reservation;
use grpc::{Caller, Owner, WatchOutput};
use member::Principal;
use member::watch::{self, Effects, StreamRequest, Update, WatchService};
use queue::{Receiver, Sender, queue};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::mpsc::TrySendError;
use std::time::{Duration, Instant};
use store::watch::{
    Burst, Config, Counts, Effect, HistoryJob, HistoryResult, PrevValues, StreamId,
};
use store::{Applied, Change};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// Number of streams that a hub takes before the next one is used. Each hub in use costs the core
/// thread a wakeup per batch, which a handful of streams does not repay.
const STREAMS_PER_HUB: usize = 32;
/// Capacity of the watch hub's input queue.
const INPUT_MAX: usize = 4096;
/// Length of that queue above which it gets no changes while memory is short.
const INPUT_MAX_WHEN_SHORT: usize = 16;
/// Number of events above which a batch goes only to an empty queue while memory is short.
const LARGE_BATCH_EVENTS: usize = 1024;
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
/// Pause after a linearizable read for a watch has failed, which an overloaded member does at once.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An input to the `WatchService`. A client's watch request holds one of its stream's
/// [`REQUESTS_MAX`] permits until it is handled.
type Input = watch::Input<OwnedSemaphorePermit>;

/// A message to the watch hub thread.
#[derive(Debug)]
pub enum Message {
    Open(StreamId, Box<Outbox>),
    Input(Input),
    /// An update that several hubs may share, so that the core thread need not copy it.
    Update(Arc<Update>),
    /// Asks for the streams that are furthest behind.
    Lagging(oneshot::Sender<Vec<LaggingWatcher>>),
}

/// The sending end of one hub's queue, and the state that the hub shares with other threads.
#[derive(Debug)]
struct HubHandle {
    inbox: Sender<Message>,
    subscribed: AtomicBool,
    /// Number of streams that are assigned to the hub.
    streams: AtomicUsize,
}

/// The receiving end of one hub's queue.
pub struct Queue {
    inputs: Receiver<Message>,
    handle: Arc<HubHandle>,
    /// Number of hubs of the member.
    hubs: usize,
}

/// The handle through which the applier sends changes to the watch hubs.
#[derive(Debug)]
pub struct Feed(Vec<HubFeed>);

#[derive(Debug)]
struct HubFeed {
    hub: Arc<HubHandle>,
    state: watch::Feed,
}

impl Feed {
    /// Sends a batch's changes to each hub that has streams. `applied` must already be published to
    /// all threads.
    pub fn publish(&mut self, applied: &Applied, changes: Vec<Change>, is_memory_short: bool) {
        let events: usize = changes.iter().map(|change| change.events.len()).sum();
        let backlog_max = if events > LARGE_BATCH_EVENTS { 0 } else { INPUT_MAX_WHEN_SHORT };

        let update = Arc::new(Update::new(applied, changes));
        fence(Ordering::SeqCst);

        // The first hub gets the original reference, so it need not copy if only it has streams.
        let updates = std::iter::repeat_n(update, self.0.len());
        for (feed, update) in self.0.iter_mut().rev().zip(updates) {
            if is_memory_short && feed.hub.inbox.backlog() > backlog_max {
                feed.state.mark_gap();
            }

            let subscribed = feed.hub.subscribed.load(Ordering::SeqCst);
            let update = feed.state.publish(subscribed, update);
            feed.try_send(update);
        }
    }

    /// Records that changes were skipped, so watchers must read them from history.
    pub fn mark_gap(&mut self) {
        for feed in &mut self.0 {
            feed.state.mark_gap();
        }
    }

    /// If changes were not delivered to a hub, tells it to read them from history. If its queue is
    /// still full, the next call tries again.
    pub fn report_gap(&mut self, applied: &Applied) {
        for feed in &mut self.0 {
            let update = feed.state.take_gap(applied);
            feed.try_send(update.map(Arc::new));
        }
    }
}

impl HubFeed {
    fn try_send(&mut self, update: Option<Arc<Update>>) {
        let Some(update) = update else { return };
        if self.hub.inbox.try_send(Message::Update(update)).is_err() {
            self.state.mark_gap();
        }
    }
}

/// The handle through which network threads open watch streams and send their requests to a hub.
#[derive(Clone)]
pub struct Streams {
    hubs: Arc<[Arc<HubHandle>]>,
    next: Arc<AtomicU64>,
}

impl Streams {
    /// Wakes the hubs, so that they notice that the member is closing.
    pub fn wake_hubs(&self) {
        for hub in self.hubs.iter() {
            let _ = hub.inbox.send(Message::Input(Input::Tick));
        }
    }

    /// Returns the streams that are furthest behind.
    pub async fn lagging(&self) -> Result<Vec<LaggingWatcher>, api::Error> {
        let mut lagging = Vec::new();
        for hub in self.hubs.iter() {
            let (out, response) = oneshot::channel();
            send_to_hub(&hub.inbox, Message::Lagging(out)).await;
            lagging.extend(response.await.map_err(|_| api::Error::Stopped)?);
        }

        lagging.sort_by_key(|watcher| std::cmp::Reverse(watcher.revisions_behind));
        lagging.truncate(api::usage::ROWS_MAX);
        Ok(lagging)
    }

    /// Counts a new stream for the first hub that has few, or else for the one that has the fewest.
    fn assign_hub(&self) -> Arc<HubHandle> {
        let streams = |hub: &&Arc<HubHandle>| hub.streams.load(Ordering::Relaxed);
        let first_with_few = self.hubs.iter().find(|hub| streams(hub) < STREAMS_PER_HUB);
        let hub = first_with_few.or_else(|| self.hubs.iter().min_by_key(streams));
        let hub = hub.expect("there is at least one hub");

        hub.streams.fetch_add(1, Ordering::Relaxed);
        hub.clone()
    }

    /// Opens a stream. The task that forwards its requests runs on the caller's runtime and ends
    /// with the stream.
    pub fn open(
        &self,
        runtime: &Handle,
        caller: Caller,
        name: String,
        owner: Owner,
        handles: Arc<Handles>,
        authenticator: impl Authenticate,
    ) -> grpc::WatchStream {
        let stream = StreamId(self.next.fetch_add(1, Ordering::Relaxed));
        let (requests, inputs) = mpsc::channel(16);
        let (outputs, responses) = mpsc::channel(STREAM_CHANNEL);
        let taken = Arc::<AtomicUsize>::default();

        let client = Client { caller, name, owner, handles, authenticator };
        let hub = self.assign_hub();
        let consumed = taken.clone();
        runtime.spawn(async move {
            forward(&hub.inbox, stream, client, inputs, outputs, consumed).await;
            hub.streams.fetch_sub(1, Ordering::Relaxed);
        });
        grpc::WatchStream { requests, responses, taken }
    }
}

/// What a watch stream needs from the member before it passes a request on.
pub trait Authenticate: Send + Sync + 'static {
    /// Authenticates `caller`. May wait for this member to catch up with the cluster.
    fn principal(&self, caller: &Caller) -> impl Future<Output = Principal> + Send;

    /// Waits until this member has applied all writes that were acknowledged before the call.
    fn read_barrier(&self) -> impl Future<Output = Result<(), api::Error>> + Send;
}

/// The credentials of a watch stream's client.
struct Client<A> {
    name: String,
    owner: Owner,
    caller: Caller,
    handles: Arc<Handles>,
    authenticator: A,
}

impl<A: Authenticate> Client<A> {
    /// Returns the principal of `request`, once it may run.
    async fn admit(&self, request: &pb::WatchRequest) -> Principal {
        let principal = self.principal().await;

        while watch::needs_read_index(&self.handles.applied.load_full(), request)
            && self.authenticator.read_barrier().await.is_err()
        {
            tokio::time::sleep(READ_RETRY_DELAY).await;
        }

        WatchTracker::pass_audit(
            &self.handles.tracking,
            requester(&self.caller, &principal),
            request,
        )
        .await;
        principal
    }

    /// Authenticates the client. This runs for each watch request, because a token can expire while
    /// the stream is open.
    async fn principal(&self) -> Principal {
        while !self.handles.status.catch_up().await {}

        if let Caller { token: None, common_name: None, principal: None, .. } = self.caller {
            return Principal::Anonymous;
        }
        self.authenticator.principal(&self.caller).await
    }
}

/// Opens a watch stream in the hub, and forwards the client's requests to it until either side ends
/// the stream.
async fn forward(
    inbox: &Sender<Message>,
    stream: StreamId,
    client: Client<impl Authenticate>,
    mut requests: mpsc::Receiver<Box<pb::WatchRequest>>,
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
        owner: client.owner.clone(),
        thread: Destination::current(),
        runtime: Handle::current(),
        responses,
        consumed_responses: taken,
        outstanding: 0,
        overflow: VecDeque::new(),
        tracker: WatchTracker::new(&client.handles.tracking, &client.caller),
        _alive: alive,
    };
    let is_open = tokio::select! {
        biased;
        () = to_client.closed() => false,
        is_sent = send_to_hub(inbox, Message::Open(stream, Box::new(outbox))) => is_sent,
    };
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
        // Boxed, so that an idle stream does not hold the memory of an authentication.
        let principal = tokio::select! {
            () = to_client.closed() => break,
            principal = Box::pin(client.admit(&request)) => principal,
        };

        let request = *request;
        let request =
            Box::new(StreamRequest { stream, principal, request, admitted: Ok(()), permit });
        let is_sent = tokio::select! {
            () = to_client.closed() => break,
            is_sent = send_to_hub(inbox, Message::Input(Input::Request(request))) => is_sent,
        };
        if !is_sent {
            return;
        }
    }

    // Ignore the queue's capacity, because no reservation covers this task any longer.
    let _ = inbox.send(Message::Input(Input::Close(stream)));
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
    /// The client's connection.
    owner: Owner,
    /// The network thread of that connection.
    thread: Destination,
    runtime: Handle,
    responses: mpsc::Sender<WatchOutput>,
    /// Number of responses that the transport has consumed since the hub last checked.
    consumed_responses: Arc<AtomicUsize>,
    /// Number of responses sent but not yet known to be consumed.
    outstanding: usize,
    /// Responses that did not fit in the channel, mostly from canceling many watchers at once. They
    /// are bounded by the stream's watcher count, because requests are accepted only as responses
    /// drain.
    overflow: VecDeque<WatchOutput>,
    tracker: Option<WatchTracker>,
    /// Dropping this ends the task that forwards the stream's requests.
    _alive: oneshot::Sender<()>,
}

impl Outbox {
    /// Sends one item that counts as `count` responses for flow control.
    fn send(&mut self, output: WatchOutput, count: usize, batcher: &mut EventBatcher) {
        self.outstanding += count;
        self.overflow.push_back(output);
        self.flush(batcher);
    }

    fn flush(&mut self, batcher: &mut EventBatcher) {
        while let Some(response) = self.overflow.pop_front() {
            match self.responses.clone().try_reserve_owned() {
                Ok(slot) => batcher.push(&self.thread, slot, response),
                // The client has disconnected, and a `Close` message will follow.
                Err(mpsc::error::TrySendError::Closed(_)) => self.overflow.clear(),
                Err(mpsc::error::TrySendError::Full(_)) => {
                    self.overflow.push_front(response);
                    return;
                }
            }
        }
    }
}

/// Returns what to add to a gauge when one hub's part of it changes from `before` to `after`.
fn change(before: usize, after: usize) -> i64 {
    after as i64 - before as i64
}

/// The state of one watch hub thread.
pub struct Runner {
    service: WatchService<OwnedSemaphorePermit>,
    queue: Queue,
    outboxes: BTreeMap<u64, Outbox>,
    batcher: EventBatcher,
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
    /// Time of the last hub tick.
    last_tick_ms: u64,
    /// This hub's part of the metrics, which are sums over all hubs.
    reported: Counts,
    reported_pending: usize,
    readers: Readers,
    handles: Arc<Handles>,
    clock: Clock,
}

/// Creates the input queues of `count` hubs. Returns their two sending handles and their receivers.
pub fn channels(count: usize) -> (Feed, Streams, Vec<Queue>) {
    let mut queues = Vec::new();
    for _ in 0..count {
        let (inbox, inputs) = queue(INPUT_MAX);
        let handle = Arc::new(HubHandle { inbox, subscribed: false.into(), streams: 0.into() });
        queues.push(Queue { inputs, handle, hubs: count });
    }

    let hubs = || queues.iter().map(|queue| queue.handle.clone());
    let feed = Feed(hubs().map(|hub| HubFeed { hub, state: watch::Feed::default() }).collect());
    let streams = Streams { hubs: hubs().collect(), next: Arc::new(AtomicU64::new(1)) };
    (feed, streams, queues)
}

impl Runner {
    pub fn new(
        config: Config,
        queue: Queue,
        readers: Readers,
        handles: Arc<Handles>,
        clock: Clock,
    ) -> Runner {
        // Waking more often would be useless, because ticks are `POLL_INTERVAL_MS` apart.
        let idle_ms = (config.progress_interval_ms / 10).clamp(POLL_INTERVAL_MS, IDLE_MS_MAX);

        Runner {
            service: WatchService::new(config),
            queue,
            outboxes: BTreeMap::new(),
            batcher: EventBatcher::default(),
            waiting: BTreeSet::new(),
            poll_interval_ms: POLL_INTERVAL_MS,
            idle_ms,
            last_tick_ms: 0,
            reported: Counts::default(),
            reported_pending: 0,
            readers,
            handles,
            clock,
        }
    }

    /// Runs the watch hub's event loop until the member closes.
    pub fn run(mut self) {
        let mut effects = Effects::default();
        while self.handles.lifecycle.phase() < crate::runtime::process::lifecycle::Phase::Closing {
            let message = self.queue.inputs.try_iter().next().or_else(|| self.wait_for_message());

            let messages = match self.prepare_batch(message) {
                Ok(messages) => messages,
                Err(e) => {
                    self.handles.lifecycle.fail(e.into());
                    break;
                }
            };

            // Account for consumed responses first. An outbox that only appears full would make its
            // watchers unsynced.
            let has_consumed = self.give_credit(&mut effects);
            for message in messages {
                self.handle(message, &mut effects);
            }
            self.batcher.flush();

            self.poll_interval_ms =
                if has_consumed { 1 } else { (2 * self.poll_interval_ms).min(POLL_INTERVAL_MS) };

            // Rate-limit ticks, because each one visits all busy streams.
            let now_ms = self.clock.now_ms();
            if now_ms >= self.last_tick_ms + POLL_INTERVAL_MS || self.outboxes.is_empty() {
                self.last_tick_ms = now_ms;
                self.step(now_ms, Input::BacklogLimit(self.backlog_limit()), &mut effects);
                self.step(
                    now_ms,
                    Input::FreeMemory(self.handles.memory.free_bytes()),
                    &mut effects,
                );
                self.step(now_ms, Input::Tick, &mut effects);
                self.batcher.flush();
                self.update_pending_events();
            }
        }

        // The process may outlive an embedded member, so take this hub out of the gauges.
        self.update_counts(Counts { events: self.reported.events, ..Counts::default() });
        self.outboxes.clear();
        self.update_pending_events();
    }

    /// Returns this hub's share of the memory for unread events, if memory is short.
    fn backlog_limit(&self) -> Option<usize> {
        let memory = &self.handles.memory;
        memory.is_short().then(|| memory.plan().queue() / self.queue.hubs)
    }

    /// Returns `first` and the messages that are queued behind it, with the previous values that
    /// watchers need.
    fn prepare_batch(&self, first: Option<Message>) -> Result<Vec<Message>, store::Error> {
        let mut messages = Vec::new();
        let mut values = PrevValues::default();

        for message in first.into_iter().chain(self.queue.inputs.try_iter().take(BATCH_MAX)) {
            let Message::Update(update) = message else {
                messages.push(message);
                continue;
            };

            let mut update = Arc::unwrap_or_clone(update);
            values.request(self.service.hub(), update.changes_mut(), &self.handles.applied.load());
            messages.push(Message::Input(Input::Update(update)));
            if !values.has_capacity() {
                break;
            }
        }

        self.read_missing(&mut values)?;
        for message in &mut messages {
            if let Message::Input(Input::Update(update)) = message {
                values.fill(update.changes_mut());
            }
        }
        Ok(messages)
    }

    /// Reads the missing previous values from the disk, in parallel.
    fn read_missing(&self, values: &mut PrevValues) -> Result<(), store::Error> {
        let missing = values.take_missing();
        let Some((first, others)) = missing.split_first() else { return Ok(()) };
        let applied = self.handles.applied.load_full();

        let (sender, results) = queue(usize::MAX);
        for &value in others {
            let sender = sender.clone();
            let applied = applied.clone();
            self.readers.read_urgently(move || {
                let _ = sender.send((value, value.read(&applied)));
            });
        }
        drop(sender);

        // This thread would only wait, so it reads one value itself.
        values.insert(*first, first.read(&applied)?);
        for (value, result) in results.iter() {
            values.insert(value, result?);
        }
        Ok(())
    }

    /// Waits for the next message. Returns `None` when it is time to poll the streams.
    fn wait_for_message(&self) -> Option<Message> {
        let message = self.queue.inputs.recv_timeout(self.poll_timeout()).ok()?;

        if let Message::Update(_) = message {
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
    fn update_counts(&mut self, counts: Counts) {
        let before = std::mem::replace(&mut self.reported, counts);

        metrics::WATCH_STREAMS.add(change(before.streams, counts.streams));
        metrics::WATCHERS.add(change(before.watchers, counts.watchers));
        metrics::SLOW_WATCHERS.add(change(before.slow, counts.slow));
        metrics::EVENTS.add(counts.events - before.events);
    }

    /// Updates the metric that needs a visit of all streams with unconsumed responses.
    fn update_pending_events(&mut self) {
        let outboxes = self.waiting.iter().filter_map(|id| self.outboxes.get(id));
        let pending = outboxes.map(|outbox| outbox.outstanding).sum();
        metrics::PENDING_EVENTS.add(change(self.reported_pending, pending));
        self.reported_pending = pending;
    }

    /// Returns how long to wait for input: briefly if an outbox may be full, and otherwise until
    /// the next progress notification check.
    fn poll_timeout(&self) -> Duration {
        if self.outboxes.is_empty() {
            return NO_STREAMS_TIMEOUT;
        }

        // An outbox can be full by response count or by bytes, but only `Hub` tracks the bytes.
        let may_be_full =
            |outbox: &Outbox| self.service.hub().is_behind() || outbox.outstanding >= OUTBOX_MAX;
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
            Message::Input(Input::Request(mut request)) => {
                if let Some(Outbox { tracker: Some(tracker), .. }) =
                    self.outboxes.get_mut(&request.stream.0)
                {
                    request.admitted = tracker.on_request(&request.principal, &request.request);
                }
                Input::Request(request)
            }
            Message::Input(input) => input,
            Message::Update(update) => Input::Update(Arc::unwrap_or_clone(update)),
        };

        if let Input::Close(stream) = &input {
            self.outboxes.remove(&stream.0);
        }
        self.step(self.clock.now_ms(), input, effects);
    }

    fn step(&mut self, now_ms: u64, input: Input, effects: &mut Effects) {
        self.service.step(now_ms, &self.handles.applied.load(), input, effects);

        // A client that has received a response must find its watcher counted or gone.
        self.update_counts(self.service.hub().counts());
        self.execute_effects(effects);
    }

    /// Tells the watch hub how many responses each stream's transport has consumed, so that it can
    /// send more. Returns whether any were consumed.
    fn give_credit(&mut self, effects: &mut Effects) -> bool {
        let mut credits = Vec::new();
        let outboxes = &mut self.outboxes;
        self.waiting.retain(|id| {
            let Some(outbox) = outboxes.get_mut(id) else { return false };
            outbox.flush(&mut self.batcher);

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
        let applied = self.handles.applied.load();
        for (stream, n) in credits {
            self.service.step(now_ms, &applied, Input::Credit { stream, n }, effects);
        }
        drop(applied);

        self.execute_effects(effects);
        true
    }

    fn execute_effects(&mut self, effects: &mut Effects) {
        if let Some(subscribed) = effects.subscribe.take() {
            self.queue.handle.subscribed.store(subscribed, Ordering::SeqCst);
            fence(Ordering::SeqCst);
        }

        // A stream counts until its network thread closes it, because only that frees its events.
        for stream in effects.evicted.drain(..) {
            if let Some(outbox) = self.outboxes.get(&stream.0) {
                outbox.owner.evict();
            }
        }

        for effect in effects.hub.drain(..) {
            match effect {
                Effect::Send { stream, response } => self.send(stream, response),
                Effect::SendBurst { stream, burst } => self.send_burst(stream, burst),
                Effect::ReadHistory { job } => self.read_history(job),
            }
        }

        // This comes last, because a stream sends nothing after it.
        for (stream, reason) in effects.revoked.drain(..) {
            if let Some(outbox) = self.outboxes.get_mut(&stream.0) {
                outbox.send(WatchOutput::Revoked(reason), 1, &mut self.batcher);
                self.waiting.insert(stream.0);
            }
        }
    }

    fn read_history(&self, job: HistoryJob) {
        let payer = self.outboxes.get(&job.stream().0);
        let read = HistoryRead {
            readers: self.readers.clone(),
            inbox: self.queue.handle.inbox.clone(),
            payer: payer.map(|outbox| (outbox.owner.clone(), outbox.runtime.clone())),
        };
        read.start(job, Reservation::default());
    }

    fn send(&mut self, stream: StreamId, response: pb::WatchResponse) {
        let Some(outbox) = self.outboxes.get_mut(&stream.0) else { return };

        if let Some(tracker) = &mut outbox.tracker {
            tracker.on_response(&response);
        }

        // Skip the `beforeSendWatchResponse` failpoint for create and cancel responses, because Go
        // etcd sends those on a path that does not reach it.
        let is_control = response.created || response.canceled;
        if !is_control {
            failpoint::point!("beforeSendWatchResponse");
        }

        let started = Instant::now();
        let events = response.events.len();
        outbox.send(WatchOutput::Response(Box::new(response)), 1, &mut self.batcher);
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

        outbox.send(WatchOutput::Burst(burst), count, &mut self.batcher);
        self.waiting.insert(stream.0);

        let took = started.elapsed().as_secs_f64();
        metrics::WATCH_SEND.observe(took);
        metrics::WATCH_SEND_PER_EVENT.observe(took / count.max(1) as f64);
    }
}

/// A history read on its way from a hub to a reader thread and back.
struct HistoryRead {
    readers: Readers,
    inbox: Sender<Message>,
    /// The connection that reserves the memory for a large revision, and its network thread.
    payer: Option<(Owner, Handle)>,
}

impl HistoryRead {
    fn start(self, job: HistoryJob, memory: Reservation) {
        let readers = self.readers.clone();
        let reply = move |result| {
            drop(memory);
            self.on_result(result);
        };
        readers.run(Job::History { job, reply: Box::new(reply) });
    }

    fn on_result(self, mut result: HistoryResult) {
        let Some(job) = result.large_read.take() else { return self.finish(result) };
        let Some((owner, runtime)) = self.payer.clone() else { return self.finish(result) };

        runtime.spawn(async move {
            match Reservation::wait(&owner, job.memory_bytes()).await {
                Ok(memory) => self.start(*job, memory),
                Err(_) => {
                    result.cancel_watchers();
                    self.finish(result);
                }
            }
        });
    }

    fn finish(self, result: HistoryResult) {
        // `send` ignores the queue's capacity, but a hub has only one history read at a time.
        let _ = self.inbox.send(Message::Input(Input::History(result)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_fill_one_hub_at_a_time_and_then_spread_evenly() {
        let (_feed, streams, _queues) = channels(3);
        let open = |count| {
            for _ in 0..count {
                streams.assign_hub();
            }
            [0, 1, 2].map(|n| streams.hubs[n].streams.load(Ordering::Relaxed))
        };

        assert_eq!(open(40), [32, 8, 0]);
        assert_eq!(open(260), [100, 100, 100]);
    }
}
