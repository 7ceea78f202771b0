//! Tests of leases across leader changes.

use super::harness::*;
use api::pb::etcdserverpb as pb;
use api::{LeaseId, MemberId};
use member::access::{self, Client, User};
use member::{Principal, Request, Response};
use std::sync::Arc;

/// When a paused leader resumes, its leases appear expired just as it learns of its successor. It
/// must not forward revocations to the new leader. Found by simulation seed 98.
#[test]
fn paused_leader_does_not_forward_lease_revocations() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let old = cluster.leader();
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 });
    assert!(cluster.call(old, grant).is_ok());
    cluster.advance(3000);

    // Pause the leader, so that it gets no ticks or messages.
    let paused = cluster.nodes.remove(&old).unwrap();
    let new = cluster.leader();
    let renew = || Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });
    for _ in 0..4 {
        cluster.advance(1000);
        assert!(
            matches!(cluster.call(new, renew()), Ok(Response::LeaseKeepAlive(r)) if r.ttl == 5)
        );
    }

    cluster.nodes.insert(old, paused);
    cluster.now_ms += TICK_MS;
    // Deliver the new leader's heartbeat before the old leader runs its timers.
    for message in cluster.step(new) {
        cluster.send(message);
    }
    cluster.stabilize();
    cluster.advance(1000);

    assert!(
        cluster.node(new).member.applied().lease(LeaseId(7)).is_some(),
        "the lease was renewed a second ago and must still exist"
    );
}

#[test]
fn paused_member_reads_keepalives_before_it_expires_leases() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    for id in [7, 8] {
        let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 4, id });
        assert!(cluster.call(leader, grant).is_ok());
    }

    // The timers run before the keepalive is read.
    cluster.now_ms += 6000;
    cluster.stabilize();
    let renewed =
        cluster.call(leader, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 }));
    assert!(matches!(&renewed, Ok(Response::LeaseKeepAlive(r)) if r.ttl == 4), "{renewed:?}");

    cluster.advance(2000);
    let applied = cluster.node(leader).member.applied();
    assert!(applied.lease(LeaseId(7)).is_some());
    assert!(applied.lease(LeaseId(8)).is_none(), "a lease without keepalives must expire");
}

#[test]
fn keep_alive_that_waits_for_a_quorum_delays_the_expiry() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    for id in [7, 8] {
        let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 2, id });
        assert!(cluster.call(leader, grant).is_ok());
    }
    cluster.advance(1900);

    // The followers are silent for less than an election timeout, in which both leases run out.
    cluster.isolated.insert(leader);
    let renewal = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });
    let renewal = cluster.submit(leader, renewal);
    cluster.advance(700);
    assert!(!cluster.responses.contains_key(&renewal), "no quorum has confirmed the leader");

    cluster.isolated.clear();
    cluster.advance(1000);
    let renewed = cluster.responses.remove(&renewal);
    assert!(matches!(&renewed, Some(Ok(Response::LeaseKeepAlive(r))) if r.ttl == 2), "{renewed:?}");
    assert!(cluster.node(leader).member.applied().lease(LeaseId(8)).is_none());
}

/// A keepalive for a lease that has just expired waits for the revocation. If the leader is deposed
/// first, its successor restarts the TTL, so the keepalive must be forwarded. Found by simulation
/// scenario t19, seed 1.
#[test]
fn keep_alive_waiting_for_revocation_is_forwarded_to_new_leader() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let old = cluster.leader();
    assert!(
        cluster.call(old, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 })).is_ok()
    );

    let renewal = || Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });
    // Find a moment after the lease has expired but before the next expiry scan, which runs every
    // 500 ms.
    let pending = (0..10)
        .find_map(|n| {
            cluster.advance(5000 + n * TICK_MS);
            let request_id = cluster.submit(old, renewal());
            match cluster.responses.remove(&request_id) {
                Some(Ok(Response::LeaseKeepAlive(r))) if r.ttl == 0 => {
                    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 });
                    assert!(cluster.call(old, grant).is_ok());
                    None
                }
                Some(other) => panic!("{other:?}"),
                None => Some(request_id),
            }
        })
        .expect("one keepalive should arrive between the expiry and the scan");

    cluster.isolated.insert(old);
    let new = cluster.leader();
    cluster.isolated.clear();
    cluster.advance(1000);

    assert_ne!(old, new);
    assert!(
        cluster.node(new).member.applied().lease(LeaseId(7)).is_some(),
        "the new leader should have restarted the lease's TTL"
    );

    let renewed = cluster.serve_forward(old);
    assert!(matches!(&renewed, Ok(Response::LeaseKeepAlive(r)) if r.ttl == 5), "{renewed:?}");
    assert_eq!(cluster.responses.remove(&pending), Some(renewed));
}

