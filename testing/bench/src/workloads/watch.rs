//! The watch delivery workload. It puts to watched keys, and counts and validates every event.
//!
//! Each value starts with the put's sequence number, so event latency can be measured from when
//! that put was sent (or was due, in an open loop). An event must match its watcher's key and be
//! newer than the watcher's previous event. At the end, each watcher must have received exactly the
//! puts to its key.
//!
//! Puts and watchers use separate threads and connections, so that a put response never queues
//! behind thousands of events.

use crate::conn::Conn;
use crate::pacer::{Pace, Pacer, PreciseTimer};
use crate::procs::{self, Usage};
use crate::runner::{into_io_error, runtime};
use crate::samples::Samples;
use crate::skim;
use crate::wire::{Duplex, Failure, Rpc, Target, frame};
use crate::workloads::kv::malformed;
use api::pb::etcdserverpb as pb;
use api::pb::etcdserverpb::watch_request::RequestUnion;
use bytes::{BufMut, Bytes, BytesMut};
use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

/// How long to wait for outstanding put responses after the run ends, and for the next event while
/// some are missing.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Size in bytes of the sequence number at the start of each value.
const SEQUENCE_BYTES: usize = 8;
/// Number of puts whose send times the watcher thread caches, so that it need not lock
/// the shared `PutLog` for every event. It covers a few batches of events replayed to a lagging
/// watcher.
const PUT_CACHE_SIZE: usize = 4096;

/// The parameters of a watch benchmark.
#[derive(Clone, Debug)]
pub struct Plan {
    pub target: Target,
    /// Number of connections for the watch streams. Puts use the same number of additional
    /// connections, but at most one per client.
    pub conns: usize,
    pub streams: usize,
    pub watchers_per_stream: usize,
    /// The watched keys. Watcher `i` and put `i` both use key `i % keys.len()`.
    pub keys: Vec<Bytes>,
    pub value_size: usize,
    pub put_clients: usize,
    pub duration: Duration,
    pub pace: Pace,
    /// IDs of the server processes whose CPU time and memory are measured.
    pub servers: Vec<u32>,
}

/// The measurements of a watch benchmark.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    pub puts: Samples,
    /// Time from the first put to the last put response.
    pub puts_took: Duration,
    pub events: Samples,
    /// Time from the first put to the last event.
    pub took: Duration,
    pub own_cpu: Duration,
    /// Resource usage of the servers after all watchers were created and after the last event.
    /// `None` if a server has exited.
    pub servers: Option<[Usage; 2]>,
}

impl Outcome {
    /// Adds the results of a later run, excluding the server CPU time used between the two.
    pub fn merge(&mut self, later: Outcome) {
        self.puts.merge(later.puts);
        self.puts_took += later.puts_took;
        self.events.merge(later.events);
        self.took += later.took;
        self.own_cpu += later.own_cpu;
        self.servers = self.servers.zip(later.servers).map(|([first, until], [from, last])| {
            [first, Usage { cpu: until.cpu + last.cpu.saturating_sub(from.cpu), ..last }]
        });
    }
}

/// The send time of one put.
#[derive(Clone, Copy, Debug)]
struct PutRecord {
    sent_at: Instant,
    /// Whether the put is counted among the expected events. That happens when its response or
    /// first event arrives.
    counted: bool,
}

/// State shared between the put thread and the watcher thread.
#[derive(Debug)]
struct PutTracker {
    keys: Vec<Bytes>,
    log: Mutex<PutLog>,
    /// Set when all puts have completed.
    all_sent: AtomicBool,
}

#[derive(Debug)]
struct PutLog {
    sent: Vec<Option<PutRecord>>,
    applied_per_key: Vec<u64>,
}

/// State and measurements shared by the tasks that read the watch streams.
#[derive(Debug)]
struct Listener {
    tracker: Arc<PutTracker>,
    watchers_per_stream: usize,
    events: RefCell<Samples>,
    last_event: Cell<Option<Instant>>,
    /// A direct-mapped cache of puts by sequence number, because many watchers receive an event for
    /// the same put.
    put_cache: RefCell<Vec<Option<(u64, PutRecord)>>>,
}

