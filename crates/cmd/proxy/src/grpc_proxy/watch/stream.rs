//! One client's watch stream on the gRPC proxy: its watch IDs and the outbox that its watchers
//! share.

use super::events::Filter;
use super::hub::{WatchKey, WatchProxy, Watcher};
use super::progress::Progress;
use crate::grpc_proxy::kv::Kv;
use crate::grpc_proxy::memory::MESSAGE_OVERHEAD;
use crate::grpc_proxy::response::Outgoing;
use api::pb::etcdserverpb as pb;
use grpc::{Account, Charge, Owner, RequestReader};
use parking_lot::Mutex;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;
use tokio_stream::Stream;
use tonic::Status;

/// Maximum number of responses queued for a client, as in Go etcd. A watcher that finds the queue
/// full is detached from its upstream watch and restarted when the queue has drained.
const RESPONSES_MAX: usize = 1024;
/// Maximum number of IDs that a client's stream remembers for watches that the cluster canceled.
/// Such an ID is not reused until the client cancels the watch too.
const ENDED_MAX: usize = 4096;
/// The watch ID of responses to a failed create request and of stream-wide responses (clientv3
/// `InvalidWatchID`).
const INVALID_WATCH_ID: i64 = -1;
/// Maximum number of [rounds](super::progress) for a progress request, which bounds its cost.
const PROGRESS_ROUNDS: usize = 8;
/// How often to repeat an upstream progress request, which a member ignores while the watch is
/// unsynced. Go etcd syncs watchers at this interval.
const PROGRESS_RESEND_INTERVAL: Duration = Duration::from_millis(100);
/// How long a progress request waits for watchers that are behind or start in the future. It then
/// gets no response, as from a member.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The queue of responses for one client, and the state of its watchers.
#[derive(Debug)]
pub struct Outbox {
    watches: Arc<WatchProxy>,
    /// The client's connection.
    pub owner: Owner,
    /// The memory of the stream's watchers and queue entries. Events are counted separately.
    pub account: Account,
    out: mpsc::Sender<Result<Box<Entry>, Status>>,
    bytes: AtomicUsize,
    /// Notified whenever a response leaves the queue for the client, to wake the task that waits
    /// for free capacity.
    dequeued: Notify,
    /// Notified when the cluster has accepted or refused the watcher that is being created.
    pub creation_done: Notify,
    /// Notified when all watchers have reported their progress.
    round_done: Notify,
    inner: Mutex<Inner>,
}

/// A queued response. It is boxed because even an empty channel allocates 32 slots.
#[derive(Debug)]
struct Entry {
    response: Outgoing<pb::WatchResponse>,
    _charge: Charge,
}

#[derive(Debug, Default)]
struct Inner {
    watchers: HashMap<i64, WatchKey>,
    next_id: i64,
    /// Watchers that the cluster canceled. Their IDs stay reserved until the client cancels them
    /// too.
    ended: HashSet<i64>,
    /// Watchers that are paused because the client's response queue was full. They resume from
    /// their next revision once it has drained.
    victims: Vec<(WatchKey, Watcher)>,
    /// Whether an `Outbox::resume` task is already waiting for the client's response queue to
    /// drain, so that only one is spawned.
    is_waiting: bool,
    /// Cancellations and rejections of create requests that did not fit in the client's response
    /// queue. They are sent once it has drained.
    deferred: Vec<Entry>,
    /// The error with which to close the client's stream, held here until the full response queue
    /// has drained.
    failure: Option<Status>,
    progress: Progress,
    /// The response header with the highest revision seen so far. It is reused for responses that
    /// the proxy generates itself, such as cancel confirmations.
    header: Option<pb::ResponseHeader>,
}

/// The result of queuing a response in the outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferResult {
    Queued,
    Full,
    /// The client has disconnected, or the watcher was canceled.
    Closed,
}

impl Outbox {
    /// Returns whether the stream has an active watcher with this ID.
    pub fn contains(&self, id: i64) -> bool {
        self.inner.lock().watchers.contains_key(&id)
    }

    /// Queues the response that confirms a watcher's creation, if the outbox has capacity.
    pub fn offer_created(&self, response: pb::WatchResponse, start_revision: i64) -> OfferResult {
        let id = response.watch_id;
        let revision = response.header.map_or(0, |header| header.revision);

        let mut inner = self.inner.lock();
        if !inner.watchers.contains_key(&id) {
            return OfferResult::Closed;
        }

        let result = self.push(&mut inner, response.into(), true);
        if result == OfferResult::Queued {
            inner.progress.add(id, start_revision, revision);
        }
        result
    }

