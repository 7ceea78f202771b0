//! The watch hub's state machine: handles watch requests and delivers events.

use super::burst::{Burst, Events};
use super::catch_up::{HistoryJob, HistoryResult};
use super::index::Index;
use super::stream::{Held, Stream, StreamId, WatchFilter, Watcher, WatcherId};
use super::unsynced::Unsynced;
use crate::state::Change;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::LaggingWatcher;
use api::{ClusterId, MemberId, Revision, Term};
use bytes::Bytes;
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Configuration and initial state of the watch hub.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    /// The most recently published revision.
    pub revision: Revision,
    pub term: Term,
    /// Maximum request size in bytes. Responses are fragmented at this size plus 512 KiB.
    pub max_request_bytes: usize,
    pub progress_interval_ms: u64,
    /// Maximum number of slots in a stream's outbox, its queue of unread responses. Must be at
    /// least 1. A response takes one slot, and so does a whole [`Burst`] (the same events for
    /// several watchers), because each further watcher needs little memory.
    pub outbox_max: usize,
}

/// An input to the watch hub.
#[derive(Debug)]
pub enum Input {
    Open {
        stream: StreamId,
        now_ms: u64,
        jitter_ms: u64,
    },
    Close {
        stream: StreamId,
    },
    /// A client request on a stream. `permitted` is the authorization result for a create request.
    Request {
        stream: StreamId,
        request: pb::WatchRequest,
        permitted: Result<(), api::Error>,
    },
    /// A batch of entries was applied. `changes` contains all changes since the previous batch.
    Published {
        revision: Revision,
        term: Term,
        changes: Vec<Change>,
    },
    /// Changes were dropped or the store was replaced, so all watchers must catch up from history.
    Gap {
        revision: Revision,
        term: Term,
    },
    HistoryRead(HistoryResult),
    /// The transport took `n` responses out of the stream's outbox.
    Credit {
        stream: StreamId,
        n: usize,
    },
    Tick {
        now_ms: u64,
    },
}

/// An action that the watch hub requests from the runtime.
#[derive(Debug)]
pub enum Effect {
    Send {
        stream: StreamId,
        response: pb::WatchResponse,
    },
    /// Sends the same events to several watchers of a stream: one response each, in a single outbox
    /// slot.
    SendBurst {
        stream: StreamId,
        burst: Burst,
    },
    ReadHistory {
        job: HistoryJob,
    },
}

/// Watch hub statistics for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub streams: usize,
    pub watchers: usize,
    /// Number of unsynced watchers.
    pub slow: usize,
    /// Total number of events sent.
    pub events: u64,
    /// Total number of index nodes visited to match events to watchers, and of streams by ticks.
    pub visits: u64,
}

/// A watcher and the index of a matching event within a change.
type Hit = (WatcherId, usize);

/// Size of the keys and values, in bytes, after which no further event list is built for one
/// revision or history read. Each list is encoded separately, so watchers with overlapping ranges
/// would multiply the memory. The remaining watchers get their events from a later history read.
const LISTS_BYTES_MAX: usize = 16 << 20;

/// The event list built for one watcher, cached for reuse by watchers that match the same events.
#[derive(Debug)]
struct CachedEvents {
    prev_kv: bool,
    /// Indexes of the included events within the change.
    indexes: Vec<usize>,
    events: Arc<Events>,
    /// Size of this list and the earlier ones for the same change; see [`LISTS_BYTES_MAX`].
    built_bytes: usize,
}

/// State shared between watchers while one history read is delivered.
#[derive(Default)]
struct CatchUpState {
    /// The lists, by address, for which each stream's outbox has been charged.
    charged_lists: BTreeSet<(StreamId, *const Events)>,
    /// The bytes of `HistoryResult::changes` for which each stream's outbox has been charged.
    charged_for_changes: BTreeMap<StreamId, usize>,
    /// Event lists built so far, for reuse by other watchers. The key is a watcher's starting
    /// position in `HistoryResult::changes` and its filter. `None` if a required previous value was
    /// not loaded.
    lists: BTreeMap<(usize, WatchFilter), Option<Arc<Events>>>,
    /// Size of those lists, except for the job's own; see [`LISTS_BYTES_MAX`].
    built_bytes: usize,
}

