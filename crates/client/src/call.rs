//! Call execution: the choice of a member, metadata, deadlines and safe retries.

use crate::admission::{CheckedBody, CheckedChannel};
use crate::cause::{Cause, Failures};
use crate::client::{Client, deadline_after};
use crate::codec::{AnyRequest, Codec, decode};
use crate::dial::{Connection, ConnectionClosed};
use crate::error::{Error, NO_CONNECTION, REQUEST_TOO_LARGE, rpc_text};
use crate::health::{Health, SuspectOnDrop};
use crate::namespace::Namespace;
use crate::pool::within;
use crate::status::{AttemptError, Ending, classify, is_unsent};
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
/// Time after which a call without a response causes a probe of its member. It doubles each time
/// that the call moves to another member, so that even a slow call finishes somewhere.
const PROBE_AFTER: Duration = Duration::from_millis(250);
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
    /// Whether that connection uses TLS.
    pub is_tls: bool,
    /// Path of the gRPC method ([`Method::path`]).
    pub method: &'static str,
    /// Number of earlier attempts of the same call.
    pub attempt: usize,
    /// The error in grpc-go's format, or `None` if the attempt is starting.
    pub error: Option<String>,
}

/// One call, over all of its attempts.
pub(crate) struct Call {
    method: Method,
    /// Whether the response is a stream. The observer does not see those.
    is_stream: bool,
    request_bytes: usize,
    probe_after: Duration,
    /// Whether a server may have applied an attempt that failed.
    is_in_doubt: bool,
    /// Whether such an attempt had no final response, so that it may be applied at any later time.
    pub may_apply_later: bool,
}

impl Call {
    pub fn new(method: Method) -> Call {
        Call {
            method,
            is_stream: false,
            request_bytes: 0,
            probe_after: PROBE_AFTER,
            is_in_doubt: false,
            may_apply_later: false,
        }
    }

    pub fn for_stream(method: Method) -> Call {
        Call { is_stream: true, ..Call::new(method) }
    }
}

/// A request that has been started on one connection. It is boxed, so that the transport is
/// compiled only in this crate.
pub(crate) type Pending<T> = BoxFuture<'static, Result<T, Status>>;
/// Starts one attempt of a call.
pub(crate) type Start<'a, T> = &'a (dyn Fn(&Route) -> Pending<T> + Sync);

/// The member that an attempt goes to.
pub(crate) struct Route {
    pub conn: Arc<Connection>,
    /// Whether the member must reject the attempt if it has no leader, so that another can be
    /// tried. Once all members have failed, an attempt waits at one of them instead.
    can_redirect: bool,
}

/// The metadata that clientv3 sends with each request.
pub(crate) struct Metadata {
    pub token: Option<String>,
    pub require_leader: bool,
    pub deadline: Option<Instant>,
}

impl Metadata {
    pub fn attach<T>(self, message: T) -> Result<Request<T>, Status> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", MetadataValue::from_static(API_VERSION));

        if self.require_leader {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }

