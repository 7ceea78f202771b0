//! Runs one benchmark once against one server.

use super::disturb::{self, Disturbance, Done};
use super::rows::{FEW, Kind, Row, Sizes, State};
use super::seeds::Seeds;
use super::server::{Place, Running, Side};
use crate::control::Control;
use crate::keys::Random;
use crate::pacer::Pace;
use crate::procs::{self, Usage};
use crate::runner::{self, Outcome, Plan};
use crate::samples::Samples;
use crate::wire::{Failure, Target};
use crate::workloads::kv::{KeySpace, MixedRead, Put, Range, TxnMixed, TxnPut, Window};
use crate::workloads::lease::KeepAlive;
use crate::workloads::watch::{self, Origin};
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
/// Number of clients that write the preloaded revision history, one put per revision.
const HISTORY_CLIENTS: usize = 512;
/// Number of adjacent keys that each read in `txn-mixed` requests.
const MIXED_WIDTH: usize = 10;
/// Arbitrary seed for the random value that all puts share.
const VALUE_SEED: u64 = 1;
/// Number of streams that the watch benchmarks spread their watchers over.
const WATCH_STREAMS: usize = 10;
const WATCH_CONNS: usize = 10;
/// Maximum measurement time, even if the background workload runs longer.
const DISTURBED_MAX: Duration = Duration::from_secs(120);
/// Pause between rounds, so that tearing down one round's watchers does not affect the next.
const SETTLE: Duration = Duration::from_millis(100);

/// Name prefix of each run's data directory.
const RUN_DIR: &str = "oxetcd-bench";

/// Runs benchmarks. Holds the run settings and the preloaded data directories that runs start from.
#[derive(Debug)]
pub struct Measure {
    pub sizes: Sizes,
    pub place: Place,
    pub duration: Duration,
    pub warmup: Duration,
    /// Approximate duration of each round when a run alternates between the baseline and the loaded case.
    pub round: Duration,
    /// Puts per second in the open-loop benchmarks.
    pub open_rate: f64,
    pub seeds: Seeds,
}

/// The results of one benchmark run: named metrics in table order, and error counts.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    pub metrics: Vec<(&'static str, f64)>,
    pub errors: BTreeMap<String, u64>,
}

impl Figures {
    /// Returns the result of a run that failed without producing metrics.
    pub fn of_error(error: &io::Error) -> Figures {
        Figures { metrics: Vec::new(), errors: BTreeMap::from([(format!("run failed: {error}"), 1)]) }
    }

    /// Returns the load generator's CPU time per request as a fraction of the server's.
    pub fn load_share(&self) -> Option<f64> {
        Some(self.get(LOAD_CPU)? / self.get(SERVER_CPU).filter(|cpu| *cpu > 0.0)?)
    }

    /// Returns the value of the metric called `name`.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.metrics.iter().find(|(metric, _)| *metric == name).map(|(_, value)| *value)
    }

    fn push(&mut self, name: &'static str, value: f64) {
        self.metrics.push((name, value));
    }

    fn rate_and_times(&mut self, samples: &Samples, elapsed: Duration) {
        let distribution = samples.distribution();
        self.push(RATE, distribution.len() as f64 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE));
        for (name, percentile) in [(P50, 50.0), ("p90 ms", 90.0), (P99, 99.0), ("p99.9 ms", 99.9)] {
            self.push(name, distribution.percentile(percentile) * 1e3);
        }
        self.note_errors(samples);
    }

    /// Adds the throughput and latency of the puts in a watch benchmark.
    fn puts(&mut self, samples: &Samples, elapsed: Duration) {
        let distribution = samples.distribution();
        self.push("puts /s", distribution.len() as f64 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE));
        self.push("put p50 ms", distribution.percentile(50.0) * 1e3);
        self.push(PUT_P99, distribution.percentile(99.0) * 1e3);
        self.note_errors(samples);
    }

    fn note_errors(&mut self, samples: &Samples) {
        for (text, count) in samples.errors() {
            *self.errors.entry(text.clone()).or_default() += count;
        }
    }

    /// Adds the ratio of the loaded p99 to the baseline p99 as metric `name`, and the baseline's p50, p90 and p99 as `names`.
    fn against_calm(&mut self, name: &'static str, one: &Samples, calm: &Samples, names: [&'static str; 3]) {
        self.note_errors(calm);
        if one.is_empty() || calm.is_empty() {
            self.errors.insert(format!("{name}: no request succeeded in the baseline run or in the loaded run"), 1);
            return;
        }
        let calm = calm.distribution();
        self.push(name, one.distribution().percentile(99.0) / calm.percentile(99.0));
        for (name, percentile) in names.into_iter().zip([50.0, 90.0, 99.0]) {
            self.push(name, calm.percentile(percentile) * 1e3);
        }
    }

    fn cost(&mut self, servers: &Option<[Usage; 2]>, own: Duration, operations: u64) {
        let Some([before, after]) = servers else {
            self.errors.insert("a server exited during the run".to_owned(), 1);
            return;
        };
        let per_op = |cpu: Duration| cpu.as_secs_f64() * 1e6 / operations.max(1) as f64;
        self.push(SERVER_CPU, per_op(after.cpu.saturating_sub(before.cpu)));
        self.push(LOAD_CPU, per_op(own));
        self.memory(after);
    }

    fn memory(&mut self, usage: &Usage) {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        self.push(RSS_ANON, mib(usage.rss_anon));
        self.push("VmRSS MiB", mib(usage.vm_rss));
        self.push("VmHWM MiB", mib(usage.vm_hwm));
    }
}

