//! Reader threads: everything that only looks, on the newest published state, and takes longer than a network thread may
//! be held up.
//!
//! Unary reads share small pools, lists one and single keys another: somebody's lists keep nobody from a large object, or from one
//! that is not in memory. Who asks for a list that waits already [shares it](Lists). Catching up has a thread, or a watcher would wait for lists with each piece of the past, and its cache
//! list everything anew. Hashes look at the whole database, for tens of seconds where it is large: they have a thread for
//! themselves, too, one after the other. A stream (RangeStream, Snapshot) may be as slow as its client, so it has
//! a thread of its own: clients that stop reading must not take the pool away from the others. What it looks at is held
//! in the page store meanwhile; a client that takes nothing for [`STALL_MAX`] is let go.

use super::courtesy::Courtesy;
use super::image::Outgoing;
use super::lists::Lists;
use super::queue::{Sender, queue};
use super::{Chunks, Image, Shared, Ticket, background, core::die, slow};
use api::pb::etcdserverpb as pb;
use crossbeam_channel::bounded;
use rpc::metrics;
use server::member::Outcome;
use server::{Request, Response, Who, access, read};
use sha2::{Digest, Sha256};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::TrySendError;
use std::time::{Duration, Instant};
use store::watch::{HistoryJob, HistoryResult};
use store::{Applied, Error, Kind, Pace, Patience};
use tokio::sync::mpsc;

/// Reads that may wait for a thread; beyond it clients are told that there are too many.
const QUEUE_MAX: usize = 16_384;
/// Hashes that may wait for theirs.
const HASHES_MAX: usize = 64;
/// Bytes in one message of a database snapshot (etcd `snapshotSendBufferSize`).
const SNAPSHOT_CHUNK: usize = 32 * 1024;
/// Streams at a time; each has a thread. Beyond it clients are told that there are too many.
const STREAMS_MAX: usize = 256;
/// A stream whose client takes nothing for so long ends: it holds pages that could be free.
const STALL_MAX: Duration = Duration::from_secs(300);
/// How long a full stream waits before it looks again.
const STALL_PACE: Duration = Duration::from_millis(2);
/// … and so many times until it looks what it keeps from others.
const STALL_LOOK: u32 = 250;
/// What is read of history, the hub and a network thread have to pass on: all three together keep to the share of long work.
const HISTORY_WEIGHT: u32 = 2;
/// What handing an answer to one more asker takes, as bytes of work.
const HAND_OVER: usize = 4 << 10;

/// One read.
#[derive(Debug)]
pub enum Job {
    Read { ticket: Ticket, who: Who, request: Request },
    Snapshot { ticket: Ticket },
    History { job: HistoryJob, reply: super::hub::Feed },
}

/// What a thread of a pool is given.
enum Task {
    Job(Job),
    /// For all who [wait for it](Lists).
    List(pb::RangeRequest),
}

/// Who waits for a single answer.
type Asker = (Ticket, Who);

/// The pools.
#[derive(Clone)]
pub struct Readers {
    lists: Sender<Task>,
    keys: Sender<Task>,
    history: Sender<Task>,
    hashes: Sender<Task>,
    askers: Arc<Lists<Asker>>,
    shared: Arc<Shared>,
    streams: Arc<AtomicUsize>,
}

impl Readers {
    /// Starts `threads` threads for each kind of unary reads, and those for history and hashes.
    ///
    /// # Errors
    /// The operating system gave no thread.
    pub fn start(threads: usize, shared: &Arc<Shared>) -> std::io::Result<Readers> {
        let askers = Arc::new(Lists::new(QUEUE_MAX));
        let pool = |name, threads, waiting_max| pool(name, threads, waiting_max, shared, &askers);
        Ok(Readers {
            lists: pool("lister", threads, QUEUE_MAX)?,
            keys: pool("reader", threads, QUEUE_MAX)?,
            history: pool("historian", 1, QUEUE_MAX)?,
            hashes: pool("hasher", 1, HASHES_MAX)?,
            askers,
            shared: shared.clone(),
            streams: Arc::default(),
        })
    }

