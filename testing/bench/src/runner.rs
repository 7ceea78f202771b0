//! Runs a workload on load threads. Each thread has a single-threaded runtime and its own
//! connections and workers.

use crate::conn::Conn;
use crate::pacer::{Pace, Pacer, PreciseTimer};
use crate::procs::{self, Usage};
use crate::samples::Samples;
use crate::wire::{Failure, Target};
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

/// How long outstanding and overdue requests may take after a timed run ends. A run without a
/// duration is aborted after this long without any response.
const GRACE: Duration = Duration::from_secs(60);
/// Interval for polling the external stop flag.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The parameters of a run: endpoints, concurrency, rate and stop conditions.
#[derive(Clone, Debug)]
pub struct Plan {
    pub target: Target,
    /// Number of logical connections. Each one connects to all endpoints of the target.
    pub conns: usize,
    /// Number of workers. Worker `i` uses connection `i % conns`.
    pub clients: usize,
    /// Number of load threads.
    pub threads: usize,
    /// Total number of requests, or `None` to limit the run by time only.
    pub total: Option<u64>,
    pub duration: Option<Duration>,
    /// A flag that ends the run early when it is set.
    pub stop: Option<Arc<AtomicBool>>,
    pub pace: Pace,
    /// Whether to record per-second statistics.
    pub sample: bool,
    /// IDs of the server processes whose CPU time and memory are measured.
    pub servers: Vec<u32>,
}

/// A benchmark workload, which defines the requests to send and how to validate the responses.
#[expect(async_fn_in_trait, reason = "workers never leave their thread")]
pub trait Workload: Send + Sync + 'static {
    /// The state that each worker keeps between requests.
    type Worker: 'static;

    /// Returns the number of separately reported sample series, for example one for reads and one
    /// for writes.
    fn series_count(&self) -> usize {
        1
    }

    /// Creates the state of worker `id`. This is not measured.
    async fn prepare(&self, id: usize, conn: &mut Conn) -> Result<Self::Worker, Failure>;

    /// Sends request number `sequence` and validates the response. Returns the index of the sample
    /// series and the result.
    async fn send_one(
        &self,
        worker: &mut Self::Worker,
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>);

    /// Cleans up the worker's state on the server. This counts toward the run time, as in etcd's
    /// `benchmark` tool.
    async fn finish(&self, _worker: Self::Worker, _conn: &mut Conn) {}
}

/// The measurements of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The samples of each series that the workload reports separately.
    pub series: Vec<Samples>,
    /// Time from the first request to the last response.
    pub elapsed: Duration,
    /// CPU time that the load generator used during the run.
    pub own_cpu: Duration,
    /// Resource usage of the servers before the first request and after the last response, which
    /// excludes connection and worker setup. `None` if a server has exited.
    pub servers: Option<[Usage; 2]>,
}

impl Outcome {
    /// Returns the number of successful requests.
    pub fn succeeded(&self) -> u64 {
        self.series.iter().map(Samples::len).sum()
    }

    /// Returns the number of failed requests.
    pub fn failed(&self) -> u64 {
        self.series.iter().map(Samples::failed).sum()
    }
}

/// State shared by all load threads.
struct Shared<W> {
    plan: Plan,
    workload: Arc<W>,
    issued: Arc<AtomicU64>,
    ready: Barrier,
    threads: usize,
}

/// Runs `workload` to completion according to `plan`.
pub fn run<W: Workload>(plan: &Plan, workload: &Arc<W>) -> io::Result<Outcome> {
    run_with_progress(plan, workload, &Arc::default())
}

