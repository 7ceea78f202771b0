//! One client's watch stream on the gRPC proxy: its watch IDs and the outbox that its watchers share.

use super::hub::{Range, Watcher, Watches};
use api::pb::etcdserverpb as pb;
use parking_lot::Mutex;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::sync::{Notify, mpsc};
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;

/// Maximum number of responses queued for a client, as in Go etcd. A watcher that finds the outbox full leaves its group.
const RESPONSES_MAX: usize = 1024;
/// Maximum total size in bytes of the responses queued for a client.
const BYTES_MAX: usize = 16 << 20;
/// Maximum number of server-canceled watch IDs that a stream keeps reserved.
const ENDED_MAX: usize = 4096;
/// The watch ID of responses to a failed create request and of stream-wide responses (clientv3 `InvalidWatchID`).
const NO_WATCHER: i64 = -1;

/// The queue of responses for one client, and the state of its watchers.
#[derive(Debug)]
pub struct Outbox {
    watches: Arc<Watches>,
    out: mpsc::Sender<Result<pb::WatchResponse, Status>>,
    bytes: AtomicUsize,
    /// Notified whenever a response is dequeued.
    taken: Notify,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    watchers: HashMap<i64, Range>,
    next_id: i64,
    /// Watchers that the cluster canceled. Their IDs stay reserved until the client cancels them too.
    ended: HashSet<i64>,
    /// Watchers that found the outbox full. They restart once it has drained.
    aside: Vec<(Range, Watcher)>,
    /// Whether a task is already waiting for the outbox to drain.
    is_waiting: bool,
    /// Cancel responses that did not fit in the outbox.
    ends: Vec<pb::WatchResponse>,
    /// The error that closes the stream, if it did not fit in the outbox.
    failure: Option<Status>,
    progress: Option<Progress>,
    /// The response header with the highest revision sent so far.
    header: Option<pb::ResponseHeader>,
}

/// A pending watch progress request.
#[derive(Debug)]
struct Progress {
    waiting: HashSet<i64>,
    /// Lowest revision reported so far. Every watcher that has reported has received all events up to it.
    floor: i64,
}

/// The result of queuing a response in the outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offered {
    Taken,
    Full,
    /// The client has disconnected, or the watcher was canceled.
    Gone,
}

impl Outbox {
    /// Returns whether the stream has an active watcher with this ID.
    pub fn has(&self, id: i64) -> bool {
        self.inner.lock().watchers.contains_key(&id)
    }

    /// Queues a watcher's response if the outbox has capacity.
    pub fn offer(&self, response: pb::WatchResponse) -> Offered {
        self.offer_all(response.watch_id, vec![response])
    }

    /// Queues all fragments of a watcher's response, or none of them.
    pub fn offer_all(&self, id: i64, pieces: Vec<pb::WatchResponse>) -> Offered {
        let mut inner = self.inner.lock();
        if !inner.watchers.contains_key(&id) {
            return Offered::Gone;
        }
        // An empty outbox accepts a response of any size.
        if self.out.capacity() < pieces.len() && self.out.capacity() < RESPONSES_MAX {
            return Offered::Full;
        }
        for (n, piece) in pieces.into_iter().enumerate() {
            match self.push(&mut inner, piece, n == 0) {
                Offered::Taken => {}
                refused => return refused,
            }
        }
        Offered::Taken
    }

    /// Queues one response. The byte limit applies only if `is_bounded` is set.
    fn push(&self, inner: &mut Inner, response: pb::WatchResponse, is_bounded: bool) -> Offered {
        let size = response.encoded_len();
        let queued = self.bytes.load(Ordering::Relaxed);
        if is_bounded && queued > 0 && queued + size > BYTES_MAX {
            return Offered::Full;
        }
        let header = response.header;
        self.bytes.fetch_add(size, Ordering::Relaxed);
        match self.out.try_send(Ok(response)) {
            Ok(()) => {
                // Keep the highest revision, because a response for a compacted watch has none in its header.
                let newest = |known: &pb::ResponseHeader| header.as_ref().is_none_or(|h| h.revision < known.revision);
                if !inner.header.as_ref().is_some_and(newest) {
                    inner.header = header;
                }
                Offered::Taken
            }
            Err(refused) => {
                self.bytes.fetch_sub(size, Ordering::Relaxed);
                match refused {
                    mpsc::error::TrySendError::Full(_) => Offered::Full,
                    mpsc::error::TrySendError::Closed(_) => Offered::Gone,
                }
            }
        }
    }

    /// Parks a watcher that found the outbox full, to restart it once the outbox drains.
    pub fn set_aside(self: &Arc<Self>, range: Range, watcher: Watcher) {
        let mut inner = self.inner.lock();
        if inner.watchers.contains_key(&watcher.id) {
            inner.aside.push((range, watcher));
            self.wait_for_room(&mut inner);
        }
    }