#[test]
fn keep_alive_follows_a_new_leader_without_waiting_for_the_old_one() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let old = cluster.leader();
    let follower = old % 3 + 1;
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 7 });
    assert!(cluster.call(old, grant).is_ok());

    let renewal = Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });
    let pending = cluster.submit(follower, renewal);
    cluster.isolated.insert(old);
    let new = cluster.leader();
    cluster.advance(TICK_MS);

    let leaders: Vec<u64> = cluster.node(follower).forwards.iter().map(|f| f.leader.0).collect();
    assert_eq!(leaders, [old, new]);
    let renewed = cluster.serve_forward(follower);
    assert!(matches!(&renewed, Ok(Response::LeaseKeepAlive(r)) if r.ttl == 60), "{renewed:?}");
    assert_eq!(cluster.responses.remove(&pending), Some(renewed));
}

/// More leases expire than can be revoked concurrently. A client revokes one that is still queued
/// and grants a new lease with the same ID. The queued expiry must not revoke the new lease.
#[test]
fn queued_expiry_does_not_revoke_regranted_lease() {
    const LAST: i64 = 17;
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    let grant = |id, ttl| Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id });
    for id in 1..=LAST {
        assert!(cluster.call(leader, grant(id, 5)).is_ok());
    }

    // Stall the WAL, so that revocations are proposed but not applied.
    cluster.stalled.insert(leader);
    cluster.advance(6000);
    let revoked = cluster.submit(leader, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LAST }));
    let granted = cluster.submit(leader, grant(LAST, 60));

    cluster.stalled.clear();
    cluster.advance(1000);
    assert!(
        cluster.responses[&revoked].is_ok() && cluster.responses[&granted].is_ok(),
        "{:?}",
        cluster.responses
    );

    let remaining: Vec<i64> =
        cluster.node(leader).member.applied().leases().map(|(id, _)| id.0).collect();
    assert_eq!(remaining, [LAST]);
}

/// Raft replaces a rejected conf change with an empty entry, which looks like a new leader's no-op.
/// It must not restart lease TTLs, because revocations may be in flight. Found by simulation
/// seed 2808.
#[test]
fn dropped_conf_change_does_not_extend_leases() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    assert!(
        cluster.call(leader, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 })).is_ok()
    );
    cluster.advance(3000);

    let index = cluster.node(leader).member.applied().index();
    for port in [1, 2] {
        let peer_ur_ls = vec![format!("http://10.0.0.9:{port}")];
        let update = Request::MemberUpdate(pb::MemberUpdateRequest { id: leader, peer_ur_ls });
        cluster.enqueue(leader, update);
    }
    cluster.stabilize();

    assert_eq!(
        cluster.node(leader).member.applied().index(),
        index + 2,
        "the second change should become an empty entry"
    );

    let remaining = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 7, keys: false });
    assert!(
        matches!(cluster.call(leader, remaining), Ok(Response::LeaseTimeToLive(r)) if r.ttl <= 2)
    );
}

/// An isolated leader must not grant or report a TTL that its successor does not know about (etcd
/// `ensureLeadership`). It has stepped down by the deadline, so its error is that of a follower.
#[test]
fn leader_without_quorum_does_not_serve_lease_requests() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 7 });
    assert!(cluster.call(leader, grant).is_ok());

    cluster.isolated.insert(leader);
    let requests = [
        Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 }),
        Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 7, keys: false }),
    ];
    let request_ids = requests.map(|request| cluster.submit(leader, request));

    cluster.advance(8000);
    for request_id in request_ids {
        assert_eq!(cluster.responses.remove(&request_id), Some(Err(api::Error::NoLeader)));
    }
}

fn alice() -> Principal {
    let user = Ok(User { name: "alice".into(), revision: None, login_revision: None });
    Principal::Client(Arc::new(Client { user, token: None }))
}

/// Enables auth and gives user `alice` read and write access to `key`.
fn grant_alice_access(cluster: &mut Cluster, leader: u64, key: &str) {
    let user = |name: &str| {
        Request::UserAdd(pb::AuthUserAddRequest {
            name: name.into(),
            hashed_password: "eA==".into(),
            ..Default::default()
        })
    };
    let grant = |user: &str, role: &str| {
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        })
    };

    let perm_type = api::pb::authpb::permission::Type::Readwrite as i32;
    let perm = api::pb::authpb::Permission {
        perm_type,
        key: key.to_owned().into(),
        range_end: Default::default(),
    };

    let requests = [
        user("root"),
        user("alice"),
        grant("root", "root"),
        Request::RoleAdd(pb::AuthRoleAddRequest { name: "some".into() }),
        Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
            name: "some".into(),
            perm: Some(perm),
        }),
        grant("alice", "some"),
        Request::AuthEnable(pb::AuthEnableRequest {}),
    ];
    for request in requests {
        let outcome = cluster.call(leader, request.clone());
        assert!(outcome.is_ok(), "{request:?}: {outcome:?}");
    }
}

