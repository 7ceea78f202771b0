//! Script that exercises all lease requests, key attachment and expiry.

use super::{delete, put, range, txn};
use crate::record::ScriptSession;
use crate::request::{self, Op};
use api::pb::etcdserverpb as pb;
use std::time::Duration;
use tonic::Status;

const ID: i64 = 0x1234_5678;
/// Maximum time to wait for a lease with a TTL of two seconds to expire.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the lease script.
pub async fn run(session: &mut ScriptSession) {
    grants(session).await;
    attachments(session).await;
    keepalives(session).await;
    expiry(session).await;
}

async fn grant(session: &mut ScriptSession, id: i64, ttl: i64) {
    let _: Result<pb::LeaseGrantResponse, Status> =
        session.call(request::GRANT, request::grant(id, ttl)).await;
}

async fn revoke(session: &mut ScriptSession, id: i64) {
    let _: Result<pb::LeaseRevokeResponse, Status> =
        session.call(request::REVOKE, pb::LeaseRevokeRequest { id }).await;
}

/// Sends LeaseTimeToLive and records the response. The remaining TTL is normalized, because it
/// depends on timing.
async fn time_to_live(session: &mut ScriptSession, id: i64, keys: bool) {
    let request = pb::LeaseTimeToLiveRequest { id, keys };
    let response: Result<pb::LeaseTimeToLiveResponse, Status> =
        session.wire.unary(request::TIME_TO_LIVE, &request).await;
    let response = response.map(|mut a| {
        a.keys.sort();
        a.ttl = if a.ttl > 0 && a.ttl <= a.granted_ttl { 1 } else { a.ttl };
        a
    });
    session.record(format_args!("{} {request:?}", request::TIME_TO_LIVE), &response, &[]);
}

async fn leases(session: &mut ScriptSession) {
    let _: Result<pb::LeaseLeasesResponse, Status> =
        session.call(request::LEASES, pb::LeaseLeasesRequest {}).await;
}

async fn grants(session: &mut ScriptSession) {
    leases(session).await;
    for (id, ttl) in [
        (ID, 100),
        (ID, 100),
        (4, 9_000_000_000),
        (5, 9_000_000_001),
        (6, i64::MAX),
        (-1, 50),
        (-1, 50),
    ] {
        grant(session, id, ttl).await;
    }
    let assigned: Result<pb::LeaseGrantResponse, Status> =
        session.wire.unary(request::GRANT, &request::grant(0, 60)).await;
    let assigned = assigned.expect("LeaseGrant with a server-assigned ID failed");
    session.alias_lease(assigned.id, "ASSIGNED");
    session.record("grant with a server-assigned ID", &Ok::<_, Status>(assigned.clone()), &[]);
    for id in [-1, assigned.id, 4711] {
        inspect_and_revoke(session, id).await;
    }

    // These leases get the minimum TTL of two seconds, so each is inspected right after its grant.
    for (id, ttl) in [(1, 0), (2, -5), (3, 1), (7, i64::MIN)] {
        grant(session, id, ttl).await;
        inspect_and_revoke(session, id).await;
    }

    revoke(session, 0).await;
    time_to_live(session, 0, true).await;
    leases(session).await;
}

async fn inspect_and_revoke(session: &mut ScriptSession, id: i64) {
    time_to_live(session, id, true).await;
    revoke(session, id).await;
    revoke(session, id).await;
    time_to_live(session, id, false).await;
}

async fn attachments(session: &mut ScriptSession) {
    grant(session, 10, 1000).await;
    grant(session, 11, 2000).await;
    for (key, lease) in
        [("l/b", 10), ("l/a", 10), ("l/c", 11), ("l/b", 11), ("l/a", 0), ("l/d", 10), ("l/a", 10)]
    {
        put(session, pb::PutRequest { lease, prev_kv: true, ..request::put(key, "v") }).await;
        time_to_live(session, 10, true).await;
        time_to_live(session, 11, true).await;
    }
    put(session, pb::PutRequest { ignore_lease: true, prev_kv: true, ..request::put("l/a", "w") })
        .await;
    put(
        session,
        pb::PutRequest { ignore_value: true, lease: 11, prev_kv: true, ..request::put("l/d", "") },
    )
    .await;
    put(session, pb::PutRequest { lease: 12, ..request::put("l/e", "v") }).await;
    delete(session, request::delete("l/b", "")).await;
    time_to_live(session, 10, true).await;
    time_to_live(session, 11, true).await;
    let ops = vec![
        pb::PutRequest { lease: 10, ..request::put("l/t", "v") }.op(),
        request::delete("l/c", "").op(),
    ];
    txn(session, request::txn(vec![], ops, vec![])).await;
    let bad = vec![
        request::put("l/u", "v").op(),
        pb::PutRequest { lease: 99, ..request::put("l/v", "v") }.op(),
    ];
    txn(session, request::txn(vec![], bad, vec![])).await;
    range(session, request::all_keys()).await;
    revoke(session, 10).await;
    range(session, request::all_keys()).await;
    revoke(session, 11).await;
    range(session, request::all_keys()).await;
}

async fn keepalives(session: &mut ScriptSession) {
    grant(session, 20, 100).await;
    let first = pb::LeaseKeepAliveRequest { id: 20 };
    let mut stream = session.open_stream(request::KEEP_ALIVE, &first);
    for id in [4711, 20, 0, -7] {
        stream.send(&pb::LeaseKeepAliveRequest { id });
    }
    for n in 0..5 {
        let response: Result<Option<pb::LeaseKeepAliveResponse>, Status> = stream.next().await;
        session.record(format_args!("keepalive response {n}"), &response, &[]);
    }
    revoke(session, 20).await;
    stream.send(&first);
    let response: Result<Option<pb::LeaseKeepAliveResponse>, Status> = stream.next().await;
    session.record("keepalive of a revoked lease", &response, &[]);
    stream.half_close();
    let end: Result<Option<pb::LeaseKeepAliveResponse>, Status> = stream.next().await;
    session.record("end of the keepalive stream", &end, &[]);
}

async fn expiry(session: &mut ScriptSession) {
    grant(session, 30, 2).await;
    put(session, pb::PutRequest { lease: 30, ..request::put("short/b", "v") }).await;
    put(session, pb::PutRequest { lease: 30, ..request::put("short/a", "v") }).await;
    let mut stream =
        session.open_stream(request::WATCH, &request::create(request::watch("short/", "short0")));
    for n in 0..2 {
        let response: Result<Option<pb::WatchResponse>, Status> =
            stream.next_within(EXPIRY_TIMEOUT).await;
        session.record(format_args!("watch response {n} for expiring keys"), &response, &[]);
    }
    time_to_live(session, 30, true).await;
    leases(session).await;
}
