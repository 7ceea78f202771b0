//! Reader threads, which run the reads that take too long for a network thread. Each read uses the
//! newest published state.
//!
//! Each kind of read has its own pool, so that one kind cannot delay another: lists, single keys,
//! watch history, database hashes and database snapshots. Identical lists that are waiting in the
//! queue [share one read](RangeCoalescer).
//!
//! A reader never waits for a client. Streams submit one bounded step at a time (see
//! `super::streams`).

use super::handles::Handles;
use crate::runtime::observation::member_metrics::report_limit;
use crate::runtime::observation::slow_requests;
use crate::runtime::process::parallelism::Parallelism;
use crate::runtime::process::thread_pool::ThreadPool;
use crate::runtime::state::responder::Responder;
use api::pb::etcdserverpb as pb;
use grpc::memory::CallMemory;
use member::Responder as _;
use member::coalesce::{self, RangeCoalescer};
use member::fair::{Class, FairQueue, Flow};
use member::memory::cost;
use member::{Outcome, Principal, Request, Response, read};
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};
use store::watch::{HistoryJob, HistoryResult};
use store::{Applied, Kind, Prefetch, YieldHook};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

/// Threads that read and hash database snapshots for clients.
const SNAPSHOT_THREADS: usize = 2;
/// Threads for the short reads that writes, watch hubs and followers need. They mostly wait, so
/// their number follows the queue depth that disks need, and not the CPUs.
const PREFETCH_THREADS: usize = 16;
/// Maximum memory of the queued prefetches, in bytes: several thousand ordinary ones.
const PREFETCH_QUEUE_BYTES: usize = 2 << 20;
/// Bytes of a large Range response that are read at a time. A response holds two such parts in
/// memory.
const RANGE_WINDOW_BYTES: usize = 4 << 20;
/// Work charged to the scheduler, in equivalent bytes read, for each additional client that
/// receives the result of a coalesced range read.
const RESPONSE_COST_BYTES: usize = 4 << 10;

