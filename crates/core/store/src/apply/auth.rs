//! Applies auth requests from the raft log. The checks, their order, the errors and the stored
//! records match Go etcd.

use super::results::{AssignedToken, Effect, Reply};
use crate::auth::{
    AuthInfo, ROOT_ROLE, ROOT_USER, has_root_role, is_valid_range, password_hash, sort,
};
use crate::backend::schema;
use crate::prepare::validate;
use crate::store::Store;
use api::LogIndex;
use api::pb::authpb::permission::Type;
use api::pb::authpb::{Permission, Role, User};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::info;

type AuthResult = Result<Reply, api::Error>;

impl Store {
    /// Applies an auth request from the entry at raft `index`. Returns `None` if `r` is not an auth
    /// request.
    pub(crate) fn dispatch_auth(
        &mut self,
        r: pb::InternalRaftRequest,
        auth_info: &AuthInfo,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) -> Option<AuthResult> {
        Some(if let Some(r) = r.authenticate {
            self.authenticate(&r, index, effects)
        } else if r.auth_enable.is_some() {
            self.enable_auth()
        } else if r.auth_disable.is_some() {
            Ok(self.disable_auth(effects))
        } else if r.auth_status.is_some() {
            Ok(self.auth_status())
        } else if let Some(r) = r.auth_user_add {
            self.add_user(r, index)
        } else if let Some(r) = r.auth_user_delete {
            self.delete_user(&r.name, effects)
        } else if let Some(r) = r.auth_user_change_password {
            self.change_password(&r, index, effects)
        } else if let Some(r) = r.auth_user_grant_role {
            self.grant_role(&r.user, r.role)
        } else if let Some(r) = r.auth_user_revoke_role {
            self.revoke_role(&r.name, &r.role)
        } else if let Some(r) = r.auth_user_get {
            self.describe_user(&r.name, auth_info)
        } else if r.auth_user_list.is_some() {
            let users = self.state.auth.users.keys().cloned().collect();
            Ok(Reply::AuthUserList(pb::AuthUserListResponse {
                header: self.response_header(),
                users,
            }))
        } else if let Some(r) = r.auth_role_add {
            self.add_role(&r.name)
        } else if let Some(r) = r.auth_role_delete {
            self.delete_role(&r.role)
        } else if let Some(r) = r.auth_role_grant_permission {
            self.grant_permission(r)
        } else if let Some(r) = r.auth_role_revoke_permission {
            self.revoke_permission(&r)
        } else if let Some(r) = r.auth_role_get {
            self.describe_role(&r.role, auth_info)
        } else if r.auth_role_list.is_some() {
            let roles = self.state.auth.roles.keys().cloned().collect();
            Ok(Reply::AuthRoleList(pb::AuthRoleListResponse {
                header: self.response_header(),
                roles,
            }))
        } else {
            return None;
        })
    }

    fn response_header(&self) -> Option<pb::ResponseHeader> {
        Some(self.state.header())
    }

    /// Applies an Authenticate request by issuing a simple token, which is identical on all
    /// members. The member that received the request has already verified the password.
    fn authenticate(
        &mut self,
        r: &pb::InternalAuthenticateRequest,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) -> AuthResult {
        if !self.state.auth.enabled {
            return Err(api::Error::AuthNotEnabled);
        }
        let user = self.state.auth.user(&r.name).ok_or(api::Error::AuthFailed)?;
        if user.options.is_some_and(|options| options.no_password) {
            return Err(api::Error::AuthFailed);
        }

        // Like Go etcd, suffix the token with the consistent index before this entry.
        let token = format!("{}.{}", r.simple_token, index.saturating_sub(1));
        let auth_revision = self.state.auth.revision;
        effects.push(Effect::TokenAssigned(AssignedToken {
            user: r.name.clone(),
            token: token.clone(),
            auth_revision,
        }));

        let response = pb::AuthenticateResponse { header: self.response_header(), token };
        Ok(Reply::Authenticate { response, auth_revision })
    }

    fn enable_auth(&mut self) -> AuthResult {
        if !self.state.auth.enabled {
            let root = self.state.auth.user(ROOT_USER).ok_or(api::Error::RootUserNotExist)?;
            if !has_root_role(root) {
                return Err(api::Error::RootRoleNotExist);
            }

            self.state.auth.enabled = true;
            self.set(schema::AUTH, schema::AUTH_ENABLED, Some(Bytes::from_static(&[1])));
            info!("enabled authentication");
        } else {
            info!("authentication is already enabled; ignored auth enable request");
        }

        Ok(Reply::AuthEnable(pb::AuthEnableResponse { header: self.response_header() }))
    }

