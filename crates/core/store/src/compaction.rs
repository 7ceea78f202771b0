//! Compaction. It first removes old revisions from the key index, then sweeps their records from
//! the backend.
//!
//! ```text
//! apply ─► Index phase: a few keys per step ─► Records phase: a range of revisions per flush
//! ```
//!
//! The index phase computes the revisions to keep (`KeepSet`), which is all that a sweep needs. The
//! apply thread therefore neither reads pages nor records deletions for a compaction. Records that
//! have not been swept yet are harmless, because reads below the compaction revision are rejected.
//!
//! Invariants: a sweep commits together with or after the compaction's raft entry, and
//! `finishedCompactRev` commits with the last sweep. After a crash the compaction restarts, as in
//! Go etcd.

use crate::applied::{KvHash, KvHasher};
use crate::backend::revision_of;
use crate::index::{KeepSet, Rev};
use crate::{Error, Store, schema};
use api::Revision;
use bolt::{Fill, SweepAction, WriteTx, YieldHook};
use bytes::Bytes;
use std::sync::Arc;

/// Number of compaction hashes to retain, as in Go etcd.
const HASHES_MAX: usize = 10;

/// The current phase of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionPhase {
    /// Removing revisions from the key index. Advanced by [`Store::compact_index`].
    Index,
    /// Deleting records from the backend. Advanced by [`Store::freeze_and_sweep`].
    Records,
}

/// Limits the compaction work of one flush. At least one record is always scanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SweepLimit {
    pub records: usize,
    /// Maximum total size of the records that one flush scans for a compaction, in bytes. It bounds
    /// both the pages held in memory and the surviving records that must be rewritten.
    pub bytes: usize,
}

/// A compaction in progress.
#[derive(Clone, Debug)]
pub(crate) struct Compaction {
    revision: Revision,
    phase: CompactionPhase,
    /// Key at which the compaction resumes: a user key while it compacts the key index, and a
    /// revision key of the `key` bucket while it deletes records from the backend.
    from: Bytes,
    /// Computes the compaction's hash. As in Go etcd, it is set only if the previous compaction had
    /// finished when this one was requested.
    hasher: Option<KvHasher>,
    /// The revisions at or below `revision` that survive the compaction. They are collected while
    /// the key index is compacted, and then tell each flush which backend records to keep.
    kept: Arc<KeepSet>,
}

/// One batch of a compaction's record deletions, performed as part of one backend commit.
#[derive(Debug)]
pub(crate) struct Sweep {
    /// State of the compaction when the flush started.
    compaction: Compaction,
    limit: SweepLimit,
}

/// The compaction progress made by one flush.
#[derive(Debug)]
pub struct SweepResult {
    revision: Revision,
    /// Revision key at which the next flush continues deleting records, or `None` if the compaction
    /// is finished.
    next: Option<Bytes>,
    hasher: Option<KvHasher>,
    records: usize,
    bytes: usize,
    deleted: u64,
}

impl SweepResult {
    /// Returns the number of records scanned.
    pub fn records(&self) -> usize {
        self.records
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
        if self.compaction.is_some() {
            self.next_compaction = Some(revision);
            return;
        }
        tracing::info!(revision = revision.0, "compact tree index");
        let hasher = previous.map(|previous| KvHasher::new(revision, previous));
        self.compaction = Some(Compaction {
            revision,
            phase: CompactionPhase::Index,
            from: Bytes::new(),
            hasher,
            kept: Arc::default(),
        });
    }

    /// Compacts the next part of the key index. `keys` limits both the keys scanned and the groups
    /// of about 30 old revisions removed. Does nothing unless the phase is
    /// `CompactionPhase::Index`.
    pub fn compact_index(&mut self, keys: usize) {
        let Some(c) = self.compaction.as_mut().filter(|c| c.phase == CompactionPhase::Index) else {
            return;
        };
        let kept =
            Arc::get_mut(&mut c.kept).expect("the keep set is not shared before the first sweep");
        (c.phase, c.from) = match self.state.keys.compact(c.revision, &c.from, keys, kept) {
            Some(next) => (CompactionPhase::Index, next),
            None => (CompactionPhase::Records, Bytes::new()),
        };
    }

    /// Advances the running compaction after a flush has durably deleted a batch of its records.
    /// After the last batch, stores the compaction's hash and starts any queued compaction.
    pub(crate) fn finish_sweep(&mut self, swept: SweepResult) {
        let c = self
            .compaction
            .take()
            .filter(|c| c.revision == swept.revision)
            .expect("a sweep must belong to the running compaction");
        self.counts.compacted += swept.deleted;
        if let Some(from) = swept.next {
            self.compaction = Some(Compaction { from, hasher: swept.hasher, ..c });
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
    /// Deletes compacted records in `tx`, which must contain all revisions up to the compaction
    /// revision. Can be retried in a new transaction if `tx` fails.
    pub fn run(&self, tx: &mut WriteTx, yield_hook: YieldHook<'_>) -> Result<SweepResult, Error> {
        failpoint::point!("compactAfterAcquiredBatchTxLock");
        let mut swept = SweepResult {
            revision: self.compaction.revision,
            next: None,
            hasher: self.compaction.hasher,
            records: 0,
            bytes: 0,
            deleted: 0,
        };
        let mut result = Ok(());
        tx.sweep(schema::KEY.as_bytes(), &self.compaction.from, &mut |key, value| {
            yield_hook(value.len());
            self.visit_record(key, value, &mut swept).unwrap_or_else(|e| {
                result = Err(e);
                SweepAction::Stop
            })
        })?;
        result?;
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

    fn visit_record(
        &self,
        key: &[u8],
        value: &[u8],
        swept: &mut SweepResult,
    ) -> Result<SweepAction, Error> {
        let (rev, tombstone) = revision_of(key)?;
        if rev.main > self.compaction.revision {
            return Ok(SweepAction::Stop);
        }
        if swept.records > 0
            && (swept.records >= self.limit.records || swept.bytes >= self.limit.bytes)
        {
            swept.next = Some(Bytes::copy_from_slice(key));
            return Ok(SweepAction::Stop);
        }
        swept.records += 1;
        swept.bytes += value.len();
        let keep = self.compaction.kept.contains(rev);
        if let Some(hasher) = &mut swept.hasher {
            hasher.add(rev, tombstone, value, !self.compaction.kept.is_empty(), || Ok(keep))?;
        }
        swept.deleted += u64::from(!keep);
        Ok(if keep { SweepAction::Keep } else { SweepAction::Delete })
    }
}
