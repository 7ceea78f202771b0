//! A client's credentials and auth token, and the rules for refreshing the token (clientv3's
//! `shouldRefreshToken`). A refresh is needed when the token expires, when the member that stored
//! it is gone, or when auth is enabled after the client was created.

use crate::cause::Cause;
use crate::error::{Error, rpc_text};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};
use tokio::sync::Mutex;
use tonic::Code;

/// Server errors after which the client should log in again.
const STALE_TOKEN_ERRORS: [api::Error; 3] =
    [api::Error::InvalidAuthToken, api::Error::AuthOldRevision, api::Error::UserEmpty];

impl Cause {
    /// Returns whether a client with a user name and password would log in again and retry after
    /// this failure.
    pub fn is_stale_login(&self) -> bool {
        let Cause::Rejected { code, message, .. } = self else { return false };
        STALE_TOKEN_ERRORS
            .iter()
            .any(|error| error.code() as i32 == *code as i32 && error.message() == message)
    }
}

/// Credentials and the current auth token, shared by the clones of a client.
#[derive(Debug, Default)]
pub struct TokenSource {
    /// User name and password. If `None`, the client never logs in.
    pub user: Option<(String, String)>,
    token: RwLock<Option<String>>,
    logins: AtomicU64,
    /// Serializes logins, because password checks are expensive for the server. Tasks that waited
    /// reuse the new token.
    pub login_lock: Mutex<()>,
}

impl TokenSource {
    pub fn new(user: Option<(String, String)>, token: Option<String>) -> TokenSource {
        TokenSource { user, token: RwLock::new(token), ..TokenSource::default() }
    }

    pub fn token(&self) -> Option<String> {
        self.token.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the number of tokens fetched so far. A call whose token was rejected logs in only if
    /// this count has not changed since the call was sent, because otherwise a newer token already
    /// exists.
    pub fn logins(&self) -> u64 {
        self.logins.load(Ordering::Acquire)
    }

    pub fn set_token(&self, token: String) {
        *self.token.write().unwrap_or_else(PoisonError::into_inner) = Some(token);
        self.logins.fetch_add(1, Ordering::Release);
    }

    /// Returns whether a call that failed with `rejection` may succeed with a new token.
    pub fn should_refresh(&self, rejection: &Error) -> bool {
        self.user.is_some() && STALE_TOKEN_ERRORS.iter().any(|error| rejection.is(error))
    }

    /// Like `should_refresh`, for a watch, whose rejection arrives as the cancel reason of a
    /// response.
    pub fn should_refresh_for_watch(&self, reason: &str) -> bool {
        let to_reason =
            |error: &api::Error| rpc_text(Code::from_i32(error.code() as i32), error.message());
        self.user.is_some()
            && !reason.is_empty()
            && STALE_TOKEN_ERRORS.iter().any(|error| to_reason(error) == reason)
    }
}
