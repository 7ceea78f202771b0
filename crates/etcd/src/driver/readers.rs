//! Reader threads, which run the reads that take too long for a network thread. Each read uses the newest published state.
//!
//! Each kind of read has its own pool, so that one kind cannot delay another: lists, single keys, watch history, database
//! hashes and database snapshots. Identical lists that are waiting in the queue [share one read](RangeCoalescer).
//!
//! A reader never waits for a client. Streams submit one bounded step at a time (see [`super::streams`]).

use super::courtesy::Courtesy;
use super::lists::Lists;
use super::queue::{Sender, queue};
use super::{Shared, Ticket, background, core::die, slow};
use api::pb::etcdserverpb as pb;
use rpc::metrics;
use server::member::Outcome;
use server::{Request, Response, Who, access, read};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::mpsc::TrySendError;
use std::time::{Duration, Instant};
use store::watch::{HistoryJob, HistoryResult};
use store::{Applied, Error, Kind, Pace, Patience};
use tokio::sync::oneshot;

/// Maximum number of reads queued for a reader pool. Further reads fail with `too many requests`.
const QUEUE_MAX: usize = 16_384;
/// Maximum number of queued Hash and HashKV requests.
const HASHES_MAX: usize = 64;
/// Threads that read and hash database snapshots for clients.
const SNAPSHOT_THREADS: usize = 2;
/// Factor by which watch history reads are charged against the background CPU share. It accounts for the hub and network threads that forward the events.
const HISTORY_WEIGHT: u32 = 2;
/// Throttling cost of sending a shared result to one more client, expressed in bytes of work.
const HAND_OVER: usize = 4 << 10;

