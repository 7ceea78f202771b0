//! Runs a workload on the calling thread, with a single-threaded runtime.

use crate::conn::Conn;
use crate::pacer::{Pace, Pacer, PreciseTimer};
use crate::procs::{self, Usage};
use crate::samples::Samples;
use crate::wire::{Failure, Target};
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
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
    /// Total number of requests, or `None` to limit the run by time only.
    pub total: Option<u64>,
    pub duration: Option<Duration>,
    /// A flag that ends the run early when it is set.
    pub stop: Option<Arc<AtomicBool>>,
    pub pace: Pace,
    /// IDs of the server processes whose CPU time and memory are measured.
    pub servers: Vec<u32>,
}

impl Plan {
    /// Returns a closed-loop plan without a stop condition.
    pub fn new(target: &Target, conns: usize, clients: usize) -> Plan {
        Plan {
            target: target.clone(),
            conns,
            clients,
            total: None,
            duration: None,
            stop: None,
            pace: Pace::Unlimited,
            servers: Vec::new(),
        }
    }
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

    /// Creates the state of a worker. This is not measured.
    async fn prepare(&self, conn: &mut Conn) -> Result<Self::Worker, Failure>;

    /// Sends request number `sequence` and validates the response. Returns the index of the sample
    /// series and the result.
    async fn send_one(
        &self,
        worker: &mut Self::Worker,
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>);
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
}

/// State shared by all workers.
struct Shared<W> {
    plan: Plan,
    workload: Arc<W>,
    issued: Arc<AtomicU64>,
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
    let shared =
        Arc::new(Shared { plan: plan.clone(), workload: workload.clone(), issued: issued.clone() });
    let runtime = runtime()?;
    let local = LocalSet::new();

    let workers = local.block_on(&runtime, prepare(&shared))?;
    let mut outcome = local.block_on(&runtime, drive(&shared, workers))?;

    let unsent =
        plan.total.map_or(0, |total| total.saturating_sub(shared.issued.load(Ordering::Relaxed)));
    if let Some(samples) =
        outcome.series.first_mut().filter(|_| unsent > 0 && plan.duration.is_none())
    {
        samples.fail_many("not sent: the connections were lost".to_owned(), unsent);
    }
    Ok(outcome)
}

/// Builds a single-threaded Tokio runtime.
pub fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

type PreparedWorkers<W> = Vec<(<W as Workload>::Worker, Conn)>;

/// Opens the connections and creates the workers.
async fn prepare<W: Workload>(shared: &Shared<W>) -> io::Result<PreparedWorkers<W>> {
    let plan = &shared.plan;
    let conns = Conn::open_all(&plan.target, plan.conns.max(1)).await.map_err(into_io_error)?;
    let mut workers = Vec::new();
    for id in 0..plan.clients {
        let mut conn = conns[id % conns.len()].clone();
        let worker = shared.workload.prepare(&mut conn).await.map_err(into_io_error)?;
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
) -> io::Result<Outcome> {
    let plan = &shared.plan;
    let mut timer = PreciseTimer::timerfd()?;
    let servers_before = Usage::of_all(&plan.servers).ok();
    let cpu_before = procs::own_cpu();
    let start = Instant::now();

    let pacer = Rc::new(Pacer::new(plan.pace, start));
    let recorder = Rc::new(Recorder::new(shared.workload.series_count()));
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
    let elapsed = start.elapsed();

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

    Ok(Outcome {
        series,
        elapsed,
        own_cpu: procs::own_cpu().saturating_sub(cpu_before),
        servers: Usage::since(servers_before, &plan.servers),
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
}

/// Collects the latencies and errors of the workers.
struct Recorder {
    series: RefCell<Vec<Samples>>,
    last_response: Cell<Instant>,
}

impl Recorder {
    fn new(series_count: usize) -> Recorder {
        Recorder {
            series: RefCell::new(vec![Samples::default(); series_count]),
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