/// Names of the metrics that are compared with the transport and disk floors or with performance targets.
pub const RATE: &str = "rate /s";
pub const P50: &str = "p50 ms";
pub const P99: &str = "p99 ms";
/// Names of the metrics that compare a server with itself in the same run: with fewer clients, without background load, or without watchers.
pub const RATE_TO_FEW: &str = "rate ÷ that of 1000 clients";
pub const P99_TO_CALM: &str = "p99 ÷ undisturbed";
pub const P99_TO_CALM_AFTER: &str = "p99 ÷ undisturbed after";
pub const PUT_P99_TO_CALM: &str = "put p99 ÷ unwatched";
const CALM: [&str; 3] = ["calm: p50 ms", "calm: p90 ms", "calm: p99 ms"];
const AFTER: [&str; 3] = ["after: p50 ms", "after: p90 ms", "after: p99 ms"];
pub const PUT_P99: &str = "put p99 ms";
pub const RSS_ANON: &str = "RssAnon MiB";
pub const RSS_ANON_RESTARTED: &str = "RssAnon restarted MiB";
pub const RESTART: &str = "restart to first read s";
pub const SERVER_CPU: &str = "server CPU µs/op";
pub const LOAD_CPU: &str = "load CPU µs/op";
/// Name of the metric for CPU steal time during a run, summed over all virtual CPUs.
pub const STOLEN: &str = "stolen % of a core";

impl Measure {
    /// Starts the server, with preloaded data if needed, and runs the benchmark `row`.
    pub fn row(&mut self, row: &Row, side: &Side) -> io::Result<Figures> {
        let mut server = match row.state(&self.sizes) {
            None => Running::start(side, &self.place, RUN_DIR)?,
            Some(state) => self.seeded(side, state)?,
        };
        let (begun, stolen) = (Instant::now(), procs::stolen());
        let mut figures = match row.kind {
            Kind::Load => self.load(row, &mut server),
            Kind::Watch { keys, rate } => self.watch(row, &server, keys, rate),
            Kind::Open { disturbance } => self.open(row, &server, disturbance),
            _ => self.closed(row, &server),
        }?;
        // Report steal time, summed over all CPUs. A few percent on the server or load core is enough for the hypervisor to dominate the p99.
        if let Some((before, after)) = stolen.zip(procs::stolen()) {
            figures.push(STOLEN, 100.0 * after.saturating_sub(before).div_duration_f64(begun.elapsed()));
        }
        Ok(figures)
    }

    /// Measures the server's closed-loop put rate, using the client count of the open-loop benchmarks.
    pub fn peak(&mut self, side: &Side) -> io::Result<f64> {
        let row = Row { name: "peak".to_owned(), kind: Kind::Put { single: false }, clients: self.sizes.open_clients };
        Ok(self.row(&row, side)?.get(RATE).unwrap_or_default())
    }

