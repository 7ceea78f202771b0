//! Tests that applied entries change and enforce users, roles and permissions as in Go etcd
//! (`auth/store.go`, `apply/auth.go`). Includes regression tests for etcd security advisories about
//! missing checks at apply time.

use crate::world::{World, delete, nested, put};
use api::Error;
use api::pb::authpb::{Permission, UserAddOptions, permission::Type};
use api::pb::etcdserverpb as pb;
use disk::{OpenOptions, SimDisk, SimOptions};
use pb::request_op::Request as Op;
use std::path::Path;
use store::auth::{AccessType, AuthInfo};
use store::{Options, Reply};

/// A base64-encoded placeholder for a bcrypt hash.
const HASH: &str = "JDJhJDA0JGFiYw==";

fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    Permission {
        perm_type: kind as i32,
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
    }
}

/// A test store that applies requests as the root user by default.
struct Admin(World);

impl Admin {
    fn new() -> Admin {
        Admin(World::new(Options::default()))
    }

    fn revision(&mut self) -> u64 {
        self.0.publish().0.auth().revision()
    }

    fn apply(&mut self, fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> Result<Reply, Error> {
        let revision = self.revision();
        self.0.apply_as("root", revision, fill)
    }

    fn apply_as(
        &mut self,
        user: &str,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) -> Result<Reply, Error> {
        let revision = self.revision();
        self.0.apply_as(user, revision, fill)
    }

    fn add_user(&mut self, name: &str) -> Result<Reply, Error> {
        let add = pb::AuthUserAddRequest {
            name: name.into(),
            hashed_password: HASH.into(),
            ..Default::default()
        };
        self.apply(|r| r.auth_user_add = Some(add))
    }

    fn delete_user(&mut self, name: &str) -> Result<Reply, Error> {
        self.apply(|r| r.auth_user_delete = Some(pb::AuthUserDeleteRequest { name: name.into() }))
    }

    fn add_role(&mut self, name: &str) -> Result<Reply, Error> {
        self.apply(|r| r.auth_role_add = Some(pb::AuthRoleAddRequest { name: name.into() }))
    }

    fn delete_role(&mut self, role: &str) -> Result<Reply, Error> {
        self.apply(|r| r.auth_role_delete = Some(pb::AuthRoleDeleteRequest { role: role.into() }))
    }

    fn grant_role(&mut self, user: &str, role: &str) -> Result<Reply, Error> {
        let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.apply(|r| r.auth_user_grant_role = Some(grant))
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<Reply, Error> {
        let revoke = pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() };
        self.apply(|r| r.auth_user_revoke_role = Some(revoke))
    }

    fn grant(&mut self, role: &str, perm: Permission) -> Result<Reply, Error> {
        let grant = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
        self.apply(|r| r.auth_role_grant_permission = Some(grant))
    }

    fn revoke(&mut self, role: &str, key: &str, end: &str) -> Result<Reply, Error> {
        let key = key.to_owned().into();
        let range_end = end.to_owned().into();
        let revoke = pb::AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
        self.apply(|r| r.auth_role_revoke_permission = Some(revoke))
    }

    fn enable(&mut self) -> Result<Reply, Error> {
        self.apply(|r| r.auth_enable = Some(pb::AuthEnableRequest {}))
    }

    fn disable(&mut self) -> Result<Reply, Error> {
        self.apply(|r| r.auth_disable = Some(pb::AuthDisableRequest {}))
    }

    fn txn_as(&mut self, user: &str, ops: Vec<Op>) -> Result<Reply, Error> {
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        self.apply_as(user, |r| r.txn = Some(pb::TxnRequest { success, ..Default::default() }))
    }

    /// Returns a store with auth enabled, a root user, and a user `alice` whose role `r` has
    /// `permissions`.
    fn with_alice(permissions: &[Permission]) -> Admin {
        let mut admin = Admin::new();
        admin.add_user("root").unwrap();
        admin.grant_role("root", "root").unwrap();

        admin.add_user("alice").unwrap();
        admin.add_role("r").unwrap();
        admin.grant_role("alice", "r").unwrap();
        for permission in permissions {
            admin.grant("r", permission.clone()).unwrap();
        }

        admin.enable().unwrap();
        admin
    }

    /// Flushes the store and returns a raw value from the backend.
    fn record(&mut self, bucket: &str, key: &str) -> Option<Vec<u8>> {
        self.0.flush();

        // Open a copy, because the store holds the lock on its own file.
        let copy = Path::new("/copy");
        let bytes = self.0.disk.read_whole(Path::new("/db")).unwrap();
        let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX }).shared();
        disk.open(copy, OpenOptions::create_new()).unwrap().write_at(&bytes, 0).unwrap();

