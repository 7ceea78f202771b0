//! Orders the contenders of this process that share a key.
//!
//! A contender's key consists of the lock's name and the session's lease. The server cannot tell
//! two contenders with one key apart, so only one of them may use it at a time.

use super::session::Session;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use tokio::sync::OwnedMutexGuard;

/// A cluster ID, and a key as the cluster sees it.
type QueueId = (u64, Bytes);

/// The queues in use. They belong to the process, because several sessions can have one lease.
static QUEUES: Mutex<BTreeMap<QueueId, Weak<LocalQueue>>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
pub struct LocalQueue {
    id: QueueId,
    /// Locked by whichever task may write or delete the key. It serves waiters in order.
    owner: Arc<tokio::sync::Mutex<()>>,
    /// Has one more reference for each [`Claim`].
    claims: Mutex<Arc<()>>,
    /// Whether a task removes the key whenever a delayed request creates it.
    pub has_sweeper: AtomicBool,
}

/// The exclusive right of a task to write and delete the key.
pub type Permit = OwnedMutexGuard<()>;

/// Counts a caller that holds or awaits the lock, as opposed to a task that only releases it. The
/// caller and its task each have a clone, and the claim ends when either is dropped.
#[derive(Clone, Debug)]
pub struct Claim(Arc<Mutex<Option<Arc<()>>>>);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

impl LocalQueue {
    pub fn of(session: &Session, key: &Bytes) -> Arc<LocalQueue> {
        let full_key = match &session.client.namespace {
            Some(namespace) => namespace.prefix_key(key),
            None => key.clone(),
        };
        let id = (session.renewals.header().cluster_id, full_key);

        let mut queues = QUEUES.lock();
        if let Some(queue) = queues.get(&id).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(LocalQueue {
            id: id.clone(),
            owner: Arc::default(),
            claims: Mutex::default(),
            has_sweeper: AtomicBool::new(false),
        });
        queues.insert(id, Arc::downgrade(&queue));
        queue
    }

    /// Adds a claim, and returns whether there is an earlier one.
    pub fn claim(&self) -> (Claim, bool) {
        let claims = self.claims.lock();
        let is_taken = Arc::strong_count(&claims) > 1;
        (Claim(Arc::new(Mutex::new(Some(claims.clone())))), is_taken)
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
        if queues.get(&self.id).is_some_and(|queue| queue.strong_count() == 0) {
            queues.remove(&self.id);
        }
    }
}
