//! A client's credentials and auth token, and the rules for refreshing the token (clientv3's
//! `shouldRefreshToken`). A refresh is needed when the token expires, when the member that stored
//! it is gone, or when auth is enabled after the client was created.

use crate::call::{Call, Method, Route};
use crate::cause::Cause;
use crate::client::Client;
use crate::codec::{AnyRequest, decode};
use crate::error::{Error, rpc_text};
use crate::pool::within;
use api::pb::etcdserverpb as pb;
use futures_util::future::BoxFuture;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use tonic::Code;

const AUTHENTICATE: Method = Method { path: "/etcdserverpb.Auth/Authenticate", repeatable: true };
/// Time after which a login is replaced by a new one, which gets twice as long.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a login, or `None` while it is in progress.
pub type Login = watch::Receiver<Option<Result<(), Error>>>;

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
#[derive(Default)]
pub struct TokenSource {
    /// User name and password. If `None`, the client never logs in.
    pub user: Option<(String, String)>,
    token: RwLock<Option<String>>,
    logins: AtomicU64,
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

impl Client {
    /// Fetches an auth token. Succeeds without one if auth is disabled on the server.
    pub(crate) fn authenticate(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let Some((name, password)) = self.token_source.user.clone() else { return Ok(()) };

            let request: AnyRequest = Arc::new(pb::AuthenticateRequest { name, password });
            let start = |route: &Route| self.start_unary(route, AUTHENTICATE, request.clone());

            match self.call_with_retries(&mut Call::new(AUTHENTICATE), &start).await {
                Ok(response) => {
                    let response: pb::AuthenticateResponse = decode(response)?;
                    self.token_source.set_token(response.token);
                    Ok(())
                }
                Err(e) if e.is(&api::Error::AuthNotEnabled) => Ok(()),
                Err(e) => Err(e),
            }
        })
    }

    /// Logs in again to replace a rejected token. `logins` is the client's login count from before
    /// the rejected request. If the count has changed, another task has already replaced the token
    /// and no login is needed.
    pub(crate) async fn refresh_token(&self, logins: u64) -> Result<(), Error> {
        let mut timeout = LOGIN_TIMEOUT;
        while self.token_source.logins() == logins {
            let mut login = self.join_login(timeout);
            let finished = async { login.wait_for(Option::is_some).await.ok()?.clone() };

            match within(self.deadline, finished).await {
                Some(Some(Err(e))) if e.is_timeout() => timeout = timeout.saturating_mul(2),
                Some(Some(result)) => return result,
                // The login's task was dropped with its runtime.
                Some(None) => tokio::task::yield_now().await,
                None => {
                    self.record_unanswered_login();
                    return Err(Error::DeadlineExceeded { was_sent: false });
                }
            }
        }
        Ok(())
    }

    /// Returns the login in progress, or starts one. All callers share it, because password checks
    /// are expensive for the server. It runs in a task, so that a caller can give up on it.
    fn join_login(&self, timeout: Duration) -> Login {
        let mut latest = self.pool.login.lock();
        if let Some(login) = &*latest
            && login.borrow().is_none()
            && login.has_changed().is_ok()
        {
            return login.clone();
        }

        let (result, login) = watch::channel(None);
        let mut client = self.with_timeout(timeout);
        client.require_leader = false;
        tokio::spawn(async move { result.send_replace(Some(client.authenticate().await)) });
        latest.insert(login).clone()
    }

    /// Replaces the failures that the login should have resolved, because they would mislead.
    fn record_unanswered_login(&self) {
        let failures = &self.pool.config().failures;
        for failure in failures.list().iter().filter(|failure| failure.cause.is_stale_login()) {
            failures.record(&failure.endpoint, Cause::NoResponse);
        }
    }
}
