//! Runs one benchmark once against one server.

use super::background::{self, BackgroundLoad, BackgroundStats};
use super::rows::{Dataset, Kind, REFERENCE_CLIENTS, Row, Sizes};
use super::seeds::Seeds;
use super::server::{RunningServer, ServerEnv, ServerSpec};
use super::{absence, failover, flood, slow_disk, small, snapshot};
use crate::control::Control;
use crate::keys::Random;
use crate::pacer::Pace;
use crate::procs::{self, Usage};
use crate::runner::{self, Outcome, Plan};
use crate::samples::Samples;
use crate::stages::{self, StagePlan};
use crate::wire::{Failure, Target};
use crate::workloads::kv::{KeySpace, Put, Range, TxnMixed, TxnPut, Window};
use crate::workloads::lease::KeepAlive;
use crate::workloads::watch;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Key size in bytes.
const KEY_SIZE: usize = 32;
/// Number of puts per preload transaction. etcd allows at most 128.
const PRELOAD_OPS: u64 = 100;
const PRELOAD_CLIENTS: usize = 32;
/// Number of connections in [`fill`]. It is low, because their buffers add to a member's memory.
const FILL_CONNS: usize = 4;
/// Number of clients that write the preloaded revision history, one put per revision.
const HISTORY_CLIENTS: usize = 512;
/// Number of adjacent keys that each read in `txn-mixed` requests.
const MIXED_WIDTH: usize = 10;
/// Arbitrary seed for the random value that all puts share.
const VALUE_SEED: u64 = 1;
/// Number of streams that the watch benchmarks spread their watchers over.
const WATCH_STREAMS: usize = 10;
const WATCH_CONNS: usize = 10;
/// Number of keys that a flood writes. One stream watches all of them.
const FLOOD_KEYS: usize = 100;
/// Maximum measurement time, even if the background workload runs longer.
const BACKGROUND_RUN_MAX: Duration = Duration::from_secs(120);
/// Pause when a run switches between its baseline and its phase with watchers or background load,
/// so that one phase's teardown does not affect the next measurement.
const ROUND_GAP: Duration = Duration::from_millis(100);

/// Name prefix of each run's data directory.
const RUN_DIR: &str = "oxetcd-bench";

/// Runs benchmarks. Holds the run settings and the preloaded data directories that runs start from.
#[derive(Debug)]
pub struct RowRunner {
    pub sizes: Sizes,
    pub env: ServerEnv,
    pub duration: Duration,
    pub warmup: Duration,
    /// Approximate duration of each phase when a run alternates between puts without watchers (the
    /// baseline) and puts with watchers.
    pub round: Duration,
    /// Puts per second in the open-loop benchmarks.
    pub open_rate: f64,
    pub seeds: Seeds,
    pub stages: StagePlan,
}

/// The results of one benchmark run: named metrics in table order, and error counts.
#[derive(Clone, Debug, Default)]
pub struct RunStats {
    pub metrics: Vec<(&'static str, f64)>,
    pub errors: BTreeMap<String, u64>,
}

impl RunStats {
    /// Returns the result of a run that failed without producing metrics.
    pub fn from_error(error: &io::Error) -> RunStats {
        RunStats {
            metrics: Vec::new(),
            errors: BTreeMap::from([(format!("run failed: {error}"), 1)]),
        }
    }

    /// Returns the load generator's CPU time per request as a fraction of the server's.
    pub fn load_share(&self) -> Option<f64> {
        Some(self.get(LOAD_CPU)? / self.get(SERVER_CPU).filter(|cpu| *cpu > 0.0)?)
    }

    /// Returns the value of the metric called `name`.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.metrics.iter().find(|(metric, _)| *metric == name).map(|(_, value)| *value)
    }

    /// Appends the metric `name`.
    pub(super) fn push(&mut self, name: &'static str, value: f64) {
        self.metrics.push((name, value));
    }