        if let Some(token) = self.token {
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
}

/// A stream of response messages from the server.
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

impl<R> std::fmt::Debug for Stream<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream").field("peer", &self.conn.peer).finish_non_exhaustive()
    }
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
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is dropped, no message is lost.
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
                return Err(Error::TIMED_OUT);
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
    /// Sends a unary request and returns the response, retrying on another endpoint when that is
    /// safe. [`Config::request_timeout`](crate::Config) does not apply.
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    #[doc(hidden)]
    pub async fn unary<Q, R>(&self, method: Method, request: Q) -> Result<R, Error>
    where
        Q: Message,
        R: Message,
    {
        let response = self.call_unary(&mut Call::new(method), Arc::new(request)).await?;
        Ok(decode(response)?)
    }

    /// Like [`Client::unary`], but returns the encoded response. The future is boxed, so that it is
    /// compiled only in this crate.
    pub(crate) fn call_unary<'a>(
        &'a self,
        call: &'a mut Call,
        request: AnyRequest,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        let method = call.method;
        call.request_bytes = request.size();

        let start = move |route: &Route| self.start_unary(route, method, request.clone());
        Box::pin(async move { self.call(call, &start).await })
    }

    /// Starts a server-streaming call. The default timeout applies only to its start.
    pub(crate) async fn server_stream<R>(
        &self,
        method: Method,
        request: impl Message,
    ) -> Result<Stream<R>, Error> {
        let request: AnyRequest = Arc::new(request);
        let start = |route: &Route| {
            let requests = Box::pin(tokio_stream::once(request.clone()));
            let response = self.start_stream(route, method, requests);

            let conn = route.conn.clone();
            Box::pin(async move { Ok((response.await?, conn)) }) as Pending<_>
        };

        let mut call = Call::for_stream(method);
        let started = self.call(&mut call, &start);

        // With a deadline of its own, the call must see that expire in order to record the cause.
        let (response, conn) = match self.deadline {
            Some(_) => started.await?,
            None => self.for_one_request().until_deadline(started).await?,
        };
        Ok(self.wrap_stream(response, conn))
    }

    /// Starts a bidirectional streaming call, with one attempt.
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
        let route = Route { can_redirect: false, ..self.route().await? };
        let requests = requests.map(|request| Arc::new(request) as AnyRequest);
        self.open(&route, method, Box::pin(requests)).await
    }

    /// Starts a bidirectional streaming call on `route`.
    pub(crate) async fn open<R>(
        &self,
        route: &Route,
        method: Method,
        requests: BoxStream<'static, AnyRequest>,
    ) -> Result<Stream<R>, Error> {
        let conn = route.conn.clone();
        match within(self.deadline, self.start_stream(route, method, requests)).await {
            Some(Ok(response)) => {
                self.clear_failures();
                Ok(self.wrap_stream(response, conn))
            }
            Some(Err(status)) => Err(self.attempt_error(status, conn, 0).into()),
            None => Err(self.timeout_error(conn).into()),
        }
    }

    fn wrap_stream<R>(
        &self,
        response: Response<Streaming<Bytes>>,
        conn: Arc<Connection>,
    ) -> Stream<R> {
        Stream {
            checked_body: response.extensions().get().cloned(),
            message_max: self.pool.config().recv_bytes_max,
            inner: response.into_inner(),
            deadline: self.deadline,
            conn,
            failures: self.pool.config().failures.clone(),
            strip_prefix: None,
        }
    }

    /// Runs a call, and logs in again if its token is rejected.
    pub(crate) async fn call<T>(&self, call: &mut Call, start: Start<'_, T>) -> Result<T, Error> {
        let mut rejections = 0;
        loop {
            let logins = self.token_source.logins();
            match self.call_with_retries(call, start).await {
                Err(e) if rejections < LOGINS_MAX && self.token_source.should_refresh(&e) => {}
                outcome => return outcome,
            }

            let backoff = RETRY_BACKOFF * ((1 << rejections) - 1);
            within(self.deadline, tokio::time::sleep(backoff)).await;
            self.refresh_token(logins).await?;
            rejections += 1;
        }
    }

    /// Runs a call with the current token.
    pub(crate) async fn call_with_retries<T>(
        &self,
        call: &mut Call,
        start: Start<'_, T>,
    ) -> Result<T, Error> {
        let mut attempt = 0;
        loop {
            self.observe(call, attempt, None, None);
            let failed = match self.attempt(call, start).await {
                Ok(response) => {
                    self.clear_failures();
                    return Ok(response);
                }
                Err(failed) => failed,
            };
            self.observe(call, attempt, failed.conn.as_deref(), Some(&failed.status));
            attempt += 1;

            let should_retry = self.should_retry(call, &failed) && attempt < ATTEMPTS_MAX;
            let is_unsent = failed.ending == Ending::Unsent;
            let mut error = Error::from(failed);

            // A Go follower that has forwarded a promotion may time out waiting for another leader.
            if call.method.path.ends_with("/MemberPromote") && error.is(&api::Error::NoLeader) {
                error = Error::from_server_error(&api::Error::Timeout);
            }
            if !is_unsent && error.may_have_applied() {
                call.is_in_doubt = true;
                call.may_apply_later |= error.is_transient();
            }

            if should_retry {
                self.back_off(attempt).await;
            }
            if error.is_timeout() || self.is_past_deadline() {
                return Err(Error::DeadlineExceeded { was_sent: call.is_in_doubt });
            }
            if !should_retry {
                return Err(error);
            }
        }
    }

    fn should_retry(&self, call: &Call, failed: &AttemptError) -> bool {
        let is_unavailable = failed.status.code() == Code::Unavailable;
        match failed.ending {
            Ending::Redirected => true,
            Ending::TimedOut => false,
            // If there was no connection, the pool has already waited for all endpoints.
            Ending::Unsent => is_unavailable && failed.conn.is_some(),
            Ending::Failed => {
                let can_repeat = call.method.repeatable && !call.is_stream;
                (can_repeat && is_unavailable) || self.is_retryable_rejection(&failed.status)
            }
        }
    }

    /// Waits before the retry that follows `attempts` failures. As in clientv3, it sleeps only each
    /// time a majority of the endpoints has been tried.
    async fn back_off(&self, attempts: usize) {
        let majority = self.pool.len() / 2 + 1;
        if attempts.is_multiple_of(majority) {
            within(self.deadline, tokio::time::sleep(RETRY_BACKOFF)).await;
        }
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

    /// Returns whether `error` shows that the member of `route` has no leader, and that another
    /// should be tried. Later calls then avoid that member.
    pub(crate) fn redirect(&self, route: &Route, error: &Error) -> bool {
        let is_redirected = route.can_redirect && error.is(&api::Error::NoLeader);
        if is_redirected {
            self.demote(&route.conn, Health::Failing);
        }
        is_redirected
    }

    async fn attempt<T>(&self, call: &mut Call, start: Start<'_, T>) -> Result<T, AttemptError> {
        let route = self.route().await?;
        let conn = &route.conn;

        let suspect = SuspectOnDrop { client: self, conn };
        let replaceable = async {
            self.until_replaceable(conn, call.probe_after).await;

            // A write cannot be sent again, so its only chance is to keep waiting.
            if !call.method.repeatable {
                std::future::pending::<()>().await;
            }
        };
        let response = tokio::select! {
            biased;
            response = within(self.deadline, start(&route)) => response,
            () = replaceable => {
                call.probe_after = call.probe_after.saturating_mul(2);
                self.record_failure_at(conn, Cause::NoResponse);

                let status = Status::unavailable("the member does not respond; trying another");
                let conn = Some(conn.clone());
                return Err(AttemptError { status, conn, ending: Ending::Redirected });
            }
        };

        let mut failed = match response {
            Some(Ok(response)) => {
                suspect.disarm();
                return Ok(response);
            }
            Some(Err(status)) => self.attempt_error(status, conn.clone(), call.request_bytes),
            None => self.timeout_error(conn.clone()),
        };

        if self.redirect(&route, &Error::from(&failed.status)) {
            failed.ending = Ending::Redirected;
        }
        if !matches!(failed.status.code(), Code::Unavailable | Code::DeadlineExceeded) {
            suspect.disarm();
        }
        Err(failed)
    }

    pub(crate) fn start_unary(
        &self,
        route: &Route,
        method: Method,
        message: AnyRequest,
    ) -> Pending<Bytes> {
        let mut grpc = self.grpc(&route.conn);
        let request =
            self.check_size(message.size()).and_then(|()| self.metadata(route).attach(message));
        let path = PathAndQuery::from_static(method.path);

        Box::pin(async move {
            let request = request?;
            grpc.ready().await.map_err(|_| Status::from_error(Box::new(ConnectionClosed)))?;
            grpc.unary(request, path, Codec).await.map(Response::into_inner)
        })
    }

    pub(crate) fn start_stream(
        &self,
        route: &Route,
        method: Method,
        requests: BoxStream<'static, AnyRequest>,
    ) -> Pending<Response<Streaming<Bytes>>> {
        let mut grpc = self.grpc(&route.conn);
        let request = self.metadata(route).attach(requests);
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
        let ending = if is_unsent(&status) { Ending::Unsent } else { Ending::Failed };
        if ending == Ending::Failed && timed_out(&status, self.deadline) {
            return self.timeout_error(conn);
        }

        let (status, cause) = classify(status, &conn, request_bytes);
        self.record_failure_at(&conn, cause);
        AttemptError { status, conn: Some(conn), ending }
    }

    fn timeout_error(&self, conn: Arc<Connection>) -> AttemptError {
        self.record_failure_at(&conn, Cause::NoResponse);
        let status = Status::deadline_exceeded("context deadline exceeded");
        AttemptError { status, conn: Some(conn), ending: Ending::TimedOut }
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

    /// Chooses the member for an attempt.
    pub(crate) async fn route(&self) -> Result<Route, AttemptError> {
        let conn = self.connection().await.map_err(AttemptError::unconnected)?;
        let can_redirect = self.pool.len() > 1 && !conn.health().is_bad();
        Ok(Route { conn, can_redirect })
    }

    /// Returns a connection to the next available endpoint, waiting for one if necessary.
    pub(crate) async fn connection(&self) -> Result<Arc<Connection>, Status> {
        self.start_sync();

        // `connect_wait` applies only if it ends before the call's deadline.
        let wait_until = self.pool.config().connect_wait.map(deadline_after);
        if let Some(until) = wait_until
            && self.deadline.is_none_or(|deadline| until < deadline)
        {
            return self.pool.ready(Some(until)).await.map_err(|failure| {
                Status::unavailable(format!(
                    "{NO_CONNECTION}: connection error: desc = \"{failure}\""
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

    fn metadata(&self, route: &Route) -> Metadata {
        Metadata {
            token: self.token_source.token(),
            require_leader: self.require_leader || route.can_redirect,
            deadline: self.deadline,
        }
    }

    pub(crate) fn check_size(&self, size: usize) -> Result<(), Status> {
        let max = self.pool.config().send_bytes_max;
        if size <= max {
            return Ok(());
        }

        Err(Status::resource_exhausted(format!("{REQUEST_TOO_LARGE} ({size} vs. {max})")))
    }

    fn observe(
        &self,
        call: &Call,
        attempt: usize,
        conn: Option<&Connection>,
        failure: Option<&Status>,
    ) {
        if let Some(observer) = &self.pool.config().observer
            && !call.is_stream
        {
            observer(&Attempt {
                target: self.pool.target(),
                peer: conn.map(|conn| (conn.peer.clone(), conn.local.clone())),
                is_tls: conn.is_some_and(|conn| conn.is_tls),
                method: call.method.path,
                attempt,
                error: failure.map(|status| rpc_text(status.code(), status.message())),
            });
        }
    }
}
