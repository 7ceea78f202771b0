//! The sizes that derive from the memory limit of the process.
//!
//! Only the key index and the member's own buffers have fixed bounds. Clients get whatever those
//! leave at the time; see `docs/internals/overload.md`.

use crate::consensus::apply::Publication;
use crate::{Config, Member};

const MIB: usize = 1 << 20;
/// Highest limit in bytes. Nothing depends on a difference above it.
const LIMIT_MAX: u64 = 1 << 40;
/// How long a lower limit must last before the key index must fit it. A full index raises NOSPACE
/// in the whole cluster, and reclaim agents and memory balloons lower the limit only briefly.
const INDEX_GRACE_MS: u64 = 30_000;

/// The sizes in bytes that derive from the memory limit of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    pub limit: usize,
}

impl MemoryPlan {
    /// Lowest supported limit, in bytes. Below it, the write path could not hold a few writes of
    /// the default maximum size.
    pub const LIMIT_MIN: usize = 128 * MIB;

    /// Creates the plan for a limit in bytes.
    pub fn new(limit: u64) -> MemoryPlan {
        MemoryPlan { limit: (limit.min(LIMIT_MAX) as usize).max(MemoryPlan::LIMIT_MIN) }
    }

    /// Returns the resident size up to which clients get memory. The rest is the reserve for
    /// consensus, small requests, the program's code and the kernel's socket buffers.
    pub fn target(self) -> usize {
        self.limit / 4 * 3
    }

    /// Returns the size of the key index at which the member refuses to grow. A member has two
    /// indexes while it installs a database snapshot, and both must fit.
    pub fn index(self) -> usize {
        self.target() / 2
    }

    /// Returns the bound for each queue of data that waits for a disk, a peer or a watcher.
    pub fn queue(self) -> usize {
        self.limit / 16
    }

    /// Returns the bound for unflushed changes, and separately for uncommitted proposals. The
    /// other sizes of the write path are in proportion to it.
    pub fn unwritten(self) -> usize {
        self.queue().min(512 * MIB)
    }

    /// Returns the size of the new records that trigger a flush. Compaction and defragmentation
    /// work in multiples of it.
    pub fn flush(self) -> usize {
        (self.unwritten() / 32).min(2 * MIB)
    }

    /// Returns the size of the backend's page cache. A miss usually hits the kernel's page cache,
    /// and costs a few microseconds.
    pub fn page_cache(self) -> usize {
        (self.unwritten() / 2).min(96 * MIB)
    }

    /// Returns the bound for the requests that are being read on the peer port.
    pub fn peer_bodies(self) -> usize {
        2 * self.unwritten()
    }

    /// Returns the bound for the lines that wait for the audit log.
    pub fn audit_queue(self) -> usize {
        (self.queue() / 4).min(32 * MIB)
    }

    /// Returns the number of requests that may wait for the core thread. An open call reserves more
    /// than 8 KiB, so this stops only those without a reservation, such as a peer's.
    pub fn queued_requests(self) -> usize {
        self.limit / (8 << 10)
    }

    /// Returns the number of client sockets whose receive buffers may grow at the same time. Each
    /// grows to a few MiB.
    pub fn growing_sockets(self) -> usize {
        self.limit / (32 * MIB)
    }

    /// Returns the bounds on what one request may use.
    pub fn request_limits(self) -> store::MemoryLimits {
        store::MemoryLimits { response: self.target() / 2, state: self.target() }
    }

    /// Returns whether memory may be traded for speed.
    pub fn is_ample(self) -> bool {
        self.limit >= 4 << 30
    }

    /// Returns the number of CPUs for which threads are started. Each has stacks and caches.
    pub fn cpus(self) -> usize {
        self.limit / (64 * MIB)
    }
}

impl Config {
    /// Sets the sizes that derive from the memory limit.
    pub fn fit_memory(&mut self, plan: MemoryPlan) {
        self.flush_bytes = plan.flush();
        self.max_unwritten_bytes = plan.unwritten();
        self.tuning.max_index_bytes = plan.index();
        self.tuning.max_log_bytes = plan.unwritten() / 2;
        self.tuning.snapshot_bytes = (2 * plan.unwritten()).min(256 * MIB) as u64;
        self.tuning.stall_bytes = (plan.unwritten() / 4).min(32 * MIB);
    }
}

impl<T> Member<T> {
    /// Adopts a new memory limit. Queues that exceed their new bounds drain; nothing is dropped.
    pub(crate) fn on_memory_limit(&mut self, plan: MemoryPlan) {
        // A further change does not prolong the time in which the index may exceed its share.
        let old_index_bytes = self.config.tuning.max_index_bytes;
        let grace = self.followed_memory.filter(|(old, _)| old.index() < old_index_bytes);
        let since_ms = grace.map_or(self.now_ms, |(_, since_ms)| since_ms);

        self.config.fit_memory(plan);
        self.config.tuning.max_index_bytes = old_index_bytes.max(plan.index());

        self.backpressure.resize(&self.config.tuning, self.config.max_unwritten_bytes);
        self.followed_memory = Some((plan, since_ms));
    }

    /// Passes the followed memory limit on to the key index, and to the store when no apply job has
    /// it. It checks each time, because a defrag or a database snapshot may bring old sizes back.
    pub(crate) fn resize_store(&mut self) {
        let Some((plan, since_ms)) = self.followed_memory else { return };
        if self.now_ms >= since_ms + INDEX_GRACE_MS {
            self.config.tuning.max_index_bytes = plan.index();
        }

        let Some(store) = self.apply.idle_store_mut() else { return };

        if store.set_memory(plan.page_cache(), plan.request_limits()) {
            let publication = Publication::of(store);
            self.publish(publication);
        }
    }
}