        let options = bolt::Options {
            cache_bytes: 1 << 20,
            read_only: true,
            no_sync: true,
            ..bolt::Options::default()
        };
        let db = bolt::Db::open(disk, copy, options).unwrap();
        db.view().get(bucket.as_bytes(), key.as_bytes()).unwrap().map(|v| v.to_vec())
    }
}

fn op_range(key: &str, range_end: &str) -> Op {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    Op::RequestRange(pb::RangeRequest { key, range_end, ..Default::default() })
}

#[test]
fn enable_requires_root_user_and_role_and_keeps_revision() {
    let mut admin = Admin::new();
    assert_eq!(admin.revision(), 1);
    assert_eq!(admin.enable(), Err(Error::RootUserNotExist));

    admin.add_user("root").unwrap();
    assert_eq!(admin.enable(), Err(Error::RootRoleNotExist));
    admin.grant_role("root", "root").unwrap();
    assert_eq!(admin.revision(), 3);

    admin.enable().unwrap();
    admin.enable().unwrap();
    assert_eq!(admin.revision(), 3);

    admin.disable().unwrap();
    assert_eq!(admin.revision(), 4);
    admin.disable().unwrap();
    assert_eq!(admin.revision(), 4);
}

#[test]
fn invalid_changes_return_go_errors() {
    let mut admin = Admin::new();
    assert_eq!(admin.add_user(""), Err(Error::UserEmpty));
    assert_eq!(admin.add_role(""), Err(Error::RoleEmpty));

    admin.add_user("alice").unwrap();
    admin.add_role("r").unwrap();
    let before = admin.revision();

    assert_eq!(admin.add_user("alice"), Err(Error::UserAlreadyExist));
    assert_eq!(admin.add_role("r"), Err(Error::RoleAlreadyExist));
    assert_eq!(admin.delete_user("bob"), Err(Error::UserNotFound));
    assert_eq!(admin.delete_role("s"), Err(Error::RoleNotFound));
    assert_eq!(admin.grant_role("bob", "r"), Err(Error::UserNotFound));
    assert_eq!(admin.grant_role("alice", "s"), Err(Error::RoleNotFound));
    assert_eq!(admin.revoke_role("alice", "r"), Err(Error::RoleNotGranted));
    assert_eq!(admin.revoke("r", "a", ""), Err(Error::PermissionNotGranted));
    assert_eq!(admin.revoke("s", "a", ""), Err(Error::RoleNotFound));
    assert_eq!(admin.grant("s", permission(Type::Read, "a", "")), Err(Error::RoleNotFound));
    assert_eq!(admin.grant("r", permission(Type::Read, "b", "a")), Err(Error::InvalidAuthMgmt));

    let nothing = pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm: None };
    assert_eq!(
        admin.apply(|r| r.auth_role_grant_permission = Some(nothing)),
        Err(Error::PermissionNotGiven)
    );

    let bad = pb::AuthUserAddRequest {
        name: "bob".into(),
        hashed_password: "*".into(),
        ..Default::default()
    };
    let text = "auth: authentication failed, password was given for no password user";
    assert_eq!(admin.apply(|r| r.auth_user_add = Some(bad)), Err(Error::Other(text.into())));

    assert_eq!(admin.revision(), before);
}