/// The event latencies and the time of the last event, as measured by the watcher thread.
struct WatchResult {
    events: Samples,
    last: Option<Instant>,
}

/// The state of one watcher on a stream.
#[derive(Clone, Debug)]
struct Watcher {
    key: usize,
    last_revision: i64,
    seen: u64,
}

/// A watch response that has been only partly received.
#[derive(Debug, Default)]
struct PartialResponse {
    /// The watch ID, or 0 until that field arrives. Requested IDs start at 1.
    watch_id: i64,
    /// For each event so far, the instant from which its latency is measured.
    origins: Vec<Instant>,
}

type Watchers = Rc<RefCell<Vec<Watcher>>>;

/// Runs the watch benchmark to completion.
pub fn run(plan: &Plan) -> io::Result<Outcome> {
    let tracker = Arc::new(PutTracker::new(plan));
    let (runtime, local) = (runtime()?, LocalSet::new());
    let conns = Conn::open_all(&plan.target, plan.conns.min(plan.put_clients).max(1));
    let conns = runtime.block_on(local.run_until(conns)).map_err(into_io_error)?;
    std::thread::scope(|scope| {
        let (created_tx, created) = mpsc::channel();
        let watchers = scope.spawn(|| watch_all(plan, &tracker, created_tx));
        let join_watchers = || {
            watchers.join().unwrap_or_else(|_| Err(io::Error::other("the watcher thread panicked")))
        };
        if created.recv().is_err() {
            return Err(join_watchers().err().unwrap_or_else(|| {
                io::Error::other("the watcher thread exited before creating the watchers")
            }));
        }

        let (cpu, before, start) = (procs::own_cpu(), Usage::of_all(&plan.servers), Instant::now());
        let all_sent = AllSent(&tracker);
        let puts = runtime.block_on(local.run_until(put_all(plan, &conns, &tracker)));
        let puts_took = start.elapsed();
        drop(all_sent);
        let watch_result = join_watchers()?;
        Ok(Outcome {
            puts: puts?,
            puts_took,
            events: watch_result.events,
            took: watch_result.last.map_or(puts_took, |last| last - start),
            own_cpu: procs::own_cpu().saturating_sub(cpu),
            servers: Usage::since(before.ok(), &plan.servers),
        })
    })
}

/// A guard that signals the watcher thread on drop that no more puts follow, even if the puts
/// failed.
struct AllSent<'a>(&'a PutTracker);

impl Drop for AllSent<'_> {
    fn drop(&mut self) {
        self.0.all_sent.store(true, Ordering::Release);
    }
}

/// Runs the watcher thread. Reports on `created` once all watchers exist, and then receives events
/// until none are missing.
fn watch_all(
    plan: &Plan,
    tracker: &Arc<PutTracker>,
    created: mpsc::Sender<()>,
) -> io::Result<WatchResult> {
    if matches!(plan.pace, Pace::OpenLoop { .. }) {
        // Put latency is measured on the same core, so event processing must not delay the puts.
        crate::affinity::set_idle_priority();
    }
    runtime()?.block_on(LocalSet::new().run_until(listen(plan, tracker, created)))
}

async fn listen(
    plan: &Plan,
    tracker: &Arc<PutTracker>,
    created: mpsc::Sender<()>,
) -> io::Result<WatchResult> {
    let listener = Rc::new(Listener::new(plan, tracker.clone()));
    let conns = match plan.streams {
        0 => Vec::new(),
        _ => Conn::open_all(&plan.target, plan.conns.max(1)).await.map_err(into_io_error)?,
    };

    let mut opening = JoinSet::new();
    for number in 0..plan.streams {
        let (listener, conn) = (listener.clone(), conns[number % conns.len()].clone());
        opening.spawn_local(async move { listener.open(number, conn).await });
    }
    let (mut streams, mut all) = (JoinSet::new(), Vec::new());
    while let Some(opened) = opening.join_next().await {
        let (call, watchers) = opened?.map_err(into_io_error)?;
        all.push(watchers.clone());
        let listener = listener.clone();
        streams.spawn_local(async move { listener.receive(call, &watchers).await });
    }
    // Ignore the send error. The receiver is gone only if the puts could not start, and then no
    // events are expected.
    let _ = created.send(());

    wait_for_events(tracker, &all).await;
    streams.shutdown().await;
    listener.events.borrow_mut().fail_many("event missing".to_owned(), tracker.missing(&all));
    Ok(WatchResult { events: listener.events.take(), last: listener.last_event.get() })
}

