//! The state of the watches that share a gRPC stream. This module does no I/O.
//!
//! ```text
//!    ┌──────────── the stream breaks, or the watch is rewound ──────────┐
//!    ▼                                                                  │
//! Queued ─► (create request sent) ─► Active ────────────────────────────┤
//!    ▲                                 │ too many unread events         └─► Canceled
//!    └────── all have been read ──── Paused
//! ```
//!
//! # Progress
//! An idle watch would resume at an old revision, which may have been compacted. Periodic progress
//! requests, called *checkpoints*, keep that revision recent.
//!
//! A server ignores a progress request if any watch on the stream starts at a future revision. A
//! watch that resumes in an idle cluster does that. Such watches are therefore *rewound*: they are
//! created again at the present revision, and drop the events that precede their own start.
//!
//! # Creation
//! As in clientv3, only one create request is in flight at a time. A rejection has no watch ID, and
//! Go's gRPC proxy ignores the IDs that a client chooses and may respond out of order.

use crate::codec::AnyRequest;
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::Event;
use futures_util::stream::BoxStream;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

/// Time without events after which a watch is advanced by progress that it has not requested.
/// Before version 3.5.13, Go etcd reports progress even to a watch that is still catching up.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The watch ID of a response to a progress request, which applies to the whole stream.
pub const ALL_WATCHES: i64 = -1;

/// Identifies a watch within its [`Watchers`]. Unlike its ID on the server, it never changes.
pub type Key = u64;

pub struct Watchers {
    /// Size in bytes of a watch's unread responses above which it accepts no more.
    unread_bytes_max: usize,
    watchers: BTreeMap<Key, Watcher>,
    next_key: Key,
    link: Option<Link>,
    /// The error that has ended all watches.
    error: Option<Error>,
}

/// The state of one gRPC stream.
struct Link {
    /// Create and cancel requests. Each watch causes one of each per response to a create request.
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    /// Holds one progress request, which also serves all that are made before it is sent.
    progress_requests: mpsc::Sender<pb::WatchRequest>,
    /// Number of progress requests without a response. The server may have ignored them.
    unanswered_progress: u64,
    /// Whether a progress response has arrived since the last checkpoint.
    has_progressed: bool,
    /// The watches to create, each with its start revision.
    queue: VecDeque<(Key, i64)>,
    /// The create request that is in flight.
    creating: Option<Creation>,
    keys_by_id: HashMap<i64, Key>,
    /// The highest revision in any response header.
    revision: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Creation {
    Watch {
        key: Key,
        start_revision: i64,
    },
    /// A watch that is canceled at once, and only serves to learn the server's revision.
    RevisionCheck,
}

struct Watcher {
    /// Its `start_revision` is the first revision that has not been received, or 0 for the present.
    request: pb::WatchCreateRequest,
    state: State,
    /// Whether the reader has been sent the server's confirmation.
    is_confirmed: bool,
    progress: Progress,
    unread: VecDeque<pb::WatchResponse>,
    unread_bytes: usize,
    /// Present while the reader waits for a response.
    waker: Option<Waker>,
}

enum State {
    Queued,
    Active(Active),
    Paused,
    Canceled,
}

/// A watch that exists on the server.
struct Active {
    id: i64,
    /// The start revision that the server was given.
    start_revision: i64,
    /// For a rewound watch, the later revision from which it needs events. Otherwise 0.
    first_new_revision: i64,
    /// The server's revision when it created the watch.
    created_revision: i64,
    /// Number of progress responses that may still arrive for requests that preceded the creation.
    stale_progress: u64,
    /// When the watch was created or last received events.
    active_at: Instant,
    /// The events of a response whose last fragment is missing.
    fragments: Vec<Event>,
}

/// Whether a reader is interested in the responses to progress requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Unwanted,
    Requested,
    /// Until the next checkpoint, later responses are delivered too. The first one may have been
    /// the response to an earlier request.
    Answered,
}