    /// Queues all fragments of a response that brings a watcher to `revision`, or none of them.
    pub fn offer_all(
        &self,
        id: i64,
        revision: i64,
        fragments: Vec<Outgoing<pb::WatchResponse>>,
    ) -> OfferResult {
        let mut inner = self.inner.lock();
        if !inner.watchers.contains_key(&id) {
            return OfferResult::Closed;
        }

        // Refuse the response if its fragments do not all fit in the queue. Skip this check for an
        // empty queue, because waiting could not free more space.
        let free_slots = self.out.capacity();
        if free_slots < fragments.len() && free_slots < RESPONSES_MAX {
            return OfferResult::Full;
        }

        for (n, fragment) in fragments.into_iter().enumerate() {
            let is_first = n == 0;
            match self.push(&mut inner, fragment, is_first) {
                OfferResult::Queued => inner.progress.record_sent(revision),
                refused => return refused,
            }
        }
        inner.progress.advance(id, revision);
        OfferResult::Queued
    }

    /// Queues one response for the client without waiting. Returns `Full` if the queue holds
    /// `RESPONSES_MAX` responses or, when `is_bounded` is set, would exceed its size limit.
    fn push(
        &self,
        inner: &mut Inner,
        response: Outgoing<pb::WatchResponse>,
        is_bounded: bool,
    ) -> OfferResult {
        let size = response.encoded_len();
        let queued_bytes = self.bytes.load(Ordering::Relaxed);
        if is_bounded && queued_bytes > 0 && queued_bytes + size > self.watches.queue_bytes {
            return OfferResult::Full;
        }

        let header = response.message.header;
        let Some(entry) = self.new_entry(response) else { return OfferResult::Closed };

        self.bytes.fetch_add(size, Ordering::Relaxed);
        if let Err(refused) = self.out.try_send(Ok(Box::new(entry))) {
            self.bytes.fetch_sub(size, Ordering::Relaxed);
            return match refused {
                mpsc::error::TrySendError::Full(_) => OfferResult::Full,
                mpsc::error::TrySendError::Closed(_) => OfferResult::Closed,
            };
        }

        if let Some(header) = header {
            inner.record_header(header);
        }
        OfferResult::Queued
    }

    /// Charges for a queue entry. If the budget is exhausted, closes the connection and returns
    /// `None`, because an error would only wait behind the responses that the client does not read.
    fn new_entry(&self, response: Outgoing<pb::WatchResponse>) -> Option<Entry> {
        let Ok(charge) = self.account.charge(MESSAGE_OVERHEAD) else {
            self.owner.evict();
            return None;
        };
        Some(Entry { response, _charge: charge })
    }

    /// Parks a watcher that found the outbox full, to restart it once the outbox drains.
    pub fn add_victim(self: &Arc<Self>, range: WatchKey, watcher: Watcher) {
        let mut inner = self.inner.lock();
        if inner.watchers.contains_key(&watcher.id) {
            inner.victims.push((range, watcher));
            self.schedule_resume(&mut inner);
        }
    }

    fn schedule_resume(self: &Arc<Self>, inner: &mut Inner) {
        if !inner.is_waiting {
            inner.is_waiting = true;
            tokio::spawn(self.clone().resume());
        }
    }

    /// Removes a watcher and queues its final response.
    pub fn end_with(self: &Arc<Self>, id: i64, response: pb::WatchResponse) {
        let mut inner = self.inner.lock();
        let was_active = inner.watchers.remove(&id).is_some();
        if !was_active {
            return;
        }
        if response.watch_id == id && inner.ended.len() < ENDED_MAX {
            inner.ended.insert(id);
        }

        self.push_or_defer(&mut inner, response);
        inner.progress.remove(id);
    }

    /// Queues a response that must not be dropped, deferring it if the outbox is full.
    fn push_or_defer(self: &Arc<Self>, inner: &mut Inner, response: pb::WatchResponse) {
        // Push directly only if nothing is deferred, so that the responses stay in order.
        if inner.deferred.is_empty() {
            let result = self.push(inner, response.clone().into(), false);
            if result != OfferResult::Full {
                return;
            }
        }

        inner.deferred.extend(self.new_entry(response.into()));
        self.schedule_resume(inner);
    }

    /// Closes the stream with an error.
    pub fn fail(self: &Arc<Self>, status: Status) {
        let result = self.out.try_send(Err(status));
        if let Err(mpsc::error::TrySendError::Full(Err(status))) = result {
            let mut inner = self.inner.lock();
            inner.failure = Some(status);
            self.schedule_resume(&mut inner);
        }
    }