impl CatchUpState {
    /// Returns the bytes of keys and values that `events` adds to the outbox of `stream`.
    ///
    /// The job's own list is a copy. All other lists share the keys and values of `read.changes`,
    /// so together they hold no more than those.
    fn charge(&mut self, stream: StreamId, events: &Arc<Events>, read: &HistoryResult) -> usize {
        let is_new_to_stream = self.charged_lists.insert((stream, Arc::as_ptr(events)));
        if !is_new_to_stream {
            return 0;
        }
        if Arc::ptr_eq(events, &read.events) {
            return events.data_bytes();
        }

        let charged = self.charged_for_changes.entry(stream).or_default();
        let bytes = events.data_bytes().min(read.changes_bytes - *charged);
        *charged += bytes;
        bytes
    }
}

/// The events to deliver to one watcher.
struct Delivery<'a> {
    id: i64,
    events: &'a Arc<Events>,
    /// Whether the watcher requested fragmentation of large responses.
    fragment: bool,
}

/// All streams and watchers of a member.
#[derive(Debug)]
pub struct Hub {
    config: Config,
    pub(super) revision: Revision,
    term: Term,
    streams: BTreeMap<StreamId, Stream>,
    /// All watchers, synced or not.
    index: Index,
    /// The watchers that have requested `prev_kv`.
    prev_index: Index,
    unsynced: Unsynced,
    /// The streams by the end of their progress interval, in milliseconds.
    timers: BTreeSet<(u64, StreamId)>,
    /// The streams that [need every tick](Stream::needs_ticks). The others cost a tick nothing.
    ticking: BTreeSet<StreamId>,
    /// See [`Hub::set_hold_limit`].
    hold_limit: usize,
    /// The streams that may have held events.
    holding: BTreeSet<StreamId>,
    /// See [`Hub::set_rewound`].
    is_rewound: bool,
    reading: bool,
    has_follow_ups: bool,
    watchers: usize,
    events: u64,
    visits: u64,
}

impl Hub {
    /// Creates a hub with no streams.
    ///
    /// # Panics
    /// Panics if `config.outbox_max` is 0.
    pub fn new(config: Config) -> Hub {
        assert!(config.outbox_max >= 1, "an outbox needs at least one slot");

        Hub {
            revision: config.revision,
            term: config.term,
            config,
            streams: BTreeMap::new(),
            index: Index::default(),
            prev_index: Index::default(),
            unsynced: Unsynced::default(),
            timers: BTreeSet::new(),
            ticking: BTreeSet::new(),
            hold_limit: 0,
            holding: BTreeSet::new(),
            is_rewound: false,
            reading: false,
            has_follow_ups: false,
            watchers: 0,
            events: 0,
            visits: 0,
        }
    }

    /// Lets each stream hold `bytes` of new events beyond its outbox. A client that pauses then
    /// stays synced for longer, so that a compaction does not cancel its watchers. With 0, all held
    /// events are dropped, and their watchers read them from history.
    pub fn set_hold_limit(&mut self, bytes: usize) {
        self.hold_limit = bytes;
        if bytes == 0 {
            for stream in std::mem::take(&mut self.holding) {
                self.drop_held(stream);
            }
        }
    }

    /// While `is_rewound`, cancels each new watcher that starts beyond the next revision, as if the
    /// current one had been compacted. Clients react to that by reading their keys again.
    pub fn set_rewound(&mut self, is_rewound: bool) {
        self.is_rewound = is_rewound;
    }

    /// Returns the latest revision published to the hub.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns whether any watcher may be waiting for outbox capacity.
    pub fn is_behind(&self) -> bool {
        self.unsynced.len() > 0 || !self.holding.is_empty()
    }

    /// Returns whether a stream has just requested progress. Ticks then respond to it or notify it
    /// of new revisions, so they should be frequent.
    pub fn has_follow_ups(&self) -> bool {
        self.has_follow_ups
    }

    /// Returns whether all watchers are unsynced and a history read is running, so that no watcher
    /// is waiting for new changes.
    pub fn only_waits_for_history(&self) -> bool {
        self.reading && self.unsynced.len() == self.watchers
    }

    /// Returns whether a watcher of `key` has requested previous values. Unsynced watchers count
    /// too, because they may catch up before the event is delivered.
    pub(super) fn wants_prev(&self, key: &Bytes) -> bool {
        let mut is_wanted = false;
        self.prev_index.find(key, |_| is_wanted = true);
        is_wanted
    }

    /// Returns the bytes of unread events of each stream that has any. Events that streams share
    /// count for each of them.
    pub fn backlogs(&self) -> Vec<(usize, StreamId)> {
        let all = self.streams.iter().map(|(id, stream)| (stream.outbox_bytes, *id));
        all.filter(|(bytes, _)| *bytes > 0).collect()
    }

