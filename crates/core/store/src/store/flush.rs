//! Freezes the applied changes, and writes them to the backend in one commit.

use super::compaction::{Sweep, SweepLimit, SweepResult};
use super::{SharedCheckpointer, Store};
use crate::backend::capture::Point;
use crate::backend::checkpoint::Changes;
use crate::backend::{Backend, Derived, Layer, RecordInfo, RecordTable, schema};
use crate::error::Error;
use crate::index::Rev;
use crate::state::Applied;
use api::{LogIndex, Term};
use bolt::{Db, Fill, WriteTx, YieldHook};
use bytes::Bytes;

impl Store {
    /// Returns whether the index checkpoint needs a flush job even if there are no changes. Must
    /// not be called while one runs.
    pub fn has_checkpoint_work(&self) -> bool {
        self.checkpointer.lock().is_some_and(|c| {
            c.is_writing_base() || c.needs_base(self.file.in_use, &self.state.keys)
        })
    }

    // ---- flush ----

    /// Freezes the pending changes and returns a job that flushes them, or `None` if there are
    /// none. Only one flush may be in progress.
    pub fn freeze(&mut self) -> Option<Flush> {
        self.freeze_and_sweep(None)
    }

    /// Like `freeze`, but the flush also deletes compacted records from the backend, up to `limit`,
    /// if a compaction has reached `CompactionPhase::Records`.
    pub fn freeze_and_sweep(&mut self, limit: Option<SweepLimit>) -> Option<Flush> {
        assert!(!self.has_partial_apply(), "cannot flush a partially applied entry");
        let sweep = limit.and_then(|limit| self.compaction.as_ref()?.sweep(limit));

        // Skip the flush only if there is nothing to write. Entries without effects still make the
        // store dirty, because the consistent index must advance.
        if !self.is_dirty() && sweep.is_none() && !self.has_checkpoint_work() {
            return None;
        }

        self.assert_flushable();
        let index_before = self.frozen_index;
        self.frozen_index = self.state.index;
        assert!(self.state.backend.frozen.is_empty(), "another flush is in progress");

        failpoint::point!("commitBeforePreCommitHook");
        let index = self.state.index.0.to_be_bytes();
        self.set(schema::META, schema::CONSISTENT_INDEX, Some(index.to_vec().into()));
        if self.state.term > Term(0) {
            let term = self.state.term.0.to_be_bytes();
            self.set(schema::META, schema::TERM, Some(term.to_vec().into()));
        }
        failpoint::point!("commitAfterPreCommitHook");

        // Reads find these changes in the frozen overlay until the flush is finished.
        let layer = std::mem::take(&mut self.state.backend.active);
        self.state.backend.frozen = layer.clone();
        self.frozen_bytes = std::mem::take(&mut self.dirty_bytes);
        if failpoint::mutant!("publishedBeforeDurable") {
            self.state.backend.frozen = Layer::default();
        }

        // If the index checkpoint needs a new base, capture it now. `Flush::run` adds the records.
        let revision = self.state.revision;
        let needs_base = self
            .checkpointer
            .lock()
            .is_some_and(|c| c.needs_base(self.file.in_use, &self.state.keys));
        let base = needs_base.then(|| Derived {
            keys: self.state.keys.clone(),
            records: RecordTable::default(),
            dropped: self.compaction.as_ref().map(|c| c.dropped.clone()).unwrap_or_default(),
            revision,
        });

        Some(Flush {
            layer,
            db: self.db.clone(),
            records: self.records.clone(),
            hash_stored_records: self.options.hash_stored_records,
            checkpointer: self.checkpointer.clone(),
            base,
            index_before,
            point: self.state.point(),
            reserve: self.reserve_bytes(),
            sweep,
            swept: None,
        })
    }

    /// Asserts that the next flush neither lowers the consistent index or the revision, nor
    /// rewrites revisions that are already in the backend.
    fn assert_flushable(&self) {
        let Applied { index, revision, compact_revision, .. } = self.state;
        let frozen = self.frozen_index;
        let flushed = self.state.flushed.revision;

        assert!(index >= frozen, "the consistent index regresses from {frozen} to {index}");
        assert!(revision >= flushed, "the revision regresses from {flushed} to {revision}");
        assert!(compact_revision <= revision, "future revision {compact_revision} is compacted");

        let records = &self.state.backend.active.revs;
        if let Some((first, _)) = records.iter().next() {
            assert!(first.main > flushed, "{first:?} rewrites history flushed up to {flushed}");
            assert!(index > frozen, "{first:?} was written without advancing the consistent index");
        }

        let next = Rev { main: revision + 1, sub: 0 };
        assert!(
            records.range_from(&next).next().is_none(),
            "a record is newer than the current revision {revision}"
        );
    }

