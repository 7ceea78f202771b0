//! Request scripts that run against a fresh Go etcd and a fresh oxetcd. Every request in a script must have a deterministic response.

pub mod auth;
pub mod concurrency;
pub mod gateway;
pub mod health;
pub mod keys;
pub mod known_bugs;
pub mod leases;
pub mod maintenance;
pub mod random;
pub mod refusals;
pub mod transactions;
pub mod transport;
pub mod watches;

use crate::ask;
use crate::record::Side;
use api::pb::etcdserverpb as pb;
use tonic::Status;

/// Puts setup data without recording the responses.
pub async fn seed(side: &mut Side, pairs: &[(&str, &str)]) {
    for (key, value) in pairs {
        let done: Result<pb::PutResponse, Status> = side.wire.unary(ask::PUT, &ask::put(key, value)).await;
        done.unwrap_or_else(|e| panic!("setup put of {key} failed: {e}"));
    }
}

/// Sends a Range request and records the response.
pub async fn range(side: &mut Side, request: pb::RangeRequest) {
    let _: Result<pb::RangeResponse, Status> = side.ask(ask::RANGE, request).await;
}

/// Sends a Put request and records the response.
pub async fn put(side: &mut Side, request: pb::PutRequest) {
    let _: Result<pb::PutResponse, Status> = side.ask(ask::PUT, request).await;
}

/// Sends a DeleteRange request and records the response.
pub async fn delete(side: &mut Side, request: pb::DeleteRangeRequest) {
    let _: Result<pb::DeleteRangeResponse, Status> = side.ask(ask::DELETE, request).await;
}

/// Sends a Txn request and records the response.
pub async fn txn(side: &mut Side, request: pb::TxnRequest) {
    let _: Result<pb::TxnResponse, Status> = side.ask(ask::TXN, request).await;
}

/// Sends a Compact request and records the response.
pub async fn compact(side: &mut Side, revision: i64) {
    let _: Result<pb::CompactionResponse, Status> = side.ask(ask::COMPACT, ask::compact(revision)).await;
}

/// Sends a HashKV request and records the response.
pub async fn hash_kv(side: &mut Side, revision: i64) {
    let _: Result<pb::HashKvResponse, Status> = side.ask(ask::HASH_KV, ask::hash_kv(revision)).await;
}
