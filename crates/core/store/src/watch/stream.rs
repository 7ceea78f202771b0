//! Per-stream watch state: watchers, outbox accounting and the progress notification timer.

use super::{Events, OUTBOX_BYTES};
use crate::index::Span;
use crate::read::field_bytes;
use crate::state::{Event, Prev};
use api::Revision;
use api::pb::{etcdserverpb as pb, mvccpb};
use bytes::Bytes;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Identifier of a watch stream, assigned by the runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// Identifies a watcher by its stream and its watch ID within that stream.
pub(super) type WatcherId = (StreamId, i64);

/// The options and delivery state of one watcher.
#[derive(Debug)]
pub(super) struct Watcher {
    pub filter: WatchFilter,
    /// The requested start revision, or 0 to watch from now on.
    pub start: Revision,
    /// The hub's revision when the watcher was created. Earlier [`Held`] events with its ID were
    /// meant for another.
    pub created: Revision,
    /// First revision that the watcher has not received, and that is not held for it.
    pub next: Revision,
    pub synced: bool,
    /// Whether a history read for this watcher is in progress.
    pub reading: bool,
    pub fragment: bool,
    pub progress: bool,
    /// Whether the watcher has received events since the last progress tick.
    pub active: bool,
}

/// The options that determine which events a watcher receives and in what form. Watchers with equal
/// filters can share event lists.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatchFilter {
    pub key: Bytes,
    /// The range end. Empty selects only `key`, and `\0` selects all keys from `key` onward.
    pub end: Bytes,
    no_put: bool,
    no_delete: bool,
    pub prev_kv: bool,
}

impl WatchFilter {
    pub fn covers(&self, key: &[u8]) -> bool {
        Span { key: &self.key, end: &self.end }.contains(key)
    }

    pub fn matches(&self, event: &Event) -> bool {
        self.matches_kind(event) && self.covers(&event.kv().key)
    }

    /// Returns whether the event passes the `NOPUT` and `NODELETE` filters.
    pub fn matches_kind(&self, event: &Event) -> bool {
        match event {
            Event::Put { .. } => !self.no_put,
            Event::Delete { .. } => !self.no_delete,
        }
    }

