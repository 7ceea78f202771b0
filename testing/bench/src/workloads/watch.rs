//! The watch delivery workload. It puts to watched keys, and counts and validates every event.
//!
//! Each value starts with the put's sequence number, so event latency can be measured from when
//! that put was sent (or was due, in an open loop). An event must match its watcher's key and be
//! newer than the watcher's previous event. At the end, each watcher must have received exactly the
//! puts to its key. As in clientv3, a broken stream is reopened and its watchers resume after their
//! last events.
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
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

/// How long to wait for outstanding put responses after the run ends, and for the next event while
/// some are missing.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Interval for updating the progress counter.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a broken watch stream is reopened.
pub const REOPEN_DELAY: Duration = Duration::from_millis(100);
/// Size in bytes of the sequence number at the start of each value.
const SEQUENCE_BYTES: usize = 8;
/// Number of puts whose send and response times the watcher thread caches, so that it need not lock
/// the shared `PutLog` for every event. It covers a few batches of events replayed to a lagging
/// watcher.
const PUT_CACHE_SIZE: usize = 4096;

/// The instant from which an event's latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LatencyOrigin {
    /// Measure from when the put was sent.
    Sent,
    /// Measure from the put's response, as `watch-latency` does. The latency is zero if the event
    /// arrives first.
    Acknowledged,
}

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
    pub prev_kv: bool,
    pub value_size: usize,
    pub put_clients: usize,
    pub puts: Option<u64>,
    pub duration: Option<Duration>,
    pub pace: Pace,
    pub origin: LatencyOrigin,
    /// Whether to record per-second statistics.
    pub sample: bool,
    /// IDs of the server processes whose CPU time and memory are measured.
    pub servers: Vec<u32>,
}

impl Plan {
    /// Returns the expected total number of events, or `None` if the run is limited by time.
    pub fn events(&self) -> Option<u64> {
        let keys = self.keys.len().max(1) as u64;
        let watchers = (self.streams * self.watchers_per_stream) as u64;
        // The number of items that `key` gets when `n` items are assigned to the keys round-robin.
        let share = |n: u64, key: u64| n / keys + u64::from(key < n % keys);
        self.puts.map(|puts| (0..keys).map(|key| share(puts, key) * share(watchers, key)).sum())
    }
}

/// The measurements of a watch benchmark.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    pub creation: Samples,
    pub creation_took: Duration,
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
        self.creation.merge(later.creation);
        self.creation_took += later.creation_took;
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

/// The send and acknowledgment times of one put.
#[derive(Clone, Copy, Debug)]
struct PutRecord {
    sent_at: Instant,
    acked_at: Option<Instant>,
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
    prev_kv: bool,
    origin: LatencyOrigin,
    creation: RefCell<Samples>,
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
    origins: Vec<Option<Instant>>,
}

type Watchers = Rc<RefCell<Vec<Watcher>>>;

/// Runs the watch benchmark to completion.
pub fn run(plan: &Plan) -> io::Result<Outcome> {
    run_with_progress(plan, &AtomicU64::new(0))
}

