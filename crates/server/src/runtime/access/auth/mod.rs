//! Authentication: verifies credentials and issues tokens.
//!
//! ```text
//! network threads: token ─► provider ─► Principal ─► core, readers, hub (which check permissions)
//!                  name, password ─► login ─► pool: bcrypt, signatures ─► core: proposes the token
//! core: applied token changes ─► provider
//! ```
//!
//! Passwords are processed only in a bounded thread pool, so a flood of logins delays only other
//! logins.

mod jwt;
mod passwords;
mod provider;
mod signing;

pub use passwords::{PasswordPool, check_length};
pub use provider::Provider;

use crate::config::Config;
use crate::runtime::process::clock::Clock;
use api::pb::etcdserverpb as pb;
use grpc::Caller;
use member::access::{Client, User};
use member::{Fatal, Principal, TokenChange, TokenStatus};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use store::Applied;
use tokio::time::{Instant, sleep};

/// Initial delay before rechecking a token whose raft entry this member may not have applied yet.
/// The delay doubles after each check, so that waiting on a forged token, which never becomes
/// valid, costs little CPU.
pub(in crate::runtime) const BACKOFF_MIN: Duration = Duration::from_millis(2);
/// Maximum delay between checks while waiting for this member to catch up.
pub(in crate::runtime) const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Length of the part of an invalid token that is hashed for the log. Ordinary tokens are shorter.
const FINGERPRINTED_BYTES_MAX: usize = 4 << 10;

/// Authentication state shared by all threads of the member.
pub struct Auth {
    pub provider: Provider,
    pub passwords: PasswordPool,
    clock: Clock,
    /// How long to wait for a lagging member to apply the entry that assigned a token.
    timeout: Duration,
}

/// The result of checking a caller's credentials.
#[derive(Debug)]
pub enum AuthOutcome {
    Resolved(Principal),
    /// This member may not have applied the entry that assigned the token. Retry later.
    NotYetApplied,
}

impl Auth {
    /// Creates the token provider and starts the password pool. `timeout` is the request timeout
    /// (etcd `ReqTimeout`).
    ///
    /// # Errors
    /// The `--auth-token` options or key files are invalid.
    pub fn new(config: &Config, clock: Clock, timeout: Duration) -> Result<Auth, Fatal> {
        let provider =
            Provider::new(&config.auth_token, config.auth_token_ttl).map_err(Fatal::Config)?;
        Ok(Auth { provider, passwords: PasswordPool::new(config.bcrypt_cost), clock, timeout })
    }

