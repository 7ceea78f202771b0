//! Tracks the idle connections of the peer port. At the connection limit, the longest idle connection is closed, so that clients that merely connect or occasionally poll `/version` cannot lock out members.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// The idle connections of a listener, ordered from the longest idle.
#[derive(Clone, Default)]
pub(crate) struct Guests(Arc<Mutex<Silent>>);

#[derive(Default)]
struct Silent {
    next: u64,
    all: BTreeMap<u64, Arc<Notify>>,
}

/// Tracks whether one connection is idle.
pub(crate) struct Guest {
    all: Guests,
    /// The connection's key in the idle queue.
    number: AtomicU64,
    sent_away: Arc<Notify>,
}

/// A guard that keeps a connection out of the idle queue while a request is being served.
pub(crate) struct Busy(Arc<Guest>);

impl Guests {
    /// Registers a new, idle connection. The caller must close it when the returned `Notify` fires.
    pub fn welcome(&self) -> (Arc<Guest>, Arc<Notify>) {
        let sent_away = Arc::<Notify>::default();
        let guest = Guest { all: self.clone(), number: AtomicU64::new(0), sent_away: sent_away.clone() };
        guest.fall_silent();
        (Arc::new(guest), sent_away)
    }

    pub fn send_one_away(&self) {
        if let Some((_, longest)) = self.0.lock().all.pop_first() {
            longest.notify_one();
        }
    }
}

impl Guest {
    pub fn work(self: &Arc<Guest>) -> Busy {
        self.leave();
        Busy(self.clone())
    }

    fn fall_silent(&self) {
        let mut silent = self.all.0.lock();
        silent.next += 1;
        let number = silent.next;
        self.number.store(number, Ordering::Relaxed);
        silent.all.insert(number, self.sent_away.clone());
    }

    fn leave(&self) {
        self.all.0.lock().all.remove(&self.number.load(Ordering::Relaxed));
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.fall_silent();
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn who_has_been_silent_for_longest_has_to_go() {
        let guests = Guests::default();
        let [a, b, c] = [(); 3].map(|()| guests.welcome());
        let is_sent_away = async |told: &Notify| {
            tokio::select! {
                biased;
                () = told.notified() => true,
                () = std::future::ready(()) => false,
            }
        };
        let busy = a.0.work();
        guests.send_one_away();
        assert!(is_sent_away(&b.1).await && !is_sent_away(&a.1).await, "a busy connection must not be evicted");
        drop(busy);
        guests.send_one_away();
        assert!(is_sent_away(&c.1).await, "the connection that became idle last must be evicted last");
        guests.send_one_away();
        assert!(is_sent_away(&a.1).await);
        drop((a, b, c));
        assert!(guests.0.lock().all.is_empty());
    }
}
