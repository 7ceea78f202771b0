//! Process metrics from `/proc/self` and resource limits. Metrics that cannot be read are omitted
//! or 0.

use crate::Families;
use rustix::process::{Resource, getrlimit};

/// Memory, thread and CPU statistics from `/proc/self/stat`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Process {
    /// Virtual memory size in bytes.
    pub virtual_memory: f64,
    pub resident: f64,
    pub threads: f64,
    /// User plus system CPU time in seconds.
    cpu: f64,
    /// Start time of the process, in seconds since boot.
    start: f64,
}

impl Process {
    pub fn read() -> Process {
        let text = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let tick = rustix::param::clock_ticks_per_second() as f64;
        parse_stat(&text, tick, rustix::param::page_size() as f64).unwrap_or_default()
    }
}

/// Parses `/proc/self/stat` (see proc(5)). Fields are counted from the end of the command name,
/// which may contain any character.
fn parse_stat(text: &str, tick: f64, page: f64) -> Option<Process> {
    let (_, fields) = text.rsplit_once(')')?;
    let fields: Vec<f64> =
        fields.split_whitespace().skip(1).map(|field| field.parse().unwrap_or(0.0)).collect();

    // `fields` starts at field 4 of proc(5), the parent PID.
    let field = |number: usize| fields.get(number - 4).copied();
    Some(Process {
        cpu: (field(14)? + field(15)?) / tick,
        threads: field(20)?,
        start: field(22)? / tick,
        virtual_memory: field(23)?,
        resident: field(24)? * page,
    })
}

/// Returns the bytes received and sent in the network namespace, as Prometheus' client_golang
/// counts them.
fn parse_netstat(text: &str) -> Option<(f64, f64)> {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let names = lines.next()?;
    let values = lines.next()?;

    let value_of = |wanted: &str| {
        let mut fields = names.split_whitespace().zip(values.split_whitespace());
        fields.find(|(name, _)| *name == wanted).and_then(|(_, value)| value.parse().ok())
    };
    Some((value_of("InOctets")?, value_of("OutOctets")?))
}

fn parse_boot_time(text: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

/// Fuzzing entry point that returns whether any of the `/proc` parsers accepts `text`.
pub fn parses_proc_file(text: &str) -> bool {
    parse_stat(text, 100.0, 4096.0).is_some()
        || parse_netstat(text).is_some()
        || parse_boot_time(text).is_some()
}

pub(crate) fn gather(families: &mut Families) {
    let process = Process::read();
    families.counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
        process.cpu,
    );
    families.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        process.virtual_memory,
    );
    families.gauge(
        "process_resident_memory_bytes",
        "Resident memory size in bytes.",
        process.resident,
    );

    let limit = |resource| getrlimit(resource).current.unwrap_or(u64::MAX) as f64;
    families.gauge(
        "process_virtual_memory_max_bytes",
        "Maximum amount of virtual memory available in bytes.",
        limit(Resource::As),
    );
    let files = limit(Resource::Nofile);
    families.gauge("process_max_fds", "Maximum number of open file descriptors.", files);
    families.gauge("os_fd_limit", "The file descriptor limit.", files);

    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        // Exclude the descriptor used to read the directory.
        let open = open.count().saturating_sub(1) as f64;
        families.gauge("process_open_fds", "Number of open file descriptors.", open);
        families.gauge("os_fd_used", "The number of used file descriptors.", open);
    }

    if let Ok(text) = std::fs::read_to_string("/proc/stat")
        && let Some(boot) = parse_boot_time(&text)
    {
        families.gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            boot + process.start,
        );
    }

    if let Ok(text) = std::fs::read_to_string("/proc/self/net/netstat")
        && let Some((received, sent)) = parse_netstat(&text)
    {
        families.counter(
            "process_network_receive_bytes_total",
            "Number of bytes received by the process over the network.",
            received,
        );
        families.counter(
            "process_network_transmit_bytes_total",
            "Number of bytes sent by the process over the network.",
            sent,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let text = "7 (a) b) S 1 2 3 4 5 6 7 8 9 10 250 50 13 14 15 16 12 18 4200 8192 3 22";
        let process = parse_stat(text, 100.0, 4096.0).unwrap();
        let expected = Process {
            cpu: 3.0,
            threads: 12.0,
            start: 42.0,
            virtual_memory: 8192.0,
            resident: 3.0 * 4096.0,
        };
        assert_eq!(process, expected);
        assert_eq!(parse_stat("7 (a) S 1", 100.0, 4096.0), None);

        let netstat = "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 9 10 20\n";
        assert_eq!(parse_netstat(netstat), Some((10.0, 20.0)));
        assert_eq!(parse_boot_time("cpu 1\nbtime 1700\n"), Some(1700.0));
    }
}