    fn space(&self, size: u64, sequential: bool) -> KeySpace {
        KeySpace { key_size: KEY_SIZE, size, sequential, as_etcd: false }
    }

    fn value(&self) -> Bytes {
        Random::new(VALUE_SEED).bytes(self.sizes.value)
    }

    fn put(&self, keys: u64, sequential: bool) -> Put {
        Put { space: self.space(keys, sequential), value: self.value() }
    }

    /// Returns a closed-loop plan for `row` that also samples the resource usage of `server`.
    fn plan_for(server: &Running, row: &Row) -> Plan {
        Plan { servers: server.pids(), ..Measure::plan(&server.target(), row.conns(), row.clients) }
    }

    /// Returns a closed-loop plan without a rate limit or a stop condition.
    pub fn plan(target: &Target, conns: usize, clients: usize) -> Plan {
        Plan {
            target: target.clone(),
            conns,
            clients,
            threads: 1,
            total: None,
            duration: None,
            over: None,
            pace: Pace::Unlimited,
            sample: false,
            servers: Vec::new(),
        }
    }

    /// Starts a server on a copy of the preloaded data described by `state`.
    fn seeded(&mut self, side: &Side, state: State) -> io::Result<Running> {
        let keys =
            TxnPut { space: self.space(state.keys, true), value: self.value(), ops: PRELOAD_OPS.min(state.keys) };
        let history = self.put(state.keys, false);
        let load = |server: &Running| preload(&server.target(), state, keys, history);
        self.seeds.start(side, state, &self.place, load)
    }

    fn run_closed(&self, row: &Row, plan: &Plan) -> io::Result<Outcome> {
        let keys = self.sizes.keys;
        match row.kind {
            Kind::Put { single } => runner::run(plan, &Arc::new(self.put(if single { 1 } else { keys }, false))),
            Kind::Range { serializable } => {
                runner::run(plan, &Arc::new(Range::of_space(self.space(keys, false), serializable)))
            }
            Kind::Lease => runner::run(plan, &Arc::new(KeepAlive)),
            Kind::TxnMixed => runner::run(plan, &Arc::new(self.mixed())),
            Kind::Open { .. } | Kind::Watch { .. } | Kind::Load => Err(io::Error::other("row is not a closed-loop benchmark")),
        }
    }

    fn mixed(&self) -> TxnMixed {
        let space = self.space(self.sizes.keys, false);
        let read = MixedRead::Window(Window::new(&space, MIXED_WIDTH));
        TxnMixed { space, value: self.value(), read, ratio: 1.0 }
    }

    fn closed(&self, row: &Row, server: &Running) -> io::Result<Figures> {
        let plan = Measure::plan_for(server, row);
        all_well(&self.run_closed(row, &Plan { duration: Some(self.warmup), ..plan.clone() })?)?;
        let plan = Plan { duration: Some(self.duration), ..plan };
        let few = match row.clients > FEW {
            true => Some(self.run_closed(row, &Plan { clients: FEW, ..plan.clone() })?),
            false => None,
        };
        let outcome = self.run_closed(row, &plan)?;
        let mut figures = Figures::default();
        figures.rate_and_times(&together(&outcome), outcome.elapsed);
        if let Some(few) = few {
            figures.note_errors(&together(&few));
            figures.push(RATE_TO_FEW, rate(&outcome) / rate(&few).max(f64::MIN_POSITIVE));
        }
        figures.cost(&outcome.servers, outcome.own_cpu, outcome.done());
        Ok(figures)
    }

    /// Returns the number of rounds in a run and the duration of each.
    fn rounds(&self) -> (u32, Duration) {
        let rounds = (self.duration.div_duration_f64(self.round.max(SETTLE)).round() as u32).max(1);
        (rounds, self.duration / rounds)
    }

