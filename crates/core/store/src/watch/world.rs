//! Randomized simulation of the watch hub. Streams open, stall and close; watchers use filters,
//! previous values and all kinds of ranges; there are gaps, compactions and delayed reads. Each
//! watcher is checked for the guarantees of etcd's robustness tests: ordered, unique, atomic,
//! reliable, resumable, bookmarkable, filter and prevKV.

use super::tests::OUTBOX_MAX;
use super::*;
use crate::error::Error;
use crate::state::{Change, Event, Prev};
use crate::watch::{EventVisitor, History};
use api::pb::mvccpb::KeyValue;
use api::pb::{etcdserverpb as pb, mvccpb};
use api::{ClusterId, MemberId, Revision, Term};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use std::collections::BTreeMap;
use std::sync::Arc;

const KEYS: [&str; 5] = ["a", "ab", "b", "c", "d"];
/// The keys and range ends that watchers choose from.
const RANGES: [(&str, &str); 6] =
    [("a", ""), ("b", ""), ("a", "b"), ("ab", "d"), ("b", "\0"), ("a", "\0")];
/// The watch ID of a response that is not for one particular watcher.
const NO_WATCH_ID: i64 = -1;

struct Rng(u64);

impl Rng {
    fn draw(&mut self, n: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % n as u64) as usize
    }
}

/// The complete event history, including previous values.
#[derive(Default)]
struct ModelHistory {
    changes: Vec<Change>,
    live: BTreeMap<&'static str, Arc<KeyValue>>,
    compacted: i64,
}

impl ModelHistory {
    /// Applies a random txn and returns the change to publish, which may omit the previous values.
    fn write(&mut self, random: &mut Rng) -> Change {
        let revision = self.changes.len() as i64 + 2;
        let mut events = Vec::new();

        for key in KEYS {
            // Change each key with a chance of one in three. The last key ensures that the txn is
            // not empty.
            let is_chosen = random.draw(3) == 0;
            let is_last_chance = events.is_empty() && key == KEYS[KEYS.len() - 1];
            if !is_chosen && !is_last_chance {
                continue;
            }

            let prev = self.live.get(key).map_or(Prev::None, |kv| Prev::Some(Arc::clone(kv)));
            let kv = KeyValue { key: key.into(), mod_revision: revision, ..Default::default() };
            if prev != Prev::None && random.draw(3) == 0 {
                self.live.remove(key);
                events.push(Event::Delete { kv: Arc::new(kv), prev });
            } else {
                let kv =
                    Arc::new(KeyValue { value: format!("{revision}").into(), version: 1, ..kv });
                self.live.insert(key, Arc::clone(&kv));
                events.push(Event::Put { kv, prev });
            }
        }

        self.changes.push(Change { revision: Revision(revision), events: events.into() });
        let omits_prev = random.draw(2) == 0;
        without_prev(&self.changes[self.changes.len() - 1], omits_prev)
    }
}

fn without_prev(change: &Change, unknown: bool) -> Change {
    let strip = |e: &Event| match e.clone() {
        e if !unknown => e,
        Event::Put { kv, .. } => Event::Put { kv, prev: Prev::Unknown },
        Event::Delete { kv, .. } => Event::Delete { kv, prev: Prev::Unknown },
    };
    Change { revision: change.revision, events: change.events.iter().map(strip).collect() }
}

impl History for ModelHistory {
    fn revision(&self) -> Revision {
        Revision(self.changes.len() as i64 + 1)
    }

    fn compact_revision(&self) -> Revision {
        Revision(self.compacted)
    }

    fn scan(
        &self,
        from: Revision,
        to: Revision,
        _: usize,
        _: usize,
        visit: EventVisitor<'_>,
    ) -> Result<Revision, Error> {
        let stored: Vec<_> = self.changes.iter().map(|c| without_prev(c, true)).collect();
        super::tests::scan(&stored, from.0, to.0, visit).map(Revision)
    }

    fn value_at(&self, key: &[u8], revision: Revision) -> Result<Option<Arc<KeyValue>>, Error> {
        let changes = self
            .changes
            .iter()
            .filter(|c| c.revision <= revision && revision >= Revision(self.compacted));
        let last = changes.flat_map(|c| c.events.iter()).rfind(|e| e.kv().key == key);
        Ok(match last {
            Some(Event::Put { kv, .. }) => Some(Arc::clone(kv)),
            Some(Event::Delete { .. }) | None => None,
        })
    }
}

