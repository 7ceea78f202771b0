//! Divides `--memory-limit` among the key index, the write path, the caches and the clients.
//!
//! ```text
//! │ key index: up to 3/8 │ clients: the rest │ write path and caches: 1/4 │ headroom: 1/4 │
//! ```
//!
//! The parts of the write path have fixed sizes, and stop growing where more memory would not help.
//! The clients' pool is whatever the others leave, so it changes at run time. The headroom is for
//! the program, the allocator, the kernel's socket buffers, and work in progress.

use super::Config;

const MIB: usize = 1 << 20;

/// Lowest supported limit, in bytes. Below it, the write path could not hold a few writes of the
/// default maximum size.
pub const LIMIT_MIN: usize = 128 * MIB;
/// Limit from which every cache and buffer of the write path has its full size.
const AMPLE: usize = 8 << 30;
/// The limit if the platform reports none. Nothing depends on a difference above it.
const UNKNOWN: u64 = 1 << 40;

/// The sizes in bytes that derive from the memory limit of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    pub limit: usize,
}

impl Config {
    /// Returns the plan for `--memory-limit`, or else for the memory of the cgroup or the machine.
    pub fn memory_plan(&self) -> MemoryPlan {
        let limit = match self.memory_limit {
            0 => platform::memory_limit().unwrap_or(UNKNOWN),
            given => given,
        };
        MemoryPlan { limit: (limit.min(UNKNOWN) as usize).max(LIMIT_MIN) }
    }
}

impl MemoryPlan {
    /// Returns `full` for an ample limit, and a proportional part of it for a lower one.
    fn scaled(self, full: usize) -> usize {
        full / MIB * self.limit.min(AMPLE) / (AMPLE / MIB)
    }

    /// Returns whether memory may be traded for speed.
    pub fn is_ample(self) -> bool {
        self.limit >= AMPLE / 2
    }

    /// Returns the size of the key index at which the member refuses to grow. A member has two
    /// indexes while it installs a database snapshot, and both must fit.
    pub fn index(self) -> usize {
        self.limit / 8 * 3
    }

    /// Returns the limit for unflushed changes, and separately for uncommitted proposals.
    pub fn unwritten(self) -> usize {
        self.scaled(512 * MIB)
    }

    /// Returns the size of the writes that are admitted during a flush without a delay.
    pub fn stall(self) -> usize {
        (self.unwritten() / 4).min(32 * MIB)
    }

    /// Returns the size of the new records that trigger a flush. Compaction and defragmentation
    /// work in multiples of it.
    pub fn flush(self) -> usize {
        (self.limit / 512).min(2 * MIB)
    }

    /// Returns the size of the raft log in memory.
    pub fn raft_log(self) -> usize {
        self.scaled(256 * MIB)
    }

    /// Returns the size of the entries between two raft snapshots, which a start loads at once.
    pub fn wal_replay(self) -> usize {
        (self.limit / 8).min(256 * MIB)
    }

    /// Returns the size of the backend's page cache. A miss usually hits the kernel's page cache
    /// and costs a few microseconds.
    pub fn page_cache(self) -> usize {
        (self.limit / 32).min(96 * MIB)
    }

    /// Returns the size of the audit lines that may wait for the writer.
    pub fn audit_queue(self) -> usize {
        (self.limit / 64).min(32 * MIB)
    }

    /// Returns the upper bound for `--backup-buffer-bytes`.
    pub fn backup_buffer(self) -> usize {
        self.limit / 16
    }

    /// Returns the total size of the requests that are being read on the peer port.
    pub fn peer_requests(self) -> usize {
        self.scaled(1024 * MIB)
    }

    /// Returns the size of the largest response that is built in memory, and of the largest request
    /// that is likely to fit.
    pub fn message(self) -> usize {
        self.limit / 16
    }

    /// Returns the size of the responses by which a reader may be ahead of the network threads.
    pub fn reader_lead(self) -> usize {
        self.scaled(32 * MIB)
    }

    /// Returns the size of the write results that may be on their way to the network threads.
    pub fn write_results(self) -> usize {
        self.limit / 8
    }

    /// Returns the size of the unread watch events that is tolerated while memory is short.
    pub fn watch_backlog(self) -> usize {
        self.limit / 16
    }

    /// Returns the number of client connections. An idle one with TLS uses about 48 KiB.
    pub fn connections(self) -> usize {
        self.limit / (128 << 10)
    }

    /// Returns the size of the unsent data that the kernel may hold for one client connection, or
    /// `None` for its default of several MiB.
    pub fn unsent_per_socket(self) -> Option<u32> {
        (self.limit < AMPLE).then_some(16 << 10)
    }

    /// Returns the number of threads that read single keys. They mostly wait for the disk, so only
    /// the responses that each may hold limit their number.
    pub fn key_readers(self) -> usize {
        (self.limit / (128 * MIB)).clamp(2, 16)
    }

    /// Returns the number of CPUs for which threads are started. Each has stacks and caches.
    pub fn cpus(self) -> usize {
        self.limit / (64 * MIB)
    }

    /// Returns the resident size above which memory is short, so that unread watch events are
    /// limited. They are in no budget, and must leave space for the clients' smallest pool.
    pub fn shortage(self) -> usize {
        self.limit / 8 * 5
    }

    /// Returns the resident size that the budgets aim to stay below.
    pub fn high_water(self) -> usize {
        self.limit / 4 * 3
    }

    /// Returns the memory that all client budgets share, given the size of the key index and the
    /// resident memory that those budgets do not account for.
    pub fn client_pool(self, index: usize, unaccounted: usize) -> usize {
        let planned = index + self.scaled(2048 * MIB);
        let left = self.high_water().saturating_sub(planned.max(unaccounted));

        // Clients must always be able to read, delete and compact.
        left.max(self.limit / 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_fit_below_the_high_water_mark() {
        for limit in [LIMIT_MIN, 512 * MIB, 3 << 30, AMPLE, 14 << 30, 64 << 30] {
            let plan = MemoryPlan { limit };
            // A flush holds an encoded copy of the unflushed changes.
            let write_path = 3 * plan.unwritten() + plan.raft_log() + plan.page_cache();

            for index in [0, plan.index()] {
                let total = index + write_path + plan.client_pool(index, 0);
                assert!(total <= plan.high_water(), "{total} of {limit}");
            }
        }
    }
}
