//! Tests of leases across leader changes.

use crate::world::*;
use api::pb::etcdserverpb as pb;
use server::access::{self, Client, User};
use server::{Request, Response, Who};
use std::sync::Arc;

/// When a paused leader resumes, its leases appear expired just as it learns of its successor. It must not forward revocations to the new leader. Found by simulation seed 98.
#[test]
fn a_leader_that_was_paused_does_not_have_leases_revoked_by_its_successor() {
    let mut world = World::new(&[1, 2, 3]);
    let old = world.leader();
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 });
    assert!(world.answer(old, grant).is_ok());
    world.pass(3000);
    // Pause the leader, so that it gets no ticks or messages.
    let paused = world.nodes.remove(&old).unwrap();
    let new = world.leader();
    let renew = || Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });
    for _ in 0..4 {
        world.pass(1000);
        assert!(matches!(world.answer(new, renew()), Ok(Response::LeaseKeepAlive(r)) if r.ttl == 5));
    }
    world.nodes.insert(old, paused);
    let now_ms = world.now_ms;
    // Deliver the new leader's heartbeat before the old leader's clock advances.
    world.node(new).member.tick(now_ms + TICK_MS);
    for message in world.work(new) {
        world.carry(message);
    }
    world.node(old).member.tick(now_ms + TICK_MS);
    world.settle();
    world.pass(1000);
    assert!(world.node(new).member.applied().lease(7).is_some(), "the lease was renewed a second ago and must still exist");
}

/// A keepalive for a lease that has just expired waits for the revocation. If the leader is deposed first, its successor restarts the TTL, so the keepalive must be forwarded. Found by simulation scenario t19, seed 1.
#[test]
fn a_renewal_that_waits_for_a_revocation_goes_to_the_next_leader() {
    let mut world = World::new(&[1, 2, 3]);
    let old = world.leader();
    assert!(world.answer(old, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 })).is_ok());
    let renewal = || Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });
    // Find a moment after the lease has expired but before the next expiry scan, which runs every 500 ms.
    let waits = (0..10)
        .find_map(|n| {
            world.pass(5000 + n * TICK_MS);
            let ticket = world.ask(old, renewal());
            match world.answers.remove(&ticket) {
                Some(Ok(Response::LeaseKeepAlive(r))) if r.ttl == 0 => {
                    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 });
                    assert!(world.answer(old, grant).is_ok());
                    None
                }
                Some(other) => panic!("{other:?}"),
                None => Some(ticket),
            }
        })
        .expect("one keepalive should arrive between the expiry and the scan");
    world.cut.insert(old);
    let new = world.leader();
    world.cut.clear();
    world.pass(1000);
    assert_ne!(old, new);
    assert!(world.node(new).member.applied().lease(7).is_some(), "the new leader should have restarted the lease's TTL");
    assert!(world.forwarded.contains(&waits));
}

/// More leases expire than can be revoked concurrently. A client revokes one that is still queued and grants a new lease with the same ID. The queued expiry must not revoke the new lease.
#[test]
fn a_lease_that_was_granted_anew_is_not_revoked_for_the_one_before() {
    const LAST: i64 = 17;
    let mut world = World::new(&[1]);
    let leader = world.leader();
    let grant = |id, ttl| Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id });
    for id in 1..=LAST {
        assert!(world.answer(leader, grant(id, 5)).is_ok());
    }
    // Stall the WAL, so that revocations are proposed but not applied.
    world.stuck.insert(leader);
    world.pass(6000);
    let revoked = world.ask(leader, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LAST }));
    let granted = world.ask(leader, grant(LAST, 60));
    world.stuck.clear();
    world.pass(1000);
    assert!(world.answers[&revoked].is_ok() && world.answers[&granted].is_ok(), "{:?}", world.answers);
    let left: Vec<i64> = world.node(leader).member.applied().leases().map(|(id, _)| id).collect();
    assert_eq!(left, [LAST]);
}

/// Raft replaces a rejected conf change with an empty entry, which looks like a new leader's no-op. It must not restart lease TTLs, because revocations may be in flight. Found by simulation seed 2808.
#[test]
fn a_change_of_membership_that_is_left_out_gives_leases_no_time() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    assert!(world.answer(leader, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 5, id: 7 })).is_ok());
    world.pass(3000);
    let index = world.node(leader).member.applied().index();
    let now = world.now_ms;
    for port in [1, 2] {
        let peer_ur_ls = vec![format!("http://10.0.0.9:{port}")];
        let update = Request::MemberUpdate(pb::MemberUpdateRequest { id: leader, peer_ur_ls });
        world.node(leader).member.call_as(now, port, &Who::Member, update);
    }
    world.settle();
    assert_eq!(world.node(leader).member.applied().index(), index + 2, "the second change should become an empty entry");
    let left = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 7, keys: false });
    assert!(matches!(world.answer(leader, left), Ok(Response::LeaseTimeToLive(r)) if r.ttl <= 2));
}

