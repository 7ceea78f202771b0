//! Credentials: whose they are, and how clients get them.
//!
//! ```text
//! network threads: token ─► provider ─► Who ─► core, readers, hub (which ask what it may do)
//!                  name, password ─► login ─► pool: bcrypt, signatures ─► core: the token's entry
//! core: what the log says of tokens ─► provider
//! ```
//!
//! Passwords get no further than the pool, which is bounded: a flood of them delays only one another.

mod jwt;
mod login;
mod passwords;
mod provider;
mod signing;

pub use login::{login, may_change_users, new_password, with_hash};
pub use passwords::{Passwords, check_length};
pub use provider::Provider;

use super::Clock;
use crate::config::Config;
use api::pb::etcdserverpb as pb;
use rpc::Caller;
use server::access::{Client, User};
use server::{Fatal, TokenChange, Who};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use store::Applied;
use tokio::time::{Instant, sleep};

/// How soon a token that this member does not know yet is looked at again; less and less often, since anybody can make
/// tokens up …
pub(super) const PACE: Duration = Duration::from_millis(2);
/// … down to this.
pub(super) const PACE_MAX: Duration = Duration::from_millis(250);

/// What the threads of a member share of credentials.
pub struct Auth {
    pub provider: Provider,
    pub passwords: Passwords,
    clock: Clock,
    /// How long a token may stay unknown because this member is behind.
    patience: Duration,
}

/// What becomes of credentials.
#[derive(Debug)]
pub enum Judged {
    Known(Who),
    /// This member may be behind the entry that the token came with: to be looked at again.
    Early,
}

impl Auth {
    /// As the configuration says. `patience`: how long a request may take (etcd `ReqTimeout`).
    ///
    /// # Errors
    /// Options of tokens, or the keys they name, are no good.
    pub fn new(config: &Config, clock: Clock, patience: Duration) -> Result<Auth, Fatal> {
        let provider = Provider::new(&config.auth_token, config.auth_token_ttl).map_err(Fatal::new)?;
        Ok(Auth { provider, passwords: Passwords::start(config.bcrypt_cost)?, clock, patience })
    }

    /// Follows the log.
    pub fn change(&self, change: TokenChange) {
        self.provider.change(change, self.clock.now_ms());
    }

    /// What makes a token, as [`Provider::finish`] has it, with the newest keys.
    pub fn finish(
        &self,
        response: pb::AuthenticateResponse,
        user: String,
        auth_revision: u64,
    ) -> impl FnOnce() -> Result<pb::AuthenticateResponse, api::Error> + Send + 'static {
        self.provider.finish(response, user, auth_revision, self.clock.now_ms())
    }

    /// Whose credentials these are. A token goes before a certificate.
    pub fn judge(&self, caller: &Caller, applied: &Applied) -> Judged {
        if let Some(who) = &caller.principal {
            return Judged::Known(who.clone());
        }
        let Some(token) = &caller.token else { return Judged::Known(certified(caller)) };
        let user = match self.provider.user(token, self.clock.now_ms()) {
            Some(user) => Ok(user),
            // Without authentication it does not matter what the token is.
            None if applied.auth().is_enabled() && self.provider.may_come(token, applied.index()) => {
                return Judged::Early;
            }
            None if applied.auth().is_enabled() => Err(unknown(token)),
            None => Err(api::Error::InvalidAuthToken),
        };
        Judged::Known(Who::Client(Arc::new(Client { user, token: Some(token.clone()) })))
    }

    /// A token that nobody knew here when it came, since this member was behind `auth enable`, and that is good now that it has
    /// caught up for a linearizable read.
    pub fn judge_again(&self, who: Who, applied: &Applied) -> Who {
        let Who::Client(client) = &who else { return who };
        let (Err(api::Error::InvalidAuthToken), Some(token)) = (&client.user, &client.token) else { return who };
        match self.provider.user(token, self.clock.now_ms()).filter(|_| applied.auth().is_enabled()) {
            Some(user) => Who::Client(Arc::new(Client { user: Ok(user), token: Some(token.clone()) })),
            None => who,
        }
    }

    /// The same at once: a token that this member does not know is no good.
    pub fn judge_now(&self, caller: &Caller, applied: &Applied) -> Who {
        match self.judge(caller, applied) {
            Judged::Known(who) => who,
            Judged::Early => {
                let user = Err(caller.token.as_deref().map_or(api::Error::InvalidAuthToken, unknown));
                let client = Client { user, token: caller.token.clone() };
                Who::Client(Arc::new(client))
            }
        }
    }

    /// The same for those who can wait until this member has caught up.
    pub async fn judge_patiently(&self, caller: &Caller, applied: impl Fn() -> Arc<Applied>) -> Who {
        let (deadline, mut pace) = (Instant::now() + self.patience, PACE);
        while Instant::now() < deadline {
            if let Judged::Known(who) = self.judge(caller, &applied()) {
                return who;
            }
            sleep(pace).await;
            pace = (pace * 2).min(PACE_MAX);
        }
        self.judge_now(caller, &applied())
    }
}

/// Refuses a token. The log has what tells it from others, as in etcd, and not the token.
fn unknown(token: &str) -> api::Error {
    let sum = Sha256::digest(token);
    let fingerprint: String = sum.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
    tracing::warn!("token-fingerprint" = fingerprint, "invalid auth token");
    api::Error::InvalidAuthToken
}

/// A client that the transport knows by its certificate.
fn certified(caller: &Caller) -> Who {
    let Some(name) = &caller.common_name else { return Who::Stranger };
    let user = User { name: name.clone(), revision: None, login_revision: None };
    Who::Client(Arc::new(Client { user: Ok(user), token: None }))
}

/// What reads bytes from outside, opened to the fuzzer.
#[doc(hidden)]
pub mod decoders {
    /// A token with these claims, whatever they are.
    pub fn signed_token(claims: &str) -> String {
        super::jwt::with_known_key().sign_claims(claims).expect("it has a key")
    }

    /// Whose token it is, and of which revision of users and roles.
    pub fn token_user(token: &str, now_s: i64) -> Option<(String, u64)> {
        let user = super::jwt::with_known_key().user(token, now_s)?;
        Some((user.name, user.revision.unwrap_or(0)))
    }
}
