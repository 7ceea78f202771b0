//! Script that exercises status, hashes, alarms, defragmentation, database snapshots, the member
//! list, health checks, and requests that a single-member cluster rejects.

use super::{hash_kv, put, range, seed};
use crate::record::ScriptSession;
use crate::request;
use api::pb::etcdserverpb as pb;
use sha2::{Digest, Sha256};
use tonic::Status;

/// Runs the maintenance script.
pub async fn run(session: &mut ScriptSession) {
    status(session).await;
    seed(session, &[("a", "1"), ("b", "2")]).await;
    hash_kv(session, 0).await;
    hash_kv(session, -1).await;
    hash_kv(session, 3).await;
    hash_kv(session, 4).await;
    snapshot(session).await;
    let _: Result<pb::DefragmentResponse, Status> =
        session.call(request::DEFRAGMENT, pb::DefragmentRequest {}).await;
    hash_kv(session, 0).await;
    members(session).await;
    leadership(session).await;
    downgrade(session).await;
    health(session).await;
    alarms(session).await;
    status(session).await;
}

async fn status(session: &mut ScriptSession) {
    let _: Result<pb::StatusResponse, Status> =
        session.call_ignoring(request::STATUS, pb::StatusRequest {}, &["leader"]).await;
}

async fn alarm(session: &mut ScriptSession, action: i32, member_id: u64, alarm: i32) {
    let request = pb::AlarmRequest { action, member_id, alarm };
    let _: Result<pb::AlarmResponse, Status> = session.call(request::ALARM, request).await;
}

async fn alarms(session: &mut ScriptSession) {
    for kind in 0..4 {
        alarm(session, 0, 0, kind).await;
    }
    alarm(session, 1, 0, 0).await;
    alarm(session, 2, 5, 1).await;
    alarm(session, 1, 5, 1).await;
    alarm(session, 1, 5, 1).await;
    alarm(session, 0, 0, 0).await;
    alarm(session, 0, 5, 1).await;
    alarm(session, 0, 0, 2).await;
    put(session, request::put("full", "1")).await;
    let _: Result<pb::LeaseGrantResponse, Status> =
        session.call(request::GRANT, request::grant(9, 100)).await;
    super::txn(
        session,
        request::txn(vec![], vec![request::Op::op(request::put("full", "1"))], vec![]),
    )
    .await;
    super::txn(
        session,
        request::txn(
            vec![],
            vec![request::Op::op(request::get("a"))],
            vec![request::Op::op(request::put("x", "1"))],
        ),
    )
    .await;
    super::txn(
        session,
        request::txn(vec![], vec![request::Op::op(request::delete("a", ""))], vec![]),
    )
    .await;
    super::delete(session, request::delete("b", "")).await;
    super::compact(session, 3).await;
    range(session, request::all_keys()).await;
    status(session).await;
    alarm(session, 2, 6, 1).await;
    alarm(session, 2, 5, 2).await;
    alarm(session, 2, 5, 1).await;
    alarm(session, 0, 0, 0).await;
    put(session, request::put("room", "1")).await;
    alarm(session, 1, 7, 2).await;
    put(session, request::put("corrupt", "1")).await;
    range(session, request::all_keys()).await;
    range(session, pb::RangeRequest { serializable: true, ..request::all_keys() }).await;
    super::txn(session, request::txn(vec![], vec![request::Op::op(request::get("a"))], vec![]))
        .await;
    super::txn(
        session,
        request::txn(vec![], vec![request::Op::op(request::put("a", "1"))], vec![]),
    )
    .await;
    super::delete(session, request::delete("room", "")).await;
    super::compact(session, 5).await;
    let _: Result<pb::LeaseGrantResponse, Status> =
        session.call(request::GRANT, request::grant(10, 100)).await;
    let _: Result<pb::LeaseRevokeResponse, Status> =
        session.call(request::REVOKE, pb::LeaseRevokeRequest { id: 1 }).await;
    alarm(session, 0, 0, 0).await;
    status(session).await;
    alarm(session, 2, 7, 2).await;
    alarm(session, 0, 0, 0).await;
    put(session, request::put("well", "1")).await;
}