/// An isolated leader must not grant a TTL that its successor does not know about (etcd `ensureLeadership`).
#[test]
fn a_leader_without_followers_renews_no_lease() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 7 });
    assert!(world.answer(leader, grant).is_ok());
    world.cut.insert(leader);
    let ticket = world.ask(leader, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 }));
    assert!(!world.answers.contains_key(&ticket), "{:?}", world.answers[&ticket]);
    world.pass(8000);
    assert_eq!(world.answers.remove(&ticket), Some(Err(api::Error::Timeout)));
}

fn alice() -> Who {
    let user = Ok(User { name: "alice".into(), revision: None, login_revision: None });
    Who::Client(Arc::new(Client { user, token: None }))
}

/// Enables auth and gives user `alice` read and write access to `key`.
fn let_alice_have(world: &mut World, leader: u64, key: &str) {
    let user = |name: &str| {
        Request::UserAdd(pb::AuthUserAddRequest {
            name: name.into(),
            hashed_password: "eA==".into(),
            ..Default::default()
        })
    };
    let grant = |user: &str, role: &str| {
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
    };
    let perm_type = api::pb::authpb::permission::Type::Readwrite as i32;
    let perm = api::pb::authpb::Permission { perm_type, key: key.to_owned().into(), range_end: Default::default() };
    let requests = [
        user("root"),
        user("alice"),
        grant("root", "root"),
        Request::RoleAdd(pb::AuthRoleAddRequest { name: "some".into() }),
        Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: "some".into(), perm: Some(perm) }),
        grant("alice", "some"),
        Request::AuthEnable(pb::AuthEnableRequest {}),
    ];
    for request in requests {
        let outcome = world.answer(leader, request.clone());
        assert!(outcome.is_ok(), "{request:?}: {outcome:?}");
    }
}

/// A follower authorizes LeaseTimeToLive against the lease keys that it knows, then queries the leader as root. A key attached in the meantime must not leak to an unauthorized client. Found by auth simulation seed 57.
#[test]
fn keys_of_a_lease_that_only_the_leader_knows_of_are_not_told_to_who_may_not_read_them() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let follower = if leader == 1 { 2 } else { 1 };
    let_alice_have(&mut world, leader, "a");
    let attach = |key: &str| {
        Request::Put(pb::PutRequest { key: key.to_owned().into(), value: "v".into(), lease: 7, ..Default::default() })
    };
    assert!(world.answer(leader, Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 7 })).is_ok());
    assert!(world.answer(leader, attach("a")).is_ok());
    world.pass(200);
    let question = Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 7, keys: true });
    let told = |world: &mut World| {
        let ticket = world.ask_as(follower, &alice(), question.clone());
        assert!(world.forwarded.contains(&ticket), "{:?}", world.answers.get(&ticket));
        let before = world.node(follower).member.applied().auth().revision();
        let response = world.answer(leader, question.clone()).unwrap();
        let now = world.node(follower).member.applied().clone();
        let for_alice = access::check_forwarded(&alice(), &question, &response, before, &now);
        assert_eq!(access::check_forwarded(&Who::Member, &question, &response, before, &now), Ok(()), "root may read all keys");
        let Response::LeaseTimeToLive(r) = response else { panic!("{response:?}") };
        (r.keys.len(), for_alice)
    };
    assert_eq!(told(&mut world), (1, Ok(())));
    // Partition the follower, so that it does not learn of the second key.
    world.cut.insert(follower);
    assert!(world.answer(leader, attach("b")).is_ok());
    assert_eq!(told(&mut world), (2, Err(api::Error::PermissionDenied)));
}

/// A lease expires while entries that revoke and regrant its ID are still uncommitted. Found by simulation seeds 2325, 9831 and 19084.
#[test]
fn the_expiry_of_a_lease_does_not_end_the_next_one_of_its_id() {
    let mut world = World::new(&[1, 2, 3]);
    let leader = world.leader();
    let grant = |id, ttl| Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id });
    for id in [7, 8] {
        world.answer(leader, grant(id, 2)).unwrap();
    }
    world.stuck.extend([1, 2, 3].into_iter().filter(|id| *id != leader));
    world.ask(leader, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 }));
    let granted = [7, 8].map(|id| world.ask(leader, grant(id, 60)));
    world.pass(3000);
    world.stuck.clear();
    world.pass(500);
    assert_eq!(granted.map(|ticket| world.answers[&ticket].is_ok()), [true, false]);
    let applied = world.node(leader).member.applied();
    assert!(applied.lease(7).is_some(), "the regranted lease has a 60 s TTL and must still exist");
    assert!(applied.lease(8).is_none(), "a duplicate grant without a revoke must not delay the expiry");
}
