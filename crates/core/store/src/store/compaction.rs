//! Compaction. It first removes old revisions from the key index, then sweeps their records from
//! the backend.
//!
//! ```text
//! apply ─► Index phase: a few keys per step ─► Records phase: a range of revisions per flush
//! ```
//!
//! The index phase collects the revisions to delete. A sweep reads only the pages that hold them,
//! and takes the hash of the other records from the [`RecordTable`]. The apply
//! thread therefore neither reads pages nor records deletions for a compaction. Records that have
//! not been swept yet are harmless, because reads below the compaction revision are rejected.
//!
//! Invariants: a sweep commits together with or after the compaction's raft entry, and
//! `finishedCompactRev` commits with the last sweep. After a crash the compaction restarts, as in
//! Go etcd.

use super::Store;
use crate::backend::checkpoint::Changes;
use crate::backend::{Backend, RecordInfo, RecordTable, schema};
use crate::digest::{KvHasher, SetHash};
use crate::error::Error;
use crate::index::{Rev, RevSet};
use crate::state::KvHash;
use api::Revision;
use bolt::{Fill, WriteTx, YieldHook};
use bytes::Bytes;
use std::sync::Arc;

/// Number of compaction hashes to retain, as in Go etcd.
const HASHES_MAX: usize = 10;
/// Number of surviving records that count as one toward [`SweepLimit::records`], because they are
/// hashed without being read.
const SKIPS_PER_RECORD: usize = 32;
/// Bytes that deleting a record reads at least: one backend page.
const PAGE_BYTES: usize = 4 << 10;

/// The current phase of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionPhase {
    /// Removing revisions from the key index. Advanced by [`Store::compact_index`].
    Index,
    /// Deleting records from the backend. Advanced by [`Store::freeze_and_sweep`].
    Records,
}

/// Limits the compaction work of one flush. At least one record is always processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SweepLimit {
    /// Maximum number of records to read or delete.
    pub records: usize,
    /// Maximum total size of the records that one flush reads for a compaction, in bytes. It bounds
    /// both the pages held in memory and the surviving records that must be rewritten.
    pub bytes: usize,
    /// Whether each surviving record counts fully toward `records`, as in Go etcd's batches.
    pub counts_kept: bool,
}

/// A compaction in progress.
#[derive(Clone, Debug)]
pub(crate) struct Compaction {
    revision: Revision,
    phase: CompactionPhase,
    /// Key at which the index phase resumes.
    next_key: Bytes,
    /// Revision at which the next sweep resumes.
    next_record: Rev,
    /// Computes the compaction's hash. As in Go etcd, it is set only if the previous compaction had
    /// finished when this one was requested.
    hasher: Option<KvHasher>,
    /// Whether any record up to `revision` survives. Known after the first sweep.
    any_kept: Option<bool>,
    /// The revisions that the index phase has removed, whose records the sweeps delete.
    pub dropped: Arc<RevSet>,
}

/// One batch of a compaction's record deletions, performed as part of one backend commit.
#[derive(Debug)]
pub(crate) struct Sweep {
    /// State of the compaction when the flush started.
    compaction: Compaction,
    limit: SweepLimit,
}

/// The work that a sweep has done so far.
struct SweepCost {
    limit: SweepLimit,
    /// Work on records, in units of one record that is hashed without being read.
    skips: usize,
    /// Estimated number of bytes read.
    bytes: usize,
    /// The size of the previous record, or `None` if it was read.
    skipped_len: Option<usize>,
}

impl SweepCost {
    fn new(limit: SweepLimit) -> SweepCost {
        SweepCost { limit, skips: 0, bytes: 0, skipped_len: Some(0) }
    }

    /// Returns whether the sweep must stop. It never does before its first record.
    fn is_at_limit(&self) -> bool {
        let records = self.skips / SKIPS_PER_RECORD;
        self.skips > 0 && (records >= self.limit.records || self.bytes >= self.limit.bytes)
    }

    /// Counts a record of `len` bytes that is read or deleted.
    fn add_read(&mut self, len: usize) {
        self.skips += SKIPS_PER_RECORD;

        // A deletion also reads and rewrites the records next to it, which share its page.
        let neighbor_bytes = self.skipped_len.map_or(0, |skipped| PAGE_BYTES.max(skipped));
        self.bytes += len + neighbor_bytes;
        self.skipped_len = None;
    }

    /// Counts a surviving record of `len` bytes that the sweep does not read itself.
    fn add_skipped(&mut self, len: usize) {
        self.skips += if self.limit.counts_kept { SKIPS_PER_RECORD } else { 1 };

        let follows_read = self.skipped_len.is_none();
        if follows_read {
            self.bytes += len;
        }
        self.skipped_len = Some(len);
    }
}

