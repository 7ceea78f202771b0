//! Users, roles and permission checks, following Go etcd's `server/auth/store.go`.
//!
//! ```text
//! raft log request ─► apply/auth.rs ─► Auth (immutable, in every Applied), and the backend
//!                                        │ range_perms.rs ─ intervals.rs
//!                                        ▼
//! AuthInfo (user, revision) + request ─► state/permissions.rs
//! ```
//!
//! Invariants:
//!
//! - Decisions depend only on the state and the [`AuthInfo`], and are the same on every member,
//!   including Go etcd members.
//! - Backend records are byte-identical to Go etcd's.
//! - Every change to a user or role increments the auth revision by one.

mod credentials;
mod intervals;
mod legacy;
mod range_perms;
mod sort;

pub(crate) use intervals::point_end;
pub(crate) use legacy::password_hash;
pub(crate) use range_perms::is_valid_range;
pub(crate) use sort::sort;

use crate::backend::{Backend, schema};
use crate::error::{Error, decode_error};
use api::pb::etcdserverpb::AuthRoleGrantPermissionRequest;
use api::pb::{authpb, etcdserverpb as pb};
use bytes::Bytes;
use prost::Message as _;
use range_perms::RangePermissions;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// Name of the superuser, which cannot be deleted while authentication is enabled.
pub(crate) const ROOT_USER: &str = "root";
/// Name of the role that grants all permissions.
pub(crate) const ROOT_ROLE: &str = "root";

/// The identity under which a request runs (`AuthInfo` in Go etcd). The default is anonymous.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthInfo {
    pub user: String,
    /// Auth revision at which the identity was established, or 0 if anonymous.
    pub revision: u64,
}

/// The kind of access that a request needs to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessType {
    Read,
    Write,
}

/// The users and roles of one applied state. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Auth {
    pub(crate) enabled: bool,
    pub(crate) revision: u64,
    pub(crate) users: Arc<BTreeMap<String, Arc<authpb::User>>>,
    pub(crate) roles: Arc<BTreeMap<String, Arc<authpb::Role>>>,
    /// Effective key permissions of each user, derived from `users` and `roles` at the first check.
    /// A series of grants would otherwise merge them again for each grant and each user.
    pub(crate) range_perms: Arc<BTreeMap<String, Arc<OnceLock<RangePermissions>>>>,
    /// For each user, the auth revision since which this member knows the password to be unchanged.
    /// It is kept in memory only and differs between members, so applying an entry must not depend
    /// on it.
    pub(crate) password_revisions: Arc<BTreeMap<String, u64>>,
    /// The result of [`Auth::hash_contents`] at `revision`.
    pub(crate) contents_hash: u32,
    /// The result of [`Auth::estimate_memory`] at `revision`.
    pub(crate) memory_bytes: usize,
}

impl Auth {
    /// Auth revision of a store that has never had users or roles.
    pub(crate) const FIRST_REVISION: u64 = 1;

