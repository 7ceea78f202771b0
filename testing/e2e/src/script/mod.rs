//! Request scripts that run against a fresh Go etcd and a fresh oxetcd. Every request in a script
//! must have a deterministic response.

pub mod auth;
pub mod concurrency;
pub mod gateway;
pub mod health;
pub mod invalid_requests;
pub mod keys;
pub mod known_bugs;
pub mod leases;
pub mod maintenance;
pub mod random;
pub mod transactions;
pub mod transport;
pub mod watches;

use crate::record::ScriptSession;
use crate::request;
use api::pb::etcdserverpb as pb;
use tonic::Status;

/// Puts setup data without recording the responses.
pub async fn seed(session: &mut ScriptSession, pairs: &[(&str, &str)]) {
    for (key, value) in pairs {
        let result: Result<pb::PutResponse, Status> =
            session.wire.unary(request::PUT, &request::put(key, value)).await;
        result.unwrap_or_else(|e| panic!("setup put of {key} failed: {e}"));
    }
}

/// Sends a Range request and records the response.
pub async fn range(session: &mut ScriptSession, request: pb::RangeRequest) {
    let _: Result<pb::RangeResponse, Status> = session.call(request::RANGE, request).await;
}

/// Sends a Put request and records the response.
pub async fn put(session: &mut ScriptSession, request: pb::PutRequest) {
    let _: Result<pb::PutResponse, Status> = session.call(request::PUT, request).await;
}

/// Sends a DeleteRange request and records the response.
pub async fn delete(session: &mut ScriptSession, request: pb::DeleteRangeRequest) {
    let _: Result<pb::DeleteRangeResponse, Status> = session.call(request::DELETE, request).await;
}

/// Sends a Txn request and records the response.
pub async fn txn(session: &mut ScriptSession, request: pb::TxnRequest) {
    let _: Result<pb::TxnResponse, Status> = session.call(request::TXN, request).await;
}

/// Sends a Compact request and records the response.
pub async fn compact(session: &mut ScriptSession, revision: i64) {
    let _: Result<pb::CompactionResponse, Status> =
        session.call(request::COMPACT, request::compact(revision)).await;
}

/// Sends a HashKV request and records the response.
pub async fn hash_kv(session: &mut ScriptSession, revision: i64) {
    let _: Result<pb::HashKvResponse, Status> =
        session.call(request::HASH_KV, request::hash_kv(revision)).await;
}