    fn add_rate_and_latency(&mut self, samples: &Samples, elapsed: Duration) {
        let distribution = samples.distribution();
        self.push(RATE, distribution.len() as f64 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE));
        for (name, percentile) in [(P50, 50.0), ("p90 ms", 90.0), (P99, 99.0), ("p99.9 ms", 99.9)] {
            self.push(name, distribution.percentile(percentile) * 1e3);
        }
        self.add_errors(samples);
    }

    /// Adds the throughput and latency of the puts in a watch benchmark.
    fn add_put_stats(&mut self, samples: &Samples, elapsed: Duration) {
        let distribution = samples.distribution();
        self.push(
            "puts /s",
            distribution.len() as f64 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE),
        );
        self.push("put p50 ms", distribution.percentile(50.0) * 1e3);
        self.push(PUT_P99, distribution.percentile(99.0) * 1e3);
        self.add_errors(samples);
    }

    /// Adds the error counts of `samples`.
    pub(super) fn add_errors(&mut self, samples: &Samples) {
        for (text, count) in samples.errors() {
            *self.errors.entry(text.clone()).or_default() += count;
        }
    }

    /// Adds the metric `name`: the p99 latency with watchers or background load (`loaded`) divided
    /// by the p99 without (`baseline`). Also adds the baseline's p50, p90 and p99 as `names`.
    fn add_baseline_ratio(
        &mut self,
        name: &'static str,
        loaded: &Samples,
        baseline: &Samples,
        names: [&'static str; 3],
    ) {
        self.add_errors(baseline);
        if loaded.is_empty() || baseline.is_empty() {
            self.errors.insert(
                format!("{name}: no request succeeded in the baseline run or in the loaded run"),
                1,
            );
            return;
        }
        let baseline = baseline.distribution();
        self.push(name, loaded.distribution().percentile(99.0) / baseline.percentile(99.0));
        for (name, percentile) in names.into_iter().zip([50.0, 90.0, 99.0]) {
            self.push(name, baseline.percentile(percentile) * 1e3);
        }
    }

    fn add_usage(&mut self, servers: &Option<[Usage; 2]>, own_cpu: Duration, operations: u64) {
        let Some([before, after]) = servers else {
            self.errors.insert("a server exited during the run".to_owned(), 1);
            return;
        };
        let per_op = |cpu: Duration| cpu.as_secs_f64() * 1e6 / operations.max(1) as f64;
        self.push(SERVER_CPU, per_op(after.cpu.saturating_sub(before.cpu)));
        self.push(LOAD_CPU, per_op(own_cpu));
        self.add_memory(after);
    }

    fn add_memory(&mut self, usage: &Usage) {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        self.push(RSS_ANON, mib(usage.rss_anon));
        self.push("VmRSS MiB", mib(usage.vm_rss));
        self.push("VmHWM MiB", mib(usage.vm_hwm));
    }
}

/// Name of the throughput metric: successful requests or watch events per second.
pub const RATE: &str = "rate /s";
/// Name of the median latency metric.
pub const P50: &str = "p50 ms";
/// Name of the 99th percentile latency metric.
pub const P99: &str = "p99 ms";
/// Name of the metric that divides a benchmark's throughput by the same server's throughput with
/// `REFERENCE_CLIENTS` clients. Reported only for benchmarks with more clients than that.
pub const RATE_TO_REFERENCE: &str = "rate ÷ that of 1000 clients";
/// Name of the metric that divides the put p99 during a background workload by the put p99 without
/// it.
pub const P99_TO_BASELINE: &str = "p99 ÷ undisturbed";
/// Name of the metric that divides the put p99 during a compaction by the put p99 after it has
/// finished.
pub const P99_TO_BASELINE_AFTER: &str = "p99 ÷ undisturbed after";
/// Name of the metric that divides the put p99 with watchers by the put p99 without them.
pub const PUT_P99_TO_BASELINE: &str = "put p99 ÷ unwatched";
/// Name of the metric for the speed of a background workload: lists, compactions, defrags or
/// replayed events per second.
pub const BACKGROUND_RATE: &str = "disturbance rate /s";
/// Names of the metrics for a bystander's keepalives: p50, p99, and each divided by the flood's.
pub const KEEPALIVE: [&str; 4] =
    ["keepalive p50 ms", "keepalive p99 ms", "keepalive p50 ÷ put p50", "keepalive p99 ÷ put p99"];