/// A follower authorizes LeaseTimeToLive against the lease keys that it knows, then queries the
/// leader as root. A key attached in the meantime must not leak to an unauthorized client. Found by
/// auth simulation seed 57.
#[test]
fn forwarded_time_to_live_does_not_leak_unreadable_keys() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = if leader == 1 { 2 } else { 1 };
    grant_alice_access(&mut cluster, leader, "a");

    let attach = |key: &str| {
        Request::Put(pb::PutRequest {
            key: key.to_owned().into(),
            value: "v".into(),
            lease: 7,
            ..Default::default()
        })
    };

    assert!(
        cluster.call(leader, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 7 })).is_ok()
    );
    assert!(cluster.call(leader, attach("a")).is_ok());
    cluster.advance(200);

    let ttl_request = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 7, keys: true });
    let query = |cluster: &mut Cluster| {
        let request_id = cluster.submit_as(follower, &alice(), ttl_request.clone());
        assert_eq!(cluster.responses.get(&request_id), None);

        let before = cluster.node(follower).member.applied().auth().revision();
        let response = cluster.serve_forward(follower).unwrap();
        let for_alice = cluster.responses.remove(&request_id).unwrap().map(drop);

        let now = cluster.node(follower).member.applied().clone();
        assert_eq!(
            access::check_forwarded(&Principal::Member, &ttl_request, &response, before, &now),
            Ok(()),
            "root may read all keys"
        );
        let Response::LeaseTimeToLive(r) = response else { panic!("{response:?}") };
        (r.keys.len(), for_alice)
    };

    assert_eq!(query(&mut cluster), (1, Ok(())));

    // Partition the follower, so that it does not learn of the second key.
    cluster.isolated.insert(follower);
    assert!(cluster.call(leader, attach("b")).is_ok());
    assert_eq!(query(&mut cluster), (2, Err(api::Error::PermissionDenied)));
}

/// A lease expires while entries that revoke and regrant its ID are still uncommitted. The expiry
/// must not revoke the new lease. Found by simulation seeds 2325, 9831 and 19084.
#[test]
fn expiry_does_not_revoke_lease_regranted_in_unapplied_entries() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    let leader = cluster.leader();
    let grant = |id, ttl| Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id });
    for id in [7, 8] {
        cluster.call(leader, grant(id, 2)).unwrap();
    }

    cluster.stalled.extend([1, 2, 3].into_iter().filter(|id| *id != leader));
    cluster.submit(leader, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 }));
    let granted = [7, 8].map(|id| cluster.submit(leader, grant(id, 60)));
    cluster.advance(3000);

    cluster.stalled.clear();
    cluster.advance(500);
    assert_eq!(granted.map(|request_id| cluster.responses[&request_id].is_ok()), [true, false]);
    let applied = cluster.node(leader).member.applied();
    assert!(
        applied.lease(LeaseId(7)).is_some(),
        "the regranted lease has a 60 s TTL and must still exist"
    );
    assert!(
        applied.lease(LeaseId(8)).is_none(),
        "a duplicate grant without a revoke must not delay the expiry"
    );
}

/// Returns a cluster with lease 7, and its leader, whose apply job has started but does not finish.
fn with_slow_apply(fast_lease_keep_alive: bool) -> (Cluster, u64) {
    let tuning = member::Tuning { fast_lease_keep_alive, ..Default::default() };
    let mut cluster = Cluster::with_tuning(tuning, 1000, &[1, 2, 3]);
    let leader = cluster.leader();
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 3, id: 7 });
    assert!(cluster.call(leader, grant).is_ok());

    cluster.slow_apply.insert(leader);
    cluster.submit(leader, put("slow"));
    assert!(cluster.node(leader).workers.apply_job.is_some(), "no apply job started");
    (cluster, leader)
}

#[test]
fn keepalive_does_not_wait_for_a_slow_write() {
    let (mut cluster, leader) = with_slow_apply(true);
    let renewed =
        cluster.call(leader, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 }));
    assert!(matches!(renewed, Ok(Response::LeaseKeepAlive(r)) if r.ttl == 3));
}

#[test]
fn slow_apply_costs_neither_leadership_nor_a_lease_with_a_waiting_keepalive() {
    let (mut cluster, leader) = with_slow_apply(false);
    let renewal =
        cluster.submit(leader, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 }));
    cluster.advance(5000);
    assert!(!cluster.responses.contains_key(&renewal));
    assert!(cluster.nodes.values().all(|node| node.member.leader() == MemberId(leader)));

    cluster.slow_apply.clear();
    cluster.stabilize();
    assert!(matches!(&cluster.responses[&renewal], Ok(Response::LeaseKeepAlive(r)) if r.ttl == 3));
    assert!(cluster.node(leader).member.applied().lease(LeaseId(7)).is_some());
}