    /// Returns whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns the auth revision, which increases with every change to users or roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn user(&self, name: &str) -> Option<&authpb::User> {
        self.users.get(name).map(Arc::as_ref)
    }

    /// Returns all users, ordered by name.
    pub fn users(&self) -> impl Iterator<Item = &authpb::User> {
        self.users.values().map(Arc::as_ref)
    }

    /// Returns all roles, ordered by name.
    pub fn roles(&self) -> impl Iterator<Item = &authpb::Role> {
        self.roles.values().map(Arc::as_ref)
    }

    /// Returns the identity for the member's internal requests: root, or anonymous if
    /// authentication is disabled.
    pub fn root_auth_info(&self) -> AuthInfo {
        match self.enabled {
            true => AuthInfo { user: ROOT_USER.into(), revision: self.revision },
            false => AuthInfo::default(),
        }
    }

    /// Checks that the user of `auth_info` has `access` to `key`, or to all keys in
    /// `[key, range_end)`.
    ///
    /// # Errors
    /// `UserEmpty` if `auth_info` is anonymous, `AuthOldRevision` if it predates the last auth
    /// change, and `PermissionDenied` if the user lacks the permission or does not exist.
    pub fn check(
        &self,
        auth_info: &AuthInfo,
        key: &[u8],
        range_end: &[u8],
        access: AccessType,
    ) -> Result<(), api::Error> {
        if !self.enabled {
            return Ok(());
        }
        if auth_info.revision == 0 {
            return Err(api::Error::UserEmpty);
        }

        let mut is_stale = auth_info.revision < self.revision;
        if failpoint::mutant!("authRevisionIgnored") {
            is_stale = false;
        }
        if is_stale {
            return Err(api::Error::AuthOldRevision);
        }

        let user = self.user(&auth_info.user).ok_or(api::Error::PermissionDenied)?;
        if has_root_role(user) {
            return Ok(());
        }

        let range_perms = self.range_perms.get(&auth_info.user);
        match range_perms.map(|perms| perms.get_or_init(|| self.merged_perms(user))) {
            Some(range_perms) if range_perms.allow(key, range_end, access) => Ok(()),
            _ => Err(api::Error::PermissionDenied),
        }
    }

    /// Checks that the user of `auth_info` has the root role. The auth revision is ignored.
    ///
    /// # Errors
    /// `UserEmpty` if `auth_info` is anonymous, `UserNotFound` if the user does not exist, and
    /// `PermissionDenied` if the user lacks the root role.
    pub fn check_admin(&self, auth_info: &AuthInfo) -> Result<(), api::Error> {
        if !self.enabled {
            return Ok(());
        }
        if auth_info.user.is_empty() {
            return Err(api::Error::UserEmpty);
        }

        match self.user(&auth_info.user) {
            None => Err(api::Error::UserNotFound),
            Some(user) if has_root_role(user) => Ok(()),
            Some(_) => Err(api::Error::PermissionDenied),
        }
    }

    /// Returns whether the grant narrows a `readwrite` permission that would stay in force.
    /// Repeating a permission that the role already has does not count as narrowing.
    ///
    /// As in Go etcd, applying a grant can replace only the first permission with its start key.
    pub fn keeps_access_despite(&self, grant: &AuthRoleGrantPermissionRequest) -> bool {
        let Some(role) = self.roles.get(&grant.name) else { return false };
        let Some(granted) = &grant.perm else { return false };

        let keeps = |perm_type: i32| {
            let mut kept = role.key_permission.iter().filter(|p| p.key == granted.key).skip(1);
            kept.any(|p| p.range_end == granted.range_end && p.perm_type == perm_type)
        };
        keeps(authpb::permission::Type::Readwrite as i32) && !keeps(granted.perm_type)
    }

    pub(crate) fn has_role(&self, user: &str, role: &str) -> bool {
        self.user(user).is_some_and(|user| user.roles.iter().any(|r| r == role))
    }

    /// Loads the auth state from the backend.
    pub(crate) fn load(backend: &Backend) -> Result<Auth, Error> {
        let number = |v: Bytes| v.as_ref().try_into().ok().map(u64::from_be_bytes);
        let mut auth = Auth {
            enabled: backend
                .get(schema::AUTH, schema::AUTH_ENABLED)?
                .is_some_and(|v| v.as_ref() == [1]),
            revision: backend
                .get(schema::AUTH, schema::AUTH_REVISION)?
                .and_then(number)
                .unwrap_or(0),
            ..Auth::default()
        };

        auth.users = Arc::new(load(backend, schema::AUTH_USERS, |user: &authpb::User| &user.name)?);
        auth.roles = Arc::new(load(backend, schema::AUTH_ROLES, |role: &authpb::Role| &role.name)?);

        let range_perms = auth.users.keys().map(|name| (name.clone(), Arc::default()));
        auth.range_perms = Arc::new(range_perms.collect());
        let password_revisions = auth.users.keys().map(|name| (name.clone(), auth.revision));
        auth.password_revisions = Arc::new(password_revisions.collect());
        auth.set_revision(auth.revision);
        Ok(auth)
    }

    /// Sets the auth revision, and recomputes what derives from the users and roles.
    pub(crate) fn set_revision(&mut self, revision: u64) {
        self.revision = revision;
        self.contents_hash = self.hash_contents();
        self.memory_bytes = self.estimate_memory();
    }

    /// Returns a hash of the roles with their permissions, and of the users with their roles.
    /// Passwords are left out, because each member of etcd 3.4 and earlier chose its own salt.
    fn hash_contents(&self) -> u32 {
        let add = |hash, field: &[u8]| {
            let hash = crc32c::crc32c_append(hash, &(field.len() as u64).to_le_bytes());
            crc32c::crc32c_append(hash, field)
        };

        let mut hash = 0;
        for role in self.roles() {
            hash = add(hash, &role.encode_to_vec());
        }
        for user in self.users() {
            hash = add(hash, &user.name);
            hash = user.roles.iter().fold(hash, |hash, role| add(hash, role.as_bytes()));
        }
        hash
    }

    /// Estimates the memory of all users and roles, in bytes.
    fn estimate_memory(&self) -> usize {
        /// Bytes of a user, a role or a permission, without its strings.
        const ITEM_BYTES: usize = 256;

        let mut bytes = 0;
        for role in self.roles() {
            bytes += role.encoded_len() + (1 + role.key_permission.len()) * ITEM_BYTES;
        }

        // Each user has its own index of the permissions of its roles, which shares their keys.
        for user in self.users() {
            let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
            let permissions: usize = roles.map(|role| role.key_permission.len()).sum();
            bytes += user.encoded_len() + (1 + permissions) * ITEM_BYTES;
        }
        bytes
    }

    fn merged_perms(&self, user: &authpb::User) -> RangePermissions {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        RangePermissions::new(roles.flat_map(|role| &role.key_permission))
    }
}

