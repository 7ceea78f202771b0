//! Tests for the algorithmic cost of range reads.

use super::*;
use crate::backend::Record;
use crate::index::Rev;
use crate::tree::floor_steps;
use crate::{Options, Store};
use api::Revision;
use api::pb::mvccpb::KeyValue;
use bytes::Bytes;
use disk::{SimDisk, SimOptions};
use std::path::Path;
use std::sync::Arc;

const KEYS: i64 = 300;
const ROUNDS: i64 = 100;

/// Builds a store whose keys have enough revisions that each lookup at a past revision takes a tree
/// search, which `floor_steps` counts.
fn with_long_histories() -> Arc<Applied> {
    let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
    let mut store = Store::open(disk.shared(), Path::new("/db"), Options::default()).unwrap();

    for main in 2..2 + KEYS * ROUNDS {
        let rev = Rev { main: Revision(main), sub: 0 };
        let mut kv = KeyValue { key: format!("{:03}", main % KEYS).into(), ..KeyValue::default() };
        store.state.keys.put(&kv.key.clone(), rev, api::LeaseId::NONE, &mut kv);

        store.set_record(Record::put(rev, Arc::new(kv), None));
        store.state.revision = Revision(main);
    }

    store.publish().0
}

#[test]
fn range_stream_at_past_revision_has_linear_cost() {
    let applied = with_long_histories();
    let all = Bytes::from_static(&[0]);
    let r = pb::RangeRequest {
        key: all.clone(),
        range_end: all,
        revision: 2 * KEYS,
        keys_only: true,
        ..pb::RangeRequest::default()
    };

    // Also request ascending key order explicitly (`sort_order` 1). It equals the default order, so
    // it must not make every streamed response scan the rest of the range.
    for (limit, sort_order) in [(0, 0), (KEYS - 20, 0), (0, 1), (KEYS - 20, 1)] {
        let r = pb::RangeRequest { limit, sort_order, ..r.clone() };
        let whole = applied.range(&r).unwrap();

        let before = floor_steps();
        let mut stream = applied.range_stream(&r, 100).unwrap();
        let chunks: Vec<_> =
            std::iter::from_fn(|| stream.next_chunk(&applied, &|_| ()).unwrap()).collect();
        let steps = floor_steps() - before;

        assert!(chunks.len() >= 20, "{}", chunks.len());
        let last = chunks.last().unwrap();
        assert_eq!((last.count, last.more), (KEYS, whole.more));
        assert!(chunks.iter().flat_map(|chunk| &chunk.kvs).eq(&whole.kvs));
        assert!(steps as i64 <= 4 * KEYS, "{steps} steps for {KEYS} keys");
    }
}
