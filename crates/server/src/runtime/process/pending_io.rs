//! Tracks the disk writes and syncs that have not returned. Latency histograms cannot show a hung
//! disk, because they count only the calls that have finished.

use super::watchdog;
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Age from which a pending call is logged, and the minimum interval between such messages.
const LOG_INTERVAL: Duration = Duration::from_secs(3);

thread_local! {
    static IS_WAL_WRITER: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, and counts its disk calls in [`PendingIo::wal_calls`].
pub fn as_wal_writer<T>(work: impl FnOnce() -> T) -> T {
    IS_WAL_WRITER.set(true);
    let result = work();
    IS_WAL_WRITER.set(false);
    result
}

/// One member's disk calls. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct PendingIo(Arc<Mutex<Calls>>);

#[derive(Debug, Default)]
struct Calls {
    /// The start times of the pending calls, at most one per thread.
    pending: Vec<Instant>,
    finished_for_wal: u64,
    logged_at: Option<Instant>,
}

impl PendingIo {
    /// Runs a `call` that changes the disk, with the calling thread's watchdog paused.
    pub fn track<T>(&self, call: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        self.0.lock().pending.push(started);

        let result = watchdog::pause(call);

        let mut calls = self.0.lock();
        if let Some(position) = calls.pending.iter().position(|other| *other == started) {
            calls.pending.swap_remove(position);
        }
        calls.finished_for_wal += u64::from(IS_WAL_WRITER.get());
        result
    }

    /// Returns [`member::IoProgress::wal_calls`].
    pub fn wal_calls(&self) -> u64 {
        self.0.lock().finished_for_wal
    }

    /// Returns the age of the oldest pending call, or zero if there is none.
    pub fn age(&self) -> Duration {
        self.oldest().map_or(Duration::ZERO, |started| started.elapsed())
    }

    fn oldest(&self) -> Option<Instant> {
        self.0.lock().pending.iter().min().copied()
    }

    /// Logs the oldest pending call, if it is old and nothing was logged recently.
    pub fn log_if_hung(&self) {
        let age = self.age();
        let logged_at = self.0.lock().logged_at;
        if age < LOG_INTERVAL || logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }

        self.0.lock().logged_at = Some(Instant::now());
        let pending_for = gocompat::format_duration(age);
        tracing::warn!(pending_for, "a disk write or sync has not returned");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_call_counts_until_it_returns() {
        let pending = PendingIo::default();

        pending.track(|| {
            let first = pending.oldest();
            assert!(first.is_some());

            pending.track(|| assert_eq!(pending.oldest(), first));
            assert_eq!(pending.oldest(), first);
        });
        assert_eq!(pending.oldest(), None);
    }
}