type Loaded<T> = BTreeMap<String, Arc<T>>;

fn load<T: api::wire::Message>(
    backend: &Backend,
    bucket: &'static str,
    name: fn(&T) -> &Bytes,
) -> Result<Loaded<T>, Error> {
    let mut loaded = BTreeMap::new();
    for (_, value) in backend.pairs(bucket)? {
        // Decode from a slice so that the fields are copied and do not keep the backend page in
        // memory.
        let item: T = api::wire::decode_stored(&value[..]).map_err(|e| decode_error(bucket, &e))?;
        let name = String::from_utf8(name(&item).to_vec()).map_err(|e| {
            Error::Fatal(format!(
                "the user or role \"{}\" has a name that is not UTF-8; while etcd 3.6 or older still \
                 runs, add it again under a valid name and delete it",
                e.as_bytes().escape_ascii()
            ))
        })?;
        loaded.insert(name, Arc::new(item));
    }
    Ok(loaded)
}

/// Returns whether the user has the root role. Uses binary search, because a user's roles are
/// sorted.
pub(crate) fn has_root_role(user: &authpb::User) -> bool {
    let at = user.roles.partition_point(|role| role.as_str() < ROOT_ROLE);
    user.roles.get(at).is_some_and(|role| role == ROOT_ROLE)
}

/// Returns whether the request requires the root role. Other requests are checked by their
/// handlers, if at all.
pub(crate) fn needs_admin(r: &pb::InternalRaftRequest) -> bool {
    r.auth_enable.is_some()
        || r.auth_disable.is_some()
        || r.auth_user_add.is_some()
        || r.auth_user_delete.is_some()
        || r.auth_user_change_password.is_some()
        || r.auth_user_grant_role.is_some()
        || r.auth_user_revoke_role.is_some()
        || r.auth_role_add.is_some()
        || r.auth_role_grant_permission.is_some()
        || r.auth_role_revoke_permission.is_some()
        || r.auth_role_delete.is_some()
        || r.auth_user_list.is_some()
        || r.auth_role_list.is_some()
}
