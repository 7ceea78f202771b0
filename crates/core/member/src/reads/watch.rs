//! The watch stage: connects the [`Hub`] to the applier and to clients.
//!
//! ```text
//! applier ─► Feed ── Update ──► bounded queue ─► WatchService ─► Effects
//! clients ── Open, Request, Close ──┘
//! ```
//!
//! Writes never wait for watchers. If the queue is full, the [`Feed`] drops the changes and later
//! has the hub read them from history, so no event is lost.
//!
//! # The watch barrier
//! A write's response can reach the client before its changes reach the hub. A watch request
//! therefore waits until the hub has reached the revision that was published when the request
//! arrived. Otherwise a watch created after a Put returned could receive that Put's event.
//!
//! # After a restore
//! A request for which [`needs_read_index`] holds must follow a linearizable read; see
//! `rewind.rs`.
//!
//! # Memory
//! Each stream's unread events are bounded, but their sum is not. While memory is short and that
//! sum is too large, the service *pauses*: it produces no events, and watchers later read them from
//! history. Clients that have not read their events after [`PAUSE_MAX_MS`] are disconnected.
//!
//! # Subscription
//! While there are no streams, the feed sends nothing. For the first stream, the service subscribes
//! and *then* advances to the published state, while the applier publishes and *then* checks the
//! subscription. This order ensures that no change is missed.

use crate::{Principal, WatchAccess, access};
use api::pb::etcdserverpb as pb;
use api::{Revision, Term};
use pb::watch_request::RequestUnion;
use std::collections::{BTreeSet, VecDeque};
use store::watch::{Config, Effect, HistoryJob, HistoryResult, Hub, Input as HubInput, StreamId};
use store::{Applied, Change};

/// How long clients have to read their events while memory is short, in milliseconds. A full outbox
/// takes a tenth of that at 1 Gbit/s.
pub const PAUSE_MAX_MS: u64 = 1000;
/// What Go etcd can hold for a stream: 128 responses, each of the largest request.
const HELD_BYTES_MAX: usize = 192 << 20;

/// Returns whether a linearizable read must complete before `request` goes to the [`WatchService`].
///
/// The service would cancel this watch, although its client may only come from a member that is
/// ahead of this one.
pub fn needs_read_index(applied: &Applied, request: &pb::WatchRequest) -> bool {
    let Some(RequestUnion::CreateRequest(create)) = &request.request_union else { return false };
    applied.is_rewound() && Revision(create.start_revision) > applied.revision() + 1
}

/// A notification that the applier has published a new state.
#[derive(Clone, Debug)]
pub struct Update {
    revision: Revision,
    term: Term,
    /// All changes since the previous update, or `None` if they must be read from history.
    changes: Option<Vec<Change>>,
}

impl Update {
    /// Describes the batch of `changes` that resulted in `applied`.
    pub fn new(applied: &Applied, changes: Vec<Change>) -> Update {
        Update { changes: Some(changes), ..Update::without_changes(applied) }
    }

    /// Returns the changes, or none if they must be read from history. Their previous values should
    /// be [loaded](store::watch::PrevValues) before the service handles the update.
    pub fn changes_mut(&mut self) -> &mut [Change] {
        self.changes.as_deref_mut().unwrap_or_default()
    }

    fn without_changes(applied: &Applied) -> Update {
        Update { revision: applied.revision(), term: applied.term(), changes: None }
    }

    fn into_hub_input(self) -> HubInput {
        let Update { revision, term, changes } = self;
        match changes {
            Some(changes) => HubInput::Published { revision, term, changes },
            None => HubInput::Gap { revision, term },
        }
    }
}

/// Decides which updates the applier queues for the [`WatchService`].
#[derive(Clone, Debug, Default)]
pub struct Feed {
    gap: bool,
}

impl Feed {
    /// Returns `update` if it must be queued for the `WatchService`, or `None` if there are no
    /// watch streams or a pending gap update will cover it. `subscribed` is the latest
    /// [`Effects::subscribe`], read after the update's state was published.
    pub fn publish<U>(&self, subscribed: bool, update: U) -> Option<U> {
        (subscribed && !self.gap).then_some(update)
    }

    /// Records that changes were skipped, because an update did not fit in the queue or a database
    /// snapshot replaced the state.
    pub fn mark_gap(&mut self) {
        self.gap = true;
    }

    /// Returns whether changes were skipped and the `WatchService` has not yet been sent the
    /// [`Feed::take_gap`] update that recovers them.
    pub fn has_gap(&self) -> bool {
        self.gap
    }

