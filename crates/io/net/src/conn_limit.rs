//! Limits the connections of a listener, so that they cannot use up the file descriptors.
//!
//! A connection is *idle* until it has sent a complete request. An HTTP/1 connection is also idle
//! between two requests. At the limit, a new connection takes the place of the one that has been
//! idle for longest, so unfinished requests cannot lock other clients out. If none is idle, the
//! new connection waits.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

/// Interval at which a waiting connection looks for an idle one.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The ticket of a connection that is not idle.
const BUSY: u64 = 0;

/// The connection limit of a listener. Each listener has a few reserved permits, so that it stays
/// reachable when other listeners exhaust the shared pool.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    reserved: Arc<Semaphore>,
    shared: Arc<Semaphore>,
    idle: Arc<Mutex<IdleConnections>>,
}

/// The idle connections of all listeners that share a limit.
#[derive(Debug, Default)]
struct IdleConnections {
    last_ticket: u64,
    /// Each connection with the time at which it became idle, oldest first.
    by_ticket: BTreeMap<u64, (Instant, Weak<Activity>)>,
}

/// The right to keep one connection open.
#[derive(Debug)]
pub struct Slot {
    /// Frees the slot when it is dropped.
    pub permit: OwnedSemaphorePermit,
    pub activity: Arc<Activity>,
}

/// Whether a connection is idle. The default value belongs to no limit.
#[derive(Debug, Default)]
pub struct Activity {
    idle: Arc<Mutex<IdleConnections>>,
    /// Its key in [`IdleConnections`], or [`BUSY`].
    ticket: AtomicU64,
    task: OnceLock<AbortHandle>,
}

impl ConnectionLimit {
    /// Creates a limit of `count` connections for a single listener.
    pub fn new(count: usize) -> ConnectionLimit {
        ConnectionLimit {
            reserved: Arc::new(Semaphore::new(count)),
            shared: Arc::new(Semaphore::new(0)),
            idle: Arc::default(),
        }
    }

    /// Creates one limit for each of `listeners` listeners. They allow `count` connections in
    /// total, but at least one each.
    pub fn shared(count: usize, listeners: usize) -> impl Iterator<Item = ConnectionLimit> {
        const RESERVED_MAX: usize = 8;
        let reserved = (count / listeners.max(1)).clamp(1, RESERVED_MAX);
        let shared = Arc::new(Semaphore::new(count.saturating_sub(reserved * listeners)));
        let idle = Arc::<Mutex<IdleConnections>>::default();

        (0..listeners).map(move |_| ConnectionLimit {
            reserved: Arc::new(Semaphore::new(reserved)),
            shared: shared.clone(),
            idle: idle.clone(),
        })
    }

    /// Returns whether a new connection would have to wait, or to replace an idle one.
    pub fn is_reached(&self) -> bool {
        self.reserved.available_permits() + self.shared.available_permits() == 0
    }

    /// Waits for the slot of a connection that has been accepted. At the limit, this closes the
    /// longest idle connection, once that has been idle for `grace`.
    pub async fn acquire(&self, grace: Duration) -> Slot {
        let permit = loop {
            if self.is_reached() {
                self.close_oldest_idle(grace);
            }
            if let Ok(permit) = timeout(RETRY_INTERVAL, self.next_permit()).await {
                break permit;
            }
        };

        let ticket = AtomicU64::new(BUSY);
        let activity =
            Arc::new(Activity { idle: self.idle.clone(), ticket, task: OnceLock::new() });
        Slot { permit, activity }
    }

    async fn next_permit(&self) -> OwnedSemaphorePermit {
        let permit = tokio::select! {
            biased;
            permit = self.reserved.clone().acquire_owned() => permit,
            permit = self.shared.clone().acquire_owned() => permit,
        };
        permit.expect("the semaphores are never closed")
    }

    fn close_oldest_idle(&self, grace: Duration) {
        let mut idle = self.idle.lock();
        let Some(oldest) = idle.by_ticket.first_entry() else { return };
        let (since, _) = oldest.get();
        if since.elapsed() < grace {
            return;
        }

        // Dropping an `Activity` takes the lock.
        let (_, activity) = oldest.remove();
        drop(idle);

        let Some(activity) = activity.upgrade() else { return };
        let Some(task) = activity.task.get() else { return };
        task.abort();
    }
}

impl Activity {
    /// Runs `connection` in a task that is aborted if the connection is closed for being idle.
    pub fn spawn(self: Arc<Self>, connection: impl Future<Output = ()> + Send + 'static) {
        self.set_idle();

        let task = tokio::spawn(connection);
        self.task.get_or_init(|| task.abort_handle());
    }

    /// Records that the connection waits for a request.
    pub fn set_idle(self: &Arc<Self>) {
        let mut idle = self.idle.lock();
        idle.last_ticket += 1;
        let ticket = idle.last_ticket;

        let previous = self.ticket.swap(ticket, Ordering::Relaxed);
        idle.by_ticket.remove(&previous);
        idle.by_ticket.insert(ticket, (Instant::now(), Arc::downgrade(self)));
    }

    /// Records that a request has arrived. It takes no lock if the connection is already busy.
    pub fn set_busy(&self) {
        if self.ticket.load(Ordering::Relaxed) != BUSY {
            let ticket = self.ticket.swap(BUSY, Ordering::Relaxed);
            self.idle.lock().by_ticket.remove(&ticket);
        }
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.set_busy();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(2);

    /// Opens a connection that stays open until it is closed for being idle.
    async fn connect(limit: &ConnectionLimit) -> Arc<Activity> {
        let slot = limit.acquire(GRACE).await;
        let activity = slot.activity.clone();

        activity.clone().spawn(async move {
            let _slot = slot;
            std::future::pending().await
        });
        activity
    }

    fn is_open(activity: &Activity) -> bool {
        !activity.task.get().unwrap().is_finished()
    }

    #[tokio::test(start_paused = true)]
    async fn new_connection_replaces_the_longest_idle_one_after_its_grace() {
        let limit = ConnectionLimit::new(3);
        let started = Instant::now();
        let old = [connect(&limit).await, connect(&limit).await, connect(&limit).await];
        old[0].set_busy();

        connect(&limit).await;

        assert!(started.elapsed() >= GRACE);
        assert_eq!(old.map(|activity| is_open(&activity)), [true, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn request_makes_a_connection_the_last_to_be_closed() {
        let limit = ConnectionLimit::new(2);
        let started = Instant::now();
        let old = [connect(&limit).await, connect(&limit).await];
        old[0].set_busy();
        old[0].set_idle();

        let slot = limit.acquire(Duration::ZERO).await;

        assert_eq!(slot.permit.num_permits(), 1);
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert_eq!(old.map(|activity| is_open(&activity)), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn new_connection_waits_while_all_are_busy() {
        let limit = ConnectionLimit::new(1);
        let busy = connect(&limit).await;
        busy.set_busy();

        assert!(timeout(100 * GRACE, limit.acquire(GRACE)).await.is_err());

        busy.set_idle();
        connect(&limit).await;
        assert!(!is_open(&busy));
    }
}
