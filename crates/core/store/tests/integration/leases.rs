//! Tests for lease persistence and key attachment.

use crate::world::{World, delete, nested};
use api::LeaseId;
use api::pb::etcdserverpb as pb;
use disk::Fault;
use pb::request_op::Request;
use std::path::Path;
use store::Options;

#[test]
fn restart_raises_lease_ttls_to_new_minimum() {
    let mut world = World::new(Options { min_lease_ttl: 1, ..Options::default() });
    for ttl in [1, 60] {
        world.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { id: ttl, ttl })).unwrap();
    }

    let mut world = world.restart(Options { min_lease_ttl: 5, ..Options::default() });
    let (applied, _) = world.publish();
    let ttls: Vec<_> = applied.leases().map(|(id, lease)| (id, lease.ttl())).collect();
    assert_eq!(ttls, [(LeaseId(1), 5), (LeaseId(60), 60)]);
}

/// The test sets no cluster version, so the store treats it as below 3.6.
#[test]
fn remaining_ttl_is_persisted_below_3_6_only_with_feature_gate() {
    for (lease_checkpoint_persist, kept) in [(false, 0), (true, 7)] {
        let options = Options { lease_checkpoint_persist, ..Options::default() };
        let mut world = World::new(options.clone());
        world.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { id: 1, ttl: 60 })).unwrap();

        let checkpoint = pb::LeaseCheckpoint { id: 1, remaining_ttl: 7 };
        let request = pb::LeaseCheckpointRequest { checkpoints: vec![checkpoint] };
        world.apply(|r| r.lease_checkpoint = Some(request)).unwrap();

        let mut world = world.restart(options);
        let (applied, _) = world.publish();
        let remaining: Vec<_> = applied.leases().map(|(_, lease)| lease.remaining_ttl()).collect();
        assert_eq!(remaining, [kept]);
    }
}

/// Returns a put whose value fills most of a page, so that one cached page cannot serve other keys.
fn put(key: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; 3000].into(),
        lease,
        ..Default::default()
    }
}

/// Returns each lease ID with its attached keys, concatenated.
fn attached(world: &mut World) -> Vec<(i64, String)> {
    let (applied, _) = world.publish();
    let text = |keys: Vec<bytes::Bytes>| {
        keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect()
    };
    applied.leases().map(|(id, lease)| (id.0, text(lease.keys()))).collect()
}

/// Apply must not block on reading old values from disk. Like Go etcd, it determines a key's
/// existence and lease from memory.
#[test]
fn puts_and_deletes_read_no_old_values() {
    let mut world = World::new(Options::default());
    for id in [7, 8] {
        world.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { id, ttl: 60 })).unwrap();
    }
    for (key, lease) in [("a", 7), ("b", 7), ("c", 7), ("d", 7), ("e", 8), ("f", 0), ("g", 0)] {
        world.apply(|r| r.put = Some(put(key, lease))).unwrap();
    }

    let mut world = world.restart(Options { cache_bytes: 0, ..Options::default() });
    let length = world.disk.read_whole(Path::new("/db")).unwrap().len() as u64;
    for offset in (0..length).step_by(4096) {
        world.disk.inject(Fault::Read { path: "/db".into(), offset });
    }

    let all =
        pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    assert!(
        world.publish().0.range(&all).is_err(),
        "the injected faults must make value reads fail"
    );
    assert_eq!(attached(&mut world), [(7, "abcd".into()), (8, "e".into())]);

    // Move one key to another lease, detach one, and keep one on the same lease.
    for (key, lease) in [("a", 8), ("b", 0), ("c", 7)] {
        world.apply(|r| r.put = Some(put(key, lease))).unwrap();
    }
    assert_eq!(attached(&mut world), [(7, "cd".into()), (8, "ae".into())]);

    // Delete a key and recreate it with another lease in one txn.
    let again = Request::RequestPut(put("d", 8));
    world.txn(vec![nested(delete("d", "")), nested(again)]).unwrap();
    assert_eq!(attached(&mut world), [(7, "c".into()), (8, "ade".into())]);

    world.txn(vec![delete("e", "g")]).unwrap();
    world.apply(|r| r.lease_revoke = Some(pb::LeaseRevokeRequest { id: 7 })).unwrap();
    assert_eq!(attached(&mut world), [(8, "ad".into())]);

    world.disk.inject(Fault::Heal);
    let left = world.publish().0.range(&all).unwrap().kvs;
    assert_eq!(left.iter().map(|kv| &kv.key[..]).collect::<Vec<_>>(), [b"a", b"b", b"d", b"g"]);
    world.store.verify().unwrap();
    world.flush();
    world.store.verify_restart().unwrap();
}
