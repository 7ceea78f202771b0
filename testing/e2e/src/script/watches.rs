//! Script that exercises Watch: history replay, live events, filters, fragments, progress
//! notifications, and cancellation with its reasons.

use super::{compact, delete, put, seed, txn};
use crate::record::ScriptSession;
use crate::request::{self, Op};
use crate::wire::Stream;
use api::pb::etcdserverpb as pb;
use std::time::Duration;
use tonic::Status;

/// How long to wait before concluding that the server sends no response. It is kept short because
/// many steps expect none.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// Runs the watch script.
pub async fn run(session: &mut ScriptSession) {
    seed(session, &[("a", "1"), ("b", "1"), ("a", "2"), ("w/1", "x"), ("w/2", "y")]).await;
    delete(session, request::delete("b", "")).await;
    creations(session).await;
    replays(session).await;
    live(session).await;
    several_on_one_stream(session).await;
    progress(session).await;
    compacted(session).await;
    fragments(session).await;
    unusual_requests(session).await;
}

async fn expect(session: &mut ScriptSession, stream: &mut Stream, label: &str, count: usize) {
    for n in 0..count {
        let response: Result<Option<pb::WatchResponse>, Status> = stream.next().await;
        session.record(format_args!("{label}: response {n}"), &response, &[]);
    }
}

async fn expect_no_response(session: &mut ScriptSession, stream: &mut Stream, label: &str) {
    let response: Result<Option<pb::WatchResponse>, Status> =
        stream.next_within(QUIET_PERIOD).await;
    session.record(format_args!("{label}: no response expected"), &response, &[]);
}

/// Opens a stream with one watch, and records its first `count` responses and that no more follow.
async fn open_watch(
    session: &mut ScriptSession,
    request: pb::WatchCreateRequest,
    count: usize,
) -> Stream {
    let label = format!("watch {request:?}");
    let mut stream = session.open_stream(request::WATCH, &request::create(request));
    expect(session, &mut stream, &label, count).await;
    expect_no_response(session, &mut stream, &label).await;
    stream
}

async fn creations(session: &mut ScriptSession) {
    for (key, end) in
        [("", ""), ("z", "a"), ("a", "a"), ("a", request::FROM), ("", request::FROM), ("a", "b")]
    {
        open_watch(session, request::watch(key, end), 1).await;
    }
    open_watch(
        session,
        pb::WatchCreateRequest { start_revision: -1, ..request::watch("a", "") },
        1,
    )
    .await;
    open_watch(session, pb::WatchCreateRequest { watch_id: -5, ..request::watch("a", "") }, 1)
        .await;
    open_watch(
        session,
        pb::WatchCreateRequest {
            watch_id: 7,
            progress_notify: true,
            fragment: true,
            ..request::watch("a", "")
        },
        1,
    )
    .await;
}

async fn replays(session: &mut ScriptSession) {
    for start_revision in [1, 2, 4, 7] {
        open_watch(
            session,
            pb::WatchCreateRequest {
                start_revision,
                ..request::watch(request::FROM, request::FROM)
            },
            2,
        )
        .await;
    }
    open_watch(
        session,
        pb::WatchCreateRequest { start_revision: 1, prev_kv: true, ..request::watch("a", "c") },
        2,
    )
    .await;
    for filters in [vec![0], vec![1], vec![0, 1], vec![9], vec![1, 1]] {
        let silent = filters.contains(&0) && filters.contains(&1);
        let count = if silent { 1 } else { 2 };
        open_watch(
            session,
            pb::WatchCreateRequest { start_revision: 1, filters, ..request::watch("a", "c") },
            count,
        )
        .await;
    }
    open_watch(
        session,
        pb::WatchCreateRequest { start_revision: 100, ..request::watch("a", "") },
        1,
    )
    .await;
}

