//! The watch delivery workload. It puts to watched keys, and counts and validates every event.
//!
//! Each value starts with the put's sequence number, so event latency can be measured from when that put was sent (or was due, in an open loop). An event must match its watcher's key and be newer than the watcher's previous event. At the end, each watcher must have received exactly the puts to its key. As in clientv3, a broken stream is reopened and its watchers resume after their last events.
//!
//! Puts and watchers use separate threads and connections, so that a put response never queues behind thousands of events.

use crate::conn::Conn;
use crate::pacer::{Alarm, Pace, Pacer};
use crate::procs::{self, Usage};
use crate::runner::{refused, runtime};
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

/// How long to wait for outstanding put responses after the run ends, and for the next event while some are missing.
const PATIENCE: Duration = Duration::from_secs(60);
const CHECK: Duration = Duration::from_millis(1);
/// Interval for updating the progress counter.
const LOOK: Duration = Duration::from_millis(100);
/// Delay before a broken watch stream is reopened.
pub const REOPEN: Duration = Duration::from_millis(100);
/// Size in bytes of the sequence number at the start of each value.
const NUMBER: usize = 8;
/// Number of puts that the watcher thread caches, enough for a few batches of replayed history.
const KNOWN: usize = 4096;

/// The instant from which an event's latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Measure from when the put was sent.
    Sent,
    /// Measure from the put's response, as `watch-latency` does. The latency is zero if the event arrives first.
    Answered,
}

/// The parameters of a watch benchmark.
#[derive(Clone, Debug)]
pub struct Plan {
    pub target: Target,
    /// Number of connections for the watch streams. Puts use the same number of additional connections, but at most one per client.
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
    pub origin: Origin,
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
    /// Resource usage of the servers after all watchers were created and after the last event. `None` if a server has exited.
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
struct Sent {
    from: Instant,
    answered: Option<Instant>,
    /// Whether the put is counted among the expected events. That happens when its response or first event arrives.
    counted: bool,
}

/// State shared between the put thread and the watcher thread.
#[derive(Debug)]
struct Board {
    keys: Vec<Bytes>,
    ledger: Mutex<Ledger>,
    /// Set when all puts have completed.
    all_sent: AtomicBool,
}

#[derive(Debug)]
struct Ledger {
    sent: Vec<Option<Sent>>,
    of_key: Vec<u64>,
}

/// State and measurements shared by the tasks that read the watch streams.
#[derive(Debug)]
struct Listener {
    board: Arc<Board>,
    watchers_per_stream: usize,
    prev_kv: bool,
    origin: Origin,
    creation: RefCell<Samples>,
    events: RefCell<Samples>,
    last_event: Cell<Option<Instant>>,
    /// A direct-mapped cache of puts by sequence number, because many watchers receive an event for the same put.
    known: RefCell<Vec<Option<(u64, Sent)>>>,
}

/// The event latencies and the time of the last event, as measured by the watcher thread.
struct Heard {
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
struct Response {
    /// The watch ID, or 0 until that field arrives. Requested IDs start at 1.
    watch_id: i64,
    /// For each event so far, the instant from which its latency is measured.
    origins: Vec<Option<Instant>>,
}

type Watchers = Rc<RefCell<Vec<Watcher>>>;

/// Runs the watch benchmark to completion.
pub fn run(plan: &Plan) -> io::Result<Outcome> {
    run_seen(plan, &AtomicU64::new(0))
}

/// Like [`run`], but stores the number of events received in `counter` so that other threads can observe progress.
pub fn run_seen(plan: &Plan, seen: &AtomicU64) -> io::Result<Outcome> {
    let board = Arc::new(Board::new(plan));
    let (runtime, local) = (runtime()?, LocalSet::new());
    let conns = Conn::open_all(&plan.target, plan.conns.min(plan.put_clients).max(1));
    let conns = runtime.block_on(local.run_until(conns)).map_err(refused)?;
    std::thread::scope(|scope| {
        let (tell, created) = mpsc::channel();
        let watchers = scope.spawn(|| watch_all(plan, &board, tell, seen));
        let heard = || watchers.join().unwrap_or_else(|_| Err(io::Error::other("the watcher thread panicked")));
        let Ok((creation, creation_took)) = created.recv() else {
            return Err(heard().err().unwrap_or_else(|| io::Error::other("the watcher thread exited before creating the watchers")));
        };
        let (cpu, before, start) = (procs::own_cpu(), Usage::of_all(&plan.servers), Instant::now());
        let all_sent = AllSent(&board);
        let puts = runtime.block_on(local.run_until(put_all(plan, &conns, &board)));
        let puts_took = start.elapsed();
        drop(all_sent);
        let heard = heard()?;
        Ok(Outcome {
            creation,
            creation_took,
            puts: puts?,
            puts_took,
            events: heard.events,
            took: heard.last.map_or(puts_took, |last| last - start),
            own_cpu: procs::own_cpu().saturating_sub(cpu),
            servers: Usage::since(before.ok(), &plan.servers),
        })
    })
}

/// A guard that signals the watcher thread on drop that no more puts follow, even if the puts failed.
struct AllSent<'a>(&'a Board);

impl Drop for AllSent<'_> {
    fn drop(&mut self) {
        self.0.all_sent.store(true, Ordering::Release);
    }
}

