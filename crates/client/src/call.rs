//! The `Client` type and call execution: endpoint selection, metadata, deadlines and safe retries.

use crate::admission::{Admission, CheckedBody, CheckedChannel};
use crate::cause::{Cause, Failure, Failures};
use crate::codec::{AnyRequest, Codec, decode};
use crate::config::{Config, Observer};
use crate::dial::{Connection, ConnectionClosed};
use crate::error::{Error, rpc_text};
use crate::namespace::Namespace;
use crate::pool::{Pool, within};
use crate::status::{AttemptError, classify, is_unsent};
use crate::token::TokenSource;
use api::pb::etcdserverpb as pb;
use api::wire::Message;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::uri::PathAndQuery;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::{Stream as Items, StreamExt as _};
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

/// Maximum number of attempts per call (clientv3's default).
const ATTEMPTS_MAX: usize = 100;
/// Delay before a call is retried once it has failed on a quorum of endpoints (clientv3's default).
/// Also the unit of the backoff between logins.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);
/// Maximum number of logins for a call whose token is rejected. One is not enough, because a Go
/// etcd member rejects a new token until it has applied the entry that issued the token.
const LOGINS_MAX: u32 = 6;
/// API version sent in the request metadata (clientv3's `version.APIVersion`).
const API_VERSION: &str = "3.7";

/// A gRPC method and its retry policy.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    /// Request path, in the form `/package.Service/Method`.
    pub path: &'static str,
    /// Whether the request is safe to resend when the outcome of an earlier attempt is unknown.
    pub repeatable: bool,
}

/// The start or failure of one attempt of a call, passed to the `Observer` for logging.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The client's first endpoint, formatted as a grpc-go target.
    pub target: String,
    /// Remote and local address, if a connection was established.
    pub peer: Option<(String, String)>,
    /// Path of the gRPC method ([`Method::path`]).
    pub method: &'static str,
    /// Number of earlier attempts of the same call.
    pub attempt: usize,
    /// The error in grpc-go's format, or `None` if the attempt is starting.
    pub error: Option<String>,
}

/// An etcd v3 client. Clones share connections and the auth token.
#[derive(Clone, Debug)]
pub struct Client {
    pool: Arc<Pool>,
    /// The configuration that the user has chosen. That of `pool` may have other endpoints.
    original: Arc<Config>,
    pub(crate) token_source: Arc<TokenSource>,
    deadline: Option<Instant>,
    require_leader: bool,
    /// Prefix applied to all keys, if any.
    pub(crate) namespace: Option<Namespace>,
    admission: Option<Arc<dyn Admission>>,
}

/// A stream of response messages from the server.
#[derive(Debug)]
pub struct Stream<R> {
    inner: Streaming<Bytes>,
    /// The body that `inner` decodes, if the client has an [`Admission`].
    checked_body: Option<CheckedBody>,
    /// Maximum size of a message, in bytes.
    message_max: usize,
    /// Deadline of the client that opened the stream.
    deadline: Option<Instant>,
    conn: Arc<Connection>,
    failures: Failures,
    strip_prefix: Option<(Namespace, StripPrefix<R>)>,
}

/// Function that strips a namespace prefix from the keys of a message.
type StripPrefix<R> = fn(&Namespace, &mut R);

/// Returns whether a transport error is only the call's deadline expiring.
///
/// The transport and the server both enforce `grpc-timeout`, and either may cancel the call just
/// before the client's own timer fires. The connection is healthy in that case.
fn timed_out(status: &Status, deadline: Option<Instant>) -> bool {
    std::error::Error::source(status).is_some()
        && deadline.is_some_and(|deadline| Instant::now() >= deadline)
}

impl<R: Message> Stream<R> {
    /// Makes the stream strip the prefix of `namespace`, if any, from each message.
    pub(crate) fn with_namespace(
        self,
        namespace: &Option<Namespace>,
        strip_prefix: StripPrefix<R>,
    ) -> Stream<R> {
        Stream {
            strip_prefix: namespace.clone().map(|namespace| (namespace, strip_prefix)),
            ..self
        }
    }

