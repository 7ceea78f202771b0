//! Measures puts, linearizable Gets and a watch at a member whose syncs are slow.

use super::flood::Bystander;
use super::measure::{GET, LAG_P99, PUT_P99, RunStats};
use super::server::{RunningServer, terminate};
use crate::pacer::Pace;
use crate::samples::Samples;
use crate::workloads::watch;
use std::io::{self, BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Puts per second.
const RATE: f64 = 100.0;
/// Maximum number of puts in flight, which covers five seconds of latency.
const IN_FLIGHT: usize = 500;
const VALUE_SIZE: usize = 256;

/// Delays each `fdatasync` of a process until it is dropped.
struct SlowSyncs(Child);

impl SlowSyncs {
    fn start(pid: u32, delay: Duration) -> io::Result<SlowSyncs> {
        let inject = format!("inject=fdatasync:delay_exit={}", delay.as_micros());
        let strace = Command::new("strace")
            .args(["-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", &inject])
            .args(["-p", &pid.to_string()])
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| io::Error::other(format!("failed to start strace: {error}")))?;
        let mut slow = SlowSyncs(strace);

        let stderr = slow.0.stderr.as_mut().expect("it is piped");
        let mut line = String::new();
        BufReader::new(stderr).read_line(&mut line)?;
        if !line.contains("attached") {
            return Err(io::Error::other(format!("strace failed: {}", line.trim())));
        }
        Ok(slow)
    }
}

impl Drop for SlowSyncs {
    fn drop(&mut self) {
        terminate(&mut self.0);
    }
}

/// Delays the syncs of the leader or of a follower by `delay`, and sends requests to that member.
pub fn measure(
    server: &RunningServer,
    is_leader: bool,
    delay: Duration,
    warmup: Duration,
    duration: Duration,
) -> io::Result<RunStats> {
    let leader = server.leader().ok_or_else(|| io::Error::other("the cluster has no leader"))?;
    let member = if is_leader { leader } else { server.member_after(leader) };

    let plan = watch::Plan {
        target: server.member_target(member),
        conns: 1,
        streams: 1,
        watchers_per_stream: 1,
        keys: vec!["key".into()],
        value_size: VALUE_SIZE,
        put_clients: IN_FLIGHT,
        duration,
        pace: Pace::OpenLoop { rate: RATE },
        servers: server.pids(),
    };
    watch::run(&watch::Plan { duration: warmup, ..plan.clone() })?;
    let bystander = Bystander::prepare_at(&plan.target)?;

    let slow_syncs = SlowSyncs::start(server.pids()[member], delay)?;
    let (outcome, bystander) = std::thread::scope(|scope| {
        let reading = scope.spawn(|| bystander.run(&plan.target, duration));
        let outcome = watch::run(&plan)?;
        let series = reading.join().map_err(|_| io::Error::other("the bystander panicked"))??;
        io::Result::Ok((outcome, series))
    })?;
    drop(slow_syncs);

    let mut stats = RunStats::default();
    let mut add = |[p50, p99]: [&'static str; 2], samples: &Samples| {
        let distribution = samples.distribution();
        stats.push(p99, distribution.percentile(99.0) * 1e3);
        stats.push(p50, distribution.percentile(50.0) * 1e3);
        stats.add_errors(samples);
    };
    add(["put p50 ms", PUT_P99], &outcome.puts);
    add([GET[0], GET[1]], &bystander[1]);
    add(["watch lag p50 ms", LAG_P99], &outcome.events);
    Ok(stats)
}
