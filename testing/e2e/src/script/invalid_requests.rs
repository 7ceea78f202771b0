//! Script that sends oversized and malformed requests, calls to unknown services, and invalid
//! metadata.

use super::{put, range};
use crate::record::ScriptSession;
use crate::request;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

/// Runs the script of invalid requests.
pub async fn run(session: &mut ScriptSession) {
    sizes(session).await;
    malformed(session).await;
    metadata(session).await;
    unknown(session).await;
    range(session, pb::RangeRequest { keys_only: true, ..request::all_keys() }).await;
}

/// Puts a value of `len` bytes. Records the size instead of the request, which is too large for the
/// transcript.
async fn sized_put(session: &mut ScriptSession, len: usize) {
    let response: Result<pb::PutResponse, Status> =
        session.wire.unary(request::PUT, &request::put("big", &"x".repeat(len))).await;
    session.record(format_args!("a put of {len} bytes"), &response, &[]);
}

async fn sizes(session: &mut ScriptSession) {
    for len in [
        1_572_000, 1_572_800, 1_572_840, 1_572_864, 1_600_000, 2_097_100, 2_097_152, 2_200_000,
        5_000_000,
    ] {
        sized_put(session, len).await;
    }
    let value = "x".repeat(100_000);
    let ops = |n: usize| {
        (0..n).map(|i| request::Op::op(request::put(&format!("k{i}"), &value))).collect()
    };
    for n in [15, 16, 25] {
        let response: Result<pb::TxnResponse, Status> =
            session.wire.unary(request::TXN, &request::txn(vec![], ops(n), vec![])).await;
        session.record(format_args!("a txn of {n} puts"), &response, &[]);
    }
    // Reads are not proposed to raft, so only the gRPC message size limit applies to them.
    let long = "k".repeat(1_700_000);
    let response: Result<pb::RangeResponse, Status> =
        session.wire.unary(request::RANGE, &request::get(&long)).await;
    session.record("a get of a long key", &response, &[]);
}

async fn malformed(session: &mut ScriptSession) {
    let cases: [(&str, &'static str, &[u8]); 8] = [
        ("a truncated field", request::RANGE, &[0x0a, 0x05, b'a']),
        (
            "an unterminated varint",
            request::PUT,
            &[0x18, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
        ),
        ("a wrong wire type", request::PUT, &[0x0f]),
        ("field number 0", request::TXN, &[0x02, 0x00]),
        ("text that is not UTF-8", "/etcdserverpb.Maintenance/Downgrade", &[0x12, 0x01, 0xff]),
        ("unknown fields", request::RANGE, &[0x0a, 0x01, b'a', 0xfa, 0x3e, 0x02, b'h', b'i']),
        ("an empty message", request::TXN, &[]),
        ("a group", request::RANGE, &[0x0a, 0x01, b'a', 0xfb, 0x3e, 0xfc, 0x3e]),
    ];
    for (label, path, message) in cases {
        let response = session.wire.bytes(path, Bytes::copy_from_slice(message), &[]).await;
        // Replace non-breaking spaces in the error text. Go's protobuf library puts either a normal
        // or a non-breaking space after `proto:`, depending on the build.
        let text = match response {
            Ok(_) => "accepted".to_owned(),
            Err(e) => format!("{:?}: {}", e.code(), e.message().replace('\u{a0}', " ")),
        };
        session.record_text(label.into(), text, &[]);
    }
}

async fn metadata(session: &mut ScriptSession) {
    let get: Bytes = request::get("a").encode_to_vec().into();
    for metadata in [
        vec![("hasleader", "true")],
        vec![("hasleader", "x")],
        vec![("client-api-version", "3.7")],
        vec![("client-api-version", "x y")],
        vec![("token", "nonsense.1")],
        vec![("authorization", "Bearer nonsense")],
        vec![("authorization", "")],
    ] {
        let response = session.wire.bytes(request::RANGE, get.clone(), &metadata).await;
        let text = response.map_or_else(|e| crate::record::format_status(&e), |_| "ok".into());
        session.record_text(format!("{metadata:?}"), text, &[]);
    }
    for (label, metadata) in
        [("token", vec![("token", "bad.1")]), ("hasleader", vec![("hasleader", "true")])]
    {
        let first = request::create(request::watch("a", "")).encode_to_vec().into();
        let mut stream = session.wire.stream(request::WATCH, first, &metadata);
        let response: Result<Option<pb::WatchResponse>, Status> = stream.next().await;
        session.record(format_args!("watch with {label}"), &response, &[]);
    }
}

async fn unknown(session: &mut ScriptSession) {
    for path in [
        "/etcdserverpb.KV/Nothing",
        "/etcdserverpb.Nothing/Range",
        "/nothing",
        "/a/b/c",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/etcdserverpb.kv/range",
    ] {
        let response = session.wire.bytes(path, Bytes::new(), &[]).await;
        let text = response.map_or_else(|e| crate::record::format_status(&e), |_| "ok".into());
        session.record_text(path.into(), text, &[]);
    }
    put(session, request::put("alive", "1")).await;
}