/// Names of the metrics for a bystander's Gets, in the order of [`KEEPALIVE`].
pub const GET: [&str; 4] = ["Get p50 ms", "Get p99 ms", "Get p50 ÷ put p50", "Get p99 ÷ put p99"];
/// Name of the metric for the time from sending a put to receiving its event during a flood.
pub const LAG_P99: &str = "watch lag p99 ms";
const BASELINE: [&str; 3] = ["baseline: p50 ms", "baseline: p90 ms", "baseline: p99 ms"];
const AFTER: [&str; 3] = ["after: p50 ms", "after: p90 ms", "after: p99 ms"];
pub const PUT_P99: &str = "put p99 ms";
pub const RSS_ANON: &str = "RssAnon MiB";
pub const RSS_ANON_RESTARTED: &str = "RssAnon restarted MiB";
pub const RESTART: &str = "restart to first read s";
pub const SERVER_CPU: &str = "server CPU µs/op";
pub const LOAD_CPU: &str = "load CPU µs/op";
/// Name of the metric for CPU steal time during a run, summed over all virtual CPUs.
pub const STOLEN: &str = "stolen % of a core";

impl RowRunner {
    /// Starts the server, with preloaded data if needed, and runs the benchmark `row`.
    pub fn run(&mut self, row: &Row, spec: &ServerSpec) -> io::Result<RunStats> {
        let mut server = match row.dataset(&self.sizes) {
            None => RunningServer::start(spec, &self.env, RUN_DIR)?,
            Some(state) => self.seeded(spec, state)?,
        };

        let (started, stolen) = (Instant::now(), procs::steal_time());
        let mut stats = match row.kind {
            Kind::Flood => self.measure_flood(row, &server),
            Kind::Load => self.measure_bulk_load(row, &mut server),
            Kind::Watch { keys, rate } => self.measure_watch(row, &server, keys, rate),
            Kind::OpenLoop { background } => self.measure_open_loop(row, &server, background),
            Kind::Failover { signal } => {
                failover::measure(&server, signal, self.warmup, self.duration)
            }
            Kind::SlowDisk { is_leader, delay_ms } => {
                let delay = Duration::from_millis(delay_ms.into());
                slow_disk::measure(&server, is_leader, delay, self.warmup, self.duration)
            }
            Kind::Return { puts } => {
                absence::measure(&mut server, puts.into(), self.sizes.keys, self.sizes.value)
            }
            Kind::Small { rate } => self.measure_small(row, spec, server, rate),
            Kind::Snapshot { megabytes } => snapshot::measure(&server, megabytes, self.warmup),
            _ => self.measure_closed_loop(row, &server),
        }?;

        // Report steal time, summed over all CPUs. A few percent on the server or load core is
        // enough for the hypervisor to dominate the p99.
        if let Some((before, after)) = stolen.zip(procs::steal_time()) {
            stats.push(
                STOLEN,
                100.0 * after.saturating_sub(before).div_duration_f64(started.elapsed()),
            );
        }
        Ok(stats)
    }

    /// Measures the server's closed-loop put rate, using the client count of the open-loop
    /// benchmarks.
    pub fn peak(&mut self, spec: &ServerSpec) -> io::Result<f64> {
        let row = Row {
            name: "peak".to_owned(),
            kind: Kind::Put { single: false },
            clients: self.sizes.open_clients,
        };
        Ok(self.run(&row, spec)?.get(RATE).unwrap_or_default())
    }

    fn space(&self, size: u64, sequential: bool) -> KeySpace {
        KeySpace { key_size: KEY_SIZE, size, sequential }
    }

    fn value(&self) -> Bytes {
        Random::new(VALUE_SEED).bytes(self.sizes.value)
    }

    fn put(&self, keys: u64, sequential: bool) -> Put {
        Put { space: self.space(keys, sequential), value: self.value() }
    }

    /// Returns a closed-loop plan for `row` that also samples the resource usage of `server`.
    fn plan_for(server: &RunningServer, row: &Row) -> Plan {
        Plan { servers: server.pids(), ..Plan::new(&server.target(), row.conns(), row.clients) }
    }