    /// Returns the current statistics.
    pub fn counts(&self) -> Counts {
        Counts {
            streams: self.streams.len(),
            watchers: self.watchers,
            slow: self.unsynced.len(),
            events: self.events,
            visits: self.visits,
        }
    }

    /// Returns the streams that are furthest behind, each with its slowest watcher. The caller
    /// fills in the client.
    pub fn lagging(&self) -> Vec<(StreamId, LaggingWatcher)> {
        let mut slowest: Vec<_> = self.unsynced.slowest().collect();
        slowest.sort_unstable();
        slowest.truncate(api::usage::ROWS_MAX);

        slowest
            .into_iter()
            .filter_map(|((next, (stream, id)), watchers, is_blocked)| {
                let key = &self.streams.get(&stream)?.watchers.get(&id)?.filter.key;
                let watcher = LaggingWatcher {
                    client: String::new(),
                    key: key.slice_ref(api::usage::shorten(key)),
                    revisions_behind: self.revision.0.saturating_sub(next.0).saturating_add(1),
                    watchers: watchers as u64,
                    is_blocked,
                };
                Some((stream, watcher))
            })
            .collect()
    }

    /// Handles one input and appends the resulting effects to `out`, in order.
    pub fn handle(&mut self, input: Input, out: &mut Vec<Effect>) {
        match input {
            Input::Open { stream, now_ms, jitter_ms } => {
                let interval = self.config.progress_interval_ms.saturating_add(jitter_ms);
                // If the stream ID is being reused, close the old stream first.
                self.close(stream);
                let state = Stream::new(now_ms, interval, self.config.outbox_max);
                self.timers.insert((state.interval_end_ms(), stream));
                self.streams.insert(stream, state);
            }
            Input::Close { stream } => self.close(stream),
            Input::Request { stream, request, permitted } => {
                self.request(stream, request, permitted, out)
            }
            Input::Published { revision, term, changes } => {
                self.publish(revision, term, &changes, out)
            }
            Input::Gap { revision, term } => self.on_gap(revision, term),
            Input::HistoryRead(result) => self.catch_up(&result, out),
            Input::Credit { stream, n } => {
                if let Some(state) = self.streams.get_mut(&stream) {
                    state.dequeue(n);
                    self.unsynced.set_has_capacity(stream, state.has_capacity());
                    self.send_held(stream, out);
                }
            }
            Input::Tick { now_ms } => {
                self.tick(now_ms, out);
                self.retry_progress(out);
                self.ticking.retain(|stream| self.streams[stream].needs_ticks());
            }
        }

        self.read_history(out);
    }

    /// Runs `check` on the key and range end of each watcher of `stream`.
    ///
    /// # Errors
    /// Returns the first error of `check`.
    pub fn check_watchers(
        &self,
        stream: StreamId,
        check: impl Fn(&[u8], &[u8]) -> Result<(), api::Error>,
    ) -> Result<(), api::Error> {
        let Some(state) = self.streams.get(&stream) else { return Ok(()) };
        state
            .watchers
            .values()
            .try_for_each(|watcher| check(&watcher.filter.key, &watcher.filter.end))
    }

    fn header(&self, revision: Revision) -> pb::ResponseHeader {
        let Config { cluster_id, member_id, .. } = self.config;
        pb::ResponseHeader {
            cluster_id: cluster_id.0,
            member_id: member_id.0,
            revision: revision.0,
            raft_term: self.term.0,
        }
    }

    fn send(&mut self, stream: StreamId, response: pb::WatchResponse, out: &mut Vec<Effect>) {
        self.send_counted(stream, response, 0, out);
    }

    /// Queues a response. `bytes` is its memory use, excluding data shared with responses already
    /// in the outbox.
    fn send_counted(
        &mut self,
        stream: StreamId,
        response: pb::WatchResponse,
        bytes: usize,
        out: &mut Vec<Effect>,
    ) {
        let Some(state) = self.streams.get_mut(&stream) else { return };

        state.enqueue(bytes);
        if !state.has_capacity() {
            self.unsynced.set_has_capacity(stream, false);
        }
        out.push(Effect::Send { stream, response });
    }

    // ---- requests ----