/// Like [`run`], but stores the number of events received in `counter` so that other threads can
/// observe progress.
pub fn run_with_progress(plan: &Plan, counter: &AtomicU64) -> io::Result<Outcome> {
    let tracker = Arc::new(PutTracker::new(plan));
    let (runtime, local) = (runtime()?, LocalSet::new());
    let conns = Conn::open_all(&plan.target, plan.conns.min(plan.put_clients).max(1));
    let conns = runtime.block_on(local.run_until(conns)).map_err(into_io_error)?;
    std::thread::scope(|scope| {
        let (created_tx, created) = mpsc::channel();
        let watchers = scope.spawn(|| watch_all(plan, &tracker, created_tx, counter));
        let join_watchers = || {
            watchers.join().unwrap_or_else(|_| Err(io::Error::other("the watcher thread panicked")))
        };
        let Ok((creation, creation_took)) = created.recv() else {
            return Err(join_watchers().err().unwrap_or_else(|| {
                io::Error::other("the watcher thread exited before creating the watchers")
            }));
        };
        let (cpu, before, start) = (procs::own_cpu(), Usage::of_all(&plan.servers), Instant::now());
        let all_sent = AllSent(&tracker);
        let puts = runtime.block_on(local.run_until(put_all(plan, &conns, &tracker)));
        let puts_took = start.elapsed();
        drop(all_sent);
        let watch_result = join_watchers()?;
        Ok(Outcome {
            creation,
            creation_took,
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
    created: mpsc::Sender<(Samples, Duration)>,
    counter: &AtomicU64,
) -> io::Result<WatchResult> {
    if matches!(plan.pace, Pace::OpenLoop { .. }) {
        // Put latency is measured on the same core, so event processing must not delay the puts.
        crate::affinity::set_idle_priority();
    }
    runtime()?.block_on(LocalSet::new().run_until(listen(plan, tracker, created, counter)))
}

async fn listen(
    plan: &Plan,
    tracker: &Arc<PutTracker>,
    created: mpsc::Sender<(Samples, Duration)>,
    counter: &AtomicU64,
) -> io::Result<WatchResult> {
    let listener = Rc::new(Listener::new(plan, tracker.clone()));
    let start = Instant::now();
    let conns = match plan.streams {
        0 => Vec::new(),
        _ => Conn::open_all(&plan.target, plan.conns.max(1)).await.map_err(into_io_error)?,
    };
    // Open all streams concurrently, like etcd's `benchmark` tool, to measure watch creation under
    // contention.
    let mut opening = JoinSet::new();
    for number in 0..plan.streams {
        let (listener, conn) = (listener.clone(), conns[number % conns.len()].clone());
        opening.spawn_local(async move { listener.open(number, conn).await });
    }
    let (mut streams, mut all) = (JoinSet::new(), Vec::new());
    while let Some(opened) = opening.join_next().await {
        let (call, conn, watchers) = opened?.map_err(into_io_error)?;
        all.push(watchers.clone());
        let listener = listener.clone();
        streams.spawn_local(async move { listener.receive(call, conn, &watchers).await });
    }
    // Ignore the send error. The receiver is gone only if the puts could not start, and then no
    // events are expected.
    let _ = created.send((listener.creation.take(), start.elapsed()));
    tokio::select! {
        () = wait_for_events(tracker, &all) => {}
        () = listener.report_progress(counter) => {}
    }
    streams.shutdown().await;
    listener.events.borrow_mut().fail_many("event missing".to_owned(), tracker.missing(&all));
    Ok(WatchResult { events: listener.events.take(), last: listener.last_event.get() })
}

/// Returns an encoded request to watch `key` from `start_revision`. Zero means from now.
pub fn create(key: &Bytes, watch_id: i64, start_revision: i64, prev_kv: bool) -> Bytes {
    let create = pb::WatchCreateRequest {
        key: key.clone(),
        watch_id,
        start_revision,
        prev_kv,
        ..Default::default()
    };
    framed(create)
}

/// Encodes a watch creation request with its gRPC prefix.
pub fn framed(create: pb::WatchCreateRequest) -> Bytes {
    frame(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

async fn put_all(plan: &Plan, conns: &[Conn], tracker: &Arc<PutTracker>) -> io::Result<Samples> {
    let mut timer = PreciseTimer::timerfd()?;
    let start = Instant::now();
    let pacer = Rc::new(Pacer::new(plan.pace, start));
    let (issued, latencies) =
        (Rc::new(Cell::new(0)), Rc::new(RefCell::new(Samples::new(plan.sample))));
    let mut workers = JoinSet::new();
    for id in 0..plan.put_clients.max(1) {
        let conn = conns[id % conns.len()].clone();
        let (tracker, issued, latencies) = (tracker.clone(), issued.clone(), latencies.clone());
        let putter =
            Putter { tracker, issued, latencies, puts: plan.puts, value_size: plan.value_size };
        workers.spawn_local(putter.run(conn, pacer.clone()));
    }
    let end = plan.duration.map(|duration| start + duration);
    let timed_out = async {
        match end {
            Some(end) => tokio::time::sleep_until(end + DRAIN_TIMEOUT).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = pacer.tick(&mut timer, end) => {}
        () = async { while workers.join_next().await.is_some() {} } => {}
        () = timed_out => {}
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
    puts: Option<u64>,
    value_size: usize,
}

impl Putter {
    async fn run(self, mut conn: Conn, pacer: Rc<Pacer>) {
        while let Some(sent_at) = pacer.acquire().await {
            let number = self.issued.get();
            if self.puts.is_some_and(|puts| number >= puts) {
                pacer.close();
                return;
            }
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
        log.sent[index] = Some(PutRecord { sent_at, acked_at: None, counted: false });
    }

    fn record_ack(&self, number: u64) {
        let mut log = self.lock_log();
        log.mark_applied(number, self.key_of(number));
        if let Some(Some(sent)) = log.sent.get_mut(number as usize) {
            sent.acked_at = Some(Instant::now());
        }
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
            prev_kv: plan.prev_kv,
            origin: plan.origin,
            creation: RefCell::new(Samples::new(plan.sample)),
            events: RefCell::new(Samples::new(plan.sample)),
            last_event: Cell::new(None),
            put_cache: RefCell::new(vec![None; PUT_CACHE_SIZE]),
        }
    }

    /// Opens a watch stream and creates its watchers one at a time.
    async fn open(
        &self,
        number: usize,
        mut conn: Conn,
    ) -> Result<(Duplex, Conn, Watchers), Failure> {
        let mut call = conn.stream(Rpc::Watch).await?;
        let mut watchers = Vec::new();
        for index in 0..self.watchers_per_stream {
            let key = (number * self.watchers_per_stream + index) % self.tracker.keys.len().max(1);
            let start = Instant::now();
            call.sender.send(create(&self.tracker.keys[key], index as i64 + 1, 0, self.prev_kv))?;
            let message = call.receiver.next().await?.ok_or_else(malformed)?;
            let summary = skim::watch(&message, |_, _| {}).ok_or_else(malformed)?;
            if !summary.created || summary.canceled {
                let reason = String::from_utf8_lossy(summary.cancel_reason);
                return Err(Failure::InvalidResponse(format!("watcher not created: {reason}")));
            }
            self.creation.borrow_mut().add(start.elapsed());
            watchers.push(Watcher { key, last_revision: summary.revision, seen: 0 });
        }
        Ok((call, conn, Rc::new(RefCell::new(watchers))))
    }

    /// Reads a stream's events until the run ends, reopening the stream after an outage.
    async fn receive(&self, call: Duplex, mut conn: Conn, watchers: &Watchers) {
        let mut error = self.read_stream(call, watchers).await;
        while error.is_outage() {
            error = match self.reopen(&mut conn, watchers).await {
                Ok(call) => self.read_stream(call, watchers).await,
                Err(failure) => failure,
            };
        }
        self.fail(error.to_string());
    }

    /// Reads events until the stream fails or ends, and returns the reason.
    async fn read_stream(&self, mut call: Duplex, watchers: &Watchers) -> Failure {
        let messages = match call.receiver.messages().await {
            Ok(messages) => messages,
            Err(failure) => return failure,
        };
        let mut response = PartialResponse::default();
        let error = loop {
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
        };
        // Record latencies for the events of a partly received response too, because the reopened
        // watch resumes after them and will not deliver them again.
        self.deliver(&mut response);
        error
    }

    /// Opens a new stream and resumes each watcher after its last event.
    async fn reopen(&self, conn: &mut Conn, watchers: &Watchers) -> Result<Duplex, Failure> {
        tokio::time::sleep(REOPEN_DELAY).await;
        // Log in again, because a restarted server may no longer accept the token.
        conn.log_in().await?;
        let mut call = conn.stream(Rpc::Watch).await?;
        for (index, watcher) in watchers.borrow().iter().enumerate() {
            let key = &self.tracker.keys[watcher.key];
            call.sender.send(create(
                key,
                index as i64 + 1,
                watcher.last_revision + 1,
                self.prev_kv,
            ))?;
        }
        Ok(call)
    }

    /// Periodically stores the number of received events in `counter`. Never returns.
    async fn report_progress(&self, counter: &AtomicU64) {
        loop {
            counter.store(self.events.borrow().len(), Ordering::Relaxed);
            tokio::time::sleep(PROGRESS_INTERVAL).await;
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
            events.add(from.map_or(Duration::ZERO, |from| now.saturating_duration_since(from)));
        }
        self.last_event.set(Some(now));
    }

    /// Validates a watch event and returns the instant to measure its latency from. Returns `None`
    /// if latency is measured from the put's response and the event arrived before that response.
    fn check_event(
        &self,
        watcher: &mut Watcher,
        pair: &skim::Pair<'_>,
    ) -> Result<Option<Instant>, Failure> {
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
        Ok(match self.origin {
            LatencyOrigin::Sent => Some(sent.sent_at),
            LatencyOrigin::Acknowledged => sent.acked_at,
        })
    }

    /// Looks up the send and response times of put `number`, which caused an event. A cache avoids
    /// locking the `PutLog`, because the put thread would stall if this low-priority thread were
    /// descheduled while holding the lock.
    fn lookup_put(&self, number: u64, key: usize) -> Option<PutRecord> {
        let slot = &mut self.put_cache.borrow_mut()[number as usize % PUT_CACHE_SIZE];
        let is_usable =
            |sent: &PutRecord| self.origin == LatencyOrigin::Sent || sent.acked_at.is_some();
        if slot.is_none_or(|(cached_number, sent)| cached_number != number || !is_usable(&sent)) {
            *slot = self.tracker.lock_log().mark_applied(number, key).map(|sent| (number, sent));
        }
        slot.map(|(_, sent)| sent)
    }
}

/// Removes duplicates from `keys`, preserving their order.
pub fn distinct(keys: Vec<Bytes>) -> Vec<Bytes> {
    let mut seen_keys = BTreeMap::new();
    keys.into_iter().filter(|key| seen_keys.insert(key.clone(), ()).is_none()).collect()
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
                took: PROGRESS_INTERVAL,
                servers: Some([usage(from_ms), usage(until_ms)]),
                ..Outcome::default()
            }
        };
        let mut all = round(10, 30);
        all.merge(round(100, 150));
        let [before, after] = all.servers.unwrap();
        assert_eq!(((after.cpu - before.cpu).as_millis(), after.rss_anon), (70, 150));
        assert_eq!((all.events.len(), all.took), (2, 2 * PROGRESS_INTERVAL));
    }
}
