//! A write workload with a model of the store, which tracks acknowledged writes and writes with an
//! unknown outcome.
//!
//! Workers write concurrently to disjoint keys and record every acknowledgment. Afterwards, the
//! server's history is read back with a watch and verified:
//!
//! * Every acknowledged write is present with the right content, at the revision in its response.
//! * Every event belongs to a write that was sent. A write without a response may or may not have
//!   been applied.
//! * All keys, with their revisions, versions and leases, match a model that replayed the events.
//! * HashKV matches the hash computed from the model's records.

use crate::process::Server;
use crate::request::{self, Op};
use crate::rng::Rng;
use crate::wire::Wire;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, KeyValue, event::EventType};
use bytes::Bytes;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tonic::Status;

/// Number of keys per worker.
const KEYS: u64 = 12;
/// A key that the workload never deletes, so that the store is never empty. In an empty store,
/// HashKV does not filter out compacted revisions, so the hash would depend on how far the
/// background compaction has progressed.
const ANCHOR: &str = "anchor";
/// Number of leases that workers attach keys to. They are granted once, with a TTL longer than any
/// test.
const LEASES: i64 = 3;

/// A write sent by a worker, as the key changes it causes if applied. A value of `None` is a
/// delete.
#[derive(Clone, Debug)]
struct Write {
    changes: Vec<(Bytes, Option<Bytes>)>,
}

/// The record of writes and compactions that the workers share.
#[derive(Debug, Default)]
struct Journal {
    /// Acknowledged writes, keyed by the revision in the response.
    acknowledged: BTreeMap<i64, Write>,
    /// Writes that got no response or an error, and so may or may not have been applied.
    indeterminate: Vec<Write>,
    /// Highest revision that the workload may compact. Later revisions must be kept, because their
    /// events have not yet been read back and verified.
    compactable: i64,
    compacted: i64,
}

/// A model of the expected store contents.
#[derive(Debug, Default)]
pub struct History {
    /// The latest verified revision.
    pub revision: i64,
    live: BTreeMap<Bytes, KeyValue>,
    /// Every MVCC record ever written. Maps (main revision, sub revision) to the tombstone flag and
    /// the key-value pair.
    records: BTreeMap<(i64, i64), (bool, KeyValue)>,
    journal: Arc<Mutex<Journal>>,
    seed: u64,
    rounds: u64,
    /// Number of acknowledged writes verified so far.
    pub verified: u64,
}

impl History {
    /// Creates an empty model whose workload is derived from `seed`.
    pub fn new(seed: u64) -> History {
        History { revision: 1, seed, ..History::default() }
    }

    /// Prepares a fresh server for the workload: grants the workers' leases, writes the `ANCHOR`
    /// key, and verifies the server against the model. Call once.
    pub async fn init(&mut self, server: &Server) {
        self.init_keys(server).await;
        self.verify(server).await;
    }

    /// Grants the workers' leases and writes the `ANCHOR` key on a fresh server. Unlike `init`,
    /// this does not verify the server, so it also works with other etcd versions.
    pub async fn init_keys(&mut self, server: &Server) {
        let wire = Wire::connect(&server.client_url()).await;
        for id in 1..=LEASES {
            let granted: Result<pb::LeaseGrantResponse, Status> =
                wire.unary(request::GRANT, &request::grant(id, 100_000)).await;
            granted.expect("LeaseGrant failed on a fresh server");
        }
        let put: Result<pb::PutResponse, Status> =
            wire.unary(request::PUT, &request::put(ANCHOR, "holds")).await;
        put.expect("Put failed on a fresh server");
    }

    /// Starts `workers` tasks that write until they are stopped or the server fails. Another task
    /// randomly requests compactions, database snapshots and defragmentations.
    pub fn load(&mut self, server: &Server, workers: u64) -> Load {
        self.rounds += 1;
        let (stop, stopped) = watch::channel(false);
        let mut tasks = tokio::task::JoinSet::new();
        for worker in 0..workers {
            let rng = Rng::new(self.seed ^ (self.rounds << 32) ^ (worker << 16));
            tasks.spawn(run_worker(
                server.client_url(),
                worker,
                rng,
                self.journal.clone(),
                stopped.clone(),
            ));
        }
        let rng = Rng::new(self.seed ^ (self.rounds << 32) ^ 0xffff);
        tasks.spawn(run_maintenance(server.client_url(), rng, self.journal.clone(), stopped));
        Load { stop, tasks }
    }

