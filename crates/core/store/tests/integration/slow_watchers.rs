//! Tests the memory held by shared watch events when clients stop reading.
//!
//! Go etcd used to send slow watchers ever larger event batches, each of which retained its whole
//! backing array (etcd issues 17563 and 21355).

use crate::world::World;
use api::pb::etcdserverpb as pb;
use api::{ClusterId, MemberId, Term};
use pb::watch_request::RequestUnion;
use std::collections::BTreeMap;
use store::Options;
use store::watch::{Config, Effect, Hub, Input, OUTBOX_BYTES, StreamId};

const OUTBOX_MAX: usize = 128;
const STREAMS: u64 = 4;
const WATCHERS: u64 = 1000;
const VALUE: usize = 16 << 10;
const PUTS: usize = 3000;
/// Bytes by which one response may exceed the outbox limit: one history read (`BYTES_PER_READ`)
/// plus per-event overhead.
const ONE_READ: usize = (4 << 20) + (512 << 10);

/// A fake transport that buffers the unread responses of each stream.
#[derive(Default)]
struct Transport {
    waiting: BTreeMap<StreamId, Vec<pb::WatchResponse>>,
    /// Number of `Effect::SendBurst` effects received per stream. Each takes one slot in the
    /// stream's outbox.
    bursts: BTreeMap<StreamId, usize>,
}

impl Transport {
    /// Executes the hub's effects until it produces no more.
    fn run_effects(&mut self, hub: &mut Hub, world: &mut World, mut out: Vec<Effect>) {
        while !out.is_empty() {
            let mut next = Vec::new();
            for effect in out {
                match effect {
                    Effect::ReadHistory { job } => {
                        let result = job.run(&*world.publish().0).unwrap();
                        hub.handle(Input::HistoryRead(result), &mut next);
                    }
                    Effect::Send { stream, response } => {
                        self.waiting.entry(stream).or_default().push(response)
                    }
                    Effect::SendBurst { stream, burst } => {
                        *self.bursts.entry(stream).or_default() += 1;
                        self.waiting.entry(stream).or_default().extend(burst.responses());
                    }
                }
            }
            out = next;
        }
    }

    /// Returns the bytes held by all buffered responses: the event structs, plus each shared value
    /// once.
    fn held(&self) -> usize {
        let mut values = BTreeMap::new();
        let mut parts = 0;
        for event in self.waiting.values().flatten().flat_map(|response| &response.events) {
            parts += size_of_val(event);
            let value = &event.kv.as_ref().unwrap().value;
            values.insert(value.as_ptr(), value.len());
        }
        parts + values.values().sum::<usize>()
    }
}

fn put(world: &mut World, n: usize) {
    world.put(&format!("k{}", n % 50), vec![b'v'; VALUE]).unwrap();
    if world.store.overlay_bytes() > 8 << 20 {
        world.flush();
    }
}

fn new_hub(world: &mut World) -> Hub {
    let (applied, _) = world.publish();
    Hub::new(Config {
        member_id: MemberId(1),
        cluster_id: ClusterId(2),
        revision: applied.revision(),
        term: Term(1),
        max_request_bytes: 3 << 19,
        progress_interval_ms: 600_000,
        outbox_max: OUTBOX_MAX,
    })
}

/// The first watchers receive a fiftieth of each history read, and the last one all of it.
#[test]
fn narrow_watcher_does_not_hide_the_events_of_a_wide_one() {
    let mut world = World::new(Options { cache_bytes: 1 << 20, ..Options::default() });
    for n in 0..PUTS {
        put(&mut world, n);
    }
    let mut hub = new_hub(&mut world);

    let stream = StreamId(0);
    let mut out = Vec::new();
    hub.handle(Input::Open { stream, now_ms: 0, jitter_ms: 0 }, &mut out);

    // The first read serves only the first watcher, so the others start after that read.
    let watches = [vec![("k1", "", 2)], vec![("k2", "", 300); 60], vec![("k", "l", 300)]];
    for (key, range_end, start_revision) in watches.concat() {
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        hub.handle(Input::Request { stream, request, permitted: Ok(()) }, &mut out);
    }

    let mut transport = Transport::default();
    transport.run_effects(&mut hub, &mut world, out);

    let held = transport.held();
    assert!((ONE_READ..OUTBOX_BYTES + ONE_READ).contains(&held), "{held} bytes are buffered");
}