/// Encodes a watch creation request with its gRPC prefix.
pub fn framed(create: pb::WatchCreateRequest) -> Bytes {
    frame(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

async fn put_all(plan: &Plan, conns: &[Conn], tracker: &Arc<PutTracker>) -> io::Result<Samples> {
    let mut timer = PreciseTimer::timerfd()?;
    let start = Instant::now();
    let pacer = Rc::new(Pacer::new(plan.pace, start));
    let issued = Rc::new(Cell::new(0));
    let latencies = Rc::new(RefCell::new(Samples::default()));

    let mut workers = JoinSet::new();
    for id in 0..plan.put_clients.max(1) {
        let conn = conns[id % conns.len()].clone();
        let (tracker, issued, latencies) = (tracker.clone(), issued.clone(), latencies.clone());
        let putter = Putter { tracker, issued, latencies, value_size: plan.value_size };
        workers.spawn_local(putter.run(conn, pacer.clone()));
    }

    let end = start + plan.duration;
    tokio::select! {
        biased;
        () = pacer.tick(&mut timer, Some(end)) => {}
        () = async { while workers.join_next().await.is_some() {} } => {}
        () = tokio::time::sleep_until(end + DRAIN_TIMEOUT) => {}
    }
    let outstanding = workers.len() as u64;
    workers.shutdown().await;
    let mut latencies = latencies.take();
    latencies.fail_many("no response before the end of the run".to_owned(), outstanding);
    Ok(latencies)
}

/// A client that writes to the watched keys.
struct Putter {
    tracker: Arc<PutTracker>,
    issued: Rc<Cell<u64>>,
    latencies: Rc<RefCell<Samples>>,
    value_size: usize,
}

impl Putter {
    async fn run(self, mut conn: Conn, pacer: Rc<Pacer>) {
        while let Some(sent_at) = pacer.acquire().await {
            let number = self.issued.get();
            self.issued.set(number + 1);
            let framed = self.request(number);
            self.tracker.record_sent(number, sent_at);
            let result = conn.unary(Rpc::Put, framed).await;
            match result {
                Ok(_) => {
                    self.latencies.borrow_mut().add(sent_at.elapsed());
                    self.tracker.record_ack(number);
                }
                Err(failure) => {
                    self.latencies.borrow_mut().fail(failure.to_string());
                    if failure.is_unreachable() {
                        return;
                    }
                }
            }
        }
    }

    fn request(&self, number: u64) -> Bytes {
        let mut value = BytesMut::zeroed(self.value_size.max(SEQUENCE_BYTES));
        (&mut value[..SEQUENCE_BYTES]).put_u64_le(number);
        let key = self.tracker.keys[self.tracker.key_of(number)].clone();
        frame(&pb::PutRequest { key, value: value.freeze(), ..pb::PutRequest::default() })
    }
}

/// Waits until the watchers have received all expected events, or none arrives for `DRAIN_TIMEOUT`.
async fn wait_for_events(tracker: &PutTracker, all: &[Watchers]) {
    while !tracker.all_sent.load(Ordering::Acquire) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let (mut missing, mut since) = (tracker.missing(all), Instant::now());
    while missing > 0 && since.elapsed() < DRAIN_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let still_missing = tracker.missing(all);
        if still_missing < missing {
            (missing, since) = (still_missing, Instant::now());
        }
    }
}

impl PutTracker {
    fn new(plan: &Plan) -> PutTracker {
        let log = PutLog { sent: Vec::new(), applied_per_key: vec![0; plan.keys.len()] };
        PutTracker {
            keys: plan.keys.clone(),
            log: Mutex::new(log),
            all_sent: AtomicBool::new(false),
        }
    }

    fn lock_log(&self) -> MutexGuard<'_, PutLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn key_of(&self, number: u64) -> usize {
        (number % self.keys.len().max(1) as u64) as usize
    }

    fn record_sent(&self, number: u64, sent_at: Instant) {
        let mut log = self.lock_log();
        let index = number as usize;
        if log.sent.len() <= index {
            log.sent.resize(index + 1, None);
        }
        log.sent[index] = Some(PutRecord { sent_at, counted: false });
    }

    fn record_ack(&self, number: u64) {
        self.lock_log().mark_applied(number, self.key_of(number));
    }

    /// Returns the number of expected events that the watchers have not received.
    fn missing(&self, all: &[Watchers]) -> u64 {
        let log = self.lock_log();
        let missing =
            |watcher: &Watcher| log.applied_per_key[watcher.key].saturating_sub(watcher.seen);
        all.iter().map(|watchers| watchers.borrow().iter().map(missing).sum::<u64>()).sum()
    }
}

