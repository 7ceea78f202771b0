//! An entry counts as quick only if it reads no page, because it is applied between heartbeats.

use crate::world::{World, delete, nested, put};
use api::pb::etcdserverpb as pb;
use api::raft::Entry;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use prost::Message as _;
use store::Options;

/// Returns whether `request` is quick on a store with cold caches, whose key `k` is at revision 2.
fn is_quick(mut request: pb::InternalRaftRequest) -> bool {
    let mut world = World::new(Options::default());
    world.put("k", vec![7; 10_000]).unwrap();
    let mut world = world.restart(Options { cache_bytes: 0, ..Options::default() });

    request.header = Some(pb::RequestHeader::default());
    let entry = Entry { data: request.encode_to_vec().into(), ..Entry::default() };
    let is_quick = world.store.is_quick(&entry);

    let read_before = world.disk.bytes_read();
    let _ = world.apply(|applied| *applied = request);
    assert!(!is_quick || world.disk.bytes_read() == read_before);
    is_quick
}

fn alone(op: Op) -> pb::InternalRaftRequest {
    match op {
        Op::RequestPut(put) => pb::InternalRaftRequest { put: Some(put), ..Default::default() },
        Op::RequestDeleteRange(delete) => {
            pb::InternalRaftRequest { delete_range: Some(delete), ..Default::default() }
        }
        Op::RequestTxn(txn) => pb::InternalRaftRequest { txn: Some(txn), ..Default::default() },
        Op::RequestRange(_) => unreachable!("ranges are not logged"),
    }
}

/// Returns an update as Kubernetes sends it, which reads the key if `compare` fails.
fn update(target: CompareTarget, operand: TargetUnion) -> pb::InternalRaftRequest {
    let ops = |op| vec![pb::RequestOp { request: Some(op) }];
    let compare = pb::Compare {
        key: "k".into(),
        target: target as i32,
        target_union: Some(operand),
        ..Default::default()
    };
    let get = Op::RequestRange(pb::RangeRequest { key: "k".into(), ..Default::default() });

    let txn =
        pb::TxnRequest { compare: vec![compare], success: ops(put("k", "v")), failure: ops(get) };
    alone(Op::RequestTxn(txn))
}

#[test]
fn writes_of_single_keys_are_quick() {
    assert!(is_quick(alone(put("k", "v"))));
    assert!(is_quick(alone(delete("k", ""))));
    assert!(is_quick(update(CompareTarget::Mod, TargetUnion::ModRevision(2))));
}

#[test]
fn entries_that_read_values_or_touch_many_keys_are_not_quick() {
    let plain = pb::PutRequest { key: "k".into(), ..Default::default() };
    let requests = [
        alone(Op::RequestPut(pb::PutRequest { prev_kv: true, ..plain.clone() })),
        alone(Op::RequestPut(pb::PutRequest { ignore_value: true, ..plain.clone() })),
        alone(Op::RequestPut(pb::PutRequest { ignore_lease: true, ..plain })),
        alone(put("k", &"v".repeat(100_000))),
        alone(delete("a", "z")),
        alone(nested(delete("a", "z"))),
        update(CompareTarget::Mod, TargetUnion::ModRevision(1)),
        update(CompareTarget::Value, TargetUnion::Value("v".into())),
    ];

    for (n, request) in requests.into_iter().enumerate() {
        assert!(!is_quick(request), "request {n}");
    }
}