impl Watchers {
    pub fn new(unread_bytes_max: usize) -> Watchers {
        Watchers {
            unread_bytes_max,
            watchers: BTreeMap::new(),
            next_key: 0,
            link: None,
            error: None,
        }
    }

    pub fn add(&mut self, request: pb::WatchCreateRequest) -> Key {
        let key = self.next_key;
        self.next_key += 1;

        let watcher = Watcher {
            // With ID 0, the server chooses one that is unique on the stream.
            request: pb::WatchCreateRequest { watch_id: 0, ..request },
            state: State::Queued,
            is_confirmed: false,
            progress: Progress::Unwanted,
            unread: VecDeque::new(),
            unread_bytes: 0,
            waker: None,
        };
        self.watchers.insert(key, watcher);

        self.restart(key, self.next_revision(key));
        key
    }

    pub fn remove(&mut self, key: Key) {
        self.set_state(key, State::Canceled);
        self.watchers.remove(&key);

        if let Some(link) = &mut self.link {
            link.queue.retain(|(queued, _)| *queued != key);
        }
    }

    pub fn next_revision(&self, key: Key) -> i64 {
        self.watchers[&key].request.start_revision
    }

    /// Returns the key and the next revision of the active watch that is furthest behind.
    pub fn oldest(&self) -> Option<(bytes::Bytes, i64)> {
        let active = self.watchers.values().filter(|w| matches!(w.state, State::Active(_)));
        let oldest = active.map(|watcher| &watcher.request).min_by_key(|r| r.start_revision)?;
        Some((oldest.key.clone(), oldest.start_revision))
    }

    /// Takes the oldest unread response of a watch.
    pub fn poll(
        &mut self,
        key: Key,
        cx: &mut Context<'_>,
    ) -> Poll<Result<pb::WatchResponse, Error>> {
        let watcher = self.watchers.get_mut(&key).expect("a subscription has a watcher");
        if let Some(response) = watcher.unread.pop_front() {
            watcher.unread_bytes -= memory_of(&response);
            return Poll::Ready(Ok(response));
        }
        if let Some(error) = &self.error {
            return Poll::Ready(Err(error.clone()));
        }

        watcher.waker = Some(cx.waker().clone());
        if matches!(watcher.state, State::Paused) {
            self.restart(key, self.next_revision(key));
        }
        Poll::Pending
    }

    /// Returns whether every reader has been polled since it took its last response.
    pub fn are_all_waiting(&self) -> bool {
        self.watchers.values().all(|watcher| watcher.waker.is_some())
    }

    /// Ends all watches with `error`, once their unread responses have been taken.
    pub fn fail(&mut self, error: Error) {
        self.error.get_or_insert(error);
        for watcher in self.watchers.values_mut() {
            watcher.wake();
        }
    }

    pub fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    /// Starts over on a new gRPC stream, and returns the requests to send on it.
    pub fn connect(&mut self) -> BoxStream<'static, AnyRequest> {
        let (requests, request_receiver) = mpsc::unbounded_channel();
        let (progress_requests, progress_receiver) = mpsc::channel(1);

        let queued = self.watchers.iter().filter(|(_, w)| matches!(w.state, State::Queued));
        self.link = Some(Link {
            requests,
            progress_requests,
            unanswered_progress: 0,
            has_progressed: true,
            queue: queued.map(|(key, watcher)| (*key, watcher.request.start_revision)).collect(),
            creating: None,
            keys_by_id: HashMap::new(),
            revision: 0,
        });
        self.create_next();

