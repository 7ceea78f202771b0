//! Tests that revoking access takes effect, whether a member learns of it from the raft log or from
//! a database snapshot.

use super::harness::*;
use api::pb::authpb::{Permission, permission::Type};
use api::pb::etcdserverpb as pb;
use api::{ClusterId, Error, MemberId, Revision, Term};
use member::access::{Client, User};
use member::{Principal, Request, WatchAccess};
use std::sync::Arc;
use store::watch::{Config, Effect, Hub, Input, StreamId};

/// A dummy password hash for new users: "x" in base64.
const HASH: &str = "eA==";
/// A dummy password hash for password changes: "y" in base64.
const NEW_HASH: &str = "eQ==";

fn add_user(name: &str, hash: &str) -> Request {
    Request::UserAdd(pb::AuthUserAddRequest {
        name: name.into(),
        hashed_password: hash.into(),
        ..Default::default()
    })
}

fn delete_user(name: &str) -> Request {
    Request::UserDelete(pb::AuthUserDeleteRequest { name: name.into() })
}

fn change_password(name: &str) -> Request {
    Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
        name: name.into(),
        hashed_password: NEW_HASH.into(),
        ..Default::default()
    })
}

fn add_role(name: &str) -> Request {
    Request::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

fn delete_role(role: &str) -> Request {
    Request::RoleDelete(pb::AuthRoleDeleteRequest { role: role.into() })
}

fn grant_role(user: &str, role: &str) -> Request {
    Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn revoke_role(name: &str, role: &str) -> Request {
    Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })
}

fn grant_key(role: &str, key: &'static str) -> Request {
    let perm =
        Some(Permission { perm_type: Type::Read as i32, key: key.into(), ..Default::default() });
    Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

fn revoke_key(role: &str, key: &'static str) -> Request {
    let request = pb::AuthRoleRevokePermissionRequest {
        role: role.into(),
        key: key.into(),
        ..Default::default()
    };
    Request::RoleRevokePermission(request)
}

const ENABLE: Request = Request::AuthEnable(pb::AuthEnableRequest {});
const DISABLE: Request = Request::AuthDisable(pb::AuthDisableRequest {});

fn apply(cluster: &mut Cluster, leader: u64, requests: impl IntoIterator<Item = Request>) {
    for request in requests {
        let outcome = cluster.call(leader, request.clone());
        assert!(outcome.is_ok(), "{request:?}: {outcome:?}");
    }
}

/// Enables authentication. User `alice` has role `r`, which may read the keys `a` and `b`.
pub(super) fn set_up(cluster: &mut Cluster, leader: u64) {
    let users = [add_user("root", HASH), grant_role("root", "root"), add_user("alice", HASH)];
    let role = [add_role("r"), grant_key("r", "a"), grant_key("r", "b"), grant_role("alice", "r")];
    apply(cluster, leader, users.into_iter().chain(role).chain([ENABLE]));
}

pub(super) fn client(name: &str, revision: Option<u64>, login_revision: Option<u64>) -> Principal {
    Principal::Client(Arc::new(Client {
        user: Ok(User { name: name.into(), revision, login_revision }),
        token: None,
    }))
}

#[test]
fn grant_that_would_not_remove_access_is_refused() {
    let grant = |kind: Type, end: &'static str| {
        let perm =
            Some(Permission { perm_type: kind as i32, key: "/app/".into(), range_end: end.into() });
        Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm })
    };
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    set_up(&mut cluster, leader);

    // The first permission of a key can be reduced, and any can be repeated or extended.
    apply(&mut cluster, leader, [Type::Readwrite, Type::Read].map(|kind| grant(kind, "")));
    let kinds = [Type::Write, Type::Readwrite, Type::Write, Type::Readwrite];
    apply(&mut cluster, leader, kinds.map(|kind| grant(kind, "/app0")));

    let reduced = cluster.call(leader, grant(Type::Read, "/app0"));
    assert_eq!(reduced, Err(Error::PERMISSION_NOT_REPLACED));

    let revoke = Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
        role: "r".into(),
        key: "/app/".into(),
        range_end: "/app0".into(),
    });
    apply(&mut cluster, leader, [revoke, grant(Type::Read, "/app0"), grant(Type::Write, "/app0")]);
}