    /// Returns the next message, or `None` at the end of the stream.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::pb::etcdserverpb as pb;
    /// client.put("a", "1").await?;
    /// let get = pb::RangeRequest { key: "a".into(), ..Default::default() };
    /// let mut parts = client.range_stream(get).await?;
    /// assert!(parts.next().await?.is_some());
    /// assert!(parts.next().await?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Returns the server's error, `Unavailable` if the connection broke, or `DeadlineExceeded`.
    pub async fn next(&mut self) -> Result<Option<R>, Error> {
        let receiving = async { self.inner.message().await?.map(decode).transpose() };
        let received = within(self.deadline, receiving).await;
        let mut message = match received {
            Some(Ok(message)) => message,
            Some(Err(status)) if !timed_out(&status, self.deadline) => {
                let (status, cause) = classify(status, &self.conn, 0);
                self.failures.record(&self.conn.endpoint, cause);
                return Err(Error::from(status));
            }
            Some(Err(_)) | None => {
                self.failures.record(&self.conn.endpoint, Cause::NoResponse);
                return Err(Error::DeadlineExceeded);
            }
        };

        // A decoder keeps the buffer of its largest message, which the admission no longer counts.
        if let Some(body) = &self.checked_body
            && message.is_some()
        {
            self.inner = body.decoder(self.message_max);
        }

        if let Some((namespace, strip_prefix)) = &self.strip_prefix
            && let Some(message) = &mut message
        {
            strip_prefix(namespace, message);
        }
        Ok(message)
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
    /// Fails if there are no endpoints, the TLS files are invalid, or authentication fails.
    pub async fn connect(config: Config) -> Result<Client, Error> {
        let client = Client::new(&config)?;

        if config.token.is_none() {
            let timeout = config.dial_timeout;
            let deadline = if timeout.is_zero() { None } else { Some(Instant::now() + timeout) };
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
    /// Fails if there are no endpoints or the TLS files are invalid.
    pub fn new(config: &Config) -> Result<Client, Error> {
        if config.endpoints.is_empty() {
            return Err(Error::NoEndpoints);
        }

        let token_source = Arc::new(TokenSource::new(config.user.clone(), config.token.clone()));
        let pool = Pool::new(config);
        if let Err(reason) = pool.check_tls() {
            for endpoint in &config.endpoints {
                config.failures.record(endpoint, Cause::Other(reason.clone()));
            }
            return Err(Error::Tls(reason.clone()));
        }

        Ok(Client {
            pool: Arc::new(pool),
            original: Arc::new(config.clone()),
            token_source,
            deadline: None,
            require_leader: false,
            namespace: None,
            admission: None,
        })
    }

    /// Returns a client whose calls all share one deadline, `timeout` from now.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let both = client.with_timeout(std::time::Duration::from_secs(60));
    /// both.put("a", "1").await?;
    /// both.put("b", "2").await?;
    /// # Ok(()) });
    /// ```
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { deadline: Instant::now().checked_add(timeout), ..self.clone() }
    }

    /// Brings the deadline forward to `timeout` from now, if that is earlier.
    pub(crate) fn limited_to(self, timeout: Option<Duration>) -> Client {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let earliest = [deadline, self.deadline].into_iter().flatten().min();
        Client { deadline: earliest, ..self }
    }

    /// Returns a client whose calls have no deadline.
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
        within(self.deadline, future).await.unwrap_or(Err(Error::DeadlineExceeded))
    }

    /// Returns a client whose calls and watches fail when the endpoint has no leader.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// // This watch fails, instead of falling silent, if its member is partitioned.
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
        let config = Config { endpoints: vec![endpoint.to_owned()], ..self.pool.config().clone() };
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

    pub(crate) fn dial_timeout(&self) -> Duration {
        crate::dial::attempt_timeout(self.pool.config(), false)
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

    fn clear_failures(&self) {
        let failures = &self.pool.config().failures;
        if !failures.is_empty() {
            failures.clear(&self.pool.endpoints());
        }
    }

    fn record_failure_at(&self, conn: &Connection, cause: Cause) {
        self.pool.config().failures.record(&conn.endpoint, cause);
    }

    /// Replaces the endpoints of this client and its clones with the client URLs of the current
    /// members (clientv3's `Client.Sync`), and returns the endpoints now in use.
    ///
    /// Learners and members that have not started are skipped. If no member remains, the endpoints
    /// are unchanged.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert_eq!(client.sync().await?.len(), client.member_list().await?.members.len());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn sync(&self) -> Result<Vec<String>, Error> {
        let response = self.send(pb::MemberListRequest { linearizable: true }).await?;

        let serving = response
            .members
            .into_iter()
            .filter(|member| !member.name.is_empty() && !member.is_learner);
        let mut endpoints: Vec<String> = serving.flat_map(|member| member.client_ur_ls).collect();
        endpoints.retain(|url| !self.would_expose_credentials(&self.pool.config().as_dialed(url)));

        self.set_endpoints(&endpoints);
        Ok(self.pool.endpoints())
    }

    /// Makes this client and its clones use `endpoints`, unless the list is empty. Their TLS
    /// settings and the list that [`Client::endpoints`] returns do not change.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let moved = client.with_endpoint("127.0.0.1:1");
    /// moved.set_endpoints(client.endpoints());
    /// moved.get("a").await?;
    /// # Ok(()) });
    /// ```
    pub fn set_endpoints(&self, endpoints: &[String]) {
        if !endpoints.is_empty() {
            self.pool.replace(endpoints);
        }
    }

    /// Fetches an auth token. Succeeds without one if auth is disabled on the server.
    async fn authenticate(&self) -> Result<(), Error> {
        let Some((name, password)) = self.token_source.user.clone() else { return Ok(()) };

        let method = Method { path: "/etcdserverpb.Auth/Authenticate", repeatable: true };
        let request = pb::AuthenticateRequest { name, password };

        match self.call_with_retries(method, Arc::new(request)).await {
            Ok(response) => {
                let response: pb::AuthenticateResponse = decode(response)?;
                self.token_source.set_token(response.token);
                Ok(())
            }
            Err(e) if e.is(&api::Error::AuthNotEnabled) => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Logs in again to replace a rejected token. `logins` is the client's login count from before
    /// the rejected request. If the count has changed, another task has already replaced the token
    /// and no login is needed.
    pub(crate) async fn refresh_token(&self, logins: u64) -> Result<(), Error> {
        let Some(_guard) = within(self.deadline, self.token_source.login_lock.lock()).await else {
            return Err(Error::DeadlineExceeded);
        };

        match self.token_source.logins() == logins {
            true => self.authenticate().await,
            false => Ok(()),
        }
    }

    /// Sends a unary request and returns the response, retrying on another endpoint when that is
    /// safe.
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    #[doc(hidden)]
    pub async fn unary<Q, R>(&self, method: Method, request: Q) -> Result<R, Error>
    where
        Q: Message,
        R: Message,
    {
        let response = self.call(method, Arc::new(request)).await?;
        Ok(decode(response)?)
    }

    /// Sends a unary request, logs in again if its token is rejected, and returns the encoded
    /// response. The future is boxed, so that it is compiled only in this crate.
    fn call(&self, method: Method, request: AnyRequest) -> BoxFuture<'_, Result<Bytes, Error>> {
        Box::pin(async move {
            let mut rejections = 0;
            loop {
                let logins = self.token_source.logins();
                match self.call_with_retries(method, request.clone()).await {
                    Err(e) if rejections < LOGINS_MAX && self.token_source.should_refresh(&e) => {
                        Box::pin(self.refresh_token_with_backoff(logins, rejections)).await?;
                        rejections += 1;
                    }
                    outcome => return outcome,
                }
            }
        })
    }

    /// Refreshes the token after a delay that grows exponentially with `rejections`, the number of
    /// earlier token rejections of this call.
    async fn refresh_token_with_backoff(&self, logins: u64, rejections: u32) -> Result<(), Error> {
        let wait = RETRY_BACKOFF * ((1 << rejections) - 1);

        let slept = within(self.deadline, tokio::time::sleep(wait)).await;
        if slept.is_none() {
            return Err(Error::DeadlineExceeded);
        }

        self.refresh_token(logins).await
    }

    async fn call_with_retries(&self, method: Method, request: AnyRequest) -> Result<Bytes, Error> {
        let mut attempt = 0;
        loop {
            self.observe(method, attempt, None, None);
            let failed = match self.attempt(method, request.clone()).await {
                Ok(response) => {
                    self.clear_failures();
                    return Ok(response);
                }
                Err(failed) => failed,
            };

            let AttemptError { status, conn, unsent, timed_out } = failed;
            self.observe(method, attempt, conn.as_deref(), Some(&status));
            if timed_out || self.is_past_deadline() {
                return Err(Error::DeadlineExceeded);
            }
            attempt += 1;

            let is_transient = (method.repeatable || unsent) && status.code() == Code::Unavailable;
            let is_retryable = is_transient || self.is_retryable_rejection(&status);
            // Do not retry an attempt that obtained no connection, because the pool has already
            // waited for all endpoints.
            if !is_retryable || conn.is_none() || attempt == ATTEMPTS_MAX {
                return Err(status.into());
            }

            self.back_off(attempt).await?;
        }
    }

    /// Waits before the retry that follows `attempts` failures. As in clientv3, it sleeps only each
    /// time a majority of the endpoints has been tried.
    async fn back_off(&self, attempts: usize) -> Result<(), Error> {
        let majority = self.pool.len() / 2 + 1;
        if !attempts.is_multiple_of(majority) {
            return Ok(());
        }

        within(self.deadline, tokio::time::sleep(RETRY_BACKOFF))
            .await
            .ok_or(Error::DeadlineExceeded)
    }

    /// Returns whether the server rejected a request without effect, and the same request may
    /// succeed next time (clientv3's `isSafeRetry` and `refreshToken`).
    fn is_retryable_rejection(&self, status: &Status) -> bool {
        let error = Error::from(status.clone());
        if status.code() == Code::DeadlineExceeded && error.is(&api::Error::NOT_PROPOSED) {
            // The server also returns `NOT_PROPOSED`'s message when the caller's own deadline
            // expires, and then the request may have taken effect. Retry only if that deadline is
            // more than a second away.
            return self
                .deadline
                .is_none_or(|deadline| Instant::now() + Duration::from_secs(1) < deadline);
        }

        if self.can_avoid_learner(&error) {
            return true;
        }

        // A write fails with `AuthOldRevision` if the auth configuration changes before it is
        // applied. A client that authenticates by certificate has no token to refresh, so it simply
        // resends the write.
        error.is(&api::Error::AuthOldRevision) && self.token_source.token().is_none()
    }

    /// Returns whether a learner member rejected the request as unsupported, and there is another
    /// endpoint to try.
    pub(crate) fn can_avoid_learner(&self, error: &Error) -> bool {
        error.is(&api::Error::NotSupportedForLearner) && self.pool.len() > 1
    }

    pub(crate) fn is_past_deadline(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    async fn attempt(&self, method: Method, request: AnyRequest) -> Result<Bytes, AttemptError> {
        let conn = self.connection().await.map_err(AttemptError::unconnected)?;
        let request_bytes = request.size();

        let call = async {
            self.check_size(request_bytes)?;
            let mut grpc = self.grpc(&conn);
            grpc.ready().await.map_err(|_| Status::from_error(Box::new(ConnectionClosed)))?;
            let path = PathAndQuery::from_static(method.path);
            grpc.unary(self.request(request)?, path, Codec).await
        };

        match within(self.deadline, call).await {
            Some(Ok(response)) => Ok(response.into_inner()),
            Some(Err(status)) => Err(self.attempt_error(status, conn, request_bytes)),
            None => Err(self.timeout_error(conn)),
        }
    }

    /// Starts a server-streaming call.
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    #[doc(hidden)]
    pub async fn server_stream<Q, R>(&self, method: Method, request: Q) -> Result<Stream<R>, Error>
    where
        Q: Message,
        R: Message,
    {
        let request: AnyRequest = Arc::new(request);
        let mut attempt = 0;
        let mut token_refreshes = 0;

        loop {
            let logins = self.token_source.logins();
            let requests = Box::pin(tokio_stream::once(request.clone()));
            let failed = match self.open(method, requests).await {
                Ok(stream) => return Ok(stream),
                Err(failed) => failed,
            };

            // As for unary calls, an attempt that obtained no connection is not retried.
            let had_no_effect = failed.unsent || self.is_retryable_rejection(&failed.status);
            let should_retry = had_no_effect && failed.conn.is_some() && attempt < ATTEMPTS_MAX;
            attempt += 1;

            // If the server rejected the token, retry with a new one. This has its own limit.
            let error = Error::from(failed);
            if token_refreshes < LOGINS_MAX && self.token_source.should_refresh(&error) {
                self.refresh_token_with_backoff(logins, token_refreshes).await?;
                token_refreshes += 1;
            } else if should_retry {
                self.back_off(attempt).await?;
            } else {
                return Err(error);
            }
        }
    }

    /// Starts a bidirectional streaming call.
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    #[doc(hidden)]
    pub async fn stream<Q, R>(
        &self,
        method: Method,
        requests: impl Items<Item = Q> + Send + 'static,
    ) -> Result<Stream<R>, Error>
    where
        Q: Message,
        R: Message,
    {
        let requests = requests.map(|request| Arc::new(request) as AnyRequest);
        self.open(method, Box::pin(requests)).await.map_err(Error::from)
    }

    async fn open<R>(
        &self,
        method: Method,
        requests: BoxStream<'static, AnyRequest>,
    ) -> Result<Stream<R>, AttemptError> {
        let conn = self.connection().await.map_err(AttemptError::unconnected)?;

        let call = self.start_stream(&conn, method, requests);
        match within(self.deadline, call).await {
            Some(Ok(response)) => {
                self.clear_failures();
                let failures = self.pool.config().failures.clone();
                Ok(Stream {
                    checked_body: response.extensions().get().cloned(),
                    message_max: self.pool.config().recv_bytes_max,
                    inner: response.into_inner(),
                    deadline: self.deadline,
                    conn,
                    failures,
                    strip_prefix: None,
                })
            }
            Some(Err(status)) => Err(self.attempt_error(status, conn, 0)),
            None => Err(self.timeout_error(conn)),
        }
    }

    /// Starts a streaming call on `conn`. The future is boxed, so that it is compiled only in this
    /// crate.
    fn start_stream(
        &self,
        conn: &Connection,
        method: Method,
        requests: BoxStream<'static, AnyRequest>,
    ) -> BoxFuture<'static, Result<Response<Streaming<Bytes>>, Status>> {
        let mut grpc = self.grpc(conn);
        let request = self.request(requests);
        let path = PathAndQuery::from_static(method.path);

        Box::pin(async move {
            grpc.ready().await.map_err(|_| Status::from_error(Box::new(ConnectionClosed)))?;
            grpc.streaming(request?, path, Codec).await
        })
    }

    fn attempt_error(
        &self,
        status: Status,
        conn: Arc<Connection>,
        request_bytes: usize,
    ) -> AttemptError {
        let unsent = is_unsent(&status);
        if !unsent && timed_out(&status, self.deadline) {
            return self.timeout_error(conn);
        }

        let (status, cause) = classify(status, &conn, request_bytes);
        self.record_failure_at(&conn, cause);
        AttemptError { status, conn: Some(conn), unsent, timed_out: false }
    }

    fn timeout_error(&self, conn: Arc<Connection>) -> AttemptError {
        self.record_failure_at(&conn, Cause::NoResponse);
        let status = Status::deadline_exceeded("context deadline exceeded");
        AttemptError { status, conn: Some(conn), unsent: false, timed_out: true }
    }

    /// Returns a connection to the next available endpoint, waiting for one if necessary.
    pub(crate) async fn connection(&self) -> Result<Arc<Connection>, Status> {
        // `connect_wait` applies only if it ends before the call's deadline.
        let wait_until = self.pool.config().connect_wait.map(|wait| Instant::now() + wait);
        if let Some(until) = wait_until
            && self.deadline.is_none_or(|deadline| until < deadline)
        {
            return self.pool.ready(Some(until)).await.map_err(|failure| {
                Status::unavailable(format!(
                    "last connection error: connection error: desc = \"{failure}\""
                ))
            });
        }

        self.pool.ready(self.deadline).await.map_err(|failure| match failure.as_str() {
            "" => Status::deadline_exceeded(
                "context deadline exceeded while waiting for connections to become ready",
            ),
            failure => Status::deadline_exceeded(format!(
                "latest balancer error: connection error: desc = \"{failure}\""
            )),
        })
    }

    fn grpc(&self, conn: &Connection) -> Grpc<CheckedChannel> {
        let config = self.pool.config();
        let channel =
            CheckedChannel { channel: conn.channel.clone(), admission: self.admission.clone() };
        Grpc::new(channel)
            .max_decoding_message_size(config.recv_bytes_max)
            .max_encoding_message_size(usize::MAX)
    }

    /// Builds a request with clientv3's metadata: API version, auth token, and whether a leader is
    /// required.
    fn request<T>(&self, message: T) -> Result<Request<T>, Status> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", MetadataValue::from_static(API_VERSION));

        if self.require_leader {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }

        if let Some(token) = self.token_source.token() {
            let token = token
                .parse()
                .map_err(|_| Status::invalid_argument("auth token is not a valid header value"))?;
            metadata.insert("token", token);
        }

        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }

        Ok(request)
    }

    fn check_size(&self, size: usize) -> Result<(), Status> {
        let max = self.pool.config().send_bytes_max;
        if size <= max {
            return Ok(());
        }

        Err(Status::resource_exhausted(format!(
            "trying to send message larger than max ({size} vs. {max})"
        )))
    }

    fn observe(
        &self,
        method: Method,
        attempt: usize,
        conn: Option<&Connection>,
        failure: Option<&Status>,
    ) {
        if let Some(observer) = &self.pool.config().observer {
            observer(&Attempt {
                target: self.pool.target(),
                peer: conn.map(|conn| (conn.peer.clone(), conn.local.clone())),
                method: method.path,
                attempt,
                error: failure.map(|status| rpc_text(status.code(), status.message())),
            });
        }
    }
}
