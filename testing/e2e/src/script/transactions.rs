//! Script that exercises Txn: all comparison forms, branches, nesting, limits and duplicate key
//! detection.

use super::{compact, range, seed, txn};
use crate::record::ScriptSession;
use crate::request::{self, Op};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::compare::TargetUnion;

/// Runs the transaction script.
pub async fn run(session: &mut ScriptSession) {
    seed(session, &[("a", "1"), ("b", "2"), ("b", "3"), ("p/1", "x"), ("p/2", "y")]).await;
    compares(session).await;
    branches(session).await;
    duplicates(session).await;
    limits(session).await;
    revisions(session).await;
    range(session, request::all_keys()).await;
}

fn targets() -> [Option<TargetUnion>; 9] {
    [
        None,
        Some(TargetUnion::Version(1)),
        Some(TargetUnion::Version(2)),
        Some(TargetUnion::CreateRevision(2)),
        Some(TargetUnion::ModRevision(4)),
        Some(TargetUnion::ModRevision(0)),
        Some(TargetUnion::Value(Bytes::from_static(b"1"))),
        Some(TargetUnion::Value(Bytes::new())),
        Some(TargetUnion::Lease(0)),
    ]
}

async fn compares(session: &mut ScriptSession) {
    for target in -1..6 {
        for operand in targets() {
            let ops: Vec<_> = (-1..5)
                .flat_map(|result| ["a", "b", "missing"].map(|key| (result, key)))
                .map(|(result, key)| {
                    let compare = request::comparison(key, target, result, operand.clone());
                    request::txn(vec![compare], vec![], vec![request::get("a").op()]).op()
                })
                .collect();
            // Each entry of `ops` is a nested transaction with one comparison, so this one request
            // reports 18 results (six operator values times three keys).
            txn(session, request::txn(vec![], ops, vec![])).await;
        }
    }
    for (key, end) in
        [("p/", "p0"), ("a", "c"), ("x", "z"), ("z", "a"), ("a", request::FROM), ("", "")]
    {
        for result in 0..4 {
            for operand in [TargetUnion::Version(1), TargetUnion::Value(Bytes::from_static(b"x"))] {
                let target = if matches!(operand, TargetUnion::Version(_)) { 0 } else { 3 };
                let mut compare = request::comparison(key, target, result, Some(operand));
                compare.range_end = Bytes::copy_from_slice(end.as_bytes());
                txn(session, request::txn(vec![compare], vec![], vec![])).await;
            }
        }
    }
}

async fn branches(session: &mut ScriptSession) {
    txn(session, request::txn(vec![], vec![], vec![])).await;
    txn(
        session,
        request::txn(
            vec![request::value_is("a", "1")],
            vec![request::put("a", "2").op()],
            vec![request::get("a").op()],
        ),
    )
    .await;
    txn(
        session,
        request::txn(
            vec![request::value_is("a", "1")],
            vec![request::put("a", "2").op()],
            vec![request::get("a").op()],
        ),
    )
    .await;
    txn(
        session,
        request::txn(
            vec![request::absent("n"), request::present("a")],
            vec![request::put("n", "1").op()],
            vec![],
        ),
    )
    .await;
    let everything = request::all_keys;
    let mixed = vec![
        request::put("m", "1").op(),
        everything().op(),
        request::delete("a", "").op(),
        everything().op(),
        pb::PutRequest { prev_kv: true, ..request::put("b", "4") }.op(),
        pb::DeleteRangeRequest { prev_kv: true, ..request::delete("p/", "p0") }.op(),
        everything().op(),
        request::txn(
            vec![request::present("a")],
            vec![request::put("then", "1").op()],
            vec![request::put("else", "1").op()],
        )
        .op(),
        everything().op(),
    ];
    txn(session, request::txn(vec![], mixed, vec![])).await;
    txn(session, request::txn(vec![], vec![request::delete("nothing", "").op()], vec![])).await;
    let serializable = pb::RangeRequest { serializable: true, ..everything() };
    txn(
        session,
        request::txn(
            vec![],
            vec![serializable.op(), everything().op()],
            vec![request::get("a").op()],
        ),
    )
    .await;
    let deep = (0..5).fold(request::put("deep", "1").op(), |inner, _| {
        request::txn(vec![], vec![inner], vec![]).op()
    });
    txn(session, request::txn(vec![], vec![deep], vec![])).await;
}

