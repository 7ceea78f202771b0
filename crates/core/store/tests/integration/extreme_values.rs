//! Tests that extreme numbers in requests, settings and files cause no arithmetic overflow.

use crate::world::World;
use api::pb::etcdserverpb as pb;
use api::{ClusterId, MemberId, Revision, Term};
use std::path::Path;
use store::watch::{Config, Effect, Hub, Input, StreamId};
use store::{Options, Store};

const EXTREMES: [i64; 3] = [i64::MIN, -1, i64::MAX];

fn thirty_keys() -> World {
    let mut world = World::new(Options::default());
    for n in 0..30 {
        world.put(&format!("k{n}"), "v").unwrap();
    }
    world
}

#[test]
fn ranges_accept_extreme_limits() {
    let applied = thirty_keys().publish().0;
    for limit in EXTREMES {
        let r = pb::RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            limit,
            revision: i64::MIN,
            ..Default::default()
        };
        assert_eq!(applied.range(&r).unwrap().kvs.len(), 30);
        assert!(applied.try_range_inline(&r).is_none());

        for max_bytes in [0, usize::MAX] {
            let mut stream = applied.range_stream(&r, max_bytes).unwrap();
            let chunks = std::iter::from_fn(|| stream.next_chunk(&applied, &|_| ()).unwrap());
            assert_eq!(chunks.flat_map(|chunk| chunk.kvs).count(), 30);
        }
    }
}

#[test]
fn extreme_revisions_and_ttls_are_rejected_or_clamped() {
    let mut world = thirty_keys();
    for n in EXTREMES {
        assert!(world.schedule_compaction(n).is_err());
        assert_eq!(world.publish().0.hash_kv(Revision(n), &|_| ()).is_ok(), n < 0);
        let grant = world.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { id: n, ttl: n }));
        assert_eq!(grant.is_ok(), n < 0);
    }
}

#[test]
fn watch_hub_accepts_extreme_settings_and_revisions() {
    let mut hub = Hub::new(Config {
        member_id: MemberId(1),
        cluster_id: ClusterId(1),
        revision: Revision(1),
        term: Term(1),
        max_request_bytes: usize::MAX,
        progress_interval_ms: u64::MAX,
        outbox_max: 16,
    });

    let stream = StreamId(1);
    let mut out = Vec::new();
    hub.handle(Input::Open { stream, now_ms: 1, jitter_ms: 1 }, &mut out);
    for n in [i64::MIN, 2, i64::MAX] {
        let create = pb::WatchCreateRequest {
            key: "k0".into(),
            start_revision: n,
            watch_id: n,
            fragment: true,
            ..Default::default()
        };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let request = pb::WatchRequest { request_union };
        hub.handle(Input::Request { stream, request, permitted: Ok(()) }, &mut out);
    }

    out.clear();
    let (applied, changes) = thirty_keys().publish();
    hub.handle(Input::Published { revision: applied.revision(), term: Term(1), changes }, &mut out);
    assert!(matches!(&out[..], [Effect::Send { response, .. }] if response.watch_id == 2));
}

#[test]
fn stored_revisions_out_of_range_are_rejected() {
    for (main, sub) in [(-1, 0), (i64::MIN, 0), (i64::MAX, 0), (2, -1), (2, i64::MAX)] {
        let disk = World::new(Options::default()).disk.shared();
        let path = Path::new("/db");
        let mut tx =
            bolt::Db::open(disk.clone(), path, bolt::Options::default()).unwrap().begin().unwrap();
        let key = [&i64::to_be_bytes(main)[..], b"_", &i64::to_be_bytes(sub), b"t"].concat();
        tx.put(b"key", key.into(), "".into(), bolt::Fill::Append).unwrap();
        tx.commit().unwrap();

        let error = Store::open(disk, path, Options::default()).unwrap_err().to_string();
        assert!(error.contains("revision"), "{main}_{sub}: {error}");
    }
}
