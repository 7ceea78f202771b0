//! CPU affinity and scheduling. Servers and the load generator run on separate cores so that they
//! do not compete for CPU time.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::fs::File;
use std::io::{self, Write as _};

/// Pins the calling thread to `core`. Threads and processes that it starts later inherit the
/// affinity.
pub fn pin(core: usize) -> io::Result<()> {
    if core >= CpuSet::MAX_CPU {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("CPU core {core} does not exist"),
        ));
    }
    let mut set = CpuSet::new();
    set.set(core);
    Ok(sched_setaffinity(None, &set)?)
}

/// Runs `start` pinned to `core`, so that the process it spawns inherits that core, and then
/// restores the thread's affinity.
pub fn with_affinity<T>(
    core: Option<usize>,
    start: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let Some(core) = core else {
        return start();
    };
    let before = sched_getaffinity(None)?;
    pin(core)?;
    let started = start();
    sched_setaffinity(None, &before)?;
    started
}

/// Switches the calling thread, and threads that it starts later, to `SCHED_IDLE`, so that any
/// other thread preempts them.
///
/// Nice 19 is not enough, because such a thread finishes its time slice first, and that delay would
/// be measured as server latency.
#[expect(unsafe_code, reason = "rustix cannot set a scheduling policy")]
pub fn set_idle_priority() {
    // SAFETY: an all-zero `sched_param` is valid, outlives the call, and is only read. A failure is
    // ignored, because it can only increase measured latencies.
    unsafe {
        let param: libc::sched_param = std::mem::zeroed();
        libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &raw const param);
    }
}

/// Keeps all CPUs out of idle states while the returned file is open. Uses Linux PM QoS, like
/// `cyclictest` and tuned's `latency-performance` profile. On a busy host, an idle virtual CPU can
/// take milliseconds to be scheduled again.
///
/// # Errors
/// Fails if `/dev/cpu_dma_latency` does not exist or the caller is not root.
pub fn keep_awake() -> io::Result<File> {
    const DEVICE: &str = "/dev/cpu_dma_latency";
    const MAX_WAKE_LATENCY_US: i32 = 0;
    let request_qos = || {
        let mut device = File::options().write(true).open(DEVICE)?;
        device.write_all(&MAX_WAKE_LATENCY_US.to_ne_bytes()).map(|()| device)
    };
    request_qos().map_err(|e| {
        io::Error::new(e.kind(), format!("{DEVICE}: {e}; run as root, or without --awake"))
    })
}

/// Raises the open file limit to the hard limit, which runs with 16,000 connections need.
pub fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    // Ignore a failure here. Connections beyond the old limit then report their own errors.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_inherits_core_and_parent_affinity_is_restored() {
        let before = sched_getaffinity(None).map(|set| set.count()).unwrap_or_default();
        let output = with_affinity(Some(0), || {
            std::process::Command::new("cat").arg("/proc/self/status").output()
        });
        let status = output
            .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
            .unwrap_or_default();
        assert!(status.lines().any(|line| line == "Cpus_allowed_list:\t0"), "{status}");
        assert_eq!(sched_getaffinity(None).map(|set| set.count()).unwrap_or_default(), before);
        assert!(pin(usize::MAX).is_err());
    }
}
