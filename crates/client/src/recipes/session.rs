//! A lease that ties locks and leaderships to the life of a process.

use crate::client::Client;
use crate::error::Error;
use crate::lease::KeepAlive;
use api::pb::etcdserverpb as pb;
use std::sync::Arc;
use tokio::time::Instant;

/// Default session TTL, in seconds (clientv3's `defaultSessionTTL`).
const SESSION_TTL: i64 = 60;

/// Returns the requested session TTL, or the default if it is not positive.
pub(crate) fn session_ttl(requested: i64) -> i64 {
    if requested > 0 { requested } else { SESSION_TTL }
}

/// A lease that is renewed in the background.
///
/// The renewals continue while any clone of the session exists, including those in its locks,
/// elections and guards. The lease then expires within one TTL. [`Session::close`] revokes it
/// immediately.
///
/// The renewals are a tokio task. Code that blocks all threads of the runtime for two thirds of the
/// TTL therefore loses the session.
#[derive(Clone, Debug)]
#[must_use = "the lease is renewed only while the session exists"]
pub struct Session {
    /// The session's client, without the deadline that it may have had.
    pub(super) client: Client,
    pub(super) renewals: Arc<KeepAlive>,
}

impl Session {
    /// Creates a session with a lease of `ttl` seconds, or 60 seconds if `ttl` is not positive. A
    /// deadline of `client` applies only to this call.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// let session = Session::new(&client, 60).await?;
    /// client.put("workers/1", "").lease(session.lease()).await?;
    /// session.close().await?;
    /// assert_eq!(client.get("workers/1").await?.count, 0);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or the deadline expires.
    ///
    /// # Cancel safety
    /// If this method is dropped, it may leave an unused lease, which expires after `ttl`.
    pub async fn new(client: &Client, ttl: i64) -> Result<Session, Error> {
        let renewals = client.grant_and_keep_alive(session_ttl(ttl)).await?;
        Ok(Session { client: client.without_deadline(), renewals: Arc::new(renewals) })
    }

    /// Creates a session on an existing lease (clientv3's `WithLease`).
    ///
    /// The session takes over the lease's keys in locks and elections, so a restarted process gets
    /// back what it held, with the same fencing token.
    ///
    /// Give a lease to another process only after its sessions in this one have ended. Otherwise
    /// both could hold its locks.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// let lease = client.lease_grant(60).await?.id;
    /// assert_eq!(Session::with_lease(&client, lease).await?.lease(), lease);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::keep_alive`].
    ///
    /// # Cancel safety
    /// If this method is dropped, the lease is not kept alive.
    pub async fn with_lease(client: &Client, lease: i64) -> Result<Session, Error> {
        let renewals = client.keep_alive(lease).await?;
        Ok(Session { client: client.without_deadline(), renewals: Arc::new(renewals) })
    }

    /// Returns the ID of the session's lease.
    pub fn lease(&self) -> i64 {
        self.renewals.lease()
    }

    /// Returns the earliest time at which the lease can expire, based on its last renewal.
    pub fn valid_until(&self) -> Instant {
        self.renewals.valid_until()
    }

    /// Completes when the session is closed, a renewal finds that its lease is gone, or the lease
    /// may have expired because the cluster was unreachable for a whole TTL. The session never
    /// recovers from that.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::*;
    /// # let session = Session::new(&client, 60).await?;
    /// session.close().await?;
    /// session.expired().await;
    /// # Ok(()) });
    /// ```
    ///
    /// # Cancel safety
    /// This method is cancel safe. The renewals do not depend on it.
    pub async fn expired(&self) {
        self.renewals.expired().await;
    }

    /// Ends the session and revokes its lease, which releases all of its locks and leaderships.
    /// Their guards report the loss first. Succeeds if the lease is already gone.
    ///
    /// # Errors
    /// Fails if the server returns an error or the request times out. The lease then expires.
    ///
    /// # Cancel safety
    /// Once this method has been polled, the session has ended. If it is dropped, the lease may
    /// remain until it expires.
    pub async fn close(&self) -> Result<(), Error> {
        self.renewals.stop().await;

        match self.client.send_repeatable(pb::LeaseRevokeRequest { id: self.lease() }).await {
            Err(e) if !e.is(&api::Error::LeaseNotFound) => Err(e),
            _ => Ok(()),
        }
    }
}
