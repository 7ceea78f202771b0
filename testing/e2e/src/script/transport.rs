//! Script that exercises the HTTP layer under gRPC: content types, encodings, deadlines and
//! HTTP/1.1.

use crate::http;
use crate::record::ScriptSession;
use crate::request;
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;

const GRPC: (&str, &str) = ("content-type", "application/grpc");
const TE: (&str, &str) = ("te", "trailers");

/// Runs the HTTP transport script.
pub async fn run(session: &mut ScriptSession) {
    let get = frame(0, &request::get("a").encode_to_vec());
    let long = "9".repeat(9);
    for headers in [
        vec![GRPC, TE],
        vec![GRPC],
        vec![("content-type", "application/grpc+proto"), TE],
        vec![("content-type", "application/grpc+json"), TE],
        vec![("content-type", "application/grpc;x"), TE],
        vec![("content-type", "text/plain"), TE],
        vec![("content-type", "application/json"), TE],
        vec![GRPC, TE, ("grpc-encoding", "identity")],
        vec![GRPC, TE, ("grpc-encoding", "gzip")],
        vec![GRPC, TE, ("grpc-encoding", "snappy")],
        vec![GRPC, TE, ("grpc-accept-encoding", "gzip")],
        vec![GRPC, TE, ("grpc-timeout", "5S")],
        vec![GRPC, TE, ("grpc-timeout", "x")],
        vec![GRPC, TE, ("grpc-timeout", "5Q")],
        vec![GRPC, TE, ("grpc-timeout", &long)],
    ] {
        post(session, request::RANGE, &headers, get.clone()).await;
    }
    post(session, request::RANGE, &[GRPC, TE], frame(1, &request::get("a").encode_to_vec())).await;
    post(session, request::RANGE, &[GRPC, TE], Bytes::new()).await;
    post(session, request::RANGE, &[GRPC, TE], get.slice(..3)).await;
    post(session, request::RANGE, &[GRPC, TE, ("client-api-version", "3.6")], get.clone()).await;
    for path in ["/version", "/nothing", "/v2/keys"] {
        let (status, body) = http::get(&session.address, path);
        session.record_text(format!("GET {path}"), format!("{status}\n{body}"), &[]);
    }
}

fn frame(flag: u8, message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(flag);
    frame.put_u32(u32::try_from(message.len()).expect("message length should fit in u32"));
    frame.extend_from_slice(message);
    frame.freeze()
}

async fn post(session: &mut ScriptSession, path: &str, headers: &[(&str, &str)], body: Bytes) {
    let response = http::post(&session.address, path, headers, body.clone()).await;
    session.record_text(
        format!("POST {path} {headers:?} {} bytes", body.len()),
        format!("{response:#?}"),
        &[],
    );
}