    /// Returns an update that makes the watch hub read the skipped changes from history, or `None`
    /// if none were skipped. `applied` must already be published.
    pub fn take_gap(&mut self, applied: &Applied) -> Option<Update> {
        if !self.gap {
            return None;
        }

        self.gap = false;
        Some(Update::without_changes(applied))
    }
}

/// A client's request on a watch stream.
#[derive(Debug)]
pub struct StreamRequest<P> {
    pub stream: StreamId,
    pub principal: Principal,
    pub request: pb::WatchRequest,
    /// The error with which to refuse a new watcher, such as that of a limit.
    pub admitted: Result<(), api::Error>,
    /// A guard that is dropped when the request has been handled. The runtime uses it to limit the
    /// number of requests that wait for the watch hub to catch up with the published revision.
    pub permit: P,
}

/// An input to the [`WatchService`].
#[derive(Debug)]
pub enum Input<P> {
    Open(StreamId),
    Request(Box<StreamRequest<P>>),
    Close(StreamId),
    Update(Update),
    /// The result of an [`Effect::ReadHistory`].
    History(HistoryResult),
    /// The transport took `n` responses out of the stream's outbox, which frees capacity for that
    /// many more.
    Credit {
        stream: StreamId,
        n: usize,
    },
    /// The bytes of unread events that all streams may hold, or `None` unless memory is short.
    /// Repeat this input regularly. With a limit, it visits every stream.
    BacklogLimit(Option<usize>),
    /// The bytes of memory that are free. See [`Hub::set_hold_limit`].
    FreeMemory(usize),
    /// Sends the progress notifications that are due.
    Tick,
}

/// The actions that a step requests from the runtime.
#[derive(Debug, Default)]
pub struct Effects {
    /// Whether the [`Feed`] must send updates from now on, if that has changed.
    pub subscribe: Option<bool>,
    /// Streams that must be ended with an error, because their credentials are no longer valid.
    pub revoked: Vec<(StreamId, api::Error)>,
    /// Streams whose connections must be closed, to free their unread events.
    pub evicted: Vec<StreamId>,
    pub hub: Vec<Effect>,
}

/// The state machine that orders and authorizes the inputs of a member's watch hub.
#[derive(Debug)]
pub struct WatchService<P> {
    hub: Hub,
    access: WatchAccess,
    /// The open streams, including revoked ones that the runtime has yet to close.
    streams: BTreeSet<StreamId>,
    /// Whether the previous step opened the first stream and subscribed to the `Feed`. The hub
    /// received no updates before that, so the next step must advance it to the published state.
    just_subscribed: bool,
    /// Requests that wait, in order of arrival, for the hub to reach the given revision.
    barrier: VecDeque<(Revision, Box<StreamRequest<P>>)>,
    /// Since when no events are produced, because too many are unread.
    paused_since_ms: Option<u64>,
    /// The history read that waits for the end of the pause.
    held_read: Option<HistoryJob>,
    progress_interval_ms: u64,
    /// State of the xorshift generator behind [`Self::next_jitter_ms`].
    jitter: u64,
}

impl<P> WatchService<P> {
    /// Creates a service without watch streams. It subscribes to the `Feed` when the first stream
    /// opens.
    ///
    /// # Panics
    /// Panics if `config.outbox_max` is 0.
    pub fn new(config: Config) -> WatchService<P> {
        WatchService {
            hub: Hub::new(config),
            access: WatchAccess::default(),
            streams: BTreeSet::new(),
            just_subscribed: false,
            barrier: VecDeque::new(),
            paused_since_ms: None,
            held_read: None,
            progress_interval_ms: config.progress_interval_ms,
            jitter: 0x9e37_79b9_7f4a_7c15,
        }
    }

    /// Returns the hub, for its statistics.
    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// Handles one input. `applied` is the published state, which must be loaded after `input` was
    /// received and after any earlier [`Effects::subscribe`] was carried out.
    pub fn step(&mut self, now_ms: u64, applied: &Applied, input: Input<P>, out: &mut Effects) {
        self.review_access(applied, out);

        if self.just_subscribed {
            self.just_subscribed = false;
            self.hub.handle(Update::without_changes(applied).into_hub_input(), &mut out.hub);
        }

        match input {
            Input::Open(stream) => self.open(now_ms, stream, out),
            Input::Request(request) => self.barrier.push_back((applied.revision(), request)),
            Input::Close(stream) => self.close(stream, out),
            Input::Update(mut update) => {
                if self.paused_since_ms.is_some() {
                    update.changes = None;
                }
                self.hub.handle(update.into_hub_input(), &mut out.hub);
            }
            Input::BacklogLimit(limit) => self.limit_backlog(now_ms, limit, out),
            Input::FreeMemory(bytes) => self.hub.set_hold_limit(bytes.min(HELD_BYTES_MAX)),
            Input::History(result) => self.hub.handle(HubInput::HistoryRead(result), &mut out.hub),
            Input::Credit { stream, n } => {
                self.hub.handle(HubInput::Credit { stream, n }, &mut out.hub)
            }
            Input::Tick => self.hub.handle(HubInput::Tick { now_ms }, &mut out.hub),
        }

        while let Some((_, request)) = self.pop_ready() {
            self.handle_request(*request, applied, out);
        }
        self.hold_history_read(out);
    }

