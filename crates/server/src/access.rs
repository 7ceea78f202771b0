//! Authorization checks that run before a request is proposed or a read is served.
//!
//! `required_access` maps each request type to its requirement. The match is exhaustive, so a new request type does not compile without one. The checks mirror Go etcd's `v3_server.go` and `v3rpc`. They use the latest applied state, or for reads the state that is read. Checks at apply time are in `store::auth`.

use crate::{Request, Response};
use api::Error;
use api::pb::etcdserverpb as pb;
use std::collections::BTreeMap;
use std::sync::Arc;
use store::Applied;
use store::auth::{Auth, Claim, Wish};

/// The identity on whose behalf a request is made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Who {
    /// This member, or a peer that forwards a request it has already authorized. Has root permissions.
    Member,
    /// A client without credentials.
    #[default]
    Stranger,
    Client(Arc<Client>),
}

/// A client with credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    /// The authenticated user, or the reason the credentials are invalid.
    pub user: Result<User, Error>,
    /// The client's auth token, sent along when a request is forwarded to another member.
    pub token: Option<Arc<str>>,
}

/// An authenticated user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// The auth revision at which the JWT was signed. `None` for simple tokens and client certificates, which always use the current auth revision.
    pub revision: Option<u64>,
    /// The auth revision at which the user logged in with a password; `None` for a client certificate.
    pub login_revision: Option<u64>,
}

/// The authorization that a request requires before it is proposed or served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// No check, because the caller is logging in and has only a name and a password.
    Nothing,
    /// Credentials must be valid if present. Permissions are checked when the raft entry is applied.
    AtApply,
    /// Read permission on the requested keys, checked against the state that serves the read.
    Keys,
    /// Any authenticated user, checked against the state that serves the read.
    UserAtRead,
    /// Any authenticated user.
    User,
    /// Any authenticated user, checked after the storage quota.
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
pub fn need(request: &Request) -> Need {
    match request {
        Request::Authenticate(_) | Request::AssignToken(_) => Need::Nothing,
        Request::Put(_) | Request::DeleteRange(_) => Need::AtApply,
        Request::Range(_) => Need::Keys,
        Request::Txn(r) if store::validate::is_read_only(r) => Need::Keys,
        Request::Txn(_) => Need::AtApply,
        Request::LeaseGrant(_) => Need::UserAfterQuota,
        // Permissions on the lease's keys are checked at apply time.
        Request::LeaseRevoke(_) => Need::User,
        Request::LeaseKeepAlive(_) => Need::LeaseWriter,
        Request::LeaseTimeToLive(_) => Need::LeaseReader,
        Request::LeaseLeases(_) => Need::AllLeasesReader,
        Request::Status(_) => Need::User,
        Request::MemberList(_) => Need::UserAtRead,
        Request::Alarm(r) if r.action == pb::alarm_request::AlarmAction::Get as i32 => Need::User,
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
        | Request::MemberPromote(_) => Need::Admin,
        // All but three of these requests require the root role, which is checked at apply time.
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
        | Request::RoleRevokePermission(_) => Need::AtApply,
    }
}

impl Who {
    /// Returns the user name and auth revision to authorize with. Both are empty while auth is disabled.
    ///
    /// # Errors
    /// The credentials are invalid, or their user was deleted or given a new password after logging in.
    pub fn claim(&self, auth: &Auth) -> Result<Claim, Error> {
        if !auth.is_enabled() {
            return Ok(Claim::default());
        }
        match self {
            Who::Member => Ok(auth.root_claim()),
            Who::Stranger => Ok(Claim::default()),
            Who::Client(client) => {
                let User { name, revision, login_revision } = client.user.as_ref().map_err(Error::clone)?;
                if login_revision.is_some_and(|login| auth.is_login_revoked(name, login)) {
                    // The errors that Go etcd returns when such a JWT or simple token is used on a key.
                    return Err(if revision.is_some() { Error::AuthOldRevision } else { Error::InvalidAuthToken });
                }
                Ok(Claim { user: name.clone(), revision: revision.unwrap_or(auth.revision()) })
            }
        }
    }