    /// Measures open-loop puts. With a background workload, the puts run for as long as it does and are compared with a baseline taken just before. Workloads that can be stopped at any time alternate with the baseline in rounds.
    fn open(&self, row: &Row, server: &Running, disturbance: Option<Disturbance>) -> io::Result<Figures> {
        let put = Arc::new(self.put(self.sizes.keys, false));
        let plan = Plan { pace: Pace::Open { rate: self.open_rate }, ..Measure::plan_for(server, row) };
        let undisturbed = |duration| runner::run(&Plan { duration: Some(duration), ..plan.clone() }, &put);
        all_well(&undisturbed(self.warmup)?)?;
        let mut figures = Figures::default();
        let Some(what) = disturbance else {
            let calm = undisturbed(self.duration)?;
            figures.rate_and_times(&together(&calm), calm.elapsed);
            figures.cost(&calm.servers, calm.own_cpu, calm.done());
            return Ok(figures);
        };
        let (rounds, each) = if let Disturbance::Watch { .. } = what { self.rounds() } else { (1, self.duration) };
        let (mut calm, mut disturbed) = (Samples::default(), Samples::default());
        let (mut elapsed, mut done, mut servers) = (Duration::ZERO, Done::default(), None);
        for _ in 0..rounds {
            std::thread::sleep(SETTLE);
            calm.merge(together(&undisturbed(each)?));
            std::thread::sleep(SETTLE);
            let (outcome, beside) = beside(what, each, &plan, &put)?;
            disturbed.merge(together(&outcome));
            (elapsed, servers) = (elapsed + outcome.elapsed, outcome.servers);
            match beside {
                Ok(more) => done = Done { took: done.took + more.took, count: done.count + more.count },
                Err(failure) => *figures.errors.entry(format!("background workload failed: {failure}")).or_default() += 1,
            }
        }
        // Extend the baseline to the length of the loaded run, because a longer run is more likely to include a host stall.
        let after = |duration| {
            std::thread::sleep(SETTLE);
            undisturbed(duration).map(|outcome| together(&outcome))
        };
        let (compacts, overtime) = (matches!(what, Disturbance::Compact { .. }), elapsed.saturating_sub(self.duration));
        if !compacts && overtime >= self.round {
            calm.merge(after(overtime)?);
        }
        figures.rate_and_times(&disturbed, elapsed);
        figures.against_calm(P99_TO_CALM, &disturbed, &calm, CALM);
        // Take a second baseline after the compaction. The first one follows the copy of a large database, and a disk that is still busy with it makes the ratio look too good.
        if compacts {
            figures.against_calm(P99_TO_CALM_AFTER, &disturbed, &after(elapsed)?, AFTER);
        }
        // Report only memory, because the background workload's CPU time cannot be attributed to the puts.
        if let Some([_, after]) = &servers {
            figures.memory(after);
        }
        figures.push("disturbance s", done.took.as_secs_f64());
        figures.push("disturbance count", done.count as f64);
        Ok(figures)
    }

    /// Measures a watch benchmark. If the puts have a fixed rate, rounds alternate with a baseline that has no watchers.
    fn watch(&self, row: &Row, server: &Running, keys: usize, rate: Option<u64>) -> io::Result<Figures> {
        let (rounds, each) = if rate.is_some() { self.rounds() } else { (1, self.duration) };
        let plan = watch::Plan {
            target: server.target(),
            conns: WATCH_CONNS,
            streams: WATCH_STREAMS,
            watchers_per_stream: self.sizes.watchers.div_ceil(WATCH_STREAMS),
            keys: self.first_keys(keys),
            prev_kv: false,
            value_size: self.sizes.value,
            put_clients: row.clients,
            puts: None,
            duration: Some(each),
            pace: rate.map_or(Pace::Unlimited, |rate| Pace::Open { rate: rate as f64 }),
            origin: Origin::Sent,
            sample: false,
            servers: server.pids(),
        };
        let unwatched = watch::Plan { streams: 0, ..plan.clone() };
        well(&watch::run(&watch::Plan { duration: Some(self.warmup), ..unwatched.clone() })?.puts)?;
        let mut calm = rate.map(|_| Samples::default());
        let mut round = || {
            if let Some(calm) = &mut calm {
                std::thread::sleep(SETTLE);
                calm.merge(watch::run(&unwatched)?.puts);
                std::thread::sleep(SETTLE);
            }
            watch::run(&plan)
        };
        let mut outcome = round()?;
        for _ in 1..rounds {
            outcome.merge(round()?);
        }
        let mut figures = Figures::default();
        figures.rate_and_times(&outcome.events, outcome.took);
        figures.puts(&outcome.puts, outcome.puts_took);
        if let Some(calm) = calm {
            figures.against_calm(PUT_P99_TO_CALM, &outcome.puts, &calm, CALM);
        }
        figures.cost(&outcome.servers, outcome.own_cpu, outcome.events.len());
        Ok(figures)
    }