    fn disable_auth(&mut self, effects: &mut Vec<Effect>) -> Reply {
        if self.state.auth.enabled {
            self.state.auth.enabled = false;
            self.set(schema::AUTH, schema::AUTH_ENABLED, Some(Bytes::from_static(&[0])));
            self.commit_auth_revision();
            effects.push(Effect::AllTokensInvalidated);
            info!("disabled authentication");
        }

        Reply::AuthDisable(pb::AuthDisableResponse { header: self.response_header() })
    }

    fn auth_status(&self) -> Reply {
        let auth = &self.state.auth;
        let header = self.response_header();
        Reply::AuthStatus(pb::AuthStatusResponse {
            header,
            enabled: auth.enabled,
            auth_revision: auth.revision,
        })
    }

    fn add_user(&mut self, r: pb::AuthUserAddRequest, index: LogIndex) -> AuthResult {
        if r.name.is_empty() {
            return Err(api::Error::UserEmpty);
        }
        validate::check_name(&r.name)?;
        if self.state.auth.user(&r.name).is_some() {
            return Err(api::Error::UserAlreadyExist);
        }

        let options = r.options.unwrap_or_default();
        let password = match options.no_password {
            true => Bytes::new(),
            false => password_hash(&r.name, &r.password, &r.hashed_password, index)?,
        };

        info!("user-name" = r.name, "added a user");
        let name = r.name.clone().into();
        self.put_user(User { name, password, roles: Vec::new(), options: Some(options) });
        self.commit_auth_revision();
        self.state.auth.password_set(&r.name);

        Ok(Reply::AuthUserAdd(pb::AuthUserAddResponse { header: self.response_header() }))
    }

    fn delete_user(&mut self, name: &str, effects: &mut Vec<Effect>) -> AuthResult {
        if self.state.auth.enabled && name == ROOT_USER {
            tracing::error!(user_name = name, "cannot delete 'root' user");
            return Err(api::Error::InvalidAuthMgmt);
        }

        let roles = self.known_user(name)?.roles;
        info!("user-name" = name, "user-roles" = ?roles, "deleted a user");

        Arc::make_mut(&mut self.state.auth.users).remove(name);
        Arc::make_mut(&mut self.state.auth.range_perms).remove(name);
        Arc::make_mut(&mut self.state.auth.password_revisions).remove(name);
        self.set(schema::AUTH_USERS, name.as_bytes(), None);

        self.commit_auth_revision();
        effects.push(Effect::UserTokensInvalidated { user: name.to_owned() });

        Ok(Reply::AuthUserDelete(pb::AuthUserDeleteResponse { header: self.response_header() }))
    }

    fn change_password(
        &mut self,
        r: &pb::AuthUserChangePasswordRequest,
        index: LogIndex,
        effects: &mut Vec<Effect>,
    ) -> AuthResult {
        let mut user = self.known_user(&r.name)?;
        user.password = match user.options.is_some_and(|options| options.no_password) {
            true => Bytes::new(),
            false => password_hash(&r.name, &r.password, &r.hashed_password, index)?,
        };

        info!("user-name" = r.name, "user-roles" = ?user.roles, "changed a password of a user");
        self.put_user(user);
        self.commit_auth_revision();
        self.state.auth.password_set(&r.name);
        effects.push(Effect::UserTokensInvalidated { user: r.name.clone() });

        Ok(Reply::AuthUserChangePassword(pb::AuthUserChangePasswordResponse {
            header: self.response_header(),
        }))
    }

