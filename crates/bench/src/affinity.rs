//! Which core runs what: servers on one, load on another, so that neither takes time from the other.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::fs::File;
use std::io::{self, Write as _};

/// Binds the calling thread, and every thread and process it starts from now on, to one core.
pub fn pin(core: usize) -> io::Result<()> {
    if core >= CpuSet::MAX_CPU {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("there is no core {core}")));
    }
    let mut set = CpuSet::new();
    set.set(core);
    Ok(sched_setaffinity(None, &set)?)
}

/// Runs `start` on `core`, so that the process it starts inherits that core, and goes back to where it was.
pub fn started_on<T>(core: Option<usize>, start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let Some(core) = core else {
        return start();
    };
    let before = sched_getaffinity(None)?;
    pin(core)?;
    let started = start();
    sched_setaffinity(None, &before)?;
    started
}

/// From now on the calling thread, and those it starts, give their core to any other that wakes. Nice 19 is not enough: such a thread
/// ends its slice first, and a request that is due meanwhile waits for the tool and not for the server.
pub fn give_way() {
    // SAFETY: zeros are a valid `sched_param`, which outlives the call and is only read. Where the call is refused, measured times
    // grow and never shrink.
    unsafe {
        let param: libc::sched_param = std::mem::zeroed();
        libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &raw const param);
    }
}

/// While the answer is open no processor sleeps (Linux's PM QoS, which `cyclictest` and tuned's `latency-performance` use). Of a
/// virtual machine's, one that sleeps waits for the host before it runs again: for milliseconds, where that has other guests.
///
/// # Errors
/// There is no such device, or it is root's.
pub fn keep_awake() -> io::Result<File> {
    const DEVICE: &str = "/dev/cpu_dma_latency";
    const MICROSECONDS_TO_WAKE: i32 = 0;
    let ask = || {
        let mut device = File::options().write(true).open(DEVICE)?;
        device.write_all(&MICROSECONDS_TO_WAKE.to_ne_bytes()).map(|()| device)
    };
    ask().map_err(|e| io::Error::new(e.kind(), format!("{DEVICE}: {e}; run as root, or without --awake")))
}

/// Lets this process have as many open files as it may: 16,000 connections need them.
pub fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    // Where it is refused, the connections past the old limit fail and say so.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_inherits_the_core_and_the_parent_gets_its_own_back() {
        let before = sched_getaffinity(None).map(|set| set.count()).unwrap_or_default();
        let output = started_on(Some(0), || std::process::Command::new("cat").arg("/proc/self/status").output());
        let status = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        assert!(status.lines().any(|line| line == "Cpus_allowed_list:\t0"), "{status}");
        assert_eq!(sched_getaffinity(None).map(|set| set.count()).unwrap_or_default(), before);
        assert!(pin(usize::MAX).is_err());
    }
}