async fn snapshot(session: &mut ScriptSession) {
    let (messages, end) = session
        .wire
        .collect::<_, pb::SnapshotResponse>(request::SNAPSHOT, &pb::SnapshotRequest {})
        .await;
    let total: usize = messages.iter().map(|m| m.blob.len()).sum();
    let mut digest = Sha256::new();
    let mut remaining = Vec::new();
    for message in &messages[..messages.len().saturating_sub(1)] {
        digest.update(&message.blob);
        remaining.push(message.remaining_bytes);
    }
    let decreasing = remaining.windows(2).all(|w| w[0] > w[1]) && remaining.last() == Some(&0);
    let last = messages.last();
    let text = format!(
        "chunks ≤ 32 KiB {}, remaining falls to 0: {decreasing}, multiple of 512 plus digest: {}, \
         digest right: {}, version {:?}, last remaining {:?}, header {:?}, end {:?}",
        messages.iter().all(|m| m.blob.len() <= 32_768),
        total % 512 == 32,
        last.is_some_and(|m| m.blob[..] == digest.finalize()[..]),
        messages.iter().map(|m| m.version.as_str()).collect::<std::collections::BTreeSet<_>>(),
        last.map(|m| m.remaining_bytes),
        last.map(|m| m.header.is_some()),
        end.map_err(|e| crate::record::format_status(&e)),
    );
    session.record_text(request::SNAPSHOT.into(), text, &[]);
}

async fn members(session: &mut ScriptSession) {
    for linearizable in [true, false] {
        let request = pb::MemberListRequest { linearizable };
        let _: Result<pb::MemberListResponse, Status> =
            session.call(request::MEMBER_LIST, request).await;
    }
}

async fn leadership(session: &mut ScriptSession) {
    let status: Result<pb::StatusResponse, Status> =
        session.wire.unary(request::STATUS, &pb::StatusRequest {}).await;
    let member_id = status.ok().and_then(|s| s.header).map_or(0, |h| h.member_id);
    for target_id in [0, 4711, member_id] {
        let request = pb::MoveLeaderRequest { target_id };
        let _: Result<pb::MoveLeaderResponse, Status> =
            session.call(request::MOVE_LEADER, request).await;
    }
}

async fn downgrade(session: &mut ScriptSession) {
    for action in [0, 1, 2, 3] {
        for version in ["", "x", "3", "3.7", "3.5.0", "3.8", "4.6", "3.6.x"] {
            let request = pb::DowngradeRequest { action, version: version.into() };
            let _: Result<pb::DowngradeResponse, Status> =
                session.call(request::DOWNGRADE, request).await;
        }
    }
    let validate = pb::DowngradeRequest { action: 0, version: "3.6".into() };
    let _: Result<pb::DowngradeResponse, Status> = session.call(request::DOWNGRADE, validate).await;
    let validate = pb::DowngradeRequest { action: 0, version: "3.6.9".into() };
    let _: Result<pb::DowngradeResponse, Status> = session.call(request::DOWNGRADE, validate).await;
}

async fn health(session: &mut ScriptSession) {
    use api::pb::grpc_health_v1 as health;
    for service in ["", "etcdserverpb.KV", "x"] {
        let request = health::HealthCheckRequest { service: service.into() };
        let _: Result<health::HealthCheckResponse, Status> =
            session.call("/grpc.health.v1.Health/Check", request).await;
    }
    let _: Result<health::HealthListResponse, Status> =
        session.call("/grpc.health.v1.Health/List", health::HealthListRequest {}).await;
    for service in ["", "x"] {
        let request = health::HealthCheckRequest { service: service.into() };
        let mut stream = session.open_stream("/grpc.health.v1.Health/Watch", &request);
        stream.half_close();
        let first: Result<Option<health::HealthCheckResponse>, Status> = stream.next().await;
        session.record(format_args!("health watch {service:?}"), &first, &[]);
    }
}
