//! Tests `prev_kv` in watch events (`sendLoop` in Go etcd's `v3rpc/watch.go`). It is the key's
//! value at the previous revision, or absent for a newly created key. Synced and unsynced watchers
//! must get the same result.

use crate::world::{World, delete, nested, put};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb;
use api::{ClusterId, MemberId, Term};
use pb::watch_request::RequestUnion;
use std::sync::Arc;
use store::watch::{Config, Effect, Hub, Input, PrevValues, StreamId};
use store::{Applied, Options};

const STREAM: StreamId = StreamId(1);

fn hub(applied: &Applied, start_revision: i64, out: &mut Vec<Effect>) -> Hub {
    let mut hub = Hub::new(Config {
        member_id: MemberId(1),
        cluster_id: ClusterId(1),
        revision: applied.revision(),
        term: Term(1),
        max_request_bytes: 1 << 20,
        progress_interval_ms: 1000,
        outbox_max: 128,
    });
    hub.handle(Input::Open { stream: STREAM, now_ms: 0, jitter_ms: 0 }, out);

    let create = pb::WatchCreateRequest {
        key: "n".into(),
        range_end: "o".into(),
        prev_kv: true,
        start_revision,
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    hub.handle(Input::Request { stream: STREAM, request, permitted: Ok(()) }, out);
    hub
}

/// Runs the history reads that the hub requests, and returns the sent events formatted as
/// `kind key revision previous`.
fn sent_events(hub: &mut Hub, applied: &Arc<Applied>, mut out: Vec<Effect>) -> Vec<String> {
    let mut events = Vec::new();
    while !out.is_empty() {
        let mut next = Vec::new();
        for effect in out {
            match effect {
                Effect::Send { response, .. } => events.extend(response.events.iter().map(line)),
                Effect::SendBurst { burst, .. } => {
                    let sent = burst.responses().flat_map(|response| response.events);
                    events.extend(sent.map(|event| line(&event)));
                }
                Effect::ReadHistory { job } => {
                    hub.handle(Input::HistoryRead(job.run(&**applied).unwrap()), &mut next);
                }
            }
        }
        out = next;
    }
    events
}

fn line(event: &mvccpb::Event) -> String {
    let kv = event.kv.as_ref().unwrap();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let kind = ["put", "delete"][event.r#type as usize];
    let before = event
        .prev_kv
        .as_ref()
        .map_or("-".into(), |p| format!("{}@{}", text(&p.value), p.mod_revision));
    format!("{kind} {} {} {before}", text(&kv.key), kv.mod_revision)
}

const EXPECTED: [&str; 12] = [
    "put n1 2 -",
    "delete n1 2 -",
    "put n2 3 -",
    "put n2 4 old@3",
    "delete n2 4 old@3",
    "put n3 5 -",
    "delete n3 6 old@5",
    "put n3 6 -",
    "put n3 6 -",
    "put n4 7 -",
    "put n4 8 a@7",
    "put n4 8 a@7",
];

fn change(world: &mut World) {
    world.txn(vec![nested(put("n1", "x")), nested(delete("n1", ""))]).unwrap();
    world.put("n2", "old").unwrap();
    world.txn(vec![nested(put("n2", "new")), nested(delete("n2", ""))]).unwrap();
    world.put("n3", "old").unwrap();
    world.txn(vec![delete("n", "\0"), put("n3", "fresh"), nested(put("n3", "fresher"))]).unwrap();
    world.put("n4", "a").unwrap();
    world.txn(vec![nested(put("n4", "b")), nested(put("n4", "c"))]).unwrap();
}

#[test]
fn synced_watcher_gets_value_at_previous_revision() {
    let mut world = World::new(Options::default());
    let (applied, _) = world.publish();
    let mut hub = hub(&applied, 0, &mut Vec::new());

    change(&mut world);
    let (applied, mut changes) = world.publish();
    let mut values = PrevValues::default();
    values.request(&hub, &changes, &applied);
    values.fill(&mut changes);

    let mut out = Vec::new();
    hub.handle(Input::Published { revision: applied.revision(), term: Term(1), changes }, &mut out);

    assert!(
        out.iter().all(|e| matches!(e, Effect::SendBurst { .. })),
        "events must be sent without a history read"
    );
    assert_eq!(sent_events(&mut hub, &applied, out), EXPECTED);
}

#[test]
fn unsynced_watcher_gets_same_previous_values() {
    let mut world = World::new(Options::default());
    change(&mut world);
    let (applied, _) = world.publish();

    let mut out = Vec::new();
    let mut hub = hub(&applied, 1, &mut out);
    assert_eq!(sent_events(&mut hub, &applied, out), EXPECTED);
}

#[test]
fn only_watched_values_are_read_and_not_by_apply() {
    let mut world = World::new(Options::default());
    for key in ["n1", "n2", "unwatched"] {
        world.put(key, "old").unwrap();
    }
    // A small bucket would be inline, and therefore always in memory.
    world.put("padding", vec![0; 8000]).unwrap();

    let mut world = world.restart(Options::default());
    world.disk.inject(disk::Fault::ColdCache);
    let mut hub = hub(&world.publish().0, 0, &mut Vec::new());

    let read_before = world.disk.bytes_read();
    world.put("n1", "new").unwrap();
    world.delete("n2").unwrap();
    world.put("unwatched", "new").unwrap();
    let (applied, mut changes) = world.publish();
    assert_eq!(world.disk.bytes_read(), read_before);

    let mut values = PrevValues::default();
    values.request(&hub, &changes, &applied);
    let missing = values.take_missing();
    assert_eq!(missing.len(), 2);
    for value in missing {
        values.insert(value, value.read(&applied).unwrap());
    }
    values.fill(&mut changes);

    let mut out = Vec::new();
    hub.handle(Input::Published { revision: applied.revision(), term: Term(1), changes }, &mut out);
    assert!(!hub.is_behind());
    assert_eq!(sent_events(&mut hub, &applied, out), ["put n1 6 old@2", "delete n2 7 old@3"]);
}