/// Runs the watcher thread. Reports on `created` once all watchers exist, and then receives events until none are missing.
fn watch_all(
    plan: &Plan,
    board: &Arc<Board>,
    created: mpsc::Sender<(Samples, Duration)>,
    seen: &AtomicU64,
) -> io::Result<Heard> {
    if matches!(plan.pace, Pace::Open { .. }) {
        // Put latency is measured on the same core, so event processing must not delay the puts.
        crate::affinity::give_way();
    }
    runtime()?.block_on(LocalSet::new().run_until(listen(plan, board, created, seen)))
}

async fn listen(
    plan: &Plan,
    board: &Arc<Board>,
    created: mpsc::Sender<(Samples, Duration)>,
    seen: &AtomicU64,
) -> io::Result<Heard> {
    let listener = Rc::new(Listener::new(plan, board.clone()));
    let start = Instant::now();
    let conns = match plan.streams {
        0 => Vec::new(),
        _ => Conn::open_all(&plan.target, plan.conns.max(1)).await.map_err(refused)?,
    };
    // Open all streams concurrently, like etcd's `benchmark` tool, to measure watch creation under contention.
    let mut opening = JoinSet::new();
    for number in 0..plan.streams {
        let (listener, conn) = (listener.clone(), conns[number % conns.len()].clone());
        opening.spawn_local(async move { listener.open(number, conn).await });
    }
    let (mut streams, mut all) = (JoinSet::new(), Vec::new());
    while let Some(opened) = opening.join_next().await {
        let (call, conn, watchers) = opened?.map_err(refused)?;
        all.push(watchers.clone());
        let listener = listener.clone();
        streams.spawn_local(async move { listener.receive(call, conn, &watchers).await });
    }
    // Ignore the send error. The receiver is gone only if the puts could not start, and then no events are expected.
    let _ = created.send((listener.creation.take(), start.elapsed()));
    tokio::select! {
        () = wait_for_events(board, &all) => {}
        () = listener.tell(seen) => {}
    }
    streams.shutdown().await;
    listener.events.borrow_mut().fail_many("event missing".to_owned(), board.missing(&all));
    Ok(Heard { events: listener.events.take(), last: listener.last_event.get() })
}

/// Returns an encoded request to watch `key` from `start_revision`. Zero means from now.
pub fn create(key: &Bytes, watch_id: i64, start_revision: i64, prev_kv: bool) -> Bytes {
    let create = pb::WatchCreateRequest { key: key.clone(), watch_id, start_revision, prev_kv, ..Default::default() };
    framed(create)
}