    fn wait_for_room(self: &Arc<Self>, inner: &mut Inner) {
        if !std::mem::replace(&mut inner.is_waiting, true) {
            tokio::spawn(self.clone().resume());
        }
    }

    /// Removes a watcher and queues its final response.
    pub fn end_with(self: &Arc<Self>, id: i64, response: pb::WatchResponse) {
        let mut inner = self.inner.lock();
        if inner.watchers.remove(&id).is_none() {
            return;
        }
        if response.watch_id == id && inner.ended.len() < ENDED_MAX {
            inner.ended.insert(id);
        }
        self.say(&mut inner, response);
        self.settle(&mut inner, id, None);
    }

    /// Queues a response that must not be dropped, deferring it if the outbox is full.
    fn say(self: &Arc<Self>, inner: &mut Inner, response: pb::WatchResponse) {
        if !inner.ends.is_empty() || self.push(inner, response.clone(), true) == Offered::Full {
            inner.ends.push(response);
            self.wait_for_room(inner);
        }
    }

    /// Closes the stream with an error.
    pub fn fail(self: &Arc<Self>, status: Status) {
        if let Err(mpsc::error::TrySendError::Full(Err(status))) = self.out.try_send(Err(status)) {
            let mut inner = self.inner.lock();
            inner.failure = Some(status);
            self.wait_for_room(&mut inner);
        }
    }

    /// Returns whether a pending progress request is waiting for this watcher.
    pub fn awaits_progress_of(&self, id: i64) -> bool {
        self.inner.lock().progress.as_ref().is_some_and(|progress| progress.waiting.contains(&id))
    }

    /// Records that a watcher has received all events up to the header's revision.
    pub fn note_progress(&self, id: i64, header: Option<&pb::ResponseHeader>) {
        self.settle(&mut self.inner.lock(), id, header);
    }

    fn settle(&self, inner: &mut Inner, id: i64, header: Option<&pb::ResponseHeader>) {
        let Some(progress) = &mut inner.progress else { return };
        if !progress.waiting.remove(&id) {
            return;
        }
        if let Some(header) = header {
            progress.floor = progress.floor.min(header.revision);
        }
        if !progress.waiting.is_empty() {
            return;
        }
        let floor = progress.floor;
        inner.progress = None;
        let header = header.copied().or(inner.header);
        if let Some(header) = header.filter(|_| floor < i64::MAX) {
            let header = pb::ResponseHeader { revision: floor, ..header };
            // The notification is dropped if the outbox is full. The client can request progress again.
            let told = pb::WatchResponse { header: Some(header), watch_id: NO_WATCHER, ..Default::default() };
            self.push(inner, told, true);
        }
    }

    /// Returns whether the outbox is at most half full, by both count and bytes.
    fn has_room(&self) -> bool {
        self.out.capacity() >= RESPONSES_MAX / 2 && self.bytes.load(Ordering::Relaxed) <= BYTES_MAX / 2
    }

    /// Waits until the outbox drains or closes, then sends deferred responses and restarts the parked watchers.
    async fn resume(self: Arc<Self>) {
        loop {
            let mut taken = std::pin::pin!(self.taken.notified());
            taken.as_mut().enable();
            if self.has_room() || self.out.is_closed() {
                break;
            }
            taken.await;
        }
        let mut inner = self.inner.lock();
        inner.is_waiting = false;
        let ends = std::mem::take(&mut inner.ends);
        ends.into_iter().for_each(|end| self.say(&mut inner, end));
        let (failure, aside) = (inner.failure.take(), std::mem::take(&mut inner.aside));
        drop(inner);
        if let Some(status) = failure {
            self.fail(status);
        }
        aside.into_iter().for_each(|(range, watcher)| self.watches.begin(&range, watcher));
    }
}

/// The auth token and leader requirement of a client's watch stream.
#[derive(Clone, Debug)]
pub struct Terms {
    pub token: Option<String>,
    pub leader_required: bool,
}

/// Spawns a task that handles a watch stream's requests, and returns the response stream.
pub fn serve(
    watches: &Arc<Watches>,
    terms: Terms,
    account: rpc::Account,
    requests: tonic::Streaming<pb::WatchRequest>,
) -> Responses {
    let (out, responses) = mpsc::channel(RESPONSES_MAX);
    let outbox = Outbox {
        watches: watches.clone(),
        out,
        bytes: AtomicUsize::new(0),
        taken: Notify::new(),
        inner: Mutex::default(),
    };
    let outbox = Arc::new(outbox);
    let asked = Asked { outbox: outbox.clone(), terms, account };
    let taking = tokio::spawn(asked.take(requests)).abort_handle();
    Responses { responses, outbox, taking }
}

/// Handles the requests of one watch stream.
struct Asked {
    outbox: Arc<Outbox>,
    terms: Terms,
    account: rpc::Account,
}

