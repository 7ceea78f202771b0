//! Sends the keepalives that a follower forwards to its leader in batches.
//!
//! A batch takes all keepalives that wait when one of a few connections becomes free, so their rate
//! does not depend on the round trip. A Go leader gets one request for each keepalive instead.

use super::forward::Sender;
use api::pb::etcdserverpb as pb;
use api::{LeaseId, MemberId};
use member::{ForwardAttempt, Response};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

/// Maximum number of batches in flight to one leader.
const BATCHES_MAX: usize = 16;
/// Time after which a leader that has refused a batch is asked again, because it may be upgraded.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A keepalive's attempt, and the lease that it renews.
type Renewal = (ForwardAttempt, LeaseId);

/// The queue of keepalives for one leader. Dropping it ends its task once the queue is empty.
pub struct Renewals {
    pub leader: MemberId,
    queue: mpsc::UnboundedSender<Renewal>,
}

impl Renewals {
    /// Starts a task on the current runtime.
    pub fn start(sender: Sender, leader: MemberId) -> Renewals {
        let (queue, waiting) = mpsc::unbounded_channel();
        tokio::spawn(run(sender, waiting));
        Renewals { leader, queue }
    }

    /// Queues a keepalive. The member bounds their number.
    pub fn push(&self, attempt: ForwardAttempt, lease: LeaseId) {
        // Sending cannot fail, because the task runs as long as this handle exists.
        let _ = self.queue.send((attempt, lease));
    }
}

async fn run(sender: Sender, mut waiting: mpsc::UnboundedReceiver<Renewal>) {
    let slots = Arc::new(Semaphore::new(BATCHES_MAX));
    let refused_until = Arc::new(parking_lot::Mutex::new(Instant::now()));

    while let Ok(slot) = slots.clone().acquire_owned().await {
        let mut batch = Vec::new();
        if waiting.recv_many(&mut batch, rafthttp::RENEWALS_MAX).await == 0 {
            return;
        }

        let sender = sender.clone();
        let refused_until = refused_until.clone();
        tokio::spawn(async move {
            if Instant::now() >= *refused_until.lock() {
                if send_batch(&sender, &batch).await {
                    return;
                }
                *refused_until.lock() = Instant::now() + RECHECK_INTERVAL;
            }

            let _freed = slot;
            for (attempt, _) in batch {
                tokio::spawn(sender.clone().forward(attempt));
            }
        });
    }
}

/// Sends a batch that is not empty, and reports the result of each attempt. Returns `false` and
/// reports nothing if the leader takes no batches.
async fn send_batch(sender: &Sender, batch: &[Renewal]) -> bool {
    let (first, _) = &batch[0];
    let client = sender.client.with_timeout(Duration::from_millis(first.timeout_ms));
    let leases: Vec<LeaseId> = batch.iter().map(|(_, lease)| *lease).collect();
    let header = Some(sender.shared.applied.load().header());

    let mut ttls = vec![None; batch.len()];
    for url in sender.peer_urls(first.leader) {
        match rafthttp::renew_leases(&client, &url, &leases).await {
            Ok(Some(results)) => {
                ttls = results;
                break;
            }
            Ok(None) => return false,
            Err(error) => tracing::debug!(%error, "failed to forward keepalives; retrying"),
        }
    }

    for ((attempt, lease), ttl) in batch.iter().zip(ttls) {
        let response = ttl.map(|ttl| pb::LeaseKeepAliveResponse { header, id: lease.0, ttl });
        sender.report(attempt, response.map(|response| Ok(Response::LeaseKeepAlive(response))));
    }
    true
}