    /// Records that a watcher's upstream watch has reported its progress.
    pub fn record_progress(&self, id: i64, header: pb::ResponseHeader) {
        let mut inner = self.inner.lock();
        inner.record_header(header);

        // Respond at once, because the next event could make the round fail.
        if inner.progress.report(id, header.revision) {
            self.respond_to_progress(&mut inner);
            self.round_done.notify_one();
        }
    }

    /// Responds to the progress request, if one revision is correct for all watchers.
    fn respond_to_progress(&self, inner: &mut Inner) {
        if let Some(revision) = inner.progress.common_revision() {
            inner.progress.end_request();
            self.push_progress(inner, INVALID_WATCH_ID, revision);
        }
    }

    /// Queues a progress notification. As on a member, it is dropped if the queue is full.
    fn push_progress(&self, inner: &mut Inner, watch_id: i64, revision: i64) {
        // The client would also apply it to a watcher whose cancellation is deferred.
        if !inner.deferred.is_empty() {
            return;
        }

        let header = Some(pb::ResponseHeader { revision, ..inner.header.unwrap_or_default() });
        let response = pb::WatchResponse { header, watch_id, ..Default::default() };
        self.push(inner, response.into(), true);
        inner.progress.record_sent(revision);
    }

    /// Serves one progress request, and returns `false` if events overtook the reports of every
    /// round. Reports below `last_write` are repeated, because a shared upstream watch may have
    /// been responding to an earlier request.
    async fn serve_progress(self: &Arc<Self>, last_write: i64) -> bool {
        for round in 1..=PROGRESS_ROUNDS {
            // A lagging member may not reach the last write in time.
            let min_revision = if round < PROGRESS_ROUNDS { last_write } else { 0 };
            self.inner.lock().progress.begin_round(min_revision);

            while self.request_missing_reports() {
                let _ = timeout(PROGRESS_RESEND_INTERVAL, self.round_done.notified()).await;
            }

            // The round may also have ended with the cancellation of a watcher.
            let mut inner = self.inner.lock();
            self.respond_to_progress(&mut inner);
            if !inner.progress.is_requested() {
                return true;
            }
        }
        false
    }

    /// Notifies each watcher of its own position. To the users of clientv3, this looks the same as
    /// a stream-wide notification.
    async fn notify_each_watcher(&self) {
        let ids = Vec::from_iter(self.inner.lock().watchers.keys().copied());
        for id in ids {
            // There may be more watchers than the queue holds. Leave half of it for events.
            self.drained().await;

            let mut inner = self.inner.lock();
            if let Some(position) = inner.progress.confirmed_position(id) {
                self.push_progress(&mut inner, id, position);
            }
        }
    }

    /// Requests progress for the watchers that have yet to report. Returns whether there are any.
    fn request_missing_reports(self: &Arc<Self>) -> bool {
        let inner = self.inner.lock();
        let unconfirmed = inner.progress.unconfirmed().iter();
        let ranges: HashSet<WatchKey> =
            unconfirmed.filter_map(|id| inner.watchers.get(id)).cloned().collect();
        drop(inner);

        for range in &ranges {
            self.watches.request_progress(range, self);
        }
        !ranges.is_empty()
    }

    /// Returns whether the client's response queue is at most half full, by both count and bytes,
    /// which is when paused watchers may resume.
    fn has_capacity(&self) -> bool {
        self.out.capacity() >= RESPONSES_MAX / 2
            && self.bytes.load(Ordering::Relaxed) <= self.watches.queue_bytes / 2
    }

    fn has_deferred(&self) -> bool {
        !self.inner.lock().deferred.is_empty()
    }

    /// Queues as many deferred responses as fit.
    fn push_deferred(self: &Arc<Self>, inner: &mut Inner) {
        for entry in std::mem::take(&mut inner.deferred) {
            self.push_or_defer(inner, entry.response.message);
        }
    }

    /// Waits until the client's response queue is half empty or closed.
    async fn drained(&self) {
        loop {
            // Register for the notification before checking, so that no wakeup is missed.
            let mut dequeued = std::pin::pin!(self.dequeued.notified());
            dequeued.as_mut().enable();
            if self.has_capacity() || self.out.is_closed() {
                break;
            }
            dequeued.await;
        }
    }

    /// Waits until the queue has drained. Then queues the responses and the error that did not
    /// fit, and restarts the watchers that were paused.
    async fn resume(self: Arc<Self>) {
        self.drained().await;

        let mut inner = self.inner.lock();
        inner.is_waiting = false;
        self.push_deferred(&mut inner);

        let failure = inner.failure.take();
        let victims = std::mem::take(&mut inner.victims);
        drop(inner);

        if let Some(status) = failure {
            self.fail(status);
        }
        self.restart(victims);
    }

