//! Rebuilds the in-memory state that derives from the backend's `key` bucket, either by reading all
//! of its records or from an [index checkpoint](super::checkpoint).

use super::layers::{Backend, decode_kv};
use super::record_table::{RecordInfo, RecordTable};
use crate::error::Error;
use crate::index::{Batch, Item, KeyIndex, Rev, RevSet};
use api::{LeaseId, Revision};
use bytes::Bytes;

/// The state that derives from the records. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct Derived {
    pub keys: KeyIndex,
    pub records: RecordTable,
    /// Revisions that an unfinished compaction has removed from `keys`, but that may still be in
    /// the backend.
    pub dropped: std::sync::Arc<RevSet>,
    /// The revision of the latest write.
    pub revision: Revision,
}

/// Builds a [`Derived`] from records in revision order.
#[derive(Debug, Default)]
pub struct Restore {
    pub derived: Derived,
    batch: Batch,
    batch_records: Vec<RecordInfo>,
}

impl Restore {
    /// Reads every record of `backend`.
    pub fn scan(backend: &Backend) -> Result<Restore, Error> {
        let mut restore = Restore::default();
        let mut revisions = backend.revisions(Rev::default())?;
        while let Some((rev, tombstone, value)) = revisions.advance()? {
            restore.add_stored(rev, tombstone, &value)?;
        }

        restore.finish_batch();
        Ok(restore)
    }

    /// Like [`Restore::add`], for a record in the backend's format.
    pub fn add_stored(&mut self, rev: Rev, tombstone: bool, value: &Bytes) -> Result<(), Error> {
        let record = RecordInfo::of(rev, tombstone, value);
        let kv = decode_kv(value)?;

        self.add(record, &kv.key, record.item(&kv), LeaseId(kv.lease));
        Ok(())
    }

    /// Adds the next record. It takes effect with the next [`Restore::finish_batch`].
    pub fn add(&mut self, record: RecordInfo, key: &[u8], item: Item, lease: LeaseId) {
        let lease = if record.tombstone { LeaseId::NONE } else { lease };

        self.derived.revision = record.rev.main;
        self.batch_records.push(record);
        self.batch.push(key, item, lease);

        if self.batch.is_full() {
            self.finish_batch();
        }
    }

    /// Inserts the records that were added since the last call.
    pub fn finish_batch(&mut self) {
        self.derived.keys.restore(&mut self.batch);
        self.derived.records.append(&std::mem::take(&mut self.batch_records));
    }
}
