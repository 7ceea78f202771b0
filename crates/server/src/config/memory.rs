//! The sizes that derive from `--memory-limit`.
//!
//! Only the key index and the member's own buffers have fixed bounds. Clients get whatever those
//! leave at the time; see `docs/design/memory.md`.

use super::Config;

const MIB: usize = 1 << 20;

/// Lowest supported limit, in bytes. Below it, the write path could not hold a few writes of the
/// default maximum size.
pub const LIMIT_MIN: usize = 128 * MIB;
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
        MemoryPlan::new(self.memory_limit)
    }
}

impl std::str::FromStr for MemoryPlan {
    type Err = String;

    fn from_str(text: &str) -> Result<MemoryPlan, String> {
        match parse_size::parse_size(text) {
            Ok(limit) if limit == 0 || limit >= LIMIT_MIN as u64 => Ok(MemoryPlan::new(limit)),
            _ => Err(format!("--memory-limit must be a size of at least 128MiB (set to {text:?})")),
        }
    }
}

impl MemoryPlan {
    /// Creates the plan for a limit in bytes. 0 means that of the cgroup or the machine.
    pub fn new(limit: u64) -> MemoryPlan {
        let limit = if limit == 0 { platform::memory_limit().unwrap_or(UNKNOWN) } else { limit };
        MemoryPlan { limit: (limit.min(UNKNOWN) as usize).max(LIMIT_MIN) }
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

    /// Returns whether memory may be traded for speed.
    pub fn is_ample(self) -> bool {
        self.limit >= 4 << 30
    }

    /// Returns the number of CPUs for which threads are started. Each has stacks and caches.
    pub fn cpus(self) -> usize {
        self.limit / (64 * MIB)
    }
}