impl PutLog {
    /// Marks put `number` as applied, so that all watchers of its key expect an event. Either the
    /// response or an event proves this, because a response can be lost with its connection.
    fn mark_applied(&mut self, number: u64, key: usize) -> Option<PutRecord> {
        let sent = self.sent.get_mut(number as usize)?.as_mut()?;
        self.applied_per_key[key] += u64::from(!sent.counted);
        sent.counted = true;
        Some(*sent)
    }
}

impl Listener {
    fn new(plan: &Plan, tracker: Arc<PutTracker>) -> Listener {
        Listener {
            tracker,
            watchers_per_stream: plan.watchers_per_stream,
            events: RefCell::default(),
            last_event: Cell::new(None),
            put_cache: RefCell::new(vec![None; PUT_CACHE_SIZE]),
        }
    }

    /// Opens a watch stream and creates its watchers one at a time.
    async fn open(&self, number: usize, mut conn: Conn) -> Result<(Duplex, Watchers), Failure> {
        let mut call = conn.stream(Rpc::Watch).await?;
        let mut watchers = Vec::new();
        for index in 0..self.watchers_per_stream {
            let key = (number * self.watchers_per_stream + index) % self.tracker.keys.len().max(1);
            let create = pb::WatchCreateRequest {
                key: self.tracker.keys[key].clone(),
                watch_id: index as i64 + 1,
                ..Default::default()
            };
            call.sender.send(framed(create))?;

            let message = call.receiver.next().await?.ok_or_else(malformed)?;
            let summary = skim::watch(&message, |_, _| {}).ok_or_else(malformed)?;
            if !summary.created || summary.canceled {
                let reason = String::from_utf8_lossy(summary.cancel_reason);
                return Err(Failure::InvalidResponse(format!("watcher not created: {reason}")));
            }
            watchers.push(Watcher { key, last_revision: summary.revision, seen: 0 });
        }
        Ok((call, Rc::new(RefCell::new(watchers))))
    }

    /// Reads a stream's events until the run ends. A broken stream counts as an error.
    async fn receive(&self, call: Duplex, watchers: &Watchers) {
        let error = self.read_stream(call, watchers).await;
        self.fail(error.to_string());
    }

    /// Reads events until the stream fails or ends, and returns the reason.
    async fn read_stream(&self, mut call: Duplex, watchers: &Watchers) -> Failure {
        let messages = match call.receiver.messages().await {
            Ok(messages) => messages,
            Err(failure) => return failure,
        };
        let mut response = PartialResponse::default();
        loop {
            let part = match messages.next_part().await {
                Ok(Some(part)) => part,
                Ok(None) => break Failure::InvalidResponse("the watch stream ended".to_owned()),
                Err(failure) => break failure,
            };
            if let Err(failure) = self.read(&part.fields, &mut response, &mut watchers.borrow_mut())
            {
                self.fail(failure.to_string());
            }
            if part.is_last {
                self.deliver(&mut response);
            }
        }
    }