/// Like [`run`], but counts the requests sent in `issued` so that other threads can observe
/// progress. `issued` must start at 0.
pub fn run_with_progress<W: Workload>(
    plan: &Plan,
    workload: &Arc<W>,
    issued: &Arc<AtomicU64>,
) -> io::Result<Outcome> {
    let threads = plan.threads.clamp(1, plan.conns.max(1));
    let (issued, ready) = (issued.clone(), Barrier::new(threads));
    let shared =
        Arc::new(Shared { plan: plan.clone(), workload: workload.clone(), issued, ready, threads });
    let start = |thread| {
        let shared = shared.clone();
        std::thread::Builder::new()
            .name(format!("load-{thread}"))
            .spawn(move || load_thread(&shared, thread))
    };
    let handles: Vec<_> = (0..threads).map(start).collect::<io::Result<_>>()?;
    let finish = |handle: std::thread::JoinHandle<_>| {
        handle.join().unwrap_or_else(|_| Err(io::Error::other("a load thread panicked")))
    };
    let parts: Vec<ThreadOutcome> = handles.into_iter().map(finish).collect::<io::Result<_>>()?;
    let servers = Usage::since(parts.iter().find_map(|part| part.servers_before), &plan.servers);
    let mut outcome = Outcome { servers, ..merge_outcomes(parts, workload.series_count()) };
    let unsent =
        plan.total.map_or(0, |total| total.saturating_sub(shared.issued.load(Ordering::Relaxed)));
    if let Some(samples) =
        outcome.series.first_mut().filter(|_| unsent > 0 && plan.duration.is_none())
    {
        samples.fail_many("not sent: the connections were lost".to_owned(), unsent);
    }
    Ok(outcome)
}

/// The measurements of one load thread.
struct ThreadOutcome {
    series: Vec<Samples>,
    start: Instant,
    end: Instant,
    cpu_before: Duration,
    cpu_after: Duration,
    /// Server resource usage at the start of the run. Only one load thread samples it, so it is
    /// `None` for the others.
    servers_before: Option<Usage>,
}

fn merge_outcomes(parts: Vec<ThreadOutcome>, series_count: usize) -> Outcome {
    let start = parts.iter().map(|part| part.start).min();
    let end = parts.iter().map(|part| part.end).max();
    let before = parts.iter().map(|part| part.cpu_before).min().unwrap_or_default();
    let after = parts.iter().map(|part| part.cpu_after).max().unwrap_or_default();
    let mut all: Vec<Samples> = vec![Samples::default(); series_count];
    for part in parts {
        for (sum, samples) in all.iter_mut().zip(part.series) {
            sum.merge(samples);
        }
    }
    let elapsed = start.zip(end).map(|(start, end)| end - start).unwrap_or_default();
    Outcome { series: all, elapsed, own_cpu: after.saturating_sub(before), servers: None }
}

/// Builds the single-threaded Tokio runtime for one load thread.
pub fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn load_thread<W: Workload>(shared: &Arc<Shared<W>>, thread: usize) -> io::Result<ThreadOutcome> {
    let prepared = runtime().and_then(|runtime| {
        let local = LocalSet::new();
        let workers = runtime.block_on(local.run_until(prepare(shared, thread)))?;
        Ok((runtime, local, workers))
    });
    // Start all threads together. A thread whose setup failed also reaches the barrier, so that the
    // others do not hang.
    let reads_usage = shared.ready.wait().is_leader();
    let (runtime, local, workers) = prepared?;
    let servers_before = if reads_usage { Usage::of_all(&shared.plan.servers).ok() } else { None };
    let part = runtime.block_on(local.run_until(drive(shared, workers, thread)))?;
    Ok(ThreadOutcome { servers_before, ..part })
}

type PreparedWorkers<W> = Vec<(<W as Workload>::Worker, Conn)>;

/// Opens this thread's connections and creates its workers.
async fn prepare<W: Workload>(shared: &Shared<W>, thread: usize) -> io::Result<PreparedWorkers<W>> {
    let plan = &shared.plan;
    let conn_count = (thread..plan.conns.max(1)).step_by(shared.threads).count();
    let conns = Conn::open_all(&plan.target, conn_count).await.map_err(into_io_error)?;
    let mut workers = Vec::new();
    for id in 0..plan.clients {
        let number = id % plan.conns.max(1);
        let Some(conn) =
            conns.get(number / shared.threads).filter(|_| number % shared.threads == thread)
        else {
            continue;
        };
        let mut conn = conn.clone();
        let worker = shared.workload.prepare(id, &mut conn).await.map_err(into_io_error)?;
        workers.push((worker, conn));
    }
    Ok(workers)
}

/// Converts a failed call into an `io::Error`.
pub fn into_io_error(failure: Failure) -> io::Error {
    io::Error::other(failure.to_string())
}

