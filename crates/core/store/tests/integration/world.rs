//! Test fixture: a store on a simulated disk that applies raft entries as a member would.

use api::pb::etcdserverpb as pb;
use api::raft::{Entry, EntryKind};
use api::{LogIndex, Revision, Term};
use bytes::Bytes;
use disk::{SharedDisk, SimDisk, SimOptions};
use pb::request_op::Request;
use prost::Message as _;
use std::path::Path;
use std::sync::Arc;
use store::{Applied, Change, CompactionPhase, Options, Reply, Store, SweepLimit};

pub struct World {
    pub disk: SimDisk,
    pub store: Store,
    index: u64,
}

impl World {
    pub fn new(options: Options) -> World {
        let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX });
        let store = open(&disk.shared(), &options);
        World { disk, store, index: 0 }
    }

    /// Flushes, closes and reopens the store with `options`.
    pub fn restart(self, options: Options) -> World {
        let World { disk, mut store, index, .. } = self;
        flush(&mut store);
        drop(store);
        let store = open(&disk.shared(), &options);
        World { disk, store, index }
    }

    pub fn apply(
        &mut self,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) -> Result<Reply, api::Error> {
        self.apply_as("", 0, fill)
    }

    /// Applies the request built by `fill` as `username`, authenticated at `auth_revision`.
    pub fn apply_as(
        &mut self,
        username: &str,
        auth_revision: u64,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) -> Result<Reply, api::Error> {
        self.index += 1;
        let header =
            Some(pb::RequestHeader { id: self.index, username: username.into(), auth_revision });
        let mut request = pb::InternalRaftRequest { header, ..Default::default() };
        fill(&mut request);

        let data = request.encode_to_vec().into();
        let entry =
            Entry { term: Term(1), index: LogIndex(self.index), kind: EntryKind::Normal, data };
        self.store.apply(&entry).unwrap().reply
    }

    pub fn put(&mut self, key: &str, value: impl Into<Bytes>) -> Result<Reply, api::Error> {
        let put = pb::PutRequest {
            key: key.to_owned().into(),
            value: value.into(),
            ..Default::default()
        };
        self.apply(|r| r.put = Some(put))
    }

    pub fn delete(&mut self, key: &str) -> Result<Reply, api::Error> {
        let delete = pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        self.apply(|r| r.delete_range = Some(delete))
    }

    pub fn txn(&mut self, ops: Vec<Request>) -> Result<Reply, api::Error> {
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        self.apply(|r| r.txn = Some(pb::TxnRequest { success, ..Default::default() }))
    }

    /// Schedules a compaction; nothing is deleted yet.
    pub fn schedule_compaction(&mut self, revision: i64) -> Result<Reply, api::Error> {
        self.apply(|r| r.compaction = Some(pb::CompactionRequest { revision, physical: false }))
    }

    /// Schedules a compaction and runs it to completion.
    pub fn compact(&mut self, revision: i64) {
        self.schedule_compaction(revision).unwrap();
        while !self.compaction_step(1000) {}
    }

    /// Compacts up to `batch` index keys or sweeps up to `batch` records. Returns whether all
    /// compactions are finished.
    pub fn compaction_step(&mut self, batch: usize) -> bool {
        match self.store.compaction_phase() {
            Some(CompactionPhase::Index) => self.store.compact_index(batch),
            Some(CompactionPhase::Records) => {
                self.sweep(SweepLimit { records: batch, bytes: usize::MAX, counts_kept: false });
            }
            None => {}
        }
        self.store.compaction_phase().is_none()
    }

    /// Runs one flush that also deletes compacted records, up to `limit`, and returns the number of
    /// records deleted.
    pub fn sweep(&mut self, limit: SweepLimit) -> u64 {
        let before = self.store.counts().compacted;
        let mut job = self.store.freeze_and_sweep(Some(limit)).unwrap();
        job.run(&|_| ()).unwrap();
        self.store.finish_flush(job);
        self.store.counts().compacted - before
    }

    pub fn flush(&mut self) {
        flush(&mut self.store);
    }

    pub fn publish(&mut self) -> (Arc<Applied>, Vec<Change>) {
        self.store.publish()
    }

    /// Returns the HashKV hash and compaction revision at `revision`.
    pub fn hash_kv(&mut self, revision: i64) -> (u32, i64) {
        let hash = self.publish().0.hash_kv(Revision(revision), &|_| ()).unwrap();
        (hash.hash, hash.compact_revision.0)
    }
}

pub fn put(key: &str, value: &str) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    })
}

pub fn delete(key: &str, range_end: &str) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..Default::default()
    })
}

/// Wraps an operation in a nested txn, so that the outer txn can change the same key twice.
pub fn nested(op: Request) -> Request {
    let success = vec![pb::RequestOp { request: Some(op) }];
    Request::RequestTxn(pb::TxnRequest { success, ..Default::default() })
}

fn open(disk: &SharedDisk, options: &Options) -> Store {
    Store::open(disk.clone(), Path::new("/db"), options.clone()).unwrap()
}

fn flush(store: &mut Store) {
    if let Some(mut job) = store.freeze() {
        job.run(&|_| ()).unwrap();
        store.finish_flush(job);
    }
}