impl Asked {
    async fn take(self, mut requests: tonic::Streaming<pb::WatchRequest>) {
        loop {
            let request = match requests.next().await {
                Some(Ok(request)) => request,
                Some(Err(status)) => return self.outbox.fail(status),
                // The client half-closed the stream. Its watchers keep running, as they do on a member.
                None => return,
            };
            match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => {
                    // The watcher keeps the token, and the proxy may open a stream of its own with the same keys and token.
                    let token = self.terms.token.as_ref().map_or(0, String::len);
                    match self.account.charge(3 * (rpc::watcher_footprint(&request) + token)) {
                        Ok(charge) => self.create(request, charge).await,
                        Err(status) => return self.outbox.fail(status),
                    }
                }
                Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id).await,
                Some(RequestUnion::ProgressRequest(_)) => self.progress(),
                // Ignore empty requests, as a member does.
                None => {}
            }
        }
    }

    /// Queues a response, waiting for capacity. This applies backpressure to a client that does not read.
    async fn reply(&self, response: pb::WatchResponse) {
        self.outbox.bytes.fetch_add(response.encoded_len(), Ordering::Relaxed);
        // Sending fails only if the client has disconnected.
        drop(self.outbox.out.send(Ok(response)).await);
    }

    async fn refuse(&self, reason: &str) {
        let header = self.outbox.inner.lock().header.unwrap_or_default();
        let told = pb::WatchResponse {
            header: Some(header),
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        };
        self.reply(told).await;
    }

    async fn create(&self, request: pb::WatchCreateRequest, charge: rpc::Charge) {
        let range = range_of(&request, &self.terms);
        let Some(id) = self.outbox.inner.lock().register(request.watch_id, &range) else {
            return self.refuse("mvcc: duplicate watch ID provided on the WatchStream").await;
        };
        let watcher = Watcher {
            outbox: self.outbox.clone(),
            id,
            next: request.start_revision,
            created: false,
            wants_progress: request.progress_notify,
            takes_fragments: request.fragment,
            filters: request.filters,
            _charge: Arc::new(charge),
        };
        self.outbox.watches.begin(&range, watcher);
    }

    async fn cancel(&self, id: i64) {
        let (range, was_ended, header) = {
            let mut inner = self.outbox.inner.lock();
            let (range, was_ended) = (inner.watchers.remove(&id), inner.ended.remove(&id));
            inner.aside.retain(|(_, watcher)| watcher.id != id);
            self.outbox.settle(&mut inner, id, None);
            (range, was_ended, inner.header)
        };
        match range {
            Some(range) => self.outbox.watches.end(&range, &self.outbox, id),
            None if was_ended => {}
            None => return,
        }
        let header = Some(header.unwrap_or_default());
        self.reply(pb::WatchResponse { header, watch_id: id, canceled: true, ..Default::default() }).await;
    }

    /// Requests progress for every watcher of the stream. The response carries the revision of the slowest one.
    fn progress(&self) {
        let watchers = {
            let mut inner = self.outbox.inner.lock();
            let waiting: HashSet<i64> = inner.watchers.keys().copied().collect();
            inner.progress = (!waiting.is_empty()).then_some(Progress { waiting, floor: i64::MAX });
            inner.watchers.clone()
        };
        for (id, range) in watchers {
            self.outbox.watches.ask_progress(&range, &self.outbox, id);
        }
    }
}

fn range_of(request: &pb::WatchCreateRequest, terms: &Terms) -> Range {
    let Terms { token, leader_required } = terms.clone();
    Range { key: request.key.clone(), end: request.range_end.clone(), prev_kv: request.prev_kv, leader_required, token }
}

impl Inner {
    fn is_taken(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.ended.contains(&id)
    }

    /// Registers a watcher under the requested ID, or the next free ID if that is 0. Returns `None` if the ID is in use.
    fn register(&mut self, wanted: i64, range: &Range) -> Option<i64> {
        let id = match wanted {
            0 => {
                while self.is_taken(self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            wanted if self.is_taken(wanted) => return None,
            wanted => wanted,
        };
        self.watchers.insert(id, range.clone());
        Some(id)
    }
}

/// The response side of a watch stream. Dropping it cancels all of the stream's watchers.
#[derive(Debug)]
pub struct Responses {
    responses: mpsc::Receiver<Result<pb::WatchResponse, Status>>,
    outbox: Arc<Outbox>,
    taking: tokio::task::AbortHandle,
}

impl Stream for Responses {
    type Item = Result<pb::WatchResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let taken = this.responses.poll_recv(cx);
        if let Poll::Ready(Some(response)) = &taken {
            if let Ok(response) = response {
                this.outbox.bytes.fetch_sub(response.encoded_len(), Ordering::Relaxed);
            }
            this.outbox.taken.notify_waiters();
        }
        taken
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.taking.abort();
        self.responses.close();
        self.outbox.taken.notify_waiters();
        let watchers = {
            let mut inner = self.outbox.inner.lock();
            inner.aside.clear();
            std::mem::take(&mut inner.watchers)
        };
        for (id, range) in watchers {
            self.outbox.watches.end(&range, &self.outbox, id);
        }
    }
}
