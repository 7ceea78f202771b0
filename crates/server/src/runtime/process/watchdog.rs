//! Detects a step of the member that is stuck, for `/livez`.
//!
//! The watchdog measures how long the stepping thread has been busy without a [`pause`]. The thread
//! pauses it while it waits for the disk or applies entries, because a restart would shorten
//! neither.

use super::clock::Clock;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The start time of a paused watchdog. It is never reached.
const PAUSED: u64 = u64::MAX;

thread_local! {
    static WATCHDOG: RefCell<Option<Watchdog>> = const { RefCell::new(None) };
}

/// A timer that one thread restarts, and that all threads can read through its clones.
#[derive(Clone)]
pub struct Watchdog {
    clock: Clock,
    busy_since_ms: Arc<AtomicU64>,
}

impl Watchdog {
    /// Creates a watchdog that watches no thread yet.
    pub fn detached() -> Watchdog {
        Watchdog { clock: Clock::start(), busy_since_ms: Arc::new(AtomicU64::new(PAUSED)) }
    }

    /// Starts to watch the calling thread. No other thread may be watched.
    pub fn attach(&self) {
        WATCHDOG.set(Some(self.clone()));
        self.restart();
    }

    /// Stops watching. The watched thread calls this, outside of any pause.
    pub fn detach(&self) {
        WATCHDOG.set(None);
        self.busy_since_ms.store(PAUSED, Ordering::Relaxed);
    }

    /// Returns whether the thread has been busy for at least `limit` since its last pause.
    pub fn has_expired(&self, limit: Duration) -> bool {
        let busy_ms = self.clock.now_ms().checked_sub(self.busy_since_ms.load(Ordering::Relaxed));
        busy_ms.is_some_and(|ms| Duration::from_millis(ms) >= limit)
    }

    fn restart(&self) {
        self.busy_since_ms.store(self.clock.now_ms(), Ordering::Relaxed);
    }
}

/// Runs `work`, which may take any time, and then restarts the calling thread's watchdog, if it has
/// one. Calls may be nested.
pub fn pause<T>(work: impl FnOnce() -> T) -> T {
    WATCHDOG.with_borrow(|slot| {
        let Some(watchdog) = slot else { return work() };
        let was_running = watchdog.busy_since_ms.swap(PAUSED, Ordering::Relaxed) != PAUSED;

        let result = work();
        if was_running {
            watchdog.restart();
        }
        result
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_runs_only_while_attached_and_not_paused() {
        let watchdog = Watchdog::detached();
        let is_running = || watchdog.has_expired(Duration::ZERO);
        assert!(!is_running());

        watchdog.attach();
        pause(|| {
            pause(|| ());
            assert!(!is_running());
        });
        assert!(is_running());
        assert!(!watchdog.has_expired(Duration::from_secs(3600)));

        watchdog.detach();
        pause(|| ());
        assert!(!is_running());
    }
}
