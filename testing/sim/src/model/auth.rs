//! The model of users, roles and permissions, which checks keys and ranges by scanning the granted
//! permissions.

use super::{Model, covers};
use crate::ops::Op;
use api::Error;
use api::pb::authpb::Permission;
use api::pb::authpb::permission::Type;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use member::{Principal, Request, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The user and auth revision with which a log entry is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthInfo {
    pub user: String,
    /// The auth revision of the credentials, or 0 if the caller is unauthenticated.
    pub revision: u64,
}

/// The kind of access that a request needs to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub password_hash: Bytes,
    pub no_password: bool,
    pub roles: BTreeSet<String>,
}

/// Test passwords as pairs of the base64 form in requests and the stored bytes.
pub const PASSWORDS: [(&str, &[u8]); 3] = [("b25l", b"one"), ("dHdv", b"two"), ("", b"")];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    pub enabled: bool,
    pub revision: u64,
    pub users: BTreeMap<String, User>,
    /// The permissions of each role, sorted by start key.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

impl Default for Auth {
    fn default() -> Self {
        Auth { enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

type AuthResult = Result<(), Error>;

fn stored_password(hashed: &str) -> Bytes {
    let found = PASSWORDS.iter().find(|(text, _)| *text == hashed);
    found
        .map(|(_, bytes)| Bytes::from_static(bytes))
        .expect("clients only use passwords from PASSWORDS")
}

impl Auth {
    /// Resolves the caller's credentials to a user name and auth revision.
    pub fn auth_info(&self, principal: &Principal) -> Result<AuthInfo, Error> {
        match principal {
            _ if !self.enabled => Ok(AuthInfo::default()),
            Principal::Member => Ok(AuthInfo { user: "root".into(), revision: self.revision }),
            Principal::Anonymous => Ok(AuthInfo::default()),
            Principal::Client(client) => {
                let user = client.user.clone()?;
                Ok(AuthInfo { revision: user.revision.unwrap_or(self.revision), user: user.name })
            }
        }
    }

    fn require_user(&self, principal: &Principal) -> Result<AuthInfo, Error> {
        let auth_info = self.auth_info(principal)?;
        if self.enabled && matches!(principal, Principal::Anonymous) {
            return Err(Error::UserEmpty);
        }

        Ok(auth_info)
    }

    fn is_root(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.roles.contains("root"))
    }

    fn check_admin(&self, auth_info: &AuthInfo) -> AuthResult {
        match auth_info.user.as_str() {
            _ if !self.enabled => Ok(()),
            "" => Err(Error::UserEmpty),
            name if self.is_root(name) => Ok(()),
            name if self.users.contains_key(name) => Err(Error::PermissionDenied),
            _ => Err(Error::UserNotFound),
        }
    }

    fn check(&self, auth_info: &AuthInfo, key: &Bytes, end: &Bytes, access: Access) -> AuthResult {
        if !self.enabled {
            return Ok(());
        }

        if auth_info.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if auth_info.revision < self.revision {
            return Err(Error::AuthOldRevision);
        }

        if !self.is_permitted(&auth_info.user, key, end, access) {
            return Err(Error::PermissionDenied);
        }
        Ok(())
    }

    /// Returns whether user `name` has the given access to the key or range. The auth revision is
    /// not checked.
    pub fn is_permitted(&self, name: &str, key: &Bytes, end: &Bytes, access: Access) -> bool {
        let Some(user) = self.users.get(name) else { return false };
        if self.is_root(name) {
            return true;
        }

        let granted = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let excluded = if access == Access::Read { Type::Write } else { Type::Read };
        let granted: Vec<&Permission> =
            granted.filter(|p| p.perm_type != excluded as i32).collect();

        if end.is_empty() {
            return granted.iter().any(|p| covers(&p.key, &p.range_end, key));
        }

        // Walk through adjacent or overlapping permissions until the range is covered or there is a
        // gap.
        let mut cursor = key.clone();
        loop {
            let covering = granted.iter().filter(|p| covers(&p.key, &p.range_end, &cursor));
            let furthest =
                covering.map(|p| exclusive_end(p)).max_by(|a, b| order(a).cmp(&order(b)));
            let reach = match furthest {
                // No permission covers the cursor.
                None => return false,
                // A permission without an upper bound covers the rest of the range.
                Some(None) => return true,
                Some(Some(reach)) => reach,
            };

            let is_bounded = end.as_ref() != [0];
            if is_bounded && reach >= *end {
                return true;
            }
            cursor = reach;
        }
    }

    /// Requires the root role unless `own` is set, which means that the caller is querying their
    /// own user or role.
    fn check_admin_or_own(&self, auth_info: &AuthInfo, own: bool) -> AuthResult {
        if own {
            return Ok(());
        }
        self.check_admin(auth_info)
    }

    fn user(&mut self, name: &str) -> Result<&mut User, Error> {
        self.users.get_mut(name).ok_or(Error::UserNotFound)
    }
}

/// Returns the exclusive end of the permission's range, or `None` if it is unbounded.
fn exclusive_end(p: &Permission) -> Option<Bytes> {
    match p.range_end.as_ref() {
        [] => Some([&p.key[..], &[0]].concat().into()),
        [0] => None,
        _ => Some(p.range_end.clone()),
    }
}

/// Returns a sort key that orders an unbounded range end after all others.
fn order(end: &Option<Bytes>) -> (bool, &[u8]) {
    (end.is_none(), end.as_deref().unwrap_or_default())
}

impl Model {
    /// Returns the expected result of the auth check that a member runs when it receives `request`.
    pub fn check_admission(&self, principal: &Principal, request: &Request) -> AuthResult {
        let auth = &self.auth;
        if !auth.enabled {
            return Ok(());
        }

        let require_user = || auth.require_user(principal);
        match request {
            // Reads are authorized later, against the state that serves them.
            Request::AssignToken(_) | Request::Range(_) | Request::MemberList(_) => Ok(()),
            Request::Txn(r) if Op::Txn(r.clone()).is_read() => Ok(()),
            Request::LeaseGrant(_) | Request::LeaseRevoke(_) => require_user().map(drop),
            Request::Alarm(r) if r.action == pb::alarm_request::AlarmAction::Get as i32 => {
                require_user().map(drop)
            }
            Request::LeaseKeepAlive(r) => self.check_lease(&require_user()?, r.id, Access::Write),
            Request::LeaseTimeToLive(r) if r.keys => {
                self.check_lease(&require_user()?, r.id, Access::Read)
            }
            Request::LeaseTimeToLive(_) | Request::Status(_) => require_user().map(drop),
            Request::LeaseLeases(_) => {
                let auth_info = require_user()?;
                for id in self.lease_ids() {
                    self.check_lease(&auth_info, id, Access::Read)?;
                }
                Ok(())
            }
            Request::Compact(_)
            | Request::Alarm(_)
            | Request::Defragment(_)
            | Request::Snapshot(_)
            | Request::Hash(_)
            | Request::HashKv(_)
            | Request::MoveLeader(_)
            | Request::Downgrade(_)
            | Request::MemberAdd(_)
            | Request::MemberRemove(_)
            | Request::MemberUpdate(_)
            | Request::MemberPromote(_) => auth.check_admin(&auth.auth_info(principal)?),
            _ => auth.auth_info(principal).map(drop),
        }
    }

    /// Checks whether the caller may perform a read on this state.
    pub fn check_read(&self, principal: &Principal, request: &Request) -> AuthResult {
        if !self.auth.enabled {
            return Ok(());
        }
        if let Request::MemberList(_) = request {
            return self.auth.require_user(principal).map(drop);
        }

        let auth_info = self.auth.auth_info(principal)?;
        match request {
            // Hash requests are authorized only when the member receives them (see
            // `check_admission`).
            Request::Hash(_) | Request::HashKv(_) => return Ok(()),
            Request::Range(r) => self.auth.check(&auth_info, &r.key, &r.range_end, Access::Read)?,
            Request::Txn(r) => self.check_txn(&auth_info, r)?,
            _ => {}
        }

        let is_stale = auth_info.revision != 0 && auth_info.revision != self.auth.revision;
        if is_stale {
            return Err(Error::AuthOldRevision);
        }
        Ok(())
    }

    /// Checks whether the caller may create the watch in this state.
    pub fn check_watch(&self, principal: &Principal, r: &pb::WatchCreateRequest) -> AuthResult {
        let key = if r.key.is_empty() { Bytes::from_static(&[0]) } else { r.key.clone() };
        let auth_info = self.auth.auth_info(principal)?;
        self.auth.check(&auth_info, &key, &r.range_end, Access::Read)
    }

    pub(super) fn check_put_permission(
        &self,
        auth_info: &AuthInfo,
        r: &pb::PutRequest,
    ) -> AuthResult {
        self.auth.check(auth_info, &r.key, &Bytes::new(), Access::Write)?;
        self.check_lease(auth_info, r.lease, Access::Write)?;
        if r.prev_kv {
            self.auth.check(auth_info, &r.key, &Bytes::new(), Access::Read)?;
        }
        Ok(())
    }

    pub(super) fn check_delete(
        &self,
        auth_info: &AuthInfo,
        r: &pb::DeleteRangeRequest,
    ) -> AuthResult {
        self.auth.check(auth_info, &r.key, &r.range_end, Access::Write)?;
        if r.prev_kv {
            self.auth.check(auth_info, &r.key, &r.range_end, Access::Read)?;
        }
        Ok(())
    }

    pub(super) fn check_txn(&self, auth_info: &AuthInfo, r: &pb::TxnRequest) -> AuthResult {
        use pb::request_op::Request as Op;

        for compare in &r.compare {
            self.auth.check(auth_info, &compare.key, &compare.range_end, Access::Read)?;
        }

        // Both branches need permission, whichever of them runs.
        for op in r.success.iter().chain(&r.failure) {
            match &op.request {
                Some(Op::RequestRange(r)) => {
                    self.auth.check(auth_info, &r.key, &r.range_end, Access::Read)?;
                }
                Some(Op::RequestPut(r)) => self.check_put_permission(auth_info, r)?,
                Some(Op::RequestDeleteRange(r)) => self.check_delete(auth_info, r)?,
                Some(Op::RequestTxn(r)) => self.check_txn(auth_info, r)?,
                None => {}
            }
        }

        Ok(())
    }

    pub(super) fn check_lease(&self, auth_info: &AuthInfo, id: i64, access: Access) -> AuthResult {
        if self.auth.check_admin(auth_info).is_ok() || !self.leases.contains_key(&id) {
            return Ok(());
        }

        for key in &self.attached_keys(id) {
            self.auth.check(auth_info, key, &Bytes::new(), access)?;
        }
        Ok(())
    }

    /// Applies an auth request, which is the log entry at `index`.
    pub(super) fn apply_auth(
        &mut self,
        request: &Request,
        auth_info: &AuthInfo,
        index: u64,
    ) -> Result<Response, Error> {
        let allows_non_admin = matches!(
            request,
            Request::AssignToken(_)
                | Request::AuthStatus(_)
                | Request::UserGet(_)
                | Request::RoleGet(_)
        );
        if !allows_non_admin {
            self.auth.check_admin(auth_info)?;
        }

        let header = self.header();
        let before = self.auth.clone();
        let auth = Rc::make_mut(&mut self.auth);

        let response = match request {
            Request::AssignToken(r) => {
                auth.check_login(&r.name)?;
                let token = format!("{}.{}", r.simple_token, index - 1);
                let response = pb::AuthenticateResponse { header, token };
                return Ok(Response::TokenAssigned { response, auth_revision: auth.revision });
            }
            Request::AuthEnable(_) => {
                auth.enable()?;
                return Ok(Response::AuthEnable(pb::AuthEnableResponse { header }));
            }
            Request::AuthDisable(_) => {
                auth.enabled = false;
                Response::AuthDisable(pb::AuthDisableResponse { header })
            }
            Request::AuthStatus(_) => Response::AuthStatus(pb::AuthStatusResponse {
                header,
                enabled: auth.enabled,
                auth_revision: auth.revision,
            }),
            Request::UserAdd(r) => {
                auth.add_user(r)?;
                Response::UserAdd(pb::AuthUserAddResponse { header })
            }
            Request::UserGet(r) => {
                auth.check_admin_or_own(auth_info, r.name == auth_info.user)?;
                let roles = auth.user(&r.name)?.roles.iter().cloned().collect();
                Response::UserGet(pb::AuthUserGetResponse { header, roles })
            }
            Request::UserList(_) => {
                let users = auth.users.keys().cloned().collect();
                Response::UserList(pb::AuthUserListResponse { header, users })
            }
            Request::UserDelete(r) => {
                auth.delete_user(&r.name)?;
                Response::UserDelete(pb::AuthUserDeleteResponse { header })
            }
            Request::UserChangePassword(r) => {
                auth.change_password(r)?;

                // The auth revision advances even if the password is unchanged.
                auth.revision += 1;
                return Ok(Response::UserChangePassword(pb::AuthUserChangePasswordResponse {
                    header,
                }));
            }
            Request::UserGrantRole(r) => {
                auth.grant_role(r)?;
                Response::UserGrantRole(pb::AuthUserGrantRoleResponse { header })
            }
            Request::UserRevokeRole(r) => {
                auth.revoke_role(r)?;
                Response::UserRevokeRole(pb::AuthUserRevokeRoleResponse { header })
            }
            Request::RoleAdd(r) => {
                auth.add_role(&r.name)?;
                Response::RoleAdd(pb::AuthRoleAddResponse { header })
            }
            Request::RoleGet(r) => {
                let perm = auth.permissions_of(&r.role, auth_info)?;
                Response::RoleGet(pb::AuthRoleGetResponse { header, perm })
            }
            Request::RoleList(_) => {
                let roles = auth.roles.keys().cloned().collect();
                Response::RoleList(pb::AuthRoleListResponse { header, roles })
            }
            Request::RoleDelete(r) => {
                auth.delete_role(&r.role)?;
                Response::RoleDelete(pb::AuthRoleDeleteResponse { header })
            }
            Request::RoleGrantPermission(r) => {
                auth.grant(r)?;

                // The auth revision advances even if the permission was already granted.
                auth.revision += 1;
                return Ok(Response::RoleGrantPermission(pb::AuthRoleGrantPermissionResponse {
                    header,
                }));
            }
            Request::RoleRevokePermission(r) => {
                auth.revoke(r)?;
                Response::RoleRevokePermission(pb::AuthRoleRevokePermissionResponse { header })
            }
            other => unreachable!("{other:?} is not an auth request"),
        };

        // Auth requests that did not return early above advance the auth revision only if they
        // changed the auth state.
        if *auth != *before {
            auth.revision += 1;
        }
        Ok(response)
    }
}

impl Auth {
    /// Checks that user `name` can log in with a password.
    fn check_login(&self, name: &str) -> AuthResult {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }
        if self.users.get(name).is_none_or(|user| user.no_password) {
            return Err(Error::AuthFailed);
        }
        Ok(())
    }

    fn enable(&mut self) -> AuthResult {
        if self.enabled {
            return Ok(());
        }

        let root = self.users.get("root").ok_or(Error::RootUserNotExist)?;
        if !root.roles.contains("root") {
            return Err(Error::RootRoleNotExist);
        }

        self.enabled = true;
        Ok(())
    }

    fn add_user(&mut self, r: &pb::AuthUserAddRequest) -> AuthResult {
        if r.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.users.contains_key(&r.name) {
            return Err(Error::UserAlreadyExist);
        }

        let no_password = r.options.is_some_and(|options| options.no_password);
        let password_hash =
            if no_password { Bytes::new() } else { stored_password(&r.hashed_password) };
        self.users
            .insert(r.name.clone(), User { password_hash, no_password, roles: BTreeSet::new() });
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> AuthResult {
        if self.enabled && name == "root" {
            return Err(Error::InvalidAuthMgmt);
        }

        self.users.remove(name).ok_or(Error::UserNotFound)?;
        Ok(())
    }

    fn change_password(&mut self, r: &pb::AuthUserChangePasswordRequest) -> AuthResult {
        let user = self.user(&r.name)?;
        user.password_hash =
            if user.no_password { Bytes::new() } else { stored_password(&r.hashed_password) };
        Ok(())
    }

    fn grant_role(&mut self, r: &pb::AuthUserGrantRoleRequest) -> AuthResult {
        let role_exists = r.role == "root" || self.roles.contains_key(&r.role);
        let user = self.user(&r.user)?;
        if !role_exists {
            return Err(Error::RoleNotFound);
        }

        user.roles.insert(r.role.clone());
        Ok(())
    }

    fn revoke_role(&mut self, r: &pb::AuthUserRevokeRoleRequest) -> AuthResult {
        if self.enabled && r.name == "root" && r.role == "root" {
            return Err(Error::InvalidAuthMgmt);
        }

        let user = self.user(&r.name)?;
        let was_granted = user.roles.remove(&r.role);
        if !was_granted {
            return Err(Error::RoleNotGranted);
        }
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> AuthResult {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(Error::RoleAlreadyExist);
        }

        self.roles.insert(name.to_owned(), Vec::new());
        Ok(())
    }

    /// Returns the permissions of `role`, if the caller in `auth_info` may see them.
    fn permissions_of(&self, role: &str, auth_info: &AuthInfo) -> Result<Vec<Permission>, Error> {
        let caller = self.users.get(&auth_info.user);
        let holds_role = caller.is_some_and(|user| user.roles.contains(role));
        self.check_admin_or_own(auth_info, holds_role)?;

        let granted = self.roles.get(role).ok_or(Error::RoleNotFound)?;
        let all = Permission {
            perm_type: Type::Readwrite as i32,
            key: Bytes::new(),
            range_end: Bytes::from_static(&[0]),
        };
        Ok(if role == "root" { vec![all] } else { granted.clone() })
    }

    /// Deletes a role, and revokes it from all users.
    fn delete_role(&mut self, name: &str) -> AuthResult {
        if self.enabled && name == "root" {
            return Err(Error::InvalidAuthMgmt);
        }

        self.roles.remove(name).ok_or(Error::RoleNotFound)?;
        for user in self.users.values_mut() {
            user.roles.retain(|role| role != name);
        }
        Ok(())
    }

    /// Grants a permission to a role, replacing any with the same start key. Comparing start keys
    /// suffices because simulated clients use one range end per key.
    fn grant(&mut self, r: &pb::AuthRoleGrantPermissionRequest) -> AuthResult {
        let new = r.perm.clone().ok_or(Error::PermissionNotGiven)?;
        let has_valid_end =
            new.range_end.is_empty() || new.range_end.as_ref() == [0] || new.range_end > new.key;
        if new.key.is_empty() || !has_valid_end {
            return Err(Error::InvalidAuthMgmt);
        }

        let granted = self.roles.get_mut(&r.name).ok_or(Error::RoleNotFound)?;
        granted.retain(|p| p.key != new.key);
        let position = granted.partition_point(|p| p.key < new.key);
        granted.insert(position, new);

        Ok(())
    }

    /// Revokes a permission from a role.
    fn revoke(&mut self, r: &pb::AuthRoleRevokePermissionRequest) -> AuthResult {
        let granted = self.roles.get_mut(&r.role).ok_or(Error::RoleNotFound)?;
        let position = granted
            .iter()
            .position(|p| p.key == r.key && p.range_end == r.range_end)
            .ok_or(Error::PermissionNotGranted)?;

        granted.remove(position);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_and_unbounded_permissions_cover_ranges() {
        let mut auth = Auth { enabled: true, ..Auth::default() };
        let permission = |key: &'static str, end: &'static str| Permission {
            perm_type: 0,
            key: key.into(),
            range_end: end.into(),
        };
        let granted = vec![
            permission("a", "c"),
            permission("c", "e"),
            permission("g", ""),
            permission("x", "\0"),
        ];
        auth.roles.insert("r".into(), granted);
        auth.users.insert("u".into(), User { roles: ["r".to_owned()].into(), ..User::default() });

        let may = |key: &'static str, end: &'static str| {
            auth.is_permitted("u", &key.into(), &end.into(), Access::Read)
        };

        assert!(
            may("a", "e")
                && may("b", "d")
                && may("d", "")
                && may("g", "g\0")
                && may("x", "\0")
                && may("y", "z")
        );
        assert!(!may("a", "g") && !may("e", "") && !may("a", "\0") && !may("g", "h"));
        assert!(!auth.is_permitted("u", &"a".into(), &"".into(), Access::Write));
    }
}
