//! Orders the contenders of this process that share a key.
//!
//! A contender's key consists of the lock's name and the session's lease. The server cannot tell
//! two contenders with one key apart, so only one of them may use it at a time.

use super::session::Session;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::OwnedMutexGuard;

/// The queues in use, by their keys as the cluster sees them. They belong to the process, because
/// several sessions can have one lease. The cluster ID is no part of the index, because a restore
/// changes it and keeps the leases.
static QUEUES: Mutex<BTreeMap<Bytes, Weak<LocalQueue>>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
pub struct LocalQueue {
    key: Bytes,
    /// Locked by whichever task may write or delete the key. It serves waiters in order.
    owner: Arc<tokio::sync::Mutex<()>>,
    /// The number of [claims](Claim).
    claims: AtomicUsize,
    /// Whether a task removes the key whenever a delayed request creates it.
    pub has_sweeper: AtomicBool,
}

/// The exclusive right of a task to write and delete the key.
pub type Permit = OwnedMutexGuard<()>;

/// Counts a caller that holds or awaits the lock, as opposed to a task that only releases it. The
/// caller and its task each have a clone, and the claim ends when either is dropped.
#[derive(Clone, Debug)]
pub struct Claim {
    queue: Arc<LocalQueue>,
    has_ended: Arc<AtomicBool>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        if !self.has_ended.swap(true, Ordering::SeqCst) {
            self.queue.claims.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl LocalQueue {
    pub fn of(session: &Session, key: &Bytes) -> Arc<LocalQueue> {
        let full_key = match &session.client.namespace {
            Some(namespace) => namespace.prefix_key(key),
            None => key.clone(),
        };

        let mut queues = QUEUES.lock();
        if let Some(queue) = queues.get(&full_key).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(LocalQueue {
            key: full_key.clone(),
            owner: Arc::default(),
            claims: AtomicUsize::new(0),
            has_sweeper: AtomicBool::new(false),
        });
        queues.insert(full_key, Arc::downgrade(&queue));
        queue
    }

    /// Adds a claim, and returns whether there is an earlier one.
    pub fn claim(self: &Arc<Self>) -> (Claim, bool) {
        let earlier_claims = self.claims.fetch_add(1, Ordering::SeqCst);
        (Claim { queue: self.clone(), has_ended: Arc::default() }, earlier_claims > 0)
    }

    /// Waits until all earlier users of the key have finished.
    pub async fn permit(&self) -> Permit {
        self.owner.clone().lock_owned().await
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        // A new queue may already have replaced this one.
        let mut queues = QUEUES.lock();
        if queues.get(&self.key).is_some_and(|queue| queue.strong_count() == 0) {
            queues.remove(&self.key);
        }
    }
}