        let requests = UnboundedReceiverStream::new(request_receiver);
        let requests = requests.merge(ReceiverStream::new(progress_receiver));
        Box::pin(requests.map(|request| Arc::new(request) as AnyRequest))
    }

    /// Forgets the current gRPC stream.
    pub fn disconnect(&mut self) {
        self.link = None;
        for watcher in self.watchers.values_mut() {
            if matches!(watcher.state, State::Active(_)) {
                watcher.state = State::Queued;
            }
        }
    }

    /// Changes the state of a watch, and cancels it on the server if it was active.
    fn set_state(&mut self, key: Key, state: State) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        let previous = std::mem::replace(&mut watcher.state, state);

        if let (State::Active(active), Some(link)) = (previous, &mut self.link) {
            link.cancel(active.id);
        }
    }

    /// Creates a watch on the server, in place of any that it has there.
    fn restart(&mut self, key: Key, start_revision: i64) {
        self.set_state(key, State::Queued);
        if let Some(link) = &mut self.link {
            link.queue.push_back((key, start_revision));
        }
        self.create_next();
    }

    fn create_next(&mut self) {
        let Some(link) = self.link.as_mut().filter(|link| link.creating.is_none()) else { return };
        let Some((key, start_revision)) = link.queue.pop_front() else { return };

        let request =
            pb::WatchCreateRequest { start_revision, ..self.watchers[&key].request.clone() };
        link.creating = Some(Creation::Watch { key, start_revision });
        link.send(RequestUnion::CreateRequest(request));
    }

    pub fn on_response(&mut self, response: pb::WatchResponse) {
        let Some(link) = &mut self.link else { return };
        link.revision = link.revision.max(response.revision());

        if response.created {
            self.on_created(response);
            self.create_next();
        } else if response.watch_id == ALL_WATCHES && response.canceled {
            self.fail(super::cancellation(response));
        } else if response.watch_id == ALL_WATCHES {
            self.on_progress(&response);
        } else if let Some(&key) = link.keys_by_id.get(&response.watch_id) {
            match response.canceled {
                true => self.on_canceled(key, response),
                false => self.on_update(key, response),
            }
        }
    }

    fn on_created(&mut self, response: pb::WatchResponse) {
        let Some(link) = &mut self.link else { return };
        let id = response.watch_id;
        let (key, start_revision) = match link.creating.take() {
            Some(Creation::Watch { key, start_revision }) => (key, start_revision),
            Some(Creation::RevisionCheck) => {
                link.cancel(id);
                return self.rewind_to(response.revision());
            }
            None => return,
        };

        // The watch may have been dropped while the request was in flight.
        let Some(watcher) = self.watchers.get_mut(&key) else { return link.cancel(id) };

        let next_revision = watcher.request.start_revision;
        link.keys_by_id.insert(id, key);
        watcher.state = State::Active(Active {
            id,
            start_revision,
            first_new_revision: if start_revision < next_revision { next_revision } else { 0 },
            created_revision: response.revision(),
            stale_progress: link.unanswered_progress,
            active_at: Instant::now(),
            fragments: Vec::new(),
        });
        if response.canceled {
            return self.on_canceled(key, response);
        }

        if next_revision == 0 {
            watcher.advance_past(response.revision());
        }
        if !watcher.is_confirmed {
            watcher.is_confirmed = true;
            watcher.deliver(response);
        }
        if watcher.progress == Progress::Requested {
            link.request_progress();
        }
    }

    fn on_canceled(&mut self, key: Key, response: pb::WatchResponse) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        let State::Active(active) = &watcher.state else { return };

        // A rewound watch does not need the revisions that it has already received.
        let next_revision = watcher.request.start_revision;
        let is_rewound = active.first_new_revision > 0;
        if is_rewound && (1..=next_revision).contains(&response.compact_revision) {
            return self.restart(key, next_revision);
        }

        watcher.deliver(response);
        self.set_state(key, State::Canceled);
    }

    /// Handles events, or a periodic progress notification for one watch.
    fn on_update(&mut self, key: Key, mut response: pb::WatchResponse) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        let State::Active(active) = &mut watcher.state else { return };
        if watcher.unread_bytes > self.unread_bytes_max {
            return self.set_state(key, State::Paused);
        }

        // Deliver only whole responses, so that a disconnect between fragments loses no events.
        active.active_at = Instant::now();
        active.fragments.append(&mut response.events);
        if response.fragment {
            return;
        }
        response.events = std::mem::take(&mut active.fragments);
        if response.events.is_empty() {
            return watcher.deliver_progress(response);
        }

        response.events.retain(|event| revision_of(event) >= active.first_new_revision);
        if let Some(last) = response.events.last() {
            watcher.request.start_revision = revision_of(last).saturating_add(1);
            watcher.deliver(response);
        }
    }

    /// Handles the response to a progress request.
    fn on_progress(&mut self, response: &pb::WatchResponse) {
        let Some(link) = &mut self.link else { return };
        link.unanswered_progress = link.unanswered_progress.saturating_sub(1);
        link.has_progressed = true;

        for watcher in self.watchers.values_mut() {
            let State::Active(active) = &mut watcher.state else { continue };

            // Go etcd can send an older response after a watch's confirmation. That says nothing
            // about the history that the watch has yet to replay.
            if active.stale_progress > 0 && response.revision() <= active.created_revision {
                active.stale_progress -= 1;
                if watcher.progress == Progress::Requested {
                    link.request_progress();
                }
                continue;
            }

            if watcher.progress == Progress::Unwanted {
                if active.active_at.elapsed() >= IDLE_AFTER {
                    watcher.advance_past(response.revision());
                }
            } else if watcher.unread_bytes <= self.unread_bytes_max {
                watcher.deliver_progress(response.clone());
            }
        }
    }

    pub fn request_progress(&mut self, key: Key) {
        let Some(watcher) = self.watchers.get_mut(&key) else { return };
        watcher.progress = Progress::Requested;

        if let (State::Active(_), Some(link)) = (&watcher.state, &mut self.link) {
            link.request_progress();
        }
    }

    /// Sends another progress request if one is unanswered, and returns whether one is.
    pub fn repeat_progress_request(&mut self) -> bool {
        let is_waiting = |watcher: &Watcher| {
            watcher.progress == Progress::Requested && !matches!(watcher.state, State::Canceled)
        };
        if !self.watchers.values().any(is_waiting) {
            return false;
        }
        self.insist_on_progress();
        true
    }

    /// Starts a checkpoint. Returns whether the server has responded to the previous one.
    pub fn checkpoint(&mut self) -> bool {
        for watcher in self.watchers.values_mut() {
            if watcher.progress == Progress::Answered {
                watcher.progress = Progress::Unwanted;
            }
        }

        self.insist_on_progress();
        self.link.as_mut().is_none_or(|link| std::mem::take(&mut link.has_progressed))
    }

    /// Requests progress, and starts to rewind the watches that may prevent a response.
    fn insist_on_progress(&mut self) {
        if !self.request_progress_of_all() {
            return;
        }
        let Some(link) = &mut self.link else { return };

        // The stream's last revision may be long past. A rewind to it would replace a healthy watch
        // with one whose history has been compacted, so ask for the present first.
        let ahead = self.watchers.values().find(|watcher| watcher.starts_after(link.revision));
        if let (Some(ahead), None) = (ahead, link.creating) {
            let request = pb::WatchCreateRequest { start_revision: 0, ..ahead.request.clone() };
            link.creating = Some(Creation::RevisionCheck);
            link.send(RequestUnion::CreateRequest(request));
        }
    }

    /// Requests progress if any watch is active, and returns whether one is.
    pub fn request_progress_of_all(&mut self) -> bool {
        let Some(link) = self.link.as_mut().filter(|link| !link.keys_by_id.is_empty()) else {
            return false;
        };
        link.request_progress();
        true
    }

    fn rewind_to(&mut self, present: i64) {
        let ahead = self.watchers.iter().filter(|(_, w)| present > 0 && w.starts_after(present));
        let ahead_keys: Vec<Key> = ahead.map(|(key, _)| *key).collect();
        for key in ahead_keys {
            self.restart(key, present);
        }
    }
}