    /// Converts an event to its protobuf form. Returns `None` if the watcher needs a previous value
    /// that was not loaded.
    pub fn event_to_pb(&self, event: &Event) -> Option<mvccpb::Event> {
        let prev_kv = match (self.prev_kv, event.prev()) {
            (false, _) | (true, Prev::None) => None,
            (true, Prev::Some(kv)) => Some((**kv).clone()),
            (true, Prev::Unknown | Prev::Stored(_)) => return None,
        };
        let kind = match event {
            Event::Put { .. } => mvccpb::event::EventType::Put,
            Event::Delete { .. } => mvccpb::event::EventType::Delete,
        };
        Some(mvccpb::Event { r#type: kind as i32, kv: Some((**event.kv()).clone()), prev_kv })
    }
}

impl Watcher {
    /// Creates a watcher of the keys from `key` to `end`, in a hub that is at `revision`.
    pub fn new(r: &pb::WatchCreateRequest, key: Bytes, end: Bytes, revision: Revision) -> Watcher {
        use pb::watch_create_request::FilterType;
        let filter = WatchFilter {
            key,
            end,
            no_put: r.filters.contains(&(FilterType::Noput as i32)),
            no_delete: r.filters.contains(&(FilterType::Nodelete as i32)),
            prev_kv: r.prev_kv,
        };

        // Start revision 0 means the next revision.
        let start = Revision(r.start_revision);
        let next = if r.start_revision == 0 { revision + 1 } else { start };

        Watcher {
            filter,
            start,
            created: revision,
            next,
            synced: next > revision,
            reading: false,
            fragment: r.fragment,
            progress: r.progress_notify,
            active: false,
        }
    }

    /// Returns whether it is safe to report progress at `revision`: the watcher has received all
    /// events up to it and none beyond. Returns `false` if its start revision is still in the
    /// future.
    pub fn is_synced_at(&self, revision: Revision) -> bool {
        let in_range = self.start <= revision && self.next <= revision + 1;
        if failpoint::mutant!("progressEarly") {
            return in_range;
        }
        self.synced && in_range
    }

    /// Splits the response into fragments if the watcher requested that and the response reaches
    /// `limit` bytes.
    pub fn split(&self, response: pb::WatchResponse, limit: usize) -> Vec<pb::WatchResponse> {
        if !self.fragment || response.events.len() < 2 || response.encoded_len() < limit {
            return vec![response];
        }

        let mut response = response;
        let events = std::mem::take(&mut response.events);
        let head = pb::WatchResponse { fragment: true, ..response };

        // Add each event to the current fragment if it fits, and start a new fragment otherwise.
        let mut parts: Vec<pb::WatchResponse> = Vec::new();
        let mut part_bytes = 0;
        for event in events {
            let event_bytes = field_bytes(event.encoded_len());
            match parts.last_mut() {
                Some(part) if part_bytes + event_bytes < limit => part.events.push(event),
                _ => {
                    part_bytes = head.encoded_len();
                    parts.push(pb::WatchResponse { events: vec![event], ..head.clone() });
                }
            }
            part_bytes += event_bytes;
        }

        if let Some(last) = parts.last_mut() {
            last.fragment = false;
        }
        parts
    }
}

/// One entry in a stream's queue of unread responses. It accounts for a single response, or for a
/// `Burst` of responses that carry the same events to several watchers.
#[derive(Debug)]
struct OutboxSlot {
    /// Number of responses that the client has not read yet. At least 1.
    responses: usize,
    /// Memory held until the slot's last response is read, in bytes.
    bytes: usize,
}

/// The events of one revision that wait for room in a full outbox. Unlike those in the outbox, they
/// can be dropped and read from history instead.
#[derive(Debug)]
pub(super) struct Held {
    pub revision: Revision,
    pub events: Arc<Events>,
    pub watch_ids: VecDeque<i64>,
}

/// The state of one watch stream.
#[derive(Debug, Default)]
pub(super) struct Stream {
    pub watchers: BTreeMap<i64, Watcher>,
    /// IDs of watchers that the server canceled because of a compaction. They stay reserved until
    /// the client cancels them too.
    pub compacted: BTreeSet<i64>,
    /// Slots with responses that the client has not read yet, oldest first.
    outbox: VecDeque<OutboxSlot>,
    /// Total memory held by the outbox, in bytes.
    pub outbox_bytes: usize,
    outbox_max: usize,
    /// Oldest first. It is empty while the outbox has capacity.
    held: VecDeque<Held>,
    held_bytes: usize,
    /// Number of outbox slots reserved for responses that are about to be queued.
    pub reserved: usize,
    next_id: i64,
    tick_ms: u64,
    interval_ms: u64,
    /// Idle watchers whose progress notification was delayed because the outbox was full.
    pending_progress: BTreeSet<i64>,
    follow_up: Option<FollowUp>,
    /// Whether a progress request waits for watchers to catch up.
    pub awaits_progress: bool,
}

/// How long after a progress request a watcher is notified of new revisions, in milliseconds.
///
/// kube-apiserver holds each consistent read until its watch has reached the current revision, but
/// it requests progress at most every 100 ms. A read in between would wait for the next request.
const FOLLOW_UP_MS: u64 = 100;

/// The notifications that follow the response to a progress request.
#[derive(Debug)]
struct FollowUp {
    watch_id: i64,
    /// `None` until the first tick after the request.
    until_ms: Option<u64>,
    /// The last revision that the watcher was notified of.
    revision: Revision,
}

impl Stream {
    pub fn new(now_ms: u64, interval_ms: u64, outbox_max: usize) -> Stream {
        let tick_ms = now_ms.saturating_add(interval_ms);
        Stream { outbox_max, tick_ms, interval_ms, ..Stream::default() }
    }

    pub fn is_id_in_use(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.compacted.contains(&id)
    }

    pub fn allocate_id(&mut self) -> i64 {
        while self.is_id_in_use(self.next_id) {
            self.next_id += 1;
        }

        let id = self.next_id;
        self.next_id += 1;
        id
    }

    pub fn has_capacity(&self) -> bool {
        if failpoint::mutant!("outboxUnbounded") {
            return true;
        }
        self.outbox.len() + self.reserved < self.outbox_max && self.outbox_bytes < OUTBOX_BYTES
    }

    /// Returns whether more events may be held, if those may take `bytes_max`.
    pub fn can_hold(&self, bytes_max: usize) -> bool {
        let slots = self.outbox.len() + self.reserved + self.held.len();
        slots < self.outbox_max && self.held_bytes < bytes_max
    }

    /// Holds the `events` of `revision` for the watcher `id`.
    pub fn hold(&mut self, revision: Revision, events: &Arc<Events>, id: i64) {
        match self.held.back_mut() {
            Some(last) if Arc::ptr_eq(&last.events, events) => last.watch_ids.push_back(id),
            _ => {
                self.held.push_back(Held {
                    revision,
                    events: events.clone(),
                    watch_ids: [id].into(),
                });
                self.held_bytes += events.bytes();
            }
        }
    }

    /// Removes the oldest held events, and returns them with the watchers that still exist.
    pub fn pop_held(&mut self) -> Option<Held> {
        let mut held = self.held.pop_front()?;
        self.held_bytes -= held.events.bytes();

        let exists = |id: &i64| self.watchers.get(id).is_some_and(|w| w.created < held.revision);
        held.watch_ids.retain(exists);
        Some(held)
    }

    /// Undoes [`Stream::pop_held`] for the watchers that remain in `held`.
    pub fn return_held(&mut self, held: Held) {
        if !held.watch_ids.is_empty() {
            self.held_bytes += held.events.bytes();
            self.held.push_front(held);
        }
    }

    /// Accounts for a new response in the outbox. `bytes` is its memory use, excluding data shared
    /// with earlier responses.
    pub fn enqueue(&mut self, bytes: usize) {
        self.outbox.push_back(OutboxSlot { responses: 1, bytes });
        self.outbox_bytes += bytes;
    }

    /// Accounts for one more watcher that receives the events of the most recently queued `Burst`.
    /// The events are shared, so this adds only the size of a watch ID to the outbox.
    pub fn extend_burst(&mut self) {
        let slot = self.outbox.back_mut().expect("a pending burst has an outbox slot");
        slot.responses += 1;
        slot.bytes += size_of::<i64>();
        self.outbox_bytes += size_of::<i64>();
    }

    /// Removes the oldest `n` responses, which the client has read.
    pub fn dequeue(&mut self, mut n: usize) {
        while let Some(slot) = self.outbox.pop_front_if(|slot| slot.responses <= n) {
            n -= slot.responses;
            self.outbox_bytes -= slot.bytes;
        }

        if let Some(slot) = self.outbox.front_mut() {
            slot.responses -= n;
        }
    }

    /// Records that a progress request has been answered with `revision`.
    ///
    /// More notifications follow only if the stream is like kube-apiserver's, with one watcher that
    /// has asked for them. A stream therefore gets at most one per tick.
    pub fn start_follow_up(&mut self, revision: Revision) {
        if self.watchers.len() == 1
            && let Some((&watch_id, watcher)) = self.watchers.first_key_value()
            && watcher.progress
        {
            self.follow_up = Some(FollowUp { watch_id, until_ms: None, revision });
        }
    }

    pub fn has_follow_up(&self) -> bool {
        self.follow_up.is_some()
    }

    /// Returns the watcher to notify of `revision` after a recent progress request, if any.
    fn due_follow_up(&mut self, now_ms: u64, revision: Revision) -> Option<i64> {
        let has_capacity = self.has_capacity();
        let follow_up = self.follow_up.as_mut()?;
        if now_ms > *follow_up.until_ms.get_or_insert(now_ms + FOLLOW_UP_MS) {
            self.follow_up = None;
            return None;
        }

        // An event also tells the watcher its revision.
        let watcher = self.watchers.get(&follow_up.watch_id)?;
        let is_news = follow_up.revision < revision && watcher.next <= revision;
        if !is_news || !has_capacity || !watcher.progress || !watcher.is_synced_at(revision) {
            return None;
        }

        follow_up.revision = revision;
        Some(follow_up.watch_id)
    }

    /// Returns when the current progress interval ends, in milliseconds.
    pub fn interval_end_ms(&self) -> u64 {
        self.tick_ms
    }

    /// Starts the next progress interval, and notes the watchers that were idle in this one.
    pub fn end_interval(&mut self, now_ms: u64, revision: Revision) {
        self.tick_ms = now_ms.saturating_add(self.interval_ms);
        for (id, watcher) in &mut self.watchers {
            let was_idle = !watcher.active;
            watcher.active = false;
            if watcher.progress && was_idle && watcher.is_synced_at(revision) {
                self.pending_progress.insert(*id);
            }
        }
    }

    /// Returns whether a progress notification may become due before the interval ends.
    pub fn needs_ticks(&self) -> bool {
        self.awaits_progress || self.has_follow_up() || !self.pending_progress.is_empty()
    }

    /// Returns the watchers to notify now, limited by the free outbox slots. Later calls return the
    /// rest.
    pub fn tick(&mut self, now_ms: u64, revision: Revision) -> Vec<i64> {
        let mut free_slots =
            if self.has_capacity() { self.outbox_max - self.outbox.len() } else { 0 };
        let mut due = Vec::new();
        while free_slots > 0
            && let Some(id) = self.pending_progress.pop_first()
        {
            // The watcher may have changed while its notification waited for a free slot.
            let Some(watcher) = self.watchers.get(&id) else { continue };
            if watcher.progress && !watcher.active && watcher.is_synced_at(revision) {
                due.push(id);
                free_slots -= 1;
            }
        }

        if due.is_empty() {
            due.extend(self.due_follow_up(now_ms, revision));
        }
        due
    }
}