/// Half of the watchers start at old revisions, and the other half fall behind new writes. Memory
/// stays bounded while no client reads, and all events arrive once reading resumes.
#[test]
fn slow_watchers_stay_within_memory_limit() {
    let mut world = World::new(Options { cache_bytes: 1 << 20, ..Options::default() });
    for n in 0..PUTS / 2 {
        put(&mut world, n);
    }
    let mut hub = new_hub(&mut world);

    let mut out = Vec::new();
    for n in 0..WATCHERS {
        let stream = StreamId(n % STREAMS);
        if n < STREAMS {
            hub.handle(Input::Open { stream, now_ms: 0, jitter_ms: 0 }, &mut out);
        }

        let create = pb::WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            start_revision: if n < WATCHERS / 2 { 2 + (n / STREAMS) as i64 } else { 0 },
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        hub.handle(Input::Request { stream, request, permitted: Ok(()) }, &mut out);

        // The client reads the `created` response, and no other.
        out.retain(|effect| !matches!(effect, Effect::Send { .. }));
        hub.handle(Input::Credit { stream, n: 1 }, &mut out);
    }

    let mut transport = Transport::default();
    transport.run_effects(&mut hub, &mut world, out);

    let limit = STREAMS as usize * (OUTBOX_BYTES + ONE_READ);
    let mut peak = 0;
    for n in PUTS / 2..PUTS {
        put(&mut world, n);
        let (applied, changes) = world.publish();
        let mut out = Vec::new();
        hub.handle(
            Input::Published { revision: applied.revision(), term: Term(1), changes },
            &mut out,
        );
        transport.run_effects(&mut hub, &mut world, out);

        if n % 250 == 0 {
            peak = peak.max(transport.held());
            assert!(
                peak <= limit,
                "{peak} bytes are buffered for {STREAMS} streams after {n} puts; the limit is \
                 {limit}"
            );
        }
        assert!(transport.bursts.values().all(|bursts| *bursts <= OUTBOX_MAX));
    }

    assert!(peak > limit / 8, "only {peak} bytes were buffered, so the limit was not exercised");
    assert!(
        hub.counts().slow > WATCHERS as usize / 2,
        "only {} watchers are unsynced",
        hub.counts().slow
    );

    resume_reading(&mut hub, &mut world, &mut transport);
}

/// Resumes reading and checks that every watcher receives every revision exactly once, in order.
fn resume_reading(hub: &mut Hub, world: &mut World, transport: &mut Transport) {
    let newest = world.publish().0.revision();
    let mut seen: BTreeMap<(StreamId, i64), (i64, i64)> = BTreeMap::new();

    loop {
        let waiting = std::mem::take(&mut transport.waiting);
        if waiting.values().all(Vec::is_empty) {
            break;
        }

        let mut out = Vec::new();
        for (stream, responses) in waiting {
            for response in &responses {
                let revisions =
                    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision);
                for revision in revisions {
                    let (_, last) =
                        seen.entry((stream, response.watch_id)).or_insert((revision, revision - 1));
                    assert_eq!(revision, *last + 1, "{stream:?}, watcher {}", response.watch_id);
                    *last = revision;
                }
            }
            hub.handle(Input::Credit { stream, n: responses.len() }, &mut out);
        }
        transport.run_effects(hub, world, out);
    }

    assert_eq!(seen.len(), WATCHERS as usize);
    for ((stream, watcher), (first, last)) in seen {
        let n = watcher as u64 * STREAMS + stream.0;
        let current = 2 + PUTS as i64 / 2;
        let start = if n < WATCHERS / 2 { 2 + watcher } else { current };
        assert_eq!((first, last), (start, newest.0), "watcher {watcher} of {stream:?}");
    }
}