#[test]
fn granting_same_role_twice_keeps_revision() {
    let mut admin = Admin::new();
    admin.add_user("root").unwrap();
    // The root role can be granted without having been created by RoleAdd.
    admin.grant_role("root", "root").unwrap();
    let before = admin.revision();
    admin.grant_role("root", "root").unwrap();
    assert_eq!(admin.revision(), before);
}

#[test]
fn root_user_and_role_are_protected_while_enabled() {
    let mut admin = Admin::with_alice(&[]);
    admin.add_role("root").unwrap();
    assert_eq!(admin.delete_user("root"), Err(Error::InvalidAuthMgmt));
    assert_eq!(admin.delete_role("root"), Err(Error::InvalidAuthMgmt));
    assert_eq!(admin.revoke_role("root", "root"), Err(Error::InvalidAuthMgmt));

    admin.disable().unwrap();
    admin.delete_role("root").unwrap();
    admin.delete_user("root").unwrap();
}

#[test]
fn stored_records_match_go_encoding() {
    let mut admin = Admin::with_alice(&[
        permission(Type::Readwrite, "k", "l"),
        permission(Type::Read, "a", ""),
    ]);
    let no_password = Some(UserAddOptions { no_password: true });
    let add =
        pb::AuthUserAddRequest { name: "bob".into(), options: no_password, ..Default::default() };
    admin.apply(|r| r.auth_user_add = Some(add)).unwrap();

    assert_eq!(
        admin.record("authUsers", "alice").unwrap(),
        b"\x0a\x05alice\x12\x0a$2a$04$abc\x1a\x01r\x22\x00"
    );
    assert_eq!(admin.record("authUsers", "bob").unwrap(), b"\x0a\x03bob\x22\x02\x08\x01");
    assert_eq!(
        admin.record("authRoles", "r").unwrap(),
        b"\x0a\x01r\x12\x03\x12\x01a\x12\x08\x08\x02\x12\x01k\x1a\x01l"
    );
    assert_eq!(admin.record("auth", "authEnabled").unwrap(), [1]);
    assert_eq!(admin.record("auth", "authRevision").unwrap(), 9u64.to_be_bytes());

    admin.delete_role("r").unwrap();
    admin.disable().unwrap();
    assert_eq!(admin.record("authRoles", "r"), None);
    assert_eq!(
        admin.record("authUsers", "alice").unwrap(),
        b"\x0a\x05alice\x12\x0a$2a$04$abc\x22\x00"
    );
    assert_eq!(admin.record("auth", "authEnabled").unwrap(), [0]);
    assert_eq!(admin.record("auth", "authRevision").unwrap(), 11u64.to_be_bytes());
}

#[test]
fn new_store_persists_auth_revision_one() {
    let mut admin = Admin::new();
    assert_eq!(admin.record("auth", "authRevision").unwrap(), 1u64.to_be_bytes());
}

#[test]
fn users_roles_and_permissions_survive_a_restart() {
    let admin =
        Admin::with_alice(&[permission(Type::Read, "a", "c"), permission(Type::Read, "c", "e")]);
    let mut world = admin.0.restart(Options::default());
    let auth = world.publish().0.auth().clone();
    let alice = |revision| AuthInfo { user: "alice".into(), revision };

    assert!(auth.is_enabled());
    assert_eq!(auth.revision(), 8);
    assert_eq!(auth.check(&alice(8), b"a", b"e", AccessType::Read), Ok(()));
    assert_eq!(auth.check(&alice(8), b"a", b"", AccessType::Write), Err(Error::PermissionDenied));
    assert_eq!(auth.check(&alice(7), b"a", b"e", AccessType::Read), Err(Error::AuthOldRevision));
    assert_eq!(
        auth.check(&AuthInfo::default(), b"a", b"e", AccessType::Read),
        Err(Error::UserEmpty)
    );

    assert_eq!(auth.check_admin(&alice(8)), Err(Error::PermissionDenied));
    assert_eq!(
        auth.check_admin(&AuthInfo { user: "bob".into(), revision: 8 }),
        Err(Error::UserNotFound)
    );
    assert_eq!(auth.check_admin(&AuthInfo { user: "root".into(), revision: 1 }), Ok(()));
}

