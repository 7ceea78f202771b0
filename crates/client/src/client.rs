//! The [`Client`] type: its creation, its variants and its endpoints.

use crate::admission::Admission;
use crate::cause::{Cause, Failure, Failures};
use crate::config::{Config, Observer, REQUEST_TIMEOUT};
use crate::error::Error;
use crate::namespace::Namespace;
use crate::pool::{Pool, within};
use crate::token::TokenSource;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// An etcd v3 client. Clones share connections and the auth token.
#[derive(Clone)]
pub struct Client {
    pub(crate) pool: Arc<Pool>,
    /// The configuration that the user has chosen. That of `pool` may have other endpoints.
    original: Arc<Config>,
    pub(crate) token_source: Arc<TokenSource>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) require_leader: bool,
    /// Prefix applied to all keys, if any.
    pub(crate) namespace: Option<Namespace>,
    pub(crate) admission: Option<Arc<dyn Admission>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("config", self.pool.config())
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client and logs in if a user is configured. Connections are established by the
    /// first call.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::{Client, Config};
    /// # let endpoints = client.endpoints();
    /// let client = Client::connect(Config::new(endpoints)).await?;
    /// client.get("a").await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::new`], or if the login fails.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn connect(config: Config) -> Result<Client, Error> {
        let client = Client::new(&config)?;

        if config.token.is_none() {
            let timeout = config.dial_timeout;
            let deadline = if timeout.is_zero() { None } else { Some(deadline_after(timeout)) };
            let login_client = Client { deadline, ..client.clone() };
            login_client.authenticate().await?;
        }

        Ok(client)
    }

    /// Creates a client that defers login until a call is rejected for lack of a token. This is
    /// useful because some calls need no token, and a cluster without a leader cannot issue one.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::{Client, Config};
    /// # let endpoints = client.endpoints();
    /// let client = Client::new(&Config::new(endpoints))?;
    /// client.get("a").await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if there are no endpoints, one is malformed, or the TLS files are invalid.
    pub fn new(config: &Config) -> Result<Client, Error> {
        if config.endpoints.is_empty() {
            return Err(Error::NoEndpoints);
        }
        config.check(&config.endpoints)?;

        let token_source = Arc::new(TokenSource::new(config.user.clone(), config.token.clone()));
        let pool = Pool::new(config);
        if let Err(reason) = pool.check_tls() {
            for endpoint in &config.endpoints {
                config.failures.record(endpoint, Cause::Other(reason.clone()));
            }
            return Err(Error::Tls(reason.clone()));
        }

        Ok(Client::from_parts(Arc::new(pool), Arc::new(config.clone()), token_source))
    }

    /// Returns a client whose calls all share one deadline, `timeout` from now. It replaces
    /// [`Config::request_timeout`], and also ends watches. Sessions and lease renewals outlive it.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let both = client.with_timeout(std::time::Duration::from_secs(60));
    /// both.put("a", "1").await?;
    /// both.put("b", "2").await?;
    /// # Ok(()) });
    /// ```
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { deadline: Some(deadline_after(timeout)), ..self.clone() }
    }

    /// Brings the deadline forward to `timeout` from now, if that is earlier.
    pub(crate) fn limited_to(self, timeout: Option<Duration>) -> Client {
        let deadline = timeout.map(deadline_after);
        let earliest = [deadline, self.deadline].into_iter().flatten().min();
        Client { deadline: earliest, ..self }
    }

    /// Returns a client with a deadline for one request: its own, or else the default timeout.
    pub(crate) fn for_one_request(&self) -> Client {
        let default = || self.pool.config().request_timeout.map(deadline_after);
        Client { deadline: self.deadline.or_else(default), ..self.clone() }
    }

    pub(crate) fn is_past_deadline(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Returns a client whose calls have only the default timeout.
    pub(crate) fn without_deadline(&self) -> Client {
        Client { deadline: None, ..self.clone() }
    }

    /// Returns whether `other` authenticates as the same user, as clones do.
    pub(crate) fn is_same_user(&self, other: &Client) -> bool {
        Arc::ptr_eq(&self.token_source, &other.token_source)
            || self.token_source.token() == other.token_source.token()
    }

    /// Runs `future`, failing with `DeadlineExceeded` at the client's deadline.
    pub(crate) async fn until_deadline<T>(
        &self,
        future: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        within(self.deadline, future).await.unwrap_or(Err(Error::TIMED_OUT))
    }

    /// Returns a client whose calls and watches fail if no endpoint has a leader. Other clients
    /// also prefer a member with a leader, but wait if there is none.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// // This watch fails, instead of falling silent, if the cluster loses its quorum.
    /// let watch = client.with_leader_required().watch("a").await?;
    /// # Ok(()) });
    /// ```
    pub fn with_leader_required(&self) -> Client {
        Client { require_leader: true, ..self.clone() }
    }

    /// Returns a client that transparently prepends `prefix` to all keys, including those of
    /// watches, sessions, locks, elections and mirrors. Namespaces can be nested.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.namespaced("team/").put("color", "blue").await?;
    /// assert_eq!(client.get("team/color").await?.value().unwrap(), "blue");
    /// # Ok(()) });
    /// ```
    pub fn namespaced(&self, prefix: impl Into<Bytes>) -> Client {
        let prefix = prefix.into();
        let prefix = match &self.namespace {
            Some(outer) => outer.prefix_key(&prefix),
            None => prefix,
        };
        Client { namespace: Some(Namespace::new(prefix)), ..self.clone() }
    }

    /// Returns a client that authenticates with `token`, or sends no token if it is `None`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let anonymous = client.with_token(None);
    /// anonymous.auth_status().await?;
    /// # Ok(()) });
    /// ```
    pub fn with_token(&self, token: Option<String>) -> Client {
        Client { token_source: Arc::new(TokenSource::new(None, token)), ..self.clone() }
    }

    /// Returns a client whose response messages must pass `admission`.
    #[doc(hidden)]
    pub fn with_admission(&self, admission: Arc<dyn Admission>) -> Client {
        Client { admission: Some(admission), ..self.clone() }
    }

    /// Returns a client with new connections, which follow `config`.
    fn with_config(&self, config: &Config) -> Client {
        let pool = match config.endpoints.iter().find(|url| self.would_expose_credentials(url)) {
            None => Pool::new(config),
            Some(url) => {
                let reason = format!(
                    "not sending credentials to {url}, which is less secure than the given \
                     endpoints; advertise an https URL, or add this one to the endpoints"
                );
                Pool::refusing(config, reason)
            }
        };
        Client { pool: Arc::new(pool), ..self.clone() }
    }

    fn would_expose_credentials(&self, endpoint: &str) -> bool {
        let source = &self.token_source;
        let has_credentials = source.user.is_some() || source.token().is_some();
        has_credentials && self.original.is_downgrade(endpoint)
    }

    /// Returns a client that uses only `endpoint`.
    ///
    /// If this client has a password or a token, and `endpoint` is a
    /// [downgrade](Config::is_downgrade), the new client never connects.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// for endpoint in client.endpoints() {
    ///     println!("{}", client.with_endpoint(endpoint).status().await?.version);
    /// }
    /// # Ok(()) });
    /// ```
    pub fn with_endpoint(&self, endpoint: &str) -> Client {
        let endpoints = vec![endpoint.to_owned()];
        let config = Config { endpoints, sync_interval: None, ..self.pool.config().clone() };
        self.with_config(&config)
    }

    /// Returns a client with its own connections that reports its attempts to `observer`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let logged = client.with_observer(std::sync::Arc::new(|attempt| eprintln!("{attempt:?}")));
    /// logged.get("a").await?;
    /// # Ok(()) });
    /// ```
    pub fn with_observer(&self, observer: Observer) -> Client {
        let config = Config { observer: Some(observer), ..self.pool.config().clone() };
        self.with_config(&config)
    }

    /// Returns a client with its own connections and its own list of [failures](Self::failures).
    #[doc(hidden)]
    pub fn with_own_failures(&self) -> Client {
        let config = Config { failures: Failures::default(), ..self.pool.config().clone() };
        self.with_config(&config)
    }

    /// Returns a clone that does not share connections with this client.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let bulk = client.with_new_connections();
    /// bulk.get("").prefix().await?;
    /// # Ok(()) });
    /// ```
    pub fn with_new_connections(&self) -> Client {
        Client { pool: Arc::new(self.pool.unconnected_copy()), ..self.clone() }
    }

    /// Returns the endpoints in use, which [`Client::sync`] and [`Client::set_endpoints`] change.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.set_endpoints(&["a:2379".into()])?;
    /// assert_eq!(client.current_endpoints(), ["a:2379"]);
    /// # Ok(()) });
    /// ```
    pub fn current_endpoints(&self) -> Vec<String> {
        self.pool.endpoints()
    }

    /// Returns the configured endpoints.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert_eq!(client.with_endpoint("a:2379").endpoints(), ["a:2379"]);
    /// # Ok(()) });
    /// ```
    pub fn endpoints(&self) -> &[String] {
        &self.pool.config().endpoints
    }

    /// Returns the failure cause of each endpoint where the last call, or one of its attempts,
    /// failed.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.lease_revoke(7).await.unwrap_err();
    /// assert_eq!(client.failures()[0].endpoint, client.endpoints()[0]);
    /// # Ok(()) });
    /// ```
    pub fn failures(&self) -> Vec<Failure> {
        self.pool.config().failures.list()
    }

    /// Records `cause` for all endpoints of this client, for a problem that the caller found in a
    /// response.
    #[doc(hidden)]
    pub fn record_failure(&self, cause: &Cause) {
        for endpoint in self.pool.endpoints() {
            self.pool.config().failures.record(&endpoint, cause.clone());
        }
    }

    /// Replaces the endpoints of this client and its clones with the client URLs of the current
    /// members (clientv3's `Client.Sync`), and returns the endpoints now in use.
    ///
    /// Learners and members that have not started are skipped. If no member remains, the endpoints
    /// are unchanged. [`Config::sync_interval`] does this periodically.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert_eq!(client.sync().await?.len(), client.member_list().await?.members.len());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped, the endpoints are unchanged.
    pub async fn sync(&self) -> Result<Vec<String>, Error> {
        let response = self.send(pb::MemberListRequest { linearizable: true }).await?;

        let serving = response
            .members
            .into_iter()
            .filter(|member| !member.name.is_empty() && !member.is_learner);
        let mut endpoints: Vec<String> = serving.flat_map(|member| member.client_ur_ls).collect();
        endpoints.retain(|url| !self.would_expose_credentials(&self.pool.config().as_dialed(url)));
        endpoints.retain(|url| self.pool.config().check([url]).is_ok());

        if !endpoints.is_empty() {
            self.pool.replace(&endpoints);
        }
        Ok(self.pool.endpoints())
    }

    /// Makes this client and its clones use `endpoints`. Their TLS settings and the list that
    /// [`Client::endpoints`] returns do not change.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let moved = client.with_endpoint("127.0.0.1:1");
    /// moved.set_endpoints(client.endpoints())?;
    /// moved.get("a").await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the list is empty or an endpoint is malformed. Nothing changes then.
    pub fn set_endpoints(&self, endpoints: &[String]) -> Result<(), Error> {
        if endpoints.is_empty() {
            return Err(Error::NoEndpoints);
        }
        self.pool.config().check(endpoints)?;

        self.pool.replace(endpoints);
        Ok(())
    }

    /// Starts the task for [`Config::sync_interval`], unless it is running.
    pub(crate) fn start_sync(&self) {
        let Some(interval) = self.pool.config().sync_interval else { return };
        if interval.is_zero() || self.pool.is_syncing.swap(true, Ordering::Relaxed) {
            return;
        }

        // The task must not keep the connections open after the last client is gone.
        let pool = Arc::downgrade(&self.pool);
        let original = self.original.clone();
        let token_source = self.token_source.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                let Some(pool) = pool.upgrade() else { return };

                // After a failure, the endpoints stay as they are until the next attempt.
                let client = Client::from_parts(pool, original.clone(), token_source.clone());
                let _ = client.with_timeout(REQUEST_TIMEOUT).sync().await;
            }
        });
    }

    fn from_parts(pool: Arc<Pool>, original: Arc<Config>, tokens: Arc<TokenSource>) -> Client {
        Client {
            pool,
            original,
            token_source: tokens,
            deadline: None,
            require_leader: false,
            namespace: None,
            admission: None,
        }
    }
}

/// The longest timeout: a century. Adding a longer one to the current time could overflow.
pub(crate) const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// Returns the time `timeout` from now.
pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(FOREVER)
}