    /// Verifies the server against the model, and panics on any mismatch.
    pub async fn verify(&mut self, server: &Server) {
        let wire = Wire::connect(&server.client_url()).await;
        let current_revision = revision(&wire).await;
        self.verify_data(&wire, current_revision).await;
        self.compare_hash(&wire).await;
    }

    /// Like [`History::verify`], but skips HashKV, because older etcd versions compute the hash
    /// differently.
    pub async fn verify_keys(&mut self, server: &Server) {
        let wire = Wire::connect(&server.client_url()).await;
        let current_revision = revision(&wire).await;
        self.verify_data(&wire, current_revision).await;
    }

    async fn verify_data(&mut self, wire: &Wire, current_revision: i64) {
        assert!(
            current_revision >= self.revision,
            "revision {current_revision} is behind {}, which was seen before",
            self.revision
        );
        self.replay(wire, current_revision).await;
        self.compare_journal(current_revision);
        self.compare_keys(wire).await;
        let mut journal = self.journal.lock().expect("journal mutex poisoned");
        journal.compactable = current_revision;
        self.revision = current_revision;
    }

    /// Returns the expected HashKV at `revision` for a store compacted at `compacted` (-1 if never
    /// compacted).
    pub fn hash(&self, revision: i64, compacted: i64) -> u32 {
        let mut newest: BTreeMap<&Bytes, ((i64, i64), bool)> = BTreeMap::new();
        for (at, (tombstone, kv)) in self.records.range(..=(revision, i64::MAX)) {
            newest.insert(&kv.key, (*at, *tombstone));
        }
        let keep: BTreeSet<(i64, i64)> =
            newest.values().filter(|(_, tombstone)| !tombstone).map(|(at, _)| *at).collect();
        let mut crc = crc32c::crc32c(b"key");
        for (at @ (main, sub), (tombstone, kv)) in self.records.range(..=(revision, i64::MAX)) {
            let dropped = *main <= compacted && !keep.is_empty() && !keep.contains(at);
            if dropped || *tombstone && *main == compacted {
                continue;
            }
            let mut key = main.to_be_bytes().to_vec();
            key.push(b'_');
            key.extend(sub.to_be_bytes());
            if *tombstone {
                key.push(b't');
            }
            crc = crc32c::crc32c_append(crc, &key);
            crc = crc32c::crc32c_append(crc, &kv.encode_to_vec());
        }
        crc
    }

    async fn replay(&mut self, wire: &Wire, current_revision: i64) {
        if current_revision == self.revision {
            return;
        }
        let start_revision = self.revision + 1;
        let request = pb::WatchCreateRequest {
            start_revision,
            ..request::watch(request::FROM, request::FROM)
        };
        let mut stream =
            wire.stream(request::WATCH, request::create(request).encode_to_vec().into(), &[]);
        let mut seen = self.revision;
        while seen < current_revision {
            let response: pb::WatchResponse = stream
                .next()
                .await
                .expect("watch stream failed")
                .expect("watch stream ended early");
            assert!(
                !response.canceled,
                "watch from revision {start_revision} was canceled: {response:?}"
            );
            for event in response.events {
                let main = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                assert!(main >= seen, "event revision decreased from {seen} to {main}");
                let sub = self.records.range((main, 0)..=(main, i64::MAX)).count();
                seen = main;
                self.apply(event, i64::try_from(sub).unwrap_or(i64::MAX));
            }
        }
        assert_eq!(
            seen, current_revision,
            "the last event should be at the store's current revision"
        );
    }

    fn apply(&mut self, event: Event, sub: i64) {
        let deleted = event.r#type() == EventType::Delete;
        let kv = event.kv.expect("event should have a key-value pair");
        let at = (kv.mod_revision, sub);
        let before = self.live.get(&kv.key);
        if deleted {
            assert!(before.is_some(), "delete event for a nonexistent key: {kv:?}");
            self.live.remove(&kv.key);
            let tombstone = KeyValue { key: kv.key, ..KeyValue::default() };
            self.records.insert(at, (true, tombstone));
            return;
        }
        let create_revision = before.map_or(kv.mod_revision, |b| b.create_revision);
        let version = before.map_or(1, |b| b.version + 1);
        assert_eq!(
            (kv.create_revision, kv.version),
            (create_revision, version),
            "{kv:?} after {before:?}"
        );
        self.live.insert(kv.key.clone(), kv.clone());
        self.records.insert(at, (false, kv));
    }