#[test]
fn entry_with_old_auth_revision_is_rejected() {
    let mut admin = Admin::with_alice(&[permission(Type::Write, "k", "")]);
    let auth_revision = admin.revision();
    admin.add_role("other").unwrap();

    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    assert_eq!(
        admin.0.apply_as("alice", auth_revision, |r| r.put = Some(put.clone())),
        Err(Error::AuthOldRevision)
    );

    admin.apply_as("alice", |r| r.put = Some(put.clone())).unwrap();
    admin.delete_user("alice").unwrap();
    assert_eq!(
        admin.apply_as("alice", |r| r.put = Some(put.clone())),
        Err(Error::PermissionDenied)
    );
    assert_eq!(admin.0.apply(|r| r.put = Some(put)), Err(Error::UserEmpty));
}

#[test]
fn only_the_first_permission_with_a_key_is_replaced() {
    let mut admin =
        Admin::with_alice(&[permission(Type::Read, "k", ""), permission(Type::Read, "k", "l")]);
    admin.grant("r", permission(Type::Write, "k", "l")).unwrap();
    admin.grant("r", permission(Type::Readwrite, "k", "")).unwrap();

    let get = pb::AuthRoleGetRequest { role: "r".into() };
    let Ok(Reply::AuthRoleGet(role)) = admin.apply(|r| r.auth_role_get = Some(get)) else {
        unreachable!("RoleGet must succeed for root")
    };
    let expected = [(Type::Readwrite, ""), (Type::Read, "l"), (Type::Write, "l")];
    assert_eq!(role.perm, expected.map(|(kind, end)| permission(kind, "k", end)));

    admin.revoke("r", "k", "l").unwrap();
    let get = pb::AuthRoleGetRequest { role: "r".into() };
    let Ok(Reply::AuthRoleGet(role)) = admin.apply(|r| r.auth_role_get = Some(get)) else {
        unreachable!("RoleGet must succeed for root")
    };
    assert_eq!(role.perm, [permission(Type::Readwrite, "k", "")]);
}

#[test]
fn users_can_get_only_themselves_and_their_roles() {
    let mut admin = Admin::with_alice(&[]);
    admin.add_role("other").unwrap();
    let user = |name: &str| Some(pb::AuthUserGetRequest { name: name.into() });
    let role = |role: &str| Some(pb::AuthRoleGetRequest { role: role.into() });

    admin.apply_as("alice", |r| r.auth_user_get = user("alice")).unwrap();
    admin.apply_as("alice", |r| r.auth_role_get = role("r")).unwrap();
    assert_eq!(
        admin.apply_as("alice", |r| r.auth_user_get = user("root")),
        Err(Error::PermissionDenied)
    );
    assert_eq!(
        admin.apply_as("alice", |r| r.auth_role_get = role("other")),
        Err(Error::PermissionDenied)
    );

    let list =
        |r: &mut pb::InternalRaftRequest| r.auth_user_list = Some(pb::AuthUserListRequest {});
    assert_eq!(admin.apply_as("alice", list), Err(Error::PermissionDenied));
    let Ok(Reply::AuthUserList(users)) = admin.apply(list) else {
        unreachable!("UserList must succeed for root")
    };
    assert_eq!(users.users, ["alice", "root"]);
}

#[test]
fn token_suffix_is_previous_raft_index() {
    let mut admin = Admin::with_alice(&[]);
    let login = |name: &str| pb::InternalAuthenticateRequest {
        name: name.into(),
        simple_token: "abcdefghijklmnop".into(),
        ..Default::default()
    };

    let Ok(Reply::Authenticate { response, auth_revision }) =
        admin.apply(|r| r.authenticate = Some(login("alice")))
    else {
        unreachable!("Authenticate must succeed for a user with a password")
    };
    assert_eq!((response.token.as_str(), auth_revision), ("abcdefghijklmnop.6", 6));
    assert_eq!(admin.apply(|r| r.authenticate = Some(login("bob"))), Err(Error::AuthFailed));

    admin.disable().unwrap();
    assert_eq!(admin.apply(|r| r.authenticate = Some(login("alice"))), Err(Error::AuthNotEnabled));
}