/// A job for a reader thread.
pub enum Job {
    Read {
        responder: Responder,
        principal: Principal,
        request: Request,
    },
    History {
        job: HistoryJob,
        reply: Box<dyn FnOnce(HistoryResult) + Send>,
    },
    /// Reads the data for the next response messages of a RangeStream or Snapshot RPC.
    Step(Box<dyn FnOnce(YieldHook<'_>) + Send>),
}

/// An item in a reader pool's queue.
enum Task {
    Job(Job),
    /// A range read that serves all clients [waiting for the same request](RangeCoalescer).
    List(pb::RangeRequest),
}

/// A task, and the runtime of the network thread that has queued it, if one has. A read waits
/// there for memory, and then returns to the pool.
type Queued = (Task, Option<Handle>);

/// A read that must wait for `bytes` of memory.
struct DelayedRead {
    responder: Responder,
    principal: Principal,
    request: Request,
    memory: CallMemory,
    bytes: usize,
}

/// A client that waits for the result of a unary read.
type Waiter = (Responder, Principal);

/// The queue of a reader pool, which serves clients in rotation. It needs no limit, because each
/// read keeps the memory of its call.
struct Pool {
    tasks: Mutex<FairQueue<Queued>>,
    threads: ThreadPool,
    handles: Arc<Handles>,
    coalescer: Arc<Mutex<RangeCoalescer<Waiter>>>,
}

impl Pool {
    fn push(self: &Arc<Self>, flow: Flow, task: Task) {
        self.tasks.lock().push(flow, (task, Handle::try_current().ok()));

        let pool = self.clone();
        self.threads.run(move || pool.run_next());
    }

    /// Runs the task whose turn it is.
    fn run_next(self: &Arc<Self>) {
        let handles = &self.handles;
        crate::runtime::process::memory::use_background_arena(handles.memory.plan());

        let Some((task, network)) = self.tasks.lock().pop() else { return };
        let delay = |read| {
            if let Some(runtime) = &network {
                runtime.spawn(self.clone().push_when_reserved(read));
            }
        };

        track_open_read(|| match task {
            Task::Job(job) => run_job(handles, job, &delay),
            Task::List(range) => {
                let (waiters, applied) =
                    self.coalescer.lock().start(&range, || handles.applied.load_full());
                serve_read(handles, applied, waiters, &Request::Range(range), &delay)
            }
        });
    }

    async fn push_when_reserved(self: Arc<Self>, read: DelayedRead) {
        let DelayedRead { mut responder, principal, request, memory, bytes } = read;
        let Some(reserved) = responder.unless_abandoned(memory.wait(bytes)).await else { return };

        if let Err(error) = reserved {
            return responder.respond(Err(error));
        }
        self.push(responder.flow(), Task::Job(Job::Read { responder, principal, request }));
    }
}

/// A handle to the reader thread pools.
#[derive(Clone)]
pub struct Readers {
    pub handles: Arc<Handles>,
    lists: Arc<Pool>,
    keys: Arc<Pool>,
    prefetches: Arc<Pool>,
    /// One permit for each byte of memory that queued prefetches may still use.
    prefetch_bytes: Arc<Semaphore>,
    history: Arc<Pool>,
    hashes: Arc<Pool>,
    scan_turn: Arc<tokio::sync::Mutex<()>>,
    snapshots: Arc<Pool>,
    coalescer: Arc<Mutex<RangeCoalescer<Waiter>>>,
}

impl Readers {
    /// Creates the pools. Their threads start on demand.
    pub fn new(parallelism: Parallelism, handles: &Arc<Handles>) -> Readers {
        let coalescer = Arc::<Mutex<RangeCoalescer<Waiter>>>::default();
        let pool = |name, max_threads| {
            Arc::new(Pool {
                tasks: Mutex::new(FairQueue::new(1)),
                threads: ThreadPool::new(name, max_threads),
                handles: handles.clone(),
                coalescer: coalescer.clone(),
            })
        };

        Readers {
            lists: pool("range-reader", parallelism.readers),
            handles: handles.clone(),
            keys: pool("reader", handles.memory.plan().cpus().min(PREFETCH_THREADS)),
            prefetches: pool("prefetch", PREFETCH_THREADS),
            prefetch_bytes: Arc::new(Semaphore::new(PREFETCH_QUEUE_BYTES)),
            history: pool("watch-sync", parallelism.watch_hubs),
            hashes: pool("hasher", 1),
            scan_turn: Arc::default(),
            snapshots: pool("snapshot", SNAPSHOT_THREADS),
            coalescer,
        }
    }

    /// Queues a read.
    pub fn run(&self, job: Job) {
        let flow = match &job {
            Job::Read { responder, .. } => responder.flow(),
            _ => Flow::default(),
        };

        let pool = match job {
            Job::History { .. } => &self.history,
            Job::Read { responder, principal, request: Request::Range(range) }
                if coalesce::is_list(&range) =>
            {
                let first = self.coalescer.lock().join(range, (responder, principal));
                if let Some(range) = first {
                    self.lists.push(flow, Task::List(range));
                }
                return;
            }
            Job::Read { request: Request::Hash(_) | Request::HashKv(_), .. } => &self.hashes,
            Job::Read { request: Request::Range(_), .. } => &self.keys,
            Job::Read { .. } | Job::Step(_) => &self.lists,
        };

        pool.push(flow, Task::Job(job));
    }

    /// Queues `prefetch`, unless the readers are overloaded. The result completes when the prefetch
    /// has run or was skipped.
    pub fn prefetch(&self, flow: Flow, prefetch: Prefetch) -> oneshot::Receiver<()> {
        let (out, done) = oneshot::channel();
        let is_small = prefetch.is_small(&self.handles.applied.load());
        let pool = if is_small { &self.prefetches } else { &self.lists };

        // A prefetch outlives a canceled request, so the request's memory budget does not cover it.
        let bytes = u32::try_from(prefetch.memory_bytes()).unwrap_or(u32::MAX);
        let Ok(permit) = self.prefetch_bytes.clone().try_acquire_many_owned(bytes) else {
            return done;
        };

        let handles = self.handles.clone();
        let job = Job::Step(Box::new(move |yield_hook| {
            prefetch.run(&handles.applied.load_full(), yield_hook);
            drop(permit);
            let _ = out.send(());
        }));
        pool.push(flow, Task::Job(job));
        done
    }

    /// Runs a short read for which a watch hub or a follower waits.
    pub fn read_urgently(&self, read: impl FnOnce() + Send + 'static) {
        let job = Job::Step(Box::new(|_| read()));
        self.prefetches.push(Flow { user: 0, client: 0, class: Class::Control }, Task::Job(job));
    }

    /// Runs `step`, which reads the next part of a Range or RangeStream response, on a reader
    /// thread.
    pub async fn range_step<T: Send + 'static>(
        &self,
        flow: Flow,
        step: impl FnOnce(YieldHook<'_>) -> Result<T, api::Error> + Send + 'static,
    ) -> Result<T, api::Error> {
        run_step(&self.lists, flow, step).await
    }

    /// Runs `scan`, which may visit every key, on the thread that computes hashes.
    pub async fn scan<T: Send + 'static>(
        &self,
        scan: impl FnOnce(YieldHook<'_>) -> Result<T, api::Error> + Send + 'static,
    ) -> Result<T, api::Error> {
        // A scan has no reservation, so the others wait where a cancellation removes them.
        let turn = self.scan_turn.clone().lock_owned().await;
        let step = run_step(&self.hashes, Flow::default(), move |yield_hook| {
            let _turn = turn;
            scan(yield_hook)
        });
        step.await
    }

    /// Runs `step`, which reads the next part of a database snapshot for a Snapshot RPC. Snapshots
    /// have their own threads, so that range reads cannot delay a backup.
    pub async fn snapshot_step<T: Send + 'static>(
        &self,
        step: impl FnOnce(YieldHook<'_>) -> Result<T, api::Error> + Send + 'static,
    ) -> Result<T, api::Error> {
        run_step(&self.snapshots, Flow::default(), step).await
    }
}

async fn run_step<T: Send + 'static>(
    pool: &Arc<Pool>,
    flow: Flow,
    step: impl FnOnce(YieldHook<'_>) -> Result<T, api::Error> + Send + 'static,
) -> Result<T, api::Error> {
    let (out, result) = oneshot::channel();
    let job = Job::Step(Box::new(move |yield_hook| {
        if !out.is_closed() {
            let _ = out.send(step(yield_hook));
        }
    }));

    pool.push(flow, Task::Job(job));
    result.await.unwrap_or(Err(api::Error::Stopped))
}

fn track_open_read<T>(read: impl FnOnce() -> T) -> T {
    metrics::OPEN_READS.add(1);
    let result = read();
    metrics::OPEN_READS.add(-1);
    result
}

fn run_job(handles: &Handles, job: Job, delay: &dyn Fn(DelayedRead)) {
    let yield_hook: YieldHook<'_> = &|bytes| handles.scheduler.step(bytes);

    match job {
        Job::Read { responder, principal, request } => {
            let applied = handles.applied.load_full();
            serve_read(handles, applied, vec![(responder, principal)], &request, delay)
        }
        Job::Step(step) => step(yield_hook),
        Job::History { job, reply } => {
            let applied = handles.applied.load_full();
            let result: HistoryResult = match job.run_throttled(&*applied, yield_hook) {
                Ok(result) => result,
                Err(e) => {
                    handles.lifecycle.fail(e.into());
                    return;
                }
            };

            reply(result);
            applied.drop_throttled(yield_hook);
        }
    }
}

/// Executes `request` once and sends the result to all `waiters`.
fn serve_read(
    handles: &Handles,
    applied: Arc<Applied>,
    mut waiters: Vec<Waiter>,
    request: &Request,
    delay: &dyn Fn(DelayedRead),
) {
    let yield_hook: YieldHook<'_> = &|bytes| handles.scheduler.step(bytes);

    // Skip canceled reads, so that they do not compete with their own retries.
    waiters.retain(|(responder, _)| !responder.is_canceled());

    let callers = waiters.into_iter().map(|waiter| {
        let principal = waiter.1.clone();
        (waiter, principal)
    });
    let (permitted, denied) = coalesce::authorize(callers.collect(), request, &applied);
    for ((responder, _), error) in denied {
        responder.respond(Err(error));
    }

    // Only the first part of a large range is read for those that can fetch the rest later.
    let (in_parts, whole) = permitted.into_iter().partition(|(waiter, _)| reads_in_parts(waiter));
    for (waiters, window_bytes) in [(in_parts, RANGE_WINDOW_BYTES), (whole, usize::MAX)] {
        let read = Read { handles, applied: &applied, request, window_bytes };
        let waiters = read.reserve(waiters, delay);
        read.respond_to(waiters);
    }

    applied.drop_throttled(yield_hook);
}

fn reads_in_parts(responder: &Responder) -> bool {
    matches!(responder, Responder::Unary { reads_ranges_in_parts: true, .. })
}

/// One execution of a read, for any number of waiters.
struct Read<'a> {
    handles: &'a Handles,
    applied: &'a Arc<Applied>,
    request: &'a Request,
    window_bytes: usize,
}

impl Read<'_> {
    /// Returns the waiters that have the memory for the read, and passes the others to `delay`.
    fn reserve(&self, waiters: Vec<Waiter>, delay: &dyn Fn(DelayedRead)) -> Vec<Waiter> {
        if waiters.is_empty() {
            return waiters;
        }
        let cost = cost::of_read(
            self.request,
            self.applied,
            self.window_bytes,
            &self.keep_going(&waiters),
        );
        let cost = cost.inspect_err(report_limit);

        let mut reserved = Vec::new();
        for (responder, principal) in waiters {
            match cost.clone().map(|bytes| (bytes, responder.try_reserve(bytes))) {
                Ok((_, Ok(()))) => reserved.push((responder, principal)),
                Ok((bytes, Err(memory))) => {
                    let request = self.request.clone();
                    delay(DelayedRead { responder, principal, request, memory, bytes });
                }
                Err(error) => responder.respond(Err(error)),
            }
        }
        reserved
    }