async fn duplicates(session: &mut ScriptSession) {
    let nested = |then: Vec<pb::RequestOp>, other: Vec<pb::RequestOp>| {
        request::txn(vec![], then, other).op()
    };
    let put = |key: &str| request::put(key, "d").op();
    let delete = |key: &str, end: &str| request::delete(key, end).op();
    let cases: Vec<Vec<pb::RequestOp>> = vec![
        vec![put("k"), put("k")],
        vec![put("k"), delete("k", "")],
        vec![delete("k", ""), put("k")],
        vec![delete("a", "z"), put("k")],
        vec![put("k"), delete("a", "k")],
        vec![delete("a", "z"), delete("k", "")],
        vec![put("k"), delete("a", request::FROM)],
        vec![nested(vec![put("k")], vec![put("k")])],
        vec![nested(vec![put("k")], vec![]), nested(vec![put("k")], vec![])],
        vec![put("k"), nested(vec![put("k")], vec![])],
        vec![put("k"), nested(vec![delete("k", "")], vec![])],
        vec![delete("k", ""), nested(vec![put("k")], vec![])],
        vec![nested(vec![delete("k", "")], vec![]), nested(vec![put("k")], vec![])],
        vec![nested(vec![put("k")], vec![]), nested(vec![delete("k", "")], vec![])],
        vec![nested(vec![put("k")], vec![delete("k", "")])],
        vec![nested(vec![put("k"), put("k")], vec![])],
        vec![
            put("k"),
            put("l"),
            nested(vec![put("m"), nested(vec![put("n")], vec![put("l")])], vec![]),
        ],
    ];
    for ops in cases {
        txn(session, request::txn(vec![], ops.clone(), vec![])).await;
        txn(
            session,
            request::txn(vec![request::present("missing")], vec![request::get("a").op()], ops),
        )
        .await;
    }
}

async fn limits(session: &mut ScriptSession) {
    let gets = |n: usize| (0..n).map(|_| request::get("a").op()).collect::<Vec<_>>();
    for n in [128, 129] {
        txn(session, request::txn(vec![], gets(n), vec![])).await;
        txn(session, request::txn(vec![], vec![], gets(n))).await;
        txn(
            session,
            request::txn((0..n).map(|_| request::present("missing")).collect(), vec![], vec![]),
        )
        .await;
    }
    // Test both sides of the `--max-txn-ops` limit of 128. A nested transaction counts as one
    // operation of its parent, so it may contain only 127 itself.
    for n in [127, 128] {
        txn(
            session,
            request::txn(vec![], vec![request::txn(vec![], gets(n), vec![]).op()], vec![]),
        )
        .await;
    }
    let two = vec![
        request::txn(vec![], gets(126), vec![]).op(),
        request::txn(vec![], gets(126), vec![]).op(),
    ];
    txn(session, request::txn(vec![], two, vec![])).await;
    for bad in [
        vec![request::get("").op()],
        vec![request::put("", "x").op()],
        vec![request::delete("", "x").op()],
        vec![pb::RequestOp { request: None }],
        vec![pb::PutRequest { ignore_value: true, ..request::put("a", "x") }.op()],
        vec![pb::PutRequest { ignore_lease: true, lease: 1, ..request::put("a", "x") }.op()],
        vec![pb::PutRequest { ignore_value: true, ..request::put("missing", "") }.op()],
        vec![pb::PutRequest { lease: 4711, ..request::put("a", "x") }.op()],
        vec![pb::RangeRequest { sort_order: 9, ..request::get("a") }.op()],
        vec![pb::RangeRequest { sort_target: 9, ..request::get("a") }.op()],
    ] {
        txn(
            session,
            request::txn(vec![], vec![request::put("first", "1").op(), bad[0].clone()], vec![]),
        )
        .await;
        txn(session, request::txn(vec![], vec![], bad.clone())).await;
        txn(session, request::txn(vec![], vec![request::txn(vec![], vec![], bad).op()], vec![]))
            .await;
    }
    txn(session, request::txn(vec![request::present("")], vec![], vec![])).await;
}

async fn revisions(session: &mut ScriptSession) {
    compact(session, 5).await;
    for revision in [-2, -1, 1, 4, 5, 6, 1000] {
        let old = pb::RangeRequest { revision, ..request::all_keys() };
        txn(session, request::txn(vec![], vec![old.clone().op()], vec![])).await;
        txn(
            session,
            request::txn(vec![], vec![request::put("w", "1").op(), old.clone().op()], vec![]),
        )
        .await;
        txn(
            session,
            request::txn(
                vec![request::present("missing")],
                vec![old.op()],
                vec![request::get("w").op()],
            ),
        )
        .await;
    }
}
