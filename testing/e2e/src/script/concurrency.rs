//! Script that exercises the Lock and Election services.

use super::{put, range};
use crate::record::{ScriptSession, format_status};
use crate::request;
use crate::wire::Stream;
use api::pb::etcdserverpb as pb;
use api::pb::v3electionpb as election;
use api::pb::v3lockpb as lock;
use bytes::Bytes;
use std::time::Duration;
use tonic::Status;

const LOCK: &str = "/v3lockpb.Lock/Lock";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
const PROCLAIM: &str = "/v3electionpb.Election/Proclaim";
const LEADER: &str = "/v3electionpb.Election/Leader";
const OBSERVE: &str = "/v3electionpb.Election/Observe";
const RESIGN: &str = "/v3electionpb.Election/Resign";
const QUIET_PERIOD: Duration = Duration::from_millis(300);

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Runs the Lock and Election script.
pub async fn run(session: &mut ScriptSession) {
    for id in [1, 2, 3] {
        let _: Result<pb::LeaseGrantResponse, Status> =
            session.call(request::GRANT, request::grant(id, 1000)).await;
    }
    locks(session).await;
    elections(session).await;
    observers(session).await;
    repeated_calls(session).await;
}

/// Repeats a Lock and a Campaign. That adds revisions only in oxetcd, so it must come last.
async fn repeated_calls(session: &mut ScriptSession) {
    let campaign = election::CampaignRequest { name: bytes("r"), lease: 1, value: bytes("v") };
    let lock = lock::LockRequest { name: bytes("r"), lease: 1 };

    for _ in 0..2 {
        let _: Result<election::CampaignResponse, Status> =
            session.call_ignoring(CAMPAIGN, campaign.clone(), &["revision"]).await;
        let _: Result<lock::LockResponse, Status> =
            session.call_ignoring(LOCK, lock.clone(), &["revision"]).await;
    }

    let ignored = ["revision", "mod_revision", "version"];
    let _: Result<pb::RangeResponse, Status> =
        session.call_ignoring(request::RANGE, request::get("r/1"), &ignored).await;
}

async fn acquire(session: &mut ScriptSession, name: &'static str, lease: i64) {
    let request = lock::LockRequest { name: bytes(name), lease };
    let _: Result<lock::LockResponse, Status> = session.call(LOCK, request).await;
}

async fn release(session: &mut ScriptSession, key: &'static str) {
    let _: Result<lock::UnlockResponse, Status> =
        session.call(UNLOCK, lock::UnlockRequest { key: bytes(key) }).await;
}

/// Waits for and records the response to a blocking unary call that was started as a stream.
async fn record_pending<A: prost::Message + Default + std::fmt::Debug>(
    session: &mut ScriptSession,
    mut call: Stream,
    label: &str,
) {
    let response: Result<Option<A>, Status> = call.next().await;
    session.record(label, &response, &[]);
}

async fn locks(session: &mut ScriptSession) {
    acquire(session, "m", 1).await;
    acquire(session, "m", 99).await;
    acquire(session, "", 1).await;
    let mut waiting = session.open_stream(LOCK, &lock::LockRequest { name: bytes("m"), lease: 2 });
    waiting.half_close();
    let none: Result<Option<lock::LockResponse>, Status> = waiting.next_within(QUIET_PERIOD).await;
    session.record("second Lock call blocks", &none, &[]);
    let poll: Duration = Duration::from_millis(20);
    wait_for_key_count(session, "m/", "m0", 2, poll).await;
    range(session, request::range("m/", "m0")).await;
    release(session, "m/1").await;
    record_pending::<lock::LockResponse>(session, waiting, "second Lock call acquires the lock")
        .await;
    release(session, "m/1").await;
    release(session, "nothing").await;
    release(session, "").await;
    let mut waiting = session.open_stream(LOCK, &lock::LockRequest { name: bytes("m"), lease: 3 });
    waiting.half_close();
    wait_for_key_count(session, "m/", "m0", 2, poll).await;
    let _: Result<pb::LeaseRevokeResponse, Status> =
        session.call(request::REVOKE, pb::LeaseRevokeRequest { id: 3 }).await;
    let _: Result<pb::LeaseRevokeResponse, Status> =
        session.call(request::REVOKE, pb::LeaseRevokeRequest { id: 2 }).await;
    record_pending::<lock::LockResponse>(
        session,
        waiting,
        "Lock call whose lease was revoked while waiting",
    )
    .await;
    range(session, request::range("m/", "m0")).await;
}