    fn request(
        &mut self,
        stream: StreamId,
        request: pb::WatchRequest,
        permitted: Result<(), api::Error>,
        out: &mut Vec<Effect>,
    ) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(r)) => {
                if let Err(reason) = self.create(stream, &r, permitted, out) {
                    let response = pb::WatchResponse {
                        header: Some(self.header(self.revision)),
                        watch_id: -1,
                        created: true,
                        canceled: true,
                        cancel_reason: reason,
                        ..Default::default()
                    };
                    self.send(stream, response, out);
                }
            }
            Some(RequestUnion::CancelRequest(r)) => self.cancel(stream, r.watch_id, out),
            Some(RequestUnion::ProgressRequest(_)) => self.progress(stream, out),
            None => {}
        }
    }

    /// Creates a watcher and confirms it to the client. Returns the cancel reason if it is refused.
    fn create(
        &mut self,
        stream: StreamId,
        r: &pb::WatchCreateRequest,
        permitted: Result<(), api::Error>,
        out: &mut Vec<Effect>,
    ) -> Result<(), String> {
        if r.start_revision < 0 {
            return Err(api::Error::Compacted.to_string());
        }
        permitted.map_err(|e| cancel_reason(&e))?;

        let (key, end) = watched_range(r)?;

        let Some(state) = self.streams.get_mut(&stream) else { return Ok(()) };
        if r.watch_id != 0 && state.is_id_in_use(r.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }

        // Watch ID 0 asks the hub to choose one.
        let id = if r.watch_id == 0 { state.allocate_id() } else { r.watch_id };

        self.index.insert(&key, &end, (stream, id));
        if r.prev_kv {
            self.prev_index.insert(&key, &end, (stream, id));
        }

        self.watchers += 1;
        let watcher = Watcher::new(r, key, end, self.revision);
        if !watcher.synced {
            self.unsynced.insert((watcher.next, (stream, id)));
        }
        state.watchers.insert(id, watcher);

        let header = Some(self.header(self.revision));
        let response =
            pb::WatchResponse { header, watch_id: id, created: true, ..Default::default() };
        self.send(stream, response, out);

        if self.is_rewound && Revision(r.start_revision) > self.revision + 1 {
            self.cancel_compacted((stream, id), self.revision, out);
        }
        Ok(())
    }

    fn cancel(&mut self, stream: StreamId, id: i64, out: &mut Vec<Effect>) {
        let mut is_known = self.remove(stream, id);
        if !is_known && let Some(state) = self.streams.get_mut(&stream) {
            is_known = state.compacted.remove(&id);
        }
        if !is_known {
            return;
        }

        let response = pb::WatchResponse {
            header: Some(self.header(self.revision)),
            watch_id: id,
            canceled: true,
            ..Default::default()
        };
        self.send(stream, response, out);
    }

    fn remove(&mut self, stream: StreamId, id: i64) -> bool {
        let Some(state) = self.streams.get_mut(&stream) else { return false };
        let Some(watcher) = state.watchers.remove(&id) else { return false };
        state.awaits_progress &= !state.watchers.is_empty();

        self.index.remove(&watcher.filter.key, &watcher.filter.end, (stream, id));
        self.watchers -= 1;
        self.unsynced.remove((watcher.next, (stream, id)));

        if watcher.filter.prev_kv {
            self.prev_index.remove(&watcher.filter.key, &watcher.filter.end, (stream, id));
        }

        true
    }

    fn close(&mut self, stream: StreamId) {
        let ids: Vec<i64> = match self.streams.get(&stream) {
            Some(state) => state.watchers.keys().copied().collect(),
            None => Vec::new(),
        };
        for id in ids {
            self.remove(stream, id);
        }

        if let Some(state) = self.streams.remove(&stream) {
            self.timers.remove(&(state.interval_end_ms(), stream));
            self.ticking.remove(&stream);
            self.holding.remove(&stream);
        }
        self.unsynced.set_has_capacity(stream, true);

        assert!(!self.streams.is_empty() || self.watchers == 0, "a watcher outlived its stream");
    }

    /// Handles a progress request. If watchers are catching up, a later tick responds. As in Go
    /// etcd, the request is dropped if the outbox is full or a watcher starts in the future.
    fn progress(&mut self, stream: StreamId, out: &mut Vec<Effect>) {
        let revision = self.revision;
        let Some(state) = self.streams.get_mut(&stream) else { return };
        if !state.has_capacity() || state.watchers.is_empty() {
            return;
        }

        self.ticking.insert(stream);
        if !state.watchers.values().all(|watcher| watcher.is_synced_at(revision)) {
            state.awaits_progress = state.watchers.values().all(|w| w.start <= revision);
            self.has_follow_ups |= state.awaits_progress;
            return;
        }

        state.awaits_progress = false;
        state.start_follow_up(revision);
        self.has_follow_ups |= state.has_follow_up();

        let response = pb::WatchResponse {
            header: Some(self.header(revision)),
            watch_id: -1,
            ..Default::default()
        };
        self.send(stream, response, out);
    }

    /// Repeats the progress requests that wait for watchers to catch up.
    fn retry_progress(&mut self, out: &mut Vec<Effect>) {
        let waiting = self.ticking.iter().filter(|stream| self.streams[stream].awaits_progress);
        let waiting: Vec<StreamId> = waiting.copied().collect();

        for stream in waiting {
            self.progress(stream, out);
        }
    }

    fn tick(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        let revision = self.revision;

        let expired = self.timers.extract_if(..=(now_ms, StreamId(u64::MAX)), |_| true);
        for (_, stream) in Vec::from_iter(expired) {
            let state = self.streams.get_mut(&stream).expect("a closed stream has no timer");
            state.end_interval(now_ms, revision);
            self.timers.insert((state.interval_end_ms(), stream));
            self.ticking.insert(stream);
        }

        let mut due = Vec::new();
        self.has_follow_ups = false;
        for stream in &self.ticking {
            self.visits += 1;
            let state = self.streams.get_mut(stream).expect("a closed stream gets no ticks");
            let ids = state.tick(now_ms, revision);
            self.has_follow_ups |= state.has_follow_up();
            due.extend(ids.into_iter().map(|id| (*stream, id)));
        }

        for (stream, watch_id) in due {
            let response = pb::WatchResponse {
                header: Some(self.header(revision)),
                watch_id,
                ..Default::default()
            };
            self.send(stream, response, out);
        }
    }

    // ---- synced watchers ----

    fn publish(
        &mut self,
        revision: Revision,
        term: Term,
        changes: &[Change],
        out: &mut Vec<Effect>,
    ) {
        self.term = term;

        for change in changes {
            self.revision = self.revision.max(change.revision);
            let hits = self.match_watchers(change);

            // The hits are sorted by watcher, so those of one stream are adjacent.
            let mut last = None;
            for stream_hits in hits.chunk_by(|((a, _), _), ((b, _), _)| a == b) {
                self.notify_stream(stream_hits, change, &mut last, out);
            }
        }

        self.revision = self.revision.max(revision);
    }

    /// Returns a `(watcher, event index)` pair for each event of `change` that falls in a watcher's
    /// key range, sorted by watcher. It looks each key up in the watcher index instead of comparing
    /// every event with every watcher.
    fn match_watchers(&mut self, change: &Change) -> Vec<Hit> {
        let mut hits = Vec::new();
        for (n, event) in change.events.iter().enumerate() {
            self.visits += self.index.find(&event.kv().key, |watcher| hits.push((watcher, n)));
        }
        hits.sort_unstable();
        hits
    }

    /// Sends one revision's events to a stream's synced watchers. A watcher becomes unsynced
    /// instead if the outbox is full or a previous value that it needs was not loaded. `last`
    /// caches the previous watcher's event list, which can usually be reused.
    fn notify_stream(
        &mut self,
        hits: &[Hit],
        change: &Change,
        last: &mut Option<CachedEvents>,
        out: &mut Vec<Effect>,
    ) {
        let Some(&((stream, _), _)) = hits.first() else { return };
        let header = self.header(change.revision);
        let Some(state) = self.streams.get_mut(&stream) else { return };
        assert_eq!(state.reserved, 0, "outbox slots stayed reserved after the last revision");

        let mut burst: Option<Burst> = None;
        let mut fragmented = Vec::new();
        for watcher_hits in hits.chunk_by(|(a, _), (b, _)| a == b) {
            let is_full = !state.has_capacity();
            let has_capacity = !is_full || state.can_hold(self.hold_limit);
            let Some(Delivery { id, events, fragment }) = prepare_delivery(
                state,
                has_capacity,
                &mut self.unsynced,
                watcher_hits,
                change,
                last,
            ) else {
                continue;
            };

            if is_full {
                state.hold(change.revision, events, id);
                self.holding.insert(stream);
                continue;
            }
            if fragment {
                state.reserved += 1;
                fragmented.push((id, events.clone()));
                continue;
            }

            self.events += events.len() as u64;

            // Consecutive watchers with the same event list share one burst.
            match &mut burst {
                Some(burst) if Arc::ptr_eq(&burst.events, events) => {
                    state.extend_burst();
                    burst.watch_ids.push(id);
                }
                _ => {
                    state.enqueue(events.bytes());
                    let next = Burst {
                        header,
                        watch_ids: vec![id],
                        events: events.clone(),
                        is_live: true,
                    };
                    if let Some(finished) = burst {
                        out.push(Effect::SendBurst { stream, burst: finished });
                    }
                    burst = Some(next);
                }
            }
        }

        if let Some(burst) = burst {
            out.push(Effect::SendBurst { stream, burst });
        }
        if !state.has_capacity() {
            self.unsynced.set_has_capacity(stream, false);
        }

        // Release the outbox slots that were reserved for watchers with `fragment` set, because
        // their responses are queued next. A response that is split takes more than its one
        // reserved slot.
        state.reserved = 0;
        for (id, events) in fragmented {
            self.deliver((stream, id), events.to_vec(), change.revision, events.data_bytes(), out);
        }
    }

    /// Sends events to one watcher, fragmenting the response if needed. `data_bytes` is the size
    /// of the keys and values for which the stream's outbox has not been charged yet.
    fn deliver(
        &mut self,
        (stream, watch_id): WatcherId,
        events: Vec<api::pb::mvccpb::Event>,
        revision: Revision,
        data_bytes: usize,
        out: &mut Vec<Effect>,
    ) {
        const FRAGMENT_ABOVE: usize = 512 << 10;

        self.events += events.len() as u64;
        let response = pb::WatchResponse {
            header: Some(self.header(revision)),
            watch_id,
            events,
            ..Default::default()
        };

        let Some(state) = self.streams.get_mut(&stream) else { return };
        let Some(watcher) = state.watchers.get_mut(&watch_id) else { return };
        watcher.active = true;

        let limit = self.config.max_request_bytes.saturating_add(FRAGMENT_ABOVE);
        for part in watcher.split(response, limit) {
            // The fragments may share one buffer, which only the last of them releases.
            let held_bytes = if part.fragment { 0 } else { data_bytes };
            let bytes = size_of_val(part.events.as_slice()) + held_bytes;
            self.send_counted(stream, part, bytes, out);
        }
    }

    /// Moves held events to the outbox of `stream` while it has capacity.
    fn send_held(&mut self, stream: StreamId, out: &mut Vec<Effect>) {
        while let Some(state) = self.streams.get_mut(&stream).filter(|state| state.has_capacity()) {
            let Some(mut held) = state.pop_held() else {
                self.holding.remove(&stream);
                return;
            };

            // The first watcher is charged for the keys and values, which all share.
            let mut data_bytes = held.events.data_bytes();
            while self.streams[&stream].has_capacity()
                && let Some(id) = held.watch_ids.pop_front()
            {
                let data_bytes = std::mem::take(&mut data_bytes);
                self.deliver_list(
                    (stream, id),
                    held.events.clone(),
                    held.revision,
                    data_bytes,
                    out,
                );
            }
            self.streams.get_mut(&stream).expect("the stream is open").return_held(held);
        }
    }

    /// Drops the held events of `stream`, and moves their watchers back to the first of them.
    fn drop_held(&mut self, stream: StreamId) {
        let state = self.streams.get_mut(&stream).expect("a closed stream holds no events");

        while let Some(Held { revision, watch_ids, .. }) = state.pop_held() {
            for id in watch_ids {
                let watcher = state.watchers.get_mut(&id).expect("the watcher exists");
                self.unsynced.remove((watcher.next, (stream, id)));

                // A history read that is running starts too late.
                watcher.reading = false;
                watcher.synced = false;
                watcher.next = watcher.next.min(revision);
                self.unsynced.insert((watcher.next, (stream, id)));
            }
        }
    }

    // ---- unsynced watchers ----

    fn on_gap(&mut self, revision: Revision, term: Term) {
        let before = self.revision;
        self.term = term;
        self.revision = self.revision.max(revision);

        if failpoint::mutant!("gapForgotten") {
            return;
        }

        for (stream, state) in &mut self.streams {
            for (id, watcher) in &mut state.watchers {
                if !watcher.synced {
                    continue;
                }

                // A synced watcher has received all events up to the hub's previous revision.
                let mut next = before + 1;
                if failpoint::mutant!("eventsDoubled") {
                    next = before;
                }
                watcher.next = watcher.next.max(next);

                if watcher.next <= self.revision {
                    watcher.synced = false;
                    self.unsynced.insert((watcher.next, (*stream, *id)));
                }
            }
        }
    }

    /// Requests one shared history read for unsynced watchers whose outboxes are not full.
    fn read_history(&mut self, out: &mut Vec<Effect>) {
        if self.reading {
            return;
        }

        let chosen = self.unsynced.choose(self.revision);
        let Some((from, _)) = chosen.first().copied() else { return };

        let mut needs_prev_kv = false;
        let mut filter = None;
        let mut uniform = true;
        for (next, (stream, id)) in &chosen {
            let Some(state) = self.streams.get_mut(stream) else { continue };
            let Some(watcher) = state.watchers.get_mut(id) else { continue };
            assert!(!watcher.synced, "a synced watcher is queued for a history read");
            assert_eq!(watcher.next, *next, "a watcher is queued under another revision");
            watcher.reading = true;

            let first_filter = filter.get_or_insert_with(|| watcher.filter.clone());
            uniform &= *first_filter == watcher.filter && *next == from;
            needs_prev_kv |= watcher.filter.prev_kv;
        }

        let filter = filter.expect("every unsynced watcher exists in its stream");
        let watchers = chosen.into_iter().map(|(_, watcher)| watcher).collect();
        self.reading = true;
        out.push(Effect::ReadHistory {
            job: HistoryJob { watchers, from, needs_prev_kv, filter, uniform, measured_bytes: 0 },
        });
    }

    fn catch_up(&mut self, read: &HistoryResult, out: &mut Vec<Effect>) {
        self.reading = false;

        // The job has already built the list for its own filter.
        let mut state = CatchUpState::default();
        state.lists.insert((0, read.filter.clone()), Some(read.events.clone()));

        for watcher in &read.watchers {
            self.catch_up_one(*watcher, read, &mut state, out);
        }
    }

    /// Sends one watcher its events from a history read, and moves it past the revisions read.
    fn catch_up_one(
        &mut self,
        watcher_id: WatcherId,
        read: &HistoryResult,
        state: &mut CatchUpState,
        out: &mut Vec<Effect>,
    ) {
        let (stream, id) = watcher_id;
        let Some(stream_state) = self.streams.get_mut(&stream) else { return };
        let has_capacity = stream_state.has_capacity();

        // Skip a watcher that was canceled during the history read. If a new watcher has reused its
        // ID, that one has `reading` unset and is skipped below.
        let Some(watcher) = stream_state.watchers.get_mut(&id) else { return };
        let was_reading = watcher.reading;
        watcher.reading = false;
        if !was_reading || !has_capacity {
            return;
        }

        assert!(!watcher.synced, "a synced watcher would receive events twice");

        if read.only_from.is_some_and(|from| from != watcher.next || read.filter != watcher.filter)
        {
            return;
        }
        if watcher.next < read.compact_revision {
            return self.cancel_compacted(watcher_id, read.compact_revision, out);
        }
        if watcher.next > read.covered {
            return;
        }

        // Select the watcher's events. Watchers with the same start and filter share one list.
        let first = read.changes.count_before(watcher.next);
        let list_key = (first, watcher.filter.clone());
        if state.built_bytes > LISTS_BYTES_MAX && !state.lists.contains_key(&list_key) {
            return;
        }

        let list = state.lists.entry(list_key).or_insert_with(|| {
            let events = Events::new(read.changes.matching(&watcher.filter, first)?);
            state.built_bytes += events.data_bytes();
            Some(events)
        });
        // The read did not load the previous values that this watcher needs, so it waits for
        // another read.
        let Some(events) = list.clone() else { return };

        self.unsynced.remove((watcher.next, watcher_id));
        watcher.next = read.covered + 1;
        watcher.synced = read.covered >= self.revision;
        if !watcher.synced {
            self.unsynced.insert((watcher.next, watcher_id));
        }

        if events.len() == 0 {
            return;
        }

        let data_bytes = state.charge(stream, &events, read);
        self.deliver_list(watcher_id, events, read.revision, data_bytes, out);
    }

    /// Like [`Hub::deliver`], but shares the event list between watchers that need no fragments,
    /// because thousands may reconnect at once and request the same events.
    fn deliver_list(
        &mut self,
        (stream, id): WatcherId,
        events: Arc<Events>,
        revision: Revision,
        data_bytes: usize,
        out: &mut Vec<Effect>,
    ) {
        let header = self.header(revision);
        let Some(state) = self.streams.get_mut(&stream) else { return };
        let Some(watcher) = state.watchers.get_mut(&id) else { return };
        if watcher.fragment {
            return self.deliver((stream, id), events.to_vec(), revision, data_bytes, out);
        }

        watcher.active = true;
        self.events += events.len() as u64;

        match out.last_mut() {
            Some(Effect::SendBurst { stream: last, burst })
                if *last == stream && Arc::ptr_eq(&burst.events, &events) =>
            {
                state.extend_burst();
                burst.watch_ids.push(id);
            }
            _ => {
                state.enqueue(events.list_bytes() + data_bytes);
                let burst = Burst { header, watch_ids: vec![id], events, is_live: false };
                out.push(Effect::SendBurst { stream, burst });
            }
        }

        if !state.has_capacity() {
            self.unsynced.set_has_capacity(stream, false);
        }
    }

    fn cancel_compacted(
        &mut self,
        (stream, id): WatcherId,
        compact_revision: Revision,
        out: &mut Vec<Effect>,
    ) {
        self.remove(stream, id);
        if let Some(state) = self.streams.get_mut(&stream) {
            state.compacted.insert(id);
        }

        let response = pb::WatchResponse {
            header: Some(self.header(Revision(0))),
            watch_id: id,
            canceled: true,
            compact_revision: compact_revision.0,
            ..Default::default()
        };
        self.send(stream, response, out);
    }
}