async fn drive<W: Workload>(
    shared: &Arc<Shared<W>>,
    workers: PreparedWorkers<W>,
    thread: usize,
) -> io::Result<ThreadOutcome> {
    let plan = &shared.plan;
    let mut timer = PreciseTimer::timerfd()?;
    let (cpu_before, start) = (procs::own_cpu(), Instant::now());
    // Offset each thread's schedule, so that the requests of all threads are evenly interleaved.
    let offset = if let Pace::OpenLoop { rate } = plan.pace { thread as f64 / rate } else { 0.0 };
    let pacer = Rc::new(Pacer::new(
        plan.pace.shared_by(shared.threads),
        start + Duration::from_secs_f64(offset),
    ));
    let recorder = Rc::new(Recorder::new(plan.sample, shared.workload.series_count()));
    let mut tasks = JoinSet::new();
    for (worker, conn) in workers {
        tasks.spawn_local(run_worker(
            shared.clone(),
            worker,
            conn,
            pacer.clone(),
            recorder.clone(),
        ));
    }
    let deadline = plan.duration.map(|duration| start + duration);
    let completed =
        wait(&mut tasks, &pacer, &mut timer, deadline, plan.stop.as_deref(), &recorder).await;
    let end = Instant::now();
    let outstanding = tasks.len() as u64;
    tasks.shutdown().await;
    let mut series = recorder.series.take();
    if let Some(samples) = series.first_mut().filter(|_| !completed) {
        samples.fail_many("no response before the end of the run".to_owned(), outstanding);
        samples.fail_many(
            "request was due but not sent before the end of the run".to_owned(),
            pacer.backlog(),
        );
    }
    Ok(ThreadOutcome {
        series,
        start,
        end,
        cpu_before,
        cpu_after: procs::own_cpu(),
        servers_before: None,
    })
}

/// Drives the pacer until all workers finish. Returns `false` if the grace period expires first.
async fn wait(
    tasks: &mut JoinSet<()>,
    pacer: &Pacer,
    timer: &mut PreciseTimer,
    deadline: Option<Instant>,
    stop: Option<&AtomicBool>,
    recorder: &Recorder,
) -> bool {
    let workers = async { while tasks.join_next().await.is_some() {} };
    let timed_out = async {
        match deadline {
            Some(deadline) => tokio::time::sleep_until(deadline + GRACE).await,
            None => recorder.stalled().await,
        }
    };
    let pacing = async {
        tokio::select! {
            biased;
            () = wait_for_stop(stop) => pacer.finish().await,
            () = pacer.tick(timer, deadline) => {}
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = pacing => false,
        () = workers => true,
        () = timed_out => false,
    }
}

/// Waits until the `stop` flag is set, or forever if there is no flag.
async fn wait_for_stop(stop: Option<&AtomicBool>) {
    let Some(stop) = stop else { return std::future::pending().await };
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
    }
}

async fn run_worker<W: Workload>(
    shared: Arc<Shared<W>>,
    mut worker: W::Worker,
    mut conn: Conn,
    pacer: Rc<Pacer>,
    recorder: Rc<Recorder>,
) {
    while let Some(start) = pacer.acquire().await {
        let sequence = shared.issued.fetch_add(1, Ordering::Relaxed);
        if shared.plan.total.is_some_and(|total| sequence >= total) {
            shared.issued.fetch_sub(1, Ordering::Relaxed);
            pacer.close();
            break;
        }
        let (series_index, result) =
            shared.workload.send_one(&mut worker, &mut conn, sequence).await;
        let lost = result.as_ref().is_err_and(Failure::is_unreachable);
        recorder.record(series_index, start, result);
        if lost {
            return;
        }
    }
    shared.workload.finish(worker, &mut conn).await;
}

/// Collects the latencies and errors of one thread's workers.
struct Recorder {
    series: RefCell<Vec<Samples>>,
    last_response: Cell<Instant>,
}

impl Recorder {
    fn new(sample: bool, series_count: usize) -> Recorder {
        Recorder {
            series: RefCell::new(vec![Samples::new(sample); series_count]),
            last_response: Cell::new(Instant::now()),
        }
    }

    /// Completes when no response has arrived for the whole grace period.
    async fn stalled(&self) {
        while self.last_response.get().elapsed() < GRACE {
            tokio::time::sleep_until(self.last_response.get() + GRACE).await;
        }
    }

    fn record(&self, series_index: usize, start: Instant, result: Result<(), Failure>) {
        let took = start.elapsed();
        self.last_response.set(Instant::now());
        let mut series = self.series.borrow_mut();
        let Some(samples) = series.get_mut(series_index) else {
            return;
        };
        match result {
            Ok(()) => samples.add(took),
            Err(failure) => samples.fail(failure.to_string()),
        }
    }
}
