//! The progress of a deletion that takes several steps, which the store keeps between them.

use crate::backend::{Backend, RecordReader as _};
use crate::error::Error;
use crate::index::{Rev, StoredValue};
use crate::read::ResponseSize;
use crate::state::Event;
use crate::usage::Kind;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use api::{LeaseId, LogIndex, Term};
use bytes::Bytes;

/// Factor by which a DeleteRange with `prev_kv` deletes fewer keys per step than one without,
/// because each previous value may have to be read from disk.
const PREV_KV_COST_FACTOR: usize = 16;

/// Progress of a DeleteRange or LeaseRevoke. It runs in steps, because deleting a million keys
/// takes seconds and would delay heartbeats.
#[derive(Debug)]
pub struct Deletion {
    pub keys: std::vec::IntoIter<Bytes>,
    /// `None` unless the response has previous values.
    pub previous: Option<PreviousValues>,
    pub response: pb::DeleteRangeResponse,
    /// For a LeaseRevoke, the lease to remove once its keys are deleted.
    pub lease: Option<LeaseId>,
    /// Next sub-revision of the write transaction.
    pub sub: i64,
    pub events: Vec<Event>,
    pub response_size: ResponseSize,
}

impl Deletion {
    pub fn new(keys: Vec<Bytes>, prev_kv: bool, response_size: ResponseSize) -> Deletion {
        let response = pb::DeleteRangeResponse::default();
        let keys = keys.into_iter();
        let previous = prev_kv.then(PreviousValues::default);
        Deletion {
            keys,
            previous,
            response,
            lease: None,
            sub: 0,
            events: Vec::new(),
            response_size,
        }
    }

    /// Returns the number of keys to delete per step. Steps are smaller with `prev_kv`, because
    /// each key may need a disk read.
    pub fn step(&self, keys_max: usize) -> usize {
        if self.previous.is_some() { keys_max.div_ceil(PREV_KV_COST_FACTOR) } else { keys_max }
    }
}

/// The previous values of deleted keys. They are read after the deletion, when their order in the
/// file is known.
#[derive(Debug, Default)]
pub struct PreviousValues {
    /// The revision of each value, and its position in the response.
    order: Vec<(Rev, usize)>,
    /// Number of leading elements of `order` that are in `kvs`.
    loaded: usize,
    pub kvs: Vec<KeyValue>,
}

impl PreviousValues {
    /// Notes the value that a deletion has replaced, if it fits in the response.
    pub fn add(&mut self, value: Option<StoredValue>, size: &mut ResponseSize) {
        if let Some(value) = value
            && size.add_previous(value.size)
        {
            self.order.push((value.rev, self.order.len()));
        }
    }

    /// Reads up to `max` more values, once all have been added. Returns whether none is left.
    pub fn load(&mut self, backend: &Backend, max: usize) -> Result<bool, Error> {
        if self.loaded == 0 {
            self.order.sort_unstable();
            self.kvs.resize(self.order.len(), KeyValue::default());
        }

        let remaining = &self.order[self.loaded..];
        let batch = &remaining[..remaining.len().min(max)];
        backend.for_each_record(batch, |kv, position| self.kvs[position] = kv)?;

        self.loaded += batch.len();
        Ok(self.loaded == self.order.len())
    }
}

/// An entry whose deletion is being applied in steps and has not finished.
#[derive(Debug)]
pub struct PartialApply {
    pub deletion: Deletion,
    pub index: LogIndex,
    pub term: Term,
    pub request_id: u64,
    pub fingerprint: u64,
    pub kind: Kind,
}

impl PartialApply {
    /// Returns whether no key has been deleted yet.
    pub fn is_untouched(&self) -> bool {
        self.deletion.sub == 0
    }
}
