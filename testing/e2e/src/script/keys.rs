//! Script that exercises Range, RangeStream, Put, DeleteRange and Compact.

use super::{compact, delete, hash_kv, put, range, seed};
use crate::record::ScriptSession;
use crate::request;
use api::pb::etcdserverpb as pb;

/// Sends KV requests with every option, alone and combined, to a store with several revisions.
pub async fn run(session: &mut ScriptSession) {
    puts(session).await;
    ranges(session).await;
    streams(session).await;
    deletes(session).await;
    compactions(session).await;
}

async fn puts(session: &mut ScriptSession) {
    range(session, request::all_keys()).await;
    put(session, request::put("a", "1")).await;
    put(session, pb::PutRequest { prev_kv: true, ..request::put("a", "2") }).await;
    put(session, pb::PutRequest { prev_kv: true, ..request::put("new", "") }).await;
    put(session, request::put("", "v")).await;
    put(session, pb::PutRequest { lease: 77, ..request::put("a", "x") }).await;
    for ignore_value in [false, true] {
        for ignore_lease in [false, true] {
            for (key, value, lease) in
                [("a", "", 0), ("a", "v", 0), ("a", "", 5), ("missing", "", 0)]
            {
                let request = pb::PutRequest {
                    ignore_value,
                    ignore_lease,
                    lease,
                    ..request::put(key, value)
                };
                put(session, request).await;
            }
        }
    }
    range(session, request::all_keys()).await;
}

async fn ranges(session: &mut ScriptSession) {
    seed(
        session,
        &[
            ("b", "9"),
            ("c", "1"),
            ("b/1", "x"),
            ("b/2", "y"),
            ("b", "3"),
            ("d", "zz"),
            ("b/1", "y"),
        ],
    )
    .await;
    let all = request::all_keys;
    range(session, request::get("a")).await;
    range(session, request::get("nothing")).await;
    range(session, request::range("b/", &request::prefix_end("b/"))).await;
    range(session, request::range("c", request::FROM)).await;
    range(session, request::range("z", "a")).await;
    range(session, request::range("a", "a")).await;
    range(session, request::range("", "z")).await;
    for limit in [-5, -1, 0, 1, 2, 3, 100, i64::MAX] {
        range(session, pb::RangeRequest { limit, ..all() }).await;
    }
    for revision in [-2, -1, 0, 1, 2, 3, 8, 12, 99, i64::MAX, i64::MIN] {
        range(session, pb::RangeRequest { revision, ..all() }).await;
        range(session, pb::RangeRequest { revision, ..request::get("b") }).await;
    }
    for sort_order in -1..4 {
        for sort_target in -1..6 {
            range(session, pb::RangeRequest { sort_order, sort_target, ..all() }).await;
        }
    }
    for sort_target in 0..5 {
        range(session, pb::RangeRequest { sort_order: 2, sort_target, limit: 2, ..all() }).await;
    }
    for bound in [-1, 0, 1, 3, 5, 9, 100] {
        range(session, pb::RangeRequest { min_mod_revision: bound, ..all() }).await;
        range(session, pb::RangeRequest { max_mod_revision: bound, ..all() }).await;
        range(session, pb::RangeRequest { min_create_revision: bound, limit: 2, ..all() }).await;
        range(session, pb::RangeRequest { max_create_revision: bound, count_only: true, ..all() })
            .await;
    }
    for (keys_only, count_only, serializable) in
        [(true, false, false), (false, true, true), (true, true, false)]
    {
        range(session, pb::RangeRequest { keys_only, count_only, serializable, ..all() }).await;
        range(session, pb::RangeRequest { keys_only, count_only, serializable, limit: 1, ..all() })
            .await;
        range(session, pb::RangeRequest { keys_only, sort_order: 1, sort_target: 4, ..all() })
            .await;
    }
}