    /// Starts or ends a pause, and evicts the largest backlogs if it has lasted too long.
    fn limit_backlog(&mut self, now_ms: u64, limit: Option<usize>, out: &mut Effects) {
        let mut backlogs = if limit.is_some() { self.hub.backlogs() } else { Vec::new() };
        let mut total: usize = backlogs.iter().map(|(bytes, _)| bytes).sum();
        let Some(limit) = limit.filter(|limit| total > *limit) else {
            self.paused_since_ms = None;
            return;
        };

        let since_ms = *self.paused_since_ms.get_or_insert(now_ms);
        if now_ms < since_ms + PAUSE_MAX_MS {
            return;
        }

        self.paused_since_ms = Some(now_ms);
        backlogs.sort_unstable();
        while total > limit / 2
            && let Some((bytes, stream)) = backlogs.pop()
        {
            out.evicted.push(stream);
            total -= bytes;
        }
    }

    /// Holds back the hub's history read during a pause, and starts it afterward.
    fn hold_history_read(&mut self, out: &mut Effects) {
        if self.paused_since_ms.is_none() {
            out.hub.extend(self.held_read.take().map(|job| Effect::ReadHistory { job }));
            return;
        }

        // The hub requests one read at a time.
        let is_read = |effect: &mut Effect| matches!(effect, Effect::ReadHistory { .. });
        if let Some(Effect::ReadHistory { job }) = out.hub.extract_if(.., is_read).next() {
            self.held_read = Some(job);
        }
    }

    /// Ends the watchers and streams that have lost their access in `applied`.
    fn review_access(&mut self, applied: &Applied, out: &mut Effects) {
        if failpoint::mutant!("watchAccessNotReviewed") {
            return;
        }

        let revoked = self.access.review(applied.auth(), &mut self.hub, &mut out.hub);
        out.revoked.extend(revoked);
    }

    fn open(&mut self, now_ms: u64, stream: StreamId, out: &mut Effects) {
        if self.streams.is_empty() {
            out.subscribe = Some(true);
            self.just_subscribed = true;
        }
        self.streams.insert(stream);

        let jitter_ms = self.next_jitter_ms();
        self.hub.handle(HubInput::Open { stream, now_ms, jitter_ms }, &mut out.hub);
    }

    fn close(&mut self, stream: StreamId, out: &mut Effects) {
        let was_open = self.streams.remove(&stream);
        if was_open && self.streams.is_empty() {
            out.subscribe = Some(false);
        }

        self.barrier.retain(|(_, request)| request.stream != stream);
        self.access.closed(stream);
        self.hub.handle(HubInput::Close { stream }, &mut out.hub);
    }

    /// Removes the oldest waiting request if the hub has reached its revision.
    fn pop_ready(&mut self) -> Option<(Revision, Box<StreamRequest<P>>)> {
        if failpoint::mutant!("watchBarrierSkipped") {
            return self.barrier.pop_front();
        }
        self.barrier.pop_front_if(|(revision, _)| *revision <= self.hub.revision())
    }

    fn handle_request(&mut self, request: StreamRequest<P>, applied: &Applied, out: &mut Effects) {
        let StreamRequest { stream, principal, request, admitted, .. } = request;

        let mut permitted = Ok(());
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
            permitted = access::check_watch(&principal, create, applied).and(admitted);
            if permitted.is_ok() {
                self.access.permitted(stream, &principal);
            }
        }

        self.hub.set_rewound(applied.is_rewound());
        self.hub.handle(HubInput::Request { stream, request, permitted }, &mut out.hub);
    }

    /// Returns a pseudo-random offset of up to a tenth of the progress interval, so that streams do
    /// not all send progress notifications at once.
    fn next_jitter_ms(&mut self) -> u64 {
        self.jitter ^= self.jitter << 13;
        self.jitter ^= self.jitter >> 7;
        self.jitter ^= self.jitter << 17;
        self.jitter % (self.progress_interval_ms / 10).max(1)
    }
}
