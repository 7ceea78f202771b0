//! Reads the CPU time and memory usage of processes from `/proc`.

use std::io;
use std::time::Duration;

/// CPU time and memory of a process, or of several together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// User and system time of all threads, including exited ones. The resolution is one clock tick
    /// (10 ms).
    pub cpu: Duration,
    /// Resident anonymous memory (heaps and stacks), in bytes.
    pub rss_anon: u64,
    /// Resident memory including mapped files, in bytes.
    pub vm_rss: u64,
    /// Peak resident memory, in bytes.
    pub vm_hwm: u64,
}

impl Usage {
    /// Reads the current resource usage of process `pid`.
    pub fn of(pid: u32) -> io::Result<Usage> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let malformed =
            || io::Error::new(io::ErrorKind::InvalidData, format!("failed to parse /proc/{pid}"));
        let ticks = cpu_ticks(&stat).ok_or_else(malformed)?;
        if has_exited(&stat) {
            return Err(io::Error::other(format!("process {pid} has exited")));
        }
        let mut usage = memory(&status).ok_or_else(malformed)?;
        usage.cpu = ticks_to_duration(ticks);
        Ok(usage)
    }

    /// Returns `before` and the current total usage of `pids`, or `None` if one of the processes
    /// has exited.
    pub fn since(before: Option<Usage>, pids: &[u32]) -> Option<[Usage; 2]> {
        Some([before?, Usage::of_all(pids).ok()?])
    }

    /// Reads the current resource usage summed over `pids`.
    pub fn of_all(pids: &[u32]) -> io::Result<Usage> {
        pids.iter().map(|pid| Usage::of(*pid)).try_fold(Usage::default(), |sum, usage| {
            let usage = usage?;
            Ok(Usage {
                cpu: sum.cpu + usage.cpu,
                rss_anon: sum.rss_anon + usage.rss_anon,
                vm_rss: sum.vm_rss + usage.vm_rss,
                vm_hwm: sum.vm_hwm + usage.vm_hwm,
            })
        })
    }
}

/// Returns the bytes that `pids` have read through system calls (`rchar`) and from storage
/// (`read_bytes`). Returns `None` if `pids` is empty or a counter is unavailable.
pub fn bytes_read(pids: &[u32]) -> Option<[u64; 2]> {
    let mut totals = [0; 2];
    for pid in pids {
        let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
        for (total, name) in totals.iter_mut().zip(["rchar: ", "read_bytes: "]) {
            *total += text.lines().find_map(|line| line.strip_prefix(name))?.parse::<u64>().ok()?;
        }
    }
    (!pids.is_empty()).then_some(totals)
}

/// Returns the CPU time of this process, with nanosecond resolution.
pub fn own_cpu() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// Returns the CPU time of process `pid`, including exited threads, with nanosecond resolution. An
/// idle member uses less than one clock tick per second, so [`Usage::cpu`] is too coarse for it.
#[expect(unsafe_code, reason = "rustix cannot read the CPU clock of another process")]
pub fn precise_cpu(pid: u32) -> io::Result<Duration> {
    // SAFETY: an all-zero `timespec` is valid, and each call writes only to a local variable.
    let time = unsafe {
        let mut clock = 0;
        let mut time: libc::timespec = std::mem::zeroed();
        if libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) != 0
            || libc::clock_gettime(clock, &raw mut time) != 0
        {
            return Err(io::Error::other(format!("failed to read the CPU time of process {pid}")));
        }
        time
    };
    Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Returns the total CPU steal time, during which the hypervisor ran other guests, or `None` if the
/// kernel does not report it.
pub fn steal_time() -> Option<Duration> {
    steal_ticks(&std::fs::read_to_string("/proc/stat").ok()?).map(ticks_to_duration)
}