    /// Returns the principal for the rest of a stream or long wait that has already been authorized.
    ///
    /// It is checked against the user's current permissions. Unlike a JWT, unrelated auth changes do not invalidate it.
    #[must_use]
    pub fn long_lived(&self) -> Who {
        let Who::Client(client) = self else { return self.clone() };
        let user = client.user.clone().map(|user| User { revision: None, ..user });
        Who::Client(Arc::new(Client { user, token: client.token.clone() }))
    }

    /// Returns the client's auth token, for forwarding a request to another member.
    pub fn token(&self) -> Option<&str> {
        match self {
            Who::Client(client) => client.token.as_deref(),
            Who::Member | Who::Stranger => None,
        }
    }

    /// Returns the caller's identity, or `UserEmpty` if auth is enabled and the caller is anonymous.
    pub(crate) fn some_user(&self, auth: &Auth) -> Result<Claim, Error> {
        let claim = self.claim(auth)?;
        match self {
            Who::Stranger if auth.is_enabled() => Err(Error::UserEmpty),
            _ => Ok(claim),
        }
    }
}

/// Maximum number of cached lease permission checks. Larger than a typical batch of requests needs.
const LOOKED_MAX: usize = 4096;

/// Cache of lease permission checks, valid for one applied index.
///
/// A check visits every key of the lease. Without the cache, a lease with 100,000 keys that is renewed 1,000 times per second would monopolize the core thread.
#[derive(Debug, Default)]
pub struct Looked {
    index: u64,
    /// Check results, keyed by user, auth revision, lease ID (0 for all leases) and whether write access is required.
    verdicts: BTreeMap<(String, u64, i64, bool), Result<(), Error>>,
}

impl Looked {
    fn check(&mut self, applied: &Applied, claim: &Claim, lease: i64, wish: Wish) -> Result<(), Error> {
        if self.index != applied.index() || self.verdicts.len() >= LOOKED_MAX {
            *self = Looked { index: applied.index(), verdicts: BTreeMap::new() };
        }
        let look = || match lease {
            0 => applied.leases().try_for_each(|(id, _)| applied.check_lease(claim, id, wish)),
            id => applied.check_lease(claim, id, wish),
        };
        let key = (claim.user.clone(), claim.revision, lease, wish == Wish::Write);
        self.verdicts.entry(key).or_insert_with(look).clone()
    }
}

/// Runs the authorization checks that precede all other validation. Requests that are authorized at a later stage pass.
///
/// # Errors
/// The credentials are missing or invalid, or permission is denied.
pub fn check_admission(who: &Who, request: &Request, applied: &Applied, looked: &mut Looked) -> Result<(), Error> {
    let auth = applied.auth();
    if !auth.is_enabled() {
        return Ok(());
    }
    match need(request) {
        Need::Nothing | Need::AtApply | Need::Keys | Need::UserAtRead | Need::UserAfterQuota | Need::LeaseWriter => {
            Ok(())
        }
        Need::User => who.some_user(auth).map(drop),
        Need::LeaseReader => {
            let claim = who.some_user(auth)?;
            match request {
                // No lease has ID 0, which the cache uses to mean all leases.
                Request::LeaseTimeToLive(r) if r.keys && r.id != 0 => looked.check(applied, &claim, r.id, Wish::Read),
                _ => Ok(()),
            }
        }
        Need::AllLeasesReader => {
            let claim = who.some_user(auth)?;
            looked.check(applied, &claim, 0, Wish::Read)
        }
        Need::Admin if failpoint::mutant!("rootCheckForgotten") => Ok(()),
        Need::Admin => auth.check_admin(&who.claim(auth)?),
    }
}

/// Checks that the caller is authenticated. For a lease grant, this runs after the quota check.
///
/// # Errors
/// The credentials are missing or invalid.
pub fn check_user(who: &Who, applied: &Applied) -> Result<(), Error> {
    who.some_user(applied.auth()).map(drop)
}

