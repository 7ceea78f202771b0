//! Authorization checks that run before a request is proposed or a read is served.
//!
//! `required_access` maps each request type to its requirement. The match is exhaustive, so a new
//! request type does not compile without one. The checks mirror Go etcd's `v3_server.go` and
//! `v3rpc`. They use the latest applied state, or for reads the state that is read. Checks at apply
//! time are in `store::auth`.

use crate::{Request, Response};
use api::pb::etcdserverpb as pb;
use api::{Error, LeaseId, LogIndex};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::Applied;
use store::auth::{AccessType, Auth, AuthInfo};

/// The identity on whose behalf a request is made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Principal {
    /// This member, or a peer that forwards a request it has already authorized. Has root
    /// permissions.
    Member,
    /// A client without credentials.
    #[default]
    Anonymous,
    Client(Arc<Client>),
}

/// A client with credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Client {
    /// The authenticated user, or the reason the credentials are invalid.
    pub user: Result<User, Error>,
    /// The client's auth token, sent along when a request is forwarded to another member.
    pub token: Option<Arc<str>>,
}

api::debug_without_secrets!(Client { user });

/// An authenticated user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// The auth revision at which the JWT was signed. `None` for simple tokens and client
    /// certificates, which always use the current auth revision.
    pub revision: Option<u64>,
    /// The auth revision at which the user logged in with a password; `None` for a client
    /// certificate.
    pub login_revision: Option<u64>,
}

/// What is known about a client's connection. It never grants any permission.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The client's `IP:PORT`, or `None` for a Unix socket.
    pub address: Option<String>,
    /// The common name of the verified client certificate. If that has neither this nor a URI, its
    /// first DNS name or `(unnamed)` stands in, so that every certificate has a name.
    pub common_name: Option<String>,
    /// The URI names of that certificate, such as a SPIFFE ID.
    pub uris: Vec<String>,
}

/// The names of the client that has sent a request, for limits and the audit log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requester<'a> {
    /// The authenticated user, if there is one.
    pub user: Option<&'a str>,
    pub origin: Option<&'a Arc<Origin>>,
}

impl<'a> Requester<'a> {
    /// Returns the names of the client certificate: first its URIs, then its common name.
    pub fn certificate_names(self) -> impl Iterator<Item = &'a str> {
        let names = |origin: &'a Arc<Origin>| origin.uris.iter().chain(&origin.common_name);
        self.origin.into_iter().flat_map(names).map(String::as_str)
    }

    /// Returns the value for [`Flow::user`](crate::fair::Flow::user): a hash of the user's name,
    /// or else of the certificate's.
    pub fn queue_id(self) -> u32 {
        let name = self.user.or_else(|| self.certificate_names().next());
        name.map_or(0, |name| crc32c::crc32c(name.as_bytes()))
    }
}

/// The authorization that a request requires before it is proposed or served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// No check, because the caller is logging in and has only a name and a password.
    Nothing,
    /// Credentials must be valid if present. Permissions are checked when the raft entry is
    /// applied.
    AtApply,
    /// Read permission on the requested keys, checked against the state that serves the read.
    Keys,
    /// Requires any authenticated user. The check runs when the read is served, against the state
    /// that is read.
    UserAtRead,
    /// Requires any authenticated user, regardless of roles.
    User,
    /// Requires any authenticated user. The storage quota is checked first, so a quota error takes
    /// precedence over an auth error.
    UserAfterQuota,
    /// A user who may write the keys of the lease.
    LeaseWriter,
    /// Any authenticated user. Listing the lease's keys also requires read permission on them.
    LeaseReader,
    /// A user who may read the keys of all leases.
    AllLeasesReader,
    /// A user with the root role.
    Admin,
}