    /// Starts the thread that reloads the JWT keys, if JWTs are used.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub fn start_key_reloader(&self) -> Result<(), Fatal> {
        let Provider::Jwt(keys) = &self.provider else { return Ok(()) };
        keys.clone().start_reloader()
    }

    /// Applies a token change from the raft log.
    pub fn apply_token_change(&self, change: TokenChange) {
        self.provider.apply_token_change(change, self.clock.now_ms());
    }

    /// Returns a closure that produces the client's login response, signing a JWT with the current
    /// key if JWTs are configured. See [`Provider::issue_token`].
    pub fn issue_token(
        &self,
        response: pb::AuthenticateResponse,
        user: String,
        auth_revision: u64,
    ) -> impl FnOnce() -> Result<pb::AuthenticateResponse, api::Error> + Send + 'static {
        self.provider.issue_token(response, user, auth_revision)
    }

    /// Resolves the caller's credentials to a principal. A token takes precedence over a client
    /// certificate.
    pub fn try_authenticate(&self, caller: &Caller, applied: &Applied) -> AuthOutcome {
        if let Some(principal) = caller.principal.as_deref() {
            return AuthOutcome::Resolved(principal.clone());
        }

        let Some(token) = &caller.token else {
            return AuthOutcome::Resolved(certificate_principal(caller));
        };

        let status = self.provider.check(token, self.clock.now_ms(), applied);
        match status {
            TokenStatus::NotYetApplied => return AuthOutcome::NotYetApplied,
            TokenStatus::Invalid if applied.auth().is_enabled() => {
                // Only the warning is needed here.
                let _ = invalid_token(token);
            }
            TokenStatus::Invalid | TokenStatus::Valid(_) => {}
        }

        let principal = status.into_principal(token.clone());
        if let Some(user) = &caller.token_user {
            user.set(&principal);
        }
        AuthOutcome::Resolved(principal)
    }

    /// Returns the user of a valid token. Unlike authentication, this logs nothing.
    pub fn user_name(&self, token: &str, applied: &Applied) -> Option<String> {
        match self.provider.check(token, self.clock.now_ms(), applied) {
            TokenStatus::Valid(user) => Some(user.name),
            _ => None,
        }
    }

    /// Rechecks a token that was unknown when its request arrived. The member may have applied
    /// `auth enable` and the login while it caught up for a linearizable read.
    pub fn reauthenticate(&self, principal: Principal, applied: &Applied) -> Principal {
        let Principal::Client(client) = &principal else { return principal };
        let (Err(api::Error::InvalidAuthToken), Some(token)) = (&client.user, &client.token) else {
            return principal;
        };
        if !applied.auth().is_enabled() {
            return principal;
        }

        let status = self.provider.check(token, self.clock.now_ms(), applied);
        status.into_principal(token.clone())
    }

    /// Authenticates the caller without waiting. A token that this member has not applied yet is
    /// invalid.
    pub fn authenticate_now(&self, caller: &Caller, applied: &Applied) -> Principal {
        match self.try_authenticate(caller, applied) {
            AuthOutcome::Resolved(principal) => principal,
            AuthOutcome::NotYetApplied => {
                let error = match caller.token.as_deref() {
                    Some(token) => invalid_token(token),
                    None => api::Error::InvalidAuthToken,
                };

                let client = Client { user: Err(error), token: caller.token.clone() };
                Principal::Client(Arc::new(client))
            }
        }
    }

    /// Authenticates the caller, waiting up to the request timeout for this member to apply the
    /// token's entry.
    ///
    /// `catch_up` is a linearizable read. Once it succeeds, a token that is still unknown is from
    /// another history, such as the one before a restore, and its client must log in again soon.
    pub async fn authenticate(
        &self,
        caller: &Caller,
        applied: impl Fn() -> Arc<Applied>,
        catch_up: impl Future<Output = Result<(), api::Error>>,
    ) -> Principal {
        let polling = async {
            let deadline = Instant::now() + self.timeout;
            let mut backoff = BACKOFF_MIN;

            while Instant::now() < deadline {
                if let AuthOutcome::Resolved(principal) = self.try_authenticate(caller, &applied())
                {
                    return principal;
                }

                sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
            self.authenticate_now(caller, &applied())
        };

        tokio::select! {
            biased;
            principal = polling => principal,
            Ok(()) = catch_up => self.authenticate_now(caller, &applied()),
        }
    }
}

/// Logs an invalid token and returns the error. As in Go etcd, only a fingerprint of the token is
/// logged.
fn invalid_token(token: &str) -> api::Error {
    let hashed_len = token.len().min(FINGERPRINTED_BYTES_MAX);
    let sum = Sha256::digest(&token.as_bytes()[..hashed_len]);

    let fingerprint: String = sum.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
    tracing::warn!("token-fingerprint" = fingerprint, "invalid auth token");
    api::Error::InvalidAuthToken
}

/// Returns the principal named by the client certificate's common name, or the anonymous principal.
fn certificate_principal(caller: &Caller) -> Principal {
    let Some(name) = &caller.common_name else { return Principal::Anonymous };
    let user = User { name: name.to_string(), revision: None, login_revision: None };
    Principal::Client(Arc::new(Client { user: Ok(user), token: None }))
}

/// Parsers of untrusted input, exposed for fuzzing.
#[doc(hidden)]
pub mod decoders {
    /// Signs arbitrary, possibly malformed JWT claims with the fuzzing key.
    pub fn sign_jwt(claims: &str) -> String {
        super::jwt::with_known_key().sign_claims(claims).expect("the fuzzing key can sign")
    }

    /// Verifies a JWT with the fuzzing key, and returns its user name and auth revision.
    pub fn token_user(token: &str, now_s: i64) -> Option<(String, u64)> {
        let user = super::jwt::with_known_key().user(token, now_s)?;
        Some((user.name, user.revision.unwrap_or(0)))
    }
}
