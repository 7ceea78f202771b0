//! Tracks the idle connections of the peer port. At the connection limit, the longest idle
//! connection is closed, so that clients that merely connect or occasionally poll `/version` cannot
//! lock out members.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// The idle connections of a listener, ordered from the longest idle.
#[derive(Clone, Default)]
pub(crate) struct IdleConnections(Arc<Mutex<IdleQueue>>);

#[derive(Default)]
struct IdleQueue {
    next: u64,
    connections: BTreeMap<u64, Arc<Notify>>,
}

/// Tracks whether one connection is idle.
pub(crate) struct TrackedConnection {
    idle: IdleConnections,
    /// The connection's key in the idle queue.
    sequence: AtomicU64,
    evicted: Arc<Notify>,
}

/// A guard that keeps a connection out of the idle queue while a request is being served.
pub(crate) struct BusyGuard(Arc<TrackedConnection>);

impl IdleConnections {
    /// Registers a new, idle connection. The caller must close it when the returned `Notify` fires.
    pub fn register(&self) -> (Arc<TrackedConnection>, Arc<Notify>) {
        let evicted = Arc::<Notify>::default();
        let conn = TrackedConnection {
            idle: self.clone(),
            sequence: AtomicU64::new(0),
            evicted: evicted.clone(),
        };

        conn.mark_idle();
        (Arc::new(conn), evicted)
    }

    pub fn evict_oldest(&self) {
        if let Some((_, oldest)) = self.0.lock().connections.pop_first() {
            oldest.notify_one();
        }
    }
}

impl TrackedConnection {
    pub fn mark_busy(self: &Arc<TrackedConnection>) -> BusyGuard {
        self.dequeue();
        BusyGuard(self.clone())
    }

    fn mark_idle(&self) {
        let mut queue = self.idle.0.lock();
        queue.next += 1;
        let sequence = queue.next;

        self.sequence.store(sequence, Ordering::Relaxed);
        queue.connections.insert(sequence, self.evicted.clone());
    }

    fn dequeue(&self) {
        let mut queue = self.idle.0.lock();
        let sequence = self.sequence.load(Ordering::Relaxed);
        queue.connections.remove(&sequence);
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.mark_idle();
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        self.dequeue();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn longest_idle_connection_is_evicted_first() {
        let idle = IdleConnections::default();
        let [a, b, c] = [(); 3].map(|()| idle.register());
        let is_evicted = async |evicted: &Notify| {
            tokio::select! {
                biased;
                () = evicted.notified() => true,
                () = std::future::ready(()) => false,
            }
        };

        let busy = a.0.mark_busy();
        idle.evict_oldest();
        assert!(
            is_evicted(&b.1).await && !is_evicted(&a.1).await,
            "a busy connection must not be evicted"
        );

        drop(busy);
        idle.evict_oldest();
        assert!(
            is_evicted(&c.1).await,
            "the connection that became idle last must be evicted last"
        );

        idle.evict_oldest();
        assert!(is_evicted(&a.1).await);

        drop((a, b, c));
        assert!(idle.0.lock().connections.is_empty());
    }
}