/// Returns the authorization that `request` requires.
pub fn required_access(request: &Request) -> RequiredAccess {
    match request {
        Request::Authenticate(_) | Request::AssignToken(_) => RequiredAccess::Nothing,
        Request::Put(_) | Request::DeleteRange(_) => RequiredAccess::AtApply,
        Request::Range(_) => RequiredAccess::Keys,
        Request::Txn(r) if store::validate::is_read_only(r) => RequiredAccess::Keys,
        Request::Txn(_) => RequiredAccess::AtApply,
        Request::LeaseGrant(_) => RequiredAccess::UserAfterQuota,
        // Permissions on the lease's keys are checked at apply time.
        Request::LeaseRevoke(_) => RequiredAccess::User,
        Request::LeaseKeepAlive(_) => RequiredAccess::LeaseWriter,
        Request::LeaseTimeToLive(_) => RequiredAccess::LeaseReader,
        Request::LeaseLeases(_) => RequiredAccess::AllLeasesReader,
        Request::Status(_) => RequiredAccess::User,
        Request::MemberList(_) => RequiredAccess::UserAtRead,
        Request::Alarm(r) if r.action == pb::alarm_request::AlarmAction::Get as i32 => {
            RequiredAccess::User
        }
        Request::Alarm(_)
        | Request::Compact(_)
        | Request::Defragment(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::Snapshot(_)
        | Request::MoveLeader(_)
        | Request::Downgrade(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_) => RequiredAccess::Admin,
        // Auth, user and role requests all go through raft and are authorized at apply time. Most
        // of them require the root role.
        Request::AuthEnable(_)
        | Request::AuthDisable(_)
        | Request::AuthStatus(_)
        | Request::UserAdd(_)
        | Request::UserGet(_)
        | Request::UserList(_)
        | Request::UserDelete(_)
        | Request::UserChangePassword(_)
        | Request::UserGrantRole(_)
        | Request::UserRevokeRole(_)
        | Request::RoleAdd(_)
        | Request::RoleGet(_)
        | Request::RoleList(_)
        | Request::RoleDelete(_)
        | Request::RoleGrantPermission(_)
        | Request::RoleRevokePermission(_) => RequiredAccess::AtApply,
    }
}

impl Principal {
    /// Returns the user name and auth revision to authorize with. Both are empty while auth is
    /// disabled.
    ///
    /// # Errors
    /// The credentials are invalid, or their user was deleted or given a new password after logging
    /// in.
    pub fn auth_info(&self, auth: &Auth) -> Result<AuthInfo, Error> {
        if !auth.is_enabled() {
            return Ok(AuthInfo::default());
        }

        match self {
            Principal::Member => Ok(auth.root_auth_info()),
            Principal::Anonymous => Ok(AuthInfo::default()),
            Principal::Client(client) => {
                let User { name, revision, login_revision } =
                    client.user.as_ref().map_err(Error::clone)?;
                if login_revision.is_some_and(|login| auth.is_login_revoked(name, login)) {
                    // Match Go etcd's errors for a key request with a revoked login:
                    // `AuthOldRevision` for a JWT (which carries a `revision`), and
                    // `InvalidAuthToken` for a simple token.
                    return Err(if revision.is_some() {
                        Error::AuthOldRevision
                    } else {
                        Error::InvalidAuthToken
                    });
                }

                Ok(AuthInfo { user: name.clone(), revision: revision.unwrap_or(auth.revision()) })
            }
        }
    }

    /// Returns the principal to use for the remainder of a stream or long wait that has already
    /// been authorized.
    ///
    /// The result drops the auth revision of a JWT, so unrelated auth changes do not invalidate it.
    /// It is still checked against the user's current permissions.
    #[must_use]
    pub fn without_auth_revision(&self) -> Principal {
        let Principal::Client(client) = self else { return self.clone() };
        let user = client.user.clone().map(|user| User { revision: None, ..user });
        Principal::Client(Arc::new(Client { user, token: client.token.clone() }))
    }

    /// Returns the name of the user, if the credentials are valid and name one.
    pub fn user_name(&self) -> Option<&str> {
        let Principal::Client(client) = self else { return None };
        let user = client.user.as_ref().ok()?;
        Some(user.name.as_str()).filter(|name| !name.is_empty())
    }

    /// Returns the client's auth token, for forwarding a request to another member.
    pub fn token(&self) -> Option<&str> {
        match self {
            Principal::Client(client) => client.token.as_deref(),
            Principal::Member | Principal::Anonymous => None,
        }
    }

    /// Returns the caller's identity, or `UserEmpty` if auth is enabled and the caller is
    /// anonymous.
    pub(crate) fn require_user(&self, auth: &Auth) -> Result<AuthInfo, Error> {
        let auth_info = self.auth_info(auth)?;
        match self {
            Principal::Anonymous if auth.is_enabled() => Err(Error::UserEmpty),
            _ => Ok(auth_info),
        }
    }
}

/// Maximum number of cached lease permission checks. Larger than a typical batch of requests needs.
const MAX_CACHED_CHECKS: usize = 4096;

/// Cache of lease permission checks, valid for one applied index.
///
/// A check visits every key of the lease. Without the cache, a lease with 100,000 keys that is
/// renewed 1,000 times per second would monopolize the consensus thread.
#[derive(Debug, Default)]
pub struct LeaseAccessCache {
    index: LogIndex,
    /// Check results, keyed by user, auth revision, lease ID (0 for all leases) and whether write
    /// access is required.
    results: BTreeMap<(String, u64, LeaseId, bool), Result<(), Error>>,
}

impl LeaseAccessCache {
    fn check(
        &mut self,
        applied: &Applied,
        auth_info: &AuthInfo,
        lease: LeaseId,
        access: AccessType,
    ) -> Result<(), Error> {
        if self.index != applied.index() || self.results.len() >= MAX_CACHED_CHECKS {
            *self = LeaseAccessCache { index: applied.index(), results: BTreeMap::new() };
        }

        let check = || match lease {
            LeaseId::NONE => {
                applied.leases().try_for_each(|(id, _)| applied.check_lease(auth_info, id, access))
            }
            id => applied.check_lease(auth_info, id, access),
        };

        let key = (auth_info.user.clone(), auth_info.revision, lease, access == AccessType::Write);
        self.results.entry(key).or_insert_with(check).clone()
    }
}

/// Runs the authorization checks that precede all other validation. Requests that are authorized at
/// a later stage pass.
///
/// # Errors
/// The credentials are missing or invalid, or permission is denied.
pub fn check_admission(
    principal: &Principal,
    request: &Request,
    applied: &Applied,
    cache: &mut LeaseAccessCache,
) -> Result<(), Error> {
    let auth = applied.auth();
    if !auth.is_enabled() {
        return Ok(());
    }

    match required_access(request) {
        RequiredAccess::Nothing
        | RequiredAccess::AtApply
        | RequiredAccess::Keys
        | RequiredAccess::UserAtRead
        | RequiredAccess::UserAfterQuota
        | RequiredAccess::LeaseWriter => Ok(()),
        RequiredAccess::User => principal.require_user(auth).map(drop),
        RequiredAccess::LeaseReader => {
            let auth_info = principal.require_user(auth)?;
            match request {
                // No lease has ID 0, which the cache uses to mean all leases.
                Request::LeaseTimeToLive(r) if r.keys && r.id != 0 => {
                    cache.check(applied, &auth_info, LeaseId(r.id), AccessType::Read)
                }
                _ => Ok(()),
            }
        }
        RequiredAccess::AllLeasesReader => {
            let auth_info = principal.require_user(auth)?;
            cache.check(applied, &auth_info, LeaseId::NONE, AccessType::Read)
        }
        RequiredAccess::Admin if failpoint::mutant!("rootCheckForgotten") => Ok(()),
        RequiredAccess::Admin => auth.check_admin(&principal.auth_info(auth)?),
    }
}

/// Checks that the caller is authenticated. For a lease grant, this runs after the quota check.
///
/// # Errors
/// The credentials are missing or invalid.
pub fn check_user(principal: &Principal, applied: &Applied) -> Result<(), Error> {
    principal.require_user(applied.auth()).map(drop)
}

/// Checks that the caller may renew `lease`, which requires write permission on its keys.
///
/// # Errors
/// The credentials are missing or invalid, or permission is denied.
pub fn check_renewal(
    principal: &Principal,
    lease: LeaseId,
    applied: &Applied,
    cache: &mut LeaseAccessCache,
) -> Result<(), Error> {
    if !applied.auth().is_enabled() {
        return Ok(());
    }

    let auth_info = principal.require_user(applied.auth())?;
    // No lease has ID 0, which the cache uses to mean all leases.
    if lease == LeaseId::NONE {
        return Ok(());
    }

    cache.check(applied, &auth_info, lease, AccessType::Write)
}

/// Checks that the caller may run this read against `applied`.
///
/// The caller's auth revision must equal that of `applied`. A newer one is rejected too, because
/// the read would return older state than the client has already seen.
///
/// # Errors
/// The credentials are missing, invalid or from another auth revision, or permission is denied.
pub fn check_read(
    principal: &Principal,
    request: &Request,
    applied: &Applied,
) -> Result<(), Error> {
    let auth = applied.auth();
    if !auth.is_enabled() {
        return Ok(());
    }

    match (required_access(request), request) {
        (RequiredAccess::UserAtRead, _) => return principal.require_user(auth).map(drop),
        (RequiredAccess::Keys, Request::Range(r)) => {
            applied.check_range(&principal.auth_info(auth)?, r)?
        }
        (RequiredAccess::Keys, Request::Txn(r)) => {
            applied.check_txn(&principal.auth_info(auth)?, r)?
        }
        _ => return Ok(()),
    }

    check_revision(&principal.auth_info(auth)?, auth)
}

/// Checks that the client may see the leader's response to a forwarded request. The leader
/// authorized this member, not the client. `auth_revision` is the auth revision at which the
/// request was admitted.
///
/// The lease keys in the response are checked again, because the leader may know of keys that this
/// member has not applied yet. Go etcd returns such keys unchecked.
///
/// # Errors
/// The response lists lease keys, and either the auth revision has changed or the client may not
/// read them.
pub fn check_forwarded(
    principal: &Principal,
    request: &Request,
    response: &Response,
    auth_revision: u64,
    applied: &Applied,
) -> Result<(), Error> {
    let auth = applied.auth();
    let (Request::LeaseTimeToLive(request), Response::LeaseTimeToLive(response)) =
        (request, response)
    else {
        return Ok(());
    };

    if failpoint::mutant!("forwardedKeysUnchecked") {
        return Ok(());
    }
    if !request.keys || !auth.is_enabled() {
        return Ok(());
    }

    if auth.revision() != auth_revision {
        return Err(Error::AuthOldRevision);
    }

    let auth_info = principal.auth_info(auth)?;
    if auth.check_admin(&auth_info).is_ok() {
        return Ok(());
    }
    response.keys.iter().try_for_each(|key| auth.check(&auth_info, key, &[], AccessType::Read))
}

/// Checks that the caller's auth revision, if it has one, is the current one.
///
/// # Errors
/// `AuthOldRevision` if it is older or newer.
fn check_revision(auth_info: &AuthInfo, auth: &Auth) -> Result<(), Error> {
    if auth_info.revision != 0 && auth_info.revision != auth.revision() {
        return Err(Error::AuthOldRevision);
    }
    Ok(())
}

/// Checks that the caller may create this watch. An empty key means the smallest possible key.
///
/// # Errors
/// `InvalidAuthToken`, `AuthOldRevision` or `UserEmpty`. Any other failure is reported as
/// `PermissionDenied`.
pub fn check_watch(
    principal: &Principal,
    request: &pb::WatchCreateRequest,
    applied: &Applied,
) -> Result<(), Error> {
    if failpoint::mutant!("watchPermissionForgotten") {
        return Ok(());
    }

    let auth = applied.auth();
    let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
    let allowed = principal
        .auth_info(auth)
        .and_then(|auth_info| auth.check(&auth_info, key, &request.range_end, AccessType::Read));

    allowed.map_err(|e| match e {
        Error::InvalidAuthToken | Error::AuthOldRevision | Error::UserEmpty => e,
        _ => Error::PermissionDenied,
    })
}