/// A job for a reader thread.
pub enum Job {
    Read {
        ticket: Ticket,
        who: Who,
        request: Request,
    },
    History {
        job: HistoryJob,
        reply: super::hub::Feed,
    },
    /// Reads the next chunks of a RangeStream or Snapshot stream.
    Step(Box<dyn FnOnce(Pace<'_>) + Send>),
}

/// An item in a reader pool's queue.
enum Task {
    Job(Job),
    /// A range read that serves all clients [waiting for the same request](RangeCoalescer).
    List(pb::RangeRequest),
}

/// A client that waits for the result of a unary read.
type Asker = (Ticket, Who);

/// A handle to the reader thread pools.
#[derive(Clone)]
pub struct Readers {
    lists: Sender<Task>,
    keys: Sender<Task>,
    history: Sender<Task>,
    hashes: Sender<Task>,
    snapshots: Sender<Task>,
    askers: Arc<Lists<Asker>>,
}

impl Readers {
    /// Starts `threads` threads each for lists and single-key reads, plus the threads for watch history, hashes and snapshots.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub fn start(threads: usize, shared: &Arc<Shared>) -> std::io::Result<Readers> {
        let askers = Arc::new(Lists::new(QUEUE_MAX));
        let pool = |name, threads, waiting_max| pool(name, threads, waiting_max, shared, &askers);
        Ok(Readers {
            lists: pool("lister", threads, QUEUE_MAX)?,
            keys: pool("reader", threads, QUEUE_MAX)?,
            history: pool("historian", 1, QUEUE_MAX)?,
            hashes: pool("hasher", 1, HASHES_MAX)?,
            snapshots: pool("snapshot", SNAPSHOT_THREADS, QUEUE_MAX)?,
            askers,
        })
    }

    /// Queues a read.
    pub fn run(&self, job: Job) {
        let pool = match job {
            // Watch history reads must not be dropped, so they bypass the limit. Only one is in flight at a time.
            Job::History { .. } => return drop(self.history.send(Task::Job(job))),
            Job::Read { ticket, who, request: Request::Range(range) } if !range.range_end.is_empty() => {
                return self.list(range, (ticket, who));
            }
            Job::Read { request: Request::Hash(_) | Request::HashKv(_), .. } => &self.hashes,
            Job::Read { request: Request::Range(_) | Request::MemberList(_), .. } => &self.keys,
            Job::Read { .. } | Job::Step(_) => &self.lists,
        };
        self.queue(pool, Task::Job(job));
    }

    fn list(&self, range: pb::RangeRequest, asker: Asker) {
        match self.askers.join(range, asker) {
            Ok(Some(range)) => self.queue(&self.lists, Task::List(range)),
            Ok(None) => {}
            Err((ticket, _)) => ticket.answer(Err(api::Error::RequestTooManyRequests)),
        }
    }

    fn queue(&self, pool: &Sender<Task>, task: Task) {
        let (task, why) = match pool.try_send(task) {
            Ok(()) => return,
            Err(TrySendError::Full(task)) => (task, api::Error::RequestTooManyRequests),
            Err(TrySendError::Disconnected(task)) => (task, api::Error::Stopped),
        };
        match task {
            Task::Job(job) => job.refuse(why),
            Task::List(range) => {
                self.askers.take(&range).into_iter().for_each(|(ticket, _)| ticket.answer(Err(why.clone())));
            }
        }
    }

    /// Runs one step of a RangeStream on a reader thread.
    pub async fn range_step<T: Send + 'static>(
        &self,
        step: impl FnOnce(Pace<'_>) -> Result<T, api::Error> + Send + 'static,
    ) -> Result<T, api::Error> {
        run_step(&self.lists, step).await
    }

    /// Runs one step of a Snapshot stream. These have their own threads, so that no volume of lists can delay a backup.
    pub async fn snapshot_step<T: Send + 'static>(
        &self,
        step: impl FnOnce(Pace<'_>) -> Result<T, api::Error> + Send + 'static,
    ) -> Result<T, api::Error> {
        run_step(&self.snapshots, step).await
    }
}

async fn run_step<T: Send + 'static>(
    pool: &Sender<Task>,
    step: impl FnOnce(Pace<'_>) -> Result<T, api::Error> + Send + 'static,
) -> Result<T, api::Error> {
    let (out, result) = oneshot::channel();
    let job = Job::Step(Box::new(move |pace| {
        if !out.is_closed() {
            drop(out.send(step(pace)));
        }
    }));
    // The queue limit does not apply, because each open stream has at most one step queued.
    pool.send(Task::Job(job)).map_err(|_| api::Error::Stopped)?;
    result.await.unwrap_or(Err(api::Error::Stopped))
}

impl Job {
    fn refuse(self, why: api::Error) {
        if let Job::Read { ticket, .. } = self {
            ticket.answer(Err(why));
        }
    }
}

/// Spawns a pool of reader threads that share one queue, and returns its sender.
fn pool(
    name: &str,
    threads: usize,
    waiting_max: usize,
    shared: &Arc<Shared>,
    askers: &Arc<Lists<Asker>>,
) -> std::io::Result<Sender<Task>> {
    let (tasks, waiting) = queue(waiting_max);
    for n in 0..threads {
        let (shared, waiting, askers) = (shared.clone(), waiting.clone(), askers.clone());
        background(format!("{name}-{n}"), move || {
            super::memory::keep_for_long_work();
            let courtesy = Courtesy::new(shared.clone());
            for task in waiting.iter() {
                courtesy.begin();
                counted(|| match task {
                    Task::Job(job) => look(&shared, job, &courtesy),
                    Task::List(range) => answer(&shared, askers.take(&range), &Request::Range(range), &courtesy),
                });
            }
        })?;
    }
    Ok(tasks)
}

fn counted(read: impl FnOnce()) {
    metrics::OPEN_READS.add(1);
    read();
    metrics::OPEN_READS.add(-1);
}

fn look(shared: &Shared, job: Job, courtesy: &Courtesy) {
    let pace: Pace<'_> = &|bytes| courtesy.step(bytes);
    match job {
        Job::Read { ticket, who, request } => answer(shared, vec![(ticket, who)], &request, courtesy),
        Job::Step(step) => step(pace),
        Job::History { job, reply } => {
            courtesy.weigh(HISTORY_WEIGHT);
            let applied = shared.applied.load_full();
            let present = || shared.applied.load().revision();
            let result: HistoryResult = match job.run_paced(&*applied, pace, &present) {
                Ok(result) => result,
                Err(e) => die(&server::Fatal::new(e.to_string())),
            };
            let until = result.gives_way_until();
            reply.history(result);
            applied.let_go(&|bytes| {
                if present() <= until {
                    pace(bytes);
                }
            });
        }
    }
}

/// Executes `request` once and sends the result to all `waiters`.
fn answer(shared: &Shared, askers: Vec<Asker>, request: &Request, courtesy: &Courtesy) {
    let pace: Pace<'_> = &|bytes| courtesy.step(bytes);
    let applied = shared.applied.load_full();
    let tickets = permitted(askers, request, &applied);
    if !tickets.is_empty() {
        let gone = Cell::new(0);
        let patience: Patience<'_> = &|bytes| {
            pace(bytes);
            gone.set(gone.get() + tickets[gone.get()..].iter().take_while(|ticket| !ticket.is_awaited()).count());
            gone.get() < tickets.len()
        };
        let begun = Instant::now();
        let outcome = read::run_for_the_wire(&applied, request.clone(), patience).map_err(|e| match e {
            Error::Refused(e) => e,
            Error::Fatal(text) => die(&server::Fatal::new(text)),
        });
        for (n, (outcome, ticket)) in std::iter::repeat_n(outcome, tickets.len()).zip(tickets).enumerate() {
            if n > 0 {
                pace(HAND_OVER);
            }
            observe(request, &outcome, (ticket.begun(), begun), shared.slow_apply);
            ticket.answer(outcome);
        }
    }
    applied.let_go(pace);
}