/// The client-side state of a watcher.
struct Client {
    request: pb::WatchCreateRequest,
    from: i64,
    created: bool,
    canceled: bool,
    got: Vec<mvccpb::Event>,
    /// Revision of the last progress notification. No further events may arrive at or below it.
    bookmark: i64,
}

impl Client {
    fn expected_events<'a>(&'a self, history: &'a ModelHistory) -> impl Iterator<Item = &'a Event> {
        let key = &self.request.key;
        let end = &self.request.range_end;
        let inside = move |k: &[u8]| match end.as_ref() {
            [] => k == key.as_ref(),
            [0] => k >= key.as_ref(),
            end => k >= key.as_ref() && k < end,
        };

        let changes = history.changes.iter().filter(|c| c.revision >= Revision(self.from));
        changes.flat_map(|c| c.events.iter()).filter(move |e| {
            let filter = i32::from(matches!(e, Event::Delete { .. }));
            inside(&e.kv().key) && !self.request.filters.contains(&filter)
        })
    }

    fn receive(&mut self, response: &pb::WatchResponse, history: &ModelHistory) {
        assert!(!self.canceled, "received a response after the watcher was canceled");
        assert_eq!(
            self.created, !response.created,
            "the created response must come first and only once"
        );

        self.created = true;
        self.canceled = response.canceled;

        let Some(first) = response.events.first().map(revision_of) else { return };
        assert!(
            first > self.bookmark && first > self.got.last().map_or(0, revision_of),
            "a revision was split or repeated"
        );

        let expected: Vec<&Event> = self
            .expected_events(history)
            .skip(self.got.len())
            .take(response.events.len())
            .collect();
        assert_eq!(expected.len(), response.events.len());
        for (event, expected) in response.events.iter().zip(expected) {
            assert_eq!(event.kv.as_ref(), Some(expected.kv().as_ref()));
            let prev = match expected.prev() {
                Prev::Some(kv) if self.request.prev_kv => Some(kv.as_ref()),
                _ => None,
            };
            let is_prev_compacted =
                event.prev_kv.is_none() && revision_of(event) - 1 < history.compacted;
            assert!(
                event.prev_kv.as_ref() == prev || is_prev_compacted,
                "expected the previous value of {event:?} to be {prev:?}"
            );
        }

        self.got.extend(response.events.iter().cloned());
    }

    /// Checks and records a progress notification at `revision` for the watcher `id`.
    fn receive_progress(&mut self, id: i64, revision: i64, history: &ModelHistory) {
        if self.canceled {
            return;
        }

        assert!(
            self.created && revision >= self.request.start_revision,
            "watcher {id} received progress before its creation or start revision"
        );
        self.assert_synced_at(revision, history);
        self.bookmark = revision;
    }

    /// Asserts that a compaction justifies canceling this watcher with `compact_revision`.
    fn assert_compacted(&self, compact_revision: i64, history: &ModelHistory) {
        let missed = self.expected_events(history).nth(self.got.len()).map(|e| e.kv().mod_revision);
        assert!(
            self.from < history.compacted && compact_revision <= history.compacted,
            "the watcher was canceled as compacted, but revision {missed:?} was still available"
        );
    }

    /// Asserts that the client has received exactly the expected events up to `revision`.
    fn assert_synced_at(&self, revision: i64, history: &ModelHistory) {
        let due = self.expected_events(history).filter(|e| e.kv().mod_revision <= revision).count();
        assert_eq!(
            self.got.len(),
            due,
            "progress at revision {revision} does not match the events received"
        );
    }
}

fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

struct World {
    random: Rng,
    hub: Hub,
    past: ModelHistory,
    /// Watchers by stream and id.
    clients: BTreeMap<(u64, i64), Client>,
    streams: Vec<u64>,
    opened: u64,
    /// One flag per unread response of each stream. Responses of a `Burst` share one outbox slot,
    /// so the flag is set only on the last response of each slot.
    outbox: BTreeMap<u64, Vec<bool>>,
    jobs: Vec<HistoryJob>,
    published: i64,
    now_ms: u64,
    events: usize,
    max_slots_used: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let config = Config {
            member_id: MemberId(1),
            cluster_id: ClusterId(2),
            revision: Revision(1),
            term: Term(3),
            max_request_bytes: 1 << 20,
            progress_interval_ms: 5,
            outbox_max: OUTBOX_MAX,
        };

