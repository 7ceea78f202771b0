//! Finds members that are connected but cannot serve, so that calls avoid them.
//!
//! A frozen process keeps its connections open, and a partitioned member even responds to pings.
//! A slow response proves neither, because the request may be expensive. A call that is slow, times
//! out or is dropped therefore starts a *probe*: a cheap request that needs a quorum.
//!
//! ```text
//! Trusted ─► Probing ─► Failing or Silent
//!    ▲          │              │
//!    └──────────┴──────────────┘ a probe succeeds
//! ```
//!
//! New calls use the healthiest member. Reads and watches leave a member that fails its probe, but
//! only for one that has just passed, because moving them would worsen an overload of all members.
//! A client with one endpoint has no choice, and never probes.

use crate::call::Metadata;
use crate::client::Client;
use crate::codec::{AnyRequest, Codec};
use crate::dial::Connection;
use crate::error::Error;
use crate::token::TokenSource;
use api::pb::etcdserverpb as pb;
use http::uri::PathAndQuery;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;

/// Time after which a probe is late, in addition to the time that connecting took.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(1);
/// Time after which a probe is abandoned. It exceeds the server's default request timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a successful probe is not repeated.
const PROBE_VALIDITY: Duration = Duration::from_secs(1);
/// Interval between the probes of a member that has an open call, such as a watch.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between the probes of a member that has failed one.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a call on an unhealthy member looks for a healthy one.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// Number of received bytes that show that a late probe is only queued behind other responses.
/// Pings and window updates are far smaller.
const TRANSFER_BYTES_MIN: u64 = 1 << 10;

/// What is known about the member behind a connection, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Nothing speaks against the member.
    Trusted,
    /// A probe is in progress.
    Probing,
    /// The member responds with errors, for example because it has no leader.
    Failing,
    /// The member does not respond.
    Silent,
}

impl Health {
    /// Returns whether the member has failed its last probe.
    pub fn is_bad(self) -> bool {
        self >= Health::Failing
    }
}

impl Connection {
    fn has_just_passed(&self) -> bool {
        let passed_at = *self.passed_at.lock();
        self.health() == Health::Trusted
            && passed_at.is_some_and(|at| at.elapsed() < PROBE_VALIDITY)
    }

    pub fn health(&self) -> Health {
        *self.health.borrow()
    }
}

impl Client {
    /// Probes the member behind `conn` in the background, unless it has just passed a probe.
    pub(crate) fn suspect(&self, conn: &Arc<Connection>) {
        if !conn.has_just_passed() {
            self.demote(conn, Health::Probing);
        }
    }

    /// Lowers the health of `conn`, and probes its member until it passes.
    pub(crate) fn demote(&self, conn: &Arc<Connection>, to: Health) {
        // A call can be dropped outside the runtime.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.pool.len() < 2 {
            return;
        }

        let mut was_trusted = false;
        conn.health.send_modify(|health| {
            was_trusted = *health == Health::Trusted;
            *health = to.max(*health);
        });

        // In every other state, the task is already running.
        if was_trusted {
            runtime.spawn(probe_until_healthy(Arc::downgrade(conn), self.token_source.clone()));
        }
    }

    /// Probes the member behind `conn` after `delay`, and then periodically. Completes once it has
    /// failed a probe and another member has passed one.
    pub(crate) async fn until_replaceable(&self, conn: &Arc<Connection>, delay: Duration) {
        sleep(delay).await;

        let mut changes = conn.health.subscribe();
        loop {
            self.suspect(conn);
            let _ = timeout(PROBE_INTERVAL, changes.wait_for(|health| health.is_bad())).await;

            while conn.health().is_bad() {
                for other in self.pool.connections() {
                    if other.has_just_passed() {
                        return;
                    }
                    self.suspect(&other);
                }
                sleep(SEARCH_INTERVAL).await;
            }
        }
    }
}

/// Starts a probe when dropped, unless the call has had a response.
pub struct SuspectOnDrop<'a> {
    pub client: &'a Client,
    pub conn: &'a Arc<Connection>,
}

impl SuspectOnDrop<'_> {
    pub fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for SuspectOnDrop<'_> {
    fn drop(&mut self) {
        self.client.suspect(self.conn);
    }
}

async fn probe_until_healthy(conn: Weak<Connection>, tokens: Arc<TokenSource>) {
    while let Some(conn) = conn.upgrade().filter(|conn| !conn.is_closed()) {
        let health = timeout(PROBE_TIMEOUT, probe(&conn, &tokens)).await.unwrap_or(Health::Silent);
        conn.health.send_replace(health);
        if health == Health::Trusted {
            return;
        }

        drop(conn);
        sleep(RETRY_INTERVAL).await;
    }
}

/// Sends one probe and returns its result. Marks the member as silent while the probe is late.
async fn probe(conn: &Connection, tokens: &TokenSource) -> Health {
    let delay_max = PROBE_DELAY_MAX + conn.dial_time;
    let sent_at = Instant::now();

    let mut response = pin!(list_members(conn, tokens));
    let result = loop {
        let received_before = conn.received_bytes();
        if let Ok(result) = timeout(delay_max, &mut response).await {
            break result;
        }

        if conn.received_bytes() - received_before < TRANSFER_BYTES_MIN {
            conn.health.send_replace(Health::Silent);
        }
    };

    // A member that rejects the credentials may still serve other callers.
    if let Err(error) = result
        && (error.is_transient() || error.is(&api::Error::NotSupportedForLearner))
    {
        return Health::Failing;
    }

    if sent_at.elapsed() <= delay_max {
        *conn.passed_at.lock() = Some(Instant::now());
    }
    Health::Trusted
}

/// Sends the cheapest linearizable request that needs no permission on any key.
async fn list_members(conn: &Connection, tokens: &TokenSource) -> Result<(), Error> {
    let message: AnyRequest = Arc::new(pb::MemberListRequest { linearizable: true });
    let metadata = Metadata { token: tokens.token(), require_leader: true, deadline: None };
    let path = PathAndQuery::from_static("/etcdserverpb.Cluster/MemberList");

    let mut grpc = Grpc::new(conn.channel.clone());
    grpc.ready().await.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
    grpc.unary(metadata.attach(message)?, path, Codec).await?;
    Ok(())
}