    /// Reverts `freeze` after a flush failed on a full disk. The frozen changes return to the
    /// active overlay, under any newer changes.
    ///
    /// # Panics
    /// Panics if `flush` is not the one in progress.
    pub fn abort_flush(&mut self, flush: Flush) {
        assert_eq!(flush.point.position, self.frozen_index.0, "only the running flush can abort");

        let Flush { layer, index_before, .. } = flush;
        self.state.backend.frozen = Layer::default();
        let newer = std::mem::replace(&mut self.state.backend.active, layer);
        self.state.backend.active.overlay(&newer);

        self.dirty_bytes += std::mem::take(&mut self.frozen_bytes);
        self.frozen_index = index_before;
        self.skip_to_queued_compaction();

        // The failed flush may have made empty commits to make freed pages reusable. Refresh the
        // view so that it does not pin the pages that those commits freed.
        self.refresh_view();
    }

    /// Completes a durable flush: drops the frozen overlay and reads its changes from the backend
    /// from now on.
    ///
    /// # Panics
    /// Panics if `flush` is not the one in progress, or an entry is partially applied.
    pub fn finish_flush(&mut self, flush: Flush) {
        assert_eq!(flush.point.position, self.frozen_index.0, "only the running flush can finish");
        assert!(
            !self.has_partial_apply(),
            "cannot finish a flush during a partially applied entry"
        );

        if let Some(swept) = flush.swept {
            self.finish_sweep(swept);
        }

        self.state.backend.frozen = Layer::default();
        self.frozen_bytes = 0;
        self.state.flushed = flush.point;
        self.records = flush.records;
        self.refresh_view();
    }
}

/// A job that writes the changes collected by `Store::freeze` to the backend, in one commit.
#[derive(Debug)]
pub struct Flush {
    pub(crate) layer: Layer,
    db: Db,
    /// The record table before the commit, and after it once `run` has succeeded.
    pub(crate) records: RecordTable,
    hash_stored_records: bool,
    checkpointer: SharedCheckpointer,
    /// The state to save in a new index checkpoint, if one is due. `run` adds the record table.
    base: Option<Derived>,
    /// The consistent index written by the previous flush. `Store::abort_flush` resets
    /// `frozen_index` to it.
    index_before: LogIndex,
    /// The store's point when this flush was created, which is durable once the flush completes.
    point: Point,
    /// Bytes to preallocate beyond the pages in use. See [`Store::reserve_bytes`].
    reserve: u64,
    sweep: Option<Sweep>,
    swept: Option<SweepResult>,
}

impl Flush {
    /// Writes all changes in one backend transaction, calling `yield_hook` between steps.
    ///
    /// # Errors
    /// Returns `Refused` if the disk is full, which leaves the backend's contents unchanged, and
    /// `Fatal` on other I/O errors.
    pub fn run(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        match self.write(yield_hook) {
            Err(Error::Refused(_)) => self.retry_after_empty_commits(yield_hook)?,
            written => written?,
        }

        match self.db.preallocate(self.db.in_use_bytes() + self.reserve) {
            // The member rejects writes that add data while the reserve does not fit.
            Err(bolt::Error::NoSpace { .. }) => {}
            reserved => reserved?,
        }

        if let Some(mut checkpointer) = self.checkpointer.lock() {
            if let Some(base) = self.base.take() {
                let base = Derived { records: self.records.clone(), ..base };
                checkpointer.begin_base(base, &self.db.allocation()?);
            }
            checkpointer.write_slice(yield_hook);
        }

        Ok(())
    }

    /// Returns the compaction progress that `run` made, if any.
    pub fn swept(&self) -> Option<&SweepResult> {
        self.swept.as_ref()
    }

    /// Retries the write after two empty commits, which make the pages freed by the last two
    /// commits reusable.
    fn retry_after_empty_commits(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        for _ in 0..2 {
            self.checkpointer.commit(self.db.begin()?, &Changes::default(), yield_hook)?;
        }
        self.write(yield_hook)
    }