    /// Restarts paused watchers. Those with the same range and next revision share one watch on the
    /// cluster, because each would otherwise fetch its own copy of the response that did not fit.
    fn restart(&self, victims: Vec<(WatchKey, Watcher)>) {
        let mut groups = HashMap::<(WatchKey, i64), Vec<Watcher>>::new();
        for (range, watcher) in victims {
            groups.entry((range, watcher.next_revision)).or_default().push(watcher);
        }

        for ((range, _), watchers) in groups {
            self.watches.add(&range, watchers);
        }
    }
}

/// The auth token and leader requirement of a client's watch stream.
#[derive(Clone)]
pub struct WatchOptions {
    pub token: Option<String>,
    pub leader_required: bool,
}

api::debug_without_secrets!(WatchOptions { leader_required });

/// Spawns a task that handles a watch stream's requests, and returns the response stream.
pub fn serve(
    watches: &Arc<WatchProxy>,
    kv: Arc<Kv>,
    options: WatchOptions,
    owner: &Owner,
    requests: RequestReader,
) -> Responses {
    let (out, responses) = mpsc::channel(RESPONSES_MAX);
    let outbox = Outbox {
        watches: watches.clone(),
        owner: owner.clone(),
        account: Account::new(owner),
        out,
        bytes: AtomicUsize::new(0),
        dequeued: Notify::new(),
        creation_done: Notify::new(),
        round_done: Notify::new(),
        inner: Mutex::default(),
    };
    let outbox = Arc::new(outbox);

    let handler =
        RequestHandler { outbox: outbox.clone(), options, kv, progress_requested: Notify::new() };
    let request_task = tokio::spawn(handler.run(requests)).abort_handle();
    Responses { responses, outbox, request_task }
}

/// Handles the requests of one watch stream.
struct RequestHandler {
    outbox: Arc<Outbox>,
    options: WatchOptions,
    kv: Arc<Kv>,
    progress_requested: Notify,
}

impl RequestHandler {
    async fn run(self, requests: RequestReader) {
        tokio::select! {
            Err(status) = self.handle_all(requests) => self.outbox.fail(status),
            () = self.serve_progress_requests() => {}
        }
    }

    /// Handles requests until the client half-closes the stream. Its watchers then keep running, as
    /// they do on a member.
    async fn handle_all(&self, mut requests: RequestReader) -> Result<(), Status> {
        while let Some(request) = requests.next::<pb::WatchRequest>().await? {
            match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => {
                    self.create(request, &mut requests).await?
                }
                Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
                Some(RequestUnion::ProgressRequest(_)) => self.progress_requested.notify_one(),
                // Ignore empty requests, as a member does.
                None => {}
            }

            // Apply backpressure to a client that does not read the responses to its requests.
            while self.outbox.has_deferred() {
                requests.pause_for(self.outbox.drained()).await?;
                self.outbox.push_deferred(&mut self.outbox.inner.lock());
            }
        }
        Ok(())
    }

    fn reply(&self, response: pb::WatchResponse) {
        self.outbox.push_or_defer(&mut self.outbox.inner.lock(), response);
    }

    fn reject_create(&self, reason: &str) {
        let header = self.outbox.inner.lock().header.unwrap_or_default();
        let response = pb::WatchResponse {
            header: Some(header),
            watch_id: INVALID_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        };
        self.reply(response);
    }

    /// Creates a watcher, and waits until its response is queued, because clients match these
    /// responses to their requests by order.
    ///
    /// Later requests wait for this round trip, however long the cluster is unreachable. They do in
    /// Go etcd too, where `recvLoop` checks permissions with a Range call that has no deadline.
    async fn create(
        &self,
        request: pb::WatchCreateRequest,
        requests: &mut RequestReader,
    ) -> Result<(), Status> {
        // Charge for several copies of the watch's keys and auth token. The watcher keeps them, and
        // so does the watch that the proxy may open on the cluster for it.
        let token_bytes = self.options.token.as_ref().map_or(0, String::len);
        let footprint = 3 * (grpc::watcher_footprint(&request) + token_bytes);
        let charge = self.outbox.account.charge(footprint)?;

        let range = range_of(&request, &self.options);
        let next_id = self.outbox.inner.lock().next_id;
        let registered = self.outbox.inner.lock().register(request.watch_id, &range);
        let Some(id) = registered else {
            self.reject_create("mvcc: duplicate watch ID provided on the WatchStream");
            return Ok(());
        };

        let watcher = Watcher {
            outbox: self.outbox.clone(),
            id,
            start_revision: request.start_revision,
            next_revision: request.start_revision,
            created: false,
            wants_progress: request.progress_notify,
            takes_fragments: request.fragment,
            filter: Filter::of(&request),
            _charge: Arc::new(charge),
        };
        self.outbox.watches.add(&range, vec![watcher]);

        // The reader stops counting the request while it is paused.
        drop(request);
        requests.pause_for(self.outbox.creation_done.notified()).await?;

        // As on a member, a refused request uses up no ID.
        let mut inner = self.outbox.inner.lock();
        if !inner.is_taken(id) {
            inner.next_id = next_id;
        }
        Ok(())
    }

    fn cancel(&self, id: i64) {
        let (range, was_ended, header) = {
            let mut inner = self.outbox.inner.lock();
            let range = inner.watchers.remove(&id);
            let was_ended = inner.ended.remove(&id);
            inner.victims.retain(|(_, watcher)| watcher.id != id);
            inner.progress.remove(id);
            (range, was_ended, inner.header)
        };

        match range {
            Some(range) => self.outbox.watches.remove(&range, &self.outbox, id),
            None if was_ended => {}
            None => return,
        }

        let response = pb::WatchResponse {
            header: Some(header.unwrap_or_default()),
            watch_id: id,
            canceled: true,
            ..Default::default()
        };
        self.reply(response);
    }

    /// Serves progress requests until the stream ends. Those that arrive while one is being served
    /// share the next response.
    async fn serve_progress_requests(&self) {
        loop {
            self.progress_requested.notified().await;

            let serving = self.outbox.serve_progress(self.kv.last_write_revision());
            let has_responded = timeout(PROGRESS_TIMEOUT, serving).await;
            self.outbox.inner.lock().progress.end_request();

            // This has no timeout, because it would cut off the same watchers every time.
            if has_responded == Ok(false) {
                self.outbox.notify_each_watcher().await;
            }
        }
    }
}