    /// Starts a server on a copy of the preloaded data described by `state`.
    fn seeded(&mut self, spec: &ServerSpec, state: Dataset) -> io::Result<RunningServer> {
        let keys = TxnPut {
            space: self.space(state.keys, true),
            value: self.value(),
            ops: PRELOAD_OPS.min(state.keys),
        };
        let history = self.put(state.keys, false);
        let load = |server: &RunningServer| preload(&server.target(), state, keys, history);
        self.seeds.start(spec, state, &self.env, load)
    }

    fn run_closed(&self, row: &Row, plan: &Plan) -> io::Result<Outcome> {
        let keys = self.sizes.keys;
        match row.kind {
            Kind::Put { single } => {
                runner::run(plan, &Arc::new(self.put(if single { 1 } else { keys }, false)))
            }
            Kind::Range { serializable } => {
                runner::run(plan, &Arc::new(Range { space: self.space(keys, false), serializable }))
            }
            Kind::Lease => runner::run(plan, &Arc::new(KeepAlive)),
            Kind::TxnMixed => runner::run(plan, &Arc::new(self.mixed())),
            _ => Err(io::Error::other("row is not a closed-loop benchmark")),
        }
    }

    fn mixed(&self) -> TxnMixed {
        let space = self.space(self.sizes.keys, false);
        let window = Window::new(&space, MIXED_WIDTH);
        TxnMixed { space, value: self.value(), window }
    }

    fn measure_closed_loop(&self, row: &Row, server: &RunningServer) -> io::Result<RunStats> {
        let plan = RowRunner::plan_for(server, row);
        ensure_no_errors(
            &self.run_closed(row, &Plan { duration: Some(self.warmup), ..plan.clone() })?,
        )?;
        let plan = Plan { duration: Some(self.duration), ..plan };
        let reference = match row.clients > REFERENCE_CLIENTS {
            true => {
                Some(self.run_closed(row, &Plan { clients: REFERENCE_CLIENTS, ..plan.clone() })?)
            }
            false => None,
        };

        let measurements = self.stages.start(&server.pids())?;
        let outcome = self.run_closed(row, &plan)?;
        stages::report(measurements, outcome.succeeded(), outcome.elapsed);

        let mut stats = RunStats::default();
        stats.add_rate_and_latency(&merged_samples(&outcome), outcome.elapsed);
        if let Some(reference) = reference {
            stats.add_errors(&merged_samples(&reference));
            stats.push(RATE_TO_REFERENCE, rate(&outcome) / rate(&reference).max(f64::MIN_POSITIVE));
        }
        stats.add_usage(&outcome.servers, outcome.own_cpu, outcome.succeeded());
        Ok(stats)
    }

    /// Splits the run's duration into equal rounds of about `self.round`, and returns their number
    /// and length. Each round measures puts without and then with watchers.
    fn rounds(&self) -> (u32, Duration) {
        let rounds =
            (self.duration.div_duration_f64(self.round.max(ROUND_GAP)).round() as u32).max(1);
        (rounds, self.duration / rounds)
    }

