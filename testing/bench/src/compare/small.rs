//! Measures what one member of a small cluster costs when it is idle or lightly loaded.

use super::measure::{
    P50, P99, RSS_ANON, RowRunner, RunStats, ensure_no_sample_errors, fill, merged_samples,
    sequential_puts,
};
use super::rows::Row;
use super::server::RunningServer;
use crate::pacer::Pace;
use crate::procs::{self, Usage};
use crate::runner::{self, Plan};
use crate::samples::Samples;
use crate::stages;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// Name of the metric for a member's CPU time per second.
pub const CPU: &str = "CPU ms/s";
/// Name of the metric for a member's number of threads at the end of the run.
pub const THREADS: &str = "threads";
/// Name of the metric for the disk space that is allocated to a member's data directory.
pub const DATA_DIR: &str = "data directory MiB";

// The initial 12 MB of data resemble a small Kubernetes cluster.
const INITIAL_PUTS: u64 = 3000;
const INITIAL_KEYS: u64 = 2000;
const INITIAL_VALUE_SIZE: usize = 4000;

// The measured puts resemble its updates of Lease objects.
const UPDATED_KEYS: u64 = 50;
const UPDATE_SIZE: usize = 600;

/// Unit of the kernel's block counts, in bytes.
const SECTOR: u64 = 512;
const MIB: f64 = (1 << 20) as f64;

/// Sends `rate` puts per second to each of `clusters`, and returns the mean costs of a member.
pub fn measure(
    settings: &RowRunner,
    row: &Row,
    clusters: &[RunningServer],
    rate: u32,
) -> io::Result<RunStats> {
    let pids: Vec<u32> = clusters.iter().flat_map(RunningServer::pids).collect();
    let dirs: Vec<PathBuf> = clusters.iter().flat_map(RunningServer::data_dirs).collect();
    let mut plans = Vec::new();
    for cluster in clusters {
        fill(cluster, INITIAL_PUTS, INITIAL_KEYS, INITIAL_VALUE_SIZE)?;
        if rate > 0 {
            plans.push(Plan::new(&cluster.target(), row.conns(), row.clients));
        }
    }

    ensure_no_sample_errors(&send_puts(&plans, rate, settings.warmup)?)?;
    // Otherwise, the writeback of the initial data would count against the measured puts.
    for dir in &dirs {
        rustix::fs::syncfs(fs::File::open(dir)?)?;
    }

    let measurements = settings.stages.start(&pids)?;
    let before = Counters::read(&pids, &dirs)?;
    let puts = send_puts(&plans, rate, settings.duration)?;
    let after = Counters::read(&pids, &dirs)?;
    stages::report(measurements, puts.len() / clusters.len() as u64, after.time - before.time);

    let members = pids.len() as f64;
    let mut stats = after.costs_since(&before, members, puts.len() as f64 / clusters.len() as f64);
    let allocated = dirs.iter().map(|dir| allocated_bytes(dir)).sum::<io::Result<u64>>()?;
    stats.push(RSS_ANON, Usage::of_all(&pids)?.rss_anon as f64 / MIB / members);
    stats.push(DATA_DIR, allocated as f64 / MIB / members);

    if !puts.is_empty() {
        let latency = puts.distribution();
        stats.push(P50, latency.percentile(50.0) * 1e3);
        stats.push(P99, latency.percentile(99.0) * 1e3);
    }
    stats.add_errors(&puts);
    Ok(stats)
}

/// Runs all `plans` at once, each with `rate` puts per second. Takes `duration` even without plans.
fn send_puts(plans: &[Plan], rate: u32, duration: Duration) -> io::Result<Samples> {
    let pace = Pace::OpenLoop { rate: f64::from(rate) };
    let write = |index: usize| {
        // Spread the puts out, because independent clusters do not write at the same instant.
        thread::sleep(Duration::from_secs_f64(index as f64 / plans.len() as f64) / rate);
        let plan = Plan { pace, duration: Some(duration), ..plans[index].clone() };
        runner::run(&plan, &sequential_puts(UPDATED_KEYS, UPDATE_SIZE))
    };

    thread::scope(|scope| {
        let writers: Vec<_> =
            (0..plans.len()).map(|index| scope.spawn(move || write(index))).collect();
        thread::sleep(duration);

        let mut puts = Samples::default();
        for writer in writers {
            let outcome = writer.join().map_err(|_| io::Error::other("a writer panicked"))??;
            puts.merge(merged_samples(&outcome));
        }
        Ok(puts)
    })
}