/// Regression test for GHSA-xg4h-6gfc-h4m8, in which Go etcd checked the permission for an
/// open-ended range as if it were a single key.
#[test]
fn single_key_permission_does_not_allow_ranges() {
    let mut admin = Admin::with_alice(&[permission(Type::Readwrite, "k", "")]);
    for (range_end, allowed) in
        [("", true), ("k\0", true), ("\0", false), ("l", false), ("kk", false)]
    {
        let expected = if allowed { Ok(()) } else { Err(Error::PermissionDenied) };
        assert_eq!(
            admin.txn_as("alice", vec![op_range("k", range_end)]).map(drop),
            expected,
            "{range_end:?}"
        );
        assert_eq!(
            admin.txn_as("alice", vec![delete("k", range_end)]).map(drop),
            expected,
            "{range_end:?}"
        );
    }
}

/// An operation inside a txn needs the same permissions as on its own. Go etcd failed to check
/// nested txns (GHSA-rfx7-8w68-q57q, CVE-2026-33343), and the leases and previous values of puts in
/// txns (GHSA-x35m-3gp4-4fh5, CVE-2026-44283).
#[test]
fn txn_operations_need_same_permissions_as_standalone() {
    let granted = [
        permission(Type::Write, "w", ""),
        permission(Type::Read, "r", ""),
        permission(Type::Readwrite, "x", ""),
    ];
    let mut admin = Admin::with_alice(&granted);
    admin.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { ttl: 60, id: 5 })).unwrap();
    let attached = pb::PutRequest { key: "secret".into(), lease: 5, ..Default::default() };
    admin.apply(|r| r.put = Some(attached)).unwrap();

    let with = |key: &str, prev_kv, lease| {
        Op::RequestPut(pb::PutRequest {
            key: key.to_owned().into(),
            prev_kv,
            lease,
            ..Default::default()
        })
    };
    let cases = [
        (put("w", "v"), true),
        (put("r", "v"), false),
        (put("secret", "v"), false),
        (with("w", true, 0), false),
        (with("x", true, 0), true),
        (with("x", false, 5), false),
        (op_range("r", ""), true),
        (op_range("w", ""), false),
        (delete("w", ""), true),
        (delete("r", ""), false),
        (
            Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: "w".into(),
                prev_kv: true,
                ..Default::default()
            }),
            false,
        ),
    ];

    for (op, allowed) in cases {
        let expected = if allowed { Ok(()) } else { Err(Error::PermissionDenied) };
        for op in [op.clone(), nested(op.clone()), nested(nested(op))] {
            assert_eq!(admin.txn_as("alice", vec![op.clone()]).map(drop), expected, "{op:?}");
            // The operation needs the same permission in the failure branch, although that branch
            // does not run.
            let failure = vec![pb::RequestOp { request: Some(op.clone()) }];
            let txn = pb::TxnRequest { failure, ..Default::default() };
            assert_eq!(
                admin.apply_as("alice", |r| r.txn = Some(txn)).map(drop),
                expected,
                "{op:?}"
            );
        }
    }

    let compare = vec![pb::Compare { key: "secret".into(), ..Default::default() }];
    let txn = pb::TxnRequest { compare, ..Default::default() };
    assert_eq!(admin.apply_as("alice", |r| r.txn = Some(txn)), Err(Error::PermissionDenied));
}

