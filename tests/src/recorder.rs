//! Clients that concurrently read and write a few keys through all members and record the history of their operations.
//!
//! [`crate::linear`] checks the history for linearizability, and [`verify_history`] also compares it with the store's events. After an error, the outcome of a write is unknown, unless the error proves that it was never proposed (see [`was_not_proposed`]).

use crate::ask::{self, Op};
use crate::cluster::Seats;
use crate::linear::{Call, Content, Expected, Judged, Operation, Outcome, check, check_log};
use crate::rng::Rng;
use crate::wire::Wire;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::{Code, Status};

/// Prefix of all keys that the workload uses.
const PREFIX: &str = "r/";
/// Delay before a client tries another member after an error.
const BACK_OFF: Duration = Duration::from_millis(20);

/// Parameters of the recorded workload.
#[derive(Clone, Debug)]
pub struct Habits {
    pub seed: u64,
    pub clients: u64,
    pub keys: u64,
    /// Delay between a response and the client's next request.
    pub pause: Duration,
    /// Timeout for each request.
    pub patience: Duration,
    /// How long a failed read, or a write that was never proposed, is retried on other members before the test fails. `None` disables retries.
    pub insist: Option<Duration>,
}

impl Default for Habits {
    fn default() -> Habits {
        Habits {
            seed: 1,
            clients: 6,
            keys: 5,
            pause: Duration::from_millis(2),
            patience: Duration::from_millis(1500),
            insist: None,
        }
    }
}

/// Handle to the running workload clients.
#[derive(Debug)]
pub struct Recorder {
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    habits: Habits,
    started: Instant,
    urls: Mutex<Vec<String>>,
    book: Mutex<Book>,
    /// Number of acknowledged writes.
    acknowledged: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Book {
    operations: Vec<Operation>,
    last_value: u64,
    errors: BTreeMap<String, u64>,
    marks: Vec<(u64, u64)>,
}

/// The operations and errors that the workload clients recorded.
#[derive(Debug)]
pub struct Record {
    pub operations: Vec<Operation>,
    /// Number of occurrences of each error.
    pub errors: BTreeMap<String, u64>,
    /// The time and raft term of each call to [`Recorder::mark`].
    marks: Vec<(u64, u64)>,
}

impl Record {
    /// Returns, for each test phase delimited by `Recorder::mark`, the number of writes with an unknown outcome and the increase in the raft term.
    pub fn parts(&self) -> Vec<(u64, u64)> {
        let open = self.operations.iter().filter(|operation| operation.outcome == Outcome::Unknown);
        let part = |(&(from, before), &(till, after)): (&(u64, u64), &(u64, u64))| {
            (open.clone().filter(|operation| (from..till).contains(&operation.from)).count() as u64, after - before)
        };
        self.marks.iter().zip(self.marks.iter().skip(1)).map(part).collect()
    }
}

impl Recorder {
    /// Starts the workload clients against the members at `urls`.
    pub fn start(habits: Habits, urls: Vec<String>) -> Recorder {
        let (stop, stopped) = watch::channel(false);
        let clients = habits.clients;
        let shared = Arc::new(Shared {
            habits,
            started: Instant::now(),
            urls: Mutex::new(urls),
            book: Mutex::new(Book::default()),
            acknowledged: watch::Sender::new(0),
        });
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            tasks.spawn(Client::new(shared.clone(), number).work(stopped.clone()));
        }
        Recorder { shared, stop, clients: tasks }
    }

    /// Replaces the member URLs that the clients choose from.
    pub fn redirect(&self, urls: Vec<String>) {
        *lock(&self.shared.urls) = urls;
    }

    /// Marks the start of the next test phase (see [`Record::phases`]). `term` is the cluster's current raft term.
    pub fn mark(&self, term: u64) {
        let mut book = lock(&self.shared.book);
        book.marks.push((nanos(&self.shared), term));
    }

    /// Waits until `writes` writes sent after this call are acknowledged, and returns the time of the first acknowledgment.
    ///
    /// # Errors
    /// Fails if that takes longer than `timeout`.
    pub async fn progress(&self, more: usize, patience: Duration) -> Result<Instant, String> {
        let (from, began) = (nanos(&self.shared), Instant::now());
        let mut count = self.shared.acknowledged.subscribe();
        let waiting = async {
            loop {
                if let Some(first) = self.shared.first_of(more, from) {
                    return first;
                }
                count.changed().await.expect("the recorder owns the channel's sender");
            }
        };
        let done = tokio::time::timeout(patience, waiting).await;
        let first =
            done.map_err(|_| format!("fewer than {more} writes succeeded within {patience:?}; errors so far: {:?}", self.errors()))?;
        Ok(began + Duration::from_nanos(first - from))
    }

    /// Returns the number of occurrences of each error so far.
    pub fn errors(&self) -> BTreeMap<String, u64> {
        lock(&self.shared.book).errors.clone()
    }

    /// Stops the clients and returns the recorded history.
    pub async fn end(mut self) -> Record {
        self.stop.send_replace(true);
        while let Some(done) = self.clients.join_next().await {
            done.unwrap_or_else(|e| panic!("client task failed: {e}"));
        }
        let book = std::mem::take(&mut *lock(&self.shared.book));
        Record { operations: book.operations, errors: book.errors, marks: book.marks }
    }
}