        World {
            random: Rng(seed),
            hub: Hub::new(config),
            past: ModelHistory { compacted: -1, ..ModelHistory::default() },
            clients: BTreeMap::new(),
            streams: Vec::new(),
            opened: 0,
            outbox: BTreeMap::new(),
            jobs: Vec::new(),
            published: 1,
            now_ms: 0,
            events: 0,
            max_slots_used: 0,
        }
    }

    fn handle(&mut self, input: Input) {
        let mut out = Vec::new();
        self.hub.handle(input, &mut out);

        for effect in out {
            match effect {
                Effect::Send { stream, response } => self.check_response(stream.0, &response, true),
                Effect::SendBurst { stream, burst } => {
                    for (n, response) in (1..).zip(burst.responses()) {
                        self.check_response(stream.0, &response, n == burst.count());
                    }
                }
                Effect::ReadHistory { job } => self.jobs.push(job),
            }
        }

        assert!(self.jobs.len() <= 1, "at most one history read may be in progress");
    }

    /// Checks a response against the outbox limit and against the watchers that it is for.
    fn check_response(&mut self, stream: u64, response: &pb::WatchResponse, ends_slot: bool) {
        self.occupy_outbox(stream, response, ends_slot);
        self.events += response.events.len();

        let is_refused_create = response.watch_id == NO_WATCH_ID && response.canceled;
        if is_refused_create {
            return;
        }

        let revision = response.header.map_or(0, |h| h.revision);
        let is_progress = response.events.is_empty() && !response.created && !response.canceled;
        let is_broadcast = is_progress && response.watch_id == NO_WATCH_ID;

        for ((_, id), client) in self.clients.range_mut((stream, i64::MIN)..=(stream, i64::MAX)) {
            if !is_broadcast && *id != response.watch_id {
                continue;
            }
            if is_progress {
                client.receive_progress(*id, revision, &self.past);
                continue;
            }

            if response.canceled && response.compact_revision > 0 {
                client.assert_compacted(response.compact_revision, &self.past);
            }
            client.receive(response, &self.past);
        }
    }

    /// Adds a response to the stream's outbox. Only replies to requests may exceed its limit.
    fn occupy_outbox(&mut self, stream: u64, response: &pb::WatchResponse, ends_slot: bool) {
        let waiting = self.outbox.entry(stream).or_default();
        waiting.push(ends_slot);

        let slots = waiting.iter().filter(|ends| **ends).count();
        let is_solicited = response.created || response.canceled && response.compact_revision == 0;
        assert!(is_solicited || slots <= OUTBOX_MAX, "the outbox limit was exceeded");
        self.max_slots_used = self.max_slots_used.max(slots);
    }

    fn send_request(&mut self, stream: u64, union: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(union) };
        self.handle(Input::Request { stream: StreamId(stream), request, permitted: Ok(()) });
    }

    /// Creates a random watcher on the stream, unless the ID that it draws is in use.
    fn create(&mut self, stream: u64) {
        // Start at the next revision, near the latest one, or anywhere in the history.
        let start_revision = match self.random.draw(3) {
            0 => 0,
            1 => self.published + self.random.draw(4) as i64,
            _ => 1 + self.random.draw(self.past.changes.len() + 4) as i64,
        };
        let (key, range_end) = RANGES[self.random.draw(RANGES.len())];

        // Use a client-assigned ID, so that the model knows the watcher before the response
        // arrives.
        let watch_id = 1 + self.random.draw(40) as i64;
        if self.clients.get(&(stream, watch_id)).is_some_and(|c| !c.canceled) {
            return;
        }

        let request = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision,
            watch_id,
            prev_kv: self.random.draw(3) == 0,
            progress_notify: self.random.draw(2) == 0,
            filters: match self.random.draw(3) {
                0 => vec![],
                1 => vec![FilterType::Noput as i32],
                _ => vec![FilterType::Nodelete as i32],
            },
            ..Default::default()
        };

        self.clients.remove(&(stream, watch_id));
        // The ID of a watcher canceled by a compaction stays reserved until the client cancels it
        // too.
        self.send_request(stream, RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));

        let from = if start_revision == 0 { self.published + 1 } else { start_revision };
        let client = Client {
            request: request.clone(),
            from,
            created: false,
            canceled: false,
            got: Vec::new(),
            bookmark: 0,
        };
        self.clients.insert((stream, watch_id), client);
        self.send_request(stream, RequestUnion::CreateRequest(request));
    }

    fn cancel(&mut self, stream: u64) {
        let watch_id = 1 + self.random.draw(40) as i64;
        if self.clients.get(&(stream, watch_id)).is_some_and(|c| !c.canceled) {
            self.send_request(
                stream,
                RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }),
            );
            assert!(
                self.clients[&(stream, watch_id)].canceled,
                "canceling a known watcher must get an immediate response"
            );
        }
    }

    fn publish(&mut self) {
        let random = &mut self.random;
        let changes: Vec<Change> =
            (0..1 + random.draw(4)).map(|_| self.past.write(random)).collect();

        self.published = self.past.revision().0;
        let revision = Revision(self.published);
        let term = Term(3);

        if self.random.draw(12) == 0 {
            self.handle(Input::Gap { revision, term });
        } else {
            self.handle(Input::Published { revision, term, changes });
        }
    }

    fn take(&mut self, stream: u64) {
        let waiting = self.outbox.entry(stream).or_default();
        let n = self.random.draw(waiting.len() + 1);
        waiting.drain(..n);
        self.handle(Input::Credit { stream: StreamId(stream), n });
    }

    fn read(&mut self) {
        if let Some(job) = self.jobs.pop() {
            let result = job.run(&self.past).unwrap();
            // Sometimes publish more changes before the read result reaches the hub.
            if self.random.draw(3) == 0 {
                self.publish();
            }
            self.handle(Input::HistoryRead(result));
        }
    }

    /// Performs one random action. The width of each range below is that action's weight.
    fn step(&mut self) {
        let open_streams = self.streams.len();
        let stream = self.streams.get(self.random.draw(open_streams.max(1))).copied();

        match (self.random.draw(40), stream) {
            (0..2, _) if open_streams < 4 => self.open_stream(),
            (2, Some(stream)) if open_streams > 1 => self.close_stream(stream),
            (3..8, Some(stream)) => self.create(stream),
            (8..10, Some(stream)) => self.cancel(stream),
            (10..24, _) => self.publish(),
            (24..28, _) => self.read(),
            (28..31, Some(stream)) => self.take(stream),
            (31, _) if self.published > 20 => {
                let revision = self.published - self.random.draw(20) as i64;
                self.past.compacted = self.past.compacted.max(revision);
            }
            (32..35, Some(stream)) => self
                .send_request(stream, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
            _ => {
                self.now_ms += 1;
                self.handle(Input::Tick { now_ms: self.now_ms });
            }
        }
    }

    fn open_stream(&mut self) {
        self.opened += 1;
        self.streams.push(self.opened);
        let stream = StreamId(self.opened);
        self.handle(Input::Open { stream, now_ms: self.now_ms, jitter_ms: 0 });
    }

    fn close_stream(&mut self, stream: u64) {
        self.streams.retain(|s| *s != stream);
        self.handle(Input::Close { stream: StreamId(stream) });
        self.clients.retain(|(s, _), _| *s != stream);
        self.outbox.remove(&stream);
    }

    /// Drains all outboxes and history reads, then checks that every remaining watcher received all
    /// of its events.
    fn drain_and_check(&mut self) {
        for _ in 0..20_000 {
            for stream in self.streams.clone() {
                let n = self.outbox.remove(&stream).unwrap_or_default().len();
                self.handle(Input::Credit { stream: StreamId(stream), n });
            }

            let Some(job) = self.jobs.pop() else { break };
            let result = job.run(&self.past).unwrap();
            self.handle(Input::HistoryRead(result));
        }

        assert!(self.jobs.is_empty() && self.hub.counts().slow == 0, "a watcher never caught up");
        for client in self.clients.values().filter(|c| !c.canceled) {
            client.assert_synced_at(self.published, &self.past);
        }

        let watching = self.clients.values().filter(|c| !c.canceled).count();
        assert_eq!(
            (self.hub.counts().watchers, self.hub.counts().streams),
            (watching, self.streams.len())
        );
        assert_eq!(self.hub.counts().events, self.events as u64);
    }
}

#[test]
fn watchers_receive_exactly_the_expected_events() {
    let mut events = 0;
    let mut stalled = 0;
    for seed in 1..=250 {
        let mut world = World::new(seed);
        for _ in 0..800 {
            world.step();
        }
        world.drain_and_check();

        events += world.events;
        stalled += usize::from(world.max_slots_used >= OUTBOX_MAX);
    }

    assert!(
        events > 100_000 && stalled > 30,
        "the simulation had too little activity: {events} events, {stalled} stalls"
    );
}