/// Checks that the caller may renew `lease`, which requires write permission on its keys.
///
/// # Errors
/// The credentials are missing or invalid, or permission is denied.
pub fn check_renewal(who: &Who, lease: i64, applied: &Applied, looked: &mut Looked) -> Result<(), Error> {
    if !applied.auth().is_enabled() {
        return Ok(());
    }
    let claim = who.some_user(applied.auth())?;
    // No lease has ID 0, which the cache uses to mean all leases.
    if lease == 0 { Ok(()) } else { looked.check(applied, &claim, lease, Wish::Write) }
}

/// Checks that the caller may run this read against `applied`.
///
/// The caller's auth revision must equal that of `applied`. A newer one is rejected too, because the read would return older state than the client has already seen.
///
/// # Errors
/// The credentials are missing, invalid or from another auth revision, or permission is denied.
pub fn check_read(who: &Who, request: &Request, applied: &Applied) -> Result<(), Error> {
    let auth = applied.auth();
    if !auth.is_enabled() {
        return Ok(());
    }
    match (need(request), request) {
        (Need::UserAtRead, _) => return who.some_user(auth).map(drop),
        (Need::Keys, Request::Range(r)) => applied.check_range(&who.claim(auth)?, r)?,
        (Need::Keys, Request::Txn(r)) => applied.check_txn(&who.claim(auth)?, r)?,
        _ => return Ok(()),
    }
    check_revision(&who.claim(auth)?, auth)
}

/// Checks that the client may see the leader's response to a forwarded request. The leader authorized this member, not the client. `auth_revision` is the auth revision at which the request was admitted.
///
/// The lease keys in the response are checked again, because the leader may know of keys that this member has not applied yet. Go etcd returns such keys unchecked.
///
/// # Errors
/// The response lists lease keys, and either the auth revision has changed or the client may not read them.
pub fn check_forwarded(
    who: &Who,
    request: &Request,
    response: &Response,
    auth_revision: u64,
    now: &Applied,
) -> Result<(), Error> {
    let auth = now.auth();
    let (Request::LeaseTimeToLive(asked), Response::LeaseTimeToLive(told)) = (request, response) else { return Ok(()) };
    if !asked.keys || !auth.is_enabled() || failpoint::mutant!("forwardedKeysUnchecked") {
        return Ok(());
    }
    if auth.revision() != auth_revision {
        return Err(Error::AuthOldRevision);
    }
    let claim = who.claim(auth)?;
    match auth.check_admin(&claim) {
        Ok(()) => Ok(()),
        Err(_) => told.keys.iter().try_for_each(|key| auth.check(&claim, key, &[], Wish::Read)),
    }
}

/// Checks that the caller's auth revision, if it has one, is the current one.
///
/// # Errors
/// `AuthOldRevision` if it is older or newer.
fn check_revision(claim: &Claim, auth: &Auth) -> Result<(), Error> {
    match claim.revision == 0 || claim.revision == auth.revision() {
        true => Ok(()),
        false => Err(Error::AuthOldRevision),
    }
}

/// Checks that the caller may create this watch. An empty key means the smallest possible key.
///
/// # Errors
/// `InvalidAuthToken`, `AuthOldRevision` or `UserEmpty`. Any other failure is reported as `PermissionDenied`.
pub fn check_watch(who: &Who, r: &pb::WatchCreateRequest, applied: &Applied) -> Result<(), Error> {
    if failpoint::mutant!("watchPermissionForgotten") {
        return Ok(());
    }
    let key: &[u8] = if r.key.is_empty() { &[0] } else { &r.key };
    let allowed = who.claim(applied.auth()).and_then(|c| applied.auth().check(&c, key, &r.range_end, Wish::Read));
    allowed.map_err(|e| match e {
        Error::InvalidAuthToken | Error::AuthOldRevision | Error::UserEmpty => e,
        _ => Error::PermissionDenied,
    })
}