    /// Queues a read, or starts a stream.
    pub fn run(&self, job: Job) {
        let pool = match job {
            Job::Read { ticket: Ticket::Chunks(_), .. } | Job::Snapshot { .. } => return self.stream(job),
            // Catching up must not be lost: there is one of these at a time.
            Job::History { .. } => return drop(self.history.send(Task::Job(job))),
            Job::Read { ticket, who, request: Request::Range(range) } if !range.range_end.is_empty() => {
                return self.list(range, (ticket, who));
            }
            Job::Read { request: Request::Hash(_) | Request::HashKv(_), .. } => &self.hashes,
            Job::Read { request: Request::Range(_) | Request::MemberList(_), .. } => &self.keys,
            Job::Read { .. } => &self.lists,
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

    fn stream(&self, job: Job) {
        if self.streams.fetch_add(1, Ordering::Relaxed) >= STREAMS_MAX {
            self.streams.fetch_sub(1, Ordering::Relaxed);
            return job.refuse(api::Error::RequestTooManyRequests);
        }
        let (shared, streams) = (self.shared.clone(), self.streams.clone());
        // Handed over when there is a thread to take it: a client must be told when there is none.
        let (hand, taken) = bounded(1);
        let started = background("stream".into(), move || {
            if let Ok(job) = taken.recv() {
                counted(|| look(&shared, job, &Courtesy::new(shared.clone())));
            }
            streams.fetch_sub(1, Ordering::Relaxed);
        });
        match started {
            // The thread waits for it.
            Ok(_) => drop(hand.send(job)),
            Err(e) => {
                self.streams.fetch_sub(1, Ordering::Relaxed);
                tracing::warn!(error = %e, "cannot start a thread for a stream");
                job.refuse(api::Error::RequestTooManyRequests);
            }
        }
    }
}

impl Job {
    fn refuse(self, why: api::Error) {
        if let Job::Read { ticket, .. } | Job::Snapshot { ticket } = self {
            ticket.answer(Err(why));
        }
    }
}

/// Threads that take tasks from one queue.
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

/// Sends when there is room; false when the client is gone, or as good as gone: then the channel closes without an end,
/// which is not mistaken for one.
fn send<T>(out: &mpsc::Sender<T>, message: T) -> bool {
    send_meanwhile(out, message, &mut || ())
}

/// As [`send`]; calls `meanwhile` now and then while there is no room.
fn send_meanwhile<T>(out: &mpsc::Sender<T>, mut message: T, meanwhile: &mut dyn FnMut()) -> bool {
    let mut full_since = None;
    let mut naps = 0u32;
    loop {
        match out.try_send(message) {
            Ok(()) => return true,
            Err(mpsc::error::TrySendError::Closed(_)) => return false,
            Err(mpsc::error::TrySendError::Full(back)) => message = back,
        }
        if full_since.get_or_insert_with(Instant::now).elapsed() >= STALL_MAX {
            return false;
        }
        std::thread::sleep(STALL_PACE);
        naps += 1;
        if naps.is_multiple_of(STALL_LOOK) {
            meanwhile();
        }
    }
}

fn counted(read: impl FnOnce()) {
    metrics::OPEN_READS.add(1);
    read();
    metrics::OPEN_READS.add(-1);
}

fn look(shared: &Shared, job: Job, courtesy: &Courtesy) {
    let pace: Pace<'_> = &|bytes| courtesy.step(bytes);
    match job {
        Job::Snapshot { ticket: Ticket::Image(out) } => {
            let begun = Instant::now();
            snapshot(shared, shared.applied.load_full(), &out, pace);
            metrics::BACKEND_SNAPSHOT.observe_seconds(begun.elapsed());
        }
        Job::Read { ticket: Ticket::Chunks(out), who, request: Request::Range(request) } => {
            let applied = shared.applied.load_full();
            range_stream(shared, &applied, &who, request, &out, pace);
            applied.let_go(pace);
        }
        Job::Read { ticket, who, request } => answer(shared, vec![(ticket, who)], &request, courtesy),
        Job::Snapshot { ticket } => ticket.answer(Err(api::Error::Other("not a snapshot stream".into()))),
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

/// Reads once for all who have asked for the same.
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

/// Those who still wait, and may read that; the state may be another than the one that was asked before. Lists that took too long
/// would be read on beside those that are asked for in their place.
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

/// Tells metrics and log of one asker's read.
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

/// Ranges that a transaction was made of.
fn ranges(txn: &pb::TxnResponse) -> u64 {
    let count = |op: &pb::ResponseOp| match &op.response {
        Some(pb::response_op::Response::ResponseRange(_)) => 1,
        Some(pb::response_op::Response::ResponseTxn(inner)) => ranges(inner),
        _ => 0,
    };
    txn.responses.iter().map(count).sum()
}

fn range_stream(
    shared: &Shared,
    applied: &Arc<Applied>,
    who: &Who,
    request: pb::RangeRequest,
    out: &Chunks,
    pace: Pace<'_>,
) {
    let stream = applied.range_stream(&request, shared.max_request_bytes);
    let stream =
        stream.and_then(|stream| Ok(access::check_read(who, &Request::Range(request), applied).map(|()| stream)?));
    let mut stream = match stream {
        Ok(stream) => stream,
        Err(Error::Refused(e)) => {
            send(out, Err(e));
            return;
        }
        Err(Error::Fatal(text)) => die(&server::Fatal::new(text)),
    };
    loop {
        failpoint::point!("beforeRangeStreamChunk");
        match stream.next_chunk(pace) {
            Ok(None) => {
                send(out, unchanged(shared, applied, who).map(|()| None));
                return;
            }
            Ok(Some(chunk)) => {
                let response = pb::RangeStreamResponse { range_response: Some(chunk) };
                if !send(out, Ok(Some(response))) {
                    return;
                }
            }
            Err(Error::Refused(e)) => {
                send(out, Err(e));
                return;
            }
            Err(Error::Fatal(text)) => die(&server::Fatal::new(text)),
        }
    }
}

/// As etcd, a stream that took longer than users and roles stayed the same ends with an error, complete as it is.
fn unchanged(shared: &Shared, applied: &Applied, who: &Who) -> Result<(), api::Error> {
    access::check_revision(&who.claim(applied.auth())?, shared.applied.load().auth())
}

fn snapshot(shared: &Shared, applied: Arc<Applied>, out: &Image, pace: Pace<'_>) {
    let mut image = Outgoing::new(applied.image(), shared.images.clone());
    let version = applied.storage_version().unwrap_or_default().to_owned();
    // The rest of it would be kept as long as the client takes.
    applied.let_go(pace);
    let total = image.size();
    let mut digest = Sha256::new();
    let mut sent = 0;
    let mut buffer = vec![0; SNAPSHOT_CHUNK];
    while sent < total {
        let n = usize::try_from(total - sent).unwrap_or(SNAPSHOT_CHUNK).min(SNAPSHOT_CHUNK);
        if let Err(e) = image.read_at(&mut buffer[..n], sent, pace) {
            die(&server::Fatal::new(format!("page store: {e}")));
        }
        digest.update(&buffer[..n]);
        pace(n);
        sent += n as u64;
        let blob = bytes::Bytes::copy_from_slice(&buffer[..n]);
        let message =
            pb::SnapshotResponse { header: None, remaining_bytes: total - sent, blob, version: version.clone() };
        if !send_meanwhile(out, Ok(Some(message)), &mut || image.relieve(sent, pace)) {
            return;
        }
    }
    let blob = bytes::Bytes::copy_from_slice(&digest.finalize());
    let last = pb::SnapshotResponse { header: None, remaining_bytes: 0, blob, version };
    if send(out, Ok(Some(last))) {
        send(out, Ok(None));
    }
}

impl Ticket {
    /// Whether somebody still waits for a single answer.
    fn is_awaited(&self) -> bool {
        !matches!(self, Ticket::Unary { out, .. } if out.is_closed())
    }

    /// Delivers the answer; a caller that went away is fine.
    pub fn answer(self, result: Result<Response, api::Error>) {
        match (self, result) {
            (Ticket::Unary { out, .. }, result) => drop(out.send(result)),
            (Ticket::Then(then), result) => (then.0)(result),
            (Ticket::Chunks(out), Err(e)) => drop(out.try_send(Err(e))),
            (Ticket::Image(out), Err(e)) => drop(out.try_send(Err(e))),
            (Ticket::Chunks(_) | Ticket::Image(_), Ok(_)) => {}
        }
    }
}