/// The compaction progress made by one flush.
#[derive(Debug)]
pub struct SweepResult {
    revision: Revision,
    /// Revision at which the next flush continues deleting records, or `None` if the compaction
    /// is finished.
    next: Option<Rev>,
    hasher: Option<KvHasher>,
    any_kept: bool,
    /// The records that the flush has deleted, in ascending order.
    deleted: Vec<RecordInfo>,
    deleted_hash: SetHash,
}

impl SweepResult {
    /// Returns the keys that the flush deletes from the `key` bucket, in ascending order.
    pub(crate) fn deleted_keys(&self) -> Vec<Vec<u8>> {
        let key = |record: &RecordInfo| schema::revision_key(record.rev, record.tombstone);
        self.deleted.iter().map(key).collect()
    }

    /// Returns the compaction's revision if this flush deleted its last batch of records.
    pub fn finished(&self) -> Option<Revision> {
        self.next.is_none().then_some(self.revision)
    }
}

impl Store {
    /// Returns the phase of the running compaction, if any. A compaction runs until its last
    /// deletions from the backend are durable.
    pub fn compaction_phase(&self) -> Option<CompactionPhase> {
        self.compaction.as_ref().map(|c| c.phase)
    }

    /// Starts a compaction, or queues it after the running one. `previous` is the prior compaction
    /// revision, which is needed to compute the compaction's HashKV. As in Go etcd, no hash is
    /// stored for a queued compaction.
    pub(crate) fn begin_compaction(&mut self, revision: Revision, previous: Option<Revision>) {
        assert!(
            revision <= self.state.compact_revision,
            "cannot compact to {revision} while older revisions are still readable"
        );

        assert!(
            self.compaction.as_ref().is_none_or(|running| running.revision < revision),
            "the compaction to {revision} must cover the running one"
        );

        if self.compaction.is_some() {
            self.next_compaction = Some(revision);
            return;
        }

        tracing::info!(revision = revision.0, "compact tree index");
        let hasher = previous.map(|previous| KvHasher::new(revision, previous));
        self.compaction = Some(Compaction {
            revision,
            phase: CompactionPhase::Index,
            next_key: Bytes::new(),
            next_record: Rev::default(),
            hasher,
            any_kept: None,
            dropped: Arc::default(),
        });
    }

    /// Compacts the next part of the key index. `keys` limits both the keys scanned and the groups
    /// of about 30 old revisions removed. Does nothing unless the phase is
    /// `CompactionPhase::Index`.
    ///
    /// # Panics
    /// Panics if an entry is partially applied.
    pub fn compact_index(&mut self, keys: usize) {
        assert!(!self.has_partial_apply(), "cannot compact during a partially applied entry");

        let Some(compaction) = &mut self.compaction else { return };
        if compaction.phase != CompactionPhase::Index {
            return;
        }

        let dropped = Arc::make_mut(&mut compaction.dropped);
        let next_key =
            self.state.keys.compact(compaction.revision, &compaction.next_key, keys, dropped);
        match next_key {
            Some(next_key) => compaction.next_key = next_key,
            None => {
                compaction.phase = CompactionPhase::Records;
                compaction.next_key = Bytes::new();
            }
        }
    }

    /// Advances the running compaction after a flush has durably deleted a batch of its records.
    /// After the last batch, stores the compaction's hash and starts any queued compaction.
    pub(crate) fn finish_sweep(&mut self, swept: SweepResult) {
        let running = self.compaction.take();
        let compaction = running
            .filter(|compaction| compaction.revision == swept.revision)
            .expect("a sweep must belong to the running compaction");
        assert_eq!(compaction.phase, CompactionPhase::Records, "the index is compacted first");

        self.counts.compacted += swept.deleted.len() as u64;
        let records = &mut self.state.memory_counts.records;
        *records = records.saturating_sub(swept.deleted.len());
        self.contents.remove_all(swept.deleted_hash);

        if let Some(next_record) = swept.next {
            self.compaction = Some(Compaction {
                next_record,
                hasher: swept.hasher,
                any_kept: Some(swept.any_kept),
                ..compaction
            });
            return;
        }

        self.counts.compactions += 1;
        self.counts.last_compaction = swept.revision;

        if let Some(hasher) = swept.hasher {
            let hashes: &mut Vec<KvHash> = Arc::make_mut(&mut self.state.hashes);
            let done = hasher.finish();
            tracing::info!(
                hash = done.hash,
                revision = done.revision.0,
                compact_revision = done.compact_revision.0,
                "storing new hash"
            );

            hashes.push(done);
            hashes.drain(..hashes.len().saturating_sub(HASHES_MAX));
        }

        if let Some(next) = self.next_compaction.take() {
            self.begin_compaction(next, None);
        }
        self.record_digest();
    }