/// Encodes a watch creation request with its gRPC prefix.
pub fn framed(create: pb::WatchCreateRequest) -> Bytes {
    frame(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

async fn put_all(plan: &Plan, conns: &[Conn], board: &Arc<Board>) -> io::Result<Samples> {
    let mut alarm = Alarm::precise()?;
    let start = Instant::now();
    let pacer = Rc::new(Pacer::new(plan.pace, start));
    let (issued, times) = (Rc::new(Cell::new(0)), Rc::new(RefCell::new(Samples::new(plan.sample))));
    let mut workers = JoinSet::new();
    for id in 0..plan.put_clients.max(1) {
        let conn = conns[id % conns.len()].clone();
        let (board, issued, times) = (board.clone(), issued.clone(), times.clone());
        let job = Putter { board, issued, times, puts: plan.puts, value_size: plan.value_size };
        workers.spawn_local(job.work(conn, pacer.clone()));
    }
    let end = plan.duration.map(|duration| start + duration);
    let too_late = async {
        match end {
            Some(end) => tokio::time::sleep_until(end + PATIENCE).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = pacer.tick(&mut alarm, end) => {}
        () = async { while workers.join_next().await.is_some() {} } => {}
        () = too_late => {}
    }
    let outstanding = workers.len() as u64;
    workers.shutdown().await;
    let mut times = times.take();
    times.fail_many("no response before the end of the run".to_owned(), outstanding);
    Ok(times)
}

/// A client that writes to the watched keys.
struct Putter {
    board: Arc<Board>,
    issued: Rc<Cell<u64>>,
    times: Rc<RefCell<Samples>>,
    puts: Option<u64>,
    value_size: usize,
}

impl Putter {
    async fn work(self, mut conn: Conn, pacer: Rc<Pacer>) {
        while let Some(from) = pacer.turn().await {
            let number = self.issued.get();
            if self.puts.is_some_and(|puts| number >= puts) {
                pacer.close();
                return;
            }
            self.issued.set(number + 1);
            let framed = self.request(number);
            self.board.note_sent(number, from);
            let answer = conn.unary(Rpc::Put, framed).await;
            match answer {
                Ok(_) => {
                    self.times.borrow_mut().add(from.elapsed());
                    self.board.note_answer(number);
                }
                Err(failure) => {
                    self.times.borrow_mut().fail(failure.to_string());
                    if failure.is_lost() {
                        return;
                    }
                }
            }
        }
    }

    fn request(&self, number: u64) -> Bytes {
        let mut value = BytesMut::zeroed(self.value_size.max(NUMBER));
        (&mut value[..NUMBER]).put_u64_le(number);
        let key = self.board.keys[self.board.key_of(number)].clone();
        frame(&pb::PutRequest { key, value: value.freeze(), ..pb::PutRequest::default() })
    }
}

/// Waits until the watchers have received all expected events, or none arrives for `DRAIN_TIMEOUT`.
async fn wait_for_events(board: &Board, all: &[Watchers]) {
    while !board.all_sent.load(Ordering::Acquire) {
        tokio::time::sleep(CHECK).await;
    }
    let (mut missing, mut since) = (board.missing(all), Instant::now());
    while missing > 0 && since.elapsed() < PATIENCE {
        tokio::time::sleep(CHECK).await;
        let left = board.missing(all);
        if left < missing {
            (missing, since) = (left, Instant::now());
        }
    }
}

impl Board {
    fn new(plan: &Plan) -> Board {
        let ledger = Ledger { sent: Vec::new(), of_key: vec![0; plan.keys.len()] };
        Board { keys: plan.keys.clone(), ledger: Mutex::new(ledger), all_sent: AtomicBool::new(false) }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn key_of(&self, number: u64) -> usize {
        (number % self.keys.len().max(1) as u64) as usize
    }

    fn note_sent(&self, number: u64, from: Instant) {
        let mut ledger = self.ledger();
        let place = number as usize;
        if ledger.sent.len() <= place {
            ledger.sent.resize(place + 1, None);
        }
        ledger.sent[place] = Some(Sent { from, answered: None, counted: false });
    }

    fn note_answer(&self, number: u64) {
        let mut ledger = self.ledger();
        ledger.owed(number, self.key_of(number));
        if let Some(Some(sent)) = ledger.sent.get_mut(number as usize) {
            sent.answered = Some(Instant::now());
        }
    }

    /// Returns the number of expected events that the watchers have not received.
    fn missing(&self, all: &[Watchers]) -> u64 {
        let ledger = self.ledger();
        let missing = |watcher: &Watcher| ledger.of_key[watcher.key].saturating_sub(watcher.seen);
        all.iter().map(|watchers| watchers.borrow().iter().map(missing).sum::<u64>()).sum()
    }
}

impl Ledger {
    /// Marks put `number` as applied, so that all watchers of its key expect an event. Either the response or an event proves this, because a response can be lost with its connection.
    fn owed(&mut self, number: u64, key: usize) -> Option<Sent> {
        let sent = self.sent.get_mut(number as usize)?.as_mut()?;
        self.of_key[key] += u64::from(!sent.counted);
        sent.counted = true;
        Some(*sent)
    }
}

impl Listener {
    fn new(plan: &Plan, board: Arc<Board>) -> Listener {
        Listener {
            board,
            watchers_per_stream: plan.watchers_per_stream,
            prev_kv: plan.prev_kv,
            origin: plan.origin,
            creation: RefCell::new(Samples::new(plan.sample)),
            events: RefCell::new(Samples::new(plan.sample)),
            last_event: Cell::new(None),
            known: RefCell::new(vec![None; KNOWN]),
        }
    }

    /// Opens a watch stream and creates its watchers one at a time.
    async fn open(&self, number: usize, mut conn: Conn) -> Result<(Duplex, Conn, Watchers), Failure> {
        let mut call = conn.stream(Rpc::Watch).await?;
        let mut watchers = Vec::new();
        for place in 0..self.watchers_per_stream {
            let key = (number * self.watchers_per_stream + place) % self.board.keys.len().max(1);
            let start = Instant::now();
            call.sender.send(create(&self.board.keys[key], place as i64 + 1, 0, self.prev_kv))?;
            let answer = call.receiver.next().await?.ok_or_else(malformed)?;
            let seen = skim::watch(&answer, |_, _| {}).ok_or_else(malformed)?;
            if !seen.created || seen.canceled {
                let why = String::from_utf8_lossy(seen.cancel_reason);
                return Err(Failure::Wrong(format!("watcher not created: {why}")));
            }
            self.creation.borrow_mut().add(start.elapsed());
            watchers.push(Watcher { key, last_revision: seen.revision, seen: 0 });
        }
        Ok((call, conn, Rc::new(RefCell::new(watchers))))
    }

    /// Reads a stream's events until the run ends, reopening the stream after an outage.
    async fn receive(&self, call: Duplex, mut conn: Conn, watchers: &Watchers) {
        let mut ended = self.read_stream(call, watchers).await;
        while ended.is_outage() {
            ended = match self.reopen(&mut conn, watchers).await {
                Ok(call) => self.read_stream(call, watchers).await,
                Err(failure) => failure,
            };
        }
        self.fail(ended.to_string());
    }

    /// Reads events until the stream fails or ends, and returns the reason.
    async fn read_stream(&self, mut call: Duplex, watchers: &Watchers) -> Failure {
        let messages = match call.receiver.messages().await {
            Ok(messages) => messages,
            Err(failure) => return failure,
        };
        let mut response = Response::default();
        let ended = loop {
            let part = match messages.next_part().await {
                Ok(Some(part)) => part,
                Ok(None) => break Failure::Wrong("the watch stream ended".to_owned()),
                Err(failure) => break failure,
            };
            if let Err(failure) = self.read(&part.fields, &mut response, &mut watchers.borrow_mut()) {
                self.fail(failure.to_string());
            }
            if part.is_last {
                self.deliver(&mut response);
            }
        };
        // Count the events of an incomplete response too, because the watchers resume after them.
        self.deliver(&mut response);
        ended
    }

    /// Opens a new stream and resumes each watcher after its last event.
    async fn reopen(&self, conn: &mut Conn, watchers: &Watchers) -> Result<Duplex, Failure> {
        tokio::time::sleep(REOPEN).await;
        // Log in again, because a restarted server may no longer accept the token.
        conn.log_in().await?;
        let mut call = conn.stream(Rpc::Watch).await?;
        for (place, watcher) in watchers.borrow().iter().enumerate() {
            let key = &self.board.keys[watcher.key];
            call.sender.send(create(key, place as i64 + 1, watcher.last_revision + 1, self.prev_kv))?;
        }
        Ok(call)
    }

    /// Periodically stores the number of received events in `counter`. Never returns.
    async fn tell(&self, seen: &AtomicU64) {
        loop {
            seen.store(self.events.borrow().len(), Ordering::Relaxed);
            tokio::time::sleep(LOOK).await;
        }
    }

    fn fail(&self, text: String) {
        self.events.borrow_mut().fail(text);
    }

    /// Parses and validates the next protobuf fields of a watch response.
    fn read(&self, fields: &[u8], response: &mut Response, watchers: &mut [Watcher]) -> Result<(), Failure> {
        let mut checked = Ok(());
        let seen = skim::watch(fields, |seen, pair| {
            let place = usize::try_from(seen.watch_id.max(response.watch_id) - 1).ok();
            let sent = match place.and_then(|place| watchers.get_mut(place)) {
                Some(watcher) => self.event(watcher, &pair),
                None => Err(Failure::Wrong("event for an unknown watch ID".to_owned())),
            };
            match sent {
                Ok(from) => response.origins.push(from),
                Err(failure) => checked = Err(failure),
            }
        });
        let seen = seen.ok_or_else(malformed)?;
        response.watch_id = seen.watch_id.max(response.watch_id);
        if seen.canceled {
            return Err(Failure::Wrong(format!("watch canceled: {}", String::from_utf8_lossy(seen.cancel_reason))));
        }
        checked
    }

    /// Records event latencies once a response is complete, because a real client sees no event before then.
    fn deliver(&self, response: &mut Response) {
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

    /// Validates an event and returns the instant to measure its latency from, or `None` if that is a put response that has not arrived yet.
    fn event(&self, watcher: &mut Watcher, pair: &skim::Pair<'_>) -> Result<Option<Instant>, Failure> {
        if pair.key != self.board.keys[watcher.key] {
            return Err(Failure::Wrong("event for a key that the watcher does not watch".to_owned()));
        }
        if pair.mod_revision <= watcher.last_revision {
            return Err(Failure::Wrong("event out of revision order".to_owned()));
        }
        watcher.last_revision = pair.mod_revision;
        watcher.seen += 1;
        let number = pair.value.first_chunk::<NUMBER>().map(|bytes| u64::from_le_bytes(*bytes));
        let sent = number.and_then(|number| self.sent(number, watcher.key));
        let sent = sent.ok_or_else(|| Failure::Wrong("event does not match any put that was sent".to_owned()))?;
        Ok(match self.origin {
            Origin::Sent => Some(sent.from),
            Origin::Answered => sent.answered,
        })
    }

    /// Looks up the put that caused an event. Uses a cache to avoid the shared lock, because puts need it and this low-priority thread may be descheduled while holding it.
    fn sent(&self, number: u64, key: usize) -> Option<Sent> {
        let place = &mut self.known.borrow_mut()[number as usize % KNOWN];
        let will_do = |sent: &Sent| self.origin == Origin::Sent || sent.answered.is_some();
        if place.is_none_or(|(known, sent)| known != number || !will_do(&sent)) {
            *place = self.board.ledger().owed(number, key).map(|sent| (number, sent));
        }
        place.map(|(_, sent)| sent)
    }
}

/// Removes duplicates from `keys`, preserving their order.
pub fn distinct(keys: Vec<Bytes>) -> Vec<Bytes> {
    let mut places = BTreeMap::new();
    keys.into_iter().filter(|key| places.insert(key.clone(), ()).is_none()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_add_up_without_what_the_servers_used_between_them() {
        let round = |from_ms, until_ms| {
            let usage = |ms| Usage { cpu: Duration::from_millis(ms), rss_anon: ms, vm_rss: 0, vm_hwm: 0 };
            let mut events = Samples::default();
            events.add(CHECK);
            Outcome { events, took: LOOK, servers: Some([usage(from_ms), usage(until_ms)]), ..Outcome::default() }
        };
        let mut all = round(10, 30);
        all.merge(round(100, 150));
        let [before, after] = all.servers.unwrap();
        assert_eq!(((after.cpu - before.cpu).as_millis(), after.rss_anon), (70, 150));
        assert_eq!((all.events.len(), all.took), (2, 2 * LOOK));
    }
}