/// Returns the responders of the clients that are still waiting and are authorized in `applied`, which may be newer than the state that admitted them. Canceled reads are skipped so that they do not compete with their own retries.
fn permitted(askers: Vec<Asker>, request: &Request, applied: &Applied) -> Vec<Ticket> {
    let mut tickets = Vec::with_capacity(askers.len());
    for (ticket, who) in askers.into_iter().filter(|(ticket, _)| ticket.is_awaited()) {
        match access::check_read(&who, request, applied) {
            Ok(()) => tickets.push(ticket),
            Err(e) => ticket.answer(Err(e)),
        }
    }
    tickets
}

/// Records the metrics of a finished read, and logs it if it was slow.
pub fn observe(request: &Request, outcome: &Outcome, (asked, begun): (Option<Instant>, Instant), slow: Duration) {
    if let Request::Range(_) | Request::Txn(_) = request {
        slow::read(request, outcome.as_ref().map_err(ToString::to_string), (asked, begun), slow);
    }
    match (request, outcome) {
        (Request::Range(_), _) => {
            metrics::RANGES.inc();
            metrics::RANGE.of(Kind::Range, outcome.is_ok()).observe_seconds(begun.elapsed());
        }
        (Request::Hash(_), _) => metrics::HASH.observe_seconds(begun.elapsed()),
        (Request::HashKv(_), _) => metrics::HASH_KV.observe_seconds(begun.elapsed()),
        (_, Ok(Response::Txn(response))) => metrics::RANGES.add(ranges(response)),
        _ => {}
    }
}

/// Counts the range operations that a transaction executed, including nested ones.
fn ranges(txn: &pb::TxnResponse) -> u64 {
    let count = |op: &pb::ResponseOp| match &op.response {
        Some(pb::response_op::Response::ResponseRange(_)) => 1,
        Some(pb::response_op::Response::ResponseTxn(inner)) => ranges(inner),
        _ => 0,
    };
    txn.responses.iter().map(count).sum()
}

impl Ticket {
    /// Returns `false` if this is a unary call that the client has canceled.
    fn is_awaited(&self) -> bool {
        !matches!(self, Ticket::Unary { out, .. } if out.is_closed())
    }

    /// Sends the result to the caller. Does nothing if the caller has stopped waiting.
    pub fn answer(self, result: Result<Response, api::Error>) {
        match (self, result) {
            (Ticket::Unary { out, .. }, result) => drop(out.send(result)),
            (Ticket::Then(then), result) => (then.0)(result),
            (Ticket::Chunks { out, .. }, Err(e)) => drop(out.send(Err(e))),
            (Ticket::Image(out), Err(e)) => drop(out.send(Err(e))),
            (Ticket::Chunks { .. } | Ticket::Image(_), Ok(_)) => {}
        }
    }
}