impl Shared {
    /// Returns the earliest acknowledgment time among the writes sent after `start`, once at least `writes` of them have succeeded.
    fn first_of(&self, more: usize, from: u64) -> Option<u64> {
        let book = lock(&self.book);
        let later = |o: &&Operation| o.from > from && matches!(o.outcome, Outcome::Written { .. });
        let recent = book.operations.iter().rev().take_while(|o| o.till > from).filter(later);
        let answers: Vec<u64> = recent.map(|o| o.till).collect();
        (answers.len() >= more).then(|| answers.into_iter().min()).flatten()
    }

    fn next_value(&self) -> u64 {
        let mut book = lock(&self.book);
        book.last_value += 1;
        book.last_value
    }

    fn note(&self, key: &str, call: Call, from: u64, answer: &Result<Outcome, Status>) {
        let outcome = answer.clone().unwrap_or(Outcome::Unknown);
        let mut book = lock(&self.book);
        let till = nanos(self);
        if let Err(error) = answer {
            *book.errors.entry(plain(error)).or_default() += 1;
        }
        // Omit writes that were never proposed and reads that failed, because neither constrains the history.
        let nothing = call == Call::Get && answer.is_err() || answer.as_ref().is_err_and(was_not_proposed);
        if !nothing {
            book.operations.push(Operation { key: key.to_owned(), call, from, till, outcome });
        }
        drop(book);
        if matches!(outcome, Outcome::Written { .. }) {
            self.acknowledged.send_modify(|count| *count += 1);
        }
    }
}

fn nanos(shared: &Shared) -> u64 {
    u64::try_from(shared.started.elapsed().as_nanos()).expect("elapsed nanoseconds should fit in u64")
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poison| poison.into_inner())
}

/// Formats only the code and message of an error, so that errors from different addresses are counted together.
fn plain(error: &Status) -> String {
    format!("{:?}: {}", error.code(), error.message())
}

/// Returns whether `error` proves that the request was never proposed to raft.
pub fn was_not_proposed(error: &Status) -> bool {
    let said = ["etcdserver: no leader", "etcdserver: too many requests", "raft proposal dropped"];
    said.iter().any(|text| error.message().contains(text)) || was_not_sent(error)
}

/// Returns whether the request failed before it was sent, because there was no connection.
fn was_not_sent(error: &Status) -> bool {
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        if cause.to_string().contains("tcp connect error") || cause.to_string().contains("tcp open error") {
            return true;
        }
        source = cause.source();
    }
    error.code() == Code::Unavailable && error.message().starts_with("not ready: ")
}

struct Client {
    shared: Arc<Shared>,
    rng: Rng,
    url: String,
    wires: BTreeMap<String, Wire>,
    /// The last content that this client observed for each key.
    seen: BTreeMap<String, Option<Content>>,
}

impl Client {
    fn new(shared: Arc<Shared>, number: u64) -> Client {
        let rng = Rng::new(shared.habits.seed ^ (number + 1) << 40);
        let mut client = Client { shared, rng, url: String::new(), wires: BTreeMap::new(), seen: BTreeMap::new() };
        client.go_elsewhere();
        client
    }

    async fn work(mut self, stopped: watch::Receiver<bool>) {
        while !*stopped.borrow() {
            let key = format!("{PREFIX}{}", self.rng.below(self.shared.habits.keys));
            let call = self.next_call(&key);
            self.perform(&key, call, &stopped).await;
            if self.rng.one_in(50) {
                self.go_elsewhere();
            }
            tokio::time::sleep(self.shared.habits.pause).await;
        }
    }

    fn next_call(&mut self, key: &str) -> Call {
        match self.rng.below(10) {
            0..4 => Call::Get,
            4..7 => Call::Put(self.shared.next_value()),
            n => {
                let seen = self.seen.get(key).copied().flatten();
                let by_value = Expected::Value(seen.map(|content| content.value));
                let by_revision = Expected::Revision(seen.map_or(0, |content| content.revision));
                let expected = if n == 7 && seen.is_some() { by_value } else { by_revision };
                Call::Swap { expected, new: self.shared.next_value() }
            }
        }
    }

    /// Sends `call`. If retries are enabled, tries other members until the call succeeds or its outcome is unknown.
    async fn perform(&mut self, key: &str, call: Call, stopped: &watch::Receiver<bool>) {
        let began = Instant::now();
        loop {
            let from = nanos(&self.shared);
            let answer = self.send(key, call).await;
            self.shared.note(key, call, from, &answer);
            let error = match answer {
                Ok(outcome) => return self.remember(key, call, outcome),
                Err(error) => error,
            };
            self.go_elsewhere();
            tokio::time::sleep(BACK_OFF).await;
            let again = call == Call::Get || was_not_proposed(&error);
            let Some(insist) = self.shared.habits.insist.filter(|_| again && !*stopped.borrow()) else { return };
            assert!(began.elapsed() < insist, "no member accepted {call:?} on {key} within {insist:?}: {error:?}");
        }
    }