#[test]
fn db_snapshot_revokes_same_tokens_as_skipped_entries() {
    let unrelated =
        vec![add_user("bob", HASH), add_role("s"), grant_key("s", "c"), grant_role("bob", "s")];
    // Each case lists the requests that the lagging member misses and learns of only through a
    // database snapshot, and whether the simple tokens of `alice` and `root` remain valid there.
    let cases = [
        (vec![], [true, true]),
        (unrelated.clone(), [true, true]),
        (vec![revoke_key("r", "a")], [true, true]),
        (vec![delete_role("r")], [true, true]),
        (vec![change_password("alice")], [false, true]),
        (vec![delete_user("alice")], [false, true]),
        (vec![delete_user("alice"), add_user("alice", NEW_HASH)], [false, true]),
        (
            vec![delete_user("alice"), add_user("alice", HASH), grant_role("alice", "r")],
            [false, false],
        ),
        (vec![DISABLE, ENABLE], [false, false]),
        ([unrelated, vec![DISABLE, ENABLE]].concat(), [false, false]),
    ];

    for (skipped, expected) in cases {
        let mut cluster = Cluster::with_catchup_entries(10, &[1, 2, 3]);
        let leader = cluster.leader();
        let lagging = if leader == 1 { 2 } else { 1 };
        set_up(&mut cluster, leader);
        cluster.advance(200);
        let login = cluster.node(lagging).member.applied().auth().revision();

        cluster.isolated.insert(lagging);
        apply(&mut cluster, leader, skipped.clone());
        for n in 0..250 {
            cluster.put(leader, &format!("k{n}"));
        }
        cluster.advance(200);

        cluster.isolated.clear();
        for _ in 0..5 {
            cluster.advance(1000);
            cluster.run_jobs();
        }

        assert_eq!((cluster.snapshots, cluster.hashes().len()), (1, 1));
        let dropped = cluster.tokens_dropped.contains(&lagging);
        let auth = cluster.node(lagging).member.applied().auth();
        let valid = ["alice", "root"]
            .map(|name| !dropped && client(name, None, Some(login)).auth_info(auth).is_ok());
        assert_eq!(valid, expected, "{skipped:?}");
    }
}

#[test]
fn jwt_admin_access_ends_on_password_change_but_survives_unrelated_changes() {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    set_up(&mut cluster, leader);

    let revision = Some(cluster.node(leader).member.applied().auth().revision());
    let call = |cluster: &mut Cluster, name: &str, request: Request| {
        let request_id = cluster.submit_as(leader, &client(name, revision, revision), request);
        cluster.responses.remove(&request_id).unwrap().map(drop)
    };
    let grant = || Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 0 });

    assert_eq!(call(&mut cluster, "root", add_role("one")), Ok(()));
    assert_eq!(call(&mut cluster, "alice", grant()), Ok(()));
    assert_eq!(call(&mut cluster, "root", delete_user("alice")), Ok(()));
    assert_eq!(call(&mut cluster, "alice", grant()), Err(Error::AuthOldRevision));
    apply(&mut cluster, leader, [change_password("root")]);
    assert_eq!(call(&mut cluster, "root", add_role("two")), Err(Error::AuthOldRevision));
}

#[test]
fn write_that_an_auth_change_overtakes_is_authorized_again() {
    let cases = [
        (add_role("unrelated"), Ok(())),
        (revoke_role("alice", "root"), Err(Error::PermissionDenied)),
        (change_password("alice"), Err(Error::AuthOldRevision)),
    ];

    for (change, expected) in cases {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        let leader = cluster.leader();
        set_up(&mut cluster, leader);
        apply(&mut cluster, leader, [grant_role("alice", "root")]);
        let before = cluster.node(leader).member.applied().clone();
        let alice = client("alice", None, Some(before.auth().revision()));

        let put = Request::Put(pb::PutRequest { key: "a".into(), ..Default::default() });
        cluster.enqueue_as(leader, &Principal::Member, change);
        let request_id = cluster.submit_as(leader, &alice, put);

        let writes = cluster.node(leader).member.applied().revision().0 - before.revision().0;
        assert_eq!(cluster.responses.remove(&request_id).unwrap().map(drop), expected);
        assert_eq!(writes, i64::from(expected.is_ok()));
    }
}

