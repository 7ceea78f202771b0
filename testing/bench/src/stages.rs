//! Measures the cost of each stage of an oxetcd member.
//!
//! Threads are assigned to stages by their names.

use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A group of threads that do the same work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Network,
    Core,
    Apply,
    Wal,
    Backend,
    Peer,
    Validate,
    Watch,
    Readers,
    Other,
}

impl Stage {
    fn of_thread(name: &str) -> Stage {
        match name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-') {
            "network" => Stage::Network,
            "core" => Stage::Core,
            "apply" => Stage::Apply,
            "wal-writer" => Stage::Wal,
            "backend-writer" => Stage::Backend,
            "peer" | "peer-io" => Stage::Peer,
            "peer-validate" => Stage::Validate,
            "watch-hub" | "watch-sync" => Stage::Watch,
            "reader" | "range-reader" | "prefetch" => Stage::Readers,
            _ => Stage::Other,
        }
    }

    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The counters of one thread, or the sum for a stage.
#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    cpu_ns: u64,
    /// Number of times that the thread was put on a CPU.
    time_slices: u64,
    /// Bytes read from storage, as opposed to the kernel's cache.
    disk_bytes: u64,
    /// Count of the `perf` event, if there is one.
    events: u64,
}

/// The stage and counters of each thread of a process, by thread ID.
type Threads = BTreeMap<u32, (Stage, Counters)>;

/// What `--stages` measures.
#[derive(Clone, Debug, Default)]
pub struct StagePlan {
    pub enabled: bool,
    /// The event that `perf stat` counts, or an empty string.
    pub perf_event: String,
}

impl StagePlan {
    /// Starts measuring the processes `pids`, if `--stages` is enabled.
    ///
    /// # Errors
    /// Fails if a process does not exist, or `perf` is missing or cannot count the event.
    pub fn start(&self, pids: &[u32]) -> io::Result<Vec<Measurement>> {
        if !self.enabled {
            return Ok(Vec::new());
        }
        pids.iter().map(|pid| Measurement::start(*pid, &self.perf_event)).collect()
    }
}

/// Ends `measurements`, and prints the costs of `requests` requests that took `elapsed` to stderr.
pub fn report(measurements: Vec<Measurement>, requests: u64, elapsed: Duration) {
    for measurement in measurements {
        match measurement.finish() {
            Ok(costs) => err!("{}", costs.text(requests, elapsed)),
            Err(error) => errln!("--stages: {error}"),
        }
    }
}

/// A running measurement of one server process.
#[derive(Debug)]
pub struct Measurement {
    pid: u32,
    before: Threads,
    perf: Option<Perf>,
}

impl Measurement {
    fn start(pid: u32, event: &str) -> io::Result<Measurement> {
        let perf = if event.is_empty() { None } else { Some(Perf::attach(pid, event)?) };
        Ok(Measurement { pid, before: read_threads(pid)?, perf })
    }

    /// Returns the costs since the start. Threads that have exited are not included.
    ///
    /// # Errors
    /// Fails if the process has exited or `perf` has failed.
    fn finish(mut self) -> io::Result<Costs> {
        let after = read_threads(self.pid)?;
        let events = self.perf.as_mut().map(Perf::finish).transpose()?.unwrap_or_default();

        let mut stages = BTreeMap::<Stage, Counters>::new();
        for (id, (stage, end)) in after {
            let start = self.before.get(&id).map(|(_, counters)| *counters).unwrap_or_default();
            let sum = stages.entry(stage).or_default();
            sum.cpu_ns += end.cpu_ns.saturating_sub(start.cpu_ns);
            sum.time_slices += end.time_slices.saturating_sub(start.time_slices);
            sum.disk_bytes += end.disk_bytes.saturating_sub(start.disk_bytes);
            sum.events += events.get(&id).copied().unwrap_or(0);
        }
        stages.retain(|_, counters| counters.cpu_ns > 0);

        let event = self.perf.as_ref().map(|perf| perf.event.clone());
        Ok(Costs { pid: self.pid, stages, event })
    }
}

/// Returns how often each live thread of the processes `pids` was put on a CPU, by thread ID.
pub fn time_slices(pids: &[u32]) -> io::Result<BTreeMap<u32, u64>> {
    let mut slices = BTreeMap::new();
    for pid in pids {
        for (id, (_, counters)) in read_threads(*pid)? {
            slices.insert(id, counters.time_slices);
        }
    }
    Ok(slices)
}