/// Formats an error as Go etcd does in `WatchResponse.cancel_reason`.
fn cancel_reason(error: &api::Error) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

/// Returns the key and range end to watch, or the cancel reason if that range is empty.
///
/// They are not copied, because the client is charged for only one copy. The request's keys must
/// therefore not be part of a larger buffer.
fn watched_range(r: &pb::WatchCreateRequest) -> Result<(Bytes, Bytes), String> {
    // A zero byte is the smallest key. As a range end, it means that the range has no end.
    const ZERO_BYTE: &[u8] = &[0];

    let key = if r.key.is_empty() { Bytes::from_static(ZERO_BYTE) } else { r.key.clone() };
    let end = r.range_end.clone();

    let is_bounded_range = !end.is_empty() && end != ZERO_BYTE;
    if is_bounded_range && key >= end {
        return Err("mvcc: watcher range is empty".into());
    }
    Ok((key, end))
}

/// Returns the events of `change` to send to one watcher, and moves the watcher's `next` past that
/// revision. Returns `None` if no event matches, or if the watcher is or becomes unsynced.
fn prepare_delivery<'a>(
    stream: &mut Stream,
    has_capacity: bool,
    unsynced: &mut Unsynced,
    hits: &[Hit],
    change: &Change,
    last: &'a mut Option<CachedEvents>,
) -> Option<Delivery<'a>> {
    let &(watcher_id, _) = hits.first()?;
    let (_, id) = watcher_id;
    let watcher = stream.watchers.get_mut(&id)?;
    if !watcher.synced || watcher.next > change.revision {
        return None;
    }

    // The index already matched the keys, so only the event type filters remain.
    let filter = &watcher.filter;
    let wanted = hits.iter().map(|(_, n)| *n).filter(|n| filter.matches_kind(&change.events[*n]));
    let has_events = wanted.clone().next().is_some();
    if !has_events {
        return None;
    }

    let cached =
        if has_capacity { reuse_or_build_list(last, wanted, filter, change) } else { None };

    // The outbox is full or a previous value is missing, so the watcher must read history.
    let Some(CachedEvents { events, .. }) = cached else {
        watcher.next = change.revision;
        watcher.synced = false;
        unsynced.insert((watcher.next, watcher_id));
        return None;
    };

    watcher.next = change.revision + 1;
    watcher.active = true;
    Some(Delivery { id, events, fragment: watcher.fragment })
}

/// Returns the list of the events of `change` at `indexes`. Reuses `last` if it has the same
/// events, and replaces it otherwise. Returns `None` if `filter` needs a missing previous value,
/// or if the lists have reached [`LISTS_BYTES_MAX`].
fn reuse_or_build_list<'a>(
    last: &'a mut Option<CachedEvents>,
    indexes: impl Iterator<Item = usize> + Clone,
    filter: &WatchFilter,
    change: &Change,
) -> Option<&'a CachedEvents> {
    let is_reusable = last.as_ref().is_some_and(|last| {
        last.prev_kv == filter.prev_kv && indexes.clone().eq(last.indexes.iter().copied())
    });

    if !is_reusable {
        let built_bytes = last.as_ref().map_or(0, |last| last.built_bytes);
        if built_bytes > LISTS_BYTES_MAX {
            return None;
        }

        let events = indexes.clone().map(|n| filter.event_to_pb(&change.events[n]));
        let events = Events::new(events.collect::<Option<_>>()?);
        *last = Some(CachedEvents {
            prev_kv: filter.prev_kv,
            indexes: indexes.collect(),
            built_bytes: built_bytes + events.data_bytes(),
            events,
        });
    }
    last.as_ref()
}