#[test]
fn lease_revoke_requires_write_on_all_attached_keys() {
    let mut admin = Admin::with_alice(&[permission(Type::Write, "mine", "")]);
    admin.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { ttl: 60, id: 5 })).unwrap();
    let attach =
        |key: &str| pb::PutRequest { key: key.to_owned().into(), lease: 5, ..Default::default() };
    admin.apply_as("alice", |r| r.put = Some(attach("mine"))).unwrap();
    admin.apply(|r| r.put = Some(attach("theirs"))).unwrap();

    let revoke =
        |r: &mut pb::InternalRaftRequest| r.lease_revoke = Some(pb::LeaseRevokeRequest { id: 5 });
    assert_eq!(admin.apply_as("alice", revoke), Err(Error::PermissionDenied));
    assert_eq!(admin.0.apply(revoke), Err(Error::UserEmpty));

    let unknown =
        |r: &mut pb::InternalRaftRequest| r.lease_revoke = Some(pb::LeaseRevokeRequest { id: 6 });
    assert_eq!(admin.apply_as("alice", unknown), Err(Error::LeaseNotFound));

    // A member revokes expired leases as root, which is allowed at any auth revision.
    admin.0.apply_as("root", 1, revoke).unwrap();
}

#[test]
fn alarms_are_checked_before_permissions() {
    let mut admin = Admin::with_alice(&[permission(Type::Write, "k", "")]);
    let activate = pb::alarm_request::AlarmAction::Activate as i32;
    let raise = |alarm: pb::AlarmType| pb::AlarmRequest {
        action: activate,
        member_id: 1,
        alarm: alarm as i32,
    };
    let put = || Some(pb::PutRequest { key: "secret".into(), ..Default::default() });

    assert_eq!(admin.apply_as("alice", |r| r.put = put()), Err(Error::PermissionDenied));
    admin.apply(|r| r.alarm = Some(raise(pb::AlarmType::Nospace))).unwrap();
    assert_eq!(admin.apply_as("alice", |r| r.put = put()), Err(Error::NoSpace));
    admin.apply(|r| r.alarm = Some(raise(pb::AlarmType::Corrupt))).unwrap();
    assert_eq!(admin.apply_as("alice", |r| r.put = put()), Err(Error::Corrupt));
}

/// Names are backend keys, which are limited to 32,768 bytes. Go etcd members crash when they write
/// a longer name, and again on every restart.
#[test]
fn overlong_name_is_rejected_at_apply() {
    let mut world = World::new(Options::default());
    for (bytes, fits) in [(32_768, true), (32_769, false)] {
        let name = "n".repeat(bytes);
        let options = Some(api::pb::authpb::UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
        assert_eq!(world.apply(|r| r.auth_user_add = Some(user)).is_ok(), fits);
        assert_eq!(
            world.apply(|r| r.auth_role_add = Some(pb::AuthRoleAddRequest { name })).is_ok(),
            fits
        );
    }
    world.flush();
}

#[test]
fn follower_prefetches_only_keys_that_the_caller_may_read() {
    // A prefetch of this many keys is needed even if they are cached.
    let mut admin = Admin::with_alice(&[]);
    for n in 0..20 {
        admin.txn_as("root", vec![put(&format!("k{n}"), "v")]).unwrap();
    }
    let (applied, _) = admin.0.publish();

    let compare = pb::Compare {
        key: "k".into(),
        range_end: "l".into(),
        target: pb::compare::CompareTarget::Value as i32,
        target_union: Some(pb::compare::TargetUnion::Value("v".into())),
        ..Default::default()
    };
    let txn = pb::TxnRequest { compare: vec![compare], ..Default::default() };

    for (user, is_needed) in [("root", true), ("alice", false), ("", false)] {
        let auth_revision = applied.auth().revision();
        let header = Some(pb::RequestHeader { id: 1, username: user.into(), auth_revision });
        let request =
            pb::InternalRaftRequest { header, txn: Some(txn.clone()), ..Default::default() };
        let data = api::wire::encode_entry(request).into();
        let entry = api::raft::Entry { data, ..Default::default() };

        let prefetch = store::check_entry(&entry).unwrap().prefetch;
        assert_eq!(prefetch.needed(&applied).is_some(), is_needed, "{user:?}");
    }
}
