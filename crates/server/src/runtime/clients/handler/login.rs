//! Verifies and hashes passwords before a request is proposed (etcd `Authenticate`, `UserAdd`,
//! `UserChangePassword`). Plaintext passwords never reach the core thread, so they cannot appear in
//! the raft log or in log messages.

use super::Handler;
use api::Error;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::Login;
use bytes::Bytes;
use member::access::{Client, User};
use member::{Principal, Request, Response};
use std::sync::Arc;
use store::Applied;

/// Verifies a name and password and returns a token. Starts over if the auth revision changed
/// meanwhile, because the password may have changed.
pub async fn login(
    handler: &Handler,
    request: &pb::AuthenticateRequest,
) -> Result<Response, Error> {
    if handler.shared.status.is_fenced() {
        return Err(Error::NoLeader);
    }

    let auth = &handler.shared.auth;
    read_barrier(handler).await?;

    loop {
        let applied = handler.shared.applied.load_full();
        let stored = stored_password(&applied, &request.name).inspect_err(|error| {
            // Do not warn about `AuthNotEnabled`, because clients that have credentials always try
            // to log in, even while auth is disabled.
            if *error != Error::AuthNotEnabled {
                tracing::warn!(user = request.name, %error, "invalid authentication was requested");
            }
        })?;

        let is_valid = auth.passwords.verify(request.password.clone(), stored).await?;
        if !is_valid {
            tracing::info!(user_name = request.name, "invalid password");
            tracing::warn!(
                user = request.name,
                error = %Error::AuthFailed,
                "invalid authentication was requested"
            );
            return Err(Error::AuthFailed);
        }

        let assign = pb::InternalAuthenticateRequest {
            name: request.name.clone(),
            simple_token: auth.provider.prefix()?,
            password: String::new(),
        };
        let assigned =
            handler.call_core(Principal::Anonymous, Request::AssignToken(assign)).await?;
        let Response::TokenAssigned { response, auth_revision } = assigned else {
            return Err(Error::Other("internal error: unexpected response to a login".into()));
        };

        let issue = auth.issue_token(response, request.name.clone(), auth_revision);
        let response = auth.passwords.run(issue).await?;

        if applied.auth().revision() == handler.shared.applied.load().auth().revision() {
            return Ok(Response::Authenticate(response));
        }
    }
}

/// Verifies a name and password against this member's state, which needs no quorum but may be out
/// of date. The result is valid for one call.
///
/// # Errors
/// Auth is enabled, and the name or the password is wrong.
pub async fn verify_locally(handler: &Handler, login: Login) -> Result<Principal, Error> {
    let applied = handler.shared.applied.load_full();
    if !applied.auth().is_enabled() {
        return Ok(Principal::Anonymous);
    }

    let stored = stored_password(&applied, &login.name)?;
    if !handler.shared.auth.passwords.verify(login.password, stored).await? {
        tracing::warn!(user = login.name, error = %Error::AuthFailed, "invalid authentication was requested");
        return Err(Error::AuthFailed);
    }

    let login_revision = Some(applied.auth().revision());
    let user = User { name: login.name, revision: None, login_revision };
    Ok(Principal::Client(Arc::new(Client { user: Ok(user), token: None })))
}

/// Performs a linearizable read, so that this member has applied everything committed before the
/// call.
pub async fn read_barrier(handler: &Handler) -> Result<(), Error> {
    let linearize = Request::MemberList(pb::MemberListRequest { linearizable: true });
    handler.call_core(Principal::Member, linearize).await?;
    Ok(())
}

/// Checks that the caller is an administrator before a new password is hashed, so that unauthorized
/// requests cannot delay logins in the shared bcrypt pool. The authoritative check runs at apply
/// time.
///
/// # Errors
/// The caller is not authorized, even after this member has caught up.
pub async fn may_change_users(handler: &Handler, principal: &Principal) -> Result<(), Error> {
    let check = || {
        let applied = handler.shared.applied.load_full();
        let auth_info = principal.auth_info(applied.auth())?;
        applied.auth().check_admin(&auth_info)
    };
    if check().is_ok() {
        return Ok(());
    }

    // This member may not have applied the entry that made the caller an administrator yet.
    read_barrier(handler).await?;
    check()
}

fn stored_password(applied: &Applied, name: &str) -> Result<Bytes, Error> {
    if !applied.auth().is_enabled() {
        return Err(Error::AuthNotEnabled);
    }

    let user = applied.auth().user(name).ok_or(Error::AuthFailed)?;
    if user.options.is_some_and(|options| options.no_password) {
        return Err(Error::Other(
            "auth: authentication failed, password was given for no password user".into(),
        ));
    }
    Ok(user.password.clone())
}

/// Returns the new password in `request` that must be hashed, if any.
pub fn new_password(request: &Request) -> Option<&str> {
    match request {
        Request::UserAdd(add) if !has_no_password(add) => Some(&add.password),
        Request::UserChangePassword(change) if !change.password.is_empty() => {
            Some(&change.password)
        }
        _ => None,
    }
}

fn has_no_password(r: &pb::AuthUserAddRequest) -> bool {
    r.options.is_some_and(|options| options.no_password)
}

/// Replaces the request's plaintext password with `hashed`. The plaintext is cleared even for a
/// user created with `no_password`.
pub fn with_hash(request: Request, hashed: Option<String>) -> Request {
    match request {
        Request::UserAdd(add) => Request::UserAdd(pb::AuthUserAddRequest {
            password: String::new(),
            hashed_password: hashed.unwrap_or_default(),
            ..add
        }),
        Request::UserChangePassword(change) => {
            Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
                password: String::new(),
                hashed_password: hashed.unwrap_or(change.hashed_password),
                ..change
            })
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::authpb::UserAddOptions;

    #[test]
    fn plaintext_password_is_never_proposed() {
        let add = |no_password| {
            let options = Some(UserAddOptions { no_password });
            let name = "alice".into();
            Request::UserAdd(pb::AuthUserAddRequest {
                name,
                password: "secret".into(),
                options,
                ..Default::default()
            })
        };
        let change =
            pb::AuthUserChangePasswordRequest { password: "secret".into(), ..Default::default() };

        for (request, hashed) in [
            (add(false), Some("secret")),
            (add(true), None),
            (Request::UserChangePassword(change), Some("secret")),
        ] {
            assert_eq!(new_password(&request), hashed);

            let (password, hash) = match with_hash(request, hashed.map(|_| "hash".into())) {
                Request::UserAdd(add) => (add.password, add.hashed_password),
                Request::UserChangePassword(change) => (change.password, change.hashed_password),
                other => panic!("{other:?}"),
            };
            assert_eq!(password, "");
            assert_eq!(hash == "hash", hashed.is_some());
        }
    }
}