impl Link {
    fn send(&self, request: RequestUnion) {
        // Ignore send errors, because the receiving side reports a broken stream.
        let _ = self.requests.send(pb::WatchRequest { request_union: Some(request) });
    }

    /// Cancels a watch on the server. Go etcd needs that even for one that it has canceled itself.
    fn cancel(&mut self, id: i64) {
        self.keys_by_id.remove(&id);
        if id != ALL_WATCHES {
            self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));
        }
    }

    fn request_progress(&mut self) {
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        let request = pb::WatchRequest { request_union: Some(request) };
        if self.progress_requests.try_send(request).is_ok() {
            self.unanswered_progress += 1;
        }
    }
}

impl Watcher {
    fn starts_after(&self, revision: i64) -> bool {
        matches!(&self.state, State::Active(active) if active.start_revision > revision)
    }

    /// Records that all events up to `revision` have been received.
    fn advance_past(&mut self, revision: i64) {
        let next_revision = &mut self.request.start_revision;
        *next_revision = revision.saturating_add(1).max(*next_revision);
    }

    /// Delivers a progress notification, unless it is behind the watch.
    fn deliver_progress(&mut self, response: pb::WatchResponse) {
        if response.revision() >= self.request.start_revision.saturating_sub(1) {
            if self.progress == Progress::Requested {
                self.progress = Progress::Answered;
            }
            self.advance_past(response.revision());
            self.deliver(response);
        }
    }

