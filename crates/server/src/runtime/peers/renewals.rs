//! Sends the lease requests that a follower forwards to one leader.
//!
//! Keepalives travel in batches, so their rate does not depend on the round trip. Lookups, and
//! keepalives for a Go leader, take a connection each.

use super::forward::Sender;
use crate::runtime::process::parallelism::Parallelism;
use api::pb::etcdserverpb as pb;
use api::{LeaseId, MemberId};
use member::{ForwardAttempt, Request, Response};
use rafthttp::Renewals;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Number of batches in flight from which the next one waits until one of them has ended.
const EAGER_BATCHES: usize = 16;
/// Longest such wait, so that keepalives still reach a leader that waits for its quorum.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Time after which a leader that takes no batches is asked again. A proxy may have failed once.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A keepalive's attempt, and the lease that it renews.
type Renewal = (ForwardAttempt, LeaseId);
/// An attempt that needs its own connection, and the time at which it began to wait for one.
type Single = (ForwardAttempt, Instant);

/// The lease requests for one leader. Dropping it abandons them, and closes their connections.
pub struct LeaseRequests {
    pub leader: MemberId,
    renewals: UnboundedSender<Renewal>,
    singles: UnboundedSender<Single>,
    _tasks: JoinSet<()>,
}

impl LeaseRequests {
    /// Starts tasks on the current runtime.
    pub fn start(mut sender: Sender, leader: MemberId) -> LeaseRequests {
        sender.client = sender.client.with_new_pool();
        let (renewals, waiting_renewals) = unbounded_channel();
        let (singles, waiting_singles) = unbounded_channel();

        let mut tasks = JoinSet::new();
        tasks.spawn(send_in_batches(sender.clone(), waiting_renewals, singles.clone()));
        tasks.spawn(send_singly(sender, waiting_singles));
        LeaseRequests { leader, renewals, singles, _tasks: tasks }
    }

    /// Queues a request. The member bounds their number.
    pub fn push(&self, attempt: ForwardAttempt) {
        // Sending cannot fail, because the tasks run as long as this handle exists.
        if let Request::LeaseKeepAlive(r) = attempt.request {
            let _ = self.renewals.send((attempt, LeaseId(r.id)));
        } else {
            let _ = self.singles.send((attempt, Instant::now()));
        }
    }
}

async fn send_singly(sender: Sender, mut waiting: UnboundedReceiver<Single>) {
    let connections = Parallelism::detect().forwards;
    let mut running = JoinSet::new();

    while let Some((attempt, since)) = waiting.recv().await {
        if running.len() >= connections {
            running.join_next().await;
        }

        // The member knows whether the client still waits.
        if since.elapsed() >= Duration::from_millis(attempt.timeout_ms) {
            sender.report(&attempt, None);
        } else {
            running.spawn(sender.clone().forward(attempt));
        }
    }
}

async fn send_in_batches(
    sender: Sender,
    mut waiting: UnboundedReceiver<Renewal>,
    singles: UnboundedSender<Single>,
) {
    let unsupported_until = Arc::new(parking_lot::Mutex::new(Instant::now()));
    let mut running = JoinSet::new();
    let mut batch = Vec::new();

    while waiting.recv_many(&mut batch, rafthttp::RENEWALS_MAX).await > 0 {
        let batch = std::mem::take(&mut batch);
        let sender = sender.clone();
        let singles = singles.clone();
        let unsupported_until = unsupported_until.clone();
        running.spawn(async move {
            if Instant::now() >= *unsupported_until.lock() {
                if send_batch(&sender, &batch).await == Renewals::Served {
                    return;
                }
                *unsupported_until.lock() = Instant::now() + RECHECK_INTERVAL;
            }

            for (attempt, _) in batch {
                let _ = singles.send((attempt, Instant::now()));
            }
        });

        while running.try_join_next().is_some() {}
        if running.len() >= EAGER_BATCHES {
            let _ = tokio::time::timeout(BATCH_DELAY, running.join_next()).await;
        }
    }
}

/// Sends a batch that is not empty, and reports the result of each attempt, unless the leader takes
/// no batches.
async fn send_batch(sender: &Sender, batch: &[Renewal]) -> Renewals {
    let (first, _) = &batch[0];
    let client = sender.client.with_timeout(Duration::from_millis(first.timeout_ms));
    let leases: Vec<LeaseId> = batch.iter().map(|(_, lease)| *lease).collect();
    let header = Some(sender.cluster.applied.load().header());

    let mut unreported: Vec<Option<&Renewal>> = batch.iter().map(Some).collect();
    let mut on_result = |position: usize, ttl: i64| {
        if let Some((attempt, lease)) = unreported[position].take() {
            let response = pb::LeaseKeepAliveResponse { header, id: lease.0, ttl };
            sender.report(attempt, Some(Ok(Response::LeaseKeepAlive(response))));
        }
    };

    for url in sender.peer_urls(first.leader) {
        match rafthttp::renew_leases(&client, &url, &leases, &mut on_result).await {
            Ok(Renewals::Served) => break,
            Ok(Renewals::Unsupported) => return Renewals::Unsupported,
            Err(error) => tracing::debug!(%error, "failed to forward keepalives; retrying"),
        }
    }

    for (attempt, _) in unreported.into_iter().flatten() {
        sender.report(attempt, None);
    }
    Renewals::Served
}