    /// Measures open-loop puts. With a background workload, the puts run for as long as it does and
    /// are compared with a baseline of puts alone, taken just before. The watch workload can be
    /// stopped at any time, so it alternates with the baseline several times.
    fn measure_open_loop(
        &self,
        row: &Row,
        server: &RunningServer,
        background: Option<BackgroundLoad>,
    ) -> io::Result<RunStats> {
        let put = Arc::new(self.put(self.sizes.keys, false));
        let plan = Plan {
            pace: Pace::OpenLoop { rate: self.open_rate },
            ..RowRunner::plan_for(server, row)
        };
        let run_baseline =
            |duration| runner::run(&Plan { duration: Some(duration), ..plan.clone() }, &put);
        ensure_no_errors(&run_baseline(self.warmup)?)?;
        let mut stats = RunStats::default();
        let Some(workload) = background else {
            let measurements = self.stages.start(&server.pids())?;
            let baseline = run_baseline(self.duration)?;
            stages::report(measurements, baseline.succeeded(), baseline.elapsed);

            stats.add_rate_and_latency(&merged_samples(&baseline), baseline.elapsed);
            stats.add_usage(&baseline.servers, baseline.own_cpu, baseline.succeeded());
            return Ok(stats);
        };
        let (rounds, round_duration) = if let BackgroundLoad::Watch { .. } = workload {
            self.rounds()
        } else {
            (1, self.duration)
        };
        let (mut baseline, mut loaded) = (Samples::default(), Samples::default());
        let (mut elapsed, mut background_stats, mut servers) =
            (Duration::ZERO, BackgroundStats::default(), None);
        for _ in 0..rounds {
            std::thread::sleep(ROUND_GAP);
            baseline.merge(merged_samples(&run_baseline(round_duration)?));
            std::thread::sleep(ROUND_GAP);
            let (outcome, background_result) =
                run_with_background(workload, round_duration, &plan, &put)?;
            loaded.merge(merged_samples(&outcome));
            (elapsed, servers) = (elapsed + outcome.elapsed, outcome.servers);
            match background_result {
                Ok(round_stats) => {
                    background_stats = BackgroundStats {
                        took: background_stats.took + round_stats.took,
                        count: background_stats.count + round_stats.count,
                    }
                }
                Err(failure) => {
                    *stats
                        .errors
                        .entry(format!("background workload failed: {failure}"))
                        .or_default() += 1
                }
            }
        }
        // If the background workload overran, measure more puts without it, so that the baseline
        // covers as much time. A longer measurement is more likely to include a host stall.
        let after = |duration| {
            std::thread::sleep(ROUND_GAP);
            run_baseline(duration).map(|outcome| merged_samples(&outcome))
        };
        let (compacts, overtime) = (
            matches!(workload, BackgroundLoad::Compact { .. }),
            elapsed.saturating_sub(self.duration),
        );
        if !compacts && overtime >= self.round {
            baseline.merge(after(overtime)?);
        }
        stats.add_rate_and_latency(&loaded, elapsed);
        stats.add_baseline_ratio(P99_TO_BASELINE, &loaded, &baseline, BASELINE);
        // Measure puts without background load again after the compaction. The earlier baseline
        // follows the copying of a large database, and a disk that is still busy with that inflates
        // its p99, which understates the compaction's effect.
        if compacts {
            stats.add_baseline_ratio(P99_TO_BASELINE_AFTER, &loaded, &after(elapsed)?, AFTER);
        }
        // Report only memory, because the background workload's CPU time cannot be attributed to
        // the puts.
        if let Some([_, after]) = &servers {
            stats.add_memory(after);
        }
        stats.push("disturbance s", background_stats.took.as_secs_f64());
        stats.push("disturbance count", background_stats.count as f64);
        let seconds = background_stats.took.as_secs_f64().max(f64::MIN_POSITIVE);
        stats.push(BACKGROUND_RATE, background_stats.count as f64 / seconds);
        Ok(stats)
    }

    /// Starts the remaining clusters beside `first`, and measures them all at once.
    fn measure_small(
        &self,
        row: &Row,
        spec: &ServerSpec,
        first: RunningServer,
        rate: u32,
    ) -> io::Result<RunStats> {
        let mut clusters = vec![first];
        for _ in 1..self.sizes.clusters {
            clusters.push(RunningServer::start(spec, &self.env, RUN_DIR)?);
        }

        let stats = small::measure(self, row, &clusters, rate);
        // Stopping many members gracefully, one after another, would take longer than the run.
        clusters.iter().for_each(RunningServer::kill);
        stats
    }