async fn live(session: &mut ScriptSession) {
    const NO_PUTS: &str = "live without puts";
    const NO_DELETES: &str = "live without deletes";
    let everything = || request::watch(request::FROM, request::FROM);
    let mut streams = Vec::new();
    for (label, request) in [
        ("live", everything()),
        ("live with prev_kv", pb::WatchCreateRequest { prev_kv: true, ..everything() }),
        ("live on one key", request::watch("one", "")),
        (NO_PUTS, pb::WatchCreateRequest { filters: vec![0], ..everything() }),
        (NO_DELETES, pb::WatchCreateRequest { filters: vec![1], ..everything() }),
    ] {
        streams.push((label, open_watch(session, request, 1).await));
    }
    // Each response is read before the next write, because a server may combine several revisions
    // in one response.
    for value in ["1", "2"] {
        put(session, request::put("one", value)).await;
        expect_on_all(session, &mut streams, Some(NO_PUTS)).await;
    }
    delete(session, request::delete("one", "")).await;
    expect_on_all(session, &mut streams, Some(NO_DELETES)).await;
    delete(session, request::delete("one", "")).await;
    let ops = vec![
        request::put("one", "3").op(),
        request::put("two", "1").op(),
        request::delete("a", "").op(),
    ];
    txn(session, request::txn(vec![], ops, vec![])).await;
    expect_on_all(session, &mut streams, None).await;
    delete(session, pb::DeleteRangeRequest { prev_kv: true, ..request::delete("one", "two\0") })
        .await;
    expect_on_all(session, &mut streams, Some(NO_DELETES)).await;
    for (_, stream) in &mut streams {
        expect_no_response(session, stream, "live").await;
    }
}

/// Records one response from every stream other than the one named by `except`.
async fn expect_on_all(
    session: &mut ScriptSession,
    streams: &mut [(&str, Stream)],
    except: Option<&str>,
) {
    for (label, stream) in streams.iter_mut().filter(|(label, _)| Some(*label) != except) {
        expect(session, stream, label, 1).await;
    }
}

async fn several_on_one_stream(session: &mut ScriptSession) {
    let mut stream = open_watch(session, request::watch("s/a", ""), 1).await;
    let more = [
        pb::WatchCreateRequest { watch_id: 1, ..request::watch("s/b", "") },
        pb::WatchCreateRequest { watch_id: 1, ..request::watch("s/c", "") },
        request::watch("s/", "s0"),
        request::watch("s/d", "s/a"),
        pb::WatchCreateRequest { start_revision: -3, ..request::watch("s/a", "") },
        pb::WatchCreateRequest { watch_id: i64::MAX, ..request::watch("s/z", "") },
    ];
    for request in more {
        let label = format!("on the same stream: {request:?}");
        stream.send(&request::create(request));
        expect(session, &mut stream, &label, 1).await;
    }
    put(session, request::put("s/b", "1")).await;
    let mut both = Vec::new();
    for _ in 0..2 {
        let response: Result<Option<pb::WatchResponse>, Status> = stream.next().await;
        let id = response.as_ref().ok().and_then(Option::as_ref).map(|response| response.watch_id);
        both.push((id, format!("{:#?}", response.map_err(|e| crate::record::format_status(&e)))));
    }
    // Sort the responses, because the order between watches on one stream is unspecified.
    both.sort();
    let both: Vec<String> = both.into_iter().map(|(_, response)| response).collect();
    session.record_text("two watches, one event".into(), both.join("\n"), &[]);
    for (id, exists) in [(1, true), (99, false), (1, false), (2, true), (-1, false)] {
        stream.send(&request::cancel(id));
        let label = format!("cancel {id}");
        if exists {
            expect(session, &mut stream, &label, 1).await;
        } else {
            expect_no_response(session, &mut stream, &label).await;
        }
    }
    put(session, request::put("s/b", "2")).await;
    expect_no_response(session, &mut stream, "after the cancels").await;
    stream.send(&request::create(pb::WatchCreateRequest {
        watch_id: 1,
        ..request::watch("s/b", "")
    }));
    expect(session, &mut stream, "reuse of a canceled watch ID", 1).await;
    stream.half_close();
    put(session, request::put("s/b", "3")).await;
    expect(session, &mut stream, "after half-close", 1).await;
}

async fn progress(session: &mut ScriptSession) {
    let mut stream = session.open_stream(request::WATCH, &request::progress());
    expect_no_response(session, &mut stream, "progress without watches").await;
    stream.send(&request::create(request::watch("none", "")));
    expect(session, &mut stream, "a watch", 1).await;
    stream.send(&request::progress());
    expect(session, &mut stream, "progress", 1).await;
    put(session, request::put("other", "1")).await;
    stream.send(&request::progress());
    expect(session, &mut stream, "progress after a put", 1).await;
    stream.send(&request::create(pb::WatchCreateRequest {
        start_revision: 10_000,
        ..request::watch("none", "")
    }));
    expect(session, &mut stream, "watch from a future revision", 1).await;
    stream.send(&request::progress());
    expect_no_response(session, &mut stream, "progress with a watch from a future revision").await;
}

