//! Lease keep-alive. Sends a renewal every third of the TTL on one stream, and reopens the stream
//! if it breaks or stalls.
//!
//! The holder tracks expiry locally, because a client that cannot reach the cluster gets no
//! notification. A lease does not expire for one TTL after its last acknowledged renewal was sent,
//! because the server starts counting later than that.

use crate::call::{Client, Method, Stream};
use crate::error::Error;
use crate::pool::within;
use api::pb::etcdserverpb as pb;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

const METHOD: Method = Method { path: "/etcdserverpb.Lease/LeaseKeepAlive", repeatable: true };
/// Delay before reopening a broken stream (clientv3's `retryConnWait`).
const RECONNECT_WAIT: Duration = Duration::from_millis(500);
/// Time allowed for the first keep-alive response, on top of the dial timeout, while the TTL is
/// unknown (clientv3's `firstKeepAliveTimeout`).
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether a lease renewal that failed with `e` may succeed on a new stream, possibly to
/// another member. gRPC code `Unknown` counts, because the server returns `not a primary lessor`
/// with that code.
fn is_transient(client: &Client, e: &Error) -> bool {
    client.can_avoid_learner(e)
        || matches!(
            e.code(),
            Some(Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled)
        )
}

impl Client {
    /// Renews a lease once. The response has a TTL of 0 if the lease does not exist.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// assert_eq!(client.keep_alive_once(lease).await?.ttl, 60);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    pub async fn keep_alive_once(&self, lease: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.until_deadline(self.renew_with_retries(lease)).await
    }

    async fn renew_with_retries(&self, lease: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        loop {
            let request = pb::LeaseKeepAliveRequest { id: lease };
            let outcome = async {
                let mut stream =
                    self.server_stream::<_, pb::LeaseKeepAliveResponse>(METHOD, request).await?;
                stream.next().await
            };

            match outcome.await {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => {}
                Err(e) if !is_transient(self, &e) => return Err(e),
                Err(_) => {}
            }

            tokio::time::sleep(RECONNECT_WAIT).await;
        }
    }

    /// Returns a handle that renews the lease for as long as the caller keeps calling
    /// `KeepAlive::next`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// let mut renewals = client.keep_alive(lease);
    /// tokio::spawn(async move { while let Ok(Some(_)) = renewals.next().await {} });
    /// # Ok(()) });
    /// ```
    pub fn keep_alive(&self, lease: i64) -> KeepAlive {
        let timeout = self.dial_timeout() + FIRST_RESPONSE_TIMEOUT;
        let logins = self.token_source.logins();
        KeepAlive {
            client: self.clone(),
            lease,
            stream: None,
            next_renewal: None,
            timeout,
            valid_until: None,
            logins,
        }
    }

    /// Like `keep_alive`, for a lease known to be valid until `valid_until`, which is one TTL after
    /// the grant request was sent.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let valid_until = tokio::time::Instant::now() + std::time::Duration::from_secs(60);
    /// let lease = client.lease_grant(60).await?.id;
    /// assert!(client.keep_alive_from(lease, valid_until).next().await?.is_some());
    /// # Ok(()) });
    /// ```
    pub fn keep_alive_from(&self, lease: i64, valid_until: Instant) -> KeepAlive {
        let timeout = valid_until.saturating_duration_since(Instant::now()) / 3;
        KeepAlive { timeout, valid_until: Some(valid_until), ..self.keep_alive(lease) }
    }
}

/// Renews one lease periodically while it is polled.
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    lease: i64,
    stream: Option<(mpsc::Sender<pb::LeaseKeepAliveRequest>, Stream<pb::LeaseKeepAliveResponse>)>,
    /// When the next renewal is due.
    next_renewal: Option<Instant>,
    /// Time to wait for a response before trying a new stream, possibly to another member.
    timeout: Duration,
    /// Earliest time at which the lease can expire.
    valid_until: Option<Instant>,
    /// Number of logins that the client had made when the stream was opened. If the stream's auth
    /// token is rejected, a higher count shows that another task has already replaced the token.
    logins: u64,
}

