//! The `stm` workload: software transactional memory as in clientv3's `concurrency` package. It
//! reads keys one at a time, commits with a transaction that succeeds only if they are unchanged,
//! and retries on conflict.
//!
//! A retry reads all keys again, whereas clientv3 reuses the values fetched by the failed
//! transaction at isolation levels `s` and `ss`.

use crate::conn::Conn;
use crate::keys::{KeyEncoder, Random};
use crate::runner::Workload;
use crate::skim;
use crate::wire::{Failure, Rpc, frame};
use crate::workloads::kv::{malformed, put_op};
use crate::workloads::lock::{Lock, Locker};
use api::pb::etcdserverpb as pb;
use api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use bytes::Bytes;
use std::collections::BTreeSet;

/// Key size in bytes.
const KEY_SIZE: usize = 16;

/// The isolation level of an STM transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    ReadCommitted,
    RepeatableReads,
    /// All reads use the revision of the first read.
    Serializable,
    /// Like `Serializable`, but also conflicts if a key that it writes was modified after the first
    /// read.
    SerializableSnapshot,
}

impl Isolation {
    /// Parses the value of `--isolation`: `c`, `r`, `s` or `ss`.
    pub fn parse(text: &str) -> Option<Isolation> {
        Some(match text {
            "c" => Isolation::ReadCommitted,
            "r" => Isolation::RepeatableReads,
            "s" => Isolation::Serializable,
            "ss" => Isolation::SerializableSnapshot,
            _ => return None,
        })
    }

    fn pins_revision(self) -> bool {
        matches!(self, Isolation::Serializable | Isolation::SerializableSnapshot)
    }
}

/// The workload of the `stm` command.
#[derive(Clone, Debug)]
pub struct Stm {
    pub isolation: Isolation,
    pub locker: Locker,
    /// Total number of keys.
    pub keys: u64,
    pub keys_per_txn: u64,
    pub write_percent: u64,
    pub value_size: usize,
}

/// Per-worker state of the STM workload.
#[derive(Debug)]
pub struct Worker {
    random: Random,
    encoder: KeyEncoder,
    lock: Lock,
}

/// The read set of one transaction attempt.
#[derive(Debug, Default)]
struct ReadSet {
    /// The keys read and their modification revisions, which are 0 for missing keys.
    seen: Vec<(Bytes, i64)>,
    revision: i64,
}

impl Workload for Stm {
    type Worker = Worker;

    async fn prepare(&self, _id: usize, conn: &mut Conn) -> Result<Worker, Failure> {
        let lock = Lock::new(self.locker, conn).await?;
        Ok(Worker { random: Random::from_entropy(), encoder: KeyEncoder::fresh(KEY_SIZE), lock })
    }

    async fn send_one(
        &self,
        worker: &mut Worker,
        conn: &mut Conn,
        _sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        (0, self.transact(worker, conn).await)
    }

    async fn finish(&self, worker: Worker, conn: &mut Conn) {
        worker.lock.close(conn).await;
    }
}

impl Stm {
    async fn transact(&self, worker: &mut Worker, conn: &mut Conn) -> Result<(), Failure> {
        let keys = self.pick_keys(worker)?;
        worker.lock.lock(conn).await?;
        let result = self.retry_until_committed(worker, conn, &keys).await;
        worker.lock.unlock(conn).await?;
        result
    }

    async fn retry_until_committed(
        &self,
        worker: &mut Worker,
        conn: &mut Conn,
        keys: &[Bytes],
    ) -> Result<(), Failure> {
        loop {
            let reads = self.read(conn, keys).await?;
            if self.commit(worker, conn, &reads).await? {
                return Ok(());
            }
        }
    }

    fn pick_keys(&self, worker: &mut Worker) -> Result<Vec<Bytes>, Failure> {
        let mut numbers = BTreeSet::new();
        while (numbers.len() as u64) < self.keys_per_txn.min(self.keys) {
            numbers.insert(worker.random.below(self.keys));
        }
        let key = |number| {
            worker
                .encoder
                .key(i64::try_from(number).unwrap_or(i64::MAX))
                .map(Bytes::copy_from_slice)
        };
        numbers
            .into_iter()
            .map(key)
            .collect::<Option<_>>()
            .ok_or_else(|| Failure::InvalidResponse("key too long".to_owned()))
    }

    async fn read(&self, conn: &mut Conn, keys: &[Bytes]) -> Result<ReadSet, Failure> {
        let mut reads = ReadSet::default();
        for key in keys {
            let pinned = self.isolation.pins_revision();
            let request = pb::RangeRequest {
                key: key.clone(),
                serializable: !pinned || reads.revision > 0,
                revision: if pinned { reads.revision } else { 0 },
                ..pb::RangeRequest::default()
            };
            let response = conn.unary(Rpc::Range, frame(&request)).await?;
            let summary = skim::range(&response).ok_or_else(malformed)?;
            if reads.revision == 0 {
                reads.revision = summary.revision;
            }
            reads.seen.push((key.clone(), summary.last_mod_revision));
        }
        Ok(reads)
    }

    async fn commit(
        &self,
        worker: &mut Worker,
        conn: &mut Conn,
        reads: &ReadSet,
    ) -> Result<bool, Failure> {
        let writes = reads.seen.len() as u64 * self.write_percent / 100;
        let written = reads.seen.iter().take(usize::try_from(writes).unwrap_or(usize::MAX));
        let request = pb::TxnRequest {
            compare: self.conditions(reads, written.clone().map(|(key, _)| key)),
            success: written
                .map(|(key, _)| put_op(key.clone(), worker.random.bytes(self.value_size)))
                .collect(),
            failure: Vec::new(),
        };
        let response = conn.unary(Rpc::Txn, frame(&request)).await?;
        Ok(skim::txn(&response).ok_or_else(malformed)?.succeeded)
    }

    fn conditions<'a>(
        &self,
        reads: &ReadSet,
        written: impl Iterator<Item = &'a Bytes>,
    ) -> Vec<pb::Compare> {
        let unchanged = reads
            .seen
            .iter()
            .map(|(key, revision)| mod_revision(key, CompareResult::Equal, *revision));
        match self.isolation {
            Isolation::ReadCommitted => Vec::new(),
            Isolation::RepeatableReads | Isolation::Serializable => unchanged.collect(),
            Isolation::SerializableSnapshot => {
                let newest =
                    written.map(|key| mod_revision(key, CompareResult::Less, reads.revision + 1));
                unchanged.chain(newest).collect()
            }
        }
    }
}

fn mod_revision(key: &Bytes, result: CompareResult, revision: i64) -> pb::Compare {
    pb::Compare {
        result: result as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..pb::Compare::default()
    }
}
