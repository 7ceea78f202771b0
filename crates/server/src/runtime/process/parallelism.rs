//! Chooses the number of threads for each parallel stage.

/// Maximum number of network threads. More would only wait for the serial stages.
const NETWORK_THREADS_MAX: usize = 64;
/// Maximum number of threads of each other stage.
const STAGE_THREADS_MAX: usize = 16;
/// Number of CPUs for each peer thread and each watch hub. These stages hand their output to other
/// threads or to few connections, and need a fraction of the network threads' time.
const CPUS_PER_HELPER: usize = 4;
/// Number of CPUs at which the core, WAL, apply and network threads can all run at once.
const PIPELINE_CPUS: usize = 4;

/// File descriptors that the runtime of one network thread uses.
const DESCRIPTORS_PER_THREAD: usize = 4;
/// Number of network threads whose descriptors fit in Go etcd's reserve for internal use.
const THREADS_IN_RESERVE: usize = 4;
/// Number of connections for forwarded requests that fit in that reserve.
const FORWARDS_IN_RESERVE: usize = 32;
/// Maximum number of such connections. With a round trip of 100 ms, they carry 5,000 requests per
/// second. More would take too much memory, and too many of the leader's peer connections.
const FORWARDS_MAX: usize = 512;

/// The number of threads of each parallel stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parallelism {
    /// Number of CPUs from which the other fields derive.
    pub cpus: usize,
    pub network: usize,
    pub peers: usize,
    pub watch_hubs: usize,
    /// Number of threads that read lists.
    pub readers: usize,
    /// Number of connections that each forward one request to the leader.
    pub forwards: usize,
    /// See [`member::Tuning::pipelines_alone`].
    pub pipelines_alone: bool,
}

impl Parallelism {
    /// Returns the numbers for this process. See [`gocompat::max_procs`].
    pub fn detect() -> Parallelism {
        Parallelism::with_cpus(gocompat::max_procs())
    }

    /// Like [`Parallelism::detect`], but with no more threads than fit in memory.
    pub fn within(memory: crate::config::MemoryPlan) -> Parallelism {
        Parallelism::with_cpus(gocompat::max_procs().min(memory.cpus()))
    }

    fn with_cpus(cpus: usize) -> Parallelism {
        let file_limit = usize::try_from(platform::file_limit()).unwrap_or(usize::MAX);
        Parallelism::new(cpus, file_limit)
    }

    fn new(cpus: usize, file_limit: usize) -> Parallelism {
        // Leave at least 7/8 of the descriptors to files and clients.
        let affordable = (file_limit / 16 / DESCRIPTORS_PER_THREAD).max(THREADS_IN_RESERVE);
        let helpers = (cpus / CPUS_PER_HELPER).clamp(1, STAGE_THREADS_MAX);

        Parallelism {
            cpus,
            network: cpus.min(NETWORK_THREADS_MAX).min(affordable),
            peers: helpers,
            watch_hubs: helpers,
            // With two readers, one slow read does not delay all others.
            readers: cpus.clamp(2, STAGE_THREADS_MAX),
            forwards: (file_limit / 16).clamp(FORWARDS_IN_RESERVE, FORWARDS_MAX),
            pipelines_alone: cpus >= PIPELINE_CPUS,
        }
    }

    /// Returns how many file descriptors the threads and forwards need beyond Go etcd's reserve.
    pub fn extra_descriptors(&self) -> u64 {
        let threads = self.network.saturating_sub(THREADS_IN_RESERVE) * DESCRIPTORS_PER_THREAD;
        (threads + self.forwards - FORWARDS_IN_RESERVE) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_file_limit_reduces_the_network_threads() {
        for (file_limit, threads, descriptors) in [(151, 4, 0), (1024, 16, 80), (65_536, 64, 720)] {
            let parallelism = Parallelism::new(1000, file_limit);
            assert_eq!(parallelism.network, threads);
            assert_eq!(parallelism.extra_descriptors(), descriptors);
        }
    }
}