    fn remember(&mut self, key: &str, call: Call, outcome: Outcome) {
        let content = match (outcome, call) {
            (Outcome::Read { found, .. }, _) => found,
            (Outcome::Written { revision }, Call::Put(value) | Call::Swap { new: value, .. }) => {
                Some(Content { value, revision })
            }
            _ => None,
        };
        self.seen.insert(key.to_owned(), content);
    }

    fn go_elsewhere(&mut self) {
        let others: Vec<String> = lock(&self.shared.urls).iter().filter(|url| **url != self.url).cloned().collect();
        if !others.is_empty() {
            self.url = self.rng.pick(&others).clone();
        }
    }

    async fn send(&mut self, key: &str, call: Call) -> Result<Outcome, Status> {
        let connect = || Wire::lazy(&self.url, self.shared.habits.patience);
        let wire = self.wires.entry(self.url.clone()).or_insert_with(connect);
        send(wire, key, call, false).await
    }
}

/// Sends one request. A serializable get reads the member's local state, which may be stale.
///
/// # Errors
/// Returns the member's error, or a timeout error if it does not respond.
pub async fn send(wire: &Wire, key: &str, call: Call, serializable: bool) -> Result<Outcome, Status> {
    match call {
        Call::Get => {
            let request = pb::RangeRequest { serializable, ..ask::get(key) };
            wire.unary(ask::RANGE, &request).await.map(|answer| read(&answer))
        }
        Call::Put(value) => {
            let answer: pb::PutResponse = wire.unary(ask::PUT, &ask::put(key, &text_of(value))).await?;
            Ok(Outcome::Written { revision: answer.header.map_or(0, |header| header.revision) })
        }
        Call::Swap { expected, new } => {
            wire.unary(ask::TXN, &swap(key, expected, new)).await.map(|answer| swapped(&answer))
        }
    }
}

/// Encodes `value` as a zero-padded decimal string of 100 bytes.
fn text_of(value: u64) -> String {
    format!("{value:0100}")
}

fn swap(key: &str, expected: Expected, new: u64) -> pb::TxnRequest {
    let found = match expected {
        Expected::Value(None) => ask::absent(key),
        Expected::Value(Some(value)) => ask::value_is(key, &text_of(value)),
        Expected::Revision(revision) => {
            ask::comparison(key, 2, 0, Some(pb::compare::TargetUnion::ModRevision(revision)))
        }
    };
    ask::txn(vec![found], vec![ask::put(key, &text_of(new)).op()], vec![ask::get(key).op()])
}

fn swapped(answer: &pb::TxnResponse) -> Outcome {
    let revision = answer.header.as_ref().map_or(0, |header| header.revision);
    match answer.responses.first().and_then(|response| response.response.as_ref()) {
        Some(pb::response_op::Response::ResponseRange(range)) if !answer.succeeded => {
            Outcome::Read { found: range.kvs.first().map(content), revision }
        }
        _ => Outcome::Written { revision },
    }
}

fn read(answer: &pb::RangeResponse) -> Outcome {
    let revision = answer.header.as_ref().map_or(0, |header| header.revision);
    Outcome::Read { found: answer.kvs.first().map(content), revision }
}

fn content(kv: &KeyValue) -> Content {
    let value = std::str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok());
    let value = value.unwrap_or_else(|| panic!("value was not written by this workload: {kv:?}"));
    Content { value, revision: kv.mod_revision }
}

/// Reads the workload's writes from a member's watch history, as `(revision, key, value)`.
pub async fn events(url: &str) -> Vec<(i64, String, u64)> {
    let wire = Wire::connect(url).await;
    let everything: pb::RangeResponse = wire.unary(ask::RANGE, &ask::everything()).await.expect("Range failed");
    let newest =
        everything.kvs.iter().filter(|kv| kv.key.starts_with(PREFIX.as_bytes())).map(|kv| kv.mod_revision).max();
    let request = pb::WatchCreateRequest { start_revision: 1, ..ask::watch(PREFIX, &ask::prefix_end(PREFIX)) };
    let mut stream = wire.stream(ask::WATCH, ask::create(request).encode_to_vec().into(), &[]);
    let mut all: Vec<(i64, String, u64)> = Vec::new();
    while all.last().map(|event| event.0) < newest {
        let response: pb::WatchResponse = stream.next().await.expect("watch stream failed").expect("watch stream ended early");
        assert!(!response.canceled, "{response:?}");
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            all.push((kv.mod_revision, String::from_utf8_lossy(&kv.key).into_owned(), content(&kv).value));
        }
    }
    all
}

/// Asserts that all members have the same data, that the history is linearizable, and that every member has every acknowledged write.
pub async fn judge(seats: &Seats, record: &Record) -> Judged {
    seats.agree().await;
    let judged = check(&record.operations).unwrap_or_else(|e| panic!("not linearizable: {e}"));
    for n in seats.running() {
        let events = events(&seats.url(n)).await;
        check_log(&record.operations, &events).unwrap_or_else(|e| panic!("history does not match the events of member {n}: {e}"));
    }
    judged
}