async fn compacted(session: &mut ScriptSession) {
    compact(session, 9).await;
    for start_revision in [1, 8] {
        open_watch(
            session,
            pb::WatchCreateRequest { start_revision, ..request::watch("one", "") },
            2,
        )
        .await;
    }
    open_watch(
        session,
        pb::WatchCreateRequest { start_revision: 9, ..request::watch("one", "") },
        2,
    )
    .await;
    open_watch(
        session,
        pb::WatchCreateRequest { start_revision: 9, prev_kv: true, ..request::watch("one", "") },
        2,
    )
    .await;
    let mut stream = open_watch(
        session,
        pb::WatchCreateRequest { start_revision: 3, ..request::watch("one", "") },
        2,
    )
    .await;
    stream.send(&request::cancel(0));
    expect(session, &mut stream, "cancel of a watch already canceled by compaction", 1).await;
}

async fn fragments(session: &mut ScriptSession) {
    let value = "v".repeat(400_000);
    let first = pb::WatchCreateRequest { fragment: true, ..request::watch("f/", "f0") };
    let mut stream = session.open_stream(request::WATCH, &request::create(first));
    expect(session, &mut stream, "fragments", 1).await;
    let mut start = 0;
    for n in 0..7 {
        let response: Result<pb::PutResponse, Status> =
            session.wire.unary(request::PUT, &request::put(&format!("f/{n}"), &value)).await;
        start = if n == 0 {
            response.expect("put of a large value failed").header.map_or(0, |h| h.revision)
        } else {
            start
        };
    }
    record_event_summaries(session, &mut stream, 7).await;

    // The seven values together exceed the size limit of a response, so the server splits them only
    // if `fragment` is set.
    let replay = pb::WatchCreateRequest { start_revision: start, ..request::watch("f/", "f0") };
    let mut stream = session.open_stream(request::WATCH, &request::create(replay));
    expect(session, &mut stream, "replay", 1).await;
    record_event_summaries(session, &mut stream, 7).await;

    // These events must be new, because Go etcd does not split a replay that is ready before it has
    // sent the `created` response.
    let split =
        pb::WatchCreateRequest { fragment: true, prev_kv: true, ..request::watch("f/", "f0") };
    let mut stream = session.open_stream(request::WATCH, &request::create(split));
    expect(session, &mut stream, "previous values", 1).await;
    delete(session, request::delete("f/", "f0")).await;
    record_event_summaries(session, &mut stream, 7).await;
}

/// Records the keys, revisions and fragment flags of responses until `events` events have arrived.
/// Values are omitted because of their size.
async fn record_event_summaries(session: &mut ScriptSession, stream: &mut Stream, events: usize) {
    let (mut seen, mut text) = (0, String::new());
    while seen < events {
        let response: Result<Option<pb::WatchResponse>, Status> = stream.next().await;
        match response {
            Ok(Some(response)) => {
                seen += response.events.len();
                let keys = response
                    .events
                    .iter()
                    .filter_map(|e| e.kv.as_ref())
                    .map(|kv| (kv.key.clone(), kv.mod_revision));
                text += &format!(
                    "fragment {} events {:?}\n",
                    response.fragment,
                    keys.collect::<Vec<_>>()
                );
            }
            other => {
                text += &format!("{other:?}");
                break;
            }
        }
    }
    session.record_text("responses".into(), text, &[]);
}

async fn unusual_requests(session: &mut ScriptSession) {
    let mut stream = session.open_stream(request::WATCH, &pb::WatchRequest { request_union: None });
    expect_no_response(session, &mut stream, "an empty request").await;
    stream.send(&request::cancel(0));
    expect_no_response(session, &mut stream, "cancel of an unknown watch").await;
    stream.send(&request::create(request::watch("x", "")));
    expect(session, &mut stream, "stream is still usable", 1).await;
}