    fn deliver(&mut self, mut response: pb::WatchResponse) {
        // Keys and values are slices of a receive buffer. If they may stay unread, copy them, so
        // that they do not retain the large responses of other watches.
        if !self.unread.is_empty()
            && let Ok(copy) =
                pb::WatchResponse::decode(bytes::Bytes::from(response.encode_to_vec()))
        {
            response = copy;
        }

        self.unread_bytes += memory_of(&response);
        self.unread.push_back(response);
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns the approximate memory that a response occupies, in bytes.
fn memory_of(response: &pb::WatchResponse) -> usize {
    size_of_val(response) + size_of_val(&response.events[..]) + response.encoded_len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::mvccpb::KeyValue;

    /// Watchers on a stream whose requests go nowhere.
    fn connected() -> Watchers {
        let mut watchers = Watchers::new(4 << 20);
        std::mem::forget(watchers.connect());
        watchers
    }

    fn response(watch_id: i64, revision: i64) -> pb::WatchResponse {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        pb::WatchResponse { header, watch_id, ..Default::default() }
    }

    fn confirm(watchers: &mut Watchers, id: i64, revision: i64) {
        watchers.on_response(pb::WatchResponse { created: true, ..response(id, revision) });
    }

    /// Adds a watch, and lets the server confirm it at `revision`.
    fn create(watchers: &mut Watchers, start_revision: i64, id: i64, revision: i64) -> Key {
        let key = watchers.add(pb::WatchCreateRequest { start_revision, ..Default::default() });
        confirm(watchers, id, revision);
        assert!(read(watchers, key).unwrap().created);
        key
    }

    fn put(watchers: &mut Watchers, id: i64, mod_revision: i64, value_bytes: usize) {
        let value = vec![0; value_bytes].into();
        let kv = Some(KeyValue { mod_revision, value, ..Default::default() });
        let events = vec![Event { kv, ..Default::default() }];
        watchers.on_response(pb::WatchResponse { events, ..response(id, mod_revision) });
    }

    fn read(watchers: &mut Watchers, key: Key) -> Option<pb::WatchResponse> {
        match watchers.poll(key, &mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => Some(response.unwrap()),
            Poll::Pending => None,
        }
    }

    fn creating(watchers: &Watchers) -> Option<(Key, i64)> {
        match watchers.link.as_ref().unwrap().creating? {
            Creation::Watch { key, start_revision } => Some((key, start_revision)),
            Creation::RevisionCheck => None,
        }
    }

    #[test]
    fn unread_watch_pauses_and_resumes_after_its_last_event() {
        let mut watchers = connected();
        let key = create(&mut watchers, 0, 0, 1);
        for revision in 2..20 {
            put(&mut watchers, 0, revision, 1 << 20);
        }
        watchers.on_response(response(ALL_WATCHES, 20));

        let responses = std::iter::from_fn(|| read(&mut watchers, key));
        assert_eq!(Vec::from_iter(responses.map(|response| response.revision())), [2, 3, 4, 5]);
        assert_eq!(creating(&watchers), Some((key, 6)));
    }

    #[test]
    fn progress_that_was_requested_before_a_watch_existed_does_not_skip_its_history() {
        let mut watchers = connected();
        let first = create(&mut watchers, 0, 0, 10);
        watchers.request_progress(first);
        let replaying = create(&mut watchers, 3, 1, 10);
        watchers.request_progress(replaying);

        watchers.on_response(response(ALL_WATCHES, 10));
        assert_eq!(read(&mut watchers, first).unwrap().revision(), 10);
        assert_eq!(watchers.next_revision(replaying), 3);

        watchers.on_response(response(ALL_WATCHES, 10));
        assert_eq!(watchers.next_revision(replaying), 11);
    }

    #[test]
    fn rewound_watch_repeats_no_event_and_survives_a_compaction_that_it_has_passed() {
        let mut watchers = connected();
        let key = create(&mut watchers, 11, 0, 10);
        watchers.request_progress(key);
        assert!(watchers.repeat_progress_request());
        confirm(&mut watchers, 9, 10);
        assert_eq!(creating(&watchers), Some((key, 10)));

        confirm(&mut watchers, 1, 10);
        put(&mut watchers, 1, 10, 0);
        assert_eq!(read(&mut watchers, key), None);

        let compacted =
            pb::WatchResponse { canceled: true, compact_revision: 11, ..response(1, 11) };
        watchers.on_response(compacted);
        assert_eq!(read(&mut watchers, key), None);
        assert_eq!(creating(&watchers), Some((key, 11)));
    }

    #[test]
    fn watch_is_not_rewound_once_the_server_has_passed_its_start() {
        let mut watchers = connected();
        let key = create(&mut watchers, 11, 0, 10);
        watchers.request_progress(key);

        assert!(watchers.repeat_progress_request());
        confirm(&mut watchers, 1, 900);
        assert!(matches!(watchers.watchers[&key].state, State::Active(Active { id: 0, .. })));
    }

    #[test]
    fn progress_of_a_lagging_member_does_not_answer_a_request() {
        let mut watchers = connected();
        let key = create(&mut watchers, 101, 0, 98);
        watchers.request_progress(key);

        watchers.on_response(response(ALL_WATCHES, 98));
        assert_eq!(read(&mut watchers, key), None);
        assert!(watchers.repeat_progress_request());
    }

    #[test]
    fn checkpoint_silently_advances_only_idle_watches() {
        let mut watchers = connected();
        let idle = create(&mut watchers, 0, 0, 10);
        let replaying = create(&mut watchers, 3, 1, 10);
        if let State::Active(active) = &mut watchers.watchers.get_mut(&idle).unwrap().state {
            active.active_at -= IDLE_AFTER;
        }

        watchers.checkpoint();
        put(&mut watchers, 1, 3, 0);
        watchers.on_response(response(ALL_WATCHES, 20));

        assert_eq!((watchers.next_revision(idle), watchers.next_revision(replaying)), (21, 4));
        assert_eq!(read(&mut watchers, idle), None);
    }

    #[test]
    fn confirmation_of_a_dropped_watch_is_not_given_to_the_next() {
        let mut watchers = connected();
        let dropped = watchers.add(Default::default());
        let next = watchers.add(Default::default());
        watchers.remove(dropped);

        confirm(&mut watchers, 0, 1);
        put(&mut watchers, 0, 2, 0);
        assert_eq!(read(&mut watchers, next), None);
        assert_eq!(creating(&watchers), Some((next, 0)));
    }
}