impl KeepAlive {
    /// Waits until the next renewal is due, renews the lease and returns the response. Returns
    /// `None` if the lease is gone, or may have expired because no member responded within its TTL.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// client.lease_revoke(lease).await?;
    /// assert_eq!(client.keep_alive(lease).next().await?, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The first renewal fails on any non-transient server error. Later renewals fail only if the
    /// password is rejected or the client's deadline expires.
    pub async fn next(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Error> {
        if let Some(due) = self.next_renewal {
            tokio::time::sleep_until(due).await;
        }

        loop {
            let sent = Instant::now();
            if self.valid_until.is_some_and(|until| until <= sent) {
                return Ok(None);
            }

            let deadline = self.clamp_to_expiry(sent + self.timeout);
            let Some(outcome) = within(Some(deadline), self.renew()).await else {
                // The attempt timed out, so retry without further delay.
                continue;
            };

            match outcome {
                // The lease is gone.
                Ok(Some(response)) if response.ttl <= 0 => return Ok(None),
                Ok(Some(response)) => {
                    let ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    self.timeout = ttl / 3;
                    self.next_renewal = Some(Instant::now() + ttl / 3);
                    self.valid_until = Some(sent + ttl);
                    return Ok(Some(response));
                }
                Err(e) if self.should_give_up(&e) => return Err(e),
                // The member is unreachable or the stream ended. Retry after a delay.
                Ok(None) | Err(_) => {}
            }

            let retry_at = self.clamp_to_expiry(Instant::now() + RECONNECT_WAIT);
            tokio::time::sleep_until(retry_at).await;
        }
    }

    /// Returns whether a renewal that failed with `e` must not be retried.
    ///
    /// A non-transient error ends the renewals only if the lease's expiry is unknown or no member
    /// could succeed. Otherwise they are retried while the lease is valid, as in clientv3, because
    /// the failing member may be a learner and another may renew the lease.
    fn should_give_up(&self, e: &Error) -> bool {
        !is_transient(&self.client, e) && (self.valid_until.is_none() || self.is_final(e))
    }

    /// Returns whether a retry on any member would fail in the same way.
    fn is_final(&self, e: &Error) -> bool {
        self.client.is_past_deadline() || e.is(&api::Error::AuthFailed)
    }

    fn clamp_to_expiry(&self, at: Instant) -> Instant {
        self.valid_until.map_or(at, |until| until.min(at))
    }

    /// Returns the earliest time at which the lease can expire, or `None` if its TTL is not known
    /// yet.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// let mut renewals = client.keep_alive(lease);
    /// renewals.next().await?;
    /// assert!(renewals.valid_until().is_some());
    /// # Ok(()) });
    /// ```
    pub fn valid_until(&self) -> Option<Instant> {
        self.valid_until
    }

    /// Renews the lease, or refreshes the token if the server rejected it. Returns `None` if a new
    /// stream is needed.
    async fn renew(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Error> {
        match self.send_renewal().await {
            Err(e) if self.client.token_source.should_refresh(&e) => {
                self.client.refresh_token(self.logins).await.map(|()| None)
            }
            outcome => outcome,
        }
    }

    async fn send_renewal(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Error> {
        let request = pb::LeaseKeepAliveRequest { id: self.lease };

        // Take the stream and put it back only after the response, so that a late response is never
        // attributed to the next renewal.
        let (sender, mut stream) = match self.stream.take() {
            Some((sender, stream)) => match sender.send(request).await {
                Ok(()) => (sender, stream),
                Err(_) => return Ok(None),
            },
            None => {
                let (sender, receiver) = mpsc::channel(1);
                // Queuing the first request cannot fail, because the channel is empty.
                let _ = sender.try_send(request);

                self.logins = self.client.token_source.logins();
                let stream = self.client.stream(METHOD, ReceiverStream::new(receiver)).await?;
                (sender, stream)
            }
        };

        let response = stream.next().await?;
        if response.is_some() {
            self.stream = Some((sender, stream));
        }
        Ok(response)
    }
}