fn read_threads(pid: u32) -> io::Result<Threads> {
    let mut threads = Threads::new();
    for entry in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let entry = entry?;
        // A thread may exit while the directory is being read.
        if let Ok(id) = entry.file_name().to_string_lossy().parse()
            && let Some(thread) = read_thread(&entry.path())
        {
            threads.insert(id, thread);
        }
    }
    Ok(threads)
}

fn read_thread(dir: &Path) -> Option<(Stage, Counters)> {
    let read = |name| std::fs::read_to_string(dir.join(name)).ok();
    let stage = Stage::of_thread(read("comm")?.trim_end());

    let schedstat = read("schedstat")?;
    let field = |n| schedstat.split_ascii_whitespace().nth(n)?.parse().ok();

    // Only the owner of a process may read this file.
    let io = read("io").unwrap_or_default();
    let disk_bytes = io.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok());

    let counters = Counters {
        cpu_ns: field(0)?,
        time_slices: field(2)?,
        disk_bytes: disk_bytes.unwrap_or(0),
        events: 0,
    };
    Some((stage, counters))
}

/// A `perf stat` process that counts one event for each thread of a server.
#[derive(Debug)]
struct Perf {
    child: Child,
    event: String,
}

impl Perf {
    fn attach(pid: u32, event: &str) -> io::Result<Perf> {
        let command = || {
            let mut command = Command::new("perf");
            command.args(["stat", "--field-separator=;", "--event", event]).env("LC_ALL", "C");
            command
        };

        // Try the event first, because many virtual machines have no hardware counters.
        let missing = |e| io::Error::other(format!("--perf-event needs the perf program: {e}"));
        let trial = command().arg("true").output().map_err(missing)?;
        let output = String::from_utf8_lossy(&trial.stderr);
        if !trial.status.success() || output.contains("<not supported>") {
            return Err(io::Error::other(format!("perf cannot count {event}: {}", output.trim())));
        }

        let arguments = ["--per-thread", "--pid", &pid.to_string()];
        let child = command().args(arguments).stderr(Stdio::piped()).spawn()?;
        Ok(Perf { child, event: event.to_owned() })
    }

    /// Stops counting, and returns the count for each thread ID.
    fn finish(&mut self) -> io::Result<BTreeMap<u32, u64>> {
        kill_process(Pid::from_child(&self.child), Signal::INT)?;
        let stderr = self.child.stderr.take().expect("stderr is a pipe");
        let output = io::read_to_string(stderr)?;

        let mut counts = BTreeMap::new();
        for (id, count) in output.lines().filter_map(parse_perf_line) {
            *counts.entry(id).or_default() += count;
        }
        if counts.is_empty() {
            return Err(io::Error::other(format!("perf counted nothing: {}", output.trim())));
        }
        Ok(counts)
    }
}

impl Drop for Perf {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Parses `NAME-TID;COUNT;…` into the thread ID and the count.
fn parse_perf_line(line: &str) -> Option<(u32, u64)> {
    let mut fields = line.split(';');
    let (_name, id) = fields.next()?.rsplit_once('-')?;
    Some((id.parse().ok()?, fields.next()?.parse().ok()?))
}

/// What each stage of one process has used during a run.
#[derive(Debug)]
struct Costs {
    pid: u32,
    stages: BTreeMap<Stage, Counters>,
    event: Option<String>,
}

impl Costs {
    /// Formats the costs of `requests` requests that took `elapsed`.
    fn text(&self, requests: u64, elapsed: Duration) -> String {
        let pid = self.pid;
        if !self.stages.contains_key(&Stage::Core) {
            return format!("Process {pid} has no stages, because it is not an oxetcd member\n");
        }

        let per_request = |count: u64| count as f64 / requests.max(1) as f64;
        let event = self.event.as_deref().unwrap_or_default();
        let mut text = format!("Stages of process {pid}, per request:\n");
        text += &format!("  stage       CPU µs  % of a core  time slices  disk bytes  {event}\n");
        for (stage, counters) in &self.stages {
            text += &format!(
                "  {:<9} {:>8.2} {:>12.1} {:>12.3} {:>11.1}",
                stage.name(),
                per_request(counters.cpu_ns) / 1e3,
                100.0 * Duration::from_nanos(counters.cpu_ns).div_duration_f64(elapsed),
                per_request(counters.time_slices),
                per_request(counters.disk_bytes),
            );
            if self.event.is_some() {
                text += &format!("  {:.2}", per_request(counters.events));
            }
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn perf_lines_yield_thread_ids_and_counts() {
        assert_eq!(parse_perf_line("network-1-4711;52;;cs;900;100.00;;"), Some((4711, 52)));
        assert_eq!(parse_perf_line("apply-4712;<not counted>;;cs;0;100.00;;"), None);
    }
}
