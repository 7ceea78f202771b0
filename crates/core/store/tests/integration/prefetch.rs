//! Tests that apply reads nothing from the disk after a write's prefetch has run.

use crate::world::{World, nested, put};
use api::pb::etcdserverpb as pb;
use api::raft::Entry;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use store::{Options, Prefetch};

/// Returns a store with keys `k0` to `k9` at revisions 2 to 11, none of which is in any cache.
fn cold_world() -> World {
    let mut world = World::new(Options::default());
    for n in 0..10 {
        world.put(&format!("k{n}"), vec![n; 5000]).unwrap();
    }

    let world = world.restart(Options { cache_bytes: 1 << 20, ..Options::default() });
    world.disk.inject(disk::Fault::ColdCache);
    world
}

fn ops(op: Request) -> Vec<pb::RequestOp> {
    vec![pb::RequestOp { request: Some(op) }]
}

fn unconditional(op: Request) -> pb::TxnRequest {
    pb::TxnRequest { success: ops(op), ..Default::default() }
}

/// Returns the update that kube-apiserver sends, but with the given compare.
fn update(target: CompareTarget, operand: TargetUnion) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: "k0".into(),
        target: target as i32,
        target_union: Some(operand),
        ..Default::default()
    };
    let get = Request::RequestRange(pb::RangeRequest { key: "k0".into(), ..Default::default() });

    pb::TxnRequest { compare: vec![compare], success: ops(put("k0", "new")), failure: ops(get) }
}

/// Returns transactions that read records, each with whether followers read them too.
fn reading_txns() -> Vec<(pb::TxnRequest, bool)> {
    let put = pb::PutRequest { key: "k5".into(), ..Default::default() };
    let put_txn = |put| unconditional(Request::RequestPut(put));
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };

    vec![
        (update(CompareTarget::Mod, TargetUnion::ModRevision(1)), false),
        (update(CompareTarget::Value, TargetUnion::Value("x".into())), true),
        (update(CompareTarget::Lease, TargetUnion::Lease(0)), true),
        (put_txn(pb::PutRequest { prev_kv: true, ..put.clone() }), false),
        (put_txn(pb::PutRequest { ignore_value: true, ..put.clone() }), true),
        (put_txn(pb::PutRequest { ignore_lease: true, ..put }), true),
        (unconditional(nested(Request::RequestDeleteRange(delete))), false),
    ]
}

fn bytes_read_by_apply(world: &mut World, txn: &pb::TxnRequest) -> u64 {
    let before = world.disk.bytes_read();
    world.apply(|request| request.txn = Some(txn.clone())).unwrap();
    world.disk.bytes_read() - before
}

#[test]
fn apply_reads_nothing_after_a_prefetch() {
    for (txn, _) in reading_txns() {
        assert!(bytes_read_by_apply(&mut cold_world(), &txn) > 0, "{txn:?}");

        let mut world = cold_world();
        let (applied, _) = world.publish();
        let prefetch = Prefetch::for_txn(&txn, &applied);
        assert!(!prefetch.is_cached(&applied), "{txn:?}");

        prefetch.run(&applied, &|_| ());
        assert_eq!(bytes_read_by_apply(&mut world, &txn), 0, "{txn:?}");
    }
}

#[test]
fn follower_prefetches_only_what_changes_its_state() {
    for (txn, is_read_by_followers) in reading_txns() {
        let header = Some(pb::RequestHeader::default());
        let request = pb::InternalRaftRequest { header, txn: Some(txn), ..Default::default() };
        let entry = Entry { data: api::wire::encode_entry(request).into(), ..Entry::default() };

        let prefetch = store::check_entry(&entry).unwrap().prefetch;
        assert_eq!(!prefetch.is_empty(), is_read_by_followers, "{prefetch:?}");
    }
}

#[test]
fn kubernetes_update_without_a_conflict_needs_no_prefetch() {
    let mut world = cold_world();
    let txn = update(CompareTarget::Mod, TargetUnion::ModRevision(2));

    assert!(Prefetch::for_txn(&txn, &world.publish().0).is_empty());
    assert_eq!(bytes_read_by_apply(&mut world, &txn), 0);
}