    fn grant_role(&mut self, name: &str, role: String) -> AuthResult {
        let mut user = self.known_user(name)?;
        if role != ROOT_ROLE && !self.state.auth.roles.contains_key(&role) {
            return Err(api::Error::RoleNotFound);
        }

        let at = user.roles.partition_point(|held| *held < role);
        // Granting a role that the user already has does not change the auth revision.
        if user.roles.get(at) != Some(&role) {
            user.roles.push(role.clone());
            user.roles.sort();
            info!("user-name" = name, "user-roles" = ?user.roles, "added-role-name" = role, "granted a role to a user");
            self.put_user(user);
            self.commit_auth_revision();
        } else {
            tracing::warn!(user_name = name, user_roles = ?user.roles, duplicate_role_name = role, "ignored grant role request to a user");
        }

        Ok(Reply::AuthUserGrantRole(pb::AuthUserGrantRoleResponse {
            header: self.response_header(),
        }))
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> AuthResult {
        if self.state.auth.enabled && name == ROOT_USER && role == ROOT_ROLE {
            tracing::error!(
                user_name = name,
                role_name = role,
                "'root' user cannot revoke 'root' role"
            );
            return Err(api::Error::InvalidAuthMgmt);
        }

        let mut user = self.known_user(name)?;
        let held = user.roles.clone();
        user.roles.retain(|r| r != role);
        if user.roles.len() == held.len() {
            return Err(api::Error::RoleNotGranted);
        }

        info!(
            "user-name" = name,
            "old-user-roles" = ?held,
            "new-user-roles" = ?user.roles,
            "revoked-role-name" = role,
            "revoked a role from a user"
        );
        self.put_user(user);
        self.commit_auth_revision();

        Ok(Reply::AuthUserRevokeRole(pb::AuthUserRevokeRoleResponse {
            header: self.response_header(),
        }))
    }

    /// Handles UserGet. Users without the root role may query only themselves.
    fn describe_user(&self, name: &str, auth_info: &AuthInfo) -> AuthResult {
        if name != auth_info.user {
            self.state.auth.check_admin(auth_info)?;
        }

        let user = self.state.auth.user(name).ok_or(api::Error::UserNotFound)?;
        Ok(Reply::AuthUserGet(pb::AuthUserGetResponse {
            header: self.response_header(),
            roles: user.roles.clone(),
        }))
    }

    fn add_role(&mut self, name: &str) -> AuthResult {
        if name.is_empty() {
            return Err(api::Error::RoleEmpty);
        }
        validate::check_name(name)?;
        if self.state.auth.roles.contains_key(name) {
            return Err(api::Error::RoleAlreadyExist);
        }

        info!("role-name" = name, "created a role");
        self.put_role(Role { name: name.to_owned().into(), key_permission: Vec::new() });
        self.commit_auth_revision();

        Ok(Reply::AuthRoleAdd(pb::AuthRoleAddResponse { header: self.response_header() }))
    }

    fn delete_role(&mut self, name: &str) -> AuthResult {
        if self.state.auth.enabled && name == ROOT_ROLE {
            tracing::error!(role_name = name, "cannot delete 'root' role");
            return Err(api::Error::InvalidAuthMgmt);
        }
        if !self.state.auth.roles.contains_key(name) {
            return Err(api::Error::RoleNotFound);
        }

        info!("role-name" = name, "deleted a role");
        Arc::make_mut(&mut self.state.auth.roles).remove(name);
        self.set(schema::AUTH_ROLES, name.as_bytes(), None);

        for mut user in self.users_with_role(name) {
            if failpoint::mutant!("deletedRoleStaysGranted") {
                break;
            }
            user.roles.retain(|role| role != name);
            self.put_user(user);
        }

        self.commit_auth_revision();
        Ok(Reply::AuthRoleDelete(pb::AuthRoleDeleteResponse { header: self.response_header() }))
    }

    fn grant_permission(&mut self, r: pb::AuthRoleGrantPermissionRequest) -> AuthResult {
        let granted = r.perm.ok_or(api::Error::PermissionNotGiven)?;
        if !is_valid_range(&granted.key, &granted.range_end) {
            return Err(api::Error::InvalidAuthMgmt);
        }

        let mut role = self.known_role(&r.name)?;
        let permissions = &mut role.key_permission;
        let at = permissions.partition_point(|p| p.key < granted.key);
        // Update an existing permission for the same range, or else add one. Like Go etcd, compare
        // only with the first permission that starts at this key, so a role can end up with
        // duplicates.
        let is_same_range =
            |p: &Permission| p.key == granted.key && p.range_end == granted.range_end;
        match permissions.get_mut(at) {
            Some(existing) if is_same_range(existing) => existing.perm_type = granted.perm_type,
            _ => {
                permissions.push(owned(&granted));
                sort(permissions, |a, b| a.key < b.key);
            }
        }

        info!(
            "user-name" = r.name,
            "permission-name" = granted.perm_type().as_str_name(),
            key = &*String::from_utf8_lossy(&granted.key),
            "range-end" = &*String::from_utf8_lossy(&granted.range_end),
            "granted/updated a permission to a user"
        );

        self.put_role(role);
        self.reset_role_perms(&r.name);
        self.commit_auth_revision();

        Ok(Reply::AuthRoleGrantPermission(pb::AuthRoleGrantPermissionResponse {
            header: self.response_header(),
        }))
    }

    fn revoke_permission(&mut self, r: &pb::AuthRoleRevokePermissionRequest) -> AuthResult {
        let mut role = self.known_role(&r.role)?;
        let held = role.key_permission.len();
        role.key_permission.retain(|p| p.key != r.key || p.range_end != r.range_end);
        if role.key_permission.len() == held {
            return Err(api::Error::PermissionNotGranted);
        }

        info!(
            "role-name" = r.role,
            key = &*String::from_utf8_lossy(&r.key),
            "range-end" = &*String::from_utf8_lossy(&r.range_end),
            "revoked a permission on range"
        );

        self.put_role(role);
        self.reset_role_perms(&r.role);
        self.commit_auth_revision();

        Ok(Reply::AuthRoleRevokePermission(pb::AuthRoleRevokePermissionResponse {
            header: self.response_header(),
        }))
    }

    /// Handles RoleGet. Users without the root role may query only the roles that they have.
    fn describe_role(&self, name: &str, auth_info: &AuthInfo) -> AuthResult {
        let is_held = self.state.auth.has_role(&auth_info.user, name);
        if !is_held {
            self.state.auth.check_admin(auth_info)?;
        }
        let role = self.state.auth.roles.get(name).ok_or(api::Error::RoleNotFound)?;

        let all = Permission {
            perm_type: Type::Readwrite as i32,
            key: Bytes::new(),
            range_end: Bytes::from_static(&[0]),
        };
        let perm = if name == ROOT_ROLE { vec![all] } else { role.key_permission.clone() };
        Ok(Reply::AuthRoleGet(pb::AuthRoleGetResponse { header: self.response_header(), perm }))
    }

    fn known_user(&self, name: &str) -> Result<User, api::Error> {
        self.state.auth.user(name).cloned().ok_or(api::Error::UserNotFound)
    }

    fn known_role(&self, name: &str) -> Result<Role, api::Error> {
        let role = self.state.auth.roles.get(name).ok_or(api::Error::RoleNotFound)?;
        Ok(Role::clone(role))
    }

    /// Returns the users that have the role.
    fn users_with_role(&self, role: &str) -> Vec<User> {
        let holds = |user: &&Arc<User>| user.roles.iter().any(|held| held == role);
        self.state.auth.users.values().filter(holds).map(|user| User::clone(user)).collect()
    }

    /// Discards the effective permissions of all users that have the role. Those with the same
    /// roles share the new ones.
    fn reset_role_perms(&mut self, role: &str) {
        let auth = &mut self.state.auth;
        let range_perms = Arc::make_mut(&mut auth.range_perms);
        let mut by_roles = BTreeMap::new();

        for (name, user) in auth.users.iter() {
            if user.roles.iter().any(|held| held == role) {
                range_perms
                    .insert(name.clone(), Arc::clone(by_roles.entry(&user.roles).or_default()));
            }
        }
    }

    fn put_user(&mut self, user: User) {
        self.set(schema::AUTH_USERS, &user.name.clone(), Some(user.encode_to_vec().into()));
        Arc::make_mut(&mut self.state.auth.range_perms).insert(text(&user.name), Arc::default());
        Arc::make_mut(&mut self.state.auth.users).insert(text(&user.name), Arc::new(user));
    }

    fn put_role(&mut self, role: Role) {
        self.set(schema::AUTH_ROLES, &role.name.clone(), Some(role.encode_to_vec().into()));
        Arc::make_mut(&mut self.state.auth.roles).insert(text(&role.name), Arc::new(role));
    }

    fn commit_auth_revision(&mut self) {
        self.save_auth_revision(self.state.auth.revision.wrapping_add(1));
    }
}

/// Returns a deep copy that does not keep the raft entry's buffer alive.
fn owned(p: &Permission) -> Permission {
    let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    Permission { perm_type: p.perm_type, key: copy(&p.key), range_end: copy(&p.range_end) }
}

/// Converts a user or role name to a string. Names from requests and loaded records are already
/// valid UTF-8.
fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}