/// The cumulative counters of all members.
struct Counters {
    time: Instant,
    cpu: Duration,
    /// Number of times that each thread was put on a CPU, by thread ID.
    wakeups: BTreeMap<u32, u64>,
    bytes_written: Option<u64>,
}

impl Counters {
    fn read(pids: &[u32], dirs: &[PathBuf]) -> io::Result<Counters> {
        Ok(Counters {
            time: Instant::now(),
            cpu: pids.iter().map(|pid| procs::precise_cpu(*pid)).sum::<io::Result<_>>()?,
            bytes_written: device_bytes_written(dirs),
            wakeups: stages::time_slices(pids)?,
        })
    }

    /// Returns the mean costs of `members` members, each of which has applied `puts` puts.
    fn costs_since(&self, before: &Counters, members: f64, puts: f64) -> RunStats {
        let member_seconds = members * (self.time - before.time).as_secs_f64();
        let mut wakeups = 0.0;
        for (id, count) in &self.wakeups {
            wakeups += count.saturating_sub(before.wakeups.get(id).copied().unwrap_or(0)) as f64;
        }

        let mut stats = RunStats::default();
        stats.push(CPU, self.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e3 / member_seconds);
        stats.push("wakeups /s", wakeups / member_seconds);
        if puts > 0.0 {
            stats.push("wakeups /put", wakeups / members / puts);
            if let Some((start, end)) = before.bytes_written.zip(self.bytes_written) {
                let kib = end.saturating_sub(start) as f64 / 1024.0;
                stats.push("written KiB/put", kib / members / puts);
            }
        }
        stats.push(THREADS, self.wakeups.len() as f64 / members);
        stats
    }
}

/// Returns the bytes written to the block devices that hold `dirs`, or `None` if a directory has no
/// such device. A process's own counter would omit the journal, and count whole dirty folios.
fn device_bytes_written(dirs: &[PathBuf]) -> Option<u64> {
    let devices: BTreeSet<u64> =
        dirs.iter().map(|dir| Some(dir.metadata().ok()?.dev())).collect::<Option<_>>()?;

    let mut sectors = 0;
    for device in devices {
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        // The seventh field is "write sectors" in Linux's Documentation/block/stat.rst.
        sectors += stat.split_ascii_whitespace().nth(6)?.parse::<u64>().ok()?;
    }
    Some(sectors * SECTOR)
}

/// Returns the disk space of the files under `dir`, with preallocated space and without holes.
fn allocated_bytes(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // The member may remove a file while the directory is being read.
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            bytes += allocated_bytes(&entry.path())?;
        } else {
            bytes += metadata.blocks() * SECTOR;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::server::TempDir;
    use crate::keys::Random;

    #[test]
    fn costs_are_per_member_while_threads_start_and_exit() {
        let before = Counters {
            time: Instant::now(),
            cpu: Duration::from_secs(1),
            wakeups: BTreeMap::from([(1, 100), (2, 9000)]),
            bytes_written: Some(100 << 10),
        };
        let after = Counters {
            time: before.time + Duration::from_secs(10),
            cpu: Duration::from_secs(2),
            wakeups: BTreeMap::from([(1, 400), (3, 60), (4, 40)]),
            bytes_written: Some(700 << 10),
        };

        let idle = [(CPU, 50.0), ("wakeups /s", 20.0), (THREADS, 1.5)];
        assert_eq!(after.costs_since(&before, 2.0, 0.0).metrics, idle);

        let loaded = after.costs_since(&before, 2.0, 50.0);
        assert_eq!(loaded.get("wakeups /put"), Some(4.0));
        assert_eq!(loaded.get("written KiB/put"), Some(6.0));
    }

    #[test]
    fn allocated_size_includes_subdirectories_and_excludes_holes() -> io::Result<()> {
        let dir = TempDir::new(&std::env::temp_dir(), "bench-allocated")?;
        fs::create_dir(dir.path().join("wal"))?;
        fs::write(dir.path().join("wal/data"), Random::new(1).bytes(1 << 20))?;
        fs::File::create(dir.path().join("sparse"))?.set_len(64 << 20)?;

        assert_eq!(allocated_bytes(dir.path())? >> 20, 1);
        Ok(())
    }
}