/// Calls RangeStream and records its response messages merged into one result, because Go etcd and
/// oxetcd may split the keys across messages differently.
async fn stream(session: &mut ScriptSession, request: pb::RangeRequest) {
    let label = format!("{} {request:?}", request::RANGE_STREAM);
    let (chunks, end) =
        session.wire.collect::<_, pb::RangeStreamResponse>(request::RANGE_STREAM, &request).await;
    let mut kvs = Vec::new();
    let mut last = None;
    for chunk in chunks.into_iter().filter_map(|c| c.range_response) {
        kvs.extend(chunk.kvs);
        last = Some((chunk.header, chunk.more, chunk.count));
    }
    let end = end.map_err(|e| crate::record::format_status(&e));
    session.record_text(label, format!("{kvs:#?}\nlast: {last:#?}\nend: {end:?}"), &[]);
}

async fn streams(session: &mut ScriptSession) {
    let all = request::all_keys;
    stream(session, all()).await;
    stream(session, request::get("nothing")).await;
    stream(session, request::get("a")).await;
    stream(session, request::range("", "")).await;
    for limit in [1, 3, 1000] {
        stream(session, pb::RangeRequest { limit, ..all() }).await;
    }
    for revision in [-1, 1, 2, 5, 1000] {
        stream(session, pb::RangeRequest { revision, ..all() }).await;
    }
    for sort_order in 0..4 {
        for sort_target in [0, 1, 4, 7] {
            stream(session, pb::RangeRequest { sort_order, sort_target, ..all() }).await;
        }
    }
    stream(session, pb::RangeRequest { min_mod_revision: 3, ..all() }).await;
    stream(session, pb::RangeRequest { max_create_revision: 3, ..all() }).await;
    stream(session, pb::RangeRequest { count_only: true, ..all() }).await;
    stream(session, pb::RangeRequest { keys_only: true, ..all() }).await;
}

async fn deletes(session: &mut ScriptSession) {
    delete(session, request::delete("", "")).await;
    delete(session, request::delete("nothing", "")).await;
    delete(session, request::delete("z", "a")).await;
    delete(
        session,
        pb::DeleteRangeRequest {
            prev_kv: true,
            ..request::delete("b/", &request::prefix_end("b/"))
        },
    )
    .await;
    delete(
        session,
        pb::DeleteRangeRequest {
            prev_kv: true,
            ..request::delete("b/", &request::prefix_end("b/"))
        },
    )
    .await;
    delete(session, request::delete("a", "")).await;
    put(session, pb::PutRequest { prev_kv: true, ..request::put("a", "again") }).await;
    range(session, request::all_keys()).await;
    delete(
        session,
        pb::DeleteRangeRequest { prev_kv: true, ..request::delete("d", request::FROM) },
    )
    .await;
    range(session, request::all_keys()).await;
}

async fn compactions(session: &mut ScriptSession) {
    for revision in [-1, 0, 999] {
        compact(session, revision).await;
    }
    for revision in [0, 1, 5, 12, 99] {
        hash_kv(session, revision).await;
    }
    compact(session, 8).await;
    for revision in [8, 7, 0, -1, 3] {
        compact(session, revision).await;
    }
    for revision in [-2, -1, 0, 1, 7, 8, 9] {
        range(session, pb::RangeRequest { revision, ..request::all_keys() }).await;
        hash_kv(session, revision).await;
    }
    delete(session, request::delete(request::FROM, request::FROM)).await;
    put(session, request::put("after", "1")).await;
    let request = pb::CompactionRequest { revision: 14, physical: false };
    let _: Result<pb::CompactionResponse, _> = session.call(request::COMPACT, request).await;
    // Wait for the background compaction at revision 14 by sending physical (blocking) compactions.
    // The HashKV calls below need this, because a compaction's hash is stored only when it
    // finishes.
    compact(session, 14).await;
    compact(session, 15).await;
    hash_kv(session, 0).await;
    hash_kv(session, 14).await;
    hash_kv(session, 15).await;
    range(session, request::all_keys()).await;
}