    fn respond_to(&self, waiters: Vec<Waiter>) {
        let Read { handles, applied, request, window_bytes } = *self;
        if waiters.is_empty() {
            return;
        }

        let started = Instant::now();
        let result =
            read::run_encoded(applied, request.clone(), window_bytes, &self.keep_going(&waiters));
        let outcome = result.map_err(|e| client_error(handles, e)).inspect_err(report_limit);

        // If the response is incomplete, keep its revision readable for the remaining parts.
        if let Ok(Response::LargeRange(range)) = &outcome
            && let Some(rest) = &range.rest
        {
            handles.applied.register(rest.pin(), applied);
        }

        // Respond to each waiter, and charge the scheduler for each copy of the result.
        let outcomes = std::iter::repeat_n(outcome, waiters.len());
        for (n, (outcome, (responder, _))) in outcomes.zip(waiters).enumerate() {
            if n > 0 {
                handles.scheduler.step(RESPONSE_COST_BYTES);
            }
            observe(request, &outcome, (responder.started(), started), handles.limits.slow_apply);
            responder.respond(outcome);
        }
    }

    /// Returns the check that throttles the read, and stops it once all `waiters` are canceled.
    fn keep_going(&self, waiters: &[Waiter]) -> impl Fn(usize) -> bool {
        // The canceled waiters at the front of the list are not checked again.
        let canceled = Cell::new(0);

        move |bytes| {
            self.handles.scheduler.step(bytes);

            let unchecked = waiters[canceled.get()..].iter();
            let newly_canceled = unchecked.take_while(|(waiter, _)| waiter.is_canceled()).count();
            canceled.set(canceled.get() + newly_canceled);
            canceled.get() < waiters.len()
        }
    }
}