    fn compare_journal(&mut self, current_revision: i64) {
        let mut journal = self.journal.lock().expect("journal mutex poisoned");
        let mut indeterminate = std::mem::take(&mut journal.indeterminate);
        let acknowledged = std::mem::take(&mut journal.acknowledged);
        drop(journal);
        for main in self.revision + 1..=current_revision {
            if acknowledged.contains_key(&main) || self.changes_at(main) == anchor() {
                continue;
            }
            // An unacknowledged write is valid if a worker sent it and it was applied exactly once
            // and completely.
            let found = self.changes_at(main);
            let at = indeterminate.iter().position(|write| matches_write(&found, &write.changes));
            let at = at.unwrap_or_else(|| {
                panic!("revision {main} contains changes that no worker requested: {found:?}")
            });
            indeterminate.swap_remove(at);
        }
        for (main, write) in acknowledged {
            assert!(
                main <= current_revision,
                "write acknowledged at revision {main} was lost, the store is at revision \
                 {current_revision}: {write:?}"
            );
            let found = self.changes_at(main);
            assert_eq!(
                found, write.changes,
                "stored changes differ from the write acknowledged at revision {main}"
            );
            self.verified += 1;
        }
    }

    /// Returns the key changes at revision `main`, in order.
    fn changes_at(&self, main: i64) -> Vec<(Bytes, Option<Bytes>)> {
        let records = self.records.range((main, 0)..=(main, i64::MAX));
        records
            .map(|(_, (tombstone, kv))| (kv.key.clone(), (!tombstone).then(|| kv.value.clone())))
            .collect()
    }

    async fn compare_keys(&self, wire: &Wire) {
        let actual: pb::RangeResponse =
            wire.unary(request::RANGE, &request::all_keys()).await.expect("Range failed");
        let model: Vec<&KeyValue> = self.live.values().collect();
        let actual: Vec<&KeyValue> = actual.kvs.iter().collect();
        assert_eq!(actual, model, "the server's keys differ from the model");
    }

    async fn compare_hash(&self, wire: &Wire) {
        let response: pb::HashKvResponse =
            wire.unary(request::HASH_KV, &request::hash_kv(0)).await.expect("HashKV failed");
        let model = self.hash(response.hash_revision, response.compact_revision);
        assert_eq!(
            response.hash, model,
            "HashKV differs from the model at revision {} (compacted at {})",
            response.hash_revision, response.compact_revision
        );
    }
}

fn anchor() -> Vec<(Bytes, Option<Bytes>)> {
    vec![(Bytes::from_static(ANCHOR.as_bytes()), Some(Bytes::from_static(b"holds")))]
}

/// Returns whether `found` contains exactly the `requested` changes. Deletes may be missing,
/// because deleting a nonexistent key produces no event.
fn matches_write(found: &[(Bytes, Option<Bytes>)], requested: &[(Bytes, Option<Bytes>)]) -> bool {
    let puts = |changes: &[(Bytes, Option<Bytes>)]| {
        changes.iter().filter(|c| c.1.is_some()).cloned().collect::<Vec<_>>()
    };
    puts(found) == puts(requested) && found.iter().all(|c| requested.contains(c))
}

async fn revision(wire: &Wire) -> i64 {
    let response: pb::RangeResponse =
        wire.unary(request::RANGE, &request::get(ANCHOR)).await.expect("Range failed");
    response.header.expect("response should have a header").revision
}

/// Handle to the running workload tasks.
pub struct Load {
    stop: watch::Sender<bool>,
    tasks: tokio::task::JoinSet<()>,
}

impl Load {
    /// Stops the workers and waits for them to finish.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        while let Some(result) = self.tasks.join_next().await {
            result.expect("worker panicked");
        }
    }
}