    /// Measures a put flood, the lag of a stream that watches it, and a bystander's latency.
    fn measure_flood(&self, row: &Row, server: &RunningServer) -> io::Result<RunStats> {
        let plan = watch::Plan {
            target: server.target(),
            conns: row.conns(),
            streams: 1,
            watchers_per_stream: FLOOD_KEYS,
            keys: self.first_keys(FLOOD_KEYS),
            value_size: self.sizes.value,
            put_clients: row.clients,
            duration: self.duration,
            pace: Pace::Unlimited,
            servers: server.pids(),
        };
        let warmup = watch::Plan { duration: self.warmup, streams: 0, ..plan.clone() };
        watch::run(&warmup)?;

        let measurements = self.stages.start(&server.pids())?;
        let (outcome, bystander) = flood::run(&plan)?;
        stages::report(measurements, outcome.puts.len(), outcome.puts_took);

        let mut stats = RunStats::default();
        stats.add_rate_and_latency(&outcome.puts, outcome.puts_took);
        let milliseconds = |samples: &Samples| {
            let distribution = samples.distribution();
            [50.0, 99.0].map(|percentile| distribution.percentile(percentile) * 1e3)
        };
        let [put_p50, put_p99] = milliseconds(&outcome.puts);
        for (names, samples) in [KEEPALIVE, GET].into_iter().zip(&bystander) {
            let [p50, p99] = milliseconds(samples);
            stats.metrics.extend(names.into_iter().zip([p50, p99, p50 / put_p50, p99 / put_p99]));
            stats.add_errors(samples);
        }
        stats.push(LAG_P99, milliseconds(&outcome.events)[1]);
        stats.add_errors(&outcome.events);
        stats.add_usage(&outcome.servers, outcome.own_cpu, outcome.puts.len());
        Ok(stats)
    }

    /// Measures a watch benchmark. If the puts have a fixed rate, rounds alternate with a baseline
    /// that has no watchers.
    fn measure_watch(
        &self,
        row: &Row,
        server: &RunningServer,
        keys: usize,
        rate: Option<u64>,
    ) -> io::Result<RunStats> {
        let (rounds, round_duration) =
            if rate.is_some() { self.rounds() } else { (1, self.duration) };
        let plan = watch::Plan {
            target: server.target(),
            conns: WATCH_CONNS,
            streams: WATCH_STREAMS,
            watchers_per_stream: self.sizes.watchers.div_ceil(WATCH_STREAMS),
            keys: self.first_keys(keys),
            value_size: self.sizes.value,
            put_clients: row.clients,
            duration: round_duration,
            pace: rate.map_or(Pace::Unlimited, |rate| Pace::OpenLoop { rate: rate as f64 }),
            servers: server.pids(),
        };
        let unwatched = watch::Plan { streams: 0, ..plan.clone() };
        ensure_no_sample_errors(
            &watch::run(&watch::Plan { duration: self.warmup, ..unwatched.clone() })?.puts,
        )?;
        let mut baseline = rate.map(|_| Samples::default());
        let mut round = || {
            if let Some(baseline) = &mut baseline {
                std::thread::sleep(ROUND_GAP);
                baseline.merge(watch::run(&unwatched)?.puts);
                std::thread::sleep(ROUND_GAP);
            }

            let measurements = self.stages.start(&server.pids())?;
            let outcome = watch::run(&plan)?;
            stages::report(measurements, outcome.events.len(), outcome.took);
            io::Result::Ok(outcome)
        };
        let mut outcome = round()?;
        for _ in 1..rounds {
            outcome.merge(round()?);
        }
        let mut stats = RunStats::default();
        stats.add_rate_and_latency(&outcome.events, outcome.took);
        stats.add_put_stats(&outcome.puts, outcome.puts_took);
        if let Some(baseline) = baseline {
            stats.add_baseline_ratio(PUT_P99_TO_BASELINE, &outcome.puts, &baseline, BASELINE);
        }
        stats.add_usage(&outcome.servers, outcome.own_cpu, outcome.events.len());
        Ok(stats)
    }

    /// Returns the first `keys` keys of the key space.
    fn first_keys(&self, keys: usize) -> Vec<Bytes> {
        let mut encoder = self.space(keys as u64, true).encoder();
        (0..keys).filter_map(|key| encoder.key(key as i64).map(Bytes::copy_from_slice)).collect()
    }

