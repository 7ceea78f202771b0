//! Fuzzes the response decoders of `oxetcd-bench`. Its validation, and therefore its results,
//! depend on them.

use super::{EMPTY, checked_ok};
use crate::Target;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, KeyValue};
use bench::skim;
use bench::wire::{Deframer, Failure, frame};
use bytes::Bytes;
use prost::Message;

/// Fuzzes how the benchmark client splits a response body into gRPC messages. The first input byte
/// sets how many bytes arrive at a time, and the remaining bytes are the body.
pub const FRAMES: Target = Target {
    name: "bench-frames",
    corpus: || {
        let body = [frame(&range()), frame(&()), frame(&watch())].concat();
        [0, 3, 40, 255].map(|chunk| [&[chunk], &body[..]].concat()).into()
    },
    run: |input| {
        let Some((chunk, body)) = input.split_first() else { return false };
        let chunk = usize::from(*chunk) + 1;
        let unchunked = messages(body, body.len().max(1), Deframer::message);
        assert_eq!(
            messages(body, chunk, Deframer::message),
            unchunked,
            "chunk boundaries should not affect the decoded messages"
        );
        let mut message = Vec::new();
        let joined = |deframer: &mut Deframer| {
            while let Some(part) = deframer.part()? {
                message.extend_from_slice(&part.fields);
                if part.is_last {
                    return Ok(Some(std::mem::take(&mut message).into()));
                }
            }
            Ok(None)
        };
        assert_eq!(
            messages(body, chunk, joined),
            unchunked,
            "incremental parts should reassemble into the same messages"
        );
        checked_ok(unchunked).is_some_and(|(_, is_truncated)| !is_truncated)
    },
    ..EMPTY
};

/// Fuzzes the benchmark's `skim` parsers, which read selected fields of a response without decoding
/// all of it. They must never panic, and must agree with prost on messages that prost encoded.
pub const FIELDS: Target = Target {
    name: "bench-fields",
    corpus: || {
        let read =
            pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(range())) };
        let txn = pb::TxnResponse { header: header(), succeeded: true, responses: vec![read] };
        vec![range().encode_to_vec(), watch().encode_to_vec(), txn.encode_to_vec()]
    },
    run: |input| {
        std::hint::black_box((skim::revision(input), skim::keep_alive(input)));
        std::hint::black_box((skim::range(input), skim::watch(input, |_, _| {}), skim::txn(input)));
        check_against_prost(input, check_range)
            | check_against_prost(input, check_watch)
            | check_against_prost(input, check_txn)
    },
    ..EMPTY
};

/// Feeds `body` to a `Deframer`, `chunk` bytes at a time, and extracts gRPC messages with `take`.
/// Returns the messages and whether the body ends mid-message.
fn messages(
    body: &[u8],
    chunk: usize,
    mut take: impl FnMut(&mut Deframer) -> Result<Option<Bytes>, Failure>,
) -> Result<(Vec<Bytes>, bool), Failure> {
    let (mut deframer, mut messages) = (Deframer::default(), Vec::new());
    for chunk in body.chunks(chunk) {
        deframer.feed(Bytes::copy_from_slice(chunk));
        while let Some(message) = take(&mut deframer)? {
            messages.push(message);
        }
    }
    Ok((messages, deframer.has_partial_message()))
}

/// Decodes `input` as `M` and runs `check` on the message and its re-encoding. Returns whether it
/// decoded.
fn check_against_prost<M: Message + Default>(input: &[u8], check: fn(&M, &[u8])) -> bool {
    M::decode(input).map(|response| check(&response, &response.encode_to_vec())).is_ok()
}

fn check_range(response: &pb::RangeResponse, encoded: &[u8]) {
    let expected = skim::Range {
        revision: response.header.unwrap_or_default().revision,
        kvs: response.kvs.len() as u64,
        count: response.count,
    };
    assert_eq!(skim::range(encoded), Some(expected));
    assert_eq!(skim::revision(encoded), response.header.map(|header| header.revision));
}

fn check_watch(response: &pb::WatchResponse, encoded: &[u8]) {
    let mut events = Vec::new();
    let summary = skim::watch(encoded, |summary, pair| events.push((summary.watch_id, pair)));
    assert_eq!(
        summary.map(|summary| (summary.created, summary.canceled)),
        Some((response.created, response.canceled))
    );
    let expected: Vec<_> =
        response.events.iter().map(|event| (response.watch_id, pair(event.kv.as_ref()))).collect();
    assert_eq!(events, expected);
}

fn check_txn(response: &pb::TxnResponse, encoded: &[u8]) {
    let summary = skim::txn(encoded).map(|summary| (summary.succeeded, summary.responses));
    assert_eq!(summary, Some((response.succeeded, response.responses.len() as u64)));
}

fn pair(kv: Option<&KeyValue>) -> skim::Pair<'_> {
    kv.map(|kv| skim::Pair { key: &kv.key, mod_revision: kv.mod_revision, value: &kv.value })
        .unwrap_or_default()
}

fn header() -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: 1,
        member_id: u64::MAX,
        revision: 3_000_000,
        raft_term: 2,
    })
}

/// Returns key-value pairs whose revisions encode as varints of one to four bytes.
fn kvs() -> [KeyValue; 4] {
    let kv = KeyValue { key: "key".into(), value: vec![7; 130].into(), ..Default::default() };
    [3, 300, 30_000, 3_000_000].map(|mod_revision| KeyValue { mod_revision, ..kv.clone() })
}

fn range() -> pb::RangeResponse {
    pb::RangeResponse { header: header(), kvs: kvs().into(), more: true, count: 9 }
}

fn watch() -> pb::WatchResponse {
    let events = kvs().map(|kv| Event { kv: Some(kv), ..Default::default() }).into();
    pb::WatchResponse { header: header(), watch_id: 5, events, ..Default::default() }
}