    /// Commits the frozen layer and the compaction's next deletions in one backend transaction.
    fn write(&mut self, yield_hook: YieldHook<'_>) -> Result<(), Error> {
        failpoint::point!("beforeStartDBTxn");
        let mut tx = self.db.begin()?;
        failpoint::point!("afterStartDBTxn");

        let mut changes = Changes::default();
        let added = self.write_records(&mut tx, &mut changes, yield_hook)?;
        self.write_other_buckets(&mut tx)?;

        // Update a copy of the record table, because a failed write may be retried.
        let mut records = self.records.clone();
        records.append(&added);
        let stored = self
            .hash_stored_records
            .then(|| Backend { frozen: self.layer.clone(), ..Backend::new(self.db.view()) });

        // Delete compacted records after the puts, so that new records that are already compacted
        // never reach the disk.
        let swept = match &self.sweep {
            Some(sweep) => {
                Some(sweep.run(&mut tx, &mut records, stored.as_ref(), &mut changes, yield_hook)?)
            }
            None => None,
        };

        let is_sweep_unfinished = swept.as_ref().is_some_and(|swept| swept.finished().is_none());
        if is_sweep_unfinished {
            failpoint::point!("compactBeforeCommitBatch");
        }
        failpoint::point!("beforeCommit");
        self.checkpointer.commit(tx, &changes, yield_hook)?;
        failpoint::point!("afterCommit");
        if is_sweep_unfinished {
            failpoint::point!("compactAfterCommitBatch");
        }

        self.swept = swept;
        self.records = records;
        Ok(())
    }

    /// Puts the layer's records into the `key` bucket, and returns their entries for the record
    /// table. Also notes them in `changes` if an index checkpoint is being kept.
    fn write_records(
        &self,
        tx: &mut WriteTx,
        changes: &mut Changes,
        yield_hook: YieldHook<'_>,
    ) -> Result<Vec<RecordInfo>, Error> {
        let is_journaled = self.checkpointer.lock().is_some_and(|c| c.is_active());

        let mut added = Vec::new();
        for (rev, record) in self.layer.revs.iter() {
            if is_journaled {
                changes.add(&record.info, record.kv());
            }
            added.push(record.info);

            let key = Bytes::from(schema::revision_key(*rev, record.info.tombstone));
            let value = record.encode();
            yield_hook(key.len() + value.len());
            tx.put(schema::KEY.as_bytes(), key, value, Fill::Append)?;
        }
        Ok(added)
    }

    /// Applies the layer's puts and deletes to the buckets other than `key`.
    fn write_other_buckets(&self, tx: &mut WriteTx) -> Result<(), Error> {
        for ((bucket, key), value) in self.layer.other_buckets.iter() {
            match value {
                Some(value) => tx.put(bucket.as_bytes(), key.clone(), value.clone(), Fill::Half)?,
                None => {
                    tx.delete(bucket.as_bytes(), key)?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use crate::backend::Record;
    use api::Revision;
    use std::path::Path;
    use std::sync::Arc;

    #[test]
    fn flush_that_breaks_an_invariant_panics() {
        fn add_record(store: &mut Store, main: i64) {
            let rev = Rev { main: Revision(main), sub: 0 };
            store.set_record(Record::tombstone(rev, Arc::default()));
        }

        type Case = (fn(&mut Store), &'static str);
        let cases: [Case; 5] = [
            (|s| s.state.index = LogIndex(4), "consistent index regresses"),
            (|s| s.state.revision = Revision(4), "revision regresses"),
            (|s| s.state.compact_revision = Revision(6), "is compacted"),
            (|s| add_record(s, 5), "rewrites history"),
            (|s| add_record(s, 6), "newer than the current revision"),
        ];

        for (corrupt, expected) in cases {
            let disk = disk::SimDisk::new(disk::SimOptions { seed: 1, capacity: u64::MAX });
            let mut store =
                Store::open(disk.shared(), Path::new("/db"), Options::default()).unwrap();
            store.state.index = LogIndex(5);
            store.state.revision = Revision(5);
            let flush = store.freeze().unwrap();
            store.finish_flush(flush);

            store.state.index = LogIndex(6);
            corrupt(&mut store);

            let freeze = std::panic::AssertUnwindSafe(|| {
                let _ = store.freeze();
            });
            let message =
                std::panic::catch_unwind(freeze).unwrap_err().downcast::<String>().unwrap();
            assert!(message.contains(expected), "{message}");
        }
    }
}