    /// Replaces the running compaction with the queued one, if any. On a full disk, the running one
    /// may be unable to finish without the space that the later one frees.
    pub(crate) fn skip_to_queued_compaction(&mut self) {
        let Some(next) = self.next_compaction.take() else { return };
        let running = self.compaction.take();
        let dropped = running.map(|compaction| compaction.dropped).unwrap_or_default();
        self.resume_compaction(next, dropped);
    }

    /// Starts a compaction that also deletes the `dropped` records, which an unfinished one has
    /// already removed from the key index.
    pub(crate) fn resume_compaction(&mut self, revision: Revision, dropped: Arc<RevSet>) {
        assert!(self.compaction.is_none(), "another compaction is running");

        self.begin_compaction(revision, None);
        self.compaction.as_mut().expect("a compaction has just begun").dropped = dropped;
    }
}

impl Compaction {
    /// Returns the batch of record deletions for the next flush, or `None` while the key index is
    /// still being compacted.
    pub fn sweep(&self, limit: SweepLimit) -> Option<Sweep> {
        (self.phase == CompactionPhase::Records).then(|| Sweep { compaction: self.clone(), limit })
    }
}

impl Sweep {
    /// Deletes compacted records from `tx` and `table`, which must contain all revisions up to the
    /// compaction revision, and notes them in `changes`. If `stored` is given, the hash is computed
    /// from its records instead of the table.
    pub fn run(
        &self,
        tx: &mut WriteTx,
        table: &mut RecordTable,
        stored: Option<&Backend>,
        changes: &mut Changes,
        yield_hook: YieldHook<'_>,
    ) -> Result<SweepResult, Error> {
        failpoint::point!("compactAfterAcquiredBatchTxLock");
        let swept = self.select(table, stored, yield_hook)?;

        tx.delete_sorted(schema::KEY.as_bytes(), &swept.deleted_keys(), yield_hook)?;

        changes.compaction = swept.revision;
        changes.deleted = swept.deleted.iter().map(|record| record.rev).collect();
        table.remove(&changes.deleted);

        if let Some(main) = swept.finished() {
            let bytes = schema::revision_key(Rev { main, sub: 0 }, false);
            failpoint::point!("compactBeforeSetFinishedCompact");
            tx.put(
                schema::META.as_bytes(),
                schema::FINISHED_COMPACTION.into(),
                bytes.into(),
                Fill::Half,
            )?;
            failpoint::point!("compactAfterSetFinishedCompact");
        }

        Ok(swept)
    }

    /// Hashes the next records up to the sweep's limit, and returns those to delete.
    fn select(
        &self,
        table: &RecordTable,
        stored: Option<&Backend>,
        yield_hook: YieldHook<'_>,
    ) -> Result<SweepResult, Error> {
        let Compaction { revision, next_record, mut hasher, any_kept, ref dropped, .. } =
            self.compaction;

        // Go etcd leaves older records out of the hash only if its `keep` map is not empty.
        let any_kept = any_kept.unwrap_or_else(|| {
            table
                .iter_from(Rev::default())
                .take_while(|record| record.rev.main <= revision)
                .any(|record| !dropped.contains(record.rev))
        });

        // Read the records from the backend only if they are to be hashed from there.
        let mut stored = match stored {
            Some(backend) if hasher.is_some() => Some(backend.revisions(next_record)?),
            _ => None,
        };
        let mut known = table.iter_from(next_record);

        // Visit records until the compaction revision or the limit is reached.
        let mut deleted = Vec::new();
        let mut cost = SweepCost::new(self.limit);
        let next = loop {
            let record = match &mut stored {
                Some(stored) => stored.next_info()?,
                None => known.next(),
            };
            let Some(record) = record.filter(|record| record.rev.main <= revision) else {
                break None;
            };
            if cost.is_at_limit() {
                break Some(record.rev);
            }

            let len = record.len as usize;
            let is_dropped = dropped.contains(record.rev);
            if let Some(hasher) = &mut hasher {
                hasher.add(&record, any_kept, || Ok(!is_dropped))?;
            }
            if is_dropped {
                deleted.push(record);
            }

            if is_dropped || stored.is_some() {
                cost.add_read(len);
            } else {
                cost.add_skipped(len);
            }

            yield_hook(if stored.is_some() { len } else { 0 });
        };

        let mut deleted_hash = SetHash::default();
        for record in &deleted {
            deleted_hash.toggle_record(record);
        }

        Ok(SweepResult { revision, next, hasher, any_kept, deleted, deleted_hash })
    }
}
