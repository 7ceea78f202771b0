//! Lease renewal. A task renews the lease every third of its TTL.
//!
//! The holder tracks expiry locally, because a client that cannot reach the cluster gets no
//! notification. A lease does not expire for one TTL after its last acknowledged renewal was sent,
//! because the server starts counting later than that.
//!
//! Each renewal is a call with its own short stream. It therefore finds a healthy member like any
//! read, and holds one of the connection's limited streams only for a round trip.

use crate::call::{Call, Method, Pending, Route};
use crate::client::{Client, deadline_after};
use crate::codec::{AnyRequest, decode};
use crate::error::Error;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

const METHOD: Method = Method { path: "/etcdserverpb.Lease/LeaseKeepAlive", repeatable: true };
/// Delay before a failed renewal is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time that the server gets to close a renewal's stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A lease's latest grant or renewal.
#[derive(Clone, Debug)]
struct Renewal {
    response: pb::LeaseKeepAliveResponse,
    ttl: Duration,
    /// Earliest time at which the lease can expire.
    valid_until: Instant,
    /// The error that has ended the renewals, if any.
    error: Option<Error>,
}

impl Renewal {
    fn new(response: pb::LeaseKeepAliveResponse, sent_at: Instant) -> Renewal {
        let ttl = Duration::from_secs(response.ttl.try_into().unwrap_or(0));
        let valid_until = deadline_after(ttl.saturating_sub(sent_at.elapsed()));
        Renewal { response, ttl, valid_until, error: None }
    }

    /// Returns the time until the next renewal is due.
    fn due_in(&self) -> Duration {
        let remaining = self.valid_until.saturating_duration_since(Instant::now());
        remaining.saturating_sub(self.ttl / 3 * 2)
    }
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
    ///
    /// # Cancel safety
    /// If this method is dropped, the lease may or may not be renewed.
    pub async fn keep_alive_once(&self, lease: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        let client = self.for_one_request();
        let start = |route: &Route| client.start_renewal(route, lease);

        let attempts = async {
            loop {
                match client.call(&mut Call::for_stream(METHOD), &start).await {
                    Ok(response) => return Ok(decode(response)?),
                    Err(e) if e.is_transient() && !e.is_timeout() => sleep(RETRY_DELAY).await,
                    Err(e) => return Err(e),
                }
            }
        };
        client.until_deadline(attempts).await
    }

    fn start_renewal(&self, route: &Route, lease: i64) -> Pending<Bytes> {
        let (sender, requests) = mpsc::channel::<AnyRequest>(1);
        // Queuing the request cannot fail, because the channel is empty.
        let _ = sender.try_send(Arc::new(pb::LeaseKeepAliveRequest { id: lease }));
        let opened = self.start_stream(route, METHOD, Box::pin(ReceiverStream::new(requests)));

        Box::pin(async move {
            let mut responses = opened.await?.into_inner();
            let response = responses.message().await?;

            // Close the stream only now, because Go's gRPC proxy would drop the response. Do not
            // reset it, because Go etcd would count that as a failed request.
            drop(sender);
            tokio::spawn(async move { timeout(CLOSE_TIMEOUT, responses.message()).await });

            response.ok_or_else(|| Status::unavailable("the keepalive stream has ended"))
        })
    }

    async fn renew(&self, lease: i64) -> Result<Renewal, Error> {
        let sent_at = Instant::now();
        Ok(Renewal::new(self.keep_alive_once(lease).await?, sent_at))
    }

    /// Renews a lease now, and then in the background until the returned handle is dropped.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// let renewals = client.keep_alive(lease).await?;
    /// client.put("workers/1", "").lease(renewals.lease()).await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails with [`ServerError::LeaseNotFound`](crate::ServerError) if the lease does not exist,
    /// and otherwise like [`Client::keep_alive_once`].
    ///
    /// # Cancel safety
    /// If this method is dropped, the lease is renewed at most twice.
    pub async fn keep_alive(&self, lease: i64) -> Result<KeepAlive, Error> {
        let renewal = self.renew(lease).await?;
        self.keep_alive_after(renewal).await
    }

    /// Grants a lease of `ttl` seconds, and keeps it alive.
    pub(crate) async fn grant_and_keep_alive(&self, ttl: i64) -> Result<KeepAlive, Error> {
        // A repeated grant at worst leaves an unused lease, which expires.
        let sent_at = Instant::now();
        let granted = self.send_repeatable(pb::LeaseGrantRequest { ttl, id: 0 }).await?;

        let pb::LeaseGrantResponse { header, id, ttl, .. } = granted;
        let response = pb::LeaseKeepAliveResponse { header, id, ttl };
        self.keep_alive_after(Renewal::new(response, sent_at)).await
    }