/// Waits until the range has `count` keys, which shows that a waiter has queued for the lock.
async fn wait_for_key_count(
    session: &mut ScriptSession,
    key: &str,
    end: &str,
    count: i64,
    poll: Duration,
) {
    for _ in 0..500 {
        let response: Result<pb::RangeResponse, Status> =
            session.wire.unary(request::RANGE, &request::range(key, end)).await;
        if response.is_ok_and(|r| r.count == count) {
            return;
        }
        tokio::time::sleep(poll).await;
    }
    panic!("timed out waiting for {count} keys under {key}");
}

async fn elections(session: &mut ScriptSession) {
    let name = bytes("e");
    let leader =
        |election_name: &'static str| election::LeaderRequest { name: bytes(election_name) };
    let _: Result<election::LeaderResponse, Status> = session.call(LEADER, leader("e")).await;
    let campaign =
        |value, lease| election::CampaignRequest { name: name.clone(), lease, value: bytes(value) };
    let won: Result<election::CampaignResponse, Status> =
        session.call(CAMPAIGN, campaign("v1", 1)).await;
    let key = won.ok().and_then(|w| w.leader);
    let _: Result<election::CampaignResponse, Status> =
        session.call_ignoring(CAMPAIGN, campaign("v2", 1), &["revision"]).await;
    let _: Result<election::LeaderResponse, Status> = session.call(LEADER, leader("e")).await;
    let _: Result<election::CampaignResponse, Status> =
        session.call(CAMPAIGN, campaign("x", 99)).await;
    for leader in
        [key.clone(), None, key.clone().map(|k| election::LeaderKey { rev: k.rev + 1, ..k })]
    {
        let request = election::ProclaimRequest { leader, value: bytes("v3") };
        let _: Result<election::ProclaimResponse, Status> = session.call(PROCLAIM, request).await;
    }
    range(session, request::range("e/", "e0")).await;
    for leader in [None, key.clone().map(|k| election::LeaderKey { rev: 1, ..k }), key.clone(), key]
    {
        let request = election::ResignRequest { leader };
        let _: Result<election::ResignResponse, Status> = session.call(RESIGN, request).await;
    }
    let _: Result<election::LeaderResponse, Status> = session.call(LEADER, leader("e")).await;
}

async fn observers(session: &mut ScriptSession) {
    let request = election::LeaderRequest { name: bytes("o") };
    let mut observer = session.open_stream(OBSERVE, &request);
    observer.half_close();
    let none: Result<Option<election::LeaderResponse>, Status> =
        observer.next_within(QUIET_PERIOD).await;
    session.record("Observe blocks without a leader", &none, &[]);
    let campaign =
        |value, lease| election::CampaignRequest { name: bytes("o"), lease, value: bytes(value) };
    let won: Result<election::CampaignResponse, Status> =
        session.call(CAMPAIGN, campaign("first", 1)).await;
    let key = won.ok().and_then(|w| w.leader);
    record_observation(session, &mut observer, "Observe reports the first leader").await;
    let request = election::ProclaimRequest { leader: key.clone(), value: bytes("second value") };
    let _: Result<election::ProclaimResponse, Status> = session.call(PROCLAIM, request).await;
    record_observation(session, &mut observer, "Observe reports the proclaimed value").await;
    put(session, request::put("o/other", "not the leader")).await;
    let _: Result<election::ResignResponse, Status> =
        session.call(RESIGN, election::ResignRequest { leader: key }).await;
    record_observation(session, &mut observer, "Observe reports the next leader").await;
}

async fn record_observation(session: &mut ScriptSession, observer: &mut Stream, label: &str) {
    let response: Result<Option<election::LeaderResponse>, Status> = observer.next().await;
    let text = response.map_or_else(|e| format_status(&e), |a| format!("{a:#?}"));
    session.record_text(label.into(), text, &[]);
}