/// Parses the steal time from `/proc/stat`. It is the eighth number on the `cpu` line
/// (proc_stat(5)).
fn steal_ticks(stat: &str) -> Option<u64> {
    stat.lines().next()?.split_ascii_whitespace().nth(8)?.parse().ok()
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second().max(1) as f64)
}

/// Returns whether a `/proc/<pid>/stat` line describes a zombie or dead process.
fn has_exited(stat: &str) -> bool {
    stat.rsplit_once(')').is_some_and(|(_, state)| state.trim_start().starts_with(['Z', 'X']))
}

/// Parses utime + stime from a `/proc/<pid>/stat` line. The command name in parentheses may itself
/// contain spaces and parentheses.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace();
    // In proc(5), the state is field 3, utime is field 14, and stime is field 15.
    let utime: u64 = fields.nth(11)?.parse().ok()?;
    let stime: u64 = fields.next()?.parse().ok()?;
    Some(utime + stime)
}

/// Parses the memory fields of `/proc/<pid>/status`. Missing fields, as for kernel threads and
/// zombies, count as zero.
fn memory(status: &str) -> Option<Usage> {
    let bytes = |name: &str| -> Option<u64> {
        let Some(line) = status.lines().find(|line| line.split(':').next() == Some(name)) else {
            return Some(0);
        };
        let kib: u64 = line.split_ascii_whitespace().nth(1)?.parse().ok()?;
        Some(kib * 1024)
    };
    Some(Usage {
        cpu: Duration::ZERO,
        rss_anon: bytes("RssAnon")?,
        vm_rss: bytes("VmRSS")?,
        vm_hwm: bytes("VmHWM")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cpu_ticks_with_any_command_name() {
        let fields = "S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20 0 9 0 100";
        for name in ["etcd", "a b", "x) S 9 9", "((", ""] {
            assert_eq!(cpu_ticks(&format!("77 ({name}) {fields}")), Some(200), "{name}");
            assert!(
                !has_exited(&format!("77 ({name}) {fields}"))
                    && has_exited(&format!("77 ({name}) Z 1 2")),
                "{name}"
            );
        }
        for malformed in
            ["", "77 (etcd", "77 (etcd) S 1 2", "77 (etcd) S 1 2 3 4 5 6 7 8 9 10 x 50"]
        {
            assert_eq!(cpu_ticks(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn steal_time_is_summed_over_all_cpus() {
        assert_eq!(
            steal_ticks("cpu  1 2 3 4 5 6 7 80 9 10\ncpu0 1 2 3 4 5 6 7 40 9 10\n"),
            Some(80)
        );
        assert_eq!(steal_ticks("cpu  1 2 3 4\ncpu0 1 2 3 4\n"), None);
    }

    #[test]
    fn parses_memory_fields() {
        let status = "Name:\tVmRSS\nVmHWM:\t  2048 kB\nVmRSS:\t  1024 kB\nRssAnon:\t     512 \
                      kB\nRssFile:\t 512 kB\n";
        let usage = memory(status).unwrap_or_default();
        assert_eq!((usage.rss_anon, usage.vm_rss, usage.vm_hwm), (512 << 10, 1 << 20, 2 << 20));
        assert_eq!(memory("Name:\tkthreadd\n"), Some(Usage::default()));
        assert_eq!(memory("VmRSS:\tmany kB\n"), None);
    }

    #[test]
    fn precise_cpu_reads_the_clock_of_the_whole_process() {
        let before = own_cpu();
        let cpu = precise_cpu(std::process::id()).unwrap_or_default();
        assert!((before..=own_cpu()).contains(&cpu), "{cpu:?}");
    }

    #[test]
    fn reads_usage_of_current_process() {
        let usage = Usage::of(std::process::id()).unwrap_or_default();
        assert!(
            usage.vm_rss > 0 && usage.vm_hwm >= usage.vm_rss && usage.rss_anon > 0,
            "{usage:?}"
        );
        assert!(own_cpu() > Duration::ZERO);
    }
}