    fn measure_bulk_load(&self, row: &Row, server: &mut RunningServer) -> io::Result<RunStats> {
        let plan = Plan { total: Some(self.sizes.load_keys), ..RowRunner::plan_for(server, row) };

        let measurements = self.stages.start(&server.pids())?;
        let outcome = runner::run(&plan, &Arc::new(self.put(self.sizes.load_keys, true)))?;
        stages::report(measurements, outcome.succeeded(), outcome.elapsed);

        let mut stats = RunStats::default();
        stats.add_rate_and_latency(&merged_samples(&outcome), outcome.elapsed);
        stats.add_usage(&outcome.servers, outcome.own_cpu, outcome.succeeded());
        server.restart()?;
        stats.push(RESTART, server.first_read.as_secs_f64());
        let count_started = Instant::now();
        let count = Control::open(&server.target())
            .and_then(|mut control| control.count())
            .map_err(runner::into_io_error)?;
        stats.push("count after restart ms", count_started.elapsed().as_secs_f64() * 1e3);
        if u64::try_from(count) != Ok(self.sizes.load_keys) {
            stats.errors.insert(format!("wrong key count after the restart: {count}"), 1);
        }
        let usage = server.usage()?;
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        stats.push(RSS_ANON_RESTARTED, mib(usage.rss_anon));
        stats.push("VmRSS restarted MiB", mib(usage.vm_rss));
        Ok(stats)
    }
}

/// Runs the puts in `plan` for as long as the background workload lasts, and returns the results of
/// both.
fn run_with_background(
    workload: BackgroundLoad,
    duration: Duration,
    plan: &Plan,
    put: &Arc<Put>,
) -> io::Result<(Outcome, Result<BackgroundStats, Failure>)> {
    let (issued, finished) = (Arc::new(AtomicU64::new(0)), Arc::default());
    let handle = background::start(workload, &plan.target, duration, &issued, &finished);
    let plan = Plan { duration: Some(BACKGROUND_RUN_MAX), stop: Some(finished), ..plan.clone() };
    let outcome = runner::run_with_progress(&plan, put, &issued);
    // Unblock the background thread even if the load failed to start, so that it can be joined.
    issued.fetch_max(1, Ordering::Relaxed);
    let result = handle
        .join()
        .unwrap_or_else(|_| Err(Failure::Transport("background thread panicked".to_owned())));
    Ok((outcome?, result))
}

/// Writes every key once, and then overwrites random keys to build up the revision history.
fn preload(target: &Target, state: Dataset, keys: TxnPut, history: Put) -> io::Result<()> {
    let plan = Plan::new(target, PRELOAD_CLIENTS, PRELOAD_CLIENTS);
    let txns = Plan { total: Some(state.keys.div_ceil(PRELOAD_OPS)), ..plan.clone() };
    ensure_no_errors(&runner::run(&txns, &Arc::new(keys))?)?;
    if state.history > 0 {
        let puts = Plan { total: Some(state.history), clients: HISTORY_CLIENTS, ..plan };
        ensure_no_errors(&runner::run(&puts, &Arc::new(history))?)?;
    }
    Ok(())
}

/// Returns a workload that writes values of `value_size` bytes to `keys` keys in order.
pub(super) fn sequential_puts(keys: u64, value_size: usize) -> Arc<Put> {
    let space = KeySpace { key_size: KEY_SIZE, size: keys, sequential: true };
    Arc::new(Put { space, value: Random::new(VALUE_SEED).bytes(value_size) })
}

/// Sends `puts` unmeasured puts of `value_size` bytes to `keys` keys.
pub(super) fn fill(
    server: &RunningServer,
    puts: u64,
    keys: u64,
    value_size: usize,
) -> io::Result<()> {
    let plan =
        Plan { total: Some(puts), ..Plan::new(&server.target(), FILL_CONNS, PRELOAD_CLIENTS) };
    ensure_no_errors(&runner::run(&plan, &sequential_puts(keys, value_size))?)
}

/// Returns the samples of all series of `outcome`.
pub(super) fn merged_samples(outcome: &Outcome) -> Samples {
    let mut all = Samples::default();
    outcome.series.iter().for_each(|samples| all.merge(samples.clone()));
    all
}

fn rate(outcome: &Outcome) -> f64 {
    outcome.succeeded() as f64 / outcome.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
}

/// Returns an error if any preload or warm-up request failed.
fn ensure_no_errors(outcome: &Outcome) -> io::Result<()> {
    outcome.series.iter().try_for_each(ensure_no_sample_errors)
}

/// Like [`ensure_no_errors`], for one series.
pub(super) fn ensure_no_sample_errors(samples: &Samples) -> io::Result<()> {
    match samples.errors().iter().next() {
        Some((error, count)) => {
            Err(io::Error::other(format!("{error} ({count} times) before the measurement")))
        }
        None => Ok(()),
    }
}