fn range_of(request: &pb::WatchCreateRequest, options: &WatchOptions) -> WatchKey {
    let WatchOptions { token, leader_required } = options.clone();
    let mut filters = vec![FilterType::Noput as i32, FilterType::Nodelete as i32];
    filters.retain(|filter| request.progress_notify && request.filters.contains(filter));

    WatchKey {
        key: request.key.clone(),
        end: request.range_end.clone(),
        prev_kv: request.prev_kv,
        filters,
        leader_required,
        token,
    }
}

impl Inner {
    /// Keeps the header with the highest revision rather than the latest header, because the
    /// response that cancels a compacted watch has no revision in its header.
    fn record_header(&mut self, header: pb::ResponseHeader) {
        if self.header.is_none_or(|known| header.revision >= known.revision) {
            self.header = Some(header);
        }
    }

    fn is_taken(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.ended.contains(&id)
    }

    /// Registers a watcher under the requested ID, or the next free ID if that is 0. Returns `None`
    /// if the ID is in use.
    fn register(&mut self, requested: i64, range: &WatchKey) -> Option<i64> {
        let id = match requested {
            0 => {
                while self.is_taken(self.next_id) {
                    self.next_id += 1;
                }
                let free_id = self.next_id;
                self.next_id += 1;
                free_id
            }
            requested if self.is_taken(requested) => return None,
            requested => requested,
        };

        self.watchers.insert(id, range.clone());
        Some(id)
    }
}

/// The response side of a watch stream. Dropping it cancels all of the stream's watchers.
#[derive(Debug)]
pub struct Responses {
    responses: mpsc::Receiver<Result<Box<Entry>, Status>>,
    outbox: Arc<Outbox>,
    request_task: tokio::task::AbortHandle,
}

impl Stream for Responses {
    type Item = Result<Outgoing<pb::WatchResponse>, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let dequeued = this.responses.poll_recv(cx).map_ok(|entry| entry.response);
        if let Poll::Ready(Some(response)) = &dequeued {
            if let Ok(response) = response {
                this.outbox.bytes.fetch_sub(response.encoded_len(), Ordering::Relaxed);
            }
            this.outbox.dequeued.notify_waiters();
        }
        dequeued
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.request_task.abort();
        self.responses.close();
        self.outbox.dequeued.notify_waiters();

        let watchers = {
            let mut inner = self.outbox.inner.lock();
            inner.victims.clear();
            std::mem::take(&mut inner.watchers)
        };

        for (id, range) in watchers {
            self.outbox.watches.remove(&range, &self.outbox, id);
        }
    }
}