async fn run_worker(
    url: String,
    worker: u64,
    mut rng: Rng,
    journal: Arc<Mutex<Journal>>,
    stopped: watch::Receiver<bool>,
) {
    let wire = Wire::connect(&url).await;
    let mut count = 0u64;
    while !*stopped.borrow() {
        count += 1;
        let (request, write) = next_write(worker, &mut rng, count);
        let response: Result<pb::TxnResponse, Status> = wire.unary(request::TXN, &request).await;
        let mut journal = journal.lock().expect("journal mutex poisoned");
        match response {
            Ok(response) => {
                let deleted = response.responses.iter().any(|r| {
                    matches!(&r.response,
                    Some(pb::response_op::Response::ResponseDeleteRange(d)) if d.deleted == 0)
                });
                let write = Write {
                    changes: write
                        .changes
                        .into_iter()
                        .filter(|(_, value)| value.is_some() || !deleted)
                        .collect(),
                };
                if !write.changes.is_empty() {
                    journal.acknowledged.insert(response.header.map_or(0, |h| h.revision), write);
                }
            }
            Err(_) => {
                journal.indeterminate.push(write);
                return;
            }
        }
    }
}

/// Generates a random transaction with up to two puts and possibly a delete of another key.
fn next_write(worker: u64, rng: &mut Rng, count: u64) -> (pb::TxnRequest, Write) {
    let worker_key = |n: u64| format!("w{worker}/{n:02}");
    let (mut ops, mut changes) = (Vec::new(), Vec::new());
    let first = rng.below(KEYS);
    let mut put = |rng: &mut Rng, n: u64| {
        let len = if rng.one_in(50) { 20_000 } else { rng.below(200) };
        let value = format!("{count} {}", rng.letters(len));
        let lease = if rng.one_in(4) { 1 + i64::try_from(rng.below(3)).unwrap_or(0) } else { 0 };
        ops.push(pb::PutRequest { lease, ..request::put(&worker_key(n), &value) }.op());
        changes.push((Bytes::from(worker_key(n)), Some(Bytes::from(value))));
    };
    if !rng.one_in(5) {
        put(rng, first);
    }
    if rng.one_in(4) {
        put(rng, (first + 1) % KEYS);
    }
    if changes.is_empty() || rng.one_in(6) {
        let deleted_key = worker_key((first + 2) % KEYS);
        ops.push(request::delete(&deleted_key, "").op());
        changes.push((Bytes::from(deleted_key), None));
    }
    (request::txn(vec![], ops, vec![]), Write { changes })
}

/// Requests compactions, defragmentations and database snapshots at random while the workers write.
async fn run_maintenance(
    url: String,
    mut rng: Rng,
    journal: Arc<Mutex<Journal>>,
    stopped: watch::Receiver<bool>,
) {
    let wire = Wire::connect(&url).await;
    while !*stopped.borrow() {
        let pause = std::time::Duration::from_millis(1 + rng.below(40));
        tokio::time::sleep(pause).await;
        match rng.below(4) {
            0 | 1 => {
                let (from, to) = {
                    let journal = journal.lock().expect("journal mutex poisoned");
                    (journal.compacted, journal.compactable)
                };
                let target = from
                    + i64::try_from(rng.below(u64::try_from(to - from).unwrap_or(0) + 1))
                        .unwrap_or(0);
                if target <= from {
                    continue;
                }
                let request = pb::CompactionRequest { revision: target, physical: rng.one_in(2) };
                let result: Result<pb::CompactionResponse, Status> =
                    wire.unary(request::COMPACT, &request).await;
                // The compaction may have been applied even if the request failed.
                journal.lock().expect("journal mutex poisoned").compacted = target;
                if result.is_err_and(|e| e.code() != tonic::Code::OutOfRange) {
                    return;
                }
            }
            2 => {
                let result: Result<pb::DefragmentResponse, Status> =
                    wire.unary(request::DEFRAGMENT, &pb::DefragmentRequest {}).await;
                if result.is_err() {
                    return;
                }
            }
            _ => {
                let (_, end) = wire
                    .collect::<_, pb::SnapshotResponse>(request::SNAPSHOT, &pb::SnapshotRequest {})
                    .await;
                if end.is_err() {
                    return;
                }
            }
        }
    }
}