/// Opens a stream as `principal` that watches the keys `a` (ID 0) and `b` (ID 1), applies
/// `changes`, and returns the error that ended the stream, if any.
fn watch_through(
    principal: impl Fn(u64) -> Principal,
    before: &[Request],
    changes: &[Request],
) -> Result<(), Error> {
    let mut cluster = Cluster::new(&[1]);
    let leader = cluster.leader();
    set_up(&mut cluster, leader);
    apply(&mut cluster, leader, before.to_vec());

    let mut hub = Hub::new(Config {
        member_id: MemberId(1),
        cluster_id: ClusterId(1),
        revision: Revision(1),
        term: Term(1),
        max_request_bytes: 1 << 20,
        progress_interval_ms: 1000,
        outbox_max: 16,
    });
    let mut access = WatchAccess::default();
    let stream = StreamId(1);
    let mut out = Vec::new();

    let auth = cluster.node(leader).member.applied().auth();
    hub.handle(Input::Open { stream, now_ms: 0, jitter_ms: 0 }, &mut out);
    access.review(auth, &mut hub, &mut out);
    access.permitted(stream, &principal(auth.revision()));

    for key in ["a", "b"] {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        hub.handle(Input::Request { stream, request, permitted: Ok(()) }, &mut out);
    }
    out.clear();

    apply(&mut cluster, leader, changes.to_vec());
    let auth = cluster.node(leader).member.applied().auth();
    let mut ended = access.review(auth, &mut hub, &mut out);
    if let Some((_, reason)) = ended.pop() {
        assert_eq!(hub.counts().watchers, 0);
        let is_progress =
            matches!(&out[..], [Effect::Send { response, .. }] if response.watch_id == -1);
        assert!(is_progress, "{out:?}");
        return Err(reason);
    }

    assert_eq!((hub.counts().watchers, out.len()), (2, 0));
    Ok(())
}

#[test]
fn watches_end_exactly_when_their_access_is_revoked() {
    let recreate = vec![delete_user("alice"), add_user("alice", HASH), grant_role("alice", "r")];
    let none = Ok(());
    let denied = Err(Error::PermissionDenied);
    let ended = Err(Error::InvalidAuthToken);

    // Each case lists the auth changes, then the expected result for a client with a token and for
    // one with a certificate.
    let cases = [
        (
            vec![add_role("s"), add_user("bob", HASH), change_password("root")],
            none.clone(),
            none.clone(),
        ),
        (vec![DISABLE, ENABLE], none.clone(), none.clone()),
        (vec![DISABLE, delete_user("alice")], none.clone(), none.clone()),
        (vec![revoke_key("r", "b")], denied.clone(), denied.clone()),
        (vec![revoke_role("alice", "r")], denied.clone(), denied.clone()),
        (vec![delete_role("r")], denied.clone(), denied.clone()),
        (vec![delete_user("alice")], ended.clone(), denied),
        (vec![change_password("alice")], ended.clone(), none.clone()),
        (recreate, ended, none),
    ];

    for (changes, token, certificate) in cases {
        assert_eq!(
            watch_through(|now| client("alice", None, Some(now)), &[], &changes),
            token,
            "{changes:?}"
        );
        assert_eq!(
            watch_through(|now| client("alice", Some(now), Some(now)), &[], &changes),
            token,
            "{changes:?}"
        );
        assert_eq!(
            watch_through(|_| client("alice", None, None), &[], &changes),
            certificate,
            "{changes:?}"
        );
    }

    assert_eq!(
        watch_through(|_| Principal::Anonymous, &[DISABLE], &[ENABLE]),
        Err(Error::UserEmpty)
    );
}