    fn fail(&self, text: String) {
        self.events.borrow_mut().fail(text);
    }

    /// Parses and validates the next protobuf fields of a watch response.
    fn read(
        &self,
        fields: &[u8],
        response: &mut PartialResponse,
        watchers: &mut [Watcher],
    ) -> Result<(), Failure> {
        let mut checked = Ok(());
        let summary = skim::watch(fields, |summary, pair| {
            let index = usize::try_from(summary.watch_id.max(response.watch_id) - 1).ok();
            let sent = match index.and_then(|index| watchers.get_mut(index)) {
                Some(watcher) => self.check_event(watcher, &pair),
                None => Err(Failure::InvalidResponse("event for an unknown watch ID".to_owned())),
            };
            match sent {
                Ok(from) => response.origins.push(from),
                Err(failure) => checked = Err(failure),
            }
        });
        let summary = summary.ok_or_else(malformed)?;
        response.watch_id = summary.watch_id.max(response.watch_id);
        if summary.canceled {
            return Err(Failure::InvalidResponse(format!(
                "watch canceled: {}",
                String::from_utf8_lossy(summary.cancel_reason)
            )));
        }
        checked
    }

    /// Records event latencies once a response is complete, because a real client sees no event
    /// before then.
    fn deliver(&self, response: &mut PartialResponse) {
        response.watch_id = 0;
        if response.origins.is_empty() {
            return;
        }
        let (now, mut events) = (Instant::now(), self.events.borrow_mut());
        for from in response.origins.drain(..) {
            events.add(now.saturating_duration_since(from));
        }
        self.last_event.set(Some(now));
    }

    /// Validates a watch event and returns the instant to measure its latency from.
    fn check_event(
        &self,
        watcher: &mut Watcher,
        pair: &skim::Pair<'_>,
    ) -> Result<Instant, Failure> {
        if pair.key != self.tracker.keys[watcher.key] {
            return Err(Failure::InvalidResponse(
                "event for a key that the watcher does not watch".to_owned(),
            ));
        }
        if pair.mod_revision <= watcher.last_revision {
            return Err(Failure::InvalidResponse("event out of revision order".to_owned()));
        }
        watcher.last_revision = pair.mod_revision;
        watcher.seen += 1;
        let number =
            pair.value.first_chunk::<SEQUENCE_BYTES>().map(|bytes| u64::from_le_bytes(*bytes));
        let sent = number.and_then(|number| self.lookup_put(number, watcher.key));
        let sent = sent.ok_or_else(|| {
            Failure::InvalidResponse("event does not match any put that was sent".to_owned())
        })?;
        Ok(sent.sent_at)
    }

    /// Looks up the send time of put `number`, which caused an event. A cache avoids
    /// locking the `PutLog`, because the put thread would stall if this low-priority thread were
    /// descheduled while holding the lock.
    fn lookup_put(&self, number: u64, key: usize) -> Option<PutRecord> {
        let slot = &mut self.put_cache.borrow_mut()[number as usize % PUT_CACHE_SIZE];
        if slot.is_none_or(|(cached_number, _)| cached_number != number) {
            *slot = self.tracker.lock_log().mark_applied(number, key).map(|sent| (number, sent));
        }
        slot.map(|(_, sent)| sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_excludes_server_cpu_between_rounds() {
        let round = |from_ms, until_ms| {
            let usage =
                |ms| Usage { cpu: Duration::from_millis(ms), rss_anon: ms, vm_rss: 0, vm_hwm: 0 };
            let mut events = Samples::default();
            events.add(POLL_INTERVAL);
            Outcome {
                events,
                took: POLL_INTERVAL,
                servers: Some([usage(from_ms), usage(until_ms)]),
                ..Outcome::default()
            }
        };
        let mut all = round(10, 30);
        all.merge(round(100, 150));
        let [before, after] = all.servers.unwrap();
        assert_eq!(((after.cpu - before.cpu).as_millis(), after.rss_anon), (70, 150));
        assert_eq!((all.events.len(), all.took), (2, 2 * POLL_INTERVAL));
    }
}
