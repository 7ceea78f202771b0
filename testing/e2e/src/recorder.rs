//! Clients that concurrently read and write a few keys through all members and record the history
//! of their operations.
//!
//! [`crate::linear`] checks the history for linearizability, and [`verify_history`] also compares
//! it with the store's events. After an error, the outcome of a write is unknown, unless the error
//! proves that it was never proposed (see [`was_not_proposed`]).

use crate::cluster::TestCluster;
use crate::linear::{Call, CheckStats, Content, Expected, Operation, Outcome, check, check_log};
use crate::request::{self, Op};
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
pub struct WorkloadConfig {
    pub seed: u64,
    pub clients: u64,
    pub keys: u64,
    /// Delay between a response and the client's next request.
    pub pause: Duration,
    /// Timeout for each request.
    pub timeout: Duration,
    /// How long a failed read, or a write that was never proposed, is retried on other members
    /// before the test fails. `None` disables retries.
    pub retry_timeout: Option<Duration>,
}

impl Default for WorkloadConfig {
    fn default() -> WorkloadConfig {
        WorkloadConfig {
            seed: 1,
            clients: 6,
            keys: 5,
            pause: Duration::from_millis(2),
            timeout: Duration::from_millis(1500),
            retry_timeout: None,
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
    config: WorkloadConfig,
    started: Instant,
    urls: Mutex<Vec<String>>,
    journal: Mutex<Journal>,
    /// Number of acknowledged writes.
    acknowledged: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Journal {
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
    /// Boundaries of the test phases: the time (nanoseconds since the workload started) and raft
    /// term of each call to `Recorder::mark`.
    marks: Vec<(u64, u64)>,
}

impl Record {
    /// Returns, for each test phase delimited by `Recorder::mark`, the number of writes with an
    /// unknown outcome and the increase in the raft term.
    pub fn phases(&self) -> Vec<(u64, u64)> {
        let unknown =
            self.operations.iter().filter(|operation| operation.outcome == Outcome::Unknown);
        let part = |(&(start, before), &(end, after)): (&(u64, u64), &(u64, u64))| {
            (
                unknown.clone().filter(|operation| (start..end).contains(&operation.start)).count()
                    as u64,
                after - before,
            )
        };
        self.marks.iter().zip(self.marks.iter().skip(1)).map(part).collect()
    }
}

impl Recorder {
    /// Starts the workload clients against the members at `urls`.
    pub fn start(config: WorkloadConfig, urls: Vec<String>) -> Recorder {
        let (stop, stopped) = watch::channel(false);
        let clients = config.clients;
        let shared = Arc::new(Shared {
            config,
            started: Instant::now(),
            urls: Mutex::new(urls),
            journal: Mutex::new(Journal::default()),
            acknowledged: watch::Sender::new(0),
        });
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            tasks.spawn(Client::new(shared.clone(), number).run(stopped.clone()));
        }
        Recorder { shared, stop, clients: tasks }
    }

    /// Replaces the member URLs that the clients choose from.
    pub fn redirect(&self, urls: Vec<String>) {
        *lock(&self.shared.urls) = urls;
    }

    /// Marks the start of the next test phase (see [`Record::phases`]). `term` is the cluster's
    /// current raft term.
    pub fn mark(&self, term: u64) {
        let mut journal = lock(&self.shared.journal);
        journal.marks.push((nanos(&self.shared), term));
    }

    /// Waits until `writes` writes sent after this call are acknowledged, and returns the time of
    /// the first acknowledgment.
    ///
    /// # Errors
    /// Fails if that takes longer than `timeout`.
    pub async fn wait_for_writes(
        &self,
        writes: usize,
        timeout: Duration,
    ) -> Result<Instant, String> {
        let (start, began) = (nanos(&self.shared), Instant::now());
        let mut count = self.shared.acknowledged.subscribe();
        let waiting = async {
            loop {
                if let Some(first) = self.shared.first_ack_time(writes, start) {
                    return first;
                }
                count.changed().await.expect("the recorder owns the channel's sender");
            }
        };
        let result = tokio::time::timeout(timeout, waiting).await;
        let first = result.map_err(|_| {
            format!(
                "fewer than {writes} writes succeeded within {timeout:?}; errors so far: {:?}",
                self.errors()
            )
        })?;
        Ok(began + Duration::from_nanos(first - start))
    }

    /// Returns the number of occurrences of each error so far.
    pub fn errors(&self) -> BTreeMap<String, u64> {
        lock(&self.shared.journal).errors.clone()
    }

    /// Stops the clients and returns the recorded history.
    pub async fn finish(mut self) -> Record {
        self.stop.send_replace(true);
        while let Some(result) = self.clients.join_next().await {
            result.unwrap_or_else(|e| panic!("client task failed: {e}"));
        }
        let journal = std::mem::take(&mut *lock(&self.shared.journal));
        Record { operations: journal.operations, errors: journal.errors, marks: journal.marks }
    }
}

impl Shared {
    /// Returns the earliest acknowledgment time among the writes sent after `start`, once at least
    /// `writes` of them have succeeded.
    fn first_ack_time(&self, writes: usize, start: u64) -> Option<u64> {
        let journal = lock(&self.journal);
        let later =
            |o: &&Operation| o.start > start && matches!(o.outcome, Outcome::Written { .. });
        let recent = journal.operations.iter().rev().take_while(|o| o.end > start).filter(later);
        let end_times: Vec<u64> = recent.map(|o| o.end).collect();
        (end_times.len() >= writes).then(|| end_times.into_iter().min()).flatten()
    }

    fn next_value(&self) -> u64 {
        let mut journal = lock(&self.journal);
        journal.last_value += 1;
        journal.last_value
    }

    fn record(&self, key: &str, call: Call, start: u64, response: &Result<Outcome, Status>) {
        let outcome = response.clone().unwrap_or(Outcome::Unknown);
        let mut journal = lock(&self.journal);
        let end = nanos(self);
        if let Err(error) = response {
            *journal.errors.entry(error_label(error)).or_default() += 1;
        }
        // Omit writes that were never proposed and reads that failed, because neither constrains
        // the history.
        let skip = call == Call::Get && response.is_err()
            || response.as_ref().is_err_and(was_not_proposed);
        if !skip {
            journal.operations.push(Operation { key: key.to_owned(), call, start, end, outcome });
        }
        drop(journal);
        if matches!(outcome, Outcome::Written { .. }) {
            self.acknowledged.send_modify(|count| *count += 1);
        }
    }
}

fn nanos(shared: &Shared) -> u64 {
    u64::try_from(shared.started.elapsed().as_nanos())
        .expect("elapsed nanoseconds should fit in u64")
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poison| poison.into_inner())
}

/// Formats only the code and message of an error, so that errors from different addresses are
/// counted together.
fn error_label(error: &Status) -> String {
    format!("{:?}: {}", error.code(), error.message())
}

/// Returns whether `error` proves that the request was never proposed to raft.
pub fn was_not_proposed(error: &Status) -> bool {
    let messages =
        ["etcdserver: no leader", "etcdserver: too many requests", "raft proposal dropped"];
    messages.iter().any(|text| error.message().contains(text)) || was_not_sent(error)
}

/// Returns whether the request failed before it was sent, because there was no connection.
fn was_not_sent(error: &Status) -> bool {
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        if cause.to_string().contains("tcp connect error")
            || cause.to_string().contains("tcp open error")
        {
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
        let rng = Rng::new(shared.config.seed ^ (number + 1) << 40);
        let mut client = Client {
            shared,
            rng,
            url: String::new(),
            wires: BTreeMap::new(),
            seen: BTreeMap::new(),
        };
        client.switch_member();
        client
    }

    async fn run(mut self, stopped: watch::Receiver<bool>) {
        while !*stopped.borrow() {
            let key = format!("{PREFIX}{}", self.rng.below(self.shared.config.keys));
            let call = self.next_call(&key);
            self.perform(&key, call, &stopped).await;
            if self.rng.one_in(50) {
                self.switch_member();
            }
            tokio::time::sleep(self.shared.config.pause).await;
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

    /// Sends `call`. If retries are enabled, tries other members until the call succeeds or its
    /// outcome is unknown.
    async fn perform(&mut self, key: &str, call: Call, stopped: &watch::Receiver<bool>) {
        let began = Instant::now();
        loop {
            let start = nanos(&self.shared);
            let response = self.send(key, call).await;
            self.shared.record(key, call, start, &response);
            let error = match response {
                Ok(outcome) => return self.remember(key, call, outcome),
                Err(error) => error,
            };
            self.switch_member();
            tokio::time::sleep(BACK_OFF).await;
            let retryable = call == Call::Get || was_not_proposed(&error);
            let Some(retry_timeout) =
                self.shared.config.retry_timeout.filter(|_| retryable && !*stopped.borrow())
            else {
                return;
            };
            assert!(
                began.elapsed() < retry_timeout,
                "no member accepted {call:?} on {key} within {retry_timeout:?}: {error:?}"
            );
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

    fn switch_member(&mut self) {
        let others: Vec<String> =
            lock(&self.shared.urls).iter().filter(|url| **url != self.url).cloned().collect();
        if !others.is_empty() {
            self.url = self.rng.pick(&others).clone();
        }
    }

    async fn send(&mut self, key: &str, call: Call) -> Result<Outcome, Status> {
        let connect = || Wire::lazy(&self.url, self.shared.config.timeout);
        let wire = self.wires.entry(self.url.clone()).or_insert_with(connect);
        send(wire, key, call, false).await
    }
}

/// Sends one request. A serializable get reads the member's local state, which may be stale.
///
/// # Errors
/// Returns the member's error, or a timeout error if it does not respond.
pub async fn send(
    wire: &Wire,
    key: &str,
    call: Call,
    serializable: bool,
) -> Result<Outcome, Status> {
    match call {
        Call::Get => {
            let request = pb::RangeRequest { serializable, ..request::get(key) };
            wire.unary(request::RANGE, &request).await.map(|response| read_outcome(&response))
        }
        Call::Put(value) => {
            let response: pb::PutResponse =
                wire.unary(request::PUT, &request::put(key, &encode_value(value))).await?;
            Ok(Outcome::Written { revision: response.header.map_or(0, |header| header.revision) })
        }
        Call::Swap { expected, new } => wire
            .unary(request::TXN, &swap(key, expected, new))
            .await
            .map(|response| swap_outcome(&response)),
    }
}

/// Encodes `value` as a zero-padded decimal string of 100 bytes.
fn encode_value(value: u64) -> String {
    format!("{value:0100}")
}

fn swap(key: &str, expected: Expected, new: u64) -> pb::TxnRequest {
    let found = match expected {
        Expected::Value(None) => request::absent(key),
        Expected::Value(Some(value)) => request::value_is(key, &encode_value(value)),
        Expected::Revision(revision) => {
            request::comparison(key, 2, 0, Some(pb::compare::TargetUnion::ModRevision(revision)))
        }
    };
    request::txn(
        vec![found],
        vec![request::put(key, &encode_value(new)).op()],
        vec![request::get(key).op()],
    )
}

fn swap_outcome(response: &pb::TxnResponse) -> Outcome {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    match response.responses.first().and_then(|response| response.response.as_ref()) {
        Some(pb::response_op::Response::ResponseRange(range)) if !response.succeeded => {
            Outcome::Read { found: range.kvs.first().map(content), revision }
        }
        _ => Outcome::Written { revision },
    }
}

fn read_outcome(response: &pb::RangeResponse) -> Outcome {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    Outcome::Read { found: response.kvs.first().map(content), revision }
}

fn content(kv: &KeyValue) -> Content {
    let value = std::str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok());
    let value = value.unwrap_or_else(|| panic!("value was not written by this workload: {kv:?}"));
    Content { value, revision: kv.mod_revision }
}

/// Reads the workload's writes from a member's watch history, as `(revision, key, value)`.
///
/// The member must have applied them. The read is local, so that an election cannot fail it.
pub async fn events(url: &str) -> Vec<(i64, String, u64)> {
    let wire = Wire::connect(url).await;
    let range = pb::RangeRequest { serializable: true, ..request::all_keys() };
    let everything: pb::RangeResponse =
        wire.unary(request::RANGE, &range).await.expect("Range failed");
    let newest = everything
        .kvs
        .iter()
        .filter(|kv| kv.key.starts_with(PREFIX.as_bytes()))
        .map(|kv| kv.mod_revision)
        .max();
    let request = pb::WatchCreateRequest {
        start_revision: 1,
        ..request::watch(PREFIX, &request::prefix_end(PREFIX))
    };
    let mut stream =
        wire.stream(request::WATCH, request::create(request).encode_to_vec().into(), &[]);
    let mut all: Vec<(i64, String, u64)> = Vec::new();
    while all.last().map(|event| event.0) < newest {
        let response: pb::WatchResponse =
            stream.next().await.expect("watch stream failed").expect("watch stream ended early");
        assert!(!response.canceled, "{response:?}");
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            all.push((
                kv.mod_revision,
                String::from_utf8_lossy(&kv.key).into_owned(),
                content(&kv).value,
            ));
        }
    }
    all
}

/// Asserts that all members have the same data, that the history is linearizable, and that every
/// member has every acknowledged write.
pub async fn verify_history(cluster: &TestCluster, record: &Record) -> CheckStats {
    cluster.assert_consistent().await;
    let stats = check(&record.operations).unwrap_or_else(|e| panic!("not linearizable: {e}"));
    for n in cluster.running() {
        let events = events(&cluster.url(n)).await;
        check_log(&record.operations, &events)
            .unwrap_or_else(|e| panic!("history does not match the events of member {n}: {e}"));
    }
    stats
}