    async fn keep_alive_after(&self, mut renewal: Renewal) -> Result<KeepAlive, Error> {
        // The request may have spent most of the TTL on waiting for a connection.
        if renewal.response.ttl > 0 && renewal.due_in().is_zero() {
            renewal = self.renew(renewal.response.id).await?;
        }
        if renewal.response.ttl <= 0 {
            return Err(Error::from_server_error(&api::Error::LeaseNotFound));
        }

        let (latest, mut renewals) = watch::channel(renewal);
        renewals.mark_changed();
        let task = tokio::spawn(renew_until_expired(self.without_deadline(), latest));
        Ok(KeepAlive { expiry: Expiry(renewals), task: task.abort_handle() })
    }
}

async fn renew_until_expired(client: Client, latest: watch::Sender<Renewal>) {
    loop {
        let last = latest.borrow().clone();
        sleep(last.due_in()).await;

        match timeout_at(last.valid_until, renew_with_retries(&client, &last)).await {
            Ok(Ok(renewal)) if renewal.response.ttl > 0 => {
                latest.send_modify(|last| *last = renewal)
            }
            // The lease is gone.
            Ok(Ok(_)) => return end(&latest, |last| last.valid_until = Instant::now()),
            Ok(Err(error)) => return end(&latest, |last| last.error = Some(error)),
            Err(_) => return,
        }
    }
}

/// Records why the renewals end, without announcing a new one.
fn end(latest: &watch::Sender<Renewal>, record: impl FnOnce(&mut Renewal)) {
    latest.send_if_modified(|last| {
        record(last);
        false
    });
}

/// Repeats a renewal after every error but a wrong password, because another member may succeed.
async fn renew_with_retries(client: &Client, last: &Renewal) -> Result<Renewal, Error> {
    loop {
        match client.with_timeout(last.ttl / 3).renew(last.response.id).await {
            Err(e) if e.is_timeout() => {}
            Err(e) if !e.is(&api::Error::AuthFailed) => sleep(RETRY_DELAY).await,
            outcome => return outcome,
        }
    }
}

/// Observes the renewals of a lease without keeping it alive.
#[derive(Clone, Debug)]
pub(crate) struct Expiry(watch::Receiver<Renewal>);

impl Expiry {
    pub fn valid_until(&self) -> Instant {
        self.0.borrow().valid_until
    }

    /// Completes when the lease is no longer renewed.
    pub async fn renewals_ended(&self) {
        let mut renewals = self.0.clone();
        while renewals.changed().await.is_ok() {}
    }

    /// Returns whether [`Expiry::renewals_ended`] would complete at once.
    pub fn have_renewals_ended(&self) -> bool {
        self.0.has_changed().is_err()
    }
}

/// Keeps a lease alive in the background. Dropping it lets the lease expire.
#[derive(Debug)]
#[must_use = "the lease is renewed only while this exists"]
pub struct KeepAlive {
    pub(crate) expiry: Expiry,
    task: AbortHandle,
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl KeepAlive {
    /// Returns the ID of the lease.
    pub fn lease(&self) -> i64 {
        self.expiry.0.borrow().response.id
    }

    /// Returns the header of the latest grant or renewal.
    pub(crate) fn header(&self) -> pb::ResponseHeader {
        self.expiry.0.borrow().response.header.unwrap_or_default()
    }

    /// Returns the earliest time at which the lease can expire, unless it is revoked.
    pub fn valid_until(&self) -> Instant {
        self.expiry.valid_until()
    }

    /// Returns the latest renewal that has not been returned yet, or waits for the next. Returns
    /// `None` once the lease has [expired](Self::expired). Renewals do not depend on this method.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// let mut renewals = client.keep_alive(lease).await?;
    /// assert_eq!(renewals.next().await?.unwrap().ttl, 60);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the renewals have ended because the client's password is no longer valid.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Error> {
        let renewals = &mut self.expiry.0;
        let is_renewed = renewals.changed().await.is_ok();

        let latest = renewals.borrow_and_update();
        match is_renewed {
            true => Ok(Some(latest.response)),
            false => latest.error.clone().map_or(Ok(None), Err),
        }
    }

    /// Completes when the lease is gone, or may have expired because it could not be renewed.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn expired(&self) {
        self.expiry.renewals_ended().await;
    }

    /// Stops the renewals, and waits until every observer can see that.
    pub(crate) async fn stop(&self) {
        self.task.abort();
        self.expired().await;
    }
}