    /// Returns the first `keys` keys of the key space.
    fn first_keys(&self, keys: usize) -> Vec<Bytes> {
        let mut encoder = self.space(keys as u64, true).encoder();
        (0..keys).filter_map(|key| encoder.key(key as i64).map(Bytes::copy_from_slice)).collect()
    }

    fn load(&self, row: &Row, server: &mut Running) -> io::Result<Figures> {
        let plan = Plan { total: Some(self.sizes.load_keys), ..Measure::plan_for(server, row) };
        let outcome = runner::run(&plan, &Arc::new(self.put(self.sizes.load_keys, true)))?;
        let mut figures = Figures::default();
        figures.rate_and_times(&together(&outcome), outcome.elapsed);
        figures.cost(&outcome.servers, outcome.own_cpu, outcome.done());
        server.restart()?;
        figures.push(RESTART, server.first_read.as_secs_f64());
        let counting = Instant::now();
        let count = Control::open(&server.target()).and_then(|mut control| control.count()).map_err(runner::refused)?;
        figures.push("count after restart ms", counting.elapsed().as_secs_f64() * 1e3);
        if u64::try_from(count) != Ok(self.sizes.load_keys) {
            figures.errors.insert(format!("wrong key count after the restart: {count}"), 1);
        }
        let usage = server.usage()?;
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        figures.push(RSS_ANON_RESTARTED, mib(usage.rss_anon));
        figures.push("VmRSS restarted MiB", mib(usage.vm_rss));
        Ok(figures)
    }
}

/// Runs the puts in `plan` for as long as the background workload lasts, and returns the results of both.
fn beside(
    what: Disturbance,
    duration: Duration,
    plan: &Plan,
    put: &Arc<Put>,
) -> io::Result<(Outcome, Result<Done, Failure>)> {
    let (issued, over) = (Arc::new(AtomicU64::new(0)), Arc::default());
    let beside = disturb::start(what, &plan.target, duration, &issued, &over);
    let plan = Plan { duration: Some(DISTURBED_MAX), over: Some(over), ..plan.clone() };
    let outcome = runner::run_seen(&plan, put, &issued);
    // Unblock the background thread even if the load failed to start, so that it can be joined.
    issued.fetch_max(1, Ordering::Relaxed);
    let done = beside.join().unwrap_or_else(|_| Err(Failure::Transport("background thread panicked".to_owned())));
    Ok((outcome?, done))
}

/// Writes every key once, and then overwrites random keys to build up the revision history.
fn preload(target: &Target, state: State, keys: TxnPut, history: Put) -> io::Result<()> {
    let plan = Measure::plan(target, PRELOAD_CLIENTS, PRELOAD_CLIENTS);
    let txns = Plan { total: Some(state.keys.div_ceil(PRELOAD_OPS)), ..plan.clone() };
    all_well(&runner::run(&txns, &Arc::new(keys))?)?;
    if state.history > 0 {
        let puts = Plan { total: Some(state.history), clients: HISTORY_CLIENTS, ..plan };
        all_well(&runner::run(&puts, &Arc::new(history))?)?;
    }
    Ok(())
}

fn together(outcome: &Outcome) -> Samples {
    let mut all = Samples::default();
    outcome.lanes.iter().for_each(|lane| all.merge(lane.clone()));
    all
}

fn rate(outcome: &Outcome) -> f64 {
    outcome.done() as f64 / outcome.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
}

/// Returns an error if any preload or warm-up request failed.
fn all_well(outcome: &Outcome) -> io::Result<()> {
    outcome.lanes.iter().try_for_each(well)
}

fn well(samples: &Samples) -> io::Result<()> {
    match samples.errors().iter().next() {
        Some((error, count)) => Err(io::Error::other(format!("{error} ({count} times) before the measurement"))),
        None => Ok(()),
    }
}