/// Records the metrics of a finished read, and logs it if it was slow.
pub fn observe(
    request: &Request,
    outcome: &Outcome,
    (received, started): (Option<Instant>, Instant),
    slow: Duration,
) {
    if let Request::Range(_) | Request::Txn(_) = request {
        let outcome = outcome.as_ref().map_err(ToString::to_string);
        slow_requests::log_read(request, outcome, (received, started), slow);
    }

    match (request, outcome) {
        (Request::Range(_), _) => {
            metrics::RANGES.inc();
            metrics::RANGE.get(Kind::Range, outcome.is_ok()).observe_seconds(started.elapsed());
        }
        (Request::Hash(_), _) => metrics::HASH.observe_seconds(started.elapsed()),
        (Request::HashKv(_), _) => metrics::HASH_KV.observe_seconds(started.elapsed()),
        (_, Ok(Response::Txn(response))) => metrics::RANGES.add(count_ranges(response)),
        _ => {}
    }
}

/// Counts the range operations that a transaction executed, including nested ones.
fn count_ranges(txn: &pb::TxnResponse) -> u64 {
    let count = |op: &pb::ResponseOp| match &op.response {
        Some(pb::response_op::Response::ResponseRange(_)) => 1,
        Some(pb::response_op::Response::ResponseTxn(inner)) => count_ranges(inner),
        _ => 0,
    };
    txn.responses.iter().map(count).sum()
}

/// Returns the error for the client, or stops the member if the backend has failed.
pub fn client_error(handles: &Handles, error: store::Error) -> api::Error {
    match error {
        store::Error::Refused(error) => error,
        e => handles.lifecycle.fail(e.into()),
    }
}
