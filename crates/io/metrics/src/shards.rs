//! Per-thread counters for gRPC calls. Each thread updates only its own shard, which avoids cache
//! line contention between CPUs. A scrape sums all shards.
//!
//! Shards are never freed, so an embedded member leaves about 9 KiB behind for each network thread.
//! See docs/internals/architecture.md for the reason.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Total number of methods in all gRPC services.
pub(crate) const METHODS: usize = 58;
/// Number of gRPC status codes.
pub(crate) const CODES: usize = 17;

/// A counter that one thread increments and any thread may read.
#[derive(Debug, Default)]
pub(crate) struct LocalCounter(AtomicU64);

impl LocalCounter {
    pub fn add(&self, n: u64) {
        // With a single writer, an atomic read-modify-write is unnecessary.
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }
}

/// The counters of one gRPC method.
#[derive(Debug, Default)]
pub(crate) struct MethodCounters {
    pub started: LocalCounter,
    pub handled: [LocalCounter; CODES],
    pub received: LocalCounter,
    pub sent: LocalCounter,
}

/// The counters of one thread.
#[derive(Debug)]
pub(crate) struct Shard {
    pub methods: [MethodCounters; METHODS],
    pub received_bytes: LocalCounter,
    pub sent_bytes: LocalCounter,
}

static SHARDS: Mutex<Vec<&'static Shard>> = Mutex::new(Vec::new());

thread_local! {
    static SHARD: &'static Shard = register();
}

fn register() -> &'static Shard {
    let methods = std::array::from_fn(|_| MethodCounters::default());
    let shard = Shard {
        methods,
        received_bytes: LocalCounter::default(),
        sent_bytes: LocalCounter::default(),
    };

    let shard: &'static Shard = Box::leak(Box::new(shard));
    SHARDS.lock().push(shard);
    shard
}

/// Calls `count` with the current thread's shard.
pub(crate) fn with_local<T>(count: impl FnOnce(&Shard) -> T) -> T {
    SHARD.with(|shard| count(shard))
}

/// Returns the sum of a counter over all threads.
pub(crate) fn sum(counter: impl Fn(&Shard) -> &LocalCounter) -> u64 {
    SHARDS
        .lock()
        .iter()
        .map(|shard| counter(shard).0.load(Ordering::Relaxed))
        .fold(0, u64::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_survive_thread_exit() {
        let before = sum(|shard| &shard.sent_bytes);

        let counting = || {
            for _ in 0..100 {
                with_local(|shard| shard.sent_bytes.add(3));
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(counting);
            }
        });

        assert!(sum(|shard| &shard.sent_bytes) >= before + 1200);
    }
}
