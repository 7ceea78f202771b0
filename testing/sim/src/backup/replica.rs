//! A state machine on a simulated disk.

use api::pb::mvccpb::KeyValue;
use api::raft::Entry;
use disk::SimDisk;
use prost::Message as _;
use std::path::Path;
use std::sync::Arc;
use store::capture::Delta;
use store::{Applied, Store};

/// The path of the database on a cluster's disk.
pub const DB: &str = "/data/member/snap/db";

pub struct Replica {
    disk: SimDisk,
    pub store: Store,
    pub applied: Arc<Applied>,
}

impl Replica {
    /// Loads a copy of `disk`.
    pub fn open(disk: &SimDisk) -> Replica {
        let disk = disk.fork();
        let options = store::Options { capture_writes: true, ..store::Options::default() };
        disk.shared().create_dir_all(disk::parent_dir(Path::new(DB)), 0o700).expect("no faults");
        let mut store = Store::open(disk.shared(), Path::new(DB), options).expect("no faults");

        let (applied, _) = store.publish();
        Replica { disk, store, applied }
    }

    pub fn apply(&mut self, entry: &Entry) -> Vec<Delta> {
        self.store.apply(entry).expect("the entry is valid");
        self.applied = self.store.publish().0;
        self.store.take_deltas().encode()
    }

    pub fn flush(&mut self) {
        if let Some(mut flush) = self.store.freeze() {
            flush.run(&|_| ()).expect("no faults");
            self.store.finish_flush(flush);
        }
        self.applied = self.store.publish().0;
    }

    /// Returns a copy of the disk with all changes.
    pub fn disk(&mut self) -> SimDisk {
        self.flush();
        self.disk.fork()
    }

    /// Returns a copy in which the newest record, which must be a put, has another value.
    pub fn corrupted(&mut self) -> Replica {
        let disk = self.disk();
        {
            let options = bolt::Options::default();
            let db = bolt::Db::open(disk.shared(), Path::new(DB), options).expect("no faults");
            let (key, value) = db.view().last(b"key").expect("no faults").expect("there is a put");
            let right = KeyValue::decode(value).expect("the record is valid");
            let wrong = KeyValue { value: "wrong".into(), ..right }.encode_to_vec();

            let mut tx = db.begin().expect("no faults");
            tx.put(b"key", key, wrong.into(), bolt::Fill::Half).expect("no faults");
            tx.commit().expect("no faults");
        }
        Replica::open(&disk)
    }
}
